//! The metrics that Patroni does not have: Raft, lease, epoch, failovers, synchronous standbys, guard, watchdog.

use super::metrics::{MetricsWriter, Seconds};
use super::metrics_proxy::proxy_metrics;
use super::view::View;
use matriarch_core::cluster::{Facts, GuardStatus, Moment, PrimaryChange, UpgradePhase, WatchdogStatus};
use matriarch_core::health::MemberHealth;
use std::collections::BTreeMap;

/// The rules that promote another member. Each is exported from the start, because Prometheus sees no increase in a counter that
/// appears with its first count. Any other rule is exported once it has promoted.
pub(super) const PROMOTING: [&str; 6] = [
    "switchover",
    "manual-failover",
    "promote-caught-up",
    "promote-best-standby",
    "promote-after-fence",
    "promote-after-lease",
];

pub(super) fn our_metrics(out: &mut MetricsWriter, facts: &Facts, now: Moment) {
    out.family(
        "matriarch_build_info",
        "Matriarch version, as a label; the value is always 1.",
        "gauge",
        "version",
        [(env!("CARGO_PKG_VERSION"), 1)],
    );
    let health = matriarch_core::health::assess(facts, now);
    out.gauge(
        "matriarch_health_status",
        "Health of the cluster as this node knows it: 0 ok, 1 warning, 2 critical, 3 unknown.",
        health.status.exit_code(),
    );
    out.conditions(
        "matriarch_condition",
        "Value is 1 for each condition of `matriarch status`; further labels are severity and member.",
        &health.conditions,
    );
    if let Some(ms) = health.failover_ms {
        out.gauge(
            "matriarch_expected_failover_seconds",
            "Expected time from the detection of a failure of the primary to the first commit; absent if it is unknown.",
            std::time::Duration::from_millis(ms).as_secs_f64(),
        );
    }
    out.gauge(
        "matriarch_flow_control",
        "State of flow control: 0 idle, 1 delaying the heaviest writers, 2 suspended because that has not helped.",
        health.flow_control.map_or(0_u8, |state| match state {
            matriarch_core::cluster::FlowState::Delaying => 1,
            matriarch_core::cluster::FlowState::Ineffective => 2,
        }),
    );
    if let Some(backups) = &health.backups {
        for (name, help, ms) in [
            (
                "matriarch_backup_last_timestamp_seconds",
                "When the newest usable backup ended.",
                backups.last_backup_ms,
            ),
            (
                "matriarch_backup_recoverable_from_timestamp_seconds",
                "Earliest time from which the WAL archive leads to the present.",
                backups.recoverable_from_ms,
            ),
            (
                "matriarch_restore_test_timestamp_seconds",
                "When a restore test last succeeded.",
                backups.tested_ms,
            ),
            (
                "matriarch_restore_test_duration_seconds",
                "How long restore and recovery took in that test.",
                backups.test_duration_ms,
            ),
        ] {
            if let Some(ms) = ms {
                out.gauge(name, help, ms.div_ceil(1_000));
            }
        }
    }
    let drained = health.members.iter();
    out.family(
        "matriarch_member_drained",
        "Value is 1 while that member is drained and not overdue, 0 otherwise.",
        "gauge",
        "member",
        drained.map(|it| (it.name.as_str(), u8::from(it.is_excused))),
    );
    if let Some((_, is_here)) = facts.report.monitoring.vip {
        out.flag(
            "matriarch_vip_held",
            "Value is 1 if this node has the virtual IP, 0 otherwise; absent without one.",
            is_here,
        );
    }
    resources(out, health.members.iter().find(|it| it.name == facts.me));
    primacy(out, facts, now);
    raft(out, facts, now);
    members(out, facts, now);
    synchronous(out, facts);
    certificates(out, facts);
    if let Some(guard) = &facts.vitals.guard {
        guard_metrics(out, guard);
    }
    if let Some(lag) = facts.report.upstream_lag() {
        out.gauge(
            "matriarch_upstream_lag_bytes",
            "Bytes of WAL on the upstream primary that this standby leader has not received; absent while unknown.",
            lag,
        );
    }
    if let Some(upgrade) = facts.state.upgrade() {
        out.gauge(
            "matriarch_upgrade_target_version",
            "Major version of the target instances; present only during a major upgrade.",
            upgrade.target,
        );
        out.flag(
            "matriarch_upgrade_ready",
            "Value is 1 if the target instances are ready for cutover, 0 otherwise.",
            upgrade.phase == UpgradePhase::Ready,
        );
        if let Some(lag) = facts.report.procedures.values().find_map(|progress| progress.lag) {
            out.gauge(
                "matriarch_upgrade_lag_bytes",
                "Bytes of WAL on the primary that its target instance has not confirmed yet.",
                lag,
            );
        }
    }
    if let Some(postgres) = &facts.report.postgres {
        out.flag(
            "matriarch_postgres_login_refused",
            "Value is 1 if the local PostgreSQL server refuses new connections from this daemon, 0 otherwise.",
            postgres.locked_out,
        );
    }
    if let Some(proxy) = &facts.vitals.proxy {
        proxy_metrics(out, proxy);
    }
}

