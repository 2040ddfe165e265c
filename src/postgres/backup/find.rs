//! Reads the archived WAL, one segment at a time.

use super::repository::{Repository, SHORT};
use crate::wal::end::segment_name;
use crate::wal::segments::{Ended, Segments};
use crate::{PostgresError, Session, files};
use matriarch_core::cluster::{Failure, Lsn, RecoveryTarget, transient};
use matriarch_core::procedure::backup::catalog::Catalog;
use matriarch_core::procedure::restore::find::Search;
use matriarch_wal::{Reader, Record, RelationFile};
use std::collections::BTreeMap;
use std::ops::ControlFlow;
use std::path::Path;

/// How much earlier the search begins, microseconds: transactions begin before their commits, and names are logged once in a checkpoint
/// cycle.
const MARGIN_US: i64 = 1_800_000_000;
/// The OID, the file number and the name of each relation; the name is empty unless it is a table.
const RELATIONS: &str = "SELECT c.oid, pg_catalog.pg_relation_filenode(c.oid), CASE WHEN relkind IN ('r', 'm', 'p') \
    THEN pg_catalog.format('%I.%I in database %I', nspname, relname, pg_catalog.current_database()) ELSE '' END \
    FROM pg_catalog.pg_class c JOIN pg_catalog.pg_namespace n ON n.oid = relnamespace WHERE relkind IN ('r', 'm', 'p', 'i', 't', 'S')";

const UNREADABLE: &str = "could not read WAL from the archive";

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
    pub async fn search(&self, catalog: &Catalog, since_us: i64, search: &mut Search) -> Result<(), Failure> {
        let oldest = catalog
            .window()
            .ok_or_else(|| transient!("the repository has no usable backup. Hint: see `matriarch status`"))?;
        if let Some(missing) = catalog.gap(catalog.end()) {
            return Err(transient!(
                "{}. Hint: see `matriarch status`",
                catalog.lacks(&missing)
            ));
        }
        let window = catalog.floor(oldest.wal.start)..catalog.reach(oldest.wal.start);
        let from = self
            .bisect(catalog, window, since_us.saturating_sub(MARGIN_US))
            .await?;
        let read = |record: &Record<'_>| {
            search.feed(record);
            ControlFlow::Continue(())
        };
        self.read_wal(catalog, from, read).await
    }

    /// Reads all archived WAL since the newest usable backup: a file that the repository lists may still be damaged.
    pub async fn require_readable(&self, catalog: &Catalog) -> Result<(), Failure> {
        let backup = catalog.choose(&RecoveryTarget::Latest)?;
        let read = self
            .read_wal(catalog, catalog.floor(backup.wal.start), |_| {
                ControlFlow::Continue(())
            })
            .await;
        read.map_err(|why| {
            transient!(
                "the current data could not be recovered afterwards: {why}. Hint: run `matriarch backup now`"
            )
        })
    }

    /// A directory for fetched segments, which is removed with the result.
    pub(super) fn scratch(&self) -> Result<files::Temporary, PostgresError> {
        let name = format!("wal-{}", matriarch_base::clock::boot_ns());
        let scratch = files::Temporary(self.config.dir.join(name));
        files::make_private_dir(&scratch.0, self.postgres.owner()).map(|()| scratch)
    }

    /// Passes the records from the start of this segment up to the first missing one to `each`, until that breaks.
    pub(super) async fn read_wal(
        &self,
        catalog: &Catalog,
        start: Lsn,
        mut each: impl FnMut(&Record<'_>) -> ControlFlow<()> + Send,
    ) -> Result<(), Failure> {
        let end = catalog.reach(start);
        let scratch = self.scratch()?;
        let mut reader = Reader::after(start.0, catalog.segment);
        while reader.position() < end.0 {
            let read = self.read_segment(catalog, &scratch.0, &mut reader, &mut each);
            if read.await?.is_break() {
                break;
            }
        }
        Ok(())
    }

    /// Fetches the reader's next segment into a directory, and passes the records that end in it to `each`.
    pub(super) async fn read_segment(
        &self,
        catalog: &Catalog,
        dir: &Path,
        reader: &mut Reader,
        each: impl FnMut(&Record<'_>) -> ControlFlow<()> + Send,
    ) -> Result<ControlFlow<()>, Failure> {
        let start = reader.position();
        let name = catalog.segment_name(Lsn(start));
        let timeline = catalog.timeline;
        // The segments of its ancestors get the name of the catalog's timeline.
        let path = dir.join(segment_name(timeline, start, catalog.segment));
        let fetched = self.get(&name, &path).await;
        fetched.map_err(|why| transient!("{UNREADABLE}: {why}"))?;
        let ended = Segments { dir, timeline }.read_whole(reader, each).await?;
        files::remove_file(&path)?;
        match ended {
            Ended::AtLimit => Ok(ControlFlow::Continue(())),
            Ended::ByRequest => Ok(ControlFlow::Break(())),
            Ended::At(fault) => Err(transient!(
                "{UNREADABLE} after {}, in segment {name}: {fault}",
                Lsn(reader.end().unwrap_or(start))
            )),
        }
    }

    /// Copies a file of the archive.
    pub(super) async fn get(&self, name: &str, to: &Path) -> Result<(), Failure> {
        let identity = format!("--pg1-path={}", self.identity_dir().display());
        self.run(
            self.command("archive-get", SHORT).args([&identity, name]).arg(to),
            |_| (),
        )
        .await
    }
}
