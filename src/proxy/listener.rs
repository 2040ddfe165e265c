//! Listens on both ports and assigns each connection to the thread with the fewest.
//!
//! The first thread accepts all connections; those that it serves itself are not passed between threads.

use super::client::{Accepted, Port};
use super::error::ProxyError;
use super::messages::ProxyOptions;
use super::state::{Counters, ProxyState};
use nix::sys::socket::{setsockopt, sockopt};
use std::cell::Cell;
use std::io;
use std::net::{SocketAddr, ToSocketAddrs};
use std::sync::Arc;
use std::time::Duration;
use tokio::net::{TcpListener, TcpStream};
use tokio::runtime::Handle;
use tokio::sync::mpsc;
use tokio::task::JoinSet;

/// Connections that can be queued for a thread.
const QUEUE: usize = 256;
/// The pause after a failed accept (no file descriptor left).
const ACCEPT_RETRY: Duration = Duration::from_millis(100);
/// Keepalive: a dead peer is detected after 90 seconds of silence, a dead server sooner.
const IDLE_S: u32 = 60;
const PROBE_S: u32 = 10;
const PROBES: u32 = 3;
/// Shorter than any timeout of a new connection.
const TIMER: Duration = Duration::from_millis(250);

/// A connection on its way to a thread.
pub(crate) struct NewConnection {
    stream: std::net::TcpStream,
    from: SocketAddr,
    port: Port,
}

/// A thread that serves connections.
struct Worker {
    arrivals: mpsc::Sender<NewConnection>,
    counters: Arc<Counters>,
    runtime: Handle,
}

/// All threads.
pub(crate) struct Workers {
    proxy: Arc<ProxyState>,
    first: Worker,
    others: Vec<Worker>,
}

impl Workers {
    /// Starts one thread per set of counters.
    pub(crate) fn start(proxy: &Arc<ProxyState>) -> io::Result<Self> {
        let start = |counters: &Arc<Counters>| {
            let (arrivals, taken) = mpsc::channel(QUEUE);
            let proxy = proxy.clone();
            let own = counters.clone();
            let runtime = tokio::runtime::Builder::new_current_thread()
                .enable_all()
                .build()?;
            let handle = runtime.handle().clone();
            std::thread::Builder::new()
                .name("matriarch-proxy".to_owned())
                .spawn(move || runtime.block_on(serve(taken, &proxy, &own)))?;
            Ok(Worker {
                arrivals,
                counters: counters.clone(),
                runtime: handle,
            })
        };
        let mut all = proxy.counters().iter().map(start);
        let first = all.next().unwrap_or(Err(io::ErrorKind::InvalidInput.into()))?;
        Ok(Self {
            proxy: proxy.clone(),
            first,
            others: all.collect::<io::Result<_>>()?,
        })
    }

    /// Assigns a connection to a thread. Runs on the first thread.
    async fn assign(&self, stream: TcpStream, from: SocketAddr, port: Port) {
        let least = self
            .others
            .iter()
            .min_by_key(|worker| worker.counters.connections());
        let other = least.filter(|worker| worker.counters.connections() < self.first.counters.connections());
        other.unwrap_or(&self.first).counters.accepted.add(1);
        let Some(worker) = other else {
            return serve_connection(stream, from, port, &self.proxy, &self.first.counters);
        };
        // Deregister the socket from this thread's reactor, so that the other thread's can take it.
        if let Ok(stream) = stream.into_std() {
            // If the queue is full, further connections wait in the kernel's backlog, which is bounded too.
            let _ = worker.arrivals.send(NewConnection { stream, from, port }).await;
        }
    }
}

async fn serve(
    mut arrivals: mpsc::Receiver<NewConnection>,
    proxy: &Arc<ProxyState>,
    counters: &Arc<Counters>,
) {
    while let Some(NewConnection { stream, from, port }) = arrivals.recv().await {
        if let Ok(stream) = TcpStream::from_std(stream) {
            serve_connection(stream, from, port, proxy, counters);
        }
    }
}

/// Serves a connection on this thread.
fn serve_connection(
    stream: TcpStream,
    from: SocketAddr,
    port: Port,
    proxy: &Arc<ProxyState>,
    counters: &Arc<Counters>,
) {
    keep_timer_pending();
    let client = Accepted {
        stream,
        from,
        port,
        proxy: proxy.clone(),
        counters: counters.clone(),
    };
    let counters = counters.clone();
    tokio::spawn(async move {
        let _there = counters.connections.hold();
        client.serve().await;
    });
}

