//! Network faults: partitions inside the switch, verified by the packets that they drop.

use crate::addresses::POSTGRES_PORT;
use crate::chaos::Error;
use crate::chaos::delayed_link::{Delay, DelayedLink};
use crate::chaos::fault::{self, Fault, InjectedFault, UndoStep};
use crate::chaos::network::{Direction, PacketLoss, Port};
use crate::chaos::testbed::{NODES, Testbed};
use matriarch_base::clock::boot_ns;
use std::time::Duration;

/// Time limit for a partition to drop its first packet. Daemons send several a second, PostgreSQL only when it has data.
const EVIDENCE_NS: u64 = 5_000_000_000;

/// Injects one of these faults.
pub async fn inject(fault: Fault, testbed: &mut Testbed, pick: u64) -> Result<InjectedFault, Error> {
    let (nodes, without_majority, directions) = directions(fault, testbed, pick).await?;
    testbed.cuts += 1;
    let name = format!("cut{}", testbed.cuts);
    testbed.network.cut(&name, &directions)?;
    let counts = match evidence(testbed, &name, fault).await {
        Ok(counts) => counts,
        Err(why) => {
            testbed.network.heal(&name)?;
            return Err(why);
        }
    };
    let names: Vec<&str> = nodes
        .iter()
        .map(|i| testbed.cluster.nodes[*i].name.as_str())
        .collect();
    let evidence = format!(
        "{}: {} directions cut, packets dropped {counts:?}",
        names.join(" "),
        directions.len()
    );
    let injected = InjectedFault::new(fault, nodes, evidence, vec![UndoStep::Reconnect(name)]);
    Ok(InjectedFault {
        without_majority,
        ..injected
    })
}

