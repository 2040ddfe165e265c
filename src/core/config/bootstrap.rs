//! The first dynamic configuration of a cluster that is created from existing data.

use super::gucs::{self, Rule};
use super::problem::Invalid;
use super::settings;
use crate::cluster::SyncMode;
use crate::decide::sync_defaults::{self, REDUNDANT, SUSPENDED};
use serde_json::{Map, Value};
use std::collections::BTreeMap;

/// Parameters that must agree on all nodes and must not decrease unless the operator requests it, such as `max_connections`.
/// Their values are read from the existing server.
pub fn inherited_parameters() -> impl Iterator<Item = &'static str> {
    gucs::CONTROLLED
        .iter()
        .filter(|row| {
            matches!(row.rule, Rule::AtLeastBytes(_))
                || (row.on_command_line && matches!(row.rule, Rule::AtLeast(_) | Rule::WalLevel | Rule::Flag))
        })
        .map(|row| row.name)
}

/// Patroni's copy of the dynamic configuration in the data directory.
pub const KEPT_BY_PATRONI: &str = "patroni.dynamic.json";

/// Seconds; Patroni accepts no shorter `ttl`, and none with a unit.
const PATRONI_LEAST_TTL: u64 = crate::decide::lease::PATRONI_LEAST_TTL_MS / 1_000;

/// The initial dynamic configuration of a cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct InitialConfig {
    /// JSON text.
    pub text: String,
    /// Whether it is Patroni's copy.
    pub kept: bool,
    /// Keys of Patroni's copy that are not taken over, each with the reason.
    pub left_out: Vec<String>,
}

impl InitialConfig {
    /// The text for the adoption of a server. One that may commit alone keeps serving until its first standby has caught up, which can
    /// take as long as a clone. `has_synchronous_standbys`: its `synchronous_standby_names` is not empty.
    pub fn adopted(self, dcs: &str, has_synchronous_standbys: bool) -> String {
        let is_strict = |text: &str| {
            settings::settings(text)
                .is_ok_and(|it| it.synchronous_mode != SyncMode::Off && it.synchronous_mode_strict)
        };
        // Patroni empties the names when the last standby is lost, unless it is strict.
        let was_strict = if self.kept {
            is_strict(&self.text)
        } else {
            has_synchronous_standbys
        };
        let text = sync_defaults::with_choices(self.text, dcs);
        if !was_strict && is_strict(&sync_defaults::with_defaults(text.clone(), REDUNDANT)) {
            sync_defaults::with_default(text, SUSPENDED, true)
        } else {
            text
        }
    }
}

/// The initial dynamic configuration: Patroni's copy beside the data, else `bootstrap.dcs`. Parameters currently in force are
/// added if they exceed the default and are not mentioned.
///
/// A pause set in Patroni is dropped. A `ttl` in `bootstrap.dcs` that was written for Matriarch takes precedence. Keys of
/// Patroni's copy that cannot be used are left out one by one.
pub fn founding(dcs: &str, patroni: Option<&str>, in_force: &BTreeMap<String, String>) -> InitialConfig {
    let mut left_out = Vec::new();
    let taken = patroni.and_then(|text| {
        let taken = take_over(text, dcs, &mut left_out);
        taken
            .map_err(|why| left_out = vec![format!("{why}; using bootstrap.dcs instead")])
            .ok()
    });
    let kept = taken.is_some();
    let text = taken.unwrap_or_else(|| dcs.to_owned());
    let merged = inherit(&text, in_force).filter(|merged| settings::settings(merged).is_ok());
    InitialConfig {
        text: merged.unwrap_or(text),
        kept,
        left_out,
    }
}

/// Patroni's copy without the keys that cannot be used; an error if nothing can be used.
fn take_over(kept: &str, dcs: &str, left_out: &mut Vec<String>) -> Result<String, Invalid> {
    let mut root: Value =
        serde_json::from_str(kept).map_err(|error| Invalid(format!("invalid JSON: {error}")))?;
    let keys = root.as_object_mut().ok_or(Invalid::new("not a JSON object"))?;
    // `patronictl pause` is run before Patroni is stopped, and nothing would end that pause after the migration.
    keys.remove("pause");
    if let Some(ttl) = our_ttl(dcs) {
        keys.insert("ttl".to_owned(), ttl);
    }
    loop {
        let text = root.to_string();
        let Err(problems) = settings::settings(&text) else {
            return Ok(text);
        };
        let mut fewer = false;
        for problem in &problems {
            if remove(&mut root, &problem.key) {
                fewer = true;
                left_out.push(format!("{}: {}", problem.key, problem.message));
            }
        }
        if !fewer {
            return Err(Invalid(
                problems.first().map(ToString::to_string).unwrap_or_default(),
            ));
        }
    }
}

