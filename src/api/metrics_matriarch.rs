//! The metrics that Patroni does not have: Raft, lease, epoch, failovers, synchronous standbys, guard, watchdog.

use super::metrics::{MetricsWriter, Seconds};
use super::metrics_proxy::proxy_metrics;
use super::view::View;
use crate::cluster::{Facts, GuardStatus, Moment, UpgradePhase, WatchdogStatus};
use std::collections::BTreeMap;

/// The rules that promote another member. Each is exported from the start, because Prometheus sees no increase in a counter that
/// appears with its first count. Any other rule is exported once it has promoted.
pub(super) const PROMOTING: [&str; 6] = [
    "switchover",
    "manual failover",
    "has-every-byte",
    "best-standby",
    "proven",
    "lease-over",
];

pub(super) fn our_metrics(out: &mut MetricsWriter, facts: &Facts, now: Moment) {
    out.family(
        "matriarch_build_info",
        "The program that answers; the value is always 1.",
        "gauge",
        "version",
        [(env!("CARGO_PKG_VERSION"), 1)],
    );
    primacy(out, facts, now);
    raft(out, facts, now);
    members(out, facts, now);
    synchronous(out, facts);
    certificates(out, facts);
    if let Some(guard) = &facts.vitals.guard {
        guard_metrics(out, guard);
    }
    if let Some(upgrade) = facts.state.upgrade() {
        out.gauge(
            "matriarch_upgrade_target_version",
            "Major version of the target instances, while a major upgrade is under way.",
            upgrade.target,
        );
        out.flag(
            "matriarch_upgrade_ready",
            "Value is 1 if the target instances can take over, 0 otherwise.",
            upgrade.phase == UpgradePhase::Ready,
        );
        if let Some(lag) = facts.report.procedures.values().find_map(|progress| progress.lag) {
            out.gauge(
                "matriarch_upgrade_lag_bytes",
                "Log of the primary that its target instance has not confirmed, in bytes.",
                lag,
            );
        }
    }
    if let Some(postgres) = &facts.report.postgres {
        out.flag(
            "matriarch_postgres_login_refused",
            "Value is 1 if the local PostgreSQL refuses new log-ins of this daemon, 0 otherwise.",
            postgres.locked_out,
        );
    }
    if let Some(proxy) = &facts.vitals.proxy {
        proxy_metrics(out, proxy);
    }
}

fn primacy(out: &mut MetricsWriter, facts: &Facts, now: Moment) {
    let held = facts.has_lease(now);
    let left_ms = if held { facts.lease.until.since(now) } else { 0 };
    out.gauge(
        "matriarch_epoch",
        "Epoch of the newest primacy.",
        facts.state.epoch.0,
    );
    out.gauge(
        "matriarch_revision",
        "Decisions applied on this node.",
        facts.state.revision.0,
    );
    out.gauge(
        "matriarch_lease_seconds",
        "Seconds until the lease of this node ends, 0 if it has none.",
        Seconds(left_ms),
    );
    out.gauge(
        "matriarch_lease_epoch",
        "Epoch of the lease of this node, 0 if it has none.",
        if held { facts.lease.epoch.0 } else { 0 },
    );
    out.gauge(
        "matriarch_ttl_seconds",
        "Length of a lease.",
        Seconds(facts.state.ttl_ms),
    );
    out.flag(
        "matriarch_gate_open",
        "Value is 1 if clients may write on this node, 0 otherwise.",
        held && facts.gate_open,
    );
    let mut failovers: BTreeMap<&str, u64> = PROMOTING.map(|rule| (rule, 0)).into();
    for promotion in &facts.state.timelines {
        *failovers.entry(&promotion.rule).or_default() += 1;
    }
    out.family(
        "matriarch_failovers_total",
        "Promotions in the agreed history, by the rule that decided them.",
        "counter",
        "rule",
        failovers,
    );
    if let Some(gap_ms) = facts.vitals.gap_ms {
        out.gauge(
            "matriarch_last_failover_gap_seconds",
            "Seconds from when the former primary was last seen serving to when this one let clients write; absent where this node is not the primary or did not see both.",
            Seconds(gap_ms),
        );
    }
}

