//! The table of rules: the first rule that returns a verdict decides. Its name goes to the log and the history.
//!
//! The order is essential: facts to record come first, then the bootstrap, then an epoch that its holder ended, then
//! a healthy primary, then a silent one. The table is dumped to a golden file, so that every change of rules is a
//! reviewable diff.
//!
//! The table is therefore not in chronological order. A synchronous failover is `fence`, `await-standbys`, `promote-after-fence`,
//! `promoted` and `sync-settled`; an asynchronous one is `await-lease-expiry`, `promote-after-lease` and `promoted`.

use super::candidate::{Candidate, candidates, check_inherited, named, preference, with_losses, withheld};
use super::lease::PATRONI_LEAST_TTL_MS;
use super::view::{ReceivedReport, View};
use super::{
    archive, bootstrap, collation, drain, fence, followers, impaired, pause, redo, sites, standby_cluster,
    switchover, sync, upkeep, wal_check,
};
use crate::cluster::{
    Act, Epoch, KnownRule, MemberName, Moment, PostgresState, Role, SyncMode, Timeline, WalEnd,
};

/// How long to wait for the standbys' final WAL positions after the primary has ended its epoch.
const FINAL_POSITION_WAIT_MS: u64 = 200;
/// A holder that has not begun its epoch for this long may not be receiving this leader's responses.
pub(super) const PROMOTION_WAIT_MS: u64 = 8_000;

/// The result of a rule.
#[derive(Clone, Debug, PartialEq)]
#[allow(clippy::large_enum_variant, reason = "one short-lived value per evaluation")]
pub enum Verdict {
    /// Change nothing, for this reason.
    Wait(String),
    /// Propose this change, for this reason.
    Propose(Act, String),
}

/// One row of the table.
pub struct Rule {
    /// Name of the rule in the log and the history.
    pub name: &'static str,
    /// What it does, in one sentence.
    pub description: &'static str,
    /// Returns the verdict; `None` leaves the decision to the next rule.
    pub evaluate: fn(&View<'_>) -> Option<Verdict>,
    /// How the leader treats its verdicts.
    pub kind: RuleKind,
}

/// What a rule's verdict means to the leader, apart from the act that it proposes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RuleKind {
    /// None of the others. A change of primary is logged as a warning.
    Ordinary,
    /// Nothing is to be done: the leader evaluates less often, and may move to a better node.
    Healthy,
    /// It waits for reports that this leader may never receive while another voter does. If the wait lasts, Raft
    /// leadership is transferred: a permanent partition between two of three nodes must not keep the third from leading.
    Stuck,
    /// It changes or restarts the primary on request, which is no cause for a warning.
    Planned,
    /// Whatever it proposes is logged as a warning.
    Alarming,
    /// Its reason contains the remaining time, so it differs at each evaluation and is not logged.
    Countdown,
    /// It waits for the first primary, and the log reminds the operator of that.
    Bootstrap,
}

