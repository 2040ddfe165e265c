//! The server's WAL: its end, its timelines, damage, and its way into the archive.

mod abandoned;
pub(super) mod archive_remaining;
pub(super) mod archiver;
pub(super) mod damage;
pub(super) mod discarded;
pub(super) mod end;
pub(super) mod incomplete_segments;
pub(super) mod oldest;
pub(super) mod restore_gate;
mod rewound;
pub(super) mod segments;
pub(super) mod timelines;
mod unopened;
