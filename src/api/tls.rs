//! TLS of the REST API: certificate, key, cipher suites, and client certificates.

use matriarch_base::tls::keys::{check_version, private_key};
use matriarch_base::tls::pinned::Pinned;
pub use matriarch_core::config::{TlsOptions, VerifyClient};
use rustls::crypto::CryptoProvider;
use rustls::server::danger::ClientCertVerifier;
use rustls::server::{VerifierBuilderError, WebPkiClientVerifier};
use rustls::{RootCertStore, ServerConfig, SupportedCipherSuite, SupportedProtocolVersion};
use rustls_pki_types::pem::PemObject;
use rustls_pki_types::{CertificateDer, CertificateRevocationListDer};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use tokio_rustls::TlsAcceptor;
use x509_parser::prelude::{CertificateRevocationList, FromDer, X509Certificate};

/// The content of `restapi.crlfile`, for messages.
const REVOKED: &str = "certificate revocation list";
/// Why a list that OpenSSL has made may be refused.
const CRL_VERSION: &str =
    "the CRL must be version 2. Hint: set crlnumber in the OpenSSL configuration and generate it again";

/// Why TLS cannot be set up.
#[derive(Debug, thiserror::Error)]
pub enum TlsError {
    /// A file cannot be read or has the wrong content.
    #[error("restapi.{key}: could not load a PEM {what} from {path}: {reason}", path = path.display())]
    File {
        /// The configuration key.
        key: &'static str,
        /// Its value.
        path: PathBuf,
        /// The expected content.
        what: &'static str,
        /// What is wrong.
        reason: String,
    },
    /// Client certificates are requested, but no CA is configured.
    #[error("restapi.verify_client requires restapi.cafile, the CA that signs client certificates")]
    NoCa,
    /// Certificate and key do not match.
    #[error("restapi.certfile and restapi.keyfile are not a valid certificate and key pair: {0}")]
    Pair(rustls::Error),
    /// The remaining cipher suites cannot be used.
    #[error("restapi.ciphers: {0}")]
    Ciphers(rustls::Error),
}

/// The TLS acceptor, and the serial number of its certificate.
#[derive(Clone)]
pub(super) struct Tls {
    pub(super) acceptor: TlsAcceptor,
    pub(super) serial: String,
}

/// Reads the files, so that errors are found before the first connection.
pub(super) fn tls(options: &TlsOptions) -> Result<Tls, TlsError> {
    let provider = Arc::new(provider(options.ciphers.as_deref()));
    let chain = certificates("certfile", &options.certfile)?;
    chain
        .first()
        .map_or(Ok(()), check_version)
        .map_err(|reason| file_error("certfile", &options.certfile, "certificate", &reason.0))?;
    let (key_name, key_path) = match &options.keyfile {
        Some(path) => ("keyfile", path),
        None => ("certfile", &options.certfile),
    };
    let key = private_key(key_path, options.keyfile_password.as_ref())
        .map_err(|reason| file_error(key_name, key_path, "private key", &reason.0))?;
    let builder = ServerConfig::builder_with_provider(provider.clone())
        .with_protocol_versions(&versions(&provider))
        .map_err(TlsError::Ciphers)?;
    let builder = match options.verify_client {
        VerifyClient::None => builder.with_no_client_auth(),
        _ => builder.with_client_cert_verifier(client_verifier(options, provider)?),
    };
    let serial = chain.first().map(serial).unwrap_or_default();
    let mut config = builder.with_single_cert(chain, key).map_err(TlsError::Pair)?;
    // A configured list is in order of preference.
    config.ignore_client_order = options.ciphers.is_some();
    config.alpn_protocols = vec![b"http/1.1".to_vec()];
    Ok(Tls {
        acceptor: TlsAcceptor::from(Arc::new(config)),
        serial,
    })
}

/// Whether the API could start with these files.
pub(crate) fn check(options: &TlsOptions) -> Result<(), TlsError> {
    tls(options).map(|_| ())
}

