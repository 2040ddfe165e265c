//! User scripts: callbacks on state changes, the check before a promotion, and those that run after bootstrap.

use crate::FAILOVER_S;
use crate::members::matriarch;
use matriarch_chaos::{Node, Options, STARTUP_S, TestCluster, cluster::chown_to_postgres};
use std::path::PathBuf;

/// A script in the node's directory.
fn script(node: &Node, name: &str, text: &str) -> PathBuf {
    let path = node.dir.join(name);
    std::fs::write(&path, text).unwrap();
    chown_to_postgres(&path);
    path
}

/// More lines of a section that the node file has already, indented by two.
fn add(node: &Node, section: &str, lines: &str) {
    let text = std::fs::read_to_string(node.file()).unwrap();
    let head = format!("\n{section}:\n");
    assert!(text.contains(&head));
    std::fs::write(node.file(), text.replacen(&head, &format!("{head}{lines}"), 1)).unwrap();
}

fn recorded_calls(node: &Node) -> Vec<String> {
    let text = std::fs::read_to_string(node.dir.join("told")).unwrap_or_default();
    text.lines().map(str::to_owned).collect()
}

/// Records every call of a callback or script, with its arguments.
fn record_calls(node: &Node) {
    let note = script(
        node,
        "note.sh",
        &format!("echo \"$*\" >> {}/told\n", node.dir.display()),
    );
    let mut lines = format!("  before_stop: sh {} before_stop\n  callbacks:\n", note.display());
    for event in ["on_start", "on_stop", "on_restart", "on_reload", "on_role_change"] {
        lines.push_str(&format!("    {event}: sh {}\n", note.display()));
    }
    add(node, "postgresql", &lines);
}

