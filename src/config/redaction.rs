//! Masks secrets, so that a configuration can be shown, and restores them when it is sent back.

use super::keys;
use super::problem::Invalid;
use super::value::Node;
use serde_json::Value as Json;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

/// The replacement for a secret.
pub const STARS: &str = "********";
/// Endings of keys whose values are secrets, including those of external stores.
const SECRET_KEYS: [&str; 7] = [
    "access_key",
    "password",
    "passwd",
    "passphrase",
    "secret",
    "secret_key",
    "token",
];
/// Endings of names whose values are secrets within a text: in connection strings, rules of pg_hba.conf and commands.
const SECRET_NAMES: [&str; 7] = [
    "password",
    "passwd",
    "passphrase",
    "secret",
    "secrets",
    "token",
    "_key",
];

/// The tree as JSON, with secrets masked.
pub(crate) fn shown(node: &Node) -> Json {
    let mut json = node.json();
    mask_secrets(&mut json);
    json
}

/// The dynamic configuration with secrets masked.
pub fn shown_config(config: &str) -> String {
    let Ok(mut json) = serde_json::from_str(config) else {
        return String::new();
    };
    mask_secrets(&mut json);
    json.to_string()
}

fn mask_secrets(value: &mut Json) {
    match value {
        Json::Object(entries) => {
            for (name, value) in entries {
                if is_secret(name) && !value.is_null() {
                    *value = STARS.into();
                } else {
                    mask_secrets(value);
                }
            }
        }
        Json::Array(items) => items.iter_mut().for_each(mask_secrets),
        Json::String(text) => *text = masked(text),
        _ => {}
    }
}

fn is_secret(name: &str) -> bool {
    let name = name.to_ascii_lowercase();
    SECRET_KEYS.iter().any(|end| name.ends_with(end))
}

/// A text with its secrets masked.
pub fn masked(text: &str) -> String {
    let mut shown = String::new();
    let mut at = 0;
    for secret in secrets(text) {
        shown.push_str(text.get(at..secret.start).unwrap_or_default());
        shown.push_str(STARS);
        at = secret.end;
    }
    shown.push_str(text.get(at..).unwrap_or_default());
    shown
}

/// The secrets in a text, from left to right.
fn secrets(text: &str) -> Vec<Range<usize>> {
    // ASCII lower case keeps the byte positions.
    let lower = text.to_ascii_lowercase();
    let mut found: Vec<Range<usize>> = Vec::new();
    for name in SECRET_NAMES {
        for (at, _) in lower.match_indices(name) {
            if let Some(start) = value_start(&lower, at, at + name.len()) {
                found.push(start..start + value_len(text, start));
            }
        }
    }
    // scheme://user:secret@host
    for (at, _) in text.match_indices("://") {
        let rest = text.get(at + 3..).unwrap_or_default();
        let end = rest
            .find(|c: char| c == '/' || c.is_whitespace())
            .unwrap_or(rest.len());
        let authority = rest.get(..end).unwrap_or_default();
        if let Some((user, _)) = authority.rsplit_once('@')
            && let Some((name, secret)) = user.split_once(':')
        {
            let start = at + 3 + name.len() + 1;
            found.push(start..start + secret.len());
        }
    }
    found.retain(|secret| !secret.is_empty());
    found.sort_by_key(|secret| secret.start);
    found
        .into_iter()
        .fold(Vec::new(), |mut apart: Vec<Range<usize>>, next| {
            match apart.last_mut() {
                Some(last) if next.start < last.end => last.end = last.end.max(next.end),
                _ => apart.push(next),
            }
            apart
        })
}

/// Where the value of the name at `at..end` begins: behind `=`, with or without spaces, or behind an option such as `--password`.
fn value_start(text: &str, at: usize, end: usize) -> Option<usize> {
    let rest = text.get(end..)?;
    let value = match rest.trim_start().strip_prefix('=') {
        Some(value) => value,
        None => {
            let word = text.get(..at)?.rsplit(char::is_whitespace).next()?;
            let is_option = word.starts_with("--") && rest.starts_with(char::is_whitespace);
            is_option.then_some(rest)?
        }
    };
    Some(text.len() - value.trim_start().len())
}

/// The length of the word that begins at `start`, with shell quoting. An unterminated quote extends to the end. A password may
/// hold anything but a space; only in a URL does `&` end it.
fn value_len(text: &str, start: usize) -> usize {
    let (before, text) = text.split_at_checked(start).unwrap_or((text, ""));
    let is_url = before
        .rsplit(char::is_whitespace)
        .next()
        .is_some_and(|word| word.contains("://"));
    let mut quote = None;
    let mut escaped = false;
    for (at, c) in text.char_indices() {
        match (quote, c) {
            _ if escaped => escaped = false,
            (_, '\\') => escaped = true,
            (Some(open), c) if c == open => quote = None,
            (Some(_), _) => {}
            (None, '\'' | '"') => quote = Some(c),
            (None, c) if c.is_whitespace() || is_url && c == '&' => return at,
            _ => {}
        }
    }
    text.len()
}

