//! Schedules this node's self-tests and keeps their results (`docs/design.md`, section 4).
//!
//! Each check runs beside the node loop, one attempt at a time. An attempt that does not end counts as failing, so a disk that hangs
//! needs no timeout and blocks only one thread.

use super::action::Action;
use super::copy::Standstill;
use super::observation::Observation;
use super::outputs::Outputs;
use crate::cluster::{
    Endpoint, FAILED_MS, Lsn, MemberName, Moment, PostgresState, SelfTests, Test, TestProblem,
};
use crate::config::VipRole;
use crate::decide::vip_reachability;
use crate::postgres::{ServerStatus, Tablespace};
use std::collections::BTreeMap;
use std::path::PathBuf;

/// The pauses between two attempts, ms: of the carrier and of a link in doubt, of a write, of a login, and of a connection. A failure
/// counts from the next attempt, so the pause and a failover must fit into the 5 s that are promised beyond the limit.
const SHORT_MS: u64 = 1_000;
const WRITE_MS: u64 = 1_500;
const LOGIN_MS: u64 = 2_000;
const CONNECT_MS: u64 = 3_000;
/// The pause between two connections if the server logs each, ms. It is not used in the first minute of a failure.
const LOGGED_MS: u64 = 30_000;
/// The number of consecutive logged attempts from which that pause applies. A server that is stopping or briefly full logs fewer.
const LOGGED_AFTER: u32 = 3;
const RECENT_MS: u64 = 60_000;
/// A synced write of one page that takes longer is slow, ms.
const SLOW_WRITE_MS: u64 = 400;
/// If the node loop has made no step for this long, the whole machine may have stalled, and that time does not count, ms.
const STALLED_MS: u64 = 1_000;

/// What the driver tests.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Check {
    /// A synced write in pg_wal.
    WalDir(PathBuf),
    /// The same in the data directory or a tablespace, unless that is read-only or on the file system of pg_wal.
    Volume(PathBuf),
    /// The same in the Raft directory.
    RaftDir(PathBuf),
    /// A new connection to the server of this postmaster.
    Login(i32),
    /// The carrier of the virtual IP's interface.
    Carrier,
    /// A TCP connection to this member's PostgreSQL.
    Connect(MemberName, Endpoint),
    /// An exchange of full-sized packets with it. The server logs each.
    Transfer(MemberName, Endpoint),
}

impl Check {
    fn test(&self) -> Test {
        match self {
            Self::WalDir(_) | Self::Volume(_) => Test::DataDisk,
            Self::RaftDir(_) => Test::RaftDisk,
            Self::Login(_) => Test::Login,
            Self::Carrier => Test::ClientLink,
            Self::Connect(..) | Self::Transfer(..) => Test::ReplicationLink,
        }
    }

    /// The directory of a write. Only these checks have no timeout.
    fn dir(&self) -> Option<&PathBuf> {
        match self {
            Self::WalDir(dir) | Self::Volume(dir) | Self::RaftDir(dir) => Some(dir),
            _ => None,
        }
    }
}

/// The result of one attempt.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum CheckResult {
    /// It succeeded.
    Passed,
    /// A login succeeded or was refused, and the server has logged it.
    Logged,
    /// It got no answer from a server that is working, as during a connection storm.
    Overloaded(String),
    /// A write has not ended yet, but its device completes other writes. Another result follows.
    Queued,
    /// It got no answer.
    NoAnswer(String),
    /// It got an error.
    Error(String),
}

/// The history of one check.
#[derive(Debug, Default)]
struct Attempts {
    /// When the running attempt began.
    running: Option<Moment>,
    /// When the last one ended, or the check was added.
    ended_at: Moment,
    has_ended: bool,
    /// When the last one ended that had not failed.
    passed_at: Moment,
    /// When an attempt was last seen to be queued on a device that works.
    queued_at: Moment,
    /// Since when every attempt has been slow or has failed, and since when every one has failed.
    troubled_since: Option<Moment>,
    failed_since: Option<Moment>,
    /// The number of consecutive errors.
    errors: u32,
    detail: Option<String>,
}

/// The state of all checks.
#[derive(Debug)]
pub(super) struct SelfTester {
    checks: BTreeMap<Check, Attempts>,
    /// When each test last failed. The start of the daemon counts as a failure.
    failed_at: BTreeMap<Test, Moment>,
    /// The end of the flushed WAL, and when it last advanced.
    flushed: (Option<Lsn>, Moment),
    /// The same for [`Probe::committed`](crate::postgres::Probe::committed).
    committed: (Option<i64>, Moment),
    /// The last step, and the first one after a stall.
    stepped_at: Moment,
    resumed_at: Moment,
    /// The number of consecutive logins that the server has logged.
    logged: u32,
    results: SelfTests,
}

