//! Sees how clients respond to a wake-up, before this machine's firewall can drop that as a packet of no known connection.

use super::segments::{ACK, FLAGS, RST, TCP, octets, step};
use matriarch_core::decide::vip_clients::{Client, Response};
use nix::sys::socket::{setsockopt, sockopt};
use socket2::{Domain, Protocol, Socket, Type};
use std::io;
use std::net::IpAddr;
use tokio::net::UdpSocket;

const IPV6_HEADER: usize = 40;
/// The longest IPv4 header, and the TCP header up to its flags.
const CAPTURED: usize = 80;
const RECEIVE_BUFFER: usize = 16 << 20;

/// A packet socket. It also gets the bare acknowledgements of healthy connections, so it is kept only briefly.
pub struct Responses {
    address: IpAddr,
    socket: UdpSocket,
}

impl Responses {
    /// Begins to capture the bare ACK and the RST segments to this address.
    ///
    /// # Errors
    /// CAP_NET_RAW is missing, or the kernel has no packet sockets.
    pub fn open(address: IpAddr) -> io::Result<Self> {
        // Where the IP header has its protocol and the end of its destination, and how long it is.
        let (family, protocol_at, word_at, load_length) = match address {
            IpAddr::V4(_) => (
                libc::ETH_P_IP,
                9,
                16,
                step(libc::BPF_LDX | libc::BPF_B | libc::BPF_MSH, 0, 0, 0),
            ),
            IpAddr::V6(_) => (
                libc::ETH_P_IPV6,
                6,
                36,
                step(libc::BPF_LDX | libc::BPF_IMM, 0, 0, IPV6_HEADER),
            ),
        };
        let word = octets(address)
            .last_chunk()
            .map_or(0, |word| u32::from_be_bytes(*word));
        let protocol = Protocol::from(i32::from((family as u16).to_be()));
        let socket = Socket::new(Domain::PACKET, Type::DGRAM.nonblocking(), Some(protocol))?;
        socket.attach_filter(&[
            step(libc::BPF_LD | libc::BPF_B | libc::BPF_ABS, 0, 0, protocol_at),
            step(libc::BPF_JMP | libc::BPF_JEQ, 0, 7, TCP.into()),
            step(libc::BPF_LD | libc::BPF_W | libc::BPF_ABS, 0, 0, word_at),
            step(libc::BPF_JMP | libc::BPF_JEQ, 0, 5, word as usize),
            load_length,
            step(libc::BPF_LD | libc::BPF_B | libc::BPF_IND, 0, 0, FLAGS),
            step(libc::BPF_JMP | libc::BPF_JSET, 1, 0, RST.into()),
            step(libc::BPF_JMP | libc::BPF_JEQ, 0, 1, ACK.into()),
            step(libc::BPF_RET, 0, 0, CAPTURED),
            step(libc::BPF_RET, 0, 0, 0),
        ])?;
        // In a container, the system's limit applies instead.
        let _ = setsockopt(&socket, sockopt::RcvBufForce, &RECEIVE_BUFFER);
        let socket = UdpSocket::from_std(socket.into())?;
        Ok(Self { address, socket })
    }

    /// Waits for the next one.
    pub async fn next(&self) -> (Client, Response) {
        let mut packet = [0; CAPTURED];
        loop {
            if let Ok(length) = self.socket.recv(&mut packet).await
                && let Some(found) = packet
                    .get(..length)
                    .and_then(|packet| parse(self.address, packet))
            {
                return found;
            }
        }
    }
}

/// Repeats the tests of the filter, which was attached only after the socket began to capture.
fn parse(address: IpAddr, packet: &[u8]) -> Option<(Client, Response)> {
    let (protocol, from, to, header) = if address.is_ipv4() {
        let at = |offset: usize| Some(IpAddr::from(*packet.get(offset..)?.first_chunk::<4>()?));
        (
            packet.get(9)?,
            at(12)?,
            at(16)?,
            usize::from(packet.first()? & 0x0f) * 4,
        )
    } else {
        let at = |offset: usize| Some(IpAddr::from(*packet.get(offset..)?.first_chunk::<16>()?));
        (packet.get(6)?, at(8)?, at(24)?, IPV6_HEADER)
    };
    if *protocol != TCP || to != address {
        return None;
    }
    let segment = packet.get(header..)?;
    let client = Client {
        ip: from,
        port: u16::from_be_bytes(*segment.first_chunk()?),
        server_port: u16::from_be_bytes(*segment.get(2..)?.first_chunk()?),
    };
    match *segment.get(FLAGS)? {
        ACK => Some((
            client,
            Response::Waits(u32::from_be_bytes(*segment.get(8..)?.first_chunk()?)),
        )),
        flags if flags & RST != 0 => Some((client, Response::Gone)),
        _ => None,
    }
}
