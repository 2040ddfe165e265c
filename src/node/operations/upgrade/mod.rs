//! Carries out a node's part in a major upgrade. `procedure::upgrade::duty` decides what is done, and `core::node` when.
//!
//! | file | what |
//! |---|---|
//! | [`build`] | on the primary: copy, pg_upgrade, logical replication |
//! | [`rollback`] | the same after a cutover, for the old version |
//! | [`follow`] | on a standby: a physical standby of the primary's target instance |
//! | [`in_place`] | no running target instance: the same tables under new catalogs |
//! | [`cutover`] | the primary stops, and the data directories are exchanged |
//! | [`compare`] | what is not a row is carried over, and both versions are compared |
//! | [`differences`] | the rows are compared, and skipped changes recorded |
//! | [`check`] | what prevents an upgrade, and its rehearsal |
//! | [`cleanup`] | inspects the target instance, and removes it at the end |
//! | [`record`] | the file that records how complete it is |

mod build;
mod check;
pub(super) mod cleanup;
mod compare;
pub(super) mod cutover;
mod differences;
mod follow;
mod in_place;
mod record;
mod rollback;
mod target;

use crate::leader::ClusterRequests;
use crate::node::auxiliary::Auxiliary;
use crate::node::postgres_ops::PostgresOps;
use matriarch_base::clock;
use matriarch_core::cluster::{
    ClusterRequest, Failure, NodeRequest, RequestResult, ResultCode, Settings, UpgradeRequest, transient,
};
use matriarch_core::config::Config;
use matriarch_core::node::TargetWork;
use matriarch_core::procedure::upgrade::duty::{Disposal, TargetDuty, TargetOutcome};
use matriarch_postgres::{Exchange, PostgresError};
use matriarch_watch::Latest;
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use target::Target;
use tokio::sync::{Mutex, MutexGuard, watch};

/// How long an operation waits for another one to release the target instance.
const FREE_WITHIN: Duration = Duration::from_secs(10);

/// Carries out an operation on the target instance.
pub(super) async fn run(ops: &PostgresOps, work: TargetWork) -> Result<TargetOutcome, Failure> {
    let slot = &mut *ops.target.lock().await?;
    let target = match (&work.duty, work.upgrade) {
        (TargetDuty::CleanUp { disposal, unfreeze }, _) => {
            return cleanup::clean_up(ops, slot, disposal.clone(), unfreeze.as_deref()).await;
        }
        (TargetDuty::Inspect, _) | (_, None) => return Ok(TargetOutcome::Found(cleanup::inspect(ops).await)),
        (_, Some(upgrade)) => Target::new(ops, upgrade, work.settings),
    };
    if work.duty != TargetDuty::Checkpoint
        && let Some(instance) = slot.as_mut()
    {
        instance.close_sessions();
    }
    match work.duty {
        TargetDuty::Replicate(stage) => return target.replicate(target.attach(slot).await?, stage).await,
        TargetDuty::Follow(source, at) => {
            return target.follow(target.attach(slot).await?, &source, at).await;
        }
        TargetDuty::RecordExchange => record::exchanged(&target.config, target.upgrade.generation)?,
        TargetDuty::Retire => cleanup::dispose(ops, slot, Disposal::Retire).await?,
        TargetDuty::Build => target.build(slot).await?,
        TargetDuty::Refill => target.refill(target.attach(slot).await?).await?,
        TargetDuty::Clone(source, at) => target.clone_from(slot, &source, &at, &work.spaces).await?,
        TargetDuty::Stop => target.stop(slot).await?,
        TargetDuty::Checkpoint => target.checkpoint(slot.as_mut()).await,
        TargetDuty::Link(source) => target.link(slot, &source).await?,
        TargetDuty::Announce => target.announce().await?,
        TargetDuty::Discard => target.discard(slot).await?,
        TargetDuty::Analyze => target.analyze().await?,
        TargetDuty::Inspect | TargetDuty::CleanUp { .. } => {}
    }
    Ok(TargetOutcome::Done)
}

/// Completes an exchange of data directories that was interrupted. Nothing may read the data before. Blocking.
pub(crate) fn resume_exchange(config: &Config) -> Result<(), PostgresError> {
    Exchange::resume(&record::journal(config))
}

/// Stops the target instance, if this node has one, before the daemon exits.
pub(in crate::node) async fn stop(ops: Option<&PostgresOps>) {
    let Some(ops) = ops.filter(|ops| record::folder(&ops.settings.config).exists()) else {
        return;
    };
    let stopped = async { cleanup::detach(ops, &mut *ops.target.lock().await?).await };
    if let Err(why) = stopped.await {
        tracing::warn!("could not stop the target instance: {why}");
    }
}

