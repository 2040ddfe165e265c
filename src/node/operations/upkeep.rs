//! What a server needs while it serves, and what is read of one that does not run. Interrupted, it is done again.

use super::{fork_of, former_rules, permanent_slots, upgrade};
use crate::node::postgres_ops::PostgresOps;
use crate::node::volumes::Volumes;
use matriarch_base::clock;
use matriarch_core::cluster::{Failure, Lsn, MemberName, Timeline, transient};
use matriarch_core::config;
use matriarch_core::node::{Before, FirstConfig, LogicalSlots, Operation, OperationResult, SlotWork};
use matriarch_postgres::{DataDir, Postgres, PostgresError};
use std::collections::BTreeMap;
use std::time::Duration;

/// Attempts to drop the slot of a removed member, and the pause between them.
const SLOT_ATTEMPTS: u32 = 20;
const SLOT_PAUSE: Duration = Duration::from_millis(100);

/// What clients change during a long checkpoint is left to the next one. So before a switchover, so many are written, or until one takes
/// less than so many milliseconds.
const CHECKPOINTS: u32 = 3;
const SHORT_CHECKPOINT_MS: u64 = 100;
/// After a checkpoint of this length, a failover writes no other, since it has a deadline; milliseconds.
const LONG_CHECKPOINT_MS: u64 = 10_000;
/// The time that the proxies get to connect to the next primary while this one still serves.
const PROXY_LEAD: Duration = Duration::from_millis(300);

/// Inspects the data directory; with `founding` also the configuration for a cluster bootstrapped from it.
pub(super) async fn inspect(ops: PostgresOps, founding: bool) -> Result<OperationResult, Failure> {
    let source = ops.clone();
    let read_data_dir = move || -> Result<_, Failure> {
        upgrade::resume_exchange(&ops.settings.config)?;
        let found = ops.postgres.data().inspect();
        let volumes = Volumes::of(&ops);
        if !matches!(found, Ok(DataDir::Present(_))) {
            volumes.require_mounted().map_err(Failure::transient)?;
        } else if let Err(why) = volumes.remember() {
            tracing::warn!("{why}");
        }
        let found = found?;
        if !founding || !matches!(found, DataDir::Present(_)) {
            return Ok((found, None));
        }
        if ops.postgres.data().has_marker() {
            return Ok((found, saved_configuration(&ops.postgres)?.map(FirstConfig::Own)));
        }
        match ops.postgres.conf().check_place() {
            Ok(()) => {
                let dcs = &ops.settings.config.bootstrap.dcs;
                let initial = initial_configuration(&ops.postgres, dcs)?;
                Ok((found, Some(FirstConfig::Imported(initial))))
            }
            Err(why) => Ok((DataDir::NotOurs(why.to_string()), None)),
        }
    };
    let (found, mut initial) = tokio::task::spawn_blocking(read_data_dir)
        .await
        .map_err(Failure::transient)??;
    let is_empty = matches!(found, DataDir::Absent | DataDir::Empty | DataDir::Incomplete(_));
    if founding
        && is_empty
        && let Some(target) = &source.settings.config.bootstrap.from_backup
    {
        let bootstrap = &source.settings.config.bootstrap;
        let read = Box::pin(
            source
                .repository()?
                .source(target, bootstrap.from_backup_timeline),
        )
        .await;
        let (stanza, ..) = read.map_err(|why| transient!("bootstrap.from_backup: {why}"))?;
        let unreadable = |why| transient!("bootstrap.from_backup: {why}");
        let configuration = stanza.saved.configuration.map_err(unreadable)?;
        let parameters = stanza.saved.parameters.map_err(unreadable)?;
        if configuration.is_none() {
            tracing::warn!("the backup repository has no dynamic configuration; using bootstrap.dcs");
        }
        let config = configuration.as_ref().map_or(&bootstrap.dcs, |(text, _)| text);
        let parameters = parameters.unwrap_or_default();
        let read = |config: &str| {
            config::settings(config).map_err(|why| {
                let why = Vec::from_iter(why.iter().map(ToString::to_string)).join("; ");
                transient!("bootstrap.from_backup: the saved dynamic configuration is invalid: {why}")
            })
        };
        let former = former_rules::with_shared(parameters.access_rules.clone(), &read(config)?);
        let first = source
            .settings
            .config
            .sealed_from_backup(config.clone(), &parameters.sealed_digest);
        former_rules::require_kept(&source, &read(&first)?, former)?;
        for key in config::changed_commands(config, &first) {
            tracing::warn!(
                "bootstrap.from_backup: {key} is not taken from the backup, but from bootstrap.dcs"
            );
        }
        initial = parameters.isolate(&first).map(FirstConfig::Imported);
    }
    Ok(OperationResult::Inspected(found, initial))
}

