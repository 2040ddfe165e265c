//! Every promotion takes the same path, and nothing on a standby can block it.

use crate::standby_cluster::{following, standby_leader};
use crate::{Clients, FAILOVER_S, RETURN_S};
use matriarch_chaos::{Node, Options, STARTUP_S, TestCluster, processes};
use matriarch_core::cluster::Code;
use tokio_postgres::{Client, NoTls};

/// Waits until the primary's commits wait for this many standbys.
async fn await_quorum(cluster: &TestCluster, primary: usize, standbys: usize) {
    let count = "SELECT count(*) FROM pg_stat_replication WHERE sync_state = 'quorum'";
    let server = &cluster.nodes[primary].postgres;
    cluster
        .until("the standbys are synchronous", RETURN_S, async || {
            server.sql(count).await == Ok(standbys.to_string())
        })
        .await;
}

/// A session that has run `statement` and stays open.
pub(crate) async fn session(node: &Node, statement: &str) -> Client {
    let (client, connection) = node.postgres.client_config().connect(NoTls).await.unwrap();
    tokio::spawn(connection);
    client.batch_execute(statement).await.unwrap();
    client
}

async fn await_conflict(cluster: &TestCluster, node: usize, event: &str) {
    let waits = "SELECT wait_event FROM pg_stat_activity WHERE backend_type = 'startup'";
    let server = &cluster.nodes[node].postgres;
    cluster
        .until("replay waits for the reader", RETURN_S, async || {
            server.sql(waits).await.as_deref() == Ok(event)
        })
        .await;
}

