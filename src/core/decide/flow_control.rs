//! Decides how fast a session of the primary may write WAL, so that the standbys' replay backlog stays bounded (`docs/design.md`, "Flow control").
//!
//! A backlog is measured by the time that its replay takes. No safety argument depends on anything here.

use super::slots::is_promotable;
use crate::cluster::{FlowState, MemberName, Moment, Report, State};
use std::collections::BTreeMap;

/// No session is limited to less than this many bytes per second, or this part of the replay rate.
const LEAST_RATE: u64 = 512 << 10;
const LEAST_PART: u64 = 128;
/// In percent of the limit: the excess that halves the rate, that from which small transactions count too, and that of a full brake.
const HALVING: u64 = 2;
const SMALL_FROM: u64 = 35;
const FULL_FROM: u64 = 50;
/// A backlog that the writers have not caused is worked off with this part of the replay rate.
const CATCH_UP_PART: u64 = 10;
/// The longest delay of a commit, ms; and the same before a planned stop, which fails if the backlog keeps returning.
const LONGEST_MS: u64 = 60_000;
const LONGEST_PLANNED_MS: u64 = 300_000;
/// A full brake is released if the backlog has not shrunk for so long, and is tried again after the second time; ms.
const PATIENCE_MS: u64 = 30_000;
const REST_MS: u64 = 60_000;
/// Before a planned stop, small transactions count too if the backlog has not shrunk for so long, ms.
const PLANNED_PATIENCE_MS: u64 = 5_000;
/// A smaller backlog needs no brake before a planned stop, and a smaller decrease is not progress; ms.
const NOTABLE_MS: u64 = 1_000;
/// The brake comes and goes while the backlog is near the limit. It is shown for so much longer, ms.
const SHOWN_MS: u64 = 15_000;

/// The limits for each session.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Brake {
    /// Bytes of WAL per second in large transactions.
    pub large: u64,
    /// The same in small ones; 0 if they are not limited.
    pub small: u64,
    /// The longest delay of one commit, ms.
    pub longest_ms: u64,
}

/// The replay of a standby that may be promoted.
#[derive(Clone, Debug)]
pub struct Replay {
    name: MemberName,
    bytes: u64,
    /// Bytes per second; not zero.
    rate: u64,
    /// Whether neither a pause nor a query holds it up.
    is_free: bool,
}

impl Replay {
    /// `None` unless the member streams, and replays without a configured delay.
    pub fn of(report: &Report, state: &State) -> Option<Self> {
        let postgres = report.postgres.as_ref().filter(|it| it.is_streaming())?;
        let (bytes, ms) = super::redo::backlog(postgres)?;
        let counts = state.member(report.member()).is_some_and(is_promotable)
            && report.unpromotable.is_none()
            && !report.monitoring.delays_replay();
        (counts && ms.is_some()).then(|| Self {
            name: report.member().clone(),
            bytes,
            // Without a rate, the backlog is negligible.
            rate: postgres.replay_rate.filter(|rate| *rate > 0).unwrap_or(u64::MAX),
            is_free: !postgres.replay_paused && !postgres.is_replay_blocked,
        })
    }

    fn ms(&self) -> u64 {
        self.bytes.saturating_mul(1_000) / self.rate
    }

    /// The replay rate, halved so many times.
    fn share(&self, halvings: u64) -> u64 {
        (self.rate >> halvings.min(LEAST_PART.ilog2().into())).max(LEAST_RATE)
    }
}

/// The backlog that a standby may have before writers are delayed, and the one that it last had; ms.
#[derive(Clone, Copy, Debug)]
struct Allowance {
    ms: u64,
    last_ms: u64,
}

/// Since when a backlog has not shrunk.
#[derive(Debug)]
struct Growth {
    since: Moment,
    peak_bytes: u64,
}

impl Growth {
    /// Records a backlog, and returns that time in ms.
    fn update(known: &mut Option<Self>, replay: &Replay, now: Moment) -> u64 {
        known.take_if(|it| it.peak_bytes.saturating_sub(replay.bytes) / replay.rate >= NOTABLE_MS / 1_000);
        let growth = known.get_or_insert(Self {
            since: now,
            peak_bytes: 0,
        });
        growth.peak_bytes = growth.peak_bytes.max(replay.bytes);
        now.since(growth.since)
    }
}

/// What a primary remembers between two decisions.
#[derive(Debug, Default)]
pub struct FlowControl {
    at: Moment,
    allowances: BTreeMap<MemberName, Allowance>,
    growth: Option<Growth>,
    /// The brake of the current preparation. It is never eased, or the backlog would return before the stop.
    planned: Option<Brake>,
    braked_at: Option<Moment>,
    gave_up_at: Option<Moment>,
}

