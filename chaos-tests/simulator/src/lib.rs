//! The simulator: the real judgement over a modelled world, so that a promise is tried ten thousand ways in a minute.
//!
//! One seed is one run. A run picks a mode (`synchronous_mode` off, on, quorum), a layout (three data nodes, or two and
//! a witness), clocks, and a scenario of faults and of operators' orders (another primary, now or at a time, a loss accepted,
//! a pause, a tag, a member out and in); it lets 18 simulated seconds go by, heals everything (sometimes all but one
//! direction of one link) and demands that the cluster serves again.
//!
//! ```text
//!    what ships                                 model
//!    ----------                                 -----
//!    cluster::apply        <-- committed --     raft       terms, pre-votes, log, ReadIndex, hand-over
//!    leader::core, reports <-- reports ---      net        loss, delay, doubles, reordering, cuts, one-way cuts
//!    node::core            <-- Seen, Event --   daemon     collects what is seen, as the drivers do
//!                          --> Action ---->     operations start, promote, rewind, copy, promise, prove
//!    node::core::lease     --> deadline --->    guard      fences at the deadline
//!                                               server     postmaster, orphans
//!    leader: switchovers   <-- orders ------    operator, roster
//!    procedure             <-- orders ------    procedure  scripts of operators, disturbed in every phase
//!                                               upgrade    target instances, the cutover
//!    standby clusters      <-- orders ------    site       the other site's primary, its demotion or loss
//!                                               streams    walsenders and walreceivers, each end by itself
//!    decide::archive       <-- files -------    archive    archiver, outages, restore drills
//!    promises (oracle) are checked at every event that could break them
//! ```
//!
//! `World` holds the data and the queue of events. What an event does is a function of the module that owns its subject;
//! `events` has the table of them. A new fault is a variant of `faults::Fault`, its arm there, and a scenario that has it
//! (`scenarios`).
//!
//! **What survives what.** A node's ledger (used, promised, incarnation, reached, unfinished work), Raft's term, vote and
//! log, and flushed WAL survive everything. Everything else dies with its process: daemon, guard, PostgreSQL, machine;
//! a machine that comes back has a boot-time clock that begins anew. Clocks run up to 0.5 % wrong.
//!
//! **Inversions.** [`Mutation`] leaves a protection out, by bending the model or what goes into and out of the judgement.
//! Each must break a promise within a stated number of runs (`simulator --check`); the same scenarios with nothing left
//! out are part of the ordinary runs.
//!
//! **Caveats.** Raft's storage never fails and syncs at once. Records carry an identity that PostgreSQL's do not, so a
//! copy that streams over another past is seen at the connection. The operations and the guard are *models* of
//! `src/node/operations` and `src/guard`: a defect there is the real tests' to find. A machine that stands still as a whole is
//! tried in the synchronous modes only: otherwise it needs its watchdog.
#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    clippy::indexing_slicing,
    reason = "this crate is test code: an expectation that fails ends the run with its message"
)]

mod archive;
mod clients;
mod daemon;
mod disks;
mod domains;
mod events;
mod faults;
mod guard;
mod impairments;
mod leader;
mod machine;
mod membership;
mod mutation;
mod net;
mod node;
mod operations;
mod operator;
mod oracle;
mod postgres;
mod procedure;
mod raft;
mod random;
mod reports;
mod restore;
mod scenarios;
mod server;
mod site;
mod streams;
mod upgrade;
mod world;

pub use mutation::Mutation;
pub use procedure::{Case, Disturbance, Script};

use events::Event;
use matriarch_core::cluster::{
    Act, Command, CrossSite, Epoch, Fitness, MemberName, Outcome, Settings, StandbyCluster, State, SyncMode,
    Timeline, Vote, apply,
};
use matriarch_core::node::info;
use random::SeededRng;
pub use scenarios::Scenario;
use world::World;

/// The faults end here, microseconds.
const HEALED_AT: u64 = 18_000_000;
/// So long after that everything must be well: a right that was lost takes ten seconds to notice, a start up to ten.
const BOUND: u64 = 40_000_000;

/// What came of a run.
#[derive(Clone, Debug)]
pub struct Simulation {
    /// The promise that broke.
    pub broken: Option<String>,
    /// Simulated microseconds.
    pub simulated_us: u64,
    /// Events.
    pub events: u64,
    /// Commits that somebody was told of.
    pub acknowledged: u64,
    /// How often a gate opened.
    pub gates: u64,
    /// Switchovers that were asked for and begun, and epochs that came about by one.
    pub switchovers: u64,
    /// See there.
    pub handed_over: u64,
    /// Scheduled switchovers that began.
    pub scheduled: u64,
    /// Members that had left when it was looked for.
    pub taken_out: u64,
    /// How often another major version took over.
    pub upgrades: u64,
    /// The phases and outcomes of procedures, in order.
    pub phases: Vec<String>,
    /// Whether a pause was agreed.
    pub paused: bool,
    /// Whether an operator gave the primary up at any cost.
    pub given_up: bool,
    /// What was run, for people.
    pub told: String,
}

