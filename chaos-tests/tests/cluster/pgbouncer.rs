//! A current PgBouncer on the files of `matriarch init --pgbouncer`.

use crate::upgrade::Operator;
use crate::{FAILOVER_S, RETURN_S, matriarch};
use matriarch_base::clock;
use matriarch_chaos::generated::{self, PGBOUNCER_PORT};
use matriarch_chaos::node_file::PASSWORD;
use matriarch_chaos::{Node, STARTUP_S, TestCluster, plain, processes, skipped};
use matriarch_core::cluster::Code;
use nix::sys::resource::{Resource, getrlimit, setrlimit};
use serde_json::{Value, json};
use std::net::Ipv4Addr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::time::Duration;
use tokio::net::TcpSocket;
use tokio::task::JoinSet;
use tokio_postgres::tls::MakeTlsConnect;
use tokio_postgres::{Client, Config, Error};
use tokio_postgres_rustls::MakeRustlsConnect;

/// The verifier of [`PASSWORD`] with one iteration, so that 2,000 logins are quick.
const VERIFIER: &str = "SCRAM-SHA-256$1:MDEyMzQ1Njc4OWFiY2RlZg==$i9EpiLuWba48ZeqL1+nj3K3AsnRKtZGZJqrL4HmcyKE=:RlCrkohKoKtSxvds7pzOcmJ84Cegou61ctIGL571qr0=";
const APP: &str = "user=app dbname=shop";
/// With this function, the proxy moves no session of the database.
const SCHEMA: &str = "CREATE TABLE orders (id bigserial PRIMARY KEY, client int); \
    CREATE FUNCTION place(text, int) RETURNS void LANGUAGE plpgsql AS \
    $$ BEGIN EXECUTE format('INSERT INTO %I (client) VALUES (%s)', $1, $2); END $$";

/// Fails the test if an exchange with PgBouncer hangs.
async fn bounded<T>(work: impl Future<Output = T>) -> T {
    tokio::time::timeout(Duration::from_secs(RETURN_S), work)
        .await
        .expect("PgBouncer responds")
}

struct Pooled {
    cluster: TestCluster,
    tls: MakeRustlsConnect,
}

impl Pooled {
    /// A cluster that admits clients from 127.0.0.1, with a role and a database that were created after PgBouncer had started.
    async fn start(count: usize, has_backups: bool) -> Option<Self> {
        if generated::pgbouncer_binary().is_none() {
            skipped!("{}", generated::NO_PGBOUNCER);
            return None;
        }
        let (_, most) = getrlimit(Resource::RLIMIT_NOFILE).unwrap();
        setrlimit(Resource::RLIMIT_NOFILE, most, most).unwrap();
        let backups = if has_backups { "--backup {repository}" } else { "" };
        let mut cluster = generated::cluster(
            count,
            &format!("--pgbouncer --clients 127.0.0.1/32 {backups}"),
            adapt,
        )
        .await;
        let tls = generated::tls_config(&generated::ca_file(&cluster)).unwrap();
        cluster.nodes.iter_mut().for_each(Node::start);
        cluster.await_converged(STARTUP_S).await;
        let pooled = Self {
            cluster,
            tls: MakeRustlsConnect::new((*tls).clone()),
        };
        pooled
            .sql(&format!("CREATE ROLE app LOGIN PASSWORD '{VERIFIER}'"))
            .await;
        pooled.sql("CREATE DATABASE shop OWNER app").await;
        for node in 0..count {
            pooled.await_login(node).await;
        }
        bounded(pooled.client(0).await.batch_execute(SCHEMA))
            .await
            .unwrap();
        Some(pooled)
    }

    async fn sql(&self, statement: &str) -> String {
        self.cluster.sql(statement).await
    }

    /// Runs a command on the first node.
    async fn command(&self, line: &str) -> String {
        self.cluster.nodes[0].command(line).await
    }

    /// Logs in from the address `from`; also returns the server version that PgBouncer reports.
    async fn login(&self, node: usize, from: Ipv4Addr, options: &str) -> Result<(Client, String), Error> {
        let config: Config = format!("password={PASSWORD} sslmode=require {options}").parse()?;
        let socket = TcpSocket::new_v4().unwrap();
        socket.bind((from, 0).into()).unwrap();
        let stream = bounded(socket.connect((self.cluster.nodes[node].ip, PGBOUNCER_PORT).into()))
            .await
            .unwrap();
        stream.set_nodelay(true).unwrap();
        let tls =
            MakeTlsConnect::<tokio::net::TcpStream>::make_tls_connect(&mut self.tls.clone(), "localhost")
                .unwrap();
        let (client, connection) = bounded(config.connect_raw(stream, tls)).await?;
        let version = connection.parameter("server_version").unwrap().to_owned();
        tokio::spawn(connection);
        Ok((client, version))
    }

