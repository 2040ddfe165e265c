//! The formats of everything this crate stores or sends: the envelope, the stored values, the messages.
//!
//! openraft's structs implement serde, but they change between releases and bincode is positional: a new field there
//! would silently change the meaning of old files. So this crate defines its own structs, with golden tests.

pub(crate) mod envelope;
#[cfg(test)]
mod golden;
pub(crate) mod message;
pub(crate) mod stored;
