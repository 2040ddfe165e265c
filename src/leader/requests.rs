//! Operators' requests: forwarded at most once to the Raft leader, checked there against the agreed state, then
//! proposed.
//!
//! ```text
//!  API -> ask --- this node leads -----------------> execute -> confirm -> check(state) -> propose(expected revision)
//!            \--- another leads: PeerMessage::Request -> execute           /\------ again: something else was changed
//! ```
//!
//! Invariants: a request is forwarded at most once, and repeated only if it certainly changed nothing. It is checked
//! against a state that a quorum confirmed after the request arrived, so it sees every request answered before. Two
//! requests that change the same thing are serialised by the revision: the second finds that its scope has changed and
//! is answered 409. A change of something else is no conflict; the request is checked again.

use super::configure::{configure, site};
use super::driver::partners;
use super::membership;
use super::reports::{Agreed, MemberReports};
use super::switchover;
use matriarch_base::clock;
use matriarch_core::cluster::envelope::{self, Kind};
use matriarch_core::cluster::{
    ClusterRequest, Command, Moment, Outcome, PeerMessage, PeerReply, Refusal, RequestResult, ResultCode,
    Revision, Settings, State, Switchover, UpgradeRequest, Vote, refusal,
};
use matriarch_core::decide::bootstrap;
use matriarch_core::decide::drain::Voters;
use matriarch_core::decide::rules::Verdict;
use matriarch_core::decide::switchover::CANDIDATE_WAIT_MS;
use matriarch_core::decide::view::View;
use matriarch_core::leader::{Decision, drain};
use matriarch_core::procedure::restart_request::Request;
use matriarch_core::procedure::{self, rolling_restart, upgrade};
use matriarch_raft::{AskError, Group};
use matriarch_watch::{Awaited, Latest};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;

/// How long to look for a leader, unless elections are configured to take longer.
const FIND_LEADER_MS: u64 = 5_000;
/// How long the nodes may take to join a newly created Raft group before the operator is told which ones are missing.
const CREATE_GROUP_MS: u64 = 15_000;
/// Polling interval.
const POLL_EVERY: Duration = Duration::from_millis(50);
/// The leader needs one proposal (deadline 5 s) and one confirmation, and may first wait for a candidate.
const FORWARD: Duration = Duration::from_secs(10);
/// A change reaches the node that received the request within a heartbeat.
const APPLY_DEADLINE: Duration = Duration::from_secs(1);
/// The request fails after this many concurrent changes in a row.
const ATTEMPTS: usize = 5;

/// Carries out operators' requests; clones share the same state.
#[derive(Clone)]
pub struct ClusterRequests {
    pub(crate) group: Group,
    /// This node's newest member reports.
    pub(crate) reports: Arc<MemberReports>,
    pub(crate) state: watch::Receiver<Arc<State>>,
    pub(crate) settings: watch::Receiver<Arc<Settings>>,
}

impl ClusterRequests {
    /// Carries out a request that this node's API received.
    pub async fn ask(&self, request: ClusterRequest) -> RequestResult {
        let state = self.state.latest();
        if let Err(refusal) = state.require_level(&request) {
            return refusal.into();
        }
        let before = state.primacy.last().map(|(holder, _)| holder.clone());
        let done = match &request {
            ClusterRequest::Bootstrap { without } if !self.group.status().latest().joined => {
                self.create_group(&request, without).await
            }
            _ => self.send_to_leader(&request).await,
        };
        self.wait_until_applied(done.revision).await;
        match &request {
            // The switchover is recorded and under way. Its outcome is replicated, whichever node leads by then.
            ClusterRequest::Switchover(asked)
                if done.status == ResultCode::Accepted && asked.scheduled_at.is_none() =>
            {
                self.outcome(asked, before, done.revision).await
            }
            _ => done,
        }
    }