    async fn client(&self, node: usize) -> Client {
        self.login(node, Ipv4Addr::LOCALHOST, APP).await.unwrap().0
    }

    async fn await_login(&self, node: usize) {
        let works = async || self.login(node, Ipv4Addr::LOCALHOST, APP).await.is_ok();
        self.cluster
            .until("a login through PgBouncer", RETURN_S, works)
            .await;
    }

    /// Waits until the only condition about PgBouncer has this code and text, or until there is none.
    async fn await_condition(&self, expected: Option<(Code, &str)>) {
        let is_reported = async || {
            let Some(mut found) = self.cluster.nodes[0].rest.conditions().await else {
                return false;
            };
            found.retain(|condition| condition.message.contains("PgBouncer"));
            match (&found[..], expected) {
                ([one], Some((code, text))) => one.code == code && one.message.contains(text),
                (all, expected) => all.is_empty() && expected.is_none(),
            }
        };
        self.cluster
            .until(&format!("the condition {expected:?}"), RETURN_S, is_reported)
            .await;
    }

    async fn rows(&self) -> u64 {
        let client = self.client(0).await;
        let row = bounded(client.query_one("SELECT count(*) FROM orders", &[])).await;
        row.unwrap().get::<_, i64>(0).unsigned_abs()
    }

    /// Has 50 clients run short transactions before, during and after `action`. Returns their commits and errors.
    async fn under_load(&self, what: &str, action: impl Future) -> (u64, Vec<Error>) {
        let load = Arc::new(Load::default());
        let mut writers = JoinSet::new();
        for id in 0..50_u8 {
            let client = self.client(usize::from(id) % self.cluster.nodes.len()).await;
            writers.spawn(Arc::clone(&load).write(client, id.into()));
        }
        let flows = async || load.commits.load(Relaxed) >= 200;
        self.cluster.until("commits", RETURN_S, flows).await;
        load.longest_ms.store(0, Relaxed);
        action.await;
        load.is_over.store(true, Relaxed);
        let errors: Vec<_> = bounded(writers.join_all())
            .await
            .into_iter()
            .filter_map(Result::err)
            .collect();
        let commits = load.commits.load(Relaxed);
        let longest_ms = load.longest_ms.load(Relaxed);
        println!(
            "{what}: {commits} commits, {} errors, longest transaction {longest_ms} ms",
            errors.len()
        );
        (commits, errors)
    }

    /// Runs a command under load, which must cause no error. Returns the number of commits.
    async fn without_errors(&self, line: &str) -> u64 {
        let (commits, errors) = self.under_load(line, self.command(line)).await;
        assert!(
            errors.is_empty(),
            "{line}: {errors:?}\n{}",
            self.cluster.diagnostics().await
        );
        commits
    }
}

/// Fits a node file to a busy machine, and prepares it for an upgrade.
fn adapt(file: &mut Value) {
    let shared = &mut file["bootstrap"]["dcs"];
    shared["ttl"] = json!(6);
    shared["fence_after"] = json!("2500ms");
    shared["postgresql"]["parameters"]["wal_level"] = json!("logical");
}

#[derive(Default)]
struct Load {
    commits: AtomicU64,
    longest_ms: AtomicU64,
    is_over: AtomicBool,
}

