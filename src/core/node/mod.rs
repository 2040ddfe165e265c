//! The decisions of one node, as a state machine without clock, files, sockets or tasks.
//!
//! ```text
//!   Event + Observation --> Core::step --> Vec<Action>
//! ```
//!
//! Every step recomputes the duty from what is true now; events only make it happen sooner. `node/driver.rs` collects what
//! it observes and carries out the actions. The simulator (`chaos-tests/simulator`) does the same with a modelled world.
//!
//! All state belongs to *parts*, such as `DataCopy`, `Restarts` or `Replication`. A part has private fields and never changes another part.
//! It is told what has happened, sees the rest of the node as a `Situation`, and adds its actions to the `Outputs`. [`Core`] only connects
//! the parts:
//!
//! | file | what it does | changes parts |
//! |---|---|---|
//! | `events` | passes the event on | yes |
//! | `pass` | passes the observation on, and states the order of everything below | yes |
//! | `duty_rules`, `duty` | decide the duty, from the agreed state and the parts | no |
//! | `next` | chooses the operations toward that duty | no |
//! | `begin`, `finish` | tell the parts that an operation begins or has ended | yes |
//! | `report` | builds the report for the leader and the other nodes | no |
//!
//! State is replaced as a whole when its subject changes. Put a new field where it has the shortest life that fits, so that nothing has to
//! reset it.
//!
//! | lasts as long as | type | replaced when |
//! |---|---|---|
//! | the node | `LedgerRecord` | never; it is on disk |
//! | the daemon | the parts | the daemon starts |
//! | a copy of the data | `copy::Relation` | a clone or a rewind begins, or a restore has moved the data |
//! | an inspection of that copy | `copy::Directory` | the directory may have changed |
//! | a postmaster | `Postmaster` for what was done to it, `copy::Replay` for its WAL | another one runs |
//! | a role in an epoch | `LocalRole` | an epoch begins or ends on this node |

mod action;
pub mod answer;
mod begin;
mod callbacks;
mod copy;
mod duty;
mod duty_rules;
mod events;
mod failsafe;
mod finish;
mod fork_proof;
mod guard_pulse;
mod impostors;
pub mod lease;
pub mod ledger;
mod next;
mod observation;
mod operation;
mod other_clusters;
mod outputs;
mod pass;
mod pause;
mod planned_stop;
mod postmaster;
mod primary;
mod publisher;
mod readiness;
mod replay_rate;
mod replication;
mod report;
mod restarts;
mod retries;
mod role;
mod running;
mod self_tests;
mod server;
mod settings_check;
mod shutdown;
mod situation;
mod slot_copies;
mod slots;
mod status_messages;
mod target;
#[cfg(test)]
mod tests;
mod upstream;

pub use action::{Action, Event, Unfit};
pub use answer::LeaderAnswer;
pub use copy::LastSeen;
pub use fork_proof::ForkProof;
pub use observation::{
    GroupObservation, HolderObservation, LeaseObservation, Observation, Probed, ServerObservation,
};
pub use operation::{
    Before, Cutover, DesiredConfig, FirstConfig, Operation, OperationResult, Slot, Source, Standby, Stop,
    TargetWork, VersionChange,
};
pub use primary::Primary;
pub use readiness::{DiskCheck, DiskUse};
pub use report::info;
pub use self_tests::{Check, CheckResult};
pub use slot_copies::{CopyPlan, DECODES_ON_STANDBYS, SlotOwners};
pub use slots::{CopySettings, LogicalSlots, MissingSlots, SlotWork};

