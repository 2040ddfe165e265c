//! Support for the unit tests of the other crates: recorded files, frozen formats, and the data of earlier releases.
#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    clippy::indexing_slicing,
    reason = "test code"
)]

mod formats;

pub use formats::{Levels, assert_frozen};
use std::path::{Path, PathBuf};

/// Unpacks below `into` what each release has stored (`.ci/record-release`); returns their versions and directories.
pub fn releases(into: &Path) -> Vec<(String, PathBuf)> {
    let archives = std::fs::read_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/releases")).unwrap();
    let mut found = Vec::new();
    for archive in archives.map(Result::unwrap) {
        let version = archive.file_name().into_string().unwrap().replace(".tar.gz", "");
        let dir = into.join(&version);
        std::fs::create_dir(&dir).unwrap();
        let mut tar = std::process::Command::new("tar");
        tar.arg("-xzf").arg(archive.path()).current_dir(&dir);
        assert!(tar.status().unwrap().success(), "could not unpack {version}");
        found.push((version, dir));
    }
    assert!(found.len() >= 2, "a release is missing");
    found
}

/// Compares `found` with a recorded file; `MATRIARCH_RECORD=1` records it instead.
#[track_caller]
pub fn recorded(file: &Path, found: &str) {
    if std::env::var_os("MATRIARCH_RECORD").is_some() {
        std::fs::write(file, found).unwrap();
    }
    let expected = std::fs::read_to_string(file).unwrap_or_default();
    let same = |(a, b): &(&str, &str)| a == b;
    let at = expected.lines().zip(found.lines()).take_while(same).count();
    assert!(
        expected == found,
        "{}:{}: expected {:?}, found {:?}; MATRIARCH_RECORD=1 records what was found",
        file.display(),
        at + 1,
        expected.lines().nth(at),
        found.lines().nth(at)
    );
}
