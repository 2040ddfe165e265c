//! The task that keeps the WAL archive complete. It runs beside the node loop, which never waits for it, and leaves every
//! decision to [`ArchiveKeeper`].

use super::postgres_ops::PostgresOps;
use matriarch_base::clock;
use matriarch_base::task::OwnedTask;
use matriarch_core::cluster::{AgedReport, ArchiveReport, Endpoint, Lsn, MemberName, Report, State};
use matriarch_core::decide::archive::{ArchiveKeeper, Store};
use matriarch_core::decide::view;
use matriarch_core::node::Observation;
use matriarch_postgres::{Archiver, PostgresError};
use matriarch_watch::{Awaited, Latest};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use tokio::runtime::Handle;
use tokio::sync::watch;

/// Pause between two rounds.
const PAUSE: Duration = Duration::from_secs(1);
/// The file in the Raft directory that holds the last report. Without it, more files are checked after a promotion.
const FILE: &str = "archive.json";

/// What a round works with.
#[derive(Clone)]
struct Input {
    ops: PostgresOps,
    postmaster: i32,
    state: Arc<State>,
    report: Arc<Report>,
    digest: Arc<Vec<AgedReport>>,
}

/// What the task has found out.
#[derive(Clone, Default)]
pub(super) struct ArchiveStatus {
    /// `None` while `archive_mode` is off.
    pub(super) report: Option<ArchiveReport>,
    pub(super) warnings: Vec<String>,
}

/// The handle of the task; dropping it ends the task.
pub(super) struct ArchiveTask {
    input: watch::Sender<Option<Input>>,
    status: watch::Receiver<ArchiveStatus>,
    _task: OwnedTask,
}

impl ArchiveTask {
    /// Starts the task; `dir` is the Raft directory.
    pub(super) fn start(runtime: &Handle, dir: &Path) -> Self {
        let (input, inputs) = watch::channel(None);
        let (publish, status) = watch::channel(ArchiveStatus::default());
        let task = runtime.spawn(run(inputs, publish, dir.join(FILE).into()));
        Self {
            input,
            status,
            _task: task.into(),
        }
    }

    /// Passes on what the node loop has seen and reported. The task works only on a running server of this cluster.
    pub(super) fn show(&self, ops: Option<&PostgresOps>, seen: &Observation, report: &Arc<Report>) {
        let is_ours = seen
            .probe()
            .is_some_and(|probe| probe.system_id.is_some() && probe.system_id == seen.state.system_id);
        let running = ops.zip(seen.guard.postmaster).filter(|_| is_ours);
        self.input.send_if_modified(|input| {
            let before = input.as_ref().map(|input| input.postmaster);
            *input = running.map(|(ops, postmaster)| Input {
                ops: ops.clone(),
                postmaster,
                state: seen.state.clone(),
                report: report.clone(),
                digest: seen.answer.digest.clone(),
            });
            before != running.map(|(_, postmaster)| postmaster)
        });
    }

    /// The result of the last round.
    pub(super) fn status(&self) -> ArchiveStatus {
        self.status.latest()
    }
}

async fn run(
    mut inputs: watch::Receiver<Option<Input>>,
    publish: watch::Sender<ArchiveStatus>,
    file: Arc<Path>,
) {
    let path = file.clone();
    let saved = tokio::task::spawn_blocking(move || serde_json::from_slice(&std::fs::read(path).ok()?).ok());
    let mut keeper = ArchiveKeeper::new(saved.await.ok().flatten().unwrap_or_default());
    loop {
        let (Some(first), current) = (inputs.latest_and_update(), inputs.clone()) else {
            publish.send_modify(|status| status.warnings.clear());
            match inputs.changed().await {
                Ok(()) => continue,
                Err(_) => return,
            }
        };
        let archiver = Archiver::new(first.ops.postgres.clone(), first.ops.session.clone());
        // A round is cancelled when its server ends: the data directory may be rewound or replaced next.
        tokio::select! {
            () = rounds(&mut keeper, archiver, &current, &publish, &file) => {}
            changed = inputs.changed() => if changed.is_err() { return },
        }
    }
}

