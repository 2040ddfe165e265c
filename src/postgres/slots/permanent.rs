//! The replication slots that are not members': those in `slots`, which are created on the primary, and those that clients create there.
//! Both are kept in step with the primary on every standby that may be promoted.
//!
//! A physical slot exists on every such server, and is advanced on a standby to where it stands on the primary. PostgreSQL 17 and
//! newer do the same with logical slots by themselves (`sync_replication_slots`), if the slot has `failover` and the standby streams
//! from the primary. Everywhere else the slot's file is copied from the primary while the standby is down, which reads slots only when
//! it starts, and the slot is advanced from then on.
//!
//! A listed logical slot is created only once: a new one begins at the end of the WAL, and its consumer would skip changes without an
//! error. That it has existed is recorded as a replication origin, `matriarch_slot_<name>`. Unlike the slot, that catalog row reaches every
//! standby, clone and backup. That record follows the creation, so an *intent* precedes it: `matriarch_slot_<name>.<timeline>`. The primary
//! of that timeline may repeat the creation; for any other, the slot may have had a consumer.

use crate::server::processes::children_of_kind;
use crate::server::title::Kind;
use crate::sql::connections::query;
use crate::sql::routes::connect_to_member;
use crate::sql::session::{STATEMENT_TIMEOUT, refused, with_timeout};
use crate::sql::values::{self, optional_text, text};
use crate::{Postgres, PostgresError, SlotListing, SlotNote, SlotPlace, Slots, files};
use matriarch_core::cluster::{Endpoint, Lsn, Timeline};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::Duration;
use tokio_postgres::Row;

/// The mark of a complete slot.
const COMPLETE: &str = "matriarch.complete";

/// The file of a [`SlotNote`]; [`LIST`] reads it.
const NOTE: &str = "matriarch.note";

/// Prefix of the replication origin that records that a logical slot has existed.
const ORIGIN: &str = "matriarch_slot_";

/// The interval of checking whether the WAL writer or the standbys have flushed a record.
const FLUSH_POLL: Duration = Duration::from_millis(20);

/// The purposes of statements, for error messages.
const SHOW: &str = "list the replication slots";
const KEEP_RECORD: &str = "update the record of logical replication slots";

/// Reads a [`SlotListing`]: one row for each slot, or one without a slot. Older versions lack some of the columns.
const LIST: &str = r#"SELECT server.*, slot_name::text AS name, database::text, plugin::text, temporary, active,
         CASE slot_type WHEN 'logical' THEN coalesce(wal_status, 'lost') ELSE wal_status END IS NOT DISTINCT FROM 'lost' AS is_invalid,
         restart_lsn::text, confirmed_flush_lsn::text, catalog_xmin::text,
         whole @> '{"failover": true}' AS fails_over, whole @> '{"synced": true}' AS is_synced,
         (confirmed_flush_lsn > pg_catalog.pg_last_wal_replay_lsn()) IS TRUE AS is_ahead,
         pg_catalog.concat_ws(' ', datoid, plugin, whole ->> 'two_phase') AS definition,
         pg_catalog.encode(pg_catalog.pg_read_binary_file('pg_replslot/' || slot_name || '/matriarch.note', 0, 32, true), 'escape') AS note
         FROM (SELECT CASE WHEN NOT standby
           THEN pg_catalog.left(pg_catalog.pg_walfile_name(pg_catalog.pg_current_wal_lsn()), 8) END AS timeline,
             CASE WHEN standby THEN pg_catalog.pg_last_wal_replay_lsn() ELSE pg_catalog.pg_current_wal_lsn() END::text AS wal_position,
             pg_catalog.current_setting('max_replication_slots')::int AS slot_limit,
             pg_catalog.current_setting('synchronized_standby_slots', true) AS standby_slots,
             CASE WHEN pg_catalog.current_setting('pg_failover_slots.version', true) IS NULL THEN NULL
               WHEN pg_catalog.current_setting('pg_failover_slots.standby_slots_min_confirmed', true) <> '-1' THEN ''
               ELSE pg_catalog.current_setting('pg_failover_slots.standby_slot_names', true) END AS extension_slots
           FROM pg_catalog.pg_is_in_recovery() AS standby) AS server
         LEFT JOIN (pg_catalog.pg_replication_slots AS slot CROSS JOIN pg_catalog.to_jsonb(slot) AS whole) ON true"#;

