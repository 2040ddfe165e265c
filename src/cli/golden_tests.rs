//! Output of the commands for documents recorded from a test cluster (`testdata/`).

use super::commands::explain::Explanation;
use super::commands::history::history_sheet;
use super::error::Style;
use super::output::member_table::Members;
use super::output::rows::Format;
use crate::api::fixtures::{NOW, add_witness, facts, make_synchronous, name, postgres, promotion, recorded};
use crate::api::responses::ExplainDocument;
use crate::api::{cluster_document, explain_document, history_document};
use crate::rest_client::RequestError;
use matriarch_core::cluster::{Facts, Lsn, Moment, Primacy, Role, SyncMode};
use serde_json::{Value, json};
use std::sync::Arc;

fn json(text: &str) -> Value {
    serde_json::from_str(text).unwrap()
}

fn explanation(facts: &Facts) -> ExplainDocument {
    serde_json::from_str(&explain_document(facts, NOW)).unwrap()
}

const ID: Option<&str> = Some("7710449293417045261");

fn list(facts: &Facts, extended: bool, format: Format) -> String {
    let cluster = json(&cluster_document(facts, NOW));
    let explained = explanation(facts);
    let witnesses = if extended {
        explained.members.as_slice()
    } else {
        &[]
    };
    let members = Members {
        name: "demo",
        cluster: &cluster,
        witnesses,
    };
    let mut text = members.render(ID, extended, format);
    if format == Format::Pretty {
        text.extend(super::output::member_table::notes(&cluster).map(|note| note + "\n"));
    }
    text
}

#[test]
fn lists() {
    let facts = facts(1);
    recorded("src/cli/testdata/list.txt", &list(&facts, false, Format::Pretty));
    recorded(
        "src/cli/testdata/list_extended.txt",
        &list(&facts, true, Format::Pretty),
    );
    recorded("src/cli/testdata/list.tsv", &list(&facts, false, Format::Tsv));
    recorded("src/cli/testdata/list.json", &list(&facts, false, Format::Json));
    recorded("src/cli/testdata/list.yaml", &list(&facts, false, Format::Yml));
}

#[test]
fn a_restart_is_pending() {
    let mut facts = facts(0);
    let pending = ("max_connections".into(), "100".into(), "101".into());
    postgres(&mut facts).pending_restart.push(pending);
    let long = ("external_pid_file".into(), "/run/pid".into(), "x".repeat(50));
    postgres(&mut facts).pending_restart.push(long);
    recorded(
        "src/cli/testdata/list_pending.txt",
        &list(&facts, false, Format::Pretty),
    );
    assert!(
        list(&facts, false, Format::Tsv)
            .contains("max_connections: 100->101, external_pid_file: /run/pid->xxx")
    );
}

#[test]
fn list_shows_the_reason_for_an_unhealthy_member() {
    let mut facts = facts(0);
    let report = &mut Arc::make_mut(&mut facts.members)[1].report;
    report.unpromotable = Some("the disk of /srv/pg is full (0 MB left)".into());
    report.postgres = Some(matriarch_core::cluster::PostgresReport {
        state: matriarch_core::cluster::PostgresState::Crashed,
        role: Role::Demoted,
        ..Default::default()
    });
    recorded(
        "src/cli/testdata/list_trouble.txt",
        &list(&facts, false, Format::Pretty),
    );
}

#[test]
fn list_keeps_unreachable_members_and_shows_no_leader_without_a_majority() {
    let mut facts = facts(1);
    Arc::make_mut(&mut facts.members)[2].age_ms = 5_000_000;
    let gone = list(&facts, false, Format::Pretty);
    Arc::make_mut(&mut facts.members)[0].age_ms = 60_000;
    facts.last_seen = Moment(NOW.0 - 60_000);
    facts.raft.silent_voters = vec!["node0".into(), "node2".into()];
    let alone = list(&facts, false, Format::Pretty) + "\n" + &explained(&facts, None);
    recorded("src/cli/testdata/list_gone.txt", &(gone + "\n" + &alone));
}

