//! Site switches back and forth, each with one fault, while a client tries to write to every server of both sites.
//!
//! The operator only repeats `matriarch site switch`, and cancels a switch that cannot complete. Nothing is rebuilt by hand. A commit
//! that the wrong site acknowledges is missing in the final audit.

use super::audit::{self, Acknowledged};
use super::operator::{Terminal, node_file};
use super::server::{Server, await_primary};
use super::{Error, Production, poll, subscriber};
use crate::chaos::network::{Direction, Port};
use crate::chaos::rng::Rng;
use crate::chaos::testbed::{NODES, Testbed, seconds};
use crate::node::Node;
use matriarch_base::clock::boot_ns;
use std::time::Duration;
use tokio::sync::mpsc;
use tokio::task::JoinSet;

const WAIT_LIMIT: Duration = Duration::from_secs(120);
/// Attempts of a switch before it is canceled.
const ATTEMPTS: usize = 3;

#[derive(Clone, Copy, Debug)]
enum Fault {
    None,
    KillNode,
    KillDaemon,
    KillSite,
    IsolateNode,
    SeparateSites,
}

/// Each fault, and whether it hits the leader of the site that is promoted rather than the primary. Their number is odd, so that each
/// comes in both directions.
const FAULTS: [(Fault, bool); 11] = [
    (Fault::None, false),
    (Fault::KillNode, false),
    (Fault::KillNode, true),
    (Fault::SeparateSites, false),
    (Fault::IsolateNode, false),
    (Fault::IsolateNode, true),
    (Fault::KillSite, false),
    (Fault::KillSite, true),
    (Fault::KillDaemon, false),
    (Fault::KillDaemon, true),
    (Fault::SeparateSites, true),
];

/// Makes at least `count` switches, ending at the first site, and returns the violations.
pub async fn run(testbed: &mut Testbed, count: usize, seed: u64) -> Result<Vec<String>, Error> {
    testbed.start().await?;
    let production = testbed
        .production
        .as_mut()
        .ok_or("site switches need the production profile")?;
    production.start(&testbed.cluster).await?;
    let second = production
        .standby_site
        .as_ref()
        .ok_or("site switches need a second site")?;
    let servers = [production.members.clone(), second.members.clone()];
    let terminals = [production.terminals.clone(), second.terminals.clone()];
    let ((rows, mut acknowledged), mut writers) = (mpsc::unbounded_channel(), JoinSet::new());
    for (writer, server) in servers.concat().into_iter().enumerate() {
        writers.spawn(write(writer, server, rows.clone()));
    }
    let mut rng = Rng::new(seed);
    let mut expected = Acknowledged::default();
    let mut last = boot_ns();
    for round in 0..count.next_multiple_of(2) {
        let (from, to, (fault, hits_next)) = (round % 2, 1 - round % 2, FAULTS[round % FAULTS.len()]);
        let leaders = await_leaders(&servers[from], &servers[to]).await?;
        // Otherwise the fault would come while the command is still waiting to begin.
        for leader in [from * NODES + leaders.0, to * NODES + leaders.1] {
            let rest = node(testbed, leader).rest.clone();
            let is_ready = |site: &serde_json::Value| {
                site["obstacle"].is_null() && site["others"][0]["is_reachable"] == true
            };
            poll("both sites to be ready", WAIT_LIMIT, async || {
                Ok(rest.get_json("/site").await.filter(is_ready))
            })
            .await?;
        }
        let victim = if hits_next {
            to * NODES + leaders.1
        } else {
            from * NODES + leaders.0
        };
        let command = format!(
            "site switch --force --to {}",
            node_file(node(testbed, to * NODES)).display()
        );
        let terminal = rng.pick(&terminals[from]);
        let delay_ms = rng.between(0, 2_000);
        let hold_ms = rng.between(1_000, 8_000);
        let disturb = async {
            tokio::time::sleep(Duration::from_millis(delay_ms)).await;
            inject(testbed, fault, victim, Duration::from_millis(hold_ms)).await
        };
        let (first, injected) = tokio::join!(terminal.run(&command), disturb);
        injected?;
        if let Err(why) = first {
            eprintln!("  {why}");
            complete(terminal, &command).await?;
        }
        await_leaders(&servers[to], &servers[from]).await?;
        let mut pause = 0;
        while let Ok((writer, seq, at)) = acknowledged.try_recv() {
            expected.add_row(subscriber::DATABASE, writer, seq);
            pause = pause.max(u64::saturating_sub(at, last));
            last = at;
        }
        eprintln!(
            "switch {}: {fault:?} at node {victim} after {delay_ms} ms for {hold_ms} ms; no commit for {:.1} s",
            round + 1,
            seconds(pause)
        );
    }
    writers.shutdown().await;
    eprintln!("auditing {} acknowledged rows", expected.count());
    let mut violations: Vec<String> = testbed
        .daemon_exits
        .iter()
        .map(|(.., how)| format!("a daemon exited: {how}"))
        .collect();
    let production: &mut Production = testbed.production.as_mut().expect("it was there");
    violations.extend(
        production
            .rebuild_followers(&testbed.cluster, WAIT_LIMIT)
            .await
            .iter()
            .map(ToString::to_string),
    );
    violations.extend(production.standby_site.iter().flat_map(|site| site.exits.clone()));
    violations.extend(
        audit::run(production, expected, WAIT_LIMIT)
            .await?
            .into_iter()
            .map(|finding| finding.message),
    );
    Ok(violations)
}

