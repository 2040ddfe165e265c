//! Operations on the local PostgreSQL: its binaries, its files and SQL. Nothing here decides what to do.
//!
//! ```text
//!   Setup -> Postgres::new    finds the binaries, checks version and owner; changes nothing
//!     data()         PgData      control file, signal files, the marker of its cluster
//!     new_data()     NewData     initdb, base backup
//!     old_data()     OldData     data directories that were moved aside
//!     data_dirs()    DataDirs    the places and the inventory of all data directories besides its own
//!     wal()          Wal         its end, incomplete segments, timelines
//!     conf()         ConfFiles   postgresql.conf, pg_hba.conf, pg_ident.conf
//!     start_check()  StartCheck  finds settings with which the server would not start
//!     postmaster()   Postmaster  the command that starts it, its status, what is in its way
//!     rewind(..), create_roles(..), run_command(..) for callbacks and scripts
//!
//!   CommitHold::new(..)        the library with which a canceled commit keeps waiting for a standby
//!
//!   Session::new(&Postgres)    SQL: probe, promote, reload, checkpoint, the proof of synchronous standbys
//!     slots()        Slots        replication slots
//!     connections    Connections  logins, and spare connections for when the server accepts none
//! ```
//!
//! What the methods of [`Postgres`] return are handles to the same settings and binaries: cheap to create, and free to move to
//! a blocking thread.
//!
//! Invariants:
//! - The guard starts and stops the server; this module only specifies how ([`StartSpec`]).
//! - The directory named `data_dir` is either a complete database cluster or one that PostgreSQL refuses to start: copies
//!   are made in `<data_dir>.matriarch-new`, rewinds in `<data_dir>.rewinding`, and each is renamed when complete. The exception
//!   is a rewind in place ([`Postgres::rewind`]), during which only the ledger keeps the daemon from starting the data.
//! - Old data is never removed before its replacement is complete; it is kept in `<data_dir>.moved-<n>`. Where the disk has
//!   no room for both, the operator or a setting must have allowed its early removal.
//! - Tablespaces and a WAL directory on another disk are moved, copied and removed with their data directory (external_dirs.rs).
//! - No password appears on a command line, in an error or in a log: binaries read the node's password file.
//! - When the daemon runs as root, every program runs as the owner of the data directory, and every file written there
//!   belongs to the owner from the moment it is created: a running server reads new files at once and exits on one that it
//!   may not read.
//! - A reserved timeline that no promotion used is released before the next start; PostgreSQL would follow it.
//! - Every other server than the member's own is isolated by [`InstanceKind`].
//! - A program that is canceled, exceeds its deadline or [stalls](stall) is killed with all its child processes.
//!
//! Caveats: a data directory that is a mount point, or whose parent is not writable, cannot be renamed. Its old data and an
//! unfinished copy are kept in directories inside it, and a rewind is made in place. A standby without a WAL receiver knows
//! its timeline only as of its last restart point: what was read from disk before the start ([`Wal::end`]) may be
//! newer.
#![deny(clippy::large_futures)]

mod backup;
mod binaries;
mod commit_hold;
mod conf;
mod datadir;
mod error;
mod files;
mod private;
mod run;
mod scripts;
mod self_test;
mod server;
mod setup;
mod slots;
mod sql;
pub mod stall;
mod sys;
mod upgrade;
mod wal;

pub use backup::{BackupCopy, BadAnnotation, Repository, Stanza, has_pgbackrest};
pub use binaries::Installed;
pub use binaries::{PROGRAMS, Version};
pub use commit_hold::{CommitHold, LibraryTrial};
pub use conf::hba::{ClientRules, HbaChange, MEMBERS, expand_members};
pub use conf::start_check::{StartCheck, StartProblems, Trial};
pub use conf::validate::Refused;
pub use conf::write::ConfFiles;
pub use datadir::access::AccessErrors;
pub use datadir::contents::PgData;
pub use datadir::exchange::Exchange;
pub use datadir::external_dirs::tablespaces;
pub use datadir::new_data::NewData;
pub use datadir::node_files::NodeFiles;
pub use datadir::old_data::OldData;
pub use datadir::recovery::recovery_parameters;
pub use datadir::restore_dir::CopyDir;
pub use datadir::scrub::SCRUB_SINCE;
pub use datadir::side_dirs::{DataDirs, Purpose, SideDir};
pub use error::PostgresError;
pub use files::{as_owner, only_root_can_change};
pub use matriarch_core::cluster::MAJORS;
pub use matriarch_core::postgres::{
    ClusterHistory, Control, DataDir, InForce, Probe, ProbedSlot, Proof, Remaining, RestoreGate,
    ServerStatus, SlotListing, SlotNote, SlotPlace, SlotPlaces, Tablespace, Upstream, WalOnDisk, slot_name,
};
pub use matriarch_guard::StartSpec;
pub use private::InstanceKind;
pub use scripts::{CommandError, words};
pub use server::postmaster::Postmaster;
pub use server::progress::Progress;
pub use server::run_dirs::RUN_DIRS;
pub use server::shared_memory::{free_below as free_memory_below, retain_memory};
pub use server::start_log::StartLog;
pub use server::suspended::SuspendedProcess;
pub use server::wal_senders::Streams;
pub use setup::{Login, ServerConf, Setup};
pub use slots::members::Slots;
pub use slots::permanent::{LogicalSlotState, SlotFiles};
pub use sql::connections::Connections;
pub use sql::coverage::Coverage;
pub use sql::databases::OpenDatabase;
pub use sql::drill::DrillSetup;
pub use sql::measure::{Activity, ConfigurationFiles};
pub use sql::remote::PeerFailure;
pub use sql::routes::{declines_tls, request_tls};
pub use sql::session::Session;
pub use upgrade::{
    Assembly, Begin, ChangedCollation, Collations, Database, Difference, NAME as UPGRADE_NAME, Obstacles,
    OperatorFiles, Schemas, SkippedChange, UpgradeData, WorkerError,
};
pub use wal::archiver::{Archiver, Retention};
pub use wal::damage::MissingWal;
pub use wal::discarded::{DiscardedWal, KeptWal};
pub use wal::end::Wal;

