//! The command line: one file per command.
//!
//! ```text
//! arguments -> target (which cluster, how to reach it) -> cluster (its members) -> the command
//!   -> client (one request to one node) -> console (output and prompts)
//! ```
//!
//! Commands use a node's REST API; none reads the Raft log of a running node. Only `query` connects to PostgreSQL. Any
//! reachable node will do, because nodes forward changes to the Raft leader.
//!
//! A new command is a file with a `clap::Args` struct that has `execute(self, &Target, &mut Console)`, a variant in
//! [`Command`] and its arm in `Command::execute`.
//!
//! Exit codes: 0 if the command did what was asked; 1 if it failed (`Error: ...` on standard error) or was refused (a
//! line on standard output); 2 if the arguments are invalid; 3 if the outcome is unknown. Called as `patronictl` (a
//! symbolic link is enough), a refusal on standard output exits with 0, as its scripts expect. A closed pipe (`| head`) is
//! no error.
//!
//! Caveats: prompts that scripts are known to wait for have Patroni's wording, the others are ours. A password is sent
//! only with requests that change something, and is never shown.

mod args;
mod client;
#[cfg(test)]
mod client_tests;
mod cluster;
mod commands;
mod document;
mod editor;
mod error;
mod help;
mod output;
mod patch;
mod pgpass;
mod secrets;
mod signals;
mod sql;
mod writer;

pub use args::target::{ClusterAddress, Target};
pub use error::CliError;
pub use output::rows::Format;

use args::program_name::{CommandStatus, ProgramName};
use clap::{Args, CommandFactory, FromArgMatches, Parser, Subcommand};
use cluster::Cluster;
use error::refused;
use output::console::Console;
use std::ffi::OsString;
use std::future::Future;
use std::io::{self, IsTerminal};
use std::process::ExitCode;

/// Exit code of invalid arguments.
const USAGE: u8 = 2;
/// Commands that Patroni does not have; `patronictl --help` hides them.
const MATRIARCH_ONLY: [&str; 22] = [
    "report",
    "rotate-passwords",
    "drain",
    "undrain",
    "rehearse",
    "drill",
    "backup",
    "restore",
    "status",
    "init",
    "run",
    "check",
    "migrate",
    "demo",
    "explain",
    "member",
    "bootstrap",
    "recover",
    "upgrade",
    "procedure",
    "completions",
    "man",
];

/// The version of this program, and the commit from which it was built.
const VERSION: &str = concat!(
    env!("CARGO_PKG_VERSION"),
    " (commit ",
    env!("MATRIARCH_COMMIT"),
    ")"
);

/// High availability for PostgreSQL: one daemon per node, no external services.
#[derive(Debug, Parser)]
#[command(name = "matriarch", version = VERSION, propagate_version = false)]
pub struct Cli {
    #[command(flatten)]
    target: Target,
    #[command(subcommand)]
    command: Command,
}

