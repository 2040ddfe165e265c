//! Application clients: an ordinary role, TLS and SCRAM, through the virtual IP, the proxies and PgBouncer, without a statement timeout.
//!
//! A statement is never given up. If it takes long, its client continues on a new connection and the statement stays pending, so
//! one that would never return is found at the end of the run. At the virtual IP, it must not even outlast the outage.

use super::{DATABASES, Production, VIRTUAL_IP};
use crate::addresses::POSTGRES_PORT;
use crate::chaos::network;
use crate::chaos::testbed::{NODES, seconds};
use crate::generated::PGBOUNCER_PORT;
use crate::node_file::PASSWORD;
use matriarch_base::clock::boot_ns;
use matriarch_core::config::VipRole;
use std::collections::BTreeSet;
use std::net::Ipv4Addr;
use std::ops::Range;
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::task::JoinSet;
use tokio_postgres::config::SslMode;
use tokio_postgres::{Client, Config};
use tokio_postgres_rustls::MakeRustlsConnect;

/// The application's role.
pub const USER: &str = "app";
/// The table in each of the application's databases.
pub const TABLE: &str = "CREATE TABLE writer_rows (writer int, seq bigint, PRIMARY KEY (writer, seq))";
/// The proxy's port for writers.
pub const PROXY_PORT: u16 = 5_000;
/// After this time a client opens another connection.
const SLOW: Duration = Duration::from_secs(5);
/// A statement at the virtual IP is left behind if its client has committed for this long on a later connection, ns.
const LEFT_BEHIND_NS: u64 = 4_000_000_000;
/// Pause after each statement and each failed connection attempt.
const PACE: Duration = Duration::from_millis(40);

/// Where a client connects.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Route {
    /// PostgreSQL at the virtual IP.
    VirtualIp,
    /// The proxy at the virtual IP.
    VirtualIpProxy,
    /// The proxy of the first node that accepts the connection.
    AnyProxy,
    /// The PgBouncer of the first node that accepts the connection.
    AnyPgbouncer,
    /// The PgBouncer at the virtual IP.
    VirtualIpPgbouncer,
}

/// One client.
#[derive(Clone, Copy, Debug)]
struct Kind {
    route: Route,
    database: &'static str,
    /// With keepalives it detects a lost server within 10 s. Without, it has libpq's default of two hours, and its statements
    /// take 0.2 s, so that one is nearly always in progress.
    has_keepalives: bool,
}

const CLIENTS: [Kind; 7] = [
    Kind::new(Route::VirtualIp, DATABASES[0], true),
    Kind::new(Route::VirtualIpProxy, DATABASES[1], true),
    Kind::new(Route::AnyProxy, DATABASES[0], true),
    Kind::new(Route::VirtualIp, DATABASES[1], false),
    Kind::new(Route::VirtualIpProxy, DATABASES[0], false),
    Kind::new(Route::AnyPgbouncer, DATABASES[0], true),
    Kind::new(Route::VirtualIpPgbouncer, DATABASES[0], false),
];

impl Kind {
    const fn new(route: Route, database: &'static str, has_keepalives: bool) -> Self {
        Self {
            route,
            database,
            has_keepalives,
        }
    }

    /// With `role: proxy`, the PostgreSQL at the virtual IP may be a standby.
    fn for_role(mut self, role: VipRole) -> Self {
        if role == VipRole::Proxy && self.route == Route::VirtualIp {
            self.route = Route::VirtualIpProxy;
        }
        self
    }

    async fn connect(self, tls: MakeRustlsConnect) -> Option<Client> {
        let (addresses, port) = match self.route {
            Route::VirtualIp => (vec![VIRTUAL_IP], POSTGRES_PORT),
            Route::VirtualIpProxy => (vec![VIRTUAL_IP], PROXY_PORT),
            Route::AnyProxy => ((0..NODES).map(network::ip).collect(), PROXY_PORT),
            Route::AnyPgbouncer => ((0..NODES).map(network::ip).collect(), PGBOUNCER_PORT),
            Route::VirtualIpPgbouncer => (vec![VIRTUAL_IP], PGBOUNCER_PORT),
        };
        let mut config = login(&addresses, port, self.database);
        if self.has_keepalives {
            config
                .keepalives_idle(Duration::from_secs(5))
                .keepalives_interval(Duration::from_secs(1))
                .tcp_user_timeout(Duration::from_secs(10));
        }
        let (client, connection) = tokio::time::timeout(SLOW, config.connect(tls)).await.ok()?.ok()?;
        tokio::spawn(connection);
        Some(client)
    }

