//! `show-config`: prints the settings that all members share.

use crate::cli::output::yaml;
use crate::cli::{CliError, Cluster, CommandStatus, Console, Target};
use clap::Args;

/// Show the dynamic configuration.
#[derive(Args, Debug)]
pub struct ShowConfig {
    /// Name of the cluster
    cluster: Option<String>,
}

impl ShowConfig {
    pub(crate) async fn execute(
        self,
        target: &Target,
        console: &mut Console<'_>,
    ) -> Result<CommandStatus, CliError> {
        let mut cluster = Cluster::find(target, self.cluster.as_deref(), console).await?;
        let settings = cluster.get("/config").await?.document;
        console.say(&yaml::block(&settings))?;
        Ok(CommandStatus::Success)
    }
}
