//! What is done about a standby that neither streams nor replays.
//!
//! | after | if | remedy |
//! |---|---|---|
//! | 2 s | its source has removed the WAL, or may have | the archive |
//! | 2 s | its binaries were replaced, and the new ones can start | a restart |
//! | 3 s | its WAL is not part of the agreed history | a rewind: `Replay::update` has `decide::rejoin` compare it |
//! | 5 s | the WAL that it received is damaged, or part of an abandoned record | a restart |
//! | 5 s | the primary has removed the WAL, and there is no archive | a clone |
//! | 15 s | | the archive |
//! | 20 s | two restarts have fetched the same damaged record | a clone |
//! | 30 s | it waits for WAL, and nothing outside this server explains that | a restart |
//! | 30 s more | it needs WAL that is removed, or of an earlier timeline | a clone |
//! | 60 s | it is not consistent yet, and waits for a segment that the primary has removed | a clone |
//! | 3 starts | it has never streamed, and exits while it replays the archive | a clone |
//!
//! A standby uses its `restore_command` only while streaming cannot give it the WAL that it needs. Otherwise a hanging archive would keep
//! it from following a new primary, and from being promoted.

use super::directory::Unusable;
use super::{DataCopy, Relation};
use crate::cluster::{Lsn, MemberName, Monitoring, PostgresState, Report, Role, Timeline};
use crate::node::observation::Observation;
use crate::node::operation::{Operation, Stop};
use crate::node::outputs::Outputs;
use crate::node::situation::Situation;
use crate::node::upstream::Upstream;
use crate::postgres::{Probe, RestoreGate};

/// The times of the table above, ms.
const REMOVED_MS: u64 = 2_000;
pub(super) const DOUBT_MS: u64 = 3_000;
pub(super) const STUCK_MS: u64 = 5_000;
const ARCHIVE_MS: u64 = 15_000;
const STILL_DAMAGED_MS: u64 = 20_000;
pub(super) const UNEXPLAINED_MS: u64 = 30_000;
/// How often a restart fetches the same record from the same primary again.
const REFETCHES: u8 = 2;
/// How often a standby is started with data that must first replay the archive.
const MAX_STARTS: u32 = 3;

/// Why a standby would wait forever.
#[derive(Clone, Debug, thiserror::Error)]
pub(crate) enum Stranded {
    #[error(
        "it needs WAL from {needed} to become consistent, which neither {holder} nor the archive delivers"
    )]
    Inconsistent { needed: Lsn, holder: MemberName },
    #[error("the WAL after {0} is still damaged after it was fetched again")]
    StillDamaged(Lsn),
    #[error("it needs WAL from {has}, but the oldest WAL on {holder} is at {oldest}")]
    Removed {
        has: Lsn,
        holder: MemberName,
        oldest: Lsn,
    },
    #[error("neither the primary nor the archive delivers the WAL of timeline {timeline} after {has}")]
    EarlierTimeline { timeline: Timeline, has: Lsn },
}

/// The archive.
impl DataCopy {
    /// Applies the remedies that are no operations.
    pub(super) fn escalate(&mut self, situation: &Situation<'_>, out: &mut Outputs) {
        self.give_up_stranded(situation, out);
        let is_due = self.is_archive_due(situation.observed);
        self.replay.choose_source(is_due, situation.observed);
    }

    fn is_archive_due(&self, observed: &Observation) -> bool {
        // A standby that accepts no connections yet has begun its recovery at the redo position.
        let has = match observed.probe() {
            Some(probe) => probe.received.max(probe.replayed),
            None => self.facts().redo,
        };
        let is_removed = observed
            .primary_oldest()
            .is_some_and(|(_, oldest)| has < Some(oldest));
        // The primary's oldest WAL says nothing about a standby that is the source.
        let may_be_removed =
            is_removed || observed.cascade_source().is_some() || !observed.site_policy().has_primary;
        if may_be_removed && self.standstill.ms(observed.now) >= REMOVED_MS {
            return true;
        }
        self.standstill.served_ms(observed.now) >= ARCHIVE_MS
    }

