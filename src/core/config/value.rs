//! A YAML value that remembers its text and its place.
//!
//! Scalars keep their text: whether `0123` is a password or a number is known only to the code that reads the key.

use super::problem::Problem;
use serde_json::Number;
use std::sync::Arc;

/// The place of a value in its source.
#[derive(Clone, Debug)]
pub(crate) struct Place {
    /// File, variable or "dynamic configuration".
    pub(crate) source: Arc<str>,
    /// Line number, starting at 1.
    pub(crate) line: Option<usize>,
}

impl Place {
    /// A source as a whole.
    pub(crate) fn of(source: impl std::fmt::Display) -> Self {
        Self {
            source: source.to_string().into(),
            line: None,
        }
    }

    /// A problem with `key` at this place; the key is empty if the whole source is concerned.
    pub(crate) fn problem(&self, key: &str, message: impl Into<String>) -> Problem {
        Problem {
            source_name: self.source.to_string(),
            line: self.line,
            key: key.to_owned(),
            message: message.into(),
        }
    }

    /// A value at this place.
    pub(crate) fn node(&self, value: Value) -> Node {
        Node {
            value,
            place: self.clone(),
        }
    }

    /// A scalar at this place; `plain` if it is not quoted.
    pub(crate) fn scalar(&self, text: impl Into<String>, plain: bool) -> Node {
        let text = text.into();
        self.node(Value::Scalar { text, plain })
    }
}

/// A value and its place.
#[derive(Clone, Debug)]
pub(crate) struct Node {
    pub(crate) value: Value,
    pub(crate) place: Place,
}

/// A YAML value.
#[derive(Clone, Debug)]
pub(crate) enum Value {
    /// Nothing, `~` or `null`.
    Null,
    /// A text; `plain` if it was not quoted, so that `on` may mean true.
    Scalar { text: String, plain: bool },
    /// A list.
    List(Vec<Node>),
    /// A mapping in the order of the file; keys are unique.
    Map(Vec<(String, Node)>),
}

impl Node {
    /// The entry of a mapping; `None` if it is null.
    pub(crate) fn get(&self, key: &str) -> Option<&Self> {
        self.entries()
            .iter()
            .find(|(name, node)| name == key && !node.is_null())
            .map(|(_, node)| node)
    }

    /// The value at a path of names joined by dots.
    pub(crate) fn at(&self, path: &str) -> Option<&Self> {
        path.split('.').try_fold(self, |node, name| node.get(name))
    }

    /// The entries of a mapping; empty for any other value.
    pub(crate) fn entries(&self) -> &[(String, Self)] {
        match &self.value {
            Value::Map(entries) => entries,
            _ => &[],
        }
    }

    /// Whether a mapping has this key, even with a null value.
    pub(crate) fn has_key(&self, key: &str) -> bool {
        self.entries().iter().any(|(name, _)| name == key)
    }

    /// The items of a list; any other value is the only item.
    pub(crate) fn items(&self) -> &[Self] {
        match &self.value {
            Value::List(items) => items,
            _ => std::slice::from_ref(self),
        }
    }

    /// The texts of a list or scalar, split at commas.
    pub(crate) fn words(&self) -> impl Iterator<Item = &str> {
        let texts = self.items().iter().filter_map(Self::text);
        texts.flat_map(|text| text.split(',')).map(str::trim)
    }

    /// The value of an unquoted YAML boolean.
    pub(crate) fn boolean(&self) -> Option<bool> {
        match &self.value {
            Value::Scalar { text, plain: true } => yaml_bool(text),
            _ => None,
        }
    }

    /// The text of a scalar.
    pub(crate) fn text(&self) -> Option<&str> {
        match &self.value {
            Value::Scalar { text, .. } => Some(text),
            _ => None,
        }
    }

    /// Whether it is an unquoted scalar.
    pub(crate) fn is_plain(&self) -> bool {
        matches!(self.value, Value::Scalar { plain: true, .. })
    }

    pub(crate) fn is_null(&self) -> bool {
        matches!(self.value, Value::Null)
    }

    /// Sets the value at a path and creates missing mappings.
    pub(crate) fn set(&mut self, path: &str, node: Self) {
        let Some((name, rest)) = path.split_once('.') else {
            return self.insert(path, node);
        };
        if !self.has_key(name) {
            self.insert(name, node.place.node(Value::Null));
        }
        if let Some(section) = self.entry(name) {
            section.set(rest, node);
        }
    }

    /// Sets an entry; any other value becomes a mapping first.
    fn insert(&mut self, name: &str, node: Self) {
        if let Some(slot) = self.entry(name) {
            *slot = node;
        } else if let Value::Map(entries) = &mut self.value {
            entries.push((name.to_owned(), node));
        } else {
            self.value = Value::Map(vec![(name.to_owned(), node)]);
        }
    }

    fn entry(&mut self, name: &str) -> Option<&mut Self> {
        let Value::Map(entries) = &mut self.value else {
            return None;
        };
        entries
            .iter_mut()
            .find(|(key, _)| key == name)
            .map(|(_, node)| node)
    }

