//! The simulated cluster: its sites, starting and stopping their nodes, and the clients.

use std::collections::HashMap;
use std::future::Future;
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use matriarch_storage::{Log, Meta};
use tokio::time::{Instant, sleep, timeout};

use crate::errors::ProposeError;
use crate::form;
use crate::group::Group;
use crate::machine::{Halt, Inbox, Machine, Peer};
use crate::model::checker::Checker;
use crate::model::disk::{Disk, commands};
use crate::model::net::{LinkConditions, Wire};
use crate::model::rng::SeededRng;
use crate::node::Node;
use crate::settings::Settings;
use crate::start::{assemble, known};
use crate::status::Lead;
use crate::store::log::LogStore;
use crate::types::{GroupIdentity, Runtime};
use crate::wire::envelope::seal;
use crate::wire::stored::NodeBytes;
use crate::{join, observe, timers};
use matriarch_watch::Latest;

/// A protection that is removed; the checker has to detect it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Mutation {
    Nothing,
    /// Entries are acknowledged before they are durable.
    AnswersBeforeSync,
    /// Votes are sent before they are durable.
    VoteNotSynced,
    /// A leader trusts its status instead of asking the quorum.
    NotConfirmed,
}

/// A machine of the cluster.
struct Site {
    addr: String,
    disk: Arc<Disk>,
    /// Counts starts and crashes. Messages from before the last one are dropped.
    life: u64,
    node: Option<Arc<Node>>,
    applied: Arc<AtomicUsize>,
}

/// The state of a run.
pub(crate) struct World {
    pub(crate) mutation: Mutation,
    sites: Mutex<Vec<Site>>,
    rng: Mutex<SeededRng>,
    checker: Mutex<Checker>,
    conditions: Mutex<LinkConditions>,
    /// The clients have to stop.
    over: AtomicBool,
    next: AtomicUsize,
    /// The next node that votes for another one crashes shortly afterwards.
    pub(crate) trap: AtomicBool,
}

/// The replicated state machine: a list of commands. Returns the position of each.
struct List {
    world: Arc<World>,
    site: usize,
    life: u64,
    commands: Vec<u64>,
    count: Arc<AtomicUsize>,
}

impl List {
    fn counts(&self) {
        self.count.store(self.commands.len(), Ordering::SeqCst);
    }

    fn lives(&self) -> bool {
        self.world.sites()[self.site].life == self.life
    }
}

impl Machine for List {
    fn apply(&mut self, lead: Lead, command: &[u8]) -> Result<Vec<u8>, Halt> {
        let position = self.commands.len();
        let command = commands(command).next().unwrap();
        self.commands.push(command);
        if self.lives() {
            self.world.checker().applied(self.site, position, lead, command);
            self.counts();
        }
        Ok((position as u64).to_le_bytes().to_vec())
    }

    fn snapshot(&self) -> Vec<u8> {
        self.commands.iter().flat_map(|c| c.to_le_bytes()).collect()
    }

    fn restore(&mut self, bytes: &[u8]) -> Result<(), Halt> {
        self.commands = commands(bytes).collect();
        if self.lives() {
            self.world.checker().restored(self.site, &self.commands);
            self.counts();
        }
        Ok(())
    }
}

struct NoMessages;

impl Inbox for NoMessages {
    fn handle(&self, _: Peer, _: Vec<u8>) -> Pin<Box<dyn Future<Output = Vec<u8>> + Send + '_>> {
        Box::pin(async { Vec::new() })
    }
}

impl World {
    pub(crate) fn new(seed: u64, sites: usize, mutation: Mutation) -> Arc<World> {
        let site = |i| Site {
            addr: format!("site{i}:1"),
            disk: Arc::default(),
            life: 0,
            node: None,
            applied: Arc::default(),
        };
        Arc::new(World {
            mutation,
            sites: Mutex::new((0..sites).map(site).collect()),
            rng: Mutex::new(SeededRng::new(seed)),
            checker: Mutex::new(Checker::new()),
            conditions: Mutex::new(LinkConditions::fair(sites)),
            over: AtomicBool::new(false),
            next: AtomicUsize::new(1),
            trap: AtomicBool::new(false),
        })
    }

