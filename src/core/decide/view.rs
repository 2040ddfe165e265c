//! Inputs of the leader's rules: the agreed state, each member's newest report with its age, and since when this node
//! leads.

use super::{fence, impaired, lease};
use crate::cluster::{
    Epoch, EpochClaim, Lsn, MemberName, Moment, PostgresReport, PostgresState, Report, Role, Settings, State,
    WalEnd,
};
use std::collections::BTreeMap;

/// A member's newest report, and what the leader remembers about the member.
#[derive(Clone, Debug)]
pub struct ReceivedReport {
    /// The newest report.
    pub report: Report,
    /// When it arrived, on the leader's clock.
    pub at: Moment,
    /// When the member last followed the current primary closely; a new member or leader counts as such a time.
    pub followed_at: Moment,
    /// When the primary last reported that the member's stream advances.
    pub streamed_at: Moment,
    /// Since when it has reported without a gap that it streams from the current primary.
    pub steady_since: Moment,
    /// When the member first reported that its current epoch has ended.
    pub ended_at: Option<Moment>,
    /// Its last measurements of a running server, if the newest report has none.
    pub last_measured: Option<std::sync::Arc<crate::cluster::Measurements>>,
}

impl ReceivedReport {
    /// When the member's PostgreSQL gave the values in the report, on the leader's clock.
    pub fn sampled_at(&self) -> Moment {
        let sample_age_ms = self
            .report
            .postgres
            .as_ref()
            .map_or(0, |postgres| postgres.probe_age_ms);
        Moment(self.at.0.saturating_sub(sample_age_ms))
    }
}

/// All inputs of a verdict.
#[derive(Clone, Debug)]
pub struct View<'a> {
    /// The leader's clock.
    pub now: Moment,
    /// The agreed state.
    pub state: &'a State,
    /// Its dynamic configuration.
    pub settings: &'a Settings,
    /// Each member's newest report.
    pub reports: &'a BTreeMap<MemberName, ReceivedReport>,
    /// When this node began to lead in the current term, with its own first entry applied.
    pub lead_since: Moment,
    /// When this leader last granted a lease for the current epoch.
    pub last_grant: Option<Moment>,
    /// When this node learnt of the current epoch.
    pub held_since: Moment,
    /// From when the lease of the previous epoch counts; `None` if this leader knows that its holder had stopped.
    pub former_lease_from: Option<Moment>,
    /// When this node learnt of the current ttl.
    pub ttl_since: Moment,
    /// When the members last ran so late that the current lease length was needed.
    pub late_at: Moment,
    /// When this node learned of the current synchronous set, of its proof, or of the completed promotion, whichever was last.
    pub sync_since: Moment,
    /// When this node learnt of the current switchover or of its end, or last saw the primary prepare it.
    pub switchover_since: Moment,
    /// The leader's wall clock, milliseconds since 1970; compared only with the time of a scheduled switchover.
    pub wall_ms: u64,
    /// Peer addresses in the configuration file and in the Raft group, whether or not their nodes have reported.
    pub partners: &'a [String],
}

/// A primary whose reports do not reach the leader.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SilentHolder {
    /// Its name.
    pub holder: MemberName,
    /// A voter reaches the holder if its newest report of it is at most this old, milliseconds.
    pub max_report_age_ms: u64,
    /// Half of the time has passed after which the holder stops PostgreSQL for lack of a renewed lease.
    pub is_overdue: bool,
}

/// A report counts as late this long after it was due, milliseconds.
const LATE_MS: u64 = 100;

