//! The faults by name, what each needs, and what is left to undo after one.

use crate::chaos::Error;
use crate::chaos::inject_membership::{self, RemovedMember};
use crate::chaos::testbed::{Testbed, Tool};
use crate::chaos::{
    inject_data, inject_disk, inject_fsync, inject_gray, inject_network, inject_process, inject_timing,
};
use matriarch_base::clock::boot_ns;

macro_rules! faults {
    ($($(#[$doc:meta])* $variant:ident = $name:literal,)*) => {
        /// A fault.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
        pub enum Fault {
            $($(#[$doc])* $variant,)*
        }

        impl Fault {
            /// All of them.
            pub const ALL: &'static [Self] = &[$(Self::$variant,)*];

            /// Its name, as `--only` takes it.
            pub fn name(self) -> &'static str {
                match self {
                    $(Self::$variant => $name,)*
                }
            }
        }
    };
}

faults! {
    /// The primary's postmaster is killed alone.
    KillPostmaster = "kill-postmaster",
    /// One backend of the primary that serves a client is killed.
    KillBackend = "kill-backend",
    /// A daemon is killed; guard and PostgreSQL stay.
    KillDaemon = "kill-daemon",
    /// A guard is killed.
    KillGuard = "kill-guard",
    /// Every process of the primary's node is killed.
    KillPrimary = "kill-primary",
    /// Every process of any node is killed.
    KillNode = "kill-node",
    /// Every process of two nodes is killed.
    KillMajority = "kill-majority",
    /// SIGSTOP of a daemon, later SIGCONT.
    StopDaemon = "stop-daemon",
    /// SIGSTOP of a guard.
    StopGuard = "stop-guard",
    /// SIGSTOP of the primary's postmaster.
    StopPostmaster = "stop-postmaster",
    /// A whole node is frozen, like a paused virtual machine, and later thawed.
    FreezeNode = "freeze-node",
    /// The same with the primary's node.
    FreezePrimary = "freeze-primary",
    /// The primary cannot reach the other nodes; clients still reach it.
    CutPrimary = "cut-primary",
    /// The primary can reach neither the other nodes nor the clients.
    IsolatePrimary = "isolate-primary",
    /// The Raft leader cannot reach the other nodes.
    CutLeader = "cut-leader",
    /// A standby cannot reach the other nodes.
    CutStandby = "cut-standby",
    /// Nothing the primary sends reaches the other nodes.
    OneWayOut = "one-way-out",
    /// Nothing the other nodes send reaches the primary.
    OneWayIn = "one-way-in",
    /// Only what the primary's PostgreSQL sends to one standby is lost.
    HalfOpen = "half-open",
    /// Each node receives only from its left neighbor.
    Ring = "ring",
    /// Two nodes do not reach each other; both reach the third.
    CutLink = "cut-link",
    /// One in four packets between the nodes is lost.
    Lossy = "lossy",
    /// The nodes reach each other through a link that carries 40 kB a second.
    SlowLink = "slow-link",
    /// Every frame to and from the nodes is delayed by 3 to 25 ms; some are reordered or duplicated.
    Delay = "delay",
    /// No node reaches another.
    CutMajority = "cut-majority",
    /// Every daemon is killed and started again, one after the other.
    RollingRestart = "rolling-restart",
    /// Every node is stopped cleanly and started again, one after the other.
    RollingStop = "rolling-stop",
    /// The primary's disk is full.
    DiskFull = "disk-full",
    /// Every write to the primary's disk fails, while all processes keep running.
    DiskDead = "disk-dead",
    /// A node loses power: what was not synced is gone.
    PowerOne = "power-one",
    /// Two nodes lose power at once.
    PowerTwo = "power-two",
    /// All nodes lose power at once.
    PowerAll = "power-all",
    /// A node loses its Raft directory.
    RaftLost = "raft-lost",
    /// A file of a node's Raft store is truncated while the node is down.
    RaftTruncated = "raft-truncated",
    /// A bit of a node's Raft store flips while the node is down.
    RaftFlipped = "raft-flipped",
    /// The primary dies, and the node that is promoted dies in its promotion.
    KillInPromote = "kill-in-promote",
    /// A node dies in its base backup.
    KillInBackup = "kill-in-backup",
    /// The former primary dies in its pg_rewind.
    KillInRewind = "kill-in-rewind",
    /// An operator requests a switchover and then, if possible, the reverse one.
    Switchover = "switchover",
    /// An operator requests a switchover, during which the candidate dies.
    KillInSwitchover = "kill-in-switchover",
    /// A standby is removed and added again; a node dies during each change.
    KillInMembership = "kill-in-membership",
    /// Every sync of a node's PostgreSQL fails.
    SyncPostgres = "sync-postgres",
    /// Every sync of a node's daemon fails.
    SyncDaemon = "sync-daemon",
    /// A node's wall clock jumps by hours.
    ClockJump = "clock-jump",
    /// A node's wall clock runs at half, four fifths, six fifths or twice its pace.
    ClockDrift = "clock-drift",
    /// All nodes are killed, and the primary's is reverted to a snapshot.
    OldDiskPrimary = "old-disk-primary",
    /// Any one node is killed and reverted to a snapshot.
    OldDiskNode = "old-disk-node",
    /// Unreplayed WAL on a standby is overwritten, and an operator switches over to it.
    DamagedWal = "damaged-wal",
    /// A standby's WAL receiver is stopped, and the primary is killed.
    StopReceiver = "stop-receiver",
    /// The primary changes while the archive is five segments behind.
    SlowArchive = "slow-archive",
    /// The primary is killed while `archive_command` and `restore_command` hang.
    HungArchive = "hung-archive",
    /// Every process of the second site's standby leader is killed.
    KillStandbyLeader = "kill-standby-leader",
    /// The two sites cannot reach each other.
    CutSites = "cut-sites",
    /// All nodes of the primary's site lose power, and writes must resume elsewhere.
    LosePrimarySite = "lose-primary-site",
    /// The same with another site.
    LoseOtherSite = "lose-other-site",
    /// The nodes of one site reach only each other and the clients.
    IsolateSite = "isolate-site",
    /// No write to the primary's disk completes.
    HungDisk = "hung-disk",
    /// The same on the standby that leads Raft.
    HungLeaderDisk = "hung-leader-disk",
    /// The same on either standby.
    HungStandbyDisk = "hung-standby-disk",
    /// The same on the primary, for 6 s.
    BriefDiskHang = "brief-disk-hang",
    /// The same on all nodes.
    AllDisksHang = "all-disks-hang",
    /// The primary's disk is limited to 2 IOPS.
    SlowDisk = "slow-disk",
    /// The same, while a large file is synced, for which every other sync on that file system waits.
    BusyDisk = "busy-disk",
    /// The primary's postmaster is stopped until it is replaced.
    HungPostmaster = "hung-postmaster",
    /// The same on a standby.
    HungStandbyPostmaster = "hung-standby-postmaster",
    /// The primary's files in /dev/shm are removed.
    NoSharedMemory = "no-shared-memory",
    /// The primary's interface for the virtual IP loses its carrier.
    ClientLink = "client-link",
    /// It keeps its carrier, but passes no traffic.
    SilentClientLink = "silent-client-link",
    /// A standby's loses its carrier.
    StandbyClientLink = "standby-client-link",
    /// The same on the primary, for 2 s.
    BriefClientLink = "brief-client-link",
    /// The same on all nodes.
    AllClientLinks = "all-client-links",
    /// The standbys reach the primary's node, but not its PostgreSQL.
    BlockedPort = "blocked-port",
    /// They can connect to it, but its large packets are lost.
    WrongMtu = "wrong-mtu",
    /// The standby that leads Raft loses 30% of its packets.
    LossyLeader = "lossy-leader",
    /// Either standby does.
    LossyStandby = "lossy-standby",
    /// All nodes lose 10% of their packets.
    LightLoss = "light-loss",
    /// A proxy process is stopped.
    HungProxy = "hung-proxy",
    /// A standby's disk is limited to 2 IOPS.
    SlowStandbyDisk = "slow-standby-disk",
    /// A standby's files in /dev/shm are removed.
    NoStandbySharedMemory = "no-standby-shared-memory",
    /// Idle sessions use all of the primary's connection slots, including the reserved ones.
    NoConnectionSlots = "no-connection-slots",
    /// Clients connect to the primary as fast as they can.
    ConnectionStorm = "connection-storm",
    /// Every new session waits for a lock on shared catalogs.
    CatalogLock = "catalog-lock",
    /// Standbys get a fault that has no effect until the next failover.
    LatentDefect = "latent-defect",
}

impl Fault {
    /// The fault of this name.
    pub fn from_name(name: &str) -> Option<Self> {
        Self::ALL.iter().copied().find(|fault| fault.name() == name)
    }

    /// What it needs of the machine.
    pub fn needs(self) -> Option<Tool> {
        match self {
            Self::FreezeNode | Self::FreezePrimary | Self::OldDiskPrimary | Self::OldDiskNode => {
                Some(Tool::Freezer)
            }
            Self::LosePrimarySite | Self::LoseOtherSite | Self::IsolateSite => Some(Tool::Sites),
            Self::SlowArchive | Self::HungArchive => Some(Tool::Archive),
            Self::KillStandbyLeader | Self::CutSites => Some(Tool::StandbySite),
            Self::CutPrimary
            | Self::IsolatePrimary
            | Self::CutLeader
            | Self::CutStandby
            | Self::OneWayOut
            | Self::OneWayIn
            | Self::HalfOpen
            | Self::Ring
            | Self::CutLink
            | Self::Lossy
            | Self::SlowLink
            | Self::BlockedPort
            | Self::WrongMtu
            | Self::LossyLeader
            | Self::LossyStandby
            | Self::LightLoss
            | Self::CutMajority => Some(Tool::Nft),
            Self::ClientLink
            | Self::SilentClientLink
            | Self::StandbyClientLink
            | Self::BriefClientLink
            | Self::AllClientLinks
            | Self::HungProxy => Some(Tool::Production),
            Self::HungDisk
            | Self::HungLeaderDisk
            | Self::HungStandbyDisk
            | Self::BriefDiskHang
            | Self::AllDisksHang
            | Self::SlowStandbyDisk
            | Self::BusyDisk
            | Self::SlowDisk => Some(Tool::Disk),
            Self::DiskFull | Self::DiskDead | Self::PowerOne | Self::PowerTwo | Self::PowerAll => {
                Some(Tool::Disk)
            }
            Self::ClockJump | Self::ClockDrift | Self::SyncPostgres | Self::SyncDaemon => Some(Tool::Preload),
            _ => None,
        }
    }

    /// Whether it needs a healthy cluster, and no other fault or command until that is healthy again. Beside another fault it
    /// could destroy the last copy of a commit, or its demand for a failover could not be met.
    pub fn runs_alone(self) -> bool {
        inject_gray::is_gray(self)
            || matches!(
                self,
                Self::OldDiskPrimary
                    | Self::OldDiskNode
                    | Self::LatentDefect
                    | Self::DamagedWal
                    | Self::StopReceiver
                    | Self::SlowArchive
                    | Self::HungArchive
                    | Self::LosePrimarySite
                    | Self::LoseOtherSite
            )
    }

    /// Whether it leaves two of three nodes and the link between them intact, for however long it lasts.
    pub fn hits_one_node(self) -> bool {
        matches!(
            self,
            Self::KillPostmaster
                | Self::KillDaemon
                | Self::KillGuard
                | Self::KillPrimary
                | Self::KillNode
                | Self::StopDaemon
                | Self::StopGuard
                | Self::FreezeNode
                | Self::FreezePrimary
                | Self::CutPrimary
                | Self::IsolatePrimary
                | Self::CutLeader
                | Self::CutStandby
                | Self::OneWayOut
                | Self::OneWayIn
                | Self::HalfOpen
                | Self::DiskDead
                | Self::PowerOne
                | Self::RaftLost
                | Self::SyncDaemon
        )
    }

    /// Whether it can be used with any number of nodes and a witness.
    pub fn suits_sites(self) -> bool {
        self.needs() == Some(Tool::Sites)
            || matches!(
                self,
                Self::KillPostmaster
                    | Self::KillDaemon
                    | Self::KillPrimary
                    | Self::KillNode
                    | Self::FreezePrimary
                    | Self::CutPrimary
                    | Self::CutLeader
                    | Self::CutStandby
                    | Self::OneWayOut
                    | Self::PowerOne
            )
    }

    /// Injects the fault, and returns once there is evidence of it; the error explains why it had no effect. `pick` selects among its
    /// targets and variants.
    pub async fn inject(self, testbed: &mut Testbed, pick: u64) -> Result<InjectedFault, Error> {
        match self {
            Self::KillPostmaster
            | Self::KillBackend
            | Self::KillDaemon
            | Self::KillGuard
            | Self::KillPrimary
            | Self::KillNode
            | Self::KillMajority
            | Self::StopDaemon
            | Self::StopGuard
            | Self::StopPostmaster
            | Self::FreezeNode
            | Self::FreezePrimary => inject_process::inject(self, testbed, pick).await,
            Self::CutPrimary
            | Self::IsolatePrimary
            | Self::CutLeader
            | Self::CutStandby
            | Self::OneWayOut
            | Self::OneWayIn
            | Self::HalfOpen
            | Self::Ring
            | Self::CutLink
            | Self::Lossy
            | Self::SlowLink
            | Self::CutSites
            | Self::CutMajority => inject_network::inject(self, testbed, pick).await,
            Self::OldDiskPrimary
            | Self::OldDiskNode
            | Self::DamagedWal
            | Self::StopReceiver
            | Self::SlowArchive
            | Self::HungArchive => inject_data::inject(self, testbed, pick).await,
            Self::KillStandbyLeader => inject_data::kill_standby_leader(testbed).await,
            Self::DiskFull
            | Self::DiskDead
            | Self::PowerOne
            | Self::PowerTwo
            | Self::PowerAll
            | Self::RaftLost
            | Self::RaftTruncated
            | Self::RaftFlipped => inject_disk::inject(self, testbed, pick).await,
            Self::LosePrimarySite | Self::LoseOtherSite | Self::IsolateSite => {
                super::inject_site::inject(self, testbed, pick).await
            }
            Self::LatentDefect => Box::pin(super::inject_latent::inject(testbed, pick)).await,
            Self::Delay => inject_network::delay(testbed, pick).await,
            Self::SyncPostgres | Self::SyncDaemon => inject_fsync::inject(self, testbed, pick).await,
            Self::KillInMembership => inject_membership::inject(testbed, pick).await,
            Self::RollingRestart
            | Self::RollingStop
            | Self::KillInPromote
            | Self::KillInBackup
            | Self::KillInRewind
            | Self::Switchover
            | Self::KillInSwitchover
            | Self::ClockJump => inject_timing::inject(self, testbed, pick).await,
            Self::ClockDrift => inject_timing::drift(testbed, pick).await,
            _ => Box::pin(inject_gray::inject(self, testbed, pick)).await,
        }
    }
}

/// One thing to undo.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum UndoStep {
    /// Start the node's daemon.
    Start(usize),
    /// Start the nodes of the second site.
    StartStandbySite,
    /// SIGCONT.
    Continue(usize, i32),
    /// Thaw the node.
    Thaw(usize),
    /// End a cut.
    Reconnect(String),
    /// Restore the direct links.
    RemoveDelay,
    /// Free space on the node's disk.
    Empty(usize),
    /// Start a node whose Raft store is damaged; if it refuses, do what an operator does: remove the store.
    StartDamaged(usize),
    /// Kill all processes on the node's failed disk, remount the disk, and start the node.
    Repair(usize),
    /// Set the node's wall clock right.
    SetClock(usize),
    /// Add a removed member again as soon as there is a quorum, and start it.
    Readmit(RemovedMember),
    /// Let the syncs of this program on the node succeed again.
    Sync(usize, &'static str),
}

/// A fault that has taken effect.
#[derive(Clone, Debug)]
pub struct InjectedFault {
    /// The kind of fault.
    pub fault: Fault,
    /// When its effect was confirmed.
    pub since: u64,
    /// What shows that it took effect.
    pub evidence: String,
    /// Nodes it hit.
    pub nodes: Vec<usize>,
    /// Nodes that it leaves without a majority. They must acknowledge no write from one ttl later until it is undone.
    pub without_majority: Vec<usize>,
    /// What undoes it.
    pub undo_steps: Vec<UndoStep>,
}

impl InjectedFault {
    /// A fault that has just been proven.
    pub fn new(fault: Fault, nodes: Vec<usize>, evidence: String, undo_steps: Vec<UndoStep>) -> Self {
        Self {
            fault,
            since: boot_ns(),
            evidence,
            nodes,
            without_majority: Vec::new(),
            undo_steps,
        }
    }

    /// Undoes the fault, and returns messages for the report.
    pub async fn heal(&self, testbed: &mut Testbed) -> Vec<String> {
        let mut messages = Vec::new();
        for step in &self.undo_steps {
            match step {
                UndoStep::Start(node) => {
                    testbed.held[*node] = false;
                    testbed.supervise();
                }
                UndoStep::StartStandbySite => {
                    if let Some(site) = testbed.standby_site() {
                        site.start();
                    }
                }
                UndoStep::Continue(node, pid) => {
                    crate::processes::thaw(*pid);
                    testbed.held[*node] = false;
                }
                UndoStep::Thaw(node) => {
                    if let Err(error) = testbed.freezer(*node).and_then(|freezer| freezer.set(false)) {
                        messages.push(error.to_string());
                    }
                    testbed.held[*node] = false;
                }
                UndoStep::Reconnect(name) => messages.extend(message(testbed.network.heal(name))),
                UndoStep::RemoveDelay => messages.extend(inject_network::remove_delay(testbed)),
                UndoStep::Empty(node) => {
                    if let Ok(disk) = testbed.disk(*node) {
                        disk.empty();
                    }
                }
                UndoStep::Repair(node) => messages.extend(message(inject_disk::repair(testbed, *node))),
                UndoStep::StartDamaged(node) => {
                    messages.push(inject_disk::start_damaged(testbed, *node).await)
                }
                UndoStep::Readmit(removed_member) => testbed.removed_members.push(*removed_member),
                UndoStep::Sync(node, program) => {
                    testbed
                        .preload(*node)
                        .map_or_else(|why| messages.push(why.to_string()), |syncs| syncs.end(program));
                    // Only the daemon's fault held it down.
                    if *program == "matriarch" {
                        testbed.held[*node] = false;
                    }
                    testbed.supervise();
                }
                UndoStep::SetClock(node) => messages.extend(message(
                    testbed
                        .preload(*node)
                        .and_then(|preload| preload.set_clock(0, 100)),
                )),
            }
        }
        messages
    }
}

/// The primary as the clients see it, if no fault holds its processes down.
pub async fn primary(testbed: &Testbed) -> Result<usize, Error> {
    let node = testbed
        .cluster
        .primary()
        .await
        .ok_or("no primary was to be seen")?;
    free(testbed, node)
}

/// The node that `pick` selects, if no fault holds its processes down.
pub fn any(testbed: &Testbed, pick: u64) -> Result<usize, Error> {
    free(
        testbed,
        usize::try_from(pick % u64::try_from(testbed.held.len()).unwrap()).unwrap(),
    )
}

/// The standby that `pick` selects.
pub async fn standby(testbed: &Testbed, pick: u64) -> Result<usize, Error> {
    let primary = testbed
        .cluster
        .primary()
        .await
        .ok_or("no primary was to be seen")?;
    let others = testbed.cluster.others(primary);
    free(testbed, others[usize::try_from(pick % 2).unwrap()])
}

/// This node, if no fault holds its processes down.
pub fn free(testbed: &Testbed, node: usize) -> Result<usize, Error> {
    if testbed.held[node] || !testbed.cluster.nodes[node].has_daemon() {
        return Err(format!("{} is down already", testbed.cluster.nodes[node].name).into());
    }
    Ok(node)
}

/// The error of an undo step, for the report.
pub(super) fn message(outcome: Result<(), Error>) -> Option<String> {
    outcome.err().map(|error| error.to_string())
}
