//! Checks that the installed PgBouncer can run the files of `matriarch init --pgbouncer`.

use matriarch_core::config::Config;
use std::path::PathBuf;
use std::process::{Command, Stdio};

/// The first version whose prepared statements survive the `DISCARD ALL` after each transaction.
const OLDEST: (u32, u32) = (1, 22);
/// The directories in which systemd searches for it; an ordinary user's PATH lacks some.
const DIRECTORIES: [&str; 4] = ["/usr/local/sbin", "/usr/local/bin", "/usr/sbin", "/usr/bin"];

/// It is no error, because the daemon runs without PgBouncer, and a rolling restart must not depend on where that is installed.
pub(super) fn warning(config: &Config) -> Option<String> {
    config.notify.generated_pgbouncer()?;
    let why = problem()?;
    let (major, minor) = OLDEST;
    Some(format!(
        "notify.pgbouncer: PgBouncer {major}.{minor} or later is required, but {why}. Hint: install the package pgbouncer from \
         https://apt.postgresql.org or https://yum.postgresql.org"
    ))
}

fn problem() -> Option<String> {
    let path = std::env::var_os("PATH").unwrap_or_default();
    let directories = std::env::split_paths(&path).chain(DIRECTORIES.map(PathBuf::from));
    let Some(binary) = directories
        .map(|dir| dir.join("pgbouncer"))
        .find(|file| file.is_file())
    else {
        return Some("it is not installed".to_owned());
    };
    let output = Command::new("timeout")
        .args(["-s", "KILL", "10"])
        .arg(&binary)
        .arg("--version")
        .stdin(Stdio::null())
        .output();
    match output
        .ok()
        .and_then(|output| version(&String::from_utf8_lossy(&output.stdout)))
    {
        Some(found) if found >= OLDEST => None,
        Some((major, minor)) => Some(format!("{} is version {major}.{minor}", binary.display())),
        None => Some(format!(
            "`{} --version` did not print a version",
            binary.display()
        )),
    }
}

/// Parses a text such as `PgBouncer 1.21.0`.
fn version(text: &str) -> Option<(u32, u32)> {
    let mut numbers = text
        .strip_prefix("PgBouncer ")?
        .split(|c: char| !c.is_ascii_digit());
    Some((numbers.next()?.parse().ok()?, numbers.next()?.parse().ok()?))
}
