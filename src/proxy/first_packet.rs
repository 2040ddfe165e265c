//! Parses the first packet of a connection: SSLRequest, CancelRequest, StartupMessage and the like.

use super::session::BackendKey;
use super::{cancel, peers};

/// PostgreSQL's limit for a startup packet, in bytes.
const LONGEST: usize = 10_000;
const CANCEL: u32 = 80_877_102;
const SSL: u32 = 80_877_103;
const GSS: u32 = 80_877_104;
/// A complete SSLRequest packet.
pub(crate) const SSL_REQUEST: [u8; 8] = [0, 0, 0, 8, 4, 210, 22, 47];
/// The first byte of a TLS handshake record: the client uses `sslnegotiation=direct`.
const TLS_HANDSHAKE: u8 = 0x16;

/// What a client asks for in its first packet.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum ConnectionRequest {
    /// SSLRequest.
    Tls,
    /// GSSENCRequest: encryption by Kerberos.
    Gss,
    /// A TLS handshake without an SSLRequest.
    DirectTls,
    /// CancelRequest for this backend.
    Cancel(BackendKey),
    /// CancelRequest forwarded by another node's proxy that does not know the key.
    PassedOn(BackendKey),
    /// StartupMessage of protocol 3.
    Startup,
    /// StartupMessage of another protocol version.
    UnsupportedVersion,
    /// StartupMessage without its terminator.
    InvalidLayout,
    /// A status request of another node's proxy.
    PeerStatus,
}

/// The result of parsing the received bytes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Parsed {
    /// The packet is incomplete.
    More,
    /// A request, and the length of its packet in bytes.
    Found(ConnectionRequest, usize),
    /// Not PostgreSQL's protocol.
    Garbage,
}

/// Parses the beginning of a connection.
pub(crate) fn parse(bytes: &[u8]) -> Parsed {
    match bytes.first() {
        None => return Parsed::More,
        Some(&TLS_HANDSHAKE) => return Parsed::Found(ConnectionRequest::DirectTls, 0),
        // The length is below 65,536, so its first two bytes are zero and garbage is detected at the first byte.
        Some(0) => {}
        Some(_) => return Parsed::Garbage,
    }
    let Some((head, rest)) = bytes.split_first_chunk::<4>() else {
        return Parsed::More;
    };
    let length = usize::try_from(u32::from_be_bytes(*head)).unwrap_or(usize::MAX);
    if !(8..=LONGEST).contains(&length) {
        return Parsed::Garbage;
    }
    let Some((code, _)) = rest.split_first_chunk::<4>() else {
        return Parsed::More;
    };
    let Some(body) = bytes.get(8..length) else {
        return Parsed::More;
    };
    let request = match (u32::from_be_bytes(*code), length) {
        (SSL, 8) => ConnectionRequest::Tls,
        (GSS, 8) => ConnectionRequest::Gss,
        (code @ (CANCEL | cancel::PASSED_ON), 16..=268) => match BackendKey::of(body) {
            Some(key) if code == CANCEL => ConnectionRequest::Cancel(key),
            Some(key) => ConnectionRequest::PassedOn(key),
            None => return Parsed::Garbage,
        },
        (peers::REQUEST, 8) => ConnectionRequest::PeerStatus,
        (SSL | GSS | CANCEL | cancel::PASSED_ON | peers::REQUEST, _) => return Parsed::Garbage,
        (version, _) if version >> 16 == 3 && body.last() == Some(&0) => ConnectionRequest::Startup,
        (version, _) if version >> 16 == 3 => ConnectionRequest::InvalidLayout,
        _ => ConnectionRequest::UnsupportedVersion,
    };
    Parsed::Found(request, length)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn packet(code: u32, body: &[u8]) -> Vec<u8> {
        let length = u32::try_from(8 + body.len()).unwrap();
        [&length.to_be_bytes()[..], &code.to_be_bytes(), body].concat()
    }

    #[test]
    fn every_first_packet_is_parsed_however_it_is_split() {
        let key = BackendKey::of(&[0, 0, 0, 7, 1, 2, 3, 4]).unwrap();
        for (bytes, request) in [
            (packet(SSL, b""), ConnectionRequest::Tls),
            (packet(GSS, b""), ConnectionRequest::Gss),
            (
                packet(CANCEL, &[0, 0, 0, 7, 1, 2, 3, 4]),
                ConnectionRequest::Cancel(key),
            ),
            (packet(peers::REQUEST, b""), ConnectionRequest::PeerStatus),
            (packet(3 << 16, b"user\0a\0\0"), ConnectionRequest::Startup),
            (packet(3 << 16 | 2, b"user\0a\0\0"), ConnectionRequest::Startup),
            (packet(2 << 16, &[0; 288]), ConnectionRequest::UnsupportedVersion),
            (packet(3 << 16, b"user\0a"), ConnectionRequest::InvalidLayout),
        ] {
            for end in 0..bytes.len() {
                assert_eq!(parse(&bytes[..end]), Parsed::More, "{request:?} cut at {end}");
            }
            assert_eq!(parse(&bytes), Parsed::Found(request, bytes.len()));
        }
        assert_eq!(
            parse(&[0x16, 3, 1]),
            Parsed::Found(ConnectionRequest::DirectTls, 0)
        );
    }

    #[test]
    fn the_proxys_ssl_request_is_parsed_as_a_tls_request() {
        assert_eq!(parse(&SSL_REQUEST), Parsed::Found(ConnectionRequest::Tls, 8));
    }

    #[test]
    fn garbage_is_seen_early() {
        for bytes in [
            &b"GET / HTTP/1.1\r\n"[..],
            &[0, 0, 0, 7],
            &[0, 0, 0x27, 0x11],
            &[0, 1, 0, 0],
            &packet(SSL, b"more"),
            &packet(CANCEL, b"abc"),
        ] {
            assert_eq!(parse(bytes), Parsed::Garbage, "{bytes:?}");
        }
    }

    proptest::proptest! {
        #[test]
        fn parsing_arbitrary_bytes_never_panics(bytes in proptest::collection::vec(0_u8.., 0..400)) {
            if let Parsed::Found(_, length) = parse(&bytes) {
                proptest::prop_assert!(length <= bytes.len());
            }
        }
    }
}
