//! Adding and removing members under load, and recovery from a lost majority.

use crate::{Clients, FAILOVER_S, RETURN_S};
use matriarch_chaos::node::matriarch_binary;
use matriarch_chaos::{Node, Options, STARTUP_S, TestCluster, processes, writer};
use std::process::{Command, Stdio};

/// The first three nodes list each other, and later ones only the first, as when an operator adds a node.
fn new_cluster(count: usize) -> TestCluster {
    new_cluster_with(count, Options::default())
}

pub(crate) fn new_cluster_with(count: usize, options: Options) -> TestCluster {
    let cluster = TestCluster::new(count, options);
    let address = |node: usize| {
        let (ip, port) = cluster.nodes[node].peer_addr();
        format!("'{ip}:{port}'")
    };
    for (index, node) in cluster.nodes.iter().enumerate() {
        let others = (0..3).filter(|other| *other != index).map(address);
        let partners: Vec<String> = others.take(if index < 3 { 2 } else { 1 }).collect();
        rewrite(node, "partner_addrs:", &format!("[{}]", partners.join(", ")));
    }
    cluster
}

/// Changes a key of `raft:`; an empty value removes the line.
fn rewrite(node: &Node, key: &str, value: &str) {
    let text = std::fs::read_to_string(node.file()).unwrap();
    let mut lines: Vec<String> = text.lines().map(str::to_owned).collect();
    lines.retain_mut(|line| {
        let is_it = line.trim_start().starts_with(key);
        if is_it {
            *line = format!("  {key} {value}");
        }
        !is_it || !value.is_empty()
    });
    std::fs::write(node.file(), lines.join("\n") + "\n").unwrap();
}

/// Runs a `matriarch` command. Returns whether it succeeded, and its output.
pub(crate) async fn matriarch(words: &[&str]) -> (bool, String) {
    let mut command = Command::new(matriarch_binary());
    command.args(words).stdin(Stdio::null());
    let output = tokio::task::spawn_blocking(move || command.output().unwrap())
        .await
        .unwrap();
    let printed = [output.stdout, output.stderr].concat();
    (output.status.success(), String::from_utf8(printed).unwrap())
}

/// `matriarch member ...` on the machine of this node.
async fn member(node: &Node, words: &str) -> (bool, String) {
    let file = node.file().display().to_string();
    let words: Vec<&str> = words.split(' ').collect();
    matriarch(&[&["-c", &file, "member"], words.as_slice()].concat()).await
}

/// The vote of a member, according to a node's `/members`.
async fn vote(cluster: &TestCluster, at: usize, name: &str) -> Option<String> {
    let document = cluster.nodes[at].rest.get_json("/members").await?;
    let members = document["members"].as_array()?;
    let member = members.iter().find(|member| member["name"] == name)?;
    Some(member["vote"].as_str()?.to_owned())
}

async fn await_vote(cluster: &TestCluster, at: usize, name: &str, wanted: &str) {
    let what = format!("{name} is shown as {wanted}");
    cluster
        .until(&what, 20, async || {
            vote(cluster, at, name).await.as_deref() == Some(wanted)
        })
        .await;
}

