//! The conditions for the members' self-tests, which are the evidence on which roles move.

use super::Evidence;
use super::failover::duration;
use crate::cluster::{Code, Condition, LASTING_MS, Report, Test};

pub(super) fn check_member(evidence: &Evidence<'_>, report: &Report, found: &mut Vec<Condition>) {
    let is_leader = evidence.is_leader(report);
    for problem in report.problems() {
        let has_failed = problem.has_failed_for(LASTING_MS);
        let (code, is_critical) = match problem.test {
            Test::ClientLink if problem.is_error => (
                Code::ClientLinkDown,
                report.monitoring.vip.is_some_and(|(_, is_here)| is_here),
            ),
            _ if problem.for_ms < LASTING_MS && !has_failed => continue,
            Test::DataDisk | Test::RaftDisk if !has_failed => (Code::DiskSlow, false),
            Test::DataDisk => (Code::DiskFailing, is_leader),
            Test::RaftDisk => (Code::DiskFailing, false),
            Test::Login => (Code::ConnectionsFailing, is_leader),
            Test::ReplicationLink => (Code::ReplicationLinkDown, false),
            // A server that does not respond to queries is reported as down.
            Test::Query | Test::ClientLink | Test::Other => continue,
        };
        let text = format!("{} (for {})", problem.detail, duration(problem.for_ms / 1_000));
        found.push(Condition::new(code, text).critical_if(is_critical));
    }
}
