//! Routes to the local server: over its Unix socket, and over TCP according to the superuser's `sslmode`.

use super::connections::Connection;
use super::identity::{self, OtherServer};
use super::session::{PROBE_TIMEOUT, error_message};
use crate::files::Owner;
use crate::{Login, PostgresError, Setup};
use matriarch_base::sql::DISABLE_TIMEOUTS;
use matriarch_base::sys::as_effective_user;
use matriarch_base::tls::client::{ClientIdentity, Verification, client_config};
use matriarch_core::cluster::Endpoint;
use matriarch_core::config::Secret;
use nix::sys::socket::{AddressFamily, SockFlag, SockType, UnixAddr, socket};
use std::io;
use std::os::fd::AsRawFd;
use std::path::{Path, PathBuf};
use tokio::net::UnixStream;
use tokio_postgres::config::SslMode;
use tokio_postgres::error::SqlState;
use tokio_postgres::{Config, Error, NoTls};
use tokio_postgres_rustls::MakeRustlsConnect;

/// The session has superuser rights: no user's function may replace a system function. Timeouts are enforced by the caller.
const SETTINGS: &str = "-c role=none -c search_path=pg_catalog -c statement_timeout=0 -c lock_timeout=0 -c default_transaction_read_only=off \
    -c default_transaction_isolation=read\\ committed -c idle_in_transaction_session_timeout=0 -c local_preload_libraries=";

/// A way to connect to the local server.
#[derive(Clone)]
pub(super) struct Route {
    config: Config,
    /// The Unix socket; `None` connects over TCP.
    socket: Option<PathBuf>,
    /// The user to connect as if the daemon runs as root: the owner of the data directory, whom `peer` authentication
    /// accepts.
    owner: Option<u32>,
    /// The TLS configuration, or why it is unusable; `None` connects without TLS.
    tls: Option<Result<MakeRustlsConnect, ConnectError>>,
    /// The address for error messages.
    pub(crate) at: String,
}

/// The reason why a route does not work.
#[derive(Clone)]
pub(super) struct ConnectError {
    pub(crate) why: String,
    /// Another server answers at this address.
    pub(super) other_server: bool,
    /// The SQLSTATE if the local server rejected the connection.
    pub(crate) code: Option<SqlState>,
}

impl From<String> for ConnectError {
    fn from(why: String) -> Self {
        Self {
            why,
            other_server: false,
            code: None,
        }
    }
}

impl Route {
    /// The same way to another database.
    pub(super) fn to_database(&self, database: &str) -> Self {
        let mut route = self.clone();
        route.config.dbname(database);
        route
    }

    /// Connects to the server that runs in `data_dir`. Another server that answers receives nothing but, over TCP, the login
    /// and one query.
    pub(crate) async fn connect(&self, data_dir: &Path) -> Result<Connection, ConnectError> {
        let postmaster = identity::postmaster(data_dir).await;
        let refusal = |other_server: &OtherServer| ConnectError {
            why: other_server.text(data_dir),
            other_server: true,
            code: None,
        };
        let (connection, is_verified) = if let Some(socket) = &self.socket {
            let stream = connect_as(socket, self.owner)
                .await
                .map_err(|why| why.to_string())?;
            let listener = identity::listener(&stream);
            if listener.is_some() && listener != postmaster {
                return Err(refusal(&OtherServer(listener)));
            }
            let connection = Connection::spawn(self.config.connect_raw(stream, NoTls).await?);
            (connection, listener.is_some())
        } else {
            (Box::pin(self.connect_tcp()).await?, false)
        };
        if !is_verified {
            let proof = identity::verify_server(&connection, postmaster, data_dir).await;
            proof.map_err(|other_server| refusal(&other_server))?;
        }
        connection.batch_execute(DISABLE_TIMEOUTS).await?;
        Ok(connection)
    }

    async fn connect_tcp(&self) -> Result<Connection, ConnectError> {
        Ok(match self.tls.clone() {
            Some(tls) => Connection::spawn(self.config.connect(tls?).await?),
            None => Connection::spawn(self.config.connect(NoTls).await?),
        })
    }
}

impl From<Error> for ConnectError {
    fn from(why: Error) -> Self {
        Self {
            code: why.code().cloned(),
            ..error_message(&why).into()
        }
    }
}

/// The parameters that all connections with this login have.
fn config(setup: &Setup, login: &Login) -> Config {
    let mut config = Config::new();
    config
        .user(&login.username)
        .dbname(&setup.database)
        .application_name("matriarch")
        .connect_timeout(PROBE_TIMEOUT)
        .options(SETTINGS);
    if let Some(password) = &login.password {
        config.password(password);
    }
    config
}

/// Connects to another member's server with the login of pg_rewind, which may read files there.
pub(crate) async fn connect_to_member(setup: &Setup, at: &Endpoint) -> Result<Connection, PostgresError> {
    connect_to(setup, &setup.rewind, at).await
}

