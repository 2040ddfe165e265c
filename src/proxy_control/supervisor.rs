//! The daemon's side of the proxy: keeps it running while the node file has a `proxy` section, and sends it options, routes and
//! lease.

use super::routing::{self, Local};
use crate::certificates::Certificates;
use matriarch_base::clock;
use matriarch_base::helper::{self, Channel};
use matriarch_core::cluster::{Code, Facts, Gate, Moment, ProxyStatus};
use matriarch_core::config::Config;
use matriarch_postgres::Postgres;
use matriarch_proxy::ProxyError;
use matriarch_proxy::messages::{self, Event, NAMES, PROTOCOL, ProxyOptions, Request, Routes};
use matriarch_watch::{Awaited, Latest};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use std::ffi::OsStr;
use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;
use tokio::net::UnixStream;
use tokio::sync::watch;

/// The certificate of the local server is known within this time.
const CERTIFICATE_WAIT: Duration = Duration::from_secs(2);
/// The pause between two attempts to start or reach the proxy.
const RETRY: Duration = Duration::from_millis(500);
/// A proxy that does not read a message within this time is considered lost.
const SEND: Duration = Duration::from_secs(2);
/// The proxy reports its counters twice a second; after this silence it is considered hung.
const SILENT_MS: u64 = 2_500;
/// After so many of these periods in a row it is killed. They are counted, so that a stall of the daemon itself is only one.
const SILENCES: u32 = 4;
/// How long sessions may take to finish when the daemon stops. The local PostgreSQL has already been stopped by then.
const DRAIN_MS: u64 = 2_000;
/// A proxy that was asked to stop exits within this time.
const STOP_TIMEOUT: Duration = Duration::from_millis(DRAIN_MS + 1_500);

/// Starts and supervises the proxy process.
pub struct ProxySupervisor {
    /// The Raft data directory, which holds the proxy's socket.
    pub dir: PathBuf,
    /// The `matriarch` program.
    pub exe: PathBuf,
    /// The current node file.
    pub config: watch::Receiver<Arc<Config>>,
    /// The current facts of this node.
    pub facts: watch::Receiver<Option<Arc<Facts>>>,
    /// The local server; `None` for a witness.
    pub postgres: Option<Postgres>,
    /// The certificate of the local server.
    pub certificates: watch::Receiver<Arc<Certificates>>,
    /// The state of the gate, as the primary reported it directly to this node.
    pub gate: watch::Receiver<Option<Gate>>,
    /// Receives the proxy's counters.
    pub tally: watch::Sender<Option<ProxyStatus>>,
    /// Receives whether the proxy is running and listening.
    pub lives: watch::Sender<bool>,
    /// Receives the process ID of the connected proxy.
    pub pid: watch::Sender<Option<i32>>,
    /// The virtual IP, while it is handed over.
    pub leaving: watch::Receiver<Option<std::net::IpAddr>>,
    /// Whether the daemon is stopping, and the proxy with it.
    pub stop: watch::Receiver<bool>,
}

/// What was last sent to the proxy, and what it reported.
#[derive(Default)]
struct SentState {
    /// When the present period of silence began, and how many preceded it.
    last_contact: Moment,
    silences: u32,
    listens: bool,
    /// Whether a member has reported that its server's own files turn TLS on. Its reports lack that while the server is down.
    has_seen_tls: bool,
    isolation: routing::Isolation,
    options: Option<ProxyOptions>,
    routes: Option<Routes>,
    lease: Option<messages::Lease>,
}

impl ProxySupervisor {
    /// Runs until asked to stop and the proxy has exited.
    pub async fn run(mut self) {
        // A running proxy then keeps its certificate when the daemon is restarted.
        let _ = tokio::time::timeout(CERTIFICATE_WAIT, self.certificates.changed()).await;
        let mut last_error = String::new();
        loop {
            let outcome = match self.connect().await {
                Ok(Some(connection)) => {
                    last_error.clear();
                    self.serve(connection).await
                }
                Ok(None) => Ok(()),
                Err(why) => Err(why),
            };
            self.tally.send_replace(None);
            self.pid.send_replace(None);
            self.lives.send_replace(false);
            if self.stop.latest() {
                return;
            }
            if let Err(why) = outcome.map_err(|why| why.to_string())
                && why != last_error
            {
                tracing::warn!("{why}");
                last_error = why;
            }
            self.pause().await;
        }
    }

