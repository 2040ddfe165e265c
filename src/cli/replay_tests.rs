//! Output of a real patronictl (`testdata/patronictl.txt`), reproduced from the same responses. One difference is ours:
//! the primary is restarted last.

use super::args::program_name::ProgramName;
use super::replay::{ReceivedRequest, TestCluster};
use serde_json::{Value, json};

/// The recorded commands with their output and exit code, in order.
fn recorded() -> Vec<(Vec<String>, String, u8)> {
    let text = include_str!("testdata/patronictl.txt");
    let blocks = text.split("$ patronictl ").skip(1);
    blocks
        .map(|block| {
            let (command, rest) = block.split_once('\n').unwrap();
            let (output, code) = rest.rsplit_once("[exit ").unwrap();
            let words = command.split(' ').map(str::to_owned).collect();
            (
                words,
                output.to_owned(),
                code.trim().trim_end_matches(']').parse().unwrap(),
            )
        })
        .collect()
}

/// `/cluster` as it was recorded.
fn cluster() -> Value {
    let member = |node: usize, tags: Value| {
        let mut member = json!({
            "name": format!("node{node}"), "role": "replica", "state": "streaming",
            "api_url": format!("{{node{node}}}/patroni"), "host": "127.0.0.1", "port": 5461 + node, "timeline": 1,
            "tags": tags,
        });
        if node == 0 {
            member["role"] = "leader".into();
            member["state"] = "running".into();
        }
        member
    };
    let mut cluster = json!({"members": [
        member(0, json!({"zone": "z0", "num": 1.4})),
        member(1, json!({"clonefrom": true, "zone": "z1", "num": 1.4})),
        member(2, json!({"zone": "z2", "num": 1.4})),
    ], "scope": "demo"});
    at(&mut cluster, "0/5000060", 1);
    cluster
}

/// Sets the position of the replicas.
fn at(cluster: &mut Value, lsn: &str, timeline: u64) {
    for member in cluster["members"].as_array_mut().unwrap() {
        member["timeline"] = timeline.into();
        let is_leader = member["role"] == "leader";
        for (key, value) in [
            ("receive_lsn", json!(lsn)),
            ("receive_lag", json!(0)),
            ("replay_lsn", json!(lsn)),
            ("replay_lag", json!(0)),
        ] {
            if is_leader {
                member.as_object_mut().unwrap().remove(key);
            } else {
                member[key] = value;
            }
        }
    }
}

/// The document after a switchover to node1.
fn handed_over(lsn: &str) -> Value {
    let mut cluster = cluster();
    for (node, role, state) in [(0, "replica", "streaming"), (1, "leader", "running")] {
        let member = &mut cluster["members"][node];
        member["role"] = role.into();
        member["state"] = state.into();
    }
    at(&mut cluster, lsn, 2);
    cluster
}

fn pending(mut cluster: Value, nodes: &[usize]) -> Value {
    for node in nodes {
        let member = &mut cluster["members"][*node];
        member["pending_restart"] = true.into();
        member["pending_restart_reason"] =
            json!({"max_connections": {"old_value": "100", "new_value": "101"}});
    }
    cluster
}

fn with(mut cluster: Value, key: &str, value: Value) -> Value {
    cluster[key] = value;
    cluster
}

/// Replays the recorded commands in order.
struct Playback {
    test_cluster: TestCluster,
    script: std::vec::IntoIter<(Vec<String>, String, u8)>,
}

impl Playback {
    fn responses(&self, cluster: &Value) {
        self.test_cluster.responses.lock().unwrap().cluster = cluster.clone();
    }

    fn replies(&self, then: Value, replies: &[(u16, &str)]) {
        let mut responses = self.test_cluster.responses.lock().unwrap();
        responses.then = Some(then).filter(|then| !then.is_null());
        responses.replies = replies
            .iter()
            .map(|(code, text)| (*code, (*text).to_owned()))
            .collect();
    }

    /// Replays the next command and returns the requests that changed something.
    fn next(&mut self, command: &str) -> Vec<ReceivedRequest> {
        let (words, expected, code) = self.script.next().unwrap();
        assert_eq!(words.join(" "), command);
        let line: Vec<&str> = words.iter().map(String::as_str).collect();
        let (shown, exit) = self.test_cluster.run(ProgramName::Patronictl, &line, "");
        assert_eq!(timeless(&shown), timeless(&expected), "{command}");
        assert_eq!(exit, code, "{command}: {shown}");
        self.test_cluster.received()
    }

