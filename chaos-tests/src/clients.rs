//! The usual clients of a test, and the verdict on what they were told.

use crate::oracle::{self, Verdict};
use crate::writer::{self, Write};
use crate::{Pinned, TestCluster, Writer};
use std::time::Duration;

/// The pause after each commit. At full speed, one client and its standbys would occupy a CPU.
const PACE: Duration = Duration::from_millis(5);
/// Rows acknowledged before a fault and after it, so that "writes flow" means something.
pub const FLOW: usize = 30;

/// Ten times what a failover by an ended lease may take (ttl + 0.3 s, ttl being 6 s at most).
pub const FAILOVER_S: u64 = 63;

/// The clients of a test.
pub struct Clients {
    /// Follows the primary.
    pub writer: Writer,
    /// One for each node.
    pub pinned: Vec<Pinned>,
}

impl Clients {
    /// Clients whose rows flow already.
    pub async fn gather(cluster: &TestCluster) -> Self {
        writer::prepare(cluster).await;
        let crowd = Self {
            writer: Writer::start_paced(cluster, PACE),
            pinned: Pinned::start_all(cluster),
        };
        crowd.writer.await_flow(cluster, FLOW, FAILOVER_S).await;
        crowd
    }

    /// Waits until writes flow again.
    pub async fn await_flow(&self, cluster: &TestCluster) {
        self.writer.await_flow(cluster, FLOW, FAILOVER_S).await;
    }

    /// Sends the clients home and asks the oracle.
    pub async fn judge(self, cluster: &TestCluster) -> (Verdict, Vec<Write>) {
        let mut writes = self.writer.stop().await;
        let own = writes.clone();
        writes.append(&mut Pinned::stop_all(self.pinned).await);
        let primary = cluster.await_primary(FAILOVER_S, |_| true).await;
        (oracle::judge(cluster, primary, &writes).await, own)
    }

    /// The same after major upgrades.
    pub async fn judge_across_versions(self, cluster: &TestCluster) -> Verdict {
        let mut writes = self.writer.stop().await;
        writes.append(&mut Pinned::stop_all(self.pinned).await);
        oracle::number_primaries(&mut writes);
        oracle::judge(
            cluster,
            cluster.await_primary(FAILOVER_S, |_| true).await,
            &writes,
        )
        .await
    }
}
