//! The newest report of each member, and the one lock under which leases are granted and withheld.

use crate::cluster::{
    Act, AgedReport, Epoch, EpochClaim, LeaderStatus, LeaseGrant, MemberInfo, MemberName, Moment, Report,
    Revision, Settings, State, UncoveredSessions, Vote,
};
use crate::decide::rules::{self, RuleKind, Verdict};
use crate::decide::view::{ReceivedReport, SilentHolder, View, follows, leads, streams};
use crate::decide::vip::{self, VipGrant};
use crate::decide::{candidate, lease, sites};
use crate::procedure;
use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::task::{Poll, Waker};

/// A member's name stays with the address that used it last for at least this long; a lease that may still run
/// extends it.
const SAME_NAME_MS: u64 = 2_000;
/// A healthy cluster is evaluated again before this time has passed, milliseconds: the pause of the leader's loop, and a margin
/// for a late wake-up.
const CALM_MS: u64 = 200;
/// Time that members need to report again after the leader was stalled, ms.
const STALL_GRACE_MS: u64 = 3_000;

/// The members' reports and the leader's memory.
#[derive(Default)]
pub struct MemberReports {
    inner: Mutex<Inner>,
    news: Mutex<News>,
}

/// Whether an evaluation was requested, and the task that waits for that.
#[derive(Default)]
struct News {
    is_pending: bool,
    waiter: Option<Waker>,
}

#[derive(Default)]
struct Inner {
    reports: BTreeMap<MemberName, ReceivedReport>,
    lead: Option<(Vote, Moment)>,
    last_grant: Option<(Epoch, Moment)>,
    /// The last grant of the proxies' virtual IP address.
    vip_holder: Option<VipGrant>,
    known: Revision,
    held: (Epoch, Moment),
    /// [`View::former_lease_from`].
    former_lease_from: Option<Moment>,
    /// The epoch whose holder was [known to have stopped](View::is_holder_stopped) at the last evaluation.
    stopped: Option<Epoch>,
    ttl: (u64, Moment),
    /// When the current lease length was last needed.
    late_at: Moment,
    /// The serial number of the synchronous set, and whether it is settled and the promotion confirmed; and when that last changed, or
    /// the primary's server last came up.
    sync: ((u64, bool, bool), Moment),
    asked: (Revision, Moment),
    /// When this node learned of the phase of each running procedure, by the first revision of that phase.
    phases: BTreeMap<Revision, Moment>,
    withheld: Option<Epoch>,
    /// The epoch whose holder was [overruled](View::is_overruled) at the last evaluation.
    overruled: Option<Epoch>,
    /// See [`crate::cluster::Command::had_weak_commits`]. The reports of a primary that has crashed no longer show it.
    had_weak_commits: bool,
    /// See [`crate::cluster::Command::is_drill`].
    is_drill: bool,
    leader_status: LeaderStatus,
}

/// Proposes nothing, whether for a rule or for a procedure, that a member's version cannot apply.
fn supported_by_all(state: &State, verdict: Verdict) -> Verdict {
    if let Verdict::Propose(act, _) = &verdict
        && let Err(why) = state.require_level(act)
    {
        return Verdict::Wait(why.message);
    }
    verdict
}

/// Whether a server has settings or sessions with which an acknowledged commit can be lost; `None` if it is not measured now.
fn has_weak_commits(report: &Report) -> Option<bool> {
    let all = report.monitoring.measurements.as_ref()?;
    let server = all.server.as_ref()?;
    let is_uncovered = |it: &UncoveredSessions| it.count > 0 || !it.overrides.is_empty();
    let lacks_hold = all.hold_error.is_some() || all.uncovered.as_ref().is_some_and(is_uncovered);
    Some(lacks_hold || !server.weak_commits.is_empty() || !server.unsafe_writes.is_empty())
}

