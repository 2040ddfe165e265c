//! Faults of disks: full, without power, and a Raft store that is lost or damaged.

use crate::chaos::Error;
use crate::chaos::fault::{self, Fault, InjectedFault, UndoStep};
use crate::chaos::inject_process::kill_nodes;
use crate::chaos::testbed::{NODES, Testbed};
use crate::processes;
use matriarch_base::clock::boot_ns;
use std::io::{Read as _, Seek as _, SeekFrom, Write as _};
use std::path::{Path, PathBuf};
use std::time::Duration;

/// A daemon that still runs after this long has accepted its store.
const REFUSAL_NS: u64 = 3_000_000_000;

/// Injects one of these faults.
pub async fn inject(fault: Fault, testbed: &mut Testbed, pick: u64) -> Result<InjectedFault, Error> {
    match fault {
        Fault::DiskFull => {
            let node = fault::primary(testbed).await?;
            let disk = testbed.disk(node)?;
            if disk.is_filled() {
                return Err("it is full already".into());
            }
            disk.fill()?;
            let evidence = format!("{}: a write failed", testbed.cluster.nodes[node].name);
            Ok(InjectedFault::new(
                fault,
                vec![node],
                evidence,
                vec![UndoStep::Empty(node)],
            ))
        }
        Fault::DiskDead => {
            let node = fault::primary(testbed).await?;
            testbed.disk(node)?.cut_power()?;
            // Running processes are left alone; those that exit cannot be restarted until the disk is repaired.
            testbed.held[node] = true;
            let evidence = format!("{}: a file could not be made", testbed.cluster.nodes[node].name);
            Ok(InjectedFault::new(
                fault,
                vec![node],
                evidence,
                vec![UndoStep::Repair(node)],
            ))
        }
        Fault::PowerOne => {
            let node = fault::any(testbed, pick)?;
            cut_power(fault, testbed, &[node])
        }
        Fault::PowerTwo => {
            let spared = fault::any(testbed, pick)?;
            let others = testbed.cluster.others(spared);
            let injected = cut_power(fault, testbed, &others)?;
            Ok(InjectedFault {
                without_majority: vec![spared],
                ..injected
            })
        }
        Fault::PowerAll => cut_power(fault, testbed, &(0..NODES).collect::<Vec<_>>()),
        Fault::RaftLost => {
            let node = one_store_only(testbed, pick).await?;
            let injected = kill_nodes(fault, testbed, &[node])?;
            testbed.cluster.nodes[node].wipe_raft();
            Ok(InjectedFault {
                evidence: "its Raft directory existed and is gone".into(),
                ..injected
            })
        }
        _ => {
            let node = one_store_only(testbed, pick).await?;
            let injected = kill_nodes(fault, testbed, &[node])?;
            let evidence = damage(fault, &testbed.cluster.nodes[node].dir.join("raft"), pick)?;
            Ok(InjectedFault {
                evidence,
                undo_steps: vec![UndoStep::StartDamaged(node)],
                ..injected
            })
        }
    }
}

/// Selects a node whose store may be destroyed, which requires that all others are intact. Losing two of three stores needs manual
/// recovery.
async fn one_store_only(testbed: &Testbed, pick: u64) -> Result<usize, Error> {
    let node = fault::any(testbed, pick)?;
    if testbed.cluster.is_converged().await {
        Ok(node)
    } else {
        Err("the cluster has not converged, and a second store must not be lost".into())
    }
}

pub(super) fn cut_power(
    fault: Fault,
    testbed: &mut Testbed,
    nodes: &[usize],
) -> Result<InjectedFault, Error> {
    let mut disks = Vec::new();
    for node in nodes {
        fault::free(testbed, *node)?;
        disks.push(testbed.disk(*node)?);
    }
    // A machine without power does not see its disk fail, so the processes are frozen first.
    let freezers: Vec<_> = nodes
        .iter()
        .filter_map(|node| testbed.freezer(*node).ok())
        .collect();
    for freezer in &freezers {
        freezer.set(true)?;
    }
    for disk in &disks {
        disk.cut_power()?;
    }
    let injected = kill_nodes(fault, testbed, nodes);
    for freezer in &freezers {
        freezer.set(false)?;
    }
    for disk in &disks {
        disk.restore_power()?;
    }
    let injected = injected?;
    let evidence = format!("a write failed on each disk; {}", injected.evidence);
    Ok(InjectedFault { evidence, ..injected })
}

