//! Switchovers: under load, in every mode, to an unavailable candidate, by name, and scheduled.

use crate::{Clients, FAILOVER_S, RETURN_S};
use matriarch_chaos::addresses::POSTGRES_PORT;
use matriarch_chaos::{Options, TestCluster, oracle, processes};

async fn start_cluster(mode: Option<&'static str>) -> TestCluster {
    TestCluster::start(3, mode.map_or_else(Options::long_lease, Options::synchronous)).await
}

/// A cluster with one synchronous standby, which is not replaced unless it is down for a minute.
async fn with_fixed_synchronous_standby() -> TestCluster {
    let options = Options::synchronous("on").with("synchronous_standby_timeout: 60");
    TestCluster::start(3, options).await
}

/// The synchronous standby, and the asynchronous one.
async fn synchronous(cluster: &TestCluster, primary: usize) -> (usize, usize) {
    let others = cluster.others(primary);
    let standby = cluster.find("a synchronous standby", 20, async || {
        let document: serde_json::Value =
            serde_json::from_str(&cluster.get_latest(primary, "/cluster").await).ok()?;
        let members = document["members"].as_array()?;
        let counts = |member: &&serde_json::Value| member["role"] == "sync_standby";
        let name = members.iter().find(counts)?["name"].as_str()?.to_owned();
        others.iter().copied().find(|i| cluster.nodes[*i].name == name)
    });
    let standby = standby.await;
    (standby, 3 - primary - standby)
}

