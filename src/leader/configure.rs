//! Changes the dynamic configuration for an operator: merges, checks and proposes the change on the Raft leader.

use super::orders::Decision;
use crate::cluster::{Act, MemberName, OrderResponse, OrderStatus, State};
use crate::config;
use crate::decide::rules;

/// Patroni answers 409 when the configuration has changed meanwhile, where HTTP would also allow 412.
const CONFIG_CHANGED: &str =
    "the configuration is not the one that If-Match names any more: read it again, nothing was changed";

/// Where a change would give a second site a primary.
const ENDS_STANDBY_CLUSTER: &str = "without standby_cluster this cluster gets a primary, and the one that it follows may still have \
    one: `matriarch promote-cluster` asks for the proof that it has not; nothing was changed";

/// Decides on the change in this state. A change without effect is answered with the present configuration. `promotes`: the
/// cluster that this one follows has no primary any more.
pub(super) fn configure(
    change: &str,
    whole: bool,
    if_match: Option<&str>,
    state: &State,
    promotes: bool,
) -> Decision {
    if state.config.is_empty() {
        return Decision::Answer(OrderResponse::text(
            OrderStatus::Unavailable,
            "the cluster has no configuration yet",
        ));
    }
    if if_match.is_some_and(|meant| !config::is_meant(meant, &state.config)) {
        return Decision::Answer(OrderResponse::text(OrderStatus::Conflict, CONFIG_CHANGED));
    }
    let text = match config::amended(&state.config, change, whole) {
        Ok(Some(text)) => text,
        Ok(None) => return Decision::Answer(OrderResponse::json(OrderStatus::Done, state.config.clone())),
        Err(why) => return Decision::Answer(OrderResponse::text(OrderStatus::Invalid, why)),
    };
    let mistyped = config::mistyped(&state.config, &text);
    if !mistyped.is_empty() {
        return Decision::Answer(OrderResponse::text(OrderStatus::Unsuitable, mistyped.join("; ")));
    }
    let settings = match config::settings(&text) {
        Ok(settings) => settings,
        Err(problems) => {
            let sentences: Vec<String> = problems.iter().map(ToString::to_string).collect();
            return Decision::Answer(OrderResponse::text(OrderStatus::Unsuitable, sentences.join("; ")));
        }
    };
    if settings.standby_cluster.is_none() && state.primacy.is_standby() && !promotes {
        return Decision::Answer(OrderResponse::text(
            OrderStatus::NotPossible,
            ENDS_STANDBY_CLUSTER,
        ));
    }
    let lead = Act::Lead {
        member: MemberName::from(""),
        epoch: state.epoch,
    };
    if let Some(why) = settings
        .standby_cluster
        .as_ref()
        .and_then(|_| rules::needs_upgrade(state, &lead))
    {
        return Decision::Answer(OrderResponse::text(OrderStatus::Unavailable, why));
    }
    let act = Act::Configure {
        config: text.clone(),
        ttl_ms: settings.ttl_ms,
        paused: settings.paused,
    };
    let verb = if whole { "replaced" } else { "changed" };
    let difference = config::difference(&state.config, &text);
    Decision::Propose(
        Box::new(act),
        "configure",
        format!("an operator {verb} the dynamic configuration: {difference}"),
        OrderResponse::json(OrderStatus::Done, text),
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    fn answered(change: &str, whole: bool) -> (Option<Act>, OrderResponse) {
        let state = State {
            config: r#"{"ttl":20,"loop_wait":2}"#.to_owned(),
            ..State::default()
        };
        match configure(change, whole, None, &state, false) {
            Decision::Answer(done) | Decision::NotYet(done) => (None, done),
            Decision::Propose(act, _, _, done) => (Some(*act), done),
        }
    }

    #[test]
    fn what_is_asked_is_proposed_whole() {
        let (act, done) = answered(r#"{"ttl":"2.5","foo":{"bar":1}}"#, false);
        let config = r#"{"ttl":"2.5","loop_wait":2,"foo":{"bar":1}}"#.to_owned();
        assert_eq!(
            done,
            OrderResponse::json(crate::cluster::OrderStatus::Done, config.clone())
        );
        assert_eq!(
            act,
            Some(Act::Configure {
                config,
                ttl_ms: 2_500,
                paused: false
            })
        );
        let (act, done) = answered(r#"{"ttl":3}"#, true);
        let config = r#"{"ttl":3}"#.to_owned();
        assert_eq!(
            done,
            OrderResponse::json(crate::cluster::OrderStatus::Done, config.clone())
        );
        assert_eq!(
            act,
            Some(Act::Configure {
                config,
                ttl_ms: 3_000,
                paused: false
            })
        );
    }

    #[test]
    fn what_changes_nothing_or_cannot_be_is_not_proposed() {
        let kept = OrderResponse::json(crate::cluster::OrderStatus::Done, r#"{"ttl":20,"loop_wait":2}"#);
        assert_eq!(answered(r#"{"ttl":"20","foo":null}"#, false), (None, kept));
        let why = "dynamic configuration: ttl: 400 s is more than 300 s";
        assert_eq!(
            answered(r#"{"ttl":400}"#, false),
            (
                None,
                OrderResponse::text(crate::cluster::OrderStatus::Unsuitable, why)
            )
        );
        let why = "dynamic configuration: tttl: is an unknown key and has no effect; the nearest known key is \"ttl\"";
        assert_eq!(
            answered(r#"{"tttl":5}"#, false),
            (
                None,
                OrderResponse::text(crate::cluster::OrderStatus::Unsuitable, why)
            )
        );
        let empty = configure("{}", false, None, &State::default(), false);
        assert!(matches!(empty, Decision::Answer(done) if done.http_status() == 503));
    }

    #[test]
    fn only_the_configuration_that_is_meant_is_changed() {
        let state = |ttl: u64| State {
            config: format!(r#"{{"ttl":{ttl}}}"#),
            ..State::default()
        };
        let seen = config::entity_tag(&state(20).config);
        for (if_match, now, allowed) in [
            (seen.as_str(), 20, true),
            (seen.as_str(), 21, false),
            ("*", 21, true),
            (&format!("\"other\", {seen}"), 20, true),
            (&format!("W/{seen}"), 20, false),
        ] {
            let decision = configure(r#"{"ttl":22}"#, false, Some(if_match), &state(now), false);
            assert_eq!(
                matches!(decision, Decision::Propose(..)),
                allowed,
                "{if_match} {now}"
            );
            assert!(allowed || matches!(decision, Decision::Answer(done) if done.http_status() == 409));
        }
    }
}
