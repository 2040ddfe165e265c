//! The results of a member's self-tests, which show whether it can do the work of a role (`docs/design.md`, section 4).

use super::ids::MemberName;
use super::report::Report;
use super::settings::Settings;
use serde::{Deserialize, Serialize};

/// A test without a success for this long has failed, milliseconds. This only prevents a member from taking a role.
pub const FAILED_MS: u64 = 2_000;
/// After this time a failure costs the roles that move at no cost to writing clients, and slowness is reported, milliseconds.
pub const LASTING_MS: u64 = 5_000;
/// How long the interface of the virtual IP may be down before the address moves, milliseconds. A link is renegotiated sooner.
const CARRIER_MS: u64 = 3_500;
/// The time within which every member has begun a write and reported that it hangs, if all disks stall together, milliseconds.
const COMMON_STALL_MS: u64 = 3_000;

/// A kind of self-test.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Test {
    /// A synced write on each volume of the running server. Other writes that its device completes count as a success, as does
    /// advancing WAL for the volume of pg_wal.
    DataDisk,
    /// A synced write on the volume of the Raft directory.
    RaftDisk,
    /// A query on an existing connection.
    Query,
    /// A new connection. A refusal for load or authentication counts as a success.
    Login,
    /// The interface of the virtual IP has a carrier, and the other members can connect to that address while this one has it.
    ClientLink,
    /// A standby's TCP connection to the primary's PostgreSQL and, while that fails, to that of the other standbys. Received WAL counts as
    /// a success. If WAL that the primary has does not arrive, the connection must also carry full-sized packets.
    ReplicationLink,
    /// A test of a newer version.
    #[serde(other)]
    Other,
}

impl Test {
    /// The tests of what every primary needs.
    pub const OF_A_PRIMARY: [Self; 4] = [Self::DataDisk, Self::RaftDisk, Self::Query, Self::Login];
    /// The tests of the disks.
    pub const OF_DISKS: [Self; 2] = [Self::DataDisk, Self::RaftDisk];
    /// The tests of the server's processes, whose failure a restart may cure.
    pub const OF_THE_SERVER: [Self; 2] = [Self::Query, Self::Login];

    /// How long the primary or the holder of the virtual IP must have failed it, and its successor must have passed it, milliseconds.
    pub fn limit_ms(self, settings: &Settings) -> u64 {
        match (self, settings.primary_hang_timeout_ms) {
            (Self::ClientLink, _) => CARRIER_MS,
            (_, 0) => LASTING_MS,
            (Self::DataDisk, limit_ms) => limit_ms.max(COMMON_STALL_MS),
            (_, limit_ms) => limit_ms,
        }
    }
}

/// A self-test that is slow or fails.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TestProblem {
    /// The test.
    pub test: Test,
    /// The member that could not be reached, for [`Test::ReplicationLink`].
    pub peer: Option<MemberName>,
    /// What is wrong, as a sentence without a duration.
    pub detail: String,
    /// How long it has been slow or has failed, milliseconds.
    pub for_ms: u64,
    /// How long it has had no success, milliseconds; zero if it is only slow.
    pub failed_ms: u64,
    /// How much earlier than that the fault may have begun, because the test runs at intervals; milliseconds, only for display.
    #[serde(default)]
    pub unnoticed_ms: u64,
    /// The last two attempts returned an error. Otherwise they did not end.
    pub is_error: bool,
}

impl TestProblem {
    /// Whether it has failed for `ms`. Repeated errors of a disk are definite, and count at once.
    pub fn has_failed_for(&self, ms: u64) -> bool {
        self.failed_ms >= ms.max(1) || (self.is_error && Test::OF_DISKS.contains(&self.test))
    }
}