impl Inner {
    /// Records since when the agreed state is known; false if a later state is known already. Every grant and verdict
    /// does this first, under the same lock: the task that records each state may run later, and no lease may be
    /// granted from the state before a change of primary.
    fn note_agreed(&mut self, state: &State, now: Moment) -> bool {
        if state.revision < self.known {
            return false;
        }
        self.known = state.revision;
        if self.held.0 != state.epoch {
            let (former, since) = std::mem::replace(&mut self.held, (state.epoch, now));
            self.former_lease_from = match self.last_grant {
                _ if former.next() != state.epoch => Some(now),
                _ if self.stopped == Some(former) => None,
                Some((epoch, at)) if epoch == former => Some(at.max(since)),
                _ => Some(since),
            };
            self.withheld = None;
        }
        // The standbys cannot stream from a new primary before its promotion, and its proof shows that they do.
        let sync = (state.sync.serial, state.sync.is_settled(), state.is_confirmed());
        if self.sync.0 != sync {
            self.sync = (sync, now);
        }
        let switchover = state
            .switchover
            .as_ref()
            .map_or(Revision(0), |switchover| switchover.asked);
        if self.asked.0 != switchover || self.is_preparing(switchover, now) {
            self.asked = (switchover, now);
        }
        let began = |since| (since, self.phases.get(&since).copied().unwrap_or(now));
        self.phases = state.running().map(|procedure| began(procedure.since)).collect();
        if self.ttl.0 != state.ttl_ms {
            self.ttl = (state.ttl_ms, now);
        }
        true
    }

    fn is_preparing(&self, switchover: Revision, now: Moment) -> bool {
        const RECENT_MS: u64 = 3_000;
        let recent = self.reports.values().filter(|it| now.since(it.at) < RECENT_MS);
        recent
            .filter_map(|it| it.report.preparation_of(switchover))
            .any(|it| !it.has_failed)
    }

    fn view<'a>(&'a self, agreed: &Agreed<'a>, now: Moment, wall_ms: u64) -> Option<(Vote, View<'a>)> {
        let (vote, lead_since) = self.lead?;
        let granted = self.last_grant.filter(|(epoch, _)| *epoch == agreed.state.epoch);
        let view = View {
            now,
            state: agreed.state,
            settings: agreed.settings,
            reports: &self.reports,
            lead_since,
            last_grant: granted.map(|(_, at)| at),
            held_since: self.held.1,
            former_lease_from: self.former_lease_from,
            ttl_since: self.ttl.1,
            late_at: self.late_at,
            sync_since: self.sync.1,
            switchover_since: self.asked.1,
            wall_ms,
            partners: agreed.partners,
        };
        Some((vote, view))
    }

    /// Records which standbys advance, from the primary's report: they have flushed all that the primary had written
    /// at its last report, or more than they had then. A standby that is connected but does not advance blocks
    /// commits as surely as one that is gone.
    fn note_streams(&mut self, report: &Report, state: &State, settings: &Settings, now: Moment) {
        let holder = state
            .primacy
            .held()
            .filter(|(holder, _)| *holder == report.member());
        let Some((holder, epoch)) = holder else { return };
        // No standby can stream from a server that is starting, so their timeout counts from its end.
        let run = |report: &Report| match &report.postgres {
            Some(postgres) if leads(state, report, epoch) => Some(postgres.postmaster_start_time.clone()),
            _ => None,
        };
        if run(report).is_some()
            && self
                .reports
                .get(holder)
                .is_some_and(|old| run(&old.report) != run(report))
        {
            self.sync.1 = now;
        }
        let before = self
            .reports
            .get(holder)
            .and_then(|received| Some((received.report.postgres.clone()?, received.sampled_at())));
        let (Some((before, before_at)), Some(present)) = (before, &report.postgres) else {
            return;
        };
        // A stall of the primary counts against its standbys only as one late report.
        let sampled_at = Moment(now.0.saturating_sub(present.probe_age_ms));
        let silent_ms = sampled_at
            .since(before_at)
            .saturating_sub(2 * settings.report_interval_ms);
        for received in self
            .reports
            .values_mut()
            .filter(|received| streams(&received.report, epoch))
        {
            received.streamed_at = received.streamed_at.plus(silent_ms);
        }
        let moving = present.senders.iter().filter(|sender| {
            let earlier = before.senders.iter().find(|earlier| earlier.name == sender.name);
            let advanced = earlier.is_some_and(|earlier| sender.flushed > earlier.flushed);
            sender.streaming && (advanced || sender.flushed >= before.location)
        });
        for sender in moving {
            let found = self.reports.iter_mut().find(|(name, received)| {
                let counts = state.sync.counts(name, received.report.info.incarnation);
                name.as_str().eq_ignore_ascii_case(&sender.name)
                    || (!counts && sender.name == name.uncounted())
            });
            if let Some((_, received)) = found.filter(|(_, received)| streams(&received.report, epoch)) {
                received.streamed_at = sampled_at;
            }
        }
    }
}

