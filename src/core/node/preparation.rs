//! Does everything slow before a planned stop of the primary, while it still serves (`docs/design.md`, "Planned stops").
//!
//! ```text
//!   checkpoint --> the standbys catch up --> long transactions end, short checkpoints --> they are still close --> prepared
//!                        '--> they do not: a switchover is canceled                         '--> that took long: again
//! ```
//!
//! This only saves time. Which member may be promoted is decided after the stop, as always.

use super::Core;
use super::observation::Observation;
use super::operation::{Before, Slot};
use crate::cluster::{
    Epoch, FAILED_MS, Failure, Lsn, MemberName, Moment, PreparationReport, Revision, SyncMode, Test,
    permanent,
};
use crate::decide::duty::Duty;
use crate::decide::{slots, sync, view};
use crate::health::size;
use std::collections::VecDeque;

/// A standby is close if it has replayed what the primary had flushed this long ago, ms.
const CLOSE_MS: u64 = 150;
/// The same for one that comes no closer. One that has not even received that WAL is stalled, and would not be in the next quorum.
const TOLERATED_MS: u64 = 2_000;
/// Flushed WAL that ends at a page boundary may end inside a record, which cannot be replayed yet; bytes.
const PAGE: u64 = 8 << 10;
const INCOMPLETE: u64 = 256 << 10;
/// The standbys do not converge if their backlog has not shrunk by so many bytes within so many milliseconds.
const PROGRESS: u64 = 1 << 20;
const PATIENCE_MS: u64 = 10_000;
/// The last checkpoint is outdated after this time, ms. It is repeated at most so often.
const OUTDATED_MS: u64 = 1_000;
const REPEATS: u32 = 2;
/// How long a stop that cannot be canceled waits besides `switchover_grace`, and in total; ms. The total and PostgreSQL's shutdown fit into
/// `TimeoutStopSec` of the systemd unit.
const LIMIT_MS: u64 = 25_000;
const MAXIMUM_MS: u64 = 50_000;

/// What the primary is going to stop for.
#[derive(Clone, Debug, PartialEq, Eq)]
enum Purpose {
    /// The switchover with this id, to this member.
    Switchover(Revision, MemberName),
    Cutover,
    /// The daemon stops.
    Shutdown,
}

/// The preparation of one stop.
#[derive(Debug)]
pub(super) struct Preparation {
    purpose: Purpose,
    begun: Moment,
    phase: Phase,
    /// How often the last checkpoints have been written.
    rounds: u32,
}

#[derive(Debug)]
enum Phase {
    /// Writes most of the buffers, and WAL whose arrival shows that a standby works.
    FirstCheckpoint,
    CatchUp(CatchUp),
    /// Long transactions end, and checkpoints are written until one is short.
    LastCheckpoints,
    Done,
    Failed(String),
}

/// The wait for the standbys.
#[derive(Debug)]
struct CatchUp {
    since: Moment,
    /// The end of the primary's WAL at its recent probes, oldest first.
    positions: VecDeque<(Moment, Lsn)>,
    /// The smallest backlog since blocking queries are terminated, and when it was seen.
    least: Option<(u64, Moment)>,
    /// The standbys that are awaited.
    late: Vec<Standby>,
}

/// How far a standby has received and replayed the WAL.
#[derive(Clone, Debug)]
struct Standby {
    name: MemberName,
    /// `None` if it does not stream.
    positions: Option<(Lsn, Lsn)>,
    /// How old these may be, ms.
    age_ms: u64,
    is_paused: bool,
    /// Whether its daemon reports. Only that can terminate queries.
    is_reachable: bool,
}

impl Standby {
    /// The primary's own view is newer while WAL flows, and the member's report while it only replays.
    fn of(name: &MemberName, observed: &Observation) -> Self {
        let senders = observed.probe().into_iter().flat_map(|probe| &probe.walsenders);
        let sender = senders
            .filter(|sender| sender.application_name.eq_ignore_ascii_case(name.as_str()))
            .find_map(|sender| sender.flushed.zip(sender.replayed));
        let report = observed
            .others()
            .find(|report| report.member() == name && view::streams(report, observed.state.epoch))
            .and_then(|report| report.postgres.as_ref());
        let reported = report.and_then(|postgres| postgres.received.zip(postgres.replayed));
        let both = sender.into_iter().chain(reported);
        Self {
            name: name.clone(),
            positions: both.reduce(|one, other| (one.0.max(other.0), one.1.max(other.1))),
            age_ms: observed
                .monitoring
                .round_trips_ms
                .values()
                .copied()
                .max()
                .unwrap_or(0)
                + sender.map_or(3 * observed.settings.report_interval_ms, |_| 0),
            is_reachable: observed.others().any(|report| report.member() == name),
            is_paused: report.is_some_and(|postgres| postgres.replay_paused),
        }
    }
}