/// The rules, in order.
pub const RULES: &[Rule] = &[
    Rule {
        name: "register",
        description: "Records a new member, or a change in a member's registration.",
        evaluate: upkeep::register,
        kind: RuleKind::Ordinary,
    },
    Rule {
        name: "unreplicated-commits",
        description: "The primary acknowledged commits without its standbys after its settings were changed externally: only it \
            may be elected until standbys have these commits.",
        evaluate: sync::alone,
        kind: RuleKind::Ordinary,
    },
    Rule {
        name: "settle-ttl",
        description: "All leases with an earlier, longer ttl have expired: failover waits only for the current ttl.",
        evaluate: upkeep::settle_ttl,
        kind: RuleKind::Ordinary,
    },
    Rule {
        name: "lengthen-ttl",
        description: "Members report scheduling delays, or a voter is distant: increase the ttl before a lease expires.",
        evaluate: upkeep::lengthen_ttl,
        kind: RuleKind::Ordinary,
    },
    Rule {
        name: "shorten-ttl",
        description: "Members have reported no scheduling delays for a minute: decrease the ttl, down to the configured value.",
        evaluate: upkeep::shorten_ttl,
        kind: RuleKind::Ordinary,
    },
    Rule {
        name: "initialized",
        description: "The database cluster has been initialized: record its system identifier.",
        evaluate: upkeep::initialized,
        kind: RuleKind::Ordinary,
    },
    Rule {
        name: "promoted",
        description: "The new primary has reached its timeline: record the timeline switch in the history.",
        evaluate: upkeep::promoted,
        kind: RuleKind::Ordinary,
    },
    Rule {
        name: "lost-wal",
        description: "The stopped primary lacks WAL that it is known to have written: do not make it primary again with this data.",
        evaluate: wal_check::lost,
        kind: RuleKind::Ordinary,
    },
    Rule {
        name: "compare-wal",
        description: "A standby's WAL was compared with the primary's: if they match, let it stream; otherwise leave its data unchanged \
            until an operator decides.",
        evaluate: wal_check::compare,
        kind: RuleKind::Ordinary,
    },
    Rule {
        name: "sync-settled",
        description: "The primary confirmed that the newest synchronous set has all acknowledged commits: elections need only that set.",
        evaluate: sync::settled,
        kind: RuleKind::Ordinary,
    },
    Rule {
        name: "resumed",
        description: "The primary confirmed the end of the pause, and will stop if its lease expires: lease expiry permits a failover \
            again.",
        evaluate: pause::resumed,
        kind: RuleKind::Ordinary,
    },
    Rule {
        name: "switchover-timeout",
        description: "The standbys do not catch up for a switchover, or it or a manual failover has not completed in time: cancel it.",
        evaluate: switchover::stale,
        kind: RuleKind::Ordinary,
    },
    Rule {
        name: "demote-cluster",
        description: "Another cluster was promoted in place of this one, or an operator ran demote-cluster --offline: set standby_cluster.",
        evaluate: standby_cluster::demote,
        kind: RuleKind::Ordinary,
    },
    Rule {
        name: "remote-cluster",
        description: "A cluster that follows this one, or that this one follows, is new or has changed: record its role and addresses.",
        evaluate: standby_cluster::record,
        kind: RuleKind::Ordinary,
    },
    Rule {
        name: "standby-cluster",
        description: "standby_cluster was set or removed: stop the primary and make it the standby leader, or promote the \
            standby leader.",
        evaluate: standby_cluster::standby,
        kind: RuleKind::Planned,
    },
    Rule {
        name: "bootstrap",
        description: "No database cluster is recorded: adopt a running primary, else the most advanced data, else initialize an \
            empty directory. Without a running primary, all members must be reachable.",
        evaluate: bootstrap::bootstrap,
        kind: RuleKind::Bootstrap,
    },
    Rule {
        name: KnownRule::Switchover.name(),
        description: "The primary stopped for a switchover: promote the candidate if it has received all WAL, else restart the primary.",
        evaluate: switchover::switchover,
        kind: RuleKind::Planned,
    },
    Rule {
        name: "manual-failover",
        description: "An operator named a candidate: promote it after the primary has stopped or its lease has expired. \
            Possible data loss must be accepted explicitly.",
        evaluate: switchover::failover,
        kind: RuleKind::Ordinary,
    },
    Rule {
        name: KnownRule::RestartRequested.name(),
        description: "The primary stopped for a requested restart, or for a cutover that was abandoned: start it again.",
        evaluate: restart_requested,
        kind: RuleKind::Planned,
    },
    Rule {
        name: "paused",
        description: "The primary is unavailable and the cluster is paused: no automatic failover.",
        evaluate: pause::paused,
        kind: RuleKind::Ordinary,
    },
    Rule {
        name: KnownRule::PromoteCaughtUp.name(),
        description: "The primary stopped, and a standby has received all of its WAL: promote that standby without data loss.",
        evaluate: promote_caught_up,
        kind: RuleKind::Ordinary,
    },
    Rule {
        name: "restart-in-place",
        description: "The primary stopped, its node is reachable, and no standby with all acknowledged commits would be \
            ready sooner: restart it.",
        evaluate: restart_in_place,
        kind: RuleKind::Ordinary,
    },
    Rule {
        name: "promote-best-standby",
        description: "The primary stopped and cannot be restarted: promote the best standby.",
        evaluate: best_standby,
        kind: RuleKind::Ordinary,
    },
    Rule {
        name: "promote-after-fence",
        description: "The standbys that stopped streaming from the failed primary together have every acknowledged commit: promote the \
            most advanced.",
        evaluate: fence::proven,
        kind: RuleKind::Ordinary,
    },
    Rule {
        name: "restart-former-primary",
        description: "Too few standbys are available for a failover, and the former primary is reachable: restart it, \
            because it has all commits.",
        evaluate: fence::holder_returned,
        kind: RuleKind::Ordinary,
    },
    Rule {
        name: "await-standbys",
        description: "Too few standbys have stopped streaming from the failed primary and reported their WAL positions: wait for more.",
        evaluate: fence::await_standbys,
        kind: RuleKind::Stuck,
    },
    Rule {
        name: KnownRule::Impaired.name(),
        description: "The primary has failed a self-test for primary_hang_timeout, while a standby has passed it: start a failover, or a \
            switchover if only its client link is down.",
        evaluate: impaired::replace,
        kind: RuleKind::Alarming,
    },
    Rule {
        name: "sync-set",
        description: "The synchronous standbys must change: record the new set for elections first, then configure PostgreSQL.",
        evaluate: sync::changed,
        kind: RuleKind::Ordinary,
    },
    Rule {
        name: "resume-strict",
        description: "synchronous_mode_strict is suspended, and a synchronous standby is confirmed: end the suspension.",
        evaluate: super::sync_defaults::resume,
        kind: RuleKind::Ordinary,
    },
    Rule {
        name: "remove-member",
        description: "An operator removed a member, and it is no longer in a synchronous set: complete the removal.",
        evaluate: upkeep::remove_member,
        kind: RuleKind::Ordinary,
    },
    Rule {
        name: "standby-unfit",
        description: "A standby has been unreachable, lagging or not replicating from a running primary for 10 s: exclude it \
            from promotion.",
        evaluate: followers::became_unfit,
        kind: RuleKind::Ordinary,
    },
    Rule {
        name: "standby-fit",
        description: "A standby has caught up with the primary: make it eligible for promotion again.",
        evaluate: followers::became_fit,
        kind: RuleKind::Ordinary,
    },
    Rule {
        name: "compare-collations",
        description: "A standby whose collations sort differently from the primary's is recorded, and is not promoted automatically.",
        evaluate: collation::compare,
        kind: RuleKind::Ordinary,
    },
    Rule {
        name: "await-promotion",
        description: "The elected primary is reachable but has not started as primary: wait, then transfer Raft leadership in \
            case it cannot receive this leader's responses.",
        evaluate: await_promotion,
        kind: RuleKind::Stuck,
    },
    Rule {
        name: "scheduled-switchover",
        description: "A scheduled switchover is due: start it, or cancel it if it is not possible.",
        evaluate: switchover::due,
        kind: RuleKind::Ordinary,
    },
    Rule {
        name: "timeline-collision",
        description: "The WAL archive holds another server's timeline with the primary's timeline ID: switch over to start a \
            new timeline.",
        evaluate: archive::collision,
        kind: RuleKind::Ordinary,
    },
    Rule {
        name: "drain-ended",
        description: "A member that was drained for the stop of its daemon has returned, or a drained member was removed: end the drain.",
        evaluate: drain::end,
        kind: RuleKind::Ordinary,
    },
    Rule {
        name: "drain-primary",
        description: "The primary is drained: switch over.",
        evaluate: drain::move_primary,
        kind: RuleKind::Ordinary,
    },
    Rule {
        name: "failback",
        description: "The primary is outside preferred_site, and a standby there has been streaming for failback_after: switch over to it.",
        evaluate: sites::failback,
        kind: RuleKind::Ordinary,
    },
    Rule {
        name: "resuming",
        description: "The pause has ended, but the primary has not confirmed that it will stop if its lease expires: wait, then \
            transfer Raft leadership.",
        evaluate: pause::resuming,
        kind: RuleKind::Stuck,
    },
    Rule {
        name: KnownRule::Healthy.name(),
        description: "The primary is renewing its lease: no action.",
        evaluate: healthy,
        kind: RuleKind::Healthy,
    },
    Rule {
        name: "fence",
        description: "The primary is unavailable, and enough standbys are reachable to find all acknowledged commits: disconnect them \
            from it and start the failover.",
        evaluate: fence::fence,
        kind: RuleKind::Ordinary,
    },
    Rule {
        name: "failover-blocked",
        description: "Replication is synchronous, and too few members are reachable to find all acknowledged commits: do not fail over.",
        evaluate: fence::unprovable,
        kind: RuleKind::Stuck,
    },
    Rule {
        name: "lease-unknown",
        description: "The primary is unreachable and has not confirmed the end of the pause, so it may still accept writes: wait, then \
            transfer Raft leadership.",
        evaluate: deadline_unknown,
        kind: RuleKind::Stuck,
    },
    Rule {
        name: "await-lease-expiry",
        description: "The primary is unreachable, but its lease may still be valid: wait.",
        evaluate: lease_running,
        kind: RuleKind::Countdown,
    },
    Rule {
        name: "await-former-primary",
        description: "After a cold start, wait up to primary_start_timeout for the former primary.",
        evaluate: await_former,
        kind: RuleKind::Ordinary,
    },
    Rule {
        name: "await-candidate",
        description: "This Raft leader has already elected the best standby, which has not learned of it: wait, then transfer \
            Raft leadership.",
        evaluate: unaware,
        kind: RuleKind::Stuck,
    },
    Rule {
        name: "promote-after-lease",
        description: "The primary is unreachable and its lease has expired: promote the best standby.",
        evaluate: lease_over,
        kind: RuleKind::Ordinary,
    },
];

