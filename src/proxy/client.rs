//! Serves one client connection: reads its request, finds a server, authenticates, relays and closes.
//!
//! ```text
//!  accepted -> [PROXY protocol] -> request --- cancel -------------> the backend that the key belongs to
//!                                     |--- encryption? -> TLS with the proxy -> next request
//!                                     |      no certificate here: the server answers; yes -> relay of encrypted bytes
//!                                     |                                               no  -> next request
//!                                     '--- start-up -> server's first answer -> authentication -> relay
//! ```
//!
//! Until the first answer of the server has been forwarded, the proxy can replace a server that is gone, starting up or shutting
//! down (57P03). It then looks for another one for as long as the client may wait; the client notices only the delay.

use super::authentication::{Authenticated, Authentication, Identity, Rejection};
use super::error_response::{Refusal, access_denied};
use super::first_packet::{self, ConnectionRequest, Parsed};
use super::logins::Login;
use super::pool::PooledSession;
use super::proxy_protocol::{self, ProxyHeader};
use super::relay::{self, ClientConnection, Relay};
use super::server::{self, LoginConnection, ServerSearch};
use super::session::{Credentials, SECRET, SessionTracker, startup_option};
use super::session_end::End;
use super::state::{Counters, ProxyState};
use super::stream::{Stream, is_local};
use super::tls::ClientTls;
use super::{cancel, messages::ProxyOptions, peers};
use crate::clock;
use crate::cluster::Moment;
use crate::config::{AccessRule, MoveSessions};
use ipnet::IpNet;
use matriarch_raft::Latest;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;
use tokio::net::TcpStream;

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
    /// The log-in slot, while the client logs in.
    pub(crate) login: Option<Login>,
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
            End::Deposed | End::Lost => counters.cut.add(1),
            End::ProtocolViolation => counters.garbage.add(1),
            End::Closed | End::Terminated | End::Stopping | End::InDoubt => {}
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
    slots: Option<ConnectionSlots>,
    /// Why the client is refused, once it can read the error.
    refusal: Option<Refusal>,
    /// The connection to a server that has declined encryption.
    declined: Option<LoginConnection>,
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
                login: None,
            },
            proxy: accepted.proxy,
            counters: accepted.counters,
            port: accepted.port,
            deadline: HandshakeDeadline::new(&options),
            options,
            slots: None,
            refusal: None,
            declined: None,
        }
    }

    async fn run(mut self) -> Option<(Relay, ConnectionSlots)> {
        if self.options.proxy_protocol {
            self.proxy_header().await?;
        }
        let tls = self.proxy.tls.latest();
        loop {
            let (request, packet) = self.request().await?;
            let encrypts = request != ConnectionRequest::Startup;
            if encrypts && self.client.stream.is_encrypted() {
                return garbage(&self.counters);
            }
            if encrypts && let Some(clients) = &tls.clients {
                self.encrypt(clients, &request).await?;
                continue;
            }
            let asks = matches!(request, ConnectionRequest::Tls | ConnectionRequest::Gss);
            let mut connection = match self.find_server(&request, &packet).await {
                Ok(connection) => connection,
                Err(None) => return None,
                Err(Some(refusal)) if asks => {
                    // The client then repeats its request in the clear, where it can read the error.
                    self.client.stream.send(b"N").await.ok()?;
                    self.refusal = Some(refusal);
                    continue;
                }
                Err(Some(refusal)) => return self.client.refuse(refusal).await,
            };
            if asks {
                self.client.stream.send(&connection.answer).await.ok()?;
                if connection.answer == b"N" {
                    self.declined = Some(connection);
                    continue;
                }
                connection.answer.clear();
            }
            if encrypts {
                self.is_admitted(true, None).then_some(())?;
                return self.start_relay(connection, None, None, &[]);
            }
            let identity = self.authenticate(&mut connection, &packet).await?;
            let moves = identity.is_some()
                && self.port == Port::Rw
                && self.options.move_sessions != MoveSessions::Never;
            let mut tracker = Box::new(SessionTracker::new(&packet, secret()));
            match self.options.pool {
                Some(_) if self.is_poolable(identity.as_ref(), &packet) => tracker.enable_pooling(),
                None if moves => tracker.follow_text(),
                _ => {}
            }
            return self.start_relay(connection, Some(tracker), identity, &packet);
        }
    }

    /// Whether the proxy can open further connections for this session.
    fn is_poolable(&self, identity: Option<&Identity>, startup: &[u8]) -> bool {
        let (user, _) = server::identity(startup).unwrap_or_default();
        let is_listed = || self.proxy.users.latest().of(user) != Credentials::None;
        !is_replication(startup)
            && identity.is_some_and(|identity| {
                identity.is_repeatable || identity.credentials == Credentials::None && is_listed()
            })
    }

    /// Whether `proxy.access` admits the client. `login` is its user and database, if they can be read.
    fn is_admitted(&self, is_encrypted: bool, login: Option<(&str, &str)>) -> bool {
        let is_admitted = AccessRule::admit(&self.options.access, self.client.from, is_encrypted, login);
        self.counters.rejected.add(usize::from(!is_admitted));
        is_admitted
    }

    /// Reads the PROXY header, which may name another client's address.
    async fn proxy_header(&mut self) -> Option<()> {
        let _handshake = self.counters.handshakes.hold();
        let is_balancer = is_balancer(&self.options, self.client.from);
        match self.deadline.with(self.client.proxy_header(is_balancer)).await {
            Some(Some(said)) => (self.client.from, self.client.is_local) = (said, said.is_loopback()),
            Some(None) => {}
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
                cancel::pass_on(&self.proxy, key).await;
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

    /// Encrypts the connection with the proxy's certificate. Encryption by Kerberos is declined.
    async fn encrypt(&mut self, clients: &ClientTls, request: &ConnectionRequest) -> Option<()> {
        if *request == ConnectionRequest::Gss {
            return self.client.stream.send(b"N").await.ok();
        }
        let _handshake = self.counters.handshakes.hold();
        self.deadline.with(self.client.encrypt(clients, request)).await
    }

    /// Finds a server that answers the client's packet. `Err(None)` if the connection is closed.
    async fn find_server(
        &mut self,
        request: &ConnectionRequest,
        packet: &[u8],
    ) -> Result<LoginConnection, Option<Refusal>> {
        if let Some(refusal) = self.refusal {
            return Err(Some(refusal));
        }
        if *request == ConnectionRequest::Startup {
            let (is_encrypted, login) = (
                self.client.stream.is_encrypted(),
                server::identity(packet).filter(|_| has_utf8_database(packet)),
            );
            if !self.is_admitted(is_encrypted, login) {
                self.client.stream.close_with(&access_denied(
                    self.client.from,
                    login.unwrap_or_default(),
                    is_encrypted,
                ));
                return Err(None);
            }
        }
        if self.slots.is_none() {
            let slots = ConnectionSlots::take(&self.proxy, &self.options, self.client.from);
            self.slots = Some(slots.inspect_err(|_| self.counters.crowded.add(1))?);
        }
        if *request == ConnectionRequest::Startup
            && !self.options.allow_replication
            && !self.client.is_local
            && is_replication(packet)
        {
            return Err(Some(Refusal::Replication));
        }
        let _waiting = self.counters.waiting.hold();
        let mut search = ServerSearch {
            proxy: &self.proxy,
            options: &self.options,
            port: self.port,
            client: &mut self.client,
            started_at: clock::now(),
        };
        let found = search.run(request, packet, self.declined.take()).await;
        if let Err(Some(_)) = found {
            self.counters.unserved.add(1);
        }
        found
    }

    /// Authenticates the client at its server; `None` if it was refused. The inner `None` means that the session
    /// cannot log in at another server.
    async fn authenticate(
        &mut self,
        connection: &mut LoginConnection,
        packet: &[u8],
    ) -> Option<Option<Identity>> {
        let _handshake = self.counters.handshakes.hold();
        let barred = connection.is_superuser && !self.options.allow_superusers && !self.client.is_local;
        let mut authentication = Authentication {
            proxy: &self.proxy,
            client: &mut self.client,
            connection,
        };
        let admitted = match barred {
            true => Err(authentication.refuse(Refusal::Superuser).await),
            false => authentication.authenticate().await,
        };
        match admitted {
            Ok(Authenticated::Done(identity)) => Some(identity),
            Ok(Authenticated::Reconnect(identity)) => {
                authentication.reconnect(packet).await.ok()?;
                Some(Some(identity))
            }
            Err(Rejection::Error(words)) => {
                self.client.stream.close_with(&words);
                None
            }
            Err(Rejection::Closed | Rejection::Unexpected) => None,
        }
    }

    /// Creates the relay, which first processes what both sides have already sent.
    fn start_relay(
        self,
        connection: LoginConnection,
        tracker: Option<Box<SessionTracker>>,
        identity: Option<Identity>,
        startup: &[u8],
    ) -> Option<(Relay, ConnectionSlots)> {
        let client = ClientConnection {
            stream: self.client.stream,
            identity: identity.map(Arc::new),
            // Without a tracker (TLS passes through), the end of the log-in cannot be seen.
            login: self.client.login.filter(|_| tracker.is_some()),
            finished: None,
        };
        let mut relay = Relay {
            client,
            server: connection.server,
            tracker,
            to_client: Vec::new(),
            to_server: Vec::new(),
            inbox: Vec::new(),
            pooled: None,
            registration: self.proxy.register(),
            proxy: self.proxy,
            counters: self.counters,
            suspension: None,
            withheld: false,
            move_error: None,
            dismissed: false,
            fixed: None,
        };
        // WAL senders do not count against max_connections.
        let pool = self.options.pool.filter(|_| !is_replication(startup));
        relay.pooled = pool.map(|options| PooledSession::new(&relay, options, startup));
        relay.begin(connection.answer, self.client.inbox).ok()?;
        Some(relay).zip(self.slots)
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

/// Whether a StartupMessage asks for replication, as standbys, backups and subscribers do.
fn is_replication(startup: &[u8]) -> bool {
    let value = startup_option(startup, b"replication").unwrap_or_default();
    let value = String::from_utf8_lossy(value);
    !matches!(
        value.to_ascii_lowercase().as_str(),
        "" | "0" | "f" | "false" | "n" | "no" | "of" | "off"
    )
}

/// Whether the database in a StartupMessage can be compared with the names in the node file.
fn has_utf8_database(startup: &[u8]) -> bool {
    startup_option(startup, b"database").is_none_or(|name| str::from_utf8(name).is_ok())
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

    async fn with<T>(&self, said: impl Future<Output = Option<T>>) -> Option<T> {
        let left = Duration::from_millis(self.until.since(clock::now()));
        tokio::time::timeout(left, said).await.ok().flatten()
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

    /// Waits for more bytes; `None` if the client has closed the connection or lost its log-in slot.
    pub(crate) async fn read_more(&mut self) -> Option<()> {
        let more = async { relay::read_more(&mut self.stream, &mut self.inbox).await.ok() };
        match &mut self.login {
            Some(login) => login.unless_evicted(more).await,
            None => more.await,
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
        let Stream::Plain(stream) = std::mem::replace(&mut self.stream, Stream::Lent) else {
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
