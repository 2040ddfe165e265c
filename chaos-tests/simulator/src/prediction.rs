//! Compares the prediction of `matriarch status` with what follows the loss of a member.

use super::machine;
use super::world::World;
use matriarch_core::decide::tolerance::outage_without;
use std::collections::BTreeMap;

/// Lets the reports catch up with the recovery, and then the commits in flight end, microseconds.
const SETTLING: u64 = 1_000_000;

/// Turns one machine of a recovered cluster off for good. If its loss was predicted to be survived, commits must resume within `bound`.
pub fn check(world: &mut World, bound: u64) {
    world.run_until(world.now + SETTLING, |_| false);
    let lost = world.rng.below(world.nodes.len());
    if world.oracle.broken.is_some() || !is_survived(world, lost) {
        return;
    }
    world.log(|| format!("node {lost} is lost, which is predicted to be survived"));
    machine::crash(world, lost);
    world.run_until(world.now + SETTLING, |_| false);
    let before = world.oracle.acknowledged;
    world.run_until(world.now + bound, |world| world.oracle.acknowledged > before);
    if world.oracle.acknowledged == before && world.oracle.broken.is_none() {
        world.break_promise(format!(
            "the loss of node {lost} was predicted to be survived, but no commit followed"
        ));
    }
}

/// The prediction for a cluster whose three members report and vote.
fn is_survived(world: &World, lost: usize) -> bool {
    let state = world.agreed();
    let daemons = Vec::from_iter(world.nodes.iter().filter_map(|node| node.daemon.as_ref()));
    if daemons.len() < world.nodes.len()
        || state.members.len() < world.nodes.len()
        || state.switchover.is_some()
    {
        return false;
    }
    let reports = BTreeMap::from_iter(
        daemons
            .iter()
            .map(|daemon| (daemon.report.member(), &daemon.report)),
    );
    let settings = super::settings_of(&state.config);
    outage_without(&[daemons[lost].report.member()], state, &settings, &reports).is_none()
}
