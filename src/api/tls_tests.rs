//! Tests the API over TLS: clients with and without a certificate, and certificates replaced at run time.

use super::fixtures::facts;
use super::{Access, ApiHandle, ApiOptions, Identity, Operator, TlsOptions, VerifyClient, serve};
use rcgen::{BasicConstraints, CertificateParams, IsCa, Issuer, KeyPair};
use rustls::crypto::CryptoProvider;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use rustls::{ClientConfig, RootCertStore};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::sync::watch;
use tokio::time::timeout;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;

const DEADLINE: Duration = Duration::from_secs(20);

/// A certificate authority and its files.
struct Authority {
    dir: tempfile::TempDir,
    issuer: Issuer<'static, KeyPair>,
}

impl Authority {
    fn new() -> Self {
        let key = KeyPair::generate().unwrap();
        let mut params = CertificateParams::new(Vec::new()).unwrap();
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        let dir = tempfile::tempdir().unwrap();
        std::fs::write(dir.path().join("ca.pem"), params.self_signed(&key).unwrap().pem()).unwrap();
        Self {
            dir,
            issuer: Issuer::new(params, key),
        }
    }

    fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    /// Writes certificate and key into one file, which `certfile` allows.
    fn certify(&self, name: &str, serial: u64) {
        let key = KeyPair::generate().unwrap();
        let mut params = CertificateParams::new(vec!["localhost".to_owned()]).unwrap();
        params.serial_number = Some(serial.into());
        let certificate = params.signed_by(&key, &self.issuer).unwrap();
        std::fs::write(self.path(name), certificate.pem() + &key.serialize_pem()).unwrap();
    }

    /// Writes a list that revokes the certificate with this serial number.
    fn revoke(&self, serial: u64) -> PathBuf {
        let date = |year| rcgen::date_time_ymd(year, 1, 1);
        let revoked = rcgen::RevokedCertParams {
            serial_number: serial.into(),
            revocation_time: date(2020),
            reason_code: None,
            invalidity_date: None,
        };
        let list = rcgen::CertificateRevocationListParams {
            this_update: date(2020),
            next_update: date(2099),
            crl_number: 1.into(),
            issuing_distribution_point: None,
            revoked_certs: vec![revoked],
            key_identifier_method: rcgen::KeyIdMethod::Sha256,
        };
        let path = self.path("ca.crl");
        std::fs::write(&path, list.signed_by(&self.issuer).unwrap().pem().unwrap()).unwrap();
        path
    }

    fn options(&self, verify_client: VerifyClient) -> ApiOptions {
        ApiOptions {
            identity: Identity {
                scope: "demo".into(),
                name: "node0".into(),
            },
            listen: "127.0.0.1:0".into(),
            data_dir: None,
            tls: Some(TlsOptions {
                certfile: self.path("server.pem"),
                keyfile: None,
                keyfile_password: None,
                cafile: Some(self.path("ca.pem")),
                crlfile: None,
                verify_client,
                ciphers: None,
            }),
            access: match verify_client {
                VerifyClient::None => Access::default(),
                _ => Access::requiring_certificate(),
            },
            extra_headers: Vec::new(),
            server_tokens: None,
        }
    }

    async fn open(&self, verify_client: VerifyClient) -> ApiHandle {
        self.open_as(self.options(verify_client)).await
    }

    async fn open_as(&self, options: ApiOptions) -> ApiHandle {
        let (_, facts_rx) = watch::channel(Some(Arc::new(facts(0))));
        serve(options, facts_rx, Operator::default(), std::future::pending())
            .await
            .unwrap()
    }

    async fn connect(
        &self,
        server: &ApiHandle,
        identity: Option<&Path>,
    ) -> std::io::Result<TlsStream<TcpStream>> {
        self.connect_with(server, identity, matriarch_base::tls::provider())
            .await
    }

