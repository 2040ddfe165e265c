//! Private instances: every PostgreSQL server that the daemon runs besides the one that serves clients (`docs/design.md`, section 8).
//!
//! Such a server may have the production configuration, but must not act as production. So [`ISOLATION`] overrides its files on the
//! command line, apart from the exceptions that [`InstanceKind`] names for its purpose. [`server`] runs one that the daemon connects to.

pub(crate) mod server;

use Exception::{
    Buffers, HugePages, Libraries, Network, RecoveryEndCommand, SingleUser, WalRetention, Workers,
};

/// What a purpose may need that an isolated server lacks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Exception {
    /// TCP connections.
    Network,
    /// Its WAL stays queued for the archive, because the data goes into production. It still archives nothing itself.
    WalRetention,
    /// The operator's command at the end of a recovery.
    RecoveryEndCommand,
    /// Preloaded libraries, which a schema or the replay of WAL may require.
    Libraries,
    /// Background workers, including those of subscriptions. None runs in single-user mode, or from version 15 on in binary upgrade mode.
    Workers,
    /// The configured shared buffers.
    Buffers,
    /// Huge pages, of which the member's own server may need all.
    HugePages,
    /// Single-user mode has no archiver and fires no event triggers, so it needs no parameter that depends on the version.
    SingleUser,
}

/// A parameter, its isolating value, the first major version that has it, and the exception that leaves it as configured.
const ISOLATION: [(&str, &str, u32, Option<Exception>); 19] = [
    ("listen_addresses", "", 0, Some(Network)),
    ("external_pid_file", "", 0, None),
    ("archive_mode", "off", 0, Some(WalRetention)),
    ("archive_command", "", 0, None),
    ("archive_library", "", 15, Some(SingleUser)),
    ("archive_cleanup_command", "", 0, None),
    ("recovery_end_command", "", 0, Some(RecoveryEndCommand)),
    ("synchronous_standby_names", "", 0, None),
    ("shared_preload_libraries", "", 0, Some(Libraries)),
    ("max_worker_processes", "0", 0, Some(Workers)),
    ("event_triggers", "off", 17, Some(SingleUser)),
    ("shared_buffers", "128MB", 0, Some(Buffers)),
    ("huge_pages", "off", 0, Some(HugePages)),
    ("restart_after_crash", "off", 0, None),
    // The daemon reads the log.
    ("logging_collector", "off", 0, None),
    ("log_destination", "stderr", 0, None),
    ("log_error_verbosity", "default", 0, None),
    ("log_min_messages", "warning", 0, None),
    ("lc_messages", "C", 0, None),
];

/// The purpose of a private instance.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum InstanceKind {
    /// Tests settings without any data, and exits before it starts a worker.
    StartCheck,
    /// Tests a start in single-user mode, with a copy of the member's state but without its relations.
    StateCheck,
    /// Recovers the member's own data in single-user mode: a restored backup, or a standby before a rewind.
    OwnRecovery,
    /// The copy of a restore or of a restore test.
    RestoredCopy {
        /// The operator has asked for a TCP port.
        has_port: bool,
        /// It may replace the cluster's data.
        is_for_production: bool,
    },
    /// The input and the output of pg_upgrade, also in a rehearsal.
    UpgradeCopy,
    /// Tests, in binary upgrade mode, whether the other version starts with the settings that it will serve with.
    UpgradeTrial,
    /// The target instance of an upgrade, which replicates.
    UpgradeTarget,
}

impl InstanceKind {
    fn needs(self, exception: Exception, major: u32) -> bool {
        match self {
            Self::StartCheck => matches!(
                exception,
                WalRetention | Libraries | Workers | Buffers | HugePages
            ),
            Self::StateCheck => false,
            Self::OwnRecovery => exception != Network,
            Self::RestoredCopy {
                has_port,
                is_for_production,
            } => match exception {
                Network => has_port,
                WalRetention => is_for_production,
                _ => exception == Libraries,
            },
            Self::UpgradeCopy => exception == Libraries,
            Self::UpgradeTrial => {
                matches!(exception, Libraries | Buffers) || (exception == Workers && major >= 15)
            }
            Self::UpgradeTarget => matches!(exception, Network | Workers),
        }
    }

    /// The parameters that isolate it in this major version.
    pub fn isolation(self, major: u32) -> impl Iterator<Item = (&'static str, &'static str)> {
        ISOLATION
            .into_iter()
            .filter_map(move |(name, value, since, exception)| {
                let is_exempt = exception.is_some_and(|exception| self.needs(exception, major));
                (major >= since && !is_exempt).then_some((name, value))
            })
    }

    /// The same as options of `postgres`. None needs quoting, and a later option overrides them.
    pub fn options(self, major: u32) -> impl Iterator<Item = String> {
        self.isolation(major)
            .map(|(name, value)| format!("--{name}={value}"))
    }
}
