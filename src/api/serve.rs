//! The running API: its settings, changing them at run time, and answering a request.

use super::access::{Access, Caller, Resolved, username};
use super::auth_rate_limit::PasswordThrottle;
use super::connection_limit::ConnectionLimit;
use super::listener::{AcceptLoop, Listener, bind};
use super::local::LocalSocket;
use super::metrics::Refused;
use super::origin;
use super::query::Query;
use super::requests::{self, Operator, Verb};
use super::resolve;
use super::route::{ApiRequest, Identity, answer, is_role_probe, segment};
use super::stream::{ConnectionPhase, EventStreams};
use super::tls::{Tls, TlsError, TlsOptions, tls};
use super::wire::{BodyKind, Reply};
use crate::rest_client::{self, STALE_HEADER};
use axum::extract::{Request, State};
use axum::http::request::Parts;
use axum::http::{HeaderMap, HeaderName, HeaderValue, Method, StatusCode, Uri, header};
use axum::response::{IntoResponse, Response};
use axum::{Extension, Router};
use matriarch_base::clock;
use matriarch_base::helper::is_ours;
use matriarch_core::cluster::{Facts, Moment, Revision};
use matriarch_raft::Throttle;
use matriarch_resolver::sockets;
use matriarch_watch::{Awaited, Latest};
use std::future::Future;
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tokio::net::TcpListener;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::task::JoinSet;

/// Headers added by HTTP proxies. The connection is the proxy's then, and the actual client may be anywhere.
const PROXY_HEADERS: [&str; 4] = ["forwarded", "x-forwarded-for", "x-real-ip", "via"];
/// How long a reader with `no-cache` waits for the newest revision; less than our own command line waits for an answer.
const FRESHNESS_TIMEOUT: Duration = Duration::from_secs(1);
/// How long a probe for the primary waits after the start. A daemon that restarts beside its running primary has the lease again
/// within a third of a second, one that takes over a server from Patroni within 2 s.
const ROLE_WAIT_MS: u64 = 3_000;

/// The configuration of the API.
#[derive(Clone, Debug)]
pub struct ApiOptions {
    /// The name of the node and of its cluster.
    pub identity: Identity,
    /// `host:port` to listen on; an empty host or `*` means every address (`restapi.listen`).
    pub listen: String,
    /// The Raft data directory, in which a unix socket is opened at the start (`raft.data_dir`).
    pub data_dir: Option<PathBuf>,
    /// TLS, if there is a certificate.
    pub tls: Option<TlsOptions>,
    /// The requirements for callers of unsafe methods.
    pub access: Access,
    /// Headers added to every answer that has any (`http_extra_headers`, with TLS `https_extra_headers` too).
    pub extra_headers: Vec<(String, String)>,
    /// `restapi.server_tokens`: `ProductOnly` leaves the version out of the `Server` header.
    pub server_tokens: Option<String>,
}

/// Why the API cannot be started or reconfigured.
#[derive(Debug, thiserror::Error)]
pub enum ApiError {
    /// The address cannot be listened on.
    #[error("restapi.listen: could not listen on {address}: {reason}")]
    Listen {
        /// The address.
        address: String,
        /// The system's reason.
        reason: String,
    },
    /// The TLS files cannot be used.
    #[error(transparent)]
    Tls(#[from] TlsError),
    /// The API has been stopped.
    #[error("the REST API has been shut down")]
    Closed,
    /// A configured header is invalid.
    #[error("restapi: '{name}: {value}' is not a valid HTTP header")]
    Header {
        /// Its name.
        name: String,
        /// Its value.
        value: String,
    },
}

/// The settings that apply to the next connection.
pub(super) struct ConnectionSettings {
    pub(super) tls: Option<Tls>,
    pub(super) access: Arc<Access>,
    headers: HeaderMap,
}

/// The client at the other end of a connection.
#[derive(Clone, Debug)]
pub(super) struct Client {
    pub(super) address: IpAddr,
    /// The client is on this machine.
    pub(super) is_local: bool,
    /// The client's and the API's end of a TCP connection.
    pub(super) ends: Option<(SocketAddr, SocketAddr)>,
    /// The user id of a client of the unix socket: root or the daemon's user.
    pub(super) uid: Option<u32>,
    /// Subject of the verified client certificate.
    pub(super) certificate: Option<Arc<str>>,
}

impl Client {
    /// Whether root or the daemon's user makes the request for itself, through the Unix socket.
    fn is_owner(&self, headers: &HeaderMap) -> bool {
        self.uid.is_some() && !PROXY_HEADERS.iter().any(|name| headers.contains_key(*name))
    }

