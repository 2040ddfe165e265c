//! The targets of the benchmark: one plain PostgreSQL server, reached directly and through each proxy.

use matriarch_chaos::addresses::{Addresses, POSTGRES_PORT};
use matriarch_chaos::chaos::Error;
use matriarch_chaos::cluster::chown_to_postgres;
use matriarch_chaos::standalone_proxy::{ProxySetup, StandaloneProxy};
use matriarch_chaos::third_party::{Running, program, start_pgbouncer};
use matriarch_chaos::{certificate, connections, plain, processes};
use std::ffi::OsStr;
use std::net::Ipv4Addr;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

/// The database that pgbench fills.
pub(super) const DATABASE: &str = "bench";
const SCALE: &str = "20";
/// More than the most clients of a load, with what two poolers may still hold of earlier ones.
const CONNECTIONS: u32 = 800;
/// Servers of a pooler.
const POOL: u32 = 220;
/// How long a program may take to listen.
const DEADLINE: Duration = Duration::from_secs(10);
const POLL: Duration = Duration::from_millis(20);

/// One target.
pub(super) struct Target {
    pub(super) name: &'static str,
    pub(super) at: Ipv4Addr,
    pub(super) port: u16,
    /// The proxy's process.
    pub(super) pid: Option<i32>,
    // What is dropped with it.
    _proxy: Option<StandaloneProxy>,
    _program: Option<Running>,
}

impl Target {
    fn new(name: &'static str, at: Ipv4Addr, port: u16) -> Self {
        Self {
            name,
            at,
            port,
            pid: None,
            _proxy: None,
            _program: None,
        }
    }

    fn through_proxy(mut self, proxy: StandaloneProxy) -> Self {
        self.pid = Some(proxy.pid);
        self._proxy = Some(proxy);
        self
    }

    fn through_pgbouncer(
        mut self,
        dir: &Path,
        server: (Ipv4Addr, u16),
        settings: &str,
    ) -> Result<Self, Error> {
        let running = start_pgbouncer(dir, (self.at, self.port), server, "postgres", settings)
            .ok_or("could not start PgBouncer")?;
        self.pid = i32::try_from(running.0.id()).ok();
        self._program = Some(running);
        Ok(self)
    }

    /// In a session of its own, as a service has it: Linux gives each session its share of a busy machine.
    fn through(mut self, program: &Path, arguments: &[&OsStr]) -> Result<Self, Error> {
        let mut command = Command::new("setsid");
        command.arg(program).args(arguments);
        let process = command.stdout(Stdio::null()).stderr(Stdio::null()).spawn();
        let process = process.map_err(|error| format!("{}: {error}", self.name))?;
        self.pid = i32::try_from(process.id()).ok();
        self._program = Some(Running(process));
        await_port(self.at, self.port, self.name)?;
        Ok(self)
    }
}

/// A server with everything in front of it.
pub(super) struct Site {
    /// The first is the direct one. Before the rest: fields are dropped in this order.
    pub(super) targets: Vec<Target>,
    _server: Server,
    _dir: tempfile::TempDir,
    _addresses: Addresses,
}

struct Server(std::path::PathBuf);

impl Drop for Server {
    fn drop(&mut self) {
        processes::kill_all_of(&self.0);
        matriarch_postgres::free_memory_below(&self.0);
    }
}

