//! Warns a month before certificates that this node reads expire, and has renewed files read again.
//!
//! ```text
//!  node file, server's parameters -> files -> expiry of each -> /metrics, `list`, `explain`, the log once a day, `check`
//!                                      \----> changed since they were last read -> every user of the files reads them again
//! ```
//!
//! An open connection outlives its certificate, so nothing stops when one expires. From then on every new connection
//! fails: a cluster looks healthy until the next restart. [`consequence`] names what fails.

use crate::renewal::Renewal;
use matriarch_base::clock;
use matriarch_core::cluster::{CertificateStatus, ClientTls};
use matriarch_core::config::{Config, PemContent, PostgresConfig, Vip};
use matriarch_postgres::{self as postgres, Postgres};
use matriarch_watch::Awaited;
use rustls::{InconsistentKeys, sign::CertifiedKey};
use rustls_pki_types::pem::PemObject;
use rustls_pki_types::{CertificateDer, PrivateKeyDer};
use std::collections::BTreeMap;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;
use x509_parser::prelude::{FromDer, X509Certificate};

const DAY_S: i64 = 86_400;
/// Time before its expiry at which warnings about a certificate begin, seconds.
const EARLY_S: i64 = 30 * DAY_S;
/// Interval of checks whether a file has changed.
const LOOK: Duration = Duration::from_secs(10);
/// Interval of checks whether there is a server yet.
const LOOK_FOR_SERVER: Duration = Duration::from_secs(1);
/// Interval at which unchanged files are read again, ms.
const READ_MS: u64 = 3_600_000;
/// The same after the server's configuration could not be read, ms.
const RETRY_MS: u64 = 10_000;

/// Parameters that name the server's certificate and its key.
const CERTIFICATE_FILE: &str = "ssl_cert_file";
const KEY_FILE: &str = "ssl_key_file";

/// The certificates that this node reads.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Certificates {
    /// Every certificate that could be read.
    pub all: Vec<CertificateStatus>,
    /// One sentence for each file that expires soon.
    pub warnings: Vec<String>,
    /// One sentence for each file with which the daemon or PostgreSQL could not start again.
    pub unusable: Vec<String>,
    /// The certificate that the local server presents to its clients, and its key.
    pub shown: Option<(PathBuf, PathBuf)>,
    /// Whether that is known from the server's configuration files. They do not exist before a clone, and are empty or those of another
    /// server during a rewind or a restore. So only the files of a running server show that TLS is off.
    pub has_server: bool,
    /// The certificates of the servers' CA, in PEM format.
    pub authority: Option<Arc<str>>,
    /// The strongest `sslmode` that `shown` allows, if that could be determined.
    client_tls: Option<ClientTls>,
}

impl Certificates {
    /// The strongest `sslmode` with which a client can connect to this node, if that is known.
    pub fn client_tls(&self) -> Option<ClientTls> {
        if self.has_server && self.shown.is_none() {
            return Some(ClientTls::Prefer);
        }
        self.client_tls
    }

    /// The certificate and the key of the local server; while they are unknown, those that it will be configured with. `others_have_tls`:
    /// another member's server has TLS, which this one may get with its configuration files.
    pub fn shown_or_configured(
        &self,
        config: &Config,
        settings: &matriarch_core::cluster::Settings,
        others_have_tls: bool,
    ) -> Option<(PathBuf, PathBuf)> {
        self.shown.clone().or_else(|| {
            if self.has_server {
                return None;
            }
            let section = config.postgresql.as_ref()?;
            let shared = (section.dynamic_commands || config.seal_keys().is_some())
                .then_some(&settings.postgresql.parameters);
            let value = |name: &str| section.parameters.get(name).or_else(|| shared?.get(name));
            let file = |name, default| section.data_dir.join(value(name).map_or(default, String::as_str));
            value("ssl")
                .and_then(|value| matriarch_core::config::boolean(value))
                .unwrap_or(others_have_tls)
                .then(|| (file(CERTIFICATE_FILE, "server.crt"), file(KEY_FILE, "server.key")))
        })
    }

