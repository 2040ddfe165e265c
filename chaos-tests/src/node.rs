//! One node of a cluster: its daemon, files and log.

use crate::addresses::{PEER_PORT, REST_PORT};
use crate::generated;
use crate::postgres::Postgres;
use crate::processes::{self, Process};
use crate::rest::RestApi;
use nix::sys::signal::Signal;
use std::fs::OpenOptions;
use std::net::Ipv4Addr;
use std::os::unix::process::ExitStatusExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::time::Duration;

/// A file in the directory of a node whose Raft directory was removed while it had the target instance of an upgrade.
pub const FORGOT_TARGET: &str = "forgot-target";

/// What a process of Matriarch prints when it panics.
const PANICKED: &str = " panicked at ";
/// The time limit of a command, which may run a whole procedure.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(300);

/// Starts a node's processes in another environment, such as a network namespace.
pub trait NodeHost: Send + Sync {
    /// The prefix of the daemon's command line.
    fn prefix(&self) -> Vec<String>;
    /// The daemon's binary.
    fn binary(&self) -> PathBuf {
        matriarch_binary()
    }
    /// Starts this command there.
    fn spawn(&self, command: Command) -> std::io::Result<Child>;
}

/// A node: directory, addresses, and its daemon while that runs.
pub struct Node {
    /// Its member name.
    pub name: String,
    /// Where it listens.
    pub ip: Ipv4Addr,
    /// The directory with all its files.
    pub dir: PathBuf,
    /// Its REST API.
    pub rest: RestApi,
    /// Its PostgreSQL.
    pub postgres: Postgres,
    /// Environment variables for its daemon, from the next start on.
    pub environment: Vec<(&'static str, PathBuf)>,
    /// The node's own binary, once one was installed.
    installed: Option<PathBuf>,
    daemon: Option<Child>,
    /// How a daemon of this node has crashed.
    fatal_exit: Option<ExitStatus>,
    pgbouncer: Option<Child>,
    host: Option<Box<dyn NodeHost>>,
    /// Its daemon begins a session, as a service does.
    pub(crate) is_service: bool,
    /// The user and group of its daemons, if not those of the test.
    user: Option<(u32, u32)>,
}

impl Node {
    pub(crate) fn new(
        name: String,
        ip: Ipv4Addr,
        dir: PathBuf,
        data_dir: PathBuf,
        host: Option<Box<dyn NodeHost>>,
    ) -> Self {
        Self {
            rest: RestApi::new(name.clone(), ip),
            postgres: Postgres::new(ip, data_dir),
            name,
            ip,
            dir,
            environment: Vec::new(),
            installed: None,
            daemon: None,
            fatal_exit: None,
            pgbouncer: None,
            host,
            is_service: false,
            user: None,
        }
    }

    /// Starts the daemon, and PgBouncer if the node has one. Their logs are appended to.
    pub fn start(&mut self) {
        assert!(self.daemon.is_none(), "{} is started twice", self.name);
        self.start_pgbouncer();
        self.daemon = Some(self.spawn(&self.binary(), Some("run"), &self.file(), &self.log_path()));
    }

    /// Has its daemons run as PostgreSQL's user, as under the systemd unit. That user may have no access to the build directory.
    pub fn run_as_postgres(&mut self) {
        self.user = crate::cluster::postgres_ids().map(|(uid, gid)| (uid.as_raw(), gid.as_raw()));
        let binary = matriarch_binary();
        let is_open = |path: &Path| {
            path.metadata()
                .is_ok_and(|meta| std::os::unix::fs::MetadataExt::mode(&meta) & 1 == 1)
        };
        if !binary.ancestors().all(is_open) {
            self.install(&binary);
        }
    }

    /// Starts PgBouncer if the node has its files and it is not running. It ends with the node's other processes.
    pub fn start_pgbouncer(&mut self) {
        let file = self.dir.join("pgbouncer.ini");
        self.pgbouncer
            .take_if(|child| !matches!(child.try_wait(), Ok(None)));
        if file.exists() && self.pgbouncer.is_none() {
            let binary = generated::pgbouncer_binary().expect(generated::NO_PGBOUNCER);
            let changes_user = self
                .host
                .iter()
                .flat_map(|host| host.prefix())
                .any(|word| word == "setpriv");
            let needs_user = crate::cluster::postgres_ids().is_some() && !changes_user;
            let log = self.dir.with_extension("pgbouncer.log");
            self.pgbouncer = Some(self.spawn(&binary, needs_user.then_some("--user=postgres"), &file, &log));
        }
    }

    /// Process id of the PgBouncer that was started last.
    pub fn pgbouncer_pid(&self) -> Option<i32> {
        self.pgbouncer.as_ref()?.id().try_into().ok()
    }

