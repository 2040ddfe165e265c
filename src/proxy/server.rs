//! Finds a server for a client, waiting for one as long as the client may wait.

use super::admission::{Admission, Evidence};
use super::client::{Client, Port};
use super::error_response::{self, Refusal};
use super::logins::Login;
use super::messages::{ProxyOptions, Routes};
use super::relay;
use super::startup::Startup;
use super::state::{KeyedCounterGuard, ProxyState};
use super::stream::Stream;
use super::superuser::RoleRecord;
use matriarch_base::clock;
use matriarch_core::backoff::Backoff;
use matriarch_core::cluster::{Endpoint, Epoch, Moment};
use matriarch_watch::{Awaited, Latest};
use std::io;
use std::sync::Arc;
use std::time::Duration;
use tokio::net::TcpStream;
use tokio::sync::watch;

/// The time limit for connecting, after which the same or another server is tried.
const CONNECT_TIMEOUT: Duration = Duration::from_millis(1_500);
/// A server that accepts the connection but does not answer within this time is considered hung.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(30);
/// The pause between attempts if no server is usable and the routes do not change.
const RETRY: Backoff = Backoff::new(20, 320);
/// The maximum length of a server's initial error, in bytes.
const ERROR_BYTES: usize = 8_192;
/// SQLSTATE `cannot_connect_now`: the server is starting up, shutting down or in recovery.
const CANNOT_CONNECT_NOW: &[u8] = b"57P03";

/// A connection to a server.
pub(crate) struct ServerConnection {
    pub(crate) stream: Stream,
    pub(crate) endpoint: Endpoint,
    /// The epoch of the primary; `None` for readers.
    pub(crate) epoch: Option<Epoch>,
    /// Counts the session for its server.
    pub(crate) _load: KeyedCounterGuard<Endpoint>,
}

impl ServerConnection {
    /// Whether the server was the primary, and a newer epoch has begun.
    pub(crate) fn is_deposed(&self, proxy: &ProxyState) -> bool {
        self.epoch
            .is_some_and(|epoch| proxy.routes.latest().epoch > epoch)
    }

    /// Whether this is a reader's connection to a server that gets no new clients, so that its machine may be lost.
    pub(crate) fn is_suspect(&self, proxy: &ProxyState) -> bool {
        let routes = proxy.routes.latest();
        self.epoch.is_none() && !routes.ro.contains(&self.endpoint) && !routes.is_primary(&self.endpoint)
    }

    /// Whether this is a reader's connection to the primary, although `ro_on_primary` is off.
    pub(crate) fn is_promoted(&self, proxy: &ProxyState) -> bool {
        self.epoch.is_none()
            && !proxy.options.latest().ro_on_primary
            && proxy.routes.latest().is_primary(&self.endpoint)
    }
}

/// A connection on which a client logs in: the server has answered its first packet.
pub(crate) struct LoginConnection {
    pub(crate) server: ServerConnection,
    /// What the server has sent and the client has not got yet.
    pub(crate) answer: Vec<u8>,
    /// What the server stored about the role before the log-in.
    pub(crate) role: Option<RoleRecord>,
    pub(crate) admission: Admission,
    /// The login slot.
    pub(crate) login: Login,
}

/// The search for a server for one client.
pub(crate) struct ServerSearch<'a> {
    pub(crate) proxy: &'a Arc<ProxyState>,
    pub(crate) options: &'a ProxyOptions,
    pub(crate) port: Port,
    pub(crate) client: &'a mut Client,
    pub(crate) startup: &'a Startup,
    pub(crate) started_at: Moment,
}

/// Chooses the server for a client. Servers that have already failed come last.
pub(crate) fn choose(
    routes: &Routes,
    options: &ProxyOptions,
    port: Port,
    tried: &[Endpoint],
    load: impl Fn(&Endpoint) -> usize,
) -> Option<(Endpoint, Option<Epoch>)> {
    let primary = || routes.rw.clone().map(|server| (server, Some(routes.epoch)));
    if port == Port::Rw {
        return primary();
    }
    let replica = routes
        .ro
        .iter()
        .filter(|server| !tried.contains(server) && (options.ro_on_primary || !routes.is_primary(server)))
        .min_by_key(|server| load(server));
    match replica {
        Some(server) => Some((server.clone(), None)),
        // A reader at the primary gets the same guarantees as one at a replica.
        None if options.ro_on_primary => primary().map(|(server, _)| (server, None)),
        None => None,
    }
}

