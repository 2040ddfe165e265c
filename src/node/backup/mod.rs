//! The task that takes backups and restores copies. It runs beside the node loop, which never waits for it, and leaves the decisions to
//! `procedure::backup`.

mod jobs;
mod survey;

use super::periodic::Periodic;
use super::postgres_ops::PostgresOps;
use matriarch_base::task::OwnedTask;
use matriarch_core::cluster::{
    Failure, MemberProgress, NodeRequest, Report, RepositoryStatus, RequestResult, ResultCode, Revision,
    State, refusal, transient,
};
use matriarch_core::config::{Config, Effective};
use matriarch_core::node::Observation;
use matriarch_core::procedure::backup::duty::{self, Job};
use matriarch_core::procedure::backup::stanza::{self, Verdict};
use matriarch_core::procedure::restore::find::{FIND_TIMEOUT, Finding, Search};
use matriarch_postgres::{Repository, Stanza};
use matriarch_watch::Latest;
use std::collections::BTreeMap;
use std::sync::Arc;
use tokio::runtime::Handle;
use tokio::sync::watch;

/// What the tasks need from the node loop.
#[derive(Clone)]
struct Input {
    ops: PostgresOps,
    config: Arc<Config>,
    effective: Arc<Effective>,
    state: Arc<State>,
    report: Arc<Report>,
    /// Changes when the local server reloads its configuration.
    generation: String,
    /// Whether the local server runs with the cluster's data.
    is_running: bool,
    /// Whether the cluster must not write to the repository.
    is_suspended: bool,
    /// The repository in which the primary has found the stanza.
    primary_repository: Option<Arc<RepositoryStatus>>,
}

/// The handle of the survey and of the jobs.
pub(super) struct BackupTask {
    runtime: Handle,
    survey: Periodic<survey::Survey>,
    cleanup: Periodic<jobs::ObsoleteCopies>,
    jobs: BTreeMap<Revision, (Job, watch::Receiver<MemberProgress>, OwnedTask)>,
    /// The settings with which each copy was made. It is removed with them, even if the node file has changed.
    copies: BTreeMap<Revision, Repository>,
    /// Whether this node has applied what the Raft leader had applied when it first answered.
    caught_up: bool,
}

impl BackupTask {
    pub(super) fn start(runtime: &Handle) -> Self {
        Self {
            runtime: runtime.clone(),
            survey: Periodic::start(runtime, Default::default()),
            cleanup: Periodic::start(runtime, Default::default()),
            jobs: BTreeMap::new(),
            copies: BTreeMap::new(),
            caught_up: false,
        }
    }

    /// Passes on what the node loop has observed and reported, and starts and ends jobs.
    pub(super) fn update(
        &mut self,
        ops: Option<&PostgresOps>,
        observed: &Observation,
        report: &Arc<Report>,
        generation: String,
    ) {
        let state = &observed.state;
        let me = &observed.config.name;
        // A state from before the last entries could request a copy that is already in production.
        self.caught_up |= observed.answer.at > matriarch_core::cluster::Moment(0)
            && state.revision >= observed.answer.revision;
        let wanted = state
            .running()
            .filter(|_| self.caught_up)
            .filter_map(|procedure| Some((procedure.id, duty::job(state, procedure, me, report.serves)?)));
        let wanted: BTreeMap<_, _> = wanted.collect();
        self.jobs.retain(|id, (job, ..)| wanted.get(id) == Some(job));
        let Some(ops) = ops.filter(|_| backup_config(&observed.config).is_some() || !wanted.is_empty())
        else {
            self.survey.update(None, observed.now);
            self.cleanup.update(None, observed.now);
            return;
        };
        let primary = observed.answer.digest.iter().find(|aged| aged.report.serves);
        let next = Input {
            ops: ops.clone(),
            config: observed.config.clone(),
            effective: observed.effective.clone(),
            state: state.clone(),
            report: report.clone(),
            generation,
            is_suspended: backup_config(&observed.config)
                .is_some_and(|config| config.is_suspended(&observed.settings)),
            is_running: observed
                .probe()
                .is_some_and(|probe| probe.system_id.is_some() && probe.system_id == state.system_id),
            primary_repository: primary
                .and_then(|aged| aged.report.monitoring.repository.clone())
                .filter(|status| status.read_ms.is_some()),
        };
        self.copies.retain(|id, _| wanted.contains_key(id));
        for (id, job) in wanted {
            self.jobs.entry(id).or_insert_with(|| {
                let (publish, progress) = watch::channel(MemberProgress::default());
                let repository = self
                    .copies
                    .get(&id)
                    .cloned()
                    .map_or_else(|| next.repository(), Ok);
                if let (Job::Copy(..), Ok(repository)) = (&job, &repository) {
                    self.copies.insert(id, repository.clone());
                }
                (
                    job.clone(),
                    progress,
                    OwnedTask::from(self.runtime.spawn(jobs::run(
                        id,
                        job,
                        repository,
                        next.clone(),
                        publish,
                    ))),
                )
            });
        }
        let input = Some(Arc::new(next));
        self.survey.update(input.clone(), observed.now);
        self.cleanup.update(input, observed.now);
    }

    /// The progress of the jobs that are still current in this state.
    pub(super) fn progress(&self, state: &State, config: &Config) -> Vec<(Revision, MemberProgress)> {
        let current = state.running().filter_map(|procedure| {
            let (job, progress, _) = self.jobs.get(&procedure.id)?;
            (duty::job(state, procedure, &config.name, true).as_ref() == Some(job))
                .then(|| (procedure.id, progress.latest()))
        });
        current.collect()
    }

