//! What is recorded, remembered and said when an operation has ended.

use super::Core;
use super::action::{Action, Unfit};
use super::begin::begin;
use super::data::DataDirStatus;
use super::observation::Observation;
use super::operation::Kind;
use super::operation::{Operation, OperationResult};
use super::orders::{self, restarted};
use super::slots::SlotWork;
use crate::cluster::{Epoch, Failure, Fork};
use crate::decide::duty::Data;
use crate::postgres::WalOnDisk;

/// Pause before a failed operation is repeated, ms.
const RETRY_MS: u64 = 1_000;
/// Longest pause before a copy that failed repeatedly (it may not fit on the disk) is tried again, ms.
const COPY_RETRY_MS: u64 = 60_000;
/// The pause instead, once so many copies have failed and the last failure is permanent: other sources have been tried by then.
/// `matriarch reinit` ends it.
const PERMANENT_RETRY_MS: u64 = 600_000;
const PERMANENT_AFTER: u32 = 3;
/// Longest pause before an unavailable data directory is inspected again, ms.
const INSPECT_RETRY_MS: u64 = 5_000;
/// Pause before a standby's slot maintenance is repeated, ms; it is not urgent.
const TIDY_RETRY_MS: u64 = 10_000;
/// Pause before logical slots are copied again, ms: it takes a restart of the standby.
const COPY_SLOTS_RETRY_MS: u64 = 60_000;
/// Shortest time without promotion after `pre_promote` has refused one, ms.
const DECLINED_MS: u64 = 10_000;
/// Attempts to read the WAL after which [`NO_WAL`] is reported.
const NO_WAL_AFTER: u32 = 2;
const NO_WAL: &str = "pg_wal holds no valid WAL record, so PostgreSQL is not started. Hint: restore pg_wal, or run `matriarch reinit \
                      CLUSTER MEMBER` while another member is primary";

/// Applies the result of an operation.
pub(super) fn settle(core: &mut Core, operation: &Operation, done: OperationResult, seen: &Observation) {
    match operation {
        Operation::Target(work) => return core.settle_target(&work.duty, done, seen),
        Operation::Exchange(_) => {
            // Even a failed exchange may have renamed the directories.
            core.target.exchanged(seen.now);
            core.data = DataDirStatus::default();
            core.actions.push(Action::FindPrograms);
        }
        _ => {}
    }
    if operation.configures() {
        core.read_back.written(seen.now);
    }
    match done {
        OperationResult::Inspected(found, founding) => {
            core.data.inspected(found, founding, &core.ledger);
            if let Some(why) = core.data.foreign.clone() {
                // No reinitialization replaces files that are not ours. Data of another version may need other programs.
                core.requests.fresh_copy = false;
                core.actions.push(Action::FindPrograms);
                return unavailable(core, why, seen);
            }
            if core.data.unavailable.take().is_some() {
                (core.server.trouble, core.retries.unreadable) = (None, 0);
            }
            if core
                .ledger
                .exchanging
                .is_some_and(|(system_id, _)| core.data.system_id() == Some(system_id))
            {
                exchanged(core);
            }
            orders::condemn(core);
            // Data that was found after an adoption or with a new Raft directory counts as a fresh copy: what it acknowledged is
            // unknown, so it counts only once it has followed the primary.
            if matches!(core.data.data, Data::Present { .. }) && core.ledger.incarnation.is_none() {
                let copy = core.new_copy(seen);
                core.record(|facts| (facts.incarnation, facts.found_data) = (Some(copy), true));
            }
        }
        OperationResult::End(left, fork) => end_read(core, left, fork, seen),
        // In a pause an operator may be working on the directory.
        OperationResult::DataGone if seen.state.pause.is_on() => end_read(core, None, core.data.fork, seen),
        OperationResult::DataGone => core.data = DataDirStatus::default(),
        OperationResult::Promoted(epoch, fork) => promoted(core, operation, epoch, fork, seen),
        OperationResult::Declined(epoch, why) => declined(core, epoch, why, seen),
        OperationResult::NotPromoted(epoch, why) => {
            core.actions
                .error(format!("did not become primary of epoch {epoch}: {why}"));
            core.health.doubt(seen.now);
            if !matches!(operation, Operation::Promote { .. }) {
                let due = core.callbacks.failed_start();
                core.actions.call_back(due);
            }
            core.server.trouble = Some(format!("could not become primary: {why}"));
            let why = format!("it could not become primary: {why}");
            core.health.spared.failed(why, seen.now);
            core.data.data = Data::Unknown;
            // Its WAL may be damaged: it is read again from the checkpoint, and compared with every standby's.
            (core.standby.last_location, core.wal.saw_primary) = (None, false);
        }
        OperationResult::Promised(promise) => {
            // If a newer promise was made meanwhile, this one is void.
            core.replication.promise = Some(promise).filter(|promise| promise.epoch == core.ledger.promised);
            core.replication.configured = None;
        }
        OperationResult::Started { raised } => {
            core.server.trouble = None;
            // Only a reload tells the server that its file has other values.
            core.replication.reread |= raised;
            if matches!(operation, Operation::RestartStandby { .. }) {
                restarted(core, None);
            }
        }
        OperationResult::SlotsMaintained(logical) => {
            for problem in core.slots.found(*logical) {
                core.actions.warn(problem);
            }
            succeeded(core, operation, seen);
        }
        OperationResult::Succeeded | OperationResult::Target(_) => succeeded(core, operation, seen),
        OperationResult::Failed(why) if matches!(operation, Operation::Inspect { .. }) => {
            core.health.doubt(seen.now);
            unavailable(core, why.to_string(), seen);
        }
        OperationResult::Failed(why) => failed(core, operation, &why, seen),
    }
}