fn resources(out: &mut MetricsWriter, own: Option<&MemberHealth>) {
    if let Some(usage) = own.and_then(|it| it.connections) {
        out.gauge(
            "matriarch_connections",
            "Number of client sessions on this node's PostgreSQL.",
            usage.used,
        );
        out.gauge(
            "matriarch_connections_limit",
            "Number of those that it admits, without the reserved ones.",
            usage.limit,
        );
    }
    if let Some(usage) = own.and_then(|it| it.disk) {
        out.gauge(
            "matriarch_disk_used_bytes",
            "Bytes in use on the fullest file system that this node writes to.",
            usage.used,
        );
        out.gauge(
            "matriarch_disk_size_bytes",
            "Size of that file system.",
            usage.limit,
        );
    }
}

fn primacy(out: &mut MetricsWriter, facts: &Facts, now: Moment) {
    let held = facts.has_lease(now);
    let left_ms = if held { facts.lease.until.since(now) } else { 0 };
    out.gauge(
        "matriarch_epoch",
        "Current epoch of the cluster, a counter that increases whenever a primary is elected or restarted.",
        facts.state.epoch.0,
    );
    out.gauge(
        "matriarch_revision",
        "Revision of the cluster state applied on this node.",
        facts.state.revision.0,
    );
    out.gauge(
        "matriarch_lease_seconds",
        "Seconds until the lease of this node expires, 0 if it holds none.",
        Seconds(left_ms),
    );
    out.gauge(
        "matriarch_lease_epoch",
        "Epoch of the lease of this node, 0 if it holds none.",
        if held { facts.lease.epoch.0 } else { 0 },
    );
    out.gauge(
        "matriarch_ttl_seconds",
        "Lease duration (ttl) in seconds.",
        Seconds(facts.state.ttl_ms),
    );
    out.flag(
        "matriarch_gate_open",
        "Value is 1 if this node accepts writes from clients, 0 otherwise.",
        held && facts.gate_open,
    );
    let mut failovers: BTreeMap<&str, u64> = PROMOTING.map(|rule| (rule, 0)).into();
    for promotion in &facts.state.timelines {
        *failovers.entry(&promotion.rule).or_default() += 1;
    }
    out.family(
        "matriarch_failovers_total",
        "Number of promotions in the cluster history, by the rule that triggered them.",
        "counter",
        "rule",
        failovers,
    );
    let now_ms = facts.last_seen_s * 1_000;
    let unplanned = facts.state.events.iter().filter(|event| {
        let is_failover = |change: &PrimaryChange| {
            !change.is_planned && !change.is_drill && event.member.as_ref() != Some(&change.from)
        };
        event.change.as_ref().is_some_and(is_failover)
    });
    let within = |minutes: u64| {
        unplanned
            .clone()
            .filter(|it| it.at_ms.abs_diff(now_ms) < minutes * 60_000)
            .count()
    };
    out.family(
        "matriarch_recent_failovers",
        "Number of unplanned changes of primary in the last 15m and 1h; switchovers and drills do not count.",
        "gauge",
        "window",
        [("15m", within(15)), ("1h", within(60))],
    );
    let reset = facts.report.monitoring.reset;
    let reset_at = |by_watchdog| {
        reset
            .filter(|it| it.by_watchdog == by_watchdog)
            .map_or(0, |it| it.at_ms / 1_000)
    };
    out.family(
        "matriarch_machine_reset_timestamp_seconds",
        "When this machine came back from a restart without a shutdown, in seconds since the Unix epoch; 0 if its last restart was orderly.",
        "gauge",
        "cause",
        [("unknown", reset_at(false)), ("watchdog", reset_at(true))],
    );
    if let Some(gap_ms) = facts.vitals.gap_ms {
        out.gauge(
            "matriarch_last_failover_gap_seconds",
            "Seconds between the former primary last being seen available and this node accepting writes; absent if this \
             node is not the primary or did not observe both events.",
            Seconds(gap_ms),
        );
    }
}

