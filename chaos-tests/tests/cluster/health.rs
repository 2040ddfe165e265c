//! `matriarch status` on real PostgreSQL: each fault raises its condition, and its repair makes the cluster healthy again.

use crate::{FAILOVER_S, RETURN_S, matriarch};
use matriarch_chaos::chaos::preload::Preload;
use matriarch_chaos::{Node, Options, TestCluster, processes};
use matriarch_core::cluster::Code;
use tokio_postgres::NoTls;

/// The exit code and the output of `matriarch status` with the file of this node.
async fn status(node: &Node) -> (i32, String) {
    matriarch(&["-c", &node.file().display().to_string(), "status"]).await
}

/// Waits until `matriarch status` exits with `exit` and prints `words`; returns its output.
pub async fn await_status(cluster: &TestCluster, node: usize, exit: i32, words: &str) -> String {
    let last = std::sync::Mutex::new(String::new());
    cluster
        .find(
            &format!("status exits with {exit} and prints {words}"),
            RETURN_S,
            async || {
                let (code, text) = status(&cluster.nodes[node]).await;
                let headline = text.lines().next().unwrap_or_default().to_owned();
                if std::mem::replace(&mut *last.lock().unwrap(), headline.clone()) != headline {
                    println!("{text}");
                }
                (code == exit && text.contains(words)).then_some(text)
            },
        )
        .await
}

pub async fn await_healthy(cluster: &TestCluster, node: usize) {
    await_status(cluster, node, 0, " is healthy").await;
}

pub async fn await_condition(cluster: &TestCluster, node: usize, exit: i32, code: Code) -> String {
    await_status(cluster, node, exit, &format!("[{}]", code.as_str())).await
}

