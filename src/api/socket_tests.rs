//! Tests the API over real sockets: exact bytes, concurrent clients, and hostile ones.

use super::connection_limit::MAX_CONNECTIONS;
use super::fixtures::facts;
use super::{Access, ApiError, ApiHandle, ApiOptions, Identity, Operator, serve};
use crate::rest_client::connect_local;
use matriarch_core::cluster::Facts;
use matriarch_core::config::{Allowed, Credentials, RestApi, Secret};
use std::net::SocketAddr;
use std::os::unix::fs::PermissionsExt;
use std::sync::Arc;
use std::sync::atomic::{AtomicU8, Ordering};
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::sync::{oneshot, watch};
use tokio::time::timeout;

/// Time limit of each test step.
pub(super) const DEADLINE: Duration = Duration::from_secs(20);

pub(super) struct Open {
    pub(super) handle: ApiHandle,
    pub(super) address: SocketAddr,
    /// The address as configured.
    listen: String,
    pub(super) facts: watch::Sender<Option<Arc<Facts>>>,
    pub(super) stop: oneshot::Sender<()>,
}

/// A loopback address unique to this run, so that runs may overlap.
fn own_host() -> String {
    static NEXT: AtomicU8 = AtomicU8::new(1);
    let pid = std::process::id();
    format!(
        "127.{}.{}.{}",
        100 + pid % 100,
        pid / 100 % 250,
        NEXT.fetch_add(1, Ordering::Relaxed)
    )
}

fn options(listen: String) -> ApiOptions {
    ApiOptions {
        identity: Identity {
            scope: "demo".into(),
            name: "node0".into(),
        },
        listen,
        data_dir: None,
        tls: None,
        access: Access::default(),
        extra_headers: vec![("X-Herd".into(), "yes".into())],
        server_tokens: Some("productonly".into()),
    }
}

pub(super) async fn open(known: Option<Facts>) -> Open {
    let (facts, facts_rx) = watch::channel(known.map(Arc::new));
    let (stop, stopped) = oneshot::channel();
    let stopped = async {
        let _ = stopped.await;
    };
    let listen = format!("{}:0", own_host());
    let handle = serve(options(listen.clone()), facts_rx, Operator::default(), stopped)
        .await
        .unwrap();
    Open {
        address: handle.addresses()[0],
        listen,
        handle,
        facts,
        stop,
    }
}

pub(super) async fn exchange(address: SocketAddr, bytes: &[u8]) -> String {
    exchange_on(TcpStream::connect(address).await.unwrap(), bytes).await
}

async fn exchange_on(mut stream: impl AsyncRead + AsyncWrite + Unpin, bytes: &[u8]) -> String {
    let talk = async {
        stream.write_all(bytes).await.unwrap();
        let mut answer = Vec::new();
        // A connection reset also ends the answer.
        let _ = stream.read_to_end(&mut answer).await;
        String::from_utf8_lossy(&answer).into_owned()
    };
    timeout(DEADLINE, talk).await.unwrap()
}

pub(super) fn request(method: &str, target: &str) -> Vec<u8> {
    format!("{method} {target} HTTP/1.1\r\nHost: x\r\n\r\n").into_bytes()
}