async fn voters(cluster: &TestCluster, at: usize) -> usize {
    cluster.nodes[at].rest.voters().await.map_or(0, |all| all.len())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_cluster_grows_from_three_to_five_and_a_member_is_removed_and_added_again() {
    let mut cluster = new_cluster(5);
    (0..3).for_each(|node| cluster.nodes[node].start());
    let primary = cluster.await_primary(STARTUP_S, |_| true).await;
    writer::prepare(&cluster).await;
    cluster.nodes[3].start();
    cluster.await_streaming(3, STARTUP_S).await;
    await_vote(&cluster, primary, "node4", "learner").await;
    cluster.nodes[4].start();
    cluster.await_streaming(4, STARTUP_S).await;
    cluster
        .until("five voters", 20, async || voters(&cluster, primary).await == 5)
        .await;
    let clients = Clients::start(&cluster).await;
    cluster.nodes[primary].kill_all();
    clients.await_writes(&cluster).await;
    cluster.nodes[primary].start();
    cluster.await_streaming(primary, RETURN_S).await;

    let now = cluster.await_primary(FAILOVER_S, |_| true).await;
    let gone = if now == 4 { 3 } else { 4 };
    let name = cluster.nodes[gone].name.clone();
    let own = cluster.nodes[now].name.clone();
    let (done, printed) = member(&cluster.nodes[gone], &format!("remove {own} --force")).await;
    assert!(
        !done && printed.contains(&format!("cannot remove {own}: it is the primary")),
        "{printed}"
    );
    let (done, printed) = member(&cluster.nodes[now], &format!("remove {name} --force")).await;
    assert!(
        done && printed.contains(&format!("`matriarch member add {name}`")),
        "{printed}"
    );
    assert_removal(&mut cluster, now, gone).await;
    // A service manager starts it again: it is refused, answers so, and starts no PostgreSQL.
    cluster.nodes[gone].start();
    cluster
        .until("its refusal", 20, async || {
            cluster.nodes[gone]
                .log()
                .contains("not yet admitted to the Raft group")
                && matches!(cluster.nodes[gone].rest.get("/replica").await, Some((503, _)))
        })
        .await;
    assert_eq!(cluster.nodes[gone].postgres.postmaster_pid(), None);
    let (_, table) = member(&cluster.nodes[now], "list").await;
    assert!(table.contains(&format!(" Removed: {name} (")), "{table}");
    add_member(&cluster, now, gone).await;
    cluster.await_streaming(gone, STARTUP_S).await;
    let (verdict, _) = clients.verify(&cluster).await;
    verdict.assert_consistent();
}

/// Checks that removal ends its vote, slot, PostgreSQL and daemon, without affecting the primary.
async fn assert_removal(cluster: &mut TestCluster, primary: usize, gone: usize) {
    let name = cluster.nodes[gone].name.clone();
    let postmaster = cluster.nodes[primary].postgres.postmaster_pid();
    cluster
        .until("three voters and no slot", 30, async || {
            let slots = format!("SELECT count(*) FROM pg_replication_slots WHERE slot_name = '{name}'");
            voters(cluster, primary).await == 3
                && cluster.nodes[primary].postgres.sql(&slots).await.as_deref() == Ok("0")
        })
        .await;
    cluster
        .until("the end of everything it ran", 30, async || {
            processes::of(&cluster.nodes[gone].dir).is_empty()
        })
        .await;
    cluster.nodes[gone].reap();
    let log = cluster.nodes[gone].log();
    for sentence in ["was removed from the cluster", "stopping the standby"] {
        assert!(
            log.contains(sentence),
            "{sentence}\n{}",
            cluster.nodes[gone].log_tail(20)
        );
    }
    assert_eq!(cluster.nodes[primary].postgres.postmaster_pid(), postmaster);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_standby_removed_while_its_daemon_was_down_stops_when_the_daemon_restarts() {
    let mut cluster = TestCluster::start_default().await;
    let primary = cluster.await_converged(30).await;
    let gone = cluster.others(primary)[0];
    cluster.nodes[gone].kill_daemon();
    remove_member(&cluster, primary, gone).await;
    assert!(
        cluster.nodes[gone].postgres.postmaster_pid().is_some(),
        "its guard was not notified"
    );
    cluster.nodes[gone].start();
    cluster
        .until("the end of everything it ran", 30, async || {
            processes::of(&cluster.nodes[gone].dir).is_empty()
        })
        .await;
    cluster.nodes[gone].reap();
    add_member(&cluster, primary, gone).await;
    cluster.nodes[gone].start();
    cluster.await_converged(STARTUP_S).await;

    // A node that missed both changes must learn that it has a new voter identity.
    cluster.nodes[gone].kill_all();
    remove_member(&cluster, primary, gone).await;
    add_member(&cluster, primary, gone).await;
    cluster.nodes[gone].start();
    cluster
        .until("the end of everything it ran", 30, async || {
            processes::of(&cluster.nodes[gone].dir).is_empty()
        })
        .await;
    cluster.nodes[gone].reap();
    assert!(cluster.nodes[gone].log().contains("later readmitted"));
    cluster.nodes[gone].start();
    cluster.await_converged(STARTUP_S).await;
    cluster
        .until("three voters", 30, async || voters(&cluster, primary).await == 3)
        .await;
}

/// Retries, because the Raft leader may just have died.
async fn remove_member(cluster: &TestCluster, primary: usize, gone: usize) {
    let words = format!("remove {} --force", cluster.nodes[gone].name);
    let name = &cluster.nodes[gone].name;
    cluster
        .until("the removal is accepted", 20, async || {
            // A request whose response was lost may have been executed.
            member(&cluster.nodes[primary], &words).await.0 || vote(cluster, primary, name).await.is_none()
        })
        .await;
    cluster
        .until("two voters", 30, async || {
            let document = cluster.nodes[primary]
                .rest
                .get_json("/members")
                .await
                .unwrap_or_default();
            document["members"].as_array().is_some_and(|left| left.len() == 2)
                && voters(cluster, primary).await == 2
        })
        .await;
}

async fn add_member(cluster: &TestCluster, primary: usize, gone: usize) {
    let words = format!("add {}", cluster.nodes[gone].name);
    let (done, printed) = member(&cluster.nodes[primary], &words).await;
    assert!(done, "{printed}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_without_a_peer_address_is_a_replica_without_a_vote() {
    let mut cluster = new_cluster(4);
    rewrite(&cluster.nodes[3], "self_addr:", "");
    cluster.nodes[..3].iter_mut().for_each(Node::start);
    let primary = cluster.await_primary(STARTUP_S, |_| true).await;
    // Earlier it might have created the database cluster itself.
    cluster.nodes[3].start();
    writer::prepare(&cluster).await;
    cluster.await_streaming(3, STARTUP_S).await;
    await_vote(&cluster, primary, "node4", "none").await;
    cluster.nodes[primary].kill_all();
    let primary = {
        let now = cluster.await_primary(FAILOVER_S, |i| i != primary).await;
        cluster.nodes[primary].start();
        now
    };
    cluster.await_converged(STARTUP_S).await;
    // It keeps polling: its PostgreSQL is stopped when it is removed, and started when it is added again.
    let gone = if primary == 3 { 0 } else { 3 };
    let name = cluster.nodes[gone].name.clone();
    let (done, printed) = member(&cluster.nodes[primary], &format!("remove {name} --force")).await;
    assert!(done, "{printed}");
    cluster
        .until("the end of its PostgreSQL", 30, async || {
            cluster.nodes[gone].postgres.processes().is_empty()
        })
        .await;
    add_member(&cluster, primary, gone).await;
    if gone != 3 {
        cluster
            .until("the end of its daemon", 30, async || {
                processes::of(&cluster.nodes[gone].dir).is_empty()
            })
            .await;
        cluster.nodes[gone].reap();
        cluster.nodes[gone].start();
    }
    cluster.await_converged(STARTUP_S).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn recovery_from_a_lost_majority_keeps_the_rows_and_refuses_the_old_members() {
    let mut cluster = TestCluster::start_default().await;
    let primary = cluster.await_converged(30).await;
    writer::prepare(&cluster).await;
    let survivor = (primary + 1) % 3;
    cluster.nodes[primary]
        .postgres
        .sql("INSERT INTO writer_rows SELECT 9, n FROM generate_series(1, 1000) AS n")
        .await
        .unwrap();
    cluster.await_streaming(survivor, RETURN_S).await;
    // Nothing can happen between these: the third has no vote, and the last is alone.
    let third = 3 - primary - survivor;
    for node in [third, primary, survivor] {
        cluster.nodes[node].kill_all();
    }
    let file = cluster.nodes[survivor].file().display().to_string();
    let text = std::fs::read_to_string(&file).unwrap();
    std::fs::write(&file, format!("{text}tags: {{nofailover: true}}\n")).unwrap();
    let (done, printed) = matriarch(&["recover", &file, "--force"]).await;
    assert!(!done && printed.contains("forbid its promotion"), "{printed}");
    let delayed = "\npostgresql:\n  recovery_conf: {recovery_min_apply_delay: 1h}\n";
    std::fs::write(&file, text.replace("\npostgresql:\n", delayed)).unwrap();
    let (done, printed) = matriarch(&["recover", &file, "--force"]).await;
    assert!(
        !done && printed.contains("would delay the promotion"),
        "{printed}"
    );
    std::fs::write(&file, text).unwrap();
    let data = cluster.nodes[survivor].data_dir();
    std::fs::write(
        data.join("postgresql.auto.conf"),
        "recovery_min_apply_delay = '1h'\n",
    )
    .unwrap();
    let (done, printed) = matriarch(&["recover", &file, "--force"]).await;
    assert!(
        !done && printed.contains("would delay the promotion"),
        "{printed}"
    );
    std::fs::write(data.join("postgresql.auto.conf"), "").unwrap();
    std::fs::rename(&data, data.with_extension("unmounted")).unwrap();
    let (done, printed) = matriarch(&["recover", &file, "--force", "--accept-data-loss"]).await;
    assert!(!done && printed.contains("is missing or empty"), "{printed}");
    std::fs::rename(data.with_extension("unmounted"), &data).unwrap();
    let (done, printed) = matriarch(&["recover", &file, "--force"]).await;
    assert!(!done && printed.contains("use --accept-data-loss"), "{printed}");
    let (done, printed) = matriarch(&["recover", &file, "--accept-data-loss"]).await;
    assert!(!done, "the name was not confirmed: {printed}");
    assert!(
        printed.contains("Make sure that the other nodes are down"),
        "{printed}"
    );
    let (done, printed) = matriarch(&["recover", &file, "--force", "--accept-data-loss"]).await;
    assert!(
        done && printed.contains("is now the only voter of cluster"),
        "{printed}"
    );
    cluster.nodes[survivor].start();
    cluster.await_primary(STARTUP_S, |i| i == survivor).await;
    cluster
        .until("writes on the survivor", 30, async || {
            let row = cluster.nodes[survivor]
                .postgres
                .sql("INSERT INTO writer_rows VALUES (8, 1)");
            row.await.is_ok()
        })
        .await;
    let rows = cluster.nodes[survivor]
        .postgres
        .sql("SELECT count(*) FROM writer_rows WHERE writer = 9")
        .await;
    assert_eq!(rows.as_deref(), Ok("1000"));
    for node in cluster.others(survivor) {
        cluster.nodes[node].start();
        cluster
            .until("the refusal of an old member", 30, async || {
                cluster.nodes[node].log().contains("recovered without this node")
            })
            .await;
        // Its PostgreSQL never ran: with the daemon everything of the node ends.
        cluster
            .until("the end of the old member", 30, async || {
                processes::of(&cluster.nodes[node].dir).is_empty()
            })
            .await;
        cluster.nodes[node].reap();
        cluster.nodes[node].wipe_raft();
        cluster.nodes[node].start();
    }
    cluster.await_converged(STARTUP_S).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn bootstrap_after_losing_all_raft_directories_selects_the_most_advanced_data() {
    let mut cluster = TestCluster::start(3, Options::long_lease()).await;
    let primary = cluster.await_primary(FAILOVER_S, |_| true).await;
    let clients = Clients::start(&cluster).await;
    cluster.nodes.iter_mut().for_each(Node::kill_all);
    cluster.nodes.iter().for_each(Node::wipe_raft);
    let marks: Vec<usize> = cluster.nodes.iter().map(|node| node.log().len()).collect();
    cluster.nodes.iter_mut().for_each(Node::start);
    let observer = (primary + 1) % 3;
    let file = cluster.nodes[observer].file().display().to_string();
    cluster
        .until(
            "every node shows a hint for the operator",
            STARTUP_S,
            async || {
                let nodes = cluster.nodes.iter().zip(&marks);
                let mut logs = nodes.map(|(node, mark)| node.log_since(*mark));
                logs.all(|log| {
                    log.contains("no node has a Raft directory") && log.contains("`matriarch bootstrap`")
                }) && matriarch(&["-c", &file, "list"])
                    .await
                    .1
                    .contains("`matriarch bootstrap`")
            },
        )
        .await;
    assert!(
        cluster
            .nodes
            .iter()
            .all(|node| node.postgres.postmaster_pid().is_none())
    );
    let (done, printed) = matriarch(&["-c", &file, "bootstrap", "--force"]).await;
    assert!(done, "{printed}");
    assert_eq!(
        cluster.await_converged(STARTUP_S).await,
        primary,
        "the most advanced node is promoted"
    );
    clients.verify(&cluster).await.0.assert_nothing_lost();
}

/// Two standbys are promoted in turn at the same position, so their timelines have the same ID and the same history file.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn bootstrap_promotes_a_standby_and_data_of_another_bootstrap_is_cloned() {
    let mut cluster = TestCluster::start(3, Options::long_lease()).await;
    let primary = cluster.await_converged(RETURN_S).await;
    let [first, second] = cluster.others(primary)[..] else {
        unreachable!()
    };
    cluster
        .sql("CREATE TABLE kept AS SELECT 'common' AS origin")
        .await;
    cluster.configure(primary, r#"{"pause": true}"#).await;
    matriarch_chaos::plain::stop(&cluster.nodes[primary].data_dir());
    cluster.nodes.iter_mut().for_each(Node::kill_all);
    for (survivor, rows) in [
        (first, "SELECT 'abandoned'"),
        (second, "SELECT 'new' FROM generate_series(1, 1000)"),
    ] {
        cluster.nodes[survivor].wipe_raft();
        cluster.nodes[survivor].start();
        let lost = cluster.others(survivor);
        let [one, other] = [lost[0], lost[1]].map(|node| cluster.nodes[node].ip);
        let command = format!("bootstrap --force --without {one} --without {other}");
        let is_promoted = async || {
            cluster.nodes[survivor].try_command(&command).await;
            cluster.nodes[survivor].rest.is_primary().await
        };
        cluster
            .assert_eventually("the promotion", STARTUP_S, is_promoted)
            .await;
        cluster.sql(&format!("INSERT INTO kept {rows}")).await;
        let marker = cluster.nodes[survivor].data_dir().join("matriarch.json");
        let is_marked = async || {
            std::fs::read_to_string(&marker)
                .unwrap()
                .contains(r#""timeline":18"#)
        };
        cluster.until("the marker", RETURN_S, is_marked).await;
        if survivor == first {
            cluster.nodes[first].kill_all();
        }
    }
    for node in [first, primary] {
        cluster.nodes[node].wipe_raft();
        cluster.nodes[node].start();
        cluster.await_streaming(node, STARTUP_S).await;
        let origins = "SELECT string_agg(DISTINCT origin, ' ' ORDER BY origin) FROM kept";
        assert_eq!(
            cluster.nodes[node].postgres.sql(origins).await.unwrap(),
            "common new"
        );
    }
    assert!(cluster.nodes[first].log().contains("is from another bootstrap"));
    assert!(cluster.nodes[first].dir.join("data.kept-1/PG_VERSION").exists());
}
