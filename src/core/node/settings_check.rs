//! Compares the settings in force with the written ones: no `ALTER SYSTEM` or edited file may silently break a guarantee.
//!
//! ```text
//!  checked with every probe          if it differs
//!  synchronous_standby_names         on the primary: commits since then may be on its disk only. First that is agreed
//!  synchronous_commit                (rule `unreplicated-commits`), then the setting is restored, then standbys count after a proof
//!  the names of the WAL senders      the same, if another server uses a synchronous standby's name (`impostors`)
//!  primary_conninfo                  restored; a standby that promised to end its stream fulfils the promise again
//!  restart_after_crash               restored
//!  matriarch.cluster                 restored
//!  fsync, full_page_writes           reported: restoring them does not repair what was written without them
//! ```
//!
//! Values from this cluster's own configuration are no difference, nor are those that a session or a role sets for
//! itself. Settings on the server's command line (`hot_standby`, `wal_level`, ...) cannot be overridden.
//!
//! Caveat: a change is unknown until the next probe, for at most `report_interval`; a primary that is lost in that time
//! takes with it what it has acknowledged since.

use super::impostors::{self, Impostors};
use super::observation::Observation;
use super::operation::DesiredConfig;
use crate::cluster::{MemberName, Moment, State, waits_for_standbys};
use crate::decide::sync;
use crate::postgres::{InForce, Probe};
use std::collections::BTreeSet;
use std::sync::Arc;

/// Time before a setting is restored again, ms; that may have no effect, for example if it is set on the command line.
const RETRY_MS: u64 = 10_000;

/// Why commits may have been acknowledged that no standby has.
#[derive(Clone, Debug, PartialEq, Eq)]
enum UnreplicatedCause {
    /// `synchronous_standby_names` was not the agreed value.
    Names(String),
    /// The settings were reloaded while no daemon was running, and may have been others in between.
    Reload,
    /// Sessions do not wait for standbys.
    Commits(String),
    /// Another server streams under the name of this synchronous standby.
    Impostor(MemberName),
}

/// Result of the comparison.
#[derive(Debug, Default)]
pub(super) struct SettingsCheck {
    /// When PostgreSQL's settings were last written: an older probe does not reflect them.
    written_at: Moment,
    /// The agreed quorums, and since when.
    quorums: ((u64, usize), Moment),
    /// The daemon has taken over a running primary, and has not yet compared the settings that it found.
    is_unchecked: bool,
    alone: Option<UnreplicatedCause>,
    impostors: Impostors,
    retry_at: Moment,
    /// A problem that is reported but not corrected.
    lasting: Option<String>,
}

/// What this node expects of its server.
#[derive(Clone, Copy, Debug)]
pub(super) struct Expected<'a> {
    /// Whether it is a verified primary.
    pub(super) is_primary: bool,
    /// Whether it has reloaded its settings since a daemon last verified them.
    pub(super) was_reloaded: bool,
    /// See [`Policy::may_intervene`](super::situation::Policy::may_intervene).
    pub(super) may_intervene: bool,
    /// Whether a fencing promise is in force.
    pub(super) has_promised: bool,
    /// The configuration last written, unless it is being written again.
    pub(super) config: Option<&'a DesiredConfig>,
}

/// What must be done about a difference.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Finding {
    /// Commits were acknowledged without standbys from now on: the proof may rest on the earlier settings.
    Unreplicated(String),
    /// The fencing promise is void: the standby may have acknowledged commits since.
    PromiseVoid,
    /// These settings must be written again.
    Changed(String),
    /// A problem that only an operator can solve.
    NeedsOperator(String),
}

impl SettingsCheck {
    /// Records that PostgreSQL's settings were written just now.
    pub(super) fn written(&mut self, now: Moment) {
        self.written_at = now;
        self.is_unchecked = false;
    }

