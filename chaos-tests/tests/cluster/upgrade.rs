//! Major upgrades and their rollback under load. These tests need a newer version of PostgreSQL than the others use (`.ci/versions`).

use crate::{Clients, FAILOVER_S, RETURN_S, matriarch};
use matriarch_chaos::cluster::chown_to_postgres;
use matriarch_chaos::node_file::PASSWORD;
use matriarch_chaos::{Options, STARTUP_S, TestCluster, plain, processes};
use std::os::unix::fs::MetadataExt;
use std::time::Duration;

/// Ten times what target instances take until they follow.
pub const READY_S: u64 = 600;

/// An upgrade as its operator sees it.
#[derive(Clone)]
pub struct Operator(pub String);

impl Operator {
    pub async fn try_run(&self, words: &str) -> (i32, String) {
        let words: Vec<&str> = words.split(' ').collect();
        let words = [&["-c", &self.0, "upgrade"], words.as_slice()].concat();
        match tokio::time::timeout(Duration::from_secs(READY_S), matriarch(&words)).await {
            Ok(output) => output,
            Err(_) => panic!(
                "{words:?} has no end: {:?}",
                matriarch(&["-c", &self.0, "upgrade", "status"]).await
            ),
        }
    }

    pub async fn await_ready(&self, cluster: &TestCluster) {
        cluster
            .until("the target instances follow", READY_S, async || {
                tokio::time::sleep(Duration::from_millis(250)).await;
                self.try_run("status").await.1.contains("\nReady")
            })
            .await;
    }

    /// Expects a refusal with these words.
    pub async fn is_refused(&self, words: &str, why: &str) {
        let (code, text) = self.try_run(words).await;
        assert!(code != 0 && text.contains(why), "{words}: {text}");
    }

    pub async fn run(&self, words: &str) -> String {
        let (code, text) = self.try_run(words).await;
        assert_eq!(code, 0, "{words}: {text}");
        text
    }
}

async fn version(cluster: &TestCluster) -> u32 {
    let primary = cluster.await_converged(RETURN_S).await;
    let sql = "SELECT current_setting('server_version_num')::int / 10000";
    cluster.nodes[primary]
        .postgres
        .sql(sql)
        .await
        .unwrap()
        .parse()
        .unwrap()
}

/// A cluster, its operator, and the version that it can be upgraded to.
pub async fn upgradable(options: Options) -> Option<(TestCluster, Operator, u32)> {
    let new = plain::newer_major()?;
    let cluster = TestCluster::start(3, options.upgradable()).await;
    let operator = Operator(cluster.nodes[0].file().display().to_string());
    Some((cluster, operator, new))
}

pub fn logical() -> Options {
    let mut options = Options::synchronous("quorum");
    options.shared_parameters.push("wal_level: logical");
    options
}

/// The first value of a query on the primary.
async fn query(cluster: &TestCluster, sql: &str) -> String {
    let primary = cluster.await_primary(FAILOVER_S, |_| true).await;
    cluster.nodes[primary]
        .postgres
        .sql(sql)
        .await
        .unwrap_or_else(|why| panic!("{sql}: {why}"))
}

