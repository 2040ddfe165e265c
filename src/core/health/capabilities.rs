//! Shows the members' capabilities: the conditions for their failures, and how recently their data was scrubbed.

use super::{Evidence, failover::duration, measurements, running};
use crate::cluster::{Code, Condition, Report};

/// Reports each failure that has no other condition.
pub(super) fn check_member(evidence: &Evidence<'_>, report: &Report, found: &mut Vec<Condition>) {
    let is_leader = evidence.is_leader(report);
    for defect in evidence.capabilities().defects(report) {
        let Some(code) = defect.code else { continue };
        let is_critical = match code {
            Code::CannotServe if !report.info.tags.allow_promotion() && !is_leader => continue,
            Code::DatabaseUnusable | Code::DataDamaged => is_leader,
            _ => false,
        };
        let usual = Condition::quoting(code, defect.text).critical_if(is_critical);
        found.push(Condition {
            hint: defect.hint.unwrap_or(usual.hint),
            severity: defect.severity.unwrap_or(usual.severity),
            ..usual
        });
    }
}

/// The state of a member's scrubs, for display; `None` without a running server.
pub(super) fn scrub_summary(report: &Report) -> Option<String> {
    let scrub = running(report).and(measurements(report))?.scrub.as_ref()?;
    let age_ms = scrub
        .finished_ms
        .zip(report.sent_wall_ms)
        .map(|(at, now)| now.saturating_sub(at));
    let mut text = match age_ms {
        _ if scrub.damage.is_some() => "damaged".to_owned(),
        Some(age_ms) => format!("scrubbed {} ago", duration(age_ms / 1_000)),
        None => "not scrubbed".to_owned(),
    };
    match &scrub.obstacle {
        _ if scrub.is_running => text.push_str(" (running)"),
        Some(why) => text += &format!(" ({why})"),
        None => {}
    }
    Some(text)
}
