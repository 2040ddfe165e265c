//! Serves one client connection: reads its request, finds a server, authenticates, relays and closes.
//!
//! ```text
//!  accepted -> [PROXY protocol] -> request --- cancel -------------> the backend that the key belongs to
//!                                     |--- encryption? -> TLS with the proxy -> next request
//!                                     '--- start-up -> admission -> server's first answer -> authentication -> relay
//! ```
//!
//! Until the first answer of the server has been forwarded, the proxy can replace a server that is gone, starting up or shutting
//! down (57P03). It then looks for another one for as long as the client may wait; the client notices only the delay.

use super::admission::Origin;
use super::authentication::{Authentication, Identity, Proof, Rejection};
use super::error_response::Refusal;
use super::first_packet::{self, ConnectionRequest, Parsed};
use super::proxy_protocol::{self, ProxyHeader};
use super::relay::{self, ClientConnection, Relay};
use super::server::{LoginConnection, ServerSearch};
use super::session::{SECRET, SessionTracker};
use super::session_end::End;
use super::startup::Startup;
use super::state::{Counters, ProxyState};
use super::stream::{Stream, is_local};
use super::tls::ClientTls;
use super::{cancel, messages::ProxyOptions, peers};
use ipnet::IpNet;
use matriarch_base::clock;
use matriarch_core::cluster::Moment;
use matriarch_core::config::AccessRule;
use matriarch_watch::Latest;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;
use tokio::net::TcpStream;

/// How long a switchover waits for a login in progress.
const AWAITED_LOGIN: Duration = Duration::from_millis(250);

/// The port that a client connected to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Port {
    /// For writers.
    Rw,
    /// For readers.
    Ro,
}

/// An accepted connection.
pub(crate) struct Accepted {
    pub(crate) stream: TcpStream,
    pub(crate) from: SocketAddr,
    pub(crate) port: Port,
    pub(crate) proxy: Arc<ProxyState>,
    pub(crate) counters: Arc<Counters>,
}

/// A client before its session is relayed.
pub(crate) struct Client {
    pub(crate) stream: Stream,
    /// Bytes received and not yet parsed.
    pub(crate) inbox: Vec<u8>,
    /// The hash of the certificate that the client was shown, if the client can use channel binding.
    pub(crate) binding: Option<Vec<u8>>,
    /// The client's address.
    pub(crate) from: IpAddr,
    /// Whether the client is on this machine.
    pub(crate) is_local: bool,
    /// Whether it has had the response of a server to its protocol version.
    pub(crate) has_negotiated: bool,
}

impl Accepted {
    /// Serves the connection until it is closed.
    pub(crate) async fn serve(self) {
        let counters = self.counters.clone();
        let port = self.port;
        // Boxed, so that the memory of this phase is freed before the relay begins, where a session spends most of its life.
        let Some((mut relay, _slots)) = Box::pin(Handshake::new(self).run()).await else {
            return;
        };
        counters.led.add(1);
        let here = match port {
            Port::Rw => counters.rw.hold(),
            Port::Ro => counters.ro.hold(),
        };
        let end = (&mut relay).await;
        drop(here);
        match end {
            End::Deposed | End::Promoted | End::Lost => counters.cut.add(1),
            End::ProtocolViolation => counters.garbage.add(1),
            End::Closed | End::Stopping | End::InDoubt => {}
        }
        relay.close(end);
    }
}

/// A client connection from its first byte until its session is relayed.
struct Handshake {
    proxy: Arc<ProxyState>,
    counters: Arc<Counters>,
    options: Arc<ProxyOptions>,
    port: Port,
    client: Client,
    deadline: HandshakeDeadline,
}

impl Handshake {
    fn new(accepted: Accepted) -> Self {
        let options = accepted.proxy.options.latest();
        Self {
            client: Client {
                from: accepted.from.ip().to_canonical(),
                is_local: is_local(&accepted.stream),
                stream: accepted.stream.into(),
                inbox: Vec::new(),
                binding: None,
                has_negotiated: false,
            },
            proxy: accepted.proxy,
            counters: accepted.counters,
            port: accepted.port,
            deadline: HandshakeDeadline::new(&options),
            options,
        }
    }

