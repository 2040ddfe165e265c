//! Sends this node's report to every voter, at every interval and at once after a change or an election, and processes
//! the responses.

use super::held_lease::HeldLease;
use super::lateness::Lateness;
use crate::leader::PeerService;
use crate::vip::VipLease;
use matriarch_base::clock;
use matriarch_core::cluster::envelope::{self, Kind};
use matriarch_core::cluster::{
    Gate, LeaseStatus, Moment, PeerMessage, PeerReply, Report, ReportResponse, Settings,
};
use matriarch_core::decide::lease::STOP_MARGIN_MS;
use matriarch_core::node::LeaderAnswer;
use matriarch_raft::Group;
use matriarch_watch::{Awaited, Latest};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;
use tokio::task::{AbortHandle, JoinSet};

/// Longest time between two checks of the list of voters.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Timeout of a voter's response; then a newer report is sent.
const RESPONSE_TIMEOUT: Duration = Duration::from_millis(500);
/// A response that takes longer on a local network has probably waited for a TCP retransmission, which takes 200 ms.
const LATE: Duration = Duration::from_millis(180);
/// In this time before a primary would stop for lack of a lease, it reports four times as often, ms.
const URGENT_MS: u64 = 800;
/// Largest number of unanswered reports to one voter on a local network.
const UNANSWERED: usize = 3;

/// Inputs and outputs of the tasks that report.
#[derive(Clone)]
pub struct Reporter {
    /// The group whose voters are reported to.
    pub group: Group,
    /// This node's own peer service, which gets the report if this node leads.
    pub peer_service: Arc<PeerService>,
    /// The newest report; its `sent_at` is filled in when it is sent.
    pub report: watch::Receiver<Arc<Report>>,
    /// Incremented when the report must be sent at once.
    pub urgent: watch::Receiver<u64>,
    /// News of a primary's gate: the leader is asked at once how long the lease lasts, because clients wait for that.
    pub gate: watch::Receiver<Option<Gate>>,
    /// Dynamic configuration, for the interval.
    pub settings: watch::Receiver<Arc<Settings>>,
    /// Receives the grants.
    pub held_lease: Arc<HeldLease>,
    /// This node's lease of the proxies' virtual IP address.
    pub vip_lease: Arc<VipLease>,
    /// Measures how late this thread runs.
    pub lateness: Arc<Lateness>,
    /// Receives the rest of the responses.
    pub answer: Arc<watch::Sender<LeaderAnswer>>,
}

impl Reporter {
    /// Runs until aborted, with one task for each voter.
    pub async fn run(self) {
        let mut tasks: BTreeMap<u64, AbortHandle> = BTreeMap::new();
        let mut status = self.group.status();
        loop {
            let (me, voters) = {
                let status = status.latest_and_update();
                (
                    status.id,
                    status.voters.iter().map(|peer| peer.id).collect::<Vec<_>>(),
                )
            };
            tasks.retain(|id, task| {
                let stays = voters.contains(id);
                if !stays {
                    task.abort();
                }
                stays
            });
            for id in voters {
                tasks
                    .entry(id)
                    .or_insert_with(|| tokio::spawn(self.clone().send_to(id, id == me)).abort_handle());
            }
            tokio::select! {
                _ = status.changed() => {}
                () = tokio::time::sleep(CHECK_INTERVAL) => {}
            }
        }
    }

