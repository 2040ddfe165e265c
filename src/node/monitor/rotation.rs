//! Takes this node's part in a rotation of the passwords (`docs/design.md`, "Rotating the passwords").

use super::Input;
use crate::node::periodic::{Change, Check};
use matriarch_core::cluster::{
    Failure, PasswordRotation, RotationStage, RotationStatus, Timeline, WalSender, permanent,
};
use matriarch_core::config::{self, Config, NewPasswords, SocketAddress};
use nix::sys::signal::{Signal, kill};
use nix::sys::socket::{getsockopt, sockopt::PeerCredentials};
use nix::unistd::Pid;
use std::io::{self, Write};
use std::os::unix::fs::MetadataExt;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use tempfile::NamedTempFile;
use tokio::task::spawn_blocking;

/// The pause between two attempts, ms. Each new step begins at once.
const PAUSE_MS: u64 = 1_000;
const IDLE_MS: u64 = 60_000;
/// PgBouncer's `auth_file`, beside the node file.
const PGBOUNCER_USERS: &str = "pgbouncer-users.txt";

#[derive(Default)]
pub(super) struct Rotation {
    is_under_way: bool,
    /// Whether the trial has succeeded. It is not repeated, because the confirmation may never come.
    is_ready: bool,
    /// The postmaster and the timeline on which the roles have got the new passwords.
    altered: Option<(Option<i32>, Option<Timeline>)>,
}

impl Check for Rotation {
    type Input = Input;
    type Value = Option<RotationStatus>;
    const SUBJECT: &str = "the new passwords";
    const DEADLINE_MS: u64 = 60_000;

    fn compare(before: &Input, now: &Input) -> Change {
        let salt = |input: &Input| Some(input.settings.postgresql.rotation.as_ref()?.salt.clone());
        let is_same = before.settings.postgresql.rotation == now.settings.postgresql.rotation
            && before.has_rotated == now.has_rotated
            && Arc::ptr_eq(&before.config, &now.config);
        match Change::of_subject(salt(before), salt(now)) {
            Change::Irrelevant if !is_same => Change::Urgent,
            change => change,
        }
    }

    fn reset(&mut self) {
        *self = Self::default();
    }

    fn pause_ms(&self) -> u64 {
        if self.is_under_way { PAUSE_MS } else { IDLE_MS }
    }

    async fn run(&mut self, input: &Arc<Input>) -> Result<Self::Value, Failure> {
        let Some((rotation, _)) = input
            .settings
            .postgresql
            .rotation
            .as_ref()
            .zip(input.postgres.as_ref())
        else {
            return Ok(None);
        };
        self.is_under_way = true;
        let mut status = RotationStatus {
            id: rotation.id(),
            ..RotationStatus::default()
        };
        if let Err(why) = self.advance(input, rotation, &mut status).await {
            status.error = Some(why.to_string());
        }
        Ok(Some(status))
    }
}

impl Rotation {
    async fn advance(
        &mut self,
        input: &Input,
        rotation: &PasswordRotation,
        status: &mut RotationStatus,
    ) -> Result<(), Failure> {
        let new = input
            .config
            .new_passwords(&rotation.salt)
            .map_err(Failure::permanent)?;
        status.digest.clone_from(&new.digest);
        let (config, passwords) = (input.config.clone(), new.clone());
        let prepare = move || prepared(&config, &passwords);
        if !rotation.is_confirmed {
            if let Some(why) = obstacle(input, &new) {
                return Err(permanent!("{why}"));
            }
            if !self.is_ready {
                let config = input.config.clone();
                let trial = move || prepare().and_then(|_| reload_pgbouncer(&config));
                spawn_blocking(trial).await.map_err(Failure::transient)??;
                require_users_file(&input.config).await?;
                self.is_ready = true;
            }
            return Ok(());
        }
        // A failover can lose the change, so each primary makes it again.
        if let Some((ops, probe)) = input
            .server
            .as_ref()
            .filter(|(_, probe)| !probe.in_recovery && input.is_holder)
        {
            let server = Some((input.postmaster, probe.timeline));
            if self.altered != server {
                ops.postgres.set_passwords(&ops.session, &new.by_role).await?;
                tracing::info!("the roles that Matriarch uses have new passwords");
                self.altered = server;
            }
        }
        if input.config.has_passwords(&new) {
            status.stage = RotationStage::Done;
        } else if self.altered.is_some() || input.has_rotated {
            status.stage = RotationStage::Altered;
            let config = input.config.clone();
            let replace = move || {
                let (users, node_file) = prepare()?;
                // The node file is last, so that all of this is repeated after an interruption.
                if let Some(users) = users {
                    commit(users)?;
                    reload_pgbouncer(&config)?;
                }
                commit(node_file)
            };
            spawn_blocking(replace).await.map_err(Failure::transient)??;
            kill(Pid::this(), Signal::SIGHUP).map_err(Failure::transient)?;
        }
        Ok(())
    }
}

