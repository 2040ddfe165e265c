//! Failure domains: five nodes at two data sites and a witness site, with a delay between the sites.

use super::faults::{Fault, FaultTarget};
use super::random::SeededRng;
use super::world::World;
use std::collections::BTreeMap;
use std::sync::Arc;

/// The site of each node; the last one is the witness.
pub const SITES: [&str; 5] = ["east", "east", "west", "west", "north"];

/// Gives the nodes their sites, which are this many milliseconds apart.
pub fn lay_out(world: &mut World, round_trip_ms: u64) {
    world.net.round_trip_ms = round_trip_ms;
    for (node, site) in world.nodes.iter_mut().zip(SITES) {
        Arc::make_mut(&mut node.config).site = Some(site.to_owned());
    }
}

/// What a node measures.
pub fn round_trips_ms(world: &World, n: usize) -> BTreeMap<u64, u64> {
    let answers = |other: &usize| {
        world.net.round_trip_ms > 0
            && *other != n
            && world.nodes[*other].daemon.is_some()
            && world.net.connects(n, *other)
    };
    (0..world.nodes.len())
        .filter(answers)
        .map(|other| {
            (
                world.nodes[other].raft_id(),
                world.net.distance_us(n, other) / 500,
            )
        })
        .collect()
}

/// A random site loses power, or its links to the other sites, for `ms`.
pub fn lose_site(at: u64, ms: u64, rng: &mut SeededRng) -> Vec<(u64, Fault)> {
    let site = SITES[rng.below(SITES.len())];
    let nodes = |there: bool| {
        (0..SITES.len())
            .filter(move |n| (SITES[*n] == site) == there)
            .map(FaultTarget::Node)
    };
    if rng.chance(50) {
        nodes(true).map(|node| (at, Fault::CrashNode(node, ms))).collect()
    } else {
        nodes(true)
            .flat_map(|node| nodes(false).map(move |other| (at, Fault::Cut(node, other, true, ms))))
            .collect()
    }
}

/// P13: an acknowledged commit is at another site, unless a weaker quorum is agreed, which strict mode never does.
pub fn check_commit(world: &mut World, n: usize, id: u64) {
    let node = &world.nodes[n];
    let is_remote = |other: usize| SITES[other] != SITES[n];
    let [quorum] = &node.state.sync.quorums[..] else {
        return;
    };
    if !node.settings.crosses_sites() || quorum.primary != node.name {
        return;
    }
    let is_weakened = quorum.count == 0
        || quorum
            .members
            .keys()
            .any(|name| !is_remote(super::node::place_of(name.as_str())));
    let has_it = |other: usize| {
        is_remote(other)
            && world.nodes[other]
                .pg
                .log
                .iter()
                .rev()
                .any(|record| record.id == id)
    };
    if (node.settings.synchronous_mode_strict || !is_weakened) && !(0..SITES.len()).any(has_it) {
        world.break_promise(format!("P13: {n} acknowledges {id}, which no other site has"));
    }
}
