//! What a node sees of the cluster and of its own machine when it decides, and what follows from that alone.

use super::answer::LeaderAnswer;
use crate::cluster::{
    AgedReport, Endpoint, Epoch, Lsn, MemberName, Moment, Monitoring, Report, Role, Settings, State,
    Timeline, VipStatus,
};
use crate::config::{Config, Effective};
use crate::decide::duty::Process;
use crate::decide::remote::RemoteServer;
use crate::decide::view;
use crate::guard::GuardState;
use crate::postgres::{Probe, ServerStatus, Tablespace};
use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;

/// Age after which a report about a primary is stale, ms.
pub(super) const STALE_MS: u64 = 3_000;
/// Age of its report after which a primary is not copied from, and does not prove that a standby's stream fails, ms.
const THERE_MS: u64 = 1_000;
/// Age after which the leader's opinion on who may be promoted counts no longer, ms.
const OPINION_MS: u64 = 2_000;

/// Everything that a decision depends on besides the node's own memory; collected for every step.
#[derive(Clone, Debug)]
pub struct Observation {
    /// This machine's clock.
    pub now: Moment,
    /// The wall clock, milliseconds since 1970; for schedules only.
    pub wall_ms: u64,
    /// The node file.
    pub config: Arc<Config>,
    /// The replicated state.
    pub state: Arc<State>,
    /// Its dynamic configuration.
    pub settings: Arc<Settings>,
    /// PostgreSQL's settings on this node.
    pub effective: Arc<Effective>,
    /// The Raft leader's newest answer.
    pub answer: LeaderAnswer,
    /// The Raft group.
    pub group: GroupObservation,
    /// The primary's own reports, as they arrive at this node.
    pub holder: HolderObservation,
    /// The guard.
    pub guard: GuardState,
    /// The number of the guard's ticks.
    pub heartbeat: u64,
    /// The last probe of the local PostgreSQL.
    pub probed: Probed,
    /// What else is known of the local PostgreSQL.
    pub server: ServerObservation,
    /// Standby leader: the server of the other cluster to follow, as it last answered.
    pub remote: Option<Arc<RemoteServer>>,
    /// Primary or standby leader: the last poll of other clusters.
    pub survey: Arc<crate::cluster::Survey>,
    /// This node's lease as primary.
    pub lease: LeaseObservation,
    /// Progress of the running operation, for display.
    pub progress: Option<String>,
    /// Status of the proxies' virtual IP address.
    pub vip: VipStatus,
    /// The conditions and measurements of the tasks beside the node loop.
    pub monitoring: Monitoring,
}

/// The Raft group as far as decisions depend on it.
#[derive(Clone, Debug, Default)]
pub struct GroupObservation {
    /// This node's Raft id.
    pub id: u64,
    /// Why the group has no place for this node.
    pub expelled: Option<String>,
    /// Why Raft has stopped here.
    pub fatal: Option<String>,
}

/// What this node receives from the agreed primary directly.
#[derive(Clone, Copy, Debug, Default)]
pub struct HolderObservation {
    /// Time since its last report, ms.
    pub silence_ms: Option<u64>,
    /// Whether its newest report shows that its epoch has ended.
    pub has_ended: bool,
}

/// This node's lease as primary.
#[derive(Clone, Copy, Debug, Default)]
pub struct LeaseObservation {
    /// The epoch of the newest grant.
    pub epoch: Epoch,
    /// When it expires.
    pub until: Moment,
    /// Whether it has a deadline; it has none during a pause.
    pub is_bound: bool,
    /// Whether the members keep it, because no voter answers (failsafe mode).
    pub is_vouched: bool,
}

/// What is known of the local PostgreSQL besides its probe.
#[derive(Clone, Debug, Default)]
pub struct ServerObservation {
    /// The progress of its jobs for backups and restores, by procedure.
    pub backups: Vec<(crate::cluster::Revision, crate::cluster::MemberProgress)>,
    /// PostgreSQL's own message about its failed start.
    pub why_not_started: Option<String>,
    /// Why the running server refuses this daemon's login.
    pub refuses_login: Option<String>,
    /// What this node knows about the WAL archive.
    pub archive: Option<crate::cluster::ArchiveReport>,
    /// `primary_conninfo` as this node wrote it last.
    pub conninfo: String,
    /// The last known addresses of the members' host names.
    pub addresses: Arc<BTreeMap<String, Vec<IpAddr>>>,
    /// Why this node may not become primary where a watchdog is required.
    pub barred: Option<String>,
    /// Why a running primary must step down where a watchdog is required.
    pub unwatched: Option<String>,
    /// The current step of the target instance of a major upgrade, and how far it is.
    pub target_activity: (String, Option<String>),
    /// The tables whose rows may differ between that instance and the member's own.
    pub target_differences: Vec<String>,
}