    /// Creates a new Raft group if none is left. The others join and report what data they have; then the request is
    /// processed like any other.
    async fn create_group(&self, request: &ClusterRequest, without: &[String]) -> RequestResult {
        let founds = match self.group.found_anew(without).await {
            Ok(founds) => founds,
            Err(why) => return RequestResult::text(ResultCode::NotPossible, why),
        };
        let until = clock::now().plus(CREATE_GROUP_MS);
        loop {
            let done = self.send_to_leader(request).await;
            let begun = self.state.latest().primacy.held().is_some();
            if done.status == ResultCode::Done || begun {
                let text = if founds {
                    "a new Raft group was created".to_owned()
                } else {
                    done.text.clone()
                };
                return RequestResult {
                    status: ResultCode::Done,
                    text,
                    ..done
                };
            }
            if !founds {
                return done;
            }
            if clock::now() >= until {
                return RequestResult::text(
                    ResultCode::Accepted,
                    format!("a new Raft group was created; {}", done.text),
                );
            }
            tokio::time::sleep(POLL_EVERY).await;
        }
    }

    /// The dynamic configuration as this node knows it.
    pub fn config(&self) -> String {
        self.state.latest().config.clone()
    }

    /// The state as this node applies it.
    pub fn state(&self) -> watch::Receiver<Arc<State>> {
        self.state.clone()
    }

    /// The revision of the state that this node has applied.
    pub fn agreed(&self) -> Revision {
        self.state.latest().revision
    }

    /// A revision that includes every request answered before this call: reads from there on are linearizable (Raft
    /// dissertation, section 6.4). `None` if no leader answers.
    pub async fn look(&self) -> Option<Revision> {
        let done = self.try_once(&ClusterRequest::ReadRevision).await?;
        (done.status == ResultCode::Done).then_some(done.revision)
    }

    async fn send_to_leader(&self, request: &ClusterRequest) -> RequestResult {
        let until = clock::now().plus(FIND_LEADER_MS.max(self.group.election_limit_ms()));
        loop {
            if let Some(done) = self.try_once(request).await {
                return done;
            }
            if clock::now() >= until {
                return refusal!(Unavailable, "no Raft leader is reachable; nothing was changed").into();
            }
            tokio::time::sleep(POLL_EVERY).await;
        }
    }

    /// Sends the request to the leader once; `None` if it certainly changed nothing.
    async fn try_once(&self, request: &ClusterRequest) -> Option<RequestResult> {
        if let Some(done) = self.execute(request).await {
            return Some(done);
        }
        let me = self.group.id();
        let leader = self.group.status().latest().leader.as_ref().map(|peer| peer.id);
        let leader = leader.filter(|id| *id != me)?;
        let message = envelope::seal(Kind::Message, &PeerMessage::Request(Box::new(request.clone())));
        match self
            .group
            .ask(
                leader,
                message,
                FORWARD + Duration::from_millis(self.fresh_report_ms()),
            )
            .await
        {
            Ok(bytes) => match envelope::open::<PeerReply>(Kind::Reply, &bytes) {
                Ok(PeerReply::Done(done)) => Some(done),
                Ok(_) => None,
                Err(why) => Some(unknown(&why)),
            },
            // The leader was not reached, for example because it was killed; another one leads soon.
            Err(AskError::NotSent { .. }) => None,
            Err(why) => Some(unknown(&why)),
        }
    }

