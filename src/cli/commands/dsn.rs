//! `dsn`: prints host and port of a member's PostgreSQL.

use crate::cli::args::role::Role;
use crate::cli::cluster::{Cluster, Member};
use crate::cli::{CliError, CommandStatus, Console, Target, refused};
use clap::Args;

/// Print the connection string of a member (default: the leader).
#[derive(Args, Debug)]
pub struct Dsn {
    /// Name of the cluster
    cluster: Option<String>,
    #[command(flatten)]
    which: MemberChoice,
}

/// One member, by its role or by its name.
#[derive(Args, Debug)]
pub(crate) struct MemberChoice {
    /// Select a member with this role
    #[arg(short, long, value_enum, ignore_case = true)]
    pub(crate) role: Option<Role>,
    /// Select the member with this name
    #[arg(short, long, value_name = "NAME")]
    pub(crate) member: Option<String>,
}

impl Dsn {
    pub(crate) async fn execute(
        self,
        target: &Target,
        console: &mut Console<'_>,
    ) -> Result<CommandStatus, CliError> {
        self.which.check()?;
        let cluster = Cluster::find(target, self.cluster.as_deref(), console).await?;
        let Some(member) = self.which.find(&cluster) else {
            return Err(refused!("Can not find a suitable member"));
        };
        console.say(&format!("host={} port={}", member.host, member.port))?;
        Ok(CommandStatus::Success)
    }
}

impl MemberChoice {
    /// `--role` and `--member` exclude each other.
    pub(crate) fn check(&self) -> Result<(), CliError> {
        match (self.role, &self.member) {
            (Some(_), Some(_)) => Err(refused!("--role and --member are mutually exclusive options")),
            _ => Ok(()),
        }
    }

    /// The first matching member; the leader by default.
    pub(crate) fn find(&self, cluster: &Cluster) -> Option<Member> {
        let role = self.role.unwrap_or(Role::Leader);
        cluster.members().into_iter().find(|member| match &self.member {
            Some(name) => member.name == *name,
            None => role.fits(member),
        })
    }
}
