//! Text scenarios: what a node does after each step.
//!
//! A script describes the cluster in the syntax of `decide/script.rs`. These statements are added:
//!
//! | statement | meaning |
//! |---|---|
//! | `server:`, `lease:`, `disk:`, `check:`, `group:` and the others in `Fixture::apply` | what this node observes |
//! | `daemon: used=1 adopted` | a new daemon starts, with this ledger |
//! | `step`, `run SECONDS` | the core takes one step, or all steps of that time |
//! | `request restart`, `stop` | an operator's request; the signal to stop |
//! | `done`, `started`, `failed why=TEXT` and the others in `Fixture::end` | the result of the main operation, or of that in the slot `of=` |
//!
//! The lines that begin with `|` are the recorded actions. `MATRIARCH_RECORD=1 cargo test -p matriarch-core scenarios` records them; review
//! the diff.

use super::*;
use crate::cluster::Incarnation;
use crate::cluster::{
    AgedReport, EpochClaim, Failure, Lsn, NodeRequest, Promise, TargetPrimary, Timeline, UpgradePhase,
    VipStatus, Work,
};
use crate::config::{self, Config};
use crate::decide::remote::RemoteServer;
use crate::decide::script::Scenario;
use crate::decide::script_words::{fork, number, timeline, wal_end, words};
use crate::guard::Exit;
use crate::guard::GuardState;
use crate::node::ledger::DataOperation;
use crate::postgres::ServerStatus;
use crate::postgres::{Control, DataDir, InForce, Probe, WalOnDisk};
use crate::procedure::upgrade::duty::{TargetDuty, TargetObservation, TargetOutcome};
use matriarch_testing::recorded;
use std::collections::BTreeMap;
use std::fmt::Write;
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// One node under test.
struct Fixture {
    cluster: Scenario,
    observed: Observation,
    core: Core,
    ledger: LedgerRecord,
    disk: Result<(), String>,
    /// The results of the checks whose names begin so; `None` for one that does not end.
    failing: BTreeMap<String, Option<CheckResult>>,
    /// Whether no leader has answered yet.
    is_unanswered: bool,
    /// The system identifier of the target instance, zero for none; `None` while its inspection hangs.
    target: Option<u64>,
}

fn node_file(name: &str) -> Config {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("node.yml");
    let text = format!(
        "scope: story\nname: {name}\nrestapi: {{listen: '{name}:8008', connect_address: '{name}:8008'}}\nraft:\n  self_addr: \
         {name}:2222\n  data_dir: /raft\n  password: of-this-test-only\npostgresql:\n  listen: {name}:5432\n  connect_address: {name}:5432\n  data_dir: /data\n  \
         authentication:\n    superuser: {{username: postgres, password: a}}\n    replication: {{username: rep, password: b}}\n"
    );
    std::fs::write(&path, text).unwrap();
    config::load(&path, &BTreeMap::new()).unwrap().config
}

impl Fixture {
    /// A replica, `b`, whose daemon has just started beside a stopped PostgreSQL.
    fn new() -> Self {
        let cluster = Scenario::healthy_cluster(&["a", "b", "c"]);
        let config = Arc::new(node_file("b"));
        let section = config.postgresql.as_ref().unwrap();
        let settings = Arc::new(cluster.settings.clone());
        let effective = Arc::new(config::effective(section, "story", &settings, 15));
        let observed = Observation {
            now: cluster.now,
            wall_ms: cluster.wall_ms,
            remote: None,
            survey: Arc::default(),
            config,
            state: Arc::default(),
            settings,
            effective,
            answer: LeaderAnswer::default(),
            group: GroupObservation::default(),
            holder: HolderObservation::default(),
            guard: GuardState {
                connected: true,
                clean: true,
                ..GuardState::default()
            },
            heartbeat: 0,
            probed: Probed::default(),
            server: ServerObservation::default(),
            lease: LeaseObservation {
                is_bound: true,
                ..LeaseObservation::default()
            },
            progress: None,
            vip: VipStatus::No,
            monitoring: Default::default(),
        };
        let ledger = LedgerRecord {
            used: Epoch(1),
            system_id: Some(7),
            incarnation: Some(Incarnation(2)),
            ..LedgerRecord::default()
        };
        Self {
            core: Core::new(5, ledger.clone(), None, &observed),
            cluster,
            observed,
            ledger,
            disk: Ok(()),
            failing: BTreeMap::new(),
            is_unanswered: false,
            target: Some(0),
        }
    }

