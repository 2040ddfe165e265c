//! Creates the directories that a server needs at its start and that a reboot may have removed, such as those in /run.

use crate::{PostgresError, Postmaster, files};
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

const SOCKETS: &str = "unix_socket_directories";
/// Debian's mode: members of the owner's group may create sockets there.
const SOCKETS_MODE: u32 = 0o2775;
/// The socket directories of distribution packages.
const USUAL: [&str; 2] = ["/run/postgresql", "/var/run/postgresql"];
const PID_FILE: &str = "external_pid_file";

/// The parameters that name such directories or a file in one.
pub const RUN_DIRS: [&str; 4] = [SOCKETS, PID_FILE, "stats_temp_directory", "log_directory"];

impl Postmaster {
    /// Creates the missing directories that `parameters` name; relative paths are left to the server. Where the owner lacks
    /// permission, root creates those that the node file names (`own`) or that packages use, but no others: their names may
    /// come from a superuser of the database.
    ///
    /// # Errors
    /// A socket directory cannot be created, without which the server would not start. Failures for the other directories
    /// are logged.
    pub fn make_run_dirs(
        &self,
        parameters: &BTreeMap<String, String>,
        own: &BTreeMap<String, String>,
    ) -> Result<(), PostgresError> {
        for name in RUN_DIRS {
            let value = parameters.get(name).map_or("", String::as_str);
            for (dir, mode) in wanted(name, value) {
                if dir.exists() {
                    continue;
                }
                let named = own.get(name).map_or("", String::as_str);
                let is_own = USUAL.iter().any(|usual| dir.starts_with(usual))
                    || wanted(name, named).iter().any(|(known, _)| *known == dir);
                let made = if is_own {
                    files::make_dir(&dir, mode, self.postgres.owner())
                } else {
                    files::make_dir_as_owner(&dir, mode)
                };
                match made {
                    Ok(()) => tracing::info!("{name}: created missing directory {}", dir.display()),
                    Err(why) if name == SOCKETS => {
                        return Err(PostgresError::Misconfigured(format!(
                            "{name}: {why}. Hint: create the directory, owned by the user that \
                             PostgreSQL runs as, or specify another one"
                        )));
                    }
                    Err(why) => tracing::warn!("{name}: {why}"),
                }
            }
        }
        Ok(())
    }
}

/// The absolute directories that a parameter's value names, each with the mode to create it with.
fn wanted(name: &str, value: &str) -> Vec<(PathBuf, u32)> {
    let absolute = |path: &str| Some(PathBuf::from(path)).filter(|path| path.is_absolute());
    match name {
        // An abstract socket (`@name`) has no directory.
        SOCKETS => value
            .split(',')
            .filter_map(|dir| absolute(dir.trim().trim_matches('"')))
            .map(|dir| (dir, SOCKETS_MODE))
            .collect(),
        PID_FILE => absolute(value)
            .as_deref()
            .and_then(Path::parent)
            .map(|dir| (dir.to_owned(), 0o755))
            .into_iter()
            .collect(),
        _ => absolute(value).map(|dir| (dir, 0o700)).into_iter().collect(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn directories_that_a_start_needs() {
        let of = |name, value| -> Vec<String> {
            let shown = |(dir, mode): (PathBuf, u32)| format!("{} {mode:o}", dir.display());
            wanted(name, value).into_iter().map(shown).collect()
        };
        assert_eq!(
            of(SOCKETS, "/run/herd, @abstract, \"/tmp/a b\""),
            ["/run/herd 2775", "/tmp/a b 2775"]
        );
        assert_eq!(of(SOCKETS, ""), [""; 0]);
        assert_eq!(of(PID_FILE, "/run/pg/15.pid"), ["/run/pg 755"]);
        assert_eq!(of("log_directory", "log"), [""; 0]);
        assert_eq!(of("log_directory", "/var/log/pg"), ["/var/log/pg 700"]);
    }
}
