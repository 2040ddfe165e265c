//! How far a promoted server must write before the standbys with an incomplete WAL record can stream from it.
//!
//! A standby asks for the new timeline from the segment in which its received WAL ends, and is refused until that segment exists
//! (`docs/design.md`, section 7).

use crate::cluster::{Lsn, Report};

/// The lower limit of `wal_segment_size`, in bytes.
const SMALLEST_SEGMENT: u64 = 1 << 20;
/// PostgreSQL's limit for the length of a WAL record, in bytes.
const LARGEST_RECORD: u64 = 1 << 30;

/// The end of the longest incomplete record that a member may have after `end`, the end of the promoted server's WAL, if it can
/// reach into a later segment. A member with a complete record after `end` has diverged, and is rewound instead.
pub fn longest<'a>(end: Lsn, reports: impl IntoIterator<Item = &'a Report>) -> Option<Lsn> {
    let possible = (end.0 + 1).next_multiple_of(SMALLEST_SEGMENT)..end.0 + LARGEST_RECORD;
    let fragment = |report: &Report| {
        let server = report.postgres.as_ref()?;
        let on_disk = [report.promise.map(|promise| promise.end), server.wal_end];
        let complete = on_disk.into_iter().flatten().map(|end| end.lsn).max();
        if complete.max(server.replayed) > Some(end) {
            return None;
        }
        server.received.filter(|received| possible.contains(&received.0))
    };
    reports.into_iter().filter_map(fragment).max()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::{Epoch, PostgresReport, Promise, Timeline, WalEnd};

    #[test]
    fn only_an_incomplete_record_in_a_later_segment_counts() {
        let at = |kb: u64| Lsn(kb << 10);
        let standby = |replayed, promised: Option<u64>, received| Report {
            postgres: Some(PostgresReport {
                replayed: Some(at(replayed)),
                received: Some(at(received)),
                ..PostgresReport::default()
            }),
            promise: promised.map(|kb| {
                let timeline = Timeline(1);
                let lsn = at(kb);
                Promise::new(Epoch(2), WalEnd { timeline, lsn })
            }),
            ..Report::default()
        };
        for (case, report, expected) in [
            ("a fragment", standby(100, Some(100), 5_000), Some(at(5_000))),
            ("without a promise", standby(90, None, 1_024), Some(at(1_024))),
            ("in the same segment", standby(100, None, 1_023), None),
            ("diverged", standby(200, None, 5_000), None),
            ("diverged and delayed", standby(50, Some(4_000), 5_000), None),
            ("longer than a record", standby(100, None, 2 << 20), None),
        ] {
            assert_eq!(longest(at(100), [&report]), expected, "{case}");
        }
    }
}
