//! A client for a node's REST API, with timeouts.

use crate::addresses::REST_PORT;
use base64::prelude::{BASE64_STANDARD, Engine};
use http_body_util::{BodyExt, Full};
use hyper::body::Bytes;
use hyper_util::rt::TokioIo;
use serde_json::Value;
use std::collections::BTreeMap;
use std::net::Ipv4Addr;
use std::sync::Arc;
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;

/// Time limit for an ordinary GET.
const DEADLINE: Duration = Duration::from_secs(1);
/// Time limit for all other requests.
const SEND_DEADLINE: Duration = Duration::from_secs(60);

/// What a client needs for an API with TLS and a password.
#[derive(Clone)]
pub struct Credentials {
    tls: TlsConnector,
    authorization: String,
}

impl Credentials {
    /// Verifies the server with `tls`, and logs in with HTTP basic authentication.
    pub fn new(tls: Arc<rustls::ClientConfig>, user: &str, password: &str) -> Self {
        Self {
            tls: tls.into(),
            authorization: format!("Basic {}", BASE64_STANDARD.encode(format!("{user}:{password}"))),
        }
    }
}

/// The REST API of one node.
#[derive(Clone)]
pub struct RestApi {
    node: String,
    ip: Ipv4Addr,
    credentials: Option<Credentials>,
}

impl RestApi {
    pub(crate) fn new(node: String, ip: Ipv4Addr) -> Self {
        Self {
            node,
            ip,
            credentials: None,
        }
    }

    /// Uses TLS and a password from now on.
    pub fn secure(&mut self, credentials: Credentials) {
        self.credentials = Some(credentials);
    }

    fn endpoint(&self) -> Endpoint<'_> {
        Endpoint {
            ip: self.ip,
            port: REST_PORT,
            credentials: self.credentials.as_ref(),
        }
    }

    /// GET a path: status and body.
    pub async fn get(&self, path: &str) -> Option<(u16, String)> {
        self.endpoint().get(path).await
    }

    /// The same with `Cache-Control: no-cache`, so that the response is not stale.
    pub async fn get_latest(&self, path: &str) -> Option<(u16, String)> {
        self.endpoint().get_latest(path).await
    }

    /// Sends a request with a JSON body: status and body of the response, or why there is none.
    pub async fn send(&self, method: &str, path: &str, body: &str) -> Result<(u16, String), RequestError> {
        self.endpoint().send(method, path, body).await
    }

    /// Like [`Self::send`], but panics if there is no response.
    pub async fn request(&self, method: &str, path: &str, body: &str) -> (u16, String) {
        let answer = self.send(method, path, body).await;
        answer.unwrap_or_else(|why| panic!("{} does not answer {method} {path}: {why}", self.node))
    }

    /// GET a path whose body is JSON.
    pub async fn get_json(&self, path: &str) -> Option<Value> {
        serde_json::from_str(&self.get(path).await?.1).ok()
    }

    /// The conditions of `GET /status`.
    pub async fn conditions(&self) -> Option<Vec<matriarch_core::cluster::Condition>> {
        serde_json::from_value(self.get_json("/status").await?.get("conditions")?.clone()).ok()
    }

    /// The voters according to this node: Raft ids by member name.
    pub async fn voters(&self) -> Option<BTreeMap<String, String>> {
        let known = self.get_json("/members").await?;
        let votes = |member: &&Value| matches!(member["vote"].as_str(), Some("voter" | "leader"));
        let text = |value: &Value| value.as_str().map(str::to_owned);
        let voters = known["members"].as_array()?.iter().filter(votes);
        voters
            .map(|member| Some((text(&member["name"])?, text(&member["raft_id"])?)))
            .collect()
    }

    /// A value of `GET /patroni` by JSON pointer, as text.
    pub async fn patroni(&self, pointer: &str) -> Option<String> {
        self.value("/patroni", pointer).await
    }

    /// A value of `GET /explain` by JSON pointer, as text.
    pub async fn explain(&self, pointer: &str) -> Option<String> {
        self.value("/explain", pointer).await
    }

    async fn value(&self, path: &str, pointer: &str) -> Option<String> {
        match self.get_json(path).await?.pointer(pointer)? {
            Value::Null => None,
            Value::String(text) => Some(text.clone()),
            other => Some(other.to_string()),
        }
    }

    /// Whether a load balancer would send writers here.
    pub async fn is_primary(&self) -> bool {
        matches!(self.get("/primary").await, Some((200, _)))
    }

    /// Whether its PostgreSQL streams from a primary.
    pub async fn is_streaming(&self) -> bool {
        self.patroni("/replication_state").await.as_deref() == Some("streaming")
    }
}

