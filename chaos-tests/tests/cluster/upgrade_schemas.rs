//! Major upgrades of everything that is not an ordinary row, checked by pg_dump and by the contents of the WAL archive.

use crate::health::await_condition;
use crate::upgrade::{Operator, READY_S, logical, upgradable};
use crate::{RETURN_S, matriarch};
use matriarch_base::clock;
use matriarch_chaos::addresses::POSTGRES_PORT;
use matriarch_chaos::cluster::chown_to_postgres;
use matriarch_chaos::node_file::PASSWORD;
use matriarch_chaos::{TestCluster, plain};
use matriarch_core::cluster::Code;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// One server, reached with the programs of the newest version.
#[derive(Clone)]
pub struct Server {
    programs: PathBuf,
    address: String,
}

impl Server {
    /// The instance of this node that clients use.
    pub fn of(cluster: &TestCluster, node: usize, major: u32) -> Self {
        Self {
            programs: plain::bin_dir_of(major).unwrap(),
            address: format!(
                "host={} port={POSTGRES_PORT} user=postgres",
                cluster.nodes[node].ip
            ),
        }
    }

    /// The same with further connection parameters.
    pub fn with(&self, parameters: &str) -> Self {
        Self {
            address: format!("{} {parameters}", self.address),
            ..self.clone()
        }
    }

    pub fn run(&self, program: &str, arguments: &[&str]) -> Result<String, String> {
        let arguments = [&["--dbname", &self.address], arguments].concat();
        plain::run_in(&self.programs, program, &arguments, Path::new("/")).map(|text| text.trim().to_owned())
    }

    pub fn try_sql(&self, sql: &str) -> Result<String, String> {
        self.run("psql", &["-XAtqc", sql])
    }

    pub fn sql(&self, sql: &str) -> String {
        self.try_sql(sql).unwrap_or_else(|why| panic!("{sql}: {why}"))
    }

    /// The sorted lines of pg_dumpall, without its comments, random keys and heartbeats.
    fn dump(&self, options: &[&str]) -> Vec<String> {
        let text = self.run("pg_dumpall", options).unwrap();
        let is_content = |line: &&str| {
            !["--", "\\restrict", "\\unrestrict", "heartbeat "]
                .iter()
                .any(|start| line.starts_with(start))
                && !line.is_empty()
        };
        let mut lines: Vec<String> = text.lines().filter(is_content).map(str::to_owned).collect();
        lines.sort();
        lines
    }
}

/// The lines that only one of two sorted dumps has.
fn differences<'a>(one: &'a [String], other: &'a [String]) -> Vec<String> {
    let only = |sign, ours: &'a [String], theirs: &'a [String]| {
        ours.iter()
            .filter(move |line| theirs.binary_search(line).is_err())
            .map(move |line| format!("{sign} {line}"))
    };
    only('-', one, other).chain(only('+', other, one)).collect()
}

const TENANTS: usize = 10;

async fn cluster_with_room_for(databases: usize) -> Option<(TestCluster, Operator, u32)> {
    let mut options = logical();
    for name in ["max_replication_slots", "max_wal_senders"] {
        options
            .shared_parameters
            .push(format!("{name}: {}", databases + 12).leak());
    }
    // Like WAL-G, it overwrites what the archive has. The library has a background worker.
    options.parameters = vec![
        "shared_preload_libraries: pg_prewarm",
        "archive_mode: 'on'",
        "archive_command: 'cd {dir}/data; A={dir}/../archive; test ! -e $A.broken || exit 1; mkdir -p $A; \
         test ! -e $A/%f || cmp -s %p $A/%f || echo %f >>$A/overwritten; cp %p $A/%f.tmp && mv $A/%f.tmp $A/%f'",
    ];
    options.postgresql =
        "  recovery_conf: {restore_command: 'cp {dir}/../archive/%f %p 2>/dev/null'}\n".to_owned();
    let found = upgradable(options).await?;
    chown_to_postgres(found.0.dir());
    Some(found)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 3)]
