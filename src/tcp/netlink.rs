//! Blocking requests to the kernel (`netlink(7)`).

use nix::errno::Errno;
use nix::sys::socket::{self, AddressFamily, MsgFlags, SockFlag, SockProtocol, SockType, sockopt};
use nix::sys::time::TimeVal;
use std::io;
use std::os::fd::{AsRawFd, OwnedFd};

/// The types of the messages that end a response.
const NLMSG_ERROR: u16 = 2;
const NLMSG_DONE: u16 = 3;
/// The size of `nlmsghdr`, in bytes.
const HEADER: usize = 16;

pub(super) struct Netlink {
    socket: OwnedFd,
    buffer: Vec<u8>,
}

/// A request of this type, with these flags besides `NLM_F_REQUEST`.
pub(super) fn message(kind: u16, flags: libc::c_int, body: &[&[u8]]) -> Vec<u8> {
    let body = body.concat();
    let length = (HEADER + body.len()) as u32;
    let flags = (flags | libc::NLM_F_REQUEST) as u16;
    [
        &length.to_ne_bytes()[..],
        &kind.to_ne_bytes(),
        &flags.to_ne_bytes(),
        &[0; 8],
        &body,
    ]
    .concat()
}

impl Netlink {
    pub(super) fn open(protocol: SockProtocol) -> io::Result<Self> {
        let socket = socket::socket(
            AddressFamily::Netlink,
            SockType::Datagram,
            SockFlag::SOCK_CLOEXEC,
            protocol,
        )?;
        socket::setsockopt(&socket, sockopt::ReceiveTimeout, &TimeVal::new(1, 0))?;
        // The kernel sends at most 32 kB at a time.
        let buffer = vec![0; 32 << 10];
        Ok(Self { socket, buffer })
    }

    /// Sends messages, and passes the body of each response to `found` until the first acknowledgement or error.
    pub(super) fn request(&mut self, messages: &[u8], mut found: impl FnMut(&[u8])) -> io::Result<()> {
        socket::send(self.socket.as_raw_fd(), messages, MsgFlags::empty())?;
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
                found(body);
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
