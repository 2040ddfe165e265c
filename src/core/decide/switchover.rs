//! Switchovers and manual failovers, immediate or scheduled.
//!
//! ```text
//!  requested --(its time comes)--> under way: the primary prepares while it serves, stops cleanly and
//!    |                             reports where its WAL ends --+--> the candidate has all of it: promoted
//!    '--> cancelled: its time      |                            '--> it does not catch up: the same primary, a new epoch
//!         has passed, no candidate '--> the standbys do not catch up, or the primary never stops: cancelled, it keeps serving
//! ```
//!
//! **Safety.** A switchover adds no new way to change the primary. The epoch has ended because its holder reported so (design.md
//! section 3, rule 3), which it does only when all its processes are gone; or its lease has expired; or its copies promised
//! (`fence.rs`). A switchover only adds a preference among the members that may then be promoted:
//!
//! 1. After the holder's report the candidate is promoted only if its WAL reaches the end that the holder read from
//!    its own disk. Every acknowledged commit lies before that end, so nothing is lost in any mode. The candidate
//!    need not be in the synchronous set: the quorums stay agreed until the new primary's proof (`sync.rs`).
//! 2. A manual failover away from a silent primary waits for the same lease as every failover (`View::failover_at`). In
//!    asynchronous mode the candidate is then promoted as the rules would promote the best one. Where commits wait
//!    for standbys it is elected on the copies' proof (preferred among those that have everything). Without the proof
//!    it needs an operator's explicit consent that acknowledged rows may be lost, which is replicated and stays in
//!    the history.
//! 3. A member on another timeline, with another copy than the agreed one, or that reports it cannot be promoted,
//!    never is.
//!
//! If a switchover is cancelled, the holder starts again in a new epoch, as after any epoch that it ended. In no
//! state does the cluster wait for an operator.

use super::candidate::{self, Candidate};
use super::fence;
use super::rules::{Verdict, healthy_epoch, promote, propose, wait};
use super::view::{ReceivedReport, View, streams};
use crate::cluster::{
    Act, MemberName, Moment, PostgresState, PreparationReport, Role, Switchover, SwitchoverUnderWay, Test,
    WalEnd,
};

/// How long to wait for the candidate once the primary is down: a clean stop has already sent it all WAL.
const CATCH_UP_MS: u64 = 1_000;
/// How long to wait for a candidate whose server or daemon has stopped answering, as on a busy machine, once the primary is down.
const UNKNOWN_MS: u64 = 4_000;
/// How long to wait for a candidate that only has to start, connect or catch up.
pub const CANDIDATE_WAIT_MS: u64 = 2_000;
/// Longest usual time between the making of a report and its arrival, ms. The age of its probe does not include it.
const REPORT_DELAY_MS: u64 = 300;
/// Such a candidate would miss the shutdown checkpoint record.
const NO_STREAM: &str = "it is not streaming from the primary";
/// How long a switchover may take after its preparation, which has limits of its own.
const TIMEOUT_MS: u64 = 300_000;

/// Two functions, because the history names the two rules `switchover` and `manual-failover`.
pub(super) fn switchover(view: &View<'_>) -> Option<Verdict> {
    let (switchover, begun) = under_way(view).filter(|(switchover, _)| !switchover.failover)?;
    after_epoch_end(view, switchover, begun)
}

pub(super) fn failover(view: &View<'_>) -> Option<Verdict> {
    let (switchover, begun) = under_way(view).filter(|(switchover, _)| switchover.failover)?;
    // An impaired primary is replaced by the rules for any other that has stopped or is silent.
    switchover.to.as_ref()?;
    after_epoch_end(view, switchover, begun).or_else(|| after_lease_end(view, switchover, begun))
}

fn under_way<'a>(view: &'a View<'_>) -> Option<(&'a Switchover, &'a SwitchoverUnderWay)> {
    let (_, epoch) = view.state.primacy.last()?;
    let switchover = view.state.switchover.as_ref()?;
    Some((switchover, switchover.of(epoch)?))
}