#[ignore = "takes about eight minutes: make test-long"]
async fn what_is_not_a_row_is_carried_over_or_refused() {
    let Some((cluster, operator, new)) = cluster_with_room_for(TENANTS).await else {
        return;
    };
    let primary = cluster.await_converged(RETURN_S).await;
    let server = Server::of(&cluster, primary, new);
    let shop = server.with("dbname=shop");
    let file = cluster.dir().join("schema.sql");
    std::fs::write(&file, include_str!("upgrade_schema.sql")).unwrap();
    let variables = [
        format!("-vtenants={TENANTS}"),
        format!("-vpassword={PASSWORD}"),
        format!("-f{}", file.display()),
    ];
    server
        .run(
            "psql",
            &[
                "-Xq",
                "-vON_ERROR_STOP=1",
                &variables[0],
                &variables[1],
                &variables[2],
            ],
        )
        .unwrap();
    check_names_what_would_fail(&operator, &shop, new).await;
    a_permanent_error_ends_the_attempt(&operator, &shop, new).await;
    unarchived_wal_is_kept(
        &cluster,
        &operator,
        &format!("start --to {new} --in-place --force"),
    )
    .await;
    cluster
        .until("the attempt has ended", READY_S, async || {
            operator.try_run("status").await.1.contains("No upgrade")
        })
        .await;
    let unfrozen = server.dump(&["--schema-only"]);

    start_beside_a_long_reader(&operator, &shop, new).await;
    the_freeze_has_no_side_effects(&cluster, &shop);
    let target = shop.with(&format!("port={}", POSTGRES_PORT + 1));
    assert_eq!(
        target.sql("SHOW shared_preload_libraries"),
        "",
        "background workers run twice"
    );
    let privileged = shop.with("application_name=matriarch");
    privileged.sql("CREATE OR REPLACE FUNCTION answer() RETURNS int LANGUAGE sql AS 'SELECT 2'");
    operator
        .is_refused("cutover --force", "function public.answer() was changed")
        .await;
    privileged.sql("CREATE OR REPLACE FUNCTION answer() RETURNS int LANGUAGE sql AS 'SELECT 1'");
    shop.sql("CLUSTER outbox USING outbox_xid");
    operator.await_ready(&cluster).await;
    operator
        .is_refused("cutover --force", "index public.outbox_xid was changed")
        .await;
    privileged.sql("SET session_replication_role = replica; ALTER TABLE outbox SET WITHOUT CLUSTER");
    server
        .with("dbname=template1")
        .sql("INSERT INTO defaults VALUES (1)");
    operator.await_ready(&cluster).await;
    operator
        .is_refused("cutover --force", "public.defaults in database template1")
        .await;
    server.with("dbname=template1").sql("DELETE FROM defaults");
    operator.await_ready(&cluster).await;
    unarchived_wal_is_kept(&cluster, &operator, "cutover --force").await;

    for (round, step, [from, to], name) in [
        (1, "cutover", ["former", "heir"], "bob"),
        (2, "rollback", ["heir", "former"], "BOB"),
    ] {
        operator.await_ready(&cluster).await;
        shop.sql(&format!(
            "CREATE ROLE {to}; REASSIGN OWNED BY {from} TO {to}; DROP ROLE {from}"
        ));
        shop.sql(&format!(
            "TRUNCATE grantees; INSERT INTO grantees VALUES ('{to}'); REFRESH MATERIALIZED VIEW sample"
        ));
        cluster
            .until("the new role arrives", READY_S, async || {
                target.try_sql("TABLE grantees").is_ok_and(|role| role == to)
            })
            .await;
        operator.await_ready(&cluster).await;
        shop.sql(&format!(
            "UPDATE computed SET n = n + 1; DELETE FROM names WHERE name::text = '{name}'; INSERT INTO people VALUES ({round}, 'é')"
        ));
        shop.sql(if round == 1 {
            "REFRESH MATERIALIZED VIEW totals"
        } else {
            "REFRESH MATERIALIZED VIEW CONCURRENTLY totals"
        });
        shop.sql("DO $$ BEGIN FOR i IN 1..20000 LOOP BEGIN \
                  INSERT INTO keyless VALUES (1); RAISE EXCEPTION 'undo'; EXCEPTION WHEN raise_exception THEN END; END LOOP; END $$");
        shop.sql("INSERT INTO outbox DEFAULT VALUES; TRUNCATE referenced CASCADE");
        if round == 1 {
            shop.sql("ALTER ROLE clerk NOINHERIT VALID UNTIL '-infinity'");
        } else if plain::major() < 16 && new >= 16 {
            shop.sql("GRANT app TO clerk WITH SET FALSE");
            operator
                .is_refused("rollback --force", "membership of clerk in app")
                .await;
            shop.sql("GRANT app TO clerk WITH SET TRUE");
            operator.await_ready(&cluster).await;
        }
        let clerk = "SELECT pg_has_role(oid, 'app', 'USAGE'), rolvaliduntil, (SELECT md5(s::text) FROM sample s) FROM pg_roles WHERE \
            rolname = 'clerk'";
        let privileges = shop.sql(clerk);
        let before = server.dump(&["--data-only", "--exclude-database=postgres"]);
        println!("{}", operator.run(&format!("{step} --force --verify")).await);
        cluster.await_converged(RETURN_S).await;
        assert_eq!(
            differences(
                &before,
                &server.dump(&["--data-only", "--exclude-database=postgres"])
            ),
            [""; 0]
        );
        assert_eq!(
            shop.sql("SELECT pg_current_xact_id() > max(xid) FROM outbox"),
            "t",
            "transaction IDs went back"
        );
        assert_eq!(shop.sql(clerk), privileges);
        let state = "SELECT concat_ws(' ', (SELECT headcount FROM totals), (SELECT count FROM unchanged), (SELECT twice FROM computed), \
            (SELECT tableowner FROM pg_tables WHERE tablename = 'inherited'), (SELECT extversion FROM pg_extension WHERE extname \
            = 'citext'))";
        assert_eq!(shop.sql(state), format!("{round} 0 {} {to} 1.4", 2 * round + 2));
        let status = await_condition(&cluster, primary, 2, Code::ArchiveIncomplete).await;
        assert!(status.contains("no backup leads to the present"), "{status}");
        let backup = format!("-D{}/backup{round}", cluster.dir().display());
        server
            .run("pg_basebackup", &["-cfast", "-Xnone", &backup])
            .unwrap();
        let is_cleared = async || {
            !matriarch(&["-c", &operator.0, "status"])
                .await
                .1
                .contains("archive-incomplete")
        };
        cluster.until("the backup is seen", RETURN_S, is_cleared).await;
        if round == 1 {
            operator.await_ready(&cluster).await;
            target.sql("INSERT INTO people VALUES (7, 'old')");
            shop.sql("INSERT INTO people VALUES (7, 'new')");
            assert!(
                await_condition(&cluster, primary, 2, Code::RollbackUnavailable)
                    .await
                    .contains("(23505)")
            );
            target.sql("DELETE FROM people WHERE id = 7");
            shop.sql("DELETE FROM people WHERE id = 7");
        }
    }
    operator.await_ready(&cluster).await;
    operator.run("finish --force").await;
    shop.sql("ALTER ROLE clerk INHERIT VALID UNTIL '2100-01-01'");
    assert_eq!(differences(&unfrozen, &server.dump(&["--schema-only"])), [""; 0]);
    for database in ["tenant1", "tenant2", "shop"] {
        let writable = server.with(&format!(
            "dbname={database} options=-cdefault_transaction_read_only=off"
        ));
        assert_eq!(
            writable.sql("CREATE TABLE late (); SELECT to_regnamespace('matriarch_upgrade') IS NULL"),
            "t"
        );
    }
    // The old version goes on to its own next timeline.
    cluster.switch_over(primary, cluster.others(primary)[0]).await;
    let archive = cluster.dir().join("archive");
    cluster
        .until("a timeline is archived", RETURN_S, async || {
            archive.join("00000002.history").exists()
        })
        .await;
    assert!(archive.join("000003E8.history").exists());
    assert_eq!(std::fs::read_to_string(archive.join("overwritten")).ok(), None);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "takes about ten minutes: make test-long"]
