//! The task that takes backups and restores copies. It runs beside the node loop, which never waits for it, and runs the jobs that
//! `Core::jobs` names.

mod jobs;
mod survey;

use super::periodic::Periodic;
use super::postgres_ops::PostgresOps;
use matriarch_base::task::OwnedTask;
use matriarch_core::cluster::{
    Failure, MemberProgress, NodeRequest, Repo, Report, RepositoryStatus, RequestResult, ResultCode,
    Revision, Settings, State, refusal, transient,
};
use matriarch_core::config::{Config, Effective};
use matriarch_core::node::{Jobs, Observation};
use matriarch_core::procedure::backup::catalog::BackupInfo;
use matriarch_core::procedure::backup::duty::{self, Job};
use matriarch_core::procedure::backup::stanza::{self, Verdict};
use matriarch_core::procedure::restore::find::{FIND_TIMEOUT, Filter, Finding, Search};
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
    settings: Arc<Settings>,
    effective: Arc<Effective>,
    state: Arc<State>,
    report: Arc<Report>,
    /// Changes when the local server reloads its configuration.
    generation: String,
    /// Whether the local server runs with the cluster's data.
    is_running: bool,
    /// Whether the cluster must not write to the repository.
    is_suspended: bool,
    /// Whether it was created from a backup, and an operator has yet to confirm that it is the production cluster.
    is_new: bool,
    /// The repository that the task is about.
    repo: Repo,
    /// The repositories in which the primary has found the stanza.
    primary_repositories: Vec<Arc<RepositoryStatus>>,
}

/// The handle of the survey and of the jobs.
pub(super) struct BackupTask {
    runtime: Handle,
    surveys: [(Repo, Periodic<survey::Survey>); 2],
    /// The repository that the dynamic configuration has detached.
    detached: Option<Repo>,
    cleanup: Periodic<jobs::ObsoleteCopies>,
    jobs: BTreeMap<Revision, (Job, watch::Receiver<MemberProgress>, OwnedTask)>,
    /// The settings with which each copy was made. It is removed with them, even if the node file has changed.
    copies: BTreeMap<Revision, Repository>,
}

impl BackupTask {
    pub(super) fn start(runtime: &Handle) -> Self {
        Self {
            runtime: runtime.clone(),
            surveys: Repo::ALL.map(|repo| (repo, Periodic::start(runtime, Default::default()))),
            detached: None,
            cleanup: Periodic::start(runtime, Default::default()),
            jobs: BTreeMap::new(),
            copies: BTreeMap::new(),
        }
    }

