//! The build script: passes the commit to `--version`.
//!
//! `MATRIARCH_COMMIT` names it where the sources are not a Git checkout. The script runs again when the program's sources change, not
//! with every commit, which would cause a full rebuild; `make release` sets the variable.

use std::process::Command;

const SOURCES: [&str; 5] = ["src", "raft", "storage", "Cargo.toml", "Cargo.lock"];

fn git(arguments: &[&str]) -> Option<String> {
    // Without `--git-dir`, an unpacked archive would get the commit of an enclosing repository.
    let output = Command::new("git")
        .args(["--git-dir=.git", "--no-optional-locks"])
        .args(arguments)
        .output()
        .ok()?;
    let text = String::from_utf8(output.stdout).ok()?;
    output.status.success().then(|| text.trim().to_owned())
}

fn commit() -> Option<String> {
    let hash = git(&["rev-parse", "--short=12", "HEAD"])?;
    let changes = git(&[&["status", "--porcelain", "--"], &SOURCES[..]].concat())?;
    Some(if changes.is_empty() {
        hash
    } else {
        hash + ", modified"
    })
}

fn main() {
    println!("cargo::rerun-if-env-changed=MATRIARCH_COMMIT");
    for path in SOURCES {
        println!("cargo::rerun-if-changed={path}");
    }
    let commit = std::env::var("MATRIARCH_COMMIT").ok().or_else(commit);
    println!(
        "cargo::rustc-env=MATRIARCH_COMMIT={}",
        commit.as_deref().unwrap_or("unknown")
    );
}
