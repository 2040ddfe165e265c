//! A canceled commit is neither acknowledged nor visible before a standby has it, and the library behind that never locks clients out.

use crate::RETURN_S;
use crate::health::await_status;
use matriarch_chaos::addresses::POSTGRES_PORT;
use matriarch_chaos::node_file::PASSWORD;
use matriarch_chaos::{Node, Options, STARTUP_S, TestCluster, generated, plain, processes};
use std::path::PathBuf;
use std::process::Stdio;
use std::time::Duration;
use tokio::process::{Child, Command};
use tokio::task::JoinHandle;
use tokio_postgres::error::SqlState;
use tokio_postgres::{CancelToken, Client, Config, Error, NoTls};

/// PostgreSQL ends a wait within a millisecond of a cancel. What must not happen is awaited for this long.
const QUIET: Duration = Duration::from_millis(1_500);
const PROXY_PORT: u16 = 5_000;
/// Only a superuser may use this option.
const WITHOUT_HOLD: &str = "-c session_preload_libraries=";

/// What prepares a session, and the request that then commits row `#` of `t`, if any.
const COMMITS: [(&str, &str); 11] = [
    ("", "INSERT INTO t VALUES (#)"),
    (
        "SET client_min_messages = error; BEGIN; INSERT INTO t VALUES (#)",
        "COMMIT",
    ),
    ("BEGIN; INSERT INTO t VALUES (#)", "COMMIT AND CHAIN"),
    ("SET log_min_duration_statement = 0", "INSERT INTO t VALUES (#)"),
    ("", "DO 'BEGIN INSERT INTO t VALUES (#); COMMIT; END'"),
    ("", "CALL add_row(#)"),
    ("SET statement_timeout = '1s'", "CALL add_row(#)"),
    ("SET statement_timeout = '1s'", "COMMIT PREPARED 'kept'"),
    ("", "ROLLBACK PREPARED 'dropped'"),
    ("BEGIN; INSERT INTO t VALUES (-#)", "PREPARE TRANSACTION 'late'"),
    ("LISTEN news", "INSERT INTO t VALUES (#); NOTIFY news"),
];

/// Requests that have more to do after a commit, and that only a cancel ends.
const ENDLESS: [(&str, &str); 4] = [
    (
        "",
        "DO 'DECLARE x text; BEGIN INSERT INTO more VALUES (4); COMMIT; x := pg_sleep(600); END'",
    ),
    (
        "",
        "DO 'BEGIN LOOP INSERT INTO more VALUES (1); COMMIT; END LOOP; END'",
    ),
    (
        "",
        "BEGIN; INSERT INTO more VALUES (2); COMMIT; SELECT pg_sleep(600)",
    ),
    (
        "",
        "DO 'BEGIN INSERT INTO more VALUES (3); COMMIT; PERFORM pg_sleep(600); END'",
    ),
];

async fn connect(config: &Config) -> Client {
    let (client, connection) = config.connect(NoTls).await.unwrap();
    tokio::spawn(connection);
    client
}

/// A request whose commit waits for a standby.
struct Waiting {
    text: String,
    pid: i32,
    token: CancelToken,
    response: JoinHandle<Result<(), Error>>,
}

impl Waiting {
    async fn start(cluster: &TestCluster, primary: usize, config: &Config, before: &str, text: &str) -> Self {
        let client = connect(config).await;
        // Outside a transaction block, the proxy may take this query for a commit.
        client.batch_execute("BEGIN").await.unwrap();
        let pid = client
            .query_one("SELECT pg_backend_pid()", &[])
            .await
            .unwrap()
            .get(0);
        client.batch_execute("ROLLBACK").await.unwrap();
        if !before.is_empty() {
            client.batch_execute(before).await.unwrap();
        }
        let request = text.to_owned();
        let waiting = Self {
            text: format!("{before} / {text}"),
            pid,
            token: client.cancel_token(),
            response: tokio::spawn(async move { client.batch_execute(&request).await }),
        };
        let node = &cluster.nodes[primary];
        cluster
            .until(&waiting.text, RETURN_S, async || waiting.waits(node).await)
            .await;
        waiting
    }

    async fn waits(&self, node: &Node) -> bool {
        let sql = format!("SELECT wait_event FROM pg_stat_activity WHERE pid = {}", self.pid);
        node.postgres.sql(&sql).await.unwrap() == "SyncRep"
    }

