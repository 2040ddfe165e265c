//! Data directories that share their tables by hard links, for an upgrade in place.
//!
//! ```text
//!   primary   DATA --link_from--> DATA.upgrading --pg_upgrade --link--> DATA.second
//!                                                                           | Difference: catalogs, and which table has which name now
//!   standby   DATA -------------------------------------- Assembly ---> DATA.second
//! ```
//!
//! pg_upgrade starts the old server and renames its control file, so it is given a twin with catalogs of its own: the data itself stays
//! as it was, whenever that is interrupted. A standby that has written out the primary's last checkpoint has the same tables, and needs
//! only the rest; PostgreSQL's manual describes the same with `rsync --hard-links`. Files are touched as their owner, and that blocks.

use super::{Contents, SHORT, UpgradeData};
use crate::SideDir;
use crate::datadir::external_dirs::{SPACES, WAL, external_dirs};
use crate::sql::session::parse_lsn;
use crate::wal::end::segment_of;
use crate::{Postgres, PostgresError, files};
use matriarch_core::cluster::{Lsn, Timeline};
use serde::{Deserialize, Serialize};
use std::collections::{HashMap, HashSet, VecDeque};
use std::fs::{self, DirBuilder, File, Metadata, OpenOptions};
use std::io::{self, Read, Seek, SeekFrom, Write};
use std::os::unix::fs::{DirBuilderExt, MetadataExt, OpenOptionsExt};
use std::path::{Component, Path, PathBuf};

/// Size of a piece of a difference, bytes: small enough not to delay a heartbeat on the same connection.
const PIECE: usize = 128 << 10;
const CONTROL: &str = "global/pg_control";
/// Its name until everything else is on disk.
const CONTROL_LATER: &str = "global/pg_control.new";

impl Contents {
    /// The oldest position from which a logical replication slot decodes; `None` if there is no such slot.
    pub async fn oldest_decoded(&self) -> Result<Option<Lsn>, PostgresError> {
        let what = "list the replication slots";
        let sql = "SELECT restart_lsn FROM pg_replication_slots WHERE slot_type = 'logical' AND restart_lsn IS NOT NULL ORDER BY 1 LIMIT 1";
        self.session
            .run_sql(None, what, sql, SHORT)
            .await?
            .concat()
            .first()
            .map(|lsn| parse_lsn(what, lsn))
            .transpose()
    }

    /// The first file of each table and index that pg_upgrade takes over without reading it, relative to the data directory.
    pub async fn table_files(&self) -> Result<HashSet<PathBuf>, PostgresError> {
        const SQL: &str = "SELECT pg_relation_filepath(oid) FROM pg_class WHERE relkind IN ('r', 'i', 't', 'm') AND relpersistence <> 't' \
             AND (oid >= 16384 OR oid IN ('pg_largeobject'::regclass, 'pg_largeobject_loid_pn_index'::regclass))";
        let mut all = HashSet::new();
        for (_, name) in self.databases().await? {
            all.extend(
                self.column(&name, "list the relation files", SQL)
                    .await?
                    .into_iter()
                    .map(PathBuf::from),
            );
        }
        Ok(all)
    }
}

