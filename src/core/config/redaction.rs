//! Masks every value that is not known to be free of secrets, and keeps the stored value when a masked one is sent back.

use super::commands::{ParameterList, is_allowed_parameter};
use super::keys::{self, Kind};
use super::problem::Invalid;
use super::value::Node;
use super::{ignored_slots, permanent_slots};
use serde_json::Value as Json;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::LazyLock;

/// The replacement for a value that may hold a secret.
pub const STARS: &str = "********";
/// Where the table of keys has the dynamic configuration.
const DCS: &str = "bootstrap.dcs";
/// Options of pg_basebackup whose values are shown.
const PUBLIC_OPTIONS: [&str; 5] = ["checkpoint", "compress", "max-rate", "wal-method", "waldir"];

/// A node file as JSON, masked.
pub(crate) fn shown(node: &Node) -> Json {
    masked("", node.json())
}

/// The dynamic configuration, or a change of it, masked.
pub fn shown_config(config: &str) -> String {
    serde_json::from_str(config).map_or_else(|_| String::new(), |json| masked(DCS, json).to_string())
}

/// The value of a server parameter, or asterisks.
pub fn shown_parameter<'a>(name: &str, value: &'a str) -> &'a str {
    if is_public_parameter(name) { value } else { STARS }
}

fn is_public_parameter(name: &str) -> bool {
    static PUBLIC: LazyLock<ParameterList> =
        LazyLock::new(|| ParameterList::new(include_str!("public_parameters.txt")));
    is_allowed_parameter(name) || PUBLIC.contains(name)
}

/// The part of a `pg_hba.conf` rule that can hold a secret: from its first option value or comment on.
pub fn private_part(rule: &str) -> Option<&str> {
    rule.split_once(['=', '#']).map(|(_, rest)| rest)
}

/// A message of PostgreSQL without the words of `value`, of which it may quote any part.
pub fn without_words_of(value: &str, message: &str) -> String {
    let is_separator = |c: char| !c.is_alphanumeric();
    let mask = |piece: &str| {
        let word = piece.trim_end_matches(is_separator);
        if !word.is_empty()
            && value
                .split(is_separator)
                .any(|own| own.eq_ignore_ascii_case(word))
        {
            piece.replacen(word, STARS, 1)
        } else {
            piece.to_owned()
        }
    };
    message.split_inclusive(is_separator).map(mask).collect()
}

/// Whether the value at this path of a node file cannot hold a secret.
fn is_public(path: &str, value: &Json) -> bool {
    let text = match value {
        Json::String(text) if !text.is_empty() => text,
        Json::Number(_) => "",
        _ => return true,
    };
    let names: Vec<&str> = path.split('.').collect();
    match names.strip_prefix(&["bootstrap", "dcs"]).unwrap_or(&names) {
        ["postgresql", "parameters" | "recovery_conf", name @ ..] => is_public_parameter(&name.join(".")),
        ["postgresql" | "bootstrap", "pg_hba" | "pg_ident"] => private_part(text).is_none(),
        ["postgresql", "basebackup", option] => PUBLIC_OPTIONS.contains(option),
        // The name of an option or a method; anything longer may be a command line.
        [
            _,
            "basebackup" | "rewind" | "create_replica_methods" | "create_replica_method",
        ] => text
            .chars()
            .all(|c| c.is_alphanumeric() || matches!(c, '_' | '-')),
        [
            "slots" | "permanent_slots" | "permanent_replication_slots",
            _,
            field,
        ] => permanent_slots::FIELDS.contains(field),
        ["ignore_slots", field] => ignored_slots::FIELDS.contains(field),
        ["max_timelines_history" | "primary_race_backoff"]
        | ["tags" | "log", ..]
        | ["bootstrap", "initdb", ..] => true,
        _ => !matches!(
            keys::kind(path),
            Kind::Secret | Kind::Secrets | Kind::Command | Kind::Table | Kind::Any
        ),
    }
}

fn masked(path: &str, value: Json) -> Json {
    match value {
        Json::Object(entries) => entries
            .into_iter()
            .map(|(name, value)| {
                let value = masked(&keys::join(path, &name), value);
                (name, value)
            })
            .collect(),
        Json::Array(items) if items.iter().all(|item| is_public(path, item)) => {
            items.into_iter().map(|item| masked(path, item)).collect()
        }
        // A list keeps its length, because its items are restored by position.
        Json::Array(items) => items
            .into_iter()
            .map(|item| {
                if item.is_object() {
                    masked(path, item)
                } else {
                    STARS.into()
                }
            })
            .collect(),
        value if is_public(path, &value) => value,
        _ => STARS.into(),
    }
}

/// Replaces the masked values in a change with the stored ones.
///
/// # Errors
/// The path of a value whose asterisks stand for no stored value.
pub(super) fn reveal(change: &mut Json, stored: Option<&Json>, path: &str) -> Result<(), Invalid> {
    let is_masked = |value: &Json| value.to_string().contains(STARS);
    match (change, stored) {
        (change, _) if !is_masked(change) => Ok(()),
        (Json::Object(entries), _) => entries.iter_mut().try_for_each(|(name, value)| {
            reveal(
                value,
                stored.and_then(|stored| stored.get(name)),
                &keys::join(path, name),
            )
        }),
        // Items can be added. If one was removed, it is unknown which.
        (Json::Array(items), Some(Json::Array(stored))) => {
            let (masked, plain): (Vec<_>, Vec<_>) = items.iter_mut().partition(|item| is_masked(item));
            let mut hidden: Vec<&Json> = stored.iter().collect();
            if hidden.len() != masked.len() {
                hidden.retain(|old| plain.iter().all(|item| **item != **old));
            }
            if hidden.len() != masked.len() {
                hidden.clear();
            }
            let mut hidden = hidden.into_iter();
            masked
                .into_iter()
                .try_for_each(|item| reveal(item, hidden.next(), path))
        }
        (change, Some(stored)) if change == STARS && !stored.is_null() => {
            change.clone_from(stored);
            Ok(())
        }
        _ => Err(Invalid(format!(
            "{path}: {STARS} does not stand for a stored value here. Hint: specify the whole value; \
             `matriarch show-config` prints it for a user who may change it"
        ))),
    }
}

