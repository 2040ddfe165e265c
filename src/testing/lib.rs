//! Support for the unit tests of the other crates: recorded files and frozen formats.
#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    clippy::indexing_slicing,
    reason = "test code"
)]

mod formats;

pub use formats::assert_frozen;
use std::path::Path;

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
