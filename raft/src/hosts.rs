//! The hosts for which a certificate admits a peer that is not known as a member.

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tokio::time::Instant;

use crate::settings::Settings;
use crate::start::{host, normalized};

/// How long a joining node admits a leader that a partner has named. By then it knows the members from the log.
const NAMED_FOR: Duration = Duration::from_secs(60);

/// Each host, with the end of its admission unless it is in the settings.
#[derive(Default)]
pub(crate) struct Hosts(Mutex<BTreeMap<String, Option<Instant>>>);

impl Hosts {
    /// Replaces the hosts of earlier settings.
    pub(crate) fn configure(&self, settings: &Settings) {
        let addresses = settings.partners.iter().chain([&settings.self_addr]);
        let mut hosts = self.lock();
        hosts.retain(|_, until| until.is_some());
        hosts.extend(addresses.map(|addr| (normalized(host(addr)), None)));
    }

    /// Admits the host of a leader that another member has named.
    pub(crate) fn add_leader(&self, addr: &str, now: Instant) {
        if let Some(until) = self.lock().entry(normalized(host(addr))).or_insert(Some(now)) {
            *until = now + NAMED_FOR;
        }
    }

    pub(crate) fn admits(&self, name: &str, now: Instant) -> bool {
        let mut hosts = self.lock();
        hosts.retain(|_, until| until.is_none_or(|until| now < until));
        hosts.contains_key(&normalized(name))
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<String, Option<Instant>>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_admission_of_a_named_leader_expires() {
        let hosts = Hosts::default();
        let now = Instant::now();
        hosts.add_leader("Leader:2222", now);
        assert!(hosts.admits("leader", now) && !hosts.admits("other", now));
        assert!(!hosts.admits("leader", now + NAMED_FOR));
    }
}
