//! Settings that would prevent a server from starting are refused. If they are applied anyway, no server stays down.

use crate::{RETURN_S, matriarch};
use matriarch_chaos::{Node, Options, TestCluster};
use nix::sys::signal::Signal;

/// A restart waits for checkpoint, stop and start.
const RESTART_S: u64 = 60;

async fn await_warning(cluster: &TestCluster, node: &Node, words: &str) {
    let what = format!("the list shows for {}: {words}", node.name);
    cluster
        .until(&what, RETURN_S, async || {
            let conditions = node.rest.conditions().await.unwrap_or_default();
            conditions
                .iter()
                .map(ToString::to_string)
                .any(|text| text.starts_with(&node.name) && text.contains(words))
        })
        .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn settings_that_prevent_startup_are_refused_and_keep_no_server_down() {
    let cluster = TestCluster::start(3, Options::long_lease()).await;
    let primary = cluster.await_primary(20, |_| true).await;
    let standby = &cluster.nodes[cluster.others(primary)[0]];
    let before = cluster.get_latest(primary, "/config").await;
    let rules = r#""local all all trust", "host all all 127.0.0.0/8 scram-sha-256", "host all all all sram""#;
    for (change, words) in [
        (
            format!(r#"{{"postgresql": {{"pg_hba": [{rules}]}}}}"#),
            "postgresql.pg_hba: line 3, 'host all all all sram': invalid authentication method \"sram\"",
        ),
        (
            r#"{"postgresql": {"pg_hba": ["local all all trust", "host all all all scram-sha-256"]}}"#
                .to_owned(),
            "postgresql.pg_hba: these rules would lock out replication to node",
        ),
        (
            r#"{"postgresql": {"pg_hba": ["host replication all all scram-sha-256"]}}"#.to_owned(),
            "postgresql.pg_hba: these rules would lock out the daemon",
        ),
        (
            r#"{"postgresql": {"pg_ident": ["map only-two"]}}"#.to_owned(),
            "postgresql.pg_ident: line 1, 'map only-two': missing entry",
        ),
        (
            r#"{"postgresql": {"parameters": {"work_mem": "5MB", "shared_preload_libraries": "nolib"}}}"#
                .to_owned(),
            "postgresql.parameters.shared_preload_libraries: could not access file \"nolib\"",
        ),
        (
            r#"{"postgresql": {"parameters": {"shared_buffers": "8000GB"}}}"#.to_owned(),
            "exceeds the memory of this machine",
        ),
    ] {
        for node in [primary, cluster.others(primary)[1]] {
            let (status, text) = cluster.nodes[node]
                .rest
                .request("PATCH", "/config", &change)
                .await;
            assert!(status == 422 && text.contains(words), "{change}: {status} {text}");
        }
    }
    assert_eq!(
        cluster.get_latest(primary, "/config").await,
        before,
        "nothing was changed"
    );

    // The node file: through the API, through `check`, and through a signal, which has no response.
    let file = standby.file();
    let text = std::fs::read_to_string(&file).unwrap();
    let wrong = text.replace(
        "  parameters:\n    unix",
        "  pg_hba:\n  - local all all trust\n  - host all all all sram\n  parameters:\n    unix",
    );
    assert_ne!(wrong, text);
    std::fs::write(&file, wrong).unwrap();
    let words = "postgresql.pg_hba: line 2, 'host all all all sram': invalid authentication method";
    let (status, text) = standby.rest.request("POST", "/reload", "").await;
    assert!(
        status == 202 && text.starts_with("could not reload the configuration: ") && text.contains(words),
        "{status} {text}"
    );
    let (code, text) = matriarch(&["check", file.to_str().unwrap()]).await;
    assert!(
        code == 1 && text.contains(&format!("error: {words}")),
        "{code} {text}"
    );
    let rules = std::fs::read_to_string(standby.data_dir().join("pg_hba.conf")).unwrap();
    matriarch_chaos::processes::send(standby.daemon_pid(), Signal::SIGHUP);
    await_warning(&cluster, standby, "line 2, 'host all all all sram'").await;
    let stays = std::fs::read_to_string(standby.data_dir().join("pg_hba.conf")).unwrap();
    assert_eq!(stays, rules, "the last good file stays");

    // A setting made on the server itself is not checked before its next start.
    let alter = "ALTER SYSTEM SET shared_preload_libraries = 'nolib'";
    standby.postgres.sql(alter).await.unwrap();
    let started = cluster
        .patroni_field(cluster.others(primary)[0], "/postmaster_start_time")
        .await;
    standby.postgres.kill_postmaster();
    cluster
        .until("another postmaster that streams", RESTART_S, async || {
            let now = standby.rest.patroni("/postmaster_start_time").await;
            now.is_some_and(|now| now != started) && standby.rest.is_streaming().await
        })
        .await;
    await_warning(&cluster, standby, "'nolib', set by ALTER SYSTEM, was reverted").await;
}

/// Only a start shows that there are no huge pages; the test is skipped on a machine that has some.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn restarting_all_members_stops_at_the_first_that_fails_to_start() {
    let memory = std::fs::read_to_string("/proc/meminfo").unwrap();
    if !memory.contains("HugePages_Total:       0\n") {
        matriarch_chaos::skipped!("this machine has huge pages");
        return;
    }
    let cluster = TestCluster::start(3, Options::long_lease()).await;
    let primary = cluster.await_primary(20, |_| true).await;
    let change = r#"{"postgresql": {"parameters": {"huge_pages": "on"}}}"#;
    let (status, text) = cluster.nodes[primary]
        .rest
        .request("PATCH", "/config", change)
        .await;
    assert_eq!(status, 200, "{text}");
    cluster
        .until("a restart is asked for everywhere", RETURN_S, async || {
            for node in &cluster.nodes {
                if node.rest.patroni("/pending_restart").await.as_deref() != Some("true") {
                    return false;
                }
            }
            true
        })
        .await;
    let mut started = Vec::new();
    for node in 0..3 {
        started.push(cluster.patroni_field(node, "/postmaster_start_time").await);
    }
    let file = cluster.nodes[primary].file();
    let scope = cluster.patroni_field(primary, "/patroni/scope").await;
    let (code, text) = matriarch(&["-c", file.to_str().unwrap(), "restart", &scope, "--force"]).await;
    assert_eq!(code, 1, "{text}");
    // Behind the table and what is asked else.
    let is_outcome = |line: &&str| {
        ["Failed", "Success", "Not "]
            .iter()
            .any(|word| line.starts_with(word))
    };
    let lines: Vec<&str> = text.lines().filter(is_outcome).collect();
    let first = cluster.nodes.iter().position(|node| {
        let failed = format!("Failed: restart for member {}, status code=503", node.name);
        lines.first().is_some_and(|line| line.starts_with(&failed))
    });
    let first = first.unwrap_or_else(|| panic!("{text}"));
    assert_ne!(first, primary, "{text}");
    assert!(
        text.contains("huge_pages: ") && text.contains("could not map anonymous shared memory"),
        "{text}"
    );
    let others = cluster.others(first);
    let primary_last = format!(
        ", {}, because {}",
        cluster.nodes[primary].name, cluster.nodes[first].name
    );
    assert!(
        lines.len() == 2 && lines[1].starts_with("Not restarted: ") && lines[1].contains(&primary_last),
        "{text}"
    );
    for node in others {
        assert_eq!(
            cluster.patroni_field(node, "/postmaster_start_time").await,
            started[node],
            "{text}"
        );
    }
    cluster.await_streaming(first, RESTART_S).await;
    assert_eq!(
        cluster.nodes[first]
            .postgres
            .sql("SHOW huge_pages")
            .await
            .as_deref(),
        Ok("try")
    );
    await_warning(&cluster, &cluster.nodes[first], "huge_pages: ").await;
}
