//! Compatibility with scripts for patronictl, when the binary is invoked under that name.

use crate::{Clients, RETURN_S};
use matriarch_chaos::node::matriarch_binary;
use matriarch_chaos::node_file::PASSWORD;
use matriarch_chaos::{Options, TestCluster, writer};
use serde_json::Value;
use std::os::unix::fs::{PermissionsExt, symlink};
use std::path::PathBuf;
use std::process::{Command, Output};

/// What a script sees of a command.
struct CommandOutput {
    text: String,
    code: i32,
}

/// The binary, invoked as `patronictl`.
struct Patronictl {
    link: PathBuf,
    file: PathBuf,
}

impl Patronictl {
    /// A link, and the node file of one node; the others are found through it.
    fn link(cluster: &TestCluster, node: usize) -> Self {
        let link = cluster.dir().join("patronictl");
        if !link.exists() {
            symlink(matriarch_binary(), &link).unwrap();
        }
        Self {
            link,
            file: cluster.nodes[node].file(),
        }
    }

    /// Runs it with space-separated arguments.
    async fn run(&self, line: &str) -> CommandOutput {
        self.run_words(&line.split(' ').collect::<Vec<_>>()).await
    }

    async fn run_words(&self, words: &[&str]) -> CommandOutput {
        shown(self.command(words)).await
    }

    fn command(&self, words: &[&str]) -> Command {
        let mut command = Command::new(&self.link);
        command
            .arg("-c")
            .arg(&self.file)
            .args(words)
            .env("PGPASSWORD", PASSWORD)
            .env("TZ", "UTC");
        command
    }

    /// The same; it must exit with 0.
    async fn run_ok(&self, line: &str) -> String {
        let shown = self.run(line).await;
        assert_eq!(shown.code, 0, "{line}: {}", shown.text);
        shown.text
    }

    /// `jq -r '.[] | select(.Role == $role) | .Member'` over `list -f json`.
    async fn members_of_role(&self, role: &str) -> Vec<String> {
        let text = self.run_ok("list -f json").await;
        let rows: Vec<Value> = serde_json::from_str(&text).unwrap();
        let of_role = rows.iter().filter(|row| row["Role"] == role);
        of_role
            .map(|row| row["Member"].as_str().unwrap().to_owned())
            .collect()
    }
}