impl ServerSearch<'_> {
    /// Finds a server and sends it the client's packet. `Err(None)` if the client has closed the connection.
    pub(crate) async fn run(&mut self, packet: &[u8]) -> Result<LoginConnection, Option<Refusal>> {
        let mut routes = self.proxy.routes.subscribe();
        let mut tried = Vec::new();
        let mut pause_ms = RETRY.first_ms;
        loop {
            let now = routes.latest_and_update();
            let candidate = choose(&now, self.options, self.port, &tried, |server| {
                self.proxy.loads.count(server)
            });
            let mut refusal = self.no_server();
            if let Some((endpoint, epoch)) = candidate.clone() {
                let login = self.log_in().await?;
                // The routes may have changed during that wait.
                let rerouted = route_changed(&self.proxy.routes, &endpoint, epoch);
                let attempt = tokio::select! {
                    biased;
                    () = rerouted => Err(Some(refusal)),
                    attempt = self.connect(packet, &endpoint, epoch, login) => attempt,
                };
                match attempt {
                    Err(Some(why @ (Refusal::NoPrimary | Refusal::NoReplica | Refusal::RulesUnknown))) => {
                        refusal = why
                    }
                    outcome => return outcome,
                }
                tried.push(endpoint);
            }
            let left = self
                .options
                .hold_ms
                .saturating_sub(clock::now().since(self.started_at));
            if left == 0 || (self.port == Port::Rw && now.is_isolated) {
                return Err(Some(refusal));
            }
            let untried = self.port == Port::Ro
                && choose(&now, self.options, self.port, &tried, |_| 0)
                    .is_some_and(|(server, _)| now.ro.contains(&server) && !tried.contains(&server));
            if !untried {
                tried.clear();
                let again = candidate.map(|_| pause_ms);
                self.wait(&mut routes, again.unwrap_or(left).min(left)).await?;
                pause_ms = RETRY.next_ms(pause_ms);
            }
        }
    }

    fn no_server(&self) -> Refusal {
        match self.port {
            Port::Rw => Refusal::NoPrimary,
            Port::Ro => Refusal::NoReplica,
        }
    }

    /// Waits for new routes or for the next attempt.
    async fn wait(
        &mut self,
        routes: &mut watch::Receiver<Arc<Routes>>,
        pause_ms: u64,
    ) -> Result<(), Option<Refusal>> {
        let pause = Duration::from_millis(pause_ms);
        tokio::select! {
            _ = tokio::time::timeout(pause, routes.changed()) => Ok(()),
            () = client_gone(self.client) => Err(None),
        }
    }

    /// Waits for a log-in slot.
    async fn log_in(&mut self) -> Result<Login, Option<Refusal>> {
        let most = match self.options.logins {
            0 => usize::MAX,
            most => most,
        };
        let left = self
            .options
            .hold_ms
            .saturating_sub(clock::now().since(self.started_at));
        let logins = self.proxy.logins.clone();
        let entering = logins.acquire(self.client.from, self.client.is_local, most);
        let entered = tokio::select! {
            entered = tokio::time::timeout(Duration::from_millis(left.max(1)), entering) => entered,
            () = client_gone(self.client) => return Err(None),
        };
        entered.ok().flatten().ok_or(Some(Refusal::TooManyLogins))
    }

    /// Makes one attempt at this server. It gets the client's packet only if its rules admit the client.
    async fn connect(
        &mut self,
        packet: &[u8],
        endpoint: &Endpoint,
        epoch: Option<Epoch>,
        login: Login,
    ) -> Result<LoginConnection, Option<Refusal>> {
        let proxy = self.proxy;
        let startup = self.startup;
        let origin = self.client.origin();
        let failed = self.no_server();
        let attempt = async {
            let _load = proxy.loads.acquire(endpoint.clone(), 0).ok_or(failed)?;
            let (stream, evidence) = tokio::join!(
                connect_tls(proxy, endpoint, origin.is_encrypted),
                Evidence::read(proxy, endpoint, startup)
            );
            let mut stream = stream.map_err(|_| failed)?;
            let admission = Admission::decide(proxy, &evidence, (origin, startup), &stream).await?;
            let answer = exchange(&mut stream, packet).await.map_err(|_| failed)?;
            // With TLS, only the proxy can check a SCRAM login, for which it needs the role.
            if evidence.role.is_none()
                && stream.is_encrypted()
                && answer.windows(5).any(|word| word == b"SCRAM")
            {
                return Err(Refusal::RulesUnknown);
            }
            let server = ServerConnection {
                stream,
                endpoint: endpoint.clone(),
                epoch,
                _load,
            };
            Ok(LoginConnection {
                server,
                answer,
                role: evidence.role,
                admission,
                login,
            })
        };
        tokio::select! {
            outcome = tokio::time::timeout(ANSWER_TIMEOUT, attempt) => outcome.unwrap_or(Err(failed)).map_err(Some),
            () = client_gone(self.client) => Err(None),
        }
    }
}

