//! Finds a time or a restore point in the WAL, and the timeline that was in production at a time. It uses only the contents of the
//! archive: a copy of a repository does not keep the times of its files.

use crate::cluster::{Failure, Lsn, RecoveryTarget, Timeline, permanent};
use std::ops::ControlFlow;

/// The commit or abort of a transaction.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct End {
    /// The timeline on which it was written.
    pub timeline: Timeline,
    /// The position of its record.
    pub at: Lsn,
    /// Its time, microseconds since 1970.
    pub us: i64,
}

/// Finds the position just after the last transaction that ended up to a time.
///
/// PostgreSQL's own recovery to a time continues up to the end of the next transaction, and so replays what that does without regard to
/// its commit: `DROP DATABASE` has removed the files by then.
#[derive(Debug, Default)]
pub struct TimeSearch {
    until_us: i64,
    /// The position and the time of the last such transaction so far.
    pub last: Option<(Lsn, i64)>,
    /// The first record after it, once that was seen.
    pub position: Option<Lsn>,
    /// The first later transaction, which ends the search.
    pub next: Option<(Lsn, i64)>,
}

impl TimeSearch {
    /// Searches for this time.
    pub fn new(until_us: i64) -> Self {
        Self {
            until_us,
            ..Self::default()
        }
    }

    /// Processes the next record: its position, and its time if it ends a transaction. Breaks when the search is complete.
    pub fn feed(&mut self, at: Lsn, ended_us: Option<i64>) -> ControlFlow<()> {
        if self.last.is_some() && self.position.is_none() {
            self.position = Some(at);
        }
        match ended_us {
            Some(us) if us <= self.until_us => (self.last, self.position) = (Some((at, us)), None),
            Some(us) => {
                self.next = Some((at, us));
                return ControlFlow::Break(());
            }
            None => {}
        }
        ControlFlow::Continue(())
    }
}

/// The transactions on both sides of a time, in the history of one timeline.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Neighbors {
    /// That timeline.
    pub timeline: Timeline,
    /// The last one up to the time.
    pub before: Option<End>,
    /// The first one after it.
    pub after: Option<End>,
}

/// The timeline whose history the cluster had at a time, given its neighbors in every history.
///
/// Timelines go into production in ascending order. So of all transactions, the last one up to the time is on the highest timeline that
/// has one, and the next one on the lowest. If one history has both, nothing has changed between them.
///
/// # Errors
/// The two histories that have them: the cluster was restored between them, or both were written at that time.
pub fn in_production(all: &[Neighbors]) -> Result<Timeline, [Timeline; 2]> {
    let last = all
        .iter()
        .max_by_key(|it| (it.before, it.after.is_some(), it.timeline));
    let last = last.copied().unwrap_or_default();
    let next = all
        .iter()
        .filter_map(|it| Some((it.after?.timeline, it.before != last.before, it)));
    match next.min_by_key(|(timeline, differs, it)| (*timeline, *differs, std::cmp::Reverse(it.timeline))) {
        Some((_, true, next)) => Err([last.timeline, next.timeline]),
        _ => Ok(last.timeline),
    }
}

/// Says when the last transaction before a point has ended.
pub fn last_commit(us: Option<i64>) -> String {
    us.map_or("no earlier commit is archived".to_owned(), |us| {
        format!("last commit at {}", RecoveryTarget::Time(us))
    })
}

/// The refusal of a target that denotes several states. `remedy` says how to select one of the `choices`.
pub fn ambiguous(target: &RecoveryTarget, choices: &[String], remedy: &str) -> Failure {
    const MOST: usize = 10;
    let (earlier, shown) = choices.split_at(choices.len().saturating_sub(MOST));
    let more = (!earlier.is_empty()).then(|| format!("{} earlier ones; ", earlier.len()));
    permanent!(
        "{target} is ambiguous. The choices are: {}{}. Hint: {remedy}",
        more.unwrap_or_default(),
        shown.join("; ")
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each history is a list of commits, as `TIMELINE@TIME`. The time is also the position.
    fn chosen(histories: &[&str], us: i64) -> String {
        let neighbors = |history: &&str| {
            let ends = history.split(' ').map(|word| {
                let (timeline, time) = word.split_once('@').unwrap();
                End {
                    timeline: Timeline(timeline.parse().unwrap()),
                    at: Lsn(time.parse().unwrap()),
                    us: time.parse().unwrap(),
                }
            });
            let ends: Vec<End> = ends.collect();
            Neighbors {
                timeline: ends.last().unwrap().timeline,
                before: ends.iter().rfind(|end| end.us <= us).copied(),
                after: ends.iter().find(|end| end.us > us).copied(),
            }
        };
        match in_production(&Vec::from_iter(histories.iter().map(neighbors))) {
            Ok(timeline) => timeline.to_string(),
            Err([one, other]) => format!("{one} or {other}"),
        }
    }

    #[test]
    fn a_time_selects_the_history_that_was_in_production() {
        // A restore to the time 10, whose copy is prepared at 28, and its rollback.
        let histories = ["1@10 1@20 1@30 3@70 3@80", "1@10 2@28 2@40 2@50"];
        for (us, expected) in [
            (5, "3"),
            (15, "3"),
            (25, "3"),
            (29, "2 or 3"),
            (45, "2"),
            (60, "2 or 3"),
            (75, "3"),
            (90, "3"),
        ] {
            assert_eq!(chosen(&histories, us), expected, "at {us}");
        }
        // A failover that has lost the commit at 20.
        let histories = ["1@10 2@30", "1@10 1@20"];
        assert_eq!(
            [15, 25, 35].map(|us| chosen(&histories, us)),
            ["2", "1 or 2", "2"]
        );
    }
}
