//! Checks that the WAL on which a decision relies exists (design.md section 7).

use super::view::{View, last_lsn};
use crate::cluster::{MemberName, WalEnd};

/// The position that the replay of `name` must reach before it is promoted: the furthest known end of a whole record that
/// it claims to have. Its receive position is no such end, because it may lie inside a record.
pub(super) fn min_wal(view: &View<'_>, name: &MemberName) -> Option<WalEnd> {
    let report = &view.heard.get(name)?.report;
    let (postgres, timeline) = (report.postgres.as_ref()?, view.state.timeline()?);
    let on_timeline = |lsn| WalEnd { timeline, lsn };
    let promise = report
        .promise
        .filter(|promise| Some(promise.epoch) == view.state.primacy.fencing());
    let promised = promise.map(|promise| promise.end);
    let claimed = promised.or(last_lsn(postgres).map(on_timeline))?;
    let holder_end = view.ended().and_then(|(_, end, _)| end);
    let replayed = postgres.replayed.map(on_timeline);
    let known = [promised, holder_end, replayed, view.state.min_wal];
    known.into_iter().flatten().filter(|end| *end <= claimed).max()
}
