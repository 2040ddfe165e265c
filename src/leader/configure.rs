//! Changes the dynamic configuration for an operator: merges, checks and proposes the change on the Raft leader.

use matriarch_core::cluster::{
    Act, MemberName, Moment, Refusal, RequestResult, ResultCode, Settings, SiteRequest, SiteToken, State,
    is_reserved_slot, name_conflict, refusal,
};
use matriarch_core::config;
use matriarch_core::decide::view::View;
use matriarch_core::leader::Decision;
use matriarch_core::procedure::overlap::{Activity, admit};
use matriarch_core::procedure::site_switch::{self, Permit};
use matriarch_core::procedure::upgrade;
use matriarch_core::text::shortened;

/// How much of a change is described in its Raft entry and in the history.
const MAX_REASON_BYTES: usize = 2_048;

/// Patroni answers 409 when the configuration has changed meanwhile, where HTTP would also allow 412.
pub const CONFIG_CHANGED: &str = "Config modification aborted due to concurrent changes";

/// The remedy for a change of a protected setting by another client.
pub const SEAL_HINT: &str = "use the command `matriarch` on a data node, as root or as the daemon's user";

/// Where a change would give a second site a primary.
const ENDS_STANDBY_CLUSTER: &str = "cannot remove standby_cluster: this would promote the cluster while the upstream cluster \
    may still have a primary. Hint: use `matriarch promote-cluster`";

/// Decides on the change in this state. A change without effect is answered with the present configuration, and one that adds
/// `standby_cluster` starts a site switch. `delayed` are the members that report `recovery_min_apply_delay`.
pub(super) fn configure(
    change: &str,
    (whole, is_sealed): (bool, bool),
    if_match: Option<&str>,
    state: &State,
    delayed: &[MemberName],
    wall_ms: u64,
) -> Result<Decision, Refusal> {
    if state.config.is_empty() {
        return Err(refusal!(Unavailable, "the cluster has no configuration yet"));
    }
    if if_match.is_some_and(|meant| !config::is_meant(meant, &state.config)) {
        return Err(refusal!(Conflict, "{CONFIG_CHANGED}"));
    }
    // The member that has forwarded it may run a release with other limits.
    config::check_request_size(change.as_bytes()).map_err(|why| refusal!(Invalid, "{why}"))?;
    let change = &if whole {
        config::with_daemons_keys(change, &state.config)
    } else {
        change.to_owned()
    };
    let Some((text, settings)) = amend(change, whole, state)? else {
        return Ok(Decision::Answer(RequestResult::json(
            ResultCode::Done,
            state.config.clone(),
        )));
    };
    let protected = config::changed_under_seal(&state.config, &text);
    if !is_sealed && !protected.is_empty() {
        let keys = protected.join(", ");
        return Err(refusal!(
            Unsuitable,
            "{keys} cannot be changed through the API. Hint: {SEAL_HINT}"
        ));
    }
    config::check_growth(&state.config, &text)
        .map_err(|why| refusal!(Unsuitable, "{why}. Hint: remove keys that are no longer needed"))?;
    let act = Act::Configure {
        config: text.clone(),
        ttl_ms: settings.ttl_ms,
        paused: settings.paused,
    };
    let verb = if whole { "replaced" } else { "changed" };
    let reason = format!(
        "an operator {verb} the dynamic configuration ({})",
        shortened(config::difference(&state.config, &text), MAX_REASON_BYTES)
    );
    let response = RequestResult::json(ResultCode::Done, text);
    let old = config::settings(&state.config).unwrap_or_default();
    if settings.paused && !old.paused {
        admit(state, Activity::Pause, None)?;
    }
    if let Some(name) = &old.backup_suspended
        && settings.backup_suspended != old.backup_suspended
    {
        return Err(refusal!(
            "cannot change backup_suspended: this cluster would write to {name}, which the original cluster may still use. \
             Hint: keep the key, or use `matriarch backup resume`"
        ));
    }
    if settings.drained != old.drained {
        return Err(refusal!(
            "cannot change drained. Hint: use `matriarch drain` and `matriarch undrain`"
        ));
    }
    check_slots(state, &old, &settings)?;
    matriarch_core::decide::sites::check_settings(state, &old, &settings)?;
    config::check_delays(state, delayed, &old, &settings)?;
    upgrade::check_settings(state, &old, &settings)?;
    let was_standby = old.standby_cluster.is_some();
    match (was_standby, settings.standby_cluster.is_some()) {
        (true, false) if state.primacy.is_standby() => return Err(refusal!("{ENDS_STANDBY_CLUSTER}")),
        (true, false) => admit(state, Activity::SiteSwitch, None)?,
        (false, true) if state.system_id.is_some() => {
            let mut demotion = site_switch::demote(state, act, wall_ms)?;
            demotion.reason += &format!("; {reason}");
            return Ok(Decision::step(demotion, response));
        }
        _ => {}
    }
    Ok(Decision::Propose(Box::new(act), "configure", reason, response))
}