impl UpgradeData {
    /// Makes this data directory, which is `place`, a twin of a server that was shut down: `tables` are linked, the rest is copied. With
    /// `decoded` it also gets the replication slots and the WAL from there on, from which pg_upgrade sees whether their consumers lack
    /// anything.
    pub fn link_from(
        &self,
        place: &SideDir,
        first: &Postgres,
        tables: &HashSet<PathBuf>,
        decoded: Option<Lsn>,
    ) -> Result<(), PostgresError> {
        let control = first.data().control()?;
        let from = first.data_dir();
        let to = self.postgres.data_dir();
        if control.state != "shut down" {
            return Err(PostgresError::Misconfigured(
                "the primary was not shut down cleanly".to_owned(),
            ));
        }
        // The record of the checkpoint may reach into the next segment.
        let segments = decoded.unwrap_or(control.checkpoint).0 / control.segment
            ..=control.checkpoint.0 / control.segment + 1;
        let is_needed = |path: &Path, meta: &Metadata| {
            let path = path.to_string_lossy();
            match path.split_once('/') {
                None if meta.is_dir() => {
                    path == "base" || path == "global" || (path.starts_with("pg_") && path != "pg_log")
                }
                None => path == "PG_VERSION",
                Some(("pg_wal", name)) => {
                    meta.is_dir()
                        || name.ends_with(".history")
                        || segment_of(name, control.segment)
                            .is_some_and(|(_, at)| segments.contains(&(at / control.segment)))
                }
                Some((dir, _)) => dir != "pg_replslot" || decoded.is_some(),
            }
        };
        place.create(self.postgres.owner())?;
        as_owner("create hard links to the data", to, || {
            for (path, meta) in walk(first, &is_needed)? {
                let old = from.join(&path);
                let new = to.join(&path);
                match relation(&path) {
                    _ if meta.is_dir() => make_dir(&new)?,
                    Some((table, _)) if tables.contains(&table) => fs::hard_link(old, new)?,
                    _ => drop(fs::copy(old, new)?),
                }
            }
            Ok(())
        })
    }

    /// What this upgraded data directory does not share with the main instance's.
    pub fn difference_to(&self, first: &Postgres) -> Result<Difference, PostgresError> {
        let control = first.data().control()?;
        let dir = self.postgres.data_dir();
        let mut manifest = Manifest {
            checkpoint: (control.timeline, control.checkpoint),
            ..Manifest::default()
        };
        as_owner("compare it with the old data", dir, || {
            let old = walk(first, &holds_tables)?;
            let old: HashMap<u64, PathBuf> = old.into_iter().map(|(path, meta)| (meta.ino(), path)).collect();
            let is_data = |path: &Path, _: &Metadata| {
                let is_part = path == Path::new(WAL) || path.starts_with(SPACES);
                // A standby gets its copies of slots in the usual way.
                (is_part || !dir.join(path).is_symlink())
                    && !path.starts_with("log")
                    && path.parent() != Some(Path::new("pg_replslot"))
            };
            for (path, meta) in walk(&self.postgres, &is_data)? {
                match old.get(&meta.ino()).and_then(|old| relation(old)) {
                    _ if meta.is_dir() => manifest.dirs.push(path),
                    Some((table, "")) => drop(manifest.tables.insert(table, path)),
                    Some(_) => {}
                    None => manifest.files.push_back((path, meta.len())),
                }
            }
            let mut head = serde_json::to_vec(&manifest)?;
            head.push(b'\n');
            Ok(Difference {
                dir: dir.to_owned(),
                head,
                files: manifest.files,
            })
        })
    }
}

/// The list at the beginning of a difference. Paths are relative to a data directory.
#[derive(Default, Serialize, Deserialize)]
struct Manifest {
    /// The last checkpoint of the old version.
    checkpoint: (Timeline, Lsn),
    /// Directories, each after its parent.
    dirs: Vec<PathBuf>,
    /// The first file of each shared table, and its name in the new version.
    tables: HashMap<PathBuf, PathBuf>,
    /// The other files with their sizes in bytes, in the order in which they follow.
    files: VecDeque<(PathBuf, u64)>,
}

/// What an upgrade has changed, as one run of bytes: a line of JSON, then the files that it lists.
pub struct Difference {
    dir: PathBuf,
    head: Vec<u8>,
    files: VecDeque<(PathBuf, u64)>,
}

