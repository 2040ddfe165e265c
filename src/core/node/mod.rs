//! The decisions of one node, as a state machine without clock, files, sockets or tasks.
//!
//! ```text
//!   Event + Observation --> Core::step --> Vec<Action>
//!
//!   handle_event  the event changes what is remembered
//!   observe       so does the observation: server, postmaster, settings, disk, primary
//!   decide_duty   the duty, from the agreed state and this node's own situation (`duty_rules.rs`)
//!   next_steps    the operations to begin towards it (pure)
//!   begin         ledger, then the guard's deadline, then PostgreSQL
//!   publish       the report for the leader and the other nodes
//! ```
//!
//! Every step recomputes the duty from what is true now; events only make it happen sooner. `node/driver.rs` collects what
//! it observes and carries out the actions. The simulator (`chaos-tests/simulator`) does the same with a modelled world.
//!
//! A *part*, such as `Server`, `Shutdown`, `Retries` or `Replication`, has private fields, and methods that name what has happened to it.
//!
//! State is grouped by what it belongs to, and a group is replaced as a whole when its subject changes. Put a new field into the
//! group with the shortest life that fits, so that nothing has to reset it.
//!
//! | lasts as long as | type | replaced when |
//! |---|---|---|
//! | the node | `LedgerRecord` | never; it is on disk |
//! | the daemon | the other fields of [`Core`] | the daemon starts |
//! | a copy of the data | `DataCopy` | a clone or a rewind begins, or a restore has moved the data |
//! | an inspection of that copy | `DataDirStatus` | the directory may have changed |
//! | a postmaster | `Postmaster` | another one runs |
//! | a role in an epoch | `LocalRole` | an epoch begins or ends on this node |

mod action;
pub mod answer;
mod begin;
mod callbacks;
mod crashes_and_disk;
mod data;
mod duty;
mod duty_rules;
mod failsafe;
mod finish;
mod fork_proof;
mod guard_pulse;
mod impostors;
mod last_seen;
pub mod lease;
pub mod ledger;
mod next;
mod observation;
mod operation;
mod operator;
mod other_clusters;
mod pause;
mod pgbouncer;
mod postmaster;
mod preparation;
mod primary;
mod rebuild;
mod reinit;
mod replay_rate;
mod replication;
mod report;
mod requests;
mod restore;
mod restore_command;
mod retries;
mod role;
mod self_tests;
mod server;
mod settings_check;
mod shutdown;
mod slot_copies;
mod slots;
mod standby_stall;
mod status_messages;
mod target;
#[cfg(test)]
mod tests;
mod upstream;
mod wal_check;

pub use action::{Action, Event, Unfit};
pub use answer::LeaderAnswer;
pub use crashes_and_disk::{DiskCheck, DiskUse};
pub use fork_proof::ForkProof;
pub use last_seen::LastSeen;
pub use observation::{
    GroupObservation, HolderObservation, LeaseObservation, Observation, Probed, ServerObservation,
};
pub use operation::{
    Before, Cutover, DesiredConfig, FirstConfig, Operation, OperationResult, Slot, Source, Standby, Stop,
    TargetWork, VersionChange,
};
pub use primary::Primary;
pub use report::info;
pub use self_tests::{Check, CheckResult};
pub use slot_copies::{CopyPlan, DECODES_ON_STANDBYS, SlotOwners};
pub use slots::{CopySettings, LogicalSlots, MissingSlots, SlotWork};

use crate::cluster::{DataMove, Epoch, Failure, Incarnation, Moment, Report, SyncMode};
use crate::decide;
use crate::decide::duty::{Duty, Process};
use crate::guard::Exit;
use crate::postgres::ServerStatus;
use callbacks::{Callback, Callbacks};
use crashes_and_disk::Health;
use data::{DataCopy, DataDirStatus};
use failsafe::FailsafePromise;
use guard_pulse::GuardPulse;
use ledger::LedgerRecord;
use operation::RunningOperations;
use postmaster::Postmaster;
use primary::PrimaryWatch;
use reinit::ReinitRequest;
use replication::Replication;
use requests::Requests;
use retries::Retries;
use role::LocalRole;
use self_tests::SelfTester;
use server::{PostmasterEnd, Server};
use settings_check::{Expected, Finding, SettingsCheck};
use shutdown::Shutdown;
use slots::SlotKeeper;
use standby_stall::Stall;
use status_messages::Lines;
use tracing::Level;

