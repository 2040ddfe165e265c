//! Schedules the maintenance of replication slots on the local server, the members' and the permanent ones: at once if other slots
//! are needed, periodically while there are slots to advance, to drop or to repair.

use super::failsafe::FailsafePromise;
use super::observation::Observation;
use super::operation::{DesiredConfig, Operation};
use crate::backoff::Backoff;
use crate::cluster::{
    Endpoint, Epoch, Lsn, MemberName, Moment, PermanentSlot, Report, Settings, SlotPattern,
};
use crate::decide::slots::{LastHeard, Slots, is_promotable, reached, slots};
use crate::node::ledger::LedgerRecord;
use crate::postgres::slot_name;
use std::collections::{BTreeMap, BTreeSet};

/// Bounds of the interval of the maintenance while the same slots are needed, ms; within them it is `loop_wait`, as in Patroni.
const PACE_MS: (u64, u64) = (2_000, 10_000);

/// Shortest interval of the maintenance, ms. It applies when a standby has just begun to lack a logical slot, which a failover
/// would lose, and grows with the time for which that lasts.
const HURRY_MS: u64 = 250;

/// A standby's copies of logical slots stay complete through a restart that takes at most this long, ms. Meanwhile its slot on the
/// primary keeps their catalog rows.
const SHORT_RESTART_MS: u64 = 60_000;

/// The pause between two restarts for logical slots.
const RESTART_PAUSE: Backoff = Backoff::new(2_000, 600_000);

/// State of the slot maintenance.
#[derive(Debug, Default)]
pub(super) struct SlotKeeper {
    last_heard: LastHeard,
    /// The last maintenance requested.
    known: Option<SlotWork>,
    /// The members whose slots it was to keep, whether or not it has succeeded.
    members: Vec<MemberName>,
    /// The postmaster for which it was requested: another one may have other data.
    postmaster: Option<i32>,
    next: Moment,
    /// Since when the same logical slots are awaited.
    awaited_since: Moment,
    /// Standby: the permanent logical slots.
    logical: LogicalSlots,
    /// When it was last restarted for them, and the pause until the next time, ms.
    last_restart: (Moment, u64),
}

/// The result of the maintenance of permanent slots: a standby's copies of logical slots, where PostgreSQL does not synchronize
/// them by itself, and on any server what is left to do.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LogicalSlots {
    /// The primary has them, this standby has no copy that can be advanced.
    pub missing: Vec<String>,
    /// They can be used after a promotion.
    pub complete: Vec<String>,
    /// They were complete before a short restart, and still are if the data is the same.
    pub before_restart: Vec<String>,
    /// While there is no primary to ask: those that were complete when there was one.
    pub marked: Vec<String>,
    /// Slots that are permanent no longer and still exist: they are in use, or PostgreSQL drops them once the primary has none.
    pub lingering: Vec<String>,
    /// Slots that PostgreSQL has synchronized and does no longer. It neither advances nor drops them, so they would keep WAL forever.
    pub stranded: Vec<String>,
    /// Those that are not complete yet: the catalog rows of older transactions may be gone.
    pub since: BTreeMap<String, u32>,
    /// On a primary: logical slots that are invalidated or lost, or could not be created.
    pub unusable: Vec<String>,
    /// One message for each slot that could not be maintained or needs an operator.
    pub problems: Vec<String>,
}

