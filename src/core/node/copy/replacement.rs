//! The rewind or clone of this node's data, and an operator's request for a clone.
//!
//! The request is in memory only for as long as the old data is intact, so that it can be canceled. The part that must outlast the
//! daemon goes to the ledger together with the first change of the data. How a standby cluster is rebuilt is in `rebuild.rs`.

use super::directory::Unusable;
use super::divergence::cluster_history;
use super::rebuild::{rewind_source, why_no_rebuild};
use super::{DataCopy, Relation, ReportedEnd};
use crate::backoff::Backoff;
use crate::cluster::{ClusterRole, Endpoint, EpochClaim, Failure, Incarnation, Moment, RewindSource, WalEnd};
use crate::decide::view;
use crate::node::action::Action;
use crate::node::ledger::{DataOperation, LedgerRecord};
use crate::node::next::Step;
use crate::node::observation::Observation;
use crate::node::operation::{Kind, Operation, Source};
use crate::node::outputs::Outputs;
use crate::node::retries::Retries;
use crate::node::situation::Situation;

/// Pause before a copy that failed (it may not fit on the disk) is tried again. It doubles, because copies are a burden on their source.
const COPY_RETRY: Backoff = Backoff::new(1_000, 60_000);
/// The pause instead, once so many copies have failed and the last failure is permanent: other sources have been tried by then.
/// `matriarch reinit` ends it.
const PERMANENT_RETRY_MS: u64 = 600_000;
const PERMANENT_AFTER: u32 = 3;

/// What is asked of the next copy, and what earlier attempts have shown.
#[derive(Debug, Default)]
pub(super) struct Replacement {
    request: Option<Request>,
    /// Whether this standby leader is being replaced, and its cluster has not yet agreed on the timeline of the new copy.
    rebuilds: bool,
    /// Whether its data may have acknowledged commits that the upstream cluster lacks, and is kept.
    keeps_old: bool,
    /// The upstream's system identifier at the time of the request, if it differs from the agreed one.
    upstream_id: Option<u64>,
    /// Whether the data was never compared with the cluster's and may be the better copy, so that its clone must not remove it.
    is_uncompared: bool,
    retries: Retries,
    /// Consecutive failures to copy or rewind the data.
    failures: u32,
    /// Clones that have completed since this node last streamed from a primary.
    copies: usize,
    /// Clones that have failed or completed since this node last streamed, or since an operator asked for one.
    clones: u32,
    /// End of the WAL before the last rewind.
    rewound: Option<WalEnd>,
}

/// An operator's request to replace the data although it is intact.
#[derive(Clone, Copy, Debug)]
struct Request {
    /// Whether to copy from the primary, even if a standby is preferred.
    from_leader: bool,
}

impl Replacement {
    pub(super) fn new(ledger: &LedgerRecord) -> Self {
        let mut replacement = Self {
            keeps_old: ledger.keeps_old,
            ..Self::default()
        };
        replacement.restore_rebuild(ledger);
        replacement
    }

    /// Returns to the rebuild that is in the ledger. Without one, a system identifier there only marks the data as a copy that is not
    /// agreed.
    fn restore_rebuild(&mut self, ledger: &LedgerRecord) {
        self.rebuilds = ledger.rebuilds;
        self.upstream_id = if ledger.rebuilds { ledger.upstream_id } else { None };
    }

    pub(super) fn is_requested(&self) -> bool {
        self.request.is_some()
    }

    pub(super) fn withdraw_request(&mut self) {
        self.request = None;
    }

    pub(super) fn rebuilds(&self) -> bool {
        self.rebuilds
    }

    pub(super) fn set_rebuilds(&mut self, rebuilds: bool) {
        self.rebuilds = rebuilds;
    }

    /// The system identifier that a new copy must have.
    pub(super) fn expected_system_id(&self, observed: &Observation) -> Option<u64> {
        self.upstream_id.or(observed.state.system_id)
    }

    /// Records that the cluster has agreed on the system identifier of this node's data.
    pub(super) fn system_id_agreed(&mut self, out: &mut Outputs) {
        self.upstream_id = None;
        out.record(|ledger| ledger.upstream_id = None);
    }

