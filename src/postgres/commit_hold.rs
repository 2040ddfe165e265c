//! Installs the library of `src/hold`, and makes the sessions of the member's server load it (`docs/design.md`, section 6).
//!
//! ```text
//!   postgresql.conf --include_if_exists--> <dir>/matriarch_hold.conf --session_preload_libraries--> <dir>/matriarch_hold.so
//!                                                                    --dynamic_library_path------> <dir>/matriarch_hold.d
//!   the postmaster's LD_PRELOAD --> <dir>/matriarch_preload.so --on a replication connection--> <dir>/matriarch_hold.so
//! ```
//!
//! A library that cannot be loaded fails every login. So only the settings file beside the library names it, and only after a trial with
//! this major version. No file is in the data directory: a copy of that finds either all or no setting.

use crate::conf::syntax;
use crate::{Postgres, PostgresError, Session, files};
use matriarch_base::proc::Process;
use matriarch_core::cluster::NEWEST_TESTED;
use matriarch_core::decide::flow_control::Brake;
use nix::sys::signal::{SIGHUP, kill};
use nix::sys::statvfs::{FsFlags, statvfs};
use nix::unistd::{AccessFlags, Pid, access};
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::{Mutex, MutexGuard, PoisonError};

const LIBRARY: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/libmatriarch_hold.so"));
const LIBRARY_FILE: &str = "matriarch_hold.so";
const PRELOAD: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/libmatriarch_preload.so"));
const PRELOAD_FILE: &str = "matriarch_preload.so";
/// What the second library maps into a replication connection whose settings exclude the first.
const UNCOVERED_MARK: &str = "memfd:matriarch_uncovered";
/// The name of the first library during a trial.
const STAGED_FILE: &str = "matriarch_hold.new.so";
/// The directory of a copy that subscriptions load. A link would not do: PostgreSQL initializes a file only once.
const STAND_IN_DIR: &str = "matriarch_hold.d";
const STAND_IN_FILE: &str = "libpqwalreceiver.so";
const SEARCH_PATH: &str = "dynamic_library_path";
const SETTINGS_FILE: &str = "matriarch_hold.conf";
/// See `src/hold/brake.rs`.
const BRAKE_FILE: &str = "matriarch_hold.brake";
const HEAD: &str = "# Written by Matriarch. Reload PostgreSQL if you remove this directory.\n";
pub(crate) const PARAMETER: &str = "session_preload_libraries";

/// The operator's `session_preload_libraries`, which the daemon's sessions override.
pub(crate) const OPERATORS_LIBRARIES: &str = "(SELECT setting FROM pg_file_settings \
    WHERE lower(name COLLATE \"C\") = 'session_preload_libraries' AND sourcefile NOT LIKE '%/matriarch_hold.conf' \
    ORDER BY seqno DESC LIMIT 1)";

/// Serializes the changes of the settings file. True once the server has been reloaded because that file cannot be written.
static SETTINGS: Mutex<bool> = Mutex::new(false);

fn lock() -> MutexGuard<'static, bool> {
    SETTINGS.lock().unwrap_or_else(PoisonError::into_inner)
}