/// One round of slot maintenance.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SlotWork {
    /// Members whose slots are kept or dropped.
    pub slots: Slots,
    /// Positions to which members' slots may advance that are not in use here.
    pub reached: Vec<(MemberName, Lsn)>,
    /// On a primary: removed members, whose streams end with their slots.
    pub taken_out: Vec<MemberName>,
    /// Permanent slots that belong on this server.
    pub permanent: BTreeMap<String, PermanentSlot>,
    /// Slots that are permanent no longer, or not here.
    pub dismissed: Vec<String>,
    /// On a primary: whether the database may record logical slots of another cluster, which must find them lost when it is promoted again.
    pub has_inherited_slots: bool,
    /// Logical slots of which a standby has no usable copy yet: on a primary those of every standby, else its own.
    pub awaited: BTreeSet<(MemberName, String)>,
    /// On a primary: whether logical consumers are meant to wait for synchronous standbys.
    pub is_synchronous: bool,
    /// On a standby: the primary, whose slots show where the permanent ones should stand.
    pub primary: Option<Endpoint>,
    /// On a standby: the primary's slot for it, or for the member that it streams from.
    pub feeder: String,
    /// On a standby: slots that are never dropped.
    pub ignored: Vec<SlotPattern>,
    /// On a standby: what is known of its logical slots.
    pub logical: LogicalSlots,
    /// On a standby that was primary: where the next primary's timeline forked off.
    pub primary_until: Option<Lsn>,
    /// On a standby: whether PostgreSQL can synchronize slots here.
    pub may_synchronize: bool,
}

impl SlotKeeper {
    /// Forgets the state of the server's slots.
    pub(super) fn forget(&mut self) {
        self.known = None;
    }

    /// Records which members are reachable, and which postmaster runs.
    pub(super) fn update(&mut self, observed: &Observation) {
        let ages = observed
            .answer
            .digest
            .iter()
            .map(|aged| (aged.report.member(), aged.age_ms));
        self.last_heard
            .look(&observed.state, ages, observed.answer.at, observed.now);
        if self.postmaster != observed.guard.postmaster {
            self.postmaster = observed.guard.postmaster;
            let old = std::mem::take(&mut self.logical);
            if observed.now.since(self.next) <= SHORT_RESTART_MS {
                self.logical.before_restart = [old.complete, old.before_restart].concat();
            }
            self.forget();
        }
    }

    /// The members whose slots belong on this node.
    pub(super) fn needed(&self, observed: &Observation, is_primary: bool) -> Slots {
        let me = &observed.config.name;
        let now = observed.now;
        let mut slots = slots(
            me,
            is_primary,
            &observed.state,
            &observed.settings,
            &self.last_heard,
            now,
        );
        slots.drop.retain(|name| may_drop(&observed.settings, name));
        slots
    }

    /// The maintenance that is due on a serving primary. `settled`: its first checkpoint is written; permanent slots, which an
    /// operator's mistake can make fail, do not delay that.
    pub(super) fn due_on_primary(
        &self,
        observed: &Observation,
        ledger: &LedgerRecord,
        settled: bool,
    ) -> Option<SlotWork> {
        let slots = self.needed(observed, true);
        let gone =
            |name: &&MemberName| observed.state.member(name).is_none() && may_drop(&observed.settings, name);
        let taken_out = observed.state.removed.keys().filter(gone).cloned().collect();
        let senders = observed.probe().map(|probe| &probe.walsenders);
        let streams = |name: &MemberName| {
            senders.is_some_and(|all| all.iter().any(|sender| sender.application_name == name.as_str()))
        };
        let is_restless = !slots.drop.is_empty() || !slots.keep.iter().all(streams);
        let permanent = if settled {
            permanent(observed, true)
        } else {
            BTreeMap::new()
        };
        let dismissed = if settled {
            dismissed(observed, ledger, &permanent, &slots)
        } else {
            Vec::new()
        };
        let reports = observed.answer.digest.iter().map(|aged| &aged.report);
        let awaited = reports
            .filter(|report| settled && streams(report.member()))
            .flat_map(|report| {
                let lacking = report.lacking_slots.iter();
                lacking.map(|slot| (report.member().clone(), slot.clone()))
            });
        let work = SlotWork {
            reached: positions(observed, &slots),
            awaited: awaited.collect(),
            is_synchronous: observed.state.sync.is_on(),
            has_inherited_slots: observed.state.handover.generation > 0,
            dismissed,
            taken_out,
            permanent,
            slots,
            ..SlotWork::default()
        };
        let has_problems = !self.problems().is_empty() || !self.unusable().is_empty();
        let has_permanent = !work.permanent.is_empty() || has_problems;
        self.is_due(&work, is_restless || has_permanent, observed)
            .then_some(work)
    }

