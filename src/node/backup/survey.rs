//! Reads the repository periodically for the health model. The primary also requests the backups and tests that are due.

use super::Input;
use matriarch_base::clock;
use matriarch_core::backoff::Backoff;
use matriarch_core::cluster::{
    ClusterRequest, Failure, Lsn, Moment, RepositoryStatus, ResultCode, Timeline, WalFile, transient,
};
use matriarch_core::procedure::backup::catalog::Catalog;
use matriarch_core::procedure::backup::schedule::{Situation, TEST_REASON, due};
use matriarch_postgres::Repository;
use matriarch_watch::{Awaited, Latest};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;

/// The pause between two readings on the primary; a standby waits five times as long.
const PAUSE: Duration = Duration::from_secs(60);
/// The first pause while something is wrong or undecided; it doubles up to [`PAUSE`].
const RETRY: Duration = Duration::from_secs(2);
/// The first and the longest wait before a backup or a test that has failed is repeated, ms.
const REPEAT: Backoff = Backoff::new(60_000, 6 * 3_600_000);

/// What is kept between two readings.
#[derive(Default)]
struct Survey {
    /// The missing segment of the last reading. WAL is archived out of order after a failover, so a gap counts when it is seen twice.
    gap: Option<String>,
    /// The reason of the last request, how often it was repeated, and when it may be repeated again.
    requested: Option<(&'static str, u32, Moment)>,
    /// Whether the last restore test had failed.
    has_failed: bool,
    /// The label of the newest backup. A new one is tested without waiting.
    newest: Option<String>,
    /// The timeline of the last reading. On a new one, nothing waits because it was requested before.
    timeline: Timeline,
    /// Whether the next reading is needed soon.
    is_pending: bool,
}

pub(super) async fn run(
    mut inputs: watch::Receiver<Option<Input>>,
    status: watch::Sender<Arc<RepositoryStatus>>,
) {
    let (mut survey, mut config, mut retry) = (Survey::default(), None, RETRY);
    loop {
        let found = inputs
            .latest_and_update()
            .and_then(|input| Some((input.repository().ok()?, input)));
        let mut pause = PAUSE;
        if let Some((repository, input)) = found {
            let own = repository.config();
            let unread = RepositoryStatus {
                repository: own.identity(),
                interval_ms: own.interval_ms,
                test_interval_ms: own.test_interval_ms,
                ..RepositoryStatus::default()
            };
            if config.replace(own.clone()).as_ref() != Some(own) {
                (survey, retry) = (Survey::default(), RETRY);
                status.send_replace(Arc::new(unread.clone()));
            }
            let next = survey.read(&input, &repository, unread.clone()).await;
            let next = next.unwrap_or_else(|why| RepositoryStatus {
                error: Some(why.to_string()),
                ..unread
            });
            if let Some(why) = next
                .error
                .as_ref()
                .filter(|_| next.error != status.latest().error && input.report.serves)
            {
                tracing::warn!("the backup repository cannot be used: {why}");
            }
            (pause, retry) = match next.error.is_some() || survey.is_pending {
                true => (retry, (2 * retry).min(PAUSE)),
                false => (if input.report.serves { PAUSE } else { 5 * PAUSE }, RETRY),
            };
            status.send_replace(Arc::new(next));
        }
        match tokio::time::timeout(pause, inputs.changed()).await {
            Ok(Ok(())) => retry = RETRY,
            Ok(Err(_)) => return,
            Err(_) => {}
        }
    }
}

impl Survey {
    async fn read(
        &mut self,
        input: &Input,
        repository: &Repository,
        unread: RepositoryStatus,
    ) -> Result<RepositoryStatus, Failure> {
        repository.configure().await?;
        self.is_pending = true;
        let Some(timeline) = input
            .state
            .timeline()
            .filter(|_| input.is_running && !input.is_suspended)
        else {
            return Ok(unread);
        };
        let stanza = match input.stanza(repository).await {
            // The primary reports what concerns all members.
            Err(_) if !input.report.serves && input.primary_repository.is_none() => return Ok(unread),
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
                    "archive_mode is off until PostgreSQL is restarted. Hint: run `matriarch restart --rolling --pending`"
                ));
            }
            _ => {
                return Err(transient!(
                    "PostgreSQL does not archive to the repository. Hint: remove archive_command and archive_library from the dynamic configuration and from ALTER SYSTEM"
                ));
            }
        }
        let Some(archiver) = &server.archiver else {
            return Ok(unread);
        };
        let catalog = repository.catalog(&stanza, timeline).await?;
        let archived = match archiver
            .last
            .as_ref()
            .and_then(|name| WalFile::parse(name, catalog.segment))
        {
            Some(WalFile::Segment(of, Lsn(at))) if of == timeline => Lsn(at + catalog.segment),
            _ => Lsn(0),
        };
        let seen = catalog.gap(archived.max(catalog.end()));
        let gap =
            std::mem::replace(&mut self.gap, seen.clone()).filter(|before| Some(before) == seen.as_ref());
        self.is_pending = seen.is_some();
        if input.report.serves {
            let newest = catalog
                .backups
                .last()
                .filter(|backup| backup.tablespaces.is_some());
            let current = newest.map(|backup| (input.state.config.clone(), backup.label.clone()));
            if let Some((text, label)) = current.as_ref().filter(|_| current != stanza.configuration)
                && let Err(why) = repository.save_configuration(label, text).await
            {
                tracing::debug!("could not save the dynamic configuration in the repository: {why}");
                self.is_pending = true;
            }
            self.request(input, repository, &catalog, gap.is_some()).await?;
        }
        Ok(RepositoryStatus {
            read_ms: Some(clock::wall_ms()),
            last: catalog
                .usable()
                .next_back()
                .map(|backup| (backup.label.clone(), backup.stop_ms)),
            recoverable_from_ms: catalog.window().map(|backup| backup.stop_ms),
            gap,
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
            wall_ms: clock::wall_ms(),
            utc_offset_ms: i64::from(jiff::Zoned::now().offset().seconds()) * 1_000,
            has_gap,
            tablespaces: input.tablespaces().await?,
        };
        let orders = input.ops.target.orders()?;
        // A backup may have begun or ended while the catalog was being read.
        if orders.state().latest().procedures != input.state.procedures {
            self.is_pending = true;
            return Ok(());
        }
        if std::mem::replace(&mut self.timeline, catalog.timeline) != catalog.timeline {
            self.requested = None;
        }
        // A test that an operator has started is not repeated at once either.
        let has_failed = input.state.backups.test_failure.is_some();
        if !std::mem::replace(&mut self.has_failed, has_failed) && has_failed {
            self.requested
                .get_or_insert((TEST_REASON, 0, clock::now().plus(REPEAT.first_ms)));
        }
        let newest = catalog.backups.last().map(|backup| backup.label.clone());
        if std::mem::replace(&mut self.newest, newest.clone()) != newest
            && matches!(self.requested, Some((TEST_REASON, ..)))
        {
            self.requested = None;
        }
        let Some((request, reason)) = due(catalog, repository.config(), &input.state, &situation) else {
            self.requested = self.requested.filter(|_| input.state.running().next().is_some());
            return Ok(());
        };
        let repeats = match self.requested.filter(|(last, ..)| *last == reason) {
            Some((_, _, at)) if clock::now() < at => return Ok(()),
            Some((_, repeats, _)) => repeats + 1,
            None => 0,
        };
        let result = orders.ask(ClusterRequest::Backup(request)).await;
        if result.procedure.is_some() || result.status == ResultCode::Done {
            tracing::info!("started a procedure because {reason}");
            self.requested = Some((reason, repeats, clock::now().plus(REPEAT.pause_ms(repeats))));
        } else {
            self.is_pending = true;
        }
        Ok(())
    }
}
