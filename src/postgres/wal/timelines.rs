//! The timeline history files in pg_wal: where timelines forked off, and which numbers are in use.

use crate::{Control, PostgresError, Wal, files};
use matriarch_core::cluster::{Fork, Lsn, Timeline};
use std::path::{Path, PathBuf};

/// An empty file in pg_wal whose name continues with the timeline that a promotion of this server was to begin.
const PROMOTION: &str = "matriarch_promotion.";

impl Wal {
    /// Makes the next promotion use the timeline `target`: unused lower numbers get an empty history file.
    pub fn reserve_timelines(&self, current: Timeline, target: Timeline) -> Result<(), PostgresError> {
        self.skip_timelines(&self.dir(), current, target)?;
        self.forget_promotion()?;
        let note = self.dir().join(format!("{PROMOTION}{target}"));
        files::create(&note, "", self.postgres.owner())?;
        files::sync_dir(&self.dir())
    }

    /// Gives the unused numbers between two timelines an empty history file in this WAL directory.
    pub(crate) fn skip_timelines(
        &self,
        dir: &Path,
        after: Timeline,
        before: Timeline,
    ) -> Result<(), PostgresError> {
        for number in after.0.saturating_add(1)..before.0 {
            let path = history_path(dir, Timeline(number));
            if !files::try_exists(&path)? {
                files::create(&path, "", self.postgres.owner())?;
            }
        }
        Ok(())
    }

    /// Where a timeline in this WAL directory began that a recovery to a target has created.
    ///
    /// PostgreSQL names the timeline that recovery was to follow as the parent, even if it stopped on an ancestor of that one. A standby
    /// would then follow that ancestor too far, so the entries from the target on are replaced by one.
    pub(crate) fn settle_history(
        &self,
        dir: &Path,
        timeline: Timeline,
    ) -> Result<Option<Fork>, PostgresError> {
        let path = history_path(dir, timeline);
        let text = files::read(&path)?.unwrap_or_default();
        let entries: Vec<_> = text
            .lines()
            .filter_map(|line| Some((history_line(line)?, line)))
            .collect();
        let Some(((_, switch), last)) = entries.last().copied() else {
            return Ok(None);
        };
        let earlier = entries.iter().take_while(|((_, end), _)| *end < switch);
        let mut lines: Vec<&str> = earlier.map(|(_, line)| *line).collect();
        let parent = entries
            .get(lines.len())
            .map(|((parent, _), _)| *parent)
            .unwrap_or_default();
        if lines.len() + 1 < entries.len() {
            let own = format!(
                "{parent}\t{}\n",
                last.split_once('\t').map_or("", |(_, rest)| rest)
            );
            lines.push(&own);
            files::replace(&path, lines.join("\n"), self.postgres.owner())?;
        }
        Ok(Some(Fork {
            timeline,
            parent,
            switch,
        }))
    }

    /// Keeps the WAL before a short timeline available to standbys; blocking.
    ///
    /// A WAL sender reads the last segment of a timeline from the file of the next one. If that timeline has ended in the same segment,
    /// a promotion with `archive_mode` on has renamed the file to `.partial`, and a standby that has missed both promotions could never
    /// stream. The file is therefore copied back, and marked as archived. A hard link would be recycled twice.
    pub fn restore_partial_segments(&self) -> Result<(), PostgresError> {
        let names = files::names(&self.dir())?.unwrap_or_default();
        for name in names.iter().filter_map(|name| name.strip_suffix(".partial")) {
            let path = self.dir().join(name);
            let owner = self.postgres.owner();
            let partial = files::with_suffix(&path, ".partial");
            // A checkpoint may remove the file at any time.
            let size = partial.metadata().map_or(0, |meta| meta.len());
            let Some((timeline, start)) = size
                .is_power_of_two()
                .then(|| super::end::segment_of(name, size))
                .flatten()
            else {
                continue;
            };
            let begins_here = self
                .ancestors(timeline)?
                .last()
                .is_some_and(|(_, fork)| fork.0 >= start);
            if !begins_here || files::try_exists(&path)? {
                continue;
            }
            let bytes = {
                let _as_owner = files::as_owner();
                std::fs::read(&partial).map_err(PostgresError::file("read the file", &partial))?
            };
            files::replace(&self.dir().join(format!("archive_status/{name}.done")), "", owner)?;
            files::sync_dir(&self.dir().join("archive_status"))?;
            let fresh = self.dir().join("matriarch_segment.tmp");
            files::remove_file(&fresh)?;
            files::create(&fresh, bytes, owner)?;
            files::rename(&fresh, &path)?;
        }
        Ok(())
    }

    /// The timeline of a promotion that was interrupted after PostgreSQL had created its files.
    ///
    /// PostgreSQL removes `standby.signal`, writes the history file and the end-of-recovery record, and records the timeline in the
    /// control file, in this order. It accepts no write and sends nothing of that timeline before the last step, and crash recovery
    /// ignores the timeline without it.
    pub(super) fn unreached_timeline(&self, control: &Control) -> Result<Option<Timeline>, PostgresError> {
        let names = files::names(&self.dir())?.unwrap_or_default();
        let target = names
            .iter()
            .find_map(|name| name.strip_prefix(PROMOTION)?.parse().ok());
        let target = target
            .map(Timeline)
            .filter(|target| control.timeline.max(control.recovery_timeline) < *target);
        let is_standby = files::try_exists(&self.postgres.data_dir().join("standby.signal"))?;
        Ok(if is_standby { None } else { target })
    }

