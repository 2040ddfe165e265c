//! The WAL of a rewound data directory. pg_rewind succeeds even if its source has removed WAL that the recovery needs.

use super::end::segment_name;
use crate::cluster::Lsn;
use crate::postgres::{PostgresError, Wal, files};

impl Wal {
    /// Removes abandoned WAL that recovery would replay, and returns a position that it needs but pg_wal lacks. Blocking.
    ///
    /// pg_rewind keeps the old timeline's segment with the fork. If the new timeline's segment is missing, PostgreSQL reads that one
    /// instead, continues beyond the fork, and then cannot follow the new timeline.
    pub(in crate::postgres) fn settle_rewind(&self) -> Result<Option<Lsn>, PostgresError> {
        let label = files::read(&self.postgres.data_dir().join("backup_label"))?;
        // There is no label if no rewind was required.
        let Some(start) = label.as_deref().and_then(start_of) else {
            return Ok(None);
        };
        let control = self.postgres.data().control()?;
        let segments = self.segments(control.segment)?;
        let newest_at = |at: Lsn| {
            let containing = segments
                .iter()
                .filter(|(_, first)| (*first..first + control.segment).contains(&at.0));
            containing.map(|(timeline, _)| *timeline).max()
        };
        let mut missing = newest_at(start).is_none().then_some(start);
        for (parent, switch) in self.ancestors(control.recovery_timeline)? {
            if switch > start && newest_at(switch) <= Some(parent) {
                files::remove_file(&self.dir().join(segment_name(parent, switch.0, control.segment)))?;
                missing.get_or_insert(switch);
            }
        }
        files::sync_dir(&self.dir())?;
        Ok(missing)
    }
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
