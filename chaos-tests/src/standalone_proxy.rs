//! Runs the built-in proxy without a cluster. The test sends the control messages in place of a daemon.

use crate::node::matriarch_binary;
use crate::processes;
use matriarch_core::config::MoveSessions;
use nix::sys::signal::Signal;
use serde_json::{Value, json};
use std::io::{BufRead, BufReader, Write};
use std::net::Ipv4Addr;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::{Arc, Mutex};
use std::time::Duration;

/// Time limit for a control message from the proxy.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(10);
const POLL: Duration = Duration::from_millis(20);
/// A lease that outlasts any test.
const LEASE_MS: u64 = 24 * 3_600_000;

/// The configuration of a proxy with one server.
pub struct ProxySetup {
    /// Where it listens.
    pub at: Ipv4Addr,
    /// The port of writers; readers have the next one.
    pub port: u16,
    /// Where the primary is.
    pub server: (Ipv4Addr, u16),
    /// It knows a superuser, `postgres`, and can move sessions to another server.
    pub is_movable: bool,
    /// The certificate that encrypted clients see, and its key; without it TLS is declined.
    pub certificate: Option<(PathBuf, PathBuf)>,
    /// The timeout for a client's handshake.
    pub handshake_ms: u64,
    /// More fields of the proxy's options, as a JSON object; they replace the defaults.
    pub options: Value,
}

impl ProxySetup {
    /// A configuration with a handshake timeout of one minute, in which sessions are not moved.
    pub fn new(at: Ipv4Addr, port: u16, server: (Ipv4Addr, u16)) -> Self {
        Self {
            at,
            port,
            server,
            is_movable: false,
            certificate: None,
            handshake_ms: 60_000,
            options: json!({}),
        }
    }
}

/// A running proxy. Dropping it kills it.
pub struct StandaloneProxy {
    /// Its process.
    pub pid: i32,
    socket: UnixStream,
    status: Arc<Mutex<Value>>,
}

impl StandaloneProxy {
    /// Starts a proxy with its control socket in `dir`, and waits until it listens.
    pub fn start(dir: &Path, setup: &ProxySetup) -> Self {
        let started = Command::new(matriarch_binary())
            .args(["proxy", "--dir"])
            .arg(dir)
            .status()
            .expect("the proxy is started");
        assert!(started.success(), "the proxy cannot start in {}", dir.display());
        let socket = UnixStream::connect(dir.join("proxy.sock")).expect("the proxy's socket is open");
        socket
            .set_read_timeout(Some(RESPONSE_TIMEOUT))
            .expect("a deadline");
        let mut reader = BufReader::new(socket.try_clone().expect("a second handle"));
        let greeting = receive(&mut reader).expect("the proxy greets");
        let pid = greeting["greeting"]["pid"]
            .as_i64()
            .and_then(|pid| i32::try_from(pid).ok());
        let mut proxy = Self {
            pid: pid.expect("the proxy reports its pid"),
            socket,
            status: Arc::default(),
        };
        proxy.configure(setup);
        loop {
            let message = receive(&mut reader).expect("the proxy reports whether it listens");
            assert!(message.get("note").is_none(), "the proxy complains: {message}");
            if message == "listening" {
                break;
            }
        }
        proxy.socket.set_read_timeout(None).expect("no deadline");
        let status = proxy.status.clone();
        // Ends with the proxy.
        std::thread::spawn(move || {
            while let Some(mut message) = receive(&mut reader) {
                if let Some(counters) = message.get_mut("status") {
                    *status.lock().expect("the lock is not poisoned") = counters.take();
                }
            }
        });
        proxy
    }

    fn configure(&mut self, setup: &ProxySetup) {
        let ProxySetup { at, port, .. } = setup;
        let login =
            json!({"username": "postgres", "superuser": "", "database": "postgres", "sslmode": "disable"});
        let certificate = setup.certificate.as_ref();
        let certificate =
            certificate.map(|(file, key)| json!({"certfile": file, "keyfile": key, "password": null}));
        let mut message = json!({"options": {
            "rw": format!("{at}:{port}"), "ro": format!("{at}:{}", port + 1), "hold_ms": 10_000,
            "handshake_ms": setup.handshake_ms, "most": 100_000, "most_of_one": 0,
            "proxy_protocol": false, "ro_on_primary": true, "asker": setup.is_movable.then_some(login),
            "certificate": certificate, "balancers": [], "logins": 0, "allow_superusers": false,
            "allow_replication": false, "ignores_server_name": false, "move_sessions": MoveSessions::default(),
        }});
        for (name, value) in setup.options.as_object().into_iter().flatten() {
            message["options"][name] = value.clone();
        }
        self.request(&message);
        self.set_primary(1, Some(setup.server), None);
    }

    fn request(&mut self, request: &Value) {
        writeln!(self.socket, "{request}").expect("the proxy listens to its daemon");
    }

    /// Announces the primary of this epoch or, while there is none, the next one.
    pub fn set_primary(
        &mut self,
        epoch: u64,
        primary: Option<(Ipv4Addr, u16)>,
        next: Option<(Ipv4Addr, u16)>,
    ) {
        let endpoint = |(host, port): (Ipv4Addr, u16)| json!({"host": host.to_string(), "port": port});
        let primary = primary.map(endpoint);
        let next = next.map(endpoint);
        let until = matriarch_base::clock::boot_ns() / 1_000_000 + LEASE_MS;
        self.request(&json!({"lease": {"epoch": epoch, "until": until}}));
        let all: Vec<_> = primary.iter().collect();
        self.request(&json!({"routes": {"epoch": epoch, "rw": primary, "next": next, "ro": [], "all": all, "peers": []}}));
    }

    /// One of its counters, at most half a second old; zero before the first report.
    pub fn counter(&self, name: &str) -> u64 {
        self.status
            .lock()
            .expect("the lock is not poisoned")
            .pointer(&format!("/{name}"))
            .and_then(Value::as_u64)
            .unwrap_or_default()
    }

    /// Waits until it has at most `most` open file descriptors.
    pub async fn await_descriptors(&self, most: usize, deadline_s: u64) {
        let started = matriarch_base::clock::boot_ns();
        while self.descriptors() > most {
            let waited = matriarch_base::clock::boot_ns() - started;
            let open = self.descriptors();
            assert!(
                waited < deadline_s * 1_000_000_000,
                "{open} descriptors are open, not {most}"
            );
            tokio::time::sleep(POLL).await;
        }
    }

    /// How many descriptors it has open.
    pub fn descriptors(&self) -> usize {
        std::fs::read_dir(format!("/proc/{}/fd", self.pid)).map_or(0, Iterator::count)
    }
}

impl Drop for StandaloneProxy {
    fn drop(&mut self) {
        processes::send(self.pid, Signal::SIGKILL);
        processes::wait_dead(self.pid);
    }
}

fn receive(reader: &mut BufReader<UnixStream>) -> Option<Value> {
    let mut text = String::new();
    match reader.read_line(&mut text) {
        Ok(length) if length > 0 => serde_json::from_str(&text).ok(),
        _ => None,
    }
}