use crate::cluster::{Epoch, Moment, Repo, Report, Revision, State, SyncMode};
use crate::decide;
use crate::decide::duty::{Duty, Process};
use crate::procedure::backup;
use callbacks::Callbacks;
use copy::DataCopy;
use failsafe::FailsafePromise;
use guard_pulse::GuardPulse;
use ledger::LedgerRecord;
use other_clusters::OtherClusters;
use outputs::Outputs;
use postmaster::Postmaster;
use primary::PrimaryWatch;
use publisher::Publisher;
use readiness::Readiness;
use replay_rate::ReplayRate;
use replication::Replication;
use restarts::Restarts;
use retries::Retries;
use role::LocalRole;
use running::RunningOperations;
use self_tests::SelfTester;
use server::{PostmasterEnd, Server};
use settings_check::SettingsCheck;
use shutdown::Shutdown;
use situation::{Policy, Situation};
use slots::SlotKeeper;
use std::collections::BTreeMap;
use target::TargetStatus;

/// The job of each procedure, and its repository.
pub type Jobs = BTreeMap<Revision, (backup::duty::Job, Repo)>;

/// Longest time between two steps, ms.
const TICK_MS: u64 = 200;

/// One node: its parts, and the duty that was last decided.
#[derive(Debug)]
pub struct Core {
    // This run of the daemon.
    /// Random number that identifies it.
    run: u64,
    /// See [`Situation::is_caught_up`].
    is_caught_up: bool,
    shutdown: Shutdown,

    // Its data and its server.
    copy: DataCopy,
    target: TargetStatus,
    server: Server,
    postmaster: Postmaster,
    role: LocalRole,
    replication: Replication,
    replay_rate: ReplayRate,
    settings_check: SettingsCheck,
    slots: SlotKeeper,

    // Its machine.
    readiness: Readiness,
    tests: SelfTester,
    pulse: GuardPulse,

    // Other nodes.
    primary: PrimaryWatch,
    other_clusters: OtherClusters,
    failsafe: FailsafePromise,

    // Operators.
    restarts: Restarts,
    /// Whether an operator's request must end with a streaming standby, even during a pause.
    completes_request: bool,
    callbacks: Callbacks,

    // The decision, and what is done about it.
    duty: Duty,
    /// The name of the rule that decided it.
    duty_rule: &'static str,
    operations: RunningOperations,
    retries: Retries,
    publisher: Publisher,
    out: Outputs,
}

impl Core {
    /// Starts with the facts of the ledger. `running`: the epoch of a primary that ran on while there was no daemon.
    pub fn new(run: u64, ledger: LedgerRecord, running: Option<Epoch>, observed: &Observation) -> Self {
        Self {
            run,
            is_caught_up: false,
            shutdown: Shutdown::default(),
            copy: DataCopy::new(run, &ledger),
            target: TargetStatus::default(),
            server: Server::default(),
            postmaster: Postmaster::default(),
            role: LocalRole::new(running),
            replication: Replication::default(),
            replay_rate: ReplayRate::default(),
            settings_check: SettingsCheck::default(),
            slots: SlotKeeper::default(),
            readiness: Readiness::default(),
            tests: SelfTester::new(observed.now),
            pulse: GuardPulse::new(observed),
            primary: PrimaryWatch::new(observed.now),
            other_clusters: OtherClusters::default(),
            failsafe: FailsafePromise::left(ledger.failsafe_promise_ms, observed.now),
            restarts: Restarts::default(),
            completes_request: false,
            callbacks: Callbacks::default(),
            duty: Duty::Wait("starting".to_owned()),
            duty_rule: duty_rules::AGREED,
            operations: RunningOperations::default(),
            retries: Retries::default(),
            publisher: Publisher::new(Report::first(info(&observed.config, observed.group.id, &ledger))),
            out: Outputs::new(ledger),
        }
    }

    /// Takes over what an earlier run of the daemon has recorded; before the first step.
    pub fn recall(&mut self, seen: LastSeen) {
        self.copy.recall(seen);
    }

    /// Handles an event and the current observation; returns the actions in execution order.
    pub fn step(&mut self, event: Event, observed: &Observation) -> Vec<Action> {
        self.postmaster.identify(observed);
        self.copy.identify_postmaster(observed);
        self.handle_event(event, observed);
        if let Err(why) = self.pass(observed) {
            self.out.push(Action::Exit(Err(why)));
        }
        self.out.take_actions()
    }