impl Difference {
    /// The piece that begins at this byte; empty at the end.
    pub fn read(&self, offset: u64) -> Result<Vec<u8>, PostgresError> {
        let Some(mut skip) = offset.checked_sub(self.head.len() as u64) else {
            return Ok(self
                .head
                .iter()
                .skip(offset as usize)
                .take(PIECE)
                .copied()
                .collect());
        };
        as_owner("read the upgraded data", &self.dir, || {
            let mut piece = Vec::with_capacity(PIECE);
            for (path, size) in &self.files {
                let wanted = size.saturating_sub(skip).min((PIECE - piece.len()) as u64);
                if wanted > 0 {
                    let mut file = File::open(self.dir.join(path))?;
                    file.seek(SeekFrom::Start(skip))?;
                    if file.take(wanted).read_to_end(&mut piece)? as u64 != wanted {
                        return Err(io::ErrorKind::UnexpectedEof.into());
                    }
                }
                skip = skip.saturating_sub(*size);
            }
            Ok(piece)
        })
    }
}

/// A standby's new data directory, while the pieces of a difference arrive.
pub struct Assembly {
    dir: PathBuf,
    head: Vec<u8>,
    /// Its files are those that have not arrived whole, with the bytes that they lack.
    manifest: Option<Manifest>,
}

impl Assembly {
    /// Begins in the data directory of this server, which is `place` and must not exist.
    pub fn new(place: &SideDir, second: &Postgres) -> Result<Self, PostgresError> {
        place.create(second.owner())?;
        Ok(Self {
            dir: second.data_dir().to_owned(),
            head: Vec::new(),
            manifest: None,
        })
    }

    /// Takes the next piece.
    pub fn write(&mut self, mut piece: &[u8]) -> Result<(), PostgresError> {
        as_owner("write the upgraded data", &self.dir, || {
            let Some(manifest) = &mut self.manifest else {
                self.head.extend(piece);
                if piece.ends_with(b"\n") {
                    let manifest: &Manifest = self.manifest.insert(serde_json::from_slice(&self.head)?);
                    manifest
                        .dirs
                        .iter()
                        .try_for_each(|path| make_dir(&below(&self.dir, path)?))?;
                }
                return Ok(());
            };
            while let Some((path, lacks)) = manifest.files.front_mut() {
                let (part, rest) = piece.split_at(piece.len().min(*lacks as usize));
                let path = below(
                    &self.dir,
                    if path == Path::new(CONTROL) {
                        Path::new(CONTROL_LATER)
                    } else {
                        path
                    },
                )?;
                OpenOptions::new()
                    .append(true)
                    .create(true)
                    .mode(0o600)
                    .open(path)?
                    .write_all(part)?;
                piece = rest;
                *lacks -= part.len() as u64;
                if *lacks > 0 {
                    break;
                }
                manifest.files.pop_front();
            }
            Ok(())
        })
    }

    /// Once everything has arrived: the checkpoint that the main instance must have written out.
    pub fn checkpoint(&self) -> Option<(Timeline, Lsn)> {
        self.manifest
            .as_ref()
            .filter(|manifest| manifest.files.is_empty())
            .map(|manifest| manifest.checkpoint)
    }

    /// Links the tables of the main instance, and makes the directory a database cluster, durably.
    pub fn link(self, first: &Postgres) -> Result<(), PostgresError> {
        let control = first.data().control()?;
        let is_same = self.checkpoint() == Some((control.timeline, control.checkpoint));
        as_owner("create hard links to the relation files", &self.dir, || {
            let tables = match self.manifest {
                Some(manifest) if is_same => manifest.tables,
                _ => {
                    return Err(io::Error::other(
                        "this standby has not replayed the primary's last checkpoint",
                    ));
                }
            };
            let mut missing: HashSet<&PathBuf> = tables.keys().collect();
            for (path, _) in walk(first, &holds_tables)? {
                let Some(((table, new), part)) =
                    relation(&path).and_then(|(table, part)| Some((tables.get_key_value(&table)?, part)))
                else {
                    continue;
                };
                // Of an unlogged table a standby has only the empty form, which the new version has made itself.
                if part.is_empty() || part == "_init" {
                    missing.remove(table);
                }
                let new = files::with_suffix(&below(&self.dir, new)?, part);
                if part != "_init" && !files::exists(&new) {
                    fs::hard_link(first.data_dir().join(&path), new)?;
                }
            }
            if let Some(table) = missing.iter().next() {
                return Err(io::Error::other(format!(
                    "file {} is missing on this standby",
                    table.display()
                )));
            }
            let parts = external_dirs(&self.dir)
                .map_err(io::Error::other)?
                .into_iter()
                .map(|part| part.place);
            parts
                .chain([self.dir.clone()])
                .try_for_each(|dir| Ok(nix::unistd::syncfs(File::open(dir)?)?))
        })?;
        files::rename(&self.dir.join(CONTROL_LATER), &self.dir.join(CONTROL))
    }
}

