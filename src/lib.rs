//! Matriarch keeps PostgreSQL available. One daemon runs on each node; the nodes agree among themselves by Raft.
//!
//! This is the map of the tree. `README.md` says what the program promises, `docs/design.md` why it holds.
//!
//! # The way of a decision
//!
//! ```text
//!   postgres::Probe --> cluster::Report --> leader::reports --> decide::rules::plan --> Raft's log
//!                                                                                          |
//!   postgres::* <-- node::operations <-- core::node <-- decide::duty::duty <-- State <-- cluster::apply
//! ```
//!
//! Every node reports what it sees. Where the Raft leader is, `plan` proposes at most one command at a time. Each node applies the
//! log and derives from it what it owes, its *duty*. `plan`, `duty` and `apply` are pure functions.
//!
//! The two loops are state machines, `core::node` and `core::leader`: they are given what is seen and return actions, and know neither
//! clock, file, socket nor task. A driver beside each carries the actions out and decides nothing. The simulator drives the same two.
//!
//! # Where things stand
//!
//! This crate has the drivers, the REST API and the command line. The others in `src/`, each of which uses only those to its left:
//!
//! ```text
//!   core <-- base <-- guard <-- postgres        core: cluster, decide, config, procedure, health, and both state machines
//!                 <-- proxy                     base: clock, sys, helper, tls
//! ```
//!
//! `watch` (channels without locks) is shared with `raft/`, and `testing` supports the unit tests.
//!
//! | folder | what | look here for |
//! |---|---|---|
//! | `core/cluster` | pure data: what the nodes agree on and tell each other | a field of the agreed state (`state`), of a report (`report`), an entry of the log (`command`) |
//! | `core/decide` | pure judgement | the table of the rules of failover (`rules`), the fence of a silent primary (`fence`), what begins and ends a second site (`standby_cluster`), what a node owes (`duty`), whether data is rewound or copied (`rejoin`), what keeps the WAL archive complete (`archive`), margins and least values of `ttl` (`lease`) |
//! | `core/procedure` | pure state machines of rolling restarts, site switches, upgrades, backups and restores | the phases of one (`mod.rs` of its folder), what may overlap (`overlap`), what a node does with its target instance (`upgrade::duty`) |
//! | `core/health` | the pure health model | a condition: its row in `cluster::condition`, its check in the file of its topic; what is measured for it (`node::monitor`) |
//! | [`leader`] | the loop where the Raft leader is | what follows from a verdict (`core::leader`), leases (`core::leader::reports`), operators' orders, switchovers, membership |
//! | [`node`] | the loop on every node | when an operation on PostgreSQL is begun or given up (`core::node::next`), what the ledger says meanwhile (`core::node::begin`), its steps (`operations`, one file each), what a full disk or repeated crashes lead to (`core::node::health`), the self-tests (`core::node::self_tests`, then `self_tests`), the remedies for a stalled standby (`core::node::stall`), text scenarios of all that (`core/node/testdata`), the ledger's file (`ledger`) |
//! | `guard` | the process between daemon and PostgreSQL | the end of PostgreSQL with its lease (`guard_loop`), the watchdog |
//! | `postgres` | everything that touches PostgreSQL's programs, files and SQL | the data directory, clones and rewinds (`datadir`), `wal`, replication `slots`, configuration files (`conf`), processes (`server`), pgBackRest (`backup`), connections and statements (`sql`) |
//! | `proxy` | client connections, in a process of its own | a connection (`client`), who is sent where (`proxy_control::routing`), the move of a session to the next primary (`moving`), what a client relies on (`session::state`), what a server connection has (`session::backend`) |
//! | [`api`] | the REST API | a document (the table in `route`, then `documents`), an order such as `POST /switchover` (`requests`), a health probe such as `/replica` (`health`), a metric (`metrics` for Patroni's, `metrics_matriarch`, `metrics_proxy`), its certificates (`tls`), its unix socket (`local`) |
//! | [`cli`] | the command line | a command: the file of its name in `commands` |
//! | `core/config` | node file and dynamic configuration | a setting: one entry in the file of its section, or in `cluster::settings_table`; `configs/reference.yaml` is written by a test |
//! | [`daemon`] | start, reload and stop of `matriarch run` | the order in which the parts begin and end, `systemd` |
//! | [`log`], [`notify`], [`vip`] | the daemon's log; HAProxy and PgBouncer are told; the virtual address | |
//! | `helper`, `rest_client`, `certificates`, `tls`, `sys`, `clock` | processes that outlive the daemon; requests to a node's API; expiry and renewal of certificates; TLS of outgoing connections, and private keys; system calls; the only clock | |
//!
//! The modules form layers, which `chaos-tests/tests/architecture.rs` lists and checks.
//!
//! # Words
//!
//! - **epoch**: the number of a primacy; it grows with every change of primary, with every restart of one, and with every fence.
//! - **lease**: the right to accept writes in an epoch until a deadline. **fence**: to end that right, by stopping PostgreSQL (`guard`) or by
//!   having the standbys promise to stream from it no more (`decide::fence`).
//! - **gate**: whether clients are led to the primary. It opens after the promotion, in a synchronous mode after a
//!   *barrier*: the proof that the agreed standbys have everything that was ever acknowledged.
//! - **duty**: what a node has to do by what is agreed. **verdict**: what the leader's rules say.
//!
//! Below this crate stand `raft/` (agreement; it carries opaque bytes) and `storage/` (a durable log); neither knows PostgreSQL.
//! `chaos-tests/` holds the tests on real clusters (`tests`), the simulator (`simulator`), random faults on real clusters
//! (`src/chaos`) and the benchmarks (`src/bin/bench`).
//!
//! What concerns the whole cluster has a file of the same name in several folders. A switchover: `cli` asks, `api::requests` takes the
//! order, `leader` checks the request, `decide` judges what follows, `cluster` has its agreed state. Permanent slots: `config` reads them,
//! `node::operations` keeps them, `postgres` makes them. A major upgrade: `procedure` decides every step,
//! `node::operations::upgrade` carries it out on a `node::auxiliary` instance, `postgres` runs pg_upgrade. Backups and restores:
//! `config::backup` reads the repository's settings, `procedure::backup` and `procedure::restore` decide every step, `node::backup`
//! runs the jobs, `postgres::backup` runs pgBackRest.
//!
//! # Differences from what one may expect
//!
//! The cipher list of the REST API is parsed in `config`, because it is a key of the node file. Secrets for new clusters are drawn in
//! `cli`, because only commands draw them.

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
pub mod vip;
