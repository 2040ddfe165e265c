//! The simulator: runs the product's decision code against a model, and so tests the guarantees in ten thousand runs a minute.
//!
//! One seed is one run. A run picks a mode (`synchronous_mode` off, on, quorum), a layout (three data nodes, or two and a
//! witness), clocks, and a scenario of faults and operators' requests (immediate and scheduled switchovers, failovers with
//! accepted data loss, pauses, tags, removal and readmission of members). It simulates 18 seconds, heals all faults (sometimes
//! except one direction of one link) and requires that the cluster serves clients again. A run of mixed faults then loses one machine, and
//! must survive that if `status` would predict so.
//!
//! ```text
//!    product code                               model
//!    ------------                               -----
//!    cluster::apply        <-- committed --     raft       terms, pre-votes, log, ReadIndex, leadership transfer
//!    leader::core, reports <-- reports ---      net        loss, delay, duplicates, reordering, cuts, one-way cuts
//!    core::node            <-- observations -   daemon     collects observations, as the drivers do
//!                          --> Action ---->     operations start, promote, rewind, copy, promise, prove
//!    core::node::lease     --> deadline --->    guard      fences at the deadline
//!                                               server     postmaster, orphans
//!    leader: switchovers   <-- requests ----    operator, membership
//!    procedure             <-- requests ----    procedure  scripts of operators, disturbed in every phase
//!                                               upgrade    target instances, the cutover
//!    standby clusters      <-- requests ----    site       the other site's primary, its demotion or loss
//!                                               streams    walsenders and walreceivers, each end by itself
//!    recover, bootstrap    <-- requests ----    disaster   lost Raft directories
//!    decide::archive       <-- files -------    archive    archiver, outages, restore drills
//!    guarantees (oracle) are checked at every event that could violate them
//! ```
//!
//! `World` holds the state and the event queue. Each event is handled by the module that owns its subject; `events` has the
//! dispatch table. A new fault needs a variant of `faults::Fault`, its match arm there, and a scenario that uses it
//! (`scenarios`).
//!
//! **Persistence.** A node's ledger (used, promised, incarnation, reached, unfinished work), Raft's term, vote and log, and
//! flushed WAL survive every crash. Everything else is lost with its process: daemon, guard, PostgreSQL, machine; a reboot resets
//! the boot-time clock. Clocks drift by up to 0.5 %.
//!
//! **Mutations.** A [`Mutation`] disables a protection by changing the model, or the inputs and outputs of the decision code.
//! Each must violate a guarantee within a stated number of runs (`simulator --check`); the same scenarios without a mutation are
//! part of the ordinary runs.
//!
//! **Caveats.** Raft's storage never fails and syncs at once. Records carry an identity that PostgreSQL's do not, so a copy that
//! streams on top of a diverged history is detected when it connects. The operations and the guard are *models* of
//! `src/node/operations` and `src/guard`: only the cluster tests find defects there. A stall of a whole machine is tested in the
//! synchronous modes only: otherwise it needs its watchdog.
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
mod disaster;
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
mod prediction;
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
/// The cluster must have recovered this long after that: an unfit standby is noticed after ten seconds, and a start takes up to
/// ten.
const BOUND: u64 = 40_000_000;

/// The result of a run.
#[derive(Clone, Debug)]
pub struct Simulation {
    /// The violated guarantee.
    pub broken: Option<String>,
    /// Simulated microseconds.
    pub simulated_us: u64,
    /// Events.
    pub events: u64,
    /// Commits that were acknowledged to a client.
    pub acknowledged: u64,
    /// How often a gate opened.
    pub gates: u64,
    /// Switchovers that were requested and started.
    pub switchovers: u64,
    /// Epochs that began with a switchover.
    pub handed_over: u64,
    /// Scheduled switchovers that began.
    pub scheduled: u64,
    /// Members whose removal was verified.
    pub removals: u64,
    /// How often another major version took over.
    pub upgrades: u64,
    /// The phases and outcomes of procedures, in order.
    pub phases: Vec<String>,
    /// Whether a pause was agreed.
    pub paused: bool,
    /// Whether an operator accepted data loss in a failover.
    pub given_up: bool,
    /// A description of the run.
    pub description: String,
}

/// Runs one seed. `trace` prints its events to standard error.
pub fn run(seed: u64, mutation: Mutation, trace: bool) -> Simulation {
    simulate(seed, mutation, mutation, None, trace)
}

