//! TLS 1.3 between members. With configured certificates it is mutual, and a certificate's name must be the member's
//! name. Otherwise a self-signed certificate encrypts the connection and authenticates neither side.

use std::net::IpAddr;
use std::path::Path;
use std::sync::Arc;

use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, CertificateRevocationListDer, PrivateKeyDer, ServerName};
use rustls::server::{VerifierBuilderError, WebPkiClientVerifier};
use rustls::{ClientConfig, RootCertStore, ServerConfig};
use tokio_rustls::{TlsAcceptor, TlsConnector};
use x509_parser::extensions::GeneralName;
use x509_parser::prelude::{FromDer, X509Certificate};

use crate::errors::StartError;
use crate::settings::{Settings, TlsFiles};

/// The cryptography of connections between members.
#[expect(deprecated, reason = "as in `matriarch_base::tls`")]
fn provider() -> rustls::crypto::CryptoProvider {
    rustls::crypto::ring::default_provider()
}

/// The TLS configuration for accepting and opening connections.
pub(crate) struct Tls {
    pub(crate) acceptor: TlsAcceptor,
    pub(crate) connector: TlsConnector,
    /// Whether both sides present certificates of a common CA.
    pub(crate) is_mutual: bool,
    /// Serial number of this member's certificate, if one is configured.
    pub(crate) serial: Option<String>,
    /// The authorities whose certificates are accepted.
    pub(crate) authorities: Vec<CertificateDer<'static>>,
    /// The list of revoked certificates.
    pub(crate) revoked: Vec<CertificateRevocationListDer<'static>>,
}

impl Tls {
    /// Creates the configuration from the settings.
    pub(crate) fn new(settings: &Settings) -> Result<Tls, StartError> {
        match &settings.tls {
            Some(files) => Tls::load(files, &settings.name),
            None => Tls::self_signed().map_err(|e| {
                StartError::Settings(format!("could not generate a self-signed certificate: {e}"))
            }),
        }
    }

    /// Creates a configuration with a self-signed certificate: it encrypts, and the password authenticates.
    fn self_signed() -> Result<Tls, Box<dyn std::error::Error>> {
        let made = rcgen::generate_simple_self_signed(Vec::new())?;
        let key = PrivateKeyDer::try_from(made.signing_key.serialize_der())?;
        let provider = Arc::new(provider());
        let mut server = ServerConfig::builder_with_provider(provider.clone())
            .with_protocol_versions(&[&rustls::version::TLS13])?
            .with_no_client_auth()
            .with_single_cert(vec![made.cert.der().clone()], key)?;
        server.send_tls13_tickets = 0;
        let client = ClientConfig::builder_with_provider(provider.clone())
            .with_protocol_versions(&[&rustls::version::TLS13])?
            .dangerous()
            .with_custom_certificate_verifier(Arc::new(verify::AcceptAny(provider)))
            .with_no_client_auth();
        Ok(Tls {
            acceptor: Arc::new(server).into(),
            connector: Arc::new(client).into(),
            is_mutual: false,
            serial: None,
            authorities: Vec::new(),
            revoked: Vec::new(),
        })
    }

