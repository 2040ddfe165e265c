//! The handshake, in which both sides prove their identity and membership.
//!
//! ```text
//! TLS 1.3 -> hello -> welcome -> proof -> verdict
//! ```
//!
//! TLS encrypts and protects everything that follows. With `certfile`, `keyfile` and `cafile` both sides present
//! certificates of the same CA; otherwise each side uses a self-signed one, and TLS alone authenticates neither side.
//! SPAKE2 (RFC 9382) proves the shared password: an attacker in the middle, or one that takes part without knowing it,
//! learns nothing that helps to guess the password offline. Each proof is an HMAC-SHA256 with the key of that exchange
//! over the role, this TLS connection (its exporter, RFC 9266), the complete hello and the complete welcome. A relay
//! between two honest sides has two connections, and no proof is valid on both.
//!
//! Without a password a signature of the CA is not enough: [`Credentials::authorize`] checks the certificate
//! further.
//!
//! Two passwords may be valid at a time, so that they can be changed while the group runs. All pairs of them are tried
//! at once. A caller that fails receives no answer; the reason is only logged.

use std::os::unix::fs::MetadataExt;
use std::sync::{Arc, PoisonError, RwLock};

use hmac::{Hmac, KeyInit, Mac};
use matriarch_resolver::sockets;
use sha2::Sha256;
use spake2::{Ed25519Group, Identity as Group, Password, Spake2};
use tokio::net::TcpStream;
use tokio_rustls::TlsStream;

use crate::errors::StartError;
pub(crate) use crate::net::socket::Frames;
use crate::net::tls::{Tls, names_of, server_name};
use crate::settings::Settings;
use crate::types::{GroupIdentity, Identity, node_id, random};
use crate::wire::envelope::{Sealed, open, seal};
use crate::wire::message::{Acceptance, Hello, Lane, PROTOCOL, Proof, Verdict, Welcome};

/// Size limit of a frame before the proof, in bytes.
const HANDSHAKE_LIMIT: usize = 4 << 10;
/// Maximum number of valid passwords.
const PASSWORDS: usize = 2;
/// Label of the key exported from the TLS connection.
const EXPORTER: &[u8] = b"EXPORTER-Matriarch-Peer";

/// Decides whether a peer without a password is a member, given its name, the names in its certificate and its address.
pub(crate) type Authorize = Arc<dyn Fn(&str, &[String], &str) -> Result<(), String> + Send + Sync>;

/// The credentials of this node.
pub(crate) struct Credentials {
    pub(crate) cluster: String,
    pub(crate) name: String,
    pub(crate) addr: String,
    /// Authorizes peers if no password is configured.
    authorize: Authorize,
    /// The owner of the Raft directory; `None` in a check before the first start.
    owner: Option<u32>,
    secrets: RwLock<Arc<Secrets>>,
}

/// The credentials that can be reloaded while the group runs.
pub(crate) struct Secrets {
    passwords: Vec<String>,
    partners: Vec<String>,
    tls: Tls,
    /// Incremented when a password or certificate is no longer valid; connections of earlier editions are then closed.
    edition: u64,
}

impl Secrets {
    /// Returns whether connections that were accepted with these credentials might be refused with the new ones.
    fn allows_more_than(&self, passwords: &[String], partners: &[String], tls: &Tls) -> bool {
        // Without a password, a certificate was enough.
        let first_password = self.passwords.is_empty() && !passwords.is_empty();
        first_password
            || (passwords.is_empty() && self.partners.iter().any(|old| !partners.contains(old)))
            || self.passwords.iter().any(|old| !passwords.contains(old))
            || self
                .tls
                .authorities
                .iter()
                .any(|old| !tls.authorities.contains(old))
            || self.tls.revoked != tls.revoked
    }
}

impl Credentials {
    pub(crate) fn new(
        settings: &Settings,
        addr: String,
        authorize: Authorize,
    ) -> Result<Credentials, StartError> {
        let secrets = Secrets {
            passwords: passwords(settings),
            partners: settings.partners.clone(),
            tls: Tls::new(settings)?,
            edition: 0,
        };
        Ok(Credentials {
            cluster: settings.cluster.clone(),
            name: settings.name.clone(),
            addr,
            authorize,
            owner: std::fs::metadata(&settings.data_dir).ok().map(|dir| dir.uid()),
            secrets: RwLock::new(Arc::new(secrets)),
        })
    }

    fn secrets(&self) -> Arc<Secrets> {
        self.secrets
            .read()
            .unwrap_or_else(PoisonError::into_inner)
            .clone()
    }

