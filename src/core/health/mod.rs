//! The health model: one pure function from what a node knows to a list of conditions. `matriarch status`, `list`, `explain`, the REST
//! API, the web page and the metrics only display its result. `docs/design.md`, section 10, has the rules.
//!
//! A new condition is a row in [`crate::cluster::condition`], a check in the file of its topic, and a section in `docs/runbook.md`.

mod backup;
mod capabilities;
mod contact;
mod drained;
mod durability;
mod failover;
mod other_clusters;
mod resources;
mod self_tests;
mod sites;
#[cfg(test)]
mod tests;
mod writes;

pub use backup::BackupHealth;
pub use contact::lost_contact;
pub use sites::SiteHealth;

use crate::cluster::{
    Code, Condition, Facts, Measurements, MemberName, Moment, PostgresReport, PostgresState, Report,
    ServerMeasurements, Severity, Topic, Usage,
};
use crate::decide::capabilities::{Baseline, Capabilities};
use serde::{Deserialize, Serialize};
use std::cmp::Reverse;
use std::collections::BTreeMap;

/// The health of a cluster as one node knows it; the document of `GET /status`.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Health {
    /// The name of the cluster.
    pub scope: String,
    /// The node that answers.
    pub name: MemberName,
    /// The highest severity of the conditions.
    pub status: Severity,
    /// Whether the node is in contact with the Raft leader; otherwise it knows only itself.
    pub is_current: bool,
    /// Whether this is a standby cluster.
    #[serde(default)]
    pub is_standby_cluster: bool,
    /// Can clients write now?
    pub writes: Answer,
    /// Which further failure would the cluster survive?
    pub failover: Answer,
    /// Is every acknowledged commit on a standby too, and archived? Never `Ok` while commits do not wait for one, even without a condition.
    pub durability: Answer,
    /// What is running out, or differs between members?
    pub resources: Answer,
    /// The expected time from the detection of a failure to the first commit, milliseconds; `None` if it is unknown.
    #[serde(default)]
    pub failover_ms: Option<u64>,
    /// The same with its cause, for display; `None` without a primary and a standby that may be promoted.
    #[serde(default)]
    pub failover_time: Option<String>,
    /// `None` unless the primary delays writers, or has tried to.
    #[serde(default)]
    pub flow_control: Option<crate::cluster::FlowState>,
    /// The state of WAL archiving, for display.
    pub archive: String,
    /// The backups; `None` unless the primary has a repository.
    pub backups: Option<BackupHealth>,
    /// The virtual IP and its holder, for display; `None` if no reachable member has one configured.
    pub vip: Option<String>,
    /// That address.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub vip_address: Option<core::net::IpAddr>,
    /// How applications connect.
    #[serde(default)]
    pub connect: crate::connect::Routes,
    /// All members, by name.
    pub members: Vec<MemberHealth>,
    /// The sites of the members, by name.
    #[serde(default)]
    pub sites: Vec<SiteHealth>,
    /// What is wrong, most serious first.
    pub conditions: Vec<Condition>,
}

/// The answer to one of the four questions.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Answer {
    /// The highest severity of the conditions that concern it; at least `Unknown` if it could not be checked.
    pub status: Severity,
    /// One line for display.
    pub summary: String,
    /// The condition that determines `status`, unless `summary` is about it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cause: Option<String>,
}

/// One member; values that are not known are `None`.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct MemberHealth {
    /// Its name.
    pub name: MemberName,
    /// `primary`, `standby leader`, `sync standby`, `standby` or `witness`.
    pub role: String,
    /// The state as in `matriarch list`.
    pub state: String,
    /// Whether it is drained.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_drained: bool,
    /// Whether its conditions are left out for that reason.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_excused: bool,
    /// Bytes of the primary's WAL that it has not replayed.
    pub lag: Option<u64>,
    /// The round-trip time to the primary, milliseconds.
    pub round_trip_ms: Option<u64>,
    /// Client connections.
    pub connections: Option<Usage>,
    /// Whether it reports a built-in proxy.
    #[serde(default)]
    pub has_proxy: bool,
    /// Where that proxy accepts writing clients, as `host:port`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub proxy: Option<String>,
    /// Whether it monitors a PgBouncer.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub has_pgbouncer: bool,
    /// Its site.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub site: Option<String>,
    /// The space of its fullest file system, bytes.
    pub disk: Option<Usage>,
    /// Whether the cluster would keep working without it.
    pub loss_is_survived: Option<bool>,
    /// What it could do after a restart or a failover; empty without a recent report.
    #[serde(default)]
    pub capabilities: Vec<crate::cluster::Finding>,
    /// What is known about the pages of its data.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub scrub: Option<crate::cluster::ScrubStatus>,
    /// The same, for display.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub scrub_summary: Option<String>,
    /// How long ago the last scrub began that its running server has completed, milliseconds.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub scrub_age_ms: Option<u64>,
    /// Its part in a rotation of the passwords.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rotation: Option<crate::cluster::RotationStatus>,
    /// The results of its self-tests.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub self_tests: Option<crate::cluster::SelfTests>,
    /// The data directories that it keeps besides its own.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub set_aside: Vec<crate::cluster::SetAside>,
}

