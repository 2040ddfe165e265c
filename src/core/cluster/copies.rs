//! The data directories that a restore keeps beside a member's own, and the moves between them.

use super::{Revision, Timeline};
use std::fmt;

/// The name of a data directory beside the member's own: the id of its restore, and what it holds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CopyId(pub Revision, pub CopyKind);

/// What such a directory holds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CopyKind {
    /// The state at the target.
    Restored,
    /// The state before the cutover.
    Former,
    /// The state before the rollback.
    Undone,
}

impl CopyId {
    /// All directories that a restore can have.
    pub fn all(id: Revision) -> [Self; 3] {
        [CopyKind::Restored, CopyKind::Former, CopyKind::Undone].map(|kind| Self(id, kind))
    }

    /// Parses its displayed form.
    pub fn parse(text: &str) -> Option<Self> {
        let id = Revision(text.split('.').next()?.parse().ok()?);
        Self::all(id).into_iter().find(|copy| copy.to_string() == text)
    }
}

impl fmt::Display for CopyId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let suffix = match self.1 {
            CopyKind::Restored => "",
            CopyKind::Former => ".former",
            CopyKind::Undone => ".undone",
        };
        write!(f, "{}{suffix}", self.0)
    }
}

/// A move of data into or out of a member's data directory. Each can be repeated after an interruption.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DataMove {
    /// The standby's data becomes the basis of this copy, and is not replaced while the restore needs the space.
    Lend(CopyId),
    /// The copy takes the place of the member's data.
    Install {
        /// The copy.
        copy: CopyId,
        /// The name under which the member's data is kept.
        keep: CopyId,
        /// The timeline that the data directory has afterwards.
        timeline: Timeline,
    },
}
