//! Carries out the jobs of `procedure::backup::duty`.

use super::Input;
use crate::node::disk;
use crate::node::periodic::Check;
use matriarch_base::clock;
use matriarch_core::cluster::{
    Failure, Lsn, MemberProgress, ReadBack, RecoveryTarget, RestoreMode, RestorePlan, RestoredCopy, Revision,
    permanent, transient,
};
use matriarch_core::health::size;
use matriarch_core::procedure::backup::catalog::Catalog;
use matriarch_core::procedure::backup::duty::{CopySpec, Job};
use matriarch_core::procedure::backup::schedule::retention;
use matriarch_core::procedure::restore::moment::ambiguous;
use matriarch_postgres::{BackupCopy, CopyDir, Repository, Stanza};
use matriarch_watch::Latest;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::sleep;

/// The pause before an error is reported. If a failover has caused it, the job is void by then and is repeated.
const SETTLE: Duration = Duration::from_secs(2);
/// The pause before a side copy is started again.
const RETRY: Duration = Duration::from_secs(10);
/// The interval of checking the free space while a copy grows.
const SPACE_INTERVAL: Duration = Duration::from_millis(250);

/// The time for the current WAL to be archived. The phase usually ends before, but not in place, where it also searches for the target.
const ARCHIVE_TIMEOUT: Duration = Duration::from_secs(90);
/// The time that a standby gets to stop for a restore in place.
const STANDBY_STOP_TIMEOUT: Duration = Duration::from_secs(120);

type Progress = watch::Sender<MemberProgress>;

/// Runs a job. An error is final, unless the job keeps a complete copy running.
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
        let is_repeated = match &job {
            Job::Copy(spec) => matches!(
                repository.copy(spec.id, &spec.plan).kept(spec.attempt).await,
                Ok(Some(_))
            ),
            _ => false,
        };
        progress.send_modify(|progress| progress.copy = None);
        sleep(SETTLE).await;
        progress.send_replace(MemberProgress {
            error: Some(why),
            read_back: progress.latest().read_back,
            ..MemberProgress::default()
        });
        if !is_repeated {
            return;
        }
        sleep(RETRY).await;
    }
    progress.send_modify(|progress| {
        progress.is_done = true;
        progress.error = None;
        progress.activity = String::new();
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
                    .backups_in(input.repo)
                    .test_failure
                    .as_ref()
                    .is_some_and(Failure::is_permanent);
            input.ops.session.require_names_for_backup().await?;
            // pgBackRest fails unless pg_control has the current timeline, which it gets with the first checkpoint after a promotion.
            input.ops.session.checkpoint().await?;
            let label = repository
                .backup(&catalog, is_full, &input.tablespaces().await?)
                .await?;
            progress.send_modify(|progress| progress.detail = Some(label));
        }
        Job::Expire(_, tested) => {
            let result = expire(&repository, tested.as_deref(), input).await?;
            progress.send_modify(|progress| progress.detail = Some(result));
        }
        Job::Archive(_, in_place) => {
            let stanza = input.stanza(&repository).await?;
            let name = format!("matriarch_{id}");
            let archived = repository.archive_now(&input.ops.session, &stanza, &name);
            let position = tokio::time::timeout(ARCHIVE_TIMEOUT, archived).await;
            let position = position.map_err(|_| {
                transient!("the current WAL has not been archived. Hint: see `matriarch status`")
            })??;
            if let Some((plan, timeline)) = in_place {
                let catalog = repository.catalog(&stanza, *timeline).await?;
                require_one_timeline(&repository, &stanza, &catalog, plan, input).await?;
                repository.locate(&stanza, &catalog, &plan.target).await?;
                let current = repository
                    .catalog(&stanza, input.state.timeline().unwrap_or_default())
                    .await?;
                current.require_present(position)?;
            }
            progress.send_modify(|progress| progress.position = Some(position));
        }
        Job::Copy(spec) => {
            let copy = repository.copy(spec.id, &spec.plan);
            return match copy.kept(spec.attempt).await? {
                Some(kept) => {
                    copy.with_server(transient!("the copy is incomplete"), |_| {
                        serve(&copy, kept, progress)
                    })
                    .await
                }
                None => match Box::pin(restore(&repository, &copy, spec, input, progress)).await {
                    Err(why) if spec.plan.mode != RestoreMode::Test => {
                        Err(diagnose(&repository, spec, why, input, progress).await)
                    }
                    result => result,
                },
            };
        }
        Job::Seal(spec, keep) => {
            // After the cutover, only the repository has the current data.
            if spec.plan.mode == RestoreMode::InPlace {
                let stanza = input.stanza(&repository).await?;
                let timeline = input.state.timeline().unwrap_or_default();
                repository
                    .clone()
                    .urgent()
                    .require_readable(&repository.catalog(&stanza, timeline).await?)
                    .await?;
            }
            let copy = repository.copy(spec.id, &spec.plan);
            copy.kept(spec.attempt)
                .await?
                .ok_or_else(|| transient!("the copy is incomplete"))?;
            repository
                .copy(*keep, &spec.plan)
                .on_disk(CopyDir::remove)
                .await?;
            sleep(SPACE_INTERVAL).await;
            Box::pin(copy.seal()).await?;
        }
        Job::CleanUp => {
            // The job that ran the server has just been ended.
            sleep(SPACE_INTERVAL).await;
            repository.remove_copies(move |copy| copy.0 == id).await?;
        }
        Job::Skip => {}
    }
    Ok(())
}