    /// Where the client is, as shown in the log.
    pub(super) fn place(&self) -> String {
        match self.uid {
            Some(uid) => format!("the unix socket (uid {uid})"),
            None => self.address.to_string(),
        }
    }

    /// Whether it is on this machine, and not known to be root or the daemon's user.
    async fn is_other_user(&self) -> bool {
        let Some((client, server)) = self.ends else {
            return self.uid.is_none();
        };
        if !self.is_local && !rest_client::addresses().contains(&self.address) {
            return false;
        }
        let user = tokio::task::spawn_blocking(move || sockets::client_user(client, server)).await;
        !matches!(user, Ok(Ok(Some(uid))) if is_ours(uid))
    }

    /// The client as shown in the log: user name (verified or not), certificate subject, place.
    fn log_name(&self, headers: &HeaderMap) -> String {
        let authorization = headers.get(header::AUTHORIZATION);
        let user = authorization.and_then(|value| username(value.to_str().ok()?));
        let subject = self.certificate.as_deref().map(str::to_owned);
        let who: Vec<String> = [user, subject].into_iter().flatten().collect();
        if who.is_empty() {
            self.place()
        } else {
            format!("{} at {}", who.join(", "), self.place())
        }
    }
}

/// The running API; dropping it stops the API.
#[derive(Debug)]
pub struct ApiHandle {
    addresses: Vec<SocketAddr>,
    control: ApiControl,
    tasks: JoinSet<()>,
}

impl ApiHandle {
    /// The addresses it listened on when it was started.
    pub fn addresses(&self) -> &[SocketAddr] {
        &self.addresses
    }

    /// A handle to change the settings at run time.
    pub fn control(&self) -> ApiControl {
        self.control.clone()
    }

