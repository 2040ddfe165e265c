//! Tracks the rules that each server has loaded.
//!
//! PostgreSQL shows only the file on disk. The proxy therefore reads it right after a reload, and saves the result for its successor.

use super::hba::Rule;
use super::state::lock;
use matriarch_core::cluster::{Endpoint, Moment};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::SystemTime;
use tokio::sync::Notify;

/// The file in the Raft directory. It is only a cache, but options of rules can contain passwords.
const FILE: &str = "proxy-rules.json";
/// A server that has not answered for this long may have loaded rules that the proxy never saw, in milliseconds.
const UNOBSERVED_MS: u64 = 10_000;

/// A server's pg_hba.conf as it is on disk.
#[derive(Default)]
pub(super) struct RulesFile {
    /// `None` if the server could not load it.
    pub(super) rules: Option<Arc<[Rule]>>,
    /// Whether it was modified after the last reload.
    pub(super) is_edited: bool,
}

/// What is known about one server.
#[derive(Clone, Serialize, Deserialize)]
struct Loaded {
    /// Its last reload. A new connection reports a slightly earlier time than one that has received the signal itself.
    at: SystemTime,
    rules: Arc<[Rule]>,
    /// When this process last saw that time.
    #[serde(skip)]
    observed: Option<Moment>,
}

impl Loaded {
    /// Whether these rules are still in force, although the server reports another time of reload.
    fn outlasts(&self, file: &RulesFile, at: SystemTime, now: Moment) -> bool {
        // A much earlier time means that the server's clock was set back.
        let is_same_reload = self
            .at
            .duration_since(at)
            .is_ok_and(|gap| gap.as_millis() < UNOBSERVED_MS.into());
        match file.rules {
            Some(_) => is_same_reload && file.is_edited,
            None => is_same_reload || self.observed.is_some_and(|then| now.since(then) < UNOBSERVED_MS),
        }
    }
}

/// The loaded rules, by server.
#[derive(Default)]
pub(crate) struct LoadedRules {
    servers: Mutex<BTreeMap<String, Loaded>>,
    changed: Notify,
}

impl LoadedRules {
    /// The rules of a server that was last reloaded at this time, unless its file has to be read.
    pub(super) fn get(&self, server: &Endpoint, at: SystemTime, now: Moment) -> Option<Arc<[Rule]>> {
        let mut servers = lock(&self.servers);
        let known = servers
            .get_mut(&server.to_string())
            .filter(|known| known.at == at)?;
        known.observed = Some(now);
        Some(known.rules.clone())
    }

    /// Whether these rules replace others, and no server has loaded them before.
    pub(super) fn are_new(&self, server: &Endpoint, rules: &[Rule]) -> bool {
        let servers = lock(&self.servers);
        servers.contains_key(&server.to_string()) && servers.values().all(|known| *known.rules != *rules)
    }

    /// The rules of a server with this file; `None` if they cannot be known.
    pub(super) fn update(
        &self,
        server: &Endpoint,
        file: RulesFile,
        at: SystemTime,
        now: Moment,
    ) -> Option<Arc<[Rule]>> {
        let mut servers = lock(&self.servers);
        let rules = match servers.get(&server.to_string()) {
            Some(known) if known.outlasts(&file, at, now) => known.rules.clone(),
            _ => file.rules?,
        };
        servers.insert(
            server.to_string(),
            Loaded {
                at,
                rules: rules.clone(),
                observed: Some(now),
            },
        );
        self.changed.notify_one();
        Some(rules)
    }

    /// Forgets the servers that have left the cluster.
    pub(super) fn retain(&self, all: &[Endpoint]) {
        lock(&self.servers)
            .retain(|known, _| all.is_empty() || all.iter().any(|server| server.to_string() == *known));
    }

    /// Takes over what an earlier proxy has saved in this directory, if that can be read.
    pub(super) fn load(&self, dir: &Path) {
        let saved = std::fs::read(dir.join(FILE)).unwrap_or_default();
        *lock(&self.servers) = serde_json::from_slice(&saved).unwrap_or_default();
    }

    /// Waits for a change, and saves it in this directory.
    pub(super) async fn save_change(&self, dir: PathBuf) -> io::Result<()> {
        self.changed.notified().await;
        let json = serde_json::to_vec(&*lock(&self.servers))?;
        let write = move || {
            let mut options = std::fs::File::options();
            options
                .write(true)
                .create(true)
                .truncate(true)
                .mode(0o600)
                .custom_flags(libc::O_NOFOLLOW);
            options.open(dir.join(FILE))?.write_all(&json)
        };
        tokio::task::spawn_blocking(write).await?
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::Duration;

    #[test]
    fn known_rules_are_kept_only_if_the_server_cannot_have_loaded_others() {
        let time = |seconds| SystemTime::UNIX_EPOCH + Duration::from_secs(seconds);
        for (case, file, reload, observed, expected) in [
            ("a reload", "valid", 11, Some(59_000), false),
            (
                "a reload after the clock was set back",
                "valid",
                9,
                Some(59_000),
                false,
            ),
            (
                "the same, with an edit before that",
                "edited",
                0,
                Some(59_000),
                false,
            ),
            ("a reconnection after an edit", "edited", 9, None, true),
            ("a reload, then an edit", "edited", 11, Some(59_000), false),
            ("a failed reload", "invalid", 11, Some(59_000), true),
            ("a restart of the proxy", "invalid", 9, None, true),
            ("reloads while the proxy was stopped", "invalid", 11, None, false),
            ("reloads during a partition", "invalid", 11, Some(0), false),
        ] {
            let known = Loaded {
                at: time(10),
                rules: Arc::default(),
                observed: observed.map(Moment),
            };
            let file = RulesFile {
                rules: (file != "invalid").then(Arc::default),
                is_edited: file == "edited",
            };
            assert_eq!(
                known.outlasts(&file, time(reload), Moment(60_000)),
                expected,
                "{case}"
            );
        }
    }
}
