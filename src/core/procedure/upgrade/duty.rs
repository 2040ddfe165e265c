//! What one node does with its target instance. Every decision to replace or remove that data directory is made here;
//! `node::operations::upgrade` only carries it out.

use super::running;
use crate::cluster::{
    Endpoint, Epoch, Failure, Incarnation, MemberName, Revision, State, TargetPrimary, Timeline, Upgrade,
    UpgradePhase, permanent, transient,
};
use serde::{Deserialize, Serialize};

/// How complete a target instance is.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Stage {
    /// It served clients until the last cutover.
    Exchanged,
    /// It is complete, and follows.
    Follows,
    /// Its tables are being emptied, to be copied from another primary.
    Emptied,
    /// Its tables are being copied.
    Refilling,
    /// It shares its tables with the member's data directory, and must never run.
    Linked,
}

/// What a node has recorded on disk about its target instance. Data without a record is incomplete.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TargetRecord {
    /// The generation of the upgrade that it belongs to.
    pub generation: Revision,
    /// How complete it is.
    pub stage: Stage,
    /// Its copy of the data.
    pub copy: Incarnation,
    /// It replicates from the local primary, not from the target instance of another node.
    pub leads: bool,
    /// The copy on another node that it follows.
    pub of: Option<Incarnation>,
}

/// What was found on disk. What could not be read is an error, never absent.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TargetObservation {
    /// Whether this node has files of an upgrade.
    pub exists: bool,
    /// The system identifier and the timeline in the target's control file.
    pub data: Result<Option<(u64, Timeline)>, Failure>,
    /// Its record.
    pub record: Result<Option<TargetRecord>, Failure>,
}

/// The local inputs of [`duty`].
#[derive(Clone, Copy, Debug)]
pub struct Local<'a> {
    /// This node.
    pub me: &'a MemberName,
    /// Whether it accepts writes as the primary.
    pub serves: bool,
    /// The system identifier of its own data directory.
    pub system_id: Option<u64>,
    /// Its target instance.
    pub target: &'a TargetObservation,
    /// The target cannot continue from its position: its slots or its WAL are gone.
    pub is_stranded: bool,
}

/// An operation on the target instance.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum TargetDuty {
    /// Read its control file and its record.
    Inspect,
    /// Write the record of an exchange that the daemon did not survive.
    RecordExchange,
    /// Keep its data for a day: clients used it before an earlier upgrade, whose cleanup this node has missed.
    Retire,
    /// Replace it by an upgraded copy of the local primary.
    Build,
    /// After a cutover: empty it, and copy all rows from the local primary.
    Refill,
    /// Keep it replicating from the local primary.
    Replicate(Stage),
    /// Replace it by a base backup of the primary's target instance.
    Clone(TargetPrimary, Endpoint),
    /// Keep it a standby of the primary's target instance.
    Follow(TargetPrimary, Endpoint),
    /// Stop it and keep its data, from which the rollback is prepared if this node becomes the primary.
    Stop,
    /// Write restartpoints on both standbys, so that their stop for a cutover is short.
    Checkpoint,
    /// In place: make it of this node's tables and the primary's new catalogs.
    Link(TargetPrimary),
    /// In place: report that it is linked.
    Announce,
    /// In place: remove the old data directory, whose files the new version writes to.
    Discard,
    /// In place: collect statistics on the new primary.
    Analyze,
    /// Remove what an upgrade has left.
    CleanUp {
        /// What becomes of the target's data; `None` if there is none.
        disposal: Option<Disposal>,
        /// On the primary: allow schema changes again, and drop the slots that data with these system identifiers has used.
        unfreeze: Option<Vec<u64>>,
    },
}

/// The disposal of a target instance after an upgrade.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Disposal {
    /// Stop it and leave its data, for this reason.
    Keep(Failure),
    /// Keep its data for a day: clients have used it.
    Retire,
    /// Remove its data.
    Remove,
}

/// The result of an operation on the target instance.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum TargetOutcome {
    /// The result of an inspection.
    Found(TargetObservation),
    /// It was carried out, and may have changed the data or the record.
    Done,
    /// The target replicates; on the primary, so many bytes of WAL are not confirmed.
    Follows(Option<u64>),
    /// The target receives nothing now.
    Waits,
    /// The target cannot continue from its position.
    Stranded,
    /// The cleanup is complete, but retired data is still kept.
    Retains,
}

