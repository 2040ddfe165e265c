//! Permanent replication slots (`slots`): created on the primary, kept in step with it on every standby that may be promoted.
//!
//! A physical slot exists on every such server, and is advanced on a standby to where it stands on the primary. PostgreSQL 17 and
//! newer do the same with logical slots by themselves (`sync_replication_slots`), if the slot has `failover` and the standby streams
//! from the primary. Everywhere else the slot's file is copied from the primary while the standby is down, which reads slots only when
//! it starts, and the slot is advanced from then on.
//!
//! A logical slot is created only once: a new one begins at the end of the WAL, and its consumer would skip changes without an error.
//! That it has existed is recorded as a replication origin, `matriarch_slot_<name>`. Unlike the slot, that catalog row reaches every
//! standby, clone and backup. That record follows the creation, so an *intent* precedes it: `matriarch_slot_<name>.<timeline>`. The primary
//! of that timeline may repeat the creation; for any other, the slot may have had a consumer.

use crate::server::processes::children_of_kind;
use crate::server::title::Kind;
use crate::sql::connections::query;
use crate::sql::routes::connect_to_member;
use crate::sql::session::{STATEMENT_TIMEOUT, refused, with_timeout};
use crate::sql::values::{self, text};
use crate::{Postgres, PostgresError, Slots, files};
use matriarch_core::cluster::{Endpoint, Lsn};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::Duration;
use tokio_postgres::Row;

/// The mark of a complete slot.
const COMPLETE: &str = "matriarch.complete";

/// Prefix of the replication origin that records that a logical slot has existed.
const ORIGIN: &str = "matriarch_slot_";

/// The interval of checking whether the WAL writer or the standbys have flushed a record.
const FLUSH_POLL: Duration = Duration::from_millis(20);

/// The purposes of statements, for error messages.
const SHOW: &str = "list the replication slots";
const KEEP_RECORD: &str = "update the record of logical replication slots";

/// Reads the slots named in `$1` for [`place`]. Older versions lack some of the columns.
const PLACES: &str = r#"SELECT slot_name::text, coalesce(wal_status, 'lost') = 'lost', restart_lsn::text,
         confirmed_flush_lsn::text, catalog_xmin::text, whole @> '{"failover": true}', whole @> '{"synced": true}',
         (confirmed_flush_lsn > pg_catalog.pg_last_wal_replay_lsn()) IS TRUE,
         pg_catalog.concat_ws(' ', datoid, plugin, whole ->> 'two_phase')
         FROM pg_catalog.pg_replication_slots AS slot, pg_catalog.to_jsonb(slot) AS whole WHERE slot_name = ANY($1::text[]::name[])"#;

/// The state of a permanent logical slot on the primary.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LogicalSlotState {
    /// It can be decoded from.
    Usable,
    /// It can be decoded from, but lacks the property `failover` of PostgreSQL 17, so its consumer does not wait for standbys.
    Unsynchronized,
    /// Its creation is still waiting for running transactions.
    Unfinished,
    /// It lacks WAL or catalog rows that it needs.
    Invalidated,
    /// It has existed, and this server does not have it.
    Lost,
}

/// Where a slot stands.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SlotPlace {
    /// Whether PostgreSQL synchronizes it to standbys.
    pub fails_over: bool,
    /// Whether it is a copy that PostgreSQL has made: only PostgreSQL can advance that on a standby.
    pub is_synced: bool,
    /// Whether it has lost WAL or catalog rows that it needs.
    pub is_invalid: bool,
    /// On a standby: whether it stands beyond what was replayed. After a promotion it would pass over commits.
    pub is_ahead: bool,
    /// Database, plugin and `two_phase` of a logical slot, for comparison only.
    pub definition: String,
    /// The oldest WAL that it keeps.
    pub restart: Option<Lsn>,
    /// What the consumer of a logical slot has confirmed.
    pub confirmed: Option<Lsn>,
    /// The oldest transaction whose catalog rows it keeps.
    pub catalog_xmin: Option<u32>,
}

