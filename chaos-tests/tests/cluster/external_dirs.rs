//! Tablespaces, separate WAL directories, links and mount points. Each node has its own mount namespace.

use crate::{FAILOVER_S, RETURN_S};
use matriarch_chaos::addresses::Addresses;
use matriarch_chaos::cluster::chown_to_postgres;
use matriarch_chaos::node::{Node, NodeHost};
use matriarch_chaos::{Options, STARTUP_S, TestCluster, writer};
use std::path::{Path, PathBuf};
use std::process::{Child, Command};

/// A node with its own directory mounted at a path that every node has.
struct Machine(String);

impl NodeHost for Machine {
    fn prefix(&self) -> Vec<String> {
        let words = ["unshare", "-m", "sh", "-ec", &self.0, "sh"];
        words.map(str::to_owned).into()
    }

    fn spawn(&self, mut command: Command) -> std::io::Result<Child> {
        command.spawn()
    }
}

fn make(path: &Path) {
    std::fs::create_dir_all(path).unwrap();
    chown_to_postgres(path);
}

fn write(path: &Path, text: &str) {
    std::fs::write(path, text).unwrap();
    chown_to_postgres(path);
}

/// Files in the data directory that differ between the nodes.
const CREDENTIALS: [&str; 2] = ["server.crt", "tls/client.pem"];

fn certificate_of(node: usize) -> String {
    format!("-----BEGIN CERTIFICATE-----\n{node}\n-----END CERTIFICATE-----\n")
}

/// The data directory of a node of [`with_volumes`], as seen from outside its mounts.
fn data_of(cluster: &TestCluster, node: usize) -> PathBuf {
    cluster.nodes[node]
        .dir
        .join(if node == 2 { "disk" } else { "disk/pg" })
}

/// Nodes 1 and 2 have a link for a data directory, node 3 a mount point; all have their WAL on another disk.
pub fn with_volumes(addresses: &Addresses, options: Options) -> TestCluster {
    let ips = [0, 1, 2].map(|node| addresses.ip(node));
    let cluster = TestCluster::with_hosts("places", &ips, options, |i, dir| {
        let (fast, mine, data) = (dir.with_file_name("fast"), dir.join("fast"), dir.join("data"));
        for path in [&fast, &mine, &dir.join("disk")] {
            make(path);
        }
        let mut script = format!("mount --bind {} {}\n", mine.display(), fast.display());
        if i == 2 {
            make(&data);
            script += &format!("mount --bind {}/disk {}\n", dir.display(), data.display());
        } else {
            std::os::unix::fs::symlink(dir.join("disk/pg"), data).unwrap();
        }
        Some(Box::new(Machine(format!("{script}exec \"$@\""))))
    });
    for node in &cluster.nodes {
        let text = std::fs::read_to_string(node.file()).unwrap();
        let wal = format!("waldir: {}/wal", node.dir.display());
        let text = text
            .replace("  initdb:\n", &format!("  initdb:\n  - {wal}\n"))
            .replace(
                "postgresql:\n  listen",
                &format!("postgresql:\n  basebackup: [{{{wal}}}]\n  listen"),
            );
        std::fs::write(node.file(), text).unwrap();
    }
    cluster
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nodes_with_tablespaces_symlinks_and_mounts_are_cloned_and_rewound() {
    if !nix::unistd::Uid::effective().is_root() {
        matriarch_chaos::skipped!("mounts need root");
        return;
    }
    let addresses = Addresses::take(3);
    let mut cluster = with_volumes(&addresses, Options::default());
    cluster.nodes.iter_mut().for_each(Node::start);
    let primary = cluster.await_converged(STARTUP_S).await;
    writer::prepare(&cluster).await;
    let fast = cluster.dir().join("fast");
    let create = format!("CREATE TABLESPACE fast LOCATION '{}'", fast.display());
    cluster.nodes[primary].postgres.sql(&create).await.unwrap();
    let fill = "CREATE TABLE far TABLESPACE fast AS SELECT generate_series(1, 1000) AS i";
    cluster.nodes[primary].postgres.sql(fill).await.unwrap();
    let count = "SELECT count(*) FROM far";
    for node in 0..3 {
        make(&data_of(&cluster, node).join("tls"));
        for name in CREDENTIALS {
            write(&data_of(&cluster, node).join(name), &certificate_of(node));
        }
    }
    for node in cluster.others(primary) {
        let before = cluster.nodes[node].log().len();
        let (code, output) = cluster.nodes[node]
            .rest
            .request("POST", "/reinitialize", "{}")
            .await;
        assert_eq!(code, 200, "{output}");
        let line = "copying the data from";
        cluster
            .until(line, 20, async || {
                cluster.nodes[node].log_since(before).contains(line)
            })
            .await;
        cluster.await_streaming(node, RETURN_S).await;
        assert_eq!(
            cluster.nodes[node].postgres.sql(count).await.as_deref(),
            Ok("1000")
        );
    }
    for node in cluster.others(primary) {
        cluster.nodes[node].postgres.cut_stream().await;
    }
    cluster.nodes[primary]
        .postgres
        .sql("INSERT INTO far VALUES (0)")
        .await
        .unwrap();
    cluster.nodes[primary].kill_all();
    cluster.await_primary(FAILOVER_S, |i| i != primary).await;
    cluster.nodes[primary].start();
    cluster.await_streaming(primary, RETURN_S).await;
    assert_eq!(
        cluster.nodes[primary].postgres.sql(count).await.as_deref(),
        Ok("1000")
    );
    assert!(cluster.nodes[primary].log().contains("rewinding:"));
    for node in 0..3 {
        for name in CREDENTIALS {
            let found = std::fs::read_to_string(data_of(&cluster, node).join(name)).unwrap();
            assert_eq!(found, certificate_of(node), "{name}");
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn data_that_is_kept_in_a_mount_point_is_shown_and_survives_a_rejoin() {
    if !nix::unistd::Uid::effective().is_root() {
        matriarch_chaos::skipped!("mounts need root");
        return;
    }
    let addresses = Addresses::take(3);
    let mut cluster = with_volumes(&addresses, Options::long_lease());
    cluster.nodes.iter_mut().for_each(Node::start);
    let primary = cluster.await_converged(STARTUP_S).await;
    if primary != 2 {
        cluster.switch_over(primary, 2).await;
        cluster.await_converged(RETURN_S).await;
    }
    let kept = data_of(&cluster, 2).join("pgsql_tmp.kept-1");
    let rows = "x".repeat(3 << 20);
    make(&kept);
    write(&kept.join("rows"), &rows);
    cluster
        .until("status shows the directory and its size", 60, async || {
            let (_, status) = cluster.nodes[0].try_command("status").await;
            let is_shown = |line: &str| line.contains("node3: ") && line.contains("pgsql_tmp.kept-1 (3");
            status.lines().any(is_shown)
        })
        .await;

    for node in [0, 1] {
        cluster.nodes[node].postgres.cut_stream().await;
    }
    cluster.nodes[2]
        .postgres
        .sql("CREATE TABLE diverged ()")
        .await
        .unwrap();
    cluster.nodes[2].kill_all();
    cluster.await_primary(FAILOVER_S, |i| i != 2).await;
    cluster.nodes[2].start();
    cluster.await_streaming(2, RETURN_S).await;
    assert!(std::fs::read_to_string(kept.join("rows")).is_ok_and(|found| found == rows));
    assert!(cluster.nodes[2].log().contains("could delete files of"));
}