/// What can be asked for.
#[derive(Debug, Subcommand)]
pub enum Command {
    /// Generate configuration files, certificates and passwords for a new cluster
    Init(commands::init::Init),
    /// Run this node's daemon until SIGTERM
    Run(commands::run::Run),
    /// Show the health of the cluster
    Status(At<commands::status::Status>),
    /// Test now whether each member could be restarted, promoted and followed
    Rehearse(At<commands::rehearse::Rehearse>),
    /// Show the members of the cluster
    List(At<commands::list::List>),
    /// Show the replication topology
    Topology(At<commands::list::Topology>),
    /// Switch over to a replica
    Switchover(At<commands::switchover::Switchover>),
    /// Fail over to a replica, even if there is no healthy primary
    Failover(At<commands::failover::Failover>),
    /// Test a switchover, and optionally a crash, with a client that measures the write pauses
    Drill(At<commands::drill::Drill>),
    /// Restart PostgreSQL on members
    Restart(At<commands::restart::Restart>),
    /// Reload the configuration files of members
    Reload(At<commands::reload::Reload>),
    /// Reinitialize replicas from a new base backup
    Reinit(At<commands::reinit::Reinit>),
    /// Move all work away from a member, and wait until its machine can be turned off
    Drain(At<commands::drain::Drain>),
    /// End the drain of a member, and wait until the cluster can rely on it again
    Undrain(At<commands::drain::Undrain>),
    /// Give the roles that Matriarch uses new passwords
    RotatePasswords(At<commands::rotate_passwords::RotatePasswords>),
    /// Collect the cluster's state and every node's logs for a bug report
    Report(At<commands::report::Report>),
    /// Disable automatic failover (maintenance mode)
    Pause(At<commands::pause::Pause>),
    /// Resume automatic failover
    Resume(At<commands::pause::Pause>),
    /// Demote a cluster to a standby cluster
    DemoteCluster(At<commands::demote_cluster::DemoteCluster>),
    /// Promote a standby cluster
    PromoteCluster(At<commands::promote_cluster::PromoteCluster>),
    /// Switch between this cluster and a standby cluster, or list them
    Site(At<commands::site::SiteCommand>),
    /// Upgrade PostgreSQL to a new major version, with optional rollback
    Upgrade(At<commands::upgrade::UpgradeCommand>),
    /// Take, list and test backups
    Backup(At<commands::backup::BackupCommand>),
    /// Restore the cluster to an earlier time, discarding all later commits; with --side-copy, only start a read-only copy
    Restore(At<commands::restore::RestoreCommand>),
    /// List, watch and cancel rolling restarts, upgrades, backups and other procedures
    Procedure(At<commands::procedure::ProcedureCommand>),
    /// Edit the dynamic configuration
    EditConfig(At<commands::edit_config::EditConfig>),
    /// Show the dynamic configuration
    ShowConfig(At<commands::show_config::ShowConfig>),
    /// Show the timeline history of failovers and switchovers
    History(At<commands::history::History>),
    /// Cancel a scheduled restart or switchover
    Flush(At<commands::flush::Flush>),
    /// Print the connection string of a member
    Dsn(At<commands::dsn::Dsn>),
    /// Run SQL on a member
    Query(commands::query::Query),
    /// Show the version of this program, or the versions running on members
    Version(At<commands::version::Version>),
    /// Show how to remove a cluster
    Remove(At<commands::remove::Remove>),
    /// Validate a configuration file and check that this host can run it
    Check(commands::check::Check),
    /// Convert a Patroni configuration file and report how each key is handled
    Migrate(commands::migrate::Migrate),
    /// Run a three-node demo cluster on this host to try out failover
    Demo(commands::demo::Demo),
    /// List, add and remove members of the Raft group
    Member(At<commands::member::MemberCommand>),
    /// Force the bootstrap when a node is missing or all Raft data directories are lost
    Bootstrap(At<commands::bootstrap::Bootstrap>),
    /// Recover the cluster from one surviving node after a permanent loss of the majority
    Recover(commands::recover::Recover),
    /// Stop the processes that this node's daemon has left running
    Stop(commands::stop::Stop),
    /// Explain the current cluster state and which members can be promoted
    Explain(At<commands::explain::Explain>),
    /// Print completions for a shell
    Completions(commands::generate::Completions),
    /// Print the manual page
    Man(commands::generate::Man),
    /// Report a fenced primary to the voters (internal, run by the guard)
    #[command(hide = true)]
    FenceNotice(commands::fence_notice::SendFenceNotice),
    /// Test a start of the daemon (internal, run by the daemon)
    #[command(hide = true)]
    TrialStart(commands::trial_start::TrialStart),
}

/// A command that asks a cluster: which one may be given before or after the command.
#[derive(Args, Debug)]
pub struct At<C: Args> {
    #[command(flatten)]
    command: C,
    #[command(flatten)]
    target: Target,
    #[command(flatten)]
    group: Group,
}

/// What Patroni asks of clusters that are made of several; there is nothing of that kind here.
#[derive(Args, Debug)]
pub(crate) struct Group {
    /// Accepted and ignored
    #[arg(long = "group", hide = true, value_name = "NUMBER")]
    _group: Option<String>,
}

