//! The replicated state machine: `apply(state, command) -> Outcome`, deterministic, with invariants checked after
//! every change.

use super::apply_check::check;
use super::apply_switchover as switchover;
use super::command::{Act, Command, Outcome, Vote};
use super::history::{self, Promotion};
use super::ids::{Epoch, Incarnation, MemberName, Revision};
use super::member::{Fitness, Member, MemberInfo};
use super::pause::Pause;
use super::primacy::{Origin, Primacy};
use super::procedure::Procedure;
use super::remote::{ClusterId, ClusterRole, Handover};
use super::state::State;
use super::sync::{Quorum, Sync};
use super::wal::{Timeline, WalEnd};
use super::{KnownRule, Leveled, Refusal, refusal};

/// Applies `command` from a log entry written under `vote`. A command that is stale or refused changes nothing but the level.
pub fn apply(state: &mut State, command: &Command, vote: Vote) -> Outcome {
    state.raise_level(command.level());
    if command.vote != vote
        || command
            .expected
            .is_some_and(|revision| revision != state.revision)
    {
        return Outcome::Stale(state.revision);
    }
    let mut next = state.clone();
    if let Err(why) = change(&mut next, &command.act) {
        return Outcome::Refused(why.message);
    }
    if matches!(command.act, Act::Bootstrap { .. }) {
        next.handover = Handover {
            id: ClusterId::derive(vote.node, command.at_ms),
            ..Handover::default()
        };
    }
    if KnownRule::named(&command.rule) == Some(KnownRule::Impaired) {
        next.impaired_at_ms = Some(command.at_ms);
        next.impaired_timeline = state.timeline();
        let kind = next.switchover.as_ref().and_then(|it| it.impairment);
        next.impaired_by.extend(kind.map(|kind| (kind, command.at_ms)));
    }
    next.lossless_since = lossless_since(state, &next);
    next.prune_wal_checks();
    switchover::follow_up(state, &mut next, &command.act);
    switchover::record_cancellation(state, &mut next, command);
    if next == *state {
        return Outcome::Applied(state.revision);
    }
    if let Err(why) = check(state, &next) {
        return Outcome::Refused(format!("rule {} would violate an invariant: {why}", command.rule));
    }
    next.revision = state.revision.next();
    history::record(state, &mut next, command);
    *state = next;
    Outcome::Applied(state.revision)
}

/// The new value of [`State::lossless_since`]. It changes with the entry that permits a loss, so before any server is promoted.
fn lossless_since(old: &State, new: &State) -> Option<Timeline> {
    let accepts_loss = old.switchover.as_ref().is_some_and(|asked| asked.accept_loss);
    let replaces_data =
        new.system_id != old.system_id || new.last_restore().is_some_and(|last| last.epoch == new.epoch);
    let may_lose = new.epoch > old.epoch && (accepts_loss || replaces_data);
    if !new.sync.is_on() {
        return None;
    }
    match old.lossless_since {
        Some(since) if !may_lose => Some(since),
        _ => Some(new.reserved),
    }
}