/// The differences between two dynamic configurations, with old and new values, masked.
pub fn difference(before: &str, after: &str) -> String {
    let sides = [before, after].map(|config| leaves(&shown_config(config)));
    let line = |path: String| {
        let [old, new] = sides
            .each_ref()
            .map(|side| side.get(&path).map_or("(unset)".to_owned(), Json::to_string));
        format!("{path}: {old} -> {new}")
    };
    changed(before, after)
        .into_iter()
        .map(line)
        .collect::<Vec<_>>()
        .join(", ")
}

/// The paths at which two configurations differ.
pub(super) fn changed(before: &str, after: &str) -> Vec<String> {
    let before = leaves(before);
    let after = leaves(after);
    let paths: BTreeSet<&String> = before.keys().chain(after.keys()).collect();
    let differs = |path: &&String| before.get(*path) != after.get(*path);
    paths.into_iter().filter(differs).cloned().collect()
}

fn leaves(config: &str) -> BTreeMap<String, Json> {
    fn collect(value: Json, path: String, found: &mut BTreeMap<String, Json>) {
        match value {
            Json::Object(entries) if !entries.is_empty() => {
                for (name, value) in entries {
                    collect(value, keys::join(&path, &name), found);
                }
            }
            value => drop(found.insert(path, value)),
        }
    }
    let mut found = BTreeMap::new();
    if let Ok(config) = serde_json::from_str(config) {
        collect(config, String::new(), &mut found);
    }
    found
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::keys::{KEYS, spelled_out};
    use crate::config::value::Place;
    use serde_json::json;

    fn private() -> Json {
        json!({"unknown": {"key": "hunter2"}, "standby_cluster": {"restore_command": "sshpass -p hunter2 scp"},
            "postgresql": {
                "parameters": {"app.encryption_key": "hunter2", "app.pin": 4711, "Archive_Command": "CIPHER_PASS=hunter2 push %p"},
                "pg_hba": ["host a a all md5", "host b b all ldap ldapbindpasswd=hunter2"],
                "callbacks": {"on_start": "x hunter2"}, "pre_promote": "x hunter2", "before_stop": "x hunter2",
                "create_replica_methods": ["x hunter2"], "wal_e": {"command": "x hunter2"},
                "basebackup": ["verbose", {"dbname": "hunter2"}], "authentication": {"superuser": {"password": "hunter2"}}}})
    }

    #[test]
    fn only_values_on_the_allow_list_are_shown() {
        let public = json!({"ttl": 20, "master_start_timeout": 5, "max_timelines_history": 3, "synchronous_mode": "quorum",
            "slots": {"a": {"type": "logical", "database": "d", "plugin": "p"}}, "ignore_slots": [{"name": "b"}],
            "standby_cluster": {"host": "a,b", "port": 1, "primary_slot_name": "s", "create_replica_methods": ["basebackup"]},
            "postgresql": {"pg_hba": ["host all all all password"], "basebackup": [{"max-rate": "1M"}],
                "parameters": {"Work_Mem": "4MB", "wal_keep_segments": 8, "shared_preload_libraries": "a", "pg_stat_statements.max": 9}}})
        .to_string();
        assert_eq!(shown_config(&public), public);
        let place = Place::of("test");
        let mut file = Node::from_json(&private(), &place);
        let secrets = KEYS.iter().filter(|key| key.kind.is_secret());
        for path in secrets.flat_map(|key| spelled_out(key.path)) {
            file.set(&path, place.scalar("hunter2", true));
        }
        let private = private().to_string();
        for text in [
            shown_config(&private),
            difference(&public, &private),
            shown(&file).to_string(),
        ] {
            assert!(
                text.contains("app.pin") && !text.contains("hunter2") && !text.contains("4711"),
                "{text}"
            );
        }
        assert_eq!(
            difference(r#"{"ttl":20,"a":"x","b":"x"}"#, r#"{"ttl":21,"a":"y"}"#),
            r#"a: "********" -> "********", b: "********" -> (unset), ttl: 20 -> 21"#
        );
    }

    #[test]
    fn a_masked_value_that_is_sent_back_keeps_the_stored_one() {
        let back =
            |mut change: Json, stored: Json| reveal(&mut change, Some(&stored), "").ok().map(|()| change);
        assert_eq!(back(masked(DCS, private()), private()), Some(private()));
        for (change, stored, result) in [
            (
                json!(["c", STARS, STARS]),
                json!(["a", "b"]),
                Some(json!(["c", "a", "b"])),
            ),
            (json!([STARS, "c"]), json!(["a", "b"]), None),
            (json!({"a": STARS}), json!({}), None),
            (json!({"a": [STARS]}), json!({"a": null}), None),
            (json!("******** -v"), json!("push %p"), None),
            (json!("b secret=********"), json!("b secret=x"), None),
        ] {
            assert_eq!(back(change.clone(), stored), result, "{change}");
        }
    }
}
