//! A test cluster in a temporary directory, and waits that print diagnostics when they time out.

use crate::addresses::Addresses;
use crate::disk::Disk;
use crate::node::{Node, NodeHost};
use crate::node_file::{NodeFileInputs, Options};
use crate::processes;
use nix::sys::signal::Signal;
use nix::unistd::{Gid, Uid, User, chown};
use std::net::Ipv4Addr;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::time::Duration;

/// The least and the longest pause between two checks of a condition, milliseconds. In between, it is a twentieth of the wait so far.
const POLL_MS: (u64, u64) = (25, 250);
/// The beginning of the panic after a wait has expired. CI retries such a failure, so a guarantee must be checked by an assertion.
pub const TIMED_OUT: &str = "timed out after";
/// A test that has printed this is not retried, whatever it has waited for.
pub const TWO_PRIMARIES: &str = "two nodes report being primary";
/// Time limit for the processes of a cluster to exit when it is dropped.
const TEARDOWN_S: u64 = 10;
/// Time limit for a bootstrap or a clone. On a busy disk, these can take a minute instead of three seconds.
pub const STARTUP_S: u64 = 180;
/// Time limit for a running node to respond.
const RESPONSE_S: u64 = 20;

/// A cluster of nodes. Dropping it stops and removes everything.
pub struct TestCluster {
    /// Its nodes, in the order of their addresses.
    pub nodes: Vec<Node>,
    /// The options that it was created with.
    pub options: Options,
    /// The nodes' disks, where they have their own.
    pub disks: Vec<Disk>,
    // After the disks: fields are dropped in this order.
    dir: tempfile::TempDir,
    _addresses: Option<Addresses>,
}

impl TestCluster {
    /// Creates directories and node files; nothing runs yet.
    pub fn new(count: usize, options: Options) -> Self {
        let addresses = Addresses::take(count);
        let scope = format!("cluster-{}", addresses.label());
        let ips: Vec<Ipv4Addr> = (0..count).map(|i| addresses.ip(i)).collect();
        let mut cluster = Self::with_hosts(&scope, &ips, options, |_, _| None);
        cluster._addresses = Some(addresses);
        cluster
    }

    /// The same at given addresses. `host` gets each node's index and empty directory, and returns where the node runs.
    pub fn with_hosts(
        scope: &str,
        ips: &[Ipv4Addr],
        options: Options,
        mut host: impl FnMut(usize, &Path) -> Option<Box<dyn NodeHost>>,
    ) -> Self {
        let dir = tempfile::Builder::new()
            .prefix("cluster-")
            .tempdir()
            .expect("a temporary directory");
        std::fs::set_permissions(dir.path(), std::fs::Permissions::from_mode(0o755))
            .expect("mode of the directory");
        chown_to_postgres(dir.path());
        let mut nodes = Vec::new();
        let mut disks = Vec::new();
        for (i, ip) in ips.iter().enumerate() {
            let name = format!("node{}", i + 1);
            let node_dir = dir.path().join(&name);
            std::fs::create_dir_all(&node_dir).expect("directory of the node");
            let host = host(i, &node_dir);
            std::fs::create_dir_all(node_dir.join("socket")).expect("directory of the sockets");
            chown_to_postgres(&node_dir);
            chown_to_postgres(&node_dir.join("socket"));
            let data_dir = match options.disk_mib {
                Some(mib) if options.witness != Some(i) => {
                    let at = node_dir.join("disk");
                    disks.push(Disk::create(node_dir.join("disk.img"), at.clone(), mib));
                    at.join("data")
                }
                _ => node_dir.join("data"),
            };
            let voter = if options.only_witness_votes {
                options.witness
            } else {
                None
            };
            let votes = |i: usize| voter.is_none_or(|voter| voter == i);
            let others = ips
                .iter()
                .enumerate()
                .filter(|(i, other)| votes(*i) && *other != ip);
            let partners: Vec<Ipv4Addr> = others.map(|(_, other)| *other).collect();
            let inputs = NodeFileInputs {
                scope,
                name: &name,
                ip: *ip,
                partners: &partners,
                dir: &node_dir,
                data_dir: &data_dir,
                is_witness: options.witness == Some(i),
                options: &options,
            };
            let mut node = Node::new(name.clone(), *ip, node_dir.clone(), data_dir.clone(), host);
            node.is_service = options.services;
            let site = options.sites.get(i).map(|site| format!("site: {site}\n"));
            std::fs::write(node.file(), site.unwrap_or_default() + &inputs.text())
                .expect("the node file is written");
            nodes.push(node);
        }
        Self {
            nodes,
            options,
            disks,
            dir,
            _addresses: None,
        }
    }

