//! Access to JSON documents of other nodes: a missing value, or one of another type, reads as empty.

use matriarch_core::cluster::Condition;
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

/// The conditions of `/cluster`.
pub(super) fn conditions(document: &Value) -> impl Iterator<Item = Condition> {
    array(document, "conditions")
        .iter()
        .filter_map(|condition| Condition::deserialize(condition).ok())
}
