//! The lease on the side of its holder: the leader's grants, and the guard's deadline that follows them.

use super::LeaseObservation;
use crate::cluster::{Epoch, LeaseGrant, Moment};
use crate::decide::lease;

/// Time without a step after which the node loop counts as hung, ms.
const HUNG_MS: u64 = 1_000;

/// Enforces the deadline of a lease: the guard.
pub trait Enforcer {
    /// Sets or extends the deadline of an epoch; returns whether it is enforced.
    fn arm(&mut self, epoch: Epoch, until: Moment) -> bool;
    /// Drops the deadline.
    fn disarm(&mut self);
    /// Whether it enforces no deadline.
    fn is_free(&self) -> bool;
}

/// How the lease ends.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum LeaseBound {
    /// At the deadline of the last grant.
    #[default]
    Deadline,
    /// Never: the cluster is paused.
    Endless,
    /// The pause is over: the guard must drop the endless deadline before the next grant can set a new one.
    LettingGo,
}

/// This node's lease as primary.
#[derive(Clone, Copy, Debug, Default)]
pub struct Lease {
    epoch: Epoch,
    until: Moment,
    /// Duration of the last grant, ms.
    ttl_ms: u64,
    /// The epoch whose deadline the guard enforces.
    armed: Option<Epoch>,
    bound: LeaseBound,
}

impl Lease {
    /// What decisions depend on.
    pub fn observation(&self) -> LeaseObservation {
        LeaseObservation {
            epoch: self.epoch,
            until: self.until,
            is_bound: self.bound == LeaseBound::Deadline,
            is_vouched: false,
        }
    }

    /// For how long the node loop may make no step before its reports are held back, so that the lease ends, ms.
    pub fn patience_ms(&self) -> u64 {
        HUNG_MS.max(self.ttl_ms / 2)
    }

    /// Applies a grant in the answer to the report sent at `sent_at`; never shortens a lease. Returns whether a deadline was
    /// restored after a pause.
    pub fn accept(&mut self, grant: LeaseGrant, sent_at: Moment, guard: &mut impl Enforcer) -> bool {
        let until = lease::deadline(sent_at, grant.ttl_ms);
        if grant.epoch < self.epoch {
            return false;
        }
        if grant.epoch == self.epoch && self.bound == LeaseBound::LettingGo {
            // Within an epoch the guard only extends deadlines, so it must have dropped the endless one.
            let rebinds = guard.is_free() && guard.arm(self.epoch, until);
            if rebinds {
                self.until = until;
                self.bound = LeaseBound::Deadline;
            }
            return rebinds;
        }
        if grant.epoch == self.epoch && until <= self.until {
            return false;
        }
        // A lease that the guard does not enforce is void: the guard has begun to fence the epoch.
        if self.armed == Some(grant.epoch) && !guard.arm(grant.epoch, until) {
            return false;
        }
        if grant.epoch != self.epoch {
            self.bound = LeaseBound::Deadline;
        }
        self.epoch = grant.epoch;
        self.until = until;
        self.ttl_ms = grant.ttl_ms;
        false
    }

    /// Applies what all members have promised, which replaces the last grant: the primary stops as soon as they no longer keep it.
    /// The guard enforces whichever ends later; no node takes over before either.
    pub fn vouch(&mut self, grant: LeaseGrant, sent_at: Moment, guard: &mut impl Enforcer) {
        let until = lease::deadline(sent_at, grant.ttl_ms);
        let holds = grant.epoch == self.epoch
            && self.armed == Some(grant.epoch)
            && self.bound == LeaseBound::Deadline;
        if holds && guard.arm(grant.epoch, until.max(self.until)) {
            self.until = until;
        }
    }

    /// Removes the deadline of a running lease, because the cluster is paused; returns whether it did. An expired lease stays
    /// expired.
    pub fn loosen(&mut self, epoch: Epoch, now: Moment, guard: &mut impl Enforcer) -> bool {
        let runs = self.epoch == epoch && self.armed == Some(epoch) && now < lease::stop_at(self.until);
        if self.bound == LeaseBound::Endless || !runs {
            return false;
        }
        let until = now.plus(lease::ENDLESS_MS);
        let is_endless = guard.arm(epoch, until);
        if is_endless {
            self.until = until;
            self.bound = LeaseBound::Endless;
        }
        is_endless
    }

