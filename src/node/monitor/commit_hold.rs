//! Keeps the library of the commit hold installed, and finds the sessions that lack it.

use super::{Input, PAUSE_MS, RETRY_MS, SLOW_MS};
use crate::node::operations::blocking;
use crate::node::periodic::{Change, Check};
use matriarch_base::clock;
use matriarch_core::cluster::{Failure, Moment, SyncMode, UncoveredSessions};
use matriarch_postgres::{Coverage, LibraryTrial, PostgresError};
use std::sync::Arc;

/// Logins fail for about this long after the library has been removed, ms.
const WATCH_MS: u64 = 100;

/// It runs no statement while all is well, so that a busy server cannot delay a repair.
#[derive(Default)]
pub(super) struct HoldLibrary {
    /// The generation of the configuration at the last installation.
    generation: Option<String>,
    /// Whether a session of this postmaster has loaded the library.
    is_verified: bool,
    error: Option<String>,
    /// When the next attempt after a failure is due.
    retry_at: Moment,
}

impl Check for HoldLibrary {
    type Input = Input;
    /// Why new sessions do not load the library.
    type Value = Option<String>;
    const SUBJECT: &str = "the library of the commit hold";
    const DEADLINE_MS: u64 = 60_000;

    fn compare(before: &Input, now: &Input) -> Change {
        Change::of_subject(before.postmaster, now.postmaster)
    }

    fn reset(&mut self) {
        *self = Self::default();
    }

    fn pause_ms(&self) -> u64 {
        WATCH_MS
    }

    async fn run(&mut self, input: &Arc<Input>) -> Result<Self::Value, Failure> {
        let Some((ops, _)) = &input.server else {
            return Ok(None);
        };
        let Some(hold) = &ops.commit_hold else {
            return Ok(None);
        };
        let is_retry_due = clock::now() >= self.retry_at;
        if self.error.is_some() && !is_retry_due {
            return Ok(self.error.clone());
        }
        let files = hold.clone();
        let is_intact = blocking(move || Ok::<_, PostgresError>(files.is_intact())).await?;
        let is_current = self.generation.as_ref() == Some(&input.generation);
        let mut result = Ok(());
        if !is_intact || !is_current || self.error.is_some() {
            result = hold.install(LibraryTrial::Login(&ops.session)).await;
            if result.is_ok() && !is_intact {
                tracing::info!("installed the library of the commit hold");
            }
        }
        if result.is_ok() && !self.is_verified && is_retry_due {
            match hold.verify(&ops.session).await {
                Ok(()) => self.is_verified = true,
                Err(why @ PostgresError::Refused { .. }) => result = Err(why),
                Err(_) => self.retry_at = clock::now().plus(RETRY_MS),
            }
        }
        self.generation = Some(input.generation.clone());
        // The server logs every login that it refuses.
        let is_refused = matches!(result, Err(PostgresError::Refused { .. }));
        let error = result.err().map(|why| why.to_string());
        if let Some(why) = &error {
            self.retry_at = clock::now().plus(if is_refused { SLOW_MS } else { RETRY_MS });
            if error != self.error {
                tracing::warn!("new sessions do not load the library of the commit hold: {why}");
            }
        }
        self.error = error;
        Ok(self.error.clone())
    }
}

#[derive(Default)]
pub(super) struct HoldCoverage(Coverage);

impl Check for HoldCoverage {
    type Input = Input;
    /// `None` unless it is the primary in a synchronous mode.
    type Value = Option<UncoveredSessions>;
    const SUBJECT: &str = "the sessions without the commit hold";
    const DEADLINE_MS: u64 = 60_000;
    const DELAY_MS: u64 = PAUSE_MS;

    fn compare(before: &Input, now: &Input) -> Change {
        Change::of_subject(before.postmaster, now.postmaster)
    }

    fn pause_ms(&self) -> u64 {
        PAUSE_MS
    }

    async fn run(&mut self, input: &Arc<Input>) -> Result<Self::Value, Failure> {
        let Some((ops, probe)) = &input.server else {
            return Ok(None);
        };
        if probe.in_recovery || input.settings.synchronous_mode == SyncMode::Off {
            return Ok(None);
        }
        let mut uncovered = self.0.measure(&ops.session).await?;
        if !input.is_paused {
            for pid in self.0.restart_workers(&ops.session).await? {
                tracing::info!(
                    "terminated the subscription worker with PID {pid}, which lacked the commit hold"
                );
            }
        }
        let conf = ops.postgres.conf();
        let altered = blocking(move || Ok::<_, PostgresError>(conf.altered())).await?;
        let omits = |name: &str, ours: &str| altered.get(name).is_some_and(|list| !list.contains(ours));
        if omits("dynamic_library_path", "matriarch_hold.d") {
            uncovered.overrides.insert(0, "subscriptions".to_owned());
        }
        if omits("session_preload_libraries", "matriarch_hold.so") {
            uncovered.overrides.insert(0, "the whole server".to_owned());
        }
        Ok(Some(uncovered))
    }
}
