//! keepalived on three nodes, with the file in configs/: the virtual IP is on the node whose health check returns 200.

use crate::stack::{FAILOVER_S, RETURN_S, connects_to, through};
use matriarch_chaos::Options;
use matriarch_chaos::addresses::{POSTGRES_PORT, REST_PORT};
use matriarch_chaos::chaos::testbed::{NODES, Testbed, in_testbed};
use matriarch_chaos::third_party::{Running, program};
use std::net::Ipv4Addr;
use std::path::Path;
use std::process::{Command, Stdio};

const ADDRESS: Ipv4Addr = Ipv4Addr::new(10, 77, 0, 200);
/// A failover, a check every second, and the three advertisements that another keepalived waits for.
const MOVE_S: u64 = FAILOVER_S + 10;

/// One on each node's machine; they end with this.
fn start(program: &Path, testbed: &Testbed) -> Vec<Running> {
    let shipped = include_str!("../../../../configs/keepalived.conf");
    assert!(shipped.contains("https://127.0.0.1:8008/primary") && shipped.contains("10.0.0.100/24"));
    (0..NODES)
        .map(|i| {
            let node = &testbed.cluster.nodes[i];
            let text = shipped
                .replace(
                    "https://127.0.0.1:8008",
                    &format!("http://{}:{REST_PORT}", node.ip),
                )
                .replace("10.0.0.100/24", &format!("{ADDRESS}/24"));
            let dir = testbed.cluster.dir().join(format!("keepalived{i}"));
            std::fs::create_dir(&dir).unwrap();
            let file = dir.join("keepalived.conf");
            std::fs::write(&file, text).unwrap();
            let mut command = Command::new(program);
            command
                .args(["--dont-fork", "--log-console", "--log-detail", "--vrrp"])
                .arg("--use-file")
                .arg(&file)
                .arg("--pid")
                .arg(dir.join("pid"))
                .arg("--vrrp_pid")
                .arg(dir.join("vrrp.pid"))
                .stdin(Stdio::null())
                .stdout(std::fs::File::create(dir.join("log")).unwrap())
                .stderr(Stdio::null());
            Running(testbed.network.node(i).spawn(command).unwrap())
        })
        .collect()
}

fn has(testbed: &Testbed, node: usize) -> bool {
    let listed = testbed
        .network
        .node(node)
        .run("ip", &["-o", "addr", "show", "dev", "eth0"]);
    listed.unwrap().contains(&format!(" {ADDRESS}/"))
}

async fn await_at(testbed: &Testbed, node: usize) {
    let config = through(&testbed.cluster, ADDRESS, POSTGRES_PORT);
    testbed
        .cluster
        .until("the address is at the primary alone", MOVE_S, async || {
            (0..NODES).all(|i| has(testbed, i) == (i == node))
                && connects_to(&testbed.cluster, &config, node).await
        })
        .await;
}

#[test]
fn keepalived_with_the_shipped_check_moves_the_virtual_ip() {
    let (Some(program), Some(_)) = (program("keepalived"), program("curl")) else {
        return;
    };
    let options = Options {
        listen_on_all: true,
        ..Options::default()
    };
    in_testbed(options, "keepalived moves the address", None, async |testbed| {
        testbed.start().await.unwrap();
        let _all = start(&program, testbed);
        let first = testbed.cluster.await_primary(FAILOVER_S, |_| true).await;
        await_at(testbed, first).await;
        let second = testbed.cluster.others(first)[0];
        testbed.cluster.switch_over(first, second).await;
        await_at(testbed, second).await;
        testbed.cluster.nodes[second].kill_all();
        let third = testbed
            .cluster
            .await_primary(FAILOVER_S, |node| node != second)
            .await;
        await_at(testbed, third).await;
        testbed.cluster.nodes[second].start();
        testbed.cluster.await_converged(RETURN_S).await;
        await_at(testbed, third).await;
    });
}
