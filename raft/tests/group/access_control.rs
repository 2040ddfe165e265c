//! Tests of the peer port's access control.

use std::path::Path;
use std::time::Duration;

use crate::common::{Cluster, STEP, logs};
use matriarch_raft::TlsFiles;
use matriarch_watch::Awaited;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::{Instant, timeout};

/// Ten times what an admitted member needs; a member that has not joined by then was refused.
const REFUSED: Duration = Duration::from_secs(3);
/// Time limit of the port for a handshake.
const HANDSHAKE: Duration = Duration::from_secs(2);
/// Number of attempts at observations for which a busy machine may be too slow.
const ATTEMPTS: usize = 5;

/// Starts node 0 as a group of its own, and node 1, which wants to join it, with the settings changed by `stranger`.
async fn try_to_join(
    deadline: Duration,
    stranger: impl FnOnce(&mut matriarch_raft::Settings),
) -> (Cluster, bool) {
    let mut cluster = Cluster::new(2);
    let mut founder = cluster.settings(0);
    founder.partners.clear();
    cluster.start_with(0, founder).await.unwrap();
    cluster.leader().await;
    let mut joiner = cluster.settings(1);
    stranger(&mut joiner);
    cluster.start_with(1, joiner).await.unwrap();
    let mut status = cluster.group(1).status();
    let joined = timeout(deadline, status.when(|s| s.joined)).await.is_ok();
    (cluster, joined)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_with_the_correct_password_joins() {
    logs();
    let (mut cluster, joined) = try_to_join(STEP, |_| {}).await;
    assert!(joined);
    cluster.wait(0, "the learner", |s| s.learners.len() == 1).await;
    cluster.close().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_wrong_password_is_refused() {
    logs();
    let (mut cluster, joined) = try_to_join(REFUSED, |s| s.passwords = vec!["guess".to_owned()]).await;
    assert!(!joined);
    assert!(cluster.group(0).members().len() == 1);
    cluster.close().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_missing_password_is_refused() {
    logs();
    let (mut cluster, joined) = try_to_join(REFUSED, |s| s.passwords.clear()).await;
    assert!(!joined);
    cluster.close().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_foreign_cluster_is_refused() {
    logs();
    let (mut cluster, joined) = try_to_join(REFUSED, |s| s.cluster = "other".to_owned()).await;
    assert!(!joined);
    cluster.close().await;
}

/// Checks that the port closes a connection that sends `bytes`, without an answer other than a TLS alert.
async fn closes_silently(addr: &str, bytes: &[u8]) -> Duration {
    let began = Instant::now();
    let mut tcp = TcpStream::connect(addr).await.unwrap();
    // The port may close before everything is sent; a reset counts as closed.
    let _ = tcp.write_all(bytes).await;
    let mut answer = Vec::new();
    let _ = timeout(STEP, tcp.read_to_end(&mut answer))
        .await
        .expect("the connection stays open");
    const ALERT: u8 = 21;
    let is_alert = answer.first() == Some(&ALERT) && answer.len() == 7;
    assert!(answer.is_empty() || is_alert, "{answer:?}");
    began.elapsed()
}

/// Checks that the port closes the connection before the handshake's time limit.
async fn closes_at_once(addr: &str, bytes: &[u8]) {
    for _ in 0..ATTEMPTS {
        if closes_silently(addr, bytes).await < HANDSHAKE {
            return;
        }
    }
    panic!("{bytes:?} waits for the end of the handshake's time");
}

#[tokio::test(flavor = "multi_thread")]
async fn garbage_oversized_frames_and_idle_connections_are_closed_without_a_response() {
    logs();
    let mut cluster = Cluster::new(1);
    cluster.start(0).await;
    cluster.leader().await;
    let addr = cluster.addrs[0].clone();
    closes_at_once(&addr, b"GET / HTTP/1.1\r\nHost: peer\r\n\r\n").await;
    closes_at_once(&addr, &[0xff; 64]).await;
    closes_at_once(&addr, &[&[0, 0, 0, 20][..], &[7; 20]].concat()).await;
    let took = closes_silently(&addr, &[22, 3]).await;
    assert!(
        took + Duration::from_millis(100) >= HANDSHAKE,
        "a handshake may take two seconds, not {took:?}"
    );
    // With too many connections the oldest are closed at once, and a member can still join.
    let mut closed_early = false;
    for _ in 0..ATTEMPTS {
        let mut connections = Vec::new();
        let began = Instant::now();
        for _ in 0..200 {
            connections.push(TcpStream::connect(&addr).await.unwrap());
        }
        let mut byte = [0u8; 1];
        let end = timeout(STEP, connections[0].read(&mut byte)).await;
        std::assert_matches!(end, Ok(Ok(0) | Err(_)));
        closed_early |= began.elapsed() < HANDSHAKE;
        if closed_early {
            break;
        }
    }
    assert!(
        closed_early,
        "the first of two hundred waits for the end of the handshake's time"
    );
    cluster.group(0).propose(b"still here".to_vec()).await.unwrap();
    cluster.close().await;
}

/// A certificate authority and the certificates it signed.
struct Authority {
    issuer: rcgen::Issuer<'static, rcgen::KeyPair>,
    pem: String,
}

impl Authority {
    fn new() -> Authority {
        let mut params = rcgen::CertificateParams::new(Vec::new()).unwrap();
        params.is_ca = rcgen::IsCa::Ca(rcgen::BasicConstraints::Unconstrained);
        let key = rcgen::KeyPair::generate().unwrap();
        let pem = params.self_signed(&key).unwrap().pem();
        Authority {
            issuer: rcgen::Issuer::new(params, key),
            pem,
        }
    }

    fn issue(&self, dir: &Path, name: &str) -> TlsFiles {
        self.issue_at(dir, name, name)
    }

    /// Creates a certificate for the member's name and host.
    fn issue_at(&self, dir: &Path, name: &str, host: &str) -> TlsFiles {
        let key = rcgen::KeyPair::generate().unwrap();
        let names = vec![name.to_owned(), host.to_owned()];
        let params = rcgen::CertificateParams::new(names).unwrap();
        let certificate = params.signed_by(&key, &self.issuer).unwrap();
        let file = |end: &str, text: &str| {
            let path = dir.join(format!("{name}-{:p}.{end}", self));
            std::fs::write(&path, text).unwrap();
            path
        };
        TlsFiles {
            certfile: file("crt", &certificate.pem()),
            keyfile: file("key", &key.serialize_pem()),
            cafile: file("ca", &self.pem),
            crlfile: None,
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn three_nodes_bootstrap_with_mutual_tls_and_no_password() {
    logs();
    let mut cluster = Cluster::new(3);
    let authority = Authority::new();
    for i in 0..3 {
        let mut settings = cluster.settings(i);
        settings.passwords.clear();
        let host = settings.self_addr.split(':').next().unwrap();
        settings.tls = Some(authority.issue_at(cluster.dir.path(), &settings.name, host));
        cluster.start_with(i, settings).await.unwrap();
    }
    let leader = cluster.leader().await;
    let follower = (leader + 1) % 3;
    cluster.group(follower).propose(b"one".to_vec()).await.unwrap();
    cluster.confirmed().await;
    cluster.catch_up().await;
    cluster.close().await;
}

async fn knock_with_tls(
    deadline: Duration,
    configure: impl FnOnce(&Authority, &Path, &mut matriarch_raft::Settings),
) -> bool {
    logs();
    let mut cluster = Cluster::new(2);
    let authority = Authority::new();
    let mut founder = cluster.settings(0);
    founder.partners.clear();
    founder.tls = Some(authority.issue(cluster.dir.path(), "node0"));
    cluster.start_with(0, founder).await.unwrap();
    cluster.leader().await;
    let mut settings = cluster.settings(1);
    configure(&authority, cluster.dir.path(), &mut settings);
    cluster.start_with(1, settings).await.unwrap();
    let mut status = cluster.group(1).status();
    let joined = timeout(deadline, status.when(|s| s.joined)).await.is_ok();
    timeout(STEP, cluster.close()).await.unwrap();
    joined
}

#[tokio::test(flavor = "multi_thread")]
async fn the_right_certificate_joins() {
    assert!(knock_with_tls(STEP, |ca, dir, s| s.tls = Some(ca.issue(dir, "node1"))).await);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_without_a_certificate_is_refused() {
    assert!(!knock_with_tls(REFUSED, |_, _, _| {}).await);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_certificate_from_another_ca_is_refused() {
    let foreign = |_: &Authority, dir: &Path, s: &mut matriarch_raft::Settings| {
        s.tls = Some(Authority::new().issue(dir, "node1"));
    };
    assert!(!knock_with_tls(REFUSED, foreign).await);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_with_another_members_certificate_does_not_start() {
    logs();
    let mut cluster = Cluster::new(1);
    let mut settings = cluster.settings(0);
    settings.tls = Some(Authority::new().issue(cluster.dir.path(), "somebody"));
    let error = cluster.start_with(0, settings).await.unwrap_err().to_string();
    assert!(error.contains("somebody") && error.contains("node0"), "{error}");
}

#[tokio::test(flavor = "multi_thread")]
async fn certificates_are_reloaded_and_an_invalid_one_is_ignored() {
    logs();
    let mut cluster = Cluster::new(2);
    let authority = Authority::new();
    let mut founder = cluster.settings(0);
    founder.partners.clear();
    let files = authority.issue(cluster.dir.path(), "node0");
    founder.tls = Some(files.clone());
    cluster.start_with(0, founder).await.unwrap();
    cluster.leader().await;
    let reload = |cluster: &Cluster| {
        cluster
            .group(0)
            .reload_credentials(vec!["secret".to_owned()], Vec::new())
    };
    assert_eq!(reload(&cluster).unwrap(), None);
    // The same files with a new certificate.
    assert_eq!(
        authority.issue(cluster.dir.path(), "node0").certfile,
        files.certfile
    );
    assert!(reload(&cluster).unwrap().is_some());
    std::fs::write(&files.certfile, "no certificate").unwrap();
    let error = reload(&cluster).unwrap_err().to_string();
    assert!(error.contains("node0") && !error.contains('\n'), "{error}");
    let mut joiner = cluster.settings(1);
    joiner.tls = Some(authority.issue(cluster.dir.path(), "node1"));
    cluster.start_with(1, joiner).await.unwrap();
    cluster.wait(0, "the learner", |s| s.learners.len() == 1).await;
    cluster.close().await;
}
