//! Lists and resets the TCP connections whose local address is the virtual IP, by netlink (`sock_diag(7)`).
//!
//! The kernel does this for the sockets of any process, so it covers PostgreSQL, the proxy and a pooler alike.

use nix::errno::Errno;
use nix::sys::socket::{self, AddressFamily, MsgFlags, SockFlag, SockProtocol, SockType, sockopt};
use nix::sys::time::TimeVal;
use std::io;
use std::net::IpAddr;
use std::os::fd::{AsRawFd, OwnedFd};

/// Netlink message types.
const NLMSG_ERROR: u16 = 2;
const NLMSG_DONE: u16 = 3;
const SOCK_DIAG_BY_FAMILY: u16 = 20;
const SOCK_DESTROY: u16 = 21;
/// Netlink flags: `NLM_F_REQUEST` with `NLM_F_DUMP`, and with `NLM_F_ACK`.
const DUMP: u16 = 0x301;
const ACKNOWLEDGED: u16 = 0x5;
/// The sizes of `nlmsghdr`, of `inet_diag_sockid`, and of a request with both, in bytes.
const HEADER: usize = 16;
const ID: usize = 48;
const REQUEST: u32 = 72;
/// The offset of the local address in an `inet_diag_sockid`.
const LOCAL: usize = 4;
/// The TCP states in which the peer may wait for data or for the close: ESTABLISHED, FIN_WAIT1, CLOSE_WAIT, LAST_ACK, CLOSING.
const OPEN_STATES: u32 = 1 << 1 | 1 << 4 | 1 << 8 | 1 << 9 | 1 << 11;
/// Linux's `AF_INET`, `AF_INET6` and `IPPROTO_TCP`.
const INET: u8 = 2;
const INET6: u8 = 10;
const TCP: u8 = 6;

/// A TCP connection, as the kernel identifies it.
#[derive(Clone, Copy, Debug)]
pub(super) struct Connection {
    family: u8,
    /// `inet_diag_sockid`: ports, addresses, interface and cookie.
    id: [u8; ID],
}

impl Connection {
    /// Parses an `inet_diag_msg`.
    fn parse(body: &[u8]) -> Option<Self> {
        let ([family, ..], rest) = body.split_first_chunk::<4>()?;
        Some(Self {
            family: *family,
            id: *rest.first_chunk()?,
        })
    }

    /// The local address. A socket that listens on `::` reports IPv4 addresses as mapped ones.
    fn address(&self) -> Option<IpAddr> {
        let address = self.id.get(LOCAL..)?;
        Some(match self.family {
            INET => IpAddr::from(*address.first_chunk::<4>()?),
            _ => IpAddr::from(*address.first_chunk::<16>()?).to_canonical(),
        })
    }
}

/// The connections with this local address whose peer has not yet acknowledged a close.
pub(super) async fn list(address: IpAddr) -> io::Result<Vec<Connection>> {
    tokio::task::spawn_blocking(move || select(|one| one.address() == Some(address))).await?
}

fn select(is_wanted: impl Fn(&Connection) -> bool) -> io::Result<Vec<Connection>> {
    let mut netlink = Netlink::open()?;
    let mut found = Vec::new();
    for family in [INET, INET6] {
        let any = Connection { family, id: [0; ID] };
        netlink.request(SOCK_DIAG_BY_FAMILY, DUMP, &any, |one| {
            found.extend(Some(one).filter(&is_wanted))
        })?;
    }
    Ok(found)
}

/// Aborts these connections: the kernel sends each peer a TCP reset.
///
/// # Errors
/// CAP_NET_ADMIN is missing, or the kernel was built without `CONFIG_INET_DIAG_DESTROY`.
pub(super) async fn reset(connections: Vec<Connection>) -> io::Result<()> {
    let resetting = move || {
        let mut netlink = Netlink::open()?;
        for connection in &connections {
            match netlink.request(SOCK_DESTROY, ACKNOWLEDGED, connection, |_| {}) {
                // It has been closed meanwhile.
                Err(error) if matches!(error.raw_os_error(), Some(libc::ENOENT | libc::ESTALE)) => {}
                outcome => outcome?,
            }
        }
        Ok(())
    };
    tokio::task::spawn_blocking(resetting).await?
}

struct Netlink {
    socket: OwnedFd,
    buffer: Vec<u8>,
}

impl Netlink {
    fn open() -> io::Result<Self> {
        let socket = socket::socket(
            AddressFamily::Netlink,
            SockType::Datagram,
            SockFlag::SOCK_CLOEXEC,
            SockProtocol::NetlinkSockDiag,
        )?;
        socket::setsockopt(&socket, sockopt::ReceiveTimeout, &TimeVal::new(1, 0))?;
        // The kernel sends at most 32 kB at a time.
        let buffer = vec![0; 32 << 10];
        Ok(Self { socket, buffer })
    }

    /// Sends an `inet_diag_req_v2` and passes each connection of the response to `found`.
    fn request(
        &mut self,
        kind: u16,
        flags: u16,
        about: &Connection,
        mut found: impl FnMut(Connection),
    ) -> io::Result<()> {
        let request = [
            &REQUEST.to_ne_bytes()[..],
            &kind.to_ne_bytes(),
            &flags.to_ne_bytes(),
            &[0; 8],
            &[about.family, TCP, 0, 0],
            &OPEN_STATES.to_ne_bytes(),
            &about.id,
        ];
        socket::send(self.socket.as_raw_fd(), &request.concat(), MsgFlags::empty())?;
        loop {
            let length = match socket::recv(self.socket.as_raw_fd(), &mut self.buffer, MsgFlags::empty()) {
                Err(Errno::EINTR) => continue,
                received => received?,
            };
            let mut rest = self.buffer.get(..length).unwrap_or_default();
            while !rest.is_empty() {
                let (kind, body) = next_message(&mut rest).ok_or(io::ErrorKind::InvalidData)?;
                if matches!(kind, NLMSG_ERROR | NLMSG_DONE) {
                    return match body.first_chunk().map_or(0, |code| i32::from_ne_bytes(*code)) {
                        0 => Ok(()),
                        code => Err(io::Error::from_raw_os_error(code.saturating_neg())),
                    };
                }
                found(Connection::parse(body).ok_or(io::ErrorKind::InvalidData)?);
            }
        }
    }
}

/// Takes the first netlink message from `bytes`; returns its type and its body.
fn next_message<'a>(bytes: &mut &'a [u8]) -> Option<(u16, &'a [u8])> {
    let all = *bytes;
    let (length, rest) = all.split_first_chunk()?;
    let length = usize::try_from(u32::from_ne_bytes(*length)).ok()?;
    let message = (u16::from_ne_bytes(*rest.first_chunk()?), all.get(HEADER..length)?);
    *bytes = all.get(length.next_multiple_of(4)..).unwrap_or_default();
    Some(message)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::net::{TcpListener, TcpStream};

    #[tokio::test]
    async fn connections_are_listed_by_their_local_address() {
        let address = IpAddr::from([127, 254, 27, 6]);
        let listener = TcpListener::bind((address, 0)).unwrap();
        let port = listener.local_addr().unwrap().port().to_be_bytes();
        let count = async || {
            let all = list(address).await.unwrap();
            all.iter().filter(|one| one.id.starts_with(&port)).count()
        };
        assert_eq!(count().await, 0, "a listener is no connection");
        let _client = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
        let _server = listener.accept().unwrap();
        assert_eq!(count().await, 1);
    }
}
