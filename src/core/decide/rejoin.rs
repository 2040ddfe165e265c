//! How a data directory that is behind or has diverged becomes a standby of the current primary.
//!
//! Two servers promoted from the same ancestor can choose the same timeline number, and pg_rewind then finds nothing to do
//! although the data differs. So the number alone proves nothing: WAL may continue only on a timeline of the agreed history and
//! not beyond the agreed fork. Everything else is rewound or cloned.
//!
//! `node::next::rewind` turns a rewind into a clone if the settings exclude it, and `node::finish` does so if it fails.

use crate::cluster::{Lsn, MemberName, State, Timeline, WalEnd};

/// What must happen before the data may follow the primary.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Rejoin {
    /// Nothing: its WAL is a prefix of the cluster's.
    Follow,
    /// pg_rewind: it holds records beyond the fork.
    Rewind(String),
    /// A new base backup: its WAL is not part of the cluster's history.
    Clone(String),
    /// Wait: its WAL is longer than the primary's on the same timeline, so it may be the better copy.
    Ahead(String),
    /// Wait: it depends on where the primary's WAL ends, and the newest report of that is too old.
    Unsure,
    /// Wait: the current primary has not reached its timeline yet.
    Wait,
}

/// What a node knows of its own WAL.
#[derive(Clone, Copy, Debug)]
pub struct OwnWal<'a> {
    /// This node.
    pub me: &'a MemberName,
    /// End of the WAL.
    pub end: WalEnd,
    /// Where its timeline forked, from its own history file.
    pub fork: Option<crate::cluster::Fork>,
    /// Last reported end of the primary's WAL, and whether that report is newer than `end`.
    pub primary: Option<(Lsn, bool)>,
    /// The newest timeline that this data directory reached as an agreed primary or as a standby of one.
    pub reached: Option<Timeline>,
}

/// Decides how a data directory rejoins.
pub fn rejoin(state: &State, past: &OwnWal<'_>) -> Rejoin {
    if !state.is_confirmed() {
        return Rejoin::Wait;
    }
    let local = past.end;
    if let Some(why) = foreign_reason(state, past) {
        return Rejoin::Clone(why);
    }
    match fork_of(state, local.timeline) {
        Fork::Current => ahead_or_follow(past),
        Fork::At { next, switch } if local.lsn > switch => Rejoin::Rewind(format!(
            "its WAL on timeline {} ends at {}, after timeline {next} forked off at {switch}",
            local.timeline, local.lsn
        )),
        Fork::At { .. } => Rejoin::Follow,
        Fork::Unknown if state.predates_restore(local.timeline) => {
            Rejoin::Rewind(format!("timeline {} was replaced by a restore", local.timeline))
        }
        Fork::Unknown => Rejoin::Clone(format!(
            "timeline {} is not in the history of this cluster",
            local.timeline
        )),
    }
}

/// No standby can be ahead of the primary on the same timeline, unless the primary runs on an older copy of this data.
fn ahead_or_follow(past: &OwnWal<'_>) -> Rejoin {
    match past.primary {
        Some((position, true)) if past.end.lsn > position => Rejoin::Ahead(format!(
            "its WAL ends at {}, ahead of the primary's position {position} on the same timeline",
            past.end.lsn
        )),
        Some((position, false)) if past.end.lsn > position => Rejoin::Unsure,
        _ => Rejoin::Follow,
    }
}

/// Why WAL on an agreed timeline number is still foreign: the timeline forked at another position, or this copy cannot have
/// reached it by following.
pub(super) fn foreign_reason(state: &State, past: &OwnWal<'_>) -> Option<String> {
    let timeline = past.end.timeline;
    let agreed = state
        .timelines
        .iter()
        .find(|promotion| promotion.timeline == timeline)?;
    if let Some(fork) = past.fork.filter(|fork| fork.timeline == timeline)
        && (fork.parent, fork.switch) != (agreed.parent, agreed.switch)
    {
        return Some(format!(
            "its timeline {timeline} forked off timeline {} at {}, but the cluster's forked off timeline {} at {}",
            fork.parent, fork.switch, agreed.parent, agreed.switch
        ));
    }
    let unseen = past.reached.is_some_and(|reached| reached < timeline) && agreed.member != *past.me;
    unseen.then(|| format!("it reached timeline {timeline} without replicating from this cluster's primary"))
}

enum Fork {
    Current,
    At { next: Timeline, switch: Lsn },
    Unknown,
}