/// How often a slot that must not be used is taken from its consumer.
const DROP_ATTEMPTS: u32 = 100;

/// The state of a permanent logical slot on the primary.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LogicalSlotState {
    /// It can be decoded from.
    Usable,
    /// Its creation is still waiting for running transactions.
    Unfinished,
    /// It lacks WAL or catalog rows that it needs.
    Invalidated,
    /// It has existed, and this server does not have it.
    Lost,
}

impl Slots {
    /// Creates a logical slot on the primary unless it exists or has existed. `synchronized`: standbys copy it by themselves.
    pub async fn ensure_logical(
        &self,
        name: &str,
        database: &str,
        plugin: &str,
        synchronized: bool,
    ) -> Result<LogicalSlotState, PostgresError> {
        const RECORDS: &str = "SELECT roname FROM pg_catalog.pg_replication_origin WHERE pg_catalog.split_part(roname, '.', 1) = $1";
        const RECORD: &str = "SELECT pg_catalog.set_config('synchronous_commit', 'local', true), \
             pg_catalog.pg_replication_origin_create($1), (SELECT pg_catalog.count(pg_catalog.pg_replication_origin_drop(roname)) \
             FROM pg_catalog.pg_replication_origin WHERE pg_catalog.starts_with(roname, $1 || '.'))";
        const INTENT: &str = "SELECT $1 || '.' || pg_catalog.left(pg_catalog.pg_walfile_name(pg_catalog.pg_current_wal_lsn()), 8)";
        let origin = format!("{ORIGIN}{name}");
        let records = self.connections.rows(KEEP_RECORD, RECORDS, &[&origin]).await?;
        let records = values::texts(KEEP_RECORD, &records)?;
        let has_existed = records.contains(&origin);
        let mut oldest_xid = None;
        let state = match self.list().await?.slots.get(name) {
            Some(slot) if slot.is_invalid => LogicalSlotState::Invalidated,
            Some(slot) if slot.confirmed.is_none() => return Ok(LogicalSlotState::Unfinished),
            Some(_) => LogicalSlotState::Usable,
            None if has_existed => LogicalSlotState::Lost,
            None => {
                let intent = self.connections.rows(KEEP_RECORD, INTENT, &[&origin]).await?;
                let intent = values::texts(KEEP_RECORD, &intent)?.concat();
                if records.iter().any(|record| *record != intent) {
                    LogicalSlotState::Lost
                } else {
                    let creation = Box::pin(self.create_logical(name, database, plugin, synchronized));
                    oldest_xid = Box::pin(self.with_intent(&intent, name, database, creation)).await?;
                    LogicalSlotState::Usable
                }
            }
        };
        if !has_existed {
            self.connections.rows(KEEP_RECORD, RECORD, &[&origin]).await?;
        }
        if synchronized
            && let Some(xid) = oldest_xid
            && let Err(why) = self.skip_record(name, database, xid).await
        {
            tracing::debug!("{why}");
        }
        Ok(state)
    }

