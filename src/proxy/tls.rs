//! TLS on both sides of the proxy: the certificate shown to clients, and encryption towards servers.
//!
//! Clients see the certificate of this node's PostgreSQL, or the proxy's own. Channel binding of type `tls-server-end-point` (RFC
//! 5929) ties a log-in to this certificate through [`ClientTls::binding`].

use super::error::ProxyError;
use super::messages::{Certificate, ProxyOptions};
use super::state::ProxyState;
use super::stream::{Rewind, Stream};
use matriarch_base::tls::client::{Verification, client_config};
use matriarch_base::tls::keys::{check_version, private_key};
use matriarch_core::config::Secret;
use matriarch_watch::Latest;
use rustls::ServerConfig;
use rustls::server::NoServerSessionStorage;
use rustls_pki_types::pem::PemObject;
use rustls_pki_types::{CertificateDer, ServerName};
use sha2::{Digest, Sha224, Sha256, Sha384, Sha512};
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;
use std::sync::Arc;
use tokio::net::TcpStream;
use tokio_rustls::{TlsAcceptor, TlsConnector, TlsStream};
use x509_parser::prelude::{FromDer, X509Certificate};

/// The ALPN protocol name, which clients must send if they start TLS without an SSLRequest.
const ALPN: &[u8] = b"postgresql";

/// The TLS configuration towards clients.
#[derive(Clone)]
pub(crate) struct ClientTls {
    acceptor: TlsAcceptor,
    /// The certificate's hash for channel binding, where PostgreSQL has one.
    pub(crate) binding: Option<Vec<u8>>,
}

/// The TLS configuration towards servers.
#[derive(Clone, Default)]
pub(crate) struct ServerTls {
    /// Whether to encrypt always or never; `None` encrypts if the client's connection is encrypted.
    pub(crate) always: Option<bool>,
    /// Whether servers prove their identity by their certificate, on encrypted connections.
    pub(crate) is_proven: bool,
    /// `None` if TLS is disabled or its configuration could not be loaded.
    connector: Option<TlsConnector>,
}

/// The current TLS configuration.
#[derive(Clone, Default)]
pub(crate) struct Tls {
    pub(crate) clients: Option<ClientTls>,
    pub(crate) servers: ServerTls,
}

impl ClientTls {
    fn load(certificate: &Certificate) -> Result<Self, ProxyError> {
        let Certificate {
            certfile,
            keyfile,
            password,
            owner,
        } = certificate;
        let _as_owner = owner.map(|uid| matriarch_base::sys::FileUser::new(uid, None).hold());
        let chain = CertificateDer::pem_file_iter(certfile)
            .and_then(Iterator::collect::<Result<Vec<_>, _>>)
            .map_err(ProxyError::file(certfile))?;
        chain
            .first()
            .map_or(Ok(()), check_version)
            .map_err(ProxyError::file(certfile))?;
        let binding = chain.first().and_then(binding);
        let password = password.clone().map(Secret::new);
        let key = private_key(keyfile, password.as_ref()).map_err(ProxyError::file(keyfile))?;
        let provider = Arc::new(matriarch_base::tls::provider());
        let mut config = ServerConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()
            .and_then(|builder| builder.with_no_client_auth().with_single_cert(chain, key))
            .map_err(ProxyError::file(certfile))?;
        config.alpn_protocols = vec![ALPN.to_vec()];
        // As in PostgreSQL: clients never resume a TLS session.
        config.session_storage = Arc::new(NoServerSessionStorage {});
        config.send_tls13_tickets = 0;
        Ok(Self {
            acceptor: TlsAcceptor::from(Arc::new(config)),
            binding,
        })
    }

    /// Runs the TLS handshake with a client; `early` holds the bytes already read. With `direct` (no SSLRequest), the client has
    /// to send the ALPN name.
    pub(crate) async fn accept(&self, stream: TcpStream, early: Vec<u8>, direct: bool) -> io::Result<Stream> {
        let stream = self.acceptor.accept(Rewind::new(early, stream)).await?;
        if direct && stream.get_ref().1.alpn_protocol() != Some(ALPN) {
            return Err(io::ErrorKind::InvalidData.into());
        }
        Ok(TlsStream::from(stream).into())
    }
}

