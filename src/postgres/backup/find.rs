//! Reads the archived WAL with pg_waldump, for `procedure::restore::find`.

use super::repository::{Repository, SHORT, Stanza};
use crate::wal::end::waldump;
use crate::{PostgresError, Session, files};
use matriarch_core::cluster::{Failure, Lsn, RecoveryTarget, transient};
use matriarch_core::procedure::backup::catalog::{BackupInfo, Catalog};
use matriarch_core::procedure::restore::find::{RelationFile, Search, TimeSearch, record};
use std::collections::BTreeMap;
use std::path::Path;

/// The most bytes of WAL that are fetched at a time.
const BATCH: u64 = 128 << 20;
/// How much earlier the search begins, seconds: transactions begin before their commits, and names are logged once in a checkpoint cycle.
const MARGIN_S: u64 = 1_800;
/// The OID, the file number and the name of each relation; the name is empty unless it is a table.
const RELATIONS: &str = "SELECT c.oid, pg_catalog.pg_relation_filenode(c.oid), CASE WHEN relkind IN ('r', 'm') \
    THEN pg_catalog.format('%I.%I in database %I', nspname, relname, pg_catalog.current_database()) ELSE '' END \
    FROM pg_catalog.pg_class c JOIN pg_catalog.pg_namespace n ON n.oid = relnamespace WHERE relkind IN ('r', 'm', 'i', 't', 'S')";

const UNREADABLE: &str = "could not read WAL from the archive";