#[tokio::test]
async fn raw_responses_for_each_http_method() {
    let server = open(Some(facts_now())).await;
    let get = exchange(server.address, &request("GET", "/patroni")).await;
    let (head, body) = get.split_once("\r\n\r\n").unwrap();
    assert!(head.starts_with("HTTP/1.1 200 OK\r\n"), "{head}");
    for line in [
        "Content-Type: application/json",
        "Server: Matriarch",
        "X-Herd: yes",
        "Connection: close",
    ] {
        assert!(
            head.lines().any(|l| l.eq_ignore_ascii_case(line)),
            "{line} is missing in {head}"
        );
    }
    assert!(
        body.starts_with(r#"{"state": "running", "#) && body.ends_with('}'),
        "{body}"
    );

    for (method, target, status) in [
        ("HEAD", "/primary", "200 OK"),
        ("OPTIONS", "/primary", "200 OK"),
        ("OPTIONS", "/replica", "503 Service Unavailable"),
    ] {
        let answer = exchange(server.address, &request(method, target)).await;
        assert!(answer.starts_with(&format!("HTTP/1.1 {status}\r\n")), "{answer}");
        assert!(
            answer.ends_with("\r\n\r\n") && !answer.contains("Server") && !answer.contains("Content-Type"),
            "{answer}"
        );
    }
    let probe = exchange(server.address, b"HEAD /replica HTTP/1.0\r\n\r\n").await;
    assert_eq!(probe, "HTTP/1.0 503 Service Unavailable\r\n\r\n");
    let old = exchange(server.address, b"GET /leader?x=%zz HTTP/1.0\r\n\r\n").await;
    assert!(old.starts_with("HTTP/1.0 200 OK\r\n"), "{old}");
    let post = exchange(
        server.address,
        b"POST /mpp HTTP/1.1\r\nHost: x\r\nContent-Length: 2\r\n\r\n{}",
    )
    .await;
    assert!(
        post.starts_with("HTTP/1.1 501 ") && post.contains("Unsupported method ('POST')"),
        "{post}"
    );
}

#[tokio::test]
async fn responses_follow_the_published_state() {
    let server = open(None).await;
    let early = exchange(server.address, &request("GET", "/health")).await;
    assert!(
        early.starts_with("HTTP/1.1 503 ") && early.contains(r#"{"state": "starting", "#),
        "{early}"
    );
    server.facts.send_replace(Some(Arc::new(expired())));
    assert!(
        exchange(server.address, &request("GET", "/primary"))
            .await
            .starts_with("HTTP/1.1 503 ")
    );
    server.facts.send_replace(Some(Arc::new(facts_now())));
    assert!(
        exchange(server.address, &request("GET", "/primary"))
            .await
            .starts_with("HTTP/1.1 200 ")
    );
}

/// The fixture's facts, with times of this machine's clock.
pub(super) fn facts_now() -> Facts {
    let mut facts = facts(0);
    facts.lease.until = matriarch_base::clock::now().plus(3_600_000);
    facts
}

fn expired() -> Facts {
    let mut facts = facts(0);
    facts.lease.until = matriarch_base::clock::now();
    facts
}

#[tokio::test]
async fn a_malformed_request_is_closed_without_affecting_other_clients() {
    let server = open(Some(facts_now())).await;
    let long = [
        b"GET / HTTP/1.1\r\nX: ".as_slice(),
        &[b'a'; 64 * 1024],
        b"\r\n\r\n",
    ]
    .concat();
    for bytes in [
        &b"\x16\x03\x01\x02\x00\x01\x00\x01"[..],
        b"\0\0\0\0\r\n\r\n",
        b"GET\r\n\r\n",
        b"SSH-2.0-x\r\n\r\n",
        &long,
    ] {
        let answer = exchange(server.address, bytes).await;
        assert!(answer.is_empty() || answer.starts_with("HTTP/1.1 4"), "{answer}");
    }
    assert!(
        exchange(server.address, &request("GET", "/primary"))
            .await
            .starts_with("HTTP/1.1 200 ")
    );
}

/// Opens more connections than the limit, none of which sends anything.
#[tokio::test]
async fn idle_connections_do_not_block_health_checks() {
    let server = open(Some(facts_now())).await;
    // On a busy machine, an attempt can take so long that the timeout of 3 s for request headers closes the connection.
    for _ in 0..10 {
        let began = matriarch_base::clock::now();
        let mut silent = Vec::new();
        for _ in 0..2 * MAX_CONNECTIONS {
            silent.push(TcpStream::connect(server.address).await.unwrap());
        }
        let answer = exchange(server.address, &request("GET", "/primary")).await;
        assert!(answer.starts_with("HTTP/1.1 200 "), "{answer}");
        let _ = timeout(DEADLINE, silent[0].read_to_end(&mut Vec::new()))
            .await
            .unwrap();
        if matriarch_base::clock::now().since(began) < 2_900 {
            return;
        }
    }
    panic!("the oldest connection was not closed before its timeout");
}

/// The default installation has no password.
#[tokio::test]
async fn without_a_password_write_requests_are_accepted_only_from_localhost() {
    let server = open(Some(facts_now())).await;
    assert!(!post(server.address, "").await.contains(" 403 "));
    for (header, word) in [
        ("X-Forwarded-For: 192.0.2.1\r\n", "restapi.authentication"),
        ("Origin: http://evil.example\r\n", "cross-site requests"),
        // DNS rebinding: the origin matches the Host header, but is not a name of this node.
        ("Origin: http://x\r\n", "cross-site requests"),
        ("Sec-Fetch-Site: cross-site\r\n", "cross-site requests"),
    ] {
        let refused = post(server.address, header).await;
        assert!(refused.contains(" 403 ") && refused.contains(word), "{refused}");
    }
    let metrics = exchange(server.address, &request("GET", "/metrics")).await;
    let counted = "matriarch_api_refused_orders_total{scope=\"demo\",name=\"node0\"} 4";
    assert!(metrics.contains(counted), "{metrics}");
}

#[tokio::test]
async fn a_stalled_client_is_disconnected_while_others_are_served() {
    let server = open(Some(facts_now())).await;
    let mut silent = TcpStream::connect(server.address).await.unwrap();
    silent.write_all(b"GET / HT").await.unwrap();
    let asked: Vec<_> = (0..50)
        .map(|_| {
            tokio::spawn({
                let address = server.address;
                async move { exchange(address, &request("GET", "/leader")).await }
            })
        })
        .collect();
    for answer in asked {
        assert!(answer.await.unwrap().starts_with("HTTP/1.1 200 "));
    }
    let mut rest = Vec::new();
    timeout(DEADLINE, silent.read_to_end(&mut rest))
        .await
        .unwrap()
        .unwrap();
}

#[tokio::test]
async fn a_port_in_use_is_one_clear_error() {
    let server = open(None).await;
    let (_facts, facts_rx) = watch::channel(None);
    let error = serve(
        options(server.address.to_string()),
        facts_rx,
        Operator::default(),
        std::future::pending(),
    )
    .await
    .unwrap_err();
    std::assert_matches!(error, ApiError::Listen { .. });
    let expected = format!(
        "restapi.listen: could not listen on {}: Address already in use",
        server.address
    );
    assert!(error.to_string().starts_with(&expected), "{error}");
}

#[tokio::test]
async fn bad_addresses_and_headers_are_found_at_the_start() {
    let (_facts, facts_rx) = watch::channel(None);
    for listen in ["8008", "127.0.0.1:port", "192.0.2.1:0"] {
        assert!(
            serve(
                options(listen.into()),
                facts_rx.clone(),
                Operator::default(),
                std::future::pending()
            )
            .await
            .is_err(),
            "{listen}"
        );
    }
    let mut odd = options("127.0.0.1:0".into());
    odd.extra_headers.push(("two words".into(), "x".into()));
    std::assert_matches!(
        serve(odd, facts_rx, Operator::default(), std::future::pending())
            .await
            .unwrap_err(),
        ApiError::Header { .. }
    );
}

#[tokio::test]
async fn stop_closes_the_port() {
    let server = open(Some(facts_now())).await;
    let idle = TcpStream::connect(server.address).await.unwrap();
    server.stop.send(()).unwrap();
    timeout(DEADLINE, server.handle.closed()).await.unwrap();
    assert!(TcpStream::connect(server.address).await.is_err());
    drop(idle);
}

/// A request with this header.
fn change_request(header: &str) -> Vec<u8> {
    format!("POST /reload HTTP/1.1\r\nHost: x\r\nContent-Length: 0\r\n{header}\r\n").into_bytes()
}

/// Sends a request with this header; returns the status line and the body.
async fn post(address: SocketAddr, header: &str) -> String {
    exchange(address, &change_request(header)).await
}

#[tokio::test]
async fn unix_socket_clients_need_no_password() {
    let top = tempfile::tempdir().unwrap();
    // A socket's own path could not be that long.
    let dir = top.path().join("x".repeat(120));
    std::fs::create_dir(&dir).unwrap();
    let file = dir.join("api-node0.sock");
    // A daemon that was killed has left its socket.
    drop(std::os::unix::net::UnixListener::bind(top.path().join("old")).unwrap());
    std::fs::rename(top.path().join("old"), &file).unwrap();
    let credentials = Credentials {
        username: "op".to_owned(),
        password: Secret::new("pink"),
        other: None,
    };
    let strict = ApiOptions {
        data_dir: Some(dir.clone()),
        access: Access::new(&rest(Some(credentials), &["192.0.2.1"])),
        ..options("127.0.0.1:0".to_owned())
    };
    let (_facts, facts_rx) = watch::channel(Some(Arc::new(facts_now())));
    let (stop, stopped) = oneshot::channel::<()>();
    let stopped = async {
        let _ = stopped.await;
    };
    let operator = Operator::default;
    let first = serve(strict.clone(), facts_rx.clone(), operator(), stopped)
        .await
        .unwrap();
    // Another daemon with the same directory starts all the same, and leaves the socket to the first one.
    let second = serve(strict.clone(), facts_rx, operator(), std::future::pending())
        .await
        .unwrap();
    drop(second);
    assert_eq!(file.metadata().unwrap().permissions().mode() & 0o777, 0o600);
    let ask = async |header| {
        let stream = connect_local(&dir, "node0").await.unwrap();
        exchange_on(stream, &change_request(header)).await
    };
    let taken = ask("").await;
    assert!(taken.ends_with("The node is still starting"), "{taken}");
    // What others are let in for by a web server on this machine is not a request of its root.
    assert!(ask("X-Forwarded-For: 192.0.2.1\r\n").await.contains(" 403 "));
    assert!(post(first.addresses()[0], "").await.contains(" 403 "));
    let other_address = ApiOptions {
        listen: format!("{}:0", own_host()),
        ..strict
    };
    first.control().reload(other_address).await.unwrap();
    assert_eq!(ask("").await.lines().next(), taken.lines().next());
    assert!(connect_local(&dir, "node1").await.is_err());
    stop.send(()).unwrap();
    timeout(DEADLINE, first.closed()).await.unwrap();
    assert!(!file.exists());
}

#[tokio::test]
async fn write_requests_require_authentication_and_reads_do_not() {
    let server = open(Some(facts_now())).await;
    let mut strict = options(server.listen.clone());
    let credentials = Credentials {
        username: "op".to_owned(),
        password: Secret::new("pink"),
        other: None,
    };
    strict.access = Access::new(&rest(Some(credentials), &[]));
    server.handle.control().reload(strict.clone()).await.unwrap();
    let refused = post(server.address, "").await;
    assert!(refused.starts_with("HTTP/1.1 401 Unauthorized\r\n"), "{refused}");
    assert!(refused.ends_with("\r\n\r\nno auth header received"), "{refused}");
    let (head, _) = refused.split_once("\r\n\r\n").unwrap();
    for line in [
        "WWW-Authenticate: Basic realm=\"Patroni\"",
        "Content-Type: text/html",
    ] {
        assert!(head.lines().any(|l| l.eq_ignore_ascii_case(line)), "{head}");
    }
    let guessed = matriarch_base::clock::now();
    let wrong = post(server.address, "Authorization: Basic b3A6Z3JleQ==\r\n").await;
    assert!(wrong.ends_with("not authenticated"), "{wrong}");
    let right = post(server.address, "Authorization: Basic b3A6cGluaw==\r\n").await;
    assert!(!right.contains(" 401 ") && !right.contains(" 403 "), "{right}");
    // The check after a wrong password waits for a second.
    assert!(matriarch_base::clock::now().since(guessed) > 900);
    let metrics = exchange(server.address, &request("GET", "/metrics")).await;
    let counted = "matriarch_api_wrong_passwords_total{scope=\"demo\",name=\"node0\"} 1";
    assert!(metrics.contains(counted), "{metrics}");
    let unknown = exchange(server.address, &request("POST", "/nothing")).await;
    assert!(unknown.starts_with("HTTP/1.1 501 "), "{unknown}");
    for method in ["GET", "HEAD", "OPTIONS"] {
        let read = exchange(server.address, &request(method, "/leader")).await;
        assert!(read.starts_with("HTTP/1.1 200 "), "{read}");
    }
    strict.access = Access::new(&rest(None, &["192.0.2.1"]));
    server.handle.control().reload(strict.clone()).await.unwrap();
    assert!(post(server.address, "").await.ends_with("Access is denied"));
    // Host names are resolved in the background.
    strict.access = Access::new(&rest(None, &["localhost"]));
    strict.listen = "127.0.0.1:0".to_owned();
    let moved = server.handle.control().reload(strict).await.unwrap();
    let allowed = async {
        while post(moved[0], "").await.ends_with("Access is denied") {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    };
    timeout(DEADLINE, allowed)
        .await
        .expect("localhost was not resolved");
}

#[tokio::test]
async fn only_a_client_that_may_change_the_configuration_reads_it_unmasked() {
    use crate::rest_client::{self, ApiRequest, Trust};
    let mut facts = facts_now();
    Arc::make_mut(&mut facts.state).config = r#"{"key":"hunter2"}"#.into();
    let server = open(Some(facts)).await;
    let is_shown = async |headers: &str| {
        let request = format!("GET /config HTTP/1.1\r\n{headers}\r\n\r\n");
        let response = exchange(server.address, request.as_bytes()).await;
        assert!(response.starts_with("HTTP/1.1 200 "), "{response}");
        response.contains("hunter2")
    };
    assert!(is_shown("Host: localhost").await);
    assert!(!is_shown("Host: rebound.example").await);
    assert!(!is_shown("Host: localhost\r\nOrigin: http://evil.example").await);
    assert!(!is_shown("Host: localhost\r\nX-Forwarded-For: 192.0.2.1").await);
    let login = |password: &str| Credentials {
        username: "op".to_owned(),
        password: Secret::new(password),
        other: Some(Secret::new("pink")),
    };
    let mut strict = options(server.listen.clone());
    strict.access = Access::new(&rest(Some(login("new")), &[]));
    server.handle.control().reload(strict).await.unwrap();
    assert!(!is_shown("Host: localhost").await);
    let guessed = matriarch_base::clock::now();
    assert!(!is_shown("Host: localhost\r\nAuthorization: Basic b3A6Z3JleQ==").await);
    assert!(is_shown("Host: db.example\r\nAuthorization: Basic b3A6cGluaw==").await);
    assert!(matriarch_base::clock::now().since(guessed) > 900);
    // The command-line client, while the password is being changed.
    let trust = Trust {
        login: Some(login("old")),
        ..Trust::default()
    };
    let url = format!("http://{}", server.address);
    let get = ApiRequest::get("/config").within(DEADLINE);
    assert!(
        rest_client::exchange(&url, &get, &trust)
            .await
            .unwrap()
            .text
            .contains("hunter2")
    );
}

pub(super) fn rest(authentication: Option<Credentials>, allowed: &[&str]) -> RestApi {
    RestApi {
        listen: String::new(),
        connect_address: String::new(),
        authentication,
        allow_plain_http: false,
        tls: None,
        http_extra_headers: Default::default(),
        https_extra_headers: Default::default(),
        server_tokens: String::new(),
        allowlist: allowed.iter().map(|word| Allowed::parse(word).unwrap()).collect(),
        allowlist_include_members: false,
    }
}

#[tokio::test]
async fn the_listen_address_is_reloaded_while_a_request_is_in_progress() {
    let server = open(Some(facts_now())).await;
    let mut half = TcpStream::connect(server.address).await.unwrap();
    half.write_all(b"GET /leader HTTP/1.1\r\n").await.unwrap();
    // An answer to a later request shows that the incomplete one was accepted.
    assert!(
        exchange(server.address, &request("GET", "/leader"))
            .await
            .starts_with("HTTP/1.1 200 ")
    );
    let control = server.handle.control();
    // The same port on every address: the old socket blocks it.
    let everywhere = format!("0.0.0.0:{}", server.address.port());
    let now = control.reload(options(everywhere)).await.unwrap();
    assert_eq!(now[0].port(), server.address.port());
    assert!(
        exchange(server.address, &request("GET", "/leader"))
            .await
            .starts_with("HTTP/1.1 200 ")
    );
    half.write_all(b"Host: x\r\n\r\n").await.unwrap();
    let mut answer = String::new();
    timeout(DEADLINE, half.read_to_string(&mut answer))
        .await
        .unwrap()
        .unwrap();
    assert!(answer.starts_with("HTTP/1.1 200 "), "{answer}");
    // If the new address cannot be bound, the old one stays.
    let error = control
        .reload(options("192.0.2.1:0".to_owned()))
        .await
        .unwrap_err();
    assert!(
        error
            .to_string()
            .starts_with("restapi.listen: could not listen on 192.0.2.1:0"),
        "{error}"
    );
    let same_port = format!("192.0.2.1:{}", server.address.port());
    assert!(control.reload(options(same_port)).await.is_err());
    assert!(
        exchange(server.address, &request("GET", "/leader"))
            .await
            .starts_with("HTTP/1.1 200 ")
    );
    server.stop.send(()).unwrap();
    timeout(DEADLINE, server.handle.closed()).await.unwrap();
    assert!(TcpStream::connect(server.address).await.is_err());
}

/// A malformed request is refused before it is dispatched.
#[tokio::test]
async fn malformed_bodies_are_refused() {
    let server = open(Some(facts_now())).await;
    let length = |body: &str| format!("Content-Length: {}\r\n", body.len());
    for (request, body, with_length, status) in [
        ("PATCH /config", "", false, "411 Length Required"),
        ("PATCH /config", "", true, "400 Bad Request"),
        ("PATCH /config", "{}", true, "400 Bad Request"),
        ("PATCH /config", "x", true, "400 Bad Request"),
        ("POST /switchover", "[1]", true, "400 Bad Request"),
        ("POST /restart", "x", true, "400 Bad Request"),
        ("DELETE /failover", "", false, "501 Not Implemented"),
        ("POST /nonsense", "{}", true, "501 Not Implemented"),
        ("POST /restart", "", false, "503 Service Unavailable"),
        ("DELETE /switchover", "", false, "503 Service Unavailable"),
        (
            "POST /failover",
            "{\"candidate\": \"b\"}",
            true,
            "503 Service Unavailable",
        ),
    ] {
        let length = if with_length { length(body) } else { String::new() };
        let text = format!("{request} HTTP/1.1\r\nHost: x\r\n{length}\r\n{body}");
        let answer = exchange(server.address, text.as_bytes()).await;
        assert!(
            answer.starts_with(&format!("HTTP/1.1 {status}\r\n")),
            "{text}: {answer}"
        );
    }
    let large = "POST /switchover HTTP/1.1\r\nHost: x\r\nContent-Length: 2000000\r\n\r\n";
    let answer = exchange(server.address, large.as_bytes()).await;
    assert!(answer.starts_with("HTTP/1.1 413 "), "{answer}");
}