fn as_owner<T>(
    what: &'static str,
    dir: &Path,
    work: impl FnOnce() -> io::Result<T>,
) -> Result<T, PostgresError> {
    let _held = files::as_owner();
    work().map_err(PostgresError::file(what, dir))
}

fn make_dir(path: &Path) -> io::Result<()> {
    DirBuilder::new().recursive(true).mode(0o700).create(path)
}

fn holds_tables(path: &Path, _: &Metadata) -> bool {
    path.starts_with("base") || path.starts_with(SPACES)
}

/// A path that another node has named, unless it leads out of the directory.
fn below(dir: &Path, path: &Path) -> io::Result<PathBuf> {
    if path.components().all(|part| matches!(part, Component::Normal(_))) {
        Ok(dir.join(path))
    } else {
        Err(io::Error::other(format!(
            "path {} is outside the data directory",
            path.display()
        )))
    }
}

/// Splits `base/5/16384_vm.1` into the relation's first file and the rest of the name.
fn relation(path: &Path) -> Option<(PathBuf, &str)> {
    let name = path.file_name()?.to_str()?;
    let (number, part) = name.split_at(
        name.find(|letter: char| !letter.is_ascii_digit())
            .unwrap_or(name.len()),
    );
    (!number.is_empty()).then(|| (path.with_file_name(number), part))
}

/// The files and directories of a server that `takes` accepts, each after its parent.
fn walk(server: &Postgres, takes: &dyn Fn(&Path, &Metadata) -> bool) -> io::Result<Vec<(PathBuf, Metadata)>> {
    let root = server.data_dir();
    let version = format!("PG_{}_", server.version().major);
    let mut found = Vec::new();
    let mut left = vec![PathBuf::new()];
    while let Some(dir) = left.pop() {
        for entry in fs::read_dir(root.join(&dir))? {
            let name = entry?.file_name();
            let path = dir.join(&name);
            let name = name.to_string_lossy();
            // A tablespace directory may hold other versions and anything else.
            let is_of_other_version = dir.parent() == Some(Path::new(SPACES)) && !name.starts_with(&version);
            if name.starts_with("pgsql_tmp") || is_of_other_version {
                continue;
            }
            let meta = match fs::metadata(root.join(&path)) {
                // A standby's queries make and remove temporary files.
                Err(why) if why.kind() == io::ErrorKind::NotFound => continue,
                meta => meta?,
            };
            if (meta.is_dir() || meta.is_file()) && takes(&path, &meta) {
                left.extend(meta.is_dir().then(|| path.clone()));
                found.push((path, meta));
            }
        }
    }
    Ok(found)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn forks_and_segments_belong_to_their_relation() {
        for (path, part) in [
            ("base/5/16384", ""),
            ("base/5/16384.12", ".12"),
            ("base/5/16384_vm.1", "_vm.1"),
        ] {
            assert_eq!(relation(Path::new(path)), Some(("base/5/16384".into(), part)));
        }
        assert_eq!(relation(Path::new("base/5/t3_16384")), None);
    }

    #[test]
    fn paths_outside_the_data_directory_are_refused() {
        for path in ["../x", "/etc/passwd", "base/../../x"] {
            assert!(below(Path::new("/data"), Path::new(path)).is_err(), "{path}");
        }
    }

    #[test]
    fn the_format_is_frozen() {
        matriarch_testing::assert_frozen::<Manifest>("upgrade_manifest");
    }
}
