//! Commands that prompt before they act, and the exit codes of their refusals.

use super::args::program_name::ProgramName::{self, Matriarch, Patronictl};
use super::replay::{CONFIG_TAG, TestCluster};
use serde_json::{Value, json};
use std::os::unix::fs::PermissionsExt;

fn test_cluster() -> TestCluster {
    let test_cluster = TestCluster::open();
    let member = |node: usize, role: &str| {
        json!({"name": format!("node{node}"), "role": role, "state": "running", "port": 1,
            "api_url": format!("{{node{node}}}/patroni"), "host": format!("127.0.0.{}", node + 1), "timeline": 1})
    };
    {
        let mut responses = test_cluster.responses.lock().unwrap();
        responses.cluster = json!({
            "members": [member(0, "leader"), member(1, "sync_standby"), member(2, "replica")], "scope": "demo"});
        responses.config = json!({"ttl": 30, "postgresql": {"parameters": {"work_mem": "4MB"}}});
    }
    test_cluster
}

fn reply(test_cluster: &TestCluster, status: u16, text: &str) {
    test_cluster.responses.lock().unwrap().replies = vec![(status, text.to_owned())];
}

/// Runs a command and returns what it prints after the table.
fn run(test_cluster: &TestCluster, program: ProgramName, line: &[&str], typed: &str) -> (String, u8) {
    let (shown, code) = test_cluster.run(program, line, typed);
    let tail = shown
        .rsplit_once("-+\n")
        .map_or(shown.clone(), |(_, tail)| tail.to_owned());
    (tail, code)
}

#[test]
fn switchover_prompts_for_all_missing_arguments() {
    let test_cluster = test_cluster();
    reply(&test_cluster, 202, "Switchover scheduled");
    let typed = "\nnode2\n2099-01-01T00:00+00:00\ny\n";
    let (shown, code) = test_cluster.run(Matriarch, &["switchover"], typed);
    let question =
        "Primary [node0]: Candidate ['node1', 'node2'] []: When should the switchover take place (e.g. ";
    assert!(shown.contains(question), "{shown}");
    let last = "[now]: Are you sure you want to schedule switchover of cluster demo at 2099-01-01T00:00:00+00:00, \
                demoting current leader node0? [y/N]: ";
    assert!(shown.contains(last), "{shown}");
    assert_eq!(code, 0);
    let expected_body =
        json!({"leader": "node0", "candidate": "node2", "scheduled_at": "2099-01-01T00:00:00+00:00"});
    assert_eq!(test_cluster.received()[0].body, expected_body);
}

#[test]
fn a_declined_or_unanswered_prompt_changes_nothing() {
    let test_cluster = test_cluster();
    let typed = [
        "\nnode9\n",
        "node1\n",
        "\nnode1\nnow\nn\n",
        "\nnode1\nnow\n\n",
        "\n",
    ];
    let words = [
        "does not exist in cluster demo",
        "is not the leader",
        "Aborted",
        "Aborted",
        "\nAborted!\n",
    ];
    for (typed, words) in typed.into_iter().zip(words) {
        let (shown, code) = run(&test_cluster, Patronictl, &["switchover"], typed);
        assert!(shown.contains(words), "{shown}");
        assert_eq!(code, 1);
    }
    for command in [
        &["restart", "demo"][..],
        &["reload", "demo"],
        &["reinit", "demo", "node2"],
    ] {
        let (_, code) = run(&test_cluster, Patronictl, command, "now\nn\n");
        assert_eq!(code, 1, "{command:?}");
    }
    assert_eq!(test_cluster.received(), []);
}

#[test]
fn failover_to_a_node_that_may_lack_commits_needs_two_confirmations() {
    let test_cluster = test_cluster();
    reply(&test_cluster, 200, "Successfully failed over to \"node2\"");
    let (shown, code) = test_cluster.run(Matriarch, &["failover"], "node2\ny\ny\n");
    assert!(shown.contains("node2 is asynchronous"), "{shown}");
    assert_eq!((code, shown.matches("[y/N]").count()), (0, 2));
    let expected_body = json!({"candidate": "node2", "accept_data_loss": true});
    assert_eq!(test_cluster.received()[0].body, expected_body);
    let (shown, _) = test_cluster.run(Matriarch, &["failover", "--candidate", "node1"], "n\n");
    assert!(!shown.contains("asynchronous"), "{shown}");
}