/// Starts an upgrade through the REST API, which does not rehearse it, and waits until pg_upgrade has failed.
async fn start_unchecked(cluster: &TestCluster, operator: &Operator, fields: &str) {
    let body = format!(r#"{{"action": "start", "accept": ["unlogged-rows"], {fields}}}"#);
    assert_eq!(
        cluster.nodes[0].rest.request("POST", "/upgrade", &body).await.0,
        202
    );
    let failure = format!("the cluster stays on PostgreSQL {}: pg_upgrade", plain::major());
    let has_failed = async || {
        let status = operator.try_run("status").await.1;
        status.contains("No upgrade is in progress") && status.contains(&failure)
    };
    cluster.until("pg_upgrade has failed", READY_S, has_failed).await;
}

/// Has the operator's file in this directory include others, as Debian's does.
fn include_settings(dir: &std::path::Path, more: &str) {
    let base = dir.join("postgresql.base.conf");
    let included = dir.join("conf.d");
    std::fs::create_dir(&included).unwrap();
    chown_to_postgres(&included);
    std::fs::write(included.join("memory.conf"), "work_mem = 7MB\n").unwrap();
    let text = std::fs::read_to_string(&base).unwrap();
    std::fs::write(base, format!("{text}include_dir 'conf.d'\n{more}")).unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn major_upgrade_cutover_and_rollback() {
    let Some((mut cluster, operator, new)) = upgradable(logical()).await else {
        return;
    };
    let old = version(&cluster).await;
    cluster
        .nodes
        .iter()
        .for_each(|node| include_settings(&node.data_dir(), ""));
    query(&cluster, "CREATE UNLOGGED TABLE cache AS SELECT 1 AS r").await;
    operator
        .is_refused("cutover --force", "no upgrade is in progress")
        .await;
    let primary = cluster.await_converged(STARTUP_S).await;
    let sql = async |text: &str| cluster.nodes[primary].postgres.sql(text).await;
    sql("CREATE TABLE keyless (word text); INSERT INTO keyless VALUES ('a'), ('b')")
        .await
        .unwrap();
    sql("CREATE TABLE counted (id serial PRIMARY KEY); INSERT INTO counted DEFAULT VALUES")
        .await
        .unwrap();
    // Tables whose rows are identified in unusual ways, or are not visible to every role.
    sql("CREATE TABLE deferred (id int PRIMARY KEY DEFERRABLE, n int); INSERT INTO deferred VALUES (1, 0)")
        .await
        .unwrap();
    sql("CREATE ROLE app; CREATE TABLE forced (id int PRIMARY KEY, n int); INSERT INTO forced VALUES (1, 0); ALTER TABLE forced \
         OWNER TO app; ALTER TABLE forced ENABLE ROW LEVEL SECURITY; ALTER TABLE forced FORCE ROW LEVEL SECURITY")
        .await
        .unwrap();
    sql("CREATE ROLE admin; CREATE ROLE revoked; CREATE ROLE kept; GRANT CREATE ON DATABASE postgres TO admin WITH GRANT OPTION; \
         SET ROLE admin; GRANT CREATE ON DATABASE postgres TO revoked, kept; RESET ROLE")
        .await
        .unwrap();
    sql("CREATE ROLE promoted; GRANT CREATE ON DATABASE postgres TO promoted WITH GRANT OPTION; SET ROLE promoted; \
         GRANT CREATE ON DATABASE postgres TO revoked; RESET ROLE")
        .await
        .unwrap();
    sql("CREATE DATABASE frozen").await.unwrap();
    sql("ALTER DATABASE frozen SET default_transaction_read_only = on")
        .await
        .unwrap();
    // Versions quote these names differently, and bytea_output changes how a trigger's arguments are printed.
    sql("CREATE EXTENSION hstore; CREATE ROLE json; CREATE TABLE json_query (json_exists json); GRANT SELECT ON json_query TO json, kept; \
         CREATE TRIGGER t BEFORE UPDATE ON counted FOR EACH ROW EXECUTE FUNCTION suppress_redundant_updates_trigger('x'); \
         ALTER DATABASE postgres SET bytea_output = escape")
        .await
        .unwrap();
    sql("ALTER DATABASE frozen SET client_encoding = LATIN1; CREATE FUNCTION audit() RETURNS event_trigger LANGUAGE plpgsql AS 'BEGIN \
        END'; CREATE EVENT TRIGGER audit ON sql_drop EXECUTE FUNCTION audit(); ALTER EVENT TRIGGER audit ENABLE ALWAYS")
        .await
        .unwrap();
    let (code, output) = operator.try_run(&format!("check --to {new}")).await;
    let obstacles = ["latin1 for database frozen", "own commands (audit)"];
    assert!(
        code != 0 && obstacles.iter().all(|text| output.contains(text)),
        "{output}"
    );
    sql("ALTER DATABASE frozen SET client_encoding = UNICODE; ALTER EVENT TRIGGER audit ENABLE")
        .await
        .unwrap();
    let has_parameter_privileges = old >= 15;
    if has_parameter_privileges {
        sql("GRANT ALTER SYSTEM ON PARAMETER archive_command TO app")
            .await
            .unwrap();
    }
    let rest_port = matriarch_chaos::addresses::REST_PORT;
    operator
        .is_refused(
            &format!("start --to {new} --accept unlogged-rows --port {rest_port}"),
            "is in use on",
        )
        .await;
    // Only pg_upgrade objects to this table. Without a check, the upgrade ends after one copy, and the schema is not left frozen.
    sql("CREATE TABLE odd (procedures regproc[])").await.unwrap();
    operator
        .is_refused(&format!("check --to {new}"), "odd.procedures")
        .await;
    start_unchecked(&cluster, &operator, &format!(r#""to": {new}"#)).await;
    assert_eq!(cluster.nodes[primary].log().matches("step 2 of 6").count(), 1);
    sql("DROP TABLE odd").await.unwrap();
    let clients = Clients::start(&cluster).await;
    println!(
        "{}",
        operator
            .run(&format!("start --to {new} --accept unlogged-rows"))
            .await
    );
    let rest = &cluster.nodes[primary].rest;
    let scheduled = format!(
        r#"{{"leader": "{}", "scheduled_at": "2099-01-01T00:00+00"}}"#,
        cluster.nodes[primary].name
    );
    assert_eq!(rest.request("POST", "/switchover", &scheduled).await.0, 202);
    operator
        .is_refused("cutover --force", "a switchover is scheduled")
        .await;
    assert_eq!(rest.request("DELETE", "/switchover", "").await.0, 200);
    operator
        .is_refused(
            &format!("start --to {new} --accept unlogged-rows"),
            "(upgrade) is in progress",
        )
        .await;
    sql("REVOKE TEMP ON DATABASE postgres FROM PUBLIC; GRANT CREATE ON DATABASE postgres TO app")
        .await
        .unwrap();
    sql("SET ROLE admin; REVOKE CREATE ON DATABASE postgres FROM revoked; RESET ROLE")
        .await
        .unwrap();
    sql("REVOKE CREATE ON DATABASE postgres FROM promoted CASCADE; ALTER ROLE promoted SUPERUSER")
        .await
        .unwrap();
    sql("COMMENT ON ROLE app IS 'it''s late'; ALTER DATABASE postgres RESET bytea_output; ALTER DATABASE frozen IS_TEMPLATE true")
        .await
        .unwrap();
    if has_parameter_privileges {
        let change = "REVOKE ALTER SYSTEM ON PARAMETER archive_command FROM app; GRANT SET ON PARAMETER log_statement, my.own TO app";
        sql(change).await.unwrap();
    }
    let lower = [
        "-c",
        &operator.0,
        "edit-config",
        "-p",
        "wal_level=replica",
        "--force",
    ];
    let (code, text) = matriarch(&lower).await;
    // A member that has one of the upgrade's slots refuses it before the Raft leader does.
    let reasons = ["wal_level must remain logical", "logical replication slot"];
    assert!(
        code != 0 && reasons.iter().any(|why| text.contains(why)),
        "{text}"
    );
    // A daemon that is stopped leaves no server behind.
    let standby = cluster.others(primary)[0];
    let target = cluster.nodes[standby]
        .data_dir()
        .with_extension("second")
        .join("postmaster.pid");
    assert!(target.exists());
    cluster.nodes[standby].terminate();
    let daemon = cluster.nodes[standby].daemon_pid();
    cluster
        .until("the daemon has ended", RETURN_S, async || {
            !processes::is_alive(daemon)
        })
        .await;
    assert!(!target.exists(), "the target instance is still running");
    cluster.nodes[standby].reap();
    cluster.nodes[standby].start();
    cluster.await_converged(RETURN_S).await;
    operator.await_ready(&cluster).await;
    let sql = async |text: &str| cluster.nodes[primary].postgres.sql(text).await;
    let refused = sql("CREATE TABLE late (id int)").await.unwrap_err();
    let disguised = sql(
        "SET SESSION AUTHORIZATION app; SET application_name = matriarch; ALTER TABLE forced ADD more int",
    )
    .await;
    assert!(disguised.is_err_and(|why| why.contains("a major upgrade is in progress")));
    assert!(refused.contains("a major upgrade is in progress"), "{refused}");
    sql("CREATE TEMP TABLE passing (id int)").await.unwrap();
    sql("UPDATE keyless SET word = 'c' WHERE word = 'a'")
        .await
        .unwrap();
    sql("CREATE ROLE late LOGIN PASSWORD 'secret'; GRANT pg_monitor TO late; ALTER ROLE late SET search_path = a, b")
        .await
        .unwrap();
    // A setting may hold whatever its owner wants, and runs nothing.
    sql("CREATE ROLE eve LOGIN VALID UNTIL 'infinity'; SET search_path = 'a;ALTER ROLE eve SUPERUSER;'; ALTER ROLE eve SET search_path \
         FROM CURRENT")
        .await
        .unwrap();
    sql("ALTER ROLE app RENAME TO former; CREATE ROLE app")
        .await
        .unwrap();
    operator
        .is_refused("cutover --force", "role app was renamed to former")
        .await;
    sql("DROP ROLE app; ALTER ROLE former RENAME TO app")
        .await
        .unwrap();
    sql("CREATE DATABASE late").await.unwrap();
    let (_, refused) = operator.try_run("cutover --force").await;
    assert!(refused.contains("database late was created"), "{refused}");
    sql("DROP DATABASE late").await.unwrap();
    let hba = cluster.nodes[primary].data_dir().join("pg_hba.conf");
    let rules = std::fs::read_to_string(&hba).unwrap();
    std::fs::write(&hba, format!("{rules}local all all crypt\n")).unwrap();
    operator
        .is_refused("cutover --force", "would not start with the pg_hba.conf")
        .await;
    std::fs::write(&hba, rules).unwrap();
    let mut changed = 0;
    for (step, expected) in [
        ("cutover --force --verify", new),
        ("rollback --force --verify", old),
        ("cutover --force", new),
    ] {
        println!("{}", operator.run("status").await);
        let before = cluster.await_converged(RETURN_S).await;
        let next_id = 1_000 * (changed + 1);
        let changes = format!(
            "UPDATE deferred SET n = n + 1; UPDATE forced SET n = n + 1; SELECT setval('counted_id_seq', {next_id}, false); \
             ALTER ROLE late VALID UNTIL '2099-01-01 00:00+02'"
        );
        cluster.nodes[before].postgres.sql(&changes).await.unwrap();
        println!("{}", operator.run(step).await);
        clients.await_writes(&cluster).await;
        assert_eq!(version(&cluster).await, expected);
        operator.await_ready(&cluster).await;
        let carried = "SELECT concat_ws(' ', current_setting('work_mem'), (SELECT count(*) FROM cache), \
                       has_database_privilege('app', 'postgres', 'CREATE'), has_database_privilege('app', 'postgres', 'TEMP'), \
                       (SELECT datistemplate FROM pg_database WHERE datname = 'frozen'))";
        assert_eq!(query(&cluster, carried).await, "7MB 0 t f t");
        let delegated = "SELECT string_agg(grantee::regrole::text, ' ') FROM pg_database, aclexplode(datacl) \
                         WHERE datname = 'postgres' AND grantor IN ('admin'::regrole, 'promoted'::regrole)";
        assert_eq!(query(&cluster, delegated).await, "kept");
        assert_eq!(
            query(&cluster, "SELECT shobj_description('app'::regrole, 'pg_authid')").await,
            "it's late"
        );
        if has_parameter_privileges {
            let granted = "SELECT concat_ws(' ', has_parameter_privilege('app', 'archive_command', 'alter system'), \
                           has_parameter_privilege('app', 'log_statement', 'set'), has_parameter_privilege('app', 'my.own', 'set'))";
            assert_eq!(query(&cluster, granted).await, "f t t");
        }
        let role = "SELECT rolpassword LIKE 'SCRAM%' AND pg_has_role('late', 'pg_monitor', 'member') AND \
                    (SELECT setconfig = '{\"search_path=a, b\"}' FROM pg_db_role_setting WHERE setrole = r.oid) \
                    FROM pg_authid r WHERE rolname = 'late'";
        let next = "INSERT INTO counted DEFAULT VALUES RETURNING id";
        let primary = cluster.await_converged(RETURN_S).await;
        assert_eq!(
            cluster.nodes[primary].postgres.sql(role).await.as_deref(),
            Ok("t")
        );
        let given = cluster.nodes[primary].postgres.sql(next).await;
        assert_eq!(given, Ok(next_id.to_string()), "the position of the sequence");
        changed += 1;
        let rows = "SELECT (SELECT n FROM deferred) || ' ' || (SELECT n FROM forced) || ' ' || rolsuper FROM pg_authid WHERE \
            rolname = 'eve'";
        let rows = cluster.nodes[primary].postgres.sql(rows).await;
        assert_eq!(rows, Ok(format!("{changed} {changed} false")));
    }
    // A node that cannot read what its target instance holds removes nothing.
    let damaged = cluster.others(cluster.await_converged(RETURN_S).await)[1];
    let node = &cluster.nodes[damaged];
    std::fs::write(node.dir.join("raft/second/second.json"), "{").unwrap();
    let (code, output) = operator.try_run("finish --force").await;
    assert!(
        code == 3 && output.contains("Not verified") && output.contains("second.json"),
        "{output}"
    );
    let second = node.data_dir().with_extension("second");
    cluster
        .until("its target instance has stopped", RETURN_S, async || {
            !second.join("postmaster.pid").exists()
        })
        .await;
    let verdict = clients.verify_across_versions(&cluster).await;
    verdict.assert_nothing_lost();
    let primary = cluster.await_converged(RETURN_S).await;
    cluster
        .until("the schema may be changed again", RETURN_S, async || {
            let created = cluster.nodes[primary]
                .postgres
                .sql("CREATE TABLE late (id int)")
                .await;
            created.is_ok()
        })
        .await;
    operator
        .is_refused("rollback --force", "no upgrade is in progress")
        .await;
    // The old data is kept for a day.
    let retired = |node: usize| cluster.nodes[node].data_dir().with_extension("retired");
    cluster
        .until("the old data is moved aside", RETURN_S, async || {
            let mut others = cluster.others(damaged).into_iter();
            others.all(|node| retired(node).join("standby.signal").exists())
        })
        .await;
    assert!(
        second.join("global/pg_control").exists(),
        "the old data was deleted"
    );
    let next = cluster.others(primary)[0];
    std::fs::write(retired(next).join("matriarch.retired"), "0").unwrap();
    cluster.switch_over(primary, next).await;
    cluster
        .until("older data is removed", RETURN_S, async || {
            !retired(next).exists()
        })
        .await;
    assert!(retired(primary).exists());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "takes about two minutes: make test-long"]
async fn a_transaction_on_the_target_instance_does_not_keep_the_primary_down() {
    let mut options = logical();
    options.shared_parameters.push("max_prepared_transactions: 2");
    let Some((cluster, operator, new)) = upgradable(options).await else {
        return;
    };
    operator.run(&format!("start --to {new}")).await;
    let primary = cluster.await_converged(RETURN_S).await;
    let node = &cluster.nodes[primary];
    let target = format!(
        "host={} port={} user=postgres",
        node.ip,
        matriarch_chaos::addresses::POSTGRES_PORT + 1
    );
    plain::run(
        "psql",
        &[
            "-d",
            &target,
            "-c",
            "BEGIN; SELECT txid_current(); PREPARE TRANSACTION 'x'",
        ],
    );
    operator
        .is_refused("cutover --force", "did not create its replication slots")
        .await;
    assert_eq!(cluster.await_converged(RETURN_S).await, primary);
    operator.await_ready(&cluster).await;
    plain::run("psql", &["-d", &target, "-c", "ROLLBACK PREPARED 'x'"]);
    operator.run("cutover --force").await;
    assert_eq!(version(&cluster).await, new);
}

/// With the configuration where Debian has it. A row that differs is found, and is gone with the copy.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "takes about two minutes: make test-long"]
async fn rollback_is_possible_again_after_a_failover() {
    let mut options = Options {
        postgresql: "  config_dir: {dir}/etc\n".to_owned(),
        sections: "proxy: {listen: '{ip}', allow_superusers: true}\n".to_owned(),
        ..logical()
    };
    // More than a target instance asks for.
    options.shared_parameters.push("max_worker_processes: 90");
    // It must not apply to the workers that copy the rows.
    options.parameters.push("client_encoding: LATIN1");
    let Some((mut cluster, operator, new)) = upgradable(options).await else {
        return;
    };
    let recovered = |node: &matriarch_chaos::Node| node.dir.join("etc/recovered");
    for node in &cluster.nodes {
        include_settings(
            &node.dir.join("etc"),
            &format!(
                "data_directory = '{}'\nrecovery_end_command = 'touch {}'\n",
                node.data_dir().display(),
                recovered(node).display()
            ),
        );
    }
    let tables = "CREATE TABLE parent (id int GENERATED ALWAYS AS IDENTITY PRIMARY KEY, r text); INSERT INTO parent (r) VALUES (chr(228)); \
                  CREATE TABLE parted (id int REFERENCES parent) PARTITION BY LIST (id); CREATE TABLE part PARTITION OF parted DEFAULT; \
                  INSERT INTO parted VALUES (1)";
    query(&cluster, tables).await;
    query(&cluster, "CREATE EXTENSION citext").await;
    let clients = Clients::start(&cluster).await;
    operator.run(&format!("start --to {new}")).await;
    assert!(
        !cluster.nodes.iter().any(|node| recovered(node).exists()),
        "a private instance ran the operator's command"
    );
    let address = format!(
        "host={} port=5000 user=postgres password={PASSWORD}",
        cluster.nodes[0].ip
    );
    let (moved, connection) = tokio_postgres::connect(&address, tokio_postgres::NoTls)
        .await
        .unwrap();
    tokio::spawn(connection);
    let typed = moved.prepare("SELECT $1::citext").await.unwrap();
    moved
        .batch_execute("BEGIN; SET LOCAL app.tenant = 7; SET app.region = 8; COMMIT")
        .await
        .unwrap();
    operator.run("cutover --force").await;
    assert_eq!(moved.execute(&typed, &[&"a"]).await.unwrap(), 1);
    assert_eq!(
        moved
            .query_one("SHOW app.region", &[])
            .await
            .unwrap()
            .get::<_, &str>(0),
        "8"
    );
    operator.await_ready(&cluster).await;
    let lost = cluster.await_converged(RETURN_S).await;
    let second = format!(
        "host={} port={} user=postgres",
        cluster.nodes[lost].ip,
        matriarch_chaos::addresses::POSTGRES_PORT + 1
    );
    plain::run("psql", &["-d", &second, "-c", "UPDATE parent SET r = 'b'"]);
    operator
        .is_refused(
            "rollback --force --verify",
            "the rows of postgres.public.parent differ",
        )
        .await;

    cluster.nodes[lost].kill_all();
    cluster.await_primary(FAILOVER_S, |node| node != lost).await;
    clients.await_writes(&cluster).await;
    cluster.nodes[lost].start();
    cluster.await_converged(RETURN_S).await;
    operator.await_ready(&cluster).await;
    operator.run("rollback --force --verify").await;
    clients.await_writes(&cluster).await;
    assert_eq!(version(&cluster).await, plain::major());
    let found = "SELECT ascii(r) || ' ' || current_setting('work_mem') FROM parent JOIN parted USING (id)";
    assert_eq!(query(&cluster, found).await, "228 7MB");
    clients
        .verify_across_versions(&cluster)
        .await
        .assert_nothing_lost();
}

/// What target instances refuse is upgraded in place. Attempts that fail leave the old version as it was; in the one that succeeds no
/// table is copied, and a standby can take over.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_in_place_upgrade_copies_no_tables_to_the_standbys() {
    let Some((mut cluster, operator, new)) = upgradable(Options::synchronous("quorum")).await else {
        return;
    };
    let contents = "CREATE EXTENSION amcheck; SELECT lo_from_bytea(4711, 'large'); CREATE UNLOGGED TABLE cache (id int PRIMARY KEY); \
        CREATE TABLE big (id serial PRIMARY KEY, word text); INSERT INTO big (word) SELECT md5(n::text) FROM generate_series(1, 20000) n";
    for sql in [
        contents,
        "VACUUM big",
        "CREATE DATABASE \"other one\"",
        "CREATE TABLE odd (procedures regproc[])",
    ] {
        query(&cluster, sql).await;
    }
    let clients = Clients::start(&cluster).await;
    operator
        .is_refused(&format!("check --to {new}"), "large objects")
        .await;
    let start = format!("start --to {new} --in-place --force");
    // Only pg_upgrade finds that.
    operator
        .is_refused(&start, "a rehearsal with the schema of this cluster failed")
        .await;
    start_unchecked(&cluster, &operator, &format!(r#""to": {new}, "in_place": true"#)).await;
    clients.await_writes(&cluster).await;
    query(&cluster, "DROP TABLE odd").await;

    let primary = cluster.await_converged(RETURN_S).await;
    let mark = cluster.nodes[primary].log().len();
    operator.run(&format!("{start} --no-wait")).await;
    let second = cluster.nodes[primary].data_dir().with_extension("second");
    let restores = async || {
        cluster.nodes[primary].log_since(mark).contains("step 2 of 4")
            && second.join("postmaster.pid").exists()
    };
    cluster
        .until("pg_upgrade runs the new server", READY_S, restores)
        .await;
    cluster.nodes[primary].kill_daemon();
    cluster.nodes[primary].start();
    clients.await_writes(&cluster).await;
    assert_eq!(version(&cluster).await, plain::major());
    cluster
        .until("nothing is left of the attempt", RETURN_S, async || {
            !second.exists()
        })
        .await;

    // They stay open, so that no other file gets their numbers.
    let files = async |cluster: &TestCluster| {
        let path = query(cluster, "SELECT pg_relation_filepath('big')").await;
        [0, 1, 2].map(|node| std::fs::File::open(cluster.nodes[node].data_dir().join(&path)).unwrap())
    };
    let before = files(&cluster).await;
    let keytab = cluster.nodes[1].data_dir().join("pg_server.keytab");
    std::fs::write(&keytab, [5, 2, 0xff]).unwrap();
    let foreign = cluster.nodes[1].data_dir().with_extension("upgrading");
    let has_ended = async || operator.run("status").await.contains("No upgrade");
    cluster.until("the attempt has ended", RETURN_S, has_ended).await;
    assert!(!cluster.nodes[1].dir.join("raft/second").exists());
    std::fs::create_dir(&foreign).unwrap();
    operator.is_refused(&start, "the upgrade needs that path").await;
    std::fs::remove_dir(&foreign).unwrap();
    let output = operator.run(&start).await;
    println!("{output}");
    assert!(output.contains("Estimated write downtime") && output.contains("only from a backup"));
    assert_eq!(version(&cluster).await, new);
    assert_eq!(std::fs::read(keytab).unwrap(), [5, 2, 0xff]);
    for (before, after) in before.iter().zip(files(&cluster).await) {
        assert_eq!(before.metadata().unwrap().ino(), after.metadata().unwrap().ino());
    }
    let lost = cluster.await_converged(RETURN_S).await;
    cluster.nodes[lost].kill_all();
    cluster.await_primary(FAILOVER_S, |node| node != lost).await;
    clients.await_writes(&cluster).await;
    query(&cluster, "INSERT INTO cache VALUES (1); INSERT INTO big DEFAULT VALUES; SELECT bt_index_check('big_pkey', true)").await;
    assert_eq!(
        query(
            &cluster,
            "SELECT count(*) || encode(lo_get(4711), 'escape') FROM big"
        )
        .await,
        "20001large"
    );
    clients
        .verify_across_versions(&cluster)
        .await
        .assert_nothing_lost();
}

/// The primary's daemon, guard or whole node dies at any moment of a switch: it has happened or not, and nothing acknowledged is lost.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_cutover_survives_the_crash_of_any_process() {
    let Some((mut cluster, operator, new)) = upgradable(logical()).await else {
        return;
    };
    let clients = Clients::start(&cluster).await;
    operator.run(&format!("start --to {new}")).await;
    for trial in 0..trials() {
        let primary = cluster.await_converged(RETURN_S).await;
        let chance = u64::from(std::process::id()) + 7 * trial;
        let moment = Duration::from_millis(100 + 211 * chance % 3_200);
        let back = operator.run("status").await.contains("upgrade rollback");
        let kill = chance % 3;
        println!("trial {trial}: back {back}, after {moment:?}, kill {kill}");
        let step = if back {
            "rollback --force"
        } else {
            "cutover --force"
        };
        let switching = tokio::spawn({
            let operator = operator.clone();
            async move { operator.try_run(step).await }
        });
        tokio::time::sleep(moment).await;
        if kill != 1 {
            // That of either server.
            cluster.nodes[primary]
                .guard_pid()
                .into_iter()
                .for_each(kill_process);
        }
        if kill != 0 {
            kill_process(cluster.nodes[primary].daemon_pid());
            cluster.nodes[primary].reap();
            // Sometimes the others take over meanwhile.
            tokio::time::sleep(Duration::from_secs(chance % 2 * 3)).await;
            cluster.nodes[primary].start();
        }
        let (code, output) = switching.await.unwrap();
        println!("{code}: {output}");
        clients.await_writes(&cluster).await;
        cluster.await_converged(RETURN_S).await;
        operator.await_ready(&cluster).await;
        let has_moved = (version(&cluster).await == new) != back;
        assert!(
            code == 3 || has_moved == (code == 0),
            "exit status {code} is not the outcome: {output}"
        );
    }
    let verdict = clients.verify_across_versions(&cluster).await;
    verdict.assert_nothing_lost();
}

/// `TRIALS=50` for more.
fn trials() -> u64 {
    let value = std::env::var("TRIALS").ok();
    value.map_or(3, |count| count.parse().expect("TRIALS is a number"))
}

fn kill_process(pid: i32) {
    matriarch_chaos::processes::send(pid, nix::sys::signal::Signal::SIGKILL);
}
