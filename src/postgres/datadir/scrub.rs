//! Has a running server read all of its pages and verify their checksums, as for a base backup that is discarded.

use super::base_backup::SPREAD_CHECKPOINT;
use crate::run::Program;
use crate::sql::conninfo::Remote;
use crate::wal::archiver::CLONE_LABEL;
use crate::{Postgres, PostgresError, Session};
use matriarch_base::sql::Rights;
use matriarch_core::cluster::Endpoint;
use matriarch_core::decide::scrub::ScrubOutcome;
use std::collections::BTreeSet;
use std::os::unix::fs::MetadataExt;

/// The first version whose pg_basebackup can discard the backup on the server.
pub const SCRUB_SINCE: u32 = 15;
/// The rates that pg_basebackup accepts, kB per second.
const RATES_KB: (u64, u64) = (32, 1 << 20);
/// How many names of damaged files are kept.
const MAX_FILES: usize = 100;

impl Postgres {
    /// Verifies the pages of this node's server, which is at `own`, and compares it with the servers at `others`, which have the same
    /// history. `rate` is in bytes per second. Unless it `is_urgent`, it waits for a spread checkpoint.
    pub async fn scrub(
        &self,
        session: &Session,
        own: &Endpoint,
        others: &[Endpoint],
        rate: u64,
        is_urgent: bool,
    ) -> ScrubOutcome {
        let program = Program::long("pg_basebackup")
            .waiting_up_to(SPREAD_CHECKPOINT)
            .env("PGOPTIONS", Rights::Ordinary.options(None));
        let program = self
            .setup()
            .with_connection(program, "-d", Remote::Replication, own)
            .args([
                "--target=blackhole",
                "--wal-method=none",
                "--no-manifest",
                "--no-password",
            ])
            .args(["--checkpoint", if is_urgent { "fast" } else { "spread" }])
            .arg(format!(
                "--max-rate={}k",
                (rate >> 10).clamp(RATES_KB.0, RATES_KB.1)
            ))
            // This is no backup that makes up for a gap in the archive either.
            .arg(format!("--label={CLONE_LABEL}"));
        let mut named = BTreeSet::new();
        let read = |line: &str| {
            if named.len() < MAX_FILES {
                named.extend(data_file(line).map(str::to_owned));
            }
        };
        match self.binaries().watch(program, |_| (), read).await {
            Ok(outcome) if outcome.success => {
                match Box::pin(self.overlooked_damage(session, others, rate)).await {
                    Ok(files) if files.is_empty() => ScrubOutcome::Intact,
                    Ok(files) => ScrubOutcome::Failed(files.into_iter().take(MAX_FILES).collect()),
                    Err(why) => ScrubOutcome::Interrupted(why.to_string()),
                }
            }
            Ok(outcome) if outcome.last_lines.contains("checksum error occurred") || !named.is_empty() => {
                ScrubOutcome::Failed(named)
            }
            // A failed login or a shutdown is `FATAL`.
            Ok(outcome) if outcome.last_lines.contains("ERROR:") => ScrubOutcome::Refused(outcome.last_lines),
            Ok(outcome) => ScrubOutcome::Interrupted(outcome.last_lines),
            Err(why) => ScrubOutcome::Interrupted(why.to_string()),
        }
    }

    /// A text that changes when the data directory is replaced by a new copy. pg_rewind leaves that file alone. Blocking.
    ///
    /// # Errors
    /// There is no data.
    pub fn copy_identity(&self) -> Result<String, PostgresError> {
        let path = self.data_dir().join("PG_VERSION");
        let meta = path
            .metadata()
            .map_err(PostgresError::file("examine the file", &path))?;
        Ok(format!("{}.{}", meta.mtime(), meta.mtime_nsec()))
    }
}

impl Session {
    /// How many pages have failed their checksum since the statistics were reset; `None` if the data has no checksums.
    pub async fn checksum_failures(&self) -> Result<Option<u64>, PostgresError> {
        const COUNT: &str = "SELECT json_build_array(sum(pg_stat_get_db_checksum_failures(oid))) \
            FROM (SELECT oid FROM pg_database UNION SELECT 0) AS databases";
        let [count] = self.measure("count its checksum failures", COUNT).await?;
        Ok(count)
    }
}

/// The file of the data directory that a message of the server names. The message may be in any language.
fn data_file(line: &str) -> Option<&str> {
    let (_, rest) = line.split_once("./")?;
    let is_part = |letter: char| letter.is_ascii_alphanumeric() || "_./".contains(letter);
    let name = rest.split(|letter| !is_part(letter)).next()?;
    let dirs = ["base/", "global/", "pg_"];
    // The files at the top are configuration.
    (name.contains('/') && dirs.iter().any(|dir| name.starts_with(dir))).then_some(name)
}
