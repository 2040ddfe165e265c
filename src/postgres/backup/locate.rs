//! Finds a recovery target in the archived WAL, for `procedure::restore::moment`.

use super::repository::{Repository, Stanza};
use matriarch_core::cluster::{Failure, Lsn, RecoveryTarget, Timeline, permanent};
use matriarch_core::procedure::backup::catalog::{BackupInfo, Catalog};
use matriarch_core::procedure::restore::moment::{
    End, Neighbors, TimeSearch, ambiguous, in_production, last_commit,
};
use matriarch_wal::{Event, Reader, Record};
use std::collections::BTreeMap;
use std::ops::{ControlFlow, Range};

/// Restore points by their timelines and positions, each with the time of the transaction before it.
type RestorePoints = BTreeMap<(Timeline, Lsn), Option<i64>>;

/// A target that was found in the archive.
pub struct Located {
    /// The backup from which it is recovered.
    pub backup: BackupInfo,
    /// A position, or the end of the timeline.
    pub target: RecoveryTarget,
}

impl Repository {
    /// Chooses the backup for a target on the catalog's timeline, and replaces a time or a restore point by its position.
    ///
    /// # Errors
    /// The archive does not lead to the target, or has several restore points of its name.
    pub async fn locate(
        &self,
        stanza: &Stanza,
        catalog: &Catalog,
        target: &RecoveryTarget,
    ) -> Result<Located, Failure> {
        let position = match target {
            RecoveryTarget::Time(us) => {
                let backup = catalog.choose(target)?;
                let found = self.position_at(stanza, catalog, backup, *us).await?;
                return Ok(Located {
                    backup: backup.clone(),
                    target: found,
                });
            }
            RecoveryTarget::Name(name) => {
                let found = self.restore_points(catalog, name, Lsn(0)).await?;
                RecoveryTarget::Lsn(only(target, &found, "use one of these LSNs as the target")?.1)
            }
            other => other.clone(),
        };
        Ok(Located {
            backup: catalog.choose(&position)?.clone(),
            target: position,
        })
    }

    async fn position_at(
        &self,
        stanza: &Stanza,
        catalog: &Catalog,
        backup: &BackupInfo,
        us: i64,
    ) -> Result<RecoveryTarget, Failure> {
        let target = RecoveryTarget::Time(us);
        let stretch = catalog.floor(backup.wal.start)..catalog.reach(backup.wal.start);
        let is_cut_short =
            catalog.has_gap_after(backup) || catalog.damaged.contains(&catalog.segment_name(stretch.end));
        let search = self.search_time(catalog, stretch, us).await?;
        if search.next.is_none() {
            if is_cut_short {
                return Err(catalog.unreachable(&target, backup));
            }
            // An abandoned timeline kept its last state until it was replaced.
            let histories = self.histories(stanza).await?;
            if !histories.iter().skip(1).any(|it| it.timeline == catalog.timeline) {
                return Err(permanent!(
                    "the archived WAL of timeline {} ends before {target} ({}). Hint: choose an earlier time, or `latest`",
                    catalog.timeline,
                    last_commit(search.last.map(|(_, us)| us))
                ));
            }
        }
        Ok(match (search.last, search.position) {
            (Some((at, _)), None) => RecoveryTarget::End(at),
            (_, position) => RecoveryTarget::Lsn(position.unwrap_or_default().max(backup.wal.end)),
        })
    }

    /// Every history of which the archive has WAL: that of the newest timeline, then the abandoned ones.
    pub async fn histories(&self, stanza: &Stanza) -> Result<Vec<Catalog>, Failure> {
        let mut catalog = self.list(stanza).await?;
        let newest = catalog.runs.iter().map(|(timeline, _)| *timeline).max();
        self.follow(stanza, &mut catalog, newest.unwrap_or(Timeline(1)))
            .await?;
        let mut all = vec![catalog.clone()];
        for timeline in catalog.abandoned() {
            // Without its history file it cannot be recovered, but its own WAL still shows when it was in production.
            if !self.read_history(stanza, &mut catalog, timeline).await? {
                tracing::debug!("the history of timeline {timeline} is not in the archive");
            }
            all.push(catalog.clone());
        }
        Ok(all)
    }

