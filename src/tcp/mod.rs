//! Acts on this machine's TCP connections through the kernel, whichever process owns them.

pub mod connections;
pub mod handshakes;
mod netlink;
pub mod responses;
pub mod segments;