fn change(state: &mut State, act: &Act) -> Result<(), Refusal> {
    match act {
        Act::Register(info) => register(state, info),
        Act::Bootstrap {
            member,
            epoch,
            config,
            ttl_ms,
        } => {
            bootstrap(state, member, *epoch)?;
            state.config.clone_from(config);
            set_ttl(state, *ttl_ms)
        }
        Act::Initialized {
            member,
            epoch,
            system_id,
            timeline,
        } => initialized(state, member, *epoch, *system_id, *timeline),
        Act::Promote {
            member,
            epoch,
            timeline,
            min_wal,
        } => {
            state.min_wal = *min_wal;
            promote(state, member, *epoch, *timeline)
        }
        Act::Restart { member, epoch } => restart(state, member, *epoch),
        Act::Promoted(promotion) => promoted(state, promotion),
        Act::CheckWal { member, check } => {
            state.check_wal(member, *check);
            Ok(())
        }
        Act::SetFitness { member, fitness } => {
            known(state, member)?.fitness = fitness.clone();
            Ok(())
        }
        Act::Configure {
            config,
            ttl_ms,
            paused,
        } => {
            state.config.clone_from(config);
            set_pause(state, *paused);
            set_ttl(state, *ttl_ms)
        }
        Act::SetTtl { ttl_ms } => set_ttl(state, *ttl_ms),
        Act::TtlSettled { ttl_ms } => {
            if *ttl_ms != state.ttl_ms {
                return Err(refusal!(
                    "the current ttl is {} ms, not {ttl_ms} ms",
                    state.ttl_ms
                ));
            }
            state.wait_ttl_ms = *ttl_ms;
            Ok(())
        }
        Act::Forget { member } => {
            if state.primacy.last().is_some_and(|(holder, _)| holder == member) {
                return Err(refusal!("{member} is the primary"));
            }
            state.members.remove(member);
            state.collation_mismatches.remove(member);
            Ok(())
        }
        Act::SetCollationMismatch { member, collation } => {
            match collation {
                Some(collation) => state
                    .collation_mismatches
                    .insert(member.clone(), collation.clone()),
                None => state.collation_mismatches.remove(member),
            };
            Ok(())
        }
        Act::Fence { epoch } => fence(state, *epoch),
        Act::Elect {
            member,
            copy,
            epoch,
            timeline,
            min_wal,
            quorum,
        } => {
            state.min_wal = *min_wal;
            elect(state, member, *copy, quorum)?;
            take_over(state, member, *epoch, *timeline)?;
            state.sync.push(quorum.clone());
            Ok(())
        }
        Act::RemoveMember { member } => dismiss(state, member),
        Act::Readmit { member } => {
            // It joins again like a new member.
            state.invited.insert(member.clone());
            state.removed.remove(member);
            Ok(())
        }
        Act::Invite { member } => {
            state.invited.insert(member.clone());
            Ok(())
        }
        Act::AddQuorum { quorum } => resync(state, quorum.as_ref()),
        Act::SettleQuorum { epoch, serial } => settle(state, *epoch, *serial),
        Act::RequestSwitchover(switchover) => switchover::ask(state, switchover),
        Act::BeginSwitchover { epoch, to } => switchover::begin(state, *epoch, to),
        Act::CancelSwitchover { asked } => switchover::call_off(state, *asked),
        Act::Resumed { since } => resumed(state, *since),
        Act::LeadStandbyCluster { member, epoch, end } => lead(state, member, *epoch, *end),
        Act::PromoteCluster {
            config,
            end,
            handover,
            reserved,
        } => {
            state.config.clone_from(config);
            if handover.id != state.handover.id {
                state.remote_clusters.clear();
            }
            state.inherited_wal = *end;
            state.handover = *handover;
            state.reserved = state.reserved.max(*reserved);
            Ok(())
        }
        Act::IssueToken(token) => {
            state.handover.generation = token.generation;
            state.handover.token = Some(*token);
            Ok(())
        }
        Act::RecordCluster(info) => {
            state.remote_clusters.insert(info.id, info.clone());
            Ok(())
        }
        Act::ForgetCluster(id) => {
            state.remote_clusters.remove(id);
            Ok(())
        }
        Act::Followed(promotion) => followed(state, promotion),
        Act::Rebuilt { timeline } => rebuilt(state, *timeline),
        Act::Procedure { record, with } => {
            with.iter().try_for_each(|act| change(state, act))?;
            record_procedure(state, record)
        }
        Act::RecordBackups(record) => {
            match record.repo {
                super::Repo::First => state.backups.clone_from(record),
                super::Repo::Second => state.second_backups.clone_from(record),
            }
            Ok(())
        }
        Act::ReserveTimeline(timeline) => reserve(state, *timeline),
        Act::Restore { promotion, quorum } => restore(state, promotion, quorum.as_ref()),
        Act::ChangeVersion { epoch, quorum } => change_version(state, *epoch, quorum.as_ref()),
        Act::AdoptUpstream {
            epoch,
            system_id,
            timeline,
        } => adopt_upstream(state, *epoch, *system_id, *timeline),
    }
}

