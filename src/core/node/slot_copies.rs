//! Which of the primary's replication slots a standby copies, and which of its own slots are such copies.

use super::slots::SlotWork;
use crate::cluster::{Lsn, PermanentSlot, SlotPattern, is_internal_slot};
use crate::postgres::{SlotListing, SlotNote, SlotPlace};
use std::collections::{BTreeMap, BTreeSet};

/// The first major version in which a standby can have logical slots of its own.
pub const DECODES_ON_STANDBYS: u32 = 16;

/// What tells the slots of a server apart.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SlotOwners {
    /// The names in `slots`.
    pub listed: BTreeSet<String>,
    /// The slots of present and removed members.
    pub members: BTreeSet<String>,
    /// `ignore_slots`.
    pub ignored: Vec<SlotPattern>,
    /// On a standby that was primary: where the next primary's timeline forked off.
    pub primary_until: Option<Lsn>,
}

impl SlotOwners {
    /// Whether a slot of this name can only be one that a client has created for itself.
    pub(super) fn is_unlisted_name(&self, name: &str) -> bool {
        !self.listed.contains(name) && !self.members.contains(name) && !is_internal_slot(name)
    }

    /// Whether `ignore_slots` has this slot.
    pub fn ignores(&self, name: &str, slot: &SlotPlace) -> bool {
        let logical = slot
            .logical
            .as_ref()
            .map(|(database, plugin)| (&**database, &**plugin));
        self.ignored.iter().any(|pattern| pattern.fits(name, logical))
    }

    /// Whether this slot of a primary follows it without being listed.
    pub fn is_unlisted(&self, name: &str, slot: &SlotPlace) -> bool {
        self.is_unlisted_name(name) && !slot.is_temporary && !self.ignores(name, slot)
    }

    /// Whether this slot of a standby stands for one of a primary, and was not created here by a client. `has_original`: the primary has
    /// a slot of this name. A logical slot without a note is one unless it can have been created on a standby.
    pub fn is_copy(&self, name: &str, ours: &SlotListing, major: u32, has_original: bool) -> bool {
        let Some(slot) = ours.slots.get(name) else {
            return false;
        };
        if self.listed.contains(name) || matches!(slot.note, Some(SlotNote::Follows { .. })) {
            return true;
        }
        if self.ignores(name, slot) {
            return false;
        }
        let is_left = slot.restart.is_some() && slot.restart < self.primary_until;
        if slot.logical.is_none() {
            return is_left && has_original;
        }
        let is_of_extension = has_original && ours.extension_slots.is_some();
        major < DECODES_ON_STANDBYS || slot.fails_over || is_left || is_of_extension
    }
}

/// What a standby does with its slots.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct CopyPlan {
    /// The slots that it has copies of, or gets.
    pub followed: BTreeMap<String, PermanentSlot>,
    /// Copies to drop.
    pub obsolete: Vec<String>,
    /// Slots of either server that need no copy.
    pub exempt: Vec<String>,
    /// Logical slots that a client has created here under the name of one of the primary. They must not be mistaken for it.
    pub namesakes: Vec<String>,
    /// Logical copies of an earlier slot of the same name, and those that a client has read beyond their originals. They would skip or
    /// repeat changes.
    pub unfit: Vec<String>,
    /// Whether a copy that only PostgreSQL can drop retains too much WAL.
    pub is_overdrawn: bool,
    /// Why slots get no copy.
    pub problems: Vec<String>,
}

