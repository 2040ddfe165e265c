//! Routes to the local server: over its Unix socket, and over TCP according to the superuser's `sslmode`.

use super::connections::Connection;
use super::identity::{self, OtherServer};
use super::session::{PROBE_TIMEOUT, error_message, is_permanent};
use super::startup::{APPLICATION, Encoding, Startup};
use crate::files::Owner;
use crate::{Login, PostgresError, Setup, commit_hold};
use matriarch_base::sql::{DISABLE_TIMEOUTS, IGNORE_DATABASE_SETTINGS, NO_CONVERSION, Rights};
use matriarch_base::sys::as_effective_user;
use matriarch_base::tls::client::{ClientIdentity, Verification, client_config};
use matriarch_core::cluster::Endpoint;
use matriarch_core::config::Secret;
use nix::sys::socket::{AddressFamily, SockFlag, SockType, UnixAddr, socket};
use std::io;
use std::os::fd::AsRawFd;
use std::path::{Path, PathBuf};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpStream, UnixStream};
use tokio_postgres::config::{ChannelBinding, SslMode};
use tokio_postgres::error::SqlState;
use tokio_postgres::tls::{MakeTlsConnect, TlsConnect};
use tokio_postgres::{Config, Error, NoTls};
use tokio_postgres_rustls::MakeRustlsConnect;

/// The message with which a client asks for TLS.
const SSL_REQUEST: [u8; 8] = [0, 0, 0, 8, 4, 210, 22, 47];

/// A way to connect to the local server.
#[derive(Clone)]
pub(super) struct Route {
    login: Login,
    /// The usual database.
    pub(super) database: String,
    /// An address, or the directory of the Unix socket.
    host: String,
    port: u16,
    /// The user to connect as if the daemon runs as root: the owner of the data directory, whom `peer` authentication
    /// accepts.
    owner: Option<u32>,
    /// The TLS configuration, or why it is unusable; `None` connects without TLS.
    tls: Option<Result<MakeRustlsConnect, ConnectError>>,
    requires_tls: bool,
    /// Its `session_preload_libraries`; `None` loads those of a client.
    pub(super) libraries: Option<String>,
}

/// The reason why a route does not work.
#[derive(Clone)]
pub(crate) struct ConnectError {
    pub(crate) why: String,
    /// Another server answers at this address.
    pub(super) other_server: bool,
    /// The SQLSTATE if the local server rejected the connection.
    pub(crate) code: Option<SqlState>,
    /// It did so because its shared lock table is full.
    pub(super) is_lock_table_full: bool,
}

impl ConnectError {
    /// The same as the error of the step `what`.
    pub(crate) fn refusal(self, what: &'static str) -> PostgresError {
        PostgresError::Refused {
            what,
            why: self.why,
            is_permanent: self.code.as_ref().is_some_and(is_permanent),
        }
    }

    /// Whether a library can be the cause: as a server error, or as a file that the server may not read.
    pub(super) fn is_library_error(&self) -> bool {
        self.is_server_error() || self.code == Some(SqlState::INSUFFICIENT_PRIVILEGE)
    }

    /// Whether it is a system error or an internal error. All others refuse a login for load, configuration or authentication.
    pub(super) fn is_server_error(&self) -> bool {
        let class = self.code.as_ref().and_then(|code| code.code().get(..2));
        matches!(class, Some("58" | "XX"))
    }
}

impl From<String> for ConnectError {
    fn from(why: String) -> Self {
        Self {
            why,
            other_server: false,
            code: None,
            is_lock_table_full: false,
        }
    }
}

impl From<io::Error> for ConnectError {
    fn from(why: io::Error) -> Self {
        why.to_string().into()
    }
}

impl Route {
    /// The address for error messages.
    pub(super) fn at(&self) -> String {
        format!("{}:{}", self.host, self.port)
    }

    /// Connects to a database of the server that runs in `data_dir`. Another server that answers receives nothing but, over TCP and if it
    /// belongs to a user who could read the node file anyway, the login and one query.
    pub(super) async fn connect(
        &self,
        data_dir: &Path,
        database: &[u8],
        encoding: Encoding,
    ) -> Result<Connection, ConnectError> {
        let (postmaster, major) = tokio::join!(identity::postmaster(data_dir), identity::major(data_dir));
        let refusal = |other_server: &OtherServer| ConnectError {
            why: other_server.text(data_dir),
            other_server: true,
            code: None,
            is_lock_table_full: false,
        };
        let startup = Startup {
            user: &self.login.username,
            password: self.login.password.as_deref(),
            database,
            encoding,
            options: &Rights::Superuser.options_with(
                major,
                commit_hold::PARAMETER,
                self.libraries.as_deref(),
            ),
        };
        let (connection, is_verified) = if self.host.starts_with('/') {
            let stream = connect_as(&socket_path(Path::new(&self.host), self.port), self.owner).await?;
            let listener = identity::listener(&stream);
            if listener.is_some() && listener != postmaster {
                return Err(refusal(&OtherServer(listener)));
            }
            (startup.log_in(stream).await?, listener.is_some())
        } else {
            (Box::pin(self.connect_tcp(&startup, data_dir)).await?, false)
        };
        if !is_verified {
            let proof = identity::verify_server(&connection, postmaster, data_dir).await;
            proof.map_err(|other_server| refusal(&other_server))?;
        }
        connection.batch_execute(IGNORE_DATABASE_SETTINGS).await?;
        Ok(connection)
    }

