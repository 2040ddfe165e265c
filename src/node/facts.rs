//! Builds this node's view of the cluster, which the REST API, the command line and the proxy read.

use super::gap::Gap;
use crate::certificates::Certificates;
use crate::leader::MemberReports;
use matriarch_core::cluster::{
    AgedReport, Facts, GuardStatus, KnownRule, LeaderStatus, LeaseStatus, LocalObservations, MemberName,
    Moment, ProxyStatus, RaftStatus, Report, State, WatchdogStatus,
};
use matriarch_core::node::Observation;
use matriarch_guard::{GuardState, WatchdogState};
use matriarch_raft::{Peer, Status};
use std::sync::Arc;

/// What is shown besides the core's observation.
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
pub(super) fn facts(
    observed: &Observation,
    report: Arc<Report>,
    extra: &ExtraFacts<'_>,
    gap: &mut Gap,
) -> Facts {
    let state = &observed.state;
    let answer = &observed.answer;
    let lease = LeaseStatus {
        epoch: observed.lease.epoch,
        until: observed.lease.until,
    };
    let probe = observed.probe();
    let guard = observed
        .config
        .postgresql
        .as_ref()
        .map(|_| guard_status(observed));
    let waiting = || extra.raft.waiting.as_deref().map(LeaderStatus::without_group);
    // A group that is in service has a verdict of its own, and shows a conflict as a warning.
    let is_answered = answer.leader_status.is_some()
        && observed.now.since(answer.at) < Facts::patience_ms(&observed.settings);
    let conflict = match &extra.raft.conflict {
        Some(conflict) if !is_answered => Some(LeaderStatus {
            rule: KnownRule::GroupConflict.name().to_owned(),
            reason: super::group_conflict::describe(conflict, &observed.config),
            ..LeaderStatus::default()
        }),
        _ => None,
    };
    let mut facts = Facts {
        me: observed.config.name.clone(),
        scope: observed.config.scope.clone(),
        state: state.clone(),
        settings: observed.settings.clone(),
        members: Arc::new(members(&answer.digest, &report)),
        members_at: answer.at,
        gate_open: report.serves,
        report,
        lease,
        failsafe: observed.lease.is_vouched && observed.now < lease.until,
        writer_lease: writer_lease(state, lease, answer.writer_lease),
        raft: raft_status(observed, extra),
        walsenders: probe.map(|probe| probe.walsenders.clone()).unwrap_or_default(),
        latest_end: probe.and_then(|probe| probe.latest_end),
        leader_status: conflict.or_else(|| answer.leader_status.clone()).or_else(waiting),
        last_seen_s: answer.at_s,
        last_seen: answer.at,
        loop_at: observed.now,
        begun: extra.begun,
        vitals: LocalObservations {
            guard,
            gap_ms: None,
            proxy: extra.proxy.clone(),
        },
        certificates: extra.certificates.all.clone(),
        authority: extra.certificates.authority.clone(),
    };
    facts.vitals.gap_ms = gap.observe(&facts, observed.now);
    facts
}

fn guard_status(observed: &Observation) -> GuardStatus {
    let GuardState {
        connected,
        exits,
        failures,
        fenced,
        watchdog,
        ..
    } = observed.guard;
    GuardStatus {
        connected,
        exits,
        failures,
        fenced,
        watchdog: match watchdog {
            WatchdogState::Off => WatchdogStatus::Off,
            WatchdogState::Armed { .. } => WatchdogStatus::Armed,
            WatchdogState::Unusable(_) => WatchdogStatus::Failed,
        },
        barred: observed.server.barred.is_some(),
    }
}

/// The leader's list of reports, with this node's own newest report.
fn members(digest: &[AgedReport], own: &Report) -> Vec<AgedReport> {
    let others = digest.iter().filter(|aged| aged.report.member() != own.member());
    let mut members: Vec<AgedReport> = others.cloned().collect();
    // Clocks are compared as of the moment at which the leader made its list.
    let listed = digest.iter().find(|aged| aged.report.member() == own.member());
    members.push(AgedReport {
        report: Report {
            sent_wall_ms: listed.and_then(AgedReport::wall_ms),
            ..own.clone()
        },
        age_ms: 0,
    });
    members
}

fn raft_status(observed: &Observation, extra: &ExtraFacts<'_>) -> RaftStatus {
    let status = extra.raft;
    let name_of = |id: u64| {
        let known = observed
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
    let timeout_ms = Facts::patience_ms(&observed.settings);
    let is_silent = |peer: &&&Peer| {
        let silence_ms =
            name_of(peer.id).and_then(|name| extra.member_reports.silence_ms(&name, observed.now));
        peer.id != status.id && silence_ms.unwrap_or(observed.now.since(extra.begun)) >= timeout_ms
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
fn writer_lease(state: &State, own: LeaseStatus, reported: LeaseStatus) -> LeaseStatus {
    let Some((_, epoch)) = state.primacy.held() else {
        return LeaseStatus::default();
    };
    let known = [own, reported].into_iter().filter(|lease| lease.epoch == epoch);
    let until = if state.pause.is_on() {
        Some(Moment(u64::MAX))
    } else {
        known.map(|lease| lease.until).max()
    };
    LeaseStatus {
        epoch,
        until: until.unwrap_or_default(),
    }
}
