//! Notifies systemd: ready, reloading, stopping, and that the node loop is alive (`Type=notify`, `WatchdogSec=`).
//!
//! Without systemd there is no socket to notify, which is no error.

use crate::node::held_lease::HeldLease;
use matriarch_base::clock;
use matriarch_core::cluster::Moment;
use sd_notify::NotifyState;
use std::sync::Arc;
use std::time::Duration;

/// The shortest life of a daemon that exits with an error under systemd.
const SHORTEST_LIFE: Duration = Duration::from_secs(5);

/// Delays the exit of a daemon that has failed soon after its start; blocking. The unit restarts the daemon after 0.3 s, so that a crash
/// causes no failover. A permanent error, such as an invalid node file, would otherwise be logged three times a second.
pub(crate) fn throttle_restart(started: Moment) {
    if is_manager() {
        let lived = Duration::from_millis(clock::now().since(started));
        std::thread::sleep(SHORTEST_LIFE.saturating_sub(lived));
    }
}

/// Whether systemd has started this daemon.
pub(super) fn is_manager() -> bool {
    std::env::var_os("NOTIFY_SOCKET").is_some()
}

/// The REST API is open.
pub(crate) fn ready() {
    send(&[NotifyState::Ready, NotifyState::MainPid(std::process::id())]);
}

/// The node file is being read again; [`ready`] follows.
pub(crate) fn reloading() {
    let now = NotifyState::monotonic_usec_now();
    let states: Vec<_> = std::iter::once(NotifyState::Reloading).chain(now.ok()).collect();
    send(&states);
}

/// PostgreSQL is being stopped.
pub(crate) fn stopping() {
    send(&[NotifyState::Stopping]);
}

/// Feeds systemd's watchdog, if it is enabled, while the node loop runs; never ends.
pub(crate) async fn feed(held_lease: Arc<HeldLease>) {
    let Some(limit) = sd_notify::watchdog_enabled().filter(|limit| !limit.is_zero()) else {
        return std::future::pending().await;
    };
    // Two notifications may be lost or late before the third is missed.
    let pause = (limit / 3).max(Duration::from_millis(10));
    loop {
        if held_lease.may_report(clock::now()) {
            // A service manager that does not listen must not block a thread on which leases are renewed.
            let _ = tokio::task::spawn_blocking(|| send(&[NotifyState::Watchdog])).await;
        }
        tokio::time::sleep(pause).await;
    }
}

fn send(states: &[NotifyState<'_>]) {
    let _ = sd_notify::notify(states);
}