impl SelfTester {
    pub(super) fn new(now: Moment) -> Self {
        let tests = Test::OF_A_PRIMARY.into_iter().chain([Test::ClientLink]);
        Self {
            checks: BTreeMap::new(),
            failed_at: tests.map(|test| (test, now)).collect(),
            flushed: (None, now),
            committed: (None, now),
            stepped_at: now,
            resumed_at: now,
            logged: 0,
            results: SelfTests::default(),
        }
    }

    /// Applies the result of an attempt.
    pub(super) fn checked(&mut self, check: &Check, result: CheckResult, now: Moment) {
        let Some(attempts) = self.checks.get_mut(check) else {
            return;
        };
        if result == CheckResult::Queued {
            attempts.queued_at = now;
            return;
        }
        let Some(begun) = attempts.running.take() else {
            return;
        };
        if matches!(check, Check::Login(_)) {
            let is_logged = matches!(result, CheckResult::Logged | CheckResult::Error(_));
            // The first attempt on a postmaster begins a new count.
            let before = if attempts.has_ended { self.logged } else { 0 };
            self.logged = if is_logged { before.saturating_add(1) } else { 0 };
        }
        let is_slow = check.dir().is_some() && now.since(begun) > SLOW_WRITE_MS;
        let has_failed = matches!(result, CheckResult::NoAnswer(_) | CheckResult::Error(_));
        attempts.errors = if matches!(result, CheckResult::Error(_)) {
            attempts.errors.saturating_add(1)
        } else {
            0
        };
        attempts.detail = match result {
            CheckResult::Passed | CheckResult::Logged | CheckResult::Queued => None,
            CheckResult::Overloaded(why) | CheckResult::NoAnswer(why) | CheckResult::Error(why) => Some(why),
        };
        let is_troubled = is_slow || attempts.detail.is_some();
        attempts.troubled_since = is_troubled.then(|| attempts.troubled_since.unwrap_or(begun));
        attempts.failed_since = has_failed.then(|| attempts.failed_since.unwrap_or(begun));
        if !has_failed {
            attempts.passed_at = now;
        }
        attempts.ended_at = now;
        attempts.has_ended = true;
    }

    /// Whether this node must connect to the primary, and its last attempt has not succeeded. It then keeps its data as it is.
    pub(super) fn lacks_link(&self, observed: &Observation) -> bool {
        self.checks.iter().any(|(check, attempts)| {
            matches!(check, Check::Connect(to, _) if Some(to) == observed.state.primacy.holder())
                && (!attempts.has_ended || attempts.failed_since.is_some())
        })
    }

    /// When this node last connected to the primary, which may be never; `None` if it need not.
    pub(super) fn linked_at(&self, observed: &Observation) -> Option<Moment> {
        let is_link = |check: &Check| matches!(check, Check::Connect(to, _) if Some(to) == observed.state.primacy.holder());
        let (_, attempts) = self.checks.iter().find(|(check, _)| is_link(check))?;
        let has_succeeded = attempts.has_ended && attempts.failed_since.is_none();
        Some(if has_succeeded {
            attempts.ended_at
        } else {
            Moment(0)
        })
    }

    /// The results as of the last step.
    pub(super) fn results(&self) -> &SelfTests {
        &self.results
    }

    /// Begins the checks that are due, and logs when a test begins or ceases to fail.
    pub(super) fn run(
        &mut self,
        observed: &Observation,
        tablespaces: &[Tablespace],
        standstill: &Standstill,
        out: &mut Outputs,
    ) {
        let before = self.results.clone();
        for check in self.update(observed, tablespaces, standstill) {
            out.push(Action::Check(check));
        }
        let is_new = |problem: &TestProblem, known: &SelfTests| {
            problem.has_failed_for(FAILED_MS) && known.failure(&[problem.test], FAILED_MS).is_none()
        };
        for problem in &self.results.problems {
            if is_new(problem, &before) {
                out.warn(format!("self-test failed: {}", problem.detail));
            }
        }
        for problem in &before.problems {
            let is_tested =
                observed.guard.postmaster.is_some() || !Test::OF_THE_SERVER.contains(&problem.test);
            if is_tested && is_new(problem, &self.results) {
                out.info(format!("self-test no longer fails (was: {})", problem.detail));
            }
        }
    }

