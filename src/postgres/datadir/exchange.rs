//! Exchanges the data directory with that of another major version, by renames alone. Everything here blocks.

use super::external_dirs::{WAL, external_dirs, make_links_absolute};
use super::side_dirs::is_side_entry;
use crate::{Postgres, PostgresError, files};
use matriarch_base::durable;
use nix::fcntl::{AT_FDCWD, RenameFlags, renameat2};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::io::{self, ErrorKind};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

/// Two paths to exchange, each with its inode before that; one may not exist.
#[derive(Clone, Debug, Serialize, Deserialize)]
struct Swap([(PathBuf, Option<u64>); 2]);

impl Swap {
    fn new(one: PathBuf, other: PathBuf) -> Result<Self, PostgresError> {
        let first = inode(&one)?;
        let second = inode(&other)?;
        Ok(Self([(one, first), (other, second)]))
    }

    /// Carries it out, unless that has happened.
    fn run(&self) -> Result<(), PostgresError> {
        let [(one, first), (other, second)] = &self.0;
        let rename = |from: &Path, to: &Path, flags| {
            renameat2(AT_FDCWD, from, AT_FDCWD, to, flags).map_err(io::Error::from)
        };
        let found = (inode(one)?, inode(other)?);
        let _as_owner = (!files::only_root_can_change(one)).then(files::as_owner);
        match found {
            _ if found == (*second, *first) => Ok(()),
            _ if found != (*first, *second) => Err(io::Error::other(
                "it was replaced, or its file system is not mounted",
            )),
            (_, None) => rename(one, other, RenameFlags::RENAME_NOREPLACE),
            (None, _) => rename(other, one, RenameFlags::RENAME_NOREPLACE),
            _ => rename(one, other, RenameFlags::RENAME_EXCHANGE),
        }
        .map_err(PostgresError::file(
            "exchange it with that of the other major version",
            one,
        ))
    }
}

fn inode(path: &Path) -> Result<Option<u64>, PostgresError> {
    match std::fs::symlink_metadata(path) {
        Err(why) if why.kind() == ErrorKind::NotFound => Ok(None),
        found => found
            .map(|meta| Some(meta.ino()))
            .map_err(PostgresError::file("read its status", path)),
    }
}

/// The renames that exchange the data of two stopped servers. Each stage is on disk before the next begins.
#[derive(Debug, Serialize, Deserialize)]
pub struct Exchange(Vec<Vec<Swap>>);

impl Exchange {
    /// Plans it. The member's links lead to the same places afterwards.
    pub(crate) fn plan(main: &Postgres, other: &Postgres) -> Result<Self, PostgresError> {
        let own = main.setup().real_data_dir();
        let next = other.data_dir();
        let pairs = |one: &Path, another: &Path, names: [Vec<String>; 2]| {
            let names: BTreeSet<String> = names
                .concat()
                .into_iter()
                .filter(|name| !is_side_entry(name))
                .collect();
            names
                .iter()
                .map(|name| Swap::new(one.join(name), another.join(name)))
                .collect::<Result<Vec<_>, _>>()
        };
        make_links_absolute(&own)?;
        let parts = external_dirs(next)?;
        let mut outside = Vec::new();
        for base in external_dirs(&own)? {
            if let Some(part) = parts
                .iter()
                .find(|part| part.link == base.link && part.place.parent() == Some(&base.place))
            {
                let names = [
                    main.external_dirs().contents(&base, &base.place)?,
                    other.external_dirs().contents(part, &part.place)?,
                ];
                outside.extend(pairs(&base.place, &part.place, names)?);
                outside.push(Swap::new(own.join(&base.link), next.join(&part.link))?);
            }
        }
        let mut inside = if next.starts_with(&own) {
            pairs(
                &own,
                next,
                [
                    files::names(&own)?.unwrap_or_default(),
                    files::names(next)?.unwrap_or_default(),
                ],
            )?
        } else {
            vec![Swap::new(own.clone(), next.to_owned())?]
        };
        // The first stage has exchanged these two links by then.
        for Swap([(path, first), (_, second)]) in &mut inside {
            if *path == own.join(WAL) && outside.iter().any(|Swap([(link, _), _])| link == path) {
                std::mem::swap(first, second);
            }
        }
        Ok(Self(
            [outside, inside]
                .into_iter()
                .filter(|stage| !stage.is_empty())
                .collect(),
        ))
    }

    /// Carries it out. More than one rename is first written to `journal`, from which [`resume`](Self::resume) completes it.
    pub(crate) fn run(mut self, journal: &Path) -> Result<(), PostgresError> {
        while !self.0.is_empty() {
            if self.0.iter().flatten().count() > 1 || journal.exists() {
                durable::replace_json(journal, &self)
                    .map_err(PostgresError::file("write the file", journal))?;
            }
            let stage = self.0.remove(0);
            stage.iter().try_for_each(Swap::run)?;
            let dirs: BTreeSet<&Path> = stage
                .iter()
                .flat_map(|swap| &swap.0)
                .filter_map(|(path, _)| path.parent())
                .collect();
            dirs.into_iter().try_for_each(files::sync_dir)?;
        }
        durable::remove(journal).map_err(PostgresError::file("remove the file", journal))
    }

    /// Completes an interrupted exchange, if there is one. Until then the data directory may be a mixture of two versions.
    ///
    /// # Errors
    /// The journal cannot be read, or a rename fails.
    pub fn resume(journal: &Path) -> Result<(), PostgresError> {
        match std::fs::read(journal).and_then(|bytes| Ok(serde_json::from_slice::<Self>(&bytes)?)) {
            Err(why) if why.kind() == ErrorKind::NotFound => Ok(()),
            found => found
                .map_err(PostgresError::file("read the file", journal))?
                .run(journal),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_exchange_is_completed_from_wherever_it_was_interrupted() {
        for done in 0..=3 {
            let dir = tempfile::tempdir().unwrap();
            let path = |name: &str| dir.path().join(name);
            for name in ["a.both", "b.both", "a.left", "b.right"] {
                std::fs::write(path(name), name).unwrap();
            }
            let swaps = ["both", "left", "right"]
                .map(|name| Swap::new(path(&format!("a.{name}")), path(&format!("b.{name}"))).unwrap());
            std::fs::write(
                path("journal"),
                serde_json::to_vec(&Exchange(vec![swaps.to_vec()])).unwrap(),
            )
            .unwrap();
            swaps.iter().take(done).for_each(|swap| swap.run().unwrap());
            Exchange::resume(&path("journal")).unwrap();
            let names = files::names(dir.path()).unwrap().unwrap();
            let found: Vec<String> = names
                .iter()
                .map(|name| format!("{name}={}", std::fs::read_to_string(path(name)).unwrap()))
                .collect();
            assert_eq!(
                found,
                [
                    "a.both=b.both",
                    "a.right=b.right",
                    "b.both=a.both",
                    "b.left=a.left"
                ]
            );
        }
    }

    #[test]
    fn the_format_is_frozen() {
        matriarch_testing::assert_frozen::<Exchange>("upgrade_exchange");
    }
}
