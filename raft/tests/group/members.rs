//! Tests of changing members: a fourth and a fifth, one that is removed and admitted again, one without a peer port,
//! and a survivor that recovers alone.

use std::collections::BTreeMap;
use std::future::Future;
use std::pin::Pin;
use std::sync::{Arc, Mutex};

use crate::common::{Applied, Cluster, Recorder, Running, logs};
use matriarch_raft::{Group, Inbox, Peer, Settings, Status, recover};
use matriarch_watch::Latest;

/// The removed members: name and former id.
type Removed = Arc<Mutex<BTreeMap<String, u64>>>;

/// An inbox that refuses the removed members.
struct RefusingInbox(Removed);

impl Inbox for RefusingInbox {
    fn admits(&self, peer: &Peer) -> Result<(), String> {
        match self.0.lock().unwrap().get(&peer.name) {
            Some(id) if peer.id == 0 || peer.id == *id => Err(format!("{} was taken out", peer.name)),
            _ => Ok(()),
        }
    }

    fn handle(&self, from: Peer, message: Vec<u8>) -> Pin<Box<dyn Future<Output = Vec<u8>> + Send + '_>> {
        Box::pin(async move { [from.name.as_bytes(), b":", &message].concat() })
    }
}

/// Starts a member that knows only one partner.
async fn start(cluster: &mut Cluster, i: usize, partners: &[usize], removed: &Removed) {
    let partners = partners.iter().map(|j| cluster.addrs[*j].clone()).collect();
    let settings = Settings {
        partners,
        ..cluster.settings(i)
    };
    start_as(cluster, i, settings, removed).await;
}

async fn start_as(cluster: &mut Cluster, i: usize, settings: Settings, removed: &Removed) {
    let applied = Applied::default();
    let machine = Box::new(Recorder(applied.clone()));
    let group = Group::start(settings, machine, Arc::new(RefusingInbox(removed.clone())))
        .await
        .unwrap();
    let messages = tokio::sync::watch::channel(Vec::new()).1;
    cluster.running[i] = Some(Running {
        group,
        applied,
        messages,
    });
}

async fn three(n: usize, removed: &Removed) -> Cluster {
    logs();
    let mut cluster = Cluster::new(n);
    for (i, partners) in [(0, [1, 2]), (1, [0, 2]), (2, [0, 1])] {
        start(&mut cluster, i, &partners, removed).await;
    }
    cluster.founded().await;
    cluster
}

fn votes(status: &Status) -> bool {
    status.voters.iter().any(|voter| voter.id == status.id)
}

/// Waits for a leader without a membership change in progress; during one it may need a majority of the old voters.
async fn settled(cluster: &Cluster) -> usize {
    let leader = cluster.leader().await;
    cluster
        .wait(leader, "the end of the change", |s| !s.changing)
        .await;
    leader
}

