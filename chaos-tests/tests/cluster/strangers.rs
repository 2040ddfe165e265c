//! A node file without passwords or TLS lets no stranger in, and gives none a password.

use crate::RETURN_S;
use matriarch_base::sys::as_file_user;
use matriarch_chaos::addresses::POSTGRES_PORT;
use matriarch_chaos::node_file::PASSWORD;
use matriarch_chaos::{Options, STARTUP_S, TestCluster, plain, skipped};
use std::net::{Ipv4Addr, SocketAddr};
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpSocket;

const NOBODY: u32 = 65_534;

fn socket_of_nobody() -> TcpSocket {
    as_file_user(NOBODY, NOBODY, || TcpSocket::new_v4().unwrap())
}

async fn request(socket: TcpSocket, to: SocketAddr, head: &str, body: &str) -> String {
    let mut stream = socket.connect(to).await.unwrap();
    let length = body.len();
    let text = format!("{head}\r\nHost: {to}\r\nContent-Length: {length}\r\n\r\n{body}");
    stream.write_all(text.as_bytes()).await.unwrap();
    let mut response = String::new();
    stream.read_to_string(&mut response).await.unwrap();
    response
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn another_user_of_the_machine_changes_nothing_and_gets_no_password() {
    const CALLBACK: &str = r#"{"postgresql": {"callbacks": {"on_reload": "/bin/true hunter2"}}}"#;
    if !nix::unistd::geteuid().is_root() {
        skipped!("needs root");
        return;
    }
    let mut cluster = TestCluster::new(1, Options::long_lease());
    let ip = cluster.nodes[0].ip;
    let [a, b, c, _] = ip.octets();
    let taken = Ipv4Addr::new(a, b, c, 200);
    let socket = socket_of_nobody();
    socket.bind((taken, POSTGRES_PORT).into()).unwrap();
    let listener = socket.listen(16).unwrap();
    cluster.edit_files(|text| {
        let listen = format!("{ip}:{POSTGRES_PORT}");
        text.replacen(&format!("  password: {PASSWORD}\n"), "", 1)
            .replacen(&listen, &format!("{taken},{listen}"), 1)
    });
    cluster.nodes[0].start();
    cluster.await_converged(STARTUP_S).await;
    let node = &cluster.nodes[0];
    let api = node.rest_addr().into();
    let refusal = request(socket_of_nobody(), api, "PATCH /config HTTP/1.1", CALLBACK).await;
    assert!(
        refusal.contains("only from root and the daemon's user"),
        "{refusal}"
    );
    assert!(!cluster.get_latest(0, "/config").await.contains("on_reload"));
    cluster.configure(0, CALLBACK).await;
    let masked = request(socket_of_nobody(), api, "GET /config HTTP/1.1", "").await;
    assert!(
        masked.contains("on_reload") && !masked.contains("hunter2"),
        "{masked}"
    );

    let _peer = socket_of_nobody().connect(node.peer_addr().into()).await.unwrap();
    let is_refused = async || node.log().contains("the peer belongs to another user");
    cluster.until("the peer port refuses", RETURN_S, is_refused).await;

    // Without its Unix socket, the daemon turns to the first address, on which the server could not listen.
    std::fs::remove_file(node.dir.join(format!("socket/.s.PGSQL.{POSTGRES_PORT}"))).unwrap();
    let accepted = tokio::time::timeout(Duration::from_secs(RETURN_S), listener.accept()).await;
    let (mut stream, _) = accepted.expect("the daemon connects").unwrap();
    assert_eq!(stream.read(&mut [0; 8]).await.unwrap(), 0, "it has begun a login");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_cluster_without_a_superuser_password_trusts_nobody() {
    let mut cluster = TestCluster::new(1, Options::long_lease());
    // No user of the machine has the name of this superuser.
    cluster.edit_files(|text| {
        text.replace(
            &format!("username: postgres\n      password: {PASSWORD}"),
            "username: Admin",
        )
        .replace("  - local all all trust\n", "")
    });
    cluster.nodes[0].start();
    cluster.await_primary(STARTUP_S, |_| true).await;
    let node = &cluster.nodes[0];
    let socket = node.dir.join("socket");
    let log_in = |role: &str| {
        let target = format!(
            "host={} port={POSTGRES_PORT} dbname=postgres user={role}",
            socket.display()
        );
        let methods = "SELECT string_agg(DISTINCT auth_method, ' ') FROM pg_hba_file_rules";
        plain::run_in(
            &plain::bin_dir(),
            "psql",
            &["-XAtw", "-c", methods, &target],
            &socket,
        )
    };
    assert_eq!(log_in("Admin").unwrap().trim(), "peer scram-sha-256");
    let refusal = log_in("replicator").unwrap_err();
    assert!(refusal.contains("Peer authentication failed"), "{refusal}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn exposed_passwords_stop_a_new_node_and_a_check_but_no_cluster() {
    const REASONS: [&str; 2] = [
        "restapi.authentication.password: still has the value of an example",
        "postgresql.allow_unverified_servers: is not set",
    ];
    let mut cluster = TestCluster::new(1, Options::long_lease());
    let file = cluster.nodes[0].file();
    let safe = std::fs::read_to_string(&file).unwrap();
    // No standby cluster is configured, so nothing connects to that host.
    let exposed = safe
        .replace(
            "\npostgresql:\n",
            "\npostgresql:\n  upstream_hosts: [db.invalid]\n",
        )
        .replace(
            "restapi:\n",
            "restapi:\n  authentication: {username: op, password: change-me}\n",
        );
    let assert_named = |text: &str| assert!(REASONS.iter().all(|why| text.contains(why)), "{text}");
    std::fs::write(&file, &exposed).unwrap();
    cluster.nodes[0].start();
    assert!(!cluster.nodes[0].await_exit().await.success());
    assert_named(&cluster.nodes[0].log());

    std::fs::write(&file, &safe).unwrap();
    cluster.nodes[0].start();
    cluster.await_converged(STARTUP_S).await;
    std::fs::write(&file, &exposed).unwrap();
    assert_named(&cluster.nodes[0].try_command("reload --force").await.1);
    let (code, output) = crate::matriarch(&["check", file.to_str().unwrap()]).await;
    assert_eq!(code, 1, "{output}");
    assert_named(&output);

    // As after an update from a release that has accepted the file.
    cluster.nodes[0].kill_all();
    let before = cluster.nodes[0].log().len();
    cluster.nodes[0].start();
    cluster.await_converged(RETURN_S).await;
    assert_named(&cluster.nodes[0].log_since(before));
    let output = cluster.nodes[0].command("reload --force").await;
    assert!(!output.contains(REASONS[0]), "{output}");
}
