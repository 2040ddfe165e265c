//! Which member is primary: this enum is the complete state machine of high availability.

use super::ids::{Epoch, MemberName};
use super::wal::Timeline;
use serde::{Deserialize, Serialize};

/// How the holder of an epoch becomes its running primary.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Origin {
    /// By creating the database cluster, or by bringing an existing one into an empty cluster.
    Bootstrap,
    /// By promoting its standby to the reserved timeline.
    Promotion,
    /// By starting its data on the timeline that it is on. After a cutover, that is the newly installed data.
    Restart,
    /// Not at all: it leads a standby cluster, and follows the primary of another one.
    Standby,
}

/// The right to be primary, and its holder. It is vacant only until the first bootstrap. Afterwards the holder keeps
/// it until another is agreed, because renewing the same primary is always safe and moving is not. Where commits wait
/// for standbys, it moves through `Fencing`, unless the holder itself reported that its epoch has ended.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Primacy {
    /// There has been no holder yet.
    #[default]
    Vacant,
    /// `member` may write while it has a lease for `epoch`.
    Held {
        /// The primary.
        member: MemberName,
        /// Its fencing token.
        epoch: Epoch,
        /// How it becomes primary.
        origin: Origin,
        /// The timeline it must be on: reserved by a promotion, kept by a restart, `None` before the first.
        timeline: Option<Timeline>,
    },
    /// No member may write: the last holder's lease is not renewed, and every copy of the data promises not to stream
    /// from an epoch below this one, then reports where its log ends (`decide/fence.rs`).
    Fencing {
        /// The last holder.
        member: MemberName,
        /// Its epoch.
        last: Epoch,
        /// The epoch that the copies promise.
        epoch: Epoch,
        /// How the last holder was to become primary.
        origin: Origin,
        /// The timeline it was assigned.
        timeline: Option<Timeline>,
    },
}

impl Primacy {
    /// The holder and its epoch.
    pub fn held(&self) -> Option<(&MemberName, Epoch)> {
        match self {
            Self::Held { member, epoch, .. } => Some((member, *epoch)),
            Self::Vacant | Self::Fencing { .. } => None,
        }
    }

    /// The holder.
    pub fn holder(&self) -> Option<&MemberName> {
        self.held().map(|(holder, _)| holder)
    }

    /// The current or last holder and its epoch.
    pub fn last(&self) -> Option<(&MemberName, Epoch)> {
        match self {
            Self::Held { member, epoch, .. } => Some((member, *epoch)),
            Self::Fencing { member, last, .. } => Some((member, *last)),
            Self::Vacant => None,
        }
    }

    /// How the current or last holder was to become primary, and on which timeline.
    pub fn origin(&self) -> Option<(Origin, Option<Timeline>)> {
        match self {
            Self::Held { origin, timeline, .. } | Self::Fencing { origin, timeline, .. } => {
                Some((*origin, *timeline))
            }
            Self::Vacant => None,
        }
    }

    /// Whether the holder leads a standby cluster.
    pub fn is_standby(&self) -> bool {
        matches!(
            self,
            Self::Held {
                origin: Origin::Standby,
                ..
            }
        )
    }

    /// The epoch that the copies promise, while no member may write.
    pub fn fencing(&self) -> Option<Epoch> {
        match self {
            Self::Fencing { epoch, .. } => Some(*epoch),
            _ => None,
        }
    }
}