/// Result of the last probe.
#[derive(Clone, Debug, Default)]
pub struct Probed {
    /// The probed postmaster; a result does not apply to a later one.
    pub postmaster: Option<i32>,
    /// Its last answer.
    pub probe: Option<Arc<Probe>>,
    /// While it has never answered: what its files and processes show, if it is a standby that could be promoted.
    pub unopened: Option<Arc<Probe>>,
    /// Where the newest timeline on which it was seen began.
    pub fork: Option<crate::cluster::Fork>,
    /// Primary: beginning of the oldest WAL that it still has.
    pub oldest: Option<Lsn>,
    /// Since when it has not answered, if the last probe failed.
    pub failing_since: Option<Moment>,
    /// Like `failing_since`, but not during a start or a recovery, when no server answers.
    pub hanging_since: Option<Moment>,
    /// While it accepts no connections: the start of the segment for which its recovery waits, and since when.
    pub awaited_wal: Option<(Lsn, Moment)>,
    /// Its state according to `postmaster.pid`.
    pub status: Option<ServerStatus>,
    /// When `probe` was obtained.
    pub at: Moment,
    /// When the last probe was sent, answered or not.
    pub asked_at: Moment,
}

impl Probed {
    /// Records that this postmaster has not answered, and its state.
    pub fn unanswered(self, postmaster: Option<i32>, status: Option<ServerStatus>, now: Moment) -> Self {
        let before = if self.postmaster == postmaster {
            self
        } else {
            Self::default()
        };
        let starts = status == Some(ServerStatus::Starting);
        Self {
            postmaster,
            failing_since: Some(before.failing_since.unwrap_or(now)),
            hanging_since: (!starts).then(|| before.hanging_since.unwrap_or(now)),
            status,
            ..before
        }
    }
}

impl Observation {
    /// Whether this node has a PostgreSQL; a witness has none.
    pub(super) fn has_postgres(&self) -> bool {
        self.config.postgresql.is_some()
    }

    /// The last answer of the postmaster that runs now.
    pub fn probe(&self) -> Option<&Arc<Probe>> {
        self.current_probe()?.probe.as_ref()
    }

    /// The result of the last probe, unless that was of an earlier postmaster.
    pub(super) fn current_probe(&self) -> Option<&Probed> {
        (self.probed.postmaster == self.guard.postmaster).then_some(&self.probed)
    }

    /// The running postmaster, if it is not the `known` one. Without a connection to its guard, the same one may be missing for a moment.
    pub(super) fn postmaster_after(&self, known: Option<i32>) -> Option<i32> {
        self.guard.postmaster.filter(|pid| Some(*pid) != known)
    }

    /// Whether its last answer shows that it delays the logins of clients.
    pub(super) fn holds_logins(&self) -> bool {
        self.probe().is_some_and(|probe| probe.in_force.holds_logins)
    }

    /// [`Probed::unopened`] of the postmaster that runs now.
    pub(super) fn unopened(&self) -> Option<&Arc<Probe>> {
        self.current_probe()?.unopened.as_ref()
    }

    /// The probe that shows the WAL of the running postmaster, even if that accepts no connections.
    pub(super) fn wal_probe(&self) -> Option<&Arc<Probe>> {
        self.probe().or(self.unopened())
    }

    /// State of the PostgreSQL process, as far as a duty depends on it. pg_rewind runs a server for crash recovery, which
    /// ends with it.
    pub(super) fn process(&self, rewinds: bool) -> Process {
        match (self.guard.postmaster, self.guard.clean) {
            (Some(_), _) => Process::Up(self.probe().map(|probe| {
                if probe.in_recovery {
                    Role::Replica
                } else {
                    Role::Primary
                }
            })),
            (None, clean) if clean || rewinds => Process::Down,
            (None, _) => Process::Ending,
        }
    }

    /// The agreed primary's report in the leader's answer, its age in ms, and its epoch.
    pub(super) fn holder_report(&self) -> Option<(&AgedReport, u64, Epoch)> {
        let (holder, epoch) = self.state.primacy.held()?;
        let digest = &self.answer.digest;
        let aged = digest.iter().find(|aged| aged.report.member() == holder)?;
        Some((aged, aged.age_ms + self.now.since(self.answer.at), epoch))
    }