#[test]
fn data_loss_requires_its_own_confirmation() {
    let test_cluster = test_cluster();
    let refusal = "12 MB may be lost; repeat the request with \"accept_data_loss\": true";
    let success = (200, "Successfully failed over to \"node1\"".to_owned());
    test_cluster.responses.lock().unwrap().replies = vec![(412, refusal.to_owned()), success];
    let line = ["failover", "--candidate", "node1"];
    let (_, code) = run(&test_cluster, Matriarch, &line, "y\ny\n");
    let bodies: Vec<Value> = test_cluster
        .received()
        .into_iter()
        .map(|received| received.body)
        .collect();
    let accepted = json!({"candidate": "node1", "accept_data_loss": true});
    assert_eq!(
        (code, bodies),
        (0, vec![json!({"candidate": "node1"}), accepted.clone()])
    );
    reply(&test_cluster, 412, refusal);
    let (shown, code) = run(
        &test_cluster,
        Matriarch,
        &["failover", "--candidate", "node1", "--force"],
        "",
    );
    assert!(
        shown.ends_with("note: use `failover --accept-data-loss` to accept the loss\n"),
        "{shown}"
    );
    assert_eq!((code, test_cluster.received().len()), (1, 1));
    reply(&test_cluster, 200, "Successfully failed over to \"node1\"");
    let line = [
        "failover",
        "--candidate",
        "node1",
        "--force",
        "--accept-data-loss",
    ];
    assert_eq!(run(&test_cluster, Matriarch, &line, "").1, 0);
    assert_eq!(test_cluster.received()[0].body, accepted);
}

#[test]
fn without_a_leader_the_failover_request_is_sent_to_the_candidate() {
    let test_cluster = test_cluster();
    test_cluster.responses.lock().unwrap().cluster["members"][0]["role"] = "replica".into();
    let (shown, code) = run(&test_cluster, Patronictl, &["switchover", "--force"], "");
    assert_eq!((shown.as_str(), code), ("Error: This cluster has no leader\n", 1));
    reply(&test_cluster, 200, "Successfully failed over to \"node2\"");
    let (_, code) = run(
        &test_cluster,
        Patronictl,
        &["failover", "--candidate", "node2", "--force"],
        "",
    );
    assert_eq!((code, test_cluster.received()[0].node), (0, 2));
}

#[test]
fn a_refusal_exits_with_an_error_except_as_patronictl() {
    let test_cluster = test_cluster();
    let refused: [(&[&str], u16, &str, &str); 5] = [
        (
            &["switchover", "--force"],
            412,
            "no good candidates have been found",
            "Switchover failed, details: 412, ",
        ),
        (
            &["restart", "demo", "node1", "--force"],
            503,
            "restart failed",
            "Failed: restart for member node1, status code=503, (restart failed)\n",
        ),
        (
            &[
                "restart",
                "demo",
                "node1",
                "--force",
                "--scheduled",
                "2099-01-01T00:00Z",
            ],
            409,
            "Another restart",
            "Failed: another restart is already scheduled on member node1\n",
        ),
        (
            &["reinit", "demo", "node1", "--force"],
            503,
            "Cluster has no leader, can not reinitialize",
            "Failed: reinitialize for member node1, status code=503, (Cluster has no leader, can not reinitialize)\n",
        ),
        (
            &["pause"],
            503,
            "no",
            "Failed: pause cluster management status code=503, (no)\n",
        ),
    ];
    for (line, status, text, words) in refused {
        for (program, expected) in [(Patronictl, 0), (Matriarch, 1)] {
            reply(&test_cluster, status, text);
            let (shown, code) = run(&test_cluster, program, line, "");
            assert!(shown.starts_with(words), "{shown}");
            assert_eq!(code, expected, "{line:?}");
        }
    }
}

#[test]
fn reinit_offers_to_cancel_an_operation_in_progress() {
    let test_cluster = test_cluster();
    test_cluster.responses.lock().unwrap().replies = vec![
        (503, "restart already in progress".to_owned()),
        (200, "reinitialize started".to_owned()),
    ];
    let (shown, code) = run(
        &test_cluster,
        Matriarch,
        &["reinit", "demo", "--from-leader"],
        "node2\ny\ny\n",
    );
    assert!(
        shown.ends_with("Success: reinitialize for member node2\n"),
        "{shown}"
    );
    let bodies: Vec<Value> = test_cluster
        .received()
        .into_iter()
        .map(|received| received.body)
        .collect();
    let body = |force: bool| json!({"force": force, "from_leader": true});
    assert_eq!((code, bodies), (0, vec![body(false), body(true)]));
}

