//! What is recorded, remembered and said when something begins.
//!
//! Invariant: a postmaster is started or promoted as primary only after (1) the ledger has recorded the epoch as used and
//! (2) the guard has received the lease's deadline, in this order; and never twice in the same epoch. Every operation that
//! leaves unusable data if interrupted is in the ledger before it begins.

use super::Core;
use super::action::Action;
use super::data::DataDirStatus;
use super::next::Step;
use super::observation::Observation;
use super::operation::Kind;
use super::operation::{Before, DesiredConfig, Operation, Running, Slot, Stop};
use super::slots::SlotWork;
use crate::cluster::{Epoch, Incarnation, Origin};
use crate::decide::duty::Data;
use crate::node::ledger::Doing;

/// Interval of checks why a standby's replay is paused, ms; an operator may have paused it.
const RAISE_EVERY_MS: u64 = 5_000;
/// Shortest interval between two attempts to unblock a standby, ms.
const UNBLOCK_EVERY_MS: u64 = 100;

/// Takes a step.
pub(super) fn take(core: &mut Core, step: Step, seen: &Observation) {
    match step {
        Step::Begin(operation) => begin(core, operation, seen),
        Step::Inspect => core.data = DataDirStatus::default(),
        Step::RequireReinit(why) => {
            core.retries.rewound = None;
            core.data.data = Data::Broken(why);
        }
        Step::AbandonEpoch(epoch) => {
            core.record(|facts| facts.used = epoch);
            core.server.begin(epoch);
            core.server.trouble = Some(format!("was no match for epoch {epoch}"));
            start(
                core,
                Operation::Fence("it was no match for its epoch".to_owned()),
                seen,
            );
        }
        Step::End(epoch) => core.server.end(epoch, "its PostgreSQL does not run"),
        Step::TakeOwnership => core.record(|facts| facts.guest = false),
        Step::Blocked(why) => core.server.trouble = Some(why),
    }
}

/// Begins an operation.
pub(super) fn begin(core: &mut Core, operation: Operation, seen: &Observation) {
    let now = seen.now;
    if super::target::uses_target(&operation) {
        core.release_target();
    }
    match &operation {
        Operation::Inspect { .. }
        | Operation::ReadEnd { .. }
        | Operation::Resume { .. }
        | Operation::Clear
        | Operation::Target(_)
        | Operation::Prove { .. } => {}
        Operation::Bootstrap {
            epoch,
            wanted,
            create,
            ..
        } => {
            if *create {
                core.record(|facts| facts.doing = Some(Doing::Bootstrap));
            }
            use_epoch(core, *epoch, Origin::Bootstrap, wanted);
        }
        Operation::Adopt { epoch, wanted } => use_epoch(core, *epoch, Origin::Bootstrap, wanted),
        Operation::Restart { epoch, wanted, .. } => use_epoch(core, *epoch, Origin::Restart, wanted),
        Operation::Promote { epoch, wanted, .. } => use_epoch(core, *epoch, Origin::Promotion, wanted),
        Operation::ArchiveRemaining(_) => {}
        Operation::StartStandby(wanted) => {
            core.actions.push(Action::Disarm);
            core.replication.configured = Some(wanted.clone());
        }
        Operation::Configure { wanted, answers } => {
            core.replication.configure(wanted.clone());
            core.replication.reread &= !*answers;
        }
        Operation::RestartStandby { wanted, .. } => {
            core.replication.configured = Some(wanted.clone());
            if let Some(again) = &mut core.requests.again {
                again.begun = true;
            }
        }
        Operation::RestartForParameters(_) => core.retries.postpone(Kind::Raise, now.plus(RAISE_EVERY_MS)),
        Operation::Unblock { .. } => core.retries.postpone(Kind::Unblock, now.plus(UNBLOCK_EVERY_MS)),
        Operation::MaintainPrimary { work, .. } => {
            if let Some(work) = work {
                begin_slots(core, work, seen);
            }
        }
        Operation::SyncStandbySlots(work) => begin_slots(core, work, seen),
        Operation::CopySlots {
            wanted,
            missing,
            stranded,
        } => {
            core.slots.restarts(seen.now);
            let (word, names) = missing
                .as_ref()
                .map_or(("without", stranded), |(names, _)| ("with", names));
            core.actions.info(format!(
                "restarting the standby {word} the replication slots {}",
                names.join(", ")
            ));
            core.callbacks.expect_stop(true);
            core.replication.configured = Some((**wanted).clone());
        }
        Operation::Promise { epoch, .. } => {
            if core.ledger.promised < *epoch {
                core.replication.promise = None;
                core.record(|facts| facts.promised = *epoch);
            }
            // The operation changes PostgreSQL's settings whether or not it succeeds.
            core.replication.configured = None;
        }
        Operation::Prepare { before, .. } => {
            if let Before::Handover(word, to) = before {
                core.actions
                    .info(format!("a {word} to {to} begins: writing a checkpoint"));
            }
        }
        Operation::Fence(why) => {
            if core.ledger.doing.is_some() {
                core.data = DataDirStatus::default();
            }
            core.actions.warn(format!("stopping PostgreSQL at once: {why}"));
            core.callbacks.expect_stop(false);
            core.server.trouble = Some(format!("was stopped because {why}"));
        }
        Operation::Stop(stop) => begin_stop(core, stop, seen),
        Operation::Clone { from, copy, why, .. } => {
            let place = from
                .at
                .as_ref()
                .map_or("a backup".to_owned(), ToString::to_string);
            core.actions.info(format!("copying the data from {place}: {why}"));
            replace_data(core, Doing::Clone, *copy);
        }
        Operation::ChangeVersion { .. } => {
            core.actions
                .info("the other version is about to take over: clients wait");
            core.server.trouble = Some("was stopped for the upgrade".to_owned());
            core.abort(Slot::Proof);
            core.callbacks.expect_stop(false);
            // The operation changes PostgreSQL's settings whether or not it succeeds.
            core.replication.configured = None;
        }
        Operation::Exchange(_) => {
            let copy = seen
                .state
                .member(&seen.config.name)
                .and_then(|member| member.info.incarnation);
            core.record(|facts| facts.exchanging = seen.state.system_id.zip(copy));
            core.actions
                .info("exchanging the data directory with that of the target instance");
            core.callbacks.expect_stop(false);
            core.replication.configured = None;
        }
        Operation::Rewind { copy, why, .. } => {
            core.actions.info(format!("rewinding: {why}"));
            replace_data(core, Doing::Rewind, *copy);
            core.retries.rewound = core.data.end;
        }
    }
    start(core, operation, seen);
}