    /// Another daemon starts: `running=1` if a primary of that epoch ran on meanwhile, `doing=clone` and `adopted` as the ledger
    /// says.
    fn restart(&mut self, words: &[(String, String)]) {
        let mut running = None;
        for (key, value) in words {
            match (key.as_str(), value.as_str()) {
                ("running", epoch) => running = Some(Epoch(number(epoch))),
                ("doing", "bootstrap") => self.ledger.doing = Some(DataOperation::Bootstrap),
                ("doing", "clone") => self.ledger.doing = Some(DataOperation::Clone),
                ("doing", "rewind") => self.ledger.doing = Some(DataOperation::Rewind),
                ("doing", _) => self.ledger.doing = None,
                ("used", epoch) => self.ledger.used = Epoch(number(epoch)),
                ("pledged", ms) => self.ledger.failsafe_promise_ms = number(ms),
                ("adopted", _) => self.ledger.is_adopted = true,
                ("new", _) => self.ledger.is_new = true,
                _ => panic!("daemon: {key}"),
            }
        }
        self.update();
        let seen = self.core.copy.last_seen().clone();
        self.core = Core::new(6, self.ledger.clone(), running, &self.observed);
        self.core.recall(seen);
    }

    fn update(&mut self) {
        let cluster = &self.cluster;
        let observed = &mut self.observed;
        if *observed.settings != cluster.settings {
            observed.settings = Arc::new(cluster.settings.clone());
            let section = observed.config.postgresql.as_ref().unwrap();
            observed.effective = Arc::new(config::effective(section, "story", &observed.settings, 15));
        }
        observed.now = cluster.now;
        observed.heartbeat += 1;
        observed.state = Arc::new(cluster.state.clone());
        let reports = cluster.heard.values().map(|heard| AgedReport {
            report: heard.report.clone(),
            age_ms: cluster.now.since(heard.at),
        });
        observed.answer.digest = Arc::new(reports.collect());
        observed.answer.at = cluster.now;
        observed.answer.revision = cluster.state.revision;
        if self.is_unanswered {
            observed.answer = LeaderAnswer::default();
        }
        observed.probed.at = cluster.now;
        observed.probed.asked_at = cluster.now;
    }