fn switchover(cluster: &TestCluster, from: usize, to: usize) -> String {
    let name = |node: usize| &cluster.nodes[node].name;
    format!(r#"{{"leader": "{}", "candidate": "{}"}}"#, name(from), name(to))
}

/// Where a timeline began, as the node's own control file and history tell.
async fn timeline(cluster: &TestCluster, node: usize) -> u32 {
    cluster
        .patroni_field(node, "/timeline")
        .await
        .parse()
        .expect("a timeline")
}

/// Asserts that the lines that scripts look for are logged only once, on the new primary and on the other standby.
async fn assert_logged_once(cluster: &TestCluster, new: usize, passed_over: usize, since: &[usize]) {
    let log = |node: usize| cluster.nodes[node].log_since(since[node]);
    let name = |node: usize| &cluster.nodes[node].name;
    let leads = format!("INFO: no action. I am ({}), the leader with the lock", name(new));
    let follows = format!(
        "INFO: no action. I am ({}), a secondary, and following a leader ({})",
        name(passed_over),
        name(new)
    );
    cluster
        .until("both are idle", RETURN_S, async || {
            log(new).contains(&leads) && log(passed_over).contains(&follows)
        })
        .await;
    let new = log(new);
    let other = log(passed_over);
    let promoted = "INFO: promoted self to leader by acquiring session lock";
    assert!(new.contains(promoted), "{new}");
    assert_eq!(new.matches(&leads).count(), 1, "{new}");
    let not_me = "INFO: following a different leader because i am not the healthiest node";
    assert!(other.contains(not_me), "{other}");
    assert_eq!(other.matches(&follows).count(), 1, "{other}");
}

/// A daemon holds the shared memory of its running server, if it has the capability, and never that of an earlier one.
async fn holds_only_current_memory(cluster: &TestCluster, node: usize) {
    let segments = |dir: String| -> Vec<u64> {
        let links = std::fs::read_dir(dir)
            .into_iter()
            .flatten()
            .flatten()
            .map(|entry| entry.path());
        links
            .filter(|link| {
                link.read_link()
                    .is_ok_and(|target| target.ends_with("zero (deleted)"))
            })
            .filter_map(|link| Some(std::os::unix::fs::MetadataExt::ino(&link.metadata().ok()?)))
            .collect()
    };
    let node = &cluster.nodes[node];
    let is_current = |pid| {
        segments(format!("/proc/{pid}/map_files")) == segments(format!("/proc/{}/fd", node.daemon_pid()))
    };
    cluster
        .until(
            "the daemon holds the current shared memory",
            RETURN_S,
            async || node.postgres.postmaster_pid().is_some_and(is_current),
        )
        .await;
}

async fn assert_lossless_switchover(mode: Option<&'static str>) {
    let cluster = start_cluster(mode).await;
    let (old, _) = cluster.await_separate_raft_leader(20).await;
    let clients = Clients::start(&cluster).await;
    let logs: Vec<usize> = cluster.nodes.iter().map(|node| node.log().len()).collect();
    let mut present = old;
    let mut gaps = Vec::new();
    for _ in 0..2 {
        let others = cluster.others(present);
        let to = others[0];
        let observer = others[1];
        let readers = cluster.nodes[observer].postgres.postmaster_pid();
        let before: Vec<usize> = cluster.nodes.iter().map(|node| node.log().len()).collect();
        let since = matriarch_base::clock::boot_ns();
        let body = switchover(&cluster, present, to);
        // A node that neither leads nor is concerned answers as well as any.
        let (status, text) = cluster.nodes[observer]
            .rest
            .request("POST", "/switchover", &body)
            .await;
        let expected = format!("Successfully switched over to \"{}\"", cluster.nodes[to].name);
        assert_eq!((status, text.as_str()), (200, expected.as_str()));
        clients.await_writes(&cluster).await;
        assert_eq!(cluster.await_converged(RETURN_S).await, to);
        assert_eq!(
            cluster.nodes[observer].postgres.postmaster_pid(),
            readers,
            "its readers were disturbed"
        );
        assert_logged_once(&cluster, to, observer, &before).await;
        gaps.push(since);
        present = to;
    }
    let last = timeline(&cluster, present).await;
    let (verdict, writes) = clients.verify(&cluster).await;
    verdict.assert_nothing_lost();
    let gaps: Vec<f64> = gaps
        .into_iter()
        .map(|since| oracle::gap_s(&writes, since))
        .collect();
    eprintln!("{mode:?}: gaps {gaps:.2?} s, timeline {last}");
    for (node, length) in logs.iter().enumerate() {
        let log = cluster.nodes[node].log_since(*length);
        for word in ["rewinding", "copying the data"] {
            assert!(!log.contains(word), "{word}: {log}");
        }
    }
    let history = cluster.get_latest(old, "/history").await;
    assert!(history.contains("(switchover)\""), "{history}");
    holds_only_current_memory(&cluster, old).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_switchover_under_writes_loses_nothing() {
    assert_lossless_switchover(None).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_switchover_with_one_synchronous_standby_loses_nothing() {
    let cluster = with_fixed_synchronous_standby().await;
    let old = cluster.await_primary(20, |_| true).await;
    let clients = Clients::start(&cluster).await;
    let (standby, other) = synchronous(&cluster, old).await;
    let ask = async |to: usize| {
        let body = switchover(&cluster, old, to);
        cluster.nodes[old]
            .rest
            .request("POST", "/switchover", &body)
            .await
    };
    let refusal = "candidate name does not match with sync_standby".to_owned();
    assert_eq!(ask(other).await, (412, refusal));
    assert_eq!(ask(standby).await.0, 200);
    clients.await_writes(&cluster).await;
    assert_eq!(cluster.await_converged(RETURN_S).await, standby);
    clients.verify(&cluster).await.0.assert_nothing_lost();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_switchover_in_quorum_mode_loses_nothing() {
    assert_lossless_switchover(Some("quorum")).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_switchover_to_a_stalled_candidate_loses_no_rows() {
    let cluster = start_cluster(None).await;
    let (old, _) = cluster.await_separate_raft_leader(20).await;
    let clients = Clients::start(&cluster).await;
    let to = cluster.others(old)[0];
    // The daemon would otherwise resume its server, and the switchover would succeed.
    cluster.configure(old, r#"{"primary_hang_timeout": 0}"#).await;
    let frozen = cluster.nodes[to].postgres.freeze();
    let body = switchover(&cluster, old, to);
    let (status, text) = cluster.nodes[old]
        .rest
        .request("POST", "/switchover", &body)
        .await;
    for pid in frozen {
        processes::thaw(pid);
    }
    // Its stall may have been detected before the request, or during the preparation.
    let is_canceled =
        status == 503 && text.starts_with(&format!("Switchover failed: {}", cluster.nodes[to].name));
    assert!(
        is_canceled || (status == 412 && text.contains("no good candidates")),
        "{status} {text}"
    );
    assert!(
        !cluster.nodes[old]
            .log()
            .contains("stopping PostgreSQL for the switchover")
    );
    clients.await_writes(&cluster).await;
    assert_eq!(cluster.await_converged(RETURN_S).await, old);
    clients.verify(&cluster).await.0.assert_nothing_lost();
}

/// A fast shutdown waits until every standby has the last record, and until every client that connects meanwhile has been rejected.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn neither_another_stalled_standby_nor_a_stalled_login_blocks_a_switchover() {
    let cluster = start_cluster(None).await;
    let (old, _) = cluster.await_separate_raft_leader(20).await;
    let clients = Clients::start(&cluster).await;
    let to = cluster.others(old)[0];
    let bystander = cluster.others(old)[1];
    let frozen = cluster.nodes[bystander].postgres.freeze_receiver();
    clients.await_writes(&cluster).await;
    let started = cluster.nodes[old].log().len();
    let since = matriarch_base::clock::boot_ns();
    let body = switchover(&cluster, old, to);
    let node = &cluster.nodes[old];
    let stall_login = async {
        let is_stopping = async || {
            std::fs::read_to_string(node.data_dir().join("postmaster.pid"))
                .is_ok_and(|text| text.contains("stopping"))
                || node.log_since(started).contains("terminating WAL sender")
        };
        cluster.until("the shutdown", RETURN_S, is_stopping).await;
        tokio::net::TcpStream::connect((node.ip, POSTGRES_PORT)).await
    };
    let (answer, login) = tokio::join!(node.rest.request("POST", "/switchover", &body), stall_login);
    let _login = login.expect("the frozen standby delays the shutdown by a second");
    let expected = format!("Successfully switched over to \"{}\"", cluster.nodes[to].name);
    assert_eq!(answer, (200, expected), "{}", cluster.diagnostics().await);
    clients.await_writes(&cluster).await;
    cluster.nodes[bystander].postgres.discard_receiver(frozen);
    assert_eq!(cluster.await_converged(RETURN_S).await, to);
    let log = cluster.nodes[old].log_since(started);
    assert!(
        log.contains("terminating WAL sender"),
        "it was not held up: {log}"
    );
    for word in ["using immediate shutdown", "rewinding", "copying the data"] {
        assert!(!log.contains(word), "{word}: {log}");
    }
    let (verdict, writes) = clients.verify(&cluster).await;
    verdict.assert_nothing_lost();
    let gap_s = oracle::gap_s(&writes, since);
    eprintln!("gap {gap_s:.2} s beside a stalled standby");
    assert!(gap_s < 10.0, "{gap_s} s without writes");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_scheduled_switchover_is_shown_deleted_and_carried_out() {
    let cluster = start_cluster(None).await;
    let old = cluster.await_primary(20, |_| true).await;
    let node = &cluster.nodes[old];
    let body = format!(
        r#"{{"leader": "{}", "scheduled_at": "2099-01-01T00:00+00"}}"#,
        node.name
    );
    let answer = node.rest.request("POST", "/switchover", &body).await;
    assert_eq!(answer, (202, "Switchover scheduled".to_owned()));
    let document: serde_json::Value =
        serde_json::from_str(&cluster.get_latest(old, "/cluster").await).unwrap();
    assert_eq!(
        document["scheduled_switchover"]["at"],
        "2099-01-01T00:00:00+00:00"
    );
    assert_eq!(document["scheduled_switchover"]["from"], node.name.as_str());
    let answer = node.rest.request("DELETE", "/switchover", "").await;
    assert_eq!(answer, (200, "scheduled switchover deleted".to_owned()));
    let answer = node.rest.request("DELETE", "/switchover", "").await;
    assert_eq!(answer, (404, "no switchover is scheduled".to_owned()));
    // The daemon would otherwise resume the checkpointer, which stands in for a long checkpoint.
    cluster.configure(old, r#"{"primary_hang_timeout": 0}"#).await;
    let soon = matriarch_base::clock::wall_ms() / 1_000 + 12;
    let find = format!(
        "SELECT to_char(to_timestamp({soon}) AT TIME ZONE 'UTC', 'YYYY-MM-DD\"T\"HH24:MI:SS') || 'Z'"
    );
    let at = node.postgres.sql(&find);
    let at = at.await.expect("a time");
    let body = format!(r#"{{"leader": "{}", "scheduled_at": "{at}"}}"#, node.name);
    assert_eq!(node.rest.request("POST", "/switchover", &body).await.0, 202);
    // While it waits for its checkpoint, it can still be canceled.
    let checkpointer = node.postgres.checkpointer_pid();
    processes::freeze(checkpointer);
    let has_begun = async || node.log().contains("starting switchover");
    cluster.until("the switchover", FAILOVER_S, has_begun).await;
    let listed: serde_json::Value =
        serde_json::from_str(&cluster.get_latest(old, "/procedures").await).unwrap();
    let path = format!("/procedures/{}", listed["procedures"][0]["id"]);
    assert!(
        cluster
            .get_latest(old, "/status")
            .await
            .contains("is in progress")
    );
    let (_, text) = node.rest.request("DELETE", &path, "").await;
    assert!(text.contains("switchover canceled"), "{text}");
    assert!(
        !cluster
            .get_latest(old, "/status")
            .await
            .contains("is in progress")
    );
    processes::thaw(checkpointer);
    node.postgres.sql("CHECKPOINT").await.unwrap();
    cluster.switch_over(old, cluster.others(old)[0]).await;
    assert_eq!(
        node.log()
            .matches("stopping PostgreSQL for the switchover")
            .count(),
        1
    );
    cluster.await_converged(RETURN_S).await;
}

/// No remaining node knows what was acknowledged, so the failover needs an operator's explicit consent.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn failover_after_losing_the_synchronous_set_requires_explicit_confirmation() {
    let mut cluster = with_fixed_synchronous_standby().await;
    let old = cluster.await_primary(20, |_| true).await;
    let (standby, left) = synchronous(&cluster, old).await;
    // The standby first, which is not replaced yet: with the primary gone it would be elected within half a second. The data is lost
    // permanently, the votes are not.
    for node in [standby, old] {
        cluster.nodes[node].kill_all();
    }
    for node in [old, standby] {
        std::fs::remove_dir_all(cluster.nodes[node].data_dir()).expect("the data is removed");
        cluster.nodes[node].start();
    }
    let body = format!(r#"{{"candidate": "{}"}}"#, cluster.nodes[left].name);
    cluster
        .until("a refusal that names the option", 30, async || {
            let (status, text) = cluster.nodes[left].rest.request("POST", "/failover", &body).await;
            status == 412 && text.contains("accept_data_loss")
        })
        .await;
    assert_eq!(cluster.primary().await, None);
    let body = format!(
        r#"{{"candidate": "{}", "accept_data_loss": true}}"#,
        cluster.nodes[left].name
    );
    let (status, text) = cluster.nodes[left].rest.request("POST", "/failover", &body).await;
    assert_eq!(
        (status, text),
        (
            200,
            format!("Successfully failed over to \"{}\"", cluster.nodes[left].name)
        )
    );
    cluster.await_converged(RETURN_S).await;
    let history = cluster.get_latest(left, "/history").await;
    assert!(
        history.contains("(manual-failover); acknowledged commits may have been lost"),
        "{history}"
    );
}
