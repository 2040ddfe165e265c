//! A consistent snapshot of what this node knows; the REST API and the command line read only this.

use super::ids::{Epoch, MemberName, Moment};
use super::local_observations::{CertificateStatus, LocalObservations};
use super::report::{AgedReport, LeaderStatus, Report};
use super::settings::Settings;
use super::state::State;
use super::wal::Lsn;
use std::sync::Arc;

/// Whether the primary accepts clients, from a report that it sent to this node itself.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Gate {
    /// The primary.
    pub member: MemberName,
    /// The epoch in which it accepts clients; `None` while it does not.
    pub epoch: Option<Epoch>,
    /// See [`Report::is_stopping`].
    pub is_stopping: bool,
    /// When the report arrived.
    pub at: Moment,
}

impl Gate {
    /// What a report says that arrived at this time.
    pub fn of(report: &Report, at: Moment) -> Self {
        Self {
            member: report.member().clone(),
            epoch: report.gate(),
            is_stopping: report.is_stopping,
            at,
        }
    }
}

/// A connection that receives WAL from the local PostgreSQL (`pg_stat_replication`).
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WalSender {
    /// Role name.
    pub usename: String,
    /// The standby's `application_name`.
    pub application_name: String,
    /// Client address; `None` for a Unix socket.
    pub client_addr: Option<String>,
    /// `streaming`, `catchup`, ...
    pub state: String,
    /// `async`, `sync`, `quorum`, ...
    pub sync_state: String,
    /// Priority as a synchronous standby.
    pub sync_priority: i32,
    /// WAL position that the standby has flushed.
    pub flushed: Option<Lsn>,
    /// WAL position that it had replayed at its last message.
    pub replayed: Option<Lsn>,
}

/// This node's lease.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LeaseStatus {
    /// The epoch of the newest grant.
    pub epoch: Epoch,
    /// When it expires, on this node's clock; in the past if there is no lease.
    pub until: Moment,
}

/// The Raft group as this node sees it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RaftStatus {
    /// This node's Raft id.
    pub id: u64,
    /// The leader's member name, if there is a leader.
    pub leader: Option<MemberName>,
    /// This node leads, confirmed by a recent quorum acknowledgement.
    pub leading: bool,
    /// Current term.
    pub term: u64,
    /// Index of the last log entry.
    pub last_log: u64,
    /// Index of the last applied entry.
    pub applied: u64,
    /// Peer addresses of the voters, without those that an unfinished membership change adds.
    pub voters: Vec<String>,
    /// Their Raft ids.
    pub voter_ids: Vec<u64>,
    /// Raft ids of the members that receive the log but are not reliably voters.
    pub learner_ids: Vec<u64>,
    /// Names of the voters that have not reported to this node for longer than a lease.
    pub silent_voters: Vec<String>,
}

/// What this node knows.
#[derive(Clone, Debug)]
pub struct Facts {
    /// This node.
    pub me: MemberName,
    /// The cluster's name.
    pub scope: String,
    /// The replicated state as applied here.
    pub state: Arc<State>,
    /// Its dynamic configuration, parsed and checked.
    pub settings: Arc<Settings>,
    /// This node's newest report.
    pub report: Arc<Report>,
    /// The newest report of each member that this node knows, its own included.
    pub members: Arc<Vec<AgedReport>>,
    /// When `members` was collected; ages count from here.
    pub members_at: Moment,
    /// This node's lease.
    pub lease: LeaseStatus,
    /// The members keep this primary's lease, because no voter answers (failsafe mode).
    pub failsafe: bool,
    /// The current primary's lease, as far as this node knows.
    pub writer_lease: LeaseStatus,
    /// This node accepts writing clients: it has a lease, PostgreSQL is writable and nothing else prevents it.
    pub gate_open: bool,
    /// The Raft group.
    pub raft: RaftStatus,
    /// Standbys that stream from the local PostgreSQL.
    pub walsenders: Vec<WalSender>,
    /// Standby: `latest_end_lsn` of the WAL receiver, the primary's last reported position.
    pub latest_end: Option<Lsn>,
    /// The leader's last verdict, and why each member may not be promoted.
    pub leader_status: Option<LeaderStatus>,
    /// Wall-clock time of the leader's last answer, seconds since 1970.
    pub last_seen_s: u64,
    /// The same on this node's clock.
    pub last_seen: Moment,
    /// When the node loop last ran.
    pub loop_at: Moment,
    /// When this daemon began to receive messages from the other nodes.
    pub begun: Moment,
    /// This node's guard, proxy and last interruption of service.
    pub vitals: LocalObservations,
    /// The certificates that this node uses.
    pub certificates: Vec<CertificateStatus>,
    /// The CA certificates with which clients verify the servers, in PEM format.
    pub authority: Option<Arc<str>>,
}

impl Facts {
    /// A member whose newest report is older than this, in milliseconds, counts as absent: it cannot have a running
    /// lease.
    pub const SILENT_MS: u64 = 3_000;

    /// The same limit, longer if leases are longer.
    pub fn patience_ms(settings: &Settings) -> u64 {
        settings.ttl_ms.max(Self::SILENT_MS)
    }

    /// The age, in milliseconds, up to which a report is evidence of a member's health. It is independent of `ttl`: a long lease does
    /// not make an old report true.
    pub fn evidence_ms(settings: &Settings) -> u64 {
        Self::SILENT_MS.max(3 * settings.report_interval_ms)
    }

    /// Whether this node holds an unexpired lease at `now`.
    pub fn has_lease(&self, now: Moment) -> bool {
        now < self.lease.until
            && self
                .state
                .primacy
                .held()
                .is_some_and(|(name, epoch)| *name == self.me && epoch == self.lease.epoch)
    }

    /// Whether a daemon that has just started knows that this node is the primary, or that another one is, or none.
    pub fn knows_its_role(&self) -> bool {
        let holder = self.state.primacy.holder();
        let is_other = holder.is_some_and(|name| *name != self.me) || self.state.primacy.is_standby();
        self.last_seen > Moment(0) && (self.gate_open || is_other)
    }

    /// Whether the primary's known position is recent. In a pause and in failsafe mode it runs without a majority, and a standby learns the
    /// position from its stream.
    pub fn knows_lag(&self, now: Moment) -> bool {
        let streams = self
            .report
            .postgres
            .as_ref()
            .is_some_and(|it| it.is_streaming() && !it.is_isolated);
        let needs_no_majority = self.state.pause.is_on() || self.settings.failsafe_mode;
        now.since(self.last_seen) < Self::evidence_ms(&self.settings) || (streams && needs_no_majority)
    }

    /// Whether the leader answered within one ttl.
    pub fn is_fresh(&self, now: Moment) -> bool {
        now.since(self.last_seen) < self.state.ttl_ms.max(self.settings.ttl_ms).max(1_000)
    }
}