    pub(super) fn end_rebuild(&mut self, out: &mut Outputs) {
        self.rebuilds = false;
        self.upstream_id = None;
        self.keeps_old &= self.is_requested();
        out.record(|ledger| {
            ledger.rebuilds = false;
            ledger.keeps_old = false;
        });
    }

    /// Forbids the next clone to remove the data.
    pub(super) fn keep_uncompared(&mut self) {
        self.is_uncompared = true;
    }

    pub(super) fn old_data_is_gone(&mut self) {
        self.is_uncompared = false;
    }

    /// Clones that have completed since this node last streamed from a primary.
    pub(super) fn copies(&self) -> usize {
        self.copies
    }

    /// Records that this node streams from the primary.
    pub(super) fn streams(&mut self) {
        self.copies = 0;
        self.forget_clones();
    }

    /// Lets the next clone begin at once, with the first source.
    fn forget_clones(&mut self) {
        self.clones = 0;
        self.retries.allow(Kind::Clone);
    }

    /// Records the beginning of a rewind of WAL that has this end.
    pub(super) fn rewinding(&mut self, end: Option<WalEnd>) {
        self.rewound = end;
    }

    /// Records a failed clone or rewind, and postpones the next attempt.
    pub(super) fn failed(&mut self, kind: Kind, failure: &Failure, now: Moment) {
        if kind == Kind::Clone {
            self.clones = self.clones.saturating_add(1);
        }
        if failure.is_permanent() && self.failures >= PERMANENT_AFTER {
            return self.retries.postpone(kind, now.plus(PERMANENT_RETRY_MS));
        }
        self.retries
            .postpone(kind, now.plus(COPY_RETRY.pause_ms(self.failures)));
        self.failures = self.failures.saturating_add(1);
    }

    /// Records a complete clone. One that follows another is postponed too, because clones that never stream also burden their source.
    fn cloned(&mut self, now: Moment) {
        self.request = None;
        self.is_uncompared = false;
        self.failures = 0;
        self.copies += 1;
        if self.clones > 0 {
            self.retries
                .postpone(Kind::Clone, now.plus(COPY_RETRY.pause_ms(self.clones)));
        }
        self.clones = self.clones.saturating_add(1);
    }

    /// How to clone while a primary runs.
    fn source(&self, primary: Endpoint, observed: &Observation) -> Option<Source> {
        let from_leader = self.request.is_some_and(|request| request.from_leader);
        let sources = if from_leader || observed.is_standby_leader() {
            vec![primary]
        } else {
            observed.clone_sources(primary)
        };
        // What has failed with one source may succeed with the next.
        let at = sources.get((self.clones as usize).checked_rem(sources.len())?)?;
        let system_id = self.expected_system_id(observed);
        let mut source = Source {
            at: Some(at.clone()),
            spaces: observed.tablespaces_of(at),
            system_id,
            keeps_old: system_id != observed.state.system_id || self.keeps_old || self.is_uncompared,
            may_remove: self.is_requested() || observed.effective.remove_on_diverged_timelines == Some(true),
            ..self.source_without_primary(observed)
        };
        if source.keeps_old {
            // Another method may overwrite the old data, or restore a backup of it.
            source.methods = vec!["basebackup".to_owned()];
        }
        if self.rebuilds && observed.settings.postgresql.use_slots {
            source.slot = observed.followed_cluster().and_then(|it| it.slot.clone());
        }
        if !from_leader && observed.has_backup() {
            source.repository = observed.state.timeline();
            let has_other_standby = observed
                .others()
                .any(|it| view::streams(it, observed.state.epoch));
            source.reuses_old = !source.keeps_old && (source.may_remove || has_other_standby);
        }
        Some(source)
    }

    /// How to clone by a method that needs no primary (`no_leader`).
    fn source_without_primary(&self, observed: &Observation) -> Source {
        let methods = observed.followed_cluster().map(|it| it.replica_methods.clone());
        Source {
            at: None,
            spaces: Vec::new(),
            system_id: observed.state.system_id,
            made: self.copies,
            methods: methods.unwrap_or_default(),
            may_remove: false,
            reuses_old: false,
            keeps_old: false,
            slot: None,
            repository: None,
        }
    }
}

/// An operator's request.
impl DataCopy {
    /// Whether an operator has asked for a new copy.
    pub(crate) fn is_reinit_requested(&self) -> bool {
        self.replacement.is_requested()
    }

