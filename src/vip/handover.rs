//! Passes the proxies' virtual IP to another member before this daemon stops, or when its member is drained.
//!
//! ```text
//!   here:       new connections wait, sessions end | the rest is reset | offered          | removed
//!   successor:                                                           added, announced, waiting clients woken
//! ```

use super::lease::VipLease;
use super::{Hold, warn_of_failed_reset};
use crate::tcp::{connections, handshakes};
use matriarch_core::cluster::envelope::{self, Kind};
use matriarch_core::cluster::{Facts, PeerMessage};
use matriarch_core::decide::vip::{is_drained, successors};
use matriarch_proxy::departure::{DEPARTURE_MS, DRAIN_MS};
use matriarch_raft::Group;
use matriarch_watch::{Awaited, Latest};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

/// How long the address stays for a successor to take it.
const OFFER: Duration = Duration::from_millis(500);
/// How long a primary serves on afterward. All clients log in again at once, and would otherwise wait for both changes in a row.
const RECONNECT: Duration = Duration::from_secs(1);
const POLL: Duration = Duration::from_millis(10);

/// What a handover acts on.
pub struct Handover {
    /// The virtual IP.
    pub address: IpAddr,
    /// This node's lease of it.
    pub lease: Arc<VipLease>,
    /// Whether this machine has it.
    pub hold: watch::Receiver<Hold>,
    /// For the members' reports.
    pub facts: watch::Receiver<Option<Arc<Facts>>>,
    /// Reaches the members.
    pub group: Group,
    /// Has this node's report sent at once.
    pub urgent: watch::Sender<u64>,
    /// Receives the address whose sessions the proxy is to end.
    pub leaving: watch::Sender<Option<IpAddr>>,
    /// Notified when another member reports as the holder.
    pub other_holder: watch::Receiver<()>,
}

impl Handover {
    /// Does without the address for as long as this member is drained and another can take it. Returns if the facts end.
    pub async fn follow_drains(&mut self) {
        let is_drained = |facts: &Option<Arc<Facts>>| facts.as_deref().is_some_and(is_drained);
        // Clients that log in again should not also wait for the end of the switchover.
        let is_served = |facts: &Facts| {
            facts.state.primacy.is_standby() || facts.members.iter().any(|it| it.report.serves)
        };
        while self
            .facts
            .when(|facts| is_drained(facts) && facts.as_deref().is_some_and(is_served))
            .await
            .is_ok()
        {
            self.leave().await;
            if self.facts.when(|facts| !is_drained(facts)).await.is_err() {
                return;
            }
            self.leaving.send_replace(None);
            self.lease.readmit();
        }
    }

    /// Gives the address up, unless this node has it and no other could take it.
    pub async fn leave_if_replaceable(&mut self) {
        let is_holder = self.hold.latest() == Hold::Here;
        if is_holder && self.successors().is_empty() {
            return;
        }
        self.leave().await;
        if is_holder && self.facts.latest().is_some_and(|facts| facts.gate_open) {
            sleep(RECONNECT).await;
        }
    }

    /// Gives the address up.
    pub async fn leave(&mut self) {
        if self.hold.latest() != Hold::Here || self.lease.is_withdrawn() {
            self.withdraw();
            return self.lease.end();
        }
        tracing::info!("handing over the virtual IP {}", self.address);
        let unanswered = handshakes::suspend(self.address).await.inspect_err(|why| {
            tracing::warn!(
                "vip: could not delay new connections during the handover: {why}; some may fail. Hint: this needs Linux 5.12 with nftables"
            );
        });
        self.leaving.send_replace(Some(self.address));
        // The proxy ends its own sessions at that time, except those that have only just begun.
        self.drain(DRAIN_MS, &self.proxy_ports()).await;
        self.drain(DEPARTURE_MS - DRAIN_MS, &[]).await;
        self.other_holder.mark_unchanged();
        self.withdraw();
        let _ = timeout(OFFER, self.offer()).await;
        self.lease.end();
        while self.hold.latest() == Hold::Here
            && matches!(timeout(OFFER, self.hold.changed()).await, Ok(Ok(())))
        {}
        tokio::task::spawn_blocking(|| drop(unanswered));
    }

    /// Waits for the connections to end. Those that remain are reset, unless they are to a `spared` port.
    async fn drain(&self, limit_ms: u64, spared: &[u16]) {
        let open = async || connections::at_address(self.address).await.unwrap_or_default();
        let drained = async {
            // A handshake that was answered just before is not listed yet.
            sleep(POLL).await;
            while !open().await.is_empty() {
                sleep(POLL).await;
            }
        };
        let _ = timeout(Duration::from_millis(limit_ms), drained).await;
        let mut remaining = open().await;
        remaining.retain(|one| !spared.contains(&one.local.port()));
        if let Err(why) = connections::reset(remaining).await {
            warn_of_failed_reset(self.address, &why);
        }
    }

    fn proxy_ports(&self) -> Vec<u16> {
        let Some(facts) = self.facts.latest() else {
            return Vec::new();
        };
        let read_write = facts.report.proxy.as_ref().map(|proxy| proxy.port);
        let read_only = facts
            .report
            .monitoring
            .access
            .as_ref()
            .and_then(|access| access.read_only_port);
        read_write.into_iter().chain(read_only).collect()
    }

    fn withdraw(&self) {
        self.lease.withdraw();
        self.urgent.send_modify(|count| *count = count.wrapping_add(1));
    }

    /// The Raft IDs of the members that could take the address.
    fn successors(&self) -> Vec<u64> {
        let ids = |facts: Arc<Facts>| {
            successors(&facts.me, &facts.members)
                .map(|it| it.info.raft_id)
                .collect()
        };
        self.facts.latest().map(ids).unwrap_or_default()
    }

    /// Asks the successors for reports until one has the address: the leader grants it in its response.
    async fn offer(&mut self) {
        let successors = self.successors();
        let mut requests = JoinSet::new();
        while !successors.is_empty() && timeout(POLL, self.other_holder.changed()).await.is_err() {
            for id in successors.iter().copied() {
                let group = self.group.clone();
                let message = envelope::seal(Kind::Message, &PeerMessage::RequestReport);
                requests.spawn(async move { group.ask(id, message, OFFER).await });
            }
        }
        // A request that is dropped would close its connection.
        requests.detach_all();
    }
}
