//! Builds this node's report.

use super::Core;
use super::failsafe;
use super::observation::Observation;
use super::operation::{Operation, Stop};
use crate::cluster::{
    BootstrapOffer, EpochClaim, MemberInfo, PostgresReport, PostgresState, Rebuild, Report, Revision, Role,
    Sender, WalEnd, WalSender, command,
};
use crate::config::{self, Config};
use crate::decide::duty::{Data, Duty, Process};
use crate::decide::lines::{self, Calm};
use crate::node::ledger::Facts;

/// Failed attempts to read the end of the WAL after which the epoch ends without it.
const UNREADABLE_AFTER: u32 = 3;
/// Time after which the end of an epoch is reported although its WAL is still being read, ms. Reading takes a tenth of
/// this if a position near the end is known.
const READS_ON_MS: u64 = 300;

/// This node's entry in the list of members.
pub fn info(config: &Config, raft_id: u64, ledger: &Facts) -> MemberInfo {
    let scheme = if config.restapi.tls.is_some() {
        "https"
    } else {
        "http"
    };
    let pooler = |section: &config::PostgresConfig| section.pooler.clone();
    MemberInfo {
        name: config.name.clone(),
        raft_id,
        raft_addr: config.raft.self_addr.clone(),
        api_url: format!("{scheme}://{}/patroni", config.restapi.connect_address),
        postgres: config.postgresql.as_ref().map(|section| section.connect.clone()),
        tags: config.tags.clone(),
        incarnation: ledger.incarnation,
        found_data: ledger.found_data,
        level: command::LEVEL,
        pooler: config.postgresql.as_ref().and_then(pooler).map(Box::new),
    }
}

/// This node's report.
pub(super) fn report(core: &Core, seen: &Observation) -> Report {
    let config = &seen.config;
    let unpromotable = why_unpromotable(core, seen).or_else(|| empty_handed(core, seen));
    let offer = offer(core, seen);
    let impostors = core.read_back.impostors();
    let of_impostors = impostors.iter().map(super::impostors::warning);
    Report {
        promise: core.replication.promise,
        again: core.requests.restarts_after(),
        scheduled_restart: core.requests.scheduled(),
        synced: core.replication.synced,
        primary_node: core.primary.reachability,
        alone: core.read_back.alone(),
        rearmed: rearmed(core, seen),
        info: info(config, seen.group.id, &core.ledger),
        run: core.run,
        sent_at: seen.now,
        revision: seen.state.revision,
        epoch_claim: epoch_claim(core, seen),
        awaits_lease: matches!(core.duty, Duty::AwaitLease(_)),
        postgres: seen.has_postgres().then(|| postgres_report(core, seen)),
        unpromotable: unpromotable.map(|why| with_words(core, seen, why)),
        is_full_of_wal: core.health.is_full_of_wal,
        activity: activity(core, seen),
        empty: core.data.is_empty(&core.ledger) && !awaits_restore(seen, offer.as_ref()),
        offer,
        serves: gate(core, seen),
        archive: seen.server.archive,
        proxy: config.proxy_address(),
        vip_status: seen.vip,
        warnings: seen
            .warnings
            .iter()
            .chain(core.slots.problems())
            .cloned()
            .chain(divergence(core, seen))
            .chain(damage(core, seen))
            .chain(of_impostors)
            .collect(),
        rebuild: rebuild(core, seen),
        lacking_slots: core.slots.lacking(seen).into_iter().collect(),
        logical_slots: super::slots::definitions(seen),
        unusable_slots: core.slots.unusable().to_vec(),
        impostors,
        late_ms: 0,
    }
}

/// The warning of a standby that has found its WAL damaged during an election.
fn damage(core: &Core, seen: &Observation) -> Option<String> {
    let promise = core
        .replication
        .promise
        .filter(|promise| Some(promise.epoch) == seen.state.primacy.fencing())?;
    Some(format!(
        "its WAL was received up to {}, but is damaged after {}; it cannot be promoted. Hint: start the former primary. Do not \
         restart this member before there is a primary: the commits after the damage could then be lost unnoticed",
        promise.damaged_until?, promise.end.lsn
    ))
}