/// The holder ended its epoch and reported where its WAL ends.
fn after_epoch_end(view: &View<'_>, switchover: &Switchover, begun: &SwitchoverUnderWay) -> Option<Verdict> {
    let (received, end, why) = view.ended()?;
    if !view.state.is_confirmed() {
        return None;
    }
    let holder = received.report.member();
    let to = &begun.to;
    let target = candidate::named(view, to);
    if let (Ok(target), Some(end)) = (&target, end)
        && target.has_streamed
        && target.last_lsn >= end.lsn
    {
        let reason = format!(
            "{holder} stopped at {}; {to} has received WAL up to {}",
            end.lsn, target.last_lsn
        );
        return promote(view, target, reason);
    }
    if awaits_candidate(view, received, to) {
        return wait(format!(
            "{holder} has stopped; waiting for {to} to receive all WAL"
        ));
    }
    let there = view.fresh(holder).is_some() && received.report.unpromotable.is_none();
    if switchover.failover
        && (switchover.accept_loss || (!there && !view.state.sync.is_on()))
        && let Ok(target) = &target
    {
        return promote(view, target, loss_reason(holder, why, end, target));
    }
    // The rules that follow decide if the holder cannot start again, or if no candidate was named and any member will do.
    let accepts_any = view
        .state
        .members
        .keys()
        .all(|name| check_slots(view, name).is_ok());
    if !there || (switchover.to.is_none() && accepts_any) {
        return None;
    }
    // A restart would have to wait for the same result, so this wait costs nothing.
    let postgres = received.report.postgres.as_ref();
    if end.is_none() && target.is_ok() && postgres.is_some_and(|postgres| postgres.reading_wal) {
        return wait(format!("{holder} is reading the end of its WAL"));
    }
    let obstacle = match target {
        Ok(target) => format!("it has received WAL only up to {}", target.last_lsn),
        Err(refusal) => refusal.message,
    };
    let act = Act::Restart {
        member: holder.clone(),
        epoch: view.state.epoch.next(),
    };
    propose(
        act,
        format!("the {} to {to} was canceled: {obstacle}", switchover.word()),
    )
}

fn loss_reason(holder: &MemberName, why: &str, end: Option<WalEnd>, target: &Candidate) -> String {
    let missing = end.map_or("an unknown number of".to_owned(), |end| {
        target.last_lsn.behind(end.lsn).to_string()
    });
    format!(
        "{holder} stopped ({why}); promoting {} as requested loses {missing} bytes of WAL",
        target.name
    )
}

/// Whether the candidate may still turn out to have all WAL. Its position is final once its stream has ended; a late answer shows nothing.
fn awaits_candidate(view: &View<'_>, holder: &ReceivedReport, to: &MemberName) -> bool {
    let ended_at = holder.ended_at.unwrap_or(holder.at);
    let Some(received) = view.reports.get(to) else {
        return false;
    };
    let Some(postgres) = &received.report.postgres else {
        return false;
    };
    let may_answer = postgres.role == Role::Replica
        && matches!(postgres.state, PostgresState::Running | PostgresState::Unknown)
        && view.now.since(received.sampled_at()) < view.with_distance(UNKNOWN_MS);
    let answers = postgres.state == PostgresState::Running && view.fresh(to).is_some();
    let is_final = answers && received.at > ended_at && !postgres.is_streaming();
    let is_behind = received.sampled_at() >= ended_at.plus(view.with_distance(CATCH_UP_MS));
    may_answer && !is_final && !is_behind
}

/// The last primary is silent or its epoch is fenced, and its lease has expired.
fn after_lease_end(view: &View<'_>, switchover: &Switchover, begun: &SwitchoverUnderWay) -> Option<Verdict> {
    let has_no_holder =
        view.state.primacy.fencing().is_some() || (view.ended().is_none() && view.holding().is_none());
    // While the cluster is paused, no timeout proves that a silent primary does not write: an operator must confirm
    // it.
    let over =
        view.now >= view.failover_at() || (switchover.accept_loss && view.now >= view.leases_expire_at());
    if !has_no_holder || !over {
        return None;
    }
    if !switchover.accept_loss && view.state.sync.is_on() {
        return None;
    }
    let target = candidate::named(view, &begun.to).ok()?;
    let over = if view.now >= view.failover_at() {
        format!("the primary's lease (epoch {}) has expired", begun.epoch)
    } else {
        format!(
            "an operator confirmed that the primary (epoch {}) is down",
            begun.epoch
        )
    };
    let loss = if switchover.accept_loss {
        "; an operator accepted the possible loss of acknowledged commits"
    } else {
        ""
    };
    let reason = format!("{over}; {} has WAL up to {}{loss}", target.name, target.last_lsn);
    promote(view, &target, reason)
}

