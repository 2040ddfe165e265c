//! A fixture with one guard, its data directory and its PostgreSQL.

use matriarch_chaos::node::matriarch_binary;
use matriarch_guard::{Guard, GuardOptions, GuardState, Signal, StartSpec};
use matriarch_watch::{Awaited, Latest};
use nix::unistd::{Pid, User, geteuid};
use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::Command;
use std::sync::Mutex;
use std::time::Duration;
use tempfile::TempDir;
use tokio_postgres::{Client, NoTls};

pub(crate) const WAIT_LIMIT: Duration = Duration::from_secs(20);

/// One of PostgreSQL's binaries.
pub(crate) fn program(name: &str) -> PathBuf {
    matriarch_chaos::plain::bin_dir().join(name)
}

/// PostgreSQL refuses to run as root; any other user runs it directly.
pub(crate) fn postgres_user() -> Option<(u32, u32)> {
    let user = geteuid()
        .is_root()
        .then(|| User::from_name("postgres").unwrap().expect("a user postgres"));
    user.map(|user| (user.uid.as_raw(), user.gid.as_raw()))
}

pub(crate) fn run(name: &str, args: &[&str]) {
    let mut command = Command::new(program(name));
    command.args(args);
    if let Some((uid, gid)) = postgres_user() {
        command.uid(uid).gid(gid);
    }
    let output = command.current_dir("/").output().unwrap();
    assert!(
        output.status.success(),
        "{name}: {}",
        String::from_utf8_lossy(&output.stderr)
    );
}

pub(crate) fn directory() -> TempDir {
    let dir = tempfile::tempdir().unwrap();
    let (uid, gid) = postgres_user().unzip();
    std::os::unix::fs::chown(dir.path(), uid, gid).unwrap();
    dir
}

/// One guard and its data directory. Dropping it kills, by pid, whatever is left.
pub(crate) struct Fixture {
    pub(crate) raft: TempDir,
    pub(crate) home: TempDir,
    pub(crate) guards: Mutex<Vec<i32>>,
}

impl Fixture {
    pub(crate) fn new() -> Self {
        let home = directory();
        let data = home.path().join("data");
        run(
            "initdb",
            &[
                "-N",
                "-A",
                "trust",
                "-U",
                "postgres",
                "-D",
                data.to_str().unwrap(),
            ],
        );
        Self {
            raft: tempfile::tempdir().unwrap(),
            home,
            guards: Mutex::default(),
        }
    }

    pub(crate) fn data(&self) -> PathBuf {
        self.home.path().join("data")
    }

    pub(crate) async fn attach(&self) -> Guard {
        self.attach_as(matriarch_binary()).await
    }

    /// With a guard started by this program.
    pub(crate) async fn attach_as(&self, exe: PathBuf) -> Guard {
        let options = GuardOptions {
            dir: self.raft.path().to_owned(),
            data_dir: Some(self.data()),
            exe,
        };
        let guard = Guard::attach(options).await.unwrap();
        self.guards.lock().unwrap().push(guard.pid().unwrap());
        guard
    }

    pub(crate) fn spec(&self) -> StartSpec {
        let home = self.home.path().display();
        let set = [
            "listen_addresses=".to_owned(),
            format!("unix_socket_directories={home}"),
            "fsync=off".to_owned(),
        ];
        let args = set.iter().flat_map(|set| ["-c".to_owned(), set.clone()]);
        let args = ["-D".to_owned(), self.data().display().to_string()]
            .into_iter()
            .chain(args)
            .collect();
        StartSpec {
            program: program("postgres"),
            args,
            env: vec![("MATRIARCH_TEST".to_owned(), "given".to_owned())],
            data_dir: self.data(),
            user: postgres_user(),
            epoch: None,
        }
    }

    /// Starts PostgreSQL and waits until it answers. Like the daemon, it first waits until the previous postmaster is reaped, which
    /// is not up to the guard if that has died too.
    pub(crate) async fn start(&self, guard: &Guard) -> (i32, Client) {
        let lock = std::fs::read_to_string(self.data().join("postmaster.pid")).unwrap_or_default();
        if let Some(previous) = lock.lines().next().and_then(|line| line.parse().ok()) {
            eventually("the end of the previous postmaster", || comm(previous).is_empty()).await;
        }
        let pid = guard.start(self.spec()).await.unwrap();
        (pid, self.client().await)
    }