/// The warning of a standby leader that can never follow the other cluster's primary.
fn divergence(core: &Core, seen: &Observation) -> Option<String> {
    let remote = seen.elsewhere().and(seen.remote.as_ref())?;
    let probe = seen.probe().filter(|_| !core.requests.fresh_copy)?;
    let timeline = probe.timeline.max(core.standby.timeline(seen.guard.postmaster))?;
    let lsn = probe.replayed?;
    let why = remote.divergence(WalEnd { timeline, lsn })?;
    Some(format!(
        "this standby cluster has diverged and receives no WAL: {why}. Hint: `matriarch reinit {} {}` rebuilds it and discards what \
         the other cluster does not have",
        seen.config.scope, seen.config.name
    ))
}

/// How far the rebuild of a standby cluster has come, on its leader.
fn rebuild(core: &Core, seen: &Observation) -> Option<Rebuild> {
    let local = seen.probe().and_then(|probe| probe.timeline);
    let remote = seen.remote.as_ref().filter(|remote| remote.is_primary);
    // A cluster that follows through the archive alone has no server to compare with.
    let is_current = seen.has_no_upstream() || remote.map(|remote| remote.end.timeline) == local;
    let follows = !core.requests.fresh_copy && local.is_some() && is_current;
    let phase = if follows {
        Rebuild::Following
    } else {
        Rebuild::Copying
    };
    core.requests.rebuilds.then_some(phase)
}

fn why_unpromotable(core: &Core, seen: &Observation) -> Option<String> {
    let fenced = seen.state.primacy.fencing().is_some();
    let tried = core.health.spared.why(seen.now).map(str::to_owned);
    let unfit = core.health.unfit(seen.now, fenced).or(tried);
    let lacks = || failsafe::lacks(core, seen);
    let late = core
        .data
        .system_id()
        .filter(|found| seen.state.is_superseded(*found));
    let late = late.map(|_| "its data is from before a major upgrade".to_owned());
    unfit
        .or_else(|| seen.server.barred.clone())
        .or(late)
        .or_else(|| core.divergence())
        .or_else(lacks)
}

/// PostgreSQL's own message about its failed start, while it is down.
fn why_not_started<'a>(core: &Core, seen: &'a Observation) -> Option<&'a String> {
    let words = seen.server.why_not_started.as_ref();
    words.filter(|_| core.process(seen) == Process::Down)
}

fn with_words(core: &Core, seen: &Observation, why: String) -> String {
    match why_not_started(core, seen) {
        Some(words) if !why.contains(words) => format!("{why}; PostgreSQL says: {words}"),
        _ => why,
    }
}

/// Why a former primary without usable data cannot be primary again: another member must take over, or an operator must
/// decide.
fn empty_handed(core: &Core, seen: &Observation) -> Option<String> {
    let gone = match &core.data.data {
        Data::Absent => Some("its data is gone".to_owned()),
        Data::Broken(why) => Some(format!("its data is broken: {why}")),
        Data::Unknown => core.data.unavailable.clone(),
        Data::Present { .. } => None,
    };
    let had = seen.was_primary() && seen.state.system_id.is_some();
    gone.filter(|_| had && core.server.running.is_none())
}

