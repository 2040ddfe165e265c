//! `remove`: Patroni's command to delete a cluster from its store. Matriarch has no such store: the state lives in the
//! nodes. After the three confirmations a running cluster is left as it is, and the user learns how to remove it.

use crate::cli::{CliError, Cluster, CommandStatus, Console, Format, Target, refused};
use clap::Args;

const PHRASE: &str = "Yes I am aware";

/// Say how a cluster is removed (its nodes keep its state, so that nothing is removed from here).
#[derive(Args, Debug)]
pub struct Remove {
    /// Name of the cluster
    cluster: String,
    /// How to show it
    #[arg(short, long, value_enum, default_value_t)]
    format: Format,
}

impl Remove {
    pub(crate) async fn execute(
        self,
        target: &Target,
        console: &mut Console<'_>,
    ) -> Result<CommandStatus, CliError> {
        let cluster = match Cluster::find(target, Some(&self.cluster), console).await {
            Err(CliError::Unreachable(failures)) => return Err(nobody(&failures)),
            found => found?,
        };
        console.print(&cluster.table(self.format))?;
        if console.ask("Please confirm the cluster name to remove", None)? != self.cluster {
            return Err(refused!("Cluster names specified do not match"));
        }
        let question = format!(
            "Everything the nodes agree on for {} would be lost; type \"{PHRASE}\"",
            self.cluster
        );
        if console.ask(&question, None)? != PHRASE {
            return Err(refused!("You did not exactly type \"{PHRASE}\""));
        }
        if let Some(leader) = cluster.leader() {
            let question = "The cluster has a leader; type its name to go on";
            if console.ask(question, None)? != leader.name {
                return Err(refused!("You did not specify the current leader of the cluster"));
            }
        }
        Err(refused!(
            "Cluster {} runs and is left as it is: its state is kept by its nodes and nowhere else. To remove it, stop \
             matriarch on every node, then remove each node's raft.data_dir, and its data_dir once the data is no \
             longer needed",
            self.cluster
        ))
    }
}

fn nobody(failures: &[String]) -> CliError {
    refused!(
        "no node answers ({}), and nothing is stored outside of the nodes: a cluster that is stopped on every node is \
         removed by removing each node's raft.data_dir, and its data_dir once the data is no longer needed",
        failures.join("; ")
    )
}
