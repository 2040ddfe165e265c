//! Failing syncs in one program: the data is kept, but the call returns an error.

use crate::chaos::Error;
use crate::chaos::fault::{self, Fault, InjectedFault, UndoStep};
use crate::chaos::testbed::{NODES, Testbed};
use crate::rest;
use matriarch_base::clock::boot_ns;
use std::time::Duration;

/// Under load PostgreSQL syncs constantly; a daemon syncs when a Raft entry is written.
const EVIDENCE_NS: u64 = 15_000_000_000;

/// The interval at which a Raft entry is forced, so that a daemon has something to sync.
const RAFT_WRITE_NS: u64 = 500_000_000;

/// Proposes a change without effect. The response is not awaited, because the node may be about to exit.
fn force_raft_write(testbed: &Testbed, except: usize, turn: u64) {
    let other = &testbed.cluster.nodes[(except + 1) % NODES];
    let ((ip, port), body) = (
        other.rest_addr(),
        format!(r#"{{"loop_wait": {}}}"#, 10 + turn % 20),
    );
    tokio::spawn(async move { rest::send(ip, port, "PATCH", "/config", &body).await });
}

/// Injects one of these faults.
pub async fn inject(fault: Fault, testbed: &mut Testbed, pick: u64) -> Result<InjectedFault, Error> {
    // The primary's PostgreSQL is where it matters most, and a standby's acknowledges commits.
    let node = match pick % 3 {
        0 | 1 if fault == Fault::SyncPostgres => fault::primary(testbed).await?,
        _ => fault::any(testbed, pick / 3 % u64::try_from(NODES).unwrap())?,
    };
    let (program, pattern) = match fault {
        Fault::SyncPostgres => ("postgres", "PANIC:"),
        _ => ("matriarch", "Error:"),
    };
    let syncs = testbed.preload(node)?;
    let mark = testbed.cluster.nodes[node].log().len();
    syncs.begin(program)?;
    if fault == Fault::SyncDaemon {
        // It is not restarted until its syncs succeed again.
        testbed.held[node] = true;
    }
    let end = boot_ns() + EVIDENCE_NS;
    let mut agreed = boot_ns();
    let mut turn = pick % 100;
    let message = loop {
        let log = testbed.cluster.nodes[node].log_since(mark);
        let line = log.lines().find(|line| line.contains(pattern)).map(str::to_owned);
        if syncs.refused(program) > 0
            && let Some(line) = line
        {
            break line;
        }
        if fault == Fault::SyncDaemon && boot_ns() > agreed {
            agreed = boot_ns() + RAFT_WRITE_NS;
            turn += 1;
            force_raft_write(testbed, node, turn);
        }
        if boot_ns() > end {
            break "it has not logged the failure yet".to_owned();
        }
        tokio::time::sleep(Duration::from_millis(20)).await;
    };
    let refused = syncs.refused(program);
    if refused == 0 {
        syncs.end(program);
        return Err(format!("{program} of {} synced nothing", testbed.cluster.nodes[node].name).into());
    }
    let name = &testbed.cluster.nodes[node].name;
    let evidence = format!("{refused} syncs of {program} on {name} have failed: {message}");
    Ok(InjectedFault::new(
        fault,
        vec![node],
        evidence,
        vec![UndoStep::Sync(node, program)],
    ))
}