    /// Reads the certificate files and checks that they match each other and this member's name.
    fn load(files: &TlsFiles, name: &str) -> Result<Tls, StartError> {
        let chain = certificates(&files.certfile)?;
        let is_old =
            |der: &CertificateDer<'_>| X509Certificate::from_der(der).is_ok_and(|(_, it)| it.version().0 < 2);
        if chain.first().is_some_and(is_old) {
            let why = "the certificate is of X.509 version 1, but version 3 is required. Hint: issue it again with a subjectAltName, \
                       such as with `openssl x509 -req -extfile FILE`";
            return Err(bad(&files.certfile, why.to_owned()));
        }
        let mut roots = RootCertStore::empty();
        let authorities = certificates(&files.cafile)?;
        for authority in &authorities {
            roots
                .add(authority.clone())
                .map_err(|e| bad(&files.cafile, format!("invalid CA certificate: {e}")))?;
        }
        let key = PrivateKeyDer::from_pem_file(&files.keyfile)
            .map_err(|e| bad(&files.keyfile, format!("could not read the private key: {e}")))?;
        let names = chain.first().map(names_of).unwrap_or_default();
        if !names.iter().any(|n| n == name) {
            let why = format!("the certificate is issued to {names:?}, but the member name is {name:?}");
            return Err(bad(&files.certfile, why));
        }
        let serial = chain.first().map(serial_of);
        let revoked = files
            .crlfile
            .as_deref()
            .map(revoked)
            .transpose()?
            .unwrap_or_default();
        let provider = Arc::new(provider());
        let roots = Arc::new(roots);
        // A revocation list only covers certificates of its own CA.
        let clients = WebPkiClientVerifier::builder_with_provider(roots.clone(), provider.clone())
            .with_crls(revoked.clone())
            .allow_unknown_revocation_status()
            .only_check_end_entity_revocation()
            .build()
            .map_err(|e| refused(files, &e))?;
        let mut server = ServerConfig::builder_with_provider(provider.clone())
            .with_protocol_versions(&[&rustls::version::TLS13])
            .map_err(|e| bad(&files.certfile, e.to_string()))?
            .with_client_cert_verifier(clients)
            .with_single_cert(chain.clone(), key.clone_key())
            .map_err(|e| {
                bad(
                    &files.keyfile,
                    format!("the private key does not match the certificate: {e}"),
                )
            })?;
        // Session tickets would arrive unrequested and make an idle connection readable.
        server.send_tls13_tickets = 0;
        let verifier = rustls::client::WebPkiServerVerifier::builder_with_provider(roots, provider.clone())
            .with_crls(revoked.clone())
            .allow_unknown_revocation_status()
            .only_check_end_entity_revocation()
            .build()
            .map_err(|e| refused(files, &e))?;
        let client = ClientConfig::builder_with_provider(provider)
            .with_protocol_versions(&[&rustls::version::TLS13])
            .map_err(|e| bad(&files.certfile, e.to_string()))?
            .dangerous()
            .with_custom_certificate_verifier(Arc::new(verify::AuthorityOnly::new(verifier)))
            .with_client_auth_cert(chain, key)
            .map_err(|e| {
                bad(
                    &files.keyfile,
                    format!("the private key does not match the certificate: {e}"),
                )
            })?;
        Ok(Tls {
            acceptor: Arc::new(server).into(),
            connector: Arc::new(client).into(),
            is_mutual: true,
            serial,
            authorities,
            revoked,
        })
    }
}

/// Whether a member could start with these certificate files.
///
/// # Errors
/// Names the file that cannot be used.
pub fn check_certificates(settings: &Settings) -> Result<(), StartError> {
    Tls::new(settings).map(|_| ())
}

/// The server name for TLS. The peer's name is checked in the handshake instead.
pub(crate) fn server_name() -> ServerName<'static> {
    ServerName::IpAddress(std::net::Ipv4Addr::LOCALHOST.into())
}

/// Returns all names in a certificate: common name, DNS names and IP addresses.
pub(crate) fn names_of(certificate: &CertificateDer<'_>) -> Vec<String> {
    let Ok((_, certificate)) = X509Certificate::from_der(certificate) else {
        return Vec::new();
    };
    let common = certificate
        .subject()
        .iter_common_name()
        .filter_map(|cn| cn.as_str().ok());
    let mut names: Vec<String> = common.map(str::to_owned).collect();
    if let Ok(Some(alternatives)) = certificate.subject_alternative_name() {
        names.extend(
            alternatives
                .value
                .general_names
                .iter()
                .filter_map(|name| match name {
                    GeneralName::DNSName(dns) => Some((*dns).to_owned()),
                    GeneralName::IPAddress(bytes) => address(bytes),
                    _ => None,
                }),
        );
    }
    names
}

fn address(bytes: &[u8]) -> Option<String> {
    let v4 = <[u8; 4]>::try_from(bytes).map(IpAddr::from);
    let address = v4.or_else(|_| <[u8; 16]>::try_from(bytes).map(IpAddr::from));
    address.ok().map(|address| address.to_string())
}

fn revoked(file: &Path) -> Result<Vec<CertificateRevocationListDer<'static>>, StartError> {
    CertificateRevocationListDer::pem_file_iter(file)
        .and_then(Iterator::collect)
        .map_err(|e| {
            bad(
                file,
                format!("could not read the certificate revocation list: {e}"),
            )
        })
}

fn serial_of(certificate: &CertificateDer<'_>) -> String {
    X509Certificate::from_der(certificate)
        .map(|(_, certificate)| certificate.raw_serial_as_string())
        .unwrap_or_default()
}