/// Applies if no rule of the table does.
pub(crate) static NO_CANDIDATE: Rule = Rule {
    name: "no-candidate",
    description: "no member can be promoted. Hint: `matriarch explain` shows the reason for each member",
    evaluate: |_| None,
    kind: RuleKind::Stuck,
};

/// The verdict of the first rule that applies. If none does, no member can be promoted.
pub fn decide(view: &View<'_>) -> (&'static Rule, Verdict) {
    let apply = |rule: &'static Rule| {
        let verdict = (rule.evaluate)(view)?;
        // That epoch would never begin, and the end of the last one's WAL would no longer protect it.
        if let Verdict::Propose(Act::Restart { member, .. }, _) = &verdict
            && view.reports.get(member).is_some_and(|it| it.report.is_stopping)
        {
            return None;
        }
        Some((rule, wal_check::verified(view, verdict)))
    };
    let no_candidate = || (&NO_CANDIDATE, Verdict::Wait(NO_CANDIDATE.description.to_owned()));
    RULES.iter().find_map(apply).unwrap_or_else(no_candidate)
}

/// The same as [`decide`], with only the rule's name.
pub fn plan(view: &View<'_>) -> (&'static str, Verdict) {
    let (rule, verdict) = decide(view);
    (rule.name, verdict)
}

