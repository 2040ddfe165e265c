//! A standby cluster follows the primary of another cluster, and takes over from it.

use crate::wal_gone::inode;
use crate::{FAILOVER_S, RETURN_S};
use matriarch_chaos::addresses::POSTGRES_PORT;
use matriarch_chaos::{Node, Options, STARTUP_S, TestCluster, plain};
use matriarch_core::cluster::MAJORS;

/// What makes a cluster follow the server of this node.
pub fn following(node: &Node) -> String {
    let port = node.postgres.client_config().get_ports()[0];
    format!(r#"{{"host": "{}", "port": {port}}}"#, node.ip)
}

async fn status(node: &Node, path: &str) -> u16 {
    node.rest.get(path).await.map_or(0, |(status, _)| status)
}

/// The standby leader, if there is one and all other members stream.
pub async fn standby_leader(cluster: &TestCluster) -> Option<usize> {
    let mut leader = None;
    for (i, node) in cluster.nodes.iter().enumerate() {
        if status(node, "/standby_leader").await == 200 {
            leader = Some(i);
        } else if node.has_daemon() && !node.rest.is_streaming().await {
            return None;
        }
    }
    leader
}

async fn rows(node: &Node) -> String {
    node.postgres
        .sql("SELECT count(*) FROM rows")
        .await
        .unwrap_or_default()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_standby_cluster_survives_leader_loss_and_swaps_roles_with_the_primary_site() {
    let first = TestCluster::start(1, Options::long_lease()).await;
    let source = &first.nodes[0];
    let sql = async |text: &str| source.postgres.sql(text).await.unwrap();
    sql("CREATE TABLE rows (id int)").await;
    sql("INSERT INTO rows VALUES (1)").await;

    let options = Options::default().with(&format!("standby_cluster: {}", following(source)));
    let mut second = TestCluster::new(3, options);
    second.nodes.iter_mut().for_each(Node::start);
    let leader = second
        .find("a standby leader, and all others stream", STARTUP_S, async || {
            standby_leader(&second).await
        })
        .await;
    let has = async |cluster: &TestCluster, count: &str| {
        let what = format!("{count} rows on every node");
        cluster
            .assert_eventually(&what, RETURN_S, async || {
                for node in cluster.nodes.iter().filter(|node| node.has_daemon()) {
                    if rows(node).await != count {
                        return false;
                    }
                }
                true
            })
            .await;
    };
    has(&second, "1").await;
    for node in &second.nodes {
        assert_eq!(status(node, "/primary").await, 503, "no node accepts writes here");
    }
    assert_eq!(second.patroni_field(leader, "/role").await, "standby_leader");

    let check = r#"{"action": "check", "to": 18}"#;
    let (code, why) = second.nodes[leader].rest.request("POST", "/upgrade", check).await;
    assert!(
        code == 412 && why.contains("a standby cluster cannot be upgraded"),
        "{code} {why}"
    );

    crate::health::await_healthy(&second, leader).await;

    // Both sites have a node1: no commit there may wait for one here.
    // The other site's polls are replication connections too, but never stream.
    let names =
        sql("SELECT string_agg(application_name, ' ') FROM pg_stat_replication WHERE state <> 'startup'")
            .await;
    let node = &second.nodes[leader];
    assert_eq!(names, format!("{}@{}:{POSTGRES_PORT} (far)", node.name, node.ip));

    // Its leader is lost.
    second.nodes[leader].kill_all();
    let next = second
        .find("another standby leader", FAILOVER_S, async || {
            standby_leader(&second).await.filter(|next| *next != leader)
        })
        .await;
    sql("INSERT INTO rows VALUES (2)").await;
    has(&second, "2").await;
    second.nodes[leader].start();
    second
        .until("the lost one is back", STARTUP_S, async || {
            standby_leader(&second).await == Some(next)
        })
        .await;

    // The sites switch roles: the first one stops and follows, then the second one is promoted.
    let copy = inode(source);
    let change = format!(r#"{{"standby_cluster": {}}}"#, following(&second.nodes[next]));
    first.configure(0, &change).await;
    first
        .until("the first site follows", RETURN_S, async || {
            status(source, "/standby_leader").await == 200
        })
        .await;
    let (code, why) = second.nodes[next]
        .rest
        .request("PATCH", "/config", r#"{"standby_cluster": null}"#)
        .await;
    assert_eq!(code, 412, "the other site may have a primary: {why}");
    let token = crate::site_switch::token(&first).await;
    let request = async |token: &str| {
        let body = format!(r#"{{"token": "{token}"}}"#);
        second.nodes[next]
            .rest
            .request("POST", "/promote-cluster", &body)
            .await
    };
    assert_eq!(
        request("1:1:0/1:1:00000001:00000002").await.0,
        412,
        "the token of another cluster"
    );
    let (code, why) = request(&token).await;
    assert_eq!(code, 202, "{why}");
    let primary = second.await_primary(FAILOVER_S, |_| true).await;
    assert_eq!(primary, next);
    second.nodes[primary]
        .postgres
        .sql("INSERT INTO rows VALUES (3)")
        .await
        .unwrap();
    has(&second, "3").await;
    has(&first, "3").await;
    assert_eq!(inode(source), copy, "it was copied: {}", source.log());
    assert_eq!(status(source, "/primary").await, 503);
    second.await_converged(STARTUP_S).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_standby_cluster_follows_the_current_primary_and_is_rebuilt_by_one_command() {
    let first = TestCluster::start(2, Options::long_lease()).await;
    let old = first.await_converged(STARTUP_S).await;
    let new = first.others(old)[0];
    let sql = async |node: usize, text: &str| first.nodes[node].postgres.sql(text).await.unwrap();
    sql(old, "CREATE TABLE rows AS SELECT 1 AS id").await;

    // The standby is listed first, and libpq alone would stream from it.
    let standby = &first.nodes[new];
    let primary = &first.nodes[old];
    let port = primary.postgres.client_config().get_ports()[0];
    let section = format!(r#"{{"host": "{},{}", "port": {port}}}"#, standby.ip, primary.ip);
    let mut second = TestCluster::new(
        3,
        Options::long_lease().with(&format!("standby_cluster: {section}")),
    );
    second.nodes.iter_mut().for_each(Node::start);
    let streams_from = async |node: usize| {
        let senders = "SELECT count(*) FROM pg_stat_replication WHERE application_name LIKE '%(far)'";
        second
            .until(
                "the standby leader streams from the primary",
                RETURN_S,
                async || first.nodes[node].postgres.sql(senders).await.as_deref() == Ok("1"),
            )
            .await;
    };
    let leader = async || {
        second
            .find("a standby leader, and all others stream", STARTUP_S, async || {
                standby_leader(&second).await
            })
            .await
    };
    leader().await;
    streams_from(old).await;
    first.switch_over(old, new).await;
    streams_from(new).await;

    // The second site is promoted for a test, accepts a write, and is demoted again.
    crate::health::await_measured(&second, leader().await).await;
    let (code, why) = second.nodes[leader().await]
        .rest
        .request("POST", "/promote-cluster", r#"{"detach": true}"#)
        .await;
    assert_eq!(code, 202, "{why}");
    let promoted = second.await_converged(STARTUP_S).await;
    second.nodes[promoted]
        .postgres
        .sql("INSERT INTO rows VALUES (-1)")
        .await
        .unwrap();
    sql(new, "INSERT INTO rows VALUES (2), (3)").await;
    // A demotion is refused until the promotion has been verified.
    second.nodes[promoted].command("procedure watch").await;
    second
        .configure(promoted, &format!(r#"{{"standby_cluster": {section}}}"#))
        .await;
    second
        .until("the divergence is reported", RETURN_S, async || {
            let cluster = second.nodes[0].rest.get("/cluster").await;
            cluster.is_some_and(|(_, text)| text.contains("this standby cluster has diverged"))
        })
        .await;
    crate::health::await_condition(&second, 0, 2, matriarch_core::cluster::Code::UpstreamNotFollowed).await;
    let rebuilt = leader().await;
    let diverged = &second.nodes[rebuilt];
    assert_eq!(rows(diverged).await, "2", "nothing is discarded without consent");

    let file = diverged.file();
    let scope = second.patroni_field(0, "/patroni/scope").await;
    let words = [
        "-c",
        file.to_str().unwrap(),
        "reinit",
        &scope,
        &diverged.name,
        "--force",
    ];
    let mark = diverged.log().len();
    let (code, text) = crate::matriarch(&words).await;
    assert_eq!(code, 0, "{text}");
    // The rebuild continues under a restarted daemon.
    let copies = async || diverged.log_since(mark).contains("copying the data");
    second.until("the copy begins", RETURN_S, copies).await;
    second.nodes[rebuilt].kill_all();
    second.nodes[rebuilt].start();
    sql(new, "INSERT INTO rows VALUES (4)").await;
    for node in &second.nodes {
        second
            .assert_eventually(
                "every member has the rows of the first site",
                RETURN_S,
                async || {
                    let found = node
                        .postgres
                        .sql("SELECT string_agg(id::text, ' ' ORDER BY id) FROM rows");
                    found.await.as_deref() == Ok("1 2 3 4")
                },
            )
            .await;
    }
    let is_converged = async || standby_leader(&second).await;
    second.find("all members stream", RETURN_S, is_converged).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn after_a_demotion_a_member_that_lacks_acknowledged_commits_never_leads() {
    let options = Options::synchronous("quorum").with("synchronous_mode_strict: true");
    let mut cluster = TestCluster::start(3, options).await;
    let primary = cluster.await_converged(STARTUP_S).await;
    let complete = cluster.others(primary)[0];
    let lagging = cluster.others(primary)[1];
    let sql = async |node: &Node, text: &str| node.postgres.sql(text).await.unwrap();
    sql(&cluster.nodes[primary], "CREATE TABLE rows AS SELECT 1 AS id").await;
    let has = async |node: &Node, count: &str| rows(node).await == count;
    cluster
        .assert_eventually("the first row", RETURN_S, async || {
            has(&cluster.nodes[lagging], "1").await
        })
        .await;
    cluster.nodes[lagging].kill_all();
    sql(&cluster.nodes[primary], "INSERT INTO rows VALUES (2)").await;

    // No other site exists, so only two members have the second row.
    cluster
        .configure(
            primary,
            r#"{"standby_cluster": {"host": "127.0.0.1", "port": 1}}"#,
        )
        .await;
    let leads = async |node: &Node| node.rest.patroni("/role").await.as_deref() == Some("standby_leader");
    let is_demoted = async || leads(&cluster.nodes[primary]).await;
    cluster.until("the demotion", RETURN_S, is_demoted).await;
    let frozen = cluster.nodes[complete].postgres.freeze();
    cluster.nodes[primary].kill_all();
    cluster.nodes[lagging].start();
    let node = &cluster.nodes[lagging];
    let is_decided = async || {
        leads(node).await
            || cluster
                .get_latest(lagging, "/explain")
                .await
                .contains("must have the WAL up to")
    };
    cluster
        .until("the lagging member is considered", RETURN_S, is_decided)
        .await;
    assert!(!leads(node).await, "it leads without the second row");

    frozen.into_iter().for_each(matriarch_chaos::processes::thaw);
    cluster
        .assert_eventually("the second row on the lagging member", RETURN_S, async || {
            has(node, "2").await
        })
        .await;

    // An upstream server with another system identifier, as after its major upgrade, is reported, and not cloned while a member is down.
    let other = TestCluster::start(1, Options::long_lease()).await;
    cluster
        .configure(
            complete,
            &format!(r#"{{"standby_cluster": {}}}"#, following(&other.nodes[0])),
        )
        .await;
    let warns = async || {
        cluster
            .get_latest(complete, "/cluster")
            .await
            .contains("has system identifier")
    };
    cluster
        .until("a warning about the upstream server", RETURN_S, warns)
        .await;
    let leader = if leads(node).await {
        node
    } else {
        &cluster.nodes[complete]
    };
    let (code, why) = leader.rest.request("POST", "/reinitialize", "{}").await;
    assert!(
        code == 503 && why.contains("could not determine whether PostgreSQL"),
        "{code} {why}"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn one_command_rebuilds_a_standby_cluster_after_an_upgrade_and_after_its_rollback() {
    let old = plain::major();
    let Some(new) = MAJORS
        .rev()
        .find(|major| *major > old && plain::can_upgrade_to(*major))
    else {
        return matriarch_chaos::skipped!("there is no version newer than {old}");
    };
    let mut options = Options::long_lease().upgradable();
    options.shared_parameters.push("wal_level: logical");
    let first = TestCluster::start(1, options).await;
    let source = &first.nodes[0];
    let sql = async |text: &str| source.postgres.sql(text).await.unwrap();
    sql("CREATE TABLE rows (id serial PRIMARY KEY)").await;
    // It is not listed under `slots`, so the new version does not have it.
    sql("SELECT pg_create_physical_replication_slot('site_b')").await;
    let section = following(source).replace('}', r#", "primary_slot_name": "site_b"}"#);
    let mut second = TestCluster::new(
        3,
        Options::long_lease()
            .upgradable()
            .with(&format!("standby_cluster: {section}")),
    );
    second.nodes.iter_mut().for_each(Node::start);
    let converged = async || {
        let found = async || standby_leader(&second).await;
        second
            .find("a standby leader, and all others stream", STARTUP_S, found)
            .await
    };
    let leader = &second.nodes[converged().await];
    let run = async |node: &Node, words: &str| {
        let file = node.file().display().to_string();
        let words: Vec<&str> = ["-c", &file].into_iter().chain(words.split(' ')).collect();
        let (code, text) = crate::matriarch(&words).await;
        assert_eq!(code, 0, "{words:?}: {text}");
        text
    };
    let text = run(source, &format!("upgrade check --to {new}")).await;
    assert!(
        text.contains(&format!("a standby cluster (leader {})", leader.name)),
        "{text}"
    );
    run(
        source,
        &format!("upgrade start --to {new} --accept physical-replication"),
    )
    .await;

    let configuration = run(leader, "show-config").await;
    let reinit = format!(
        "reinit {} {}",
        second.patroni_field(0, "/patroni/scope").await,
        leader.name
    );
    for (count, step, before, after) in [(1, "cutover", old, new), (2, "rollback", new, old)] {
        let is_ready = async || run(source, "upgrade status").await.contains("\nReady");
        first
            .until("the target instance follows", RETURN_S, is_ready)
            .await;
        run(source, &format!("upgrade {step} --force")).await;
        crate::health::await_status(
            &second,
            0,
            2,
            &format!("`matriarch {reinit}` rebuilds all members"),
        )
        .await;

        run(leader, &format!("{reinit} --force")).await;
        let state = "SELECT count(*) || ' ' || current_setting('server_version_num')::int / 10000 FROM rows";
        let have = async |count: u32| {
            for node in &second.nodes {
                let has = async || node.postgres.sql(state).await == Ok(format!("{count} {after}"));
                second
                    .assert_eventually(&format!("{count} rows after the {step}"), RETURN_S, has)
                    .await;
            }
        };
        have(count - 1).await;
        sql("INSERT INTO rows DEFAULT VALUES").await;
        have(count).await;
        crate::health::await_healthy(&second, 0).await;
        for node in &second.nodes {
            let kept = format!("{}.kept-{count}/PG_VERSION", node.data_dir().display());
            let expected = (node.name == leader.name).then(|| format!("{before}\n"));
            assert_eq!(std::fs::read_to_string(kept).ok(), expected, "{}", node.name);
        }
    }
    assert_eq!(run(leader, "show-config").await, configuration);
    assert!(!leader.log().contains("could not create replication slot"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn without_dynamic_commands_only_hosts_of_the_node_file_are_followed() {
    let first = TestCluster::start(1, Options::long_lease()).await;
    let source = &first.nodes[0];
    let section = format!("standby_cluster: {}", following(source));
    let options = Options {
        postgresql: "  dynamic_commands: false\n  upstream_hosts: []\n".to_owned(),
        ..Options::long_lease().with(&section)
    };
    let mut second = TestCluster::new(1, options);
    second.nodes[0].start();
    let node = &second.nodes[0];
    let await_receivers = async |count: &str| {
        let sql = "SELECT count(*) FROM pg_stat_wal_receiver";
        let has = async || node.postgres.sql(sql).await.is_ok_and(|found| found == count);
        second
            .until(&format!("{count} WAL receivers"), STARTUP_S, has)
            .await;
    };
    let edit = async |old: &str, new: &str| {
        let text = std::fs::read_to_string(node.file()).unwrap();
        std::fs::write(node.file(), text.replace(old, new)).unwrap();
        assert_eq!(node.rest.request("POST", "/reload", "").await.0, 202);
    };
    await_receivers("1").await;
    for change in [
        r#"{"standby_cluster": {"host": "192.0.2.1"}}"#,
        r#"{"standby_cluster": {"host": null}}"#,
    ] {
        let (code, text) = node.rest.request("PATCH", "/config", change).await;
        assert!(code == 422 && text.contains("upstream_hosts"), "{code} {text}");
    }

    // The state after an update from 0.9.0, or after a change through a witness.
    edit(&section, "").await;
    await_receivers("0").await;
    let hint = format!("add [{}] to postgresql.upstream_hosts", source.ip);
    let is_reported = async || {
        node.rest
            .get("/status")
            .await
            .is_some_and(|(_, text)| text.contains(&hint))
    };
    second.until("the condition", RETURN_S, is_reported).await;
    let (code, text) = crate::matriarch(&["check", node.file().to_str().unwrap()]).await;
    assert!(code == 1 && text.contains(&hint), "{text}");
    second.configure(0, r#"{"loop_wait": 7}"#).await;

    edit("upstream_hosts: []", &format!("upstream_hosts: [{}]", source.ip)).await;
    await_receivers("1").await;
}