/// A part of the WAL.
enum Read<'a> {
    /// A whole segment, before its records.
    Segment(&'a [u8]),
    /// A record, as pg_waldump prints it.
    Line(&'a str),
}

impl Session {
    /// The names of the databases and their relations. A database that cannot be read is left out.
    pub async fn relation_names(&self) -> Result<BTreeMap<RelationFile, String>, PostgresError> {
        let mut names = BTreeMap::new();
        for (oid, database) in self.contents().databases().await? {
            for row in self
                .run_sql(Some(&database), "list the relations", RELATIONS, SHORT)
                .await
                .unwrap_or_default()
            {
                let Some((name, numbers)) = row.split_last() else {
                    continue;
                };
                names.extend(
                    numbers
                        .iter()
                        .filter_map(|number| Some(((oid, number.parse().ok()?), name.clone()))),
                );
            }
            names.insert((oid, 0), database);
        }
        Ok(names)
    }
}

impl Repository {
    /// Feeds the search with the WAL of the catalog's timeline, from this time on or from the beginning of the recoverable window.
    pub async fn search(
        &self,
        stanza: &Stanza,
        catalog: &Catalog,
        since_s: u64,
        search: &mut Search,
    ) -> Result<(), Failure> {
        let oldest = catalog
            .window()
            .ok_or_else(|| transient!("the repository has no usable backup. Hint: see `matriarch status`"))?;
        if let Some(missing) = catalog.gap(catalog.end()) {
            return Err(transient!(
                "WAL segment {missing} is missing from the archive. Hint: see `matriarch status`"
            ));
        }
        let from = self
            .archived_since(stanza, catalog, oldest, since_s.saturating_sub(MARGIN_S))
            .await?;
        let major = self.postgres.version().major;
        let read = |part: Read<'_>| {
            match part {
                Read::Segment(bytes) => search.read_names(bytes, major),
                Read::Line(line) => search.feed(line),
            }
            true
        };
        self.read_wal(catalog, from, read).await
    }

    /// Reads all archived WAL since the newest usable backup: a file that the repository lists may still be damaged.
    pub async fn require_readable(&self, catalog: &Catalog) -> Result<(), Failure> {
        let backup = catalog.choose(&RecoveryTarget::Latest)?;
        let read = self
            .read_wal(catalog, catalog.floor(backup.wal.start), |_| true)
            .await;
        read.map_err(|why| {
            transient!(
                "the current data could not be recovered afterwards: {why}. Hint: run `matriarch backup now`"
            )
        })
    }

    /// Replaces a time by the position of the same state; see [`TimeSearch`]. Other targets, and a time after the end of the WAL, are
    /// returned as they are. A time behind a gap is an error.
    pub async fn locate(
        &self,
        stanza: &Stanza,
        catalog: &Catalog,
        backup: &BackupInfo,
        target: &RecoveryTarget,
    ) -> Result<RecoveryTarget, Failure> {
        let RecoveryTarget::Time(us) = *target else {
            return Ok(target.clone());
        };
        let first = catalog.floor(backup.wal.start);
        // Only a guess, because the repository has a clock of its own. The search goes back until it has seen an earlier commit.
        let guess = self
            .archived_since(stanza, catalog, backup, (us / 1_000_000).cast_unsigned())
            .await?;
        let mut back = 0;
        loop {
            let from = Lsn(guess.0.saturating_sub(back)).max(first);
            let mut search = TimeSearch::new(us);
            let read = |part: Read<'_>| {
                if let Read::Line(line) = part {
                    search.feed(line);
                }
                !search.is_complete
            };
            self.read_wal(catalog, from, read).await?;
            match search.position {
                None if from > first => back = 2 * back + catalog.segment,
                _ if !search.is_complete && catalog.has_gap_after(backup) => {
                    return Err(catalog.unreachable(target, backup));
                }
                _ if !search.is_complete => return Ok(target.clone()),
                position => {
                    return Ok(RecoveryTarget::Lsn(
                        position.unwrap_or_default().max(backup.wal.end),
                    ));
                }
            }
        }
    }

    /// The start of the first segment after a backup that was archived at this time or later, in seconds since 1970.
    async fn archived_since(
        &self,
        stanza: &Stanza,
        catalog: &Catalog,
        backup: &BackupInfo,
        since_s: u64,
    ) -> Result<Lsn, Failure> {
        let size = catalog.segment;
        let mut low = backup.wal.start.0 / size;
        let mut high = catalog.reach(backup.wal.start).0 / size;
        while low < high {
            let middle = low.midpoint(high);
            match self
                .archived_at(stanza, &catalog.segment_name(Lsn(middle * size)))
                .await?
            {
                Some(at_s) if at_s < since_s => low = middle + 1,
                _ => high = middle,
            }
        }
        Ok(Lsn(low * size))
    }

    /// Passes the WAL from the start of this segment up to the first missing one to `each`, for as long as that returns `true`.
    async fn read_wal(
        &self,
        catalog: &Catalog,
        start: Lsn,
        mut each: impl FnMut(Read<'_>) -> bool + Send,
    ) -> Result<(), Failure> {
        let size = catalog.segment;
        let end = catalog.reach(start);
        let scratch = files::Temporary(
            self.config
                .dir
                .join(format!("wal-{}", matriarch_base::clock::boot_ns())),
        );
        files::make_private_dir(&scratch.0, self.postgres.owner())?;
        // The last record that was read. Each batch begins with it, because the next one may continue in a later segment.
        let mut last = None;
        let mut fetched = start.0;
        let mut continues = true;
        while continues && fetched < end.0 {
            let from = last.unwrap_or(start);
            let until = (fetched + (fetched - start.0).min(BATCH).max(size)).min(end.0);
            while fetched < until {
                each(Read::Segment(
                    &self.fetch(catalog, Lsn(fetched), &scratch.0).await?,
                ));
                fetched += size;
            }
            let read = |line: &str| {
                if let Some((.., at, _)) = record(line).filter(|(.., at, _)| Some(*at) > last) {
                    last = Some(at);
                    continues = each(Read::Line(line));
                }
            };
            let program = waldump(&scratch.0, catalog.timeline, from.0..until, size, false).env("TZ", "UTC");
            let program = if self.is_background {
                program.in_background()
            } else {
                program
            };
            let outcome = self.postgres.binaries().watch(program, read, |_| ()).await?;
            // It fails at a record that continues after the batch.
            let is_at_end = ["could not find file", "could not find a valid record"]
                .iter()
                .any(|text| outcome.last_lines.contains(text));
            if continues && !outcome.success && !is_at_end && last.is_none_or(|last| last.0 + size < until) {
                return Err(transient!(
                    "{UNREADABLE} after {}: {}",
                    last.unwrap_or(from),
                    outcome.last_lines
                ));
            }
            for at in (catalog.floor(from).0..catalog.floor(last.unwrap_or(from)).0)
                .step_by(usize::try_from(size).unwrap_or(usize::MAX))
            {
                files::remove_file(&scratch.0.join(local_name(catalog, Lsn(at))))?;
            }
        }
        Ok(())
    }

    /// Fetches the segment at this position, and returns its contents.
    async fn fetch(&self, catalog: &Catalog, at: Lsn, dir: &Path) -> Result<Vec<u8>, Failure> {
        let path = dir.join(local_name(catalog, at));
        self.run(
            self.command("archive-get", SHORT)
                .arg(format!("--pg1-path={}", self.identity_dir().display()))
                .arg(catalog.segment_name(at))
                .arg(&path),
            |_| (),
        )
        .await
        .map_err(|why| transient!("{UNREADABLE}: {why}"))?;
        let read = move || {
            let _as_owner = files::as_owner();
            std::fs::read(&path).map_err(PostgresError::file("read the file", &path))
        };
        let bytes = files::run_blocking(read).await?;
        if bytes.len() as u64 == catalog.segment {
            Ok(bytes)
        } else {
            Err(transient!(
                "{UNREADABLE}: segment {} is truncated",
                catalog.segment_name(at)
            ))
        }
    }
}

/// pg_waldump reads one timeline, so the segments of its ancestors get its name.
fn local_name(catalog: &Catalog, at: Lsn) -> String {
    matriarch_core::cluster::WalFile::Segment(catalog.timeline, at).name(catalog.segment)
}
