//! A follower that receives no messages must not depose the leader.

use matriarch_watch::Latest;
use std::time::Duration;

use crate::common::cut::Proxy;
use crate::common::{Cluster, addresses, logs};

/// Without a real pre-vote the leader was deposed in 20 of 20 trials, so one undisturbed trial of three is proof. A
/// busy machine may itself cost a leader its quorum for a moment.
#[tokio::test(flavor = "multi_thread")]
async fn a_follower_that_receives_no_messages_does_not_depose_the_leader() {
    logs();
    for _ in 0..3 {
        if the_leadership_continues().await {
            return;
        }
    }
    panic!("the leader was deposed in each of three trials");
}

/// Isolates a follower and reconnects it. Returns whether the leader kept its leadership.
async fn the_leadership_continues() -> bool {
    let mut cluster = Cluster::new(3);
    cluster.timing = (50, 200, 400);
    let behind = addresses(3);
    let mut proxies = Vec::new();
    for (i, addr) in behind.iter().enumerate() {
        proxies.push(Proxy::new(&cluster.addrs[i], addr).await);
        let mut settings = cluster.settings(i);
        settings.bind_addr = Some(addr.clone());
        cluster.start_with(i, settings).await.unwrap();
    }
    let leader = cluster.leader().await;
    let leadership = cluster.group(leader).status().latest().lead;
    let deaf = (leader + 1) % 3;
    proxies[deaf].set(false);
    // More than four maximum election timeouts: without a real pre-vote the term would have grown by now.
    tokio::time::sleep(Duration::from_secs(3)).await;
    let mut undisturbed = cluster.group(leader).status().latest().lead == leadership;
    for n in 0..10u8 {
        if cluster.group(leader).propose(vec![n]).await.is_err() {
            return false;
        }
    }
    assert!(cluster.applied(deaf).is_empty(), "the cut did not cut");
    proxies[deaf].set(true);
    cluster
        .wait(deaf, "what it missed", |_| cluster.applied(deaf).len() == 10)
        .await;
    undisturbed &= cluster.group(leader).status().latest().lead == leadership;

    proxies[leader].set(false);
    // A leader that cannot be reached still sends heartbeats and receives their answers on its own connections. Only
    // complete isolation ends its leadership.
    tokio::time::sleep(Duration::from_secs(1)).await;
    undisturbed &= cluster.group(leader).status().latest().lead == leadership;
    cluster.close().await;
    undisturbed
}
