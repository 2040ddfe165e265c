//! Tells the other members who is connected to the virtual IP, and wakes the clients of former holders.
//!
//! A client whose request was acknowledged has nothing to retransmit, so it would never meet the reset of the address's next holder.

use super::Hold;
use crate::log::WarnOnce;
use crate::tcp::connections;
use crate::tcp::responses::Responses;
use crate::tcp::segments::Segments;
use matriarch_base::task::OwnedTask;
use matriarch_base::{clock, durable};
use matriarch_core::cluster::envelope::{self, Kind};
use matriarch_core::cluster::{ClientList, Leveled, MemberName, PeerMessage, PeerReply, State};
use matriarch_core::decide::vip_clients::{Client, KnownClients, MOST, Response};
use matriarch_raft::Group;
use matriarch_watch::{Awaited, Latest};
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use tokio::io::AsyncReadExt;
use tokio::sync::{Notify, mpsc, watch};
use tokio::time::{sleep, timeout};

/// The interval at which closed connections leave the list.
const LIST_EVERY: Duration = Duration::from_secs(1);
/// The shortest interval between two messages to a member, and the deadline of one.
const SEND_EVERY: Duration = Duration::from_millis(2);
const SEND_DEADLINE: Duration = Duration::from_millis(500);
/// The pauses after each round of segments, ms. A client may not know the new holder yet, segments get lost, and Linux limits the responses
/// to one per connection in 0.5 s; older versions also to 1,000 per second in total. The late rounds are for clients that were cut off too.
const ROUNDS_MS: [u64; 10] = [5, 20, 20, 100, 300, 400, 800, 800, 2_000, 5_000];
const LATE_ROUND_MS: u64 = 10_000;
const LATE_ROUNDS: usize = 90;
/// From this round on, the responses are read for this long. Normally the kernel has reset the clients before.
const FIRST_READ_ROUND: u32 = 4;
const READ_RESPONSES: Duration = Duration::from_millis(200);
/// Segments that are dropped for this long are reported, ms. The rules of a handover drop them too, but not for as long.
const DENIED_MS: u64 = 3_000;
/// The name of the file in the Raft directory that keeps the known connections across a restart.
const FILE: &str = "vip-clients.json";
/// The shortest pause between two writes of it, ms, and the same as a multiple of their duration: the disk belongs to Raft.
const SAVE_PAUSE_MS: u64 = 100;
const SAVE_PAUSE_FACTOR: u64 = 20;
const LONGEST_SAVE_PAUSE_MS: u64 = 2_000;
/// More than the longest list takes.
const FILE_BYTES: u64 = 32 << 20;
/// So many segments are sent at a time, with a pause of a millisecond.
const BURST: usize = 256;

/// The lists that other members have sent.
pub type Received = mpsc::Receiver<(MemberName, ClientList)>;

/// The inputs and outputs of the task.
pub struct Clients {
    /// The virtual IP.
    pub address: IpAddr,
    /// This member.
    pub me: MemberName,
    /// Its Raft directory.
    pub dir: PathBuf,
    /// Carries the lists.
    pub group: Group,
    /// The agreed state, for its members.
    pub state: watch::Receiver<Arc<State>>,
    /// Whether this machine has the address.
    pub hold: watch::Receiver<Hold>,
    /// The lists of other holders.
    pub received: Received,
    /// Notified of each of those.
    pub other_holder: watch::Sender<()>,
}

/// The connections since this member got the address.
#[derive(Default)]
struct Tenure {
    /// Incremented when `list` is replaced; otherwise it only grows.
    serial: u64,
    list: Vec<Client>,
    /// The end of `list` from here on has sent a SYN since it was replaced, and may not be established yet.
    recent: usize,
    /// The clients that are being woken. They are reported too, because the address may move again before they have responded.
    waking: BTreeSet<Client>,
}

#[derive(Clone, Default)]
struct Shared {
    tenure: Arc<Mutex<Tenure>>,
    changed: watch::Sender<()>,
}

impl Shared {
    fn lock(&self) -> MutexGuard<'_, Tenure> {
        self.tenure.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// The connections of all holders, with a copy on disk: after a power failure of all nodes, no member would know them.
#[derive(Default)]
struct Known {
    clients: Mutex<KnownClients>,
    changed: Notify,
}

impl Known {
    /// Begins with the connections in the file, as if they were this member's own.
    async fn restore(&self, file: &Path, address: IpAddr, me: &MemberName) {
        let read = async {
            let mut bytes = Vec::new();
            tokio::fs::File::open(file)
                .await?
                .take(FILE_BYTES)
                .read_to_end(&mut bytes)
                .await?;
            Ok::<ClientList, std::io::Error>(serde_json::from_slice(&bytes)?)
        };
        match read.await {
            Ok(list) if list.address == address => self.note(me, true, list.iter()),
            Err(why) if why.kind() != std::io::ErrorKind::NotFound => {
                tracing::warn!(
                    "vip: could not read {}: {why}; clients from before the restart are not woken",
                    file.display()
                );
            }
            _ => {}
        }
    }

