//! Changes to the dynamic configuration: merging, entity tags, and checking the result.

use super::gucs::{self, Rule};
use super::problem::Invalid;
use super::redaction;
use super::seal::{self, ROTATION, SECTION};
use crate::cluster::{SEAL, Settings};
use crate::decide::{drain, sync_defaults};
use serde_json::{Map, Value};
use sha2::{Digest, Sha256};
use std::collections::BTreeMap;

/// Length of an entity tag's hash; enough to tell two configurations apart.
const TAG_BYTES: usize = 16;

type Object = Map<String, Value>;

/// The configuration after a change; `None` if nothing differs. `whole` replaces it instead of merging.
///
/// # Errors A text is not a JSON object, or contains asterisks for an unknown secret.
pub fn amended(current: &str, change: &str, whole: bool) -> Result<Option<String>, Invalid> {
    let mut config = object(current)?;
    let mut change = Value::Object(object(change)?);
    redaction::reveal(&mut change, Some(&Value::Object(config.clone())), "")?;
    let Value::Object(change) = change else {
        return Ok(None);
    };
    let differs = if whole {
        let differs = config != change;
        config = change;
        differs
    } else {
        merge(&mut config, &change)
    };
    Ok(differs.then(|| Value::Object(config).to_string()))
}

/// A whole configuration with the keys of `current` that the daemons maintain, unless it has them: it may come from a file that knows nothing of them.
pub fn with_daemons_keys(config: &str, current: &str) -> String {
    let present = object(current).unwrap_or_default();
    let kept = [drain::KEY, SEAL].into_iter();
    let kept = kept.filter_map(|key| Some((key, present.get(key)?.clone())));
    kept.fold(config.to_owned(), |config, (key, value)| {
        sync_defaults::with_default(config, key, value)
    })
}

/// A whole configuration from a file, with the rotation of `current` instead of its own: only `rotate-passwords` begins and ends one.
pub fn with_rotation(config: String, current: &str) -> String {
    let present = object(current).unwrap_or_default();
    let rotation = present.get(SECTION).and_then(|section| section.get(ROTATION));
    let Ok(mut keys) = object(&config) else {
        return config;
    };
    if let Some(Value::Object(section)) = keys.get_mut(SECTION) {
        section.shift_remove(ROTATION);
    }
    if let Some(rotation) = rotation
        && let Some(section) = seal::child(&mut keys, SECTION)
    {
        section.insert(ROTATION.to_owned(), rotation.clone());
    }
    Value::Object(keys).to_string()
}

/// The entity tag (`ETag`, `If-Match`) of a configuration as a reader gets it. A hash of values that are masked for that reader
/// would let it check guesses.
pub fn entity_tag(shown: &str) -> String {
    let hash = Sha256::digest(shown.as_bytes());
    let digits: String = hash
        .iter()
        .take(TAG_BYTES)
        .map(|byte| format!("{byte:02x}"))
        .collect();
    format!("\"{digits}\"")
}

/// Whether an `If-Match` header matches this configuration, masked or not.
pub fn is_meant(if_match: &str, config: &str) -> bool {
    let tags = [entity_tag(config), entity_tag(&redaction::shown_config(config))];
    if_match
        .split(',')
        .any(|meant| matches!(meant.trim(), "*") || tags.iter().any(|tag| tag == meant.trim()))
}

fn object(text: &str) -> Result<Object, Invalid> {
    serde_json::from_str(text).map_err(|why| {
        Invalid(format!(
            "the configuration is not a JSON object such as {{\"ttl\": 2}}: {why}"
        ))
    })
}