    fn step(&mut self, event: Event) -> String {
        self.update();
        let before = self.core.publisher.report().clone();
        let mut events = vec![event];
        let mut text = String::new();
        while let Some(event) = events.pop() {
            for action in self.core.step(event, &self.observed) {
                match &action {
                    Action::CheckDisk(_) => events.push(Event::DiskChecked(super::DiskCheck {
                        fault: self.disk.clone().err(),
                        ..Default::default()
                    })),
                    Action::Check(check) => {
                        let failing = self
                            .failing
                            .iter()
                            .find(|(name, _)| format!("{check:?}").starts_with(*name));
                        let result = failing.map_or(Some(CheckResult::Passed), |(_, result)| result.clone());
                        events.extend(result.map(|result| Event::Checked(check.clone(), result)));
                    }
                    Action::SaveConfiguration(_) => events.push(Event::ConfigurationSaved),
                    Action::Publish { .. }
                    | Action::RecordSeen(_)
                    | Action::MarkLineage(_)
                    | Action::Abort(Slot::Auxiliary) => {}
                    Action::Begin(Operation::Target(work)) if work.duty == TargetDuty::Inspect => {
                        events.extend(self.inspect_target())
                    }
                    Action::Begin(Operation::Target(work))
                        if matches!(work.duty, TargetDuty::CleanUp { disposal: None, .. }) =>
                    {
                        events.push(Event::Finished(
                            Slot::Auxiliary,
                            OperationResult::Target(TargetOutcome::Done),
                        ))
                    }
                    _ => writeln!(text, "{}", self.action(&action)).unwrap(),
                }
            }
        }
        writeln!(text, "duty {:?}", self.core.duty).unwrap();
        let claim = &self.core.publisher.report().epoch_claim;
        if *claim != before.epoch_claim {
            writeln!(text, "claims {claim:?}").unwrap();
            let postgres = self.core.publisher.report().postgres.as_ref();
            if let (EpochClaim::Ended { end: None, .. }, Some(redo)) =
                (claim, postgres.and_then(|postgres| postgres.redo))
            {
                writeln!(text, "reports redo from {redo}").unwrap();
            }
        }
        let conditions = self.core.publisher.report().monitoring.conditions.iter();
        for condition in conditions.filter(|condition| !before.monitoring.conditions.contains(condition)) {
            writeln!(text, "reports {condition}").unwrap();
        }
        for ended in &before.monitoring.conditions {
            let conditions = &self.core.publisher.report().monitoring.conditions;
            if conditions.iter().all(|condition| condition.code != ended.code) {
                writeln!(text, "no longer reports {}", ended.code.as_str()).unwrap();
            }
        }
        let preparation = &self.core.publisher.report().preparation;
        if let Some(now) = preparation
            && *preparation != before.preparation
        {
            let word = if now.has_failed { "gives up" } else { "prepares" };
            let names = now.ends_queries_on.iter().map(|name| format!(" (now on {name})"));
            writeln!(text, "{word}: {}{}", now.step, names.collect::<String>()).unwrap();
        }
        match (before.pause_request, self.core.publisher.report().pause_request) {
            (None, Some(_)) => text.push_str("requests a pause\n"),
            (Some(_), None) => text.push_str("withdraws the pause request\n"),
            _ => {}
        }
        let is_isolated = |report: &Report| report.postgres.as_ref().is_some_and(|it| it.is_isolated);
        match (is_isolated(&before), is_isolated(self.core.publisher.report())) {
            (false, true) => text.push_str("sheds readers\n"),
            (true, false) => text.push_str("takes readers\n"),
            _ => {}
        }
        if self.core.publisher.report().is_stopping && !before.is_stopping {
            text.push_str("announces its stop\n");
        }
        if self.core.publisher.report().serves != before.serves {
            writeln!(
                text,
                "clients may {}come",
                if before.serves { "not " } else { "" }
            )
            .unwrap();
        }
        text
    }

    /// Takes a step every 200 ms for so many seconds while all members report, and returns what changes, with its time.
    fn run(&mut self, seconds: u64) -> String {
        let mut text = String::new();
        let mut duty = format!("duty {:?}", self.core.duty);
        for step in 1..=5 * seconds {
            self.cluster.now = self.cluster.now.plus(200);
            self.cluster
                .heard
                .values_mut()
                .for_each(|heard| heard.at = self.cluster.now);
            for line in self.step(Event::Observe).lines() {
                let is_new = if line.starts_with("duty ") {
                    std::mem::replace(&mut duty, line.to_owned()) != line
                } else {
                    !text.contains(line)
                };
                if is_new {
                    writeln!(text, "{}.{} s: {line}", step / 5, step % 5 * 2).unwrap();
                }
            }
        }
        text
    }

    fn inspect_target(&self) -> Option<Event> {
        let data = Some(self.target?)
            .filter(|id| *id > 0)
            .map(|id| (id, Timeline(1)));
        let found = TargetObservation {
            exists: data.is_some(),
            data: Ok(data),
            record: Ok(None),
        };
        Some(Event::Finished(
            Slot::Auxiliary,
            OperationResult::Target(TargetOutcome::Found(found)),
        ))
    }