/// Assesses the cluster. The result is `Ok` only on recent evidence from every member.
pub fn assess(facts: &Facts, now: Moment) -> Health {
    let evidence = Evidence::new(facts, now);
    let mut found = Vec::new();
    if evidence.is_current {
        writes::check(&evidence, &mut found);
        failover::check(&evidence, &mut found);
        durability::check(&evidence, &mut found);
        sites::check(&evidence, &mut found);
        backup::check(&evidence, &mut found);
    } else {
        contact::check(facts, now, &mut found);
    }
    for (name, report) in &evidence.reports {
        let mut own = report.monitoring.conditions.clone();
        own.extend(missing_measurement(report).map(|(condition, _)| condition));
        self_tests::check_member(&evidence, report, &mut own);
        failover::check_member(&evidence, report, &mut own);
        failover::check_delay(&evidence, report, &mut own);
        capabilities::check_member(&evidence, report, &mut own);
        resources::check_member(&evidence, report, &mut own);
        found.extend(own.into_iter().map(|condition| condition.on(name)));
    }
    writes::check_poolers(&evidence, &mut found);
    drained::check(&evidence, &mut found);
    let outages = failover::predict(&evidence, &mut found);
    let (failover_ms, failover_time) = failover::predict_time(&evidence, &mut found).unzip();
    found.sort_by_key(|condition| (Reverse(condition.severity), condition.code));
    let doubt = failover::doubt(&evidence, &found);
    let is_known = |outage: &&Option<String>| outage.is_some() || doubt.is_none();
    let worst = |concerns: &dyn Fn(Topic) -> bool| {
        let relevant = found
            .iter()
            .filter(|condition| concerns(evidence.topic(condition)));
        relevant
            .map(|condition| condition.severity)
            .max()
            .unwrap_or(Severity::Ok)
    };
    let answer = |topic: Topic, summary: String| Answer {
        cause: found
            .iter()
            .find(|condition| [topic, Topic::All].contains(&evidence.topic(condition)))
            .filter(|condition| evidence.is_current && !summary.contains(&condition.message))
            .map(Condition::statement),
        status: match worst(&|of| of == topic || of == Topic::All) {
            Severity::Ok if !evidence.covers(topic) || (topic == Topic::Failover && doubt.is_some()) => {
                Severity::Unknown
            }
            status => status,
        },
        summary: if evidence.is_current {
            summary
        } else {
            "no contact with the Raft leader".to_owned()
        },
    };
    let mut durability = answer(Topic::Durability, durability::summary(&evidence));
    // A mode that the operator has chosen is no condition, so it raises no alert. It is not called durable either.
    if durability.status == Severity::Ok && durability::is_unreplicated(&evidence) {
        durability.status = Severity::Warning;
    }
    // Neither is a drain, which leaves the cluster without a spare.
    let mut failover = answer(Topic::Failover, failover::summary(&outages, doubt));
    if failover.status == Severity::Ok
        && outages.values().any(Option::is_some)
        && !facts.settings.drained.is_empty()
    {
        failover.status = Severity::Warning;
    }
    let members = facts.state.members.keys();
    Health {
        scope: facts.scope.clone(),
        name: facts.me.clone(),
        status: worst(&|_| true),
        is_current: evidence.is_current,
        is_standby_cluster: facts.state.primacy.is_standby(),
        writes: answer(Topic::Writes, writes::summary(&evidence, &found)),
        failover,
        durability,
        resources: answer(Topic::Resources, resources::summary(&found)),
        failover_ms: failover_ms.flatten(),
        failover_time,
        flow_control: failover::flow_control(&evidence),
        archive: durability::archive_summary(&evidence),
        backups: backup::summary(&evidence),
        vip: writes::vip_summary(&evidence),
        vip_address: writes::vip(&evidence).map(|(address, _)| address),
        connect: crate::connect::routes(facts),
        members: members
            .map(|name| evidence.member(name, outages.get(name).filter(is_known)))
            .collect(),
        sites: sites::predict(&evidence, &outages, doubt.is_some()),
        conditions: found,
    }
}

