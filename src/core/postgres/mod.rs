//! The values that the node core exchanges with the PostgreSQL layer: what was observed, and the arguments of operations.

mod data;
mod server;
mod slots;

pub use crate::cluster::slot_name;
pub use data::{ClusterHistory, Control, DataDir, Remaining, RestoreGate, Tablespace, WalOnDisk};
pub use server::{InForce, Probe, ProbedSlot, Proof, ServerStatus, Upstream};
pub use slots::{SlotListing, SlotNote, SlotPlace, SlotPlaces};
