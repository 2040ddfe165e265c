//! The HTTP client against real API servers: with and without TLS, and with nodes that do not answer.

use super::args::target::ClusterAddress;
use super::client::Client;
use super::error::CliError;
use crate::api::fixtures::facts;
use crate::api::{Access, ApiHandle, ApiOptions, Identity, Operator, TlsOptions, VerifyClient, serve};
use crate::rest_client::Trust;
use matriarch_base::tls::client::ClientIdentity;
use matriarch_core::config::OwnDaemon;
use std::path::Path;
use std::sync::Arc;
use tokio::net::TcpListener;
use tokio::sync::watch;

fn options(tls: Option<TlsOptions>) -> ApiOptions {
    ApiOptions {
        identity: Identity {
            scope: "demo".into(),
            name: "node1".into(),
        },
        listen: "127.0.0.1:0".into(),
        data_dir: None,
        tls,
        access: Access::default(),
        extra_headers: Vec::new(),
        server_tokens: None,
    }
}

async fn server(tls: Option<TlsOptions>, known: bool) -> ApiHandle {
    open(options(tls), known).await
}

async fn open(options: ApiOptions, known: bool) -> ApiHandle {
    let (_, facts_rx) = watch::channel(known.then(|| Arc::new(facts(1))));
    serve(options, facts_rx, Operator::default(), std::future::pending())
        .await
        .unwrap()
}

fn url(scheme: &str, server: &ApiHandle) -> String {
    format!("{scheme}://{}", server.addresses()[0])
}

fn client(urls: Vec<String>, trust: Trust) -> Client {
    Client::new(&ClusterAddress {
        scope: None,
        urls,
        trust,
    })
}

/// A self-signed certificate for 127.0.0.1 with its key.
fn certificate(dir: &Path) -> TlsOptions {
    let made = rcgen::generate_simple_self_signed(vec!["127.0.0.1".to_owned()]).unwrap();
    let certfile = dir.join("cert.pem");
    let keyfile = dir.join("key.pem");
    std::fs::write(&certfile, made.cert.pem()).unwrap();
    std::fs::write(&keyfile, made.signing_key.serialize_pem()).unwrap();
    TlsOptions {
        keyfile_password: None,
        cafile: Some(certfile.clone()),
        crlfile: None,
        certfile,
        keyfile: Some(keyfile),
        verify_client: VerifyClient::None,
        ciphers: None,
    }
}

#[tokio::test]
async fn the_first_responding_node_is_reused() {
    let starting = server(None, false).await;
    let good = server(None, true).await;
    // A port that was free a moment ago refuses connections; no other program uses this loopback address.
    let gone = TcpListener::bind("127.9.8.7:0").await.unwrap();
    let refusing = format!("http://{}", gone.local_addr().unwrap());
    drop(gone);
    let mut client = client(
        vec![refusing.clone(), url("http", &starting), url("http", &good)],
        Trust::default(),
    );
    for _ in 0..2 {
        let answer = client.get("/cluster").await.unwrap();
        assert_eq!(
            (answer.document["scope"].as_str(), answer.url),
            (Some("demo"), url("http", &good))
        );
    }
    drop(good);
    let CliError::Unreachable(all) = client.get("/cluster").await.unwrap_err() else {
        panic!("an answer")
    };
    assert_eq!(all.len(), 3);
    assert!(
        all.iter()
            .any(|line| line.starts_with(&refusing) && line.contains("refused")),
        "{all:?}"
    );
    assert!(
        all.iter().any(|line| line.ends_with("node is still starting")),
        "{all:?}"
    );
}

#[tokio::test]
async fn https_requires_a_trusted_certificate_or_insecure_mode() {
    let dir = tempfile::tempdir().unwrap();
    let tls = certificate(dir.path());
    let server = server(Some(tls.clone()), true).await;
    let ask = async |trust: Trust| client(vec![url("https", &server)], trust).get("/cluster").await;
    assert!(
        ask(Trust {
            cacert: Some(tls.certfile.clone()),
            ..Trust::default()
        })
        .await
        .is_ok()
    );
    assert!(
        ask(Trust {
            insecure: true,
            ..Trust::default()
        })
        .await
        .is_ok()
    );
    let error = ask(Trust::default()).await.unwrap_err().to_string();
    assert!(error.contains("--cacert"), "{error}");
    let other = tempfile::tempdir().unwrap();
    let stranger = certificate(other.path());
    assert!(
        ask(Trust {
            cacert: Some(stranger.certfile),
            ..Trust::default()
        })
        .await
        .is_err()
    );
    assert!(
        client(vec![url("http", &server)], Trust::default())
            .get("/cluster")
            .await
            .is_err()
    );
}

