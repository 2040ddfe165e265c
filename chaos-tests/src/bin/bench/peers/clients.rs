//! `make bench-slowest`: the slowest of nine clients at a virtual IP, on the files of `matriarch init --vip`, and on Patroni with HAProxy
//! and keepalived on every node.

use super::patroni::{self, Patroni, Programs, Timings};
use super::system::{System, until};
use crate::spread;
use matriarch_base::clock::boot_ns;
use matriarch_chaos::addresses::{POSTGRES_PORT, REST_PORT};
use matriarch_chaos::applications::{self, Applications, Experience};
use matriarch_chaos::chaos::Error;
use matriarch_chaos::chaos::availability::await_proven;
use matriarch_chaos::chaos::network;
use matriarch_chaos::chaos::production::VIRTUAL_IP;
use matriarch_chaos::chaos::testbed::{Profile, Testbed, Tool};
use matriarch_chaos::generated;
use matriarch_chaos::third_party::{Running, program};
use matriarch_core::cluster::{ClientTls, Endpoint};
use matriarch_core::connect::{Route, Selection};
use std::process::{Command, Stdio};
use std::time::Duration;

/// A client that has not committed this long after the event hangs. That is twice Patroni's shortest `ttl`.
const LIMIT: Duration = Duration::from_secs(40);
const DEADLINE_S: u64 = 120;

#[derive(Clone, Copy, PartialEq)]
enum Event {
    Switchover,
    Postmaster,
    Stop,
    PowerLoss,
    Partition,
}

/// Its name, the event, and whether that strikes the primary and the holder of the address.
type Row = (&'static str, Event, bool, bool);

const ROWS: [Row; 8] = [
    ("switchover", Event::Switchover, true, false),
    ("postmaster killed", Event::Postmaster, true, false),
    ("planned stop of the holder", Event::Stop, false, true),
    (
        "planned stop of a holder that is the primary",
        Event::Stop,
        true,
        true,
    ),
    ("power loss of the primary", Event::PowerLoss, true, false),
    ("power loss of the holder", Event::PowerLoss, false, true),
    (
        "power loss of a holder that is the primary",
        Event::PowerLoss,
        true,
        true,
    ),
    (
        "partition of a holder that is the primary",
        Event::Partition,
        true,
        true,
    ),
];

/// Measures the rows whose name contains `only`, and returns the table.
pub(crate) fn measure(trials: usize, only: &str, has_peer: bool) -> Result<String, Error> {
    let programs = has_peer.then(patroni::fetch).transpose()?;
    let mut text = format!(
        "`make bench-slowest` ({trials} trials): pause of the slowest client beyond its own statement, s, median (min-max); most errors of \
         one session, and of one client that connects for each statement\n\n\
         | event | Matriarch | Patroni + etcd + HAProxy + keepalived, minimum settings |\n|---|---|---|\n"
    );
    for row in ROWS.into_iter().filter(|row| row.0.contains(only)) {
        let theirs = programs
            .as_ref()
            .map(|programs| cell(Some(programs), row, trials))
            .transpose()?;
        let line = format!(
            "| {} | {} | {} |\n",
            row.0,
            cell(None, row, trials)?,
            theirs.unwrap_or_default()
        );
        eprint!("{line}");
        text += &line;
    }
    Ok(text)
}

/// Each trial has a new cluster, so that it does not depend on the recovery from the last one.
fn cell(programs: Option<&Programs>, row: Row, trials: usize) -> Result<String, Error> {
    let (mut pauses, mut hanging, mut errors) = (Vec::new(), 0, [0, 0]);
    for _ in 0..trials {
        let (all, has_hung) = super::in_testbed(Profile::Bare, Tool::Nft, async |testbed| {
            trial(testbed, programs, row).await
        })?;
        for one in &all {
            eprintln!(
                "{}: {} {}: {:.2} s {:?}",
                row.0,
                one.driver,
                one.kind,
                one.pause_s,
                one.errors.first()
            );
            let most = &mut errors[usize::from(one.kind == "visitor")];
            *most = one.errors.len().max(*most);
        }
        hanging += usize::from(has_hung);
        pauses.push(all.iter().map(|one| one.pause_s).fold(0.0, f64::max));
    }
    let pause = match hanging {
        0 => spread(&pauses),
        count => format!("hangs in {count} of {trials}"),
    };
    Ok(format!("{pause}; {} and {} errors", errors[0], errors[1]))
}

/// Returns what the clients have noticed, and whether one hangs.
async fn trial(
    testbed: &mut Testbed,
    programs: Option<&Programs>,
    (_, event, of_primary, of_holder): Row,
) -> Result<(Vec<Experience>, bool), Error> {
    let mut site = Site::start(testbed, programs).await?;
    let (primary, holder) = site.arrange(of_primary && of_holder).await?;
    let clients = Applications::start(site.testbed.cluster.dir(), &site.strings)?;
    // The Java program is compiled first.
    if !clients.all_commit(LIMIT).await {
        return Err(format!("the clients cannot commit: {:?}", clients.experiences(0)).into());
    }
    tokio::time::sleep(Duration::from_secs(2)).await;
    let since = boot_ns();
    site.strike(event, if of_primary { primary } else { holder })
        .await?;
    let has_hung = !(clients.all_commit(LIMIT).await && clients.all_commit(LIMIT).await);
    Ok((clients.experiences(since), has_hung))
}

/// The testbed's own cluster, or Patroni in its place.
struct Site<'a> {
    /// keepalived and HAProxy of each of Patroni's nodes.
    frontends: [Vec<Running>; 3],
    peer: Option<System>,
    testbed: &'a mut Testbed,
    strings: Vec<String>,
}

