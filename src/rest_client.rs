//! One HTTP request to one node: of the command line, and of a node to another one.

use axum::http::{Method, Uri, header};
use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use http_body_util::{BodyExt, Full, Limited};
use hyper::Request;
use hyper::body::Bytes;
use hyper::client::conn::http1;
use hyper_util::rt::TokioIo;
use matriarch_base::helper::{Names, connect_unchecked};
use matriarch_base::tls::client::{ClientIdentity, Verification, client_config};
use matriarch_core::cluster::{ResultCode, Revision};
use matriarch_core::config::{Credentials, Ctl, Invalid, OwnDaemon, REST_PORT, STARS, Secret};
use matriarch_core::procedure::status::Procedures;
use rustls_pki_types::ServerName;
use serde_json::Value;
use std::ffi::CString;
use std::io;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::UnixStream;
use tokio::time::timeout;
use tokio_rustls::TlsConnector;

/// Timeout for connecting, and default timeout of a response.
pub(crate) const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);
/// Timeout of the response to a change; longer than a change of the agreed state takes to commit.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(30);
/// Status of a wrong user name or password.
const UNAUTHORIZED: u16 = 401;
/// Largest accepted response body, bytes.
const MAX_BODY: usize = 8 * 1024 * 1024;

/// Settings of the connections to nodes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Trust {
    /// Accept any certificate.
    pub insecure: bool,
    /// Certificate authorities (PEM).
    pub cacert: Option<PathBuf>,
    /// Client certificate, for nodes that require one.
    pub identity: Option<ClientIdentity>,
    /// User name and password, for requests that change something or read masked values.
    pub login: Option<Credentials>,
    /// The daemon that is asked through its unix socket, if it runs on this machine and this user may open the socket.
    pub own: Option<OwnDaemon>,
}

impl From<Ctl> for Trust {
    fn from(ctl: Ctl) -> Self {
        let key = ctl.keyfile;
        Self {
            insecure: ctl.insecure,
            cacert: ctl.cacert,
            identity: ctl.certfile.map(|certificate| ClientIdentity {
                key: key.unwrap_or_else(|| certificate.clone()),
                certificate,
                password: ctl.keyfile_password,
            }),
            login: ctl.authentication,
            own: None,
        }
    }
}

/// A request to a node's REST API.
#[derive(Clone, Debug)]
pub(crate) struct ApiRequest<'a> {
    pub(crate) method: Method,
    /// Path, such as `/config`.
    pub(crate) path: &'a str,
    /// JSON body, if any.
    pub(crate) body: Option<&'a Value>,
    /// Timeout of the response, counted from sending the request.
    pub(crate) request_timeout: Duration,
    /// `If-Match`: the node refuses with 409 if the resource has another entity tag by then.
    pub(crate) if_match: Option<&'a str>,
}

impl<'a> ApiRequest<'a> {
    pub(crate) fn get(path: &'a str) -> Self {
        Self {
            method: Method::GET,
            path,
            body: None,
            request_timeout: REQUEST_TIMEOUT,
            if_match: None,
        }
    }

    /// The same request with another timeout.
    pub(crate) fn within(self, request_timeout: Duration) -> Self {
        Self {
            request_timeout,
            ..self
        }
    }

    /// A request that changes something.
    pub(crate) fn change(method: Method, path: &'a str, body: Option<&'a Value>) -> Self {
        Self {
            method,
            body,
            request_timeout: CHANGE_TIMEOUT,
            ..Self::get(path)
        }
    }
}

/// Marks a response that was requested with `no-cache`, but whose currency no Raft leader has confirmed.
pub(crate) const STALE_HEADER: &str = "matriarch-stale";

/// A node's response.
#[derive(Clone, Debug)]
pub(crate) struct ApiResponse {
    pub(crate) status: u16,
    /// The body; of an HTML error page only its message.
    pub(crate) text: String,
    pub(crate) tag: Option<String>,
    /// See [`STALE_HEADER`].
    pub(crate) is_stale: bool,
    /// How a request has ended; several outcomes share one of Patroni's status codes.
    pub(crate) outcome: Option<ResultCode>,
    /// The procedure that a request has started or changed, and the revision from which on that shows.
    pub(crate) procedure: Option<(Revision, Revision)>,
}

/// Why there is no response.
#[derive(Clone, Debug, thiserror::Error)]
pub(crate) enum RequestError {
    /// No connection: the node has not received the request, and another node may be asked.
    #[error("{0}")]
    NotReached(String),
    /// The request was sent; whether the node acted on it is unknown.
    #[error("{0}")]
    Unknown(String),
}

