//! Asks the primary whether its standbys have received a commit, and whether a backend is waiting for them.
//!
//! The proof compares WAL positions. It does not use a commit of its own, because a commit whose client gives up would leave a
//! backend behind that waits forever. Everything the primary has answered is already in its WAL, so the proxy reads the flush
//! position after the answer arrived. The answer is forwarded once as many synchronous standbys as a commit needs have flushed
//! that position.
//!
//! Every question goes to the server of the session that asks. The routes name no primary while its gate is shut, although its
//! sessions still finish their requests.

use super::session::{Answer, Batch, Proofs, Ticket};
use super::state::ProxyState;
use matriarch_core::cluster::{Endpoint, Epoch};
use matriarch_watch::{Awaited, Latest};
use std::pin::Pin;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;
use tokio::sync::{mpsc, oneshot};
use tokio_postgres::Client;
use tokio_postgres::types::Type;

/// A completion that is not proven within this time is not reported to the client.
const PROOF_TIMEOUT: Duration = Duration::from_secs(10);
/// Limits the delay of a cancel request.
const CANCEL_CHECK_TIMEOUT: Duration = Duration::from_secs(2);
/// The first interval between two checks of the standbys' positions. It doubles up to [`RETRY_INTERVAL`].
const POLL_INTERVAL: Duration = Duration::from_millis(1);
/// The interval between two attempts at a primary that does not answer.
const RETRY_INTERVAL: Duration = Duration::from_millis(50);
/// The capacity of the request queue.
const QUEUE: usize = 1_024;

const FLUSH_LSN: &str = "SELECT pg_catalog.pg_current_wal_flush_lsn()::text";
/// In `synchronous_standby_names`, the number of standbys needed stands before the parenthesis; a list without a number needs
/// one.
const IS_REPLICATED: &str = "SELECT count(standby.pid) >= CASE WHEN names = '' THEN 0 \
     ELSE coalesce(substring(names FROM '([0-9]+)[[:space:]]*\\(')::int, 1) END \
     FROM pg_catalog.current_setting('synchronous_standby_names') AS setting(names) \
     LEFT JOIN pg_catalog.pg_stat_replication AS standby ON standby.sync_state IN ('sync', 'quorum') \
     AND standby.state = 'streaming' AND standby.flush_lsn >= $1::text::pg_lsn GROUP BY names";
const IS_WAITING: &str =
    "SELECT EXISTS (SELECT FROM pg_catalog.pg_stat_activity WHERE pid = $1 AND wait_event = 'SyncRep')";

/// A question of a session about the primary.
pub(crate) enum Request {
    /// Have the standbys received everything that this server, the primary of this epoch, has answered so far?
    Proof(Endpoint, Epoch, oneshot::Sender<bool>),
    /// Is this backend of this server waiting for a standby?
    Waits(Endpoint, i32, oneshot::Sender<bool>),
}

/// Passes requests of sessions to the task that queries the primary.
pub(crate) struct ProofService {
    requests: mpsc::Sender<Request>,
    receiver: Mutex<Option<mpsc::Receiver<Request>>>,
}

impl Default for ProofService {
    fn default() -> Self {
        let (requests, receiver) = mpsc::channel(QUEUE);
        Self {
            requests,
            receiver: Mutex::new(Some(receiver)),
        }
    }
}

impl ProofService {
    /// Whether the standbys have received everything that the primary of this epoch has answered so far; `false` if unknown.
    pub(crate) fn proof(
        &self,
        primary: &Endpoint,
        epoch: Epoch,
    ) -> Pin<Box<dyn Future<Output = bool> + Send>> {
        let (answer, answered) = oneshot::channel();
        let request = Request::Proof(primary.clone(), epoch, answer);
        let asked = self.requests.try_send(request).is_ok();
        Box::pin(async move {
            asked && matches!(tokio::time::timeout(PROOF_TIMEOUT, answered).await, Ok(Ok(true)))
        })
    }

    /// Whether this backend of the primary is waiting for a standby; `false` if unknown.
    pub(crate) async fn waits(&self, primary: &Endpoint, pid: u32) -> bool {
        let (answer, answered) = oneshot::channel();
        let asked = i32::try_from(pid).is_ok_and(|pid| {
            let request = Request::Waits(primary.clone(), pid, answer);
            self.requests.try_send(request).is_ok()
        });
        asked
            && matches!(
                tokio::time::timeout(CANCEL_CHECK_TIMEOUT, answered).await,
                Ok(Ok(true))
            )
    }

    fn take(&self) -> Option<mpsc::Receiver<Request>> {
        self.receiver
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .take()
    }
}

