//! Effects of a pause (maintenance mode) on this node's lease, and the dynamic configuration that is saved beside the data.
//!
//! ```text
//!  pause agreed, and this node is the primary of the epoch -> its deadline is removed (`Action::SuspendDeadline`)
//!  resume agreed -> the guard drops the endless deadline -> the next grant sets a new one -> reported (`rearmed`)
//! ```
//!
//! The deadline is removed only for a pause that is in force *now*: a daemon that has just started replays the Raft log, in
//! which a pause may be long over, and must not act on it before it has caught up with the leader. A pause whose end this
//! node has not applied cannot have ended: resuming is complete only with this node's own report (`cluster/pause.rs`).

use super::Core;
use super::action::Action;
use super::data::DataDirStatus;
use super::observation::Observation;
use crate::cluster::Pause;
use crate::decide::duty::{Data, Process};
use crate::decide::lease;

impl Core {
    /// Whether a pause leaves PostgreSQL to its operators: this node has nothing to finish, neither what one of them has asked for
    /// nor a copy or rewind that has begun, which is useless if incomplete. A server that runs is not stopped for that.
    pub(super) fn leaves_alone(&self, observed: &Observation) -> bool {
        let is_asked = self.requests.finishing || self.reinit.is_pending;
        let is_half_done = self.ledger.doing.is_some() && !matches!(self.process(observed), Process::Up(_));
        observed.state.pause.is_on() && !is_asked && !is_half_done
    }

    /// Rechecks data that was given up, once an operator has repaired it in a pause: its standby streams.
    pub(super) fn note_repair(&mut self, observed: &Observation) {
        let streams = observed.probe().is_some_and(|probe| probe.is_streaming());
        let is_given_up = matches!(self.data.data, Data::Broken(_)) && self.ledger.doing.is_none();
        if is_given_up && streams && self.leaves_alone(observed) {
            self.data = DataDirStatus::default();
        }
    }

    /// Removes the primary's deadline during a pause, or restores it.
    pub(super) fn bind_lease(&mut self, observed: &Observation) {
        let paused = observed.state.pause.is_on();
        if !paused || self.postmaster.streamed_in(observed).is_some() {
            self.requests.finishing = false;
        }
        let held = observed.state.primacy.held().filter(|_| observed.is_holder());
        let own = |epoch: &crate::cluster::Epoch| {
            self.caught_up && self.role.verified_epoch() == Some(*epoch) && observed.lease.epoch == *epoch
        };
        let Some(epoch) = held.map(|(_, epoch)| epoch).filter(own) else {
            return;
        };
        match observed.state.pause {
            Pause::On => self.actions.push(Action::SuspendDeadline(epoch)),
            Pause::Off | Pause::Ending { .. } if lease::is_endless(observed.lease.until, observed.now) => {
                self.actions.push(Action::ResumeDeadline(epoch));
            }
            _ => {}
        }
    }

    /// Saves the dynamic configuration where Patroni keeps it, after a change, and after a start together with the settings that
    /// worked: a cluster that is bootstrapped from this data, by either program, starts with them. Nothing waits for it. A copy
    /// or rewind of the data brings the file of the source.
    pub(super) fn save_configuration(&mut self, observed: &Observation) {
        let config = &observed.state.config;
        let ours = self.caught_up
            && !self.server.is_saving()
            && self.operations.is_idle()
            && !self.runs_adopted(observed)
            && matches!(self.process(observed), Process::Up(Some(_)));
        if ours && !config.is_empty() && self.postmaster.saved_config.as_ref() != Some(config) {
            self.postmaster.saved_config = Some(config.clone());
            self.server.save();
            self.actions.push(Action::SaveConfiguration(config.clone()));
        }
    }
}