impl CopyPlan {
    /// The plan for a standby with the slots `ours`. `theirs`: those of the primary, read afterward, if it has answered. No copy of an
    /// unlisted slot retains more than `wal_limit` bytes.
    pub fn new(
        work: &SlotWork,
        major: u32,
        ours: &SlotListing,
        theirs: Option<&SlotListing>,
        wal_limit: u64,
    ) -> Self {
        let owners = &work.owners;
        let is_copy = |name: &str| {
            let has_original = theirs.is_some_and(|theirs| theirs.slots.contains_key(name));
            owners.is_copy(name, ours, major, has_original)
        };
        // From version 19 on, `wal_level: replica` permits logical slots too.
        let decodes = work.is_wal_logical || major >= 19;
        let belongs_here = |slot: &SlotPlace| {
            work.copies_physical && (slot.logical.is_none() || work.copies_logical && decodes)
        };
        let mut plan = Self {
            followed: work.permanent.clone(),
            ..Self::default()
        };
        let own = ours
            .slots
            .iter()
            .filter(|(name, slot)| !slot.is_temporary && !is_copy(name));
        let own: BTreeSet<&String> = own.map(|(name, _)| name).collect();
        let reserved = own
            .iter()
            .copied()
            .chain(&work.reserved)
            .chain(work.permanent.keys());
        let mut room = ours.limit.saturating_sub(reserved.collect::<BTreeSet<_>>().len());
        let mut originals = Vec::from_iter(theirs.into_iter().flat_map(|theirs| &theirs.slots));
        // If there is no room for all, existing copies stay.
        originals.sort_by_key(|(name, _)| !ours.slots.contains_key(*name));
        for (name, original) in originals {
            let is_wanted = belongs_here(original) && !original.is_invalid && !work.dismissed.contains(name);
            let copy = ours.slots.get(name);
            let oldest = [Some(original), copy]
                .into_iter()
                .flatten()
                .filter_map(|slot| slot.restart)
                .min();
            if !owners.is_unlisted_name(name) || original.is_temporary {
                continue;
            }
            if owners.ignores(name, original) || own.contains(name) && original.logical.is_none() {
                plan.exempt.push(name.clone());
            } else if !is_wanted {
                continue;
            } else if own.contains(name) {
                plan.namesakes.push(name.clone());
                plan.refuse(
                    name,
                    "this standby has another slot of that name. Hint: drop that one",
                );
            } else if oldest.is_some_and(|oldest| oldest.behind(ours.position) > wal_limit) {
                plan.is_overdrawn |= copy.is_some_and(|copy| copy.is_synced);
                plan.refuse(
                    name,
                    "it retains more than half of the space for WAL. Hint: start its consumer, or drop it",
                );
            } else if room == 0 {
                plan.refuse(
                    name,
                    "all replication slots are in use. Hint: raise max_replication_slots",
                );
            } else {
                room -= 1;
                plan.followed.insert(name.clone(), original.kind());
            }
        }
        for name in plan.followed.keys() {
            let Some(theirs) = theirs.filter(|theirs| theirs.timeline == work.timeline) else {
                continue;
            };
            if let Some((copy, original)) = ours.slots.get(name).zip(theirs.slots.get(name))
                && original.confirmed.is_some()
            {
                let is_of_another = copy.identity().is_some() && copy.identity() != original.identity();
                // Up to the fork, a consumer may have confirmed more to the former primary than the copy on the new one knew.
                if is_of_another || copy.confirmed > work.fork.max(original.confirmed) {
                    plan.unfit.push(name.clone());
                }
            }
        }
        for (name, slot) in &ours.slots {
            let is_managed = owners.listed.contains(name)
                || owners.members.contains(name)
                || work.dismissed.contains(name);
            if is_managed || plan.followed.contains_key(name) || slot.is_temporary {
                continue;
            }
            let is_known = theirs.is_some() || !belongs_here(slot);
            if own.contains(name) {
                if !plan.namesakes.contains(name) {
                    plan.exempt.push(name.clone());
                }
            } else if !is_known {
                plan.followed.insert(name.clone(), slot.kind());
            } else if !work.is_paused && !slot.is_active && !slot.is_synced {
                plan.obsolete.push(name.clone());
            }
        }
        plan
    }