fn raft(out: &mut MetricsWriter, facts: &Facts, now: Moment) {
    out.gauge("matriarch_raft_term", "Raft term of this node.", facts.raft.term);
    out.flag(
        "matriarch_raft_leader",
        "Value is 1 if this node leads the Raft group, 0 otherwise.",
        facts.raft.leading,
    );
    out.flag(
        "matriarch_raft_leader_known",
        "Value is 1 if this node knows who leads the Raft group, 0 otherwise.",
        facts.raft.leader.is_some(),
    );
    out.gauge(
        "matriarch_raft_last_log_index",
        "Index of the last Raft log entry.",
        facts.raft.last_log,
    );
    out.gauge(
        "matriarch_raft_applied_index",
        "Index of the last applied Raft log entry.",
        facts.raft.applied,
    );
    out.gauge(
        "matriarch_raft_voters",
        "Voters in the Raft group.",
        facts.raft.voters.len(),
    );
    out.gauge(
        "matriarch_leader_contact_seconds",
        "Seconds since the Raft leader last answered this node.",
        Seconds(now.since(facts.last_seen)),
    );
}

fn members(out: &mut MetricsWriter, facts: &Facts, now: Moment) {
    let view = View { facts, now };
    let names = facts.state.members.keys();
    out.gauge(
        "matriarch_members",
        "Members of the cluster, witnesses included.",
        facts.state.members.len(),
    );
    out.gauge(
        "matriarch_members_present",
        "Members whose reports arrive.",
        names.filter(|name| view.fresh_report(name).is_some()).count(),
    );
    if let Some(standing) = facts.standing.as_ref().filter(|_| facts.is_fresh(now)) {
        let may = standing
            .candidates
            .iter()
            .filter(|(_, why_not)| why_not.is_none());
        out.gauge(
            "matriarch_members_promotable",
            "Members that may be promoted as the Raft leader sees it; absent while it is not heard.",
            may.count(),
        );
    }
}

fn synchronous(out: &mut MetricsWriter, facts: &Facts) {
    let sync = &facts.state.sync;
    let (standbys, needed) = sync
        .current()
        .map_or((0, 0), |quorum| (quorum.members.len(), quorum.count));
    out.gauge(
        "matriarch_sync_standbys",
        "Standbys in the synchronous set.",
        standbys,
    );
    out.gauge(
        "matriarch_sync_required",
        "Standbys that must have a commit on disk before it is acknowledged.",
        needed,
    );
    out.flag(
        "matriarch_sync_settled",
        "Value is 1 if the primary has proved the newest synchronous set, or there is none, 0 otherwise.",
        sync.is_settled(),
    );
}

fn certificates(out: &mut MetricsWriter, facts: &Facts) {
    if facts.certificates.is_empty() {
        return;
    }
    out.family(
        "matriarch_certificate_expiry_timestamp_seconds",
        "When a certificate file that this node reads expires, in epoch seconds, by the key that names the file.",
        "gauge",
        "key",
        facts.certificates.iter().map(|one| (&one.key, one.ends_s)),
    );
}

fn guard_metrics(out: &mut MetricsWriter, guard: &GuardStatus) {
    out.flag(
        "matriarch_guard_connected",
        "Value is 1 if the guard of this node is there, 0 otherwise.",
        guard.connected,
    );
    out.counter(
        "matriarch_guard_postmaster_exits_total",
        "Times a postmaster has ended under the guard since the daemon began.",
        guard.exits,
    );
    out.gauge(
        "matriarch_guard_fenced_epoch",
        "The newest epoch whose primary the guard of this node has stopped by itself, 0 if none.",
        guard.fenced.map_or(0, |epoch| epoch.0),
    );
    out.flag(
        "matriarch_watchdog_armed",
        "Value is 1 if a watchdog resets this machine unless it is fed, 0 otherwise.",
        guard.watchdog == WatchdogStatus::Armed,
    );
    out.flag(
        "matriarch_watchdog_failed",
        "Value is 1 if the watchdog is wanted and cannot be used, 0 otherwise.",
        guard.watchdog == WatchdogStatus::Failed,
    );
}
