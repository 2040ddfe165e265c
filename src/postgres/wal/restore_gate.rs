//! Decides when the server's `restore_command` may run, so that a slow archive never delays a failover.
//!
//! A standby calls the command whenever its stream breaks, and several times during a promotion. The command is therefore
//! written with a prefix that consults a file, the restore gate. Removing the setting instead would not work: PostgreSQL 13
//! reads it only at its start, and no reload ends a call that is running.
//!
//! The file lists the names that may be fetched, as patterns for grep; without the file, all may. It is in pg_stat_tmp, which
//! backups and pg_rewind leave out, and it does not apply beside `recovery.signal`: a restored copy must never be cut off
//! from the archive by it.

use crate::RestoreGate;
use crate::conf::syntax;
use crate::server::processes::children;
use crate::server::title::Kind;
use crate::{Postgres, PostgresError, files};
use matriarch_core::cluster::{Timeline, WalFile};
use matriarch_core::config::Effective;
use matriarch_core::decide::archive::Lookup;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::Duration;

const NAME: &str = "restore_command";
/// Relative to the data directory, in which PostgreSQL runs the command.
const GATE: &str = "pg_stat_tmp/matriarch_restore";
/// Recovery fails if its shell dies of a signal; exit code 1 only means that the file is not there.
const TRAP: &str = "trap 'exit 1' USR1; ";
/// How often running calls are interrupted, and the pause in between.
const INTERRUPTS: (u32, Duration) = (40, Duration::from_millis(2));

fn prefix() -> String {
    format!(
        "{TRAP}[ ! -e {GATE} ] || [ -e recovery.signal ] || {{ [ -s {GATE} ] && echo %f | grep -qf \
         {GATE}; }} || exit 1; "
    )
}

/// The operator's command, without the prefix.
pub(super) fn ungated(command: &str) -> &str {
    command.strip_prefix(&prefix()).unwrap_or(command)
}

/// The command with the prefix. A leading `exec` is removed: it would replace the shell, whose trap makes the call interruptible.
fn gated(command: &str) -> String {
    let command = ungated(command);
    prefix() + command.trim_start().strip_prefix("exec ").unwrap_or(command)
}

impl Postgres {
    /// The `restore_command` that is given, else that of the operator's file; blocking.
    fn restore_command(&self, given: Option<String>) -> Result<Option<String>, PostgresError> {
        let command = match (given, self.conf().operators_conf()?) {
            (None, Some(file)) => {
                let all = syntax::settings(&file, 0)?;
                all.iter()
                    .rfind(|setting| setting.name == NAME)
                    .map(syntax::Setting::value)
            }
            (given, _) => given,
        };
        Ok(command.filter(|command| !command.is_empty()))
    }

    /// The last of the consecutive timelines after `own` whose history files are in the archive, or else `own`. No server need be running.
    ///
    /// # Errors
    /// `restore_command` has timed out. If it fails, that cannot be told from a missing file.
    pub async fn highest_archived_timeline(
        &self,
        effective: &Effective,
        own: Timeline,
    ) -> Result<Timeline, PostgresError> {
        const FETCHED: &str = "pg_stat_tmp/matriarch_history";
        const MOST: u32 = 1_000;
        let given = effective.recovery.get(NAME).or(effective.parameters.get(NAME));
        let Some(command) = self.restore_command(given.cloned())? else {
            return Ok(own);
        };
        let mut highest = own;
        for _ in 0..MOST {
            let file = WalFile::History(highest.next());
            let fetched = self
                .run_restore_command(ungated(&command), &file, 0, FETCHED)
                .await;
            files::remove_file(&self.data_dir().join(FETCHED))?;
            match fetched {
                Ok(()) => highest = highest.next(),
                Err(Lookup::NotFound) => break,
                Err(_) => {
                    return Err(PostgresError::Misconfigured(
                        "restore_command has timed out, so the timelines in the WAL archive are unknown. Hint: repair the archive, or \
                         remove it from the configuration"
                            .to_owned(),
                    ));
                }
            }
        }
        Ok(highest)
    }

