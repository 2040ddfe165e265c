//! Maintenance mode: whether automatic actions are suspended.
//!
//! While the cluster is paused the primary has no deadline, so no elapsed time proves that it does not write. This
//! ends only when the primary reports that it has a deadline again, at the revision of the resume. Until then primacy
//! moves only if the holder ends its epoch, or at an operator's request.

use super::ids::Revision;
use serde::{Deserialize, Serialize};

/// Whether automatic actions are suspended.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Pause {
    /// Automatic actions are enabled.
    #[default]
    Off,
    /// Automatic actions are suspended.
    On,
    /// Automatic actions are enabled again, but the primary may not have a deadline yet.
    Ending {
        /// The revision of the resume.
        since: Revision,
    },
}

impl Pause {
    /// Whether automatic actions are suspended.
    pub fn is_on(self) -> bool {
        self == Self::On
    }

    /// Whether the primary may have no deadline.
    pub fn is_unbounded(self) -> bool {
        self != Self::Off
    }
}
