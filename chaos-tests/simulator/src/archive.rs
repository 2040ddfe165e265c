//! The WAL archive: PostgreSQL's archiver, outages, restore drills, and a plain restore as the checker.
//!
//! The daemon's part is the real [`ArchiveKeeper`]. `archive_command` refuses a file that exists, and a server removes all WAL that it
//! is not told to retain.

use super::daemon::SYSTEM;
use super::mutation::Mutation;
use super::postgres::{FIRST, Pg, Proc};
use super::random::SeededRng;
use super::world::World;
use matriarch_core::cluster::{ArchiveReport, Incarnation, Lsn, Timeline, WalFile};
use matriarch_core::decide::archive::{ArchiveKeeper, Lookup, Server, Store};
use std::collections::BTreeMap;
use std::convert::Infallible;
use std::future::ready;
use std::ops::Range;
use std::task::{Context, Waker};

/// Bytes in a segment: the clients fill about one in a second.
const SEGMENT: u64 = 256 << 10;
/// Interval between two rounds of a node, microseconds, and how many files its archiver handles in one.
const ROUND: (u64, usize) = (400_000, 3);
/// Time that a healed cluster has to complete the archive, microseconds. A switchover for a timeline collision that the faults have
/// canceled is repeated only after a minute.
const BOUND: u64 = 90_000_000;
/// The contents of a drill's history file.
const FOREIGN: u64 = 1;

/// The archive, and each node's share in it. Contents are checksums.
#[derive(Default)]
pub struct Archive {
    files: BTreeMap<WalFile, u64>,
    /// When it cannot be reached.
    outage: Range<u64>,
    /// When a restored copy archives its own timeline.
    drill_at: Option<u64>,
    /// Empty in a run without an archive.
    nodes: Vec<Local>,
}

#[derive(Default)]
struct Local {
    keeper: ArchiveKeeper,
    /// The run of the daemon that `keeper` belongs to, and when its next round is due.
    run: (u64, u64),
    copy: Option<Incarnation>,
    /// Where the WAL of this copy began, and where it begins now.
    cloned_at: u64,
    retained: u64,
    /// The timeline that it writes or last wrote, and the start of its next segment.
    writing: (Timeline, u64),
    queue: BTreeMap<WalFile, u64>,
    is_held: bool,
    archived: u64,
    failure: Option<(WalFile, u64)>,
}

impl Archive {
    /// An archive with an outage, and with `drills` perhaps a restore drill. It has its own random number generator, so it does
    /// not affect other faults.
    pub fn new(world: &World, seed: u64, drills: bool) -> Self {
        let mut rng = SeededRng::new(!seed);
        let from = rng.ms(0, 12_000);
        let local = |node: &super::node::Node| Local {
            copy: node.ledger.incarnation,
            writing: (Timeline(1), FIRST),
            ..Local::default()
        };
        Self {
            files: BTreeMap::new(),
            outage: from..from + rng.ms(0, 12_000),
            drill_at: (drills && rng.chance(25)).then(|| rng.ms(0, 15_000)),
            nodes: world.nodes.iter().map(local).collect(),
        }
    }

    /// What node `n` reports.
    pub fn report(&self, n: usize) -> Option<ArchiveReport> {
        self.nodes.get(n).map(|local| local.keeper.report())
    }

    /// The timeline that a restore considers the latest.
    fn latest(&self) -> Timeline {
        let mut latest = Timeline(1);
        while self.files.contains_key(&WalFile::History(latest.next())) {
            latest = latest.next();
        }
        latest
    }
}

fn floor(lsn: u64) -> u64 {
    lsn - lsn % SEGMENT
}

fn ancestors(pg: &Pg) -> Vec<(Timeline, Lsn)> {
    let parents = std::iter::successors(pg.histories.get(&pg.timeline().0), |(parent, _)| {
        pg.histories.get(parent)
    });
    let mut all: Vec<_> = parents
        .map(|(parent, end)| (Timeline(*parent), Lsn(*end)))
        .collect();
    all.reverse();
    all
}

/// The contents of a file in this server's history; zero for the history file of a skipped timeline.
fn contents(pg: &Pg, file: &WalFile) -> u64 {
    let mix = |sum: u64, next: u64| (sum ^ next).wrapping_mul(0x100_0000_01b3);
    match file {
        WalFile::History(timeline) => pg
            .histories
            .get(&timeline.0)
            .map_or(0, |(parent, end)| mix(u64::from(*parent), *end)),
        WalFile::Segment(_, Lsn(at)) => {
            let [from, to] = [*at, at + SEGMENT].map(|at| pg.log.partition_point(|record| record.end <= at));
            pg.log[from..to].iter().fold(7, |sum, record| mix(sum, record.id))
        }
        WalFile::Other(..) => 0,
    }
}