/// Remounts a failed disk, and restarts its node.
pub fn repair(testbed: &mut Testbed, node: usize) -> Result<(), Error> {
    processes::kill_all_of(&testbed.cluster.nodes[node].dir);
    if testbed.cluster.nodes[node].has_daemon() {
        testbed.cluster.nodes[node].reap();
    }
    testbed.disk(node)?.restore_power()?;
    testbed.held[node] = false;
    testbed.supervise();
    Ok(())
}

/// Damages the largest file of a store, at an offset that `pick` selects.
fn damage(fault: Fault, store: &Path, pick: u64) -> Result<String, Error> {
    let text = |error: std::io::Error| error.to_string();
    let mut files = Vec::new();
    collect(store, &mut files);
    // The reserved space holds no data, and a store that was set aside is not read.
    files.retain(|(_, path)| !path.ends_with("reserve") && !path.starts_with(store.join("removed-store")));
    let (_, path) = files.into_iter().max().ok_or("the store has no file")?;
    let name = path.strip_prefix(store).unwrap_or(&path).display().to_string();
    // The engine preallocates with zeros, so damage after the last nonzero byte has no effect.
    let bytes = std::fs::read(&path).map_err(text)?;
    let used = bytes
        .iter()
        .rposition(|byte| *byte != 0)
        .map_or(0, |last| last + 1);
    let size = u64::try_from(used).unwrap();
    if size < 2 {
        return Err("the store's largest file is empty".into());
    }
    let mut position = pick % size;
    let mut file = std::fs::OpenOptions::new()
        .read(true)
        .write(true)
        .open(&path)
        .map_err(text)?;
    if fault == Fault::RaftTruncated {
        position = size / 2 + position / 2;
        file.set_len(position).map_err(text)?;
        return Ok(format!("{name} had {size} bytes in use and has {position}"));
    }
    let mut byte = [0_u8];
    file.seek(SeekFrom::Start(position)).map_err(text)?;
    file.read_exact(&mut byte).map_err(text)?;
    let flipped = [byte[0] ^ (1 << (pick % 8))];
    file.seek(SeekFrom::Start(position)).map_err(text)?;
    file.write_all(&flipped).map_err(text)?;
    Ok(format!(
        "{name}: byte {position} of {size} was {:#x} and is {:#x}",
        byte[0], flipped[0]
    ))
}

fn collect(dir: &Path, files: &mut Vec<(u64, PathBuf)>) {
    for entry in std::fs::read_dir(dir).into_iter().flatten().flatten() {
        let path = entry.path();
        match entry.metadata() {
            Ok(meta) if meta.is_dir() => collect(&path, files),
            Ok(meta) => files.push((meta.len(), path)),
            Err(_) => {}
        }
    }
}

/// Starts a node whose store is damaged. If it refuses, the store is removed as an operator would do it.
pub async fn start_damaged(testbed: &mut Testbed, node: usize) -> String {
    testbed.cluster.nodes[node].start();
    let end = boot_ns() + REFUSAL_NS;
    let name = testbed.cluster.nodes[node].name.clone();
    while boot_ns() < end {
        if let Some(status) = testbed.cluster.nodes[node].exit() {
            let last = testbed.cluster.nodes[node].log_tail(1);
            processes::kill_all_of(&testbed.cluster.nodes[node].dir);
            testbed.cluster.nodes[node].wipe_raft();
            testbed.held[node] = false;
            testbed.supervise();
            return format!("{name} refused its damaged store ({status}: {last}); the store was removed");
        }
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    testbed.held[node] = false;
    format!("{name} accepted its damaged store")
}