/// The agreed state as this node knows it, for a verdict.
#[derive(Clone, Copy)]
pub struct Agreed<'a> {
    /// The agreed state.
    pub state: &'a State,
    /// Its dynamic configuration.
    pub settings: &'a Settings,
    /// Peer addresses in the configuration file and in the Raft group.
    pub partners: &'a [String],
}

/// A verdict and the circumstances in which it was reached.
pub struct Evaluation {
    /// The rule that fired.
    pub rule: &'static str,
    /// How the leader treats it.
    pub kind: RuleKind,
    /// Its verdict.
    pub verdict: Verdict,
    /// The Raft vote under which this node led.
    pub vote: Vote,
    /// The holder's epoch has ended, or is about to in a switchover, and nothing is decided yet: the standbys' newest positions are needed.
    /// Or it waits for a pause of PgBouncer; the request and its answers travel with the reports.
    pub wants_news: bool,
    /// The holder is silent: the leader needs to know whether its PostgreSQL still serves.
    pub holder_late: bool,
    /// The holder, if its reports do not reach this node but may reach another.
    pub silent_holder: Option<SilentHolder>,
    /// The cluster is healthy, and no report is missing or will be within 200 ms.
    pub calm: bool,
    /// Milliseconds until time alone may change the verdict.
    pub changes_in_ms: Option<u64>,
    /// See [`sites::leader_costs`].
    pub leader_costs: BTreeMap<u64, u64>,
    /// See [`vip::is_vacant`].
    pub is_vip_vacant: bool,
    /// See [`crate::cluster::Command::write_pauses`].
    pub write_pauses: Vec<(Epoch, u64)>,
    /// See [`crate::cluster::Command::had_weak_commits`].
    pub had_weak_commits: bool,
    /// See [`crate::cluster::Command::is_drill`].
    pub is_drill: bool,
}

impl MemberReports {
    fn lock(&self) -> MutexGuard<'_, Inner> {
        // A panic elsewhere aborts the process in a release build, and the data is plain, so a poisoned lock is
        // usable.
        self.inner.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Resolves when a report arrived that may change the verdict. Only one task may wait; it may cancel the wait.
    pub async fn news(&self) {
        std::future::poll_fn(|context| {
            let mut news = self.news.lock().unwrap_or_else(PoisonError::into_inner);
            if std::mem::take(&mut news.is_pending) {
                return Poll::Ready(());
            }
            news.waiter = Some(context.waker().clone());
            Poll::Pending
        })
        .await;
    }

    /// Requests a new evaluation after a change of leadership or state.
    pub fn wake(&self) {
        let mut news = self.news.lock().unwrap_or_else(PoisonError::into_inner);
        news.is_pending = true;
        if let Some(waiter) = news.waiter.take() {
            waiter.wake();
        }
    }

