//! The guarantees, each checked at the event that could violate it.

use super::postgres::Proc;
use super::world::World;
use matriarch_core::cluster::{Command, Epoch, Outcome, Revision, State, SyncMode, Vote};
use std::collections::{BTreeMap, BTreeSet, HashSet};

/// The recorded history, and the first violated guarantee.
pub struct Oracle {
    pub broken: Option<String>,
    /// Records that were acknowledged to a client, or were readable at an open gate, and in which epoch.
    must_survive: BTreeMap<u64, Epoch>,
    /// Gates that opened: epoch, node, all of its WAL records.
    served: Vec<(Epoch, usize, HashSet<u64>)>,
    /// How each epoch began: the rule, and whether commits waited for standbys before it.
    epochs: BTreeMap<Epoch, (String, bool)>,
    /// Epochs for which an operator accepted data loss.
    lossy: BTreeSet<Epoch>,
    /// Since when a node has been tagged `nofailover`.
    pub tagged_since: Vec<Option<u64>>,
    /// A node and its postmaster, for a later comparison.
    pub marked: Option<(usize, u64)>,
    pub scheduled: u64,
    pub removals: u64,
    postmasters: BTreeMap<Epoch, (usize, u64)>,
    timelines: BTreeMap<u32, usize>,
    /// Since when a node has been unable to reach a majority.
    cut_since: Vec<Option<u64>>,
    /// Machines that were stalled: no time limit applies to their responses.
    pub was_stalled: Vec<bool>,
    longest_ttl_ms: u64,
    /// The newest revision, and whether commits waited for standbys in it.
    newest: (Revision, bool),
    pub acknowledged: u64,
    pub gate_answer_at: u64,
    pub gates: u64,
    pub switchovers: u64,
    /// A pause was agreed in this run.
    pub paused: bool,
    /// Since when every primary has had a deadline; `None` while a pause lasts.
    bounded_since: Option<u64>,
}

impl Oracle {
    pub fn new(nodes: usize) -> Self {
        Self {
            broken: None,
            must_survive: BTreeMap::new(),
            served: Vec::new(),
            epochs: BTreeMap::new(),
            lossy: BTreeSet::new(),
            tagged_since: vec![None; nodes],
            marked: None,
            scheduled: 0,
            removals: 0,
            postmasters: BTreeMap::new(),
            timelines: BTreeMap::new(),
            cut_since: vec![None; nodes],
            was_stalled: vec![false; nodes],
            longest_ttl_ms: 0,
            newest: (Revision(0), false),
            acknowledged: 0,
            gate_answer_at: 0,
            gates: 0,
            switchovers: 0,
            paused: false,
            bounded_since: Some(0),
        }
    }

    /// Epochs that began at an operator's request.
    pub fn handed_over(&self) -> u64 {
        let by_request =
            |(rule, _): &&(String, bool)| ["switchover", "manual-failover"].contains(&rule.as_str());
        self.epochs.values().filter(by_request).count() as u64
    }

    /// Whether a failover with accepted data loss took place.
    pub fn gives_up(&self) -> bool {
        !self.lossy.is_empty()
    }

    /// Records an operator's consent to the loss of earlier acknowledged commits.
    pub fn may_lose(&mut self, epoch: Epoch) {
        self.lossy.insert(epoch);
    }

    /// The records that clients know of.
    pub fn known(&self) -> Vec<u64> {
        self.must_survive.keys().copied().collect()
    }

    /// A loss that no reachable member can show: only these records must survive.
    pub fn excuse_all_but(&mut self, log: &[super::postgres::Record]) {
        let left: HashSet<u64> = log.iter().map(|record| record.id).collect();
        self.must_survive.retain(|id, _| left.contains(id));
    }

    /// A new Raft group begins with this state. It may reuse epochs and timeline IDs.
    pub fn start_over(&mut self, state: &State) {
        self.must_survive.values_mut().for_each(|epoch| *epoch = Epoch(0));
        self.served.clear();
        self.epochs.clear();
        self.lossy.clear();
        self.postmasters.clear();
        self.timelines.clear();
        self.newest = (Revision(0), false);
        self.learn(state);
    }

    pub fn learn(&mut self, state: &State) {
        self.longest_ttl_ms = self.longest_ttl_ms.max(state.ttl_ms);
        let rule = state
            .events
            .last()
            .map(|event| event.rule.clone())
            .unwrap_or_default();
        self.epochs.entry(state.epoch).or_insert((rule, self.newest.1));
        self.newest = self.newest.max((state.revision, state.sync.is_on()));
    }
}