    /// The present duty, for tests and traces.
    pub fn duty(&self) -> &Duty {
        &self.duty
    }

    /// The jobs for backups and restores that run now. A job that is no longer listed is void. Unlike operations, any number of them
    /// can run, and they report their progress through the observation.
    pub fn jobs(&self, state: &State) -> Jobs {
        // A state from before the last entries could request a copy that is already in production.
        if !self.is_caught_up {
            return Jobs::new();
        }
        let report = self.publisher.report();
        let job = |procedure| {
            let job = backup::duty::job(state, procedure, report.member(), report.serves)?;
            Some((procedure.id, (job, backup::duty::repo(procedure))))
        };
        state.running().filter_map(job).collect()
    }

    /// Whether the daemon is to be started again from the installed binary when the node loop has ended.
    pub fn replaces_binary(&self) -> bool {
        self.restarts.replaces_binary()
    }

    /// For how long nothing needs to be done unless an event comes, ms: the end of the lease and silence bring none.
    pub fn rest_ms(&self, lease: LeaseObservation, now: Moment) -> u64 {
        let ends = Some(decide::lease::stop_at(lease.until));
        let due = ends.into_iter().chain(self.primary.late_at());
        let left = due.map(|at| at.since(now)).filter(|ms| *ms > 0);
        left.fold(TICK_MS, u64::min)
    }
}

/// What follows from several parts together.
impl Core {
    fn ledger(&self) -> &LedgerRecord {
        self.out.ledger()
    }

    fn situation<'a>(&self, observed: &'a Observation) -> Situation<'a> {
        Situation {
            observed,
            ledger: self.out.ledger().clone(),
            policy: self.policy(observed),
            process: self.process(observed),
            is_caught_up: self.is_caught_up,
            is_idle: self.operations.is_idle(),
            epoch: self.role.epoch(),
            verified_epoch: self.role.verified_epoch(),
            is_following: matches!(self.duty, Duty::Follow(_)),
            lacks_link: self.tests.lacks_link(observed),
            passes_self_tests: self.tests.results().problems.is_empty(),
        }
    }

    fn policy(&self, observed: &Observation) -> Policy {
        let has_epoch = self.role.epoch().is_some();
        let has_request = self.completes_request || self.copy.is_reinit_requested();
        Policy::new(
            observed,
            self.ledger(),
            self.process(observed),
            has_epoch,
            has_request,
        )
    }

    /// State of the PostgreSQL process, as far as a duty depends on it.
    fn process(&self, observed: &Observation) -> Process {
        let rewinds = matches!(self.operations.main(), Some(Operation::Rewind { .. }));
        observed.process(rewinds)
    }

    /// Whether the postmaster is a verified primary that this node is not stopping.
    fn is_end_unasked(&self) -> bool {
        self.role.is_verified_primary() && self.server.ending() == PostmasterEnd::Unasked
    }

    /// Whether clients may be served, also while another member is prepared to take over.
    fn is_serving(&self) -> bool {
        match self.duty {
            Duty::Serve(epoch) => self.restarts.restarts_after() != Some(epoch),
            Duty::StepDown(_) | Duty::Cutover(_) => {
                let running = self.operations.main();
                !matches!(running, Some(Operation::Stop(_) | Operation::Cutover { .. }))
            }
            _ => false,
        }
    }

    /// Whether this is a serving primary whose acknowledged commits are safe, and that admits clients.
    fn gate_is_open(&self, observed: &Observation) -> bool {
        self.role.is_verified_primary()
            && self.is_serving()
            && self.is_replicated(observed)
            && !observed.holds_logins()
    }

    /// Whether the standbys have all that this primary has inherited, as far as the mode requires.
    fn is_replicated(&self, observed: &Observation) -> bool {
        let is_synchronous =
            observed.state.sync.is_on() || observed.settings.synchronous_mode != SyncMode::Off;
        self.role.has_barrier() || !is_synchronous
    }
}
