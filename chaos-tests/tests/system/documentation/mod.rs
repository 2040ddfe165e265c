//! The commands in the documentation work as printed. `run.sh` has the scenario; it is a shell script because they are shell commands.

use matriarch_chaos::chaos::netns::Netns;
use matriarch_chaos::node::matriarch_binary;
use matriarch_chaos::{plain, skipped};
use std::process::Command;

#[test]
fn the_installation_guide_and_the_runbook_work_as_printed() {
    if !nix::unistd::geteuid().is_root() {
        return skipped!("needs root");
    }
    if let Err(why) = Netns::new() {
        return skipped!("{why}");
    }
    let mut script = Command::new(concat!(
        env!("CARGO_MANIFEST_DIR"),
        "/tests/system/documentation/run.sh"
    ));
    let output = script
        .arg(matriarch_binary())
        .arg(plain::bin_dir())
        .output()
        .expect("the script starts");
    assert!(
        output.status.success(),
        "{}",
        String::from_utf8_lossy(&[output.stdout, output.stderr].concat())
    );
}
