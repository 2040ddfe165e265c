//! Is every acknowledged commit as durable as configured, and archived? Is every standby and slot still usable?

use super::{Evidence, list, running, server, size};
use crate::cluster::{ArchiverStatus, Archiving, Code, Condition, Failure, PostgresReport, Report, SyncMode};
use crate::decide::sites::is_local_standby;
use crate::decide::sync::may_acknowledge;
use crate::decide::sync_defaults::{self, MODE, REDUNDANT, STRICT, lacks};

/// Lag from which a standby is reported, unless `maximum_lag_on_failover` is higher, bytes.
pub(super) const LAG: u64 = 100 << 20;
/// How long a file must have waited before a failure of `archive_command` is reported, ms: PostgreSQL retries twice at once.
const FAILING_MS: u64 = 4_000;
/// The same without a failure, ms. A command that hangs or is not found is not counted in `pg_stat_archiver`.
const STALLED_MS: u64 = 30_000;
/// WAL that an inactive slot may retain before it is reported, bytes.
const RETAINED: u64 = 1 << 30;
/// Time without replay progress that is reported, ms. By default, replay waits up to 30 s for a query (`max_standby_streaming_delay`).
const REPLAY_STALLED_MS: u64 = 35_000;

pub(super) fn check(evidence: &Evidence<'_>, found: &mut Vec<Condition>) {
    let Some(leader) = evidence.leader().filter(|leader| running(leader).is_some()) else {
        return;
    };
    found.extend(unset_mode(evidence));
    let mut own = Vec::new();
    if !evidence.facts.state.primacy.is_standby() {
        check_quorum(evidence, leader, &mut own);
        if evidence.facts.settings.synchronous_mode != SyncMode::Off && evidence.facts.state.members.len() > 1
        {
            own.extend(cancelable_commits(leader));
            let standbys = evidence.standbys().map(|(report, _)| report);
            found.extend(standbys.filter_map(|report| Some(cancelable_commits(report)?.on(report.member()))));
        }
        own.extend(
            (leader.monitoring.archiving() == Some(Archiving::Ceased)).then(|| {
                Condition::new(
                    Code::ArchivingCeased,
                    "the cluster has archived WAL before, but this primary does not, so backups cannot be recovered to the present",
                )
            }),
        );
        own.extend(
            archiver(evidence)
                .and_then(archive_failure)
                .map(|text| Condition::new(Code::ArchiveFailing, text)),
        );
        own.extend(stalled_subscriptions(leader));
    } else {
        own.extend(replay_problem(leader));
    }
    if let Some((procedure, upgrade)) = crate::procedure::upgrade::running(&evidence.facts.state)
        && evidence.facts.state.upgrade().is_some()
        && upgrade.is_cut_over()
        && !upgrade.is_in_place()
        && let Some(Failure::Permanent(why)) = leader
            .procedures
            .get(&procedure.id)
            .and_then(|progress| progress.error.as_ref())
    {
        own.push(Condition::new(
            Code::RollbackUnavailable,
            format!("the upgrade cannot be rolled back: {why}"),
        ));
    }
    if let Some((procedure, _)) = crate::procedure::upgrade::running(&evidence.facts.state)
        && let Some(progress) = leader.procedures.get(&procedure.id)
        && evidence.facts.state.upgrade().is_some()
        && !progress.differences.is_empty()
    {
        own.push(Condition::new(
            Code::UpgradeRowsDiffer,
            format!(
                "the upgrade's cutover or rollback is blocked, because rows may differ between the versions: {}",
                progress.differences.join(", ")
            ),
        ));
    }
    if let Some(server) = server(leader) {
        // The daemon has its own condition for permanent logical slots.
        let lost = server
            .lost_slots
            .iter()
            .filter(|slot| !leader.unusable_slots.contains(slot));
        own.extend(lost.map(|slot| {
            Condition::new(
                Code::SlotUnusable,
                format!(
                    "replication slot {slot} is invalidated. Hint: drop the slot, and resynchronize its \
                     consumer"
                ),
            )
        }));
        let inactive = server
            .inactive_slot
            .iter()
            .filter(|(_, bytes)| *bytes >= RETAINED);
        own.extend(inactive.map(|(slot, bytes)| {
            Condition::new(
                Code::SlotInactive,
                format!("inactive replication slot {slot} retains {} of WAL", size(*bytes)),
            )
        }));
    }
    found.extend(own.into_iter().map(|condition| condition.on(leader.member())));
    for (report, postgres) in evidence.standbys() {
        let lacking = report.lacking_slots.iter().map(|slot| {
            Condition::new(
                Code::SlotMissing,
                format!(
                    "it has no usable copy of replication slot {slot}, so promoting it would \
                     lose the slot"
                ),
            )
        });
        let all = standby_problem(evidence, report, postgres)
            .into_iter()
            .chain(lacking);
        found.extend(all.map(|condition| condition.on(report.member())));
    }
}

