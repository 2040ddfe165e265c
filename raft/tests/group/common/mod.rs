//! Members on separate loopback addresses, and waits with deadlines.

#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    clippy::indexing_slicing,
    dead_code
)]

pub(crate) mod cut;

use std::future::Future;
use std::path::PathBuf;
use std::pin::Pin;
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use matriarch_raft::{Group, Halt, Inbox, Lead, Machine, Peer, Settings, StartError, Status, TlsFiles};
use matriarch_watch::{Awaited, Latest};
use tokio::sync::watch;
use tokio::time::timeout;

/// Time limit for each step of a test.
pub(crate) const STEP: Duration = Duration::from_secs(60);

/// All applied commands, in order.
pub(crate) type Applied = Arc<Mutex<Vec<Vec<u8>>>>;

/// A state machine that stores the applied commands and answers with their number.
pub(crate) struct Recorder(pub Applied);

impl Machine for Recorder {
    fn apply(&mut self, _lead: Lead, command: &[u8]) -> Result<Vec<u8>, Halt> {
        if command == b"halt" {
            return Err(Halt {
                why: "a command this machine does not know".to_owned(),
            });
        }
        let mut applied = self.0.lock().unwrap();
        applied.push(command.to_vec());
        Ok(applied.len().to_le_bytes().to_vec())
    }

    fn snapshot(&self) -> Vec<u8> {
        let mut bytes = Vec::new();
        for command in self.0.lock().unwrap().iter() {
            bytes.extend((command.len() as u32).to_le_bytes());
            bytes.extend(command);
        }
        bytes
    }

    fn restore(&mut self, mut bytes: &[u8]) -> Result<(), Halt> {
        let mut applied = Vec::new();
        while let Some((head, rest)) = bytes.split_first_chunk::<4>() {
            let (command, after) = rest.split_at(u32::from_le_bytes(*head) as usize);
            applied.push(command.to_vec());
            bytes = after;
        }
        *self.0.lock().unwrap() = applied;
        Ok(())
    }
}

/// Answers each message with the sender's name and the message, and records the messages. Its group is vacant
/// until a command is applied.
pub(crate) struct Echo(watch::Sender<Vec<String>>, Applied);

impl Inbox for Echo {
    fn is_vacant(&self) -> bool {
        self.1.lock().unwrap().is_empty()
    }

    fn handle(&self, from: Peer, message: Vec<u8>) -> Pin<Box<dyn Future<Output = Vec<u8>> + Send + '_>> {
        let echo = format!("{}:{}", from.name, String::from_utf8_lossy(&message));
        self.0.send_modify(|messages| messages.push(echo.clone()));
        Box::pin(async move { echo.into_bytes() })
    }
}

/// A running member.
pub(crate) struct Running {
    pub(crate) group: Group,
    pub(crate) applied: Applied,
    pub(crate) messages: watch::Receiver<Vec<String>>,
}

/// The configured members, of which some are running.
pub(crate) struct Cluster {
    pub(crate) dir: tempfile::TempDir,
    pub(crate) addrs: Vec<String>,
    pub(crate) running: Vec<Option<Running>>,
    pub(crate) tls: Option<Vec<TlsFiles>>,
    pub(crate) timing: (u64, u64, u64),
}

static NET: AtomicU32 = AtomicU32::new(0);

/// Returns `n` addresses on a loopback network that no other test run uses.
pub(crate) fn addresses(n: usize) -> Vec<String> {
    let salt = std::process::id()
        .wrapping_mul(2_654_435_761)
        .wrapping_add(NET.fetch_add(1, Ordering::Relaxed) * 7919);
    let a = 16 + (salt >> 8) % 200;
    let b = (salt >> 16) % 250;
    (1..=n)
        .map(|i| format!("127.{a}.{b}.{i}:21{:03}", salt % 1000))
        .collect()
}

impl Cluster {
    pub(crate) fn new(n: usize) -> Cluster {
        let dir = tempfile::tempdir().unwrap();
        let running = (0..n).map(|_| None).collect();
        Cluster {
            dir,
            addrs: addresses(n),
            running,
            tls: None,
            // On a busy machine all three members of this process may stall together; short stalls must not end a
            // leadership.
            timing: (50, 500, 1_000),
        }
    }

    /// Timeouts for tests that count elections: longer than a busy machine stalls the members.
    pub(crate) fn with_long_timeouts(n: usize) -> Cluster {
        Cluster {
            timing: (100, 2_000, 4_000),
            ..Cluster::new(n)
        }
    }

    /// Waits until a leader is confirmed.
    pub(crate) async fn confirmed(&self) {
        let confirmed = async { while self.group(self.leader().await).confirm().await.is_err() {} };
        timeout(STEP, confirmed)
            .await
            .expect("no node can show that it leads");
    }

    pub(crate) fn data_dir(&self, i: usize) -> PathBuf {
        self.dir.path().join(format!("node{i}"))
    }