    /// Carries out a request if this node leads. `None` if it does not; then nothing was changed.
    pub(super) async fn execute(&self, request: &ClusterRequest) -> Option<RequestResult> {
        let mut scope: Option<Scope> = None;
        let received = clock::now();
        let wait_ms = match request {
            ClusterRequest::Site(_) => procedure::site_switch::UPSTREAM_SILENCE_MS,
            _ => CANDIDATE_WAIT_MS,
        };
        let until = received.plus(wait_ms + self.fresh_report_ms());
        let mut attempts = 0;
        while attempts < ATTEMPTS {
            let lead = self.group.status().latest().lead?;
            self.group.confirm().await.ok()?;
            let state = self.state.latest();
            let settings = self.settings.latest();
            let found = Scope::of(request, &state);
            if scope.get_or_insert_with(|| found.clone()) != &found {
                break;
            }
            let (act, rule, reason, done) = match self.check(request, received, &state, &settings) {
                Err(refusal) if refusal.status.is_temporary() && clock::now() < until => {
                    tokio::time::sleep(POLL_EVERY).await;
                    continue;
                }
                Err(refusal) => return Some(refusal.into()),
                Ok(Decision::Answer(done)) => return Some(done),
                Ok(Decision::Propose(act, rule, reason, done)) => (act, rule, reason, done),
            };
            if let Err(refusal) = state.require_level(&*act) {
                return Some(refusal.into());
            }
            let command = Command {
                expected: Some(state.revision),
                vote: Vote {
                    term: lead.term,
                    node: lead.node,
                },
                rule: rule.to_owned(),
                reason,
                write_pauses: Vec::new(),
                had_weak_commits: false,
                is_drill: false,
                at_ms: clock::wall_ms(),
                act: *act,
            };
            match self.propose(&command).await {
                Ok(Outcome::Applied(revision)) => {
                    tracing::info!(rule, "{}", command.reason);
                    self.reports.wake();
                    return Some(done.at(revision));
                }
                Ok(Outcome::Refused(why)) => return Some(RequestResult::text(ResultCode::NotPossible, why)),
                Ok(Outcome::Stale(_)) => attempts += 1,
                Err(done) => return Some(done),
            }
        }
        Some(
            refusal!(
                Conflict,
                "the request conflicted with concurrent changes. Hint: try again"
            )
            .into(),
        )
    }

    /// How long it may take until a member reports a probe that is newer than a request, ms.
    fn fresh_report_ms(&self) -> u64 {
        3 * self.settings.latest().report_interval_ms
    }

    async fn propose(&self, command: &Command) -> Result<Outcome, RequestResult> {
        let bytes = self
            .group
            .propose(envelope::seal(Kind::Command, command))
            .await
            .map_err(|why| unknown(&why))?;
        envelope::open(Kind::Outcome, &bytes).map_err(|why| unknown(&why))
    }

    /// Checks a request, in Patroni's order of checks, and decides what to propose.
    fn check(
        &self,
        request: &ClusterRequest,
        received: Moment,
        state: &State,
        settings: &Settings,
    ) -> Result<Decision, Refusal> {
        let partners = partners(&self.group, state);
        let agreed = Agreed {
            state,
            settings,
            partners: &partners,
        };
        let now = clock::now();
        let wall_ms = clock::wall_ms();
        let with_reports = |decide: &dyn Fn(&View<'_>) -> Result<Decision, Refusal>| {
            let decision = self.reports.look(&agreed, now, wall_ms, decide);
            decision.unwrap_or_else(|| {
                Err(refusal!(
                    Unavailable,
                    "this node has only just become the Raft leader. Hint: try again"
                ))
            })
        };
        match request {
            ClusterRequest::Configure {
                config,
                whole,
                if_match,
                is_sealed,
            } => {
                let delayed = self.reports.look(&agreed, now, wall_ms, |view| {
                    let delayed = view
                        .reports
                        .iter()
                        .filter(|(_, it)| it.report.monitoring.delays_replay());
                    Vec::from_iter(delayed.map(|(name, _)| name.clone()))
                });
                configure(
                    config,
                    (*whole, *is_sealed),
                    if_match.as_deref(),
                    state,
                    &delayed.unwrap_or_default(),
                    wall_ms,
                )
            }
            ClusterRequest::Switchover(asked) => with_reports(&|view| switchover::ask(view, asked, received)),
            ClusterRequest::Remove {
                member,
                force,
                dry_run,
            } => membership::remove(
                state,
                &membership::votes_without(&self.group, state, member),
                member,
                (*force, *dry_run),
            ),
            ClusterRequest::Add { member } => Ok(membership::add(state, member)),
            ClusterRequest::CancelSwitchover => switchover::cancel(state),
            ClusterRequest::CancelProcedure(id)
                if state.switchover.as_ref().is_some_and(|asked| asked.asked == *id) =>
            {
                with_reports(&|view| switchover::cancel_pending(view))
            }
            ClusterRequest::CancelProcedure(id) => {
                with_reports(&|view| Ok(procedure::cancel(view, *id)?.into()))
            }
            ClusterRequest::Bootstrap { without } => with_reports(&|view| bootstrap(view, without)),
            ClusterRequest::Site(request) => with_reports(&|view| site(*request, received, view)),
            ClusterRequest::ResumeBackups => super::configure::resume_backups(state),
            ClusterRequest::Backup(request) => {
                with_reports(&|view| Ok(procedure::backup::request(view, request)?.into()))
            }
            ClusterRequest::Upgrade(step) => with_reports(&|view| Ok(upgrade::request(view, step)?.into())),
            ClusterRequest::RollingRestart { members, request } => {
                let request = Request::read(request, wall_ms)?;
                with_reports(&|view| Ok(rolling_restart::start(view, members, &request)?.into()))
            }
            ClusterRequest::Drain(request) => {
                let status = self.group.status().latest();
                let voters = Voters {
                    leader: status.id,
                    all: status.voters.iter().map(|peer| peer.id).collect(),
                };
                with_reports(&|view| drain::begin(view, request, &voters))
            }
            ClusterRequest::Undrain { member, is_follow_up } => {
                with_reports(&|view| drain::end(view, member, *is_follow_up))
            }
            ClusterRequest::ReadRevision => Ok(Decision::Answer(
                RequestResult::text(ResultCode::Done, "").at(state.revision),
            )),
        }
    }

