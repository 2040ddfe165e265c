//! Rules of architecture: the folders that make decisions stay pure. `make lint` runs this.
#![allow(
    clippy::expect_used,
    reason = "a rule that cannot be checked ends with its message"
)]

use std::path::{Path, PathBuf};

/// Folders that decide and touch nothing: what they may not mention.
const PURE: [&str; 5] = [
    "src/cluster",
    "src/decide",
    "src/leader/core",
    "src/node/core",
    "src/proxy/session",
];
const IMPURE: [&str; 8] = [
    "tokio::",
    "std::fs",
    "std::net",
    "std::thread",
    "std::process",
    "clock::",
    "Instant::now",
    "SystemTime",
];

fn root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR"))
        .parent()
        .expect("the repository")
        .to_owned()
}

/// All source files below a folder that are not tests.
fn sources(dir: &Path, found: &mut Vec<PathBuf>) {
    let Ok(entries) = dir.read_dir() else { return };
    for entry in entries.flatten() {
        let path = entry.path();
        let name = entry.file_name().to_string_lossy().into_owned();
        let is_test = ["_test.rs", "_tests.rs", "tests.rs", "golden.rs"]
            .iter()
            .any(|end| name.ends_with(end));
        if path.is_dir() && name != "target" && name != "tests" && name != "testdata" {
            sources(&path, found);
        } else if name.ends_with(".rs") && !is_test {
            found.push(path);
        }
    }
}

#[test]
fn judgement_is_pure() {
    let root = root();
    let mut wrong = Vec::new();
    for folder in PURE {
        let mut files = Vec::new();
        sources(&root.join(folder), &mut files);
        assert!(!files.is_empty(), "{folder} is gone");
        for path in files {
            let text = std::fs::read_to_string(&path).expect("a source file");
            let code = text.split("#[cfg(test)]\nmod tests {").next().unwrap_or_default();
            for (number, line) in code.lines().enumerate() {
                let line = line.split("//").next().unwrap_or_default();
                if let Some(word) = IMPURE.iter().find(|word| line.contains(**word)) {
                    let path = path.strip_prefix(&root).unwrap_or(&path).display();
                    wrong.push(format!("{path}:{}: {word}", number + 1));
                }
            }
        }
    }
    assert!(
        wrong.is_empty(),
        "these files decide, and may touch neither clock, disk, network nor task:\n{}",
        wrong.join("\n")
    );
}