pub(super) fn wait(reason: impl Into<String>) -> Option<Verdict> {
    Some(Verdict::Wait(reason.into()))
}

pub(super) fn propose(act: Act, reason: impl Into<String>) -> Option<Verdict> {
    Some(Verdict::Propose(act, reason.into()))
}

/// The only way in which a rule makes another member primary. `None` if the candidate lacks inherited WAL that no operator has
/// given up.
pub(super) fn promote(view: &View<'_>, candidate: &Candidate, reason: String) -> Option<Verdict> {
    if check_inherited(view, candidate).is_err() && !switchover::accepts_loss_with(view, &candidate.name) {
        return None;
    }
    if view.settings.standby_cluster.is_some() {
        return standby_cluster::lead(view, &candidate.name, reason);
    }
    // Also where no quorum is recorded yet, as in a standby cluster: the first commit must wait for one.
    if view.state.sync.is_on() || view.settings.synchronous_mode != SyncMode::Off {
        return fence::elect(view, &candidate.name, reason);
    }
    let act = Act::Promote {
        member: candidate.name.clone(),
        epoch: view.state.epoch.next(),
        timeline: next_timeline(view),
        min_wal: wal_check::min_wal(view, &candidate.name),
    };
    propose(act, with_losses(view, &candidate.name, reason))
}

