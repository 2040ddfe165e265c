//! The proxy's end of the control socket: applies the daemon's requests and reports counters and events.

use super::commit_proof;
use super::listener::{Listeners, Workers};
use super::messages::{Event, PROTOCOL, Request};
use super::peers;
use super::state::{ProxyState, lock};
use super::switchover;
use super::tls::TlsFiles;
use super::users::Users;
use matriarch_base::clock;
use matriarch_base::helper::{Channel, ControlSocket, is_ours};
use matriarch_core::cluster::{Code, Condition, Moment};
use matriarch_watch::Latest;
use std::io;
use std::sync::Arc;
use std::time::Duration;
use tokio::net::{UnixListener, UnixStream};

/// The interval for reporting counters, checking the socket file and retrying ports that could not be opened.
const TICK: Duration = Duration::from_millis(500);
/// A daemon that does not read for this long is disconnected; it reconnects when it responds again.
const SEND: Duration = Duration::from_millis(500);

/// How long the last sessions have to send their final error message.
const FINAL_ERROR_MS: u64 = 500;

/// The event loop of the control socket.
pub(crate) struct ControlLoop {
    proxy: Arc<ProxyState>,
    workers: Arc<Workers>,
    listeners: Listeners,
    users: Users,
    tls: TlsFiles,
    connection: Option<Channel>,
    /// The last reported result of opening the ports; each change is reported once.
    reported: Option<Event>,
    /// When the remaining sessions are ended, if the proxy is stopping.
    stop_at: Option<Moment>,
}

impl ControlLoop {
    pub(crate) fn new(proxy: Arc<ProxyState>, workers: Arc<Workers>) -> Self {
        Self {
            proxy,
            workers,
            listeners: Listeners::default(),
            users: Users::default(),
            tls: TlsFiles::default(),
            connection: None,
            reported: None,
            stop_at: None,
        }
    }

    /// Runs until the proxy was asked to stop and all sessions have ended, or until no daemon can find it again.
    pub(crate) async fn run(mut self, socket: ControlSocket) -> io::Result<()> {
        let listener = UnixListener::from_std(socket.listener()?)?;
        let mut tick = tokio::time::interval(TICK);
        tokio::spawn(peers::run(self.proxy.clone()));
        tokio::spawn(commit_proof::run(self.proxy.clone()));
        tokio::spawn(switchover::run(self.proxy.clone()));
        tokio::spawn(super::lost_address::run(self.proxy.clone()));
        tokio::spawn(super::admission::run(self.proxy.clone()));
        loop {
            tokio::select! {
                Ok((stream, _)) = listener.accept() => {
                    if stream.peer_cred().is_ok_and(|peer| is_ours(peer.uid())) {
                        self.accept_daemon(stream).await;
                    }
                }
                request = next_request(&mut self.connection) => match request {
                    Ok(request) => self.apply(request).await,
                    Err(_) => self.connection = None,
                },
                _ = tick.tick() => {
                    self.reload().await;
                    self.open().await;
                    self.report_status().await;
                }
            }
            if self.is_finished(&socket) {
                socket.close();
                return Ok(());
            }
        }
    }

    /// Switches to a new daemon connection; the newest one replaces the others.
    async fn accept_daemon(&mut self, stream: UnixStream) {
        self.connection = Some(Channel::new(stream));
        self.reported = None;
        self.send(&Event::Greeting {
            protocol: PROTOCOL,
            pid: nix::unistd::getpid().as_raw(),
        })
        .await;
    }

    async fn apply(&mut self, request: Request) {
        self.proxy.note_daemon_message();
        match request {
            Request::Options(options) => {
                let is_leaving = options.leaving.is_some();
                self.proxy.options.send_replace(Arc::new(*options));
                if is_leaving {
                    tokio::spawn(self.proxy.clone().leave());
                }
                self.reload().await;
                self.open().await;
            }
            Request::Routes(routes) => self.proxy.set_routes(routes),
            Request::Lease(lease) => self.proxy.set_lease(lease),
            Request::Stop(drain_ms) => {
                self.listeners = Listeners::default();
                self.stop_at = Some(clock::now().plus(drain_ms));
                self.proxy.stop(false);
            }
        }
    }

    /// Reloads passwords and certificates if their files have changed.
    async fn reload(&mut self) {
        let notes = [self.users.reload(&self.proxy), self.tls.reload(&self.proxy)];
        for note in notes.into_iter().flatten() {
            self.send(&Event::Note(note)).await;
        }
    }

    /// Opens the configured ports, once the options are known.
    async fn open(&mut self) {
        let options = self.proxy.options.latest();
        if options.rw.is_empty() || self.stop_at.is_some() {
            return;
        }
        if self.lacks_certificate() {
            self.listeners = Listeners::default();
            self.reported = None;
            return;
        }
        let outcome = self.listeners.open(&options, &self.workers);
        let event = outcome.map_or_else(|why| Event::Note(why.to_string()), |()| Event::Listening);
        if self.reported.as_ref() != Some(&event) {
            self.send(&event).await;
            self.reported = Some(event);
        }
    }

    /// Whether clients expect TLS that the proxy cannot provide. Declining it would make many of them continue without encryption.
    fn lacks_certificate(&self) -> bool {
        self.proxy.options.latest().certificate.is_some() && self.proxy.tls.latest().clients.is_none()
    }

    /// Reports the counters, even if unchanged: the daemon takes a silent proxy for hung.
    async fn report_status(&mut self) {
        let notes = std::mem::take(&mut *lock(&self.proxy.notes));
        for note in notes {
            self.send(&Event::Note(note)).await;
        }
        let mut status = self.proxy.status();
        if self.lacks_certificate() {
            let text = "its proxy accepts no connections, because it could not load its certificate. Hint: run `matriarch check` there";
            status
                .conditions
                .push(Condition::new(Code::ProxyDown, text).critical_if(true));
        }
        self.send(&Event::Status(Box::new(status))).await;
    }

    async fn send(&mut self, event: &Event) {
        if let Some(connection) = &mut self.connection
            && connection.send(event, SEND).await.is_err()
        {
            self.connection = None;
        }
    }

    fn is_finished(&self, socket: &ControlSocket) -> bool {
        if let Some(stop_at) = self.stop_at {
            let late = clock::now() >= stop_at;
            if late && self.proxy.stopping.latest() == Some(false) {
                self.proxy.stop(true);
                return false;
            }
            let status = self.proxy.status();
            let last = stop_at.plus(FINAL_ERROR_MS);
            return clock::now() >= last || status.rw + status.ro == 0;
        }
        // The Raft directory was wiped: no daemon will connect again.
        self.connection.is_none() && !socket.is_linked()
    }
}

/// Reads the daemon's next request; pending forever without a daemon. Cancel-safe: a partly read line is kept.
async fn next_request(connection: &mut Option<Channel>) -> io::Result<Request> {
    let Some(connection) = connection else {
        return std::future::pending().await;
    };
    connection.receive().await
}