    /// The timelines among these [histories](Self::histories) that may have been in production at a time, each with a description of its
    /// state then.
    pub async fn timelines_at(
        &self,
        stanza: &Stanza,
        histories: &[Catalog],
        us: i64,
    ) -> Result<Vec<(Timeline, String)>, Failure> {
        let mut all = Vec::new();
        for catalog in histories {
            all.push(self.neighbors(catalog, us).await?);
        }
        let found = in_production(&all).map_or_else(Vec::from, |one| vec![one]);
        all.retain(|it| found.contains(&it.timeline));
        let choice = |it: &Neighbors| {
            let last = last_commit(it.before.map(|end| end.us));
            (it.timeline, format!("timeline {} ({last})", it.timeline))
        };
        let mut choices = Vec::from_iter(all.iter().rev().map(choice));
        // A timeline between the two transactions has gone into production if it has a history. Its WAL is lost.
        if let [
            Neighbors {
                timeline,
                before: Some(before),
                after: Some(after),
            },
        ] = all[..]
            && let Some(own) = histories.iter().find(|it| it.timeline == timeline)
        {
            let is_own = |other: &Timeline| own.ancestors.iter().any(|(ancestor, _)| ancestor == other);
            let between = own
                .histories
                .iter()
                .filter(|it| before.timeline < **it && **it < after.timeline);
            for lost in between.filter(|it| !is_own(it)) {
                if self.read_history(stanza, &mut own.clone(), *lost).await? {
                    choices.push((*lost, format!("timeline {lost}, whose WAL is not in the archive")));
                }
            }
        }
        Ok(choices)
    }

    /// The timeline among these [histories](Self::histories) that has a target; the newest one if none has it.
    ///
    /// # Errors
    /// Several have it with different data. `remedy` says how to select a timeline.
    pub(super) async fn timeline_of(
        &self,
        stanza: &Stanza,
        histories: &[Catalog],
        target: &RecoveryTarget,
        remedy: &str,
    ) -> Result<Timeline, Failure> {
        let Some((newest, abandoned)) = histories.split_first() else {
            return Ok(Timeline(1));
        };
        let choices = match target {
            RecoveryTarget::Time(us) => self.timelines_at(stanza, histories, *us).await?,
            _ if abandoned.is_empty() => Vec::new(),
            RecoveryTarget::Lsn(at) => {
                let has = |it: &&Catalog| it.reach(*at) > *at;
                // Of the histories that share the position, the newest one remains.
                let all = histories
                    .iter()
                    .rev()
                    .filter(has)
                    .map(|it| (it.timeline_at(*at), it.timeline));
                let all = BTreeMap::from_iter(all).into_values();
                all.map(|timeline| (timeline, format!("timeline {timeline}")))
                    .collect()
            }
            RecoveryTarget::Name(name) => {
                let mut all = BTreeMap::new();
                for catalog in histories {
                    let from = catalog.shared_with(newest);
                    for (point, us) in self.restore_points(catalog, name, from).await? {
                        let text = format!(
                            "LSN {} on timeline {} ({})",
                            point.1,
                            catalog.timeline,
                            last_commit(us)
                        );
                        all.entry(point).or_insert((catalog.timeline, text));
                    }
                }
                all.into_values().collect()
            }
            RecoveryTarget::Latest | RecoveryTarget::End(_) => Vec::new(),
        };
        match &choices[..] {
            [] => Ok(newest.timeline),
            [(timeline, _)] => Ok(*timeline),
            _ => Err(ambiguous(
                target,
                &Vec::from_iter(choices.into_iter().map(|(_, text)| text)),
                remedy,
            )),
        }
    }