/// How the library is tried.
#[derive(Clone, Copy)]
pub enum LibraryTrial<'a> {
    /// A server without data loads it, with these parameters.
    Start(&'a BTreeMap<String, String>),
    /// One session of the running server loads it.
    Login(&'a Session),
}

/// The files of the commit hold.
#[derive(Clone)]
pub struct CommitHold {
    postgres: Postgres,
    dir: PathBuf,
}

impl CommitHold {
    /// Chooses their directory; blocking. `raft_dir` is the second choice, because operators remove it while PostgreSQL runs.
    pub fn new(postgres: &Postgres, raft_dir: &Path) -> Self {
        let data_dir: PathBuf = postgres.data_dir().components().collect();
        let beside = files::with_suffix(&data_dir, ".matriarch-hold");
        let nearest = beside.ancestors().find(|dir| dir.exists());
        let is_usable = |dir: &Path| access(dir, AccessFlags::W_OK).is_ok() && !is_noexec(dir);
        let dir = if nearest.is_some_and(is_usable) {
            beside
        } else {
            raft_dir.join("hold")
        };
        Self {
            postgres: postgres.clone(),
            dir,
        }
    }

    /// The same files with other settings of the server.
    pub fn renewed(&self, postgres: &Postgres) -> Self {
        Self {
            postgres: postgres.clone(),
            dir: self.dir.clone(),
        }
    }

    /// The file that postgresql.conf must include last.
    pub fn settings_file(&self) -> PathBuf {
        self.dir.join(SETTINGS_FILE)
    }

    /// Whether PostgreSQL's user can map the library, and it is this release's; blocking.
    pub fn is_intact(&self) -> bool {
        let _as_owner = files::as_owner();
        let has = |file: PathBuf, wanted: &[u8]| {
            file.is_file() && std::fs::read(file).is_ok_and(|bytes| bytes == wanted)
        };
        has(self.dir.join(LIBRARY_FILE), LIBRARY)
            && has(self.stand_in(), LIBRARY)
            && has(self.dir.join(PRELOAD_FILE), PRELOAD)
            && !is_noexec(&self.dir)
    }

    /// The environment variable with which a postmaster covers replication connections, after [`Self::install`] has succeeded. `None` if
    /// its version does that by itself, or the variable cannot name the file.
    pub fn preload(&self) -> Option<(String, String)> {
        const VARIABLE: &str = "LD_PRELOAD";
        let ours = self.dir.join(PRELOAD_FILE).into_os_string().into_string().ok()?;
        if self.postgres.version().major < 15 || !ours.starts_with('/') || ours.contains([' ', ':', '$']) {
            return None;
        }
        let list = std::env::var(VARIABLE).map_or(ours.clone(), |theirs| format!("{ours}:{theirs}"));
        Some((VARIABLE.to_owned(), list))
    }

    fn stand_in(&self) -> PathBuf {
        self.dir.join(STAND_IN_DIR).join(STAND_IN_FILE)
    }

    /// Installs or repairs the library, and adds it to the operator's. A running server is reloaded if that changes its settings.
    ///
    /// # Errors
    /// The library cannot be used. It is then no longer configured.
    pub async fn install(&self, trial: LibraryTrial<'_>) -> Result<(), PostgresError> {
        let installed = Box::pin(self.try_install(trial)).await;
        if installed.is_err() {
            return installed.and(self.blocking(Self::unset).await);
        }
        installed
    }

    async fn try_install(&self, trial: LibraryTrial<'_>) -> Result<(), PostgresError> {
        let major = self.postgres.version().major;
        if major > NEWEST_TESTED {
            return Err(PostgresError::Misconfigured(format!(
                "it has not been tested with PostgreSQL {major}"
            )));
        }
        let is_installed = self
            .blocking(|hold| Ok(hold.is_enabled() && hold.is_intact()))
            .await?;
        if !is_installed {
            let staged = self.dir.join(STAGED_FILE);
            self.blocking(Self::stage).await?;
            match trial {
                LibraryTrial::Start(parameters) => {
                    let check = self.postgres.start_check();
                    check.try_library(&list_item(&staged), parameters).await?;
                }
                LibraryTrial::Login(session) => session.connections.try_library(&list_item(&staged)).await?,
            }
            self.blocking(move |hold| {
                files::make_private_dir(&hold.dir.join(STAND_IN_DIR), hold.postgres.owner())?;
                files::replace(&hold.stand_in(), LIBRARY, hold.postgres.owner())?;
                files::replace(&hold.dir.join(PRELOAD_FILE), PRELOAD, hold.postgres.owner())?;
                files::rename(&staged, &hold.dir.join(LIBRARY_FILE))
            })
            .await?;
        }
        self.blocking(|hold| {
            let mut is_reloaded = lock();
            *is_reloaded = false;
            hold.write_settings(&hold.enabling_settings()?)
        })
        .await
    }

    /// Tests the installed library in the running server, which may be confined differently than the server of the first trial.
    ///
    /// # Errors
    /// The login failed. If that may be due to the library, it is no longer configured.
    pub async fn verify(&self, session: &Session) -> Result<(), PostgresError> {
        let library = list_item(&self.dir.join(LIBRARY_FILE));
        let tried = session.connections.try_library(&library).await;
        if matches!(tried, Err(PostgresError::Refused { .. })) {
            self.blocking(Self::unset).await?;
        }
        tried
    }

    /// Carries a change of the operator's libraries over into the settings file. The caller reloads the server.
    pub async fn update_settings(&self) -> Result<(), PostgresError> {
        self.blocking(|hold| {
            let _lock = lock();
            if hold.is_enabled() {
                let text = hold.enabling_settings()?;
                files::replace_changed(&hold.settings_file(), text, hold.postgres.owner())?;
            }
            Ok(())
        })
        .await
    }

    /// Applies a brake for the next few seconds, or releases it.
    pub async fn set_brake(&self, brake: Option<Brake>) -> Result<(), PostgresError> {
        self.blocking(move |hold| {
            let file = hold.dir.join(BRAKE_FILE);
            let Some(brake) = brake else {
                return files::remove_file(&file);
            };
            let fields = [
                matriarch_base::clock::wall_ms(),
                brake.large,
                brake.small,
                brake.longest_ms,
            ];
            files::replace_without_sync(
                &file,
                fields.map(u64::to_ne_bytes).as_flattened(),
                hold.postgres.owner(),
            )
        })
        .await
    }

    /// Makes new sessions do without the library; blocking. The library stays for the parallel workers of existing ones.
    pub fn unset(&self) -> Result<(), PostgresError> {
        let mut is_reloaded = lock();
        // Every process logs a missing file at every reload, but a full disk allows nothing else.
        if self.write_settings(HEAD).is_ok() {
            return Ok(());
        }
        let removed = files::remove_file(&self.settings_file());
        // PostgreSQL also skips a file that it can no longer read.
        if !*is_reloaded {
            self.reload()?;
            *is_reloaded = true;
        }
        removed
    }

    fn stage(&self) -> Result<(), PostgresError> {
        files::make_private_dir(&self.dir, self.postgres.owner())?;
        if is_noexec(&self.dir) {
            return Err(PostgresError::Misconfigured(format!(
                "the file system of {} is mounted with noexec",
                self.dir.display()
            )));
        }
        files::replace(&self.dir.join(STAGED_FILE), LIBRARY, self.postgres.owner())
    }

    /// The beginning of a settings file that names the library.
    fn enabling_head(&self) -> String {
        format!(
            "{HEAD}# Tried with PostgreSQL {}.\n",
            self.postgres.version().major
        )
    }

    fn is_enabled(&self) -> bool {
        let text = files::read(&self.settings_file()).ok().flatten();
        text.is_some_and(|text| text.starts_with(&self.enabling_head()))
    }

    fn enabling_settings(&self) -> Result<String, PostgresError> {
        let settings = syntax::settings(&self.postgres.setup().main_conf(), 0)?;
        let operators = |name: &str| {
            let mut own = settings.iter().filter(|it| !it.file.ends_with(SETTINGS_FILE));
            let value = own.rfind(|it| it.name == name).map(syntax::Setting::value);
            value.filter(|value| !value.trim().is_empty())
        };
        let ours = list_item(&self.dir.join(LIBRARY_FILE));
        let list = operators(PARAMETER).map_or(ours.clone(), |theirs| format!("{theirs}, {ours}"));
        let stand_ins = self.dir.join(STAND_IN_DIR);
        let stand_ins = stand_ins.to_string_lossy();
        if stand_ins.contains(':') {
            return Err(PostgresError::Misconfigured(format!(
                "{SEARCH_PATH} cannot name {stand_ins}, which contains a colon"
            )));
        }
        let theirs = operators(SEARCH_PATH).unwrap_or_else(|| "$libdir".into());
        let path = syntax::line(SEARCH_PATH, &format!("{stand_ins}:{theirs}"));
        Ok(self.enabling_head() + &syntax::line(PARAMETER, &list) + &path)
    }

    fn write_settings(&self, text: &str) -> Result<(), PostgresError> {
        if files::replace_changed(&self.settings_file(), text, self.postgres.owner())? {
            self.reload()?;
        }
        Ok(())
    }

    /// Uses a signal, because the server may admit no login. A server that is configured by others is left alone.
    fn reload(&self) -> Result<(), PostgresError> {
        let main = files::read(&self.postgres.setup().main_conf())?;
        let as_owner = files::as_owner();
        let postmaster = self.postgres.postmaster().running()?;
        drop(as_owner);
        if main.is_some_and(|text| text.contains(SETTINGS_FILE))
            && let Some(postmaster) = postmaster
        {
            // It may just have exited.
            let _ = kill(Pid::from_raw(postmaster), SIGHUP);
        }
        Ok(())
    }

    async fn blocking<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Self) -> Result<T, PostgresError> + Send + 'static,
    ) -> Result<T, PostgresError> {
        let hold = self.clone();
        files::run_blocking(move || work(&hold)).await
    }
}