/// Reports a risk that exists only because a key is absent. Any value is the operator's choice, and ends the condition.
fn unset_mode(evidence: &Evidence<'_>) -> Option<Condition> {
    let state = &evidence.facts.state;
    let settings = &evidence.facts.settings;
    if sync_defaults::acknowledging(state).count() < 2 {
        return None;
    }
    let is_synchronous = match &settings.standby_cluster {
        Some(standby) => standby.synchronous,
        None => settings.synchronous_mode != SyncMode::Off,
    };
    let (risk, options, refusal) = if lacks(&state.config, MODE) {
        (
            format!(
                "{MODE} is not set, so replication is asynchronous, and a failover can lose acknowledged commits"
            ),
            format!("-s {MODE}=quorum -s {STRICT}=true"),
            format!("{MODE}=off"),
        )
    } else if is_synchronous && lacks(&state.config, STRICT) {
        (
            format!(
                "{STRICT} is not set, so a primary without a standby acknowledges commits that only it has"
            ),
            format!("-s {STRICT}=true"),
            format!("{STRICT}=false"),
        )
    } else {
        return None;
    };
    let price = if sync_defaults::acknowledging(state).count() < REDUNDANT {
        ", after which writes stop while either data node is down"
    } else if sync_defaults::domains(state, settings.synchronous_cross_site) < REDUNDANT {
        " together with `-s synchronous_cross_site=prefer_remote`, without which writes stop while either data site is down"
    } else {
        ""
    };
    let text = format!(
        "{risk}. Hint: run `matriarch edit-config {options}`{price}; to accept the risk, set {refusal}"
    );
    Some(Condition::new(Code::SynchronousModeUnset, text))
}

/// Whether the primary acknowledges commits that no standby has, be it by the operator's choice.
pub(super) fn is_unreplicated(evidence: &Evidence<'_>) -> bool {
    let state = &evidence.facts.state;
    let waits = state.sync.current().is_some_and(|quorum| quorum.count > 0);
    evidence.leader().is_some() && !state.primacy.is_standby() && !waits
}

fn check_quorum(evidence: &Evidence<'_>, leader: &Report, found: &mut Vec<Condition>) {
    let state = &evidence.facts.state;
    let settings = &evidence.facts.settings;
    // A single node has no standby to wait for.
    if settings.synchronous_mode == SyncMode::Off || state.members.len() == 1 {
        return;
    }
    let count = state.sync.current().map_or(0, |quorum| quorum.count);
    let wanted = settings.synchronous_node_count;
    let mut add = |code, text: String| found.push(Condition::new(code, text));
    match &leader.alone {
        Some(why) => add(
            Code::CommitsNotReplicated,
            format!("commits do not wait for any standby: {why}"),
        ),
        None if count == 0 => add(
            Code::CommitsNotReplicated,
            "commits do not wait for any standby, because none is ready. Hint: bring a standby back"
                .to_owned(),
        ),
        None if state.sync.may_still_commit_alone() => add(
            Code::CommitsNotReplicated,
            "commits may not wait for a standby yet. Hint: wait until the primary has completed a checkpoint and a standby \
             has caught up".to_owned(),
        ),
        None if count < wanted
            && !state
                .sync
                .current()
                .is_some_and(crate::cluster::Quorum::is_blocked) =>
        {
            add(
                Code::SynchronousStandbyMissing,
                format!(
                    "commits wait for {count} of the {wanted} standbys that synchronous_node_count requires"
                ),
            );
        }
        None => {}
    }
    if let Some(server) = server(leader).filter(|server| !server.weak_commits.is_empty()) {
        let places = list(&server.weak_commits);
        found.push(Condition::quoting(
            Code::WeakSynchronousCommit,
            format!(
                "a failover can lose acknowledged commits, because synchronous_commit is set for {places}"
            ),
        ));
    }
}

fn stalled_subscriptions(primary: &Report) -> Option<Condition> {
    let stalled = &primary.monitoring.measurements.as_ref()?.stalled_subscriptions;
    let text = format!("no changes arrive for {}", list(stalled));
    (!stalled.is_empty()).then(|| Condition::quoting(Code::SubscriptionStalled, text))
}

/// The most fundamental reason why sessions of a member lack the commit hold.
fn cancelable_commits(report: &Report) -> Option<Condition> {
    const RISK: &str = "a failover can lose a commit that was canceled and then acknowledged";
    let measurements = report.monitoring.measurements.as_ref()?;
    if let Some(why) = &measurements.hold_error {
        let text = format!(
            "{RISK}, because the library of the commit hold cannot be used: {why}. \
             Hint: see the runbook, and connect through the proxy meanwhile"
        );
        return Some(Condition::new(Code::CommitsCancelable, text));
    }
    let uncovered = measurements.uncovered.as_ref()?;
    if !uncovered.overrides.is_empty() {
        let places = list(&uncovered.overrides);
        let text = format!("{RISK}, because a setting excludes the library for {places}");
        return Some(Condition {
            hint: "set session_preload_libraries and dynamic_library_path only in postgresql.parameters"
                .to_owned(),
            ..Condition::quoting(Code::CommitsCancelable, text)
        });
    }
    if uncovered.count == 0 {
        return None;
    }
    let text = format!(
        "{RISK} in sessions that began without the commit hold: {} (PID {})",
        uncovered.count,
        list(&uncovered.pids)
    );
    Some(Condition::new(Code::CommitsCancelable, text))
}

