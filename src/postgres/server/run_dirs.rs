//! Creates the directories that a server needs at its start and that a reboot may have removed, such as those in /run.

use crate::conf::syntax;
use crate::datadir::access::may;
use crate::{PostgresError, Postmaster, files};
use jiff::Timestamp;
use jiff::fmt::strtime::{BrokenDownTime, Config, PosixCustom};
use jiff::tz::TimeZone;
use matriarch_core::config::boolean;
use nix::unistd::AccessFlags;
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

const SOCKETS: &str = "unix_socket_directories";
/// Debian's mode: members of the owner's group may create sockets there.
const SOCKETS_MODE: u32 = 0o2775;
/// The socket directories of distribution packages.
const USUAL: [&str; 2] = ["/run/postgresql", "/var/run/postgresql"];
const LOGS: &str = "log_directory";
const IN_PLACE: &str = "allow_in_place_tablespaces";
/// Earlier versions only warn of a tablespace that is in place without that parameter.
const IN_PLACE_PANICS_SINCE: u32 = 15;
const PID_FILE: &str = "external_pid_file";

/// The parameters that name such directories or a file in one.
pub const RUN_DIRS: [&str; 4] = [SOCKETS, PID_FILE, "stats_temp_directory", LOGS];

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
                let made = if is_own(name, &dir, own) {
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

    /// Checks that a start would find or create the directories of the sockets and of the log, could write there, and would accept those of the
    /// tablespaces. A trial start uses none of them. Blocking.
    ///
    /// # Errors
    /// `Misconfigured` if it would not.
    pub fn check_run_dirs(
        &self,
        parameters: &BTreeMap<String, String>,
        own: &BTreeMap<String, String>,
    ) -> Result<(), PostgresError> {
        let included = self.postgres.conf().operators_conf()?;
        let included = included.map(|file| syntax::settings(&file, 0)).transpose()?;
        let value = |name: &str| {
            let last = || included.iter().flatten().rfind(|it| it.name == name);
            parameters.get(name).cloned().or_else(|| Some(last()?.value()))
        };
        let sockets = wanted(SOCKETS, &value(SOCKETS).unwrap_or_default());
        let mut dirs = Vec::from_iter(sockets.into_iter().map(|(dir, _)| (SOCKETS, dir)));
        let is_on = |name| value(name).and_then(|it| boolean(&it)) == Some(true);
        let data_dir = self.postgres.data_dir();
        let mut log = None;
        if is_on("logging_collector") {
            let dir = data_dir.join(value(LOGS).unwrap_or_else(|| "log".to_owned()));
            let zone = value("log_timezone").unwrap_or_else(|| "UTC".to_owned());
            let name = value("log_filename").and_then(|name| log_name(&name, &zone, Timestamp::now()));
            log = name.map(|name| dir.join(name));
            dirs.push((LOGS, dir));
        }
        let is_root = self.postgres.owner().is_some();
        let _as_owner = files::as_owner();
        for (name, dir) in dirs {
            let nearest = dir.ancestors().find(|it| it.exists()).unwrap_or(&dir);
            let is_made_by_root = nearest != dir && is_root && is_own(name, &dir, own);
            if !is_made_by_root && let Err(why) = may(nearest, AccessFlags::W_OK | AccessFlags::X_OK) {
                return Err(PostgresError::Misconfigured(format!(
                    "{name}: PostgreSQL's user cannot create or write in {}: {}",
                    dir.display(),
                    why.desc()
                )));
            }
        }
        if let Some(log) = log.filter(|log| log.exists())
            && let Err(why) = may(&log, AccessFlags::W_OK)
        {
            return Err(PostgresError::Misconfigured(format!(
                "log_filename: PostgreSQL's user cannot write to {}: {}",
                log.display(),
                why.desc()
            )));
        }
        let tablespaces = data_dir
            .join("pg_tblspc")
            .read_dir()
            .into_iter()
            .flatten()
            .flatten();
        let mut in_place = tablespaces.map(|entry| entry.path()).filter(|path| {
            !path.is_symlink()
                && path
                    .file_name()
                    .and_then(|name| name.to_str()?.parse::<u32>().ok())
                    .is_some()
        });
        match in_place.next() {
            Some(path) if self.postgres.version().major >= IN_PLACE_PANICS_SINCE && !is_on(IN_PLACE) => {
                Err(PostgresError::Misconfigured(format!(
                    "{} is not a symbolic link, so a standby needs {IN_PLACE}",
                    path.display()
                )))
            }
            _ => Ok(()),
        }
    }
}

/// The name of the log file that a server would open at that time. The default name has the seconds in it, so that is a new file.
fn log_name(pattern: &str, zone: &str, now: Timestamp) -> Option<String> {
    // PostgreSQL also accepts a POSIX rule, and does not require its abbreviation.
    let zone = match zone {
        "localtime" => TimeZone::try_system(),
        _ => TimeZone::get(zone)
            .or_else(|_| TimeZone::posix(zone))
            .or_else(|_| TimeZone::posix(&format!("UTC{zone}"))),
    };
    let config = Config::new().custom(PosixCustom::new()).lenient(true);
    let time = BrokenDownTime::from(&now.to_zoned_datetime(zone.ok()?));
    time.to_string_with_config(&config, pattern).ok()
}

/// Whether root may create this directory of a parameter.
fn is_own(name: &str, dir: &Path, own: &BTreeMap<String, String>) -> bool {
    let named = own.get(name).map_or("", String::as_str);
    USUAL.iter().any(|usual| dir.starts_with(usual))
        || wanted(name, named).iter().any(|(known, _)| known == dir)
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
    fn the_log_file_is_named_in_any_kind_of_time_zone() {
        let now = "2027-01-10T01:00:00Z".parse().unwrap();
        for zone in ["America/Sao_Paulo", "<-03>3", "UTC+3", "+03"] {
            assert_eq!(log_name("%a-%H.log", zone, now).unwrap(), "Sat-22.log", "{zone}");
        }
    }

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