    fn lock(&self) -> MutexGuard<'_, KnownClients> {
        self.clients.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn note(&self, holder: &MemberName, is_whole: bool, clients: impl Iterator<Item = Client>) {
        self.lock().note(holder, is_whole, clients, clock::now());
        self.changed.notify_one();
    }

    /// Keeps the file current.
    async fn save(self: Arc<Self>, file: PathBuf, address: IpAddr) {
        let mut saved = self.lock().all();
        loop {
            self.changed.notified().await;
            let (begun, all) = (clock::now(), self.lock().all());
            if all != saved {
                let list = ClientList::new(address, true, &Vec::from_iter(all.iter().copied()));
                let file = file.clone();
                match tokio::task::spawn_blocking(move || durable::replace_json(&file, &list)).await {
                    // The self-test of the Raft disk reports the cause.
                    Ok(Err(why)) => tracing::debug!("could not write {FILE}: {why}"),
                    _ => saved = all,
                }
            }
            let pause_ms =
                (SAVE_PAUSE_FACTOR * clock::now().since(begun)).clamp(SAVE_PAUSE_MS, LONGEST_SAVE_PAUSE_MS);
            sleep(Duration::from_millis(pause_ms)).await;
        }
    }
}

impl Clients {
    /// Runs for as long as the address is managed.
    pub async fn run(mut self) {
        let segments = Segments::open(self.address).map(Arc::new).inspect_err(|why| {
            tracing::warn!(
                "vip: could not open a raw socket: {why}; if this node takes the virtual IP from a failed one, clients may wait \
                 until their TCP keepalive. Hint: this needs CAP_NET_RAW"
            );
        });
        let segments = segments.ok();
        let (known, file) = (Arc::new(Known::default()), self.dir.join(FILE));
        known.restore(&file, self.address, &self.me).await;
        let _saver: OwnedTask = tokio::spawn(known.clone().save(file, self.address)).into();
        // In a pause, the address stays when the daemon stops managing it.
        while self.hold.has_changed().is_ok() {
            if self.hold.latest_and_update() == Hold::Here {
                self.serve(&known, segments.as_ref()).await;
                continue;
            }
            tokio::select! {
                _ = self.hold.changed() => {}
                Some((holder, list)) = self.received.recv() => self.note(&known, &holder, &list),
            }
        }
    }

    fn note(&self, known: &Known, holder: &MemberName, list: &ClientList) {
        if list.address == self.address {
            known.note(holder, list.is_whole, list.iter());
            self.other_holder.send_replace(());
        }
    }

    /// Runs until the address leaves this machine.
    async fn serve(&mut self, known: &Known, segments: Option<&Arc<Segments>>) {
        let shared = Shared::default();
        let mut inherited = known.lock().all();
        let mut senders = BTreeMap::new();
        let mut waker: Option<OwnedTask> = None;
        let mut listings = tokio::time::interval(LIST_EVERY);
        listings.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        let mut warning = WarnOnce::default();
        if !inherited.is_empty() && segments.is_some() {
            tracing::info!(
                "waking {} connections to the former holder of the virtual IP",
                inherited.len()
            );
        }
        loop {
            if let Some(segments) = segments
                && !inherited.is_empty()
            {
                shared.lock().waking.append(&mut inherited);
                waker.replace(tokio::spawn(wake(segments.clone(), shared.clone())).into());
            }
            tokio::select! {
                biased;
                _ = self.hold.changed() => break,
                _ = listings.tick() => {
                    if let Err(why) = self.list(&shared).await {
                        warning.warn(format!("vip: could not list the connections: {why}"));
                    }
                    known.note(&self.me, true, shared.lock().list.iter().copied());
                    self.start_senders(&mut senders, &shared);
                }
                // In a handover, the former holder reports until this member has announced the address.
                Some((holder, list)) = self.received.recv() => {
                    self.note(known, &holder, &list);
                    if list.address == self.address {
                        inherited = list.iter().collect();
                    }
                }
                Some(client) = async { Some(segments?.next_client().await) } => {
                    known.note(&self.me, false, std::iter::once(client));
                    let mut tenure = shared.lock();
                    tenure.waking.remove(&client);
                    if tenure.list.len() < MOST {
                        tenure.list.push(client);
                        shared.changed.send_replace(());
                    }
                }
            }
        }
        known.note(&self.me, true, shared.lock().list.iter().copied());
    }

    /// Replaces the list with the kernel's.
    async fn list(&self, shared: &Shared) -> std::io::Result<()> {
        let open = connected(self.address).await?.into_iter();
        let mut tenure = shared.lock();
        let others = tenure
            .list
            .iter()
            .skip(tenure.recent)
            .chain(&tenure.waking)
            .copied();
        // Half of the room is left for new connections.
        let mut list = Vec::from_iter(open.chain(others).take(MOST / 2));
        list.sort_unstable();
        list.dedup();
        tenure.recent = list.len();
        tenure.list = list;
        tenure.serial += 1;
        shared.changed.send_replace(());
        Ok(())
    }