/// A permanent slot is in the ledger before it exists, so that it is dropped once it is permanent no longer.
fn begin_slots(core: &mut Core, work: &SlotWork, seen: &Observation) {
    core.record(|facts| facts.slots.extend(work.permanent.keys().cloned()));
    core.slots.begun(work, seen);
}

fn start(core: &mut Core, operation: Operation, seen: &Observation) {
    core.actions.push(Action::Begin(operation.clone()));
    let slot = operation.slot();
    *core.under_way.at(slot) = Some(Running {
        operation,
        begun: seen.now,
    });
}

/// Begins an epoch as primary: first the ledger, then the guard's deadline, then PostgreSQL.
fn use_epoch(core: &mut Core, epoch: Epoch, origin: Origin, wanted: &DesiredConfig) {
    core.record(|facts| facts.used = epoch);
    core.actions.push(Action::Arm(epoch));
    core.server.begin(epoch);
    let up = origin == Origin::Promotion;
    core.replication.configure_first(wanted.clone(), up);
    // The server's slots may have been dropped while it was a standby, or never created.
    core.slots.forget();
    core.retries.at.remove(&Kind::Maintain);
    core.actions
        .info(format!("becoming primary of epoch {epoch} ({origin:?})"));
}

/// The new copy gets its identity first: what the old one has acknowledged must not be expected of it, even if the
/// operation is interrupted.
fn replace_data(core: &mut Core, doing: Doing, copy: Incarnation) {
    core.replication.promise = None;
    core.wal.diverged = false;
    let rebuilds = core.requests.rebuilds;
    core.record(|facts| {
        (facts.doing, facts.exchanging) = (Some(doing), None);
        (facts.incarnation, facts.found_data) = (Some(copy), false);
        facts.rebuilds = rebuilds;
    });
}

fn begin_stop(core: &mut Core, stop: &Stop, seen: &Observation) {
    match stop {
        Stop::Standby { why } => {
            if let Some(why) = why {
                core.actions.warn(format!("stopping the standby: {why}"));
                core.server.trouble = Some(format!("was stopped: {why}"));
            }
            core.callbacks.expect_stop(false);
            core.data.set_end(None, seen.now);
        }
        Stop::Leaving { .. } => {
            core.server.trouble = Some("was stopped with its daemon".to_owned());
            core.callbacks.expect_stop(false);
        }
        Stop::Switchover { word, to, .. } => {
            core.actions
                .info(format!("stopping PostgreSQL for the {word} to {to}"));
            core.server.trouble = Some(format!("was stopped for the {word} to {to}"));
            core.abort(Slot::Proof);
            core.finish_in_pause();
            core.callbacks.expect_stop(false);
        }
        Stop::Restart(epoch) => {
            core.actions.info("stopping PostgreSQL for the restart");
            core.server.trouble = Some("was stopped for a restart that was asked for".to_owned());
            core.abort(Slot::Proof);
            if let Some(again) = &mut core.requests.again {
                again.ending = Some(*epoch);
            }
        }
        Stop::Demoted => {
            core.actions
                .info("stopping PostgreSQL: this cluster is to follow another one");
            core.server.trouble = Some("was stopped to follow the primary of another cluster".to_owned());
            core.abort(Slot::Proof);
            core.finish_in_pause();
            core.callbacks.expect_stop(false);
        }
        Stop::Begun => {
            core.actions.warn(
                "PostgreSQL was told to stop by somebody else and lets no client in: the stop is finished now",
            );
            core.server.trouble = Some("was told to stop by somebody else than its daemon".to_owned());
            core.abort(Slot::Proof);
        }
    }
}