/// An outcome is final.
fn record_procedure(state: &mut State, record: &Procedure) -> Result<(), Refusal> {
    if record.id != state.revision.next() && !state.running().any(|running| running.id == record.id) {
        return Err(refusal!("procedure {} has ended", record.id));
    }
    state.procedures.retain(|other| other.id != record.id);
    state.procedures.push(record.clone());
    if state.procedures.len() - state.running().count() > State::ENDED_PROCEDURES
        && let Some(oldest) = state.procedures.iter().position(|other| other.outcome.is_some())
    {
        state.procedures.remove(oldest);
    }
    Ok(())
}

fn known<'a>(state: &'a mut State, member: &MemberName) -> Result<&'a mut Member, Refusal> {
    state
        .members
        .get_mut(member)
        .ok_or_else(|| refusal!("no member is named {member}"))
}

/// A primary cannot be removed: primacy must move first.
fn dismiss(state: &mut State, member: &MemberName) -> Result<(), Refusal> {
    if state.primacy.last().is_some_and(|(holder, _)| holder == member) {
        return Err(refusal!("{member} is the primary"));
    }
    if state.invited.remove(member) && state.member(member).is_none() {
        return Ok(());
    }
    let info = &known(state, member)?.info;
    let id = info.raft_id;
    let has_port = !info.raft_addr.is_empty();
    state.removed.entry(member.clone()).or_insert(id);
    // A member without a peer address has no Raft state to lose, so it keeps its id.
    if has_port && id != 0 {
        state.retired.insert(id);
    }
    Ok(())
}

/// A new member, or a new copy of the data, starts unfit until it has followed the primary.
fn register(state: &mut State, info: &MemberInfo) -> Result<(), Refusal> {
    if let Some(other) = state.namesake(&info.name) {
        return Err(refusal!(
            "member name {} differs from {other} only in case, which PostgreSQL ignores in standby names",
            info.name
        ));
    }
    if state.is_removed(&info.name) {
        return Err(refusal!("{} was removed from the cluster", info.name));
    }
    if state.is_retired(info.raft_id) {
        return Err(refusal!(
            "the Raft ID of {} was removed from the cluster",
            info.name
        ));
    }
    // The member has a new address. Raft replaces a voter only by one with the same address, so the old one must be removed.
    let moved = state.members.get(&info.name).map(|old| &old.info);
    if let Some(old) =
        moved.filter(|old| !old.raft_addr.is_empty() && old.raft_addr != info.raft_addr && old.raft_id != 0)
    {
        state.retired.insert(old.raft_id);
    }
    let fitness = match state.members.get(&info.name) {
        Some(old) if old.info.incarnation == info.incarnation => old.fitness.clone(),
        _ => Fitness::Unfit(
            "it has not caught up with the primary since it joined or was reinitialized".to_owned(),
        ),
    };
    state.members.insert(
        info.name.clone(),
        Member {
            info: info.clone(),
            fitness,
        },
    );
    state.invited.remove(&info.name);
    Ok(())
}

fn new_epoch(state: &mut State, epoch: Epoch) -> Result<(), Refusal> {
    if epoch != state.epoch.next() {
        return Err(refusal!(
            "the election does not match the cluster state: the next epoch is {}, not {epoch}",
            state.epoch.next()
        ));
    }
    state.epoch = epoch;
    Ok(())
}

fn may_hold(state: &mut State, member: &MemberName) -> Result<(), Refusal> {
    let found = known(state, member)?;
    if found.is_witness() {
        return Err(refusal!("{member} is a witness and holds no data"));
    }
    if state.is_removed(member) {
        return Err(refusal!("{member} is being removed from the cluster"));
    }
    Ok(())
}

