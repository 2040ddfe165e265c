//! One clock for a standby that neither streams nor replays, and the escalation that follows from it (`docs/design.md`, section 7).
//!
//! | after | if | remedy | in |
//! |---|---|---|---|
//! | 2 s | its source has removed the WAL, or may have | the archive | `restore_command.rs` |
//! | 2 s | its binaries were replaced, and the new ones can start | a restart | here |
//! | 3 s | its WAL is not part of the agreed history | a rewind | `postmaster.rs` |
//! | 5 s | the WAL that it received is damaged, or part of an abandoned record | a restart | `wal_check.rs` |
//! | 5 s | the primary has removed the WAL, and there is no archive | a clone | here |
//! | 15 s | | the archive | `restore_command.rs` |
//! | 20 s | two restarts have fetched the same damaged record | a clone | here |
//! | 30 s | it waits for WAL, and nothing outside this server explains that | a restart | here |
//! | 30 s more | it needs WAL that is removed, or of an earlier timeline | a clone | here |
//! | 60 s | it is not consistent yet, and waits for a segment that the primary has removed | a clone | here |

use super::Core;
use super::observation::Observation;
use super::operation::{Operation, Stop};
use super::self_tests::SelfTester;
use super::upstream::Upstream;
use crate::cluster::{Epoch, Lsn, Moment, Monitoring, PostgresState, Report, Role};
use crate::decide::duty::{Data, Duty};
use crate::postgres::Probe;

/// The times of the table above, ms.
pub(super) const REMOVED_MS: u64 = 2_000;
pub(super) const DOUBT_MS: u64 = 3_000;
pub(super) const STUCK_MS: u64 = 5_000;
pub(super) const ARCHIVE_MS: u64 = 15_000;
const STILL_DAMAGED_MS: u64 = 20_000;
const UNEXPLAINED_MS: u64 = 30_000;
/// How often a restart fetches the same record from the same primary again.
const REFETCHES: u8 = 2;
/// A stream that delivers nothing counts once it has lasted this long, ms. One that the primary ends with an error is shown as
/// streaming for a moment, too.
const ESTABLISHED_MS: u64 = 1_000;
/// The period of a lack of WAL in which the link to the primary is tested more often, ms.
const STARVED_MS: std::ops::Range<u64> = 300..5_000;
/// How long a standby announces that it needs a clone before it begins one, and at most, ms.
const ANNOUNCED_MS: std::ops::Range<u64> = 1_000..60_000;

/// The progress of the running standby.
#[derive(Debug, Default)]
pub(super) struct Stall {
    /// The postmaster and the epoch to which the times refer.
    of: (Option<i32>, Epoch),
    received: Option<Lsn>,
    replayed: Option<Lsn>,
    /// When it last received or replayed WAL, or had an established stream.
    advanced_at: Moment,
    /// When it was last seen without a stream, without a serving primary, and with all that the primary had reported or more WAL.
    adrift_at: Moment,
    unserved_at: Moment,
    fed_at: Moment,
    /// When it last failed to connect to the primary.
    unlinked_at: Moment,
    /// When it was last known to have a working stream.
    streamed_at: Moment,
    /// Whether it has waited for WAL that the primary has for longer than a stream or a new connection takes to deliver it.
    pub(super) is_starved: bool,
    /// Whether it was restarted for an unexplained stall, and has had no stream since.
    was_restarted: bool,
    /// The epoch and the position at which it was last restarted with WAL that it had not replayed, and how often.
    refetched: (Epoch, Option<Lsn>, u8),
    /// Since when it needs a clone.
    stranded_since: Option<Moment>,
}

impl Stall {
    /// Records the newest probe, and the tests of the link to the primary.
    pub(super) fn update(&mut self, observed: &Observation, tests: &SelfTester) {
        let of = (observed.guard.postmaster, observed.state.epoch);
        let now = observed.now;
        let probe = observed.wal_probe();
        let (received, replayed) = probe.map_or((None, None), |probe| (probe.received, probe.replayed));
        if std::mem::replace(&mut self.of, of) != of
            || of.0.is_none()
            || probe.is_some_and(|probe| !probe.in_recovery)
        {
            self.advanced_at = now;
            self.adrift_at = now;
            self.fed_at = now;
        }
        if !probe.is_some_and(|probe| probe.is_streaming()) {
            self.adrift_at = now;
        }
        if observed.primary_endpoint(false).is_none() {
            self.unserved_at = now;
        }
        // PostgreSQL takes a minute to notice a stream whose packets are dropped.
        if probe.is_some_and(|probe| probe.is_streaming()) {
            let has_received = self.received.is_some() && received != self.received;
            let proven_at = if has_received {
                None
            } else {
                tests.linked_at(observed)
            };
            self.streamed_at = self.streamed_at.max(proven_at.unwrap_or(now));
        }
        if tests.lacks_link(observed) {
            self.unlinked_at = now;
        }
        let is_established = now.since(self.adrift_at) >= ESTABLISHED_MS;
        self.was_restarted &= !is_established;
        if is_established || (received, replayed) != (self.received, self.replayed) {
            self.advanced_at = now;
        }
        let written = observed.primary_position(now).map(|(position, _)| position);
        if received != self.received || written <= received.max(replayed) {
            self.fed_at = now;
        }
        let starved_ms = now.since(self.fed_at);
        let is_overdue = |probe: &Probe| probe.is_streaming() || probe.awaits_wal && starved_ms >= STUCK_MS;
        self.is_starved =
            starved_ms >= ESTABLISHED_MS && (self.is_starved || probe.is_some_and(|probe| is_overdue(probe)));
        self.received = received;
        self.replayed = replayed;
    }

