//! `make bench-partial`: partial failures on Patroni with etcd, and on Matriarch.
//!
//! The client commits in a new session five times a second. It uses Matriarch's virtual IP. Patroni has none, so there it tries all nodes
//! at once, which is faster than any balancer.

use super::patroni::{self, Patroni, Programs, Timings};
use super::system::{System, until};
use crate::{seconds, spread};
use matriarch_base::clock::boot_ns;
use matriarch_chaos::chaos::availability::{Client, Target, await_proven};
use matriarch_chaos::chaos::fault::Fault;
use matriarch_chaos::chaos::network::CLIENT_INTERFACE;
use matriarch_chaos::chaos::testbed::{Profile, Testbed, Tool};
use matriarch_chaos::chaos::{Error, inject_gray};
use std::net::Ipv4Addr;

/// Each fault, and the seconds for which it lasts unless the primary is replaced. That is twice Patroni's default `ttl` if it should be.
const FAULTS: [(Fault, u64); 5] = [
    (Fault::LossyLeader, 30),
    (Fault::HungDisk, 60),
    (Fault::ClientLink, 60),
    (Fault::HungPostmaster, 60),
    (Fault::NoSharedMemory, 60),
];

/// Measures both systems, and returns the table.
pub(crate) fn measure(trials: usize) -> Result<String, Error> {
    let programs = patroni::fetch()?;
    let theirs = column(Some(&programs), trials)?;
    let ours = column(None, trials)?;
    let mut text = format!(
        "`make bench-partial` (quorum commit, {trials} trials): longest time without a commit in a new session, s\n\n\
         | fault | lasts at most, s | Patroni + etcd, minimum settings | Matriarch |\n|---|---|---|---|\n"
    );
    for (row, (fault, length_s)) in FAULTS.iter().enumerate() {
        text += &format!(
            "| {} | {length_s} | {} | {} |\n",
            fault.name(),
            theirs[row],
            ours[row]
        );
    }
    Ok(text)
}

/// The results of Patroni, or without its programs those of Matriarch.
fn column(programs: Option<&Programs>, trials: usize) -> Result<Vec<String>, Error> {
    let profile = programs.map_or(
        Profile::Production {
            has_standby_site: false,
        },
        |_| Profile::Bare,
    );
    super::in_testbed(profile, Tool::Disk, async |testbed| {
        cells(testbed, programs, trials).await
    })
}

async fn cells(
    testbed: &mut Testbed,
    programs: Option<&Programs>,
    trials: usize,
) -> Result<Vec<String>, Error> {
    let (peer, targets) = match programs {
        Some(programs) => {
            let patroni = Patroni::new(programs, &Timings::LEAST, "quorum", Some(testbed))?;
            (Some(System::direct(patroni)?), add_client_addresses(testbed)?)
        }
        None => {
            testbed.start_with_stanza().await?;
            (None, Client::targets(testbed))
        }
    };
    let mut cells = Vec::new();
    for (fault, length_s) in FAULTS {
        let mut pauses = Vec::new();
        let mut changes = 0;
        for _ in 0..trials {
            let roles = match &peer {
                Some(peer) => peer.await_roles().await?,
                None => await_proven(testbed).await?,
            };
            let client = Client::start(targets.clone());
            client.await_commit(0).await?;
            inject_gray::apply_during(fault, testbed, roles, async {
                changes += usize::from(
                    until("another server", length_s, async || client.servers() > 1)
                        .await
                        .is_ok(),
                );
                pauses.push(seconds(client.longest_pause()));
            })
            .await?;
            // Only a restart brings the files back.
            if fault == Fault::NoSharedMemory && client.servers() == 1 {
                testbed.cluster.nodes[roles.0].postgres.kill_postmaster();
            }
            client.await_commit(boot_ns()).await?;
        }
        cells.push(format!("{}; replaced in {changes} of {trials}", spread(&pauses)));
        eprintln!("{}: {}", fault.name(), cells.last().unwrap());
    }
    Ok(cells)
}

/// Gives each node an address of its own on a second interface.
fn add_client_addresses(testbed: &Testbed) -> Result<Vec<Target>, Error> {
    let add = |node: u8| {
        let address = Ipv4Addr::new(10, 77, 0, 21 + node);
        testbed.network.add_client_link(node.into())?;
        testbed.network.node(node.into()).run(
            "ip",
            &["addr", "add", &address.to_string(), "dev", CLIENT_INTERFACE],
        )?;
        Ok(Target::Server(address))
    };
    (0..3).map(add).collect()
}
