//! Restores from a backup repository: a new replica, and point-in-time recovery of the cluster.

use crate::{RETURN_S, matriarch};
use matriarch_chaos::cluster::{chown_to_postgres, postgres_ids};
use matriarch_chaos::plain::has_pgbackrest;
use matriarch_chaos::{Options, STARTUP_S, TestCluster};
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::Command;

/// The configuration of pgBackRest on one node; `{all}` are the data directories.
const PGBACKREST: &str = "[global]\nrepo1-path={repo}\nrepo1-retention-full=2\nlog-level-file=off\nlog-level-console=warn\n\
     lock-path={dir}/lock\nspool-path={dir}/spool\nstart-fast=y\nprocess-max=1\n[main]\n{all}";

/// Replicas are created from the repository, and every server archives its WAL there.
fn with_store() -> Options {
    let command = "pgbackrest --config={dir}/pgbackrest.conf --stanza=main";
    Options {
        postgresql: format!(
            "  create_replica_methods: [broken, pgbackrest, basebackup]\n  broken:\n    command: /bin/false\n  pgbackrest:\n    \
             command: {command} --delta --type=standby restore\n    keep_data: true\n    no_params: true\n  recovery_conf:\n    \
             restore_command: '{command} archive-get %f \"%p\"'\n"
        ),
        parameters: vec![
            "archive_mode: 'on'",
            "archive_command: 'pgbackrest --config={dir}/pgbackrest.conf --stanza=main archive-push %p'",
        ],
        ..Options::long_lease()
    }
}

/// Writes the configuration of the node at `at`, which knows the servers of `nodes`, its own first.
fn configure_store(cluster: &TestCluster, at: usize, nodes: &[usize]) {
    let repo = cluster.dir().join("repo");
    std::fs::create_dir_all(&repo).unwrap();
    chown_to_postgres(&repo);
    let mut all = String::new();
    for (i, node) in nodes.iter().map(|node| &cluster.nodes[*node]).enumerate() {
        let port = node.postgres.client_config().get_ports()[0];
        let i = i + 1;
        let data = node.data_dir();
        let socket = node.dir.join("socket");
        all.push_str(&format!(
            "pg{i}-path={}\npg{i}-port={port}\npg{i}-socket-path={}\npg{i}-user=postgres\n",
            data.display(),
            socket.display()
        ));
    }
    let dir = &cluster.nodes[at].dir;
    let text = PGBACKREST
        .replace("{repo}", &repo.display().to_string())
        .replace("{dir}", &dir.display().to_string())
        .replace("{all}", &all);
    std::fs::write(dir.join("pgbackrest.conf"), text).unwrap();
}