/// One round of node `n`: its archiver, then its daemon.
pub fn round(world: &mut World, n: usize, run: u64) {
    let now = world.now;
    let node = &world.nodes[n];
    let Some(local) = world.archive.nodes.get_mut(n).filter(|local| local.run.1 <= now) else {
        return;
    };
    if std::mem::replace(&mut local.run, (run, now + ROUND.0)).0 != run {
        local.keeper = ArchiveKeeper::new(local.keeper.report());
    }
    if !matches!(node.pg.proc, Proc::Primary | Proc::Standby) || node.pg.system.0 != SYSTEM {
        return;
    }
    let position = node.pg.lsn(node.pg.flushed);
    if std::mem::replace(&mut local.copy, node.ledger.incarnation) != node.ledger.incarnation {
        local.cloned_at = floor(position.0);
        local.retained = floor(position.0);
        local.queue.clear();
    }
    if world.archive.drill_at.take_if(|at| *at <= now).is_some() {
        let history = WalFile::History(world.archive.latest().next());
        world.log(|| format!("a restore drill archives {history:?}"));
        world.archive.files.insert(history, FOREIGN);
    }
    if world.nodes[n].pg.proc == Proc::Primary {
        run_archiver(world, n);
    }
    keep(world, n, position);
}

fn run_archiver(world: &mut World, n: usize) {
    let pg = &world.nodes[n].pg;
    let archive = &mut world.archive;
    let local = &mut archive.nodes[n];
    let timeline = pg.timeline();
    if local.writing.0 != timeline {
        let fork = pg.fork(timeline).map_or(FIRST, |fork| fork.switch.0);
        local.writing = (timeline, floor(fork));
        local.is_held = true;
        let history = WalFile::History(timeline);
        local.queue.insert(history.clone(), contents(pg, &history));
    }
    while local.writing.1 < floor(pg.lsn(pg.flushed).0) {
        let file = WalFile::Segment(timeline, Lsn(local.writing.1));
        local.queue.insert(file.clone(), contents(pg, &file));
        local.writing.1 += SEGMENT;
    }
    for _ in 0..ROUND.1 {
        if local.is_held {
            return;
        }
        let Some(next) = local.queue.first_entry() else {
            return;
        };
        if archive.outage.contains(&world.now) || archive.files.contains_key(next.key()) {
            let failures = local.failure.as_ref().map_or(0, |(_, count)| *count);
            local.failure = Some((next.key().clone(), failures + 1));
            return;
        }
        let (file, contents) = next.remove_entry();
        archive.files.insert(file, contents);
        local.archived += 1;
    }
}

/// The daemon's round, as in `src/node/archive.rs`.
fn keep(world: &mut World, n: usize, position: Lsn) {
    let node = &world.nodes[n];
    let now = world.moment(n);
    let local = &mut world.archive.nodes[n];
    let state = node.state.clone();
    let server = Server {
        timeline: node.pg.timeline(),
        ancestors: ancestors(&node.pg),
        segment: SEGMENT,
        position,
        oldest: Lsn(local.retained.max(FIRST)),
        restores: true,
        is_held: local.is_held,
        queue: local.queue.keys().cloned().collect(),
        archived: local.archived,
        failure: local.failure.clone(),
        ..Server::default()
    };
    let mut keeper = std::mem::take(&mut local.keeper);
    let digest = node.daemon.iter().flat_map(|daemon| daemon.answer.digest.iter());
    keeper.receive(SYSTEM, digest.filter_map(|aged| aged.report.archive));
    let from = match world.mutation {
        Mutation::ArchiveUnretained => floor(position.0),
        _ => keeper.retain_from(&server, u64::MAX).0.min(floor(position.0)),
    };
    local.retained = local.retained.max(from);
    let is_holder = state
        .primacy
        .held()
        .is_some_and(|(holder, _)| *holder == node.name);
    if node.pg.proc == Proc::Standby {
        keeper.follow(false);
    } else if is_holder && state.is_confirmed() && state.timeline() == Some(server.timeline) {
        let mut store = Access { world, n };
        let work = async {
            let promoted = !state.timelines.is_empty();
            keeper.complete(&mut store, server.clone(), promoted, now).await?;
            keeper.survey(&mut store, &server, now).await
        };
        let done = std::pin::pin!(work).poll(&mut Context::from_waker(Waker::noop()));
        assert!(done.is_ready(), "the model never waits");
    }
    world.archive.nodes[n].keeper = keeper;
}

/// Node `n`'s access to the archive.
struct Access<'a> {
    world: &'a mut World,
    n: usize,
}

