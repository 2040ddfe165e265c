//! The claims of SECURITY.md that need a cluster: access to a port or a database account gives no control.

use crate::certificates::{Authority, RAFT_FILES};
use crate::members::new_cluster_with;
use crate::{RETURN_S, matriarch};
use matriarch_chaos::node::matriarch_binary;
use matriarch_chaos::{Node, Options, STARTUP_S, TestCluster, processes};
use nix::sys::signal::Signal;
use std::net::{Ipv4Addr, SocketAddr};
use std::process::{Command, Stdio};
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

/// What the unit in configs/ gives the daemon.
const CAPABILITIES: &str = "+sys_nice,+ipc_lock,+net_admin,+net_raw";

/// The capabilities of a process, from its status file.
fn capabilities(status: &str) -> String {
    let line = status.lines().find_map(|line| line.strip_prefix("CapEff:"));
    line.unwrap_or("unknown")
        .trim()
        .trim_start_matches('0')
        .to_owned()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn postgresql_and_scripts_inherit_no_capabilities() {
    let (uid, gid) = match matriarch_chaos::cluster::postgres_ids() {
        Some(ids) if nix::unistd::geteuid().is_root() => ids,
        _ => {
            matriarch_chaos::skipped!("needs root");
            return;
        }
    };
    let script = "#!/bin/sh\ncat /proc/self/status > $(dirname $0)/$1.status\n";
    let options = Options {
        postgresql: "  callbacks:\n    on_start: '{dir}/tell'\n".to_owned(),
        parameters: vec!["archive_mode: 'on'", "archive_command: '{dir}/tell archive'"],
        ..Options::default()
    };
    let cluster = TestCluster::new(1, options);
    let node = &cluster.nodes[0];
    let script_path = node.dir.join("tell");
    std::fs::write(&script_path, script).unwrap();
    let ids = format!("{uid}:{gid}");
    let dir = node.dir.display().to_string();
    for words in [
        ["chmod", "755", &script_path.display().to_string()],
        ["chown", "-R", &ids],
    ] {
        let mut command = Command::new(words[0]);
        assert!(command.args(&words[1..]).arg(&dir).status().unwrap().success());
    }
    // As systemd starts it.
    let uid = format!("--reuid={uid}");
    let gid = format!("--regid={gid}");
    let inheritable = format!("--inh-caps={CAPABILITIES}");
    let ambient = format!("--ambient-caps={CAPABILITIES}");
    let mut daemon = Command::new("setpriv")
        .args([&uid, &gid, "--init-groups", &inheritable, &ambient])
        .arg(matriarch_binary())
        .arg("run")
        .arg(node.file())
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        .spawn()
        .unwrap();
    let pid = i32::try_from(daemon.id()).unwrap();
    cluster.await_primary(STARTUP_S, |_| true).await;
    node.postgres.sql("SELECT pg_switch_wal()").await.unwrap();
    let status_of =
        |name: &str| std::fs::read_to_string(node.dir.join(format!("{name}.status"))).unwrap_or_default();
    cluster
        .until("both scripts", STARTUP_S, async || {
            ["archive", "on_start"]
                .iter()
                .all(|name| status_of(name).contains("CapEff:"))
        })
        .await;
    let of = |pid: i32| capabilities(&std::fs::read_to_string(format!("/proc/{pid}/status")).unwrap());
    assert_ne!(of(pid), "", "the daemon has them");
    assert_ne!(of(node.guard_pid().unwrap()), "", "and its guard");
    assert_eq!(of(node.postgres.postmaster_pid().unwrap()), "");
    for name in ["archive", "on_start"] {
        assert_eq!(capabilities(&status_of(name)), "", "{name}");
    }
    processes::send(pid, Signal::SIGTERM);
    tokio::task::spawn_blocking(move || daemon.wait())
        .await
        .unwrap()
        .unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_request_for_another_node_is_forwarded_to_it() {
    let cluster = TestCluster::start(2, Options::long_lease()).await;
    let primary = cluster.await_primary(STARTUP_S, |_| true).await;
    let other = cluster.others(primary)[0];
    cluster.await_streaming(other, STARTUP_S).await;
    let name = &cluster.nodes[other].name;
    let before = cluster.nodes[other].postgres.postmaster_pid();
    let path = format!("/members/{name}/restart");
    let (status, output) = cluster.nodes[primary].rest.request("POST", &path, "{}").await;
    assert_eq!(status, 200, "{output}");
    assert_ne!(cluster.nodes[other].postgres.postmaster_pid(), before);
    let (status, output) = cluster.nodes[primary]
        .rest
        .request("POST", "/members/nobody/restart", "{}")
        .await;
    assert!(status == 404 && output.contains("nobody"), "{status} {output}");
    let passed_on = format!("request forwarded by {}", cluster.nodes[primary].name);
    assert!(cluster.nodes[other].log().contains(&passed_on));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn commands_cannot_be_set_through_the_api_when_dynamic_commands_is_false() {
    let options = Options {
        postgresql: "  dynamic_commands: false\n  pg_hba:\n  - local all all trust\n  - host all all 127.0.0.0/8 scram-sha-256\n"
            .to_owned(),
        shared_parameters: vec!["search_path: owned"],
        ..Options::default()
    };
    let cluster = TestCluster::start(1, options).await;
    let node = &cluster.nodes[0];
    cluster.await_primary(STARTUP_S, |_| true).await;
    // The node also ignores such a setting if the dynamic configuration has it already.
    assert_ne!(node.postgres.sql("SHOW search_path").await.unwrap(), "owned");
    for change in [
        r#"{"postgresql": {"callbacks": {"on_reload": "/bin/touch /tmp/owned"}}}"#,
        r#"{"postgresql": {"parameters": {"archive_command": "/bin/touch /tmp/owned"}}}"#,
        r#"{"postgresql": {"pg_hba": ["host all all 0.0.0.0/0 trust"]}}"#,
        r#"{"postgresql": {"parameters": {"include_if_exists": "/tmp/owned.conf"}}}"#,
        r#"{"postgresql": {"recovery_conf": {"include_dir": "/tmp"}}}"#,
        r#"{"postgresql": {"parameters": {"basebackup_to_shell.command": "/bin/touch /tmp/owned"}}}"#,
        r#"{"slots": {"owned": {"database": "postgres", "plugin": "/tmp/owned.so"}}}"#,
        r#"{"standby_cluster": {"create_replica_methods": ["/tmp/owned"]}}"#,
    ] {
        let (status, output) = node.rest.request("PATCH", "/config", change).await;
        assert!(
            status == 422 && output.contains("dynamic_commands"),
            "{status} {output}"
        );
    }
    let (status, output) = node
        .rest
        .request(
            "PATCH",
            "/config",
            r#"{"postgresql": {"parameters": {"work_mem": "5MB"}}}"#,
        )
        .await;
    assert_eq!(status, 200, "{output}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn secrets_in_the_dynamic_configuration_reach_no_log_or_status() {
    let cluster = TestCluster::start(1, Options::long_lease()).await;
    let node = &cluster.nodes[0];
    for (section, expected) in [
        (r#""parameters": {"app.encryption_key": "hunter2"}"#, 200),
        (
            r#""parameters": {"app.encryption_key": "********", "work_mem": "5MB"}"#,
            200,
        ),
        (r#""pg_hba": ["host all all all md5 hunter2 a=b"]"#, 422),
    ] {
        let change = format!(r#"{{"postgresql": {{{section}}}}}"#);
        let (status, text) = node.rest.request("PATCH", "/config", &change).await;
        assert!(status == expected && text.contains("hunter2"), "{status} {text}");
    }
    let (_, shown) = matriarch(&["-c", node.file().to_str().unwrap(), "show-config"]).await;
    assert!(shown.contains("hunter2"), "{shown}");
    let is_logged = async || node.log().contains(": 422");
    cluster
        .until("the log entry of the refusal", RETURN_S, is_logged)
        .await;
    let (log, (_, explained)) = (node.log(), node.rest.get("/explain").await.unwrap());
    // PostgreSQL itself logs the new value of a parameter.
    for line in log
        .lines()
        .filter(|line| !line.contains("LOG:  "))
        .chain([explained.as_str()])
    {
        assert!(!line.contains("hunter2"), "{line}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_superuser_cannot_make_the_proxy_use_a_key_of_root() {
    use std::os::unix::fs::PermissionsExt;
    if !nix::unistd::geteuid().is_root() {
        matriarch_chaos::skipped!("needs root");
        return;
    }
    let (cluster, _) = behind("127.0.0.0/8").await;
    let node = &cluster.nodes[0];
    let key = rcgen::KeyPair::generate().unwrap();
    let certificate = rcgen::CertificateParams::default().self_signed(&key).unwrap();
    let file = cluster.dir().join("root.pem");
    std::fs::write(&file, certificate.pem() + &key.serialize_pem()).unwrap();
    std::fs::set_permissions(&file, std::fs::Permissions::from_mode(0o600)).unwrap();
    let file = file.to_str().unwrap();
    for (name, value) in [("ssl_cert_file", file), ("ssl_key_file", file), ("ssl", "on")] {
        node.postgres
            .sql(&format!("ALTER SYSTEM SET {name} = '{value}'"))
            .await
            .unwrap();
    }
    let is_denied = async || {
        let (_, status) = node.rest.get("/status").await.unwrap_or_default();
        status.contains("root.pem cannot be read")
            && node.log().contains("the proxy could not load its certificate")
    };
    cluster
        .until(
            "neither the daemon nor the proxy reads the file",
            STARTUP_S,
            is_denied,
        )
        .await;
}

/// Gives `raft.password` another value, or takes it out.
fn change_password(node: &Node, password: Option<&str>) {
    const KEY: &str = "\n  password: ";
    let text = std::fs::read_to_string(node.file()).unwrap();
    let (before, rest) = text.split_once(KEY).unwrap();
    let (_, after) = rest.split_once('\n').unwrap();
    let line = password.map_or_else(String::new, |password| format!("{KEY}{password}"));
    std::fs::write(node.file(), format!("{before}{line}\n{after}")).unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_peers_password_is_changed_while_the_cluster_runs() {
    let mut cluster = TestCluster::start(3, Options::long_lease()).await;
    let primary = cluster.await_converged(STARTUP_S).await;
    let postmaster = cluster.nodes[primary].postgres.postmaster_pid();
    let reloads = |cluster: &TestCluster, count: usize| {
        let has = |node: &Node| node.log().matches("reloaded the configuration file").count() == count;
        cluster.nodes.iter().all(has)
    };
    for (at, password) in ["[cluster-secret, another]", "another"].into_iter().enumerate() {
        for node in &cluster.nodes {
            change_password(node, Some(password));
            processes::send(node.daemon_pid(), Signal::SIGHUP);
        }
        cluster
            .until("three new readings", RETURN_S, async || reloads(&cluster, at + 1))
            .await;
    }
    // A daemon that starts now knows only the new password, and all its connections are new.
    let other = cluster.others(primary)[0];
    cluster.nodes[other].kill_daemon();
    cluster.nodes[other].start();
    assert_eq!(cluster.await_converged(RETURN_S).await, primary);
    assert_eq!(cluster.nodes[primary].postgres.postmaster_pid(), postmaster);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_certificate_alone_does_not_grant_membership() {
    let options = Options {
        raft: RAFT_FILES.to_owned(),
        ..Options::long_lease()
    };
    let mut cluster = new_cluster_with(4, options);
    Authority::new().certify(&cluster, 300);
    cluster.nodes.iter().for_each(|node| change_password(node, None));
    (0..3).for_each(|node| cluster.nodes[node].start());
    let primary = cluster.await_primary(STARTUP_S, |_| true).await;
    cluster
        .until("three members", STARTUP_S, async || {
            let document = cluster.nodes[primary].rest.get_json("/cluster").await;
            document.is_some_and(|document| document["members"].as_array().is_some_and(|all| all.len() == 3))
        })
        .await;
    cluster.nodes[3].start();
    let refused = "node4 is not a member of this cluster";
    cluster
        .until("the refusal", STARTUP_S, async || {
            (0..3).any(|node| cluster.nodes[node].log().contains(refused))
        })
        .await;
    let file = cluster.nodes[primary].file();
    let (code, output) = matriarch(&["-c", file.to_str().unwrap(), "member", "add", "node4"]).await;
    assert_eq!(code, 0, "{output}");
    cluster.await_streaming(3, STARTUP_S).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_former_partner_is_refused_after_a_reload() {
    let options = Options {
        raft: RAFT_FILES.to_owned(),
        ..Options::long_lease()
    };
    let mut cluster = new_cluster_with(3, options);
    Authority::new().certify(&cluster, 300);
    cluster.nodes.iter().for_each(|node| change_password(node, None));
    cluster.nodes[..2].iter_mut().for_each(Node::start);
    let (ip, port) = cluster.nodes[2].peer_addr();
    cluster.bootstrap_without(2).await;
    cluster.await_primary(STARTUP_S, |_| true).await;
    for node in &cluster.nodes[..2] {
        let text = std::fs::read_to_string(node.file()).unwrap();
        std::fs::write(node.file(), text.replace(&format!(", '{ip}:{port}'"), "")).unwrap();
        assert_eq!(node.rest.request("POST", "/reload", "").await.0, 202);
    }
    cluster.nodes[2].start();
    let is_refused = async || {
        cluster.nodes[0]
            .log()
            .contains("node3 is not a member of this cluster")
    };
    cluster.until("the refusal", RETURN_S, is_refused).await;
}

/// Starts a login at the proxy, as a balancer forwards it from this address. Returns the first response.
async fn log_in(at: SocketAddr, from: Ipv4Addr, parameters: &[&str]) -> (TcpStream, Vec<u8>) {
    let mut preface = b"\r\n\r\n\0\r\nQUIT\n\x21\x11\0\x0c".to_vec();
    preface.extend(from.octets());
    preface.extend([127, 0, 0, 1, 1, 1, 2, 2]);
    let mut body: Vec<u8> = 196_608_u32.to_be_bytes().to_vec();
    for word in parameters {
        body.extend(word.as_bytes());
        body.push(0);
    }
    body.push(0);
    let length = u32::try_from(body.len() + 4).unwrap();
    let mut stream = TcpStream::connect(at).await.unwrap();
    stream
        .write_all(&[preface, length.to_be_bytes().to_vec(), body].concat())
        .await
        .unwrap();
    let mut output = vec![0; 1_000];
    let read = tokio::time::timeout(Duration::from_secs(STARTUP_S), stream.read(&mut output)).await;
    output.truncate(read.expect("an answer").unwrap_or(0));
    (stream, output)
}

/// Starts one node whose proxy accepts PROXY headers from the network `balancers`, and returns the proxy's address as well.
async fn behind(balancers: &str) -> (TestCluster, SocketAddr) {
    let options = Options {
        sections: format!(
            "proxy:\n  listen: '{{ip}}'\n  rw: 5000\n  ro: 5001\n  proxy_protocol: ['{balancers}']\n"
        ),
        network: "all",
        ..Options::default()
    };
    let cluster = TestCluster::start(1, options).await;
    cluster.await_primary(STARTUP_S, |_| true).await;
    let at = SocketAddr::from((cluster.nodes[0].ip, 5_000));
    cluster
        .until("the proxy", STARTUP_S, async || {
            TcpStream::connect(at).await.is_ok()
        })
        .await;
    (cluster, at)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_proxy_header_from_an_unlisted_address_closes_the_connection() {
    let (_cluster, at) = behind("192.0.2.0/24").await;
    let (_, answer) = log_in(at, Ipv4Addr::LOCALHOST, &["user", "postgres"]).await;
    assert_eq!(String::from_utf8_lossy(&answer), "");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_proxy_respects_pg_hba_and_stalled_logins_do_not_exhaust_connections() {
    let (cluster, at) = behind("127.0.0.0/8").await;
    let node = &cluster.nodes[0];
    let here = Ipv4Addr::LOCALHOST;
    let away = Ipv4Addr::new(192, 0, 2, 7);
    node.postgres
        .sql("CREATE ROLE dba SUPERUSER LOGIN")
        .await
        .unwrap();
    let superuser = ["user", "dba", "database", "postgres"];
    let (_, output) = log_in(at, here, &superuser).await;
    assert_eq!(
        output.first(),
        Some(&b'R'),
        "{}",
        String::from_utf8_lossy(&output)
    );
    let (_, output) = log_in(at, away, &["user", "app", "replication", "true"]).await;
    assert!(
        String::from_utf8_lossy(&output).contains("replication"),
        "{}",
        String::from_utf8_lossy(&output)
    );
    // More than the server has room for, and none of them answers.
    let mut silent = tokio::task::JoinSet::new();
    for number in 0..80 {
        let from = Ipv4Addr::new(192, 0, 2, 100 + number % 8);
        silent.spawn(async move { log_in(at, from, &["user", "app", "database", "postgres"]).await });
    }
    let (_, output) = log_in(at, here, &superuser).await;
    assert_eq!(
        output.first(),
        Some(&b'R'),
        "{}",
        String::from_utf8_lossy(&output)
    );
    let (_, output) = log_in(at, away, &["user", "app", "database", "postgres"]).await;
    assert_eq!(
        output.first(),
        Some(&b'R'),
        "{}",
        String::from_utf8_lossy(&output)
    );
    node.postgres
        .sql("SELECT 1")
        .await
        .expect("the server has a free connection slot");
    for (_, answer) in silent.join_all().await {
        let answer = String::from_utf8_lossy(&answer);
        assert!(!answer.contains("too many clients already"), "{answer}");
    }
}