/// Refuses a new permanent slot that has the name of another kind of slot.
fn check_slots(state: &State, old: &Settings, new: &Settings) -> Result<(), Refusal> {
    let mut added = new.slots.keys().filter(|name| !old.slots.contains_key(*name));
    if let Some(name) = added.find(|name| is_reserved_slot(name)) {
        return Err(refusal!(
            Unsuitable,
            "slots.{name}: this name is reserved for Matriarch. Hint: choose a different name"
        ));
    }
    for member in state.members.keys() {
        let conflict = |settings| name_conflict(member.as_str(), [], settings);
        if let (None, Some(why)) = (conflict(old), conflict(new)) {
            return Err(refusal!(
                Unsuitable,
                "{why}. Hint: choose a different name for that slot"
            ));
        }
    }
    Ok(())
}

/// Lets the cluster write to the repository from which it was created.
pub(super) fn resume_backups(state: &State) -> Result<Decision, Refusal> {
    if state.system_id.is_none() {
        return Err(refusal!(
            NotYet,
            "the cluster is still being created. Hint: see `matriarch list`"
        ));
    }
    let amended = amend(r#"{"backup_suspended":null,"isolated":null}"#, false, state)?;
    let (config, settings) = amended.ok_or_else(|| refusal!("backups are not suspended"))?;
    let act = Act::Configure {
        config,
        ttl_ms: settings.ttl_ms,
        paused: settings.paused,
    };
    let reason =
        "an operator confirmed that no other cluster writes to the archive; backups resume".to_owned();
    Ok(Decision::Propose(
        Box::new(act),
        "configure",
        reason,
        RequestResult::text(ResultCode::Done, "backups resume"),
    ))
}

/// Decides on a request that concerns another cluster.
pub(super) fn site(request: SiteRequest, received: Moment, view: &View<'_>) -> Result<Decision, Refusal> {
    let state = view.state;
    let promote = |permit| {
        let change = if matches!(permit, Permit::Detached) && site_switch::must_suspend_archiving(view)? {
            serde_json::json!({"standby_cluster": null, "backup_suspended": Settings::DETACHED})
        } else {
            serde_json::json!({"standby_cluster": null})
        };
        let amended = amend(&change.to_string(), false, state)?;
        let config = amended.map_or_else(|| state.config.clone(), |(text, _)| text);
        Ok(site_switch::promote(view, permit, config)?.into())
    };
    let issued = |token: SiteToken| {
        let reason = format!(
            "an operator issued token {token} for {}",
            state.describe_cluster(token.to)
        );
        Decision::done(Act::IssueToken(token), "site-switch", reason, token.to_string())
    };
    match request {
        SiteRequest::Promote(token) => promote(Permit::Token(token)),
        SiteRequest::TakeOver => promote(Permit::Lost(received)),
        SiteRequest::Detach => promote(Permit::Detached),
        SiteRequest::Issue(to) => site_switch::token::issue(view, to).map(issued),
        SiteRequest::Decline(token) => site_switch::token::decline(state, token).map(issued),
        SiteRequest::Forget(id) => {
            let known = state.remote_clusters.get(&id);
            let known = known.ok_or_else(|| {
                refusal!(
                    NotFound,
                    "no other cluster has ID {id}. Hint: see `matriarch site list`"
                )
            })?;
            let reason = format!("an operator removed the record of {known}");
            Ok(Decision::done(
                Act::ForgetCluster(id),
                "remote-cluster",
                reason,
                format!("removed the record of {known}"),
            ))
        }
    }
}

/// The configuration after a change, as text and parsed; `None` if the change has no effect.
fn amend(change: &str, whole: bool, state: &State) -> Result<Option<(String, Settings)>, Refusal> {
    let Some(text) =
        config::amended(&state.config, change, whole).map_err(|why| refusal!(Invalid, "{why}"))?
    else {
        return Ok(None);
    };
    let problems = match (config::mistyped(&state.config, &text), config::settings(&text)) {
        (mistyped, _) if !mistyped.is_empty() => mistyped,
        (_, Ok(settings)) => return Ok(Some((text, settings))),
        (_, Err(problems)) => problems.iter().map(ToString::to_string).collect(),
    };
    Err(refusal!(Unsuitable, "{}", problems.join("; ")))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn answered(change: &str, whole: bool) -> (Option<Act>, RequestResult) {
        let state = State {
            config: r#"{"ttl":20,"loop_wait":2}"#.to_owned(),
            ..State::default()
        };
        match configure(change, (whole, false), None, &state, &[], 0) {
            Err(refusal) => (None, refusal.into()),
            Ok(Decision::Answer(done)) => (None, done),
            Ok(Decision::Propose(act, _, _, done)) => (Some(*act), done),
        }
    }

    #[test]
    fn a_change_is_proposed_as_the_complete_configuration() {
        let (act, done) = answered(r#"{"ttl":"2.5","foo":{"bar":1}}"#, false);
        let config = r#"{"ttl":"2.5","loop_wait":2,"foo":{"bar":1}}"#.to_owned();
        assert_eq!(
            done,
            RequestResult::json(matriarch_core::cluster::ResultCode::Done, config.clone())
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
            RequestResult::json(matriarch_core::cluster::ResultCode::Done, config.clone())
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
    fn no_op_and_invalid_changes_are_not_proposed() {
        let kept = RequestResult::json(
            matriarch_core::cluster::ResultCode::Done,
            r#"{"ttl":20,"loop_wait":2}"#,
        );
        assert_eq!(answered(r#"{"ttl":"20","foo":null}"#, false), (None, kept));
        let why = "dynamic configuration: ttl: 400 s exceeds the maximum of 300 s";
        assert_eq!(
            answered(r#"{"ttl":400}"#, false),
            (
                None,
                RequestResult::text(matriarch_core::cluster::ResultCode::Unsuitable, why)
            )
        );
        let why =
            "dynamic configuration: tttl: is an unknown key and has no effect. Hint: did you mean \"ttl\"?";
        assert_eq!(
            answered(r#"{"tttl":5}"#, false),
            (
                None,
                RequestResult::text(matriarch_core::cluster::ResultCode::Unsuitable, why)
            )
        );
        let empty = configure("{}", (false, false), None, &State::default(), &[], 0);
        assert!(matches!(empty, Err(refusal) if refusal.status == ResultCode::Unavailable));
    }

    #[test]
    fn a_running_upgrade_refuses_incompatible_changes() {
        let mut state = State {
            config: r#"{"postgresql":{"parameters":{"wal_level":"logical"}}}"#.to_owned(),
            ..State::default()
        };
        state
            .procedures
            .push(crate::api::fixtures::upgrade(state.revision));
        let refusal = |change, state: &State| {
            configure(change, (false, false), None, state, &[], 0)
                .err()
                .map(|refusal| refusal.status)
        };
        assert_eq!(
            refusal(r#"{"postgresql":null}"#, &state),
            Some(ResultCode::Conflict)
        );
        assert_eq!(refusal(r#"{"pause":true}"#, &state), None);
        if let matriarch_core::cluster::Work::Upgrade(upgrade) = &mut state.procedures[0].work {
            upgrade.phase = matriarch_core::cluster::UpgradePhase::Exchange;
        }
        assert_eq!(refusal(r#"{"pause":true}"#, &state), Some(ResultCode::Conflict));
    }

    #[test]
    fn a_change_is_applied_only_if_the_entity_tag_matches() {
        let state = |ttl: u64| State {
            config: format!(r#"{{"ttl":{ttl}}}"#),
            ..State::default()
        };
        let current_tag = config::entity_tag(&state(20).config);
        for (if_match, now, allowed) in [
            (current_tag.as_str(), 20, true),
            (current_tag.as_str(), 21, false),
            ("*", 21, true),
            (&format!("\"other\", {current_tag}"), 20, true),
            (&format!("W/{current_tag}"), 20, false),
        ] {
            let decision = configure(
                r#"{"ttl":22}"#,
                (false, false),
                Some(if_match),
                &state(now),
                &[],
                0,
            );
            assert_eq!(
                matches!(decision, Ok(Decision::Propose(..))),
                allowed,
                "{if_match} {now}"
            );
            assert!(allowed || matches!(decision, Err(refusal) if refusal.status == ResultCode::Conflict));
        }
    }

    #[test]
    fn the_configuration_cannot_grow_beyond_the_limits_but_a_larger_one_can_shrink() {
        let list = |key: &str, count| serde_json::json!({ key: { "list": vec![0; count] } }).to_string();
        let refusal = |config: &str, change: &str| {
            let state = State {
                config: config.to_owned(),
                ..State::default()
            };
            let decision = configure(change, (false, false), None, &state, &[], 0);
            decision.err().map(|refusal| refusal.message).unwrap_or_default()
        };
        for (change, limit) in [
            (list("app", 500_000), "bytes, and the limit is 262144"),
            (list("app", 5_000), "values, and the limit is 5000"),
            (list(&"k".repeat(600), 1), "and the limit is 512"),
            (
                format!(r#"{{"app":{{"a":{}{}}}}}"#, "[".repeat(40), "]".repeat(40)),
                "and the limit is 32",
            ),
        ] {
            assert!(refusal("{}", &change).ends_with(limit), "{limit}");
        }
        assert_eq!(refusal("{}", &list("app", 3_000)), "");
        assert!(refusal(&list("app", 3_000), &list("other", 3_000)).contains("would have 6005 values"));
        let large = list("app", 6_000);
        assert!(refusal(&large, &list("other", 1)).contains("would have"));
        for change in [r#"{"pause":true}"#, r#"{"app":null}"#, &list("app", 10)] {
            assert_eq!(refusal(&large, change), "", "{change}");
        }
    }

    #[test]
    fn a_permanent_slot_cannot_take_the_name_of_another_kind_of_slot() {
        let mut state = State {
            config: "{}".to_owned(),
            ..State::default()
        };
        let member = matriarch_core::cluster::Member {
            info: matriarch_core::cluster::MemberInfo::default(),
            fitness: matriarch_core::cluster::Fitness::Fit,
        };
        state.members.insert("db-1".into(), member);
        let is_accepted = |change| configure(change, (false, false), None, &state, &[], 0).is_ok();
        assert!(is_accepted(r#"{"slots":{"db_1":{"type":"physical"}}}"#));
        assert!(!is_accepted(
            r#"{"slots":{"db_1":{"database":"a","plugin":"b"}}}"#
        ));
        assert!(!is_accepted(
            r#"{"slots":{"matriarch_archive":{"type":"physical"}}}"#
        ));
    }
}
