//! Removes members and admits them again: checks of operators' requests.
//!
//! ```text
//! order -> Dismiss   agreed: the member joins no new quorum
//!       -> Resync, Settle (decide/sync.rs)   no commit waits for its copy any more
//!       -> Forget (rule remove-member)  no longer a member: its slot on the primary is dropped
//!       -> removed from Raft's membership (see_off)   no longer a voter
//!       -> its messages are refused (PeerService) and its daemon exits; `Readmit` lets it join under a new Raft id
//! ```

use crate::cluster::{Act, Member, MemberName, Refusal, RequestResult, ResultCode, State, refusal};
use crate::decide::sites::check_layout;
use crate::decide::sync_defaults::acknowledging;
use crate::leader::Decision;
use crate::text::shell_word;
use std::collections::BTreeMap;

/// The voters before and after a removal. Each id has whether the voter responds and has nearly the whole log.
#[derive(Clone, Debug, Default)]
pub struct Votes {
    /// The present voters.
    pub before: BTreeMap<u64, bool>,
    /// The voters without the member.
    pub after: BTreeMap<u64, bool>,
}

impl Votes {
    /// Describes the resulting voters, and which other members lose or gain a vote.
    fn describe(&self, state: &State, leaving: &MemberName) -> String {
        let others = || {
            state
                .members
                .values()
                .map(|member| &member.info)
                .filter(|info| info.name != *leaving)
        };
        let changes = others().filter_map(|info| {
            match (
                self.before.contains_key(&info.raft_id),
                self.after.contains_key(&info.raft_id),
            ) {
                (true, false) => Some(format!(
                    " {} also loses its vote, to keep the number of voters odd.",
                    info.name
                )),
                (false, true) => Some(format!(" {} becomes a voter.", info.name)),
                _ => None,
            }
        });
        let voters: Vec<&str> = others()
            .filter(|info| self.after.contains_key(&info.raft_id))
            .map(|info| info.name.as_str())
            .collect();
        format!(
            "Voters after the removal: {}.{}",
            voters.join(", "),
            changes.collect::<String>()
        )
    }
}

/// How many more voters may fail; negative without a majority.
fn spare(voters: &BTreeMap<u64, bool>) -> isize {
    let alive = voters.values().filter(|caught_up| **caught_up).count();
    alive.cast_signed() - (voters.len() / 2 + 1).cast_signed()
}

/// Checks whether a member may be removed. With `dry_run`, only describes the effect.
pub fn remove(
    state: &State,
    votes: &Votes,
    member: &str,
    (force, dry_run): (bool, bool),
) -> Result<Decision, Refusal> {
    let name = MemberName::from(member);
    let dismiss = |reason, text: String| {
        if dry_run {
            return Ok(unchanged(votes.describe(state, &name)));
        }
        Ok(Decision::done(
            Act::RemoveMember { member: name.clone() },
            "member-remove",
            reason,
            text,
        ))
    };
    let Some(found) = state.member(&name) else {
        if state.invited.contains(&name) {
            return dismiss(
                format!("an operator revoked the permission for {name} to join"),
                format!("{name} is no longer allowed to join"),
            );
        }
        return if state.is_removed(&name) {
            Ok(unchanged(format!("{name} has already been removed")))
        } else {
            Err(refusal!(NotFound, "no member is named {name}"))
        };
    };
    if state.is_removed(&name) {
        return Ok(unchanged(format!("{name} is already being removed")));
    }
    if state.primacy.last().is_some_and(|(holder, _)| *holder == name) {
        return Err(refusal!(
            "cannot remove {name}: it is the primary. Hint: run `matriarch switchover` first"
        ));
    }
    let after = spare(&votes.after);
    if after < 0 {
        return Err(refusal!(
            "cannot remove {name}: the remaining reachable voters would not form a majority. Hint: start the other members first"
        ));
    }
    if after == 0 && spare(&votes.before) > 0 && !force {
        return Err(refusal!(
            "cannot remove {name}: the cluster would not tolerate the loss of another voter. Hint: start or add a member first, \
             or use --force"
        ));
    }
    // In strict mode commits would block, and the removal could not complete.
    let settings = crate::config::settings(&state.config).ok();
    let is_strict = settings.as_ref().is_some_and(|it| it.synchronous_mode_strict);
    let is_synchronous = state.sync.counts(&name, found.info.incarnation);
    if is_strict && is_synchronous && acknowledging(state).count() <= 2 {
        return Err(refusal!(
            "cannot remove {name}: synchronous_mode_strict would block all commits without it. Hint: add another member first, or run \
             `matriarch edit-config -s synchronous_mode_strict=false`"
        ));
    }
    let needs_site = settings.map_or(!force, |settings| {
        settings.always_crosses_sites() || (settings.crosses_sites() && !force)
    });
    if needs_site && check_layout(state, None).is_ok() && check_layout(state, Some(&name)).is_err() {
        return Err(refusal!(
            "cannot remove {name}: synchronous_cross_site needs members at two sites. Hint: add another member at its site first, or set \
             synchronous_cross_site to any"
        ));
    }
    if last_copy(state, found) && !force {
        return Err(refusal!(
            "cannot remove {name}: it is the only standby that can be promoted. Hint: use --force to remove it anyway"
        ));
    }
    let text = format!(
        "{name} was removed. Hint: `matriarch member add {}` allows it to join again",
        shell_word(&name)
    );
    dismiss(format!("an operator requested the removal of {name}"), text)
}