/// Longest time between two steps, ms.
const TICK_MS: u64 = 200;
/// Time that a stopping daemon gives the leader to learn that its epoch has ended, ms.
const FAREWELL_MS: u64 = 1_000;

/// What one node remembers, and the decisions that it makes.
#[derive(Debug)]
pub struct Core {
    /// Facts that survive a restart.
    ledger: LedgerRecord,
    recorder: last_seen::Recorder,

    // Replaced as a whole when their subject changes.
    copy: DataCopy,
    data: DataDirStatus,
    postmaster: Postmaster,
    role: LocalRole,

    // This run of the daemon.
    /// Random number that identifies it.
    run: u64,
    /// Whether this node has applied everything that the leader had applied when it first answered.
    caught_up: bool,
    shutdown: Shutdown,

    // What it has observed and done on this machine, across postmasters and epochs.
    server: Server,
    stall: Stall,
    replay_rate: replay_rate::ReplayRate,
    wal: wal_check::WalWatch,
    replication: Replication,
    settings_check: SettingsCheck,
    slots: SlotKeeper,
    health: Health,
    tests: SelfTester,
    pulse: GuardPulse,
    callbacks: Callbacks,

    // The primary, if it is another node.
    primary: PrimaryWatch,
    /// When a primary of this cluster was last known to run.
    primary_seen_at: Option<Moment>,
    /// The promise to a primary that no voter answers.
    failsafe: FailsafePromise,

    // Operators' requests and procedures.
    requests: Requests,
    reinit: ReinitRequest,
    target: target::TargetStatus,
    /// The move of a restore that this node has completed, while that is still required.
    completed_move: Option<DataMove>,

    // The decision, and what is done about it.
    duty: Duty,
    /// The name of the rule that decided it.
    duty_rule: &'static str,
    operations: RunningOperations,
    retries: Retries,
    published: LastPublished,
    /// The actions of the present step.
    actions: Actions,
}

/// The actions of one step, in order.
#[derive(Debug, Default)]
struct Actions(Vec<Action>);

impl Actions {
    fn push(&mut self, action: Action) {
        self.0.push(action);
    }

    fn info(&mut self, line: impl Into<String>) {
        self.push(Action::Log(Level::INFO, line.into()));
    }

    fn warn(&mut self, line: impl Into<String>) {
        self.push(Action::Log(Level::WARN, line.into()));
    }

    fn error(&mut self, line: impl Into<String>) {
        self.push(Action::Log(Level::ERROR, line.into()));
    }

    fn call_back(&mut self, due: Option<Callback>) {
        if let Some((action, role)) = due {
            self.push(Action::Callback(action, role));
        }
    }
}

/// What was last published or logged.
#[derive(Debug)]
struct LastPublished {
    report: Report,
    /// When the leader requested a report; only a newer one answers it.
    requested_at: Option<Moment>,
    lines: Lines,
}

impl Core {
    /// Starts with the facts of the ledger. `running`: the epoch of a primary that ran on while there was no daemon.
    pub fn new(run: u64, ledger: LedgerRecord, running: Option<Epoch>, observed: &Observation) -> Self {
        let report = Report::first(info(&observed.config, observed.group.id, &ledger));
        Self {
            copy: DataCopy::default(),
            data: DataDirStatus::default(),
            postmaster: Postmaster::default(),
            role: LocalRole::new(running),
            run,
            caught_up: false,
            shutdown: Shutdown::default(),
            server: Server::default(),
            stall: Stall::default(),
            replay_rate: replay_rate::ReplayRate::default(),
            wal: wal_check::WalWatch::new(ledger.system_id),
            replication: Replication::default(),
            settings_check: SettingsCheck::default(),
            slots: SlotKeeper::default(),
            health: Health::default(),
            tests: SelfTester::new(observed.now),
            pulse: GuardPulse::new(observed),
            callbacks: Callbacks::default(),
            primary: PrimaryWatch::new(observed.now),
            primary_seen_at: None,
            failsafe: FailsafePromise::left(ledger.failsafe_promise_ms, observed.now),
            requests: Requests::default(),
            reinit: ReinitRequest::recorded(&ledger),
            target: target::TargetStatus::default(),
            completed_move: None,
            duty: Duty::Wait("starting".to_owned()),
            duty_rule: duty_rules::AGREED,
            operations: RunningOperations::default(),
            retries: Retries::default(),
            published: LastPublished {
                report,
                requested_at: None,
                lines: Lines::default(),
            },
            actions: Actions::default(),
            recorder: last_seen::Recorder::default(),
            ledger,
        }
    }