    async fn signal(&self, node: &Node, function: &str) {
        let sent = node
            .postgres
            .sql(&format!("SELECT {function}({})", self.pid))
            .await;
        assert_eq!(sent.as_deref(), Ok("t"));
    }

    async fn outcome(self) -> Result<(), Option<SqlState>> {
        let response = tokio::time::timeout(Duration::from_secs(RETURN_S), self.response).await;
        let response = response.unwrap_or_else(|_| panic!("no response to {}", self.text));
        response.unwrap().map_err(|error| error.code().cloned())
    }
}

/// Starts psql with a statement on a replication connection, which tokio-postgres cannot open.
fn on_a_replication_connection(node: &Node, options: &str, statement: &str) -> Child {
    let address = format!(
        "host={} port={POSTGRES_PORT} user=postgres password={PASSWORD} replication=database application_name=sender",
        node.ip
    );
    let mut psql = Command::new(plain::bin_dir().join("psql"));
    psql.args(["-Xqc", statement, &address]).stderr(Stdio::piped());
    psql.env("PGOPTIONS", options).kill_on_drop(true).spawn().unwrap()
}

async fn cancel_on_a_replication_connection(cluster: &TestCluster, node: &Node) -> Child {
    let psql = on_a_replication_connection(node, "", "INSERT INTO t VALUES (50)");
    let cancel = "SELECT pg_cancel_backend(pid) FROM pg_stat_activity WHERE application_name = 'sender' AND wait_event = 'SyncRep'";
    let is_sent = async || node.postgres.sql(cancel).await.unwrap() == "t";
    cluster
        .until("the sender's commit waits", RETURN_S, is_sent)
        .await;
    psql
}

