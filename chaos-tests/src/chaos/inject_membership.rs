//! Deaths around a change of membership: a standby is taken out while a node dies, and let in again while one dies.
//!
//! Who is taken out hears of it and ends; a service manager would start it again and again, and it would be refused. Here
//! it is started when it has been let in, which is asked for as soon as the cluster can decide: that may be long after
//! the fault is over, where others hold nodes down.

use crate::chaos::Error;
use crate::chaos::fault::{self, Fault, InjectedFault, UndoStep};
use crate::chaos::testbed::{NODES, Testbed};
use crate::processes;
use matriarch_base::clock::boot_ns;
use std::time::Duration;

/// An answer to an order that takes longer is not waited for: somebody may just have died.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(3);

/// How long a moment is waited for in which everybody is there.
const WAIT_NS: u64 = 10_000_000_000;

/// A member that was taken out and is to come back.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RemovedMember {
    /// Which.
    pub node: usize,
    /// Who dies while it joins, if it can be killed then.
    pub victim: usize,
    /// So long after it was started.
    pub after_ms: u64,
}

/// Takes a standby out, and kills a node while that is carried out.
pub async fn inject(testbed: &mut Testbed, pick: u64) -> Result<InjectedFault, Error> {
    if !testbed.removed_members.is_empty() {
        return Err("another one is out already".into());
    }
    let end = boot_ns() + WAIT_NS;
    while !testbed.cluster.is_converged().await {
        if boot_ns() > end {
            return Err("not every node was there for 10 s, and nobody takes one out then".into());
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
        "{name} is taken out ({answer}), {killed} processes of {} were alive and none is left",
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

/// Asks for everybody who was taken out to be let in, and starts who was. What it says is worth showing.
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

/// The answer, once somebody says that it may join.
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
    // It may have ended by itself meanwhile, which is noted where daemons are looked after.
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
