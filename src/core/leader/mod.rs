//! The Raft leader's state machine: what to propose, which voters to query, and when to transfer leadership.
//!
//! ```text
//!   MemberReports::evaluate --> Evaluation + LeaderObservation --> Core::step --> Vec<Action>
//! ```
//!
//! It uses no clock, socket or task. `leader/driver.rs` and the simulator carry out its actions.

mod decision;
pub mod drain;
mod log_throttle;
pub mod membership;
mod reachability;
pub mod reports;
pub mod switchover;
pub mod switchover_outcome;

pub use reachability::{ANSWER_MS, VoterAnswer};

use crate::cluster::{Act, Command, MemberName, Moment, Settings, State};
use crate::decide::rules::{RuleKind, Verdict};
use crate::decide::view::SilentHolder;
use crate::decide::{fence, lease, sites};
pub use decision::Decision;
use log_throttle::LogThrottle;
use reachability::ReachabilityCheck;
use reports::Evaluation;

/// How often to evaluate the rules when no report arrives, ms: silence counts too.
const TICK_MS: u64 = 50;
/// The same while the cluster is healthy: no report can become late meanwhile (`Evaluation::calm`).
const CALM_TICK_MS: u64 = 150;
/// The same while another node leads: only a change of leadership matters, and it wakes the loop itself.
const FOLLOWER_TICK_MS: u64 = 200;
/// Shortest interval between requests for reports, because each makes every node query its PostgreSQL.
const REQUEST_EVERY_MS: u64 = 15;
/// The same while the primary is silent, so that information about its PostgreSQL stays current.
const REQUEST_SILENT_EVERY_MS: u64 = 100;
/// The same when the primary's daemon has just begun to refuse connections.
const REQUEST_REFUSED_EVERY_MS: u64 = 25;
/// For this long all members are asked repeatedly after that, because the processes of a node do not all end at once. Then a
/// report is late, which is reason enough to ask.
const REFUSAL_IS_NEW_MS: u64 = 500;
/// Interval between attempts to transfer Raft leadership away from the primary's node.
const TRANSFER_EVERY_MS: u64 = 5_000;
/// How long a new leader waits before such a transfer. Its predecessor may be shutting down and still count as caught up, and no lease is
/// renewed between a transfer that is not taken up and the next election.
const NEW_LEADER_MS: u64 = 1_000;
/// By how much another voter must be better placed to get the leadership, so that varying round trips do not move it back.
const BETTER_BY_MS: u64 = 25;

/// The leader's inputs besides the members' reports.
#[derive(Clone, Copy, Debug)]
pub struct LeaderObservation<'a> {
    /// This node.
    pub me: &'a MemberName,
    /// Its clock.
    pub now: Moment,
    /// Its wall clock, milliseconds since 1970.
    pub wall_ms: u64,
    /// The agreed state.
    pub state: &'a State,
    /// Its dynamic configuration.
    pub settings: &'a Settings,
    /// Raft ids of the other voters that are alive and have the whole log.
    pub caught_up: &'a [u64],
    /// The primary's daemon refuses connections. A broken connection is the first sign of a killed node, long before a report is
    /// late; it causes no failover by itself, because the daemon may only be restarting.
    pub holder_refuses: bool,
    /// Why this node has found no Raft group.
    pub waiting: Option<&'a str>,
}

/// Something for the leader to do.
#[derive(Clone, Debug)]
pub enum Action {
    /// Evaluate again at once, after the messages that have already arrived: this node may have been paused, and not the one
    /// that seems silent.
    Reevaluate,
    /// Write a line to the log; a warning needs an operator.
    Log {
        /// The rule that decided, for a proposal.
        rule: Option<&'static str>,
        /// The line.
        line: String,
        /// Whether an operator must act.
        warns: bool,
    },
    /// Request a new report from every member.
    RequestReports,
    /// Ask these voters for the age of their newest report from this member.
    QueryReachability {
        /// The member.
        member: MemberName,
        /// Raft ids of the voters.
        voters: Vec<u64>,
        /// When they are asked, for [`VoterAnswer`].
        asked_at: Moment,
    },
    /// Propose this command.
    Propose(Box<Command>),
    /// Transfer Raft leadership to this voter.
    Transfer {
        /// Its Raft id.
        to: u64,
        /// Why, for the log.
        why: String,
    },
}

