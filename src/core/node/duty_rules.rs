//! The table of rules for this node's duty: the first rule that returns a duty decides.
//!
//! `decide::duty` gives the duty that follows from the agreed state. It is the last row; every other row is an exception for
//! something that only this node knows. The order is essential: first the cases in which the agreed state does not apply, then
//! data that must be moved, then the exceptions for a primary, then those for a standby. The table is dumped to a golden file,
//! so that every change of rules is a reviewable diff.

use super::observation::Observation;
use super::{Core, other_clusters};
use crate::decide::duty::{self, Duty};

/// One row of the table.
pub(super) struct DutyRule {
    /// Name of the rule in `matriarch explain`.
    pub(super) name: &'static str,
    /// What it does, in one sentence.
    #[cfg_attr(not(test), allow(dead_code, reason = "only the golden file shows it"))]
    pub(super) description: &'static str,
    /// Returns the duty, given the agreed one; `None` leaves the decision to the next rule.
    evaluate: fn(&Core, &Observation, &Duty) -> Option<Duty>,
}

/// The name of the rule that applies when there is no exception.
pub(super) const AGREED: &str = "agreed";

/// The rules, in order.
pub(super) const DUTY_RULES: &[DutyRule] = &[
    DutyRule {
        name: "witness",
        description: "This node has no PostgreSQL: wait.",
        evaluate: |_, observed, _| {
            (!observed.has_postgres()).then(|| Duty::Wait("a witness only votes".to_owned()))
        },
    },
    DutyRule {
        name: "removed",
        description: "This node is no longer a member: shut its standby down.",
        evaluate: |core, observed, _| {
            duty::out_of_place(&core.local(observed), observed.group.expelled.as_ref()?)
        },
    },
    DutyRule {
        name: "catching-up",
        description: "The daemon has not caught up with the Raft leader: wait, but stop a primary that has no lease or \
            was demoted offline.",
        evaluate: |core, observed, _| (!core.is_caught_up).then(|| core.duty_before_catching_up(observed)),
    },
    DutyRule {
        name: "superseded-data",
        description: "The data predates a major upgrade: exchange it with that of the target instance, or wait for a \
            primary to clone.",
        evaluate: |core, observed, _| core.exchange_duty(observed),
    },
    DutyRule {
        name: "restore-data",
        description: "A restore lends or replaces the data directory: move the data.",
        evaluate: |core, observed, _| core.copy.restore_duty(&core.situation(observed)),
    },
    DutyRule {
        name: "server-failure",
        description: "The server, its disk or a required watchdog has failed: stop PostgreSQL immediately, unless \
            the cluster is paused.",
        evaluate: |core, observed, _| core.why_to_stop(observed).map(Duty::Fence),
    },
    DutyRule {
        name: "failsafe-promise",
        description: "This node has promised the previous primary not to take over: delay the promotion.",
        evaluate: |core, observed, agreed| core.failsafe.delay_promotion(observed, agreed),
    },
    DutyRule {
        name: "cutover",
        description: "The cutover of an upgrade or a restore has begun: the primary prepares it, and stops.",
        evaluate: |_, observed, agreed| match agreed {
            Duty::Serve(epoch) if observed.state.is_cutting_over() => Some(Duty::Cutover(*epoch)),
            _ => None,
        },
    },
    DutyRule {
        name: "cluster-demoted",
        description: "Another cluster has taken over, or an operator has demoted this one: stop the primary, and \
            start none.",
        evaluate: |core, observed, agreed| {
            other_clusters::yield_to_successor(&core.situation(observed), agreed)
        },
    },
    DutyRule {
        name: "poll-other-clusters",
        description: "A standby cluster may have been promoted during an outage: poll it before becoming primary.",
        evaluate: |core, observed, agreed| core.other_clusters.await_poll(observed, agreed),
    },
    DutyRule {
        name: "diverged-wal",
        description: "The data has WAL that the primary lacks on the same timeline: keep it for an operator.",
        evaluate: |core, _, agreed| core.copy.keep_diverged(agreed),
    },
    DutyRule {
        name: "unchecked-wal",
        description: "The Raft leader has not checked the WAL for divergence: neither start nor replace the data.",
        evaluate: |core, observed, agreed| core.copy.await_wal_check(&core.situation(observed), agreed),
    },
    DutyRule {
        name: "restored-backup",
        description: "The data was restored from the repository and has not streamed yet: follow instead of \
            rewinding or cloning.",
        evaluate: |core, observed, agreed| core.copy.trust_restored(observed, agreed),
    },
    DutyRule {
        name: "upstream-rewind",
        description: "The standby leader has WAL that the upstream cluster never acknowledged: rewind it.",
        evaluate: |core, observed, agreed| {
            core.copy
                .rewind_to_upstream(&core.situation(observed), core.operations.main(), agreed)
        },
    },
    DutyRule {
        name: AGREED,
        description: "No exception applies: do what follows from the agreed state.",
        evaluate: |_, _, agreed| Some(agreed.clone()),
    },
];

impl Core {
    /// The present duty, and the name of the rule that decided it.
    pub(super) fn decide_duty(&self, observed: &Observation) -> (&'static str, Duty) {
        let agreed = duty::duty(&observed.state, &self.local(observed), observed.now);
        DUTY_RULES
            .iter()
            .find_map(|rule| Some((rule.name, (rule.evaluate)(self, observed, &agreed)?)))
            .unwrap_or((AGREED, agreed))
    }
}
