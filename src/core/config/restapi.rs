//! The sections `restapi:` and `ctl:`: the REST API and its clients.

use super::allowlist::Allowed;
use super::keys::REST_PORT;
use super::model::Credentials;
use super::node_file::credentials;
use super::raft::join_or_empty;
use super::reader::Reader;
use super::secret::Secret;
use super::units;
use crate::section::section;
use std::collections::BTreeMap;
use std::path::PathBuf;

section! {
    /// `restapi:`.
    #[derive(Clone, Debug, PartialEq)]
    pub struct RestApi in "restapi";
    fn read_fields(reader, key, listen: String, connect_address: String);

    ["listen", Address, Optional("0.0.0.0:8008"), "Address on which the REST API listens. Default: the host of raft.self_addr, port 8008."]
    listen: String = listen;

    ["connect_address", Address, Optional("10.0.0.11:8008"), "Address at which other nodes and clients reach the REST API. Default: \
        listen, or the host of raft.self_addr if listen is 0.0.0.0."]
    connect_address: String = connect_address;

    ["authentication.username", Text, Optional("operator"), "User name required for unsafe methods (POST, PUT, PATCH, DELETE)."];
    ["authentication.password", Secrets, Optional("api-secret"), "Password of this user. During rotation, set it to a list of the old and \
        the new password; both are accepted."];
    /// Credentials required for unsafe methods.
    authentication: Option<Credentials> = credentials(reader, "restapi.authentication");

    ["allow_plain_http", Flag, Default("false"), "Whether the password is accepted from other hosts without TLS. \
        Anyone who captures that traffic learns the password."]
    allow_plain_http: bool = reader.flag(key);

    ["certfile", Pem(Certificate), Optional("/etc/matriarch/api.crt"), "Server certificate (PEM). \
        Setting it enables TLS for the REST API."];
    ["keyfile", Pem(PrivateKey), Optional("/etc/matriarch/api.key"), "Private key (PEM) of the certificate. Default: read from certfile."];
    ["keyfile_password", Secret, Optional("key-secret"), "Password of the private key."];
    ["cafile", Pem(Certificate), Optional("/etc/matriarch/ca.crt"), "CA certificates (PEM) for verifying client certificates."];
    ["crlfile", Pem(Revocations), Optional("/etc/matriarch/ca.crl"), "Certificate revocation list (PEM); \
        a client with a revoked certificate is rejected."];
    ["verify_client", Choice(&["none", "optional", "required"]), Default("none"), "When a client certificate is required. none: never; \
        optional: for unsafe methods; required: for all requests."];
    /// TLS, if `certfile` is set.
    tls: Option<TlsOptions> = tls(reader);

    ["http_extra_headers", Table, Optional("{X-Frame-Options: SAMEORIGIN}"), "Headers added to every response."]
    http_extra_headers: BTreeMap<String, String> = reader.parameters(key);

    ["https_extra_headers", Table, Optional("{Strict-Transport-Security: max-age=31536000}"),
        "Headers added to every response sent over TLS."]
    https_extra_headers: BTreeMap<String, String> = reader.parameters(key);

    ["server_tokens", Choice(&["original", "minimal", "productonly"]), Default("original"), "Amount of detail in the Server header; \
        productonly omits the version."]
    server_tokens: String = reader.choice(key).unwrap_or_default().to_owned();

    ["allowlist", List, Optional("[10.0.0.0/24]"), "Hosts, addresses and networks that may use unsafe methods. If not set, \
        no allow list is applied."]
    allowlist: Vec<Allowed> = allowlist(reader, key);

    ["allowlist_include_members", Flag, Default("false"), "Whether the addresses of the cluster members are added to the allow list."]
    allowlist_include_members: bool = reader.flag(key);

    // Part of `tls`.
    ["ciphers", Text, Optional("ECDHE-RSA-AES256-GCM-SHA384:TLS_AES_256_GCM_SHA384"), "Allowed cipher suites, in OpenSSL's cipher list \
        format. A list without TLS 1.3 suites restricts only TLS 1.2."];
    { other("restapi.request_queue_size", Any, Ignored(OWN_SERVER)) };
    { other("restapi.thread_pool_size", Any, Ignored(OWN_SERVER)) };
}

section! {
    /// `ctl:`; absent keys are taken from `restapi:`.
    #[derive(Clone, Debug, PartialEq)]
    pub struct Ctl in "ctl";
    fn read_fields(reader, key);

    ["authentication.username", Text, Optional("operator"), "User name that the command-line client sends. Default: \
        restapi.authentication.username."];
    ["authentication.password", Secrets, Optional("api-secret"), "Password of this user, or a list of the old and the new password \
        during rotation."];
    /// Credentials sent with unsafe methods.
    authentication: Option<Credentials> = credentials(reader, "ctl.authentication");

    ["insecure", Flag, Default("false"), "Whether to skip verification of the REST API's certificate."]
    insecure: bool = reader.flag(key);

    ["cacert", Pem(Certificate), Optional("/etc/matriarch/ca.crt"), "CA certificates (PEM) for verifying the REST API's certificate."]
    cacert: Option<PathBuf> = reader.path(key);

    ["certfile", Pem(Certificate), Optional("/etc/matriarch/api.crt"), "Client certificate (PEM) of the command-line client."]
    certfile: Option<PathBuf> = reader.path(key);

    ["keyfile", Pem(PrivateKey), Optional("/etc/matriarch/api.key"), "Private key (PEM) of the certificate."]
    keyfile: Option<PathBuf> = reader.path(key);

    ["keyfile_password", Secret, Optional("key-secret"), "Password of the private key."]
    keyfile_password: Option<Secret> = reader.secret(key);
}

