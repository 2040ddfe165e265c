//! The daemon's names in Patroni: called as `patroni`, the program accepts that daemon's arguments; called as
//! `patroni_raft_controller`, it runs a witness. A symbolic link is enough.

use crate::api::CONTRACT;
use clap::Parser;
use std::ffi::{OsStr, OsString};
use std::path::{Path, PathBuf};

/// Commands that the guard starts; they are never translated, whatever the program is called.
const OWN: [&str; 1] = ["fence-notice"];

/// Run this node's daemon until SIGTERM.
#[derive(Debug, Parser)]
#[command(name = "patroni", version = CONTRACT)]
struct Patroni {
    /// Configuration file or directory; if omitted, only environment variables are used
    file: Option<PathBuf>,
    /// Validate the configuration and exit
    #[arg(long)]
    validate_config: bool,
    /// Accepted for compatibility; a port in use is never an error
    #[arg(short, long, requires = "validate_config")]
    ignore_listen_port: bool,
    /// Print the configuration, merged with the environment, if it is valid; secrets are masked
    #[arg(short, long, requires = "validate_config")]
    print: bool,
}

/// Run a witness, which votes but holds no data; the `postgresql` section is ignored.
#[derive(Debug, Parser)]
#[command(name = "patroni_raft_controller", version = CONTRACT)]
struct Controller {
    /// Configuration file or directory; if omitted, only environment variables are used
    file: Option<PathBuf>,
}

/// Translates the arguments of `patroni` and `patroni_raft_controller` into ours; others are returned unchanged.
///
/// # Errors
/// The arguments are invalid, or ask for help or the version.
pub(crate) fn translated(arguments: &[OsString]) -> Result<Vec<OsString>, clap::Error> {
    let stem = arguments.first().and_then(|name| Path::new(name).file_stem());
    let own = |word: &OsString| OWN.iter().any(|own| word == own);
    if arguments.get(1).is_some_and(own) {
        return Ok(arguments.to_vec());
    }
    let (words, file): (&[&str], _) = match stem.and_then(OsStr::to_str) {
        Some("patroni") => {
            let asked = Patroni::try_parse_from(arguments)?;
            let verb: &[&str] = match (asked.validate_config, asked.print) {
                (true, true) => &["matriarch", "check", "--print"],
                (true, false) => &["matriarch", "check"],
                (false, _) => &["matriarch", "run"],
            };
            (verb, asked.file)
        }
        Some("patroni_raft_controller") => {
            let asked = Controller::try_parse_from(arguments)?;
            (&["matriarch", "run", "--witness"], asked.file)
        }
        _ => return Ok(arguments.to_vec()),
    };
    let file = file.map(PathBuf::into_os_string);
    Ok(words.iter().map(OsString::from).chain(file).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn words(line: &str) -> Vec<OsString> {
        line.split(' ').map(OsString::from).collect()
    }

    #[test]
    fn patroni_command_lines_are_translated() {
        for (line, own) in [
            ("/usr/bin/patroni /etc/patroni", "matriarch run /etc/patroni"),
            ("patroni", "matriarch run"),
            ("patroni --validate-config a.yml", "matriarch check a.yml"),
            ("patroni --validate-config -i", "matriarch check"),
            (
                "patroni --validate-config --print a.yml",
                "matriarch check --print a.yml",
            ),
            (
                "patroni a.yml --validate-config -ip",
                "matriarch check --print a.yml",
            ),
            (
                "patroni_raft_controller.py a.yml",
                "matriarch run --witness a.yml",
            ),
            ("patroni_raft_controller", "matriarch run --witness"),
            ("patroni fence-notice x", "patroni fence-notice x"),
            ("patronictl list", "patronictl list"),
            ("matriarch --validate-config", "matriarch --validate-config"),
        ] {
            assert_eq!(translated(&words(line)).unwrap(), words(own), "{line}");
        }
        let version = translated(&words("patroni --version")).unwrap_err();
        assert_eq!(
            (version.to_string().as_str(), version.exit_code()),
            ("patroni 4.1.4\n", 0)
        );
        for line in [
            "patroni a.yml b.yml",
            "patroni -i a.yml",
            "patroni --print a.yml",
            "patroni --generate-config",
        ] {
            assert_eq!(translated(&words(line)).unwrap_err().exit_code(), 2, "{line}");
        }
    }
}
