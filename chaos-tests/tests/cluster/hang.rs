//! PostgreSQL accepts connections but does not respond, for longer than `primary_hang_timeout`.

use crate::interrupted_copies::freeze_matching;
use crate::{Clients, RETURN_S};
use matriarch_chaos::{Options, TestCluster, processes};
use std::time::Duration;

const HANG_S: u64 = 2;

async fn cluster(mode: Option<&'static str>, hang_s: u64) -> TestCluster {
    let options = Options {
        synchronous_mode: mode,
        // On a busy machine a delay would be mistaken for the fault, and cause a restart in place.
        dcs: vec![
            format!("primary_hang_timeout: {hang_s}"),
            "fence_after: 5s".to_owned(),
        ],
        ..Options::long_lease()
    };
    TestCluster::start(3, options).await
}

/// Nothing is being written, so the standbys have all WAL.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_primary_that_does_not_answer_is_replaced_and_returns_as_a_standby() {
    let cluster = cluster(None, HANG_S).await;
    let (old, _) = cluster.await_separate_raft_leader(20).await;
    let replaced = cluster.await_primary(10 * HANG_S + 20, |i| i != old);
    assert_ne!(hang(&cluster, old, replaced).await, old);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_primary_that_does_not_answer_and_has_unsent_commits_is_restarted_and_nothing_is_lost() {
    let cluster = cluster(None, HANG_S).await;
    let (old, _) = cluster.await_separate_raft_leader(20).await;
    let clients = Clients::start(&cluster).await;
    cluster.nodes[old].postgres.freeze_senders();
    clients.await_writes(&cluster).await;
    assert_eq!(hang_under_load(&cluster, old, clients).await, old);
    let cause = cluster.nodes[old].rest.explain("/changes/0/cause").await.unwrap();
    assert!(cause.contains("no standby has received all WAL"), "{cause}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn in_quorum_mode_a_primary_that_does_not_answer_is_replaced_and_nothing_is_lost() {
    let cluster = cluster(Some("quorum"), HANG_S).await;
    let (old, _) = cluster.await_separate_raft_leader(20).await;
    let clients = Clients::start(&cluster).await;
    assert_ne!(hang_under_load(&cluster, old, clients).await, old);
}

/// Freezes the primary's PostgreSQL, which must have ended when `resumed` completes. Returns the primary once the cluster is complete
/// again.
async fn hang(cluster: &TestCluster, old: usize, resumed: impl Future) -> usize {
    let frozen = cluster.nodes[old].postgres.freeze();
    assert!(frozen.len() > 3, "only {frozen:?} were frozen");
    resumed.await;
    let left = Vec::from_iter(frozen.into_iter().filter(|pid| processes::is_alive(*pid)));
    assert!(left.is_empty(), "{left:?} of the hung PostgreSQL live");
    let primary = cluster.await_primary(RETURN_S, |_| true).await;
    assert_eq!(
        cluster.await_converged(RETURN_S).await,
        primary,
        "the primary moved again"
    );
    assert!(
        cluster.nodes[old]
            .log()
            .contains("PostgreSQL does not respond to queries"),
        "it was stopped for another reason"
    );
    primary
}

/// The same while clients write, which must resume and lose nothing.
async fn hang_under_load(cluster: &TestCluster, old: usize, clients: Clients) -> usize {
    let since = matriarch_base::clock::boot_ns();
    let primary = hang(cluster, old, clients.await_writes(cluster)).await;
    let (verdict, writes) = clients.verify(cluster).await;
    verdict.assert_nothing_lost();
    let gap = matriarch_chaos::oracle::gap_s(&writes, since);
    eprintln!("writes stalled for {gap:.2} s");
    assert!(gap < (10 * HANG_S) as f64, "writes stalled for {gap:.2} s");
    primary
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_primary_that_answers_again_in_time_stays() {
    // Ten times as long as it is made to hang.
    let cluster = cluster(None, 10 * HANG_S).await;
    let (primary, _) = cluster.await_separate_raft_leader(20).await;
    let clients = Clients::start(&cluster).await;
    let postmaster = cluster.nodes[primary].postgres.postmaster_pid();
    let frozen = cluster.nodes[primary].postgres.freeze();
    tokio::time::sleep(Duration::from_secs(HANG_S)).await;
    frozen.into_iter().for_each(processes::thaw);
    clients.await_writes(&cluster).await;
    assert_eq!(cluster.await_converged(RETURN_S).await, primary);
    assert_eq!(cluster.nodes[primary].postgres.postmaster_pid(), postmaster);
    clients.verify(&cluster).await.0.assert_nothing_lost();
}

/// A guard may be silent for a quarter of the lease.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_primary_stays_if_its_daemon_resumes_before_its_guard() {
    let options = Options {
        ttl: 16.0,
        ..Options::default()
    };
    let cluster = TestCluster::start(3, options).await;
    let (primary, _) = cluster.await_separate_raft_leader(RETURN_S).await;
    let node = &cluster.nodes[primary];
    let (postmaster, guard) = (node.postgres.postmaster_pid(), node.guard_pid().unwrap());
    let pause = |ms| tokio::time::sleep(Duration::from_millis(ms));
    processes::freeze(guard);
    pause(400).await;
    node.freeze_daemon();
    pause(4_000).await;
    node.thaw_daemon();
    pause(400).await;
    processes::thaw(guard);
    assert_eq!(cluster.await_converged(RETURN_S).await, primary);
    assert_eq!(node.postgres.postmaster_pid(), postmaster);
}

/// Startup is not a hang: crash recovery may continue as long as it makes progress.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_recovery_longer_than_the_hang_timeout_is_not_treated_as_a_hang() {
    let options = Options::long_lease().with("primary_hang_timeout: 1");
    let cluster = TestCluster::start(1, options).await;
    let node = &cluster.nodes[0];
    node.postgres.sql("CHECKPOINT").await.unwrap();
    // Recovery reads this file, and blocks on a FIFO of that name until it is caught.
    let origins = node.data_dir().join("pg_logical/replorigin_checkpoint");
    let contents = std::fs::read(&origins).unwrap();
    std::fs::remove_file(&origins).unwrap();
    nix::unistd::mkfifo(&origins, nix::sys::stat::Mode::S_IRWXU).unwrap();
    matriarch_chaos::cluster::chown_to_postgres(&origins);
    node.postgres.kill_postmaster();
    let replays = |process: &processes::Process| process.title().contains(": startup");
    let startup = freeze_matching(&cluster, 0, "recovery", replays).await;
    let postmaster = node.postgres.postmaster_pid();
    let logged = node.log().len();
    tokio::time::sleep(Duration::from_secs(HANG_S * 2)).await;
    processes::thaw(startup);
    let open = async || {
        tokio::net::unix::pipe::OpenOptions::new()
            .open_sender(&origins)
            .ok()
    };
    let mut fifo = cluster.find("the blocked recovery", RETURN_S, open).await;
    std::fs::remove_file(&origins).unwrap();
    tokio::io::AsyncWriteExt::write_all(&mut fifo, &contents)
        .await
        .unwrap();
    drop(fifo);
    cluster.await_primary(RETURN_S, |_| true).await;
    // It was ended in the moment in which it succeeded.
    tokio::time::sleep(Duration::from_secs(1)).await;
    assert_eq!(cluster.await_primary(RETURN_S, |_| true).await, 0);
    assert_eq!(
        node.postgres.postmaster_pid(),
        postmaster,
        "the recovery was restarted"
    );
    let log = node.log_since(logged);
    let refused = log.matches("the database system is starting up").count();
    assert!(
        refused <= 4,
        "{refused} attempts at a server that accepts no connections:\n{log}"
    );
}

/// The inversion: with the timeout disabled, a hung primary is not replaced while its lease is renewed.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn without_the_timeout_a_hung_primary_stays() {
    let options = Options::long_lease().with("primary_hang_timeout: 0");
    let cluster = TestCluster::start(3, options).await;
    let (primary, _) = cluster.await_separate_raft_leader(20).await;
    let frozen = cluster.nodes[primary].postgres.freeze();
    tokio::time::sleep(Duration::from_secs(HANG_S * 3)).await;
    let named = cluster.find("a primary", 20, async || {
        cluster.nodes[primary].rest.explain("/primary/name").await
    });
    assert_eq!(named.await, cluster.nodes[primary].name);
    frozen.into_iter().for_each(processes::thaw);
    assert_eq!(cluster.await_converged(RETURN_S).await, primary);
}
