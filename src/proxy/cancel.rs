//! Forwards cancel requests to the server of the backend whose key they show.
//!
//! Each proxy issues its own keys. A key that is unknown here may have been issued by another node's proxy, so the other proxies
//! are asked. A request to a server is encrypted if its session is; one to another proxy, if the client's request was.
//!
//! A cancel request for a backend that waits for a standby is not delivered: the transaction is already committed, and no
//! statement is running that could be cancelled.

use super::session::BackendKey;
use super::state::ProxyState;
use super::stream::Stream;
use super::tls::ServerTls;
use super::{proxy_protocol, server};
use matriarch_watch::Latest;
use std::io;
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};

/// PostgreSQL closes the connection as soon as it has sent the signal, which is at once.
const DEADLINE: Duration = Duration::from_secs(3);

/// Replaces the code of a CancelRequest between proxies: the receiver does not pass the request on again.
pub(crate) const PASSED_ON: u32 = 0x4d54_0002;

/// Forwards a cancel request. Returns when the servers have processed it, so that a waiting client knows.
pub(crate) async fn pass_on(proxy: &ProxyState, key: &BackendKey, is_encrypted: bool) {
    if deliver_here(proxy, key).await {
        return;
    }
    let routes = proxy.routes.latest();
    let mut asked = tokio::task::JoinSet::new();
    let request = key.request_as(PASSED_ON);
    let has_header = proxy.options.latest().proxy_protocol;
    for peer in routes.peers.clone() {
        let request = request.clone();
        asked.spawn(async move { deliver(connect_to_peer(&peer, has_header, is_encrypted), &request).await });
    }
    while asked.join_next().await.is_some() {}
}

async fn connect_to_peer(peer: &str, has_header: bool, is_encrypted: bool) -> io::Result<Stream> {
    let mut stream = matriarch_resolver::connect_to(peer).await?;
    if has_header {
        stream.write_all(&proxy_protocol::LOCAL).await?;
    }
    let host = stream.peer_addr()?.ip().to_string();
    ServerTls::unverified().secure(stream, &host, is_encrypted).await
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
    if is_reader
        || !proxy
            .commit_proofs
            .waits(&backend.server, backend.key.pid())
            .await
    {
        signal.cancel();
        let connecting = server::connect_tls(proxy, &backend.server, backend.is_encrypted);
        deliver(connecting, &backend.key.request()).await;
    }
    true
}

async fn deliver(connecting: impl Future<Output = io::Result<Stream>>, request: &[u8]) {
    let delivered = async {
        let mut stream = connecting.await?;
        stream.send(request).await?;
        stream.read(&mut [0; 1]).await
    };
    // As in PostgreSQL, the client does not learn whether the request had any effect.
    let _ = tokio::time::timeout(DEADLINE, delivered).await;
}

#[cfg(test)]
mod tests {
    use super::super::first_packet::SSL_REQUEST;
    use super::super::messages::Routes;
    use super::super::tls::Tls;
    use super::*;
    use matriarch_core::cluster::Endpoint;
    use std::sync::Arc;
    use tokio::net::TcpListener;

    #[tokio::test]
    async fn the_key_of_an_encrypted_session_is_never_sent_in_plaintext() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let server = Endpoint {
            host: address.ip().to_string(),
            port: address.port(),
        };
        let proxy = Arc::new(ProxyState::default());
        proxy.tls.send_replace(Arc::new(Tls {
            clients: None,
            servers: ServerTls::unverified(),
        }));
        proxy.set_routes(Routes {
            ro: vec![server.clone()],
            peers: vec![address.to_string()],
            ..Routes::default()
        });
        let known = BackendKey::of(b"pid1here").unwrap();
        let unknown = BackendKey::of(b"pid2away").unwrap();
        let mut session = proxy.register();
        for (key, is_encrypted, expected) in [
            (&known, false, known.request()),
            (&known, true, SSL_REQUEST.to_vec()),
            (&unknown, false, unknown.request_as(PASSED_ON)),
            (&unknown, true, SSL_REQUEST.to_vec()),
        ] {
            session.note_keys(&server, is_encrypted, (&known, &known));
            let decline_tls = async {
                let (mut stream, _) = listener.accept().await.unwrap();
                stream.write_all(b"N").await.unwrap();
                let mut received = Vec::new();
                stream.read_to_end(&mut received).await.unwrap();
                received
            };
            let ((), received) = tokio::join!(pass_on(&proxy, key, is_encrypted), decline_tls);
            assert_eq!(received, expected);
        }
    }
}
