//! The cluster's CA, and the certificates of its nodes.

use super::{Member, read, write};
use crate::cli::{CliError, refused};
use rcgen::{
    BasicConstraints, CertificateParams, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair,
    KeyUsagePurpose,
};
use std::collections::BTreeSet;
use std::net::IpAddr;
use std::path::Path;
use std::time::Duration;

/// Validity of a node's certificate. `check`, `list` and the metrics warn a month before it expires.
const YEARS: u64 = 5;
const YEAR_S: u64 = 366 * 86_400;

/// The directory's certificate authority, created if missing.
pub(super) fn authority(dir: &Path, scope: &str) -> Result<Issuer<'static, KeyPair>, CliError> {
    let mut params = CertificateParams::default();
    params
        .distinguished_name
        .push(DnType::CommonName, format!("Matriarch cluster {scope}"));
    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    set_validity(&mut params, 2 * YEARS);
    let file = dir.join("ca.key");
    let certificate = dir.join("ca.crt");
    if certificate.exists() && !file.exists() {
        return Err(refused!(
            "CA key {} is missing. Hint: restore it; it is needed to sign this cluster's certificates",
            file.display()
        ));
    }
    let key = if file.exists() {
        KeyPair::from_pem(&read(&file)?).map_err(|why| CliError::file(&file, why))?
    } else {
        let key = KeyPair::generate().map_err(|why| CliError::file(&file, why))?;
        write(&file, &key.serialize_pem())?;
        key
    };
    if !certificate.exists() {
        let signed = params
            .self_signed(&key)
            .map_err(|why| CliError::file(&certificate, why))?;
        write(&certificate, &signed.pem())?;
    }
    Ok(Issuer::new(params, key))
}

/// Issues a new certificate for a node's name and host, and the `shared` names.
pub(super) fn issue_certificate(
    place: &Path,
    member: &Member,
    shared: &BTreeSet<String>,
    issuer: &Issuer<'static, KeyPair>,
) -> Result<(), CliError> {
    let file = place.join("node.crt");
    let mut names = vec![
        member.name.clone(),
        member.host.clone(),
        "localhost".to_owned(),
        "127.0.0.1".to_owned(),
    ];
    names.extend(shared.iter().cloned());
    let failed = |why: rcgen::Error| CliError::file(&file, why);
    let mut params = CertificateParams::new(names.clone()).map_err(failed)?;
    // libpq before version 15 compares the host only with names of the type dNSName, even if it is an IP address.
    for address in names.into_iter().filter(|name| name.parse::<IpAddr>().is_ok()) {
        let address = address.try_into().map_err(failed)?;
        params.subject_alt_names.push(rcgen::SanType::DnsName(address));
    }
    params
        .distinguished_name
        .push(DnType::CommonName, member.name.as_str());
    params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
    params.extended_key_usages = vec![
        ExtendedKeyUsagePurpose::ServerAuth,
        ExtendedKeyUsagePurpose::ClientAuth,
    ];
    // The CAs of two clusters with the same name have the same subject.
    params.use_authority_key_identifier_extension = true;
    set_validity(&mut params, YEARS);
    let key = KeyPair::generate().map_err(failed)?;
    let signed = params.signed_by(&key, issuer).map_err(failed)?;
    write(&place.join("node.key"), &key.serialize_pem())?;
    write(&file, &signed.pem())
}

/// Sets the validity, beginning one day in the past because clocks may differ.
fn set_validity(params: &mut CertificateParams, years: u64) {
    let now = Duration::from_secs(matriarch_base::clock::wall_ms() / 1_000);
    let epoch = rcgen::date_time_ymd(1970, 1, 1);
    params.not_before = epoch + now.saturating_sub(Duration::from_secs(86_400));
    params.not_after = epoch + now + Duration::from_secs(years * YEAR_S);
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Certificates of a new key would fail against the authority that the nodes know.
    #[test]
    fn an_existing_ca_without_its_key_is_refused() {
        let dir = tempfile::tempdir().unwrap();
        authority(dir.path(), "demo").unwrap();
        authority(dir.path(), "demo").unwrap();
        std::fs::remove_file(dir.path().join("ca.key")).unwrap();
        let refused = authority(dir.path(), "demo").err();
        std::assert_matches!(refused, Some(CliError::Refused(why)) if why.contains("ca.key is missing"));
    }
}