impl FlowControl {
    /// The brake to apply now. `limit_ms` is 0 without a limit; `is_preparing`: a planned stop is being prepared.
    pub fn update(
        &mut self,
        now: Moment,
        limit_ms: u64,
        is_preparing: bool,
        standbys: &[Replay],
    ) -> Option<Brake> {
        self.gave_up_at.take_if(|at| now.since(*at) >= REST_MS);
        self.braked_at.take_if(|at| now.since(*at) >= SHOWN_MS);
        let counted = if limit_ms == 0 || self.gave_up_at.is_some() {
            &[]
        } else {
            standbys
        };
        self.update_allowances(now, limit_ms, counted);
        let brake = if is_preparing {
            self.prepare(now, standbys)
        } else {
            self.planned = None;
            self.limit(now, limit_ms, counted)
        };
        if brake.is_some() {
            self.braked_at = Some(now);
        } else {
            self.growth = None;
        }
        brake
    }

    /// What to show.
    pub fn state(&self) -> Option<FlowState> {
        match (self.gave_up_at, self.planned) {
            (Some(_), None) => Some(FlowState::Ineffective),
            _ => self.braked_at.map(|_| FlowState::Delaying),
        }
    }

    /// What a standby had before it was watched, or has accumulated while it was held up, is allowed at first.
    fn update_allowances(&mut self, now: Moment, limit_ms: u64, standbys: &[Replay]) {
        let elapsed_ms = now.since(std::mem::replace(&mut self.at, now));
        let allowance = |standby: &Replay| {
            let last_ms = standby.ms();
            let ms = match self.allowances.get(&standby.name) {
                None => last_ms,
                Some(old) if !standby.is_free => old.ms.saturating_add(last_ms.saturating_sub(old.last_ms)),
                Some(old) => (old.ms.saturating_sub(elapsed_ms / CATCH_UP_PART))
                    .min(last_ms.saturating_add(limit_ms / 2)),
            };
            let ms = ms.max(limit_ms);
            (standby.name.clone(), Allowance { ms, last_ms })
        };
        self.allowances = standbys.iter().map(allowance).collect();
    }

    /// Follows the standby that is furthest ahead.
    fn limit(&mut self, now: Moment, limit_ms: u64, standbys: &[Replay]) -> Option<Brake> {
        let free = standbys.iter().filter(|it| it.is_free);
        let excesses =
            free.filter_map(|it| Some((it.ms().saturating_sub(self.allowances.get(&it.name)?.ms), it)));
        let (excess_ms, best) = excesses.min_by_key(|(ms, _)| *ms).filter(|(ms, _)| *ms > 0)?;
        let percent = excess_ms.saturating_mul(100).checked_div(limit_ms)?;
        if percent < FULL_FROM {
            self.growth = None;
        } else if Growth::update(&mut self.growth, best, now) >= PATIENCE_MS {
            self.gave_up_at = Some(now);
            return None;
        }
        Some(Brake {
            large: best.share(percent / HALVING),
            small: percent
                .checked_sub(SMALL_FROM)
                .map_or(0, |rest| best.share(rest / HALVING)),
            longest_ms: LONGEST_MS,
        })
    }

