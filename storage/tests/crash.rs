//! Crash tests: after each `kill -9` no acknowledged write is missing and the vote never goes back.
#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    clippy::indexing_slicing
)]

mod common;

use common::{Checker, Rng};

const HERDS: u64 = 4;
const KILLS_EACH: usize = 55;

#[test]
fn child() {
    common::child();
}

#[test]
fn acknowledged_writes_survive_kill_9() {
    let killers: Vec<_> = (0..HERDS)
        .map(|seed| std::thread::spawn(move || kill_again_and_again(seed)))
        .collect();
    let acknowledged: usize = killers.into_iter().map(|killer| killer.join().unwrap()).sum();
    let kills = HERDS as usize * KILLS_EACH;
    println!("{kills} kills, {acknowledged} acknowledgements checked");
    assert!(
        kills >= 200 && acknowledged > 50 * kills,
        "the kills must hit a writing child"
    );
}

fn kill_again_and_again(seed: u64) -> usize {
    let dir = tempfile::tempdir().unwrap();
    let mut rng = Rng(seed);
    let mut checker = Checker::default();
    for kill in 0..KILLS_EACH {
        let (mut child, mut lines) = common::spawn(dir.path(), true);
        // One in eight is killed before or while it opens the store.
        let enough = if rng.below(8) == 0 {
            0
        } else {
            1 + rng.below(300) as usize
        };
        let lines_before = checker.lines;
        while checker.lines - lines_before < enough {
            checker.record(&lines.next().expect("the child lives until it is killed"));
        }
        child.kill().unwrap();
        lines.for_each(|line| checker.record(&line));
        child.wait().unwrap();
        checker
            .verify(dir.path())
            .unwrap_or_else(|what| panic!("herd {seed}, kill {kill}: {what}"));
    }
    checker.lines
}