    /// Records whether this node leads, and by which vote.
    pub fn note_lead(&self, vote: Option<Vote>, now: Moment) {
        let mut inner = self.lock();
        if inner.lead.map(|(vote, _)| vote) != vote {
            inner.lead = vote.map(|vote| (vote, now));
            inner.last_grant = None;
            inner.vip_holder = None;
            inner.withheld = None;
            for received in inner.reports.values_mut() {
                received.followed_at = received.followed_at.max(now);
            }
            drop(inner);
            self.wake();
        }
    }

    /// Gives every member time to report again before a lease counts as expired, because this node was stalled.
    pub fn stood_still(&self, state: &State, now: Moment) {
        let wait_ms = lease::move_at(Moment(0), None, state.wait_ttl_ms).0;
        if let Some((_, since)) = &mut self.lock().lead {
            *since = Moment((now.0 + STALL_GRACE_MS).saturating_sub(wait_ms)).max(*since);
        }
    }

    /// Records a new agreed state, from which waits count.
    pub fn note_state(&self, state: &State, now: Moment) {
        let mut inner = self.lock();
        if !inner.note_agreed(state, now) {
            return;
        }
        inner
            .reports
            .retain(|name, received| state.members.contains_key(name) || now.since(received.at) < 10_000);
        drop(inner);
        self.wake();
    }

    /// Stores a report that arrived at `now`. If another live node uses the same name, keeps that node's report and
    /// returns its peer address.
    pub fn receive(
        &self,
        mut report: Report,
        state: &State,
        settings: &Settings,
        now: Moment,
    ) -> Option<String> {
        let mut inner = self.lock();
        let name = report.member().clone();
        let old = inner.reports.get(&name);
        let now = old.map_or(now, |old| now.max(old.at));
        if let Some(other) = old
            && is_namesake(&other.report.info, &report.info)
            && now < lease::move_at(other.at, None, state.wait_ttl_ms.max(SAME_NAME_MS))
        {
            let info = &other.report.info;
            let shown = [&info.raft_addr, &info.api_url]
                .into_iter()
                .find(|addr| !addr.is_empty());
            return shown.cloned();
        }
        if old.is_some_and(|old| is_later(&old.report, &report)) {
            return None;
        }
        let ended = |report: &Report| matches!(report.epoch_claim, EpochClaim::Ended { epoch, .. } if epoch == state.epoch);
        if let Some(old) = old.filter(|old| ended(&old.report)) {
            keep_ended(&old.report.epoch_claim, &mut report.epoch_claim, state.epoch);
        }
        let first_reported = old.filter(|old| ended(&old.report)).and_then(|old| old.ended_at);
        let ended_at = ended(&report).then(|| first_reported.unwrap_or(now));
        // A standby's first report after the end of the epoch has its final position, even if that is unchanged.
        let is_awaited = |old: &ReceivedReport| {
            inner
                .reports
                .values()
                .any(|holder| holder.ended_at >= Some(old.at))
        };
        let has_late_voter = !report.late_responses.is_empty() && state.primacy.holder() == Some(&name);
        let important =
            has_late_voter || old.is_none_or(|old| old.report.differs(&report) || is_awaited(old));
        let position = state
            .primacy
            .held()
            .and_then(|(holder, _)| inner.reports.get(holder))
            .and_then(|received| received.report.postgres.as_ref())
            .and_then(|postgres| postgres.location);
        let limit = settings.maximum_lag_on_failover;
        let followed_at = if follows(&report, state.epoch, position, limit) {
            now
        } else {
            old.map_or(now, |old| old.followed_at)
        };
        let streamed_at = old.map_or(Moment(0), |old| old.streamed_at);
        let is_steady = |old: &&ReceivedReport| {
            now.since(old.at) < STALL_GRACE_MS.max(3 * settings.report_interval_ms)
                && streams(&report, state.epoch)
        };
        let steady_since = old.filter(is_steady).map_or(now, |old| old.steady_since);
        let last_measured = old.and_then(|old| last_measured(old, &report));
        inner.note_streams(&report, state, settings, now);
        if state.primacy.holder() == Some(&name) {
            inner.is_drill = report.monitoring.drill == Some(state.epoch);
        }
        if state.primacy.holder() == Some(&name)
            && let Some(has_weak_commits) = has_weak_commits(&report)
        {
            inner.had_weak_commits = has_weak_commits;
        }
        inner.reports.insert(
            name,
            ReceivedReport {
                report,
                at: now,
                followed_at,
                streamed_at,
                steady_since,
                ended_at,
                last_measured,
            },
        );
        drop(inner);
        if important {
            self.wake();
        }
        None
    }