    /// Without a password and certificates, which is possible only on one machine, checks that the other end of an accepted connection
    /// belongs to root or to this node's user. Any user can listen at the address of a member that is down.
    pub(crate) async fn check_user(&self, tcp: &TcpStream) -> Result<(), Refusal> {
        let secrets = self.secrets();
        if !secrets.passwords.is_empty() || !secrets.tls.authorities.is_empty() {
            return Ok(());
        }
        let (other, own) = (tcp.peer_addr()?, tcp.local_addr()?);
        let found = tokio::task::spawn_blocking(move || sockets::client_user(other, own)).await;
        let Some(uid) = found.map_err(std::io::Error::from)?? else {
            return Err(std::io::Error::from(std::io::ErrorKind::ConnectionReset).into());
        };
        if uid == 0 || uid == nix::unistd::geteuid().as_raw() || Some(uid) == self.owner {
            Ok(())
        } else {
            Err(Refusal::OtherUser)
        }
    }

    /// Returns whether a connection of this edition may continue.
    pub(crate) fn is_current(&self, edition: u64) -> bool {
        self.secrets().edition == edition
    }

    /// Reloads passwords and certificates. Returns the serial number of this member's certificate if it changed.
    pub(crate) fn reload(&self, settings: &Settings) -> Result<Option<String>, StartError> {
        let passwords = passwords(settings);
        let tls = Tls::new(settings)?;
        let mut secrets = self.secrets.write().unwrap_or_else(PoisonError::into_inner);
        let revokes = secrets.allows_more_than(&passwords, &settings.partners, &tls);
        let serial = tls
            .serial
            .clone()
            .filter(|new| secrets.tls.serial.as_ref() != Some(new));
        *secrets = Arc::new(Secrets {
            passwords,
            partners: settings.partners.clone(),
            tls,
            edition: secrets.edition + u64::from(revokes),
        });
        Ok(serial)
    }
}

fn passwords(settings: &Settings) -> Vec<String> {
    settings.passwords.iter().take(PASSWORDS).cloned().collect()
}

