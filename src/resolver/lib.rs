//! The last known addresses of the members' host names, so that a failover does not depend on the name server.
//!
//! One task per process, [`refresh`], looks the names up in the background. A name that cannot be resolved keeps its addresses. Any
//! other name is looked up by each connection, as usual.
//!
//! [`sockets`] resolves the other way for this machine: from an address to the user behind it.

pub mod sockets;

use matriarch_watch::Latest;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};
use std::sync::{Arc, LazyLock};
use std::time::Duration;
use tokio::net::{TcpStream, lookup_host};
use tokio::sync::watch;
use tokio::task::{AbortHandle, JoinSet};

/// The file in the Raft directory in which the daemon saves the addresses.
pub const FILE: &str = "addresses.json";
/// How often the set of names is checked for changes.
const CHECK_INTERVAL: Duration = Duration::from_millis(200);
/// The pause between two lookups of a name.
const LOOKUP_INTERVAL: Duration = Duration::from_secs(5);
/// The delay before the next address of a name is tried. The shortest deadline of a caller is 150 ms.
const ATTEMPT_DELAY: Duration = Duration::from_millis(20);

/// The addresses of each name in ascending order, so IPv4 comes first. PostgreSQL tries them one after another.
pub type Addresses = BTreeMap<String, Vec<IpAddr>>;

static KNOWN: LazyLock<watch::Sender<Arc<Addresses>>> = LazyLock::new(watch::Sender::default);

/// The last known addresses of all names.
pub fn all() -> Arc<Addresses> {
    KNOWN.latest()
}

/// The last known addresses of a name; none for an IP address, and for a name that [`refresh`] has not resolved.
pub fn known(host: &str) -> Vec<IpAddr> {
    all().get(host).cloned().unwrap_or_default()
}

/// The host of `host:port` or `[host]:port`.
pub fn host_of(address: &str) -> &str {
    let host = address.rsplit_once(':').map_or(address, |(host, _)| host);
    host.trim_matches(['[', ']'])
}

/// Connects to the [`known`] addresses of a host, or else to those that a lookup returns. The attempts overlap, as in RFC 8305, so that an
/// address that does not respond delays the others only briefly. The caller sets the deadline.
///
/// # Errors
/// That of the lookup, or of an address if all have failed; a refusal takes precedence.
pub async fn connect(host: &str, port: u16) -> io::Result<TcpStream> {
    let mut addresses = Vec::from_iter(known(host).into_iter().map(|ip| SocketAddr::new(ip, port)));
    if addresses.is_empty() {
        addresses.extend(lookup_host((host, port)).await?);
    }
    if let [only] = addresses[..] {
        return TcpStream::connect(only).await;
    }
    let mut attempts = JoinSet::new();
    for (index, address) in (0..).zip(addresses) {
        attempts.spawn(async move {
            tokio::time::sleep(index * ATTEMPT_DELAY).await;
            TcpStream::connect(address).await
        });
    }
    let mut error = io::Error::from(io::ErrorKind::AddrNotAvailable);
    while let Some(outcome) = attempts.join_next().await {
        match outcome? {
            Ok(stream) => return Ok(stream),
            Err(_) if error.kind() == io::ErrorKind::ConnectionRefused => {}
            Err(why) => error = why,
        }
    }
    Err(error)
}

/// Like [`connect`], for `host:port` or `[host]:port`.
///
/// # Errors
/// Also if there is no port.
pub async fn connect_to(address: &str) -> io::Result<TcpStream> {
    let port = address.rsplit_once(':').and_then(|(_, port)| port.parse().ok());
    connect(host_of(address), port.ok_or(io::ErrorKind::InvalidInput)?).await
}

/// Restores the addresses that [`refresh`] has saved; blocking. A missing or damaged file is ignored.
pub fn load(file: &Path) {
    let saved = std::fs::read(file).ok();
    if let Some(saved) = saved.and_then(|bytes| serde_json::from_slice(&bytes).ok()) {
        KNOWN.send_replace(Arc::new(saved));
    }
}

