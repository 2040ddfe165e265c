//! Schedules the maintenance of replication slots on the local server, the members' and all others: at once if other slots
//! are needed, periodically while there are slots to advance, to drop or to repair.

use super::failsafe::FailsafePromise;
use super::fork_proof::{Consumers, ForkProof, sufficient_slots};
use super::observation::Observation;
use super::operation::{DesiredConfig, Operation};
use super::slot_copies::SlotOwners;
use crate::backoff::Backoff;
use crate::cluster::{
    Endpoint, Epoch, Lsn, MemberName, Moment, PermanentSlot, Quorum, Report, RestartPhase, RollingRestart,
    Settings, Timeline, Work, is_internal_slot,
};
use crate::decide::slots::{LastHeard, Slots, is_promotable, reached, slots};
use crate::decide::sync::may_acknowledge;
use crate::decide::view::streams;
use crate::node::ledger::LedgerRecord;
use crate::postgres::{Probe, ProbedSlot, SlotNote, slot_name};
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

/// How long a standby announces such a restart, ms, so that no other begins one meanwhile.
const ANNOUNCED_MS: u64 = 1_000;

/// The most slots in each list of a report. Further ones are copied all the same, by the periodic maintenance.
const REPORTED: usize = 256;

/// State of the slot maintenance.
#[derive(Debug, Default)]
pub(super) struct SlotKeeper {
    last_heard: LastHeard,
    consumers: Consumers,
    /// The last maintenance requested.
    known: Option<SlotWork>,
    /// The members whose slots it was to keep, whether or not it has succeeded.
    members: Vec<MemberName>,
    /// The postmaster for which it was requested: another one may have other data.
    postmaster: Option<i32>,
    next: Moment,
    /// Since when the same logical slots are awaited.
    awaited_since: Moment,
    /// The result of the last maintenance.
    logical: LogicalSlots,
    /// When it was last restarted for them, and the pause until the next time, ms.
    last_restart: (Moment, u64),
    /// Whether it needs such a restart now.
    awaits_restart: bool,
    /// Since when it does, and commits have not needed it.
    spare_since: Option<Moment>,
}

/// The settings that a standby needs for its copies of logical slots.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct CopySettings {
    /// Whether PostgreSQL 17 and newer synchronize them by themselves; `None` leaves that to the operator.
    pub synchronizes: Option<bool>,
    /// Whether the primary must keep their catalog rows.
    pub keeps_catalog_rows: bool,
    /// See [`LogicalSlots::wal_limit`].
    pub wal_limit: Option<u64>,
}

/// The logical slots whose files a standby copies while it is down.
#[derive(Clone, Debug)]
pub struct MissingSlots {
    /// Those that Matriarch advances afterward.
    pub names: Vec<String>,
    /// Those that PostgreSQL does.
    pub to_synchronize: Vec<String>,
    /// The server that has them.
    pub primary: Endpoint,
}

