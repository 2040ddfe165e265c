//! The daemon's handle to its guard.

use super::link::{self, Call};
use super::page::Page;
use super::wire::{Adoption, Launch, RequestKind, Settings};
use super::{GuardError, GuardState, Messenger, Signal, StartSpec, WatchdogOrder};
use matriarch_core::cluster::{Epoch, Lsn, Moment};
use nix::unistd::{AccessFlags, Gid, Uid, User};
use std::ffi::{CString, OsStr};
use std::path::PathBuf;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;
use tokio::sync::{mpsc, oneshot, watch};

/// Timeouts of the requests in milliseconds. A start or a kill first waits until every process is gone.
const QUICK_MS: u64 = 2000;
const START_MS: u64 = 15_000;
const KILL_ALL_MS: u64 = 15_000;

/// The location of the guard and of what it guards.
#[derive(Clone, Debug)]
pub struct GuardOptions {
    /// The Raft data directory, which contains the guard's socket.
    pub dir: PathBuf,
    /// PostgreSQL's data directory, so that a new guard can find orphans in it before the first start.
    pub data_dir: Option<PathBuf>,
    /// The path of the `matriarch` program.
    pub exe: PathBuf,
}

/// A handle to the guard, shared by its clones. The guard outlives the last handle, with its postmaster and its deadline.
#[derive(Clone, Debug)]
pub struct Guard {
    shared: Arc<Shared>,
    calls: mpsc::Sender<Call>,
    state: watch::Receiver<GuardState>,
}

/// The state shared by the handle and its background task.
#[derive(Debug, Default)]
pub(super) struct Shared {
    connection: Mutex<Option<Connected>>,
}

#[derive(Debug)]
struct Connected {
    page: Page,
    pid: i32,
}

impl Shared {
    pub(super) fn connect(&self, page: Page, pid: i32) {
        *self.lock() = Some(Connected { page, pid });
    }

    pub(super) fn disconnect(&self) {
        *self.lock() = None;
    }

