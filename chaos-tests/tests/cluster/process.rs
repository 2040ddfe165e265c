//! The daemon as a process: systemd notifications, the log file, and that no secret is exposed.

use matriarch_chaos::node::matriarch_binary;
use matriarch_chaos::{Options, STARTUP_S, TestCluster, processes};
use nix::sys::signal::Signal;
use std::collections::BTreeSet;
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::net::UnixDatagram;

/// Waits for a systemd notification that contains `expected`, and returns it with all earlier ones.
async fn await_notification(socket: &UnixDatagram, expected: &str) -> String {
    let mut received = String::new();
    let listen = async {
        loop {
            let mut bytes = [0; 4096];
            let length = socket.recv(&mut bytes).await.unwrap();
            let text = String::from_utf8_lossy(&bytes[..length]).into_owned();
            received.push_str(&text);
            if text.contains(expected) {
                return;
            }
        }
    };
    let in_time = tokio::time::timeout(Duration::from_secs(30), listen)
        .await
        .is_ok();
    assert!(
        in_time,
        "systemd has not received {expected:?}, only {received:?}"
    );
    received
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn systemd_is_notified_of_state_changes_and_the_log_file_records_the_shutdown() {
    let options = Options {
        sections: "log:\n  dir: '{dir}/logs'\n  type: json\n  mode: '0600'\n  static_fields: {shard: 7}\n"
            .to_owned(),
        ..Options::default()
    };
    let cluster = TestCluster::new(1, options);
    let node = &cluster.nodes[0];
    let socket = UnixDatagram::bind(node.dir.join("notify")).unwrap();
    let mut daemon = Command::new(matriarch_binary())
        .arg("run")
        .arg(node.file())
        .env("NOTIFY_SOCKET", node.dir.join("notify"))
        .env("WATCHDOG_USEC", "600000")
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        .spawn()
        .unwrap();
    let pid = i32::try_from(daemon.id()).unwrap();
    assert!(
        await_notification(&socket, "READY=1")
            .await
            .contains(&format!("MAINPID={pid}"))
    );
    for _ in 0..3 {
        await_notification(&socket, "WATCHDOG=1").await;
    }
    cluster.await_primary(STARTUP_S, |_| true).await;
    processes::send(pid, Signal::SIGHUP);
    assert!(
        await_notification(&socket, "RELOADING=1")
            .await
            .contains("MONOTONIC_USEC=")
    );
    await_notification(&socket, "READY=1").await;
    let postmaster = node.postgres.postmaster_pid().expect("PostgreSQL runs");
    let inherited = std::fs::read(format!("/proc/{postmaster}/environ")).unwrap();
    assert!(
        !String::from_utf8_lossy(&inherited).contains("NOTIFY_SOCKET"),
        "PostgreSQL could speak for us"
    );
    processes::send(pid, Signal::SIGTERM);
    await_notification(&socket, "STOPPING=1").await;
    let status = tokio::task::spawn_blocking(move || daemon.wait())
        .await
        .unwrap()
        .unwrap();
    assert!(status.success(), "{status}");
    let log = std::fs::read_to_string(node.dir.join("logs/patroni.log")).unwrap();
    let lines: Vec<serde_json::Value> = log
        .lines()
        .map(|line| serde_json::from_str(line).unwrap())
        .collect();
    assert!(
        lines
            .iter()
            .all(|line| line["shard"] == 7 && line["levelname"].is_string()),
        "{log}"
    );
    assert!(log.contains("stopping PostgreSQL first"), "{log}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn under_systemd_a_stop_is_a_drain_that_ends_with_the_next_start() {
    let mut cluster = TestCluster::new(3, Options::default());
    for node in &mut cluster.nodes {
        node.environment.push(("NOTIFY_SOCKET", node.dir.join("notify")));
        node.start();
    }
    let old = cluster.await_converged(STARTUP_S).await;
    let [other, third] = cluster.others(old)[..] else {
        unreachable!()
    };
    let get = async |cluster: &TestCluster, path| cluster.nodes[third].rest.get(path).await.unwrap().1;
    for standby in [other, third] {
        cluster.await_streaming(standby, STARTUP_S).await;
    }
    cluster.nodes[old].terminate();
    cluster.nodes[old].await_exit().await;
    assert!(!cluster.nodes[old].log().contains("without a complete drain"));
    let metrics = get(&cluster, "/metrics").await;
    let drained = format!("member=\"{}\"}} 1", cluster.nodes[old].name);
    assert!(
        metrics.contains(&drained) && metrics.contains("window=\"1h\"} 0"),
        "{metrics}"
    );

    // The second machine waits for the first.
    cluster.nodes[other].terminate();
    let waits = async || cluster.nodes[other].log().contains("cannot spare");
    cluster.until("the second stop waits", STARTUP_S, waits).await;
    cluster.sql("CREATE TABLE written ()").await;
    cluster.nodes[old].start();
    cluster.nodes[other].await_exit().await;
    assert!(!cluster.nodes[other].log().contains("without a complete drain"));
    cluster.nodes[other].start();
    let has_ended = async || !get(&cluster, "/config").await.contains("drained");
    cluster.until("the drains end", STARTUP_S, has_ended).await;
}

#[test]
fn under_systemd_a_daemon_that_cannot_start_delays_its_exit() {
    let started = matriarch_base::clock::now();
    let output = Command::new(matriarch_binary())
        .args(["run", "/nonexistent/node.yml"])
        .env("NOTIFY_SOCKET", "/nonexistent/notify")
        .output()
        .unwrap();
    assert_eq!(output.status.code(), Some(1), "{output:?}");
    assert!(output.stderr.starts_with(b"Error: "), "{output:?}");
    assert!(matriarch_base::clock::now().since(started) >= 5_000);
}

/// Everything that any process of the cluster shows in the list of processes, until the flag is set.
fn watch_processes(
    dir: std::path::PathBuf,
    stop: Arc<AtomicBool>,
) -> std::thread::JoinHandle<BTreeSet<String>> {
    std::thread::spawn(move || {
        let mut seen = BTreeSet::new();
        while !stop.load(Ordering::Relaxed) {
            seen.extend(
                processes::of(&dir)
                    .into_iter()
                    .map(|process| process.args.join(" ")),
            );
            std::thread::sleep(Duration::from_millis(5));
        }
        seen
    })
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_secret_is_shown_anywhere() {
    const SECRETS: [&str; 3] = ["cluster-secret", "rest-4711-secret", "b3A6cmVzdC00NzExLXNlY3JldA"];
    // Slow enough to be seen in the list of processes.
    let options = Options {
        postgresql: "  basebackup:\n  - max-rate: '10M'\n".to_owned(),
        ..Options::default()
    };
    let mut cluster = TestCluster::new(2, options);
    for node in &cluster.nodes {
        let open = "restapi:\n";
        let guarded = "restapi:\n  authentication: {username: op, password: rest-4711-secret}\n";
        let text = std::fs::read_to_string(node.file())
            .unwrap()
            .replace(open, guarded)
            + "log: {level: DEBUG}\n";
        std::fs::write(node.file(), text).unwrap();
    }
    let stop = Arc::new(AtomicBool::new(false));
    let watching = watch_processes(cluster.dir().to_owned(), stop.clone());
    cluster.nodes.iter_mut().for_each(matriarch_chaos::Node::start);
    cluster.await_converged(STARTUP_S).await;
    stop.store(true, Ordering::Relaxed);
    let processes = watching.join().unwrap();
    assert!(
        processes.iter().any(|line| line.contains("pg_basebackup")),
        "the clone was not seen: {processes:?}"
    );
    let mut shown: Vec<(String, String)> = vec![("processes".to_owned(), format!("{processes:?}"))];
    for node in &cluster.nodes {
        shown.push((format!("the log of {}", node.name), node.log()));
        for path in [
            "/patroni", "/cluster", "/config", "/history", "/metrics", "/explain", "/nothing",
        ] {
            let answer = node
                .rest
                .get(path)
                .await
                .map(|(_, body)| body)
                .unwrap_or_default();
            shown.push((path.to_owned(), answer));
        }
        let file = node.file();
        for command in ["check", "run"] {
            // The second daemon is refused.
            let output = tokio::process::Command::new(matriarch_binary())
                .arg(command)
                .arg(&file)
                .kill_on_drop(true)
                .output();
            let output = tokio::time::timeout(Duration::from_secs(30), output)
                .await
                .unwrap()
                .unwrap();
            let printed = [output.stdout, output.stderr].concat();
            assert!(!printed.is_empty(), "{command} prints nothing");
            shown.push((command.to_owned(), String::from_utf8_lossy(&printed).into_owned()));
        }
    }
    for (place, text) in &shown {
        for secret in SECRETS {
            assert!(!text.contains(secret), "{place} shows {secret}:\n{text}");
        }
    }
    assert_eq!(cluster.nodes[0].rest.request("POST", "/reload", "").await.0, 401);
    let is_logged = async || cluster.nodes[0].log().contains("refused POST /reload");
    cluster.until("the log entry of the refusal", 20, is_logged).await;
}