/// Names a server that has these roles too, and would not get their passwords in time.
fn obstacle(input: &Input, new: &NewPasswords) -> Option<&'static str> {
    let is_foreign = |sender: &WalSender| {
        let mut members = input.state.members.values();
        matches!(sender.state.as_str(), "streaming" | "catchup")
            && new.by_role.contains_key(&sender.usename)
            && !members.any(|it| it.info.name.as_str() == sender.application_name)
    };
    let mut senders = input.server.iter().flat_map(|(_, probe)| &probe.walsenders);
    let is_delayed =
        |(ops, _): &(crate::node::PostgresOps, _)| ops.effective(&input.settings).delays_replay();
    if input.is_standby_cluster || !input.state.remote_clusters.is_empty() {
        Some("the cluster shares its passwords with another site. Hint: see docs/how-to/change-passwords.md")
    } else if senders.any(is_foreign) {
        Some(
            "a server or program that is not a member streams from it with one of these roles. Hint: see docs/how-to/change-passwords.md",
        )
    } else if input.state.running().next().is_some() || input.state.upgrade().is_some() {
        Some("a procedure is in progress. Hint: see `matriarch procedure list`")
    } else if input.server.as_ref().is_none_or(is_delayed) {
        Some("its server is not running, or delays its replay")
    } else {
        None
    }
}

/// A temporary file, and the file that it is to replace.
type Successor = (NamedTempFile, PathBuf);

/// The socket of the PgBouncer of `init`.
fn pgbouncer_socket(config: &Config) -> Option<PathBuf> {
    let section = config.notify.generated_pgbouncer()?;
    section.addresses.iter().find_map(|address| match address {
        SocketAddress::Path(dir) => Some(dir.join(format!(".s.PGSQL.{}", section.port))),
        SocketAddress::Tcp(..) => None,
    })
}

/// Fails unless the running PgBouncer reads its password from the file that will be replaced.
async fn require_users_file(config: &Config) -> Result<(), Failure> {
    let Some(section) = config.notify.generated_pgbouncer() else {
        return Ok(());
    };
    let ours = config.path.with_file_name(PGBOUNCER_USERS);
    for address in &section.addresses {
        let found = crate::notify::pgbouncer_setting(section, address, "auth_file").await;
        let found = found.map_err(|why| permanent!("could not read PgBouncer's settings: {why}"))?;
        if Path::new(&found).canonicalize().ok() != ours.canonicalize().ok() {
            return Err(permanent!(
                "PgBouncer's auth_file is {found}. Hint: set it to {}",
                ours.display()
            ));
        }
    }
    Ok(())
}

/// Signals the process that listens there, because its console may want either password. One that is not running reads the file when it starts.
fn reload_pgbouncer(config: &Config) -> Result<(), Failure> {
    let Some(stream) = pgbouncer_socket(config).and_then(|path| UnixStream::connect(path).ok()) else {
        return Ok(());
    };
    let failed = |why| permanent!("could not reload PgBouncer: {why}");
    match getsockopt(&stream, PeerCredentials).map_err(failed)?.pid() {
        // It is in another PID namespace.
        0 => Err(failed(nix::Error::ESRCH)),
        pid => kill(Pid::from_raw(pid), Signal::SIGHUP).map_err(failed),
    }
}

/// Writes the new contents of PgBouncer's file and of the node file beside them; blocking.
fn prepared(config: &Config, new: &NewPasswords) -> Result<(Option<Successor>, Successor), Failure> {
    let failed = |path: &Path, why: io::Error| permanent!("could not replace {}: {why}", path.display());
    let read = |path: &Path| std::fs::read_to_string(path).map_err(|why| failed(path, why));
    let mut users = None;
    if config.notify.generated_pgbouncer().is_some() {
        if pgbouncer_socket(config).is_none() {
            return Err(permanent!(
                "notify.pgbouncer.address must be the directory of PgBouncer's socket"
            ));
        }
        let path = config.path.with_file_name(PGBOUNCER_USERS);
        if let Some(text) = new.pgbouncer_users(&read(&path)?) {
            users = Some(successor(&path, &text).map_err(|why| failed(&path, why))?);
        }
    }
    let path = &config.path;
    let text = config
        .with_passwords(&read(path)?, new)
        .map_err(Failure::permanent)?;
    let node_file = successor(path, &text).map_err(|why| failed(path, why))?;
    match config::load(node_file.0.path(), &std::env::vars().collect()) {
        Ok(loaded) if loaded.config.has_passwords(new) => Ok((users, node_file)),
        Ok(_) => Err(permanent!(
            "a password is set by the environment, or under an old key"
        )),
        Err(_) => Err(permanent!(
            "{} is invalid. Hint: run `matriarch check`",
            path.display()
        )),
    }
}

/// A temporary file with this text and with the owner and the mode of `path`.
fn successor(path: &Path, text: &str) -> io::Result<Successor> {
    let path = path.canonicalize()?;
    let meta = path.metadata()?;
    let mut file = NamedTempFile::new_in(path.parent().unwrap_or(&path))?;
    file.write_all(text.as_bytes())?;
    std::os::unix::fs::fchown(file.as_file(), Some(meta.uid()), Some(meta.gid()))?;
    file.as_file().set_permissions(meta.permissions())?;
    file.as_file().sync_all()?;
    Ok((file, path))
}

fn commit((file, path): Successor) -> Result<(), Failure> {
    let renamed = file.persist(&path).map_err(|why| why.error);
    let synced = renamed.and_then(|_| matriarch_base::durable::sync_parent(&path));
    synced.map_err(|why| permanent!("could not replace {}: {why}", path.display()))
}
