//! Patroni's messages about this node's state, each when the state is reached.

use super::observation::Observation;
use crate::cluster::{Epoch, MemberName, Origin, SyncMode};
use crate::decide::lines::{NOT_ALLOWED, not_me};
use crate::decide::slots::is_promotable;

const DELAYED: &str = "No active replication connections from Patroni members and synchronous_mode_strict is requested. Commits \
    will be delayed.";

/// The messages last logged.
#[derive(Debug, Default)]
pub(super) struct Lines {
    holder: Option<MemberName>,
    status: String,
    /// The epoch whose end this node has watched without a right to take over.
    watched: Option<Epoch>,
    /// This primary acknowledges nothing before a standby is there.
    delays: bool,
    /// It has been a primary that could acknowledge commits.
    could_commit: bool,
}

impl Lines {
    /// The messages that have become true; `status`: what this node does while it has no action to take.
    pub(super) fn update(&mut self, observed: &Observation, status: Option<String>) -> Vec<String> {
        let mut lines = Vec::new();
        let me = &observed.config.name;
        if let Some((holder, _)) = observed.state.primacy.held()
            && self.holder.as_ref() != Some(holder)
            && let Some(before) = self.holder.replace(holder.clone())
        {
            let reports = observed.answer.digest.iter().map(|aged| &aged.report);
            lines.extend(not_me(me, &before, &observed.state, &observed.settings, reports));
        }
        if let Some((_, epoch)) = observed.state.primacy.held()
            && observed.holder.has_ended
            && !observed.is_holder()
            && !observed.state.member(me).is_none_or(is_promotable)
            && self.watched.replace(epoch) != Some(epoch)
        {
            lines.push(NOT_ALLOWED.to_owned());
        }
        if let Some(line) = status.filter(|line| *line != self.status) {
            lines.push(line.clone());
            self.status = line;
        }
        lines
    }

    /// The warning of a strict primary without standbys, when it becomes one.
    pub(super) fn delays(&mut self, observed: &Observation) -> Option<&'static str> {
        let settings = &observed.settings;
        let quorum = if observed.is_holder() {
            observed.state.sync.current()
        } else {
            None
        };
        let delays = settings.synchronous_mode_strict
            && settings.synchronous_mode != SyncMode::Off
            && quorum.is_some_and(|quorum| quorum.count == 0 || quorum.is_blocked());
        let begins = delays && !std::mem::replace(&mut self.delays, delays);
        self.delays = delays;
        self.could_commit |=
            observed.is_holder() && !delays && (quorum.is_some() || !settings.synchronous_mode_strict);
        // Every new cluster waits for its first clone.
        let is_new =
            !self.could_commit && matches!(observed.state.primacy.origin(), Some((Origin::Bootstrap, _)));
        (begins && !is_new).then_some(DELAYED)
    }
}
