//! The local inputs of this node's duty, the rules of `duty_rules.rs` on its own server, and when it must not take part at all.

use super::observation::Observation;
use super::operation::Operation;
use super::{Core, Unfit};
use crate::cluster::{FAILED_MS, Role, Test, TestProblem};
use crate::decide::duty::{Duty, Local, Process};
use crate::decide::lease;

/// Time beyond `primary_hang_timeout` in which the leader may replace a primary before it is restarted in place, ms.
const REPLACEMENT_MS: u64 = 3_000;

impl Core {
    /// What `decide::duty` needs to know of this node.
    pub(super) fn local<'a>(&'a self, observed: &'a Observation) -> Local<'a> {
        let ledger = self.ledger();
        let now = observed.now;
        let promise = self.replication.promise();
        Local {
            me: &observed.config.name,
            data: self.copy.directory().data(),
            fork: self.copy.facts().fork,
            reached: self.copy.reached(self.ledger()),
            primary: observed.primary_position(self.copy.facts().end_at),
            unconfirmed_ms: self.primary.unconfirmed_ms(now),
            process: self.process(observed),
            promised: (
                ledger.promised,
                promise.is_some_and(|promise| promise.epoch == ledger.promised),
            ),
            used: ledger.used,
            running: self.role.epoch(),
            lease_epoch: observed.lease.epoch,
            lease_until: observed.lease.until,
            is_adopted: self.policy(observed).is_adopted,
            is_unopened: self.is_unopened(observed),
            leaving: self.shutdown.is_stopping(),
            is_unmanaged: !self.policy(observed).may_change_data,
            is_standby_cluster: observed.settings.standby_cluster.is_some(),
            upstream_id: ledger.upstream_id,
        }
    }

    /// Whether this is a standby of this cluster that is promoted without accepting a connection first.
    pub(super) fn is_unopened(&self, observed: &Observation) -> bool {
        self.copy.facts().is_unopened && self.role.epoch().is_none() && !self.policy(observed).is_adopted
    }

    /// Until the agreed state is known only the lease counts: a primary taken over from an earlier daemon may run until it expires.
    pub(super) fn duty_before_catching_up(&self, observed: &Observation) -> Duty {
        let has_epoch = self.role.epoch().is_some();
        let is_primary = self.process(observed) == Process::Up(Some(Role::Primary));
        if has_epoch && observed.now >= lease::stop_at(observed.lease.until) {
            Duty::Fence("its lease is expiring and the Raft group is unreachable".to_owned())
        } else if has_epoch && self.ledger().demotion.is_some() {
            Duty::Fence("an operator has demoted this cluster".to_owned())
        } else if !has_epoch && is_primary && !self.policy(observed).is_adopted {
            Duty::Fence("it is running as a primary, but this member was not elected".to_owned())
        } else {
            Duty::Wait("waiting for contact with the Raft group".to_owned())
        }
    }

    /// What follows from data that the cluster no longer uses, while its target instance may have the right one.
    pub(super) fn exchange_duty(&self, observed: &Observation) -> Option<Duty> {
        let found = self.copy.system_id()?;
        let agreed = observed.state.system_id?;
        if !observed.state.is_superseded(found) {
            return None;
        }
        match observed.state.upgrade().map(|_| self.target.has_data_of(agreed)) {
            Some(Some(true)) => Some(Duty::Exchange),
            Some(None) => Some(Duty::Wait(
                "checking whether this node has a data directory of the other major version".to_owned(),
            )),
            // Another member's primary can be copied.
            _ => observed
                .state
                .primacy
                .held()
                .is_none()
                .then(|| Duty::Wait("its data directory predates a major upgrade".to_owned())),
        }
    }

    /// The last resort for a server that fails a self-test and was not replaced: it is restarted, unless the cause is likely to remain.
    /// That is assumed if a disk fails, and unless another member passes the test. A primary that hangs only needs that no other member
    /// fails it.
    pub(super) fn why_to_restart(&self, observed: &Observation) -> Option<&TestProblem> {
        let tests = self.tests.results();
        let limit_ms = observed.settings.primary_hang_timeout_ms;
        // A server that is shutting down fails these tests, too.
        let is_shutting_down =
            self.operations.stops() && !matches!(self.operations.main(), Some(Operation::Fence(_)));
        let is_ours = self.policy(observed).may_intervene && !is_shutting_down;
        if limit_ms == 0 || !is_ours || tests.failure(&Test::OF_DISKS, FAILED_MS).is_some() {
            return None;
        }
        let problem = tests.failure(&Test::OF_THE_SERVER, limit_ms + REPLACEMENT_MS)?;
        let is_local = observed.others().any(|other| other.passes(problem.test));
        let is_common = observed
            .others()
            .any(|other| other.failure(&[problem.test], FAILED_MS).is_some());
        let is_hung_primary = self.role.is_verified_primary() && !problem.is_error && !is_common;
        (is_local || is_hung_primary).then_some(problem)
    }

