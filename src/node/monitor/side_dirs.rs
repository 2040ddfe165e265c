//! Lists and measures the data directories that the node keeps besides its own.

use super::{Input, PAUSE_MS, SLOW_MS};
use crate::node::disk;
use crate::node::operations::blocking;
use crate::node::periodic::Check;
use matriarch_base::clock;
use matriarch_core::cluster::{Failure, Moment, SetAside, transient};
use matriarch_core::config::Config;
use matriarch_postgres::{DataDirs, PostgresError, SideDir};
use std::path::PathBuf;
use std::sync::Arc;

/// Measuring reads the size of every file, so it is repeated less often than the listing.
#[derive(Default)]
pub(super) struct SideDirs {
    paths: Vec<PathBuf>,
    measured: Vec<SetAside>,
    due: Moment,
}

impl Check for SideDirs {
    type Input = Input;
    type Value = Vec<SetAside>;
    const SUBJECT: &str = "the data directories that are set aside";
    const DEADLINE_MS: u64 = 120_000;

    fn pause_ms(&self) -> u64 {
        2 * PAUSE_MS
    }

    async fn run(&mut self, input: &Arc<Input>) -> Result<Self::Value, Failure> {
        let config = input.config.clone();
        let found = blocking(move || side_dirs(&config)).await;
        let found = found.map_err(|why| transient!("could not list {}: {why}", Self::SUBJECT))?;
        let paths: Vec<_> = found.iter().map(|dir| dir.path().to_owned()).collect();
        if paths != self.paths || clock::now() >= self.due {
            self.measured = blocking(move || Ok(found.iter().map(describe).collect())).await?;
            self.paths = paths;
            self.due = clock::now().plus(SLOW_MS);
        }
        Ok(self.measured.clone())
    }
}

/// The data directories that this node keeps besides its own; blocking.
fn side_dirs(config: &Config) -> Result<Vec<SideDir>, PostgresError> {
    let Some(section) = &config.postgresql else {
        return Ok(Vec::new());
    };
    let copy_dir = section
        .backup
        .as_ref()
        .and_then(|backup| backup.copy_dir.as_deref());
    DataDirs::new(&section.data_dir, &config.scope, config.name.as_str()).list(copy_dir)
}

/// Measures a side directory; blocking.
fn describe(dir: &SideDir) -> SetAside {
    let parts = dir.parts().ok();
    let paths = || {
        [dir.path()]
            .into_iter()
            .chain(parts.iter().flatten().map(|part| part.as_path()))
    };
    SetAside {
        paths: paths().map(|path| path.display().to_string()).collect(),
        bytes: parts.as_ref().and_then(|_| paths().map(disk::size_of).sum()),
        description: dir.purpose().description().to_owned(),
    }
}
