//! `list` and `topology`: the members of a cluster, in Patroni's table.

use crate::cli::args::watch::WatchOptions;
use crate::cli::client::Client;
use crate::cli::document::{array, text};
use crate::cli::error::{self, CliError};
use crate::cli::output::console::{Console, local_time};
use crate::cli::output::member_table::Members;
use crate::cli::{Cluster, CommandStatus, Format, Target};
use clap::Args;
use serde_json::Value;
use tokio::time::sleep;

/// Show the members of the cluster.
#[derive(Args, Debug)]
pub struct List {
    /// Names of clusters; the one that answers when left out
    cluster: Vec<String>,
    /// Show every column, and witnesses too
    #[arg(short, long)]
    extended: bool,
    /// Say the time first
    #[arg(short, long)]
    timestamp: bool,
    /// How to show it
    #[arg(short, long, value_enum, default_value_t)]
    format: Format,
    #[command(flatten)]
    watching: WatchOptions,
    /// Whether each member is shown below the one it streams from.
    #[arg(skip)]
    tree: bool,
}

/// Show who follows whom.
#[derive(Args, Debug)]
pub struct Topology {
    /// Names of clusters; the one that answers when left out
    cluster: Vec<String>,
    #[command(flatten)]
    watching: WatchOptions,
}

impl Topology {
    pub(crate) async fn execute(
        self,
        target: &Target,
        console: &mut Console<'_>,
    ) -> Result<CommandStatus, CliError> {
        let list = List {
            cluster: self.cluster,
            extended: false,
            timestamp: false,
            format: Format::Pretty,
            watching: self.watching,
            tree: true,
        };
        list.execute(target, console).await
    }
}

impl List {
    pub(crate) async fn execute(
        self,
        target: &Target,
        console: &mut Console<'_>,
    ) -> Result<CommandStatus, CliError> {
        let address = target.resolve(console)?;
        let mut client = Client::new(&address);
        let Some(period) = self.watching.period() else {
            let text = self.text(&mut client, address.scope.as_deref()).await?;
            console.print(&text)?;
            return Ok(CommandStatus::Success);
        };
        loop {
            let text = self.text(&mut client, address.scope.as_deref()).await;
            console.clear()?;
            match text {
                Ok(text) => console.print(&text)?,
                // `--watch` continues after an error, to show the cluster's return.
                Err(error) => error::print_error(console.notes, &error),
            }
            sleep(period).await;
        }
    }

    async fn text(&self, client: &mut Client, scope: Option<&str>) -> Result<String, CliError> {
        let cluster = Cluster::of_client(client.clone()).await?;
        *client = cluster.client().clone();
        let explained = if self.extended {
            client.get("/explain").await.ok()
        } else {
            None
        };
        let witnesses = explained
            .as_ref()
            .map_or(&[][..], |answer| array(&answer.document, "members"));
        let answering = text(cluster.document(), "scope");
        let mut wanted: Vec<&str> = self.cluster.iter().map(String::as_str).collect();
        if wanted.is_empty() {
            wanted.push(scope.unwrap_or(answering));
        }
        let mut shown = String::new();
        if self.timestamp {
            shown.push_str(&(local_time(0) + "\n"));
        }
        for name in wanted {
            let known = name == answering;
            let members = Members {
                name,
                cluster: if known { cluster.document() } else { &Value::Null },
                witnesses: if known { witnesses } else { &[] },
            };
            let system_id = cluster.system_id().filter(|_| known);
            shown.push_str(&if self.tree {
                members.topology(system_id)
            } else {
                members.render(system_id, self.extended, self.format)
            });
            if known && self.format == Format::Pretty && cluster.leader().is_none() {
                let explained = client.get("/explain").await;
                shown.push_str(&explained.map_or_else(|_| String::new(), |it| why_no_primary(&it.document)));
            }
        }
        Ok(shown)
    }
}

/// Why no node creates or takes over a database yet, and what the user can do.
fn why_no_primary(explained: &Value) -> String {
    let standing = explained.get("standing").filter(|standing| standing.is_object());
    let standing = standing.filter(|_| explained.get("system_id").is_some_and(Value::is_null));
    standing.map_or_else(String::new, |standing| {
        format!(" Nobody is primary: {}\n", text(standing, "reason"))
    })
}