    fn lock(&self) -> std::sync::MutexGuard<'_, Option<Connected>> {
        self.connection.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Guard {
    /// Connects to the running guard of `dir`, or spawns one. From then on, a background task reconnects or respawns
    /// whenever the connection breaks.
    pub async fn attach(options: GuardOptions) -> Result<Self, GuardError> {
        let shared = Arc::new(Shared::default());
        let (calls, receiver) = mpsc::channel(32);
        let state = link::begin(options, shared.clone(), receiver).await?;
        Ok(Self { shared, calls, state })
    }

    /// A receiver of the guard's state, which is notified of every change.
    pub fn watch(&self) -> watch::Receiver<GuardState> {
        self.state.clone()
    }

    /// The process id of the connected guard.
    pub fn pid(&self) -> Option<i32> {
        self.shared.lock().as_ref().map(|connected| connected.pid)
    }

    /// Sets or extends the deadline of an epoch; never shortens it. An extension needs no system call.
    ///
    /// Before a start or a promotion under a new epoch, wait until [`GuardState::armed`] shows it.
    ///
    /// # Errors
    /// The deadline is not in force: the caller must not become or stay writable.
    pub fn arm(&self, epoch: Epoch, deadline: Moment) -> Result<(), GuardError> {
        let is_new = self
            .shared
            .lock()
            .as_ref()
            .ok_or(GuardError::Absent)?
            .page
            .arm(epoch, deadline)?;
        if is_new {
            self.wake_guard();
        }
        Ok(())
    }

    /// Removes the deadline: PostgreSQL runs as a standby or is stopped. Has no effect once the fence has begun. Never call
    /// it while a writable PostgreSQL runs.
    pub fn disarm(&self) {
        if self
            .shared
            .lock()
            .as_ref()
            .is_some_and(|connected| connected.page.disarm())
        {
            self.wake_guard();
        }
    }

    /// The number of the guard's ticks, which stops when the guard hangs. Two ticks are at most 100 ms apart while a
    /// postmaster runs or a deadline is armed, one second otherwise. Zero without a connection.
    pub fn heartbeat(&self) -> u64 {
        self.shared
            .lock()
            .as_ref()
            .map_or(0, |connected| connected.page.heartbeat())
    }

    /// Kills orphans in the data directory, starts a postmaster and returns its process id.
    pub async fn start(&self, spec: StartSpec) -> Result<i32, GuardError> {
        let launch =
            tokio::task::spawn_blocking(move || prepare_launch(spec, std::env::var_os("HOME").as_deref()))
                .await
                .map_err(|_| GuardError::Lost)??;
        self.ask("start", RequestKind::Start(launch), START_MS).await
    }

    /// Adopts a running postmaster that another program started in this data directory: it is watched, signalled and fenced
    /// like one that the guard started. But it is not the guard's child, so it does not die with the guard.
    pub async fn adopt(&self, pid: i32, data_dir: PathBuf) -> Result<(), GuardError> {
        let adoption = Adoption { pid, data_dir };
        self.ask("adopt", RequestKind::Adopt(adoption), QUICK_MS)
            .await
            .map(drop)
    }

    /// Makes the guard stop controlling PostgreSQL until a daemon connects again: while the cluster is paused, others may
    /// stop and start it. Refused while a deadline is armed.
    pub async fn release(&self) -> Result<(), GuardError> {
        self.ask("release", RequestKind::Release, QUICK_MS)
            .await
            .map(drop)
    }

    /// Sends a signal to the postmaster.
    pub async fn signal(&self, signal: Signal) -> Result<(), GuardError> {
        self.ask("signal", RequestKind::Signal(signal as i32), QUICK_MS)
            .await
            .map(drop)
    }

    /// Kills the postmaster and every process of the data directory; returns when none is left.
    pub async fn kill_all(&self) -> Result<(), GuardError> {
        self.ask("kill_all", RequestKind::KillAll, KILL_ALL_MS)
            .await
            .map(drop)
    }

    /// Replaces the guard's settings; a new guard needs them again.
    pub async fn order(
        &self,
        messenger: Option<Messenger>,
        watchdog: Option<WatchdogOrder>,
    ) -> Result<(), GuardError> {
        let settings = Settings { messenger, watchdog };
        self.ask("order", RequestKind::Configure(settings), QUICK_MS)
            .await
            .map(drop)
    }

    /// Records a position near the end of the WAL, from which the messenger reads it if the daemon is gone. Needs no system
    /// call.
    pub fn note_position(&self, position: Lsn) {
        if let Some(connected) = self.shared.lock().as_ref() {
            connected.page.note_position(position);
        }
    }

    /// Like [`attach`](Self::attach), but starts no guard if none is running.
    pub async fn find(options: GuardOptions) -> Result<Option<Self>, GuardError> {
        match matriarch_base::helper::connect_unchecked(&options.dir, &crate::wire::NAMES).await {
            Ok(stream) => drop(stream),
            Err(_) => return Ok(None),
        }
        Self::attach(options).await.map(Some)
    }

    /// Makes the guard exit; refused while a postmaster runs or a deadline is armed.
    pub async fn quit(self) -> Result<(), GuardError> {
        self.ask("quit", RequestKind::Quit, QUICK_MS).await.map(drop)
    }

    /// Makes the guard read the lease page now. If the queue is full or no guard is connected, its next tick does.
    fn wake_guard(&self) {
        let (answer, _) = oneshot::channel();
        let _ = self.calls.try_send(Call {
            ask: RequestKind::ReadLease,
            answer,
        });
    }

    async fn ask(&self, what: &'static str, ask: RequestKind, ms: u64) -> Result<i32, GuardError> {
        let (answer, answered) = oneshot::channel();
        let asked = async {
            self.calls
                .send(Call { ask, answer })
                .await
                .map_err(|_| GuardError::Absent)?;
            answered.await.map_err(|_| GuardError::Lost)?
        };
        let within = tokio::time::timeout(Duration::from_millis(ms), asked).await;
        within.unwrap_or(Err(GuardError::TimedOut { what, ms }))
    }
}

/// Whether the directory HOME is accessible. After `sudo` or `setpriv` it may be root's: libpq then fails at every
/// connection to the primary.
fn may_enter(home: Option<&OsStr>) -> bool {
    home.is_none_or(|home| nix::unistd::eaccess(home, AccessFlags::X_OK).is_ok())
}

/// Looks up the user's groups and home directory in the daemon: name services may wait for a network, which the guard must
/// never do.
fn prepare_launch(mut spec: StartSpec, home: Option<&OsStr>) -> Result<Launch, GuardError> {
    let user = spec.user;
    let env = &mut spec.env;
    let uid = user.map_or_else(Uid::effective, |(uid, _)| Uid::from_raw(uid));
    let account = User::from_uid(uid).ok().flatten();
    if let Some(account) = &account
        && (user.is_some() || !may_enter(home))
    {
        let home = account.dir.to_string_lossy().into_owned();
        for (variable, value) in [
            ("HOME", &home),
            ("USER", &account.name),
            ("LOGNAME", &account.name),
        ] {
            if !env.iter().any(|(set, _)| set == variable) {
                env.push((variable.to_owned(), value.clone()));
            }
        }
    }
    let groups = user.map_or_else(Vec::new, |(_, gid)| {
        let name = account.and_then(|account| CString::new(account.name).ok());
        let groups = nix::unistd::getgrouplist(&name.unwrap_or_default(), Gid::from_raw(gid));
        let groups = groups.map(|groups| groups.iter().map(|group| group.as_raw()).collect());
        groups.unwrap_or_else(|_| vec![gid])
    });
    for path in [&spec.program, &spec.data_dir] {
        if path.to_str().is_none() || !path.is_absolute() {
            let why = format!("{} must be an absolute path in UTF-8", path.display());
            return Err(GuardError::Refused(why));
        }
    }
    Ok(Launch { spec, groups })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_inaccessible_home_directory_is_not_inherited() {
        let spec = || StartSpec {
            program: "/bin/true".into(),
            args: Vec::new(),
            env: Vec::new(),
            data_dir: "/".into(),
            user: None,
            epoch: None,
        };
        let own = User::from_uid(Uid::effective()).unwrap().unwrap().dir;
        let prepared = prepare_launch(spec(), Some(OsStr::new("/nonexistent"))).unwrap();
        assert!(
            prepared
                .spec
                .env
                .contains(&("HOME".to_owned(), own.display().to_string()))
        );
        assert!(
            prepare_launch(spec(), Some(OsStr::new("/")))
                .unwrap()
                .spec
                .env
                .is_empty(),
            "it inherits its own"
        );
    }
}