async fn a_hundred_databases_are_cut_over_and_rolled_back() {
    const DATABASES: usize = 100;
    let Some((cluster, operator, new)) = cluster_with_room_for(DATABASES).await else {
        return;
    };
    let server = Server::of(&cluster, cluster.await_converged(RETURN_S).await, new);
    let strategy = if plain::major() >= 15 {
        "STRATEGY file_copy"
    } else {
        ""
    };
    let create = |n| {
        server.sql(&format!("CREATE DATABASE tenant{n} {strategy}"));
        let tenant = server.with(&format!("dbname=tenant{n}"));
        tenant.sql("CREATE TABLE t (id serial PRIMARY KEY)");
        tenant
    };
    let tenants: Vec<Server> = (0..DATABASES).map(create).collect();
    let start = format!("start --to {new}");
    for (rows, step) in [&start, "cutover --force", "rollback --force", "finish --force"]
        .into_iter()
        .enumerate()
    {
        let began = clock::now();
        if rows > 0 {
            operator.await_ready(&cluster).await;
        }
        println!(
            "{}{step}: {} ms",
            operator.run(step).await,
            clock::now().since(began)
        );
        cluster.await_converged(RETURN_S).await;
        for tenant in &tenants {
            assert_eq!(
                tenant.sql("WITH new AS (INSERT INTO t DEFAULT VALUES) SELECT count(*) FROM t"),
                rows.to_string()
            );
        }
    }
}