    /// Whether a later report of the same daemon run is known.
    pub fn knows_later(&self, report: &Report) -> bool {
        let inner = self.lock();
        let old = inner.reports.get(report.member());
        old.is_some_and(|old| is_later(&old.report, report))
    }

    /// Milliseconds since the last report of a member.
    pub fn silence_ms(&self, member: &MemberName, now: Moment) -> Option<u64> {
        let inner = self.lock();
        inner.reports.get(member).map(|received| now.since(received.at))
    }

    /// Whether a member's newest report says that its epoch has ended.
    pub fn has_ended(&self, member: &MemberName) -> bool {
        let inner = self.lock();
        let received = inner.reports.get(member);
        received.is_some_and(|received| received.ended_at.is_some())
    }

    /// All newest reports with their ages.
    pub fn digest(&self, now: Moment) -> Vec<AgedReport> {
        let inner = self.lock();
        let aged = |received: &ReceivedReport| AgedReport {
            report: received.report.clone(),
            age_ms: now.since(received.at),
        };
        inner.reports.values().map(aged).collect()
    }

    /// The newest verdict, for `matriarch explain` and the API.
    pub fn leader_status(&self) -> LeaderStatus {
        self.lock().leader_status.clone()
    }

    /// Grants a lease if this node leads, the epoch is the agreed one and no verdict has ended it. Call it only after
    /// a quorum has confirmed the leadership since the report arrived.
    pub fn grant(
        &self,
        requester: &MemberName,
        epoch: Epoch,
        state: &State,
        now: Moment,
    ) -> Option<LeaseGrant> {
        let mut inner = self.lock();
        let (holder, held) = state.primacy.held()?;
        if !inner.note_agreed(state, now) {
            return None;
        }
        let refused = inner.lead.is_none()
            || holder != requester
            || held != epoch
            || [inner.withheld, inner.overruled].contains(&Some(epoch));
        let ended = inner
            .reports
            .get(requester)
            .is_some_and(|received| received.ended_at.is_some());
        if refused || ended {
            return None;
        }
        inner.last_grant = Some((epoch, now));
        Some(LeaseGrant {
            epoch,
            ttl_ms: state.ttl_ms,
        })
    }

    /// Whether more than half of the epoch's lease is left, so that its renewal can wait for a heartbeat.
    pub fn lasts(&self, epoch: Epoch, state: &State, now: Moment) -> bool {
        let granted = self.lock().last_grant;
        granted.is_some_and(|(of, at)| of == epoch && now.since(at) < state.ttl_ms / 2)
    }

    /// Grants the proxies' virtual IP address to this member, if it is the chosen holder; returns for how many ms.
    /// Call it only after a quorum has confirmed the leadership since the report arrived.
    pub fn grant_address(
        &self,
        requester: &MemberName,
        leader: u64,
        state: &State,
        now: Moment,
    ) -> Option<u64> {
        let mut inner = self.lock();
        let (_, lead_since) = inner.lead?;
        let granted = inner.vip_holder.as_ref();
        let chosen = vip::vip_holder(
            &inner.reports,
            granted,
            (leader, lead_since),
            state.wait_ttl_ms,
            now,
        )?;
        if chosen != requester {
            return None;
        }
        inner.vip_holder = Some(VipGrant {
            to: requester.clone(),
            at: now,
        });
        Some(state.ttl_ms)
    }