/// Delays the links of all nodes. The evidence is that frames were forwarded and reordered.
pub async fn delay(testbed: &mut Testbed, pick: u64) -> Result<InjectedFault, Error> {
    if !testbed.delayed_links.is_empty() {
        return Err("the cables are slow already".into());
    }
    for node in 0..NODES {
        match testbed
            .network
            .connect_with_delay(node, Delay::Random(pick.wrapping_add(node as u64)))
        {
            Ok(cable) => testbed.delayed_links.push(cable),
            Err(why) => {
                remove_delay(testbed);
                return Err(why);
            }
        }
    }
    let end = boot_ns() + EVIDENCE_NS;
    loop {
        let counts: Vec<[u64; 3]> = testbed.delayed_links.iter().map(DelayedLink::counts).collect();
        if counts.iter().any(|[_, overtook, _]| *overtook > 0) {
            let evidence = format!("frames delayed, reordered, duplicated: {counts:?} so far");
            let nodes = (0..NODES).collect();
            return Ok(InjectedFault::new(
                Fault::Delay,
                nodes,
                evidence,
                vec![UndoStep::RemoveDelay],
            ));
        }
        if boot_ns() > end {
            remove_delay(testbed);
            return Err(format!("no frame overtook another: {counts:?}").into());
        }
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

/// Removes the delay, and returns messages for the report.
pub fn remove_delay(testbed: &mut Testbed) -> Vec<String> {
    let counts: Vec<[u64; 3]> = testbed
        .delayed_links
        .drain(..)
        .map(|cable| cable.counts())
        .collect();
    let mut messages = vec![format!("frames delayed, reordered, duplicated: {counts:?}")];
    messages
        .extend((0..NODES).filter_map(|node| super::fault::message(testbed.network.connect_directly(node))));
    messages
}

type Plan = (Vec<usize>, Vec<usize>, Vec<Direction>);

/// Returns the affected nodes, the nodes left without a majority, and the directions to cut.
async fn directions(fault: Fault, testbed: &Testbed, pick: u64) -> Result<Plan, Error> {
    let unseen = "no primary was to be seen";
    let cluster = &testbed.cluster;
    let from_others = |node: usize| {
        let others = cluster.others(node).into_iter();
        others.map(move |other| Direction::one(Port::Node(other), Port::Node(node)))
    };
    let to_others = |node: usize| {
        let others = cluster.others(node).into_iter();
        others.map(move |other| Direction::one(Port::Node(node), Port::Node(other)))
    };
    let around = |node: usize| from_others(node).chain(to_others(node)).collect::<Vec<_>>();
    Ok(match fault {
        Fault::CutPrimary => {
            let node = cluster.primary().await.ok_or(unseen)?;
            (vec![node], vec![node], around(node))
        }
        Fault::IsolatePrimary => {
            let node = cluster.primary().await.ok_or(unseen)?;
            let mut directions = around(node);
            directions.extend(Direction::both(Port::Node(node), Port::Clients));
            (vec![node], vec![node], directions)
        }
        Fault::CutLeader => {
            let node = cluster
                .raft_leader()
                .await
                .ok_or("no Raft leader was to be seen")?;
            (vec![node], vec![node], around(node))
        }
        Fault::CutStandby => {
            let node = fault::standby(testbed, pick).await?;
            (vec![node], vec![node], around(node))
        }
        Fault::OneWayOut => {
            let node = cluster.primary().await.ok_or(unseen)?;
            (vec![node], vec![node], to_others(node).collect())
        }
        Fault::OneWayIn => {
            let node = cluster.primary().await.ok_or(unseen)?;
            (vec![node], vec![node], from_others(node).collect())
        }
        Fault::HalfOpen => {
            let node = cluster.primary().await.ok_or(unseen)?;
            let standby = fault::standby(testbed, pick).await?;
            let direction = Direction {
                source_port: Some(POSTGRES_PORT),
                ..Direction::one(Port::Node(node), Port::Node(standby))
            };
            (vec![standby], Vec::new(), vec![direction])
        }
        Fault::CutSites => {
            let pairs = (0..NODES).flat_map(|here| (NODES..2 * NODES).map(move |there| (here, there)));
            let directions =
                pairs.flat_map(|(here, there)| Direction::both(Port::Node(here), Port::Node(there)));
            (Vec::new(), Vec::new(), directions.collect())
        }
        Fault::Ring => {
            let backwards = [(1, 0), (2, 1), (0, 2)];
            let directions = backwards.map(|(a, b)| Direction::one(Port::Node(a), Port::Node(b)));
            (vec![0, 1, 2], vec![0, 1, 2], directions.to_vec())
        }
        Fault::CutLink => {
            let spared = usize::try_from(pick % 3).unwrap();
            let pair = cluster.others(spared);
            let directions = Direction::both(Port::Node(pair[0]), Port::Node(pair[1]));
            (pair, Vec::new(), directions.to_vec())
        }
        Fault::Lossy | Fault::SlowLink => {
            let loss = match fault {
                Fault::Lossy => PacketLoss::Percent(25),
                _ => PacketLoss::Above(40_000),
            };
            let directions = (0..3)
                .flat_map(to_others)
                .map(|direction| Direction { loss, ..direction });
            (vec![0, 1, 2], Vec::new(), directions.collect())
        }
        _ => {
            let directions = (0..3).flat_map(to_others).collect();
            (vec![0, 1, 2], vec![0, 1, 2], directions)
        }
    })
}

/// Returns the dropped packets for each direction once all have dropped one, or at the deadline if any has.
async fn evidence(testbed: &Testbed, name: &str, fault: Fault) -> Result<Vec<u64>, Error> {
    let end = boot_ns() + EVIDENCE_NS;
    loop {
        let counts = testbed.network.dropped_packets(name)?;
        // Between the sites, only the primary and the standby leader exchange packets.
        let is_proven = fault == Fault::CutSites && counts.iter().any(|count| *count > 0);
        if is_proven || counts.iter().all(|count| *count > 0) {
            return Ok(counts);
        }
        if boot_ns() > end {
            // Nodes that another fault holds down send nothing.
            let any = counts.iter().any(|count| *count > 0);
            return if any {
                Ok(counts)
            } else {
                Err("the cut dropped no packets".into())
            };
        }
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}
