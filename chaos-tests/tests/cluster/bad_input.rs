//! Invalid or malicious input is refused with a clear message, and changes nothing.

use matriarch_chaos::addresses::POSTGRES_PORT;
use matriarch_chaos::node::{Node, matriarch, matriarch_binary};
use matriarch_chaos::{Options, STARTUP_S, TestCluster, plain, processes, writer};
use std::io::{ErrorKind, Read, Write as _};
use std::net::{Ipv4Addr, TcpStream};
use std::time::Duration;

/// Waits until a node's daemon exits, and asserts exit code 1 and a message that contains `expected`.
async fn assert_refusal(cluster: &mut TestCluster, node: usize, expected: &str) {
    let status = cluster.nodes[node].await_exit().await;
    assert_eq!(status.code(), Some(1), "exit status {status}");
    let log = cluster.nodes[node].log();
    let last = log.lines().last().unwrap_or_default();
    assert!(
        last.contains(expected),
        "the last line does not name {expected:?}:\n{log}"
    );
    cluster
        .until("no process is left behind", 20, async || {
            processes::of(&cluster.nodes[node].dir).is_empty()
        })
        .await;
}

/// A cluster of the first two nodes.
async fn pair() -> (TestCluster, usize) {
    let mut cluster = TestCluster::new(3, Options::default());
    cluster.nodes[0].start();
    cluster.nodes[1].start();
    cluster.bootstrap_without(2).await;
    let primary = cluster.await_primary(STARTUP_S, |_| true).await;
    cluster.await_streaming(1 - primary, STARTUP_S).await;
    (cluster, primary)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_second_node_of_the_same_name_is_refused() {
    let (mut cluster, primary) = pair().await;
    let file = cluster.nodes[2].file();
    let text = std::fs::read_to_string(&file)
        .unwrap()
        .replace("name: node3\n", "name: node2\n");
    std::fs::write(&file, text).unwrap();
    cluster.nodes[2].start();
    assert_refusal(&mut cluster, 2, "node2").await;
    assert!(
        !cluster.nodes[2].data_dir().join("PG_VERSION").exists(),
        "the impostor has made a data directory"
    );
    assert_eq!(cluster.await_primary(20, |_| true).await, primary);
    cluster.await_streaming(1 - primary, 20).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_data_directory_of_another_cluster_is_refused_and_left_alone() {
    let (mut cluster, primary) = pair().await;
    let data_dir = cluster.nodes[2].data_dir();
    plain::initdb(&data_dir);
    let before = std::fs::read(data_dir.join("global/pg_control")).unwrap();
    cluster.nodes[2].start();
    assert_refusal(&mut cluster, 2, &data_dir.display().to_string()).await;
    let after = std::fs::read(data_dir.join("global/pg_control")).unwrap();
    assert!(before == after, "the foreign directory was touched");
    assert!(
        !data_dir.join("standby.signal").exists(),
        "the foreign directory was touched"
    );
    assert_eq!(cluster.await_primary(20, |_| true).await, primary);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_second_daemon_on_the_same_files_is_refused_and_the_first_keeps_running() {
    let (mut cluster, primary) = pair().await;
    let output = tokio::process::Command::new(matriarch_chaos::node::matriarch_binary())
        .arg("run")
        .arg(cluster.nodes[primary].file())
        .kill_on_drop(true)
        .output();
    let output = tokio::time::timeout(Duration::from_secs(30), output)
        .await
        .expect("it ends by itself")
        .unwrap();
    assert_eq!(
        output.status.code(),
        Some(1),
        "{}",
        String::from_utf8_lossy(&output.stderr)
    );
    assert!(cluster.nodes[primary].exit().is_none(), "the first daemon ended");
    assert_eq!(cluster.await_primary(20, |_| true).await, primary);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_foreign_server_on_the_port_is_reported_and_not_modified() {
    let mut cluster = TestCluster::new(1, Options::default());
    let node = &cluster.nodes[0];
    let other = cluster.dir().join("distribution");
    plain::initdb(&other);
    let port = POSTGRES_PORT.to_string();
    let socket = node.dir.join("socket").display().to_string();
    let place = format!(
        "-c port={port} -c listen_addresses={} -c unix_socket_directories={socket}",
        node.ip
    );
    plain::start(&other, &place);
    let ask = |sql: &str| {
        plain::run(
            "psql",
            &["-h", &socket, "-p", &port, "-U", "postgres", "-Atc", sql],
        )
    };
    let pid = std::fs::read_to_string(other.join("postmaster.pid")).unwrap();
    let taken = format!("is in use by process {} (", pid.lines().next().unwrap());
    const ROLES: &str =
        "SELECT string_agg(rolname || coalesce(rolpassword, ''), ' ' ORDER BY rolname) FROM pg_authid";
    let before = ask(ROLES);
    let checked = std::process::Command::new(matriarch_binary())
        .arg("check")
        .arg(node.file())
        .output()
        .unwrap();
    let output = String::from_utf8_lossy(&[checked.stdout, checked.stderr].concat()).into_owned();
    assert!(output.contains(&taken), "{output}");
    cluster.nodes[0].start();
    cluster
        .until(
            "a server that cannot start, or takes the other for its own",
            STARTUP_S,
            async || {
                let log = cluster.nodes[0].log();
                log.contains(&taken) || log.contains("accepting writes")
            },
        )
        .await;
    assert_eq!(ask(ROLES), before, "roles of another database were changed");
    assert!(!cluster.nodes[0].log().contains("accepting writes"));
    plain::stop(&other);
    cluster.await_primary(STARTUP_S, |_| true).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_name_with_the_slot_of_another_member_is_refused_until_it_is_changed() {
    let mut cluster = TestCluster::new(3, Options::default());
    let rename = |node: &Node, from: &str, to: &str| {
        let text = std::fs::read_to_string(node.file()).unwrap();
        std::fs::write(
            node.file(),
            text.replace(&format!("name: {from}\n"), &format!("name: {to}\n")),
        )
        .unwrap();
    };
    rename(&cluster.nodes[1], "node2", "db-1");
    rename(&cluster.nodes[2], "node3", "db.1");
    cluster.nodes[0].start();
    cluster.nodes[1].start();
    cluster
        .until("two members", STARTUP_S, async || {
            cluster.nodes[..2]
                .iter()
                .any(|node| node.log().contains("db-1 at "))
        })
        .await;
    let conflict = "the replication slot of db.1 would be named db_1, which is that of db-1";
    let (code, output) = matriarch(&["check", cluster.nodes[2].file().to_str().unwrap()]).await;
    assert!(
        code == 1 && output.contains(&format!("error: name: {conflict}")),
        "{output}"
    );
    cluster.nodes[2].start();
    assert_refusal(&mut cluster, 2, conflict).await;

    rename(&cluster.nodes[2], "db.1", "node3");
    cluster.nodes[2].start();
    let primary = cluster.await_primary(STARTUP_S, |_| true).await;
    for standby in cluster.others(primary) {
        cluster
            .until("a stream", STARTUP_S, async || {
                cluster.nodes[standby].rest.is_streaming().await
            })
            .await;
    }
    let (code, output) = cluster.nodes[0].try_command("member add DB_1").await;
    assert!(code == 1 && output.contains("which is that of db-1"), "{output}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn odd_names_stay_text_and_large_requests_are_refused() {
    const ROLE: &str = "x\x1b[2J\nOK: forged\u{9b}\u{202e}. Hint: run rm";
    const SHOWN: &str = r"x\u001b[2J\nOK: forged\u009b\u202e. Hint: run rm (off)";
    let options = Options {
        synchronous_mode: Some("quorum"),
        ..Options::default()
    };
    let cluster = TestCluster::start(3, options).await;
    let primary = cluster.await_primary(20, |_| true).await;
    let node = &cluster.nodes[primary];
    cluster
        .sql(&format!(
            "CREATE ROLE \"{ROLE}\"; ALTER ROLE \"{ROLE}\" SET synchronous_commit = off"
        ))
        .await;
    let is_reported = async || {
        let conditions = node.rest.conditions().await.unwrap_or_default();
        conditions
            .iter()
            .any(|condition| condition.message.contains("OK: forged"))
    };
    cluster.until("the role is reported", 60, is_reported).await;
    for command in ["status", "list", "explain"] {
        let (_, output) = node.try_command(command).await;
        assert!(
            output.contains(SHOWN) && !output.contains('\x1b'),
            "{command}: {output:?}"
        );
    }
    let (_, json) = node.try_command("status --json").await;
    let document: serde_json::Value = serde_json::from_str(&json).unwrap();
    let mut messages = document["conditions"].as_array().unwrap().iter();
    assert!(
        messages.any(|it| it["message"].as_str().unwrap().contains(ROLE)),
        "{json}"
    );

    let started = node.postgres.sql("SELECT pg_postmaster_start_time()").await;
    let mut requests = tokio::task::JoinSet::new();
    for (method, zeros) in [("PATCH", 500_000), ("PUT", 100_000)].repeat(10) {
        let rest = node.rest.clone();
        let body = format!("{{\"ttl\":[{}0]}}", "0,".repeat(zeros));
        requests.spawn(async move { rest.request(method, "/config", &body).await });
    }
    for (status, text) in requests.join_all().await {
        assert!(
            status == 413 && text.contains("and the limit is"),
            "{status} {text}"
        );
    }
    let keys: serde_json::Map<_, _> = (0..500).map(|n| (format!("{n}{ROLE}"), 0.into())).collect();
    let (status, text) = node
        .rest
        .request("PATCH", "/config", &serde_json::Value::Object(keys).to_string())
        .await;
    assert!(
        status >= 400 && text.len() < 9_000,
        "{status}, {} bytes",
        text.len()
    );
    assert_eq!(
        node.postgres.sql("SELECT pg_postmaster_start_time()").await,
        started
    );
    let log = node.log();
    assert!(
        !log.contains(['\x1b', '\u{9b}', '\u{202e}']) && !log.contains("\n  OK: forged"),
        "{log:?}"
    );
}

/// What a scanner or a misdirected client sends.
fn garbage() -> Vec<Vec<u8>> {
    let noise: Vec<u8> = (0..20_000_u32)
        .map(|n| (n.wrapping_mul(2_654_435_761) >> 24) as u8)
        .collect();
    vec![
        b"GET / HTTP/1.1\r\nHost: x\r\n\r\n".to_vec(),
        b"\x16\x03\x01\x02\x00\x01\x00\x01\xfc\x03\x03".to_vec(),
        vec![0xff; 64],
        vec![0; 64],
        b"SSH-2.0-OpenSSH_9.2\r\n".to_vec(),
        noise,
    ]
}

/// Sends bytes and waits until the other side closes the connection.
fn assert_closed(address: (Ipv4Addr, u16), bytes: &[u8]) {
    let mut stream = TcpStream::connect(address).expect("the port accepts");
    stream.set_read_timeout(Some(Duration::from_secs(30))).unwrap();
    // It may be closed before all is sent.
    let _ = stream.write_all(bytes);
    let mut answer = Vec::new();
    if let Err(error) = stream.read_to_end(&mut answer) {
        assert!(
            !matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::TimedOut),
            "port {} keeps a connection that sent garbage",
            address.1
        );
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn garbage_on_the_ports_closes_the_connection_and_does_nothing_else() {
    let mut cluster = TestCluster::start(3, Options::long_lease()).await;
    let primary = cluster.await_primary(20, |_| true).await;
    writer::prepare(&cluster).await;
    let client = matriarch_chaos::Writer::start(&cluster);
    client.await_writes(&cluster, 10, 20).await;
    let lines = cluster.nodes[primary].log().lines().count();
    let peer = cluster.nodes[primary].peer_addr();
    let rest = cluster.nodes[primary].rest_addr();
    let silent: Vec<TcpStream> = (0..50).map(|_| TcpStream::connect(peer).unwrap()).collect();
    let sent = tokio::task::spawn_blocking(move || {
        let all = garbage();
        for bytes in &all {
            assert_closed(peer, bytes);
        }
        let valid_http = 1;
        for bytes in all.iter().skip(valid_http) {
            assert_closed(rest, bytes);
        }
        all.len() * 2 - valid_http
    })
    .await
    .unwrap();
    drop(silent);
    client.await_writes(&cluster, 100, 20).await;
    assert_eq!(client.connections(), 1, "the writing client noticed");
    client.stop().await;
    assert!(cluster.nodes[primary].exit().is_none(), "the daemon ended");
    assert_eq!(cluster.await_converged(20).await, primary);
    let new_lines = cluster.nodes[primary].log().lines().count() - lines;
    // One line for each connection, whether it sent anything or not, plus the daemon's usual messages.
    assert!(
        new_lines <= sent + 50 + 40,
        "{new_lines} log lines for {sent} connections"
    );
    let panicked = cluster.nodes[primary].log().contains("panicked");
    assert!(
        !panicked,
        "a task of the daemon panicked\n{}",
        cluster.nodes[primary].log_tail(40)
    );
}
