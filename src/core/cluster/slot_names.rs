//! The names of the members' replication slots, and the member names that cannot have one.
//!
//! These checks decide what is proposed, and are no part of applying a command: a member that has such a name already keeps it.

use super::{MemberName, PermanentSlot, Settings};

/// The slot that retains WAL for the archive.
pub const ARCHIVE_SLOT: &str = "matriarch_archive";
/// The beginning of the slots of a major upgrade.
const UPGRADE_SLOTS: &str = "matriarch_upgrade_";

/// The name of the replication slot for a member.
pub fn slot_name(member: &str) -> String {
    let mut name = String::new();
    for c in member.chars().flat_map(char::to_lowercase) {
        match c {
            'a'..='z' | '0'..='9' | '_' => name.push(c),
            '-' | '.' => name.push('_'),
            other => name += &format!("u{:04}", u32::from(other)),
        }
    }
    name.truncate(63);
    name
}

/// Whether Matriarch uses a slot of this name for another purpose than a member's stream.
pub fn is_reserved_slot(slot: &str) -> bool {
    slot == ARCHIVE_SLOT || slot.starts_with(UPGRADE_SLOTS)
}

/// Whether Matriarch or PostgreSQL itself creates slots of this name, such as `pg_16390_sync_16385_7000` for the first copy of a table.
pub fn is_internal_slot(slot: &str) -> bool {
    let words: Vec<&str> = slot.split('_').collect();
    let is_table_sync =
        matches!(words[..], ["pg", subscription, "sync", _, _] if subscription.parse::<u32>().is_ok());
    is_reserved_slot(slot) || is_table_sync || slot == "pg_conflict_detection"
}

/// Why no member can have this name beside the `others`. Names that differ in case only, which `synchronous_standby_names` ignores,
/// have the same slot too. A physical permanent slot is no conflict: that is how a member's slot is made permanent.
pub fn name_conflict<'a>(
    name: &str,
    others: impl IntoIterator<Item = &'a str>,
    settings: &Settings,
) -> Option<String> {
    let slot = slot_name(name);
    let mut others = others.into_iter().filter(|other| *other != name);
    let user = if let Some(other) = others.find(|other| slot_name(other) == slot) {
        format!("is that of {other}")
    } else if is_reserved_slot(&slot) {
        "is reserved for Matriarch".to_owned()
    } else if matches!(settings.slots.get(&slot), Some(PermanentSlot::Logical { .. })) {
        "is a logical slot under `slots`".to_owned()
    } else {
        return None;
    };
    Some(format!(
        "the replication slot of {name} would be named {slot}, which {user}"
    ))
}

impl super::State {
    /// Why a node of this name cannot become a member; `None` if it is one.
    pub fn name_conflict(&self, name: &MemberName, settings: &Settings) -> Option<String> {
        if self.members.contains_key(name) {
            return None;
        }
        name_conflict(
            name.as_str(),
            self.members.keys().map(MemberName::as_str),
            settings,
        )
    }
}

#[cfg(test)]
mod tests {
    use crate::decide::script::Scenario;

    #[test]
    fn a_name_whose_slot_is_taken_cannot_join_but_may_stay() {
        let long = "+".repeat(13);
        let state = Scenario::healthy_cluster(&["db-1", "db_1", &long]).state;
        let slots = r#"{"slots": {"cdc": {"database": "a", "plugin": "b"}, "db_2": {"type": "physical"}}}"#;
        let settings = crate::config::settings(slots).unwrap();
        let conflict = |name: &str| state.name_conflict(&name.into(), &settings);
        assert_eq!(
            conflict("db.1").unwrap(),
            "the replication slot of db.1 would be named db_1, which is that of db-1"
        );
        for name in [
            "DB-1",
            &format!("{long}x"),
            "matriarch-archive",
            "Matriarch.upgrade.5",
            "CDC",
        ] {
            assert!(conflict(name).is_some(), "{name}");
        }
        for name in ["db-1", "db_1", "db-2", "db1"] {
            assert_eq!(conflict(name), None, "{name}");
        }
    }
}
