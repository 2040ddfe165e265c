//! Finds PostgreSQL's binaries, their version, and the user they must run as.

use super::error::PostgresError;
use super::files::{self, Owner};
use matriarch_base::clock;
use matriarch_base::proc::Process;
use matriarch_core::cluster::{MAJORS, Moment, NEWEST_TESTED};
use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::{Mutex, PoisonError};

/// The binaries that Matriarch runs; a directory that lacks one of them is not used.
pub const PROGRAMS: [&str; 5] = [
    "postgres",
    "initdb",
    "pg_basebackup",
    "pg_rewind",
    "pg_controldata",
];

/// A version of PostgreSQL.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Version {
    /// The major version: `15`.
    pub major: u32,
    /// The value of `server_version_num`: `150018`.
    pub num: u32,
    /// The version as the program prints it: `15.18 (Debian 15.18-0+deb12u1)`.
    pub text: String,
}

impl Version {
    /// Whether Matriarch has been tested with this major version.
    pub fn is_tested(&self) -> bool {
        self.major <= NEWEST_TESTED
    }

    /// Parses `postgres (PostgreSQL) 15.18 (...)`.
    fn parse(line: &str) -> Option<Self> {
        let text = line.trim().strip_prefix("postgres (PostgreSQL) ")?.to_owned();
        let number = text.split_whitespace().next()?;
        let major: u32 = number.split(|c: char| !c.is_ascii_digit()).next()?.parse().ok()?;
        // Development versions (`19devel`, `18beta1`) have no minor number.
        let minor: u32 = number
            .split_once('.')
            .and_then(|(_, minor)| minor.parse().ok())
            .unwrap_or(0);
        Some(Self {
            major,
            num: major * 10_000 + minor,
            text,
        })
    }
}

/// The binaries that are installed now, compared with a running server.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Installed {
    /// Their `server_version_num`; `None` if one is missing, or the server cannot be executed.
    pub version: Option<u32>,
    /// Whether the file that the postmaster runs is known to have been replaced or removed.
    pub is_replaced: bool,
}

impl crate::Postgres {
    /// Examines the installed binaries; blocking.
    pub fn installed(&self, postmaster: i32) -> Installed {
        let running = Process::of(postmaster).exe();
        Installed {
            version: self.installed_version().ok().map(|version| version.num),
            is_replaced: running.is_ok_and(|path| path.to_string_lossy().ends_with(" (deleted)")),
        }
    }

    fn installed_version(&self) -> Result<Version, PostgresError> {
        let (dir, names) = (&self.binaries().dir, &self.binaries().names);
        match missing(dir, names) {
            Some(program) => Err(PostgresError::Misconfigured(format!(
                "{} is missing",
                program_path(dir, names, program).display()
            ))),
            None => version(&program_path(dir, names, "postgres")),
        }
    }

    /// Checks what a start needs and a trial without the data does not show; blocking.
    pub(crate) fn check_installation(&self) -> Result<(), PostgresError> {
        self.installed_version()
            .map_err(|why| PostgresError::Misconfigured(why.to_string()))?;
        let dir = self.data_dir();
        let mode = fs::metadata(dir)
            .map_err(PostgresError::file("examine the directory", dir))?
            .mode();
        if mode & 0o027 != 0 {
            return Err(PostgresError::Misconfigured(format!(
                "the permissions of {} must be 0700 or 0750",
                dir.display()
            )));
        }
        Ok(())
    }
}

/// File names of binaries that are not called as PostgreSQL calls them.
type Names = BTreeMap<String, String>;

/// The path of a program.
pub(super) fn program_path(dir: &Path, names: &Names, program: &str) -> PathBuf {
    dir.join(names.get(program).map_or(program, String::as_str))
}

/// The directory that holds all the binaries, and their version.
pub(super) fn locate(setting: Option<&Path>, names: &Names) -> Result<(PathBuf, Version), PostgresError> {
    let dir = match setting {
        Some(dir) => match missing(dir, names) {
            None => dir.to_owned(),
            Some(program) => {
                return Err(PostgresError::Misconfigured(format!(
                    "postgresql.bin_dir: could not find {}. Hint: specify the directory that contains \
                     all PostgreSQL binaries, and list renamed binaries in postgresql.bin_name",
                    program_path(dir, names, program).display()
                )));
            }
        },
        None => search(names).ok_or_else(|| {
            PostgresError::Misconfigured(format!(
                "no directory in PATH, /usr/lib/postgresql/*/bin or /usr/pgsql-*/bin contains all of \
                 {}. Hint: set postgresql.bin_dir",
                PROGRAMS.join(", ")
            ))
        })?,
    };
    let version = version(&program_path(&dir, names, "postgres"))?;
    if !MAJORS.contains(&version.major) {
        return Err(PostgresError::Misconfigured(format!(
            "postgresql.bin_dir: {} contains PostgreSQL {}; versions {} to {} are supported",
            dir.display(),
            version.text,
            MAJORS.start(),
            NEWEST_TESTED
        )));
    }
    Ok((dir, version))
}

