//! A cluster in a network of its own, each node on a disk and in a control group of its own.

use crate::chaos::Error;
use crate::chaos::delayed_link::{Delay, DelayedLink};
use crate::chaos::disk::{self, Disk};
use crate::chaos::freezer::Freezer;
use crate::chaos::inject_membership::{self, RemovedMember};
use crate::chaos::netns::Netns;
use crate::chaos::network::{self, CLIENTS, NETWORK, Network};
use crate::chaos::preload::Preload;
use crate::chaos::production::archive::Archive;
use crate::chaos::production::standby_site::StandbySite;
use crate::chaos::production::{AS_SERVICE, Production};
use crate::cluster::{STARTUP_S, TestCluster};
use crate::node::{NodeHost, matriarch_binary};
use crate::node_file::Options;
use matriarch_base::clock::boot_ns;
use nix::sched::{CloneFlags, unshare};
use nix::unistd::Uid;
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process::{Child, Command};
use std::sync::{Arc, Mutex, PoisonError, Weak};
use std::time::Duration;

/// Nodes of a testbed, unless its options name their sites.
pub const NODES: usize = 3;

/// Time limit for bootstrapping a cluster.
const STARTUP_NS: u64 = STARTUP_S * 1_000_000_000;

/// What a fault may need of the machine.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Tool {
    /// nft in the switch.
    Nft,
    /// Control groups of version 2.
    Freezer,
    /// ext4 on loop devices.
    Disk,
    /// A C compiler, for a library that is loaded before libc.
    Preload,
    /// The pgBackRest repository of the production profile.
    Archive,
    /// The proxies and the virtual IP of the production profile.
    Production,
    /// A second site, and nft.
    StandbySite,
    /// Members at several sites.
    Sites,
}

/// What kind of cluster a testbed holds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Profile {
    /// Three nodes without TLS, and nothing around them.
    Bare,
    /// The cluster of [`crate::chaos::production`]. Of the options, only `ttl` and `synchronous_mode` apply.
    Production {
        /// Whether a standby cluster follows it.
        has_standby_site: bool,
    },
}

/// The testbed. Dropping it stops and removes everything.
pub struct Testbed {
    /// What surrounds the cluster in the production profile. It uses the cluster's directory, so it is dropped first.
    pub production: Option<Production>,
    /// The cluster.
    pub cluster: TestCluster,
    /// What connects it.
    pub network: Network,
    /// Why a tool cannot be used on this machine.
    pub missing: BTreeMap<Tool, String>,
    /// Nodes whose processes a fault holds down.
    pub held: Vec<bool>,
    /// Daemons that exited by themselves: time, node and reason.
    pub daemon_exits: Vec<(u64, usize, String)>,
    /// Violations that were observed during a fault.
    pub violations: Vec<String>,
    /// The factor by which a reaction may exceed its bound. Tests allow for a busy machine; `make chaos` sets 1.
    pub slack: u64,
    /// Removed members that are to be added again.
    pub removed_members: Vec<RemovedMember>,
    /// Numbers the cuts.
    pub cuts: u32,
    /// The nodes' links, while they are delayed.
    pub delayed_links: Vec<DelayedLink>,
    preload: Vec<Option<Arc<Preload>>>,
    disks: Vec<Option<Weak<Disk>>>,
    freezers: Vec<Option<Arc<Freezer>>>,
}

/// Where one daemon is started.
struct Host {
    netns: Arc<Netns>,
    freezer: Option<Arc<Freezer>>,
    preload: Option<Arc<Preload>>,
    prefix: Vec<String>,
    /// A copy of the binary for a daemon that does not run as root, and may be unable to read the original.
    copy: Option<PathBuf>,
    _disk: Option<Arc<Disk>>,
}

