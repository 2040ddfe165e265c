//! Parses the PROXY protocol, version 2, by which a load balancer passes on the client's address.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

const SIGNATURE: [u8; 12] = *b"\r\n\r\n\0\r\nQUIT\n";
const HEAD: usize = 16;
/// The maximum length of the header with addresses and extensions; the protocol advises receivers to accept this much.
const LONGEST: usize = 2_048;

/// The LOCAL header of a connection made on the sender's own behalf.
pub(crate) const LOCAL: [u8; HEAD] = *b"\r\n\r\n\0\r\nQUIT\n\x20\0\0\0";

/// The result of parsing the received bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ProxyHeader {
    /// The header is incomplete.
    More,
    /// The client's address, if the header has one, and the length of the header in bytes.
    Found(Option<IpAddr>, usize),
    /// Not the PROXY protocol.
    Garbage,
}

/// Parses the header at the beginning of a connection.
pub(crate) fn parse(bytes: &[u8]) -> ProxyHeader {
    let common = bytes.len().min(SIGNATURE.len());
    if bytes.get(..common) != SIGNATURE.get(..common) {
        return ProxyHeader::Garbage;
    }
    let Some(&[.., version, family, high, low]) = bytes.first_chunk::<HEAD>() else {
        return ProxyHeader::More;
    };
    let length = HEAD + usize::from(u16::from_be_bytes([high, low]));
    if version >> 4 != 2 || version & 0xf > 1 || length > LONGEST {
        return ProxyHeader::Garbage;
    }
    let Some(rest) = bytes.get(HEAD..length) else {
        return ProxyHeader::More;
    };
    // LOCAL: the balancer's own health check.
    let local = version & 0xf == 0;
    let from = match family >> 4 {
        _ if local => None,
        1 if rest.len() >= 12 => rest
            .first_chunk::<4>()
            .map(|octets| IpAddr::V4(Ipv4Addr::from(*octets))),
        2 if rest.len() >= 36 => rest
            .first_chunk::<16>()
            .map(|octets| IpAddr::V6(Ipv6Addr::from(*octets))),
        _ => None,
    };
    ProxyHeader::Found(from, length)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn proxy_header(version: u8, family: u8, rest: &[u8]) -> Vec<u8> {
        let length = u16::try_from(rest.len()).unwrap().to_be_bytes();
        [&SIGNATURE[..], &[version, family], &length, rest].concat()
    }

    #[test]
    fn addresses_are_parsed_however_the_bytes_are_split() {
        let v4 = proxy_header(0x21, 0x11, &[10, 0, 0, 9, 10, 0, 0, 1, 1, 1, 2, 2]);
        let v6 = proxy_header(0x21, 0x21, &[[1; 16], [2; 16], [3; 16]].concat());
        for (bytes, from) in [
            (v4, Some(IpAddr::V4(Ipv4Addr::new(10, 0, 0, 9)))),
            (v6, Some(IpAddr::V6(Ipv6Addr::from([1; 16])))),
            (proxy_header(0x20, 0, b""), None),
            (LOCAL.to_vec(), None),
            (proxy_header(0x21, 0x31, &[0; 216]), None),
            (proxy_header(0x21, 0x11, &[10, 0]), None),
        ] {
            for end in 0..bytes.len() {
                assert_eq!(parse(&bytes[..end]), ProxyHeader::More);
            }
            assert_eq!(parse(&bytes), ProxyHeader::Found(from, bytes.len()));
        }
    }

    #[test]
    fn an_invalid_header_is_refused_at_its_first_wrong_byte() {
        assert_eq!(parse(b"PROXY TCP4 "), ProxyHeader::Garbage);
        assert_eq!(parse(&[0]), ProxyHeader::Garbage);
        assert_eq!(parse(&proxy_header(0x11, 0, b"")), ProxyHeader::Garbage);
        assert_eq!(
            parse(&proxy_header(0x21, 0x11, &[0; 4_000])),
            ProxyHeader::Garbage
        );
    }
}