/// This node's claim to the agreed epoch: `Holding` only if the epoch can still be used, `Ended` only after all its
/// processes have ended.
fn epoch_claim(core: &Core, seen: &Observation) -> EpochClaim {
    let Some((_, epoch)) = seen.state.primacy.last() else {
        return EpochClaim::None;
    };
    let running = core.server.running;
    if !seen.was_primary() || !core.caught_up {
        return match (running, core.caught_up) {
            (Some(epoch), false) => EpochClaim::Holding { epoch },
            _ => EpochClaim::None,
        };
    }
    if running == Some(epoch) || core.ledger.used < epoch {
        return EpochClaim::Holding { epoch };
    }
    if running.is_some() {
        return EpochClaim::None;
    }
    // The epoch was used and PostgreSQL does not run: it is over, even if a restarted daemon no longer knows how it ended.
    let known = core.server.ended.as_ref().filter(|(ended, _)| *ended >= epoch);
    let why = known
        .map_or("its PostgreSQL does not run", |(_, why)| why)
        .to_owned();
    match core.process(seen) {
        // The claim includes the end of the WAL, so it waits until that is read.
        Process::Down if end_is_known(core, seen) => EpochClaim::Ended {
            epoch,
            end: core.data.end,
            why,
        },
        Process::Up(Some(Role::Replica)) => EpochClaim::Ended {
            epoch,
            end: None,
            why,
        },
        _ => EpochClaim::None,
    }
}

fn end_is_known(core: &Core, seen: &Observation) -> bool {
    let nothing_there = matches!(core.data.data, Data::Absent | Data::Broken(_));
    let given_up = core.retries.unreadable >= UNREADABLE_AFTER;
    // With synchronous replication the standbys know what was acknowledged, so the report does not wait for a long WAL.
    let reads_on = core.under_way.main.as_ref().is_some_and(|running| {
        let reads = matches!(running.operation, Operation::ReadEnd { .. });
        reads && seen.now.since(running.begun) > READS_ON_MS && seen.state.sync.is_on()
    });
    let known = core.data.end.is_some() || nothing_there || given_up || reads_on;
    known && core.health.is_known(seen.now)
}

fn offer(core: &Core, seen: &Observation) -> Option<BootstrapOffer> {
    let config = &seen.config;
    let (existing, end) = (core.data.system_id(), end_brought(core, seen));
    // Existing data may be used without permission; creating a new database needs it.
    let allowed = config.bootstrap.allow || existing.is_some();
    let ready = seen.state.system_id.is_none()
        && seen.has_postgres()
        && allowed
        && why_unpromotable(core, seen).is_none()
        && core.caught_up
        && (existing.is_some() && end.is_some() || core.data.is_empty(&core.ledger));
    if !ready {
        return None;
    }
    let brought = core.data.founding.as_ref().filter(|_| existing.is_some());
    let first = brought.unwrap_or(&config.bootstrap.dcs).clone();
    let ttl_ms = config::settings(&first).map(|settings| settings.ttl_ms).ok()?;
    let restores = existing.is_none() && config.bootstrap.restore.is_some();
    Some(BootstrapOffer {
        config: first,
        ttl_ms,
        existing,
        restores,
        end,
        standby: existing.is_some() && brings_standby(core, seen),
    })
}

/// Whether this node would restore a backup and cannot offer it now, as after a failed attempt: others must not begin with older
/// data meanwhile.
fn awaits_restore(seen: &Observation, offer: Option<&BootstrapOffer>) -> bool {
    seen.state.system_id.is_none() && seen.config.bootstrap.restore.is_some() && offer.is_none()
}

/// End of the adopted data's WAL: from the running server, else as read from disk.
fn end_brought(core: &Core, seen: &Observation) -> Option<WalEnd> {
    let probe = seen.probe().filter(|_| core.hosts_guest(seen));
    let live = probe.and_then(|probe| {
        Some(WalEnd {
            timeline: probe.timeline?,
            lsn: probe.location.or(probe.replayed)?,
        })
    });
    live.or(core.data.end)
}

/// Whether the adopted data is a standby's; such data cannot bootstrap a cluster.
fn brings_standby(core: &Core, seen: &Observation) -> bool {
    match core.process(seen) {
        Process::Up(Some(role)) => role != Role::Primary,
        _ => core.data.standby,
    }
}

