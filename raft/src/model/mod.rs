//! Simulation of the consensus layer: openraft and nearly all of this crate on a paused clock, with random faults from
//! a seed.
//!
//! ```text
//!   real       openraft, Group, propose and forward, form and seek, join, observe (leadership by a quorum's recent
//!              acknowledgement), the serving side with pre-vote, LogStore, StateMachine, formats on disk and wire
//!   simulated  the connections (`net`: instead of pool and handshake), the storage engine (`disk`), time, randomness
//! ```
//!
//! Three or five nodes run in one thread on tokio's paused clock, which jumps to the next timer when no task is ready.
//! openraft derives its timeouts from the seed (`runtime`) and polls its branches in order, as this crate does: a seed
//! reproduces a run exactly, without unstable features of tokio. A crash loses the writes that were not synced, except
//! for a random prefix of them. One disk may be lost per run, while the group is complete.
//!
//! `checker` verifies at every event:
//!
//! - A log position has one entry and one predecessor.
//! - A leadership begins once, with all commands applied under earlier ones.
//! - All nodes apply the same commands in the same order, none twice.
//! - A vote never goes back.
//! - An acknowledged command is applied, a refused one never.
//! - A confirmed leader knew all commands that any node had applied when the confirmation was requested. Leases rest on
//!   this.
//!
//! After the last fault the group has to be complete again in bounded time.
//!
//! `MODEL_SEEDS=1000` sets the number of runs; `MODEL_SEED=7` prints the events of one.

mod checker;
pub(crate) mod disk;
pub(crate) mod net;
mod rng;
mod run;
pub(crate) mod runtime;
mod seeds;
mod timing;
mod world;