    /// Waits before the next attempt; without a `proxy` section, until the node file changes.
    async fn pause(&mut self) {
        let wanted = self.config.latest().proxy.is_some();
        // While the daemon stops, the node file is no longer read, and only the stop signal can arrive.
        tokio::select! {
            () = tokio::time::sleep(RETRY), if wanted => {}
            Ok(()) = self.config.changed() => {}
            _ = self.stop.changed() => {}
        }
    }

    /// Connects to the proxy, starting it if necessary. If no proxy is wanted, connects only to one that is running, to stop it.
    async fn connect(&self) -> Result<Option<Channel>, ProxyError> {
        let wanted = self.config.latest().proxy.is_some();
        let found = match helper::connect(&self.dir, NAMES).await {
            Ok(stream) => Some(stream),
            Err(_) if !wanted || self.stop.latest() => None,
            Err(_) => {
                let arguments = [OsStr::new("proxy"), OsStr::new("--dir"), self.dir.as_os_str()];
                if helper::spawn(&self.exe, &arguments).await? {
                    tracing::info!("started the proxy process");
                }
                Some(helper::connect(&self.dir, NAMES).await?)
            }
        };
        // A proxy that hangs sends no greeting.
        let peer = found.as_ref().map(UnixStream::peer_cred).transpose()?;
        self.pid
            .send_replace(peer.and_then(|peer| peer.pid()).filter(|pid| *pid > 0));
        Ok(found.map(Channel::new))
    }

    /// Sends requests and processes events until the connection ends.
    async fn serve(&mut self, mut connection: Channel) -> Result<(), ProxyError> {
        tokio::select! {
            biased;
            greeting = connection.receive() => if !matches!(greeting?, Event::Greeting { protocol: PROTOCOL, .. }) {
                return Err(ProxyError::Protocol);
            },
            _ = self.stop.when(|stop| *stop) => {}
            () = async {
                for _ in 0..SILENCES {
                    tokio::time::sleep(Duration::from_millis(SILENT_MS)).await;
                }
            } => return Ok(self.kill("is not responding")?),
        }
        let mut sent = SentState {
            last_contact: clock::now(),
            ..SentState::default()
        };
        loop {
            let stopping = self.stop.latest_and_update();
            if stopping || self.config.latest_and_update().proxy.is_none() {
                return Ok(self.stop_proxy(connection).await?);
            }
            if sent.silences >= SILENCES {
                return Ok(self.kill("is not responding")?);
            }
            for request in self.requests(&mut sent) {
                connection.send(&request, SEND).await?;
            }
            let Self {
                facts,
                gate,
                config,
                certificates,
                leaving,
                stop,
                lives,
                tally: tally_to,
                ..
            } = self;
            let silence = SILENT_MS.saturating_sub(clock::now().since(sent.last_contact));
            let silence = Duration::from_millis(silence);
            tokio::select! {
                Ok(()) = facts.changed() => {}
                Ok(()) = gate.changed() => {}
                Ok(()) = config.changed() => {}
                Ok(()) = certificates.changed() => {}
                Ok(()) = leaving.changed() => {}
                Ok(()) = stop.changed() => {}
                () = tokio::time::sleep(silence) => {
                    (sent.last_contact, sent.silences) = (clock::now(), sent.silences + 1);
                    if lives.send_replace(false) {
                        tracing::warn!("the proxy process is not responding");
                    }
                }
                event = connection.receive() => {
                    (sent.last_contact, sent.silences) = (clock::now(), 0);
                    match event? {
                        Event::Status(tally) => {
                            sent.listens &= tally.conditions.iter().all(|it| it.code != Code::ProxyDown);
                            tally_to.send_replace(Some(*tally));
                        }
                        Event::Note(note) => tracing::warn!("{note}"),
                        Event::Listening => {
                            sent.listens = true;
                            tracing::info!("the proxy is listening");
                        }
                        Event::Greeting { .. } => {}
                    }
                    lives.send_if_modified(|lives| std::mem::replace(lives, sent.listens) != sent.listens);
                }
            }
        }
    }