/// Timelines that are left out when the data comes from a standby cluster, a backup or a standby whose primary is lost: the origin may have
/// begun some that never arrived here, and a WAL archive cannot hold two timelines with the same ID.
pub const FOREIGN_TIMELINES: u32 = 16;

/// The next timeline that was never reserved, nor found in the WAL archive.
pub(crate) fn next_timeline(view: &View<'_>) -> Timeline {
    let foreign = if view.state.primacy.is_standby() {
        FOREIGN_TIMELINES
    } else {
        0
    };
    let used = view.state.reserved.max(archive::highest_timeline(view));
    Timeline(used.0.saturating_add(1 + foreign))
}

/// Only while the node reports and can be primary: if it fails on the way, it is treated like any other primary that
/// ended its epoch.
fn restart_requested(view: &View<'_>) -> Option<Verdict> {
    let (received, _, why) = view.ended()?;
    let (holder, epoch) = view.state.primacy.held()?;
    view.fresh(holder)?;
    let can = view.state.is_confirmed() && received.report.unpromotable.is_none();
    if !can || received.report.again != Some(epoch) {
        return None;
    }
    let act = Act::Restart {
        member: holder.clone(),
        epoch: view.state.epoch.next(),
    };
    propose(act, format!("{holder} stopped ({why}) in order to restart"))
}

fn promote_caught_up(view: &View<'_>) -> Option<Verdict> {
    let (received, end, why) = view.ended()?;
    let end = end?;
    if !view.state.is_confirmed() {
        return None;
    }
    let (complete, partial): (Vec<_>, Vec<_>) =
        candidates(view).into_iter().partition(|c| c.last_lsn >= end.lsn);
    // A standby with all WAL may still have so much to replay that a restart is faster.
    let is_late = |c: &Candidate| {
        let restart_ms = redo::restart_ms(view);
        let standby = view.fresh(&c.name);
        let promotion_ms = standby.map_or(0, redo::promotion_ms);
        restart_ms.is_some_and(|restart_ms| redo::is_clearly_sooner(restart_ms, promotion_ms))
    };
    let candidate = complete.into_iter().find(|c| c.has_streamed && !is_late(c))?;
    if stays_after_crash(view, received, &candidate) {
        return None;
    }
    // The first standby to report all WAL is not always the preferred one: the others' reports arrive within
    // milliseconds.
    let ended_at = received.ended_at.unwrap_or(received.at);
    let preferred = partial.iter().find(|c| {
        preference(view, &c.name) < preference(view, &candidate.name)
            && awaits_final_positions(view, ended_at, |name| *name == c.name)
    });
    if let Some(preferred) = preferred {
        let merit = match [&preferred.name, &candidate.name].map(|name| preference(view, name)) {
            [(fewer, ..), (more, ..)] if fewer < more => "which has the logical replication slots",
            [(_, false, _), (_, true, _)] => "which is at the preferred site",
            _ => "whose failover_priority is higher",
        };
        return wait(format!(
            "{} stopped ({why}); waiting for the final WAL position of {}, {merit}",
            received.report.member(),
            preferred.name
        ));
    }
    let reason = format!(
        "{} stopped ({why}) with WAL up to {}; {} has received WAL up to {}",
        received.report.member(),
        end.lsn,
        candidate.name,
        candidate.last_lsn
    );
    promote(view, &candidate, reason)
}

