//! `matriarch demo`: three nodes on this machine, a live table, and the process ids to kill.
//!
//! ```text
//!   Workspace       a temporary directory, three node files, free ports
//!   Daemons         three `matriarch run` as children; one that dies is restarted after 3 s, as systemd would
//!   TestWriter      a client that commits one row after another and measures interruptions
//!   Screen          instructions once, then a block that is rewritten in place (plain lines without a terminal)
//! ```
//!
//! Apart from that restart the demo makes no decision and repairs nothing. Ctrl-C (or SIGTERM, or a closed terminal)
//! stops the daemons with their PostgreSQL, kills what is left, and removes the directory.
//!
//! If the demo is killed with SIGKILL, the kernel sends SIGTERM to the daemons, and only the directory remains.

mod daemons;
mod screen;
mod setup;
mod status;

use crate::cli::signals::StopSignals;
use crate::cli::writer::TestWriter;
use crate::cli::{CliError, block_on, refused};
use clap::Args;
use daemons::Daemons;
use matriarch_base::clock;
use matriarch_base::tls::client::Verification;
use matriarch_core::cluster::Moment;
use screen::{Frame, Screen, say};
use setup::Workspace;
use std::net::Ipv4Addr;
use std::time::Duration;

/// Interval between two updates of the screen.
const TICK: Duration = Duration::from_millis(250);
/// Time within which three empty nodes must have formed a cluster.
const FORMING_DEADLINE_MS: u64 = 120_000;

/// Run a three-node demo cluster on this host to try out failover
#[derive(Args, Debug)]
pub struct Demo {
    /// Loopback address on which the three nodes listen
    #[arg(long, default_value_t = Ipv4Addr::LOCALHOST)]
    address: Ipv4Addr,
}

impl Demo {
    pub(crate) fn execute(self) -> Result<(), CliError> {
        block_on(run(self.address))
    }
}

/// Runs the demo until the user ends it.
async fn run(address: Ipv4Addr) -> Result<(), CliError> {
    let mut signals = StopSignals::listen()?;
    let workspace = Workspace::create(address)?;
    let outcome = match Daemons::start(&workspace) {
        Ok(mut daemons) => {
            let outcome = show(&workspace, &mut daemons, &mut signals).await;
            say("\nStopping everything ...");
            daemons.end().await;
            outcome
        }
        Err(error) => Err(error),
    };
    workspace.remove();
    if outcome.is_ok() {
        say(&format!(
            "Stopped all processes and removed {}.",
            workspace.dir.display()
        ));
    }
    outcome
}

/// Updates the screen until the user ends the demo or the nodes fail to form a cluster.
async fn show(
    workspace: &Workspace,
    daemons: &mut Daemons,
    signals: &mut StopSignals,
) -> Result<(), CliError> {
    let mut screen = Screen::new();
    say(&format!(
        "Starting three nodes in {} ...",
        workspace.dir.display()
    ));
    let hosts = workspace.nodes.iter().map(|node| {
        let mut config = tokio_postgres::Config::new();
        config
            .host(node.address.to_string())
            .port(node.proxy)
            .user("postgres")
            .password(&node.secret)
            .dbname("postgres")
            .application_name("matriarch demo");
        (node.name.clone(), config)
    });
    let writer = TestWriter::start(hosts.collect(), Verification::Anybody, None)?;
    let begun = clock::now();
    let mut has_formed = false;
    let mut system_id = None;
    let mut tick = tokio::time::interval(TICK);
    tick.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    loop {
        tokio::select! {
            () = signals.received() => return Ok(()),
            _ = tick.tick() => {}
        }
        for event in daemons.restart_dead(has_formed)? {
            screen.event(event);
        }
        let view = status::cluster_view(workspace, system_id.take()).await;
        system_id.clone_from(&view.system_id);
        if !has_formed && view.is_complete() && writer.stats().rows > 0 {
            has_formed = true;
            screen.introduce(workspace);
        }
        if has_formed {
            screen.draw(&Frame {
                view: &view,
                daemons,
                writes: writer.stats(),
            });
        } else {
            check_progress(begun, daemons)?;
        }
    }
}

fn check_progress(begun: Moment, daemons: &Daemons) -> Result<(), CliError> {
    if clock::now().since(begun) < FORMING_DEADLINE_MS {
        return Ok(());
    }
    Err(refused!(
        "the three nodes did not form a cluster within {} s; last log lines:\n{}",
        FORMING_DEADLINE_MS / 1000,
        daemons.log_tail()
    ))
}