#[test]
fn settings_come_from_files_and_editors_too() {
    let test_cluster = test_cluster();
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("new.yml");
    std::fs::write(&file, "ttl: 20\nloop_wait: null\n").unwrap();
    let file = file.display().to_string();
    reply(&test_cluster, 200, "{}");
    let (_, code) = run(
        &test_cluster,
        Matriarch,
        &["edit-config", "--replace", &file, "-q"],
        "y\n",
    );
    let received = &test_cluster.received()[0];
    assert_eq!((code, received.what.as_str()), (0, "PUT /config"));
    assert_eq!(received.if_match.as_deref(), Some(CONFIG_TAG));
    let (shown, code) = run(
        &test_cluster,
        Matriarch,
        &["edit-config", "--apply", "-"],
        "ttl: 20\n",
    );
    assert!(
        shown.ends_with("+ttl: 20\nUse --force option to apply changes\n"),
        "{shown}"
    );
    assert_eq!((code, test_cluster.received()), (1, vec![]));
    reply(&test_cluster, 409, "");
    let (shown, code) = run(
        &test_cluster,
        Patronictl,
        &["edit-config", "--apply", "-", "--force"],
        "ttl: 20\n",
    );
    assert!(
        shown.ends_with("Error: Config modification aborted due to concurrent changes\n"),
        "{shown}"
    );
    assert_eq!(
        (code, test_cluster.received()[0].body.clone()),
        (1, json!({"ttl": 20}))
    );
    reply(&test_cluster, 400, "ttl: 1 is too short");
    let (shown, code) = run(
        &test_cluster,
        Patronictl,
        &["edit-config", "-s", "ttl=1", "--force"],
        "",
    );
    assert!(
        shown.contains("status code=400, (ttl: 1 is too short)"),
        "{shown}"
    );
    assert_eq!(code, 1);
    // Merging takes 30 and "30" as equal.
    reply(&test_cluster, 200, "{}");
    run(
        &test_cluster,
        Matriarch,
        &["edit-config", "-s", "ttl='30'", "--force"],
        "",
    );
    assert_eq!(test_cluster.received().last().unwrap().what, "PUT /config");
}

#[test]
fn a_cluster_that_runs_is_not_removed() {
    let test_cluster = test_cluster();
    for (typed, words) in [
        ("dem\n", "Cluster names specified do not match\n"),
        ("demo\nyes\n", "You did not exactly type \"Yes I am aware\"\n"),
        (
            "demo\nYes I am aware\nnode1\n",
            "You did not specify the current leader of the cluster\n",
        ),
        (
            "demo\nYes I am aware\nnode0\n",
            "once the data is no longer needed\n",
        ),
    ] {
        let (shown, code) = run(&test_cluster, Patronictl, &["remove", "demo"], typed);
        assert!(shown.ends_with(words), "{shown}");
        assert_eq!(code, 1);
    }
    assert_eq!(test_cluster.received(), []);
}

#[test]
fn invalid_arguments_are_rejected_without_sending_a_request() {
    let test_cluster = test_cluster();
    let mistakes: [(&[&str], &str, u8); 8] = [
        (
            &["history", "nosuch"],
            "Error: the responding nodes belong to cluster demo, not nosuch\n",
            1,
        ),
        (
            &["flush", "demo", "node1"],
            "Error: invalid target 'node1': the last argument must be restart or switchover\n",
            2,
        ),
        (
            &["dsn", "-r", "any", "-m", "node1"],
            "Error: --role and --member are mutually exclusive options\n",
            1,
        ),
        (
            &["dsn", "-m", "node9"],
            "Error: Can not find a suitable member\n",
            1,
        ),
        (
            &["query"],
            "Error: You need to specify either --command or --file\n",
            1,
        ),
        (
            &["query", "-c", "x", "--file", "y"],
            "Error: --file and --command are mutually exclusive options\n",
            1,
        ),
        (&["man", "nosuch"], "Error: unknown command: nosuch\n", 2),
        (
            &["edit-config", "-s", "ttl"],
            "Error: Invalid parameter setting ttl. Hint: use KEY=VALUE, such as ttl=30 or postgresql.use_slots=true\n",
            1,
        ),
    ];
    for (line, words, code) in mistakes {
        assert_eq!(
            run(&test_cluster, Patronictl, line, ""),
            (words.to_owned(), code),
            "{line:?}"
        );
    }
    for line in [
        &["restart"][..],
        &["flush", "demo"],
        &["bogus"],
        &["list", "--bogus"],
        &["list", "-f", "xml"],
    ] {
        assert_eq!(run(&test_cluster, Patronictl, line, "").1, 2, "{line:?}");
    }
    assert_eq!(test_cluster.received(), []);
}