    /// Whether no Raft leader has responded since shortly before the primary's last report became outdated.
    pub(super) fn lacks_majority(&self) -> bool {
        self.now.since(self.answer.at) >= 3 * self.settings.report_interval_ms
    }

    /// The recent reports of the other members.
    pub(super) fn others(&self) -> impl Iterator<Item = &Report> {
        let recent = self
            .answer
            .digest
            .iter()
            .filter(|aged| aged.age_ms + self.now.since(self.answer.at) < STALE_MS);
        recent
            .map(|aged| &aged.report)
            .filter(|report| *report.member() != self.config.name)
    }

    /// The last reported WAL position of the serving primary, and whether it was reported after `read_at`, when the end of
    /// the local WAL was read.
    pub(super) fn primary_position(&self, read_at: Moment) -> Option<(Lsn, bool)> {
        let (aged, age_ms, epoch) = self.holder_report()?;
        if !view::leads(&self.state, &aged.report, epoch) {
            return None;
        }
        let position = aged.report.postgres.as_ref()?.location?;
        if age_ms > STALE_MS {
            return None;
        }
        // The report itself may be up to one probe older.
        let older_ms = aged.age_ms + 2 * self.settings.report_interval_ms;
        Some((position, self.answer.at.0.saturating_sub(older_ms) > read_at.0))
    }

    /// Address of the primary, if its newest report is recent and shows that it serves; with `checkpointed`, only after its
    /// first checkpoint. If the primary is gone, no WAL is doubted and no data is replaced.
    pub(super) fn primary_endpoint(&self, checkpointed: bool) -> Option<Endpoint> {
        if self.is_standby_leader() {
            return self.remote_endpoint();
        }
        let (aged, age_ms, epoch) = self.holder_report()?;
        let serves = view::leads(&self.state, &aged.report, epoch);
        let ready = !checkpointed || aged.report.postgres.as_ref().is_some_and(|p| p.checkpointed);
        let there_ms = (5 * self.settings.report_interval_ms).max(THERE_MS);
        if !(serves && ready && age_ms < there_ms) {
            return None;
        }
        self.state.member(aged.report.member())?.info.postgres.clone()
    }

    /// The agreed primary and where its PostgreSQL accepts connections, whether or not it serves.
    pub(super) fn agreed_primary(&self) -> Option<(Epoch, Endpoint)> {
        let (holder, epoch) = self.state.primacy.held()?;
        Some((epoch, self.state.member(holder)?.info.postgres.clone()?))
    }

    /// Tablespaces of the server at this address, from the last report of its node.
    pub(super) fn tablespaces_of(&self, endpoint: &Endpoint) -> Vec<Tablespace> {
        let mut reports = self.answer.digest.iter().map(|aged| &aged.report);
        let found = reports.find(|report| report.info.postgres.as_ref() == Some(endpoint));
        found
            .and_then(|report| report.postgres.as_ref())
            .map(|postgres| postgres.tablespaces.clone())
            .unwrap_or_default()
    }

    /// The servers to clone from, in order of preference: streaming standbys with the tag `clonefrom`, the primary, and the other
    /// streaming standbys; but all at this node's site first. A damaged copy is left out, unless there is no other. Never empty.
    pub(super) fn clone_sources(&self, primary: Endpoint) -> Vec<Endpoint> {
        let age_ms = self.now.since(self.answer.at);
        let standbys = |clonefrom: bool| {
            self.answer.digest.iter().filter_map(move |aged| {
                let name = aged.report.member();
                let member = self.state.member(name)?;
                let (_, epoch) = self.state.primacy.held()?;
                let there = aged.age_ms + age_ms < STALE_MS && *name != self.config.name;
                let fits = member.info.tags.clonefrom == clonefrom && view::streams(&aged.report, epoch);
                let endpoint = member.info.postgres.as_ref()?;
                (there && fits).then(|| endpoint.clone())
            })
        };
        let mut all: Vec<Endpoint> = standbys(true).chain([primary]).chain(standbys(false)).collect();
        let local = || {
            self.state
                .members
                .values()
                .filter(|member| member.info.site == self.config.site)
        };
        let is_damaged = |source: &Endpoint| {
            let mut reports = self.answer.digest.iter().map(|aged| &aged.report);
            reports.any(|it| it.info.postgres.as_ref() == Some(source) && it.monitoring.has_damaged_data())
        };
        if !all.iter().all(is_damaged) {
            all.retain(|source| !is_damaged(source));
        }
        all.sort_by_key(|source| {
            self.config.site.is_some() && local().all(|member| member.info.postgres.as_ref() != Some(source))
        });
        all
    }