impl CatchUp {
    fn new(since: Moment) -> Self {
        Self {
            since,
            positions: VecDeque::new(),
            least: None,
            late: Vec::new(),
        }
    }

    /// Where the WAL ended `ms` before the last probe, or at the beginning of this wait.
    fn position(&self, ms: u64) -> Lsn {
        let last = self.positions.back().map_or(self.since, |(at, _)| *at);
        let old = self.positions.iter().rfind(|(at, _)| last.since(*at) >= ms);
        old.or(self.positions.front()).map_or(Lsn(0), |(_, lsn)| *lsn)
    }

    fn has_received(&self, standby: &Standby, ms: u64) -> bool {
        let wanted = self.position(ms + standby.age_ms);
        standby.positions.is_some_and(|(received, _)| received >= wanted)
    }

    fn has_replayed(&self, standby: &Standby, ms: u64) -> bool {
        let wanted = self.position(ms + standby.age_ms);
        let tolerance = if wanted.0.is_multiple_of(PAGE) {
            INCOMPLETE
        } else {
            0
        };
        let is_near = |(_, replayed): (Lsn, Lsn)| replayed.behind(wanted) <= tolerance;
        self.has_received(standby, ms) && standby.positions.is_some_and(is_near)
    }

    fn backlog(&self, standby: &Standby) -> u64 {
        let replayed = standby.positions.map_or(Lsn(0), |(_, replayed)| replayed);
        replayed.behind(self.position(0))
    }

    /// The needed standbys that lag by more than `ms`: the candidate, and the others unless enough of them are close.
    fn lagging(&self, purpose: &Purpose, ms: u64, observed: &Observation) -> Vec<Standby> {
        let settings = &observed.settings;
        let candidate = match purpose {
            Purpose::Switchover(_, to) => Some(to),
            Purpose::Cutover | Purpose::Shutdown => None,
        };
        let is_useful = candidate.map_or(slots::is_promotable as fn(&_) -> bool, |_| sync::may_acknowledge);
        let is_early = observed.now.since(self.since) < TOLERATED_MS;
        let members = observed.state.members.iter();
        let (close, far): (Vec<_>, Vec<_>) = members
            .filter(|(name, member)| {
                **name != observed.config.name && Some(*name) != candidate && is_useful(member)
            })
            .map(|(name, _)| Standby::of(name, observed))
            .filter(|other| other.positions.is_some() && (is_early || self.has_received(other, TOLERATED_MS)))
            .partition(|other| self.has_replayed(other, ms));
        let quorum = match settings.synchronous_mode {
            SyncMode::Off => 0,
            _ => settings.synchronous_node_count as usize,
        };
        let lacks_others = close.len() < quorum + usize::from(candidate.is_none());
        let candidate = candidate.map(|name| Standby::of(name, observed));
        let candidate = candidate.filter(|it| !self.has_replayed(it, ms));
        candidate
            .into_iter()
            .chain(far.into_iter().filter(|_| lacks_others))
            .collect()
    }

    /// Returns the result of the wait once there is one.
    fn update(&mut self, purpose: &Purpose, observed: &Observation) -> Option<Result<(), Failure>> {
        let now = observed.now;
        let probed = &observed.probed;
        let end = observed.probe().and_then(|probe| probe.location);
        let is_new =
            probed.asked_at >= self.since && self.positions.back().is_none_or(|(at, _)| *at < probed.at);
        self.positions.push_back((probed.at, end.filter(|_| is_new)?));
        while self
            .positions
            .get(1)
            .is_some_and(|(at, _)| now.since(*at) > PATIENCE_MS)
        {
            self.positions.pop_front();
        }
        self.late = self.lagging(purpose, CLOSE_MS, observed);
        let Some(backlog) = self.late.iter().map(|late| self.backlog(late)).max() else {
            return Some(Ok(()));
        };
        if !self.is_grace_over(observed) {
            return None;
        }
        self.least.take_if(|(least, _)| backlog + PROGRESS <= *least);
        let (_, since) = *self.least.get_or_insert((backlog, now));
        if now.since(since) < PATIENCE_MS {
            return None;
        }
        let hopeless = self.lagging(purpose, TOLERATED_MS, observed);
        Some(
            hopeless
                .first()
                .map_or(Ok(()), |late| Err(Failure::permanent(self.why_late(late)))),
        )
    }

    fn is_grace_over(&self, observed: &Observation) -> bool {
        observed.now.since(self.since) >= observed.settings.switchover_grace_ms
    }