    fn action(&mut self, action: &Action) -> String {
        match action {
            Action::Record(ledger) => {
                let text = difference(&self.ledger, ledger);
                self.ledger = ledger.clone();
                format!("ledger: {text}")
            }
            Action::Arm(epoch) => format!("guard: enforce epoch {epoch}"),
            Action::Disarm => "guard: no deadline".to_owned(),
            Action::Begin(operation) => format!("begin {}", described(operation)),
            Action::Abort(slot) => format!("abort {slot:?}"),
            Action::Log(level, line) => format!("{}: {line}", level.to_string().to_lowercase()),
            Action::Answer { done, .. } => format!("answer {} {}", done.http_status(), done.text),
            Action::Exit(Err(why)) => format!("exit: {why}"),
            Action::Exit(Ok(())) => "exit".to_owned(),
            other => format!("{other:?}"),
        }
    }

    /// Ends the running operation in the slot that `words` name.
    fn end(&mut self, how: &str, words: &[(String, String)]) -> String {
        let value = |name: &str| {
            words
                .iter()
                .find(|(key, _)| key == name)
                .map(|(_, value)| value.as_str())
        };
        let slot = match value("of") {
            Some("proof") => Slot::Proof,
            Some("target") => Slot::Auxiliary,
            Some("checkpoint") => Slot::Checkpoint,
            _ => Slot::Main,
        };
        let end = value("end").map(wal_end);
        let done = match how {
            "done" => OperationResult::Succeeded,
            "started" => OperationResult::Started { raised: false },
            "promoted" => {
                OperationResult::Promoted(Epoch(number(value("epoch").unwrap())), value("fork").map(fork))
            }
            "promised" => {
                OperationResult::Promised(Promise::new(Epoch(number(value("epoch").unwrap())), end.unwrap()))
            }
            "read" => OperationResult::End(
                end.map(|end| WalOnDisk {
                    end,
                    redo: end.lsn,
                    is_damaged: value("damaged").is_some(),
                }),
                value("fork").map(fork),
            ),
            "found" => OperationResult::Inspected(found(words), None),
            "failed" if value("permanent").is_some() => {
                OperationResult::Failed(Failure::permanent(value("why").unwrap()))
            }
            "failed" => OperationResult::Failed(Failure::transient(value("why").unwrap())),
            "not-promoted" => OperationResult::NotPromoted(
                Epoch(number(value("epoch").unwrap())),
                value("why").unwrap().to_owned(),
            ),
            _ => panic!("nothing ends with '{how}'"),
        };
        let running = self.core.operations.at(slot);
        let fits = match &done {
            OperationResult::Started { .. } => matches!(
                running,
                Some(
                    Operation::StartStandby(..)
                        | Operation::RestartStandby { .. }
                        | Operation::RestartForParameters(_)
                        | Operation::CopySlots { .. }
                )
            ),
            OperationResult::Inspected(..) => matches!(running, Some(Operation::Inspect { .. })),
            OperationResult::End(..) => matches!(running, Some(Operation::ReadEnd { .. })),
            _ => running.is_some(),
        };
        if !fits {
            let running = running.map_or("none".to_owned(), |it| it.kind().to_string());
            return format!("ignored, because the running operation is {running}\n")
                + &self.step(Event::Observe);
        }
        self.step(Event::Finished(slot, done))
    }

