//! Connects to the virtual IP while another member has it.
//!
//! A node that has never had a response on a port may have no access to it, and reports nothing. The first response is therefore recorded
//! in a file, so that a restart during an outage does not hide it.

use super::Input;
use crate::node::periodic::{Change, Check};
use futures_util::future::{join_all, select_ok};
use matriarch_base::{clock, durable};
use matriarch_core::cluster::{
    Code, Failure, MemberName, Moment, PostgresState, Report, VipFailure, transient,
};
use matriarch_core::config::{Config, VipRole};
use matriarch_core::decide::vip_reachability::{Attempt, Reachability};
use std::collections::BTreeSet;
use std::io::{self, ErrorKind};
use std::net::{IpAddr, SocketAddr};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

/// The file in the Raft directory that lists the addresses and ports that have responded.
const FILE: &str = "vip-reached";
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);
/// A connection without a response is repeated at these times within that timeout, so that packet loss does not fail an attempt, ms.
const REPEATS_MS: [u64; 4] = [0, 200, 400, 600];
/// The pause between two attempts, ms.
const PAUSE_MS: u64 = 1_000;
/// The pause after a failure that is not confirmed yet, ms. With this value, the third attempt confirms it.
const CONFIRM_MS: u64 = 200;
/// The interval of testing the clients' ports, ms. Servers count and may log those connections, so usually the REST API's port stands in.
const CLIENTS_MS: u64 = 10_000;

/// The virtual IP on another member.
pub(super) struct Target {
    holder: MemberName,
    address: IpAddr,
    /// Whether the holder reports that its server and its proxy are running.
    is_served: bool,
    /// The hosts of the remaining members, in the network of that address if they have one there.
    others: Vec<String>,
    /// Whether one of them has yet to report its networks. Its host could be in another network, and would show nothing about this one.
    has_unknown: bool,
}

impl Target {
    /// `reports` begin with the most recent, because the last report of a failed member may still claim the address.
    pub(super) fn among<'a>(reports: impl Iterator<Item = &'a Report> + Clone) -> Option<Self> {
        let (holder, address) = reports.clone().find_map(|report| {
            let (address, is_there) = report.monitoring.vip?;
            is_there.then_some((report, address))
        })?;
        let others = reports.filter(|it| it.member() != holder.member());
        let host = |report: &Report| {
            let own = networks(report)?
                .iter()
                .filter_map(|network| network.parse::<ipnet::IpNet>().ok())
                .find(|network| network.contains(&address) && network.addr() != address);
            own.map(|network| network.addr().to_string())
                .or_else(|| Some(report.info.postgres.as_ref()?.host.clone()))
        };
        Some(Self {
            holder: holder.member().clone(),
            address,
            is_served: holder
                .postgres
                .as_ref()
                .is_some_and(|it| it.state == PostgresState::Running)
                && holder
                    .monitoring
                    .conditions
                    .iter()
                    .all(|it| it.code != Code::ProxyDown),
            has_unknown: others.clone().any(|it| networks(it).is_none()),
            others: others.filter_map(host).collect(),
        })
    }
}

fn networks(report: &Report) -> Option<&Vec<String>> {
    report.monitoring.measurements.as_ref()?.networks.as_ref()
}

/// See [`Measurements`](matriarch_core::cluster::Measurements).
#[derive(Clone, Default, PartialEq, Eq)]
pub(super) struct VipResult {
    pub(super) failure: Option<VipFailure>,
    pub(super) has_never_reached: bool,
}

#[derive(Default)]
pub(super) struct VipReachability {
    found: Reachability,
    clients_due: Moment,
    has_never_reached: bool,
}

impl Check for VipReachability {
    type Input = Input;
    type Value = VipResult;
    const SUBJECT: &str = "the virtual IP";
    const DEADLINE_MS: u64 = 30_000;

    fn compare(before: &Input, now: &Input) -> Change {
        let [before, now] = [before, now].map(|input| input.vip.as_ref().map(|it| &it.holder));
        if before == now {
            Change::Irrelevant
        } else {
            Change::Urgent
        }
    }

    fn pause_ms(&self) -> u64 {
        if self.found.is_failing() && self.found.failure().is_none() {
            CONFIRM_MS
        } else {
            PAUSE_MS
        }
    }

    async fn run(&mut self, input: &Arc<Input>) -> Result<Self::Value, Failure> {
        match &input.vip {
            _ if input.has_vip => *self = Self::default(),
            Some(target) => self.attempt(target, &input.config).await?,
            None => self.found.interrupt(),
        }
        if self.found.is_undecided() {
            return Err(transient!("it has not reached the virtual IP yet"));
        }
        Ok(VipResult {
            failure: self.found.failure().cloned(),
            has_never_reached: self.has_never_reached,
        })
    }
}