/// Sends a request to the node at `url` (scheme and authority). Tries the second password after a 401, because during a
/// change of passwords a node may know only one.
pub(crate) async fn exchange(
    url: &str,
    request: &ApiRequest<'_>,
    trust: &Trust,
) -> Result<ApiResponse, RequestError> {
    if let Some(stream) = own_socket(url, trust).await {
        // No password is asked for there.
        let http_request = http_request(request, "localhost", None)?;
        return round_trip(stream, http_request, request.request_timeout).await;
    }
    let Some(login) = &trust.login else {
        return exchange_as(url, request, trust, None).await;
    };
    let is_masked = |reply: &ApiResponse| {
        request.method.is_safe() && request.path == "/config" && reply.text.contains(STARS)
    };
    // Reading needs a password only for masked values, so otherwise none is sent to whatever listens at that address.
    if request.method.is_safe() {
        let reply = exchange_as(url, request, trust, None).await?;
        if !is_masked(&reply) {
            return Ok(reply);
        }
    }
    let reply = exchange_as(url, request, trust, Some(basic(&login.username, &login.password))).await?;
    match &login.other {
        Some(other) if reply.status == UNAUTHORIZED || is_masked(&reply) => {
            exchange_as(url, request, trust, Some(basic(&login.username, other))).await
        }
        _ => Ok(reply),
    }
}

/// Connects to the unix socket of the daemon on this machine, if `url` is its address and this user may open the socket.
async fn own_socket(url: &str, trust: &Trust) -> Option<UnixStream> {
    let own = trust.own.as_ref()?;
    let uri: Uri = url.parse().ok()?;
    let address = format!("{}:{}", uri.host()?, uri.port_u16().unwrap_or(REST_PORT));
    if !own.addresses.contains(&address) {
        return None;
    }
    // The file may be another node's, and this machine may have a daemon of that name too.
    let here = timeout(REQUEST_TIMEOUT, is_this_machine(&address)).await;
    if !here.unwrap_or(true) {
        return None;
    }
    connect_local(&own.data_dir, &own.name).await.ok()
}

/// This machine's addresses other than loopback.
pub(crate) fn addresses() -> Vec<IpAddr> {
    let found = matriarch_base::sys::local_networks()
        .into_iter()
        .flatten()
        .map(|(_, network)| network.addr());
    found
        .filter(|ip| !ip.is_loopback() && !matches!(ip, IpAddr::V6(ip) if ip.is_unicast_link_local()))
        .collect()
}

/// Whether an address leads to this machine. A name that cannot be resolved leads nowhere else.
pub(crate) async fn is_this_machine(address: &str) -> bool {
    let Ok(found) = tokio::net::lookup_host(address).await else {
        return true;
    };
    let own = addresses();
    let is_own = |ip: IpAddr| ip.is_loopback() || ip.is_unspecified() || own.contains(&ip);
    found.map(|found| found.ip()).any(is_own)
}

/// The TLS connector for https, or why there is none.
fn connector(trust: &Trust) -> Result<TlsConnector, Invalid> {
    if trust.cacert.is_none() && !trust.insecure {
        return Err(Invalid::new(
            "no CA certificate is configured for HTTPS. Hint: use --cacert FILE or --insecure, or set ctl.cacert or restapi.cafile",
        ));
    }
    let belief = if trust.insecure {
        Verification::Anybody
    } else {
        Verification::Named
    };
    let config = client_config(belief, trust.cacert.as_deref(), trust.identity.as_ref())?;
    Ok(TlsConnector::from(Arc::new(config)))
}

async fn exchange_as(
    url: &str,
    request: &ApiRequest<'_>,
    trust: &Trust,
    login: Option<String>,
) -> Result<ApiResponse, RequestError> {
    let unreachable = RequestError::NotReached;
    let uri: Uri = url
        .parse()
        .map_err(|_| unreachable("invalid URL; expected a URL such as http://host:8008".to_owned()))?;
    let tls = match uri.scheme_str() {
        Some("https") => Some(connector(trust).map_err(|why| unreachable(why.into()))?),
        Some("http") => None,
        _ => {
            return Err(unreachable(
                "unsupported URL scheme; expected http or https".to_owned(),
            ));
        }
    };
    let host = uri
        .host()
        .ok_or_else(|| unreachable("URL has no host".to_owned()))?;
    let bare = host.trim_start_matches('[').trim_end_matches(']');
    let port = uri.port_u16().unwrap_or(REST_PORT);
    let timed_out = || unreachable(format!("no response within {} s", REQUEST_TIMEOUT.as_secs()));
    let stream = timeout(REQUEST_TIMEOUT, matriarch_resolver::connect(bare, port))
        .await
        .map_err(|_| timed_out())?
        .map_err(|error| unreachable(error.to_string()))?;
    let http_request = http_request(request, &format!("{host}:{port}"), login)?;
    match tls {
        Some(tls) => {
            let name =
                ServerName::try_from(bare.to_owned()).map_err(|error| unreachable(error.to_string()))?;
            let stream = timeout(REQUEST_TIMEOUT, tls.connect(name, stream))
                .await
                .map_err(|_| timed_out())?
                .map_err(|error| unreachable(format!("TLS: {error}")))?;
            round_trip(stream, http_request, request.request_timeout).await
        }
        None => round_trip(stream, http_request, request.request_timeout).await,
    }
}

