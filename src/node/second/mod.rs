//! The second server of a node during a major upgrade (`docs/design.md`, section 8): beside the primary it follows by logical
//! replication, elsewhere it is a standby of that one.
//!
//! ```text
//!   agreed upgrade --> task --> make      the primary's node: copy, pg_upgrade, subscription
//!                           --> way_back  the same after the switch, for the old version
//!                           --> follow    other nodes: base backup of that server, streaming
//!                           --> in_place  no second server, only its data: the same tables under new catalogs
//!   core: Operation::ChangeVersion, Operation::Exchange --> Second, the handle that both share
//! ```
//!
//! What was made here is in `second.json` in the Raft directory's folder `second`. Whatever was interrupted is made anew: the second
//! servers hold nothing that is not on the first ones as well.

mod follow;
mod in_place;
mod make;
mod pass;
mod server;
mod task;
mod vet;
mod way_back;

pub(super) use in_place::InPlace;
pub use server::SecondServer;
pub use task::SecondTask;

use super::core::VersionChange;
use super::operations::{blocking, text};
use super::postgres_ops::PostgresOps;
use crate::clock;
use crate::cluster::{
    Incarnation, Moment, NodeOrder, Order, OrderResponse, OrderStatus, Revision, SecondLeader, SecondStatus,
    State, UpgradeOrder,
};
use crate::leader::Orders;
use crate::node::ledger::write_durably;
use crate::postgres::{Control, Postgres, SecondData};
use matriarch_raft::{Awaited, Latest};
use serde::{Deserialize, Serialize};
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use tokio::sync::{Mutex, MutexGuard, watch};

/// How long an operation waits for the task to leave the second server alone.
const FREE_WITHIN: Duration = Duration::from_secs(10);
/// How long the machine belongs to the server that has just taken over, and to its clients, ms. Slots keep what the other one misses.
const REST_MS: u64 = 1_500;
const NOTE: &str = "second.json";

/// How far the second server is.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
enum Stage {
    /// It served clients until the servers changed places.
    Exchanged,
    /// It is complete, and follows.
    Follows,
    /// Its tables are being emptied, to be copied from another primary.
    Emptied,
    /// They are being copied.
    Refilling,
    /// It shares its tables with the first server, and must never run.
    Linked,
}

/// What was made here.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Note {
    /// The revision of the upgrade that it was made for.
    since: Revision,
    stage: Stage,
    /// Its copy of the data.
    copy: Incarnation,
    /// It follows the primary itself, not the second server of another node.
    leads: bool,
    /// The copy of another node that it follows.
    #[serde(default)]
    of: Option<Incarnation>,
}

/// The second server, shared by the task that makes it and the operations that use it.
#[derive(Clone)]
pub struct Second(Arc<Inner>);

struct Inner {
    server: Mutex<Option<SecondServer>>,
    /// System identifier of its data: `None` until the task has looked, zero if there is none.
    found: watch::Sender<Option<u64>>,
    status: watch::Sender<Option<SecondStatus>>,
    orders: OnceLock<Orders>,
    /// Until when the task leaves it alone.
    rests_until: watch::Sender<Moment>,
    /// In place: what the standbys fetch from this node.
    offer: watch::Sender<Option<in_place::Offer>>,
}

impl Default for Second {
    fn default() -> Self {
        Self(Arc::new(Inner {
            server: Mutex::default(),
            found: watch::channel(None).0,
            status: watch::channel(None).0,
            orders: OnceLock::new(),
            rests_until: watch::Sender::default(),
            offer: watch::channel(None).0,
        }))
    }
}

impl Second {
    /// Enables the orders that the steps of an upgrade need.
    pub fn open(&self, orders: Orders) {
        let _ = self.0.orders.set(orders);
    }

    /// The system identifier of its data; `None` until it is known, zero if there is none.
    pub fn system_id(&self) -> Option<u64> {
        self.0.found.subscribe().latest()
    }

