//! What a member knows of the connections to the virtual IP, so that it can wake their clients if it gets the address.

use crate::cluster::{ClientList, MemberName, Moment};
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

/// The most connections that are reported, or kept of one member.
pub const MOST: usize = 65_536;
/// A former holder's list is forgotten when another member has reported for this long, ms. Its clients have been woken by then.
const SUPERSEDED_MS: u64 = 60_000;

/// A connection to the virtual IP.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Client {
    /// The client's address.
    pub ip: IpAddr,
    /// The port that it has connected to.
    pub server_port: u16,
    /// The client's port.
    pub port: u16,
}

/// How a client has responded to a wake-up.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Response {
    /// It has the connection, and expects this sequence number.
    Waits(u32),
    /// It no longer has the connection.
    Gone,
}

impl ClientList {
    /// The message that lists these connections.
    pub fn new(address: IpAddr, is_whole: bool, clients: &[Client]) -> Self {
        let groups = clients.chunk_by(|one, next| (one.ip, one.server_port) == (next.ip, next.server_port));
        let group = |all: &[Client]| {
            let first = all.first()?;
            Some((
                first.ip,
                first.server_port,
                all.iter().map(|client| client.port).collect(),
            ))
        };
        Self {
            address,
            is_whole,
            clients: groups.filter_map(group).collect(),
        }
    }

    /// Its connections.
    pub fn iter(&self) -> impl Iterator<Item = Client> {
        let all = self.clients.iter().flat_map(|&(ip, server_port, ref ports)| {
            ports.iter().map(move |&port| Client {
                ip,
                server_port,
                port,
            })
        });
        all.take(MOST)
    }
}

/// The connections that each holder has reported last, and when.
#[derive(Debug, Default)]
pub struct KnownClients(BTreeMap<MemberName, (Moment, BTreeSet<Client>)>);

impl KnownClients {
    /// Records connections of `holder`, which replace its former ones if they are the whole list.
    pub fn note(
        &mut self,
        holder: &MemberName,
        is_whole: bool,
        clients: impl Iterator<Item = Client>,
        now: Moment,
    ) {
        let (at, known) = self.0.entry(holder.clone()).or_default();
        *at = now;
        if is_whole {
            known.clear();
        }
        known.extend(clients.take(MOST - known.len()));
        self.0.retain(|_, (at, _)| now.since(*at) < SUPERSEDED_MS);
    }

    /// All clients that may wait for a former holder. That can be this member: its resets may have been lost.
    pub fn all(&self) -> BTreeSet<Client> {
        self.0
            .values()
            .flat_map(|(_, clients)| clients)
            .copied()
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn clients(ports: impl IntoIterator<Item = u16>) -> Vec<Client> {
        let client = |port| Client {
            ip: IpAddr::from([10, 0, 0, u8::from(port > 2)]),
            server_port: 5_000,
            port,
        };
        ports.into_iter().map(client).collect()
    }

    #[test]
    fn a_list_is_grouped_by_host_and_loses_nothing() {
        let list = ClientList::new(IpAddr::from([10, 0, 0, 9]), true, &clients(1..=4));
        assert_eq!(list.clients.len(), 2);
        assert_eq!(Vec::from_iter(list.iter()), clients(1..=4));
    }

    #[test]
    fn a_list_lasts_until_its_holder_replaces_it_or_another_has_reported_for_long() {
        let mut known = KnownClients::default();
        let mut note = |holder: &str, is_whole, ports: &[u16], now| {
            known.note(
                &holder.into(),
                is_whole,
                clients(ports.to_vec()).into_iter(),
                Moment(now),
            );
            Vec::from_iter(known.all().iter().map(|client| client.port))
        };
        assert_eq!(note("a", true, &[1, 2], 0), [1, 2]);
        assert_eq!(note("a", false, &[3], 1), [1, 2, 3]);
        assert_eq!(note("a", true, &[2], 2), [2]);
        assert_eq!(note("b", true, &[4], 3), [2, 4]);
        assert_eq!(note("b", false, &[], 2 + SUPERSEDED_MS), [4]);
    }

    #[test]
    fn a_flood_of_connections_takes_bounded_memory() {
        let mut known = KnownClients::default();
        for server_port in 0..3 {
            let flood = clients(0..50_000).into_iter().map(|client| Client {
                server_port,
                ..client
            });
            known.note(&"a".into(), false, flood, Moment(0));
        }
        assert_eq!(known.all().len(), MOST);
    }
}
