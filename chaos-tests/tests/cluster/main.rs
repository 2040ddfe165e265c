//! Clusters of real daemons and real PostgreSQL: each test follows one incident.
#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    clippy::indexing_slicing,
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
mod daemon_fails;
mod data_dir;
mod disk_full;
mod disk_stall;
mod external_dirs;
mod external_stop;
mod failsafe;
mod fence_notification;
mod frozen;
mod hang;
mod health;
mod identity;
mod init_certificates;
mod interrupted_copies;
mod locked_out;
mod members;
mod operator;
mod pause;
mod pgbouncer;
mod primary_dies;
mod process;
mod promotion;
mod proxy;
mod proxy_sessions;
mod quorum;
mod random_faults;
mod refused_settings;
mod rejoin;
mod restart;
mod restore;
mod restore_cluster;
mod safety;
mod scripts;
mod settings;
mod site_switch;
mod slot_faults;
mod slots;
mod standby_cluster;
mod subscriber;
mod switchover;
mod synchronous;
mod unknown;
mod update;
mod upgrade;
mod upgrade_schemas;
mod upgrade_volumes;
mod wal_gone;
mod wal_loss;
mod watchdog;

use matriarch_chaos::oracle::{self, Verdict};
use matriarch_chaos::writer::Write;
use matriarch_chaos::{Pinned, TestCluster, Writer, writer};

/// Rows acknowledged before a fault and after it, so that "writes flow" means something.
const FLOW: usize = 30;
/// Ten times what a failover by an ended lease may take (ttl + 0.3 s, ttl being 6 s at most).
const FAILOVER_S: u64 = 63;
/// Thirty times what a node that returns may take to stream again (3 s): a disk that is busy with other work lets it wait.
const RETURN_S: u64 = 90;

/// Switches to a new WAL segment and returns the name of the last complete one. If the daemon has just switched, `pg_switch_wal` returns a
/// segment boundary, which PostgreSQL 17 and later assign to the next segment. Version 13 cannot subtract a number from an LSN.
const SWITCH_SEGMENT: &str = "SELECT pg_walfile_name((to_hex(byte >> 32) || '/' || to_hex(byte & 4294967295))::pg_lsn) \
    FROM int8(pg_switch_wal() - '0/1') AS byte";

/// Runs a command as an operator does: its exit code, and all that it says.
async fn matriarch(words: &[&str]) -> (i32, String) {
    let mut command = tokio::process::Command::new(matriarch_chaos::node::matriarch_binary());
    let output = command.args(words).kill_on_drop(true).output().await.unwrap();
    let text = [output.stdout, output.stderr].concat();
    (output.status.code().unwrap(), String::from_utf8(text).unwrap())
}

/// The clients of a test.
struct Clients {
    writer: Writer,
    pinned: Vec<Pinned>,
}

impl Clients {
    /// Clients whose rows flow already.
    async fn gather(cluster: &TestCluster) -> Self {
        writer::prepare(cluster).await;
        let crowd = Self {
            writer: Writer::start(cluster),
            pinned: Pinned::start_all(cluster),
        };
        crowd.writer.await_flow(cluster, FLOW, FAILOVER_S).await;
        crowd
    }

    /// Waits until writes flow again.
    async fn await_flow(&self, cluster: &TestCluster) {
        self.writer.await_flow(cluster, FLOW, FAILOVER_S).await;
    }

    /// Sends the clients home and asks the oracle.
    async fn judge(self, cluster: &TestCluster) -> (Verdict, Vec<Write>) {
        let mut writes = self.writer.stop().await;
        let own = writes.clone();
        writes.append(&mut Pinned::stop_all(self.pinned).await);
        let primary = cluster.await_primary(FAILOVER_S, |_| true).await;
        (oracle::judge(cluster, primary, &writes).await, own)
    }
}