/// P6: what was decided on another revision or under another vote changes nothing.
pub fn check_applied(
    world: &mut World,
    n: usize,
    command: &Command,
    vote: Vote,
    before: Revision,
    outcome: &Outcome,
) {
    let applied = matches!(outcome, Outcome::Applied(_));
    if applied && (command.vote != vote || command.expected.is_some_and(|expected| expected != before)) {
        world.break_promise(format!("P6: {n} applied a stale {:?}", command.act));
    }
}

/// In a pause a primary has no deadline.
pub fn note_pause(world: &mut World) {
    let unbounded = world.agreed().pause.is_unbounded();
    world.oracle.paused |= unbounded;
    world.oracle.bounded_since = match world.oracle.bounded_since {
        _ if unbounded => None,
        since => since.or(Some(world.now)),
    };
}

/// A server accepts writes from now on.
pub fn writable(world: &mut World, n: usize, epoch: Epoch) {
    let pm = world.nodes[n].pg.pm;
    let first = *world.oracle.postmasters.entry(epoch).or_insert((n, pm));
    if first != (n, pm) {
        world.break_promise(format!(
            "P6: epoch {epoch} has a second postmaster, at {n}, after {first:?}"
        ));
    }
    check_alone(world, n, epoch);
    check_no_stale_reads(world, n, epoch);
}

/// P1: unless `fence_after` is set, no former primary answers reads. Nothing limits a machine that is stalled.
fn check_no_stale_reads(world: &mut World, n: usize, epoch: Epoch) {
    let answers =
        |m: &usize| *m != n && world.nodes[*m].pg.proc == Proc::Primary && !world.oracle.was_stalled[*m];
    let is_excused = world.oracle.paused || super::settings_of(&world.agreed().config).fence_after_ms > 0;
    // This server is the former primary itself: its start was stalled, and ends before its guard runs again.
    let is_late = world.oracle.was_stalled[n] && epoch < world.agreed().epoch;
    if let Some(other) = (0..world.nodes.len()).find(answers)
        && !is_excused
        && !is_late
    {
        world.break_promise(format!(
            "P1: {n} accepts writes in epoch {epoch} while {other} still answers reads"
        ));
    }
}

fn check_alone(world: &mut World, n: usize, epoch: Epoch) {
    if world.mode != SyncMode::Off {
        return;
    }
    let other = (0..world.nodes.len()).find(|m| *m != n && world.nodes[*m].pg.proc == Proc::Primary);
    if let Some(other) = other {
        let of = world.nodes[other].pg.epoch;
        world.break_promise(format!(
            "P1: {n} accepts writes in epoch {epoch} while {other} does in epoch {of:?}"
        ));
    }
}

/// A commit is acknowledged to a client.
pub fn acknowledged(world: &mut World, n: usize, id: u64, epoch: Epoch) {
    world.oracle.acknowledged += 1;
    super::domains::check_commit(world, n, id);
    check_alone(world, n, epoch);
    let allowed = world.oracle.longest_ttl_ms * 1_006 + 5_000;
    let bounded = world.oracle.bounded_since;
    let since = world.oracle.cut_since[n].and_then(|since| Some(since.max(bounded?)));
    if let Some(since) = since.filter(|since| world.now > since + allowed)
        && !world.oracle.was_stalled[n]
    {
        let ms = (world.now - since) / 1_000;
        world.break_promise(format!("P4: {n} acknowledges {ms} ms after it lost the majority"));
    }
    let later = world.oracle.served.iter().find(|(of, _, log)| {
        // No time limit applies to a stalled machine, and no promise was requested.
        let excused = world.oracle.lossy.contains(of) && world.oracle.was_stalled[n];
        *of > epoch && !log.contains(&id) && !excused
    });
    if let Some((of, by, _)) = later {
        let of = *of;
        let by = *by;
        world.break_promise(format!(
            "P1/P2: {n} acknowledges {id} of epoch {epoch}, which {by}, serving in epoch {of}, does not have"
        ));
    }
    world.oracle.must_survive.entry(id).or_insert(epoch);
}