fn bootstrap(state: &mut State, member: &MemberName, epoch: Epoch) -> Result<(), Refusal> {
    if let Some(id) = state.system_id {
        return Err(refusal!(
            "the database cluster already exists (system identifier {id})"
        ));
    }
    may_hold(state, member)?;
    new_epoch(state, epoch)?;
    state.primacy = Primacy::Held {
        member: member.clone(),
        epoch,
        origin: Origin::Bootstrap,
        timeline: None,
    };
    Ok(())
}

fn initialized(
    state: &mut State,
    member: &MemberName,
    epoch: Epoch,
    system_id: u64,
    timeline: Timeline,
) -> Result<(), Refusal> {
    if state.system_id.is_some_and(|known| known != system_id) {
        return Err(refusal!("the database cluster has a different system identifier"));
    }
    match &mut state.primacy {
        Primacy::Held {
            member: holder,
            epoch: held,
            origin: Origin::Bootstrap | Origin::Standby,
            timeline: on,
        } if holder == member && *held == epoch && on.is_none_or(|on| on == timeline) => {
            *on = Some(timeline);
        }
        _ => {
            return Err(refusal!(
                "{member} was not chosen to bootstrap on timeline {timeline} in epoch {epoch}"
            ));
        }
    }
    state.system_id = Some(system_id);
    state.first = Some(timeline);
    state.reserved = state.reserved.max(timeline);
    known(state, member)?.fitness = Fitness::Fit;
    Ok(())
}

fn promote(state: &mut State, member: &MemberName, epoch: Epoch, timeline: Timeline) -> Result<(), Refusal> {
    if state.system_id.is_none() {
        return Err(refusal!("there is no database cluster yet"));
    }
    may_hold(state, member)?;
    let found = known(state, member)?;
    if found.info.tags.nofailover {
        return Err(refusal!("{member} has the tag nofailover"));
    }
    // An operator may name a member that the rules would reject.
    let named = switchover::is_for(state, member);
    let found = known(state, member)?;
    if let Fitness::Unfit(why) = &found.fitness
        && !named
    {
        return Err(refusal!("{member} cannot be promoted: {why}"));
    }
    if state.sync.is_on() {
        return Err(refusal!(
            "with synchronous replication, a promotion requires proof that the candidate has all acknowledged commits"
        ));
    }
    take_over(state, member, epoch, timeline)
}

/// Ignores fitness: where commits wait for standbys, the elected member has proved that it has all of them.
fn elect(
    state: &mut State,
    member: &MemberName,
    copy: Option<Incarnation>,
    quorum: &Quorum,
) -> Result<(), Refusal> {
    if state.system_id.is_none() {
        return Err(refusal!("there is no database cluster yet"));
    }
    if !state.sync.is_on() {
        // The first quorum says nothing about the WAL from before it.
        let has = state
            .min_wal
            .ok_or_else(|| refusal!("the first election in synchronous mode does not specify the WAL position that the candidate must \
                have"))?;
        state.inherited_wal = state.inherited_wal.max(Some(has));
    }
    may_hold(state, member)?;
    let found = known(state, member)?;
    if found.info.tags.nofailover {
        return Err(refusal!("{member} has the tag nofailover"));
    }
    if found.info.incarnation != copy {
        return Err(refusal!("the data directory of {member} has been replaced"));
    }
    if quorum.primary != *member || quorum.copy != copy {
        return Err(refusal!(
            "the synchronous set belongs to {}, not to the current data of {member}",
            quorum.primary
        ));
    }
    Ok(())
}

fn reserve(state: &mut State, timeline: Timeline) -> Result<(), Refusal> {
    if timeline <= state.reserved {
        return Err(refusal!(
            "timeline {timeline} must be greater than the highest reserved timeline {}",
            state.reserved
        ));
    }
    state.reserved = timeline;
    Ok(())
}