    /// The present duty, for tests and traces.
    pub fn duty(&self) -> &Duty {
        &self.duty
    }

    /// For how long nothing needs to be done unless an event comes, ms: the end of the lease and silence bring none.
    pub fn rest_ms(&self, lease: LeaseObservation, now: Moment) -> u64 {
        let ends = Some(decide::lease::stop_at(lease.until));
        let due = ends.into_iter().chain(self.primary.late_at());
        let left = due.map(|at| at.since(now)).filter(|ms| *ms > 0);
        left.fold(TICK_MS, u64::min)
    }

    /// Handles an event and the current observation; returns the actions in execution order.
    pub fn step(&mut self, event: Event, observed: &Observation) -> Vec<Action> {
        self.postmaster.identify(observed);
        self.handle_event(event, observed);
        if let Err(why) = self.pass(observed) {
            self.actions.push(Action::Exit(Err(why)));
        }
        std::mem::take(&mut self.actions).0
    }

    fn handle_event(&mut self, event: Event, observed: &Observation) {
        let now = observed.now;
        match event {
            Event::Observe => {}
            Event::ReportRequested => {
                self.published.requested_at = Some(now);
                self.primary.report_requested(now);
            }
            Event::Finished(slot, done) => {
                if let Some(ended) = self.operations.at(slot).take() {
                    self.finish(&ended.operation, done, observed);
                }
            }
            Event::ArmFailed(epoch) => {
                self.operations.main = None;
                self.replication.forget_written();
                self.end_epoch(epoch, "the guard did not accept the lease deadline".to_owned());
            }
            Event::DiskChecked(check) => {
                self.health.tablespaces = check.tablespaces;
                self.health.is_full_of_wal = check.is_full_of_wal;
                let found = check
                    .fault
                    .as_ref()
                    .map_or(Ok(()), |why| Err(Failure::transient(why)));
                match (self.health.checked(found, now), check.fault) {
                    (true, Some(why)) => self.actions.warn(why),
                    (true, None) => self.actions.info("the disk is usable again"),
                    _ => {}
                }
            }
            Event::Checked(check, result) => self.tests.checked(&check, result, now),
            Event::BinaryChecked(result) => self.binary_checked(result, observed),
            Event::Reached(primary, found) => self.primary.reached(primary, found, now),
            Event::ConfigurationSaved => self.server.saved(),
            Event::Reread => self.replication.require_reload(),
            Event::Request(request, ticket) => self.take_request(&request, ticket, observed),
            Event::Stop if observed.state.pause.is_on() => {
                self.actions
                    .info("shutting down; PostgreSQL is left as it is because the cluster is paused");
                self.actions.push(Action::Release);
                self.actions.push(Action::Exit(Ok(())));
            }
            Event::Stop => {
                self.actions.info("shutting down; stopping PostgreSQL first");
                let epoch = self.role.verified_epoch();
                let is_followed = |epoch| observed.others().any(|other| decide::view::streams(other, epoch));
                if epoch.is_some_and(is_followed) && self.requests.restart.is_none() {
                    self.shutdown.prepare(now);
                } else {
                    self.shutdown.stop();
                }
            }
        }
    }

