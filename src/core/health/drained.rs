//! A drained member causes no condition, until its drain has lasted so long that it seems forgotten.

use super::{Evidence, failover::duration};
use crate::cluster::{Code, Condition, Drain, MemberName};

/// How long an operator's drain is expected to last at most, and how long a reboot, ms.
const MAINTENANCE_MS: u64 = 3_600_000;
const REBOOT_MS: u64 = 900_000;

/// How long a drain has lasted, and whether that is too long. A time in the future counts like one in the past.
fn age_ms(evidence: &Evidence<'_>, drain: &Drain) -> (u64, bool) {
    let age_ms = drain.since_ms.abs_diff(evidence.facts.last_seen_s * 1_000);
    let limit_ms = if drain.until_restart_of.is_some() {
        REBOOT_MS
    } else {
        MAINTENANCE_MS
    };
    (age_ms, age_ms >= limit_ms)
}

/// Whether the cluster is meant to work without this member now.
pub(super) fn is_excused(evidence: &Evidence<'_>, name: &MemberName) -> bool {
    let facts = evidence.facts;
    let is_primary = facts
        .state
        .primacy
        .last()
        .is_some_and(|(primary, _)| primary == name);
    let is_expected = |drain| !age_ms(evidence, drain).1;
    evidence.is_current && !is_primary && facts.settings.drained.get(name).is_some_and(is_expected)
}

/// Removes the conditions that follow from a drain, and reports the drains that seem forgotten.
pub(super) fn check(evidence: &Evidence<'_>, found: &mut Vec<Condition>) {
    let drained = &evidence.facts.settings.drained;
    let holds_vip = |name: &MemberName| {
        let vip = evidence
            .reports
            .get(name)
            .and_then(|report| report.monitoring.vip);
        vip.is_some_and(|(_, is_here)| is_here)
    };
    let is_own = |name: &MemberName| is_excused(evidence, name) && !holds_vip(name);
    let is_short_of_one = drained.keys().any(|name| is_excused(evidence, name));
    found.retain(|condition| match condition.code {
        Code::SynchronousStandbyMissing => !is_short_of_one,
        _ => !condition.member.as_ref().is_some_and(is_own),
    });
    for (name, drain) in drained {
        if let (age_ms, true) = age_ms(evidence, drain)
            && evidence.is_current
        {
            let hint = match drain.until_restart_of {
                Some(_) => "start its daemon".to_owned(),
                None => format!(
                    "run `matriarch undrain {}` after the maintenance",
                    crate::text::shell_word(name.as_str())
                ),
            };
            let text = format!(
                "it has been drained for {}. Hint: {hint}",
                duration(age_ms / 1_000)
            );
            found.push(Condition::new(Code::NotPromotable, text).on(name));
        }
    }
}
