//! What a process of a server is, according to its title.
//!
//! ```text
//!   postgres: CLUSTER_NAME: checkpointer
//!   postgres: CLUSTER_NAME: autovacuum worker DATABASE
//!   postgres: CLUSTER_NAME: walsender USER HOST(PORT) ACTIVITY
//!   postgres: CLUSTER_NAME: USER DATABASE HOST(PORT) ACTIVITY
//! ```
//!
//! A client chooses its user and database before it is authenticated, so they may imitate any other title. It cannot remove its address,
//! which only sessions and WAL senders have. A session of a user named `walsender` is the only one that is mistaken for something else.

/// The kind of a process.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Kind {
    Archiver,
    AutovacuumLauncher,
    AutovacuumWorker,
    BackgroundWriter,
    Checkpointer,
    IoWorker,
    Logger,
    LogicalReplication,
    SlotSyncWorker,
    /// Replays WAL.
    Startup,
    StatsCollector,
    WalReceiver,
    WalSender,
    WalWriter,
    Session,
    /// Any other process of the server, such as a background worker.
    Other,
}

/// How the titles begin.
const NAMES: [(&str, Kind); 14] = [
    ("archiver", Kind::Archiver),
    ("autovacuum launcher", Kind::AutovacuumLauncher),
    ("autovacuum worker", Kind::AutovacuumWorker),
    ("background writer", Kind::BackgroundWriter),
    ("checkpointer", Kind::Checkpointer),
    ("io worker", Kind::IoWorker),
    ("logger", Kind::Logger),
    ("logical replication", Kind::LogicalReplication),
    ("slotsync worker", Kind::SlotSyncWorker),
    ("startup", Kind::Startup),
    ("stats collector", Kind::StatsCollector),
    ("walreceiver", Kind::WalReceiver),
    ("walsender", Kind::WalSender),
    ("walwriter", Kind::WalWriter),
];

impl Kind {
    /// `None` for a process that has not set such a title: the postmaster, a child that it has just forked, or another program.
    pub(crate) fn of(title: &str) -> Option<Self> {
        let title = title.strip_prefix("postgres: ")?.trim_end_matches([' ', '\0']);
        let after_cluster_name = title.split_once(": ").map(|(_, rest)| rest);
        let named = Self::named(title).or_else(|| Self::named(after_cluster_name?));
        Some(match (named, title.split(' ').any(is_address)) {
            (Some(Self::WalSender), true) => Self::WalSender,
            (_, true) => Self::Session,
            (named, false) => named.unwrap_or(Self::Other),
        })
    }

    fn named(title: &str) -> Option<Self> {
        let begins_with = |name| {
            title
                .strip_prefix(name)
                .is_some_and(|rest| rest.is_empty() || rest.starts_with(' '))
        };
        NAMES
            .into_iter()
            .find(|(name, _)| begins_with(*name))
            .map(|(_, kind)| kind)
    }

    /// Its name for a message. That of a session has neither its user nor its database.
    pub(crate) fn name(self) -> &'static str {
        let found = NAMES.into_iter().find(|(_, kind)| *kind == self);
        found.map_or("backend", |(name, _)| name)
    }
}

/// Whether a word is `[local]` or `HOST(PORT)`.
fn is_address(word: &str) -> bool {
    let port = word.strip_suffix(')').and_then(|word| word.rsplit_once('('));
    word == "[local]" || port.is_some_and(|(_, port)| port.parse::<u16>().is_ok())
}

#[cfg(test)]
mod tests {
    use super::Kind::{self, *};

    #[test]
    fn names_of_users_and_databases_do_not_change_the_kind() {
        for (title, kind) in [
            ("checkpointer \0\0", Checkpointer),
            ("startup recovering 000000010000000000000003\0", Startup),
            ("logger: io worker 2\0", IoWorker),
            (
                "main: walsender replicator ::1(4711) streaming 0/3000148",
                WalSender,
            ),
            ("main: logger shop [local] idle\0", Session),
            (
                "main: startup waiting for 000000010000000000000009 10.0.0.9(41234) authentication",
                Session,
            ),
            ("app x: startup waiting 10.0.0.9(41234) idle", Session),
            ("main: app walsender  10.0.0.9(41234) idle", Session),
            (
                "main: autovacuum worker x: startup waiting for 000000010000000000000009",
                AutovacuumWorker,
            ),
            ("autovacuum worker x: checkpointer", AutovacuumWorker),
            ("main: pg_cron launcher", Other),
        ] {
            assert_eq!(Kind::of(&format!("postgres: {title}")), Some(kind), "{title}");
        }
        assert_eq!(Kind::of("/usr/bin/postgres\0-D\0/data\0"), None);
    }
}
