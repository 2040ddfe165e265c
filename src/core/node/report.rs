//! Builds this node's report.

use super::duty_rules::AGREED;
use super::observation::Observation;
use super::operation::{Cutover, FirstConfig, Operation, Stop};
use super::planned_stop::PlannedStop;
use super::{Core, failsafe, other_clusters, pause};
use crate::cluster::{
    BootstrapOffer, Code, Condition, EpochClaim, LASTING_MS, Lsn, MemberInfo, PostgresReport, PostgresState,
    Report, Role, Sender, Test, WalEnd, WalSender,
};
use crate::config::{self, Config};
use crate::decide::duty::{Duty, Process};
use crate::decide::lines::{self, IdleRole};
use crate::decide::sync_defaults::with_choices;
use crate::node::ledger::LedgerRecord;

/// Failed attempts to read the end of the WAL after which the epoch ends without it.
const UNREADABLE_AFTER: u32 = 3;
/// Time after which the end of an epoch is reported although its WAL is still being read, ms. Reading takes a tenth of
/// this if a position near the end is known.
const READS_ON_MS: u64 = 300;

/// This node's entry in the list of members.
pub fn info(config: &Config, raft_id: u64, ledger: &LedgerRecord) -> MemberInfo {
    let scheme = if config.restapi.tls.is_some() {
        "https"
    } else {
        "http"
    };
    let pooler = |section: &config::PostgresConfig| section.pooler.clone();
    MemberInfo {
        name: config.name.clone(),
        raft_id,
        raft_addr: config.raft.self_addr.clone(),
        api_url: format!("{scheme}://{}/patroni", config.restapi.connect_address),
        postgres: config.postgresql.as_ref().map(|section| section.connect.clone()),
        site: config.site.clone(),
        tags: config.tags.clone(),
        incarnation: ledger.incarnation,
        found_data: ledger.found_data,
        level: crate::cluster::LEVEL,
        pooler: config.postgresql.as_ref().and_then(pooler).map(Box::new),
    }
}

/// Why this standby could not make its commits wait for a quorum after a promotion.
fn cannot_load_quorum(observed: &Observation) -> Option<String> {
    if !observed.probe()?.in_recovery || !observed.state.sync.is_on() {
        return None;
    }
    let server = observed.monitoring.measurements.as_ref()?.server.as_ref()?;
    server.configuration_error.clone()
}

/// Reports upstream hosts that the node file does not permit. That is critical if it leaves a standby leader without any.
fn unlisted_upstream(observed: &Observation) -> Option<(Code, String)> {
    let text = observed.config.unlisted_upstream(&observed.settings)?;
    if observed.is_standby_leader() && observed.upstream_endpoint().is_none() {
        Some((Code::UpstreamNotFollowed, text))
    } else {
        Some((Code::SettingRejected, text))
    }
}

