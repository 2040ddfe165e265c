//! Faults of whole sites.

use crate::chaos::fault::{self, Fault, InjectedFault, UndoStep};
use crate::chaos::network::{Direction, Port};
use crate::chaos::production::poll;
use crate::chaos::testbed::{Testbed, seconds};
use crate::chaos::{Error, inject_disk};
use matriarch_base::clock::boot_ns;
use std::time::Duration;
use tokio::task::JoinSet;

/// A statement whose commit waits for the synchronous standbys.
pub const WRITE: &str = "SELECT pg_logical_emit_message(true, 'chaos', '')";
const WAIT_LIMIT: Duration = Duration::from_secs(60);

/// Injects one of these faults.
pub async fn inject(fault: Fault, testbed: &mut Testbed, pick: u64) -> Result<InjectedFault, Error> {
    let sites = testbed.cluster.options.sites;
    let home = sites[fault::primary(testbed).await?];
    let is_eligible =
        |site: &&str| fault == Fault::IsolateSite || (*site == home) == (fault == Fault::LosePrimarySite);
    let choice: Vec<&str> = sites.iter().copied().filter(is_eligible).collect();
    let site = choice[usize::try_from(pick).unwrap() % choice.len()];
    let nodes: Vec<usize> = (0..sites.len()).filter(|node| sites[*node] == site).collect();
    if fault == Fault::IsolateSite {
        let undo = vec![isolate(testbed, &nodes)?];
        return Ok(InjectedFault {
            without_majority: nodes.clone(),
            ..InjectedFault::new(fault, nodes, format!("site {site} is cut off"), undo)
        });
    }
    let rest = &testbed.cluster.nodes[nodes[0]].rest;
    let predicted = poll(
        "the status says that the loss of any site is survived",
        WAIT_LIMIT,
        async || {
            let status = rest.get_json("/status").await.unwrap_or_default();
            Ok(status["sites"]
                .as_array()
                .filter(|all| all.iter().all(|site| site["loss_is_survived"] == true))
                .map(drop))
        },
    );
    predicted
        .await
        .inspect_err(|why| testbed.violations.push(why.to_string()))?;
    // The cut comes first, because a machine without power resets no connection.
    let reconnect = isolate(testbed, &nodes)?;
    let resumed = next_commit(testbed, &nodes);
    let mut injected = inject_disk::cut_power(fault, testbed, &nodes)
        .unwrap_or_else(|why| InjectedFault::new(fault, nodes, format!("only cut off: {why}"), Vec::new()));
    injected.undo_steps.insert(0, reconnect);
    match resumed.await {
        Some(took) => {
            injected.evidence = format!(
                "site {site}: writes resumed after {took:.2} s; {}",
                injected.evidence
            )
        }
        None => testbed
            .violations
            .push(format!("writes did not resume without site {site}")),
    }
    Ok(injected)
}

/// Cuts these nodes off from all other nodes.
pub fn isolate(testbed: &mut Testbed, nodes: &[usize]) -> Result<UndoStep, Error> {
    let others = (0..testbed.cluster.nodes.len()).filter(|other| !nodes.contains(other));
    let directions = others.flat_map(|other| {
        nodes
            .iter()
            .flat_map(move |node| Direction::both(Port::Node(*node), Port::Node(other)))
    });
    testbed.cuts += 1;
    let name = format!("cut{}", testbed.cuts);
    testbed.network.cut(&name, &directions.collect::<Vec<_>>())?;
    Ok(UndoStep::Reconnect(name))
}

/// The seconds from this call until a node that is not one of `lost` acknowledges a commit; `None` if none does within a minute.
pub fn next_commit(testbed: &Testbed, lost: &[usize]) -> impl Future<Output = Option<f64>> + use<> {
    let began = boot_ns();
    let mut writers = JoinSet::new();
    for (_, node) in testbed
        .cluster
        .data_nodes()
        .iter()
        .enumerate()
        .filter(|(node, _)| !lost.contains(node))
    {
        let config = node.postgres.client_config();
        writers.spawn(async move {
            loop {
                if let Ok((client, connection)) = config.connect(tokio_postgres::NoTls).await {
                    tokio::spawn(connection);
                    while let Ok(rows) = client
                        .query_typed(&format!("{WRITE} WHERE NOT pg_is_in_recovery()"), &[])
                        .await
                    {
                        if !rows.is_empty() {
                            return seconds(boot_ns() - began);
                        }
                        tokio::time::sleep(Duration::from_millis(10)).await;
                    }
                }
                tokio::time::sleep(Duration::from_millis(50)).await;
            }
        });
    }
    async move {
        tokio::time::timeout(WAIT_LIMIT, writers.join_next())
            .await
            .ok()??
            .ok()
    }
}