impl<'a> Site<'a> {
    async fn start(testbed: &'a mut Testbed, programs: Option<&Programs>) -> Result<Self, Error> {
        let patroni =
            programs.map(|programs| Patroni::new(programs, &Timings::LEAST, "quorum", Some(testbed)));
        let mut site = Self {
            frontends: Default::default(),
            peer: patroni.transpose()?.map(System::direct).transpose()?,
            testbed,
            strings: Vec::new(),
        };
        if let Some(peer) = &site.peer {
            peer.run(peer.await_converged(DEADLINE_S).await?, &applications::setup())
                .await?;
            (0..3).try_for_each(|node| site.start_frontend(node))?;
            let route = Route {
                hosts: vec![Endpoint {
                    host: VIRTUAL_IP.to_string(),
                    port: 5_000,
                }],
                is_virtual_ip: true,
                selection: Selection::Proxy,
                sslmode: ClientTls::Prefer,
                strings: Default::default(),
            };
            site.strings = applications::PROGRAMS
                .iter()
                .filter_map(|it| route.string(it.0, ("app", "postgres")))
                .collect();
        } else {
            generated::in_network(
                &mut site.testbed.cluster,
                &format!("--vip {VIRTUAL_IP}/24"),
                |_| (),
            )
            .await;
            site.testbed.start().await?;
            await_proven(site.testbed).await?;
            let cluster = &site.testbed.cluster;
            cluster.sql(&applications::setup()).await;
            std::fs::copy(generated::ca_file(cluster), cluster.dir().join("ca.crt"))?;
            site.strings = applications::strings(&cluster.nodes[0], "").await;
        }
        Ok(site)
    }

    fn start_frontend(&mut self, node: usize) -> Result<(), Error> {
        let mut haproxy = Timings::LEAST
            .haproxy()
            .replace(":5432", &format!(":{POSTGRES_PORT}"))
            .replace("8008", &REST_PORT.to_string());
        for other in 0..3 {
            haproxy = haproxy.replace(&format!("10.0.0.1{}", other + 1), &network::ip(other).to_string());
        }
        let keepalived = format!(
            "vrrp_instance one {{\n interface eth0\n virtual_router_id 51\n state BACKUP\n nopreempt\n advert_int 1\n virtual_ipaddress \
             {{\n {VIRTUAL_IP}/24\n }}\n}}\n"
        );
        let dir = self.testbed.cluster.dir().join(format!("frontend{node}"));
        std::fs::create_dir_all(&dir)?;
        let pid_files = ["--dont-fork", "--vrrp", "--pid=main.pid", "--vrrp_pid=vrrp.pid"]
            .map(|word| word.replace('=', &format!("={}/", dir.display())));
        for (name, text, options) in [
            ("keepalived", keepalived, &pid_files[..]),
            ("haproxy", haproxy, &["-db".to_owned()]),
        ] {
            std::fs::write(dir.join(name), text)?;
            let mut command = Command::new(program(name).ok_or("HAProxy and keepalived are needed")?);
            command
                .args(options)
                .arg("-f")
                .arg(dir.join(name))
                .stdout(Stdio::null())
                .stderr(Stdio::null());
            self.frontends[node].push(Running(self.testbed.network.node(node).spawn(command)?));
        }
        Ok(())
    }

    fn holder(&self) -> Option<usize> {
        self.testbed.network.holder(VIRTUAL_IP)
    }

    /// Switches over until the primary is the holder, or is not. Returns both.
    async fn arrange(&self, are_the_same: bool) -> Result<(usize, usize), Error> {
        loop {
            let primary = match &self.peer {
                Some(peer) => peer.await_roles().await?.0,
                None => await_proven(self.testbed).await?.0,
            };
            until("one holder", DEADLINE_S, async || self.holder().is_some()).await?;
            let Some(holder) = self.holder() else { continue };
            if (primary == holder) == are_the_same {
                return Ok((primary, holder));
            }
            self.switch_over(primary, if are_the_same { holder } else { (holder + 1) % 3 })
                .await?;
        }
    }

    async fn switch_over(&self, from: usize, to: usize) -> Result<(), Error> {
        match &self.peer {
            Some(peer) => return peer.switch_over(from, to).await,
            None => self.testbed.cluster.switch_over(from, to).await,
        }
        Ok(())
    }

    async fn strike(&mut self, event: Event, node: usize) -> Result<(), Error> {
        if matches!(event, Event::PowerLoss | Event::Partition) {
            self.testbed.network.isolate("power", node)?;
        }
        if matches!(event, Event::Stop | Event::PowerLoss) {
            self.frontends[node].clear();
        }
        let own = &mut self.testbed.cluster.nodes[node];
        match (event, &mut self.peer) {
            (Event::Switchover, _) => return self.switch_over(node, (node + 1) % 3).await,
            (Event::Postmaster, Some(peer)) => peer.kill_postmaster(node)?,
            (Event::Postmaster, None) => own.postgres.kill_postmaster(),
            (Event::Stop, Some(peer)) => peer.stop(node),
            (Event::Stop, None) => {
                own.terminate();
                own.await_exit().await;
            }
            (Event::PowerLoss, Some(peer)) => peer.kill(node),
            (Event::PowerLoss, None) => own.kill_all(),
            (Event::Partition, _) => {}
        }
        Ok(())
    }
}