/// A gate opens for clients.
pub fn gate_opens(world: &mut World, n: usize, epoch: Epoch) {
    world.oracle.gates += 1;
    world.log(|| format!("{n}: gate opens in epoch {epoch}"));
    let log: HashSet<u64> = world.nodes[n].pg.log.iter().map(|record| record.id).collect();
    let rule = world
        .oracle
        .epochs
        .get(&epoch)
        .map(|(rule, _)| rule.clone())
        .unwrap_or_default();
    // Without synchronous standbys, a failover after lease expiry may lose WAL that no standby had received. So may an earlier
    // one whose gate never opened.
    let last = world.oracle.served.last().map_or(Epoch(0), |(of, ..)| *of);
    let may_lose = world
        .oracle
        .epochs
        .range(last.next()..=epoch.max(last.next()))
        .any(|(of, (rule, sync))| {
            let unproved = [
                "promote-after-lease",
                "promote-best-standby",
                "long-ago",
                "manual-failover",
            ];
            // A standby cluster is synchronous from its first commit on.
            let sync = *sync || world.site.is_some() && world.mode != SyncMode::Off;
            !sync && unproved.contains(&rule.as_str()) || world.oracle.lossy.contains(of)
        });
    let demoted = world.site.as_ref().filter(|site| site.token().is_some());
    let lacks = demoted.is_some_and(|site| site.pg.log.iter().any(|record| !log.contains(&record.id)));
    if lacks && !world.oracle.gives_up() {
        world.break_promise(format!(
            "P2: {n} serves in epoch {epoch} ({rule}) without all WAL of the demoted site"
        ));
    }
    // An old primary that wakes up may open its gate until its lease ends: it lacks what came later.
    let known = world.oracle.must_survive.iter().filter(|(_, of)| **of <= epoch);
    let lost: Vec<u64> = known.map(|(id, _)| *id).filter(|id| !log.contains(id)).collect();
    // A standby cluster discards WAL on this claim.
    let state = &world.nodes[n].state;
    let vouched = if state.epoch == epoch {
        state.lossless_since
    } else {
        None
    };
    let is_vouched = |record: &&super::postgres::Record| {
        lost.contains(&record.id)
            && vouched
                .is_some_and(|since| (since.0..world.nodes[n].pg.timeline().0).contains(&record.timeline))
    };
    if let Some(record) = world.nodes.iter().flat_map(|node| &node.pg.log).find(is_vouched) {
        world.break_promise(format!(
            "P2: {n} publishes that no commit was lost since timeline {vouched:?}, but lacks {}",
            record.id
        ));
    }
    if may_lose {
        world.oracle.must_survive.retain(|id, _| log.contains(id));
    } else if !lost.is_empty() {
        world.break_promise(format!(
            "P2: {n} serves in epoch {epoch} ({rule}) without {} records that clients know of, e.g. {:?}",
            lost.len(),
            lost.iter().min()
        ));
    }
    if world.nodes[n].state.sync.is_on() {
        let base = world.nodes[n].pg.base;
        for record in &world.nodes[n].pg.log[..base] {
            world.oracle.must_survive.entry(record.id).or_insert(epoch);
        }
    }
    world.oracle.served.push((epoch, n, log));
}

/// One writer for each timeline.
pub fn timeline_begins(world: &mut World, n: usize, timeline: u32, epoch: Epoch) {
    if let Some(first) = world.oracle.timelines.insert(timeline, n) {
        world.break_promise(format!(
            "P6: timeline {timeline} begins a second time, at {n} in epoch {epoch}, after {first}"
        ));
    }
}

/// Records which nodes can reach a majority now.
pub fn note_reach(world: &mut World) {
    let count = world.nodes.len();
    let alive = |n: usize| world.nodes[n].daemon.is_some();
    let leads = |l: usize| {
        let with = (0..count)
            .filter(|v| alive(*v) && world.net.connects(l, *v))
            .count();
        alive(l) && with > count / 2
    };
    let could: Vec<bool> = (0..count).map(leads).collect();
    let reaches = |n: usize| alive(n) && (0..count).any(|l| could[l] && world.net.connects(n, l));
    let reached: Vec<bool> = (0..count).map(reaches).collect();
    for (since, reached) in world.oracle.cut_since.iter_mut().zip(reached) {
        *since = if reached {
            None
        } else {
            Some(since.unwrap_or(world.now))
        };
    }
}

/// Whether the cluster serves again as it should after everything was healed.
pub fn has_recovered(world: &World, healed_at: u64, is_fully_healed: bool) -> bool {
    let served = world.oracle.gate_answer_at > healed_at + 1_500_000
        && world.oracle.gate_answer_at + 1_000_000 > world.now;
    let Some(primary) = (0..world.nodes.len()).find(|n| world.nodes[*n].gate.is_some()) else {
        return false;
    };
    let follows = |n: usize| {
        let stream = world.nodes[n].pg.receiver.and_then(|id| world.streams.get(&id));
        stream.is_some_and(|stream| stream.from == primary)
    };
    served
        && (!is_fully_healed
            || (0..world.nodes.len()).all(|n| n == primary || world.nodes[n].witness || follows(n)))
}
