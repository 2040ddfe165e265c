//! Timing faults: crashes during a promotion, base backup or rewind; rolling restarts; clock jumps and drift.

use crate::chaos::Error;
use crate::chaos::fault::{self, Fault, InjectedFault, UndoStep};
use crate::chaos::inject_process::kill_nodes;
use crate::chaos::testbed::{NODES, Testbed};
use crate::processes;
use matriarch_base::clock::boot_ns;
use std::time::Duration;

/// Time limit for the targeted operation to begin.
const WAIT_NS: u64 = 15_000_000_000;
/// Time limit for a clean stop.
const STOP_NS: u64 = 60_000_000_000;

/// The interval between the two readings that measure a clock's rate.
const SAMPLE_INTERVAL: Duration = Duration::from_secs(1);

/// Injects one of these faults.
pub async fn inject(fault: Fault, testbed: &mut Testbed, pick: u64) -> Result<InjectedFault, Error> {
    match fault {
        Fault::RollingRestart => rolling_restart(testbed).await,
        Fault::RollingStop => rolling_stop(testbed).await,
        Fault::KillInPromote => kill_in_promote(testbed).await,
        Fault::KillInBackup => kill_in_backup(testbed, pick).await,
        Fault::KillInRewind => kill_in_rewind(testbed).await,
        Fault::Switchover => switchover(testbed, pick).await,
        Fault::KillInSwitchover => kill_in_switchover(testbed, pick).await,
        _ => {
            let node = fault::any(testbed, pick)?;
            let hours = [-24, -1, 1, 24][usize::try_from(pick / 8 % 4).unwrap()];
            // After a backup that is dated in the future, pgBackRest refuses full backups until that time, and the audit needs one.
            let offset_s = match hours * 3600 {
                ahead if ahead > 0 && testbed.cluster.options.takes_backups => 120,
                offset_s => offset_s,
            };
            testbed.preload(node)?.set_clock(offset_s, 100)?;
            let now = testbed.cluster.nodes[node]
                .postgres
                .sql("SELECT extract(epoch FROM now())::bigint")
                .await;
            let here = i64::try_from(matriarch_base::clock::wall_ms() / 1000).unwrap();
            let server_time = now.as_ref().ok().and_then(|text| text.parse::<i64>().ok());
            let Some(server_time) =
                server_time.filter(|server_time| (server_time - here - offset_s).abs() <= 60)
            else {
                testbed.preload(node)?.set_clock(0, 100)?;
                return Err(format!("the clock did not jump: {now:?} at {here}").into());
            };
            let evidence = format!("PostgreSQL's clock is {} s off", server_time - here);
            Ok(InjectedFault::new(
                fault,
                vec![node],
                evidence,
                vec![UndoStep::SetClock(node)],
            ))
        }
    }
}

/// Makes a wall clock run slow or fast. The evidence is the rate that PostgreSQL reports.
pub async fn drift(testbed: &mut Testbed, pick: u64) -> Result<InjectedFault, Error> {
    let node = fault::any(testbed, pick)?;
    let percent = [50, 80, 120, 200][usize::try_from(pick / 8 % 4).unwrap()];
    testbed.preload(node)?.set_clock(0, percent)?;
    match clock_rate(testbed, node).await {
        Ok(pace) if (pace - f64::from(percent) / 100.0).abs() < 0.1 => {
            let evidence = format!("PostgreSQL's clock runs at {pace:.2} of its pace");
            let undo_steps = vec![UndoStep::SetClock(node)];
            Ok(InjectedFault::new(
                Fault::ClockDrift,
                vec![node],
                evidence,
                undo_steps,
            ))
        }
        outcome => {
            testbed.preload(node)?.set_clock(0, 100)?;
            Err(format!("the clock did not drift: {outcome:?}, not {percent} %").into())
        }
    }
}

/// Measures the rate of PostgreSQL's clock on a node.
async fn clock_rate(testbed: &Testbed, node: usize) -> Result<f64, Error> {
    let probe = async || {
        let text = testbed.cluster.nodes[node]
            .postgres
            .sql("SELECT (extract(epoch FROM clock_timestamp()) * 1000000)::bigint")
            .await?;
        let server_time: i64 = text.parse().map_err(|_| "no clock was read")?;
        Ok::<_, Error>((boot_ns(), server_time))
    };
    let first = probe().await?;
    tokio::time::sleep(SAMPLE_INTERVAL).await;
    let second = probe().await?;
    Ok((second.1 - first.1) as f64 * 1e3 / (second.0 - first.0) as f64)
}