impl VipReachability {
    async fn attempt(&mut self, target: &Target, config: &Config) -> Result<(), Failure> {
        let (at, address) = (clock::now(), target.address);
        let is_failing = self.found.is_failing();
        let is_complete = target.is_served
            && (is_failing || at >= self.clients_due || !self.found.has_reached(&target.holder));
        let mut clients = BTreeSet::new();
        if is_complete {
            clients = writer_ports(config);
            clients.extend(other_client_ports(config));
            self.clients_due = at.plus(CLIENTS_MS);
        }
        let api = port_of(&config.restapi.listen);
        // These need not listen on that address, or are tested by the holder itself.
        let may_refuse = BTreeSet::from_iter(api.into_iter().chain(other_client_ports(config)));
        let ports = BTreeSet::from_iter(clients.iter().copied().chain(api));
        let hosts = [address.to_string()];
        let others = if is_failing { &target.others[..] } else { &[] };
        let (reached, elsewhere) = tokio::join!(
            responding(&hosts, &ports, &may_refuse),
            responding(others, &ports, &may_refuse)
        );
        // No client needs the REST API, so its port counts only if nothing responds.
        let mut lost = &clients - &reached;
        if reached.is_empty() {
            lost.extend(api);
        }
        let file = config.raft.data_dir.join(FILE);
        let known = tokio::task::spawn_blocking(move || {
            remember(&file, address, reached)
                .map_err(|why| transient!("could not access {}: {why}", file.display()))
        });
        let known = known.await.map_err(Failure::transient)??;
        self.has_never_reached = known.is_empty();
        self.found.record(Attempt {
            at,
            holder: target.holder.clone(),
            lost: &lost & &known,
            is_complete,
            elsewhere: (target.has_unknown || !target.others.is_empty()).then_some(elsewhere),
        });
        Ok(())
    }
}

fn port_of(listen: &str) -> Option<u16> {
    listen.rsplit(':').next()?.parse().ok()
}

/// The ports on which writers use the virtual IP.
fn writer_ports(config: &Config) -> BTreeSet<u16> {
    let is_on_primary = config.vip.as_ref().is_none_or(|vip| vip.role == VipRole::Primary);
    let server = match &config.postgresql {
        Some(section) if is_on_primary => Some(section.listen.port),
        _ => None,
    };
    let proxy = config.proxy.as_ref().and_then(|proxy| port_of(&proxy.rw));
    server.into_iter().chain(proxy).collect()
}

/// The proxy's port for readers, and that of the generated PgBouncer.
fn other_client_ports(config: &Config) -> impl Iterator<Item = u16> {
    let pooled = config
        .notify
        .generated_pgbouncer()
        .map(|pgbouncer| pgbouncer.port);
    config.read_only_port().into_iter().chain(pooled)
}

/// The ports that respond on any of these hosts.
async fn responding(hosts: &[String], ports: &BTreeSet<u16>, may_refuse: &BTreeSet<u16>) -> BTreeSet<u16> {
    let mut attempts = Vec::new();
    for host in hosts {
        attempts.extend(
            ports
                .iter()
                .map(|port| connect(host, *port, may_refuse.contains(port))),
        );
    }
    join_all(attempts).await.into_iter().flatten().collect()
}

/// Returns the port if a connection is accepted, or is refused although it `may_refuse`.
async fn connect(host: &str, port: u16, may_refuse: bool) -> Option<u16> {
    let attempts = REPEATS_MS.map(|delay_ms| {
        Box::pin(async move {
            tokio::time::sleep(Duration::from_millis(delay_ms)).await;
            match matriarch_resolver::connect(host, port).await {
                Err(why) if !may_refuse || why.kind() != ErrorKind::ConnectionRefused => Err(why),
                _ => Ok(()),
            }
        })
    });
    let result = tokio::time::timeout(CONNECT_TIMEOUT, select_ok(attempts)).await;
    matches!(result, Ok(Ok(_))).then_some(port)
}

/// Records that these ports have responded, and returns all that ever have at this address; blocking.
fn remember(file: &Path, address: IpAddr, mut ports: BTreeSet<u16>) -> io::Result<BTreeSet<u16>> {
    let before = match std::fs::read_to_string(file) {
        Err(why) if why.kind() == ErrorKind::NotFound => String::new(),
        contents => contents?,
    };
    let recorded = before.lines().filter_map(|line| line.parse::<SocketAddr>().ok());
    ports.extend(recorded.filter(|at| at.ip() == address).map(|at| at.port()));
    let text: String = ports
        .iter()
        .map(|port| format!("{}\n", SocketAddr::new(address, *port)))
        .collect();
    if text != before {
        durable::replace(file, text.as_bytes())?;
    }
    Ok(ports)
}

#[cfg(test)]
mod tests {
    use super::*;
    use matriarch_core::cluster::Measurements;

    #[test]
    fn a_member_whose_networks_are_unknown_is_no_comparison() {
        let facts = crate::api::fixtures::facts(1);
        let mut reports = Vec::from_iter(facts.members.iter().map(|it| it.report.clone()));
        reports[0].monitoring.vip = Some(([10, 9, 0, 100].into(), true));
        reports[1].monitoring.measurements = None;
        reports[2].monitoring.measurements = Some(Arc::new(Measurements {
            networks: Some(vec!["10.9.0.3/24".to_owned()]),
            ..Measurements::default()
        }));
        let target = Target::among(reports.iter()).unwrap();
        assert_eq!(
            (target.others, target.has_unknown),
            (vec!["10.9.0.3".to_owned()], true)
        );
    }
}