async fn await_calls(cluster: &TestCluster, node: usize, what: &str) {
    cluster
        .until(
            &format!("{} runs the callback '{what}'", cluster.nodes[node].name),
            20,
            async || {
                recorded_calls(&cluster.nodes[node])
                    .iter()
                    .any(|line| line == what)
            },
        )
        .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn callbacks_run_on_each_change_with_patroni_arguments() {
    let mut cluster = TestCluster::new(3, Options::default());
    cluster.nodes.iter().for_each(record_calls);
    cluster.nodes.iter_mut().for_each(Node::start);
    let old = cluster.await_converged(STARTUP_S).await;
    let scope = cluster.nodes[old].rest.patroni("/patroni/scope").await.unwrap();
    await_calls(&cluster, old, &format!("on_start primary {scope}")).await;
    assert_eq!(
        recorded_calls(&cluster.nodes[old])[0],
        format!("on_start primary {scope}")
    );
    for replica in cluster.others(old) {
        await_calls(&cluster, replica, &format!("on_start replica {scope}")).await;
    }
    for (node, role) in [(old, "primary"), (cluster.others(old)[0], "replica")] {
        let before = recorded_calls(&cluster.nodes[node]).len();
        let answer = cluster.nodes[node].rest.request("POST", "/restart", "{}").await;
        assert_eq!(answer, (200, "restarted successfully".to_owned()));
        await_calls(&cluster, node, &format!("on_restart {role} {scope}")).await;
        let lines = recorded_calls(&cluster.nodes[node]).split_off(before);
        let other = lines
            .iter()
            .any(|line| line.starts_with("on_st") || line.starts_with("on_role"));
        assert!(!other, "a restart is one event: {lines:?}");
    }
    cluster.await_converged(STARTUP_S).await;
    cluster.nodes[old].kill_all();
    let new = cluster.await_primary(FAILOVER_S, |i| i != old).await;
    await_calls(&cluster, new, &format!("on_role_change primary {scope}")).await;
    let third = cluster.others(new).into_iter().find(|i| *i != old).unwrap();
    await_calls(&cluster, third, &format!("on_reload replica {scope}")).await;
    cluster.nodes[third].terminate();
    await_calls(&cluster, third, &format!("on_stop replica {scope}")).await;
    let lines = recorded_calls(&cluster.nodes[third]);
    let place = |what: &str| lines.iter().position(|line| line.starts_with(what));
    assert!(place("before_stop") < place("on_stop"), "{lines:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn callbacks_can_be_set_in_the_dynamic_configuration() {
    let mut cluster = TestCluster::new(2, Options::default());
    // One node has its own, which take precedence.
    record_calls(&cluster.nodes[0]);
    cluster.nodes.iter_mut().for_each(Node::start);
    let old = cluster.await_converged(STARTUP_S).await;
    let scope = cluster.nodes[old].rest.patroni("/patroni/scope").await.unwrap();
    let note = script(
        &cluster.nodes[1],
        "shared.sh",
        &format!("echo \"shared $*\" >> {}/told\n", cluster.nodes[1].dir.display()),
    );
    let change = format!(
        r#"{{"postgresql": {{"callbacks": {{"on_role_change": "sh {}"}}}}}}"#,
        note.display()
    );
    assert_eq!(
        cluster.nodes[old]
            .rest
            .request("PATCH", "/config", &change)
            .await
            .0,
        200
    );
    cluster
        .until("both know of it", 20, async || {
            let mut known = true;
            for node in &cluster.nodes {
                let config = node.rest.get("/config").await;
                known &= config.is_some_and(|(_, text)| text.contains("shared.sh"));
            }
            known
        })
        .await;
    let body = format!(r#"{{"leader": "{}"}}"#, cluster.nodes[old].name);
    assert_eq!(
        cluster.nodes[old]
            .rest
            .request("POST", "/switchover", &body)
            .await
            .0,
        200
    );
    let role = |node: usize| if node == old { "replica" } else { "primary" };
    await_calls(&cluster, 0, &format!("on_role_change {} {scope}", role(0))).await;
    await_calls(&cluster, 1, &format!("shared on_role_change {} {scope}", role(1))).await;
    let shared = recorded_calls(&cluster.nodes[1]);
    assert!(shared.iter().all(|line| !line.contains(role(0))), "{shared:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn switchover_runs_on_stop_then_on_role_change_on_the_old_primary() {
    let mut cluster = TestCluster::new(2, Options::default());
    cluster.nodes.iter().for_each(record_calls);
    cluster.nodes.iter_mut().for_each(Node::start);
    let old = cluster.await_converged(STARTUP_S).await;
    let new = cluster.others(old)[0];
    let scope = cluster.nodes[old].rest.patroni("/patroni/scope").await.unwrap();
    let body = format!(r#"{{"leader": "{}"}}"#, cluster.nodes[old].name);
    assert_eq!(
        cluster.nodes[old]
            .rest
            .request("POST", "/switchover", &body)
            .await
            .0,
        200
    );
    await_calls(&cluster, new, &format!("on_role_change primary {scope}")).await;
    await_calls(&cluster, old, &format!("on_role_change replica {scope}")).await;
    let lines = recorded_calls(&cluster.nodes[old]);
    let place = |what: String| lines.iter().position(|line| *line == what);
    let stopped = place(format!("on_stop primary {scope}"));
    let changed = place(format!("on_role_change replica {scope}"));
    assert!(stopped.is_some() && stopped < changed, "{lines:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_primary_that_cannot_restart_runs_the_demotion_callback() {
    let mut cluster = TestCluster::new(1, Options::default());
    record_calls(&cluster.nodes[0]);
    cluster.nodes[0].start();
    cluster.await_primary(STARTUP_S, |_| true).await;
    let scope = cluster.nodes[0].rest.patroni("/patroni/scope").await.unwrap();
    await_calls(&cluster, 0, &format!("on_start primary {scope}")).await;
    cluster
        .until("the cluster is bootstrapped", 20, async || {
            cluster.nodes[0].log().contains("rule=initialized")
        })
        .await;
    // A running server does not need this directory, but none can start without it.
    let here = cluster.nodes[0].data_dir().join("pg_notify");
    let moved = cluster.nodes[0].data_dir().join("pg_notify.away");
    std::fs::rename(&here, &moved).unwrap();
    cluster.nodes[0].postgres.kill_postmaster();
    await_calls(&cluster, 0, &format!("on_role_change demoted {scope}")).await;
    let file = cluster.nodes[0].file().display().to_string();
    for command in ["list", "explain"] {
        let what = format!("{command} shows PostgreSQL's error");
        cluster
            .until(&what, FAILOVER_S, async || {
                let output = matriarch(&["-c", &file, command]).await.1;
                output.contains("could not open directory") && output.contains("pg_notify")
            })
            .await;
    }
    std::fs::rename(&moved, &here).unwrap();
    // After repeated failures, the next start may be delayed by a minute.
    cluster.await_primary(STARTUP_S, |_| true).await;
    cluster
        .until("on_start as the last callback", 20, async || {
            recorded_calls(&cluster.nodes[0]).last() == Some(&format!("on_start primary {scope}"))
        })
        .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_failing_pre_promote_script_leaves_the_promotion_to_another_node() {
    let mut cluster = TestCluster::new(3, Options::default());
    cluster.nodes.iter_mut().for_each(Node::start);
    let old = cluster.await_converged(STARTUP_S).await;
    // The first by name would be chosen, the other being equal.
    let refusing = cluster.others(old)[0];
    let pid = cluster.nodes[refusing].postgres.postmaster_pid();
    cluster.nodes[refusing].kill_daemon();
    cluster.nodes[refusing].reap();
    add(&cluster.nodes[refusing], "postgresql", "  pre_promote: 'false'\n");
    cluster.nodes[refusing].start();
    cluster.await_converged(STARTUP_S).await;
    cluster.nodes[old].kill_all();
    let new = cluster.await_primary(FAILOVER_S, |i| i != old).await;
    assert_ne!(new, refusing);
    cluster.await_streaming(refusing, 30).await;
    assert_eq!(
        cluster.nodes[refusing].postgres.postmaster_pid(),
        pid,
        "the standby was restarted for it"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_failing_post_bootstrap_script_aborts_the_bootstrap_and_a_retry_succeeds() {
    let options = Options::synchronous("quorum").with("synchronous_mode_strict: true");
    let mut cluster = TestCluster::new(3, options);
    let shared = cluster.dir().to_owned();
    for node in &cluster.nodes {
        let text = format!(
            "test -n \"$PGPASSFILE\" || exit 2\n[ -e {0}/tried ] || {{ touch {0}/tried; exit 1; }}\n\
             psql \"$1\" -qc 'SET synchronous_commit = on; CREATE TABLE made_by_script ()'\n",
            shared.display()
        );
        let path = script(node, "boot.sh", &text);
        add(
            node,
            "bootstrap",
            &format!("  post_bootstrap: sh {}\n", path.display()),
        );
    }
    cluster.nodes.iter_mut().for_each(Node::start);
    let primary = cluster.await_converged(STARTUP_S).await;
    let created = "SELECT count(*) FROM pg_class WHERE relname = 'made_by_script'";
    assert_eq!(cluster.nodes[primary].postgres.sql(created).await.unwrap(), "1");
    let complaints = cluster.nodes.iter().map(|node| {
        node.log()
            .matches("bootstrap.post_bootstrap: sh failed with exit status: 1")
            .count()
    });
    assert_eq!(complaints.sum::<usize>(), 1, "one clear line");
}
