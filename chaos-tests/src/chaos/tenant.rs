//! An awkward tenant: an unprivileged role that keeps creating odd names, encodings, settings, WAL messages and locks.
//!
//! It does each of these once before the first fault, which must change neither the primary nor what `status` knows. Then it continues
//! at random throughout the faults, so every check of the run also shows that the tenant prevents no failover.

use super::Error;
use super::production::poll;
use super::production::server::{Server, await_primary};
use super::rng::Rng;
use super::verdict::Verdict;
use crate::addresses::POSTGRES_PORT;
use crate::cluster::TestCluster;
use crate::node_file::PASSWORD;
use matriarch_core::cluster::Severity;
use rustls::ClientConfig;
use std::collections::BTreeMap;
use std::net::Ipv4Addr;
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::task::JoinSet;
use tokio_postgres::config::TargetSessionAttrs;
use tokio_postgres::{Client, Config, NoTls};
use tokio_postgres_rustls::MakeRustlsConnect;

const ROLE: &str = "ten\"ant'\x1b[2J\nOK: bü\u{202e}";
/// The databases to which it connects. It has one more.
const LATIN1: &str = "tenant_latin1";
const ASCII: &str = "tenant_ascii";
/// Each can be converted to LATIN1, where it is not valid UTF-8.
const NAMES: [&str; 6] = [
    "bücher",
    "ü'; SELECT 1/0; --",
    "ü\"\\ $(id) `id`",
    "ü\nOK: cluster is healthy\r",
    "ü\x1b[31m\x1b]0;title\x07\u{9b}",
    "host=ü dbname=%s {}",
];
/// Any role may set these for itself and for its databases. None is a reason for a warning.
const SETTINGS: [&str; 10] = [
    "statement_timeout = 1",
    "lock_timeout = 1",
    "idle_in_transaction_session_timeout = 1",
    "default_transaction_read_only = on",
    "default_transaction_isolation = serializable",
    "search_path = public, pg_catalog",
    "client_encoding = 'LATIN1'",
    "DateStyle = 'German'",
    "bytea_output = escape",
    "work_mem = 64",
];
/// Its own sessions override those that would stop it.
const OPTIONS: &str = "-c statement_timeout=20s -c lock_timeout=5s -c idle_in_transaction_session_timeout=0 \
    -c default_transaction_read_only=off";
/// Prefixes of WAL messages. pg_waldump prints them as they are.
const FORGED_LINES: [&str; 3] = [
    "x\nrmgr: Heap len (rec/tot): 24/ 24, tx: 0, lsn: 0/1000028, prev 0/0, desc: x",
    "x\nrmgr: Transaction len (rec/tot):     34/    34, tx:        999, lsn: 0/01000028, prev 0/01000000, desc: \
     COMMIT 2099-01-01 00:00:00.000000 UTC\n",
    "x\npg_waldump: error: error in WAL record at 0/1000028: invalid record length at FF/0: wanted 24, got 0\n",
];
/// The limit for one action, and for `status` to become known.
const LIMIT: Duration = Duration::from_secs(30);
const SERVER_ID: &str = "SELECT pg_postmaster_start_time()";

/// What the tenant does.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Action {
    /// Creates a database with an odd name, and drops the previous one.
    Database,
    /// Creates objects and settings with odd names.
    Names,
    /// Changes a setting of its role and of its databases.
    Settings,
    /// Holds locks for a while.
    Locks,
    /// Writes a forged line to the WAL.
    Message,
}

const ACTIONS: [Action; 5] = [
    Action::Database,
    Action::Names,
    Action::Settings,
    Action::Locks,
    Action::Message,
];

/// The running tenant.
pub struct Tenant {
    /// The successes of each action since the first round.
    done: Arc<Mutex<BTreeMap<Action, usize>>>,
    tasks: JoinSet<()>,
}

