//! `recover`: one survivor continues alone, because the majority is lost for good.
//!
//! The command edits the Raft directory, which the daemon must not have open, and contacts no other node. Acknowledged decisions and writes
//! can be lost by it, so it says so and asks for the cluster's name.

use crate::cli::{CliError, CommandStatus, Console, block_on, refused};
use crate::clock;
use crate::cluster::envelope::{self, Kind};
use crate::cluster::{Fork, MemberName, Pause, Settings, State, Timeline};
use crate::config::{self, Config};
use crate::daemon::{DaemonError, raft_settings};
use crate::decide::lease;
use crate::node::PostgresOps;
use crate::node::machine::Replica;
use crate::postgres::{DataDir, PostgresError};
use clap::Args;
use matriarch_raft::{Recovered, StartError};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;

/// Recover the cluster from this node alone after a permanent loss of the majority.
#[derive(Args, Debug)]
pub struct Recover {
    /// Configuration file of the surviving node; its daemon must be stopped, unless it logged this command
    file: PathBuf,
    /// Do not ask for confirmation
    #[arg(long)]
    force: bool,
    /// Proceed even if this node may lack acknowledged commits
    #[arg(long)]
    accept_data_loss: bool,
}

impl Recover {
    pub(crate) fn execute(self, console: &mut Console<'_>) -> Result<CommandStatus, CliError> {
        let loaded = config::load(&self.file, &std::env::vars().collect())?;
        let settings = raft_settings(&loaded.config, false, true);
        let me = loaded.config.name.clone();
        let (state, _state) = watch::channel(Arc::new(State::default()));
        let (rules, _rules) = watch::channel(Arc::new(Settings::default()));
        let machine = Box::new(Replica::new(state, rules, true));
        let edit = |found: &Recovered, bytes: Vec<u8>| {
            self.edit(console, &settings.cluster, &loaded.config, found, &bytes)
                .map_err(|why| why.to_string())
        };
        let recovered = match matriarch_raft::recover(&settings, machine, edit) {
            Ok(recovered) => recovered,
            Err(StartError::Declined(why)) => {
                console.say(&why)?;
                return Ok(CommandStatus::Refused);
            }
            Err(error) => return Err(CliError::from(DaemonError::from(error))),
        };
        console.say(&format!(
            "{me} is now the only voter of cluster {}. Start its daemon if it is not running; the node becomes primary if \
             it holds data.",
            settings.cluster
        ))?;
        for addr in &recovered.given_up {
            console.say(&format!(
                "The node at {addr} was removed from the Raft group. If it still has its old raft.data_dir, move that \
                 directory away before starting the node again."
            ))?;
        }
        Ok(CommandStatus::Success)
    }

    /// Shows the consequences, asks for confirmation, waits until all leases have expired, and returns the survivor's new
    /// state.
    fn edit(
        &self,
        console: &mut Console<'_>,
        cluster: &str,
        config: &Config,
        found: &Recovered,
        bytes: &[u8],
    ) -> Result<Vec<u8>, CliError> {
        let mut state: State = envelope::open(Kind::State, bytes)
            .map_err(|why| refused!("could not decode the cluster state: {why}"))?;
        let me = &config.name;
        let on_disk = block_on(async {
            let read = read_timeline(config, &state).await;
            read.map_err(|why| refused!("Nothing was changed: could not read the WAL of {me}: {why}"))
        })?;
        if let Some((timeline, fork)) = on_disk {
            state.confirm_timeline(me, timeline, fork).map_err(|why| {
                refused!(
                    "Nothing was changed: {why}. Hint: recover from another node, or see \
                     docs/runbook.md#the-survivor-is-on-another-timeline"
                )
            })?;
        }
        let needs_promotion =
            on_disk.is_some() && !state.primacy.is_standby() && !state.is_confirmed_primary(me);
        if needs_promotion && (config.tags.nofailover || config.tags.failover_priority <= 0) {
            return Err(refused!(
                "Nothing was changed: the tags of {me} forbid its promotion. Hint: remove tags.nofailover and tags.failover_priority \
                 from {}, and stop the daemon if it is running",
                self.file.display()
            ));
        }
        let lost = state.lost_with_others(me);
        let text = warning(cluster, me, &state, found, lost.as_deref());
        console.print(&text)?;
        if lost.is_some() && !self.accept_data_loss {
            return Err(refused!(
                "Nothing was changed. Hint: use --accept-data-loss to accept the loss."
            ));
        }
        if !self.force {
            let typed = console.ask(&format!("Type the cluster name to confirm ({cluster})"), Some(""));
            if typed? != cluster {
                return Err(refused!("The cluster name does not match; nothing was changed."));
            }
        }
        let wait = lease::move_at(crate::cluster::Moment(0), None, state.wait_ttl_ms).0;
        let line = format!("Waiting {wait} ms for all leases granted by other nodes to expire.");
        console.say(&line)?;
        std::thread::sleep(Duration::from_millis(wait));
        state.survive(me, clock::wall_ms());
        Ok(envelope::seal(Kind::State, &state))
    }
}

/// The timeline on which this node's WAL ends, and where it began. `None` without data, or if the cutover of an upgrade or a restore has
/// yet to replace the data directory.
async fn read_timeline(
    config: &Config,
    state: &State,
) -> Result<Option<(Timeline, Option<Fork>)>, PostgresError> {
    let Some(section) = &config.postgresql else {
        return Ok(None);
    };
    let postgres = PostgresOps::check(config, section)?;
    if !matches!(postgres.data().inspect()?, DataDir::Present(control) if Some(control.system_id) == state.system_id)
    {
        return Ok(None);
    }
    let wal = postgres.wal();
    let timeline = wal.end(None).await?.map(|end| end.timeline);
    Ok(timeline
        .filter(|timeline| !(state.restores().next().is_some() && state.predates_restore(*timeline)))
        .map(|timeline| (timeline, wal.fork_of(timeline))))
}

/// What the operator must make sure of, and what is lost.
fn warning(cluster: &str, me: &MemberName, state: &State, found: &Recovered, lost: Option<&str>) -> String {
    let primary = match state.primacy.last() {
        Some((holder, _)) if holder == me => "This node is the last known primary".to_owned(),
        Some((holder, _)) => format!("The last known primary is {holder}"),
        None => "No primary is known".to_owned(),
    };
    let loss = match lost {
        Some(why) => format!("WRITES MAY BE LOST: {why}."),
        None => "Writes that exist only on other nodes are lost; in asynchronous mode this includes any WAL that the old \
        primary had not yet sent."
            .to_owned(),
    };
    let paused = match state.pause {
        Pause::Off => "",
        _ => {
            "The cluster is paused, so a primary on another node accepts writes until you stop it manually. This command ends \
            the pause only on this node.\n"
        }
    };
    format!(
        "This makes {me} the only member of cluster {cluster} and removes: {}.\n\
         {primary}; the local Raft log ends at entry {}.\n\
         Make sure that the other nodes are down and stay down, including PostgreSQL. If two of them are running, they may still \
             have their own primary; this command cannot detect such a split brain.\n\
         Raft log entries that this node has not received are lost.\n{paused}{loss}\n",
        found.given_up.join(", "),
        found.last_log,
    )
}