impl Host {
    /// A host with only a network namespace, for the node in `dir`.
    fn new(netns: Arc<Netns>, profile: Profile, prefix: &[&str], dir: &Path) -> Self {
        let copy = (profile != Profile::Bare).then(|| dir.with_file_name("matriarch"));
        if let Some(copy) = copy.as_ref().filter(|copy| !copy.exists()) {
            std::fs::copy(matriarch_binary(), copy).expect("the binary is copied");
        }
        let prefix = if copy.is_some() { &AS_SERVICE } else { prefix };
        Self {
            netns,
            freezer: None,
            preload: None,
            prefix: prefix.iter().map(|word| (*word).to_owned()).collect(),
            copy,
            _disk: None,
        }
    }
}

impl NodeHost for Host {
    fn binary(&self) -> PathBuf {
        self.copy.clone().unwrap_or_else(matriarch_binary)
    }

    fn prefix(&self) -> Vec<String> {
        let mut prefix = self.prefix.clone();
        if let Some(preload) = &self.preload {
            prefix.extend([
                "env".to_owned(),
                format!("LD_PRELOAD={}", preload.library().display()),
            ]);
        }
        let Some(freezer) = &self.freezer else {
            return prefix;
        };
        // A process can join a control group only by its own id, before it has children.
        let script = "echo $$ > \"$0\" && exec \"$@\"";
        let joined = ["/bin/sh", "-c", script, &freezer.members().display().to_string()];
        joined.map(str::to_owned).into_iter().chain(prefix).collect()
    }

    fn spawn(&self, mut command: Command) -> std::io::Result<Child> {
        if let Some(preload) = &self.preload {
            command.env("PRELOAD_DIR", preload.marks());
        }
        if self.copy.is_some() {
            command.current_dir("/").env("HOME", "/nonexistent");
        }
        self.netns.spawn(command)
    }
}

