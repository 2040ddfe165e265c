//! Nodes that were down rejoin: by streaming, by pg_rewind, or by a new clone.

use crate::interrupted_copies::freeze_matching;
use crate::{Clients, FAILOVER_S, RETURN_S};
use matriarch_chaos::cluster::chown_to_postgres;
use matriarch_chaos::{Node, Options, TestCluster, Writer, plain, processes, writer};
use std::os::unix::fs::PermissionsExt;
use std::os::unix::process::CommandExt;
use std::time::Duration;

/// What the daemon logs when it rewinds its data.
const REWOUND: &str = "rewinding:";
/// What it logs when it takes a new clone.
const COPIED: &str = "copying the data";

/// Kills the primary's node after rows that no standby has, and waits for its successor. Returns both.
async fn diverge(cluster: &mut TestCluster) -> (usize, usize) {
    let old = cluster.await_converged(RETURN_S).await;
    writer::prepare(cluster).await;
    for node in cluster.others(old) {
        cluster.nodes[node].postgres.cut_stream().await;
    }
    cluster.nodes[old]
        .postgres
        .sql("INSERT INTO writer_rows SELECT -1, n FROM generate_series(1, 100) AS n")
        .await
        .unwrap();
    cluster.nodes[old].kill_all();
    let new = cluster.await_primary(FAILOVER_S, |i| i != old).await;
    assert_eq!(
        diverged_rows(cluster, new).await,
        "0",
        "the fault did not happen: the rows reached a standby"
    );
    (old, new)
}

/// Rows that only the dead primary had.
async fn diverged_rows(cluster: &TestCluster, node: usize) -> String {
    cluster.nodes[node]
        .postgres
        .sql("SELECT count(*) FROM writer_rows WHERE writer = -1")
        .await
        .unwrap()
}

