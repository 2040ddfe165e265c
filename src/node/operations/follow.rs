//! Runs a standby: starts it, points it to another primary, or ends its stream permanently.
//!
//! Nothing here is in the ledger but the fencing promise, which is recorded before the stream is ended and kept by every
//! later start. An interruption is repeated.

use super::promote::STREAM_END_MS;
use super::start_deadline::StartDeadline;
use super::{POLL_INTERVAL, until};
use crate::node::postgres_ops::PostgresOps;
use matriarch_base::clock;
use matriarch_core::cluster::{ClusterRole, Epoch, Failure, Lsn, Moment, Promise, transient};
use matriarch_core::node::{DesiredConfig, OperationResult};
use matriarch_postgres::Probe;

/// Starts a standby.
pub(super) async fn start(ops: &PostgresOps, wanted: &DesiredConfig) -> Result<OperationResult, Failure> {
    ops.configure(wanted).await?;
    if wanted
        .cluster
        .as_ref()
        .is_some_and(|cluster| cluster.role != ClusterRole::Primary)
    {
        ops.postgres.wal().remove_foreign_histories().await?;
    }
    if wanted
        .cluster
        .as_ref()
        .is_some_and(|cluster| cluster.role == ClusterRole::Demoted)
        && wanted
            .standby_cluster
            .as_ref()
            .is_some_and(|upstream| upstream.host.is_none())
        && let Err(why) = ops.postgres.wal().archive_final_segment().await
    {
        tracing::error!(
            "could not archive the last WAL segment, which the other cluster needs: {why}. Hint: cancel \
             the site switch"
        );
    }
    ops.postgres.data().set_standby_signal(true)?;
    let raised = ops.start(&wanted.settings, None).await?;
    Ok(OperationResult::Started { raised })
}

/// Writes the configuration of a running server and reloads it; `answers`: it accepts connections.
pub(super) async fn configure(
    ops: &PostgresOps,
    wanted: &DesiredConfig,
    answers: bool,
) -> Result<(), Failure> {
    ops.configure(wanted).await?;
    if answers {
        return Ok(ops.session.reload().await?);
    }
    Ok(ops.guard.signal(nix::sys::signal::Signal::SIGHUP).await?)
}

/// Fulfils a fencing promise: ends the standby's stream permanently, and reads the end of its WAL. The promise itself is in
/// the ledger; this makes PostgreSQL keep it, even if someone else restarts it. `near`: the end of a stopped server's
/// WAL, as far as it is known.
pub(super) async fn promise(
    ops: &PostgresOps,
    wanted: &DesiredConfig,
    epoch: Epoch,
    running: bool,
    near: Option<Lsn>,
) -> Result<OperationResult, Failure> {
    ops.configure(wanted).await?;
    let mut hint = near;
    let mut received = None;
    if running {
        if let Err(why) = ops.session.reload_verified().await
            && !ops.session.receives_nothing().await?
        {
            return Err(why.into());
        }
        let deadline = clock::now().plus(STREAM_END_MS);
        let ended = |probe: &Probe| probe.in_recovery && probe.wal_receiver.is_none();
        let probe = until(
            ops,
            &mut StartDeadline::until(deadline),
            "the WAL receiver to stop",
            ended,
        )
        .await?;
        await_receiver_exit(ops, deadline).await?;
        hint = probe.replayed;
        received = probe.received;
    }
    let end = ops.postgres.wal().end(hint).await?;
    if running {
        // A receiver that was just connecting would have received more WAL since.
        let after = ops.session.probe().await?;
        let is_stopped = ops.session.receives_nothing().await?;
        if !is_stopped || after.received > received {
            return Err(transient!(
                "could not determine the end of WAL: the WAL receiver is still active"
            ));
        }
    }
    let end = end.ok_or_else(|| transient!("could not determine the end of WAL"))?;
    let flushed = received.unwrap_or_default();
    let is_damaged = ops.postgres.wal().is_damaged(end, flushed).await?;
    if is_damaged {
        tracing::error!(
            "the WAL of this standby is damaged at {}; it was received up to {flushed}",
            end.lsn
        );
    }
    Ok(OperationResult::Promised(Promise {
        epoch,
        end,
        fork: super::fork_of(ops, Some(end.timeline)).await,
        damaged_until: is_damaged.then_some(flushed),
    }))
}

/// Waits until the server has no WAL receiver in two consecutive checks: one that was requested but has not started yet
/// is invisible.
pub(super) async fn await_receiver_exit(ops: &PostgresOps, deadline: Moment) -> Result<(), Failure> {
    let mut was_quiet = false;
    loop {
        if clock::now() >= deadline {
            return Err(transient!("timed out waiting for the WAL receiver to stop"));
        }
        let is_quiet = ops.session.receives_nothing().await?;
        if std::mem::replace(&mut was_quiet, is_quiet) && is_quiet {
            return Ok(());
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}