    /// Waits until the API has stopped and open answers have ended; bounded once `stop` has completed.
    pub async fn closed(mut self) {
        while self.tasks.join_next().await.is_some() {}
    }
}

/// Changes the settings of the running API.
#[derive(Clone, Debug)]
pub struct ApiControl {
    reloads: mpsc::Sender<Reload>,
}

#[derive(Debug)]
struct Reload {
    options: ApiOptions,
    done: oneshot::Sender<Result<Vec<SocketAddr>, ApiError>>,
}

impl ApiControl {
    /// Applies `options` and reads the certificates again; open connections keep their TLS settings to their end.
    /// Returns the new addresses, or nothing if `restapi.listen` did not change.
    ///
    /// # Errors
    /// What is wrong with the options; the old settings stay in force.
    pub async fn reload(&self, options: ApiOptions) -> Result<Vec<SocketAddr>, ApiError> {
        let (done, answered) = oneshot::channel();
        let reload = Reload { options, done };
        self.reloads.send(reload).await.map_err(|_| ApiError::Closed)?;
        answered.await.map_err(|_| ApiError::Closed)?
    }
}

/// Starts the API. Everything that can fail fails here, before the first request is answered. The API stops when `stop`
/// completes, or when the handle is dropped.
pub async fn serve(
    options: ApiOptions,
    facts: watch::Receiver<Option<Arc<Facts>>>,
    operator: Operator,
    stop: impl Future<Output = ()> + Send + 'static,
) -> Result<ApiHandle, ApiError> {
    let (settings, settings_rx) = watch::channel(Arc::new(settings(&options)?));
    let listeners = bind(&options.listen).await?;
    let addresses = addresses(&listeners);
    let data_dir = options.data_dir.as_deref();
    let local = data_dir.and_then(|dir| LocalSocket::open(dir, &options.identity.name));
    let (resolved, resolved_rx) = watch::channel(Arc::default());
    let stopped = watch::channel(false).0;
    let api = Arc::new(ApiState {
        streams: EventStreams::new(options.identity.clone(), facts.clone(), stopped.subscribe()),
        identity: options.identity,
        facts: facts.clone(),
        operator,
        settings: settings_rx.clone(),
        resolved: resolved_rx,
        opened: clock::now(),
        password_throttle: PasswordThrottle::default(),
        refusals: Throttle::default(),
        wrong_passwords: AtomicU64::default(),
        refused_requests: AtomicU64::default(),
    });
    let (reloads, requested) = mpsc::channel(1);
    let mut server = ApiServer {
        router: Router::new().fallback(respond).with_state(api),
        settings,
        connections: Arc::default(),
        stopped,
        moved: watch::channel(false).0,
        port: mpsc::channel(1).1,
        listen: options.listen,
        ports: Vec::new(),
        accept_loops: JoinSet::new(),
    };
    server.open(listeners);
    if let Some(socket) = local {
        server.open_local(socket);
    }
    let mut tasks = JoinSet::new();
    tasks.spawn(async move {
        tokio::select! {
            () = server.run(requested, stop) => {}
            () = resolve::refresh_addresses(settings_rx, facts, resolved) => {}
        }
    });
    Ok(ApiHandle {
        addresses,
        control: ApiControl { reloads },
        tasks,
    })
}

fn addresses(listeners: &[TcpListener]) -> Vec<SocketAddr> {
    listeners.iter().filter_map(|l| l.local_addr().ok()).collect()
}

fn settings(options: &ApiOptions) -> Result<ConnectionSettings, ApiError> {
    Ok(ConnectionSettings {
        tls: options.tls.as_ref().map(tls).transpose()?,
        access: Arc::new(options.access.clone()),
        headers: headers(options)?,
    })
}

/// Owns the listening sockets and the settings.
struct ApiServer {
    router: Router,
    settings: watch::Sender<Arc<ConnectionSettings>>,
    connections: Arc<ConnectionLimit>,
    stopped: watch::Sender<bool>,
    /// Set to stop the current accept loops.
    moved: watch::Sender<bool>,
    /// Closed once the port of the current accept loops is free.
    port: mpsc::Receiver<()>,
    listen: String,
    ports: Vec<u16>,
    accept_loops: JoinSet<()>,
}

impl ApiServer {
    fn open(&mut self, listeners: Vec<TcpListener>) {
        let (moved, moved_rx) = watch::channel(false);
        let (port, free) = mpsc::channel(1);
        self.ports = addresses(&listeners).iter().map(SocketAddr::port).collect();
        for listener in listeners {
            self.accept(Listener::Tcp(listener), moved_rx.clone(), port.clone());
        }
        // Stops the previous accept loops; the new ones have a channel of their own.
        self.moved.send_replace(true);
        self.moved = moved;
        self.port = free;
    }

    /// Serves the unix socket, which stays open until the API stops, whatever becomes of `restapi.listen`.
    fn open_local(&mut self, socket: LocalSocket) {
        self.accept(
            Listener::Local(socket),
            self.stopped.subscribe(),
            mpsc::channel(1).0,
        );
    }

    fn accept(&mut self, listener: Listener, moved: watch::Receiver<bool>, port: mpsc::Sender<()>) {
        let accept_loop = AcceptLoop {
            router: self.router.clone(),
            settings: self.settings.subscribe(),
            connections: self.connections.clone(),
            stopped: self.stopped.subscribe(),
            moved,
            port,
        };
        self.accept_loops.spawn(accept_loop.accept(listener));
    }

    async fn run(mut self, mut requested: mpsc::Receiver<Reload>, stop: impl Future<Output = ()>) {
        let mut stop = std::pin::pin!(stop);
        loop {
            let reload = tokio::select! {
                biased;
                () = &mut stop => break,
                Some(reload) = requested.recv() => reload,
                Some(_) = self.accept_loops.join_next() => continue,
            };
            // The caller may have stopped waiting for the result.
            let _ = reload.done.send(self.apply(reload.options).await);
        }
        self.stopped.send_replace(true);
        while self.accept_loops.join_next().await.is_some() {}
    }

