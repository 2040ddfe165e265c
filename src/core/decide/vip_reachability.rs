//! Decides from one member's connection attempts whether the virtual IP is unreachable, and whether its holder is the cause
//! (`docs/design.md`, section 4).

use crate::cluster::{MemberName, Moment, Report, VipFailure};
use std::collections::BTreeSet;

/// A port is unreachable if attempts that began this far apart have failed, and all between them, ms. An attempt repeats its
/// connection for 600 ms, so the failure has lasted for 3 s. A link is renegotiated sooner.
const CONFIRMED_MS: u64 = 2_400;
/// A reported failure has lasted up to this much longer: the pause before its first attempt, and the duration of its last one; ms.
pub const UNNOTICED_MS: u64 = 2_000;

/// One attempt to connect to the virtual IP.
#[derive(Debug)]
pub struct Attempt {
    /// When it began.
    pub at: Moment,
    /// The member that has the address.
    pub holder: MemberName,
    /// The ports that did not respond, although they once did.
    pub lost: BTreeSet<u16>,
    /// Whether it included the clients' ports.
    pub is_complete: bool,
    /// The ports that responded on the own addresses of the remaining members; `None` if none of those is running.
    pub elsewhere: Option<BTreeSet<u16>>,
}

/// What the attempts so far have shown.
#[derive(Debug, Default)]
pub struct Reachability {
    holder: Option<MemberName>,
    /// Since when these ports have failed in every attempt.
    failing: Option<(Moment, BTreeSet<u16>)>,
    /// The holder of the last complete success, and the first one that was unreachable after it.
    reached: Option<MemberName>,
    first_unreachable: Option<MemberName>,
    failure: Option<VipFailure>,
}

impl Reachability {
    /// Applies an attempt.
    pub fn record(&mut self, attempt: Attempt) {
        let Attempt { at, holder, lost, .. } = attempt;
        if self.holder.replace(holder.clone()).as_ref() != Some(&holder) {
            self.failing = None;
        }
        self.failure = None;
        let (since, ports) = match self.failing.take() {
            Some((since, before)) if !before.is_disjoint(&lost) => (since, &before & &lost),
            _ => (at, lost),
        };
        if ports.is_empty() {
            if attempt.is_complete {
                (self.reached, self.first_unreachable) = (Some(holder), None);
            }
            return;
        }
        if at.since(since) >= CONFIRMED_MS {
            let has_working_link = match attempt.elsewhere {
                Some(responding) => !responding.is_disjoint(&ports),
                None => self.reached.as_ref().is_some_and(|previous| *previous != holder),
            };
            // A fault that has followed the address to another member is common to both.
            let is_first = *self.first_unreachable.get_or_insert_with(|| holder.clone()) == holder;
            self.failure = Some(VipFailure {
                holder,
                ports: ports.clone(),
                for_ms: at.since(since),
                is_holders_fault: has_working_link && is_first,
            });
        }
        self.failing = Some((since, ports));
    }

    /// No member reports the address. A confirmed failure remains, because an election uses it.
    pub fn interrupt(&mut self) {
        if self.failure.is_none() {
            self.failing = None;
        }
    }

    /// Whether the last attempt has failed.
    pub fn is_failing(&self) -> bool {
        self.failing.is_some()
    }

    /// Whether there have only been failures, and too few to confirm one.
    pub fn is_undecided(&self) -> bool {
        self.is_failing() && self.failure.is_none() && self.reached.is_none()
    }

    /// Whether the last complete success was on this holder.
    pub fn has_reached(&self, holder: &MemberName) -> bool {
        self.reached.as_ref() == Some(holder)
    }

    /// The confirmed failure, if any.
    pub fn failure(&self) -> Option<&VipFailure> {
        self.failure.as_ref()
    }
}

/// A failure that more than half of the other running members attribute to `holder`.
pub fn attributed_to<'a>(
    holder: &MemberName,
    others: impl Iterator<Item = &'a Report>,
) -> Option<&'a VipFailure> {
    let is_attributed = |failure: &&VipFailure| failure.holder == *holder && failure.is_holders_fault;
    let all: Vec<_> = others
        .map(|report| report.monitoring.vip_failure().filter(is_attributed))
        .collect();
    let mut agreeing = all.iter().flatten().copied();
    (2 * agreeing.clone().count() > all.len()).then(|| agreeing.next())?
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each word is an attempt, a second after the previous one: the holder, followed by the lost ports. `-` means that there is no holder.
    fn is_holders_fault(attempts: &str, elsewhere: Option<&[u16]>) -> Option<bool> {
        let mut reachability = Reachability::default();
        for (second, word) in (0..).zip(attempts.split(' ')) {
            match word.split_at(1) {
                ("-", _) => reachability.interrupt(),
                (holder, lost) => reachability.record(Attempt {
                    at: Moment(second * 1_000),
                    holder: holder.into(),
                    lost: lost.bytes().map(|digit| (digit - b'0').into()).collect(),
                    is_complete: true,
                    elsewhere: elsewhere.map(|ports| ports.iter().copied().collect()),
                }),
            }
        }
        reachability.failure().map(|failure| failure.is_holders_fault)
    }

    #[test]
    fn a_failure_is_attributed_to_the_holder_only_by_comparison_with_another_member() {
        let (all, other_port, alone) = (Some(&[1, 2][..]), Some(&[2][..]), None);
        for (case, attempts, elsewhere, expected) in [
            ("a lasting fault", "a a1 a1 a1 a1", all, Some(true)),
            ("a brief fault", "a a1 a1 a1", all, None),
            ("packet loss", "a a1 a12 a2 a12 a1", all, None),
            ("a stalled holder", "a a1 a1 - - a1", all, None),
            ("an election", "a a1 a1 a1 a1 -", all, Some(true)),
            ("a repair", "a a1 a1 a1 a1 a", all, None),
            (
                "the same firewall everywhere",
                "a a1 a1 a1 a1",
                other_port,
                Some(false),
            ),
            (
                "it follows the address",
                "a a1 a1 a1 a1 b1 b1 b1 b1",
                all,
                Some(false),
            ),
            ("a later fault", "a a1 a1 a1 a1 b b1 b1 b1 b1", all, Some(true)),
            ("either of two links", "a a1 a1 a1 a1", alone, Some(false)),
            (
                "it began with a failover",
                "a a1 - b1 b1 b1 b1",
                alone,
                Some(true),
            ),
        ] {
            assert_eq!(is_holders_fault(attempts, elsewhere), expected, "{case}");
        }
    }
}