fn raft(out: &mut MetricsWriter, facts: &Facts, now: Moment) {
    out.gauge("matriarch_raft_term", "Raft term of this node.", facts.raft.term);
    out.flag(
        "matriarch_raft_leader",
        "Value is 1 if this node is the Raft leader, 0 otherwise.",
        facts.raft.leading,
    );
    out.flag(
        "matriarch_raft_leader_known",
        "Value is 1 if this node knows the current Raft leader, 0 otherwise.",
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
        "Number of voters in the Raft group.",
        facts.raft.voters.len(),
    );
    out.gauge(
        "matriarch_leader_contact_seconds",
        "Seconds since the last response from the Raft leader.",
        Seconds(now.since(facts.last_seen)),
    );
}

fn members(out: &mut MetricsWriter, facts: &Facts, now: Moment) {
    let view = View { facts, now };
    let names = facts.state.members.keys();
    out.gauge(
        "matriarch_members",
        "Number of cluster members, including witnesses.",
        facts.state.members.len(),
    );
    out.gauge(
        "matriarch_members_present",
        "Number of members with a recent status report.",
        names.filter(|name| view.fresh_report(name).is_some()).count(),
    );
    if facts.is_fresh(now)
        && let Some(leader_status) = &facts.leader_status
    {
        let may = leader_status
            .candidates
            .iter()
            .filter(|(_, why_not)| why_not.is_none());
        out.gauge(
            "matriarch_members_promotable",
            "Number of members eligible for promotion according to the Raft leader; absent while the leader is unreachable.",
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
        "Number of standbys in the synchronous set.",
        standbys,
    );
    out.gauge(
        "matriarch_sync_required",
        "Number of standbys that must flush a commit before it is acknowledged.",
        needed,
    );
    out.flag(
        "matriarch_sync_settled",
        "Value is 1 if the primary has confirmed that the latest synchronous set is in effect, or there is none, 0 otherwise.",
        sync.is_settled(),
    );
}

fn certificates(out: &mut MetricsWriter, facts: &Facts) {
    if facts.certificates.is_empty() {
        return;
    }
    out.family(
        "matriarch_certificate_expiry_timestamp_seconds",
        "Expiry time of each certificate file used by this node, in seconds since the Unix epoch, by configuration key.",
        "gauge",
        "key",
        facts.certificates.iter().map(|one| (&one.key, one.ends_s)),
    );
}

fn guard_metrics(out: &mut MetricsWriter, guard: &GuardStatus) {
    out.flag(
        "matriarch_guard_connected",
        "Value is 1 if the daemon is connected to the guard process, 0 otherwise.",
        guard.connected,
    );
    out.counter(
        "matriarch_guard_postmaster_exits_total",
        "Number of postmaster exits reported by the guard since the daemon started.",
        guard.exits,
    );
    out.counter(
        "matriarch_guard_postmaster_failures_total",
        "Number of those exits that were not a shutdown at the daemon's request.",
        guard.failures,
    );
    out.gauge(
        "matriarch_guard_fenced_epoch",
        "Latest epoch in which the guard of this node stopped the primary because its lease expired, 0 if none.",
        guard.fenced.map_or(0, |epoch| epoch.0),
    );
    out.flag(
        "matriarch_watchdog_armed",
        "Value is 1 if the watchdog is armed, 0 otherwise.",
        guard.watchdog == WatchdogStatus::Armed,
    );
    out.flag(
        "matriarch_watchdog_failed",
        "Value is 1 if the watchdog is enabled but cannot be used, 0 otherwise.",
        guard.watchdog == WatchdogStatus::Failed,
    );
}
