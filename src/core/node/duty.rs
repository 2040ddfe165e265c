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
        let ledger = &self.ledger;
        let now = observed.now;
        let promise = self.replication.promise();
        Local {
            me: &observed.config.name,
            data: &self.data.data,
            fork: self.data.fork,
            reached: self.reached(),
            primary: observed.primary_position(self.data.end_at),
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
            is_adopted: self.runs_adopted(observed),
            is_unopened: self.is_unopened(observed),
            leaving: self.shutdown.is_stopping(),
            is_unmanaged: self.leaves_alone(observed),
            is_standby_cluster: observed.settings.standby_cluster.is_some(),
            upstream_id: ledger.upstream_id,
        }
    }

    /// Whether this is a standby of this cluster that is promoted without accepting a connection first.
    pub(super) fn is_unopened(&self, observed: &Observation) -> bool {
        self.data.is_unopened && self.role.epoch().is_none() && !self.runs_adopted(observed)
    }

    /// Until the agreed state is known only the lease counts: a primary taken over from an earlier daemon may run until it expires.
    pub(super) fn duty_before_catching_up(&self, observed: &Observation) -> Duty {
        let has_epoch = self.role.epoch().is_some();
        let is_primary = self.process(observed) == Process::Up(Some(Role::Primary));
        if has_epoch && observed.now >= lease::stop_at(observed.lease.until) {
            Duty::Fence("its lease is expiring and the Raft group is unreachable".to_owned())
        } else if has_epoch && self.ledger.demotion.is_some() {
            Duty::Fence("an operator has demoted this cluster".to_owned())
        } else if !has_epoch && is_primary && !self.runs_adopted(observed) {
            Duty::Fence("it is running as a primary, but this member was not elected".to_owned())
        } else {
            Duty::Wait("waiting for contact with the Raft group".to_owned())
        }
    }

    /// What follows from data that the cluster no longer uses, while its target instance may have the right one.
    pub(super) fn exchange_duty(&self, observed: &Observation) -> Option<Duty> {
        let found = self.data.system_id()?;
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

    /// The last resort for a server that fails a self-test and was not replaced: it is restarted, unless the cause is likely to remain. That
    /// is assumed if a disk fails, and unless another member passes the test. A primary that hangs only needs that no other member fails it.
    pub(super) fn why_to_restart(&self, observed: &Observation) -> Option<&TestProblem> {
        let tests = self.tests.results();
        let limit_ms = observed.settings.primary_hang_timeout_ms;
        // A server that is shutting down fails these tests, too.
        let is_shutting_down =
            self.operations.stops() && !matches!(self.operations.main(), Some(Operation::Fence(_)));
        let is_ours = !observed.state.pause.is_on() && !self.runs_adopted(observed) && !is_shutting_down;
        if limit_ms == 0 || !is_ours || tests.failure(&Test::OF_DISKS, FAILED_MS).is_some() {
            return None;
        }
        let problem = tests.failure(&Test::OF_THE_SERVER, limit_ms + REPLACEMENT_MS)?;
        let is_local = observed.others().any(|other| other.passes(problem.test));
        let is_common = observed
            .others()
            .any(|other| other.failure(&[problem.test], FAILED_MS).is_some());
        (is_local || self.role.is_verified_primary() && !problem.is_error && !is_common).then_some(problem)
    }

    /// Why this node's server must stop, although it is a standby or has its lease.
    pub(super) fn why_to_stop(&self, observed: &Observation) -> Option<String> {
        if observed.state.pause.is_on() {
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
        let failed = tests
            .failure(&Test::OF_THE_SERVER, FAILED_MS)
            .filter(|_| is_replaced);
        if let Some(problem) = failed.or_else(|| self.why_to_restart(observed)) {
            return Some(problem.detail.clone());
        }
        // It steps down for a disk error only if another member can take over.
        let error = tests
            .failure(&[Test::DataDisk], u64::MAX)
            .map(|problem| problem.detail.clone());
        let error = self.health.lasting_fault().map(ToString::to_string).or(error);
        if error.is_some() && observed.has_successor() && self.role.is_verified_primary() {
            return error;
        }
        let unwatched = observed.server.unwatched.clone();
        unwatched.filter(|_| self.role.is_verified_primary())
    }

    /// Whether a node without a place in its group still has to stop its standby before the daemon ends.
    pub(super) fn is_withdrawing(&self, observed: &Observation) -> bool {
        let process = self.process(observed);
        let is_primary = self.role.epoch().is_some() || process == Process::Up(Some(Role::Primary));
        let is_over = process == Process::Down && self.operations.is_idle();
        let stays = is_primary || is_over || self.runs_adopted(observed);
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
        if self.caught_up
            && let Some(why) = state.name_conflict(me, &observed.settings)
        {
            return Err(Unfit::Misplaced(format!(
                "cannot join the cluster: {why}. Hint: set a different name in the node file"
            )));
        }
        let is_adopted_primary =
            self.runs_adopted(observed) && self.process(observed) == Process::Up(Some(Role::Primary));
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
        if let (Some(found), Some(agreed)) = (self.data.system_id(), observed.state.system_id)
        && found != agreed
        && Some(found) != self.ledger.upstream_id
        // A major upgrade changes what is agreed, and this node may not have applied that yet.
        && self.caught_up
        && !(observed.state.is_superseded(found) && (self.exchange_duty(observed).is_some() || !observed.was_primary()))
        {
            return Some(format!(
                "postgresql.data_dir: {} has system identifier {found}, but this cluster has {agreed}. \
                 Hint: move the directory away or correct the setting",
                data_dir(observed)
            ));
        }
        // A member keeps its vote, and waits until the directory can be used.
        self.data
            .foreign
            .clone()
            .filter(|_| self.ledger.system_id.is_none())
    }
}

fn data_dir(observed: &Observation) -> String {
    let section = observed.config.postgresql.as_ref();
    section
        .map(|section| section.data_dir.display().to_string())
        .unwrap_or_default()
}
