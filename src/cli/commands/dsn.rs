//! `dsn`: prints an application's connection string, or host and port of a member's PostgreSQL.

use crate::cli::args::role::Role;
use crate::cli::cluster::{Cluster, Member};
use crate::cli::{CliError, CommandStatus, Console, Target, refused};
use clap::{Args, ValueEnum};
use matriarch_core::connect::{Driver, PLACEHOLDERS, Routes};
use matriarch_core::health::Health;

/// Print a connection string: that of a member (default: the leader), or with --driver one for applications, which survives failovers.
#[derive(Args, Debug)]
pub struct Dsn {
    /// Name of the cluster
    cluster: Option<String>,
    #[command(flatten)]
    which: MemberChoice,
    /// Print the string for an application that uses this driver
    #[arg(long, value_enum, conflicts_with_all = ["role", "member"])]
    driver: Option<DriverName>,
    /// Connect to a standby
    #[arg(long, requires = "driver")]
    read_only: bool,
    /// Connect through PgBouncer
    #[arg(long, requires = "driver", conflicts_with = "read_only")]
    pooled: bool,
    /// The application's role
    #[arg(long, value_name = "NAME", requires = "driver")]
    username: Option<String>,
    /// The application's database
    #[arg(long, value_name = "NAME", requires = "driver")]
    dbname: Option<String>,
}

#[derive(Clone, Copy, Debug, ValueEnum)]
enum DriverName {
    /// psql, psycopg and other drivers that are built on libpq
    Libpq,
    Jdbc,
    Npgsql,
    NodePostgres,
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
        let mut cluster = Cluster::find(target, self.cluster.as_deref(), console).await?;
        if let Some(driver) = self.driver {
            let health: Health = cluster.get("/status").await?.parse("a health report")?;
            console.say(&self.for_application(driver, health.connect)?)?;
            return Ok(CommandStatus::Success);
        }
        let Some(member) = self.which.find(&cluster) else {
            return Err(refused!("Can not find a suitable member"));
        };
        console.say(&format!("host={} port={}", member.host, member.port))?;
        Ok(CommandStatus::Success)
    }

    fn for_application(&self, driver: DriverName, routes: Routes) -> Result<String, CliError> {
        let route = match routes {
            Routes { read_only: None, .. } => {
                Err("the node reports no addresses. Hint: wait until it has joined, or update it")
            }
            _ if self.pooled => routes.pooled.ok_or(
                "the cluster has no PgBouncer of `matriarch init`. Hint: see docs/how-to/set-up-pgbouncer.md",
            ),
            Routes {
                read_only: Some(route),
                ..
            } if self.read_only => Ok(route),
            _ => routes
                .read_write
                .ok_or("a standby cluster accepts no writes. Hint: add --read-only"),
        };
        let driver = match driver {
            DriverName::Libpq => Driver::Libpq,
            DriverName::Jdbc => Driver::Jdbc,
            DriverName::Npgsql => Driver::Npgsql,
            DriverName::NodePostgres => Driver::NodePostgres,
        };
        let names = (
            self.username.as_deref().unwrap_or(PLACEHOLDERS.0),
            self.dbname.as_deref().unwrap_or(PLACEHOLDERS.1),
        );
        route.map_err(|why| refused!("{why}"))?.string(driver, names).ok_or_else(|| {
            refused!("node-postgres needs the proxy or the virtual IP of a primary cluster, and a database name without ? or #. \
                Hint: see docs/how-to/connect-clients.md")
        })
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
