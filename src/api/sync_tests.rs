//! Compares the answers in synchronous mode with recorded files (`testdata/`): status codes, documents and metrics.

use super::fixtures::{NOW, facts, make_synchronous, name, postgres, recorded};
use super::golden_tests::{PROBES, ask, body, code};
use matriarch_core::cluster::{Facts, Lsn, Moment, SyncMode};
use std::fmt::Write;
use std::sync::Arc;

fn synchronous(node: usize, mode: SyncMode) -> Facts {
    let mut facts = facts(node);
    make_synchronous(&mut facts, mode);
    facts
}

/// node1 acknowledges commits in both modes, node2 only in quorum mode.
#[test]
fn synchronous_modes() {
    let mut table = String::new();
    for (word, mode) in [("on", SyncMode::On), ("quorum", SyncMode::Quorum)] {
        for node in 0..3 {
            let facts = synchronous(node, mode);
            let _ = writeln!(table, "synchronous_mode {word}, node{node}");
            for target in PROBES.iter().filter(|target| {
                let path = target.trim_start_matches("/read-only-").trim_start_matches('/');
                [
                    "primary",
                    "replica",
                    "read-only",
                    "sync",
                    "synchronous",
                    "async",
                    "asynchronous",
                    "quorum",
                ]
                .contains(&path)
            }) {
                let _ = writeln!(table, "  {target:<25}{}", code(target, &facts));
            }
        }
        for (document, node) in [
            ("patroni", 0),
            ("patroni", 1),
            ("cluster", 2),
            ("explain", 1),
            ("metrics", 1),
        ] {
            let end = if document == "metrics" { "txt" } else { "json" };
            let body = ask("GET", &format!("/{document}"), Some(&synchronous(node, mode))).body;
            if document == "metrics" {
                let lines = body.lines().filter(|line| line.contains("_standby{"));
                let _ = writeln!(table, "{}", lines.collect::<Vec<_>>().join("\n"));
            } else {
                recorded(
                    &format!("src/api/testdata/{document}_{word}_node{node}.{end}"),
                    &body,
                );
            }
        }
    }
    recorded("src/api/testdata/codes_synchronous.txt", &table);
}

/// While a change of the synchronous set is not proved, only standbys in both sets count.
#[test]
fn a_standby_is_reported_as_synchronous_only_if_it_is_in_every_quorum() {
    let mut changing = synchronous(2, SyncMode::Quorum);
    assert_eq!(
        (code("/quorum", &changing), code("/async", &changing)),
        (200, 503)
    );
    let state = Arc::make_mut(&mut changing.state);
    let mut smaller = state.sync.quorums[0].clone();
    smaller.members.remove(&name(2));
    state.sync.quorums.push(smaller);
    assert_eq!(
        (code("/quorum", &changing), code("/async", &changing)),
        (503, 200)
    );
    assert_eq!(
        body("/cluster", &changing)["members"][1]["role"],
        "quorum_standby"
    );

    let mut cloned = synchronous(1, SyncMode::On);
    let members = &mut Arc::make_mut(&mut cloned.state).members;
    members.get_mut(&name(1)).unwrap().info.incarnation = None;
    assert_eq!((code("/sync", &cloned), code("/async", &cloned)), (503, 200));

    let mut stale = synchronous(1, SyncMode::On);
    stale.last_seen = Moment(NOW.0 - 2_000);
    assert_eq!(
        (code("/sync", &stale), code("/read-only-sync", &stale)),
        (503, 503)
    );

    let mut lagging = synchronous(1, SyncMode::On);
    postgres(&mut lagging).replayed = Some(Lsn(83_886_176 - 1_048_577));
    assert_eq!(
        (code("/sync", &lagging), code("/sync?lag=1MB", &lagging)),
        (200, 503)
    );
    assert_eq!(code("/sync?tag_zone=z1", &lagging), 200);
    assert_eq!(code("/sync?tag_zone=zz", &lagging), 503);
}

/// An election can count only on members that are present, and not on the current primary.
#[test]
fn explain_lists_the_members_required_for_an_election() {
    let mut facts = synchronous(0, SyncMode::Quorum);
    let quorum = |facts: &Facts| body("/explain", facts)["sync"]["quorums"][0].clone();
    assert_eq!(quorum(&facts)["met"], true);
    assert_eq!(quorum(&facts)["need"], 2);
    Arc::make_mut(&mut facts.members)[2].age_ms = 2_950;
    assert_eq!(quorum(&facts)["met"], false);
    assert_eq!(quorum(&facts)["missing"], serde_json::json!(["node0", "node2"]));
}