    /// Records the takeover of a running primary. Its settings may have been changed while no daemon was running, and writing them
    /// before they are compared would destroy the evidence.
    pub(super) fn taken_over(&mut self) {
        self.is_unchecked = true;
    }

    /// Why this primary has acknowledged commits that its standbys may lack.
    pub(super) fn alone(&self) -> Option<String> {
        self.alone.as_ref().map(|why| match why {
            UnreplicatedCause::Names(names) => format!("synchronous_standby_names was changed to '{names}'"),
            UnreplicatedCause::Reload => {
                "the configuration was reloaded while the daemon was down".to_owned()
            }
            UnreplicatedCause::Commits(value) => format!("synchronous_commit was changed to {value}"),
            UnreplicatedCause::Impostor(name) => format!("another server streams under the name of {name}"),
        })
    }

    /// The members under whose names another server streams from this primary.
    pub(super) fn impostors(&self) -> BTreeSet<MemberName> {
        self.impostors.names()
    }

    /// A problem that is reported but not corrected.
    pub(super) fn lasting(&self) -> Option<&String> {
        self.lasting.as_ref()
    }

    /// Whether it may still have to be agreed that only this primary has every commit; no setting is restored before.
    pub(super) fn awaits_record(&self, observed: &Observation) -> bool {
        (self.alone.is_some() || self.is_unchecked) && !is_recorded(observed)
    }

    /// Records the agreed state, before the newest probe is compared with it.
    pub(super) fn update(&mut self, observed: &Observation) {
        let sync = &observed.state.sync;
        let quorums = (sync.serial, sync.quorums.len());
        if self.quorums.0 != quorums {
            self.quorums = (quorums, observed.now);
        }
        let is_settled = is_recorded(observed)
            && matches!(
                self.alone,
                Some(
                    UnreplicatedCause::Names(_) | UnreplicatedCause::Reload | UnreplicatedCause::Impostor(_)
                )
            );
        if !observed.was_primary() || !sync.is_on() {
            self.impostors = Impostors::default();
        }
        if !observed.was_primary() || !sync.is_on() || is_settled {
            self.alone = None;
        }
    }

    /// The newest probe, if it was sent after the last change of settings.
    pub(super) fn probe(&self, observed: &Observation) -> Option<Arc<Probe>> {
        let since = self.written_at.max(self.quorums.1);
        let is_new = observed.probed.failing_since.is_none() && observed.probed.asked_at > since;
        if !is_new && !self.is_unchecked {
            return None;
        }
        observed.probe().cloned()
    }

    /// Compares the settings in force with the written ones.
    pub(super) fn compare(
        &mut self,
        observed: &Observation,
        probe: &Probe,
        expected: Expected<'_>,
    ) -> Vec<Finding> {
        let is_suspect = std::mem::take(&mut self.is_unchecked) && expected.was_reloaded;
        let mut found = Vec::new();
        if observed.was_primary() && expected.is_primary && !probe.in_recovery && observed.state.sync.is_on()
        {
            let suspects = self.impostors.examine(
                &probe.walsenders,
                &observed.state,
                &observed.answer,
                observed.probed.at,
            );
            found.extend(
                suspects
                    .iter()
                    .map(|name| Finding::NeedsOperator(impostors::warning(name))),
            );
            found.extend(self.find_unreplicated_commits(observed, &probe.in_force, is_suspect));
        }
        if expected.has_promised && probe.in_recovery && !probe.in_force.conninfo.is_empty() {
            found.push(Finding::PromiseVoid);
        }
        let differences = match expected.config {
            Some(written) if found.is_empty() => {
                differences(observed, probe, written, expected.may_intervene)
            }
            _ => Vec::new(),
        };
        if !differences.is_empty() && observed.now >= self.retry_at {
            self.retry_at = observed.now.plus(RETRY_MS);
            found.push(Finding::Changed(differences.join(" and ")));
        }
        let lasting = unsafe_writes(observed, &probe.in_force);
        if self.lasting != lasting {
            found.extend(lasting.clone().map(Finding::NeedsOperator));
            self.lasting = lasting;
        }
        found
    }