    async fn run(mut self) -> Option<(Relay, ConnectionSlots)> {
        if self.options.proxy_protocol {
            self.proxy_header().await?;
        }
        let packet = loop {
            match self.request().await? {
                (ConnectionRequest::Startup, packet) => break packet,
                _ if self.client.stream.is_encrypted() => return garbage(&self.counters),
                (request, _) => self.encrypt(&request).await?,
            }
        };
        let Some(startup) = Startup::parse(&packet) else {
            return self.client.refuse(Refusal::InvalidStartup).await;
        };
        let mut outcome = self.log_in(&packet, &startup, None).await;
        if let Err(Rejection::Repeat(proof)) = outcome {
            self.client.has_negotiated = true;
            outcome = self.log_in(&packet, &startup, Some(proof)).await;
        }
        let error = match outcome {
            Ok((connection, identity, slots)) => {
                let mut tracker = Box::new(SessionTracker::new(&packet, secret()));
                if self.port == Port::Rw && !startup.is_replication {
                    tracker.follow_text();
                }
                return self.start_relay(connection, tracker, identity).zip(Some(slots));
            }
            Err(Rejection::Closed | Rejection::Repeat(_)) => return None,
            Err(Rejection::Error(error)) => error,
            Err(Rejection::Refused(refusal)) => self.record(refusal, &startup),
        };
        self.client.stream.close_with(&error);
        None
    }

    /// Counts and logs a refusal, of which the server knows nothing. Returns the error for the client.
    fn record(&self, refusal: Refusal, startup: &Startup) -> Vec<u8> {
        let (message, error) = refusal.for_login(self.client.origin(), startup);
        match refusal.code() {
            "28000" => {
                self.counters.rejected.add(1);
                self.proxy.note_refusal(format!(
                    "the proxy refused a login: {}",
                    message.replace(char::is_control, "?")
                ));
            }
            "53300" => self.counters.crowded.add(1),
            _ => self.counters.unserved.add(1),
        }
        error
    }

    /// Reads the PROXY header, which may name another client's address.
    async fn proxy_header(&mut self) -> Option<()> {
        let _handshake = self.counters.handshakes.hold();
        let is_balancer = is_balancer(&self.options, self.client.from);
        match self.deadline.with(self.client.proxy_header(is_balancer)).await {
            // A loopback address is that of the balancer's machine.
            Some(Some(source)) if !source.is_loopback() => {
                self.client.from = source;
                self.client.is_local = false;
            }
            Some(_) => {}
            None => return garbage(&self.counters),
        }
        Some(())
    }

    /// Reads the client's next request and its packet. Requests that need no server are served here; `None` then
    /// ends the connection.
    async fn request(&mut self) -> Option<(ConnectionRequest, Vec<u8>)> {
        let handshake = self.counters.handshakes.hold();
        let request = self.deadline.with(self.client.request()).await;
        drop(handshake);
        let Some((request, packet)) = request else {
            // A connection that is closed without any data is a monitor's, and no error.
            if !self.client.inbox.is_empty() {
                self.counters.garbage.add(1);
            }
            return None;
        };
        match &request {
            ConnectionRequest::Cancel(key) => {
                self.counters.cancels.add(1);
                cancel::pass_on(&self.proxy, key, self.client.stream.is_encrypted()).await;
                // An encrypted client reports an error if the connection closes without close_notify.
                self.client.stream.close_with(&[]);
            }
            ConnectionRequest::PassedOn(key) => {
                cancel::deliver_here(&self.proxy, key).await;
            }
            ConnectionRequest::PeerStatus => peers::answer(&self.proxy, &mut self.client.stream).await,
            ConnectionRequest::UnsupportedVersion => {
                return self.client.refuse(Refusal::UnsupportedVersion).await;
            }
            ConnectionRequest::InvalidLayout => return self.client.refuse(Refusal::InvalidLayout).await,
            ConnectionRequest::Tls
            | ConnectionRequest::DirectTls
            | ConnectionRequest::Gss
            | ConnectionRequest::Startup => return Some((request, packet)),
        }
        None
    }

