//! The leader's decision on an operator's request.

use crate::cluster::{Act, RequestResult, ResultCode};
use crate::procedure::Proposal;

/// A request that was not refused.
pub enum Decision {
    /// Answer without a change.
    Answer(RequestResult),
    /// The change to propose, the rule's name, the reason, and the answer once it is applied.
    Propose(Box<Act>, &'static str, String, RequestResult),
}

impl Decision {
    /// Proposes a change that is answered with `text`.
    pub fn done(act: Act, rule: &'static str, reason: String, text: impl Into<String>) -> Self {
        Self::Propose(
            Box::new(act),
            rule,
            reason,
            RequestResult::text(ResultCode::Done, text),
        )
    }

    /// Proposes a step of a procedure, and names the procedure in `response`.
    pub fn step(step: Proposal, response: RequestResult) -> Self {
        let response = RequestResult {
            procedure: Some(step.id),
            ..response
        };
        Self::Propose(Box::new(step.act), step.rule, step.reason, response)
    }
}

impl From<Proposal> for Decision {
    fn from(step: Proposal) -> Self {
        let response = RequestResult::text(ResultCode::Accepted, step.reason.clone());
        Self::step(step, response)
    }
}