    /// Runs the creation of a slot once the synchronous standbys have its intent. A failure withdraws the intent, or else the next primary
    /// would report a slot as lost that has never existed.
    async fn with_intent<T>(
        &self,
        intent: &str,
        name: &str,
        database: &str,
        creation: impl Future<Output = Result<T, PostgresError>>,
    ) -> Result<T, PostgresError> {
        const WRITE: &str = "SELECT pg_catalog.set_config('synchronous_commit', 'local', true), \
            pg_catalog.pg_replication_origin_create($1) WHERE pg_catalog.pg_replication_origin_oid($1) IS NULL";
        const END: &str = "SELECT pg_catalog.pg_current_wal_flush_lsn()::text";
        // A synchronous commit would keep its lock on the catalog for as long as no standby answers.
        const ARRIVED: &str = "SELECT coalesce(pg_catalog.bool_and(flush_lsn >= $1::text::pg_lsn), \
             pg_catalog.current_setting('synchronous_standby_names') = '') FROM pg_catalog.pg_stat_replication \
             WHERE sync_state IN ('sync', 'quorum')";
        const WITHDRAW: &str = "SELECT pg_catalog.set_config('synchronous_commit', 'local', true), \
            pg_catalog.pg_replication_origin_drop(roname) FROM pg_catalog.pg_replication_origin WHERE roname = $1 \
             AND NOT EXISTS (SELECT FROM pg_catalog.pg_replication_slots WHERE slot_name = $2::text::name)";
        let announce = async {
            // Nothing is written while the database does not exist.
            let live = self.connections.connect_to(database).await?;
            live.query(WRITE, &[&intent])
                .await
                .map_err(refused(KEEP_RECORD))?;
            let end: String = live.value(KEEP_RECORD, END, &[]).await?;
            while !live.value::<bool>(KEEP_RECORD, ARRIVED, &[&end]).await? {
                tokio::time::sleep(FLUSH_POLL).await;
            }
            Ok(())
        };
        let what = "waiting for the synchronous standbys before the creation of a slot";
        let created = match with_timeout(what, STATEMENT_TIMEOUT, announce).await {
            Ok(()) => creation.await,
            Err(why) => Err(why),
        };
        if created.is_err() {
            self.connections
                .rows(KEEP_RECORD, WITHDRAW, &[&intent, &name])
                .await?;
        }
        created
    }

    /// Advances a new slot past the transaction that recorded it, if no other transaction has an ID of `oldest_xid` or later. PostgreSQL
    /// does not begin to synchronize a slot that is behind the latest transaction, so an idle cluster would have no copy without this.
    async fn skip_record(&self, name: &str, database: &str, oldest_xid: i64) -> Result<(), PostgresError> {
        const WHAT: &str = "advance a new logical replication slot";
        const LOG: &str = "SELECT pg_catalog.pg_log_standby_snapshot()::text";
        const FLUSHED: &str = "SELECT pg_catalog.pg_current_wal_flush_lsn() >= $1::text::pg_lsn";
        // `age` counts the IDs that were assigned, including those of running transactions.
        const ADVANCE: &str = "SELECT pg_catalog.pg_replication_slot_advance($1::text::name, $2::text::pg_lsn) \
             WHERE pg_catalog.age($3::int8::text::xid8::xid) = 1";
        let work = async {
            let live = self.connections.connect_to(database).await?;
            let end: String = live.value(WHAT, LOG, &[]).await?;
            while !live.value::<bool>(WHAT, FLUSHED, &[&end]).await? {
                tokio::time::sleep(FLUSH_POLL).await;
            }
            live.query(ADVANCE, &[&name, &end, &oldest_xid])
                .await
                .map(drop)
                .map_err(refused(WHAT))
        };
        with_timeout(&format!("the statement to {WHAT}"), STATEMENT_TIMEOUT, work).await
    }

    /// Forgets that logical slots other than these have existed, so that they are created when they are configured again. With `only`,
    /// no slot outside that list is forgotten.
    pub async fn forget_logical_except(
        &self,
        names: &[String],
        only: Option<&[String]>,
    ) -> Result<(), PostgresError> {
        let forget = format!(
            "SELECT pg_catalog.set_config('synchronous_commit', 'local', true), pg_catalog.pg_replication_origin_drop(roname) \
             FROM pg_catalog.pg_replication_origin, pg_catalog.split_part(roname, '.', 1) AS origin \
             WHERE pg_catalog.starts_with(origin, '{ORIGIN}') AND origin <> ALL($1) AND ($2::text[] IS NULL OR origin = ANY($2))"
        );
        let origins = |names: &[String]| -> Vec<String> {
            names.iter().map(|name| format!("{ORIGIN}{name}")).collect()
        };
        self.connections
            .rows(KEEP_RECORD, &forget, &[&origins(names), &only.map(origins)])
            .await?;
        Ok(())
    }

