//! The TLS client configuration: how servers are verified, and the client certificate.

use crate::tls::keys::{check_version, private_key};
use crate::tls::names::is_issued_to;
use crate::tls::pinned::Pinned;
use crate::tls::signatures::signatures_by_provider;
use matriarch_core::config::{Invalid, Secret};
use rustls::client::WebPkiServerVerifier;
use rustls::client::danger::{ServerCertVerified, ServerCertVerifier};
use rustls::crypto::CryptoProvider;
use rustls::{CertificateError, ClientConfig, Error, RootCertStore};
use rustls_pki_types::pem::PemObject;
use rustls_pki_types::{CertificateDer, ServerName, UnixTime};
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// A client certificate with its key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ClientIdentity {
    /// The certificate file (PEM).
    pub certificate: PathBuf,
    /// The key file (PEM).
    pub key: PathBuf,
    /// The key's password.
    pub password: Option<Secret>,
}

/// How a server's certificate is verified.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verification {
    /// Any certificate is accepted.
    Anybody,
    /// The certificate must be signed by a trusted authority; its names are ignored.
    Signed,
    /// The certificate must be signed by a trusted authority and match the server's name.
    Named,
}

/// Builds a client configuration that trusts the certificates in `authorities` and presents `identity` to servers that
/// request a certificate.
pub fn client_config(
    verification: Verification,
    authorities: Option<&Path>,
    identity: Option<&ClientIdentity>,
) -> Result<ClientConfig, Invalid> {
    let provider = Arc::new(crate::tls::provider());
    let builder = ClientConfig::builder_with_provider(provider.clone())
        .with_safe_default_protocol_versions()
        .map_err(Invalid::new)?;
    let verifier = Arc::new(Verifier::new(verification, authorities, provider)?);
    let builder = builder.dangerous().with_custom_certificate_verifier(verifier);
    let Some(identity) = identity else {
        return Ok(builder.with_no_client_auth());
    };
    let key = private_key(&identity.key, identity.password.as_ref())
        .map_err(|why| Invalid(format!("{}: {why}", identity.key.display())))?;
    let chain = certificates(&identity.certificate)?;
    chain
        .first()
        .map_or(Ok(()), check_version)
        .map_err(|why| Invalid(format!("{}: {why}", identity.certificate.display())))?;
    builder.with_client_auth_cert(chain, key).map_err(Invalid::new)
}

/// Verifies the certificate file of a server as a client that trusts `authorities` would, except for its names.
///
/// # Errors
/// A file cannot be read, or that client would reject the certificate.
pub fn verify_server_file(certificate: &Path, authorities: &Path) -> Result<(), Invalid> {
    match verify(&certificates(certificate)?, authorities)? {
        Err(why) if is_unknown_issuer(&why) => Err(Invalid(format!(
            "no CA in {} has issued it",
            authorities.display()
        ))),
        verified => verified.map_err(Invalid::new),
    }
}

/// Whether it is certain that none of these CAs has issued the certificate. That is not known of one that has expired.
pub fn is_foreign(chain: &[CertificateDer<'_>], authorities: &Path) -> bool {
    matches!(verify(chain, authorities), Ok(Err(why)) if is_unknown_issuer(&why))
}

fn is_unknown_issuer(error: &Error) -> bool {
    matches!(
        error,
        Error::InvalidCertificate(CertificateError::UnknownIssuer | CertificateError::BadSignature)
    )
}

fn verify(chain: &[CertificateDer<'_>], authorities: &Path) -> Result<Result<(), Error>, Invalid> {
    let provider = Arc::new(crate::tls::provider());
    let verifier = Verifier::new(Verification::Signed, Some(authorities), provider)?;
    let (own, intermediates) = chain
        .split_first()
        .ok_or_else(|| Invalid::new("the file has no certificate"))?;
    let name = ServerName::from(std::net::Ipv4Addr::UNSPECIFIED);
    let verified = verifier.verify_server_cert(own, intermediates, &name, &[], UnixTime::now());
    Ok(verified.map(drop))
}

/// The certificates in a PEM file.
///
/// # Errors
/// The file cannot be read, or is invalid.
pub fn certificates(path: &Path) -> Result<Vec<CertificateDer<'static>>, Invalid> {
    CertificateDer::pem_file_iter(path)
        .and_then(Iterator::collect)
        .map_err(|error| Invalid(format!("{}: {error}", path.display())))
}

/// Verifies a server's certificate as far as the operator configured. The signatures of the handshake are always verified.
#[derive(Debug)]
struct Verifier {
    /// Verifies the chain, and then the name; `None` accepts any certificate.
    trusted: Option<Pinned<dyn ServerCertVerifier>>,
    /// Whether a certificate for another name is accepted.
    ignores_name: bool,
    provider: Arc<CryptoProvider>,
}

impl Verifier {
    fn new(
        verification: Verification,
        authorities: Option<&Path>,
        provider: Arc<CryptoProvider>,
    ) -> Result<Self, Invalid> {
        let trusted = if verification == Verification::Anybody {
            None
        } else {
            let pins = authorities.map(certificates).transpose()?.unwrap_or_default();
            let mut roots = RootCertStore::empty();
            roots.add_parsable_certificates(pins.clone());
            let verifier = WebPkiServerVerifier::builder_with_provider(Arc::new(roots), provider.clone());
            let verifier: Arc<dyn ServerCertVerifier> = verifier.build().map_err(Invalid::new)?;
            Some(Pinned::new(pins, provider.clone(), verifier))
        };
        Ok(Self {
            trusted,
            ignores_name: verification == Verification::Signed,
            provider,
        })
    }
}

impl ServerCertVerifier for Verifier {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        server_name: &ServerName<'_>,
        ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let Some(trusted) = &self.trusted else {
            return Ok(ServerCertVerified::assertion());
        };
        match trusted.verify_server_cert(end_entity, intermediates, server_name, ocsp_response, now) {
            Err(Error::InvalidCertificate(
                CertificateError::NotValidForName | CertificateError::NotValidForNameContext { .. },
            )) if self.ignores_name || is_issued_to(end_entity, server_name) => {
                Ok(ServerCertVerified::assertion())
            }
            verified => verified.map_err(|why| {
                check_version(end_entity)
                    .err()
                    .map_or(why, |old| Error::General(old.0))
            }),
        }
    }

    signatures_by_provider!();
}

