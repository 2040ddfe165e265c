//! Adoption of existing servers: the primary bootstraps the cluster and its standbys follow, without a clone or a restart.

use crate::FAILOVER_S;
use matriarch_chaos::{Node, Options, STARTUP_S, TestCluster, plain};
use std::io::Write as _;
use std::os::unix::fs::{MetadataExt, PermissionsExt};

/// Where the nodes' PostgreSQL listens.
const PORT: u16 = matriarch_chaos::addresses::POSTGRES_PORT;

pub fn append(node: &Node, file: &str, text: &str) {
    let path = node.data_dir().join(file);
    let mut file = std::fs::File::options().append(true).open(path).unwrap();
    file.write_all(text.as_bytes()).unwrap();
}

fn lives_at(node: &Node) {
    let ip = node.ip;
    let dir = node.dir.display();
    append(
        node,
        "postgresql.conf",
        &format!("listen_addresses = '{ip}'\nport = {PORT}\nunix_socket_directories = '{dir}/socket'\n"),
    );
}

/// A plain production database, made by hand.
pub async fn unmanaged_primary(node: &Node) {
    plain::initdb(&node.data_dir());
    lives_at(node);
    append(
        node,
        "postgresql.conf",
        "max_connections = 44\nwork_mem = 7MB\nmax_replication_slots = 23\nshared_buffers = 16MB\n",
    );
    append(
        node,
        "pg_hba.conf",
        "host all all 127.0.0.0/8 trust\nhost replication all 127.0.0.0/8 trust\n",
    );
    plain::start(&node.data_dir(), "");
    for statement in [
        "CREATE TABLE ledger (id int PRIMARY KEY)",
        "INSERT INTO ledger SELECT generate_series(1, 1000)",
        "CREATE ROLE replicator LOGIN REPLICATION",
    ] {
        node.postgres.sql(statement).await.unwrap();
    }
}

/// Its streaming standby, made by hand.
fn unmanaged_standby(node: &Node, of: &Node) {
    plain::run(
        "pg_basebackup",
        &[
            "-D",
            &node.data_dir().display().to_string(),
            "-d",
            &format!(
                "host={} port={PORT} user=postgres application_name=by-hand",
                of.ip
            ),
            "-R",
            "-X",
            "stream",
            "-c",
            "fast",
        ],
    );
    lives_at(node);
    plain::start(&node.data_dir(), "");
}

/// Waits until `observer` reports that it waits for `missing`, with a hint on how to continue without it.
async fn await_bootstrap_blocked_by(cluster: &TestCluster, observer: usize, missing: usize) {
    let (ip, port) = cluster.nodes[missing].peer_addr();
    let words = format!("bootstrap --without {ip}:{port}`");
    cluster
        .until("the nodes report the missing node", STARTUP_S, async || {
            let reason = cluster.nodes[observer].rest.explain("/standing/reason").await;
            reason.is_some_and(|text| text.contains(&words))
        })
        .await;
}

fn inode(node: &Node) -> u64 {
    std::fs::metadata(node.data_dir().join("PG_VERSION"))
        .unwrap()
        .ino()
}