impl Load {
    /// Commits with one prepared statement, until the first error or until a transaction has begun after the end of the action.
    async fn write(self: Arc<Self>, mut client: Client, id: i32) -> Result<(), Error> {
        let statement = client.prepare("SELECT place('orders', $1)").await?;
        loop {
            let started = clock::now();
            let is_last = self.is_over.load(Relaxed);
            let transaction = client.transaction().await?;
            transaction.execute(&statement, &[&id]).await?;
            transaction.commit().await?;
            self.commits.fetch_add(1, Relaxed);
            self.longest_ms.fetch_max(clock::now().since(started), Relaxed);
            if is_last {
                return Ok(());
            }
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn of_2000_clients_only_those_active_in_a_failover_get_an_error() {
    let Some(pooled) = Pooled::start(3, false).await else {
        return;
    };
    let cluster = &pooled.cluster;
    let mut idle = Vec::new();
    let mut commits = 0;
    while idle.len() < 1_950 {
        let each =
            async || <[Client; 3]>::from(tokio::join!(pooled.client(0), pooled.client(1), pooled.client(2)));
        let (some, more) = tokio::join!(each(), each());
        idle.extend(some.into_iter().chain(more));
    }
    for _ in 0..3 {
        let next = &cluster.nodes[(cluster.await_converged(RETURN_S).await + 1) % 3].name;
        commits += pooled
            .without_errors(&format!("switchover --candidate {next} --force"))
            .await;
    }
    let primary = &cluster.nodes[cluster.await_converged(RETURN_S).await].name;
    commits += pooled
        .without_errors(&format!("restart main {primary} --force"))
        .await;
    if let Some(new) = plain::newer_major() {
        cluster.await_converged(RETURN_S).await;
        let operator = Operator(cluster.nodes[0].file().display().to_string());
        operator.run(&format!("start --to {new}")).await;
        for (step, major) in [("cutover", new), ("rollback", plain::major())] {
            operator.await_ready(cluster).await;
            commits += pooled.without_errors(&format!("upgrade {step} --force")).await;
            let (_, version) = pooled.login(1, Ipv4Addr::LOCALHOST, APP).await.unwrap();
            assert!(
                version.starts_with(&major.to_string()),
                "{version} after the {step}"
            );
        }
        operator.run("finish --force").await;
    }
    assert_eq!(pooled.rows().await, commits);
    let old = &cluster.nodes[cluster.await_converged(RETURN_S).await];
    let crash = async {
        old.postgres.kill_postmaster();
        let is_down = async || !old.rest.is_primary().await;
        cluster.until("the crash is noticed", FAILOVER_S, is_down).await;
        cluster.await_converged(RETURN_S).await
    };
    commits += pooled.under_load("killed postmaster", crash).await.0;
    for client in &idle {
        bounded(client.batch_execute("SELECT 1"))
            .await
            .expect("an idle client is not affected");
    }
    assert!(pooled.rows().await >= commits);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restore_pauses_pgbouncer_and_recreates_its_role() {
    if matriarch_chaos::third_party::program("pgbackrest").is_none() {
        return;
    }
    let Some(pooled) = Pooled::start(1, true).await else {
        return;
    };
    pooled.cluster.take_backup().await;
    let rename = |from, to| format!("ALTER ROLE pgbouncer_auth{from} RENAME TO pgbouncer_auth{to}");
    pooled.sql(&rename("", "_other")).await;
    pooled.sql("SELECT pg_create_restore_point('without_role')").await;
    pooled.sql(&rename("_other", "")).await;
    pooled.await_login(0).await;
    let commits = pooled.without_errors("restore --to without_role --force").await;
    assert!(pooled.rows().await < commits);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_client_inherits_the_session_of_another() {
    const LEAVE: &str = "SET app.tenant = 7; SET synchronous_commit = off; CREATE TEMPORARY TABLE kept (); \
        PREPARE kept AS SELECT 1; SELECT pg_advisory_lock(1), pg_backend_pid()";
    const FIND: &str = "SELECT pg_backend_pid()::text, concat_ws(' ', nullif(current_setting('app.tenant', true), ''), \
        current_setting('synchronous_commit'), to_regclass('kept'), (SELECT name FROM pg_prepared_statements WHERE from_sql), \
        (SELECT locktype FROM pg_locks WHERE locktype = 'advisory' AND pid = pg_backend_pid()))";
    let Some(pooled) = Pooled::start(1, false).await else {
        return;
    };
    let first = pooled.client(0).await;
    let second = pooled.client(0).await;
    let find = bounded(second.prepare(FIND)).await.unwrap();
    let shares_a_connection = async || {
        let messages = bounded(first.simple_query(LEAVE)).await.unwrap();
        let pid = messages.iter().find_map(|message| match message {
            tokio_postgres::SimpleQueryMessage::Row(row) => row.get(1),
            _ => None,
        });
        // The statement that the driver has prepared survives the reset.
        let found = bounded(second.query_one(&find, &[])).await.unwrap();
        assert_eq!(found.get::<_, &str>(1), "on");
        pid == Some(found.get(0))
    };
    pooled
        .cluster
        .until("both use one server connection", RETURN_S, shares_a_connection)
        .await;

    // DISCARD ALL times out, or keeps the state. The session must end.
    let extension = pooled.cluster.nodes[0]
        .postgres
        .client_config()
        .dbname("shop")
        .clone();
    let (superuser, connection) = extension.connect(tokio_postgres::NoTls).await.unwrap();
    tokio::spawn(connection);
    superuser.batch_execute("CREATE EXTENSION dblink").await.unwrap();
    let perl = "CREATE EXTENSION plperl; CREATE FUNCTION keep() RETURNS void LANGUAGE plperl AS '$_SHARED{tenant} = 7'";
    let has_perl = superuser.batch_execute(perl).await.is_ok();
    if !has_perl {
        skipped!("plperl is not installed");
    }
    // Every reset so far must have ended, because the drop of a table waits for this lock. Its creation does not.
    let kept = "SELECT count(*) FROM pg_class WHERE relname = 'kept'";
    let is_reset = async || superuser.query_one(kept, &[]).await.unwrap().get::<_, i64>(0) == 0;
    pooled.cluster.until("all are reset", RETURN_S, is_reset).await;
    let block = "BEGIN; LOCK pg_description IN SHARE MODE";
    superuser.batch_execute(block).await.unwrap();
    let mut leftovers = vec![
        "CREATE TEMPORARY TABLE kept (); SET statement_timeout = 200",
        "SELECT setseed(0.5)",
        "SET seed = 0.5",
        "SELECT set_config('seed', '0.5', true)",
        "SELECT dblink_get_connections()",
    ];
    if has_perl {
        leftovers.extend(["SELECT keep()", "DO LANGUAGE plperl '$_SHARED{tenant} = 7'"]);
    }
    for leave in leftovers {
        bounded(first.batch_execute("BEGIN")).await.unwrap();
        let pid: i32 = bounded(first.query_one("SELECT pg_backend_pid()", &[]))
            .await
            .unwrap()
            .get(0);
        bounded(first.batch_execute(&format!("{leave}; COMMIT")))
            .await
            .unwrap();
        if leave.contains("statement_timeout") {
            let has_failed = async || pooled.cluster.nodes[0].log().contains("due to statement timeout");
            pooled
                .cluster
                .until("the reset fails", RETURN_S, has_failed)
                .await;
            superuser.batch_execute("COMMIT").await.unwrap();
        }
        let session = format!("SELECT count(*) FROM pg_stat_activity WHERE pid = {pid}");
        let has_ended = async || pooled.sql(&session).await == "0";
        pooled.cluster.until(leave, RETURN_S, has_ended).await;
        let found = bounded(second.query_one(&find, &[])).await.unwrap();
        assert_eq!(found.get::<_, &str>(1), "on");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_ordinary_roles_from_the_clients_network_are_admitted() {
    let Some(pooled) = Pooled::start(1, false).await else {
        return;
    };
    let node = &pooled.cluster.nodes[0];
    let refusal = async |from, options: &str| {
        let error = pooled.login(0, from, options).await.expect_err(options);
        error.as_db_error().expect(options).message().to_owned()
    };
    let inside = Ipv4Addr::LOCALHOST;
    // `pg_hba` admits the members too, but no other address.
    refusal(Ipv4Addr::new(127, 0, 0, 2), APP).await;
    let users = std::fs::read_to_string(node.dir.join("pgbouncer-users.txt")).unwrap();
    let own = format!(
        "user=pgbouncer_auth password={}",
        users.split('"').nth(3).unwrap()
    );
    for options in [
        "sslmode=disable",
        "password=wrong",
        "dbname=pgbouncer",
        "user=pgbouncer dbname=pgbouncer",
        &own,
        &format!("{own} dbname=pgbouncer"),
    ] {
        refusal(inside, &format!("{APP} {options}")).await;
    }
    let wrong_password = refusal(inside, "dbname=shop user=app password=wrong").await;
    for role in ["nobody", "postgres", "replicator", "rewind"] {
        assert_eq!(
            refusal(inside, &format!("dbname=shop user={role}")).await,
            wrong_password
        );
    }
    // Each change applies although PgBouncer has a server connection of the role.
    for (change, undo) in [
        ("ALTER ROLE app SUPERUSER", "ALTER ROLE app NOSUPERUSER"),
        ("ALTER ROLE app REPLICATION", "ALTER ROLE app NOREPLICATION"),
        ("ALTER ROLE app NOLOGIN", "ALTER ROLE app LOGIN NOINHERIT"),
        (
            "ALTER ROLE app VALID UNTIL '2000-01-01'",
            "ALTER ROLE app VALID UNTIL 'infinity'",
        ),
        ("GRANT postgres TO app", "REVOKE postgres FROM app"),
        ("GRANT rewind TO app", "REVOKE rewind FROM app"),
        ("GRANT pgbouncer_auth TO app", "REVOKE pgbouncer_auth FROM app"),
    ] {
        pooled.sql(change).await;
        assert_eq!(refusal(inside, APP).await, wrong_password, "{change}");
        assert_eq!(
            refusal(inside, &format!("{APP} password=''")).await,
            wrong_password
        );
        pooled.sql(undo).await;
        pooled.client(0).await;
    }
    let call = node
        .postgres
        .sql("SET ROLE app; SELECT matriarch_pgbouncer.get_auth('app')")
        .await;
    assert!(call.unwrap_err().contains("permission denied"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_pgbouncer_that_does_not_serve_is_reported_and_prevents_no_restart() {
    let Some(mut pooled) = Pooled::start(1, false).await else {
        return;
    };
    pooled.await_condition(None).await;
    let mut holders = Vec::new();
    for _ in 0..20 {
        let client = pooled.client(0).await;
        bounded(client.batch_execute("BEGIN")).await.unwrap();
        holders.push(client);
    }
    let waiter = pooled.client(0).await;
    let waiter = tokio::spawn(async move { waiter.batch_execute("SELECT 1").await });
    pooled
        .await_condition(Some((Code::PgbouncerWaiting, "keeps 1 client waiting")))
        .await;
    pooled.command("restart main node1 --force").await;
    assert!(pooled.cluster.nodes[0].log().contains("has not paused within"));
    bounded(waiter).await.unwrap().unwrap();

    pooled.sql("DROP SCHEMA matriarch_pgbouncer CASCADE").await;
    pooled
        .await_condition(Some((Code::PgbouncerDown, "cannot authenticate")))
        .await;
    processes::kill_now(pooled.cluster.nodes[0].pgbouncer_pid().unwrap());
    pooled
        .await_condition(Some((Code::PgbouncerDown, "is not running")))
        .await;
    pooled.command("restart main node1 --force").await;
    pooled
        .sql("ALTER DEFAULT PRIVILEGES GRANT EXECUTE ON FUNCTIONS TO app")
        .await;
    pooled
        .sql(include_str!("../../../configs/pgbouncer-auth.sql"))
        .await;
    pooled.cluster.nodes[0].start_pgbouncer();
    pooled.await_condition(None).await;
    pooled.client(0).await;
}

#[tokio::test]
async fn init_and_check_cover_pgbouncer_on_every_node_with_data() {
    let temporary = tempfile::tempdir().unwrap();
    let dir = temporary.path().join("cluster1");
    let init = format!("init -o {}", dir.display());
    for clients in ["", " --clients samenet", " --clients app.example.com"] {
        let line = format!("{init} 10.0.0.1 --pgbouncer{clients}");
        let (code, text) = matriarch(&line.split(' ').collect::<Vec<_>>()).await;
        assert!(code != 0 && text.contains("CIDR") && !dir.exists(), "{text}");
    }
    let file = dir.join("a/node.yml");
    let from = format!("--from {}", file.display());
    for (options, command, count) in [
        (
            "a=10.0.0.1 b=10.0.0.2 w=10.0.0.3 --witness w --strict no --pgbouncer --clients 10.1.2.3/16 --vip 10.0.0.9/24 --bin-dir /none",
            "restart pgbouncer",
            2,
        ),
        (
            &format!("c=10.0.0.4 x=10.0.0.5 --witness x {from}"),
            "root@10.0.0.1:/etc/matriarch/pgbouncer*",
            1,
        ),
        ("--renew", "reload pgbouncer", 3),
        ("--move b=10.0.0.6", "reload pgbouncer", 1),
    ] {
        let line = format!("{init} {options}");
        let (code, text) = matriarch(&line.split(' ').collect::<Vec<_>>()).await;
        assert_eq!((code, text.matches(command).count()), (0, count), "{text}");
    }
    let read = |name| std::fs::read_to_string(dir.join(name)).unwrap();
    assert!(
        read("a/pgbouncer-hba.conf").contains(" 10.1.0.0/16 ") && read("c/node.yml").contains("role: proxy")
    );
    assert!(!read("w/node.yml").contains("pgbouncer") && !dir.join("w/pgbouncer.ini").exists());

    for (version, is_too_old) in [("1.21.0", true), ("1.22.0", false)] {
        let script = format!(
            "echo 'echo PgBouncer {version}' >pgbouncer && chmod +x pgbouncer && PATH=$PWD:$PATH \"$0\" check a/node.yml"
        );
        let mut shell = tokio::process::Command::new("sh");
        shell
            .args(["-c", &script])
            .arg(matriarch_chaos::node::matriarch_binary());
        let text = String::from_utf8(shell.current_dir(&dir).output().await.unwrap().stdout).unwrap();
        assert_eq!(text.contains("apt.postgresql.org"), is_too_old, "{text}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn pgbouncer_follows_the_clusters_access_rules() {
    let Some(pooled) = Pooled::start(1, false).await else {
        return;
    };
    let config = pooled.cluster.nodes[0].rest.request("GET", "/config", "").await.1;
    let mut change = json!({"postgresql": serde_json::from_str::<Value>(&config).unwrap()["postgresql"]});
    let added = [
        "hostssl shop app 127.9.0.1/32 reject",
        "hostssl all +app 127.9.0.2/32 cert",
        "hostssl shop,sameuser \"app\",other 127.9.0.77/24 scram-sha-256",
    ];
    let rules = change["postgresql"]["pg_hba"].as_array_mut().unwrap();
    rules.splice(..0, added.map(Value::from));
    let file = pooled.cluster.dir().join("change.yml");
    std::fs::write(&file, change.to_string()).unwrap();
    let is_admitted = async |host| pooled.login(0, Ipv4Addr::new(127, 9, 0, host), APP).await.is_ok();
    assert!(!is_admitted(3).await);
    pooled
        .command(&format!("edit-config --force --apply {}", file.display()))
        .await;
    pooled
        .cluster
        .until("the new rules", RETURN_S, async || is_admitted(3).await)
        .await;
    assert!(!is_admitted(1).await && !is_admitted(2).await);
    pooled.await_condition(None).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_passwords_are_rotated_without_an_error_for_clients() {
    let Some(pooled) = Pooled::start(3, false).await else {
        return;
    };
    let cluster = &pooled.cluster;
    let primary = cluster.await_converged(RETURN_S).await;
    let node = &cluster.nodes[cluster.others(primary)[0]];
    let files = || {
        Vec::from_iter(
            cluster
                .nodes
                .iter()
                .map(|node| std::fs::read_to_string(node.file()).unwrap()),
        )
    };

    // Nothing changes unless every node can follow.
    let before = files();
    let users = cluster.nodes[primary].dir.join("pgbouncer-users.txt");
    let kept = users.with_extension("kept");
    std::fs::rename(&users, &kept).unwrap();
    let (code, text) = node.try_command("rotate-passwords --force").await;
    assert!(
        code == 1 && text.contains("no password was changed") && text.contains("pgbouncer-users.txt"),
        "{text}"
    );
    std::fs::rename(&kept, &users).unwrap();
    assert_eq!(files(), before);
    for node in 0..3 {
        pooled.await_login(node).await;
    }

    let is_done = AtomicBool::new(false);
    let rotate = async {
        node.command("rotate-passwords --force").await;
        is_done.store(true, Relaxed);
    };
    let log_in = async |node| {
        while !is_done.load(Relaxed) {
            bounded(
                pooled
                    .client(node)
                    .await
                    .batch_execute("SELECT place('orders', 1)"),
            )
            .await
            .unwrap();
        }
    };
    let all = async { tokio::join!(rotate, log_in(0), log_in(1), log_in(2)) };
    let (_, errors) = pooled.under_load("a rotation", all).await;
    assert!(errors.is_empty(), "{errors:?}");
    let first = files();
    node.command("rotate-passwords --force").await;
    assert!(first.iter().zip(files()).all(|(before, after)| *before != after));
    for (node, text) in cluster.nodes.iter().zip(files()) {
        let refused = node.postgres.sql("SELECT 1").await.unwrap_err();
        assert!(refused.contains("password authentication failed"), "{refused}");
        assert!(!text.contains(PASSWORD), "{text}");
    }
    let is_healthy = async || node.try_command("rehearse").await.0 == 0;
    cluster.until("a healthy cluster", RETURN_S, is_healthy).await;
    node.command("switchover --force").await;
}
