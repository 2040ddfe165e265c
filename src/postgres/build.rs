//! The build script: compiles the libraries of `src/hold`, which `commit_hold` embeds. They are the same in every profile.

use std::env::var;
use std::error::Error;
use std::process::Command;

/// Only link-time optimization removes the references of `core` to the unwinder. The library is shared even if the daemon is static.
const OPTIONS: [&str; 6] = [
    "lto",
    "opt-level=s",
    "panic=abort",
    "relro-level=full",
    "strip=symbols",
    "target-feature=-crt-static",
];

fn main() -> Result<(), Box<dyn Error>> {
    println!("cargo::rerun-if-changed=../hold");
    compile("../hold/lib.rs", "matriarch_hold")?;
    compile("../hold/preload.rs", "matriarch_preload")
}

fn compile(source: &str, name: &str) -> Result<(), Box<dyn Error>> {
    let mut rustc = Command::new(var("RUSTC")?);
    rustc
        .args([
            source,
            "--crate-name",
            name,
            "--crate-type=cdylib",
            "--edition=2024",
        ])
        .args(["--target", &var("TARGET")?, "--out-dir", &var("OUT_DIR")?])
        .args(OPTIONS.map(|option| format!("-C{option}")));
    if let Ok(linker) = var("RUSTC_LINKER") {
        rustc.arg(format!("-Clinker={linker}"));
    }
    if !rustc.status()?.success() {
        return Err(format!("could not compile {source}").into());
    }
    Ok(())
}
