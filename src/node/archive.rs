//! The task that keeps the WAL archive complete. It runs beside the node loop, which never waits for it, and leaves every
//! decision to [`ArchiveKeeper`].

use super::periodic::{Change, Check, Periodic};
use super::postgres_ops::PostgresOps;
use matriarch_base::clock;
use matriarch_core::cluster::{AgedReport, ArchiveReport, Endpoint, Failure, Lsn, MemberName, Report, State};
use matriarch_core::decide::archive::{ArchiveKeeper, Store};
use matriarch_core::decide::view;
use matriarch_core::node::Observation;
use matriarch_postgres::{Archiver, PostgresError};
use std::path::Path;
use std::sync::Arc;
use tokio::runtime::Handle;

/// Pause between two rounds, ms.
const PAUSE_MS: u64 = 1_000;
/// The file in the Raft directory that holds the last report. Without it, more files are checked after a promotion.
const FILE: &str = "archive.json";

/// What a round works with.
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
    rounds: Periodic<Rounds>,
    /// The last report, which remains valid while no server runs.
    report: Option<ArchiveReport>,
}

impl ArchiveTask {
    /// Starts the task; `dir` is the Raft directory.
    pub(super) fn start(runtime: &Handle, dir: &Path) -> Self {
        let rounds = Rounds {
            file: dir.join(FILE).into(),
            keeper: None,
            archiver: None,
            archives: true,
            failures: 0,
            status: ArchiveStatus::default(),
        };
        Self {
            rounds: Periodic::start(runtime, rounds),
            report: None,
        }
    }

    /// Passes on what the node loop has observed and reported. The task works only on a running server of this cluster.
    pub(super) fn update(&mut self, ops: Option<&PostgresOps>, observed: &Observation, report: &Arc<Report>) {
        let is_ours = observed
            .probe()
            .is_some_and(|probe| probe.system_id.is_some() && probe.system_id == observed.state.system_id);
        let running = if is_ours {
            ops.zip(observed.guard.postmaster)
        } else {
            None
        };
        let input = running.map(|(ops, postmaster)| Input {
            ops: ops.clone(),
            postmaster,
            state: observed.state.clone(),
            report: report.clone(),
            digest: observed.answer.digest.clone(),
        });
        self.rounds.update(input.map(Arc::new), observed.now);
        if let Some(status) = self.rounds.value() {
            self.report = status.report;
        }
    }

    /// The result of the last round.
    pub(super) fn status(&self) -> ArchiveStatus {
        self.rounds.value().cloned().unwrap_or_else(|| ArchiveStatus {
            report: self.report,
            warnings: Vec::from_iter(self.rounds.error().map(ToString::to_string)),
        })
    }
}

/// What is kept between two rounds.
struct Rounds {
    file: Arc<Path>,
    /// `None` until the file has been read.
    keeper: Option<ArchiveKeeper>,
    archiver: Option<Archiver>,
    /// The server is not known to have `archive_mode = off`.
    archives: bool,
    /// Consecutive rounds that have failed.
    failures: u32,
    status: ArchiveStatus,
}

impl Check for Rounds {
    type Input = Input;
    type Value = ArchiveStatus;
    const SUBJECT: &str = "the WAL archive";
    const DEADLINE_MS: u64 = 900_000;
    const DELAY_MS: u64 = PAUSE_MS;

    /// A round is canceled when its server ends: the data directory may be rewound or replaced next.
    fn compare(before: &Input, now: &Input) -> Change {
        Change::of_subject(before.postmaster, now.postmaster)
    }

    fn reset(&mut self) {
        self.archiver = None;
        self.archives = true;
        self.failures = 0;
        self.status.warnings.clear();
    }

    fn pause_ms(&self) -> u64 {
        PAUSE_MS
    }

    async fn run(&mut self, input: &Arc<Input>) -> Result<ArchiveStatus, Failure> {
        let keeper = match &mut self.keeper {
            Some(keeper) => keeper,
            empty => empty.insert(load(self.file.clone()).await),
        };
        let archiver = self
            .archiver
            .get_or_insert_with(|| Archiver::new(input.ops.postgres.clone(), input.ops.session.clone()));
        archiver.repositories = input
            .ops
            .repository()
            .map(|it| it.restore_commands())
            .unwrap_or_default();
        // `archive_mode` changes only with a restart.
        let outcome = if archiver.is_on {
            round(keeper, archiver, input).await
        } else if input.report.serves {
            archiver.hold(false).await.map(|()| None)
        } else {
            return Ok(self.status.clone());
        };
        let before = self.status.clone();
        self.archives = outcome.as_ref().map_or(self.archives, Option::is_some);
        self.failures = if outcome.is_ok() {
            0
        } else {
            self.failures.saturating_add(1)
        };
        let warnings = match outcome {
            Ok(Some(warnings)) => warnings,
            Ok(None) => {
                *keeper = ArchiveKeeper::default();
                Vec::new()
            }
            // The server is stopping.
            Err(PostgresError::Unreachable { .. }) => before.warnings.clone(),
            Err(why) if self.failures > 2 && self.archives => {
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
        let report = self.archives.then(|| keeper.report());
        self.status = ArchiveStatus { report, warnings };
        if report != before.report {
            let file = self.file.clone();
            if let Ok(Err(why)) = tokio::task::spawn_blocking(move || save(&file, report)).await {
                tracing::debug!("could not write {FILE}: {why}");
            }
        }
        Ok(self.status.clone())
    }
}

async fn load(file: Arc<Path>) -> ArchiveKeeper {
    let saved = tokio::task::spawn_blocking(move || serde_json::from_slice(&std::fs::read(file).ok()?).ok());
    ArchiveKeeper::new(saved.await.ok().flatten().unwrap_or_default())
}

/// Not synchronized to disk: an older report, or none, only causes more lookups.
fn save(file: &Path, report: Option<ArchiveReport>) -> std::io::Result<()> {
    let temporary = file.with_extension("new");
    std::fs::write(&temporary, serde_json::to_vec(&report)?)?;
    std::fs::rename(&temporary, file)
}

/// One round; returns the warnings, or `None` if WAL is not archived.
async fn round(
    keeper: &mut ArchiveKeeper,
    archiver: &mut Archiver,
    input: &Input,
) -> Result<Option<Vec<String>>, PostgresError> {
    let state = &input.state;
    let me = input.report.member();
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
    let reports = input.digest.iter().filter_map(|aged| aged.report.archive);
    keeper.receive(probe.system_id.unwrap_or_default(), reports);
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
    let reports = input.digest.iter().map(|aged| &aged.report);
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
