//! The preparation of a planned stop: everything slow happens while the primary still serves.

use crate::{Clients, RETURN_S};
use matriarch_chaos::{Node, Options, TestCluster, oracle, processes};
use tokio::task::JoinHandle;
use tokio_postgres::{Client, NoTls};

/// Writes about 40 MB of WAL after a lock that conflicts with the readers of `held`.
const WRITE: &str =
    "BEGIN; LOCK held; COMMIT; INSERT INTO bulk SELECT repeat('x', 1000) FROM generate_series(1, 40000)";

async fn start() -> (TestCluster, usize, [usize; 2]) {
    start_with(Options::synchronous("quorum")).await
}

async fn start_with(options: Options) -> (TestCluster, usize, [usize; 2]) {
    let mut options = options.with("switchover_grace: 3");
    options.parameters = vec!["max_standby_streaming_delay: -1"];
    options.shared_parameters.push("wal_level: logical");
    let cluster = TestCluster::start(3, options).await;
    let (old, _) = cluster.await_separate_raft_leader(RETURN_S).await;
    cluster
        .sql("CREATE TABLE held AS SELECT 1 AS n; CREATE TABLE bulk (t text)")
        .await;
    let others = cluster.others(old);
    (cluster, old, [others[0], others[1]])
}

async fn session(node: &Node) -> Client {
    let (client, connection) = node.postgres.client_config().connect(NoTls).await.unwrap();
    tokio::spawn(connection);
    client
}

/// Holds up the replay of both standbys with a query each, and writes WAL behind that.
async fn block_replay(cluster: &TestCluster, primary: usize) -> Vec<JoinHandle<()>> {
    let mut readers = Vec::new();
    for standby in cluster.others(primary) {
        let client = session(&cluster.nodes[standby]).await;
        let has_table = async || client.batch_execute("TABLE held").await.is_ok();
        cluster.until("the table", RETURN_S, has_table).await;
        client.batch_execute("BEGIN; TABLE held").await.unwrap();
        readers.push(tokio::spawn(async move {
            drop(client.batch_execute("SELECT pg_sleep(900)").await)
        }));
    }
    session(&cluster.nodes[primary])
        .await
        .batch_execute(WRITE)
        .await
        .unwrap();
    readers
}

