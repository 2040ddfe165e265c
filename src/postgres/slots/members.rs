//! Creates, advances and drops the members' physical replication slots on the local server.

use crate::{Connections, PostgresError, slot_name};
use matriarch_core::cluster::{Lsn, MemberName};
use std::sync::Arc;

/// The members' replication slots on the local server.
pub struct Slots {
    pub(crate) connections: Arc<Connections>,
}

impl Slots {
    /// Creates a physical slot for every member that lacks one, and recreates slots that reserve no WAL or have lost it:
    /// no standby could stream from them. Other slots are not dropped.
    ///
    /// # Errors
    /// The server does not answer, or `max_replication_slots` is reached.
    pub async fn ensure(&self, members: &[MemberName]) -> Result<(), PostgresError> {
        self.ensure_named(&names(members), false).await
    }

    /// Does the same on a standby, where slots with an `xmin` are recreated too. It was set by a standby that streamed from
    /// this server while it was primary, and would hold back vacuum on the present primary forever.
    ///
    /// # Errors
    /// The same as for [`Self::ensure`].
    pub async fn ensure_on_standby(&self, members: &[MemberName]) -> Result<(), PostgresError> {
        self.ensure_named(&names(members), true).await
    }

    /// Does the same for physical slots of these names.
    ///
    /// # Errors
    /// The same as for [`Self::ensure`].
    pub async fn ensure_named(&self, names: &[String], on_standby: bool) -> Result<(), PostgresError> {
        const USELESS: &str = "wal_status IS NOT DISTINCT FROM 'lost' OR restart_lsn IS NULL";
        let holds_back = if on_standby {
            " OR xmin IS NOT NULL OR catalog_xmin IS NOT NULL"
        } else {
            ""
        };
        const CREATE: &str = "SELECT pg_catalog.pg_create_physical_replication_slot($1::text::name, true) \
             WHERE NOT EXISTS (SELECT FROM pg_catalog.pg_replication_slots WHERE slot_name = $1::text::name)";
        if names.is_empty() {
            return Ok(());
        }
        let drop = format!(
            "SELECT pg_catalog.pg_drop_replication_slot(slot_name) FROM pg_catalog.pg_replication_slots \
             WHERE slot_name = ANY($1::text[]::name[]) AND slot_type = 'physical' AND NOT active AND ({USELESS}{holds_back})"
        );
        self.connections
            .rows("drop a replication slot", &drop, &[&names])
            .await?;
        for slot in names {
            self.connections
                .rows("create a replication slot", CREATE, &[slot])
                .await?;
        }
        Ok(())
    }

    /// Advances members' slots that are not in use to these positions.
    ///
    /// # Errors
    /// The server does not answer.
    pub async fn advance(&self, reached: &[(MemberName, Lsn)]) -> Result<(), PostgresError> {
        let named = reached
            .iter()
            .map(|(member, place)| (slot_name(member.as_str()), *place));
        self.advance_named(&named.collect::<Vec<_>>()).await
    }

    /// Advances physical slots that are not in use to these positions: never backwards, and not beyond the server's own WAL, or
    /// on a standby what it has replayed.
    ///
    /// # Errors
    /// The server does not answer.
    pub async fn advance_named(&self, places: &[(String, Lsn)]) -> Result<(), PostgresError> {
        const ADVANCE: &str = "SELECT pg_catalog.pg_replication_slot_advance(s.slot_name, least(t.place::pg_lsn, r.own)) \
             FROM (SELECT CASE WHEN pg_catalog.pg_is_in_recovery() THEN pg_catalog.pg_last_wal_replay_lsn() \
                 ELSE pg_catalog.pg_current_wal_flush_lsn() END AS own OFFSET 0) r, \
               unnest($1::text[], $2::text[]) AS t(name, place) \
             JOIN pg_catalog.pg_replication_slots s ON s.slot_name = t.name::name \
             WHERE s.slot_type = 'physical' AND NOT s.active AND s.restart_lsn < least(t.place::pg_lsn, r.own)";
        if places.is_empty() {
            return Ok(());
        }
        let (names, places): (Vec<String>, Vec<String>) = places
            .iter()
            .map(|(name, place)| (name.clone(), place.to_string()))
            .unzip();
        let what = "advance a replication slot";
        self.connections
            .rows(what, ADVANCE, &[&names, &places])
            .await
            .map(drop)
    }

    /// Drops the inactive physical slots of these members, except those that also belong to a member of `keep`.
    ///
    /// # Errors
    /// The server does not answer.
    pub async fn remove(&self, members: &[MemberName], keep: &[MemberName]) -> Result<(), PostgresError> {
        const DROP: &str = "SELECT pg_catalog.pg_drop_replication_slot(slot_name) FROM pg_catalog.pg_replication_slots \
             WHERE slot_name = ANY($1::text[]::name[]) AND slot_type = 'physical' AND NOT active";
        let keep = names(keep);
        let mut names = names(members);
        names.retain(|name| !keep.contains(name));
        if names.is_empty() {
            return Ok(());
        }
        let what = "drop a replication slot";
        self.connections.rows(what, DROP, &[&names]).await.map(drop)
    }

    /// Terminates the connections that use the slots of these members and drops the slots; returns whether all are gone.
    pub async fn revoke(&self, members: &[MemberName]) -> Result<bool, PostgresError> {
        const END: &str = "SELECT pg_catalog.pg_terminate_backend(active_pid) FROM pg_catalog.pg_replication_slots \
             WHERE slot_name = ANY($1::text[]::name[]) AND slot_type = 'physical' AND active";
        const LEFT: &str = "SELECT FROM pg_catalog.pg_replication_slots \
             WHERE slot_name = ANY($1::text[]::name[]) AND slot_type = 'physical'";
        let names = names(members);
        let what = "terminate a replication connection";
        self.connections.rows(what, END, &[&names]).await?;
        self.remove(members, &[]).await?;
        let what = "count the replication slots";
        Ok(self.connections.rows(what, LEFT, &[&names]).await?.is_empty())
    }
}

fn names(members: &[MemberName]) -> Vec<String> {
    members.iter().map(|member| slot_name(member.as_str())).collect()
}