fn through_proxy(node: &Node) -> Config {
    format!(
        "host={} port={PROXY_PORT} user=postgres password={PASSWORD}",
        node.ip
    )
    .parse()
    .unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_canceled_commit_keeps_waiting_for_a_standby() {
    let mut cluster = generated::cluster(3, "", |file| {
        let dynamic = &mut file["bootstrap"]["dcs"];
        dynamic["synchronous_standby_timeout"] = 120.into();
        // A crashed primary is then restarted in place, and a restart of its daemon fits into a lease.
        dynamic["ttl"] = 20.into();
        dynamic["postgresql"]["parameters"]["max_prepared_transactions"] = 5.into();
        file["postgresql"]["parameters"]["shared_preload_libraries"] = "pg_stat_statements".into();
    })
    .await;
    cluster.nodes.iter_mut().for_each(Node::start);
    let primary = cluster.await_converged(STARTUP_S).await;
    let node = &cluster.nodes[primary];
    for statement in [
        "CREATE TABLE t (id int); CREATE TABLE more (id int); CREATE EXTENSION pg_stat_statements",
        "CREATE PROCEDURE add_row(id int) LANGUAGE plpgsql AS 'BEGIN INSERT INTO t VALUES (id); COMMIT; END'",
        "BEGIN; INSERT INTO t VALUES (100); PREPARE TRANSACTION 'kept'",
        "BEGIN; INSERT INTO t VALUES (-100); PREPARE TRANSACTION 'dropped'",
        "CREATE DATABASE quiet",
        "ALTER DATABASE quiet SET client_min_messages = error",
    ] {
        cluster.sql(statement).await;
    }
    let tracked = "SELECT count(*) FROM pg_stat_statements WHERE query LIKE 'CREATE PROCEDURE%'";
    assert_eq!(
        cluster.sql(tracked).await,
        "1",
        "the hooks of other libraries still run"
    );
    let parallel = if plain::major() < 16 {
        "force_parallel_mode"
    } else {
        "debug_parallel_query"
    };
    assert_eq!(
        cluster
            .sql(&format!("SET {parallel} = on; SELECT count(*) FROM t"))
            .await,
        "0"
    );

    let freeze = |standby: &usize| cluster.nodes[*standby].postgres.freeze_receiver();
    let receivers: Vec<i32> = cluster.others(primary).iter().map(freeze).collect();
    let direct = node.postgres.client_config();
    let mut held = Vec::new();
    for (index, (before, text)) in COMMITS.iter().chain(&ENDLESS).enumerate() {
        let [before, text] = [before, text].map(|sql| sql.replace('#', &(index + 1).to_string()));
        held.push(Waiting::start(&cluster, primary, &direct, &before, &text).await);
    }
    for waiting in &held {
        waiting.token.cancel_query(NoTls).await.unwrap();
        waiting.signal(node, "pg_cancel_backend").await;
    }

    let mut sender = cancel_on_a_replication_connection(&cluster, node).await;

    let insert = "INSERT INTO more VALUES (0)";
    let terminated = Waiting::start(&cluster, primary, &direct, "", insert).await;
    terminated.signal(node, "pg_terminate_backend").await;
    assert!(terminated.outcome().await.is_err());
    let mut uncovered = direct.clone();
    uncovered.options(WITHOUT_HOLD);
    let unprotected = Waiting::start(&cluster, primary, &uncovered, "", insert).await;
    unprotected.signal(node, "pg_cancel_backend").await;
    assert_eq!(
        unprotected.outcome().await,
        Ok(()),
        "PostgreSQL alone acknowledges it"
    );

    // The proxy protects sessions without the library, however they hide the warning. It does not delay the reads of others.
    let mut proxied = Vec::new();
    let hidden = format!("{WITHOUT_HOLD} -c client_min_messages=error");
    for (options, database, before, text) in [
        (WITHOUT_HOLD, "postgres", "", insert),
        (&hidden, "postgres", "", insert),
        (WITHOUT_HOLD, "quiet", "", "CREATE TABLE other ()"),
        (
            WITHOUT_HOLD,
            "postgres",
            "BEGIN; SET LOCAL client_min_messages = error; INSERT INTO more VALUES (0)",
            "COMMIT",
        ),
        (
            WITHOUT_HOLD,
            "postgres",
            "BEGIN; SELECT set_config('client_min' || '_messages', 'error', false); INSERT INTO more VALUES (0)",
            "COMMIT",
        ),
    ] {
        let mut config = through_proxy(node);
        config.options(options).dbname(database);
        proxied.push(Waiting::start(&cluster, primary, &config, before, text).await);
    }
    let reader = connect(through_proxy(node).options("-c client_min_messages=error")).await;
    reader.batch_execute("SELECT 1").await.unwrap();
    for waiting in &proxied {
        waiting.signal(node, "pg_cancel_backend").await;
    }

    tokio::time::sleep(QUIET).await;
    for waiting in &held {
        assert!(waiting.waits(node).await, "no longer waits: {}", waiting.text);
    }
    for waiting in held.iter().chain(&proxied) {
        assert!(
            !waiting.response.is_finished(),
            "has a response: {}",
            waiting.text
        );
    }
    assert_eq!(
        sender.try_wait().unwrap(),
        None,
        "a replication connection has a response"
    );
    assert_eq!(cluster.sql("SELECT count(*) FROM t").await, "0");

    receivers.into_iter().for_each(processes::thaw);
    assert!(sender.wait().await.unwrap().success());
    for waiting in held.split_off(COMMITS.len()) {
        let text = waiting.text.clone();
        assert_eq!(
            waiting.outcome().await,
            Err(Some(SqlState::QUERY_CANCELED)),
            "{text}"
        );
    }
    for waiting in held.into_iter().chain(proxied) {
        let text = waiting.text.clone();
        assert_eq!(waiting.outcome().await, Ok(()), "{text}");
    }
    let rows = cluster.sql("SELECT array_agg(id ORDER BY id) FROM t").await;
    assert_eq!(rows, "{1,2,3,4,5,6,7,11,50,100}");
    assert_eq!(
        cluster.sql("SELECT array_agg(gid) FROM pg_prepared_xacts").await,
        "{late}"
    );

    a_replication_connection_without_the_library_is_reported(&cluster, primary).await;
    cancels_at_any_moment_are_reported_truthfully(&cluster, &direct).await;
    a_restart_shows_no_row_before_a_standby_has_it(&mut cluster, primary).await;
}

async fn a_replication_connection_without_the_library_is_reported(cluster: &TestCluster, primary: usize) {
    let sleep = |(options, seconds)| {
        on_a_replication_connection(
            &cluster.nodes[primary],
            options,
            &format!("SELECT pg_sleep({seconds})"),
        )
    };
    let _senders = [("", 600), (WITHOUT_HOLD, 601)].map(sleep);
    let uncovered = "SELECT pid FROM pg_stat_activity WHERE query = 'SELECT pg_sleep(601)'";
    let find = async || Some(cluster.sql(uncovered).await).filter(|pid| !pid.is_empty());
    let pid = cluster.find("its process", RETURN_S, find).await;
    await_status(
        cluster,
        primary,
        1,
        &format!("began without the commit hold: 1 (PID {pid})"),
    )
    .await;
    cluster
        .sql("SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE application_name = 'sender'")
        .await;
}

/// Crash recovery makes a waiting commit visible.
async fn a_restart_shows_no_row_before_a_standby_has_it(cluster: &mut TestCluster, primary: usize) {
    const ROW: &str = "SELECT FROM t WHERE id = -1000";
    // A standby would take over rather than wait for a long recovery.
    cluster.sql("CHECKPOINT").await;
    let freeze = |standby: &usize| cluster.nodes[*standby].postgres.freeze_receiver();
    let receivers: Vec<i32> = cluster.others(primary).iter().map(freeze).collect();
    let direct = cluster.nodes[primary].postgres.client_config();
    let _lost = Waiting::start(cluster, primary, &direct, "", "INSERT INTO t VALUES (-1000)").await;
    let logged = cluster.nodes[primary].log().len();
    cluster.nodes[primary].postgres.kill_postmaster();
    for expected in ["accepting writes", "continuing after a restart of the daemon"] {
        let has_logged = async || cluster.nodes[primary].log_since(logged).contains(expected);
        cluster.until(expected, RETURN_S, has_logged).await;
        if expected == "accepting writes" {
            cluster.nodes[primary].kill_daemon();
            cluster.nodes[primary].start();
        }
    }
    let sender = on_a_replication_connection(&cluster.nodes[primary], "", ROW);
    let refusal = direct.connect(NoTls).await.map(drop).unwrap_err();
    assert_eq!(refusal.code(), Some(&SqlState::CANNOT_CONNECT_NOW));
    let errors = String::from_utf8(sender.wait_with_output().await.unwrap().stderr).unwrap();
    assert_eq!(
        errors.contains("the primary has restarted"),
        plain::major() >= 15,
        "{errors}"
    );
    let operator = connect(direct.clone().options("-c matriarch.early_login=on")).await;
    operator.query_one(ROW, &[]).await.unwrap();

    // The library needs no daemon to notice that a standby has caught up.
    let daemon = cluster.nodes[primary].daemon_pid();
    processes::freeze(daemon);
    let thaw = async { receivers.into_iter().for_each(processes::thaw) };
    let (client, ()) = tokio::join!(connect(&direct), thaw);
    client.query_one(ROW, &[]).await.unwrap();
    processes::thaw(daemon);
    assert_eq!(cluster.await_converged(RETURN_S).await, primary);
}

/// Cancels a session a thousand times a second. A commit must fail if and only if its row is absent.
async fn cancels_at_any_moment_are_reported_truthfully(cluster: &TestCluster, config: &Config) {
    cluster.sql("CREATE TABLE storm (id int)").await;
    let client = connect(config).await;
    // Writing a message is the first opportunity to raise an error after the commit.
    let setup = "SELECT pg_backend_pid(), set_config('log_min_duration_statement', '0', false)";
    let pid = nix::unistd::Pid::from_raw(client.query_one(setup, &[]).await.unwrap().get(0));
    let storm = tokio::spawn(async move {
        while nix::sys::signal::kill(pid, nix::sys::signal::SIGINT).is_ok() {
            tokio::time::sleep(Duration::from_micros(500)).await;
        }
    });
    let mut acknowledged = Vec::new();
    for id in 0..300 {
        match client
            .batch_execute(&format!("INSERT INTO storm VALUES ({id})"))
            .await
        {
            Ok(()) => acknowledged.push(id.to_string()),
            Err(error) => assert_eq!(error.code(), Some(&SqlState::QUERY_CANCELED)),
        }
    }
    storm.abort();
    assert!(!acknowledged.is_empty());
    let rows = cluster
        .sql("SELECT string_agg(id::text, ' ' ORDER BY id) FROM storm")
        .await;
    assert_eq!(rows, acknowledged.join(" "));
}

fn hold_dir(node: &Node) -> PathBuf {
    node.data_dir().with_extension("matriarch-hold")
}

/// The libraries that a new session has loaded, of ours and those that the test configures.
async fn loaded(node: &Node) -> Result<String, String> {
    const SQL: &str = "SELECT string_agg(name, ' ') FROM unnest('{auto_explain, passwordcheck, matriarch_hold}'::text[]) AS name \
        WHERE strpos(pg_read_file('/proc/self/maps'), name || '.so') > 0";
    node.postgres.sql(SQL).await
}

async fn await_loaded(cluster: &TestCluster, node: &Node, libraries: &str) {
    let is_loaded = async || loaded(node).await.as_deref() == Ok(libraries);
    cluster
        .until(&format!("new sessions load {libraries}"), RETURN_S, is_loaded)
        .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_library_joins_those_of_the_operator_and_is_repaired_or_unset() {
    let mut cluster = TestCluster::new(3, Options::synchronous("quorum"));
    let node = &cluster.nodes[0];
    crate::adoption::unmanaged_primary(node).await;
    crate::adoption::append(
        node,
        "postgresql.conf",
        "session_preload_libraries = auto_explain\n",
    );
    let early = connect(&node.postgres.client_config()).await;
    cluster.nodes.iter_mut().for_each(Node::start);
    assert_eq!(cluster.await_converged(STARTUP_S).await, 0);
    let node = &cluster.nodes[0];
    await_loaded(&cluster, node, "auto_explain matriarch_hold").await;
    await_status(&cluster, 1, 1, "began without the commit hold: 1 (PID").await;
    drop(early);
    cluster
        .sql("ALTER ROLE replicator SET session_preload_libraries = auto_explain")
        .await;
    cluster
        .sql("ALTER SYSTEM SET session_preload_libraries = auto_explain")
        .await;
    await_status(&cluster, 1, 1, "library for the whole server, role replicator").await;
    cluster.sql("ALTER ROLE replicator RESET ALL").await;
    cluster.sql("ALTER SYSTEM RESET ALL").await;
    let change = r#"{"postgresql": {"parameters": {"session_preload_libraries": "passwordcheck"}}}"#;
    cluster.configure(0, change).await;
    for node in &cluster.nodes {
        await_loaded(&cluster, node, "passwordcheck matriarch_hold").await;
    }

    let dir = hold_dir(node);
    let library = dir.join("matriarch_hold.so");
    std::fs::remove_file(&library).unwrap();
    await_loaded(&cluster, node, "passwordcheck matriarch_hold").await;
    std::fs::write(dir.join("damaged"), "not a library").unwrap();
    std::fs::rename(dir.join("damaged"), &library).unwrap();
    await_loaded(&cluster, node, "passwordcheck matriarch_hold").await;
    // A file in the place of the directory prevents the repair.
    node.freeze_daemon();
    std::fs::remove_dir_all(&dir).unwrap();
    std::fs::write(&dir, "").unwrap();
    assert!(loaded(node).await.is_err());
    node.thaw_daemon();
    await_loaded(&cluster, node, "passwordcheck").await;
    await_status(&cluster, 1, 1, "the library of the commit hold cannot be used").await;
    std::fs::remove_file(&dir).unwrap();
    await_loaded(&cluster, node, "passwordcheck matriarch_hold").await;
    // The adoption has left a restart pending.
    await_status(&cluster, 1, 1, ": restart-pending\n").await;

    // A server that runs on without Matriarch, or is started without it, needs none of its files.
    cluster.configure(0, r#"{"pause": true}"#).await;
    let node = &mut cluster.nodes[2];
    node.kill_daemon();
    let (code, text) =
        crate::matriarch(&["stop", "--keep-postgres", &node.file().display().to_string()]).await;
    assert_eq!(code, 0, "{text}");
    let node = &cluster.nodes[2];
    std::fs::remove_dir_all(hold_dir(node)).unwrap();
    await_loaded(&cluster, node, "passwordcheck").await;
    plain::stop(&node.data_dir());
    plain::start(&node.data_dir(), "");
    assert_eq!(loaded(node).await.as_deref(), Ok("passwordcheck"));
}
