//! The standby leader's part in the rebuild of its cluster: when one is needed, when it is refused, and how far it has come.
//!
//! ```text
//!  reinit -> ledger -> clone of the upstream -> the copy runs -> agreed (`decide/standby_cluster.rs`) -> the others are cloned
//! ```
//!
//! WAL that the upstream cluster has never acknowledged is rewound without a request.
//!
//! The request is consent to the system identifier that the upstream has at that time, and to no later one.

use super::DataCopy;
use crate::cluster::{ClusterRole, MemberName, Rebuild, RewindSource, WalEnd};
use crate::config;
use crate::decide::duty::{Duty, Process};
use crate::node::observation::{Observation, STALE_MS};
use crate::node::operation::Operation;
use crate::node::outputs::Outputs;
use crate::node::situation::Situation;
use crate::text::shell_word;

const RESTORE_COMMAND: &str = "restore_command";

impl DataCopy {
    /// Ends a rebuild when the cluster has agreed on the new copy, or this node no longer leads.
    pub(super) fn end_finished_rebuild(&mut self, situation: &Situation<'_>, out: &mut Outputs) {
        let observed = situation.observed;
        // While the Raft log is replayed, the state may show an earlier system identifier.
        if !situation.is_caught_up {
            return;
        }
        let is_ours = self.system_id().is_some() && self.system_id() == observed.state.system_id;
        if is_ours {
            self.replacement.system_id_agreed(out);
        }
        let timeline = observed.probe().and_then(|probe| probe.timeline);
        let is_agreed = is_ours && timeline.is_some() && timeline == observed.state.timeline();
        let is_rebuilt = is_agreed
            && observed
                .remote()
                .is_none_or(|remote| Some(remote.end.timeline) == timeline);
        if !observed.is_standby_leader() || is_rebuilt {
            self.replacement.end_rebuild(out);
        }
    }

    /// The warning of a standby leader that can never follow the other cluster's primary.
    pub(crate) fn upstream_warning(&self, situation: &Situation<'_>) -> Option<String> {
        let observed = situation.observed;
        let remote = observed.chosen_remote()?;
        let expected = self.replacement.expected_system_id(observed);
        if let Some(expected) = expected.filter(|expected| *expected != remote.system_id) {
            return Some(format!(
                "this standby cluster receives no WAL: upstream server {} (PostgreSQL {}) has system \
                 identifier {}, expected {expected}. Hint: after an upgrade or rollback of the upstream \
                 cluster, `matriarch reinit {} {}` rebuilds all members from it; otherwise correct \
                 standby_cluster.host",
                remote.endpoint,
                remote.major,
                remote.system_id,
                shell_word(&observed.config.scope),
                shell_word(&observed.config.name)
            ));
        }
        if self.replacement.is_requested() {
            return None;
        }
        let (why, is_unacknowledged) = self.upstream_divergence(situation)?;
        if is_unacknowledged {
            let when = if situation.policy.may_change_data {
                "automatically"
            } else {
                "after `matriarch resume`"
            };
            return Some(format!(
                "this standby cluster has WAL that a failover of the upstream cluster discarded: {why}. \
                 Hint: that WAL was never acknowledged, so the cluster is rewound {when}"
            ));
        }
        let whose = match observed.state.handover.role {
            ClusterRole::Standby => "the upstream cluster acknowledged and lost",
            _ => "this cluster acknowledged before its demotion",
        };
        Some(format!(
            "this standby cluster has diverged and receives no WAL: {why}. It may have the only copy of \
             commits that {whose}. Hint: save the rows that you need; then `matriarch reinit {} {}` \
             rebuilds it from the upstream cluster",
            shell_word(&observed.config.scope),
            shell_word(&observed.config.name)
        ))
    }

    /// Why this standby leader cannot follow the upstream primary, and whether its own WAL may be discarded without consent.
    pub(super) fn upstream_divergence(&self, situation: &Situation<'_>) -> Option<(String, bool)> {
        let observed = situation.observed;
        let (section, remote) = observed.followed_cluster().zip(observed.remote())?;
        if self.system_id() != Some(remote.system_id) {
            return None;
        }
        let end = match situation.process {
            Process::Down => self.wal_end(situation)?,
            _ => {
                let probe = observed.probe()?;
                let timeline = probe.timeline.max(self.replay.timeline(observed))?;
                WalEnd {
                    timeline,
                    lsn: probe.replayed?,
                }
            }
        };
        // A rewind would bring a delayed standby up to date.
        let is_delayed =
            observed.effective.delays_replay() || config::delays_replay([&section.recovery]) == Some(true);
        let why = remote.divergence(end)?;
        let can_rewind = observed.effective.use_pg_rewind && remote.rewind != RewindSource::Unusable;
        let is_permitted = can_rewind || observed.effective.remove_on_diverged_timelines != Some(false);
        let is_copy = observed.state.handover.role == ClusterRole::Standby && !is_delayed && is_permitted;
        Some((
            why,
            is_copy && remote.never_acknowledged(end.timeline, self.facts().fork),
        ))
    }