    pub(crate) async fn client(&self) -> Client {
        let host = format!(
            "host={} user=postgres dbname=postgres",
            self.home.path().display()
        );
        let connected = async {
            loop {
                if let Ok((client, connection)) = tokio_postgres::connect(&host, NoTls).await {
                    tokio::spawn(connection);
                    return client;
                }
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
        };
        tokio::time::timeout(WAIT_LIMIT, connected)
            .await
            .expect("PostgreSQL answers")
    }

    /// A backend that never looks at its postmaster; its pid.
    pub(crate) async fn busy_backend(&self) -> i32 {
        let client = self.client().await;
        let pid = client
            .query_one("select pg_backend_pid()", &[])
            .await
            .unwrap()
            .get(0);
        tokio::spawn(async move { client.batch_execute("do $$ begin loop end loop; end $$").await });
        let watcher = self.client().await;
        let busy = "select 1 from pg_stat_activity where pid = $1 and state = 'active' and query like 'do %'";
        let at_work = async {
            while watcher.query(busy, &[&pid]).await.unwrap().is_empty() {
                tokio::task::yield_now().await;
            }
        };
        tokio::time::timeout(WAIT_LIMIT, at_work)
            .await
            .expect("a busy backend");
        pid
    }

    /// Every process whose working directory is the data directory.
    pub(crate) fn pids(&self) -> Vec<i32> {
        let data = self.data();
        let processes = std::fs::read_dir("/proc").unwrap().flatten();
        processes
            .filter(|entry| std::fs::read_link(entry.path().join("cwd")).is_ok_and(|cwd| cwd == data))
            .filter_map(|entry| entry.file_name().to_str()?.parse().ok())
            .collect()
    }
}

impl Drop for Fixture {
    fn drop(&mut self) {
        for guard in self.guards.get_mut().unwrap() {
            if comm(*guard) == "matriarch-guard" {
                kill(*guard, Signal::SIGKILL);
            }
        }
        for pid in self.pids() {
            kill(pid, Signal::SIGKILL);
        }
        matriarch_postgres::free_memory_below(self.home.path());
    }
}

pub(crate) fn kill(pid: i32, signal: Signal) {
    let _ = nix::sys::signal::kill(Pid::from_raw(pid), signal);
}

pub(crate) fn comm(pid: i32) -> String {
    std::fs::read_to_string(format!("/proc/{pid}/comm"))
        .unwrap_or_default()
        .trim()
        .to_owned()
}

/// Attempts at a timing check. On a busy machine, this process may observe the guard's action late.
const ATTEMPTS: usize = 5;

/// Repeats an attempt that returns an error, which makes the test flaky. An attempt must check a guarantee with an assertion.
pub(crate) async fn with_retries(once: impl AsyncFn() -> Result<(), String>) {
    let mut failures = Vec::new();
    for _ in 0..ATTEMPTS {
        if let Some(why) = failures.last() {
            matriarch_chaos::retried!("{why}");
        }
        match once().await {
            Ok(()) => return,
            Err(why) => failures.push(why),
        }
    }
    panic!("in each of {ATTEMPTS} attempts: {failures:#?}");
}

/// Waits for a state of the guard.
pub(crate) async fn until(
    guard: &Guard,
    what: &str,
    wanted: impl FnMut(&GuardState) -> bool + Send,
) -> GuardState {
    let mut watch = guard.watch();
    let seen = tokio::time::timeout(WAIT_LIMIT, watch.when(wanted)).await;
    match seen {
        Ok(state) => state.unwrap(),
        Err(_) => panic!("not seen: {what}; {:?}", guard.watch().latest()),
    }
}

/// Polls until a condition holds.
pub(crate) async fn eventually(what: &str, mut condition: impl FnMut() -> bool) {
    let waited = tokio::time::timeout(WAIT_LIMIT, async {
        while !condition() {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    });
    assert!(waited.await.is_ok(), "not seen: {what}");
}

/// `KEY: n kB` of a process.
pub(crate) fn memory_kb(pid: i32, key: &str) -> u64 {
    let status = std::fs::read_to_string(format!("/proc/{pid}/status")).unwrap();
    let line = status.lines().find(|line| line.starts_with(key)).unwrap();
    line.split_whitespace().nth(1).unwrap().parse().unwrap()
}

/// The resident heap and stacks of a process. `RssAnon` also counts relocated data, which grows with the size of a debug build.
pub(crate) fn allocated_kb(pid: i32) -> u64 {
    let mut is_file = false;
    let mut total = 0;
    for line in std::fs::read_to_string(format!("/proc/{pid}/smaps"))
        .unwrap()
        .lines()
    {
        match line.split_whitespace().collect::<Vec<_>>()[..] {
            ["Anonymous:", size, _] if !is_file => total += size.parse::<u64>().unwrap(),
            [range, _, _, _, inode, ..] if !range.ends_with(':') => is_file = inode != "0",
            _ => {}
        }
    }
    total
}

/// CPU time of a process in milliseconds.
pub(crate) fn cpu_ms(pid: i32) -> f64 {
    let stat = std::fs::read_to_string(format!("/proc/{pid}/schedstat")).unwrap();
    stat.split_whitespace().next().unwrap().parse::<f64>().unwrap() / 1e6
}
