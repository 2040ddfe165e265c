//! The operations on PostgreSQL: sequences of steps, each with its deadline and its clean-up.
//!
//! `core/node/next.rs` decides when one begins, `core/node/begin.rs` what the ledger records meanwhile, and `core/node/finish.rs` what
//! follows from its result. An operation is aborted by dropping it; its child processes end with it.
//!
//! | file | what | if it is interrupted |
//! |---|---|---|
//! | [`bootstrap`] | create a database cluster, or begin with existing data | the ledger records it, and the incomplete data is replaced |
//! | [`promote`] | a standby becomes primary | the epoch is used up; the server is fenced unless it reached its timeline |
//! | [`restart`] | a stopped primary starts again; a standby restarts for an operator or for its settings | as after a crash |
//! | [`follow`] | start a standby, point it to another primary, end its stream for a fence | it is done again |
//! | [`demote`] | stop, cleanly or at once | the guard ends what is left |
//! | [`cutover`] | the primary stops for the data of a restore or an upgrade | the primary starts again |
//! | [`upgrade`] | the target instance of a major upgrade, and the cutover | incomplete data has no record, and is replaced; the primary starts again |
//! | [`restore`] | the cutover of a restore | the primary starts again; a move of data is repeated |
//! | [`clone`] | replace the data by a base backup | the ledger records it; the old data is kept until the copy is complete |
//! | [`rewind`] | pg_rewind | the ledger records it, and a copy replaces the data |
//! | [`permanent_slots`] | create permanent replication slots; copy all slots to a standby | it is done again |
//! | [`unblock`] | end conflicting queries and a stuck WAL receiver on a standby | it is done again |
//! | [`upkeep`] | checkpoints, replication slots, the proof of synchronous standbys, inspections | it is done again |

mod bootstrap;
mod clone;
mod cutover;
pub(super) mod demote;
mod follow;
pub(super) mod former_rules;
mod permanent_slots;
mod promote;
mod restart;
mod restore;
mod rewind;
mod start_deadline;
mod unblock;
pub(super) mod upgrade;
mod upkeep;

use super::postgres_ops::PostgresOps;
use matriarch_base::clock;
use matriarch_core::backoff::Backoff;
use matriarch_core::cluster::{Epoch, Failure, Fork, Lsn, MemberName, Timeline, transient};
use matriarch_core::decide::fragment;
use matriarch_core::node::{Before, LeaderAnswer, Operation, OperationResult, Stop};
use matriarch_postgres::{PostgresError, Probe, Progress, ServerStatus};
use matriarch_watch::{Awaited, Latest};
use start_deadline::StartDeadline;
use std::future::Future;
use std::time::Duration;
use tokio::sync::watch;
use unblock::Unblocker;

/// Polling interval of a server that starts or is being promoted.
const POLL_INTERVAL: Duration = Duration::from_millis(5);
/// Interval of the log messages about a clone or a rewind.
const PROGRESS_LOG: Backoff = Backoff::new(3_000, 60_000);
/// Time for a clean stop of a standby before its data is rewound or replaced.
const STOP_STANDBY: Duration = Duration::from_secs(10);
/// Time for a fast shutdown of a primary before it becomes immediate: clients are waiting.
const STOP_PRIMARY: Duration = Duration::from_secs(10);
/// The same for a restart that an operator has requested.
const STOP_FOR_RESTART: Duration = Duration::from_secs(60);

/// Tells whether another member could take over, so that a start or promotion need not be awaited forever.
#[derive(Clone)]
pub(super) struct Successors {
    pub(super) me: MemberName,
    pub(super) answer: watch::Receiver<LeaderAnswer>,
}

impl Successors {
    fn exist(&self) -> bool {
        self.answer.latest().has_successor(&self.me, clock::now())
    }

    /// The number of reachable members that have a proxy.
    fn proxies(&self) -> usize {
        const REACHABLE_MS: u64 = 3_000;
        let members = self.answer.latest().digest;
        members
            .iter()
            .filter(|aged| aged.report.proxy.is_some() && aged.age_ms < REACHABLE_MS)
            .count()
    }

    fn longest_fragment(&self, end: Lsn) -> Option<Lsn> {
        fragment::longest(end, self.answer.latest().digest.iter().map(|aged| &aged.report))
    }
}

/// Carries out an operation; `progress` receives text for display.
pub(super) async fn run(
    operation: Operation,
    ops: PostgresOps,
    successors: Successors,
    progress: watch::Sender<Option<String>>,
) -> OperationResult {
    let kind = operation.kind();
    let begun = clock::now();
    let is_long = matches!(operation, Operation::Clone { .. } | Operation::Rewind { .. });
    let step = progress.subscribe();
    let log_progress = async {
        for round in 0..u32::MAX {
            tokio::time::sleep(Duration::from_millis(PROGRESS_LOG.pause_ms(round))).await;
            let seconds = clock::now().since(begun) / 1_000;
            tracing::info!(
                "{kind} in progress for {seconds} s {}",
                step.latest().unwrap_or_default()
            );
        }
    };
    let result = tokio::select! {
        result = Box::pin(perform(operation, ops, successors, progress)) => result,
        () = log_progress, if is_long => Err(transient!("{kind} did not end")),
    };
    tracing::debug!("operation {kind} took {} ms", clock::now().since(begun));
    result.unwrap_or_else(OperationResult::Failed)
}

