//! The node's part in synchronous replication: the configuration it writes, its promise in a fence, and its proof as primary.

use super::copy::ReportedEnd;
use super::observation::Observation;
use super::operation::{DesiredConfig, Operation};
use crate::cluster::{
    Endpoint, Epoch, Incarnation, MemberHosts, MemberName, Promise, Quorum, State, SyncProof,
};
use crate::decide::sync;
use crate::node::ledger::LedgerRecord;
use crate::postgres::{Proof, Upstream, slot_name};
use std::collections::BTreeSet;

/// What this node has written, promised and proved.
#[derive(Debug)]
pub(super) struct Replication {
    configured: Option<DesiredConfig>,
    /// Set after the node file was read again: PostgreSQL's files are written and reloaded even if nothing changed.
    reread: bool,
    /// Whether `synchronous_standby_names` was empty before its present value.
    nameless: bool,
    /// Whether this run of the daemon has made PostgreSQL the primary, instead of taking over a running one.
    has_begun_epoch: bool,
    promise: Option<Promise>,
    synced: Option<SyncProof>,
}

impl Default for Replication {
    fn default() -> Self {
        Self {
            configured: None,
            reread: false,
            // A restarted daemon does not know which settings the server had before.
            nameless: true,
            has_begun_epoch: false,
            promise: None,
            synced: None,
        }
    }
}

impl Replication {
    /// Whether PostgreSQL's files must be written for this configuration.
    pub(super) fn is_outdated(&self, wanted: &DesiredConfig) -> bool {
        self.configured.as_ref() != Some(wanted) || self.reread
    }

    /// The configuration last written for this postmaster.
    pub(super) fn written(&self) -> Option<&DesiredConfig> {
        self.configured.as_ref()
    }

    /// The same, unless a reload is due.
    pub(super) fn loaded(&self) -> Option<&DesiredConfig> {
        if self.reread { None } else { self.written() }
    }

    /// Records that PostgreSQL's settings may differ from what was written.
    pub(super) fn forget_written(&mut self) {
        self.configured = None;
    }

    /// Has the files written and reloaded, even if nothing has changed.
    pub(super) fn require_reload(&mut self) {
        self.reread = true;
    }

    /// Records that this configuration is written for a standby that starts.
    pub(super) fn configure_standby(&mut self, wanted: DesiredConfig) {
        self.configured = Some(wanted);
    }

    /// Records that this configuration is written for a server that runs. The reload is certain only if it `answers`.
    pub(super) fn configure(&mut self, wanted: DesiredConfig, answers: bool) {
        self.nameless |= self.configured.as_ref().is_none_or(DesiredConfig::is_nameless);
        self.configured = Some(wanted);
        self.reread &= !answers;
    }

    /// Records that the primary ran before, with unknown settings.
    pub(super) fn adopted(&mut self) {
        self.nameless = true;
    }

    /// The fencing promise, once this run of the daemon has fulfilled it.
    pub(super) fn promise(&self) -> Option<Promise> {
        self.promise
    }

    /// Records a fulfilled promise, which is void unless it is for the `newest` epoch in the ledger.
    pub(super) fn promised(&mut self, promise: Promise, newest: Epoch) {
        self.promise = (promise.epoch == newest).then_some(promise);
        self.forget_written();
    }

    /// Records that the promise must be fulfilled again.
    pub(super) fn void_promise(&mut self) {
        self.promise = None;
    }

    /// The same, if what the promise says of the WAL no longer holds.
    pub(super) fn review_promise(&mut self, end: ReportedEnd) {
        if end == ReportedEnd::Void {
            self.void_promise();
        }
    }

    /// The newest change of the synchronous standbys that is proved.
    pub(super) fn synced(&self) -> Option<SyncProof> {
        self.synced
    }

    /// Records that this configuration is written for a server that becomes primary. It reads the names at its start, or is armed before
    /// its promotion.
    pub(super) fn configure_first(&mut self, wanted: DesiredConfig) {
        self.nameless = wanted.is_nameless();
        self.has_begun_epoch = true;
        self.configured = Some(wanted);
    }

    /// The proof that is due from this primary, unless it has succeeded.
    pub(super) fn pending_proof(
        &self,
        observed: &Observation,
        epoch: Epoch,
        has_barrier: bool,
    ) -> Option<Operation> {
        let synced = due_sync_proof(&observed.state, epoch);
        let own = |quorum: &&Quorum| quorum.primary == observed.config.name && !quorum.is_blocked();
        let quorum = observed.state.sync.current().filter(own)?;
        let is_barrier_only =
            self.nameless && quorum.count > 0 && !has_barrier && self.may_admit_early(observed);
        let proof = Proof {
            names: sync::written(quorum, &observed.settings),
            members: quorum.members.keys().map(|name| name.0.clone()).collect(),
            count: quorum.count,
            dropped: dropped(&observed.state.sync.quorums, quorum),
            first: self.nameless && !is_barrier_only,
        };
        (self.synced != Some(synced)).then_some(Operation::Prove {
            synced,
            proof,
            is_barrier_only,
        })
    }

    /// Whether clients need not wait for the checkpoint of a proof, which can take minutes (design.md, section 5).
    fn may_admit_early(&self, observed: &Observation) -> bool {
        let quorums = &observed.state.sync.quorums;
        if quorums
            .iter()
            .any(|quorum| quorum.primary != observed.config.name)
        {
            return false;
        }
        !self.has_begun_epoch || quorums.iter().any(|quorum| quorum.count == 0)
    }