    /// What it does, for people; `None` without an upgrade.
    pub fn status(&self) -> Option<SecondStatus> {
        self.0.status.subscribe().latest()
    }

    /// The server, once nobody else works on it.
    pub(super) async fn take(&self) -> Result<MutexGuard<'_, Option<SecondServer>>, String> {
        let free = async {
            // A daemon that has just started has not looked for it yet.
            let _ = self.0.found.subscribe().when(Option::is_some).await;
            self.0.server.lock().await
        };
        let free = tokio::time::timeout(FREE_WITHIN, free).await;
        free.map_err(|_| "the second server is being worked on".to_owned())
    }

    /// Forgets whose data it has: the servers have changed places.
    pub(super) fn forget(&self) {
        self.0.found.send_replace(None);
        self.0.rests_until.send_replace(clock::now().plus(REST_MS));
    }

    /// Has the cluster agree on a step.
    pub(super) async fn agree(&self, step: UpgradeOrder) -> Result<(), String> {
        let done = self.orders()?.ask(Order::Upgrade(step)).await;
        if done.status == OrderStatus::Done {
            Ok(())
        } else {
            Err(done.text)
        }
    }

    fn orders(&self) -> Result<&Orders, String> {
        self.0
            .orders
            .get()
            .ok_or_else(|| "this node is still starting".to_owned())
    }

    /// Shows the present step; what stands in parentheses is its progress, which is not logged.
    fn say(&self, activity: impl Into<String>) {
        let activity = activity.into();
        self.0.status.send_modify(|status| {
            let status = status.get_or_insert_default();
            if status.activity.split(" (").next() != activity.split(" (").next() {
                tracing::info!("second server: {activity}");
            }
            status.activity = activity;
        });
    }

    /// Shows the progress of a copy until the sender is dropped.
    fn show(&self, what: &'static str) -> watch::Sender<Option<String>> {
        let (progress, mut shown) = watch::channel(None::<String>);
        self.say(what);
        let (second, begun) = (self.clone(), clock::now());
        tokio::spawn(async move {
            while shown.changed().await.is_ok() {
                let part = shown.latest_and_update().unwrap_or_default();
                if let Ok(percent @ 1..100) = part.trim_end_matches('%').parse::<u64>() {
                    let left_s = (clock::now().since(begun) * (100 - percent) / percent).div_ceil(1_000);
                    second.say(format!("{what} ({percent}%, about {left_s} s left)"));
                }
            }
        });
        progress
    }

    fn complain(&self, trouble: Option<String>) {
        self.0
            .status
            .send_modify(|status| status.get_or_insert_default().trouble = trouble);
    }

    fn report(&self, lag: Option<u64>) {
        self.0
            .status
            .send_modify(|status| status.get_or_insert_default().lag = lag);
    }
}

/// The folder of the second server's guard and of its note.
pub(super) fn folder(raft_dir: &Path) -> PathBuf {
    raft_dir.join("second")
}

/// The note cannot be read. It determines whether the second server's data is kept, so nothing is removed meanwhile.
#[derive(Debug, thiserror::Error)]
#[error(
    "could not read {path}: {source}. The data of the second server is left as it is. Hint: repair the file. If you remove it, \
     that data is deleted"
)]
struct UnreadableNote {
    path: PathBuf,
    source: std::io::Error,
}

/// Reads the note; `None` if there is none.
fn read_note(folder: &Path) -> Result<Option<Note>, UnreadableNote> {
    let path = folder.join(NOTE);
    match std::fs::read(&path).and_then(|bytes| Ok(serde_json::from_slice(&bytes)?)) {
        Ok(note) => Ok(Some(note)),
        Err(why) if why.kind() == ErrorKind::NotFound => Ok(None),
        Err(source) => Err(UnreadableNote { path, source }),
    }
}

