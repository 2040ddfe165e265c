//! Finds the process that occupies the port or the socket of the local server, through /proc; blocking.

use crate::Postmaster;
use matriarch_base::proc::Process;
use matriarch_resolver::sockets;
use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, ToSocketAddrs};
use std::path::Path;

impl Postmaster {
    /// Names the process that prevents this server from listening and adds a hint.
    pub fn address_conflict(&self) -> Option<String> {
        let setup = self.postgres.setup();
        let socket_dir = setup.unix_socket_dir.as_deref();
        taken(&setup.listen_addresses, setup.port, socket_dir, &setup.data_dir)
    }
}

/// Names another process that listens on this port at one of these addresses or holds the socket's lock file; a server of
/// `data_dir` does not count.
fn taken(addresses: &str, port: u16, socket_dir: Option<&Path>, data_dir: &Path) -> Option<String> {
    let is_ours = |pid: i32| {
        let place = Process::of(pid).cwd().ok();
        place.is_some_and(|place| data_dir.canonicalize().is_ok_and(|dir| dir == place))
    };
    let message = |what: String, who: String| {
        format!("{what} is in use by {who}. Hint: stop that process or change postgresql.listen")
    };
    let socket = socket_dir.map(|dir| dir.join(format!(".s.PGSQL.{port}")));
    if let Some(socket) = socket
        && let Some(pid) = locked_by(&socket)
        && !is_ours(pid)
    {
        return Some(message(format!("socket {}", socket.display()), process(pid)));
    }
    let inodes = listening(&wanted(addresses), port);
    if inodes.is_empty() {
        return None;
    }
    let what = format!("port {port}");
    let owners = owners(&inodes);
    let other = owners.iter().copied().find(|pid| !is_ours(*pid));
    match (other, owners.is_empty()) {
        (Some(pid), _) => Some(message(what, process(pid))),
        (None, true) => Some(message(what, "a process visible only to root".to_owned())),
        (None, false) => None,
    }
}

/// Describes a process by its id and command line.
pub(crate) fn process(pid: i32) -> String {
    let args = Process::of(pid).arguments();
    if args.is_empty() {
        format!("process {pid}")
    } else {
        format!("process {pid} ({})", args.join(" "))
    }
}

/// The process that holds the lock file of a socket, if it is alive.
fn locked_by(socket: &Path) -> Option<i32> {
    let lock = socket.with_file_name(format!("{}.lock", socket.file_name()?.to_str()?));
    let text = crate::files::read(&lock).ok()??;
    let pid: i32 = text.lines().next()?.trim().parse().ok()?;
    Process::of(pid).exists().then_some(pid)
}

/// The addresses that the server listens on; `*` becomes the unspecified address.
fn wanted(addresses: &str) -> Vec<IpAddr> {
    let hosts = addresses
        .split(',')
        .map(str::trim)
        .filter(|host| !host.is_empty());
    let mut all = Vec::new();
    for host in hosts {
        match host.parse() {
            _ if host == "*" => all.push(IpAddr::V4(Ipv4Addr::UNSPECIFIED)),
            Ok(ip) => all.push(ip),
            Err(_) => all.extend(
                (host, 0)
                    .to_socket_addrs()
                    .into_iter()
                    .flatten()
                    .map(|it| it.ip()),
            ),
        }
    }
    all
}

/// The inodes of listening sockets that conflict with one of these addresses.
fn listening(wanted: &[IpAddr], port: u16) -> BTreeSet<u64> {
    let found = wanted
        .iter()
        .flat_map(|ip| sockets::listeners((*ip, port).into()).unwrap_or_default());
    found.map(|socket| socket.inode).collect()
}

/// The processes that hold one of these sockets open.
fn owners(inodes: &BTreeSet<u64>) -> BTreeSet<i32> {
    let holds = |process: &Process| process.sockets().any(|inode| inodes.contains(&inode));
    Process::all().filter(holds).map(|process| process.id()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::net::TcpListener;

    #[test]
    fn only_a_process_listening_on_the_same_address_or_socket_is_reported() {
        let dir = tempfile::tempdir().unwrap();
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let port = listener.local_addr().unwrap().port();
        let found = |addresses: &str| taken(addresses, port, None, dir.path());
        let me = format!("port {port} is in use by process {} (", std::process::id());
        for addresses in ["127.0.0.1", "*", "10.0.0.1, localhost"] {
            let message = found(addresses).unwrap();
            assert!(
                message.starts_with(&me) && message.ends_with("change postgresql.listen"),
                "{message}"
            );
        }
        assert_eq!(found("127.0.0.2"), None);
        let ours = std::env::current_dir().unwrap();
        assert_eq!(taken("*", port, None, &ours), None, "a server of this directory");
        let lock = dir.path().join(format!(".s.PGSQL.{port}.lock"));
        std::fs::write(&lock, format!("{}\n/data\n", std::process::id())).unwrap();
        let message = taken("127.0.0.2", port, Some(dir.path()), dir.path()).unwrap();
        assert!(message.starts_with("socket "), "{message}");
    }
}