/// The same with this scenario, whatever the seed would choose.
pub fn run_scenario(seed: u64, scenario: Scenario, trace: bool) -> Simulation {
    simulate(seed, Mutation::No, Mutation::No, Some(scenario), trace)
}

/// The run that tests a mutation, but with the protection enabled.
pub fn run_protected(seed: u64, mutation: Mutation) -> Simulation {
    simulate(seed, mutation, Mutation::No, None, false)
}

fn simulate(
    seed: u64,
    against: Mutation,
    mutation: Mutation,
    only: Option<Scenario>,
    trace: bool,
) -> Simulation {
    let mut rng = SeededRng::new(seed);
    let (chosen, mode) = Scenario::against(against, &mut rng);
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
        usize::from(has_domains || (plain && rng.chance(25)) || scenario == Scenario::CandidateDies);
    let strict = (plain && rng.chance(20))
        || scenario == Scenario::ReadersAndDie
        || (scenario == Scenario::DomainMix && rng.chance(30));
    let for_ever = (plain && !strict && rng.chance(25)).then(|| (rng.below(3), rng.below(3)));
    // The early fence leaves the other protections less time to hide a missing one.
    let is_early = !(plain && rng.chance(20)) && (against != Mutation::No || seed % 2 == 1);
    let fence_after = if is_early { 500 } else { 0 };
    let start_s = if scenario == Scenario::TailLost || rng.chance(50) {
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
    let round_trip_ms = has_domains.then(|| [2, 30, 100][rng.below(3)]);
    if let Some(ms) = round_trip_ms {
        let failback_ms = if scenario == Scenario::DomainMix && rng.chance(30) {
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
            rng.between(0, 2) * 600_000
        );
    }
    let faults = scenario.faults_for(mode, &mut rng);
    let description = format!("{scenario:?} {config} witnesses={witnesses} for_ever={for_ever:?}");
    let mut world = World::new(
        rng,
        mutation,
        mode,
        if has_domains { domains::SITES.len() } else { 3 },
        witnesses,
        trace,
    );
    if let Some(ms) = round_trip_ms {
        domains::lay_out(&mut world, ms);
    }
    world.log(|| format!("seed {seed}: {description}"));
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
                | Scenario::Disaster
                | Scenario::DisasterMix
                | Scenario::TimelineReused
                | Scenario::Procedure(_)
                | Scenario::ProcedureMix
        )
    {
        world.archive = archive::Archive::new(&world, seed, scenario == Scenario::Mix);
    }
    let state = initial_state(&world, &config);
    machine::begin(&mut world, state, settings_of(&config));
    clients::add(&mut world);
    if has_site {
        site::begin(&mut world);
    }
    for (at, fault) in faults {
        world.after(at * 1_000, Event::Fault(fault));
    }
    world.after(HEALED_AT, Event::Heal);
    let is_fully_healed = world.net.for_ever.is_none();
    if world.run_until(HEALED_AT + 1, |_| false) {
        let mut recovered = false;
        world.run_until(HEALED_AT + BOUND, |world| {
            recovered = oracle::has_recovered(world, HEALED_AT, is_fully_healed)
                && (!is_fully_healed || procedure::has_recovered(world));
            recovered
        });
        if recovered && is_fully_healed {
            archive::check(&mut world);
            if plain
                && matches!(
                    scenario,
                    Scenario::Mix | Scenario::OrdersMix | Scenario::ImpairedMix
                )
            {
                prediction::check(&mut world, BOUND);
            }
        }
        if !recovered && world.oracle.broken.is_none() {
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
        removals: world.oracle.removals,
        upgrades: world.procedures.cutovers,
        phases: std::mem::take(&mut world.procedures.phases),
        paused: world.oracle.paused,
        given_up: world.oracle.gives_up(),
        description,
    }
}

/// `a` was the primary of epoch 1 on timeline 1, and all standbys followed it.
fn initial_state(world: &World, config: &str) -> State {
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
        let member = MemberName::from("a");
        let epoch = Epoch(2);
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
            write_pauses: Vec::new(),
            had_weak_commits: false,
            is_drill: false,
            at_ms: 0,
            act,
        };
        let outcome = apply::apply(&mut state, &command, Vote::default());
        std::assert_matches!(outcome, Outcome::Applied(_));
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