/// A cluster that has kept a `ttl` in Patroni's range is not designed for frequent failovers: its clients may take many seconds to find
/// a new primary. So, as in Patroni, a crashed server is restarted in place, unless that takes more than a tenth of the `ttl` longer.
fn stays_after_crash(view: &View<'_>, holder: &ReceivedReport, candidate: &Candidate) -> bool {
    let has_crashed = holder
        .report
        .postgres
        .as_ref()
        .is_some_and(|postgres| postgres.state == PostgresState::Crashed);
    let promotion_ms = view.fresh(&candidate.name).map_or(0, redo::promotion_ms);
    prefers_restart(view)
        && has_crashed
        && redo::restart_ms(view)
            .is_some_and(|restart_ms| restart_ms <= promotion_ms + view.settings.ttl_ms / 10)
}

/// See [`stays_after_crash`].
pub(super) fn prefers_restart(view: &View<'_>) -> bool {
    view.settings.ttl_ms >= PATRONI_LEAST_TTL_MS && view.settings.primary_start_timeout_s > 0
}

fn restart_in_place(view: &View<'_>) -> Option<Verdict> {
    let (received, end, why) = view.ended()?;
    if !view.state.is_confirmed() {
        return None;
    }
    let name = received.report.member().clone();
    view.fresh(&name)?;
    if let Some(obstacle) = &received.report.unpromotable {
        // The node reports when it can start again. Until then no restart is proposed, or a broken setting would fill
        // the log; the next rules may promote a standby. One that has every acknowledged commit may be far behind.
        let has_no_successor = candidates(view).is_empty() && fence::fence(view).is_none();
        return has_no_successor.then(|| {
            let others = withheld(view).unwrap_or_else(|| "no other member can be promoted".to_owned());
            Verdict::Wait(format!("{name} stopped ({why}); {obstacle}; {others}"))
        });
    }
    if awaits_final_positions(view, received.ended_at.unwrap_or(received.at), |other| {
        *other != name
    }) {
        return wait(format!(
            "{name} stopped ({why}); waiting for the final WAL positions of the standbys"
        ));
    }
    // WAL that no standby has was never acknowledged, so the rule `fence` may elect one that is ready sooner.
    if fence::is_sooner(view) {
        return None;
    }
    let held = end.map_or("an unknown position".to_owned(), |WalEnd { lsn, .. }| {
        lsn.to_string()
    });
    let has_all = |c: &Candidate| end.is_some_and(|end| c.last_lsn >= end.lsn);
    let others = match candidates(view).into_iter().find(has_all) {
        Some(complete) if stays_after_crash(view, received, &complete) => {
            "with a ttl of 20 s or more, a crashed primary is restarted in place"
        }
        Some(_) => {
            "restarting it is faster than promoting a standby, which would first have to replay much WAL"
        }
        None => "no standby has received all WAL",
    };
    let reason = format!("{name} stopped ({why}) with WAL up to {held}; {others}");
    propose(
        Act::Restart {
            member: name,
            epoch: view.state.epoch.next(),
        },
        reason,
    )
}

/// Whether one of these standbys may still receive WAL: its position is final only once its stream has ended.
fn awaits_final_positions(view: &View<'_>, ended_at: Moment, of: impl Fn(&MemberName) -> bool) -> bool {
    if view.now >= ended_at.plus(view.with_distance(FINAL_POSITION_WAIT_MS)) {
        return false;
    }
    view.state
        .members
        .keys()
        .filter(|name| of(name))
        .filter_map(|name| view.fresh(name))
        .any(|received| {
            received.report.postgres.as_ref().is_some_and(|postgres| {
                let is_final = received.at >= ended_at && !postgres.is_streaming();
                postgres.is_standby() && !is_final
            })
        })
}