    /// Puts the `restore_command` of `recovery`, else of `parameters`, else of the operator's file behind the gate and into
    /// `recovery`, which is returned, and sets the gate.
    ///
    /// # Errors
    /// A file cannot be read or written.
    pub async fn gate_restore(
        &self,
        mut recovery: BTreeMap<String, String>,
        parameters: &BTreeMap<String, String>,
        gate: RestoreGate,
    ) -> Result<BTreeMap<String, String>, PostgresError> {
        let given = recovery.get(NAME).or(parameters.get(NAME)).cloned();
        self.blocking(move |postgres| {
            if let Some(command) = postgres.restore_command(given)? {
                postgres.set_gate(gate)?;
                recovery.insert(NAME.to_owned(), gated(&command));
            }
            Ok(recovery)
        })
        .await
    }

    /// Whether the server may fetch anything; `None` if it has no `restore_command` behind the gate. Blocking.
    pub(super) fn is_gate_open(&self) -> Result<Option<bool>, PostgresError> {
        if !files::read(&self.setup().main_conf())?.is_some_and(|text| text.contains(GATE)) {
            return Ok(None);
        }
        Ok(Some(
            files::read(&self.gate_path())?.is_none_or(|text| !text.is_empty()),
        ))
    }

    /// Sets the gate; closing it also ends a call that is running. Blocking.
    pub(super) fn set_gate(&self, gate: RestoreGate) -> Result<(), PostgresError> {
        let path = self.gate_path();
        let patterns = match gate {
            RestoreGate::Open => return files::remove_file(&path),
            RestoreGate::Closed => String::new(),
            RestoreGate::UpTo(Timeline(last)) => {
                let histories = (1..=last).map(|number| format!("{number:08X}.history\n"));
                histories.chain(["^[0-9A-F]*$\n".to_owned()]).collect()
            }
        };
        if let Some(dir) = path.parent().filter(|dir| !dir.exists()) {
            files::make_private_dir(dir, self.owner())?;
        }
        if files::replace_changed(&path, &patterns, self.owner())? && gate == RestoreGate::Closed {
            self.interrupt_restore();
        }
        Ok(())
    }

    fn gate_path(&self) -> PathBuf {
        self.data_dir().join(GATE)
    }

    /// The shells in which the startup process runs `restore_command`; blocking.
    pub(super) fn restore_calls(&self) -> Vec<i32> {
        let startup = self.server_processes(Kind::Startup);
        let calls = startup.into_keys().flat_map(children);
        calls
            .filter(|(_, title)| title.contains(TRAP))
            .map(|(pid, _)| pid)
            .collect()
    }

    fn interrupt_restore(&self) {
        for _ in 0..INTERRUPTS.0 {
            let shells = self.restore_calls();
            if shells.is_empty() {
                return;
            }
            for shell in shells {
                // A shell that has a child has set its trap. Any of these processes may have exited meanwhile.
                let commands = descendants(shell);
                if !commands.is_empty() {
                    let _ = kill(Pid::from_raw(shell), Signal::SIGUSR1);
                }
                for pid in commands {
                    let _ = kill(Pid::from_raw(pid), Signal::SIGKILL);
                }
            }
            std::thread::sleep(INTERRUPTS.1);
        }
    }
}

fn descendants(pid: i32) -> Vec<i32> {
    let family = |child| std::iter::once(child).chain(descendants(child));
    children(pid).into_keys().flat_map(family).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_command_gets_one_prefix_and_does_not_replace_the_shell() {
        for (given, run) in [("exec cp %f %p", "cp %f %p"), ("execute %f", "execute %f")] {
            assert_eq!(gated(given), prefix() + run);
            assert_eq!(gated(&gated(given)), prefix() + run);
        }
    }
}
