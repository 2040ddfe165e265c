//! Replaces the data by a copy of another server's, or by a backup: by the replica methods in their order, until one succeeds.
//!
//! Begins where there is no data, or data that cannot follow the primary. The ledger names the new copy before anything is
//! touched. The old data is kept until the copy is complete, unless an operator's command or a delta restore uses it. Only a restore
//! is resumed after an interruption. A method whose copies never came to stream is skipped.

use super::blocking;
use crate::node::postgres_ops::PostgresOps;
use matriarch_core::cluster::{CopyCommand, Endpoint, Failure, permanent, transient};
use matriarch_core::node::{OperationResult, Source};
use tokio::sync::watch;

/// The name of the built-in method that restores from `backup.repository`.
const REPOSITORY: &str = "repository";

/// A method's name, and its command if it is not pg_basebackup.
type Method = (String, Option<CopyCommand>);

/// Copies the data.
pub(super) async fn clone(
    ops: &PostgresOps,
    from: &Source,
    progress: watch::Sender<Option<String>>,
) -> Result<OperationResult, Failure> {
    let mut failures = Vec::new();
    let mut methods = ops.settings.replica_methods(&from.methods);
    // An operator's own choice of methods is kept.
    if from.repository.is_some() && !ops.settings.has_replica_methods() {
        methods.insert(0, (REPOSITORY.to_owned(), None));
    }
    if from.at.is_some() && methods.iter().any(|(_, command)| command.is_some()) {
        let dirs = ops.postgres.data_dirs();
        if let Err(why) = blocking(move || dirs.require_nothing_kept_within()).await {
            tracing::warn!("custom replica method {why}");
            methods.retain(|(_, command)| command.is_none());
        }
    }
    // Before the copy, so that the slot retains the WAL that follows it.
    if let (Some(at), Some(slot)) = (&from.at, &from.slot) {
        create_slot(ops, at, slot, from.system_id).await;
    }
    for (name, command) in usable(methods, from) {
        let is_repository = name == REPOSITORY && command.is_none();
        let copied = match (&command, &from.at) {
            (None, Some(at)) if is_repository => {
                progress.send_replace(Some("from the backup repository".to_owned()));
                ops.repository()?
                    .restore_standby(
                        at,
                        from.system_id,
                        (from.repository.unwrap_or_default(), from.reuses_old),
                    )
                    .await
            }
            (Some(command), at) => {
                progress.send_replace(Some(format!("using {name}")));
                by_command(ops, command, at.as_ref(), from.system_id).await
            }
            (None, Some(at)) => base_backup(ops, at, from, &progress).await,
            (None, None) => continue,
        };
        match copied {
            Ok(()) if is_repository => {
                tracing::info!("restored the data from the backup repository");
                return finish(ops, from).map(|()| OperationResult::RestoredBackup);
            }
            Ok(()) => return finish(ops, from).map(|()| OperationResult::Succeeded),
            Err(why) => {
                tracing::warn!("replica creation method {name} failed: {why}");
                failures.push((name, why));
            }
        }
    }
    Err(match failures.as_slice() {
        [] => transient!("no configured replica creation method works without a primary"),
        [(_, why)] => why.clone(),
        all => Failure::Transient(
            all.iter()
                .map(|(name, why)| format!("{name}: {why}"))
                .collect::<Vec<_>>()
                .join("; "),
        ),
    })
}

/// The methods to try: those whose copies have not led to a standby that streams are skipped, and pg_basebackup is the last
/// resort. Without a server to copy from, only those are left that need none.
fn usable(mut methods: Vec<Method>, from: &Source) -> Vec<Method> {
    if from.at.is_none() {
        methods.retain(|(_, command)| command.as_ref().is_some_and(|command| command.no_leader));
        return methods;
    }
    let mut left = methods.split_off(from.made.min(methods.len()));
    if left.is_empty() {
        left.push(("basebackup".to_owned(), None));
    }
    left
}

/// Creates the standby leader's slot at the upstream server if it is missing, as after an upgrade there. The copy is useful without it.
async fn create_slot(ops: &PostgresOps, at: &Endpoint, slot: &str, system_id: Option<u64>) {
    let source = ops.postgres.identify_remote(at.clone(), None).await;
    if !source.is_ok_and(|source| source.belongs_to(system_id)) {
        return;
    }
    match ops.postgres.create_remote_slot(at, slot).await {
        Ok(true) => tracing::info!("created replication slot {slot} on upstream server {at}"),
        Ok(false) => {}
        Err(why) => tracing::warn!("could not create replication slot {slot} on upstream server {at}: {why}"),
    }
}

