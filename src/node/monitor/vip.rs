//! Connects to the virtual IP while another member has it.
//!
//! A node that has never had a response may have no route to that network, and reports nothing. The first response is therefore recorded
//! in a file, so that a restart during an outage does not hide it.

use super::{Input, PAUSE_MS};
use crate::node::periodic::{Change, Check};
use matriarch_base::durable;
use matriarch_core::cluster::{Failure, MemberName, transient};
use matriarch_core::config::{Config, VipRole};
use std::io::{self, ErrorKind};
use std::net::IpAddr;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use tokio::net::TcpStream;

/// The file in the Raft directory that has the address that was reached.
const FILE: &str = "vip-reached";
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);
const CONFIRMING_FAILURES: u32 = 3;

#[derive(Default)]
pub(super) struct VipReachability {
    failures: u32,
}

impl Check for VipReachability {
    type Input = Input;
    /// The member on which the address can no longer be reached.
    type Value = Option<MemberName>;
    const SUBJECT: &str = "the virtual IP";
    const DEADLINE_MS: u64 = 30_000;

    fn compare(before: &Input, now: &Input) -> Change {
        Change::of_subject(&before.vip_holder, &now.vip_holder)
    }

    fn reset(&mut self) {
        self.failures = 0;
    }

    fn pause_ms(&self) -> u64 {
        if self.failures == 0 {
            PAUSE_MS
        } else {
            PAUSE_MS / 2
        }
    }

    async fn run(&mut self, input: &Arc<Input>) -> Result<Self::Value, Failure> {
        let Some((holder, address)) = input.vip_holder.clone() else {
            return Ok(None);
        };
        let has_responded = responds(address, &input.config).await;
        self.failures = if has_responded {
            0
        } else {
            self.failures.saturating_add(1)
        };
        let file = input.config.raft.data_dir.join(FILE);
        let was_reached = tokio::task::spawn_blocking(move || {
            remember(&file, address, has_responded)
                .map_err(|why| transient!("could not access {}: {why}", file.display()))
        });
        let was_reached = was_reached.await.map_err(Failure::transient)??;
        Ok((was_reached && self.failures >= CONFIRMING_FAILURES).then_some(holder))
    }
}

/// Whether a connection is accepted or refused. The clients' port is tried only if that of the REST API fails, as it does behind a
/// firewall, because PostgreSQL starts a process for each connection.
async fn responds(address: IpAddr, config: &Config) -> bool {
    let port_of = |listen: &str| listen.rsplit(':').next()?.parse::<u16>().ok();
    let is_for_proxy = config.vip.as_ref().is_some_and(|vip| vip.role == VipRole::Proxy);
    let client_port = match &config.proxy {
        Some(proxy) if is_for_proxy => port_of(&proxy.rw),
        _ => config.postgresql.as_ref().map(|section| section.listen.port),
    };
    for port in [port_of(&config.restapi.listen), client_port]
        .into_iter()
        .flatten()
    {
        match tokio::time::timeout(CONNECT_TIMEOUT, TcpStream::connect((address, port))).await {
            Ok(Ok(_)) => return true,
            Ok(Err(why)) if why.kind() == ErrorKind::ConnectionRefused => return true,
            _ => {}
        }
    }
    false
}

/// Records a response, and returns whether this address had responded before; blocking.
fn remember(file: &Path, address: IpAddr, has_responded: bool) -> io::Result<bool> {
    let line = format!("{address}\n");
    let is_recorded = match std::fs::read(file) {
        Err(why) if why.kind() == ErrorKind::NotFound => false,
        contents => contents? == line.as_bytes(),
    };
    if has_responded && !is_recorded {
        durable::replace(file, line.as_bytes())?;
    }
    Ok(is_recorded)
}