impl Testbed {
    /// Builds the testbed, and moves the calling thread into the clients' namespace, which a runtime that it creates afterwards
    /// inherits. The error names what this machine lacks; everything but the move of the thread is then undone.
    ///
    /// The preload library is loaded only if `wanted` requires it.
    pub fn enter(profile: Profile, options: Options, wanted: &[Tool]) -> Result<Self, Error> {
        if !Uid::effective().is_root() {
            return Err("needs root".into());
        }
        let pgbackrest = match profile {
            Profile::Bare => None,
            Profile::Production { .. } => {
                crate::generated::pgbouncer_binary().ok_or(crate::generated::NO_PGBOUNCER)?;
                Some(Archive::executable().ok_or("pgbackrest is not installed")?)
            }
        };
        let has_standby_site = profile
            == Profile::Production {
                has_standby_site: true,
            };
        // Mounts are this thread's and its children's alone, so that they end with them however they end.
        unshare(CloneFlags::CLONE_NEWNS).map_err(|error| format!("unshare of the mounts: {error}"))?;
        disk::run("mount", &["--make-rprivate", "/"])?;
        // Killed PostgreSQL processes leave shared memory behind.
        disk::run("mount", &["-t", "tmpfs", "tmpfs", "/dev/shm"])?;
        let sites = options.sites;
        let count = options.sites.len().max(NODES);
        let network = Network::new(if has_standby_site { 2 * NODES } else { count })?;
        let cable = |node: usize| {
            let distant = (0..count)
                .filter(|other| sites[*other] != sites[node])
                .map(network::ip);
            network.connect_with_delay(
                node,
                Delay::From(distant.collect(), options.round_trip_ms * 500_000),
            )
        };
        let delayed_links = (0..sites.len()).map(cable).collect::<Result<_, _>>()?;
        network.join_clients()?;
        let mut missing = BTreeMap::new();
        if let Err(why) = network.can_cut() {
            missing.insert(Tool::StandbySite, why.to_string());
            missing.insert(Tool::Nft, why.to_string());
        }
        if sites.is_empty() {
            missing.insert(Tool::Sites, "all members are at one site".into());
        }
        if pgbackrest.is_none() {
            missing.insert(Tool::Archive, "the bare profile has no archive".into());
            missing.insert(
                Tool::Production,
                "the bare profile has no proxy and no virtual IP".into(),
            );
        }
        if !has_standby_site {
            missing.insert(Tool::StandbySite, "there is no second site".into());
        }
        let missing = RefCell::new(missing);
        let mut disks = Vec::new();
        let mut freezers = Vec::new();
        let mut preload = Vec::new();
        let ips: Vec<_> = (0..count).map(network::ip).collect();
        let options = Options {
            network: NETWORK,
            trusted: Some(CLIENTS),
            parameters: vec![
                "max_wal_size: 128MB",
                "min_wal_size: 32MB",
                "log_min_messages: log",
            ],
            ..options
        };
        let prefix = options.prefix.clone();
        let standby_site = has_standby_site.then(|| {
            let ips: Vec<_> = (NODES..2 * NODES).map(network::ip).collect();
            TestCluster::with_hosts("chaos", &ips, options.clone(), |i, dir| {
                Some(Box::new(Host::new(
                    network.node(NODES + i),
                    profile,
                    &prefix,
                    dir,
                )))
            })
        });
        let mut cluster = TestCluster::with_hosts("chaos", &ips, options, |i, dir| {
            let note = |tool, why: Error| {
                missing.borrow_mut().insert(tool, why.to_string());
            };
            let disk = Disk::new(dir)
                .map_err(|why| note(Tool::Disk, why))
                .ok()
                .map(Arc::new);
            let freezer = Freezer::new()
                .map_err(|why| note(Tool::Freezer, why))
                .ok()
                .map(Arc::new);
            let failing = wanted.contains(&Tool::Preload).then(|| build_preload(dir));
            let failing = failing.and_then(|created| created.map_err(|why| note(Tool::Preload, why)).ok());
            preload.push(failing.clone());
            disks.push(disk.as_ref().map(Arc::downgrade));
            freezers.push(freezer.clone());
            Some(Box::new(Host {
                freezer,
                preload: failing,
                _disk: disk,
                ..Host::new(network.node(i), profile, &prefix, dir)
            }))
        });
        let production = pgbackrest.map(|pgbackrest| {
            Production::install(&mut cluster, standby_site, &network, pgbackrest)
                .unwrap_or_else(|error| panic!("could not install the production profile: {error}"))
        });
        let testbed = Self {
            production,
            violations: Vec::new(),
            slack: 10,
            cluster,
            network,
            missing: missing.into_inner(),
            held: vec![false; count],
            daemon_exits: Vec::new(),
            removed_members: Vec::new(),
            cuts: 0,
            delayed_links,
            preload,
            disks,
            freezers,
        };
        for disk in (0..count).filter_map(|i| testbed.disk(i).ok()) {
            disk.sync()?;
        }
        Ok(testbed)
    }