    pub(crate) fn settings(&self, i: usize) -> Settings {
        let others = self.addrs.iter().enumerate().filter(|(j, _)| *j != i);
        Settings {
            cluster: "demo".to_owned(),
            name: format!("node{i}"),
            self_addr: self.addrs[i].clone(),
            bind_addr: None,
            partners: others.map(|(_, addr)| addr.clone()).collect(),
            data_dir: self.data_dir(i),
            passwords: vec!["secret".to_owned()],
            tls: self.tls.as_ref().map(|tls| tls[i].clone()),
            heartbeat_ms: self.timing.0,
            election_min_ms: self.timing.1,
            election_max_ms: self.timing.2,
            may_form: true,
        }
    }

    pub(crate) async fn start(&mut self, i: usize) {
        let settings = self.settings(i);
        self.start_with(i, settings).await.unwrap();
    }

    pub(crate) async fn start_with(&mut self, i: usize, settings: Settings) -> Result<(), StartError> {
        let applied = Applied::default();
        let machine = Box::new(Recorder(applied.clone()));
        let (sender, messages) = watch::channel(Vec::new());
        let group = Group::start(settings, machine, Arc::new(Echo(sender, applied.clone()))).await?;
        self.running[i] = Some(Running {
            group,
            applied,
            messages,
        });
        Ok(())
    }

    pub(crate) async fn stop(&mut self, i: usize) {
        let running = self.running[i].take().unwrap();
        timeout(STEP, running.group.close())
            .await
            .expect("close takes too long");
    }

    pub(crate) async fn wipe(&mut self, i: usize) {
        if self.running[i].is_some() {
            self.stop(i).await;
        }
        std::fs::remove_dir_all(self.data_dir(i)).unwrap();
    }

    pub(crate) fn group(&self, i: usize) -> &Group {
        &self.running[i].as_ref().unwrap().group
    }

    /// Waits for the id of a member. The others may form a group and elect a leader before it knows its own.
    pub(crate) async fn id(&self, i: usize) -> u64 {
        self.wait(i, "its id", |s| s.id != 0).await.id
    }

    pub(crate) fn applied(&self, i: usize) -> Vec<Vec<u8>> {
        self.running[i].as_ref().unwrap().applied.lock().unwrap().clone()
    }

    pub(crate) fn alive(&self) -> Vec<usize> {
        (0..self.running.len())
            .filter(|i| self.running[*i].is_some())
            .collect()
    }

    /// Waits until a running member leads with a quorum, and returns its number.
    pub(crate) async fn leader(&self) -> usize {
        self.leader_with(|_| true).await
    }

    /// The leader of a new group, once every voter follows it. A founder that comes late votes for itself, which can depose the first one.
    pub(crate) async fn founded(&self) -> usize {
        self.leader_with(|s| s.peers_level.iter().all(|(_, level)| *level))
            .await
    }

    async fn leader_with(&self, holds: fn(&Status) -> bool) -> usize {
        let mut waits = tokio::task::JoinSet::new();
        for i in self.alive() {
            let mut status = self.group(i).status();
            waits.spawn(async move {
                let _ = status.when(|s| s.lead.is_some() && holds(s)).await.unwrap();
                i
            });
        }
        timeout(STEP, waits.join_next())
            .await
            .expect("no node leads")
            .unwrap()
            .unwrap()
    }

    pub(crate) async fn wait(
        &self,
        i: usize,
        what: &str,
        until: impl FnMut(&Status) -> bool + Send,
    ) -> Status {
        wait(self.group(i), what, until).await
    }

    /// Waits until all running members have applied what the leader has.
    pub(crate) async fn catch_up(&self) {
        // An acknowledged command is applied on the leader, but not necessarily on a node that still believes it leads.
        let counts = self.alive().into_iter().map(|i| self.applied(i).len());
        let count = counts.max().unwrap_or(0);
        for i in self.alive() {
            // The status is updated after the machine, so a change notification still follows.
            self.wait(i, "the leader's entries", |_| self.applied(i).len() >= count)
                .await;
        }
    }

    pub(crate) async fn close(&mut self) {
        for i in self.alive() {
            self.stop(i).await;
        }
    }
}

pub(crate) async fn wait(group: &Group, what: &str, until: impl FnMut(&Status) -> bool + Send) -> Status {
    let mut status = group.status();
    let result = timeout(STEP, status.when(until))
        .await
        .map(|r| r.unwrap().clone());
    result.unwrap_or_else(|_| panic!("timed out waiting for {what}: {:?}", group.status().latest()))
}

/// Enables logging of the code under test, if requested.
pub(crate) fn logs() {
    use tracing_subscriber::{filter::Targets, fmt, prelude::*};
    let filter = std::env::var("RUST_LOG").unwrap_or_else(|_| "off".to_owned());
    let _ = tracing_subscriber::registry()
        .with(filter.parse::<Targets>().unwrap())
        .with(fmt::layer().with_test_writer())
        .try_init();
}