    /// Applies a statement on this node's machine, or returns the events that it asks for.
    fn apply(&mut self, subject: &str, words: &[(String, String)]) -> bool {
        match subject {
            "server" => words.iter().for_each(|(key, value)| self.server(key, value)),
            "lease" => {
                for (key, value) in words {
                    match key.as_str() {
                        "epoch" => self.observed.lease.epoch = Epoch(number(value)),
                        "left" => self.observed.lease.until = self.cluster.now.plus(number(value)),
                        _ => panic!("lease: {key}"),
                    }
                }
            }
            "target" => {
                self.target = words
                    .iter()
                    .find(|(key, _)| key == "id")
                    .map(|(_, id)| number(id));
                self.core
                    .target
                    .release(&mut self.core.operations, &mut self.core.out);
            }
            "upgrade" => {
                let mut procedure = crate::fixtures::upgrade(self.cluster.state.revision);
                let Work::Upgrade(upgrade) = &mut procedure.work else {
                    unreachable!()
                };
                let system_id = words.first().map_or(0, |(_, id)| number(id));
                upgrade.primary = Some(TargetPrimary {
                    member: "b".into(),
                    system_id,
                    timeline: Timeline(1),
                    copy: Incarnation(9),
                });
                if words.iter().any(|(key, _)| key == "cutover") {
                    upgrade.phase = UpgradePhase::Cutover(self.cluster.state.epoch);
                }
                self.cluster.state.procedures = vec![procedure];
            }
            "upstream" => {
                let value = |name| words.iter().find(|(key, _)| key == name).map(|(_, value)| value);
                let section = self.cluster.settings.standby_cluster.as_mut().unwrap();
                section.slot = value("slot").cloned();
                let restore = value("restore").map(|line| ("restore_command".to_owned(), line.clone()));
                section.recovery = restore.into_iter().collect();
                self.observed.remote = Some(Arc::new(RemoteServer {
                    endpoint: section.endpoints().remove(0),
                    system_id: number(value("system").unwrap()),
                    major: value("major").unwrap().parse().unwrap(),
                    is_reachable: value("unreachable").is_none(),
                    is_primary: true,
                    end: wal_end("1@0/5000000"),
                    history: Vec::new(),
                    cluster: None,
                    rewind: crate::cluster::RewindSource::Ready,
                    asked_at: self.observed.now,
                }));
            }
            "group" => self.observed.group.expelled = words.first().map(|(_, why)| why.clone()),
            "pgbouncer" => {
                for (name, state) in words {
                    let monitoring = match name.as_str() {
                        "b" => &mut self.observed.monitoring,
                        name => {
                            &mut self
                                .cluster
                                .heard
                                .get_mut(&name.into())
                                .unwrap()
                                .report
                                .monitoring
                        }
                    };
                    let request = self.core.publisher.report().pause_request;
                    monitoring.pgbouncer.get_or_insert_default().answered =
                        if state == "paused" { request } else { None };
                }
            }
            "daemon" => self.restart(words),
            "answer" => self.is_unanswered = words.iter().any(|(key, _)| key == "none"),
            "disk" => {
                let why = words.first().filter(|(key, _)| key == "why");
                self.disk = why.map_or(Ok(()), |(_, why)| Err(why.clone()));
            }
            "check" => {
                for (name, result) in words {
                    let result = match result.as_str() {
                        "hangs" => None,
                        "passes" => Some(CheckResult::Passed),
                        "refused" => Some(CheckResult::Logged),
                        "overloaded" => Some(CheckResult::Overloaded("overloaded".to_owned())),
                        "no-answer" => Some(CheckResult::NoAnswer("no answer".to_owned())),
                        error => Some(CheckResult::Error(error.to_owned())),
                    };
                    self.failing.insert(name.clone(), result);
                }
            }
            "logins" => {
                let errors = words
                    .iter()
                    .filter(|(_, why)| why != "ok")
                    .map(|(name, why)| (name.as_str().into(), why.clone()));
                Arc::make_mut(self.observed.monitoring.measurements.get_or_insert_default())
                    .replication_errors = Some(errors.collect());
            }
            "successor" => {
                let others = words.iter().map(|(name, _)| (name.as_str().into(), None));
                self.observed.answer.leader_status = Some(crate::cluster::LeaderStatus {
                    candidates: others.collect(),
                    ..crate::cluster::LeaderStatus::default()
                });
            }
            _ => return false,
        }
        true
    }

