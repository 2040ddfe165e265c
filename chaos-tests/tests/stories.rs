//! The second simulator: three hundred seeds keep every promise, and one seed is one story.

use matriarch_chaos::stories::{self, Bend, Plot};

/// Seeds that every build runs; `make chaos-stories` runs ten thousand.
const SEEDS: u64 = 300;

#[test]
fn three_hundred_stories_keep_every_promise() {
    let mut commits = 0;
    let mut gates = 0;
    let (mut handovers, mut handed_over, mut pauses, mut given_up) = (0, 0, 0, 0);
    let (mut scheduled, mut taken_out) = (0, 0);
    for seed in 1..=SEEDS {
        let story = stories::run(seed, Bend::No, false);
        assert_eq!(
            story.broken, None,
            "seed {seed} ({}); target/debug/stories --seed {seed} tells it",
            story.told
        );
        commits += story.acknowledged;
        gates += story.gates;
        handovers += story.handovers;
        handed_over += story.handed_over;
        scheduled += story.scheduled;
        taken_out += story.taken_out;
        pauses += u64::from(story.paused);
        given_up += u64::from(story.given_up);
    }
    println!(
        "{commits} commits, {gates} gates, {handed_over} of {handovers} handovers, {pauses} stories with a pause, \
         {given_up} with a primary given up at any cost"
    );
    // Faults that hit nothing and clients that write nothing would keep every promise too.
    assert!(commits > 300 * SEEDS, "{commits} commits in {SEEDS} stories");
    assert!(gates > 2 * SEEDS, "{gates} gates opened in {SEEDS} stories");
    assert!(
        handed_over > SEEDS / 10,
        "{handed_over} of {handovers} handovers came about"
    );
    assert!(pauses > SEEDS / 10, "{pauses} stories had a pause");
    assert!(given_up > 0, "no operator has given a primary up");
    assert!(scheduled > SEEDS / 100, "{scheduled} scheduled switchovers began");
    assert!(taken_out >= SEEDS / 100, "{taken_out} members had left");
}

/// Each broke a promise once, in this plot or the one that it chooses: see "what was found" in README.md.
const MENDED: [(Option<Plot>, u64); 16] = [
    (Some(Plot::UpgradeMix), 2_166),
    (Some(Plot::UpgradeMix), 2_221),
    (Some(Plot::UpgradeMix), 2_631),
    (Some(Plot::UpgradeMix), 2_826),
    (None, 5_529),
    (None, 7_199),
    (None, 8_568),
    (None, 12_634),
    (None, 18_554),
    (None, 20_733),
    (None, 29_229),
    (None, 32_592),
    (None, 34_954),
    (None, 38_698),
    (Some(Plot::SwitchMix), 23_149),
    (Some(Plot::OrdersMix), 26),
];

#[test]
fn stories_that_broke_a_promise_keep_it() {
    for (plot, seed) in MENDED {
        let story = match plot {
            Some(plot) => stories::run_plot(seed, plot, false),
            None => stories::run(seed, Bend::No, false),
        };
        assert_eq!(story.broken, None, "seed {seed} ({})", story.told);
    }
}

#[test]
fn a_seed_tells_the_same_story_again() {
    for seed in [3, 77, 1_234] {
        let (first, second) = (
            stories::run(seed, Bend::No, false),
            stories::run(seed, Bend::No, false),
        );
        let facts = |story: &stories::Story| (story.events, story.simulated_us, story.acknowledged);
        assert_eq!(facts(&first), facts(&second), "seed {seed}");
    }
}

#[test]
fn major_upgrades_keep_every_promise() {
    for plot in [Plot::UpgradeStep, Plot::UpgradeMix] {
        let mut upgrades = 0;
        for seed in 1..=SEEDS / 3 {
            let story = stories::run_plot(seed, plot, false);
            assert_eq!(story.broken, None, "seed {seed} ({})", story.told);
            upgrades += story.upgrades;
        }
        assert!(upgrades > SEEDS / 6, "{plot:?}: {upgrades} changes of version");
    }
}
