//! The replication settings that a new cluster stores, and the end of a suspension of strict mode (`docs/design.md`, section 5).
//!
//! An absent key means asynchronous, and not strict, in every release. The defaults are therefore written into the first dynamic
//! configuration, and nothing changes them afterward.

use super::rules::{Verdict, healthy_epoch, propose};
use super::sites;
use super::sync::may_acknowledge;
use super::view::View;
use crate::cluster::{Act, BootstrapOffer, CrossSite, Member, MemberName, Refusal, State, refusal};
use serde_json::{Map, Value};
use std::collections::BTreeSet;

/// Whether commits wait for standbys.
pub const MODE: &str = "synchronous_mode";
/// Whether they also wait while there is none.
pub const STRICT: &str = "synchronous_mode_strict";
/// Whether they do not until the next standby is confirmed.
pub const SUSPENDED: &str = "synchronous_mode_strict_suspended";

/// What an operator must decide before a server is adopted.
pub const CHOICE: &str = "is not set, and an adoption does not change how commits are acknowledged unless you choose. Hint: set it to \
    quorum, with which commits wait for a standby, or to off, with which a failover can lose the latest commits";

/// The number of members, or of sites, with which strict mode survives the loss of one.
pub const REDUNDANT: usize = 3;

fn keys(config: &str) -> Option<Map<String, Value>> {
    serde_json::from_str(config).ok()
}

fn value<'a>(keys: &'a Map<String, Value>, key: &str) -> Option<&'a Value> {
    keys.get(key).filter(|value| !value.is_null())
}

/// Whether this dynamic configuration is known to lack a key.
pub fn lacks(config: &str, key: &str) -> bool {
    keys(config).is_some_and(|keys| value(&keys, key).is_none())
}

/// The dynamic configuration with this value, unless it has another one.
pub fn with_default(config: String, key: &str, default: impl Into<Value>) -> String {
    match keys(&config) {
        Some(mut keys) if value(&keys, key).is_none() => {
            keys.insert(key.to_owned(), default.into());
            Value::Object(keys).to_string()
        }
        _ => config,
    }
}

/// A configuration from Patroni or from a backup, with the choices of `bootstrap.dcs` that it lacks. Its own values remain, because
/// `bootstrap.dcs` may be as old as the cluster.
pub fn with_choices(mut config: String, dcs: &str) -> String {
    let dcs = keys(dcs).unwrap_or_default();
    for key in [MODE, STRICT, SUSPENDED] {
        if let Some(chosen) = value(&dcs, key) {
            config = with_default(config, key, chosen.clone());
        }
    }
    config
}

/// The configuration with the defaults of a new cluster. `domains`: how many of its nodes or sites can acknowledge commits. With fewer
/// than three, strict mode would stop writes at the first failure, so that choice is left to the operator.
pub fn with_defaults(config: String, domains: usize) -> String {
    let config = with_default(config, MODE, "quorum");
    if domains >= REDUNDANT {
        with_default(config, STRICT, true)
    } else {
        config
    }
}

/// The members that may acknowledge commits, including the primary.
pub fn acknowledging(state: &State) -> impl Iterator<Item = &Member> {
    let members = state.members.values();
    members.filter(|member| may_acknowledge(member) && !state.is_removed(&member.info.name))
}

/// How many of these members fail independently, as far as commits are concerned.
pub fn domains(state: &State, cross_site: CrossSite) -> usize {
    if cross_site == CrossSite::RemoteOnly {
        BTreeSet::from_iter(acknowledging(state).map(|member| &member.info.site)).len()
    } else {
        acknowledging(state).count()
    }
}

/// The first dynamic configuration. `unknown`: the nodes that have never reported, which are assumed to hold data.
///
/// # Errors
/// A server is to be adopted, and the operator has not chosen a mode.
pub(super) fn first_config(state: &State, offer: &BootstrapOffer, unknown: usize) -> Result<String, Refusal> {
    let config = offer.config.clone();
    if !offer.takes_defaults {
        return Ok(config);
    }
    if offer.existing.is_some() && lacks(&config, MODE) {
        return Err(refusal!("bootstrap.dcs.{MODE} {CHOICE}; then reload its daemon"));
    }
    let cross_site = keys(&config).and_then(|mut keys| keys.remove("synchronous_cross_site"));
    let domains = match cross_site.as_ref().and_then(Value::as_str) {
        Some(policy) if policy.eq_ignore_ascii_case("remote_only") => domains(state, CrossSite::RemoteOnly),
        _ => domains(state, CrossSite::Any) + unknown,
    };
    let config = with_defaults(config, domains);
    // The backup of a strict cluster would never accept a write on a single node.
    let is_alone = acknowledging(state).count() + unknown < 2;
    if offer.restores && is_alone && !lacks(&config, STRICT) {
        return Ok(with_default(config, SUSPENDED, true));
    }
    Ok(config)
}