    fn spawn(&self, binary: &Path, argument: Option<&str>, file: &Path, log: &Path) -> Child {
        let log = OpenOptions::new()
            .create(true)
            .append(true)
            .open(log)
            .expect("log file opens");
        let mut words = self.host.as_ref().map_or_else(Vec::new, |host| host.prefix());
        if self.is_service {
            words.push("setsid".to_owned());
        }
        if let Some((uid, gid)) = self.user {
            let line = format!(
                "setpriv --reuid {uid} --regid {gid} --clear-groups --inh-caps +sys_nice --ambient-caps +sys_nice"
            );
            words.extend(line.split(' ').map(str::to_owned));
        }
        words.push(binary.display().to_string());
        let mut command = Command::new(&words[0]);
        command
            .args(&words[1..])
            .args(argument)
            .arg(file)
            .envs(self.environment.clone())
            .stdin(Stdio::null())
            .stdout(log.try_clone().expect("log file handle"))
            .stderr(log);
        let child = match &self.host {
            Some(host) => host.spawn(command),
            None => command.spawn(),
        };
        child.expect("the process starts")
    }

    /// The binary that the next daemon runs.
    pub fn binary(&self) -> PathBuf {
        let shared = || {
            self.host
                .as_ref()
                .map_or_else(matriarch_binary, |host| host.binary())
        };
        self.installed.clone().unwrap_or_else(shared)
    }

    /// Installs a copy of this binary as a package manager does: running processes keep the previous file.
    pub fn install(&mut self, binary: &Path) {
        let path = self
            .dir
            .with_file_name(format!("bin-{}", self.name))
            .join("matriarch");
        let new = path.with_extension("new");
        // A child process copies it: a file that this process has open for writing can be inherited, and then cannot be executed.
        let copied = Command::new("install").arg("-D").args([binary, &new]).status();
        assert!(
            copied.is_ok_and(|status| status.success()),
            "{} is copied",
            binary.display()
        );
        std::fs::rename(new, &path).expect("the binary is replaced");
        self.installed = Some(path);
    }

    /// Runs a command with this node's file, and returns its exit code and output.
    pub async fn try_command(&self, line: &str) -> (i32, String) {
        let file = self.file().display().to_string();
        let words: Vec<_> = ["-c", &file].into_iter().chain(line.split_whitespace()).collect();
        tokio::time::timeout(COMMAND_TIMEOUT, matriarch(&words))
            .await
            .expect(line)
    }

    /// The same for a command that must succeed.
    pub async fn command(&self, line: &str) -> String {
        let (code, output) = self.try_command(line).await;
        assert_eq!(code, 0, "{line}: {output}");
        output
    }

    /// Describes a crash of its daemon, guard or proxy, if there was one.
    pub fn crash(&self) -> Option<String> {
        let log = self.log();
        let found = [PANICKED, "has overflowed its stack"]
            .iter()
            .find_map(|words| log.find(words));
        let logged = found.map(|at| log[at..].lines().take(2).collect());
        logged.or(self.fatal_exit.map(|status| status.to_string()))
    }

    fn record_exit(&mut self, status: ExitStatus) {
        if matches!(
            status.signal(),
            Some(libc::SIGABRT | libc::SIGSEGV | libc::SIGILL)
        ) {
            self.fatal_exit = Some(status);
        }
    }

    /// The node file.
    pub fn file(&self) -> PathBuf {
        self.dir.join("node.yml")
    }

    /// The data directory.
    pub fn data_dir(&self) -> PathBuf {
        self.postgres.data_dir.clone()
    }

    /// Address of its peer port.
    pub fn peer_addr(&self) -> (Ipv4Addr, u16) {
        (self.ip, PEER_PORT)
    }

    /// Address of its REST port.
    pub fn rest_addr(&self) -> (Ipv4Addr, u16) {
        (self.ip, REST_PORT)
    }

    /// The daemon's exit status, if it has exited.
    pub fn exit(&mut self) -> Option<ExitStatus> {
        let status = self
            .daemon
            .as_mut()?
            .try_wait()
            .expect("the daemon can be waited for")?;
        self.daemon = None;
        self.record_exit(status);
        Some(status)
    }

    /// Waits until the daemon has exited. Panics after a minute.
    pub async fn await_exit(&mut self) -> ExitStatus {
        let exit = async {
            loop {
                match self.exit() {
                    Some(status) => return status,
                    None => tokio::time::sleep(Duration::from_millis(20)).await,
                }
            }
        };
        let status = tokio::time::timeout(Duration::from_secs(60), exit).await;
        status.unwrap_or_else(|_| panic!("{} did not exit:\n{}", self.name, self.log_tail(40)))
    }

    /// Sends SIGTERM to the daemon, which stops PostgreSQL too. Does not wait; see `await_exit`.
    pub fn terminate(&self) {
        processes::send(self.daemon_pid(), Signal::SIGTERM);
    }

    /// Process id of the daemon.
    pub fn daemon_pid(&self) -> i32 {
        let child = self
            .daemon
            .as_ref()
            .unwrap_or_else(|| panic!("the daemon of {} does not run", self.name));
        i32::try_from(child.id()).unwrap()
    }

