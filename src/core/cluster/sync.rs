//! Which standbys must have a commit on disk before it is acknowledged, and hence which copies an election must reach.
//!
//! A [`Quorum`] means: a commit is acknowledged once `primary` and `count` of `members` have flushed it. The state
//! keeps every quorum under which a commit may have been acknowledged that the next primary must have, oldest first.
//! The last one is what the primary writes into `synchronous_standby_names`. An election must reach a set of copies
//! that *meets* all of them, that is, shares a copy with every set that could have acknowledged.
//!
//! So the requirements for an election are widened before PostgreSQL's setting changes, and narrowed after it:
//! [`super::Act::AddQuorum`] appends a quorum, [`super::Act::SettleQuorum`] drops the older ones. Between the two lies the
//! primary's proof: a record written after the setting changed is flushed by `count` of the new members, and no
//! walsender of another member is left.
//!
//! A copy is a member *and* its incarnation: a member that was cloned again no longer has what it acknowledged.

use super::ids::{Incarnation, MemberName};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

/// The set of copies that acknowledges a commit.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Quorum {
    /// The member that writes.
    pub primary: MemberName,
    /// Its copy of the data; `None` only for a copy older than this field.
    pub copy: Option<Incarnation>,
    /// The standbys that count, each with its copy of the data.
    pub members: BTreeMap<MemberName, Incarnation>,
    /// How many of them must have flushed a commit. Zero: the primary acknowledges alone. More than there are
    /// members: no commit is acknowledged (`synchronous_mode_strict` without a standby).
    pub count: u32,
}

impl Quorum {
    /// A quorum in which the primary acknowledges alone, so that no other member may be elected.
    pub fn only(primary: MemberName, copy: Option<Incarnation>) -> Self {
        Self {
            primary,
            copy,
            members: BTreeMap::new(),
            count: 0,
        }
    }

    /// Whether these copies share one with every set that could have acknowledged a commit. The primary is in every
    /// such set; without it, fewer than `count` members may be missing.
    pub fn met_by(&self, reached: impl Fn(&MemberName, Option<Incarnation>) -> bool) -> bool {
        if reached(&self.primary, self.copy) {
            return true;
        }
        let present = self
            .members
            .iter()
            .filter(|(name, copy)| reached(name, Some(**copy)))
            .count();
        present + self.count as usize > self.members.len()
    }

    /// Whether no commit can be acknowledged.
    pub fn is_blocked(&self) -> bool {
        self.count as usize > self.members.len()
    }

    /// The members whose copies are missing from this set, for people.
    pub fn lacks(&self, reached: impl Fn(&MemberName, Option<Incarnation>) -> bool) -> Vec<MemberName> {
        let standbys = self
            .members
            .iter()
            .filter(|(name, copy)| !reached(name, Some(**copy)))
            .map(|(name, _)| name.clone());
        std::iter::once(self.primary.clone()).chain(standbys).collect()
    }
}

/// All quorums that an election must meet; empty in asynchronous mode.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Sync {
    /// Oldest first, the current one last.
    pub quorums: Vec<Quorum>,
    /// Increases with every change of `quorums`, so that a proof names the change it is for.
    pub serial: u64,
}

impl Sync {
    /// Limit of unproved changes; more are a malfunction. Elections are exempt.
    pub const MOST: usize = 16;

    /// The current quorum.
    pub fn current(&self) -> Option<&Quorum> {
        self.quorums.last()
    }

    /// Whether commits wait for standbys, or may have to.
    pub fn is_on(&self) -> bool {
        !self.quorums.is_empty()
    }

    /// Whether elections must meet only the newest quorum.
    pub fn is_settled(&self) -> bool {
        self.quorums.len() <= 1
    }

    /// Whether the primary has acknowledged commits alone, and has not yet proved that they wait for the current standbys.
    pub fn may_still_commit_alone(&self) -> bool {
        self.quorums.split_last().is_some_and(|(current, older)| {
            !current.is_blocked()
                && older
                    .iter()
                    .any(|quorum| quorum.count == 0 && quorum.primary == current.primary)
        })
    }

    /// Whether this copy is a standby in any quorum.
    pub fn counts(&self, name: &MemberName, copy: Option<Incarnation>) -> bool {
        self.quorums
            .iter()
            .any(|quorum| copy.is_some() && quorum.members.get(name) == copy.as_ref())
    }

    /// Whether this copy acknowledges commits in every quorum that PostgreSQL may be using.
    pub fn acknowledges(&self, name: &MemberName, copy: Option<Incarnation>) -> bool {
        let counts = |quorum: &Quorum| quorum.members.get(name) == copy.as_ref();
        self.is_on() && copy.is_some() && self.quorums.iter().all(counts)
    }

    /// Whether these copies meet every quorum.
    pub fn met_by(&self, reached: impl Fn(&MemberName, Option<Incarnation>) -> bool) -> bool {
        self.quorums.iter().all(|quorum| quorum.met_by(&reached))
    }