/// A `ttl` in seconds, written so that it takes precedence over Patroni's.
pub(super) fn ttl_for_us(seconds: &str) -> String {
    let unit = if is_accepted_by_patroni(seconds) { "s" } else { "" };
    format!("{seconds}{unit}")
}

fn is_accepted_by_patroni(ttl: &str) -> bool {
    let seconds = ttl.trim().parse::<u64>();
    seconds.is_ok_and(|seconds| seconds >= PATRONI_LEAST_TTL)
}

/// The `ttl` of `bootstrap.dcs`, unless Patroni would have accepted it: then it may be older than the migration.
fn our_ttl(dcs: &str) -> Option<Value> {
    let dcs: Value = serde_json::from_str(dcs).ok()?;
    let ttl = dcs.get("ttl").filter(|ttl| !ttl.is_null())?;
    let written = ttl.as_str().map_or_else(|| ttl.to_string(), str::to_owned);
    (!is_accepted_by_patroni(&written)).then(|| ttl.clone())
}

/// Removes the value at a path of keys joined by dots. A key may contain dots itself, as `pg_stat_statements.max` does.
fn remove(value: &mut Value, path: &str) -> bool {
    let Some(keys) = value.as_object_mut() else {
        return false;
    };
    keys.remove(path).is_some()
        || path.match_indices('.').any(|(dot, _)| {
            let (Some(first), Some(rest)) = (path.get(..dot), path.get(dot + 1..)) else {
                return false;
            };
            keys.get_mut(first).is_some_and(|inner| remove(inner, rest))
        })
}

fn inherit(text: &str, in_force: &BTreeMap<String, String>) -> Option<String> {
    let mut root: Map<String, Value> = serde_json::from_str(text).ok()?;
    let parameters = section(section(&mut root, "postgresql")?, "parameters")?;
    let mut changed = false;
    for (name, value) in in_force {
        let mentioned = parameters.keys().any(|known| known.eq_ignore_ascii_case(name));
        if !mentioned && exceeds_default(name, value) {
            parameters.insert(name.clone(), Value::String(value.clone()));
            changed = true;
        }
    }
    changed.then(|| Value::Object(root).to_string())
}

/// The mapping under this key, which is added if it is missing or empty.
fn section<'a>(parent: &'a mut Map<String, Value>, key: &str) -> Option<&'a mut Map<String, Value>> {
    let value = parent.entry(key).or_insert(Value::Null);
    if value.is_null() {
        *value = Value::Object(Map::new());
    }
    value.as_object_mut()
}

