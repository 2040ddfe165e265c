//! PostgreSQL without Matriarch, for baselines and for servers that an operator starts manually.

use crate::cluster::postgres_ids;
use crate::node_file::PASSWORD;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

/// Directory of PostgreSQL's binaries: `PG_BIN`, else the newest of the usual places.
pub fn bin_dir() -> PathBuf {
    if let Some(dir) = std::env::var_os("PG_BIN") {
        return PathBuf::from(dir);
    }
    let mut found: Vec<(u32, PathBuf)> = Vec::new();
    for entry in std::fs::read_dir("/usr/lib/postgresql")
        .into_iter()
        .flatten()
        .flatten()
    {
        let dir = entry.path().join("bin");
        let version = entry.file_name().to_str().and_then(|name| name.parse().ok());
        if let (Some(version), true) = (version, dir.join("pg_basebackup").is_file()) {
            found.push((version, dir));
        }
    }
    for entry in std::fs::read_dir("/usr").into_iter().flatten().flatten() {
        let name = entry.file_name();
        let version = name
            .to_str()
            .and_then(|name| name.strip_prefix("pgsql-")?.parse().ok());
        if let Some(version) = version {
            found.push((version, entry.path().join("bin")));
        }
    }
    found.into_iter().max().expect("PostgreSQL is installed").1
}

/// The major version of those binaries.
pub fn major() -> u32 {
    let output = run("postgres", &["--version"]);
    let number = output
        .split(|letter: char| !letter.is_ascii_digit())
        .find(|part| !part.is_empty());
    number.and_then(|number| number.parse().ok()).expect("a version")
}

/// The programs of a major version, where `.ci/versions` has put them side by side, or as they are installed.
pub fn bin_dir_of(major: u32) -> Option<PathBuf> {
    let home = std::env::var("POSTGRES_HOME").unwrap_or_else(|_| "/var/tmp/matriarch-postgres".to_owned());
    let places = [
        format!("{home}/{major}/bin"),
        format!("/usr/lib/postgresql/{major}/bin"),
        format!("/usr/pgsql-{major}/bin"),
    ];
    places
        .map(PathBuf::from)
        .into_iter()
        .find(|dir| dir.join("pg_upgrade").is_file())
}

/// Whether that version is installed, in a release that `pg_upgrade` can reach. A minor release that stores the table option `pg_attver`
/// cannot be upgraded to one that does not know it; that is reported as skipped.
pub fn can_upgrade_to(major: u32) -> bool {
    let Some(target) = bin_dir_of(major) else {
        return false;
    };
    let has_option = |dir: PathBuf| {
        let mut grep = std::process::Command::new("grep");
        let found = grep.args(["-q", "pg_attver"]).arg(dir.join("postgres")).status();
        found.expect("grep runs").success()
    };
    let is_outdated = has_option(bin_dir()) && !has_option(target);
    if is_outdated {
        crate::skipped!("PostgreSQL {major} needs a later minor release");
    }
    !is_outdated
}

/// The newest version up to 18, or up to `TO`, that a cluster can be upgraded to.
pub fn newer_major() -> Option<u32> {
    let newest = std::env::var("TO").map_or(18, |to| to.parse().expect("TO is a major version"));
    let Some(new) = (major() + 1..=newest).rfind(|major| can_upgrade_to(*major)) else {
        crate::skipped!("there is no version newer than {}", major());
        return None;
    };
    Some(new)
}

/// Whether a pgBackRest is installed that supports those binaries; if not, the test is reported as skipped.
pub fn has_pgbackrest() -> bool {
    let output = Command::new("pgbackrest")
        .arg("version")
        .output()
        .map(|output| output.stdout)
        .unwrap_or_default();
    let minor = String::from_utf8_lossy(&output)
        .trim()
        .split('.')
        .nth(1)
        .and_then(|minor| minor.parse().ok());
    // It refuses a PostgreSQL that is newer than itself.
    let needed = match major() {
        ..=15 => 41,
        16 => 48,
        17 => 54,
        _ => 57,
    };
    if minor < Some(needed) {
        crate::skipped!("pgbackrest 2.{needed} or newer is not installed");
    }
    minor >= Some(needed)
}

/// Runs a PostgreSQL binary as the right user, and returns its output. Panics if it fails.
pub fn run(program: &str, arguments: &[&str]) -> String {
    try_run(program, arguments).unwrap_or_else(|text| panic!("{program} {arguments:?} failed: {text}"))
}

