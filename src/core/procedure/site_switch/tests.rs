//! Explores every order in which an operator can demote two clusters, and use or decline any token at either of them.

use super::{Permit, promote, token};
use crate::cluster::{Act, ClusterId, ClusterRole, SiteToken, State};
use crate::decide::random::apply_act;
use crate::decide::script::Scenario;
use std::collections::{BTreeSet, VecDeque};

const LAST_GENERATION: u64 = 5;

/// A cluster in this state whose leader has all WAL. Its timeline never changes, so only the generations tell tokens apart.
fn cluster(state: &State) -> Scenario {
    let mut scenario = Scenario::healthy_cluster(&["a"]);
    scenario.wall_ms = 0;
    scenario.apply_line("primacy: a epoch=2 standby timeline=1");
    scenario.apply_line("a: holding=2 up=replica received=0/5000200 replayed=0/5000200");
    scenario.state.handover = state.handover;
    scenario.state.remote_clusters = state.remote_clusters.clone();
    scenario
}

/// Everything that the cluster accepts now.
fn possible(own: &State, other: &State, tokens: &[SiteToken], may_consent: bool) -> Vec<Act> {
    let scenario = cluster(own);
    let view = scenario.view();
    let demotion = Act::LeadStandbyCluster {
        member: "a".into(),
        epoch: view.state.epoch.next(),
        end: None,
    };
    let permits = tokens
        .iter()
        .copied()
        .map(Permit::Token)
        .chain(may_consent.then_some(Permit::Lost(view.now)));
    let promotions = permits.filter_map(|permit| Some(promote(&view, permit, String::new()).ok()?.act));
    let issued = tokens
        .iter()
        .map(|given| token::decline(view.state, *given))
        .chain([token::issue(&view, other.handover.id)]);
    let poll = Act::RecordCluster(other.cluster_info(""));
    promotions
        .chain(issued.flatten().map(Act::IssueToken))
        .chain([demotion, poll])
        .collect()
}

/// Returns the states in which both clusters may have a primary.
fn explore(may_consent: bool) -> Vec<[State; 2]> {
    let first = [(1, ClusterRole::Primary), (2, ClusterRole::Standby)].map(|(id, role)| {
        let mut state = State::default();
        state.handover.id = ClusterId(id);
        state.handover.role = role;
        state
    });
    let last = if may_consent {
        LAST_GENERATION - 2
    } else {
        LAST_GENERATION
    };
    let mut queue = VecDeque::from([(first, Vec::new())]);
    let mut seen = BTreeSet::new();
    let mut split = Vec::new();
    while let Some((states, tokens)) = queue.pop_front() {
        let key = format!(
            "{:?}{tokens:?}",
            states
                .each_ref()
                .map(|state| (state.handover, &state.remote_clusters))
        );
        if states.iter().any(|state| state.handover.generation > last) || !seen.insert(key) {
            continue;
        }
        for at in 0..2 {
            for act in possible(&states[at], &states[1 - at], &tokens, may_consent) {
                let mut scenario = cluster(&states[at]);
                let mut states = states.clone();
                let mut tokens = tokens.clone();
                apply_act(&mut scenario, "test", act);
                tokens.extend(
                    scenario
                        .state
                        .handover
                        .token
                        .filter(|token| !tokens.contains(token)),
                );
                states[at] = scenario.state;
                queue.push_back((states, tokens));
            }
        }
        if states
            .iter()
            .all(|state| state.handover.role == ClusterRole::Primary)
        {
            split.push(states);
        }
    }
    assert!(seen.len() > 100, "only {} states were reached", seen.len());
    split
}

#[test]
fn tokens_never_promote_both_clusters() {
    assert_eq!(
        explore(false)
            .first()
            .map(|states| states.each_ref().map(|state| state.handover)),
        None
    );
}

#[test]
fn after_a_wrong_confirmation_exactly_one_cluster_yields() {
    let split = explore(true);
    assert!(!split.is_empty());
    for mut states in split {
        for at in 0..2 {
            let other = states[1 - at].cluster_info("");
            states[at].remote_clusters.insert(other.id, other);
        }
        assert_eq!(states.iter().filter_map(|state| state.successor(&[])).count(), 1);
    }
}
