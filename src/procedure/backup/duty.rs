//! What one node does for the running backups and restores. `node::backup` carries it out.

use crate::cluster::{
    Epoch, MemberName, Procedure, RecoveryTarget, RestoreMode, RestorePhase, Revision, State, Timeline, Work,
};

/// A node's work for a procedure. When it changes, the running job is void.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Job {
    /// As the primary of this epoch, take a backup; a full one if `true`.
    Backup(Epoch, bool),
    /// As the primary of this epoch, expire old backups but keep this one.
    Expire(Epoch, Option<String>),
    /// As the primary of this epoch, write a restore point and archive it.
    Archive(Epoch),
    /// Restore a copy and recover it along this timeline; then check it, or keep it running.
    Copy(RestoreMode, RecoveryTarget, Timeline),
    /// Remove the copy.
    CleanUp,
    /// Nothing; the phase is complete.
    Skip,
}

/// This node's job in a running procedure. `serves`: it accepts writes as the primary.
pub fn job(state: &State, procedure: &Procedure, me: &MemberName, serves: bool) -> Option<Job> {
    let epoch = (serves && state.primacy.holder() == Some(me)).then_some(state.epoch);
    Some(match &procedure.work {
        Work::Backup(backup) if backup.label.is_none() => Job::Backup(epoch?, backup.is_full),
        Work::Backup(_) if state.restores().next().is_some() || state.upgrade().is_some() => Job::Skip,
        Work::Backup(_) => Job::Expire(
            epoch?,
            state.backups.tested.as_ref().map(|tested| tested.label.clone()),
        ),
        Work::Restore(restore) => match restore.phase {
            RestorePhase::Archive => Job::Archive(epoch?),
            _ if restore.member != *me => return None,
            RestorePhase::Prepare(timeline) | RestorePhase::Ready(timeline, _) => {
                Job::Copy(restore.mode, restore.target.clone(), timeline)
            }
            RestorePhase::CleanUp(_) => Job::CleanUp,
        },
        _ => return None,
    })
}

/// Whether this state shows that the restore with this id has ended. A state from before its start shows nothing.
pub fn is_obsolete(state: &State, id: Revision) -> bool {
    id <= state.revision && !state.restores().any(|(procedure, _)| procedure.id == id)
}
