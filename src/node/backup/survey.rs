//! Reads the repository periodically for the health model. The primary also requests the backups and tests that are due.

use super::{Input, backup_config};
use crate::node::periodic::{Change, Check};
use matriarch_base::clock;
use matriarch_core::backoff::Backoff;
use matriarch_core::cluster::{
    ClusterRequest, Failure, Lsn, Repo, RepositorySpace, RepositoryStatus, ResultCode, WalFile, transient,
};
use matriarch_core::config::{BackupConfig, FormerParameters};
use matriarch_core::procedure::backup::catalog::Catalog;
use matriarch_core::procedure::backup::schedule::{Attempts, Situation, due, space_needed};
use matriarch_postgres::Repository;
use matriarch_watch::Latest;
use std::sync::Arc;

/// The pause between two readings on the primary, ms; a standby waits five times as long.
const PAUSE_MS: u64 = 60_000;
/// The pause while something is wrong or undecided.
const RETRY: Backoff = Backoff::new(2_000, PAUSE_MS);

/// What is kept between two readings.
#[derive(Default)]
pub(super) struct Survey {
    /// The input of the last reading, and its error.
    input: Option<Arc<Input>>,
    error: Option<Failure>,
    /// Consecutive readings with similar input that have failed or left something undecided.
    retries: u32,
    /// The missing segments of the last reading, after and before the newest backup. WAL is archived out of order after a failover, and
    /// can expire during a reading, so a gap counts when it is seen twice.
    gaps: [Option<String>; 2],
    /// Those of the last reading, which have been logged.
    bad_annotations: Vec<matriarch_postgres::BadAnnotation>,
    attempts: Attempts,
    /// How long the request that is due had to wait at the last reading, ms.
    wait_ms: u64,
    /// Whether the next reading is needed soon.
    is_pending: bool,
}

/// The status of a repository that has not been read.
pub(super) fn unread(config: &BackupConfig, repo: Repo) -> RepositoryStatus {
    RepositoryStatus {
        repository: config.identity(repo),
        repo,
        interval_ms: config.interval_ms,
        test_interval_ms: config.test_interval_ms,
        ..RepositoryStatus::default()
    }
}

impl Check for Survey {
    type Input = Input;
    type Value = Arc<RepositoryStatus>;
    const SUBJECT: &str = "the backup repository";
    const DEADLINE_MS: u64 = 600_000;

    fn compare(before: &Input, now: &Input) -> Change {
        if before.is_like(now) {
            Change::Irrelevant
        } else if backup_config(&before.config) == backup_config(&now.config) {
            Change::Urgent
        } else {
            Change::Subject
        }
    }

    fn reset(&mut self) {
        *self = Self::default();
    }

    fn pause_ms(&self) -> u64 {
        match self.retries.checked_sub(1) {
            Some(earlier) => RETRY.pause_ms(earlier),
            None if self.wait_ms > 0 => self.wait_ms.min(PAUSE_MS),
            None if self.input.as_ref().is_some_and(|input| input.report.serves) => PAUSE_MS,
            None => 5 * PAUSE_MS,
        }
    }

    async fn run(&mut self, input: &Arc<Input>) -> Result<Self::Value, Failure> {
        if self
            .input
            .replace(input.clone())
            .is_some_and(|before| !before.is_like(input))
        {
            self.retries = 0;
        }
        self.wait_ms = 0;
        let result = self.read(input, &input.repository()?).await;
        if let Err(why) = &result
            && self.error.as_ref() != Some(why)
            && input.report.serves
        {
            tracing::warn!(
                "the backup repository{} cannot be used: {why}",
                if input.repo == Repo::First { "" } else { " repo2" }
            );
        }
        self.error = result.as_ref().err().cloned();
        self.retries = if result.is_err() || self.is_pending {
            self.retries.saturating_add(1)
        } else {
            0
        };
        result.map(Arc::new)
    }
}