/// Expires old backups, but not the `tested` one. Returns what it has done, for an operator.
async fn expire(repository: &Repository, tested: Option<&str>, input: &Input) -> Result<String, Failure> {
    let list = async || {
        let stanza = input.stanza(repository).await?;
        Ok::<_, Failure>(Vec::from_iter(
            stanza.backups.into_iter().map(|(backup, _)| backup),
        ))
    };
    let before = list().await?;
    let config = repository.config();
    let tested = (config.test_interval_ms > 0).then_some(tested);
    let keep = match retention(&before, config.retention(input.repo), tested, clock::wall_ms()) {
        Ok(keep) => keep,
        Err(why) => return Ok(format!("nothing has expired: {why}")),
    };
    // With no backup to expire, it only removes what an interrupted expiry has left, and fails if the repository is full.
    let is_due = keep < before.iter().filter(|backup| backup.is_full()).count();
    if let Err(why) = repository.expire(keep).await
        && is_due
    {
        return Err(why);
    }
    let after = list().await?;
    let gone: Vec<_> = before.iter().filter(|backup| !after.contains(backup)).collect();
    Ok(match gone.len() {
        0 => "nothing has expired: the retention, or the last restore test, requires all backups".to_owned(),
        count => format!(
            "{count} of {} backups have expired ({}), with their WAL",
            before.len(),
            size(gone.iter().map(|backup| backup.stored).sum())
        ),
    })
}

/// Reports damaged segments or backups to the cluster.
fn report_damage(progress: &Progress, names: impl IntoIterator<Item = String>) {
    progress.send_modify(|progress| {
        progress
            .read_back
            .get_or_insert_with(ReadBack::default)
            .add_damage(names)
    });
}

/// After a restore has failed on the WAL, reads back the segments that it may have needed. Returns the error, with the damage.
async fn diagnose(
    repository: &Repository,
    spec: &CopySpec,
    why: Failure,
    input: &Input,
    progress: &Progress,
) -> Failure {
    let search = async {
        let stanza = input.stanza(repository).await?;
        let catalog = repository.catalog(&stanza, spec.attempt.source).await?;
        let from = catalog
            .choose(&spec.plan.target)
            .map_or(Lsn(0), |backup| catalog.floor(backup.wal.start));
        let is_needed = |timeline, at| {
            let name = matriarch_core::cluster::WalFile::Segment(timeline, at).name(catalog.segment);
            at >= from && name == catalog.segment_name(at) && !catalog.damaged.contains(&name)
        };
        let step = |text: &str| progress.send_modify(|progress| text.clone_into(&mut progress.activity));
        repository
            .damaged_segments(&stanza, catalog.segment, is_needed, step)
            .await
    };
    let text = why.to_string();
    // A refusal that follows from the list of files, or from the target alone, has read nothing that failed.
    let has_read = ["could not read WAL", "recovery", "ends before"]
        .iter()
        .any(|part| text.contains(part));
    let damaged = if has_read {
        search.await.unwrap_or_default()
    } else {
        Vec::new()
    };
    let Some(first) = damaged.first().cloned() else {
        return why;
    };
    report_damage(progress, damaged);
    let cause = matriarch_core::text::Message::decode(&text).text;
    permanent!(
        "WAL segment {first} is damaged in the archive; {cause}. Hint: `matriarch status` shows what can still be recovered"
    )
}