    /// Updates the results, and returns the checks to begin.
    fn update(
        &mut self,
        observed: &Observation,
        tablespaces: &[Tablespace],
        standstill: &Standstill,
    ) -> Vec<Check> {
        let now = observed.now;
        if now.since(std::mem::replace(&mut self.stepped_at, now)) > STALLED_MS {
            self.resumed_at = now;
        }
        let flushed = observed
            .probe()
            .and_then(|probe| probe.location.or(probe.received));
        if flushed.is_some() && flushed != self.flushed.0 {
            self.flushed = (flushed, now);
        }
        let committed = observed.probe().and_then(|probe| probe.committed);
        if committed.is_some() && committed != self.committed.0 {
            self.committed = (committed, now);
        }
        let wanted = self.wanted(observed, tablespaces, standstill);
        // A volume that has failed is tested until it works, even if the server was stopped because of it.
        self.checks.retain(|check, attempts| {
            let is_in_doubt = check.dir().is_some() && attempts.running.or(attempts.failed_since).is_some();
            wanted.contains(check) || is_in_doubt
        });
        for check in wanted {
            self.checks.entry(check).or_insert_with(|| Attempts {
                ended_at: now,
                ..Attempts::default()
            });
        }
        self.results = self.summarize(observed);
        let reports = observed
            .answer
            .digest
            .iter()
            .flat_map(|aged| aged.report.problems());
        let is_in_doubt = reports
            .chain(&self.results.problems)
            .any(|problem| problem.test == Test::Login && problem.for_ms < RECENT_MS);
        let has_bad_link = self.results.failure(&[Test::ReplicationLink], 0).is_some();
        let is_logged = self.logged >= LOGGED_AFTER;
        let mut due = Vec::new();
        for (check, attempts) in &mut self.checks {
            let pause_ms = match check {
                Check::Login(_) if is_in_doubt || !attempts.has_ended || !is_logged => LOGIN_MS,
                Check::Connect(..) | Check::Transfer(..) if !attempts.has_ended => 0,
                Check::Connect(..) if standstill.is_newly_starved(now) || has_bad_link => SHORT_MS,
                Check::Transfer(..) if attempts.failed_since.is_some() => SHORT_MS,
                Check::Connect(..) if !is_logged || observed.lacks_majority() => CONNECT_MS,
                Check::Login(_) | Check::Connect(..) | Check::Transfer(..) => LOGGED_MS,
                Check::Carrier => SHORT_MS,
                Check::WalDir(_) | Check::Volume(_) | Check::RaftDir(_) => WRITE_MS,
            };
            if attempts.running.is_none() && now.since(attempts.ended_at) >= pause_ms {
                attempts.running = Some(now);
                due.push(check.clone());
            }
        }
        due
    }

    /// The checks that apply now.
    fn wanted(
        &self,
        observed: &Observation,
        tablespaces: &[Tablespace],
        standstill: &Standstill,
    ) -> Vec<Check> {
        let mut checks = vec![Check::RaftDir(observed.config.raft.data_dir.clone())];
        checks.extend(observed.config.vip.as_ref().map(|_| Check::Carrier));
        let Some(section) = &observed.config.postgresql else {
            return checks;
        };
        if let Some(postmaster) = observed.guard.postmaster {
            checks.push(Check::WalDir(section.data_dir.join("pg_wal")));
            checks.push(Check::Volume(section.data_dir.clone()));
            checks.extend(tablespaces.iter().map(|(_, place)| Check::Volume(place.into())));
            checks.extend(accepts_logins(observed).then_some(Check::Login(postmaster)));
        }
        let streams =
            !observed.is_holder() && !observed.follows_archive() && observed.cascade_source().is_none();
        // Without a majority, only this test shows that an idle stream still works.
        let is_unverified =
            observed.lacks_majority() && observed.probe().is_some_and(|probe| probe.is_streaming());
        let agreed = if is_unverified {
            observed.agreed_primary()
        } else {
            None
        };
        let primary = observed.primary_endpoint(false).or(agreed.map(|(_, at)| at));
        let (true, Some(holder), Some(primary)) = (streams, observed.state.primacy.holder(), primary) else {
            return checks;
        };
        checks.extend(self.links(observed, Check::Connect, holder, &primary));
        if standstill.is_starved() && self.results.problems.iter().all(|it| it.test != Test::DataDisk) {
            checks.extend(self.links(observed, Check::Transfer, holder, &primary));
        }
        checks
    }

    /// This check of the link to the primary and, while that fails, of the links to the other standbys, which show whose fault it is.
    fn links(
        &self,
        observed: &Observation,
        check: fn(MemberName, Endpoint) -> Check,
        holder: &MemberName,
        primary: &Endpoint,
    ) -> Vec<Check> {
        let upstream = check(holder.clone(), primary.clone());
        let attempts = self.checks.get(&upstream);
        if attempts.is_none_or(|attempts| attempts.failed_since.is_none()) {
            return vec![upstream];
        }
        let others = observed.others().filter_map(|report| {
            let name = report.member();
            let runs = report.postgres.as_ref()?.state == PostgresState::Running;
            (runs && name != holder).then_some(check(name.clone(), report.info.postgres.clone()?))
        });
        others.chain([upstream]).collect()
    }

