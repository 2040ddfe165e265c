//! Samples the state that each node reports, several times a second, for the report.

use crate::cluster::TestCluster;
use crate::rest::RestApi;
use matriarch_base::clock::boot_ns;
use serde_json::Value;
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::task::JoinHandle;

/// The sampling interval.
const PERIOD: Duration = Duration::from_millis(250);

/// What a node looks like from the clients.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ClientView {
    /// Writers are sent here.
    Serving,
    /// It reports the primary role, but does not accept writers.
    Closed,
    /// A standby that streams.
    Streaming,
    /// Any other state.
    Other,
    /// No answer.
    Unreachable,
}

/// One observation of one node.
#[derive(Clone, Copy, Debug)]
pub struct Sample {
    /// When.
    pub at: u64,
    /// Which node.
    pub node: usize,
    /// What was seen.
    pub view: ClientView,
    /// Whether its `GET /status` was `ok`.
    pub claims_health: bool,
    /// When that response arrived. A frozen node responds long after `at`.
    pub answered_at: u64,
}

/// The running sampler.
pub struct Watch {
    samples: Arc<Mutex<Vec<Sample>>>,
    tasks: Vec<JoinHandle<()>>,
}

impl Watch {
    /// Starts sampling.
    pub fn start(cluster: &TestCluster) -> Self {
        let samples = Arc::new(Mutex::new(Vec::new()));
        let tasks = cluster.data_nodes().iter().enumerate().map(|(node, watched)| {
            let api = watched.rest.clone();
            let samples = Arc::clone(&samples);
            tokio::spawn(async move {
                loop {
                    let at = boot_ns();
                    let view = view(&api).await;
                    let claims_health = api
                        .conditions()
                        .await
                        .is_some_and(|conditions| conditions.is_empty());
                    samples.lock().unwrap().push(Sample {
                        at,
                        node,
                        view,
                        claims_health,
                        answered_at: boot_ns(),
                    });
                    tokio::time::sleep(PERIOD).await;
                }
            })
        });
        Self {
            tasks: tasks.collect(),
            samples,
        }
    }

    /// Stops, and returns the samples.
    pub fn stop(self) -> Vec<Sample> {
        self.tasks.iter().for_each(JoinHandle::abort);
        std::mem::take(&mut self.samples.lock().unwrap())
    }
}

async fn view(api: &RestApi) -> ClientView {
    let Some((_, body)) = api.get("/patroni").await else {
        return ClientView::Unreachable;
    };
    let Ok(value) = serde_json::from_str::<Value>(&body) else {
        return ClientView::Other;
    };
    let field = |key: &str| {
        value
            .get(key)
            .and_then(Value::as_str)
            .unwrap_or_default()
            .to_owned()
    };
    if matches!(field("role").as_str(), "primary" | "master") {
        return match api.get("/primary").await {
            Some((200, _)) => ClientView::Serving,
            _ => ClientView::Closed,
        };
    }
    if field("replication_state") == "streaming" {
        ClientView::Streaming
    } else {
        ClientView::Other
    }
}

/// A fault that has lasted this long must be reported, ns.
const REPORTED_AFTER: u64 = 10_000_000_000;
/// A claim of health counts only if the fault went on for this long after the response, ns.
const ANSWER_TIME: u64 = 1_000_000_000;

/// Checks that no node claimed health after ten seconds in which no commit was acknowledged, or in which one member neither served nor
/// streamed. `gaps` are the intervals between acknowledgements. Returns the number of such periods, and the violations.
pub fn false_health(samples: &[Sample], gaps: &[(u64, u64)]) -> (usize, Vec<String>) {
    let mut periods: Vec<_> = gaps
        .iter()
        .map(|gap| (*gap, "no commit was acknowledged".to_owned()))
        .collect();
    for node in 0..=samples.iter().map(|sample| sample.node).max().unwrap_or(0) {
        let own: Vec<_> = samples.iter().filter(|sample| sample.node == node).collect();
        let works = |sample: &&Sample| matches!(sample.view, ClientView::Serving | ClientView::Streaming);
        periods.extend(own.split(works).filter_map(|run| {
            let mut views: Vec<_> = run.iter().map(|sample| sample.view).collect();
            views.dedup();
            let what = format!("node{} neither served nor streamed: {views:?}", node + 1);
            Some(((run.first()?.at, run.last()?.at), what))
        }));
    }
    periods.retain(|((from, to), _)| to - from > REPORTED_AFTER + ANSWER_TIME);
    let violations = periods.iter().filter_map(|((from, to), what)| {
        let is_false = |sample: &&Sample| {
            sample.claims_health
                && sample.at >= from + REPORTED_AFTER
                && sample.answered_at < to - ANSWER_TIME
        };
        let claim = samples.iter().find(is_false)?;
        Some(format!(
            "node{} reported a healthy cluster at {} s, after {} s in which {what}",
            claim.node + 1,
            (claim.at - samples.first()?.at.min(claim.at)) / 1_000_000_000,
            (claim.at - from) / 1_000_000_000
        ))
    });
    (periods.len(), violations.collect())
}

/// Waits until every node reports a healthy cluster; returns the conditions that remain after `timeout`.
pub async fn lasting_conditions(cluster: &TestCluster, timeout: Duration) -> Vec<String> {
    let end = tokio::time::Instant::now() + timeout;
    loop {
        let mut found = std::collections::BTreeSet::new();
        for node in &cluster.nodes {
            match node.rest.conditions().await {
                Some(conditions) => {
                    found.extend(conditions.iter().map(|it| format!("[{}] {it}", it.code.as_str())))
                }
                None => drop(found.insert(format!("{} does not answer", node.name))),
            }
        }
        if found.is_empty() || tokio::time::Instant::now() > end {
            return found.into_iter().collect();
        }
        tokio::time::sleep(PERIOD).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn health_must_not_be_claimed_after_ten_seconds_of_a_fault() {
        let violations = |healthy_until: u64, view, gaps: &[(u64, u64)]| {
            let sample = |second: u64| Sample {
                answered_at: second * 1_000_000_000,
                at: second * 1_000_000_000,
                node: 0,
                view,
                claims_health: second <= healthy_until,
            };
            false_health(&(0..20).map(sample).collect::<Vec<_>>(), gaps)
                .1
                .len()
        };
        assert_eq!(violations(20, ClientView::Serving, &[]), 0);
        assert_eq!(violations(9, ClientView::Other, &[]), 0);
        assert_eq!(violations(10, ClientView::Other, &[]), 1);
        assert_eq!(violations(20, ClientView::Serving, &[(0, 15_000_000_000)]), 1);
    }

    #[test]
    fn a_response_that_arrives_after_the_fault_is_not_a_false_claim() {
        let violations = |answered_s: u64| {
            let sample = Sample {
                at: 11_000_000_000,
                answered_at: answered_s * 1_000_000_000,
                node: 0,
                view: ClientView::Serving,
                claims_health: true,
            };
            false_health(&[sample], &[(0, 15_000_000_000)]).1.len()
        };
        assert_eq!((violations(12), violations(15)), (1, 0));
    }
}
