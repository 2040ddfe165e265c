//! Operations on real PostgreSQL: each test takes the part of the node loop, with one to three servers of its own.

mod connecting;
mod copies;
mod files;
mod incomplete_segments;
mod session_moves;
mod site;
mod streams;
mod tls;
mod unreadable;
mod wal_end;
mod wal_records;
