//! `stop`: ends what outlives a daemon that has crashed, or was stopped during a pause.

use crate::cli::{CliError, CommandStatus, Console, block_on, refused};
use crate::node::PostgresOps;
use crate::rest_client::socket_names;
use crate::vip;
use clap::Args;
use matriarch_base::helper::{self, Channel, Names};
use matriarch_core::config::{self, Config};
use matriarch_guard::{Guard, GuardOptions, Signal};
use matriarch_postgres::CommitHold;
use matriarch_proxy::messages::{self, Event, Request};
use matriarch_watch::{Awaited, Latest};
use nix::unistd::{Gid, Uid};
use std::io::{self, ErrorKind};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::Duration;
use tokio::net::UnixStream;
use tokio::time::timeout;

/// Time for the proxy to exit, and for the guard to respond.
const HELPER_TIMEOUT: Duration = Duration::from_secs(10);
/// Time for a fast shutdown of PostgreSQL.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(120);

/// Stop the processes that this node's daemon has left running.
#[derive(Args, Debug)]
pub struct Stop {
    /// Configuration file of the node; its daemon must not be running
    file: PathBuf,
    /// Remove only the virtual IP and the proxy
    #[arg(long)]
    keep_postgres: bool,
}

impl Stop {
    pub(crate) fn execute(self, console: &mut Console<'_>) -> Result<CommandStatus, CliError> {
        let config = config::load(&self.file, &std::env::vars().collect())?.config;
        let dir = &config.raft.data_dir;
        let unusable = |why: io::Error| refused!("raft.data_dir: could not use {}: {why}", dir.display());
        block_on(async {
            let daemon = socket_names(config.name.as_str()).map_err(unusable)?;
            if connect(dir, &daemon).await.map_err(unusable)?.is_some() {
                return Err(refused!(
                    "the daemon of {} is running. Hint: run `systemctl stop matriarch` first",
                    config.name
                ));
            }
            if let Some(vip) = &config.vip
                && vip::drop_now(vip).await.map_err(|why| refused!("{why}"))?
            {
                console.say(&format!("Removed virtual IP {}.", vip.address))?;
            }
            become_owner_of(dir).map_err(unusable)?;
            if let Some(proxy) = connect(dir, &messages::NAMES).await.map_err(unusable)? {
                stop_proxy(proxy).await?;
                console.say("Stopped the proxy.")?;
            }
            if self.keep_postgres {
                unset_commit_hold(&config)?;
            } else {
                stop_postgres(&config, console).await?;
            }
            Ok(CommandStatus::Success)
        })
    }
}

/// `None` if no process listens on this socket.
async fn connect(dir: &Path, names: &Names) -> io::Result<Option<UnixStream>> {
    match helper::connect_unchecked(dir, names).await {
        Err(why) if matches!(why.kind(), ErrorKind::NotFound | ErrorKind::ConnectionRefused) => Ok(None),
        stream => stream.map(Some),
    }
}

/// Root continues as the user of the helper processes, because their clients trust no other.
fn become_owner_of(dir: &Path) -> io::Result<()> {
    if Uid::effective().is_root() && dir.try_exists()? {
        let owner = std::fs::metadata(dir)?;
        nix::unistd::setgid(Gid::from_raw(owner.gid()))?;
        nix::unistd::setuid(Uid::from_raw(owner.uid()))?;
    }
    Ok(())
}

async fn stop_proxy(stream: UnixStream) -> Result<(), CliError> {
    let mut proxy = Channel::new(stream);
    let exited = async {
        proxy.send(&Request::Stop(0), HELPER_TIMEOUT).await?;
        while proxy.receive::<Event>().await.is_ok() {}
        Ok::<_, io::Error>(())
    };
    match timeout(HELPER_TIMEOUT, exited).await {
        Ok(Ok(())) => Ok(()),
        _ => Err(refused!(
            "the proxy did not stop. Hint: kill the process matriarch-proxy"
        )),
    }
}

/// A server that runs on without Matriarch must not depend on its files.
fn unset_commit_hold(config: &Config) -> Result<(), CliError> {
    let Some(section) = &config.postgresql else {
        return Ok(());
    };
    PostgresOps::check(config, section)
        .and_then(|postgres| CommitHold::new(&postgres, &config.raft.data_dir).unset())
        .map_err(|why| refused!("could not remove the commit hold from session_preload_libraries: {why}"))
}

async fn stop_postgres(config: &Config, console: &mut Console<'_>) -> Result<(), CliError> {
    let Some(section) = &config.postgresql else {
        return Ok(());
    };
    let failed = |why: &dyn std::fmt::Display| {
        refused!(
            "could not stop PostgreSQL: {why}. Hint: run `pg_ctl stop -D {}`",
            matriarch_core::text::shell_word(section.data_dir.display())
        )
    };
    let options = GuardOptions {
        dir: config.raft.data_dir.clone(),
        data_dir: Some(section.data_dir.clone()),
        exe: helper::installed_binary().map_err(|why| failed(&why))?.to_owned(),
    };
    let found = timeout(HELPER_TIMEOUT, Guard::find(options)).await;
    let found = found.map_err(|_| failed(&"its guard does not respond"))?;
    if let Some(guard) = found.map_err(|why| failed(&why))? {
        let mut state = guard.watch();
        if state.latest().postmaster.is_some() {
            console.say("Stopping PostgreSQL.")?;
            guard.signal(Signal::SIGINT).await.map_err(|why| failed(&why))?;
            let gone = state.when(|state| state.postmaster.is_none() && state.clean);
            let _ = timeout(SHUTDOWN_TIMEOUT, gone)
                .await
                .map_err(|_| failed(&"it is still shutting down"))?;
        }
        if state.latest().clean {
            guard.disarm();
            let _ = timeout(HELPER_TIMEOUT, state.when(|state| state.armed.is_none())).await;
            guard
                .quit()
                .await
                .map_err(|why| refused!("could not stop the guard: {why}"))?;
        }
    }
    // SIGCONT only counts the processes.
    let is_created = section.data_dir.try_exists().map_err(|why| failed(&why))?;
    if is_created
        && matriarch_guard::signal_all(section.data_dir.clone(), Signal::SIGCONT)
            .map_err(|why| failed(&why))?
            > 0
    {
        return Err(failed(&"it was not started by Matriarch"));
    }
    console.say("PostgreSQL and the guard are not running.")
}
