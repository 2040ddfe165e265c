//! A standby becomes primary.
//!
//! Begins when the leader has granted an epoch and reserved a timeline. The server refuses writes until the end of its
//! recovery, and no commit is acknowledged without the agreed standbys. An interruption uses the epoch up: a
//! restarted daemon continues only with a primary that has reached the reserved timeline, and stops any other.

use super::follow::await_receiver_exit;
use super::start_deadline::StartDeadline;
use super::{POLL_INTERVAL, Successors, fork_of, in_epoch, permanent_slots, until};
use crate::node::postgres_ops::PostgresOps;
use matriarch_base::clock;
use matriarch_core::cluster::{Epoch, Failure, Lsn, MemberName, Timeline, transient};
use matriarch_core::node::{DesiredConfig, ForkProof, OperationResult, SlotOwners, Standby};
use matriarch_postgres::{Archiver, MissingWal, Probe, Progress};
use matriarch_watch::Latest;
use nix::sys::signal::Signal;

/// Timeout for the end of a WAL stream, ms; it usually takes 100 ms.
pub(super) const STREAM_END_MS: u64 = 5_000;

/// Promotes the standby, and verifies that it is on the timeline `target`.
pub(super) async fn promote(
    ops: PostgresOps,
    wanted: DesiredConfig,
    epoch: Epoch,
    (current, target): (Timeline, Timeline),
    min_lsn: Option<Lsn>,
    standby: Standby,
    (slots, (owners, proof), successors): (Vec<MemberName>, (SlotOwners, ForkProof), Successors),
) -> OperationResult {
    if let Err(why) = ops.scripts().pre_promote(&wanted.settings).await {
        return OperationResult::Declined(epoch, why.to_string());
    }
    let checked = match (&wanted.names, standby) {
        (None, _) | (_, Standby::Stopped) => None,
        (Some(_), _) => ops.session.configuration_error().await.ok(),
    };
    let can_reload = checked == Some(None);
    if let Some(error) = checked.flatten() {
        return OperationResult::Declined(epoch, error);
    }
    let others = successors.clone();
    let mut deadline = StartDeadline::new(ops.effective(&wanted.settings).pg_ctl_timeout_s, move || {
        others.exist()
    });
    let work = async {
        let min_lsn = min_lsn.unwrap_or_default();
        let Prepared {
            may_overlap,
            received,
            is_replayed,
            has_logical_slots,
        } = match standby {
            Standby::Stopped => {
                permanent_slots::remove_uncompared(&ops).await?;
                Box::pin(start(&ops, &wanted, epoch, min_lsn, &mut deadline)).await?
            }
            _ => prepare(&ops, &wanted, standby == Standby::Armed, can_reload, min_lsn).await?,
        };
        let mut lost = Vec::new();
        if has_logical_slots {
            lost = permanent_slots::give_up_unproven(&ops, &owners, proof.clone()).await?;
        }
        ops.postgres.wal().reserve_timelines(current, target)?;
        // Standbys cannot stream without their slots, and commits may wait for standbys. A standby can have slots too, so they
        // are created while it ends its recovery; if that fails, they are created again afterwards.
        let server_slots = ops.session.slots();
        let meanwhile = async {
            if may_overlap && wanted.names.is_some() {
                ops.configure_verified(&wanted).await?;
            }
            let early = server_slots.ensure(&slots).await;
            if wanted.names.is_some()
                && let Err(why) = ops.session.prepare_proof().await
            {
                tracing::debug!("{why}");
            }
            Ok::<_, Failure>(early)
        };
        if standby == Standby::Stopped {
            ops.postgres.request_promotion().await?;
            ops.guard.signal(Signal::SIGUSR1).await?;
        } else {
            ops.session.promote().await?;
        }
        let ((), early) = tokio::try_join!(await_promotion(&ops, deadline, target), meanwhile)?;
        if standby == Standby::Stopped {
            lost = permanent_slots::give_up_unproven(&ops, &owners, proof.clone()).await?;
        }
        permanent_slots::drop_lost(&ops, &lost).await;
        if early.is_err() {
            server_slots.ensure(&slots).await?;
        }
        // Only commits that wait for standbys justify this delay.
        let fragment = match successors.longest_fragment(received) {
            Some(end) if wanted.names.is_some() => Some(end),
            _ if is_replayed => None,
            _ => Some(received),
        };
        if let Some(end) = fragment
            && let Err(why) = ops.session.skip_incomplete_record(end).await
        {
            tracing::warn!("{why}");
        }
        set_standby_signal(&ops).await?;
        Ok(Some(target))
    };
    in_epoch(&ops, epoch, Box::pin(work)).await
}

/// A standby that may be told to end its recovery.
struct Prepared {
    /// Whether its configuration is yet to be written, during the promotion.
    may_overlap: bool,
    /// The end of the WAL that it has received, and whether all of that has been replayed.
    received: Lsn,
    is_replayed: bool,
    /// Whether it answers, and has logical slots.
    has_logical_slots: bool,
}

