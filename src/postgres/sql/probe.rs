//! The state of a running server, read with one SQL statement.

use super::values::{optional_text, text};
use crate::{InForce, Probe};
use matriarch_base::proc::Process;
use matriarch_core::cluster::{Lsn, Timeline, WalSender};
use tokio_postgres::Row;

/// The statement works on primaries and standbys of every supported version.
///
/// `CASE` prevents functions that work only on one side of recovery from being called on the other. A standby without a WAL
/// receiver knows its timeline only as of its last restart point.
///
/// It calls the functions behind `pg_stat_replication` and `pg_replication_slots`, because those views wait for locks on shared catalogs.
/// On a primary it does not read the control file, whose lock a checkpoint or a new WAL segment holds for as long as the disk takes.
///
/// `$1` is the previous [`Probe::committed`] of this connection. Only the status of later transactions is read, which is in memory.
pub(crate) const SQL: &str = "
SELECT s.standby,
  CASE WHEN s.standby
    THEN coalesce(r.received_tli, (SELECT greatest(timeline_id, min_recovery_end_timeline)
      FROM pg_catalog.pg_control_checkpoint(), pg_catalog.pg_control_recovery()))::bigint
    ELSE ('x' || substr(pg_catalog.pg_walfile_name(pg_catalog.pg_current_wal_lsn()), 1, 8))::bit(32)::bigint
  END AS timeline,
  CASE WHEN NOT s.standby THEN pg_catalog.pg_current_wal_flush_lsn() END::text AS location,
  CASE WHEN NOT s.standby THEN coalesce((SELECT xid + 1
    FROM (SELECT pg_catalog.generate_series(s.next_xid - 1, greatest(coalesce($1::bigint, s.next_xid), s.next_xid - 1000), -1) AS xid) ended
    WHERE pg_catalog.pg_xact_status(xid::text::xid8) = 'committed' LIMIT 1), $1, s.next_xid) END AS committed,
  CASE WHEN s.standby THEN pg_catalog.pg_last_wal_receive_lsn() END::text AS received,
  CASE WHEN s.standby THEN pg_catalog.pg_last_wal_replay_lsn() END::text AS replayed,
  CASE WHEN s.standby THEN to_char(pg_catalog.pg_last_xact_replay_timestamp() AT TIME ZONE 'UTC',
    'YYYY-MM-DD HH24:MI:SS.US') || '+00:00' END AS replayed_timestamp,
  CASE WHEN s.standby THEN pg_catalog.pg_is_wal_replay_paused() ELSE false END AS replay_paused,
  (w.wait_event_type = 'Lock' OR w.wait_event IN ('BufferPin', 'BufferCleanup') OR w.wait_event LIKE 'RecoveryConflict%') IS TRUE
    AS replay_conflict,
  (w.wait_event IN ('RecoveryRetrieveRetryInterval', 'RecoveryWalStream')) IS TRUE AS awaits_wal, w.pid AS startup,
  r.status AS wal_receiver, r.latest_end_lsn::text AS latest_end, r.sender_host,
  to_char(pg_catalog.pg_postmaster_start_time() AT TIME ZONE 'UTC', 'YYYY-MM-DD HH24:MI:SS.US') || '+00:00'
    AS start_time,
  pg_catalog.current_setting('server_version_num')::bigint AS server_version,
  (SELECT coalesce(json_agg(json_build_array(pg_catalog.pg_get_userbyid(usesysid), application_name, host(client_addr), ws.state, \
  sync_state,
      sync_priority, flush_lsn::text, replay_lsn::text) ORDER BY application_name COLLATE \"C\", pid), '[]')::text
    FROM pg_catalog.pg_stat_get_activity(NULL) JOIN pg_catalog.pg_stat_get_wal_senders() ws USING (pid)) AS walsenders,
  (SELECT json_object_agg(slot_name, json_build_object(
      'is_synced', s.standby AND (to_jsonb(l)->>'synced' = 'true') IS TRUE,
      'is_durable', NOT temporary AND wal_status IS DISTINCT FROM 'lost',
      'note', encode(pg_catalog.pg_read_binary_file('pg_replslot/' || slot_name || '/matriarch.note', 0, 32, true), 'escape'),
      'sent', greatest(confirmed_flush_lsn, (SELECT sent_lsn FROM pg_catalog.pg_stat_get_wal_senders() WHERE pid = active_pid)) - '0/0',
      'definition', concat_ws(' ', datoid, plugin, to_jsonb(l)->>'two_phase')))::text
    FROM pg_catalog.pg_get_replication_slots() l WHERE slot_type = 'logical') AS logical_slots,
  ARRAY(SELECT slot_name::text FROM pg_catalog.pg_get_replication_slots()
    WHERE slot_type = 'physical' AND NOT temporary AND wal_status IS DISTINCT FROM 'lost') AS physical_slots,
  coalesce(pg_catalog.current_setting('restore_command', true), '') <> '' AS restores,
  pg_catalog.current_setting('synchronous_standby_names') AS names,
  pg_catalog.current_setting('primary_conninfo') AS conninfo,
  pg_catalog.current_setting('restart_after_crash')::boolean AS restarts,
  pg_catalog.current_setting('matriarch.cluster', true) AS cluster,
  coalesce(pg_catalog.current_setting('matriarch.hold_logins', true), '') = 'on' AS holds_logins,
  pg_catalog.current_setting('fsync')::boolean AS fsync,
  pg_catalog.current_setting('full_page_writes')::boolean AS full_pages,
  pg_catalog.pg_conf_load_time()::text AS loaded,
  (extract(epoch FROM pg_catalog.pg_conf_load_time()) * 1000000)::bigint AS loaded_us
FROM (SELECT pg_catalog.pg_is_in_recovery() AS standby,
  pg_catalog.pg_snapshot_xmax(pg_catalog.pg_current_snapshot())::text::bigint AS next_xid OFFSET 0) s
LEFT JOIN (SELECT * FROM pg_catalog.pg_stat_wal_receiver LIMIT 1) r ON true
LEFT JOIN LATERAL (SELECT pid, wait_event_type, wait_event FROM pg_catalog.pg_stat_get_activity(NULL)
  WHERE s.standby AND backend_type = 'startup' LIMIT 1) w ON true";

/// Read once for each connection.
pub(super) const SYSTEM_ID: &str = "SELECT system_identifier FROM pg_catalog.pg_control_system()";

/// Reads what only a reload changes: settings that wait for a restart, and the server's `synchronous_commit`. The new value
/// of a setting is read from the files only if one is pending. The role that runs this may have its own
/// `synchronous_commit`, which hides the server's; then the files are read.
pub(super) const LOADED: &str = "
SELECT coalesce((SELECT setting FROM pg_catalog.pg_show_all_settings() WHERE name = 'synchronous_commit'
    AND source IN ('default', 'environment variable', 'configuration file', 'command line', 'override')),
  (SELECT setting FROM pg_catalog.pg_file_settings WHERE name = 'synchronous_commit' AND applied
    ORDER BY seqno DESC LIMIT 1), 'on') AS commits,
  coalesce(json_agg(json_build_array(name, pg_catalog.current_setting(name), coalesce(
    (SELECT f.setting FROM pg_catalog.pg_file_settings f WHERE f.name = g.name ORDER BY f.seqno DESC LIMIT 1),
    g.boot_val)) ORDER BY name COLLATE \"C\"), '[]')::text AS pending_restart
FROM pg_catalog.pg_show_all_settings() g WHERE pending_restart";

/// A setting that waits for a restart: its name, its current value and its value after the restart.
pub(super) type Pending = (String, String, String);

/// What is read once after each reload.
#[derive(Clone, Default)]
pub(super) struct Loaded {
    pending: Vec<Pending>,
    commits: String,
}

type SenderRow = (
    Option<String>,
    Option<String>,
    Option<String>,
    Option<String>,
    Option<String>,
    Option<i32>,
    Option<String>,
    Option<String>,
);

pub(super) fn read(row: &Row, loaded: Loaded, system_id: i64) -> Result<Probe, tokio_postgres::Error> {
    let lsn = |name: &str| -> Result<Option<Lsn>, tokio_postgres::Error> {
        Ok(row
            .try_get::<_, Option<String>>(name)?
            .and_then(|text| text.parse().ok()))
    };
    // The statement above produces this JSON in exactly these shapes.
    let senders: Vec<SenderRow> = serde_json::from_str(&text(row, "walsenders")?).unwrap_or_default();
    let slots = optional_text(row, "logical_slots")?;
    let number = |name: &str| row.try_get::<_, Option<i64>>(name);
    Ok(Probe {
        in_recovery: row.try_get("standby")?,
        timeline: number("timeline")?
            .and_then(|number| u32::try_from(number).ok())
            .map(Timeline),
        location: lsn("location")?,
        committed: number("committed")?,
        received: lsn("received")?,
        replayed: lsn("replayed")?,
        replayed_timestamp: row.try_get("replayed_timestamp")?,
        replay_paused: row.try_get("replay_paused")?,
        replay_conflict: row.try_get("replay_conflict")?,
        replay_busy_ms: row
            .try_get::<_, Option<i32>>("startup")?
            .and_then(|pid| Process::of(pid).busy_ms()),
        awaits_wal: row.try_get("awaits_wal")?,
        wal_receiver: row.try_get("wal_receiver")?,
        logical_slots: slots
            .and_then(|text| serde_json::from_str(&text).ok())
            .unwrap_or_default(),
        physical_slots: row.try_get("physical_slots")?,
        restores: row.try_get("restores")?,
        latest_end: lsn("latest_end")?,
        sender_host: optional_text(row, "sender_host")?,
        start_time: row.try_get("start_time")?,
        loaded_us: row.try_get("loaded_us")?,
        server_version: number("server_version")?
            .and_then(|number| u32::try_from(number).ok())
            .unwrap_or(0),
        system_id: Some(system_id.cast_unsigned()),
        walsenders: senders.into_iter().map(sender).collect(),
        pending_restart: loaded.pending,
        in_force: InForce {
            names: text(row, "names")?,
            commits: loaded.commits,
            conninfo: text(row, "conninfo")?,
            restarts: row.try_get("restarts")?,
            cluster: optional_text(row, "cluster")?,
            holds_logins: row.try_get("holds_logins")?,
            fsync: row.try_get("fsync")?,
            full_pages: row.try_get("full_pages")?,
        },
    })
}

pub(super) fn loaded(row: &Row) -> Result<Loaded, tokio_postgres::Error> {
    let rows: Vec<(String, Option<String>, Option<String>)> =
        serde_json::from_str(&text(row, "pending_restart")?).unwrap_or_default();
    let pending = rows
        .into_iter()
        .map(|(name, old, new)| (name, old.unwrap_or_default(), new.unwrap_or_default()))
        .collect();
    let commits = row.try_get("commits")?;
    Ok(Loaded { pending, commits })
}

fn sender(
    (usename, application_name, client_addr, state, sync_state, sync_priority, flushed, replayed): SenderRow,
) -> WalSender {
    WalSender {
        usename: usename.unwrap_or_default(),
        application_name: application_name.unwrap_or_default(),
        client_addr,
        state: state.unwrap_or_default(),
        sync_state: sync_state.unwrap_or_default(),
        sync_priority: sync_priority.unwrap_or(0),
        flushed: flushed.and_then(|text| text.parse().ok()),
        replayed: replayed.and_then(|text| text.parse().ok()),
    }
}
