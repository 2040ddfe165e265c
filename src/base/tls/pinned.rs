//! Accepts a certificate that is itself listed among the trusted authorities.
//!
//! `openssl req -x509` creates a certificate that may sign others (a CA certificate). Operators use it on both sides and
//! also name it as the authority. OpenSSL accepts this; rustls rejects every CA certificate that a peer presents. The
//! operator trusts this certificate explicitly, and the handshake proves possession of its key, so only its validity period
//! and, for a server, its name remain to be checked.

use crate::tls::signatures::signatures_by_provider;
use rustls::client::danger::{ServerCertVerified, ServerCertVerifier};
use rustls::client::verify_server_name;
use rustls::crypto::CryptoProvider;
use rustls::server::ParsedCertificate;
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::{CertificateError, DistinguishedName, Error};
use rustls_pki_types::{CertificateDer, ServerName, UnixTime};
use std::sync::Arc;
use x509_parser::prelude::{ASN1Time, FromDer, X509Certificate};

/// Accepts the pinned certificates and leaves all others to `inner`.
#[derive(Debug)]
pub struct Pinned<V: ?Sized> {
    pins: Vec<CertificateDer<'static>>,
    provider: Arc<CryptoProvider>,
    inner: Arc<V>,
}

impl<V: ?Sized> Pinned<V> {
    /// Accepts the certificates in `pins`, and leaves others to `inner`.
    pub fn new(pins: Vec<CertificateDer<'static>>, provider: Arc<CryptoProvider>, inner: Arc<V>) -> Self {
        Self {
            pins,
            provider,
            inner,
        }
    }

    fn holds(&self, certificate: &CertificateDer<'_>) -> bool {
        self.pins.iter().any(|pin| pin.as_ref() == certificate.as_ref())
    }
}

/// Checks the validity period of a certificate.
fn check_validity(certificate: &CertificateDer<'_>, now: UnixTime) -> Result<(), Error> {
    let (_, parsed) = X509Certificate::from_der(certificate).map_err(|_| CertificateError::BadEncoding)?;
    let now = i64::try_from(now.as_secs())
        .ok()
        .and_then(|seconds| ASN1Time::from_timestamp(seconds).ok())
        .ok_or(Error::FailedToGetCurrentTime)?;
    if now < parsed.validity().not_before {
        return Err(CertificateError::NotValidYet.into());
    }
    if now > parsed.validity().not_after {
        return Err(CertificateError::Expired.into());
    }
    Ok(())
}

impl ClientCertVerifier for Pinned<dyn ClientCertVerifier> {
    fn offer_client_auth(&self) -> bool {
        self.inner.offer_client_auth()
    }

    fn client_auth_mandatory(&self) -> bool {
        self.inner.client_auth_mandatory()
    }

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        self.inner.root_hint_subjects()
    }

    fn verify_client_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        if self.holds(end_entity) {
            return check_validity(end_entity, now).map(|()| ClientCertVerified::assertion());
        }
        self.inner.verify_client_cert(end_entity, intermediates, now)
    }

    signatures_by_provider!();
}

impl ServerCertVerifier for Pinned<dyn ServerCertVerifier> {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        server_name: &ServerName<'_>,
        ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        if self.holds(end_entity) {
            check_validity(end_entity, now)?;
            verify_server_name(&ParsedCertificate::try_from(end_entity)?, server_name)?;
            return Ok(ServerCertVerified::assertion());
        }
        self.inner
            .verify_server_cert(end_entity, intermediates, server_name, ocsp_response, now)
    }

    signatures_by_provider!();
}

#[cfg(test)]
mod tests {
    use super::*;
    use rcgen::{BasicConstraints, CertificateParams, IsCa, KeyPair, date_time_ymd};
    use rustls::RootCertStore;
    use rustls::client::WebPkiServerVerifier;
    use rustls::server::WebPkiClientVerifier;