    /// The maintenance that is due on a standby.
    pub(super) fn due_on_standby(
        &self,
        observed: &Observation,
        ledger: &LedgerRecord,
        failsafe: &FailsafePromise,
    ) -> Option<SlotWork> {
        let slots = self.needed(observed, false);
        let permanent = permanent(observed, false);
        let source = observed.cascade_source().unwrap_or(&observed.config.name);
        let kept = observed.agreed_primary();
        let kept = kept
            .filter(|(epoch, _)| failsafe.is_for(*epoch, observed.now))
            .map(|(_, at)| at);
        let lacking = self.lacking(observed).into_iter();
        let work = SlotWork {
            reached: positions(observed, &slots),
            dismissed: dismissed(observed, ledger, &permanent, &slots),
            taken_out: Vec::new(),
            is_synchronous: false,
            has_inherited_slots: false,
            awaited: lacking.map(|slot| (observed.config.name.clone(), slot)).collect(),
            primary: observed.primary_endpoint(false).or(kept),
            feeder: slot_name(source.as_str()),
            // In a pause nothing is dropped.
            ignored: if observed.state.pause.is_on() {
                vec![SlotPattern::default()]
            } else {
                observed.settings.ignored_slots.clone()
            },
            logical: self.logical.clone(),
            primary_until: primary_until(observed, ledger),
            may_synchronize: is_direct(observed),
            permanent,
            slots,
        };
        let moved = self
            .known
            .as_ref()
            .is_some_and(|known| known.reached != work.reached);
        let busy = !work.slots.drop.is_empty() || !work.dismissed.is_empty();
        let is_restless = moved || busy || !self.logical.problems.is_empty() || !work.permanent.is_empty();
        self.is_due(&work, is_restless, observed).then_some(work)
    }

    /// At once if other slots are needed, else periodically.
    fn is_due(&self, work: &SlotWork, is_restless: bool, observed: &Observation) -> bool {
        let same = |known: &SlotWork| {
            known.slots == work.slots
                && known.taken_out == work.taken_out
                && known.permanent == work.permanent
                && known.dismissed == work.dismissed
                && known.may_synchronize == work.may_synchronize
                && work.awaited.is_subset(&known.awaited)
        };
        let is_restless = is_restless || !work.awaited.is_empty();
        !self.known.as_ref().is_some_and(same) || is_restless && observed.now >= self.next
    }

    /// Records that this maintenance begins.
    pub(super) fn begun(&mut self, work: &SlotWork, observed: &Observation) {
        let (least, most) = PACE_MS;
        let pace_ms = observed
            .settings
            .loop_wait_s
            .saturating_mul(1_000)
            .clamp(least, most);
        let is_known = |known: &SlotWork| work.awaited.is_subset(&known.awaited);
        if !self.known.as_ref().is_some_and(is_known) {
            self.awaited_since = observed.now;
        }
        let pause_ms = if work.awaited.is_empty() {
            pace_ms
        } else {
            (observed.now.since(self.awaited_since) / 4).clamp(HURRY_MS, pace_ms)
        };
        self.next = observed.now.plus(pause_ms);
        self.known = Some(work.clone());
        self.members.clone_from(&work.slots.keep);
    }

    /// Whether a member needs a slot that was not asked for yet. It must not wait because a permanent slot has failed.
    pub(super) fn has_newcomer(&self, work: &SlotWork) -> bool {
        work.slots.keep.iter().any(|name| !self.members.contains(name))
    }

    /// Records the result of a maintenance; returns the problems that are new.
    pub(super) fn found(&mut self, logical: LogicalSlots) -> Vec<String> {
        let before = std::mem::replace(&mut self.logical, logical).problems;
        let new = self.problems().iter().filter(|problem| !before.contains(problem));
        new.cloned().collect()
    }

    /// The problems that the last maintenance found.
    pub(super) fn problems(&self) -> &[String] {
        &self.logical.problems
    }

    /// The logical slots that this primary is known not to have in a usable state.
    pub(super) fn unusable(&self) -> &[String] {
        &self.logical.unusable
    }

