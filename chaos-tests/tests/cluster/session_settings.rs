//! The daemon's sessions depend neither on the server's settings nor on its locale, and show no password.

use crate::health::{await_measured, define_locale};
use crate::{FAILOVER_S, RETURN_S};
use matriarch_chaos::node_file::PASSWORD;
use matriarch_chaos::{Node, Options, STARTUP_S, TestCluster};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_setting_hinders_the_daemon_or_records_its_statements() {
    let mut options = Options::synchronous("quorum");
    options.sections = "proxy: {listen: '{ip}'}\n".to_owned();
    options.parameters = vec![
        "shared_preload_libraries: auto_explain",
        "auto_explain.log_min_duration: 0",
        "log_statement: all",
        "log_duration: 'on'",
        "log_min_duration_statement: 0",
        "log_line_prefix: '<%u %a> '",
        "debug_print_plan: 'on'",
        "temp_file_limit: 0",
        "work_mem: 64",
        "transform_null_equals: 'on'",
        "quote_all_identifiers: 'on'",
        "bytea_output: escape",
        "DateStyle: German",
        "exit_on_error: 'on'",
        "enable_hashjoin: 'off'",
        "jit_above_cost: 0",
    ];
    let mut cluster = TestCluster::start(3, options).await;
    let primary = cluster.await_converged(RETURN_S).await;
    await_measured(&cluster, primary).await;

    let through_proxy: tokio_postgres::Config = format!(
        "host={} port=5000 user=postgres password={PASSWORD}",
        cluster.nodes[primary].ip
    )
    .parse()
    .unwrap();
    through_proxy
        .connect(tokio_postgres::NoTls)
        .await
        .map(drop)
        .unwrap();

    cluster.nodes[primary].kill_all();
    cluster.await_primary(FAILOVER_S, |node| node != primary).await;
    cluster.sql("SELECT 'of a client'").await;
    let logs: String = cluster.nodes.iter().map(Node::log).collect();
    assert!(
        logs.contains("<postgres judge> LOG:  statement: SELECT 'of a client'"),
        "the server logs statements"
    );
    let is_ours = |line: &&str| line.contains("<postgres matriarch") && line.contains("LOG:  ");
    let is_statement = |line: &&str| {
        ["statement:", "execute ", "duration:", "plan:"]
            .iter()
            .any(|word| line.contains(word))
    };
    assert_eq!(logs.lines().filter(is_ours).find(is_statement), None);
    assert!(!logs.contains(PASSWORD) && !logs.contains("SCRAM-SHA-256$"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn members_are_recognized_in_a_turkish_locale_over_tcp() {
    let mut cluster = TestCluster::new(3, Options::synchronous("quorum"));
    if !define_locale(&cluster.nodes[0], "tr_TR") {
        matriarch_chaos::skipped!("localedef or the locale sources are not installed");
        return;
    }
    cluster.edit_files(|text| {
        text.replace("\nname: node", "\nname: DB-IST-")
            .replace("local all all trust", "local all all reject")
    });
    let locales = cluster.nodes[0].dir.join("locales");
    for node in &mut cluster.nodes {
        node.name = node.name.replace("node", "DB-IST-");
        node.environment.push(("LOCPATH", locales.clone()));
        node.start();
    }
    let primary = cluster.await_converged(STARTUP_S).await;
    cluster.sql("UPDATE pg_database SET datcollate = 'xx_XX.UTF-8', datctype = 'xx_XX.UTF-8' WHERE datname = 'postgres'").await;
    assert_eq!(cluster.sql("SELECT lower('IST')").await, "ıst");
    for standby in cluster.others(primary) {
        cluster.await_streaming(standby, RETURN_S).await;
    }
    cluster.nodes[primary].kill_all();
    cluster.await_primary(FAILOVER_S, |node| node != primary).await;
    cluster.sql("CREATE TABLE written ()").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_statistics_show_no_password() {
    let mut options = Options::long_lease();
    options.parameters = vec![
        "shared_preload_libraries: pg_stat_statements",
        "pg_stat_statements.track: all",
    ];
    let cluster = TestCluster::start(1, options).await;
    let sql = "CREATE EXTENSION pg_stat_statements; \
        SELECT string_agg(query, '; ') FROM (SELECT query FROM pg_stat_statements UNION ALL SELECT query FROM pg_stat_activity) q";
    let recorded = cluster.sql(sql).await;
    assert!(recorded.contains("CREATE EXTENSION"), "{recorded}");
    for secret in [PASSWORD, "SCRAM-SHA-256$"] {
        assert!(!recorded.contains(secret), "{recorded}");
    }
}