/// Merges as Patroni does: `null` removes, objects are merged, and 20 equals "20". Returns whether anything changed.
fn merge(config: &mut Object, change: &Object) -> bool {
    let mut differs = false;
    for (name, value) in change {
        match (config.get_mut(name), value) {
            (old, Value::Null) => differs |= old.is_some_and(|old| !old.is_null()),
            (Some(Value::Object(old)), Value::Object(new)) => differs |= merge(old, new),
            (Some(old), new) if !new.is_object() && comparable(old) == comparable(new) => {}
            _ => {
                config.insert(name.clone(), value.clone());
                differs = true;
            }
        }
    }
    config.retain(|name, _| change.get(name) != Some(&Value::Null));
    differs
}

fn comparable(value: &Value) -> String {
    match value {
        Value::String(text) => text.clone(),
        Value::Bool(true) => "True".to_owned(),
        Value::Bool(false) => "False".to_owned(),
        other => other.to_string(),
    }
}

/// The PostgreSQL parameters that a change sets.
#[derive(Debug, Default, PartialEq)]
pub struct NewParameters {
    /// Parameters that PostgreSQL itself has to check.
    pub fresh: BTreeMap<String, String>,
    /// A sentence for each parameter that is kept but has no effect, because the operator cannot choose its value. Such
    /// parameters are not an error: clients send back whole configurations that contain them.
    pub idle: Vec<String>,
}