/// pg_partman starts a worker at every reload, and so during the cutover.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "takes about three minutes: make test-long"]
async fn background_workers_run_once_and_delay_no_cutover() {
    let has_libraries = |major| {
        plain::bin_dir_of(major).is_some_and(|dir| {
            ["../lib/pg_cron.so", "../lib/pg_partman_bgw.so"]
                .iter()
                .all(|name| dir.join(name).exists())
        })
    };
    if !has_libraries(plain::major()) || !has_libraries(18) {
        matriarch_chaos::skipped!(
            "needs pg_cron and pg_partman for PostgreSQL {} and 18",
            plain::major()
        );
        return;
    }
    let mut options = logical();
    options.parameters = vec![
        "shared_preload_libraries: 'pg_cron,pg_partman_bgw'",
        "cron.use_background_workers: 'on'",
        "pg_partman_bgw.dbname: postgres",
        "pg_partman_bgw.role: postgres",
    ];
    let (cluster, operator, _) = upgradable(options).await.unwrap();
    let primary = cluster.await_converged(RETURN_S).await;
    let server = Server::of(&cluster, primary, 18);
    server.sql("CREATE EXTENSION pg_cron; CREATE EXTENSION pg_partman; CREATE TABLE runs (minute timestamptz DEFAULT date_trunc('minute', \
        now())); SELECT cron.schedule('* * * * *', 'INSERT INTO runs DEFAULT VALUES')");
    let extensions = "SELECT extname, extversion FROM pg_extension ORDER BY 1";
    let versions = server.sql(extensions);
    operator.run("start --to 18").await;
    for step in ["cutover", "rollback"] {
        let runs = server.sql("TABLE runs");
        cluster
            .until("the job has run", READY_S, async || {
                server.sql("TABLE runs") != runs
            })
            .await;
        operator.await_ready(&cluster).await;
        operator.run(&format!("{step} --force --verify")).await;
        assert_eq!(cluster.await_converged(RETURN_S).await, primary);
        assert_eq!(
            server.sql("SELECT minute FROM runs GROUP BY 1 HAVING count(*) > 1"),
            ""
        );
        assert_eq!(server.sql(extensions), versions);
    }
    assert!(!cluster.nodes[primary].log().contains("using immediate shutdown"));
}