#[tokio::test(flavor = "multi_thread")]
async fn a_fourth_node_is_a_learner_and_five_voters_survive_two_failures() {
    let removed = Removed::default();
    let mut cluster = three(5, &removed).await;
    start(&mut cluster, 3, &[0], &removed).await;
    cluster
        .wait(3, "its place among the learners", |s| {
            s.learners.iter().any(|l| l.id == s.id)
        })
        .await;
    assert_eq!(cluster.group(3).status().latest().voters.len(), 3);
    let leader = cluster.leader().await;
    cluster.group(leader).propose(b"four".to_vec()).await.unwrap();
    start(&mut cluster, 4, &[3], &removed).await;
    for i in 0..5 {
        cluster
            .wait(i, "five voters", |s| s.voters.len() == 5 && votes(s))
            .await;
    }
    cluster.close().await;
    // All members restart with their old configuration, in which the later members are not listed.
    for (i, partners) in [
        (0, vec![1, 2]),
        (1, vec![0, 2]),
        (2, vec![0, 1]),
        (3, vec![0]),
        (4, vec![3]),
    ] {
        start(&mut cluster, i, &partners, &removed).await;
    }
    let leader = settled(&cluster).await;
    cluster.stop(leader).await;
    let leader = cluster.leader().await;
    cluster.stop(leader).await;
    let leader = cluster.leader().await;
    cluster
        .group(leader)
        .propose(b"three of five".to_vec())
        .await
        .unwrap();
    cluster.catch_up().await;
    for i in cluster.alive() {
        assert_eq!(cluster.applied(i), [b"four".to_vec(), b"three of five".to_vec()]);
    }
    cluster.close().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_that_crashes_while_joining_does_not_block_the_group_and_joins_later() {
    let removed = Removed::default();
    let mut cluster = three(5, &removed).await;
    start(&mut cluster, 3, &[0], &removed).await;
    cluster
        .wait(3, "its place among the learners", |s| {
            s.learners.iter().any(|l| l.id == s.id)
        })
        .await;
    start(&mut cluster, 4, &[0], &removed).await;
    // Stops the leader that started the change to five voters, and a new member, at whatever stage the change is.
    let leader = cluster.leader().await;
    cluster.stop(4).await;
    cluster.stop(leader).await;
    let leader = cluster.leader().await;
    cluster.group(leader).propose(b"on".to_vec()).await.unwrap();
    for i in 0..5 {
        if cluster.running[i].is_none() {
            start(&mut cluster, i, &[(i + 1) % 3], &removed).await;
        }
    }
    for i in 0..5 {
        cluster
            .wait(i, "five voters", |s| s.voters.len() == 5 && votes(s))
            .await;
    }
    cluster.catch_up().await;
    assert_eq!(cluster.applied(4), [b"on".to_vec()]);
    cluster.close().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_removed_member_is_refused_until_it_is_added_again() {
    let removed = Removed::default();
    let mut cluster = three(3, &removed).await;
    let leader = cluster.leader().await;
    cluster.group(leader).propose(b"one".to_vec()).await.unwrap();
    let gone = (leader + 1) % 3;
    let old = cluster.id(gone).await;
    removed.lock().unwrap().insert(format!("node{gone}"), old);
    // Another membership change may be in progress, and the leader may change.
    let removal = async {
        loop {
            let leader = cluster.leader().await;
            if cluster.group(leader).remove(old).await.is_ok() {
                return leader;
            }
        }
    };
    let removal = tokio::time::timeout(crate::common::STEP, removal).await;
    let leader = removal.expect("the member is removed");
    cluster
        .wait(leader, "two voters", |s| {
            s.voters.len() == 2 && s.learners.is_empty()
        })
        .await;
    // It learns of its removal with its next request.
    let survivor = cluster.id(leader).await;
    let response = cluster
        .group(gone)
        .ask(survivor, b"hello".to_vec(), crate::common::STEP)
        .await;
    assert!(response.unwrap_err().to_string().contains("was taken out"));
    let status = cluster.wait(gone, "its end", |s| s.fatal.is_some()).await;
    assert_eq!(status.fatal.unwrap(), format!("node{gone} was taken out"));
    cluster.stop(gone).await;

    start(&mut cluster, gone, &[leader], &removed).await;
    let status = cluster.wait(gone, "the refusal", |s| s.expelled.is_some()).await;
    assert_eq!((status.joined, status.fatal), (false, None), "it goes on asking");
    removed.lock().unwrap().clear();
    let status = cluster.wait(gone, "its vote", |s| s.joined && votes(s)).await;
    assert_eq!(status.expelled, None);
    let id = status.id;
    assert_ne!(id, old, "an id is never used twice");
    cluster.catch_up().await;
    assert_eq!(cluster.applied(gone), [b"one".to_vec()]);
    cluster.close().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_without_a_peer_port_receives_entries_and_sends_direct_messages() {
    let removed = Removed::default();
    let mut cluster = three(4, &removed).await;
    let leader = cluster.leader().await;
    cluster.group(leader).propose(b"one".to_vec()).await.unwrap();
    let settings = Settings {
        self_addr: String::new(),
        partners: cluster.addrs[..3].to_vec(),
        ..cluster.settings(3)
    };
    start_as(&mut cluster, 3, settings, &removed).await;
    let status = cluster
        .wait(3, "the leader and its entries", |s| {
            s.leader.is_some() && s.applied > 0
        })
        .await;
    assert_eq!((status.voters.len(), status.joined), (3, true));
    assert_eq!(cluster.applied(3), [b"one".to_vec()]);
    let answer = cluster
        .group(3)
        .ask(status.leader.unwrap().id, b"hi".to_vec(), crate::common::STEP)
        .await;
    assert_eq!(answer.unwrap(), b"node3:hi");
    cluster.stop(leader).await;
    let leader = cluster.leader().await;
    cluster.group(leader).propose(b"two".to_vec()).await.unwrap();
    cluster
        .wait(3, "the second entry", |_| cluster.applied(3).len() == 2)
        .await;
    let id = cluster.id(3).await;
    removed.lock().unwrap().insert("node3".to_owned(), id);
    let status = cluster.wait(3, "the refusal", |s| s.expelled.is_some()).await;
    assert_eq!(status.fatal, None, "it goes on asking");
    removed.lock().unwrap().clear();
    cluster
        .wait(3, "its return under the same id", |s| {
            s.expelled.is_none() && s.id == id
        })
        .await;
    assert_eq!(
        cluster.group(leader).status().latest().voters.len(),
        3,
        "it has no vote"
    );
    cluster.close().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_recovered_survivor_runs_alone_and_refuses_the_old_majority() {
    let removed = Removed::default();
    let mut cluster = three(3, &removed).await;
    let leader = cluster.leader().await;
    cluster.group(leader).propose(b"one".to_vec()).await.unwrap();
    cluster.catch_up().await;
    cluster.close().await;
    let machine = Box::new(Recorder(Applied::default()));
    let recovered = recover(&cluster.settings(0), machine, |_, state| Ok(state)).unwrap();
    assert_eq!(recovered.given_up.len(), 2);

    start(&mut cluster, 0, &[1, 2], &removed).await;
    cluster.leader().await;
    cluster.group(0).propose(b"two".to_vec()).await.unwrap();
    assert_eq!(cluster.applied(0), [b"one".to_vec(), b"two".to_vec()]);
    for i in [1, 2] {
        start(&mut cluster, i, &[0, 3 - i], &removed).await;
    }
    for i in [1, 2] {
        let status = cluster.wait(i, "its end", |s| s.fatal.is_some()).await;
        let why = status.fatal.unwrap();
        assert!(
            why.contains("recovered without this node") && why.contains("mv "),
            "{why}"
        );
        assert_eq!(status.lead, None);
        cluster.wipe(i).await;
    }
    for i in [1, 2] {
        start(&mut cluster, i, &[0, 3 - i], &removed).await;
    }
    for i in 0..3 {
        cluster
            .wait(i, "three voters", |s| s.voters.len() == 3 && votes(s))
            .await;
    }
    cluster.catch_up().await;
    assert_eq!(cluster.applied(2), cluster.applied(0));
    // A recovered store can be restarted.
    cluster.stop(0).await;
    start(&mut cluster, 0, &[1, 2], &removed).await;
    cluster
        .wait(0, "its leader", |s| s.joined && s.leader.is_some())
        .await;
    cluster.close().await;
}