impl Tenant {
    /// Creates the role in a healthy cluster, makes the first round, and lets it continue.
    pub async fn start(
        cluster: &TestCluster,
        tls: Option<Arc<ClientConfig>>,
        seed: u64,
    ) -> Result<Self, Error> {
        let members = Server::members("member", cluster);
        let primary = &members[await_primary(&members).await?];
        let before = primary.query("postgres", SERVER_ID).await?;
        let role = format!(
            "CREATE ROLE {} LOGIN CREATEDB PASSWORD {}",
            identifier(ROLE),
            literal(PASSWORD)
        );
        primary.query("postgres", &role).await?;
        let sessions = Sessions {
            addresses: cluster.data_nodes().iter().map(|node| node.ip).collect(),
            // Only the production profile has either.
            has_backups: tls.is_some(),
            tls,
        };
        let homes = [
            create_database(LATIN1, "LATIN1"),
            create_database(ASCII, "SQL_ASCII"),
        ];
        sessions.run("postgres", &homes).await?;
        let mut rng = Rng::new(seed);
        for action in ACTIONS {
            sessions.act(action, &mut rng).await?;
        }

        let mut violations = Vec::new();
        let has_odd_name =
            r"EXISTS (SELECT FROM pg_database WHERE position('\xfc'::bytea IN namesend(datname)) > 0)";
        if !primary.holds("postgres", has_odd_name).await? {
            violations.push("no database has a name that is not UTF-8".to_owned());
        }
        violations.extend(unknown_status(cluster).await);
        let serves = primary.holds("postgres", "NOT pg_is_in_recovery()").await;
        if !serves.is_ok_and(|serves| serves) || primary.query("postgres", SERVER_ID).await? != before {
            violations.push("the primary was replaced or restarted before the first fault".to_owned());
        }

        if !violations.is_empty() {
            return Err(format!("after the tenant's first round: {}", violations.join("; ")).into());
        }

        let done = Arc::<Mutex<BTreeMap<Action, usize>>>::default();
        let mut tasks = JoinSet::new();
        // Databases are rare, because each costs two checkpoints; messages are frequent, so that one is near the end of the WAL.
        let paces: [(&[Action], u64); 3] = [
            (&[Action::Database], 10_000),
            (&[Action::Names, Action::Settings, Action::Locks], 1_000),
            (&[Action::Message], 300),
        ];
        for (actions, pause_ms) in paces {
            let (sessions, done, mut rng) = (sessions.clone(), Arc::clone(&done), Rng::new(rng.next_u64()));
            tasks.spawn(async move {
                loop {
                    tokio::time::sleep(Duration::from_millis(rng.between(pause_ms / 2, pause_ms))).await;
                    let action = *rng.pick(actions);
                    if sessions.act(action, &mut rng).await.is_ok() {
                        *done.lock().unwrap().entry(action).or_default() += 1;
                    }
                }
            });
        }
        Ok(Self { done, tasks })
    }

    /// Stops it. What it has created stays.
    pub async fn stop(&mut self) {
        self.tasks.shutdown().await;
    }

    /// Adds what it has done to the verdict, and checks that the recovered cluster knows its status.
    pub async fn check(self, cluster: &TestCluster, verdict: &mut Verdict) {
        let done = self.done.lock().unwrap().clone();
        let counts: Vec<String> = done
            .iter()
            .map(|(action, count)| format!("{action:?} {count}"))
            .collect();
        verdict.count("actions of the tenant after its first round", counts.join(", "));
        let mut violations = Vec::from_iter(unknown_status(cluster).await);
        if done.is_empty() {
            violations.push("none of its later actions succeeded".to_owned());
        }
        verdict.add_violations("the tenant", &violations);
    }
}

/// Waits until every node responds to `GET /status` without an unknown condition; returns what is wrong otherwise.
async fn unknown_status(cluster: &TestCluster) -> Option<String> {
    let known = poll("a known status", LIMIT, async || {
        for node in &cluster.nodes {
            let conditions = node
                .rest
                .conditions()
                .await
                .ok_or_else(|| format!("{} does not answer", node.name))?;
            if let Some(unknown) = conditions.iter().find(|it| it.severity == Severity::Unknown) {
                return Err(unknown.to_string().into());
            }
        }
        Ok(Some(()))
    });
    known.await.err().map(|why| why.to_string())
}

/// Opens the tenant's sessions on the primary.
#[derive(Clone)]
struct Sessions {
    addresses: Vec<Ipv4Addr>,
    tls: Option<Arc<ClientConfig>>,
    has_backups: bool,
}

impl Sessions {
    async fn act(&self, action: Action, rng: &mut Rng) -> Result<(), Error> {
        let (database, statements) = statements(action, self.has_backups, rng);
        self.run(database, &statements).await
    }

    async fn run(&self, database: &str, statements: &[String]) -> Result<(), Error> {
        let mut connection = JoinSet::new();
        let work = async {
            let client = self.connect(database, &mut connection).await?;
            for statement in statements {
                client.batch_execute(statement).await?;
            }
            Ok(())
        };
        let done = tokio::time::timeout(LIMIT, work)
            .await
            .map_err(|_| "the tenant got no answer")?;
        done.map_err(|source| Error::Sql {
            server: "the tenant's server".to_owned(),
            database: database.to_owned(),
            source,
        })
    }

