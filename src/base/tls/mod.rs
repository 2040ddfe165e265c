//! TLS for connections that this node opens: which servers it trusts, and which certificate it presents.
//!
//! The REST API, the proxy and the Raft port each define for themselves who may connect. The API and the proxy read their private
//! keys with `keys`, and the API trusts clients' certificates with `pinned`.

pub mod client;
pub mod keys;
pub mod names;
pub mod pinned;
mod signatures;

/// The cryptography of every TLS connection except those between members.
#[expect(
    deprecated,
    reason = "the other provider adds only post-quantum algorithms, and builds a large C library"
)]
pub fn provider() -> rustls::crypto::CryptoProvider {
    rustls::crypto::ring::default_provider()
}