fn write_note(folder: &Path, note: &Note) -> Result<(), String> {
    server::make_folder(folder)?;
    write_durably(folder, &folder.join(NOTE), note).map_err(|why| format!("{}: {why}", folder.display()))
}

fn forget_note(folder: &Path) -> std::io::Result<()> {
    match std::fs::remove_file(folder.join(NOTE)) {
        Err(why) if why.kind() == ErrorKind::NotFound => Ok(()),
        removed => removed,
    }
}

/// A copy's identity: random, so that no two have the same.
fn new_copy() -> Incarnation {
    Incarnation(super::random_run())
}

/// Notes that the servers have changed places in the upgrade of this revision.
pub(super) fn note_exchange(raft_dir: &Path, since: Revision) -> Result<(), String> {
    let before = read_note(&folder(raft_dir)).map_err(text)?;
    let note = Note {
        since,
        stage: match before.map(|note| note.stage) {
            None | Some(Stage::Linked) => Stage::Linked,
            Some(_) => Stage::Exchanged,
        },
        copy: new_copy(),
        leads: before.is_some_and(|note| note.leads),
        of: None,
    };
    write_note(&folder(raft_dir), &note)
}

/// Whether this node's second server is the one that the cluster has agreed on: it may have been made anew since.
pub(super) fn is_agreed(raft_dir: &Path, leader: Option<&SecondLeader>) -> bool {
    matches!((read_note(&folder(raft_dir)), leader), (Ok(Some(note)), Some(leader)) if note.copy == leader.copy)
}

/// Whether this node's second data directory is known to share its tables with the first one.
pub(super) fn is_linked(raft_dir: &Path) -> bool {
    matches!(read_note(&folder(raft_dir)), Ok(Some(note)) if note.stage == Stage::Linked)
}

/// Fails if the primary's second server would not start with the operator's pg_hba.conf.
pub(super) async fn try_rules(ops: &PostgresOps, change: &VersionChange) -> Result<(), String> {
    vet::try_rules(&pass::Pass::of(ops, change)).await
}

/// Carries out a request that concerns a major upgrade.
pub(super) async fn answer(ops: Option<PostgresOps>, order: NodeOrder) -> OrderResponse {
    let done = match (order, ops) {
        (NodeOrder::VetUpgrade { to }, Some(ops)) => vet::vet(&ops, to, false).await,
        (NodeOrder::VetInPlace { to }, Some(ops)) => vet::vet(&ops, to, true).await,
        (NodeOrder::VetUpgrade { .. } | NodeOrder::VetInPlace { .. }, None) => {
            Ok(OrderResponse::json(OrderStatus::Done, "{}"))
        }
        (NodeOrder::CompareVersions, Some(ops)) => vet::compare(&ops).await,
        (NodeOrder::ReadDifference { copy, offset }, Some(ops)) => {
            in_place::send(&ops.second, copy, offset).await
        }
        _ => Err("a witness holds no data".to_owned()),
    };
    done.unwrap_or_else(|why| OrderResponse::text(OrderStatus::NotPossible, why))
}

async fn control(postgres: &Postgres) -> Result<Control, String> {
    let data = postgres.data();
    blocking(move || data.control()).await
}

/// The system identifier of a data directory; `None` unless it is a database cluster.
async fn system_id(postgres: &Postgres) -> Result<Option<u64>, String> {
    match postgres.data().has_control_file() {
        true => Ok(Some(control(postgres).await?.system_id)),
        false => Ok(None),
    }
}

/// The same for a second server. Data that cannot be read counts as none only beside a first server that has the agreed data.
async fn second_id(second: &Postgres, main: &Postgres, state: &State) -> Result<Option<u64>, String> {
    match system_id(second).await {
        Err(_) if system_id(main).await? == state.system_id => Ok(None),
        found => found,
    }
}

async fn remove(postgres: &Postgres) -> Result<(), String> {
    let data = SecondData::of(postgres);
    blocking(move || data.remove_data()).await
}