/// The result of the maintenance of the slots that are not members': a standby's copies of logical slots, where PostgreSQL does not
/// synchronize them by itself, and on any server what is left to do.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LogicalSlots {
    /// The primary has them, this standby has no copy that can be advanced.
    pub missing: Vec<String>,
    /// PostgreSQL is to synchronize them, and does not begin until their consumers advance.
    pub unsynchronized: Vec<String>,
    /// Standby: the unlisted slots that belong here.
    pub followed: Vec<String>,
    /// Standby: slots of the primary or of its own that need no copy.
    pub exempt: Vec<String>,
    /// Standby: the note of each copy.
    pub notes: BTreeMap<String, SlotNote>,
    /// Standby: the `max_slot_wal_keep_size` that invalidates a synchronized copy which retains too much WAL, bytes.
    pub wal_limit: Option<u64>,
    /// They can be decoded from after a promotion.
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
    /// What tells the slots apart.
    pub owners: SlotOwners,
    /// The slots that the primary reports, except those of members, with their definitions and identities.
    pub reported: BTreeMap<String, String>,
    /// Sets of members' slots, each of which suffices to hold a logical consumer back.
    pub quorums: Vec<BTreeSet<String>>,
    /// The agreed timeline.
    pub timeline: Option<Timeline>,
    /// Where it began.
    pub fork: Option<Lsn>,
    /// Whether the cluster is paused, so that nothing is dropped.
    pub is_paused: bool,
    /// On a standby: whether the primary may have slots that are not members'.
    pub asks_primary: bool,
    /// On a standby: whether this cluster has a primary of its own, and is not a standby cluster.
    pub is_in_primary_cluster: bool,
    /// On a standby: whether copies of physical slots belong here.
    pub copies_physical: bool,
    /// On a standby: whether those of logical slots do.
    pub copies_logical: bool,
    /// On a standby: whether its next start has `wal_level: logical`. It would fail with a logical slot otherwise.
    pub is_wal_logical: bool,
    /// On a standby: the slots that members need after its promotion.
    pub reserved: BTreeSet<String>,
    /// On a standby: the primary, whose slots show where the permanent ones should stand.
    pub primary: Option<Endpoint>,
    /// On a standby: the primary's slot for it, or for the member that it streams from.
    pub feeder: String,
    /// On a standby: what is known of its logical slots.
    pub logical: LogicalSlots,
    /// On a standby: whether PostgreSQL can synchronize slots here.
    pub may_synchronize: bool,
}

impl SlotKeeper {
    /// Forgets the state of the server's slots.
    pub(super) fn forget(&mut self) {
        self.known = None;
    }

    /// Records which members are reachable, which postmaster runs, and whether a restart is due. `may_copy`: none has just failed, and the
    /// policy permits one.
    pub(super) fn update(&mut self, observed: &Observation, may_copy: bool) {
        let ages = observed
            .answer
            .digest
            .iter()
            .map(|aged| (aged.report.member(), aged.age_ms));
        self.last_heard
            .look(&observed.state, ages, observed.answer.at, observed.now);
        if let Some(report) = primary_report(observed) {
            self.consumers.update(report);
        }
        if self.postmaster != observed.guard.postmaster {
            self.postmaster = observed.guard.postmaster;
            let old = std::mem::take(&mut self.logical);
            if observed.now.since(self.next) <= SHORT_RESTART_MS {
                self.logical.before_restart = [old.complete, old.before_restart].concat();
            }
            self.logical.exempt = old.exempt;
            self.forget();
        }
        let (at, pause_ms) = self.last_restart;
        // PostgreSQL gets its time, unless a rolling restart waits for it.
        let is_overdue = !self.logical.unsynchronized.is_empty() && rolling_restart(observed).is_some();
        let is_needed = !self.logical.missing.is_empty() || !self.logical.stranded.is_empty() || is_overdue;
        let is_allowed = !is_other_restart_due(observed);
        self.awaits_restart = is_needed && is_allowed && may_copy && observed.now.since(at) >= pause_ms;
        let is_spare = self.awaits_restart && self.is_spare(observed);
        self.spare_since = is_spare.then(|| self.spare_since.unwrap_or(observed.now));
    }

    /// What decides which copies of logical slots the promotion of this node keeps.
    pub(super) fn at_promotion(
        &self,
        observed: &Observation,
        ledger: &LedgerRecord,
    ) -> (SlotOwners, ForkProof) {
        let reports: Vec<&Report> = observed.answer.digest.iter().map(|aged| &aged.report).collect();
        let mut proof = ForkProof::of(&observed.state, &observed.config.name, &reports);
        let own = observed
            .probe()
            .and_then(|probe| probe.received.max(probe.replayed));
        let end = own.max(observed.state.min_wal.map(|min| min.lsn));
        proof.passed = self.consumers.beyond(proof.timeline, end.unwrap_or_default());
        (owners(observed, primary_until(observed, ledger)), proof)
    }

