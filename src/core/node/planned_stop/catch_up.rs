//! The wait of a primary for its standbys before a planned stop.

use super::Purpose;
use crate::cluster::{Lsn, MemberName, Moment, SyncMode};
use crate::decide::{slots, sync, view};
use crate::health::size;
use crate::node::observation::Observation;
use crate::text::Message;
use std::collections::{BTreeSet, VecDeque};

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

/// The wait for the standbys.
#[derive(Debug)]
pub(super) struct CatchUp {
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
    pub(super) fn new(since: Moment) -> Self {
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
        let mut lagging = Vec::from_iter(candidate.filter(|it| !self.has_replayed(it, ms)));
        if lacks_others {
            lagging.extend(far);
        }
        lagging
    }

    /// Returns the result of the wait once there is one.
    pub(super) fn update(
        &mut self,
        purpose: &Purpose,
        observed: &Observation,
    ) -> Option<Result<(), Message>> {
        let now = observed.now;
        let probed = &observed.probed;
        let end = observed.probe().and_then(|probe| probe.location);
        let is_new =
            probed.asked_at >= self.since && self.positions.back().is_none_or(|(at, _)| *at < probed.at);
        if !is_new {
            return None;
        }
        self.positions.push_back((probed.at, end?));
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
        Some(hopeless.first().map_or(Ok(()), |late| Err(self.why_late(late))))
    }

    fn is_grace_over(&self, observed: &Observation) -> bool {
        observed.now.since(self.since) >= observed.settings.switchover_grace_ms
    }

    fn why_late(&self, late: &Standby) -> Message {
        let name = &late.name;
        let backlog = size(self.backlog(late));
        if !late.is_reachable {
            Message::new(format!("{name} has not caught up, and its daemon is unreachable")).hint("start it")
        } else if late.positions.is_none() {
            Message::new(format!("{name} is not streaming from the primary")).hint("see `matriarch status`")
        } else if !self.has_received(late, TOLERATED_MS) {
            Message::new(format!(
                "{name} is more than 2 s behind in receiving the primary's WAL"
            ))
            .hint("check its PostgreSQL, its disk and the network")
        } else if late.is_paused {
            Message::new(format!(
                "{name} has {backlog} of WAL to replay, and its replay is paused"
            ))
            .hint("run SELECT pg_wal_replay_resume() there")
        } else {
            let seconds = PATIENCE_MS / 1_000;
            Message::new(format!("{name} has {backlog} of WAL to replay, and this backlog has not decreased for {seconds} s"))
                .hint(format!("try again when the write load is lower, or check recovery_min_apply_delay and the disk of {name}"))
        }
    }

    /// For how long it has lasted, ms.
    pub(super) fn ms(&self, now: Moment) -> u64 {
        now.since(self.since)
    }

    /// The standbys on which the queries that block replay have had their time.
    pub(super) fn overdue(&self, observed: &Observation) -> BTreeSet<MemberName> {
        if !self.is_grace_over(observed) {
            return BTreeSet::new();
        }
        self.late.iter().map(|late| late.name.clone()).collect()
    }

    pub(super) fn describe(&self, observed: &Observation) -> String {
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

/// Whether the primary waits for this standby, and the queries that block its replay have had their time.
pub(crate) fn must_end_queries(observed: &Observation) -> bool {
    let recent = observed
        .holder_report()
        .filter(|(_, age_ms, _)| *age_ms < TOLERATED_MS);
    let preparation = recent.and_then(|(aged, ..)| aged.report.preparation.as_ref());
    preparation.is_some_and(|it| it.ends_queries_on.contains(&observed.config.name))
}