impl Site {
    /// Starts everything, with a filled database; with TLS on both sides of each program, if wanted.
    pub(super) fn open(tls: bool) -> Result<Self, Error> {
        let addresses = Addresses::take(1);
        let dir = directory()?;
        let at = addresses.ip(0);
        let data = dir.path().join("data");
        plain::initdb(&data);
        let hba = "local all all trust\nhost all all 127.0.0.0/8 trust\n";
        std::fs::write(data.join("pg_hba.conf"), hba).map_err(|error| error.to_string())?;
        let certificate = tls.then(|| certificate::write(dir.path(), [at.to_string(), "bench".to_owned()]));
        let encrypts = certificate.as_ref().map_or_else(String::new, |(file, key)| {
            let file = file.display();
            let key = key.display();
            format!(" -c ssl=on -c ssl_cert_file={file} -c ssl_key_file={key}")
        });
        let options = format!(
            "-c listen_addresses={at} -p {POSTGRES_PORT} -c unix_socket_directories={} -c shared_buffers=512MB \
             -c max_connections={CONNECTIONS} -c max_wal_size=4GB -c checkpoint_timeout=1h{encrypts}",
            dir.path().display()
        );
        plain::start(&data, &options);
        let server = Server(data);
        let host = at.to_string();
        let port = POSTGRES_PORT.to_string();
        let to = ["-h", &host, "-p", &port, "-U", "postgres"];
        plain::run("createdb", &[&to[..], &[DATABASE]].concat());
        plain::run(
            "pgbench",
            &[&to[..], &["-i", "-q", "-s", SCALE, DATABASE]].concat(),
        );
        let mut targets = vec![Target::new("direct", at, POSTGRES_PORT)];
        targets.extend(start_proxies(
            dir.path(),
            at,
            (at, POSTGRES_PORT),
            certificate,
            true,
        )?);
        Ok(Self {
            targets,
            _server: server,
            _dir: dir,
            _addresses: addresses,
        })
    }
}

/// A temporary directory that servers of another user may enter.
pub(super) fn directory() -> Result<tempfile::TempDir, Error> {
    let dir = tempfile::Builder::new().prefix("targets-").tempdir();
    let dir = dir.map_err(|error| error.to_string())?;
    let open = std::fs::set_permissions(dir.path(), std::fs::Permissions::from_mode(0o755));
    open.map_err(|error| error.to_string())?;
    chown_to_postgres(dir.path());
    Ok(dir)
}

/// A certificate and its key.
type Certificate = (PathBuf, PathBuf);

/// Starts every proxy in front of this server, with this certificate for TLS clients.
pub(super) fn start_proxies(
    dir: &Path,
    at: Ipv4Addr,
    server: (Ipv4Addr, u16),
    certificate: Option<Certificate>,
    is_movable: bool,
) -> Result<Vec<Target>, Error> {
    let file = |name: &str, text: &str| {
        let path = dir.join(name);
        std::fs::write(&path, text).map_err(|error| format!("{}: {error}", path.display()))?;
        Ok::<_, Error>(path)
    };
    let setup = ProxySetup {
        is_movable,
        certificate: certificate.clone(),
        ..ProxySetup::new(at, 5_000, server)
    };
    let mut targets =
        vec![Target::new("Matriarch", at, 5_000).through_proxy(StandaloneProxy::start(dir, &setup))];
    let clients = connections::max_clients(usize::MAX) + 100;
    let haproxy = program("haproxy").ok_or("HAProxy is needed")?;
    let text = format!(
        "global\n  maxconn {clients}\ndefaults\n  mode tcp\n  timeout connect 4s\n  timeout client 60m\n  timeout server 60m\n\
         listen primary\n  bind {at}:5020\n  server node1 {}:{}\n",
        server.0, server.1
    );
    let text = file("haproxy.cfg", &text)?;
    let arguments = [OsStr::new("-db"), OsStr::new("-f"), text.as_os_str()];
    targets.push(Target::new("HAProxy", at, 5_020).through(&haproxy, &arguments)?);
    let encrypts = certificate.map_or_else(String::new, |(file, key)| {
        let file = file.display();
        let key = key.display();
        format!(
            "client_tls_sslmode = require\nclient_tls_cert_file = {file}\nclient_tls_key_file = {key}\n\
             server_tls_sslmode = require\n"
        )
    });
    for (name, mode, port) in [
        ("PgBouncer, session", "session", 5_030),
        ("PgBouncer, transaction", "transaction", 5_040),
    ] {
        let settings =
            format!("pool_mode = {mode}\ndefault_pool_size = {POOL}\nserver_idle_timeout = 2\n{encrypts}");
        targets.push(Target::new(name, at, port).through_pgbouncer(dir, server, &settings)?);
    }
    Ok(targets)
}

fn await_port(at: Ipv4Addr, port: u16, name: &str) -> Result<(), Error> {
    let mut waited = Duration::ZERO;
    while std::net::TcpStream::connect((at, port)).is_err() {
        if waited > DEADLINE {
            return Err(format!("{name} does not listen on {at}:{port}").into());
        }
        std::thread::sleep(POLL);
        waited += POLL;
    }
    Ok(())
}
