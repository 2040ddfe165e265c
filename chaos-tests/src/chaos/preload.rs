//! Failing syncs and a wrong wall clock on one node, by a library that its processes load before libc.

use crate::chaos::Error;
use crate::chaos::disk;
use std::fs;
use std::os::unix::fs::{FileExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};

const SOURCE: &str = include_str!("preload.c");

/// Controls the library on one node.
pub struct Preload {
    library: PathBuf,
    marks: PathBuf,
}

impl Preload {
    /// Builds the library in this directory.
    pub fn build(dir: &Path) -> Result<PathBuf, Error> {
        let source = dir.join("preload.c");
        let library = dir.join("preload.so");
        fs::write(&source, SOURCE)?;
        let [input, output] = [&source, &library].map(|path| path.display().to_string());
        disk::run("cc", &["-shared", "-fPIC", "-O1", "-o", &output, &input, "-ldl"])?;
        Ok(library)
    }

    /// Creates the directory for the marker files that control the library.
    pub fn new(library: PathBuf, marks: PathBuf) -> Result<Self, Error> {
        fs::create_dir_all(&marks)?;
        fs::write(marks.join("clock"), [0; 24])?;
        Ok(Self { library, marks })
    }

    /// From now on, the wall clock differs from this machine's by `offset_s` and runs at `percent` of its rate.
    pub fn set_clock(&self, offset_s: i64, percent: u32) -> Result<(), Error> {
        let now_ns = matriarch_base::clock::wall_ms().cast_signed() * 1_000_000;
        let shift = [offset_s * 1_000_000_000, now_ns, i64::from(percent) - 100];
        // The file is mapped, so it must not be truncated.
        let file = fs::OpenOptions::new()
            .write(true)
            .open(self.marks.join("clock"))?;
        Ok(file.write_all_at(shift.map(i64::to_ne_bytes).as_flattened(), 0)?)
    }

    /// What the node's processes load.
    pub fn library(&self) -> &Path {
        &self.library
    }

    /// The directory of the marker files, for the variable `PRELOAD_DIR`.
    pub fn marks(&self) -> &Path {
        &self.marks
    }

    /// From now on every sync of this program fails.
    pub fn begin(&self, program: &str) -> Result<(), Error> {
        let mark = self.marks.join(program);
        let created = fs::write(&mark, "").and_then(|()| {
            // PostgreSQL's processes are another user's.
            fs::set_permissions(&mark, fs::Permissions::from_mode(0o666))
        });
        created.map_err(Error::from)
    }

    /// The number of syncs that have failed.
    pub fn refused(&self, program: &str) -> u64 {
        fs::metadata(self.marks.join(program)).map_or(0, |meta| meta.len())
    }

    /// Lets this program's syncs succeed again.
    pub fn end(&self, program: &str) {
        let _ = fs::remove_file(self.marks.join(program));
    }
}