    /// The agreed primary's epoch, and the milliseconds left of the lease that this node granted last. Until then no
    /// other member can be made primary, unless the holder ends its epoch or it is fenced.
    pub fn writer_lease(&self, state: &State, now: Moment) -> Option<(Epoch, u64)> {
        let inner = self.lock();
        let (_, held) = state.primacy.held()?;
        let (epoch, at) = inner.last_grant.filter(|(epoch, _)| *epoch == held)?;
        inner.lead?;
        Some((epoch, lease::deadline(at, state.ttl_ms).since(now)))
    }

    /// See [`sites::leader_successor`].
    pub fn leader_successor(&self, state: &State, leader: u64, voters: &[u64], now: Moment) -> Option<u64> {
        let inner = self.lock();
        let recent = inner
            .reports
            .values()
            .filter(|received| now.since(received.at) < state.ttl_ms / 2);
        sites::leader_successor(
            state,
            &Vec::from_iter(recent.map(|received| &received.report)),
            leader,
            voters,
        )
    }

    /// Whether the primary has recently reported that it prepares this switchover.
    pub fn is_preparing(&self, switchover: Revision, now: Moment) -> bool {
        self.lock().is_preparing(switchover, now)
    }

    /// Evaluates the rules. With `acts`, a verdict that ends the current epoch also withholds its lease.
    pub fn evaluate(&self, agreed: &Agreed<'_>, now: Moment, wall_ms: u64, acts: bool) -> Option<Evaluation> {
        let mut inner = self.lock();
        let state = agreed.state;
        if !inner.note_agreed(state, now) {
            return None;
        }
        let (vote, view) = inner.view(agreed, now, wall_ms)?;
        let (next, procedures) = procedure::plan(&view, &inner.phases);
        let (rule, kind, verdict) = match (rules::decide(&view), next) {
            ((_, Verdict::Wait(_)), Some(next)) => (
                next.rule,
                RuleKind::Ordinary,
                Verdict::Propose(next.act, next.reason),
            ),
            ((rule, verdict), _) => (rule.name, rule.kind, verdict),
        };
        let verdict = supported_by_all(state, verdict);
        let holder = state.primacy.holder().and_then(|holder| view.fresh(holder));
        let is_ending = state.switchover.is_some()
            && holder
                .is_some_and(|received| received.report.postgres.as_ref().is_some_and(|it| it.reading_wal));
        let is_pausing = holder.is_some_and(|received| received.report.pause_request.is_some());
        let wants_news = is_ending
            || is_pausing
            || view
                .ended()
                .is_some_and(|(received, ..)| received.ended_at == Some(received.at));
        let reason = match &verdict {
            Verdict::Wait(reason) | Verdict::Propose(_, reason) => reason.clone(),
        };
        let checked = |name: &MemberName| (name.clone(), candidate::why_not(&view, name));
        let candidates = state.members.keys().map(checked).collect();
        let stopped = view.is_holder_stopped().then_some(state.epoch);
        let overruled = view.is_overruled().then_some(state.epoch);
        let changes_in_ms = view.changes_in_ms();
        let leader_costs = sites::leader_costs(&view);
        let holder_late = view.is_holder_late();
        let silent_holder = view.silent_holder();
        let patience = view.shortest_limit_ms();
        let is_late = view.required_ttl_ms() >= state.ttl_ms;
        let left = |received: &ReceivedReport| patience.saturating_sub(now.since(received.at));
        let calm = kind == RuleKind::Healthy
            && !is_pausing
            && inner.reports.values().all(|received| left(received) > CALM_MS);
        let leader_status = LeaderStatus {
            rule: rule.to_owned(),
            reason,
            candidates,
            procedures,
        };
        if let Verdict::Propose(act, _) = &verdict
            && acts
            && ends_epoch(act)
        {
            inner.withheld = Some(state.epoch);
        }
        inner.leader_status = leader_status;
        inner.overruled = overruled;
        inner.stopped = stopped;
        if is_late {
            inner.late_at = now;
        }
        let is_missing = |(epoch, _): &(Epoch, u64)| {
            let change = state.change_of(*epoch).and_then(|event| event.change.as_ref());
            change.is_some_and(|change| change.pause_ms.is_none())
        };
        let measured = inner
            .reports
            .values()
            .filter_map(|received| received.report.monitoring.write_pause);
        Some(Evaluation {
            write_pauses: measured.filter(is_missing).collect(),
            had_weak_commits: inner.had_weak_commits,
            is_drill: inner.is_drill,
            rule,
            kind,
            verdict,
            vote,
            wants_news,
            holder_late,
            silent_holder,
            calm,
            changes_in_ms,
            leader_costs,
            is_vip_vacant: vip::is_vacant(&inner.reports, now),
        })
    }

