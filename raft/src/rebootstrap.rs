//! Founding a new group after all stores of the old one were lost, on one node and at the operator's request.
//!
//! Nodes that remember a group only join one (`Settings::may_form`), so without any member of it they would wait
//! forever. The chosen node founds a group of its own; the others find a member and join it. A member of the old group
//! that returns later finds the new one in service and does not start (`group_conflict`).
//!
//! A node that still has a store could continue the old group. So every partner has to answer that it has none, except
//! those that the operator declares lost.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, PoisonError};

use crate::node::Node;
use crate::wire::message::FormationState;

/// The search for a group: what the operator sees of it, and the operator's decision.
#[derive(Default)]
pub(crate) struct Search {
    waiting: Mutex<Option<String>>,
    /// This node has to found a group.
    bootstrap_requested: AtomicBool,
}

impl Search {
    pub(crate) fn waiting(&self) -> Option<String> {
        self.waiting
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .clone()
    }

    /// Sets the reason; returns whether it changed.
    fn set_waiting(&self, why: Option<String>) -> bool {
        let mut waiting = self.waiting.lock().unwrap_or_else(PoisonError::into_inner);
        std::mem::replace(&mut *waiting, why.clone()) != why
    }

    pub(crate) fn is_bootstrap_requested(&self) -> bool {
        self.bootstrap_requested.load(Ordering::SeqCst)
    }
}

/// Publishes why this node is still looking for its group; `None` after it found one.
pub(crate) fn publish_waiting(node: &Node, answers: Option<&BTreeMap<String, FormationState>>) {
    publish(node, answers.map(|answers| reason(node, answers)));
}

/// Publishes why this node is waiting.
pub(crate) fn publish(node: &Node, why: Option<String>) {
    if node.search.set_waiting(why) {
        node.place.changed.notify_one();
    }
}

fn reason(node: &Node, answers: &BTreeMap<String, FormationState>) -> String {
    let unreachable = unreachable(node, answers, &[]);
    let remembers =
        !node.settings.may_form || answers.values().any(|it| matches!(it, FormationState::Joiner));
    match (remembers, unreachable.is_empty()) {
        (true, true) => "no node has a Raft directory for this cluster".to_owned(),
        (true, false) => format!(
            "waiting for a node that still has its Raft directory; {} cannot be reached",
            unreachable.join(" and ")
        ),
        (false, true) => "the nodes are about to form a Raft group".to_owned(),
        (false, false) => format!("{} cannot be reached", unreachable.join(" and ")),
    }
}

fn unreachable(node: &Node, answers: &BTreeMap<String, FormationState>, without: &[String]) -> Vec<String> {
    let host = |addr: &String| addr.rsplit_once(':').map(|(host, _)| host.to_owned());
    let declared_lost = |addr: &String| {
        without
            .iter()
            .any(|word| word == addr || Some(word) == host(addr).as_ref())
    };
    let others = node
        .founders
        .iter()
        .filter(|addr| **addr != node.settings.self_addr);
    let unreachable = others.filter(|addr| !answers.contains_key(*addr) && !declared_lost(addr));
    unreachable.cloned().collect()
}

/// Makes this node found a group, if no partner can have a store of an older one. Returns
/// false if a group exists or forms by itself, because founding another would create two.
pub(crate) fn found(
    node: &Node,
    answers: &BTreeMap<String, FormationState>,
    without: &[String],
) -> Result<bool, String> {
    let has_group =
        |it: &FormationState| matches!(it, FormationState::Member { .. } | FormationState::Formed { .. });
    let remembers =
        !node.settings.may_form || answers.values().any(|it| matches!(it, FormationState::Joiner));
    let is_majority = (answers.len() + 1) * 2 > node.founders.len();
    if answers.values().any(has_group) || (is_majority && !remembers) {
        return Ok(false);
    }
    let unreachable = unreachable(node, answers, without);
    if !unreachable.is_empty() {
        let options: String = unreachable
            .iter()
            .map(|addr| format!(" --without {addr}"))
            .collect();
        return Err(format!(
            "{} cannot be reached and may still have its Raft directory. Hint: start it, or specify{options} if it is permanently lost",
            unreachable.join(" and ")
        ));
    }
    node.search.bootstrap_requested.store(true, Ordering::SeqCst);
    Ok(true)
}
