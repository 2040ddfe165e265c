//! Crashes during membership changes: a standby is removed and added again, and a node dies during each change.
//!
//! A removed member exits, and would be refused if it were restarted. Here it is started only after it was added again. That is
//! requested as soon as there is a quorum, which may be long after this fault if others keep nodes down.

use crate::chaos::Error;
use crate::chaos::fault::{self, Fault, InjectedFault, UndoStep};
use crate::chaos::testbed::{NODES, Testbed};
use crate::processes;
use matriarch_base::clock::boot_ns;
use std::time::Duration;

/// Time limit for a request: its node may just have died.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(3);

/// Time limit for the cluster to converge before the fault.
const WAIT_NS: u64 = 10_000_000_000;

/// A removed member that is to be added again.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RemovedMember {
    /// Its node.
    pub node: usize,
    /// The node that is killed while it joins, if possible.
    pub victim: usize,
    /// The delay between its start and that kill.
    pub after_ms: u64,
}

/// Removes a standby, and kills a node during the removal.
pub async fn inject(testbed: &mut Testbed, pick: u64) -> Result<InjectedFault, Error> {
    if !testbed.removed_members.is_empty() {
        return Err("another one is out already".into());
    }
    let end = boot_ns() + WAIT_NS;
    while !testbed.cluster.is_converged().await {
        if boot_ns() > end {
            return Err("the cluster did not converge within 10 s, so no member is removed".into());
        }
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    let primary = fault::primary(testbed).await?;
    let leaving = fault::standby(testbed, pick).await?;
    let third = NODES - primary - leaving;
    let victim = fault::free(testbed, [third, leaving, primary][at(pick / 2, 3)])?;
    let name = testbed.cluster.nodes[leaving].name.clone();
    let body = format!(r#"{{"name": "{name}", "force": true}}"#);
    let api = testbed.cluster.nodes[primary].rest.clone();
    let request = tokio::spawn(async move { api.send("DELETE", "/members", &body).await });
    // From before it is agreed until after the vote is gone.
    tokio::time::sleep(Duration::from_millis(pick / 6 % 400)).await;
    let killed = processes::kill_all_of(&testbed.cluster.nodes[victim].dir);
    testbed.held[victim] = true;
    testbed.cluster.nodes[victim].reap();
    testbed.held[leaving] = true;
    let answer = match tokio::time::timeout(REQUEST_TIMEOUT, request).await {
        Ok(Ok(Ok((status, text)))) => format!("{status} {text}"),
        _ => "no answer".to_owned(),
    };
    let evidence = format!(
        "{name} is removed ({answer}), {killed} processes of {} were alive and none is left",
        testbed.cluster.nodes[victim].name
    );
    let removed_member = RemovedMember {
        node: leaving,
        victim: at(pick / 3, NODES),
        after_ms: pick / 9 % 1_500,
    };
    let mut undo_steps = vec![UndoStep::Readmit(removed_member)];
    if victim != leaving {
        undo_steps.push(UndoStep::Start(victim));
    }
    let nodes = vec![leaving, victim];
    Ok(InjectedFault::new(
        Fault::KillInMembership,
        nodes,
        evidence,
        undo_steps,
    ))
}

fn at(pick: u64, count: usize) -> usize {
    usize::try_from(pick % u64::try_from(count).unwrap()).unwrap()
}

/// Tries to add all removed members again, and starts those that were added. Returns messages for the report.
pub async fn readmit(testbed: &mut Testbed) -> Vec<String> {
    let mut messages = Vec::new();
    for removed_member in testbed.removed_members.clone() {
        let Some(answer) = request_readmission(testbed, removed_member.node).await else {
            continue;
        };
        testbed.removed_members.retain(|other| *other != removed_member);
        testbed.held[removed_member.node] = false;
        testbed.supervise();
        messages.push(answer);
        messages.extend(kill_meanwhile(testbed, removed_member).await);
    }
    messages
}

/// Returns the response if a node accepts the request.
async fn request_readmission(testbed: &Testbed, removed_member: usize) -> Option<String> {
    let body = format!(r#"{{"name": "{}"}}"#, testbed.cluster.nodes[removed_member].name);
    for node in (0..NODES).filter(|node| *node != removed_member && !testbed.held[*node]) {
        let request = testbed.cluster.nodes[node].rest.send("POST", "/members", &body);
        if let Ok(Ok((200, text))) = tokio::time::timeout(REQUEST_TIMEOUT, request).await {
            return Some(text);
        }
    }
    None
}

async fn kill_meanwhile(testbed: &mut Testbed, removed_member: RemovedMember) -> Option<String> {
    let victim = fault::free(testbed, removed_member.victim).ok()?;
    tokio::time::sleep(Duration::from_millis(removed_member.after_ms)).await;
    // It may have exited meanwhile, which `Testbed::supervise` records.
    testbed.supervise();
    let killed = processes::kill_all_of(&testbed.cluster.nodes[victim].dir);
    testbed.cluster.nodes[victim].reap();
    testbed.supervise();
    let names = [victim, removed_member.node].map(|node| testbed.cluster.nodes[node].name.clone());
    Some(format!(
        "{} ({killed} processes) was killed and started {} ms after {} could join",
        names[0], removed_member.after_ms, names[1]
    ))
}