    /// Starts every node, and waits until the cluster has converged. The error has the log of a daemon that exited, or the cluster's
    /// diagnostics.
    pub async fn start(&mut self) -> Result<(), Error> {
        for node in &mut self.cluster.nodes {
            node.start();
        }
        let started = boot_ns();
        while !self.cluster.is_converged().await {
            for node in &mut self.cluster.nodes {
                if let Some(status) = node.exit() {
                    return Err(format!("{} gave up ({status}): {}", node.name, node.log_tail(2)).into());
                }
            }
            if boot_ns() - started > STARTUP_NS {
                return Err(self.cluster.diagnostics().await.into());
            }
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
        Ok(())
    }

    /// The same for a production profile that needs a working archive, but no backup and no subscriber.
    pub async fn start_with_stanza(&mut self) -> Result<(), Error> {
        self.start().await?;
        let primary = self.cluster.await_primary(STARTUP_S, |_| true).await;
        let production = self
            .production
            .as_ref()
            .ok_or("the bare profile has no archive")?;
        production.archive.create_stanza(&self.cluster.nodes[primary])
    }

    /// The second site, if there is one.
    pub fn standby_site(&mut self) -> Option<&mut StandbySite> {
        self.production.as_mut()?.standby_site.as_mut()
    }

    /// The disk of a node.
    pub fn disk(&self, node: usize) -> Result<Arc<Disk>, Error> {
        let disk = self.disks[node].as_ref().and_then(Weak::upgrade);
        disk.ok_or_else(|| "no disk of its own".into())
    }

    /// The control group of a node.
    pub fn freezer(&self, node: usize) -> Result<Arc<Freezer>, Error> {
        self.freezers[node]
            .clone()
            .ok_or_else(|| "no control group of its own".into())
    }

    /// What makes a node's syncs fail and shifts its clock.
    pub fn preload(&self, node: usize) -> Result<Arc<Preload>, Error> {
        self.preload[node]
            .clone()
            .ok_or_else(|| "no library was built".into())
    }

    /// Records and restarts daemons that have exited, as a service manager would.
    pub fn supervise(&mut self) {
        if let Some(site) = self.standby_site() {
            site.supervise();
        }
        for i in 0..self.held.len() {
            let node = &mut self.cluster.nodes[i];
            if let Some(status) = node.exit() {
                let why = format!("{status}; its log ends: {}", node.log_tail(3));
                self.daemon_exits.push((boot_ns(), i, why));
            }
            if !self.cluster.nodes[i].has_daemon() && !self.held[i] {
                self.cluster.nodes[i].start();
            }
        }
    }

    /// Waits until the cluster has converged, and returns the elapsed seconds.
    pub async fn await_health(&mut self, deadline_s: u64) -> Result<f64, Error> {
        let started = boot_ns();
        loop {
            self.supervise();
            inject_membership::readmit(self).await;
            if self.removed_members.is_empty() && self.cluster.is_converged().await {
                return Ok(seconds(boot_ns() - started));
            }
            if boot_ns() - started > deadline_s * 1_000_000_000 {
                return Err(self.cluster.diagnostics().await.into());
            }
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    }
}

/// Beside the node's directory, which is its disk.
fn build_preload(dir: &Path) -> Result<Arc<Preload>, Error> {
    let home = dir.parent().ok_or("a directory without a parent")?;
    let library = Preload::build(home)?;
    Preload::new(library, dir.with_extension("preload")).map(Arc::new)
}

/// Converts nanoseconds to seconds.
#[allow(clippy::cast_precision_loss, reason = "for people")]
pub fn seconds(ns: u64) -> f64 {
    ns as f64 / 1e9
}

/// Runs a test in a testbed, on a separate thread because entering changes its namespaces. The test is reported as skipped if this
/// machine lacks a requirement.
pub fn in_testbed(
    options: Options,
    name: &str,
    tool: Option<Tool>,
    work: impl AsyncFnOnce(&mut Testbed) + Send,
) {
    in_testbed_with(Profile::Bare, options, name, tool, work);
}

/// The same with any profile.
pub fn in_testbed_with(
    profile: Profile,
    options: Options,
    name: &str,
    tool: Option<Tool>,
    work: impl AsyncFnOnce(&mut Testbed) + Send,
) {
    let body = || {
        let wanted = tool.filter(|tool| *tool == Tool::Preload);
        let mut testbed = match Testbed::enter(profile, options, wanted.as_slice()) {
            Ok(testbed) => testbed,
            Err(why) => {
                crate::skipped!("{name}: {why}");
                return;
            }
        };
        if let Some(why) = tool.and_then(|tool| testbed.missing.get(&tool)) {
            crate::skipped!("{name}: {why}");
            return;
        }
        let runtime = tokio::runtime::Builder::new_multi_thread()
            .worker_threads(2)
            .enable_all()
            .build()
            .expect("a runtime");
        runtime.block_on(work(&mut testbed));
    };
    // One at a time: each has three nodes and twenty clients.
    static TURN: Mutex<()> = Mutex::new(());
    let _turn = TURN.lock().unwrap_or_else(PoisonError::into_inner);
    std::thread::scope(|scope| {
        if let Err(panic) = scope.spawn(body).join() {
            std::panic::resume_unwind(panic);
        }
    });
}
