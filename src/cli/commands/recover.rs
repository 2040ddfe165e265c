//! `recover`: one survivor continues alone, because the majority is lost for good.
//!
//! The command edits the Raft directory, which the daemon must not have open, and contacts no other node. Acknowledged decisions and writes
//! can be lost by it, so it prints a warning and asks for the cluster's name.

use super::strict::{StrictChoice, is_strict};
use crate::cli::{CliError, CommandStatus, Console, block_on, refused};
use crate::daemon::{DaemonError, raft_settings};
use crate::node::PostgresOps;
use crate::node::ledger::Ledger;
use crate::node::machine::Replica;
use clap::Args;
use matriarch_base::clock;
use matriarch_core::cluster::envelope::{self, Kind};
use matriarch_core::cluster::survivor::SurvivorData;
use matriarch_core::cluster::{MemberName, Pause, Settings, State};
use matriarch_core::config::{self, APPLY_DELAY, Config, Effective};
use matriarch_core::decide::lease;
use matriarch_core::decide::sync_defaults::SUSPENDED;
use matriarch_core::node::LastSeen;
use matriarch_postgres::{DataDir, Postgres, PostgresError};
use matriarch_raft::{Recovered, StartError};
use std::collections::BTreeMap;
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
    /// Accept the loss of commits that only other nodes have; without it, only the consequences are shown
    #[arg(long)]
    accept_data_loss: bool,
    #[command(flatten)]
    strict: StrictChoice,
}

