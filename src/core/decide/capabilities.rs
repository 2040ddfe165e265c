//! The one answer to "can this member be restarted, and can it be primary?" (`docs/design.md`, section 10).
//!
//! ```text
//!  its report, the others' reports, the agreed state -> failures, each with an effect -> elections, the synchronous set, switchovers,
//!                                                                                        rolling restarts, the prediction, `status`
//! ```
//!
//! A reader asks for an [`Effect`], never for a cause. So a new rehearsal only has to add its failure here.

use super::differences;
use super::view::View;
use crate::cluster::{
    Assessment, Capability, Code, FAILED_MS, Finding, Fitness, Measurements, MemberName, Moment,
    PostgresState, Report, Settings, Severity, State, Test,
};

/// What follows from a failure, least first. Each includes those before it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Effect {
    /// Nothing here. Other rules take its duration or the member's WAL into account.
    Report,
    /// Another member is promoted if that loses no acknowledged commit.
    RankLast,
    /// Clients would notice it. The member acknowledges commits only while the others are too few, so that no election needs its WAL.
    Avoid,
    /// A switchover to it is refused.
    RefuseSwitchover,
    /// Only an operator promotes it.
    RequireOperator,
    /// It cannot be promoted.
    Exclude,
}

/// An observation that a member lacks a capability.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Defect {
    /// The capability.
    pub capability: Capability,
    /// What follows.
    pub effect: Effect,
    /// The condition that reports it; `None` if the evidence has a condition of its own.
    pub code: Option<Code>,
    /// What was observed. It may quote names that users have chosen.
    pub text: String,
    /// The remedy, if it is not the usual one of `code`.
    pub hint: Option<String>,
    /// The severity, if it is not the usual one of `code`.
    pub severity: Option<Severity>,
}

impl Defect {
    pub(super) fn new(capability: Capability, effect: Effect, code: Option<Code>, text: String) -> Self {
        Self {
            capability,
            effect,
            code,
            text,
            hint: None,
            severity: None,
        }
    }

    pub(super) fn with_hint(self, hint: impl Into<String>) -> Self {
        Self {
            hint: Some(hint.into()),
            ..self
        }
    }

    /// The same failure where it costs only time.
    fn minor(self) -> Self {
        Self {
            severity: Some(Severity::Warning),
            ..self
        }
    }

    /// Its weight in an election, least first.
    fn rank(&self) -> (Effect, Capability) {
        (self.effect, self.capability)
    }
}

/// The primary whose service a successor must continue.
#[derive(Clone, Copy)]
pub struct Baseline<'a> {
    /// Its last report.
    pub report: &'a Report,
    /// Its last measurements of a running server, which a crash does not discard.
    pub measured: &'a Measurements,
}

impl<'a> Baseline<'a> {
    /// That of a primary whose report has measurements.
    pub fn of(report: &'a Report) -> Option<Self> {
        let measured = report.monitoring.measurements.as_deref()?;
        Some(Self { report, measured })
    }
}

/// The evidence about all members.
pub struct Capabilities<'a> {
    state: &'a State,
    settings: &'a Settings,
    primary: Option<Baseline<'a>>,
    /// The reports of the members that are not silent.
    recent: Vec<&'a Report>,
}

impl<'a> Capabilities<'a> {
    /// `recent` are the reports of the members that are not silent.
    pub fn new(
        state: &'a State,
        settings: &'a Settings,
        primary: Option<Baseline<'a>>,
        recent: impl IntoIterator<Item = &'a Report>,
    ) -> Self {
        Self {
            state,
            settings,
            primary,
            recent: recent.into_iter().collect(),
        }
    }

    /// What the Raft leader knows.
    pub fn of(view: &'a View<'_>) -> Self {
        let last = view.state.primacy.last();
        let primary = last.and_then(|(name, _)| view.reports.get(name));
        let primary = primary.and_then(|received| match &received.last_measured {
            Some(measured) => Some(Baseline {
                report: &received.report,
                measured,
            }),
            None => Baseline::of(&received.report),
        });
        let recent = view.reports.keys().filter_map(|name| view.fresh(name));
        Self::new(
            view.state,
            view.settings,
            primary,
            recent.map(|received| &received.report),
        )
    }