    async fn neighbors(&self, catalog: &Catalog, us: i64) -> Result<Neighbors, Failure> {
        let end = |(at, us)| End {
            timeline: catalog.timeline_at(at),
            at,
            us,
        };
        let mut found = Neighbors {
            timeline: catalog.timeline,
            ..Neighbors::default()
        };
        for stretch in catalog.stretches().into_iter().rev() {
            let search = self.search_time(catalog, stretch, us).await?;
            found.after = search.next.map(end).or(found.after);
            found.before = search.last.map(end);
            if found.before.is_some() {
                break;
            }
        }
        Ok(found)
    }

    async fn search_time(
        &self,
        catalog: &Catalog,
        stretch: Range<Lsn>,
        us: i64,
    ) -> Result<TimeSearch, Failure> {
        let from = self.bisect(catalog, stretch, us).await?;
        let mut search = TimeSearch::new(us);
        let read = |record: &Record<'_>| {
            search.feed(Lsn(record.start), record.transaction_end().map(|end| end.at_us))
        };
        self.read_wal(catalog, from, read).await?;
        Ok(search)
    }

    /// The start of the last segment of a stretch whose first transaction has ended up to this time, or else of the first segment.
    /// One that cannot be read counts as later, so that it is an error only if it is needed.
    pub(super) async fn bisect(
        &self,
        catalog: &Catalog,
        stretch: Range<Lsn>,
        us: i64,
    ) -> Result<Lsn, Failure> {
        let size = catalog.segment;
        let scratch = self.scratch()?;
        let mut low = stretch.start.0 / size;
        let mut high = stretch.end.0 / size;
        while low + 1 < high {
            let middle = low.midpoint(high);
            let mut first = None;
            for number in middle..high {
                let find = |record: &Record<'_>| match record.transaction_end() {
                    Some(end) => {
                        first = Some((number, end.at_us));
                        ControlFlow::Break(())
                    }
                    None => ControlFlow::Continue(()),
                };
                let mut reader = Reader::after(number * size, size);
                let read = self.read_segment(catalog, &scratch.0, &mut reader, find).await;
                if !matches!(read, Ok(ControlFlow::Continue(()))) {
                    break;
                }
            }
            match first {
                Some((number, first_us)) if first_us <= us => low = number,
                _ => high = middle,
            }
        }
        Ok(Lsn(low * size))
    }

    /// The restore points of this name in the history of the catalog's timeline, from a position on.
    async fn restore_points(
        &self,
        catalog: &Catalog,
        name: &str,
        from: Lsn,
    ) -> Result<RestorePoints, Failure> {
        let mut found = RestorePoints::new();
        let mut last_us = None;
        for stretch in catalog
            .stretches()
            .into_iter()
            .filter(|stretch| stretch.end > from)
        {
            let read = |record: &Record<'_>| {
                let at = Lsn(record.start);
                match record.event() {
                    Some(Event::TransactionEnd(end)) => last_us = Some(end.at_us),
                    Some(Event::RestorePoint(point)) if point == name.as_bytes() => {
                        found.insert((catalog.timeline_at(at), at), last_us);
                    }
                    _ => {}
                }
                ControlFlow::Continue(())
            };
            self.read_wal(catalog, stretch.start.max(catalog.floor(from)), read)
                .await?;
        }
        Ok(found)
    }
}

/// The only restore point of the target's name.
fn only(target: &RecoveryTarget, found: &RestorePoints, remedy: &str) -> Result<(Timeline, Lsn), Failure> {
    let choice = |((_, at), us): (&(Timeline, Lsn), &Option<i64>)| format!("LSN {at} ({})", last_commit(*us));
    match found.first_key_value() {
        None => Err(permanent!(
            "{target} is not in the archived WAL of this timeline. Hint: check the name and the timeline"
        )),
        Some((point, _)) if found.len() == 1 => Ok(*point),
        Some(_) => Err(ambiguous(
            target,
            &Vec::from_iter(found.iter().map(choice)),
            remedy,
        )),
    }
}
