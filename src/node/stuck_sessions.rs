//! Resets the connections of a fenced primary whose processes do not exit, as on a disk that hangs.
//!
//! The kernel keeps acknowledging packets for them, so neither a timeout nor a keepalive would send their clients to the next primary.

use crate::tcp::connections::{self, RESET_HINT};
use matriarch_core::config::Listen;
use matriarch_guard::GuardState;
use matriarch_watch::{Awaited, Latest};
use std::io;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::time::Duration;
use tokio::sync::watch;

/// The guard has sent SIGKILL by then, and a process that can exit has begun to.
const PATIENCE: Duration = Duration::from_millis(300);

/// Runs for as long as there is a guard.
pub async fn reset_after_fence(listen: Listen, mut guard: watch::Receiver<GuardState>) {
    while guard.when(|state| state.fencing).await.is_ok() {
        if tokio::time::timeout(PATIENCE, guard.when(|state| !state.fencing))
            .await
            .is_ok()
        {
            continue;
        }
        if let Err(why) = reset(&listen, &guard).await {
            tracing::warn!(
                "could not reset the connections of the stopped primary: {why}; its clients may hang. {RESET_HINT}"
            );
        }
        let _ = guard.when(|state| !state.fencing).await;
    }
}

async fn reset(listen: &Listen, guard: &watch::Receiver<GuardState>) -> io::Result<()> {
    let mut addresses = Vec::new();
    for host in listen.addresses.split(',').map(str::trim) {
        if host == "*" {
            addresses.push(SocketAddr::from((Ipv4Addr::UNSPECIFIED, listen.port)));
            addresses.push(SocketAddr::from((Ipv6Addr::UNSPECIFIED, listen.port)));
        } else {
            // PostgreSQL skips a name that it cannot resolve.
            addresses.extend(
                tokio::net::lookup_host((host, listen.port))
                    .await
                    .into_iter()
                    .flatten(),
            );
        }
    }
    // Until its listening socket is reset, the kernel accepts more connections.
    for _ in 0..2 {
        let sockets = connections::of_server(addresses.clone()).await?;
        // No other server can have started while the fence lasts.
        let state = guard.latest();
        if sockets.is_empty() || !state.fencing || !state.connected {
            break;
        }
        let count = sockets.len();
        connections::reset(sockets).await?;
        tracing::warn!("reset {count} sockets of the stopped primary, whose processes do not exit");
    }
    Ok(())
}
