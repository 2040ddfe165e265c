//! Values of `--role`.

use crate::cli::cluster::Member;
use clap::ValueEnum;
use std::fmt;

/// Which members are meant.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Role {
    /// The primary or the standby leader
    Leader,
    /// The primary
    Primary,
    /// The leader of a standby cluster
    StandbyLeader,
    /// Any member except the leader
    Replica,
    /// Same as replica
    Standby,
    /// Any member
    Any,
}

impl Role {
    /// Whether a member has this role.
    pub(crate) fn fits(self, member: &Member) -> bool {
        match self {
            Self::Any => true,
            Self::Leader => member.leads(),
            Self::Primary => member.role == "leader",
            Self::StandbyLeader => member.role == "standby_leader",
            Self::Replica | Self::Standby => !member.leads(),
        }
    }
}

impl fmt::Display for Role {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.to_possible_value()
            .map_or(Ok(()), |value| f.write_str(value.get_name()))
    }
}