/// Has an operator's command make the copy.
async fn by_command(
    ops: &PostgresOps,
    command: &CopyCommand,
    at: Option<&Endpoint>,
    system_id: Option<u64>,
) -> Result<(), Failure> {
    if !command.keep_data {
        let old_data = ops.postgres.old_data();
        blocking(move || old_data.move_aside()).await?;
    }
    let made = ops
        .postgres
        .new_data()
        .replica_by(command, at)
        .await
        .map_err(Failure::transient)?;
    is_ours(made.system_id, system_id)
}

async fn base_backup(
    ops: &PostgresOps,
    at: &Endpoint,
    from: &Source,
    progress: &watch::Sender<Option<String>>,
) -> Result<(), Failure> {
    // If the server does not answer, pg_basebackup reports why.
    if let Ok(source) = ops.postgres.identify_remote(at.clone(), None).await {
        is_ours(source.system_id, from.system_id)?;
    }
    let new_data = ops.postgres.new_data();
    let old_data = ops.postgres.old_data();
    let aside = blocking(move || old_data.move_aside()).await?;
    let copied = new_data.base_backup(at, &from.spaces, progress.clone()).await;
    match (copied, aside) {
        (Err(why), Some(aside)) if why.lacks_room() => {
            let aside = aside.display();
            if from.keeps_old || !from.may_remove {
                let hint = if from.keeps_old {
                    "add space, or move the old data to another volume, and run `matriarch reinit` again"
                } else {
                    "run `matriarch reinit`, which removes the old data first"
                };
                return Err(permanent!(
                    "{why}; not enough disk space for both the old data in {aside} and the new copy. \
                     Hint: {hint}"
                ));
            }
            tracing::warn!("not enough disk space for a second copy; removing the old data in {aside} first");
            let old_data = ops.postgres.old_data();
            blocking(move || old_data.remove_contents()).await?;
            new_data.base_backup(at, &from.spaces, progress.clone()).await?;
        }
        (copied, _) => copied?,
    }
    // The control file of another major version needs that version's pg_controldata.
    let copy = ops.postgres.renewed(ops.postgres.setup().clone());
    is_ours(copy.data().control()?.system_id, from.system_id)
}

/// The old data is removed only for a copy of the same database cluster.
fn is_ours(made: u64, ours: Option<u64>) -> Result<(), Failure> {
    match ours {
        Some(ours) if ours != made => Err(permanent!(
            "the cloned data has system identifier {made}, but this cluster has {ours}"
        )),
        _ => Ok(()),
    }
}

/// Makes the copy a standby's, and removes or keeps the old data.
fn finish(ops: &PostgresOps, from: &Source) -> Result<(), Failure> {
    ops.postgres.data().set_standby_signal(true)?;
    if from.keeps_old {
        for kept in ops.postgres.old_data().keep_all()? {
            tracing::warn!(
                "the old data directory is kept in {}; it might contain commits that the source \
                 of the clone lacks. Hint: remove it only after you have recovered the data that you need",
                kept.display()
            );
        }
        return Ok(());
    }
    // Removing a large copy takes long, and nothing waits for it.
    let old_data = ops.postgres.old_data();
    tokio::task::spawn_blocking(move || {
        if let Err(why) = old_data.discard_all() {
            tracing::warn!("could not remove the old data directory: {why}");
        }
    });
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_method_whose_clones_never_stream_is_skipped() {
        let method = |name: &str, no_leader: bool| {
            let command = CopyCommand {
                no_leader,
                ..CopyCommand::default()
            };
            (name.to_owned(), (name != "basebackup").then_some(command))
        };
        let names = |alone: bool, made: usize| {
            let methods = vec![
                method("pgbackrest", true),
                method("barman", false),
                method("basebackup", false),
            ];
            let at = Endpoint {
                host: "a".to_owned(),
                port: 5432,
            };
            let from = Source {
                repository: None,
                at: (!alone).then_some(at),
                spaces: Vec::new(),
                system_id: None,
                made,
                methods: Vec::new(),
                may_remove: false,
                reuses_old: false,
                keeps_old: false,
                slot: None,
            };
            let names = usable(methods, &from).into_iter().map(|(name, _)| name);
            names.collect::<Vec<_>>().join(" ")
        };
        assert_eq!(names(false, 0), "pgbackrest barman basebackup");
        assert_eq!(names(false, 1), "barman basebackup");
        assert_eq!(names(false, 2), "basebackup");
        assert_eq!(names(false, 9), "basebackup");
        assert_eq!(names(true, 1), "pgbackrest");
    }
}
