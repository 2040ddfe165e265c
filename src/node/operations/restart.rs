//! Starts again what was stopped: a primary in its next epoch, or a standby whose settings need it.
//!
//! A primary starts when the leader has granted a new epoch with `Origin::Restart`: after a crash, for an operator, or on the
//! data that a cutover has installed.
//! The signal file that makes every other start of this directory a standby is absent only during this start: an
//! interruption leaves a server that comes up as a standby.

use super::start_deadline::StartDeadline;
use super::{Successors, demote, follow, in_epoch, permanent_slots, until};
use crate::node::postgres_ops::PostgresOps;
use matriarch_base::clock;
use matriarch_core::cluster::{Epoch, Failure, Settings, WalEnd, transient};
use matriarch_core::node::{DesiredConfig, MissingSlots, OperationResult};
use matriarch_postgres::Probe;
use std::time::Duration;

/// Time that a standby gets to stop cleanly before its restart.
const STOP: Duration = Duration::from_secs(60);

/// Starts the stopped primary again.
pub(super) async fn restart(
    ops: PostgresOps,
    wanted: DesiredConfig,
    epoch: Epoch,
    end: Option<WalEnd>,
    timeout_s: Option<u64>,
    successors: Successors,
) -> OperationResult {
    let work = async {
        if let Some(end) = end {
            ops.postgres
                .wal()
                .verify_recoverable(end)
                .await
                .map_err(Failure::transient)?;
        }
        ops.configure(&wanted).await?;
        let settings = &wanted.settings;
        let seconds = timeout_s.unwrap_or(settings.primary_start_timeout_s);
        start_as_primary(
            &ops,
            settings,
            epoch,
            StartDeadline::new(seconds, move || successors.exist()),
        )
        .await?;
        // Crash recovery takes its timeline from the control file, whatever pg_wal holds.
        let found = ops.session.probe_patiently().await?.timeline;
        match found.zip(end).filter(|(found, end)| *found != end.timeline) {
            Some((found, end)) => Err(transient!(
                "PostgreSQL started on timeline {found} instead of timeline {}",
                end.timeline
            )),
            None => Ok(None),
        }
    };
    match in_epoch(&ops, epoch, work).await {
        OperationResult::NotPromoted(epoch, why) => {
            let refused = ops.filter.find_refused(ops.effective(&wanted.settings)).await;
            OperationResult::NotPromoted(epoch, refused.unwrap_or(why))
        }
        promoted => promoted,
    }
}

/// Starts PostgreSQL as primary. The signal file is removed just before the start and restored right after it, so that no
/// other start of this directory comes up writable.
pub(super) async fn start_as_primary(
    ops: &PostgresOps,
    settings: &Settings,
    epoch: Epoch,
    mut deadline: StartDeadline,
) -> Result<(), Failure> {
    ops.postgres.data().set_standby_signal(false)?;
    let start = async {
        ops.start(settings, Some(epoch)).await?;
        let is_primary = |probe: &Probe| !probe.in_recovery;
        until(ops, &mut deadline, "PostgreSQL to accept writes", is_primary).await
    };
    let up = start.await.map(drop);
    ops.postgres.data().set_standby_signal(true)?;
    up
}

/// Restarts a standby and waits until it accepts connections. If its settings prevent that, it is started without them,
/// and the operation has failed all the same.
pub(super) async fn restart_standby(
    ops: &PostgresOps,
    wanted: &DesiredConfig,
    timeout_s: u64,
    missing: Option<MissingSlots>,
) -> Result<OperationResult, Failure> {
    if let Ok(Err(why)) = ops.try_restart(&wanted.settings).await {
        return Err(transient!(
            "PostgreSQL is left running, because it could not be started again: {why}"
        ));
    }
    ops.filter.forget_refused().await;
    let slots = permanent_slots::fetch(ops, missing.as_ref()).await;
    // What a stop leaves is ended before the start.
    let stopped = demote::stop(ops, STOP).await;
    let copy_slots = async { permanent_slots::install(ops, slots?, Vec::new()).await };
    if stopped.is_ok()
        && let Err(why) = copy_slots.await
    {
        tracing::warn!("could not copy the logical replication slots: {why}");
    }
    let started = start_standby_and_wait(ops, wanted, timeout_s).await;
    if started.is_err()
        && let Some(refused) = ops.filter.find_refused(ops.effective(&wanted.settings)).await
    {
        return Err(match start_standby_and_wait(ops, wanted, timeout_s).await {
            Err(why) => {
                transient!("{refused}; a second start without the rejected settings also failed: {why}")
            }
            Ok(_) => Failure::Permanent(refused),
        });
    }
    started
}

async fn start_standby_and_wait(
    ops: &PostgresOps,
    wanted: &DesiredConfig,
    timeout_s: u64,
) -> Result<OperationResult, Failure> {
    let mut deadline = StartDeadline::until(clock::now().plus(timeout_s.saturating_mul(1_000)));
    let started = follow::start(ops, wanted).await?;
    until(ops, &mut deadline, "the standby to start", |probe| {
        probe.in_recovery
    })
    .await?;
    Ok(started)
}

/// Restarts a standby that has paused its replay because a setting is lower than the primary's: only a restart can raise
/// it.
pub(super) async fn restart_for_parameters(
    ops: &PostgresOps,
    wanted: &DesiredConfig,
) -> Result<OperationResult, Failure> {
    let at_least = ops.at_least().await?;
    let names: Vec<&str> = at_least.keys().copied().collect();
    let running = ops.session.numbers(&names).await?;
    let low = at_least
        .iter()
        .find(|(name, bound)| running.get(**name).is_some_and(|value| value < *bound));
    let Some((name, bound)) = low else {
        return Ok(OperationResult::Succeeded);
    };
    tracing::warn!("standby restart is required: its {name} is lower than the primary's value {bound}");
    let _ = demote::stop(ops, STOP).await;
    follow::start(ops, wanted).await
}
