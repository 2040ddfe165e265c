//! Carries out the jobs of `procedure::backup::duty`.

use super::Input;
use crate::clock;
use crate::cluster::{
    Failure, MemberProgress, RecoveryTarget, RestoreMode, RestoredCopy, Revision, Timeline, Usage, transient,
};
use crate::health::size;
use crate::node::disk;
use crate::postgres::{BackupCopy, Repository};
use crate::procedure::backup::duty::{Job, is_obsolete};
use crate::procedure::backup::schedule::retention;
use matriarch_raft::Latest;
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::sleep;

/// The pause before an error is reported. If a failover has caused it, the job is void by then and is repeated.
const SETTLE: Duration = Duration::from_secs(2);
/// The pause before a side copy is started again, and between two searches for copies that were left behind.
const RETRY: Duration = Duration::from_secs(10);
/// The interval of checking the free space while a copy grows.
const SPACE_INTERVAL: Duration = Duration::from_millis(250);

type Progress = watch::Sender<MemberProgress>;

/// Runs a job. An error is final, unless the job keeps a complete side copy running.
pub(super) async fn run(
    id: Revision,
    job: Job,
    repository: Result<Repository, Failure>,
    input: Input,
    progress: Progress,
) {
    let repository = match repository {
        Ok(repository) => repository,
        Err(why) => return progress.send_modify(|progress| progress.error = Some(why)),
    };
    while let Err(why) = attempt(id, &job, repository.clone(), &input, &progress).await {
        let is_repeated = match job {
            Job::Copy(..) => matches!(repository.copy(id).kept().await, Ok(Some(_))),
            _ => false,
        };
        progress.send_modify(|progress| progress.copy = None);
        sleep(SETTLE).await;
        progress.send_replace(MemberProgress {
            error: Some(why),
            ..MemberProgress::default()
        });
        if !is_repeated {
            return;
        }
        sleep(RETRY).await;
    }
    progress.send_modify(|progress| {
        (progress.is_done, progress.error, progress.activity) = (true, None, String::new())
    });
}

async fn attempt(
    id: Revision,
    job: &Job,
    repository: Repository,
    input: &Input,
    progress: &Progress,
) -> Result<(), Failure> {
    match job {
        Job::Backup(_, is_full) => {
            let stanza = input.stanza(&repository).await?;
            let catalog = repository
                .catalog(&stanza, input.state.timeline().unwrap_or_default())
                .await?;
            // An incremental backup would share the damaged files.
            let is_full = *is_full
                || input
                    .state
                    .backups
                    .test_failure
                    .as_ref()
                    .is_some_and(Failure::is_permanent);
            let label = repository
                .backup(&catalog, is_full, &input.tablespaces().await?)
                .await?;
            progress.send_modify(|progress| progress.detail = Some(label));
        }
        Job::Expire(_, tested) => {
            let backups: Vec<_> = input
                .stanza(&repository)
                .await?
                .backups
                .into_iter()
                .map(|(backup, _)| backup)
                .collect();
            let config = repository.config();
            let tested = (config.test_interval_ms > 0).then_some(tested.as_deref());
            if let Some(keep) = retention(&backups, config.retention_full, tested) {
                repository.expire(keep).await?;
            }
        }
        Job::Archive(_) => {
            let stanza = input.stanza(&repository).await?;
            let position = repository
                .archive_now(&input.ops.session, &stanza, &format!("matriarch_{id}"))
                .await?;
            progress.send_modify(|progress| progress.position = Some(position));
        }
        Job::Copy(mode, target, timeline) => {
            let copy = repository.copy(id);
            return match copy.kept().await? {
                Some(kept) => {
                    copy.with_server(transient!("the copy is incomplete"), |_| serve(kept, progress))
                        .await
                }
                None => {
                    Box::pin(restore(
                        &repository,
                        &copy,
                        (*mode, target, *timeline),
                        input,
                        progress,
                    ))
                    .await
                }
            };
        }
        Job::CleanUp => {
            // The processes of its server end by themselves, a moment after their parent.
            sleep(SPACE_INTERVAL).await;
            repository.copy(id).remove().await?;
        }
        Job::Skip => {}
    }
    Ok(())
}

