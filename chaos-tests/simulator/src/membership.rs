//! Removal and readmission of members, and the tag `nofailover`: the operators' requests, and the checks of their results.
//!
//! Raft's own membership is not modelled (`raft/src/model` has it): a removed member keeps its vote here, learns of its removal
//! from the log, and returns under another id with the data on its disk.

use super::events::Event;
use super::faults::Fault;
use super::mutation::Mutation;
use super::postgres::Proc;
use super::world::World;
use super::{operator, oracle};
use matriarch_core::cluster::{Act, State};

/// Interval at which an operator retries.
const RETRY_MS: u64 = 200;

pub fn tag(world: &mut World, n: usize, tagged: bool) {
    let is_reported = tagged && world.mutation != Mutation::TagUnheard;
    world.nodes[n].tag(is_reported);
    let since = &mut world.oracle.tagged_since[n];
    *since = tagged.then(|| since.unwrap_or(world.now));
    world.wake(n);
}

/// Requests a forced removal, which is refused for the primary.
pub fn remove_member(world: &mut World, n: usize) {
    let member = world.nodes[n].name.clone();
    operator::propose(world, |_, _, state| {
        let may = !state.is_removed(&member) && state.primacy.last()?.0 != &member;
        may.then_some(Act::RemoveMember { member })
    });
}

/// Requests the readmission until it is agreed; a member that is still being removed stays.
pub fn readmit(world: &mut World, n: usize) {
    let member = world.nodes[n].name.clone();
    let leaves = |act: &Act| matches!(act, Act::RemoveMember { member: of } if *of == member);
    if !world.agreed().is_removed(&member) && !operator::is_under_way(world, leaves) {
        return;
    }
    operator::propose(world, |_, _, state| {
        state.is_removed(&member).then_some(Act::Readmit { member })
    });
    world.soon(RETRY_MS, RETRY_MS + 1, Event::Fault(Fault::LetIn(n)));
}

/// A readmitted member joins under another Raft id.
pub fn rejoin_cluster(world: &mut World, n: usize, state: &State) {
    let node = &mut world.nodes[n];
    if state.is_removed(&node.name) || !state.is_retired(node.raft_id()) {
        return;
    }
    node.joined += 1;
    world.log(|| format!("{n}: joins anew"));
}

/// P3: a removed member is no longer listed and serves no stale rows.
pub fn check_left(world: &mut World) {
    let agreed = world.agreed().clone();
    for n in 0..world.nodes.len() {
        let node = &world.nodes[n];
        if !agreed.is_removed(&node.name) {
            continue;
        }
        world.oracle.removals += 1;
        if agreed.member(&node.name).is_some() || node.pg.proc != Proc::Down {
            let pg = node.pg.proc;
            let member = agreed.member(&node.name).is_some();
            world.break_promise(format!(
                "P3: {n} was taken out in calm, and is a member: {member}, its server: {pg:?}"
            ));
        }
    }
}

/// P5: a readmitted member follows the primary.
pub fn check_joined(world: &mut World) {
    let agreed = world.agreed().clone();
    let is_absent = |n: &usize| agreed.member(&world.nodes[*n].name).is_none();
    if let Some(n) = (0..world.nodes.len()).find(is_absent) {
        world.break_promise(format!("P5: {n} was let in in calm and is no member"));
    } else if !oracle::has_recovered(world, 0, true) {
        world.break_promise("P5: not everybody follows after a member was let in in calm".to_owned());
    }
}