    /// Reads the files; blocking.
    pub fn read(config: &Config, server: Vec<(&'static str, PathBuf)>) -> Self {
        let (keys, certificates): (Vec<_>, Vec<_>) =
            server.into_iter().partition(|(name, _)| *name == KEY_FILE);
        let shown = certificates.iter().find(|(name, _)| *name == CERTIFICATE_FILE);
        let shown = shown
            .zip(keys.first())
            .map(|((_, file), (_, key))| (file.clone(), key.clone()));
        let own = config
            .pem_files
            .iter()
            .map(|file| (file.key.clone(), &file.path, file.content));
        let of_server = certificates.iter().chain(&keys).map(|(name, file)| {
            let content = if *name == KEY_FILE {
                PemContent::PrivateKey
            } else {
                PemContent::Certificate
            };
            (format!("postgresql.parameters.{name}"), file, content)
        });
        let describe = |(key, file, content): (String, &PathBuf, PemContent)| {
            Some(format!(
                "{key}: {} {}",
                file.display(),
                defect(&key, file, content)?
            ))
        };
        let mut unusable: Vec<String> = own.filter_map(describe).collect();
        let mut all = expiries(named(config));
        let ca = config.postgresql.as_ref().and_then(PostgresConfig::server_ca);
        let authority = ca.as_ref().and_then(|(file, _)| only_certificates(file));
        // A superuser of the database can name any file as the server's.
        let _as_owner = postgres::as_owner();
        unusable.extend(of_server.filter_map(describe));
        if let Some((certificate, key)) = shown
            .as_ref()
            .filter(|(certificate, key)| are_mismatched(certificate, key))
        {
            unusable.push(format!(
                "the key {} does not belong to PostgreSQL's certificate {}",
                key.display(),
                certificate.display()
            ));
        }
        let server = certificates
            .into_iter()
            .map(|(name, file)| (format!("postgresql.parameters.{name}"), file));
        all.extend(expiries(server));
        let client_tls = shown
            .as_ref()
            .and_then(|(file, _)| client_tls(config, file, authority.is_some()));
        Self {
            authority,
            client_tls,
            shown,
            unusable,
            ..Self::with_warnings(all)
        }
    }

    /// Like [`read`](Self::read), for any files, each with its configuration key.
    pub fn of(files: impl Iterator<Item = (String, PathBuf)>) -> Self {
        Self::with_warnings(expiries(files))
    }

    fn with_warnings(all: Vec<CertificateStatus>) -> Self {
        let now_s = i64::try_from(clock::wall_ms() / 1_000).unwrap_or(i64::MAX);
        let warnings = warnings(&all, now_s);
        Self {
            all,
            warnings,
            ..Self::default()
        }
    }
}

/// The certificates of a PEM file, without a key that it may contain too.
fn only_certificates(file: &Path) -> Option<Arc<str>> {
    let found = CertificateDer::pem_file_iter(file).ok()?.flatten();
    let blocks = Vec::from_iter(found.map(|der| pem::Pem::new("CERTIFICATE", der.to_vec())));
    (!blocks.is_empty()).then(|| pem::encode_many(&blocks).into())
}

/// The strongest `sslmode` for a server with this certificate. A file that cannot be read makes it unknown, never weaker.
fn client_tls(config: &Config, certificate: &Path, has_read_ca: bool) -> Option<ClientTls> {
    let proxy_has_own = config
        .proxy
        .as_ref()
        .is_some_and(|proxy| proxy.certfile.is_some());
    let checks_name = match config.postgresql.as_ref()?.server_ca() {
        None => return Some(ClientTls::Require),
        Some(_) if proxy_has_own => return Some(ClientTls::Require),
        Some(_) if !has_read_ca => return None,
        Some((_, checks_name)) => checks_name,
    };
    let der = CertificateDer::from_pem_file(certificate).ok()?;
    let parsed = rustls::server::ParsedCertificate::try_from(&der).ok()?;
    let names = |vip: &Vip| rustls::client::verify_server_name(&parsed, &vip.address.into()).is_ok();
    if checks_name && config.vip.as_ref().is_none_or(names) {
        Some(ClientTls::VerifyFull)
    } else {
        Some(ClientTls::VerifyCa)
    }
}

/// The expiry of each file that can be read.
fn expiries(files: impl Iterator<Item = (String, PathBuf)>) -> Vec<CertificateStatus> {
    files
        .filter_map(|(key, file)| {
            let ends_s = ends(&key, &file)?;
            Some(CertificateStatus { key, file, ends_s })
        })
        .collect()
}

/// Why a file cannot be used, if that is certain.
fn defect(key: &str, file: &Path, content: PemContent) -> Option<String> {
    let (bytes, meta) = match std::fs::read(file).and_then(|bytes| Ok((bytes, file.metadata()?))) {
        Ok(read) => read,
        Err(why) => return Some(format!("cannot be read: {why}")),
    };
    // "Secure TCP/IP Connections with SSL" in PostgreSQL's manual.
    let forbidden = if meta.uid() == 0 { 0o037 } else { 0o077 };
    let why = match content {
        PemContent::Certificate if ends(key, file).is_none() => "contains no valid certificate",
        PemContent::PrivateKey if !String::from_utf8_lossy(&bytes).contains("PRIVATE KEY-----") => {
            "contains no private key"
        }
        PemContent::PrivateKey if key.ends_with(KEY_FILE) && meta.mode() & forbidden != 0 => {
            "has group or world access"
        }
        _ => return None,
    };
    Some(why.to_owned())
}

/// Whether a key is known not to be that of a certificate.
fn are_mismatched(certificate: &Path, key: &Path) -> bool {
    let pair = || {
        let key =
            rustls::crypto::ring::sign::any_supported_type(&PrivateKeyDer::from_pem_file(key).ok()?).ok()?;
        Some(CertifiedKey::new(
            vec![CertificateDer::from_pem_file(certificate).ok()?],
            key,
        ))
    };
    pair().is_some_and(|pair| pair.keys_match() == Err(InconsistentKeys::KeyMismatch.into()))
}

/// Every certificate file in the node file, with its configuration key.
fn named(config: &Config) -> impl Iterator<Item = (String, PathBuf)> {
    let files = config
        .pem_files
        .iter()
        .filter(|file| file.content == PemContent::Certificate);
    files.map(|file| (file.key.clone(), file.path.clone()))
}

/// Whether a file holds certificate authorities. It lists old and new ones side by side, so the last expiry counts; in a
/// chain the first one does.
fn holds_authorities(key: &str) -> bool {
    ["cafile", "cacert", "sslrootcert", "ssl_ca_file"]
        .iter()
        .any(|name| key.ends_with(name))
}

/// When the file becomes useless, seconds since 1970.
fn ends(key: &str, file: &Path) -> Option<i64> {
    let found = CertificateDer::pem_file_iter(file).ok()?.flatten();
    let ends = found.filter_map(|der| {
        let (_, certificate) = X509Certificate::from_der(&der).ok()?;
        Some(certificate.validity().not_after.timestamp())
    });
    if holds_authorities(key) {
        ends.max()
    } else {
        ends.min()
    }
}

/// What fails after the expiry.
fn consequence(key: &str) -> &'static str {
    let section = key.split('.').next().unwrap_or_default();
    match section {
        "raft" => "new connections between nodes fail, so a restarted node cannot rejoin the cluster",
        "restapi" => "REST API connections that verify certificates fail",
        "ctl" => "the command-line client cannot connect to the nodes",
        "proxy" => "proxy connections that verify certificates fail",
        _ if key.starts_with("postgresql.authentication") => {
            "this node cannot log in to PostgreSQL with this certificate"
        }
        _ => "clients and standbys that verify certificates cannot connect to this PostgreSQL server",
    }
}

