//! The network: every directed link may be cut, or may lose, delay, duplicate and so reorder messages.

use super::domains::SITES;
use super::random::SeededRng;

/// The rates of loss, delay and duplication.
#[derive(Clone, Copy, Debug, Default)]
pub struct NetworkQuality {
    pub loss: u64,
    pub twice: u64,
    /// Chance of a delay of up to `slow_ms`.
    pub slow: u64,
    pub slow_ms: u64,
}

/// All links.
#[derive(Clone, Debug)]
pub struct Net {
    nodes: usize,
    cut: Vec<bool>,
    pub quality: NetworkQuality,
    /// Members that Raft's appends do not reach, while everything else does.
    pub raft_deaf: Vec<bool>,
    /// Raft's messages are exempt from loss and delay.
    pub raft_calm: bool,
    /// Standbys that no WAL reaches.
    pub starved: Vec<bool>,
    /// The node whose PostgreSQL no other can connect to.
    pub blocked: Option<usize>,
    /// Otherwise connections to that port can still be opened.
    pub blocks_small_packets: bool,
    /// Machines that take so long to accept a connection that they seem silent.
    pub mute: Vec<bool>,
    /// A cut that is never healed.
    pub for_ever: Option<(usize, usize)>,
    pub traps: PendingFaults,
    /// Between nodes at different sites.
    pub round_trip_ms: u64,
}

/// Faults that wait for a trigger.
#[derive(Clone, Copy, Debug, Default)]
pub struct PendingFaults {
    pub promise: bool,
    pub promotion: bool,
    pub promotion_cut: bool,
    pub epoch: bool,
    pub upgrade: Option<(super::upgrade::Step, super::upgrade::StepFault)>,
}

impl Net {
    pub fn new(nodes: usize) -> Self {
        Self {
            nodes,
            cut: vec![false; nodes * nodes],
            quality: NetworkQuality::default(),
            raft_deaf: vec![false; nodes],
            raft_calm: false,
            starved: vec![false; nodes],
            blocked: None,
            blocks_small_packets: true,
            mute: vec![false; nodes],
            for_ever: None,
            round_trip_ms: 0,
            traps: PendingFaults::default(),
        }
    }

    pub fn cut(&mut self, from: usize, to: usize, cut: bool) {
        self.cut[from * self.nodes + to] = cut && from != to;
    }

    pub fn isolate(&mut self, node: usize, cut: bool) {
        for other in 0..self.nodes {
            self.cut(node, other, cut);
            self.cut(other, node, cut);
        }
    }

    pub fn heal(&mut self) {
        self.cut.fill(false);
        self.raft_deaf.fill(false);
        self.starved.fill(false);
        self.blocked = None;
        self.mute.fill(false);
        self.traps = PendingFaults::default();
    }

    pub fn passes(&self, from: usize, to: usize) -> bool {
        !self.cut[from * self.nodes + to]
    }

    /// A connection needs both directions.
    pub fn connects(&self, a: usize, b: usize) -> bool {
        self.passes(a, b) && self.passes(b, a)
    }

    /// Whether WAL can be sent from one node to the other.
    pub fn feeds(&self, from: usize, to: usize) -> bool {
        self.passes(from, to) && !self.starved[to] && self.blocked != Some(from)
    }

    /// When a message arrives, microseconds from now: not at all, once or twice.
    pub fn travel(&self, from: usize, to: usize, raft: bool, rng: &mut SeededRng) -> Vec<u64> {
        if from == to {
            return vec![50];
        }
        if raft && self.raft_calm && self.passes(from, to) {
            return vec![rng.between(150, 800) + self.distance_us(from, to)];
        }
        if !self.passes(from, to) || rng.chance(self.quality.loss) {
            return Vec::new();
        }
        let copies = 1 + u64::from(rng.chance(self.quality.twice));
        (0..copies)
            .map(|_| self.latency(rng) + self.distance_us(from, to))
            .collect()
    }

    /// The constant delay in one direction.
    pub fn distance_us(&self, from: usize, to: usize) -> u64 {
        if SITES[from] == SITES[to] {
            0
        } else {
            500 * self.round_trip_ms
        }
    }

    pub fn latency(&self, rng: &mut SeededRng) -> u64 {
        let slow = if rng.chance(self.quality.slow) {
            self.quality.slow_ms
        } else {
            0
        };
        rng.between(150, 800) + if slow > 0 { rng.ms(0, slow) } else { 0 }
    }
}