/// Checks the certificates of clients.
fn client_verifier(
    options: &TlsOptions,
    provider: Arc<CryptoProvider>,
) -> Result<Arc<dyn ClientCertVerifier>, TlsError> {
    let cafile = options.cafile.as_ref().ok_or(TlsError::NoCa)?;
    let mut roots = RootCertStore::empty();
    let authorities = certificates("cafile", cafile)?;
    roots.add_parsable_certificates(authorities.clone());
    let revoked: Vec<CertificateRevocationListDer<'static>> = match &options.crlfile {
        Some(crlfile) => read_pem("crlfile", crlfile, REVOKED)?,
        None => Vec::new(),
    };
    // A list covers only the certificates of the authority that signed it.
    let verifier = WebPkiClientVerifier::builder_with_provider(Arc::new(roots), provider.clone())
        .with_crls(revoked.clone())
        .allow_unknown_revocation_status()
        .only_check_end_entity_revocation();
    let verifier = match options.verify_client {
        VerifyClient::Optional => verifier.allow_unauthenticated(),
        _ => verifier,
    };
    let verifier = verifier
        .build()
        .map_err(|error| match (&error, &options.crlfile) {
            (VerifierBuilderError::InvalidCrl(_), Some(crlfile)) => {
                let reason = format!("{error}; {CRL_VERSION}");
                file_error("crlfile", crlfile, REVOKED, &reason)
            }
            _ => file_error("cafile", cafile, "certificate", &error.to_string()),
        })?;
    let pins = authorities.into_iter().filter(|one| !is_revoked(one, &revoked));
    Ok(Arc::new(Pinned::new(pins.collect(), provider, verifier)))
}

/// The crypto provider with only the `wanted` cipher suites, in that order.
fn provider(wanted: Option<&[u16]>) -> CryptoProvider {
    let mut provider = matriarch_base::tls::provider();
    if let Some(wanted) = wanted {
        let rank = |suite: &SupportedCipherSuite| {
            let number = u16::from(suite.suite());
            wanted.iter().position(|wanted| *wanted == number)
        };
        provider.cipher_suites.retain(|suite| rank(suite).is_some());
        provider.cipher_suites.sort_by_key(rank);
    }
    provider
}

/// The protocol versions for which a cipher suite is left.
fn versions(provider: &CryptoProvider) -> Vec<&'static SupportedProtocolVersion> {
    let has_suite = |version: &&&SupportedProtocolVersion| {
        let mut suites = provider.cipher_suites.iter();
        suites.any(|suite| suite.version() == **version)
    };
    rustls::ALL_VERSIONS.iter().filter(has_suite).copied().collect()
}

/// Whether one of the lists, by the certificate's issuer, names it.
fn is_revoked(certificate: &CertificateDer<'_>, lists: &[CertificateRevocationListDer<'_>]) -> bool {
    let Ok((_, certificate)) = X509Certificate::from_der(certificate) else {
        return false;
    };
    lists.iter().any(|list| {
        CertificateRevocationList::from_der(list).is_ok_and(|(_, list)| {
            let mut serials = list.iter_revoked_certificates().map(|one| one.serial());
            list.issuer() == certificate.issuer() && serials.any(|serial| *serial == certificate.serial)
        })
    })
}

/// The subject of a certificate.
pub(super) fn subject(certificate: &CertificateDer<'_>) -> String {
    X509Certificate::from_der(certificate)
        .map(|(_, parsed)| parsed.subject().to_string())
        .unwrap_or_default()
}

pub(super) fn serial(certificate: &CertificateDer<'_>) -> String {
    X509Certificate::from_der(certificate)
        .map(|(_, parsed)| parsed.raw_serial_as_string())
        .unwrap_or_default()
}

fn certificates(key: &'static str, path: &Path) -> Result<Vec<CertificateDer<'static>>, TlsError> {
    read_pem(key, path, "certificate")
}

/// Reads all items of a kind from a file, which must hold one at least.
fn read_pem<T: PemObject>(key: &'static str, path: &Path, what: &'static str) -> Result<Vec<T>, TlsError> {
    let found: Result<Vec<_>, _> = T::pem_file_iter(path).and_then(Iterator::collect);
    match found {
        Ok(list) if list.is_empty() => Err(file_error(key, path, what, "the file contains none")),
        Ok(list) => Ok(list),
        Err(e) => Err(file_error(key, path, what, &e.to_string())),
    }
}

fn file_error(key: &'static str, path: &Path, what: &'static str, reason: &str) -> TlsError {
    TlsError::File {
        key,
        path: path.to_owned(),
        what,
        reason: reason.to_owned(),
    }
}