    /// Whether it needs a restart for logical slots now.
    pub(super) fn awaits_restart(&self) -> bool {
        self.awaits_restart
    }

    /// Whether commits can do without this standby. Where no other can take its place, an operator's entry in `slots` justifies the pause.
    fn is_spare(&self, observed: &Observation) -> bool {
        let me = &observed.config.name;
        let stays = |report: &&Report| {
            let goes_first = report.awaits_slot_restart && report.member() < me;
            streams(report, observed.state.epoch) && !goes_first
        };
        let staying: Vec<&MemberName> = observed.others().filter(stays).map(Report::member).collect();
        let is_listed = self
            .logical
            .missing
            .iter()
            .any(|name| observed.settings.slots.contains_key(name));
        let standbys = observed
            .state
            .members
            .values()
            .filter(|member| may_acknowledge(member))
            .count()
            .saturating_sub(1);
        let can_spare = |quorum: &Quorum| {
            let count = quorum.count as usize;
            let others = quorum.members.keys().filter(|name| staying.contains(name));
            !quorum.members.contains_key(me) || others.count() >= count || is_listed && standbys <= count
        };
        observed.state.sync.quorums.iter().all(can_spare)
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
            has_inherited_slots: observed.state.handover.generation > 0,
            dismissed,
            taken_out,
            permanent,
            slots,
            ..common_work(
                observed,
                ledger,
                if settled {
                    own_slots(observed)
                } else {
                    BTreeMap::new()
                },
            )
        };
        let has_problems = !self.problems().is_empty() || !self.unusable().is_empty();
        let has_permanent = !work.permanent.is_empty() || !work.reported.is_empty() || has_problems;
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
        let reported = reported(observed);
        let members = observed.state.members.values();
        let others =
            members.filter(|member| !member.is_witness() && member.info.name != observed.config.name);
        let work = SlotWork {
            reached: positions(observed, &slots),
            dismissed: dismissed(observed, ledger, &permanent, &slots),
            // Version 0.10.0 does not report physical slots.
            asks_primary: !reported.is_empty()
                || primary_report(observed).is_some_and(|it| it.physical_slots.is_none()),
            is_in_primary_cluster: observed.site_policy().keeps_slots,
            copies_physical: may_lead(observed),
            copies_logical: !is_apart(observed),
            is_wal_logical: observed
                .effective
                .parameters
                .get("wal_level")
                .is_some_and(|level| level == "logical"),
            reserved: others
                .map(|member| slot_name(member.info.name.as_str()))
                .collect(),
            awaited: lacking.map(|slot| (observed.config.name.clone(), slot)).collect(),
            primary: observed.primary_endpoint(false).or(kept),
            feeder: slot_name(source.as_str()),
            logical: self.logical.clone(),
            may_synchronize: is_direct(observed),
            permanent,
            slots,
            ..common_work(observed, ledger, reported)
        };
        let moved = self
            .known
            .as_ref()
            .is_some_and(|known| known.reached != work.reached);
        let busy = !work.slots.drop.is_empty() || !work.dismissed.is_empty();
        let has_copies =
            !work.permanent.is_empty() || !work.reported.is_empty() || !self.logical.followed.is_empty();
        let is_restless = moved || busy || !self.logical.problems.is_empty() || has_copies;
        self.is_due(&work, is_restless, observed).then_some(work)
    }

    /// At once if other slots are needed, else periodically.
    fn is_due(&self, work: &SlotWork, is_restless: bool, observed: &Observation) -> bool {
        let same = |known: &SlotWork| {
            known.slots == work.slots
                && known.taken_out == work.taken_out
                && known.permanent == work.permanent
                && known.dismissed == work.dismissed
                && known.reported == work.reported
                && (work.reported.is_empty()
                    || (known.quorums == work.quorums && known.owners == work.owners))
                && known.may_synchronize == work.may_synchronize
                && work.awaited.is_subset(&known.awaited)
        };
        let is_restless = is_restless || !work.awaited.is_empty();
        !self.known.as_ref().is_some_and(same) || (is_restless && observed.now >= self.next)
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
    pub(super) fn found(&mut self, mut logical: LogicalSlots) -> Vec<String> {
        logical.problems.truncate(REPORTED / 8);
        logical.unusable.truncate(REPORTED);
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
        if observed.now.since(self.spare_since?) < ANNOUNCED_MS {
            return None;
        }
        let missing = self.missing(observed);
        if missing.is_none() && self.logical.stranded.is_empty() {
            return None;
        }
        Some(Operation::CopySlots {
            wanted: Box::new(wanted),
            missing,
            stranded: self.logical.stranded.clone(),
        })
    }

    /// The slots that a restart of this standby brings along.
    pub(super) fn missing(&self, observed: &Observation) -> Option<MissingSlots> {
        if self.logical.missing.is_empty() && self.logical.unsynchronized.is_empty() {
            return None;
        }
        Some(MissingSlots {
            names: self.logical.missing.clone(),
            to_synchronize: self.logical.unsynchronized.clone(),
            primary: observed.primary_endpoint(true)?,
        })
    }

    /// Records that this restart begins. Copies that are lost again and again must not keep the standby down: the pause doubles.
    pub(super) fn restarts(&mut self, now: Moment) {
        let (at, pause_ms) = self.last_restart;
        let is_recent = now.since(at) <= 2 * RESTART_PAUSE.max_ms;
        let previous_ms = if is_recent { pause_ms } else { 0 };
        self.last_restart = (now, RESTART_PAUSE.next_ms(previous_ms));
        self.spare_since = None;
    }

    /// Whether a slot would serve its consumer after a switchover. The last maintenance may be seconds old, so the probe must confirm
    /// that the copy still exists, and matches the primary's slot.
    fn is_usable(&self, observed: &Observation, probe: &Probe, name: &String) -> bool {
        let original = primary_report(observed).and_then(|report| report.logical_slots.get(name));
        let Some(copy) = probe.logical_slots.get(name) else {
            return original.is_none() && probe.physical_slots.contains(name);
        };
        let timeline = observed.state.timeline().unwrap_or_default();
        let is_current = self
            .logical
            .notes
            .get(name)
            .is_some_and(|note| note.is_current(timeline));
        let was_complete = self.logical.complete.contains(name) || self.logical.marked.contains(name);
        let identity = primary_report(observed).and_then(|report| report.slot_identities.get(name));
        let matches = original.is_none_or(|original| *original == copy.definition)
            && identity.is_none_or(|identity| *identity == copy.identity());
        copy.is_durable && is_current && matches && (copy.is_synced || was_complete)
    }

    /// Slots that would be lost if this standby were promoted now.
    pub(super) fn lacking(&self, observed: &Observation) -> BTreeSet<String> {
        let Some(probe) = observed
            .probe()
            .filter(|probe| probe.in_recovery && may_lead(observed))
        else {
            return BTreeSet::new();
        };
        let listed = observed.settings.slots.iter();
        let logical = listed.filter(|(_, slot)| **slot != PermanentSlot::Physical);
        let reported = reported(observed);
        let unlisted = reported.keys().chain(&self.logical.followed);
        let unlisted = unlisted.filter(|name| !self.logical.exempt.contains(name));
        let primary = primary_report(observed);
        let is_lost = |name| primary.is_some_and(|report| report.unusable_slots.contains(name));
        let known = logical.map(|(name, _)| name).chain(unlisted);
        known
            .filter(|name| !self.is_usable(observed, probe, name) && !is_lost(*name))
            .take(REPORTED)
            .cloned()
            .collect()
    }

    /// Whether this standby has the copy of a logical slot whose consumer is not held back.
    pub(super) fn has_exposed(&self, observed: &Observation) -> bool {
        let standby = observed.probe().filter(|probe| probe.in_recovery);
        let mut logical = standby.into_iter().flat_map(|probe| probe.logical_slots.keys());
        logical.any(|name| self.logical.notes.get(name).is_some_and(|note| !note.is_held()))
    }

    /// The settings for the copies of logical slots. PostgreSQL can synchronize them only from a primary, and continues while it has
    /// copies, because nothing else advances or drops them.
    pub(super) fn settings(&self, observed: &Observation) -> CopySettings {
        let own = observed
            .probe()
            .into_iter()
            .flat_map(|probe| probe.logical_slots.keys());
        let theirs = primary_report(observed)
            .into_iter()
            .flat_map(|report| report.logical_slots.keys());
        let is_copied = |name: &String| !is_internal_slot(name) && !self.logical.exempt.contains(name);
        let is_standby = !observed.is_holder() && observed.site_policy().keeps_slots;
        let has_copies = is_standby && own.chain(theirs).any(is_copied);
        let has_synced = observed
            .probe()
            .is_some_and(|probe| probe.synced_slots().next().is_some());
        let wants_copies = (has_copies || observed.settings.has_logical_slots()) && may_lead(observed);
        CopySettings {
            synchronizes: if is_direct(observed) {
                (has_synced || wants_copies).then_some(true)
            } else {
                Some(false)
            },
            keeps_catalog_rows: has_copies,
            wal_limit: if is_standby { self.logical.wal_limit } else { None },
        }
    }
}

