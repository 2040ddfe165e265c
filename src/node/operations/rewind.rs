//! Rewinds the data to the point where it diverged from the primary's.
//!
//! Begins where a former primary has WAL that the cluster gave up. The ledger says so meanwhile: interrupted data is of no
//! use, and a copy replaces it.

use crate::cluster::{Endpoint, Failure};
use crate::node::postgres_ops::PostgresOps;
use crate::postgres::ClusterHistory;

/// Rewinds the data.
pub(super) async fn rewind(ops: &PostgresOps, from: &Endpoint) -> Result<(), Failure> {
    let rewound = ops.postgres.rewind(from).await.map_err(Failure::from);
    // pg_rewind may have run a server for crash recovery, which the guard still takes for one that is ending. This makes it
    // look again; if it does not answer, it looks by itself.
    let _ = ops.guard.kill_all().await;
    rewound
}

/// Keeps the WAL that a rewind or a copy is about to discard, and logs where it is. A failure, such as a full disk, does not
/// keep the member down.
pub(super) async fn keep_discarded_wal(ops: &PostgresOps, history: &ClusterHistory) {
    let kept = match ops.discarded_wal().keep(history).await {
        Ok(Some(kept)) => kept,
        Ok(None) => return,
        Err(why) => return tracing::error!("could not save a copy of the WAL being discarded: {why}"),
    };
    let (commits, (segments, of)) = (kept.commits, kept.segments);
    let range = match kept.departure {
        Some(from) => format!("that the rest of the cluster does not have, from {from}"),
        None => "that the rest of the cluster may or may not have, from the last checkpoint".to_owned(),
    };
    tracing::warn!(
        "discarding WAL with {commits} commits {range} to {} on timeline {}; {segments} of its {of} segments are kept in {}",
        kept.end.lsn,
        kept.end.timeline,
        kept.dir.display()
    );
}
