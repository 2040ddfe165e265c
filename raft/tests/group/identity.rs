//! Tests of nodes that have a member's name and address but not its store: blank machines, and restored copies.

use std::path::Path;
use std::time::Duration;

use crate::common::{Applied, Cluster, Recorder, STEP, logs};
use matriarch_raft::{Conflict, Status, is_rejoining, recover};
use matriarch_watch::Latest;

/// Starts three members, which agree on one command.
async fn three() -> Cluster {
    logs();
    let mut cluster = Cluster::new(3);
    for i in 0..3 {
        cluster.start(i).await;
    }
    cluster.founded().await;
    agree(&cluster, b"one").await;
    cluster
}

async fn agree(cluster: &Cluster, command: &[u8]) {
    let leader = cluster.leader().await;
    cluster.group(leader).propose(command.to_vec()).await.unwrap();
    cluster.catch_up().await;
}

fn copy(from: &Path, to: &Path) {
    let copied = std::process::Command::new("cp")
        .arg("-a")
        .arg(from)
        .arg(to)
        .status();
    assert!(copied.unwrap().success());
}

/// Copies the store of a member while it is stopped.
async fn snapshot(cluster: &mut Cluster, i: usize) {
    cluster.stop(i).await;
    copy(&cluster.data_dir(i), &cluster.dir.path().join("snapshot"));
    cluster.start(i).await;
}

async fn restore(cluster: &mut Cluster, i: usize) {
    cluster.wipe(i).await;
    copy(&cluster.dir.path().join("snapshot"), &cluster.data_dir(i));
}

/// Waits until a member asks for a restart for this reason, and restarts it.
async fn restart(cluster: &mut Cluster, i: usize, reason: &str) {
    let why = cluster
        .wait(i, "its end", |s| s.fatal.is_some())
        .await
        .fatal
        .unwrap();
    assert!(why.contains(reason) && cluster.group(i).wants_restart(), "{why}");
    cluster.stop(i).await;
    cluster.start(i).await;
}