    fn refuse(&mut self, name: &str, why: &str) {
        self.problems.push(format!(
            "replication slot {name} is not copied from the primary, because {why}"
        ));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Slots as `name` or `name:word:word`.
    fn listing(slots: &str) -> SlotListing {
        let slot = |text: &str| {
            let has = |word| text.split(':').skip(1).any(|found| found == word);
            let place = SlotPlace {
                logical: has("logical").then(|| ("app".to_owned(), "pgoutput".to_owned())),
                is_temporary: has("temporary"),
                is_invalid: has("invalid"),
                is_synced: has("synced"),
                restart: Some(Lsn(if has("old") { 100 } else { 900 })),
                note: has("copy").then_some(SlotNote::NEW),
                ..SlotPlace::default()
            };
            (text.split(':').next().unwrap().to_owned(), place)
        };
        SlotListing {
            slots: slots.split_whitespace().map(slot).collect(),
            position: Lsn(1_000),
            limit: 4,
            ..SlotListing::default()
        }
    }

    fn work() -> SlotWork {
        let ignored = SlotPattern {
            name: Some("ignored".to_owned()),
            ..SlotPattern::default()
        };
        SlotWork {
            owners: SlotOwners {
                members: ["a", "b"].map(str::to_owned).into(),
                ignored: vec![ignored],
                ..SlotOwners::default()
            },
            reserved: ["a".to_owned()].into(),
            copies_physical: true,
            copies_logical: true,
            is_wal_logical: true,
            ..SlotWork::default()
        }
    }

    fn plan(work: &SlotWork, ours: &str, theirs: Option<&str>) -> CopyPlan {
        CopyPlan::new(work, 16, &listing(ours), theirs.map(listing).as_ref(), 500)
    }

    /// The slots that are followed, and those that are dropped.
    fn outcome(work: &SlotWork, ours: &str, theirs: Option<&str>) -> String {
        let plan = plan(work, ours, theirs);
        let followed = Vec::from_iter(plan.followed.into_keys());
        format!("{} / {}", followed.join(" "), plan.obsolete.join(" "))
    }

    #[test]
    fn the_slots_of_clients_and_their_drops_follow_the_primary() {
        let mut work = work();
        let others = "b ignored t:temporary gone:invalid matriarch_archive matriarch_upgrade_5:logical pg_1_sync_2_3:logical";
        assert_eq!(outcome(&work, "a", Some(others)), " / ");
        assert_eq!(
            outcome(&work, "a", Some("barman pg_cdc:logical")),
            "barman pg_cdc / "
        );
        let ours = "barman:copy cdc:logical:copy own";
        assert_eq!(outcome(&work, ours, Some("")), " / barman cdc");
        assert_eq!(outcome(&work, ours, None), "barman cdc / ");
        assert_eq!(outcome(&work, "ignored:copy", Some("ignored")), " / ignored");
        work.is_wal_logical = false;
        assert_eq!(outcome(&work, ours, Some("barman cdc:logical")), "barman / cdc");
        work.copies_physical = false;
        assert_eq!(outcome(&work, ours, None), " / barman cdc");
        work.is_paused = true;
        assert_eq!(outcome(&work, ours, Some("")), " / ");
    }

    #[test]
    fn a_slot_that_was_created_on_the_standby_is_no_copy() {
        let mut work = work();
        let both = "barman cdc:logical";
        assert_eq!(outcome(&work, both, Some("")), " / ");
        assert_eq!(outcome(&work, both, Some(both)), " / ");
        assert_eq!(plan(&work, both, Some(both)).namesakes, ["cdc"]);
        work.owners.primary_until = Some(Lsn(950));
        assert_eq!(outcome(&work, both, Some(both)), "barman cdc / ");
        assert_eq!(outcome(&work, both, Some("")), " / cdc");
    }

    #[test]
    fn a_copy_may_be_ahead_of_its_original_only_up_to_the_fork() {
        let is_ahead = |own, original, fork: Option<u64>| {
            let at = |lsn| {
                let mut slots = listing("cdc:logical:copy");
                slots.slots.get_mut("cdc").unwrap().confirmed = Some(Lsn(lsn));
                slots
            };
            let fork = fork.map(Lsn);
            let plan = CopyPlan::new(
                &SlotWork { fork, ..work() },
                16,
                &at(own),
                Some(&at(original)),
                500,
            );
            plan.unfit == ["cdc"]
        };
        assert!(is_ahead(920, 910, None) && is_ahead(920, 910, Some(915)));
        assert!(!is_ahead(910, 910, None) && !is_ahead(920, 910, Some(920)));
    }

    #[test]
    fn a_copy_stands_only_for_the_slot_whose_identity_it_has() {
        let is_unfit = |own, original| {
            let noted = |note| {
                let mut slots = listing("cdc:logical");
                let slot = slots.slots.get_mut("cdc").unwrap();
                (slot.confirmed, slot.note) = (Some(Lsn(910)), SlotNote::parse(note));
                slots
            };
            CopyPlan::new(&work(), 16, &noted(own), Some(&noted(original)), 500).unfit == ["cdc"]
        };
        assert!(is_unfit("1 free 7", "1 free 8") && is_unfit("1 free 7", ""));
        assert!(!is_unfit("1 free 7", "2 held 7") && !is_unfit("0 free 0", "1 free 7"));
    }

    #[test]
    fn copies_take_neither_the_disk_nor_the_slots_of_members() {
        let work = work();
        assert_eq!(
            outcome(&work, "x:copy y:copy:old", Some("x:old y z:old")),
            " / x y"
        );
        assert!(plan(&work, "x:logical:synced:copy", Some("x:logical:old")).is_overdrawn);
        assert_eq!(outcome(&work, "own z:copy", Some("w x y z")), "w z / ");
        assert_eq!(
            outcome(&work, "own x:copy y:copy z:copy", Some("x y z")),
            "x y / z"
        );
    }
}