/// One sentence for each file that expires soon or has expired, with all its keys. The text changes daily, so the log
/// repeats it once a day.
fn warnings(all: &[CertificateStatus], now_s: i64) -> Vec<String> {
    let mut told: Vec<(&Path, String)> = Vec::new();
    for one in all.iter().filter(|one| one.ends_s - now_s < EARLY_S) {
        if told.iter().any(|(file, _)| *file == one.file) {
            continue;
        }
        let keys: Vec<&str> = all
            .iter()
            .filter(|other| other.file == one.file)
            .map(|other| other.key.as_str())
            .collect();
        let (keys, file, then) = (keys.join(", "), one.file.display(), consequence(&one.key));
        let date = jiff::Timestamp::from_second(one.ends_s)
            .map(|time| time.strftime("%Y-%m-%d %H:%M UTC").to_string())
            .unwrap_or_default();
        let left_s = one.ends_s - now_s;
        let sentence = if left_s > 0 {
            let when = days(left_s);
            format!("{keys}: {file} expires in {when}, on {date}; after that, {then}. Hint: renew it")
        } else {
            let when = days(-left_s);
            format!("{keys}: {file} expired {when} ago, on {date}; {then}. Hint: renew it")
        };
        told.push((&one.file, sentence));
    }
    told.into_iter().map(|(_, sentence)| sentence).collect()
}

