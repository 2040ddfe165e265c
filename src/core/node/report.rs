//! Builds this node's report.

use super::Core;
use super::duty_rules::AGREED;
use super::observation::Observation;
use super::operation::{Operation, Stop};
use super::pgbouncer::PreparedStop;
use crate::cluster::{
    BootstrapOffer, Code, Condition, EpochClaim, LASTING_MS, Lsn, MemberInfo, PostgresReport, PostgresState,
    Report, Revision, Role, Sender, Test, WalEnd, WalSender, command,
};
use crate::config::{self, Config};
use crate::decide::duty::{Data, Duty, Process};
use crate::decide::lines::{self, IdleRole};
use crate::node::ledger::Facts;

/// Failed attempts to read the end of the WAL after which the epoch ends without it.
const UNREADABLE_AFTER: u32 = 3;
/// Time after which the end of an epoch is reported although its WAL is still being read, ms. Reading takes a tenth of
/// this if a position near the end is known.
const READS_ON_MS: u64 = 300;

/// This node's entry in the list of members.
pub fn info(config: &Config, raft_id: u64, ledger: &Facts) -> MemberInfo {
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
        level: command::LEVEL,
        pooler: config.postgresql.as_ref().and_then(pooler).map(Box::new),
    }
}

/// Why this standby could not make its commits wait for a quorum after a promotion.
fn cannot_load_quorum(seen: &Observation) -> Option<String> {
    seen.probe()
        .filter(|probe| probe.in_recovery && seen.state.sync.is_on())?;
    let server = seen.monitoring.measurements.as_ref()?.server.as_ref()?;
    server.configuration_error.clone()
}

/// Reports upstream hosts that the node file does not permit. That is critical if it leaves a standby leader without any.
fn unlisted_upstream(seen: &Observation) -> Option<(Code, String)> {
    let text = seen.config.unlisted_upstream(&seen.settings)?;
    match seen.is_standby_leader() && seen.upstream_endpoint().is_none() {
        true => Some((Code::UpstreamNotFollowed, text)),
        false => Some((Code::SettingRejected, text)),
    }
}

impl Core {
    /// This node's report.
    pub(super) fn report(&self, seen: &Observation) -> Report {
        let config = &seen.config;
        let unpromotable = self
            .why_unpromotable(seen)
            .or_else(|| self.why_without_data(seen));
        let offer = self.offer(seen);
        let impostors = self.read_back.impostors();
        let own = (self
            .slots
            .problems()
            .iter()
            .cloned()
            .map(|text| (Code::SlotUnusable, text)))
        .chain(
            self.divergence_warning(seen)
                .map(|text| (Code::UpstreamNotFollowed, text)),
        )
        .chain(unlisted_upstream(seen))
        .chain(self.damage_warning(seen).map(|text| (Code::WalDamaged, text)))
        .chain(locked_out(seen).map(|text| (Code::LoginRejected, text)))
        .chain(
            impostors
                .iter()
                .map(|name| (Code::DuplicateStandbyName, super::impostors::warning(name))),
        );
        let mut monitoring = seen.monitoring.clone();
        monitoring
            .conditions
            .extend(own.map(|(code, text)| Condition::new(code, text)));
        Report {
            promise: self.replication.promise,
            again: self.requests.restarts_after().or(self.server.restarts_in_place),
            scheduled_restart: self.requests.scheduled(),
            synced: self.replication.synced,
            primary_node: self.primary.reachability,
            alone: self.read_back.alone(),
            rearmed: self.rearmed(seen),
            info: info(config, seen.group.id, &self.ledger),
            run: self.run,
            sent_at: seen.now,
            sent_wall_ms: None,
            revision: seen.state.revision,
            epoch_claim: self.epoch_claim(seen),
            awaits_lease: matches!(self.duty, Duty::AwaitLease(_)),
            postgres: seen.has_postgres().then(|| self.postgres_report(seen)),
            unpromotable: unpromotable.map(|why| self.with_start_error(seen, why)),
            is_full_of_wal: self.health.is_full_of_wal,
            activity: self.activity(seen),
            duty_rule: (seen.has_postgres() && self.duty_rule != AGREED).then(|| self.duty_rule.to_owned()),
            empty: self.data.is_empty(&self.ledger) && !awaits_restore(seen, offer.as_ref()),
            offer,
            serves: self.accepts_clients(seen),
            pause_request: self.role.prepared_stop().and_then(PreparedStop::pause_request),
            requests_pauses: true,
            archive: seen.server.archive,
            proxy: config.proxy_address(),
            vip_status: seen.vip,
            monitoring,
            rebuild: self.rebuild_phase(seen),
            remote: self.remote_report(seen),
            lacking_slots: self.slots.lacking(seen).into_iter().collect(),
            logical_slots: super::slots::definitions(seen),
            unusable_slots: self.slots.unusable().to_vec(),
            impostors,
            late_ms: 0,
            late_responses: Default::default(),
            self_tests: Some(self.tests.results.clone()),
            procedures: self
                .requests
                .rolling
                .clone()
                .into_iter()
                .chain(self.upgrade_progress(seen))
                .chain(seen.server.backups.iter().cloned())
                .collect(),
        }
    }

