//! This node's lease of the proxies' virtual IP address, held only while its own proxy runs.

use super::Hold;
use matriarch_core::cluster::{Moment, VipStatus};
use std::sync::{Mutex, MutexGuard, PoisonError};
use tokio::sync::watch;

/// Time without a failure before the address is requested, ms. A response takes at most half of this, so that one to a
/// report from before a failure is not taken for one from after it.
const STABLE_MS: u64 = 1_000;

/// The lease, shared by the node loop, which requests the address, and the reporter, which receives the grants.
#[derive(Debug, Default)]
pub struct VipLease {
    inner: Mutex<Inner>,
    changed: watch::Sender<()>,
}

#[derive(Debug, Default)]
struct Inner {
    /// Until when this node may hold the address, on this machine's boot-time clock.
    until: Moment,
    /// When the last grant runs out, even if it was ended early. The kernel removes the address then.
    expires: Option<Moment>,
    /// When this daemon first looked for the address.
    started_at: Option<Moment>,
    /// When its proxy was last found not to run.
    failed_at: Option<Moment>,
    has_run: bool,
    wants: bool,
    is_withdrawn: bool,
}

impl VipLease {
    fn lock(&self) -> MutexGuard<'_, Inner> {
        self.inner.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Records whether the proxy runs and whether the address is here; returns the status to report.
    pub fn update(&self, proxy_runs: bool, hold: Hold, now: Moment) -> VipStatus {
        let mut inner = self.lock();
        inner.started_at.get_or_insert(now);
        // A restarted daemon must renew the address before it expires, so the time until it finds its proxy is no failure.
        let is_starting = !inner.has_run && matches!(hold, Hold::Unknown | Hold::Here);
        inner.has_run |= proxy_runs;
        if !proxy_runs && !is_starting || hold == Hold::Failed {
            inner.failed_at = Some(now);
        }
        inner.wants = proxy_runs && inner.failed_at.is_none_or(|at| now.since(at) >= STABLE_MS);
        if !inner.wants {
            inner.until = Moment(0);
        }
        match (now < inner.until, hold) {
            (true, _) | (_, Hold::Here) => VipStatus::Holding,
            // Neither claimed nor released: whether an earlier daemon has left the address here is not known yet.
            (false, Hold::Unknown) => VipStatus::Eligible,
            (false, _) if inner.wants => VipStatus::Eligible,
            (false, _) => VipStatus::No,
        }
    }

    /// Applies a grant of `ttl_ms`, counted from when the report was sent.
    pub fn accept(&self, ttl_ms: u64, sent_at: Moment) {
        let mut inner = self.lock();
        if inner.wants && !inner.is_withdrawn {
            if inner.until <= sent_at {
                self.changed.send_replace(());
            }
            inner.until = inner.until.max(sent_at.plus(ttl_ms));
            inner.expires = inner.expires.max(Some(inner.until));
        }
    }

    /// The status to send `now`, if `update` has last returned `status`. That may be long ago, as after a stall of the daemon, and a new
    /// leader would believe a claim to an address that another member has received since.
    pub fn reported(&self, status: VipStatus, ttl_ms: u64, now: Moment) -> VipStatus {
        let inner = self.lock();
        // An address that an earlier daemon has left lasts no longer than one grant.
        let expires = inner.expires.or(inner.started_at.map(|at| at.plus(ttl_ms)));
        match status {
            _ if inner.is_withdrawn => VipStatus::No,
            VipStatus::Holding if expires.is_none_or(|at| at <= now) => VipStatus::Eligible,
            status => status,
        }
    }

    /// Lets the leader give the address to another member at once, until it is readmitted. The last grant remains.
    pub fn withdraw(&self) {
        self.lock().is_withdrawn = true;
    }

    /// Lets this node have the address again.
    pub fn readmit(&self) {
        self.lock().is_withdrawn = false;
    }

    /// Whether this node reports that it cannot have the address, even while it has it.
    pub fn is_withdrawn(&self) -> bool {
        self.lock().is_withdrawn
    }

    /// Ends the last grant.
    pub fn end(&self) {
        self.lock().until = Moment(0);
        self.changed.send_replace(());
    }

    /// Notifies of a lease that begins, or is ended.
    pub fn changes(&self) -> watch::Receiver<()> {
        self.changed.subscribe()
    }

    /// Until when this node may hold the address.
    pub fn until(&self) -> Moment {
        self.lock().until
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_lease_ends_with_the_proxy_and_is_reported_once_the_virtual_ip_is_removed() {
        let vip_lease = VipLease::default();
        let update = |proxy_runs, hold, now| vip_lease.update(proxy_runs, hold, Moment(now));
        assert_eq!(update(true, Hold::Unknown, 5), VipStatus::Eligible);
        assert_eq!(update(true, Hold::Elsewhere, 10), VipStatus::Eligible);
        vip_lease.accept(2_000, Moment(10));
        assert_eq!(
            (update(true, Hold::Elsewhere, 20), vip_lease.until()),
            (VipStatus::Holding, Moment(2_010))
        );
        assert_eq!(
            (update(false, Hold::Here, 30), vip_lease.until()),
            (VipStatus::Holding, Moment(0))
        );
        assert_eq!(update(false, Hold::Elsewhere, 40), VipStatus::No);
        vip_lease.accept(2_000, Moment(20));
        assert_eq!(
            update(true, Hold::Elsewhere, 50),
            VipStatus::No,
            "it may be gone again soon"
        );
        vip_lease.accept(2_000, Moment(45));
        assert_eq!(
            (update(true, Hold::Elsewhere, 1_040), vip_lease.until()),
            (VipStatus::Eligible, Moment(0))
        );
        assert_eq!(update(true, Hold::Failed, 1_050), VipStatus::No);
    }

    #[test]
    fn a_restarted_holder_renews_as_soon_as_it_has_found_its_proxy() {
        for (hold, until) in [(Hold::Here, 2_020), (Hold::Elsewhere, 0)] {
            let vip_lease = VipLease::default();
            vip_lease.update(false, Hold::Unknown, Moment(0));
            vip_lease.update(false, hold, Moment(10));
            vip_lease.update(true, hold, Moment(20));
            vip_lease.accept(2_000, Moment(20));
            assert_eq!(vip_lease.until(), Moment(until));
        }
    }

    #[test]
    fn a_claim_ends_with_the_lifetime_of_the_address() {
        for (grant, expires) in [(Some(500), 2_500), (None, 2_000)] {
            let vip_lease = VipLease::default();
            vip_lease.update(true, Hold::Here, Moment(0));
            if let Some(sent_at) = grant {
                vip_lease.accept(2_000, Moment(sent_at));
            }
            let reported = |now| {
                let status = vip_lease.update(true, Hold::Here, Moment(now));
                vip_lease.reported(status, 2_000, Moment(now))
            };
            assert_eq!(reported(expires - 1), VipStatus::Holding);
            assert_eq!(reported(expires), VipStatus::Eligible);
        }
    }

    #[test]
    fn the_lease_expires_without_renewal() {
        let vip_lease = VipLease::default();
        vip_lease.update(true, Hold::Elsewhere, Moment(0));
        vip_lease.accept(2_000, Moment(5));
        assert_eq!(
            vip_lease.update(true, Hold::Elsewhere, Moment(2_005)),
            VipStatus::Eligible
        );
    }
}