impl Core {
    /// This node's report.
    pub(super) fn report(&self, observed: &Observation) -> Report {
        let config = &observed.config;
        let situation = self.situation(observed);
        let unpromotable = self
            .why_unpromotable(observed)
            .or_else(|| self.why_without_data(observed));
        let offer = self.offer(observed);
        let planned_stop = self.role.planned_stop();
        let is_stopping_standby = self.shutdown.is_stopping() && self.role.epoch().is_none();
        let mut monitoring = observed.monitoring.clone();
        monitoring.conditions.extend(self.conditions(observed));
        Report {
            promise: self.replication.promise(),
            again: self.restarts.restarts_after().or(self.server.restarts_after()),
            scheduled_restart: self.restarts.scheduled(),
            synced: self.replication.synced(),
            primary_node: self.primary.reachability(),
            alone: self.settings_check.alone(),
            rearmed: pause::rearmed(&situation),
            info: info(config, observed.group.id, self.ledger()),
            run: self.run,
            sent_at: observed.now,
            sent_wall_ms: None,
            revision: observed.state.revision,
            epoch_claim: self.epoch_claim(observed),
            awaits_lease: matches!(self.duty, Duty::AwaitLease(_)),
            postgres: observed.has_postgres().then(|| self.postgres_report(observed)),
            unpromotable: unpromotable.map(|why| self.with_start_error(observed, why)),
            is_full_of_wal: self.readiness.is_full_of_wal(),
            activity: self.activity(observed),
            duty_rule: (observed.has_postgres() && self.duty_rule != AGREED)
                .then(|| self.duty_rule.to_owned()),
            empty: self.copy.directory().is_empty(self.ledger()) && !awaits_restore(observed, offer.as_ref()),
            offer,
            serves: self.accepts_clients(observed),
            pause_request: planned_stop.and_then(PlannedStop::pause_request),
            requests_pauses: true,
            preparation: planned_stop.and_then(|stop| stop.report(observed)).map(Box::new),
            is_stopping: self.shutdown.has_standby() || is_stopping_standby,
            archive: observed.server.archive,
            proxy: config.proxy_address(),
            vip_status: observed.vip,
            monitoring,
            rebuild: self.copy.rebuild_phase(observed),
            remote: other_clusters::report(&situation),
            lacking_slots: self.slots.lacking(observed).into_iter().collect(),
            logical_slots: super::slots::definitions(observed),
            slot_identities: super::slots::identities(observed),
            slot_positions: super::slots::consumer_positions(observed),
            physical_slots: super::slots::physical_slots(observed),
            has_exposed_slots: self.slots.has_exposed(observed),
            awaits_slot_restart: self.slots.awaits_restart(),
            unusable_slots: self.slots.unusable().to_vec(),
            impostors: self.settings_check.impostors(),
            late_ms: 0,
            late_responses: Default::default(),
            self_tests: self.tests.results().clone(),
            procedures: self
                .restarts
                .rolling_progress()
                .into_iter()
                .chain(self.target.report(observed))
                .chain(observed.server.backups.iter().cloned())
                .collect(),
        }
    }

    /// The conditions that only the parts of this node know.
    fn conditions(&self, observed: &Observation) -> Vec<Condition> {
        let mut found = Vec::new();
        let mut add = |code, text: &str| found.push(Condition::new(code, text));
        for problem in self.slots.problems() {
            add(Code::SlotUnusable, problem);
        }
        if let Some(text) = self.copy.upstream_warning(&self.situation(observed)) {
            add(Code::UpstreamNotFollowed, &text);
        }
        if let Some((code, text)) = unlisted_upstream(observed) {
            add(code, &text);
        }
        if let Some(text) = self.damage_warning(observed) {
            add(Code::WalDamaged, &text);
        }
        if let Some(text) = locked_out(observed) {
            add(Code::LoginRejected, &text);
        }
        for name in self.settings_check.impostors() {
            add(Code::DuplicateStandbyName, &super::impostors::warning(&name));
        }
        found
    }

    /// The warning of a standby that has found its WAL damaged during an election.
    fn damage_warning(&self, observed: &Observation) -> Option<String> {
        let promise = self
            .replication
            .promise()
            .filter(|promise| Some(promise.epoch) == observed.state.primacy.fencing())?;
        Some(format!(
            "its WAL was received up to {}, but is damaged after {}; it cannot be promoted. Hint: start \
             the former primary",
            promise.damaged_until?, promise.end.lsn
        ))
    }

    fn why_unpromotable(&self, observed: &Observation) -> Option<String> {
        let unfit = self.readiness.why_unpromotable(observed.now);
        let disk = self.tests.results().failure(&Test::OF_DISKS, LASTING_MS);
        let lacks = || failsafe::why_behind(&self.situation(observed));
        let late = self
            .copy
            .system_id()
            .filter(|found| observed.state.is_superseded(*found));
        let late = late.map(|_| "its data directory predates a major upgrade".to_owned());
        let unagreed = self.ledger().upstream_id;
        let unagreed =
            unagreed.map(|_| "its data is from an incomplete rebuild of the standby cluster".to_owned());
        unfit
            .or_else(|| disk.map(|problem| problem.detail.clone()))
            .or_else(|| observed.server.barred.clone())
            .or_else(|| cannot_load_quorum(observed))
            .or(unagreed)
            .or(late)
            .or_else(|| self.copy.divergence())
            .or_else(lacks)
    }