    /// The failures of a member, the most serious first. A missing measurement is none.
    pub fn defects(&self, report: &Report) -> Vec<Defect> {
        let mut found = self.agreed(report.member());
        found.extend(own_verdicts(report));
        if let Some(own) = report.monitoring.measurements.as_deref() {
            found.extend(starts(own));
            found.extend(data(own, self.is_primary(report)));
            let primary = self.primary.filter(|it| it.report.member() != report.member());
            found.extend(differences::defects(report, own, primary));
        }
        found.extend(self.connections_to(report));
        found.sort_by_key(|defect| std::cmp::Reverse(defect.rank()));
        found
    }

    /// The most serious failure of a member that has at least this effect. A drain is no failure, but has an effect too.
    pub fn worst(&self, report: &Report, least: Effect) -> Option<Defect> {
        let drained = || {
            Defect::new(
                Capability::Serve,
                Effect::RefuseSwitchover,
                None,
                "it is drained".to_owned(),
            )
        };
        let drain = self.settings.drained.contains_key(report.member()).then(drained);
        let all = self.defects(report).into_iter().chain(drain);
        all.filter(|defect| defect.effect >= least)
            .min_by_key(|defect| std::cmp::Reverse(defect.rank()))
    }

    /// Whether a standby acknowledges commits only while the others are too few.
    pub fn is_avoided(&self, standby: &Report) -> bool {
        self.worst(standby, Effect::Avoid).is_some()
    }

    /// Why a member must not be stopped for a restart.
    pub fn why_not_restarted(&self, report: &Report) -> Option<String> {
        let starts = [Capability::StartDaemon, Capability::StartServer];
        let mut all = self.defects(report).into_iter();
        let defect = all.find(|it| starts.contains(&it.capability) && it.effect > Effect::Report)?;
        Some(defect.text)
    }

    /// The verdict on each capability that applies to a member. `age_ms` returns the age of a member's report.
    pub fn findings(&self, report: &Report, age_ms: impl Fn(&MemberName) -> u64) -> Vec<Finding> {
        let defects = self.defects(report);
        let applies = |capability: &Capability| {
            report.postgres.is_some() || matches!(capability, Capability::StartDaemon | Capability::Vote)
        };
        let finding = |capability| {
            let own = defects.iter().filter(|defect| defect.capability == capability);
            let failures = Vec::from_iter(own.map(|defect| defect.text.clone()));
            let ages = self
                .rehearsals(report, capability)
                .into_iter()
                .map(|(of, at)| Some(of.sent_at.since(at?).saturating_add(age_ms(of.member()))));
            let age_ms = Option::<Vec<u64>>::from_iter(ages).and_then(|ages| ages.into_iter().max());
            let result = match age_ms {
                _ if !failures.is_empty() => Assessment::Failed,
                Some(_) => Assessment::Passed,
                None => Assessment::Unknown,
            };
            Finding {
                capability,
                result,
                age_ms,
                failures,
            }
        };
        Capability::ALL.into_iter().filter(applies).map(finding).collect()
    }

