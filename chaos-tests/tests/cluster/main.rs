//! Clusters of real daemons and real PostgreSQL: each test follows one incident.
#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    clippy::indexing_slicing,
    clippy::disallowed_methods,
    reason = "test code: an expectation that fails ends the test with its message"
)]

mod admission;
mod adoption;
mod archive;
mod backups;
mod bad_input;
mod bootstrap;
mod callbacks;
mod certificates;
mod clients;
mod commit_hold;
mod daemon_fails;
mod data_dir;
mod disk_full;
mod disk_stall;
mod drill;
mod encodings;
mod external_dirs;
mod external_stop;
mod failsafe;
mod fence_notification;
mod flow_control;
mod frozen;
mod hang;
mod health;
mod identity;
mod impaired;
mod init_certificates;
mod interrupted_copies;
mod latent;
mod locked_out;
mod members;
mod modes;
mod operator;
mod pause;
mod pgbouncer;
mod planned_stop;
mod prepared_locks;
mod primary_dies;
mod process;
mod promotion;
mod protected_settings;
mod proxy;
mod proxy_sessions;
mod proxy_tls;
mod quorum;
mod random_faults;
mod refused_settings;
mod rehearsals;
mod rejoin;
mod restart;
mod restore;
mod restore_cluster;
mod restore_repository;
mod safety;
mod scripts;
mod session_settings;
mod settings;
mod site_switch;
mod slot_faults;
mod slots;
mod standby_cluster;
mod strangers;
mod subscriber;
mod switchover;
mod synchronous;
mod unlogged;
mod unreadable_settings;
mod update;
mod upgrade;
mod upgrade_rows;
mod upgrade_schemas;
mod upgrade_volumes;
mod wal_gone;
mod wal_loss;
mod watchdog;
mod wraparound;

use matriarch_chaos::clients::{Clients, FAILOVER_S, MIN_WRITES};
use matriarch_chaos::node::matriarch;

/// Thirty times what a restarted node needs to stream again (3 s), to allow for a busy disk.
const RETURN_S: u64 = 90;

/// Switches to a new WAL segment and returns the name of the last complete one. If the daemon has just switched, `pg_switch_wal` returns a
/// segment boundary, which PostgreSQL 17 and later assign to the next segment. Version 13 cannot subtract a number from an LSN.
const SWITCH_SEGMENT: &str = "SELECT pg_walfile_name((to_hex(byte >> 32) || '/' || to_hex(byte & 4294967295))::pg_lsn) \
    FROM int8(pg_switch_wal() - '0/1') AS byte";