/// Requires the holder's report that its epoch has ended; its WAL may be longer than any standby's.
fn best_standby(view: &View<'_>) -> Option<Verdict> {
    // Where commits wait for standbys none may be lost; the rule `fence` decides.
    if view.state.sync.is_on() {
        return None;
    }
    let (received, end, why) = view.ended()?;
    let name = received.report.member();
    let best = candidates(view).into_iter().next()?;
    let timeout_ms = view.settings.primary_start_timeout_s * 1_000;
    // A member whose promotion never completed returns as a standby, and so does the WAL that only it has.
    let has_more = end.is_some_and(|end| end.lsn > best.last_lsn) && view.fresh(name).is_some();
    if !view.state.is_confirmed() && has_more && received.report.unpromotable.is_none() {
        let since = view.lead_since.max(received.ended_at.unwrap_or(received.at));
        if view.now.since(since) < timeout_ms {
            return wait(format!(
                "{name} was not promoted ({why}) and is starting as a standby; waiting for it, because it has more WAL than {}",
                best.name
            ));
        }
    }
    if view.state.is_confirmed() && received.report.unpromotable.is_none() {
        let waited = view.now.since(view.lead_since.max(received.at));
        if waited < timeout_ms {
            return wait(format!(
                "{name} stopped ({why}) and is unreachable; waiting for it, because {} may lack its latest WAL",
                best.name
            ));
        }
    }
    if view.state.is_confirmed()
        && awaits_final_positions(view, received.ended_at.unwrap_or(received.at), |other| {
            other != name
        })
    {
        return wait(format!(
            "{name} stopped ({why}); waiting for the final WAL positions of the standbys"
        ));
    }
    if best.name == *name && !has_more {
        let reason = format!("{name} was elected before, and can be promoted now that it runs as a standby");
        return promote(view, &best, reason);
    }
    let missing = end.map_or("an unknown number of".to_owned(), |end| {
        best.last_lsn.behind(end.lsn).to_string()
    });
    promote(
        view,
        &best,
        format!("{name} stopped ({why}) and has not recovered; {missing} bytes of WAL are lost"),
    )
}

pub(super) fn healthy_epoch(view: &View<'_>) -> Option<Epoch> {
    let received = view.holding()?;
    let (_, epoch) = view.state.primacy.held()?;
    (view.state.is_confirmed() && view.leads(&received.report, epoch)).then_some(epoch)
}

/// A holder that asks for a lease and never receives the answer would ask indefinitely: only a running primary is fenced when its
/// lease ends. A promotion on a busy machine takes time, hence the delay.
fn await_promotion(view: &View<'_>) -> Option<Verdict> {
    let received = view.holding()?;
    let (name, epoch) = view.state.primacy.held()?;
    let postgres = received.report.postgres.as_ref()?;
    let is_late = postgres.role != Role::Primary
        && !matches!(postgres.state, PostgresState::Starting | PostgresState::Stopping)
        && !view.state.primacy.is_standby()
        // It has begun its epoch, and is stopped for an upgrade or a restore.
        && !view.state.is_cutting_over();
    let waits = received.report.awaits_lease || is_late;
    let long = view.now.since(view.held_since.max(view.lead_since)) >= PROMOTION_WAIT_MS;
    if !waits || !long || view.state.system_id.is_none() || fence::unavailable_holder(view).is_some() {
        return None;
    }
    wait(format!(
        "{name} was elected (epoch {epoch}) but has not started as primary yet"
    ))
}

fn healthy(view: &View<'_>) -> Option<Verdict> {
    let received = view.holding()?;
    if fence::unavailable_holder(view).is_some() {
        return None;
    }
    let name = received.report.member();
    wait(match impaired::why_kept(view) {
        Some(why) => format!("primary {name} is impaired: {why}"),
        None => format!("{name} is renewing its lease"),
    })
}

