//! Every change of the synchronous set, interrupted after every step, against a brute-force model of who can have
//! acknowledged commits.

use super::*;
use crate::cluster::{Act, Command, Epoch, Outcome, State, Vote, apply};
use crate::decide::script::Scenario;

const NAMES: [&str; 4] = ["p", "a", "b", "c"];

/// A set of copies, one bit each in the order of `NAMES`.
type Copies = u32;

fn quorum(count: u32, members: Copies) -> Quorum {
    let members = (1..4).filter(|bit| members >> bit & 1 == 1);
    Quorum {
        primary: "p".into(),
        copy: Some(Incarnation(1)),
        members: members.map(|bit| (NAMES[bit].into(), Incarnation(1))).collect(),
        count,
    }
}

fn all_quorums() -> Vec<Quorum> {
    let members = (0..8).map(|members| members << 1);
    members
        .flat_map(|members: Copies| (0..=members.count_ones() + 1).map(move |count| quorum(count, members)))
        .collect()
}

fn bit(name: &MemberName) -> usize {
    NAMES.iter().position(|known| *known == name.as_str()).unwrap()
}

/// Every set of copies that can have acknowledged a commit.
fn acknowledging(quorum: &Quorum) -> Vec<Copies> {
    let members: Copies = quorum.members.keys().map(|name| 1 << bit(name)).sum();
    (0..16)
        .filter(|set| set & 1 == 1 && (set & members).count_ones() >= quorum.count)
        .filter(|set| set & !(members | 1) == 0)
        .collect()
}

/// Whether every set that may elect a primary contains a copy of each of these sets.
fn sound(state: &State, holders: &[Copies]) -> bool {
    (0..16_u32)
        .filter(|received| state.sync.met_by(|name, _| received >> bit(name) & 1 == 1))
        .all(|received| holders.iter().all(|set| set & received != 0))
}

fn agree(state: &mut State, act: Act) {
    let vote = Vote { term: 1, node: 1 };
    let command = Command {
        expected: None,
        vote,
        rule: String::new(),
        reason: String::new(),
        write_pauses: Vec::new(),
        had_weak_commits: false,
        is_drill: false,
        at_ms: 0,
        act,
    };
    assert!(
        matches!(apply::apply(state, &command, vote), Outcome::Applied(_)),
        "{command:?}"
    );
}

/// A cluster whose only quorum is `old`.
fn settled(old: &Quorum) -> State {
    let mut state = Scenario::healthy_cluster(&NAMES).state;
    agree(
        &mut state,
        Act::AddQuorum {
            quorum: Some(old.clone()),
        },
    );
    let serial = state.sync.serial;
    agree(
        &mut state,
        Act::SettleQuorum {
            epoch: Epoch(1),
            serial,
        },
    );
    assert_eq!(state.sync.quorums, std::slice::from_ref(old));
    state
}

/// The order of steps; the wrong ones must fail.
#[derive(Clone, Copy, PartialEq)]
enum StepOrder {
    Right,
    NamesBeforeTheRecord,
    SettledWithoutProof,
}

/// Walks through one change and returns whether every interrupted prefix of it is sound.
fn walk(old: &Quorum, new: &Quorum, order: StepOrder) -> bool {
    let mut state = settled(old);
    let before = acknowledging(old);
    let either: Vec<Copies> = before.iter().copied().chain(acknowledging(new)).collect();
    if order == StepOrder::NamesBeforeTheRecord && !sound(&state, &either) {
        return false;
    }
    let nothing_yet = sound(&state, &before);
    agree(
        &mut state,
        Act::AddQuorum {
            quorum: Some(new.clone()),
        },
    );
    let recorded = sound(&state, &before);
    let renamed = sound(&state, &either);
    // The proof: a record written later, and so every commit acknowledged before it, is flushed by enough of the new
    // members.
    let proved: Vec<Copies> = either
        .iter()
        .flat_map(|had| acknowledging(new).into_iter().map(move |has| had | has))
        .collect();
    let proved = if order == StepOrder::SettledWithoutProof {
        either
    } else {
        proved
    };
    let kept = sound(&state, &proved);
    if !new.is_blocked() {
        let serial = state.sync.serial;
        agree(
            &mut state,
            Act::SettleQuorum {
                epoch: Epoch(1),
                serial,
            },
        );
    }
    nothing_yet && recorded && renamed && kept && sound(&state, &proved)
}

#[test]
fn every_interrupted_prefix_of_every_quorum_change_is_safe() {
    for old in all_quorums() {
        for new in all_quorums() {
            assert!(walk(&old, &new, StepOrder::Right), "{old:?} -> {new:?}");
        }
    }
}

#[test]
fn the_order_of_steps_matters() {
    for order in [StepOrder::NamesBeforeTheRecord, StepOrder::SettledWithoutProof] {
        let wrong = all_quorums()
            .iter()
            .flat_map(|old| all_quorums().into_iter().map(move |new| (old.clone(), new)))
            .filter(|(old, new)| !walk(old, new, order))
            .count();
        assert!(wrong > 0, "nothing goes wrong in another order");
    }
}

#[test]
fn enabling_synchronous_mode_starts_with_a_quorum_of_only_the_primary() {
    let mut state = Scenario::healthy_cluster(&NAMES).state;
    let new = quorum(1, 0b0110);
    agree(
        &mut state,
        Act::AddQuorum {
            quorum: Some(new.clone()),
        },
    );
    let alone = Quorum::only("p".into(), Some(Incarnation(1)));
    assert_eq!(state.sync.quorums, [alone, new]);
}

#[test]
fn synchronous_standby_names_is_formatted_for_postgresql() {
    let setting = |count, members, mode| names(&quorum(count, members), mode);
    assert_eq!(setting(1, 0b0110, SyncMode::Quorum), "ANY 1 (\"a\",\"b\")");
    assert_eq!(setting(1, 0b0010, SyncMode::Quorum), "ANY 1 (\"a\")");
    assert_eq!(setting(1, 0b0010, SyncMode::On), "\"a\"");
    assert_eq!(setting(2, 0b0110, SyncMode::On), "2 (\"a\",\"b\")");
    assert_eq!(setting(0, 0, SyncMode::On), "");
    assert_eq!(setting(1, 0, SyncMode::On), "\"(nobody)\"");
}

#[test]
fn strict_mode_without_standbys_uses_a_placeholder_name_known_to_monitoring() {
    let mut settings = Settings {
        synchronous_mode: SyncMode::On,
        ..Settings::default()
    };
    assert_eq!(written(&quorum(0, 0), &settings), "");
    settings.synchronous_mode_strict = true;
    let name = "__patroni_strict_sync_replica_placeholder__";
    assert_eq!(written(&quorum(0, 0), &settings), name);
    assert_eq!(written(&quorum(1, 0), &settings), name);
    settings.synchronous_mode = SyncMode::Quorum;
    assert_eq!(written(&quorum(0, 0), &settings), format!("ANY 1 ({name})"));
    assert!(
        is_agreed(name, &Sync::default(), &"p".into()),
        "it acknowledges nothing"
    );
}
