//! Exclusion of this node by its group: it was removed, or its group was given up in a recovery.
//!
//! A removed node writes a note beside its store and stops permanently. The next start finds the note, moves the store
//! aside and begins as an empty node: it asks to join under a new id, and is refused until the members admit it again.
//! Its old id is never used again, because it is unknown what the node has forgotten.
//!
//! A node whose store was reverted (`sequence`), or whose vacant group gives way (`group_conflict`), does the same with another
//! note, and asks to be started again at once. So does a node whose address has changed, with the note of a removed one.
//!
//! A node of a group that was given up (`recover`), or whose log contradicts the leader's (`fork`), stops too, but keeps
//! its store: only the operator can know that its content is not needed.

use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::sync::atomic::Ordering;
use std::sync::{Mutex, MutexGuard, PoisonError};

use crate::errors::StartError;
use crate::net::pool::Exclusion;
use crate::node::Place;
use crate::settings::Settings;

/// The note's file name in the Raft directory; the file contains the reason.
const NOTE: &str = "removed";
/// The name of the note of a node that joins again without an operator.
const REJOIN: &str = "rejoin";
/// The name of the note of a node whose log contradicts the leader's. It does not start until an operator has chosen.
pub(crate) const FORKED: &str = "forked";
/// The store's files in the Raft directory.
const STORE: [&str; 4] = ["synced", "log", "snapshots", "identity"];
/// The directory for the removed node's old store; only the last one is kept.
const ASIDE: &str = "removed-store";

/// The group's last reason for excluding this node, if any.
#[derive(Default)]
pub(crate) struct LastExclusion(Mutex<Option<String>>);

impl LastExclusion {
    fn reason(&self) -> MutexGuard<'_, Option<String>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn get(&self) -> Option<String> {
        self.reason().clone()
    }

    pub(crate) fn set(&self, why: Option<String>) {
        *self.reason() = why;
    }
}

/// Stops this node permanently. A node that belongs to no group yet only records the reason and continues to ask for
/// admission.
pub(crate) fn exclude(settings: &Settings, place: &Place, exclusion: &Exclusion) {
    let me = place.identity();
    if place.fatal.get().is_some() {
        return;
    }
    if !me.foundation.is_known() {
        if let Exclusion::Removed(why) = exclusion {
            place.expelled.set(Some(why.clone()));
        }
        return;
    }
    let dir = &settings.data_dir;
    let rejoin = |note: &str, why: String| match leave_note(dir, note, &why) {
        Ok(()) => {
            place.restarts.store(true, Ordering::SeqCst);
            format!("{why}. The daemon now restarts and rejoins the cluster automatically")
        }
        Err(e) => format!("{why}; could not write file {}: {e}", dir.join(note).display()),
    };
    let why = match exclusion {
        Exclusion::Removed(_) if me.id == 0 => return,
        Exclusion::Removed(why) => {
            // Without the note the next start learns of the removal again.
            if let Err(e) = leave_note(dir, NOTE, why) {
                tracing::warn!(
                    "could not record the removal of this node in {}: {e}",
                    dir.display()
                );
            }
            why.clone()
        }
        Exclusion::GivenUp { at } => given_up(dir, at),
        Exclusion::Forked { at, index } => {
            let why = format!(
                "the Raft log of this node and that of {at} differ at entry {index}; probably a machine was restored from a \
                 snapshot and voted twice. Each node may have commits that the other lacks. Hint: see \"The Raft logs differ\" \
                 in the runbook"
            );
            if let Err(e) = leave_note(dir, FORKED, &why) {
                tracing::warn!("could not write file {}: {e}", dir.join(FORKED).display());
            }
            why
        }
        Exclusion::Reverted { at } => rejoin(
            REJOIN,
            format!(
                "Raft directory {} was restored from an older copy: {at} has seen a later state of it",
                dir.display()
            ),
        ),
        Exclusion::Vacant { at } => rejoin(
            REJOIN,
            format!(
                "{at} belongs to another Raft group of this cluster, and this node's group holds no data"
            ),
        ),
        Exclusion::Moved { from } => rejoin(
            NOTE,
            format!("raft.self_addr was changed from {from} to {}", settings.self_addr),
        ),
        Exclusion::Recovering => {
            place.restarts.store(true, Ordering::SeqCst);
            "releasing the Raft directory for `matriarch recover`; this node restarts afterwards".to_owned()
        }
    };
    tracing::error!("{why}");
    place.expelled.set(Some(why.clone()));
    let _ = place.fatal.set(why);
}

fn given_up(dir: &Path, at: &str) -> String {
    let dir = dir.display();
    format!(
        "the cluster was recovered without this node: {at} belongs to the recovered Raft group, but Raft directory {dir} \
         belongs to the abandoned one. Hint: to rejoin, run `mv {dir} {dir}.old` and start this node; its data directory \
         is then compared with the primary's, and rewound or reinitialized if it has diverged"
    )
}

/// Returns whether the next start discards the store in `dir` because it was reverted or its group was vacant. Whatever
/// the caller keeps beside the store is then out of date too, and has to be invalidated before `Group::start`.
///
/// # Errors
/// The directory cannot be read.
pub fn is_rejoining(dir: &Path) -> std::io::Result<bool> {
    dir.join(REJOIN).try_exists()
}

fn leave_note(dir: &Path, name: &str, why: &str) -> std::io::Result<()> {
    let path = dir.join(name);
    std::fs::write(&path, why)?;
    std::fs::File::open(&path)?.sync_all()?;
    std::fs::File::open(dir)?.sync_all()
}

/// Moves the store of a removed node aside, and refuses a forked one; called before the store is opened.
pub(crate) fn put_aside(dir: &Path) -> Result<(), StartError> {
    let forked = match std::fs::read_to_string(dir.join(FORKED)) {
        Ok(why) => Some(why),
        Err(e) if matches!(e.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory) => None,
        Err(e) => Some(format!("could not read file {}: {e}", dir.join(FORKED).display())),
    };
    if let Some(why) = forked {
        let dir = dir.to_owned();
        return Err(StartError::Store { dir, why });
    }
    let notes = [NOTE, REJOIN].map(|name| dir.join(name));
    let Some(note) = notes.iter().find(|note| note.exists()) else {
        return Ok(());
    };
    let failed = |e: std::io::Error| StartError::Store {
        dir: dir.to_owned(),
        why: format!(
            "this node was removed from its Raft group, but its old store could not be moved aside: {e}"
        ),
    };
    let aside = dir.join(ASIDE);
    let mut moves: Vec<(PathBuf, PathBuf)> = Vec::new();
    for name in STORE {
        let from = dir.join(name);
        if from.exists() {
            moves.push((from, aside.join(name)));
        }
    }
    // After a crash, the next start finds the note again and moves only the remaining files.
    if moves.len() == STORE.len() && aside.exists() {
        std::fs::remove_dir_all(&aside).map_err(failed)?;
    }
    std::fs::create_dir_all(&aside).map_err(failed)?;
    for (from, to) in moves {
        std::fs::rename(from, to).map_err(failed)?;
    }
    std::fs::remove_file(note).map_err(failed)?;
    std::fs::File::open(dir)
        .and_then(|dir| dir.sync_all())
        .map_err(failed)
}