async fn assert_rows(cluster: &TestCluster, node: usize) {
    let rows = cluster.nodes[node]
        .postgres
        .sql("SELECT count(*) FROM ledger")
        .await
        .unwrap();
    assert_eq!(rows, "1000");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_running_primary_and_standby_are_adopted_without_restart_or_clone() {
    let mut cluster = TestCluster::new(3, Options::long_lease());
    unmanaged_primary(&cluster.nodes[1]).await;
    unmanaged_standby(&cluster.nodes[0], &cluster.nodes[1]);
    let before: Vec<_> = [0, 1]
        .map(|i| {
            (
                cluster.nodes[i].postgres.postmaster_pid(),
                inode(&cluster.nodes[i]),
            )
        })
        .to_vec();
    // While the primary runs without a daemon, the standby's node does not bootstrap, alone or with an empty node.
    cluster.nodes[0].start();
    cluster.nodes[2].start();
    await_bootstrap_blocked_by(&cluster, 0, 1).await;
    assert!(
        cluster.nodes[2].postgres.postmaster_pid().is_none(),
        "an empty node made a database beside data"
    );
    cluster.nodes[1].start();
    assert_eq!(
        cluster.await_converged(STARTUP_S).await,
        1,
        "the primary bootstraps the cluster"
    );
    for (i, (pid, inode_before)) in before.iter().enumerate() {
        assert_eq!(
            cluster.nodes[i].postgres.postmaster_pid(),
            *pid,
            "{} was restarted",
            cluster.nodes[i].name
        );
        assert_eq!(
            inode(&cluster.nodes[i]),
            *inode_before,
            "{} was copied",
            cluster.nodes[i].name
        );
    }
    assert_rows(&cluster, 2).await;
    let config: serde_json::Value = serde_json::from_str(&cluster.get_latest(0, "/config").await).unwrap();
    assert_eq!(config["postgresql"]["parameters"]["max_replication_slots"], "23");
    let is_complete = |node: &Node| node.data_dir().join("postgresql.base.conf").exists();
    cluster
        .until("both configurations are ours", 20, async || {
            is_complete(&cluster.nodes[0]) && is_complete(&cluster.nodes[1])
        })
        .await;

    cluster.nodes[1].kill_all();
    let new = cluster.await_primary(FAILOVER_S, |i| i != 1).await;
    assert_rows(&cluster, new).await;
    cluster.nodes[new]
        .postgres
        .sql("INSERT INTO ledger VALUES (0)")
        .await
        .unwrap();
    cluster.nodes[1].start();
    cluster.await_converged(STARTUP_S).await;
    assert_eq!(
        inode(&cluster.nodes[0]),
        before[0].1,
        "the standby was copied after the failover"
    );
    assert_eq!(
        cluster.nodes[1].postgres.sql("SHOW work_mem").await.unwrap(),
        "7MB"
    );
    cluster.await_streaming(1, STARTUP_S).await;
    assert_eq!(
        cluster.nodes[1]
            .postgres
            .sql("SELECT count(*) FROM ledger")
            .await
            .unwrap(),
        "1001"
    );
}

/// PostgreSQL binaries whose `postgres -C` is as slow as on a busy machine.
fn slow_programs(node: &Node) -> String {
    let real = plain::bin_dir();
    let slow = node.dir.join("bin");
    std::fs::create_dir(&slow).unwrap();
    for entry in real.read_dir().unwrap() {
        let name = entry.unwrap().file_name();
        if name != "postgres" {
            std::os::unix::fs::symlink(real.join(&name), slow.join(&name)).unwrap();
        }
    }
    let script = format!(
        "#!/bin/sh\ncase \" $* \" in *\" -C \"*) sleep 2;; esac\nexec {}/postgres \"$@\"\n",
        real.display()
    );
    std::fs::write(slow.join("postgres"), script).unwrap();
    std::fs::set_permissions(slow.join("postgres"), std::fs::Permissions::from_mode(0o755)).unwrap();
    slow.display().to_string()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_primary_that_answers_slowly_wins_over_an_empty_directory() {
    let mut cluster = TestCluster::new(3, Options::long_lease());
    unmanaged_primary(&cluster.nodes[1]).await;
    // Its commits wait for a standby that is down.
    for statement in [
        "ALTER SYSTEM SET synchronous_standby_names = 'absent'",
        "SELECT pg_reload_conf()",
    ] {
        cluster.nodes[1].postgres.sql(statement).await.unwrap();
    }
    let file = cluster.nodes[1].file();
    let bin_dir = format!(
        "postgresql:\n  bin_dir: {}\n  listen",
        slow_programs(&cluster.nodes[1])
    );
    let text = std::fs::read_to_string(&file).unwrap();
    std::fs::write(&file, text.replace("postgresql:\n  listen", &bin_dir)).unwrap();
    let pid = cluster.nodes[1].postgres.postmaster_pid();
    cluster.nodes[0].start();
    cluster.nodes[1].start();
    assert_eq!(cluster.await_primary(STARTUP_S, |_| true).await, 1);
    assert_eq!(
        cluster.nodes[1].postgres.postmaster_pid(),
        pid,
        "it was restarted"
    );
    cluster
        .until("the empty node has a copy", STARTUP_S, async || {
            cluster.nodes[0].rest.is_streaming().await
        })
        .await;
    assert_rows(&cluster, 0).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn two_empty_nodes_wait_for_the_third_that_has_the_data() {
    let mut cluster = TestCluster::new(3, Options::default());
    unmanaged_primary(&cluster.nodes[2]).await;
    plain::stop(&cluster.nodes[2].data_dir());
    cluster.nodes[0].start();
    cluster.nodes[1].start();
    await_bootstrap_blocked_by(&cluster, 0, 2).await;
    for node in &cluster.nodes[..2] {
        assert!(
            !node.data_dir().join("PG_VERSION").exists(),
            "an empty database was made"
        );
    }
    cluster.nodes[2].start();
    assert_eq!(cluster.await_converged(STARTUP_S).await, 2);
    assert_rows(&cluster, 0).await;
}

/// Nothing is acknowledged without it here, and only it can take over.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_adopted_standby_is_synchronous_even_after_losing_its_raft_directory() {
    let options = Options {
        witness: Some(2),
        ..Options::synchronous("quorum").with("synchronous_mode_strict: true")
    };
    let mut cluster = TestCluster::new(3, options);
    unmanaged_primary(&cluster.nodes[1]).await;
    unmanaged_standby(&cluster.nodes[0], &cluster.nodes[1]);
    let files = inode(&cluster.nodes[0]);
    cluster.nodes.iter_mut().for_each(Node::start);
    assert_eq!(cluster.await_primary(STARTUP_S, |_| true).await, 1);
    for row in 0..2 {
        if row == 1 {
            cluster.nodes[0].kill_all();
            cluster.nodes[0].wipe_raft();
            cluster.nodes[0].start();
        }
        cluster
            .until("a standby that counts", STARTUP_S, async || {
                matches!(cluster.nodes[0].rest.get("/quorum").await, Some((200, _)))
            })
            .await;
        let insert = format!("INSERT INTO ledger VALUES (-{row})");
        cluster.nodes[1].postgres.sql(&insert).await.unwrap();
    }
    cluster.nodes[1].kill_all();
    // It accepts no clients until a standby has received all its WAL.
    let name = cluster.nodes[0].name.clone();
    cluster
        .until("the standby is elected", FAILOVER_S, async || {
            cluster.nodes[0].rest.explain("/primary/name").await.as_ref() == Some(&name)
        })
        .await;
    let rows = cluster.nodes[0]
        .postgres
        .sql("SELECT count(*) FROM ledger")
        .await
        .unwrap();
    assert_eq!(rows, "1002");
    assert_eq!(inode(&cluster.nodes[0]), files, "the standby was copied");
}

/// What Patroni leaves behind in a directory when it is stopped.
fn write_patroni_files(node: &Node) {
    let dir = node.data_dir();
    plain::stop(&dir);
    std::fs::rename(dir.join("postgresql.conf"), dir.join("postgresql.base.conf")).unwrap();
    let text = "# Do not edit this file manually!\n# It will be overwritten by Patroni!\ninclude \
                'postgresql.base.conf'\n\nmax_connections = '101'\nrecovery_target_timeline = 'latest'\n";
    std::fs::write(dir.join("postgresql.conf"), text).unwrap();
    std::fs::write(
        dir.join("patroni.dynamic.json"),
        // As `patronictl pause` leaves it, with a key that means nothing here and a lease that would make this test slow.
        r#"{"ttl":30,"maximum_lag_on_failover":4711,"failsafe_mode":true,"pause":true}"#,
    )
    .unwrap();
    for name in ["postgresql.conf", "postgresql.base.conf", "patroni.dynamic.json"] {
        matriarch_chaos::cluster::chown_to_postgres(&dir.join(name));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn patroni_data_directories_are_adopted_with_their_dynamic_configuration() {
    let mut cluster = TestCluster::new(3, Options::default());
    unmanaged_primary(&cluster.nodes[2]).await;
    unmanaged_standby(&cluster.nodes[0], &cluster.nodes[2]);
    unmanaged_standby(&cluster.nodes[1], &cluster.nodes[2]);
    cluster
        .until("the standbys have all", 20, async || {
            let mut all = true;
            for node in [0, 1] {
                let rows = cluster.nodes[node]
                    .postgres
                    .sql("SELECT count(*) FROM ledger")
                    .await;
                all &= rows.is_ok_and(|rows| rows == "1000");
            }
            all
        })
        .await;
    for node in [2, 0, 1] {
        write_patroni_files(&cluster.nodes[node]);
    }
    let before: Vec<_> = cluster.nodes.iter().map(inode).collect();
    cluster.nodes.iter_mut().for_each(Node::start);
    assert_eq!(
        cluster.await_converged(STARTUP_S).await,
        2,
        "the former primary keeps its role"
    );
    let after: Vec<_> = cluster.nodes.iter().map(inode).collect();
    assert_eq!(before, after, "data was copied");
    let config: serde_json::Value = serde_json::from_str(&cluster.get_latest(0, "/config").await).unwrap();
    assert_eq!(config["maximum_lag_on_failover"], 4711);
    // Settings in the node file that Patroni does not know still apply.
    assert_eq!(config["ttl"], 2);
    let (status, text) = cluster.nodes[0]
        .rest
        .request("PATCH", "/config", r#"{"loop_wait": 11}"#)
        .await;
    assert_eq!(status, 200, "{text}");
    assert_eq!(config["failsafe_mode"], true);
    assert_eq!(config.get("pause"), None);
    cluster
        .until(
            "the change is in force, and automatic failover, too",
            20,
            async || {
                let changed = cluster.nodes[1].rest.get_json("/config").await;
                changed.is_some_and(|config| config["loop_wait"] == 11 && config.get("pause").is_none())
                    && cluster.nodes[1].rest.patroni("/pause").await.is_none()
            },
        )
        .await;
    for node in 0..3 {
        assert_rows(&cluster, node).await;
        assert_eq!(
            cluster.nodes[node]
                .postgres
                .sql("SHOW max_connections")
                .await
                .unwrap(),
            "101"
        );
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_server_on_another_port_is_refused_and_left_running() {
    let mut cluster = TestCluster::new(3, Options::default());
    let node = &mut cluster.nodes[0];
    plain::initdb(&node.data_dir());
    lives_at(node);
    plain::start(&node.data_dir(), "-c port=5999");
    let pid = node.postgres.postmaster_pid();
    node.start();
    cluster
        .until("the daemon refuses", 20, async || {
            cluster.nodes[0]
                .log()
                .contains("listens on port 5999 and postgresql.listen specifies")
        })
        .await;
    assert_eq!(
        cluster.nodes[0].postgres.postmaster_pid(),
        pid,
        "a foreign server was stopped"
    );
    plain::stop(&cluster.nodes[0].data_dir());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_configuration_outside_the_data_directory_stays_there() {
    let mut cluster = TestCluster::new(3, Options::default());
    unmanaged_primary(&cluster.nodes[0]).await;
    let data = cluster.nodes[0].data_dir();
    let etc = cluster.nodes[0].dir.join("etc");
    plain::stop(&data);
    std::fs::create_dir(&etc).unwrap();
    matriarch_chaos::cluster::chown_to_postgres(&etc);
    for name in ["postgresql.conf", "pg_hba.conf", "pg_ident.conf"] {
        std::fs::rename(data.join(name), etc.join(name)).unwrap();
    }
    let dirs = format!(
        "data_directory = '{}'\nhba_file = '{1}/pg_hba.conf'\nident_file = '{1}/pg_ident.conf'\n",
        data.display(),
        etc.display()
    );
    let mut file = std::fs::File::options()
        .append(true)
        .open(etc.join("postgresql.conf"))
        .unwrap();
    file.write_all(dirs.as_bytes()).unwrap();
    plain::start(
        &data,
        &format!("-c config_file={}/postgresql.conf", etc.display()),
    );
    // Without the right key it is refused, and the message names the key.
    cluster.nodes[0].start();
    let hint = format!("set postgresql.config_dir: {}", etc.display());
    cluster
        .until("the refusal", 20, async || cluster.nodes[0].log().contains(&hint))
        .await;
    for node in &mut cluster.nodes {
        let text = std::fs::read_to_string(node.file()).unwrap();
        let etc = node.dir.join("etc");
        let text = text.replace(
            "postgresql:\n  listen",
            &format!("postgresql:\n  config_dir: {}\n  listen", etc.display()),
        );
        std::fs::write(node.file(), text).unwrap();
    }
    cluster.nodes[0].reap();
    let pid = cluster.nodes[0].postgres.postmaster_pid();
    cluster.nodes.iter_mut().for_each(Node::start);
    assert_eq!(cluster.await_converged(STARTUP_S).await, 0);
    assert_eq!(cluster.nodes[0].postgres.postmaster_pid(), pid);
    cluster
        .until("the configuration is ours", 20, async || {
            etc.join("postgresql.base.conf").exists()
        })
        .await;
    // The copies got the files they lacked, and any node can be primary.
    cluster.nodes[0].kill_all();
    let new = cluster.await_primary(FAILOVER_S, |i| i != 0).await;
    assert_eq!(
        cluster.nodes[new].postgres.sql("SHOW work_mem").await.unwrap(),
        "7MB"
    );
    let read = cluster.nodes[new].postgres.sql("SHOW config_file").await.unwrap();
    assert_eq!(
        read,
        cluster.nodes[new]
            .dir
            .join("etc/postgresql.conf")
            .display()
            .to_string()
    );
    cluster.nodes[0].start();
    cluster.await_converged(STARTUP_S).await;
}
