//! Verifies that the server that answers at the configured address runs in this node's data directory.
//!
//! Another server may use the port or the socket: the distribution's own, or one that was started by hand. Matriarch must
//! not act on it. Over the socket, the kernel names the postmaster before any byte is sent. Over TCP, it names the user who
//! listens, and the backend must then be a child of the local postmaster, which costs one query.
//! `postmaster.pid` in the data directory names the local postmaster;
//! PostgreSQL exits when that file no longer names it.

use crate::files::{self, is_same_path};
use matriarch_base::helper::is_ours;
use matriarch_base::proc::Process;
use matriarch_resolver::sockets;
use std::io;
use std::net::SocketAddr;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::str::FromStr;
use tokio::net::UnixStream;
use tokio_postgres::{Client, SimpleQueryMessage};

const WHO: &str = "SELECT pg_catalog.pg_backend_pid(), pg_catalog.current_setting('data_directory')";

/// The process id of the postmaster, from postmaster.pid in the data directory.
pub(crate) async fn postmaster(data_dir: &Path) -> Option<i32> {
    first_number(data_dir.join("postmaster.pid"))
        .await
        .filter(|pid| *pid > 0)
}

/// The major version of the server. The installed binaries may be of another while an upgrade exchanges the directories.
pub(super) async fn major(data_dir: &Path) -> Option<u32> {
    first_number(data_dir.join("PG_VERSION")).await
}

async fn first_number<T: FromStr>(path: PathBuf) -> Option<T> {
    let text = files::run_blocking(move || files::read(&path)).await.ok()??;
    text.lines().next()?.trim().parse().ok()
}

/// The process that listens on the socket; `None` if the kernel cannot name it here (another PID namespace).
pub(crate) fn listener(stream: &UnixStream) -> Option<i32> {
    stream.peer_cred().ok()?.pid().filter(|pid| *pid > 0)
}

/// Whether only root, the daemon's user or the owner of the data directory listens at this address. While the server is down, any other
/// user could listen there, and ask for the superuser's password.
pub(super) async fn has_own_listener(at: SocketAddr, data_dir: &Path) -> io::Result<bool> {
    let data_dir = data_dir.to_owned();
    let check = move || {
        let owner = data_dir.metadata().ok().map(|meta| meta.uid());
        let found = sockets::listeners(at)?;
        let is_own = |socket: &sockets::Socket| is_ours(socket.uid) || Some(socket.uid) == owner;
        if found.is_empty() {
            // It has stopped listening since the connection was made.
            return Err(io::ErrorKind::ConnectionReset.into());
        }
        Ok(found.iter().all(is_own))
    };
    tokio::task::spawn_blocking(check).await?
}

/// Checks that the backend of this connection is a child of `postmaster`. The error names the other server.
pub(super) async fn verify_server(
    client: &Client,
    postmaster: Option<i32>,
    data_dir: &Path,
) -> Result<(), OtherServer> {
    let rows = client.simple_query(WHO).await.unwrap_or_default();
    let row = rows.iter().find_map(|message| match message {
        SimpleQueryMessage::Row(row) => Some(row),
        _ => None,
    });
    let backend = row.and_then(|row| row.try_get(0).ok()??.parse().ok());
    let dir = row.and_then(|row| row.try_get(1).ok()?).map(Path::new);
    let parent = backend.and_then(|pid: i32| Some(Process::of(pid).stat().ok()?.parent));
    let is_ours = match (parent, dir) {
        (Some(parent), Some(dir)) => postmaster == Some(parent) && is_same_path(dir, data_dir),
        // `/proc` may hide the processes of other users.
        (None, Some(dir)) => postmaster.is_some() && is_same_path(dir, data_dir),
        _ => false,
    };
    if is_ours { Ok(()) } else { Err(OtherServer(parent)) }
}

/// Another server, by the process id of its postmaster if known.
pub(super) struct OtherServer(pub(crate) Option<i32>);

impl OtherServer {
    /// A message for the operator, with a hint.
    pub(crate) fn text(&self, data_dir: &Path) -> String {
        let who = self.0.map_or(
            "another PostgreSQL server".to_owned(),
            crate::server::port_owner::process,
        );
        format!(
            "the connection reached {who}, not the PostgreSQL server in {}. Hint: stop the other server \
             or change postgresql.listen",
            data_dir.display()
        )
    }
}