impl Recover {
    pub(crate) fn execute(self, console: &mut Console<'_>) -> Result<CommandStatus, CliError> {
        let loaded = config::load(&self.file, &std::env::vars().collect())?;
        let settings = raft_settings(&loaded.config, false, true);
        let me = loaded.config.name.clone();
        let (state, _state) = watch::channel(Arc::new(State::default()));
        let (rules, _rules) = watch::channel(Arc::new(Settings::default()));
        let machine = Box::new(Replica::new(state, rules, None));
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
        let next = match loaded.config.postgresql {
            Some(_) => "check with `matriarch list` that it becomes the leader",
            None => "bring back a node that has data, because a witness cannot become primary",
        };
        console.say(&format!(
            "{me} is now the only voter of cluster {}. Start its daemon if it is not running, and {next}.",
            settings.cluster
        ))?;
        for addr in &recovered.given_up {
            console.say(&format!(
                "The node at {addr} was removed from the Raft group. If it still has its old raft.data_dir, move that \
                 directory away before starting the node again. Its data is then rewound or replaced, so copy it first if you need commits \
                 that only that node has."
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
        let state: State = envelope::open(Kind::State, bytes)
            .map_err(|why| refused!("could not decode the cluster state: {why}"))?;
        let me = &config.name;
        let (_, facts) = Ledger::open(&config.raft.data_dir).map_err(|why| refused!("{why}"))?;
        let settings = config::settings(&state.config).unwrap_or_default();
        let data = match facts.doing {
            Some(_) => SurvivorData::Unusable("a clone, rewind or restore was interrupted".to_owned()),
            None => block_on(async {
                let read = read_data(config, &settings).await;
                read.map_err(|why| refused!("Nothing was changed: could not read the data of {me}: {why}"))
            })?,
        };
        let (mut next, warnings) = state
            .recovered(me, &config.tags, &data, clock::wall_ms())
            .map_err(|why| {
                refused!("Nothing was changed: {why}. Hint: see docs/runbook.md#the-survivor-is-refused")
            })?;
        console.print(&consequences(cluster, me, &state, found))?;
        for warning in warnings {
            console.say(&format!("WARNING: {warning}."))?;
        }
        const EVENT: &str = "another node has joined, and has been rewound or cloned";
        let is_asked = self.accept_data_loss && !self.force;
        let will_wait = is_strict(&settings) && settings.standby_cluster.is_none();
        if will_wait && self.strict.decide(EVENT, !is_asked, console)? {
            let change = serde_json::json!({SUSPENDED: true}).to_string();
            let suspended = config::amended(&next.config, &change, false)
                .map_err(|why| refused!("Nothing was changed: {why}"))?;
            next.config = suspended.unwrap_or(next.config);
        }
        if !self.accept_data_loss {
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
        let wait = lease::move_at(matriarch_core::cluster::Moment(0), None, state.wait_ttl_ms).0;
        let line = format!("Waiting {wait} ms for all leases granted by other nodes to expire.");
        console.say(&line)?;
        std::thread::sleep(Duration::from_millis(wait));
        // The survivor continues with the WAL that it has.
        let seen = config.raft.data_dir.join(LastSeen::FILE);
        matriarch_base::durable::remove(&seen)
            .map_err(|why| refused!("could not remove {}: {why}", seen.display()))?;
        Ok(envelope::seal(Kind::State, &next))
    }
}

async fn read_data(config: &Config, settings: &Settings) -> Result<SurvivorData, PostgresError> {
    let Some(section) = &config.postgresql else {
        return Ok(SurvivorData::Witness);
    };
    let postgres = PostgresOps::check(config, section)?;
    let effective = config::effective(section, &config.scope, settings, postgres.version().major);
    let wal = postgres.wal();
    Ok(match postgres.data().inspect()? {
        DataDir::Absent | DataDir::Empty => {
            SurvivorData::Unusable(format!("{} is missing or empty", section.data_dir.display()))
        }
        DataDir::Incomplete(why) | DataDir::NotOurs(why) => SurvivorData::Unusable(why),
        DataDir::Present(_) if is_delayed(&postgres, &effective)? => SurvivorData::Delayed,
        DataDir::Present(control) => match wal.end(None).await? {
            None => SurvivorData::Unusable("its WAL has no valid record".to_owned()),
            Some(end) => SurvivorData::Present {
                system_id: control.system_id,
                timeline: end.timeline,
                fork: wal.fork_of(end.timeline),
                archived: postgres
                    .highest_archived_timeline(&effective, end.timeline)
                    .await?,
            },
        },
    })
}

/// Whether the next start would delay replay: by `ALTER SYSTEM`, else by the configuration, else by PostgreSQL's own files.
pub(super) fn is_delayed(postgres: &Postgres, effective: &Effective) -> Result<bool, PostgresError> {
    let own = postgres.conf().value(APPLY_DELAY)?;
    let own = BTreeMap::from_iter(own.map(|delay| (APPLY_DELAY.to_owned(), delay)));
    let sets = [
        &postgres.conf().altered(),
        &effective.recovery,
        &effective.parameters,
        &own,
    ];
    Ok(config::delays_replay(sets) == Some(true))
}

/// What the operator must make sure of, and what is lost.
fn consequences(cluster: &str, me: &MemberName, state: &State, found: &Recovered) -> String {
    let primary = match state.primacy.last() {
        Some((holder, _)) if holder == me => "This node is the last known primary".to_owned(),
        Some((holder, _)) => format!("The last known primary is {holder}"),
        None => "No primary is known".to_owned(),
    };
    let removed = match found.given_up.as_slice() {
        [] => String::new(),
        others => format!(" and removes {}", others.join(", ")),
    };
    let paused = match state.pause {
        Pause::Off => "",
        _ => {
            "The cluster is paused, so a primary on another node accepts writes until you stop it manually. This command ends \
            the pause only on this node.\n"
        }
    };
    format!(
        "This makes {me} the only voter of cluster {cluster}{removed}.\n\
         {primary}; the local Raft log ends at entry {}.\n\
         Make sure that the other nodes are down and stay down, including PostgreSQL. If they form a majority, they may still \
             have their own primary; this command cannot detect such a split brain.\n\
         ACKNOWLEDGED COMMITS MAY BE LOST, even with synchronous replication: the other nodes may have continued without this one. \
             Configuration changes that it has not received are lost too, and unlogged tables are emptied.\n{paused}",
        found.last_log,
    )
}