    /// Why that request is refused, even with `--force`.
    pub(crate) fn why_no_reinit(&self, observed: &Observation) -> Option<String> {
        if let Some(why) = why_no_rebuild(observed) {
            return Some(why);
        }
        let why = if !has_source(observed) {
            "Cluster has no leader, can not reinitialize"
        } else if observed.is_holder() && !observed.is_standby_leader() {
            "I am the leader, can not reinitialize"
        } else if !observed.has_postgres() {
            "a witness holds no data"
        } else {
            self.directory.foreign()?
        };
        Some(why.to_owned())
    }

    /// Gives the data up for a new copy.
    pub(crate) fn request_reinit(&mut self, from_leader: bool, situation: &Situation<'_>) {
        let observed = situation.observed;
        let has_own_wal =
            observed.is_standby_leader() && observed.state.handover.role == ClusterRole::Demoted;
        let needs_consent = matches!(self.upstream_divergence(situation), Some((_, false)));
        let replacement = &mut self.replacement;
        replacement.forget_clones();
        replacement.request = Some(Request { from_leader });
        replacement.rebuilds = observed.is_standby_leader();
        replacement.keeps_old |= has_own_wal || needs_consent;
        replacement.upstream_id = observed.foreign_upstream().map(|server| server.system_id);
        self.directory.give_up(Unusable::Requested);
    }

    /// Takes data back that was given up but is whole yet, and ends a rebuild that is over.
    pub(crate) fn review_replacement(&mut self, situation: &Situation<'_>, out: &mut Outputs) {
        let observed = situation.observed;
        let is_whole = situation.ledger.doing.is_none();
        let streams = observed.probe().is_some_and(|probe| probe.is_streaming());
        // An operator has repaired it in a pause.
        if self.directory.is_given_up() && is_whole && streams && !situation.policy.may_change_data {
            self.forget_directory();
        }
        // Without a primary to copy from, it may be the best that is left.
        if self.is_reinit_requested() && is_whole && situation.is_idle && !has_source(observed) {
            self.replacement.withdraw_request();
            self.replacement.restore_rebuild(&situation.ledger);
            self.forget_directory();
            out.warn(
                "reinitialization canceled: no primary is reachable, and this data may be needed. Hint: \
                 repeat it when one is running",
            );
        }
        self.end_finished_rebuild(situation, out);
    }
}

/// The rewind and the clone.
impl DataCopy {
    /// The next step of a rewind of the stopped server.
    pub(crate) fn next_rewind(&self, situation: &Situation<'_>, why: &str) -> Option<Step> {
        let observed = situation.observed;
        // Without a link, pg_rewind would fail, and the data would be replaced by a clone.
        if !self.replacement.retries.may(Kind::Rewind, observed.now) || situation.lacks_link {
            return None;
        }
        let effective = &observed.effective;
        let (from, has_source) = match rewind_source(observed) {
            _ if observed.site_policy().has_primary => (observed.primary_endpoint(true), true),
            None | Some((_, RewindSource::Unusable)) => (None, false),
            Some((endpoint, source)) => ((source == RewindSource::Ready).then_some(endpoint), true),
        };
        if effective.remove_on_diverged_timelines == Some(true) || !effective.use_pg_rewind || !has_source {
            return Some(Step::GiveUp(Unusable::CannotRewind(why.to_owned())));
        }
        // Data that briefly ran as a standby has the diverged records in its WAL only, not in its data files: pg_rewind then
        // finds nothing to do, and PostgreSQL would replay them again.
        let end = self.facts().end;
        if end.is_some() && self.replacement.rewound == end {
            return Some(Step::GiveUp(Unusable::RewoundInVain(why.to_owned())));
        }
        Some(Step::Begin(Operation::Rewind {
            from: from?,
            copy: self.new_incarnation(observed.now),
            history: cluster_history(situation),
            why: why.to_owned(),
        }))
    }

    /// Whether the pause after the last clone is over.
    pub(crate) fn may_clone(&self, now: Moment) -> bool {
        self.replacement.retries.may(Kind::Clone, now)
    }