    /// Replays a command that must not change anything.
    fn shows(&mut self, command: &str) {
        assert_eq!(self.next(command), [], "{command}");
    }
}

/// Replaces the time of day at the start of a line by a text of the same length.
fn timeless(text: &str) -> String {
    let line = |line: &str| match line.get(..26) {
        Some(time) if time.starts_with("20") && time.as_bytes()[10] == b' ' => {
            assert!(time.as_bytes()[25] == b' ', "{line}");
            format!("TIME{}", &line[25..])
        }
        _ => line.to_owned(),
    };
    text.lines().map(|text| line(text) + "\n").collect()
}

fn asked(received: &[ReceivedRequest]) -> Vec<(usize, &str, &Value)> {
    received
        .iter()
        .map(|one| (one.node, one.what.as_str(), &one.body))
        .collect()
}

const SETTINGS: &str = r#"{"ttl": 21, "loop_wait": 2, "retry_timeout": 5, "maximum_lag_on_failover": 1048576,
    "postgresql": {"use_pg_rewind": true, "parameters": {"max_connections": 100}}}"#;

#[test]
fn output_matches_the_recorded_patronictl_session() {
    let mut playback = Playback {
        test_cluster: TestCluster::open(),
        script: recorded().into_iter(),
    };
    {
        let mut responses = playback.test_cluster.responses.lock().unwrap();
        responses.config = serde_json::from_str(SETTINGS).unwrap();
        responses.history = json!([]);
    }
    looks(&mut playback);
    settings_and_restarts(&mut playback);
    maintenance(&mut playback);
    switchovers(&mut playback);
    plans(&mut playback);
    assert_eq!(playback.script.next(), None);
}

fn looks(playback: &mut Playback) {
    playback.responses(&cluster());
    for command in [
        "list",
        "list -e",
        "list -f tsv",
        "list -f json",
        "list -f yaml",
        "topology",
        "show-config",
        "history",
        "dsn",
        "dsn -r replica",
        "version",
        "version demo",
        "list nosuch",
    ] {
        playback.shows(command);
    }
}

fn settings_and_restarts(playback: &mut Playback) {
    playback.replies(Value::Null, &[(200, "{}")]);
    let received = playback.next("edit-config -s ttl=22 -p max_connections=101 --force");
    let change = json!({"ttl": 22, "postgresql": {"parameters": {"max_connections": 101}}});
    assert_eq!(asked(&received), [(0, "PATCH /config", &change)]);
    playback.test_cluster.responses.lock().unwrap().config["ttl"] = 22.into();
    playback.shows("edit-config -s ttl=22 --force");
    playback.responses(&pending(cluster(), &[0, 1, 2]));
    playback.shows("list");
    playback.shows("list -f json");
    playback.replies(Value::Null, &[(200, "restarted successfully")]);
    let received = playback.next("restart demo node1 --force");
    assert_eq!(asked(&received), [(1, "POST /restart", &json!({}))]);
    playback.responses(&pending(cluster(), &[0, 2]));
    playback.replies(
        Value::Null,
        &[(200, "restarted successfully"), (200, "restarted successfully")],
    );
    let received = playback.next("restart demo --pending --force");
    let only_pending = json!({"restart_pending": true});
    assert_eq!(
        asked(&received),
        [
            (2, "POST /restart", &only_pending),
            (0, "POST /restart", &only_pending)
        ]
    );
    let mut later = cluster();
    at(&mut later, "0/50001C0", 1);
    playback.responses(&later);
    playback.shows("restart demo nosuch --force");
    playback.replies(Value::Null, &[(202, "reload scheduled"); 3]);
    let received = playback.next("reload demo --force");
    assert_eq!(received.iter().map(|one| one.node).collect::<Vec<_>>(), [0, 1, 2]);
}