    fn sites(&self) -> MutexGuard<'_, Vec<Site>> {
        self.sites.lock().unwrap()
    }

    pub(crate) fn rng(&self) -> MutexGuard<'_, SeededRng> {
        self.rng.lock().unwrap()
    }

    pub(crate) fn checker(&self) -> MutexGuard<'_, Checker> {
        self.checker.lock().unwrap()
    }

    pub(crate) fn conditions(&self) -> MutexGuard<'_, LinkConditions> {
        self.conditions.lock().unwrap()
    }

    pub(crate) fn count(&self) -> usize {
        self.sites().len()
    }

    pub(crate) fn site_at(&self, addr: &str) -> usize {
        self.sites().iter().position(|site| site.addr == addr).unwrap()
    }

    /// Returns the node of a site, unless it has crashed or restarted since `life`.
    pub(crate) fn node(&self, site: usize, life: u64) -> Option<Arc<Node>> {
        let sites = self.sites();
        if sites[site].life != life {
            return None;
        }
        sites[site].node.clone()
    }

    pub(crate) fn living(&self, site: usize) -> Option<Arc<Node>> {
        self.sites()[site].node.clone()
    }

    pub(crate) fn id_of(&self, site: usize) -> u64 {
        self.living(site).map_or(0, |node| node.place.identity().id)
    }

    /// Returns the site that leads with a quorum.
    pub(crate) fn leader(&self) -> Option<usize> {
        (0..self.count()).find(|i| {
            self.living(*i)
                .is_some_and(|node| node.status.latest().lead.is_some())
        })
    }

    fn settings(&self, site: usize) -> Settings {
        let sites = self.sites();
        let others = sites.iter().enumerate().filter(|(i, _)| *i != site);
        Settings {
            cluster: "model".to_owned(),
            name: format!("node{site}"),
            self_addr: sites[site].addr.clone(),
            bind_addr: None,
            partners: others.map(|(_, site)| site.addr.clone()).collect(),
            data_dir: "/nonexistent".into(),
            passwords: vec!["secret".to_owned()],
            tls: None,
            heartbeat_ms: 50,
            election_min_ms: 200,
            election_max_ms: 400,
            may_form: true,
        }
    }

    /// Starts a node, like `start::start` but without a port.
    pub(crate) fn start(self: &Arc<World>, site: usize) {
        let (disk, life, count) = {
            let mut sites = self.sites();
            let site = &mut sites[site];
            site.life += 1;
            site.applied = Arc::default();
            (site.disk.clone(), site.life, site.applied.clone())
        };
        let settings = self.settings(site);
        let store: Arc<dyn Log> = Arc::new(disk.open(self.clone(), site));
        let machine = Box::new(List {
            world: self.clone(),
            site,
            life,
            commands: Vec::new(),
            count,
        });
        if store.get(Meta::Node).unwrap().is_none() {
            // Generated from the seed; `start::known` would use the operating system's random numbers.
            let record = NodeBytes {
                addr: settings.self_addr.clone(),
                incarnation: self.rng().next().max(1),
                generation: 0,
                foundation: GroupIdentity::default(),
                admitted: false,
            };
            store.put(Meta::Node, seal(&record).unwrap()).unwrap();
        }
        let known = known(store.as_ref(), &settings).unwrap();
        let vote = LogStore::new(store.clone()).stored_vote().unwrap();
        let node = Arc::new(
            assemble(
                settings,
                Arc::new(NoMessages),
                store,
                &known.record,
                Arc::default(),
            )
            .unwrap(),
        );
        node.pools.use_network(Wire {
            world: self.clone(),
            site,
            life,
        });
        node.in_group.store(known.in_group(), Ordering::SeqCst);
        self.sites()[site].node = Some(node.clone());
        self.checker()
            .starts(site, vote.map(|v| (v.leader_id.term, v.leader_id.node_id)));
        let seed = self.rng().next();
        node.spawn(observe::observe(node.clone()));
        node.spawn(Runtime::scope(!seed, timers::run(node.clone())));
        node.spawn(join::reconcile(node.clone()));
        node.spawn(Runtime::scope(seed, form::enter(node.clone(), machine, known)));
    }

    /// Crashes a node: its tasks and memory are lost.
    pub(crate) fn crash(self: &Arc<World>, site: usize) {
        let (node, disk) = {
            let mut sites = self.sites();
            let site = &mut sites[site];
            let Some(node) = site.node.take() else { return };
            site.life += 1;
            (node, site.disk.clone())
        };
        self.checker().note(&format!("node{site} crashes"));
        disk.crash(&mut self.rng());
        node.abort_tasks();
        let seed = self.rng().next();
        // Its disk refuses all operations and its messages are dropped; openraft only has to end.
        tokio::spawn(Runtime::scope(seed, async move {
            if let Some(raft) = node.raft.get() {
                let _ = raft.shutdown().await;
            }
        }));
    }

    /// Crashes a node and erases its disk.
    pub(crate) fn wipe(self: &Arc<World>, site: usize) {
        self.crash(site);
        self.sites()[site].disk.wipe();
        self.checker().forgets(site);
    }

    /// Stalls the disk of a site.
    pub(crate) fn stall(&self, site: usize, duration: Duration) {
        self.checker()
            .note(&format!("the disk of node{site} stalls for {duration:?}"));
        self.sites()[site].disk.stall(duration);
    }

    /// Called when a node has voted for another one.
    pub(crate) fn voted(self: &Arc<World>, site: usize) {
        if !self.trap.swap(false, Ordering::SeqCst) {
            return;
        }
        let world = self.clone();
        let dies = self.rng().within(1, 4);
        tokio::spawn(async move {
            sleep(Duration::from_millis(dies)).await;
            world.crash(site);
            sleep(Duration::from_millis(20)).await;
            if world.living(site).is_none() {
                world.start(site);
            }
        });
    }

    /// Stops a node regularly, as an upgrade does.
    pub(crate) async fn stop(self: &Arc<World>, site: usize) {
        let Some(node) = self.living(site) else { return };
        self.checker().note(&format!("node{site} stops"));
        Group { node }.close().await;
        self.crash(site);
    }

    /// Proposes commands at one site until the run ends.
    pub(crate) async fn client(self: Arc<World>, site: usize) {
        while !self.over.load(Ordering::SeqCst) {
            let pause = self.rng().within(5, 120);
            sleep(Duration::from_millis(pause)).await;
            self.propose(site).await;
        }
    }

    /// Proposes one command; returns true if it was acknowledged.
    pub(crate) async fn propose(self: &Arc<World>, site: usize) -> bool {
        let Some(node) = self.living(site) else {
            return false;
        };
        let command = self.next.fetch_add(1, Ordering::SeqCst) as u64;
        let answer = Group { node }.propose(command.to_le_bytes().to_vec()).await;
        match answer {
            Ok(position) => {
                let position = commands(&position).next().unwrap() as usize;
                self.checker().acknowledges(command, position);
                return true;
            }
            Err(ProposeError::Refused(_)) => self.checker().refuses(command),
            Err(ProposeError::Unknown(_) | ProposeError::Stopped(_)) => {
                self.checker().note(&format!("{command} is in doubt"));
            }
        }
        false
    }

    /// Repeatedly requests a confirmation of one site's leadership.
    pub(crate) async fn reader(self: Arc<World>, site: usize) {
        while !self.over.load(Ordering::SeqCst) {
            let pause = self.rng().within(5, 80);
            sleep(Duration::from_millis(pause)).await;
            let (node, life, count) = {
                let sites = self.sites();
                let site = &sites[site];
                (site.node.clone(), site.life, site.applied.clone())
            };
            let Some(node) = node else { continue };
            let when_asked = self.checker().agreed.len();
            let leads = match self.mutation {
                Mutation::NotConfirmed => node.status.latest().lead.is_some(),
                _ if pause.is_multiple_of(2) => Group { node }.confirm_by_heartbeat().await.is_ok(),
                _ => Group { node }.confirm().await.is_ok(),
            };
            if leads && self.node(site, life).is_some() {
                let applied = count.load(Ordering::SeqCst);
                self.checker().confirmed(site, when_asked, applied);
            }
        }
    }

    /// Waits until a command proposed at each site is acknowledged and all nodes have applied everything.
    pub(crate) async fn whole(self: &Arc<World>, within: Duration) -> bool {
        let begun = Instant::now();
        let whole = async {
            for site in 0..self.count() {
                while !self.propose(site).await {
                    sleep(Duration::from_millis(20)).await;
                }
            }
            while !self.caught_up() {
                sleep(Duration::from_millis(10)).await;
            }
        };
        let whole = timeout(within, whole).await.is_ok();
        let mut checker = self.checker();
        if whole {
            checker.healed_in = checker.healed_in.max(Some(begun.elapsed()));
        } else {
            checker.fail(format!(
                "liveness: not whole {within:?} after everything was repaired"
            ));
        }
        whole
    }

    fn caught_up(&self) -> bool {
        let agreed = self.checker().agreed.len();
        let mut sites = self.sites();
        sites
            .iter_mut()
            .all(|site| site.applied.load(Ordering::SeqCst) == agreed)
    }

    pub(crate) fn end(&self) {
        self.over.store(true, Ordering::SeqCst);
    }

    /// Returns the voters' ids by address, as the leader sees them.
    pub(crate) fn voters(&self) -> HashMap<String, u64> {
        let Some(node) = self.leader().and_then(|site| self.living(site)) else {
            return HashMap::new();
        };
        let status = node.status.latest();
        status
            .voters
            .iter()
            .map(|peer| (peer.addr.clone(), peer.id))
            .collect()
    }
}