/// The reason why a handshake failed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Refusal {
    #[error("{0}")]
    Io(#[from] std::io::Error),
    #[error("invalid handshake: {0}")]
    Malformed(String),
    #[error("the peer belongs to cluster {0:?}")]
    Cluster(String),
    #[error(
        "the peer supports protocol versions {0} to {1}, but this node supports {first} to {last}",
        first = PROTOCOL.0,
        last = PROTOCOL.1
    )]
    Protocol(u16, u16),
    #[error("peer id {id} does not match address {addr}")]
    ForgedId { id: u64, addr: String },
    #[error("the peer identifies itself as {name:?}, but its certificate is issued to {certified:?}")]
    Name { name: String, certified: Vec<String> },
    #[error("{0}")]
    NotMember(String),
    #[error("password authentication failed. Hint: check raft.password on both nodes")]
    Password,
    #[error(
        "the peer belongs to another user of this machine. Hint: set the same raft.password on all nodes"
    )]
    OtherUser,
    #[error("{0}")]
    Rejected(&'static str),
    #[error("{0} has not joined a Raft group yet")]
    NotReady(&'static str),
    #[error("the peer belongs to Raft group {theirs}, but this node belongs to Raft group {mine}")]
    Foreign {
        mine: GroupIdentity,
        theirs: GroupIdentity,
    },
    #[error("this node was replaced in the Raft group by a newer node with the same address")]
    Replaced,
}

impl Refusal {
    /// Whether this happens whenever a node starts or stops, or a monitor tests the port.
    pub(crate) fn is_routine(&self) -> bool {
        use std::io::ErrorKind::{BrokenPipe, ConnectionReset, UnexpectedEof};
        match self {
            Refusal::Io(e) => matches!(e.kind(), BrokenPipe | ConnectionReset | UnexpectedEof),
            other => matches!(other, Refusal::NotReady(_)),
        }
    }

    fn malformed(e: crate::wire::envelope::EnvelopeError) -> Refusal {
        Refusal::Malformed(e.to_string())
    }
}

/// A TLS connection before authentication.
struct Unauthenticated {
    frames: Frames,
    /// Key exported from the TLS connection; unique for each.
    binding: [u8; 32],
    /// The names in the peer's certificate, with mutual TLS.
    certified: Option<Vec<String>>,
}

impl Unauthenticated {
    fn new(stream: impl Into<TlsStream<TcpStream>>, secrets: &Secrets) -> Result<Unauthenticated, Refusal> {
        let stream = stream.into();
        let (_, tls) = stream.get_ref();
        let exported = match &stream {
            TlsStream::Client(client) => client.get_ref().1.export_keying_material([0; 32], EXPORTER, None),
            TlsStream::Server(server) => server.get_ref().1.export_keying_material([0; 32], EXPORTER, None),
        };
        let names = tls.peer_certificates().and_then(<[_]>::first).map(names_of);
        Ok(Unauthenticated {
            binding: exported.map_err(|e| Refusal::Malformed(e.to_string()))?,
            certified: secrets.tls.is_mutual.then(|| names.unwrap_or_default()),
            frames: Frames::new(stream, HANDSHAKE_LIMIT, secrets.edition),
        })
    }
}

/// What the client learns about the server in a handshake.
#[derive(Debug)]
pub(crate) struct Greeting {
    pub(crate) name: String,
    pub(crate) id: u64,
    /// The client's sequence number as the server remembers it, if that is higher than the one sent; otherwise 0. The
    /// client has to check it before it uses the connection.
    pub(crate) remembered: u64,
}

/// Performs the client's side of the handshake.
pub(crate) async fn call(
    mine: &Arc<Credentials>,
    me: Identity,
    tcp: TcpStream,
    to: u64,
    lane: Lane,
    addr: &str,
) -> Result<(Frames, Greeting), Refusal> {
    let secrets = mine.secrets();
    let stream = secrets.tls.connector.connect(server_name(), tcp).await?;
    if mine.owner.is_some() {
        mine.check_user(stream.get_ref().0).await?;
    }
    let Unauthenticated {
        mut frames,
        binding,
        certified,
    } = Unauthenticated::new(stream, &secrets)?;
    // One share for each password that the other side may have.
    let passwords = secrets.passwords.iter();
    let (exchanges, shares): (Vec<_>, Vec<_>) = passwords
        .flat_map(|password| std::iter::repeat_n(password, PASSWORDS))
        .map(|password| start_exchange(mine, password))
        .unzip();
    let hello = Hello {
        shares,
        ..hello(mine, me, to, lane, random()?)
    };
    let hello_bytes = sealed(&hello)?;
    frames.write(&hello_bytes).await?;
    let welcome_bytes = frames.read().await?;
    let welcome: Welcome = open(&welcome_bytes).map_err(Refusal::malformed)?;
    if welcome.cluster != mine.cluster {
        return Err(Refusal::Cluster(welcome.cluster));
    }
    if !(PROTOCOL.0..=PROTOCOL.1).contains(&welcome.protocol) {
        return Err(Refusal::Protocol(welcome.protocol, welcome.protocol));
    }
    let keys = if exchanges.is_empty() && welcome.shares.is_empty() {
        vec![Vec::new()]
    } else {
        let pairs = exchanges.into_iter().zip(&welcome.shares);
        pairs
            .map(|(exchange, share)| finish_exchange(exchange, share))
            .collect()
    };
    check_name(&welcome.name, certified.as_ref())?;
    check_authorized(mine, &secrets, &welcome.name, certified.as_ref(), addr)?;
    let transcript = Transcript {
        binding,
        hello: &hello_bytes,
        welcome: &welcome_bytes,
    };
    let macs: Result<Vec<_>, _> = keys.iter().map(|key| transcript.mac(key, Role::Caller)).collect();
    frames.write(&sealed(&Proof { macs: macs? })?).await?;
    let verdict: Verdict = open(&frames.read().await?).map_err(Refusal::malformed)?;
    if !keys
        .iter()
        .any(|key| transcript.proves(key, Role::Called, &verdict.mac))
    {
        return Err(Refusal::Password);
    }
    let remembered = match verdict.accepted {
        Acceptance::Yes => 0,
        Acceptance::OtherId => {
            return Err(Refusal::Rejected(
                "the node at that address now has a different Raft id",
            ));
        }
        Acceptance::Replaced => return Err(Refusal::Replaced),
        Acceptance::Behind(remembered) => remembered,
        Acceptance::NotReady => return Err(Refusal::NotReady("the peer")),
        Acceptance::Foreign => {
            let mine = me.foundation;
            let theirs = welcome.foundation;
            return Err(Refusal::Foreign { mine, theirs });
        }
    };
    frames.set_limit(lane.frame_limit());
    let Welcome { name, id, .. } = welcome;
    Ok((frames, Greeting { name, id, remembered }))
}

/// Returns the client's hello without its SPAKE2 shares.
pub(crate) fn hello(mine: &Credentials, me: Identity, to: u64, lane: Lane, nonce: [u8; 32]) -> Hello {
    Hello {
        protocol: PROTOCOL,
        cluster: mine.cluster.clone(),
        name: mine.name.clone(),
        addr: mine.addr.clone(),
        id: me.id,
        incarnation: me.incarnation,
        generation: me.generation,
        foundation: me.foundation,
        numbers: me.numbers,
        to,
        lane,
        nonce,
        shares: Vec::new(),
    }
}

/// Performs the server's side of the handshake. `accept` decides about an authenticated caller.
pub(crate) async fn answer(
    mine: &Arc<Credentials>,
    me: Identity,
    tcp: TcpStream,
    accept: impl FnOnce(&Hello) -> Acceptance,
) -> Result<(Frames, Hello), Refusal> {
    let secrets = mine.secrets();
    let stream = secrets.tls.acceptor.accept(tcp).await?;
    let Unauthenticated {
        mut frames,
        binding,
        certified,
    } = Unauthenticated::new(stream, &secrets)?;
    let hello_bytes = frames.read().await?;
    let hello: Hello = open(&hello_bytes).map_err(Refusal::malformed)?;
    let protocol = negotiate(mine, &hello)?;
    check_name(&hello.name, certified.as_ref())?;
    check_authorized(mine, &secrets, &hello.name, certified.as_ref(), &hello.addr)?;
    let (keys, shares): (Vec<_>, Vec<_>) = match (hello.shares.is_empty(), secrets.passwords.is_empty()) {
        (true, true) => (vec![Vec::new()], Vec::new()),
        (true, false) | (false, true) => return Err(Refusal::Password),
        (false, false) => {
            // Unauthenticated callers cause this computation, so it must not run on the thread that renews the lease.
            let mine = mine.clone();
            let secrets = secrets.clone();
            let theirs = hello.shares.clone();
            let computation = tokio::task::spawn_blocking(move || answer_exchanges(&mine, &secrets, &theirs));
            computation.await.map_err(std::io::Error::other)?
        }
    };
    let welcome = Welcome {
        protocol,
        cluster: mine.cluster.clone(),
        name: mine.name.clone(),
        id: me.id,
        foundation: me.foundation,
        nonce: random()?,
        shares,
    };
    let welcome_bytes = sealed(&welcome)?;
    frames.write(&welcome_bytes).await?;
    let proof: Proof = open(&frames.read().await?).map_err(Refusal::malformed)?;
    let transcript = Transcript {
        binding,
        hello: &hello_bytes,
        welcome: &welcome_bytes,
    };
    let mut proven = keys.iter().zip(&proof.macs);
    let key = proven.find(|(key, mac)| transcript.proves(key, Role::Caller, mac));
    let (key, _) = key.ok_or(Refusal::Password)?;
    let accepted = accept(&hello);
    let verdict = Verdict {
        mac: transcript.mac(key, Role::Called)?,
        accepted: accepted.clone(),
    };
    frames.write(&sealed(&verdict)?).await?;
    match accepted {
        Acceptance::Yes | Acceptance::Behind(_) => {}
        Acceptance::OtherId => {
            return Err(Refusal::Rejected(
                "the peer requested a Raft id that is not this node's",
            ));
        }
        Acceptance::Replaced => {
            return Err(Refusal::Rejected(
                "the peer's Raft id was replaced by a newer one for the same address",
            ));
        }
        Acceptance::NotReady => return Err(Refusal::NotReady("this node")),
        Acceptance::Foreign => {
            let mine = me.foundation;
            let theirs = hello.foundation;
            return Err(Refusal::Foreign { mine, theirs });
        }
    }
    frames.set_limit(hello.lane.frame_limit());
    Ok((frames, hello))
}

/// Computes the server's keys and shares for all exchanges.
fn answer_exchanges(
    mine: &Credentials,
    secrets: &Secrets,
    theirs: &[Vec<u8>],
) -> (Vec<Vec<u8>>, Vec<Vec<u8>>) {
    let theirs = theirs.chunks(PASSWORDS).take(PASSWORDS);
    let tried = theirs.flat_map(|shares| shares.iter().enumerate());
    tried
        .map(|(at, theirs)| match secrets.passwords.get(at) {
            Some(ours) => {
                let (exchange, share) = start_exchange(mine, ours);
                (finish_exchange(exchange, theirs), share)
            }
            None => (random_key(), Vec::new()),
        })
        .unzip()
}

/// Starts a SPAKE2 exchange. Returns its state and the share for the other side.
fn start_exchange(mine: &Credentials, password: &str) -> (Spake2<Ed25519Group>, Vec<u8>) {
    let group = Group::new(mine.cluster.as_bytes());
    Spake2::start_symmetric(&Password::new(password.as_bytes()), &group)
}

/// Returns the key of an exchange, which is equal on both sides if the passwords are. An invalid share gives a random
/// key.
fn finish_exchange(exchange: Spake2<Ed25519Group>, share: &[u8]) -> Vec<u8> {
    exchange.finish(share).unwrap_or_else(|_| random_key())
}

/// Returns a random key, which matches no other.
fn random_key() -> Vec<u8> {
    random::<32>().map(Vec::from).unwrap_or_default()
}

/// Checks what can be checked before the proof. Returns the protocol version to use.
fn negotiate(mine: &Credentials, hello: &Hello) -> Result<u16, Refusal> {
    if hello.cluster != mine.cluster {
        return Err(Refusal::Cluster(hello.cluster.clone()));
    }
    let protocol = hello.protocol.1.min(PROTOCOL.1);
    if protocol < hello.protocol.0.max(PROTOCOL.0) {
        return Err(Refusal::Protocol(hello.protocol.0, hello.protocol.1));
    }
    if hello.id != 0 && hello.id != node_id(&hello.cluster, &hello.addr, hello.incarnation) {
        return Err(Refusal::ForgedId {
            id: hello.id,
            addr: hello.addr.clone(),
        });
    }
    Ok(protocol)
}

fn check_name(name: &str, certified: Option<&Vec<String>>) -> Result<(), Refusal> {
    match certified {
        Some(certified) if !certified.iter().any(|c| c == name) => Err(Refusal::Name {
            name: name.to_owned(),
            certified: certified.clone(),
        }),
        _ => Ok(()),
    }
}

/// Authorizes the peer by its certificate if no password is configured.
fn check_authorized(
    mine: &Credentials,
    secrets: &Secrets,
    name: &str,
    certified: Option<&Vec<String>>,
    addr: &str,
) -> Result<(), Refusal> {
    match certified {
        Some(certified) if secrets.passwords.is_empty() => {
            (mine.authorize)(name, certified, addr).map_err(Refusal::NotMember)
        }
        _ => Ok(()),
    }
}

/// The side that a proof belongs to, so that it cannot be replayed as the other side's.
#[derive(Clone, Copy)]
enum Role {
    Caller,
    Called,
}

/// The handshake so far, which the proofs cover.
struct Transcript<'a> {
    binding: [u8; 32],
    hello: &'a [u8],
    welcome: &'a [u8],
}

