//! The steps of a major upgrade (`docs/design.md`, section 8): which of them the leader accepts, and what each node owes its second
//! server.

use super::view::{View, streams};
use crate::cluster::{
    Act, Epoch, Incarnation, MAJORS, MemberName, Quorum, Revision, SecondLeader, Settings, State, SyncMode,
    Upgrade, UpgradeOrder,
};

/// The change to propose with its reason, or why a step is refused.
pub type Proposal = Result<(Act, String), String>;

/// What a node has to do for its second server.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SecondDuty {
    /// Nothing now.
    Wait,
    /// Have it follow the primary on this node.
    Lead,
    /// Keep it a standby of the primary's second server.
    Follow,
    /// It is about to take over: give that up if it has died.
    Vouch,
    /// The standbys are about to stop: have them write out what they have.
    WriteOut,
    /// In place: make its data of this node's tables and the primary's new catalogs.
    Link,
    /// In place: remove its data, which shares files with a server that goes on.
    Discard,
    /// In place: the new version serves here; collect statistics, and end the upgrade.
    Conclude,
}

/// What a node owes its second server; `serves`: its gate is open.
pub fn second_duty(upgrade: &Upgrade, state: &State, me: &MemberName, serves: bool) -> SecondDuty {
    let holds = state.primacy.held().is_some_and(|(holder, _)| holder == me);
    match (upgrade.is_in_place(), upgrade.switching, holds) {
        (true, true, true) => SecondDuty::Wait,
        (true, true, false) if upgrade.leader.is_some() => SecondDuty::Link,
        (_, true, false) => SecondDuty::WriteOut,
        (true, false, true) if upgrade.is_back && serves => SecondDuty::Conclude,
        (true, false, _) => SecondDuty::Discard,
        (false, true, true) => SecondDuty::Vouch,
        (false, false, true) if serves => SecondDuty::Lead,
        (false, false, true) => SecondDuty::Wait,
        (false, false, false) => SecondDuty::Follow,
    }
}

/// Decides about a step.
pub fn check(order: &UpgradeOrder, view: &View<'_>) -> Proposal {
    let state = view.state;
    match order {
        UpgradeOrder::Start { to, port } => start(*to, *port, view),
        UpgradeOrder::InPlace { to } => start_in_place(*to, view),
        UpgradeOrder::Switch { back } => switch(*back, view),
        UpgradeOrder::Finish => finish(view),
        UpgradeOrder::Ready {
            member,
            since,
            copy,
            leads,
        } => {
            let (system_id, timeline) = *leads;
            let (member, copy) = (member.clone(), *copy);
            leads_now(
                SecondLeader {
                    member,
                    system_id,
                    timeline,
                    copy,
                },
                *since,
                state,
            )
        }
        UpgradeOrder::Follows { member, copy, of } => follows(member, *copy, *of, state),
        UpgradeOrder::Complete {
            member,
            epoch,
            standbys,
        } => complete(member, *epoch, *standbys, view),
        UpgradeOrder::Failed { member, since, why } => {
            let mut upgrade = under_way(state, Some(*since))?;
            (upgrade.switching, upgrade.trouble) = (false, Some(why.clone()));
            record(
                upgrade,
                format!("the servers of {member} have not changed places: {why}"),
            )
        }
    }
}

fn record(upgrade: Upgrade, reason: String) -> Proposal {
    Ok((Act::Upgrade(Some(Box::new(upgrade))), reason))
}

/// A word that arrives late must not replace the second server that is about to take over, nor that of a later primary.
fn leads_now(leader: SecondLeader, since: Revision, state: &State) -> Proposal {
    let mut upgrade = under_way(state, Some(since))?;
    let holds = state
        .primacy
        .held()
        .is_some_and(|(holder, _)| *holder == leader.member);
    if !holds || upgrade.switching != upgrade.is_in_place() {
        return Err("it was for an earlier attempt".to_owned());
    }
    let what = format!("{} has the data for PostgreSQL {}", leader.member, upgrade.to);
    if upgrade.leader.as_ref() != Some(&leader) {
        upgrade.leader = Some(leader);
        upgrade.ready.clear();
    }
    record(upgrade, what)
}

fn follows(member: &MemberName, copy: Incarnation, of: Incarnation, state: &State) -> Proposal {
    let mut upgrade = under_way(state, None)?;
    let is_present = upgrade.leader.as_ref().is_some_and(|leader| leader.copy == of);
    if !is_present || upgrade.switching != upgrade.is_in_place() {
        return Err("it was for an earlier attempt".to_owned());
    }
    upgrade.ready.insert(member.clone(), copy);
    let what = format!("{member} has a standby's data for PostgreSQL {}", upgrade.to);
    record(upgrade, what)
}