    /// The warning of a standby that has found its WAL damaged during an election.
    fn damage_warning(&self, seen: &Observation) -> Option<String> {
        let promise = self
            .replication
            .promise
            .filter(|promise| Some(promise.epoch) == seen.state.primacy.fencing())?;
        Some(format!(
            "its WAL was received up to {}, but is damaged after {}; it cannot be promoted. Hint: start the former primary. Do not \
         restart this member before there is a primary: the commits after the damage could then be lost unnoticed",
            promise.damaged_until?, promise.end.lsn
        ))
    }

    fn why_unpromotable(&self, seen: &Observation) -> Option<String> {
        let tried = self.health.spared.why(seen.now).map(str::to_owned);
        let unfit = self.health.stuck(seen.now).or(tried);
        let disk = self.tests.results.failure(&Test::OF_DISKS, LASTING_MS);
        let lacks = || self.why_behind_pledge(seen);
        let late = self
            .data
            .system_id()
            .filter(|found| seen.state.is_superseded(*found));
        let late = late.map(|_| "its data directory predates a major upgrade".to_owned());
        let unagreed = self.ledger.upstream_id;
        let unagreed =
            unagreed.map(|_| "its data is from an incomplete rebuild of the standby cluster".to_owned());
        unfit
            .or_else(|| disk.map(|problem| problem.detail.clone()))
            .or_else(|| seen.server.barred.clone())
            .or_else(|| cannot_load_quorum(seen))
            .or(unagreed)
            .or(late)
            .or_else(|| self.divergence())
            .or_else(lacks)
    }