/// The slots of a server by name, of those that were asked for.
pub type SlotPlaces = BTreeMap<String, SlotPlace>;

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
        let state = match self.places(&[name.to_owned()]).await?.get(name) {
            Some(slot) if slot.is_invalid => LogicalSlotState::Invalidated,
            Some(slot) if slot.confirmed.is_none() => return Ok(LogicalSlotState::Unfinished),
            Some(slot) if synchronized && !slot.fails_over => LogicalSlotState::Unsynchronized,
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
        if let Some(xid) = oldest_xid.filter(|_| synchronized)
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
        const WRITE: &str = "SELECT pg_catalog.set_config('synchronous_commit', 'local', true), pg_catalog.pg_replication_origin_create($1) \
             WHERE pg_catalog.pg_replication_origin_oid($1) IS NULL";
        const END: &str = "SELECT pg_catalog.pg_current_wal_flush_lsn()::text";
        // A synchronous commit would keep its lock on the catalog for as long as no standby answers.
        const ARRIVED: &str = "SELECT coalesce(pg_catalog.bool_and(flush_lsn >= $1::text::pg_lsn), \
             pg_catalog.current_setting('synchronous_standby_names') = '') FROM pg_catalog.pg_stat_replication WHERE sync_state IN ('sync', 'quorum')";
        const WITHDRAW: &str = "SELECT pg_catalog.set_config('synchronous_commit', 'local', true), pg_catalog.pg_replication_origin_drop(roname) \
             FROM pg_catalog.pg_replication_origin WHERE roname = $1 \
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

    /// The logical slots that have lost WAL or catalog rows that they need.
    pub async fn invalidated(&self) -> Result<Vec<String>, PostgresError> {
        const LOST: &str = "SELECT slot_name::text FROM pg_catalog.pg_replication_slots WHERE slot_type = 'logical' AND wal_status = 'lost'";
        let rows = self.connections.rows(SHOW, LOST, &[]).await?;
        values::texts(SHOW, &rows)
    }

    /// Writes the running transactions to the WAL of a primary; PostgreSQL 16 and newer.
    pub async fn log_standby_snapshot(&self) -> Result<(), PostgresError> {
        const LOG: &str = "SELECT pg_catalog.pg_log_standby_snapshot()";
        let what = "log a standby snapshot";
        self.connections.rows(what, LOG, &[]).await.map(drop)
    }

    /// Where these slots of the local server stand.
    pub async fn places(&self, names: &[String]) -> Result<SlotPlaces, PostgresError> {
        values::each(
            SHOW,
            &self.connections.rows(SHOW, PLACES, &[&names]).await?,
            place,
        )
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

    /// Drops slots that are permanent no longer. An absent one is no error.
    ///
    /// # Errors
    /// One of them is in use.
    pub async fn drop_permanent(&self, names: &[String]) -> Result<(), PostgresError> {
        const DROP: &str = "SELECT pg_catalog.pg_drop_replication_slot(slot_name) FROM pg_catalog.pg_replication_slots \
             WHERE slot_name = ANY($1::text[]::name[])";
        if names.is_empty() {
            return Ok(());
        }
        let what = "drop a replication slot that was removed from `slots`";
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

    /// Drops logical slots that a standby has kept from its time as primary, except those that `keeps` names: they would keep WAL for
    /// ever. Up to version 15 a standby can have no others; later only those are meant that stand before `end`, where that time ended,
    /// and those with `failover`, which only a primary can create.
    pub async fn drop_left(
        &self,
        end: Option<Lsn>,
        keeps: impl Fn(&str, &str, &str) -> bool,
    ) -> Result<(), PostgresError> {
        // Only version 17 and newer have `synced`.
        const LEFT: &str = "SELECT slot_name::text, coalesce(database::text, ''), plugin::text \
             FROM pg_catalog.pg_replication_slots AS slot \
             WHERE slot_type = 'logical' AND NOT active AND pg_catalog.pg_is_in_recovery() \
               AND NOT coalesce((pg_catalog.to_jsonb(slot)->>'synced')::bool, false) \
               AND ($1::text IS NULL OR restart_lsn < $1::text::pg_lsn OR pg_catalog.to_jsonb(slot)->>'failover' = 'true')";
        let end = end.map(|end| end.to_string());
        let rows = self.connections.rows(SHOW, LEFT, &[&end]).await?;
        let mut slots: Vec<_> = values::each(SHOW, &rows, |row| {
            Ok([text(row, 0)?, text(row, 1)?, text(row, 2)?])
        })?;
        slots.retain(|[name, database, plugin]| !keeps(name, database, plugin));
        let left: Vec<String> = slots.into_iter().map(|[name, ..]| name).collect();
        if !left.is_empty() {
            tracing::warn!(
                "dropping logical replication slots {}, left over from when this standby was primary. \
                 Hint: to keep a slot, list it in slots or ignore_slots",
                left.join(", ")
            );
        }
        self.drop_permanent(&left).await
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
    /// Where these slots of the primary at this address stand.
    pub async fn places_on(&self, primary: &Endpoint, names: &[String]) -> Result<SlotPlaces, PostgresError> {
        let connecting = connect_to_member(self.setup(), primary);
        let what = "list the replication slots of the primary";
        let rows = query(connecting, STATEMENT_TIMEOUT, what, PLACES, &[&names]).await?;
        values::each(what, &rows, place)
    }

    /// The files of these logical slots of the primary at this address.
    pub async fn slot_files_of(
        &self,
        primary: &Endpoint,
        names: &[String],
    ) -> Result<BTreeMap<String, Vec<u8>>, PostgresError> {
        const READ: &str = "SELECT slot_name::text, pg_catalog.pg_read_binary_file('pg_replslot/' || slot_name || '/state') \
             FROM pg_catalog.pg_replication_slots WHERE slot_name = ANY($1::text[]::name[]) AND slot_type = 'logical' \
             AND NOT pg_catalog.pg_is_in_recovery()";
        let connecting = connect_to_member(self.setup(), primary);
        let what = "read the replication slot state files of the primary";
        let rows = query(connecting, STATEMENT_TIMEOUT, what, READ, &[&names]).await?;
        values::each(what, &rows, |row| {
            Ok((row.try_get(0)?, without_synced(row.try_get(1)?)))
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

    /// Whether a logical slot was complete at the last check.
    pub fn is_marked(&self, name: &str) -> bool {
        matches!(files::try_exists(&self.dirs(name).0.join(COMPLETE)), Ok(true))
    }

    /// Whether a slot is known to be absent.
    pub fn is_absent(&self, name: &str) -> bool {
        matches!(files::try_exists(&self.dirs(name).0), Ok(false))
    }

    /// The directory of a slot, and a name under which PostgreSQL clears it away: with half a slot it would not start.
    fn dirs(&self, name: &str) -> (PathBuf, PathBuf) {
        let all = self.0.data_dir().join("pg_replslot");
        (all.join(name), all.join(format!("{name}.tmp")))
    }
}

/// A slot's file without the flag `synced`, which a slot keeps through a promotion. The layout is `ReplicationSlotOnDisk` in version 5,
/// that of PostgreSQL 17 to 19; older ones have no such flag.
fn without_synced(mut state: Vec<u8>) -> Vec<u8> {
    const HEAD: usize = 8;
    const SYNCED: usize = 193;
    if let Some(([_, _, _, _, checksum @ ..], covered)) = state.split_first_chunk_mut::<HEAD>()
        && covered.starts_with(&5_u32.to_ne_bytes())
        && *checksum == crc32c::crc32c(covered).to_ne_bytes()
        && let Some(synced) = covered.get_mut(SYNCED - HEAD)
    {
        *synced = 0;
        *checksum = crc32c::crc32c(covered).to_ne_bytes();
    }
    state
}

/// Parses a row of [`PLACES`].
fn place(row: &Row) -> Result<(String, SlotPlace), tokio_postgres::Error> {
    let lsn = |text: Option<&str>| text.and_then(|text| text.parse().ok());
    let xmin: Option<&str> = row.try_get(4)?;
    let place = SlotPlace {
        fails_over: row.try_get(5)?,
        is_synced: row.try_get(6)?,
        is_invalid: row.try_get(1)?,
        is_ahead: row.try_get(7)?,
        definition: text(row, 8)?,
        restart: lsn(row.try_get(2)?),
        confirmed: lsn(row.try_get(3)?),
        catalog_xmin: xmin.and_then(|xmin| xmin.parse().ok()),
    };
    Ok((row.try_get(0)?, place))
}