    /// What the local server may fetch from the archive now.
    pub(crate) fn restore_gate(&self, observed: &Observation) -> RestoreGate {
        let is_new = self.replacement.copies() > 0;
        let is_needed = self.replay.needs_archive()
            || observed.follows_archive()
            || (is_new && observed.restores_alone())
            || matches!(self.relation, Relation::CatchingUp { .. });
        // With the other cluster's history file, a demoted primary would skip its own WAL after the fork, but keep the pages.
        let replayed = observed.probe().and_then(|probe| probe.replayed);
        let replays_own = !self.replacement.rebuilds()
            && !is_new
            && replayed < observed.state.inherited_wal.map(|end| end.lsn);
        match observed.state.timeline() {
            _ if !is_needed || observed.state.primacy.fencing().is_some() => RestoreGate::Closed,
            Some(timeline) if observed.is_standby_leader() && replays_own => RestoreGate::UpTo(timeline),
            _ if observed.is_standby_leader() => RestoreGate::Open,
            _ if observed.is_holder() => RestoreGate::Closed,
            timeline => timeline.map_or(RestoreGate::Open, RestoreGate::UpTo),
        }
    }
}

/// Restarts.
impl DataCopy {
    /// The stop of a standby that a new start may help.
    pub(crate) fn remedial_stop(&self, situation: &Situation<'_>) -> Option<Operation> {
        let why = self
            .why_to_fetch_again(situation)
            .or_else(|| self.why_to_restart_once(situation))?;
        Some(Operation::Stop(Stop::Standby { why: Some(why) }))
    }

    /// Why a standby cannot replay what it has received. PostgreSQL fetches such WAL again only after a restart.
    fn why_to_fetch_again(&self, situation: &Situation<'_>) -> Option<String> {
        if situation.wal_status().is_some()
            || !situation.policy.may_intervene
            || self.is_still_damaged(situation)
        {
            return None;
        }
        let replayed = situation.observed.probe()?.replayed?;
        if self.cannot_replay(situation) {
            return Some(format!(
                "the WAL that it received after {replayed} is damaged and will be fetched again"
            ));
        }
        self.awaits_abandoned_record(situation).then(|| {
            format!(
                "it waits for the rest of the WAL record at {replayed}, which the primary's timeline lacks"
            )
        })
    }

    fn why_to_restart_once(&self, situation: &Situation<'_>) -> Option<String> {
        let probe = self.stalled_probe(situation)?;
        (!self.standstill.was_restarted() && self.is_unexplained(situation, probe)).then(|| {
            format!(
                "it has not streamed for {} s, although the primary accepts its replication connections",
                UNEXPLAINED_MS / 1_000
            )
        })
    }

    /// Whether to restart a standby that does not stream after its binaries were replaced: a new WAL receiver loads a library that may not
    /// fit the running server. It waits for a member that is restarting, and for one with a lower name that is about to.
    pub(crate) fn needs_new_binaries(&self, situation: &Situation<'_>) -> bool {
        let observed = situation.observed;
        let is_replaced = |monitoring: &Monitoring| {
            monitoring
                .installation()
                .is_some_and(|it| it.replaced_by.is_some() && it.start_error.is_none())
        };
        let goes_first = |other: &Report| {
            other.postgres.as_ref().is_some_and(|postgres| {
                let is_stalled =
                    postgres.role == Role::Replica && !postgres.is_streaming() && !other.info.tags.nostream;
                let is_about_to =
                    is_stalled && is_replaced(&other.monitoring) && *other.member() < observed.config.name;
                postgres.state == PostgresState::Restarting || is_about_to
            })
        };
        // The source of a standby leader is no member.
        let stalled_ms = if observed.is_standby_leader() {
            self.standstill.ms(observed.now)
        } else {
            self.standstill.served_ms(observed.now)
        };
        // Replay from the archive is progress, but no stream.
        let bypasses_primary = self.replay.needs_archive() && observed.primary_endpoint(false).is_some();
        is_replaced(&observed.monitoring)
            && (stalled_ms >= REMOVED_MS || bypasses_primary)
            && self.may_remedy(situation)
            && !observed.follows_archive()
            && observed
                .probe()
                .is_some_and(|probe| probe.in_recovery && probe.wal_receiver.is_none())
            && !observed.others().any(goes_first)
    }
}