    /// One pass: processes the observation, decides the duty, begins the next operations, reports.
    fn pass(&mut self, observed: &Observation) -> Result<(), Unfit> {
        let is_primary = self.role.epoch().is_some();
        let renews = self.pulse.update(observed, is_primary, &mut self.actions);
        if let Some(why) = &observed.group.fatal
            && !self.is_withdrawing(observed)
        {
            return Err(Unfit::Raft(why.clone()));
        }
        self.check_health(observed);
        self.watch_target(observed);
        self.observe(observed)?;
        self.tests
            .run(observed, &self.health.tablespaces, &self.stall, &mut self.actions);
        let runs_epoch = self.role.epoch().is_some();
        let serves = self.role.is_verified_primary();
        let leads = serves || observed.is_standby_leader();
        let due = self.callbacks.update(self.process(observed), runs_epoch, leads);
        self.actions.call_back(due);
        self.compare_settings(observed);
        self.bind_lease(observed);
        self.note_repair(observed);
        self.cancel_sourceless_reinit(observed);
        self.watch_rebuild(observed);
        self.watch_other_clusters(observed);
        let (rule, duty) = self.decide_duty(observed);
        self.duty_rule = rule;
        self.duty = duty;
        self.record_seen(observed);
        self.watch_upstream_rewind(observed);
        self.watch_restarts(observed);
        if self.why_to_restart(observed).is_some() {
            self.server.restart_in_place_after(self.role.epoch());
        }
        if !matches!(self.duty, Duty::Fence(_)) {
            self.drop_stale(observed);
        }
        self.watch_pause_request(observed);
        self.watch_preparation(observed);
        let steps = self.next_steps(observed);
        let owns = matches!(steps[..], [next::Step::TakeOwnership]);
        steps.into_iter().for_each(|step| self.take_step(step, observed));
        if owns {
            let steps = self.next_steps(observed);
            steps.into_iter().for_each(|step| self.take_step(step, observed));
        }
        if let Some(operation) = self.next_on_target(observed) {
            self.begin(operation, observed);
        }
        let status = self.status_line(observed);
        for line in self.published.lines.update(observed, status) {
            self.actions.info(line);
        }
        if self.caught_up
            && let Some(line) = self.published.lines.delays(observed)
        {
            self.actions.warn(line);
        }
        self.save_configuration(observed);
        self.publish(observed, renews);
        if self.may_exit(observed) {
            if observed.state.upgrade().is_some() && self.release_target() {
                self.actions.push(Action::StopTarget);
            }
            self.actions.push(Action::Exit(Ok(())));
        }
        Ok(())
    }

    /// Records crashes and the free space of the disk.
    fn check_health(&mut self, observed: &Observation) {
        let Some(section) = &observed.config.postgresql else {
            return;
        };
        let guard = &observed.guard;
        let now = observed.now;
        let exit = observed.last_exit();
        // After its deadline the guard stops a primary, and a dying guard takes PostgreSQL with it.
        let guarded = self.role.epoch().is_some() && now >= decide::lease::stop_at(observed.lease.until);
        let ours = self.operations.stops() || guarded || guard.last_exit == Some(Exit::GuardDied);
        if self.health.saw(guard.postmaster, ours, &exit, now) {
            let due = self.callbacks.ended();
            self.actions.call_back(due);
            self.actions.push(Action::LogPortOwner);
        }
        if let Some(need) = self.health.update(&section.data_dir, now) {
            self.actions.push(Action::CheckDisk(need));
        }
    }

    /// Records what the guard, the probe and the leader have reported; fails if this node must not take part.
    fn observe(&mut self, observed: &Observation) -> Result<(), Unfit> {
        self.may_take_part(observed)?;
        let answer = &observed.answer;
        let state = &observed.state;
        // An older release then refuses the Raft directory before it changes anything.
        if let Some(level) = state.raised_level {
            self.record(|ledger| ledger.version = ledger.version.max(level.into()));
        }
        if self.ledger.is_adopted && self.process(observed) == Process::Down && self.operations.is_idle() {
            self.record(|ledger| ledger.is_adopted = false);
        }
        if !self.caught_up && answer.at > Moment(0) && state.revision >= answer.revision {
            self.caught_up = true;
            self.give_up_earlier_epoch(observed);
            if self.ledger.is_new {
                // The ledger was lost, so it is unknown which epochs were used here.
                self.record(|ledger| {
                    ledger.used = state.epoch;
                    ledger.is_new = false;
                });
            }
        }
        self.watch_restore(observed);
        self.check_lineage(observed);
        if let Some(primary) = self.primary.update(observed) {
            self.actions.push(Action::CheckReachability(primary));
        }
        self.stall.update(observed, &self.tests);
        self.replay_rate
            .update(observed.probe().map(AsRef::as_ref), observed.probed.at);
        if self.divergence().is_none() {
            self.postmaster.update(observed, &self.stall, &mut self.data);
            self.wal.note_location(observed);
        }
        self.give_up_stranded(observed);
        self.watch_archive_need(observed);
        let may_copy = self.retries.may(operation::Kind::CopySlots, observed.now);
        self.slots.update(observed, may_copy);
        self.expire_failsafe_promise(observed.now);
        let followed = self.postmaster.streamed_in(observed) == Some(state.epoch);
        if followed {
            self.copy.streams();
            self.retries.streams();
        }
        let led = self.role.verified_epoch() == Some(state.epoch);
        let reached = state.timeline();
        if state.is_confirmed() && (followed || led) && reached.is_some() {
            self.record(|ledger| ledger.reached = reached);
            self.mark_lineage(observed);
        }
        self.note_end(observed);
        self.watch_wal(observed);
        self.why_foreign(observed)
            .map_or(Ok(()), |why| Err(Unfit::Misplaced(why)))?;
        if state.system_id.is_some() && self.data.system_id() == state.system_id {
            self.record(|ledger| ledger.system_id = state.system_id);
        }
        Ok(())
    }

