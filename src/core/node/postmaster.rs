//! What this node has done for one postmaster, and must do again for the next.

use super::action::Action;
use super::observation::Observation;
use super::outputs::Outputs;
use crate::cluster::Lineage;

/// The postmaster that runs, or ran last. It is replaced as a whole when another one is seen.
#[derive(Debug, Default)]
pub(super) struct Postmaster {
    pid: Option<i32>,
    is_armed: bool,
    /// The timeline last recorded in its data directory.
    marked: Option<Lineage>,
    /// The dynamic configuration last saved beside its data.
    saved_config: Option<String>,
}

impl Postmaster {
    /// Starts afresh if another postmaster runs.
    pub(super) fn identify(&mut self, observed: &Observation) {
        if let Some(pid) = observed.postmaster_after(self.pid) {
            *self = Self {
                pid: Some(pid),
                ..Self::default()
            };
        }
    }

    /// Records the newest probe.
    pub(super) fn update(&mut self, observed: &Observation) {
        if let Some(probe) = observed.guard.postmaster.and(observed.wal_probe()) {
            self.is_armed &= !probe.in_force.names.is_empty();
        }
    }

    /// Whether its checkpointer is known to have read a nonempty `synchronous_standby_names`. Commits wait for no standby before that.
    pub(super) fn is_armed(&self) -> bool {
        self.is_armed
    }

    pub(super) fn set_armed(&mut self, is_armed: bool) {
        self.is_armed = is_armed;
    }

    /// Has the data directory record the agreed timeline, which it has reached.
    pub(super) fn mark_lineage(&mut self, observed: &Observation, out: &mut Outputs) {
        let state = &observed.state;
        if let Some(lineage) = state.timeline().and_then(|timeline| state.lineage(timeline))
            && self.marked.replace(lineage) != Some(lineage)
        {
            out.push(Action::MarkLineage(lineage));
        }
    }

    /// Saves the dynamic configuration where Patroni keeps it, after a change, and after a start together with the settings that
    /// worked: a cluster that is bootstrapped from this data, by either program, starts with them. Nothing waits for it. A copy
    /// or rewind of the data brings the file of the source. Returns whether that has begun.
    pub(super) fn save_configuration(&mut self, observed: &Observation, out: &mut Outputs) -> bool {
        let config = &observed.state.config;
        if config.is_empty() || self.saved_config.as_ref() == Some(config) {
            return false;
        }
        self.saved_config = Some(config.clone());
        out.push(Action::SaveConfiguration(config.clone()));
        true
    }
}
