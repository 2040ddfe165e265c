//! Resolves the host names of the allowlist in the background, so that no request waits for DNS.

use super::access::Resolved;
use super::serve::{ConnectionSettings, member_hosts};
use matriarch_core::cluster::Facts;
use matriarch_watch::{Awaited, Latest};
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;
use tokio::net::lookup_host;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

/// Timeout for resolving one name.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(5);
/// How often the set of names is checked for changes.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Number of checks after which known names are resolved again.
const REFRESH_AFTER: u32 = 60;

/// Runs until cancelled. A name that cannot be resolved keeps its last addresses: a name server that is down must not lock out
/// the operators.
pub(super) async fn refresh_addresses(
    mut settings: watch::Receiver<Arc<ConnectionSettings>>,
    facts: watch::Receiver<Option<Arc<Facts>>>,
    resolved: watch::Sender<Arc<Resolved>>,
) {
    let mut known = BTreeSet::new();
    let mut checks = 0;
    loop {
        let access = settings.latest_and_update().access.clone();
        let wanted = access.names(&member_hosts(facts.latest().as_deref()));
        if wanted != known || checks >= REFRESH_AFTER {
            let old = resolved.latest();
            let found = look_up(&wanted, &old).await;
            resolved.send_replace(Arc::new(found));
            known = wanted;
            checks = 0;
        }
        checks += 1;
        if access.has_names() {
            sleep(CHECK_INTERVAL).await;
        } else if settings.changed().await.is_err() {
            // The API is stopping and cancels this task.
            std::future::pending::<()>().await;
        }
    }
}

async fn look_up(wanted: &BTreeSet<String>, old: &Resolved) -> Resolved {
    let mut found = Resolved::new();
    for name in wanted {
        let looked = timeout(LOOKUP_TIMEOUT, lookup_host((name.as_str(), 0))).await;
        let why = match looked {
            Ok(Ok(addresses)) => {
                let addresses = addresses.map(|address| address.ip().to_canonical());
                found.insert(name.clone(), addresses.collect());
                continue;
            }
            Ok(Err(error)) => error.to_string(),
            Err(_) => format!("timed out after {} s", LOOKUP_TIMEOUT.as_secs()),
        };
        match old.get(name).filter(|addresses| !addresses.is_empty()) {
            Some(addresses) => {
                found.insert(name.clone(), addresses.clone());
            }
            None => tracing::warn!(
                "restapi.allowlist: could not resolve host name {name}, so it matches no client: {why}"
            ),
        }
    }
    found
}