/// The running operation, else the present problem.
fn activity(core: &Core, seen: &Observation) -> Option<String> {
    let Some(operation) = core.under_way.main() else {
        let words = || why_not_started(core, seen).map(|why| format!("PostgreSQL did not start: {why}"));
        let trouble = core.divergence().or_else(|| core.server.trouble.clone());
        return trouble
            .map(|why| with_words(core, seen, why))
            .or_else(words)
            .or_else(|| core.read_back.lasting().cloned())
            .or_else(|| locked_out(seen));
    };
    let what = match operation {
        Operation::Bootstrap { .. } | Operation::Adopt { .. } => "creating the database cluster",
        Operation::Clone { .. } => "copying the data",
        Operation::ArchiveRemaining(_) => "archiving its remaining WAL",
        Operation::Rewind { .. } => "rewinding",
        Operation::Promote { .. } => "promoting",
        Operation::ChangeVersion { .. } => "changing to another major version",
        Operation::Restart { .. } => "starting as primary",
        _ => return None,
    };
    let what = match &seen.progress {
        Some(progress) => format!("{what} {progress}"),
        None => what.to_owned(),
    };
    Some(match &core.duty {
        Duty::Clone(_, why) | Duty::Rewind(_, why) => format!("{what}: {why}"),
        _ => what,
    })
}

/// Why the running server refuses this daemon's login, if it does.
fn locked_out(seen: &Observation) -> Option<String> {
    seen.guard.postmaster?;
    seen.server.refuses_login.clone()
}

fn postgres_report(core: &Core, seen: &Observation) -> PostgresReport {
    let pid = seen.guard.postmaster;
    let mut report = PostgresReport {
        state: postgres_state(core, seen),
        role: role(core, seen),
        system_id: core.data.system_id(),
        timeline: core.data.timeline,
        fork: core.data.fork,
        redo: core.data.redo.filter(|_| pid.is_none()),
        wal_end: core.wal_end(seen),
        reading_wal: core.is_reading_wal(seen),
        found_stopped: pid.is_none() && !core.wal.saw_primary,
        diverged: core.divergence().is_some(),
        continues_replay: core.continues_replay(seen),
        reached: core.ledger.reached,
        locked_out: locked_out(seen).is_some(),
        tablespaces: core.health.tablespaces.clone(),
        oldest: seen.probed.oldest.filter(|_| pid.is_some()),
        ..PostgresReport::default()
    };
    let Some(probe) = seen.probe().filter(|_| pid.is_some()) else {
        return report;
    };
    report.said_ms = seen.now.since(seen.probed.at);
    report.server_version = probe.server_version;
    report.postmaster_start_time = Some(probe.start_time.clone());
    report.pending_restart.clone_from(&probe.pending_restart);
    report.timeline = probe
        .timeline
        .max(core.standby.timeline(pid))
        .max(report.timeline);
    if probe.in_recovery {
        report.received = probe.received;
        report.replayed = probe.replayed;
        report.replayed_timestamp.clone_from(&probe.replayed_timestamp);
        report.replay_paused = probe.replay_paused;
        let state = match (probe.is_streaming(), probe.restores) {
            (true, _) => Some("streaming"),
            (false, true) => Some("in archive recovery"),
            (false, false) => None,
        };
        report.replication_state = state.map(str::to_owned);
        report.streamed_in = core.standby.streamed_in(pid);
    } else {
        report.location = probe.location;
        report.senders = probe.walsenders.iter().map(sender).collect();
        let checkpointed = core.server.checkpointed;
        report.checkpointed = checkpointed.is_some() && checkpointed == core.server.running;
    }
    report
}

fn sender(walsender: &WalSender) -> Sender {
    Sender {
        name: walsender.application_name.clone(),
        streaming: walsender.state == "streaming",
        flushed: walsender.flushed,
        sync_state: walsender.sync_state.clone(),
    }
}