    async fn connect_tcp(&self, startup: &Startup<'_>, data_dir: &Path) -> Result<Connection, ConnectError> {
        let tls = self.tls.clone().transpose()?;
        let connecting = TcpStream::connect((self.host.as_str(), self.port));
        let connected = tokio::time::timeout(PROBE_TIMEOUT, connecting).await;
        let mut stream = connected.map_err(|_| "connection timed out".to_owned())??;
        stream.set_nodelay(true)?;
        if !identity::has_own_listener(stream.peer_addr()?, data_dir).await? {
            return Err(ConnectError {
                why: OtherServer(None).text(data_dir),
                other_server: true,
                code: None,
                is_lock_table_full: false,
            });
        }
        let Some(mut tls) = tls else {
            return startup.log_in(stream).await;
        };
        match request_tls(&mut stream).await? {
            b'S' => {
                let Ok(tls) = MakeTlsConnect::<TcpStream>::make_tls_connect(&mut tls, &self.host);
                let stream = tls.connect(stream).await?;
                Box::pin(startup.log_in(stream)).await
            }
            b'N' if self.requires_tls => Err("server does not support TLS".to_owned().into()),
            b'N' => startup.log_in(stream).await,
            // The postmaster reports a failed fork before it has read anything.
            _ => Err("the server could not start a process".to_owned().into()),
        }
    }
}

/// Asks a server or a proxy for TLS, and returns its response: `S` for yes, `N` for no.
///
/// # Errors
/// The connection has ended.
pub async fn request_tls(stream: &mut TcpStream) -> io::Result<u8> {
    stream.write_all(&SSL_REQUEST).await?;
    stream.read_u8().await
}

/// Whether the running local server is known to decline TLS.
pub async fn declines_tls(setup: &Setup) -> bool {
    let Some(host) = hosts(setup).into_iter().find(|host| !host.starts_with('/')) else {
        return true;
    };
    let ask = async {
        for address in tokio::net::lookup_host((host, setup.port)).await? {
            // Another user's program could respond in its place.
            if identity::has_own_listener(address, &setup.data_dir).await? {
                return Ok(request_tls(&mut TcpStream::connect(address).await?).await? == b'N');
            }
        }
        Ok::<_, ConnectError>(false)
    };
    matches!(tokio::time::timeout(PROBE_TIMEOUT, ask).await, Ok(Ok(true)))
}

/// The Unix socket of a server.
pub(crate) fn socket_path(dir: &Path, port: u16) -> PathBuf {
    dir.join(format!(".s.PGSQL.{port}"))
}

impl From<Error> for ConnectError {
    fn from(why: Error) -> Self {
        Self {
            code: why.code().cloned(),
            is_lock_table_full: super::lock_table::is_full(&why),
            ..error_message(&why).into()
        }
    }
}

/// Connects to another member's server with the login of pg_rewind, which may read files there.
pub(crate) async fn connect_to_member(setup: &Setup, at: &Endpoint) -> Result<Connection, PostgresError> {
    connect_to(setup, &setup.rewind, Rights::Ordinary, at).await
}

/// Connects to a server over TCP, as libpq would.
pub(super) async fn connect_to(
    setup: &Setup,
    login: &Login,
    rights: Rights,
    at: &Endpoint,
) -> Result<Connection, PostgresError> {
    let mut config = Config::new();
    config
        .host(&at.host)
        .port(at.port)
        .user(&login.username)
        .dbname(&setup.database)
        .application_name(APPLICATION)
        .connect_timeout(PROBE_TIMEOUT)
        .options(rights.options(None));
    if let Some(password) = &login.password {
        config.password(password);
    }
    if login.binds_channel() {
        config.channel_binding(ChannelBinding::Require);
    }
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
        let attempt = async {
            let connection = match mode {
                SslMode::Disable => Connection::spawn(config.connect(NoTls).await?),
                _ => Connection::spawn(config.connect(tls(login, verification(login))?).await?),
            };
            connection
                .batch_execute(&format!(
                    "{NO_CONVERSION}; {DISABLE_TIMEOUTS}; {IGNORE_DATABASE_SETTINGS}"
                ))
                .await?;
            Ok::<_, ConnectError>(connection)
        };
        match Box::pin(attempt).await {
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
    let route = |host: &str, mode: SslMode, tls: Option<Result<MakeRustlsConnect, ConnectError>>| Route {
        login: setup.superuser.clone(),
        database: setup.database.clone(),
        host: host.to_owned(),
        port: setup.port,
        owner: None,
        tls,
        requires_tls: mode == SslMode::Require,
        libraries: Some(String::new()),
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
