//! The simulation tests: runs that must pass, and runs with a protection removed that must fail.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use crate::group::Group;
use crate::model::run::{Outcome, run, run_with};
use crate::model::world::Mutation;

/// Number of runs, unless `MODEL_SEEDS` is set.
const RUNS: u64 = 20;

fn number(name: &str) -> Option<u64> {
    std::env::var(name).ok()?.parse().ok()
}

fn describe(seed: u64, outcome: &Outcome, lines: usize) -> String {
    let from = outcome.trace.len().saturating_sub(lines);
    let why = outcome.broken.as_deref().unwrap_or("nothing is broken");
    format!("{}\nseed {seed}: {why}", outcome.trace[from..].join("\n"))
}

#[test]
fn no_committed_entry_is_lost_under_random_faults() {
    if let Some(seed) = number("MODEL_SEED") {
        println!("{}", describe(seed, &run(seed, Mutation::Nothing), usize::MAX));
        return;
    }
    let runs = number("MODEL_SEEDS").unwrap_or(RUNS);
    let workers = std::thread::available_parallelism().map_or(1, |n| n.get() as u64);
    let next = AtomicU64::new(0);
    let one_after_the_other = || -> Vec<Outcome> {
        let seeds =
            std::iter::repeat_with(|| next.fetch_add(1, Ordering::SeqCst)).take_while(|seed| *seed < runs);
        let play = |seed| {
            let outcome = run(seed, Mutation::Nothing);
            assert!(outcome.broken.is_none(), "{}", describe(seed, &outcome, 200));
            outcome
        };
        seeds.map(play).collect()
    };
    let outcomes: Vec<Outcome> = std::thread::scope(|scope| {
        let workers: Vec<_> = (0..workers).map(|_| scope.spawn(one_after_the_other)).collect();
        workers
            .into_iter()
            .flat_map(|worker| worker.join().unwrap())
            .collect()
    });
    let simulated: Duration = outcomes.iter().map(|outcome| outcome.lasted).sum();
    let slowest = outcomes.iter().map(|outcome| outcome.healed_in).max();
    let acknowledged: usize = outcomes.iter().map(|outcome| outcome.acknowledged).sum();
    let leaderships: usize = outcomes.iter().map(|outcome| outcome.leaderships).sum();
    println!(
        "{runs} runs, {simulated:?}: {acknowledged} acknowledged, {leaderships} leaderships, whole again within {slowest:?}"
    );
    assert!(
        leaderships as u64 > 2 * runs,
        "the faults moved nothing: {leaderships} leaderships"
    );
    assert!(
        acknowledged as u64 > 50 * runs,
        "hardly anything was agreed: {acknowledged}"
    );
}

#[test]
fn a_seed_replays_exactly() {
    for seed in [3, 4] {
        let first = run(seed, Mutation::Nothing);
        let second = run(seed, Mutation::Nothing);
        let parted = first.trace.iter().zip(&second.trace).position(|(a, b)| a != b);
        if let Some(line) = parted {
            panic!(
                "seed {seed} parts at line {line}: {:?} and {:?}",
                first.trace[line], second.trace[line]
            );
        }
        assert_eq!(first.trace.len(), second.trace.len());
    }
}

#[test]
fn a_leadership_is_confirmed_while_any_disks_are_stalled() {
    for stalled in 1..8 {
        let outcome = run_with(0, Mutation::Nothing, async |world| {
            (0..3).for_each(|site| world.start(site));
            assert!(world.whole(Duration::from_secs(6)).await);
            let leader = world.leader().unwrap();
            for site in (0..3).filter(|site| stalled >> site & 1 == 1) {
                world.stall(site, Duration::from_secs(10));
            }
            tokio::spawn(world.clone().client(leader));
            let node = world.living(leader).unwrap();
            let group = Group { node };
            for _ in 0..100 {
                tokio::time::sleep(Duration::from_millis(100)).await;
                let confirmed = group.confirm_by_heartbeat().await;
                assert!(
                    confirmed.is_ok(),
                    "disks {stalled:03b}, leader {leader}: {confirmed:?}"
                );
            }
        });
        assert!(outcome.broken.is_none(), "{}", describe(0, &outcome, 200));
    }
}

/// Returns the first seed with which the checker detects a removed protection.
fn noticed(mutation: Mutation, within: u64) -> u64 {
    let found = (0..within).find(|seed| run(*seed, mutation).broken.is_some());
    println!("{mutation:?}: {found:?}");
    found.unwrap_or_else(|| panic!("{mutation:?} was not noticed in {within} runs"))
}

#[test]
fn entries_that_are_acknowledged_before_they_are_durable_are_noticed() {
    noticed(Mutation::AnswersBeforeSync, 20);
}

#[test]
fn votes_that_are_given_before_they_are_durable_are_noticed() {
    noticed(Mutation::VoteNotSynced, 20);
}

#[test]
fn a_leader_that_does_not_ask_the_quorum_is_noticed() {
    noticed(Mutation::NotConfirmed, 20);
}