fn http_request(
    request: &ApiRequest<'_>,
    authority: &str,
    login: Option<String>,
) -> Result<Request<Full<Bytes>>, RequestError> {
    let mut http_request = Request::builder()
        .method(request.method.clone())
        .uri(request.path)
        .header(header::HOST, authority);
    if let Some(login) = login {
        http_request = http_request.header(header::AUTHORIZATION, format!("Basic {login}"));
    }
    // Bypasses the node's cache, so that a change just made through another node is visible.
    if request.method.is_safe() {
        http_request = http_request.header(header::CACHE_CONTROL, "no-cache");
    }
    if let Some(tag) = request.if_match {
        http_request = http_request.header(header::IF_MATCH, tag);
    }
    let body = match request.body {
        Some(value) => {
            http_request = http_request.header(header::CONTENT_TYPE, "application/json");
            Bytes::from(value.to_string())
        }
        None => Bytes::new(),
    };
    http_request
        .body(Full::new(body))
        .map_err(|error| RequestError::NotReached(error.to_string()))
}

async fn round_trip<S>(
    stream: S,
    http_request: Request<Full<Bytes>>,
    request_timeout: Duration,
) -> Result<ApiResponse, RequestError>
where
    S: AsyncRead + AsyncWrite + Unpin,
{
    let text = |error: hyper::Error| RequestError::Unknown(error.to_string());
    let (mut sender, connection) = http1::handshake(TokioIo::new(stream)).await.map_err(text)?;
    let response = async move {
        let answer = sender.send_request(http_request).await.map_err(text)?;
        let status = answer.status().as_u16();
        let value = |name: &str| answer.headers().get(name)?.to_str().ok();
        let number = |name| Some(Revision(value(name)?.rsplit('/').next()?.parse().ok()?));
        let tag = value("etag").map(str::to_owned);
        let is_stale = value(STALE_HEADER).is_some();
        let outcome = value(ResultCode::HEADER).and_then(|word| serde_json::from_value(word.into()).ok());
        let procedure = number("location").zip(number(Procedures::REVISION_HEADER));
        let body = Limited::new(answer.into_body(), MAX_BODY)
            .collect()
            .await
            .map_err(|error| RequestError::Unknown(error.to_string()))?;
        Ok(ApiResponse {
            status,
            text: error_message(&String::from_utf8_lossy(&body.to_bytes())).to_owned(),
            tag,
            is_stale,
            outcome,
            procedure,
        })
    };
    // The connection must be polled while waiting for the response; it may end first, after all data is read.
    let driven = async {
        let _ = connection.await;
        std::future::pending().await
    };
    let answered = async {
        tokio::select! {
            biased;
            answer = response => answer,
            () = driven => Err(RequestError::Unknown("connection closed before a response was received".to_owned())),
        }
    };
    match timeout(request_timeout, answered).await {
        Ok(answer) => answer,
        Err(_) => Err(RequestError::Unknown(format!(
            "no response within {} s",
            request_timeout.as_secs()
        ))),
    }
}

/// The text of a body; of an HTML error page only the message.
fn error_message(body: &str) -> &str {
    let message = body.split_once("<p>Message: ");
    match message.and_then(|(_, rest)| rest.split_once("</p>")) {
        Some((message, _)) if body.starts_with("<!DOCTYPE") => message,
        _ => body,
    }
}

/// User name and password, encoded as they follow `Basic ` in the header.
pub(crate) fn basic(username: &str, password: &Secret) -> String {
    BASE64_STANDARD.encode(format!("{username}:{}", password.reveal()))
}

/// Connects to the daemon of the node `name`, which runs on this machine with the Raft data directory `dir`.
pub(crate) async fn connect_local(dir: &Path, name: &str) -> io::Result<UnixStream> {
    connect_unchecked(dir, &socket_names(name)?).await
}

/// The socket is named after the node: a command may be given the file of another node, whose directory has the same path.
pub(crate) fn socket_names(node: &str) -> io::Result<Names> {
    Ok(Names {
        socket: CString::new(format!("api-{node}.sock"))?.into(),
        lock: "api.lock",
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_message_is_extracted_from_an_html_error_page() {
        let page = "<!DOCTYPE HTML>\n<html><body><p>Error code: 501</p>\n<p>Message: Unsupported method ('POST').</p>";
        assert_eq!(error_message(page), "Unsupported method ('POST').");
        assert_eq!(error_message("<p>Message: x</p>"), "<p>Message: x</p>");
    }
}