    /// Encrypts the connection with the proxy's certificate. Without one, and for Kerberos, encryption is declined.
    async fn encrypt(&mut self, request: &ConnectionRequest) -> Option<()> {
        let tls = self.proxy.tls.latest();
        let _handshake = self.counters.handshakes.hold();
        let negotiation = async {
            match (&tls.clients, request) {
                (None, ConnectionRequest::DirectTls) => None,
                (None, _) | (_, ConnectionRequest::Gss) => self.client.stream.send(b"N").await.ok(),
                (Some(clients), _) => self.client.encrypt(clients, request).await,
            }
        };
        self.deadline.with(negotiation).await
    }

    /// Finds a server that admits the client, and authenticates it there.
    async fn log_in(
        &mut self,
        packet: &[u8],
        startup: &Startup,
        proof: Option<Proof>,
    ) -> Result<(LoginConnection, Option<Identity>, ConnectionSlots), Rejection> {
        let proxy = &self.proxy;
        let options = &self.options;
        let origin = self.client.origin();
        if !AccessRule::admit(
            &options.access,
            origin.address,
            origin.is_encrypted,
            (&startup.user, &startup.database),
        ) {
            return Err(Refusal::Access.into());
        }
        if startup.is_replication && !options.allow_replication && !origin.is_local {
            return Err(Refusal::Replication.into());
        }
        let slots = ConnectionSlots::take(proxy, options, origin.address)?;
        let waiting = self.counters.waiting.hold();
        let mut search = ServerSearch {
            proxy,
            options,
            port: self.port,
            client: &mut self.client,
            startup,
            started_at: clock::now(),
        };
        let found = search.run(packet).await;
        let mut connection =
            found.map_err(|refusal| refusal.map_or(Rejection::Closed, Rejection::Refused))?;
        drop(waiting);
        let _handshake = self.counters.handshakes.hold();
        let awaited = connection.server.epoch.map(|_| proxy.awaited.hold());
        let delay_switchover = async {
            tokio::time::sleep(AWAITED_LOGIN).await;
            drop(awaited);
            std::future::pending().await
        };
        let mut authentication = Authentication {
            proxy,
            client: &mut self.client,
            connection: &mut connection,
            startup,
        };
        let identity = tokio::select! {
            identity = authentication.authenticate(proof) => identity?,
            never = delay_switchover => never,
        };
        Ok((connection, identity, slots))
    }

    /// Creates the relay, which first processes what both sides have already sent.
    fn start_relay(
        self,
        connection: LoginConnection,
        tracker: Box<SessionTracker>,
        identity: Option<Identity>,
    ) -> Option<Relay> {
        let client = ClientConnection {
            stream: self.client.stream,
            identity: identity.map(Arc::new),
            finished: None,
        };
        let mut relay = Relay {
            client,
            server: connection.server,
            tracker,
            to_client: Vec::new(),
            to_server: Vec::new(),
            inbox: Vec::new(),
            registration: self.proxy.register(),
            proxy: self.proxy,
            counters: self.counters,
            suspension: None,
            withheld: false,
            move_error: None,
            fixed: None,
            began: clock::now(),
            departure: Default::default(),
            is_suspect: false,
        };
        relay.begin(connection.answer, self.client.inbox).ok()?;
        Some(relay)
    }
}

/// Generates the secret that the client gets in place of the server's.
fn secret() -> [u8; SECRET] {
    let mut secret = [0; SECRET];
    // Without random numbers the key is easier to guess; at worst this costs a statement.
    let _ = getrandom::fill(&mut secret);
    secret
}

/// Whether this address may send the PROXY protocol with another client's address.
fn is_balancer(options: &ProxyOptions, from: IpAddr) -> bool {
    let mut networks = options
        .balancers
        .iter()
        .filter_map(|text| text.parse::<IpNet>().ok());
    networks.any(|network| network.contains(&from))
}