/// The directory with the binaries of a major version: installed as distributions do, or as `beside` is, with another number.
pub(super) fn bin_dir_of(major: u32, beside: &Path, names: &Names) -> Option<PathBuf> {
    let number = major.to_string();
    let is_number = |part: &str| part.parse::<u32>().is_ok_and(|found| MAJORS.contains(&found));
    let parts = beside.components().map(|part| match part.as_os_str().to_str() {
        Some(part) if is_number(part) => PathBuf::from(&number),
        Some(part) if part.strip_prefix("pgsql-").is_some_and(is_number) => {
            PathBuf::from(format!("pgsql-{number}"))
        }
        _ => PathBuf::from(part.as_os_str()),
    });
    let places = [
        parts.collect(),
        PathBuf::from(format!("/usr/lib/postgresql/{number}/bin")),
        PathBuf::from(format!("/usr/pgsql-{number}/bin")),
    ];
    let is_it = |dir: &PathBuf| {
        let found = missing(dir, names)
            .is_none()
            .then(|| version(&program_path(dir, names, "postgres")));
        found.is_some_and(|found| found.is_ok_and(|found| found.major == major))
    };
    places.into_iter().find(is_it)
}

/// The binaries that fit the data, if the configured ones are of another version: after a major upgrade the node file still names the
/// old ones.
pub(super) fn fitting(found: (PathBuf, Version), data_dir: &Path, names: &Names) -> (PathBuf, Version) {
    let data = files::read(&data_dir.join("PG_VERSION"))
        .ok()
        .flatten()
        .unwrap_or_default();
    let Some(major) = data.trim().parse().ok().filter(|major| *major != found.1.major) else {
        return found;
    };
    let other = bin_dir_of(major, &found.0, names);
    let other = other.and_then(|dir| Some((version(&program_path(&dir, names, "postgres")).ok()?, dir)));
    other.map_or(found, |(version, dir)| (dir, version))
}

fn missing(dir: &Path, names: &Names) -> Option<&'static str> {
    let is_missing = |program: &&str| !program_path(dir, names, program).is_file();
    PROGRAMS.into_iter().find(is_missing)
}

fn search(names: &Names) -> Option<PathBuf> {
    let path = std::env::var_os("PATH").unwrap_or_default();
    let in_path = std::env::split_paths(&path).find(|dir| dir.is_absolute() && missing(dir, names).is_none());
    in_path.or_else(|| {
        let debian = numbered("/usr/lib/postgresql", "");
        let red_hat = numbered("/usr", "pgsql-");
        let whole = debian
            .into_iter()
            .chain(red_hat)
            .filter(|(_, dir)| missing(dir, names).is_none());
        whole
            .filter(|(major, _)| MAJORS.contains(major))
            .max_by_key(|(major, _)| (*major <= NEWEST_TESTED, *major))
            .map(|(_, dir)| dir)
    })
}

/// The `bin` directory of every `<parent>/<prefix><number>`, with its number.
fn numbered(parent: &str, prefix: &str) -> Vec<(u32, PathBuf)> {
    let Ok(entries) = fs::read_dir(parent) else {
        return Vec::new();
    };
    let number = |entry: fs::DirEntry| {
        let name = entry.file_name().to_str()?.strip_prefix(prefix)?.parse().ok()?;
        Some((name, entry.path().join("bin")))
    };
    entries.flatten().filter_map(number).collect()
}

/// The version of a server program. Loading one takes tens of milliseconds, for which clients wait at a change of versions; so the
/// answer is kept while the file stays the same, but not for long: it may be a script that runs another one.
fn version(program: &Path) -> Result<Version, PostgresError> {
    const KEPT_MS: u64 = 60_000;
    /// Device, inode and time of the last change.
    type File = (u64, u64, i64, i64);
    static KNOWN: Mutex<BTreeMap<File, (Version, Moment)>> = Mutex::new(BTreeMap::new());
    let known = || KNOWN.lock().unwrap_or_else(PoisonError::into_inner);
    let meta = fs::metadata(program).map_err(PostgresError::file("run the program", program))?;
    let file = (meta.dev(), meta.ino(), meta.ctime(), meta.ctime_nsec());
    let now = clock::now();
    known().retain(|_, (_, at)| now.since(*at) < KEPT_MS);
    if let Some((version, _)) = known().get(&file) {
        return Ok(version.clone());
    }
    let version = ask_version(program)?;
    known().insert(file, (version.clone(), now));
    Ok(version)
}

