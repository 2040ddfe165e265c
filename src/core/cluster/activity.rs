//! The table of what may run at the same time. A failover, automatic or manual, outranks everything and is never checked against it.

use super::{RestorePhase, UpgradePhase, Work};

/// What occupies the cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Activity {
    /// An operator's switchover, scheduled or in progress.
    Switchover,
    /// A rolling restart.
    RollingRestart,
    /// A demotion or promotion of the cluster.
    SiteSwitch,
    /// An upgrade outside its cutover.
    Upgrade,
    /// A restore of the whole cluster outside its cutover.
    Restore,
    /// An upgrade or a restore, from the request for its cutover until the other data is served.
    Cutover,
    /// The request for a pause.
    Pause,
    /// The restart of one member outside a rolling restart.
    Restart,
    /// A backup, a restore test or a side copy. None of them stops a member, and each survives a change of the primary.
    Backup,
}

impl Activity {
    /// The activity of a procedure in its current phase.
    pub fn of(work: &Work) -> Self {
        match work {
            Work::RollingRestart(_) => Self::RollingRestart,
            Work::SiteSwitch(_) => Self::SiteSwitch,
            Work::Restore(restore) if restore.plan.mode.replaces_data() => match restore.phase {
                RestorePhase::Seal | RestorePhase::Cutover(_) | RestorePhase::Exchange => Self::Cutover,
                _ => Self::Restore,
            },
            Work::Backup(_) | Work::Restore(_) => Self::Backup,
            Work::Upgrade(upgrade) => match upgrade.phase {
                UpgradePhase::Cutover(_) | UpgradePhase::Exchange => Self::Cutover,
                _ => Self::Upgrade,
            },
        }
    }

    /// Whether the two may run at the same time. Pairs that are not listed exclude each other.
    pub fn may_overlap(self, other: Self) -> bool {
        const ALLOWED: [(Activity, Activity); 13] = [
            // Patroni's rules apply: a new request replaces a scheduled one.
            (Activity::Switchover, Activity::Switchover),
            // An upgrade may last for days. Its target instances are rebuilt when the primary moves.
            (Activity::Upgrade, Activity::Switchover),
            (Activity::Upgrade, Activity::RollingRestart),
            // A cutover stops every server, and a pause would leave them stopped.
            (Activity::Pause, Activity::Switchover),
            (Activity::Pause, Activity::RollingRestart),
            (Activity::Pause, Activity::SiteSwitch),
            (Activity::Pause, Activity::Upgrade),
            // A rolling restart and a cutover rely on the members that they do not stop themselves.
            (Activity::Restart, Activity::Switchover),
            (Activity::Restart, Activity::SiteSwitch),
            (Activity::Restart, Activity::Upgrade),
            // A rollback may remain possible for days. A copy is made again after a change of the primary.
            (Activity::Restore, Activity::Switchover),
            (Activity::Restore, Activity::Pause),
            (Activity::Restore, Activity::Restart),
        ];
        [self, other].contains(&Self::Backup)
            || ALLOWED.contains(&(self, other))
            || ALLOWED.contains(&(other, self))
    }
}