    /// Why this node's server must stop, although it is a standby or has its lease.
    pub(super) fn why_to_stop(&self, observed: &Observation) -> Option<String> {
        if !self.policy(observed).may_intervene {
            return None;
        }
        let tests = self.tests.results();
        // A server that does not work cannot shut down cleanly either.
        let running = self
            .role
            .epoch()
            .and_then(|epoch| observed.state.switchover.as_ref()?.of(epoch));
        let is_replaced = running.is_some()
            && observed
                .state
                .switchover
                .as_ref()
                .is_some_and(|asked| asked.failover);
        if is_replaced && let Some(problem) = tests.failure(&Test::OF_THE_SERVER, FAILED_MS) {
            return Some(problem.detail.clone());
        }
        if let Some(problem) = self.why_to_restart(observed) {
            return Some(problem.detail.clone());
        }
        if !self.role.is_verified_primary() {
            return None;
        }
        // It steps down for a disk error only if another member can take over.
        let error = tests
            .failure(&[Test::DataDisk], u64::MAX)
            .map(|problem| problem.detail.clone());
        let error = self.readiness.lasting_fault().map(ToString::to_string).or(error);
        if error.is_some() && observed.has_successor() {
            return error;
        }
        observed.server.unwatched.clone()
    }

    /// Whether a node without a place in its group still has to stop its standby before the daemon ends.
    pub(super) fn is_withdrawing(&self, observed: &Observation) -> bool {
        let process = self.process(observed);
        let is_primary = self.role.epoch().is_some() || process == Process::Up(Some(Role::Primary));
        let is_over = process == Process::Down && self.operations.is_idle();
        let stays = is_primary || is_over || self.policy(observed).is_adopted;
        observed.group.expelled.is_some() && observed.has_postgres() && !stays
    }

    /// Fails if another node has this node's name, or if two primaries claim this cluster, between which only a person can
    /// decide.
    pub(super) fn may_take_part(&self, observed: &Observation) -> Result<(), Unfit> {
        let me = &observed.config.name;
        let state = &observed.state;
        if let Some(other) = &observed.answer.duplicate_of
            && self.role.epoch().is_none()
        {
            return Err(Unfit::Misplaced(format!(
                "Can't start; there is already a node named '{me}' running at {other}. Hint: set a \
                 unique name in the node file"
            )));
        }
        // In an older state, this node may be no member yet.
        if self.is_caught_up
            && let Some(why) = state.name_conflict(me, &observed.settings)
        {
            return Err(Unfit::Misplaced(format!(
                "cannot join the cluster: {why}. Hint: set a different name in the node file"
            )));
        }
        let is_adopted_primary =
            self.policy(observed).is_adopted && self.process(observed) == Process::Up(Some(Role::Primary));
        let primary = state.primacy.last().map(|(holder, _)| holder);
        match primary.filter(|holder| is_adopted_primary && state.system_id.is_some() && *holder != me) {
            None => Ok(()),
            Some(primary) => Err(Unfit::Misplaced(format!(
                "postgresql.data_dir: a primary is running in {}, but the primary of this cluster is \
                 {primary}. Hint: stop the unwanted server and move its data directory away",
                data_dir(observed)
            ))),
        }
    }

    /// Why the data directory must not be touched: it belongs to another cluster, or holds something else.
    pub(super) fn why_foreign(&self, observed: &Observation) -> Option<String> {
        let is_replaceable = |found| {
            observed.state.is_superseded(found)
                && (self.exchange_duty(observed).is_some() || !observed.was_primary())
        };
        // A major upgrade changes what is agreed, and this node may not have applied that yet.
        if self.is_caught_up
            && let (Some(found), Some(agreed)) = (self.copy.system_id(), observed.state.system_id)
            && found != agreed
            && Some(found) != self.ledger().upstream_id
            && !is_replaceable(found)
        {
            return Some(format!(
                "postgresql.data_dir: {} has system identifier {found}, but this cluster has {agreed}. \
                 Hint: move the directory away or correct the setting",
                data_dir(observed)
            ));
        }
        // A member keeps its vote, and waits until the directory can be used.
        if self.ledger().system_id.is_some() {
            return None;
        }
        self.copy.directory().foreign().map(str::to_owned)
    }
}

fn data_dir(observed: &Observation) -> String {
    let section = observed.config.postgresql.as_ref();
    section
        .map(|section| section.data_dir.display().to_string())
        .unwrap_or_default()
}