/// The facts, and those reports that are recent enough to prove something.
struct Evidence<'a> {
    facts: &'a Facts,
    now: Moment,
    is_current: bool,
    reports: BTreeMap<&'a MemberName, &'a Report>,
}

impl<'a> Evidence<'a> {
    fn new(facts: &'a Facts, now: Moment) -> Self {
        let limit_ms = Facts::evidence_ms(&facts.settings);
        let is_current = facts.last_seen > Moment(0) && now.since(facts.last_seen) < limit_ms;
        let recent = facts.members.iter().filter(|aged| {
            let name = aged.report.member();
            let report = &aged.report;
            if *name == facts.me {
                now.since(report.sent_at) < limit_ms
            } else {
                is_current
                    && aged.age_ms + now.since(facts.members_at) < limit_ms
                    && facts.state.member(name).is_some()
            }
        });
        let reports = recent.map(|aged| (aged.report.member(), &aged.report)).collect();
        Self {
            facts,
            now,
            is_current,
            reports,
        }
    }

    fn capabilities(&self) -> Capabilities<'a> {
        let primary = self.leader().and_then(Baseline::of);
        Capabilities::new(
            &self.facts.state,
            &self.facts.settings,
            primary,
            self.reports.values().copied(),
        )
    }

    /// The age of a member's report, milliseconds.
    fn age_ms(&self, name: &MemberName) -> u64 {
        let facts = self.facts;
        match facts.members.iter().find(|aged| aged.report.member() == name) {
            Some(aged) if *name == facts.me => self.now.since(aged.report.sent_at),
            Some(aged) => aged.age_ms + self.now.since(facts.members_at),
            None => u64::MAX,
        }
    }

    /// The question that a condition answers. A failed measurement leaves only its own open.
    fn topic(&self, condition: &Condition) -> Topic {
        let report = condition.member.as_ref().and_then(|name| self.reports.get(name));
        match report.and_then(|report| missing_measurement(report)) {
            Some((missing, topic))
                if (missing.code, &missing.message) == (condition.code, &condition.message) =>
            {
                topic
            }
            _ => condition.code.topic(),
        }
    }

    /// Whether the checks of this topic could run, so that the absence of conditions means that nothing is wrong.
    fn covers(&self, topic: Topic) -> bool {
        match topic {
            Topic::Durability => self.leader().and_then(running).is_some(),
            _ => self.is_current,
        }
    }

    /// The report of the primary, or of the standby leader.
    fn leader(&self) -> Option<&'a Report> {
        if !self.is_current {
            return None;
        }
        let holder = self.facts.state.primacy.holder()?;
        self.reports.get(holder).copied()
    }

    fn is_leader(&self, report: &Report) -> bool {
        self.leader()
            .is_some_and(|leader| leader.member() == report.member())
    }

    /// The running standbys of the leader.
    fn standbys(&self) -> impl Iterator<Item = (&'a Report, &'a PostgresReport)> {
        let others = self.reports.values().filter(|report| !self.is_leader(report));
        others.filter_map(|report| Some((*report, running(report)?)))
    }

    /// The end of the leader's WAL.
    fn position(&self) -> Option<crate::cluster::Lsn> {
        let postgres = running(self.leader()?)?;
        postgres.location.or(postgres.received.max(postgres.replayed))
    }

    fn member(&self, name: &MemberName, outage: Option<&Option<String>>) -> MemberHealth {
        let state = &self.facts.state;
        let report = self.reports.get(name).copied();
        let info = state.member(name).map(|member| &member.info);
        let is_holder = state.primacy.holder() == Some(name);
        let role = match info {
            Some(info) if info.postgres.is_none() => "witness",
            _ if is_holder && state.primacy.is_standby() => "standby leader",
            _ if is_holder => "primary",
            Some(info) if state.sync.acknowledges(name, info.incarnation) => "sync standby",
            _ => "standby",
        };
        let postgres = report.and_then(running);
        let word = match (
            report,
            postgres.and_then(|postgres| postgres.replication_state.as_deref()),
        ) {
            (_, Some(replication)) => replication,
            (Some(report), None) => report
                .postgres
                .as_ref()
                .map_or("running", |postgres| postgres.state.word()),
            (None, None) if self.is_current => "unreachable",
            (None, None) => "unknown",
        };
        let replayed = match postgres {
            Some(postgres) if !is_holder => postgres.replayed,
            _ => None,
        };
        let volumes = report
            .and_then(measurements)
            .into_iter()
            .flat_map(|all| all.volumes.values());
        MemberHealth {
            name: name.clone(),
            role: role.to_owned(),
            state: word.to_owned(),
            is_drained: self.facts.settings.drained.contains_key(name),
            is_excused: drained::is_excused(self, name),
            lag: replayed
                .zip(self.position())
                .map(|(replayed, end)| replayed.behind(end))
                .or_else(|| {
                    report?
                        .upstream_lag()
                        .and(Some(postgres?.replayed?.behind(report?.upstream()?.end.lsn)))
                }),
            round_trip_ms: report
                .zip(self.leader())
                .and_then(|(report, leader)| sites::round_trip_ms(report, leader)),
            has_proxy: report.is_some_and(|report| report.proxy.is_some()),
            proxy: report.and_then(|report| Some(report.proxy.as_ref()?.to_string())),
            has_pgbouncer: report.is_some_and(|report| report.monitoring.pgbouncer.is_some()),
            site: state.site(name).map(str::to_owned),
            rotation: report.and_then(measurements).and_then(|all| all.rotation.clone()),
            connections: report.and_then(server).map(|server| server.connections),
            disk: volumes.copied().max_by_key(|usage| usage.percent()),
            capabilities: report.map_or_else(Vec::new, |report| {
                self.capabilities().findings(report, |name| self.age_ms(name))
            }),
            scrub: report.and_then(measurements).and_then(|all| all.scrub.clone()),
            scrub_summary: report.and_then(capabilities::scrub_summary),
            scrub_age_ms: report.and_then(|report| {
                let ms = report.sent_at.since(measurements(report)?.rehearsed.pages?);
                Some(ms.saturating_add(self.age_ms(report.member())))
            }),
            self_tests: report.map(|report| report.self_tests.clone()),
            set_aside: report
                .and_then(measurements)
                .map_or_else(Vec::new, |all| all.set_aside.clone()),
            loss_is_survived: outage.map(Option::is_none),
        }
    }
}

