//! Verifies the checksums of the member's pages: on schedule, on request, and to confirm a failure that the server has counted.

use super::{Input, PAUSE_MS, SLOW_MS};
use crate::node::operations::blocking;
use crate::node::periodic::{Change, Check};
use futures_util::FutureExt;
use matriarch_base::task::OwnedTask;
use matriarch_base::{clock, durable};
use matriarch_core::cluster::{Failure, Moment, ScrubStatus, transient};
use matriarch_core::decide::scrub::{ScrubOutcome, ScrubRecord};
use matriarch_postgres::{Postgres, PostgresError, SCRUB_SINCE};
use std::io::ErrorKind;
use std::path::PathBuf;
use std::sync::Arc;

/// The file of the [`ScrubRecord`] in the Raft directory.
const FILE: &str = "scrub.json";

#[derive(Default)]
pub(super) struct Scrubs {
    /// As it is on disk; `None` until that was read for this postmaster.
    record: Option<ScrubRecord>,
    running: Option<OwnedTask<ScrubOutcome>>,
    /// When the running or last scrub of this postmaster began.
    began_at: Option<Moment>,
    /// The same for the last one that was completed.
    completed: Option<Moment>,
    /// When the checksum failures were last counted.
    counted_at: Option<Moment>,
    commit_log_checked_at: Option<Moment>,
    has_checksums: bool,
    /// The last request for which a scrub was begun.
    answered: Option<Moment>,
}

impl Check for Scrubs {
    type Input = Input;
    /// With the beginning of the last complete scrub of this postmaster; `None` if there is nothing to tell.
    type Value = Option<(Option<Moment>, ScrubStatus)>;
    const SUBJECT: &str = "the checksums";
    const DEADLINE_MS: u64 = 60_000;

    fn compare(before: &Input, now: &Input) -> Change {
        Input::change_of_server(before, now)
    }

    fn reset(&mut self) {
        // A scrub that was requested ends with its server, and is repeated.
        let answered = if self.running.is_some() {
            None
        } else {
            self.answered
        };
        *self = Self {
            answered,
            ..Self::default()
        };
    }

    fn pause_ms(&self) -> u64 {
        if self.running.is_some() {
            PAUSE_MS / 4
        } else {
            PAUSE_MS
        }
    }