/// The data stays unknown: nothing is started or replaced, the node keeps its vote, and the inspection is repeated.
fn unavailable(core: &mut Core, why: String, seen: &Observation) {
    let why = format!("the data directory is unavailable: {why}");
    if core.data.unavailable.as_ref() != Some(&why) {
        core.actions.warn(why.clone());
    }
    let pause_ms = doubled(core.retries.unreadable).min(INSPECT_RETRY_MS);
    core.retries.postpone(Kind::Inspect, seen.now.plus(pause_ms));
    core.retries.unreadable = core.retries.unreadable.saturating_add(1);
    core.server.trouble = Some(why.clone());
    core.data.unavailable = Some(why);
}

/// The data is that of the other major version now: the copy that the agreed quorum counts on.
fn exchanged(core: &mut Core) {
    core.record(|facts| {
        (facts.system_id, facts.incarnation) = facts.exchanging.take().unzip();
        (facts.reached, facts.found_data) = (None, false);
        facts.slots.clear();
    });
}

fn end_read(core: &mut Core, left: Option<WalOnDisk>, fork: Option<Fork>, seen: &Observation) {
    let has_reported = core.retries.unreadable > NO_WAL_AFTER;
    if left.is_some() {
        core.retries.unreadable = 0;
        core.server.trouble.take_if(|_| has_reported);
    } else {
        if core.retries.unreadable >= NO_WAL_AFTER {
            core.server.trouble = Some(NO_WAL.to_owned());
        }
        if core.retries.unreadable == NO_WAL_AFTER {
            core.actions.error(NO_WAL);
        }
        core.retries.unreadable = core.retries.unreadable.saturating_add(1);
        core.retries.postpone(Kind::ReadEnd, seen.now.plus(RETRY_MS));
    }
    core.data.set_end(left.map(|left| left.end), seen.now);
    let received = seen.probe().and_then(|probe| probe.received);
    core.data.last_read = left.map(|left| (left.end, received.filter(|_| seen.guard.postmaster.is_some())));
    core.data.is_damaged = left.is_some_and(|left| left.is_damaged);
    core.data.redo = left.map(|left| left.redo);
    core.data.fork = fork;
}