fn days(seconds: i64) -> String {
    match seconds / DAY_S {
        0 => "less than a day".to_owned(),
        1 => "1 day".to_owned(),
        days => format!("{days} days"),
    }
}

/// Identifies the version of a file; `None` if there is no file.
type Version = Option<(u64, i64, i64, u64, [u32; 3])>;

fn version(file: &Path) -> Version {
    let meta = file.metadata().ok()?;
    Some((
        meta.ino(),
        meta.mtime(),
        meta.mtime_nsec(),
        meta.len(),
        [meta.mode(), meta.uid(), meta.gid()],
    ))
}

/// Versions of all files of certificates, keys and revocations, including those that cannot be read yet.
fn versions(config: &Config, server: &[(&'static str, PathBuf)]) -> BTreeMap<PathBuf, Version> {
    let named = config.pem_files.iter().map(|file| &file.path);
    let files = named.chain(server.iter().map(|(_, file)| file));
    files.map(|file| (file.clone(), version(file))).collect()
}

/// Detects when every user of the files must read them again.
///
/// What all users have read is kept apart from what this task has read: it also reads the files for reasons of its own,
/// and must not treat a new file as known that only it has seen.
#[derive(Default)]
pub(crate) struct Changes {
    /// The versions that all users have read.
    taken_up: BTreeMap<PathBuf, Version>,
    /// The versions at the last check.
    last: BTreeMap<PathBuf, Version>,
}

impl Changes {
    /// Begins with the files of the node file as they are now, before their users read them.
    pub(crate) fn since_now(config: &Config) -> Self {
        Self {
            taken_up: versions(config, &[]),
            ..Self::default()
        }
    }

    /// Adds files that were unknown: whoever configured them has read them then.
    fn know(&mut self, found: BTreeMap<PathBuf, Version>) {
        for (file, version) in found {
            self.taken_up.entry(file).or_insert(version);
        }
    }

    /// Whether files have changed since their users read them. A certificate and its key are two files: both are complete
    /// when two consecutive checks find the same versions.
    fn look(&mut self, found: BTreeMap<PathBuf, Version>) -> bool {
        self.know(found.clone());
        let has_changed = found
            .iter()
            .any(|(file, version)| self.taken_up.get(file) != Some(version));
        let is_settled = found == self.last;
        self.last = found;
        if has_changed && is_settled {
            self.taken_up.clone_from(&self.last);
        }
        has_changed && is_settled
    }
}

/// What determines the certificates of the local server.
#[derive(Default, PartialEq)]
struct ServerSettings {
    /// The versions of its configuration files.
    files: Vec<Version>,
    /// Its process, if it runs.
    postmaster: Option<i32>,
}

/// Watches the certificates while the daemon runs.
pub(crate) struct CertificateWatch {
    /// Has every user of the files read them again.
    pub(crate) renewal: Arc<Renewal>,
    /// Names the server's certificates; `None` for a witness.
    pub(crate) postgres: Option<Postgres>,
    /// Begun before anything read the files.
    pub(crate) changes: Changes,
    /// Receives the certificates for the rest of the node.
    pub(crate) publish: watch::Sender<Arc<Certificates>>,
}

impl CertificateWatch {
    /// Runs for ever.
    pub(crate) async fn run(mut self) {
        let mut config = self.renewal.watch();
        let mut said = Vec::new();
        let mut changes = std::mem::take(&mut self.changes);
        let (mut server, mut has_server) = (Vec::new(), false);
        loop {
            let (current, settings) = (config.latest_and_update(), self.settings());
            let postgres = self.postgres.clone();
            let read = move || postgres.map_or(Ok(Vec::new()), |postgres| postgres.conf().certificates());
            let found = tokio::task::spawn_blocking(read).await;
            // Each parameter is read by itself, and a clone begins with the parameters of its source.
            if self.settings() != settings {
                tokio::time::sleep(LOOK_FOR_SERVER).await;
                continue;
            }
            // After a failure the files that were known last stay in use.
            let valid_ms = match found {
                Ok(Ok(found)) if found.is_empty() && settings.postmaster.is_none() => READ_MS,
                Ok(Ok(found)) if !found.is_empty() || self.declines_tls().await => {
                    (server, has_server) = (found, true);
                    READ_MS
                }
                _ => RETRY_MS,
            };
            let (of_node, of_server) = (Arc::clone(&current), server.clone());
            let renewal = self.renewal.clone();
            let read = move || {
                let mut known = Certificates::read(&of_node, of_server);
                let foreign = renewal.foreign_certificates();
                known.unusable.extend(foreign.as_ref().map(ToString::to_string));
                Certificates { has_server, ..known }
            };
            if let Ok(known) = tokio::task::spawn_blocking(read).await {
                for warning in known.warnings.iter().filter(|warning| !said.contains(*warning)) {
                    tracing::warn!("{warning}");
                }
                said.clone_from(&known.warnings);
                self.publish.send_replace(Arc::new(known));
            }
            changes.know(versions(&current, &server));
            let look = || changes.look(versions(&current, &server));
            self.await_reason(&mut config, &settings, valid_ms, look).await;
        }
    }

    /// Only the running server can show that TLS is off: its configuration files may be missing or damaged.
    async fn declines_tls(&self) -> bool {
        match &self.postgres {
            Some(postgres) => postgres::declines_tls(postgres.setup()).await,
            None => true,
        }
    }

    /// Waits until the files must be read again: after a change of the node file, the server's `settings` or the files
    /// themselves, or after `valid_ms`.
    async fn await_reason(
        &self,
        config: &mut watch::Receiver<Arc<Config>>,
        settings: &ServerSettings,
        valid_ms: u64,
        mut have_changed: impl FnMut() -> bool,
    ) {
        let begun = clock::now();
        let is_empty = !settings.files.is_empty() && settings.files.iter().all(Option::is_none);
        while clock::now().since(begun) < valid_ms {
            // One change of the settings is often followed by another: initdb or a clone writes them first, then the daemon.
            let is_early = clock::now().since(begun) < RETRY_MS;
            let pause = if is_empty || is_early {
                LOOK_FOR_SERVER
            } else {
                LOOK
            };
            if tokio::time::timeout(pause, config.changed()).await.is_ok() {
                return;
            }
            if have_changed() {
                tracing::info!("certificate files have changed; reloading them");
                self.renewal.repeat();
                return;
            }
            // The server may present another certificate now, or none.
            if self.settings() != *settings {
                return;
            }
        }
    }

    fn settings(&self) -> ServerSettings {
        let Some(postgres) = &self.postgres else {
            return ServerSettings::default();
        };
        ServerSettings {
            files: postgres.conf().files().iter().map(|file| version(file)).collect(),
            postmaster: postgres.postmaster().running().ok().flatten(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A certificate that expires `days` after `now_s`.
    fn certificate(now_s: i64, days: i64) -> String {
        let key = rcgen::KeyPair::generate().unwrap();
        let mut params = rcgen::CertificateParams::new(vec!["node1".to_owned()]).unwrap();
        let year = |s: i64| {
            let date = jiff::Timestamp::from_second(s).unwrap();
            date.to_zoned_datetime(jiff::tz::TimeZone::UTC).date()
        };
        let end = year(now_s + days * DAY_S);
        params.not_after = rcgen::date_time_ymd(
            end.year().into(),
            end.month().unsigned_abs(),
            end.day().unsigned_abs(),
        );
        params.self_signed(&key).unwrap().pem()
    }

    #[test]
    fn changed_files_are_reloaded_once_they_stop_changing() {
        let mut changes = Changes::default();
        let mut look = |versions: &[(&str, i64)]| {
            let found = versions
                .iter()
                .map(|(file, version)| (PathBuf::from(file), Some((0, *version, 0, 0, [0; 3]))));
            changes.look(found.collect())
        };
        assert!(!look(&[("cert", 1), ("key", 1)]), "known from the start");
        assert!(!look(&[("cert", 2), ("key", 1)]), "the key may still come");
        assert!(!look(&[("cert", 2), ("key", 2)]), "something may still come");
        assert!(look(&[("cert", 2), ("key", 2)]));
        assert!(!look(&[("cert", 2), ("key", 2)]), "taken up");
        assert!(
            !look(&[("cert", 2), ("key", 2), ("server", 7)]),
            "read by whoever named it"
        );
    }

    #[test]
    fn a_file_replaced_during_startup_is_reloaded() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("api.pem");
        std::fs::write(&file, "old").unwrap();
        let text = format!(
            "scope: demo\nname: node1\nrestapi: {{listen: '127.0.0.1:8008', certfile: {}}}\n\
             raft: {{self_addr: '127.0.0.1:2222', partner_addrs: ['127.0.0.1:2223'], data_dir: /r}}\n",
            file.display()
        );
        let env = BTreeMap::from([("MATRIARCH_CONFIGURATION".to_owned(), text)]);
        let config = matriarch_core::config::load(Path::new(""), &env).unwrap().config;
        let mut changes = Changes::since_now(&config);
        std::fs::write(&file, "renewed").unwrap();
        let found = versions(&config, &[]);
        changes.know(found.clone());
        assert!(!changes.look(found.clone()), "something may still come");
        assert!(changes.look(found));
    }

    #[test]
    fn certificates_cause_a_warning_a_month_before_expiry() {
        let dir = tempfile::tempdir().unwrap();
        // Midnight.
        let now_s = 1_800_000_000 / DAY_S * DAY_S;
        let write = |name: &str, days: &[i64]| {
            let text: String = days.iter().map(|days| certificate(now_s, *days)).collect();
            let path = dir.path().join(name);
            std::fs::write(&path, text).unwrap();
            path
        };
        // The node's certificate, then that of its issuer: the earlier expiry counts.
        let chain = write("chain.pem", &[300, 12]);
        // The old authority and the new one.
        let authorities = write("ca.pem", &[-40, 400]);
        let old = write("old.pem", &[-3]);
        let text = format!(
            "scope: demo\nname: node1\nrestapi: {{listen: '127.0.0.1:8008', certfile: {old}}}\nctl: {{certfile: {old}}}\n\
             raft: {{self_addr: '127.0.0.1:2222', partner_addrs: ['127.0.0.1:2223'], data_dir: /r, certfile: {chain}, \
             keyfile: /k, cafile: {ca}}}\n",
            old = old.display(),
            chain = chain.display(),
            ca = authorities.display(),
        );
        let env = BTreeMap::from([("MATRIARCH_CONFIGURATION".to_owned(), text)]);
        let config = matriarch_core::config::load(Path::new(""), &env).unwrap().config;
        let server = write("server.pem", &[29]);
        let known = Certificates::read(&config, vec![("ssl_cert_file", server)]);
        let ends: Vec<(&str, i64)> = known
            .all
            .iter()
            .map(|one| (one.key.as_str(), (one.ends_s - now_s) / DAY_S))
            .collect();
        assert_eq!(
            ends,
            [
                ("raft.certfile", 12),
                ("raft.cafile", 400),
                ("restapi.certfile", -3),
                ("ctl.certfile", -3),
                ("postgresql.parameters.ssl_cert_file", 29)
            ]
        );
        let told = warnings(&known.all, now_s).join("\n");
        assert_eq!(
            told.replace(dir.path().to_str().unwrap(), "DIR"),
            "raft.certfile: DIR/chain.pem expires in 12 days, on 2027-01-27 00:00 UTC; after that, new connections between nodes \
             fail, so a restarted node cannot rejoin the cluster. Hint: renew it\n\
             restapi.certfile, ctl.certfile: DIR/old.pem expired 3 days ago, on 2027-01-12 00:00 UTC; REST API connections that \
             verify certificates fail. Hint: renew it\n\
             postgresql.parameters.ssl_cert_file: DIR/server.pem expires in 29 days, on 2027-02-13 00:00 UTC; after that, \
             clients and standbys that verify certificates cannot connect to this PostgreSQL server. Hint: renew it"
        );
    }
}