/// A diverged primary returns after its successor has removed the WAL at the fork. Returns whether it was cloned.
/// `meanwhile` gets the stopped node, and the name of the successor's segment with the fork.
pub(crate) async fn return_late(cluster: &mut TestCluster, meanwhile: impl FnOnce(&Node, &str)) -> bool {
    let (old, new) = diverge(cluster).await;
    let change = r#"{"member_slots_ttl": 1}"#;
    assert_eq!(
        cluster.nodes[new]
            .rest
            .request("PATCH", "/config", change)
            .await
            .0,
        200
    );
    let sql = async |statement| cluster.nodes[new].postgres.sql(statement).await.unwrap();
    let fork =
        r"SELECT pg_walfile_name(split_part(pg_read_file('pg_wal/00000002.history'), E'\t', 2)::pg_lsn)";
    let fork = sql(fork).await;
    let is_removed = async || {
        sql("SELECT txid_current(), pg_switch_wal()").await;
        sql("CHECKPOINT").await;
        tokio::time::sleep(Duration::from_millis(500)).await;
        !cluster.nodes[new].data_dir().join("pg_wal").join(&fork).exists()
    };
    cluster
        .until("the segment with the fork is removed", RETURN_S, is_removed)
        .await;
    meanwhile(&cluster.nodes[old], &fork);
    let logged = cluster.nodes[old].log().len();
    cluster.nodes[old].start();
    // It turns to the archive after 15 s.
    cluster.await_streaming(old, 150).await;
    assert_eq!(diverged_rows(cluster, old).await, "0");
    let log = cluster.nodes[old].log_since(logged);
    assert_eq!(log.matches("discarding WAL").count(), 1, "{log}");
    crate::wal_loss::assert_kept(&cluster.nodes[old], 1);
    log.contains(COPIED)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_former_primary_that_returns_late_is_cloned() {
    assert!(return_late(&mut TestCluster::start_default().await, |_, _| ()).await);
}

/// Slows down the crash recovery that pg_rewind runs, as if it had much WAL to replay.
async fn recover_slowly(cluster: &TestCluster, node: usize) {
    let is_it = |process: &processes::Process| process.args.iter().any(|arg| arg == "--single");
    let server = freeze_matching(cluster, node, "server of pg_rewind", is_it).await;
    // The guard looks once a second at what runs there; half a second later it was ended as a leftover.
    tokio::time::sleep(Duration::from_secs(3)).await;
    processes::thaw(server);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_old_primary_with_unreplicated_rows_is_rewound() {
    let mut cluster = TestCluster::start_default().await;
    let primary = cluster.await_converged(RETURN_S).await;
    // What has to be replayed after the crash takes long enough to be caught at it.
    let much = "CREATE TABLE much AS SELECT n, n::text AS t FROM generate_series(1, 300000) AS n";
    cluster.nodes[primary].postgres.sql(much).await.unwrap();
    for node in cluster.others(primary) {
        cluster.await_streaming(node, RETURN_S).await;
    }
    let (old, new) = diverge(&mut cluster).await;
    // pg_rewind's connection is idle during the recovery. The parameter exists since PostgreSQL 14.
    let timeout = "ALTER ROLE ALL SET idle_session_timeout = 2000";
    let _ = cluster.nodes[new].postgres.sql(timeout).await;
    let logs = |node: usize| cluster.nodes[node].data_dir().join("log");
    let own_logs = logs(old);
    for (node, own) in [(old, "old.log"), (new, "new.log")] {
        for dir in [logs(node), logs(node).join("audit")] {
            std::fs::create_dir(&dir).unwrap();
            chown_to_postgres(&dir);
        }
        for name in ["both.log", "audit/both.log", own] {
            std::fs::write(logs(node).join(name), own).unwrap();
            chown_to_postgres(&logs(node).join(name));
        }
    }
    let logged = cluster.nodes[old].log().len();
    cluster.nodes[old].start();
    recover_slowly(&cluster, old).await;
    cluster.await_streaming(old, RETURN_S).await;
    assert_eq!(
        diverged_rows(&cluster, old).await,
        "0",
        "rows of the dead timeline are still there"
    );
    let log = cluster.nodes[old].log_since(logged);
    assert!(log.contains(REWOUND), "it came back without pg_rewind:\n{log}");
    assert!(
        !log.contains(COPIED),
        "it was copied although a rewind is enough:\n{log}"
    );
    crate::wal_loss::assert_kept(&cluster.nodes[old], 1);
    let read = |name| std::fs::read_to_string(own_logs.join(name)).unwrap_or_default();
    assert_eq!(
        ["old.log", "both.log", "audit/both.log", "new.log"].map(read),
        ["old.log", "old.log", "old.log", ""]
    );
    assert_eq!(
        cluster.await_converged(RETURN_S).await,
        new,
        "the return moved the primary"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn reinit_replaces_a_standby_whose_files_are_damaged() {
    let mut cluster = TestCluster::start_default().await;
    let primary = cluster.await_converged(RETURN_S).await;
    let standby = cluster.others(primary)[0];
    for file in ["PG_VERSION", "global/pg_control", "global/pg_filenode.map"] {
        cluster.nodes[standby].kill_all();
        let path = cluster.nodes[standby].data_dir().join(file);
        let zeros = vec![0; std::fs::read(&path).unwrap().len()];
        std::fs::write(&path, &zeros).unwrap();
        let logged = cluster.nodes[standby].log().len();
        cluster.nodes[standby].start();
        let node = &cluster.nodes[standby];
        let has_noticed = async || {
            let log = node.log_since(logged);
            ["is unavailable", "FATAL", COPIED]
                .iter()
                .any(|text| log.contains(text))
        };
        cluster
            .until("the damage is noticed", RETURN_S, has_noticed)
            .await;
        let (status, text) = node
            .rest
            .request("POST", "/reinitialize", r#"{"force": true}"#)
            .await;
        assert_eq!(status, 200, "{file}: {text}");
        let is_replaced = async || std::fs::read(&path).is_ok_and(|bytes| bytes != zeros);
        cluster.until("the file is replaced", RETURN_S, is_replaced).await;
        cluster.await_streaming(standby, RETURN_S).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_rewound_node_accepts_reads_although_the_primary_is_idle() {
    let mut cluster = TestCluster::start_default().await;
    let (old, new) = diverge(&mut cluster).await;
    let checkpointed = async || {
        let redo = "SELECT timeline_id > 1 FROM pg_control_checkpoint()";
        cluster.nodes[new].postgres.sql(redo).await.as_deref() == Ok("t")
    };
    cluster
        .until("the new timeline has a checkpoint", RETURN_S, checkpointed)
        .await;
    // It writes a record every 15 s.
    let writer = processes::of(&cluster.nodes[new].dir)
        .into_iter()
        .find(|process| process.title().contains("background writer"))
        .expect("PostgreSQL has a background writer");
    processes::freeze(writer.pid);
    let switched = cluster.nodes[new].postgres.sql("SELECT pg_switch_wal()").await;
    switched.unwrap();
    let logged = cluster.nodes[old].log().len();
    cluster.nodes[old].start();
    cluster.await_streaming(old, RETURN_S).await;
    processes::thaw(writer.pid);
    let log = cluster.nodes[old].log_since(logged);
    assert!(log.contains(REWOUND), "it came back without pg_rewind:\n{log}");
    assert_eq!(diverged_rows(&cluster, old).await, "0");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_old_primary_returns_at_once_and_streams() {
    let mut cluster = TestCluster::start_default().await;
    let old = cluster.await_primary(20, |_| true).await;
    let clients = Clients::start(&cluster).await;
    cluster.nodes[old].kill_all();
    clients.await_writes(&cluster).await;
    // A reboot empties /run.
    let sockets = cluster.nodes[old].dir.join("socket");
    std::fs::remove_dir_all(&sockets).unwrap();
    cluster.nodes[old].start();
    cluster.await_streaming(old, RETURN_S).await;
    cluster.await_converged(RETURN_S).await;
    let created = std::fs::metadata(&sockets).unwrap();
    assert_eq!(created.permissions().mode() & 0o7777, 0o2775);
    clients.verify(&cluster).await.0.assert_consistent();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_promoted_manually_to_an_unknown_timeline_is_reinitialized() {
    let mut cluster = TestCluster::start_default().await;
    let (old, new) = diverge(&mut cluster).await;
    let data_dir = cluster.nodes[old].data_dir();
    // An operator starts it manually. Because of standby.signal, it is read-only until it is promoted.
    let options = "-c listen_addresses='' -c primary_conninfo=''";
    plain::start(&data_dir, options);
    plain::promote(&data_dir);
    let socket = cluster.nodes[old].dir.join("socket").display().to_string();
    let port = matriarch_chaos::addresses::POSTGRES_PORT.to_string();
    let insert = "INSERT INTO writer_rows SELECT -2, n FROM generate_series(1, 100) AS n";
    // The Debian package keeps psql with the server's programs.
    plain::run(
        "psql",
        &[
            "-h", &socket, "-p", &port, "-U", "postgres", "-d", "postgres", "-c", insert,
        ],
    );
    plain::stop(&data_dir);
    let logged = cluster.nodes[old].log().len();
    cluster.nodes[old].start();
    cluster.await_streaming(old, RETURN_S).await;
    let foreign = cluster.nodes[old]
        .postgres
        .sql("SELECT count(*) FROM writer_rows WHERE writer < 0")
        .await
        .unwrap();
    assert_eq!(foreign, "0", "rows of an unknown timeline remain");
    let log = cluster.nodes[old].log_since(logged);
    assert!(log.contains(COPIED), "it came back without a new copy:\n{log}");
    assert_eq!(cluster.await_converged(RETURN_S).await, new);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_replica_is_killed_and_returns_and_no_client_notices() {
    // It may be the one that leads the Raft group: another is elected long before the primary's lease ends.
    let mut cluster = TestCluster::start(3, Options::long_lease()).await;
    let primary = cluster.await_primary(20, |_| true).await;
    let replica = cluster.others(primary)[1];
    let clients = Clients::start(&cluster).await;
    cluster.nodes[replica].kill_all();
    clients.await_writes(&cluster).await;
    cluster.nodes[replica].start();
    cluster.await_streaming(replica, RETURN_S).await;
    assert_eq!(clients.writer.connections(), 1, "the writing client noticed");
    assert_eq!(
        cluster.await_converged(RETURN_S).await,
        primary,
        "the primary moved"
    );
    clients.verify(&cluster).await.0.assert_nothing_lost();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_replicas_postmaster_is_killed_and_it_streams_again() {
    let cluster = TestCluster::start(3, Options::long_lease()).await;
    let primary = cluster.await_primary(20, |_| true).await;
    let replica = cluster.others(primary)[0];
    let clients = Clients::start(&cluster).await;
    let postmaster = cluster.nodes[replica].postgres.postmaster_pid();
    cluster.nodes[replica].postgres.kill_postmaster();
    cluster.await_streaming(replica, RETURN_S).await;
    assert_ne!(cluster.nodes[replica].postgres.postmaster_pid(), postmaster);
    assert_eq!(clients.writer.connections(), 1, "the writing client noticed");
    clients.verify(&cluster).await.0.assert_nothing_lost();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_nodes_raft_directory_is_wiped_and_it_returns_as_another_voter() {
    let mut cluster = TestCluster::start(3, Options::long_lease()).await;
    let primary = cluster.await_primary(20, |_| true).await;
    let wiped = cluster.others(primary)[0];
    writer::prepare(&cluster).await;
    let client = Writer::start(&cluster);
    let shown = async || cluster.nodes[wiped].rest.explain("/raft/id").await;
    let id = cluster.find("its Raft id", 20, shown).await;
    cluster.nodes[wiped].kill_all();
    cluster.nodes[wiped].wipe_raft();
    cluster.nodes[wiped].start();
    cluster.await_streaming(wiped, RETURN_S).await;
    let shown = async || cluster.nodes[wiped].rest.explain("/raft/id").await;
    let new_id = cluster.find("its Raft id", 20, shown).await;
    assert_ne!(
        new_id, id,
        "it came back under the id whose promises it has forgotten"
    );
    // Its vote counts again: with the third node gone it is one of the two that keep the primary writable.
    let third = cluster.others(primary).into_iter().find(|i| *i != wiped).unwrap();
    cluster
        .until("the new id among the voters", RETURN_S, async || {
            let voters = cluster.nodes[primary].rest.voters().await;
            voters.is_some_and(|all| all.len() == 3 && all.values().any(|id| *id == new_id))
        })
        .await;
    cluster.nodes[third].kill_all();
    client.await_writes(&cluster, 300, FAILOVER_S).await;
    assert_eq!(client.connections(), 1, "the writing client noticed");
    client.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn startup_waits_for_a_zombie_postmaster_to_be_reaped() {
    a_zombie(true).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_zombie_postmaster_that_is_never_reaped_does_not_block_startup() {
    a_zombie(false).await;
}

async fn a_zombie(is_reaped: bool) {
    let mut cluster = TestCluster::start(1, Options::default()).await;
    cluster.nodes[0].kill_all();
    // A zombie of PostgreSQL's own user, as a slow init leaves it.
    let mut command = std::process::Command::new("true");
    if let Some((uid, gid)) = matriarch_chaos::cluster::postgres_ids() {
        command.uid(uid.as_raw()).gid(gid.as_raw());
    }
    let mut zombie = command.current_dir("/").spawn().unwrap();
    let socket = cluster.nodes[0].dir.join("socket");
    let lock = socket.join(format!(
        ".s.PGSQL.{}.lock",
        matriarch_chaos::addresses::POSTGRES_PORT
    ));
    for file in [cluster.nodes[0].data_dir().join("postmaster.pid"), lock] {
        let old = std::fs::read_to_string(&file).unwrap();
        let (_, rest) = old.split_once('\n').unwrap();
        std::fs::write(&file, format!("{}\n{rest}", zombie.id())).unwrap();
    }
    let pid = i32::try_from(zombie.id()).unwrap();
    cluster
        .until("the witness: a zombie", 10, async || !processes::is_alive(pid))
        .await;
    let mark = cluster.nodes[0].log().len();
    cluster.nodes[0].start();
    cluster
        .until("the daemon waits for the dead postmaster", 30, async || {
            cluster.nodes[0]
                .log_since(mark)
                .contains("waiting until the dead postmaster")
        })
        .await;
    if is_reaped {
        zombie.wait().unwrap();
    }
    cluster.await_primary(FAILOVER_S, |_| true).await;
    zombie.wait().unwrap();
    let log = cluster.nodes[0].log_since(mark);
    assert!(!log.contains("already exists"), "{log}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_standby_that_is_not_consistent_yet_when_the_primary_changes_follows_the_new_one() {
    let options = Options {
        ttl: 15.0,
        ..Options::default()
    };
    let mut cluster = TestCluster::start(3, options).await;
    let (old, _) = cluster.await_separate_raft_leader(30).await;
    let late = cluster.others(old)[0];
    // Its recovery begins in one segment, and has to reach into the next one: a dropped table forces that.
    for (node, statement) in [
        (old, "CHECKPOINT"),
        (late, "CHECKPOINT"),
        (old, "CREATE TABLE short_lived (n int)"),
        (old, "SELECT pg_switch_wal()"),
        (old, "DROP TABLE short_lived"),
    ] {
        cluster.nodes[node].postgres.sql(statement).await.unwrap();
        cluster.await_streaming(late, RETURN_S).await;
    }
    let newest = "SELECT pg_walfile_name(pg_current_wal_lsn())";
    let newest = cluster.nodes[old].postgres.sql(newest).await.unwrap();
    cluster.nodes[late].kill_all();
    std::fs::remove_file(cluster.nodes[late].data_dir().join("pg_wal").join(&newest)).unwrap();
    cluster.nodes[old].kill_all();
    let mark = cluster.nodes[late].log().len();
    cluster.nodes[late].start();
    // It starts while the dead primary's lease is valid, and accepts no connections.
    cluster
        .until("a standby of the dead primary", 15, async || {
            cluster.nodes[late]
                .log_since(mark)
                .contains("entering standby mode")
                && cluster.nodes[late].postgres.postmaster_pid().is_some()
        })
        .await;
    assert_eq!(cluster.primary().await, None, "the lease was over too early");
    cluster.await_primary(FAILOVER_S, |i| i != old && i != late).await;
    cluster.await_streaming(late, RETURN_S).await;
}
