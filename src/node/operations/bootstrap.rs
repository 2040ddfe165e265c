//! The first primary of a cluster: with a new database cluster, a restored backup, existing data, or a server that already runs.
//!
//! Begins when the leader has chosen this node (`decide/bootstrap.rs`). While a database cluster is being created, the
//! ledger records it: interrupted data is recognized, and moved aside before the next attempt. Existing data is never removed.

use super::restart::start_as_primary;
use super::start_deadline::StartDeadline;
use super::{Successors, blocking, former_rules, in_epoch};
use crate::node::postgres_ops::PostgresOps;
use matriarch_core::cluster::{Epoch, Failure, Timeline, transient};
use matriarch_core::config::{PG_HBA, Restore};
use matriarch_core::decide::rules::FOREIGN_TIMELINES;
use matriarch_core::node::{DesiredConfig, OperationResult};
use matriarch_postgres::recovery_parameters;
use tokio::sync::watch;

/// Creates the database cluster (or uses the existing one), its roles and its first configuration. `promotes_from`: the timeline of
/// a standby's data; `others`: the newest timeline of any other member's data.
pub(super) async fn bootstrap(
    ops: PostgresOps,
    wanted: DesiredConfig,
    epoch: Epoch,
    create: bool,
    (promotes_from, others): (Option<Timeline>, Option<Timeline>),
    successors: Successors,
    progress: watch::Sender<Option<String>>,
) -> OperationResult {
    let work = async {
        let settings = &wanted.settings;
        if create && let Some(backup) = &ops.settings.config.bootstrap.restore {
            restore(&ops, backup, &wanted, progress).await?;
            check_timeline(&ops, others).await?;
            ops.configure_first(&wanted).await?;
        } else if create && let Some(target) = &ops.settings.config.bootstrap.from_backup {
            progress.send_replace(Some("from the backup repository".to_owned()));
            let timeline = ops.settings.config.bootstrap.from_backup_timeline;
            let restored = Box::pin(ops.repository()?.restore_first(target, timeline)).await?;
            // Without `pg_hba` in the node file, the restored file stays, or the dynamic configuration replaces it as before.
            if let Some(lines) = &restored.hba
                && (ops.settings.section.pg_hba.is_some()
                    || (ops.settings.config.seal_keys().is_some() && settings.postgresql.pg_hba.is_some()))
            {
                former_rules::require_kept(&ops, settings, [(PG_HBA.to_owned(), lines.clone())].into())?;
            }
            ops.configure_recovery(&wanted, Some(restored.recovery.clone()))
                .await?;
            restored.recover(progress).await?;
            check_timeline(&ops, others).await?;
            ops.configure_first(&wanted).await?;
        } else if create {
            ops.initdb().await?;
            ops.configure_first(&wanted).await?;
        } else {
            if let Some(own) = promotes_from {
                Box::pin(promote(&ops, &wanted, own, others, progress)).await?;
            }
            ops.configure(&wanted).await?;
        }
        let deadline = StartDeadline::new(ops.effective(settings).pg_ctl_timeout_s, move || {
            successors.exist()
        });
        start_as_primary(&ops, settings, epoch, deadline).await?;
        ops.postgres.create_roles(&ops.session, create).await?;
        if create {
            Box::pin(run_script(&ops, &wanted)).await?;
        }
        Ok(None)
    };
    in_epoch(&ops, epoch, work).await
}

/// Runs `post_bootstrap`. No standby is cloned before it has ended, so its commits must not wait for one, whatever its client sets.
async fn run_script(ops: &PostgresOps, wanted: &DesiredConfig) -> Result<(), Failure> {
    if wanted.is_nameless() || ops.settings.config.bootstrap.post_bootstrap.is_none() {
        return ops.scripts().post_bootstrap().await;
    }
    let alone = DesiredConfig {
        names: None,
        ..wanted.clone()
    };
    ops.configure_verified(&alone).await?;
    ops.scripts().post_bootstrap().await?;
    ops.configure_verified(wanted).await?;
    Ok(ops.session.arm().await?)
}

/// Restores a backup, and replays its WAL up to the target.
async fn restore(
    ops: &PostgresOps,
    backup: &Restore,
    wanted: &DesiredConfig,
    progress: watch::Sender<Option<String>>,
) -> Result<(), Failure> {
    let failed = |why: &dyn std::fmt::Display| transient!("bootstrap.{}: {why}", backup.name);
    progress.send_replace(Some(format!("using {}", backup.name)));
    let restored = ops.postgres.new_data().restored_by(&backup.command).await;
    restored.map_err(|why| failed(&why))?;
    let mut parameters = backup.recovery_conf.clone();
    if backup.keeps_recovery_conf {
        parameters.extend(ops.postgres.conf().left_recovery()?);
    }
    ops.configure_recovery(wanted, Some(recovery_parameters(parameters)))
        .await?;
    let recovered = ops.postgres.recover_backup(progress).await;
    recovered.map(drop).map_err(|why| failed(&why))
}

/// Ends the recovery of a standby's data with the WAL that it has, on a timeline that the lost primary is not known to have used.
async fn promote(
    ops: &PostgresOps,
    wanted: &DesiredConfig,
    own: Timeline,
    others: Option<Timeline>,
    progress: watch::Sender<Option<String>>,
) -> Result<(), Failure> {
    let effective = ops.effective(&wanted.settings);
    let archived = ops.postgres.highest_archived_timeline(&effective, own).await?;
    let target = Timeline(
        archived
            .max(others.unwrap_or(own))
            .0
            .saturating_add(FOREIGN_TIMELINES + 1),
    );
    tracing::info!("promoting the data of a standby from timeline {own} to timeline {target}");
    let parameters = [("recovery_target_timeline".to_owned(), own.to_string())];
    ops.configure_recovery(wanted, Some(recovery_parameters(parameters.into())))
        .await?;
    ops.remove_incomplete_segments().await?;
    ops.postgres.wal().reserve_timelines(own, target)?;
    ops.postgres.recover(progress).await?;
    check_timeline(ops, others).await
}

/// Checks that no other member's data can be taken for a standby's of what was restored.
async fn check_timeline(ops: &PostgresOps, others: Option<Timeline>) -> Result<(), Failure> {
    let data = ops.postgres.data();
    let found = blocking(move || data.control()).await?.timeline;
    match others.filter(|others| *others >= found) {
        Some(others) => Err(transient!(
            "recovery ended on timeline {found}, but another member has data on timeline {others}. \
             Hint: move that data away, or make the timeline history files in the archive available to \
             restore_command"
        )),
        None => Ok(()),
    }
}

/// Makes an adopted primary the first primary of this cluster: without a restart, but with our configuration and roles.
pub(super) async fn adopt(ops: PostgresOps, wanted: DesiredConfig, epoch: Epoch) -> OperationResult {
    let work = async {
        ops.configure(&wanted).await?;
        ops.postgres.data().set_standby_signal(true)?;
        ops.session.reload().await?;
        ops.postgres.create_roles(&ops.session, false).await?;
        Ok(None)
    };
    in_epoch(&ops, epoch, work).await
}
