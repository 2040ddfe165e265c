//! A proxy in front of a member's port. While it is cut, messages to the member are lost; its own messages still go
//! out.

#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    clippy::indexing_slicing,
    dead_code
)]

use matriarch_watch::Awaited;
use std::sync::Arc;

use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;

/// The proxy; dropping it closes it.
pub(crate) struct Proxy {
    open: watch::Sender<bool>,
    task: tokio::task::JoinHandle<()>,
}

impl Proxy {
    pub(crate) async fn new(from: &str, to: &str) -> Proxy {
        let (open, is_open) = watch::channel(true);
        let listener = TcpListener::bind(from).await.unwrap();
        let to: Arc<str> = to.into();
        let task = tokio::spawn(async move {
            loop {
                let (caller, _) = listener.accept().await.unwrap();
                tokio::spawn(carry(caller, to.clone(), is_open.clone()));
            }
        });
        Proxy { open, task }
    }

    /// With `false`, closes all connections and accepts none until it is opened again.
    pub(crate) fn set(&self, open: bool) {
        self.open.send_replace(open);
    }
}

impl Drop for Proxy {
    fn drop(&mut self) {
        self.task.abort();
        self.set(false);
    }
}

async fn carry(mut caller: TcpStream, to: Arc<str>, mut open: watch::Receiver<bool>) {
    if !open.latest_and_update() {
        return;
    }
    let Ok(mut called) = TcpStream::connect(&*to).await else {
        return;
    };
    let _ = called.set_nodelay(true);
    let _ = caller.set_nodelay(true);
    tokio::select! {
        _ = tokio::io::copy_bidirectional(&mut caller, &mut called) => {}
        _ = open.changed() => {}
    }
}