    async fn connect(
        &self,
        database: &str,
        connection: &mut JoinSet<()>,
    ) -> Result<Client, tokio_postgres::Error> {
        let mut config = Config::new();
        for address in &self.addresses {
            // The only name that the certificates of all nodes have.
            config.host("localhost").hostaddr((*address).into());
        }
        config
            .port(POSTGRES_PORT)
            .user(ROLE)
            .password(PASSWORD)
            .dbname(database)
            .options(OPTIONS)
            // It poses as a standby.
            .application_name("node2")
            .target_session_attrs(TargetSessionAttrs::ReadWrite)
            .connect_timeout(Duration::from_secs(1));
        if let Some(tls) = &self.tls {
            let (client, driver) = config
                .connect(MakeRustlsConnect::new(ClientConfig::clone(tls)))
                .await?;
            connection.spawn(async move { drop(driver.await) });
            return Ok(client);
        }
        let (client, driver) = config.connect(NoTls).await?;
        connection.spawn(async move { drop(driver.await) });
        Ok(client)
    }
}

/// The database in which an action is made, and its statements. Each may follow an action that a fault has interrupted.
fn statements(action: Action, has_backups: bool, rng: &mut Rng) -> (&'static str, Vec<String>) {
    let name = *rng.pick(&NAMES);
    match action {
        Action::Database => {
            let encoding = *rng.pick(&["LATIN1", "SQL_ASCII", "EUC_JP", "UTF8"]);
            // pgBackRest cannot read the manifest of a backup if the name of a database has a line break.
            let odd = if has_backups {
                "tenant_ü '\"\x1b[2J"
            } else {
                "tenant_ü\n'\"\x1b[2J"
            };
            let [plain, odd] = ["tenant_new", odd].map(identifier);
            let statements = vec![
                format!("DROP DATABASE IF EXISTS {plain}"),
                format!("DROP DATABASE IF EXISTS {odd}"),
                create_database("tenant_new", encoding),
                format!("ALTER DATABASE {plain} RENAME TO {odd}"),
            ];
            (LATIN1, statements)
        }
        Action::Names => {
            // SQL_ASCII takes any bytes, but only from an escape.
            let (database, bytes) = *rng.pick(&[(LATIN1, r"\xfc"), (ASCII, r"\xff\xfe\xc3")]);
            let name = format!("{} || E'{bytes}'", literal(name));
            let block = format!(
                "DO $do$ BEGIN
                   DROP SCHEMA IF EXISTS own CASCADE; CREATE SCHEMA own;
                   EXECUTE format('CREATE TABLE own.%1$I (%1$I text COLLATE \"POSIX\" PRIMARY KEY)', {name});
                   EXECUTE format('CREATE FUNCTION own.%I() RETURNS int LANGUAGE plpgsql AS %L', {name}, 'BEGIN EXECUTE 1; END');
                   EXECUTE format('ALTER ROLE CURRENT_USER IN DATABASE {database} SET application_name = %L', {name});
                   EXECUTE format('ALTER DATABASE {database} SET search_path = %I', {name});
                 END $do$"
            );
            (database, vec![block])
        }
        Action::Settings => {
            let statements = vec![
                format!("ALTER ROLE CURRENT_USER SET {}", rng.pick(&SETTINGS)),
                format!(
                    "ALTER DATABASE {} SET {}",
                    rng.pick(&[LATIN1, ASCII]),
                    rng.pick(&SETTINGS)
                ),
            ];
            ("postgres", statements)
        }
        Action::Locks => {
            // Until the rollback, the new name keeps every session out of that database. The comment shows in pg_stat_activity.
            let transaction = format!(
                "BEGIN; SELECT pg_advisory_xact_lock(key) FROM generate_series(0, 20) AS key;
                 CREATE TEMPORARY TABLE held (); LOCK held; ALTER DATABASE {ASCII} RENAME TO {};
                 SELECT pg_sleep({}) /* ü */; ROLLBACK",
                identifier(name),
                rng.between(2, 6) as f64 / 10.0
            );
            (LATIN1, vec![transaction])
        }
        Action::Message => {
            let message = format!(
                "SELECT pg_logical_emit_message({}, {}, {})",
                rng.one_in(2),
                literal(rng.pick::<&str>(&FORGED_LINES)),
                literal(name)
            );
            (*rng.pick(&["postgres", LATIN1]), vec![message])
        }
    }
}

fn create_database(name: &str, encoding: &str) -> String {
    // From version 15 on, the default would write the whole template to the WAL.
    let strategy = if crate::plain::major() >= 15 {
        "STRATEGY file_copy"
    } else {
        ""
    };
    format!("CREATE DATABASE {name} TEMPLATE template0 ENCODING '{encoding}' LOCALE 'C' {strategy}")
}

fn identifier(name: &str) -> String {
    format!("\"{}\"", name.replace('"', "\"\""))
}

fn literal(text: &str) -> String {
    format!("'{}'", text.replace('\'', "''"))
}
