//! The standard clients of a test, and the verification of their writes.

use crate::oracle::{self, Verdict};
use crate::writer::{self, Write};
use crate::{PinnedWriter, TestCluster, Writer};
use std::time::Duration;

/// The pause after each commit. At full speed, one client and its standbys would occupy a CPU.
const PACE: Duration = Duration::from_millis(5);
/// The number of acknowledged rows that shows that writes succeed, before a fault and after it.
pub const MIN_WRITES: usize = 30;

/// Ten times what a failover by lease expiry may take (ttl + 0.3 s, ttl being 6 s at most).
pub const FAILOVER_S: u64 = 63;

/// The clients of a test.
pub struct Clients {
    /// Follows the primary.
    pub writer: Writer,
    /// One for each node.
    pub pinned: Vec<PinnedWriter>,
}

impl Clients {
    /// Starts the clients, and waits until their writes succeed.
    pub async fn start(cluster: &TestCluster) -> Self {
        writer::prepare(cluster).await;
        let clients = Self {
            writer: Writer::start_paced(cluster, PACE),
            pinned: PinnedWriter::start_all(cluster),
        };
        clients.writer.await_writes(cluster, MIN_WRITES, FAILOVER_S).await;
        clients
    }

    /// Waits until writes succeed again.
    pub async fn await_writes(&self, cluster: &TestCluster) {
        self.writer.await_writes(cluster, MIN_WRITES, FAILOVER_S).await;
    }

    /// Stops the clients, and checks their writes against the primary. Also returns the writes of `writer`.
    pub async fn verify(self, cluster: &TestCluster) -> (Verdict, Vec<Write>) {
        let mut writes = self.writer.stop().await;
        let own = writes.clone();
        writes.append(&mut PinnedWriter::stop_all(self.pinned).await);
        let primary = cluster.await_primary(FAILOVER_S, |_| true).await;
        (oracle::verify(cluster, primary, &writes).await, own)
    }

    /// The same after major upgrades.
    pub async fn verify_across_versions(self, cluster: &TestCluster) -> Verdict {
        let mut writes = self.writer.stop().await;
        writes.append(&mut PinnedWriter::stop_all(self.pinned).await);
        oracle::number_primaries(&mut writes);
        oracle::verify(
            cluster,
            cluster.await_primary(FAILOVER_S, |_| true).await,
            &writes,
        )
        .await
    }
}
