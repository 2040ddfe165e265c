//! The timeline history files in pg_wal: where timelines forked off, and which numbers are in use.

use super::{PostgresError, Wal, files};
use crate::cluster::{Fork, Lsn, Timeline};
use std::path::PathBuf;

impl Wal {
    /// Makes the next promotion use the timeline `target`: unused lower numbers get an empty history file.
    pub fn reserve_timelines(&self, current: Timeline, target: Timeline) -> Result<(), PostgresError> {
        for number in current.0.saturating_add(1)..target.0 {
            let path = self.history_path(Timeline(number));
            if !files::try_exists(&path)? {
                files::create(&path, "", self.postgres.owner())?;
            }
        }
        files::sync_dir(&self.dir())
    }

    /// Removes the reservations that no promotion used. A standby follows the timeline with the highest number when it
    /// starts, and refuses one whose empty history does not include its own timeline.
    pub(super) fn release_timelines(&self) -> Result<(), PostgresError> {
        // A running server may be using the reservations.
        if self.postgres.postmaster().running()?.is_some() {
            return Ok(());
        }
        let names = files::names(&self.dir())?.unwrap_or_default();
        let mut empty = Vec::new();
        // Names are sorted, so `empty` finally holds the files after the last history file with content.
        for name in names.iter().filter(|name| name.ends_with(".history")) {
            let path = self.dir().join(name);
            if files::read(&path)?.is_some_and(|text| text.is_empty()) {
                empty.push(path);
            } else {
                empty.clear();
            }
        }
        if empty.is_empty() {
            return Ok(());
        }
        empty.iter().try_for_each(|path| files::remove_file(path))?;
        files::sync_dir(&self.dir())
    }

    /// The parent of a timeline and the position where it forked off, from its history file; `None` if that is
    /// missing or unreadable.
    pub fn fork_of(&self, timeline: Timeline) -> Option<Fork> {
        self.ancestors(timeline)
            .ok()?
            .last()
            .map(|(parent, switch)| Fork {
                timeline,
                parent: *parent,
                switch: *switch,
            })
    }

    /// The ancestors of a timeline, oldest first, each with the position where the next one forked off.
    pub(super) fn ancestors(&self, timeline: Timeline) -> Result<Vec<(Timeline, Lsn)>, PostgresError> {
        let text = files::read(&self.history_path(timeline))?.unwrap_or_default();
        Ok(text.lines().filter_map(history_line).collect())
    }

    fn history_path(&self, timeline: Timeline) -> PathBuf {
        self.dir().join(format!("{:08X}.history", timeline.0))
    }
}

pub(super) fn history_line(line: &str) -> Option<(Timeline, Lsn)> {
    let mut words = line.split_whitespace();
    let parent = words.next()?.parse().ok()?;
    Some((Timeline(parent), words.next()?.parse().ok()?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lines() {
        assert_eq!(
            history_line("1\t0/3000060\tno recovery target specified"),
            Some((Timeline(1), Lsn(0x0300_0060)))
        );
        assert_eq!(history_line(""), None);
        assert_eq!(history_line("# comment"), None);
    }
}