#[tokio::test]
async fn clients_present_a_certificate_where_one_is_required() {
    let dir = tempfile::tempdir().unwrap();
    let mut tls = certificate(dir.path());
    tls.verify_client = VerifyClient::Required;
    let identity = ClientIdentity {
        certificate: tls.certfile.clone(),
        key: tls.keyfile.clone().unwrap(),
        password: None,
    };
    let server = server(Some(tls.clone()), true).await;
    let trust = Trust {
        cacert: tls.cafile.clone(),
        ..Trust::default()
    };
    let ask = async |trust: Trust| client(vec![url("https", &server)], trust).get("/patroni").await;
    assert!(ask(trust.clone()).await.is_err());
    assert!(
        ask(Trust {
            identity: Some(identity),
            ..trust
        })
        .await
        .is_ok()
    );
}

/// On the node itself no client needs the certificate that others must show.
#[tokio::test]
async fn the_local_daemon_is_reached_through_its_unix_socket() {
    let dir = tempfile::tempdir().unwrap();
    let mut tls = certificate(dir.path());
    tls.verify_client = VerifyClient::Required;
    let options = ApiOptions {
        data_dir: Some(dir.path().to_owned()),
        ..options(Some(tls))
    };
    let server = open(options, true).await;
    let own = |name: &str, address: String| OwnDaemon {
        name: name.to_owned(),
        data_dir: dir.path().to_owned(),
        addresses: vec![address],
    };
    let ask = async |own| {
        let trust = Trust {
            own: Some(own),
            ..Trust::default()
        };
        client(vec![url("https", &server)], trust).get("/patroni").await
    };
    let address = server.addresses()[0].to_string();
    assert!(ask(own("node1", address.clone())).await.is_ok());
    // The file of another node, and the address of another one.
    assert!(ask(own("node2", address)).await.is_err());
    assert!(ask(own("node1", "127.0.0.1:1".to_owned())).await.is_err());
}

/// A certificate as `openssl req -x509` makes it, used by both sides and as the authority.
#[tokio::test]
async fn one_self_signed_certificate_can_serve_as_server_client_and_ca() {
    let dir = tempfile::tempdir().unwrap();
    let [certfile, keyfile] = ["one.crt", "one.key"].map(|name| dir.path().join(name));
    let key = rcgen::KeyPair::generate().unwrap();
    let mut params = rcgen::CertificateParams::new(vec!["127.0.0.1".to_owned()]).unwrap();
    params.is_ca = rcgen::IsCa::Ca(rcgen::BasicConstraints::Unconstrained);
    std::fs::write(&certfile, params.self_signed(&key).unwrap().pem()).unwrap();
    std::fs::write(&keyfile, key.serialize_pem()).unwrap();
    let tls = TlsOptions {
        certfile: certfile.clone(),
        keyfile: Some(keyfile.clone()),
        keyfile_password: None,
        cafile: Some(certfile.clone()),
        crlfile: None,
        verify_client: VerifyClient::Required,
        ciphers: None,
    };
    let server = server(Some(tls), true).await;
    let trust = Trust {
        cacert: Some(certfile.clone()),
        identity: Some(ClientIdentity {
            certificate: certfile,
            key: keyfile,
            password: None,
        }),
        ..Trust::default()
    };
    let answer = client(vec![url("https", &server)], trust).get("/patroni").await;
    assert!(answer.is_ok(), "{answer:?}");
}

#[tokio::test]
async fn errors_name_the_unusable_tls_file() {
    let dir = tempfile::tempdir().unwrap();
    let mut tls = certificate(dir.path());
    std::fs::write(dir.path().join("key.pem"), "no key").unwrap();
    let (_, facts_rx) = watch::channel(None);
    let error = serve(
        options(Some(tls)),
        facts_rx.clone(),
        Operator::default(),
        std::future::pending(),
    )
    .await
    .unwrap_err()
    .to_string();
    assert!(
        error.starts_with("restapi.keyfile: ") && error.contains("key.pem"),
        "{error}"
    );
    tls = certificate(dir.path());
    tls.verify_client = VerifyClient::Required;
    tls.cafile = None;
    let error = serve(
        options(Some(tls)),
        facts_rx,
        Operator::default(),
        std::future::pending(),
    )
    .await
    .unwrap_err()
    .to_string();
    assert!(error.contains("restapi.cafile"), "{error}");
}