fn garbage<T>(counters: &Counters) -> Option<T> {
    counters.garbage.add(1);
    None
}

/// The client's share of the connection limits, released when dropped.
struct ConnectionSlots {
    _of_its_address: super::state::KeyedCounterGuard<IpAddr>,
    _of_all: super::state::KeyedCounterGuard<IpAddr>,
}

impl ConnectionSlots {
    fn take(proxy: &Arc<ProxyState>, options: &ProxyOptions, from: IpAddr) -> Result<Self, Refusal> {
        let any_address = IpAddr::from([0, 0, 0, 0]);
        Ok(Self {
            _of_all: proxy
                .clients
                .acquire(any_address, options.most)
                .ok_or(Refusal::TooMany)?,
            _of_its_address: proxy
                .clients
                .acquire(from, options.most_of_one)
                .ok_or(Refusal::TooManyFromAddress)?,
        })
    }
}

/// Limits how long a client may take to send its request.
struct HandshakeDeadline {
    until: Moment,
}

impl HandshakeDeadline {
    fn new(options: &ProxyOptions) -> Self {
        Self {
            until: clock::now().plus(options.handshake_ms),
        }
    }

    async fn with<T>(&self, future: impl Future<Output = Option<T>>) -> Option<T> {
        let left = Duration::from_millis(self.until.since(clock::now()));
        tokio::time::timeout(left, future).await.ok().flatten()
    }
}

impl Client {
    /// Reads the PROXY header. Only a balancer may name another client's address; any peer may send a LOCAL header, as other
    /// proxies do.
    async fn proxy_header(&mut self, is_balancer: bool) -> Option<Option<IpAddr>> {
        loop {
            match proxy_protocol::parse(&self.inbox) {
                ProxyHeader::Found(from, length) => {
                    self.inbox.drain(..length);
                    return (is_balancer || from.is_none()).then_some(from.map(|from| from.to_canonical()));
                }
                ProxyHeader::Garbage => return (!is_balancer).then_some(None),
                ProxyHeader::More => self.read_more().await?,
            }
        }
    }

    /// Reads the client's request and its packet. `None` means garbage or a closed connection.
    async fn request(&mut self) -> Option<(ConnectionRequest, Vec<u8>)> {
        loop {
            match first_packet::parse(&self.inbox) {
                Parsed::Found(request, length) => {
                    let packet = self.inbox.drain(..length).collect();
                    return Some((request, packet));
                }
                Parsed::Garbage => return None,
                Parsed::More => self.read_more().await?,
            }
        }
    }

    /// Waits for more bytes; `None` if the client has closed the connection.
    pub(crate) async fn read_more(&mut self) -> Option<()> {
        relay::read_more(&mut self.stream, &mut self.inbox).await.ok()
    }

    pub(crate) fn origin(&self) -> Origin {
        Origin {
            address: self.from,
            is_local: self.is_local,
            is_encrypted: self.stream.is_encrypted(),
        }
    }

    /// Accepts TLS; `None` if that fails or the client sent data too early.
    async fn encrypt(&mut self, clients: &ClientTls, request: &ConnectionRequest) -> Option<()> {
        let direct = *request == ConnectionRequest::DirectTls;
        if !direct {
            if !self.inbox.is_empty() {
                return self.refuse(Refusal::EarlyData).await;
            }
            self.stream.send(b"S").await.ok()?;
        }
        let Stream::Plain(stream) = std::mem::replace(&mut self.stream, Stream::Taken) else {
            return None;
        };
        let inbox = std::mem::take(&mut self.inbox);
        self.stream = clients.accept(stream, inbox, direct).await.ok()?;
        self.binding = clients.binding.clone();
        Some(())
    }

    async fn refuse<T>(&mut self, refusal: Refusal) -> Option<T> {
        let _ = self.stream.send(&refusal.to_message()).await;
        self.stream.close_with(&[]);
        None
    }
}
