//! `pause` and `resume`: maintenance mode, in which PostgreSQL is left alone.

use super::reload::loop_wait_s;
use crate::api::responses::NodeStatus;
use crate::cli::{CliError, Cluster, CommandStatus, Console, Target, refused};
use crate::rest_client::ApiRequest;
use axum::http::Method;
use clap::Args;
use matriarch_base::clock;
use matriarch_core::cluster::Code;
use matriarch_core::health::Health;
use serde_json::json;
use std::time::Duration;
use tokio::time::sleep;

/// Interval between two checks.
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// How long `resume` waits for the primary, ms.
const CONFIRMATION_MS: u64 = 10_000;

/// Pause or resume automatic failover.
#[derive(Args, Debug)]
pub struct Pause {
    /// Name of the cluster
    cluster: Option<String>,
    /// Wait until every member has applied the change
    #[arg(long)]
    wait: bool,
}

impl Pause {
    pub(crate) async fn execute(
        self,
        paused: bool,
        target: &Target,
        console: &mut Console<'_>,
    ) -> Result<CommandStatus, CliError> {
        let mut cluster = Cluster::find(target, self.cluster.as_deref(), console).await?;
        if cluster.is_paused() == paused {
            cluster.require_current()?;
            let state = if paused { "already" } else { "not" };
            return Err(refused!("Cluster is {state} paused"));
        }
        let (verb, state) = if paused {
            ("pause", "paused")
        } else {
            ("resume", "resumed")
        };
        let body = json!({"pause": paused.then_some(true)});
        let request = ApiRequest::change(Method::PATCH, "/config", Some(&body));
        let reply = cluster.send_any(None, &request).await?;
        if reply.status != 200 {
            console.say(&format!(
                "Failed: {verb} cluster management status code={}, ({})",
                reply.status, reply.text
            ))?;
            return Ok(CommandStatus::Refused);
        }
        if !paused && let Some(why) = await_end(&mut cluster).await {
            console.say(&format!("Failed: {why}"))?;
            return Ok(CommandStatus::Refused);
        }
        if self.wait {
            console.say(&format!(
                "'{verb}' request sent, waiting until it is recognized by all nodes"
            ))?;
            let pending = wait(&mut cluster, paused).await;
            if !pending.is_empty() {
                console.say(&format!(
                    "Failed: the cluster is {state}, but not yet on: {}",
                    pending.join(", ")
                ))?;
                return Ok(CommandStatus::Refused);
            }
        }
        console.say(&format!("Success: cluster management is {state}"))?;
        Ok(CommandStatus::Success)
    }
}

/// Waits until the primary has confirmed the end of the pause; otherwise returns why it has not.
async fn await_end(cluster: &mut Cluster) -> Option<String> {
    let deadline = clock::now().plus(CONFIRMATION_MS);
    loop {
        let reply = cluster.send_any(None, &ApiRequest::get("/status")).await.ok();
        // Patroni has no such endpoint, and confirms nothing.
        if reply.as_ref().is_some_and(|reply| reply.status == 404) {
            return None;
        }
        let why = match reply.and_then(|reply| serde_json::from_str::<Health>(&reply.text).ok()) {
            Some(health) if health.is_current => health
                .conditions
                .into_iter()
                .find(|it| it.code == Code::Paused)?
                .to_string(),
            _ => "could not determine whether the pause has ended. Hint: run `matriarch status`".to_owned(),
        };
        if clock::now() >= deadline {
            return Some(why);
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// Waits until every member reports the new mode, as long as Patroni does; returns the names of those that have not.
async fn wait(cluster: &mut Cluster, paused: bool) -> Vec<String> {
    let timeout_ms = (loop_wait_s(cluster).await + 1) * 1000;
    let begun = clock::now();
    let mut members = cluster.members();
    loop {
        let mut pending = Vec::new();
        for member in members {
            let document = cluster.get_from(&member, "/patroni").await.ok();
            let status = document.and_then(|document| serde_json::from_value::<NodeStatus>(document).ok());
            if status.is_none_or(|status| status.pause != paused) {
                pending.push(member);
            }
        }
        if pending.is_empty() || clock::now().since(begun) > timeout_ms {
            return pending.into_iter().map(|member| member.name).collect();
        }
        members = pending;
        sleep(POLL_INTERVAL).await;
    }
}
