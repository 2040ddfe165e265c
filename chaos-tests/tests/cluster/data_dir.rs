//! Faults of a member's data directory: the node keeps its vote, touches nothing that may hold data, and recovers by itself.

use crate::RETURN_S;
use matriarch_chaos::cluster::chown_to_postgres;
use matriarch_chaos::{Node, Options, STARTUP_S, TestCluster, disk};
use std::fs;
use std::os::unix::fs::PermissionsExt;

/// Commits a change of the configuration, which takes a majority.
async fn commit(cluster: &TestCluster, primary: usize, number: usize) {
    let change = format!(
        r#"{{"postgresql": {{"parameters": {{"work_mem": "{}kB"}}}}}}"#,
        1_000 + number
    );
    cluster.configure(primary, &change).await;
}

async fn await_line(cluster: &TestCluster, node: usize, since: usize, line: &str) {
    let found = async || cluster.nodes[node].log_since(since).contains(line);
    cluster.until(line, RETURN_S, found).await;
}

/// Kills a node; returns the length of its log.
fn kill(cluster: &mut TestCluster, node: usize) -> usize {
    cluster.nodes[node].kill_all();
    cluster.nodes[node].log().len()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn stale_lock_files_do_not_keep_a_node_down() {
    let mut cluster = TestCluster::new(2, Options::long_lease());
    for node in &mut cluster.nodes {
        // With a socket in the data directory, as in Patroni's examples, every clone has the lock file of its source.
        let text = fs::read_to_string(node.file()).unwrap();
        fs::write(node.file(), text.replace("/socket'", "/socket, .'")).unwrap();
        node.start();
    }
    let standby = 1 - cluster.await_converged(RETURN_S).await;
    let data = cluster.nodes[standby].data_dir();
    let sockets = cluster.nodes[standby].dir.join("socket");
    let lock = format!(".s.PGSQL.{}.lock", matriarch_chaos::addresses::POSTGRES_PORT);

    // What a power failure leaves.
    let since = kill(&mut cluster, standby);
    for file in [data.join("postmaster.pid"), data.join(&lock), sockets.join(&lock)] {
        assert!(file.exists(), "{}", file.display());
        fs::write(file, "").unwrap();
    }
    cluster.nodes[standby].start();
    cluster.await_streaming(standby, RETURN_S).await;
    assert!(
        !cluster.nodes[standby]
            .log_since(since)
            .contains("copying the data")
    );

    // What `rm -r *` leaves.
    kill(&mut cluster, standby);
    fs::remove_dir_all(&data).unwrap();
    fs::create_dir(&data).unwrap();
    chown_to_postgres(&data);
    fs::write(data.join(&lock), "").unwrap();
    cluster.nodes[standby].start();
    cluster.await_streaming(standby, RETURN_S).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_member_without_its_data_votes_and_is_cloned_from_a_source_that_works() {
    let mut cluster = TestCluster::start(3, Options::long_lease()).await;
    let primary = cluster.await_converged(STARTUP_S).await;
    let standby = cluster.others(primary)[0];
    let other = cluster.others(primary)[1];
    let data = cluster.nodes[standby].data_dir();
    let gone = cluster.dir().join("gone");
    // No base backup of the primary can succeed.
    let unreadable = cluster.nodes[primary].data_dir().join("unreadable");
    fs::write(&unreadable, "x").unwrap();
    fs::set_permissions(&unreadable, fs::Permissions::from_mode(0o000)).unwrap();

    // The directory disappears under the running server.
    let since = cluster.nodes[standby].log().len();
    let postmaster = cluster.nodes[standby].postgres.postmaster_pid().unwrap();
    fs::rename(&data, &gone).unwrap();
    matriarch_chaos::processes::send(postmaster, nix::sys::signal::Signal::SIGQUIT);
    await_line(&cluster, standby, since, "clone failed").await;
    cluster.await_streaming(standby, RETURN_S).await;

    // Something else is in its place.
    let since = kill(&mut cluster, standby);
    fs::remove_dir_all(&data).unwrap();
    fs::create_dir(&data).unwrap();
    chown_to_postgres(&data);
    fs::write(data.join("notes.txt"), "mine").unwrap();
    cluster.nodes[standby].start();
    await_line(&cluster, standby, since, "not a PostgreSQL database cluster").await;
    kill(&mut cluster, other);
    commit(&cluster, primary, 0).await;
    let (status, why) = cluster.nodes[standby]
        .rest
        .request("POST", "/reinitialize", "{}")
        .await;
    assert_eq!(status, 503, "{why}");
    fs::remove_file(unreadable).unwrap();
    fs::remove_file(data.join("notes.txt")).unwrap();
    cluster.await_streaming(standby, RETURN_S).await;
}

/// Three nodes whose data is on volumes of their own; `prepare` runs before they start. Returns the primary, which is not node3.
async fn on_volumes(prepare: impl Fn(&TestCluster)) -> Option<(TestCluster, usize)> {
    if let Some(why) = disk::unavailable() {
        matriarch_chaos::skipped!("{why}");
        return None;
    }
    let options = Options {
        disk_mib: Some(256),
        ..Options::long_lease()
    };
    let mut cluster = TestCluster::new(3, options);
    let text = fs::read_to_string(cluster.nodes[2].file()).unwrap();
    fs::write(
        cluster.nodes[2].file(),
        format!("{text}tags:\n  nofailover: true\n"),
    )
    .unwrap();
    prepare(&cluster);
    cluster.nodes.iter_mut().for_each(Node::start);
    let primary = cluster.await_converged(STARTUP_S).await;
    assert_ne!(primary, 2);
    Some((cluster, primary))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_member_votes_while_the_disk_of_its_data_and_raft_store_is_full() {
    let share_the_disk = |cluster: &TestCluster| {
        let dir = &cluster.nodes[2].dir;
        fs::create_dir(dir.join("disk/raft")).unwrap();
        std::os::unix::fs::symlink(dir.join("disk/raft"), dir.join("raft")).unwrap();
    };
    let Some((mut cluster, primary)) = on_volumes(share_the_disk).await else {
        return;
    };
    kill(&mut cluster, 1 - primary);
    for round in 0..2 {
        for number in 0..5 {
            cluster.disks[2].fill();
            commit(&cluster, primary, 10 * round + number).await;
            assert_eq!(cluster.nodes[2].exit(), None, "{}", cluster.nodes[2].log_tail(10));
        }
        // It also starts there.
        kill(&mut cluster, 2);
        cluster.disks[2].fill();
        cluster.nodes[2].start();
    }
    cluster.disks[2].free();
    cluster.await_streaming(2, RETURN_S).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nothing_is_cloned_into_the_place_of_an_unmounted_volume() {
    let Some((mut cluster, primary)) = on_volumes(|_| ()).await else {
        return;
    };
    let data = cluster.nodes[2].data_dir();
    let since = kill(&mut cluster, 2);
    cluster.disks[2].unmount();
    cluster.nodes[2].start();
    cluster
        .until(
            "the node has inspected its data directory",
            RETURN_S,
            async || {
                let log = cluster.nodes[2].log_since(since);
                log.contains("is not mounted") || log.contains("copying the data")
            },
        )
        .await;
    assert!(!cluster.nodes[2].log_since(since).contains("copying the data"));

    // Where the data directory is the mount point, an empty directory of root is left.
    kill(&mut cluster, 2);
    fs::create_dir(&data).unwrap();
    kill(&mut cluster, 1 - primary);
    cluster.nodes[2].start();
    commit(&cluster, primary, 0).await;
    assert_eq!(data.read_dir().unwrap().count(), 0);

    cluster.disks[2].mount();
    cluster.await_streaming(2, RETURN_S).await;
    assert!(!cluster.nodes[2].log_since(since).contains("copying the data"));
}

/// PostgreSQL syncs its data directory when it starts only if that was not shut down cleanly.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_copy_of_a_replica_method_survives_a_power_failure() {
    let add_method = |cluster: &TestCluster| {
        let node = &cluster.nodes[2];
        let method = format!(
            "postgresql:\n  create_replica_methods: [snapshot, basebackup]\n  snapshot:\n    no_params: true\n    \
             command: cp -a {}/snapshot {}\n  listen",
            node.dir.display(),
            node.data_dir().display()
        );
        let text = fs::read_to_string(node.file()).unwrap();
        fs::write(node.file(), text.replace("postgresql:\n  listen", &method)).unwrap();
    };
    let Some((mut cluster, primary)) = on_volumes(add_method).await else {
        return;
    };
    let fill = "CREATE TABLE rows AS SELECT generate_series(1, 10000) AS i";
    for statement in [fill, "CHECKPOINT"] {
        cluster.nodes[primary].postgres.sql(statement).await.unwrap();
    }
    cluster.await_streaming(2, RETURN_S).await;
    cluster.nodes[2].postgres.sql("CHECKPOINT").await.unwrap();
    cluster.nodes[2].terminate();
    cluster.nodes[2].await_exit().await;
    let data = cluster.nodes[2].data_dir();
    let snapshot = cluster.nodes[2].dir.join("snapshot");
    let moved = std::process::Command::new("mv").args([&data, &snapshot]).status();
    assert!(moved.unwrap().success());
    // A tablespace on another volume, as a backup in tar format leaves it.
    let other = 1 - primary;
    let space = cluster.nodes[other].dir.join("disk/a space");
    fs::create_dir(&space).unwrap();
    fs::write(space.join("table"), "rows").unwrap();
    fs::write(
        snapshot.join("tablespace_map"),
        format!("16400 {}\n", space.display()),
    )
    .unwrap();
    let since = cluster.nodes[2].log().len();
    cluster.nodes[2].start();
    cluster.await_streaming(2, RETURN_S).await;
    assert!(
        !cluster.nodes[2]
            .log_since(since)
            .contains("method snapshot failed")
    );

    cluster.disks[2].fail();
    let since = kill(&mut cluster, 2);
    cluster.disks[2].restore_power();
    cluster.nodes[2].start();
    cluster.await_streaming(2, RETURN_S).await;
    let rows = cluster.nodes[2].postgres.sql("SELECT count(*) FROM rows").await;
    assert_eq!(rows.as_deref(), Ok("10000"));
    assert!(!cluster.nodes[2].log_since(since).contains("copying the data"));

    cluster.disks[other].fail();
    kill(&mut cluster, other);
    cluster.disks[other].restore_power();
    assert_eq!(
        fs::read_to_string(space.join("table")).unwrap_or_default(),
        "rows"
    );
}