/// Precedes an operation that fills or rewrites the data directory: no clone goes to the place of an unmounted volume, and no
/// stale lock file stops PostgreSQL's binaries.
pub(super) async fn prepare_data_dir(ops: &PostgresOps, operation: &Operation) -> Result<(), Failure> {
    match operation {
        Operation::Clone { .. } | Operation::MoveData(_) => {
            let volumes = Volumes::of(ops);
            let checked = tokio::task::spawn_blocking(move || volumes.require_mounted()).await;
            checked.map_err(Failure::transient)?.map_err(Failure::transient)?;
        }
        Operation::Bootstrap { .. } | Operation::Rewind { .. } => {}
        _ => return Ok(()),
    }
    ops.remove_stale_locks(None).await;
    Ok(())
}

/// The dynamic configuration for a cluster bootstrapped from the existing data; blocking.
fn initial_configuration(postgres: &Postgres, dcs: &str) -> Result<String, PostgresError> {
    let mut in_force = BTreeMap::new();
    for name in config::inherited_parameters() {
        in_force.extend(postgres.conf().value(name)?.map(|value| (name.to_owned(), value)));
    }
    let kept = postgres.data().saved_configuration()?;
    let found = config::founding(dcs, kept.as_deref(), &in_force);
    if found.kept {
        tracing::info!("using the dynamic configuration that Patroni saved in patroni.dynamic.json");
    }
    for why in &found.left_out {
        tracing::warn!("could not import from patroni.dynamic.json in the data directory: {why}");
    }
    let names = postgres.conf().value("synchronous_standby_names")?;
    Ok(found.adopted(dcs, names.is_some_and(|names| !names.is_empty())))
}

/// The dynamic configuration that this cluster saved beside its data, if it saved one.
///
/// # Errors
/// It is unreadable or invalid. `bootstrap.dcs` is no substitute: it may lack `synchronous_mode` or `archive_command`.
fn saved_configuration(postgres: &Postgres) -> Result<Option<String>, PostgresError> {
    let Some(kept) = postgres.data().saved_configuration()? else {
        return Ok(None);
    };
    let invalid = |why: String| {
        PostgresError::Misconfigured(format!(
            "{} is invalid: {why}. Hint: correct it, or remove it to start with bootstrap.dcs",
            postgres.setup().data_dir.join(config::KEPT_BY_PATRONI).display()
        ))
    };
    let mut root: serde_json::Map<String, serde_json::Value> =
        serde_json::from_str(&kept).map_err(|why| invalid(why.to_string()))?;
    // A new cluster must elect a primary, so it does not start paused.
    root.remove("pause");
    let saved = serde_json::Value::Object(root).to_string();
    match config::settings(&saved) {
        Ok(_) => Ok(Some(saved)),
        Err(problems) => Err(invalid(
            problems
                .iter()
                .map(ToString::to_string)
                .collect::<Vec<_>>()
                .join("; "),
        )),
    }
}

/// Reads the end of the WAL, and where its timeline began. `received`: by a running standby; `timeline`: the newest one known.
pub(super) async fn read_end(
    ops: &PostgresOps,
    near: Option<Lsn>,
    received: Option<Lsn>,
    timeline: Option<Timeline>,
) -> Result<OperationResult, Failure> {
    let wal = ops.postgres.wal();
    let mut left = wal.left_log(near).await?;
    if let Some((left, received)) = left.as_mut().zip(received) {
        left.is_damaged = wal.is_damaged(left.end, received).await?;
    }
    if left.is_none() && !ops.postgres.data().has_control_file() {
        return Ok(OperationResult::DataGone);
    }
    let timeline = left.map(|left| left.end.timeline).or(timeline);
    Ok(OperationResult::End(left, fork_of(ops, timeline).await))
}