async fn perform(
    operation: Operation,
    ops: PostgresOps,
    successors: Successors,
    progress: watch::Sender<Option<String>>,
) -> Result<OperationResult, Failure> {
    upkeep::prepare_data_dir(&ops, &operation).await?;
    Ok(match operation {
        Operation::Inspect { founding } => upkeep::inspect(ops, founding).await?,
        Operation::ReadEnd {
            near,
            received,
            timeline,
        } => upkeep::read_end(&ops, near, received, timeline).await?,
        Operation::Bootstrap {
            epoch,
            wanted,
            create,
            others,
            promotes_from,
        } => {
            bootstrap::bootstrap(
                ops,
                wanted,
                epoch,
                create,
                (promotes_from, others),
                successors,
                progress,
            )
            .await
        }
        Operation::Clear => {
            to_result(blocking(move || ops.postgres.old_data().remove_own_failed_bootstrap()).await)
        }
        Operation::Adopt { epoch, wanted } => bootstrap::adopt(ops, wanted, epoch).await,
        Operation::Restart {
            epoch,
            wanted,
            end,
            timeout_s,
        } => restart::restart(ops, wanted, epoch, end, timeout_s, successors).await,
        Operation::Promote {
            epoch,
            wanted,
            timelines,
            min_lsn,
            slots,
            copies,
            standby,
        } => {
            let work = promote::promote(
                ops.clone(),
                wanted,
                epoch,
                timelines,
                min_lsn,
                standby,
                (slots, *copies, successors),
            );
            Unblocker::new(&ops, true).during(work).await
        }
        Operation::ContinuePrimary { epoch, timeline } => promote::resume(&ops, epoch, timeline).await?,
        Operation::ArchiveRemaining(only) => {
            ops.postgres.wal().archive_remaining(Some(only)).await;
            OperationResult::Succeeded
        }
        Operation::StartStandby(wanted, fork) => {
            if let Some(fork) = fork {
                ops.postgres.wal().erase_abandoned_record(fork).await?;
            }
            follow::start(&ops, &wanted).await?
        }
        Operation::Configure { wanted, answers } => {
            to_result(follow::configure(&ops, &wanted, answers).await)
        }
        Operation::Promise {
            epoch,
            wanted,
            running,
            near,
        } => {
            let work = follow::promise(&ops, &wanted, epoch, running, near);
            Unblocker::new(&ops, false).during(work).await?
        }
        Operation::Unblock { readers } => to_result(unblock::unblock(&ops, readers).await),
        Operation::RestartStandby {
            wanted,
            timeout_s,
            missing,
        } => restart::restart_standby(&ops, &wanted, timeout_s, missing).await?,
        Operation::RestartForParameters(wanted) => restart::restart_for_parameters(&ops, &wanted).await?,
        Operation::MaintainPrimary { checkpoint, work } => {
            let maintained = upkeep::maintain_primary(&ops, checkpoint, *work.unwrap_or_default()).await?;
            OperationResult::SlotsMaintained(Box::new(maintained))
        }
        Operation::SyncStandbySlots(work) => {
            OperationResult::SlotsMaintained(Box::new(upkeep::sync_standby_slots(&ops, *work).await?))
        }
        Operation::CopySlots {
            wanted,
            missing,
            stranded,
        } => permanent_slots::copy(&ops, &wanted, missing, stranded).await?,
        Operation::ArmStandby(_) => to_result(ops.session.arm().await),
        Operation::Prove { proof, .. } => to_result(ops.session.prove(&proof).await),
        Operation::Prepare {
            before: Before::Cutover(cutover),
            grace_ms,
            ..
        } => {
            Box::pin(cutover::prepare(&ops, &cutover, grace_ms)).await?;
            OperationResult::Succeeded
        }
        Operation::Prepare { before, grace_ms, .. } => {
            to_result(upkeep::prepare(&ops, before, grace_ms).await)
        }
        Operation::Fence(_) => to_result(demote::fence(&ops).await),
        Operation::Stop(stop) => to_result(match stop {
            Stop::Standby { .. } => demote::stop(&ops, STOP_STANDBY).await,
            Stop::Leaving {
                patience_s,
                has_standby: true,
            } => demote::hand_over(&ops, None, successors.proxies(), Duration::from_secs(patience_s)).await,
            Stop::Leaving { patience_s, .. } => demote::stop(&ops, Duration::from_secs(patience_s)).await,
            Stop::Switchover { to, .. } => {
                demote::hand_over(&ops, Some(&to), successors.proxies(), STOP_PRIMARY).await
            }
            Stop::Restart(_) => {
                ops.filter.forget_refused().await;
                demote::stop(&ops, STOP_FOR_RESTART).await
            }
            Stop::Demoted => demote::stop(&ops, STOP_FOR_RESTART).await,
            Stop::Begun => demote::finish_stop(&ops, STOP_PRIMARY).await,
        }),
        Operation::Cutover { cutover, wanted } => {
            to_result(cutover::commit(&ops, &cutover, &wanted, successors.proxies()).await)
        }
        Operation::Exchange(generation) => to_result(upgrade::cutover::exchange(&ops, generation).await),
        Operation::MoveData(step) => to_result(restore::move_data(&ops, step).await),
        Operation::Target(work) => OperationResult::Target(upgrade::run(&ops, *work).await?),
        Operation::Clone { from, history, .. } => {
            rewind::keep_discarded_wal(&ops, &history).await;
            keeping_node_files(&ops, Box::pin(clone::clone(&ops, &from, progress))).await?
        }
        Operation::Rewind { from, history, .. } => {
            Box::pin(upgrade::cleanup::before_rewind(&ops)).await?;
            let missing = rewind::keep_discarded_wal(&ops, &history).await;
            to_result(
                keeping_node_files(&ops, Box::pin(rewind::rewind(&ops, &from, missing, progress))).await,
            )
        }
    })
}