    /// Process id of the guard.
    pub fn guard_pid(&self) -> Option<i32> {
        self.helper_pid("guard")
    }

    /// Process id of the proxy.
    pub fn proxy_pid(&self) -> Option<i32> {
        self.helper_pid("proxy")
    }

    fn helper_pid(&self, subcommand: &str) -> Option<i32> {
        let is_helper = |process: &Process| process.args.get(1).is_some_and(|arg| arg == subcommand);
        processes::of(&self.dir)
            .into_iter()
            .find(is_helper)
            .map(|process| process.pid)
    }

    /// Kills the proxy alone.
    pub fn kill_proxy(&self) {
        processes::kill_now(self.proxy_pid().expect("a proxy runs"));
    }

    /// Kills the daemon alone; guard and PostgreSQL stay.
    pub fn kill_daemon(&mut self) {
        processes::kill_now(self.daemon_pid());
        self.reap();
    }

    /// Kills the guard alone.
    pub fn kill_guard(&self) {
        processes::kill_now(self.guard_pid().expect("a guard runs"));
    }

    /// Kills every process of the node as one crash.
    pub fn kill_all(&mut self) {
        let killed = processes::kill_all_of(&self.dir);
        assert!(killed > 0, "{} was to be killed and had no process", self.name);
        self.reap();
    }

    /// Stops the daemon with SIGSTOP; guard and PostgreSQL run on.
    pub fn freeze_daemon(&self) {
        processes::freeze(self.daemon_pid());
    }

    /// Ends `freeze_daemon`.
    pub fn thaw_daemon(&self) {
        processes::thaw(self.daemon_pid());
    }

    /// Removes the Raft directory of a node that does not run.
    pub fn wipe_raft(&self) {
        let mut left = processes::of(&self.dir);
        left.retain(|process| Some(process.pid) != self.pgbouncer_pid());
        assert!(left.is_empty(), "{} still runs: {left:?}", self.name);
        std::fs::remove_dir_all(self.dir.join("raft")).expect("the Raft directory is removed");
        if self.dir.join("data.second").exists() {
            std::fs::write(self.dir.join(FORGOT_TARGET), "").expect("the marker is written");
        }
    }

    /// Whether a daemon was started and has not been reaped.
    pub fn has_daemon(&self) -> bool {
        self.daemon.is_some()
    }

    /// Reaps a killed daemon.
    pub fn reap(&mut self) {
        if let Some(mut child) = self.daemon.take() {
            self.record_exit(child.wait().expect("a killed daemon can be waited for"));
        }
    }

    /// Everything the daemon has logged so far.
    pub fn log(&self) -> String {
        let bytes = std::fs::read(self.log_path()).unwrap_or_default();
        String::from_utf8_lossy(&bytes).into_owned()
    }

    /// What the daemon has logged since the log was this long.
    pub fn log_since(&self, length: usize) -> String {
        self.log().get(length..).unwrap_or_default().to_owned()
    }

    /// The last lines of its log, without the repetitive messages of disconnected standbys and retrying clients.
    pub fn log_tail(&self, lines: usize) -> String {
        let noise = [
            "waiting for WAL",
            "read-only transaction",
            "STATEMENT:  INSERT INTO",
            "is starting up",
        ];
        let log = self.log();
        let all: Vec<&str> = log
            .lines()
            .filter(|line| !noise.iter().any(|words| line.contains(words)))
            .collect();
        all[all.len().saturating_sub(lines)..].join("\n")
    }

    /// Beside the node's directory: the log outlives the node's disk.
    fn log_path(&self) -> PathBuf {
        self.dir.with_extension("log")
    }
}

/// Runs a `matriarch` command, and returns its exit code and combined output.
pub async fn matriarch(words: &[&str]) -> (i32, String) {
    let mut command = tokio::process::Command::new(matriarch_binary());
    let output = command.args(words).kill_on_drop(true).output().await.unwrap();
    let text = [output.stdout, output.stderr].concat();
    let text = String::from_utf8(text).unwrap();
    assert!(
        output.status.code().is_some() && !text.contains(PANICKED),
        "{words:?} has crashed: {text}"
    );
    (output.status.code().unwrap(), text)
}

/// The daemon's binary: `MATRIARCH_BIN`, else the one cargo built beside this program.
pub fn matriarch_binary() -> PathBuf {
    if let Some(path) = std::env::var_os("MATRIARCH_BIN") {
        return PathBuf::from(path);
    }
    let me = std::env::current_exe().expect("this program knows its path");
    // A test is in `build/PACKAGE/HASH/out` below the directory of its profile.
    let beside = me
        .ancestors()
        .skip(1)
        .take(5)
        .map(|dir: &Path| dir.join("matriarch"));
    beside.into_iter().find(|path| path.is_file()).unwrap_or_else(|| {
        panic!(
            "no matriarch binary beside {}: run `cargo build` first",
            me.display()
        )
    })
}
