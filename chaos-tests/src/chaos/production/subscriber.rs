//! A logical subscriber: plain PostgreSQL that reads one database through a permanent slot.

use super::server::{Server, await_primary, run_as_postgres};
use super::{DATABASES, Error, application, poll};
use crate::addresses::POSTGRES_PORT;
use crate::cluster::TestCluster;
use crate::node_file::PASSWORD;
use crate::plain;
use serde_json::{Value, json};
use std::collections::HashSet;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// The published database; the subscriber has one of the same name.
pub const DATABASE: &str = DATABASES[0];
const WAIT_LIMIT: Duration = Duration::from_secs(90);
/// Limit for the question whether the slot is lost, which is asked during faults.
const PROBE_TIMEOUT: Duration = Duration::from_millis(500);
const SLOT: &str = "SELECT FROM pg_replication_slots WHERE slot_name = 'cdc' AND NOT temporary";

/// The subscriber.
pub struct Subscriber {
    /// Its server.
    pub server: Server,
    /// Writer and sequence number of the rows that it had each time it was rebuilt because its slot was lost.
    retired: Vec<HashSet<(usize, u64)>>,
    data_dir: PathBuf,
    conninfo: String,
}

impl Subscriber {
    /// A subscriber below `dir` that connects to whichever node of the cluster is the primary.
    pub fn new(dir: &Path, cluster: &TestCluster, authorities: &Path) -> Self {
        let hosts: Vec<String> = cluster
            .data_nodes()
            .iter()
            .map(|node| node.ip.to_string())
            .collect();
        Self {
            server: Server::local("the subscriber", POSTGRES_PORT + 1),
            retired: Vec::new(),
            data_dir: dir.join("subscriber"),
            conninfo: format!(
                "host={} port={POSTGRES_PORT} dbname={DATABASE} user=subscriber password={PASSWORD} sslmode=verify-full \
                 sslrootcert={} target_session_attrs=read-write connect_timeout=3 tcp_user_timeout=10000 keepalives_idle=5 \
                 keepalives_interval=1",
                hosts.join(","),
                authorities.display()
            ),
        }
    }

    /// Creates the server, the publication, the slot and the subscription, and waits until every member has the slot.
    pub async fn start(&self, cluster: &TestCluster, members: &[Server]) -> Result<(), Error> {
        let dir = self.data_dir.display().to_string();
        let arguments = ["-D", &dir, "-U", "postgres", "-N", "--locale=C", "-E", "UTF8"];
        run_as_postgres(plain::bin_dir().join("initdb"), &arguments)?;
        let settings = ["wal_retrieve_retry_interval=500ms", "wal_receiver_timeout=10s"];
        self.server.start(&self.data_dir, &settings)?;
        self.server
            .query("postgres", &format!("CREATE DATABASE {DATABASE}"))
            .await?;
        let schema = format!("CREATE EXTENSION amcheck; {}", application::TABLE);
        self.server.query(DATABASE, &schema).await?;
        let primary = &members[await_primary(members).await?];
        let publish = format!(
            "CREATE ROLE subscriber LOGIN REPLICATION PASSWORD '{PASSWORD}'; CREATE PUBLICATION cdc FOR TABLE writer_rows"
        );
        primary.query(DATABASE, &publish).await?;
        self.subscribe(cluster, primary).await?;
        self.await_copies(members).await
    }

    /// Waits until the initial copy is complete, which does not survive a failover, and every member has the slot.
    async fn await_copies(&self, members: &[Server]) -> Result<(), Error> {
        let is_ready = "EXISTS (SELECT FROM pg_subscription_rel WHERE srsubstate = 'r')";
        self.server
            .until("the initial copy", WAIT_LIMIT, DATABASE, is_ready)
            .await?;
        poll("the logical slot on every member", WAIT_LIMIT, async || {
            for member in members {
                if !member.holds("postgres", &format!("EXISTS ({SLOT})")).await? {
                    return Ok(None);
                }
            }
            Ok(Some(()))
        })
        .await
    }

