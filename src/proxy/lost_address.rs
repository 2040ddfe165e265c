//! Ends the sessions whose clients have left with the virtual IP, if no daemon is there to reset them, or PgBouncer cannot notice that.
//!
//! The kernel removes that address when its daemon no longer renews it. No packet passes afterward, so the clients' open transactions would
//! keep their locks while those clients repeat them at the next holder.

use super::state::ProxyState;
use matriarch_base::sys::local_networks;
use matriarch_watch::Latest;
use std::sync::Arc;
use std::time::Duration;

/// The address outlives its last renewal by more than twice this.
const INTERVAL_MS: u64 = 500;

/// Runs until the proxy exits.
pub(super) async fn run(proxy: Arc<ProxyState>) {
    let mut was_here = false;
    loop {
        tokio::time::sleep(Duration::from_millis(INTERVAL_MS)).await;
        let options = proxy.options.latest();
        let Some(address) = options.virtual_ip else {
            was_here = false;
            continue;
        };
        let is_unattended = proxy.daemon_silent_ms() >= INTERVAL_MS || options.is_pooler_down;
        let Ok(networks) = local_networks() else { continue };
        let is_here = networks.iter().any(|(_, network)| network.addr() == address);
        if was_here && !is_here && is_unattended {
            proxy.lose_address();
        }
        was_here = is_here;
    }
}
