//! The API's unix socket in the Raft data directory, for commands on the node itself. Only the daemon's user and root can open
//! it, so it needs neither TLS nor a password, and no setting of `restapi` stands between them and the daemon.

use crate::rest_client::socket_names;
use matriarch_base::helper::{ControlSocket, is_ours};
use std::io::{self, ErrorKind};
use std::path::Path;
use tokio::net::{UnixListener, UnixStream};

/// The listening socket; dropping it removes its file.
pub(super) struct LocalSocket {
    socket: ControlSocket,
    listener: UnixListener,
}

impl LocalSocket {
    /// Opens the socket of the node `name`. If that fails, the log explains why, and commands use TCP.
    pub(super) fn open(dir: &Path, name: &str) -> Option<Self> {
        let open = || -> io::Result<Self> {
            let socket = ControlSocket::open(dir, socket_names(name)?)?;
            let listener = UnixListener::from_std(socket.listener()?)?;
            Ok(Self { socket, listener })
        };
        let why = match open() {
            Ok(socket) => return Some(socket),
            Err(error) if error.kind() == ErrorKind::WouldBlock => {
                "it is in use by another daemon".to_owned()
            }
            Err(error) => error.to_string(),
        };
        let dir = dir.display();
        tracing::warn!(
            "raft.data_dir: could not create the Unix socket for the REST API in {dir}: {why}; commands will use restapi.listen"
        );
        None
    }

    /// Accepts a connection; returns it with its client's user id.
    pub(super) async fn accept(&self) -> io::Result<(UnixStream, u32)> {
        let (stream, _) = self.listener.accept().await?;
        let uid = stream.peer_cred()?.uid();
        if is_ours(uid) {
            Ok((stream, uid))
        } else {
            Err(io::Error::new(
                ErrorKind::PermissionDenied,
                format!("uid {uid} is not permitted to use the Unix socket"),
            ))
        }
    }
}

impl Drop for LocalSocket {
    fn drop(&mut self) {
        self.socket.close();
    }
}