    /// Applies a complete proof. `idle`: no operation changes the names now.
    pub(super) fn proved(&mut self, synced: SyncProof, state: &State, idle: bool) {
        self.synced = Some(synced);
        // The names may have changed since this proof began.
        if state.sync.serial == synced.serial && idle {
            self.nameless = self.configured.as_ref().is_none_or(DesiredConfig::is_nameless);
        }
    }
}

/// The change of the synchronous set that the primary of this epoch must prove.
pub(super) fn due_sync_proof(state: &State, epoch: Epoch) -> SyncProof {
    SyncProof {
        epoch,
        serial: state.sync.serial,
    }
}

/// The configuration that PostgreSQL should have while it streams from `endpoint`, or from no server. `alone`: there has been no primary
/// for a while.
pub(super) fn wanted(
    observed: &Observation,
    endpoint: Option<&Endpoint>,
    ledger: &LedgerRecord,
    alone: bool,
) -> DesiredConfig {
    let me = &observed.config.name;
    let followed = observed.followed_cluster();
    let upstream_role = observed
        .remote()
        .and_then(|server| Some(server.cluster.as_ref()?.role));
    let slot = || match followed {
        // A demoted cluster has dropped its permanent slots, and its last WAL may still have to be fetched.
        Some(_) if upstream_role == Some(crate::cluster::ClusterRole::Demoted) => None,
        Some(followed) => followed.slot.clone(),
        None => Some(slot_name(me.as_str())),
    };
    let addresses = |host: &String| observed.server.addresses.get(host).cloned().unwrap_or_default();
    let upstream = endpoint.map(|endpoint| Upstream {
        host: endpoint.host.clone(),
        addresses: addresses(&endpoint.host),
        port: endpoint.port,
        slot: observed.settings.postgresql.use_slots.then(slot).flatten(),
        alias: alias(observed, ledger.incarnation),
    });
    DesiredConfig {
        settings: observed.settings.clone(),
        members: observed
            .state
            .members
            .values()
            .map(|member| MemberHosts::from(&member.info))
            .map(|member| MemberHosts {
                addresses: member.hosts.iter().flat_map(addresses).collect(),
                ..member
            })
            .collect(),
        upstream,
        names: names(observed),
        counted_slots: counted_slots(observed),
        standby_cluster: followed.cloned().map(Box::new),
        slot_copies: super::slots::CopySettings::default(),
        is_primary_gone: !observed.is_holder() && alone,
        is_awaited: false,
        restore: crate::postgres::RestoreGate::Closed,
        closes: false,
        holds_logins: false,
        cluster: Some(Box::new(observed.state.cluster_info(&observed.config.scope))),
    }
}

/// The name of a copy that could be taken for the former copy on this node. Any other copy keeps the member's name whether or not it is in
/// the synchronous set, because a new name means a new connection, and PostgreSQL then sends the whole WAL segment again.
fn alias(observed: &Observation, copy: Option<Incarnation>) -> Option<String> {
    let me = &observed.config.name;
    if let Some(section) = observed
        .followed_cluster()
        .and(observed.config.postgresql.as_ref())
    {
        return Some(crate::decide::remote::leader_alias(me, &section.connect));
    }
    let sync = &observed.state.sync;
    let is_registered = copy.is_some()
        && observed
            .state
            .member(me)
            .is_some_and(|member| member.info.incarnation == copy);
    let is_unambiguous = is_registered && sync.quorums.iter().all(|quorum| !quorum.members.contains_key(me));
    (sync.is_on() && !sync.counts(me, copy) && !is_unambiguous).then(|| me.uncounted())
}

/// `synchronous_standby_names`: the agreed names on the primary. A standby lists only a name that no server has: if it is
/// promoted by accident it acknowledges nothing, and if it is promoted properly its backends already wait.
fn names(observed: &Observation) -> Option<String> {
    if !observed.state.sync.is_on() && !observed.site_policy().waits_from_promotion {
        return None;
    }
    let is_own = |quorum: &&Quorum| observed.is_holder() && quorum.primary == observed.config.name;
    Some(match observed.state.sync.current().filter(is_own) {
        Some(quorum) => sync::written(quorum, &observed.settings),
        None => sync::BLOCKING_NAMES.to_owned(),
    })
}

/// `synchronized_standby_slots` of a primary.
fn counted_slots(observed: &Observation) -> Option<String> {
    if !observed.is_holder() {
        return None;
    }
    let members = observed.state.sync.ahead_of_consumers(&observed.config.name);
    let slots: Vec<String> = members.iter().map(|name| slot_name(name.as_str())).collect();
    (observed.settings.postgresql.use_slots && !slots.is_empty()).then(|| slots.join(","))
}

/// Standbys whose streams must end before the proof: they counted before and no longer do, or fewer of them were enough.
fn dropped(all: &[Quorum], current: &Quorum) -> Vec<String> {
    let older = all.iter().filter(|quorum| *quorum != current);
    let names: BTreeSet<&MemberName> = older
        .flat_map(|quorum| {
            let fewer = quorum.count < current.count;
            let stays = move |name: &&MemberName| fewer || !current.members.contains_key(*name);
            quorum.members.keys().filter(stays)
        })
        .collect();
    names.into_iter().map(|name| name.0.clone()).collect()
}