/// Connects to a server within a time limit. Encrypts if the client's connection is encrypted, or as `proxy.sslmode` requires.
pub(crate) async fn connect_tls(
    proxy: &ProxyState,
    endpoint: &Endpoint,
    encrypted: bool,
) -> io::Result<Stream> {
    let stream = connect(endpoint).await?;
    let servers = proxy.tls.latest().servers.clone();
    let securing = servers.secure(stream, &endpoint.host, encrypted);
    let secured = tokio::time::timeout(CONNECT_TIMEOUT, securing).await?;
    secured.inspect_err(|why| {
        proxy.note_once(format!(
            "the proxy could not establish a TLS connection to {endpoint}: {why}"
        ))
    })
}

/// Connects to a server within a time limit.
pub(crate) async fn connect(endpoint: &Endpoint) -> io::Result<TcpStream> {
    let connecting = matriarch_resolver::connect(&endpoint.host, endpoint.port);
    let stream = tokio::time::timeout(CONNECT_TIMEOUT, connecting).await??;
    super::listener::prepare(&stream)?;
    Ok(stream)
}

/// Waits until clients are no longer routed to this server.
async fn route_changed(routes: &watch::Sender<Arc<Routes>>, endpoint: &Endpoint, epoch: Option<Epoch>) {
    let is_there = |routes: &Arc<Routes>| match epoch {
        Some(epoch) => routes.rw.as_ref() == Some(endpoint) && routes.epoch == epoch,
        None => routes.ro.contains(endpoint) || routes.rw.as_ref() == Some(endpoint),
    };
    // The sender outlives its clients.
    if routes.subscribe().when(|routes| !is_there(routes)).await.is_err() {
        std::future::pending::<()>().await;
    }
}

/// Waits until the client closes the connection. What it sends meanwhile is kept for its server, up to a limit.
async fn client_gone(client: &mut Client) {
    while client.inbox.len() < ERROR_BYTES {
        if client.read_more().await.is_none() {
            return;
        }
    }
    std::future::pending().await
}

/// Sends the client's packet to the server and returns the first answer. Fails if the server cannot accept sessions now.
async fn exchange(stream: &mut Stream, packet: &[u8]) -> io::Result<Vec<u8>> {
    stream.send(packet).await?;
    let mut answer = Vec::new();
    loop {
        relay::read_more(stream, &mut answer).await?;
        match (answer.first(), error_response::sqlstate(&answer)) {
            (Some(b'E'), Some(CANNOT_CONNECT_NOW)) => return Err(io::ErrorKind::ConnectionRefused.into()),
            (Some(b'E'), None) if answer.len() < ERROR_BYTES => {}
            _ => return Ok(answer),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(port: u16) -> Endpoint {
        Endpoint {
            host: "h".to_owned(),
            port,
        }
    }

    #[test]
    fn readers_go_to_the_least_loaded_replica_and_to_the_primary_last() {
        let mut routes = Routes {
            epoch: Epoch(3),
            rw: Some(at(1)),
            ro: vec![at(2), at(3)],
            ..Routes::default()
        };
        let mut options = ProxyOptions {
            ro_on_primary: true,
            ..ProxyOptions::default()
        };
        let load = |server: &Endpoint| usize::from(server.port == 2) * 5;
        let ro = |routes: &Routes, options: &ProxyOptions, tried: &[Endpoint]| {
            choose(routes, options, Port::Ro, tried, load).map(|(server, _)| server.port)
        };
        assert_eq!(ro(&routes, &options, &[]), Some(3));
        assert_eq!(ro(&routes, &options, &[at(3)]), Some(2));
        assert_eq!(ro(&routes, &options, &[at(3), at(2)]), Some(1));
        options.ro_on_primary = false;
        assert_eq!(ro(&routes, &options, &[at(3), at(2)]), None);
        let rw = |routes: &Routes| choose(routes, &ProxyOptions::default(), Port::Rw, &[at(1)], load);
        assert_eq!(rw(&routes), Some((at(1), Some(Epoch(3)))));
        routes.rw = None;
        assert_eq!(rw(&routes), None);
        // A replica that is being promoted is still listed.
        routes.next = Some(at(3));
        assert_eq!(ro(&routes, &options, &[]), Some(2));
    }
}
