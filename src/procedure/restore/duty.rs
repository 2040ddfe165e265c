//! What one node does for the running backups and restores, and which of its copies it may remove. `node::backup` carries it out.

use crate::cluster::{Epoch, MemberName, Procedure, Restore, RestoreAttempt, RestoreMode, RestorePhase, Revision, State, Work};
use std::fmt;

/// A node's work in one phase of a procedure.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Job {
    /// Take a backup, a full one if `true`.
    Backup(bool),
    /// Expire old backups, but keep this one.
    Expire(Option<String>),
    /// Archive the current WAL, after writing a restore point of this name.
    Archive(Option<String>),
    /// Restore and recover the copy.
    Prepare(Box<Restore>, RestoreAttempt),
    /// Keep the copy running on this port.
    Run(RestoreAttempt, u16),
    /// Make the copy ready to take the place of the data directory.
    Seal(RestoreMode, RestoreAttempt),
    /// Remove the copies that nothing needs.
    CleanUp,
    /// Nothing; the phase is complete on this node.
    Skip,
}

/// A job, and the epoch to which it is bound if it is the primary's. When either changes, the running job is void.
pub type Assignment = (Job, Option<Epoch>);

/// This node's job in a running procedure. `serves`: it accepts writes as the primary.
pub fn job(state: &State, procedure: &Procedure, me: &MemberName, serves: bool) -> Option<Assignment> {
    let on_primary = |job| (serves && state.primacy.holder() == Some(me)).then_some((job, Some(state.epoch)));
    let restore = match &procedure.work {
        Work::Backup(backup) if backup.label.is_none() => return on_primary(Job::Backup(backup.is_full)),
        Work::Backup(_) if state.restores().next().is_some() => return on_primary(Job::Skip),
        Work::Backup(_) => return on_primary(Job::Expire(state.backups.tested.as_ref().map(|tested| tested.label.clone()))),
        Work::Restore(restore) => restore,
        _ => return None,
    };
    let attempt = restore.attempt.filter(|_| restore.member == *me);
    let job = match restore.phase {
        RestorePhase::Archive => {
            return on_primary(Job::Archive((restore.mode == RestoreMode::Test).then(|| format!("matriarch_test_{}", procedure.id))));
        }
        RestorePhase::Prepare => Job::Prepare(Box::new(restore.clone()), attempt?),
        RestorePhase::Ready => Job::Run(attempt?, restore.port?),
        RestorePhase::Seal => return on_primary(Job::Seal(restore.mode, attempt?)),
        RestorePhase::CleanUp(_) => Job::CleanUp,
        RestorePhase::Cutover(_) | RestorePhase::Exchange | RestorePhase::Serving => return None,
    };
    Some((job, None))
}

/// The copy that the cluster has agreed to put in the place of this member's data directory.
pub fn to_install(state: &State, me: &MemberName) -> Option<RestoreAttempt> {
    let (_, restore) = super::running(state)?;
    restore.attempt.filter(|_| restore.phase == RestorePhase::Exchange && restore.member == *me)
}

/// A data directory beside the member's own, with the attempt that it belongs to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CopyName {
    /// The restored copy.
    Restored(Revision),
    /// The member's former data while it is being moved aside.
    Moving(Revision),
    /// The member's former data.
    Kept(Revision),
}

impl fmt::Display for CopyName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Restored(id) => write!(f, "restore-{id}"),
            Self::Moving(id) => write!(f, "moving-{id}"),
            Self::Kept(id) => write!(f, "before-restore-{id}"),
        }
    }
}

impl CopyName {
    /// Parses the name of a directory.
    pub fn parse(name: &str) -> Option<Self> {
        let id = Revision(name.rsplit_once('-')?.1.parse().ok()?);
        [Self::Restored(id), Self::Moving(id), Self::Kept(id)].into_iter().find(|copy| copy.to_string() == name)
    }

    /// Whether this state shows that no procedure needs it. A state from before its attempt shows nothing.
    pub fn is_obsolete(self, state: &State) -> bool {
        let (Self::Restored(id) | Self::Moving(id) | Self::Kept(id)) = self;
        let needs = |(procedure, restore): (&Procedure, &Restore)| match self {
            _ if matches!(restore.phase, RestorePhase::CleanUp(_)) => false,
            Self::Restored(_) => restore.attempt.is_some_and(|attempt| attempt.id == id),
            Self::Moving(_) | Self::Kept(_) => restore.mode.replaces_data() && procedure.id < id,
        };
        id <= state.revision && !state.restores().any(needs)
    }
}