    /// Slots that cannot be dropped yet.
    pub(super) fn lingering(&self) -> &[String] {
        &self.logical.lingering
    }

    /// The restart that this standby needs to get logical slots, or to get rid of them.
    pub(super) fn restart(&self, observed: &Observation, wanted: DesiredConfig) -> Option<Operation> {
        let LogicalSlots {
            missing, stranded, ..
        } = self.logical.clone();
        let (at, pause_ms) = self.last_restart;
        if missing.is_empty() && stranded.is_empty()
            || observed.state.pause.is_on()
            || observed.now.since(at) < pause_ms
        {
            return None;
        }
        let missing = if missing.is_empty() {
            None
        } else {
            Some((missing, observed.primary_endpoint(true)?))
        };
        Some(Operation::CopySlots {
            wanted: Box::new(wanted),
            missing,
            stranded,
        })
    }

    /// Records that this restart begins. Copies that are lost again and again must not keep the standby down: the pause doubles.
    pub(super) fn restarts(&mut self, now: Moment) {
        let (at, pause_ms) = self.last_restart;
        let is_recent = now.since(at) <= 2 * RESTART_PAUSE.max_ms;
        let previous_ms = if is_recent { pause_ms } else { 0 };
        self.last_restart = (now, RESTART_PAUSE.next_ms(previous_ms));
    }

    /// Whether a logical slot would serve its subscriber after a promotion. The last maintenance may be seconds old, so the
    /// probe must confirm that the copy still exists, and matches the primary's slot.
    fn is_usable(&self, observed: &Observation, name: &String) -> bool {
        let was_complete = self.logical.complete.contains(name) || self.logical.marked.contains(name);
        let Some(probe) = observed.probe() else {
            return was_complete;
        };
        let original = primary_report(observed).and_then(|report| report.logical_slots.get(name));
        probe.logical_slots.get(name).is_some_and(|copy| {
            let matches = original.is_none_or(|original| *original == copy.definition);
            copy.is_durable && matches && (copy.is_synced || was_complete)
        })
    }

    /// Logical slots that would be lost if this standby were promoted now.
    pub(super) fn lacking(&self, observed: &Observation) -> BTreeSet<String> {
        let Some(probe) = observed
            .probe()
            .filter(|probe| probe.in_recovery && may_lead(observed))
        else {
            return BTreeSet::new();
        };
        let logical = observed
            .settings
            .slots
            .iter()
            .filter(|(_, slot)| **slot != PermanentSlot::Physical);
        let known = logical.map(|(name, _)| name).chain(probe.synced_slots());
        let primary = primary_report(observed);
        let is_lost = |name| primary.is_some_and(|report| report.unusable_slots.contains(name));
        known
            .filter(|name| !self.is_usable(observed, name) && !is_lost(*name))
            .cloned()
            .collect()
    }

    /// Permanent logical slots of this standby that would not be complete after its promotion.
    pub(super) fn incomplete(&self, observed: &Observation) -> Vec<String> {
        let permanent = permanent(observed, false).into_iter();
        let logical = permanent.filter(|(_, slot)| *slot != PermanentSlot::Physical);
        let mut names: Vec<String> = logical.map(|(name, _)| name).collect();
        // PostgreSQL's own copy is kept even if its last change has not arrived.
        let copies = observed.probe().map(|probe| &probe.logical_slots);
        let is_synced = |name: &String| {
            copies
                .and_then(|all| all.get(name))
                .is_some_and(|copy| copy.is_synced && copy.is_durable)
        };
        names.retain(|name| !self.is_usable(observed, name) && !is_synced(name));
        names
    }
}

/// The newest report of the present or last primary.
fn primary_report(observed: &Observation) -> Option<&Report> {
    let (primary, _) = observed.state.primacy.last()?;
    let mut reports = observed.answer.digest.iter().map(|aged| &aged.report);
    reports.find(|report| report.member() == primary)
}