/// Clones.
impl DataCopy {
    /// Why its standby is not started again, if it keeps failing on its way through the archive. PostgreSQL cannot replay a restore's
    /// change of timeline in hot standby if a transaction was prepared just before. The next method of cloning does not need that WAL.
    pub(crate) fn why_not_to_start(&self) -> Option<Unusable> {
        matches!(self.relation, Relation::CatchingUp { starts, .. } if starts >= MAX_STARTS)
            .then_some(Unusable::CannotCatchUp)
    }

    /// Gives up a copy that cannot follow the primary, when no other standby is being cloned.
    fn give_up_stranded(&mut self, situation: &Situation<'_>, out: &mut Outputs) {
        let observed = situation.observed;
        if self.system_id().is_none() {
            return;
        }
        if self.standstill.served_ms(observed.now) < STUCK_MS || !situation.policy.may_intervene {
            self.standstill.withdraw_clone();
        }
        let Some(why) = self.why_stranded(situation) else {
            return;
        };
        let goes_first = |other: &Report| {
            other.postgres.as_ref().is_some_and(|postgres| {
                let has_begun = !matches!(postgres.state, PostgresState::Running | PostgresState::Starting);
                let is_about_to =
                    postgres.is_stranded && (has_begun || *other.member() < observed.config.name);
                postgres.state == PostgresState::CreatingReplica || is_about_to
            })
        };
        let must_wait = observed.others().any(goes_first);
        if self.standstill.announce_clone(must_wait, observed.now) {
            out.warn(format!("this standby cannot continue replication: {why}"));
            self.directory.give_up(Unusable::Stranded(why));
        }
    }

    /// A removed segment never comes back, so an outdated report only makes it wait longer.
    fn why_stranded(&self, situation: &Situation<'_>) -> Option<Stranded> {
        let observed = situation.observed;
        let stalled_ms = self.standstill.served_ms(observed.now);
        if let Some((needed, since)) = observed.probed.awaited_wal
            && observed.guard.postmaster.is_some()
            && observed.probe().is_none()
        {
            let waited_ms = observed.now.since(since).min(stalled_ms);
            let (holder, oldest) = observed.primary_oldest()?;
            let is_hopeless = needed < oldest && waited_ms >= 2 * UNEXPLAINED_MS;
            return (is_hopeless && self.may_remedy(situation)).then(|| Stranded::Inconsistent {
                needed,
                holder: holder.clone(),
            });
        }
        let probe = self.stalled_probe(situation)?;
        if self.is_still_damaged(situation) && stalled_ms >= STILL_DAMAGED_MS {
            return probe.replayed.map(Stranded::StillDamaged);
        }
        let has = probe.received.max(probe.replayed)?;
        let has_tried_all = self.standstill.was_restarted() && self.is_unexplained(situation, probe);
        // A standby with delayed replay would seem to need WAL that it already has.
        let has_no_archive = !probe.restores && !is_held_up(observed);
        // It requests the whole segment in which it continues, and `oldest` is the beginning of a segment.
        if let Some((holder, oldest)) = observed.primary_oldest()
            && has < oldest
        {
            let holder = holder.clone();
            return (has_no_archive || has_tried_all).then_some(Stranded::Removed { has, holder, oldest });
        }
        let timeline = self.replay.timeline(observed)?;
        (has_tried_all && Some(timeline) < observed.state.timeline() && self.replacement.copies() == 0)
            .then_some(Stranded::EarlierTimeline { timeline, has })
    }
}

