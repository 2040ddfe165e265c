//! The choice before a command leaves a strict cluster without a standby: writes wait for one, or strict mode is suspended until then.

use super::procedure;
use crate::api::responses::ClusterMember;
use crate::cli::{CliError, Cluster, Console};
use crate::rest_client::ApiRequest;
use axum::http::Method;
use clap::Args;
use matriarch_core::cluster::{Settings, SyncMode};
use matriarch_core::config;
use matriarch_core::decide::sync_defaults::SUSPENDED;
use matriarch_core::procedure::status::{ProcedureStatus, RunState};
use serde_json::{Value, json};

#[derive(Args, Clone, Copy, Debug)]
pub(super) struct StrictChoice {
    /// With synchronous_mode_strict: accept commits that only the primary has, until a standby has caught up
    #[arg(long, global = true)]
    suspend_strict: bool,
}

impl StrictChoice {
    /// Says that writes would wait until `event`, and returns whether strict mode is to be suspended. A person is asked, unless `force`.
    pub(super) fn decide(
        self,
        event: &str,
        force: bool,
        console: &mut Console<'_>,
    ) -> Result<bool, CliError> {
        if self.suspend_strict {
            console.say(&format!(
                "synchronous_mode_strict will be suspended: until {event}, only the primary has new commits."
            ))?;
            return Ok(true);
        }
        console.say(&format!(
            "WRITES WILL WAIT until {event}, because synchronous_mode_strict is on."
        ))?;
        if !force && console.is_interactive() {
            return console.confirm("Accept commits that only the primary has until then?");
        }
        console.say("Hint: --suspend-strict accepts commits that only the primary has until then.")?;
        Ok(false)
    }
}

/// Whether a primary with these settings accepts no writes without a standby; in a standby cluster, after its promotion.
pub(super) fn is_strict(settings: &Settings) -> bool {
    let is_synchronous = match &settings.standby_cluster {
        Some(standby) => standby.synchronous,
        None => settings.synchronous_mode != SyncMode::Off,
    };
    is_synchronous && settings.synchronous_mode_strict
}

/// The same for a running cluster.
pub(super) async fn is_cluster_strict(cluster: &mut Cluster) -> Result<bool, CliError> {
    let answer = cluster.get("/config").await?;
    // The other keys may be masked.
    let mut keys = answer.document.as_object().cloned().unwrap_or_default();
    keys.retain(|key, _| key.starts_with("synchronous_mode"));
    let settings = config::settings(&Value::Object(keys).to_string()).map_err(|_| CliError::Answer {
        url: answer.url,
        what: "a configuration",
    })?;
    Ok(is_strict(&settings))
}

/// Whether this standby cluster would accept no writes after its promotion, because no member streams that could acknowledge them.
pub(super) async fn blocks_after_promotion(cluster: &mut Cluster) -> Result<bool, CliError> {
    let is_ready = |member: &ClusterMember| {
        let tag = |key: &str| member.tag(key);
        let is_tagged = ["nosync", "nofailover"].map(tag).contains(&Some(&true.into()));
        let has_no_priority = ["sync_priority", "failover_priority"]
            .map(tag)
            .contains(&Some(&0.into()));
        let streams = member.role != "standby_leader" && member.state == "streaming";
        streams && !is_tagged && !has_no_priority
    };
    if cluster.listed_members().iter().any(is_ready) {
        return Ok(false);
    }
    is_cluster_strict(cluster).await
}

/// Like [`procedure::run`], and suspends strict mode once the procedure `has_lost_standbys`. An earlier suspension would end at once,
/// or remain after a refusal.
pub(super) async fn run_suspending(
    cluster: &mut Cluster,
    request: (Method, &str, &Value),
    has_lost_standbys: impl Fn(&ProcedureStatus) -> bool,
    console: &mut Console<'_>,
) -> Result<ProcedureStatus, CliError> {
    let step = procedure::start(cluster, request, console).await?;
    let status = procedure::watch(cluster, step, has_lost_standbys, console).await?;
    if status.state != RunState::Running {
        return Ok(status);
    }
    let body = json!({SUSPENDED: true});
    let request = ApiRequest::change(Method::PATCH, "/config", Some(&body));
    let failure = match cluster.send_any(None, &request).await {
        Ok(reply) if reply.status == 200 => None,
        Ok(reply) => Some(reply.text),
        Err(why) => Some(why.to_string()),
    };
    if let Some(why) = failure {
        console.note(&format!(
            "warning: could not suspend strict mode: {why}. Hint: run `matriarch edit-config -s {SUSPENDED}=true`"
        ));
    }
    procedure::watch(cluster, step, |_| false, console).await
}