/// Polls rapidly for a state that may last only milliseconds.
async fn busy_wait<T>(what: &str, mut probe: impl FnMut() -> Option<T>) -> Result<T, Error> {
    let end = boot_ns() + WAIT_NS;
    loop {
        if let Some(found) = probe() {
            return Ok(found);
        }
        if boot_ns() > end {
            return Err(format!("{what} was not seen within 15 s").into());
        }
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
}

async fn kill_in_promote(testbed: &mut Testbed) -> Result<InjectedFault, Error> {
    let node = fault::primary(testbed).await?;
    let others = testbed.cluster.others(node);
    let marks: Vec<usize> = others
        .iter()
        .map(|i| testbed.cluster.nodes[*i].log().len())
        .collect();
    let first = kill_nodes(Fault::KillInPromote, testbed, &[node])?;
    let promoting = "received promote request";
    let caught = busy_wait("a promotion", || {
        others.iter().zip(&marks).find_map(|(i, mark)| {
            let log = testbed.cluster.nodes[*i].log_since(*mark);
            log.contains(promoting).then_some(*i)
        })
    })
    .await;
    let Ok(second) = caught else {
        return Ok(InjectedFault {
            evidence: "the primary was killed, but no promotion was caught".into(),
            ..first
        });
    };
    let killed = kill_nodes(Fault::KillInPromote, testbed, &[second]);
    let Ok(injected) = killed else { return Ok(first) };
    let mut nodes = first.nodes.clone();
    nodes.push(second);
    Ok(InjectedFault {
        evidence: format!(
            "{} had received its promote request and was killed",
            testbed.cluster.nodes[second].name
        ),
        undo_steps: [first.undo_steps, injected.undo_steps].concat(),
        nodes,
        ..injected
    })
}

/// Catches a tool of a node and kills the whole node while it runs.
async fn kill_with_tool(
    fault: Fault,
    testbed: &mut Testbed,
    node: usize,
    tool: &str,
) -> Result<InjectedFault, Error> {
    let dir = testbed.cluster.nodes[node].dir.clone();
    let found = busy_wait(tool, || {
        processes::of(&dir)
            .into_iter()
            .find(|process| process.program() == tool)
    })
    .await;
    let seen = match found {
        Ok(process) => format!("{tool} {} ran and was killed with its node", process.pid),
        Err(why) => return Err(why),
    };
    let injected = kill_nodes(fault, testbed, &[node])?;
    Ok(InjectedFault {
        evidence: seen,
        ..injected
    })
}

async fn kill_in_backup(testbed: &mut Testbed, pick: u64) -> Result<InjectedFault, Error> {
    let node = fault::standby(testbed, pick).await?;
    kill_nodes(Fault::KillInBackup, testbed, &[node])?;
    // It may be gone already, where the node was about to copy anyway.
    let _ = std::fs::remove_dir_all(testbed.cluster.nodes[node].data_dir());
    testbed.held[node] = false;
    testbed.supervise();
    kill_with_tool(Fault::KillInBackup, testbed, node, "pg_basebackup").await
}

async fn kill_in_rewind(testbed: &mut Testbed) -> Result<InjectedFault, Error> {
    let node = fault::primary(testbed).await?;
    kill_nodes(Fault::KillInRewind, testbed, &[node])?;
    let end = boot_ns() + WAIT_NS;
    while testbed.cluster.primary().await.is_none_or(|other| other == node) {
        if boot_ns() > end {
            break;
        }
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    testbed.held[node] = false;
    testbed.supervise();
    kill_with_tool(Fault::KillInRewind, testbed, node, "pg_rewind").await
}

/// Requests a switchover. A refusal is a valid response, but does not count as a fault.
pub async fn request_switchover(testbed: &Testbed, from: usize, to: usize) -> Result<String, Error> {
    let name = |node: usize| &testbed.cluster.nodes[node].name;
    let body = format!(r#"{{"leader": "{}", "candidate": "{}"}}"#, name(from), name(to));
    match testbed.cluster.nodes[from]
        .rest
        .send("POST", "/switchover", &body)
        .await
    {
        Ok((200, text)) => Ok(text),
        Ok((status, text)) => Err(format!("{status}: {text}").into()),
        Err(why) => Err(format!("no answer: {why}").into()),
    }
}

/// Switches over, and back.
async fn switchover(testbed: &Testbed, pick: u64) -> Result<InjectedFault, Error> {
    let from = fault::primary(testbed).await?;
    let to = fault::standby(testbed, pick).await?;
    let mut messages = vec![request_switchover(testbed, from, to).await?];
    // Switching back needs the former primary to stream again, which other faults may prevent.
    let end = boot_ns() + WAIT_NS;
    while !testbed.cluster.nodes[from].rest.is_streaming().await && boot_ns() < end {
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    messages.push(
        request_switchover(testbed, to, from)
            .await
            .unwrap_or_else(|why| why.to_string()),
    );
    let nodes = vec![from, to];
    let evidence = messages.join("; ");
    Ok(InjectedFault::new(Fault::Switchover, nodes, evidence, Vec::new()))
}

async fn kill_in_switchover(testbed: &mut Testbed, pick: u64) -> Result<InjectedFault, Error> {
    let from = fault::primary(testbed).await?;
    let to = fault::standby(testbed, pick).await?;
    let mark = testbed.cluster.nodes[from].log().len();
    {
        let caught = busy_wait("the stop of the primary", || {
            let log = testbed.cluster.nodes[from].log_since(mark);
            log.contains("received fast shutdown request").then_some(())
        });
        // The requesting client disconnects when the shutdown is observed.
        tokio::select! {
            caught = caught => caught?,
            answer = request_switchover(testbed, from, to) => {
                return Err(format!("it was over before it was seen to begin: {answer:?}").into());
            }
        }
    }
    let injected = kill_nodes(Fault::KillInSwitchover, testbed, &[to])?;
    let from = &testbed.cluster.nodes[from].name;
    let to = &testbed.cluster.nodes[to].name;
    let evidence = format!("{from} was stopping for {to}, which was killed");
    Ok(InjectedFault { evidence, ..injected })
}

async fn rolling_restart(testbed: &mut Testbed) -> Result<InjectedFault, Error> {
    let mut pids = Vec::new();
    for node in 0..NODES {
        if fault::free(testbed, node).is_err() {
            continue;
        }
        let old = testbed.cluster.nodes[node].daemon_pid();
        testbed.cluster.nodes[node].kill_daemon();
        testbed.cluster.nodes[node].start();
        pids.push((old, testbed.cluster.nodes[node].daemon_pid()));
        await_answer(testbed, node).await;
    }
    let evidence = format!("daemons before and after: {pids:?}");
    Ok(InjectedFault::new(
        Fault::RollingRestart,
        vec![0, 1, 2],
        evidence,
        Vec::new(),
    ))
}

async fn rolling_stop(testbed: &mut Testbed) -> Result<InjectedFault, Error> {
    let mut took = Vec::new();
    for node in 0..NODES {
        if fault::free(testbed, node).is_err() {
            continue;
        }
        let started = boot_ns();
        testbed.cluster.nodes[node].terminate();
        while testbed.cluster.nodes[node].exit().is_none() {
            if boot_ns() - started > STOP_NS {
                return Err(format!("{} did not stop within 60 s", testbed.cluster.nodes[node].name).into());
            }
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
        took.push((boot_ns() - started) / 1_000_000);
        testbed.cluster.nodes[node].start();
        await_answer(testbed, node).await;
    }
    let evidence = format!("daemons ended after {took:?} ms");
    Ok(InjectedFault::new(
        Fault::RollingStop,
        vec![0, 1, 2],
        evidence,
        Vec::new(),
    ))
}

async fn await_answer(testbed: &Testbed, node: usize) {
    let end = boot_ns() + WAIT_NS;
    while testbed.cluster.nodes[node].rest.get("/patroni").await.is_none() && boot_ns() < end {
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}
