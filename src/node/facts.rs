//! Builds this node's view of the cluster, which the REST API, the command line and the proxy read.

use super::gap::Gap;
use crate::certificates::Certificates;
use crate::leader::MemberReports;
use matriarch_core::cluster::{
    AgedReport, Facts, GuardStatus, LeaderStatus, LeaseStatus, LocalObservations, MemberName, Moment,
    ProxyStatus, RaftStatus, Report, State, WatchdogStatus,
};
use matriarch_core::node::Observation;
use matriarch_guard::{GuardState, WatchdogState};
use matriarch_raft::{Peer, Status};
use std::sync::Arc;

/// What is shown besides what the node's core has seen.
pub(super) struct ExtraFacts<'a> {
    /// The Raft group's status.
    pub(super) raft: &'a Status,
    /// Reports that this node has received from the members directly.
    pub(super) member_reports: &'a MemberReports,
    /// When this daemon started to listen to the others.
    pub(super) begun: Moment,
    /// Status of the built-in proxy.
    pub(super) proxy: Option<ProxyStatus>,
    /// The certificates that this node uses.
    pub(super) certificates: &'a Certificates,
}

/// This node's view of the cluster.
pub(super) fn facts(seen: &Observation, report: Arc<Report>, shown: &ExtraFacts<'_>, gap: &mut Gap) -> Facts {
    let (state, answer) = (&seen.state, &seen.answer);
    let lease = LeaseStatus {
        epoch: seen.lease.epoch,
        until: seen.lease.until,
    };
    let probe = seen.probe();
    let guard = seen.config.postgresql.as_ref().map(|_| guard_status(seen));
    let waiting = || shown.raft.waiting.as_deref().map(LeaderStatus::without_group);
    // A group that is in service has a verdict of its own, and shows a conflict as a warning.
    let is_answered =
        answer.standing.is_some() && seen.now.since(answer.at) < Facts::patience_ms(&seen.settings);
    let conflict = shown.raft.conflict.as_ref().filter(|_| !is_answered);
    let conflict = conflict.map(|conflict| LeaderStatus {
        rule: "group-conflict".to_owned(),
        reason: super::group_conflict::describe(conflict, &seen.config),
        ..LeaderStatus::default()
    });
    let mut facts = Facts {
        me: seen.config.name.clone(),
        scope: seen.config.scope.clone(),
        state: state.clone(),
        settings: seen.settings.clone(),
        members: Arc::new(members(&answer.digest, &report)),
        members_at: answer.at,
        gate_open: report.serves,
        report,
        lease,
        failsafe: seen.lease.is_vouched && seen.now < lease.until,
        writer_lease: writer_lease(state, lease, answer.writer_lease),
        raft: raft_status(seen, shown),
        walsenders: probe.map(|probe| probe.walsenders.clone()).unwrap_or_default(),
        latest_end: probe.and_then(|probe| probe.latest_end),
        standing: conflict.or_else(|| answer.standing.clone()).or_else(waiting),
        last_seen_s: answer.at_s,
        last_seen: answer.at,
        loop_at: seen.now,
        begun: shown.begun,
        vitals: LocalObservations {
            guard,
            gap_ms: None,
            proxy: shown.proxy.clone(),
        },
        certificates: shown.certificates.all.clone(),
    };
    facts.vitals.gap_ms = gap.observe(&facts, seen.now);
    facts
}

fn guard_status(seen: &Observation) -> GuardStatus {
    let GuardState {
        connected,
        exits,
        fenced,
        watchdog,
        ..
    } = seen.guard;
    GuardStatus {
        connected,
        exits,
        fenced,
        watchdog: match watchdog {
            WatchdogState::Off => WatchdogStatus::Off,
            WatchdogState::Armed { .. } => WatchdogStatus::Armed,
            WatchdogState::Unusable(_) => WatchdogStatus::Failed,
        },
        barred: seen.server.barred.is_some(),
    }
}

/// The leader's list of reports, with this node's own newest report.
fn members(digest: &[AgedReport], own: &Report) -> Vec<AgedReport> {
    let others = digest.iter().filter(|seen| seen.report.member() != own.member());
    let mut members: Vec<AgedReport> = others.cloned().collect();
    // Clocks are compared as of the moment at which the leader made its list.
    let listed = digest.iter().find(|seen| seen.report.member() == own.member());
    members.push(AgedReport {
        report: Report {
            sent_wall_ms: listed.and_then(AgedReport::wall_ms),
            ..own.clone()
        },
        age_ms: 0,
    });
    members
}

fn raft_status(seen: &Observation, shown: &ExtraFacts<'_>) -> RaftStatus {
    let status = shown.raft;
    let name_of = |id: u64| {
        let known = seen
            .state
            .members
            .values()
            .find(|member| member.info.raft_id == id);
        known.map(|member| member.info.name.clone())
    };
    let leader = status.leader.as_ref().and_then(|peer| {
        name_of(peer.id).or_else(|| (!peer.name.is_empty()).then(|| MemberName::from(peer.name.as_str())))
    });
    // A voter whose vote does not count alone yet is listed as a learner.
    let coming = |peer: &&Peer| status.coming.contains(&peer.id);
    let (coming, counted): (Vec<_>, Vec<_>) = status.voters.iter().partition(coming);
    let patience_ms = Facts::patience_ms(&seen.settings);
    let is_silent = |peer: &&&Peer| {
        let heard = name_of(peer.id).and_then(|name| shown.member_reports.silence_ms(&name, seen.now));
        peer.id != status.id && heard.unwrap_or(seen.now.since(shown.begun)) >= patience_ms
    };
    let named = |peer: &&Peer| {
        let name = name_of(peer.id).map_or_else(|| peer.name.clone(), |name| name.0);
        if name.is_empty() { peer.addr.clone() } else { name }
    };
    let mut silent_voters: Vec<String> = counted.iter().filter(is_silent).map(named).collect();
    silent_voters.sort_unstable();
    RaftStatus {
        id: status.id,
        leader,
        leading: status.lead.is_some(),
        term: status.term,
        last_log: status.last_log,
        applied: status.applied,
        voters: counted.iter().map(|peer| peer.addr.clone()).collect(),
        voter_ids: counted.iter().map(|peer| peer.id).collect(),
        silent_voters,
        learner_ids: status.learners.iter().chain(coming).map(|peer| peer.id).collect(),
    }
}

/// The primary's lease: this node's own, else as reported by the leader. During a pause it does not expire.
fn writer_lease(state: &State, own: LeaseStatus, heard: LeaseStatus) -> LeaseStatus {
    let Some((_, epoch)) = state.primacy.held() else {
        return LeaseStatus::default();
    };
    let known = [own, heard].into_iter().filter(|lease| lease.epoch == epoch);
    let until = match state.pause.is_on() {
        true => Some(Moment(u64::MAX)),
        false => known.map(|lease| lease.until).max(),
    };
    LeaseStatus {
        epoch,
        until: until.unwrap_or_default(),
    }
}