fn common_work(
    observed: &Observation,
    ledger: &LedgerRecord,
    reported: BTreeMap<String, String>,
) -> SlotWork {
    SlotWork {
        owners: owners(observed, primary_until(observed, ledger)),
        reported,
        quorums: sufficient_slots(&observed.state),
        timeline: observed.state.timeline(),
        fork: observed.state.timelines.last().map(|last| last.switch),
        is_paused: observed.state.pause.is_on(),
        ..SlotWork::default()
    }
}

fn owners(observed: &Observation, primary_until: Option<Lsn>) -> SlotOwners {
    let members = observed
        .state
        .members
        .values()
        .filter(|member| !member.is_witness());
    let members = members
        .map(|member| &member.info.name)
        .chain(observed.state.removed.keys());
    SlotOwners {
        listed: observed.settings.slots.keys().cloned().collect(),
        members: members.map(|name| slot_name(name.as_str())).collect(),
        ignored: observed.settings.ignored_slots.clone(),
        primary_until,
    }
}

/// Whether a switchover or an upgrade is under way, or a rolling restart has not finished with the standbys.
fn is_other_restart_due(observed: &Observation) -> bool {
    let is_busy = |restart: &RollingRestart| {
        restart.phase != RestartPhase::Wait || restart.remaining.iter().any(|name| *name != restart.primary)
    };
    let switchover = observed.state.switchover.as_ref();
    switchover.is_some_and(|it| it.under_way.is_some())
        || observed.state.upgrade().is_some()
        || rolling_restart(observed).is_some_and(is_busy)
}