/// Works on one postmaster; never returns.
async fn rounds(
    keeper: &mut ArchiveKeeper,
    mut archiver: Archiver,
    inputs: &watch::Receiver<Option<Input>>,
    publish: &watch::Sender<ArchiveStatus>,
    file: &Arc<Path>,
) {
    let (mut archives, mut failures) = (true, 0_u32);
    loop {
        tokio::time::sleep(PAUSE).await;
        let Some(input) = inputs.latest() else { continue };
        let before = publish.latest();
        // `archive_mode` changes only with a restart.
        let outcome = match archiver.is_on {
            true => round(keeper, &mut archiver, &input).await,
            false if input.report.serves => archiver.hold(false).await.map(|()| None),
            false => continue,
        };
        archives = outcome.as_ref().map_or(archives, Option::is_some);
        failures = if outcome.is_ok() {
            0
        } else {
            failures.saturating_add(1)
        };
        let warnings = match outcome {
            Ok(Some(warnings)) => warnings,
            Ok(None) => {
                *keeper = ArchiveKeeper::default();
                Vec::new()
            }
            // The server is stopping.
            Err(PostgresError::Unreachable { .. }) => before.warnings.clone(),
            Err(why) if failures > 2 && archives => {
                vec![format!("could not keep the WAL archive complete: {why}")]
            }
            Err(_) => before.warnings.clone(),
        };
        for warning in warnings
            .iter()
            .filter(|warning| !before.warnings.contains(warning))
        {
            tracing::warn!("{warning}");
        }
        let report = archives.then(|| keeper.report());
        publish.send_replace(ArchiveStatus { report, warnings });
        if report != before.report {
            let file = file.clone();
            if let Ok(Err(why)) = tokio::task::spawn_blocking(move || save(&file, report)).await {
                tracing::debug!("could not write {FILE}: {why}");
            }
        }
    }
}

/// Not synchronized to disk: an older report, or none, only causes more lookups.
fn save(file: &Path, report: Option<ArchiveReport>) -> std::io::Result<()> {
    let fresh = file.with_extension("new");
    std::fs::write(&fresh, serde_json::to_vec(&report)?)?;
    std::fs::rename(&fresh, file)
}

/// One round; returns the warnings, or `None` if WAL is not archived.
async fn round(
    keeper: &mut ArchiveKeeper,
    archiver: &mut Archiver,
    input: &Input,
) -> Result<Option<Vec<String>>, PostgresError> {
    let (state, me) = (&input.state, input.report.member());
    let probe = input.ops.session.probe().await?;
    let Some(position) = probe.timeline.zip(probe.location.or(probe.replayed)) else {
        return Ok(Some(Vec::new()));
    };
    let Some((server, retention)) = archiver.observe(position, peers(input, me)).await? else {
        if input.report.serves {
            archiver.hold(false).await?;
        }
        return Ok(None);
    };
    let reports = input.digest.iter().filter_map(|seen| seen.report.archive);
    keeper.hear(probe.system_id.unwrap_or_default(), reports);
    let is_holder = state.primacy.holder() == Some(me);
    let leads = is_holder && state.is_confirmed() && state.timeline() == probe.timeline;
    if probe.in_recovery {
        keeper.follow(state.primacy.is_standby());
    }
    let retained = archiver
        .retain(retention, keeper.retain_from(&server, retention.limit))
        .await;
    let mut warnings = Vec::new();
    if leads && !probe.in_recovery {
        let promoted = state
            .timelines
            .last()
            .is_some_and(|last| last.timeline == server.timeline);
        keeper
            .complete(archiver, server.clone(), promoted, clock::now())
            .await?;
        // The first segment holds the last commits of the former primary.
        if promoted && input.report.serves && server.floor(server.position) == server.first_segment() {
            archiver.switch_segment().await?;
        }
        keeper.survey(archiver, &server, clock::now()).await?;
        warnings = keeper.warnings(&server, retention.limit);
        // With a repository, the next backup is taken by itself.
        if input.ops.settings.section.backup.is_none() {
            warnings.extend(keeper.lacks_backup(&server, state.version_changed));
        }
    } else if leads && state.primacy.is_standby() {
        keeper.survey(archiver, &server, clock::now()).await?;
    }
    // A hold that pg_rewind has copied, or that is left from a collision. The primary archives what is queued here.
    if server.is_held
        && probe.in_recovery
        && !is_holder
        && state.is_confirmed()
        && input
            .report
            .postgres
            .as_ref()
            .is_some_and(|own| own.is_streaming())
    {
        for file in &server.queue {
            archiver.dequeue(file).await?;
        }
        archiver.hold(false).await?;
    }
    warnings.extend(
        retained
            .err()
            .map(|why| format!("could not retain WAL for the archive: {why}")),
    );
    Ok(Some(warnings))
}

/// The standbys that stream from the present primary, each with the end of its replayed WAL.
fn peers(input: &Input, me: &MemberName) -> Vec<(Endpoint, Lsn)> {
    let reports = input.digest.iter().map(|seen| &seen.report);
    let streaming =
        reports.filter(|report| report.member() != me && view::streams(report, input.state.epoch));
    streaming
        .filter_map(|report| {
            report
                .info
                .postgres
                .clone()
                .zip(report.postgres.as_ref()?.replayed)
        })
        .collect()
}
