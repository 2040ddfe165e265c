//! Can clients write now? In a standby cluster: does it follow the upstream cluster?

use super::{Evidence, list, measurements, other_clusters, running, server};
use crate::cluster::{Code, Condition, KnownRule, MemberName, Quorum, Report, Severity, Test, Topic};
use core::net::IpAddr;
use std::collections::BTreeSet;

/// A commit that has waited this long is blocked, ms: a lost synchronous standby is dropped sooner.
const BLOCKED_MS: u64 = 4_000;

/// The remedies for a strict primary without a standby.
const WITHOUT_STANDBY: &str = "bring a standby back, or wait for its clone; to accept commits that only the primary has until then, run \
    `matriarch edit-config -s synchronous_mode_strict_suspended=true`";

pub(super) fn check(evidence: &Evidence<'_>, found: &mut Vec<Condition>) {
    let state = &evidence.facts.state;
    let is_standby = state.primacy.is_standby();
    let leader = evidence.leader().filter(|leader| {
        if is_standby {
            running(leader).is_some()
        } else {
            leader.gate() == Some(state.epoch)
        }
    });
    let Some(leader) = leader else {
        return found.push(Condition::new(Code::NoPrimary, why_no_primary(evidence)));
    };
    let mut add = |code, text: String| found.push(Condition::new(code, text).on(leader.member()));
    for (code, text) in other_clusters::unreachable(evidence, leader) {
        add(code, text);
    }
    if is_standby {
        if let Some((code, text)) = other_clusters::upstream_problem(evidence, leader) {
            add(code, text);
        }
    } else if state.sync.current().is_some_and(Quorum::is_blocked) {
        add(
            Code::CommitsBlocked,
            format!(
                "commits wait because synchronous_mode_strict is on and no standby is streaming. Hint: {WITHOUT_STANDBY}"
            ),
        );
    } else if let Some(server) = server(leader) {
        if server.commit_wait_ms >= BLOCKED_MS {
            add(
                Code::CommitsBlocked,
                format!(
                    "a commit has been waiting for {} s",
                    server.commit_wait_ms / 1_000
                ),
            );
        }
        if server.is_read_only {
            add(Code::ReadOnly, "default_transaction_read_only is on".to_owned());
        }
        if running(leader).is_some_and(|postgres| server.xid_age >= stop_age(postgres.server_version)) {
            let text = "writes fail, because PostgreSQL assigns no more transaction or multixact IDs to prevent wraparound. Hint: end old \
                transactions, also prepared ones, drop unused replication slots, and run VACUUM in the databases with the highest \
                age(datfrozenxid) or mxid_age(datminmxid)";
            add(Code::ReadOnly, text.to_owned());
        }
        if server.connections.free() == 0 {
            let limit = server.connections.limit;
            add(
                Code::ConnectionsExhausted,
                format!("all {limit} connections for clients are in use, so new ones are rejected"),
            );
        }
    }
    if measurements(leader).is_some_and(|it| it.is_lock_table_full) {
        let text = "its shared lock table is full, so new connections are rejected. Hint: end the sessions or prepared transactions that \
            have the most rows in pg_locks";
        add(Code::ConnectionsExhausted, text.to_owned());
    }
    if let Some((address, holders)) = vip(evidence).filter(|(_, holders)| holders.len() != 1 && !is_standby) {
        let place = if holders.is_empty() {
            "no reachable member".to_owned()
        } else {
            list(holders)
        };
        found.push(Condition::new(
            Code::VipUnassigned,
            format!("virtual IP {address} is on {place}"),
        ));
    }
    found.extend(unreachable_vip(evidence));
}

/// The age of the oldest ID at which this version of PostgreSQL assigns no more. Its limit skips the three special IDs.
fn stop_age(server_version: u32) -> u64 {
    const WRAPAROUND: u64 = (1 << 31) - 1;
    let reserve = if server_version < 140_000 {
        1_000_000
    } else {
        3_000_000
    };
    WRAPAROUND - reserve - 3
}

/// Clients can use another member's PgBouncer only while there is one.
pub(super) fn check_poolers(evidence: &Evidence<'_>, found: &mut [Condition]) {
    let mut down: Vec<_> = found
        .iter_mut()
        .filter(|it| it.code == Code::PgbouncerDown)
        .collect();
    let mut pooled = evidence
        .reports
        .iter()
        .filter(|(_, report)| report.monitoring.pgbouncer.is_some());
    if pooled.all(|(name, _)| down.iter().any(|it| it.member.as_ref() == Some(name))) {
        down.iter_mut().for_each(|it| it.severity = Severity::Critical);
    }
}

