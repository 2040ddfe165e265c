//! A raw socket that sees each new connection to an address, and wakes clients whose server has vanished from it.

use matriarch_core::decide::vip_clients::Client;
use nix::sys::socket::{setsockopt, sockopt};
use socket2::{Domain, Protocol, SockFilter, Socket, Type};
use std::io;
use std::net::{IpAddr, SocketAddr};
use tokio::net::UdpSocket;

/// The offset of the flags in a TCP header, and two of them.
pub(super) const FLAGS: usize = 13;
pub(super) const SYN: u8 = 0x02;
pub(super) const RST: u8 = 0x04;
pub(super) const ACK: u8 = 0x10;
pub(super) const TCP: u8 = 6;
/// The longest IPv4 header, and the ports.
const CAPTURED: usize = 64;
/// Segments for hosts that do not answer ARP stay in the send buffer for seconds, and must not delay the others.
const SEND_BUFFER: usize = 16 << 20;
const RECEIVE_BUFFER: usize = 2 << 20;

/// The socket. Tokio's type for datagrams fits a raw one too.
#[derive(Debug)]
pub struct Segments {
    address: IpAddr,
    socket: UdpSocket,
}

impl Segments {
    /// Opens it, also while this machine does not have the address.
    ///
    /// # Errors
    /// CAP_NET_RAW is missing.
    pub fn open(address: IpAddr) -> io::Result<Self> {
        let at = SocketAddr::new(address, 0);
        let socket = Socket::new(
            Domain::for_address(at),
            Type::RAW.nonblocking(),
            Some(Protocol::TCP),
        )?;
        socket.attach_filter(&[
            // Only an IPv4 packet comes with its header.
            match address {
                IpAddr::V4(_) => step(libc::BPF_LDX | libc::BPF_B | libc::BPF_MSH, 0, 0, 0),
                IpAddr::V6(_) => step(libc::BPF_LDX | libc::BPF_IMM, 0, 0, 0),
            },
            step(libc::BPF_LD | libc::BPF_B | libc::BPF_IND, 0, 0, FLAGS),
            step(libc::BPF_ALU | libc::BPF_AND, 0, 0, (SYN | ACK).into()),
            step(libc::BPF_JMP | libc::BPF_JEQ, 0, 1, SYN.into()),
            step(libc::BPF_RET, 0, 0, CAPTURED),
            step(libc::BPF_RET, 0, 0, 0),
        ])?;
        match address {
            IpAddr::V4(_) => socket.set_freebind_v4(true)?,
            IpAddr::V6(_) => socket.set_freebind_v6(true)?,
        }
        socket.bind(&at.into())?;
        // In a container, the system's limits apply instead.
        let _ = setsockopt(&socket, sockopt::SndBufForce, &SEND_BUFFER);
        let _ = setsockopt(&socket, sockopt::RcvBufForce, &RECEIVE_BUFFER);
        let socket = UdpSocket::from_std(socket.into())?;
        Ok(Self { address, socket })
    }

    /// Waits for the next client that sends a SYN.
    pub async fn next_client(&self) -> Client {
        let mut packet = [0; CAPTURED];
        loop {
            if let Ok((length, from)) = self.socket.recv_from(&mut packet).await
                && let Some(client) = packet.get(..length).and_then(|packet| sender(from.ip(), packet))
            {
                return client;
            }
        }
    }

    /// Sends a SYN-ACK that belongs to no handshake. An established connection responds with an ACK (RFC 5961 section 4.2), which the
    /// kernel resets unless it has that connection. Linux repeats a pending SYN at once. Stateful firewalls would drop a bare ACK.
    ///
    /// For a pending SYN, Linux's firewall passes only half of all acknowledgement numbers, so each `attempt` takes the other half.
    ///
    /// # Errors
    /// There is no route to the client, or no room for the segment.
    pub fn wake(&self, client: Client, attempt: u32) -> io::Result<()> {
        self.send(client, SYN | ACK, (0, (attempt % 2) << 31))
    }

    /// Resets the connection of a client that expects this sequence number.
    ///
    /// # Errors
    /// As for [`Self::wake`].
    pub fn reset(&self, client: Client, sequence: u32) -> io::Result<()> {
        self.send(client, RST, (sequence, 0))
    }

    /// The address from which it sends.
    pub fn address(&self) -> IpAddr {
        self.address
    }

    fn send(&self, client: Client, flags: u8, numbers: (u32, u32)) -> io::Result<()> {
        let to = SocketAddr::new(client.ip, 0).into();
        socket2::SockRef::from(&self.socket)
            .send_to(&segment(self.address, client, flags, numbers), &to)
            .map(drop)
    }
}

/// One instruction of a socket filter.
pub(super) fn step(code: u32, if_true: u8, if_false: u8, operand: usize) -> SockFilter {
    SockFilter::new(code as u16, if_true, if_false, operand as u32)
}

fn sender(ip: IpAddr, packet: &[u8]) -> Option<Client> {
    let header = if ip.is_ipv4() {
        usize::from(packet.first()? & 0x0f) * 4
    } else {
        0
    };
    let [a, b, c, d] = *packet.get(header..)?.first_chunk()?;
    Some(Client {
        ip,
        server_port: u16::from_be_bytes([c, d]),
        port: u16::from_be_bytes([a, b]),
    })
}

fn segment(server: IpAddr, client: Client, flags: u8, (sequence, acknowledged): (u32, u32)) -> Vec<u8> {
    let with = |sum: u16| {
        // The header has five words, and the window is the largest.
        let fields = [
            &client.server_port.to_be_bytes()[..],
            &client.port.to_be_bytes(),
            &sequence.to_be_bytes(),
            &acknowledged.to_be_bytes(),
            &[5 << 4, flags, 0xff, 0xff],
            &sum.to_be_bytes(),
            &[0; 2],
        ];
        fields.concat()
    };
    with(checksum(server, client.ip, TCP, &with(0)))
}

pub(super) fn octets(address: IpAddr) -> Vec<u8> {
    match address {
        IpAddr::V4(address) => address.octets().to_vec(),
        IpAddr::V6(address) => address.octets().to_vec(),
    }
}

/// The checksum of a short TCP or ICMPv6 message of even length, with its pseudo-header (RFC 1071).
pub fn checksum(from: IpAddr, to: IpAddr, protocol: u8, message: &[u8]) -> u16 {
    let bytes = [&octets(from), &octets(to), message].concat();
    let words = bytes
        .as_chunks()
        .0
        .iter()
        .map(|word| usize::from(u16::from_be_bytes(*word)));
    let mut sum = words.sum::<usize>() + usize::from(protocol) + message.len();
    while sum > 0xffff {
        sum = (sum & 0xffff) + (sum >> 16);
    }
    !(sum as u16)
}
