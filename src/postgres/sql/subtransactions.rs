//! Finds the transactions whose subtransactions do not fit into the snapshot that a starting standby needs.

use super::{IS_OURS, values};
use crate::{PostgresError, Session};
use matriarch_core::cluster::{Lsn, MemberName};

/// The first major version that tells which transactions these are.
const COUNTS_SUBTRANSACTIONS: u32 = 16;
const HAS_OVERFLOWED: &str = "pid IN (SELECT pg_stat_get_backend_pid(id) FROM pg_stat_get_backend_idset() id, \
    pg_stat_get_backend_subxact(id) WHERE subxact_overflowed)";

/// The clients that have been writing for `$3` ms, if one of the standbys `$1` has replayed up to `$2`, and so does not lack WAL.
const WRITERS: &str = "FROM pg_stat_get_activity(NULL) WHERE backend_type = 'client backend' AND backend_xid IS NOT NULL \
    AND wait_event IS DISTINCT FROM 'SyncRep' AND xact_start < now() - $3::bigint * interval '1 ms' \
    AND EXISTS (SELECT FROM pg_stat_replication WHERE application_name = ANY($1::text[]) AND replay_lsn >= $2::text::pg_lsn)";

impl Session {
    /// Terminates the sessions that may have kept these standbys from opening for `ms`, provided that one of them has replayed up to `reached`.
    /// Returns their process ids.
    pub async fn end_overflowed(
        &self,
        standbys: &[MemberName],
        reached: Lsn,
        ms: u64,
        major: u32,
    ) -> Result<Vec<i32>, PostgresError> {
        const WHAT: &str = "terminate the transactions with many subtransactions";
        let is_cause = if major >= COUNTS_SUBTRANSACTIONS {
            HAS_OVERFLOWED
        } else {
            "true"
        };
        let sql = format!("SELECT pid, pg_terminate_backend(pid) {WRITERS} AND NOT {IS_OURS} AND {is_cause}");
        let names: Vec<&str> = standbys.iter().map(MemberName::as_str).collect();
        let rows = self
            .connections
            .rows(WHAT, &sql, &[&names, &reached.to_string(), &ms.cast_signed()])
            .await?;
        values::column(WHAT, &rows)
    }
}
