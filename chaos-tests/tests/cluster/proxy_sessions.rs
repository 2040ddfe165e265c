//! Sessions behind the proxy are moved transparently, and no commit is acknowledged too early.

use crate::{FAILOVER_S, RETURN_S};
use matriarch_chaos::{Node, Options, TestCluster, writer};
use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;
use tokio_postgres::config::TargetSessionAttrs;
use tokio_postgres::{Client, Config, Error, NoTls};

const RW: u16 = 15_000;
/// An answer that is held until a standby has it, or the session's end, comes within this time.
const WAIT_LIMIT: Duration = Duration::from_secs(60);
/// The writer ids of the drivers that use the proxies, of those that connect directly, and of those that also lack the commit hold.
const PROXY_WRITER: i32 = 77;
const DIRECT_WRITER: i32 = 78;
const UNPROTECTED_WRITER: i32 = 79;
/// When a driver sends a request to cancel.
const TIMEOUT: Duration = Duration::from_millis(300);

fn options(auth_file: Option<&Path>, synchronous_mode: Option<&'static str>) -> Options {
    let mut sections = format!("proxy:\n  listen: '{{ip}}'\n  rw: {RW}\n  ro: 15001\n  hold_timeout: 30s\n");
    if let Some(file) = auth_file {
        sections.push_str(&format!("  auth_file: {}\n", file.display()));
    }
    Options {
        sections,
        ..synchronous_mode.map_or_else(Options::long_lease, Options::synchronous)
    }
}

/// How a client connects to this node's proxy.
fn through(node: &Node) -> Config {
    let direct = node.postgres.client_config();
    let mut config = Config::new();
    config
        .host(node.ip.to_string())
        .port(RW)
        .user("postgres")
        .password(direct.get_password().expect("a password"))
        .dbname("postgres")
        .connect_timeout(Duration::from_secs(2));
    config
}

async fn session(node: &Node) -> Result<Client, Error> {
    let (client, connection) = through(node).connect(NoTls).await?;
    tokio::spawn(connection);
    Ok(client)
}

async fn listening(cluster: &TestCluster) {
    cluster
        .until("every proxy leads to the primary", 30, async || {
            for node in &cluster.nodes {
                let led = tokio::time::timeout(Duration::from_secs(1), session(node)).await;
                if !matches!(led, Ok(Ok(_))) {
                    return false;
                }
            }
            true
        })
        .await;
}

/// An idle session with its own setting and prepared statement.
async fn idle_session(node: &Node, number: usize) -> (Client, tokio_postgres::Statement) {
    let client = session(node).await.unwrap();
    client
        .batch_execute(&format!("SET from_collapse_limit = {}", number + 1))
        .await
        .unwrap();
    let statement = client
        .prepare(
            "SELECT current_setting('from_collapse_limit')::int - 1 || ' ' || $1::text, pg_is_in_recovery()",
        )
        .await
        .unwrap();
    (client, statement)
}

/// What creates an object, how a session uses it, what then happens to it, and whether that session is moved.
const CHANGES: [(&str, &str, &str, bool); 6] = [
    (
        "CREATE VIEW gone AS SELECT set_config('app.gone', '1', false)",
        "TABLE gone",
        "DROP VIEW gone",
        true,
    ),
    (
        "CREATE FUNCTION kept() RETURNS text LANGUAGE sql AS $$ SELECT set_config('app.gone', '1', false) $$",
        "SELECT kept()",
        "CREATE FUNCTION unused() RETURNS int LANGUAGE sql AS 'SELECT 1'; DROP FUNCTION unused",
        true,
    ),
    (
        "CREATE FUNCTION replaced() RETURNS void LANGUAGE sql AS 'SELECT setseed(0)'",
        "SELECT replaced()",
        "CREATE OR REPLACE FUNCTION replaced() RETURNS void LANGUAGE sql AS 'SELECT'",
        false,
    ),
    (
        "CREATE FUNCTION dropped() RETURNS void LANGUAGE plpgsql AS 'BEGIN PERFORM setseed(0); END'",
        "SELECT dropped()",
        "DROP FUNCTION dropped",
        false,
    ),
    (
        "CREATE FUNCTION fired() RETURNS trigger SECURITY DEFINER LANGUAGE plpgsql AS 'BEGIN PERFORM setseed(0); RETURN NULL; END'; \
         CREATE TABLE t (); CREATE TRIGGER t AFTER INSERT ON t EXECUTE FUNCTION fired()",
        "INSERT INTO t DEFAULT VALUES",
        "DROP FUNCTION fired CASCADE",
        false,
    ),
    (
        "CREATE VIEW seeding AS SELECT setseed(0)::text",
        "TABLE seeding",
        "DROP VIEW seeding",
        false,
    ),
];