fn rolling_restart(observed: &Observation) -> Option<&RollingRestart> {
    observed
        .state
        .running()
        .find_map(|procedure| match &procedure.work {
            Work::RollingRestart(restart) => Some(restart),
            _ => None,
        })
}

/// The slots in the primary's report. A physical one has no definition.
fn reported(observed: &Observation) -> BTreeMap<String, String> {
    primary_report(observed).map_or_else(BTreeMap::new, |report| {
        merged(
            report.logical_slots.clone(),
            &report.slot_identities,
            report.physical_slots.clone(),
        )
    })
}

/// The same for a primary itself.
fn own_slots(observed: &Observation) -> BTreeMap<String, String> {
    merged(
        definitions(observed),
        &identities(observed),
        physical_slots(observed),
    )
}

fn merged(
    mut logical: BTreeMap<String, String>,
    identities: &BTreeMap<String, u32>,
    physical: Option<Vec<String>>,
) -> BTreeMap<String, String> {
    logical.retain(|name, _| !is_internal_slot(name));
    for (name, definition) in &mut logical {
        *definition = format!("{definition} {}", identities.get(name).unwrap_or(&0));
    }
    logical.extend(physical.into_iter().flatten().map(|name| (name, String::new())));
    logical
}

/// On a primary, the physical slots that clients have created.
pub(super) fn physical_slots(observed: &Observation) -> Option<Vec<String>> {
    let probe = observed.probe().filter(|probe| !probe.in_recovery)?;
    let owners = owners(observed, None);
    let unlisted = probe
        .physical_slots
        .iter()
        .filter(|name| owners.is_unlisted_name(name));
    Some(unlisted.take(REPORTED).cloned().collect())
}

