//! Random scenarios in the scripts' language: a failing property test prints a script that can be kept.

use super::script::Scenario;
use crate::cluster::{Command, Outcome, Revision, Vote, apply};
use proptest::prelude::*;

/// Statements about a member that holds data.
const MEMBER_STATEMENTS: &[&str] = &[
    "age=0",
    "age=600",
    "age=601",
    "followed=0",
    "followed=9999",
    "followed=10000",
    "fit",
    "unfit=away",
    "nofailover",
    "priority=0",
    "priority=2",
    "ended=0 end=1@0/5000100",
    "ended=1",
    "ended=1 end=1@0/5000100",
    "ended=2 end=2@0/5000200",
    "ended=3 end=1@0/4FFFFFF",
    "holding=1",
    "holding=2",
    "holding=3",
    "none",
    "unpromotable=broken",
    "unpromotable=no",
    "full-of-wal",
    "incarnation=9",
    "up=replica",
    "up=primary",
    "starting",
    "down",
    "timeline=1",
    "timeline=2",
    "timeline=3",
    "at=0/5000200",
    "at=0/6000000",
    "received=0/5000200",
    "received=0/5100000",
    "replayed=0/5000200",
    "received=0/4E00000 replayed=0/4E00000",
    "nowhere",
    "cut",
    "streams",
    "streamed=none",
    "streamed=1",
    "streamed=2",
    "offer",
    "offer=0",
    "offer=77",
    "offer=78",
    "fork=2<1@0/5000000",
    "fork=3<2@0/5000200",
];

/// Statements about the cluster, its settings and the time.
const CLUSTER_STATEMENTS: &[&str] = &[
    "time: +1",
    "time: +599",
    "time: +1000",
    "time: +2119",
    "time: +2120",
    "time: +30400",
    "time: +300000",
    "time: leads=0",
    "time: leads=2119",
    "time: leads=2120",
    "time: granted=never",
    "time: granted=0",
    "time: granted=2119",
    "time: held=0",
    "time: ttl=0",
    "switchover: to=b begun=1/b",
    "switchover: begun=2/c",
    "switchover: failover to=c begun=1/c",
    "switchover: failover to=b begun=2/b loss",
    "switchover: from=a to=b in=0",
    "switchover: from=b in=-1000",
    "cluster: pause=on",
    "cluster: pause=7",
    "receive: a b c",
    "receive: b c",
    "cluster: ttl=2000 waits=30000",
    "cluster: ttl=2000 waits=2500",
    "settings: maximum_lag_on_failover=0",
    "settings: primary_start_timeout_s=1",
    "settings: report_interval_ms=1000",
    "primacy: a epoch=2 restart timeline=1",
    "primacy: b epoch=2 promotion timeline=2",
    "primacy: c epoch=2 promotion timeline=2",
    "primacy: c epoch=3 promotion timeline=3",
];

/// Statements about the local node.
const LOCAL_STATEMENTS: &[&str] = &[
    "local: me=a",
    "local: me=b",
    "local: me=c",
    "local: data=unknown",
    "local: data=absent",
    "local: data=unread",
    "local: data=1@0/5000000",
    "local: data=1@0/5000001",
    "local: data=2@0/5000100",
    "local: data=3@0/5000100",
    "local: alien=8",
    "local: broken=torn",
    "local: down",
    "local: ending",
    "local: up",
    "local: up=primary",
    "local: up=replica",
    "local: up=demoted",
    "local: used=0",
    "local: used=1",
    "local: used=2",
    "local: used=3",
    "local: running=none",
    "local: running=1",
    "local: running=2",
    "local: lease=1",
    "local: lease=2",
    "local: lease=3",
    "local: left=0",
    "local: left=500",
    "local: left=501",
    "local: left=2000",
    "local: leaving",
];

/// Initial scenarios; `d` is a witness.
const INITIAL_SCENARIOS: &[&str] = &[
    "members: a b c d",
    "members: a b c d",
    "members: a b c d",
    "empty: a b c d",
    "empty: a b c d\ncluster: ttl=2000 waits=2000\nprimacy: a epoch=1 bootstrap",
];

/// Completed promotions, so that the following statements are evaluated on their timeline.
const HISTORIES: &[&str] = &[
    "",
    "",
    "primacy: b epoch=2 promotion timeline=2\ncluster: history=2<1@0/5000000",
    "primacy: b epoch=2 promotion timeline=2\ncluster: history=2<1@0/5000000\nb: up=primary timeline=2 holding=2\n\
     c: timeline=2 streamed=2",
];

/// A script with up to 23 statements about the cluster and 11 about the local node.
pub(crate) fn any_script() -> impl Strategy<Value = String> {
    let member = (
        prop::sample::select(vec!["a", "b", "c"]),
        prop::sample::select(MEMBER_STATEMENTS),
    )
        .prop_map(|(name, words)| format!("{name}: {words}"));
    let rest = prop::sample::select(CLUSTER_STATEMENTS).prop_map(str::to_owned);
    let line = prop_oneof![3 => member, 1 => rest];
    let itself = prop::sample::select(LOCAL_STATEMENTS).prop_map(str::to_owned);
    (
        prop::sample::select(INITIAL_SCENARIOS),
        prop::sample::select(HISTORIES),
        prop::collection::vec(line, 0..24),
        prop::collection::vec(itself, 0..12),
    )
        .prop_map(|(beginning, history, lines, own)| {
            let history = if beginning.starts_with("members") {
                history
            } else {
                ""
            };
            let lines = lines.join("\n");
            let own = own.join("\n");
            format!("{beginning}\n{history}\nd: witness\n{lines}\n{own}\n")
        })
}

/// The scenario that a script describes.
pub(crate) fn run_script(script: &str) -> Scenario {
    let mut scenario = Scenario::healthy_cluster(&["a", "b", "c"]);
    for line in script.lines() {
        scenario.apply_line(line);
    }
    scenario
}

/// Applies what a rule proposed.
pub(crate) fn apply_act(scenario: &mut Scenario, rule: &str, act: crate::cluster::Act) -> Outcome {
    let vote = Vote { term: 1, node: 1 };
    let command = Command {
        expected: Some(scenario.state.revision),
        vote,
        rule: rule.to_owned(),
        reason: String::new(),
        write_pauses: Vec::new(),
        had_weak_commits: false,
        is_drill: false,
        at_ms: 0,
        act,
    };
    let before: Revision = scenario.state.revision;
    let outcome = apply::apply(&mut scenario.state, &command, vote);
    assert!(scenario.state.revision >= before);
    outcome
}
