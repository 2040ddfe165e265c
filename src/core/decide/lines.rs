//! Patroni's log messages for this node's state, because scripts search for them. Each is logged once, when it
//! becomes true, and not every `loop_wait`.

use super::view::last_lsn;
use crate::cluster::{Lsn, MemberName, Origin, PostgresReport, Report, Settings, State};

/// What a node does when it has no action to take.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum IdleRole<'a> {
    /// Runs the primary.
    Primary,
    /// Leads a standby cluster.
    StandbyLeader,
    /// Streams from this member.
    Standby(&'a MemberName),
    /// Waits for another node to create the database cluster.
    AwaitingBootstrap,
}

/// Patroni's "no action" message.
pub fn calm(me: &MemberName, calm: IdleRole<'_>, paused: bool) -> String {
    let prefix = if paused { "PAUSE: " } else { "" };
    match calm {
        IdleRole::Primary => format!("{prefix}no action. I am ({me}), the leader with the lock"),
        IdleRole::StandbyLeader => {
            format!("{prefix}no action. I am ({me}), the standby leader with the lock")
        }
        IdleRole::Standby(leader) => {
            format!("{prefix}no action. I am ({me}), a secondary, and following a leader ({leader})")
        }
        IdleRole::AwaitingBootstrap => format!("{prefix}waiting for leader to bootstrap"),
    }
}

/// Patroni's message of a member that may never be promoted, while no member is primary.
pub const NOT_ALLOWED: &str = "following a different leader because I am not allowed to promote";

/// Patroni's messages on why this node was not promoted when the primary `before` was lost. Empty if no other member
/// was promoted, or if this node is a witness or was that primary.
pub fn not_me<'a>(
    me: &MemberName,
    before: &MemberName,
    state: &State,
    settings: &Settings,
    reports: impl Iterator<Item = &'a Report> + Clone,
) -> Vec<String> {
    let Some((winner, _)) = state.primacy.held().filter(|(winner, _)| *winner != me) else {
        return Vec::new();
    };
    let is_promotion = matches!(state.primacy.origin(), Some((Origin::Promotion, _)));
    let member = |name: &MemberName| state.member(name).filter(|member| !member.is_witness());
    let (Some(mine), Some(theirs)) = (member(me), member(winner)) else {
        return Vec::new();
    };
    if !is_promotion || before == me || before == winner {
        return Vec::new();
    }
    let mine = &mine.info.tags;
    let theirs = &theirs.info.tags;
    if !mine.allow_promotion() {
        return vec![NOT_ALLOWED.to_owned()];
    }
    let postgres = |name: &MemberName| {
        let report = reports.clone().find(|report| report.member() == name);
        report.and_then(|report| report.postgres.as_ref())
    };
    let place = |postgres: &PostgresReport| postgres.location.max(last_lsn(postgres));
    let at = |name: &MemberName| postgres(name).and_then(place).unwrap_or(Lsn(0));
    let own = at(me);
    let best = at(winner);
    let last = at(before);
    let priority = mine.failover_priority;
    let other = theirs.failover_priority;
    let mut lines = Vec::new();
    if own.behind(last) > settings.maximum_lag_on_failover {
        lines.push("My wal position exceeds maximum replication lag".to_owned());
    } else if own < best {
        lines.push(format!("Wal position of {winner} is ahead of my wal position"));
    } else if priority < other {
        lines.push(format!(
            "{winner} has equally tolerable WAL position and priority {other}, while this node has priority {priority}"
        ));
    }
    lines.push("following a different leader because i am not the healthiest node".to_owned());
    lines
}

#[cfg(test)]
mod tests {
    use super::super::script::Scenario;
    use super::*;

    fn name(text: &str) -> MemberName {
        MemberName::from(text)
    }

    /// What member c logs after this script, in which a was primary.
    fn lines_of_c(script: &str) -> Vec<String> {
        let mut scenario = Scenario::healthy_cluster(&["a", "b", "c"]);
        for line in script.lines() {
            scenario.apply_line(line.trim());
        }
        let reports = scenario.heard.values().map(|received| &received.report);
        not_me(
            &name("c"),
            &name("a"),
            &scenario.state,
            &scenario.settings,
            reports,
        )
    }

    #[test]
    fn a_node_that_was_not_promoted_logs_the_reason() {
        const LAST: &str = "following a different leader because i am not the healthiest node";
        const WON: &str = "primacy: b epoch=2 promotion timeline=2";
        let after = |script: &str| lines_of_c(&format!("{script}\n{WON}"));
        assert_eq!(after(""), [LAST]);
        assert_eq!(
            after("c: received=0/4FFF000 replayed=0/4FFF000"),
            ["Wal position of b is ahead of my wal position", LAST]
        );
        assert_eq!(
            after("c: received=0/4000000 replayed=0/4000000"),
            ["My wal position exceeds maximum replication lag", LAST]
        );
        assert_eq!(
            after("b: priority=2"),
            [
                "b has equally tolerable WAL position and priority 2, while this node has priority 1",
                LAST
            ]
        );
        assert_eq!(
            after("c: nofailover"),
            ["following a different leader because I am not allowed to promote"]
        );
        for quiet in [
            "",
            "primacy: a epoch=2 restart",
            "primacy: c epoch=2 promotion timeline=2",
            "c: witness\nprimacy: b epoch=2 promotion timeline=2",
        ] {
            assert_eq!(lines_of_c(quiet), Vec::<String>::new(), "{quiet}");
        }
    }

    #[test]
    fn calm_sentences() {
        let me = name("b");
        let other = name("a");
        assert_eq!(
            calm(&me, IdleRole::Primary, false),
            "no action. I am (b), the leader with the lock"
        );
        assert_eq!(
            calm(&me, IdleRole::Standby(&other), true),
            "PAUSE: no action. I am (b), a secondary, and following a leader (a)"
        );
        assert_eq!(
            calm(&me, IdleRole::AwaitingBootstrap, false),
            "waiting for leader to bootstrap"
        );
    }
}