    /// The rehearsals on which a capability rests: who runs each, and when it last began.
    fn rehearsals<'r>(
        &'r self,
        report: &'r Report,
        capability: Capability,
    ) -> Vec<(&'r Report, Option<Moment>)> {
        let times = |of: &Report| {
            let measured = of.monitoring.measurements.as_ref();
            measured.map(|all| all.rehearsed).unwrap_or_default()
        };
        let own = times(report);
        let of_own = |all: &[Option<Moment>]| Vec::from_iter(all.iter().map(|at| (report, *at)));
        match capability {
            Capability::Vote => {
                let is_prompt = report.problems().all(|it| it.test != Test::RaftDisk);
                of_own(&[is_prompt.then_some(report.sent_at)])
            }
            Capability::StartDaemon => of_own(&[own.daemon]),
            Capability::StartServer => of_own(&[own.server, own.files]),
            Capability::Archive => of_own(&[own.files]),
            Capability::Serve => of_own(&[own.server, own.files, own.databases]),
            Capability::BeSource => {
                let peers = self.peers_of(report).filter(|peer| runs(peer));
                let mut all = of_own(&[own.server]);
                all.extend(peers.map(|peer| (peer, times(peer).connections)));
                all
            }
        }
    }

    fn is_primary(&self, report: &Report) -> bool {
        self.state.primacy.holder() == Some(report.member())
    }

    fn peers_of<'r>(&'r self, report: &'r Report) -> impl Iterator<Item = &'a Report> + 'r {
        let all = self.recent.iter().copied();
        all.filter(move |peer| peer.member() != report.member())
    }

    /// The failures that the log records, so that they outlast the reports.
    fn agreed(&self, name: &MemberName) -> Vec<Defect> {
        let mut found = Vec::new();
        if let Some(collation) = self.state.collation_mismatches.get(name) {
            let text = format!("its collation {collation} sorts differently from the primary's");
            let code = Some(Code::CollationMismatch);
            found.push(Defect::new(
                Capability::Serve,
                Effect::RequireOperator,
                code,
                text,
            ));
        }
        if let Some(Fitness::Unfit(why)) = self.state.member(name).map(|member| &member.fitness)
            && self.state.primacy.holder() != Some(name)
        {
            found.push(Defect::new(Capability::Serve, Effect::Report, None, why.clone()));
        }
        found
    }

    /// The failures of the other members' connections to this one. Whichever end is at fault, they could not follow it as primary.
    fn connections_to(&self, report: &Report) -> Vec<Defect> {
        if !runs(report) {
            return Vec::new();
        }
        let name = report.member();
        let mut found = Vec::new();
        for peer in self.peers_of(report) {
            let Some(measured) = peer.monitoring.measurements.as_deref() else {
                continue;
            };
            let from = peer.member();
            let stream_error = |to: &MemberName| measured.replication_errors.as_ref()?.get(to);
            let source = |effect, code, text| Defect::new(Capability::BeSource, effect, Some(code), text);
            if let Some(error) = stream_error(name) {
                let text = format!(
                    "{from} could not open a replication connection to it, which it needs after a failover or restart: {error}"
                );
                let fails_everywhere = self.state.primacy.holder().and_then(stream_error).is_some();
                found.push(if measured.peer_errors.unanswered.contains(name) {
                    source(Effect::RankLast, Code::ReplicationLinkDown, text)
                } else if fails_everywhere {
                    source(Effect::RankLast, Code::CannotReplicate, text)
                } else {
                    source(Effect::Avoid, Code::CannotReplicate, text)
                });
            }
            if let Some(error) = measured.peer_errors.rewind.get(name) {
                let text = format!("{from} could not rewind from it, and would need a full clone: {error}");
                found.push(source(Effect::RankLast, Code::CannotReplicate, text).minor().with_hint(
                    "correct postgresql.authentication.rewind, that role or pg_hba.conf, and run `matriarch reload`",
                ));
            }
            // The proxy reports that itself for the primary.
            if let Some(error) = measured.peer_errors.proxy.get(name)
                && !self.is_primary(report)
            {
                let text = format!(
                    "the proxy of {from} could not log in to it, and would refuse its clients: {error}"
                );
                let defect = Defect::new(Capability::Serve, Effect::RankLast, Some(Code::CannotServe), text);
                found.push(defect.with_hint(format!("run `matriarch check` on {from}")));
            }
        }
        found
    }
}

/// Orders members by their most serious failure, least first.
pub(super) fn rank(view: &View<'_>, name: &MemberName) -> Option<(Effect, Capability)> {
    Some(worst(view, name, Effect::RankLast)?.rank())
}

/// The most serious failure of a member that has at least this effect.
pub(super) fn worst(view: &View<'_>, name: &MemberName, least: Effect) -> Option<Defect> {
    Capabilities::of(view).worst(&view.reports.get(name)?.report, least)
}

fn runs(report: &Report) -> bool {
    let postgres = report.postgres.as_ref();
    postgres.is_some_and(|postgres| postgres.state == PostgresState::Running)
}

