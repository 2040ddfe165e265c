//! The history of promotions and of other changes of primacy.

use super::command::{Act, Command};
use super::ids::{Epoch, Incarnation, MemberName};
use super::known_rule::KnownRule;
use super::primacy::Origin;
use super::state::State;
use super::wal::{Lsn, Timeline};
use serde::{Deserialize, Serialize};

/// One promotion: `parent` ended at `switch`, where `timeline` began.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Promotion {
    /// The new timeline.
    pub timeline: Timeline,
    /// The timeline it forked from.
    pub parent: Timeline,
    /// WAL position of the fork.
    pub switch: Lsn,
    /// The promoted member.
    pub member: MemberName,
    /// The copy of the data that was promoted.
    pub incarnation: Option<Incarnation>,
    /// The epoch of the promotion.
    pub epoch: Epoch,
    /// Name of the rule that decided it.
    pub rule: String,
    /// Wall-clock time of the decision, milliseconds since 1970; for people, never compared.
    pub at_ms: u64,
}

impl Promotion {
    /// Whether it has put a restored copy into production, or has undone that.
    pub fn is_restore(&self) -> bool {
        KnownRule::named(&self.rule) == Some(KnownRule::Restore)
    }
}

/// A change of primacy and the rule that decided it, for people.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Event {
    /// The revision that made the change.
    pub revision: u64,
    /// The epoch after the change.
    pub epoch: Epoch,
    /// The holder of primacy after the change.
    pub member: Option<MemberName>,
    /// Name of the rule.
    pub rule: String,
    /// The rule's reason.
    pub reason: String,
    /// Wall-clock time, milliseconds since 1970.
    pub at_ms: u64,
    /// Set if a primary takes the place of an earlier one, or restarts. Events that version 0.9.0 stored lack it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub change: Option<PrimaryChange>,
}

/// What an operator asks about a change of primary. No decision depends on it, except that `from` names the former primary.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct PrimaryChange {
    /// The former primary; the same member after a restart.
    pub from: MemberName,
    /// Whether an operator or a procedure has asked for it.
    pub is_planned: bool,
    /// Whether it is the crash of `matriarch drill`.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_drill: bool,
    /// What has started it.
    pub cause: String,
    /// Whether the new primary may lack commits that the former one has acknowledged.
    pub may_lose_commits: bool,
    /// For how long no primary accepted clients, milliseconds; `None` until the new primary has reported it, or if it could not measure it.
    pub pause_ms: Option<u64>,
}

/// Why the switchover or failover in [`State::switchover`] was requested.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct SwitchoverCause {
    /// The rule that requested it.
    pub rule: String,
    /// Its reason.
    pub reason: String,
}

impl State {
    /// The elections since the last primary that is known to have reached its timeline, oldest first.
    pub fn unconfirmed_elections(&self) -> Vec<&Event> {
        let confirmed = self.timelines.last().map(|last| last.epoch).unwrap_or_default();
        // Fences have no member; a bootstrap's end and a standby leader's events have no change.
        let epochs = self.events.iter().rev().filter(|event| event.member.is_some());
        let mut later: Vec<&Event> = epochs
            .take_while(|event| event.epoch > confirmed && event.change.is_some())
            .collect();
        later.reverse();
        let is_restart =
            |event: &&Event| event.change.as_ref().map(|change| &change.from) == event.member.as_ref();
        later.into_iter().skip_while(is_restart).collect()
    }
}

impl Event {
    /// Whether the rule of this election promotes only a standby that has all WAL of the stopped primary.
    pub fn has_all_wal(&self) -> bool {
        KnownRule::named(&self.rule).is_some_and(KnownRule::needs_all_wal)
    }

    /// Whether an operator has abandoned the other members, which may have gone on.
    pub fn is_recovery(&self) -> bool {
        KnownRule::named(&self.rule) == Some(KnownRule::Recovered)
    }

    /// The change in one line, such as `failover from a to b: ...; no acknowledged commit was lost`.
    pub fn describe_change(&self) -> Option<String> {
        let change = self.change.as_ref()?;
        Some(format!(
            "{}: {}; {}; {}",
            self.title()?,
            change.cause,
            change.pause(),
            change.loss()
        ))
    }

    /// The kind of the change, and its members.
    pub fn title(&self) -> Option<String> {
        let (PrimaryChange { from, is_planned, .. }, to) = (self.change.as_ref()?, self.member.as_ref()?);
        Some(match (from == to, is_planned) {
            (true, true) => format!("restart of {to}"),
            (true, false) => format!("unplanned restart of {to}"),
            (false, true) => format!("switchover from {from} to {to}"),
            (false, false) => format!("failover from {from} to {to}"),
        })
    }
}

impl PrimaryChange {
    /// How long writes paused, for display.
    pub fn pause(&self) -> String {
        self.pause_ms
            .map_or("the write pause was not measured".to_owned(), |ms| {
                format!("no primary accepted writes for up to {:.1} s", ms as f64 / 1e3)
            })
    }

    /// Whether commits could be lost, for display.
    pub fn loss(&self) -> &'static str {
        if self.may_lose_commits {
            "acknowledged commits may have been lost"
        } else {
            "no acknowledged commit was lost"
        }
    }
}