/// Walks from the current timeline back to the first one.
fn fork_of(state: &State, timeline: Timeline) -> Fork {
    let Some(mut current) = state.timeline() else {
        return Fork::Unknown;
    };
    if current == timeline {
        return Fork::Current;
    }
    for promotion in state.timelines.iter().rev() {
        if promotion.timeline != current {
            continue;
        }
        if promotion.parent == timeline {
            return Fork::At {
                next: current,
                switch: promotion.switch,
            };
        }
        current = promotion.parent;
    }
    Fork::Unknown
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::{Epoch, MemberName, Origin, Primacy, Promotion};

    fn history() -> State {
        let promotion = |timeline, parent, switch| Promotion {
            timeline: Timeline(timeline),
            parent: Timeline(parent),
            switch: Lsn(switch),
            member: MemberName::from("a"),
            incarnation: None,
            epoch: Epoch(u64::from(timeline)),
            rule: String::new(),
            at_ms: 0,
        };
        let member = MemberName::from("a");
        let timeline = Some(Timeline(5));
        State {
            first: Some(Timeline(1)),
            primacy: Primacy::Held {
                member,
                epoch: Epoch(9),
                origin: Origin::Restart,
                timeline,
            },
            timelines: vec![promotion(3, 1, 100), promotion(5, 3, 200)],
            ..State::default()
        }
    }

    fn past(
        me: &MemberName,
        end: WalEnd,
        fork: Option<crate::cluster::Fork>,
        reached: Option<Timeline>,
    ) -> OwnWal<'_> {
        OwnWal {
            me,
            end,
            fork,
            reached,
            primary: None,
        }
    }

    fn decided(local: WalEnd, fork: Option<crate::cluster::Fork>, reached: Option<Timeline>) -> Rejoin {
        rejoin(&history(), &past(&MemberName::from("c"), local, fork, reached))
    }

    #[test]
    fn a_known_timeline_id_with_a_different_history_requires_a_clone() {
        let fork = |parent, switch| {
            Some(crate::cluster::Fork {
                timeline: Timeline(3),
                parent: Timeline(parent),
                switch: Lsn(switch),
            })
        };
        std::assert_matches!(decided(end(3, 150), fork(1, 90), None), Rejoin::Clone(_));
        assert_eq!(decided(end(3, 150), fork(1, 100), None), Rejoin::Follow);
        // A fork at the same position is still another timeline if this copy never followed there.
        std::assert_matches!(
            decided(end(3, 150), fork(1, 100), Some(Timeline(1))),
            Rejoin::Clone(_)
        );
        assert_eq!(
            decided(end(3, 150), fork(1, 100), Some(Timeline(3))),
            Rejoin::Follow
        );
    }

    #[test]
    fn a_standby_ahead_of_the_primary_on_the_same_timeline_is_detected() {
        let me = MemberName::from("c");
        let mut mine = past(&me, end(5, 900), None, None);
        for (position, expected) in [(900, Rejoin::Follow), (901, Rejoin::Follow)] {
            mine.primary = Some((Lsn(position), true));
            assert_eq!(rejoin(&history(), &mine), expected);
        }
        mine.primary = Some((Lsn(899), false));
        assert_eq!(
            rejoin(&history(), &mine),
            Rejoin::Unsure,
            "an older sample proves nothing"
        );
        mine.primary = Some((Lsn(899), true));
        std::assert_matches!(rejoin(&history(), &mine), Rejoin::Ahead(_));
    }

    fn end(timeline: u32, lsn: u64) -> WalEnd {
        WalEnd {
            timeline: Timeline(timeline),
            lsn: Lsn(lsn),
        }
    }

    #[test]
    fn a_prefix_follows() {
        for local in [end(1, 50), end(1, 100), end(3, 150), end(3, 200), end(5, 900)] {
            assert_eq!(decided(local, None, None), Rejoin::Follow, "{local:?}");
        }
    }

    #[test]
    fn wal_beyond_the_fork_point_requires_a_rewind() {
        for local in [end(1, 101), end(3, 201)] {
            assert!(
                matches!(decided(local, None, None), Rejoin::Rewind(_)),
                "{local:?}"
            );
        }
    }

    #[test]
    fn an_unknown_timeline_requires_a_clone() {
        for local in [end(2, 50), end(4, 150), end(6, 1)] {
            assert!(
                matches!(decided(local, None, None), Rejoin::Clone(_)),
                "{local:?}"
            );
        }
    }

    #[test]
    fn rejoin_waits_while_a_promotion_is_in_progress() {
        let member = MemberName::from("b");
        let timeline = Some(Timeline(6));
        let primacy = Primacy::Held {
            member,
            epoch: Epoch(10),
            origin: Origin::Promotion,
            timeline,
        };
        let state = State { primacy, ..history() };
        assert_eq!(
            rejoin(&state, &past(&MemberName::from("c"), end(5, 900), None, None)),
            Rejoin::Wait
        );
    }
}