    /// The requests for everything that has changed since it was last sent.
    fn requests(&mut self, sent: &mut SentState) -> Vec<Request> {
        let mut requests = Vec::new();
        let config = self.config.latest();
        let Some(section) = &config.proxy else {
            return requests;
        };
        let certificates = self.certificates.latest_and_update();
        let facts = self.facts.latest();
        let settings = facts
            .as_ref()
            .map_or(&config.bootstrap.settings, |facts| &facts.settings);
        let mut reports = facts.iter().flat_map(|facts| facts.members.iter());
        sent.has_seen_tls |= reports.any(|aged| routing::inherits_tls(&aged.report));
        let local = Local {
            shown: certificates.shown_or_configured(&config, settings, sent.has_seen_tls),
            owner: self.postgres.as_ref().and_then(Postgres::owner_uid),
            leaving: self.leaving.latest_and_update(),
            virtual_ip: config.vip.as_ref().map(|vip| vip.address),
        };
        let options = routing::options(
            section,
            config.postgresql.as_ref(),
            &local,
            facts.as_deref(),
            sent.options.as_ref().map_or(&[], |sent| &sent.servers),
        );
        if sent.options.as_ref() != Some(&options) {
            let before = sent
                .options
                .as_ref()
                .and_then(|options| options.certificate.as_ref());
            if let Some(now) = options.certificate.as_ref().filter(|now| before != Some(now)) {
                let file = now.certfile.display();
                tracing::info!("the proxy presents certificate {file} to clients");
                if options.sslmode.is_none() && options.sslrootcert.is_none() {
                    tracing::warn!(
                        "the proxy does not verify PostgreSQL server certificates, because no CA is configured for them. Hint: \
                         set proxy.sslrootcert"
                    );
                }
            }
            sent.options = Some(options.clone());
            requests.push(Request::Options(Box::new(options)));
        }
        let gate = self.gate.latest_and_update();
        let Some(facts) = self.facts.latest_and_update() else {
            return requests;
        };
        // Send the lease before the routes: clients of a new primary then get their answers at once.
        let lease = routing::lease(&facts);
        if sent.lease != Some(lease) {
            sent.lease = Some(lease);
            requests.push(Request::Lease(lease));
            // If this lease is late, the proxy may have taken other routes from its peers.
            sent.routes = None;
        }
        let mut routes = routing::routes(&facts, gate.as_ref(), section.max_lag);
        if sent.isolation.observe(&facts) {
            routes.rw = None;
            routes.is_isolated = true;
        }
        if sent.routes.as_ref() != Some(&routes) {
            sent.routes = Some(routes.clone());
            requests.push(Request::Routes(routes));
        }
        requests
    }

    /// Asks the proxy to stop and waits until it has exited. One that hangs is killed, because it would keep its ports.
    async fn stop_proxy(&self, mut connection: Channel) -> io::Result<()> {
        let ended = async {
            let _ = connection.send(&Request::Stop(DRAIN_MS), SEND).await;
            while connection.receive::<Event>().await.is_ok() {}
        };
        match tokio::time::timeout(STOP_TIMEOUT, ended).await {
            Ok(()) => Ok(()),
            Err(_) => self.kill("did not exit in time after the stop request"),
        }
    }

    /// Kills the proxy. Call it only while the connection is open, so that the process ID is still that of the proxy.
    fn kill(&self, why: &str) -> io::Result<()> {
        if let Some(pid) = self.pid.latest() {
            tracing::warn!("the proxy process {why}; killing it");
            kill(Pid::from_raw(pid), Signal::SIGKILL)?;
        }
        Ok(())
    }
}