/// Status and body of a GET, or nothing when the node does not answer.
pub async fn get(ip: Ipv4Addr, port: u16, path: &str) -> Option<(u16, String)> {
    Endpoint::plain(ip, port).get(path).await
}

/// The same with `Cache-Control: no-cache`, so that the response includes changes made through any node.
pub async fn get_latest(ip: Ipv4Addr, port: u16, path: &str) -> Option<(u16, String)> {
    Endpoint::plain(ip, port).get_latest(path).await
}

/// Sends a request that may take long, and returns the status and body of the response.
pub async fn send(
    ip: Ipv4Addr,
    port: u16,
    method: &str,
    path: &str,
    body: &str,
) -> Result<(u16, String), RequestError> {
    Endpoint::plain(ip, port).send(method, path, body).await
}

/// Why a request got no response.
pub type RequestError = Box<dyn std::error::Error + Send + Sync>;

#[derive(Clone, Copy)]
struct Endpoint<'a> {
    ip: Ipv4Addr,
    port: u16,
    credentials: Option<&'a Credentials>,
}

impl Endpoint<'_> {
    fn plain(ip: Ipv4Addr, port: u16) -> Self {
        Self {
            ip,
            port,
            credentials: None,
        }
    }

    async fn get(self, path: &str) -> Option<(u16, String)> {
        let exchange = self.exchange("GET", path, "", None);
        tokio::time::timeout(DEADLINE, exchange).await.ok()?.ok()
    }

    async fn get_latest(self, path: &str) -> Option<(u16, String)> {
        let exchange = self.exchange("GET", path, "", Some("no-cache"));
        tokio::time::timeout(SEND_DEADLINE, exchange).await.ok()?.ok()
    }

    async fn send(self, method: &str, path: &str, body: &str) -> Result<(u16, String), RequestError> {
        tokio::time::timeout(SEND_DEADLINE, self.exchange(method, path, body, None)).await?
    }

    async fn exchange(
        self,
        method: &str,
        path: &str,
        body: &str,
        cache_control: Option<&str>,
    ) -> Result<(u16, String), RequestError> {
        let Self {
            ip,
            port,
            credentials,
        } = self;
        let mut request = hyper::Request::builder()
            .method(method)
            .uri(path)
            .header(hyper::header::HOST, format!("{ip}:{port}"))
            .header(hyper::header::CONNECTION, "close");
        if let Some(value) = cache_control {
            request = request.header(hyper::header::CACHE_CONTROL, value);
        }
        if let Some(credentials) = credentials {
            request = request.header(hyper::header::AUTHORIZATION, &credentials.authorization);
        }
        let request = request.body(Full::<Bytes>::from(body.to_owned()))?;
        let stream = TcpStream::connect((ip, port)).await?;
        match credentials {
            Some(credentials) => {
                stream.set_nodelay(true)?;
                round_trip(credentials.tls.connect(ip.into(), stream).await?, request).await
            }
            None => round_trip(stream, request).await,
        }
    }
}

async fn round_trip(
    stream: impl AsyncRead + AsyncWrite + Send + Unpin + 'static,
    request: hyper::Request<Full<Bytes>>,
) -> Result<(u16, String), RequestError> {
    let (mut sender, connection) = hyper::client::conn::http1::handshake(TokioIo::new(stream)).await?;
    // The task ends with the connection, which ends with `sender`.
    tokio::spawn(connection);
    let answer = sender.send_request(request).await?;
    let status = answer.status().as_u16();
    let body = answer.into_body().collect().await?.to_bytes();
    Ok((status, String::from_utf8_lossy(&body).into_owned()))
}
