//! `promote-cluster`: a cluster follows no other one any more. It asks for the proof that the other site has no primary.

use super::site_switch::Change;
use crate::cli::{CliError, Cluster, CommandStatus, Console, Target, refused};
use axum::http::Method;
use clap::Args;
use serde_json::{Value, json};

/// Have a cluster follow no other one any more: it gets a primary.
#[derive(Args, Debug)]
pub struct PromoteCluster {
    /// Name of the cluster
    cluster: Option<String>,
    /// What `demote-cluster` printed at the other site
    #[arg(long)]
    token: Option<String>,
    /// The other site is lost: it has no primary, and gets none before it is demoted
    #[arg(long, conflicts_with = "token")]
    without_token: bool,
    /// Ask nothing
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
            verb: "promot",
            role: "leader",
            method: Method::POST,
            path: "/promote-cluster",
        };
        change.confirm(&cluster, self.force, console)?;
        let body = match self.token {
            Some(token) => json!({"token": token}),
            None if self.without_token && self.force => json!({"without_token": true}),
            None if self.force => {
                return Err(refused!(
                    "--token is missing: `demote-cluster` prints it at the other site; if that site is lost, say --without-token"
                ));
            }
            None => consent(&cluster, self.without_token, console)?,
        };
        change.carry_out(&mut cluster, &body, console).await
    }
}

/// Asks for the token, or for a person's word in its place.
fn consent(cluster: &Cluster, is_lost: bool, console: &mut Console<'_>) -> Result<Value, CliError> {
    if !is_lost {
        let question = "Token that `demote-cluster` printed at the other site (none if that site is lost)";
        let token = console.ask(question, Some(""))?;
        if !token.is_empty() {
            return Ok(json!({"token": token}));
        }
    }
    let question = "If the other site has a primary, clients write to both, and one site's data will be lost. Type the name of \
        this cluster if you are sure that it has none";
    if console.ask(question, None)? != cluster.name() {
        return Err(refused!("Aborted cluster promotion"));
    }
    Ok(json!({"without_token": true}))
}