/// Restores and recovers a copy; then checks it, or keeps it running.
async fn restore(
    repository: &Repository,
    copy: &BackupCopy,
    spec: &CopySpec,
    input: &Input,
    progress: &Progress,
) -> Result<(), Failure> {
    let mode = spec.plan.mode;
    let step = |text: &str| progress.send_modify(|progress| text.clone_into(&mut progress.activity));
    let mut repository = repository.clone();
    if mode == RestoreMode::Test {
        // A node that cannot read the repository learns nothing about the backup.
        let stanza = input.stanza(&repository).await.map_err(Failure::transient)?;
        let known = input.state.backups_in(input.repo).read_back;
        let found = repository.read_back(&stanza, &known, step).await?;
        repository = repository.select(input.repo, found.damaged.clone());
        progress.send_modify(|progress| progress.read_back = Some(found));
        repository
            .require_same_history(&stanza, spec.attempt.source)
            .await?;
    }
    let began = clock::now();
    let work = async {
        let is_same = spec.kept_by.is_some() && spec.kept_by == input.report.info.incarnation;
        let is_intact = move |dir: &CopyDir| {
            Ok(mode == RestoreMode::Cluster && dir.is_kept()? && (is_same || dir.is_apart()?))
        };
        let mut spec = spec.clone();
        let (backup, end, unreached) = match spec.plan.target {
            RecoveryTarget::End(end) if copy.on_disk(is_intact).await? => (
                String::new(),
                end,
                permanent!("the recovery of the former data directory ended before {end}"),
            ),
            _ => restore_files(&repository, copy, &mut spec, input, progress).await?,
        };
        let spec = &spec;
        copy.configure(spec, &input.effective.parameters).await?;
        step("replaying WAL");
        let recovered = |last_commit| async {
            let fork = copy.settle(spec).await?;
            if fork.switch < end {
                return Err(unreached.clone());
            }
            let result = RestoredCopy {
                backup,
                fork,
                last_commit,
                duration_ms: clock::now().since(began),
                connection: copy.connection(),
            };
            if mode != RestoreMode::Test {
                copy.keep(&result).await?;
                return serve(copy, result, progress).await;
            }
            step("checking tables and indexes");
            copy.check().await?;
            progress.send_modify(|progress| progress.copy = Some(result));
            Ok(())
        };
        copy.with_server(unreached.clone(), recovered).await
    };
    let watch_space = async {
        // In place there is no other server on these disks. A rollback must remain possible on a full one.
        while progress.latest().copy.is_none() && mode != RestoreMode::InPlace && spec.kept_by.is_none() {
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

/// Restores the files of a copy, and replaces the target in its `spec` by a position. Returns the label of the backup,
/// the position that recovery must reach, and the error if it does not.
async fn restore_files(
    repository: &Repository,
    copy: &BackupCopy,
    spec: &mut CopySpec,
    input: &Input,
    progress: &Progress,
) -> Result<(String, Lsn, Failure), Failure> {
    let step = |text: &str| progress.send_modify(|progress| text.clone_into(&mut progress.activity));
    let mode = spec.plan.mode;
    let target = &spec.plan.target.clone();
    // A node that cannot read the repository learns nothing about the backup.
    let stanza = input.stanza(repository).await.map_err(Failure::transient)?;
    let mut catalog = repository.catalog(&stanza, spec.attempt.source).await?;
    step("searching the archived WAL for the target");
    require_one_timeline(repository, &stanza, &catalog, &spec.plan, input).await?;
    if let Some(newest) = catalog
        .backups
        .last()
        .filter(|newest| newest.is_damaged && mode == RestoreMode::Test)
    {
        return Err(permanent!(
            "the files of backup {} are damaged in the repository",
            newest.label
        ));
    }
    let located = match repository.locate(&stanza, &catalog, target).await {
        Err(why) if catalog.backups.is_empty() => return Err(Failure::transient(why)),
        located => located?,
    };
    let mut backup = located.backup;
    spec.plan.target = located.target;
    match mode {
        RestoreMode::InPlace => {
            step("stopping the standby");
            let released = async {
                while !copy.on_disk(CopyDir::is_lent).await? {
                    sleep(SPACE_INTERVAL).await;
                }
                Ok::<_, Failure>(())
            };
            tokio::time::timeout(STANDBY_STOP_TIMEOUT, released)
                .await
                .map_err(|_| {
                    transient!("the standby has not given up its data directory. Hint: see its log")
                })??;
        }
        _ if mode.replaces_data() && copy.on_disk(CopyDir::has_data).await? => {}
        _ => {
            if mode == RestoreMode::Test {
                backup.check()?;
            }
            copy.on_disk(CopyDir::remove).await?;
            // Recovery holds a few segments at least.
            let is_spread = mode.replaces_data() && !input.tablespaces().await?.is_empty();
            require_space(
                copy,
                if is_spread {
                    0
                } else {
                    backup.size + 4 * catalog.segment
                },
            )
            .await?;
        }
    }
    loop {
        step(&format!(
            "restoring backup {} ({})",
            backup.label,
            size(backup.size)
        ));
        match copy.restore(&backup.label, mode).await {
            Ok(()) => break,
            Err(why) if mode == RestoreMode::Test => return Err(why),
            Err(why) => {
                if why.is_permanent() {
                    report_damage(progress, [backup.label.clone()]);
                }
                backup = catalog.instead_of(&backup, &spec.plan.target, why)?;
            }
        }
    }
    let end = match &spec.plan.target {
        RecoveryTarget::End(at) if *at > Lsn(0) => catalog.floor(*at),
        // The last record of a timeline that a failover has ended may be incomplete.
        RecoveryTarget::End(_) => Lsn(catalog.end().0.saturating_sub(catalog.segment) + 1),
        _ => Lsn(0),
    };
    Ok((backup.label.clone(), end, catalog.unreachable(target, &backup)))
}

/// The cluster's history does not show the restores from before it was created; only the WAL shows them.
async fn require_one_timeline(
    repository: &Repository,
    stanza: &Stanza,
    catalog: &Catalog,
    plan: &RestorePlan,
    input: &Input,
) -> Result<(), Failure> {
    let mut foreign = catalog.abandoned();
    foreign.retain(|timeline| Some(*timeline) < input.state.first && plan.timeline.is_none());
    let (RecoveryTarget::Time(us), false) = (&plan.target, foreign.is_empty()) else {
        return Ok(());
    };
    let mut choices = repository
        .timelines_at(stanza, &repository.histories(stanza).await?, *us)
        .await?;
    choices.retain(|(timeline, _)| foreign.contains(timeline));
    if choices.is_empty() {
        return Ok(());
    }
    let own = format!("timeline {} (the history of this cluster)", catalog.timeline);
    let choices = Vec::from_iter(choices.into_iter().map(|(_, text)| text).chain([own]));
    Err(ambiguous(&plan.target, &choices, "select one with --timeline"))
}

/// Reports a copy for as long as its server runs.
async fn serve(copy: &BackupCopy, description: RestoredCopy, progress: &Progress) -> Result<(), Failure> {
    progress.send_replace(MemberProgress {
        activity: "the copy is running".to_owned(),
        copy: Some(description),
        read_back: progress.latest().read_back,
        ..MemberProgress::default()
    });
    copy.idle().await
}

/// Checks that `bytes` more leave the member's own server a tenth of each file system, or 10 GB.
async fn require_space(copy: &BackupCopy, bytes: u64) -> Result<(), Failure> {
    let [volumes, _] = copy.on_disk(|dir| Ok(disk::usage(&dir.parts()?))).await??;
    for (dir, usage) in volumes {
        let reserve = (usage.limit / 10).min(10 << 30);
        if usage.free() < bytes.saturating_add(reserve) {
            return Err(transient!(
                "not enough space for {dir}: {} is free, but at least {} is required, including a \
                 reserve of {}. Hint: free disk space. For a test or side copy, set backup.copy_dir. To \
                 restore the cluster, --in-place overwrites a standby instead",
                size(usage.free()),
                size(bytes.saturating_add(reserve)),
                size(reserve)
            ));
        }
    }
    Ok(())
}

/// Removes the copies of restores that have ended while this node was unreachable.
#[derive(Default)]
pub(super) struct ObsoleteCopies {
    has_failed: bool,
}

impl Check for ObsoleteCopies {
    type Input = Input;
    type Value = ();
    const SUBJECT: &str = "obsolete copies";
    const DEADLINE_MS: u64 = 900_000;
    const DELAY_MS: u64 = 10_000;

    fn pause_ms(&self) -> u64 {
        if self.has_failed {
            60 * Self::DELAY_MS
        } else {
            Self::DELAY_MS
        }
    }

    async fn run(&mut self, input: &Arc<Input>) -> Result<(), Failure> {
        let repository = input.repository()?;
        let input = input.clone();
        let removed = repository
            .remove_copies(move |id| id.is_obsolete(&input.state, &input.config.name))
            .await;
        self.has_failed = removed.is_err();
        Ok(removed.inspect_err(|why| tracing::warn!("could not remove the copy of a restore: {why}"))?)
    }
}