    fn find_unreplicated_commits(
        &mut self,
        observed: &Observation,
        found: &InForce,
        was_reloaded: bool,
    ) -> Option<Finding> {
        let recorded = is_recorded(observed);
        let why = if !recorded && !sync::is_agreed(&found.names, &observed.state.sync, &observed.config.name)
        {
            Some(UnreplicatedCause::Names(found.names.clone()))
        } else if is_weak(observed, &found.commits) {
            Some(UnreplicatedCause::Commits(found.commits.clone()))
        } else if was_reloaded && !recorded {
            Some(UnreplicatedCause::Reload)
        } else if recorded {
            None
        } else {
            let quorums = &observed.state.sync.quorums;
            let counts = |name: &MemberName| quorums.iter().any(|quorum| quorum.members.contains_key(name));
            let suspect = self.impostors().into_iter().find(counts);
            suspect.map(UnreplicatedCause::Impostor)
        };
        // Commits acknowledged meanwhile are on this node only until that is agreed, even if someone has restored the setting.
        if why.is_none() && !recorded {
            return None;
        }
        if std::mem::replace(&mut self.alone, why).is_some() {
            return None;
        }
        self.alone().map(Finding::Unreplicated)
    }
}

/// Whether it is agreed that only this primary has every commit.
fn is_recorded(observed: &Observation) -> bool {
    let State { sync, .. } = &*observed.state;
    let is_only =
        |quorum: &crate::cluster::Quorum| quorum.count == 0 && quorum.primary == observed.config.name;
    !sync.is_on() || sync.quorums.iter().any(is_only)
}

/// Whether sessions do not wait although this cluster's configuration does not allow that.
fn is_weak(observed: &Observation, commits: &str) -> bool {
    let asked = observed.effective.parameters.get("synchronous_commit");
    !waits_for_standbys(commits) && asked.is_none_or(|asked| waits_for_standbys(asked))
}

/// Names of the settings that differ from the written ones. During a pause a standby is left to its operators.
fn differences(
    observed: &Observation,
    probe: &Probe,
    written: &DesiredConfig,
    may_intervene: bool,
) -> Vec<&'static str> {
    let found = &probe.in_force;
    let names = written.names.as_ref().is_some_and(|names| *names != found.names);
    let commits = written.names.is_some() && is_weak(observed, &found.commits);
    let streams = probe.in_recovery && may_intervene && found.conninfo != observed.server.conninfo;
    let published = found.cluster.as_deref().zip(written.cluster.as_ref());
    let misleads = published
        .is_some_and(|(found, written)| serde_json::to_string(written).is_ok_and(|written| written != found));
    let all = [
        (names, "synchronous_standby_names"),
        (commits, "synchronous_commit"),
        (streams, "primary_conninfo"),
        (found.restarts && may_intervene, "restart_after_crash"),
        (misleads && may_intervene, crate::cluster::ClusterInfo::PARAMETER),
    ];
    let differing = all.into_iter().filter(|(differs, _)| *differs);
    differing.map(|(_, name)| name).collect()
}

/// What makes a power failure damage this copy of the data.
fn unsafe_writes(observed: &Observation, found: &InForce) -> Option<String> {
    let asked = |name: &str| {
        observed
            .effective
            .parameters
            .get(name)
            .is_none_or(|asked| asked == "on")
    };
    let off: Vec<&str> = [("fsync", found.fsync), ("full_page_writes", found.full_pages)]
        .into_iter()
        .filter(|(name, on)| !on && asked(name))
        .map(|(name, _)| name)
        .collect();
    (!off.is_empty()).then(|| {
        format!(
            "{} is off: a power failure can corrupt this data directory. Hint: use ALTER SYSTEM RESET \
             to restore the configured value",
            off.join(" and ")
        )
    })
}
