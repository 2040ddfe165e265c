//! Text scripts for tests of decisions: statements describe a scenario, questions ask what is decided in it.
//!
//! A statement is `subject: words`; a word is `flag`, `key=value` or `key="some text"`. A line without a colon is a
//! question (see `golden.rs`). Times are milliseconds *ago*; `time: +500` advances the clock by 500 ms.

use super::duty::{Data, Local, Process};
use super::script_sync;
use super::script_words::{fork, member_info, names, number, role, set_report, timeline, wal_end, words};
use super::view::{ReceivedReport, View};
use crate::cluster::{
    Epoch, EpochClaim, Fitness, Incarnation, Lsn, Member, MemberName, Moment, Origin, Pause, PostgresReport,
    PostgresState, Primacy, Promotion, Report, Revision, Role, ScheduledTime, Settings, StandbyCluster,
    State, Switchover, SwitchoverUnderWay, Timeline, WalEnd,
};
use std::collections::BTreeMap;

/// A scenario: the agreed state, the reports received, and the local state of one node.
pub(crate) struct Scenario {
    pub(crate) now: Moment,
    pub(crate) state: State,
    pub(crate) settings: Settings,
    pub(crate) heard: BTreeMap<MemberName, ReceivedReport>,
    pub(crate) lead_since: Moment,
    pub(crate) last_grant: Option<Moment>,
    pub(crate) held_since: Moment,
    pub(crate) former_lease_from: Option<Moment>,
    pub(crate) ttl_since: Moment,
    pub(crate) late_at: Moment,
    pub(crate) sync_since: Moment,
    pub(crate) switchover_since: Moment,
    pub(crate) wall_ms: u64,
    pub(crate) partners: Vec<String>,
    pub(crate) local: OwnedLocal,
}

/// The owned values that [`Local`] borrows.
pub(crate) struct OwnedLocal {
    pub(crate) me: MemberName,
    pub(crate) data: Data,
    pub(crate) process: Process,
    pub(crate) promised: (Epoch, bool),
    pub(crate) used: Epoch,
    pub(crate) running: Option<Epoch>,
    pub(crate) lease_epoch: Epoch,
    pub(crate) lease_until: Moment,
    pub(crate) is_adopted: bool,
    pub(crate) leaving: bool,
}

const START: Moment = Moment(1_000_000);
pub(super) const SYSTEM: u64 = 7;
const POSITION: Lsn = Lsn(0x500_0000);