/// In strict mode a failover needs both standbys: one to be promoted, and one to acknowledge its commits.
async fn strict_cluster() -> (TestCluster, usize) {
    let options = Options {
        parameters: vec![
            "max_standby_streaming_delay: -1",
            "max_standby_archive_delay: -1",
            "hot_standby_feedback: 'off'",
        ],
        ..Options::synchronous("quorum")
            .with("synchronous_mode_strict: true")
            .with("synchronous_standby_timeout: 60")
    };
    let cluster = TestCluster::start(3, options).await;
    let primary = cluster.await_converged(RETURN_S).await;
    await_quorum(&cluster, primary, 2).await;
    (cluster, primary)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn queries_that_block_replay_on_both_standbys_do_not_block_a_failover() {
    let (mut cluster, old) = strict_cluster().await;
    let sql = async |text: &str| cluster.nodes[old].postgres.sql(text).await.unwrap();
    sql("CREATE TABLE altered (n int); CREATE TABLE vacuumed AS SELECT generate_series(1, 1000) AS n").await;
    let clients = Clients::start(&cluster).await;
    let standbys = cluster.others(old);
    for node in &standbys {
        cluster.await_streaming(*node, RETURN_S).await;
    }
    let first = &cluster.nodes[standbys[0]];
    let second = &cluster.nodes[standbys[1]];
    let bystander = session(first, "SELECT 1").await;
    let _snapshot = session(
        second,
        "BEGIN ISOLATION LEVEL REPEATABLE READ; SELECT count(*) FROM vacuumed",
    )
    .await;
    let _lock = session(first, "BEGIN; LOCK altered IN ACCESS SHARE MODE").await;
    sql("ALTER TABLE altered ADD m int; DELETE FROM vacuumed").await;
    sql("VACUUM vacuumed").await;
    await_conflict(&cluster, standbys[0], "relation").await;
    await_conflict(&cluster, standbys[1], "RecoveryConflictSnapshot").await;

    cluster.nodes[old].kill_all();
    clients.await_writes(&cluster).await;
    bystander
        .batch_execute("SELECT 1")
        .await
        .expect("a session without a conflict stays");
    clients.verify(&cluster).await.0.assert_nothing_lost();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_incomplete_record_on_the_other_standby_does_not_block_commits() {
    let (mut cluster, old) = strict_cluster().await;
    let next = cluster.others(old)[0];
    let other = cluster.others(old)[1];
    let server = |node: usize| &cluster.nodes[node].postgres;
    let sender = async |node: usize| -> i32 {
        let query = format!(
            "SELECT pid FROM pg_stat_replication WHERE application_name = '{}'",
            cluster.nodes[node].name
        );
        server(old).sql(&query).await.unwrap().parse().unwrap()
    };
    let senders = (sender(next).await, sender(other).await);
    let writer = session(
        &cluster.nodes[old],
        "SELECT pg_switch_wal(); CREATE TABLE earlier ()",
    )
    .await;
    // The writer fails at the next segment, as on a full disk, and the postmaster does not notice.
    let current = server(old)
        .sql("SELECT pg_walfile_name(pg_current_wal_insert_lsn())")
        .await
        .unwrap();
    let number = u128::from_str_radix(&current, 16).unwrap() + 1;
    let segment = cluster.nodes[old]
        .data_dir()
        .join(format!("pg_wal/{number:024X}"));
    let _ = std::fs::remove_file(&segment);
    std::fs::create_dir(segment).unwrap();
    cluster.await_streaming(next, RETURN_S).await;
    processes::freeze(senders.0);
    processes::freeze(server(old).postmaster_pid().unwrap());
    writer
        .batch_execute("SELECT pg_logical_emit_message(false, '', repeat('x', 30000000))")
        .await
        .unwrap_err();
    processes::send(senders.1, nix::sys::signal::Signal::SIGHUP);
    let has_fragment = "SELECT pg_last_wal_receive_lsn() - pg_last_wal_replay_lsn() > 1e6 AND (pg_last_wal_receive_lsn() - '0/0') % \
        16777216 = 0";
    cluster
        .until("a part of the record", RETURN_S, async || {
            server(other).sql(has_fragment).await.as_deref() == Ok("t")
        })
        .await;
    cluster.nodes[old].kill_all();

    let new = cluster.await_primary(FAILOVER_S, |node| node != old).await;
    cluster.nodes[new]
        .postgres
        .sql("CREATE TABLE acknowledged ()")
        .await
        .unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_former_primary_with_an_incomplete_record_streams_from_an_idle_primary() {
    let mut cluster = TestCluster::start(3, Options::synchronous("quorum")).await;
    let old = cluster.await_converged(RETURN_S).await;
    await_quorum(&cluster, old, 2).await;
    let writer = session(
        &cluster.nodes[old],
        "SELECT pg_switch_wal(); SELECT pg_logical_emit_message(true, '', repeat('x', 1))",
    )
    .await;
    for node in cluster.others(old) {
        cluster.await_streaming(node, RETURN_S).await;
    }
    // The standbys get nothing of the record, whose writer fails at its third segment.
    let server = &cluster.nodes[old].postgres;
    let current = server
        .sql("SELECT pg_walfile_name(pg_current_wal_insert_lsn())")
        .await;
    let number = u128::from_str_radix(&current.unwrap(), 16).unwrap() + 2;
    let segment = cluster.nodes[old]
        .data_dir()
        .join(format!("pg_wal/{number:024X}"));
    let _ = std::fs::remove_file(&segment);
    std::fs::create_dir(&segment).unwrap();
    let senders = "SELECT string_agg(pid::text, ' ') FROM pg_stat_replication \
        HAVING bool_and(flush_lsn = pg_current_wal_insert_lsn())";
    let has_all = async || server.sql(senders).await.is_ok_and(|pids| !pids.is_empty());
    cluster
        .until("the standbys have all WAL", RETURN_S, has_all)
        .await;
    for pid in server.sql(senders).await.unwrap().split(' ') {
        processes::freeze(pid.parse().unwrap());
    }
    processes::freeze(server.postmaster_pid().unwrap());
    let message = "SELECT pg_logical_emit_message(false, '', repeat('x', 50000000))";
    writer.batch_execute(message).await.unwrap_err();
    cluster.nodes[old].kill_all();
    std::fs::remove_dir(segment).unwrap();

    let new = cluster.await_primary(FAILOVER_S, |node| node != old).await;
    cluster.nodes[old].start();
    cluster.await_streaming(old, RETURN_S).await;
    let written = cluster.nodes[new]
        .postgres
        .sql("SELECT pg_walfile_name(pg_current_wal_lsn())")
        .await;
    let written = u128::from_str_radix(&written.unwrap()[8..], 16).unwrap();
    assert!(
        written < number & u128::from(u64::MAX),
        "the primary has passed the record"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn standbys_that_many_subtransactions_keep_from_opening_acknowledge_commits_and_are_promoted() {
    for mode in ["quorum", "off"] {
        let options = Options {
            shared_parameters: vec!["max_prepared_transactions: 2"],
            ..Options::synchronous(mode).with("synchronous_mode_strict: true")
        };
        let mut cluster = TestCluster::start(3, options).await;
        let primary = cluster.await_converged(RETURN_S).await;
        let standbys = cluster.others(primary);
        cluster.sql("CREATE TABLE t (n int)").await;
        let savepoints = "SAVEPOINT s; INSERT INTO t VALUES (1); ".repeat(70);
        let prepare = format!("BEGIN; {savepoints} PREPARE TRANSACTION 'x'");
        let writer = session(&cluster.nodes[primary], &prepare).await;
        let position = cluster.sql("CHECKPOINT; SELECT pg_current_wal_flush_lsn()").await;
        let has_replayed = format!("SELECT pg_last_wal_replay_lsn() >= '{position}'");
        for standby in &standbys {
            let server = &cluster.nodes[*standby].postgres;
            let is_there = async || server.sql(&has_replayed).await.as_deref() == Ok("t");
            cluster
                .until("the checkpoint is replayed", RETURN_S, is_there)
                .await;
            server.sql("CHECKPOINT").await.unwrap();
        }
        for standby in &standbys {
            cluster.nodes[*standby].kill_all();
            cluster.nodes[*standby].start();
            let rest = &cluster.nodes[*standby].rest;
            let is_starting = async || rest.patroni("/state").await.as_deref() == Some("starting");
            cluster.until("the standby starts", RETURN_S, is_starting).await;
        }
        let are_counted = async || {
            let conditions = cluster.nodes[primary].rest.conditions().await.unwrap_or_default();
            let counted = conditions
                .iter()
                .filter(|it| it.message.contains("it counts as a standby"));
            let is_exposed = conditions.iter().any(|it| it.code == Code::NoFailureTolerance);
            counted.count() == 2 && !is_exposed
        };
        cluster.until("both standbys count", RETURN_S, are_counted).await;
        writer.batch_execute("INSERT INTO t VALUES (2)").await.unwrap();
        let is_sent = "SELECT bool_and(flush_lsn = pg_current_wal_flush_lsn()) FROM pg_stat_replication";
        let is_sent = async || cluster.sql(is_sent).await == "t";
        cluster.until("the row is replicated", RETURN_S, is_sent).await;
        for standby in &standbys {
            cluster.nodes[*standby].postgres.sql("SELECT").await.unwrap_err();
        }

        cluster.nodes[primary].kill_all();
        cluster.await_primary(FAILOVER_S, |node| node != primary).await;
        cluster.sql("COMMIT PREPARED 'x'").await;
        assert_eq!(cluster.sql("SELECT sum(n) FROM t").await, "72");
        cluster.nodes[primary].start();
        cluster.await_converged(RETURN_S).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_stopped_wal_receiver_blocks_neither_a_standby_nor_an_election() {
    let (mut cluster, first) = strict_cluster().await;
    let clients = Clients::start(&cluster).await;
    let second = cluster.others(first)[0];
    let third = cluster.others(first)[1];

    // The receiver of the standby that has to follow the new primary.
    let receiver = cluster.nodes[third].postgres.freeze_receiver();
    cluster.switch_over(first, second).await;
    cluster.await_streaming(third, RETURN_S).await;
    assert!(!processes::is_alive(receiver));
    await_quorum(&cluster, second, 2).await;

    // The receiver of a standby whose promise is needed.
    let postmaster = cluster.nodes[third].postgres.postmaster_pid();
    let receiver = cluster.nodes[third].postgres.freeze_receiver();
    cluster.nodes[second].kill_all();
    clients.await_writes(&cluster).await;
    assert!(!processes::is_alive(receiver));
    assert_eq!(cluster.nodes[third].postgres.postmaster_pid(), postmaster);
    clients.verify(&cluster).await.0.assert_nothing_lost();
}

/// Options with which a promotion waits, after its election, for as long as the file `hold` exists in the node's directory.
fn with_held_promotions(options: Options) -> Options {
    let script = "  pre_promote: sh -c 'while test -e {dir}/hold; do sleep 0.05; done'\n";
    Options {
        postgresql: script.to_owned(),
        ..options
    }
}

async fn await_election(cluster: &TestCluster, node: usize, logged: usize) {
    cluster
        .until("the election", FAILOVER_S, async || {
            cluster.nodes[node]
                .log_since(logged)
                .contains("becoming primary by promotion")
        })
        .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn with_a_witness_the_former_primary_returns_when_the_candidate_is_lost_as_it_is_elected() {
    let options = Options {
        witness: Some(2),
        ..Options::synchronous("quorum")
    };
    let mut cluster = TestCluster::start(3, with_held_promotions(options)).await;
    let old = cluster.await_converged(RETURN_S).await;
    let candidate = 1 - old;
    await_quorum(&cluster, old, 1).await;
    let clients = Clients::start(&cluster).await;

    let hold = cluster.nodes[candidate].dir.join("hold");
    std::fs::write(&hold, "").unwrap();
    let logged = cluster.nodes[candidate].log().len();
    tokio::select! {
        () = cluster.switch_over(old, candidate) => panic!("the promotion was not held"),
        () = await_election(&cluster, candidate, logged) => {}
    }
    cluster.nodes[candidate].kill_all();
    cluster.await_primary(FAILOVER_S, |node| node == old).await;
    clients.await_writes(&cluster).await;

    // Undisturbed, the switchover completes.
    std::fs::remove_file(hold).unwrap();
    cluster.nodes[candidate].start();
    cluster.await_converged(RETURN_S).await;
    cluster.switch_over(old, candidate).await;
    clients.await_writes(&cluster).await;
    clients.verify(&cluster).await.0.assert_nothing_lost();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_promotion_interrupted_after_writing_its_history_file_is_discarded() {
    let options = Options {
        parameters: vec!["archive_mode: 'on'", "archive_command: 'true'"],
        ..Options::synchronous("quorum")
    };
    let cluster = TestCluster::start(3, options).await;
    let old = cluster.await_converged(RETURN_S).await;
    let candidate = cluster.others(old)[0];
    await_quorum(&cluster, old, 2).await;
    let clients = Clients::start(&cluster).await;

    // PostgreSQL marks the history file for the archiver right after writing it, and blocks on a FIFO of that name.
    let timeline: u32 = cluster.patroni_field(old, "/timeline").await.parse().unwrap();
    let wal = cluster.nodes[candidate].data_dir().join("pg_wal");
    let history = format!("{:08X}.history", timeline + 1);
    let fifo = wal.join(format!("archive_status/{history}.ready"));
    nix::unistd::mkfifo(&fifo, nix::sys::stat::Mode::S_IRWXU).unwrap();
    matriarch_chaos::cluster::chown_to_postgres(&fifo);
    let logged = cluster.nodes[candidate].log().len();
    let is_written = async || wal.join(&history).exists();
    tokio::select! {
        () = cluster.switch_over(old, candidate) => panic!("the promotion was not held"),
        () = cluster.until("the history file", FAILOVER_S, is_written) => {}
    }
    cluster.nodes[candidate].postgres.freeze();
    std::fs::remove_file(fifo).unwrap();
    cluster.nodes[candidate].postgres.kill_postmaster();

    clients.await_writes(&cluster).await;
    cluster.await_converged(RETURN_S).await;
    let confirmed = format!("timeline {} begins", timeline + 1);
    assert!(cluster.nodes.iter().all(|node| !node.log().contains(&confirmed)));
    assert!(
        !cluster.nodes[candidate]
            .log_since(logged)
            .contains("copying the data")
    );
    clients.verify(&cluster).await.0.assert_nothing_lost();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_promoted_server_acknowledges_nothing_before_its_quorum_is_in_force() {
    let cluster = TestCluster::start(3, with_held_promotions(Options::synchronous("quorum"))).await;
    for is_altered in [false, true] {
        let old = cluster.await_converged(RETURN_S).await;
        await_quorum(&cluster, old, 2).await;
        let candidate = cluster.others(old)[0];
        let node = &cluster.nodes[candidate];
        let logged = cluster.nodes[candidate].log().len();
        let hold = node.dir.join("hold");
        std::fs::write(&hold, "").unwrap();
        let disturb = async {
            await_election(&cluster, candidate, logged).await;
            if is_altered {
                node.postgres
                    .sql("ALTER SYSTEM SET synchronous_standby_names = ''")
                    .await
                    .unwrap();
                node.postgres.sql("SELECT pg_reload_conf()").await.unwrap();
                let is_empty = async || {
                    node.postgres
                        .sql("SHOW synchronous_standby_names")
                        .await
                        .as_deref()
                        == Ok("")
                };
                cluster.until("the reload", RETURN_S, is_empty).await;
            }
            // The daemon reads this file before it reloads the configuration, and blocks on a FIFO of that name.
            let fifo = node.data_dir().join("postgresql.conf.backup");
            std::fs::remove_file(&fifo).unwrap();
            nix::unistd::mkfifo(&fifo, nix::sys::stat::Mode::S_IRWXU).unwrap();
            matriarch_chaos::cluster::chown_to_postgres(&fifo);
            std::fs::remove_file(&hold).unwrap();
            let open = async || tokio::net::unix::pipe::OpenOptions::new().open_sender(&fifo).ok();
            let _blocker = cluster.find("the blocked write", RETURN_S, open).await;
            let is_promoted =
                async || node.postgres.sql("SELECT pg_is_in_recovery()").await.as_deref() == Ok("f");
            if is_altered {
                tokio::time::sleep(std::time::Duration::from_secs(2)).await;
                assert!(!is_promoted().await, "promoted without synchronous standbys");
            } else {
                cluster.until("the promotion", RETURN_S, is_promoted).await;
                assert_commit_waits(&cluster, node, "CREATE TABLE early ()").await;
            }
            std::fs::remove_file(fifo).unwrap();
        };
        tokio::join!(cluster.switch_over(old, candidate), disturb);
        node.postgres
            .sql("CREATE TABLE late (); DROP TABLE late")
            .await
            .unwrap();
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_standby_that_cannot_reload_its_configuration_is_reported_and_not_promoted() {
    let cluster = TestCluster::start(3, Options::synchronous("quorum")).await;
    let old = cluster.await_converged(RETURN_S).await;
    await_quorum(&cluster, old, 2).await;
    let clients = Clients::start(&cluster).await;
    let candidate = cluster.others(old)[0];
    let node = &cluster.nodes[candidate];
    let file = node.data_dir().join("postgresql.base.conf");
    let valid = std::fs::read_to_string(&file).unwrap();
    std::fs::write(&file, format!("{valid}wrok_mem = 8MB\n")).unwrap();
    let body = format!(
        r#"{{"leader": "{}", "candidate": "{}"}}"#,
        cluster.nodes[old].name, node.name
    );
    node.rest.request("POST", "/switchover", &body).await;
    clients.await_writes(&cluster).await;
    assert_eq!(
        node.postgres.sql("SELECT pg_is_in_recovery()").await.as_deref(),
        Ok("t")
    );
    let is_reported = async || {
        let mut conditions = node.rest.conditions().await.into_iter().flatten();
        conditions.any(|it| it.code == Code::CannotStart && it.to_string().contains("base.conf:"))
    };
    cluster.until("the condition", RETURN_S, is_reported).await;
    std::fs::write(&file, valid).unwrap();
    let primary = cluster.await_converged(RETURN_S).await;
    cluster.switch_over(primary, candidate).await;
    clients.await_writes(&cluster).await;
    clients.verify(&cluster).await.0.assert_nothing_lost();
}

async fn assert_commit_waits(cluster: &TestCluster, node: &Node, statement: &str) {
    let waiting = "SELECT count(*) FROM pg_stat_activity WHERE wait_event = 'SyncRep'";
    let waits = async || node.postgres.sql(waiting).await.as_deref() == Ok("1");
    tokio::select! {
        answer = node.postgres.sql(statement) => assert!(answer.is_err(), "the commit was acknowledged alone"),
        () = cluster.until("the commit waits for a standby", FAILOVER_S, waits) => {}
    }
}

/// A site of one node with the table `rows`, a standby cluster that follows it, and its leader.
async fn two_sites(options: Options) -> (TestCluster, TestCluster, usize) {
    let first = TestCluster::start(1, Options::long_lease()).await;
    first.nodes[0]
        .postgres
        .sql("CREATE TABLE rows (id int)")
        .await
        .unwrap();
    let options = options.with(&format!("standby_cluster: {}", following(&first.nodes[0])));
    let mut second = TestCluster::new(3, with_held_promotions(options));
    second.nodes.iter_mut().for_each(Node::start);
    let leader = second
        .find("a standby leader", STARTUP_S, async || {
            standby_leader(&second).await
        })
        .await;
    let voters = async || {
        second.nodes[leader]
            .rest
            .voters()
            .await
            .is_some_and(|voters| voters.len() == 3)
    };
    second.until("three voters", STARTUP_S, voters).await;
    (first, second, leader)
}

/// Requests the promotion, and returns when the standby leader is elected and waits for the removal of the returned file.
async fn promote_held(cluster: &TestCluster, leader: usize, body: &str) -> std::path::PathBuf {
    let node = &cluster.nodes[leader];
    let logged = cluster.nodes[leader].log().len();
    let hold = node.dir.join("hold");
    std::fs::write(&hold, "").unwrap();
    cluster
        .retry_request(leader, "POST", "/promote-cluster", body)
        .await;
    await_election(cluster, leader, logged).await;
    hold
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_standby_leader_that_is_cut_off_during_its_promotion_acknowledges_nothing_alone() {
    let (first, mut second, leader) = two_sites(Options::synchronous("quorum")).await;
    drop(first);
    let hold = promote_held(&second, leader, r#"{"without_token": true}"#).await;
    // Without a majority nothing more is agreed, and without WAL senders nothing reaches a standby.
    let others = second.others(leader);
    others.iter().for_each(|node| second.nodes[*node].freeze_daemon());
    let frozen: Vec<i32> = others
        .iter()
        .flat_map(|node| second.nodes[*node].postgres.freeze())
        .collect();
    std::fs::remove_file(hold).unwrap();
    let server = &second.nodes[leader].postgres;
    let promoted = async || server.sql("SELECT pg_is_in_recovery()").await.as_deref() == Ok("f");
    second.until("the promotion", FAILOVER_S, promoted).await;
    assert_commit_waits(&second, &second.nodes[leader], "INSERT INTO rows VALUES (1)").await;

    second.nodes[leader].kill_all();
    frozen
        .into_iter()
        .for_each(|pid| processes::send(pid, nix::sys::signal::Signal::SIGCONT));
    others.iter().for_each(|node| second.nodes[*node].thaw_daemon());
    let next = second.await_primary(FAILOVER_S, |node| node != leader).await;
    second.nodes[next]
        .postgres
        .sql("INSERT INTO rows VALUES (2)")
        .await
        .unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_member_of_a_standby_cluster_is_promoted_without_the_wal_that_the_token_names() {
    let (first, mut second, leader) = two_sites(Options::default()).await;
    let source = &first.nodes[0];
    let others = second.others(leader);
    let fit = async || {
        second
            .get_latest(leader, "/cluster")
            .await
            .matches("\"streaming\"")
            .count()
            == 3
    };
    second.until("all members stream", RETURN_S, fit).await;
    // Only the standby leader receives the last row.
    second.nodes[leader].postgres.freeze_senders();
    source.postgres.sql("INSERT INTO rows VALUES (1)").await.unwrap();
    let token = "SELECT system_identifier || ':1:' || pg_current_wal_flush_lsn() FROM pg_control_system()";
    let site = second.nodes[leader].rest.get_json("/site").await.unwrap();
    let token = format!(
        "{}:1:00000001:{}",
        source.postgres.sql(token).await.unwrap(),
        site["cluster"]["id"].as_str().unwrap()
    );
    let hold = promote_held(&second, leader, &format!(r#"{{"token": "{token}"}}"#)).await;
    second.nodes[leader].kill_all();
    std::fs::remove_file(hold).unwrap();

    let decided = async || {
        let explained = second.nodes[others[0]]
            .rest
            .get("/explain")
            .await
            .unwrap_or_default()
            .1;
        let is_blocked =
            explained.contains("must have the WAL up to") && explained.contains("no member can be promoted");
        is_blocked || second.primary().await.is_some()
    };
    second.until("the lease has expired", FAILOVER_S, decided).await;
    second.nodes[leader].start();
    let primary = second.await_primary(FAILOVER_S, |_| true).await;
    let rows = second.nodes[primary]
        .postgres
        .sql("SELECT count(*) FROM rows")
        .await;
    assert_eq!(rows.as_deref(), Ok("1"));
}