    /// Records how a postmaster would end, and that it has.
    fn note_end(&mut self, observed: &Observation) {
        let process = self.process(observed);
        let has_leftovers = process == Process::Ending && observed.guard.connected;
        self.server.note_leftovers(has_leftovers, observed.now);
        if observed.guard.connected && observed.guard.postmaster.is_none() && self.is_end_unasked() {
            self.role.killed(observed.now);
        }
        if process == Process::Down
            && self.operations.is_idle()
            && let Some(epoch) = self.role.epoch()
        {
            let why = self.server.why_ended(epoch, observed);
            self.data.set_end(None, observed.now);
            self.actions.push(Action::Disarm);
            self.end_epoch(epoch, why);
        }
    }

    /// Records that no postmaster is, or will become, primary in this epoch.
    fn end_epoch(&mut self, epoch: Epoch, why: String) {
        self.role = LocalRole::new(None);
        self.server.end_running(epoch, why);
    }

    /// Whether the postmaster is a verified primary that this node is not stopping.
    fn is_end_unasked(&self) -> bool {
        self.role.is_verified_primary() && self.server.ending() == PostmasterEnd::Unasked
    }

    /// Compares the newest probe with the written and the agreed settings.
    fn compare_settings(&mut self, observed: &Observation) {
        self.settings_check.update(observed);
        if self.operations.main().is_some_and(Operation::configures) {
            return;
        }
        let Some(probe) = self.settings_check.probe(observed) else {
            return;
        };
        let promise = self.replication.promise().map(|promise| promise.epoch);
        let expected = Expected {
            is_primary: self.role.is_verified_primary(),
            was_reloaded: self.recorder.seen.predates_reload(&probe),
            has_promised: promise.is_some() && promise == observed.state.primacy.fencing(),
            config: self.replication.loaded(),
        };
        for finding in self.settings_check.compare(observed, &probe, expected) {
            match finding {
                Finding::Unreplicated(why) => {
                    self.actions.warn(format!(
                        "{why}: commits may have been acknowledged without standbys, so only this node may be \
                         primary for now"
                    ));
                    self.abort(Slot::Proof);
                    self.replication.forget_written();
                }
                Finding::PromiseVoid => {
                    self.actions.warn(
                        "primary_conninfo was changed externally while an epoch is being fenced; stopping replication again",
                    );
                    self.replication.void_promise();
                }
                Finding::Changed(names) => {
                    self.actions.warn(format!(
                        "external change of {names} detected; restoring the configured values. Hint: \
                         use `matriarch edit-config` to change a setting"
                    ));
                    self.replication.forget_written();
                }
                Finding::NeedsOperator(why) => self.actions.warn(why),
            }
        }
    }

    /// Publishes the report; an important change is sent at once.
    fn publish(&mut self, observed: &Observation, renews: bool) {
        if observed.guard.postmaster.is_some() {
            self.server.runs(&self.operations);
        }
        let report = self.report(observed);
        self.copy.was_offered |= report.offer.is_some();
        let answers = |at: &mut Moment| observed.probed.at >= *at || observed.guard.postmaster.is_none();
        let awaited = self.published.requested_at.take_if(answers).is_some();
        let urgent = awaited || self.published.report.differs(&report);
        self.published.report = report.clone();
        let report = Box::new(report);
        self.actions.push(Action::Publish {
            report,
            urgent,
            renews,
        });
    }

