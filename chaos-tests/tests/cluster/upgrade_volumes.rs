//! Major upgrades of clusters with a tablespace, a separate WAL directory and a mount point as a data directory.

use crate::restore::{entries, query_copy, run};
use crate::upgrade::{Operator, READY_S, logical};
use crate::upgrade_schemas::Server;
use crate::{FAILOVER_S, RETURN_S, matriarch};
use matriarch_chaos::addresses::Addresses;
use matriarch_chaos::node::Node;
use matriarch_chaos::{STARTUP_S, TestCluster, plain};

/// A cluster of the version `old` that is not started yet, if this machine has both versions.
fn with_volumes(addresses: &Addresses, old: u32, new: u32) -> Option<(TestCluster, Operator)> {
    let programs = match (plain::bin_dir_of(old), plain::bin_dir_of(new)) {
        (Some(programs), Some(_)) if nix::unistd::Uid::effective().is_root() => programs,
        _ => {
            matriarch_chaos::skipped!("needs root for mounts, and PostgreSQL {old} and {new}");
            return None;
        }
    };
    let mut options = logical();
    // As many as a target instance has, so that no restart is pending after a cutover.
    options.shared_parameters.push("max_worker_processes: 20");
    options.postgresql = format!("  bin_dir: {}\n", programs.display());
    let cluster = crate::external_dirs::with_volumes(addresses, options);
    let operator = Operator(cluster.nodes[0].file().display().to_string());
    Some((cluster, operator))
}

/// Starts it with the mount point as the primary's data directory, and fills a table in the tablespace.
async fn start(cluster: &mut TestCluster, new: u32) -> Server {
    cluster.nodes.iter_mut().for_each(Node::start);
    let first = cluster.await_converged(STARTUP_S).await;
    if first != 2 {
        cluster.switch_over(first, 2).await;
    }
    let server = Server::of(cluster, cluster.await_converged(RETURN_S).await, new);
    server.sql(&format!(
        "CREATE TABLESPACE fast LOCATION '{}/fast'",
        cluster.dir().display()
    ));
    server.sql(
        "CREATE EXTENSION amcheck; CREATE TABLE far (id serial PRIMARY KEY) TABLESPACE fast; \
         INSERT INTO far SELECT FROM generate_series(1, 1000)",
    );
    server
}

/// Waits until the cluster is healthy and no procedure runs. Backups and their tests have the lowest priority on a busy machine.
async fn await_backed_up(cluster: &TestCluster, operator: &Operator) {
    let is_done = async || {
        tokio::time::sleep(std::time::Duration::from_secs(1)).await;
        matriarch(&["-c", &operator.0, "status"]).await.0 == 0
            && !run(cluster, 0, 0, &["procedure", "list"])
                .await
                .contains("running")
    };
    cluster.until("a tested backup", READY_S, is_done).await;
}