    /// Returns an ID below which all transactions had ended before the creation; `None` if the slot existed.
    async fn create_logical(
        &self,
        name: &str,
        database: &str,
        plugin: &str,
        synchronized: bool,
    ) -> Result<Option<i64>, PostgresError> {
        let more = if synchronized { ", failover => true" } else { "" };
        let create = format!(
            "SELECT pg_catalog.txid_snapshot_xmin(pg_catalog.txid_current_snapshot()), \
             pg_catalog.pg_create_logical_replication_slot($1::text::name, $2::text::name{more}) \
             WHERE NOT EXISTS (SELECT FROM pg_catalog.pg_replication_slots WHERE slot_name = $1::text::name)"
        );
        let what = "create a logical replication slot";
        let timeout = 6 * STATEMENT_TIMEOUT;
        let connecting = self.connections.connect_to(database);
        let rows = query(connecting, timeout, what, &create, &[&name, &plugin]).await?;
        Ok(values::column(what, &rows)?.pop())
    }

    /// Writes the running transactions to the WAL of a primary; PostgreSQL 16 and newer.
    pub async fn log_standby_snapshot(&self) -> Result<(), PostgresError> {
        const LOG: &str = "SELECT pg_catalog.pg_log_standby_snapshot()";
        let what = "log a standby snapshot";
        self.connections.rows(what, LOG, &[]).await.map(drop)
    }

    /// The slots of the local server.
    pub async fn list(&self) -> Result<SlotListing, PostgresError> {
        listing(&self.connections.rows(SHOW, LIST, &[]).await?).map_err(refused(SHOW))
    }

    /// Creates a physical slot that retains no WAL until it is used.
    pub async fn create_unreserved(&self, name: &str) -> Result<(), PostgresError> {
        const CREATE: &str = "SELECT pg_catalog.pg_create_physical_replication_slot($1::text::name)";
        let what = "create a replication slot";
        self.connections.rows(what, CREATE, &[&name]).await.map(drop)
    }

    /// Drops a slot, and terminates the session that uses it. An absent one is no error.
    pub async fn drop_forcibly(&self, name: &str) -> Result<(), PostgresError> {
        const END: &str = "SELECT pg_catalog.pg_terminate_backend(active_pid) FROM pg_catalog.pg_replication_slots \
             WHERE slot_name = $1::text::name AND active";
        let names = [name.to_owned()];
        for _ in 1..DROP_ATTEMPTS {
            let what = "terminate a replication connection";
            if self.connections.rows(what, END, &[&name]).await?.is_empty() {
                break;
            }
            tokio::time::sleep(FLUSH_POLL).await;
        }
        self.drop_permanent(&names).await
    }

    /// Advances a logical slot on a standby, which connects to the slot's database for that.
    pub async fn advance_logical(&self, name: &str, database: &str, to: Lsn) -> Result<(), PostgresError> {
        const ADVANCE: &str = "SELECT pg_catalog.pg_replication_slot_advance(slot_name, least($2::text::pg_lsn, \
             pg_catalog.pg_last_wal_replay_lsn())) FROM pg_catalog.pg_replication_slots WHERE slot_name = $1::text::name \
             AND NOT active AND confirmed_flush_lsn < least($2::text::pg_lsn, pg_catalog.pg_last_wal_replay_lsn())";
        // It decodes what it passes over.
        let what = "advance a logical replication slot";
        let timeout = 12 * STATEMENT_TIMEOUT;
        let connecting = self.connections.connect_to(database);
        query(connecting, timeout, what, ADVANCE, &[&name, &to.to_string()]).await?;
        Ok(())
    }