/// Restores and recovers a copy; then checks it, or keeps it running.
async fn restore(
    repository: &Repository,
    copy: &BackupCopy,
    plan: (RestoreMode, &RecoveryTarget, Timeline),
    input: &Input,
    progress: &Progress,
) -> Result<(), Failure> {
    let (mode, target, timeline) = plan;
    let step = |text: String| progress.send_modify(|progress| progress.activity = text);
    // A node that cannot read the repository learns nothing about the backup.
    let stanza = input.stanza(repository).await.map_err(Failure::transient)?;
    let catalog = repository.catalog(&stanza, timeline).await?;
    let backup = match catalog.choose(target) {
        Err(why) if catalog.backups.is_empty() => return Err(Failure::transient(why)),
        chosen => chosen?,
    };
    if mode == RestoreMode::Test {
        backup.check()?;
    }
    copy.remove().await?;
    // Recovery holds a few segments at least.
    require_space(copy, backup.size + 4 * catalog.segment).await?;
    let began = clock::now();
    let work = async {
        step(format!(
            "restoring backup {} ({})",
            backup.label,
            size(backup.size)
        ));
        copy.restore(
            &backup.label,
            plan,
            input.effective.parameters.get("shared_preload_libraries"),
        )
        .await?;
        step("replaying WAL".to_owned());
        let recovered = |last_commit| async {
            let result = RestoredCopy {
                backup: backup.label.clone(),
                last_commit,
                duration_ms: clock::now().since(began),
                connection: copy.connection(),
            };
            if mode == RestoreMode::SideCopy {
                copy.keep(&result).await?;
                return serve(result, progress).await;
            }
            step("checking tables and indexes".to_owned());
            copy.check().await?;
            progress.send_modify(|progress| progress.copy = Some(result));
            Ok(())
        };
        copy.with_server(catalog.unreachable(target, backup), recovered)
            .await
    };
    let watch_space = async {
        while progress.latest().copy.is_none() {
            require_space(copy, 0).await?;
            sleep(SPACE_INTERVAL).await;
        }
        std::future::pending().await
    };
    tokio::select! {
        result = work => result,
        result = watch_space => result,
    }
}

/// Reports a side copy for as long as its server runs.
async fn serve(copy: RestoredCopy, progress: &Progress) -> Result<(), Failure> {
    progress.send_replace(MemberProgress {
        activity: "the copy is running".to_owned(),
        copy: Some(copy),
        ..MemberProgress::default()
    });
    std::future::pending().await
}

/// Checks that `bytes` more leave the member's own server a tenth of the file system, or 10 GB.
async fn require_space(copy: &BackupCopy, bytes: u64) -> Result<(), Failure> {
    let dir = copy.dir().to_owned();
    let usage = tokio::task::spawn_blocking(move || disk::usage(&[dir])).await??;
    let usage: Usage = usage.into_values().next().unwrap_or_default();
    let reserve = (usage.limit / 10).min(10 << 30);
    match usage.free() >= bytes.saturating_add(reserve) {
        true => Ok(()),
        false => Err(transient!(
            "not enough space for {}: {} is free, {} more is needed, and {} must remain free. Hint: free space, or set backup.copy_dir",
            copy.dir().display(),
            size(usage.free()),
            size(bytes),
            size(reserve)
        )),
    }
}

/// Removes the copies of restores that have ended while this node was unreachable.
pub(super) async fn remove_obsolete_copies(inputs: watch::Receiver<Option<Input>>) {
    loop {
        sleep(RETRY).await;
        let Some((Ok(repository), state)) = inputs.latest().map(|input| (input.repository(), input.state))
        else {
            continue;
        };
        for id in repository
            .copies()
            .await
            .unwrap_or_default()
            .into_iter()
            .filter(|id| is_obsolete(&state, *id))
        {
            if let Err(why) = repository.copy(id).remove().await {
                tracing::warn!("could not remove the copy of restore {id}: {why}");
                sleep(60 * RETRY).await;
            }
        }
    }
}