    /// How long it has neither streamed nor replayed, ms.
    pub(super) fn ms(&self, now: Moment) -> u64 {
        now.since(self.advanced_at)
    }

    /// The same, as far as a primary has served meanwhile.
    pub(super) fn served_ms(&self, now: Moment) -> u64 {
        now.since(self.advanced_at.max(self.unserved_at))
    }

    /// Whether it has just ceased to receive the primary's WAL, even if it seems to stream.
    pub(super) fn is_newly_starved(&self, now: Moment) -> bool {
        STARVED_MS.contains(&now.since(self.fed_at))
    }

    /// Whether it runs as a standby whose data may be of any age.
    pub(super) fn is_isolated(&self, observed: &Observation) -> bool {
        let is_standby = observed.probe().is_some_and(|probe| probe.in_recovery);
        let ms = observed.now.since(self.streamed_at.max(observed.answer.at));
        is_standby && observed.settings.is_isolated_after(ms)
    }

    /// Whether it needs a clone, and has not begun one.
    pub(super) fn is_stranded(&self, now: Moment) -> bool {
        self.stranded_since
            .is_some_and(|since| now.since(since) < ANNOUNCED_MS.end)
    }

    /// How often it was restarted at its present position, in this epoch.
    fn refetches(&self) -> u8 {
        let (epoch, replayed, count) = self.refetched;
        if (epoch, replayed) == (self.of.1, self.replayed) {
            count
        } else {
            0
        }
    }

    /// Records that an operation begins.
    pub(super) fn begun(&mut self, operation: &Operation, now: Moment) {
        match operation {
            Operation::Stop(Stop::Standby { .. }) => {
                self.was_restarted |= self.served_ms(now) >= UNEXPLAINED_MS;
                if self.received > self.replayed && self.served_ms(now) >= STUCK_MS {
                    self.refetched = (self.of.1, self.replayed, self.refetches().saturating_add(1));
                }
            }
            Operation::Clone { .. } | Operation::Rewind { .. } => {
                self.was_restarted = false;
                self.stranded_since = None;
            }
            _ => {}
        }
    }
}

impl Core {
    /// Restarts a standby whose stall nothing explains, once.
    pub(super) fn restart_stalled(&self, observed: &Observation) -> Option<Operation> {
        let is_due =
            !self.stall.was_restarted && self.is_unexplained(observed, self.stalled_probe(observed)?);
        let why = format!(
            "it has not streamed for {} s, although the primary accepts its replication connections",
            UNEXPLAINED_MS / 1_000
        );
        is_due.then_some(Operation::Stop(Stop::Standby { why: Some(why) }))
    }

    /// Whether to restart a standby that does not stream after its binaries were replaced: a new WAL receiver loads a library that may not
    /// fit the running server. It waits for a member that is restarting, and for one with a lower name that is about to.
    pub(super) fn needs_new_binaries(&self, observed: &Observation) -> bool {
        let is_replaced = |monitoring: &Monitoring| {
            monitoring
                .installation()
                .is_some_and(|it| it.replaced_by.is_some() && it.start_error.is_none())
        };
        let goes_first = |other: &Report| {
            other.postgres.as_ref().is_some_and(|postgres| {
                let is_stalled =
                    postgres.role == Role::Replica && !postgres.is_streaming() && !other.info.tags.nostream;
                postgres.state == PostgresState::Restarting
                    || is_stalled && is_replaced(&other.monitoring) && *other.member() < observed.config.name
            })
        };
        // The source of a standby leader is no member.
        let stalled_ms = if observed.is_standby_leader() {
            self.stall.ms(observed.now)
        } else {
            self.stall.served_ms(observed.now)
        };
        // Replay from the archive is progress, but no stream.
        let is_due = stalled_ms >= REMOVED_MS
            || self.postmaster.needs_archive_in.is_some() && observed.primary_endpoint(false).is_some();
        is_replaced(&observed.monitoring)
            && is_due
            && self.may_remedy(observed)
            && !observed.follows_archive()
            && observed
                .probe()
                .is_some_and(|probe| probe.in_recovery && probe.wal_receiver.is_none())
            && !observed.others().any(goes_first)
    }