    async fn connect_with(
        &self,
        server: &ApiHandle,
        identity: Option<&Path>,
        provider: CryptoProvider,
    ) -> std::io::Result<TlsStream<TcpStream>> {
        let mut roots = RootCertStore::empty();
        roots
            .add(CertificateDer::from_pem_file(self.path("ca.pem")).unwrap())
            .unwrap();
        let builder = ClientConfig::builder_with_provider(Arc::new(provider))
            .with_safe_default_protocol_versions()
            .unwrap()
            .with_root_certificates(roots);
        let config = match identity {
            None => builder.with_no_client_auth(),
            Some(path) => builder
                .with_client_auth_cert(
                    vec![CertificateDer::from_pem_file(path).unwrap()],
                    PrivateKeyDer::from_pem_file(path).unwrap(),
                )
                .unwrap(),
        };
        let tcp = TcpStream::connect(server.addresses()[0]).await.unwrap();
        let name = ServerName::try_from("localhost").unwrap();
        TlsConnector::from(Arc::new(config)).connect(name, tcp).await
    }

    /// The answer; empty if the handshake is refused.
    async fn exchange(&self, server: &ApiHandle, identity: Option<&Path>, head: &str) -> String {
        let talk = async {
            let Ok(mut stream) = self.connect(server, identity).await else {
                return String::new();
            };
            let text = format!("{head} HTTP/1.1\r\nHost: x\r\nContent-Length: 0\r\n\r\n");
            let _ = stream.write_all(text.as_bytes()).await;
            let mut answer = Vec::new();
            let _ = stream.read_to_end(&mut answer).await;
            String::from_utf8_lossy(&answer).into_owned()
        };
        timeout(DEADLINE, talk).await.unwrap()
    }
}

fn serial_of(stream: &TlsStream<TcpStream>) -> String {
    super::tls::serial(&stream.get_ref().1.peer_certificates().unwrap()[0])
}

#[tokio::test]
async fn verify_client_determines_which_requests_need_a_certificate() {
    let ours = Authority::new();
    let strangers = Authority::new();
    ours.certify("server.pem", 1);
    ours.certify("client.pem", 2);
    strangers.certify("client.pem", 3);
    let known = ours.path("client.pem");
    let unknown = strangers.path("client.pem");

    let server = ours.open(VerifyClient::Optional).await;
    let exchange = |who, head| ours.exchange(&server, who, head);
    assert!(exchange(None, "GET /patroni").await.starts_with("HTTP/1.1 200 "));
    let refused = exchange(None, "POST /reload").await;
    assert!(
        refused.starts_with("HTTP/1.1 403 ") && refused.ends_with("client certificate required"),
        "{refused}"
    );
    let welcome = exchange(Some(&known), "POST /reload").await;
    assert!(
        welcome.starts_with("HTTP/1.1 ") && !welcome.contains(" 403 "),
        "{welcome}"
    );
    assert_eq!(exchange(Some(&unknown), "GET /patroni").await, "");

    let server = ours.open(VerifyClient::Required).await;
    let exchange = |who, head| ours.exchange(&server, who, head);
    assert_eq!(exchange(None, "GET /patroni").await, "");
    assert_eq!(exchange(Some(&unknown), "GET /patroni").await, "");
    assert!(
        exchange(Some(&known), "GET /patroni")
            .await
            .starts_with("HTTP/1.1 200 ")
    );
}

#[tokio::test]
async fn a_revoked_certificate_is_refused() {
    let ours = Authority::new();
    ours.certify("server.pem", 1);
    ours.certify("stolen.pem", 2);
    ours.certify("client.pem", 3);
    let server = ours.open(VerifyClient::Required).await;
    let is_served = async |name: &str| {
        let answer = ours
            .exchange(&server, Some(&ours.path(name)), "GET /patroni")
            .await;
        answer.starts_with("HTTP/1.1 200 ")
    };
    assert!(is_served("stolen.pem").await);
    let with_list = |crlfile| {
        let mut options = ours.options(VerifyClient::Required);
        if let Some(tls) = &mut options.tls {
            tls.crlfile = Some(crlfile);
        }
        options
    };
    server.control().reload(with_list(ours.revoke(2))).await.unwrap();
    assert!(!is_served("stolen.pem").await);
    assert!(is_served("client.pem").await);
    let wrong = server.control().reload(with_list(ours.path("ca.pem"))).await;
    let wrong = wrong.unwrap_err().to_string();
    assert!(wrong.starts_with("restapi.crlfile: "), "{wrong}");
}

