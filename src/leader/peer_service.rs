//! Handles messages from other daemons: stores reports, and answers them if this node leads.

use super::forwarded::ForwardedRequests;
use super::membership;
use super::reports::MemberReports;
use super::requests::ClusterRequests;
use matriarch_base::clock;
use matriarch_core::cluster::envelope::{self, Kind};
use matriarch_core::cluster::{
    ClientList, ClusterRequest, Epoch, EpochClaim, Gate, MemberName, Moment, PeerMessage, PeerReply, Report,
    ReportResponse, Settings, State, VipStatus,
};
use matriarch_core::config;
use matriarch_raft::{Group, Inbox, Peer};
use matriarch_watch::Latest;
use std::future::Future;
use std::pin::Pin;
use std::sync::{Arc, OnceLock};
use tokio::sync::{mpsc, watch};

/// The longest heartbeat interval for which a renewal waits, ms. The primary takes a slower response for a lost packet, and another voter
/// would then take the leadership. Heartbeats are less frequent without real-time priority, for example.
const LONGEST_WAIT_MS: u64 = 50;

/// This node's endpoint for messages from other daemons.
pub struct PeerService {
    reports: Arc<MemberReports>,
    state: watch::Receiver<Arc<State>>,
    settings: watch::Receiver<Arc<Settings>>,
    group: OnceLock<(Group, ClusterRequests, ForwardedRequests)>,
    poke: watch::Sender<u64>,
    gate: watch::Sender<Option<Gate>>,
    vip_clients: mpsc::Sender<(MemberName, ClientList)>,
}

impl PeerService {
    /// `poke` is incremented when the leader requests a report, and `vip_clients` gets the lists of the virtual IP's holders.
    pub fn new(
        reports: Arc<MemberReports>,
        state: watch::Receiver<Arc<State>>,
        settings: watch::Receiver<Arc<Settings>>,
        poke: watch::Sender<u64>,
        vip_clients: mpsc::Sender<(MemberName, ClientList)>,
    ) -> Self {
        Self {
            reports,
            state,
            settings,
            group: OnceLock::new(),
            poke,
            gate: watch::Sender::default(),
            vip_clients,
        }
    }

    /// The primary's gate; receivers are notified only when it changes.
    pub fn gate(&self) -> watch::Receiver<Option<Gate>> {
        self.gate.subscribe()
    }

    /// Records the primary's gate and returns whether it has changed.
    fn note_gate(&self, report: &Report, state: &State, now: Moment) -> bool {
        if state
            .primacy
            .last()
            .is_none_or(|(holder, _)| holder != report.member())
        {
            return false;
        }
        self.gate.send_if_modified(|known| {
            let before = known.replace(Gate::of(report, now));
            before.is_none_or(|before| before != Gate::of(report, before.at))
        })
    }

    /// Connects the service to the Raft group, which can only be created after it. Until then nothing is answered.
    pub fn open(&self, group: Group, requests: ClusterRequests, forwarded_requests: ForwardedRequests) {
        let _ = self.group.set((group, requests, forwarded_requests));
    }

    async fn execute(&self, request: &ClusterRequest) -> PeerReply {
        let done = match self.group.get() {
            Some((_, requests, _)) => requests.execute(request).await,
            None => None,
        };
        done.map_or(PeerReply::NotLeader, PeerReply::Done)
    }

    /// Stores a report that arrived at `at`, and answers it. A quorum confirms the leadership *after* the report was
    /// read, before a lease is granted.
    pub async fn receive(&self, report: Report, at: Moment) -> PeerReply {
        let state = self.state.latest();
        let settings = self.settings.latest();
        let asks = match report.epoch_claim {
            EpochClaim::Holding { epoch } => Some(epoch),
            _ => None,
        };
        let could_bear = report.vip_status != VipStatus::No;
        let sent_at = report.sent_at;
        let member = report.member().clone();
        // Several reports of a member may be on their way at once, and arrive out of order.
        let opens = !self.reports.knows_later(&report) && self.note_gate(&report, &state, at);
        let duplicate_of = self.reports.receive(report, &state, &settings, at);
        let Some((group, ..)) = self.group.get() else {
            return PeerReply::NotLeader;
        };
        if group.status().latest().lead.is_none() {
            return PeerReply::NotLeader;
        }
        let mut grant = None;
        let mut vip_ms = None;
        if duplicate_of.is_none() && (asks.is_some() || could_bear) {
            // Clients wait for the gate and for a first lease, so these are confirmed at once. Renewals are requested
            // long before the lease expires and are confirmed with the next regular heartbeat, sent after the report
            // arrived.
            let waits = asks.is_some_and(|epoch| !opens && self.reports.lasts(epoch, &state, clock::now()));
            let confirmed = if waits && group.heartbeat_ms() <= LONGEST_WAIT_MS {
                group.confirm_by_heartbeat().await
            } else {
                group.confirm().await
            };
            if confirmed.is_err() {
                return PeerReply::NotLeader;
            }
            let state = self.state.latest();
            let now = clock::now();
            grant = asks.and_then(|epoch| self.reports.grant(&member, epoch, &state, now));
            if could_bear {
                vip_ms = self.reports.grant_address(&member, group.id(), &state, now);
            }
        }
        let revision = self.state.latest().revision;
        let digest = self.reports.digest(clock::now());
        PeerReply::Answer(ReportResponse {
            sent_at,
            revision,
            grant,
            duplicate_of,
            leader_status: self.reports.leader_status(),
            digest,
            writer_lease: self.reports.writer_lease(&self.state.latest(), clock::now()),
            vip_ms,
        })
    }
}