    /// Replaces a standby leader's duty to follow by a rewind, where that needs no consent. As in any rebuild it keeps the lead, and the
    /// other members keep their data until it follows again.
    pub(crate) fn rewind_to_upstream(
        &self,
        situation: &Situation<'_>,
        running: Option<&Operation>,
        agreed: &Duty,
    ) -> Option<Duty> {
        let Duty::Follow(me) = agreed else {
            return None;
        };
        if !situation.observed.is_standby_leader() {
            return None;
        }
        if let Some(Operation::Rewind { why, .. }) = running {
            return Some(Duty::Rewind(me.clone(), why.clone()));
        }
        let remote = situation.observed.remote()?;
        let is_ready = remote.is_reachable && remote.rewind != RewindSource::NotYet;
        let (why, is_unacknowledged) = self.upstream_divergence(situation)?;
        (is_unacknowledged && is_ready && situation.policy.may_change_data).then(|| {
            let why = format!("{why}; the upstream cluster never acknowledged that WAL");
            Duty::Rewind(me.clone(), why)
        })
    }

    /// Begins a rebuild when a standby leader's duty is to rewind, and withdraws it if that duty ends before the data was changed.
    pub(crate) fn follow_duty(
        &mut self,
        situation: &Situation<'_>,
        running: Option<&Operation>,
        duty: &Duty,
    ) {
        if !situation.observed.is_standby_leader() {
            return;
        }
        let is_rewinding = matches!(running, Some(Operation::Rewind { .. }));
        let is_running = situation.is_idle && matches!(situation.process, Process::Up(Some(_)));
        match duty {
            Duty::Rewind(..) if !is_rewinding => self.replacement.set_rebuilds(true),
            Duty::Follow(_) if is_running && !situation.ledger.rebuilds => {
                self.replacement.set_rebuilds(false)
            }
            _ => {}
        }
    }

    /// How far the rebuild of a standby cluster has come, on its leader.
    pub(crate) fn rebuild_phase(&self, observed: &Observation) -> Option<Rebuild> {
        let local = observed.probe().and_then(|probe| probe.timeline);
        let remote = observed.remote().filter(|remote| remote.is_primary);
        // A cluster that follows through the archive alone has no server to compare with.
        let is_current = observed.follows_archive() || remote.map(|remote| remote.end.timeline) == local;
        let follows = !self.replacement.is_requested() && local.is_some() && is_current;
        let phase = if follows {
            Rebuild::Following
        } else {
            Rebuild::Copying
        };
        self.replacement.rebuilds().then_some(phase)
    }
}

/// In a standby cluster: the upstream primary, and whether this node can be rewound from it. The other members use it too, because
/// pg_rewind needs a primary, but only while it is on the agreed timeline.
pub(super) fn rewind_source(observed: &Observation) -> Option<(crate::cluster::Endpoint, RewindSource)> {
    if observed.is_standby_leader() {
        return observed
            .remote()
            .map(|server| (server.endpoint.clone(), server.rewind));
    }
    let upstream = observed.holder_report()?.0.report.upstream()?;
    let is_current = upstream.is_reachable
        && Some(upstream.system_id) == observed.state.system_id
        && Some(upstream.end.timeline) == observed.state.timeline();
    is_current.then(|| (upstream.endpoint.clone(), upstream.rewind))
}

/// Why this standby leader must not be reinitialized now; `None` on every other member.
pub(super) fn why_no_rebuild(observed: &Observation) -> Option<String> {
    let followed = observed.followed_cluster()?;
    if observed.is_upstream_unreachable() {
        return Some(
            "no server of the upstream cluster is reachable. Hint: check standby_cluster.host, and the PostgreSQL log of the \
             standby leader"
                .to_owned(),
        );
    }
    let major = observed.foreign_upstream()?.major;
    let settings = [
        &followed.recovery,
        &observed.effective.recovery,
        &observed.effective.parameters,
    ];
    let mut commands = settings
        .into_iter()
        .filter_map(|settings| settings.get(RESTORE_COMMAND));
    // pgBackRest keeps the archives of two database clusters apart by itself.
    if commands.any(|command| !command.is_empty() && !command.contains("pgbackrest")) {
        return Some(format!(
            "the upstream cluster has another system identifier, and {RESTORE_COMMAND} could restore \
             timelines of the former one. Hint: remove it for the rebuild; afterwards set it to the new \
             WAL archive"
        ));
    }
    let members = observed.state.members.iter();
    let mut with_data =
        members.filter(|(name, member)| !member.is_witness() && !observed.state.is_removed(name));
    with_data.find_map(|(name, _)| match has_binaries(observed, name, major) {
        Some(true) => None,
        Some(false) => Some(format!(
            "the upstream cluster runs PostgreSQL {major}, whose binaries are missing on {name}. Hint: \
             install PostgreSQL {major} on every member"
        )),
        None => Some(format!(
            "could not determine whether PostgreSQL {major} is installed on {name}. Hint: start or \
             remove that member, and try again"
        )),
    })
}

/// Whether a member has the binaries of this major version; `None` without a recent measurement.
fn has_binaries(observed: &Observation, name: &MemberName, major: u32) -> Option<bool> {
    let aged = observed
        .answer
        .digest
        .iter()
        .find(|aged| aged.report.member() == name)?;
    if aged.age_ms + observed.now.since(observed.answer.at) >= STALE_MS {
        return None;
    }
    let measurements = aged.report.monitoring.measurements.as_ref()?;
    Some(measurements.installed_majors.as_ref()?.contains(&major))
}