/// Runs a program of another version in a directory of its own, and fails with its output.
pub fn run_of(bin: &Path, program: &str, arguments: &[&str], dir: &Path) -> String {
    run_in(bin, program, arguments, dir)
        .unwrap_or_else(|text| panic!("{program} {arguments:?} failed: {text}"))
}

fn try_run(program: &str, arguments: &[&str]) -> Result<String, String> {
    run_in(&bin_dir(), program, arguments, Path::new("/"))
}

/// Runs a program in a directory, and returns its output.
///
/// # Errors
/// It fails; the error is its output.
pub fn run_in(bin: &Path, program: &str, arguments: &[&str], dir: &Path) -> Result<String, String> {
    let mut command = Command::new(bin.join(program));
    command
        .args(arguments)
        .current_dir(dir)
        .env("PGPASSWORD", PASSWORD)
        .stdin(Stdio::null());
    if let Some((uid, gid)) = postgres_ids() {
        command.uid(uid.as_raw()).gid(gid.as_raw());
    }
    let output = command.output().map_err(|error| error.to_string())?;
    let text = format!(
        "{}{}",
        String::from_utf8_lossy(&output.stdout),
        String::from_utf8_lossy(&output.stderr)
    );
    if output.status.success() {
        Ok(text)
    } else {
        Err(text)
    }
}

/// Creates an empty database cluster, unrelated to any other.
pub fn initdb(data_dir: &Path) {
    let dir = data_dir.display().to_string();
    run(
        "initdb",
        &[
            "-D",
            &dir,
            "-U",
            "postgres",
            "-A",
            "trust",
            "-k",
            "-N",
            "--locale=C",
            "-E",
            "UTF8",
        ],
    );
}

/// Starts a server by hand with more command-line options and waits until it answers.
pub fn start(data_dir: &Path, options: &str) {
    let dir = data_dir.display().to_string();
    // The log goes to the directory above: one inside would be carried along by clones.
    let log = data_dir.with_extension("by-hand.log").display().to_string();
    if let Err(text) = try_run(
        "pg_ctl",
        &["-D", &dir, "-l", &log, "-o", options, "-w", "-t", "30", "start"],
    ) {
        let output = std::fs::read_to_string(&log).unwrap_or_default();
        panic!("PostgreSQL in {dir} cannot be started: {text}\n{output}");
    }
}

/// Promotes a server by hand and waits for it.
pub fn promote(data_dir: &Path) {
    run(
        "pg_ctl",
        &["-D", &data_dir.display().to_string(), "-w", "-t", "30", "promote"],
    );
}

/// Stops a server by hand.
pub fn stop(data_dir: &Path) {
    run(
        "pg_ctl",
        &[
            "-D",
            &data_dir.display().to_string(),
            "-m",
            "fast",
            "-w",
            "-t",
            "30",
            "stop",
        ],
    );
}

/// Restores a node's repository with pgBackRest and the generated configuration file alone. The server runs afterwards, with its socket
/// in `dir`, and has replayed the whole archive.
pub fn restore(node: &crate::node::Node, dir: &Path, more: &[&str]) {
    let options = [
        format!(
            "--config={}/pgbackrest-{}/pgbackrest.conf",
            node.dir.display(),
            node.name
        ),
        format!("--pg1-path={}", dir.display()),
        format!("--tablespace-map-all={}.spaces", dir.display()),
    ];
    let words = options
        .iter()
        .map(String::as_str)
        .chain(more.iter().copied())
        .chain(["--stanza=main", "--archive-mode=off", "restore"]);
    let path = std::env::var_os("PATH").expect("a search path");
    let bin = std::env::split_paths(&path)
        .find(|dir| dir.join("pgbackrest").is_file())
        .expect("pgBackRest is installed");
    run_of(&bin, "pgbackrest", &words.collect::<Vec<_>>(), Path::new("/"));
    let conf = format!(
        "listen_addresses = ''\nunix_socket_directories = '{}'\nhot_standby = off\n",
        dir.display()
    );
    std::fs::write(dir.join("postgresql.conf"), conf).expect("its settings");
    start(dir, "");
    let is_ready = || {
        std::fs::read_to_string(dir.join("postmaster.pid"))
            .expect("the server runs")
            .contains("ready")
    };
    for _ in 0..60_000 {
        if is_ready() {
            break;
        }
        std::thread::sleep(std::time::Duration::from_millis(10));
    }
}