/// State of the local PostgreSQL in Patroni's terms.
fn postgres_state(core: &Core, seen: &Observation) -> PostgresState {
    let runs = seen.guard.postmaster.is_some();
    let restarts = core.requests.restarts_after().is_some();
    match core.under_way.main() {
        Some(Operation::Bootstrap { .. }) if !runs => {
            let restores = seen.config.bootstrap.restore.is_some();
            return if restores {
                PostgresState::CustomBootstrap
            } else {
                PostgresState::Initdb
            };
        }
        // The server counts as running only once its roles exist: no standby could stream before.
        Some(Operation::Bootstrap { .. } | Operation::Adopt { .. }) => return PostgresState::Starting,
        Some(Operation::Clone { .. }) => return PostgresState::CreatingReplica,
        Some(Operation::RestartStandby { .. } | Operation::Stop(Stop::Restart(_))) => {
            return PostgresState::Restarting;
        }
        Some(Operation::Stop(_)) if restarts => return PostgresState::Restarting,
        Some(Operation::Fence(_) | Operation::Stop(_) | Operation::Exchange(_)) if runs => {
            return PostgresState::Stopping;
        }
        _ => {}
    }
    match core.process(seen) {
        // An adopted primary serves clients, but not for this cluster: that begins with a lease.
        Process::Up(Some(Role::Primary)) if core.hosts_guest(seen) => PostgresState::Starting,
        Process::Up(Some(_)) if seen.probed.failing_since.is_none() => PostgresState::Running,
        Process::Up(Some(_)) => PostgresState::Unknown,
        Process::Up(None) => PostgresState::Starting,
        Process::Ending => PostgresState::Stopping,
        Process::Down if restarts => PostgresState::Restarting,
        Process::Down => core.server.ending.word(seen.state.pause.is_on()),
    }
}

fn role(core: &Core, seen: &Observation) -> Role {
    match core.process(seen) {
        Process::Up(Some(role)) => role,
        _ if core.server.ended.is_some() => Role::Demoted,
        _ if core.data.system_id().is_none() => Role::Uninitialized,
        _ => Role::Replica,
    }
}

/// Whether clients may use this node as primary.
fn gate(core: &Core, seen: &Observation) -> bool {
    let writable = seen.probe().is_some_and(|probe| !probe.in_recovery);
    let answers = seen.probed.failing_since.is_none();
    // A late grant does not cancel a fence that has begun.
    let ending = matches!(
        core.under_way.main(),
        Some(Operation::Fence(_) | Operation::Stop(_) | Operation::ChangeVersion { .. })
    );
    let serving = core.is_serving() && core.server.is_primary();
    serving && !ending && writable && answers && core.gate_is_open(seen)
}

/// Reports, while a pause ends, that this node has a deadline again or no primary.
fn rearmed(core: &Core, seen: &Observation) -> Option<Revision> {
    let crate::cluster::Pause::Ending { since } = seen.state.pause else {
        return None;
    };
    let bound = core.server.running.is_none() || seen.guard.armed.is_some() && seen.lease.is_bound;
    (core.caught_up && bound).then_some(since)
}

/// Patroni's line on what this node does while it has no action to take.
pub(super) fn calm(core: &Core, seen: &Observation) -> Option<String> {
    if !seen.has_postgres() || !core.under_way.is_idle() || core.is_leaving() {
        return None;
    }
    let streams = || seen.probe().is_some_and(|probe| probe.is_streaming());
    let state = match (&core.duty, seen.state.primacy.held()) {
        (Duty::Serve(epoch), _) if core.server.promoted_in == Some(*epoch) => Calm::Leads,
        (Duty::Follow(_), _) if seen.elsewhere().is_some() => Calm::LeadsStandby,
        (Duty::Follow(leader), _) if streams() => Calm::Follows(leader),
        (Duty::Wait(_), Some(_)) if seen.state.system_id.is_none() && !seen.is_holder() => Calm::Awaits,
        _ => return None,
    };
    Some(lines::calm(&seen.config.name, state, seen.state.pause.is_on()))
}