/// Keeps the addresses of `hosts` up to date, and saves them in `file`. Other names are forgotten, unless `hosts` returns none. Runs until
/// it is dropped.
pub async fn refresh(hosts: impl Fn() -> Vec<String>, file: Option<PathBuf>) {
    let mut tasks = JoinSet::new();
    let mut running: BTreeMap<String, AbortHandle> = BTreeMap::new();
    let mut saved = all();
    loop {
        let hosts = BTreeSet::from_iter(hosts());
        if !hosts.is_empty() && all().keys().any(|name| !hosts.contains(name)) {
            KNOWN.send_modify(|known| Arc::make_mut(known).retain(|name, _| hosts.contains(name)));
        }
        for (_, task) in running.extract_if(.., |name, _| !hosts.contains(name)) {
            task.abort();
        }
        while tasks.try_join_next().is_some() {}
        for name in hosts.into_iter().filter(|host| host.parse::<IpAddr>().is_err()) {
            running
                .entry(name)
                .or_insert_with_key(|name| tasks.spawn(follow(name.clone())));
        }
        if let Some(file) = file.clone()
            && saved != all()
        {
            saved = all();
            let addresses = saved.clone();
            // Without the file, only a start while the name server is down fails to find the others.
            tasks.spawn_blocking(move || drop(save(&file, &addresses)));
        }
        tokio::time::sleep(CHECK_INTERVAL).await;
    }
}

async fn follow(name: String) {
    loop {
        if let Ok(found) = lookup_host((name.as_str(), 0)).await {
            // A link-local address is of no use without its interface.
            let is_scoped =
                |address: &SocketAddr| matches!(address, SocketAddr::V6(it) if it.scope_id() != 0);
            let found = found
                .filter(|address| !is_scoped(address))
                .map(|address| address.ip());
            let found = Vec::from_iter(BTreeSet::from_iter(found));
            if found != known(&name) {
                KNOWN.send_modify(|known| drop(Arc::make_mut(known).insert(name.clone(), found)));
            }
        }
        tokio::time::sleep(LOOKUP_INTERVAL).await;
    }
}

fn save(file: &Path, addresses: &Addresses) -> io::Result<()> {
    let temporary = file.with_extension("new");
    std::fs::write(&temporary, serde_json::to_vec(addresses)?)?;
    std::fs::rename(&temporary, file)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_name_keeps_its_addresses_until_a_lookup_succeeds() {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let port = listener.local_addr().unwrap().port();
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join(FILE);
        // The lookup of this name fails without a query.
        let name = "no\0name";
        let saved = r#"{"no\u0000name": ["127.0.0.2", "127.0.0.1"], "localhost": ["192.0.2.1"], "removed": ["192.0.2.2"]}"#;
        std::fs::write(&file, saved).unwrap();
        load(&file);
        tokio::spawn(refresh(
            move || vec![name.to_owned(), "localhost".to_owned()],
            Some(file.clone()),
        ));
        let is_saved = async {
            while std::fs::read_to_string(&file).unwrap().contains("192.0.2.") {
                tokio::time::sleep(CHECK_INTERVAL).await;
            }
        };
        tokio::time::timeout(Duration::from_secs(60), is_saved)
            .await
            .unwrap();
        // An address whose queue of connections is full does not respond.
        let socket = tokio::net::TcpSocket::new_v4().unwrap();
        socket.bind(([127, 0, 0, 2], port).into()).unwrap();
        let _silent = socket.listen(0).unwrap();
        let _queued = TcpStream::connect(("127.0.0.2", port)).await.unwrap();
        let connected = tokio::time::timeout(Duration::from_secs(60), connect(name, port)).await;
        assert_eq!(
            connected.unwrap().unwrap().peer_addr().unwrap(),
            listener.local_addr().unwrap()
        );
        connect_to(&format!("localhost:{port}")).await.unwrap();
    }
}