fn certificates(file: &Path) -> Result<Vec<CertificateDer<'static>>, StartError> {
    let unreadable = |e: rustls::pki_types::pem::Error| bad(file, format!("could not read the file: {e}"));
    let found: Result<Vec<_>, _> = CertificateDer::pem_file_iter(file).map_err(unreadable)?.collect();
    let found = found.map_err(unreadable)?;
    if found.is_empty() {
        return Err(bad(file, "the file contains no certificate".to_owned()));
    }
    Ok(found)
}

fn refused(files: &TlsFiles, error: &VerifierBuilderError) -> StartError {
    match (error, &files.crlfile) {
        (VerifierBuilderError::InvalidCrl(_), Some(crlfile)) => {
            let hint = "the CRL must be version 2. Hint: set crlnumber in the OpenSSL configuration and generate it again";
            bad(crlfile, format!("{error}; {hint}"))
        }
        _ => bad(&files.cafile, error.to_string()),
    }
}

fn bad(file: &Path, why: String) -> StartError {
    StartError::Certificate {
        file: file.to_owned(),
        why,
    }
}

/// The certificate verifiers of the client side.
mod verify {
    use std::sync::Arc;

    use rustls::client::WebPkiServerVerifier;
    use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
    use rustls::crypto::{CryptoProvider, verify_tls12_signature, verify_tls13_signature};
    use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
    use rustls::{CertificateError, DigitallySignedStruct, Error, SignatureScheme};

    /// Accepts any certificate, but checks that the peer has its private key.
    #[derive(Debug)]
    pub(super) struct AcceptAny(pub(super) Arc<CryptoProvider>);

    impl ServerCertVerifier for AcceptAny {
        fn verify_server_cert(
            &self,
            _end: &CertificateDer<'_>,
            _chain: &[CertificateDer<'_>],
            _name: &ServerName<'_>,
            _ocsp: &[u8],
            _now: UnixTime,
        ) -> Result<ServerCertVerified, Error> {
            Ok(ServerCertVerified::assertion())
        }

        fn verify_tls12_signature(
            &self,
            message: &[u8],
            certificate: &CertificateDer<'_>,
            signed: &DigitallySignedStruct,
        ) -> Result<HandshakeSignatureValid, Error> {
            verify_tls12_signature(
                message,
                certificate,
                signed,
                &self.0.signature_verification_algorithms,
            )
        }

        fn verify_tls13_signature(
            &self,
            message: &[u8],
            certificate: &CertificateDer<'_>,
            signed: &DigitallySignedStruct,
        ) -> Result<HandshakeSignatureValid, Error> {
            verify_tls13_signature(
                message,
                certificate,
                signed,
                &self.0.signature_verification_algorithms,
            )
        }

        fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
            self.0.signature_verification_algorithms.supported_schemes()
        }
    }

    /// Checks chain, validity and signature, but not the server name. The handshake compares the certificate with the
    /// member's name instead, because members are dialled by address.
    #[derive(Debug)]
    pub(super) struct AuthorityOnly(Arc<WebPkiServerVerifier>);

    impl AuthorityOnly {
        pub(super) fn new(inner: Arc<WebPkiServerVerifier>) -> AuthorityOnly {
            AuthorityOnly(inner)
        }
    }

    impl ServerCertVerifier for AuthorityOnly {
        fn verify_server_cert(
            &self,
            end: &CertificateDer<'_>,
            chain: &[CertificateDer<'_>],
            name: &ServerName<'_>,
            ocsp: &[u8],
            now: UnixTime,
        ) -> Result<ServerCertVerified, Error> {
            match self.0.verify_server_cert(end, chain, name, ocsp, now) {
                // The name is checked last, so all other checks have passed.
                Err(Error::InvalidCertificate(
                    CertificateError::NotValidForName | CertificateError::NotValidForNameContext { .. },
                )) => Ok(ServerCertVerified::assertion()),
                other => other,
            }
        }

        fn verify_tls12_signature(
            &self,
            message: &[u8],
            certificate: &CertificateDer<'_>,
            signed: &DigitallySignedStruct,
        ) -> Result<HandshakeSignatureValid, Error> {
            self.0.verify_tls12_signature(message, certificate, signed)
        }

        fn verify_tls13_signature(
            &self,
            message: &[u8],
            certificate: &CertificateDer<'_>,
            signed: &DigitallySignedStruct,
        ) -> Result<HandshakeSignatureValid, Error> {
            self.0.verify_tls13_signature(message, certificate, signed)
        }

        fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
            self.0.supported_verify_schemes()
        }
    }
}