/// How a process gets the library.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, serde::Deserialize)]
pub(crate) enum BackendKind {
    /// At its login.
    #[serde(rename = "client backend")]
    Client,
    /// Before its first SQL statement, if its postmaster has the second library.
    #[serde(rename = "walsender")]
    Replication,
    /// When it connects to the publisher of its subscription.
    #[serde(other)]
    Worker,
}

/// Whether a process has loaded the library, also one that has since been replaced. `None` if it has exited,
/// or has yet to load one. Blocking.
pub(crate) fn is_loaded_by(pid: i32, kind: BackendKind) -> Result<Option<bool>, PostgresError> {
    // Root may lack CAP_SYS_PTRACE.
    let _as_owner = files::as_owner();
    let process = Process::of(pid);
    let Some(maps) = process
        .maps()
        .map_err(PostgresError::file("read the file", &process.maps_file()))?
    else {
        return Ok(None);
    };
    Ok(match kind {
        _ if maps.is_empty() => None,
        BackendKind::Client => Some(maps.contains(LIBRARY_FILE)),
        BackendKind::Replication => {
            // With the second library, that is decided at the first SQL statement.
            let is_undecided = maps.contains(PRELOAD_FILE) && !maps.contains(UNCOVERED_MARK);
            let is_loaded = maps.contains(LIBRARY_FILE);
            (is_loaded || !is_undecided).then_some(is_loaded)
        }
        BackendKind::Worker => maps.contains(STAND_IN_FILE).then(|| maps.contains(STAND_IN_DIR)),
    })
}

fn is_noexec(path: &Path) -> bool {
    statvfs(path).is_ok_and(|found| found.flags().contains(FsFlags::ST_NOEXEC))
}

/// A path as an element of a list of libraries.
fn list_item(path: &Path) -> String {
    format!("\"{}\"", path.to_string_lossy().replace('"', "\"\""))
}
