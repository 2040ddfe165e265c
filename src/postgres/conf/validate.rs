//! Finds the parameters that the server's own program rejects, so that no value prevents a server from starting.
//!
//! `postgres -C` reads a configuration file, checks every name and value in it and exits; it touches no data. Errors that
//! only a start reveals, such as a missing library or conflicting parameters, are found by start_check.rs.

use super::syntax;
use crate::run::Program;
use crate::{PostgresError, StartCheck};
use nix::sys::memfd::{MFdFlags, memfd_create};
use std::collections::BTreeMap;
use std::fs::File;
use std::io::Write;
use std::time::Duration;

const DEADLINE: Duration = Duration::from_secs(10);
/// The unit in which `shared_buffers` is printed, in bytes.
const BLOCK: u64 = 8 << 10;
/// The parameter that is read back, because its value may exceed the machine's memory.
const BUFFERS: &str = "shared_buffers";
/// Settings that make the server's messages predictable; the command line overrides the file.
const PLAIN_LOG_SETTINGS: [&str; 5] = [
    "lc_messages=C",
    "log_destination=stderr",
    "log_error_verbosity=default",
    "log_line_prefix=",
    "log_min_messages=warning",
];

/// A parameter that PostgreSQL rejects.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Refused {
    /// The name as given.
    pub name: String,
    /// PostgreSQL's message.
    pub why: String,
}

impl StartCheck {
    /// The parameters that this version of PostgreSQL rejects, sorted by name.
    pub async fn validate(
        &self,
        parameters: &BTreeMap<String, String>,
    ) -> Result<Vec<Refused>, PostgresError> {
        let mut left = parameters.clone();
        left.retain(|name, _| syntax::is_name(name));
        let invalid_names = parameters.keys().filter(|name| !left.contains_key(*name));
        let mut refused: Vec<Refused> = invalid_names
            .map(|name| Refused {
                name: name.clone(),
                why: "invalid parameter name".to_owned(),
            })
            .collect();
        // The server checks names first and values in the next run; each run finds at least one more error or is the last.
        loop {
            let found = self.validate_once(&left).await?;
            if found.is_empty() {
                refused.sort_by(|a, b| a.name.cmp(&b.name));
                return Ok(refused);
            }
            for one in &found {
                left.remove(&one.name);
            }
            refused.extend(found);
        }
    }

    async fn validate_once(
        &self,
        parameters: &BTreeMap<String, String>,
    ) -> Result<Vec<Refused>, PostgresError> {
        let text = syntax::lines(parameters);
        let file = memfd_file(&text).map_err(|why| Program::failed("postgres", why.to_string()))?;
        // `-D` is required, but the directory is not read.
        let mut program = Program::new("postgres", DEADLINE)
            .args(["-C", BUFFERS, "-D", "/", "--config-file=/dev/stdin"])
            .stdin(file);
        for setting in PLAIN_LOG_SETTINGS {
            program = program.arg("-c").arg(setting);
        }
        let mut stderr = Vec::new();
        let mut buffers = None;
        let answer = |line: &str| buffers = line.trim().parse::<u64>().ok();
        let finished = self
            .postgres
            .binaries()
            .watch(program, answer, |line| stderr.push(line.to_owned()))
            .await?;
        if finished.success {
            let given = parameters.keys().find(|name| name.eq_ignore_ascii_case(BUFFERS));
            let too_much = given.zip(buffers).and_then(|(name, blocks)| {
                Some(Refused {
                    name: name.clone(),
                    // The kernel refuses an allocation that exceeds memory and swap.
                    why: exceeds_memory(
                        blocks.saturating_mul(BLOCK),
                        matriarch_base::proc::total_memory()?,
                    )?,
                })
            });
            return Ok(too_much.into_iter().collect());
        }
        let found = read(&stderr, parameters);
        if found.is_empty() {
            return Err(Program::failed("postgres", finished.last_lines));
        }
        Ok(found)
    }
}

/// An error message if `wanted` bytes exceed the `there` bytes of memory.
fn exceeds_memory(wanted: u64, there: u64) -> Option<String> {
    (wanted > there).then(|| {
        let wanted = wanted >> 20;
        let there = there >> 20;
        format!("{wanted} MB exceeds the memory of this machine ({there} MB)")
    })
}

fn memfd_file(text: &str) -> std::io::Result<File> {
    let mut file = File::from(memfd_create("matriarch-vet", MFdFlags::MFD_CLOEXEC)?);
    file.write_all(text.as_bytes())?;
    Ok(file)
}

/// Parses the `LOG:` lines that name one of the parameters, each with its `DETAIL:` and `HINT:`.
fn read(stderr: &[String], parameters: &BTreeMap<String, String>) -> Vec<Refused> {
    let mut found: Vec<Refused> = Vec::new();
    let mut open = false;
    for line in stderr {
        if let Some(message) = line.strip_prefix("LOG:  ") {
            let name = message
                .split_once("parameter \"")
                .and_then(|(_, rest)| rest.split('"').next())
                .and_then(|name| parameters.keys().find(|given| given.eq_ignore_ascii_case(name)));
            let fresh = name.filter(|name| found.iter().all(|refused| refused.name != **name));
            open = fresh.is_some();
            if let Some(name) = fresh {
                let why = message.split(" in file \"/dev/stdin\"").next().unwrap_or(message);
                found.push(Refused {
                    name: name.clone(),
                    why: why.to_owned(),
                });
            }
        } else if let Some(more) = line.strip_prefix("DETAIL:  ").or(line.strip_prefix("HINT:  "))
            && open
            && let Some(refused) = found.last_mut()
        {
            refused.why.push_str(&format!("; {}", more.trim_end_matches('.')));
        }
    }
    found
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn server_errors_are_reported_per_parameter() {
        let given: BTreeMap<String, String> = ["timezone", "wal_level", "wrok_mem", "work_mem"]
            .map(|name| (name.to_owned(), String::new()))
            .into();
        let stderr = [
            "LOG:  skipping missing configuration file \"/postgresql.auto.conf\"",
            "LOG:  invalid value for parameter \"TimeZone\": \"Mars\"",
            "LOG:  invalid value for parameter \"wal_level\": \"foo\"",
            "HINT:  Available values: minimal, replica, logical.",
            "LOG:  unrecognized configuration parameter \"wrok_mem\" in file \"/dev/stdin\" line 2",
            "FATAL:  configuration file \"/dev/stdin\" contains errors",
        ]
        .map(str::to_owned);
        let messages: Vec<String> = read(&stderr, &given)
            .into_iter()
            .map(|refused| format!("{}: {}", refused.name, refused.why))
            .collect();
        assert_eq!(
            messages,
            [
                "timezone: invalid value for parameter \"TimeZone\": \"Mars\"",
                "wal_level: invalid value for parameter \"wal_level\": \"foo\"; Available values: \
                 minimal, replica, logical",
                "wrok_mem: unrecognized configuration parameter \"wrok_mem\"",
            ]
        );
    }
}