/// The candidate of the switchover under way, preferred where several members can be elected.
pub(super) fn preferred<'a>(view: &'a View<'_>) -> Option<&'a MemberName> {
    under_way(view).map(|(_, begun)| &begun.to)
}

/// Whether an operator has asked for a failover to this member and accepted that commits may be lost.
pub(super) fn accepts_loss_with(view: &View<'_>, name: &MemberName) -> bool {
    under_way(view).is_some_and(|(switchover, begun)| switchover.accept_loss && begun.to == *name)
}

/// Starts a switchover whose scheduled time has come, or cancels it.
pub(super) fn due(view: &View<'_>) -> Option<Verdict> {
    let switchover = view
        .state
        .switchover
        .as_ref()
        .filter(|switchover| switchover.under_way.is_none())?;
    let at = switchover.at.as_ref()?;
    if view.state.pause.is_on() {
        return None;
    }
    if view.wall_ms < at.ms {
        return None;
    }
    let late_ms = view.wall_ms - at.ms;
    if late_ms > view.settings.loop_wait_s.saturating_mul(1_500) {
        return cancel(switchover, format!("its scheduled time {} has passed", at.iso));
    }
    let (holder, epoch) = view.state.primacy.held()?;
    if switchover.from.as_ref().is_some_and(|from| from != holder) {
        return cancel(switchover, format!("the primary has changed to {holder}"));
    }
    healthy_epoch(view)?;
    match choose_candidate(view, switchover.to.as_ref()) {
        Ok(to) => propose(
            Act::BeginSwitchover {
                epoch,
                to: to.clone(),
            },
            format!("from {holder} to {to}, as scheduled for {}", at.iso),
        ),
        Err(not_ready) if not_ready.is_temporary && late_ms < CANDIDATE_WAIT_MS => None,
        Err(not_ready) => cancel(switchover, not_ready.why),
    }
}

/// Starts a switchover from the healthy primary that no operator has requested.
pub(super) fn request(
    view: &View<'_>,
    to: MemberName,
    impairment: Option<Test>,
    reason: String,
) -> Option<Verdict> {
    let (holder, epoch) = view.state.primacy.held()?;
    let switchover = Switchover {
        from: Some(holder.clone()),
        under_way: Some(SwitchoverUnderWay { epoch, to }),
        impairment,
        ..Switchover::default()
    };
    propose(Act::RequestSwitchover(switchover), reason)
}

/// Why no member can take over from a healthy primary.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NotReady {
    /// The reason.
    pub why: String,
    /// It may resolve itself within seconds.
    pub is_temporary: bool,
    /// The only obstacle is that the candidate lacks a logical replication slot.
    pub lacks_slots: bool,
}

/// Chooses who takes over from a healthy primary: the named member if it may be promoted, else the best. It must be
/// streaming now. Otherwise it would miss the shutdown checkpoint record, and the primary would stop for nothing. And it must
/// have the logical replication slots, which would be lost for good.
pub fn choose_candidate(view: &View<'_>, to: Option<&MemberName>) -> Result<MemberName, NotReady> {
    let epoch = healthy_epoch(view);
    let connected = |name: &MemberName| {
        let received = view.fresh(name);
        epoch.is_none_or(|epoch| received.is_some_and(|received| streams(&received.report, epoch)))
    };
    let Some(to) = to else {
        // The primary sends the rest of its WAL before it stops, so the links and the site count more than the position.
        let mut all = candidate::switchover_candidates(view);
        all.sort_by_key(|next| {
            (
                candidate::doubts(view, &next.name),
                !super::sites::is_preferred(view, &next.name),
            )
        });
        let ready = all
            .into_iter()
            .filter(|candidate| candidate.has_streamed && connected(&candidate.name))
            .map(|candidate| check_slots(view, &candidate.name));
        return ready.min_by_key(Result::is_err).unwrap_or_else(|| {
            let mut members = view.state.members.keys();
            Err(NotReady {
                why: "no member can be promoted".to_owned(),
                is_temporary: members.any(|name| candidate::is_nearly_ready(view, name)),
                lacks_slots: false,
            })
        });
    };
    let why = candidate::why_not_for_switchover(view, to)
        .or_else(|| (!connected(to)).then(|| NO_STREAM.to_owned()));
    match why {
        None => check_slots(view, to),
        Some(why) => Err(NotReady {
            why: format!("{to} cannot be promoted: {why}"),
            is_temporary: candidate::is_nearly_ready(view, to),
            lacks_slots: false,
        }),
    }
}

