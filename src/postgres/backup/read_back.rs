//! Reads files back from the repository, and compares them with their checksums. `archive-get` does not do that, and recovery takes
//! a damaged segment for the end of the WAL.

use super::repository::{LONG, Repository, SHORT, Stanza};
use crate::files;
use crate::run::Program;
use crate::wal::timelines::history_line;
use matriarch_core::cluster::{Failure, Lsn, ReadBack, Timeline, WalFile, permanent};
use std::collections::BTreeSet;

impl Repository {
    /// Reads back the segments that `known` does not cover. After a new full backup, and while anything is known to be damaged, it
    /// reads all files. `step` receives the progress.
    pub async fn read_back(
        &self,
        stanza: &Stanza,
        known: &ReadBack,
        step: impl Fn(&str),
    ) -> Result<ReadBack, Failure> {
        let catalog = self.select(self.repo, BTreeSet::new()).list(stanza).await?;
        let full = catalog.backups.iter().rfind(|backup| backup.is_full());
        let mut found = ReadBack {
            runs: catalog.runs.clone(),
            full: full.map(|backup| backup.label.clone()),
            damaged: BTreeSet::new(),
        };
        let mut intact = known.runs.clone();
        if found.full != known.full || !known.damaged.is_empty() {
            step("verifying all backups and WAL in the repository");
            let (backups, is_wal_intact) = self.verify(stanza).await?;
            found.add_damage(backups);
            // Only its log names the segments.
            intact = if is_wal_intact { catalog.runs } else { Vec::new() };
        }
        let is_new = |timeline, at: Lsn| {
            !intact
                .iter()
                .any(|(of, run)| *of == timeline && run.contains(&at.0))
        };
        found.add_damage(
            self.damaged_segments(stanza, catalog.segment, is_new, step)
                .await?,
        );
        Ok(found)
    }

    /// Compares the archived history file of this timeline, which has no checksum, with the member's own.
    pub async fn require_same_history(&self, stanza: &Stanza, timeline: Timeline) -> Result<(), Failure> {
        let ancestors = |text: String| Vec::from_iter(text.lines().filter_map(history_line));
        let own = ancestors(self.local_history(timeline).await?);
        if own.is_empty()
            || !self.list(stanza).await?.histories.contains(&timeline)
            || ancestors(self.archived_history(stanza, timeline).await?) == own
        {
            return Ok(());
        }
        Err(permanent!(
            "the file {} in the archive differs from this member's. Hint: move it out of the repository, and run \
             `matriarch backup now`, which archives it again",
            WalFile::History(timeline).name(0)
        ))
    }

    /// Runs `pgbackrest verify`. Returns the labels of the damaged backups, and whether it has found all WAL of the stanza's current
    /// database cluster intact. A file that it could not read for a cause outside of the backup is an error, and no damage.
    async fn verify(&self, stanza: &Stanza) -> Result<(Vec<String>, bool), Failure> {
        let mut damaged = Vec::new();
        let mut is_wal_intact = false;
        let mut has_result = false;
        let mut unopened = Vec::new();
        let (outages, mut outage) = tokio::sync::mpsc::channel(1);
        let read = |line: &str| {
            if let Some((_, why)) = line.split_once("INFO: invalid result ") {
                let failure = self.failure("could not verify the repository", why);
                if !failure.is_permanent() {
                    let _ = outages.try_send(failure);
                }
            }
            let fields: Vec<_> = line
                .trim()
                .split(", ")
                .filter_map(|field| field.split_once(": "))
                .collect();
            match fields[..] {
                [("status", _)] => has_result = true,
                [("archiveId", id), (_, checked), (_, valid)] if id == stanza.archive => {
                    is_wal_intact = checked == valid
                }
                [
                    ("backup", label),
                    ("status", "invalid" | "manifest-missing"),
                    (_, "0"),
                    ..,
                ] => {
                    unopened.push(label.to_owned());
                }
                [("backup", label), ("status", status), ..]
                    if !["valid", "in-progress"].contains(&status) =>
                {
                    damaged.push(label.to_owned());
                }
                _ => {}
            }
        };
        let options = ["--output=text", "--verbose", "--log-level-console=info"];
        // It would wait for 15 s for each further file that it cannot read.
        let ran = tokio::select! {
            Some(failure) = outage.recv() => return Err(failure),
            ran = self.run(self.command("verify", LONG).args(options), read) => ran,
        };
        if let Ok(failure) = outage.try_recv() {
            return Err(failure);
        }
        // It does not say why it could not use a manifest.
        for label in BTreeSet::from_iter(unopened) {
            match self.tablespaces(&label).await {
                Err(why) if !why.is_permanent() => return Err(why),
                _ => damaged.push(label),
            }
        }
        if has_result {
            return Ok((damaged, is_wal_intact));
        }
        ran.and(Err(permanent!(
            "could not parse the output of `pgbackrest verify`"
        )))
    }

    /// The names of the damaged segments among those that `is_wanted` selects. `size` is that of a segment, bytes.
    ///
    /// # Errors
    /// An outage has kept one from being read.
    pub async fn damaged_segments(
        &self,
        stanza: &Stanza,
        size: u64,
        is_wanted: impl Fn(Timeline, Lsn) -> bool + Sync,
        step: impl Fn(&str),
    ) -> Result<Vec<String>, Failure> {
        let mut wanted = Vec::new();
        self.list_files(stanza, |file| {
            if let [name, checksum, ..] = Vec::from_iter(file.split(['-', '.']))[..]
                && file.get(name.len()..).is_some_and(|rest| rest.starts_with('-'))
                && matches!(WalFile::parse(name, size), Some(WalFile::Segment(timeline, at)) if is_wanted(timeline, at))
            {
                wanted.push((name.to_owned(), checksum.to_owned()));
            }
        })
        .await?;
        let scratch = self.scratch()?;
        let mut damaged = Vec::new();
        for (done, (name, checksum)) in wanted.iter().enumerate() {
            step(&format!("reading back WAL segments ({done} of {})", wanted.len()));
            let path = scratch.0.join(name);
            let is_intact = match self.get(name, &path).await {
                Ok(()) => {
                    let sum = self
                        .output(Program::new("env", SHORT).arg("sha1sum").arg(&path))
                        .await;
                    sum.map_err(Failure::transient)?.contains(checksum)
                }
                Err(why) if why.is_permanent() => false,
                Err(why) => return Err(why),
            };
            files::remove_file(&path)?;
            if !is_intact {
                tracing::warn!("WAL segment {name} is damaged in {}", self.identity());
                damaged.push(name.clone());
            }
        }
        Ok(damaged)
    }
}