    async fn run(&mut self, input: &Arc<Input>) -> Result<Self::Value, Failure> {
        let file = input.config.raft.data_dir.join(FILE);
        let (Some((ops, probe)), Some(section)) = (&input.server, &input.config.postgresql) else {
            return Ok(known_damage(file, input).await.map(|status| (None, status)));
        };
        let mut record = match &self.record {
            Some(record) => record.clone(),
            None => load(file.clone(), ops.postgres.clone(), input).await?,
        };
        let now_ms = clock::wall_ms();
        let is_supported = probe.server_version / 10_000 >= SCRUB_SINCE;
        let outcome = self.running.as_mut().and_then(FutureExt::now_or_never);
        let has_ended = outcome.is_some();
        if let Some(outcome) = outcome {
            self.running = None;
            let outcome = outcome.map_err(Failure::transient)?;
            log(&outcome);
            let before = record.finished_ms;
            record.scrubbed(outcome, now_ms);
            if record.finished_ms != before {
                self.completed = self.began_at;
            }
        }
        // A scrub's own failures are counted too.
        if self.running.is_none() && input.is_due(self.counted_at, SLOW_MS) {
            let at = clock::now();
            // `Resources` reports a server that does not answer.
            if let Ok(failures) = ops.session.checksum_failures().await {
                record.counted(failures.unwrap_or(0), is_supported);
                self.has_checksums = failures.is_some();
                self.counted_at = Some(at);
            }
        }
        if input.is_due(self.commit_log_checked_at, SLOW_MS) {
            let at = clock::now();
            // It fails only if the server does not answer, or if the control file is unreadable, which the trial start reports.
            let checked = ops.postgres.check_commit_log(&ops.session, record.oldest_xid);
            if let Ok((oldest, lost)) = Box::pin(checked).await {
                record.oldest_xid = Some(oldest);
                if let Some(file) = lost {
                    record.lost(&file);
                }
            }
            self.commit_log_checked_at = Some(at);
        }
        let obstacle = match self.counted_at {
            None => Some("its server has not responded".to_owned()),
            Some(_) if !self.has_checksums => Some("no data checksums".to_owned()),
            Some(_) if !is_supported => Some(format!("requires PostgreSQL {SCRUB_SINCE}")),
            Some(_) => None,
        };
        let is_requested = input.requests.scrub > self.answered;
        // Only an operator's request may compete with the work that follows a promotion.
        let is_due = record.is_due(now_ms, input.settings.scrub_interval_ms)
            && !input.is_paused
            && !input.is_changing_primary;
        // A failure is confirmed at once, also in a pause.
        let is_unconfirmed = has_ended && record.is_unconfirmed();
        if obstacle.is_none() && (is_requested || is_due || is_unconfirmed) && self.running.is_none() {
            let postgres = ops.postgres.clone();
            let session = ops.session.clone();
            let own = section.connect.clone();
            let others = if ops.effective(&input.settings).use_pg_rewind {
                input.copies.clone()
            } else {
                Vec::new()
            };
            let rate = input.settings.scrub_max_rate;
            let is_urgent = is_requested || record.is_suspect();
            tracing::info!("verifying the checksums of all pages");
            let scrub =
                async move { Box::pin(postgres.scrub(&session, &own, &others, rate, is_urgent)).await };
            self.running = Some(tokio::spawn(scrub).into());
            self.began_at = Some(clock::now());
            self.answered = input.requests.scrub;
        }
        let status = ScrubStatus {
            finished_ms: record.finished_ms,
            is_running: self.running.is_some(),
            obstacle: obstacle.or_else(|| Some(record.interrupted.clone()?.1)),
            damage: record.damage.clone(),
            copy_error: record.copy_error(),
        };
        if self.record.replace(record.clone()).as_ref() != Some(&record) {
            let write = move || durable::replace_json(&file, &record);
            if let Ok(Err(why)) = tokio::task::spawn_blocking(write).await {
                tracing::warn!("could not write {FILE}: {why}");
            }
        }
        Ok(Some((self.completed, status)))
    }
}

/// The damage that is recorded for the data of a server that does not run.
async fn known_damage(file: PathBuf, input: &Input) -> Option<ScrubStatus> {
    let record = load(file, input.postgres.clone()?, input).await.ok()?;
    Some(ScrubStatus {
        finished_ms: record.finished_ms,
        damage: Some(record.damage?),
        ..ScrubStatus::default()
    })
}

/// The record of the present copy of the data. The members' first scrubs are spread over the second half of the interval.
async fn load(file: PathBuf, postgres: Postgres, input: &Input) -> Result<ScrubRecord, Failure> {
    let (copy, bytes) =
        blocking(move || Ok::<_, PostgresError>((postgres.copy_identity()?, std::fs::read(file)))).await?;
    let (position, members) = input.position;
    let head_start_ms = input.settings.scrub_interval_ms / 2 / members.max(1) * position;
    let mut new = ScrubRecord::new(copy, clock::wall_ms(), head_start_ms);
    match bytes.map(|bytes| serde_json::from_slice::<ScrubRecord>(&bytes)) {
        Ok(Ok(record)) if record.copy == new.copy => return Ok(record),
        Ok(Ok(_)) => {}
        Err(why) if why.kind() == ErrorKind::NotFound => {}
        // It may have recorded damage, which a scrub finds again.
        Ok(Err(_)) => new.doubt(),
        Err(why) => return Err(transient!("could not read {FILE}: {why}")),
    }
    Ok(new)
}

fn log(outcome: &ScrubOutcome) {
    match outcome {
        ScrubOutcome::Intact => tracing::info!("all pages match their checksums"),
        ScrubOutcome::Failed(files) => {
            let files = Vec::from_iter(files.iter().map(String::as_str)).join(", ");
            tracing::error!("pages are invalid, missing or unreadable: {files}");
        }
        ScrubOutcome::Interrupted(why) | ScrubOutcome::Refused(why) => {
            tracing::warn!("could not verify the checksums of all pages: {why}")
        }
    }
}
