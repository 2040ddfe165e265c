//! Connects to the virtual IP while another member has it.
//!
//! A node that has never had a response on a port may have no access to it, and reports nothing. The first response is therefore recorded
//! in a file, so that a restart during an outage does not hide it.

use super::{Input, PAUSE_MS, SLOW_MS};
use crate::node::periodic::Check;
use futures_util::future::join_all;
use matriarch_base::{clock, durable};
use matriarch_core::cluster::{Failure, MemberName, Moment, transient};
use matriarch_core::config::{Config, VipRole};
use std::collections::BTreeSet;
use std::io::{self, ErrorKind};
use std::net::{IpAddr, SocketAddr};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use tokio::net::TcpStream;

/// The file in the Raft directory that lists the addresses and ports that have responded.
const FILE: &str = "vip-reached";
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);
const CONFIRMING_FAILURES: u32 = 3;

#[derive(Default)]
pub(super) struct VipReachability {
    /// The holder that was tested last. Its result remains while there is no other, because an election uses it then.
    tested: Option<(MemberName, IpAddr)>,
    blamed: Option<MemberName>,
    failures: u32,
    /// When the clients' ports are tested next. Servers count and may log those connections, so usually the REST API's port stands in.
    clients_due: Moment,
}

impl Check for VipReachability {
    type Input = Input;
    /// The member on which the address can no longer be reached.
    type Value = Option<MemberName>;
    const SUBJECT: &str = "the virtual IP";
    const DEADLINE_MS: u64 = 30_000;

    fn pause_ms(&self) -> u64 {
        PAUSE_MS
    }

    async fn run(&mut self, input: &Arc<Input>) -> Result<Self::Value, Failure> {
        if input.has_vip {
            *self = Self::default();
        }
        let Some((holder, address)) = input.vip_holder.clone() else {
            return Ok(self.blamed.clone());
        };
        if self.tested != input.vip_holder {
            *self = Self {
                tested: input.vip_holder.clone(),
                ..Self::default()
            };
        }
        let api = port_of(&input.config.restapi.listen);
        let mut clients = Vec::new();
        if input.is_vip_served && (self.failures > 0 || clock::now() >= self.clients_due) {
            clients = client_ports(&input.config);
            self.clients_due = clock::now().plus(SLOW_MS);
        }
        let attempts: Vec<_> = clients
            .iter()
            .chain(&api)
            .map(|port| connect(address, *port, Some(*port) == api))
            .collect();
        let responding: BTreeSet<u16> = join_all(attempts).await.into_iter().flatten().collect();
        let file = input.config.raft.data_dir.join(FILE);
        let reached = responding.clone();
        let known = tokio::task::spawn_blocking(move || {
            remember(&file, address, reached)
                .map_err(|why| transient!("could not access {}: {why}", file.display()))
        });
        let known = known.await.map_err(Failure::transient)??;
        let is_lost = |port: &u16| known.contains(port) && !responding.contains(port);
        let has_failed = responding.is_empty() || clients.iter().any(is_lost);
        self.failures = if has_failed {
            self.failures.saturating_add(1)
        } else {
            0
        };
        self.blamed = (!known.is_empty() && self.failures >= CONFIRMING_FAILURES).then_some(holder);
        Ok(self.blamed.clone())
    }
}

fn port_of(listen: &str) -> Option<u16> {
    listen.rsplit(':').next()?.parse().ok()
}

/// The ports on which writers use the virtual IP.
fn client_ports(config: &Config) -> Vec<u16> {
    let is_on_primary = config.vip.as_ref().is_none_or(|vip| vip.role == VipRole::Primary);
    let server = config
        .postgresql
        .as_ref()
        .filter(|_| is_on_primary)
        .map(|section| section.listen.port);
    let proxy = config.proxy.as_ref().and_then(|proxy| port_of(&proxy.rw));
    server.into_iter().chain(proxy).collect()
}

/// Returns the port if a connection is accepted. The REST API need not listen on this address, so it may also refuse.
async fn connect(address: IpAddr, port: u16, may_refuse: bool) -> Option<u16> {
    let result = tokio::time::timeout(CONNECT_TIMEOUT, TcpStream::connect((address, port)))
        .await
        .ok()?;
    result
        .err()
        .is_none_or(|why| may_refuse && why.kind() == ErrorKind::ConnectionRefused)
        .then_some(port)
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