    /// Keeps a task for each other member that could get the address, and whose release knows the message.
    fn start_senders(&self, senders: &mut BTreeMap<u64, OwnedTask>, shared: &Shared) {
        let level = PeerMessage::VipClients(ClientList::new(self.address, true, &[])).level();
        let state = self.state.latest();
        let others = state
            .members
            .values()
            .filter(|it| it.info.name != self.me && !it.is_witness() && it.info.level >= level);
        let ids = Vec::from_iter(others.map(|it| it.info.raft_id));
        senders.retain(|id, _| ids.contains(id));
        for id in ids {
            let start = || tokio::spawn(send(self.group.clone(), id, self.address, shared.clone())).into();
            senders.entry(id).or_insert_with(start);
        }
    }
}

/// Sends a member what it lacks of the list, as soon as there is any.
async fn send(group: Group, id: u64, address: IpAddr, shared: Shared) {
    let mut changed = shared.changed.subscribe();
    let mut known = None;
    loop {
        let (list, sent) = {
            let tenure = shared.lock();
            let length = known.and_then(|(serial, length)| (serial == tenure.serial).then_some(length));
            let new = tenure.list.get(length.unwrap_or(0)..).unwrap_or_default();
            (
                ClientList::new(address, length.is_none(), new),
                (tenure.serial, tenure.list.len()),
            )
        };
        let message = envelope::seal(Kind::Message, &PeerMessage::VipClients(list));
        let reply = group.ask(id, message, SEND_DEADLINE).await;
        let is_received =
            reply.is_ok_and(|bytes| envelope::open(Kind::Reply, &bytes) == Ok(PeerReply::Received));
        known = is_received.then_some(sent);
        sleep(if is_received { SEND_EVERY } else { SEND_DEADLINE }).await;
        let _ = changed.changed().await;
    }
}

async fn connected(address: IpAddr) -> std::io::Result<BTreeSet<Client>> {
    let open = connections::at_address(address).await?;
    let client = |one: &connections::Connection| Client {
        ip: one.peer.ip(),
        server_port: one.local.port(),
        port: one.peer.port(),
    };
    Ok(open.iter().map(client).collect())
}

/// Sends segments until every client is known to be back, or for a quarter of an hour.
async fn wake(segments: Arc<Segments>, shared: Shared) {
    let pauses = ROUNDS_MS.into_iter().chain([LATE_ROUND_MS; LATE_ROUNDS]);
    let (mut warning, mut denied_since) = (WarnOnce::default(), None);
    for (attempt, pause_ms) in (0..).zip(pauses) {
        let clients = Vec::from_iter(shared.lock().waking.iter().copied());
        if clients.is_empty() {
            return;
        }
        // Without it, only the kernel resets the clients.
        let responses = if attempt >= FIRST_READ_ROUND {
            Responses::open(segments.address()).ok()
        } else {
            None
        };
        for burst in clients.chunks(BURST) {
            for client in burst {
                // After any other error, the next round tries again.
                if segments
                    .wake(*client, attempt)
                    .is_err_and(|why| why.kind() == std::io::ErrorKind::PermissionDenied)
                    && clock::now().since(*denied_since.get_or_insert_with(clock::now)) >= DENIED_MS
                {
                    warning.warn(
                        "vip: this node's firewall drops the segments that wake the clients of the former holder; they may wait \
                         until their TCP keepalive. Hint: let outgoing packets in the state invalid pass".to_owned(),
                    );
                }
            }
            sleep(Duration::from_millis(1)).await;
        }
        if let Some(responses) = responses {
            reset_waiting(responses, &segments, &shared).await;
        }
        sleep(Duration::from_millis(pause_ms)).await;
    }
    shared.lock().waking.clear();
}

/// Resets the clients that still wait, because a firewall keeps their responses from the kernel. Forgets those that are back.
async fn reset_waiting(responses: Responses, segments: &Segments, shared: &Shared) {
    let mut found = BTreeMap::new();
    let read = async {
        loop {
            let (client, response) = responses.next().await;
            if shared.lock().waking.contains(&client) {
                found.insert(client, response);
            }
        }
    };
    let _: Result<(), _> = timeout(READ_RESPONSES, read).await;
    // Closing a packet socket blocks for some milliseconds.
    tokio::task::spawn_blocking(|| drop(responses));
    // This list is newer than the responses, so it has every connection of this machine that has sent one.
    let Ok(here) = connected(segments.address()).await else {
        return;
    };
    let mut tenure = shared.lock();
    tenure
        .waking
        .retain(|client| !here.contains(client) && found.get(client) != Some(&Response::Gone));
    for (client, response) in found {
        if let Response::Waits(sequence) = response
            && tenure.waking.contains(&client)
        {
            // The next round shows whether it has arrived.
            let _ = segments.reset(client, sequence);
        }
    }
}
