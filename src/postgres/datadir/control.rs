//! Reads the control file of a data directory with pg_controldata.

use crate::cluster::{Lsn, STANDBY_MINIMUMS, Timeline};
use crate::postgres::PostgresError;
use crate::postgres::run::{Program, Programs};
use std::collections::BTreeMap;
use std::path::Path;
use std::str::FromStr;
use std::time::Duration;

/// Deadline of pg_controldata; it reads one small file.
const DEADLINE: Duration = Duration::from_secs(10);

/// The contents of the control file, as pg_controldata prints them.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Control {
    /// Database system identifier.
    pub system_id: u64,
    /// The timeline of the latest checkpoint.
    pub timeline: Timeline,
    /// The timeline of the minimum recovery point; zero if there is none. Crash recovery follows the higher of the two.
    pub recovery_timeline: Timeline,
    /// The database cluster state: `in production`, `shut down`, ...
    pub state: String,
    /// The data is a standby's: it last ran as one, or a signal file makes its next start one. The signal file that Matriarch
    /// keeps beside a primary's data does not count.
    pub standby: bool,
    /// The location of the latest checkpoint record.
    pub checkpoint: Lsn,
    /// The redo location of that checkpoint.
    pub redo: Lsn,
    /// The size of a WAL segment in bytes.
    pub segment: u64,
    /// The size of a WAL page in bytes.
    pub page: u64,
    /// `wal_log_hints` is on.
    pub wal_log_hints: bool,
    /// Data checksums are enabled.
    pub checksums: bool,
    /// The lowest values that a standby of this data may use, by parameter: those of its primary.
    pub at_least: BTreeMap<&'static str, u64>,
}

impl Control {
    /// Reads the control file of a data directory; blocking.
    pub(in crate::postgres) fn read(programs: &Programs, dir: &Path) -> Result<Self, PostgresError> {
        let program = Program::new("pg_controldata", DEADLINE).arg("-D").arg(dir);
        let output = programs.output(program)?;
        Self::parse(&output)
    }

    /// Parses the output of pg_controldata in the C locale.
    fn parse(text: &str) -> Result<Self, PostgresError> {
        let fields: BTreeMap<&str, &str> = text
            .lines()
            .filter_map(|line| line.split_once(':'))
            .map(|(key, value)| (key, value.trim()))
            .collect();
        let state: String = field(&fields, "Database cluster state")?;
        Ok(Self {
            standby: matches!(state.as_str(), "shut down in recovery" | "in archive recovery"),
            system_id: field(&fields, "Database system identifier")?,
            timeline: Timeline(field(&fields, "Latest checkpoint's TimeLineID")?),
            recovery_timeline: Timeline(field(&fields, "Min recovery ending loc's timeline")?),
            state,
            checkpoint: field(&fields, "Latest checkpoint location")?,
            redo: field(&fields, "Latest checkpoint's REDO location")?,
            segment: field(&fields, "Bytes per WAL segment")?,
            page: field(&fields, "WAL block size")?,
            wal_log_hints: field::<String>(&fields, "wal_log_hints setting")? == "on",
            checksums: field::<u32>(&fields, "Data page checksum version")? != 0,
            at_least: STANDBY_MINIMUMS
                .iter()
                .map(|(name, key)| field(&fields, key).map(|value| (*name, value)))
                .collect::<Result<_, _>>()?,
        })
    }
}

fn field<T: FromStr>(fields: &BTreeMap<&str, &str>, key: &str) -> Result<T, PostgresError> {
    let failed = |why| Program::failed("pg_controldata", why);
    let value = fields
        .get(key)
        .ok_or_else(|| failed(format!("'{key}' is missing from its output")))?;
    value
        .parse()
        .map_err(|_| failed(format!("invalid value '{value}' for '{key}' in its output")))
}