    fn why_late(&self, late: &Standby) -> String {
        let name = &late.name;
        let backlog = size(self.backlog(late));
        if !late.is_reachable {
            format!("{name} has not caught up, and its daemon is unreachable. Hint: start it")
        } else if late.positions.is_none() {
            format!("{name} is not streaming from the primary. Hint: see `matriarch status`")
        } else if !self.has_received(late, TOLERATED_MS) {
            format!(
                "{name} is more than 2 s behind in receiving the primary's WAL. Hint: check its PostgreSQL, its disk and the network"
            )
        } else if late.is_paused {
            format!(
                "{name} has {backlog} of WAL to replay, and its replay is paused. Hint: run SELECT pg_wal_replay_resume() there"
            )
        } else {
            format!(
                "{name} has {backlog} of WAL to replay, and this backlog has not decreased for {} s. Hint: try again when the write load is lower, or \
                 check recovery_min_apply_delay and the disk of {name}",
                PATIENCE_MS / 1_000
            )
        }
    }

    fn describe(&self, observed: &Observation) -> String {
        let each = self.late.iter().map(|late| match late.positions {
            Some(_) => format!("{} to replay {} of WAL", late.name, size(self.backlog(late))),
            None => format!("{} to stream", late.name),
        });
        let each = each.collect::<Vec<_>>().join(" and ");
        if each.is_empty() {
            return "checking the standbys".to_owned();
        }
        format!(
            "waiting for {each}; queries that block replay are terminated after {} s",
            observed.settings.switchover_grace_ms.div_ceil(1_000)
        )
    }
}

impl Core {
    /// The planned stop that waits for its preparation. A failover does not, and neither does a primary that cannot do its work.
    fn purpose(&self, observed: &Observation) -> Option<Purpose> {
        let tests = self.tests.results();
        let is_impaired = tests.failure(&Test::OF_A_PRIMARY, FAILED_MS).is_some()
            || tests.has_primary_vip && tests.failure(&[Test::ClientLink], FAILED_MS).is_some()
            || observed
                .monitoring
                .collations()
                .is_some_and(|it| !it.unusable.is_empty());
        let epoch = self
            .role
            .verified_epoch()
            .filter(|_| !is_impaired && self.is_serving())?;
        match self.duty {
            Duty::Serve(_) if self.shutdown.is_preparing() => Some(Purpose::Shutdown),
            Duty::StepDown(_) => {
                let asked = observed
                    .state
                    .switchover
                    .as_ref()
                    .filter(|asked| !asked.failover)?;
                Some(Purpose::Switchover(asked.asked, asked.of(epoch)?.to.clone()))
            }
            Duty::Cutover(_) => Some(Purpose::Cutover),
            _ => None,
        }
    }

    /// Begins, advances and ends the preparation.
    pub(super) fn watch_preparation(&mut self, observed: &Observation) {
        let purpose = self.purpose(observed);
        let is_other = |running: &mut Preparation| Some(&running.purpose) != purpose.as_ref();
        let running = self.role.primary_mut().map(|primary| &mut primary.preparation);
        if running.and_then(|running| running.take_if(is_other)).is_some() {
            self.abort(Slot::Checkpoint);
            if purpose.is_some() {
                self.role.forget_prepared_stop();
            }
        }
        let may_begin = self.role.prepared_stop().is_none() && self.operations.checkpoint.is_none();
        if let Some((primary, purpose)) = self.role.primary_mut().zip(purpose.clone().filter(|_| may_begin)) {
            primary.preparation.get_or_insert(Preparation {
                purpose,
                begun: observed.now,
                phase: Phase::FirstCheckpoint,
                rounds: 0,
            });
        }
        self.advance_preparation(observed);
        let is_prepared = self
            .role
            .preparation()
            .is_some_and(|it| matches!(it.phase, Phase::Done));
        if is_prepared
            && self.role.prepared_stop().is_none()
            && let Some(epoch) = self.role.epoch()
        {
            self.on_prepared(epoch, observed);
        }
        let Some(since) = self.shutdown.preparing_since() else {
            return;
        };
        let is_over = match purpose {
            Some(Purpose::Shutdown) => self.may_stop(),
            // It takes the place of that preparation, but not of its limit.
            Some(Purpose::Switchover(..)) => false,
            Some(Purpose::Cutover) | None => true,
        };
        if is_over || observed.now.since(since) > limit_ms(observed) {
            self.abort(Slot::Checkpoint);
            self.shutdown.stop();
        }
    }

