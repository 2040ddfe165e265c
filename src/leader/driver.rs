//! The leader's loop: evaluates the rules when reports arrive, and carries out what `core` decides.

use super::reports::{Agreed, MemberReports};
use matriarch_base::clock;
use matriarch_core::cluster::envelope::{self, Kind};
use matriarch_core::cluster::{
    Command, MemberName, Moment, Outcome, PeerMessage, PeerReply, Settings, State, Vote,
};
use matriarch_core::leader::{ANSWER_MS, Action, Core, LeaderObservation, VoterAnswer};
use matriarch_raft::Group;
use matriarch_watch::{Awaited, Latest};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{mpsc, watch};

/// Time after which the change that caused a refusal has been applied here.
const AFTER_REFUSAL: Duration = Duration::from_millis(20);
/// An answer to a request for reports is useless after this time.
const POKE_DEADLINE: Duration = Duration::from_millis(300);
/// Capacity of the queue of voters' answers; more voters than this are never asked at once.
const ANSWERS: usize = 64;

/// Runs until the Raft group is closed; does nothing while another node leads. `own` requests a report from this
/// node.
pub async fn run(
    me: MemberName,
    group: Group,
    reports: Arc<MemberReports>,
    state: watch::Receiver<Arc<State>>,
    settings: watch::Receiver<Arc<Settings>>,
    own: watch::Sender<u64>,
) {
    let status = group.status();
    let mut refusing = group.refusing();
    let (answer, mut answers) = mpsc::channel::<VoterAnswer>(ANSWERS);
    let mut core = Core::default();
    loop {
        let wait_ms = core.wait_ms(status.latest().lead.is_some());
        let begun = clock::now();
        tokio::select! {
            () = reports.news() => {}
            () = tokio::time::sleep(Duration::from_millis(wait_ms)) => {}
            Ok(()) = refusing.changed() => {}
            Some(answer) = answers.recv() => core.on_voter_answer(answer),
        }
        let ttl_ms = state.latest().ttl_ms;
        if ttl_ms > 0 && clock::now().since(begun) > wait_ms + ttl_ms / 2 {
            reports.stood_still(&state.latest(), clock::now());
        }
        let raft = status.latest();
        let vote = raft.lead.map(|lead| Vote {
            term: lead.term,
            node: lead.node,
        });
        reports.note_lead(vote, clock::now());
        let now = state.latest();
        let rules = settings.latest();
        let voters: Vec<u64> = raft.voters.iter().map(|voter| voter.id).collect();
        // The successor cannot be elected while it lacks an entry. The primary's node then takes its place, and hands over to it later.
        if let Some(leader) = &raft.leader
            && let Some(successor) = reports.leader_successor(&now, leader.id, &voters, clock::now())
            && (successor == raft.id || now.primacy.holder() == Some(&me))
            && group.take_over(leader.id, successor).await
        {
            tracing::warn!(
                "took over the Raft leadership from {}, which responds to the primary late or cannot write to its Raft directory",
                leader.addr
            );
            continue;
        }
        let partners = partners(&group, &now);
        let agreed = Agreed {
            state: &now,
            settings: &rules,
            partners: &partners,
        };
        let judgement = reports.evaluate(&agreed, clock::now(), clock::wall_ms(), core.is_alert());
        let caught_up = raft.peers_level.iter().filter(|(_, caught_up)| *caught_up);
        let caught_up: Vec<u64> = caught_up.map(|(id, _)| *id).filter(|id| *id != raft.id).collect();
        let holder = now.primacy.held().and_then(|(holder, _)| now.member(holder));
        let observation = LeaderObservation {
            me: &me,
            now: clock::now(),
            wall_ms: clock::wall_ms(),
            state: &now,
            settings: &rules,
            caught_up: &caught_up,
            holder_refuses: holder.is_some_and(|holder| refusing.latest().contains(&holder.info.raft_id)),
            waiting: if vote.is_none() {
                raft.waiting.as_deref()
            } else {
                None
            },
        };
        for action in core.step(judgement, &observation) {
            match action {
                Action::Reevaluate => {
                    reports.wake();
                    tokio::task::yield_now().await;
                }
                Action::Log { rule, line, warns } => match rule {
                    Some(rule) if warns => tracing::warn!(rule, "{line}"),
                    None if warns => tracing::warn!("{line}"),
                    Some(rule) => tracing::info!(rule, "{line}"),
                    None => tracing::info!("{line}"),
                },
                Action::RequestReports => poke(&group, &own),
                Action::QueryReachability {
                    member,
                    voters,
                    asked_at,
                } => {
                    for voter in voters {
                        let question = (voter, member.clone(), asked_at);
                        tokio::spawn(ask(group.clone(), question, answer.clone()));
                    }
                }
                Action::Propose(command) => {
                    propose(&group, &reports, &now, &command).await;
                    reports.wake();
                }
                Action::Transfer { to, why } => {
                    if group.hand_over(to).await.is_ok() {
                        tracing::info!(to, "transferred Raft leadership to another node, {why}");
                    }
                }
            }
        }
    }
}