    async fn apply(&mut self, options: ApiOptions) -> Result<Vec<SocketAddr>, ApiError> {
        let settings = settings(&options)?;
        let mut now = Vec::new();
        if options.listen != self.listen {
            let listeners = self.move_to(&options.listen).await?;
            now = addresses(&listeners);
            self.open(listeners);
            self.listen = options.listen;
            tracing::info!("restapi.listen: the REST API is now listening on {}", self.listen);
        }
        let serial = |settings: &ConnectionSettings| settings.tls.as_ref().map(|tls| tls.serial.clone());
        let old = serial(&self.settings.latest());
        let new = serial(&settings);
        if let Some(new) = new.filter(|new| Some(new) != old.as_ref()) {
            tracing::info!("restapi.certfile: now using the certificate with serial number {new}");
        }
        self.settings.send_replace(Arc::new(settings));
        Ok(now)
    }

    /// Binds another address. If the old sockets block it, they are closed first, and opened again if binding still fails.
    async fn move_to(&mut self, listen: &str) -> Result<Vec<TcpListener>, ApiError> {
        let address_conflict = self
            .ports
            .iter()
            .any(|port| listen.ends_with(&format!(":{port}")));
        let bound = bind(listen).await;
        if bound.is_ok() || !address_conflict {
            return bound;
        }
        self.moved.send_replace(true);
        while self.port.recv().await.is_some() {}
        let bound = bind(listen).await;
        if bound.is_err() {
            self.open(bind(&self.listen).await?);
        }
        bound
    }
}

fn headers(options: &ApiOptions) -> Result<HeaderMap, ApiError> {
    let mut map = HeaderMap::new();
    let server = match options.server_tokens.as_deref() {
        Some(word) if word.eq_ignore_ascii_case("ProductOnly") => "Matriarch",
        _ => concat!("Matriarch/", env!("CARGO_PKG_VERSION")),
    };
    map.insert(header::SERVER, HeaderValue::from_static(server));
    for (name, value) in &options.extra_headers {
        let bad = || ApiError::Header {
            name: name.clone(),
            value: value.clone(),
        };
        let key = HeaderName::from_bytes(name.as_bytes()).map_err(|_| bad())?;
        map.insert(key, HeaderValue::from_str(value).map_err(|_| bad())?);
    }
    Ok(map)
}

struct ApiState {
    streams: EventStreams,
    identity: Identity,
    facts: watch::Receiver<Option<Arc<Facts>>>,
    operator: Operator,
    settings: watch::Receiver<Arc<ConnectionSettings>>,
    resolved: watch::Receiver<Arc<Resolved>>,
    opened: Moment,
    password_throttle: PasswordThrottle,
    /// Keeps refused clients from flooding the log.
    refusals: Throttle,
    wrong_passwords: AtomicU64,
    refused_requests: AtomicU64,
}

impl ApiState {
    /// Checks whether the client may change something at the endpoint `segment`.
    async fn authorize(
        &self,
        client: &Client,
        segment: &str,
        headers: &HeaderMap,
        facts: Option<&Facts>,
    ) -> Result<(), Reply> {
        let hosts = member_hosts(facts);
        if origin::is_cross_site(headers, |name| self.is_ours(name, &hosts)) {
            let why = "cross-site requests are not allowed";
            return Err(Reply::message(StatusCode::FORBIDDEN, why));
        }
        let is_proxied = PROXY_HEADERS.iter().any(|name| headers.contains_key(*name));
        // Root and the daemon's user could read every password and end the daemon: asking them for one would protect nothing.
        if client.is_owner(headers) {
            return Ok(());
        }
        let authorization = headers.get(header::AUTHORIZATION);
        let authorization = authorization.map(|value| value.to_str().unwrap_or_default());
        let access = self.settings.latest().access.clone();
        if !client.is_local {
            access.check_transport(segment)?;
        }
        let checks_password = authorization.is_some() && access.requires_password();
        let _turn = if checks_password {
            let why =
                "too many failed authentication attempts from this address. Hint: retry in a few seconds";
            let turn = self.password_throttle.wait_turn(client.address).await;
            Some(turn.ok_or_else(|| Reply::message(StatusCode::TOO_MANY_REQUESTS, why))?)
        } else {
            None
        };
        let caller = Caller {
            address: client.address,
            is_local: client.is_local && !is_proxied,
            is_other_user: !access.identifies_callers() && client.is_other_user().await,
            certificate: client.certificate.is_some(),
            authorization,
        };
        let checked = access.check(segment, &caller, &hosts, &self.resolved.latest());
        match &checked {
            Err(refusal) if checks_password && refusal.status == StatusCode::UNAUTHORIZED => {
                self.password_throttle.rejected(client.address);
                self.wrong_passwords.fetch_add(1, Ordering::Relaxed);
            }
            Ok(()) if checks_password => self.password_throttle.accepted(client.address),
            _ => {}
        }
        checked
    }

