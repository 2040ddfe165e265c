//! Validates and decodes the WAL of PostgreSQL 13 to 19. It opens no file: the caller feeds a [`Reader`] with the bytes that it asks for.
//!
//! ```text
//!   segment:  | long header | record | record | rec..| header |..ord | record | zeros, or pages of a recycled file |
//!             |<------------- page ----------------->|<------------ page ...
//! ```
//!
//! A record is valid by the rules of PostgreSQL's recovery: each of its pages has the address and the flags that it must have, it names
//! its predecessor, and its checksum is correct. The WAL ends before the first record that is not valid.
//!
//! Any role can put bytes of its choice into a record, including those of a whole record with a correct checksum. So nothing is searched
//! for: a record is found only from the length of its predecessor, or from a page header, whose position is fixed.
//!
//! Caveats: numbers have this machine's byte order, and records are aligned to 8 bytes. The version and the page size are taken from the
//! header of the first segment that is read. A later version than 19 is read like 19; the daemon's self-test compares the result with a
//! recovery.
#![forbid(unsafe_code)]

mod cursor;
mod page;
mod reader;
mod record;
#[cfg(test)]
mod tests;

pub use reader::{Fault, Reader};
pub use record::{Event, Lock, Record, RelationFile, TransactionEnd};
