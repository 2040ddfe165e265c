//! `drain` and `undrain`: take one member out of service for maintenance, and bring it back.

use crate::api::bodies::{DrainBody, RequestBody};
use crate::cli::{CliError, Cluster, CommandStatus, Console, Target};
use crate::rest_client::ApiRequest;
use axum::http::Method;
use clap::Args;
use matriarch_base::clock;
use matriarch_core::cluster::{DrainRequest, ResultCode};
use std::time::Duration;

const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// Move the primary, the virtual IP, readers and Raft leadership away from a member.
#[derive(Args, Debug)]
pub struct Drain {
    #[command(flatten)]
    common: Undrain,
    /// Wait while the cluster cannot spare the member, instead of failing
    #[arg(long)]
    wait: bool,
    /// How long to wait for long transactions on the member's standby
    #[arg(long, value_name = "SECONDS", default_value_t = DrainBody::GRACE_S)]
    grace: u64,
}

/// End the drain of a member, and wait until the cluster can rely on it again.
#[derive(Args, Debug)]
pub struct Undrain {
    /// Name of the member
    member: String,
    /// How long to wait for the result
    #[arg(long, value_name = "SECONDS", default_value_t = 1_800)]
    timeout: u64,
}

impl Drain {
    pub(crate) async fn execute(
        self,
        target: &Target,
        console: &mut Console<'_>,
    ) -> Result<CommandStatus, CliError> {
        self.common
            .repeat(Method::POST, Some(self.grace), self.wait, target, console)
            .await
    }
}

impl Undrain {
    pub(crate) async fn execute(
        self,
        target: &Target,
        console: &mut Console<'_>,
    ) -> Result<CommandStatus, CliError> {
        self.repeat(Method::DELETE, None, false, target, console).await
    }

    /// Repeats the request until it is done, and prints each new step.
    async fn repeat(
        &self,
        method: Method,
        grace_s: Option<u64>,
        waits: bool,
        target: &Target,
        console: &mut Console<'_>,
    ) -> Result<CommandStatus, CliError> {
        let cluster = Cluster::find(target, None, console).await?;
        let name = &self.member;
        let began = clock::now();
        let (mut last, mut progress_at) = (String::new(), None);
        loop {
            let body = DrainBody {
                name: name.clone(),
                grace: grace_s,
                follow: progress_at.is_some(),
            }
            .to_json();
            let request = ApiRequest::change(method.clone(), "/drain", Some(&body));
            let (status, text) = match cluster.send_any(None, &request).await {
                Ok(reply) => (reply.outcome.unwrap_or(ResultCode::Invalid), reply.text),
                Err(why) if progress_at.is_some() || waits => (ResultCode::Unknown, why.to_string()),
                Err(why) => return Err(why),
            };
            if status == ResultCode::Accepted {
                progress_at = Some(clock::now());
            }
            let is_under_way =
                progress_at.is_some_and(|at| clock::now().since(at) < DrainRequest::PATIENCE_MS);
            let is_final = matches!(status, ResultCode::Invalid | ResultCode::NotFound);
            if status == ResultCode::Done {
                console.say(&format!("Success: {text}"))?;
                return Ok(CommandStatus::Success);
            }
            let is_late = clock::now().since(began) / 1_000 >= self.timeout;
            if is_final || is_late || !(is_under_way || waits) {
                let note = match (progress_at.is_some() && !is_final, grace_s) {
                    (true, Some(_)) => format!(
                        "; {name} stays drained until `matriarch undrain`, but must not be turned off yet"
                    ),
                    (true, None) => format!("; {name} is not drained, but the cluster cannot rely on it yet"),
                    (false, _) => String::new(),
                };
                let late = if is_late { "timed out: " } else { "" };
                console.say(&format!("Failed: {late}{text}{note}"))?;
                return Ok(if status == ResultCode::Unknown {
                    CommandStatus::Unknown
                } else {
                    CommandStatus::Refused
                });
            }
            if text != last {
                console.say(&format!("{name}: {text}"))?;
                last = text;
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
}