/// Returns the member if it has a usable copy of every slot.
fn check_slots(view: &View<'_>, name: &MemberName) -> Result<MemberName, NotReady> {
    let slot = view
        .fresh(name)
        .and_then(|received| received.report.lacking_slots.first());
    slot.map_or(Ok(name.clone()), |slot| {
        Err(NotReady {
            why: format!("{name} has no usable copy of the replication slot {slot} yet"),
            is_temporary: true,
            lacks_slots: true,
        })
    })
}

/// Whether a switchover to `to` that was requested at `requested` can be checked for lost logical slots: where the primary has any,
/// the candidate's server must have been probed after that.
pub fn knows_slots(view: &View<'_>, to: &MemberName, requested: Moment) -> bool {
    let after = requested.plus(view.settings.report_interval_ms + REPORT_DELAY_MS);
    view.holding().is_none_or(|received| {
        received.report.logical_slots.is_empty()
            && received.report.physical_slots.as_ref().is_none_or(Vec::is_empty)
    }) || view
        .fresh(to)
        .is_some_and(|received| received.sampled_at() > after)
}

fn cancel(switchover: &Switchover, why: String) -> Option<Verdict> {
    let word = switchover.word();
    propose(
        Act::CancelSwitchover {
            asked: switchover.asked,
        },
        format!("the {word} was canceled: {why}"),
    )
}

/// The primary's preparation of the switchover under way.
pub fn preparation<'a>(view: &'a View<'_>) -> Option<&'a PreparationReport> {
    view.holding()?
        .report
        .preparation_of(view.state.switchover.as_ref()?.asked)
}

/// Cancels a switchover whose preparation has failed, or that has not completed in time.
pub(super) fn stale(view: &View<'_>) -> Option<Verdict> {
    let switchover = view
        .state
        .switchover
        .as_ref()
        .filter(|switchover| switchover.under_way.is_some())?;
    if let Some(failed) = preparation(view).filter(|it| it.has_failed) {
        return cancel(switchover, failed.step.clone());
    }
    if view.now.since(view.switchover_since) <= TIMEOUT_MS {
        return None;
    }
    cancel(
        switchover,
        format!("it did not complete within {} s", TIMEOUT_MS / 1_000),
    )
}

/// Why a failover to `to` could lose acknowledged commits and so needs an operator's consent; `None` if it cannot.
pub fn data_loss_risk(view: &View<'_>, to: &MemberName) -> Option<String> {
    let target = candidate::named(view, to).ok()?;
    if let Err(why) = candidate::check_inherited(view, &target) {
        return Some(format!("{to} cannot be promoted yet: {why}"));
    }
    let is_stuck = view
        .holding()
        .is_some_and(|received| super::impaired::is_stuck(&received.report));
    if !is_stuck && let Some(epoch) = healthy_epoch(view) {
        // No primary writes while it catches up, so it must be close and streaming.
        let cut_off = !view
            .fresh(to)
            .is_some_and(|received| streams(&received.report, epoch));
        let why = candidate::check_lag(view, &target)
            .err()
            .map(|refusal| refusal.message)
            .or_else(|| cut_off.then(|| NO_STREAM.to_owned()));
        return why.map(|why| format!("{to} cannot be promoted yet: {why}"));
    }
    let silent = view.ended().is_none() && view.holding().is_none() && view.state.primacy.held().is_some();
    if silent && view.state.pause.is_unbounded() && !view.state.sync.is_on() {
        let why = "the primary is unreachable and has not confirmed the end of the pause, so it may still \
            accept writes";
        return Some(why.to_owned());
    }
    let complete = view
        .ended()
        .and_then(|(_, end, _)| end)
        .is_some_and(|end| target.last_lsn >= end.lsn);
    if complete || !view.state.sync.is_on() {
        return None;
    }
    fence::missing_members(view).map(|missing| {
        format!("acknowledged commits may be missing until one more of these members is available: {missing}")
    })
}
