//! The record of this node's target instance: a file in the Raft directory, written after the state that it describes is on disk.

use crate::node::auxiliary::make_folder;
use crate::node::ledger::write_durably;
use crate::node::random_run;
use matriarch_core::cluster::{Failure, Incarnation, Revision, permanent, transient};
use matriarch_core::config::Config;
use matriarch_core::procedure::upgrade::duty::{Stage, TargetRecord};
use std::io::ErrorKind;
use std::path::PathBuf;

const FILE: &str = "second.json";

/// The folder of the record and of the target instance's guard. It exists from the first step of an upgrade until its cleanup.
pub(super) fn folder(config: &Config) -> PathBuf {
    config.raft.data_dir.join("second")
}

/// The file that lists the renames of an exchange until they are complete.
pub(super) fn journal(config: &Config) -> PathBuf {
    folder(config).join("exchange.json")
}

/// Reads the record; `None` if there is none.
pub(super) fn read(config: &Config) -> Result<Option<TargetRecord>, Failure> {
    let path = folder(config).join(FILE);
    match std::fs::read(&path).and_then(|bytes| Ok(serde_json::from_slice(&bytes)?)) {
        Ok(record) => Ok(Some(record)),
        Err(why) if why.kind() == ErrorKind::NotFound => Ok(None),
        Err(why) => Err(permanent!(
            "could not read {}: {why}. The data of the target instance is left as it is. Hint: repair \
             the file. Removing the file causes the target instance's data to be deleted",
            path.display()
        )),
    }
}

/// Records a new copy of the data, and returns its identity.
pub(super) fn write(
    config: &Config,
    generation: Revision,
    stage: Stage,
    leads: bool,
    of: Option<Incarnation>,
) -> Result<Incarnation, Failure> {
    let dir = folder(config);
    let copy = Incarnation(random_run());
    make_folder(&dir)?;
    let written = write_durably(
        &dir,
        &dir.join(FILE),
        &TargetRecord {
            generation,
            stage,
            copy,
            leads,
            of,
        },
    );
    written
        .map(|()| copy)
        .map_err(|why| transient!("{}: {why}", dir.display()))
}

pub(super) fn remove(config: &Config) -> Result<(), Failure> {
    let path = folder(config).join(FILE);
    match std::fs::remove_file(&path) {
        Err(why) if why.kind() != ErrorKind::NotFound => Err(transient!("{}: {why}", path.display())),
        _ => Ok(()),
    }
}

/// Records that the data directories were exchanged in this generation.
pub(super) fn exchanged(config: &Config, generation: Revision) -> Result<(), Failure> {
    let before = read(config)?;
    let stage = match before.map(|record| record.stage) {
        None | Some(Stage::Linked) => Stage::Linked,
        Some(_) => Stage::Exchanged,
    };
    write(
        config,
        generation,
        stage,
        before.is_some_and(|record| record.leads),
        None,
    )
    .map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_format_is_frozen() {
        matriarch_testing::assert_frozen::<TargetRecord>("upgrade_target");
    }
}