impl Command {
    fn execute(self, outer: &Target, console: &mut Console<'_>) -> Result<u8, CliError> {
        /// Runs a command that needs a cluster.
        macro_rules! asked {
            ($at:expr $(, $argument:expr)?) => {
                block_on($at.command.execute($($argument,)? &$at.target.or(outer), console))?
            };
        }
        let done = match self {
            Self::Run(command) => command.execute().map(|()| CommandStatus::Success)?,
            Self::Check(command) => return command.execute(&std::env::vars().collect(), console),
            Self::Migrate(command) => return command.execute(&std::env::vars().collect(), console),
            Self::Demo(command) => command.execute().map(|()| CommandStatus::Success)?,
            Self::Init(command) => command.execute(console)?,
            Self::Recover(command) => command.execute(console)?,
            Self::Stop(command) => command.execute(console)?,
            Self::FenceNotice(command) => command.execute().map(|()| CommandStatus::Success)?,
            Self::Completions(command) => command.execute(definition(console.program), console)?,
            Self::Man(command) => command.execute(definition(console.program), console)?,
            Self::Status(at) => return block_on(at.command.execute(&at.target.or(outer), console)),
            Self::Rehearse(at) => return block_on(at.command.execute(&at.target.or(outer), console)),
            Self::TrialStart(command) => return command.execute(console),
            Self::List(at) => asked!(at),
            Self::Topology(at) => asked!(at),
            Self::Switchover(at) => asked!(at),
            Self::Failover(at) => asked!(at),
            Self::Drill(at) => asked!(at),
            Self::Restart(at) => asked!(at),
            Self::Reload(at) => asked!(at),
            Self::Reinit(at) => asked!(at),
            Self::Drain(at) => asked!(at),
            Self::Undrain(at) => asked!(at),
            Self::RotatePasswords(at) => asked!(at),
            Self::Report(at) => asked!(at),
            Self::Pause(at) => asked!(at, true),
            Self::Resume(at) => asked!(at, false),
            Self::DemoteCluster(at) => asked!(at),
            Self::PromoteCluster(at) => asked!(at),
            Self::Site(at) => asked!(at),
            Self::Upgrade(at) => asked!(at),
            Self::Backup(at) => asked!(at),
            Self::Restore(at) => asked!(at),
            Self::Procedure(at) => asked!(at),
            Self::EditConfig(at) => asked!(at),
            Self::ShowConfig(at) => asked!(at),
            Self::History(at) => asked!(at),
            Self::Flush(at) => asked!(at),
            Self::Dsn(at) => asked!(at),
            Self::Query(command) => block_on(command.execute(outer, console))?,
            Self::Version(at) => asked!(at),
            Self::Remove(at) => asked!(at),
            Self::Explain(at) => asked!(at),
            Self::Member(at) => asked!(at),
            Self::Bootstrap(at) => asked!(at),
        };
        Ok(console.program.code(done))
    }
}

/// Runs the command in the arguments of the process and returns its exit code.
pub fn main() -> ExitCode {
    let arguments: Vec<OsString> = std::env::args_os().collect();
    let mut console = Console {
        program: ProgramName::of(arguments.first().map(OsString::as_os_str)),
        input: &mut io::stdin().lock(),
        // Not locked: the daemon's threads write there too.
        output: &mut io::stdout(),
        notes: &mut io::stderr(),
        is_terminal: io::stdout().is_terminal(),
    };
    ExitCode::from(run(&arguments, &mut console))
}

/// Runs a command with the given arguments and streams.
fn run(arguments: &[OsString], console: &mut Console<'_>) -> u8 {
    let matches = commands::patroni::translated(arguments)
        .and_then(|arguments| definition(console.program).try_get_matches_from(arguments));
    let cli = match matches.and_then(|matches| Cli::from_arg_matches(&matches)) {
        Ok(cli) => cli,
        // Usage errors exit with 2, `--help` and `--version` with 0. A closed output is no error.
        Err(usage) => {
            let _ = usage.print();
            return u8::try_from(usage.exit_code()).unwrap_or(USAGE);
        }
    };
    let is_daemon = matches!(cli.command, Command::Run(_));
    let started = matriarch_base::clock::now();
    match cli.command.execute(&cli.target, console) {
        Ok(code) => code,
        Err(CliError::OutputClosed) => 0,
        Err(error) => {
            error::print_error(console.notes, &error);
            if is_daemon {
                crate::daemon::throttle_restart(started);
            }
            match error {
                CliError::Usage(_) => USAGE,
                CliError::Unknown(_) => console.program.code(CommandStatus::Unknown),
                _ => 1,
            }
        }
    }
}

/// The definition of the command line for the name the program was called by.
fn definition(program: ProgramName) -> clap::Command {
    let command = Cli::command();
    match program {
        ProgramName::Matriarch => help::grouped(command),
        ProgramName::Patronictl => {
            let command = command.name(program.as_str()).bin_name(program.as_str());
            let command = MATRIARCH_ONLY.into_iter().fold(command, |command, name| {
                command.mut_subcommand(name, |subcommand| subcommand.hide(true))
            });
            // patronictl requires the name of the cluster for these.
            let command = ["reload", "reinit", "restart"]
                .into_iter()
                .fold(command, |command, name| {
                    command.mut_subcommand(name, |subcommand| {
                        subcommand.mut_args(|arg| match arg.get_id() == "cluster" {
                            true if name == "restart" => arg.required_unless_present("rolling"),
                            is_cluster => arg.required(is_cluster),
                        })
                    })
                });
            command.mut_subcommand("flush", |flush| {
                let flush = flush.mut_arg("words", |words| words.num_args(2..));
                flush.override_usage(commands::flush::usage(program.as_str()))
            })
        }
    }
}

/// Runs a command's future on a new runtime; called once per command that needs the network.
fn block_on<T>(future: impl Future<Output = Result<T, CliError>>) -> Result<T, CliError> {
    tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .map_err(CliError::Runtime)?
        .block_on(future)
}

#[cfg(test)]
mod golden_tests;
#[cfg(test)]
mod prompt_tests;
#[cfg(test)]
mod replay;
#[cfg(test)]
mod replay_tests;
