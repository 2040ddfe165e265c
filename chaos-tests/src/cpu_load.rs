//! Loads that saturate the CPUs, inside or outside PostgreSQL.

use crate::{Node, TestCluster, processes};
use nix::sched::{CpuSet, sched_getaffinity, sched_setaffinity};
use nix::sys::signal::{Signal, killpg};
use nix::unistd::Pid;
use std::process::{Child, Command, Stdio};
use std::time::Duration;
use tokio::task::JoinSet;

const LOGIN_DEADLINE: Duration = Duration::from_secs(30);

/// About a second of CPU time. The series is in the select list, because in FROM it would be written to a temporary file and load the
/// disk instead.
const QUERY: &str = "SELECT count(*) FROM (SELECT generate_series(1, 5000000)) AS numbers";

/// Pins this process and its future children to one CPU, so that a load saturates it on any machine and leaves the others free.
pub fn pin_to_one_cpu() {
    let allowed = sched_getaffinity(Pid::from_raw(0)).expect("the CPU affinity can be read");
    let last = (0..CpuSet::count()).rfind(|cpu| allowed.is_set(*cpu).unwrap_or(false));
    let mut one = CpuSet::new();
    one.set(last.expect("one CPU is allowed"))
        .expect("it is in the set");
    let threads = std::fs::read_dir("/proc/self/task").expect("/proc shows this program's threads");
    for thread in threads.flatten() {
        if let Some(id) = thread.file_name().to_str().and_then(|id| id.parse().ok()) {
            // The thread may have exited.
            let _ = sched_setaffinity(Pid::from_raw(id), &one);
        }
    }
}

/// Moves a node to the CPUs that `pin_to_one_cpu` left free, as if it were a separate machine: killing hundreds of processes takes a
/// second of CPU time, which a real crash does not take from other nodes. WAL senders get priority, so that they exit first.
pub fn move_to_other_cpus(node: &Node) {
    let mut others = CpuSet::new();
    let busy = sched_getaffinity(Pid::from_raw(0)).expect("the CPU affinity can be read");
    for cpu in 0..CpuSet::count() {
        if !busy.is_set(cpu).unwrap_or(true) {
            others.set(cpu).expect("it is in the set");
        }
    }
    for process in processes::of(&node.dir) {
        // This fails if there is only one CPU, or if the process has exited.
        let _ = sched_setaffinity(Pid::from_raw(process.pid), &others);
        if process.title().contains("walsender") {
            let pid = process.pid.to_string();
            let status = Command::new("chrt").args(["-f", "-p", "1", &pid]).status();
            assert!(status.expect("chrt runs").success(), "{}", process.title());
        }
    }
}

/// What keeps the CPUs busy.
#[derive(Clone, Copy, Debug)]
pub enum Load {
    /// Clients whose queries compute for a second each.
    Queries(usize),
    /// This many unrelated busy processes, and one that writes to the cluster's disk. They run in a separate session, because in the
    /// client's they would starve the client instead of the cluster.
    Processes(usize),
}

impl Load {
    /// A label for tables.
    pub fn name(self) -> String {
        match self {
            Self::Queries(count) => format!("{count} busy queries"),
            Self::Processes(count) => format!("{count} busy processes and a disk writer"),
        }
    }
}

/// A running load. Dropping it stops it.
pub struct CpuLoad {
    _clients: JoinSet<()>,
    session: Option<Child>,
}

impl CpuLoad {
    /// Starts the load; queries go to `primary`.
    pub async fn start(load: Load, cluster: &TestCluster, primary: usize) -> Self {
        let mut clients = JoinSet::new();
        let mut session = None;
        match load {
            Load::Queries(count) => {
                // All log in before any starts: under the load, the logins would occupy this process for minutes.
                let config = cluster.nodes[primary].postgres.client_config();
                let mut connected = Vec::new();
                for _ in 0..count {
                    let login = tokio::time::timeout(LOGIN_DEADLINE, config.connect(tokio_postgres::NoTls));
                    let (client, connection) = login.await.expect("a login in time").expect("a login");
                    tokio::spawn(connection);
                    connected.push(client);
                }
                for client in connected {
                    // A client does not reconnect, which would hide that it was disconnected.
                    clients.spawn(async move { while client.batch_execute(QUERY).await.is_ok() {} });
                }
            }
            Load::Processes(count) => {
                let file = cluster.dir().join("burden");
                session = Some(spawn_session(&format!(
                    "for i in $(seq {count}); do while :; do :; done & done; \
                     while :; do dd if=/dev/zero of='{}' bs=1M count=64 conv=fsync; done",
                    file.display()
                )));
            }
        }
        Self {
            _clients: clients,
            session,
        }
    }
}

fn spawn_session(script: &str) -> Child {
    let mut shell = Command::new("setsid");
    shell.args(["sh", "-c", script]).stdin(Stdio::null());
    shell.stdout(Stdio::null()).stderr(Stdio::null());
    shell.spawn().expect("a shell starts")
}

impl Drop for CpuLoad {
    fn drop(&mut self) {
        if let Some(leader) = &mut self.session {
            let group = i32::try_from(leader.id()).expect("a process number fits");
            // The processes may have exited already.
            let _ = killpg(Pid::from_raw(group), Signal::SIGKILL);
            let _ = leader.wait();
        }
    }
}