    /// Passes on what the node loop has observed and reported, and runs the jobs that it wants.
    pub(super) fn update(
        &mut self,
        ops: Option<&PostgresOps>,
        observed: &Observation,
        report: &Arc<Report>,
        generation: String,
        wanted: Jobs,
    ) {
        let state = &observed.state;
        self.jobs
            .retain(|id, (job, ..)| wanted.get(id).is_some_and(|(wanted, _)| wanted == job));
        self.detached = observed.settings.postgresql.shared.detached_repo;
        let has_work = backup_config(&observed.config).is_some() || !wanted.is_empty();
        let (Some(ops), true) = (ops, has_work) else {
            for (_, survey) in &mut self.surveys {
                survey.update(None, observed.now);
            }
            self.cleanup.update(None, observed.now);
            return;
        };
        let primary = observed.answer.digest.iter().find(|aged| aged.report.serves);
        let next = Input {
            ops: ops.clone(),
            config: observed.config.clone(),
            settings: observed.settings.clone(),
            effective: observed.effective.clone(),
            state: state.clone(),
            report: report.clone(),
            generation,
            is_suspended: backup_config(&observed.config)
                .is_some_and(|config| config.is_suspended(&observed.settings)),
            is_running: observed
                .probe()
                .is_some_and(|probe| probe.system_id.is_some() && probe.system_id == state.system_id),
            is_new: observed.settings.backup_suspended.is_some() && !observed.settings.is_detached(),
            repo: Repo::First,
            primary_repositories: primary
                .into_iter()
                .flat_map(|aged| aged.report.monitoring.repositories())
                .filter(|status| status.read_ms.is_some())
                .cloned()
                .collect(),
        };
        self.copies.retain(|id, _| wanted.contains_key(id));
        for (id, (job, repo)) in wanted {
            self.jobs.entry(id).or_insert_with(|| {
                let next = Input { repo, ..next.clone() };
                let (publish, progress) = watch::channel(MemberProgress::default());
                let repository = self
                    .copies
                    .get(&id)
                    .map(|made| made.select(repo, state.backups_in(repo).read_back.damaged))
                    .map_or_else(|| next.repository(), Ok);
                if let (Job::Copy(..), Ok(repository)) = (&job, &repository) {
                    self.copies.insert(id, repository.clone());
                }
                (
                    job.clone(),
                    progress,
                    OwnedTask::from(self.runtime.spawn(jobs::run(id, job, repository, next, publish))),
                )
            });
        }
        let attached = backup_config(&observed.config).map(|config| config.attached(self.detached));
        for (repo, survey) in &mut self.surveys {
            let is_used = attached.as_ref().is_some_and(|all| all.contains(repo));
            survey.update(
                is_used.then(|| {
                    Arc::new(Input {
                        repo: *repo,
                        ..next.clone()
                    })
                }),
                observed.now,
            );
        }
        self.cleanup.update(Some(Arc::new(next)), observed.now);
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

    /// What is known about the repositories that are configured and not detached.
    pub(super) fn statuses(&self, config: &Config) -> Vec<Arc<RepositoryStatus>> {
        let Some(config) = backup_config(config) else {
            return Vec::new();
        };
        let attached = config.attached(self.detached);
        let status = |(repo, survey): &(Repo, Periodic<survey::Survey>)| {
            let unread = || RepositoryStatus {
                error: survey.error().map(ToString::to_string),
                ..survey::unread(config, *repo)
            };
            survey.value().cloned().unwrap_or_else(|| Arc::new(unread()))
        };
        self.surveys
            .iter()
            .filter(|(repo, _)| attached.contains(repo))
            .map(status)
            .collect()
    }

    /// Answers a request for the list of backups, or `NodeRequest::FindLosses`, with a JSON array.
    pub(super) fn answer(&self, request: NodeRequest) -> impl Future<Output = RequestResult> + use<> {
        let named = match request {
            NodeRequest::ListBackupsIn(repo) => Some(repo),
            _ => None,
        };
        let surveys = self
            .surveys
            .iter()
            .filter(|(repo, _)| named.is_none_or(|named| named == *repo));
        let inputs = surveys.filter_map(|(_, survey)| Some((survey.error().is_some(), survey.input()?)));
        let input = inputs.min_by_key(|(is_unusable, _)| *is_unusable);
        async move {
            let listing = async {
                let (_, input) = input.ok_or_else(|| named.map_or_else(not_configured, not_attached))?;
                let repository = input.repository()?;
                let stanza = input.stanza(&repository).await?;
                match request {
                    NodeRequest::FindLosses {
                        since_us,
                        min_rows,
                        until_us,
                        name,
                    } => {
                        let filter = Filter {
                            since_us,
                            until_us,
                            min_rows,
                            name,
                        };
                        serde_json::to_string(&input.find(&repository, &stanza, filter).await?)
                    }
                    _ => {
                        let timeline = input.state.timeline().unwrap_or_default();
                        let catalog = repository.catalog(&stanza, timeline).await?;
                        let backups = stanza.backups.iter().map(|(backup, _)| BackupInfo {
                            lacks_wal: catalog.lacks_wal_of(backup),
                            ..backup.clone()
                        });
                        serde_json::to_string(&Vec::from_iter(backups))
                    }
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

fn not_attached(repo: Repo) -> Failure {
    transient!("{repo} is detached, or is not configured on this node. Hint: see `matriarch status`")
}

impl Input {
    /// What the primary has read from the repository.
    fn primary_repository(&self) -> Option<&Arc<RepositoryStatus>> {
        self.primary_repositories
            .iter()
            .find(|status| status.repo == self.repo)
    }

    /// Whether nothing has changed after which the repository is read again at once.
    fn is_like(&self, other: &Self) -> bool {
        let summary = |input: &Self| {
            let primary = input.primary_repository().map(|status| status.last.clone());
            (
                input.report.serves,
                input.is_running,
                input.state.epoch,
                input.state.backups_in(input.repo).read_back.damaged,
                input
                    .state
                    .procedures
                    .iter()
                    .filter(|procedure| procedure.outcome.is_some())
                    .map(|procedure| procedure.id)
                    .next_back(),
                if input.report.serves { None } else { primary },
            )
        };
        Arc::ptr_eq(&self.config, &other.config)
            && self.generation == other.generation
            && self.state.config == other.state.config
            && summary(self) == summary(other)
    }

    fn repository(&self) -> Result<Repository, Failure> {
        let config = backup_config(&self.config).ok_or_else(not_configured)?;
        let first = Repository::new(&self.ops.postgres, config, self.ops.settings.shared.detached_repo);
        Ok(first.select(self.repo, self.state.backups_in(self.repo).read_back.damaged))
    }

    /// The stanza of this cluster, which the primary creates or upgrades if necessary.
    async fn stanza(&self, repository: &Repository) -> Result<Stanza, Failure> {
        // A copy keeps the settings with which it was made, but PostgreSQL reads the same file.
        let current = self.repository().unwrap_or_else(|_| repository.clone());
        current.configure().await?;
        if !current.attached().contains(&self.repo) {
            return Err(not_attached(self.repo));
        }
        repository
            .check_version(self.ops.postgres.version().major)
            .await?;
        let state = &self.state;
        let name = repository.identity();
        let primary = self
            .primary_repository()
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
        filter: Filter,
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
        let since_us = filter.since_us;
        let mut search = Search::new(
            self.ops.session.relation_names().await?,
            filter,
            self.ops.postgres.version().major,
        );
        repository.search(&catalog, since_us, &mut search).await?;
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
