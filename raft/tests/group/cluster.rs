//! Tests of three members over loopback: forming a group, proposing, losing the leader, restarting.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use crate::common::{Cluster, logs};
use matriarch_raft::{AskError, Halt, Lead, Machine, ProposeError, recover};
use matriarch_watch::Latest;

#[tokio::test(flavor = "multi_thread")]
async fn three_nodes_bootstrap_and_a_follower_forwards_a_proposal() {
    logs();
    let mut cluster = Cluster::with_long_timeouts(3);
    for i in [2, 0, 1] {
        cluster.start(i).await;
    }
    let leader = cluster.leader().await;
    let follower = (leader + 1) % 3;
    let answer = cluster.group(follower).propose(b"one".to_vec()).await.unwrap();
    assert_eq!(answer, 1usize.to_le_bytes());
    cluster.catch_up().await;
    for i in 0..3 {
        assert_eq!(cluster.applied(i), [b"one".to_vec()]);
    }
    cluster.confirmed().await;
    cluster.group(leader).confirm_by_heartbeat().await.unwrap();
    assert!(cluster.group(follower).confirm().await.is_err());
    assert!(cluster.group(follower).confirm_by_heartbeat().await.is_err());
    cluster.close().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn two_of_three_nodes_bootstrap_and_the_third_joins_later() {
    logs();
    let mut cluster = Cluster::new(3);
    cluster.start(0).await;
    cluster.start(1).await;
    cluster.group(0).propose(b"early".to_vec()).await.ok();
    let leader = cluster.leader().await;
    cluster.group(leader).propose(b"one".to_vec()).await.unwrap();
    cluster.start(2).await;
    // The new node replaces the founder's id that never started.
    let id = cluster
        .wait(2, "its admission", |s| {
            s.joined && s.voters.iter().any(|v| v.id == s.id)
        })
        .await
        .id;
    let voters = cluster.wait(leader, "three voters", |s| {
        s.voters.len() == 3 && s.voters.iter().any(|v| v.id == id)
    });
    let voters = voters.await.voters;
    assert!(
        voters.iter().all(|v| cluster.addrs.contains(&v.addr)),
        "{voters:?}"
    );
    cluster.catch_up().await;
    assert_eq!(cluster.applied(2).last().unwrap(), b"one");
    cluster.close().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_lone_empty_node_does_not_bootstrap() {
    logs();
    let mut cluster = Cluster::new(3);
    cluster.start(0).await;
    tokio::time::sleep(Duration::from_secs(4)).await;
    let status = cluster.group(0).status().latest();
    assert_eq!((status.id, status.joined, status.lead), (0, false, None));
    cluster.close().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_single_configured_node_is_its_own_group() {
    logs();
    let mut cluster = Cluster::new(1);
    cluster.start(0).await;
    assert_eq!(cluster.leader().await, 0);
    cluster.group(0).propose(b"one".to_vec()).await.unwrap();
    cluster.confirmed().await;
    cluster.close().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn nodes_with_different_voter_lists_do_not_bootstrap() {
    logs();
    let mut cluster = Cluster::new(3);
    cluster.start(0).await;
    for i in [1, 2] {
        let mut settings = cluster.settings(i);
        settings.partners.push("127.9.9.9:9999".to_owned());
        settings.partners.push("127.9.9.8:9999".to_owned());
        cluster.start_with(i, settings).await.unwrap();
    }
    // Three of the five founders are a majority, but node0 has a different list.
    tokio::time::sleep(Duration::from_secs(4)).await;
    for i in 0..3 {
        assert!(!cluster.group(i).status().latest().joined);
    }
    cluster.close().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_dead_leader_is_replaced_and_returns_as_a_follower() {
    logs();
    let mut cluster = Cluster::with_long_timeouts(3);
    for i in 0..3 {
        cluster.start(i).await;
    }
    let first = cluster.founded().await;
    let leadership = cluster.group(first).status().latest().lead.unwrap();
    cluster.group(first).propose(b"one".to_vec()).await.unwrap();
    cluster.stop(first).await;
    let second = cluster.leader().await;
    let next = cluster.group(second).status().latest().lead.unwrap();
    assert!(next.term > leadership.term);
    cluster.group(second).propose(b"two".to_vec()).await.unwrap();
    cluster.start(first).await;
    cluster
        .wait(first, "the second entry", |s| {
            s.leader.as_ref().is_some_and(|l| l.id == next.node)
        })
        .await;
    cluster.catch_up().await;
    assert_eq!(cluster.applied(first), [b"one".to_vec(), b"two".to_vec()]);
    assert_eq!(
        cluster.group(second).status().latest().lead,
        Some(next),
        "the return must not cost an election"
    );
    cluster.close().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_leader_without_a_quorum_stops_reporting_leadership() {
    logs();
    let mut cluster = Cluster::new(3);
    for i in 0..3 {
        cluster.start(i).await;
    }
    let leader = cluster.founded().await;
    let longest = Duration::from_millis(cluster.timing.2);
    cluster.stop((leader + 1) % 3).await;
    cluster.stop((leader + 2) % 3).await;
    let lost = tokio::time::Instant::now();
    cluster
        .wait(leader, "the loss of the quorum", |s| s.lead.is_none())
        .await;
    assert!(lost.elapsed() < 10 * longest, "{:?}", lost.elapsed());
    assert!(cluster.group(leader).confirm().await.is_err());
    let refused = cluster.group(leader).propose(b"lost".to_vec()).await;
    std::assert_matches!(refused, Err(ProposeError::Refused(_) | ProposeError::Unknown(_)));
    cluster.close().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn ids_and_entries_survive_a_restart_of_all_nodes() {
    logs();
    let mut cluster = Cluster::new(3);
    for i in 0..3 {
        cluster.start(i).await;
    }
    let leader = cluster.founded().await;
    for n in 0..20u8 {
        cluster.group(leader).propose(vec![n]).await.unwrap();
    }
    let mut ids = Vec::new();
    for i in 0..3 {
        ids.push(cluster.id(i).await);
    }
    cluster.close().await;
    for i in 0..3 {
        cluster.start(i).await;
    }
    let leader = cluster.leader().await;
    cluster.group(leader).propose(b"after".to_vec()).await.unwrap();
    cluster.catch_up().await;
    for (i, id) in ids.into_iter().enumerate() {
        assert_eq!(cluster.id(i).await, id, "a kept store keeps its id");
        assert_eq!(cluster.applied(i).len(), 21);
    }
    cluster.close().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_wiped_node_returns_under_a_new_id_and_its_old_one_is_dropped() {
    logs();
    let mut cluster = Cluster::with_long_timeouts(3);
    for i in 0..3 {
        cluster.start(i).await;
    }
    let leader = cluster.founded().await;
    let wiped = (leader + 1) % 3;
    let old = cluster.id(wiped).await;
    let old_store = cluster.dir.path().join("old");
    cluster.group(leader).propose(b"one".to_vec()).await.unwrap();
    cluster.stop(wiped).await;
    std::fs::rename(cluster.data_dir(wiped), &old_store).unwrap();

    cluster.start(wiped).await;
    let id = cluster
        .wait(wiped, "its admission", |s| {
            s.joined && s.voters.iter().any(|v| v.id == s.id)
        })
        .await
        .id;
    assert_ne!(id, old);
    let status = cluster
        .wait(leader, "the old id to go", |s| {
            s.voters.iter().all(|v| v.id != old)
        })
        .await;
    assert_eq!(status.voters.len(), 3);
    cluster.catch_up().await;
    assert_eq!(cluster.applied(wiped), [b"one".to_vec()]);

    // The old store is restored from a backup: it is refused and does not disturb the group.
    let leadership = cluster.group(cluster.leader().await).status().latest().lead;
    cluster.wipe(wiped).await;
    std::fs::rename(&old_store, cluster.data_dir(wiped)).unwrap();
    cluster.start(wiped).await;
    tokio::time::sleep(Duration::from_secs(2)).await;
    let survivor = cluster.leader().await;
    assert_eq!(cluster.group(survivor).status().latest().lead, leadership);
    let refused = cluster.group(wiped).ask(
        cluster.id(survivor).await,
        b"hello".to_vec(),
        Duration::from_secs(1),
    );
    assert!(refused.await.is_err(), "an id that was replaced is refused");
    cluster.close().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn leadership_transfers_to_a_caught_up_voter() {
    logs();
    let mut cluster = Cluster::with_long_timeouts(3);
    for i in 0..3 {
        cluster.start(i).await;
    }
    let leader = cluster.founded().await;
    let to = (leader + 1) % 3;
    let id = cluster.id(to).await;
    cluster
        .wait(leader, "a level voter", |s| s.peers_level.contains(&(id, true)))
        .await;
    cluster.group(leader).hand_over(id).await.unwrap();
    cluster.wait(to, "the leadership", |s| s.lead.is_some()).await;
    cluster
        .wait(leader, "the new leader", |s| {
            s.leader.as_ref().is_some_and(|l| l.id == id)
        })
        .await;
    assert!(cluster.group(leader).hand_over(id).await.is_err());
    cluster.close().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_voter_takes_over_only_from_the_leader_that_it_names() {
    logs();
    let mut cluster = Cluster::with_long_timeouts(3);
    for i in 0..3 {
        cluster.start(i).await;
    }
    let leader = cluster.founded().await;
    let to = (leader + 1) % 3;
    let third = (leader + 2) % 3;
    let old = cluster.id(leader).await;
    let id = cluster.id(to).await;
    cluster
        .wait(leader, "a level voter", |s| s.peers_level.contains(&(id, true)))
        .await;
    assert!(!cluster.group(to).take_over(cluster.id(third).await, id).await);
    assert!(cluster.group(to).take_over(old, id).await);
    cluster
        .wait(leader, "the new leader", |s| {
            s.leader.as_ref().is_some_and(|l| l.id == id)
        })
        .await;
    cluster.close().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn direct_messages_carry_the_authenticated_sender_name() {
    logs();
    let mut cluster = Cluster::new(3);
    for i in 0..3 {
        cluster.start(i).await;
    }
    let leader = cluster.founded().await;
    let from = cluster.group((leader + 1) % 3).clone();
    let to = cluster.id(leader).await;
    let knows = |s: &matriarch_raft::Status| s.voters.iter().any(|voter| voter.id == to);
    cluster
        .wait((leader + 1) % 3, "the follower that knows its voters", knows)
        .await;
    let answer = from
        .ask(to, b"report".to_vec(), crate::common::STEP)
        .await
        .unwrap();
    assert_eq!(answer, format!("node{}:report", (leader + 1) % 3).into_bytes());
    let answer = from
        .report(to, b"again".to_vec(), crate::common::STEP)
        .await
        .unwrap();
    assert_eq!(answer, format!("node{}:again", (leader + 1) % 3).into_bytes());
    let unknown = from.ask(42, Vec::new(), Duration::from_secs(1)).await;
    assert_eq!(unknown, Err(AskError::NoSuchPeer(42)));
    cluster.close().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_halted_state_machine_takes_its_node_out_of_service() {
    logs();
    let mut cluster = Cluster::new(1);
    cluster.start(0).await;
    cluster.leader().await;
    let _ = cluster.group(0).propose(b"halt".to_vec()).await;
    let status = cluster.wait(0, "the fatal end", |s| s.fatal.is_some()).await;
    assert!(status.fatal.unwrap().contains("does not know"));
    assert_eq!(status.lead, None);
    cluster.close().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_port_in_use_is_reported_with_its_address() {
    let mut cluster = Cluster::new(1);
    let _taken = std::net::TcpListener::bind(&cluster.addrs[0]).unwrap();
    let settings = cluster.settings(0);
    let error = cluster.start_with(0, settings).await.unwrap_err();
    assert!(error.to_string().contains(&cluster.addrs[0]), "{error}");
}

#[tokio::test(flavor = "multi_thread")]
async fn without_password_and_certificates_only_loopback_is_accepted() {
    let mut cluster = Cluster::new(3);
    let mut settings = cluster.settings(0);
    settings.passwords.clear();
    settings.partners[0] = "192.0.2.7:2222".to_owned();
    let error = cluster.start_with(0, settings).await.unwrap_err();
    assert!(
        error
            .to_string()
            .contains("192.0.2.7:2222 is not a loopback address"),
        "{error}"
    );
}

/// A state machine that counts the calls of `apply`, and stores nothing.
struct Counter(Arc<AtomicUsize>);

impl Machine for Counter {
    fn apply(&mut self, _lead: Lead, _command: &[u8]) -> Result<Vec<u8>, Halt> {
        self.0.fetch_add(1, Ordering::Relaxed);
        Ok(Vec::new())
    }

    fn snapshot(&self) -> Vec<u8> {
        Vec::new()
    }

    fn restore(&mut self, _bytes: &[u8]) -> Result<(), Halt> {
        Ok(())
    }
}

/// A restarted daemon must be back before the lease expires, however old its cluster is.
#[tokio::test(flavor = "multi_thread")]
async fn a_start_replays_only_the_most_recent_entries() {
    let mut cluster = Cluster::with_long_timeouts(1);
    cluster.start(0).await;
    cluster.founded().await;
    for _ in 0..450 {
        cluster.group(0).propose(b"command".to_vec()).await.unwrap();
    }
    cluster.close().await;
    let settings = cluster.settings(0);
    let replayed = Arc::new(AtomicUsize::new(0));
    let machine = Box::new(Counter(replayed.clone()));
    let recovery = tokio::task::spawn_blocking(move || recover(&settings, machine, |_, state| Ok(state)));
    recovery.await.unwrap().unwrap();
    let replayed = replayed.load(Ordering::Relaxed);
    assert!((1..200).contains(&replayed), "{replayed} entries were replayed");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_that_missed_purged_entries_gets_a_snapshot() {
    logs();
    let mut cluster = Cluster::with_long_timeouts(3);
    for i in 0..3 {
        cluster.start(i).await;
    }
    let leader = cluster.founded().await;
    let late = (leader + 1) % 3;
    cluster.stop(late).await;
    // More entries than the snapshot interval plus those that stay in the log after a snapshot.
    let mut proposals = tokio::task::JoinSet::new();
    for n in 0..64u32 {
        let group = cluster.group(leader).clone();
        proposals.spawn(async move {
            for m in 0..25u32 {
                // A retry may commit the command twice, which is harmless here.
                let command = [n.to_le_bytes(), m.to_le_bytes()].concat();
                while group.propose(command.clone()).await.is_err() {}
            }
        });
    }
    while let Some(done) = proposals.join_next().await {
        done.unwrap();
    }
    cluster.start(late).await;
    cluster.catch_up().await;
    assert_eq!(cluster.applied(late), cluster.applied(leader));
    // A wiped node also starts from the snapshot, and a restarted one from its own.
    cluster.wipe(late).await;
    cluster.start(late).await;
    cluster.catch_up().await;
    assert_eq!(cluster.applied(late), cluster.applied(leader));
    let taken = std::fs::read_dir(cluster.data_dir(late).join("snapshots"))
        .unwrap()
        .count();
    assert!(taken > 0, "the whole log was sent instead of a snapshot");
    cluster.stop(late).await;
    cluster.start(late).await;
    cluster.catch_up().await;
    assert_eq!(cluster.applied(late), cluster.applied(leader));
    cluster.close().await;
}