    fn is_ours(&self, name: &str, hosts: &[String]) -> bool {
        let mut known = hosts.iter().chain([&self.identity.name]);
        known.any(|host| host.eq_ignore_ascii_case(name))
    }

    /// Whether this is `GET /config` from a client that may change the configuration. A wrong password counts as in a write
    /// request.
    async fn may_configure(&self, client: &Client, request: &Parts, facts: Option<&Facts>) -> bool {
        if request.method != Method::GET || segment(request.uri.path()) != "config" {
            return false;
        }
        let headers = &request.headers;
        if let Err(refusal) = self.authorize(client, "config", headers, facts).await {
            if refusal.status == StatusCode::UNAUTHORIZED && headers.contains_key(header::AUTHORIZATION) {
                self.note_refusal(client, request, &refusal);
            }
            return false;
        }
        // An address alone also authorizes every web page that is open there.
        client.uid.is_some()
            || client.certificate.is_some()
            || self.settings.latest().access.requires_password()
            || origin::is_own_host(headers, |name| self.is_ours(name, &member_hosts(facts)))
    }

    /// Counts a refusal and logs it.
    fn note_refusal(&self, client: &Client, request: &Parts, refusal: &Reply) {
        self.refused_requests.fetch_add(1, Ordering::Relaxed);
        if let Some(suppressed) = self.refusals.admit(&client.address.to_string()) {
            tracing::warn!(
                suppressed,
                "refused {} {} from {}: {} {}",
                request.method,
                request.uri.path(),
                client.log_name(&request.headers),
                refusal.status.as_u16(),
                refusal.body
            );
        }
    }

    /// Waits until this node shows everything that was agreed before the request. Returns whether that was confirmed in time.
    async fn wait_for_latest(&self) -> bool {
        let shown = async {
            self.wait_for_revision(self.operator.look().await?).await;
            Some(())
        };
        tokio::time::timeout(FRESHNESS_TIMEOUT, shown).await == Ok(Some(()))
    }

    /// Waits until this node shows the change it was just asked for, because scripts query the result next.
    async fn wait_until_visible(&self, verb: &Verb) {
        let mut facts = self.facts.clone();
        facts.mark_unchanged();
        let shown = async {
            if verb.is_node_command() {
                // A node request shows after the next pass of the node loop.
                let _ = facts.changed().await;
            }
            if let Some(revision) = self.operator.agreed() {
                self.wait_for_revision(revision).await;
            }
        };
        let _ = tokio::time::timeout(FRESHNESS_TIMEOUT, shown).await;
    }

    /// Waits, just after the start, until this node knows whether it is the primary. A load balancer that gets a 503 from a
    /// daemon that was only restarted would disconnect its clients.
    async fn wait_for_role(&self) {
        let left = self.opened.plus(ROLE_WAIT_MS).since(clock::now());
        if left > 0 {
            let knows =
                |facts: &Option<Arc<Facts>>| facts.as_ref().is_some_and(|facts| facts.knows_its_role());
            let mut facts = self.facts.clone();
            let _ = tokio::time::timeout(Duration::from_millis(left), facts.when(knows)).await;
        }
    }

