//! Builds this node's report.

use super::Core;
use super::duty_rules::AGREED;
use super::observation::Observation;
use super::operation::{Cutover, FirstConfig, Operation, Stop};
use super::pgbouncer::PreparedStop;
use crate::cluster::{
    BootstrapOffer, Code, Condition, EpochClaim, LASTING_MS, Lsn, MemberInfo, PostgresReport, PostgresState,
    Report, Revision, Role, Sender, Test, WalEnd, WalSender,
};
use crate::config::{self, Config};
use crate::decide::duty::{Data, Duty, Process};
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
    observed
        .probe()
        .filter(|probe| probe.in_recovery && observed.state.sync.is_on())?;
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
        let unpromotable = self
            .why_unpromotable(observed)
            .or_else(|| self.why_without_data(observed));
        let offer = self.offer(observed);
        let impostors = self.settings_check.impostors();
        let own = (self
            .slots
            .problems()
            .iter()
            .cloned()
            .map(|text| (Code::SlotUnusable, text)))
        .chain(
            self.divergence_warning(observed)
                .map(|text| (Code::UpstreamNotFollowed, text)),
        )
        .chain(unlisted_upstream(observed))
        .chain(self.damage_warning(observed).map(|text| (Code::WalDamaged, text)))
        .chain(locked_out(observed).map(|text| (Code::LoginRejected, text)))
        .chain(
            impostors
                .iter()
                .map(|name| (Code::DuplicateStandbyName, super::impostors::warning(name))),
        );
        let is_stopping_standby = self.shutdown.is_stopping() && self.role.epoch().is_none();
        let mut monitoring = observed.monitoring.clone();
        monitoring
            .conditions
            .extend(own.map(|(code, text)| Condition::new(code, text)));
        Report {
            promise: self.replication.promise(),
            again: self.requests.restarts_after().or(self.server.restarts_after()),
            scheduled_restart: self.requests.scheduled(),
            synced: self.replication.synced(),
            primary_node: self.primary.reachability,
            alone: self.settings_check.alone(),
            rearmed: self.rearmed(observed),
            info: info(config, observed.group.id, &self.ledger),
            run: self.run,
            sent_at: observed.now,
            sent_wall_ms: None,
            revision: observed.state.revision,
            epoch_claim: self.epoch_claim(observed),
            awaits_lease: matches!(self.duty, Duty::AwaitLease(_)),
            postgres: observed.has_postgres().then(|| self.postgres_report(observed)),
            unpromotable: unpromotable.map(|why| self.with_start_error(observed, why)),
            is_full_of_wal: self.health.is_full_of_wal,
            activity: self.activity(observed),
            duty_rule: (observed.has_postgres() && self.duty_rule != AGREED)
                .then(|| self.duty_rule.to_owned()),
            empty: self.data.is_empty(&self.ledger) && !awaits_restore(observed, offer.as_ref()),
            offer,
            serves: self.accepts_clients(observed),
            pause_request: self.role.prepared_stop().and_then(PreparedStop::pause_request),
            requests_pauses: true,
            preparation: self.preparation_report(observed).map(Box::new),
            is_stopping: self.shutdown.has_standby() || is_stopping_standby,
            archive: observed.server.archive,
            proxy: config.proxy_address(),
            vip_status: observed.vip,
            monitoring,
            rebuild: self.rebuild_phase(observed),
            remote: self.remote_report(observed),
            lacking_slots: self.slots.lacking(observed).into_iter().collect(),
            logical_slots: super::slots::definitions(observed),
            slot_identities: super::slots::identities(observed),
            physical_slots: super::slots::physical_slots(observed),
            has_exposed_slots: self.slots.has_exposed(observed),
            awaits_slot_restart: self.slots.awaits_restart,
            unusable_slots: self.slots.unusable().to_vec(),
            impostors,
            late_ms: 0,
            late_responses: Default::default(),
            self_tests: self.tests.results().clone(),
            procedures: self
                .requests
                .rolling
                .clone()
                .into_iter()
                .chain(self.upgrade_progress(observed))
                .chain(observed.server.backups.iter().cloned())
                .collect(),
        }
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
        let tried = self.health.promotion_backoff.why(observed.now).map(str::to_owned);
        let unfit = self.health.stuck(observed.now).or(tried);
        let disk = self.tests.results().failure(&Test::OF_DISKS, LASTING_MS);
        let lacks = || self.why_behind_failsafe(observed);
        let late = self
            .data
            .system_id()
            .filter(|found| observed.state.is_superseded(*found));
        let late = late.map(|_| "its data directory predates a major upgrade".to_owned());
        let unagreed = self.ledger.upstream_id;
        let unagreed =
            unagreed.map(|_| "its data is from an incomplete rebuild of the standby cluster".to_owned());
        unfit
            .or_else(|| disk.map(|problem| problem.detail.clone()))
            .or_else(|| observed.server.barred.clone())
            .or_else(|| cannot_load_quorum(observed))
            .or(unagreed)
            .or(late)
            .or_else(|| self.divergence())
            .or_else(lacks)
    }

    /// PostgreSQL's own message about its failed start, while it is down.
    fn why_not_started<'a>(&self, observed: &'a Observation) -> Option<&'a String> {
        let message = observed.server.why_not_started.as_ref();
        message.filter(|_| self.process(observed) == Process::Down)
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
        let gone = match &self.data.data {
            Data::Absent => Some("its data directory is missing or empty".to_owned()),
            Data::Broken(why) => Some(format!("its data directory is unusable: {why}")),
            Data::Unknown => self.data.unavailable.clone(),
            Data::Present { .. } => None,
        };
        let had = observed.was_primary() && observed.state.system_id.is_some();
        gone.filter(|_| had && self.role.epoch().is_none())
    }

    /// This node's claim to the agreed epoch: `Holding` only if the epoch can still be used, `Ended` only after all its
    /// processes have ended.
    fn epoch_claim(&self, observed: &Observation) -> EpochClaim {
        let Some((_, epoch)) = observed.state.primacy.last() else {
            return EpochClaim::None;
        };
        let running = self.role.epoch();
        if !observed.was_primary() || !self.caught_up {
            return match (running, self.caught_up) {
                (Some(epoch), false) => EpochClaim::Holding { epoch },
                _ => EpochClaim::None,
            };
        }
        if running == Some(epoch) && self.role.is_end_stuck(observed.now) {
            // The end of the epoch cannot be reported, so its lease must expire.
            return EpochClaim::None;
        }
        if running == Some(epoch) || self.ledger.used < epoch {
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
                end: self.data.end,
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
        let nothing_there = matches!(self.data.data, Data::Absent | Data::Broken(_));
        let given_up = self.retries.failed_reads() >= UNREADABLE_AFTER;
        let known = self.data.end.is_some() || nothing_there || given_up || self.is_read_slow(observed);
        known && self.health.is_known(observed.now)
    }

    /// With synchronous replication the standbys know what was acknowledged, so the report does not wait for a long WAL, unless a
    /// logical slot would be lost without its end.
    fn is_read_slow(&self, observed: &Observation) -> bool {
        if observed.others().any(|report| report.has_exposed_slots) {
            return false;
        }
        self.operations.main.as_ref().is_some_and(|running| {
            let reads = matches!(running.operation, Operation::ReadEnd { .. });
            reads && observed.now.since(running.begun) > READS_ON_MS && observed.state.sync.is_on()
        })
    }

    fn offer(&self, observed: &Observation) -> Option<BootstrapOffer> {
        let config = &observed.config;
        let existing = self.data.system_id();
        let end = self.adopted_wal_end(observed);
        // Existing data may be used without permission; creating a new database needs it.
        let allowed = config.bootstrap.allow || existing.is_some();
        let ready = observed.state.system_id.is_none()
            && observed.has_postgres()
            && allowed
            && self.why_unpromotable(observed).is_none()
            && self.caught_up
            && (existing.is_some() && end.is_some() || self.data.is_empty(&self.ledger));
        if !ready {
            return None;
        }
        let source = config
            .postgresql
            .as_ref()
            .and_then(|section| section.backup.as_ref())
            .filter(|_| config.bootstrap.from_backup.is_some());
        let brought = self
            .data
            .founding
            .as_ref()
            .filter(|_| existing.is_some() || source.is_some());
        let mut first = match brought {
            Some(FirstConfig::Own(text)) => text.clone(),
            // The node file may have been reloaded since the inspection.
            Some(FirstConfig::Imported(text)) => with_choices(text.clone(), &config.bootstrap.dcs),
            None => config.bootstrap.dcs.clone(),
        };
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
            standby: existing.is_some() && self.adopts_standby(observed),
            can_promote: config.tags.allow_promotion(),
            received: observed
                .probe()
                .filter(|probe| probe.in_recovery)
                .and_then(|probe| probe.received),
        })
    }

    /// End of the adopted data's WAL: from the running server, else as read from disk.
    fn adopted_wal_end(&self, observed: &Observation) -> Option<WalEnd> {
        let probe = observed.probe().filter(|_| self.runs_adopted(observed));
        let live = probe.and_then(|probe| {
            Some(WalEnd {
                timeline: probe.timeline?,
                lsn: probe.location.or(probe.replayed)?,
            })
        });
        live.or(self.data.end)
    }

    /// Whether the adopted data is a standby's.
    pub(super) fn adopts_standby(&self, observed: &Observation) -> bool {
        match self.process(observed) {
            Process::Up(Some(role)) => role != Role::Primary,
            _ => self.data.standby,
        }
    }

    /// The running operation, else the present problem.
    fn activity(&self, observed: &Observation) -> Option<String> {
        let Some(operation) = self.operations.main() else {
            let message = || {
                self.why_not_started(observed)
                    .map(|why| format!("PostgreSQL did not start: {why}"))
            };
            let problem = self.divergence().or_else(|| self.server.problem());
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
        // The redo position is read together with the end of the WAL. If even that is slow, a restart must not count as fast.
        let redo = self.data.redo.or(self.is_read_slow(observed).then(Lsn::default));
        let mut report = PostgresReport {
            state: self.postgres_state(observed),
            role: self.reported_role(observed),
            system_id: self.data.system_id(),
            timeline: self.data.timeline,
            fork: self.data.fork,
            redo: redo.filter(|_| pid.is_none()),
            wal_end: self.wal_end(observed),
            reading_wal: self.is_reading_wal(observed),
            has_many_orphans: (observed.guard.has_many_orphans || self.server.has_leftovers(observed.now))
                && self.is_end_unasked(),
            found_stopped: pid.is_none() && !self.wal.saw_primary,
            diverged: self.divergence().is_some(),
            continues_replay: self.continues_replay(observed),
            reached: self.reached(),
            locked_out: locked_out(observed).is_some(),
            is_isolated: self.stall.is_isolated(observed),
            is_stranded: self.stall.is_stranded(observed.now),
            tablespaces: self.health.tablespaces.clone(),
            oldest: observed.probed.oldest.filter(|_| pid.is_some()),
            ..PostgresReport::default()
        };
        if self.is_unopened(observed) && report.system_id.is_some() {
            let probe = observed.unopened();
            report.is_unopened = true;
            report.timeline = report.timeline.max(self.postmaster.timeline(observed));
            report.received = probe.map_or(self.data.end.map(|end| end.lsn), |probe| probe.received);
            let is_streaming = probe.is_some_and(|probe| probe.is_streaming());
            report.replication_state = is_streaming.then(|| "streaming".to_owned());
            report.streamed_in = self.postmaster.streamed_in(observed);
        }
        let Some(probe) = observed.probe().filter(|_| pid.is_some()) else {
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
            .max(self.postmaster.timeline(observed))
            .max(report.timeline);
        if probe.in_recovery {
            report.received = probe.received;
            report.replayed = probe.replayed;
            report.replayed_timestamp.clone_from(&probe.replayed_timestamp);
            report.replay_paused = probe.replay_paused;
            report.replay_rate = self.replay_rate.get();
            let state = match (probe.is_streaming(), probe.restores) {
                (true, _) => Some("streaming"),
                (false, true) => Some("in archive recovery"),
                (false, false) => None,
            };
            report.replication_state = state.map(str::to_owned);
            report.streamed_in = self.postmaster.streamed_in(observed);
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
        let restarts = self.requests.restarts_after().is_some();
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
            Process::Up(Some(Role::Primary)) if self.runs_adopted(observed) => PostgresState::Starting,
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
            _ if self.data.system_id().is_none() => Role::Uninitialized,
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
        let serving = self.is_serving() && self.role.is_verified_primary();
        serving && !ending && writable && answers && self.gate_is_open(observed)
    }

    /// Reports, while a pause ends, that this node has a deadline again or no primary.
    fn rearmed(&self, observed: &Observation) -> Option<Revision> {
        let crate::cluster::Pause::Ending { since } = observed.state.pause else {
            return None;
        };
        let bound = self.role.epoch().is_none() || observed.guard.armed.is_some() && observed.lease.is_bound;
        (self.caught_up && bound).then_some(since)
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