impl View<'_> {
    /// A member that has not reported for this long counts as silent, milliseconds.
    pub fn silence_ms(&self) -> u64 {
        self.scale_with_ttl((3 * self.settings.report_interval_ms).max(600))
    }

    /// Scales a limit for silence by how much longer leases are than configured, and at least by the time for a lost packet.
    pub fn scale_with_ttl(&self, limit_ms: u64) -> u64 {
        let configured = self.settings.ttl_ms.max(1);
        let ttl = self.state.ttl_ms;
        (limit_ms * ttl.max(configured) / configured).max(self.with_distance(limit_ms))
    }

    /// The round-trip time between the last primary and its most distant voter, milliseconds.
    pub fn round_trip_ms(&self) -> u64 {
        let received = self
            .state
            .primacy
            .last()
            .and_then(|(name, _)| self.reports.get(name));
        received.map_or(0, |received| received.report.round_trip_ms())
    }

    /// Extends a wait for another member by one round trip, and two more for a retransmission.
    pub fn with_distance(&self, wait_ms: u64) -> u64 {
        wait_ms + 3 * self.round_trip_ms()
    }

    /// The lease length that tolerates how late the members run, milliseconds: the holder, and the faster half of all
    /// members, which must confirm each renewal. Never less than configured, or than distance requires.
    pub fn required_ttl_ms(&self) -> u64 {
        let holder = self.state.primacy.held().and_then(|(name, _)| self.fresh(name));
        let mut all: Vec<u64> = (self.state.members.keys())
            .filter_map(|name| Some(self.fresh(name)?.report.late_ms))
            .collect();
        all.sort_unstable();
        let half = all.get(all.len() / 2).copied().unwrap_or(0);
        let late_ms = holder.map_or(half, |received| received.report.late_ms.max(half));
        let for_delays = if late_ms == 0 { 0 } else { lease::ttl_for(late_ms) };
        let required = for_delays.max(lease::ttl_for_distance(self.round_trip_ms()));
        required
            .min(self.settings.maximum_ttl_ms)
            .max(self.settings.ttl_ms)
    }

    /// The shortest silence that has an effect, milliseconds.
    pub fn shortest_limit_ms(&self) -> u64 {
        fence::limit_ms(self).min(self.silence_ms())
    }

    /// Whether the holder's report is late, it could be fenced for that, and no lease has expired yet. The leader
    /// then finds out whether its PostgreSQL still serves.
    pub fn is_holder_late(&self) -> bool {
        if !fence::may_fence_early(self.state) {
            return false;
        }
        self.state.primacy.held().is_some_and(|(name, _)| {
            let received_at = self.reports.get(name).map_or(Moment(0), |received| received.at);
            let since = received_at.max(self.lead_since).max(self.held_since);
            self.now.since(since) >= self.max_report_age_ms() && self.now < self.leases_expire_at()
        })
    }

    /// A report older than this is late, milliseconds.
    pub(super) fn max_report_age_ms(&self) -> u64 {
        self.settings.report_interval_ms + LATE_MS
    }

    /// The holder, if this leader receives no reports from it while its lease may still be valid; another voter may receive them.
    pub fn silent_holder(&self) -> Option<SilentHolder> {
        let (holder, _) = self.state.primacy.held()?;
        let max_report_age_ms = self.max_report_age_ms();
        let begun = self.lead_since.max(self.held_since);
        let received_at = self.reports.get(holder).map_or(begun, |received| received.at);
        let silent_ms = self.now.since(received_at);
        // A new leader needs the time of one report to receive one from every member.
        let late = silent_ms >= max_report_age_ms && self.now.since(begun) >= max_report_age_ms;
        let half_ms = self.state.ttl_ms.saturating_sub(lease::STOP_MARGIN_MS) / 2;
        (late && self.now < self.leases_expire_at()).then(|| SilentHolder {
            holder: holder.clone(),
            max_report_age_ms,
            is_overdue: silent_ms >= half_ms.max(2 * max_report_age_ms),
        })
    }

    /// The newest report of a member that is not silent.
    pub fn fresh(&self, name: &MemberName) -> Option<&ReceivedReport> {
        self.reports
            .get(name)
            .filter(|received| self.now.since(received.at) <= self.silence_ms())
    }

    /// The holder's report that the current epoch has ended, with the end of its WAL and the reason.
    pub fn ended(&self) -> Option<(&ReceivedReport, Option<WalEnd>, &str)> {
        let (name, held) = self.state.primacy.held()?;
        let received = self.reports.get(name)?;
        let status = self.state.wal_status(name, received.report.info.incarnation);
        let has_lost_wal = matches!(status, Some(crate::cluster::WalStatus::Lost { .. }));
        match &received.report.epoch_claim {
            EpochClaim::Ended { epoch, end, why } if *epoch == held => {
                Some((received, if has_lost_wal { None } else { *end }, why))
            }
            _ => None,
        }
    }

    /// Whether a failover proceeds without the holder, which then counts as silent and gets no lease.
    pub fn is_overruled(&self) -> bool {
        impaired::is_overruled(self)
    }

    /// Why the holder counts as silent, as a verb phrase.
    pub(super) fn why_lost(&self) -> &'static str {
        if self.is_overruled() {
            "has not stopped for the failover"
        } else {
            "is unreachable"
        }
    }

    /// The holder, if it is neither silent nor overruled, and has not ended its epoch.
    pub fn holding(&self) -> Option<&ReceivedReport> {
        let (name, held) = self.state.primacy.held()?;
        let received = self.fresh(name)?;
        if self.is_overruled() {
            return None;
        }
        matches!(received.report.epoch_claim, EpochClaim::Holding { epoch } if epoch == held)
            .then_some(received)
    }

    /// When every lease of the holder's epoch has expired, so that a silent holder may be replaced. A holder that was never
    /// granted a lease gets the same time to ask for one. Never while the primary may have no deadline (pause).
    pub fn failover_at(&self) -> Moment {
        if self.state.pause.is_unbounded() {
            return Moment(u64::MAX);
        }
        self.leases_expire_at()
    }

    /// The same without regard to a pause, for an operator's request that confirms the holder is gone.
    pub fn leases_expire_at(&self) -> Moment {
        lease::move_at(
            self.lead_since.max(self.held_since),
            self.last_grant,
            self.state.wait_ttl_ms,
        )
    }

    /// When a holder that gets no response has begun to stop itself.
    pub(super) fn holder_stops_at(&self) -> Moment {
        lease::stop_at(Moment(
            self.leases_expire_at().0.saturating_sub(lease::GUARD_SLACK_MS),
        ))
    }

    /// During a fence: until when the former primary may still answer reads, unless an operator has accepted that.
    pub(super) fn former_lease_expires_at(&self) -> Option<Moment> {
        if self.state.primacy.fencing().is_none() || self.settings.fence_after_ms > 0 {
            return None;
        }
        let from = self.former_lease_from?;
        Some(lease::move_at(
            self.lead_since,
            Some(from),
            self.state.wait_ttl_ms,
        ))
    }

    /// Whether there is evidence that the holder's server has stopped, other than silence.
    pub fn is_holder_stopped(&self) -> bool {
        fence::is_stopped(self)
    }

    /// Milliseconds until time alone may change the verdict: a silence reaches a limit, or a lease expires.
    pub fn changes_in_ms(&self) -> Option<u64> {
        let limits = [fence::limit_ms(self), self.silence_ms() + 1];
        let silence = |received: &ReceivedReport| {
            let silent = self.now.since(received.at);
            limits.map(|limit| limit.saturating_sub(silent))
        };
        let silences = self.reports.values().flat_map(silence);
        let ends = [self.failover_at(), self.holder_stops_at()]
            .into_iter()
            .chain(self.former_lease_expires_at());
        silences
            .chain(ends.map(|at| at.since(self.now)))
            .filter(|left| *left > 0)
            .min()
    }

    /// Whether a report shows the running primary of `epoch`, or the running leader of a standby cluster.
    pub fn leads(&self, report: &Report, epoch: Epoch) -> bool {
        leads(self.state, report, epoch)
    }

    /// The system identifier of a member's data, if another one is agreed.
    pub fn other_system_id(&self, postgres: &PostgresReport) -> Option<u64> {
        let agreed = self.state.system_id?;
        postgres.system_id.filter(|found| *found != agreed)
    }

    /// The furthest WAL position that the current primary is known to have written, or a standby leader to have.
    pub fn primary_position(&self) -> Option<Lsn> {
        let (name, _) = self.state.primacy.held()?;
        let ended = self.ended().and_then(|(_, end, _)| end).map(|end| end.lsn);
        let sampled = self.reports.get(name)?.report.postgres.as_ref().and_then(|p| {
            if self.state.primacy.is_standby() {
                last_lsn(p)
            } else {
                p.location
            }
        });
        ended.max(sampled)
    }

    /// Whether the standby leader has received the WAL up to `end`, and is on that timeline.
    pub fn has_received(&self, end: WalEnd) -> bool {
        self.state.timeline() == Some(end.timeline) && self.primary_position() >= Some(end.lsn)
    }
}