fn ask_version(program: &Path) -> Result<Version, PostgresError> {
    let output = std::process::Command::new(program)
        .arg("--version")
        .env("LC_ALL", "C")
        .output()
        .map_err(PostgresError::file("run the program", program))?;
    let text = String::from_utf8_lossy(&output.stdout);
    Version::parse(&text).ok_or_else(|| {
        PostgresError::Misconfigured(format!(
            "{} is not a PostgreSQL binary: --version printed '{}'",
            program.display(),
            text.trim()
        ))
    })
}

/// The user that PostgreSQL's binaries must run as; `None` if it is the daemon's own. A directory without data may have
/// any owner: it may be the mount point of a volume that is not mounted.
pub(super) fn owner(data_dir: &Path) -> Result<Option<Owner>, PostgresError> {
    let is_data = |entry: fs::DirEntry| entry.file_name() != "lost+found";
    let has_data = || fs::read_dir(data_dir).is_ok_and(|entries| entries.flatten().any(is_data));
    match present_owner(data_dir) {
        Err(_) if !has_data() => owner_by(data_dir, None),
        found => found,
    }
}

/// Like [`owner`], but any existing directory must belong to a user that PostgreSQL can run as.
pub(super) fn present_owner(data_dir: &Path) -> Result<Option<Owner>, PostgresError> {
    owner_by(data_dir, fs::metadata(data_dir).ok())
}

/// `here`: the metadata of the directory; without it the directories above decide.
fn owner_by(data_dir: &Path, here: Option<fs::Metadata>) -> Result<Option<Owner>, PostgresError> {
    let shown = data_dir.display();
    let data_dir = &files::resolve_link(data_dir);
    let us = nix::unistd::geteuid().as_raw();
    if us != 0 {
        return match here {
            Some(meta) if meta.uid() != us => Err(PostgresError::Misconfigured(format!(
                "postgresql.data_dir: {shown} is owned by {}. Hint: run Matriarch as that user or as root",
                user_name(meta.uid())
            ))),
            _ => Ok(None),
        };
    }
    if let Some(meta) = here {
        if meta.uid() == 0 {
            return Err(PostgresError::Misconfigured(format!(
                "postgresql.data_dir: {shown} is owned by root, and PostgreSQL cannot run as root. \
                 Hint: change its owner to the user that PostgreSQL should run as"
            )));
        }
        return Ok(Some(owner_of(&meta)));
    }
    let above = data_dir
        .ancestors()
        .skip(1)
        .filter_map(|dir| fs::metadata(dir).ok())
        .find(|meta| meta.uid() != 0);
    if let Some(meta) = above {
        return Ok(Some(owner_of(&meta)));
    }
    match nix::unistd::User::from_name("postgres") {
        Ok(Some(user)) => Ok(Some(Owner {
            uid: user.uid.as_raw(),
            gid: user.gid.as_raw(),
        })),
        _ => Err(PostgresError::Misconfigured(format!(
            "postgresql.data_dir: {shown} does not exist, and there is no user postgres. Hint: create \
             the directory, owned by the user that PostgreSQL should run as"
        ))),
    }
}

/// The owner of a directory, with that user's primary group if the user has an account.
fn owner_of(meta: &fs::Metadata) -> Owner {
    let user = nix::unistd::User::from_uid(meta.uid().into()).ok().flatten();
    let gid = user.map_or(meta.gid(), |user| user.gid.as_raw());
    Owner { uid: meta.uid(), gid }
}

fn user_name(uid: u32) -> String {
    match nix::unistd::User::from_uid(uid.into()) {
        Ok(Some(user)) => user.name,
        _ => format!("user {uid}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn binaries_can_have_custom_names() {
        let dir = tempfile::tempdir().unwrap();
        let names = Names::from([("postgres".to_owned(), "postgres-15".to_owned())]);
        for program in PROGRAMS {
            let text = "#!/bin/sh\necho 'postgres (PostgreSQL) 15.18'\n";
            let path = program_path(dir.path(), &names, program);
            fs::write(&path, text).unwrap();
            let mode = std::os::unix::fs::PermissionsExt::from_mode(0o755);
            fs::set_permissions(&path, mode).unwrap();
        }
        let (_, version) = locate(Some(dir.path()), &names).unwrap();
        assert_eq!(version.num, 150_018);
        let refused = locate(Some(dir.path()), &Names::new()).unwrap_err();
        assert!(
            refused
                .to_string()
                .contains("/postgres. Hint: specify the directory"),
            "{refused}"
        );
    }

    #[test]
    fn versions() {
        let version = Version::parse("postgres (PostgreSQL) 15.18 (Debian 15.18-0+deb12u1)\n").unwrap();
        assert_eq!((version.major, version.num), (15, 150_018));
        let beta = Version::parse("postgres (PostgreSQL) 18beta1").unwrap();
        assert_eq!((beta.major, beta.num), (18, 180_000));
        assert!(Version::parse("something else").is_none());
    }
}