/// The leader's memory between two evaluations.
#[derive(Debug, Default)]
pub struct Core {
    /// Something may be wrong: the first unhealthy result only triggers a second evaluation.
    alert: bool,
    /// When to evaluate again without a new report, ms.
    wait_ms: Option<u64>,
    /// Since when the primary's daemon refuses connections.
    refused_since: Option<Moment>,
    reports_requested_at: Moment,
    /// Since when reports are missing that another voter may receive.
    stuck_since: Option<Moment>,
    /// How many voters were given the leadership for that reason.
    turn: usize,
    transferred_at: Moment,
    leads_since: Option<Moment>,
    reachability: ReachabilityCheck,
    throttle: LogThrottle,
}

impl Core {
    /// Whether a verdict counts: it is the second one since something may be wrong.
    pub fn is_alert(&self) -> bool {
        self.alert
    }

    /// Time until the next evaluation if no report arrives, ms.
    pub fn wait_ms(&self, leads: bool) -> u64 {
        if leads {
            self.wait_ms.unwrap_or(TICK_MS)
        } else {
            FOLLOWER_TICK_MS
        }
    }

    /// Applies a voter's answer.
    pub fn on_voter_answer(&mut self, answer: VoterAnswer) {
        self.reachability.answered(answer);
    }

    /// Decides what follows from an evaluation of the rules; without one this node does not lead.
    pub fn step(
        &mut self,
        evaluation: Option<Evaluation>,
        observation: &LeaderObservation<'_>,
    ) -> Vec<Action> {
        let Some(evaluation) = evaluation else {
            return self.follow(observation);
        };
        self.leads_since.get_or_insert(observation.now);
        let refused = self.is_newly_refused(observation);
        self.wait_ms = Some(match evaluation.changes_in_ms {
            _ if refused => REQUEST_REFUSED_EVERY_MS,
            _ if evaluation.calm => CALM_TICK_MS,
            // A silence is evaluated as soon as it reaches a limit.
            changes => changes.unwrap_or(TICK_MS).min(TICK_MS),
        });
        let was_alert = std::mem::replace(&mut self.alert, !evaluation.calm || refused);
        if self.alert && !was_alert {
            return vec![Action::Reevaluate];
        }
        let mut actions = Vec::new();
        actions.extend(self.line(&evaluation, observation.now));
        actions.extend(self.request_reports(&evaluation, refused, observation.now));
        if evaluation.silent_holder.is_none() {
            self.reachability = ReachabilityCheck::default();
        }
        match evaluation.verdict {
            Verdict::Propose(act, reason) => {
                self.stuck_since = None;
                actions.push(Action::Propose(Box::new(Command {
                    expected: Some(observation.state.revision),
                    vote: evaluation.vote,
                    rule: evaluation.rule.to_owned(),
                    reason,
                    write_pauses: evaluation.write_pauses.clone(),
                    had_weak_commits: evaluation.had_weak_commits,
                    is_drill: evaluation.is_drill,
                    at_ms: observation.wall_ms,
                    act,
                })));
            }
            Verdict::Wait(_) => {
                let transfer = match &evaluation.silent_holder {
                    Some(silent_holder) => self.find_reaching_voter(silent_holder, observation, &mut actions),
                    None => None,
                };
                actions.extend(transfer.or_else(|| self.transfer_leadership(&evaluation, observation)));
            }
        }
        actions
    }

    /// Forgets what only a leader needs.
    fn follow(&mut self, observation: &LeaderObservation<'_>) -> Vec<Action> {
        *self = Self {
            throttle: std::mem::take(&mut self.throttle),
            transferred_at: self.transferred_at,
            turn: self.turn,
            ..Self::default()
        };
        let why = observation
            .waiting
            .map(|why| crate::cluster::LeaderStatus::without_group(why).reason);
        let due = why.filter(|why| self.throttle.should_remind(why, observation.now));
        let warning = |line| Action::Log {
            rule: None,
            line,
            warns: true,
        };
        due.into_iter().map(warning).collect()
    }

    /// Whether the primary's daemon has begun to refuse connections a moment ago, and the primary may be fenced before its lease
    /// expires.
    fn is_newly_refused(&mut self, observation: &LeaderObservation<'_>) -> bool {
        let since = self.refused_since.unwrap_or(observation.now);
        self.refused_since = observation.holder_refuses.then_some(since);
        observation.holder_refuses
            && observation.now.since(since) < REFUSAL_IS_NEW_MS
            && fence::may_fence_early(observation.state)
    }