use datadir::external_dirs::ExternalDirs;
use files::Owner;
use run::Binaries;
use std::path::Path;
use std::sync::Arc;

/// The local PostgreSQL: its settings, its binaries, and the way to each of its parts.
#[derive(Clone)]
pub struct Postgres {
    inner: Arc<Inner>,
}

struct Inner {
    setup: Setup,
    binaries: Binaries,
}

impl Postgres {
    /// Finds the binaries and checks their version and the owner of the data directory; changes nothing.
    pub fn new(setup: Setup) -> Result<Self, PostgresError> {
        let binaries = Binaries::find(&setup)?;
        Ok(Self {
            inner: Arc::new(Inner { setup, binaries }),
        })
    }

    /// Returns a handle to the same binaries and data directory with other settings.
    pub fn renewed(&self, setup: Setup) -> Self {
        let binaries = self.binaries().renewed(&setup);
        Self {
            inner: Arc::new(Inner { setup, binaries }),
        }
    }

    /// The version of the binaries.
    pub fn version(&self) -> &Version {
        &self.binaries().version
    }

    /// The major versions whose binaries would be found for data of that version; blocking.
    pub fn installed_majors(&self) -> Vec<u32> {
        let Binaries {
            dir, names, version, ..
        } = self.binaries();
        let is_installed =
            |major: &u32| *major == version.major || binaries::bin_dir_of(*major, dir, names).is_some();
        matriarch_core::cluster::MAJORS.filter(is_installed).collect()
    }

    /// The settings that it was created with.
    pub fn setup(&self) -> &Setup {
        &self.inner.setup
    }

    fn binaries(&self) -> &Binaries {
        &self.inner.binaries
    }

    /// The data directory.
    pub fn data_dir(&self) -> &Path {
        &self.inner.setup.data_dir
    }

    /// The user as which root accesses the server's files; `None` for any other caller.
    pub fn owner_uid(&self) -> Option<u32> {
        self.owner().map(|owner| owner.uid)
    }

    fn owner(&self) -> Option<Owner> {
        self.binaries().owner
    }

    /// Runs file operations on a thread that may block.
    async fn blocking<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Self) -> Result<T, PostgresError> + Send + 'static,
    ) -> Result<T, PostgresError> {
        let postgres = self.clone();
        files::run_blocking(move || work(&postgres)).await
    }

    /// Reads the control file on a thread that may block.
    async fn control(&self) -> Result<Control, PostgresError> {
        self.blocking(|postgres| postgres.data().control()).await
    }

    /// Inspects the data directory on a thread that may block.
    async fn inspect(&self) -> Result<DataDir, PostgresError> {
        self.blocking(|postgres| postgres.data().inspect()).await
    }

    /// The data directory.
    pub fn data(&self) -> PgData {
        let postgres = self.clone();
        PgData { postgres }
    }

    /// The creation of a data directory.
    pub fn new_data(&self) -> NewData {
        let postgres = self.clone();
        NewData { postgres }
    }

    /// The data directories that were moved aside.
    pub fn old_data(&self) -> OldData {
        let postgres = self.clone();
        OldData { postgres }
    }

    /// The data directories besides its own.
    pub fn data_dirs(&self) -> DataDirs {
        let setup = self.setup();
        DataDirs::new(&setup.data_dir, &setup.scope, &setup.name)
    }

    fn external_dirs(&self) -> ExternalDirs {
        let postgres = self.clone();
        ExternalDirs {
            postgres,
            major: self.version().major,
        }
    }

    /// The write-ahead log.
    pub fn wal(&self) -> Wal {
        let postgres = self.clone();
        Wal { postgres }
    }

    /// The configuration files.
    pub fn conf(&self) -> ConfFiles {
        let postgres = self.clone();
        ConfFiles { postgres }
    }

    /// The check of settings before the server is started with them.
    pub fn start_check(&self) -> StartCheck {
        let postgres = self.clone();
        StartCheck { postgres }
    }

    /// The server's main process.
    pub fn postmaster(&self) -> Postmaster {
        let postgres = self.clone();
        Postmaster { postgres }
    }
}
