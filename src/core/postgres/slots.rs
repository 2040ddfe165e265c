//! The replication slots of a server, and what Matriarch notes beside them.

use crate::cluster::{Lsn, PermanentSlot, Timeline};
use std::collections::{BTreeMap, BTreeSet};

/// What is noted in a slot's directory. It outlasts restarts, and goes with the slot, also in a rewind.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SlotNote {
    /// The slot is the primary's, or a copy of that.
    Follows {
        /// The newest timeline whose primary is known to have had it.
        timeline: Timeline,
        /// Whether that primary sent its consumer only what the synchronous standbys had.
        is_held: bool,
        /// Tells the slot from earlier ones of its name; 0 if the primary has given it none.
        identity: u32,
    },
    /// The slot must not exist on a primary.
    Lost,
}

impl SlotNote {
    /// The note of a copy that was not compared with the primary's slot yet.
    pub const NEW: Self = Self::Follows {
        timeline: Timeline(0),
        is_held: false,
        identity: 0,
    };

    /// Parses the text of a note; `None` if it is damaged.
    pub fn parse(text: &str) -> Option<Self> {
        if text == "lost" {
            return Some(Self::Lost);
        }
        let (timeline, rest) = text.split_once(' ')?;
        let (state, identity) = rest.split_once(' ').unwrap_or((rest, "0"));
        Some(Self::Follows {
            timeline: Timeline(timeline.parse().ok()?),
            is_held: state == "held",
            identity: identity.parse().ok()?,
        })
    }

    /// Whether the primary of this timeline, or of a later one, is known to have had the slot.
    pub fn is_current(self, current: Timeline) -> bool {
        matches!(self, Self::Follows { timeline, .. } if timeline >= current)
    }

    /// The identity in a note, if it has one.
    pub fn identity(self) -> Option<u32> {
        match self {
            Self::Follows { identity: 0, .. } | Self::Lost => None,
            Self::Follows { identity, .. } => Some(identity),
        }
    }

    /// Whether the slot's consumer was held back.
    pub fn is_held(self) -> bool {
        matches!(self, Self::Follows { is_held: true, .. })
    }
}

impl std::fmt::Display for SlotNote {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Follows {
                timeline,
                is_held,
                identity,
            } => {
                let state = if *is_held { "held" } else { "free" };
                write!(f, "{} {state} {identity}", timeline.0)
            }
            Self::Lost => f.write_str("lost"),
        }
    }
}

/// Where a slot stands.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SlotPlace {
    /// The database and the plugin of a logical slot.
    pub logical: Option<(String, String)>,
    /// Whether it ends with its session.
    pub is_temporary: bool,
    /// Whether a process uses it.
    pub is_active: bool,
    /// Whether PostgreSQL synchronizes it to standbys.
    pub fails_over: bool,
    /// Whether it is a copy that PostgreSQL has made: only PostgreSQL can advance that on a standby.
    pub is_synced: bool,
    /// Whether it has lost WAL or catalog rows that it needs.
    pub is_invalid: bool,
    /// On a standby: whether it stands beyond what was replayed. After a promotion it would pass over commits.
    pub is_ahead: bool,
    /// Database, plugin and `two_phase` of a logical slot, for comparison only.
    pub definition: String,
    /// The oldest WAL that it keeps.
    pub restart: Option<Lsn>,
    /// What the consumer of a logical slot has confirmed.
    pub confirmed: Option<Lsn>,
    /// The oldest transaction whose catalog rows it keeps.
    pub catalog_xmin: Option<u32>,
    /// What is noted beside it.
    pub note: Option<SlotNote>,
}

impl SlotPlace {
    /// The identity in its note.
    pub fn identity(&self) -> Option<u32> {
        self.note?.identity()
    }

    /// The slot as `slots` would list it.
    pub fn kind(&self) -> PermanentSlot {
        match self.logical.clone() {
            Some((database, plugin)) => PermanentSlot::Logical { database, plugin },
            None => PermanentSlot::Physical,
        }
    }
}

/// The slots of a server by name.
pub type SlotPlaces = BTreeMap<String, SlotPlace>;

/// All slots of a server, and the settings that concern them.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SlotListing {
    /// The slots.
    pub slots: SlotPlaces,
    /// The timeline of a primary; `None` on a standby.
    pub timeline: Option<Timeline>,
    /// The end of the WAL that the server has written or replayed.
    pub position: Lsn,
    /// `max_replication_slots`.
    pub limit: usize,
    /// `synchronized_standby_slots`, if the version has it.
    pub standby_slots: Option<String>,
    /// If pg_failover_slots is loaded: the slots that it waits for, unless some of them suffice.
    pub extension_slots: Option<String>,
}

impl SlotListing {
    /// The note for a slot of this primary. Its consumer is held back if it waits for all slots of one of the `quorums`. A slot without an
    /// identity gets `fresh`.
    pub fn note_for(&self, slot: &SlotPlace, quorums: &[BTreeSet<String>], fresh: u32) -> Option<SlotNote> {
        let suffices = |list: &str| {
            let list = list.to_ascii_lowercase();
            let names: BTreeSet<&str> = list
                .split(',')
                .map(|name| name.trim_matches([' ', '"']))
                .collect();
            let is_included = |quorum: &BTreeSet<String>| quorum.iter().all(|name| names.contains(&**name));
            !list.contains('(') && quorums.iter().any(is_included)
        };
        let by_postgres = slot.fails_over && self.standby_slots.as_deref().is_some_and(suffices);
        Some(SlotNote::Follows {
            timeline: self.timeline?,
            is_held: by_postgres || self.extension_slots.as_deref().is_some_and(suffices),
            identity: slot.identity().unwrap_or(fresh),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stored_notes_are_read_and_damaged_ones_prove_nothing() {
        for text in ["lost", "7 held 0", "7 free 4294967295"] {
            assert_eq!(SlotNote::parse(text).unwrap().to_string(), text);
        }
        assert_eq!(SlotNote::parse(""), None);
        assert_eq!(SlotNote::parse("7"), None);
        assert!(!SlotNote::parse("7 he").unwrap().is_held());
    }

    #[test]
    fn a_consumer_is_held_only_by_a_list_that_includes_a_quorum() {
        let quorums = [BTreeSet::from(["b".to_owned(), "c".to_owned()])];
        let is_held = |fails_over, own: Option<&str>, extension: Option<&str>| {
            let primary = SlotListing {
                timeline: Some(Timeline(1)),
                standby_slots: own.map(str::to_owned),
                extension_slots: extension.map(str::to_owned),
                ..SlotListing::default()
            };
            let slot = SlotPlace {
                fails_over,
                ..SlotPlace::default()
            };
            primary.note_for(&slot, &quorums, 0).unwrap().is_held()
        };
        assert!(is_held(true, Some("b,c"), None));
        assert!(is_held(true, Some("far, \"c\", B"), None));
        assert!(is_held(false, None, Some("b,c")));
        assert!(!is_held(false, Some("b,c"), None));
        for list in ["", "b", "far", "ANY 1 (a,b,c,d)"] {
            assert!(!is_held(true, Some(list), Some(list)), "{list}");
        }
    }
}