    /// The newest timeline of any member's data.
    pub(super) fn newest_timeline(&self) -> Option<Timeline> {
        let reports = self.answer.digest.iter().map(|aged| &aged.report);
        let others = reports.filter(|report| *report.member() != self.config.name);
        others
            .filter_map(|report| report.postgres.as_ref()?.timeline)
            .max()
    }

    /// Whether a copy can be made without a primary.
    pub(super) fn restores_alone(&self) -> bool {
        let shared = &self.settings.postgresql.shared.replica_methods;
        let own = self
            .config
            .postgresql
            .as_ref()
            .map(|section| &section.own.replica_methods);
        let methods = own.map(|own| own.merged(shared)).unwrap_or_default();
        let mut commands = methods.iter().filter_map(|(_, command)| command.as_ref());
        commands.any(|command| command.no_leader)
    }

    /// Whether this node has a backup repository.
    pub(super) fn has_repository(&self) -> bool {
        self.config
            .postgresql
            .as_ref()
            .is_some_and(|section| section.backup.is_some())
    }

    /// Whether the primary has found a usable backup in the repository, or the cluster was created from one.
    pub(super) fn has_backup(&self) -> bool {
        let status = self
            .holder_report()
            .and_then(|(aged, ..)| aged.report.monitoring.repository.as_ref());
        let is_usable = status.is_some_and(|status| status.last.is_some() && status.error.is_none());
        self.has_repository()
            && self.site_policy().uses_backups
            && (is_usable || self.settings.backup_suspended.is_some() && !self.settings.is_detached())
    }

    /// Beginning of the oldest WAL that the agreed primary has reported to have.
    pub(super) fn primary_oldest(&self) -> Option<(&MemberName, Lsn)> {
        let (aged, ..) = self.holder_report()?;
        Some((aged.report.member(), aged.report.postgres.as_ref()?.oldest?))
    }

    /// Whether the leader has recently reported that another member may be promoted.
    pub(super) fn has_successor(&self) -> bool {
        self.answer.has_successor(&self.config.name, self.now)
    }

    /// How the last postmaster has ended, for a message.
    pub(super) fn last_exit(&self) -> String {
        self.guard
            .last_exit
            .map_or("is gone".to_owned(), |exit| exit.to_string())
    }

    /// Whether this node holds, or last held, primacy.
    pub(super) fn was_primary(&self) -> bool {
        let last = self.state.primacy.last();
        last.is_some_and(|(holder, _)| *holder == self.config.name)
    }

    /// Whether this node holds primacy.
    pub(super) fn is_holder(&self) -> bool {
        self.state.primacy.holder() == Some(&self.config.name)
    }
}

impl LeaderAnswer {
    /// Whether the leader has recently reported that a member other than `me` may be promoted.
    pub fn has_successor(&self, me: &MemberName, now: Moment) -> bool {
        let is_recent = now.since(self.at) < OPINION_MS;
        let candidates = self
            .leader_status
            .iter()
            .flat_map(|leader_status| &leader_status.candidates);
        let mut others = candidates.filter(|(name, why_not)| why_not.is_none() && name != me);
        is_recent && others.next().is_some()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn startup_and_recovery_are_not_treated_as_a_hang() {
        let mut probed = Probed::default();
        let mut update = |pid, status, ms| {
            probed = std::mem::take(&mut probed).unanswered(Some(pid), status, Moment(ms));
            (probed.failing_since, probed.hanging_since)
        };
        let at = |ms| Some(Moment(ms));
        let starting = Some(ServerStatus::Starting);
        assert_eq!(update(7, starting, 1_000), (at(1_000), None));
        assert_eq!(update(7, starting, 60_000), (at(1_000), None));
        let ready = Some(ServerStatus::Ready);
        assert_eq!(update(7, ready, 60_020), (at(1_000), at(60_020)));
        assert_eq!(update(7, ready, 61_000), (at(1_000), at(60_020)));
        assert_eq!(update(8, starting, 62_000), (at(62_000), None), "another server");
    }
}
