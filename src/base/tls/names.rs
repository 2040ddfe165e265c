//! Whether a certificate is issued to a host, by the rules of libpq ("Client Verification of Server Certificates" in PostgreSQL's manual).
//! They accept more than rustls does, and a certificate that serves the standbys and the clients must serve the proxy too.

use rustls::client::verify_server_name;
use rustls::server::ParsedCertificate;
use rustls_pki_types::{CertificateDer, ServerName};
use x509_parser::prelude::{FromDer, GeneralName, X509Certificate};

/// The common name counts only if there is no alternative name of the host's type. An address also matches a DNS name with its text.
pub fn is_issued_to(certificate: &CertificateDer<'_>, host: &ServerName<'_>) -> bool {
    if ParsedCertificate::try_from(certificate).is_ok_and(|parsed| verify_server_name(&parsed, host).is_ok())
    {
        return true;
    }
    let Ok((_, parsed)) = X509Certificate::from_der(certificate) else {
        return false;
    };
    let Ok(alternatives) = parsed.subject_alternative_name() else {
        return false;
    };
    let is_address = matches!(host, ServerName::IpAddress(_));
    let text = host.to_str();
    let matches = |name: &str| {
        let domain = text.split_once('.').map(|(_, domain)| domain);
        let is_covered = name
            .strip_prefix("*.")
            .zip(domain)
            .is_some_and(|(name, domain)| name.eq_ignore_ascii_case(domain));
        name.eq_ignore_ascii_case(&text) || (is_covered && !is_address)
    };
    let mut has_own_type = false;
    for name in alternatives.iter().flat_map(|all| &all.value.general_names) {
        match name {
            GeneralName::DNSName(name) if matches(name) => return true,
            GeneralName::DNSName(_) => has_own_type |= !is_address,
            GeneralName::IPAddress(_) => has_own_type |= is_address,
            _ => {}
        }
    }
    let common = parsed.subject().iter_common_name().next();
    !has_own_type && common.is_some_and(|name| name.as_str().is_ok_and(matches))
}

#[cfg(test)]
mod tests {
    use super::*;
    use rcgen::{CertificateParams, DnType, KeyPair};

    #[test]
    fn the_common_name_counts_without_an_alternative_name_of_that_type() {
        for (common, alternatives, host, expected) in [
            ("db1.example", "", "DB1.example", true),
            ("*.example", "", "db1.example", true),
            ("*.example", "", "a.db1.example", false),
            ("db1.example", "", "db2.example", false),
            ("db1.example", "db2.example", "db1.example", false),
            ("db1.example", "10.0.0.1", "db1.example", true),
            ("10.0.0.1", "db1.example", "10.0.0.1", true),
            ("10.0.0.1", "10.0.0.2", "10.0.0.1", false),
            ("*.0.0.1", "", "10.0.0.1", false),
        ] {
            let names = Vec::from_iter(alternatives.split_whitespace().map(str::to_owned));
            let mut params = CertificateParams::new(names).unwrap();
            params.distinguished_name.push(DnType::CommonName, common);
            let made = params.self_signed(&KeyPair::generate().unwrap()).unwrap();
            let found = is_issued_to(made.der(), &ServerName::try_from(host).unwrap());
            assert_eq!(found, expected, "{common} [{alternatives}] for {host}");
        }
    }
}