    /// Removes the files of an [unreached timeline](Self::unreached_timeline), which a standby would otherwise try to follow.
    fn undo_promotion(&self, names: &[String]) -> Result<(), PostgresError> {
        if !names.iter().any(|name| name.starts_with(PROMOTION)) || !self.postgres.data().has_control_file() {
            return Ok(());
        }
        if let Some(timeline) = self.unreached_timeline(&self.postgres.data().control()?)? {
            tracing::warn!(
                "the promotion to timeline {timeline} was interrupted before it accepted writes; \
                 removing the files of that timeline"
            );
            for dir in [self.dir().join("archive_status"), self.dir()] {
                remove_with_prefix(&dir, &format!("{:08X}", timeline.0))?;
                files::sync_dir(&dir)?;
            }
        }
        self.forget_promotion()
    }

    fn forget_promotion(&self) -> Result<(), PostgresError> {
        remove_with_prefix(&self.dir(), PROMOTION)
    }

    /// Removes the reservations that no promotion used. A standby follows the timeline with the highest number when it
    /// starts, and refuses one whose empty history does not include its own timeline.
    pub(crate) fn release_timelines(&self) -> Result<(), PostgresError> {
        // A running server may be using the reservations.
        if self.postgres.postmaster().running()?.is_some() {
            return Ok(());
        }
        let names = files::names(&self.dir())?.unwrap_or_default();
        self.undo_promotion(&names)?;
        let mut empty = Vec::new();
        // Names are sorted, so `empty` finally holds the files after the last history file with content.
        for name in names.iter().filter(|name| name.ends_with(".history")) {
            let path = self.dir().join(name);
            match files::read(&path)? {
                Some(text) if text.is_empty() => empty.push(path),
                Some(_) => empty.clear(),
                None => {}
            }
        }
        if empty.is_empty() {
            return Ok(());
        }
        empty.iter().try_for_each(|path| files::remove_file(path))?;
        files::sync_dir(&self.dir())
    }

    /// Removes the history files of later timelines that do not contain the end of the stopped server's WAL. A standby fetches them
    /// even from a primary that it cannot follow; with them it would refuse to start, or skip the rest of its own WAL.
    pub async fn remove_foreign_histories(&self) -> Result<(), PostgresError> {
        let names = files::names(&self.dir())?.unwrap_or_default();
        let number = |name: &String| {
            u32::from_str_radix(name.strip_suffix(".history")?, 16)
                .ok()
                .map(Timeline)
        };
        let timelines: Vec<Timeline> = names.iter().filter_map(number).collect();
        let has_no_segment = |newest: &&Timeline| {
            !names
                .iter()
                .any(|name| name.len() == 24 && name.starts_with(&format!("{:08X}", newest.0)))
        };
        let Some(newest) = timelines.last().filter(has_no_segment) else {
            return Ok(());
        };
        let ancestors = self.ancestors(*newest)?;
        let end = self.end(None).await?;
        let Some(end) = end.filter(|end| {
            !ancestors
                .iter()
                .any(|(timeline, switch)| *timeline == end.timeline && *switch >= end.lsn)
        }) else {
            return Ok(());
        };
        for timeline in timelines.into_iter().filter(|timeline| *timeline > end.timeline) {
            files::remove_file(&history_path(&self.dir(), timeline))?;
        }
        files::sync_dir(&self.dir())
    }

    /// The timeline after `known` that a standby has entered by restoring WAL. PostgreSQL shows it only after the next restartpoint.
    pub fn restored_timeline(
        &self,
        known: Timeline,
        replayed: Lsn,
    ) -> Result<Option<Timeline>, PostgresError> {
        let names = files::names(&self.dir())?.unwrap_or_default();
        let segments = names.iter().filter(|name| name.len() == 24);
        let newest = segments
            .filter_map(|name| u32::from_str_radix(name.get(..8)?, 16).ok())
            .max()
            .map(Timeline);
        let Some(newest) = newest.filter(|newest| *newest > known) else {
            return Ok(None);
        };
        let ancestors = self.ancestors(newest)?;
        let is_entered = ancestors.iter().any(|(timeline, _)| *timeline == known)
            && ancestors.iter().all(|(_, switch)| *switch < replayed);
        Ok(is_entered.then_some(newest))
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
    pub(crate) fn ancestors(&self, timeline: Timeline) -> Result<Vec<(Timeline, Lsn)>, PostgresError> {
        let text = files::read(&history_path(&self.dir(), timeline))?.unwrap_or_default();
        Ok(text.lines().filter_map(history_line).collect())
    }
}

pub(crate) fn history_path(dir: &Path, timeline: Timeline) -> PathBuf {
    dir.join(format!("{:08X}.history", timeline.0))
}

fn remove_with_prefix(dir: &Path, prefix: &str) -> Result<(), PostgresError> {
    let names = files::names(dir)?.unwrap_or_default();
    let mut matching = names.iter().filter(|name| name.starts_with(prefix));
    matching.try_for_each(|name| files::remove_file(&dir.join(name)))
}

pub(crate) fn history_line(line: &str) -> Option<(Timeline, Lsn)> {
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