/// A session for each of [`CHANGES`].
async fn sessions_with_changed_objects(primary: &Node, node: &Node) -> Vec<Client> {
    let mut clients = Vec::new();
    for (create, used, change, _) in CHANGES {
        let client = session(node).await.unwrap();
        primary.postgres.sql(create).await.unwrap();
        client.batch_execute(used).await.unwrap();
        primary.postgres.sql(change).await.unwrap();
        clients.push(client);
    }
    clients
}

/// A session in another database, in which a view has set `app.tenant` to 8.
async fn tenant_session(primary: &Node, node: &Node) -> Client {
    primary.postgres.sql("CREATE DATABASE tenants").await.unwrap();
    let mut config = through(node);
    config.dbname("tenants");
    let mut clients = Vec::new();
    for query in [
        "CREATE VIEW v AS SELECT set_config('app.tenant', '8', false)",
        "TABLE v",
    ] {
        let (client, connection) = config.connect(NoTls).await.unwrap();
        tokio::spawn(connection);
        client.batch_execute(query).await.unwrap();
        clients.push(client);
    }
    clients.pop().unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn changes_to_the_superuser_neither_cancel_a_switchover_nor_hold_its_clients() {
    const OWN: &str = "SELECT string_agg(pid::text, ' ' ORDER BY pid) FROM pg_stat_activity WHERE application_name = 'matriarch proxy'";
    let cluster = TestCluster::start(3, options(None, Some("quorum"))).await;
    let old = cluster.await_converged(RETURN_S).await;
    let new = cluster.others(old)[0];
    let primary = &cluster.nodes[old].postgres;
    listening(&cluster).await;
    if primary.sql("SHOW idle_session_timeout").await.is_ok() {
        let change = "ALTER ROLE postgres SET idle_session_timeout = 1000; \
             SELECT pg_terminate_backend(pid, 5000) FROM pg_stat_activity WHERE application_name LIKE 'matriarch%'";
        primary.sql(change).await.unwrap();
        listening(&cluster).await;
        let before = primary.sql(OWN).await.unwrap();
        primary.sql("SELECT pg_sleep(2)").await.unwrap();
        // Each proxy keeps one connection. The test of its login has the same name, and is brief.
        let after = primary.sql(OWN).await.unwrap();
        let is_kept = |pid: &&str| before.split(' ').any(|earlier| earlier == *pid);
        assert_eq!(
            after.split(' ').filter(is_kept).count(),
            3,
            "{before} became {after}"
        );
        primary.sql("ALTER ROLE postgres RESET ALL").await.unwrap();
    }
    // The default role cannot read pg_authid, which logins need.
    let change = "CREATE ROLE app LOGIN PASSWORD 'app'; ALTER ROLE postgres SET role = app";
    primary.sql(change).await.unwrap();
    let reconnect = "SET ROLE NONE; SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE application_name = 'matriarch proxy'";
    primary.sql(reconnect).await.unwrap();
    let reads_passwords = "SET ROLE NONE; SELECT bool_or(query ~ 'rolpassword') FROM pg_stat_activity WHERE application_name = \
        'matriarch proxy'";
    let log_in = async || {
        let mut config = through(&cluster.nodes[new]);
        let (client, connection) = config.user("app").password("app").connect(NoTls).await.ok()?;
        tokio::spawn(connection);
        (primary.sql(reads_passwords).await.ok()? == "t").then_some(client)
    };
    let client = cluster
        .find("a login with the stored password", RETURN_S, log_in)
        .await;
    primary
        .sql("SET ROLE NONE; ALTER ROLE postgres RESET ALL")
        .await
        .unwrap();
    for node in &cluster.nodes {
        crate::locked_out::lock_out(&cluster, node).await;
    }
    cluster.switch_over(old, new).await;
    // `hold_timeout` is 30 s.
    let answer = tokio::time::timeout(Duration::from_secs(8), client.batch_execute("SELECT")).await;
    assert!(answer.is_ok(), "the session is neither moved nor ended");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn idle_sessions_survive_a_switchover_and_end_in_a_failover() {
    let file = tempfile::NamedTempFile::new().unwrap();
    let mut cluster = TestCluster::start(3, options(Some(file.path()), None)).await;
    let old = cluster.await_converged(RETURN_S).await;
    let password = cluster.nodes[old]
        .postgres
        .client_config()
        .get_password()
        .unwrap()
        .to_vec();
    let password = String::from_utf8(password).unwrap().replace('"', "\"\"");
    std::fs::write(file.path(), format!("\"postgres\" \"{password}\"\n")).unwrap();
    listening(&cluster).await;
    // The file is read again within a moment, and long before a switchover is over.
    let to = cluster.others(old)[0];
    let third = cluster.others(old)[1];
    let mut sessions = Vec::new();
    for number in 0..12 {
        sessions.push(idle_session(&cluster.nodes[[to, third][number % 2]], number).await);
    }
    let listener = session(&cluster.nodes[to]).await.unwrap();
    listener.batch_execute("LISTEN x").await.unwrap();
    let tenant = tenant_session(&cluster.nodes[old], &cluster.nodes[third]).await;
    let changed = sessions_with_changed_objects(&cluster.nodes[old], &cluster.nodes[third]).await;
    // Six of them run short transactions continuously.
    let stop = Arc::new(AtomicBool::new(false));
    let mut at_work = Vec::new();
    for (number, (client, statement)) in sessions.drain(..6).enumerate() {
        let stop = stop.clone();
        at_work.push(tokio::spawn(async move {
            let mut longest = 0;
            while !stop.load(Ordering::SeqCst) {
                let started = matriarch_base::clock::boot_ns();
                let row = client.query_one(&statement, &[&"x"]).await?;
                longest = longest.max((matriarch_base::clock::boot_ns() - started) / 1_000_000);
                assert_eq!(row.get::<_, String>(0), format!("{number} x"));
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
            Ok::<_, Error>(longest)
        }));
    }
    cluster.switch_over(old, to).await;
    cluster.await_primary(FAILOVER_S, |node| node == to).await;
    assert_state_is_kept(&sessions).await;
    for (client, (_, used, _, is_moved)) in changed.iter().zip(CHANGES) {
        let shown = client
            .query_one("SELECT current_setting('app.gone', true)", &[])
            .await;
        let shown = shown.ok().map(|row| row.get::<_, Option<String>>(0));
        assert_eq!(shown, is_moved.then(|| Some("1".to_owned())), "{used}");
    }
    assert_eq!(
        tenant
            .query_one("SHOW app.tenant", &[])
            .await
            .unwrap()
            .get::<_, &str>(0),
        "8"
    );
    stop.store(true, Ordering::SeqCst);
    for client in at_work {
        let longest = client.await.unwrap().expect("a session at work was cut");
        eprintln!("longest answer in the switchover {longest} ms");
    }
    let error = listener.batch_execute("SELECT 1").await.expect_err("it listened");
    eprintln!("the session that listened: {error:?}");
    cluster
        .until(
            "moved sessions are counted, and one that stayed",
            20,
            async || {
                let mut moved = 0;
                for node in &cluster.nodes {
                    moved += metric(node, "matriarch_proxy_moved_total{").await;
                }
                moved >= 12 && metric(&cluster.nodes[to], "reason=\"listens\"").await == 1
            },
        )
        .await;
    cluster.await_converged(RETURN_S).await;
    let survivor = third;
    let mut idle = Vec::new();
    for number in 0..4 {
        idle.push(idle_session(&cluster.nodes[survivor], number).await);
    }
    // A session with a statement in progress may have committed something; one in a transaction has not.
    let active = session(&cluster.nodes[survivor]).await.unwrap();
    let query = tokio::spawn(async move { active.batch_execute("SELECT pg_sleep(60)").await });
    let open = session(&cluster.nodes[survivor]).await.unwrap();
    open.batch_execute("BEGIN").await.unwrap();
    let open = tokio::spawn(async move { open.execute("SELECT pg_sleep(60)", &[]).await });
    let sleeps =
        "SELECT count(*) FROM pg_stat_activity WHERE query LIKE 'SELECT pg_sleep%' AND state = 'active'";
    cluster
        .until("it is asked", 20, async || {
            cluster.nodes[to].postgres.sql(sleeps).await.as_deref() == Ok("2")
        })
        .await;
    cluster.nodes[to].kill_all();
    let results = tokio::time::timeout(WAIT_LIMIT, query)
        .await
        .expect("a response in time")
        .unwrap();
    let error = results.expect_err("its server is gone");
    assert_eq!(error.code().map(|code| code.code()), Some("40003"), "{error:?}");
    let error = open.await.unwrap().expect_err("its server is gone");
    assert_eq!(error.code().map(|code| code.code()), Some("57P01"), "{error:?}");
    cluster.await_primary(FAILOVER_S, |node| node != to).await;
    for (client, _) in idle {
        client
            .batch_execute("")
            .await
            .expect_err("its state was not read");
    }
}

/// The value of the metric whose line contains `what`.
async fn metric(node: &Node, what: &str) -> u64 {
    let Some((_, text)) = node.rest.get("/metrics").await else {
        return 0;
    };
    let line = text
        .lines()
        .find(|line| !line.starts_with('#') && line.contains(what));
    let value = line.and_then(|line| line.rsplit_once(' ')?.1.parse().ok());
    value.unwrap_or_default()
}

/// Asserts that each session still has its setting and its statement, on a server that accepts writes.
async fn assert_state_is_kept(sessions: &[(Client, tokio_postgres::Statement)]) {
    for (number, (client, statement)) in sessions.iter().enumerate() {
        let row = tokio::time::timeout(WAIT_LIMIT, client.query_one(statement, &[&"x"])).await;
        let row = row.expect("an answer in time").expect("no error");
        assert_eq!(row.get::<_, String>(0), format!("{} x", number + 6));
        assert!(!row.get::<_, bool>(1));
    }
}

/// The configuration of a driver that bypasses the proxies.
fn direct_config(node: &Node) -> Config {
    let mut config = node.postgres.client_config();
    config.target_session_attrs(TargetSessionAttrs::ReadWrite);
    config
}

fn without_commit_hold(mut config: Config) -> Config {
    config.options("-c session_preload_libraries=");
    config
}

/// The outcomes that drivers with a timeout saw.
#[derive(Default)]
struct DriverResults {
    writer: i32,
    stop: AtomicBool,
    acked: std::sync::Mutex<BTreeSet<i64>>,
    unknown: AtomicUsize,
    next: std::sync::atomic::AtomicI64,
}

/// Goes from node to node, beginning with this one.
async fn driver(nodes: Vec<Config>, at: usize, results: Arc<DriverResults>) {
    let mut nodes = nodes.iter().cycle().skip(at);
    while !results.stop.load(Ordering::SeqCst) {
        let config = nodes.next().unwrap();
        let Ok((client, connection)) = config.connect(NoTls).await else {
            tokio::time::sleep(Duration::from_millis(50)).await;
            continue;
        };
        tokio::spawn(connection);
        while !results.stop.load(Ordering::SeqCst) && !client.is_closed() {
            let seq = results.next.fetch_add(1, Ordering::SeqCst);
            let text = format!("INSERT INTO writer_rows VALUES ({}, {seq})", results.writer);
            let mut answer = std::pin::pin!(client.batch_execute(&text));
            let in_time = tokio::time::timeout(TIMEOUT, &mut answer).await;
            let answer = match in_time {
                Ok(answer) => Ok(answer),
                Err(_) => {
                    let token = client.cancel_token();
                    let _ = tokio::time::timeout(Duration::from_secs(1), token.cancel_query(NoTls)).await;
                    tokio::time::timeout(WAIT_LIMIT, answer).await
                }
            };
            match answer {
                Ok(Ok(())) => drop(results.acked.lock().unwrap().insert(seq)),
                Ok(Err(error)) if error.code().is_some_and(|code| code.code() == "40003") => {
                    results.unknown.fetch_add(1, Ordering::SeqCst);
                }
                _ => {}
            }
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_proxy_never_acknowledges_a_commit_that_is_lost_in_a_failover() {
    // Standbys that stall for a second are not given up: else the primary would rightly go on alone, and be awaited.
    let tolerant = options(None, Some("quorum")).with("synchronous_standby_timeout: 60");
    let mut cluster = TestCluster::start(3, tolerant).await;
    let mut primary = cluster.await_converged(RETURN_S).await;
    writer::prepare(&cluster).await;
    listening(&cluster).await;
    let results = Arc::new(DriverResults {
        writer: PROXY_WRITER,
        ..DriverResults::default()
    });
    let direct = Arc::new(DriverResults {
        writer: DIRECT_WRITER,
        ..DriverResults::default()
    });
    // Their results show that the faults have discarded commits.
    let unprotected = Arc::new(DriverResults {
        writer: UNPROTECTED_WRITER,
        ..DriverResults::default()
    });
    let mut drivers = Vec::new();
    for at in 0..6 {
        let nodes = cluster
            .nodes
            .iter()
            .map(through)
            .map(without_commit_hold)
            .collect();
        drivers.push(tokio::spawn(driver(nodes, at, results.clone())));
    }
    for at in 0..2 {
        let nodes = cluster.nodes.iter().map(direct_config);
        drivers.push(tokio::spawn(driver(nodes.clone().collect(), at, direct.clone())));
        let nodes = nodes.map(without_commit_hold).collect();
        drivers.push(tokio::spawn(driver(nodes, at, unprotected.clone())));
    }
    for _ in 0..2 {
        let flowing = results.acked.lock().unwrap().len();
        cluster
            .until("writes succeed", 40, async || {
                results.acked.lock().unwrap().len() > flowing + 20
            })
            .await;
        let others = cluster.others(primary);
        let frozen: Vec<_> = others
            .iter()
            .map(|node| (*node, cluster.nodes[*node].postgres.freeze_receiver()))
            .collect();
        // Commits wait, and are cancelled: by drivers through the proxy, and by an operator beside it.
        let waiting = "SELECT count(*) FROM pg_stat_activity WHERE wait_event = 'SyncRep'";
        cluster
            .until("commits wait", 20, async || {
                cluster.nodes[primary]
                    .postgres
                    .sql(waiting)
                    .await
                    .is_ok_and(|count| count != "0")
            })
            .await;
        tokio::time::sleep(2 * TIMEOUT).await;
        let cancel =
            "SELECT count(pg_cancel_backend(pid)) FROM pg_stat_activity WHERE wait_event = 'SyncRep'";
        // The drivers time out in step, so there are moments in which none of them waits.
        let cancels = async || cluster.nodes[primary].postgres.sql(cancel).await.unwrap() != "0";
        cluster.until("a waiting commit is cancelled", 20, cancels).await;
        tokio::time::sleep(TIMEOUT).await;
        cluster.nodes[primary].kill_all();
        for (node, pid) in frozen {
            cluster.nodes[node].postgres.discard_receiver(pid);
        }
        let old = primary;
        primary = cluster.await_primary(FAILOVER_S, |node| node != old).await;
        cluster.nodes[old].start();
        cluster.await_converged(RETURN_S).await;
    }
    for results in [&results, &direct, &unprotected] {
        results.stop.store(true, Ordering::SeqCst);
    }
    for driver in drivers {
        driver.await.unwrap();
    }
    let primary = cluster.await_primary(FAILOVER_S, |_| true).await;
    let lost = lost(&cluster.nodes[primary], &results).await;
    let direct = self::lost(&cluster.nodes[primary], &direct).await;
    let unprotected = self::lost(&cluster.nodes[primary], &unprotected).await;
    let acked = results.acked.lock().unwrap().len();
    let unknown = results.unknown.load(Ordering::SeqCst);
    eprintln!(
        "{acked} rows acknowledged, {unknown} unknown; without any protection {} lost",
        unprotected.len()
    );
    assert!(lost.is_empty(), "acknowledged and lost: {lost:?}");
    assert!(direct.is_empty(), "acknowledged directly and lost: {direct:?}");
    assert!(
        !unprotected.is_empty(),
        "nothing was taken back: the test has shown nothing"
    );
    assert!(unknown > 0, "nothing was in doubt: the test has shown nothing");
}

/// Rows that were acknowledged to these drivers and are lost.
async fn lost(primary: &Node, results: &DriverResults) -> Vec<i64> {
    let rows = format!(
        "SELECT string_agg(seq::text, ' ') FROM writer_rows WHERE writer = {}",
        results.writer
    );
    let text = primary.postgres.sql(&rows).await.unwrap();
    let present: BTreeSet<i64> = text
        .split_whitespace()
        .filter_map(|seq| seq.parse().ok())
        .collect();
    let acked = results.acked.lock().unwrap();
    acked.difference(&present).copied().collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_move_changes_no_setting_and_switchover_names_what_prevents_one() {
    let mut options = options(None, Some("quorum"));
    options.sections += "  access: [host template1 all 127.0.0.0/8 reject, host all all all allow]\n";
    let cluster = TestCluster::start(3, options).await;
    listening(&cluster).await;
    let refused = through(&cluster.nodes[0])
        .dbname("template1")
        .connect(NoTls)
        .await
        .err()
        .unwrap();
    assert!(format!("{refused:?}").contains("proxy.access"), "{refused:?}");
    for (name, value, is_moved) in [
        ("work_mem", "13MB", true),
        ("synchronous_commit", "remote_apply", false),
        ("search_path", "other", false),
        ("app.mode", "other", false),
    ] {
        let old = cluster.await_converged(RETURN_S).await;
        let new = cluster.others(old)[0];
        let file = cluster.nodes[new].data_dir().join("postgresql.auto.conf");
        let server = &cluster.nodes[new].postgres;
        let original = std::fs::read_to_string(&file).unwrap();
        let show = format!("SELECT concat(current_setting('{name}', true))");
        std::fs::write(&file, format!("{original}{name} = '{value}'\n")).unwrap();
        server.sql("SELECT pg_reload_conf()").await.unwrap();
        cluster
            .until(name, RETURN_S, async || server.sql(&show).await.unwrap() == value)
            .await;
        let client = session(&cluster.nodes[new]).await.unwrap();
        let read = async || Some(client.query_one(&show, &[]).await.ok()?.get::<_, String>(0));
        let before = read().await;
        cluster.switch_over(old, new).await;
        assert_eq!(read().await, if is_moved { before } else { None }, "{name}");
        std::fs::write(&file, original).unwrap();
        server.sql("SELECT pg_reload_conf()").await.unwrap();
    }
    let old = cluster.await_converged(RETURN_S).await;
    let primary = &cluster.nodes[old];
    let candidate = &cluster.nodes[cluster.others(old)[0]].name;
    let dynamic =
        "CREATE FUNCTION dynamic() RETURNS void LANGUAGE plpgsql AS $$ BEGIN EXECUTE 'SELECT'; END $$";
    primary.postgres.sql(dynamic).await.unwrap();
    let line = format!(
        "-c {} switchover --leader {} --candidate {candidate} --scheduled now",
        primary.file().display(),
        primary.name
    );
    let mut command = tokio::process::Command::new(primary.binary());
    let output = command
        .args(line.split(' '))
        .stdin(std::process::Stdio::null())
        .output()
        .await
        .unwrap();
    assert!(
        String::from_utf8_lossy(&output.stderr).contains("function public.dynamic()"),
        "{output:?}"
    );
}