#[cfg(test)]
mod tests {
    use super::*;
    use rcgen::{BasicConstraints, CertificateParams, IsCa, KeyPair};
    use rustls::version::{TLS12, TLS13};
    use rustls::{ServerConfig, SupportedProtocolVersion, sign};
    use rustls_pki_types::{PrivateKeyDer, PrivatePkcs8KeyDer};
    use tokio_rustls::{TlsAcceptor, TlsConnector};

    /// Connects to a server that presents this certificate and signs with that key.
    async fn greet(
        client: ClientConfig,
        shown: &CertificateDer<'static>,
        key: &KeyPair,
        version: &'static SupportedProtocolVersion,
    ) -> Result<(), String> {
        let provider = crate::tls::provider();
        let key = PrivateKeyDer::from(PrivatePkcs8KeyDer::from(key.serialize_der()));
        let key = provider.key_provider.load_private_key(key).unwrap();
        let pair = sign::SingleCertAndKey::from(sign::CertifiedKey::new(vec![shown.clone()], key));
        let server = ServerConfig::builder_with_provider(Arc::new(provider))
            .with_protocol_versions(&[version])
            .unwrap()
            .with_no_client_auth()
            .with_cert_resolver(Arc::new(pair));
        let (near, far) = tokio::io::duplex(1 << 16);
        let accepting = TlsAcceptor::from(Arc::new(server)).accept(far);
        let name = ServerName::try_from("db.example").unwrap();
        let greeting = TlsConnector::from(Arc::new(client)).connect(name, near);
        let (greeted, _) = tokio::join!(greeting, accepting);
        greeted.map(drop).map_err(|why| why.to_string())
    }

    #[tokio::test]
    async fn a_certificate_for_another_name_is_accepted_without_hostname_verification() {
        let key = KeyPair::generate().unwrap();
        let strange = KeyPair::generate().unwrap();
        let made = |key: &KeyPair| {
            let params = CertificateParams::new(vec!["other.example".to_owned()]).unwrap();
            params.self_signed(key).unwrap()
        };
        let other = made(&key);
        let unknown = made(&strange);
        let dir = tempfile::tempdir().unwrap();
        let authority = dir.path().join("authority.pem");
        std::fs::write(&authority, other.pem()).unwrap();
        let client = |verification| client_config(verification, Some(&authority), None).unwrap();
        greet(client(Verification::Signed), other.der(), &key, &TLS13)
            .await
            .unwrap();
        greet(client(Verification::Named), other.der(), &key, &TLS13)
            .await
            .unwrap_err();
        greet(client(Verification::Signed), unknown.der(), &strange, &TLS13)
            .await
            .unwrap_err();
    }

    /// A certificate is public; only its key proves the identity.
    #[tokio::test]
    async fn a_certificate_without_its_private_key_is_refused_even_without_verification() {
        let its = KeyPair::generate().unwrap();
        let stolen = KeyPair::generate().unwrap();
        let mut params = CertificateParams::new(vec!["db.example".to_owned()]).unwrap();
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        let made = params.self_signed(&its).unwrap();
        let dir = tempfile::tempdir().unwrap();
        let authority = dir.path().join("authority.pem");
        std::fs::write(&authority, made.pem()).unwrap();
        for version in [&TLS12, &TLS13] {
            for verification in [Verification::Anybody, Verification::Signed, Verification::Named] {
                let client = || client_config(verification, Some(&authority), None).unwrap();
                greet(client(), made.der(), &its, version).await.unwrap();
                let why = greet(client(), made.der(), &stolen, version).await.unwrap_err();
                assert!(
                    why.contains("BadSignature"),
                    "{version:?} {verification:?}: {why}"
                );
            }
        }
    }
}
