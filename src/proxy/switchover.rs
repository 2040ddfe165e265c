//! Shortens the pause of a change of primary: connects to the next primary in advance, and notifies the old one when no session needs it.
//!
//! Neither affects safety. Without the notice, the old primary's daemon waits for a fixed time before it stops the server.

use super::messages::Routes;
use super::state::ProxyState;
use super::superuser::APPLICATION;
use matriarch_base::sql::DRAINED_APPLICATION;
use matriarch_core::cluster::{Endpoint, Epoch};
use matriarch_watch::Awaited;
use std::sync::Arc;
use std::time::Duration;

/// The interval at which the sessions are checked after the gate was shut.
const POLL_INTERVAL: Duration = Duration::from_millis(1);
/// The time limit of the notice, and of withdrawing it.
const NOTICE_TIMEOUT: Duration = Duration::from_secs(10);

/// Runs until the proxy exits.
pub(super) async fn run(proxy: Arc<ProxyState>) {
    let mut routes = proxy.routes.subscribe();
    let plan = |routes: &Routes| {
        (
            routes.epoch,
            routes.next.clone(),
            routes.rw.clone().filter(|old| routes.is_leaving(old)),
        )
    };
    loop {
        let planned = plan(&routes.latest_and_update());
        match &planned {
            (epoch, Some(next), Some(old)) => {
                tokio::join!(proxy.superuser.to(&proxy, next), give_notice(&proxy, old, *epoch));
            }
            (_, Some(next), None) => drop(proxy.superuser.to(&proxy, next).await),
            (epoch, None, Some(old)) => drop(give_notice(&proxy, old, *epoch).await),
            (_, None, None) => {}
        }
        if routes.when(|routes| plan(routes) != planned).await.is_err() {
            return;
        }
    }
}

/// Shows in the `application_name` of the proxy's own connection that the gate is shut and that all sessions have left the server.
async fn give_notice(proxy: &ProxyState, old: &Endpoint, epoch: Epoch) -> Option<()> {
    let mut routes = proxy.routes.subscribe();
    let client = proxy.superuser.to(proxy, old).await?;
    let has_changed = |routes: &Arc<Routes>| routes.epoch != epoch || !routes.is_leaving(old);
    // The leader cancels a switchover that does not proceed.
    let shut = routes.when(|routes| has_changed(routes) || routes.rw.is_none());
    shut.await.ok().filter(|routes| !has_changed(routes))?;
    let rename = async |name| {
        client
            .batch_execute(&format!("SET application_name = '{name}'"))
            .await
    };
    let notice = async {
        while !proxy.is_drained() {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        rename(DRAINED_APPLICATION).await.ok()?;
        std::future::pending::<Option<()>>().await
    };
    let is_over = routes.when(|routes| routes.epoch != epoch || routes.rw.is_some());
    tokio::select! {
        _ = tokio::time::timeout(NOTICE_TIMEOUT, notice) => {}
        _ = is_over => {}
    }
    // The gate may open again. Usually the server has stopped.
    tokio::time::timeout(NOTICE_TIMEOUT, rename(APPLICATION))
        .await
        .ok()?
        .ok()
}
