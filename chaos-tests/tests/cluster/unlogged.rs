//! A planned change of the primary names the tables that it empties.

use crate::RETURN_S;
use matriarch_chaos::{Options, TestCluster};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_switchover_and_a_rolling_restart_name_the_unlogged_tables() {
    const NAMED: &str =
        r#"empties the unlogged tables of database "postgres": public."Cart", public.cache. Hint"#;
    let cluster = TestCluster::start(3, Options::long_lease()).await;
    let primary = cluster.await_converged(RETURN_S).await;
    let node = &cluster.nodes[cluster.others(primary)[0]];
    cluster
        .sql(r#"CREATE UNLOGGED TABLE cache AS SELECT 1; CREATE UNLOGGED TABLE "Cart" (id serial PRIMARY KEY); CREATE TABLE kept ()"#)
        .await;
    cluster
        .sql("CREATE DATABASE closed ALLOW_CONNECTIONS false IS_TEMPLATE true")
        .await;
    // Nobody confirms it, so it is not begun.
    let mut command = tokio::process::Command::new(node.binary());
    command.arg("-c").arg(node.file()).args(["restart", "--rolling"]);
    let output = command.stdin(std::process::Stdio::null()).output().await.unwrap();
    let notes = String::from_utf8(output.stderr).unwrap();
    assert!(!output.status.success() && notes.contains(NAMED), "{notes}");
    assert!(
        notes.contains(r#"could not check database "closed""#) && !notes.contains("template"),
        "{notes}"
    );
    assert_eq!(cluster.sql("SELECT count(*) FROM cache").await, "1");

    let output = node.command("switchover --force").await;
    assert!(output.contains(NAMED), "{output}");
    cluster.await_primary(RETURN_S, |new| new != primary).await;
    assert_eq!(cluster.sql("SELECT count(*) FROM cache").await, "0");
}