    fn describe(self) -> String {
        let route = match self.route {
            Route::VirtualIp => "the virtual IP",
            Route::VirtualIpProxy => "the proxy at the virtual IP",
            Route::AnyProxy => "a node's proxy",
            Route::AnyPgbouncer => "a node's PgBouncer",
            Route::VirtualIpPgbouncer => "the PgBouncer at the virtual IP",
        };
        let keepalives = if self.has_keepalives { "with" } else { "without" };
        format!("a client of {route} {keepalives} keepalives")
    }
}

/// How the application logs in.
pub fn login(addresses: &[Ipv4Addr], port: u16, database: &str) -> Config {
    let mut config = Config::new();
    for address in addresses {
        // The only name that the certificates of all nodes have.
        config.host("localhost").hostaddr((*address).into());
    }
    config
        .port(port)
        .user(USER)
        .password(PASSWORD)
        .dbname(database)
        .ssl_mode(SslMode::Require)
        .connect_timeout(Duration::from_secs(1));
    config
}

/// Rows are identified by the index of their client and the time at which they were sent.
#[derive(Default)]
struct Journal {
    pending: BTreeSet<(usize, u64)>,
    acknowledged: Vec<Row>,
    /// The statements whose client has gone on without them, and when they returned.
    slow: Vec<((usize, u64), u64)>,
}

/// An acknowledged row. Times are nanoseconds of the boot-time clock.
#[derive(Clone, Copy, Debug)]
pub struct Row {
    /// Its database.
    pub database: &'static str,
    /// The index of its client.
    pub writer: usize,
    /// When it was sent; this is its sequence number.
    pub sent: u64,
    /// When its commit was acknowledged.
    pub acknowledged: u64,
}

/// What the clients have experienced.
#[derive(Default)]
pub struct Outcome {
    /// The acknowledged rows.
    pub acknowledged: Vec<Row>,
    /// A message for each statement that has not returned.
    pub hanging: Vec<String>,
    /// A message for each statement at the virtual IP that kept waiting while its client committed on another connection.
    pub left_behind: Vec<String>,
}

/// The running clients.
pub struct Application {
    journal: Arc<Mutex<Journal>>,
    kinds: [Kind; CLIENTS.len()],
    clients: JoinSet<()>,
    started: u64,
    /// When no node was connected to the clients' network.
    outages: Vec<Range<u64>>,
}

impl Application {
    /// Starts the clients.
    pub fn start(production: &Production) -> Self {
        let journal = Arc::<Mutex<Journal>>::default();
        let mut clients = JoinSet::new();
        let kinds = CLIENTS.map(|kind| kind.for_role(production.vip_role));
        for (writer, kind) in kinds.into_iter().enumerate() {
            let tls = MakeRustlsConnect::new((*production.tls).clone());
            clients.spawn(write_rows(writer, kind, tls, Arc::clone(&journal)));
        }
        Self {
            journal,
            kinds,
            clients,
            started: boot_ns(),
            outages: Vec::new(),
        }
    }

    /// Records a time in which no node was connected to the clients' network.
    pub fn note_outage(&mut self, outage: Range<u64>) {
        self.outages.push(outage);
    }

    /// Waits up to `timeout` until every client has committed a new row. Returns a message for each one that has not.
    pub async fn await_service(&self, timeout: Duration) -> Vec<String> {
        let started = boot_ns();
        loop {
            let mut waiting: BTreeSet<usize> = (0..CLIENTS.len()).collect();
            for row in &self.journal.lock().unwrap().acknowledged {
                if row.sent > started {
                    waiting.remove(&row.writer);
                }
            }
            if waiting.is_empty() || Duration::from_nanos(boot_ns() - started) > timeout {
                return waiting
                    .into_iter()
                    .map(|writer| self.kinds[writer].describe())
                    .collect();
            }
            tokio::time::sleep(Duration::from_millis(200)).await;
        }
    }