/// Runs one seed. `trace` tells the run on standard error.
pub fn run(seed: u64, mutation: Mutation, trace: bool) -> Simulation {
    tell(seed, mutation, mutation, None, trace)
}

/// The same with this scenario, whatever the seed would choose.
pub fn run_scenario(seed: u64, scenario: Scenario, trace: bool) -> Simulation {
    tell(seed, Mutation::No, Mutation::No, Some(scenario), trace)
}

/// The very run that is told against a missing protection, with the protection in its place.
pub fn run_protected(seed: u64, mutation: Mutation) -> Simulation {
    tell(seed, mutation, Mutation::No, None, false)
}

fn tell(seed: u64, against: Mutation, mutation: Mutation, only: Option<Scenario>, trace: bool) -> Simulation {
    let mut dice = SeededRng::new(seed);
    let (chosen, mode) = Scenario::against(against, &mut dice);
    let is_site_seed = against == Mutation::No && seed.is_multiple_of(10);
    let scenario = only.unwrap_or(if is_site_seed { Scenario::SiteMix } else { chosen });
    let has_site = matches!(
        scenario,
        Scenario::SitePromoted | Scenario::SiteBehind | Scenario::SiteMix
    );
    let plain = against == Mutation::No
        && matches!(
            scenario,
            Scenario::Mix
                | Scenario::OrdersMix
                | Scenario::UpgradeMix
                | Scenario::SiteMix
                | Scenario::ImpairedMix
        );
    let has_domains = matches!(scenario, Scenario::DomainLost | Scenario::DomainMix);
    let witnesses =
        usize::from(has_domains || plain && dice.chance(25) || scenario == Scenario::CandidateDies);
    let strict = plain && dice.chance(20)
        || scenario == Scenario::ReadersAndDie
        || scenario == Scenario::DomainMix && dice.chance(30);
    let for_ever = (plain && !strict && dice.chance(25)).then(|| (dice.below(3), dice.below(3)));
    let fence_after = if plain && dice.chance(20) { 0 } else { 500 };
    let start_s = if scenario == Scenario::TailLost || dice.chance(50) {
        3
    } else {
        10
    };
    let mut config = format!(
        "ttl=2000 mode={} strict={} fence={fence_after} start={start_s}{}",
        match mode {
            SyncMode::Off => "off",
            SyncMode::On => "on",
            SyncMode::Quorum => "quorum",
        },
        u8::from(strict),
        if has_site { site::SETTING } else { "" }
    );
    let round_trip_ms = has_domains.then(|| [2, 30, 100][dice.below(3)]);
    if let Some(ms) = round_trip_ms {
        let failback_ms = if scenario == Scenario::DomainMix && dice.chance(30) {
            3_000
        } else {
            0
        };
        config += &format!(
            " trip={ms} remote={} failback={failback_ms}",
            u8::from(mutation != Mutation::SitesIgnored)
        );
    }
    if matches!(scenario, Scenario::Impaired | Scenario::ImpairedMix) {
        config += &format!(
            " hang={} cooldown={}",
            impairments::HANG_MS,
            dice.between(0, 2) * 600_000
        );
    }
    let faults = scenario.told(mode, &mut dice);
    let told = format!("{scenario:?} {config} witnesses={witnesses} for_ever={for_ever:?}");
    let mut world = World::new(
        dice,
        mutation,
        mode,
        if has_domains { domains::SITES.len() } else { 3 },
        witnesses,
        trace,
    );
    if let Some(ms) = round_trip_ms {
        domains::lay_out(&mut world, ms);
    }
    world.say(|| format!("seed {seed}: {told}"));
    world.net.for_ever = for_ever.filter(|(from, to)| from != to);
    let archives = [
        Mutation::No,
        Mutation::ArchiveNotInherited,
        Mutation::ArchiveUnretained,
        Mutation::ArchiveWithoutHistories,
    ];
    if archives.contains(&against)
        && !has_site
        && !matches!(
            scenario,
            Scenario::UpgradeStep
                | Scenario::UpgradeMix
                | Scenario::OldDiskUnseen
                | Scenario::Procedure(_)
                | Scenario::ProcedureMix
        )
    {
        world.archive = archive::Archive::new(&world, seed, scenario == Scenario::Mix);
    }
    let state = agreed_long_ago(&world, &config);
    machine::begin(&mut world, state, settings_of(&config));
    clients::add(&mut world);
    if has_site {
        site::begin(&mut world);
    }
    for (at, fault) in faults {
        world.after(at * 1_000, Event::Fault(fault));
    }
    world.after(HEALED_AT, Event::Heal);
    let everybody = world.net.for_ever.is_none();
    if world.run_until(HEALED_AT + 1, |_| false) {
        let mut well = false;
        world.run_until(HEALED_AT + BOUND, |world| {
            well = oracle::is_well(world, HEALED_AT, everybody) && (!everybody || procedure::is_well(world));
            well
        });
        if well && everybody {
            archive::check(&mut world);
        }
        if !well && world.oracle.broken.is_none() {
            world.break_promise(format!(
                "P5: not well {} s after everything was healed",
                BOUND / 1_000_000
            ));
        }
    }
    Simulation {
        broken: world.oracle.broken.take(),
        simulated_us: world.now,
        events: world.events,
        acknowledged: world.oracle.acknowledged,
        gates: world.oracle.gates,
        switchovers: world.oracle.switchovers,
        handed_over: world.oracle.handed_over(),
        scheduled: world.oracle.scheduled,
        taken_out: world.oracle.taken_out,
        upgrades: world.procedures.cutovers,
        phases: std::mem::take(&mut world.procedures.phases),
        paused: world.oracle.paused,
        given_up: world.oracle.gives_up(),
        told,
    }
}