/// Why the proxy could not load this certificate, if so.
pub fn check_certificate(certificate: &Certificate) -> Option<ProxyError> {
    ClientTls::load(certificate).err()
}

/// The `tls-server-end-point` hash: by the hash function of the certificate's signature, but SHA-256 in place of MD5 and SHA-1.
/// As in PostgreSQL, certificates with other signatures have no channel binding.
fn binding(certificate: &CertificateDer<'_>) -> Option<Vec<u8>> {
    let (_, parsed) = X509Certificate::from_der(certificate).ok()?;
    let algorithm = parsed.signature_algorithm.algorithm.to_id_string();
    Some(match algorithm.as_str() {
        // MD5, SHA-1 and SHA-256, with RSA and with ECDSA.
        "1.2.840.113549.1.1.4"
        | "1.2.840.113549.1.1.5"
        | "1.2.840.113549.1.1.11"
        | "1.2.840.10045.4.1"
        | "1.2.840.10045.4.3.2" => Sha256::digest(certificate).to_vec(),
        "1.2.840.113549.1.1.14" | "1.2.840.10045.4.3.1" => Sha224::digest(certificate).to_vec(),
        "1.2.840.113549.1.1.12" | "1.2.840.10045.4.3.3" => Sha384::digest(certificate).to_vec(),
        "1.2.840.113549.1.1.13" | "1.2.840.10045.4.3.4" => Sha512::digest(certificate).to_vec(),
        _ => return None,
    })
}

impl ServerTls {
    /// Whether the proxy may send a password or an md5 hash on this connection: its server has proven its identity.
    pub(crate) fn trusts(&self, stream: &Stream) -> bool {
        (stream.is_encrypted() && self.is_proven) || stream.is_local()
    }

    fn load(options: &ProxyOptions) -> Result<Self, ProxyError> {
        let verification = match (options.sslmode.as_deref(), &options.sslrootcert) {
            (Some("disable"), _) => return Ok(Self::unloaded(options)),
            (None | Some("require"), None) => Verification::Anybody,
            (None, Some(_)) if options.ignores_server_name => Verification::Signed,
            // As in libpq, `require` verifies the certificate if a CA is given.
            (Some("require" | "verify-ca"), _) => Verification::Signed,
            _ => Verification::Named,
        };
        let mut config = client_config(verification, options.sslrootcert.as_deref(), None)
            .map_err(|why| ProxyError::ServerCa(why.to_string()))?;
        config.alpn_protocols = vec![ALPN.to_vec()];
        config.resumption = rustls::client::Resumption::disabled();
        Ok(Self {
            is_proven: verification != Verification::Anybody,
            connector: Some(TlsConnector::from(Arc::new(config))),
            ..Self::unloaded(options)
        })
    }

    /// A configuration that accepts any certificate. The node file names no CA for those of the other proxies.
    pub(crate) fn unverified() -> Self {
        Self::load(&ProxyOptions::default()).unwrap_or_default()
    }

    /// A configuration with which every connection fails that must be encrypted.
    fn unloaded(options: &ProxyOptions) -> Self {
        Self {
            always: options.sslmode.as_ref().map(|mode| mode != "disable"),
            is_proven: false,
            connector: None,
        }
    }

    /// Negotiates encryption with a server; `encrypted` indicates whether the client's connection is. Never falls back to plaintext.
    pub(crate) async fn secure(
        &self,
        mut stream: TcpStream,
        host: &str,
        encrypted: bool,
    ) -> io::Result<Stream> {
        use tokio::io::{AsyncReadExt, AsyncWriteExt};
        if !self.always.unwrap_or(encrypted) {
            return Ok(stream.into());
        }
        let Some(connector) = &self.connector else {
            return Err(io::Error::other("the server CA file (sslrootcert) is not loaded"));
        };
        stream.write_all(&super::first_packet::SSL_REQUEST).await?;
        let response = stream.read_u8().await?;
        if response != b'S' {
            // The postmaster sends an error before any negotiation if it cannot fork.
            let why = if response == b'E' {
                "the server could not start a process. Hint: check its log, its memory and its limit on processes"
            } else {
                "the server does not accept TLS. Hint: enable ssl on the server, or set proxy.sslmode to disable"
            };
            return Err(io::Error::other(why));
        }
        let name = ServerName::try_from(host.to_owned()).map_err(io::Error::other)?;
        let stream = connector.connect(name, Rewind::new(Vec::new(), stream)).await?;
        Ok(TlsStream::from(stream).into())
    }
}