/// End of a standby's WAL: received or replayed, whichever is further.
pub fn last_lsn(postgres: &PostgresReport) -> Option<Lsn> {
    postgres.received.max(postgres.replayed)
}

/// Whether a report shows a running primary in `epoch`.
pub fn runs_as_primary(report: &Report, epoch: Epoch) -> bool {
    matches!(report.epoch_claim, EpochClaim::Holding { epoch: held } if held == epoch)
        && report
            .postgres
            .as_ref()
            .is_some_and(|p| p.state == PostgresState::Running && p.role == Role::Primary)
}

/// Whether a report shows the running primary of `epoch`, or the running leader of a standby cluster.
pub fn leads(state: &State, report: &Report, epoch: Epoch) -> bool {
    if !state.primacy.is_standby() {
        return runs_as_primary(report, epoch);
    }
    let runs = |postgres: &PostgresReport| {
        postgres.role == Role::Replica && postgres.state == PostgresState::Running
    };
    let holds = matches!(report.epoch_claim, EpochClaim::Holding { epoch: held } if held == epoch);
    holds && report.postgres.as_ref().is_some_and(runs)
}

/// Whether a report shows a standby that streams from the primary of `epoch` now.
pub fn streams(report: &Report, epoch: Epoch) -> bool {
    report.postgres.as_ref().is_some_and(|postgres| {
        postgres.is_standby() && postgres.streamed_in == Some(epoch) && postgres.is_streaming()
    })
}