fn promoted(core: &mut Core, operation: &Operation, epoch: Epoch, fork: Option<Fork>, seen: &Observation) {
    core.data.fork = fork;
    if let Some(min) = seen.state.min_wal
        && fork.is_none_or(|fork| seen.state.is_short(fork))
    {
        let at = fork.map_or("an unknown position".to_owned(), |fork| fork.switch.to_string());
        let why = format!(
            "its recovery ended at {at}, but the election requires {}",
            min.lsn
        );
        core.health.spared.failed(why.clone(), seen.now);
        return begin(core, Operation::Fence(why), seen);
    }
    core.server.promoted_in = Some(epoch);
    if matches!(operation, Operation::Resume { .. }) {
        core.record(|facts| facts.guest = false);
        core.actions.info(format!(
            "primary of epoch {epoch}: goes on under the restarted daemon"
        ));
        return;
    }
    core.health.spared.succeeded();
    let is_promotion = matches!(operation, Operation::Promote { .. });
    if !is_promotion {
        core.server.checkpointed = Some(epoch);
    }
    if matches!(operation, Operation::Bootstrap { .. } | Operation::Adopt { .. }) {
        core.data.data = Data::Unknown;
        let copy = core.ledger.incarnation.unwrap_or_else(|| core.new_copy(seen));
        core.record(|facts| {
            (facts.doing, facts.guest) = (None, false);
            facts.incarnation = Some(copy);
        });
    }
    // The probe must see the new role now, not after its interval: clients wait for it.
    core.actions.push(Action::Probe);
    if is_promotion {
        core.actions
            .info("promoted self to leader by acquiring session lock");
    }
    core.actions
        .info(format!("primary of epoch {epoch}: accepting writes"));
}

/// Handles a refusal by `pre_promote`, before anything was changed: the standby continues as one.
fn declined(core: &mut Core, epoch: Epoch, why: String, seen: &Observation) {
    core.actions.warn(format!("not promoted in epoch {epoch}: {why}"));
    let spared_ms = seen.settings.ttl_ms.max(DECLINED_MS);
    let until = seen.now.plus(spared_ms);
    core.health.spared.declined(why.clone(), until);
    core.server.trouble = Some(why.clone());
    core.server.running = None;
    core.actions.push(Action::Disarm);
    core.server.ended = Some((epoch, why));
}

fn succeeded(core: &mut Core, operation: &Operation, seen: &Observation) {
    match operation {
        Operation::ArchiveRemaining(_) => core.server.has_archived_remaining = true,
        Operation::MaintainPrimary { work, .. } => {
            core.server.checkpointed = core.server.running;
            forget_dismissed(core, work.as_deref());
        }
        Operation::SyncStandbySlots(work) => forget_dismissed(core, Some(work)),
        Operation::Prepare { epoch, .. } => core.server.prepared = Some(*epoch),
        Operation::Configure { .. } => {
            let due = core.callbacks.reloaded();
            core.actions.call_back(due);
        }
        Operation::Stop(_) | Operation::ChangeVersion { .. } => core.data.set_end(None, seen.now),
        Operation::Exchange(_) => {
            exchanged(core);
            core.server.trouble = None;
        }
        Operation::Clear => core.data = DataDirStatus::default(),
        Operation::Prove { synced, .. } => {
            core.server.trouble = None;
            let idle = core.under_way.is_idle();
            if core.replication.proved(*synced, &seen.state, idle) {
                core.actions.info(format!(
                    "primary of epoch {}: its standbys have everything, clients may come",
                    synced.epoch
                ));
            }
        }
        Operation::Rewind { .. } | Operation::Clone { .. } => {
            // Which timeline this copy reaches is known once it has streamed again.
            core.record(|facts| (facts.doing, facts.reached) = (None, None));
            core.data = DataDirStatus::default();
            core.server.trouble = None;
            if matches!(operation, Operation::Clone { .. }) {
                // The copy may be of another major version.
                core.actions.push(Action::FindPrograms);
                core.retries.failed_copies = 0;
                core.retries.copies += 1;
                if core.retries.clones > 0 {
                    // Copies that complete and never stream burden their source, too.
                    let pause_ms = doubled(core.retries.clones).min(COPY_RETRY_MS);
                    core.retries.postpone(Kind::Clone, seen.now.plus(pause_ms));
                }
                core.retries.clones = core.retries.clones.saturating_add(1);
                core.requests.from_leader = false;
                if std::mem::take(&mut core.requests.fresh_copy) {
                    core.finish_in_pause();
                }
            }
        }
        _ => {}
    }
}