/// Asks a voter for the age of its newest report from this member.
async fn ask(
    group: Group,
    (voter, member, asked_at): (u64, MemberName, Moment),
    answer: mpsc::Sender<VoterAnswer>,
) {
    let message = envelope::seal(Kind::Message, &PeerMessage::ReportAge(member));
    let asked = group.ask(voter, message, Duration::from_millis(ANSWER_MS));
    let reply = asked.await.ok().map(|bytes| envelope::open(Kind::Reply, &bytes));
    let age_ms = match reply {
        Some(Ok(PeerReply::ReportAge(age_ms))) => age_ms,
        _ => None,
    };
    let found = VoterAnswer {
        voter,
        asked_at,
        age_ms,
        at: clock::now(),
    };
    // The loop may have ended.
    let _ = answer.send(found).await;
}

/// Peer addresses of nodes that may hold data; needed only until the database cluster exists.
pub(super) fn partners(group: &Group, state: &State) -> Vec<String> {
    match state.system_id {
        Some(_) => Vec::new(),
        None => group.named(),
    }
}

/// Wakes the leader's loop when this node gains or loses Raft leadership.
pub async fn watch_lead(reports: Arc<MemberReports>, mut status: watch::Receiver<matriarch_raft::Status>) {
    let mut lead = None;
    while status.changed().await.is_ok() {
        let now = status.latest_and_update().lead;
        if now != lead {
            lead = now;
            reports.wake();
        }
    }
}

/// Records on every node since when the agreed state is known, until the state's sender is gone.
pub async fn watch_state(reports: Arc<MemberReports>, mut state: watch::Receiver<Arc<State>>) {
    loop {
        let now = state.latest_and_update();
        reports.note_state(&now, clock::now());
        if state.changed().await.is_err() {
            return;
        }
    }
}

async fn propose(group: &Group, reports: &MemberReports, state: &State, command: &Command) {
    match group.propose(envelope::seal(Kind::Command, command)).await {
        Ok(bytes) => match envelope::open::<Outcome>(Kind::Outcome, &bytes) {
            Ok(Outcome::Applied(_)) => {}
            Ok(outcome) => {
                let why = match outcome {
                    Outcome::Refused(why) => why,
                    _ => "the cluster state changed in the meantime".to_owned(),
                };
                tracing::info!(rule = %command.rule, "a proposed cluster state change was not applied: {why}");
                reports.release(state.epoch);
                // The state that caused the refusal has been applied by then; without a pause the loop would spin.
                tokio::time::sleep(AFTER_REFUSAL).await;
            }
            Err(why) => {
                tracing::error!(rule = %command.rule, "could not decode the result of a cluster state change: {why}")
            }
        },
        // It may still be committed, so the lease stays withheld until the epoch or the leadership changes.
        Err(why) => {
            tracing::warn!(rule = %command.rule, "could not confirm that a cluster state change was committed: {why}")
        }
    }
}

/// Requests a new report from every member without waiting for the answers.
fn poke(group: &Group, own: &watch::Sender<u64>) {
    own.send_modify(|count| *count = count.wrapping_add(1));
    let me = group.id();
    let peers: Vec<u64> = group
        .members()
        .iter()
        .map(|peer| peer.id)
        .filter(|id| *id != me)
        .collect();
    for peer in peers {
        let group = group.clone();
        tokio::spawn(async move {
            let _ = group
                .ask(
                    peer,
                    envelope::seal(Kind::Message, &PeerMessage::RequestReport),
                    POKE_DEADLINE,
                )
                .await;
        });
    }
}