    fn now() -> UnixTime {
        UnixTime::since_unix_epoch(std::time::Duration::from_secs(1_800_000_000))
    }

    /// The trusted certificates as a root store, and the crypto provider.
    fn trusted(
        pins: &[CertificateDer<'static>],
    ) -> (Arc<RootCertStore>, Arc<rustls::crypto::CryptoProvider>) {
        let mut roots = RootCertStore::empty();
        roots.add_parsable_certificates(pins.to_vec());
        (Arc::new(roots), Arc::new(crate::tls::provider()))
    }

    fn certificate(years: [i32; 2]) -> CertificateDer<'static> {
        let mut params = CertificateParams::new(vec!["db.example".to_owned()]).unwrap();
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        let [from, until] = years.map(|year| date_time_ymd(year, 1, 1));
        params.not_before = from;
        params.not_after = until;
        let made = params.self_signed(&KeyPair::generate().unwrap()).unwrap();
        made.der().clone()
    }

    #[test]
    fn a_self_signed_server_certificate_must_be_pinned_valid_and_match_the_name() {
        let pin = certificate([2000, 2100]);
        let stranger = certificate([2000, 2100]);
        let early = certificate([2090, 2100]);
        let late = certificate([2000, 2001]);
        let pins = vec![pin.clone(), early.clone(), late.clone()];
        let (roots, provider) = trusted(&pins);
        let inner = WebPkiServerVerifier::builder_with_provider(roots, provider.clone());
        let inner: Arc<dyn ServerCertVerifier> = inner.build().unwrap();
        let pinned = Pinned::new(pins, provider, inner.clone());
        let ask = |by: &dyn ServerCertVerifier, one: &CertificateDer<'_>, name: &str| {
            let name = ServerName::try_from(name.to_owned()).unwrap();
            by.verify_server_cert(one, &[], &name, &[], now()).map(|_| ())
        };
        assert!(
            ask(&*inner, &pin, "db.example").is_err(),
            "the library alone refuses it"
        );
        ask(&pinned, &pin, "db.example").unwrap();
        assert!(ask(&pinned, &pin, "other.example").is_err());
        assert!(ask(&pinned, &stranger, "db.example").is_err());
        let why = |one| ask(&pinned, one, "db.example").unwrap_err();
        assert_eq!(why(&early), CertificateError::NotValidYet.into());
        assert_eq!(why(&late), CertificateError::Expired.into());
    }

    /// The same for clients, whose certificates are not checked for a name.
    #[test]
    fn a_self_signed_client_certificate_must_be_pinned_and_valid() {
        let pin = certificate([2000, 2100]);
        let stranger = certificate([2000, 2100]);
        let early = certificate([2090, 2100]);
        let late = certificate([2000, 2001]);
        let pins = vec![pin.clone(), early.clone(), late.clone()];
        let (roots, provider) = trusted(&pins);
        let inner = WebPkiClientVerifier::builder_with_provider(roots, provider.clone());
        let inner: Arc<dyn ClientCertVerifier> = inner.build().unwrap();
        let pinned = Pinned::new(pins, provider, inner.clone());
        let ask = |by: &dyn ClientCertVerifier, one: &CertificateDer<'_>| {
            by.verify_client_cert(one, &[], now()).map(|_| ())
        };
        assert!(ask(&*inner, &pin).is_err(), "the library alone refuses it");
        ask(&pinned, &pin).unwrap();
        assert!(ask(&pinned, &stranger).is_err());
        let why = |one| ask(&pinned, one).unwrap_err();
        assert_eq!(why(&early), CertificateError::NotValidYet.into());
        assert_eq!(why(&late), CertificateError::Expired.into());
        // A client certificate is requested exactly when the inner verifier requests one.
        assert_eq!(
            (pinned.offer_client_auth(), pinned.client_auth_mandatory()),
            (inner.offer_client_auth(), inner.client_auth_mandatory())
        );
    }
}
