//! Resolves the host names of the members for `pg_hba.conf`, without delaying a promotion when the name server hangs.

use matriarch_watch::Latest;
use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr};
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::timeout;

/// How long the first use of a name waits for its addresses.
const FIRST_WAIT: Duration = Duration::from_secs(1);

/// The addresses from which each name was last known to connect.
#[derive(Clone, Default)]
pub(super) struct MemberAddresses(watch::Sender<BTreeMap<String, BTreeSet<IpAddr>>>);

impl MemberAddresses {
    /// Resolves these hosts again, and forgets all others. Waits only for new names; a name that cannot be resolved keeps its addresses.
    pub(super) async fn refresh(&self, hosts: impl Iterator<Item = &String>) {
        let names: BTreeSet<&String> = hosts.filter(|host| host.parse::<IpAddr>().is_err()).collect();
        let mut has_new = false;
        self.0.send_modify(|known| {
            known.retain(|name, _| names.contains(name));
            has_new = known.len() < names.len();
            for name in &names {
                known.entry((*name).clone()).or_default();
            }
        });
        let lookups: Vec<_> = names
            .into_iter()
            .map(|name| tokio::spawn(self.clone().look_up(name.clone())))
            .collect();
        if has_new {
            // A late answer is used by the next configuration.
            let _ = timeout(FIRST_WAIT, futures_util::future::join_all(lookups)).await;
        }
    }

    async fn look_up(self, name: String) {
        let Ok(found) = tokio::net::lookup_host((name.as_str(), 0)).await else {
            return;
        };
        // A connection to any address of 127.0.0.0/8 comes from 127.0.0.1.
        let source = |ip: IpAddr| match ip {
            IpAddr::V4(ip) if ip.is_loopback() => Ipv4Addr::LOCALHOST.into(),
            other => other,
        };
        let found = found.map(|address| source(address.ip())).collect();
        self.0.send_modify(|known| {
            known
                .entry(name.clone())
                .and_modify(|addresses| *addresses = found);
        });
    }

    /// The addresses of all names.
    pub(super) fn all(&self) -> BTreeSet<IpAddr> {
        self.0.latest().into_values().flatten().collect()
    }
}
