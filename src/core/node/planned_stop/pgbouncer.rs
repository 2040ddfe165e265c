//! Has every PgBouncer paused between the preparation of a planned stop and the closing of the gate (`docs/design.md`, "Pooling").

use crate::cluster::{MemberName, Moment, Revision};
use crate::node::observation::{Observation, STALE_MS};
use crate::node::outputs::Outputs;

/// How long the primary waits for the pause, ms. All clients of a PgBouncer wait for its longest transaction meanwhile. On a busy
/// machine, a member may need two seconds before it can send `PAUSE`.
const PAUSE_WAIT_MS: u64 = 5_000;

/// A planned stop whose checkpoint is written.
#[derive(Debug)]
pub(super) struct PreparedStop {
    /// `None` if no member has a PgBouncer, and once the stop has begun.
    pause: Option<PauseRequest>,
}

/// The primary's request to pause PgBouncer.
#[derive(Clone, Copy, Debug)]
struct PauseRequest {
    id: Revision,
    /// The end of the wait; `None` once it is over.
    deadline: Option<Moment>,
}

impl PreparedStop {
    /// The id under which the pause is requested.
    pub(super) fn pause_request(&self) -> Option<Revision> {
        self.pause.map(|request| request.id)
    }

    /// Requests the pause if any member has a PgBouncer.
    pub(super) fn new(observed: &Observation) -> Self {
        let id = observed.state.revision;
        let pause = unpaused(observed, id).next().map(|_| PauseRequest {
            id,
            deadline: Some(observed.now.plus(PAUSE_WAIT_MS)),
        });
        Self { pause }
    }

    /// Ends the wait, and withdraws the request when the stop has begun.
    pub(super) fn update(&mut self, is_serving: bool, observed: &Observation, out: &mut Outputs) {
        if !is_serving {
            self.pause = None;
        }
        let Some(request) = &mut self.pause else {
            return;
        };
        let late: Vec<&str> = unpaused(observed, request.id).map(MemberName::as_str).collect();
        if late.is_empty() {
            request.deadline = None;
        } else if request.deadline.take_if(|at| observed.now >= *at).is_some() {
            out.warn(format!(
                "PgBouncer of {} has not paused within {PAUSE_WAIT_MS} ms; its open transactions may be \
                 terminated",
                late.join(", ")
            ));
        }
    }

    /// Whether the wait is over.
    pub(super) fn may_begin(&self) -> bool {
        self.pause.is_none_or(|request| request.deadline.is_none())
    }
}

/// The reachable members that have a PgBouncer and have not answered this request.
fn unpaused(observed: &Observation, id: Revision) -> impl Iterator<Item = &MemberName> {
    let me = &observed.config.name;
    let others = observed.answer.digest.iter();
    others
        .filter(move |aged| aged.age_ms < STALE_MS && aged.report.member() != me)
        .map(|aged| (aged.report.member(), aged.report.monitoring.pgbouncer))
        .chain([(me, observed.monitoring.pgbouncer)])
        .filter(move |(_, status)| status.is_some_and(|status| status.answered != Some(id)))
        .map(|(name, _)| name)
}
