//! `recover`: one survivor continues alone, because the majority is lost for good.
//!
//! The command edits the Raft directory, which the daemon must not have open, and contacts no other node. Acknowledged decisions and writes
//! can be lost by it, so it says so and asks for the cluster's name.

use crate::cli::{CliError, CommandStatus, Console, refused};
use crate::clock;
use crate::cluster::envelope::{self, Kind};
use crate::cluster::{MemberName, Pause, Settings, State};
use crate::config;
use crate::daemon::{DaemonError, raft_settings};
use crate::decide::lease;
use crate::node::machine::Replica;
use clap::Args;
use matriarch_raft::{Recovered, StartError};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;

/// Go on with this node alone, when the majority is lost for good.
#[derive(Args, Debug)]
pub struct Recover {
    /// The node file of the survivor, whose daemon is stopped or has printed this command
    file: PathBuf,
    /// Ask nothing
    #[arg(long)]
    force: bool,
    /// Go on although writes that were acknowledged to clients may be missing here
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
            self.edit(console, &settings.cluster, &me, found, &bytes)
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
            "{me} is the only voter of cluster {} now. Start its daemon unless that is running: it becomes primary, if it holds data.",
            settings.cluster
        ))?;
        for addr in &recovered.given_up {
            console.say(&format!(
                "The node at {addr} was given up. If it still has its old raft.data_dir, move that away before it starts again."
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
        me: &MemberName,
        found: &Recovered,
        bytes: &[u8],
    ) -> Result<Vec<u8>, CliError> {
        let mut state: State =
            envelope::open(Kind::State, bytes).map_err(|why| refused!("the agreed state: {why}"))?;
        let lost = state.lost_with_others(me);
        let text = warning(cluster, me, &state, found, lost.as_deref());
        console.print(&text)?;
        if lost.is_some() && !self.accept_data_loss {
            return Err(refused!(
                "Nothing was changed: say --accept-data-loss if that is accepted."
            ));
        }
        if !self.force {
            let typed = console.ask(
                &format!("Type the name of the cluster to go on ({cluster})"),
                Some(""),
            );
            if typed? != cluster {
                return Err(refused!(
                    "Nothing was changed: that is not the name of the cluster."
                ));
            }
        }
        let wait = lease::move_at(crate::cluster::Moment(0), None, state.wait_ttl_ms).0;
        let line = format!("Waiting {wait} ms, until every lease that the others granted is over.");
        console.say(&line)?;
        std::thread::sleep(Duration::from_millis(wait));
        state.survive(me, clock::wall_ms());
        Ok(envelope::seal(Kind::State, &state))
    }
}

/// What the operator must make sure of, and what is lost.
fn warning(cluster: &str, me: &MemberName, state: &State, found: &Recovered, lost: Option<&str>) -> String {
    let primary = match state.primacy.last() {
        Some((holder, _)) if holder == me => "this node was the last primary that it knows of".to_owned(),
        Some((holder, _)) => format!("the last primary that it knows of is {holder}"),
        None => "it knows of no primary".to_owned(),
    };
    let loss = match lost {
        Some(why) => format!("WRITES MAY BE LOST: {why}."),
        None => "Writes that only the others have are lost; in asynchronous mode that includes whatever the old primary had \
                 not sent yet."
            .to_owned(),
    };
    let paused = match state.pause {
        Pause::Off => "",
        _ => {
            "The cluster is paused: a primary elsewhere does not stop by itself, however long one waits. The pause ends here.\n"
        }
    };
    format!(
        "This makes {me} alone the whole of cluster {cluster}, and gives up: {}.\n\
         {primary}; its log ends at entry {}.\n\
         Be sure that the other nodes are down and stay down, PostgreSQL included. As long as two of them run they may still \
         have a primary of their own: then there are two, and this command cannot know.\n\
         What the others agreed on and this node has not heard of is lost.\n{paused}{loss}\n",
        found.given_up.join(", "),
        found.last_log,
    )
}