    fn server(&mut self, key: &str, value: &str) {
        let guard = &mut self.observed.guard;
        let probed = &mut self.observed.probed;
        match key {
            "down" => {
                guard.postmaster = None;
                guard.clean = true;
                *probed = Probed::default();
            }
            "ending" => (guard.postmaster, guard.clean) = (None, false),
            "starting" => {
                guard.postmaster = Some(number(value) as i32);
                guard.clean = false;
                *probed = Probed::default();
            }
            "replica" | "primary" => {
                let pid = if value.is_empty() {
                    100
                } else {
                    number(value) as i32
                };
                guard.postmaster = Some(pid);
                guard.clean = false;
                let standby = key == "replica";
                probed.postmaster = Some(pid);
                probed.probe = Some(Arc::new(Probe {
                    in_recovery: standby,
                    timeline: Some(Timeline(1)),
                    location: (!standby).then_some(Lsn(0x500_0000)),
                    received: standby.then_some(Lsn(0x500_0000)),
                    replayed: standby.then_some(Lsn(0x500_0000)),
                    in_force: InForce {
                        commits: "on".to_owned(),
                        fsync: true,
                        full_pages: true,
                        ..InForce::default()
                    },
                    ..Probe::default()
                }));
            }
            "exit" => {
                guard.last_exit = Some(match value.split_once(' ') {
                    Some(("signal", signal)) => Exit::Signal(signal.parse().unwrap()),
                    _ => Exit::Code(value.parse().unwrap()),
                })
            }
            "conninfo" => self.observed.server.conninfo = value.to_owned(),
            "unwatched" => self.observed.server.unwatched = Some(value.to_owned()),
            "stopping" => probed.status = Some(ServerStatus::Stopping),
            "silent" => {
                let since = Moment(self.cluster.now.0 - number(value));
                probed.failing_since = Some(since);
                probed.hanging_since = Some(since);
            }
            _ => {
                let probe = Arc::make_mut(probed.probe.as_mut().unwrap());
                match key {
                    "streams" => probe.wal_receiver = Some("streaming".to_owned()),
                    "receiver" => probe.wal_receiver = Some(value.to_owned()),
                    "conflict" => probe.replay_conflict = value != "no",
                    "awaits" => probe.awaits_wal = value != "no",
                    "system" => probe.system_id = Some(number(value)),
                    "reloaded" => probe.loaded_us += 1,
                    "restores" => probe.restores = true,
                    "at" => probe.location = Some(value.parse().unwrap()),
                    "received" => probe.received = Some(value.parse().unwrap()),
                    "cut" => probe.wal_receiver = None,
                    "timeline" => probe.timeline = Some(timeline(value)),
                    "names" => value.clone_into(&mut probe.in_force.names),
                    "reads" => value.clone_into(&mut probe.in_force.conninfo),
                    _ => panic!("server: {key}"),
                }
            }
        }
    }
}

fn found(words: &[(String, String)]) -> DataDir {
    match words.first().map(|(key, value)| (key.as_str(), value.as_str())) {
        Some(("nothing", _)) => DataDir::Absent,
        Some(("incomplete", why)) => DataDir::Incomplete(why.to_owned()),
        Some(("foreign", why)) => DataDir::NotOurs(why.to_owned()),
        Some(("system", id)) => DataDir::Present(Control {
            next_xid: 3,
            recovery_timeline: Timeline(0),
            consistent_at: None,
            system_id: number(id),
            timeline: Timeline(1),
            state: String::new(),
            standby: words.iter().any(|(key, _)| key == "standby"),
            lineage: None,
            checkpoint: Lsn(0),
            redo: Lsn(0x28),
            segment: 0,
            wal_log_hints: true,
            checksums: true,
            at_least: BTreeMap::new(),
        }),
        other => panic!("found {other:?}"),
    }
}