#[test]
fn groups_are_accepted_everywhere() {
    let test_cluster = test_cluster();
    for line in [
        &["list", "--group", "0"][..],
        &["topology", "demo", "--group", "0"],
        &["dsn", "--group", "0"],
        &["show-config", "--group=0"],
        &["query", "--group", "0", "-r", "any", "-c", "select 1"],
        &["version", "demo", "--group", "0"],
    ] {
        let (shown, code) = run(&test_cluster, Patronictl, line, "");
        assert_eq!(code, 0, "{line:?} {shown}");
    }
}

#[test]
fn the_printed_version_depends_on_the_program_name() {
    let test_cluster = test_cluster();
    let (shown, _) = run(&test_cluster, Patronictl, &["version"], "");
    assert_eq!(shown, format!("patronictl version {}\n", crate::api::CONTRACT));
    let (shown, _) = run(&test_cluster, Matriarch, &["version"], "");
    assert_eq!(
        shown,
        format!("matriarch version {}\n", env!("CARGO_PKG_VERSION"))
    );
}

#[test]
fn credentials_are_sent_only_with_write_requests_and_never_shown() {
    let test_cluster = test_cluster();
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("patronictl.yaml");
    std::fs::write(
        &file,
        "scope: demo\nctl: {authentication: {username: me, password: s3cret}}\n",
    )
    .unwrap();
    std::fs::set_permissions(&file, std::fs::Permissions::from_mode(0o600)).unwrap();
    reply(&test_cluster, 401, "not authenticated");
    let file = file.display().to_string();
    let (shown, code) = run(&test_cluster, Matriarch, &["pause", "-c", &file], "");
    assert_eq!(
        shown,
        "Failed: pause cluster management status code=401, (not authenticated)\n"
    );
    assert_eq!(code, 1);
    // me:s3cret
    assert_eq!(
        test_cluster.received()[0].authorization.as_deref(),
        Some("Basic bWU6czNjcmV0")
    );
}

#[test]
fn completions_and_the_manual_follow_the_definition() {
    let test_cluster = test_cluster();
    for shell in ["bash", "zsh", "fish"] {
        let (script, code) = test_cluster.run(Matriarch, &["completions", shell], "");
        assert!(
            code == 0 && script.contains("edit-config") && script.contains("switchover"),
            "{shell}"
        );
        assert!(!script.contains("fence-notice"), "{shell} offers what is hidden");
        assert!(script.contains("force") && script.contains("print"), "{shell}");
        let (script, _) = test_cluster.run(ProgramName::Patronictl, &["completions", shell], "");
        assert!(
            script.contains("patronictl") && !script.contains("recover"),
            "{shell}: {script}"
        );
    }
    let (page, code) = test_cluster.run(Matriarch, &["man", "member", "add"], "");
    assert!(
        code == 0 && page.contains(r"matriarch\-member\-add") && page.contains("matriarch member add"),
        "{page}"
    );
    let (_, code) = test_cluster.run(Matriarch, &["man", "member", "ad"], "");
    assert_eq!(code, 2);
    let (page, code) = test_cluster.run(Matriarch, &["man"], "");
    assert!(
        code == 0 && page.contains(".TH matriarch 1") && page.contains("switchover"),
        "{page}"
    );
    let (page, _) = test_cluster.run(Matriarch, &["man", "edit-config"], "");
    assert!(page.contains("replace"), "{page}");
}

#[test]
fn a_node_that_has_not_applied_a_cutover_does_not_report_its_failure() {
    let test_cluster = test_cluster();
    let document = |revision: u64, serving: u32, in_cutover: bool| {
        let upgrade = json!({"serving": serving, "target": 33 - serving, "in_cutover": in_cutover});
        let status = json!({"id": 5, "kind": "upgrade", "state": "running", "phase": "",
            "can_undo": false, "description": "", "members": {}, "upgrade": upgrade});
        json!({"revision": revision, "procedures": [status]})
    };
    reply(&test_cluster, 202, "");
    test_cluster.responses.lock().unwrap().procedures = vec![
        document(8, 15, false),
        document(9, 15, true),
        document(8, 15, false),
        document(11, 18, false),
    ];
    let (shown, code) = run(&test_cluster, Matriarch, &["upgrade", "cutover", "--force"], "");
    assert!(
        code == 0 && shown.contains("Clients use PostgreSQL 18 now."),
        "{shown}"
    );
}