/// A link can have a carrier and pass no traffic. The holder is named only if a member has excluded its own link as the cause, or if several
/// agree.
fn unreachable_vip(evidence: &Evidence<'_>) -> Option<Condition> {
    let (address, holders) = vip(evidence)?;
    let holder = *holders.first()?;
    // A member without a carrier has a condition of its own, and shows nothing about the holder.
    let has_link = |report: &&&Report| {
        report
            .problems()
            .all(|it| it.test != Test::ClientLink || !it.is_error)
    };
    let failures = evidence.reports.values().filter(has_link).filter_map(|report| {
        let failure = report.monitoring.vip_failure()?;
        (failure.holder == *holder).then_some((report.member(), failure))
    });
    let (observers, failures): (Vec<&MemberName>, Vec<_>) = failures.unzip();
    let ports = list(BTreeSet::from_iter(failures.iter().flat_map(|it| &it.ports)));
    let testing = evidence.reports.values().filter(|report| {
        let measured = report.monitoring.measurements.as_ref();
        report.monitoring.vip.is_some() && !measured.is_some_and(|it| it.has_never_reached_vip)
    });
    let is_critical = observers.len() > 1 || observers.len() + 1 >= testing.count();
    let (member, text) = match observers[..] {
        [] => return None,
        [observer] if failures.iter().all(|it| !it.is_holders_fault) => (
            observer,
            format!(
                "it can no longer reach the virtual IP {address} (port {ports}) on {holder}; either link may be the cause"
            ),
        ),
        _ => (
            holder,
            format!(
                "its virtual IP {address} (port {ports}) can no longer be reached from {}",
                list(&observers)
            ),
        ),
    };
    Some(
        Condition::new(Code::ClientLinkDown, text)
            .critical_if(is_critical)
            .on(member),
    )
}

fn why_no_primary(evidence: &Evidence<'_>) -> String {
    let facts = evidence.facts;
    let what = if facts.state.primacy.is_standby() {
        "no standby leader is running"
    } else {
        "no node accepts writes"
    };
    let is_blocked = facts.state.sync.current().is_some_and(Quorum::is_blocked);
    let why = match (
        evidence.leader(),
        facts.state.primacy.holder(),
        &facts.leader_status,
    ) {
        (Some(leader), ..) if running(leader).is_some() && is_blocked => format!(
            "{} is waiting for its synchronous standbys, because synchronous_mode_strict is on. Hint: {WITHOUT_STANDBY}",
            leader.member()
        ),
        (Some(leader), ..) if running(leader).is_some() && !facts.state.sync.is_settled() => {
            format!("{} is waiting for its synchronous standbys", leader.member())
        }
        (Some(leader), _, Some(leader_status)) if leader_status.known_rule() == Some(KnownRule::Healthy) => {
            let state = leader
                .postgres
                .as_ref()
                .map_or("unknown", |postgres| postgres.state.word());
            let activity = leader.activity.as_deref().unwrap_or(state);
            format!(
                "{} has not begun to accept clients (PostgreSQL: {activity})",
                leader.member()
            )
        }
        (.., Some(leader_status)) => leader_status.reason.clone(),
        (.., None) => "the Raft leader has not evaluated the cluster state yet".to_owned(),
    };
    format!("{what}: {why}")
}

/// The virtual IP, and the reachable members that have it.
pub(super) fn vip<'a>(evidence: &Evidence<'a>) -> Option<(IpAddr, Vec<&'a MemberName>)> {
    let all = || {
        evidence
            .reports
            .iter()
            .filter_map(|(name, report)| Some((*name, report.monitoring.vip?)))
    };
    // Members that are configured with another address than the primary have a condition of their own.
    let of_leader = evidence.leader().and_then(|leader| leader.monitoring.vip);
    let (address, _) = of_leader.or_else(|| Some(all().next()?.1))?;
    Some((
        address,
        all()
            .filter(|(_, vip)| *vip == (address, true))
            .map(|(name, _)| name)
            .collect(),
    ))
}

pub(super) fn vip_summary(evidence: &Evidence<'_>) -> Option<String> {
    vip(evidence).map(|(address, holders)| {
        if holders.is_empty() {
            format!("{address} is on no reachable member")
        } else {
            format!("{address} is on {}", list(holders))
        }
    })
}

pub(super) fn summary(evidence: &Evidence<'_>, found: &[Condition]) -> String {
    let is_outage = |condition: &&Condition| {
        condition.code.topic() == Topic::Writes && condition.severity == Severity::Critical
    };
    match (found.iter().find(is_outage), evidence.leader()) {
        (None, Some(leader)) if evidence.facts.state.primacy.is_standby() => {
            let lag = leader.upstream().zip(leader.upstream_lag());
            let lag = lag.map_or("by an unknown amount".to_owned(), |(upstream, lag)| {
                format!("at {} by {}", upstream.endpoint, super::size(lag))
            });
            format!(
                "read-only standby cluster; {} is behind the upstream primary {lag}",
                leader.member()
            )
        }
        (None, Some(leader)) => {
            let begun = evidence.facts.state.switchover.as_ref().and_then(|it| {
                Some(format!(
                    "; a {} to {} is in progress",
                    it.word(),
                    it.of(evidence.facts.state.epoch)?.to
                ))
            });
            let begun = match &leader.preparation {
                Some(preparation) => {
                    let what = begun.unwrap_or_else(|| "; it is about to stop".to_owned());
                    Some(format!("{what}: {}", preparation.step))
                }
                None => begun,
            };
            format!("{} accepts writes{}", leader.member(), begun.unwrap_or_default())
        }
        (outage, _) => outage.map_or_else(String::new, |outage| outage.message.clone()),
    }
}
