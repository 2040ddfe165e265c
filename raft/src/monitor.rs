//! Once a second: exchanges sequence numbers with the other members (`sequence`), which also measures the round trips,
//! and finds out what runs at the addresses of those that do not answer (`group_conflict`).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use tokio::task::JoinSet;
use tokio::time::timeout;

use crate::form;
use crate::group_conflict::{self, Finding};
use crate::net::pool::Exclusion;
use crate::node::Node;
use crate::recover;
use crate::status::Conflict;
use crate::store::machine::blocking;
use crate::types::{Raft, metrics};
use crate::wire::message::{Lane, Request, Response};

/// Pause between two rounds.
const INTERVAL: Duration = Duration::from_secs(1);
/// Deadline of a member's answer. Missing it costs a new connection, which a busy node can least afford.
const DEADLINE: Duration = Duration::from_secs(2);

/// From this round trip on, the connections that a candidate and a new leader need are kept open: opening one takes four round trips.
const DISTANT: Duration = Duration::from_millis(10);
const ELECTION_LANES: [Lane; 4] = [Lane::Append, Lane::Append, Lane::Heartbeat, Lane::Heartbeat];

/// Runs until the node is closed or has stopped taking part.
pub(crate) async fn monitor(node: Arc<Node>) {
    // The number of an isolated node must not advance: it would overtake what its peers remember.
    let mut was_checked = false;
    while node.place.fatal.get().is_none() {
        // A timeout is the normal case.
        let _ = timeout(INTERVAL, node.place.sequence.found_loss.notified()).await;
        let Some(raft) = node.raft.get() else { continue };
        let me = node.place.identity().id;
        let membership = metrics(raft).membership_config;
        let others = membership.nodes().filter(|(id, _)| **id != me);
        let others: BTreeMap<u64, String> = others.map(|(id, member)| (*id, member.addr.clone())).collect();
        if was_checked {
            advance(&node, others.keys().copied().collect()).await;
        }
        let answered = send_numbers(&node, &others).await;
        was_checked = !answered.is_empty();
        let unreachable = others.into_values().filter(|addr| !answered.contains(addr));
        survey(&node, raft, unreachable.collect()).await;
    }
}

async fn advance(node: &Node, members: BTreeSet<u64>) {
    let sequence = node.place.sequence.clone();
    if let Err(e) = blocking(move || sequence.advance(&members)).await
        && let Some(suppressed) = node.throttle.admit("sequence")
    {
        let dir = node.settings.data_dir.display();
        tracing::warn!(
            suppressed,
            "could not update the sequence file in {dir}, which detects a restored Raft directory: {e}"
        );
    }
}

/// Sends the sequence numbers to these members; returns the addresses of those that answered.
async fn send_numbers(node: &Node, members: &BTreeMap<u64, String>) -> BTreeSet<String> {
    let mut calls = JoinSet::new();
    let known = node.pools.round_trips().known();
    for (&id, addr) in members {
        let request = Request::Sequence(node.place.sequence.numbers_for(id));
        if known.get(&id) >= Some(&DISTANT) {
            for lane in ELECTION_LANES {
                let pool = node.pools.pool(addr, id, lane);
                let request = request.clone();
                tokio::spawn(async move { pool.call(&request, DEADLINE).await });
            }
        }
        // See `Group::is_refused_by`.
        node.pools.pool(addr, id, Lane::Survey).keep_open();
        let pool = node.pools.pool(addr, id, Lane::Message);
        calls.spawn(async move {
            match pool.timed_call(&request, DEADLINE).await {
                Ok((Response::Sequence, took)) => (id, Some(took)),
                _ => (id, None),
            }
        });
    }
    let mut round = BTreeMap::new();
    while let Some(sample) = calls.join_next().await {
        round.extend(sample);
    }
    node.pools.round_trips().record(&round);
    let answered = round.iter().filter(|(_, took)| took.is_some());
    answered.filter_map(|(id, _)| members.get(id).cloned()).collect()
}

/// Asks the nodes at these addresses which group they belong to, and acts on the answers.
async fn survey(node: &Arc<Node>, raft: &Raft, addrs: BTreeSet<String>) {
    let answers = form::ask(node, addrs).await;
    let membership = metrics(raft).membership_config;
    let voters = membership.voter_ids().filter_map(|id| membership.get_node(&id));
    let voters = voters.map(|member| member.addr.clone()).collect();
    let settings = &node.settings;
    let place = &node.place;
    let conflict = match group_conflict::detect(&settings.self_addr, &node.group_state(), &voters, &answers) {
        Some(Finding::Excluded(exclusion)) => return place.exclude(settings, &exclusion),
        Some(Finding::Conflict(conflict)) => Some(conflict),
        None => None,
    };
    let is_lost = |conflict: &Option<Conflict>| matches!(conflict, Some(Conflict::MajorityLost { .. }));
    let needs = is_lost(&conflict);
    let needed = is_lost(&place.conflict());
    if needs || needed {
        // Before the conflict is published: an operator may run the recovery at once.
        let dir = settings.data_dir.clone();
        match blocking(move || recover::offer(&dir, needs)).await {
            Ok(true) if needs => return place.exclude(settings, &Exclusion::Recovering),
            Ok(_) => {}
            Err(e) => {
                if let Some(suppressed) = node.throttle.admit("offer") {
                    tracing::warn!(
                        suppressed,
                        "could not make the Raft directory available for recovery: {e}"
                    );
                }
            }
        }
    }
    place.set_conflict(conflict);
}