    fn summarize(&mut self, observed: &Observation) -> SelfTests {
        let now = observed.now;
        let elapsed = |since: Moment| now.since(since.max(self.resumed_at));
        let checked = self.checks.iter().filter_map(|(check, attempts)| {
            let hanging = attempts
                .running
                .filter(|begun| check.dir().is_some() && elapsed(*begun) > SLOW_WRITE_MS);
            let for_ms = elapsed(attempts.troubled_since.or(hanging)?);
            let progress = if matches!(check, Check::WalDir(_) | Check::Connect(..)) {
                self.flushed.1
            } else {
                Moment(0)
            };
            let worked_at = progress.max(attempts.queued_at);
            let failed_since = attempts.failed_since.or(hanging);
            let slow = || {
                check
                    .dir()
                    .map(|dir| format!("synced writes to {} are slow or do not complete", dir.display()))
            };
            Some(TestProblem {
                test: check.test(),
                peer: match check {
                    Check::Connect(peer, _) | Check::Transfer(peer, _) => Some(peer.clone()),
                    _ => None,
                },
                detail: attempts.detail.clone().or_else(slow)?,
                for_ms,
                failed_ms: failed_since.map_or(0, |since| elapsed(since.max(worked_at))),
                unnoticed_ms: failed_since.map_or(0, |since| {
                    since.since(worked_at.max(attempts.passed_at)).min(CONNECT_MS)
                }),
                is_error: attempts.errors >= 2,
            })
        });
        let hanging_since = if accepts_logins(observed) {
            observed.probed.hanging_since
        } else {
            None
        };
        let query = hanging_since.map(|since| TestProblem {
            test: Test::Query,
            peer: None,
            detail: match &observed.server.refuses_login {
                Some(why) => format!("the daemon has no working session left, and {why}"),
                None => "PostgreSQL does not respond to queries".to_owned(),
            },
            for_ms: elapsed(since),
            failed_ms: elapsed(since),
            unnoticed_ms: since.since(observed.probed.at),
            is_error: false,
        });
        let mut problems: Vec<TestProblem> = checked.chain(query).collect();
        // A server that is overloaded or hangs accepts no connections either, and has other limits.
        if !problems.iter().any(|it| Test::OF_THE_SERVER.contains(&it.test)) {
            problems.extend(unreachable_vip(observed));
        }
        let failed = problems
            .iter()
            .filter(|problem| problem.is_error || problem.has_failed_for(FAILED_MS));
        self.failed_at.extend(failed.map(|problem| (problem.test, now)));
        self.failed_at
            .retain(|test, at| now.since(*at) < test.limit_ms(&observed.settings));
        // With `synchronous_commit = off`, commits are acknowledged until the WAL buffers are full.
        let commits_unflushed = self.committed.1.since(self.flushed.1) > FAILED_MS / 2
            && now.since(self.committed.1) < Test::DataDisk.limit_ms(&observed.settings);
        SelfTests {
            still_commits: (now.since(self.flushed.1) < FAILED_MS || commits_unflushed)
                && problems.iter().any(|problem| problem.test == Test::DataDisk),
            problems,
            unproven: self.failed_at.keys().copied().collect(),
            has_primary_vip: observed
                .config
                .vip
                .as_ref()
                .is_some_and(|vip| vip.role == VipRole::Primary),
        }
    }
}

/// The part of [`Test::ClientLink`] that the other members run. They have already waited for a brief fault to end.
fn unreachable_vip(observed: &Observation) -> Option<TestProblem> {
    let failure = vip_reachability::attributed_to(&observed.config.name, observed.others())?;
    let for_ms = failure.for_ms.max(Test::ClientLink.limit_ms(&observed.settings));
    Some(TestProblem {
        test: Test::ClientLink,
        peer: None,
        detail: "the other members cannot connect to its virtual IP".to_owned(),
        for_ms,
        failed_ms: for_ms,
        unnoticed_ms: (failure.for_ms + vip_reachability::UNNOTICED_MS).saturating_sub(for_ms),
        is_error: false,
    })
}

/// Whether the running server has answered since its start, and is not shutting down.
fn accepts_logins(observed: &Observation) -> bool {
    observed.guard.postmaster.is_some()
        && observed.probe().is_some()
        && observed.probed.status != Some(ServerStatus::Stopping)
}
