//! The WAL of a rewound data directory. pg_rewind succeeds even if its source has removed WAL that the recovery needs.

use super::archiver::is_whole;
use super::restore_gate::ungated;
use crate::{Postgres, PostgresError, files};
use matriarch_core::cluster::{Lsn, Timeline, WalFile};
use matriarch_core::decide::archive::Lookup;

/// Where a segment is fetched to, relative to the data directory. PostgreSQL uses the same name, and removes a leftover.
const FETCHED: &str = "pg_wal/RECOVERYXLOG";

impl Postgres {
    /// Fetches the segments that [`missing`] names from the archive. `restore_command` is empty if it is not set.
    ///
    /// # Errors
    /// A segment cannot be fetched. The data directory must then not be started.
    pub(crate) async fn complete_rewound_wal(
        &self,
        restore_command: Result<String, PostgresError>,
    ) -> Result<(), PostgresError> {
        let (missing, size) = self.blocking(Self::missing_after_rewind).await?;
        for file in missing {
            let name = file.name(size);
            let why = match restore_command.as_deref().map(ungated) {
                Err(why) => format!("restore_command could not be read: {why}"),
                Ok("") => {
                    "restore_command is not set (a longer member_slots_ttl retains more WAL)".to_owned()
                }
                Ok(command) => {
                    tracing::info!("restoring {name} from the WAL archive for the rewound data");
                    let failure = match self.fetch_into_wal(command, file, size).await? {
                        Lookup::Found => continue,
                        Lookup::TimedOut => "timed out",
                        Lookup::NotFound => "failed",
                        Lookup::Truncated | Lookup::Different => "delivered an invalid file",
                    };
                    format!("restore_command {failure} (check the archive and this node's access to it)")
                }
            };
            return Err(PostgresError::Misconfigured(format!(
                "the rewound data needs the WAL segment {name}, which the primary has removed, and {why}"
            )));
        }
        Ok(())
    }

    /// The segments to fetch, and their size in bytes; blocking.
    fn missing_after_rewind(&self) -> Result<(Vec<WalFile>, u64), PostgresError> {
        let control = self.data().control()?;
        let path = self.data_dir().join("backup_label");
        let timeline = control.recovery_timeline;
        let size = control.segment;
        // There is no label if no rewind was required.
        let Some(label) = files::read(&path)? else {
            return Ok((Vec::new(), size));
        };
        let invalid = || PostgresError::file("parse the file", &path)(std::io::ErrorKind::InvalidData.into());
        let start = start_of(&label).ok_or_else(invalid)?;
        let ancestors = self.wal().ancestors(timeline)?;
        let present = self.wal().segments(size)?;
        Ok((missing(start, &ancestors, timeline, &present, size), size))
    }

    /// [`Lookup::Found`] means that the whole segment is in pg_wal.
    async fn fetch_into_wal(&self, command: &str, file: WalFile, size: u64) -> Result<Lookup, PostgresError> {
        self.blocking(|postgres| files::remove_file(&postgres.data_dir().join(FETCHED)))
            .await?;
        if let Err(failure) = self.run_restore_command(command, &file, size, FETCHED).await {
            return Ok(failure);
        }
        let install = move |postgres: &Self| {
            let fetched = postgres.data_dir().join(FETCHED);
            let name = file.name(size);
            let bytes = {
                let _as_owner = files::as_owner();
                std::fs::read(&fetched).map_err(PostgresError::file("read the restored file", &fetched))?
            };
            files::remove_file(&fetched)?;
            if !is_whole(&file, &bytes, size) {
                return Ok(Lookup::Different);
            }
            // Copied with fsync, because `restore_command` does not flush the file.
            files::create(&postgres.wal().dir().join(&name), bytes, postgres.owner())?;
            files::sync_dir(&postgres.wal().dir())?;
            postgres.set_status(&name, ".ready", ".done")?;
            Ok(Lookup::Found)
        };
        self.blocking(install).await
    }
}

/// The segments that must be added to those `present` before a recovery from `start` to `timeline`: its first, and the one at each fork.
///
/// If the new timeline's segment with a fork is missing, PostgreSQL reads the old timeline's instead, from pg_wal or the archive. It
/// continues beyond the fork, and then cannot follow the new timeline. For any other segment it waits.
fn missing(
    start: Lsn,
    ancestors: &[(Timeline, Lsn)],
    timeline: Timeline,
    present: &[(Timeline, u64)],
    size: u64,
) -> Vec<WalFile> {
    let forks = ancestors.iter().map(|(_, end)| *end).filter(|end| *end > start);
    let mut firsts: Vec<u64> = [start]
        .into_iter()
        .chain(forks)
        .map(|at| at.0 - at.0 % size)
        .collect();
    firsts.dedup();
    let lacking = |first: u64| {
        let at_its_end = ancestors.iter().find(|(_, end)| end.0 >= first + size);
        let wanted = at_its_end.map_or(timeline, |(ancestor, _)| *ancestor);
        let is_present = present.iter().any(|(of, at)| *at == first && *of >= wanted);
        (!is_present).then_some(WalFile::Segment(wanted, Lsn(first)))
    };
    firsts.into_iter().filter_map(lacking).collect()
}

/// Where the recovery of a directory with this `backup_label` begins.
fn start_of(label: &str) -> Option<Lsn> {
    label
        .strip_prefix("START WAL LOCATION: ")?
        .split(' ')
        .next()?
        .parse()
        .ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// For a recovery from position 110 to timeline 9, with segments of 100 bytes.
    #[track_caller]
    fn check(ancestors: &[(u32, u64)], present: &[(u32, u64)], expected: &[(u32, u64)]) {
        let ancestors: Vec<_> = ancestors
            .iter()
            .map(|(of, end)| (Timeline(*of), Lsn(*end)))
            .collect();
        let present: Vec<_> = present.iter().map(|(of, at)| (Timeline(*of), *at)).collect();
        let expected = expected
            .iter()
            .map(|(of, at)| WalFile::Segment(Timeline(*of), Lsn(*at)));
        assert_eq!(
            missing(Lsn(110), &ancestors, Timeline(9), &present, 100),
            expected.collect::<Vec<_>>()
        );
    }

    #[test]
    fn recovery_needs_its_first_segment_and_the_new_timelines_segment_at_each_fork() {
        check(&[(1, 150)], &[(9, 100)], &[]);
        check(&[(1, 150)], &[(1, 100)], &[(9, 100)]);
        check(&[(1, 350)], &[(9, 300)], &[(1, 100)]);
        // A fork at a segment boundary, two forks in one segment, and a fork before the start.
        check(&[(1, 200)], &[(1, 100), (1, 200)], &[(9, 200)]);
        check(&[(1, 250), (2, 260)], &[(1, 100), (2, 200)], &[(9, 200)]);
        check(
            &[(1, 50), (2, 250), (4, 450)],
            &[],
            &[(2, 100), (4, 200), (9, 400)],
        );
    }
}