    /// Sends no more statements, and waits up to `timeout` for those that are pending.
    pub async fn stop(mut self, timeout: Duration) -> Outcome {
        self.clients.shutdown().await;
        let stopped = boot_ns();
        while !self.outcome().hanging.is_empty() && Duration::from_nanos(boot_ns() - stopped) < timeout {
            tokio::time::sleep(Duration::from_millis(200)).await;
        }
        self.outcome()
    }

    fn outcome(&self) -> Outcome {
        let journal = self.journal.lock().unwrap();
        let mut outcome = Outcome::default();
        for &(writer, sent) in &journal.pending {
            let (client, at) = (
                self.kinds[writer].describe(),
                seconds(sent.saturating_sub(self.started)),
            );
            outcome.hanging.push(format!(
                "{client} still waits for the statement sent at {at:.1} s"
            ));
        }
        let pending = journal.pending.iter().map(|statement| (*statement, u64::MAX));
        for ((writer, sent), returned) in pending.chain(journal.slow.iter().copied()) {
            let is_meanwhile =
                |row: &&Row| row.writer == writer && row.sent > sent && row.acknowledged < returned;
            let meanwhile = Vec::from_iter(journal.acknowledged.iter().filter(is_meanwhile));
            // Later outages do not count as service.
            let served = meanwhile
                .array_windows()
                .map(|[one, next]| next.acknowledged.saturating_sub(one.acknowledged));
            let served_ns: u64 = served.filter(|ns| seconds(*ns) < 1.0).sum();
            let kind = self.kinds[writer];
            // TCP doubles its timeout, so a connection that survives an outage of the network resumes up to that long after it.
            let has_survived = journal
                .acknowledged
                .iter()
                .any(|row| (row.writer, row.sent) == (writer, sent));
            let outage = self
                .outages
                .iter()
                .find(|it| has_survived && it.start < returned && sent < it.end);
            let limit_ns = outage.map_or(0, |it| it.end - it.start).max(LEFT_BEHIND_NS);
            if served_ns > limit_ns && !matches!(kind.route, Route::AnyProxy | Route::AnyPgbouncer) {
                outcome.left_behind.push(format!(
                    "{} waited for the statement sent at {:.1} s, while a later connection committed for {:.1} s",
                    kind.describe(),
                    seconds(sent.saturating_sub(self.started)),
                    seconds(served_ns)
                ));
            }
        }
        outcome.acknowledged.clone_from(&journal.acknowledged);
        outcome
    }
}

async fn write_rows(writer: usize, kind: Kind, tls: MakeRustlsConnect, journal: Arc<Mutex<Journal>>) {
    let sleep_s = if kind.has_keepalives { 0.0 } else { 0.2 };
    loop {
        tokio::time::sleep(5 * PACE).await;
        let Some(client) = kind.connect(tls.clone()).await.map(Arc::new) else {
            continue;
        };
        loop {
            let sent = boot_ns();
            let row = (writer, sent);
            journal.lock().unwrap().pending.insert(row);
            let client = Arc::clone(&client);
            let journal = Arc::clone(&journal);
            let statement = tokio::spawn(async move {
                let sql = format!("INSERT INTO writer_rows SELECT {writer}, {sent} FROM pg_sleep({sleep_s})");
                let is_committed = client.batch_execute(&sql).await.is_ok();
                let mut journal = journal.lock().unwrap();
                journal.pending.remove(&row);
                if Duration::from_nanos(boot_ns() - sent) > SLOW {
                    journal.slow.push((row, boot_ns()));
                }
                journal.acknowledged.extend(is_committed.then(|| Row {
                    database: kind.database,
                    writer,
                    sent,
                    acknowledged: boot_ns(),
                }));
                is_committed
            });
            if !matches!(tokio::time::timeout(SLOW, statement).await, Ok(Ok(true))) {
                break;
            }
            tokio::time::sleep(PACE).await;
        }
    }
}