#[test]
fn list_shows_a_silent_member_as_unreachable_before_a_long_ttl_has_passed() {
    let mut facts = facts(1);
    Arc::make_mut(&mut facts.settings).ttl_ms = 30_000;
    Arc::make_mut(&mut facts.members)[2].age_ms = 4_000;
    let text = list(&facts, false, Format::Pretty);
    let row = text.lines().find(|line| line.starts_with("| node2")).unwrap();
    assert!(row.contains("unreachable") && !row.contains("0/"), "{text}");
}

#[test]
fn list_with_a_common_port_and_no_tags_prints_one_line_per_member() {
    let mut facts = facts(0);
    for (node, member) in Arc::make_mut(&mut facts.state).members.values_mut().enumerate() {
        member.info.tags.shown = "{}".into();
        member.info.postgres = Some(matriarch_core::cluster::Endpoint {
            host: format!("10.0.0.{node}"),
            port: 5432,
        });
    }
    let replica = Arc::make_mut(&mut facts.members)[1]
        .report
        .postgres
        .as_mut()
        .unwrap();
    replica.replayed = Some(Lsn(83_886_176 - 41_943_040));
    let silent = Arc::make_mut(&mut facts.members)[2]
        .report
        .postgres
        .as_mut()
        .unwrap();
    silent.received = None;
    silent.replayed = None;
    recorded(
        "src/cli/testdata/list_plain.txt",
        &list(&facts, false, Format::Pretty),
    );
}

#[test]
fn witnesses_are_listed_only_in_extended_output() {
    let mut facts = facts(0);
    add_witness(&mut facts);
    assert!(!list(&facts, false, Format::Pretty).contains("Witness"));
    recorded(
        "src/cli/testdata/list_witness.txt",
        &list(&facts, true, Format::Pretty),
    );
}

#[test]
fn an_unknown_cluster_is_an_empty_table() {
    let unknown = Members {
        name: "nosuch",
        cluster: &Value::Null,
        witnesses: &[],
    };
    recorded(
        "src/cli/testdata/list_unknown.txt",
        &unknown.render(None, false, Format::Pretty),
    );
    assert_eq!(unknown.render(None, false, Format::Json), "[]\n");
}

#[test]
fn pause_and_scheduled_switchover_are_shown_below_the_table() {
    let cluster = json!({
        "members": [],
        "pause": true,
        "scheduled_switchover": {"at": "2099-01-01T00:00:00+00:00", "from": "node1"},
    });
    let text = Members {
        name: "demo",
        cluster: &cluster,
        witnesses: &[],
    }
    .render(ID, false, Format::Pretty);
    assert!(text.ends_with(
        "+\n Maintenance mode: on\n Switchover scheduled at: 2099-01-01T00:00:00+00:00\n                    from: node1\n"
    ), "{text}");
}

#[test]
fn histories() {
    let mut facts = facts(0);
    let sheet = |facts: &Facts| history_sheet(json(&history_document(facts)).as_array().unwrap());
    let empty = sheet(&facts).render(Format::Pretty);
    Arc::make_mut(&mut facts.state).timelines.push(promotion());
    recorded(
        "src/cli/testdata/history.txt",
        &(empty + &sheet(&facts).render(Format::Pretty)),
    );
    recorded(
        "src/cli/testdata/history.json",
        &sheet(&facts).render(Format::Json),
    );
    recorded(
        "src/cli/testdata/history.yaml",
        &sheet(&facts).render(Format::Yaml),
    );
    recorded("src/cli/testdata/history.tsv", &sheet(&facts).render(Format::Tsv));
}

fn explained(facts: &Facts, holder: Option<Result<ExplainDocument, RequestError>>) -> String {
    let here = explanation(facts);
    Explanation {
        here: &here,
        holder,
        style: Style::PLAIN,
    }
    .text()
}