/// A proof in progress.
struct Attempt {
    batch: Batch,
    work: Pin<Box<dyn Future<Output = bool> + Send>>,
}

/// The sessions that wait for a proof in one epoch.
#[derive(Default)]
struct ProofWaiters {
    epoch: Epoch,
    /// The primary of that epoch, once a session has asked.
    primary: Option<Endpoint>,
    proofs: Proofs,
    waiting: Vec<(Ticket, oneshot::Sender<bool>)>,
}

impl ProofWaiters {
    fn add(&mut self, primary: Endpoint, epoch: Epoch, answer: oneshot::Sender<bool>) {
        if epoch == self.epoch {
            self.primary = Some(primary);
            let ticket = self.proofs.want();
            self.waiting.push((ticket, answer));
        } else {
            let _ = answer.send(false);
        }
    }

    /// Switches to another epoch. Commits of the old primary that are not proven by now never will be.
    fn set_epoch(&mut self, epoch: Epoch) {
        if epoch != self.epoch {
            self.proofs.abandon();
            self.notify();
            *self = Self {
                epoch,
                ..Self::default()
            };
        }
    }

    fn notify(&mut self) {
        let all = std::mem::take(&mut self.waiting);
        for (ticket, answer) in all {
            match self.proofs.state(ticket) {
                Answer::Pending if answer.is_closed() => {}
                Answer::Pending => self.waiting.push((ticket, answer)),
                known => drop(answer.send(known == Answer::Proved)),
            }
        }
    }
}

/// Answers requests for as long as the proxy runs.
pub(crate) async fn run(proxy: Arc<ProxyState>) {
    let Some(mut requests) = proxy.commit_proofs.take() else {
        return;
    };
    let mut routes = proxy.routes.subscribe();
    let mut waiters = ProofWaiters::default();
    let mut attempt: Option<Attempt> = None;
    loop {
        let epoch = routes.latest_and_update().epoch;
        if epoch != waiters.epoch {
            attempt = None;
            waiters.set_epoch(epoch);
        }
        if attempt.is_none()
            && let Some(primary) = &waiters.primary
            && let Some(batch) = waiters.proofs.begin()
        {
            let client = proxy.superuser.to(&proxy, primary).await;
            attempt = Some(Attempt {
                batch,
                work: Box::pin(prove(client)),
            });
        }
        tokio::select! {
            _ = routes.changed() => {}
            request = requests.recv() => match request {
                Some(Request::Proof(primary, epoch, answer)) => {
                    let now = routes.latest().epoch;
                    if now != waiters.epoch {
                        attempt = None;
                        waiters.set_epoch(now);
                    }
                    waiters.add(primary, epoch, answer);
                }
                Some(Request::Waits(server, pid, answer)) => {
                    let proxy = proxy.clone();
                    tokio::spawn(async move {
                        let row = match proxy.superuser.to(&proxy, &server).await {
                            Some(client) => client.query_one(IS_WAITING, &[&pid]).await.ok(),
                            None => None,
                        };
                        let waits = row.and_then(|row| row.try_get(0).ok());
                        let _ = answer.send(waits.unwrap_or_default());
                    });
                }
                None => return,
            },
            proved = outcome(&mut attempt) => {
                match attempt.take() {
                    Some(Attempt { batch, .. }) if proved => waiters.proofs.proved(batch),
                    Some(Attempt { batch, .. }) => waiters.proofs.failed(batch),
                    None => {}
                }
                waiters.notify();
            }
        }
    }
}

async fn outcome(attempt: &mut Option<Attempt>) -> bool {
    match attempt {
        Some(attempt) => attempt.work.as_mut().await,
        None => std::future::pending().await,
    }
}

/// Runs one proof; `false` if the primary stopped answering.
async fn prove(client: Option<Arc<Client>>) -> bool {
    let Some(client) = client else {
        tokio::time::sleep(RETRY_INTERVAL).await;
        return false;
    };
    let position: String = match client
        .query_typed_one(FLUSH_LSN, &[])
        .await
        .and_then(|row| row.try_get(0))
    {
        Ok(position) => position,
        Err(_) => return false,
    };
    let mut pause = POLL_INTERVAL;
    loop {
        match client
            .query_typed_one(IS_REPLICATED, &[(&position, Type::TEXT)])
            .await
            .and_then(|row| row.try_get(0))
        {
            Ok(true) => return true,
            Ok(false) => tokio::time::sleep(pause).await,
            Err(_) => return false,
        }
        pause = RETRY_INTERVAL.min(2 * pause);
    }
}