    /// Calls `inspect` with the inputs of the rules; `None` if this node does not lead or knows a later state.
    pub fn look<T>(
        &self,
        agreed: &Agreed<'_>,
        now: Moment,
        wall_ms: u64,
        inspect: impl FnOnce(&View<'_>) -> T,
    ) -> Option<T> {
        let mut inner = self.lock();
        if !inner.note_agreed(agreed.state, now) {
            return None;
        }
        inner.view(agreed, now, wall_ms).map(|(_, view)| inspect(&view))
    }

    /// Allows leases of the epoch again after a proposal that certainly changed nothing.
    pub fn release(&self, epoch: Epoch) {
        let mut inner = self.lock();
        if inner.withheld == Some(epoch) {
            inner.withheld = None;
        }
    }
}

/// Keeps the end of an epoch final: a daemon that was stopped while its guard fenced PostgreSQL may wake up and send
/// an older claim.
fn keep_ended(known: &EpochClaim, new: &mut EpochClaim, epoch: Epoch) {
    match (known, &mut *new) {
        (
            EpochClaim::Ended { end, .. },
            EpochClaim::Ended {
                epoch: of, end: read, ..
            },
        ) if *of == epoch => {
            *read = read.or(*end);
        }
        _ => new.clone_from(known),
    }
}

/// See [`ReceivedReport::last_measured`].
fn last_measured(old: &ReceivedReport, new: &Report) -> Option<std::sync::Arc<crate::cluster::Measurements>> {
    let of_server = |report: &Report| {
        report
            .monitoring
            .measurements
            .clone()
            .filter(|all| all.server.is_some())
    };
    if of_server(new).is_some() {
        return None;
    }
    of_server(&old.report).or_else(|| old.last_measured.clone())
}

/// Whether the known report was sent later by the same daemon run.
fn is_later(known: &Report, new: &Report) -> bool {
    known.run == new.run && known.sent_at > new.sent_at
}

/// Whether two nodes use the same name: their addresses differ, or neither has one and their Raft ids differ. A node's first report
/// may come before it knows its id.
fn is_namesake(known: &MemberInfo, new: &MemberInfo) -> bool {
    let ids = [known.raft_id, new.raft_id];
    let portless = new.raft_addr.is_empty() && !ids.contains(&0) && known.raft_id != new.raft_id;
    known.raft_addr != new.raft_addr || portless
}

/// Whether an act ends the current epoch.
fn ends_epoch(act: &Act) -> bool {
    matches!(
        act,
        Act::Bootstrap { .. }
            | Act::Promote { .. }
            | Act::Restart { .. }
            | Act::Fence { .. }
            | Act::Elect { .. }
    )
}

#[cfg(test)]
#[path = "reports_test.rs"]
mod tests;