/// The newest report of the present or last primary.
fn primary_report(observed: &Observation) -> Option<&Report> {
    let (primary, _) = observed.state.primacy.last()?;
    let mut reports = observed.answer.digest.iter().map(|aged| &aged.report);
    reports.find(|report| report.member() == primary)
}

/// On a primary, the definition of each logical slot that can outlast a switchover.
pub(super) fn definitions(observed: &Observation) -> BTreeMap<String, String> {
    durable(observed, |slot| slot.definition.clone())
}

/// The identity of each of these.
pub(super) fn identities(observed: &Observation) -> BTreeMap<String, u32> {
    durable(observed, ProbedSlot::identity)
}

/// Up to where the consumer of each of these may have received changes.
pub(super) fn consumer_positions(observed: &Observation) -> BTreeMap<String, Lsn> {
    durable(observed, |slot| slot.sent.unwrap_or_default())
}

fn durable<T>(observed: &Observation, value: impl Fn(&ProbedSlot) -> T) -> BTreeMap<String, T> {
    let primary = observed.probe().filter(|probe| !probe.in_recovery);
    let slots = primary.into_iter().flat_map(|probe| &probe.logical_slots);
    let durable = slots.filter(|(name, slot)| slot.is_durable && !is_internal_slot(name));
    let values = durable.map(|(name, slot)| (name.clone(), value(slot)));
    values.take(REPORTED).collect()
}

/// Whether this node may become a primary that subscribers use.
fn may_lead(observed: &Observation) -> bool {
    observed
        .state
        .member(&observed.config.name)
        .is_some_and(is_promotable)
        && observed.site_policy().keeps_slots
}

/// Whether this node always streams from a primary. The tag counts, not the present source: a change between PostgreSQL's copies of
/// slots and ours costs a restart.
fn is_direct(observed: &Observation) -> bool {
    let tags = &observed.config.tags;
    tags.replicatefrom.is_none() && !tags.nostream && observed.site_policy().has_primary
}

/// Whether this standby follows one that follows by the archive alone, and so tells the primary of no catalog rows that it needs.
fn is_apart(observed: &Observation) -> bool {
    let source = observed
        .cascade_source()
        .and_then(|source| observed.state.member(source));
    source.is_some_and(|source| source.info.tags.nostream)
}

/// Where this node's last time as primary ended; `None` if it never was one.
fn primary_until(observed: &Observation, ledger: &LedgerRecord) -> Option<Lsn> {
    let mut later = observed
        .state
        .timelines
        .iter()
        .filter(|promotion| promotion.epoch > ledger.used);
    if ledger.used == Epoch(0) {
        return None;
    }
    later.next().map(|next| next.switch)
}

/// The permanent slots that belong on this server: on a standby only where it may be promoted, and not the one that it uses itself.
fn permanent(observed: &Observation, is_primary: bool) -> BTreeMap<String, PermanentSlot> {
    let me = &observed.config.name;
    if !observed.site_policy().keeps_slots || (!is_primary && !may_lead(observed)) {
        return BTreeMap::new();
    }
    let own = slot_name(me.as_str());
    let is_apart = !is_primary && is_apart(observed);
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