/// Waits until the servers of all members run and have been measured.
pub async fn await_measured(cluster: &TestCluster, node: usize) {
    let is_missing = |code| matches!(code, Code::NotMeasured | Code::PostgresDown | Code::NoPrimary);
    let is_measured = async || {
        let conditions = cluster.nodes[node].rest.conditions().await;
        conditions.is_some_and(|all| !all.iter().any(|it| is_missing(it.code)))
    };
    cluster
        .until("the measurements", matriarch_chaos::STARTUP_S, is_measured)
        .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn status_names_each_fault_and_is_healthy_after_its_repair() {
    let mut options = Options::synchronous("quorum");
    options.ttl = Options::long_lease().ttl;
    options.max_connections = 25;
    options.parameters = vec!["archive_mode: 'on'", "archive_command: 'test ! -e {dir}/broken'"];
    // The faults are to be reported, not repaired.
    options.dcs.push("primary_hang_timeout: 0".to_owned());
    let mut cluster = TestCluster::start(3, options).await;
    let primary = cluster.await_converged(RETURN_S).await;
    let observer = cluster.others(primary)[0];
    let other = cluster.others(primary)[1];
    let sql = async |text: &str| drop(cluster.nodes[primary].postgres.sql(text).await.unwrap());
    sql("CREATE ROLE app LOGIN PASSWORD 'app'; CREATE TABLE t (id int)").await;
    await_healthy(&cluster, observer).await;

    let broken = cluster.nodes[primary].dir.join("broken");
    std::fs::write(&broken, "").unwrap();
    sql("INSERT INTO t VALUES (1); SELECT pg_switch_wal()").await;
    sql("ALTER ROLE app SET synchronous_commit = local").await;
    sql("ALTER ROLE replicator PASSWORD 'changed'").await;
    await_condition(&cluster, observer, 2, Code::ArchiveFailing).await;
    await_status(
        &cluster,
        observer,
        2,
        "synchronous_commit is set for role app (local)",
    )
    .await;
    let text = await_condition(&cluster, observer, 2, Code::CannotReplicate).await;
    assert!(text.contains("password authentication failed"), "{text}");
    let file = cluster.nodes[observer].file().display().to_string();
    for command in ["list", "explain"] {
        let (_, text) = matriarch(&["-c", &file, command]).await;
        assert!(text.contains("archive_command fails"), "{command}: {text}");
    }
    let (_, metrics) = cluster.nodes[observer].rest.get("/metrics").await.unwrap();
    assert!(
        metrics.contains(r#"code="archive-failing",severity="critical""#),
        "{metrics}"
    );
    std::fs::remove_file(broken).unwrap();
    sql("ALTER ROLE app RESET ALL; SELECT pg_switch_wal()").await;
    sql(&format!(
        "ALTER ROLE replicator PASSWORD '{}'",
        matriarch_chaos::node_file::PASSWORD
    ))
    .await;
    await_healthy(&cluster, observer).await;

    let mut client = cluster.nodes[primary].postgres.client_config();
    client.user("app").password("app");
    let mut sessions = Vec::new();
    // A short session of a daemon may hold a connection at the moment of a refusal.
    for _ in 0..50 {
        sessions.extend(client.connect(NoTls).await.ok());
    }
    await_condition(&cluster, observer, 2, Code::ConnectionsExhausted).await;
    drop(sessions);
    await_healthy(&cluster, observer).await;

    let postmaster = cluster.nodes[primary].postgres.postmaster_pid().unwrap();
    processes::freeze(postmaster);
    await_condition(&cluster, observer, 2, Code::ConnectionsFailing).await;
    processes::thaw(postmaster);
    await_healthy(&cluster, observer).await;

    sql("ALTER SYSTEM SET default_transaction_read_only = on").await;
    sql("SELECT pg_reload_conf()").await;
    await_condition(&cluster, observer, 2, Code::ReadOnly).await;
    sql("ALTER SYSTEM RESET default_transaction_read_only").await;
    sql("SELECT pg_reload_conf()").await;
    await_healthy(&cluster, observer).await;

    for scope in ["ROLE ALL", "DATABASE postgres"] {
        sql(&format!("ALTER {scope} SET default_transaction_read_only = on")).await;
        await_condition(&cluster, observer, 2, Code::ReadOnly).await;
        sql(&format!(
            "BEGIN READ WRITE; ALTER {scope} RESET default_transaction_read_only; COMMIT"
        ))
        .await;
        await_healthy(&cluster, observer).await;
    }

    // What works now, but would fail at the next start or failover.
    let odd = &cluster.nodes[other];
    let certificate = cluster.dir().join("ca.crt");
    let original = std::fs::read_to_string(odd.file()).unwrap();
    std::fs::write(&certificate, "not a certificate").unwrap();
    let sections = format!(
        "proxy: {{listen: {}}}\nctl: {{cacert: {}}}\n",
        odd.ip,
        certificate.display()
    );
    for (text, codes) in [
        (
            sections + &original,
            &[Code::CannotStart, Code::ConfigurationMismatch][..],
        ),
        (original, &[]),
    ] {
        std::fs::write(odd.file(), text).unwrap();
        assert_eq!(odd.rest.request("POST", "/reload", "").await.0, 202);
        for code in codes {
            await_condition(&cluster, observer, 2, *code).await;
        }
    }
    await_healthy(&cluster, observer).await;

    // Commits that wait for a replay which does not come: every daemon and every stream works.
    let pause = async |function: &str| {
        for standby in [observer, other] {
            cluster.nodes[standby]
                .postgres
                .sql(&format!("SELECT {function}()"))
                .await
                .unwrap();
        }
    };
    pause("pg_wal_replay_pause").await;
    let (writer, connection) = cluster.nodes[primary]
        .postgres
        .client_config()
        .connect(NoTls)
        .await
        .unwrap();
    tokio::spawn(connection);
    let (committed, ()) = tokio::join!(
        writer.batch_execute("SET synchronous_commit = remote_apply; INSERT INTO t VALUES (2)"),
        async {
            await_condition(&cluster, observer, 2, Code::CommitsBlocked).await;
            pause("pg_wal_replay_resume").await;
        }
    );
    committed.unwrap();
    await_healthy(&cluster, observer).await;

    // As the hints print it: without the name of the cluster.
    let (code, text) = matriarch(&["-c", &file, "reload", &cluster.nodes[other].name, "--force"]).await;
    assert!(
        code == 0 && text.matches("Reload request received").count() == 1,
        "{text}"
    );

    let library = Preload::build(cluster.dir()).unwrap();
    let clock = Preload::new(library, cluster.dir().join("clock")).unwrap();
    cluster.nodes[other].kill_all();
    cluster.nodes[other].environment.extend([
        ("LD_PRELOAD", clock.library().to_owned()),
        ("PRELOAD_DIR", clock.marks().to_owned()),
    ]);
    cluster.nodes[other].start();
    clock.set_clock(-630, 100).unwrap();
    for node in 0..3 {
        await_status(&cluster, node, 1, "its clock is 10 min behind").await;
    }
    clock.set_clock(0, 100).unwrap();
    await_healthy(&cluster, observer).await;

    // The prediction is true: with one machine off, the loss of the primary is an outage.
    cluster.nodes[other].kill_all();
    let text = await_status(&cluster, observer, 1, "[member-unreachable]").await;
    assert!(text.contains("would not be a majority"), "{text}");
    let (_, text) = matriarch(&["-c", &file, "list"]).await;
    assert!(text.contains("| unreachable"), "{text}");
    let is_noted = async || {
        matriarch(&["-c", &file, "reload", "--force"])
            .await
            .1
            .contains("was not reloaded")
    };
    cluster
        .until("reload names the member that it skips", RETURN_S, is_noted)
        .await;
    let scope = cluster.nodes[observer]
        .rest
        .patroni("/patroni/scope")
        .await
        .unwrap();
    let (code, text) = matriarch(&["-c", &file, "version", &scope]).await;
    assert!(code == 1 && text.contains("failed to get version"), "{text}");
    cluster.nodes[primary].kill_all();
    await_condition(&cluster, observer, 2, Code::NoMajority).await;
    cluster.nodes[observer].kill_all();
    assert_eq!(status(&cluster.nodes[observer]).await.0, 3);
}

/// Compiles the locale `xx_XX.UTF-8` of one node from the definition of another locale.
pub fn define_locale(node: &Node, source: &str) -> bool {
    let dir = node.dir.join("locales");
    std::fs::create_dir_all(&dir).unwrap();
    let mut localedef = std::process::Command::new("localedef");
    localedef
        .args(["-i", source, "-f", "UTF-8"])
        .arg(dir.join("xx_XX.UTF-8"));
    localedef.status().is_ok_and(|status| status.success())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_standby_that_sorts_differently_is_not_promoted() {
    let mut cluster = TestCluster::new(3, Options::synchronous("quorum"));
    for node in &mut cluster.nodes {
        node.environment.push(("LOCPATH", node.dir.join("locales")));
        node.start();
    }
    let primary = cluster.await_converged(matriarch_chaos::STARTUP_S).await;
    // The name breaks a tie, so the first standby would be elected.
    let odd = cluster.others(primary)[0];
    let intact = cluster.others(primary)[1];
    let mut sources = [(primary, "en_US"), (odd, "da_DK"), (intact, "en_US")].into_iter();
    if !sources.all(|(node, source)| define_locale(&cluster.nodes[node], source)) {
        matriarch_chaos::skipped!("localedef or the locale sources are not installed");
        return;
    }
    let create = "CREATE DATABASE sorted TEMPLATE template0 LOCALE 'xx_XX.UTF-8'";
    cluster.nodes[primary].postgres.sql(create).await.unwrap();
    let name = cluster.nodes[odd].name.clone();
    await_status(
        &cluster,
        intact,
        1,
        &format!("[collation-mismatch] {name}: its collation libc xx_XX.UTF-8"),
    )
    .await;
    await_status(
        &cluster,
        intact,
        1,
        &format!("commits wait for 1 of: {}\n", cluster.nodes[intact].name),
    )
    .await;
    cluster
        .until("the new quorum is confirmed", RETURN_S, async || {
            cluster.nodes[intact]
                .rest
                .explain("/sync/settled")
                .await
                .as_deref()
                == Some("true")
        })
        .await;
    await_status(&cluster, intact, 1, "remains available if any one member fails").await;

    cluster.nodes[primary].kill_all();
    assert_eq!(
        cluster.await_primary(FAILOVER_S, |node| node != primary).await,
        intact
    );
    cluster.nodes[primary].start();
    cluster.await_converged(RETURN_S).await;

    // An operator may choose it, as after an update of the operating system.
    let file = cluster.nodes[intact].file().display().to_string();
    let (code, text) = matriarch(&["-c", &file, "switchover", "--candidate", &name, "--force"]).await;
    assert!(code != 0 && text.contains("switchover is not possible"), "{text}");
    let (code, text) = matriarch(&["-c", &file, "failover", "--candidate", &name, "--force"]).await;
    assert_eq!(code, 0, "{text}");
    cluster.await_primary(FAILOVER_S, |node| node == odd).await;
}
