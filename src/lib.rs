//! Matriarch keeps PostgreSQL available. One daemon runs on each node; the nodes agree among themselves by Raft.
//!
//! This is the map of the source tree. `README.md` states what the program guarantees, and `docs/design.md` why that holds.
//!
//! # Control flow
//!
//! Every node reports what it observes. The Raft leader proposes at most one command at a time. Each node applies the log, and derives its
//! *duty* from the agreed state.
//!
//! ```text
//!   leader:  core::leader::reports --> core::decide::rules::decide, or core::procedure::plan --> Raft log
//!                   ^                                                                               |
//!   node:    core::node::report                                        node::machine, core::cluster::apply
//!                   ^                                                                               |
//!            core::node::finish <-- node::operations <-- core::node::{begin, next} <-- core::node::duty_rules
//! ```
//!
//! `core::node` and `core::leader` are state machines: they take observations and return actions, and use no clock, file, socket or task.
//! `node::driver` and `leader::driver` carry the actions out. The simulator drives the same state machines.
//!
//! The node consists of parts with private state, such as its `copy` of the data. `core::node::pass` calls them in a stated order, and
//! each sees the others through a `Situation`, whose `Policy` says what a pause or an adoption permits; the `SitePolicy` does so
//! for a standby cluster.
//!
//! # Three paths through the code
//!
//! A failover in quorum mode:
//!
//! 1. `core::node::primary`, `node::reachability`: the primary's report is late, so the other members try its port.
//! 2. `core::decide::fence`: the leader commits `Act::Fence`, and grants no more leases.
//! 3. `node::operations::follow::promise`: each standby ends its stream, and reports the end of its WAL.
//! 4. `core::decide::fence`: once the promises suffice, `Act::Elect` names the member, its epoch, its timeline and its quorum.
//! 5. `core::node::next::become_primary`, `node::operations::promote`: with a lease, that member promotes its server.
//! 6. `postgres::sql::proof`: the new quorum flushes the barrier. The gate opens, and `proxy_control::routing` sends clients there.
//!
//! The rejoin of the former primary:
//!
//! 1. `node::operations::upkeep::{inspect, read_end}`: the node reads where its WAL ends.
//! 2. `core::decide::rejoin`: that is after the fork, so its duty is `Rewind`. `core::node::copy::replacement` may clone instead.
//! 3. `DataCopy::begin_replacement`: the ledger records the rewind and a new incarnation.
//! 4. `node::operations::rewind`, `postgres::datadir::rewind`: the diverged WAL is saved, and pg_rewind runs.
//! 5. `node::operations::follow::start`, `core::decide::sync`: the standby starts, and enters the quorum.
//!
//! A restore of the cluster, whose phases `core::procedure::restore` advances:
//!
//! 1. `cli::commands::restore`, `api::requests`, `leader::requests`, `core::procedure::backup::request`: the procedure starts.
//! 2. `Core::jobs`, `node::backup::jobs`, `postgres::backup::copy`: one member restores and recovers a copy.
//! 3. `node::operations::cutover`: on the operator's request, the primary stops with all of its WAL archived, and the entry is committed.
//! 4. `core::node::copy::restore`, `node::operations::restore::move_data`, `postgres::datadir::restore_dir`: that member installs the copy.
//! 5. `node::operations::restart`: it starts as the primary, and the others rejoin as above.
//!
//! # Layout
//!
//! This crate has the drivers, the REST API and the command line. The other crates in `src/` depend on each other as follows:
//!
//! ```text
//!   wal <-- core <-- base <-- guard <-- postgres
//!                    base <-- proxy
//! ```
//!
//! | directory | contents | where to look |
//! |---|---|---|
//! | `wal` | the format of PostgreSQL's WAL | the validation of pages and records (`reader`), what a `record` does |
//! | `hold` | the library that PostgreSQL's sessions load, so that a canceled commit keeps waiting | `postgres::commit_hold` embeds and installs it |
//! | `core/cluster` | the data that nodes agree on and exchange | the agreed `state`, a `report`, a log entry (`command`) |
//! | `core/decide` | decision logic | the failover `rules`, an `impaired` primary, the synchronous set (`sync`), the WAL `archive`, margins (`lease`) |
//! | `core/node` | the state machine of every node | the order of a step (`pass`), `duty_rules`, the `copy` of the data, `self_tests`, scenarios (`testdata`) |
//! | `core/leader` | the state machine of the Raft leader | leases (`reports`), `switchover`, `membership` |
//! | `core/procedure` | rolling restarts, site switches, upgrades, backups and restores | the phases (`mod.rs` of each directory), what may `overlap` |
//! | `core/health` | the health model | a condition: its row in `cluster::condition`, and its check in the file of its topic or in `node::report` |
//! | `core/connect` | the connection strings of applications | |
//! | `core/hba` | the matching of access rules, for PostgreSQL's files and for the proxy | |
//! | `core/config` | the node file and the dynamic configuration | a setting: one entry in the file of its section, or in `cluster::settings_table` |
//! | `core/postgres` | the types in which `postgres` reports what it observes | |
//! | `base` | what several crates need of the system | the only `clock`, `durable` writes, processes that outlive the daemon (`helper`), the reader of `/proc` (`proc`), `tls`, `sys` |
//! | `guard` | the process between the daemon and PostgreSQL | the enforcement of the lease (`guard_loop`), the `watchdog` |
//! | `postgres` | PostgreSQL's binaries, files and SQL | `datadir`, `wal`, `slots`, `conf`, pgBackRest (`backup`), `upgrade`, all other servers (`private`), the limit of long work (`stall`) |
//! | `proxy` | client connections, in a process of its own | a `client`, the move of a session (`moving`), the protocol (`session`) |
//! | [`node`] | the driver of every node | `operations` (one file each), `periodic` checks such as those of `monitor`, `backup` jobs, the `ledger` |
//! | [`leader`] | the driver of the Raft leader | operators' `requests`, `membership` |
//! | [`api`] | the REST API | the table in `route`, JSON responses (`documents`), changes (`requests`, and their `bodies`), probes (`health`), `metrics` |
//! | [`cli`] | the command line | the file of a command's name in `commands` |
//! | [`daemon`] | the start, reload and stop of `matriarch run` | the order in which the parts start; [`renewal`] rereads the node file |
//! | `proxy_control`, [`vip`], [`notify`] | the routing of clients: by the proxy, the virtual IP, HAProxy and PgBouncer | |
//! | `tcp` | this machine's TCP connections, whichever process owns them | listing and resetting them, raw `segments`, unanswered `handshakes` |
//! | [`log`], `rest_client`, `certificates` | logging; requests to a node's API; the expiry and reload of certificates | |
//!
//! `watch` (channels without locks) and `resolver` (host names) are shared with `raft/`, and `testing` supports the unit tests. The modules
//! form layers, which `chaos-tests/tests/architecture.rs` checks. `raft/` (consensus on opaque bytes) and `storage/` (its durable log) know
//! nothing of PostgreSQL. `chaos-tests/` has the tests on real clusters, the simulator, the fault injector and the benchmarks.
//!
//! # Terms
//!
//! - **leader**: the Raft leader. The **holder** is the member that `Primacy` names as the primary, or as the leader of a standby cluster.
//! - **epoch**: the holder's term number. It increases with every change or restart of the primary, and with every fence. It is
//!   **confirmed** once the log records that the promotion has happened.
//! - **lease**: the right to accept writes in an epoch until a deadline.
//! - **fence**: to end that right, either by stopping PostgreSQL or by the standbys' durable **promise** not to stream from it again.
//! - **quorum**: the standbys that acknowledge commits, and how many must. It is unrelated to Raft's majority.
//! - **gate**: whether clients are routed to the primary (`Report::serves`). In a synchronous mode it opens after the **barrier**
//!   (`Operation::Prove`): a new WAL record that the quorum has flushed.
//! - **duty**: what a node must do now. **verdict**: the result of the leader's rules.
//! - **ledger**: the file in which a node records used epochs, its promise and unfinished operations.
//! - **incarnation**: the identity of one copy of the data; a clone or a rewind changes it.
//! - **cutover**: the Raft entry with which the data of a restore or an upgrade replaces the cluster's.

// An unoptimized build copies a future into every frame that awaits it, which can overflow the stack of a worker.
#![deny(clippy::large_futures)]

pub mod api;
mod certificates;
pub mod cli;
pub mod daemon;
pub mod leader;
pub mod log;
pub mod node;
pub mod notify;
mod proxy_control;
pub mod renewal;
mod rest_client;
mod tcp;
pub mod vip;