fn take_over(
    state: &mut State,
    member: &MemberName,
    epoch: Epoch,
    timeline: Timeline,
) -> Result<(), Refusal> {
    reserve(state, timeline)?;
    new_epoch(state, epoch)?;
    let origin = Origin::Promotion;
    state.primacy = Primacy::Held {
        member: member.clone(),
        epoch,
        origin,
        timeline: Some(timeline),
    };
    Ok(())
}

fn restart(state: &mut State, member: &MemberName, epoch: Epoch) -> Result<(), Refusal> {
    if !state.is_confirmed() {
        return Err(refusal!(
            "there is no primary to restart: the last promotion did not complete"
        ));
    }
    match state.primacy.last() {
        Some((holder, _)) if holder == member => {}
        _ => return Err(refusal!("{member} is not the primary")),
    }
    new_epoch(state, epoch)?;
    let timeline = state.timeline();
    state.primacy = Primacy::Held {
        member: member.clone(),
        epoch,
        origin: Origin::Restart,
        timeline,
    };
    Ok(())
}

/// Nothing is written in a standby cluster, so no commit waits for a standby either.
fn lead(state: &mut State, member: &MemberName, epoch: Epoch, end: Option<WalEnd>) -> Result<(), Refusal> {
    may_hold(state, member)?;
    new_epoch(state, epoch)?;
    let role = state
        .system_id
        .map_or(ClusterRole::Standby, |_| ClusterRole::Demoted);
    state.handover.role = state.handover.role.max(role);
    state.inherited_wal = state.inherited_wal.max(state.min_wal.take()).max(end);
    if state.sync.is_on() {
        resync(state, None)?;
    }
    state.primacy = Primacy::Held {
        member: member.clone(),
        epoch,
        origin: Origin::Standby,
        timeline: state.timeline(),
    };
    known(state, member)?.fitness = Fitness::Fit;
    Ok(())
}

/// Replaces the database cluster by another one, to which the timelines and positions of the former do not apply.
fn supersede(state: &mut State, system_id: u64, timeline: Timeline) {
    state.superseded.extend(state.system_id);
    state.superseded.remove(&system_id);
    state.system_id = Some(system_id);
    state.first = Some(timeline);
    state.timelines.clear();
    state.inherited_wal = None;
    state.reserved = state.reserved.max(timeline);
}

/// Only the standby leader has the new data.
fn adopt_upstream(
    state: &mut State,
    epoch: Epoch,
    system_id: u64,
    timeline: Timeline,
) -> Result<(), Refusal> {
    let leader = match state.primacy.holder() {
        Some(holder) if state.primacy.is_standby() => holder.clone(),
        _ => return Err(refusal!("this cluster is not a standby cluster")),
    };
    supersede(state, system_id, timeline);
    state.abandoned.clear();
    state.handover.role = ClusterRole::Standby;
    state.handover.token = None;
    for member in state.members.values_mut().filter(|member| !member.is_witness()) {
        member.fitness = Fitness::Unfit(
            "it has not caught up with the standby leader since the cluster was rebuilt".to_owned(),
        );
    }
    lead(state, &leader, epoch, None)
}

