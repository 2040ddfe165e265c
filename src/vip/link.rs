//! A network interface and its addresses, by netlink (`rtnetlink(7)`).

use super::Vip;
use futures_util::TryStreamExt;
use rtnetlink::packet_route::address::{AddressAttribute, AddressFlags, AddressMessage};
use rtnetlink::packet_route::link::LinkAttribute;
use rtnetlink::{AddressMessageBuilder, Handle};
use std::net::IpAddr;
use tokio::task::JoinSet;

const IPV4_HOST_PREFIX: u8 = 32;
/// The attempts to list the addresses. The kernel interrupts a listing when any address of the host changes.
const LISTINGS: usize = 10;

/// Why an operation on an interface failed.
#[derive(Debug, thiserror::Error)]
pub enum LinkError {
    /// No netlink socket.
    #[error("vip: could not open a netlink socket: {0}")]
    Socket(std::io::Error),
    /// There is no such interface.
    #[error("vip.interface: interface {0} does not exist on this host")]
    Missing(String),
    /// No interface is configured, and none fits.
    #[error("vip.address: {0} is not in a network of this host. Hint: correct it, or set vip.interface")]
    NoNetwork(IpAddr),
    /// The kernel refused; without CAP_NET_ADMIN it always does.
    #[error("vip: could not {what} on interface {interface}: {reason}. Hint: this requires CAP_NET_ADMIN")]
    Refused {
        /// The interface.
        interface: String,
        /// The operation.
        what: &'static str,
        /// The kernel's reason.
        reason: String,
    },
}

/// An interface, with a netlink connection.
#[derive(Debug)]
pub struct Link {
    handle: Handle,
    /// The task that serves the connection; it is aborted when this is dropped.
    _task: JoinSet<()>,
    /// Interface name.
    pub name: String,
    /// Interface index.
    pub index: u32,
    /// Hardware address; empty if it has none.
    pub hardware: Vec<u8>,
}

/// The configured interface; else the one that has the virtual IP, or the smallest network that contains it.
pub fn interface_name(vip: &Vip) -> Result<String, LinkError> {
    if let Some(name) = &vip.interface {
        return nix::net::if_::if_nametoindex(name.as_str())
            .map(|_| name.clone())
            .map_err(|_| LinkError::Missing(name.clone()));
    }
    let networks = matriarch_base::sys::local_networks()
        .map_err(LinkError::Socket)?
        .into_iter();
    let fitting = networks.filter(|(_, network)| network.contains(&vip.address));
    let (name, _) = fitting
        .max_by_key(|(_, network)| (network.addr() == vip.address, network.prefix_len()))
        .ok_or(LinkError::NoNetwork(vip.address))?;
    // An IPv4 address can have a label such as eth0:1.
    Ok(name.split(':').next().unwrap_or_default().to_owned())
}

impl Link {
    /// Finds the interface.
    pub async fn open(vip: &Vip) -> Result<Self, LinkError> {
        let name = interface_name(vip)?;
        let (connection, handle, _) = rtnetlink::new_connection().map_err(LinkError::Socket)?;
        // If the connection fails, so do the requests.
        let task = JoinSet::from_iter([async { drop(connection.await) }]);
        let found = handle
            .link()
            .dump()
            .match_name(name.clone())
            .execute()
            .try_next()
            .await;
        let Ok(Some(message)) = found else {
            return Err(LinkError::Missing(name));
        };
        let hardware = message.attributes.iter().find_map(|attribute| match attribute {
            LinkAttribute::Address(bytes) => Some(bytes.clone()),
            _ => None,
        });
        Ok(Self {
            handle,
            _task: task,
            name,
            index: message.header.index,
            hardware: hardware.unwrap_or_default(),
        })
    }

    fn refused(&self, what: &'static str) -> impl Fn(rtnetlink::Error) -> LinkError {
        let interface = self.name.clone();
        move |error| LinkError::Refused {
            interface: interface.clone(),
            what,
            reason: error.to_string(),
        }
    }

    /// The prefix length to assign: 32 if the interface already has the IPv4 network of `vip`, otherwise the configured one.
    ///
    /// Of several addresses of one network, Linux uses the oldest as the source of connections, and by default removes the others
    /// with it (`promote_secondaries`). After a restart of the network, that could be the virtual IP.
    pub fn prefix_for(&self, vip: &Vip) -> Result<u8, LinkError> {
        let networks = matriarch_base::sys::local_networks().map_err(LinkError::Socket)?;
        let is_shared = networks.iter().any(|(label, network)| {
            label.split(':').next() == Some(&self.name)
                && network.addr() != vip.address
                && network.prefix_len() == vip.prefix
                && network.contains(&vip.address)
        });
        Ok(if is_shared && vip.address.is_ipv4() {
            IPV4_HOST_PREFIX
        } else {
            vip.prefix
        })
    }

    /// Whether the interface has the address.
    pub async fn has(&self, vip: &Vip) -> Result<bool, LinkError> {
        Ok(!self.matching(vip).await?.is_empty())
    }

    /// Adds the address and returns whether it was missing. The kernel removes it after `valid_ms`, counted in whole seconds, at
    /// least one; `u64::MAX` means never. If the address exists, its lifetime starts again.
    pub async fn add(&self, vip: &Vip, valid_ms: u64) -> Result<bool, LinkError> {
        let found = self.matching(vip).await?.pop();
        // With another prefix length, the kernel would keep both addresses.
        let prefix = found.as_ref().map_or(vip.prefix, |found| found.header.prefix_len);
        // For the kernel, `u32::MAX` means never.
        let seconds = u32::try_from((valid_ms / 1_000).max(1)).unwrap_or(u32::MAX);
        let address = AddressMessageBuilder::<IpAddr>::new()
            .ifindex(self.index)
            .address(vip.address, prefix);
        let address = if vip.address.is_ipv6() {
            // The previous holder is fenced; duplicate address detection would only cost a second.
            // A deprecated address is not chosen as the source of the node's own connections (RFC 6724 section 5, rule 3).
            address.flags(AddressFlags::NoDad).lifetimes(0, seconds)
        } else {
            address.lifetimes(seconds, seconds)
        };
        self.handle
            .address()
            .replace(address.build())
            .execute()
            .await
            .map_err(self.refused("add the virtual IP"))?;
        Ok(found.is_none())
    }

    /// Removes the address, whatever its prefix; returns whether it was there.
    pub async fn remove(&self, vip: &Vip) -> Result<bool, LinkError> {
        let found = self.matching(vip).await?;
        let any = !found.is_empty();
        for message in found {
            let removed = self.handle.address().del(message).execute().await;
            removed.map_err(self.refused("remove the virtual IP"))?;
        }
        Ok(any)
    }

    async fn matching(&self, vip: &Vip) -> Result<Vec<AddressMessage>, LinkError> {
        let list = || {
            let addresses = self.handle.address().dump().match_ifindex(self.index);
            addresses.match_family(vip.address.into()).execute().try_collect()
        };
        let mut all: Result<Vec<AddressMessage>, _> = list().await;
        for _ in 1..LISTINGS {
            if matches!(all, Err(rtnetlink::Error::IncompleteDump)) {
                all = list().await;
            }
        }
        let mut found = all.map_err(self.refused("list the addresses"))?;
        let same = |attribute: &AddressAttribute| matches!(attribute, AddressAttribute::Address(address) | AddressAttribute::Local(address) if *address == vip.address);
        found.retain(|message| message.attributes.iter().any(same));
        Ok(found)
    }
}
