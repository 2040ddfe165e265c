//! Where the peer port listens, where the peers are, and a test of a partner's port for `matriarch check`.

use std::io::{self, ErrorKind};
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use tokio::net::lookup_host;
use tokio::time::timeout;

use super::auth::{self, Credentials};
use super::pool::HANDSHAKE;
use crate::settings::Settings;
use crate::start::is_loopback;
use crate::types::Identity;
use crate::wire::message::Lane;

/// Time limit for resolving a name or opening a connection.
const DEADLINE: Duration = Duration::from_secs(3);

async fn resolve(addr: &str) -> io::Result<Vec<SocketAddr>> {
    Ok(timeout(DEADLINE, lookup_host(addr)).await??.collect())
}

/// The addresses on which the peer port tries to listen, in this order.
///
/// Debian and Ubuntu resolve the machine's own name to 127.0.1.1, at which no other machine could connect. Unless `bind_addr` is set or
/// all partners are on this machine, such a name stands for all addresses.
///
/// # Errors
/// The name cannot be resolved.
pub async fn listen_addresses(settings: &Settings) -> io::Result<Vec<SocketAddr>> {
    let is_local = |found: &[SocketAddr]| found.iter().any(|addr| addr.ip().is_loopback());
    let own = lookup_host(settings.bind_addr.as_ref().unwrap_or(&settings.self_addr)).await?;
    let own: Vec<_> = own.collect();
    if let Some(port) = own.first().map(SocketAddr::port)
        && settings.bind_addr.is_none()
        && !is_loopback(&settings.self_addr)
        && is_local(&own)
    {
        for partner in &settings.partners {
            if !resolve(partner).await.is_ok_and(|found| is_local(&found)) {
                // Linux accepts IPv4 on the first; the second is for kernels without IPv6.
                return Ok(vec![
                    (Ipv6Addr::UNSPECIFIED, port).into(),
                    (Ipv4Addr::UNSPECIFIED, port).into(),
                ]);
            }
        }
    }
    Ok(own)
}

/// Why a partner cannot be contacted.
#[derive(Debug, thiserror::Error)]
pub enum PartnerError {
    /// Its machine responds, but nothing listens on the port.
    #[error("is not running, or a firewall rejects the connection")]
    NotRunning,
    /// Its name is unknown, or its machine does not respond.
    #[error("is unreachable: {0}")]
    Unreachable(io::Error),
    /// One side does not accept the other.
    #[error("is running, but the handshake failed: {0}")]
    Handshake(String),
}

/// Connects and authenticates to a partner as a node without a store does, and returns its name. This changes nothing there.
///
/// # Errors
/// See [`PartnerError`].
pub async fn check_partner(settings: &Settings, addr: &str) -> Result<String, PartnerError> {
    let connected = timeout(DEADLINE, matriarch_resolver::connect_to(addr)).await;
    let tcp = connected
        .unwrap_or_else(|_| Err(ErrorKind::TimedOut.into()))
        .map_err(|why| match why.kind() {
            ErrorKind::ConnectionRefused => PartnerError::NotRunning,
            _ => PartnerError::Unreachable(why),
        })?;
    let credentials = Credentials::new(settings, settings.self_addr.clone(), Arc::new(|_, _, _| Ok(())));
    let credentials = Arc::new(credentials.map_err(|why| PartnerError::Handshake(why.to_string()))?);
    let call = auth::call(&credentials, Identity::default(), tcp, 0, Lane::Survey, addr);
    match timeout(HANDSHAKE, call).await {
        Ok(Ok((_, greeting))) => Ok(greeting.name),
        // A node closes the connection of a caller that it does not accept.
        Ok(Err(refusal)) if refusal.is_routine() => Err(PartnerError::Handshake(
            "it has closed the connection. Hint: its log has the reason; check that scope, raft.password and raft.cafile are the same \
             on both nodes"
                .to_owned(),
        )),
        Ok(Err(refusal)) => Err(PartnerError::Handshake(refusal.to_string())),
        Err(_) => Err(PartnerError::Unreachable(ErrorKind::TimedOut.into())),
    }
}