    /// Subscribes again, with a new slot and a new copy of the table, if the primary has no usable slot. The subscriber gets an
    /// error in that case, so nothing is lost silently. A slot that exists is never replaced, whatever its position.
    pub async fn rebuild_if_refused(
        &mut self,
        cluster: &TestCluster,
        members: &[Server],
    ) -> Result<(), Error> {
        let primary = &members[await_primary(members).await?];
        if !primary.holds("postgres", &is_lost()).await? {
            return Ok(());
        }
        let rows = "SELECT writer || ' ' || seq FROM writer_rows WHERE writer >= 0";
        let key = |row: &String| {
            let (writer, seq) = row.split_once(' ')?;
            writer.parse().ok().zip(seq.parse().ok())
        };
        let rows = self.server.query(DATABASE, rows).await?;
        self.retired.push(rows.iter().filter_map(key).collect());
        for statement in [
            "ALTER SUBSCRIPTION cdc DISABLE",
            "ALTER SUBSCRIPTION cdc SET (slot_name = NONE)",
            "DROP SUBSCRIPTION cdc",
            "TRUNCATE writer_rows",
        ] {
            self.server.query(DATABASE, statement).await?;
        }
        // A new slot waits for all open transactions. After a clock jump, a deadlock among abandoned ones may not be detected.
        let end_waiting = "SELECT pg_terminate_backend(pid) FROM pg_stat_activity \
             WHERE wait_event_type = 'Lock' AND backend_xid IS NOT NULL AND datname = 'postgres'";
        let ended = primary.query("postgres", end_waiting).await?.len();
        if ended > 0 {
            eprintln!("terminated {ended} transactions of the checker that were waiting for locks");
        }
        configure_slot(cluster, &Value::Null).await?;
        // The replication origin records that the slot has existed, and keeps it from being created again.
        let is_gone = format!(
            "NOT EXISTS ({SLOT} UNION ALL SELECT FROM pg_replication_origin WHERE roname = 'matriarch_slot_cdc')"
        );
        primary
            .until("the removal of the slot", WAIT_LIMIT, "postgres", &is_gone)
            .await?;
        self.subscribe(cluster, primary).await?;
        self.await_copies(members).await
    }

    /// How often it was rebuilt.
    pub fn rebuilds(&self) -> usize {
        self.retired.len()
    }

    /// Audits what it had before each rebuild. Changes arrive in commit order, so a row that was acknowledged before the newest
    /// row there was sent must have been there too.
    pub fn skipped_before_rebuilds(&self, acknowledged: &[application::Row]) -> Vec<String> {
        let skipped = |(index, present): (usize, &HashSet<(usize, u64)>)| {
            let newest = present.iter().map(|(_, sent)| *sent).max()?;
            let skipped = acknowledged
                .iter()
                .filter(|row| row.database == DATABASE && row.acknowledged < newest)
                .filter(|row| !present.contains(&(row.writer, row.sent)))
                .count();
            (skipped > 0).then(|| {
                format!(
                    "the subscriber had skipped {skipped} acknowledged rows before rebuild {}",
                    index + 1
                )
            })
        };
        self.retired.iter().enumerate().filter_map(skipped).collect()
    }

    async fn subscribe(&self, cluster: &TestCluster, primary: &Server) -> Result<(), Error> {
        let slot = json!({"type": "logical", "database": DATABASE, "plugin": "pgoutput"});
        configure_slot(cluster, &slot).await?;
        let exists = format!("EXISTS ({SLOT} AND confirmed_flush_lsn IS NOT NULL)");
        primary
            .until("the logical slot", WAIT_LIMIT, "postgres", &exists)
            .await?;
        let subscribe = format!(
            "CREATE SUBSCRIPTION cdc CONNECTION '{}' PUBLICATION cdc WITH (create_slot = false)",
            self.conninfo
        );
        // Before PostgreSQL 17 the standbys restart to copy the new slot, and libpq does not try the next host after a handshake that
        // was interrupted. A failed CREATE SUBSCRIPTION leaves nothing behind.
        poll("the subscription", WAIT_LIMIT, async || {
            self.server.query(DATABASE, &subscribe).await.map(|_| Some(()))
        })
        .await
    }
}

/// Whether a member answers at once that it is a primary without a usable slot.
pub async fn seems_refused(members: &[Server]) -> bool {
    for member in members {
        if let Ok(Ok(true)) = tokio::time::timeout(PROBE_TIMEOUT, member.holds("postgres", &is_lost())).await
        {
            return true;
        }
    }
    false
}

/// The SQL condition that a server is a primary without a usable slot.
fn is_lost() -> String {
    format!(
        "NOT pg_is_in_recovery() AND NOT EXISTS \
         ({SLOT} AND wal_status <> 'lost' AND to_jsonb(pg_replication_slots) ->> 'invalidation_reason' IS NULL)"
    )
}

async fn configure_slot(cluster: &TestCluster, slot: &Value) -> Result<(), Error> {
    let change = json!({"slots": {"cdc": slot}}).to_string();
    poll("the change of the permanent slots", WAIT_LIMIT, async || {
        let answer = cluster.nodes[0].rest.send("PATCH", "/config", &change).await;
        Ok(matches!(answer, Ok((200, _))).then_some(()))
    })
    .await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_subscriber_without_its_slot_may_lag_but_never_skip() {
        let row = |writer, sent, acknowledged| application::Row {
            database: DATABASE,
            writer,
            sent,
            acknowledged,
        };
        let rows = [row(0, 10, 12), row(1, 11, 25), row(0, 20, 22), row(0, 30, 32)];
        let skipped = |present: &[(usize, u64)]| {
            let subscriber = Subscriber {
                server: Server::local("the subscriber", 0),
                retired: vec![present.iter().copied().collect()],
                data_dir: PathBuf::new(),
                conninfo: String::new(),
            };
            !subscriber.skipped_before_rebuilds(&rows).is_empty()
        };
        assert!(!skipped(&[(0, 10), (0, 20)]));
        assert!(skipped(&[(0, 20)]));
        assert!(skipped(&[(0, 10), (0, 20), (0, 30)]));
    }
}
