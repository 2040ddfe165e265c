//! Faults of processes: killed, stopped, frozen.

use crate::chaos::Error;
use crate::chaos::fault::{self, Fault, InjectedFault, UndoStep};
use crate::chaos::testbed::Testbed;
use crate::processes;
use nix::sys::signal::Signal;

/// Injects one of these faults.
pub async fn inject(fault: Fault, testbed: &mut Testbed, pick: u64) -> Result<InjectedFault, Error> {
    match fault {
        Fault::KillPostmaster => {
            let node = fault::primary(testbed).await?;
            let pid = testbed.cluster.nodes[node].postgres.postmaster_pid();
            kill_one(fault, node, pid, "postmaster")
        }
        Fault::KillBackend => {
            let node = fault::primary(testbed).await?;
            let serving = testbed.cluster.nodes[node]
                .postgres
                .processes()
                .into_iter()
                .find(|process| process.title().contains("10.77.0.100("));
            kill_one(fault, node, serving.map(|process| process.pid), "backend")
        }
        Fault::KillGuard => {
            let node = choose(testbed, pick).await?;
            let pid = testbed.cluster.nodes[node].guard_pid();
            kill_one(fault, node, pid, "guard")
        }
        Fault::KillDaemon => {
            let node = choose(testbed, pick).await?;
            let pid = testbed.cluster.nodes[node].daemon_pid();
            let injected = kill_one(fault, node, Some(pid), "daemon")?;
            testbed.held[node] = true;
            testbed.cluster.nodes[node].reap();
            Ok(InjectedFault {
                undo_steps: vec![UndoStep::Start(node)],
                ..injected
            })
        }
        Fault::KillPrimary => {
            let node = fault::primary(testbed).await?;
            kill_nodes(fault, testbed, &[node])
        }
        Fault::KillNode => {
            let node = fault::any(testbed, pick)?;
            kill_nodes(fault, testbed, &[node])
        }
        Fault::KillMajority => {
            let spared = fault::any(testbed, pick)?;
            let others = testbed.cluster.others(spared);
            let injected = kill_nodes(fault, testbed, &others)?;
            Ok(InjectedFault {
                without_majority: vec![spared],
                ..injected
            })
        }
        Fault::StopDaemon => {
            let node = choose(testbed, pick).await?;
            let pid = testbed.cluster.nodes[node].daemon_pid();
            stop_one(fault, testbed, node, Some(pid), "daemon")
        }
        Fault::StopGuard => {
            let node = choose(testbed, pick).await?;
            let pid = testbed.cluster.nodes[node].guard_pid();
            stop_one(fault, testbed, node, pid, "guard")
        }
        Fault::StopPostmaster => {
            let node = fault::primary(testbed).await?;
            let pid = testbed.cluster.nodes[node].postgres.postmaster_pid();
            stop_one(fault, testbed, node, pid, "postmaster")
        }
        Fault::FreezePrimary => {
            let node = fault::primary(testbed).await?;
            freeze(fault, testbed, node)
        }
        _ => {
            let node = fault::any(testbed, pick)?;
            freeze(fault, testbed, node)
        }
    }
}

/// Selects the primary in half of the cases, and otherwise any node.
async fn choose(testbed: &Testbed, pick: u64) -> Result<usize, Error> {
    if pick.is_multiple_of(2) {
        fault::primary(testbed).await
    } else {
        fault::any(testbed, pick / 2)
    }
}

fn kill_one(fault: Fault, node: usize, pid: Option<i32>, what: &str) -> Result<InjectedFault, Error> {
    let pid = pid
        .filter(|pid| processes::is_alive(*pid))
        .ok_or_else(|| format!("no {what} ran"))?;
    processes::send(pid, Signal::SIGKILL);
    processes::wait_dead(pid);
    let evidence = format!("{what} {pid} was alive and is dead");
    Ok(InjectedFault::new(fault, vec![node], evidence, Vec::new()))
}

/// Kills all processes of these nodes, as nearly simultaneously as possible.
pub fn kill_nodes(fault: Fault, testbed: &mut Testbed, nodes: &[usize]) -> Result<InjectedFault, Error> {
    for node in nodes {
        fault::free(testbed, *node)?;
    }
    let mut killed = Vec::new();
    for node in nodes {
        testbed.held[*node] = true;
        killed.push(processes::kill_all_of(&testbed.cluster.nodes[*node].dir));
        testbed.cluster.nodes[*node].reap();
    }
    if killed.contains(&0) {
        nodes.iter().for_each(|node| testbed.held[*node] = false);
        return Err("a node had no process".into());
    }
    let undo_steps = nodes.iter().map(|node| UndoStep::Start(*node)).collect();
    let evidence = format!("{killed:?} processes were alive, none is left");
    Ok(InjectedFault::new(fault, nodes.to_vec(), evidence, undo_steps))
}

fn stop_one(
    fault: Fault,
    testbed: &mut Testbed,
    node: usize,
    pid: Option<i32>,
    what: &str,
) -> Result<InjectedFault, Error> {
    let pid = pid
        .filter(|pid| processes::is_alive(*pid))
        .ok_or_else(|| format!("no {what} ran"))?;
    processes::send(pid, Signal::SIGSTOP);
    if !processes::await_stopped(pid) {
        return Err(format!("{what} {pid} died before it was stopped").into());
    }
    testbed.held[node] = true;
    let evidence = format!("{what} {pid} is in state T");
    Ok(InjectedFault::new(
        fault,
        vec![node],
        evidence,
        vec![UndoStep::Continue(node, pid)],
    ))
}

fn freeze(fault: Fault, testbed: &mut Testbed, node: usize) -> Result<InjectedFault, Error> {
    testbed.freezer(node)?.set(true)?;
    testbed.held[node] = true;
    let evidence = "the control group is frozen".into();
    Ok(InjectedFault::new(
        fault,
        vec![node],
        evidence,
        vec![UndoStep::Thaw(node)],
    ))
}
