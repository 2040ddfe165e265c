//! This node's lease, shared by the node loop and the tasks that report.
//!
//! A grant moves the guard's deadline as soon as it arrives, so that a slow step of the node loop does not cost the
//! lease. If the loop hangs, `may_report` returns false, and the lease is no longer renewed.

use matriarch_core::cluster::{Epoch, LeaseGrant, Lsn, Moment};
use matriarch_core::node::LeaseObservation;
use matriarch_core::node::lease::{Enforcer, Lease};
use matriarch_guard::Guard;
use matriarch_watch::Latest;
use std::sync::{Mutex, MutexGuard, PoisonError};

/// This node's lease and the guard that enforces it.
pub struct HeldLease {
    guard: Option<Guard>,
    inner: Mutex<Inner>,
}

struct Inner {
    lease: Lease,
    /// When the node loop last made a step.
    loop_at: Moment,
    /// The members have extended it, because no voter answers.
    vouched: bool,
}

/// A witness has no guard, and never a lease.
struct ByGuard<'a>(&'a Option<Guard>);

impl Enforcer for ByGuard<'_> {
    fn arm(&mut self, epoch: Epoch, until: Moment) -> bool {
        let armed = self.0.as_ref().map(|guard| guard.arm(epoch, until));
        if let Some(Err(why)) = &armed {
            tracing::warn!("could not set the guard's lease deadline (epoch {epoch}): {why}");
        }
        matches!(armed, Some(Ok(())))
    }

    fn disarm(&mut self) {
        if let Some(guard) = self.0 {
            guard.disarm();
        }
    }

    fn is_free(&self) -> bool {
        self.0
            .as_ref()
            .is_some_and(|guard| guard.watch().latest().armed.is_none())
    }
}

impl HeldLease {
    /// Starts without a lease. A witness has no guard.
    pub fn new(guard: Option<Guard>, now: Moment) -> Self {
        let inner = Inner {
            lease: Lease::default(),
            loop_at: now,
            vouched: false,
        };
        Self {
            guard,
            inner: Mutex::new(inner),
        }
    }

    fn lock(&self) -> MutexGuard<'_, Inner> {
        self.inner.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The lease as decisions depend on it.
    pub fn observe(&self) -> LeaseObservation {
        let inner = self.lock();
        LeaseObservation {
            is_vouched: inner.vouched,
            ..inner.lease.observation()
        }
    }

    /// Records a step of the node loop.
    pub fn passed(&self, now: Moment) {
        let mut inner = self.lock();
        inner.loop_at = inner.loop_at.max(now);
    }

    /// Whether the node loop is alive, so that its report may be sent.
    pub fn may_report(&self, now: Moment) -> bool {
        let inner = self.lock();
        now.since(inner.loop_at) < inner.lease.patience_ms()
    }

    /// Applies a grant in the answer to the report sent at `sent_at`.
    pub fn accept(&self, grant: LeaseGrant, sent_at: Moment) {
        let mut inner = self.lock();
        inner.vouched = false;
        if inner.lease.accept(grant, sent_at, &mut ByGuard(&self.guard)) {
            tracing::info!("the primary's lease (epoch {}) is enforced again", grant.epoch);
        }
    }

    /// Extends the lease by the promises of all members, asked for at `sent_at`.
    pub fn vouch(&self, grant: LeaseGrant, sent_at: Moment) {
        let mut inner = self.lock();
        inner.vouched = true;
        inner.lease.vouch(grant, sent_at, &mut ByGuard(&self.guard));
    }

    /// Removes the deadline of a running lease, because the cluster is paused.
    pub fn loosen(&self, epoch: Epoch, now: Moment) {
        if self.lock().lease.loosen(epoch, now, &mut ByGuard(&self.guard)) {
            tracing::info!(
                "cluster is paused: the primary keeps running even if its lease (epoch {epoch}) expires"
            );
        }
    }

    /// Lets the next grant set a deadline again after a pause.
    pub fn tighten(&self, epoch: Epoch, now: Moment) {
        self.lock().lease.tighten(epoch, now, &mut ByGuard(&self.guard));
    }

    /// Has the guard enforce the deadline of every grant for `epoch` from now on; returns false if there is no lease yet.
    pub fn enforce(&self, epoch: Epoch) -> bool {
        self.lock().lease.enforce(epoch, &mut ByGuard(&self.guard))
    }

    /// Takes over the deadline that an earlier daemon has left with the guard.
    pub fn resume(&self, epoch: Epoch, until: Moment, now: Moment) {
        self.lock().lease.resume(epoch, until, now);
    }

    /// Has the guard drop the deadline, because no process of a primary is left.
    pub fn stand_down(&self) {
        self.lock().lease.stand_down(&mut ByGuard(&self.guard));
    }

    /// Tells the guard a position near the end of the WAL, where it would start reading without this daemon.
    pub fn note_position(&self, position: Option<Lsn>) {
        if let (Some(guard), Some(position)) = (&self.guard, position) {
            guard.note_position(position);
        }
    }
}