/// Restores the secrets in a value that was read with stars and is sent back.
///
/// # Errors
/// The path of a value whose stars match no known secret.
pub(super) fn reveal(change: &mut Json, current: Option<&Json>, path: &str) -> Result<(), Invalid> {
    match change {
        Json::Object(entries) => entries.iter_mut().try_for_each(|(name, value)| {
            let path = keys::join(path, name);
            reveal(value, current.and_then(|current| current.get(name)), &path)
        }),
        Json::Array(items) => {
            let old = current
                .and_then(Json::as_array)
                .map(Vec::as_slice)
                .unwrap_or_default();
            let count = items.len();
            items.iter_mut().enumerate().try_for_each(|(at, item)| {
                let same = |old: &&Json| {
                    let mut shown = (*old).clone();
                    mask_secrets(&mut shown);
                    shown == *item
                };
                let in_place = old.get(at);
                // Lines may have been moved, or one of them changed.
                let mut moved = old.iter().filter(same);
                let found = match (in_place.filter(same), moved.next(), moved.next()) {
                    (Some(same), ..) => Some(same),
                    (None, Some(only), None) => Some(only),
                    (None, None, _) if old.len() == count => in_place,
                    _ => None,
                };
                reveal(item, found, path)
            })
        }
        Json::String(text) if text.contains(STARS) => {
            let whole = text == STARS;
            let known = match current {
                Some(Json::String(known)) => known.clone(),
                Some(known) if whole && !known.is_null() => known.to_string(),
                _ => String::new(),
            };
            if whole && !known.is_empty() {
                *text = known;
                return Ok(());
            }
            let places = secrets(&known);
            // Each secret must follow the same word as before.
            let word = |text: &str, at| {
                text.get(..at)
                    .and_then(|text| text.rsplit([' ', '\'', '"']).next())
                    .map(str::to_owned)
            };
            let stars = text.match_indices(STARS).map(|(at, _)| word(text, at));
            let is_same = stars.eq(places.iter().map(|place| word(&known, place.start)));
            if known.is_empty() || !is_same {
                return Err(Invalid(format!(
                    "{path}: {STARS} stands for a masked secret, but none is stored at this position. Hint: specify the actual secret"
                )));
            }
            let mut parts = text.split(STARS);
            let mut revealed = parts.next().unwrap_or_default().to_owned();
            for (place, part) in places.into_iter().zip(parts) {
                revealed.push_str(known.get(place).unwrap_or_default());
                revealed.push_str(part);
            }
            *text = revealed;
            Ok(())
        }
        _ => Ok(()),
    }
}

/// The differences between two dynamic configurations, with old and new values and secrets masked.
pub fn difference(before: &str, after: &str) -> String {
    let changed = changed(before, after);
    let (before, after) = (leaves(before), leaves(after));
    let nothing = "(unset)".to_owned();
    let lines = changed.iter().map(|path| {
        let show = |side: &BTreeMap<String, Json>| {
            side.get(path).map_or_else(
                || nothing.clone(),
                |value| {
                    let mut value = serde_json::json!({ path: value });
                    mask_secrets(&mut value);
                    value.get(path).map(ToString::to_string).unwrap_or_default()
                },
            )
        };
        format!("{path}: {} -> {}", show(&before), show(&after))
    });
    lines.collect::<Vec<_>>().join(", ")
}

