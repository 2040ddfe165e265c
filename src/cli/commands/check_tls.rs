//! Checks that the other nodes would accept this node's certificates. They are assumed to trust the same CAs.

use super::check::Findings;
use crate::certificates::Certificates;
use matriarch_base::tls::client::verify_server_file;
use matriarch_base::tls::names::is_issued_to;
use matriarch_core::cluster::Settings;
use matriarch_core::config::{self, Config};
use matriarch_postgres::Postgres;
use rustls_pki_types::pem::PemObject;
use rustls_pki_types::{CertificateDer, ServerName};
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use x509_parser::prelude::{FromDer, X509Certificate};

const NAME_HINT: &str = "Hint: use a name that the certificate has, or issue one for this name (`matriarch init --renew --cert-name NAME`)";

/// The server's TLS files after its next start or reload, by parameter; `None` without TLS.
fn server_files(
    config: &Config,
    settings: &Settings,
    postgres: &Postgres,
) -> Option<BTreeMap<&'static str, PathBuf>> {
    let section = config.postgresql.as_ref()?;
    let mut parameters =
        config::effective(section, &config.scope, settings, postgres.version().major).parameters;
    parameters.extend(postgres.conf().altered());
    let has_server = postgres.data().has_control_file();
    let value = |name: &str| {
        let own = || has_server.then(|| postgres.conf().value(name).ok()?)?;
        parameters
            .get(name)
            .cloned()
            .or_else(own)
            .filter(|value| !value.is_empty())
    };
    if !config::boolean(&value("ssl")?)? {
        return None;
    }
    let names = ["ssl_cert_file", "ssl_key_file", "ssl_ca_file"].into_iter();
    let files = names.filter_map(|name| Some((name, section.data_dir.join(value(name)?))));
    // A file in the data directory arrives with the clone.
    Some(
        files
            .filter(|(_, file)| has_server || !file.starts_with(&section.data_dir))
            .collect(),
    )
}

/// Checks the files of PostgreSQL, and those with which this node verifies the other servers.
pub(super) fn server(
    findings: &mut Findings,
    config: &Config,
    settings: &Settings,
    postgres: &Postgres,
) -> Option<()> {
    let section = config.postgresql.as_ref()?;
    let login = &section.auth.replication;
    let mode = login
        .sslmode
        .as_deref()
        .filter(|mode| mode.starts_with("verify-"));
    let root = mode
        .and(login.options.get("sslrootcert"))
        .filter(|root| *root != "system");
    if let Some((root, Err(why))) = root.map(|root| (root, std::fs::File::open(root))) {
        let key = "postgresql.authentication.replication.sslrootcert";
        findings
            .errors
            .push(format!("{key}: could not read {root}: {why}. Hint: correct the path, or let the daemon's user read the file"));
        return None;
    }
    let files = server_files(config, settings, postgres)?;
    // The files that the node file names are checked elsewhere.
    let without_files = Config {
        pem_files: Vec::new(),
        ..config.clone()
    };
    let unusable = Certificates::read(&without_files, Vec::from_iter(files.clone())).unusable;
    if !unusable.is_empty() {
        findings.has_unusable_tls = true;
        findings.errors.extend(unusable);
        return None;
    }
    let (file, host) = (files.get("ssl_cert_file")?, &section.connect.host);
    let shown = file.display();
    // The update of a running node must not be blocked.
    let list = if postgres.data().has_control_file() {
        &mut findings.warnings
    } else {
        &mut findings.errors
    };
    if let Some(Err(why)) = root.map(|root| verify_server_file(file, Path::new(root))) {
        list.push(format!(
            "postgresql.parameters.ssl_cert_file: standbys would reject {shown}: {why}. Hint: correct sslrootcert, or issue the \
             certificate again from that CA"
        ));
    }
    if mode == Some("verify-full") && lacks_name(file, host) {
        list.push(format!(
            "postgresql.connect_address: {shown} is not issued to {host}, so standbys with sslmode verify-full cannot connect to this \
             node. {NAME_HINT}"
        ));
    }
    Some(())
}

/// Checks the certificates of the peer port and of the REST API.
pub(super) fn listeners(findings: &mut Findings, config: &Config) {
    if let Some((file, authorities)) = config.raft.certfile.as_ref().zip(config.raft.cafile.as_ref()) {
        let why = if lacks_usage(file) == Some(true) {
            Some("its extended key usage must include both serverAuth and clientAuth".to_owned())
        } else {
            verify_server_file(file, authorities).err().map(String::from)
        };
        findings.warnings.extend(why.map(|why| {
            format!(
                "raft.certfile: the other nodes would reject {}: {why}. Hint: correct raft.cafile, or issue the certificate again \
                 from that CA",
                file.display()
            )
        }));
    }
    let host = matriarch_resolver::host_of(&config.restapi.connect_address);
    if let Some(tls) = config
        .restapi
        .tls
        .as_ref()
        .filter(|tls| lacks_name(&tls.certfile, host))
    {
        findings.warnings.push(format!(
            "restapi.connect_address: {} is not issued to {host}, so commands on other nodes cannot verify this one. {NAME_HINT}",
            tls.certfile.display()
        ));
    }
}

/// Whether a certificate is restricted to one end of a connection.
fn lacks_usage(file: &Path) -> Option<bool> {
    let der = CertificateDer::from_pem_file(file).ok()?;
    let (_, parsed) = X509Certificate::from_der(&der).ok()?;
    let usage = parsed.extended_key_usage().ok()??.value;
    Some(!usage.server_auth || !usage.client_auth)
}

/// Whether a certificate is known not to be issued to this host.
fn lacks_name(file: &Path, host: &str) -> bool {
    let known = CertificateDer::from_pem_file(file)
        .ok()
        .zip(ServerName::try_from(host).ok());
    known.is_some_and(|(certificate, name)| !is_issued_to(&certificate, &name))
}
