//! `matriarch trial-start`: started by a daemon to test whether it could be started again.

use crate::cli::{CliError, Console};
use crate::daemon;
use crate::node::TRIAL_UNKNOWN;
use clap::Args;
use matriarch_core::config::{self, Problem};
use std::ffi::OsString;

/// Test a start of the daemon.
#[derive(Args, Debug)]
pub struct TrialStart {
    /// Configuration file that the daemon was started with
    file: OsString,
    /// Also open a copy of the Raft store
    #[arg(long)]
    store: bool,
    /// Ignore the `postgresql` section
    #[arg(long)]
    witness: bool,
}

impl TrialStart {
    /// Prints the obstacle, if there is one, and returns the exit code.
    pub(crate) fn execute(self, console: &mut Console<'_>) -> Result<u8, CliError> {
        let mut config = match config::load(self.file.as_ref(), &std::env::vars().collect()) {
            Ok(loaded) => loaded.config,
            Err(problems) => {
                problems
                    .iter()
                    .try_for_each(|problem| console.say(&public(problem)))?;
                return Ok(1);
            }
        };
        if self.witness {
            config.postgresql = None;
        }
        let Err(why) = daemon::trial_start(&config, self.store) else {
            return Ok(0);
        };
        console.say(&why.to_string())?;
        Ok(if why.is_inconclusive() { TRIAL_UNKNOWN } else { 1 })
    }
}

/// Describes an error of the node file for `GET /status`, which anybody may read. A message about a line or a key can quote a secret.
fn public(problem: &Problem) -> String {
    if problem.line.is_none() && problem.key.is_empty() {
        return problem.to_string();
    }
    let message = "invalid; run `matriarch check` on that node for the reason".to_owned();
    Problem {
        message,
        ..problem.clone()
    }
    .to_string()
}
