//! Drains this member before systemd stops its daemon, so that a reboot is planned work, and two machines do not reboot together.

use crate::leader::ClusterRequests;
use matriarch_base::clock;
use matriarch_core::cluster::{ClusterRequest, DrainRequest, Facts, ResultCode};
use std::sync::Arc;
use std::time::Duration;

/// How long the stop waits for its turn and for the drain. `TimeoutStopSec` in the unit includes it.
const LIMIT: Duration = Duration::from_secs(60);
/// How long it waits for long transactions on its standby, ms.
const GRACE_MS: u64 = 30_000;
const POLL: Duration = Duration::from_millis(100);

/// Returns when the member is drained, or the daemon must stop without that.
pub(super) async fn before_stop(requests: &ClusterRequests, facts: Option<Arc<Facts>>) {
    let is_possible = |facts: &Arc<Facts>| {
        facts.is_fresh(clock::now()) && facts.state.members.len() > 1 && !facts.state.pause.is_on()
    };
    let Some(facts) = facts.filter(is_possible) else {
        return;
    };
    let request = ClusterRequest::Drain(DrainRequest {
        member: facts.me.to_string(),
        grace_ms: GRACE_MS,
        until_restart_of: Some(facts.report.run),
        is_follow_up: false,
    });
    let mut last = String::new();
    let drain = async {
        let mut progress_at = None;
        loop {
            let done = requests.ask(request.clone()).await;
            let is_new = std::mem::replace(&mut last, done.text) != last;
            match done.status {
                ResultCode::Done => return true,
                ResultCode::Accepted | ResultCode::NotYet => progress_at = Some(clock::now()),
                _ if progress_at.is_some_and(|at| clock::now().since(at) < DrainRequest::PATIENCE_MS) => {}
                _ => return false,
            }
            if is_new {
                tracing::info!("draining before the stop: {last}");
            }
            tokio::time::sleep(POLL).await;
        }
    };
    if tokio::time::timeout(LIMIT, drain).await != Ok(true) {
        tracing::warn!("stopping without a complete drain: {last}");
    }
}
