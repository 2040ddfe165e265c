//! Finds, starts and stops third-party programs such as HAProxy and PgBouncer, for tests and benchmarks.

use crate::addresses::{POSTGRES_PORT, REST_PORT};
use crate::cluster::TestCluster;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

/// How long a process may take to exit after SIGTERM.
const STOP_TIMEOUT: Duration = Duration::from_secs(2);
const POLL: Duration = Duration::from_millis(20);

/// A child process that is stopped when this is dropped.
pub struct Running(pub Child);

impl Drop for Running {
    fn drop(&mut self) {
        // SIGTERM first: some have children of their own to stop.
        if let Ok(pid) = i32::try_from(self.0.id()) {
            let _ = kill(Pid::from_raw(pid), Signal::SIGTERM);
        }
        let mut waited = Duration::ZERO;
        while waited < STOP_TIMEOUT {
            if matches!(self.0.try_wait(), Ok(Some(_)) | Err(_)) {
                return;
            }
            std::thread::sleep(POLL);
            waited += POLL;
        }
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// The path of a binary. If it is not installed, the test is reported as skipped.
pub fn program(name: &str) -> Option<PathBuf> {
    let dirs = ["/usr/sbin", "/usr/bin", "/usr/local/sbin", "/usr/local/bin"];
    let found = dirs
        .iter()
        .map(|dir| Path::new(dir).join(name))
        .find(|path| path.exists());
    if found.is_none() {
        crate::skipped!("{name} is not installed (.ci/prepare chaos installs it)");
    }
    found
}

/// The address for a proxy or balancer in this node's loopback block.
pub fn frontend_ip(node: Ipv4Addr) -> Ipv4Addr {
    let block = node.octets();
    Ipv4Addr::new(block[0], block[1], block[2], 100)
}

/// Starts HAProxy at [`frontend_ip`], with its files in `dir`. `text` is its configuration, in which the nodes are 10.0.0.11 and so on,
/// as in `configs/haproxy.cfg`. Their REST API does not use TLS.
pub fn start_haproxy(program: &Path, dir: &Path, nodes: &[Ipv4Addr], text: &str) -> Running {
    let mut text = text.to_owned();
    for (i, node) in nodes.iter().enumerate() {
        let written = format!("10.0.0.1{}:5432", i + 1);
        text = text.replace(&written, &format!("{node}:{POSTGRES_PORT}"));
    }
    let socket = haproxy_socket(dir).display().to_string();
    let text = text
        .replace("check-ssl verify none ", "")
        .replace("check port 8008", &format!("check port {REST_PORT}"))
        .replace("bind *:", &format!("bind {}:", frontend_ip(nodes[0])))
        .replace(" group haproxy", "")
        .replace("/run/haproxy/admin.sock", &socket);
    let file = dir.join("haproxy.cfg");
    std::fs::write(&file, text).expect("the file of HAProxy is written");
    let process = Command::new(program)
        .arg("-db")
        .arg("-f")
        .arg(&file)
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        .spawn();
    Running(process.expect("HAProxy starts"))
}

/// Its runtime socket.
pub fn haproxy_socket(dir: &Path) -> PathBuf {
    dir.join("haproxy.sock")
}

/// The addresses of a cluster's nodes.
pub fn addresses(cluster: &TestCluster) -> Vec<Ipv4Addr> {
    cluster.nodes.iter().map(|node| node.ip).collect()
}

/// Starts the PgBouncer that `PGBOUNCER` names, or the installed one, with these additional settings, and waits until it listens.
/// It trusts `user`.
pub fn start_pgbouncer(
    dir: &Path,
    at: (Ipv4Addr, u16),
    server: (Ipv4Addr, u16),
    user: &str,
    settings: &str,
) -> Option<Running> {
    let program = std::env::var_os("PGBOUNCER")
        .map(PathBuf::from)
        .or_else(|| program("pgbouncer"))?;
    let [file, users] = ["ini", "users"].map(|kind| dir.join(format!("pgbouncer-{}.{kind}", at.1)));
    let text = format!(
        "[databases]\n* = host={} port={}\n[pgbouncer]\nlisten_addr = {}\nlisten_port = {}\nunix_socket_dir =\nauth_type = trust\n\
         auth_file = {}\nmax_client_conn = 11000\nignore_startup_parameters = extra_float_digits, options\n{settings}\n",
        server.0,
        server.1,
        at.0,
        at.1,
        users.display()
    );
    std::fs::write(&users, format!("\"{user}\" \"secret\"\n"))
        .and_then(|()| std::fs::write(&file, text))
        .ok()?;
    // In a session of its own, like a service: Linux shares a busy machine among sessions.
    let mut command = Command::new("setsid");
    command
        .arg(program)
        .args(crate::cluster::postgres_ids().map(|_| "--user=postgres"))
        .arg(file);
    let running = Running(command.stdout(Stdio::null()).stderr(Stdio::null()).spawn().ok()?);
    (0..500)
        .any(|_| {
            std::thread::sleep(POLL);
            std::net::TcpStream::connect(at).is_ok()
        })
        .then_some(running)
}