async fn check_names_what_would_fail(operator: &Operator, shop: &Server, new: u32) {
    shop.sql("ALTER DATABASE shop SET array_nulls = off; CREATE FUNCTION pg_catalog.added() RETURNS int LANGUAGE sql AS 'SELECT 1'");
    shop.sql(
        "REVOKE SELECT ON information_schema.tables FROM PUBLIC; CREATE TABLE information_schema.mine ()",
    );
    shop.sql("CREATE RULE kept AS ON DELETE TO measurements DO INSTEAD NOTHING; ALTER TABLE measurements ENABLE ALWAYS RULE kept");
    let (code, output) = operator.try_run(&format!("check --to {new}")).await;
    println!("{output}");
    let errors: String = output.lines().filter(|line| line.starts_with("error:")).collect();
    let view = if new >= 17 {
        "materialized view public.totals"
    } else {
        ""
    };
    for name in [
        "index public.people_plain",
        "public.measurements",
        "array_nulls",
        "function added()",
        "information_schema.mine",
        "kept on",
        view,
    ] {
        assert!(code != 0 && errors.contains(name), "{name}: {output}");
    }
    assert!(
        output.contains("privileges on information_schema.tables, which"),
        "{output}"
    );
    shop.sql("DROP FUNCTION added; DROP TABLE information_schema.mine; GRANT SELECT ON information_schema.tables TO PUBLIC");
    assert!(
        output.contains("take over the server: public.plain(text)"),
        "{output}"
    );
    assert!(output.contains("citext stays at version 1.4"), "{output}");
    shop.sql("ALTER DATABASE shop RESET array_nulls; DROP TABLE measurements; ALTER FUNCTION plain SET search_path = public; \
              ALTER FUNCTION headcount SET search_path = public");
}

/// The archive fails only for the segment that the shutdown completes.
async fn unarchived_wal_is_kept(cluster: &TestCluster, operator: &Operator, command: &str) {
    let marker = cluster.dir().join("archive.broken");
    std::fs::write(&marker, "").unwrap();
    operator.is_refused(command, "has not been archived").await;
    std::fs::remove_file(marker).unwrap();
    cluster.await_converged(RETURN_S).await;
}

async fn a_permanent_error_ends_the_attempt(operator: &Operator, shop: &Server, new: u32) {
    operator.run(&format!("start --to {new}")).await;
    shop.with(&format!("port={}", POSTGRES_PORT + 1))
        .sql("INSERT INTO people VALUES (9, 'new')");
    shop.sql("INSERT INTO people VALUES (9, 'old')");
    let ended = async {
        loop {
            let status = operator.try_run("status").await.1;
            if status.contains("No upgrade is in progress") {
                return status;
            }
            tokio::time::sleep(Duration::from_millis(500)).await;
        }
    };
    let status = tokio::time::timeout(Duration::from_secs(READY_S), ended)
        .await
        .unwrap();
    assert!(
        status.contains("database shop") && status.contains("(23505)"),
        "{status}"
    );
    shop.sql("DELETE FROM people; CREATE TABLE thawed (); DROP TABLE thawed");
}

async fn start_beside_a_long_reader(operator: &Operator, shop: &Server, new: u32) {
    let reader = shop.with("application_name=reader");
    let reading = std::thread::spawn(move || reader.try_sql("SELECT pg_sleep(600) FROM keyless"));
    operator.run(&format!("start --to {new} --no-wait")).await;
    let deadline = clock::now().plus(READY_S * 1_000);
    while !operator
        .run("status")
        .await
        .contains("transactions that use public.keyless")
    {
        assert!(clock::now() < deadline);
        tokio::time::sleep(Duration::from_millis(500)).await;
    }
    // A lock attempt lasts 50 ms.
    shop.sql("DO $$ BEGIN FOR i IN 1..30 LOOP SET lock_timeout = '1s'; UPDATE keyless SET n = 0; COMMIT; PERFORM pg_sleep(0.1); \
        END LOOP; END $$");
    shop.sql("SELECT pg_cancel_backend(pid) FROM pg_stat_activity WHERE application_name = 'reader'");
    reading.join().unwrap().unwrap_err();
    while !operator.run("status").await.contains("\nReady") {
        assert!(clock::now() < deadline);
        tokio::time::sleep(Duration::from_millis(500)).await;
    }
}

