//! Has every PgBouncer paused between the preparation of a planned stop and the closing of the gate (`docs/design.md`, "Pooling").

use super::Core;
use super::observation::{Observation, STALE_MS};
use crate::cluster::{Epoch, MemberName, Moment, Revision};

/// How long the primary waits for the pause, ms. All clients of a PgBouncer wait for its longest transaction meanwhile. On a busy
/// machine, a member may need two seconds before it can send `PAUSE`.
const PAUSE_WAIT_MS: u64 = 5_000;

/// The primary's request to pause PgBouncer.
#[derive(Clone, Copy, Debug)]
pub(super) struct PauseRequest {
    pub(super) id: Revision,
    /// The end of the wait; `None` once it is over.
    deadline: Option<Moment>,
}

impl Core {
    /// Records that a stop is prepared, and requests the pause if any member has a PgBouncer.
    pub(super) fn on_prepared(&mut self, epoch: Epoch, seen: &Observation) {
        let id = seen.state.revision;
        self.server.prepared = Some(epoch);
        self.server.pause_request = unpaused(seen, id).next().map(|_| PauseRequest {
            id,
            deadline: Some(seen.now.plus(PAUSE_WAIT_MS)),
        });
    }

    /// Ends the wait, and withdraws the request when the stop has begun or was canceled.
    pub(super) fn watch_pause_request(&mut self, seen: &Observation) {
        if self.server.prepared.is_none() || !self.is_serving() {
            self.server.pause_request = None;
        }
        let Some(request) = &mut self.server.pause_request else {
            return;
        };
        let late: Vec<&str> = unpaused(seen, request.id).map(MemberName::as_str).collect();
        if late.is_empty() {
            request.deadline = None;
        } else if request.deadline.take_if(|at| seen.now >= *at).is_some() {
            self.actions.warn(format!(
                "PgBouncer of {} has not paused within {PAUSE_WAIT_MS} ms; its open transactions may be terminated",
                late.join(", ")
            ));
        }
    }

    /// Whether the planned stop of this epoch may begin.
    pub(super) fn may_stop(&self, epoch: Epoch) -> bool {
        let request = self.server.pause_request;
        self.server.prepared == Some(epoch) && request.is_none_or(|request| request.deadline.is_none())
    }
}

/// The reachable members that have a PgBouncer and have not answered this request.
fn unpaused(seen: &Observation, id: Revision) -> impl Iterator<Item = &MemberName> {
    let me = &seen.config.name;
    let others = seen.answer.digest.iter();
    others
        .filter(move |aged| aged.age_ms < STALE_MS && aged.report.member() != me)
        .map(|aged| (aged.report.member(), aged.report.monitoring.pgbouncer))
        .chain([(me, seen.monitoring.pgbouncer)])
        .filter(move |(_, status)| status.is_some_and(|status| status.answered != Some(id)))
        .map(|(name, _)| name)
}