impl Transcript<'_> {
    fn keyed(&self, key: &[u8], role: Role) -> Result<Hmac<Sha256>, Refusal> {
        let mut mac = Hmac::<Sha256>::new_from_slice(key)
            .map_err(|e| Refusal::Malformed(format!("invalid HMAC key: {e}")))?;
        mac.update(match role {
            Role::Caller => b"matriarch caller",
            Role::Called => b"matriarch called",
        });
        mac.update(&self.binding);
        for part in [self.hello, self.welcome] {
            mac.update(&(part.len() as u64).to_le_bytes());
            mac.update(part);
        }
        Ok(mac)
    }

    fn mac(&self, key: &[u8], role: Role) -> Result<[u8; 32], Refusal> {
        Ok(self.keyed(key, role)?.finalize().into_bytes().into())
    }

    fn proves(&self, key: &[u8], role: Role, mac: &[u8; 32]) -> bool {
        // Compares in constant time.
        self.keyed(key, role)
            .is_ok_and(|keyed| keyed.verify_slice(mac).is_ok())
    }
}

fn sealed<T: Sealed>(value: &T) -> Result<Vec<u8>, Refusal> {
    seal(value).map_err(Refusal::malformed)
}

#[cfg(test)]
pub(crate) mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::TcpListener;

    use super::*;
    use crate::settings::TlsFiles;

    fn settings(passwords: &[&str], name: &str, tls: Option<TlsFiles>) -> Settings {
        Settings {
            cluster: "demo".to_owned(),
            name: name.to_owned(),
            self_addr: format!("{name}:1"),
            bind_addr: None,
            partners: Vec::new(),
            data_dir: "/nonexistent".into(),
            passwords: passwords.iter().map(ToString::to_string).collect(),
            tls,
            heartbeat_ms: 50,
            election_min_ms: 200,
            election_max_ms: 400,
            may_form: true,
        }
    }

    /// Credentials that authorize every peer except "printer".
    pub(crate) fn credentials(passwords: &[&str], name: &str, tls: Option<TlsFiles>) -> Arc<Credentials> {
        let settings = settings(passwords, name, tls);
        let authorize = |name: &str, _: &[String], _: &str| match name {
            "printer" => Err("printer is no member".to_owned()),
            _ => Ok(()),
        };
        Arc::new(Credentials::new(&settings, settings.self_addr.clone(), Arc::new(authorize)).unwrap())
    }

    fn identity(mine: &Credentials) -> Identity {
        Identity {
            id: node_id(&mine.cluster, &mine.addr, 0),
            ..Identity::default()
        }
    }

    type Outcome<T> = Result<(Frames, T), Refusal>;

    async fn connection() -> (TcpStream, TcpStream) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let tcp = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        (tcp, listener.accept().await.unwrap().0)
    }

    async fn called(mine: &Arc<Credentials>, tcp: TcpStream) -> Outcome<Hello> {
        let me = Identity {
            id: 42,
            ..Identity::default()
        };
        answer(mine, me, tcp, |_| Acceptance::Yes).await
    }

    /// Performs both sides of a handshake.
    async fn handshake(
        caller: Arc<Credentials>,
        me: Identity,
        other: Arc<Credentials>,
    ) -> (Outcome<Greeting>, Outcome<Hello>) {
        let (tcp, accepted) = connection().await;
        tokio::join!(
            call(&caller, me, tcp, 42, Lane::Message, "b:1"),
            called(&other, accepted)
        )
    }

    async fn connect_pair(a: &Arc<Credentials>, b: &Arc<Credentials>) -> (Outcome<Greeting>, Outcome<Hello>) {
        handshake(a.clone(), identity(a), b.clone()).await
    }

    #[tokio::test]
    async fn the_handshake_exchanges_node_names() {
        let a = credentials(&["x"], "a", None);
        let b = credentials(&["x"], "b", None);
        let (called, caller) = connect_pair(&a, &b).await;
        assert_eq!(
            called.map(|(_, welcome)| (welcome.name, welcome.id)).unwrap(),
            ("b".to_owned(), 42)
        );
        assert_eq!(caller.map(|(_, hello)| hello.name).unwrap(), "a");
    }

    #[tokio::test]
    async fn without_a_password_a_member_calls_no_peer_of_another_user() {
        // Only root can create another user's socket.
        let own = nix::unistd::setfsuid(65_534.into());
        let socket = tokio::net::TcpSocket::new_v4().unwrap();
        let is_other = nix::unistd::setfsuid(own) != own;
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let theirs = socket.connect(listener.local_addr().unwrap()).await.unwrap();
        let (tcp, _) = listener.accept().await.unwrap();
        let settings = Settings {
            data_dir: "/".into(),
            ..settings(&[], "a", None)
        };
        let a = Arc::new(Credentials::new(&settings, "a:1".to_owned(), Arc::new(|_, _, _| Ok(()))).unwrap());
        let b = credentials(&[], "b", None);
        let calling = call(&a, identity(&a), tcp, 42, Lane::Message, "b:1");
        let (outcome, _) = tokio::join!(calling, called(&b, theirs));
        assert_eq!(matches!(outcome, Err(Refusal::OtherUser)), is_other);
    }

    #[tokio::test]
    async fn both_sides_reject_a_different_password() {
        for (mine, theirs) in [
            (&["x"][..], &["y"][..]),
            (&["x"], &[]),
            (&[], &["x"]),
            (&["x", "y"], &["z"]),
        ] {
            let a = credentials(mine, "a", None);
            let b = credentials(theirs, "b", None);
            let (called, caller) = connect_pair(&a, &b).await;
            assert!(called.is_err(), "{mine:?} {theirs:?}");
            assert!(matches!(caller, Err(Refusal::Password)), "{mine:?} {theirs:?}");
        }
    }

    #[tokio::test]
    async fn while_the_password_is_changed_both_are_valid() {
        for (mine, theirs) in [
            (&["old", "new"][..], &["old"][..]),
            (&["old"], &["old", "new"]),
            (&["new"], &["old", "new"]),
            (&["new", "old"], &["old", "new"]),
            (&["old", "new"], &["new"]),
        ] {
            let a = credentials(mine, "a", None);
            let b = credentials(theirs, "b", None);
            let (called, caller) = connect_pair(&a, &b).await;
            assert!(called.is_ok() && caller.is_ok(), "{mine:?} {theirs:?}");
        }
    }

    #[tokio::test]
    async fn connections_are_closed_when_their_password_is_removed() {
        let a = credentials(&["old"], "a", None);
        let (called, _) = connect_pair(&a, &a).await;
        let edition = called.unwrap().0.edition;
        a.reload(&settings(&["old", "new"], "a", None)).unwrap();
        assert!(a.is_current(edition));
        a.reload(&settings(&["new"], "a", None)).unwrap();
        assert!(!a.is_current(edition));
    }

    #[test]
    fn connections_are_closed_when_their_ca_is_removed_or_a_password_is_first_set() {
        let ours = Authority::new();
        let other = Authority::new();
        let files = ours.files("a", 1);
        let [own, foreign] =
            [&ours, &other].map(|a| std::fs::read_to_string(a.dir.path().join("ca")).unwrap());
        let a = credentials(&[], "a", Some(files.clone()));
        let mut edition = 0;
        for (authorities, passwords, ends) in [
            (own.clone() + &foreign, &[][..], false),
            (foreign + &own, &[], false),
            (own.clone(), &[], true),
            (own.clone(), &["x"], true),
            (own, &["x", "y"], false),
        ] {
            std::fs::write(&files.cafile, &authorities).unwrap();
            a.reload(&settings(passwords, "a", Some(files.clone()))).unwrap();
            assert_eq!(a.is_current(edition), !ends, "{passwords:?} {authorities}");
            edition += u64::from(ends);
        }
    }

    /// Two honest sides, each connected to a relay that forwards every frame unchanged.
    #[tokio::test]
    async fn a_relayed_handshake_is_refused() {
        let a = credentials(&["x"], "a", None);
        let b = credentials(&["x"], "b", None);
        let between = credentials(&[], "between", None);
        let (from_a, to_between) = connection().await;
        let (from_between, to_b) = connection().await;
        let relay = async {
            let secrets = between.secrets();
            let (to_a, to_b) = tokio::join!(
                secrets.tls.acceptor.accept(to_between),
                secrets.tls.connector.connect(server_name(), from_between)
            );
            let mut to_a = to_a.unwrap();
            let mut to_b = to_b.unwrap();
            let _ = tokio::io::copy_bidirectional(&mut to_a, &mut to_b).await;
            let _ = to_a.shutdown().await;
            let mut rest = Vec::new();
            let _ = to_b.read_to_end(&mut rest).await;
        };
        let (caller, called, ()) = tokio::join!(
            call(&a, identity(&a), from_a, 42, Lane::Message, "b:1"),
            called(&b, to_b),
            relay
        );
        assert!(caller.is_err());
        assert!(matches!(called, Err(Refusal::Password)));
    }

    #[tokio::test]
    async fn an_id_not_derived_from_its_address_is_refused() {
        let a = credentials(&["x"], "a", None);
        let b = credentials(&["x"], "b", None);
        let forged = Identity {
            id: identity(&b).id,
            ..Identity::default()
        };
        let (_, caller) = handshake(a, forged, b).await;
        assert!(matches!(caller, Err(Refusal::ForgedId { .. })));
    }

    #[test]
    fn a_replayed_or_reflected_proof_is_rejected() {
        let transcript = |hello, welcome, binding| Transcript {
            binding,
            hello,
            welcome,
        };
        let mine = transcript(b"hello", b"welcome", [1; 32]);
        let proof = mine.mac(b"key", Role::Caller).unwrap();
        assert!(mine.proves(b"key", Role::Caller, &proof));
        assert!(!mine.proves(b"key", Role::Called, &proof));
        assert!(!transcript(b"hellow", b"elcome", [1; 32]).proves(b"key", Role::Caller, &proof));
        assert!(!transcript(b"hello", b"welcome", [2; 32]).proves(b"key", Role::Caller, &proof));
    }

    #[test]
    fn the_highest_common_protocol_version_is_negotiated() {
        let mine = credentials(&["x"], "a", None);
        let hello = |protocol| Hello {
            protocol,
            ..hello(&mine, Identity::default(), 0, Lane::Message, [0; 32])
        };
        assert_eq!(
            negotiate(&mine, &hello((PROTOCOL.0, PROTOCOL.1 + 3))).unwrap(),
            PROTOCOL.1
        );
        for other in [(PROTOCOL.1 + 1, PROTOCOL.1 + 2), (1, 2)] {
            assert!(matches!(
                negotiate(&mine, &hello(other)),
                Err(Refusal::Protocol(..))
            ));
        }
    }

    /// A certificate authority and the files it creates.
    struct Authority {
        dir: tempfile::TempDir,
        issuer: rcgen::Issuer<'static, rcgen::KeyPair>,
    }

    impl Authority {
        fn new() -> Authority {
            let mut params = rcgen::CertificateParams::new(Vec::new()).unwrap();
            params.is_ca = rcgen::IsCa::Ca(rcgen::BasicConstraints::Unconstrained);
            params.key_usages = vec![
                rcgen::KeyUsagePurpose::KeyCertSign,
                rcgen::KeyUsagePurpose::CrlSign,
            ];
            let key = rcgen::KeyPair::generate().unwrap();
            let dir = tempfile::tempdir().unwrap();
            std::fs::write(dir.path().join("ca"), params.self_signed(&key).unwrap().pem()).unwrap();
            let issuer = rcgen::Issuer::new(params, key);
            Authority { dir, issuer }
        }

        /// Creates the files of a certificate for `certified`.
        fn files(&self, certified: &str, serial: u64) -> TlsFiles {
            let key = rcgen::KeyPair::generate().unwrap();
            let mut params = rcgen::CertificateParams::new(vec![certified.to_owned()]).unwrap();
            params.serial_number = Some(serial.into());
            let certificate = params.signed_by(&key, &self.issuer).unwrap().pem();
            let file = |kind: &str, text: &str| {
                let path = self.dir.path().join(format!("{serial}.{kind}"));
                std::fs::write(&path, text).unwrap();
                path
            };
            TlsFiles {
                certfile: file("crt", &certificate),
                keyfile: file("key", &key.serialize_pem()),
                cafile: self.dir.path().join("ca"),
                crlfile: None,
            }
        }

        /// Adds a revocation list with this serial number.
        fn revoking(&self, files: TlsFiles, serial: u64) -> TlsFiles {
            let date = |year| rcgen::date_time_ymd(year, 1, 1);
            let revoked = rcgen::RevokedCertParams {
                serial_number: serial.into(),
                revocation_time: date(2020),
                reason_code: None,
                invalidity_date: None,
            };
            let list = rcgen::CertificateRevocationListParams {
                this_update: date(2020),
                next_update: date(2099),
                crl_number: 1.into(),
                issuing_distribution_point: None,
                revoked_certs: vec![revoked],
                key_identifier_method: rcgen::KeyIdMethod::Sha256,
            };
            let path = self.dir.path().join("crl");
            std::fs::write(&path, list.signed_by(&self.issuer).unwrap().pem().unwrap()).unwrap();
            TlsFiles {
                crlfile: Some(path),
                ..files
            }
        }
    }

    #[tokio::test]
    async fn both_sides_require_the_certificate_to_match_the_node_name() {
        let authority = Authority::new();
        let member = |name: &str| credentials(&["x"], name, Some(authority.files(name, 1)));
        let a = member("a");
        let b = member("b");
        let (called, caller) = connect_pair(&a, &b).await;
        assert!(called.is_ok() && caller.is_ok());
        let lying = |files: TlsFiles| {
            let honest = credentials(&["x"], "somebody", Some(files));
            Arc::new(Credentials {
                owner: None,
                cluster: "demo".to_owned(),
                name: "a".to_owned(),
                addr: "a:1".to_owned(),
                authorize: honest.authorize.clone(),
                secrets: RwLock::new(honest.secrets()),
            })
        };
        let liar = lying(authority.files("somebody", 2));
        let (_, caller) = connect_pair(&liar, &b).await;
        assert!(matches!(caller, Err(Refusal::Name { .. })));
        let (called, _) = connect_pair(&b, &liar).await;
        assert!(matches!(called, Err(Refusal::Name { .. })));
    }

    #[tokio::test]
    async fn without_a_password_a_ca_signed_certificate_of_a_non_member_is_refused() {
        let authority = Authority::new();
        let member = |name: &str, passwords| credentials(passwords, name, Some(authority.files(name, 1)));
        let a = member("a", &[]);
        let printer = member("printer", &[]);
        let (_, caller) = connect_pair(&printer, &a).await;
        assert!(matches!(caller, Err(Refusal::NotMember(_))));
        let (called, _) = connect_pair(&a, &printer).await;
        assert!(matches!(called, Err(Refusal::NotMember(_))));
        let (called, caller) = connect_pair(&member("printer", &["x"]), &member("a", &["x"])).await;
        assert!(called.is_ok() && caller.is_ok(), "the password speaks for it");
    }

    #[tokio::test]
    async fn a_revoked_certificate_is_refused_on_both_sides() {
        let authority = Authority::new();
        let files = authority.files("a", 1);
        let revoked = authority.files("b", 2);
        let a = credentials(&[], "a", Some(authority.revoking(files.clone(), 2)));
        let b = credentials(&[], "b", Some(revoked));
        let (_, caller) = connect_pair(&b, &a).await;
        assert!(caller.is_err());
        let (called, _) = connect_pair(&a, &b).await;
        assert!(called.is_err());
        let other = credentials(&[], "a", Some(authority.revoking(files, 7)));
        let (called, caller) = connect_pair(&b, &other).await;
        assert!(called.is_ok() && caller.is_ok());
    }
}