fn votes(status: &Status) -> bool {
    status.voters.len() == 3 && !status.changing && status.voters.iter().any(|voter| voter.id == status.id)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_reverted_store_rejoins_under_a_new_id_each_time_it_is_restored() {
    let mut cluster = three().await;
    let reverted = (cluster.leader().await + 1) % 3;
    let mut ids = vec![cluster.id(reverted).await];
    snapshot(&mut cluster, reverted).await;
    for _ in 0..2 {
        // A follower may apply an entry before it acknowledges it, but receives the next one only afterwards.
        for command in [b"two", b"six"] {
            agree(&cluster, command).await;
        }
        restore(&mut cluster, reverted).await;
        cluster.start(reverted).await;
        restart(&mut cluster, reverted, "restored from an older copy").await;
        let id = cluster.wait(reverted, "its vote", votes).await.id;
        assert!(!ids.contains(&id));
        ids.push(id);
    }
    cluster.stop((reverted + 1) % 3).await;
    agree(&cluster, b"ten").await;
    assert_eq!(
        cluster.applied(reverted),
        [b"one", b"two", b"six", b"two", b"six", b"ten"]
    );
    cluster.close().await;
}

/// The leader that knew its acknowledgements is gone, and the other member has restarted.
#[tokio::test(flavor = "multi_thread")]
async fn a_reverted_store_does_not_complete_a_majority_after_all_nodes_have_stopped() {
    let mut cluster = three().await;
    snapshot(&mut cluster, 0).await;
    // The other members have stored a later number of node 0 once each node has written several.
    for i in [0, 1, 0, 1, 0, 1] {
        let read = || std::fs::read(cluster.data_dir(i).join("sequence")).unwrap();
        let before = read();
        let written = async {
            while read() == before {
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
        };
        tokio::time::timeout(STEP, written).await.unwrap();
    }
    cluster.close().await;
    restore(&mut cluster, 0).await;
    cluster.start(0).await;
    cluster.start(1).await;
    cluster.wait(0, "its end", |s| s.fatal.is_some()).await;
    assert!(is_rejoining(&cluster.data_dir(0)).unwrap());
    assert_eq!(cluster.group(1).status().latest().lead, None);
    restart(&mut cluster, 0, "restored from an older copy").await;
    cluster.start(2).await;
    cluster.wait(0, "its vote", votes).await;
    cluster.close().await;
}

/// The only node that remembers the restored one's later state is down, so it completes a second majority.
#[tokio::test(flavor = "multi_thread")]
async fn logs_with_different_committed_entries_never_merge() {
    let mut cluster = three().await;
    cluster.stop(2).await;
    snapshot(&mut cluster, 0).await;
    agree(&cluster, b"two").await;
    cluster.close().await;
    restore(&mut cluster, 0).await;
    for i in [0, 2] {
        cluster.start(i).await;
    }
    for command in [b"six", b"ten"] {
        agree(&cluster, command).await;
    }
    cluster.start(1).await;
    // Whichever of the two does not lead stops.
    let end = |i| cluster.wait(i, "its end", |s| s.fatal.is_some());
    let (i, status) = tokio::select! {
        status = end(1) => (1, status),
        status = end(2) => (2, status),
    };
    let why = status.fatal.unwrap();
    assert!(
        why.contains("differ at entry") && !cluster.group(i).wants_restart(),
        "{why}"
    );
    cluster.close().await;
    let refusal = cluster.start_with(i, cluster.settings(i)).await.unwrap_err();
    assert!(refusal.to_string().contains("differ at entry"), "{refusal}");
    let settings = cluster.settings(i);
    let machine = Box::new(Recorder(Applied::default()));
    let recovery = tokio::task::spawn_blocking(move || recover(&settings, machine, |_, state| Ok(state)));
    recovery.await.unwrap().unwrap();
    cluster.start(i).await;
    cluster.leader().await;
    cluster.close().await;
}

/// Replaces nodes 0 and 1 by blank ones, which form a group while node 2 is down.
async fn replace_majority() -> Cluster {
    let mut cluster = three().await;
    cluster.close().await;
    for i in [0, 1] {
        cluster.wipe(i).await;
        cluster.start(i).await;
    }
    cluster.leader().await;
    cluster
}

#[tokio::test(flavor = "multi_thread")]
async fn a_vacant_group_yields_and_the_running_survivor_is_recovered() {
    let mut cluster = replace_majority().await;
    cluster.start(2).await;
    for i in [0, 1] {
        restart(&mut cluster, i, "another Raft group").await;
    }
    for i in 0..3 {
        let is_lost = |s: &Status| matches!(s.conflict, Some(Conflict::MajorityLost { .. }));
        cluster.wait(i, "the loss of the majority", is_lost).await;
    }
    let settings = cluster.settings(2);
    let recovery = tokio::task::spawn_blocking(move || {
        recover(&settings, Box::new(Recorder(Applied::default())), |_, state| {
            Ok(state)
        })
    });
    restart(&mut cluster, 2, "releasing the Raft directory").await;
    recovery.await.unwrap().unwrap();
    for i in 0..3 {
        cluster
            .wait(i, "its vote", |s| votes(s) && s.conflict.is_none())
            .await;
    }
    agree(&cluster, b"two").await;
    assert_eq!(cluster.applied(0), [b"one", b"two"]);
    cluster.close().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn two_groups_with_commands_never_merge_and_neither_yields() {
    let mut cluster = replace_majority().await;
    agree(&cluster, b"other").await;
    cluster.start(2).await;
    for i in 0..3 {
        let is_found = |s: &Status| matches!(s.conflict, Some(Conflict::OtherGroup { .. }));
        let status = cluster.wait(i, "the other group", is_found).await;
        assert_eq!(status.fatal, None);
    }
    let leader = cluster.leader().await;
    cluster.group(leader).propose(b"on".to_vec()).await.unwrap();
    assert_eq!(cluster.applied(2), [b"one"]);
    // The operator chooses the new group.
    cluster.wipe(2).await;
    cluster.start(2).await;
    for i in 0..3 {
        cluster
            .wait(i, "its vote", |s| votes(s) && s.conflict.is_none())
            .await;
    }
    cluster.catch_up().await;
    assert_eq!(cluster.applied(2), [b"other".to_vec(), b"on".to_vec()]);
    cluster.close().await;
}