    /// Waits until this node has applied the change, so that the operator can read it here.
    async fn wait_until_applied(&self, revision: Revision) {
        let mut state = self.state.clone();
        let there = state.when(|state| state.revision >= revision);
        let _ = tokio::time::timeout(APPLY_DEADLINE, there).await;
    }
}

/// Bootstraps on an operator's word that the missing members hold nothing that is needed.
fn bootstrap(view: &View<'_>, without: &[String]) -> Result<Decision, Refusal> {
    match bootstrap::bootstrap_without(view, without) {
        Verdict::Propose(act, text) => {
            let reason = match without {
                [] => text.clone(),
                _ => format!(
                    "{text}; an operator chose to proceed without {}",
                    without.join(" and ")
                ),
            };
            Ok(Decision::done(act, "bootstrap", reason, text))
        }
        Verdict::Wait(why) => Err(refusal!(NotYet, "{why}")),
    }
}

fn unknown(why: &dyn std::fmt::Display) -> RequestResult {
    refusal!(Unknown, "the outcome of the request is unknown: {why}").into()
}

/// What a request changes: a concurrent change of the same scope is a conflict.
#[derive(Clone, PartialEq)]
enum Scope {
    Config(String),
    Switchover(Option<Switchover>),
    Members(Vec<String>),
    Upgrade(Option<Revision>),
    Nothing,
}

impl Scope {
    fn of(request: &ClusterRequest, state: &State) -> Self {
        match request {
            ClusterRequest::Configure { .. } | ClusterRequest::Site(_) => Self::Config(state.config.clone()),
            ClusterRequest::Switchover(_) | ClusterRequest::CancelSwitchover => {
                Self::Switchover(state.switchover.clone())
            }
            ClusterRequest::Remove { .. } | ClusterRequest::Add { .. } => {
                let names = state.removed.keys().chain(&state.invited);
                Self::Members(names.map(ToString::to_string).collect())
            }
            ClusterRequest::Upgrade(UpgradeRequest::Cutover { .. } | UpgradeRequest::Finish) => {
                Self::Upgrade(state.upgrade().map(|upgrade| upgrade.generation))
            }
            // The others are checked again in the new state.
            _ => Self::Nothing,
        }
    }
}

#[cfg(test)]
#[path = "requests_test.rs"]
mod tests;