    /// The next step of a clone in place of the stopped server. `is_primary_gone`: there has been none for a while.
    pub(crate) fn next_clone(
        &self,
        situation: &Situation<'_>,
        is_primary_gone: bool,
        why: &str,
    ) -> Option<Step> {
        let observed = situation.observed;
        if let Some(why) = self.why_kept(situation, why) {
            return Some(Step::Blocked(why));
        }
        let expects_no_primary = is_primary_gone || observed.follows_archive();
        let from = match observed.primary_endpoint(false) {
            Some(primary) => self.replacement.source(primary, observed)?,
            None if self.directory.is_absent() && expects_no_primary && observed.restores_alone() => {
                self.replacement.source_without_primary(observed)
            }
            None => return None,
        };
        Some(Step::Begin(Operation::Clone {
            from,
            copy: self.new_incarnation(observed.now),
            history: cluster_history(situation),
            why: why.to_owned(),
        }))
    }

    /// The setting that forbids a clone that is needed for this reason, unless an operator asks for it.
    fn why_kept(&self, situation: &Situation<'_>, why: &str) -> Option<String> {
        let effective = &situation.observed.effective;
        if self.directory.is_absent() || self.is_reinit_requested() {
            return None;
        }
        if situation.ledger.doing == Some(DataOperation::Rewind)
            && effective.remove_on_rewind_failure == Some(false)
        {
            return Some(format!(
                "remove_data_directory_on_rewind_failure is false, so the data is kept until you run `matriarch reinit`: {why}"
            ));
        }
        (effective.remove_on_diverged_timelines == Some(false))
            .then(|| format!("{why}, and remove_data_directory_on_diverged_timelines is false"))
    }

    /// Takes [`Step::GiveUp`].
    pub(crate) fn give_up(&mut self, why: Unusable) {
        self.replacement.rewound = None;
        self.directory.give_up(why);
    }

    /// The new copy gets its identity first: what the old one has acknowledged must not be expected of it, even if the
    /// operation is interrupted.
    pub(super) fn begin_replacement(
        &mut self,
        doing: DataOperation,
        copy: Incarnation,
        out: &mut Outputs,
    ) -> ReportedEnd {
        self.relation = Relation::Unverified;
        out.record(|ledger| {
            ledger.doing = Some(doing);
            ledger.exchanging = None;
            ledger.incarnation = Some(copy);
            ledger.found_data = false;
            ledger.rebuilds = self.replacement.rebuilds;
            ledger.keeps_old = self.replacement.keeps_old;
            ledger.upstream_id = self.replacement.upstream_id;
        });
        ReportedEnd::Void
    }

    pub(super) fn end_replacement(&mut self, out: &mut Outputs) {
        self.forget_directory();
        // Which timeline this copy reaches is known once it has streamed again.
        out.record(|ledger| {
            ledger.doing = None;
            ledger.reached = None;
        });
    }

    /// Records a complete rewind.
    pub(crate) fn rewound(&mut self, observed: &Observation, out: &mut Outputs) {
        let timeline = self.facts().timeline;
        if timeline.is_some_and(|own| observed.state.predates_restore(own)) {
            self.relation = Relation::CatchingUp {
                restored_in: None,
                starts: 0,
            };
        }
        self.end_replacement(out);
    }

    /// Records a complete clone. `is_backup`: it was restored from the repository.
    pub(crate) fn cloned(
        &mut self,
        from: &Source,
        is_backup: bool,
        observed: &Observation,
        out: &mut Outputs,
    ) {
        if is_backup && from.repository == observed.state.timeline() {
            self.relation = Relation::CatchingUp {
                restored_in: Some(observed.state.epoch),
                starts: 0,
            };
        }
        self.end_replacement(out);
        self.replacement.cloned(observed.now);
        // The copy may be of another major version.
        out.push(Action::FindBinaries);
    }
}

/// Whether a primary is known to run. The agreed one may have been dead for long: in a pause, or while no election is provable.
fn has_source(observed: &Observation) -> bool {
    if observed.is_holder() {
        return !observed.is_upstream_unreachable();
    }
    observed.holder_report().is_some_and(|(holder, age_ms, held)| {
        let has_ended = matches!(holder.report.epoch_claim, EpochClaim::Ended { epoch, .. } if epoch == held);
        age_ms < observed.state.ttl_ms && !has_ended
    })
}