    /// Drops slots. An absent one is no error.
    ///
    /// # Errors
    /// One of them is in use.
    pub async fn drop_permanent(&self, names: &[String]) -> Result<(), PostgresError> {
        const DROP: &str = "SELECT pg_catalog.pg_drop_replication_slot(slot_name) FROM pg_catalog.pg_replication_slots \
             WHERE slot_name = ANY($1::text[]::name[])";
        if names.is_empty() {
            return Ok(());
        }
        let what = "drop a replication slot";
        self.connections.rows(what, DROP, &[&names]).await.map(drop)
    }

    /// Whether this standby synchronizes slots by itself, and the copies that it has made: only PostgreSQL itself drops them.
    pub async fn synchronized(&self) -> Result<(bool, Vec<String>), PostgresError> {
        const SYNCED: &str = "SELECT pg_catalog.current_setting('sync_replication_slots')::bool, \
             ARRAY(SELECT slot_name::text FROM pg_catalog.pg_replication_slots WHERE synced)";
        let rows = self.connections.rows(SHOW, SYNCED, &[]).await?;
        let mut found: Vec<_> = values::each(SHOW, &rows, |row| Ok((row.try_get(0)?, row.try_get(1)?)))?;
        Ok(found.pop().unwrap_or_default())
    }

    /// Has this standby synchronize its slots now; left alone it rests for up to 30 s, in which a new slot would not survive a failover.
    /// Slots of the same names, from its time as primary, stand in the way and are dropped.
    pub async fn synchronize(&self, postmaster: i32) -> Result<(), PostgresError> {
        const DROP: &str = "SELECT pg_catalog.pg_drop_replication_slot(slot_name) FROM pg_catalog.pg_replication_slots \
             WHERE slot_type = 'logical' AND failover AND NOT synced AND NOT active AND pg_catalog.pg_is_in_recovery()";
        let what = "drop an outdated replication slot";
        self.connections.rows(what, DROP, &[]).await?;
        for pid in children_of_kind(postmaster, Kind::SlotSyncWorker).into_keys() {
            // The signal only wakes it. If it has ended, the next one begins with a round.
            let _ = kill(Pid::from_raw(pid), Signal::SIGUSR1);
        }
        Ok(())
    }

    /// Stands in for PostgreSQL's worker, which stays away for ten seconds after an error.
    pub async fn synchronize_once(&self) -> Result<(), PostgresError> {
        // A promotion would wait for it.
        const SYNC: &str = "SET LOCAL statement_timeout = 500; SELECT pg_catalog.pg_sync_replication_slots() \
             WHERE NOT EXISTS (SELECT FROM pg_catalog.pg_stat_activity WHERE backend_type = 'slotsync worker')";
        let work = async {
            let live = self.connections.connect_new().await?;
            live.client.run("synchronize replication slots", SYNC).await
        };
        with_timeout("synchronizing replication slots", STATEMENT_TIMEOUT, work).await
    }
}

impl Postgres {
    /// The slots of the member's server at this address.
    pub async fn slots_of(&self, primary: &Endpoint) -> Result<SlotListing, PostgresError> {
        let connecting = connect_to_member(self.setup(), primary);
        let what = "list the replication slots of the primary";
        listing(&query(connecting, STATEMENT_TIMEOUT, what, LIST, &[]).await?).map_err(refused(what))
    }