/// Which clients of the REST API must present a certificate.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum VerifyClient {
    /// None.
    #[default]
    None,
    /// Callers of unsafe methods.
    Optional,
    /// All clients.
    Required,
}

/// The TLS keys of `restapi:`.
#[derive(Clone, Debug, PartialEq)]
pub struct TlsOptions {
    /// Certificate chain (PEM).
    pub certfile: PathBuf,
    /// Private key (PEM); if absent, it is in `certfile`.
    pub keyfile: Option<PathBuf>,
    /// Password of the private key.
    pub keyfile_password: Option<Secret>,
    /// CA certificates that sign client certificates.
    pub cafile: Option<PathBuf>,
    /// Certificate revocation list of those CAs (PEM).
    pub crlfile: Option<PathBuf>,
    /// Which clients must present a certificate.
    pub verify_client: VerifyClient,
    /// IANA numbers of the enabled cipher suites in order of preference; `None` enables all.
    pub ciphers: Option<Vec<u16>>,
}

impl RestApi {
    /// The credentials that unsafe methods require. A password from the example configuration is public and counts as none.
    pub fn required_login(&self) -> Option<&Credentials> {
        self.authentication
            .as_ref()
            .filter(|login| !login.passwords().any(Secret::is_example))
    }

    /// Whether unsafe methods require a client certificate.
    pub fn requires_certificate(&self) -> bool {
        self.tls
            .as_ref()
            .is_some_and(|tls| tls.verify_client != VerifyClient::None)
    }

    /// Whether nothing restricts the callers of unsafe methods. Only those on this machine are then allowed.
    pub fn is_open(&self) -> bool {
        self.allowlist.is_empty()
            && !self.allowlist_include_members
            && !self.requires_certificate()
            && self.required_login().is_none()
    }
}

pub(super) fn read(reader: &mut Reader, own_host: &str) -> RestApi {
    let listen = reader.listener("restapi.listen", REST_PORT);
    let connect = reader.address("restapi.connect_address", Some(REST_PORT));
    let (listen_host, port) = listen.unwrap_or_else(|| (own_host.to_owned(), REST_PORT));
    let (connect_host, connect_port) = connect.unwrap_or_else(|| {
        let host = if units::is_wildcard(&listen_host) {
            own_host.to_owned()
        } else {
            listen_host.clone()
        };
        (host, port)
    });
    let connect_address = join_or_empty(&connect_host, connect_port);
    reader.reachable("restapi.connect_address", (connect_host, connect_port));
    RestApi::read_fields(reader, join_or_empty(&listen_host, port), connect_address)
}

pub(super) fn ctl(reader: &mut Reader) -> Ctl {
    Ctl::read_fields(reader)
}

/// All keys are validated, even if there is no certificate.
fn tls(reader: &mut Reader) -> Option<TlsOptions> {
    let keyfile = reader.path("restapi.keyfile");
    let certfile = reader.path("restapi.certfile");
    if keyfile.is_some() && certfile.is_none() {
        reader.problem(
            "restapi.certfile",
            "is required when keyfile is set. Hint: set certfile, or remove keyfile",
        );
    }
    let verify_client = match reader.choice("restapi.verify_client") {
        Some("optional") => VerifyClient::Optional,
        Some("required") => VerifyClient::Required,
        _ => VerifyClient::None,
    };
    let crlfile = reader.path("restapi.crlfile");
    if crlfile.is_some() && (certfile.is_none() || verify_client == VerifyClient::None) {
        let message =
            "has no effect: client certificates are requested only when certfile and verify_client are set";
        reader.warn("restapi.crlfile", message);
    }
    Some(TlsOptions {
        keyfile,
        keyfile_password: reader.secret("restapi.keyfile_password"),
        cafile: reader.path("restapi.cafile"),
        crlfile,
        verify_client,
        ciphers: ciphers(reader),
        certfile: certfile?,
    })
}

fn ciphers(reader: &mut Reader) -> Option<Vec<u16>> {
    const KEY: &str = "restapi.ciphers";
    let list = reader.nonblank(KEY)?;
    let parsed = reader.valid(KEY, super::ciphers::parse(&list))?;
    if !parsed.without_effect.is_empty() {
        let message = format!(
            "ignoring unsupported entries: {}. Hint: {}",
            parsed.without_effect.join(", "),
            super::ciphers::supported()
        );
        reader.warn(KEY, message);
    }
    if !reader.has("restapi.certfile") {
        reader.warn(
            KEY,
            "has no effect without certfile: TLS is not enabled for the REST API",
        );
    }
    Some(parsed.suites)
}

fn allowlist(reader: &mut Reader, key: &str) -> Vec<Allowed> {
    let words = reader.words(key).into_iter();
    words
        .filter_map(|word| reader.valid(key, Allowed::parse(&word)))
        .collect()
}