    /// Has the guard drop the endless deadline after a pause; the next grant sets a new one.
    pub fn tighten(&mut self, epoch: Epoch, now: Moment, guard: &mut impl Enforcer) {
        // This includes a lease that an earlier daemon has left.
        if self.epoch == epoch && lease::is_endless(self.until, now) {
            self.bound = LeaseBound::LettingGo;
            guard.disarm();
        }
    }

    /// Has the guard enforce the deadline of every grant for `epoch` from now on; returns false if there is no lease yet.
    pub fn enforce(&mut self, epoch: Epoch, guard: &mut impl Enforcer) -> bool {
        let is_enforced = self.epoch == epoch && guard.arm(epoch, self.until);
        if is_enforced {
            self.armed = Some(epoch);
        }
        is_enforced
    }

    /// Takes over the deadline that an earlier daemon has left with the guard.
    pub fn resume(&mut self, epoch: Epoch, until: Moment, now: Moment) {
        self.epoch = epoch;
        self.until = until;
        self.armed = Some(epoch);
        if lease::is_endless(until, now) {
            self.bound = LeaseBound::Endless;
        }
    }

    /// Has the guard drop the deadline, because no process of a primary is left.
    pub fn stand_down(&mut self, guard: &mut impl Enforcer) {
        self.armed = None;
        self.bound = LeaseBound::Deadline;
        guard.disarm();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(Default)]
    struct TestGuard {
        armed: Option<(Epoch, Moment)>,
        fences: bool,
    }

    impl Enforcer for TestGuard {
        fn arm(&mut self, epoch: Epoch, until: Moment) -> bool {
            if !self.fences {
                self.armed = Some((epoch, until));
            }
            !self.fences
        }

        fn disarm(&mut self) {
            self.armed = None;
        }

        fn is_free(&self) -> bool {
            self.armed.is_none()
        }
    }

    const GRANT: LeaseGrant = LeaseGrant {
        epoch: Epoch(3),
        ttl_ms: 2_000,
    };

    #[test]
    fn a_lease_follows_the_grants_and_the_guard_follows_the_lease() {
        let mut lease = Lease::default();
        let mut guard = TestGuard::default();
        assert!(!lease.enforce(Epoch(3), &mut guard), "there is no lease yet");
        lease.accept(GRANT, Moment(1_000), &mut guard);
        assert_eq!((lease.observation().until, guard.armed), (Moment(3_000), None));
        assert!(lease.enforce(Epoch(3), &mut guard));
        lease.accept(GRANT, Moment(1_500), &mut guard);
        lease.accept(GRANT, Moment(1_200), &mut guard);
        assert_eq!(guard.armed, Some((Epoch(3), Moment(3_500))), "never shorter");
        guard.fences = true;
        lease.accept(GRANT, Moment(2_000), &mut guard);
        assert_eq!(
            lease.observation().until,
            Moment(3_500),
            "what is fenced is not renewed"
        );
    }

    #[test]
    fn pausing_clears_the_deadline_and_resuming_restores_it() {
        let mut lease = Lease::default();
        let mut guard = TestGuard::default();
        lease.accept(GRANT, Moment(1_000), &mut guard);
        lease.enforce(Epoch(3), &mut guard);
        assert!(
            !lease.loosen(Epoch(3), Moment(2_900), &mut guard),
            "it is running out"
        );
        assert!(lease.loosen(Epoch(3), Moment(2_000), &mut guard));
        assert!(!lease.observation().is_bound);
        lease.accept(GRANT, Moment(2_000), &mut guard);
        assert!(lease::is_endless(lease.observation().until, Moment(2_000)));
        lease.tighten(Epoch(3), Moment(5_000), &mut guard);
        assert_eq!((guard.armed, lease.observation().is_bound), (None, false));
        assert!(lease.accept(GRANT, Moment(5_000), &mut guard));
        assert_eq!(guard.armed, Some((Epoch(3), Moment(7_000))));
        assert!(lease.observation().is_bound);
    }
}