    /// The files of these logical slots of the primary at this address. `is_synced`: PostgreSQL is to take them for its own copies.
    pub async fn slot_files_of(
        &self,
        primary: &Endpoint,
        names: &[String],
        is_synced: bool,
    ) -> Result<BTreeMap<String, Vec<u8>>, PostgresError> {
        const READ: &str = "SELECT slot_name::text, pg_catalog.pg_read_binary_file('pg_replslot/' || slot_name || '/state') \
             FROM pg_catalog.pg_replication_slots WHERE slot_name = ANY($1::text[]::name[]) AND slot_type = 'logical' \
             AND NOT pg_catalog.pg_is_in_recovery()";
        let connecting = connect_to_member(self.setup(), primary);
        let what = "read the replication slot state files of the primary";
        let rows = query(connecting, STATEMENT_TIMEOUT, what, READ, &[&names]).await?;
        values::each(what, &rows, |row| {
            Ok((row.try_get(0)?, with_synced(row.try_get(1)?, is_synced)))
        })
    }
}

/// The files of a server's replication slots. Everything here blocks.
pub struct SlotFiles(pub Postgres);

impl SlotFiles {
    /// Writes the file of a replication slot; the server must be down.
    pub fn write(&self, name: &str, state: &[u8]) -> Result<(), PostgresError> {
        let (dir, unfinished) = self.dirs(name);
        self.remove(name)?;
        files::make_private_dir(&unfinished, self.0.owner())?;
        files::create(&unfinished.join("state"), state, self.0.owner())?;
        files::create(&unfinished.join(NOTE), SlotNote::NEW.to_string(), self.0.owner())?;
        files::sync_dir(&unfinished)?;
        files::rename(&unfinished, &dir)
    }

    /// Removes a replication slot if it exists; the server must be down.
    pub fn remove(&self, name: &str) -> Result<(), PostgresError> {
        let (dir, unfinished) = self.dirs(name);
        files::remove_tree(&unfinished)?;
        if files::exists(&dir) {
            files::rename(&dir, &unfinished)?;
        }
        files::remove_tree(&unfinished)
    }

    /// Notes whether a logical slot can be decoded from. The mark is in the slot's directory, so that it outlasts restarts and goes with
    /// the slot, also in a rewind.
    pub fn mark(&self, name: &str, is_complete: bool) -> Result<(), PostgresError> {
        let (dir, _) = self.dirs(name);
        if is_complete == self.is_marked(name) {
            return Ok(());
        }
        if is_complete {
            files::create(&dir.join(COMPLETE), "", self.0.owner())?;
        } else {
            files::remove_file(&dir.join(COMPLETE))?;
        }
        files::sync_dir(&dir)
    }

    /// Replaces the note of a slot, unless the slot is gone.
    pub fn note(&self, name: &str, note: Option<SlotNote>) -> Result<(), PostgresError> {
        let (dir, _) = self.dirs(name);
        if self.is_absent(name) {
            return Ok(());
        }
        if let Some(note) = note {
            let unfinished = dir.join(format!("{NOTE}.tmp"));
            files::remove_file(&unfinished)?;
            files::create(&unfinished, note.to_string(), self.0.owner())?;
            files::rename(&unfinished, &dir.join(NOTE))
        } else {
            files::remove_file(&dir.join(NOTE))
        }
    }

    /// The notes of the logical slots that have one; the server may be down.
    pub fn logical_notes(&self) -> Result<BTreeMap<String, SlotNote>, PostgresError> {
        // The position of the database's OID in `ReplicationSlotOnDisk`; that of a physical slot is zero.
        const DATABASE: std::ops::Range<usize> = 80..84;
        let mut notes = BTreeMap::new();
        for name in files::names(&self.0.data_dir().join("pg_replslot"))?.unwrap_or_default() {
            let (dir, _) = self.dirs(&name);
            if let Some(note) = files::read(&dir.join(NOTE))?.as_deref().and_then(SlotNote::parse)
                && let Some(state) = files::read_bytes(&dir.join("state"))?
                && state.get(DATABASE) != Some(&[0; 4])
            {
                notes.insert(name, note);
            }
        }
        Ok(notes)
    }

