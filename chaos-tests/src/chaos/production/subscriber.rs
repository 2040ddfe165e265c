//! A logical subscriber: plain PostgreSQL that reads one database through a permanent slot.

use super::server::{Server, await_primary, run_as_postgres};
use super::{DATABASES, Error, application, poll};
use crate::addresses::POSTGRES_PORT;
use crate::cluster::TestCluster;
use crate::node_file::PASSWORD;
use crate::plain;
use serde_json::{Value, json};
use std::path::{Path, PathBuf};
use std::time::Duration;

/// The published database; the subscriber has one of the same name.
pub const DATABASE: &str = DATABASES[0];
const PATIENCE: Duration = Duration::from_secs(90);
const SLOT: &str = "SELECT FROM pg_replication_slots WHERE slot_name = 'cdc' AND NOT temporary";

/// The subscriber.
pub struct Subscriber {
    /// Its server.
    pub server: Server,
    /// How often it was rebuilt because its slot was lost.
    pub rebuilds: u32,
    data_dir: PathBuf,
    conninfo: String,
}

impl Subscriber {
    /// A subscriber below `dir` that connects to whichever node of the cluster is the primary.
    pub fn new(dir: &Path, cluster: &TestCluster, authorities: &Path) -> Self {
        let hosts: Vec<String> = cluster.nodes.iter().map(|node| node.ip.to_string()).collect();
        Self {
            server: Server::local("the subscriber", POSTGRES_PORT + 1),
            rebuilds: 0,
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
            "CREATE ROLE subscriber LOGIN REPLICATION PASSWORD '{PASSWORD}'; CREATE PUBLICATION cdc FOR TABLE judge"
        );
        primary.query(DATABASE, &publish).await?;
        self.subscribe(cluster, primary).await?;
        // A standby's copy of a slot becomes complete only after the slot has advanced.
        let advance = match primary
            .holds(DATABASE, "to_regproc('pg_log_standby_snapshot') IS NULL")
            .await?
        {
            true => "SELECT txid_current()",
            false => "SELECT pg_log_standby_snapshot(), txid_current()",
        };
        poll("the logical slot on every member", PATIENCE, async || {
            primary.query(DATABASE, advance).await?;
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
        let is_usable = format!(
            "EXISTS ({SLOT} AND wal_status <> 'lost' AND to_jsonb(pg_replication_slots) ->> 'invalidation_reason' IS NULL)"
        );
        if primary.holds("postgres", &is_usable).await? {
            return Ok(());
        }
        self.rebuilds += 1;
        for statement in [
            "ALTER SUBSCRIPTION cdc DISABLE",
            "ALTER SUBSCRIPTION cdc SET (slot_name = NONE)",
            "DROP SUBSCRIPTION cdc",
            "TRUNCATE judge",
        ] {
            self.server.query(DATABASE, statement).await?;
        }
        // A new slot waits for all open transactions. Under libfaketime a deadlock among abandoned ones may never be detected.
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
            .until("the removal of the slot", PATIENCE, "postgres", &is_gone)
            .await?;
        self.subscribe(cluster, primary).await
    }

    async fn subscribe(&self, cluster: &TestCluster, primary: &Server) -> Result<(), Error> {
        let slot = json!({"type": "logical", "database": DATABASE, "plugin": "pgoutput"});
        configure_slot(cluster, &slot).await?;
        let exists = format!("EXISTS ({SLOT} AND confirmed_flush_lsn IS NOT NULL)");
        primary
            .until("the logical slot", PATIENCE, "postgres", &exists)
            .await?;
        let subscribe = format!(
            "CREATE SUBSCRIPTION cdc CONNECTION '{}' PUBLICATION cdc WITH (create_slot = false)",
            self.conninfo
        );
        self.server.query(DATABASE, &subscribe).await.map(drop)
    }
}

async fn configure_slot(cluster: &TestCluster, slot: &Value) -> Result<(), Error> {
    let change = json!({"slots": {"cdc": slot}}).to_string();
    poll("the change of the permanent slots", PATIENCE, async || {
        let answer = cluster.nodes[0].rest.send("PATCH", "/config", &change).await;
        Ok(matches!(answer, Ok((200, _))).then_some(()))
    })
    .await
}