    async fn send_to(mut self, id: u64, own: bool) {
        let mut asked = JoinSet::new();
        let mut status = self.group.status();
        let leader = |status: &matriarch_raft::Status| status.leader.as_ref().map(|peer| peer.id);
        let mut led_by = leader(&status.latest_and_update());
        let mut due: Option<Moment> = None;
        loop {
            let now = clock::now();
            if let (true, Some(due)) = (own, due) {
                self.lateness.note(now.since(due), now);
            }
            let interval = Duration::from_millis(self.settings.latest().report_interval_ms);
            due = Some(now.plus(self.settings.latest().report_interval_ms));
            let left_ms = self.held_lease.observe().until.since(now);
            let is_urgent = !own && (STOP_MARGIN_MS..STOP_MARGIN_MS + URGENT_MS).contains(&left_ms);
            let next = tokio::time::sleep(if is_urgent { interval / 4 } else { interval });
            tokio::pin!(next);
            let in_flight = (4 * self.group.longest_round_trip()).div_duration_f32(interval) as usize;
            let full = asked.len() >= UNANSWERED + in_flight;
            if self.held_lease.may_report(now) && !full {
                asked.spawn(self.clone().ask(id, own, now));
            }
            // The next report does not wait for a response.
            loop {
                tokio::select! {
                    () = &mut next => break,
                    changed = self.urgent.changed() => match changed {
                        Ok(()) => break,
                        Err(_) => return,
                    },
                    Ok(()) = self.gate.changed() => break,
                    Ok(()) = status.changed() => {
                        let now = leader(&status.latest_and_update());
                        if std::mem::replace(&mut led_by, now) != now && now.is_some() {
                            break;
                        }
                    }
                    // A report that exceeded the limit is still due: it may have been urgent.
                    Some(_) = asked.join_next() => if full { break },
                }
            }
        }
    }

    async fn ask(self, id: u64, own: bool, now: Moment) {
        let mut report = Report::clone(&self.report.latest());
        report.sent_at = now;
        report.sent_wall_ms = Some(clock::wall_ms());
        report.late_ms = self.lateness.ms(now);
        report.late_responses = self.lateness.late_responses();
        let ttl_ms = self.settings.latest().ttl_ms;
        report.vip_status = self.vip_lease.reported(report.vip_status, ttl_ms, now);
        let position = report.postgres.as_ref().and_then(|postgres| postgres.location);
        self.held_lease.note_position(position);
        if own {
            let reply = self.peer_service.receive(report, now).await;
            self.handle_reply(reply);
        } else {
            let message = envelope::seal(Kind::Message, &PeerMessage::Report(Box::new(report)));
            // Every voter is asked: which one leads may be known here later than there.
            let mut reply = std::pin::pin!(async {
                let bytes = self.group.report(id, message, RESPONSE_TIMEOUT).await.ok()?;
                envelope::open::<PeerReply>(Kind::Reply, &bytes).ok()
            });
            let timely = tokio::time::timeout(LATE + 3 * self.group.longest_round_trip(), &mut reply).await;
            let is_timely = match &timely {
                Ok(Some(PeerReply::NotLeader)) => self
                    .group
                    .status()
                    .latest()
                    .leader
                    .is_none_or(|leader| leader.id != id),
                timely => matches!(timely, Ok(Some(_))),
            };
            self.lateness.note_response(id, !is_timely);
            let reply = match timely {
                Ok(reply) => reply,
                Err(_) => reply.await,
            };
            if let Some(reply) = reply {
                self.handle_reply(reply);
            }
        }
    }

    fn handle_reply(&self, reply: PeerReply) {
        let PeerReply::Answer(answer) = reply else { return };
        let ReportResponse {
            sent_at,
            grant,
            revision,
            duplicate_of,
            leader_status,
            digest,
            writer_lease,
            vip_ms,
        } = answer;
        if let Some(grant) = grant {
            // Half of what distance does not explain; several threads take part in each direction.
            let now = clock::now();
            let distance_ms = 3 * self.report.latest().round_trip_ms();
            self.lateness.note(now.since(sent_at.plus(distance_ms)) / 2, now);
            self.held_lease.accept(grant, sent_at);
        }
        if let Some(vip_ms) = vip_ms {
            self.vip_lease.accept(vip_ms, sent_at);
        }
        let writer_lease = writer_lease.map(|(epoch, left_ms)| LeaseStatus {
            epoch,
            until: sent_at.plus(left_ms),
        });
        let new = LeaderAnswer {
            writer_lease: writer_lease.unwrap_or_default(),
            at: sent_at,
            at_s: clock::wall_ms() / 1_000,
            leader_status: Some(leader_status),
            revision,
            digest: Arc::new(digest),
            duplicate_of,
        };
        // A response that is only newer wakes no task: the loop reads it with its next pass.
        self.answer.send_if_modified(|known| known.take_in(new));
    }
}
