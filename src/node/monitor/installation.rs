//! Tests whether the running server could be started again, and promoted, with what is installed now.

use super::{Input, PAUSE_MS, RETRY_MS, THOROUGH_MS};
use crate::node::PostgresOps;
use crate::node::operations::blocking;
use crate::node::periodic::{Change, Check};
use matriarch_base::{clock, sys};
use matriarch_core::cluster::{Failure, Installation, Moment};
use matriarch_postgres::Installed;
use std::sync::Arc;

#[derive(Default)]
pub(super) struct InstalledServer {
    /// The binaries and the generation of the configuration at the last trial start.
    tried: Option<(Installed, String)>,
    interval_ms: u64,
    has_failed: bool,
    found: Option<(Moment, Installation)>,
}

impl Check for InstalledServer {
    type Input = Input;
    /// With the time at which the trial began; `None` until one has succeeded, or two have failed.
    type Value = Option<(Moment, Installation)>;
    const SUBJECT: &str = "the PostgreSQL installation";
    const DEADLINE_MS: u64 = 120_000;
    const DELAY_MS: u64 = PAUSE_MS;

    fn compare(before: &Input, now: &Input) -> Change {
        Input::change_of_server(before, now)
    }

    fn reset(&mut self) {
        *self = Self::default();
    }

    fn pause_ms(&self) -> u64 {
        PAUSE_MS
    }

    async fn run(&mut self, input: &Arc<Input>) -> Result<Self::Value, Failure> {
        let (Some((ops, probe)), Some(postmaster)) = (&input.server, input.postmaster) else {
            return Ok(None);
        };
        let postgres = ops.postgres.clone();
        let installed =
            blocking(move || Ok::<_, matriarch_postgres::PostgresError>(postgres.installed(postmaster)))
                .await?;
        let situation = Some((installed, input.generation.clone()));
        // A trial would compete with the work that follows a promotion.
        let is_same = self
            .tried
            .as_ref()
            .is_some_and(|(before, _)| *before == installed);
        let is_current = situation == self.tried
            && !input.is_due(self.found.as_ref().map(|(at, _)| *at), self.interval_ms);
        if is_current || (is_same && input.is_changing_primary) {
            return Ok(self.found.clone());
        }
        let begun = clock::now();
        let data = ops.postgres.data();
        let access = blocking(move || data.access_errors()).await?;
        let tried = match access.start {
            Some(why) => Err(Failure::Permanent(why)),
            None => ops.try_restart(&input.settings).await?,
        };
        let has_failed_before = std::mem::replace(&mut self.has_failed, tried.is_err());
        // A package manager may be in the middle of an update.
        if tried.is_err() && !has_failed_before {
            (self.tried, self.found) = (None, None);
            return Ok(None);
        }
        let promotion_error = promotion_error(ops, input).await?;
        let is_sound =
            tried.as_ref().is_ok_and(Vec::is_empty) && promotion_error.is_none() && access.copy.is_none();
        self.interval_ms = clock::now().since(begun) + if is_sound { THOROUGH_MS } else { RETRY_MS };
        self.tried = situation;
        let installation = Installation {
            replaced_by: installed
                .version
                .filter(|version| installed.is_replaced || *version != probe.server_version),
            start_error: tried.as_ref().err().map(ToString::to_string),
            promotion_error,
            copy_error: access.copy,
            invalid_parameters: tried.unwrap_or_default(),
        };
        self.found = Some((begun, installation));
        Ok(self.found.clone())
    }
}

/// What a promotion needs besides PostgreSQL, and this node lacks.
async fn promotion_error(ops: &PostgresOps, input: &Input) -> Result<Option<String>, Failure> {
    if ops.scripts().lacks_pre_promote().await? {
        return Ok(Some(
            "the program of pre_promote is missing or not executable".to_owned(),
        ));
    }
    let lacks_privilege =
        input.config.vip.is_some() && !sys::may_configure_network().map_err(Failure::transient)?;
    Ok(lacks_privilege.then(|| "its daemon lacks CAP_NET_ADMIN, which the virtual IP requires".to_owned()))
}