/// Whether a report shows a standby that follows by its `restore_command` alone (`nostream`).
pub fn restores(report: &Report) -> bool {
    let runs = |postgres: &PostgresReport| {
        postgres.role == Role::Replica && postgres.state == PostgresState::Running
    };
    report.info.tags.nostream && report.postgres.as_ref().is_some_and(runs)
}

/// Whether a report shows a standby of the primary of `epoch` that is at most `limit` bytes behind `position`.
pub fn follows(report: &Report, epoch: Epoch, position: Option<Lsn>, limit: u64) -> bool {
    let Some(postgres) = &report.postgres else {
        return false;
    };
    let caught_up = match (last_lsn(postgres), position) {
        (Some(reached), Some(position)) => reached.behind(position) <= limit,
        _ => false,
    };
    postgres.role == Role::Replica && postgres.streamed_in == Some(epoch) && caught_up
}

/// Whether a member is the primary and serves, or follows it.
pub fn is_healthy(view: &View<'_>, report: &Report) -> bool {
    match view.state.primacy.held() {
        Some((holder, epoch)) if holder == report.member() => {
            view.leads(report, epoch) && (report.serves || view.state.primacy.is_standby())
        }
        Some((_, epoch)) => streams(report, epoch) || restores(report) || is_delayed(report),
        None => false,
    }
}

/// Whether this is a running standby with `recovery_min_apply_delay`. After a restart or a switchover, it streams again only after that
/// delay.
fn is_delayed(report: &Report) -> bool {
    let runs = |it: &PostgresReport| it.role == Role::Replica && it.state == PostgresState::Running;
    report.monitoring.delays_replay() && report.postgres.as_ref().is_some_and(runs)
}