    fn line(&mut self, evaluation: &Evaluation, now: Moment) -> Option<Action> {
        let rule = evaluation.rule;
        let line = match &evaluation.verdict {
            Verdict::Propose(_, reason) => Some(reason.clone()),
            Verdict::Wait(reason) => {
                let line = match evaluation.kind {
                    RuleKind::Countdown => rule.to_owned(),
                    _ => format!("{rule}: {reason}"),
                };
                let is_due = match evaluation.kind {
                    RuleKind::Bootstrap => self.throttle.should_remind(&line, now),
                    _ => self.throttle.should_log(&line, now),
                };
                is_due.then(|| format!("no action: {line}"))
            }
        };
        let proposes = matches!(evaluation.verdict, Verdict::Propose(..));
        line.map(|line| Action::Log {
            rule: proposes.then_some(rule),
            line,
            warns: match &evaluation.verdict {
                Verdict::Propose(Act::CancelSwitchover { .. } | Act::Fence { .. }, _) => true,
                Verdict::Propose(Act::Promote { .. } | Act::Elect { .. } | Act::Restart { .. }, _) => {
                    evaluation.kind != RuleKind::Planned
                }
                _ => proposes && evaluation.kind == RuleKind::Alarming,
            },
        })
    }

    fn request_reports(&mut self, evaluation: &Evaluation, refused: bool, now: Moment) -> Option<Action> {
        let pause_ms = match (evaluation.wants_news, refused) {
            (true, _) => REQUEST_EVERY_MS,
            (_, true) => REQUEST_REFUSED_EVERY_MS,
            _ if evaluation.holder_late => REQUEST_SILENT_EVERY_MS,
            _ => return None,
        };
        if now.since(self.reports_requested_at) < pause_ms {
            return None;
        }
        self.reports_requested_at = now;
        Some(Action::RequestReports)
    }

    /// Looks for a voter that reaches the silent primary, and transfers leadership to it.
    fn find_reaching_voter(
        &mut self,
        silent_holder: &SilentHolder,
        observation: &LeaderObservation<'_>,
        actions: &mut Vec<Action>,
    ) -> Option<Action> {
        let voters = eligible_voters(observation, &silent_holder.holder);
        let holder = &silent_holder.holder;
        let due = self.reachability.due(&voters, silent_holder, observation.now);
        if !due.is_empty() {
            actions.push(Action::QueryReachability {
                member: holder.clone(),
                voters: due,
                asked_at: observation.now,
            });
        }
        let to = self.reachability.successor(silent_holder)?;
        self.reachability = ReachabilityCheck::default();
        let why = format!("which can reach {holder}");
        Some(Action::Transfer { to, why })
    }

    /// Whether another node should lead although nothing is wrong with Raft.
    fn transfer_leadership(
        &mut self,
        evaluation: &Evaluation,
        observation: &LeaderObservation<'_>,
    ) -> Option<Action> {
        if evaluation.kind != RuleKind::Stuck {
            self.stuck_since = None;
        } else if observation
            .now
            .since(*self.stuck_since.get_or_insert(observation.now))
            > patience_ms(observation.state)
        {
            // The voters in turn, so that each one gets to lead soon.
            self.stuck_since = None;
            let place = self.turn.checked_rem(observation.caught_up.len()).unwrap_or(0);
            self.turn = self.turn.wrapping_add(1);
            let why = "which may reach members that this node cannot".to_owned();
            return observation
                .caught_up
                .get(place)
                .map(|to| Action::Transfer { to: *to, why });
        }
        // Losing the primary and the leader at once costs an additional election. Not during a promotion: the new primary's
        // first lease would wait for the next leader, and so would the virtual IP.
        let settled = evaluation.kind == RuleKind::Healthy
            && observation.state.is_confirmed()
            && !evaluation.is_vip_vacant;
        let holder = observation.state.primacy.holder();
        let is_new = observation.now.since(self.leads_since?) < NEW_LEADER_MS;
        let is_due = settled && !is_new && observation.now.since(self.transferred_at) > TRANSFER_EVERY_MS;
        if !is_due {
            return None;
        }
        let cost = |id: &u64| evaluation.leader_costs.get(id).copied();
        let to = *observation
            .caught_up
            .iter()
            .min_by_key(|id| cost(id).unwrap_or(u64::MAX))?;
        let why = if holder == Some(observation.me) {
            "because this node runs the primary".to_owned()
        } else {
            // An impaired leader is replaced by its successor: see `sites::leader_successor`.
            let own = cost(&observation.state.member(observation.me)?.info.raft_id)
                .filter(|own| *own < sites::IMPAIRED_MS)?;
            let is_better = cost(&to)? + BETTER_BY_MS < own;
            is_better.then(|| "whose location allows a faster failover".to_owned())?
        };
        self.transferred_at = observation.now;
        Some(Action::Transfer { to, why })
    }
}