/// The paths at which two configurations differ.
pub(super) fn changed(before: &str, after: &str) -> Vec<String> {
    let (before, after) = (leaves(before), leaves(after));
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
    use crate::config::keys::{KEYS, Kind, spelled_out};
    use crate::config::value::Place;

    #[test]
    fn secrets_are_masked_and_other_values_are_unchanged() {
        let place = Place {
            source: "test".into(),
            line: None,
        };
        let json = |text: &str| serde_json::from_str::<Json>(text).unwrap();
        let written = json(
            r#"{"name": "a", "consul": {"token": "t", "port": 8500}, "raft": {"password": 7, "keyfile_password": null},
            "postgresql": {"pgpass": "/x", "parameters": {"password_encryption": "md5", "work_mem": 4, "primary_conninfo": "host=a PASSWORD=b"},
            "pg_hba": ["host all all all password", "host all all all ldap ldapbindpasswd=x"],
            "pre_promote": "ask http://u:p@h/x", "before_stop": "ask http://h:1/x?to=a@b"}}"#,
        );
        let expected = json(
            r#"{"name": "a", "consul": {"token": "********", "port": 8500}, "raft": {"password": "********", "keyfile_password": null},
            "postgresql": {"pgpass": "/x", "parameters": {"password_encryption": "md5", "work_mem": 4, "primary_conninfo": "host=a PASSWORD=********"},
            "pg_hba": ["host all all all password", "host all all all ldap ldapbindpasswd=********"],
            "pre_promote": "ask http://u:********@h/x", "before_stop": "ask http://h:1/x?to=a@b"}}"#,
        );
        assert_eq!(shown(&Node::from_json(&written, &place)), expected);
        let mut all = Node::from_json(&Json::Null, &place);
        let secrets = KEYS
            .iter()
            .filter(|key| matches!(key.kind, Kind::Secret | Kind::Secrets));
        for path in secrets.flat_map(|key| spelled_out(key.path)) {
            all.set(&path, place.scalar("hunter2", true));
        }
        let text = shown(&all).to_string();
        assert!(text.contains(STARS) && !text.contains("hunter2"), "{text}");
    }
    #[test]
    fn only_the_secret_of_a_command_is_hidden() {
        for (text, shown) in [
            (
                "wal push --password=hunter2 %p",
                "wal push --password=******** %p",
            ),
            (
                "wal push --password hunter2 %p",
                "wal push --password ******** %p",
            ),
            (
                "PGPASSWORD='a b'\\''c' AWS_SECRET_ACCESS_KEY=x y",
                "PGPASSWORD=******** AWS_SECRET_ACCESS_KEY=******** y",
            ),
            ("sh -c \"x --token=a\" b", "sh -c \"x --token=********"),
            (
                "ask 'postgres://u:p@h/x?password=b&c=d'",
                "ask 'postgres://u:********@h/x?password=********&c=d'",
            ),
            (
                "host=a password = b,c;d port=1",
                "host=a password = ******** port=1",
            ),
            (
                "push --repo-secret=a|b --password=a,b %p",
                "push --repo-secret=******** --password=******** %p",
            ),
            ("cp %p /archive/%f", "cp %p /archive/%f"),
            ("ask for the password of a", "ask for the password of a"),
        ] {
            assert_eq!(masked(text), shown);
        }
    }

    #[test]
    fn masked_values_that_are_sent_back_keep_their_secrets() {
        let json = |text: &str| serde_json::from_str::<Json>(text).unwrap();
        let current = json(
            r#"{"ttl": 2, "parameters": {"archive_command": "push --token=t1 --password=p1 %p", "x_password": "hunter2"},
            "pg_hba": ["host a", "host b ldapbindpasswd=b1", "host c ldapbindpasswd=c1"]}"#,
        );
        let back = |change: &str| {
            let mut change = json(change);
            reveal(&mut change, Some(&current), "").map(|()| change.to_string())
        };
        let mut shown = current.clone();
        mask_secrets(&mut shown);
        assert!(!shown.to_string().contains("hunter2"));
        assert_eq!(back(&shown.to_string()), Ok(current.to_string()));
        assert_eq!(
            back(
                r#"{"parameters":{"archive_command":"push --token=******** --password=******** --fast %p"}}"#
            ),
            Ok(r#"{"parameters":{"archive_command":"push --token=t1 --password=p1 --fast %p"}}"#.to_owned())
        );
        assert_eq!(
            back(r#"{"pg_hba":["host c ldapbindpasswd=********","host a"]}"#),
            Ok(r#"{"pg_hba":["host c ldapbindpasswd=c1","host a"]}"#.to_owned())
        );
        for lost in [
            r#"{"parameters":{"archive_command":"push --password=********"}}"#,
            r#"{"parameters":{"restore_command":"pull --password=********"}}"#,
            r#"{"parameters":{"archive_command":"push --password=******** --token=********"}}"#,
            r#"{"pg_hba":["host a","host d ldapbindpasswd=********"]}"#,
        ] {
            assert!(
                back(lost).is_err_and(|why| why.0.contains("specify the actual secret")),
                "{lost}"
            );
        }
    }

    #[test]
    fn a_difference_shows_no_secret() {
        let before = r#"{"ttl":20,"a":{"password":"x1","b":1},"c":"push --password=y1"}"#;
        let after = r#"{"ttl":21,"a":{"password":"x2"},"c":"push --password=y2 -v"}"#;
        assert_eq!(
            difference(before, after),
            "a.b: 1 -> (unset), a.password: \"********\" -> \"********\", c: \"push --password=********\" -> \
             \"push --password=******** -v\", ttl: 20 -> 21"
        );
    }
}
