//! Leaves new connections to an address unanswered, so that they are neither accepted nor refused.
//!
//! An nftables rule drops the SYN-ACK segments from that address. Its table belongs to a netlink socket, so it cannot outlive this process.

use super::netlink::{self, Netlink};
use super::segments::{FLAGS, SYN, octets};
use nix::sys::socket::SockProtocol;
use std::io;
use std::net::IpAddr;

const TABLE: &[u8] = b"matriarch\0";
const CHAIN: &[u8] = b"handover\0";
/// `NFT_TABLE_F_OWNER`, from Linux 5.12 on.
const OWNED: i32 = 2;

/// The rule is in force until this is dropped, which blocks for some milliseconds.
pub struct Unanswered(
    #[expect(dead_code, reason = "the kernel removes the table when this socket is closed")] Netlink,
);

/// Installs the rule.
///
/// # Errors
/// CAP_NET_ADMIN is missing, or the kernel is too old or has no nftables.
pub async fn suspend(address: IpAddr) -> io::Result<Unanswered> {
    let installing = move || {
        let mut netlink = Netlink::open(SockProtocol::NetlinkNetFilter)?;
        netlink.request(&batch(address), |_| {})?;
        Ok(Unanswered(netlink))
    };
    tokio::task::spawn_blocking(installing).await?
}

/// The numbers of the attributes are those of `linux/netfilter/nf_tables.h`.
fn batch(address: IpAddr) -> Vec<u8> {
    let (family, source_at) = match address {
        IpAddr::V4(_) => (libc::NFPROTO_IPV4, 12),
        IpAddr::V6(_) => (libc::NFPROTO_IPV6, 8),
    };
    let subsystem = libc::NFNL_SUBSYS_NFTABLES as u16;
    let limit = |kind: i32| netlink::message(kind as u16, 0, &[&[0, 0], &subsystem.to_be_bytes()]);
    let create = |kind: i32, flags: i32, attributes: &[Vec<u8>]| {
        let body = [
            &[family as u8, 0, 0, 0],
            &attribute(1, TABLE)[..],
            &attributes.concat(),
        ];
        netlink::message(subsystem << 8 | kind as u16, libc::NLM_F_CREATE | flags, &body)
    };
    let expression = |name: &[u8], data: &[Vec<u8>]| nested(1, &[attribute(1, name), nested(2, data)]);
    let register = |kind: u16| number(kind, libc::NFT_REG_1);
    let value = |kind: u16, bytes: &[u8]| nested(kind, &[attribute(1, bytes)]);
    let load = |base: i32, offset: usize, length: usize| {
        expression(
            b"payload\0",
            &[
                register(1),
                number(2, base),
                number(3, offset as i32),
                number(4, length as i32),
            ],
        )
    };
    let equals = |bytes: &[u8]| {
        expression(
            b"cmp\0",
            &[register(1), number(2, libc::NFT_CMP_EQ), value(3, bytes)],
        )
    };
    let source = octets(address);
    let verdict = nested(2, &[nested(2, &[number(1, libc::NF_DROP)])]);
    let rule = [
        load(libc::NFT_PAYLOAD_NETWORK_HEADER, source_at, source.len()),
        equals(&source),
        expression(b"meta\0", &[register(1), number(2, libc::NFT_META_L4PROTO)]),
        equals(&[libc::IPPROTO_TCP as u8]),
        load(libc::NFT_PAYLOAD_TRANSPORT_HEADER, FLAGS, 1),
        expression(
            b"bitwise\0",
            &[
                register(1),
                register(2),
                number(3, 1),
                value(4, &[SYN]),
                value(5, &[0]),
            ],
        ),
        equals(&[SYN]),
        expression(b"immediate\0", &[number(1, libc::NFT_REG_VERDICT), verdict]),
    ];
    let hook = nested(
        4,
        &[number(1, libc::NF_INET_LOCAL_OUT), number(2, libc::NF_IP_PRI_RAW)],
    );
    let messages = [
        limit(libc::NFNL_MSG_BATCH_BEGIN),
        create(libc::NFT_MSG_NEWTABLE, 0, &[number(2, OWNED)]),
        create(
            libc::NFT_MSG_NEWCHAIN,
            0,
            &[attribute(3, CHAIN), hook, attribute(7, b"filter\0")],
        ),
        create(
            libc::NFT_MSG_NEWRULE,
            libc::NLM_F_ACK,
            &[attribute(2, CHAIN), nested(4, &rule)],
        ),
        limit(libc::NFNL_MSG_BATCH_END),
    ];
    messages.concat()
}

fn attribute(kind: u16, value: &[u8]) -> Vec<u8> {
    let length = 4 + value.len();
    let mut bytes = [&(length as u16).to_ne_bytes(), &kind.to_ne_bytes(), value].concat();
    bytes.resize(length.next_multiple_of(4), 0);
    bytes
}

fn nested(kind: u16, attributes: &[Vec<u8>]) -> Vec<u8> {
    attribute(kind | libc::NLA_F_NESTED as u16, &attributes.concat())
}

fn number(kind: u16, value: i32) -> Vec<u8> {
    attribute(kind, &value.to_be_bytes())
}