/// Asserts that the readers were terminated before the primary logged `stop`.
fn assert_unblocked_before(cluster: &TestCluster, old: usize, stop: &str) {
    let time = |node: usize, text: &str| {
        let log = cluster.nodes[node].log();
        let line = log.lines().find(|line| line.contains(text));
        line.unwrap_or_else(|| panic!("no \"{text}\": {log}"))[..23].replace(',', ".")
    };
    for standby in cluster.others(old) {
        assert!(time(standby, "it conflicts with recovery") < time(old, stop));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn standbys_catch_up_and_transactions_end_while_the_primary_serves() {
    let (cluster, old, [to, _]) = start().await;
    let node = &cluster.nodes[old];
    let clients = Clients::start(&cluster).await;
    assert!(node.try_command("status").await.1.contains("Failover time"));
    // The standbys must not restart for a copy of the slot, which would end their readers.
    cluster
        .configure(old, r#"{"ignore_slots": [{"name": "consumer"}]}"#)
        .await;
    let _readers = block_replay(&cluster, old).await;
    let slot = "SELECT pg_create_logical_replication_slot('consumer', 'test_decoding')";
    session(node).await.batch_execute(slot).await.unwrap();
    let [patient, endless] = [session(node).await, session(node).await];
    patient
        .batch_execute("BEGIN; INSERT INTO bulk VALUES ('patient')")
        .await
        .unwrap();
    endless
        .batch_execute("BEGIN; INSERT INTO bulk VALUES ('endless')")
        .await
        .unwrap();
    // A logical consumer that confirms nothing.
    let mut consumer = tokio::process::Command::new(matriarch_chaos::plain::bin_dir().join("pg_recvlogical"))
        .args([
            "--slot=consumer",
            "--start",
            "--no-loop",
            "--file=/dev/null",
            "--dbname",
        ])
        .arg(format!(
            "host={} port={} user=postgres password={} dbname=postgres",
            node.ip,
            matriarch_chaos::addresses::POSTGRES_PORT,
            matriarch_chaos::node_file::PASSWORD
        ))
        .kill_on_drop(true)
        .spawn()
        .unwrap();
    let since = matriarch_base::clock::boot_ns();
    let commit = async {
        let is_awaited = async || {
            cluster
                .get_latest(old, "/procedures")
                .await
                .contains("long transactions")
        };
        cluster
            .until("the grace of long transactions", RETURN_S, is_awaited)
            .await;
        patient.batch_execute("COMMIT").await.unwrap();
        processes::freeze(consumer.id().unwrap().cast_signed());
    };
    let request = format!("switchover --force --candidate {}", cluster.nodes[to].name);
    let (output, ()) = tokio::join!(node.command(&request), commit);
    consumer.kill().await.unwrap();
    assert!(
        output.contains("Progress: waiting for") && output.contains("procedure cancel"),
        "{output}"
    );
    assert_eq!(cluster.await_converged(RETURN_S).await, to);
    assert_unblocked_before(&cluster, old, "stopping PostgreSQL for the switchover");
    assert_eq!(
        cluster
            .sql("SELECT string_agg(t, ',') FROM bulk WHERE t !~ '^x'")
            .await,
        "patient"
    );
    let log = node.log();
    assert_eq!(
        log.matches("did not end within switchover_grace").count(),
        1,
        "{log}"
    );
    assert!(!log.contains("using immediate shutdown"), "{log}");
    let (verdict, writes) = clients.verify(&cluster).await;
    verdict.assert_nothing_lost();
    eprintln!("gap {:.2} s", oracle::gap_s(&writes, since));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_switchover_that_cannot_catch_up_disturbs_no_client_and_a_stop_prepares_too() {
    let (mut cluster, old, [to, _]) = start().await;
    let node = &cluster.nodes[old];
    let candidate = &cluster.nodes[to];
    let open = session(node).await;
    candidate
        .postgres
        .sql("SELECT pg_wal_replay_pause()")
        .await
        .unwrap();
    open.batch_execute(&format!("{WRITE}; BEGIN; INSERT INTO held VALUES (2)"))
        .await
        .unwrap();
    let is_unknown = async || node.try_command("status").await.1.contains("of WAL to replay");
    cluster
        .until("the backlog in the failover time", RETURN_S, is_unknown)
        .await;
    let (_, output) = node
        .try_command(&format!("switchover --force --candidate {}", candidate.name))
        .await;
    assert!(
        output.contains("503, Switchover failed: ") && output.contains("its replay is paused"),
        "{output}"
    );
    open.batch_execute("COMMIT").await.unwrap();
    candidate
        .postgres
        .sql("SELECT pg_wal_replay_resume()")
        .await
        .unwrap();
    let has_resumed = async || {
        candidate
            .postgres
            .sql("SELECT count(*) FROM held")
            .await
            .as_deref()
            == Ok("2")
    };
    cluster.until("the replay", RETURN_S, has_resumed).await;

    let _readers = block_replay(&cluster, old).await;
    node.terminate();
    cluster.nodes[old].await_exit().await;
    cluster.await_primary(RETURN_S, |node| node != old).await;
    assert_unblocked_before(&cluster, old, "received fast shutdown request");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn neither_a_session_that_does_not_end_nor_the_archiver_prolongs_the_pause() {
    let mut options = Options::synchronous("quorum").with("switchover_grace: 1");
    options.parameters = vec!["archive_mode: 'on'", "archive_command: 'sleep 3'"];
    let mut cluster = TestCluster::start(3, options).await;
    let (old, _) = cluster.await_separate_raft_leader(RETURN_S).await;
    let node = &cluster.nodes[old];
    let to = cluster.others(old)[0];
    let stuck = session(node).await;
    stuck.batch_execute("BEGIN; SELECT pg_sleep(1)").await.unwrap();
    let pid: i32 = stuck
        .query_one("SELECT pg_backend_pid()", &[])
        .await
        .unwrap()
        .get(0);
    processes::freeze(pid);
    let request = format!("switchover --force --candidate {}", cluster.nodes[to].name);
    let (_, output) = node.try_command(&request).await;
    processes::thaw(pid);
    assert!(
        output.contains(&format!("process {pid} on the primary has not exited")),
        "{output}"
    );
    assert!(!node.log().contains("stopping PostgreSQL for the switchover"));
    cluster.switch_over(old, to).await;
    assert!(
        node.log().contains("archived after the switchover"),
        "{}",
        node.log()
    );
    assert_eq!(cluster.await_converged(RETURN_S).await, to);
    cluster.fill_wal(to, 8).await;
    cluster.nodes[to].terminate();
    cluster.nodes[to].await_exit().await;
    let log = cluster.nodes[to].log();
    assert!(log.contains("archived after the switchover"), "{log}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn strict_mode_does_not_rely_on_a_delayed_standby() {
    const CONFLICT: &str = "conflicts with synchronous_mode_strict";
    let (cluster, old, [_, late]) = start().await;
    let (primary, node) = (&cluster.nodes[old], &cluster.nodes[late]);
    let plain = std::fs::read_to_string(node.file()).unwrap();
    let delayed = plain.replace(
        "\npostgresql:\n",
        "\npostgresql:\n  recovery_conf: {recovery_min_apply_delay: 1h}\n",
    );
    let scope = cluster.patroni_field(late, "/patroni/scope").await;
    let reload = async |text: &str| {
        std::fs::write(node.file(), text).unwrap();
        node.try_command(&format!("reload --force {scope} {}", node.name))
            .await
            .1
    };
    let strict = "edit-config --force -s synchronous_mode_strict=true";
    primary.command(strict).await;
    let (_, output) = primary
        .try_command("edit-config --force -s postgresql.recovery_conf.recovery_min_apply_delay=1h")
        .await;
    assert!(output.contains(CONFLICT), "{output}");
    let is_strict = async || {
        cluster
            .get_latest(late, "/config")
            .await
            .contains(r#""synchronous_mode_strict": true"#)
    };
    cluster.until("strict mode", RETURN_S, is_strict).await;
    let output = reload(&delayed).await;
    assert!(output.contains(CONFLICT), "{output}");
    let file = node.file().display().to_string();
    let fails = async || {
        matriarch_chaos::node::matriarch(&["check", &file])
            .await
            .1
            .contains(CONFLICT)
    };
    cluster.until("the error of check", RETURN_S, fails).await;

    // This cannot be refused.
    std::fs::write(node.file(), &plain).unwrap();
    for sql in [
        "ALTER SYSTEM SET recovery_min_apply_delay = '1h'",
        "SELECT pg_reload_conf()",
    ] {
        node.postgres.sql(sql).await.unwrap();
    }
    let is_reported = async || {
        let (_, status) = primary.try_command("status").await;
        status.contains("cannot-serve") && status.contains("commits would wait for a standby")
    };
    cluster.until("the warnings", RETURN_S, is_reported).await;
    primary.command(&strict.replace("true", "false")).await;
    let (_, output) = primary.try_command(strict).await;
    assert!(output.contains(CONFLICT), "{output}");

    // With the tag, it is accepted. The standby does not stream after its restart.
    reload(&format!("{plain}tags: {{nofailover: true}}\n")).await;
    let is_accepted = async || primary.try_command(strict).await.0 == 0;
    cluster.until("strict mode", RETURN_S, is_accepted).await;
    cluster.sql("INSERT INTO held VALUES (2)").await;
    primary.command("restart --rolling --force").await;
    cluster.sql("INSERT INTO held VALUES (3)").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_failback_waits_for_the_replay_of_its_candidate() {
    let mut options = Options::synchronous("quorum");
    options.sites = &["a", "b", "c"];
    let (cluster, old, [to, _]) = start_with(options).await;
    let clients = Clients::start(&cluster).await;
    let _readers = block_replay(&cluster, old).await;
    let since = matriarch_base::clock::boot_ns();
    let failback = format!(
        r#"{{"preferred_site": "{}", "failback_after": 1}}"#,
        ["a", "b", "c"][to]
    );
    cluster.configure(old, &failback).await;
    cluster.await_primary(RETURN_S, |node| node == to).await;
    assert_unblocked_before(&cluster, old, "stopping PostgreSQL for the switchover");
    let (verdict, writes) = clients.verify(&cluster).await;
    verdict.assert_nothing_lost();
    eprintln!("gap {:.2} s", oracle::gap_s(&writes, since));
}
