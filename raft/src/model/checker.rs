//! Checks Raft's guarantees after every event.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use tokio::time::Instant;

use crate::status::Lead;
use crate::wire::stored::{EntryBytes, LogIdBytes, PayloadBytes, VoteBytes};

type Leadership = (u64, u64);
type Place = (u64, u64, u64);

fn place(id: &LogIdBytes) -> Place {
    (id.term, id.node, id.index)
}

/// Records all events and the first violated guarantee.
pub(crate) struct Checker {
    begun: Instant,
    /// The events, one line each.
    pub(crate) trace: Vec<String>,
    /// The first violation.
    pub(crate) broken: Option<String>,
    /// The entry at each log position, and the position before it; equal on all nodes.
    known: BTreeMap<Place, (Option<Place>, PayloadBytes)>,
    /// Commands in the order of their application, with the leadership of each entry.
    pub(crate) agreed: Vec<(Lead, u64)>,
    applied: BTreeSet<u64>,
    /// Commands in the log of each leader when its leadership began.
    pub(crate) held: BTreeMap<Leadership, BTreeSet<u64>>,
    /// The last vote of each site.
    votes: BTreeMap<usize, Leadership>,
    pub(crate) acknowledged: BTreeMap<u64, usize>,
    refused: BTreeSet<u64>,
    /// Longest recovery after the last fault.
    pub(crate) healed_in: Option<Duration>,
}

impl Checker {
    pub(crate) fn new() -> Checker {
        Checker {
            begun: Instant::now(),
            trace: Vec::new(),
            broken: None,
            known: BTreeMap::new(),
            agreed: Vec::new(),
            applied: BTreeSet::new(),
            held: BTreeMap::new(),
            votes: BTreeMap::new(),
            acknowledged: BTreeMap::new(),
            refused: BTreeSet::new(),
            healed_in: None,
        }
    }

    pub(crate) fn note(&mut self, what: &str) {
        let at = self.begun.elapsed().as_millis();
        self.trace.push(format!("{at:>6} {what}"));
    }

    pub(crate) fn fail(&mut self, why: String) {
        self.note(&format!("BROKEN: {why}"));
        self.broken.get_or_insert(why);
    }

    /// Log matching: the same position has the same entry and the same predecessor on all nodes.
    pub(crate) fn appended(&mut self, site: usize, entry: EntryBytes, previous: Option<LogIdBytes>) {
        let at = place(&entry.id);
        self.note(&format!("node{site} appends {at:?}"));
        let previous = previous.as_ref().map(place);
        let new = (previous, entry.payload);
        let known = self.known.entry(at).or_insert_with(|| new.clone());
        let same_before = previous.is_none() || known.0.is_none() || known.0 == previous;
        if known.1 != new.1 || !same_before {
            let why = format!("log matching: at {at:?} node{site} has {new:?}, another node {known:?}");
            return self.fail(why);
        }
        known.0 = known.0.or(previous);
    }

    /// Election safety and leader completeness, checked when a leadership begins.
    pub(crate) fn begins_leading(&mut self, id: &LogIdBytes, held: Vec<u64>) {
        let leadership = (id.term, id.node);
        self.note(&format!("{leadership:?} begins to lead"));
        let held: BTreeSet<u64> = held.into_iter().collect();
        let earlier = self
            .agreed
            .iter()
            .filter(|(lead, _)| (lead.term, lead.node) < leadership);
        let missing = earlier
            .filter(|(_, command)| !held.contains(command))
            .map(|(_, c)| *c)
            .next();
        if let Some(command) = missing {
            self.fail(format!(
                "leader completeness: {leadership:?} leads without command {command}, which was applied"
            ));
        }
        if self.held.insert(leadership, held).is_some() {
            self.fail(format!("election safety: {leadership:?} began to lead twice"));
        }
    }

    /// A node's vote never goes back.
    pub(crate) fn voted(&mut self, site: usize, vote: &VoteBytes) {
        let new = (vote.term, vote.node);
        self.note(&format!("node{site} votes for {new:?}"));
        let before = self.votes.insert(site, new);
        if let Some(before) = before.filter(|before| *before > new) {
            self.fail(format!("node{site} votes for {new:?} after {before:?}"));
        }
    }

    pub(crate) fn starts(&mut self, site: usize, vote: Option<Leadership>) {
        self.note(&format!("node{site} starts"));
        if let Some(given) = self.votes.get(&site).filter(|given| vote < Some(**given)) {
            self.fail(format!(
                "node{site} starts with vote {vote:?} and had given {given:?}"
            ));
        }
    }

    /// The site lost its disk; its node returns under a new id.
    pub(crate) fn forgets(&mut self, site: usize) {
        self.note(&format!("node{site} loses its disk"));
        self.votes.remove(&site);
    }

    /// State machine safety: all nodes apply the same commands in the same order. Also checks leader completeness for
    /// later leaders.
    pub(crate) fn applied(&mut self, site: usize, position: usize, lead: Lead, command: u64) {
        self.note(&format!("node{site} applies {command} as number {position}"));
        let leadership = (lead.term, lead.node);
        match self.agreed.get(position) {
            Some(agreed) if *agreed == (lead, command) => {}
            Some(agreed) => {
                let why =
                    format!("node{site} applies {command} as number {position}, another node {agreed:?}");
                self.fail(why);
            }
            None => {
                if !self.applied.insert(command) {
                    self.fail(format!("command {command} is applied twice"));
                }
                let later = self.held.range((leadership.0, leadership.1 + 1)..);
                let lacking: Vec<Leadership> = later
                    .filter(|(_, held)| !held.contains(&command))
                    .map(|(r, _)| *r)
                    .collect();
                if let Some(later) = lacking.first() {
                    self.fail(format!(
                        "leader completeness: {later:?} led without {command} of {leadership:?}"
                    ));
                }
                self.agreed.push((lead, command));
            }
        }
    }

    /// A snapshot contains exactly the commands applied so far.
    pub(crate) fn restored(&mut self, site: usize, state: &[u64]) {
        self.note(&format!("node{site} restores {} commands", state.len()));
        let agreed = self.agreed.iter().map(|(_, command)| command);
        if state.len() > self.agreed.len() || !state.iter().eq(agreed.take(state.len())) {
            self.fail(format!("node{site} restores a state that no node had"));
        }
    }

    pub(crate) fn acknowledges(&mut self, command: u64, position: usize) {
        self.note(&format!("{command} is acknowledged as number {position}"));
        self.acknowledged.insert(command, position);
        if self.agreed.get(position).map(|(_, c)| *c) != Some(command) {
            self.fail(format!(
                "{command} was acknowledged as number {position} and is not there"
            ));
        }
    }

    /// The command was reported as not committed.
    pub(crate) fn refuses(&mut self, command: u64) {
        self.note(&format!("{command} is refused"));
        self.refused.insert(command);
    }

    /// A confirmed leader has applied every command that any node had applied when the confirmation was requested.
    pub(crate) fn confirmed(&mut self, site: usize, when_asked: usize, applied: usize) {
        self.note(&format!("node{site} is confirmed with {applied} commands"));
        if applied < when_asked {
            self.fail(format!(
                "node{site} was confirmed as leader with {applied} commands; {when_asked} had been applied before it was asked"
            ));
        }
    }

    /// Final check, after all nodes have caught up.
    pub(crate) fn at_the_end(&mut self) {
        if let Some(command) = self.refused.intersection(&self.applied).next() {
            let why = format!("{command} was refused as certainly not committed, and was applied");
            self.fail(why);
        }
    }
}