    /// The members that must have flushed WAL before `primary` sends it to a logical consumer, so that the winner of any election
    /// has it: those of the current quorum. While commits are blocked, every member of an older quorum can be elected.
    pub fn ahead_of_consumers(&self, primary: &MemberName) -> BTreeSet<&MemberName> {
        match self.current().filter(|quorum| quorum.primary == *primary) {
            Some(quorum) if quorum.is_blocked() => self.electable_besides(primary),
            own => own.iter().flat_map(|quorum| quorum.members.keys()).collect(),
        }
    }

    /// The members of all quorums, except `primary`.
    pub fn electable_besides(&self, primary: &MemberName) -> BTreeSet<&MemberName> {
        let all = self.quorums.iter();
        let electable = all.flat_map(|quorum| quorum.members.keys().chain([&quorum.primary]));
        electable.filter(|name| *name != primary).collect()
    }

    pub(super) fn push(&mut self, quorum: Quorum) {
        if self.current() == Some(&quorum) {
            return;
        }
        self.quorums.retain(|held| *held != quorum);
        self.quorums.push(quorum);
        self.serial += 1;
    }
}

/// Whether commits with this `synchronous_commit` wait until standbys have them on disk.
pub fn waits_for_standbys(synchronous_commit: &str) -> bool {
    let value = synchronous_commit.to_ascii_lowercase();
    matches!(value.as_str(), "on" | "remote_apply" | "true" | "yes" | "1")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn quorum(count: u32, members: &[&str]) -> Quorum {
        Quorum {
            primary: "p".into(),
            copy: Some(Incarnation(1)),
            members: members
                .iter()
                .map(|name| ((*name).into(), Incarnation(1)))
                .collect(),
            count,
        }
    }

    /// Every subset of copies, by brute force: it meets the quorum exactly if it shares a copy with every set that can
    /// acknowledge.
    #[test]
    fn a_quorum_is_met_exactly_by_sets_that_intersect_every_acknowledging_set() {
        let names = ["p", "a", "b", "c", "d"];
        for size in 0..=4_usize {
            for count in 0..=5_u32 {
                let quorum = quorum(count, names.get(1..=size).unwrap());
                for reached in 0..1_u32 << names.len() {
                    let has = |set: u32, name: &MemberName| {
                        let at = names.iter().position(|known| *known == name.as_str()).unwrap();
                        set >> at & 1 == 1
                    };
                    let acknowledges = |set: u32| {
                        let of = quorum.members.keys().filter(|name| has(set, name)).count();
                        set & 1 == 1 && of >= count as usize
                    };
                    let within = (1_u32 << (size + 1)) - 1;
                    let shares = (0..=within)
                        .filter(|set| acknowledges(*set))
                        .all(|set| set & reached != 0);
                    assert_eq!(
                        quorum.met_by(|name, _| has(reached, name)),
                        shares,
                        "{quorum:?} {reached:b}"
                    );
                }
            }
        }
    }

    /// A member that joins or leaves the set does not acknowledge commits until the change is proved.
    #[test]
    fn a_member_acknowledges_commits_only_if_it_is_in_every_quorum() {
        let mut sync = Sync::default();
        let does = |sync: &Sync, name: &str| sync.acknowledges(&name.into(), Some(Incarnation(1)));
        assert!(!does(&sync, "a"));
        sync.push(quorum(1, &["a", "b"]));
        assert!(does(&sync, "a") && does(&sync, "b") && !does(&sync, "p"));
        sync.push(quorum(1, &["b", "c"]));
        assert!(!does(&sync, "a") && does(&sync, "b") && !does(&sync, "c"));
        assert!(!sync.acknowledges(&"b".into(), Some(Incarnation(2))));
        assert!(!sync.acknowledges(&"b".into(), None));
    }

    #[test]
    fn logical_consumers_wait_while_commits_are_blocked() {
        let mut sync = Sync::default();
        let mut after = |next: Quorum| {
            sync.push(next);
            let names = sync.ahead_of_consumers(&"p".into());
            names.iter().map(|name| name.as_str()).collect::<String>()
        };
        assert_eq!(after(quorum(1, &["a", "b"])), "ab");
        assert_eq!(after(quorum(1, &["a"])), "a");
        assert_eq!(after(quorum(1, &[])), "ab");
        assert_eq!(after(quorum(0, &[])), "");
    }

    #[test]
    fn a_different_incarnation_does_not_count_toward_the_quorum() {
        let quorum = quorum(1, &["a", "b"]);
        let old = |name: &MemberName, copy: Option<Incarnation>| {
            name.as_str() != "p" && copy == Some(Incarnation(1))
        };
        assert!(quorum.met_by(old));
        let cloned = |name: &MemberName, copy: Option<Incarnation>| {
            copy == Some(Incarnation(if name.as_str() == "b" { 2 } else { 1 })) && name.as_str() != "p"
        };
        assert!(!quorum.met_by(cloned));
        assert_eq!(quorum.lacks(cloned), ["p".into(), "b".into()]);
    }
}
