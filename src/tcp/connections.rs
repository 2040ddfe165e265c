//! Lists and resets TCP sockets (`sock_diag(7)`).

use super::netlink::{self, Netlink};
use nix::sys::socket::SockProtocol;
use std::io;
use std::net::{IpAddr, SocketAddr};

/// Netlink message types.
const SOCK_DIAG_BY_FAMILY: u16 = 20;
const SOCK_DESTROY: u16 = 21;
/// The size of `inet_diag_sockid`, in bytes.
const ID: usize = 48;
/// The TCP states in which the peer may wait for data or for the close: ESTABLISHED, FIN_WAIT1, CLOSE_WAIT, LAST_ACK, CLOSING.
const OPEN: u32 = 1 << 1 | 1 << 4 | 1 << 8 | 1 << 9 | 1 << 11;
const LISTEN: u32 = 1 << 10;
/// Linux's `AF_INET`, `AF_INET6` and `IPPROTO_TCP`.
const INET: u8 = 2;
const INET6: u8 = 10;
const TCP: u8 = 6;

/// A TCP socket. One that has been accepted on `::` has its IPv4 addresses as such.
#[derive(Clone, Copy, Debug)]
pub struct Connection {
    /// This machine's end.
    pub local: SocketAddr,
    /// The other end.
    pub peer: SocketAddr,
    family: u8,
    /// `inet_diag_sockid`: both ports, both addresses, the interface and a cookie.
    id: [u8; ID],
}

impl Connection {
    /// Parses an `inet_diag_msg`.
    fn parse(body: &[u8]) -> Option<Self> {
        let ([family, ..], rest) = body.split_first_chunk::<4>()?;
        let end = |port: usize, address: usize| {
            let address = rest.get(address..)?;
            let ip = match *family {
                INET => IpAddr::from(*address.first_chunk::<4>()?),
                _ => IpAddr::from(*address.first_chunk::<16>()?).to_canonical(),
            };
            Some(SocketAddr::new(
                ip,
                u16::from_be_bytes(*rest.get(port..)?.first_chunk()?),
            ))
        };
        Some(Self {
            local: end(0, 4)?,
            peer: end(2, 20)?,
            family: *family,
            id: *rest.first_chunk()?,
        })
    }
}

/// The connections with this local address whose peer has not yet acknowledged a close.
///
/// # Errors
/// The kernel cannot list sockets.
pub async fn at_address(address: IpAddr) -> io::Result<Vec<Connection>> {
    select(OPEN, move |local| local.ip() == address).await
}

/// The listening sockets and the connections of a server. An unspecified address stands for all of its family.
///
/// # Errors
/// The kernel cannot list sockets.
pub async fn of_server(addresses: Vec<SocketAddr>) -> io::Result<Vec<Connection>> {
    let covers = |server: &SocketAddr, local: SocketAddr| {
        let is_any = server.ip().is_unspecified() && server.is_ipv4() == local.is_ipv4();
        server.port() == local.port() && (is_any || server.ip() == local.ip())
    };
    select(OPEN | LISTEN, move |local| {
        addresses.iter().any(|server| covers(server, local))
    })
    .await
}

async fn select(
    states: u32,
    is_wanted: impl Fn(SocketAddr) -> bool + Send + 'static,
) -> io::Result<Vec<Connection>> {
    let listing = move || {
        let mut netlink = Netlink::open(SockProtocol::NetlinkSockDiag)?;
        let mut found = Vec::new();
        for family in [INET, INET6] {
            let request = request(SOCK_DIAG_BY_FAMILY, libc::NLM_F_DUMP, family, states, &[0; ID]);
            netlink.request(&request, |body| {
                found.extend(Connection::parse(body).filter(|one| is_wanted(one.local)))
            })?;
        }
        Ok(found)
    };
    tokio::task::spawn_blocking(listing).await?
}

/// Aborts these sockets: the kernel sends each peer a TCP reset.
///
/// # Errors
/// CAP_NET_ADMIN is missing, or the kernel was built without `CONFIG_INET_DIAG_DESTROY`.
pub async fn reset(connections: Vec<Connection>) -> io::Result<()> {
    let resetting = move || {
        let mut netlink = Netlink::open(SockProtocol::NetlinkSockDiag)?;
        for Connection { family, id, .. } in &connections {
            match netlink.request(&request(SOCK_DESTROY, libc::NLM_F_ACK, *family, OPEN, id), |_| {}) {
                // It has been closed meanwhile.
                Err(error) if matches!(error.raw_os_error(), Some(libc::ENOENT | libc::ESTALE)) => {}
                outcome => outcome?,
            }
        }
        Ok(())
    };
    tokio::task::spawn_blocking(resetting).await?
}

/// What to tell the operator if that has failed.
pub const RESET_HINT: &str = "Hint: this needs CAP_NET_ADMIN and a kernel with CONFIG_INET_DIAG_DESTROY";

/// An `inet_diag_req_v2`.
fn request(kind: u16, flags: libc::c_int, family: u8, states: u32, id: &[u8; ID]) -> Vec<u8> {
    netlink::message(kind, flags, &[&[family, TCP, 0, 0], &states.to_ne_bytes(), id])
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::net::{TcpListener, TcpStream};

    #[tokio::test]
    async fn connections_are_listed_by_their_local_address() {
        let address = IpAddr::from([127, 254, 27, 6]);
        let listener = TcpListener::bind((address, 0)).unwrap();
        let server = listener.local_addr().unwrap();
        let peers = async || {
            let all = at_address(address).await.unwrap();
            Vec::from_iter(all.iter().filter(|one| one.local == server).map(|one| one.peer))
        };
        assert_eq!(peers().await, [], "a listener is no connection");
        let client = TcpStream::connect(server).unwrap();
        let _server = listener.accept().unwrap();
        assert_eq!(peers().await, [client.local_addr().unwrap()]);

        let count = async |ip: &str| {
            let at = SocketAddr::new(ip.parse().unwrap(), server.port());
            let found = of_server(vec![at]).await.unwrap();
            found.iter().filter(|one| one.local == server).count()
        };
        assert_eq!((count("127.254.27.6").await, count("0.0.0.0").await), (2, 2));
        assert_eq!((count("127.254.27.7").await, count("::").await), (0, 0));
    }
}