/// Runs `work`, which replaces the contents of the data directory, and puts this machine's own files back, also after a failure.
async fn keeping_node_files<T>(
    ops: &PostgresOps,
    work: impl Future<Output = Result<T, Failure>>,
) -> Result<T, Failure> {
    let before = ops.node_files();
    let after = ops.node_files();
    let dir = ops.settings.config.raft.data_dir.clone();
    blocking(move || {
        matriarch_raft::Reserve::of(&dir).make_room(0);
        before.save()
    })
    .await?;
    let result = work.await;
    let restored = blocking(move || after.restore()).await;
    result.and_then(|value| restored.map(|()| value))
}

fn to_result(result: Result<(), impl Into<Failure>>) -> OperationResult {
    result.map_or_else(
        |why| OperationResult::Failed(why.into()),
        |()| OperationResult::Succeeded,
    )
}

/// Runs blocking disk operations on another thread.
pub(super) async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, PostgresError> + Send + 'static,
) -> Result<T, Failure> {
    Ok(tokio::task::spawn_blocking(work)
        .await
        .map_err(Failure::transient)??)
}

/// Where this timeline began, by its history file.
async fn fork_of(ops: &PostgresOps, timeline: Option<Timeline>) -> Option<Fork> {
    let wal = ops.postgres.wal();
    let timeline = timeline?;
    let read = tokio::task::spawn_blocking(move || wal.fork_of(timeline)).await;
    read.ok().flatten()
}

/// Runs `work`, which makes PostgreSQL the primary of `epoch` and returns its new timeline, if any. If that fails,
/// whatever it started is stopped.
async fn in_epoch(
    ops: &PostgresOps,
    epoch: Epoch,
    work: impl Future<Output = Result<Option<Timeline>, Failure>>,
) -> OperationResult {
    let guarded = async {
        ops.enforced(epoch).await?;
        work.await
    };
    match guarded.await {
        Ok(timeline) => OperationResult::Promoted(epoch, fork_of(ops, timeline).await),
        Err(why) => {
            // The reason of the first failure counts.
            let _ = demote::fence(ops).await;
            OperationResult::NotPromoted(epoch, why.to_string())
        }
    }
}

/// Waits until the local server accepts connections and satisfies `ready`.
async fn until(
    ops: &PostgresOps,
    deadline: &mut StartDeadline,
    what: &str,
    ready: impl Fn(&Probe) -> bool,
) -> Result<Probe, Failure> {
    let server = ops.postgres.postmaster();
    let mut watch = ops.guard.watch();
    let mut last = "the server is not accepting connections yet".to_owned();
    let mut asked_at = clock::now();
    loop {
        let guard = watch.latest_and_update();
        let Some(postmaster) = guard.postmaster else {
            let port_check = tokio::task::spawn_blocking(move || server.address_conflict());
            if let Ok(Some(why)) = port_check.await {
                return Err(Failure::Transient(why));
            }
            let exit = guard.last_exit.map(|exit| exit.to_string()).unwrap_or_default();
            return Err(transient!(
                "PostgreSQL terminated while waiting for {what}: {exit}. Hint: see the server log"
            ));
        };
        let status = server.status(postmaster).await;
        let now = clock::now();
        if status == Some(ServerStatus::Stopping) {
            return Err(transient!(
                "PostgreSQL received a shutdown request while waiting for {what}"
            ));
        }
        if ServerStatus::invites(status, now.since(asked_at)) {
            asked_at = now;
            match ops.session.probe().await {
                Ok(probe) if ready(&probe) => return Ok(probe),
                Ok(probe) => {
                    deadline.saw_replay(probe.replayed, now);
                    last = "the server accepts connections but is not yet in the expected state".to_owned()
                }
                Err(why) => last = why.to_string(),
            }
        }
        if deadline.is_over(now, || Progress::of(postmaster)) {
            return Err(transient!("timed out waiting for {what}: {last}"));
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}