/// What an operation is given, as far as an operator would want to know.
fn described(operation: &Operation) -> String {
    let configured = |wanted: &DesiredConfig| {
        let from = wanted.upstream.as_ref().map(|upstream| {
            let alias = upstream.alias.as_ref().map(|alias| format!(" as '{alias}'"));
            format!(" from {}{}", upstream.host, alias.unwrap_or_default())
        });
        let names = wanted.names.as_ref().map(|names| format!(", names '{names}'"));
        format!("{}{}", from.unwrap_or_default(), names.unwrap_or_default())
    };
    match operation {
        Operation::StartStandby(wanted, _)
        | Operation::RestartForParameters(wanted)
        | Operation::RestartStandby { wanted, .. } => {
            format!("{}{}", operation.kind(), configured(wanted))
        }
        Operation::Target(work) => format!("target: {:?}", work.duty),
        Operation::Configure { wanted, .. } => format!("configure{}", configured(wanted)),
        Operation::Promote {
            epoch,
            wanted,
            timelines: (from, to),
            standby,
            ..
        } => format!(
            "promote in epoch {epoch}, timeline {from} to {to}{}{}",
            configured(wanted),
            if *standby != Standby::Unarmed || wanted.is_nameless() {
                ""
            } else {
                ", after a restartpoint"
            }
        ),
        Operation::Restart { epoch, wanted, .. } => {
            format!("restart in epoch {epoch}{}", configured(wanted))
        }
        Operation::Bootstrap { epoch, create, .. } => format!("bootstrap in epoch {epoch}, create: {create}"),
        Operation::Promise { epoch, running, .. } => format!("promise epoch {epoch}, running: {running}"),
        Operation::Unblock { readers } => format!("unblock, readers: {readers}"),
        Operation::Prove {
            synced,
            is_barrier_only: true,
            ..
        } => format!("write the barrier of epoch {}", synced.epoch),
        Operation::Prove { synced, .. } => {
            format!("prove change {} of epoch {}", synced.serial, synced.epoch)
        }
        Operation::Prepare {
            grace_ms: Some(ms), ..
        } => format!("checkpoint, after {ms} ms for long transactions"),
        Operation::Fence(why) => format!("fence: {why}"),
        Operation::Stop(stop) => format!("stop: {stop:?}"),
        Operation::Clone { from, why, .. } => match &from.at {
            Some(at) => {
                let kept = from.keeps_old.then_some(", keeping the old data");
                let slot = from.slot.as_ref().map(|slot| format!(", with slot {slot}"));
                format!(
                    "copy from {at}{}{}: {why}",
                    kept.unwrap_or_default(),
                    slot.unwrap_or_default()
                )
            }
            None => format!("restore: {why}"),
        },
        Operation::Rewind { from, why, .. } => format!("rewind from {from}: {why}"),
        other => other.kind().to_string(),
    }
}

fn difference(before: &LedgerRecord, after: &LedgerRecord) -> String {
    let mut changes = Vec::new();
    let mut note = |differs: bool, text: String| changes.extend(differs.then_some(text));
    note(before.used != after.used, format!("epoch {} is used", after.used));
    note(
        before.promised != after.promised,
        format!("nothing older than epoch {} is followed", after.promised),
    );
    note(
        before.incarnation != after.incarnation,
        "another copy of the data".to_owned(),
    );
    note(
        before.reached != after.reached,
        format!("reached {:?}", after.reached),
    );
    note(before.doing != after.doing, format!("doing {:?}", after.doing));
    note(
        before.is_adopted != after.is_adopted,
        format!("adopted: {}", after.is_adopted),
    );
    note(
        before.system_id != after.system_id,
        "the system identifier".to_owned(),
    );
    note(
        before.failsafe_promise_ms != after.failsafe_promise_ms,
        format!(
            "promised to take over from nobody for {} ms",
            after.failsafe_promise_ms
        ),
    );
    note(
        before.exchanging != after.exchanging,
        format!("exchanging for {:?}", after.exchanging),
    );
    note(
        before.rebuilds != after.rebuilds,
        format!("rebuilds: {}", after.rebuilds),
    );
    note(
        before.upstream_id != after.upstream_id,
        format!("upstream {:?}", after.upstream_id),
    );
    note(
        before.failsafe_position != after.failsafe_position,
        format!("{:?} was there", after.failsafe_position),
    );
    note(before.is_new != after.is_new, format!("new: {}", after.is_new));
    changes.join(", ")
}

