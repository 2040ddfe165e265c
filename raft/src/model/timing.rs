//! Scripted simulations of the timing that this crate enforces where openraft would behave differently.

use std::sync::Arc;
use std::time::Duration;

use openraft::network::RPCOption;
use openraft::raft::AppendEntriesRequest;
use openraft::{RaftNetworkFactory, RaftNetworkV2};
use tokio::time::{Instant, sleep, timeout};

use crate::group::Group;
use crate::model::run::run_with;
use crate::model::world::{Mutation, World};
use crate::net::raft::Network;
use crate::observe;
use crate::store::log::LogStore;
use crate::types::metrics;

/// `Settings::leader_lease_ms` of the simulated nodes.
const LEASE: Duration = Duration::from_millis(550);

/// Runs a script on idle groups of three and of five voters. It receives the sites of the leader and of a follower.
fn with_group(script: impl AsyncFn(&Arc<World>, usize, usize)) {
    for seed in 0..4 {
        let outcome = run_with(seed, Mutation::Nothing, async |world| {
            (0..world.count()).for_each(|site| world.start(site));
            assert!(world.whole(Duration::from_secs(6)).await);
            sleep(2 * LEASE).await;
            let leader = world.leader().unwrap();
            script(world, leader, (leader + 1) % world.count()).await;
        });
        assert_eq!(outcome.broken, None, "seed {seed}");
    }
}

#[test]
fn restarted_followers_elect_a_leader_without_waiting_for_a_lease() {
    with_group(async |world, leader, _| {
        (0..world.count()).for_each(|site| world.crash(site));
        (0..world.count())
            .filter(|site| *site != leader)
            .for_each(|site| world.start(site));
        sleep(LEASE).await;
        assert!(world.leader().is_some());
    });
}

#[test]
fn a_restarted_follower_does_not_disturb_the_leader() {
    with_group(async |world, leader, follower| {
        let vote = |site| metrics(world.living(site).unwrap().raft.get().unwrap()).vote;
        let before = vote(leader);
        world.crash(follower);
        world.start(follower);
        sleep(4 * LEASE).await;
        assert_eq!([vote(leader), vote(follower)], [before; 2]);
    });
}

#[test]
fn a_takeover_does_not_wait_for_the_lease_of_the_leader() {
    with_group(async |world, leader, follower| {
        let node = world.living(follower).unwrap();
        let elected = timeout(
            LEASE / 4,
            Group { node }.take_over(world.id_of(leader), world.id_of(follower)),
        )
        .await;
        assert_eq!(elected, Ok(true));
    });
}

#[test]
fn a_voter_that_is_behind_leaves_the_takeover_to_another() {
    with_group(async |world, leader, behind| {
        let other = (behind + 1) % world.count();
        let take_over = async |site| {
            let node = world.living(site).unwrap();
            Group { node }
                .take_over(world.id_of(leader), world.id_of(behind))
                .await
        };
        let vote = |site| metrics(world.living(site).unwrap().raft.get().unwrap()).vote;
        let before = vote(leader);
        assert!(!take_over(other).await, "the preferred voter could win");
        world.conditions().cut[leader][behind] = true;
        assert!(world.propose(leader).await);
        sleep(LEASE / 10).await;
        assert!(!take_over(behind).await);
        assert_eq!([vote(leader), vote(behind)], [before; 2]);
        assert!(take_over(other).await);
    });
}

#[test]
fn openraft_starts_no_election_by_itself() {
    with_group(async |world, _, _| {
        let nodes = || (0..world.count()).map(|site| world.living(site).unwrap());
        let term = || {
            nodes()
                .map(|node| metrics(node.raft.get().unwrap()).current_term)
                .max()
        };
        let before = term();
        nodes().for_each(|node| node.abort_tasks());
        sleep(10 * LEASE).await;
        assert_eq!(term(), before);
    });
}

#[test]
fn heartbeats_do_not_wake_the_election_timer() {
    with_group(async |world, _, follower| {
        // This test takes the place of the timer.
        let node = world.living(follower).unwrap();
        node.abort_tasks();
        node.spawn(observe::observe(node.clone()));
        sleep(LEASE).await;
        assert!(timeout(LEASE, node.raft_changed.notified()).await.is_ok());
        assert!(timeout(LEASE, node.raft_changed.notified()).await.is_err());
    });
}

#[test]
fn a_heartbeat_is_abandoned_when_its_response_would_no_longer_count() {
    with_group(async |world, leader, follower| {
        let node = world.living(leader).unwrap();
        let known = metrics(node.raft.get().unwrap());
        let mut network = Network {
            pools: node.pools.clone(),
            log: LogStore::new(node.store().unwrap()),
            sequence: Arc::default(),
            append: 4 * LEASE,
            heartbeat: LEASE / 10,
        };
        let id = world.id_of(follower);
        let member = known.membership_config.get_node(&id).unwrap();
        let mut client = network.new_heartbeat_client(id, member).await;
        let request = AppendEntriesRequest {
            vote: known.vote,
            prev_log_id: None,
            entries: Vec::new(),
            leader_commit: None,
        };
        world.conditions().cut[leader][follower] = true;
        let began = Instant::now();
        assert!(
            client
                .append_entries(request, RPCOption::new(LEASE))
                .await
                .is_err()
        );
        assert_eq!(began.elapsed(), LEASE);
    });
}

#[test]
fn a_leader_without_a_quorum_continues_to_replicate() {
    with_group(async |world, leader, follower| {
        let followers = || (0..world.count()).filter(|site| *site != leader);
        followers().for_each(|site| world.crash(site));
        assert!(timeout(LEASE, world.propose(leader)).await.is_err());
        // The remaining majority includes the leader, whose log is the longest. So no other node can be elected.
        (0..world.count() / 2).for_each(|n| world.start((follower + n) % world.count()));
        sleep(LEASE).await;
        assert_eq!(world.leader(), Some(leader));
    });
}

#[test]
fn a_leader_that_receives_nothing_lets_the_others_elect() {
    with_group(async |world, leader, _| {
        (0..world.count()).for_each(|site| world.conditions().cut[site][leader] = true);
        tokio::spawn(world.clone().reader(leader));
        sleep(8 * LEASE).await;
        assert!(world.leader().is_some_and(|new| new != leader));
    });
}