    /// Gives up a copy that cannot follow the primary, when no other standby is being cloned.
    pub(super) fn give_up_stranded(&mut self, observed: &Observation) {
        if !matches!(self.data.data, Data::Present { .. }) {
            return;
        }
        let why = self.why_stranded(observed);
        let stall = &mut self.stall;
        if stall.served_ms(observed.now) < STUCK_MS || observed.state.pause.is_on() {
            stall.stranded_since = None;
        }
        let Some(why) = why else { return };
        let since = *stall.stranded_since.get_or_insert(observed.now);
        let goes_first = |other: &Report| {
            other.postgres.as_ref().is_some_and(|postgres| {
                let has_begun = !matches!(postgres.state, PostgresState::Running | PostgresState::Starting);
                postgres.state == PostgresState::CreatingReplica
                    || postgres.is_stranded && (has_begun || *other.member() < observed.config.name)
            })
        };
        if observed.others().any(goes_first) {
            stall.stranded_since = Some(observed.now);
        } else if observed.now.since(since) >= ANNOUNCED_MS.start {
            self.actions
                .warn(format!("this standby cannot continue replication: {why}"));
            self.data.data = Data::Broken(why);
        }
    }

    /// Whether this standby may be restarted or replaced for a stall: it reaches the primary, would start again, and is not kept for an
    /// operator.
    fn may_remedy(&self, observed: &Observation) -> bool {
        matches!(self.duty, Duty::Follow(_))
            && !observed.state.pause.is_on()
            && !self.runs_adopted(observed)
            && self.divergence().is_none()
            && !self.tests.lacks_link(observed)
            && observed.monitoring.start_error().is_none()
    }

    /// The probe of such a standby, if it is stalled and has no WAL receiver at the moment.
    fn stalled_probe<'a>(&self, observed: &'a Observation) -> Option<&'a Probe> {
        let probe = observed
            .probe()
            .filter(|probe| probe.in_recovery && probe.wal_receiver.is_none())?;
        (self.stall.served_ms(observed.now) >= STUCK_MS && self.may_remedy(observed)).then_some(probe)
    }

    /// Whether replay has long been waiting for WAL although this node and the primary pass their self-tests, and a replication connection
    /// between them works.
    fn is_unexplained(&self, observed: &Observation, probe: &Probe) -> bool {
        let is_admitted = |primary: &Report| {
            let measurements = observed.monitoring.measurements.as_ref();
            let errors = measurements.and_then(|all| all.replication_errors.as_ref());
            errors.is_some_and(|errors| !errors.contains_key(primary.member()))
        };
        let is_sound = |primary: &Report| primary.problems().next().is_none();
        let stall = &self.stall;
        stall
            .served_ms(observed.now)
            .min(observed.now.since(stall.unlinked_at))
            >= UNEXPLAINED_MS
            && probe.awaits_wal
            && self.tests.results().problems.is_empty()
            && self.wal_status(observed).is_none()
            && matches!(observed.upstream(), Upstream::Primary(_))
            && observed
                .holder_report()
                .is_some_and(|(primary, ..)| is_sound(&primary.report) && is_admitted(&primary.report))
    }

    /// Whether the source's copy of the next record is damaged too, so that another restart is useless.
    pub(super) fn is_still_damaged(&self, observed: &Observation) -> bool {
        self.cannot_replay(observed) && self.stall.refetches() >= REFETCHES && self.retries.copies() == 0
    }

    /// Why this standby would wait forever. A removed segment never comes back, so an outdated report only makes it wait longer.
    fn why_stranded(&self, observed: &Observation) -> Option<String> {
        if let Some((needed, since)) = observed
            .probed
            .awaited_wal
            .filter(|_| observed.guard.postmaster.is_some() && observed.probe().is_none())
        {
            let waited_ms = observed.now.since(since).min(self.stall.served_ms(observed.now));
            let (holder, _) = observed.primary_oldest().filter(|(_, oldest)| needed < *oldest)?;
            return (waited_ms >= 2 * UNEXPLAINED_MS && self.may_remedy(observed))
                .then(|| format!("it needs WAL from {needed} to become consistent, which neither {holder} nor the archive delivers"));
        }
        let probe = self.stalled_probe(observed)?;
        if self.is_still_damaged(observed) && self.stall.served_ms(observed.now) >= STILL_DAMAGED_MS {
            let replayed = probe.replayed?;
            return Some(format!(
                "the WAL after {replayed} is still damaged after it was fetched again"
            ));
        }
        let has = probe.received.max(probe.replayed)?;
        let has_tried_all = self.stall.was_restarted && self.is_unexplained(observed, probe);
        // A standby with delayed replay would seem to need WAL that it already has.
        let has_no_archive = !probe.restores && !super::wal_check::is_held_up(observed);
        // It requests the whole segment in which it continues, and `oldest` is the beginning of a segment.
        if let Some((holder, oldest)) = observed.primary_oldest().filter(|(_, oldest)| has < *oldest) {
            return (has_no_archive || has_tried_all)
                .then(|| format!("it needs WAL from {has}, but the oldest WAL on {holder} is at {oldest}"));
        }
        let own = self.postmaster.timeline(observed)?;
        (has_tried_all && Some(own) < observed.state.timeline() && self.retries.copies() == 0).then(|| {
            format!("neither the primary nor the archive delivers the WAL of timeline {own} after {has}")
        })
    }
}