impl Access<'_> {
    /// Whether this node or one of its standbys has the file.
    fn is_available(&self, file: &WalFile) -> bool {
        let WalFile::Segment(_, Lsn(at)) = file else {
            return true;
        };
        let world = &*self.world;
        let n = self.n;
        world.nodes.iter().zip(&world.archive.nodes).any(|(node, local)| {
            let streams = node.pg.receiver.is_some() && node.pg.timeline() == world.nodes[n].pg.timeline();
            (node.me == n || streams) && local.retained <= *at && node.pg.end().lsn.0 >= at + SEGMENT
        })
    }
}

impl Store for Access<'_> {
    type Error = Infallible;

    fn look_up(&mut self, file: &WalFile) -> impl Future<Output = Result<Lookup, Infallible>> + Send {
        let archive = &self.world.archive;
        let queued = archive.nodes[self.n].queue.get(file).copied();
        let own = queued.unwrap_or_else(|| contents(&self.world.nodes[self.n].pg, file));
        ready(Ok(match archive.files.get(file) {
            _ if archive.outage.contains(&self.world.now) => Lookup::NotFound,
            None => Lookup::NotFound,
            Some(theirs) if *theirs == own => Lookup::Found,
            Some(_) => Lookup::Different,
        }))
    }

    fn enqueue(&mut self, file: &WalFile) -> impl Future<Output = Result<bool, Infallible>> + Send {
        let contents = contents(&self.world.nodes[self.n].pg, file);
        let is_available = self.is_available(file);
        let is_left_out = match self.world.mutation {
            Mutation::ArchiveNotInherited => matches!(file, WalFile::Segment(..)),
            Mutation::ArchiveWithoutHistories => matches!(file, WalFile::History(_)),
            _ => false,
        };
        if is_available && !is_left_out {
            self.world.archive.nodes[self.n]
                .queue
                .insert(file.clone(), contents);
        }
        ready(Ok(is_available))
    }

    fn dequeue(&mut self, file: &WalFile) -> impl Future<Output = Result<(), Infallible>> + Send {
        self.world.archive.nodes[self.n].queue.remove(file);
        ready(Ok(()))
    }

    fn hold(&mut self, on: bool) -> impl Future<Output = Result<(), Infallible>> + Send {
        self.world.archive.nodes[self.n].is_held = on;
        ready(Ok(()))
    }
}

/// Why a plain restore of the first backup does not reach `target` in the primary's WAL. A gap is excused if it is reported, and
/// every copy of the data was made after it.
fn shortfall(world: &World, target: u64) -> Option<String> {
    let archive = &world.archive;
    let Some(primary) = world.nodes.iter().find(|node| node.gate.is_some()) else {
        return Some("there is no primary".to_owned());
    };
    let pg = &primary.pg;
    let history = WalFile::History(primary.pg.timeline());
    let is_archived = |file: &WalFile| archive.files.get(file) == Some(&contents(pg, file));
    if pg.timeline() > Timeline(1) && (archive.latest() < pg.timeline() || !is_archived(&history)) {
        return Some(format!("it does not find timeline {}", pg.timeline()));
    }
    let forks = ancestors(pg);
    let mut starts = (FIRST / SEGMENT..target / SEGMENT)
        .map(|number| number * SEGMENT)
        .rev();
    let missing = starts.find(|at| {
        let older = forks
            .iter()
            .rev()
            .take_while(|(_, end)| floor(end.0) > *at)
            .last();
        !is_archived(&WalFile::Segment(
            older.map_or(pg.timeline(), |(of, _)| *of),
            Lsn(*at),
        ))
    })?;
    let mut copies = world
        .nodes
        .iter()
        .zip(&archive.nodes)
        .filter(|(node, _)| !node.witness);
    let is_lost = copies.all(|(_, local)| local.cloned_at > missing);
    let is_excused = is_lost && archive.nodes[primary.me].keeper.has_gap();
    (!is_excused).then(|| format!("it lacks the segment at {}", Lsn(missing)))
}

/// P9: soon after everything is healed, a restore has all that was written until then.
pub fn check(world: &mut World) {
    let is_upgraded = world
        .nodes
        .iter()
        .any(|node| node.pg.system.0 != SYSTEM || node.target.is_some());
    if world.archive.nodes.is_empty() || is_upgraded {
        return;
    }
    let Some(primary) = world.nodes.iter().find(|node| node.gate.is_some()) else {
        return;
    };
    let target = primary.pg.lsn(primary.pg.flushed).0;
    let end = world.now + BOUND;
    while let Some(why) = shortfall(world, target) {
        if world.now >= end {
            return world.break_promise(format!("P9: a restore from the archive is incomplete: {why}"));
        }
        if !world.run_until(world.now + ROUND.0, |_| false) {
            return;
        }
    }
}