/// The most fundamental problem of a running standby.
fn standby_problem(evidence: &Evidence<'_>, report: &Report, postgres: &PostgresReport) -> Option<Condition> {
    let state = &evidence.facts.state;
    let settings = &evidence.facts.settings;
    let name = report.member();
    let tags = &report.info.tags;
    // A standby that is never promoted may delay its replay on purpose.
    let reached = if tags.nofailover {
        postgres.received.max(postgres.replayed)
    } else {
        postgres.replayed
    };
    let lag = reached
        .zip(evidence.position())
        .map_or(0, |(reached, end)| reached.behind(end));

    let should_count = settings.synchronous_mode == SyncMode::Quorum
        && !state.primacy.is_standby()
        && state.member(name).is_some_and(may_acknowledge)
        && !evidence.capabilities().is_avoided(report)
        && !is_local_standby(state, settings, name)
        && !state.is_removed(name);
    let counts = state
        .sync
        .current()
        .is_some_and(|quorum| quorum.members.contains_key(name));
    Some(if !postgres.is_streaming() && !tags.nostream {
        Condition::new(Code::NotStreaming, "it is not streaming from the primary")
    } else if let Some(problem) = replay_problem(report) {
        problem
    } else if lag > LAG.max(settings.maximum_lag_on_failover) {
        Condition::new(
            Code::ReplicationLag,
            format!("it is {} behind the primary", size(lag)),
        )
    } else if should_count && !counts && !tags.nostream && tags.replicatefrom.is_none() {
        Condition::new(
            Code::SynchronousStandbyMissing,
            "it is not a synchronous standby, because it has not caught up or its stream is stalled",
        )
    } else {
        return None;
    })
}

/// Why a running standby or standby leader does not replay the WAL that it has received.
fn replay_problem(report: &Report) -> Option<Condition> {
    if running(report)?.replay_paused {
        return Some(Condition::new(Code::ReplayPaused, "WAL replay is paused"));
    }
    let stalled_ms = server(report)?.replay_stalled_ms;
    (stalled_ms >= REPLAY_STALLED_MS && !report.info.tags.nofailover).then(|| {
        let text = format!(
            "it has received WAL but replayed none for {} s",
            stalled_ms / 1_000
        );
        Condition::new(Code::ReplicationLag, text)
    })
}

fn archiver<'a>(evidence: &Evidence<'a>) -> Option<&'a ArchiverStatus> {
    server(evidence.leader()?)?.archiver.as_ref()
}

fn archive_failure(archiver: &ArchiverStatus) -> Option<String> {
    let pending = archiver.pending;
    match &archiver.failed {
        Some(file) if archiver.stalled_ms >= FAILING_MS => Some(format!(
            "archive_command fails for {file}; files waiting: {pending}"
        )),
        _ if archiver.stalled_ms >= STALLED_MS => Some(format!(
            "no WAL file has been archived for {} s; files waiting: {pending}",
            archiver.stalled_ms / 1_000
        )),
        _ => None,
    }
}

pub(super) fn archive_summary(evidence: &Evidence<'_>) -> String {
    let Some(server) = evidence.leader().and_then(server) else {
        return "unknown".to_owned();
    };
    match &server.archiver {
        None => "WAL is not archived".to_owned(),
        Some(_) if evidence.facts.state.primacy.is_standby() => "not checked in a standby cluster".to_owned(),
        Some(archiver) => archive_failure(archiver).unwrap_or_else(|| {
            format!(
                "last archived: {}; files waiting: {}",
                archiver.last.as_deref().unwrap_or("none"),
                archiver.pending
            )
        }),
    }
}

pub(super) fn summary(evidence: &Evidence<'_>) -> String {
    let state = &evidence.facts.state;
    match state.sync.current() {
        _ if state.primacy.is_standby() => "not applicable: a standby cluster accepts no writes".to_owned(),
        None if state.system_id.is_none() => "unknown until the database cluster has been created".to_owned(),
        None => "asynchronous replication: a failover can lose the latest commits".to_owned(),
        Some(quorum) if quorum.is_blocked() => "no commit is acknowledged until a standby streams".to_owned(),
        Some(quorum) if quorum.count == 0 => format!("commits are acknowledged by {} alone", quorum.primary),
        Some(_) if state.sync.may_still_commit_alone() => {
            "the synchronous standbys are not confirmed yet".to_owned()
        }
        Some(quorum) => format!(
            "commits wait for {} of: {}",
            quorum.count,
            list(quorum.members.keys())
        ),
    }
}