impl Scenario {
    pub(crate) fn view(&self) -> View<'_> {
        View {
            now: self.now,
            state: &self.state,
            settings: &self.settings,
            reports: &self.heard,
            lead_since: self.lead_since,
            last_grant: self.last_grant,
            held_since: self.held_since,
            former_lease_from: self.former_lease_from,
            ttl_since: self.ttl_since,
            late_at: self.late_at,
            sync_since: self.sync_since,
            switchover_since: self.switchover_since,
            wall_ms: self.wall_ms,
            partners: &self.partners,
        }
    }

    pub(crate) fn local(&self) -> Local<'_> {
        Local {
            me: &self.local.me,
            data: self.local.data.clone(),
            fork: None,
            reached: None,
            primary: None,
            unconfirmed_ms: 60_000,
            promised: self.local.promised,
            process: self.local.process,
            used: self.local.used,
            running: self.local.running,
            lease_epoch: self.local.lease_epoch,
            lease_until: self.local.lease_until,
            is_adopted: self.local.is_adopted,
            is_unopened: false,
            leaving: self.local.leaving,
            is_unmanaged: self.state.pause.is_on(),
            is_standby_cluster: self.settings.standby_cluster.is_some(),
            upstream_id: None,
        }
    }

    /// A cluster without data; this node has led for a minute.
    pub(crate) fn empty(names: &[&str]) -> Self {
        let mut scenario = Self {
            now: START,
            state: State::default(),
            settings: Settings::default(),
            heard: BTreeMap::new(),
            lead_since: Moment(START.0 - 60_000),
            last_grant: None,
            held_since: Moment(START.0 - 60_000),
            former_lease_from: None,
            ttl_since: Moment(START.0 - 60_000),
            late_at: Moment(0),
            sync_since: Moment(START.0 - 60_000),
            switchover_since: START,
            wall_ms: 1_800_000_000_000,
            partners: names.iter().map(|name| format!("{name}:2222")).collect(),
            local: OwnedLocal {
                me: MemberName::from(names.first().copied().unwrap_or("a")),
                data: Data::Absent,
                process: Process::Down,
                promised: (Epoch(0), false),
                used: Epoch(0),
                running: None,
                lease_epoch: Epoch(0),
                lease_until: Moment(0),
                is_adopted: false,
                leaving: false,
            },
        };
        for (number, name) in names.iter().enumerate() {
            let info = member_info(name, number);
            let fitness = Fitness::Unfit(
                "it has not caught up with the primary since it joined or was reinitialized".to_owned(),
            );
            let mut report = Report::first(info.clone());
            report.postgres = Some(PostgresReport::default());
            report.empty = true;
            report.self_tests.unproven.clear();
            let member = Member { info, fitness };
            scenario.state.members.insert((*name).into(), member);
            let received = ReceivedReport {
                report,
                at: START,
                followed_at: START,
                streamed_at: START,
                steady_since: START,
                ended_at: None,
                last_measured: None,
            };
            scenario.heard.insert((*name).into(), received);
        }
        scenario
    }

    /// A healthy cluster: the first member has been primary since the bootstrap in epoch 1, the others stream from
    /// it.
    pub(crate) fn healthy_cluster(names: &[&str]) -> Self {
        let mut scenario = Self::empty(names);
        let primary = scenario.local.me.clone();
        scenario.state.system_id = Some(SYSTEM);
        scenario.state.epoch = Epoch(1);
        scenario.state.first = Some(Timeline(1));
        scenario.state.reserved = Timeline(1);
        scenario.state.ttl_ms = 2_000;
        scenario.state.wait_ttl_ms = 2_000;
        scenario.state.primacy = Primacy::Held {
            member: primary.clone(),
            epoch: Epoch(1),
            origin: Origin::Bootstrap,
            timeline: Some(Timeline(1)),
        };
        scenario.last_grant = Some(START);
        for (number, member) in scenario.state.members.values_mut().enumerate() {
            member.fitness = Fitness::Fit;
            member.info.incarnation = Some(Incarnation(number as u64 + 1));
        }
        for (name, received) in &mut scenario.heard {
            received.report.info = scenario.state.members[name].info.clone();
            let postgres = received.report.postgres.as_mut().unwrap();
            postgres.state = PostgresState::Running;
            postgres.timeline = Some(Timeline(1));
            postgres.system_id = Some(SYSTEM);
            if *name == primary {
                received.report.epoch_claim = EpochClaim::Holding { epoch: Epoch(1) };
                postgres.role = Role::Primary;
                postgres.location = Some(POSITION);
            } else {
                postgres.role = Role::Replica;
                postgres.received = Some(POSITION);
                postgres.replayed = Some(POSITION);
                postgres.streamed_in = Some(Epoch(1));
                postgres.replication_state = Some("streaming".to_owned());
            }
        }
        let end = Some(WalEnd {
            timeline: Timeline(1),
            lsn: POSITION,
        });
        scenario.local.data = Data::Present {
            system_id: SYSTEM,
            end,
        };
        scenario
    }

    fn ago(&self, ms: &str) -> Moment {
        Moment(self.now.0 - number(ms))
    }

    /// Applies a statement, or returns the question.
    pub(crate) fn apply_line<'a>(&mut self, line: &'a str) -> Option<&'a str> {
        let line = line.split_once('#').map_or(line, |(line, _)| line).trim();
        match line.split_once(": ") {
            Some((subject, rest)) => self.apply_statement(subject, &words(rest)),
            None if line.is_empty() => {}
            None => return Some(line),
        }
        None
    }

    fn apply_statement(&mut self, subject: &str, words: &[(String, String)]) {
        match subject {
            "members" => *self = Self::healthy_cluster(&names(words)),
            "empty" => *self = Self::empty(&names(words)),
            "commit" => {
                let (rule, super::rules::Verdict::Propose(act, _)) = super::rules::plan(&self.view()) else {
                    panic!("nothing is proposed");
                };
                assert_eq!(names(words), [rule]);
                super::random::apply_act(self, rule, act);
            }
            "receive" => {
                for name in names(words) {
                    self.heard.get_mut(&MemberName::from(name)).unwrap().at = self.now;
                }
            }
            "time" => words.iter().for_each(|(key, value)| self.time(key, value)),
            "cluster" => words.iter().for_each(|(key, value)| self.cluster(key, value)),
            "settings" => words.iter().for_each(|(key, value)| self.setting(key, value)),
            "primacy" => self.primacy(words),
            "switchover" => self.switchover(words),
            "sync" => words
                .iter()
                .for_each(|(key, value)| script_sync::apply_statement(self, key, value)),
            "local" => words.iter().for_each(|(key, value)| self.set_local(key, value)),
            name => {
                let name = MemberName::from(name);
                assert!(self.heard.contains_key(&name), "nobody is named {name}");
                for (key, value) in words {
                    self.member(&name, key, value);
                }
            }
        }
    }

    fn time(&mut self, key: &str, value: &str) {
        match key {
            "leads" => self.lead_since = self.ago(value),
            "granted" => self.last_grant = (value != "never").then(|| self.ago(value)),
            "former" => self.former_lease_from = Some(self.ago(value)),
            "held" => self.held_since = self.ago(value),
            "ttl" => self.ttl_since = self.ago(value),
            "late" => self.late_at = self.ago(value),
            "agreed" => self.sync_since = self.ago(value),
            later => self.now = self.now.plus(number(later.strip_prefix('+').unwrap())),
        }
    }

    fn cluster(&mut self, key: &str, value: &str) {
        match key {
            "ttl" => self.state.ttl_ms = number(value),
            "waits" => self.state.wait_ttl_ms = number(value),
            "pause" => {
                self.state.pause = match value {
                    "on" => Pause::On,
                    "off" => Pause::Off,
                    since => Pause::Ending {
                        since: Revision(number(since)),
                    },
                }
            }
            "impaired" => self.state.impaired_at_ms = Some(self.wall_ms - number(value)),
            "impaired_by" => {
                let kind = serde_json::from_value(value.into()).unwrap();
                self.state
                    .impaired_by
                    .insert(kind, self.state.impaired_at_ms.unwrap());
            }
            "unreplaced" => self.state.impaired_timeline = self.state.timeline(),
            "min" => self.state.min_wal = Some(wal_end(value)),
            "inherited" => self.state.inherited_wal = Some(wal_end(value)),
            "reserved" => self.state.reserved = timeline(value),
            "system" => self.state.system_id = (value != "none").then(|| number(value)),
            "superseded" => drop(self.state.superseded.insert(number(value))),
            "removed" => drop(self.state.removed.insert(MemberName::from(value), 0)),
            "partner" => self.partners.push(value.to_owned()),
            "history" => {
                let fork = fork(value);
                let (member, epoch) = self.state.primacy.held().unwrap();
                self.state.timelines.push(Promotion {
                    timeline: fork.timeline,
                    parent: fork.parent,
                    switch: fork.switch,
                    member: member.clone(),
                    incarnation: None,
                    epoch,
                    rule: "promote-after-lease".to_owned(),
                    at_ms: 0,
                });
            }
            "config" => value.clone_into(&mut self.state.config),
            _ => panic!("cluster: {key}"),
        }
    }

    fn setting(&mut self, key: &str, value: &str) {
        match key {
            "primary_start_timeout_s" => self.settings.primary_start_timeout_s = number(value),
            "maximum_lag_on_failover" => self.settings.maximum_lag_on_failover = number(value),
            "member_slots_ttl_ms" => self.settings.member_slots_ttl_ms = number(value),
            "ttl_ms" => self.settings.ttl_ms = number(value),
            "maximum_ttl_ms" => self.settings.maximum_ttl_ms = number(value),
            "primary_hang_timeout_ms" => self.settings.primary_hang_timeout_ms = number(value),
            "drained" | "stopped" => {
                let drain = crate::cluster::Drain {
                    since_ms: 0,
                    until_restart_of: (key == "stopped").then(|| crate::cluster::Drain::run_name(7)),
                };
                self.settings.drained.insert(value.into(), drain);
            }
            "failsafe_mode" => self.settings.failsafe_mode = true,
            "use_pg_rewind" => self.settings.postgresql.use_pg_rewind = true,
            "keep_on_rewind_failure" => self.settings.postgresql.remove_on_rewind_failure = Some(false),
            "use_slots" => self.settings.postgresql.use_slots = value != "no",
            "standby" => {
                self.settings.standby_cluster = (value != "no").then(|| StandbyCluster {
                    host: Some(value.to_owned()),
                    port: 5432,
                    slot: None,
                    recovery: BTreeMap::new(),
                    replica_methods: Vec::new(),
                    synchronous: false,
                });
            }
            "report_interval_ms" => self.settings.report_interval_ms = number(value),
            _ => panic!("settings: {key}"),
        }
    }

    /// `primacy: b epoch=2 promotion timeline=2`, agreed just now.
    fn primacy(&mut self, words: &[(String, String)]) {
        let mut epoch = self.state.epoch.next();
        let mut origin = Origin::Promotion;
        let mut on = None;
        let (who, rest) = words.split_first().unwrap();
        for (key, value) in rest {
            match key.as_str() {
                "epoch" => epoch = Epoch(number(value)),
                "timeline" => on = Some(timeline(value)),
                "bootstrap" => origin = Origin::Bootstrap,
                "promotion" => origin = Origin::Promotion,
                "restart" => origin = Origin::Restart,
                "standby" => {
                    origin = Origin::Standby;
                    self.state.handover.role = crate::cluster::ClusterRole::Standby;
                }
                _ => panic!("primacy: {key}"),
            }
        }
        self.state.epoch = epoch;
        self.state.reserved = self.state.reserved.max(on.unwrap_or_default());
        self.state.primacy = Primacy::Held {
            member: MemberName::from(who.0.as_str()),
            epoch,
            origin,
            timeline: on,
        };
        self.last_grant = None;
        self.held_since = self.now;
    }

    /// `switchover: failover from=a to=b begun=1/b loss in=1000`: without `begun` it is scheduled `in` milliseconds. `switchover:
    /// none` cancels it.
    fn switchover(&mut self, words: &[(String, String)]) {
        if words.iter().any(|(key, _)| key == "none") {
            self.state.switchover = None;
            return;
        }
        let mut switchover = Switchover {
            impairment: None,
            failover: false,
            from: None,
            to: None,
            at: None,
            accept_loss: false,
            under_way: None,
            asked: Revision(9),
        };
        for (key, value) in words {
            match key.as_str() {
                "failover" => switchover.failover = true,
                "loss" => switchover.accept_loss = true,
                "from" => switchover.from = Some(value.as_str().into()),
                "to" => switchover.to = Some(value.as_str().into()),
                "begun" => {
                    let (epoch, to) = value.split_once('/').unwrap();
                    switchover.under_way = Some(SwitchoverUnderWay {
                        epoch: Epoch(number(epoch)),
                        to: to.into(),
                    });
                }
                "in" => {
                    let ms = self.wall_ms.checked_add_signed(value.parse().unwrap()).unwrap();
                    let iso = format!("{ms} ms");
                    switchover.at = Some(ScheduledTime { ms, iso });
                }
                _ => panic!("switchover: {key}"),
            }
        }
        self.state.switchover = Some(switchover);
        self.switchover_since = self.now;
    }

    fn member(&mut self, name: &MemberName, key: &str, value: &str) {
        let ago = |ms: &str| Moment(self.now.0 - number(ms));
        let received = self.heard.get_mut(name).unwrap();
        let member = self.state.members.get_mut(name);
        match (key, member) {
            ("age", _) => received.at = ago(value),
            ("followed", _) => received.followed_at = ago(value),
            ("late", _) => received.report.late_ms = number(value),
            ("streaming", _) => received.streamed_at = ago(value),
            ("since", _) => received.ended_at = Some(ago(value)),
            ("forgotten", _) => {
                self.state.members.remove(name);
            }
            ("fit", Some(member)) => member.fitness = Fitness::Fit,
            ("unfit", Some(member)) => member.fitness = Fitness::Unfit(value.to_owned()),
            ("trip", _) => received.report.monitoring.round_trips_ms = [(0, number(value))].into(),
            // `reaches=2:0,3:101`: the voters by Raft id, each with the bits of its late responses.
            ("reaches", _) => {
                let voters = value.split(',').map(|pair| pair.split_once(':').unwrap());
                let late = voters.map(|(id, bits)| (number(id), u32::from_str_radix(bits, 2).unwrap()));
                received.report.late_responses = late.collect();
                let ids = received.report.late_responses.keys();
                received.report.monitoring.round_trips_ms = ids.map(|id| (*id, 0)).collect();
            }
            ("steady", _) => received.steady_since = ago(value),
            ("nofailover" | "priority" | "witness" | "site", Some(member)) => {
                match key {
                    "site" => member.info.site = Some(value.to_owned()),
                    "nofailover" => member.info.tags.nofailover = true,
                    "priority" => member.info.tags.failover_priority = value.parse().unwrap(),
                    _ => {
                        member.info.postgres = None;
                        received.report.postgres = None;
                    }
                }
                received.report.info = member.info.clone();
            }
            ("again", _) => received.report.again = Some(Epoch(number(value))),
            ("ended", _) => {
                received.report.epoch_claim = EpochClaim::Ended {
                    epoch: Epoch(number(value)),
                    end: None,
                    why: "postmaster died".to_owned(),
                };
                received.ended_at.get_or_insert(self.now);
            }
            _ => set_report(&mut received.report, key, value),
        }
    }

    fn set_local(&mut self, key: &str, value: &str) {
        let local = &mut self.local;
        match (key, value) {
            ("me", _) => local.me = value.into(),
            ("data", "unknown") => local.data = Data::Unknown,
            ("data", "absent") => local.data = Data::Absent,
            ("data", "unread") => {
                local.data = Data::Present {
                    system_id: SYSTEM,
                    end: None,
                }
            }
            ("data", _) => {
                local.data = Data::Present {
                    system_id: SYSTEM,
                    end: Some(wal_end(value)),
                }
            }
            ("alien", _) => {
                local.data = Data::Present {
                    system_id: number(value),
                    end: None,
                }
            }
            ("broken", _) => local.data = Data::Broken(value.to_owned()),
            ("down", _) => local.process = Process::Down,
            ("ending", _) => local.process = Process::Ending,
            ("up", "") => local.process = Process::Up(None),
            ("up", _) => local.process = Process::Up(Some(role(value))),
            ("used", _) => local.used = Epoch(number(value)),
            ("running", "none") => local.running = None,
            ("running", _) => local.running = Some(Epoch(number(value))),
            ("lease", _) => local.lease_epoch = Epoch(number(value)),
            ("left", _) => local.lease_until = self.now.plus(number(value)),
            ("guest", _) => local.is_adopted = value != "no",
            ("leaving", _) => local.leaving = true,
            ("promised", _) => local.promised = (Epoch(number(value)), false),
            ("kept", _) => local.promised.1 = true,
            _ => panic!("local: {key}"),
        }
    }
}