/// Voters that could lead.
fn eligible_voters(observation: &LeaderObservation<'_>, holder: &MemberName) -> Vec<u64> {
    let members = observation.state.members.values().map(|member| &member.info);
    members
        .filter(|info| info.name != *holder)
        .map(|info| info.raft_id)
        .filter(|id| observation.caught_up.contains(id))
        .collect()
}

/// How long a leader that is stuck waits before it transfers leadership, milliseconds. An operator's request that accepts data
/// loss waits until every lease has expired, and each new leader starts that wait again, so there it takes longer.
fn patience_ms(state: &State) -> u64 {
    match &state.switchover {
        Some(_) => TRANSFER_EVERY_MS + lease::move_at(Moment(0), None, state.wait_ttl_ms).0,
        None => TRANSFER_EVERY_MS,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::decide::rules::{NO_CANDIDATE, RULES};
    use crate::decide::script::Scenario;

    fn evaluation(rule: &'static str) -> Evaluation {
        let mut rows = RULES.iter().chain([&NO_CANDIDATE]);
        Evaluation {
            rule,
            kind: rows.find(|row| row.name == rule).unwrap().kind,
            verdict: Verdict::Wait(String::new()),
            vote: crate::cluster::Vote { term: 1, node: 1 },
            wants_news: false,
            holder_late: false,
            silent_holder: None,
            calm: true,
            changes_in_ms: None,
            leader_costs: Default::default(),
            is_vip_vacant: false,
            write_pauses: Vec::new(),
            had_weak_commits: false,
            is_drill: false,
        }
    }

    #[test]
    fn a_stuck_leader_transfers_leadership_to_each_voter_in_turn() {
        let cluster = Scenario::healthy_cluster(&["a", "b", "c"]);
        for rule in [
            "failover-blocked",
            "await-standbys",
            "no-candidate",
            "await-promotion",
            "resuming",
            "lease-unknown",
            "await-candidate",
        ] {
            let mut core = Core::default();
            let target_after = |ms: u64| {
                let observation = LeaderObservation {
                    me: &MemberName::from("b"),
                    now: Moment(60_000 + ms),
                    wall_ms: 0,
                    state: &cluster.state,
                    settings: &cluster.settings,
                    caught_up: &[1, 3],
                    holder_refuses: false,
                    waiting: None,
                };
                let actions = core.step(Some(evaluation(rule)), &observation);
                actions.iter().find_map(|action| match action {
                    Action::Transfer { to, .. } => Some(*to),
                    _ => None,
                })
            };
            assert_eq!(
                [0, 5_000, 5_001, 5_002, 10_003].map(target_after),
                [None, None, Some(1), None, Some(3)],
                "{rule}"
            );
        }
    }

    #[test]
    fn a_leader_on_the_primarys_node_stays_while_it_is_new_or_the_virtual_ip_is_vacant() {
        let cluster = Scenario::healthy_cluster(&["a", "b", "c"]);
        let mut core = Core::default();
        let mut transfers_after = |(ms, is_vip_vacant): (u64, bool)| {
            let observation = LeaderObservation {
                me: &MemberName::from("a"),
                now: Moment(60_000 + ms),
                wall_ms: 0,
                state: &cluster.state,
                settings: &cluster.settings,
                caught_up: &[2],
                holder_refuses: false,
                waiting: None,
            };
            let actions = core.step(
                Some(Evaluation {
                    is_vip_vacant,
                    ..evaluation("primary-running")
                }),
                &observation,
            );
            actions
                .iter()
                .any(|action| matches!(action, Action::Transfer { .. }))
        };
        let steps = [(0, false), (900, false), (1_000, true), (1_000, false)];
        assert_eq!(steps.map(&mut transfers_after), [false, false, false, true]);
    }
}