    /// Whether a stopping daemon may exit: PostgreSQL is down, and the leader has had time to learn so.
    fn may_exit(&mut self, observed: &Observation) -> bool {
        // An adopted PostgreSQL that this cluster has not changed keeps running.
        let is_down = self.process(observed) == Process::Down || self.runs_adopted(observed);
        if !observed.has_postgres() {
            return self.shutdown.is_stopping();
        }
        if !is_down || !self.operations.is_idle() {
            return false;
        }
        let down_ms = self.shutdown.note_down(observed.now);
        down_ms.is_some_and(|ms| !observed.is_holder() || ms > FAREWELL_MS)
    }

    /// State of the PostgreSQL process, as far as a duty depends on it.
    fn process(&self, observed: &Observation) -> Process {
        let rewinds = matches!(self.operations.main(), Some(Operation::Rewind { .. }));
        observed.process(rewinds)
    }

    /// Whether the running PostgreSQL is an adopted one that this cluster has not changed yet: it already ran here when this
    /// node joined its first cluster.
    fn runs_adopted(&self, observed: &Observation) -> bool {
        let runs = matches!(self.process(observed), Process::Up(_));
        self.ledger.is_adopted && runs && self.role.epoch().is_none()
    }

    /// Whether clients may be served, also while another member is prepared to take over.
    fn is_serving(&self) -> bool {
        match self.duty {
            Duty::Serve(epoch) => self.requests.restarts_after() != Some(epoch),
            Duty::StepDown(_) | Duty::Cutover(_) => {
                let running = self.operations.main();
                !matches!(running, Some(Operation::Stop(_) | Operation::Cutover { .. }))
            }
            _ => false,
        }
    }

    /// Whether acknowledged commits are safe, and the server admits clients.
    fn gate_is_open(&self, observed: &Observation) -> bool {
        self.is_replicated(observed) && !observed.holds_logins()
    }

    /// Whether the standbys have all that this primary has inherited, as far as the mode requires.
    fn is_replicated(&self, observed: &Observation) -> bool {
        let state = &observed.state;
        let settings = &observed.settings;
        let synchronous = state.sync.is_on() || settings.synchronous_mode != SyncMode::Off;
        self.role.has_barrier() || !synchronous
    }

    /// Whether someone else is stopping PostgreSQL: a person, an init system or a distribution's tool. The node does not
    /// interfere during a pause or with an adopted server.
    fn is_stopped_by_others(&self, observed: &Observation) -> bool {
        let is_this =
            observed.guard.postmaster.is_some() && observed.probed.postmaster == observed.guard.postmaster;
        let is_unmanaged =
            self.operations.stops() || observed.state.pause.is_on() || self.runs_adopted(observed);
        is_this && observed.probed.status == Some(ServerStatus::Stopping) && !is_unmanaged
    }

    /// A new identity for a copy of the data: no two are the same, because a daemon generates a new `run` and makes at most one
    /// copy in a millisecond.
    fn new_copy(&self, observed: &Observation) -> Incarnation {
        // SplitMix64's output function, which maps different numbers to different ones.
        let mut x = self.run.wrapping_add(observed.now.0);
        x = (x ^ (x >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        x = (x ^ (x >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        Incarnation(x ^ (x >> 31))
    }

    /// Changes the ledger; what follows in this step happens only once that is on disk.
    fn record(&mut self, change: impl FnOnce(&mut LedgerRecord)) {
        let before = self.ledger.clone();
        change(&mut self.ledger);
        if self.ledger != before {
            self.actions.push(Action::Record(self.ledger.clone()));
        }
    }

    fn abort(&mut self, slot: Slot) {
        if self.operations.at(slot).take().is_some() {
            self.actions.push(Action::Abort(slot));
        }
    }

    /// Lets an operator's request continue, even during a pause, until this node streams from the primary.
    fn finish_in_pause(&mut self) {
        self.requests.finishing = true;
        self.postmaster.forget_stream();
    }
}
