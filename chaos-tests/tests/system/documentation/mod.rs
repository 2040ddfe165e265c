//! The commands in the documentation work as printed. The scenarios are shell scripts, because these are shell commands.

use matriarch_chaos::chaos::netns::Netns;
use matriarch_chaos::node::matriarch_binary;
use matriarch_chaos::third_party::program;
use matriarch_chaos::{plain, skipped};
use std::path::Path;
use std::process::Command;

/// Runs a script of this directory; see `machines.sh`.
fn run(script: &str, arguments: &[&str]) {
    if !nix::unistd::geteuid().is_root() {
        return skipped!("needs root");
    }
    if let Err(why) = Netns::new() {
        return skipped!("{why}");
    }
    let dir = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/system/documentation");
    let output = Command::new(dir.join(script))
        .arg(matriarch_binary())
        .arg(plain::bin_dir())
        .args(arguments)
        .output()
        .expect("the script starts");
    assert!(
        output.status.success(),
        "{}",
        String::from_utf8_lossy(&[output.stdout, output.stderr].concat())
    );
}

#[test]
fn the_installation_guide_and_the_runbook_work_as_printed() {
    run("run.sh", &[]);
}

#[test]
#[ignore = "takes over a minute: make test-long"]
fn machines_whose_own_name_is_a_loopback_address_form_a_cluster() {
    run("ordinary.sh", &["names"]);
}

#[test]
#[ignore = "takes over a minute: make test-long"]
fn machines_with_only_ipv6_and_red_hats_directories_form_a_cluster() {
    run("ordinary.sh", &["ipv6"]);
}

#[test]
#[ignore = "takes over a minute: make test-long"]
fn a_migration_from_patroni_keeps_the_virtual_ip_of_vip_manager() {
    let tools = ["patroni", "etcd", "vip-manager", "curl"];
    if tools.iter().all(|tool| program(tool).is_some()) {
        run("patroni.sh", &[]);
    }
}

#[test]
fn an_adopted_debian_server_keeps_its_settings() {
    if program("pg_createcluster").is_some() {
        run("adoption.sh", &[]);
    }
}