fn unchanged(text: String) -> Decision {
    Decision::Answer(RequestResult::text(ResultCode::Done, text))
}

/// Whether no other replica could take over.
fn last_copy(state: &State, leaving: &Member) -> bool {
    let primary = state.primacy.last().map(|(name, _)| name.clone());
    let able = |member: &Member| {
        member.info.postgres.is_some()
            && !member.info.tags.nofailover
            && Some(&member.info.name) != primary.as_ref()
            && !state.is_removed(&member.info.name)
            && member.fitness == crate::cluster::Fitness::Fit
    };
    let mut others = state
        .members
        .values()
        .filter(|m| m.info.name != leaving.info.name);
    able(leaving) && !others.any(able)
}

/// Admits a member again, or keeps one that is still being removed: it may be the only one that has all data.
pub fn add(state: &State, member: &str) -> Decision {
    let name = MemberName::from(member);
    let settings = crate::config::settings(&state.config).unwrap_or_default();
    if let Some(why) = state.name_conflict(&name, &settings) {
        return Decision::Answer(refusal!("cannot add {name}: {why}. Hint: choose a different name").into());
    }
    if !state.is_removed(&name) {
        if state.member(&name).is_some() {
            return unchanged(format!("{name} is already a member"));
        }
        let text =
            format!("{name} may join. Hint: start it with a member of this cluster in raft.partner_addrs");
        if state.invited.contains(&name) {
            return unchanged(text);
        }
        let reason = format!("an operator allowed {name} to join");
        return Decision::done(Act::Invite { member: name }, "member-add", reason, text);
    }
    let reason = format!("an operator readmitted {name}");
    let text = match state.member(&name) {
        Some(_) => format!("the removal of {name} was canceled; it remains a member"),
        None => format!("{name} may join again. Hint: start it if it is not running"),
    };
    Decision::done(Act::Readmit { member: name }, "member-add", reason, text)
}