    /// Starts three nodes with default options, and waits until they have converged.
    pub async fn start_default() -> Self {
        Self::start(3, Options::default()).await
    }

    /// Starts a cluster, and waits until it has [converged](Self::await_converged).
    pub async fn start(count: usize, options: Options) -> Self {
        let mut cluster = Self::new(count, options);
        cluster.nodes.iter_mut().for_each(Node::start);
        cluster.await_converged(STARTUP_S).await;
        cluster
    }

    /// Bootstraps two of three nodes, as an operator does who confirms that the third has no data.
    pub async fn bootstrap_without(&self, absent: usize) {
        let (ip, port) = self.nodes[absent].peer_addr();
        let node = &self.nodes[self.others(absent)[0]];
        let hint = format!("bootstrap --without {ip}:{port}`");
        let is_ready = async || node.try_command("list").await.1.contains(&hint);
        self.until("the bootstrap waits for one node only", STARTUP_S, is_ready)
            .await;
        let body = format!(r#"{{"without": ["{ip}:{port}"]}}"#);
        let (status, text) = node.rest.request("POST", "/bootstrap", &body).await;
        assert_eq!(status, 200, "{text}\n{}", self.diagnostics().await);
    }

    /// Changes every node file.
    pub fn edit_files(&self, edit: impl Fn(&str) -> String) {
        for node in &self.nodes {
            std::fs::write(
                node.file(),
                edit(&std::fs::read_to_string(node.file()).expect("the node file")),
            )
            .expect("the node file is written");
        }
    }

    /// Gives all nodes a backup repository: the one in these lines of `backup:`, or else a new directory. Nothing is due after the first
    /// backup and its test.
    pub fn use_repository(&self, location: Option<&str>) {
        let dir = self.dir().join("repository");
        std::fs::create_dir_all(&dir).expect("the repository");
        chown_to_postgres(&dir);
        let location = location.map_or_else(|| format!("  repository: {}\n", dir.display()), str::to_owned);
        let section = format!(
            "backup:\n{location}  stanza: main\n  interval: 1000d\n  full_interval: 1000d\n  test_interval: 1000d\n"
        );
        self.edit_files(|text| text.replacen("bootstrap:\n", &format!("{section}bootstrap:\n"), 1));
    }

    /// Directory of the whole cluster.
    pub fn dir(&self) -> &Path {
        self.dir.path()
    }

    /// Waits until `condition` holds. On timeout, panics with `what` and the diagnostics of every node.
    pub async fn until(&self, what: &str, deadline_s: u64, condition: impl AsyncFn() -> bool) {
        self.find(what, deadline_s, async || condition().await.then_some(()))
            .await;
    }

    /// Polls until `probe` returns a value, and returns that value: a second call might return another.
    pub async fn find<T>(&self, what: &str, deadline_s: u64, probe: impl AsyncFn() -> Option<T>) -> T {
        match poll(deadline_s, probe).await {
            Some(found) => found,
            None => panic!(
                "{TIMED_OUT} {deadline_s} s waiting for: {what}\nthe only primary: {:?}\n{}",
                self.primary().await.map(|node| &self.nodes[node].name),
                self.diagnostics().await
            ),
        }
    }

    /// Whether `condition` comes to hold in time.
    pub async fn holds_within(&self, deadline_s: u64, condition: impl AsyncFn() -> bool) -> bool {
        poll(deadline_s, async || condition().await.then_some(()))
            .await
            .is_some()
    }

    /// Like [`Self::until`], for data that is lost if it never appears. The failure is an assertion, which CI does not retry.
    pub async fn assert_eventually(&self, what: &str, deadline_s: u64, condition: impl AsyncFn() -> bool) {
        assert!(
            self.holds_within(deadline_s, condition).await,
            "still false after {deadline_s} s: {what}\n{}",
            self.diagnostics().await
        );
    }

    /// The first value of a statement on the primary, where it must succeed.
    pub async fn sql(&self, statement: &str) -> String {
        let primary = self.await_primary(STARTUP_S, |_| true).await;
        self.nodes[primary]
            .postgres
            .sql(statement)
            .await
            .expect(statement)
    }

    /// Waits until the cluster has taken and tested its first backup, and no procedure is running. Returns the primary.
    pub async fn await_first_backup(&self) -> usize {
        let is_idle = async || {
            let primary = self.primary().await?;
            let node = &self.nodes[primary];
            node.rest.get_json("/status").await?["backups"]["tested_ms"].as_u64()?;
            let (code, list) = node.try_command("procedure list").await;
            (code == 0 && !list.contains("running")).then_some(primary)
        };
        self.find("the first backup and its test", STARTUP_S, is_idle)
            .await
    }

    /// Takes a backup, after any that the cluster begins by itself. The first one that is accepted must succeed.
    pub async fn take_backup(&self) {
        let accepted = async || {
            let primary = &self.nodes[self.await_first_backup().await];
            Some(primary.try_command("backup now").await)
                .filter(|(_, output)| !output.contains("(backup) is in progress"))
        };
        let (code, output) = self.find("no other backup runs", STARTUP_S, accepted).await;
        assert_eq!(code, 0, "{output}");
    }

    /// A field of a running node's `GET /patroni`, by JSON pointer. Retries while the node is busy.
    pub async fn patroni_field(&self, node: usize, pointer: &str) -> String {
        let what = format!("{} reports {pointer}", self.nodes[node].name);
        self.find(&what, RESPONSE_S, async || {
            self.nodes[node].rest.patroni(pointer).await
        })
        .await
    }

    /// The body of an uncached GET of `/cluster`, `/config` or `/history`. Retries until it succeeds.
    pub async fn get_latest(&self, node: usize, path: &str) -> String {
        let what = format!("{} answers GET {path}", self.nodes[node].name);
        let probe = async || match self.nodes[node].rest.get_latest(path).await {
            Some((200, body)) => Some(body),
            _ => None,
        };
        self.find(&what, RESPONSE_S, probe).await
    }

    /// The node that reports being primary, if there is exactly one. Two at once are printed as [`TWO_PRIMARIES`].
    pub async fn primary(&self) -> Option<usize> {
        let mut found = None;
        for (i, node) in self.nodes.iter().enumerate() {
            if node.rest.is_primary().await {
                if let Some(first) = found.map(|first: usize| &self.nodes[first]) {
                    // Otherwise the role has moved between the two requests.
                    if first.rest.is_primary().await {
                        eprintln!("{TWO_PRIMARIES}: {} and {}", first.name, node.name);
                    }
                    return None;
                }
                found = Some(i);
            }
        }
        found
    }

    /// Waits for a primary among the nodes that `accept` allows.
    pub async fn await_primary(&self, deadline_s: u64, accept: impl Fn(usize) -> bool) -> usize {
        self.find("a primary", deadline_s, async || {
            self.primary().await.filter(|i| accept(*i))
        })
        .await
    }

    /// Waits until `node` knows a running Raft leader, and changes the dynamic configuration. The first request must succeed.
    pub async fn configure(&self, node: usize, change: &str) {
        let rest = &self.nodes[node].rest;
        let has_leader = async || {
            let name = rest.explain("/raft/leader").await?;
            let leader = self.nodes.iter().find(|other| other.name == name)?;
            (leader.rest.explain("/raft/leading").await? == "true").then_some(())
        };
        self.find("a Raft leader", STARTUP_S, has_leader).await;
        let (status, text) = rest.request("PATCH", "/config", change).await;
        assert_eq!(status, 200, "{change}: {text}\n{}", self.diagnostics().await);
    }

    /// Repeats a request until it is accepted, for cases in which readiness cannot be observed. A repeat makes the test flaky, and a
    /// node that does not respond fails it.
    pub async fn retry_request(&self, node: usize, method: &str, path: &str, body: &str) {
        let is_accepted = async || {
            let (status, text) = self.nodes[node].rest.request(method, path, body).await;
            let is_accepted = matches!(status, 200 | 202);
            if !is_accepted {
                crate::retried!("{method} {path}: {status} {text}");
            }
            is_accepted
        };
        self.until(&format!("{method} {path} is accepted"), STARTUP_S, is_accepted)
            .await;
    }

    /// Waits until `to` streams and may be promoted, and has `from` switch over to it. The first request must succeed.
    pub async fn switch_over(&self, from: usize, to: usize) {
        let from = &self.nodes[from];
        let to = &self.nodes[to];
        let is_ready = async || {
            let state = from.rest.get_json("/explain").await.unwrap_or_default();
            let mut members = state["members"].as_array().into_iter().flatten();
            members.any(|member| member["name"] == to.name.as_str() && member["may_promote"] == true)
                && state["sync"]["settled"] != false
                && matches!(from.rest.get("/leader").await, Some((200, _)))
                && to.rest.is_streaming().await
        };
        self.until("the candidate of a switchover is ready", STARTUP_S, is_ready)
            .await;
        let body = format!(r#"{{"leader": "{}", "candidate": "{}"}}"#, from.name, to.name);
        let (status, text) = from.rest.request("POST", "/switchover", &body).await;
        assert_eq!(status, 200, "{text}\n{}", self.diagnostics().await);
    }

    /// Waits until there is one primary, all other data nodes stream on its timeline, and the set of voters is complete. Returns the
    /// primary.
    pub async fn await_converged(&self, deadline_s: u64) -> usize {
        self.find(
            "one primary, all others streaming and voting",
            deadline_s,
            async || self.converged_primary().await,
        )
        .await
    }

    /// Whether the cluster has [converged](Self::await_converged).
    pub async fn is_converged(&self) -> bool {
        self.converged_primary().await.is_some()
    }

    /// The primary, if the cluster has converged. The voters matter because a node that joins late streams before it votes.
    async fn converged_primary(&self) -> Option<usize> {
        let primary = self.primary().await?;
        let timeline = self.nodes[primary].rest.patroni("/timeline").await?;
        for (i, node) in self.nodes.iter().enumerate() {
            if i == primary || self.options.witness == Some(i) {
                continue;
            }
            if !node.rest.is_streaming().await
                || node.rest.patroni("/timeline").await.as_ref() != Some(&timeline)
            {
                return None;
            }
        }
        // Until a synchronous set with a standby is settled, a failover may need the primary itself.
        let sync = self.nodes[primary].rest.get_json("/explain").await?["sync"].take();
        let has_standby = self.nodes.len() - usize::from(self.options.witness.is_some()) > 1;
        if sync["settled"] == false || (has_standby && sync["quorums"][0]["count"] == 0) {
            return None;
        }
        let largest_odd = if self.options.only_witness_votes {
            1
        } else {
            ((self.nodes.len() - 1) | 1).min(5)
        };
        let voters = self.nodes[primary].rest.voters().await?;
        (voters.len() >= largest_odd).then_some(primary)
    }

    /// Waits until this node streams on the primary's timeline and has the primary's present position.
    pub async fn await_streaming(&self, node: usize, deadline_s: u64) {
        let what = format!("{} streams and has caught up", self.nodes[node].name);
        self.until(&what, deadline_s, async || {
            let Some(primary) = self.primary().await else {
                return false;
            };
            if primary == node || !self.nodes[node].rest.is_streaming().await {
                return false;
            }
            let Ok(position) = self.nodes[primary]
                .postgres
                .sql("SELECT pg_current_wal_lsn()")
                .await
            else {
                return false;
            };
            let reached = format!("SELECT pg_last_wal_replay_lsn() >= '{position}'");
            self.nodes[node].postgres.sql(&reached).await.as_deref() == Ok("t")
        })
        .await;
    }

    /// Writes this many WAL segments on a node, each with a row of the new table `filler`.
    pub async fn fill_wal(&self, node: usize, files: usize) {
        let sql = async |statement: &str| self.nodes[node].postgres.sql(statement).await.unwrap();
        sql("CREATE TABLE filler (id int)").await;
        for _ in 0..files {
            sql("INSERT INTO filler VALUES (1)").await;
            sql("SELECT pg_switch_wal()").await;
        }
    }

    /// The Raft leader, according to the first node that knows one.
    pub async fn raft_leader(&self) -> Option<usize> {
        for node in &self.nodes {
            let Some(leader) = node.rest.explain("/raft/leader").await else {
                continue;
            };
            // A former leader whose disk hangs cannot record its successor, and only knows that it no longer leads.
            if leader != node.name || node.rest.explain("/raft/leading").await.as_deref() == Some("true") {
                return self.nodes.iter().position(|other| other.name == leader);
            }
        }
        None
    }

    /// Waits until the cluster has converged and the primary is not the Raft leader. Returns the primary and the leader.
    pub async fn await_separate_raft_leader(&self, deadline_s: u64) -> (usize, usize) {
        self.find("a Raft leader other than the primary", deadline_s, async || {
            let primary = self.converged_primary().await?;
            let leader = self.raft_leader().await?;
            let standbys_needed = self.nodes[primary].rest.explain("/sync/quorums/0/count").await;
            (leader != primary && standbys_needed.as_deref() != Some("0")).then_some((primary, leader))
        })
        .await
    }

    /// The nodes before the witness, or all.
    pub fn data_nodes(&self) -> &[Node] {
        &self.nodes[..self.options.witness.unwrap_or(self.nodes.len())]
    }

    /// Indices of all nodes but one.
    pub fn others(&self, node: usize) -> Vec<usize> {
        (0..self.nodes.len()).filter(|i| *i != node).collect()
    }

    /// The state, processes and last log lines of every node, for a failure message.
    pub async fn diagnostics(&self) -> String {
        let mut text = String::new();
        for node in &self.nodes {
            let document = async |path: &str| {
                let answer = node.rest.get(path).await;
                answer.map_or("no answer".to_owned(), |(code, body)| format!("{code} {body}"))
            };
            let cluster = document("/cluster").await;
            let explain = document("/explain").await;
            let titles: Vec<String> = processes::of(&node.dir)
                .iter()
                .map(|p| format!("    {} {}", p.pid, p.title()))
                .collect();
            text.push_str(&format!(
                "--- {} ({})\n  /cluster: {cluster}\n  /explain: {explain}\n  processes:\n{}\n  log:\n{}\n",
                node.name,
                node.ip,
                titles.join("\n"),
                node.log_tail(40)
            ));
        }
        text
    }
}

async fn poll<T>(deadline_s: u64, probe: impl AsyncFn() -> Option<T>) -> Option<T> {
    let started = matriarch_base::clock::now();
    loop {
        let found = probe().await;
        let waited_ms = matriarch_base::clock::now().since(started);
        if found.is_some() || waited_ms > deadline_s * 1_000 {
            return found;
        }
        tokio::time::sleep(Duration::from_millis(
            (waited_ms / 20).clamp(POLL_MS.0, POLL_MS.1),
        ))
        .await;
    }
}

impl Drop for TestCluster {
    fn drop(&mut self) {
        if std::thread::panicking() {
            for node in &self.nodes {
                eprintln!("--- end of the log of {}\n{}", node.name, node.log_tail(60));
            }
        }
        let end = matriarch_base::clock::boot_ns() + TEARDOWN_S * 1_000_000_000;
        loop {
            let left = processes::of(self.dir.path());
            if left.is_empty() {
                break;
            }
            if matriarch_base::clock::boot_ns() > end {
                let titles: Vec<String> = left.iter().map(|p| format!("{} {}", p.pid, p.title())).collect();
                eprintln!("processes outlived their cluster:\n{}", titles.join("\n"));
                assert!(std::thread::panicking(), "processes outlived their cluster");
                break;
            }
            left.iter()
                .for_each(|process| processes::send(process.pid, Signal::SIGKILL));
            std::thread::sleep(Duration::from_millis(2));
        }
        for node in &mut self.nodes {
            // Killed above; waiting for it leaves no zombie behind.
            let _ = node.exit();
        }
        matriarch_postgres::free_memory_below(self.dir.path());
        if std::thread::panicking() && std::env::var_os("MATRIARCH_KEEP").is_some() {
            eprintln!("kept: {}", self.dir.path().display());
            self.dir.disable_cleanup(true);
        }
        if let Some(crash) = self.nodes.iter().find_map(Node::crash) {
            assert!(std::thread::panicking(), "Matriarch has crashed: {crash}");
            // In the form of a panic, so that the failure does not count as a mere timeout.
            eprintln!("Matriarch has panicked at some time:\n{crash}");
        }
    }
}

/// If running as root, makes the user postgres the owner: PostgreSQL's binaries run as the owner of the directory.
pub fn chown_to_postgres(path: &Path) {
    if let Some((uid, gid)) = postgres_ids() {
        chown(path, Some(uid), Some(gid)).expect("the directory is given to the user postgres");
    }
}

/// The user that PostgreSQL's binaries must become, when this program is root.
pub fn postgres_ids() -> Option<(Uid, Gid)> {
    if !Uid::effective().is_root() {
        return None;
    }
    let user = User::from_name("postgres")
        .ok()
        .flatten()
        .expect("a user postgres exists (install PostgreSQL)");
    Some((user.uid, user.gid))
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeMap;

    #[test]
    fn the_node_files_are_understood_without_a_warning() {
        let cluster = TestCluster::new(
            3,
            Options {
                witness: Some(2),
                ..Options::default()
            },
        );
        for (i, node) in cluster.nodes.iter().enumerate() {
            let loaded =
                matriarch_core::config::load(&node.file(), &BTreeMap::new()).expect("a good node file");
            assert_eq!(loaded.warnings, Vec::<String>::new());
            assert_eq!(loaded.config.postgresql.is_none(), i == 2);
        }
    }
}