/// No timeout ends this wait, and another voter may reach the primary: if the wait lasts, leadership is transferred. Operators'
/// requests that wait for a lease (`View::leases_expire_at`) come first, because a change of leader restarts that wait.
fn deadline_unknown(view: &View<'_>) -> Option<Verdict> {
    let (name, _) = view.state.primacy.held()?;
    let is_unbounded = view.ended().is_none() && view.state.pause.is_unbounded();
    if !is_unbounded || view.now < view.leases_expire_at() {
        return None;
    }
    wait(no_deadline(name))
}

fn no_deadline(name: &MemberName) -> String {
    format!(
        "primary {name} is unreachable and has not confirmed the end of the pause, so it may still accept writes; waiting for it"
    )
}

fn lease_running(view: &View<'_>) -> Option<Verdict> {
    let (name, epoch) = view.state.primacy.held()?;
    if view.ended().is_some() {
        return None;
    }
    let over = view.failover_at();
    if view.now >= over {
        return None;
    }
    if view.state.pause.is_unbounded() {
        return wait(no_deadline(name));
    }
    let left = over.since(view.now);
    wait(format!(
        "primary {name} {}; its lease (epoch {epoch}) may be valid for another {left} ms",
        view.why_lost()
    ))
}

/// A standby that has not streamed since its own start may have been down for days. The primary's position is known if this leader
/// granted its last lease.
fn await_former(view: &View<'_>) -> Option<Verdict> {
    if view.state.sync.is_on() {
        return None;
    }
    let (name, epoch) = view.state.primacy.held()?;
    let served = view
        .reports
        .get(name)
        .is_some_and(|received| view.leads(&received.report, epoch));
    if view.last_grant.is_some() && served {
        return None;
    }
    if view.ended().is_some() {
        return None;
    }
    // A member that has the WAL with which an unconfirmed promotion began is as current as the member that was elected.
    let min_wal = view.state.min_wal;
    let is_current = |c: &Candidate| c.has_streamed || min_wal.is_some_and(|min| c.last_lsn >= min.lsn);
    if candidates(view).iter().any(is_current) {
        return None;
    }
    // No timeout ends the wait for inherited WAL.
    let lacks = |name| named(view, name).is_ok_and(|c| check_inherited(view, &c).is_err());
    if candidates(view).is_empty() && view.state.members.keys().any(lacks) {
        return None;
    }
    let until = view
        .lead_since
        .plus(view.settings.primary_start_timeout_s * 1_000);
    if view.now >= until {
        return None;
    }
    wait(format!(
        "waiting for primary {name}: it is unreachable, and no standby has streamed from it since the standby started"
    ))
}

/// A member that reports but never receives the leader's responses would be elected again after every lease, and no other would
/// be. Under another leader it is elected once more and may then learn of it.
fn unaware(view: &View<'_>) -> Option<Verdict> {
    let (name, best) = silent_and_best(view)?;
    let elected_here = !view.state.is_confirmed() && view.held_since > view.lead_since;
    if best.name != *name || !elected_here {
        return None;
    }
    wait(format!(
        "{name} was elected primary but has not learned of its election"
    ))
}

/// In asynchronous mode, the silent holder and the best candidate.
fn silent_and_best<'a>(view: &View<'a>) -> Option<(&'a MemberName, Candidate)> {
    if view.state.sync.is_on() {
        return None;
    }
    let (name, _) = view.state.primacy.held()?;
    if view.ended().is_some() {
        return None;
    }
    Some((name, candidates(view).into_iter().next()?))
}

fn lease_over(view: &View<'_>) -> Option<Verdict> {
    let (name, best) = silent_and_best(view)?;
    let (_, epoch) = view.state.primacy.held()?;
    let reason = format!(
        "primary {name} {} and its lease (epoch {epoch}) has expired; {} has WAL up to {}",
        view.why_lost(),
        best.name,
        best.last_lsn
    );
    promote(view, &best, reason)
}

#[cfg(test)]
#[path = "rules_test.rs"]
mod tests;