fn the_freeze_has_no_side_effects(cluster: &TestCluster, shop: &Server) {
    let detach = (plain::major() >= 14).then_some("ALTER TABLE parted DETACH PARTITION high CONCURRENTLY");
    let others = [
        "DROP INDEX CONCURRENTLY outbox_xid",
        "DROP OWNED BY former",
        "CREATE INDEX CONCURRENTLY ON outbox (id)",
        "SET session_replication_role = replica; CREATE TABLE late ()",
    ];
    for sql in detach.into_iter().chain(others) {
        assert!(
            shop.try_sql(sql)
                .unwrap_err()
                .contains("a major upgrade is in progress"),
            "{sql}"
        );
    }
    let state = "SELECT (SELECT count(*) FROM parted) || ' ' || string_agg(indisvalid::text, ' ') FROM pg_index WHERE indrelid = \
        'outbox'::regclass";
    assert_eq!(shop.sql(state), "200 true true");
    shop.with("user=app")
        .run("pg_dump", &["--file=/dev/null"])
        .unwrap();
    assert!(
        !shop
            .with("dbname=tenant1")
            .run(
                "pg_dump",
                &["--no-publications", "--exclude-schema=matriarch_upgrade"]
            )
            .unwrap()
            .contains("matriarch")
    );
    // The publication in a dump restricts nothing.
    let dump = format!("--file={}/shop.sql", cluster.dir().display());
    shop.run("pg_dump", &[&dump]).unwrap();
    shop.sql("CREATE DATABASE restored");
    let restored = shop.with("dbname=restored");
    let output = restored.run("psql", &["-Xq", &dump]).unwrap();
    assert!(
        output
            .lines()
            .all(|line| !line.contains("ERROR") || line.contains("transaction_timeout")),
        "{output}"
    );
    restored.sql("CREATE TABLE late (n int); UPDATE late SET n = 5; UPDATE computed SET n = 5; UPDATE keyless SET n = 5");
    shop.sql("DROP DATABASE restored");
}

/// `DUMP` is a file of pg_dumpall, such as that of an application or of PostgreSQL's regression database.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs a dump: make test-long DUMP=file"]
async fn a_dump_is_equal_across_cutover_and_rollback() {
    const CONSENTS: &str =
        "unlogged-rows,superuser-functions,invalid-indexes,extension-owners,xml-declarations";
    let (cluster, operator, new) = cluster_with_room_for(TENANTS).await.expect("a newer PostgreSQL");
    let server = Server::of(&cluster, cluster.await_converged(RETURN_S).await, new);
    server
        .run(
            "psql",
            &["-Xq", "-o/dev/null", "-f", &std::env::var("DUMP").expect("DUMP")],
        )
        .unwrap();
    let before = server.dump(&["--no-unlogged-table-data"]);
    println!(
        "{}",
        operator
            .run(&format!("start --to {new} --accept {CONSENTS}"))
            .await
    );
    let frozen = server.dump(&["--no-unlogged-table-data"]);
    println!("{}", operator.run("cutover --force --verify").await);
    operator.await_ready(&cluster).await;
    // Two versions print some definitions differently.
    let changed = differences(&frozen, &server.dump(&["--no-unlogged-table-data"]));
    println!(
        "{} of {} lines differ on PostgreSQL {new}:\n{}",
        changed.len(),
        frozen.len(),
        changed.join("\n")
    );
    operator.run("rollback --force --verify").await;
    operator.await_ready(&cluster).await;
    operator.run("finish --force").await;
    assert_eq!(
        differences(&before, &server.dump(&["--no-unlogged-table-data"])),
        [""; 0]
    );
}
