//! Access to JSON documents for display: a missing value, or one of another type, reads as empty.
//!
//! A command that bases a decision on a document parses it into its type instead; see `api::responses`.

use matriarch_core::cluster::Condition;
use matriarch_core::text::one_line;
use serde::Deserialize;
use serde_json::Value;

/// The string under `key`, else an empty one.
pub(super) fn text<'a>(value: &'a Value, key: &str) -> &'a str {
    value.get(key).and_then(Value::as_str).unwrap_or_default()
}

pub(super) fn number(value: &Value, key: &str) -> u64 {
    value.get(key).and_then(Value::as_u64).unwrap_or(0)
}

pub(super) fn flag(value: &Value, key: &str) -> bool {
    value.get(key).and_then(Value::as_bool).unwrap_or(false)
}

pub(super) fn array<'a>(value: &'a Value, key: &str) -> &'a [Value] {
    value
        .get(key)
        .and_then(Value::as_array)
        .map_or(&[], Vec::as_slice)
}

/// The document for display: each string in it is one line without control characters.
pub(super) fn escaped(document: &Value) -> Value {
    match document {
        Value::String(text) => one_line(text).into(),
        Value::Array(items) => items.iter().map(escaped).collect(),
        Value::Object(entries) => entries
            .iter()
            .map(|(key, value)| (one_line(key), escaped(value)))
            .collect(),
        plain => plain.clone(),
    }
}

/// The conditions of `/cluster`.
pub(super) fn conditions(document: &Value) -> impl Iterator<Item = Condition> {
    array(document, "conditions")
        .iter()
        .filter_map(|condition| Condition::deserialize(condition).ok())
}