    fn advance_preparation(&mut self, observed: &Observation) {
        let Some(running) = self.role.primary_mut().and_then(|it| it.preparation.as_mut()) else {
            return;
        };
        let is_switchover = matches!(running.purpose, Purpose::Switchover(..));
        let is_overdue = !is_switchover && observed.now.since(running.begun) >= limit_ms(observed);
        let (result, waited_ms) = match &mut running.phase {
            Phase::CatchUp(wait) if is_overdue => (Err(permanent!("still {}", wait.describe(observed))), 0),
            Phase::CatchUp(wait) => match wait.update(&running.purpose, observed) {
                Some(result) => (result, observed.now.since(wait.since)),
                None => return,
            },
            _ => return,
        };
        let is_outdated = running.rounds == 0 || waited_ms > OUTDATED_MS && running.rounds <= REPEATS;
        running.phase = match result {
            Err(why) if is_switchover => Phase::Failed(why.to_string()),
            Ok(()) if is_outdated => Phase::LastCheckpoints,
            Ok(()) => Phase::Done,
            Err(why) => {
                let why = why.to_string();
                let why = why.split(". Hint: ").next().unwrap_or_default();
                self.actions.warn(format!(
                    "proceeding with the planned stop, although its preparation is incomplete: {why}"
                ));
                match running.purpose {
                    Purpose::Cutover => Phase::LastCheckpoints,
                    _ => Phase::Done,
                }
            }
        };
    }

    /// The next checkpoint before a stop for `before`, and the grace of long transactions in ms; `None` while the standbys are awaited.
    pub(super) fn due_checkpoint(
        &self,
        before: Before,
        observed: &Observation,
    ) -> Option<(Before, Option<u64>)> {
        match self.role.preparation().map(|running| &running.phase) {
            None => Some((before, None)),
            Some(Phase::FirstCheckpoint) => Some((Before::CatchUp, None)),
            Some(Phase::LastCheckpoints) => Some((before, Some(observed.settings.switchover_grace_ms))),
            Some(_) => None,
        }
    }

    /// Continues after an [`Operation::Prepare`](super::Operation::Prepare) has succeeded.
    pub(super) fn on_checkpoint(&mut self, epoch: Epoch, before: &Before, observed: &Observation) {
        let running = self.role.in_epoch(epoch).and_then(|it| it.preparation.as_mut());
        match (running, before) {
            (Some(running), Before::Cutover(_)) => running.phase = Phase::Done,
            (Some(running), _) => {
                running.rounds += u32::from(*before != Before::CatchUp);
                running.phase = Phase::CatchUp(CatchUp::new(observed.now));
                return self.actions.push(super::Action::Probe);
            }
            (None, _) => {}
        }
        self.on_prepared(epoch, observed);
    }

    /// Ends the preparation, because repeating its operation would not help.
    pub(super) fn give_up_preparation(&mut self, why: String) {
        if let Some(running) = self.role.primary_mut().and_then(|it| it.preparation.as_mut()) {
            match running.purpose {
                Purpose::Switchover(..) => running.phase = Phase::Failed(why),
                Purpose::Shutdown => running.phase = Phase::Done,
                // The operation has abandoned it.
                Purpose::Cutover => {}
            }
            self.server.clear_problem();
        }
    }

    /// The state of the preparation, for the report.
    pub(super) fn preparation_report(&self, observed: &Observation) -> Option<PreparationReport> {
        let running = self.role.preparation()?;
        let mut report = PreparationReport::default();
        if let Purpose::Switchover(id, _) = running.purpose {
            report.switchover = Some(id);
        }
        report.step = match &running.phase {
            Phase::FirstCheckpoint => "writing a checkpoint".to_owned(),
            Phase::CatchUp(wait) => {
                let late = wait.late.iter().filter(|_| wait.is_grace_over(observed));
                report.ends_queries_on = late.map(|late| late.name.clone()).collect();
                wait.describe(observed)
            }
            Phase::LastCheckpoints => format!(
                "waiting up to {} s for long transactions, and writing a checkpoint",
                observed.settings.switchover_grace_ms.div_ceil(1_000)
            ),
            Phase::Done => return None,
            Phase::Failed(why) => {
                report.has_failed = true;
                why.clone()
            }
        };
        Some(report)
    }
}

fn limit_ms(observed: &Observation) -> u64 {
    observed
        .settings
        .switchover_grace_ms
        .saturating_add(LIMIT_MS)
        .min(MAXIMUM_MS)
}

/// Whether the primary waits for this standby, and the queries that block its replay have had their time.
pub(super) fn must_end_queries(observed: &Observation) -> bool {
    let recent = observed
        .holder_report()
        .filter(|(_, age_ms, _)| *age_ms < TOLERATED_MS);
    let preparation = recent.and_then(|(aged, ..)| aged.report.preparation.as_ref());
    preparation.is_some_and(|it| it.ends_queries_on.contains(&observed.config.name))
}