fn forget_dismissed(core: &mut Core, work: Option<&SlotWork>) {
    let dismissed = work.map(|work| work.dismissed.clone()).unwrap_or_default();
    let lingering = core.slots.lingering().to_vec();
    core.record(|facts| {
        facts
            .slots
            .retain(|name| !dismissed.contains(name) || lingering.contains(name));
    });
}

fn failed(core: &mut Core, operation: &Operation, failure: &Failure, seen: &Observation) {
    let (what, why) = (operation.kind(), failure.to_string());
    core.health.doubt(seen.now);
    core.actions.warn(format!("{what} failed: {why}"));
    core.server.trouble = Some(format!("{what} failed: {why}"));
    let pause_ms = pause_after_failure(core, operation, failure);
    core.retries.postpone(what, seen.now.plus(pause_ms));
    match operation {
        Operation::ReadEnd { .. } => {
            core.retries.unreadable = core.retries.unreadable.saturating_add(1);
        }
        Operation::Clone { .. } => core.retries.clones = core.retries.clones.saturating_add(1),
        Operation::Resume { .. } => begin(core, Operation::Fence(why), seen),
        // Only a person can make room for the database cluster.
        Operation::Clear => core.actions.push(Action::Exit(Err(Unfit::Misplaced(why)))),
        Operation::Rewind { .. } if seen.effective.remove_on_rewind_failure != Some(false) => {
            core.data.data = Data::Broken(format!("pg_rewind failed: {why}"));
        }
        Operation::RestartStandby { .. } => {
            if seen.guard.postmaster.is_some() {
                // It runs with its former settings, and its report says which ones were refused.
                core.server.trouble = None;
            }
            restarted(core, Some(why));
        }
        Operation::Configure { .. } => core.replication.configured = None,
        Operation::SyncStandbySlots(_) | Operation::MaintainPrimary { .. } => core.slots.forget(),
        _ => {}
    }
}

/// Pause before a failed operation is repeated. It doubles for copies, which are a burden on their source.
fn pause_after_failure(core: &mut Core, operation: &Operation, failure: &Failure) -> u64 {
    match operation {
        Operation::Clone { .. } | Operation::Rewind { .. }
            if failure.is_permanent() && core.retries.failed_copies >= PERMANENT_AFTER =>
        {
            return PERMANENT_RETRY_MS;
        }
        Operation::Clone { .. } | Operation::Rewind { .. } => {}
        // Nothing waits for it.
        Operation::SyncStandbySlots(_)
        | Operation::MaintainPrimary {
            checkpoint: false, ..
        } => return TIDY_RETRY_MS,
        Operation::CopySlots { .. } => return COPY_SLOTS_RETRY_MS,
        _ => return RETRY_MS,
    }
    let pause_ms = doubled(core.retries.failed_copies);
    core.retries.failed_copies = core.retries.failed_copies.saturating_add(1);
    pause_ms.min(COPY_RETRY_MS)
}

/// The pause after so many earlier failures, ms; the caller applies its limit.
fn doubled(failures: u32) -> u64 {
    RETRY_MS << failures.min(6)
}
