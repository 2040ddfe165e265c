//! `GET /members`: the members of the Raft group and their votes, which `/cluster` cannot express.
//!
//! A learner is shown as a voter only after the membership change has completed (joint consensus, section 4.3 of Ongaro's
//! dissertation). Until then the old voters are still needed, and an operator who waits for the new voter before removing another
//! node would remove one too many. A member without a Raft port shows it during the change already.

use super::responses::{MembersDocument, RaftMember};
use super::wire::dumps;
use matriarch_core::cluster::{Facts, Member, Moment};

pub(super) fn members_document(facts: &Facts, now: Moment) -> String {
    let members = facts
        .state
        .members
        .values()
        .map(|member| row(facts, member, now))
        .collect();
    let gone = facts
        .state
        .removed
        .keys()
        .filter(|name| facts.state.member(name).is_none());
    dumps(&MembersDocument {
        scope: facts.scope.clone(),
        members,
        removed: gone.cloned().collect(),
    })
}

fn row(facts: &Facts, member: &Member, now: Moment) -> RaftMember {
    let info = &member.info;
    let aged = facts
        .members
        .iter()
        .find(|aged| aged.report.info.name == info.name);
    let since = if info.name == facts.me {
        0
    } else {
        now.since(facts.members_at)
    };
    RaftMember {
        name: info.name.clone(),
        raft_id: info.raft_id.to_string(),
        address: info.raft_addr.clone(),
        vote: vote(facts, member).to_owned(),
        data: !member.is_witness(),
        level: info.level,
        last_heard_ms: aged.map(|aged| aged.age_ms.saturating_add(since)),
        leaving: facts.state.is_removed(&info.name),
    }
}

/// The member's role in Raft.
fn vote(facts: &Facts, member: &Member) -> &'static str {
    let raft = &facts.raft;
    let id = member.info.raft_id;
    let leads = raft.leader.as_ref() == Some(&member.info.name);
    match (raft.voter_ids.contains(&id), raft.learner_ids.contains(&id)) {
        (true, _) if leads => "leader",
        (true, _) => "voter",
        (_, true) => "learner",
        _ => "none",
    }
}

#[cfg(test)]
mod tests {
    use super::super::fixtures::{self, NOW};
    use super::*;
    use serde_json::{Value, json};

    #[test]
    fn every_member_is_listed_with_its_role() {
        let mut facts = fixtures::facts(0);
        let text = members_document(&facts, NOW);
        let document: Value = serde_json::from_str(&text).unwrap();
        let members = document["members"].as_array().unwrap();
        assert_eq!(members.len(), facts.state.members.len());
        let state = std::sync::Arc::make_mut(&mut facts.state);
        let name = state.members.keys().last().unwrap().clone();
        state.removed.insert(name.clone(), 9);
        let document: Value = serde_json::from_str(&members_document(&facts, NOW)).unwrap();
        let shown = document["members"].as_array().unwrap().last().unwrap().clone();
        assert_eq!(
            (&shown["leaving"], &shown["name"]),
            (&json!(true), &json!(name.as_str()))
        );
        let state = std::sync::Arc::make_mut(&mut facts.state);
        state.members.remove(&name);
        let document: Value = serde_json::from_str(&members_document(&facts, NOW)).unwrap();
        assert_eq!(document["removed"], json!([name.as_str()]));
    }
}
