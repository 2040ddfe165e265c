//! The operations that also run when there is no upgrade: the inspection of the target instance, and its removal.

use super::record;
use super::target::control;
use crate::node::auxiliary::{Auxiliary, Place};
use crate::node::operations::blocking;
use crate::node::postgres_ops::PostgresOps;
use matriarch_base::clock;
use matriarch_core::cluster::{Failure, transient};
use matriarch_core::procedure::upgrade::duty::{Disposal, TargetObservation, TargetOutcome};
use matriarch_postgres::{Purpose, Session, UpgradeData};

/// The place of whatever data is in the directory for this purpose; no server is started there.
pub(super) fn existing(ops: &PostgresOps, purpose: Purpose) -> Place {
    let config = &ops.settings.config;
    let section = &ops.settings.section;
    let bin_dir = UpgradeData::of(&ops.postgres).bin_dir();
    Place::beside(
        config,
        section,
        purpose,
        record::folder(config),
        section.listen.port,
        bin_dir,
    )
}

/// Reads the control file and the record of the target instance.
pub(super) async fn inspect(ops: &PostgresOps) -> TargetObservation {
    let place = existing(ops, Purpose::Target);
    let data = async {
        if !place.has_data()? {
            return Ok(None);
        }
        let control = control(&place.postgres()?).await?;
        Ok(Some((control.system_id, control.timeline)))
    };
    TargetObservation {
        exists: record::folder(&ops.settings.config).try_exists().unwrap_or(true),
        data: data.await,
        record: record::read(&ops.settings.config),
    }
}

/// Stops the target instance and its guard, also if an earlier run of the daemon has started them.
pub(super) async fn detach(ops: &PostgresOps, slot: &mut Option<Auxiliary>) -> Result<(), Failure> {
    match slot.take() {
        Some(instance) => instance.leave().await,
        None => existing(ops, Purpose::Target).attach().await?.leave().await,
    }
}

/// Removes a target instance from whose directories pg_rewind is about to remove files. It is built again.
pub(in crate::node) async fn before_rewind(ops: &PostgresOps) -> Result<(), Failure> {
    let config = &ops.settings.config;
    let target = existing(ops, Purpose::Target);
    if !record::folder(config).exists() || target.dirs.is_apart()? {
        return Ok(());
    }
    detach(ops, &mut *ops.target.lock().await?).await?;
    record::remove(config)?;
    target.remove_data().await
}

/// Removes what an upgrade has left. The schema is unfrozen even if the target instance cannot be removed.
pub(super) async fn clean_up(
    ops: &PostgresOps,
    slot: &mut Option<Auxiliary>,
    disposal: Option<Disposal>,
    unfreeze: Option<&[u64]>,
) -> Result<TargetOutcome, Failure> {
    let disposed = match disposal {
        Some(disposal) => dispose(ops, slot, disposal).await,
        None => Ok(()),
    };
    ops.target.set_step("");
    let session = Session::new(&ops.postgres);
    let replication = session.replication();
    let freeze = session.freeze();
    if let Some(superseded) = unfreeze
        && freeze.is_begun().await?
    {
        for system_id in superseded {
            replication.drop_copy_slots(*system_id).await?;
        }
        replication.unsubscribe_all().await?;
        replication.drop_upgrade_slots().await?;
        freeze.end().await?;
        tracing::info!("the upgrade has ended; schema changes are allowed again");
    }
    disposed?;
    let main = UpgradeData::of(&ops.postgres);
    let retains = blocking(move || main.remove_retired(clock::wall_ms())).await?;
    Ok(if retains {
        TargetOutcome::Retains
    } else {
        TargetOutcome::Done
    })
}

/// Stops the target instance, and retires or removes its data.
pub(super) async fn dispose(
    ops: &PostgresOps,
    slot: &mut Option<Auxiliary>,
    disposal: Disposal,
) -> Result<(), Failure> {
    ops.target.set_step("cleaning up");
    detach(ops, slot).await?;
    let main = UpgradeData::of(&ops.postgres);
    let target = existing(ops, Purpose::Target);
    match disposal {
        Disposal::Keep(why) => return Err(why),
        Disposal::Retire => {
            tracing::info!(
                "the data directory of the other version is kept for one day in {}",
                main.retired_dir().display()
            );
            let data = target.postgres()?;
            blocking(move || main.retire(&data)).await?;
            target.dirs.remove_parts()?;
        }
        Disposal::Remove => target.remove_data().await?,
    }
    existing(ops, Purpose::Upgrading).remove_data().await?;
    let dir = record::folder(&ops.settings.config);
    std::fs::remove_dir_all(&dir).map_err(|why| transient!("could not remove {}: {why}", dir.display()))
}