/// Connects to a server over TCP, as libpq would.
pub(super) async fn connect_to(
    setup: &Setup,
    login: &Login,
    at: &Endpoint,
) -> Result<Connection, PostgresError> {
    let mut config = config(setup, login);
    config.host(&at.host).port(at.port);
    // The driver would try several addresses one after another.
    let mut addresses = matriarch_resolver::known(&at.host);
    if addresses.len() > 1
        && let Ok(Ok(stream)) =
            tokio::time::timeout(PROBE_TIMEOUT, matriarch_resolver::connect(&at.host, at.port)).await
    {
        addresses = Vec::from_iter(stream.peer_addr().map(|peer| peer.ip()));
    }
    if let Some(address) = addresses.first() {
        config.hostaddr(*address);
    }
    let mut last = String::new();
    for mode in modes(login) {
        config.ssl_mode(mode);
        let route = Route {
            config: config.clone(),
            socket: None,
            owner: None,
            tls: (mode != SslMode::Disable).then(|| tls(login, verification(login))),
            at: at.to_string(),
        };
        match Box::pin(route.connect_tcp()).await {
            Ok(connection) => return Ok(connection),
            Err(failure) => last = failure.why,
        }
    }
    Err(PostgresError::LogIn {
        at: at.to_string(),
        why: last,
    })
}

/// What libpq checks of a server's certificate under the login's `sslmode`.
fn verification(login: &Login) -> Verification {
    match login.options.get("sslmode").map_or("prefer", String::as_str) {
        "verify-full" => Verification::Named,
        "verify-ca" => Verification::Signed,
        "require" if login.options.contains_key("sslrootcert") => Verification::Signed,
        _ => Verification::Anybody,
    }
}

/// Connects to a socket, as the user `owner` if the daemon runs as root; the server sees that user. That call never blocks, so
/// the thread does no other work as that user.
async fn connect_as(path: &Path, owner: Option<u32>) -> io::Result<UnixStream> {
    let Some(uid) = owner else {
        return UnixStream::connect(path).await;
    };
    let flags = SockFlag::SOCK_NONBLOCK | SockFlag::SOCK_CLOEXEC;
    let socket = socket(AddressFamily::Unix, SockType::Stream, flags, None)?;
    let address = UnixAddr::new(path)?;
    let connect = || nix::sys::socket::connect(socket.as_raw_fd(), &address);
    // Without the privilege to change the user, the connection is made as the current one.
    as_effective_user(uid, connect).unwrap_or_else(connect)?;
    UnixStream::from_std(socket.into())
}

/// All routes, the preferred one first. pg_hba.conf may reject one route (`peer`, `hostssl`) and accept the next. If the
/// daemon runs as root, it first connects as the `owner` of the data directory, whom `peer` accepts.
pub(super) fn routes(setup: &Setup, owner: Option<Owner>) -> Vec<Route> {
    let route = |host: &str, mode: SslMode, tls: Option<Result<MakeRustlsConnect, ConnectError>>| {
        let mut config = config(setup, &setup.superuser);
        config.host(host).port(setup.port).ssl_mode(mode);
        let at = format!("{host}:{}", setup.port);
        let dir = host.starts_with('/').then(|| Path::new(host));
        Route {
            config,
            socket: dir.map(|dir| dir.join(format!(".s.PGSQL.{}", setup.port))),
            owner: None,
            tls,
            at,
        }
    };
    let mut found = Vec::new();
    let mut last = None;
    for host in hosts(setup) {
        if host.starts_with('/') {
            let own = route(&host, SslMode::Disable, None);
            // A map in pg_ident.conf may accept root instead.
            last = owner.is_some().then(|| own.clone());
            found.push(Route {
                owner: owner.map(|owner| owner.uid),
                ..own
            });
            continue;
        }
        for mode in modes(&setup.superuser) {
            // The connection goes to an address of this machine, which the server's certificate need not name.
            let tls = (mode != SslMode::Disable).then(|| tls(&setup.superuser, Verification::Anybody));
            found.push(route(&host, mode, tls));
        }
    }
    found.extend(last);
    found
}

/// The TLS modes that libpq would try, in its order. `prefer` begins with TLS.
pub(crate) fn modes(login: &Login) -> Vec<SslMode> {
    match login.options.get("sslmode").map_or("prefer", String::as_str) {
        "disable" => vec![SslMode::Disable],
        "allow" => vec![SslMode::Disable, SslMode::Require],
        "prefer" => vec![SslMode::Prefer, SslMode::Disable],
        _ => vec![SslMode::Require],
    }
}

/// The TLS configuration of a login.
fn tls(login: &Login, verification: Verification) -> Result<MakeRustlsConnect, ConnectError> {
    let file = |name: &str| login.options.get(name).map(PathBuf::from);
    let identity = file("sslcert")
        .zip(file("sslkey"))
        .map(|(certificate, key)| ClientIdentity {
            certificate,
            key,
            password: login.key_password.clone().map(Secret::new),
        });
    client_config(verification, file("sslrootcert").as_deref(), identity.as_ref())
        .map(MakeRustlsConnect::new)
        // This setting has libpq's name for the key's password.
        .map_err(|why| {
            format!("postgresql.authentication.superuser: {why}")
                .replace("keyfile_password", "sslpassword")
                .into()
        })
}

/// The socket directory and the TCP address of the local server, the preferred one first.
pub(crate) fn hosts(setup: &Setup) -> Vec<String> {
    let socket = setup.unix_socket_dir.iter().map(|dir| dir.display().to_string());
    let first = setup.listen_addresses.split(',').map(str::trim).next();
    let tcp = match first.unwrap_or_default() {
        "*" | "0.0.0.0" | "localhost" => Some("127.0.0.1"),
        "::" => Some("::1"),
        // An empty value means no TCP, which leaves only the socket.
        "" => None,
        other => Some(other),
    };
    socket.chain(tcp.map(str::to_owned)).collect()
}