    /// Follows the standby that is furthest behind, because the stop may need each of them.
    fn prepare(&mut self, now: Moment, standbys: &[Replay]) -> Option<Brake> {
        let slowest = standbys.iter().filter(|it| it.is_free).max_by_key(|it| it.ms());
        let Some(late) = slowest.filter(|it| it.ms() >= NOTABLE_MS) else {
            self.growth = None;
            return self.planned;
        };
        if self.planned.is_none() {
            self.growth = None;
        }
        let brake = self.planned.get_or_insert(Brake {
            large: late.share(u64::MAX),
            small: 0,
            longest_ms: LONGEST_PLANNED_MS,
        });
        if Growth::update(&mut self.growth, late, now) >= PLANNED_PATIENCE_MS {
            brake.small = brake.large;
        }
        self.planned
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MB: u64 = 1 << 20;
    const RATE: u64 = 64 * MB;
    const LIMIT_MS: u64 = 30_000;

    fn standby(name: &str, backlog_s: u64, is_free: bool) -> Replay {
        Replay {
            name: name.into(),
            bytes: backlog_s * RATE,
            rate: RATE,
            is_free,
        }
    }

    /// A primary with one standby, in steps of 250 ms.
    #[derive(Default)]
    struct Model {
        control: FlowControl,
        now: Moment,
        bytes: u64,
        is_preparing: bool,
        is_paused: bool,
    }

    /// The rates that the sessions would like, in large and in small transactions, and that of other WAL.
    type Load<'a> = (&'a [u64], &'a [u64], u64);

    impl Model {
        /// Returns the average rate of the sessions, and whether any with small transactions was limited.
        fn run(&mut self, seconds: u64, (large, small, other): Load<'_>) -> (u64, bool) {
            let (mut written, mut has_limited_small) = (0, false);
            for _ in 0..4 * seconds {
                self.now = self.now.plus(250);
                let mut replay = standby("a", 0, !self.is_paused);
                replay.bytes = self.bytes;
                let brake = self
                    .control
                    .update(self.now, LIMIT_MS, self.is_preparing, &[replay]);
                let limited = |wanted: &[u64], limit: Option<u64>| {
                    let limit = limit.filter(|it| *it > 0).unwrap_or(u64::MAX);
                    wanted.iter().map(|rate| limit.min(*rate)).sum::<u64>()
                };
                let of_small = limited(small, brake.map(|it| it.small));
                has_limited_small |= of_small < small.iter().sum();
                let sessions = limited(large, brake.map(|it| it.large)) + of_small;
                written += sessions / 4;
                let replayed = if self.is_paused { 0 } else { RATE / 4 };
                self.bytes = (self.bytes + (sessions + other) / 4).saturating_sub(replayed);
            }
            (written / seconds, has_limited_small)
        }

        fn backlog_s(&self) -> u64 {
            self.bytes / RATE
        }
    }

    #[test]
    fn the_backlog_is_bounded_and_the_writers_get_the_whole_replay_rate() {
        for (load, limits_small) in [
            ((&[RATE; 2][..], &[4 * MB][..], 0), false),
            ((&[RATE / 8; 60], &[4 * MB], 0), false),
            ((&[RATE], &[], RATE / 2), false),
            ((&[], &[2 * MB; 100], 0), true),
        ] {
            let mut model = Model::default();
            model.run(200, load);
            let (rate, has_limited_small) = model.run(300, load);
            assert!(
                (30..45).contains(&model.backlog_s()),
                "{load:?}: {} s",
                model.backlog_s()
            );
            assert!(rate + load.2 > RATE * 95 / 100, "{load:?}: {rate}");
            assert_eq!(has_limited_small, limits_small, "{load:?}");
            assert_eq!(model.control.state(), Some(FlowState::Delaying));
            model.run(60, (&[], &[], 0));
            assert_eq!(model.control.state(), None);
        }
    }

    #[test]
    fn a_backlog_from_a_pause_delays_only_a_load_that_would_keep_it() {
        let (light, heavy): (Load<'_>, Load<'_>) = ((&[RATE / 2], &[], 0), (&[RATE; 2], &[], 0));
        for load in [light, heavy] {
            let mut model = Model::default();
            model.run(1, load);
            model.is_paused = true;
            assert_eq!(model.run(100, load).0, load.0.iter().sum::<u64>());
            model.is_paused = false;
            let wanted = load.0.iter().sum::<u64>().min(RATE * 85 / 100);
            assert!(model.run(100, load).0 >= wanted);
            model.run(2_000, load);
            assert!(model.backlog_s() < 45);
        }
    }

    #[test]
    fn the_brake_is_released_while_other_wal_outruns_the_replay() {
        let mut model = Model::default();
        let load: Load<'_> = (&[8 * MB], &[], 2 * RATE);
        model.run(80, load);
        assert_eq!(model.control.state(), Some(FlowState::Ineffective));
        assert_eq!(model.run(30, load).0, 8 * MB);
        model.run(2_000, (&[RATE; 2], &[], 0));
        assert!(model.backlog_s() < 45);
    }

    #[test]
    fn only_the_best_standby_that_replays_counts() {
        let brakes = |limit_ms, standbys: [(u64, bool); 2]| {
            let mut control = FlowControl::default();
            let all = |factor| {
                Vec::from_iter(
                    ["a", "b"]
                        .iter()
                        .zip(standbys)
                        .map(|(name, (s, is_free))| standby(name, s * factor, is_free)),
                )
            };
            control.update(Moment(0), limit_ms, false, &all(0));
            control.update(Moment(250), limit_ms, false, &all(1)).is_some()
        };
        assert!(brakes(LIMIT_MS, [(31, true), (90, true)]));
        assert!(brakes(LIMIT_MS, [(0, false), (90, true)]));
        assert!(!brakes(LIMIT_MS, [(29, true), (90, true)]));
        assert!(!brakes(LIMIT_MS, [(90, false), (90, false)]));
        assert!(!brakes(0, [(90, true), (90, true)]));
    }

    #[test]
    fn a_preparation_converges_and_limits_small_transactions_only_if_it_must() {
        for (load, limits_small) in [
            ((&[RATE; 2][..], &[4 * MB][..], 0), false),
            ((&[], &[2 * MB; 40], 0), true),
        ] {
            let mut model = Model::default();
            model.run(300, load);
            model.is_preparing = true;
            assert_eq!(model.run(90, load).1, limits_small);
            assert_eq!(model.bytes, 0);
            model.is_preparing = false;
            assert!(model.run(1, load).0 > RATE);
        }
        let mut idle = FlowControl::default();
        assert_eq!(idle.update(Moment(0), 0, true, &[standby("a", 0, true)]), None);
        assert!(
            idle.update(Moment(0), 0, true, &[standby("a", 2, true)])
                .is_some()
        );
    }
}