    /// What is known about the configured repository.
    pub(super) fn status(&self, config: &Config) -> Option<Arc<RepositoryStatus>> {
        let config = backup_config(config)?;
        let unread = || RepositoryStatus {
            error: self.survey.error().map(ToString::to_string),
            ..survey::unread(config)
        };
        Some(self.survey.value().cloned().unwrap_or_else(|| Arc::new(unread())))
    }

    /// Answers `NodeRequest::ListBackups` or `NodeRequest::FindLosses` with a JSON array.
    pub(super) fn answer(&self, request: NodeRequest) -> impl Future<Output = RequestResult> + use<> {
        let input = self.survey.input();
        async move {
            let listing = async {
                let input = input.ok_or_else(not_configured)?;
                let repository = input.repository()?;
                let stanza = input.stanza(&repository).await?;
                match request {
                    NodeRequest::FindLosses { since_us, min_rows } => {
                        serde_json::to_string(&input.find(&repository, &stanza, since_us, min_rows).await?)
                    }
                    _ => serde_json::to_string(
                        &stanza
                            .backups
                            .iter()
                            .map(|(backup, _)| backup)
                            .collect::<Vec<_>>(),
                    ),
                }
                .map_err(Failure::permanent)
            };
            match tokio::time::timeout(FIND_TIMEOUT, Box::pin(listing)).await {
                Ok(Ok(text)) => RequestResult::json(ResultCode::Done, text),
                Ok(Err(why)) => refusal!("{why}").into(),
                Err(_) => {
                    refusal!("the search has timed out. Hint: choose a shorter period with --since").into()
                }
            }
        }
    }
}

fn backup_config(config: &Config) -> Option<&matriarch_core::config::BackupConfig> {
    config.postgresql.as_ref()?.backup.as_ref()
}

fn not_configured() -> Failure {
    transient!(
        "backups are not configured on this node. Hint: set backup.repository in every node file, and \
         run `matriarch reload`"
    )
}

impl Input {
    /// Whether nothing has changed after which the repository is read again at once.
    fn is_like(&self, other: &Self) -> bool {
        let summary = |input: &Self| {
            let primary = input
                .primary_repository
                .as_ref()
                .map(|status| status.last.clone());
            (
                input.report.serves,
                input.is_running,
                input.state.epoch,
                input
                    .state
                    .procedures
                    .iter()
                    .filter(|procedure| procedure.outcome.is_some())
                    .map(|procedure| procedure.id)
                    .next_back(),
                primary.filter(|_| !input.report.serves),
            )
        };
        Arc::ptr_eq(&self.config, &other.config)
            && self.generation == other.generation
            && self.state.config == other.state.config
            && summary(self) == summary(other)
    }

    fn repository(&self) -> Result<Repository, Failure> {
        Ok(Repository::new(
            &self.ops.postgres,
            backup_config(&self.config).ok_or_else(not_configured)?,
        ))
    }

    /// The stanza of this cluster, which the primary creates or upgrades if necessary.
    async fn stanza(&self, repository: &Repository) -> Result<Stanza, Failure> {
        repository.configure().await?;
        repository.check_version().await?;
        let config = repository.config();
        let state = &self.state;
        let name = config.identity();
        let primary = self
            .primary_repository
            .as_ref()
            .filter(|status| !self.report.serves && status.repository == name);
        let found = repository.stanza().await?;
        let summary = found.as_ref().map(|stanza| {
            (
                stanza.system_id,
                stanza.backups.last().map(|(backup, _)| backup.stop_ms),
            )
        });
        let is_upgrade = match (
            stanza::evaluate(
                &name,
                summary,
                state,
                self.report.serves,
                primary.map(|status| &**status),
            )?,
            found,
        ) {
            (Verdict::Use, Some(stanza)) => return Ok(stanza),
            (verdict, _) => verdict == Verdict::Upgrade,
        };
        repository.create_stanza(is_upgrade).await?;
        let stanza = repository
            .stanza()
            .await?
            .filter(|stanza| Some(stanza.system_id) == state.system_id);
        stanza.ok_or_else(|| transient!("could not create {name}"))
    }

    /// Searches the archived WAL. The primary first archives its current WAL.
    async fn find(
        &self,
        repository: &Repository,
        stanza: &Stanza,
        since_us: i64,
        min_rows: u64,
    ) -> Result<Vec<Finding>, Failure> {
        if !self.report.serves || self.is_suspended {
            return Err(transient!(
                "the search requires a primary that archives its WAL. Hint: see `matriarch status`"
            ));
        }
        let archived = repository.archive_now(&self.ops.session, stanza, "matriarch_find");
        tokio::time::timeout(std::time::Duration::from_secs(60), archived)
            .await
            .map_err(|_| {
                transient!("the current WAL was not archived in time. Hint: see `matriarch status`")
            })??;
        let catalog = repository
            .catalog(stanza, self.state.timeline().unwrap_or_default())
            .await?;
        let mut search = Search::new(self.ops.session.relation_names().await?, since_us, min_rows);
        repository
            .search(
                stanza,
                &catalog,
                u64::try_from(since_us / 1_000_000).unwrap_or(0),
                &mut search,
            )
            .await?;
        Ok(search.findings.into())
    }

    /// The OIDs of the tablespaces.
    async fn tablespaces(&self) -> Result<std::collections::BTreeSet<u32>, Failure> {
        let dir = self.ops.postgres.setup().data_dir.clone();
        let all = tokio::task::spawn_blocking(move || matriarch_postgres::tablespaces(&dir))
            .await
            .map_err(Failure::transient)?;
        Ok(all
            .into_iter()
            .filter_map(|(oid, _)| oid.to_string().parse().ok())
            .collect())
    }
}