fn exceeds_default(name: &str, value: &str) -> bool {
    let Some(row) = gucs::controlled(name) else {
        return false;
    };
    match (row.rule, row.validate(value)) {
        (Rule::AtLeast(_), Ok(value)) => {
            let number = |text: &str| text.parse::<i64>().unwrap_or(0);
            number(&value) > number(row.default)
        }
        (Rule::AtLeastBytes(_), Ok(value)) => {
            super::units::bytes(&value, 1 << 20) > super::units::bytes(row.default, 1 << 20)
        }
        (Rule::WalLevel | Rule::Flag, Ok(value)) => value != row.default,
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn in_force(given: &[(&str, &str)]) -> BTreeMap<String, String> {
        let text = |(name, value): &(&str, &str)| ((*name).to_owned(), (*value).to_owned());
        given.iter().map(text).collect()
    }

    #[test]
    fn bootstrap_keeps_the_parameter_values_in_effect() {
        let old = in_force(&[
            ("max_connections", "500"),
            ("max_wal_senders", "5"),
            ("wal_level", "logical"),
            ("track_commit_timestamp", "off"),
            ("max_prepared_transactions", "0"),
            ("max_replication_slots", "40"),
        ]);
        let file = r#"{"ttl":3,"postgresql":{"parameters":{"max_replication_slots":20}}}"#;
        let json: Value = serde_json::from_str(&founding(file, None, &old).text).unwrap();
        assert_eq!(json["ttl"], 3);
        assert_eq!(
            json["postgresql"]["parameters"],
            serde_json::json!({"max_connections": "500", "max_replication_slots": 20, "wal_level": "logical"})
        );
        // Without parameters to add the text stays as it is; values below the cluster's minimum are not kept.
        let poor = in_force(&[("wal_level", "minimal"), ("max_connections", "10")]);
        assert_eq!(founding("{}", None, &poor).text, "{}");
    }

    /// `bootstrap.dcs`, Patroni's copy, the resulting configuration, and the keys left out.
    #[test]
    fn patronis_saved_configuration_takes_precedence_over_the_file() {
        let found = |dcs: &str, kept: &str| {
            let found = founding(dcs, Some(kept), &BTreeMap::new());
            (found.text, found.left_out.join("\n"))
        };
        let slot = "slots.My Slot: is not a valid replication slot name";
        for (dcs, kept, text, left_out) in [
            ("{}", r#"{"ttl":20}"#, r#"{"ttl":20}"#, ""),
            // The documented migration leaves Patroni paused.
            ("{}", r#"{"pause":true,"ttl":20}"#, r#"{"ttl":20}"#, ""),
            // A key that cannot be used is left out alone.
            (
                "{}",
                r#"{"failsafe_mode":true,"slots":{"a":0,"My Slot":0}}"#,
                r#"{"failsafe_mode":true,"slots":{"a":0}}"#,
                slot,
            ),
            (
                "{}",
                r#"{"postgresql":{"parameters":{"a.b":[1],"work_mem":"8MB"}},"ttl":"for ever"}"#,
                r#"{"postgresql":{"parameters":{"work_mem":"8MB"}}}"#,
                "ttl",
            ),
            // A `ttl` that Patroni would not accept was written for Matriarch; any other may be as old as the cluster.
            (r#"{"ttl":2}"#, r#"{"ttl":30}"#, r#"{"ttl":2}"#, ""),
            (r#"{"ttl":"25s"}"#, r#"{"ttl":30}"#, r#"{"ttl":"25s"}"#, ""),
            (r#"{"ttl":25}"#, r#"{"ttl":30}"#, r#"{"ttl":30}"#, ""),
            // Not a configuration at all.
            (r#"{"ttl":4}"#, "[]", r#"{"ttl":4}"#, "not a JSON object"),
            (r#"{"ttl":4}"#, "{", r#"{"ttl":4}"#, "invalid JSON"),
        ] {
            let (is, messages) = found(dcs, kept);
            assert_eq!(is, text, "{kept}");
            assert!(
                messages.contains(left_out) && messages.is_empty() == left_out.is_empty(),
                "{messages}"
            );
        }
    }

    #[test]
    fn an_adoption_suspends_strict_mode_only_for_a_server_that_may_commit_alone() {
        const QUORUM: &str = r#"{"synchronous_mode":"quorum"}"#;
        const STRICT: &str = r#"{"synchronous_mode":true,"synchronous_mode_strict":true}"#;
        for (dcs, patroni, has_standbys, expected) in [
            (QUORUM, None, false, true),
            (STRICT, None, false, true),
            (STRICT, None, true, false),
            (STRICT, Some("{}"), false, true),
            ("{}", Some(QUORUM), true, true),
            ("{}", Some(STRICT), false, false),
            (r#"{"synchronous_mode":"off"}"#, None, false, false),
            (
                r#"{"synchronous_mode_strict_suspended":false}"#,
                Some(QUORUM),
                false,
                false,
            ),
        ] {
            let text = founding(dcs, patroni, &BTreeMap::new()).adopted(dcs, has_standbys);
            let found = settings::settings(&text).unwrap();
            assert_eq!(found.is_strict_suspended, expected, "{dcs} {patroni:?}");
            assert!(!(found.is_strict_suspended && found.synchronous_mode_strict));
        }
    }

    #[test]
    fn only_parameters_that_must_match_across_nodes_are_inherited() {
        let names: Vec<_> = inherited_parameters().collect();
        assert!(names.contains(&"max_connections") && names.contains(&"wal_level"));
        assert!(!names.contains(&"port") && !names.contains(&"hot_standby"));
    }

    #[test]
    fn an_empty_section_does_not_prevent_the_inheritance() {
        let old = in_force(&[("max_connections", "317"), ("wal_keep_size", "300")]);
        for dcs in [r#"{"postgresql":null}"#, r#"{"postgresql":{"parameters":null}}"#] {
            let expected = r#"{"postgresql":{"parameters":{"max_connections":"317","wal_keep_size":"300"}}}"#;
            assert_eq!(founding(dcs, None, &old).text, expected);
        }
    }
}