/// Why this peer is not, or no longer, a member; `None` if it may connect.
pub fn refusal(state: &State, name: &str, id: u64, in_raft: impl Fn(u64) -> bool) -> Option<String> {
    let name = MemberName::from(name);
    let Some(old) = state.removed.get(&name).copied() else {
        let is_over = state.is_retired(id) && !in_raft(id);
        return is_over.then(|| {
            format!(
                "{name} was removed from the cluster and later readmitted. Hint: restart it to join as a new member"
            )
        });
    };
    let leaving = state.member(&name).is_some() || in_raft(old);
    // A different id means that it was admitted again, which this node has yet to learn.
    let is_removed_node = id == 0 || id == old || state.is_retired(id);
    (is_removed_node && !leaving).then(|| {
        format!(
            "{name} was removed from the cluster. Hint: to let it join again, run `matriarch member add {}` on a current member",
 shell_word(&name)
        )
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::decide::script::Scenario;

    /// Voter 9 does not respond.
    fn votes(before: &[u64], after: &[u64]) -> Votes {
        let with_state = |ids: &[u64]| ids.iter().map(|id| (*id, *id != 9)).collect();
        Votes {
            before: with_state(before),
            after: with_state(after),
        }
    }

    /// A healthy cluster with primary `a` and standbys `b` and `c`; their Raft ids are 1, 2 and 3.
    fn state() -> State {
        let mut state = Scenario::healthy_cluster(&["a", "b", "c"]).state;
        for (id, member) in (1..).zip(state.members.values_mut()) {
            member.info.raft_id = id;
        }
        state
    }

    fn answer(decision: Result<Decision, Refusal>) -> (u16, String, bool) {
        match decision.unwrap_or_else(|refusal| Decision::Answer(refusal.into())) {
            Decision::Answer(done) => (done.http_status(), done.text, false),
            Decision::Propose(_, _, _, done) => (done.http_status(), done.text, true),
        }
    }

    #[test]
    fn removing_the_primary_or_breaking_the_majority_is_refused() {
        let (status, text, _) = answer(remove(&state(), &votes(&[1, 2, 3], &[2, 3]), "a", (true, false)));
        assert!(status == 412 && text.contains("a: it is the primary"), "{text}");
        let (status, text, _) = answer(remove(&state(), &votes(&[1, 2, 9], &[1, 9]), "b", (true, false)));
        assert!(
            status == 412 && text.contains("would not form a majority"),
            "{text}"
        );
        let (status, _, proposed) =
            answer(remove(&state(), &votes(&[1, 2, 9], &[1, 2]), "c", (false, false)));
        assert_eq!((status, proposed), (200, true), "a dead voter may always go");
        assert_eq!(
            answer(remove(&state(), &Votes::default(), "x", (false, false))).0,
            404
        );
    }

    #[test]
    fn a_removal_that_reduces_fault_tolerance_requires_force() {
        let three = votes(&[1, 2, 3], &[1, 2]);
        let (status, text, _) = answer(remove(&state(), &three, "c", (false, false)));
        assert!(status == 412 && text.contains("loss of another voter"), "{text}");
        assert!(answer(remove(&state(), &three, "c", (true, false))).2);
        assert!(
            answer(remove(
                &state(),
                &votes(&[1, 2, 3], &[1, 2, 4]),
                "c",
                (false, false)
            ))
            .2
        );
    }

    #[test]
    fn the_last_standby_of_a_strict_cluster_is_not_removed_even_by_force() {
        let mut state = state();
        state.config = r#"{"synchronous_mode":"quorum","synchronous_mode_strict":true}"#.to_owned();
        let copy = |name: &str| state.members[&MemberName::from(name)].info.incarnation;
        let quorum = crate::cluster::Quorum {
            primary: "a".into(),
            copy: copy("a"),
            members: [("b".into(), copy("b").unwrap())].into(),
            count: 1,
        };
        state.sync.quorums.push(quorum);
        let remove_b = |state: &State| answer(remove(state, &votes(&[1], &[1]), "b", (true, false)));
        assert!(remove_b(&state).2);
        state.removed.insert("c".into(), 3);
        assert!(remove_b(&state).1.contains("would block all commits"));
    }

    #[test]
    fn a_dry_run_names_the_other_member_that_loses_its_vote() {
        let (status, text, proposed) = answer(remove(
            &state(),
            &votes(&[1, 2, 3, 4, 5], &[1, 4, 5]),
            "c",
            (false, true),
        ));
        assert!(
            status == 200 && !proposed && text.contains("b also loses its vote"),
            "{text}"
        );
    }

    #[test]
    fn a_removed_member_is_refused_with_its_old_id_or_without_an_id() {
        let mut state = state();
        state.removed.insert("c".into(), 3);
        assert_eq!(refusal(&state, "c", 3, |_| false), None, "it is leaving");
        state.members.remove(&MemberName::from("c"));
        assert_eq!(refusal(&state, "c", 3, |_| true), None, "it still has its vote");
        assert!(refusal(&state, "c", 3, |_| false).is_some_and(|why| why.contains("member add c")));
        assert!(refusal(&state, "c", 0, |_| false).is_some());
        assert_eq!(refusal(&state, "c", 9, |_| false), None, "it was let in since");
        assert!(answer(Ok(add(&state, "c"))).2);
        assert_eq!(answer(Ok(add(&state, "d"))).0, 200);
    }

    #[test]
    fn adding_a_member_cancels_its_pending_removal() {
        let mut state = state();
        state.removed.insert("c".into(), 3);
        state.retired.insert(3);
        let (status, text, proposed) = answer(Ok(add(&state, "c")));
        assert!(
            status == 200 && proposed && text.ends_with("remains a member"),
            "{text}"
        );
        state.removed.clear();
        assert_eq!(refusal(&state, "c", 3, |_| true), None, "its id is a member's");
    }

    #[test]
    fn a_member_removed_and_added_while_down_must_rejoin_with_a_new_id() {
        let mut state = state();
        state.retired.insert(3);
        assert_eq!(refusal(&state, "c", 3, |_| false), None, "it is leaving");
        state.members.remove(&MemberName::from("c"));
        assert_eq!(refusal(&state, "c", 3, |_| true), None, "it still has its vote");
        assert!(refusal(&state, "c", 3, |_| false).is_some_and(|why| why.contains("later readmitted")));
        assert_eq!(refusal(&state, "c", 0, |_| false), None, "it asks to join");
        assert_eq!(refusal(&state, "c", 9, |_| false), None, "it has joined");
    }
}
