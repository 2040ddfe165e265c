//! Failsafe mode, on the side of the primary: while no voter answers, every member that holds data is asked to promise that it
//! will not take over. With all promises the lease is extended, because no other node could become primary.
//!
//! It matters if the voters are witnesses: they can all be unreachable while the data members are up. Why it is safe is in
//! `docs/design.md`, section 3.

use super::held_lease::HeldLease;
use crate::renewal::Renewal;
use crate::rest_client::{ApiRequest, Trust, exchange};
use axum::http::Method;
use matriarch_base::clock;
use matriarch_core::cluster::{Epoch, Facts, Failure, LeaseGrant, Moment, transient};
use matriarch_watch::Latest;
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;
use tokio::task::JoinSet;

/// Shortest silence of all voters after which the members are asked, ms.
const SILENT_MS: u64 = 600;
/// Bounds of the pause between two questions, ms; within them it is a tenth of the lease.
const INTERVAL_MS: (u64, u64) = (100, 2_000);

/// A question to all other members that hold data.
#[derive(Debug, PartialEq)]
struct Question {
    me: String,
    epoch: Epoch,
    ttl_ms: u64,
    /// The end of this primary's WAL.
    position: u64,
    /// The members' REST addresses, by name.
    members: BTreeMap<String, String>,
}

/// Runs until aborted.
pub async fn run(
    facts: watch::Receiver<Option<Arc<Facts>>>,
    held_lease: Arc<HeldLease>,
    renewal: Arc<Renewal>,
) {
    let mut last_logged = String::new();
    loop {
        let asked = facts.latest().and_then(|facts| question(&facts, clock::now()));
        let Some(question) = asked else {
            last_logged.clear();
            tokio::time::sleep(Duration::from_millis(INTERVAL_MS.0)).await;
            continue;
        };
        let (min_ms, max_ms) = INTERVAL_MS;
        let interval = Duration::from_millis((question.ttl_ms / 10).clamp(min_ms, max_ms));
        let sent_at = clock::now();
        let message = match ask(&question, &renewal).await {
            Ok(()) if held_lease.may_report(clock::now()) => {
                let epoch = question.epoch;
                let ttl_ms = question.ttl_ms;
                held_lease.vouch(LeaseGrant { epoch, ttl_ms }, sent_at);
                "continue to run as a leader because failsafe mode is enabled and all members are accessible"
                    .to_owned()
            }
            Ok(()) => String::new(),
            Err(why) => {
                format!("no Raft voter is reachable, and failsafe mode cannot extend the lease: {why}")
            }
        };
        if last_logged != message {
            tracing::warn!("{message}");
            last_logged = message;
        }
        tokio::time::sleep(interval).await;
    }
}

/// What the members are to be asked now, if anything: this node is primary and its lease runs, but no voter renews it.
fn question(facts: &Facts, now: Moment) -> Option<Question> {
    let settings = &facts.settings;
    let state = &facts.state;
    let silent_ms = now.since(facts.last_seen);
    let is_due = silent_ms >= SILENT_MS.max(state.ttl_ms / 3);
    if !settings.failsafe_mode || state.pause.is_on() || !is_due || !facts.has_lease(now) {
        return None;
    }
    // As long as Patroni needs to notice that a member is gone.
    let max_ttl_ms = 1_000 * (settings.loop_wait_s + 2 * settings.retry_timeout_s);
    let others = state.members.iter();
    let others = others.filter(|(name, member)| **name != facts.me && !member.is_witness());
    Some(Question {
        me: facts.me.as_str().to_owned(),
        epoch: facts.lease.epoch,
        ttl_ms: state.ttl_ms.min(max_ttl_ms),
        position: facts.report.postgres.as_ref()?.location?.0,
        members: others
            .map(|(name, member)| (name.as_str().to_owned(), member.info.api_url.clone()))
            .collect(),
    })
}

/// Asks all members at once; succeeds only if every one promises.
async fn ask(question: &Question, renewal: &Renewal) -> Result<(), Failure> {
    let trust = Arc::new(renewal.ctl().map(Trust::from).unwrap_or_default());
    let body = json!({"name": question.me, "epoch": question.epoch.0, "ttl_ms": question.ttl_ms, "position": question.position});
    let timeout = Duration::from_millis(question.ttl_ms / 4);
    let mut asked = JoinSet::new();
    for (name, url) in question.members.clone() {
        asked.spawn(ask_one(name, url, body.clone(), trust.clone(), timeout));
    }
    while let Some(result) = asked.join_next().await {
        result.map_err(Failure::transient)??;
    }
    Ok(())
}

async fn ask_one(
    name: String,
    url: String,
    body: Value,
    trust: Arc<Trust>,
    timeout: Duration,
) -> Result<(), Failure> {
    let request = ApiRequest::change(Method::POST, "/failsafe", Some(&body)).within(timeout);
    let base = url.trim_end_matches("/patroni");
    match tokio::time::timeout(timeout, exchange(base, &request, &trust)).await {
        Ok(Ok(answer)) if answer.status == 200 => Ok(()),
        Ok(Ok(answer)) => Err(transient!("{name}: {} {}", answer.status, answer.text)),
        Ok(Err(why)) => Err(transient!("{name}: {why}")),
        Err(_) => Err(transient!("{name} did not respond in time")),
    }
}