/// `a` was primary of epoch 1 on timeline 1, and everybody followed.
fn agreed_long_ago(world: &World, config: &str) -> State {
    let mut state = State::default();
    let a = MemberName::from("a");
    let mut acts: Vec<Act> = world
        .nodes
        .iter()
        .map(|node| Act::Register(info(&node.config, node.raft_id(), &node.ledger)))
        .collect();
    acts.push(Act::Bootstrap {
        member: a.clone(),
        epoch: Epoch(1),
        config: config.to_owned(),
        ttl_ms: settings_of(config).ttl_ms,
    });
    acts.push(Act::Initialized {
        member: a,
        epoch: Epoch(1),
        system_id: daemon::SYSTEM,
        timeline: Timeline(1),
    });
    for node in world.nodes.iter().filter(|node| !node.witness) {
        acts.push(Act::SetFitness {
            member: node.name.clone(),
            fitness: Fitness::Fit,
        });
    }
    if config.contains(site::SETTING) {
        let (member, epoch) = (MemberName::from("a"), Epoch(2));
        acts.push(Act::LeadStandbyCluster {
            member,
            epoch,
            end: None,
        });
    }
    for act in acts {
        let command = Command {
            expected: None,
            vote: Vote::default(),
            rule: "long-ago".to_owned(),
            reason: String::new(),
            at_ms: 0,
            act,
        };
        let outcome = apply::apply(&mut state, &command, Vote::default());
        assert!(matches!(outcome, Outcome::Applied(_)), "{outcome:?}");
    }
    state
}

/// The dynamic configuration of a simulated cluster is a line of words.
fn settings_of(config: &str) -> Settings {
    let mut settings = Settings::default();
    for (key, value) in config.split_whitespace().filter_map(|word| word.split_once('=')) {
        let number = value.parse().unwrap_or(0);
        match key {
            "ttl" => settings.ttl_ms = number,
            "mode" if value == "on" => settings.synchronous_mode = SyncMode::On,
            "mode" if value == "quorum" => settings.synchronous_mode = SyncMode::Quorum,
            "strict" => settings.synchronous_mode_strict = number == 1,
            "remote" if number == 1 => settings.synchronous_cross_site = CrossSite::RemoteOnly,
            "failback" if number > 0 => {
                (settings.preferred_site, settings.failback_after_ms) =
                    (Some(domains::SITES[0].to_owned()), number)
            }
            "fence" => settings.fence_after_ms = number,
            "hang" => settings.primary_hang_timeout_ms = number,
            "cooldown" => settings.primary_hang_cooldown_ms = number,
            "start" => settings.primary_start_timeout_s = number,
            _ => {}
        }
    }
    if config.contains(site::SETTING) {
        settings.standby_cluster = Some(StandbyCluster {
            host: Some(site::HOST.to_owned()),
            port: 5432,
            slot: None,
            recovery: Default::default(),
            replica_methods: Vec::new(),
            synchronous: std::mem::replace(&mut settings.synchronous_mode, SyncMode::Off) != SyncMode::Off,
        });
    }
    settings
}

fn with_ttl(config: &str, ttl_ms: u64) -> String {
    let (_, rest) = config.split_once(' ').unwrap_or(("", config));
    format!("ttl={ttl_ms} {rest}")
}