/// What the member's daemon has concluded in its own work.
fn own_verdicts(report: &Report) -> Vec<Defect> {
    let mut found = Vec::new();
    let mut add =
        |capability, effect, text: &String| found.push(Defect::new(capability, effect, None, text.clone()));
    if let Some(why) = &report.unpromotable {
        add(Capability::Serve, Effect::Exclude, why);
    }
    for problem in report.problems().filter(|it| it.has_failed_for(FAILED_MS)) {
        match problem.test {
            Test::RaftDisk => add(Capability::Vote, Effect::Report, &problem.detail),
            // Either end may be at fault, and the rehearsed connections cover it.
            Test::ReplicationLink | Test::Other => {}
            Test::DataDisk | Test::Query | Test::Login | Test::ClientLink => {
                add(Capability::Serve, Effect::Report, &problem.detail);
            }
        }
    }
    let conditions = report.monitoring.conditions.iter();
    for condition in conditions.filter(|it| it.code == Code::LoginRejected) {
        add(Capability::StartServer, Effect::Report, &condition.message);
    }
    found
}

/// The failures of the trial starts.
fn starts(own: &Measurements) -> Vec<Defect> {
    let failed = |capability, text| Defect::new(capability, Effect::RankLast, Some(Code::CannotStart), text);
    let mut found = Vec::new();
    if let Some(why) = &own.daemon_error {
        let text = format!("its daemon could not be started again: {why}");
        found.push(failed(Capability::StartDaemon, text));
    }
    if own.is_file_changed {
        let text = "the section postgresql of its node file has changed, so a restart would apply settings that were not tested";
        let code = Some(Code::ConfigurationMismatch);
        let defect = Defect::new(Capability::StartDaemon, Effect::Report, code, text.to_owned());
        found.push(defect.with_hint("run `matriarch reload`, or undo the change"));
    }
    let server = own.server.as_ref();
    let text = |why: &str| format!("its PostgreSQL could not be started again: {why}");
    // The trial start finds the first of these too, and describes it less clearly.
    if let Some(why) = server.and_then(|it| it.configuration_error.as_ref()) {
        let hint = "correct the file, and run `matriarch reload`; until then PostgreSQL ignores reloads, and a failover may not complete";
        found.push(failed(Capability::StartServer, text(why)).with_hint(hint));
    } else if let Some(why) = own.installation.as_ref().and_then(|it| it.start_error.as_ref()) {
        found.push(failed(Capability::StartServer, text(why)));
    }
    if let Some(why) = server.and_then(|it| it.hba_error.as_ref()) {
        found.push(failed(
            Capability::StartServer,
            text(&format!("pg_hba.conf: {why}")),
        ));
    }
    found
}

/// The failures of the member's copy of the data, and of what a promotion needs on its machine.
fn data(own: &Measurements, is_primary: bool) -> Vec<Defect> {
    let mut found = Vec::new();
    if let Some(damage) = own.scrub.as_ref().and_then(|it| it.damage.as_ref()) {
        let text = format!("its data is damaged: {damage}");
        let hint = if is_primary {
            "run `matriarch rehearse --scrub`, switch over to a member without damage, and reinitialize this one"
        } else {
            "check its disk; if `matriarch rehearse --scrub` finds another member intact, run `matriarch reinit` for this one"
        };
        let damaged = |capability, effect, code| Defect::new(capability, effect, code, text.clone());
        found.push(damaged(Capability::Serve, Effect::Avoid, Some(Code::DataDamaged)).with_hint(hint));
        found.push(damaged(Capability::BeSource, Effect::RankLast, None));
    }
    let installation = own.installation.as_ref();
    let of_files = installation.and_then(|it| it.copy_error.as_ref());
    if let Some(why) = of_files.or(own.scrub.as_ref().and_then(|it| it.copy_error.as_ref())) {
        let text = format!("no member could be cloned from it, or a rewind would fail: {why}");
        let defect = Defect::new(
            Capability::BeSource,
            Effect::RankLast,
            Some(Code::CannotReplicate),
            text,
        );
        found.push(defect.minor().with_hint(
            "restore that file, correct its owner and mode, or move it out of the data directory; then run `matriarch rehearse --scrub`",
        ));
    }
    if let Some(why) = installation.and_then(|it| it.promotion_error.as_ref()) {
        let text = format!("it would not be able to serve as primary, because {why}");
        found.push(Defect::new(
            Capability::Serve,
            Effect::RankLast,
            Some(Code::CannotServe),
            text,
        ));
    }
    found
}

/// Whether a member has shown that all of its databases can be used.
pub(super) fn has_usable_databases(report: &Report) -> bool {
    report
        .monitoring
        .collations()
        .is_some_and(|all| all.error.is_none() && all.unusable.is_empty())
}