fn maintenance(playback: &mut Playback) {
    let mut later = cluster();
    at(&mut later, "0/50001C0", 1);
    let paused = with(later.clone(), "pause", true.into());
    playback.replies(paused.clone(), &[(200, "{}")]);
    let received = playback.next("pause --wait");
    assert_eq!(asked(&received), [(0, "PATCH /config", &json!({"pause": true}))]);
    playback.shows("pause");
    playback.shows("list");
    let refusal = "Switchover is possible only to a specific candidate in a paused state";
    playback.replies(Value::Null, &[(400, refusal)]);
    playback.next("switchover --force");
    playback.shows("switchover --scheduled 2099-01-01T00:00 --force");
    playback.replies(later, &[(200, "{}")]);
    let received = playback.next("resume --wait");
    assert_eq!(asked(&received), [(0, "PATCH /config", &json!({"pause": null}))]);
    playback.shows("resume");
}

fn switchovers(playback: &mut Playback) {
    playback.shows("switchover --leader node9 --force");
    let mut later = cluster();
    at(&mut later, "0/50001F8", 1);
    playback.responses(&later);
    playback.shows("switchover --candidate nosuch --force");
    playback.shows("failover --force");
    let mut just_now = handed_over("0/5000320");
    for member in just_now["members"].as_array_mut().unwrap() {
        member["timeline"] = 1.into();
    }
    just_now["members"][2]["state"] = "running".into();
    let old = just_now["members"][0].as_object_mut().unwrap();
    old.remove("timeline");
    old.insert("state".to_owned(), "stopped".into());
    for key in ["receive_lsn", "receive_lag", "replay_lsn", "replay_lag"] {
        old.insert(key.to_owned(), "unknown".into());
    }
    playback.replies(just_now, &[(200, "Successfully switched over to \"node1\"")]);
    let received = playback.next("switchover --leader node0 --candidate node1 --force");
    let expected_body = json!({"leader": "node0", "candidate": "node1"});
    assert_eq!(asked(&received), [(0, "POST /switchover", &expected_body)]);
    playback.responses(&handed_over("0/5000438"));
    playback.shows("list");
    let line = json!([[
        1,
        83_886_880,
        "no recovery target specified",
        "2026-11-21T02:42:24.394011+00:00",
        "node1"
    ]]);
    playback.test_cluster.responses.lock().unwrap().history = line;
    playback.shows("history");
    playback.shows("history -f json");
    playback.replies(Value::Null, &[(200, "reinitialize started")]);
    let received = playback.next("reinit demo node2 --force --wait");
    assert_eq!(
        asked(&received),
        [(2, "POST /reinitialize", &json!({"force": true}))]
    );
    playback.responses(&handed_over("0/7000000"));
    playback.shows("reinit demo node1 --force");
}

fn plans(playback: &mut Playback) {
    let plan = json!({"at": "2099-01-01T00:00:00+00:00", "from": "node1"});
    let planned = with(handed_over("0/7000000"), "scheduled_switchover", plan);
    playback.replies(planned, &[(202, "Switchover scheduled")]);
    let received = playback.next("switchover --scheduled 2099-01-01T00:00 --force");
    assert_eq!(received[0].body["leader"], "node1");
    assert!(
        received[0].body["scheduled_at"]
            .as_str()
            .unwrap()
            .starts_with("2099-01-01T00:00:00")
    );
    playback.shows("list");
    playback.replies(handed_over("0/7000060"), &[(200, "scheduled switchover deleted")]);
    let received = playback.next("flush demo switchover");
    assert_eq!(asked(&received), [(1, "DELETE /switchover", &Value::Null)]);
    playback.shows("flush demo switchover");
    playback.replies(Value::Null, &[(202, "Restart scheduled")]);
    let received = playback.next("restart demo node2 --scheduled 2099-01-01T00:00 --force");
    assert!(
        received[0].body["schedule"]
            .as_str()
            .unwrap()
            .starts_with("2099-01-01T00:00:00")
    );
    let mut planned = handed_over("0/7000060");
    planned["members"][2]["scheduled_restart"] = json!({"schedule": "2099-01-01T00:00:00+00:00"});
    playback.responses(&planned);
    playback.shows("list");
    playback.replies(Value::Null, &[(200, "scheduled restart deleted")]);
    let received = playback.next("flush demo node2 restart --force");
    assert_eq!(asked(&received), [(2, "DELETE /restart", &Value::Null)]);
}