/// Maintains the slots of a serving primary and writes its first checkpoint.
pub(super) async fn maintain_primary(
    ops: &PostgresOps,
    checkpoint: bool,
    work: SlotWork,
) -> Result<LogicalSlots, Failure> {
    let slots = &work.slots;
    ops.session.slots().remove(&slots.drop, &slots.keep).await?;
    ops.session.slots().ensure(&slots.keep).await?;
    revoke_slots(ops, &work.taken_out).await?;
    // Members that stream from another standby use no slot here, which must not keep WAL forever.
    ops.session.slots().advance(&work.reached).await?;
    if checkpoint {
        let wal = ops.postgres.wal();
        if let Err(why) = super::blocking(move || wal.restore_partial_segments()).await {
            tracing::warn!("a standby that has missed the last two promotions may have to be cloned: {why}");
        }
        // Permanent slots are maintained from the next round on.
        ops.session.checkpoint().await?;
        return Ok(LogicalSlots::default());
    }
    permanent_slots::maintain_on_primary(ops, &work).await
}

/// Drops the slots of removed members, which ends their streams.
async fn revoke_slots(ops: &PostgresOps, gone: &[MemberName]) -> Result<(), Failure> {
    if gone.is_empty() {
        return Ok(());
    }
    for _ in 0..SLOT_ATTEMPTS {
        if ops.session.slots().revoke(gone).await? {
            return Ok(());
        }
        tokio::time::sleep(SLOT_PAUSE).await;
    }
    Err(transient!(
        "the replication slot of a removed member is still active"
    ))
}

/// Keeps slots for the members that would need them if this standby were promoted. Drops the others: slots left from its
/// time as primary would retain WAL forever.
pub(super) async fn sync_standby_slots(ops: &PostgresOps, work: SlotWork) -> Result<LogicalSlots, Failure> {
    let own = ops.session.slots();
    own.remove(&work.slots.drop, &work.slots.keep).await?;
    // If there is no room for a member's slot, the copy of another one makes way.
    let ensured = own.ensure_on_standby(&work.slots.keep).await;
    own.advance(&work.reached).await?;
    let copies = permanent_slots::sync_on_standby(ops, &work).await;
    ensured?;
    copies
}

/// Writes a checkpoint, so that the one at shutdown is short, and waits until the next primary is streaming. A standby that is just
/// reconnecting would miss the end of the WAL. With `grace_ms`, long transactions are awaited for that long, and then terminated.
pub(super) async fn prepare(ops: &PostgresOps, before: Before, grace_ms: Option<u64>) -> Result<(), Failure> {
    let is_switchover = matches!(before, Before::Switchover(..));
    if is_switchover && ops.settings.config.proxy.is_some() {
        tokio::time::sleep(PROXY_LEAD).await;
    }
    let deadline = grace_ms.map(|ms| clock::now().plus(ms));
    for round in 0..CHECKPOINTS {
        if let Some((deadline, grace_ms)) = deadline.zip(grace_ms) {
            ops.session
                .await_long_transactions(deadline.since(clock::now()))
                .await?;
            ops.session.end_long_transactions(grace_ms).await?;
        }
        let begun = clock::now();
        // This only saves time. It is not done before the last checkpoint: the standbys need a moment to receive the rest of the segment.
        if is_switchover
            && round + 1 < CHECKPOINTS
            && let Err(why) = ops.session.leave_used_segment().await
        {
            tracing::debug!("{why}");
        }
        match ops.session.checkpoint().await {
            // A restart may be the remedy for a server that runs no statement.
            Err(why) if matches!(before, Before::Restart) => {
                tracing::warn!("stopping PostgreSQL without a checkpoint in advance: {why}");
                break;
            }
            written => written?,
        }
        let took_ms = clock::now().since(begun);
        let is_repeated = deadline.is_some() || (is_switchover && took_ms < LONG_CHECKPOINT_MS);
        if took_ms < SHORT_CHECKPOINT_MS || !is_repeated {
            break;
        }
    }
    if let Before::Switchover(to) = before {
        // The shutdown would wait for their backends to exit.
        ops.session.connections.close_spares();
        if let Err(why) = ops.session.await_stream(&to).await {
            // Whether it has received all WAL is checked after this server has stopped, as always.
            tracing::warn!("{to} is not streaming: {why}");
        }
    }
    Ok(())
}