/// The primary goes on with the data of its target instance, whose log has a history of its own.
fn change_version(state: &mut State, epoch: Epoch, quorum: Option<&Quorum>) -> Result<(), Refusal> {
    let cutover = state.upgrade_in_cutover().and_then(|upgrade| {
        Some((
            upgrade.primary.clone()?,
            upgrade.standbys.clone(),
            upgrade.reserved,
        ))
    });
    let (leader, standbys, reserved) = cutover.ok_or_else(|| refusal!("no cutover is in progress"))?;
    match state.primacy.held() {
        Some((holder, _)) if *holder == leader.member => {}
        _ => return Err(refusal!("{} is not the primary", leader.member)),
    }
    new_epoch(state, epoch)?;
    state.reserved = reserved;
    supersede(state, leader.system_id, leader.timeline);
    state.version_changed = epoch;
    state.sync = Sync {
        quorums: quorum.cloned().into_iter().collect(),
        serial: state.sync.serial + 1,
    };
    for member in state.members.values_mut() {
        let is_leader = member.info.name == leader.member;
        let copy = is_leader.then_some(&leader.copy);
        match copy.or_else(|| standbys.get(&member.info.name)) {
            Some(copy) => {
                member.info.incarnation = Some(*copy);
                member.fitness = Fitness::Fit;
            }
            None if member.is_witness() => {}
            None => {
                member.fitness = Fitness::Unfit(
                    "its copy of the other PostgreSQL version was not ready at an upgrade's cutover"
                        .to_owned(),
                )
            }
        }
    }
    state.primacy = Primacy::Held {
        member: leader.member,
        epoch,
        origin: Origin::Restart,
        timeline: Some(leader.timeline),
    };
    Ok(())
}

/// No other member has the restored data, so no earlier quorum, fitness or required position applies to it.
fn restore(state: &mut State, promotion: &Promotion, quorum: Option<&Quorum>) -> Result<(), Refusal> {
    if !state.is_stopping_for_restore()
        || state.primacy.held().is_none()
        || promotion.timeline != state.reserved
    {
        return Err(refusal!(
            "no cutover to timeline {} is in progress",
            promotion.timeline
        ));
    }
    may_hold(state, &promotion.member)?;
    new_epoch(state, promotion.epoch)?;
    state.timelines.push(promotion.clone());
    state.min_wal = None;
    state.inherited_wal = None;
    state.wal_checks.remove(&promotion.member);
    state.sync = Sync {
        quorums: quorum.cloned().into_iter().collect(),
        serial: state.sync.serial + 1,
    };
    for member in state.members.values_mut().filter(|member| !member.is_witness()) {
        member.fitness = if member.info.name == promotion.member {
            Fitness::Fit
        } else {
            Fitness::Unfit("it has not caught up with the primary since the cluster was restored".to_owned())
        };
    }
    state.primacy = Primacy::Held {
        member: promotion.member.clone(),
        epoch: promotion.epoch,
        origin: Origin::Restart,
        timeline: Some(promotion.timeline),
    };
    Ok(())
}

fn followed(state: &mut State, promotion: &Promotion) -> Result<(), Refusal> {
    follow_timeline(state, promotion.timeline)?;
    state.timelines.push(promotion.clone());
    Ok(())
}

fn rebuilt(state: &mut State, timeline: Timeline) -> Result<(), Refusal> {
    let known = state
        .timelines
        .drain(..)
        .map(|promotion| promotion.timeline)
        .chain(state.first);
    state.abandoned.extend(known.filter(|known| *known > timeline));
    state.first = Some(timeline);
    state.handover.token = None;
    follow_timeline(state, timeline)
}

fn follow_timeline(state: &mut State, timeline: Timeline) -> Result<(), Refusal> {
    // The other cluster has been promoted, and its history counts from now on.
    state.handover.role = ClusterRole::Standby;
    state
        .handover
        .token
        .take_if(|token| token.end.timeline < timeline);
    state.inherited_wal = None;
    let Primacy::Held {
        origin: Origin::Standby,
        timeline: on,
        ..
    } = &mut state.primacy
    else {
        return Err(refusal!("this cluster is not a standby cluster"));
    };
    *on = Some(timeline);
    state.abandoned.remove(&timeline);
    state.reserved = state.reserved.max(timeline);
    Ok(())
}

