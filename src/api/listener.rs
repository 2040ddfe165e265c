//! Listening sockets: binding addresses, limiting connections, and serving each connection.

use super::connection_limit::ConnectionLimit;
use super::local::LocalSocket;
use super::serve::{ApiError, Client, ConnectionSettings};
use super::stream::ConnectionPhase;
use super::tls::subject;
use axum::http::{HeaderValue, Method, header};
use axum::response::Response;
use axum::{Extension, Router};
use hyper::Request;
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::{Service, service_fn};
use hyper_util::rt::{TokioIo, TokioTimer};
use hyper_util::service::TowerToHyperService;
use matriarch_base::clock;
use matriarch_watch::{Awaited, Latest};
use std::io::{self, ErrorKind};
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpListener, TcpStream, UnixStream, lookup_host};
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};
use tracing::{info, warn};

/// Timeout of the TLS handshake, and of the request header.
const HEADER_TIMEOUT: Duration = Duration::from_secs(3);
/// Maximum duration of a connection, handshake and answer included. It does not apply to event streams and to requests being
/// executed, which have deadlines of their own.
const CONNECTION_TIMEOUT: Duration = Duration::from_secs(900);
/// How long open answers may take after the API has been stopped.
const CLOSE_GRACE: Duration = Duration::from_secs(1);
/// Delay after a failed accept (out of file descriptors).
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);
/// Maximum size of a request header.
const MAX_HEAD_BYTES: usize = 16 * 1024;

/// Binds every address of a host name. Addresses that this machine does not have are skipped if at least one is left.
pub(super) async fn bind(listen: &str) -> Result<Vec<TcpListener>, ApiError> {
    let fail = |reason: String| ApiError::Listen {
        address: listen.to_owned(),
        reason,
    };
    let (host, port) = listen
        .rsplit_once(':')
        .ok_or_else(|| fail("expected host:port, such as 0.0.0.0:8008".to_owned()))?;
    if matches!(host, "" | "*") {
        let bound = match TcpListener::bind(format!("[::]:{port}")).await {
            // Linux accepts IPv4 on the same socket; without IPv6 only the IPv4 wildcard is left.
            Err(e) if e.kind() != ErrorKind::AddrInUse => TcpListener::bind(format!("0.0.0.0:{port}")).await,
            both_families => both_families,
        };
        return bound
            .map(|listener| vec![listener])
            .map_err(|e| fail(e.to_string()));
    }
    let mut found: Vec<SocketAddr> = lookup_host(listen)
        .await
        .map_err(|e| fail(e.to_string()))?
        .collect();
    found.sort_unstable();
    found.dedup();
    let mut listeners = Vec::new();
    let mut missing = None;
    for address in found {
        match TcpListener::bind(address).await {
            Ok(listener) => listeners.push(listener),
            Err(e) if e.kind() == ErrorKind::AddrNotAvailable => missing = Some(e),
            Err(e) => return Err(fail(e.to_string())),
        }
    }
    match missing {
        Some(e) if listeners.is_empty() => Err(fail(e.to_string())),
        _ if listeners.is_empty() => Err(fail("the host name does not resolve to any address".to_owned())),
        _ => Ok(listeners),
    }
}

/// A socket on which the API listens.
pub(super) enum Listener {
    /// One address of `restapi.listen`.
    Tcp(TcpListener),
    /// The socket for commands on this machine.
    Local(LocalSocket),
}

impl Listener {
    async fn accept(&self) -> io::Result<Connection> {
        match self {
            Self::Tcp(listener) => {
                let (stream, peer) = listener.accept().await?;
                Ok(Connection::Tcp(stream, peer))
            }
            Self::Local(socket) => {
                let (stream, uid) = socket.accept().await?;
                Ok(Connection::Local(stream, uid))
            }
        }
    }
}

/// An accepted connection, with the client's address or user id.
enum Connection {
    Tcp(TcpStream, SocketAddr),
    Local(UnixStream, u32),
}

impl Connection {
    fn client(&self) -> Client {
        let (address, ends, uid) = match self {
            Self::Tcp(stream, peer) => {
                let ends = stream.local_addr().ok().map(|own| (*peer, own));
                (peer.ip().to_canonical(), ends, None)
            }
            Self::Local(_, uid) => (Ipv4Addr::LOCALHOST.into(), None, Some(*uid)),
        };
        // A connection from this machine to one of its own addresses has that address at both ends, unless the client chooses another.
        let is_own = ends.is_some_and(|(_, own)| own.ip().to_canonical() == address);
        Client {
            address,
            is_local: address.is_loopback() || is_own,
            ends,
            uid,
            certificate: None,
        }
    }
}

/// Accepts connections from one listening socket.
pub(super) struct AcceptLoop {
    pub(super) router: Router,
    /// Settings of the next connection.
    pub(super) settings: watch::Receiver<Arc<ConnectionSettings>>,
    /// Shared by all accept loops.
    pub(super) connections: Arc<ConnectionLimit>,
    /// Set when the API stops.
    pub(super) stopped: watch::Receiver<bool>,
    /// Set when other sockets replace this one; open connections are served to their end.
    pub(super) moved: watch::Receiver<bool>,
    /// Dropped once the port is free.
    pub(super) port: mpsc::Sender<()>,
}