impl TargetDuty {
    /// Whether it replaces the target's data, which is expensive.
    pub fn replaces_data(&self) -> bool {
        matches!(self, Self::Build | Self::Refill | Self::Clone(..) | Self::Link(_))
    }
}

/// What a node's target instance is for. When this changes, the running operation and the results of earlier ones are void.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Purpose {
    /// The generation of the upgrade that has target instances.
    generation: Option<Revision>,
    /// The revision of the current phase, if that phase has duties of its own.
    phase: Option<Revision>,
    /// The epoch in which this node is the primary.
    epoch: Option<Epoch>,
    /// On a standby: the copy that it has to follow.
    source: Option<Incarnation>,
}

impl Purpose {
    /// The purpose of this node's target instance.
    pub fn of(state: &State, me: &MemberName) -> Self {
        let epoch = is_primary(state, me).then_some(state.epoch);
        let is_special = |upgrade: &Upgrade| {
            !matches!(
                upgrade.phase,
                UpgradePhase::Prepare | UpgradePhase::Ready | UpgradePhase::Exchange
            )
        };
        let source = state.upgrade().and_then(|upgrade| upgrade.primary.as_ref());
        Self {
            generation: state.upgrade().map(|upgrade| upgrade.generation),
            phase: running(state)
                .filter(|(_, upgrade)| is_special(upgrade))
                .map(|(procedure, _)| procedure.since),
            epoch,
            source: match source {
                Some(source) if epoch.is_none() => Some(source.copy),
                _ => None,
            },
        }
    }

    /// Whether this node is the primary.
    pub fn is_primary(&self) -> bool {
        self.epoch.is_some()
    }
}

fn is_primary(state: &State, me: &MemberName) -> bool {
    state.primacy.holder() == Some(me) && !state.primacy.is_standby()
}

/// The next operation on this node's target instance; `None` if there is none now.
///
/// # Errors
/// Nothing may be done, because a file is unreadable or the data is missing.
pub fn duty(state: &State, local: &Local<'_>) -> Result<Option<TargetDuty>, Failure> {
    let target = local.target;
    if matches!(&target.record, Ok(Some(record)) if record.generation > state.revision) {
        // This node's state is older than its disk.
        return Ok(None);
    }
    let is_primary = is_primary(state, local.me);
    let Some(upgrade) = state.upgrade() else {
        let disposal = target
            .exists
            .then(|| disposal(state, local).unwrap_or_else(Disposal::Keep));
        let unfreeze = local.serves.then(|| state.superseded.iter().copied().collect());
        let waits = is_primary && !local.serves && !target.exists;
        return Ok((!waits).then_some(TargetDuty::CleanUp { disposal, unfreeze }));
    };
    let data = data(state, local)?;
    if local.system_id.is_some_and(|own| state.is_superseded(own)) || is_needed(state, local, data) {
        // The member's own data comes first: it is exchanged, or cloned.
        return Ok(None);
    }
    let record = target.record.clone()?;
    let has_served = data.is_some_and(|(system_id, _)| state.is_superseded(system_id));
    let is_earlier =
        |record: TargetRecord| running(state).is_some_and(|(procedure, _)| record.generation < procedure.id);
    if record.is_some_and(is_earlier) && disposal(state, local)? == Disposal::Retire {
        return Ok(Some(TargetDuty::Retire));
    }
    if has_served
        && upgrade.is_cut_over()
        && record.is_some_and(|record| record.generation < upgrade.generation)
    {
        return Ok(Some(TargetDuty::RecordExchange));
    }
    let own = record
        .filter(|record| record.generation == upgrade.generation)
        .zip(data);
    let of = own.and_then(|(record, _)| record.of);
    Ok(match (&upgrade.phase, upgrade.port, &upgrade.primary) {
        (UpgradePhase::Cutover(_), ..) if is_primary => None,
        (UpgradePhase::Cutover(_), None, Some(source)) if of == Some(source.copy) => {
            Some(TargetDuty::Announce)
        }
        (UpgradePhase::Cutover(_), None, Some(source)) => Some(TargetDuty::Link(source.clone())),
        (UpgradePhase::Cutover(_), ..) => Some(TargetDuty::Checkpoint),
        (_, None, _) if data.is_some() => Some(TargetDuty::Discard),
        (UpgradePhase::Analyze, ..) if local.serves => Some(TargetDuty::Analyze),
        (_, None, _) => None,
        _ if is_primary && !local.serves => None,
        _ if is_primary => Some(on_primary(upgrade, own.map(|(record, _)| record), local)?),
        (_, Some(port), Some(source)) if state.primacy.holder() == Some(&source.member) => {
            let at = state
                .member(&source.member)
                .and_then(|member| member.info.postgres.clone());
            let at = Endpoint {
                port,
                ..at.ok_or_else(|| transient!("the address of {} is unknown", source.member))?
            };
            Some(
                if own.is_some_and(|own| can_follow(own, source)) && !local.is_stranded {
                    TargetDuty::Follow(source.clone(), at)
                } else {
                    TargetDuty::Clone(source.clone(), at)
                },
            )
        }
        _ => Some(TargetDuty::Stop),
    })
}

