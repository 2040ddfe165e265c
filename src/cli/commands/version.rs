//! `version`: of this program, and of Matriarch and PostgreSQL on each member.

use crate::api::CONTRACT;
use crate::cli::args::program_name::{CommandStatus, ProgramName};
use crate::cli::document::{number, text};
use crate::cli::error::refused;
use crate::cli::{CliError, Cluster, Console, Target};
use clap::Args;
use serde_json::Value;

/// Show the version of this program, or the versions running on members.
#[derive(Args, Debug)]
pub struct Version {
    /// Name of the cluster
    cluster: Option<String>,
    /// Names of members (default: all)
    member: Vec<String>,
}

impl Version {
    pub(crate) async fn execute(
        self,
        target: &Target,
        console: &mut Console<'_>,
    ) -> Result<CommandStatus, CliError> {
        console.say(&own(console.program))?;
        let Some(cluster) = &self.cluster else {
            return Ok(CommandStatus::Success);
        };
        console.say("")?;
        let cluster = Cluster::find(target, Some(cluster), console).await?;
        let members = match console.program {
            ProgramName::Patronictl => cluster.members(),
            ProgramName::Matriarch => cluster.all_members().await?,
        };
        let is_unknown = |name: &&String| members.iter().all(|member| member.name != **name);
        if let Some(name) = self.member.iter().find(is_unknown)
            && console.program == ProgramName::Matriarch
        {
            return Err(refused!("{name} is not a member of cluster {}", cluster.name()));
        }
        let mut succeeded = true;
        for member in members {
            if !self.member.is_empty() && !self.member.contains(&member.name) {
                continue;
            }
            let line = match cluster.get_from(&member, "/patroni").await {
                Ok(status) => of_member(console.program, &member.name, &status),
                Err(reason) => {
                    succeeded = false;
                    format!("{}: failed to get version: {reason}", member.name)
                }
            };
            console.say(&line)?;
        }
        Ok(CommandStatus::from_success(succeeded))
    }
}

fn own(program: ProgramName) -> String {
    match program {
        ProgramName::Patronictl => format!("patronictl version {CONTRACT}"),
        ProgramName::Matriarch => format!("matriarch version {}", env!("CARGO_PKG_VERSION")),
    }
}

fn of_member(program: ProgramName, name: &str, status: &Value) -> String {
    let nothing = Value::Null;
    let part = |key: &str| text(status.get(key).unwrap_or(&nothing), "version").to_owned();
    let program = match program {
        ProgramName::Patronictl => format!("Patroni {}", part("patroni")),
        ProgramName::Matriarch => format!("Matriarch {}", part("matriarch")),
    };
    match number(status, "server_version") {
        0 => format!("{name}: {program}"),
        server => format!(
            "{name}: {program} PostgreSQL {}.{}",
            server / 10_000,
            server % 10_000
        ),
    }
}