/// Adds what `command` has done to the history. It is called only for a command that changes the state otherwise, so the revisions are the
/// same in every version.
pub(super) fn record(old: &State, new: &mut State, command: &Command) {
    let asked = |state: &State| state.switchover.as_ref().map(|switchover| switchover.asked);
    if asked(new) != asked(old) {
        new.switchover_cause = asked(new).map(|_| SwitchoverCause {
            rule: command.rule.clone(),
            reason: command.reason.clone(),
        });
    }
    for (epoch, ms) in &command.write_pauses {
        new.set_write_pause(*epoch, *ms);
    }
    if new.primacy == old.primacy {
        return;
    }
    new.events.push(Event {
        revision: new.revision.0,
        epoch: new.epoch,
        member: new.primacy.holder().cloned(),
        rule: command.rule.clone(),
        reason: command.reason.clone(),
        at_ms: command.at_ms,
        change: change(old, new, command),
    });
    let excess = new.events.len().saturating_sub(State::EVENTS);
    new.events.drain(..excess);
}

/// `synchronous_commit` in the dynamic configuration, in lower case. An unreadable configuration counts as the weakest value.
fn synchronous_commit(config: &str) -> String {
    let Ok(config) = serde_json::from_str::<serde_json::Value>(config) else {
        return "off".to_owned();
    };
    let value = config.pointer("/postgresql/parameters/synchronous_commit");
    value.map_or("on".to_owned(), |value| {
        value.to_string().trim_matches('"').to_ascii_lowercase()
    })
}

fn change(old: &State, new: &State, command: &Command) -> Option<PrimaryChange> {
    if new.epoch <= old.epoch || new.primacy.held().is_none() || new.primacy.is_standby() {
        return None;
    }
    let (from, _) = old.primacy.last()?;
    let (origin, _) = new.primacy.origin()?;
    let begun = old.switchover.as_ref().filter(|asked| asked.under_way.is_some());
    let requested = begun.and(old.switchover_cause.as_ref());
    let fence = old.events.last().filter(|event| event.member.is_none());
    let is_procedure = matches!(
        command.act,
        Act::Procedure { .. } | Act::Restore { .. } | Act::ChangeVersion { .. }
    );
    let rule = KnownRule::named(&command.rule);
    let is_planned = match (begun, requested) {
        (Some(asked), Some(cause)) => {
            !asked.failover && KnownRule::named(&cause.rule) != Some(KnownRule::Impaired) && fence.is_none()
        }
        _ => is_procedure || rule == Some(KnownRule::RestartRequested) || old.primacy.is_standby(),
    };
    let commits = synchronous_commit(&old.config);
    let may_lose_commits = match origin {
        _ if new.last_restore().is_some_and(|last| last.epoch == new.epoch) => true,
        _ if !is_planned && command.had_weak_commits => true,
        _ if is_procedure && old.upgrade().is_some_and(|it| !it.accepted_tables.is_empty()) => true,
        // Without a token, the end of the other cluster's WAL is unknown.
        _ if old.primacy.is_standby() => old.inherited_wal.is_none(),
        Origin::Restart => !is_planned && matches!(commits.as_str(), "off" | "false" | "no" | "0"),
        Origin::Promotion if !is_planned && !super::waits_for_standbys(&commits) => true,
        Origin::Promotion if rule.is_some_and(KnownRule::needs_all_wal) => false,
        Origin::Promotion => !old.sync.is_on() || begun.is_some_and(|asked| asked.accept_loss),
        _ => false,
    };
    let causes = [
        requested.map(|cause| &cause.reason),
        fence.map(|event| &event.reason),
    ];
    // The reason of a fence ends with the step that it takes.
    let causes = causes
        .into_iter()
        .flatten()
        .filter_map(|reason| reason.split("; disconnecting").next());
    let mut causes: Vec<&str> = causes.collect();
    // An attempt to replace the primary does not explain why it has remained.
    if causes.is_empty() || origin == Origin::Restart {
        causes.push(&command.reason);
    }
    if command.is_drill {
        causes.insert(0, "a drill");
    }
    Some(PrimaryChange {
        from: from.clone(),
        is_planned,
        is_drill: command.is_drill,
        cause: causes.join("; "),
        may_lose_commits,
        pause_ms: None,
    })
}

impl State {
    /// The change of primary with which this epoch began.
    pub fn change_of(&self, epoch: Epoch) -> Option<&Event> {
        let earlier = self.events.iter().rev().take_while(|event| event.epoch >= epoch);
        earlier
            .filter(|event| event.change.is_some())
            .find(|event| event.epoch == epoch)
    }

    fn set_write_pause(&mut self, epoch: Epoch, ms: u64) {
        let events = self
            .events
            .iter_mut()
            .rev()
            .take_while(|event| event.epoch >= epoch);
        if let Some(change) = events
            .filter(|event| event.epoch == epoch)
            .find_map(|event| event.change.as_mut())
        {
            change.pause_ms = Some(ms);
        }
    }
}

/// A timeline, and what distinguishes it from others with the same ID. The data directory records the last one that it has reached.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Lineage {
    /// The timeline.
    pub timeline: Timeline,
    /// Derived from the entry of the Raft log that began it.
    pub id: u64,
}

impl Lineage {
    /// Stands for a record that cannot be read. It differs from every lineage of a cluster.
    pub fn unknown(timeline: Timeline) -> Self {
        Self {
            timeline,
            id: u64::MAX,
        }
    }
}