/// Describes a request for the log, without secrets.
fn describe(request: &ClusterRequest) -> String {
    match request {
        ClusterRequest::Configure { config, whole, .. } => {
            let verb = if *whole { "replace" } else { "change" };
            format!(
                "{verb} the dynamic configuration: {}",
                config::shown_config(config)
            )
        }
        other => serde_json::to_string(other).unwrap_or_default(),
    }
}

impl Inbox for PeerService {
    fn admits(&self, peer: &Peer) -> Result<(), String> {
        let in_raft = |id: u64| {
            let members = self.group.get().map(|(group, ..)| group.members());
            members.is_some_and(|members| members.iter().any(|member| member.id == id))
        };
        membership::refusal(&self.state.latest(), &peer.name, peer.id, in_raft).map_or(Ok(()), Err)
    }

    fn knows(&self, name: &str) -> Option<bool> {
        self.state.latest().knows(&MemberName::from(name))
    }

    fn site(&self, id: u64) -> Option<String> {
        let state = self.state.latest();
        state
            .members
            .values()
            .find(|member| member.info.raft_id == id)?
            .info
            .site
            .clone()
    }

    fn is_vacant(&self) -> bool {
        self.state.latest().epoch == Epoch(0)
    }

    fn handle(&self, from: Peer, message: Vec<u8>) -> Pin<Box<dyn Future<Output = Vec<u8>> + Send + '_>> {
        Box::pin(async move {
            let reply = match envelope::open(Kind::Message, &message) {
                // A member may report only for itself; its name was authenticated with the connection.
                Ok(PeerMessage::Report(report)) if report.member().as_str() == from.name => {
                    self.receive(*report, clock::now()).await
                }
                Ok(PeerMessage::Report(report)) => {
                    tracing::warn!(peer = %from.name, "rejected a status report for member {} that was sent by a different node",
                        report.member());
                    PeerReply::NotLeader
                }
                Ok(PeerMessage::RequestReport) => {
                    self.poke.send_modify(|count| *count = count.wrapping_add(1));
                    PeerReply::Received
                }
                Ok(PeerMessage::Request(request)) => {
                    let reply = self.execute(&request).await;
                    // These are repeated several times in a second, and the rule logs what they change.
                    let is_polled = matches!(
                        *request,
                        ClusterRequest::ReadRevision
                            | ClusterRequest::Drain(_)
                            | ClusterRequest::Undrain { .. }
                    );
                    if let (PeerReply::Done(done), false) = (&reply, is_polled) {
                        tracing::info!(
                            "request forwarded by {}: {}: {}",
                            from.name,
                            describe(&request),
                            done.status.word()
                        );
                    }
                    reply
                }
                Ok(PeerMessage::Forwarded(forwarded)) => match self.group.get() {
                    Some((_, _, forwarded_requests)) => {
                        if forwarded.begins
                            && !matches!(
                                forwarded.order,
                                matriarch_core::cluster::NodeRequest::ReadDifference { .. }
                            )
                        {
                            tracing::info!(
                                "request forwarded by {}: {}",
                                from.name,
                                serde_json::to_string(&forwarded.order).unwrap_or_default()
                            );
                        }
                        forwarded_requests.receive(*forwarded).await
                    }
                    None => PeerReply::NotLeader,
                },
                Ok(PeerMessage::VipClients(list)) => {
                    match self.vip_clients.try_send((from.name.as_str().into(), list)) {
                        Ok(()) => PeerReply::Received,
                        Err(_) => PeerReply::NotLeader,
                    }
                }
                Ok(PeerMessage::ReportAge(member)) => {
                    PeerReply::ReportAge(self.reports.silence_ms(&member, clock::now()))
                }
                Err(why) => {
                    tracing::warn!(peer = %from.name, "rejected a peer message: {why}");
                    PeerReply::NotLeader
                }
            };
            envelope::seal(Kind::Reply, &reply)
        })
    }
}
