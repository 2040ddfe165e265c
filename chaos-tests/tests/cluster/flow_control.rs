//! Flow control: the primary delays its heaviest writers while the standbys have too much WAL to replay.

use crate::RETURN_S;
use matriarch_chaos::{Node, Options, TestCluster, processes};
use std::time::Duration;
use tokio::task::{JoinHandle, JoinSet};
use tokio_postgres::{Client, NoTls};

/// Writes about 20 MB of WAL.
const BULK: &str = "INSERT INTO bulk SELECT repeat('x', 1000) FROM generate_series(1, 18000)";
const DELAYED: &str =
    "FROM pg_stat_activity WHERE wait_event_type = 'Extension' AND backend_type = 'client backend'";

async fn session(node: &Node) -> Client {
    let (client, connection) = node.postgres.client_config().connect(NoTls).await.unwrap();
    tokio::spawn(connection);
    client
}

async fn start(limit: &str) -> (TestCluster, usize) {
    let options = Options::synchronous("quorum").with(&format!("maximum_failover_time: {limit}"));
    let cluster = TestCluster::start(3, options).await;
    let (primary, _) = cluster.await_separate_raft_leader(RETURN_S).await;
    cluster
        .sql("CREATE TABLE bulk (t text); CREATE TABLE small (n int)")
        .await;
    (cluster, primary)
}

async fn await_delayed(cluster: &TestCluster, primary: usize) -> String {
    let query = format!("SELECT pid {DELAYED} LIMIT 1");
    let find = async || {
        cluster.nodes[primary]
            .postgres
            .sql(&query)
            .await
            .ok()
            .filter(|pid| !pid.is_empty())
    };
    cluster.find("a delayed session", RETURN_S, find).await
}

/// The test plays the daemon's part, so that the brake does not depend on the machine's speed.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_delayed_commit_is_visible_holds_no_lock_and_is_acknowledged_however_the_delay_ends() {
    let (cluster, primary) = start("0").await;
    let node = &cluster.nodes[primary];
    let file = format!(
        "{}.matriarch-hold/matriarch_hold.brake",
        node.data_dir().display()
    );
    let apply = || -> JoinHandle<()> {
        let file = file.clone();
        tokio::spawn(async move {
            loop {
                let fields = [matriarch_base::clock::wall_ms(), 1_000, 0, 3_600_000];
                std::fs::write(format!("{file}.new"), fields.map(u64::to_ne_bytes).as_flattened()).unwrap();
                std::fs::rename(format!("{file}.new"), &file).unwrap();
                tokio::time::sleep(Duration::from_millis(200)).await;
            }
        })
    };
    let daemon = apply();
    let other = session(node).await;
    let in_procedure = format!("DO $$ BEGIN {BULK}; COMMIT; END $$");
    for (round, (sql, end)) in (1..).zip([
        (BULK, Some("pg_cancel_backend")),
        (BULK, Some("pg_terminate_backend")),
        (&in_procedure, None),
    ]) {
        let writer = session(node).await;
        let meanwhile = async {
            let pid = await_delayed(&cluster, primary).await;
            let unblocked =
                "BEGIN; LOCK bulk NOWAIT; INSERT INTO small SELECT generate_series(1, 1500); COMMIT";
            other.batch_execute(unblocked).await.unwrap();
            let seen = format!(
                "SELECT (SELECT count(*) FROM bulk) || ' ' || count(*) {DELAYED} AND xact_start IS NULL"
            );
            assert_eq!(
                node.postgres.sql(&seen).await.unwrap(),
                format!("{} 1", round * 18_000)
            );
            match end {
                Some(function) => other
                    .batch_execute(&format!("SELECT {function}({pid})"))
                    .await
                    .unwrap(),
                None => daemon.abort(),
            }
        };
        let both = async { tokio::join!(writer.batch_execute(sql), meanwhile).0 };
        let result = tokio::time::timeout(Duration::from_secs(RETURN_S), both).await;
        result.expect("the end of the delay").unwrap();
    }
}

/// Lets the standbys replay for only a tenth of the time, until the result is dropped.
fn slow_replay(cluster: &TestCluster, primary: usize) -> JoinSet<()> {
    struct Thawing(i32);
    impl Drop for Thawing {
        fn drop(&mut self) {
            processes::thaw(self.0);
        }
    }
    let mut tasks = JoinSet::new();
    for standby in cluster.others(primary) {
        let all = cluster.nodes[standby].postgres.processes();
        let startup = all.iter().find(|it| it.title().contains("startup")).unwrap().pid;
        tasks.spawn(async move {
            while processes::is_alive(startup) {
                processes::send(startup, nix::sys::signal::Signal::SIGSTOP);
                let thawing = Thawing(startup);
                tokio::time::sleep(Duration::from_millis(45)).await;
                drop(thawing);
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
        });
    }
    tasks
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_load_that_outruns_replay_is_delayed_and_a_switchover_converges() {
    let (cluster, old) = start("2").await;
    let node = &cluster.nodes[old];
    let slow = slow_replay(&cluster, old);
    let writer = session(node).await;
    let load = async {
        while writer
            .batch_execute(&format!("TRUNCATE bulk; {BULK}"))
            .await
            .is_ok()
        {}
    };
    let to = cluster.others(old)[0];
    let operator = async {
        await_delayed(&cluster, old).await;
        let is_shown = async || {
            cluster
                .get_latest(to, "/metrics")
                .await
                .lines()
                .any(|line| line.starts_with("matriarch_flow_control{") && line.ends_with(" 1"))
                && node
                    .try_command("status")
                    .await
                    .1
                    .contains("flow control is delaying")
        };
        cluster.until("the brake in the status", RETURN_S, is_shown).await;
        cluster.configure(old, r#"{"maximum_failover_time": 0}"#).await;
        let request = format!("switchover --force --candidate {}", cluster.nodes[to].name);
        node.command(&request).await;
    };
    tokio::join!(load, operator);
    drop(slow);
    assert_eq!(cluster.await_converged(RETURN_S).await, to);
}
