//! Queries on the facts that several documents share.

use matriarch_core::cluster::{
    Epoch, EpochClaim, Facts, Lsn, MemberName, Moment, PostgresState, Report, Role, SyncMode, Tags,
};

/// The facts, seen at a given time.
#[derive(Clone, Copy)]
pub(super) struct View<'a> {
    /// What this node knows.
    pub(super) facts: &'a Facts,
    /// The time of the query.
    pub(super) now: Moment,
}

impl<'a> View<'a> {
    /// A member's newest report and its age in milliseconds.
    pub(super) fn report(&self, name: &MemberName) -> Option<(&'a Report, u64)> {
        if *name == self.facts.me {
            return Some((&self.facts.report, self.now.since(self.facts.report.sent_at)));
        }
        let since_digest = self.now.since(self.facts.members_at);
        let aged = self
            .facts
            .members
            .iter()
            .find(|aged| *aged.report.member() == *name)?;
        Some((&aged.report, aged.age_ms.saturating_add(since_digest)))
    }

    /// A member's newest report, if it is recent enough for the member to count as present.
    pub(super) fn fresh_report(&self, name: &MemberName) -> Option<&'a Report> {
        let patience_ms = Facts::patience_ms(&self.facts.settings);
        self.report(name)
            .filter(|(_, age_ms)| *age_ms < patience_ms)
            .map(|(report, _)| report)
    }

    /// Whether this member is the primary, as far as this node can tell now; during a pause no node replaces it.
    pub(super) fn leads(&self, name: &MemberName) -> bool {
        let state = &self.facts.state;
        let holds = state.primacy.holder() == Some(name);
        let is_there = || self.facts.is_fresh(self.now) && self.fresh_report(name).is_some();
        // A daemon that has just started receives the members' reports before the entries that it has missed.
        let is_replaced = self.facts.members.iter().any(|aged| {
            aged.report.member() != name
                && matches!(aged.report.epoch_claim, EpochClaim::Holding { epoch } if epoch > state.epoch)
        });
        holds && !is_replaced && (state.pause.is_on() || is_there())
    }

    /// Whether this node leads a standby cluster.
    pub(super) fn leads_standby(&self) -> bool {
        self.facts.state.primacy.is_standby() && self.leads(&self.facts.me)
    }

    /// The WAL position of the primary in its last report.
    pub(super) fn primary_location(&self) -> Option<Lsn> {
        let (holder, _) = self.facts.state.primacy.held()?;
        self.report(holder)?.0.postgres.as_ref()?.location
    }

    /// `On` or `Quorum` if this member acknowledges commits in that mode, else `Off`.
    pub(super) fn acknowledges(&self, name: &MemberName) -> SyncMode {
        let state = &self.facts.state;
        let copy = state.member(name).and_then(|member| member.info.incarnation);
        let is_holder = state.primacy.holder() == Some(name);
        if !is_holder && state.sync.acknowledges(name, copy) {
            self.facts.settings.synchronous_mode
        } else {
            SyncMode::Off
        }
    }

    /// [`Self::acknowledges`] for this node, if it is a replica.
    pub(super) fn local_sync_mode(&self) -> SyncMode {
        let postgres = self.facts.report.postgres.as_ref();
        if postgres.is_some_and(|postgres| postgres.role == Role::Replica) {
            self.acknowledges(&self.facts.me)
        } else {
            SyncMode::Off
        }
    }

    /// This node's tags, once it has joined.
    pub(super) fn own_tags(&self) -> Option<&'a Tags> {
        self.facts
            .state
            .member(&self.facts.me)
            .map(|member| &member.info.tags)
    }

    /// Whether no member can be relied on to be primary: no member is the primary, its holder is silent or reports that it has ended,
    /// or this node's facts are too old.
    pub(super) fn is_unlocked(&self) -> bool {
        let holds = |(name, epoch): (&MemberName, Epoch)| {
            self.fresh_report(name).is_some_and(
                |report| !matches!(&report.epoch_claim, EpochClaim::Ended { epoch: ended, .. } if *ended == epoch),
            )
        };
        !self.facts.is_fresh(self.now) || !self.facts.state.primacy.held().is_some_and(holds)
    }

    /// Whether the local PostgreSQL runs in this role.
    pub(super) fn runs_as(&self, role: Role) -> bool {
        let postgres = self.facts.report.postgres.as_ref();
        postgres.is_some_and(|p| p.state == PostgresState::Running && p.role == role)
    }
}
