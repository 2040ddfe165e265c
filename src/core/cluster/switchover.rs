//! An operator's switchover or failover, replicated before it begins so that any Raft leader can continue it.

use super::ids::{Epoch, MemberName, Revision};
use serde::{Deserialize, Serialize};

/// A switchover or failover that is scheduled or under way.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Switchover {
    /// A failover: the last primary may be gone, and the candidate need not follow closely.
    pub failover: bool,
    /// The current primary; optional for a failover.
    pub from: Option<MemberName>,
    /// The new primary; `None` chooses the best candidate. An operator's failover always names one.
    pub to: Option<MemberName>,
    /// Scheduled time; `None` begins at once.
    pub at: Option<ScheduledTime>,
    /// An operator agreed that acknowledged commits may be lost.
    pub accept_loss: bool,
    /// Set once it has begun.
    pub under_way: Option<SwitchoverUnderWay>,
    /// The revision that recorded it; identifies it.
    pub asked: Revision,
    /// The kind of fault for which the primary is replaced; see [`State::impaired_by`](super::State::impaired_by).
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub impairment: Option<super::Test>,
}

/// A scheduled wall-clock time; only the leader compares it, in order to begin.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ScheduledTime {
    /// Milliseconds since 1970.
    pub ms: u64,
    /// The time as it is shown, ISO 8601 with the offset it was entered with.
    pub iso: String,
}

/// A switchover that has begun: the primary of this epoch ends it in favour of this member.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SwitchoverUnderWay {
    /// The epoch that ends.
    pub epoch: Epoch,
    /// The member to promote.
    pub to: MemberName,
}

impl Switchover {
    /// The switchover under way, if it ends this epoch.
    pub fn of(&self, epoch: Epoch) -> Option<&SwitchoverUnderWay> {
        self.under_way.as_ref().filter(|begun| begun.epoch == epoch)
    }

    /// Its name in messages and in the history.
    pub fn word(&self) -> &'static str {
        if self.failover { "failover" } else { "switchover" }
    }
}
