//! `bootstrap`: creates the database cluster although a node is missing, or although every Raft directory is lost.
//!
//! Nodes normally wait for every node that their files name: a missing one may hold the data, or may still belong to the
//! group. Only a person can rule that out, so the command asks for the cluster's name as confirmation.

use crate::cli::document::text;
use crate::cli::{CliError, Cluster, CommandStatus, Console, Target, refused};
use crate::rest_client::ApiRequest;
use axum::http::Method;
use clap::Args;
use serde_json::{Value, json};
use std::time::Duration;

const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);

/// Begin although a node is missing, or every Raft directory is lost.
#[derive(Args, Debug)]
pub struct Bootstrap {
    /// Name of the cluster
    cluster: Option<String>,
    /// A node that is not waited for, by name or address; whatever data it has is not used
    #[arg(long, value_name = "NODE")]
    without: Vec<String>,
    /// Ask nothing
    #[arg(long)]
    force: bool,
}

impl Bootstrap {
    pub(crate) async fn execute(
        self,
        target: &Target,
        console: &mut Console<'_>,
    ) -> Result<CommandStatus, CliError> {
        let mut cluster = Cluster::find(target, self.cluster.as_deref(), console).await?;
        let name = cluster.name().to_owned();
        let explained = cluster.get("/explain").await?.document;
        if let Some(id) = explained.get("system_id").and_then(Value::as_str) {
            return Err(refused!(
                "Cluster {name} has a database, its system identifier is {id}; there is nothing to begin"
            ));
        }
        let standing = explained.get("standing").unwrap_or(&Value::Null);
        let reason = match text(standing, "reason") {
            "" => "the nodes have only begun to look for each other; ask again in some seconds",
            reason => reason,
        };
        console.say(&format!("Cluster {name}: {reason}"))?;
        let anew = text(standing, "rule") == "no-group";
        if self.without.is_empty() && !anew {
            return Ok(CommandStatus::Refused);
        }
        if !self.force {
            if anew {
                console.say(
                    "This founds a new Raft group. A node that still has the Raft directory of the old one is given up, and \
                     what only that one has is lost.",
                )?;
            }
            if !self.without.is_empty() {
                console.say(&format!(
                    "The data of {} is not waited for. Whatever it has and the others lack is lost.",
                    self.without.join(" and ")
                ))?;
            }
            let typed = console.ask(
                &format!("Type the name of the cluster to go on ({name})"),
                Some(""),
            )?;
            if typed != name {
                return Err(refused!(
                    "Nothing was changed: that is not the name of the cluster."
                ));
            }
        }
        let body = json!({"without": self.without});
        let request = ApiRequest::change(Method::POST, "/bootstrap", Some(&body)).within(REQUEST_TIMEOUT);
        let reply = cluster.send_any(None, &request).await?;
        let well = matches!(reply.status, 200 | 202);
        let word = if well { "Success" } else { "Failed" };
        console.say(&format!("{word}: {}", reply.text))?;
        Ok(CommandStatus::from_success(well))
    }
}