impl AcceptLoop {
    pub(super) async fn accept(mut self, listener: Listener) {
        let mut open = JoinSet::new();
        loop {
            let accepted = tokio::select! {
                biased;
                () = until_set(&mut self.stopped) => break,
                () = until_set(&mut self.moved) => break,
                accepted = listener.accept() => accepted,
            };
            match accepted {
                Ok(connection) => {
                    let router = self.router.clone();
                    let settings = self.settings.latest();
                    let phase = Arc::new(watch::channel(ConnectionPhase::Request).0);
                    let slot = self.connections.register(phase.clone());
                    open.spawn(async move {
                        serve_client(connection, router, &settings, phase).await;
                        drop(slot);
                    });
                }
                Err(error) => {
                    warn!(%error, "REST: could not accept a connection");
                    sleep(ACCEPT_PAUSE).await;
                }
            }
            while open.try_join_next().is_some() {}
        }
        drop((listener, self.port));
        let ended = async { while open.join_next().await.is_some() {} };
        tokio::select! {
            () = ended => {}
            () = async { until_set(&mut self.stopped).await; sleep(CLOSE_GRACE).await } => {}
        }
    }
}

async fn until_set(flag: &mut watch::Receiver<bool>) {
    // If the sender is gone, its tasks end too.
    let _ = flag.when(|set| *set).await;
}

/// Why a connection ended early.
#[derive(Debug, thiserror::Error)]
enum ConnectionError {
    #[error("TLS: {0}")]
    Tls(io::Error),
    #[error("TLS handshake timed out")]
    HandshakeTimeout,
    #[error("timed out")]
    Timeout,
    #[error(transparent)]
    Http(hyper::Error),
}

async fn serve_client(
    connection: Connection,
    router: Router,
    settings: &ConnectionSettings,
    phase: Arc<watch::Sender<ConnectionPhase>>,
) {
    let mut client = connection.client();
    let peer = client.place();
    let phase_rx = phase.subscribe();
    let router = router.layer(Extension(phase));
    let served = async {
        match (connection, &settings.tls) {
            (Connection::Local(stream, _), _) => serve_http(stream, router, client).await,
            (Connection::Tcp(stream, _), None) => serve_http(stream, router, client).await,
            (Connection::Tcp(stream, _), Some(tls)) => {
                match timeout(HEADER_TIMEOUT, tls.acceptor.accept(stream)).await {
                    Ok(Ok(stream)) => {
                        let shown = stream.get_ref().1.peer_certificates().and_then(<[_]>::first);
                        client.certificate = shown.map(|certificate| subject(certificate).into());
                        serve_http(stream, router, client).await
                    }
                    // A check of the port, by a load balancer or by another member.
                    Ok(Err(error)) if error.kind() == io::ErrorKind::UnexpectedEof => Ok(()),
                    Ok(Err(error)) => Err(ConnectionError::Tls(error)),
                    Err(_) => Err(ConnectionError::HandshakeTimeout),
                }
            }
        }
    };
    let ended = tokio::select! {
        ended = served => ended,
        () = connection_deadline(phase_rx) => Err(ConnectionError::Timeout),
    };
    if let Err(reason) = ended {
        info!(%peer, "REST: connection closed: {reason}");
    }
}

/// Completes when the connection must be closed. The service holds the sender of `phase`, so it lives as long as the connection.
async fn connection_deadline(mut phase: watch::Receiver<ConnectionPhase>) {
    let mut left = phase.clone();
    let time = async {
        sleep(CONNECTION_TIMEOUT).await;
        if phase
            .when(|phase| !phase.is_exempt())
            .await
            .is_ok_and(|phase| phase == ConnectionPhase::Responding)
        {
            sleep(CLOSE_GRACE).await;
        }
    };
    let listener = async {
        let ends = left
            .when(|phase| matches!(phase, ConnectionPhase::Ended | ConnectionPhase::Evicted))
            .await;
        if !matches!(ends, Ok(ConnectionPhase::Evicted)) {
            sleep(CLOSE_GRACE).await;
        }
    };
    tokio::select! {
        () = time => {}
        () = listener => {}
    }
}

async fn serve_http<S>(stream: S, router: Router, client: Client) -> Result<(), ConnectionError>
where
    S: AsyncRead + AsyncWrite + Unpin + Send + 'static,
{
    let service = TowerToHyperService::new(router.layer(Extension(client)));
    let answers = service_fn(|request: Request<Incoming>| {
        let is_probe = matches!(*request.method(), Method::HEAD | Method::OPTIONS);
        let answer = service.call(request);
        async move { answer.await.map(|response| with_date(response, is_probe)) }
    });
    http1::Builder::new()
        .timer(TokioTimer::new())
        .header_read_timeout(HEADER_TIMEOUT)
        .max_buf_size(MAX_HEAD_BYTES)
        .keep_alive(false)
        .title_case_headers(true)
        .auto_date_header(false)
        .serve_connection(TokioIo::new(stream), answers)
        .await
        .map_err(ConnectionError::Http)
}

/// HEAD and OPTIONS are answered with the status line only, as Patroni does; every other answer gets a `Date` header.
fn with_date(mut response: Response, is_probe: bool) -> Response {
    let headers = response.headers_mut();
    if is_probe {
        headers.clear();
    } else if let Some(date) = http_date(clock::wall_ms()) {
        headers.insert(header::DATE, date);
    }
    response
}

fn http_date(at_ms: u64) -> Option<HeaderValue> {
    let at = clock::timestamp(at_ms);
    HeaderValue::from_str(&at.strftime("%a, %d %b %Y %H:%M:%S GMT").to_string()).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn dates_use_the_http_format() {
        let date = http_date(1_795_228_873_370).unwrap();
        assert_eq!(date, "Sat, 21 Nov 2026 02:41:13 GMT");
    }

    #[tokio::test]
    async fn a_client_with_another_address_is_not_local() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let stream = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        let connection = Connection::Tcp(stream, "192.0.2.1:1".parse().unwrap());
        assert!(!connection.client().is_local);
    }
}
