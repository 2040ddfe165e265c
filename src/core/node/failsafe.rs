//! Failsafe mode, on the side of a standby: while no voter answers, it promises the primary not to take over from it for the
//! time of a lease. With the promises of all members the primary continues; see [`crate::node::failsafe`].

use super::observation::Observation;
use super::outputs::Outputs;
use super::situation::Situation;
use crate::cluster::{Epoch, Lsn, MemberName, Moment, Refusal, RequestResult, ResultCode, refusal};
use crate::decide::duty::Duty;
use crate::decide::lease;

/// A voter that has answered within this time is there, and leases come from it alone, ms.
const VOTER_CONTACT_MS: u64 = 600;

/// The promise given last.
#[derive(Debug)]
pub(super) struct FailsafePromise {
    /// The primary's epoch; zero if an earlier run of the daemon gave it.
    epoch: Epoch,
    until: Moment,
}

/// A primary's request for the promise.
#[derive(Clone, Copy, Debug)]
pub(super) struct FailsafeRequest<'a> {
    pub(super) primary: &'a str,
    pub(super) epoch: Epoch,
    /// The end of its WAL.
    pub(super) position: Lsn,
    /// For how long this node must not take over, ms.
    pub(super) ttl_ms: u64,
}

impl FailsafePromise {
    /// What may be left of a promise that an earlier run of the daemon gave for at most this time.
    pub(super) fn left(ms: u64, now: Moment) -> Self {
        Self {
            epoch: Epoch(0),
            until: if ms == 0 {
                Moment(0)
            } else {
                lease::move_at(now, None, ms)
            },
        }
    }

    /// Whether this node must not be primary in `epoch` yet.
    fn forbids(&self, epoch: Epoch, now: Moment) -> bool {
        epoch > self.epoch && now < self.until
    }

    /// Whether the primary of `epoch` was there a moment ago, although no voter confirms it.
    pub(super) fn is_for(&self, epoch: Epoch, now: Moment) -> bool {
        epoch == self.epoch && now < self.until
    }

    /// Promises the primary not to take over, or answers why not. The codes are Patroni's.
    pub(super) fn give(
        &mut self,
        request: FailsafeRequest<'_>,
        situation: &Situation<'_>,
        out: &mut Outputs,
    ) -> Result<RequestResult, Refusal> {
        let Situation { observed, ledger, .. } = situation;
        let FailsafeRequest {
            primary,
            epoch,
            position,
            ttl_ms,
        } = request;
        let now = observed.now;
        let held = observed.state.primacy.held();
        if !observed.settings.failsafe_mode {
            return Err(refusal!(PeerFailed, "failsafe_mode is off"));
        }
        if situation.epoch.is_some() {
            return Err(refusal!(Failed, "Running as a leader"));
        }
        if held != Some((&MemberName::from(primary), epoch)) {
            return Err(refusal!(
                Conflict,
                "{primary} is not the current primary (epoch {epoch})"
            ));
        }
        if now.since(observed.answer.at) < VOTER_CONTACT_MS {
            return Err(refusal!(
                Conflict,
                "the Raft voters are reachable from this member, so failsafe mode does not apply"
            ));
        }
        if ttl_ms > observed.state.wait_ttl_ms {
            return Err(refusal!(
                Conflict,
                "the requested lease of {ttl_ms} ms exceeds the cluster's ttl"
            ));
        }
        let known = ledger
            .failsafe_position
            .filter(|(of, _)| *of == epoch)
            .map(|(_, at)| at);
        let limit = observed.settings.maximum_lag_on_failover;
        let is_far = known.is_none_or(|known| known.behind(position) > limit / 4);
        if ledger.failsafe_promise_ms < ttl_ms || is_far {
            out.record(|ledger| {
                ledger.failsafe_promise_ms = ledger.failsafe_promise_ms.max(ttl_ms);
                ledger.failsafe_position = Some((epoch, position));
            });
        }
        if !self.is_for(epoch, now) {
            out.info(format!(
                "no Raft voter is reachable; failsafe mode keeps {primary} as the primary"
            ));
        }
        let until = lease::move_at(now, None, ttl_ms).max(self.until);
        *self = Self { epoch, until };
        Ok(RequestResult::text(ResultCode::Done, "Accepted"))
    }

    /// Delays a promotion while the promise to the previous primary lasts.
    pub(super) fn delay_promotion(&self, observed: &Observation, agreed: &Duty) -> Option<Duty> {
        let Duty::BecomePrimary { epoch, .. } = agreed else {
            return None;
        };
        let why = "promotion is delayed: the previous primary may still be running in failsafe mode";
        self.forbids(*epoch, observed.now)
            .then(|| Duty::Wait(why.to_owned()))
    }

    /// Forgets a promise that has run out.
    pub(super) fn expire(&self, now: Moment, out: &mut Outputs) {
        if out.ledger().failsafe_promise_ms > 0 && now >= self.until {
            out.record(|ledger| ledger.failsafe_promise_ms = 0);
        }
    }
}

/// Why this node must not be promoted: it lacks what the last primary wrote while it reached no voter.
pub(super) fn why_behind(situation: &Situation<'_>) -> Option<String> {
    let Situation { observed, ledger, .. } = situation;
    let (_, last) = observed.state.primacy.last()?;
    let (_, kept) = ledger.failsafe_position.filter(|(epoch, _)| *epoch == last)?;
    let probe = observed.probe()?;
    let behind = probe.received.max(probe.replayed)?.behind(kept);
    let is_far = probe.in_recovery && behind > observed.settings.maximum_lag_on_failover;
    is_far.then(|| format!("it lacks {behind} bytes of WAL that the primary wrote in failsafe mode"))
}
