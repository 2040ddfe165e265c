//! Reads `slots`: replication slots that every primary has, and that survive a failover.

use super::ignored_slots::given;
use super::keys;
use super::problem::Invalid;
use super::reader::Reader;
use super::value::{Node, Value};
use crate::cluster::PermanentSlot;
use std::collections::BTreeMap;

const PATH: &str = "bootstrap.dcs.slots";
pub(super) const FIELDS: [&str; 4] = ["type", "database", "plugin", "cluster_type"];
/// PostgreSQL's limit.
const NAME_BYTES: usize = 63;

/// The permanent slots by name.
pub(super) fn permanent_slots(reader: &mut Reader) -> BTreeMap<String, PermanentSlot> {
    let mut slots = BTreeMap::new();
    // Unlike other keys, the slots under the old names are added to those under the new one.
    for path in std::iter::once(PATH.to_owned()).chain(keys::old_names(PATH)) {
        let node = match reader.node(&path) {
            Some(node) if reader.has(&path) => node,
            _ => continue,
        };
        // Templates write an empty list where they have no slots.
        if !matches!(&node.value, Value::Map(_))
            && !matches!(&node.value, Value::List(items) if items.is_empty())
        {
            let example =
                "must be a mapping of slot names to definitions, such as {archive: {type: physical}}";
            reader.problem(&path, example);
        }
        for (name, described) in node.entries() {
            if let Some(Some(slot)) = reader.valid(&keys::join(&path, name), slot(name, described)) {
                slots.entry(name.clone()).or_insert(slot);
            }
        }
    }
    slots
}

/// One slot; `None` if it belongs to standby clusters only.
fn slot(name: &str, node: &Node) -> Result<Option<PermanentSlot>, Invalid> {
    let fits = |byte: u8| byte.is_ascii_lowercase() || byte.is_ascii_digit() || byte == b'_';
    if name.is_empty() || name.len() > NAME_BYTES || !name.bytes().all(fits) {
        return Err(Invalid::new(
            "is not a valid replication slot name. Hint: use at most 63 lower-case letters, digits and underscores",
        ));
    }
    if let Some((field, _)) = node
        .entries()
        .iter()
        .find(|(field, _)| !FIELDS.contains(&field.as_str()))
    {
        return Err(Invalid(format!(
            "\"{field}\" is not a slot attribute. Hint: use type, database, plugin or cluster_type"
        )));
    }
    let given = |field: &str| given(node, field);
    match given("cluster_type") {
        None | Some("primary") => {}
        Some("standby") => return Ok(None),
        Some(other) => {
            return Err(Invalid(format!(
                "\"{other}\" is not a valid cluster_type. Hint: use primary or standby"
            )));
        }
    }
    match (given("type"), given("database"), given("plugin")) {
        // Patroni treats any value that is not a description as a physical slot.
        (None | Some("physical"), None, None) => Ok(Some(PermanentSlot::Physical)),
        (None | Some("logical"), Some(database), Some(plugin)) => Ok(Some(PermanentSlot::Logical {
            database: database.to_owned(),
            plugin: plugin.to_owned(),
        })),
        (Some("physical"), ..) => Err(Invalid::new("a physical slot cannot have a database or plugin")),
        (None | Some("logical"), ..) => Err(Invalid::new(
            "a logical slot requires both database and plugin, such as {type: logical, database: app, plugin: pgoutput}",
        )),
        (Some(other), ..) => Err(Invalid(format!(
            "\"{other}\" is not a valid slot type. Hint: use physical or logical"
        ))),
    }
}

#[cfg(test)]
mod tests {
    use super::super::settings::settings;
    use crate::cluster::PermanentSlot;

    #[test]
    fn common_permanent_slot_definitions_are_parsed() {
        let json = r#"{"slots": {"archive": null, "barman": 0, "receiver": {"type": "physical"}, "far": {"cluster_type": "standby"},
            "cdc": {"type": "logical", "database": "app", "plugin": "pgoutput"}}, "permanent_slots": {"old": {}}}"#;
        let found = settings(json).unwrap().slots;
        let names: Vec<&str> = found.keys().map(String::as_str).collect();
        assert_eq!(names, ["archive", "barman", "cdc", "old", "receiver"]);
        let logical = |slot: &&PermanentSlot| matches!(slot, PermanentSlot::Logical { .. });
        assert_eq!(found.values().filter(logical).count(), 1);
        assert!(settings(r#"{"slots": []}"#).unwrap().slots.is_empty());
    }

    #[test]
    fn invalid_slot_definitions_are_refused() {
        for (slots, message) in [
            (r#""archive""#, "slots: must be a mapping of slot names"),
            (
                r#"{"My-Slot": 0}"#,
                "slots.My-Slot: is not a valid replication slot name",
            ),
            (
                r#"{"a": {"typ": "physical"}}"#,
                "slots.a: \"typ\" is not a slot attribute",
            ),
            (
                r#"{"a": {"type": "logical", "plugin": "x"}}"#,
                "slots.a: a logical slot requires both",
            ),
            (
                r#"{"a": {"type": "phys"}}"#,
                "slots.a: \"phys\" is not a valid slot type",
            ),
        ] {
            let problems = settings(&format!(r#"{{"slots": {slots}}}"#)).unwrap_err();
            assert!(problems[0].to_string().contains(message), "{problems:?}");
        }
    }
}