/// Runs pgBackRest as PostgreSQL's user.
async fn pgbackrest(dir: &Path, words: &[&str]) {
    let mut command = Command::new("pgbackrest");
    command
        .arg(format!("--config={}", dir.join("pgbackrest.conf").display()))
        .arg("--stanza=main")
        .args(words)
        .env("PGPASSFILE", dir.join("pgpass"))
        .current_dir("/");
    if let Some((uid, gid)) = postgres_ids() {
        command.uid(uid.as_raw()).gid(gid.as_raw());
    }
    let output = tokio::task::spawn_blocking(move || command.output().unwrap());
    let output = output.await.unwrap();
    let printed =
        String::from_utf8_lossy(&output.stdout).into_owned() + &String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "pgbackrest {words:?}: {printed}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn replica_creation_from_a_backup_and_point_in_time_recovery() {
    if !has_pgbackrest() {
        return;
    }
    let mut cluster = TestCluster::new(3, with_store());
    for node in 0..3 {
        configure_store(&cluster, node, &[node]);
    }
    cluster
        .nodes
        .iter_mut()
        .for_each(matriarch_chaos::node::Node::start);
    let primary = cluster.await_converged(STARTUP_S).await;
    let others = cluster.others(primary);
    let sql = async |node: usize, text: &str| cluster.nodes[node].postgres.sql(text).await.unwrap();
    sql(primary, "CREATE TABLE kept (id int)").await;
    sql(primary, "INSERT INTO kept VALUES (1)").await;
    let subscribe =
        "CREATE SUBSCRIPTION feed CONNECTION 'host=/nonexistent' PUBLICATION feed WITH (connect = false)";
    sql(primary, subscribe).await;
    sql(primary, "ALTER SUBSCRIPTION feed ENABLE").await;

    // A backup from a standby.
    configure_store(&cluster, primary, &[primary, others[0]]);
    let dir = cluster.nodes[primary].dir.clone();
    pgbackrest(&dir, &["stanza-create"]).await;
    pgbackrest(&dir, &["--backup-standby", "--type=full", "backup"]).await;
    configure_store(&cluster, primary, &[primary]);

    // A replica is reinitialized from it.
    let rebuilt = others[1];
    let file = cluster.nodes[rebuilt].file();
    let name = cluster.nodes[rebuilt].name.clone();
    let scope = cluster.patroni_field(rebuilt, "/patroni/scope").await;
    let (code, printed) =
        matriarch(&["-c", file.to_str().unwrap(), "reinit", &scope, &name, "--force"]).await;
    assert_eq!(code, 0, "{printed}");
    let label = cluster.nodes[rebuilt].data_dir().join("backup_label.old");
    cluster
        .until("the replica comes from pgBackRest", STARTUP_S, async || {
            std::fs::read_to_string(&label).is_ok_and(|text| text.contains("pgBackRest"))
        })
        .await;
    cluster.await_streaming(rebuilt, STARTUP_S).await;
    assert!(
        cluster.nodes[rebuilt]
            .log()
            .contains("replica creation method broken failed")
    );

    // The mistake, and the moment before it. pgBackRest uses only a backup that has ended in an earlier second than the target.
    sql(primary, "SELECT pg_sleep(1)").await;
    let before = sql(primary, "SELECT clock_timestamp()").await;
    sql(primary, "DROP TABLE kept").await;
    let segment = sql(primary, crate::SWITCH_SEGMENT).await;
    let archived = format!("SELECT last_archived_wal >= '{segment}' FROM pg_stat_archiver");
    cluster
        .until("the mistake is archived", RETURN_S, async || {
            cluster.nodes[primary].postgres.sql(&archived).await.as_deref() == Ok("t")
        })
        .await;
    let timeline: u32 = cluster.patroni_field(primary, "/timeline").await.parse().unwrap();
    for node in &mut cluster.nodes {
        node.terminate();
    }
    cluster
        .until("all is stopped", RETURN_S, async || {
            matriarch_chaos::processes::of(cluster.dir()).is_empty()
        })
        .await;
    for node in &mut cluster.nodes {
        node.await_exit().await;
        std::fs::remove_dir_all(node.dir.join("raft")).unwrap();
    }

    let restorer = &cluster.nodes[primary];
    std::fs::rename(restorer.data_dir(), restorer.dir.join("data.before")).unwrap();
    let method = format!(
        "bootstrap:\n  method: pitr\n  pitr:\n    command: pgbackrest --config={}/pgbackrest.conf --stanza=main --type=time \
         --target-action=promote '--target={before}' restore\n    no_params: true\n    keep_existing_recovery_conf: true\n",
        restorer.dir.display()
    );
    let text = std::fs::read_to_string(restorer.file()).unwrap();
    std::fs::write(restorer.file(), text.replacen("bootstrap:\n", &method, 1)).unwrap();
    cluster
        .nodes
        .iter_mut()
        .for_each(matriarch_chaos::node::Node::start);
    let reason = async || {
        let reason = cluster.nodes[primary].rest.explain("/standing/reason").await;
        reason.unwrap_or_default()
    };
    cluster
        .until("the nodes ask for a new group", STARTUP_S, async || {
            reason()
                .await
                .contains("creates a new one from the most advanced data")
        })
        .await;
    let file = cluster.nodes[primary].file();
    let bootstrap = ["-c", file.to_str().unwrap(), "bootstrap", "--force"];
    let (code, printed) = matriarch(&bootstrap).await;
    assert_eq!(code, 0, "{printed}");
    cluster
        .until(
            "the others' data is not discarded without consent",
            STARTUP_S,
            async || {
                reason()
                    .await
                    .contains("would restore a backup (bootstrap.method)")
            },
        )
        .await;
    let names: Vec<&str> = others
        .iter()
        .map(|node| cluster.nodes[*node].name.as_str())
        .collect();
    let without = ["--without", names[0], "--without", names[1]];
    let (code, printed) = matriarch(&[bootstrap.as_slice(), &without].concat()).await;
    assert_eq!(code, 0, "{printed}");

    assert_eq!(cluster.await_converged(STARTUP_S).await, primary);
    for node in &cluster.nodes {
        let rows = node.postgres.sql("SELECT count(*) FROM kept").await;
        assert_eq!(rows.as_deref(), Ok("1"), "{}", node.name);
    }
    let now: u32 = cluster.patroni_field(primary, "/timeline").await.parse().unwrap();
    assert!(now > timeline, "{timeline} -> {now}");
    let is_enabled = cluster.nodes[primary]
        .postgres
        .sql("SELECT subenabled FROM pg_subscription");
    assert_eq!(is_enabled.await.as_deref(), Ok("f"), "it would skip changes");
}
