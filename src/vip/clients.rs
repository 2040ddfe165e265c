//! Tells the other members who is connected to the virtual IP, and wakes the clients of former holders.
//!
//! A client whose request was acknowledged has nothing to retransmit, so it would never meet the reset of the address's next holder.

use super::Hold;
use crate::log::WarnOnce;
use crate::tcp::connections;
use crate::tcp::segments::Segments;
use matriarch_base::clock;
use matriarch_base::task::OwnedTask;
use matriarch_core::cluster::envelope::{self, Kind};
use matriarch_core::cluster::{ClientList, Leveled, MemberName, PeerMessage, PeerReply, State};
use matriarch_core::decide::vip_clients::{Client, KnownClients, MOST};
use matriarch_raft::Group;
use matriarch_watch::{Awaited, Latest};
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use tokio::sync::{mpsc, watch};
use tokio::time::sleep;

/// The interval at which closed connections leave the list.
const LIST_EVERY: Duration = Duration::from_secs(1);
/// The shortest interval between two messages to a member, and the deadline of one.
const SEND_EVERY: Duration = Duration::from_millis(2);
const SEND_DEADLINE: Duration = Duration::from_millis(500);
/// The pauses after each round of segments, ms. A client may not know the new holder yet, segments get lost, and Linux limits the responses
/// to one per connection in 0.5 s; older versions also to 1,000 per second in total.
const ROUNDS_MS: [u64; 12] = [5, 20, 20, 100, 500, 600, 1_000, 1_000, 2_000, 5_000, 10_000, 0];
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
        let mut known = KnownClients::default();
        // In a pause, the address stays when the daemon stops managing it.
        while self.hold.has_changed().is_ok() {
            if self.hold.latest_and_update() == Hold::Here {
                self.serve(&mut known, segments.as_ref()).await;
                continue;
            }
            tokio::select! {
                _ = self.hold.changed() => {}
                Some((holder, list)) = self.received.recv() => self.note(&mut known, &holder, &list),
            }
        }
    }

    fn note(&self, known: &mut KnownClients, holder: &MemberName, list: &ClientList) {
        if list.address == self.address {
            known.note(holder, list.is_whole, list.iter(), clock::now());
            self.other_holder.send_replace(());
        }
    }

    /// Runs until the address leaves this machine.
    async fn serve(&mut self, known: &mut KnownClients, segments: Option<&Arc<Segments>>) {
        let shared = Shared::default();
        let mut inherited = known.all();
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
                    let mut tenure = shared.lock();
                    tenure.waking.remove(&client);
                    if tenure.list.len() < MOST {
                        tenure.list.push(client);
                        shared.changed.send_replace(());
                    }
                }
            }
        }
        known.note(&self.me, true, shared.lock().list.iter().copied(), clock::now());
    }

    /// Replaces the list with the kernel's.
    async fn list(&self, shared: &Shared) -> std::io::Result<()> {
        let open = connections::at_address(self.address).await?;
        let open = open.iter().map(|one| Client {
            ip: one.peer.ip(),
            server_port: one.local.port(),
            port: one.peer.port(),
        });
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

async fn wake(segments: Arc<Segments>, shared: Shared) {
    for (attempt, pause_ms) in (0..).zip(ROUNDS_MS) {
        let clients = Vec::from_iter(shared.lock().waking.iter().copied());
        for burst in clients.chunks(BURST) {
            for client in burst {
                // The next round tries again.
                let _ = segments.wake(*client, attempt);
            }
            sleep(Duration::from_millis(1)).await;
        }
        sleep(Duration::from_millis(pause_ms)).await;
    }
    shared.lock().waking.clear();
}