/// The kinds of stall.
impl DataCopy {
    /// Whether this standby may be restarted or replaced for a stall: it reaches the primary, would start again, and is not kept for an
    /// operator.
    fn may_remedy(&self, situation: &Situation<'_>) -> bool {
        situation.is_following
            && situation.policy.may_intervene
            && !situation.lacks_link
            && !self.is_diverged()
            && situation.observed.monitoring.start_error().is_none()
    }

    /// The probe of such a standby, if it is stalled and has no WAL receiver at the moment.
    fn stalled_probe<'a>(&self, situation: &Situation<'a>) -> Option<&'a Probe> {
        let observed = situation.observed;
        let probe = observed.probe()?;
        let is_stalled = probe.in_recovery
            && probe.wal_receiver.is_none()
            && self.standstill.served_ms(observed.now) >= STUCK_MS;
        (is_stalled && self.may_remedy(situation)).then_some(probe)
    }

    /// Whether replay has long been waiting for WAL although this node and the primary pass their self-tests, and a replication connection
    /// between them works.
    fn is_unexplained(&self, situation: &Situation<'_>, probe: &Probe) -> bool {
        let observed = situation.observed;
        let is_admitted = |primary: &Report| {
            let measurements = observed.monitoring.measurements.as_ref();
            let errors = measurements.and_then(|all| all.replication_errors.as_ref());
            errors.is_some_and(|errors| !errors.contains_key(primary.member()))
        };
        let is_sound = |primary: &Report| primary.problems().next().is_none();
        self.standstill.linked_ms(observed.now) >= UNEXPLAINED_MS
            && probe.awaits_wal
            && situation.passes_self_tests
            && situation.wal_status().is_none()
            && matches!(observed.upstream(), Upstream::Primary(_))
            && observed
                .holder_report()
                .is_some_and(|(primary, ..)| is_sound(&primary.report) && is_admitted(&primary.report))
    }

    /// Whether the standby neither streams nor replays what it has received.
    pub(super) fn is_replay_stuck(&self, observed: &Observation) -> bool {
        let waits = observed
            .probe()
            .is_some_and(|probe| !probe.is_streaming() && probe.received > probe.replayed);
        waits && self.standstill.served_ms(observed.now) >= STUCK_MS
    }

    /// Whether it is stuck because the next record is damaged, and not by an incomplete one, a pause, a delay or a query.
    fn cannot_replay(&self, situation: &Situation<'_>) -> bool {
        let replayed = situation.observed.probe().and_then(|probe| probe.replayed);
        let readable = self.wal_end(situation).zip(replayed);
        self.is_replay_stuck(situation.observed)
            && self.facts().is_damaged
            && readable.is_some_and(|(end, replayed)| end.lsn <= replayed)
    }

    /// Whether the source's copy of the next record is damaged too, so that another restart is useless.
    fn is_still_damaged(&self, situation: &Situation<'_>) -> bool {
        self.cannot_replay(situation)
            && self.standstill.refetches() >= REFETCHES
            && self.replacement.copies() == 0
    }

    /// Whether it has replayed up to a fork, and is stuck because an incomplete record reaches from there beyond the primary's WAL.
    fn awaits_abandoned_record(&self, situation: &Situation<'_>) -> bool {
        let observed = situation.observed;
        let (Some(probe), Some((written, _))) = (observed.probe(), observed.primary_position(observed.now))
        else {
            return false;
        };
        self.is_replay_stuck(observed)
            && probe.received > Some(written)
            && self
                .end_at_fork(situation)
                .is_some_and(|end| Some(end.lsn) == probe.replayed)
    }
}

/// Whether replay waits because of a pause, a delay or a query.
pub(super) fn is_held_up(observed: &Observation) -> bool {
    observed.effective.delays_replay()
        || observed
            .probe()
            .is_some_and(|probe| probe.replay_paused || probe.replay_conflict)
}