/// Sends the writer, number and time of every acknowledged row.
async fn write(writer: usize, server: Server, rows: mpsc::UnboundedSender<(usize, u64, u64)>) {
    for seq in 0..u64::MAX {
        let insert = format!("INSERT INTO writer_rows VALUES ({writer}, {seq})");
        let is_acknowledged = server.query(subscriber::DATABASE, &insert).await.is_ok();
        if !is_acknowledged || rows.send((writer, seq, boot_ns())).is_err() {
            tokio::time::sleep(Duration::from_millis(200)).await;
        }
    }
}

/// Repeats a command as an operator would, because the injected faults may make it fail. Prints every failed attempt.
async fn complete(terminal: &Terminal, command: &str) -> Result<(), Error> {
    for attempt in 1..=3 * ATTEMPTS {
        tokio::time::sleep(Duration::from_secs(3)).await;
        match terminal.run(command).await {
            Ok(_) => return Ok(()),
            Err(why) => eprintln!("  attempt {attempt} failed: {why}"),
        }
        if attempt % ATTEMPTS == 0 {
            eprintln!(
                "  canceling: {:?}",
                terminal
                    .run(&format!("{command} --cancel"))
                    .await
                    .map_err(|why| why.to_string())
            );
        }
    }
    Err("a site switch could not be completed".into())
}

/// Waits until all other servers of both sites stream the primary's new WAL; returns the primary and the standby leader.
async fn await_leaders(first: &[Server], second: &[Server]) -> Result<(usize, usize), Error> {
    poll("all servers to follow the primary", WAIT_LIMIT, async || {
        let primary = await_primary(first).await?;
        let position = first[primary]
            .query("postgres", crate::chaos::inject_site::WRITE)
            .await?
            .concat();
        let follows =
            format!("pg_last_wal_replay_lsn() >= '{position}' AND EXISTS (SELECT FROM pg_stat_wal_receiver)");
        for server in first
            .iter()
            .chain(second)
            .filter(|server| server.name != first[primary].name)
        {
            server
                .until("new WAL", Duration::from_secs(5), "postgres", &follows)
                .await?;
        }
        for (leader, server) in second.iter().enumerate() {
            if server
                .holds("postgres", "current_setting('primary_conninfo') LIKE '%(far)%'")
                .await?
            {
                return Ok(Some((primary, leader)));
            }
        }
        Ok(None)
    })
    .await
}

/// The nodes of the second site come after those of the first.
fn node(testbed: &mut Testbed, index: usize) -> &mut Node {
    match index.checked_sub(NODES) {
        None => &mut testbed.cluster.nodes[index],
        Some(index) => &mut testbed.standby_site().expect("it was there").cluster.nodes[index],
    }
}

async fn inject(testbed: &mut Testbed, fault: Fault, victim: usize, hold: Duration) -> Result<(), Error> {
    let is_site = matches!(fault, Fault::KillSite | Fault::SeparateSites);
    let (hit, others): (Vec<usize>, Vec<usize>) =
        (0..2 * NODES).partition(|index| *index == victim || (is_site && index / NODES == victim / NODES));
    let cuts = matches!(fault, Fault::IsolateNode | Fault::SeparateSites);
    match fault {
        Fault::None => return Ok(()),
        Fault::KillDaemon => node(testbed, victim).kill_daemon(),
        Fault::KillNode | Fault::KillSite => hit.iter().for_each(|index| node(testbed, *index).kill_all()),
        Fault::IsolateNode | Fault::SeparateSites => {
            let directions = hit.iter().flat_map(|one| {
                others
                    .iter()
                    .flat_map(|other| Direction::both(Port::Node(*one), Port::Node(*other)))
            });
            testbed.network.cut("sites", &directions.collect::<Vec<_>>())?;
        }
    }
    tokio::time::sleep(hold).await;
    if cuts {
        testbed.network.heal("sites")?;
    }
    testbed.supervise();
    Ok(())
}