fn promoted(state: &mut State, promotion: &Promotion) -> Result<(), Refusal> {
    match &state.primacy {
        Primacy::Held {
            member,
            epoch,
            origin: Origin::Promotion,
            timeline: Some(reserved),
        }
        | Primacy::Fencing {
            member,
            last: epoch,
            origin: Origin::Promotion,
            timeline: Some(reserved),
            ..
        } if *member == promotion.member && *epoch == promotion.epoch && *reserved == promotion.timeline => {}
        _ => {
            return Err(refusal!(
                "{} was not chosen for promotion in epoch {}",
                promotion.member,
                promotion.epoch
            ));
        }
    }
    if state
        .timelines
        .last()
        .is_none_or(|last| last.timeline < promotion.timeline)
    {
        state.timelines.push(promotion.clone());
    }
    state.min_wal = None;
    Ok(())
}

fn fence(state: &mut State, epoch: Epoch) -> Result<(), Refusal> {
    if !state.sync.is_on() {
        return Err(refusal!(
            "without synchronous replication, a failover cannot start before the primary's lease has expired"
        ));
    }
    let Primacy::Held {
        member,
        epoch: last,
        origin,
        timeline,
    } = state.primacy.clone()
    else {
        return Err(refusal!("the cluster has no primary"));
    };
    new_epoch(state, epoch)?;
    state.primacy = Primacy::Fencing {
        member,
        last,
        epoch,
        origin,
        timeline,
    };
    Ok(())
}

/// When synchronous replication is switched on, the primary alone has acknowledged all earlier commits, so that
/// quorum is recorded first.
fn resync(state: &mut State, quorum: Option<&Quorum>) -> Result<(), Refusal> {
    let Some(quorum) = quorum else {
        state.sync = Sync {
            quorums: Vec::new(),
            serial: state.sync.serial + 1,
        };
        return Ok(());
    };
    match state.primacy.held() {
        Some((holder, _)) if *holder == quorum.primary => {}
        _ => return Err(refusal!("{} is not the primary", quorum.primary)),
    }
    if let Some(strange) = quorum
        .members
        .keys()
        .find(|name| !state.members.contains_key(name))
    {
        return Err(refusal!("no member is named {strange}"));
    }
    if quorum.members.contains_key(&quorum.primary) {
        return Err(refusal!("a primary cannot be its own synchronous standby"));
    }
    if !state.sync.is_on() {
        state.sync.push(Quorum::only(quorum.primary.clone(), quorum.copy));
    }
    if state.sync.quorums.len() >= Sync::MOST {
        return Err(refusal!(
            "{} changes of the synchronous set are still unconfirmed",
            Sync::MOST
        ));
    }
    state.sync.push(quorum.clone());
    Ok(())
}

fn settle(state: &mut State, epoch: Epoch, serial: u64) -> Result<(), Refusal> {
    let current = state.primacy.held().is_some_and(|(_, held)| held == epoch);
    if !current || serial != state.sync.serial {
        return Err(refusal!(
            "the confirmation of synchronous set {serial} in epoch {epoch} is outdated"
        ));
    }
    let older = state.sync.quorums.len().saturating_sub(1);
    state.sync.quorums.drain(..older);
    Ok(())
}

fn set_pause(state: &mut State, paused: bool) {
    state.pause = match (state.pause, paused) {
        (_, true) => Pause::On,
        (Pause::On, false) => Pause::Ending {
            since: state.revision.next(),
        },
        (present, false) => present,
    };
}

fn resumed(state: &mut State, since: Revision) -> Result<(), Refusal> {
    if state.pause != (Pause::Ending { since }) {
        return Err(refusal!(
            "the confirmation of `matriarch resume` (cluster state revision {since}) is outdated"
        ));
    }
    state.pause = Pause::Off;
    Ok(())
}

fn set_ttl(state: &mut State, ttl_ms: u64) -> Result<(), Refusal> {
    if ttl_ms == 0 {
        return Err(refusal!("ttl must be greater than zero"));
    }
    state.wait_ttl_ms = state.wait_ttl_ms.max(state.ttl_ms).max(ttl_ms);
    state.ttl_ms = ttl_ms;
    Ok(())
}

#[cfg(test)]
#[path = "apply_test.rs"]
mod tests;