fn request(words: &[(String, String)]) -> NodeRequest {
    match words.first().map(|(key, _)| key.as_str()) {
        Some("restart") => NodeRequest::Restart {
            request: "{}".to_owned(),
        },
        Some("reinit") => NodeRequest::Reinitialize {
            force: false,
            from_leader: false,
        },
        Some("keep") => {
            let value = |name| &words.iter().find(|(key, _)| key == name).unwrap().1;
            NodeRequest::KeepPrimary {
                primary: value("keep").clone(),
                epoch: Epoch(number(value("epoch"))),
                ttl_ms: number(value("ttl")),
                position: Lsn(0x500_0000 + number(value("ahead"))),
            }
        }
        other => panic!("order: {other:?}"),
    }
}

fn transcript(script: &str) -> String {
    let mut fixture = Fixture::new();
    let mut text = String::new();
    for line in script.lines().filter(|line| !line.starts_with('|')) {
        writeln!(text, "{line}").unwrap();
        let line = line.split_once('#').map_or(line, |(line, _)| line).trim();
        let (subject, rest) = line.split_once(": ").unwrap_or((line, ""));
        let given = words(rest);
        if fixture.apply(subject, &given) {
            continue;
        }
        let (verb, rest) = line.split_once(' ').unwrap_or((line, ""));
        let found = match verb {
            "step" => fixture.step(Event::Observe),
            "run" => fixture.run(number(rest)),
            "unarmed" => fixture.step(Event::ArmFailed(Epoch(number(rest)))),
            "stop" => fixture.step(Event::Stop),
            "request" => fixture.step(Event::Request(request(&words(rest)), 1)),
            "done" | "started" | "promoted" | "promised" | "read" | "found" | "failed" | "not-promoted" => {
                fixture.end(verb, &words(rest))
            }
            _ => {
                assert_eq!(fixture.cluster.apply_line(line), None, "unknown: {line}");
                continue;
            }
        };
        found.lines().for_each(|line| writeln!(text, "| {line}").unwrap());
    }
    text
}

#[test]
fn scenarios() {
    let dir = Path::new(env!("CARGO_MANIFEST_DIR")).join("node/testdata");
    let entries = dir.read_dir().unwrap();
    let mut files: Vec<PathBuf> = entries.map(|entry| entry.unwrap().path()).collect();
    files.sort();
    assert!(!files.is_empty());
    for file in files {
        let script = std::fs::read_to_string(&file).unwrap();
        recorded(&file, &transcript(&script));
    }
}

#[test]
fn no_two_copies_have_the_same_identity() {
    let mut fixture = Fixture::new();
    let mut copies = std::collections::BTreeSet::new();
    for _ in 0..1_000 {
        fixture.observed.now = fixture.observed.now.plus(1);
        assert!(copies.insert(fixture.core.copy.new_incarnation(fixture.observed.now)));
    }
}

#[test]
fn the_duty_rule_table_matches_the_recorded_one() {
    let mut text = String::new();
    for rule in duty_rules::DUTY_RULES {
        writeln!(text, "{:<20} {}", rule.name, rule.description).unwrap();
    }
    let dir = Path::new(env!("CARGO_MANIFEST_DIR"));
    recorded(&dir.join("decide/testdata/duty_rules.txt"), &text);
}

#[test]
fn the_ledger_excludes_older_releases_once_the_log_has_a_higher_level() {
    let mut fixture = Fixture::new();
    let before = fixture.ledger.version;
    fixture.step(Event::Observe);
    assert_eq!(fixture.ledger.version, before);
    fixture.cluster.state.raised_level = Some(2);
    fixture.step(Event::Observe);
    assert_eq!(fixture.ledger.version, 2);
}

#[test]
fn the_report_names_a_rule_only_if_it_is_an_exception() {
    let mut fixture = Fixture::new();
    fixture.is_unanswered = true;
    fixture.step(Event::Observe);
    assert_eq!(
        fixture.core.publisher.report().duty_rule.as_deref(),
        Some("catching-up")
    );
    fixture.is_unanswered = false;
    fixture.step(Event::Observe);
    assert_eq!(fixture.core.publisher.report().duty_rule, None);
}
