//! `remove`: Patroni's command to delete a cluster from its store. Matriarch has no such store: the state lives in the
//! nodes. After the three confirmations a running cluster is left as it is, and the user learns how to remove it.

use crate::cli::{CliError, Cluster, CommandStatus, Console, Format, Target, refused};
use clap::Args;

const PHRASE: &str = "Yes I am aware";

/// Show how to remove a cluster (its state is stored on its nodes, so this command removes nothing).
#[derive(Args, Debug)]
pub struct Remove {
    /// Name of the cluster
    cluster: String,
    /// Output format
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
            Err(CliError::Unreachable(failures)) => return Err(unreachable_error(&failures)),
            found => found?,
        };
        console.print(&cluster.table(self.format))?;
        if console.ask("Please confirm the cluster name to remove", None)? != self.cluster {
            return Err(refused!("Cluster names specified do not match"));
        }
        let question = format!(
            "Removing cluster {} would discard all of its Raft state; please type \"{PHRASE}\"",
            self.cluster
        );
        if console.ask(&question, None)? != PHRASE {
            return Err(refused!("You did not exactly type \"{PHRASE}\""));
        }
        if let Some(leader) = cluster.leader() {
            let question = "The cluster has a leader; type its name to continue";
            if console.ask(question, None)? != leader.name {
                return Err(refused!("You did not specify the current leader of the cluster"));
            }
        }
        Err(refused!(
            "cannot remove running cluster {}: its state is stored only on its nodes. Hint: stop \
             matriarch on every node, then remove each node's raft.data_dir, and its data_dir once the data is no \
             longer needed",
            self.cluster
        ))
    }
}

fn unreachable_error(failures: &[String]) -> CliError {
    refused!(
        "could not reach any node ({}); the cluster state is stored only on the nodes. Hint: once matriarch is stopped on \
         every node, remove each node's raft.data_dir, and its data_dir once the data is no longer needed",
        failures.join("; ")
    )
}