async fn shown(mut command: Command) -> CommandOutput {
    let Output {
        status,
        stdout,
        stderr,
    } = tokio::task::spawn_blocking(move || command.output().unwrap())
        .await
        .unwrap();
    let text = String::from_utf8(stdout).unwrap() + &String::from_utf8(stderr).unwrap();
    assert!(!text.contains(PASSWORD), "a secret was shown: {text}");
    CommandOutput {
        text,
        code: status.code().unwrap(),
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn read_only_patronictl_commands_need_only_one_reachable_node() {
    let cluster = TestCluster::start_default().await;
    let primary = cluster.await_primary(20, |_| true).await;
    let scope = cluster.nodes[0].rest.patroni("/patroni/scope").await.unwrap();
    let ctl = Patronictl::link(&cluster, cluster.others(primary)[0]);
    let leader = cluster.nodes[primary].name.clone();
    assert_eq!(ctl.members_of_role("Leader").await, [leader.as_str()]);
    cluster
        .until("two lines of the table show streaming", 20, async || {
            let table = ctl.run_ok("list").await;
            let streaming = table.lines().filter(|line| line.contains("| streaming |"));
            streaming.count() == 2
        })
        .await;
    let tree = ctl.run_ok("topology").await;
    assert_eq!(tree.matches("| + node").count(), 2, "{tree}");
    let host = format!("host={} port=5432\n", cluster.nodes[primary].ip);
    assert_eq!(
        ctl.run_ok("dsn").await,
        host.replace("5432", &port(&cluster, primary))
    );
    assert!(ctl.run_ok("dsn -r replica").await.starts_with("host=127."));
    cluster
        .until("three versions", 20, async || {
            let versions = ctl.run_ok(&format!("version {scope}")).await;
            versions.matches(": Patroni 4.").count() == 3
        })
        .await;
    assert!(ctl.run_ok("show-config").await.contains("\nttl: 2\n"));
    assert!(ctl.run_ok("history -f json").await.starts_with('['));
    let query = "select pg_is_in_recovery()";
    for (role, expected) in [("primary", "False"), ("replica", "True")] {
        let words = [
            "query", "-U", "postgres", "-d", "postgres", "-r", role, "-c", query,
        ];
        let shown = ctl.run_words(&words).await;
        assert_eq!(shown.text, format!("pg_is_in_recovery\n{expected}\n"));
    }
    let unknown = ctl.run("list nosuch").await;
    assert!(
        unknown.code == 0 && unknown.text.contains("nosuch (uninitialized)"),
        "{}",
        unknown.text
    );
    assert_eq!(ctl.run("history nosuch").await.code, 1);
    assert_eq!(ctl.run("bogus").await.code, 2);
}

fn port(cluster: &TestCluster, node: usize) -> String {
    let config = cluster.nodes[node].postgres.client_config();
    config.get_ports()[0].to_string()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn patronictl_switches_over_and_shows_the_new_leader() {
    let cluster = TestCluster::start(3, Options::long_lease()).await;
    let old = cluster.await_primary(20, |_| true).await;
    let candidate = cluster.others(old)[0];
    let clients = Clients::start(&cluster).await;
    // Sent to the third node, which is neither the primary nor the candidate.
    let ctl = Patronictl::link(&cluster, cluster.others(old)[1]);
    let name = |node: usize| cluster.nodes[node].name.clone();
    let line = format!(
        "switchover --leader {} --candidate {} --force",
        name(old),
        name(candidate)
    );
    let text = ctl.run_ok(&line).await;
    let success = format!("Successfully switched over to \"{}\"", name(candidate));
    assert!(
        text.starts_with("Current cluster topology\n+ Cluster: "),
        "{text}"
    );
    assert!(text.contains(&success), "{text}");
    assert_eq!(ctl.members_of_role("Leader").await, [name(candidate)]);
    clients.await_writes(&cluster).await;
    assert_eq!(cluster.await_converged(RETURN_S).await, candidate);
    let history = ctl.run_ok("history -f json").await;
    let rows: Vec<Value> = serde_json::from_str(&history).unwrap();
    assert_eq!(
        rows.last().unwrap()["New Leader"],
        name(candidate).as_str(),
        "{history}"
    );
    // A repeated request is refused, and the old code is kept.
    let again = ctl.run(&line).await;
    let refusal = format!("Error: Member {} is not the leader of cluster", name(old));
    assert!(again.code == 1 && again.text.contains(&refusal), "{}", again.text);
    clients.verify(&cluster).await.0.assert_nothing_lost();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn patronictl_schedules_and_cancels_a_switchover() {
    let cluster = TestCluster::start_default().await;
    let primary = cluster.await_primary(20, |_| true).await;
    let ctl = Patronictl::link(&cluster, cluster.others(primary)[0]);
    let scope = cluster.nodes[0].rest.patroni("/patroni/scope").await.unwrap();
    let text = ctl
        .run_ok("switchover --scheduled 2099-01-01T00:00 --force")
        .await;
    assert!(text.contains(" Switchover scheduled\n"), "{text}");
    let footer = format!(
        " Switchover scheduled at: 2099-01-01T00:00:00+00:00\n                    from: {}\n",
        cluster.nodes[primary].name
    );
    assert!(text.ends_with(&footer), "{text}");
    let flush = format!("flush {scope} switchover");
    assert_eq!(
        ctl.run_ok(&flush).await,
        "Success: scheduled switchover deleted\n"
    );
    assert_eq!(ctl.run_ok(&flush).await, "No pending scheduled switchover\n");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_script_changes_settings() {
    let cluster = TestCluster::start_default().await;
    let primary = cluster.await_primary(20, |_| true).await;
    let ctl = Patronictl::link(&cluster, cluster.others(primary)[0]);
    let text = ctl
        .run_ok("edit-config -s ttl=3 -s loop_wait=4 -p work_mem=6MB --force")
        .await;
    for lines in [
        "\n+    work_mem: 6MB\n",
        "\n-ttl: 2\n+ttl: 3\n",
        "\n+loop_wait: 4\n",
    ] {
        assert!(text.contains(lines), "{text}");
    }
    assert!(text.ends_with("Configuration changed\n"), "{text}");
    assert_eq!(ctl.run_ok("edit-config -s ttl=3 --force").await, "Not changed\n");
    let shown = ctl.run_ok("show-config").await;
    assert!(
        shown.contains("    work_mem: 6MB\n") && shown.ends_with("\nttl: 3\n\n"),
        "{shown}"
    );
    let wrong = ctl.run("edit-config -s ttl=-1 --force").await;
    assert!(wrong.code == 1 && wrong.text.contains("ttl"), "{}", wrong.text);
    let wrong = ctl.run("edit-config -s tttl=5 --force").await;
    let nearest = "did you mean \"ttl\"";
    assert!(wrong.code == 1 && wrong.text.contains(nearest), "{}", wrong.text);
    assert_eq!(ctl.run_ok("show-config").await, shown);
    cluster
        .until("work_mem everywhere", 20, async || {
            for node in &cluster.nodes {
                if node.postgres.sql("SHOW work_mem").await.as_deref() != Ok("6MB") {
                    return false;
                }
            }
            true
        })
        .await;
}

/// While the editor is open, another client changes another key.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn edit_config_refuses_a_concurrent_change_and_saves_the_edited_file() {
    let cluster = TestCluster::start_default().await;
    let primary = cluster.await_primary(20, |_| true).await;
    let ctl = Patronictl::link(&cluster, cluster.others(primary)[0]);
    let editor = cluster.dir().join("editor");
    let other = format!(
        "{} -c {} edit-config -s loop_wait=4 --force",
        ctl.link.display(),
        cluster.nodes[primary].file().display()
    );
    let script = format!("#!/bin/sh\n{other} || exit 1\nsed -i 's/^ttl: 2$/ttl: 3/' \"$1\"\n");
    std::fs::write(&editor, script).unwrap();
    std::fs::set_permissions(&editor, std::fs::Permissions::from_mode(0o755)).unwrap();
    let mut command = ctl.command(&["edit-config", "--force"]);
    command.env("EDITOR", &editor);
    let shown = shown(command).await;
    assert_eq!(shown.code, 1, "{}", shown.text);
    assert!(shown.text.contains("\n-ttl: 2\n+ttl: 3\n"), "{}", shown.text);
    let refusal = "Error: Config modification aborted due to concurrent changes\n";
    assert!(shown.text.ends_with(refusal), "{}", shown.text);
    let kept = shown
        .text
        .lines()
        .find_map(|line| line.strip_prefix("note: your edits were saved in "));
    let kept = PathBuf::from(kept.unwrap());
    assert!(std::fs::read_to_string(&kept).unwrap().contains("\nttl: 3\n"));
    std::fs::remove_file(kept).unwrap();
    let settings = ctl.run_ok("show-config").await;
    assert!(
        settings.contains("loop_wait: 4\n") && settings.contains("\nttl: 2\n"),
        "{settings}"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_script_pauses_and_resumes() {
    let cluster = TestCluster::start_default().await;
    let ctl = Patronictl::link(&cluster, 0);
    let sent = |verb: &str| format!("'{verb}' request sent, waiting until it is recognized by all nodes\n");
    let paused = ctl.run_ok("pause --wait").await;
    assert_eq!(paused, sent("pause") + "Success: cluster management is paused\n");
    assert!(ctl.run_ok("list").await.contains(" Maintenance mode: on\n"));
    let again = ctl.run("pause").await;
    assert_eq!(
        (again.text.as_str(), again.code),
        ("Error: Cluster is already paused\n", 1)
    );
    let resumed = ctl.run_ok("resume --wait").await;
    assert_eq!(
        resumed,
        sent("resume") + "Success: cluster management is resumed\n"
    );
    assert!(!ctl.run_ok("list").await.contains("Maintenance"));
    assert!(!ctl.run_ok("show-config").await.contains("pause"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn patronictl_restarts_members_with_a_pending_restart() {
    let cluster = TestCluster::start_default().await;
    let primary = cluster.await_primary(20, |_| true).await;
    let ctl = Patronictl::link(&cluster, cluster.others(primary)[0]);
    let scope = cluster.nodes[0].rest.patroni("/patroni/scope").await.unwrap();
    ctl.run_ok("edit-config -p max_connections=60 --force").await;
    cluster
        .until("a restart is pending on all three", 20, async || {
            ctl.run_ok("list")
                .await
                .matches("| max_connections: 50->60 |")
                .count()
                == 3
        })
        .await;
    let text = ctl.run_ok(&format!("restart {scope} --pending --force")).await;
    // A standby whose replay was stopped by the primary's larger value is restarted automatically.
    for node in &cluster.nodes {
        let done = format!("Success: restart on member {}\n", node.name);
        let before = format!(
            "Failed: restart for member {}, status code=503, (restart conditions are not satisfied)",
            node.name
        );
        assert!(text.contains(&done) || text.contains(&before), "{text}");
    }
    cluster
        .until("no restart is pending", 20, async || {
            !ctl.run_ok("list").await.contains("Pending restart")
        })
        .await;
    cluster.await_converged(RETURN_S).await;
    // A standby may be starting once more.
    cluster
        .until("60 connections everywhere", RETURN_S, async || {
            for node in &cluster.nodes {
                if node.postgres.sql("SHOW max_connections").await.as_deref() != Ok("60") {
                    return false;
                }
            }
            true
        })
        .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn patronictl_restarts_reloads_and_reinitializes_a_replica() {
    let cluster = TestCluster::start(3, Options::default()).await;
    writer::prepare(&cluster).await;
    let primary = cluster.await_primary(20, |_| true).await;
    let ctl = Patronictl::link(&cluster, primary);
    let replica = cluster.others(primary)[1];
    let scope = cluster.nodes[0].rest.patroni("/patroni/scope").await.unwrap();
    let name = cluster.nodes[replica].name.clone();
    let started_at = "SELECT pg_postmaster_start_time()";
    let started = cluster.nodes[replica].postgres.sql(started_at).await.unwrap();
    let text = ctl.run_ok(&format!("restart {scope} {name} --force")).await;
    assert!(
        text.ends_with(&format!("Success: restart on member {name}\n")),
        "{text}"
    );
    cluster
        .until("no member is shown as restarting", 20, async || {
            !ctl.run_ok("list").await.contains("restarting")
        })
        .await;
    cluster
        .until("it was restarted", 20, async || {
            let now = cluster.nodes[replica].postgres.sql(started_at).await;
            now.is_ok_and(|now| now != started)
        })
        .await;
    let text = ctl
        .run_ok(&format!(
            "restart {scope} {name} --scheduled 2099-01-01T00:00 --force"
        ))
        .await;
    assert!(
        text.ends_with(&format!("Success: restart scheduled on member {name}\n")),
        "{text}"
    );
    cluster
        .until("the planned restart in the list", 10, async || {
            ctl.run_ok("list").await.contains("| 2099-01-01T00:00:00+00:00 |")
        })
        .await;
    let text = ctl.run_ok(&format!("flush {scope} {name} restart --force")).await;
    assert!(
        text.ends_with(&format!("Success: flush scheduled restart for member {name}\n")),
        "{text}"
    );
    let text = ctl.run_ok(&format!("reload {scope} {name} --force")).await;
    let reloaded = format!("Reload request received for member {name} and will be processed within ");
    assert!(text.contains(&reloaded), "{text}");
    cluster.await_streaming(replica, RETURN_S).await;
    let before = cluster.nodes[replica].postgres.sql(started_at).await.unwrap();
    let text = ctl.run_ok(&format!("reinit {scope} {name} --force --wait")).await;
    let copied = format!(
        "Success: reinitialize for member {name}\nWaiting for reinitialize to complete on: {name}\n\
         Reinitialize is completed on: {name}\n"
    );
    assert!(text.ends_with(&copied), "{text}");
    cluster.await_streaming(replica, RETURN_S).await;
    assert_ne!(
        before,
        cluster.nodes[replica].postgres.sql(started_at).await.unwrap(),
        "it was not reinitialized"
    );
    let leader = cluster.nodes[primary].name.clone();
    let refused = ctl.run(&format!("reinit {scope} {leader} --force")).await;
    assert!(
        refused
            .text
            .ends_with("Error: No replica among provided members\n"),
        "{}",
        refused.text
    );
    assert_eq!(refused.code, 1);
}
