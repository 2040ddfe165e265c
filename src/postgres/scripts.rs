//! Runs the operator's commands: callbacks, `pre_promote`, `before_stop`, `post_bootstrap`.

use super::run::ChildGroup;
use super::sql::routes;
use super::{Postgres, sys};
use crate::guard;
use std::ffi::OsString;
use std::process::Stdio;
use std::time::Duration;
use tokio::process::Command;

/// Splits a command line as a shell would; `None` if a quote is not closed or the line is empty.
pub fn words(line: &str) -> Option<Vec<String>> {
    shlex::split(line).filter(|words| !words.is_empty())
}

impl Postgres {
    /// Runs a command line with additional arguments as the owner of the data directory, in the daemon's working directory
    /// and without the daemon's secrets in the environment. On timeout, or when the future is dropped, the command is killed
    /// with all its child processes.
    ///
    /// # Errors
    /// A message for the operator that says why the command failed.
    pub async fn run_command(
        &self,
        line: &str,
        args: &[String],
        env: &[(&str, OsString)],
        timeout: Duration,
    ) -> Result<(), String> {
        let words = words(line).unwrap_or_default();
        let (program, rest) = words
            .split_first()
            .ok_or_else(|| format!("'{line}' is no command"))?;
        let mut command = Command::new(program);
        command.args(rest).args(args).stdin(Stdio::null());
        for (name, _) in guard::hidden_variables() {
            command.env_remove(name);
        }
        command.env_remove("NOTIFY_SOCKET");
        for (name, value) in env {
            command.env(name, value);
        }
        if let Some(owner) = self.owner() {
            command.uid(owner.uid).gid(owner.gid);
        }
        command.kill_on_drop(true).process_group(0);
        sys::die_with_parent(&mut command);
        let mut child = command
            .spawn()
            .map_err(|why| format!("{program} cannot be run: {why}"))?;
        let mut group = ChildGroup::of(child.id());
        match tokio::time::timeout(timeout, child.wait()).await {
            Ok(Ok(status)) => {
                group.disarm();
                if status.success() {
                    return Ok(());
                }
                Err(format!("{program} ended with {status}"))
            }
            Ok(Err(why)) => Err(format!("{program}: {why}")),
            Err(_) => Err(format!("{program} took longer than {} s", timeout.as_secs())),
        }
    }

    /// The connection string with which a script connects to the local server as superuser, and the password file for
    /// `PGPASSFILE`.
    ///
    /// # Errors
    /// The password file cannot be written.
    pub fn script_login(&self) -> Result<(String, OsString), String> {
        let setup = self.setup();
        setup.write_pgpass(self.owner()).map_err(|why| why.to_string())?;
        let host = routes::hosts(setup).into_iter().next().unwrap_or_default();
        let dsn = setup.script_conninfo(&host);
        Ok((dsn, setup.pgpass.clone().into_os_string()))
    }
}

#[cfg(test)]
mod tests {
    use super::words;

    #[test]
    fn a_command_line_is_split_as_a_shell_would() {
        assert_eq!(words("/bin/notify 'a b' c").unwrap(), ["/bin/notify", "a b", "c"]);
        assert_eq!(words("/bin/notify 'a"), None);
        assert_eq!(words("  "), None);
    }
}
