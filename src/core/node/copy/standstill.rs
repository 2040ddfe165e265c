//! One clock for a standby that neither streams nor replays. `escalation.rs` has the remedies.

use super::escalation::{STUCK_MS, UNEXPLAINED_MS};
use crate::cluster::{Epoch, Lsn, Moment};
use crate::node::observation::Observation;
use crate::node::operation::{Operation, Stop};
use crate::node::self_tests::SelfTester;
use crate::postgres::Probe;

/// A stream that delivers nothing counts once it has lasted this long, ms. One that the primary ends with an error is shown as
/// streaming for a moment, too.
const ESTABLISHED_MS: u64 = 1_000;
/// The period of a lack of WAL in which the link to the primary is tested more often, ms.
const STARVED_MS: std::ops::Range<u64> = 300..5_000;
/// How long a standby announces that it needs a clone before it begins one, and at most, ms.
const ANNOUNCED_MS: std::ops::Range<u64> = 1_000..60_000;

/// The progress of the running standby.
#[derive(Debug, Default)]
pub(crate) struct Standstill {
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
    /// When it last received or replayed WAL, or lacked none that a serving primary had reported.
    current_at: Moment,
    /// When it last failed to connect to the primary.
    unlinked_at: Moment,
    /// When it was last known to have a working stream.
    streamed_at: Moment,
    is_starved: bool,
    was_restarted: bool,
    /// The epoch and the position at which it was last restarted with WAL that it had not replayed, and how often.
    refetched: (Epoch, Option<Lsn>, u8),
    /// Since when it needs a clone.
    stranded_since: Option<Moment>,
}

impl Standstill {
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
        // The archive delivers only whole segments.
        if self.fed_at == now || replayed != self.replayed || observed.follows_archive() {
            self.current_at = now;
        }
        let starved_ms = now.since(self.fed_at);
        let is_overdue = |probe: &Probe| probe.is_streaming() || (probe.awaits_wal && starved_ms >= STUCK_MS);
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

    /// The same, as far as it could also connect to that primary.
    pub(super) fn linked_ms(&self, now: Moment) -> u64 {
        self.served_ms(now).min(now.since(self.unlinked_at))
    }

    /// Whether it was restarted for an unexplained stall, and has had no stream since.
    pub(super) fn was_restarted(&self) -> bool {
        self.was_restarted
    }

    /// Whether it has waited for WAL that the primary has for longer than a stream or a new connection takes to deliver it.
    pub(crate) fn is_starved(&self) -> bool {
        self.is_starved
    }

    /// Whether it has just ceased to receive the primary's WAL, even if it seems to stream.
    pub(crate) fn is_newly_starved(&self, now: Moment) -> bool {
        STARVED_MS.contains(&now.since(self.fed_at))
    }

    /// Whether it runs as a standby whose data may be of any age.
    pub(crate) fn is_isolated(&self, observed: &Observation) -> bool {
        let is_standby = observed.probe().is_some_and(|probe| probe.in_recovery);
        let contact_at = self.streamed_at.max(observed.answer.at);
        let ms = observed.now.since(contact_at.min(self.current_at));
        is_standby && observed.settings.is_isolated_after(ms)
    }

    /// Whether it needs a clone, and has not begun one.
    pub(crate) fn is_stranded(&self, now: Moment) -> bool {
        self.stranded_since
            .is_some_and(|since| now.since(since) < ANNOUNCED_MS.end)
    }

    /// Announces that it needs a clone. Returns whether the others have had time to learn so; that time begins again while it `must_wait`.
    pub(super) fn announce_clone(&mut self, must_wait: bool, now: Moment) -> bool {
        if must_wait {
            self.stranded_since = None;
        }
        now.since(*self.stranded_since.get_or_insert(now)) >= ANNOUNCED_MS.start
    }

    pub(super) fn withdraw_clone(&mut self) {
        self.stranded_since = None;
    }

    /// How often it was restarted at its present position, in this epoch.
    pub(super) fn refetches(&self) -> u8 {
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
