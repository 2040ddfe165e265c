//! Ends a standby cluster for an operator. Two sites would both have a primary if only one of them knew of the change: the
//! demoted one hands out a token, which says where its primary stopped, and the other one asks for it. Where the other site is
//! lost, an operator's word takes its place and is recorded.

use super::configure::configure;
use super::orders::Decision;
use crate::cluster::{Act, OrderResponse, OrderStatus, SiteToken};
use crate::decide::view::View;

/// Removes `standby_cluster` once this cluster has all that the other one wrote; `None`: on the operator's word.
pub(super) fn promote_cluster(token: Option<&str>, view: &View<'_>) -> Decision {
    let state = view.state;
    let refused = |status, why: String| Decision::Answer(OrderResponse::text(status, why));
    let Some((holder, _)) = state.primacy.held().filter(|_| state.primacy.is_standby()) else {
        return refused(
            OrderStatus::NotPossible,
            "this cluster follows no other; it has a primary of its own".to_owned(),
        );
    };
    let (end, reason) = match token {
        None => (
            None,
            "an operator says that the other cluster has no primary any more".to_owned(),
        ),
        Some(text) => {
            let stopped: SiteToken = match text.parse() {
                Ok(token) => token,
                Err(bad) => return refused(OrderStatus::Invalid, format!("{bad}")),
            };
            if state.system_id != Some(stopped.system_id) {
                return refused(
                    OrderStatus::NotPossible,
                    "the token is of another database cluster".to_owned(),
                );
            }
            if !view.has_received(stopped.end) {
                let has = view
                    .primary_position()
                    .map_or("nothing yet".to_owned(), |lsn| lsn.to_string());
                return Decision::NotYet(OrderResponse::text(
                    OrderStatus::NotPossible,
                    format!(
                        "the other cluster wrote up to {} on timeline {}, {holder} has {has}: let it catch up first",
                        stopped.end.lsn, stopped.end.timeline
                    ),
                ));
            }
            let reason = format!("the primary of the other cluster stopped at {}", stopped.end.lsn);
            (Some(stopped.end), reason)
        }
    };
    match configure(r#"{"standby_cluster":null}"#, false, None, state, true) {
        Decision::Propose(act, _, _, done) => {
            let act = match *act {
                Act::Configure { config, .. } => Act::PromoteCluster { config, end },
                other => other,
            };
            Decision::Propose(Box::new(act), "promote-cluster", reason, done)
        }
        other => other,
    }
}