/// The change time and size of each file. Unlike the modification time, it shows that a file was given to its reader.
type Stamps = Vec<(PathBuf, Option<(i64, i64, u64)>)>;

/// Loads the configured files, and reloads them when they change.
#[derive(Default)]
pub(crate) struct TlsFiles {
    loaded: Option<(Arc<ProxyOptions>, Stamps)>,
}

impl TlsFiles {
    /// Reloads changed files and returns a message for the operator, if there is one. If a file cannot be used, the old
    /// configuration stays.
    pub(crate) fn reload(&mut self, proxy: &ProxyState) -> Option<String> {
        let options = proxy.options.latest();
        let stamps = stamps(&options);
        if matches!(&self.loaded, Some((known, then)) if *then == stamps && is_same(known, &options)) {
            return None;
        }
        let mut tls = Tls::clone(&proxy.tls.latest());
        let mut notes = Vec::new();
        match ServerTls::load(&options) {
            Ok(reach) => tls.servers = reach,
            Err(why) => {
                // The old configuration may be weaker than the one that is wanted now.
                if !matches!(&self.loaded, Some((known, _)) if has_same_server_tls(known, &options)) {
                    tls.servers = ServerTls::unloaded(&options);
                }
                notes.push(why.to_string());
            }
        }
        match options.certificate.as_ref().map(ClientTls::load) {
            None => tls.clients = None,
            Some(Ok(clients)) => tls.clients = Some(clients),
            Some(Err(why)) => {
                let then = match tls.clients {
                    Some(_) => "the previous certificate remains in use",
                    None => "it accepts no connections",
                };
                notes.push(format!("the proxy could not load its certificate: {why}; {then}"));
            }
        }
        proxy.tls.send_replace(Arc::new(tls));
        self.loaded = Some((options, stamps));
        (!notes.is_empty()).then(|| notes.join("; "))
    }
}

fn is_same(known: &ProxyOptions, options: &ProxyOptions) -> bool {
    known.certificate == options.certificate && has_same_server_tls(known, options)
}

fn has_same_server_tls(known: &ProxyOptions, options: &ProxyOptions) -> bool {
    known.sslmode == options.sslmode
        && known.sslrootcert == options.sslrootcert
        && known.ignores_server_name == options.ignores_server_name
}

fn stamps(options: &ProxyOptions) -> Stamps {
    let certificate = options.certificate.iter();
    let files = certificate.flat_map(|known| [&known.certfile, &known.keyfile]);
    let stamp = |file: &PathBuf| {
        let data = std::fs::metadata(file).ok();
        let stamp = data.map(|data| (data.ctime(), data.ctime_nsec(), data.len()));
        (file.clone(), stamp)
    };
    files.chain(&options.sslrootcert).map(stamp).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use rcgen::{CertificateParams, KeyPair, PKCS_ECDSA_P256_SHA256, PKCS_ECDSA_P384_SHA384, PKCS_ED25519};

    #[test]
    fn channel_binding_uses_the_certificates_signature_hash() {
        let hash = |algorithm| {
            let key = KeyPair::generate_for(algorithm).unwrap();
            let params = CertificateParams::new(vec!["db".to_owned()]).unwrap();
            binding(params.self_signed(&key).unwrap().der()).map(|hash| hash.len())
        };
        assert_eq!(hash(&PKCS_ECDSA_P256_SHA256), Some(32));
        assert_eq!(hash(&PKCS_ECDSA_P384_SHA384), Some(48));
        assert_eq!(hash(&PKCS_ED25519), None);
    }
}