    /// PostgreSQL's own message about its failed start, while it is down.
    fn why_not_started<'a>(&self, seen: &'a Observation) -> Option<&'a String> {
        let words = seen.server.why_not_started.as_ref();
        words.filter(|_| self.process(seen) == Process::Down)
    }

    fn with_start_error(&self, seen: &Observation, why: String) -> String {
        match self.why_not_started(seen) {
            Some(words) if !why.contains(words) => format!("{why}; PostgreSQL reported: {words}"),
            _ => why,
        }
    }

    /// Why a former primary without usable data cannot be primary again: another member must take over, or an operator must
    /// decide.
    fn why_without_data(&self, seen: &Observation) -> Option<String> {
        let gone = match &self.data.data {
            Data::Absent => Some("its data directory is missing or empty".to_owned()),
            Data::Broken(why) => Some(format!("its data directory is unusable: {why}")),
            Data::Unknown => self.data.unavailable.clone(),
            Data::Present { .. } => None,
        };
        let had = seen.was_primary() && seen.state.system_id.is_some();
        gone.filter(|_| had && self.role.epoch().is_none())
    }

    /// This node's claim to the agreed epoch: `Holding` only if the epoch can still be used, `Ended` only after all its
    /// processes have ended.
    fn epoch_claim(&self, seen: &Observation) -> EpochClaim {
        let Some((_, epoch)) = seen.state.primacy.last() else {
            return EpochClaim::None;
        };
        let running = self.role.epoch();
        if !seen.was_primary() || !self.caught_up {
            return match (running, self.caught_up) {
                (Some(epoch), false) => EpochClaim::Holding { epoch },
                _ => EpochClaim::None,
            };
        }
        if running == Some(epoch) && self.role.is_end_stuck(seen.now) {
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
        let known = self.server.ended.as_ref().filter(|(ended, _)| *ended >= epoch);
        let why = known
            .map_or("PostgreSQL is not running", |(_, why)| why)
            .to_owned();
        match self.process(seen) {
            // The claim includes the end of the WAL, so it waits until that is read.
            Process::Down if self.end_is_known(seen) => EpochClaim::Ended {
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

    fn end_is_known(&self, seen: &Observation) -> bool {
        let nothing_there = matches!(self.data.data, Data::Absent | Data::Broken(_));
        let given_up = self.retries.unreadable >= UNREADABLE_AFTER;
        let known = self.data.end.is_some() || nothing_there || given_up || self.is_read_slow(seen);
        known && self.health.is_known(seen.now)
    }

    /// With synchronous replication the standbys know what was acknowledged, so the report does not wait for a long WAL.
    fn is_read_slow(&self, seen: &Observation) -> bool {
        self.under_way.main.as_ref().is_some_and(|running| {
            let reads = matches!(running.operation, Operation::ReadEnd { .. });
            reads && seen.now.since(running.begun) > READS_ON_MS && seen.state.sync.is_on()
        })
    }

    fn offer(&self, seen: &Observation) -> Option<BootstrapOffer> {
        let config = &seen.config;
        let (existing, end) = (self.data.system_id(), self.adopted_wal_end(seen));
        // Existing data may be used without permission; creating a new database needs it.
        let allowed = config.bootstrap.allow || existing.is_some();
        let ready = seen.state.system_id.is_none()
            && seen.has_postgres()
            && allowed
            && self.why_unpromotable(seen).is_none()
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
        let mut first = brought.unwrap_or(&config.bootstrap.dcs).clone();
        if let Some(source) = source {
            first = source.suspend(&first)?;
        }
        let ttl_ms = config::settings(&first).map(|settings| settings.ttl_ms).ok()?;
        let restores = existing.is_none() && config.bootstrap.restores();
        Some(BootstrapOffer {
            config: first,
            ttl_ms,
            existing,
            restores,
            end,
            standby: existing.is_some() && self.adopts_standby(seen),
        })
    }

    /// End of the adopted data's WAL: from the running server, else as read from disk.
    fn adopted_wal_end(&self, seen: &Observation) -> Option<WalEnd> {
        let probe = seen.probe().filter(|_| self.hosts_guest(seen));
        let live = probe.and_then(|probe| {
            Some(WalEnd {
                timeline: probe.timeline?,
                lsn: probe.location.or(probe.replayed)?,
            })
        });
        live.or(self.data.end)
    }

    /// Whether the adopted data is a standby's; such data cannot bootstrap a cluster.
    fn adopts_standby(&self, seen: &Observation) -> bool {
        match self.process(seen) {
            Process::Up(Some(role)) => role != Role::Primary,
            _ => self.data.standby,
        }
    }

    /// The running operation, else the present problem.
    fn activity(&self, seen: &Observation) -> Option<String> {
        let Some(operation) = self.under_way.main() else {
            let words = || {
                self.why_not_started(seen)
                    .map(|why| format!("PostgreSQL did not start: {why}"))
            };
            let trouble = self.divergence().or_else(|| self.server.trouble.clone());
            return trouble
                .map(|why| self.with_start_error(seen, why))
                .or_else(words)
                .or_else(|| self.read_back.lasting().cloned())
                .or_else(|| locked_out(seen));
        };
        let what = match operation {
            Operation::Bootstrap { .. } | Operation::Adopt { .. } => "creating the database cluster",
            Operation::Clone { .. } => "copying the data",
            Operation::ArchiveRemaining(_) => "archiving its remaining WAL",
            Operation::Rewind { .. } => "rewinding",
            Operation::Promote { .. } => "promoting",
            Operation::ChangeVersion { .. } => "changing to another major version",
            Operation::Restart { .. } => "starting as primary",
            _ => return None,
        };
        let what = match &seen.progress {
            Some(progress) => format!("{what} {progress}"),
            None => what.to_owned(),
        };
        Some(match &self.duty {
            Duty::Clone(_, why) | Duty::Rewind(_, why) => format!("{what}: {why}"),
            _ => what,
        })
    }

    fn postgres_report(&self, seen: &Observation) -> PostgresReport {
        let pid = seen.guard.postmaster;
        // The redo position is read together with the end of the WAL. If even that is slow, a restart must not count as fast.
        let redo = self.data.redo.or(self.is_read_slow(seen).then(Lsn::default));
        let mut report = PostgresReport {
            state: self.postgres_state(seen),
            role: self.reported_role(seen),
            system_id: self.data.system_id(),
            timeline: self.data.timeline,
            fork: self.data.fork,
            redo: redo.filter(|_| pid.is_none()),
            wal_end: self.wal_end(seen),
            reading_wal: self.is_reading_wal(seen),
            has_many_orphans: (seen.guard.has_many_orphans || self.server.has_leftovers(seen.now))
                && self.is_end_unasked(),
            found_stopped: pid.is_none() && !self.wal.saw_primary,
            diverged: self.divergence().is_some(),
            continues_replay: self.continues_replay(seen),
            reached: self.ledger.reached,
            locked_out: locked_out(seen).is_some(),
            is_stranded: self.stall.is_stranded(seen.now),
            tablespaces: self.health.tablespaces.clone(),
            oldest: seen.probed.oldest.filter(|_| pid.is_some()),
            ..PostgresReport::default()
        };
        let Some(probe) = seen.probe().filter(|_| pid.is_some()) else {
            return report;
        };
        report.said_ms = seen.now.since(seen.probed.at);
        report.server_version = probe.server_version;
        report.postmaster_start_time = Some(probe.start_time.clone());
        report.pending_restart.clone_from(&probe.pending_restart);
        let written = self.replication.configured.as_ref();
        report.is_reloading = written.is_none_or(|written| written.settings != seen.settings)
            || self.replication.reread
            || self.under_way.main().is_some_and(Operation::configures)
            || self.read_back.probe(seen).is_none();
        report.timeline = probe
            .timeline
            .max(self.postmaster.timeline(seen))
            .max(report.timeline);
        if probe.in_recovery {
            report.received = probe.received;
            report.replayed = probe.replayed;
            report.replayed_timestamp.clone_from(&probe.replayed_timestamp);
            report.replay_paused = probe.replay_paused;
            let state = match (probe.is_streaming(), probe.restores) {
                (true, _) => Some("streaming"),
                (false, true) => Some("in archive recovery"),
                (false, false) => None,
            };
            report.replication_state = state.map(str::to_owned);
            report.streamed_in = self.postmaster.streamed_in(seen);
        } else {
            report.location = probe.location;
            report.senders = probe.walsenders.iter().map(sender).collect();
            report.checkpointed = self.role.is_checkpointed();
        }
        report
    }

    /// State of the local PostgreSQL in Patroni's terms.
    fn postgres_state(&self, seen: &Observation) -> PostgresState {
        let runs = seen.guard.postmaster.is_some();
        let restarts = self.requests.restarts_after().is_some();
        match self.under_way.main() {
            Some(Operation::Bootstrap { .. }) if !runs => {
                let restores = seen.config.bootstrap.restores();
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
                | Operation::StopForRestore(_),
            ) if runs => {
                return PostgresState::Stopping;
            }
            _ => {}
        }
        match self.process(seen) {
            // An adopted primary serves clients, but not for this cluster: that begins with a lease.
            Process::Up(Some(Role::Primary)) if self.hosts_guest(seen) => PostgresState::Starting,
            Process::Up(Some(_)) if seen.probed.failing_since.is_none() => PostgresState::Running,
            Process::Up(Some(_)) => PostgresState::Unknown,
            Process::Up(None) => PostgresState::Starting,
            Process::Ending => PostgresState::Stopping,
            Process::Down if restarts => PostgresState::Restarting,
            Process::Down => self.server.ending.word(seen.state.pause.is_on()),
        }
    }

    fn reported_role(&self, seen: &Observation) -> Role {
        match self.process(seen) {
            Process::Up(Some(role)) => role,
            _ if self.server.ended.is_some() => Role::Demoted,
            _ if self.data.system_id().is_none() => Role::Uninitialized,
            _ => Role::Replica,
        }
    }

    /// Whether clients may use this node as primary.
    fn accepts_clients(&self, seen: &Observation) -> bool {
        let writable = seen.probe().is_some_and(|probe| !probe.in_recovery);
        let answers = seen.probed.failing_since.is_none();
        // A late grant does not cancel a fence that has begun.
        let ending = matches!(
            self.under_way.main(),
            Some(Operation::Fence(_) | Operation::Stop(_) | Operation::ChangeVersion { .. })
        );
        let serving = self.is_serving() && self.role.is_verified_primary();
        serving && !ending && writable && answers && self.gate_is_open(seen)
    }

    /// Reports, while a pause ends, that this node has a deadline again or no primary.
    fn rearmed(&self, seen: &Observation) -> Option<Revision> {
        let crate::cluster::Pause::Ending { since } = seen.state.pause else {
            return None;
        };
        let bound = self.role.epoch().is_none() || seen.guard.armed.is_some() && seen.lease.is_bound;
        (self.caught_up && bound).then_some(since)
    }

    /// Patroni's line on what this node does while it has no action to take.
    pub(super) fn status_line(&self, seen: &Observation) -> Option<String> {
        if !seen.has_postgres() || !self.under_way.is_idle() || self.is_leaving() {
            return None;
        }
        let streams = || seen.probe().is_some_and(|probe| probe.is_streaming());
        let state = match (&self.duty, seen.state.primacy.held()) {
            (Duty::Serve(epoch), _) if self.role.verified_epoch() == Some(*epoch) => IdleRole::Primary,
            (Duty::Follow(_), _) if seen.is_standby_leader() => IdleRole::StandbyLeader,
            (Duty::Follow(leader), _) if streams() => IdleRole::Standby(leader),
            (Duty::Wait(_), Some(_)) if seen.state.system_id.is_none() && !seen.is_holder() => {
                IdleRole::AwaitingBootstrap
            }
            _ => return None,
        };
        Some(lines::calm(&seen.config.name, state, seen.state.pause.is_on()))
    }
}

/// Whether this node would restore a backup and cannot offer it now, as after a failed attempt: others must not begin with older
/// data meanwhile.
fn awaits_restore(seen: &Observation, offer: Option<&BootstrapOffer>) -> bool {
    seen.state.system_id.is_none() && seen.config.bootstrap.restores() && offer.is_none()
}

/// Why the running server refuses this daemon's login, if it does.
fn locked_out(seen: &Observation) -> Option<String> {
    seen.guard.postmaster?;
    seen.server.refuses_login.clone()
}

fn sender(walsender: &WalSender) -> Sender {
    Sender {
        name: walsender.application_name.clone(),
        streaming: walsender.state == "streaming",
        flushed: walsender.flushed,
        sync_state: walsender.sync_state.clone(),
    }
}