/// On a primary, the definition of each logical slot that can outlast a switchover.
pub(super) fn definitions(observed: &Observation) -> BTreeMap<String, String> {
    let primary = observed.probe().filter(|probe| !probe.in_recovery);
    let slots = primary.into_iter().flat_map(|probe| &probe.logical_slots);
    let durable = slots.filter(|(_, slot)| slot.is_durable);
    durable
        .map(|(name, slot)| (name.clone(), slot.definition.clone()))
        .collect()
}

/// Whether this node may become a primary that subscribers use.
fn may_lead(observed: &Observation) -> bool {
    observed
        .state
        .member(&observed.config.name)
        .is_some_and(is_promotable)
        && !observed.state.primacy.is_standby()
}

/// Whether this node always streams from a primary. The tag counts, not the present source: a change between PostgreSQL's copies of
/// slots and ours costs a restart.
fn is_direct(observed: &Observation) -> bool {
    let tags = &observed.config.tags;
    tags.replicatefrom.is_none() && !tags.nostream && !observed.state.primacy.is_standby()
}

/// Whether PostgreSQL synchronizes logical slots here; `None` leaves that to the operator. It can do so only from a primary, and continues
/// while it has copies, because nothing else advances or drops them.
pub(super) fn synchronization(observed: &Observation) -> Option<bool> {
    if !is_direct(observed) {
        return Some(false);
    }
    let has_copies = observed
        .probe()
        .is_some_and(|probe| probe.synced_slots().next().is_some());
    (has_copies || observed.settings.has_logical_slots() && may_lead(observed)).then_some(true)
}

/// Where this node's last time as primary ended; `None` if it never was one.
fn primary_until(observed: &Observation, ledger: &LedgerRecord) -> Option<Lsn> {
    let mut later = observed
        .state
        .timelines
        .iter()
        .filter(|promotion| promotion.epoch > ledger.used);
    (ledger.used > Epoch(0))
        .then(|| later.next())
        .flatten()
        .map(|next| next.switch)
}

/// The permanent slots that belong on this server: on a standby only where it may be promoted, and not the one that it uses itself.
fn permanent(observed: &Observation, is_primary: bool) -> BTreeMap<String, PermanentSlot> {
    let me = &observed.config.name;
    // No consumer uses the slots of a standby cluster, and nothing would ever advance them.
    if observed.state.primacy.is_standby() || !is_primary && !may_lead(observed) {
        return BTreeMap::new();
    }
    let own = slot_name(me.as_str());
    // What follows by the archive alone, directly or not, tells the primary of no catalog rows that it needs.
    let source = observed
        .cascade_source()
        .and_then(|source| observed.state.member(source));
    let is_apart = !is_primary && source.is_some_and(|source| source.info.tags.nostream);
    let mut slots = observed.settings.slots.clone();
    slots.retain(|name, slot| *name != own && !(is_apart && *slot != PermanentSlot::Physical));
    slots
}

/// Slots that were permanent here and are no longer. Those of members are dropped as such.
fn dismissed(
    observed: &Observation,
    ledger: &LedgerRecord,
    permanent: &BTreeMap<String, PermanentSlot>,
    members: &Slots,
) -> Vec<String> {
    if observed.state.pause.is_on() {
        return Vec::new();
    }
    let kept: BTreeSet<String> = members.keep.iter().map(|name| slot_name(name.as_str())).collect();
    let is_over = |name: &&String| {
        !permanent.contains_key(*name) && !kept.contains(*name) && !observed.settings.ignores_slot(name)
    };
    ledger.slots.iter().filter(is_over).cloned().collect()
}

fn positions(observed: &Observation, slots: &Slots) -> Vec<(MemberName, Lsn)> {
    let timeline = observed.probe().and_then(|probe| probe.timeline);
    reached(
        &slots.keep,
        timeline,
        observed.answer.digest.iter().map(|aged| &aged.report),
    )
}

/// Whether a member's slot may be dropped. Another program may use the name of a member that is gone, and `ignore_slots` says so;
/// or it is a permanent one.
fn may_drop(settings: &Settings, member: &MemberName) -> bool {
    let slot = slot_name(member.as_str());
    !settings.ignores_slot(&slot) && !settings.slots.contains_key(&slot)
}