/// Keeps one short timer pending while connections begin. Tokio wakes its own thread through the kernel whenever a new timer
/// becomes the earliest one; any other timer costs nothing.
fn keep_timer_pending() {
    thread_local! {
        static IS_PENDING: Cell<bool> = const { Cell::new(false) };
    }
    if !IS_PENDING.replace(true) {
        tokio::spawn(async {
            tokio::time::sleep(TIMER).await;
            IS_PENDING.set(false);
        });
    }
}

/// An open port; closed when dropped.
pub(crate) struct Listener {
    address: String,
    _task: JoinSet<()>,
}

/// The ports for writers and readers.
#[derive(Default)]
pub(crate) struct Listeners {
    rw: Option<Listener>,
    ro: Option<Listener>,
}

impl Listeners {
    /// Opens the configured ports that are not open yet.
    pub(crate) fn open(&mut self, options: &ProxyOptions, workers: &Arc<Workers>) -> Result<(), ProxyError> {
        for (slot, address, port) in [
            (&mut self.rw, &options.rw, Port::Rw),
            (&mut self.ro, &options.ro, Port::Ro),
        ] {
            if slot.as_ref().is_some_and(|slot| slot.address == *address) {
                continue;
            }
            *slot = None;
            let listener = listen(address).map_err(|error| ProxyError::Listen(address.clone(), error))?;
            let mut task = JoinSet::new();
            task.spawn_on(accept(listener, port, workers.clone()), &workers.first.runtime);
            *slot = Some(Listener {
                address: address.clone(),
                _task: task,
            });
        }
        Ok(())
    }
}

fn listen(address: &str) -> io::Result<std::net::TcpListener> {
    let addresses: Vec<SocketAddr> = address.to_socket_addrs()?.collect();
    let listener = match (
        std::net::TcpListener::bind(addresses.as_slice()),
        addresses.as_slice(),
    ) {
        // The kernel has no IPv6.
        (Err(why), [all])
            if all.ip().is_unspecified() && why.raw_os_error() == Some(nix::libc::EAFNOSUPPORT) =>
        {
            std::net::TcpListener::bind((std::net::Ipv4Addr::UNSPECIFIED, all.port()))?
        }
        (bound, _) => bound?,
    };
    listener.set_nonblocking(true)?;
    // Accepted connections inherit the options of the listening socket.
    prepare(&listener)?;
    // Many clients may reconnect at once after a failover; the kernel caps this value at its own limit.
    nix::sys::socket::listen(&listener, nix::sys::socket::Backlog::new(4_096)?)?;
    Ok(listener)
}

async fn accept(listener: std::net::TcpListener, port: Port, workers: Arc<Workers>) {
    let Ok(listener) = TcpListener::from_std(listener) else {
        return;
    };
    loop {
        match listener.accept().await {
            Ok((stream, from)) => workers.assign(stream, from, port).await,
            Err(error) if is_of_one(&error) => {}
            Err(_) => tokio::time::sleep(ACCEPT_RETRY).await,
        }
    }
}

/// Whether the error concerns only one connection, which was closed before it was accepted.
fn is_of_one(error: &io::Error) -> bool {
    matches!(
        error.kind(),
        io::ErrorKind::ConnectionAborted | io::ErrorKind::ConnectionReset | io::ErrorKind::Interrupted
    )
}

/// Disables Nagle's algorithm and enables keepalives.
pub(crate) fn prepare(stream: &impl std::os::fd::AsFd) -> io::Result<()> {
    setsockopt(stream, sockopt::TcpNoDelay, &true)?;
    setsockopt(stream, sockopt::KeepAlive, &true)?;
    setsockopt(stream, sockopt::TcpKeepCount, &PROBES)?;
    set_keepalives(stream, false)
}

/// Sets the intervals of the keepalives. A peer that `is_suspect` is probed every second.
pub(crate) fn set_keepalives(stream: &impl std::os::fd::AsFd, is_suspect: bool) -> io::Result<()> {
    let (idle_s, probe_s) = if is_suspect { (1, 1) } else { (IDLE_S, PROBE_S) };
    setsockopt(stream, sockopt::TcpKeepInterval, &probe_s)?;
    setsockopt(stream, sockopt::TcpKeepIdle, &idle_s)?;
    Ok(())
}