/// The rule `resume-strict`.
pub(super) fn resume(view: &View<'_>) -> Option<Verdict> {
    let state = view.state;
    if !view.settings.is_strict_suspended || !state.sync.is_settled() || state.is_cutting_over() {
        return None;
    }
    healthy_epoch(view)?;
    let quorum = state.sync.current()?;
    let primary = view.holding()?;
    // An operator suspends strict mode because commits wait, possibly for standbys that have yet to be dropped.
    let advances = |name: &&MemberName| {
        view.fresh(name)
            .is_some_and(|standby| primary.sampled_at().since(standby.streamed_at) < view.max_report_age_ms())
    };
    let advancing = quorum.members.keys().filter(advances).count();
    let has_standby = quorum.count > 0 && advancing >= quorum.count as usize && primary.report.serves;
    let needs_other_site =
        view.settings.synchronous_cross_site == CrossSite::RemoteOnly && !sites::crosses(state, quorum);
    if !has_standby || needs_other_site {
        return None;
    }
    let mut keys = keys(&state.config)?;
    keys.shift_remove(SUSPENDED)?;
    let act = Act::Configure {
        config: Value::Object(keys).to_string(),
        ttl_ms: state.ttl_ms,
        paused: state.pause.is_on(),
    };
    propose(
        act,
        format!("a synchronous standby has caught up, so {STRICT} is no longer suspended"),
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::decide::script::Scenario;

    /// The members' names begin with their site; `w` is a witness and `x` has the tag `nosync`.
    fn first(names: &str, unknown: usize, source: &str, config: &str) -> String {
        let mut state = Scenario::empty(&Vec::from_iter(names.split(' '))).state;
        for (name, member) in &mut state.members {
            member.info.site = name.as_str().get(..1).map(str::to_owned);
            member.info.tags.nosync = name.as_str() == "x";
            if name.as_str() == "w" {
                member.info.postgres = None;
            }
        }
        let offer = BootstrapOffer {
            config: config.to_owned(),
            ttl_ms: 2_000,
            existing: ["server", "own data"].contains(&source).then_some(7),
            restores: source == "backup",
            end: None,
            standby: false,
            can_promote: true,
            received: None,
            takes_defaults: source != "own data",
        };
        let config = first_config(&state, &offer, unknown).unwrap_or_else(|why| why.message);
        config.replace("synchronous_", "").replace('"', "")
    }

    #[test]
    fn a_new_cluster_stores_the_defaults_that_its_members_can_afford() {
        const SAFE: &str = "{mode:quorum,mode_strict:true}";
        const OFF: &str = r#"{"synchronous_mode":false,"synchronous_mode_strict":false}"#;
        const ON: &str = r#"{"synchronous_mode":true}"#;
        const REMOTE: &str = r#"{"synchronous_mode":"on","synchronous_cross_site":"remote_only"}"#;
        #[rustfmt::skip]
        let cases = [
            ("a b c", 0, "initdb", "{}", SAFE),
            ("a b c", 0, "initdb", r#"{"synchronous_mode":null}"#, SAFE),
            ("a b", 1, "initdb", "{}", SAFE),
            ("a b c", 0, "backup", "{}", SAFE),
            ("a b w", 0, "initdb", "{}", "{mode:quorum}"),
            ("a b x", 0, "initdb", "{}", "{mode:quorum}"),
            ("a", 0, "initdb", "{}", "{mode:quorum}"),
            ("a b c", 0, "initdb", OFF, "{mode:false,mode_strict:false}"),
            ("a b c", 0, "server", ON, "{mode:true,mode_strict:true}"),
            ("a b c", 0, "own data", "{}", "{}"),
            ("a1 a2 b1 b2 w", 0, "initdb", REMOTE, "{mode:on,cross_site:remote_only}"),
            ("a b c", 0, "initdb", REMOTE, "{mode:on,cross_site:remote_only,mode_strict:true}"),
            ("a w", 0, "backup", r#"{"synchronous_mode_strict":1}"#, "{mode_strict:1,mode:quorum,mode_strict_suspended:true}"),
        ];
        for (names, unknown, source, config, expected) in cases {
            assert_eq!(
                first(names, unknown, source, config),
                expected,
                "{names}, {source}, {config}"
            );
        }
        assert!(first("a b c", 0, "server", "{}").starts_with("bootstrap.dcs.mode is not set"));
    }

    #[test]
    fn the_node_file_never_overrides_an_imported_choice() {
        let dcs = r#"{"ttl":9,"synchronous_mode":false,"synchronous_mode_strict":false}"#;
        assert_eq!(
            with_choices(r#"{"synchronous_mode":"quorum"}"#.to_owned(), dcs),
            r#"{"synchronous_mode":"quorum","synchronous_mode_strict":false}"#
        );
    }
}