/// The self-tests of one member.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct SelfTests {
    /// The current problems.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub problems: Vec<TestProblem>,
    /// The tests that have not passed throughout their [limit](Test::limit_ms), as after a failure or the start of the daemon.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub unproven: Vec<Test>,
    /// Its clients reach the primary through a virtual IP with `role: primary`.
    pub has_primary_vip: bool,
    /// A data disk has a problem, but WAL has been flushed within [`FAILED_MS`], or transactions end without waiting for that.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub still_commits: bool,
}

impl SelfTests {
    /// Those of a member that has run none: it neither fails nor passes any.
    pub fn untested() -> Self {
        Self {
            unproven: [
                &Test::OF_A_PRIMARY[..],
                &[Test::ClientLink, Test::ReplicationLink],
            ]
            .concat(),
            ..Self::default()
        }
    }

    /// Reads the field of a report, which is `null` in the first one of version 0.10.0.
    pub(super) fn or_untested<'de, D: serde::Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
        Ok(Option::deserialize(from)?.unwrap_or_else(Self::untested))
    }

    /// The first of these tests that has failed for `ms`.
    pub fn failure(&self, tests: &[Test], ms: u64) -> Option<&TestProblem> {
        let mut problems = self.problems.iter();
        problems.find(|problem| tests.contains(&problem.test) && problem.has_failed_for(ms))
    }
}

impl Report {
    /// The problems of its self-tests.
    pub fn problems(&self) -> impl Iterator<Item = &TestProblem> {
        self.self_tests.problems.iter()
    }

    /// See [`SelfTests::failure`].
    pub fn failure(&self, tests: &[Test], ms: u64) -> Option<&TestProblem> {
        self.self_tests.failure(tests, ms)
    }

    /// Whether it runs this test, and has passed it throughout its limit.
    pub fn passes(&self, test: Test) -> bool {
        let runs = match test {
            Test::RaftDisk => true,
            Test::ClientLink => self.monitoring.vip.is_some(),
            _ => self
                .postgres
                .as_ref()
                .is_some_and(|postgres| postgres.state == super::PostgresState::Running),
        };
        runs && !self.self_tests.unproven.contains(&test)
    }

    /// Whether this voter has answered none of the member's last `count` reports in time, of at most 32.
    pub fn is_unanswered_by(&self, voter: u64, count: u32) -> bool {
        self.late_responses
            .get(&voter)
            .is_some_and(|bits| bits.trailing_ones() >= count)
    }

    /// The rule for every role: the test among `tests` that it has failed for `ms` while one of the `others` has passed it.
    pub fn gives_way<'a>(
        &self,
        tests: &[Test],
        ms: u64,
        others: impl IntoIterator<Item = &'a Report> + Clone,
    ) -> Option<&TestProblem> {
        self.problems().find(|problem| {
            let passes = |other: &Report| other.member() != self.member() && other.passes(problem.test);
            tests.contains(&problem.test)
                && problem.has_failed_for(ms)
                && others.clone().into_iter().any(passes)
        })
    }

    /// Whether a standby should get no new readers, because they would wait, read ever older rows, meet damaged data, or be cut off.
    pub fn sheds_readers(&self, facts: &super::Facts) -> bool {
        let members = &facts.members;
        let is_drained = facts.settings.drained.contains_key(self.member());
        let recent = members
            .iter()
            .filter(|aged| aged.age_ms < super::Facts::SILENT_MS);
        let is_intact = |aged: &super::AgedReport| {
            let measured = aged.report.monitoring.measurements.as_ref();
            measured.is_some_and(|all| all.scrub.as_ref().is_some_and(|it| it.damage.is_none()))
        };
        let is_damaged = self.monitoring.has_damaged_data() && recent.clone().any(is_intact);
        self.postgres.as_ref().is_some_and(|postgres| {
            postgres.is_isolated || (postgres.is_standby() && (is_damaged || is_drained))
        }) || self
            .gives_way(
                &[Test::DataDisk, Test::Login],
                LASTING_MS,
                recent.map(|aged| &aged.report),
            )
            .is_some()
    }
}