/// Waits until every member has this many rows, in the places that it had before the upgrade.
async fn await_rows(cluster: &TestCluster, major: u32, rows: u32) {
    cluster.await_converged(RETURN_S).await;
    for node in &cluster.nodes {
        let sql = "SELECT concat_ws(' ', count(*), current_setting('server_version_num')::int / 10000, \
            (SELECT pg_tablespace_location(oid) FROM pg_tablespace WHERE spcname = 'fast'), bt_index_check('far_pkey', true)) FROM far";
        let expected = format!("{rows} {major} {}/fast ", cluster.dir().display());
        cluster
            .assert_eventually(&expected, RETURN_S, async || {
                node.postgres.sql(sql).await.as_ref() == Ok(&expected)
            })
            .await;
        let data = if node.data_dir().is_symlink() {
            node.data_dir()
        } else {
            node.dir.join("disk")
        };
        assert_eq!(
            std::fs::read_link(data.join("pg_wal")).unwrap(),
            node.dir.join("wal")
        );
        assert_eq!(
            entries(&node.dir.join("fast"), |name| name.starts_with("PG_")).len(),
            1
        );
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "takes about two minutes: make test-long"]
async fn backups_follow_a_cutover_and_a_rollback_on_several_volumes() {
    let addresses = Addresses::take(3);
    let Some((mut cluster, operator)) = with_volumes(&addresses, 13, 15) else {
        return;
    };
    if !plain::has_pgbackrest() {
        return;
    }
    cluster.use_repository(None);
    let server = start(&mut cluster, 15).await;
    await_backed_up(&cluster, &operator).await;
    operator.run("start --to 15").await;
    await_backed_up(&cluster, &operator).await;
    // A client that overrides the read-only default and reconnects at once, until the new version answers.
    let insistent = server.with("options=-cdefault_transaction_read_only=off");
    let writing = std::thread::spawn(move || {
        let write = "DO $$ BEGIN WHILE current_setting('server_version') LIKE '13%' LOOP \
                     UPDATE far SET id = 1 WHERE id = 1; COMMIT; PERFORM pg_sleep(0.01); END LOOP; END $$";
        (0..10_000).any(|_| insistent.try_sql(write).is_ok())
    });
    operator.run("cutover --force --verify").await;
    assert!(writing.join().unwrap());
    server.sql("INSERT INTO far DEFAULT VALUES");
    await_rows(&cluster, 15, 1001).await;
    operator.await_ready(&cluster).await;
    await_backed_up(&cluster, &operator).await;

    // The former primary is rewound, which removes the old version's files from its volumes.
    let receivers = [0, 1].map(|node| {
        let pid = Server::of(&cluster, node, 15)
            .sql("SELECT pid FROM pg_stat_wal_receiver")
            .parse()
            .unwrap();
        matriarch_chaos::processes::freeze(pid);
        (node, pid)
    });
    server.sql("SET synchronous_commit = local; INSERT INTO far DEFAULT VALUES");
    cluster.nodes[2].kill_all();
    for (node, pid) in receivers {
        cluster.nodes[node].postgres.discard_receiver(pid);
    }
    let server = Server::of(
        &cluster,
        cluster.await_primary(FAILOVER_S, |node| node != 2).await,
        15,
    );
    cluster.nodes[2].start();
    await_rows(&cluster, 15, 1001).await;
    operator.await_ready(&cluster).await;
    await_backed_up(&cluster, &operator).await;
    operator.run("rollback --force --verify").await;
    server.sql("INSERT INTO far DEFAULT VALUES");
    await_rows(&cluster, 13, 1002).await;
    operator.await_ready(&cluster).await;
    await_backed_up(&cluster, &operator).await;
    run(&cluster, 0, 0, &["backup", "verify"]).await;
    server.sql("SELECT pg_create_restore_point('frozen')");
    operator.run("finish --force").await;
    await_backed_up(&cluster, &operator).await;
    server.sql("INSERT INTO far DEFAULT VALUES");
    let copy = run(&cluster, 0, 0, &["restore", "--to", "latest", "--side-copy"]).await;
    assert_eq!(query_copy(&copy, "SELECT count(*) FROM far").await, "1003");
    for dir in cluster
        .nodes
        .iter()
        .flat_map(|node| ["fast", "wal"].map(|name| node.dir.join(name)))
    {
        assert_eq!(
            entries(&dir, |name| name.starts_with("pgsql_tmp")
                && !name.ends_with(".retired")),
            Vec::<std::path::PathBuf>::new()
        );
    }

    // Data from the time of the upgrade is unfrozen when it goes into production.
    run(&cluster, 0, 0, &["restore", "finish", "--force"]).await;
    run(&cluster, 0, 0, &["restore", "--to", "frozen", "--force"]).await;
    await_rows(&cluster, 13, 1002).await;
    cluster
        .until("the schema can be changed", RETURN_S, async || {
            server.try_sql("CREATE TABLE thawed ()").is_ok()
        })
        .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "takes about six minutes: make test-long"]
async fn an_in_place_upgrade_keeps_volumes_and_logical_slots() {
    let addresses = Addresses::take(3);
    let Some((mut cluster, operator)) = with_volumes(&addresses, 17, 18) else {
        return;
    };
    let server = start(&mut cluster, 18).await;
    // The consumer is not connected, so nothing else may write to its database.
    server.sql("ALTER SYSTEM SET autovacuum = off");
    server.sql("SELECT pg_reload_conf()");
    server.sql("CREATE DATABASE audited");
    let audited = server.with("dbname=audited");
    memberships_keep_their_grantors(&cluster, &operator, &server).await;
    login_triggers_write_to_one_version(&operator, &audited).await;
    audited.sql("SELECT pg_create_logical_replication_slot('consumer', 'test_decoding')");
    let has_restarted = |node: &&matriarch_chaos::Node| node.log().contains("restarting the standby to copy");
    let is_copied =
        async || cluster.nodes.iter().filter(has_restarted).count() == 2 && cluster.is_converged().await;
    cluster
        .until("the standbys have copied the slot", RETURN_S, is_copied)
        .await;
    audited.sql("INSERT INTO logins VALUES (-1)");
    server.sql("INSERT INTO far DEFAULT VALUES");
    operator
        .is_refused("check --to 18", "use --in-place, which carries the slots over")
        .await;
    // Its consumer lacks a row.
    operator
        .is_refused("start --to 18 --in-place --force", "consumer")
        .await;
    await_rows(&cluster, 17, 1001).await;
    let changes = "SELECT string_agg(data, '') FROM pg_logical_slot_get_changes('consumer', NULL, NULL) WHERE data LIKE 'table%'";
    assert!(audited.sql(changes).ends_with(":-1"));
    // One member misses the upgrade, and is cloned while it still uses the old binaries.
    operator.run("start --to 18 --in-place --force --no-wait").await;
    cluster.nodes[1].kill_all();
    let is_upgraded = async || {
        server
            .try_sql("SHOW server_version")
            .is_ok_and(|version| version.starts_with("18"))
    };
    cluster
        .until("the new version serves", READY_S, is_upgraded)
        .await;
    cluster.nodes[1].start();
    cluster.await_converged(RETURN_S).await;
    server.sql("INSERT INTO far DEFAULT VALUES");
    audited.sql("INSERT INTO logins VALUES (-2)");
    assert_eq!(
        audited.sql(changes),
        "table public.logins: INSERT: id[integer]:-2"
    );
    await_rows(&cluster, 18, 1002).await;
    for node in [&cluster.nodes[0], &cluster.nodes[2]] {
        let log = node.log();
        assert!(
            !log.split_once("swapping the data directory")
                .unwrap()
                .1
                .contains("copying the data from"),
            "{} was cloned",
            node.name
        );
    }
    // pg_upgrade 19 validates frozen transaction IDs, and those of this cluster are older than any of a scratch instance.
    if plain::bin_dir_of(19).is_some() {
        cluster
            .until("the upgrade has ended", READY_S, async || {
                operator.try_run("status").await.1.contains("No upgrade")
            })
            .await;
        operator.run("check --to 19 --in-place").await;
    }
}

async fn login_triggers_write_to_one_version(operator: &Operator, server: &Server) {
    server.sql("CREATE TABLE logins (id serial PRIMARY KEY); CREATE FUNCTION note() RETURNS event_trigger LANGUAGE plpgsql SECURITY \
        DEFINER AS 'BEGIN IF NOT pg_is_in_recovery() THEN INSERT INTO public.logins DEFAULT VALUES; END IF; END'; \
        CREATE EVENT TRIGGER note ON login EXECUTE FUNCTION note()");
    operator.run("start --to 18").await;
    let target = server.with(&format!("port={}", matriarch_chaos::addresses::POSTGRES_PORT + 1));
    let used = "SELECT last_value FROM logins_id_seq";
    assert_eq!(target.sql(used), target.sql(used));
    operator.run("finish --force").await;
    server.sql("DROP EVENT TRIGGER note");
}

async fn memberships_keep_their_grantors(cluster: &TestCluster, operator: &Operator, server: &Server) {
    server.sql("CREATE ROLE manager CREATEROLE; CREATE ROLE lead; CREATE ROLE clerk; GRANT pg_signal_backend TO pg_monitor");
    assert!(
        operator
            .run("start --to 18")
            .await
            .contains("pg_monitor in pg_signal_backend")
    );
    let state = "SELECT concat_ws(' ', roleid::regrole, member::regrole, grantor::regrole, admin_option, inherit_option, set_option) \
                 FROM pg_auth_members UNION SELECT description FROM pg_shdescription ORDER BY 1";
    for (step, change) in [
        (
            "cutover --force",
            "REVOKE pg_read_all_stats FROM pg_monitor; COMMENT ON TABLESPACE fast IS 'NVMe'; SET ROLE manager; CREATE ROLE team; \
             GRANT team TO lead WITH ADMIN TRUE; GRANT team TO clerk WITH SET FALSE; SET ROLE lead; GRANT team TO clerk",
        ),
        (
            "rollback --force",
            "SET ROLE manager; REVOKE team FROM lead CASCADE; GRANT team TO clerk WITH ADMIN TRUE; SET ROLE clerk; GRANT team TO lead",
        ),
    ] {
        server.sql(change);
        let before = server.sql(state);
        operator.run(step).await;
        operator.await_ready(cluster).await;
        assert_eq!(server.sql(state), before);
    }
    operator.run("finish --force").await;
}