/// The members that hold data, without the primary.
pub fn standbys(state: &State) -> impl Iterator<Item = &MemberName> {
    let holder = state.primacy.last().map(|(holder, _)| holder);
    let with_data = state.members.iter().filter(|(_, member)| !member.is_witness());
    with_data
        .map(|(name, _)| name)
        .filter(move |name| Some(*name) != holder && !state.is_removed(name))
}

/// How many standbys the other version needs before it may serve.
pub fn standbys_needed(state: &State, settings: &Settings) -> u32 {
    let wanted = match settings.synchronous_mode {
        SyncMode::Off => 1,
        SyncMode::On | SyncMode::Quorum => settings.synchronous_node_count.max(1),
    };
    wanted.min(u32::try_from(standbys(state).count()).unwrap_or(u32::MAX))
}

/// The upgrade under way, if it is still the one of this revision.
fn under_way(state: &State, since: Option<Revision>) -> Result<Upgrade, String> {
    let upgrade = state.upgrade.clone();
    let upgrade = upgrade.ok_or("no upgrade is under way; `matriarch upgrade start` begins one")?;
    match since {
        Some(since) if since != upgrade.since => Err("it was for an earlier upgrade".to_owned()),
        _ => Ok(upgrade),
    }
}

/// Checks that a cluster of one major version can be upgraded to the other.
pub fn is_next_version(from: u32, to: u32) -> Result<(), String> {
    let newest = *MAJORS.end();
    if to <= from || to > newest {
        return Err(format!(
            "this cluster runs PostgreSQL {from}, and this program knows versions up to {newest}: --to must lie between"
        ));
    }
    Ok(())
}

/// The record of an upgrade that may begin now.
fn begun(to: u32, view: &View<'_>) -> Result<Upgrade, String> {
    let state = view.state;
    let has_failed = |upgrade: &Upgrade| upgrade.is_in_place() && !upgrade.switching && !upgrade.is_back;
    if let Some(upgrade) = state.upgrade.as_ref().filter(|upgrade| !has_failed(upgrade)) {
        return Err(format!(
            "an upgrade from {} to {} is under way already; `matriarch upgrade finish` ends it",
            upgrade.from.min(upgrade.to),
            upgrade.from.max(upgrade.to)
        ));
    }
    let held = state.primacy.held().filter(|_| !state.primacy.is_standby());
    let Some((holder, _)) = held else {
        return Err("this cluster has no primary of its own".to_owned());
    };
    if state.pause.is_on() {
        return Err("the cluster is paused; `matriarch resume` ends that".to_owned());
    }
    let report = view
        .fresh(holder)
        .and_then(|heard| heard.report.postgres.as_ref());
    let from = report.map_or(0, |postgres| postgres.server_version / 10_000);
    if from == 0 {
        return Err(format!("the version of {holder} is not known now, try again"));
    }
    is_next_version(from, to)?;
    let primary = state
        .member(holder)
        .and_then(|member| member.info.postgres.as_ref());
    let next = primary.map_or(5432, |primary| primary.port).saturating_add(1);
    Ok(Upgrade {
        since: state.revision.next(),
        from,
        to,
        port: next,
        leader: None,
        ready: std::collections::BTreeMap::new(),
        switching: false,
        is_back: false,
        trouble: None,
    })
}

fn start_in_place(to: u32, view: &View<'_>) -> Proposal {
    let (state, mut upgrade) = (view.state, begun(to, view)?);
    let holder = state.primacy.held().and_then(|(holder, _)| state.member(holder));
    let needed = standbys_needed(state, view.settings);
    if needed > 0 && holder.is_some_and(|holder| holder.info.raft_addr.is_empty()) {
        return Err("the standbys fetch the new catalogs from the primary's peer port, and it has none (raft.self_addr)".to_owned());
    }
    let is_there = |name: &&MemberName| {
        view.fresh(name)
            .is_some_and(|heard| streams(&heard.report, state.epoch))
    };
    let streaming = standbys(state).filter(is_there).count();
    if streaming < needed as usize {
        return Err(format!(
            "{streaming} standbys are streaming, and PostgreSQL {to} needs {needed} before it may serve"
        ));
    }
    (upgrade.port, upgrade.switching) = (Upgrade::NO_PORT, true);
    record(
        upgrade,
        format!("the data is upgraded to PostgreSQL {to} in place"),
    )
}