/// The PostgreSQL parameters whose values differ between `old` and `new`.
///
/// # Errors
/// A sentence for each value that the cluster could not use.
pub fn new_parameters(old: &Settings, new: &Settings) -> Result<NewParameters, Vec<String>> {
    let mut wrong = Vec::new();
    let mut found = NewParameters::default();
    let sections = [
        (
            "parameters",
            &old.postgresql.parameters,
            &new.postgresql.parameters,
        ),
        (
            "recovery_conf",
            &old.postgresql.recovery_conf,
            &new.postgresql.recovery_conf,
        ),
    ];
    for (section, old, new) in sections {
        for (name, text) in new.iter().filter(|(name, text)| old.get(*name) != Some(text)) {
            let idle = |why: &str| format!("postgresql.{section}.{name} has no effect: {why}");
            match gucs::controlled(name).map(|row| (row.rule, row.validate(text))) {
                Some((Rule::FromNodeFile | Rule::Fixed, Err(why))) => found.idle.push(idle(&why.0)),
                Some((_, Err(why))) => wrong.push(format!("postgresql.{section}.{name}: {why}")),
                // Not in newer releases of PostgreSQL; it is translated to `wal_keep_size`.
                Some(_) if name == "wal_keep_segments" => {}
                Some(_) => {
                    found.fresh.insert(name.clone(), text.clone());
                }
                None => match gucs::reserved(name) {
                    Some(why) => found.idle.push(idle(why)),
                    None => {
                        found.fresh.insert(name.clone(), text.clone());
                    }
                },
            }
        }
    }
    if wrong.is_empty() { Ok(found) } else { Err(wrong) }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Recorded from Patroni.
    const CONFIG: &str = r#"{"ttl":20,"loop_wait":2,"postgresql":{"use_pg_rewind":true,"parameters":{"max_connections":100}}}"#;

    #[test]
    fn a_change_is_merged() {
        for (change, after) in [
            (
                r#"{"ttl":21,"foo":{"bar":1}}"#,
                Some(
                    r#"{"ttl":21,"loop_wait":2,"postgresql":{"use_pg_rewind":true,"parameters":{"max_connections":100}},"foo":{"bar":1}}"#,
                ),
            ),
            (r#"{"ttl":"20","foo":null}"#, None),
            (r#"{"postgresql":{"use_pg_rewind":"True"}}"#, None),
            (
                r#"{"ttl":null,"postgresql":{"parameters":{"max_connections":null,"work_mem":"4MB"}}}"#,
                Some(
                    r#"{"loop_wait":2,"postgresql":{"use_pg_rewind":true,"parameters":{"work_mem":"4MB"}}}"#,
                ),
            ),
            (
                r#"{"postgresql":7}"#,
                Some(r#"{"ttl":20,"loop_wait":2,"postgresql":7}"#),
            ),
            (
                r#"{"ttl":{"a":null}}"#,
                Some(
                    r#"{"ttl":{"a":null},"loop_wait":2,"postgresql":{"use_pg_rewind":true,"parameters":{"max_connections":100}}}"#,
                ),
            ),
        ] {
            assert_eq!(
                amended(CONFIG, change, false).unwrap().as_deref(),
                after,
                "{change}"
            );
        }
        assert_eq!(
            amended(CONFIG, r#"{"ttl":5}"#, true).unwrap().unwrap(),
            r#"{"ttl":5}"#
        );
        assert_eq!(amended(CONFIG, CONFIG, true).unwrap(), None);
        assert!(amended(CONFIG, "[1]", false).is_err());
    }

    #[test]
    fn only_changed_values_are_validated() {
        let settings = |json: &str| super::super::settings(json).unwrap();
        let old = settings(r#"{"postgresql":{"parameters":{"max_connections":"3","work_mem":"4MB"}}}"#);
        let new = settings(
            r#"{"postgresql":{"parameters":{"max_connections":"3","work_mem":"8MB","wal_keep_segments":8,"primary_conninfo":"x"},
                "recovery_conf":{"restore_command":"cp"}}}"#,
        );
        let found = new_parameters(&old, &new).unwrap();
        assert_eq!(
            found.fresh.keys().collect::<Vec<_>>(),
            ["restore_command", "work_mem"]
        );
        assert_eq!(
            found.idle,
            [
                "postgresql.parameters.primary_conninfo has no effect: Matriarch sets it to the current upstream server"
            ]
        );
        let bad = settings(
            r#"{"postgresql":{"parameters":{"max_connections":10,"port":1,"wal_level":"minimal"}}}"#,
        );
        assert_eq!(
            new_parameters(&old, &bad).unwrap_err(),
            [
                "postgresql.parameters.max_connections: 10 is not an integer of at least 25",
                "postgresql.parameters.wal_level: minimal is not one of: replica, logical",
            ]
        );
    }

    /// A script that reads the whole configuration, changes one key and sends everything back.
    #[test]
    fn parameters_that_cannot_be_set_dynamically_are_not_an_error() {
        let settings = |json: &str| super::super::settings(json).unwrap();
        let whole = r#"{"postgresql":{"parameters":{"listen_addresses":"*","port":5433,"cluster_name":"x","hot_standby":"off",
            "wal_log_hints":"on","work_mem":"5MB"}}}"#;
        let found = new_parameters(&settings("{}"), &settings(whole)).unwrap();
        assert_eq!(
            found.fresh.keys().collect::<Vec<_>>(),
            ["wal_log_hints", "work_mem"]
        );
        let why = |name: &str| {
            let of = |line: &&String| line.contains(name);
            found.idle.iter().find(of).unwrap().as_str()
        };
        assert_eq!(found.idle.len(), 4);
        assert_eq!(
            why("port"),
            "postgresql.parameters.port has no effect: it is derived from the node's configuration file"
        );
        assert_eq!(
            why("hot_standby"),
            "postgresql.parameters.hot_standby has no effect: it is always on"
        );
    }

    #[test]
    fn a_whole_configuration_does_not_end_a_rotation() {
        let current = r#"{"postgresql":{"password_rotation":{"salt":"s","confirmed":true}}}"#;
        assert_eq!(with_rotation("{}".to_owned(), current), current);
        assert_eq!(with_rotation(current.to_owned(), "{}"), r#"{"postgresql":{}}"#);
    }

    #[test]
    fn only_the_tag_of_an_unmasked_configuration_depends_on_secrets() {
        let old = r#"{"key":"a"}"#;
        let new = r#"{"key":"b"}"#;
        assert!(is_meant(&entity_tag(old), old) && !is_meant(&entity_tag(old), new));
        assert!(is_meant(&entity_tag(&redaction::shown_config(old)), new));
    }
}