/// Prepares a running standby.
async fn prepare(
    ops: &PostgresOps,
    wanted: &DesiredConfig,
    is_armed: bool,
    can_reload: bool,
    min_lsn: Lsn,
) -> Result<Prepared, Failure> {
    let archiver = Archiver::new(ops.postgres.clone(), ops.session.clone());
    archiver.prepare_promotion().await?;
    remove_incomplete_wal(ops, wanted).await?;
    let probe = ops.session.probe_patiently().await?;
    // The archiver begins with the promotion, so a suspension must be in force before it.
    let is_detached = wanted.settings.is_detached();
    let may_overlap = is_armed && can_reload && !is_detached && wanted.may_follow_promotion(&probe);
    if !may_overlap && (wanted.names.is_some() || is_detached) {
        ops.configure_verified(wanted).await?;
    }
    if !wanted.is_nameless() && (!is_armed || probe.in_force.names.is_empty()) {
        tracing::info!(
            "writing a restartpoint, so that commits wait for the synchronous standbys from the start"
        );
        ops.session.arm().await?;
    }
    let has_logical_slots = !probe.logical_slots.is_empty();
    let (received, is_replayed) = verify_wal(ops, probe, min_lsn)
        .await
        .map_err(Failure::transient)?;
    Ok(Prepared {
        may_overlap,
        received,
        is_replayed,
        has_logical_slots,
    })
}

/// Starts a standby that does not open. The start replaces all that [`prepare`] needs a session for: it loads the configuration and arms
/// the server. Returns when the server has chosen its timeline, which a reserved one would prevent.
async fn start(
    ops: &PostgresOps,
    wanted: &DesiredConfig,
    epoch: Epoch,
    min_lsn: Lsn,
    deadline: &mut StartDeadline,
) -> Result<Prepared, Failure> {
    let wal = ops.postgres.wal();
    wal.verify_replayable(None, min_lsn, Lsn(0))
        .await
        .map_err(Failure::transient)?;
    super::follow::start(ops, wanted).await?;
    let archiver = Archiver::new(ops.postgres.clone(), ops.session.clone());
    archiver.hold_for_promotion().await?;
    let received = loop {
        let postmaster = ops.guard.watch().latest().postmaster;
        let postmaster = postmaster.ok_or_else(|| transient!("PostgreSQL terminated during its start"))?;
        if let Some(probe) = ops.postgres.probe_unopened(postmaster, None).await? {
            break probe.received.unwrap_or_default();
        }
        if deadline.is_over(clock::now(), || Progress::of(postmaster)) {
            return Err(transient!("timed out waiting for the standby to replay its WAL"));
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    };
    ops.enforced(epoch).await?;
    Ok(Prepared {
        may_overlap: false,
        received,
        is_replayed: true,
        has_logical_slots: false,
    })
}

/// Verifies that recovery will not end before `min` or at a damaged record: replay has passed both, or the WAL in between is
/// readable, whichever is known first. Replay itself is not awaited, because a pause or a delay ends only with the promotion.
/// Returns the end of the received WAL, and whether all of it has been replayed.
async fn verify_wal(ops: &PostgresOps, mut probe: Probe, min: Lsn) -> Result<(Lsn, bool), MissingWal> {
    let wal = ops.postgres.wal();
    let received = probe.received.unwrap_or_default();
    // A server that has not streamed since its start has no receive position.
    let end = |probe: &Probe| probe.received.max(probe.replayed).unwrap_or_default();
    let mut reading = std::pin::pin!(wal.verify_replayable(probe.replayed, min, received));
    while probe.replayed < Some(min.max(received)) {
        if let Ok(result) = tokio::time::timeout(POLL_INTERVAL, &mut reading).await {
            return result.map(|()| (end(&probe), false));
        }
        probe = ops.session.probe_patiently().await?;
    }
    Ok((end(&probe), true))
}

/// Makes every later start of this directory a standby.
async fn set_standby_signal(ops: &PostgresOps) -> Result<(), Failure> {
    let data = ops.postgres.data();
    super::blocking(move || data.set_standby_signal(true)).await
}

/// Continues with a primary that ran on while the daemon was restarted.
pub(super) async fn resume(
    ops: &PostgresOps,
    epoch: Epoch,
    timeline: Option<Timeline>,
) -> Result<OperationResult, Failure> {
    set_standby_signal(ops).await?;
    if let Err(why) = permanent_slots::drop_noted_as_lost(ops).await {
        tracing::warn!("{why}");
    }
    Ok(OperationResult::Promoted(epoch, fork_of(ops, timeline).await))
}

async fn await_promotion(
    ops: &PostgresOps,
    mut deadline: StartDeadline,
    target: Timeline,
) -> Result<(), Failure> {
    let probe = until(ops, &mut deadline, "the end of recovery", |probe| {
        !probe.in_recovery
    })
    .await?;
    if probe.timeline == Some(target) {
        return Ok(());
    }
    Err(transient!(
        "PostgreSQL is not on the expected timeline {target} after promotion"
    ))
}

/// If the stream has left incomplete WAL segments, ends it and removes them. Promotion also waits for the end of the
/// stream, but too late for this.
async fn remove_incomplete_wal(ops: &PostgresOps, wanted: &DesiredConfig) -> Result<(), Failure> {
    let wal = ops.postgres.wal();
    let incomplete = super::blocking(move || wal.incomplete_segments()).await?;
    if incomplete.is_empty() {
        return Ok(());
    }
    let disconnected = DesiredConfig {
        upstream: None,
        ..wanted.clone()
    };
    ops.configure_verified(&disconnected).await?;
    await_receiver_exit(ops, clock::now().plus(STREAM_END_MS)).await?;
    ops.remove_incomplete_segments().await
}