/// The member's PostgreSQL, if it answers.
fn running(report: &Report) -> Option<&PostgresReport> {
    report
        .postgres
        .as_ref()
        .filter(|postgres| postgres.state == PostgresState::Running)
}

fn measurements(report: &Report) -> Option<&Measurements> {
    report.monitoring.measurements.as_deref()
}

fn server(report: &Report) -> Option<&ServerMeasurements> {
    running(report).and(measurements(report))?.server.as_ref()
}

/// The first measurement that a member should have and has not, and the question that stays open.
fn missing_measurement(report: &Report) -> Option<(Condition, Topic)> {
    let Some(measured) = measurements(report) else {
        let text = "it has reported no recent measurements";
        return Some((Condition::new(Code::NotMeasured, text), Topic::All));
    };
    let other = match measured {
        _ if running(report).is_none() => None,
        Measurements {
            server: Some(_),
            replication_errors: Some(_),
            collations: Some(collations),
            installation: Some(_),
            ..
        } => collations.error.as_deref(),
        _ => Some("its PostgreSQL has not been checked since its start"),
    };
    let text = measured.error.as_deref().or(other)?;
    let topic = match measured.error_topic {
        Some(topic) if other.is_none() => topic,
        _ => Topic::All,
    };
    Some((Condition::new(Code::NotMeasured, text), topic))
}

/// `a, b, c`.
fn list<T: ToString>(items: impl IntoIterator<Item = T>) -> String {
    items
        .into_iter()
        .map(|item| item.to_string())
        .collect::<Vec<_>>()
        .join(", ")
}

/// A size in the units of `pg_size_pretty`.
pub fn size(bytes: u64) -> String {
    let units = [(40, "TB"), (30, "GB"), (20, "MB"), (10, "kB")];
    match units.into_iter().find(|(shift, _)| bytes >> shift >= 10) {
        Some((shift, unit)) => format!("{} {unit}", bytes >> shift),
        None => format!("{bytes} bytes"),
    }
}
