//! Reads `ignore_slots`: descriptions of replication slots that are never dropped.

use super::problem::Invalid;
use super::reader::Reader;
use super::value::{Node, Value};
use crate::cluster::SlotPattern;

const PATH: &str = "bootstrap.dcs.ignore_slots";
const EXAMPLE: &str = "such as [{name: archive, type: physical}]";
/// The fields of a pattern; a slot matches if it agrees with all that are given.
pub(super) const FIELDS: [&str; 4] = ["name", "type", "database", "plugin"];

/// The configured patterns.
pub(super) fn ignored_slots(reader: &mut Reader) -> Vec<SlotPattern> {
    let Some(node) = reader.node(PATH) else {
        return Vec::new();
    };
    let items = match &node.value {
        Value::List(items) => items.as_slice(),
        // Templates write an empty mapping where they have no slots.
        Value::Map(entries) if entries.is_empty() => &[],
        _ => {
            reader.problem(PATH, format!("must be a list of slots, {EXAMPLE}"));
            &[]
        }
    };
    items
        .iter()
        .filter_map(|item| reader.valid(PATH, pattern(item)))
        .collect()
}

fn pattern(item: &Node) -> Result<SlotPattern, Invalid> {
    if !matches!(item.value, Value::Map(_)) {
        return Err(Invalid(format!("must be a list of slots, {EXAMPLE}")));
    }
    for (field, value) in item.entries() {
        if !FIELDS.contains(&field.as_str()) {
            return Err(Invalid(format!(
                "\"{field}\" is not a slot attribute. Hint: use name, type, database or plugin"
            )));
        }
        if !value.is_null() && value.text().is_none() {
            return Err(Invalid(format!("the {field} of a slot must be a single string")));
        }
    }
    let text = |field: &str| given(item, field).map(str::to_owned);
    match given(item, "type") {
        kind @ (None | Some("physical" | "logical")) => Ok(SlotPattern {
            name: text("name"),
            is_logical: kind.map(|word| word == "logical"),
            database: text("database"),
            plugin: text("plugin"),
        }),
        Some(other) => Err(Invalid(format!(
            "\"{other}\" is not a valid slot type. Hint: use physical or logical"
        ))),
    }
}

/// A field's text, unless it is empty.
pub(super) fn given<'a>(item: &'a Node, field: &str) -> Option<&'a str> {
    item.get(field)
        .and_then(Node::text)
        .filter(|text| !text.is_empty())
}

#[cfg(test)]
mod tests {
    use super::super::settings::settings;

    #[test]
    fn ignore_slots_entries_match_slots() {
        for (list, protected) in [
            ("null", ""),
            ("[]", ""),
            ("{}", ""),
            (r#"[{"name": "archive"}]"#, "archive"),
            (
                r#"[{"name": "archive", "type": "physical", "plugin": null}]"#,
                "archive",
            ),
            (r#"[{"type": "physical"}]"#, "archive node3"),
            (r#"[{"name": "archive", "type": "logical"}]"#, ""),
            (
                r#"[{"name": "archive", "database": "app", "plugin": "pgoutput"}, {"name": "node3"}]"#,
                "node3",
            ),
        ] {
            let found = settings(&format!(r#"{{"ignore_slots": {list}}}"#)).unwrap();
            let names = ["archive", "node3"]
                .into_iter()
                .filter(|name| found.ignores_slot(name));
            assert_eq!(names.collect::<Vec<_>>().join(" "), protected, "{list}");
        }
        let json = r#"{"ignore_slots": [{"name": "cdc", "plugin": "pgoutput"}, {"database": "app", "type": "logical"}]}"#;
        let patterns = settings(json).unwrap().ignored_slots;
        let protects = |name: &str, database: &str, plugin: &str| {
            patterns
                .iter()
                .any(|pattern| pattern.fits(name, Some((database, plugin))))
        };
        assert!(protects("cdc", "postgres", "pgoutput") && protects("x", "app", "wal2json"));
        assert!(!protects("cdc", "postgres", "wal2json") && !protects("x", "postgres", "pgoutput"));
    }

    #[test]
    fn invalid_slot_definitions_are_refused() {
        for (list, message) in [
            (
                r#""archive""#,
                "must be a list of slots, such as [{name: archive, type: physical}]",
            ),
            (
                r#"["archive"]"#,
                "must be a list of slots, such as [{name: archive, type: physical}]",
            ),
            (
                r#"[{"slot": "archive"}]"#,
                "\"slot\" is not a slot attribute. Hint: use name, type, database or plugin",
            ),
            (
                r#"[{"name": ["a", "b"]}]"#,
                "the name of a slot must be a single string",
            ),
            (
                r#"[{"type": "phys"}]"#,
                "\"phys\" is not a valid slot type. Hint: use physical or logical",
            ),
        ] {
            let problems = settings(&format!(r#"{{"ignore_slots": {list}}}"#)).unwrap_err();
            let texts: Vec<String> = problems.iter().map(ToString::to_string).collect();
            assert_eq!(texts, [format!("dynamic configuration: ignore_slots: {message}")]);
        }
    }
}
