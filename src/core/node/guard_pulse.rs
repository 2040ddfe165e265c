//! Notices a guard that hangs: it enforces no deadline, so nothing may be writable.

use super::action::Action;
use super::observation::Observation;
use super::outputs::Outputs;
use crate::cluster::Moment;

/// Time without a tick after which the guard counts as hung, ms; two are at most 100 ms apart while a deadline is set.
const STALLED_MS: u64 = 600;
/// At most so much of the time between two passes of the node loop counts, ms. What has stalled the daemon may have stalled the guard too.
const PASS_MS: u64 = 250;
/// Time that PostgreSQL gets to end its child processes before it is killed, ms.
const KILL_MS: u64 = 150;

/// The guard's ticks.
#[derive(Debug)]
pub(super) struct GuardPulse {
    /// The number of its ticks, and for how long the daemon has run since that changed, ms.
    ticks: (u64, u64),
    updated_at: Moment,
    /// The postmaster that is being stopped without the guard, and since when.
    killing: Option<(Option<i32>, Moment)>,
}

impl GuardPulse {
    pub(super) fn new(observed: &Observation) -> Self {
        Self {
            ticks: (observed.heartbeat, 0),
            updated_at: observed.now,
            killing: None,
        }
    }

    /// Returns whether the guard is alive; if it is not, PostgreSQL is stopped without it, and the lease is not renewed until
    /// the guard recovers.
    pub(super) fn update(&mut self, observed: &Observation, has_deadline: bool, out: &mut Outputs) -> bool {
        let now = observed.now;
        self.ticks.1 += now
            .since(std::mem::replace(&mut self.updated_at, now))
            .min(PASS_MS);
        if self.ticks.0 != observed.heartbeat || !has_deadline {
            self.ticks = (observed.heartbeat, 0);
            self.killing = None;
            return true;
        }
        // On a machine where even the guard runs late, leases are longer.
        if self.ticks.1 <= STALLED_MS.max(observed.state.ttl_ms / 4) {
            return true;
        }
        let pid = observed.guard.postmaster;
        if pid.is_none() && observed.guard.clean {
            return false;
        }
        if self.killing.is_none() {
            out.error("the guard process is unresponsive; stopping PostgreSQL without it");
        }
        let known = self.killing.filter(|(of, _)| *of == pid);
        let since = known.map_or(now, |(_, since)| since);
        self.killing = Some((pid, since));
        let hard = now.since(since) > KILL_MS;
        out.push(Action::Kill { pid, hard });
        false
    }
}