#[tokio::test]
async fn certificate_reload_keeps_open_connections_and_rejects_an_invalid_file() {
    let ours = Authority::new();
    ours.certify("server.pem", 0x11);
    let server = ours.open(VerifyClient::None).await;
    let control = server.control();
    let mut open = ours.connect(&server, None).await.unwrap();
    assert_eq!(serial_of(&open), "11");

    ours.certify("server.pem", 0x22);
    control.reload(ours.options(VerifyClient::None)).await.unwrap();
    assert_eq!(serial_of(&ours.connect(&server, None).await.unwrap()), "22");

    std::fs::write(ours.path("server.pem"), "not a certificate").unwrap();
    let error = control
        .reload(ours.options(VerifyClient::None))
        .await
        .unwrap_err()
        .to_string();
    assert!(
        error.starts_with("restapi.certfile: ") && !error.contains('\n'),
        "{error}"
    );
    assert_eq!(serial_of(&ours.connect(&server, None).await.unwrap()), "22");

    open.write_all(b"GET /patroni HTTP/1.1\r\nHost: x\r\n\r\n")
        .await
        .unwrap();
    let mut answer = Vec::new();
    let _ = timeout(DEADLINE, open.read_to_end(&mut answer)).await.unwrap();
    assert!(answer.starts_with(b"HTTP/1.1 200 "));
}

/// A crypto provider with a single cipher suite.
fn only(suite: u16) -> CryptoProvider {
    let mut provider = matriarch_base::tls::provider();
    provider
        .cipher_suites
        .retain(|known| u16::from(known.suite()) == suite);
    assert_eq!(provider.cipher_suites.len(), 1);
    provider
}

#[tokio::test]
async fn only_configured_cipher_suites_are_negotiated_in_the_configured_order() {
    let aes_256 = 0xc02c;
    let aes_128 = 0xc02b;
    let new_aes_256 = 0x1302;
    let new_aes_128 = 0x1301;
    let ours = Authority::new();
    ours.certify("server.pem", 1);
    let options = |ciphers: &[u16]| {
        let mut options = ours.options(VerifyClient::None);
        if let Some(tls) = &mut options.tls {
            tls.ciphers = Some(ciphers.to_vec());
        }
        options
    };
    let server = ours.open_as(options(&[new_aes_128, aes_256])).await;
    let suite = async |provider| {
        let stream = timeout(DEADLINE, ours.connect_with(&server, None, provider))
            .await
            .unwrap();
        let suite = stream.ok()?.get_ref().1.negotiated_cipher_suite()?.suite();
        Some(u16::from(suite))
    };
    for (offered, spoken) in [
        (aes_256, true),
        (aes_128, false),
        (new_aes_128, true),
        (new_aes_256, false),
    ] {
        assert_eq!(
            suite(only(offered)).await,
            spoken.then_some(offered),
            "{offered:x}"
        );
    }

    // The client prefers the opposite order.
    let all = matriarch_base::tls::provider;
    server
        .control()
        .reload(options(&[new_aes_128, new_aes_256]))
        .await
        .unwrap();
    assert_eq!(suite(all()).await, Some(new_aes_128));
    assert_eq!(suite(only(aes_256)).await, None, "TLS 1.2 is not spoken any more");

    server.control().reload(options(&[aes_128])).await.unwrap();
    assert_eq!(
        suite(all()).await,
        Some(aes_128),
        "TLS 1.3 is not spoken any more"
    );
}