/// pg_upgrade works in one direction only, so after a cutover the old version can be refilled but not built.
fn on_primary(
    upgrade: &Upgrade,
    own: Option<TargetRecord>,
    local: &Local<'_>,
) -> Result<TargetDuty, Failure> {
    let can_replicate = |record: &TargetRecord| {
        record.leads && !local.is_stranded && !matches!(record.stage, Stage::Emptied | Stage::Linked)
    };
    match own {
        Some(record) if can_replicate(&record) => Ok(TargetDuty::Replicate(record.stage)),
        _ if !upgrade.is_cut_over() => Ok(TargetDuty::Build),
        Some(_) => Ok(TargetDuty::Refill),
        None => Err(permanent!(
            "a rollback is impossible: the primary has no data of PostgreSQL {}. Hint: switch over to a \
             member that has that data, or run `matriarch upgrade finish`",
            upgrade.target
        )),
    }
}

/// Whether the data is an earlier state of the source's. The system identifier does not show that: a refill keeps it.
fn can_follow(
    (record, (system_id, timeline)): (TargetRecord, (u64, Timeline)),
    source: &TargetPrimary,
) -> bool {
    let is_ancestor = match record.stage {
        Stage::Exchanged => !record.leads && timeline == source.timeline,
        _ => record.of == Some(source.copy),
    };
    is_ancestor && system_id == source.system_id
}

/// What becomes of the target's data when there is no upgrade; an error keeps it.
fn disposal(state: &State, local: &Local<'_>) -> Result<Disposal, Failure> {
    let data = data(state, local)?;
    if is_needed(state, local, data) {
        return Err(transient!(
            "the upgrade's target instance (second PostgreSQL server) was not removed, because it has \
             this node's only copy of the current data"
        ));
    }
    let is_complete = local
        .target
        .record
        .clone()?
        .is_some_and(|record| matches!(record.stage, Stage::Exchanged | Stage::Follows));
    // An unreadable control file may be that of the former version.
    let has_served = data.map_or(local.target.data.is_err(), |(system_id, _)| {
        state.is_superseded(system_id)
    });
    Ok(if is_complete && has_served {
        Disposal::Retire
    } else {
        Disposal::Remove
    })
}

/// The target's control file. An unreadable one counts as absent only if the member's own directory has the agreed data.
fn data(state: &State, local: &Local<'_>) -> Result<Option<(u64, Timeline)>, Failure> {
    match &local.target.data {
        Err(_) if local.system_id.is_some() && local.system_id == state.system_id => Ok(None),
        found => found.clone(),
    }
}

/// Whether only the target has the agreed data.
fn is_needed(state: &State, local: &Local<'_>, data: Option<(u64, Timeline)>) -> bool {
    data.is_some_and(|(system_id, _)| {
        Some(system_id) == state.system_id && Some(system_id) != local.system_id
    })
}

/// What the primary's target instance does next, from the numbers of its slots on the primary, its databases and its subscriptions.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Resume {
    /// A slot or a subscription is lost.
    Stranded,
    /// It has just stopped serving: subscribe at the slots that the cutover made.
    Subscribe,
    /// Check whether all tables have been copied.
    AwaitCopy,
    /// A cutover was abandoned: enable the subscriptions again.
    Enable,
    /// Nothing.
    Continue,
}

impl Resume {
    /// Decides the next step.
    pub fn of(stage: Stage, slots: usize, databases: usize, (subscribed, enabled): (usize, usize)) -> Self {
        match stage {
            _ if slots < databases => Self::Stranded,
            Stage::Exchanged => Self::Subscribe,
            _ if subscribed < databases => Self::Stranded,
            Stage::Refilling => Self::AwaitCopy,
            _ if enabled < databases => Self::Enable,
            _ => Self::Continue,
        }
    }
}