/// Answers a request that concerns a major upgrade and changes nothing.
pub(in crate::node) async fn answer(
    settings: &Arc<Settings>,
    ops: Option<PostgresOps>,
    request: NodeRequest,
) -> RequestResult {
    if let Err(refusal) = matriarch_core::procedure::upgrade::check_cluster(settings) {
        return refusal.into();
    }
    let result = match (request, ops) {
        (NodeRequest::CheckUpgrade { to, in_place }, Some(ops)) => {
            check::check(&ops, settings, to, in_place).await
        }
        (NodeRequest::CheckUpgrade { .. }, None) => Ok(RequestResult::json(ResultCode::Done, "{}")),
        (NodeRequest::CompareVersions, Some(ops)) => differences::compare(&ops).await,
        (NodeRequest::ReadDifference { copy, offset }, Some(ops)) => {
            in_place::send(&ops.target, copy, offset).await
        }
        _ => Err(Failure::permanent("a witness holds no data")),
    };
    result.unwrap_or_else(|why| RequestResult::text(ResultCode::NotPossible, why.to_string()))
}

/// What the operations on the target instance share.
#[derive(Clone, Default)]
pub struct TargetHandle(Arc<Shared>);

#[derive(Default)]
struct Shared {
    /// `None` until an operation needs its guard.
    instance: Mutex<Option<Auxiliary>>,
    /// The current step, and how far it is.
    activity: watch::Sender<(String, Option<String>)>,
    requests: OnceLock<ClusterRequests>,
    /// What both versions held when a cutover compared them.
    compared: watch::Sender<Option<Arc<compare::Compared>>>,
    /// The first tables whose rows may differ between the versions.
    differences: watch::Sender<Vec<String>>,
    /// Held during a rehearsal.
    rehearsal: Mutex<()>,
    /// In place: what the standbys fetch from this node.
    offer: watch::Sender<Option<in_place::Offer>>,
}

impl TargetHandle {
    /// Enables requests to the Raft leader and to other members.
    pub fn open(&self, requests: ClusterRequests) {
        let _ = self.0.requests.set(requests);
    }

    /// The current step, and how far it is.
    pub fn activity(&self) -> (String, Option<String>) {
        self.0.activity.latest()
    }

    /// The first tables whose rows may differ between the versions.
    pub fn differences(&self) -> Vec<String> {
        self.0.differences.latest()
    }

    async fn lock(&self) -> Result<MutexGuard<'_, Option<Auxiliary>>, Failure> {
        let free = tokio::time::timeout(FREE_WITHIN, self.0.instance.lock()).await;
        free.map_err(|_| transient!("another operation is using the target instance"))
    }

    /// Has the Raft leader record a step.
    async fn record_step(&self, step: UpgradeRequest) -> Result<(), Failure> {
        self.ask_leader(ClusterRequest::Upgrade(step)).await
    }

    /// Has the Raft leader record a step of any procedure.
    pub(super) async fn ask_leader(&self, step: ClusterRequest) -> Result<(), Failure> {
        let result = self.requests()?.ask(step).await;
        match result.status {
            ResultCode::Accepted => Ok(()),
            _ => Err(Failure::Transient(result.text)),
        }
    }

    /// Where this node sends its requests.
    pub(in crate::node) fn requests(&self) -> Result<&ClusterRequests, Failure> {
        self.0
            .requests
            .get()
            .ok_or_else(|| transient!("this node is still starting"))
    }

    /// Reports and logs the current step.
    fn set_step(&self, step: impl Into<String>) {
        let step = step.into();
        if self.0.activity.send_replace((step.clone(), None)).0 != step && !step.is_empty() {
            tracing::info!("target instance: {step}");
        }
    }

    /// Reports how far the current step is.
    fn detail(&self, detail: String) {
        self.0.activity.send_modify(|(_, old)| *old = Some(detail));
    }

    /// Reports a step, and its progress until the sender is dropped.
    fn show(&self, step: &'static str) -> watch::Sender<Option<String>> {
        let (progress, mut shown) = watch::channel(None::<String>);
        self.set_step(step);
        let handle = self.clone();
        let begun = clock::now();
        tokio::spawn(async move {
            while shown.changed().await.is_ok() {
                let part = shown.latest().unwrap_or_default();
                if let Ok(percent @ 1..100) = part.trim_end_matches('%').parse::<u64>() {
                    let left_s = (clock::now().since(begun) * (100 - percent) / percent).div_ceil(1_000);
                    handle.detail(format!("{percent}%, about {left_s} s left"));
                }
            }
        });
        progress
    }
}
