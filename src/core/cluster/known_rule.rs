//! The rules that later decisions recognize in a command, the history or the leader's status.

/// A rule whose name has a meaning where it is stored or sent. Other releases read and write these names, so they never change.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum KnownRule {
    /// Nothing is to be done.
    Healthy,
    /// Promotes the candidate of a switchover, or restarts the primary instead.
    Switchover,
    /// Promotes a standby that has all WAL of the stopped primary.
    PromoteCaughtUp,
    /// Starts a primary that has stopped on request.
    RestartRequested,
    /// Begins the replacement of an impaired primary.
    Impaired,
    /// Puts a restored copy into production.
    Restore,
    /// An operator has abandoned the other members.
    Recovered,
    /// A node's own verdict: it has found no Raft group.
    NoGroup,
    /// A node's own verdict: it has found a Raft group that conflicts with its own.
    GroupConflict,
}

impl KnownRule {
    const ALL: [Self; 9] = [
        Self::Healthy,
        Self::Switchover,
        Self::PromoteCaughtUp,
        Self::RestartRequested,
        Self::Impaired,
        Self::Restore,
        Self::Recovered,
        Self::NoGroup,
        Self::GroupConflict,
    ];

    /// The name that is stored and sent.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Healthy => "primary-running",
            Self::Switchover => "switchover",
            Self::PromoteCaughtUp => "promote-caught-up",
            Self::RestartRequested => "restart-requested",
            Self::Impaired => "primary-impaired",
            Self::Restore => "restore",
            Self::Recovered => "recovered",
            Self::NoGroup => "no-group",
            Self::GroupConflict => "group-conflict",
        }
    }

    /// The rule with this name; `None` if the name is only for people.
    pub fn named(name: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|rule| rule.name() == name)
    }

    /// Whether it promotes a standby only if that has all WAL of the stopped primary.
    pub fn needs_all_wal(self) -> bool {
        matches!(self, Self::Switchover | Self::PromoteCaughtUp)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_names_that_earlier_releases_wrote_are_recognized() {
        let names = [
            "primary-running",
            "switchover",
            "promote-caught-up",
            "restart-requested",
            "primary-impaired",
            "restore",
            "recovered",
            "no-group",
            "group-conflict",
        ];
        assert_eq!(names.map(KnownRule::named), KnownRule::ALL.map(Some));
        assert_eq!(
            ["restore-test", "switchover-timeout", ""].map(KnownRule::named),
            [None; 3]
        );
    }
}