impl Survey {
    async fn read(&mut self, input: &Input, repository: &Repository) -> Result<RepositoryStatus, Failure> {
        let mut unread = unread(repository.config(), input.repo);
        repository.configure().await?;
        if input.is_running && input.is_new {
            unread.origin = repository.origin().await?;
            let missing = unread.origin.iter_mut().flat_map(|origin| &mut origin.missing);
            missing.for_each(|names| names.retain(|name| !input.effective.parameters.contains_key(name)));
        }
        self.is_pending = true;
        if !input.is_running || input.is_suspended {
            return Ok(unread);
        }
        let Some(timeline) = input.state.timeline() else {
            return Ok(unread);
        };
        let stanza = match input.stanza(repository).await {
            // The primary reports what concerns all members.
            Err(_) if !input.report.serves && input.primary_repository().is_none() => return Ok(unread),
            stanza => stanza?,
        };
        let server = input
            .report
            .monitoring
            .measurements
            .as_ref()
            .and_then(|all| all.server.as_ref());
        let Some(server) = server else { return Ok(unread) };
        match input.ops.session.archive_command().await? {
            command if command == repository.config().archive_command() => {}
            command if command == "(disabled)" => {
                return Err(transient!(
                    "archive_mode is off until PostgreSQL is restarted. Hint: run `matriarch restart \
                     --rolling --pending`"
                ));
            }
            _ => {
                return Err(transient!(
                    "PostgreSQL does not archive to the repository. Hint: remove archive_command and \
                     archive_library from the dynamic configuration and from ALTER SYSTEM"
                ));
            }
        }
        let Some(archiver) = &server.archiver else {
            return Ok(unread);
        };
        if input.report.serves {
            repository.supply().await;
        }
        let catalog = repository.catalog(&stanza, timeline).await?;
        let archived = match archiver
            .last
            .as_ref()
            .and_then(|name| WalFile::parse(name, catalog.segment))
        {
            Some(WalFile::Segment(of, Lsn(at))) if of == timeline => Lsn(at + catalog.segment),
            _ => Lsn(0),
        };
        let gaps = [
            catalog.gap(archived.max(catalog.end())),
            catalog.earlier_gap(input.state.first),
        ];
        let before = std::mem::replace(&mut self.gaps, gaps.clone());
        self.is_pending = gaps[0].is_some() || (gaps[1].is_some() && gaps != before);
        let [gap, earlier_gap] = gaps.map(|gap| Some(gap).filter(|gap| before.contains(gap)).flatten());
        if input.report.serves {
            let before = std::mem::replace(&mut self.bad_annotations, stanza.bad_annotations());
            for why in self.bad_annotations.iter().filter(|why| !before.contains(why)) {
                tracing::warn!("{why}");
            }
            let newest = catalog
                .backups
                .last()
                .filter(|backup| backup.tablespaces.is_some());
            let current = newest.map(|backup| (input.state.config.clone(), backup.label.clone()));
            let parameters = parameters(input).await?;
            let is_saved = stanza.saved.configuration.as_ref() == Ok(&current)
                && stanza.saved.parameters == Ok(Some(parameters.clone()));
            if !is_saved
                && let Some((text, label)) = &current
                && let Err(why) = repository.save_configuration(label, text, &parameters).await
            {
                tracing::debug!("could not save the dynamic configuration in the repository: {why}");
                self.is_pending = true;
            }
            self.request(input, repository, &catalog, gap.is_some()).await?;
        }
        let backups = stanza.backups.iter().filter(|(backup, _)| backup.is_damaged);
        Ok(RepositoryStatus {
            damaged: catalog
                .damaged
                .iter()
                .chain(backups.map(|(backup, _)| &backup.label))
                .cloned()
                .collect(),
            space: repository.space().await?.map(|(free, total)| RepositorySpace {
                free,
                needed: space_needed(&catalog.backups, total),
            }),
            read_ms: Some(clock::wall_ms()),
            last: catalog
                .usable()
                .next_back()
                .map(|backup| (backup.label.clone(), backup.stop_ms)),
            recoverable_from_ms: catalog.window().map(|backup| backup.stop_ms),
            gap,
            earlier_gap,
            ..unread
        })
    }

    /// Requests what is due.
    async fn request(
        &mut self,
        input: &Input,
        repository: &Repository,
        catalog: &Catalog,
        has_gap: bool,
    ) -> Result<(), Failure> {
        let situation = Situation {
            repo: input.repo,
            wall_ms: clock::wall_ms(),
            utc_offset_ms: i64::from(jiff::ZonedDateTime::now().offset().seconds()) * 1_000,
            has_gap,
            tablespaces: input.tablespaces().await?,
        };
        // pgBackRest lists a repository that has disappeared meanwhile as empty.
        if due(catalog, repository.config(), &input.state, &situation).is_some() {
            input.stanza(repository).await?;
        }
        let requests = input.ops.target.requests()?;
        // A backup may have begun or ended while the catalog was being read.
        if requests.state().latest().procedures != input.state.procedures {
            self.is_pending = true;
            return Ok(());
        }
        let due = due(catalog, repository.config(), &input.state, &situation);
        let reason = due.as_ref().map(|(_, reason)| *reason);
        self.wait_ms = self
            .attempts
            .wait_ms(reason, catalog, &input.state, input.repo, clock::now());
        let (Some((request, reason)), 0) = (due, self.wait_ms) else {
            return Ok(());
        };
        let result = requests.ask(ClusterRequest::Backup(request)).await;
        if result.procedure.is_some() || result.status == ResultCode::Done {
            tracing::info!("started a procedure because {reason}");
            self.attempts.add(reason, clock::now());
        } else {
            self.is_pending = true;
        }
        Ok(())
    }
}

/// The parameters of the local server that its backups do not contain.
async fn parameters(input: &Input) -> Result<FormerParameters, Failure> {
    let section = &input.ops.settings.section;
    let files = input.ops.session.configuration_files().await?;
    let configured = &input.effective.parameters;
    let places = [&files.altered, configured, &files.included];
    let libraries = places
        .iter()
        .find_map(|place| place.get("shared_preload_libraries"));
    let is_outside = section.config_dir != section.data_dir || section.custom_conf.is_some();
    let included = files
        .included
        .iter()
        .filter(|(name, _)| is_outside && !configured.contains_key(*name));
    Ok(FormerParameters {
        access_rules: crate::node::operations::former_rules::rules_in_force(&input.ops, &input.settings)?,
        sealed_digest: input.settings.sealed_digest.clone(),
        has_no_libraries: libraries.is_none_or(|names| names.trim().is_empty()),
        values: included
            .chain(&section.parameters)
            .map(|(name, value)| (name.to_ascii_lowercase(), value.clone()))
            .collect(),
    })
}