    /// Notes that a slot is a copy, unless it has a note.
    pub fn note_as_copy(&self, name: &str) -> Result<(), PostgresError> {
        if files::exists(&self.dirs(name).0.join(NOTE)) {
            return Ok(());
        }
        self.note(name, Some(SlotNote::NEW))
    }

    /// Whether a logical slot was complete at the last check.
    pub fn is_marked(&self, name: &str) -> bool {
        matches!(files::try_exists(&self.dirs(name).0.join(COMPLETE)), Ok(true))
    }

    /// Whether a slot is known to be absent.
    fn is_absent(&self, name: &str) -> bool {
        matches!(files::try_exists(&self.dirs(name).0), Ok(false))
    }

    /// The directory of a slot, and a name under which PostgreSQL clears it away: with half a slot it would not start.
    fn dirs(&self, name: &str) -> (PathBuf, PathBuf) {
        let all = self.0.data_dir().join("pg_replslot");
        (all.join(name), all.join(format!("{name}.tmp")))
    }
}

/// A slot's file with this value of the flag `synced`, which a slot keeps through a promotion. The layout is `ReplicationSlotOnDisk` in
/// version 5, that of PostgreSQL 17 to 19; older ones have no such flag.
fn with_synced(mut state: Vec<u8>, is_synced: bool) -> Vec<u8> {
    const HEAD: usize = 8;
    const SYNCED: usize = 193;
    if let Some(([_, _, _, _, checksum @ ..], covered)) = state.split_first_chunk_mut::<HEAD>()
        && covered.starts_with(&5_u32.to_ne_bytes())
        && *checksum == crc32c::crc32c(covered).to_ne_bytes()
        && let Some(synced) = covered.get_mut(SYNCED - HEAD)
    {
        *synced = is_synced.into();
        *checksum = crc32c::crc32c(covered).to_ne_bytes();
    }
    state
}

/// Parses the rows of [`LIST`].
fn listing(rows: &[Row]) -> Result<SlotListing, tokio_postgres::Error> {
    let Some(first) = rows.first() else {
        return Ok(SlotListing::default());
    };
    let timeline = optional_text(first, "timeline")?;
    let mut listing = SlotListing {
        slots: BTreeMap::new(),
        timeline: timeline
            .and_then(|hex| u32::from_str_radix(&hex, 16).ok())
            .map(Timeline),
        position: parsed(first, "wal_position")?.unwrap_or_default(),
        limit: usize::try_from(first.try_get::<_, i32>("slot_limit")?).unwrap_or(0),
        standby_slots: optional_text(first, "standby_slots")?,
        extension_slots: optional_text(first, "extension_slots")?,
    };
    for row in rows {
        if let Some(name) = optional_text(row, "name")? {
            listing.slots.insert(name, place(row)?);
        }
    }
    Ok(listing)
}

fn place(row: &Row) -> Result<SlotPlace, tokio_postgres::Error> {
    // A standby may have a slot before it has replayed the creation of its database.
    let database = optional_text(row, "database")?.unwrap_or_default();
    Ok(SlotPlace {
        logical: optional_text(row, "plugin")?.map(|plugin| (database, plugin)),
        is_temporary: row.try_get("temporary")?,
        is_active: row.try_get("active")?,
        fails_over: row.try_get("fails_over")?,
        is_synced: row.try_get("is_synced")?,
        is_invalid: row.try_get("is_invalid")?,
        is_ahead: row.try_get("is_ahead")?,
        definition: text(row, "definition")?,
        restart: parsed(row, "restart_lsn")?,
        confirmed: parsed(row, "confirmed_flush_lsn")?,
        catalog_xmin: parsed(row, "catalog_xmin")?,
        note: optional_text(row, "note")?.as_deref().and_then(SlotNote::parse),
    })
}

fn parsed<T: std::str::FromStr>(row: &Row, column: &str) -> Result<Option<T>, tokio_postgres::Error> {
    Ok(optional_text(row, column)?.and_then(|text| text.parse().ok()))
}
