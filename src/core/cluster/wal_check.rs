//! What is agreed about copies of the data whose WAL may not be part of the cluster's history; see `decide/wal_check.rs`.

use super::ids::{Incarnation, MemberName};
use super::member::Member;
use super::report::Fork;
use super::state::State;
use super::wal::WalEnd;
use serde::{Deserialize, Serialize};

/// The result of comparing one copy's WAL with the others'.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum WalStatus {
    /// The cluster continued from this end of the primary's WAL without comparing it with this copy. The copy is not started
    /// until that is done.
    Unchecked(WalEnd),
    /// The same, but its PostgreSQL has connected to the primary meanwhile, so its position proves nothing. It has the same WAL
    /// if its replay continues.
    Reconnected(WalEnd),
    /// The primary's copy has lost WAL that it once wrote. It is never started, and counts in no election.
    Lost {
        /// Where its WAL ends.
        end: WalEnd,
        /// A position that it is known to have reached.
        reached: WalEnd,
    },
    /// It has WAL that the primary lacks, on the primary's own timeline; from this position on, if that is known. Only an
    /// operator may discard it.
    Diverged(Option<WalEnd>),
}

/// A [`WalStatus`] and the copy that it is about.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct WalCheck {
    /// The copy.
    pub copy: Incarnation,
    /// Its status.
    pub status: WalStatus,
}

impl WalCheck {
    /// Whether it keeps the data from being overwritten. It then lasts as long as the data, also under a new incarnation.
    pub fn protects_data(&self) -> bool {
        !matches!(self.status, WalStatus::Lost { .. })
    }
}

impl State {
    /// The status of this copy of a member's data; `None` if nothing speaks against its WAL.
    pub fn wal_status(&self, name: &MemberName, copy: Option<Incarnation>) -> Option<WalStatus> {
        let check = self.wal_checks.get(name)?;
        (Some(check.copy) == copy).then_some(check.status)
    }

    /// Whether this fork is that of a promotion which ended recovery before [`State::min_wal`]. Such a timeline never enters the
    /// history.
    pub fn is_short(&self, fork: Fork) -> bool {
        let is_new = Some(fork.timeline) > self.timeline();
        self.min_wal
            .is_some_and(|min| is_new && fork.timeline > min.timeline && fork.switch < min.lsn)
    }

    /// Applies [`super::Act::CheckWal`].
    pub(super) fn check_wal(&mut self, member: &MemberName, check: Option<WalCheck>) {
        let Some(check) = check else {
            self.wal_checks.remove(member);
            return;
        };
        if let WalStatus::Lost { end, .. } = check.status {
            // The cluster does not continue from that position after all.
            self.wal_checks
                .retain(|_, other| other.status != WalStatus::Unchecked(end));
        }
        self.wal_checks.insert(member.clone(), check);
    }

    /// Drops the checks of data that no longer exists. A node that has lost its ledger reports no incarnation until it has inspected
    /// its data directory, and then a new one for the same data.
    pub(super) fn prune_wal_checks(&mut self) {
        self.wal_checks.retain(|name, check| {
            let Some(Member { info, .. }) = self.members.get(name) else {
                return false;
            };
            match info.incarnation {
                Some(copy) if info.found_data && check.protects_data() => {
                    check.copy = copy;
                    true
                }
                Some(copy) => copy == check.copy,
                None => check.protects_data(),
            }
        });
    }
}