    /// Removes and returns the value at a path.
    pub(crate) fn take(&mut self, path: &str) -> Option<Self> {
        if let Some((name, rest)) = path.split_once('.') {
            return self.entry(name)?.take(rest);
        }
        let Value::Map(entries) = &mut self.value else {
            return None;
        };
        let at = entries.iter().position(|(key, _)| key == path)?;
        Some(entries.remove(at).1)
    }

    /// Merges another value over this one: mappings key by key, anything else as a whole. Null removes a key.
    pub(crate) fn overlay(&mut self, other: Self) {
        match (&mut self.value, other.value) {
            (Value::Map(mine), Value::Map(theirs)) => {
                for (key, node) in theirs {
                    match mine.iter_mut().find(|(name, _)| *name == key) {
                        Some((_, slot)) => slot.overlay(node),
                        None => mine.push((key, node)),
                    }
                }
            }
            (mine, value) => {
                *mine = value;
                self.place = other.place;
            }
        }
    }

    /// The value in PostgreSQL's syntax: an unquoted YAML boolean becomes `on` or `off`.
    pub(crate) fn parameter(&self) -> Option<String> {
        let switch = self.boolean().map(|on| if on { "on" } else { "off" });
        switch.or(self.text()).map(str::to_owned)
    }

    /// The value as JSON, with unquoted scalars typed by the rules of YAML 1.1.
    pub(crate) fn json(&self) -> serde_json::Value {
        match &self.value {
            Value::Null => serde_json::Value::Null,
            Value::Scalar { text, plain: true } => json_scalar(text),
            Value::Scalar { text, .. } => text.as_str().into(),
            Value::List(items) => items.iter().map(Self::json).collect(),
            Value::Map(entries) => entries.iter().map(|(key, node)| (key, node.json())).collect(),
        }
    }

    /// Converts a JSON value to a tree.
    pub(crate) fn from_json(value: &serde_json::Value, place: &Place) -> Self {
        use serde_json::Value as Json;
        let value = match value {
            Json::Null => Value::Null,
            Json::Bool(_) | Json::Number(_) => return place.scalar(value.to_string(), true),
            Json::String(text) => return place.scalar(text, false),
            Json::Array(items) => {
                Value::List(items.iter().map(|item| Self::from_json(item, place)).collect())
            }
            Json::Object(entries) => Value::Map(
                entries
                    .iter()
                    .map(|(key, item)| (key.clone(), Self::from_json(item, place)))
                    .collect(),
            ),
        };
        place.node(value)
    }
}

/// Parses a boolean of YAML 1.1 as Python's library does (`y` and `n` are texts).
fn yaml_bool(text: &str) -> Option<bool> {
    let lower = text.to_ascii_lowercase();
    let regular = text == lower || text == text.to_ascii_uppercase() || text.get(1..) == lower.get(1..);
    match lower.as_str() {
        "true" | "yes" | "on" if regular => Some(true),
        "false" | "no" | "off" if regular => Some(false),
        _ => None,
    }
}

/// Whether an unquoted text is null.
pub(crate) fn is_null(text: &str) -> bool {
    matches!(text, "" | "~" | "null" | "Null" | "NULL")
}

fn json_scalar(text: &str) -> serde_json::Value {
    if let Some(flag) = yaml_bool(text) {
        return flag.into();
    }
    json_number(text).map_or_else(|| text.into(), serde_json::Value::Number)
}

/// Parses a decimal number. Leading zeros, other bases and underscores stay text, which no setting needs as numbers.
fn json_number(text: &str) -> Option<Number> {
    let digits = text.strip_prefix(['-', '+']).unwrap_or(text);
    if !digits.starts_with(|c: char| c.is_ascii_digit() || c == '.') {
        return None;
    }
    let unsigned = text.strip_prefix('+').unwrap_or(text);
    if digits.bytes().all(|byte| byte.is_ascii_digit()) {
        if digits.len() > 1 && digits.starts_with('0') {
            return None;
        }
        return unsigned
            .parse::<i64>()
            .map(Number::from)
            .or_else(|_| unsigned.parse::<u64>().map(Number::from))
            .ok();
    }
    // A float of YAML 1.1 needs a decimal point: `1e3` is a text.
    let (whole, _) = digits.split_once('.')?;
    if !whole.bytes().all(|byte| byte.is_ascii_digit()) {
        return None;
    }
    unsigned.parse::<f64>().ok().and_then(Number::from_f64)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn scalars_become_json_as_yaml_1_1_reads_them() {
        let table = [
            ("on", "true"),
            ("No", "false"),
            ("oN", "\"oN\""),
            ("y", "\"y\""),
            ("30", "30"),
            ("-1", "-1"),
            ("0123", "\"0123\""),
            ("0.9", "0.9"),
            ("1e3", "\"1e3\""),
            ("128MB", "\"128MB\""),
            ("10.0.0.1", "\"10.0.0.1\""),
            ("18446744073709551615", "18446744073709551615"),
        ];
        for (text, json) in table {
            assert_eq!(json_scalar(text).to_string(), json, "{text}");
        }
    }
}