    /// PostgreSQL's own message about its failed start, while it is down.
    fn why_not_started<'a>(&self, observed: &'a Observation) -> Option<&'a String> {
        match self.process(observed) {
            Process::Down => observed.server.why_not_started.as_ref(),
            Process::Ending | Process::Up(_) => None,
        }
    }

    fn with_start_error(&self, observed: &Observation, why: String) -> String {
        match self.why_not_started(observed) {
            Some(message) if !why.contains(message) => format!("{why}; PostgreSQL reported: {message}"),
            _ => why,
        }
    }

    /// Why a former primary without usable data cannot be primary again: another member must take over, or an operator must
    /// decide.
    fn why_without_data(&self, observed: &Observation) -> Option<String> {
        let had_data = observed.was_primary() && observed.state.system_id.is_some();
        if !had_data || self.role.epoch().is_some() {
            return None;
        }
        self.copy.directory().why_unusable()
    }

    /// This node's claim to the agreed epoch: `Holding` only if the epoch can still be used, `Ended` only after all its
    /// processes have ended.
    fn epoch_claim(&self, observed: &Observation) -> EpochClaim {
        let Some((_, epoch)) = observed.state.primacy.last() else {
            return EpochClaim::None;
        };
        let running = self.role.epoch();
        if !observed.was_primary() || !self.is_caught_up {
            return match (running, self.is_caught_up) {
                (Some(epoch), false) => EpochClaim::Holding { epoch },
                _ => EpochClaim::None,
            };
        }
        if running == Some(epoch) && self.role.is_end_stuck(observed.now) {
            // The end of the epoch cannot be reported, so its lease must expire.
            return EpochClaim::None;
        }
        if running == Some(epoch) || self.ledger().used < epoch {
            return EpochClaim::Holding { epoch };
        }
        if running.is_some() {
            return EpochClaim::None;
        }
        // The epoch was used and PostgreSQL does not run: it is over, even if a restarted daemon no longer knows how it ended.
        let why = self
            .server
            .cause_of_end(epoch)
            .unwrap_or("PostgreSQL is not running")
            .to_owned();
        match self.process(observed) {
            // The claim includes the end of the WAL, so it waits until that is read.
            Process::Down if self.end_is_known(observed) => EpochClaim::Ended {
                epoch,
                end: self.copy.facts().end,
                why,
            },
            Process::Up(Some(Role::Replica)) => EpochClaim::Ended {
                epoch,
                end: None,
                why,
            },
            _ => EpochClaim::None,
        }
    }

    fn end_is_known(&self, observed: &Observation) -> bool {
        let directory = self.copy.directory();
        let nothing_there = directory.is_absent() || directory.is_given_up();
        let given_up = self.copy.failed_reads() >= UNREADABLE_AFTER;
        let known =
            self.copy.facts().end.is_some() || nothing_there || given_up || self.is_read_slow(observed);
        known && self.readiness.is_known(observed.now)
    }

    /// With synchronous replication the standbys know what was acknowledged, so the report does not wait for a long WAL, unless a
    /// logical slot would be lost without its end.
    fn is_read_slow(&self, observed: &Observation) -> bool {
        if observed.others().any(|report| report.has_exposed_slots) {
            return false;
        }
        let since = self.operations.reading_end_since();
        observed.state.sync.is_on() && since.is_some_and(|since| observed.now.since(since) > READS_ON_MS)
    }

    fn offer(&self, observed: &Observation) -> Option<BootstrapOffer> {
        let config = &observed.config;
        let existing = self.copy.system_id();
        let end = self.adopted_wal_end(observed);
        // Existing data may be used without permission; creating a new database needs it.
        let allowed = config.bootstrap.allow || existing.is_some();
        let is_known = match existing {
            Some(_) => end.is_some(),
            None => self.copy.directory().is_empty(self.ledger()),
        };
        let ready = observed.state.system_id.is_none()
            && observed.has_postgres()
            && allowed
            && self.why_unpromotable(observed).is_none()
            && self.is_caught_up
            && is_known;
        if !ready {
            return None;
        }
        let source = match config.bootstrap.from_backup {
            Some(_) => config
                .postgresql
                .as_ref()
                .and_then(|section| section.backup.as_ref()),
            None => None,
        };
        let brought = match (existing, source) {
            (None, None) => None,
            _ => self.copy.facts().founding.as_ref(),
        };
        let mut first = match brought {
            Some(FirstConfig::Own(text)) => text.clone(),
            // The node file may have been reloaded since the inspection.
            Some(FirstConfig::Imported(text)) => with_choices(text.clone(), &config.bootstrap.dcs),
            None => config.bootstrap.dcs.clone(),
        };
        if !matches!(brought, Some(FirstConfig::Own(_))) {
            first = config.sealed_first(first, existing.is_some());
        }
        if let Some(source) = source {
            first = source.suspend(&first)?;
        }
        let ttl_ms = config::settings(&first).map(|settings| settings.ttl_ms).ok()?;
        let restores = existing.is_none() && config.bootstrap.restores();
        Some(BootstrapOffer {
            config: first,
            takes_defaults: !matches!(brought, Some(FirstConfig::Own(_))),
            ttl_ms,
            existing,
            restores,
            end,
            standby: self.adopts_standby(observed),
            can_promote: config.tags.allow_promotion(),
            received: observed
                .probe()
                .filter(|probe| probe.in_recovery)
                .and_then(|probe| probe.received),
        })
    }

    /// End of the adopted data's WAL: from the running server, else as read from disk.
    fn adopted_wal_end(&self, observed: &Observation) -> Option<WalEnd> {
        if self.policy(observed).is_adopted
            && let Some(probe) = observed.probe()
            && let (Some(timeline), Some(lsn)) = (probe.timeline, probe.location.or(probe.replayed))
        {
            return Some(WalEnd { timeline, lsn });
        }
        self.copy.facts().end
    }

    /// Whether there is adopted data, and it is a standby's.
    pub(super) fn adopts_standby(&self, observed: &Observation) -> bool {
        match self.process(observed) {
            _ if self.copy.system_id().is_none() => false,
            Process::Up(Some(role)) => role != Role::Primary,
            _ => self.copy.facts().is_standby,
        }
    }

    /// The running operation, else the present problem.
    fn activity(&self, observed: &Observation) -> Option<String> {
        let Some(operation) = self.operations.main() else {
            let message = || {
                self.why_not_started(observed)
                    .map(|why| format!("PostgreSQL did not start: {why}"))
            };
            let problem = self.copy.divergence().or_else(|| self.server.problem());
            return problem
                .map(|why| self.with_start_error(observed, why))
                .or_else(message)
                .or_else(|| self.settings_check.lasting().cloned())
                .or_else(|| locked_out(observed));
        };
        let what = match operation {
            Operation::Bootstrap { .. } | Operation::Adopt { .. } => "creating the database cluster",
            Operation::Clone { .. } => "copying the data",
            Operation::ArchiveRemaining(_) => "archiving its remaining WAL",
            Operation::Rewind { .. } => "rewinding",
            Operation::Promote { .. } => "promoting",
            Operation::Cutover {
                cutover: Cutover::Upgrade(_),
                ..
            } => "changing to another major version",
            Operation::Restart { .. } => "starting as primary",
            _ => return None,
        };
        let what = match &observed.progress {
            Some(progress) => format!("{what} {progress}"),
            None => what.to_owned(),
        };
        Some(match &self.duty {
            Duty::Clone(_, why) | Duty::Rewind(_, why) => format!("{what}: {why}"),
            _ => what,
        })
    }

    fn postgres_report(&self, observed: &Observation) -> PostgresReport {
        let pid = observed.guard.postmaster;
        let situation = self.situation(observed);
        // The redo position is read together with the end of the WAL. If even that is slow, a restart must not count as fast.
        let redo = self
            .copy
            .facts()
            .redo
            .or(self.is_read_slow(observed).then(Lsn::default));
        let mut report = PostgresReport {
            state: self.postgres_state(observed),
            role: self.reported_role(observed),
            system_id: self.copy.system_id(),
            timeline: self.copy.facts().timeline,
            fork: self.copy.facts().fork,
            redo: if pid.is_none() { redo } else { None },
            wal_end: self.copy.wal_end(&situation),
            reading_wal: self.copy.is_reading_wal(&situation),
            has_many_orphans: (observed.guard.has_many_orphans || self.server.has_leftovers(observed.now))
                && self.is_end_unasked(),
            found_stopped: pid.is_none() && !self.copy.is_left_by_own_primary(),
            diverged: self.copy.is_diverged(),
            continues_replay: self.copy.continues_replay(observed),
            reached: self.copy.reached(self.ledger()),
            locked_out: locked_out(observed).is_some(),
            is_isolated: self.copy.standstill().is_isolated(observed),
            is_stranded: self.copy.standstill().is_stranded(observed.now),
            tablespaces: self.readiness.tablespaces().to_vec(),
            oldest: pid.and(observed.probed.oldest),
            ..PostgresReport::default()
        };
        if self.is_unopened(observed) && report.system_id.is_some() {
            let probe = observed.unopened();
            report.is_unopened = true;
            report.timeline = report.timeline.max(self.copy.running_timeline(observed));
            report.received = probe.map_or(self.copy.facts().end.map(|end| end.lsn), |probe| probe.received);
            let is_streaming = probe.is_some_and(|probe| probe.is_streaming());
            report.replication_state = is_streaming.then(|| "streaming".to_owned());
            report.streamed_in = self.copy.streamed_in(observed);
        }
        let Some(probe) = pid.and(observed.probe()) else {
            return report;
        };
        report.probe_age_ms = observed.now.since(observed.probed.at);
        report.server_version = probe.server_version;
        report.postmaster_start_time = Some(probe.start_time.clone());
        report.pending_restart.clone_from(&probe.pending_restart);
        if let Some(installed) = observed.monitoring.installation().and_then(|it| it.replaced_by) {
            let [old, new] =
                [probe.server_version, installed].map(|num| format!("{}.{}", num / 10_000, num % 10_000));
            let new = if new == old {
                format!("another build of {new}")
            } else {
                new
            };
            report
                .pending_restart
                .push((PostgresReport::BINARIES.to_owned(), old, new));
        }
        let loaded = self.replication.loaded();
        report.is_reloading = loaded.is_none_or(|loaded| loaded.settings != observed.settings)
            || self.operations.main().is_some_and(Operation::configures)
            || self.settings_check.probe(observed).is_none();
        report.timeline = probe
            .timeline
            .max(self.copy.running_timeline(observed))
            .max(report.timeline);
        if probe.in_recovery {
            report.received = probe.received;
            report.replayed = probe.replayed;
            report.replayed_timestamp.clone_from(&probe.replayed_timestamp);
            report.replay_paused = probe.replay_paused;
            report.is_replay_blocked = probe.replay_conflict;
            report.replay_rate = self.replay_rate.get();
            let state = match (probe.is_streaming(), probe.restores) {
                (true, _) => Some("streaming"),
                (false, true) => Some("in archive recovery"),
                (false, false) => None,
            };
            report.replication_state = state.map(str::to_owned);
            report.streamed_in = self.copy.streamed_in(observed);
        } else {
            report.location = probe.location;
            report.senders = probe.walsenders.iter().map(sender).collect();
            report.checkpointed = self.role.is_checkpointed();
        }
        report
    }

    /// State of the local PostgreSQL in Patroni's terms.
    fn postgres_state(&self, observed: &Observation) -> PostgresState {
        let runs = observed.guard.postmaster.is_some();
        let restarts = self.restarts.restarts_after().is_some();
        match self.operations.main() {
            Some(Operation::Bootstrap { .. }) if !runs => {
                let restores = observed.config.bootstrap.restores();
                return if restores {
                    PostgresState::CustomBootstrap
                } else {
                    PostgresState::Initdb
                };
            }
            // The server counts as running only once its roles exist: no standby could stream before.
            Some(Operation::Bootstrap { .. } | Operation::Adopt { .. }) => return PostgresState::Starting,
            Some(Operation::Clone { .. }) => return PostgresState::CreatingReplica,
            Some(Operation::RestartStandby { .. } | Operation::Stop(Stop::Restart(_))) => {
                return PostgresState::Restarting;
            }
            Some(Operation::Stop(_)) if restarts => return PostgresState::Restarting,
            Some(
                Operation::Fence(_)
                | Operation::Stop(_)
                | Operation::Exchange(_)
                | Operation::Cutover {
                    cutover: Cutover::Restore(_),
                    ..
                },
            ) if runs => {
                return PostgresState::Stopping;
            }
            _ => {}
        }
        match self.process(observed) {
            // An adopted primary serves clients, but not for this cluster: that begins with a lease.
            Process::Up(Some(Role::Primary)) if self.policy(observed).is_adopted => PostgresState::Starting,
            Process::Up(Some(_)) if observed.probed.failing_since.is_none() => PostgresState::Running,
            Process::Up(Some(_)) => PostgresState::Unknown,
            Process::Up(None) => PostgresState::Starting,
            Process::Ending => PostgresState::Stopping,
            Process::Down if restarts => PostgresState::Restarting,
            Process::Down => self.server.ending().word(observed.state.pause.is_on()),
        }
    }

    fn reported_role(&self, observed: &Observation) -> Role {
        match self.process(observed) {
            Process::Up(Some(role)) => role,
            _ if self.server.was_primary() => Role::Demoted,
            _ if self.copy.system_id().is_none() => Role::Uninitialized,
            _ => Role::Replica,
        }
    }

    /// Whether clients may use this node as primary.
    fn accepts_clients(&self, observed: &Observation) -> bool {
        let writable = observed.probe().is_some_and(|probe| !probe.in_recovery);
        let answers = observed.probed.failing_since.is_none();
        // A late grant does not cancel a fence that has begun.
        let ending = matches!(
            self.operations.main(),
            Some(Operation::Fence(_) | Operation::Stop(_) | Operation::Cutover { .. })
        );
        !ending && writable && answers && self.gate_is_open(observed)
    }

    /// Patroni's line on what this node does while it has no action to take.
    pub(super) fn status_line(&self, observed: &Observation) -> Option<String> {
        if !observed.has_postgres() || !self.operations.is_idle() || self.shutdown.is_stopping() {
            return None;
        }
        let streams = || observed.probe().is_some_and(|probe| probe.is_streaming());
        let state = match (&self.duty, observed.state.primacy.held()) {
            (Duty::Serve(epoch), _) if self.role.verified_epoch() == Some(*epoch) => IdleRole::Primary,
            (Duty::Follow(_), _) if observed.is_standby_leader() => IdleRole::StandbyLeader,
            (Duty::Follow(leader), _) if streams() => IdleRole::Standby(leader),
            (Duty::Wait(_), Some(_)) if observed.state.system_id.is_none() && !observed.is_holder() => {
                IdleRole::AwaitingBootstrap
            }
            _ => return None,
        };
        Some(lines::calm(
            &observed.config.name,
            state,
            observed.state.pause.is_on(),
        ))
    }
}

/// Whether this node would restore a backup and cannot offer it now, as after a failed attempt: others must not begin with older
/// data meanwhile.
fn awaits_restore(observed: &Observation, offer: Option<&BootstrapOffer>) -> bool {
    observed.state.system_id.is_none() && observed.config.bootstrap.restores() && offer.is_none()
}

/// Why the running server refuses this daemon's login, if it does.
fn locked_out(observed: &Observation) -> Option<String> {
    observed.guard.postmaster?;
    observed.server.refuses_login.clone()
}

fn sender(walsender: &WalSender) -> Sender {
    Sender {
        name: walsender.application_name.clone(),
        streaming: walsender.state == "streaming",
        flushed: walsender.flushed,
        sync_state: walsender.sync_state.clone(),
    }
}
