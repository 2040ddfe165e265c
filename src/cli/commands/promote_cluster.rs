//! `promote-cluster`: a cluster follows no other one any more. It asks for the proof that the other site has no primary.

use super::site_switch::Change;
use super::strict::{self, StrictChoice};
use crate::api::bodies::{PromoteBody, RequestBody};
use crate::cli::{CliError, Cluster, CommandStatus, Console, Target, refused};
use axum::http::Method;
use clap::Args;

/// Promote a standby cluster, making its leader a primary.
#[derive(Args, Debug)]
pub struct PromoteCluster {
    /// Name of the cluster
    cluster: Option<String>,
    /// Token printed by `demote-cluster` at the other site
    #[arg(long)]
    token: Option<String>,
    /// Promote after the loss of the upstream cluster; commits not yet received are lost. For a test, use --detach
    #[arg(long, conflicts_with = "token")]
    without_token: bool,
    /// Make this cluster an independent copy, as for a test; the upstream cluster keeps its primary
    #[arg(long, conflicts_with_all = ["token", "without_token"])]
    detach: bool,
    #[command(flatten)]
    strict: StrictChoice,
    /// Do not ask for confirmation
    #[arg(long)]
    force: bool,
}

impl PromoteCluster {
    pub(crate) async fn execute(
        self,
        target: &Target,
        console: &mut Console<'_>,
    ) -> Result<CommandStatus, CliError> {
        let mut cluster = Cluster::find(target, self.cluster.as_deref(), console).await?;
        let change = Change {
            words: super::site_switch::PROMOTION,
            role: "leader",
            method: Method::POST,
            path: "/promote-cluster",
        };
        let is_standby = cluster.leader().is_some_and(|leader| leader.role != change.role);
        let suspends_strict = is_standby
            && strict::blocks_after_promotion(&mut cluster).await?
            && self
                .strict
                .decide("another member of this cluster streams", self.force, console)?;
        change.confirm(&cluster, self.force, console)?;
        let body = match self.token {
            Some(token) => PromoteBody::Token(token),
            None if self.detach => PromoteBody::Detach,
            None if self.without_token && self.force => PromoteBody::WithoutToken,
            None if self.force => {
                return Err(refused!(
                    "--token is required. Hint: `demote-cluster` prints it at the other site; if that site is lost, use \
                     --without-token"
                ));
            }
            None => consent(&cluster, self.without_token, console)?,
        };
        change
            .carry_out(&mut cluster, &body.to_json(), suspends_strict, console)
            .await
    }
}

/// Asks for the token, or for a person's word in its place.
fn consent(cluster: &Cluster, is_lost: bool, console: &mut Console<'_>) -> Result<PromoteBody, CliError> {
    if !is_lost {
        let question =
            "Token that `demote-cluster` printed at the other site (leave empty if that site is lost)";
        let token = console.ask(question, Some(""))?;
        if !token.is_empty() {
            return Ok(PromoteBody::Token(token));
        }
    }
    let question = "Commits that the other site has not sent are lost. If it has or starts a primary, both sites accept writes and \
        their data diverges. It demotes itself only if it knows this cluster and can connect to it. For a test, use --detach \
        instead.\n\
        Type the name of this cluster to confirm that the other site has no primary";
    if console.ask(question, None)? != cluster.name() {
        return Err(refused!("Aborted cluster promotion"));
    }
    Ok(PromoteBody::WithoutToken)
}
