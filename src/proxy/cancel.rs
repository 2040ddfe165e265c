//! Forwards cancel requests to the server of the backend whose key they show.
//!
//! Each proxy issues its own keys. A key that is unknown here may have been issued by another node's proxy, so the other proxies
//! are asked.
//!
//! A cancel request for a backend that waits for a standby is not delivered: the transaction is already committed, and no
//! statement is running that could be cancelled.

use super::session::BackendKey;
use super::state::ProxyState;
use super::{proxy_protocol, server};
use matriarch_watch::Latest;
use std::io;
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

/// PostgreSQL closes the connection as soon as it has sent the signal, which is at once.
const DEADLINE: Duration = Duration::from_secs(3);

/// Replaces the code of a CancelRequest between proxies: the receiver does not pass the request on again.
pub(crate) const PASSED_ON: u32 = 0x4d54_0002;

/// Forwards a cancel request. Returns when the servers have processed it, so that a waiting client knows.
pub(crate) async fn pass_on(proxy: &ProxyState, key: &BackendKey) {
    if deliver_here(proxy, key).await {
        return;
    }
    let routes = proxy.routes.latest();
    let mut asked = tokio::task::JoinSet::new();
    let mut request = key.request_as(PASSED_ON);
    if proxy.options.latest().proxy_protocol {
        request.splice(..0, proxy_protocol::LOCAL);
    }
    for peer in routes.peers.clone() {
        let request = request.clone();
        asked.spawn(async move { deliver(TcpStream::connect(peer), &request).await });
    }
    while asked.join_next().await.is_some() {}
}

/// Delivers a cancel request if its session runs through this proxy; returns whether it does.
pub(crate) async fn deliver_here(proxy: &ProxyState, key: &BackendKey) -> bool {
    let Some((backend, signal)) = proxy
        .session(key)
        .and_then(|signal| signal.backend().zip(Some(signal)))
    else {
        return false;
    };
    let routes = proxy.routes.latest();
    let is_reader = routes.rw.as_ref() != Some(&backend.server) && routes.ro.contains(&backend.server);
    // A commit that stops waiting for its standbys would be reported as successful.
    if is_reader || !proxy.commit_proofs.waits(backend.key.pid()).await {
        signal.cancel();
        deliver(server::connect(&backend.server), &backend.key.request()).await;
    }
    true
}

async fn deliver(connecting: impl Future<Output = io::Result<TcpStream>>, request: &[u8]) {
    let delivered = async {
        let mut stream = connecting.await?;
        stream.write_all(request).await?;
        stream.read(&mut [0; 1]).await
    };
    // As in PostgreSQL, the client does not learn whether the request had any effect.
    let _ = tokio::time::timeout(DEADLINE, delivered).await;
}
