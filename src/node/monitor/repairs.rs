//! Repairs what the daemon owns and a running server does not need until its next connection: the password file, and the privileges of the
//! roles that the daemon has created.

use super::{Input, PAUSE_MS, SLOW_MS};
use crate::log::WarnOnce;
use crate::node::periodic::{Change, Check};
use matriarch_base::clock;
use matriarch_core::cluster::{Failure, Moment};
use std::sync::Arc;

#[derive(Default)]
pub(super) struct Repairs {
    /// Whether the last attempt found a wrong password file. A reload may have just written it with new passwords.
    was_pgpass_wrong: bool,
    granted_at: Option<Moment>,
    warning: WarnOnce,
}

impl Check for Repairs {
    type Input = Input;
    /// What cannot be repaired makes a rehearsal fail.
    type Value = ();
    const SUBJECT: &str = "the password file and the privileges";
    const DEADLINE_MS: u64 = 60_000;

    fn compare(before: &Input, now: &Input) -> Change {
        Input::change_of_server(before, now)
    }

    fn reset(&mut self) {
        *self = Self::default();
    }

    fn pause_ms(&self) -> u64 {
        if self.was_pgpass_wrong {
            PAUSE_MS / 4
        } else {
            PAUSE_MS
        }
    }

    async fn run(&mut self, input: &Arc<Input>) -> Result<(), Failure> {
        if let Err(why) = self.repair(input).await {
            self.warning.warn(why.to_string());
        }
        Ok(())
    }
}

impl Repairs {
    async fn repair(&mut self, input: &Input) -> Result<(), Failure> {
        let Some((ops, probe)) = &input.server else {
            return Ok(());
        };
        if std::mem::take(&mut self.was_pgpass_wrong) {
            if ops.postgres.repair_pgpass().await? {
                tracing::warn!("the password file was missing or changed; wrote it again");
            }
        } else {
            self.was_pgpass_wrong = !ops.postgres.has_intact_pgpass().await?;
        }
        let may_write = !probe.in_recovery && !input.is_paused && !input.is_changing_primary;
        if may_write && input.is_due(self.granted_at, SLOW_MS) {
            self.granted_at = Some(clock::now());
            for grant in ops.postgres.restore_privileges(&ops.session).await? {
                tracing::warn!("a role that Matriarch needs had lost a privilege; ran {grant}");
            }
        }
        Ok(())
    }
}
