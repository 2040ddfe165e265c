//! Reads the control file of a data directory with pg_controldata.

use crate::run::{Binaries, Program};
use crate::{Control, PostgresError, files};
use matriarch_core::cluster::{Lsn, STANDBY_MINIMUMS, Timeline};
use std::collections::BTreeMap;
use std::path::Path;
use std::str::FromStr;
use std::time::Duration;

/// Deadline of pg_controldata; it reads one small file.
const DEADLINE: Duration = Duration::from_secs(10);
/// The checksum follows the last field, whose position depends on the version. All fit into one sector.
const CHECKSUM_AT: std::ops::Range<usize> = 200..512;

/// Reads the control file of a data directory; blocking.
pub(crate) fn read(binaries: &Binaries, dir: &Path) -> Result<Control, PostgresError> {
    // pg_controldata only warns of a wrong checksum. A running server may be writing the file.
    let path = dir.join("global/pg_control");
    if let Some(bytes) = files::read_bytes(&path)?
        && !has_checksum(&bytes)
        && files::read_bytes(&path)? == Some(bytes)
    {
        return Err(PostgresError::Misconfigured(format!(
            "{} is damaged. Hint: run `matriarch reinit CLUSTER MEMBER` while another member is primary",
            path.display()
        )));
    }
    let program = Program::new("pg_controldata", DEADLINE).arg("-D").arg(dir);
    let output = binaries.output(program)?;
    parse(&output)
}

fn has_checksum(bytes: &[u8]) -> bool {
    let mut splits = CHECKSUM_AT.step_by(4).filter_map(|at| bytes.split_at_checked(at));
    splits.any(|(fields, rest)| rest.starts_with(&crc32c::crc32c(fields).to_ne_bytes()))
}

/// Parses the output of pg_controldata in the C locale.
fn parse(text: &str) -> Result<Control, PostgresError> {
    let fields: BTreeMap<&str, &str> = text
        .lines()
        .filter_map(|line| line.split_once(':'))
        .map(|(key, value)| (key, value.trim()))
        .collect();
    let state: String = field(&fields, "Database cluster state")?;
    let is_past_backup = field::<Lsn>(&fields, "Backup start location")? == Lsn(0);
    let recovery_point = field(&fields, "Minimum recovery ending location")?;
    let next_xid: String = field(&fields, "Latest checkpoint's NextXID")?;
    Ok(Control {
        consistent_at: (state == "in archive recovery" && is_past_backup).then_some(recovery_point),
        standby: matches!(state.as_str(), "shut down in recovery" | "in archive recovery"),
        system_id: field(&fields, "Database system identifier")?,
        timeline: Timeline(field(&fields, "Latest checkpoint's TimeLineID")?),
        recovery_timeline: Timeline(field(&fields, "Min recovery ending loc's timeline")?),
        state,
        lineage: None,
        checkpoint: field(&fields, "Latest checkpoint location")?,
        redo: field(&fields, "Latest checkpoint's REDO location")?,
        next_xid: next_xid
            .split_once(':')
            .and_then(|(_, xid)| xid.parse().ok())
            .ok_or_else(|| {
                Program::failed(
                    "pg_controldata",
                    format!("invalid transaction ID '{next_xid}' in its output"),
                )
            })?,
        segment: field(&fields, "Bytes per WAL segment")?,
        wal_log_hints: field::<String>(&fields, "wal_log_hints setting")? == "on",
        checksums: field::<u32>(&fields, "Data page checksum version")? != 0,
        at_least: STANDBY_MINIMUMS
            .iter()
            .map(|(name, key)| field(&fields, key).map(|value| (*name, value)))
            .collect::<Result<_, _>>()?,
    })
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