    async fn wait_for_revision(&self, revision: Revision) {
        let has = |facts: &Option<Arc<Facts>>| {
            facts
                .as_ref()
                .is_some_and(|facts| facts.state.revision >= revision)
        };
        let _ = self.facts.clone().when(has).await;
    }
}

/// Whether the reader requires data no older than the request; otherwise it may be one heartbeat old. `no-cache` is HTTP's word
/// for it (RFC 9111, section 5.2.1.4). Health probes concern only this node, and wait only after its start.
fn wants_latest(request: &Request) -> bool {
    let agreed = matches!(
        segment(request.uri().path()),
        "cluster" | "config" | "history" | "procedures" | "site"
    );
    let word = request.headers().get(header::CACHE_CONTROL);
    agreed && request.method().is_safe() && word.is_some_and(|word| word == "no-cache")
}

async fn respond(
    State(api): State<Arc<ApiState>>,
    Extension(client): Extension<Client>,
    Extension(phase): Extension<Arc<watch::Sender<ConnectionPhase>>>,
    request: Request,
) -> Response {
    let waiting = phase.clone();
    if let Some(response) = api.streams.page(request.method(), request.uri().path(), phase) {
        return response;
    }
    let is_stale = wants_latest(&request) && !api.wait_for_latest().await;
    if is_role_probe(request.method(), request.uri().path()) {
        api.wait_for_role().await;
    }
    let facts = api.facts.latest();
    if let Some(verb) = requests::find(request.method(), request.uri().path()) {
        let admitted = api
            .authorize(&client, &verb.segment, request.headers(), facts.as_deref())
            .await;
        if let Err(refusal) = admitted {
            api.note_refusal(&client, &request.into_parts().0, &refusal);
            return build_response(refusal, &api.settings.latest().headers);
        }
        waiting.send_replace(ConnectionPhase::Executing);
        let who = client.log_name(request.headers());
        let who = (who.as_str(), client.is_owner(request.headers()));
        let (outcome, reply) = verb.run(&api.operator, &api.identity.name, who, request).await;
        if reply.status.is_success() {
            api.wait_until_visible(&verb).await;
        }
        waiting.send_replace(ConnectionPhase::Responding);
        return (outcome, build_response(reply, &api.settings.latest().headers)).into_response();
    }
    let (request, _) = request.into_parts();
    let may_configure = api.may_configure(&client, &request, facts.as_deref()).await;
    let api_request = ApiRequest {
        method: &request.method,
        path: request.uri.path(),
        query: Query::parse(request.uri.query().unwrap_or_default()),
        may_configure,
        now: clock::now(),
        refused: Refused {
            passwords: api.wrong_passwords.load(Ordering::Relaxed),
            requests: api.refused_requests.load(Ordering::Relaxed),
        },
    };
    let reply = answer(&api_request, &api.identity, facts.as_deref());
    let response = build_response(reply, &api.settings.latest().headers);
    let private = may_configure.then_some([(header::CACHE_CONTROL, "no-store")]);
    (is_stale.then_some([(STALE_HEADER, "true")]), private, response).into_response()
}

/// The hosts in the members' API URLs.
pub(super) fn member_hosts(facts: Option<&Facts>) -> Vec<String> {
    let members = facts.iter().flat_map(|facts| facts.state.members.iter());
    let urls = members.filter_map(|(_, member)| member.info.api_url.parse::<Uri>().ok());
    urls.filter_map(|url| url.host().map(str::to_owned)).collect()
}

fn build_response(reply: Reply, extra: &HeaderMap) -> Response {
    let mime = match reply.kind {
        BodyKind::Bare => return reply.status.into_response(),
        BodyKind::Json => "application/json",
        BodyKind::Text => "text/plain",
        BodyKind::Message => "text/html",
        BodyKind::Html => "text/html;charset=utf-8",
    };
    let mut response = (reply.status, [(header::CONTENT_TYPE, mime)], reply.body).into_response();
    response.headers_mut().extend(extra.clone());
    if let Some((name, value)) = reply.header {
        response.headers_mut().insert(name, value);
    }
    response
}