fn start(to: u32, port: Option<u16>, view: &View<'_>) -> Proposal {
    let mut upgrade = begun(to, view)?;
    upgrade.port = port.unwrap_or(upgrade.port);
    let mut servers = view
        .state
        .members
        .values()
        .filter_map(|member| member.info.postgres.as_ref());
    if upgrade.is_in_place() || servers.any(|server| server.port == upgrade.port) {
        return Err(format!(
            "the second servers cannot have port {}: name a free one with --port",
            upgrade.port
        ));
    }
    let what = format!(
        "every node gets a second server of PostgreSQL {to} at port {}",
        upgrade.port
    );
    record(upgrade, what)
}

fn switch(back: bool, view: &View<'_>) -> Proposal {
    let state = view.state;
    let mut upgrade = under_way(state, None)?;
    if upgrade.is_in_place() {
        return Err("an upgrade in place has no second servers to change to".to_owned());
    }
    if back != upgrade.is_back {
        return Err(match back {
            true => format!("clients use PostgreSQL {} already", upgrade.from),
            false => format!(
                "clients use PostgreSQL {} already; `matriarch upgrade back` returns to {}",
                upgrade.from, upgrade.to
            ),
        });
    }
    if state.pause.is_on() {
        return Err("the cluster is paused; `matriarch resume` ends that".to_owned());
    }
    if let Some(why) = why_not_ready(&upgrade, state) {
        return Err(format!(
            "not ready: {why}; `matriarch upgrade status` shows the progress"
        ));
    }
    if !upgrade.switching {
        upgrade
            .ready
            .retain(|name, _| standbys(state).any(|standby| standby == name));
    }
    (upgrade.switching, upgrade.trouble) = (true, None);
    let what = format!("an operator wants PostgreSQL {} to take over", upgrade.to);
    record(upgrade, what)
}

/// Why the second servers cannot take over now.
pub fn why_not_ready(upgrade: &Upgrade, state: &State) -> Option<String> {
    let holder = state.primacy.held().map(|(holder, _)| holder);
    let leader = upgrade.leader.as_ref().map(|leader| &leader.member);
    if leader.is_none() || leader != holder {
        return Some("the second server of the primary does not follow yet".to_owned());
    }
    let late = standbys(state).find(|name| !upgrade.ready.contains_key(name))?;
    Some(format!("the second server of {late} does not follow yet"))
}

fn finish(view: &View<'_>) -> Proposal {
    let state = view.state;
    let upgrade = under_way(state, None)?;
    // In place this gives the attempt up: nothing has happened to the old data yet.
    if upgrade.switching && !upgrade.is_in_place() {
        return Err("the servers are changing places, try again".to_owned());
    }
    // Without the upgrade nobody exchanges directories any more, and the data that counts may still be a second server's.
    if !state.superseded.is_empty() && !upgrade.switching {
        let report = |name: &MemberName| view.fresh(name).map(|heard| &heard.report);
        let holder = state.primacy.held().and_then(|(holder, _)| report(holder));
        if holder.is_none_or(|report| report.gate() != Some(state.epoch)) {
            return Err("no primary serves now, try again".to_owned());
        }
        let is_late = |name: &&MemberName| {
            let found = report(name).and_then(|report| report.postgres.as_ref()?.system_id);
            found.is_some_and(|found| state.is_superseded(found))
        };
        if let Some(late) = standbys(state).find(is_late) {
            return Err(format!(
                "{late} still has the data of the other version, try again"
            ));
        }
    }
    let what = format!("the servers of PostgreSQL {} go", upgrade.to);
    Ok((Act::Upgrade(None), what))
}

/// The new quorum has every standby that may have been counted, also one that was taken out since: an election must hear of it.
fn complete(member: &MemberName, epoch: Epoch, confirmed: u32, view: &View<'_>) -> Proposal {
    let state = view.state;
    let upgrade = under_way(state, None)?;
    let leader = upgrade.leader.as_ref();
    let leader = leader.filter(|leader| leader.member == *member && upgrade.switching);
    let Some(leader) = leader.filter(|_| state.primacy.held() == Some((member, epoch))) else {
        return Err("it was for an earlier attempt".to_owned());
    };
    let (members, count) = (upgrade.ready.clone(), standbys_needed(state, view.settings));
    let confirmed = members.len().min(confirmed as usize);
    if confirmed < count as usize {
        return Err(format!(
            "{confirmed} standbys have the data for PostgreSQL {}, which needs {count} before it may serve",
            upgrade.to
        ));
    }
    let quorum = Quorum {
        primary: member.clone(),
        copy: Some(leader.copy),
        members,
        count,
    };
    let act = Act::ChangeVersion {
        epoch: state.epoch.next(),
        quorum: Some(quorum).filter(|_| view.settings.synchronous_mode != SyncMode::Off),
    };
    Ok((act, format!("{member} goes on with PostgreSQL {}", upgrade.to)))
}
