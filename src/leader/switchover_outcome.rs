//! The outcome of a switchover, as the node that received the request finds it in the agreed state.

use super::requests::ClusterRequests;
use super::switchover::title;
use crate::cluster::{MemberName, Primacy, RequestResult, ResultCode, Revision, State, SwitchoverRequest};
use matriarch_raft::{Awaited, Latest};
use std::time::Duration;

/// Patroni waits for twice `loop_wait`, and for at least twice this many seconds.
const LEAST_S: u64 = 10;

impl ClusterRequests {
    /// Waits until the switchover recorded at revision `asked` is over; `before` was the primary then.
    pub(super) async fn outcome(
        &self,
        order: &SwitchoverRequest,
        before: Option<MemberName>,
        asked: Revision,
    ) -> RequestResult {
        let patience = 2 * self.settings.latest().loop_wait_s.max(LEAST_S);
        let mut state = self.state.clone();
        let over = state.when(|state| state.revision >= asked && is_over(state, asked));
        let over = tokio::time::timeout(Duration::from_secs(patience), over).await;
        let settled = match over {
            Ok(Ok(state)) => Some(state),
            _ => None,
        };
        answer(order, before.as_ref(), settled.as_deref())
    }
}

/// The switchover is no longer recorded, and a primary is confirmed.
fn is_over(state: &State, asked: Revision) -> bool {
    let left = state
        .switchover
        .as_ref()
        .is_some_and(|present| present.asked == asked);
    !left && matches!(state.primacy, Primacy::Held { .. }) && state.is_confirmed()
}

/// Patroni's status code and message.
fn answer(order: &SwitchoverRequest, before: Option<&MemberName>, settled: Option<&State>) -> RequestResult {
    let (verb, word) = if order.failover && order.leader.is_none() {
        ("failed", "failover")
    } else {
        ("switched", "switchover")
    };
    let Some(state) = settled else {
        return RequestResult::text(ResultCode::Unknown, format!("{} status unknown", title(word)));
    };
    let now = state.primacy.holder().filter(|now| before != Some(*now));
    match (now, order.candidate.as_deref()) {
        (None, _) => RequestResult::text(ResultCode::Unavailable, format!("{} failed", title(word))),
        (Some(now), Some(wanted)) if wanted != now.as_str() => RequestResult::text(
            ResultCode::Done,
            format!("{} over to \"{now}\" instead of \"{wanted}\"", title(verb)),
        ),
        (Some(now), _) => {
            RequestResult::text(ResultCode::Done, format!("Successfully {verb} over to \"{now}\""))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::decide::script::Scenario;

    #[test]
    fn patroni_texts() {
        let scenario = Scenario::healthy_cluster(&["b", "a", "c"]);
        let order = |failover, candidate: Option<&str>| SwitchoverRequest {
            failover,
            leader: (!failover).then(|| "a".to_owned()),
            candidate: candidate.map(str::to_owned),
            ..SwitchoverRequest::default()
        };
        let (a, b) = (MemberName::from("a"), MemberName::from("b"));
        let now = Some(&scenario.state);
        for (failover, candidate, before, state, status, text) in [
            (
                false,
                Some("b"),
                &a,
                now,
                200,
                "Successfully switched over to \"b\"",
            ),
            (false, None, &a, now, 200, "Successfully switched over to \"b\""),
            (true, Some("b"), &a, now, 200, "Successfully failed over to \"b\""),
            (
                false,
                Some("c"),
                &a,
                now,
                200,
                "Switched over to \"b\" instead of \"c\"",
            ),
            (false, Some("c"), &b, now, 503, "Switchover failed"),
            (true, Some("c"), &b, now, 503, "Failover failed"),
            (false, Some("b"), &a, None, 503, "Switchover status unknown"),
        ] {
            let done = answer(&order(failover, candidate), Some(before), state);
            assert_eq!((done.http_status().as_u16(), done.text.as_str()), (status, text));
        }
    }
}