#[test]
fn explanations() {
    let mut replica = facts(1);
    add_witness(&mut replica);
    let primary = explanation(&facts(0));
    recorded(
        "src/cli/testdata/explain.txt",
        &explained(&replica, Some(Ok(primary))),
    );

    let mut old = replica.clone();
    old.last_seen = Moment(NOW.0 - 1_700);
    let output = explained(&old, None);
    assert!(
        output
            .lines()
            .any(|line| line.starts_with("Rule:") && line.ends_with(" (as of 1.7 s ago)")),
        "{output}"
    );

    let mut lost = facts(2);
    lost.leader_status = None;
    lost.raft.leader = None;
    let state = Arc::make_mut(&mut lost.state);
    state.ttl_ms = 2_500;
    state.wait_ttl_ms = 30_000;
    state.members.get_mut(&name(1)).unwrap().fitness = matriarch_core::cluster::Fitness::Unfit(
        "it has not caught up with the primary since it joined or was reinitialized".into(),
    );
    recorded(
        "src/cli/testdata/explain_lost.txt",
        &explained(
            &lost,
            Some(Err(RequestError::NotReached("connection refused".into()))),
        ),
    );

    let mut empty = facts(0);
    let state = Arc::make_mut(&mut empty.state);
    state.primacy = Primacy::default();
    state.system_id = None;
    state.events.clear();
    postgres(&mut empty).role = Role::Uninitialized;
    recorded("src/cli/testdata/explain_empty.txt", &explained(&empty, None));
}

#[test]
fn an_explanation_of_another_version_is_readable() {
    let mut document = json(&explain_document(&facts(1), NOW));
    document.as_object_mut().unwrap().remove("configured_ttl_ms");
    document["added_later"] = json!(1);
    document["conditions"] = json!([{"code": "added-later"}]);
    let explanation = Explanation {
        here: &serde_json::from_value(document).unwrap(),
        holder: None,
        style: Style::PLAIN,
    };
    assert!(explanation.text().contains("Primary:  node0"));
}

#[test]
fn synchronous_replication() {
    for (word, mode) in [("on", SyncMode::On), ("quorum", SyncMode::Quorum)] {
        let mut facts = facts(1);
        make_synchronous(&mut facts, mode);
        let primary = explanation(&facts);
        let text = list(&facts, false, Format::Pretty) + "\n" + &explained(&facts, Some(Ok(primary)));
        recorded(&format!("src/cli/testdata/sync_{word}.txt"), &text);
    }
}

/// All possible lines, one after the other.
#[test]
fn explanations_of_the_synchronous_set() {
    let mut facts = facts(1);
    make_synchronous(&mut facts, SyncMode::Quorum);
    let lines = |facts: &Facts| {
        let text = explained(facts, None);
        let about = |line: &&str| line.starts_with("Sync:") || line.starts_with("Election:");
        text.lines()
            .filter(about)
            .map(|line| format!("{line}\n"))
            .collect::<String>()
    };
    let mut transcript = String::new();
    let mut record =
        |title: &str, facts: &Facts| transcript.push_str(&format!("# {title}\n{}", lines(facts)));
    record("settled", &facts);
    Arc::make_mut(&mut facts.members)[2].age_ms = 2_950;
    record("node2 is silent", &facts);
    let state = Arc::make_mut(&mut facts.state);
    let mut smaller = state.sync.quorums[0].clone();
    smaller.members.remove(&name(2));
    state.sync.quorums.push(smaller);
    record("node2 is being dropped", &facts);
    let state = Arc::make_mut(&mut facts.state);
    let quorum = state.sync.quorums.pop().unwrap();
    state.sync.quorums = vec![matriarch_core::cluster::Quorum::only(
        quorum.primary.clone(),
        quorum.copy,
    )];
    record("no standby is left", &facts);
    Arc::make_mut(&mut facts.state).sync.quorums[0].count = 1;
    record("no standby is left, strict", &facts);
    Arc::make_mut(&mut facts.state).sync.quorums.clear();
    record("switched on, not in force", &facts);
    Arc::make_mut(&mut facts.settings).synchronous_mode = SyncMode::Off;
    Arc::make_mut(&mut facts.state).sync.quorums = vec![quorum];
    record("being switched off", &facts);
    recorded("src/cli/testdata/explain_sync.txt", &transcript);
}

#[test]
fn status() {
    let mut facts = facts(1);
    make_synchronous(&mut facts, SyncMode::Quorum);
    let render = |facts: &Facts| {
        super::commands::status::render(&matriarch_core::health::assess(facts, NOW), Style::PLAIN)
    };
    let healthy = render(&facts);
    Arc::make_mut(&mut facts.members)[2].age_ms = 300_000;
    Arc::make_mut(&mut facts.state).sync.quorums[0]
        .members
        .remove(&name(2));
    recorded(
        "src/cli/testdata/status.txt",
        &format!("{healthy}\n{}", render(&facts)),
    );
}
