//! `list` and `topology`: the members of a cluster, in Patroni's table.

use crate::api::responses::ExplainDocument;
use crate::cli::args::watch::WatchOptions;
use crate::cli::client::Client;
use crate::cli::error::{self, CliError};
use crate::cli::output::console::{Console, local_time};
use crate::cli::output::member_table::{self, Members};
use crate::cli::{Cluster, CommandStatus, Format, Target};
use clap::Args;
use serde_json::Value;
use tokio::time::sleep;

/// Show the members of the cluster.
#[derive(Args, Debug)]
pub struct List {
    /// Cluster names; by default that of the node file
    cluster: Vec<String>,
    /// Show all columns, and witnesses
    #[arg(short, long)]
    extended: bool,
    /// Print a timestamp first
    #[arg(short, long)]
    timestamp: bool,
    /// Output format
    #[arg(short, long, value_enum, default_value_t)]
    format: Format,
    #[command(flatten)]
    watching: WatchOptions,
    /// Whether each member is shown below the one it streams from.
    #[arg(skip)]
    tree: bool,
}

/// Show the replication topology.
#[derive(Args, Debug)]
pub struct Topology {
    /// Cluster names; by default that of the node file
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
            let (text, notes) = self.text(&mut client, address.scope.as_deref()).await?;
            console.print(&text)?;
            notes.iter().for_each(|note| console.note(note));
            return Ok(CommandStatus::Success);
        };
        loop {
            let text = self.text(&mut client, address.scope.as_deref()).await;
            console.clear()?;
            match text {
                Ok((text, notes)) => {
                    console.print(&text)?;
                    notes.iter().for_each(|note| console.note(note));
                }
                // `--watch` continues after an error, to show the cluster's return.
                Err(error) => error::print_error(console.notes, &error),
            }
            sleep(period).await;
        }
    }

    /// The tables, and the notes for standard error.
    async fn text(
        &self,
        client: &mut Client,
        scope: Option<&str>,
    ) -> Result<(String, Vec<String>), CliError> {
        let cluster = Cluster::of_client(client.clone()).await?;
        *client = cluster.client().clone();
        let answer = if self.extended {
            client.get("/explain").await.ok()
        } else {
            None
        };
        let explained: ExplainDocument = answer
            .and_then(|answer| serde_json::from_value(answer.document).ok())
            .unwrap_or_default();
        let answering = cluster.name();
        let mut wanted: Vec<&str> = self.cluster.iter().map(String::as_str).collect();
        if wanted.is_empty() {
            wanted.push(scope.unwrap_or(answering));
        }
        let has_notes = self.format == Format::Pretty && wanted.contains(&answering);
        let notes = if has_notes {
            member_table::notes(cluster.document()).collect()
        } else {
            Vec::new()
        };
        let mut shown = String::new();
        if self.timestamp {
            shown.push_str(&(local_time(0) + "\n"));
        }
        for name in wanted {
            let known = name == answering;
            let members = Members {
                name,
                cluster: if known { cluster.document() } else { &Value::Null },
                witnesses: if known { &explained.members } else { &[] },
            };
            let system_id = if known { cluster.system_id() } else { None };
            shown.push_str(&if self.tree {
                members.topology(system_id)
            } else {
                members.render(system_id, self.extended, self.format)
            });
        }
        Ok((shown, notes))
    }
}
