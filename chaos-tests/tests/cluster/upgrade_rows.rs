//! What a major upgrade proves about the rows, and what it needs the operator's consent for.

use crate::RETURN_S;
use crate::health::{await_condition, await_healthy};
use crate::upgrade::{logical, upgradable};
use crate::upgrade_schemas::Server;
use matriarch_chaos::addresses::POSTGRES_PORT;
use matriarch_core::cluster::Code;
use std::os::unix::fs::PermissionsExt;

/// ICU 72 sorts the last key after the letters, because it does not know that character. Later releases sort it before them.
const SCHEMA: &str = r#"CREATE EXTENSION amcheck; CREATE ROLE app; GRANT CREATE ON SCHEMA public TO app; SET ROLE app;
    CREATE TABLE words (word text COLLATE "und-x-icu" PRIMARY KEY, n int DEFAULT 0);
    INSERT INTO words VALUES ('a'), ('b'), ('c'), ('d'), (U&'\+01FAE9');
    CREATE FUNCTION is_unprivileged() RETURNS bool LANGUAGE sql
      AS 'SELECT current_user = ''app'' OR current_setting(''server_version_num'')::int < 160000';
    CREATE TABLE guarded (id int PRIMARY KEY CHECK (is_unprivileged()));
    CREATE TABLE orders (id int PRIMARY KEY, n int); INSERT INTO orders VALUES (1, 0), (2, 0);
    CREATE DOMAIN page AS xml; CREATE TYPE book AS (pages page[]); CREATE TABLE documents (id int PRIMARY KEY, body xml, book book);
    CREATE UNLOGGED TABLE cache (id int REFERENCES orders); ALTER TABLE orders ADD CONSTRAINT late CHECK (n < 9) NOT VALID"#;

/// The name of the ICU library that this major version links.
fn icu(major: u32) -> Option<String> {
    let program = std::fs::read(matriarch_chaos::plain::bin_dir_of(major)?.join("postgres")).ok()?;
    let name = program
        .split(|byte| *byte == 0)
        .find(|text| text.starts_with(b"libicuuc.so"))?;
    Some(String::from_utf8_lossy(name).into_owned())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rows_are_compared_and_no_loss_goes_without_consent() {
    let Some((cluster, operator, new)) = upgradable(logical()).await else {
        return;
    };
    let server = Server::of(&cluster, cluster.await_converged(RETURN_S).await, new);
    let target = server.with(&format!("port={}", POSTGRES_PORT + 1));
    let is_old = matriarch_chaos::plain::major() < 16;
    let await_blocked = async || {
        let is_blocked = async || operator.try_run("status").await.1.contains("Blocked");
        cluster
            .until("the target is ready but for its rows", RETURN_S, is_blocked)
            .await;
    };
    let old_icu = icu(matriarch_chaos::plain::major());
    if old_icu.is_some() {
        server.sql(SCHEMA);
    } else {
        matriarch_chaos::skipped!("the collations of ICU: this PostgreSQL was built without it");
        server.sql(&SCHEMA.replace("und-x-icu", "C"));
    }
    let (code, output) = operator.try_run(&format!("check --to {new}")).await;
    for line in [
        "constraint late on table public.orders",
        "replicated (public.cache)",
        "[unlogged-rows]",
        "[xml-declarations]",
        "copied: public.documents.body, public.documents.book.",
    ] {
        assert!(code != 0 && output.contains(line), "{line}: {output}");
    }
    assert_eq!(output.contains("[superuser-functions]"), is_old, "{output}");
    server.sql("DROP TABLE documents");
    server
        .sql("ALTER TABLE orders VALIDATE CONSTRAINT late; ALTER TABLE cache DROP CONSTRAINT cache_id_fkey");
    // No index can repair a row that is in the wrong partition.
    if old_icu.is_some() && icu(new) != old_icu {
        for objects in [
            "CREATE COLLATION s.caseless (provider = icu, locale = 'und-u-ks-level2', deterministic = false); \
             CREATE TABLE s.hashed (word text COLLATE s.caseless) PARTITION BY HASH (word)",
            r#"CREATE TYPE s.pair AS (word text COLLATE "und-x-icu"); CREATE TABLE s.ranged (k s.pair) PARTITION BY RANGE (k)"#,
            r#"CREATE TYPE s.span AS RANGE (subtype = text, collation = "und-x-icu")"#,
        ] {
            server.sql(&format!("CREATE SCHEMA s; {objects}"));
            let check = format!("check --to {new}");
            operator
                .is_refused(&check, "the partition that a row belongs to")
                .await;
            server.sql("DROP SCHEMA s CASCADE");
        }
        operator
            .is_refused(
                &format!("check --to {new} --in-place"),
                "its indexes would be corrupt",
            )
            .await;
    }
    operator
        .is_refused(
            &format!("start --to {new} --force --accept superuser-functions"),
            "unlogged-rows",
        )
        .await;
    for node in &cluster.nodes {
        std::fs::set_permissions(node.data_dir(), PermissionsExt::from_mode(0o750)).unwrap();
    }
    operator
        .run(&format!(
            "start --to {new} --accept superuser-functions,unlogged-rows"
        ))
        .await;
    assert!(
        cluster
            .nodes
            .iter()
            .any(|node| node.log().contains("comparing the rows"))
    );
    server.sql("UPDATE words SET n = 1; SET ROLE app; INSERT INTO guarded VALUES (1)");

    // A skipped change blocks the cutover.
    target.sql("DELETE FROM orders WHERE id = 1");
    server.sql("UPDATE orders SET n = 1");
    await_condition(&cluster, 0, 1, Code::UpgradeRowsDiffer).await;
    operator
        .is_refused("cutover --force", "skipped a change of postgres.public.orders")
        .await;
    target.sql("INSERT INTO orders VALUES (1, 1), (3, 0)");
    operator
        .is_refused("status --verify", "the rows of postgres.public.orders differ")
        .await;
    await_blocked().await;
    operator
        .is_refused(
            "cutover --force --accept-difference words",
            "public.orders differ",
        )
        .await;
    await_blocked().await;
    operator.run("cutover --force --accept-difference orders").await;
    assert_eq!(server.sql("SELECT sum(n) FROM words"), "5");
    server.sql("SELECT bt_index_check('words_pkey', true)");
    assert_eq!(server.sql("SELECT count(*) FROM guarded"), "1");

    // The difference outlasts the cutover, until a comparison clears it. The old version reports skipped changes too.
    await_blocked().await;
    operator
        .is_refused("rollback --force", "public.orders differ")
        .await;
    server.sql("DELETE FROM orders WHERE id = 3");
    cluster
        .until("the skipped DELETE", RETURN_S, async || {
            operator
                .try_run("rollback --force")
                .await
                .1
                .contains("skipped a change")
        })
        .await;
    operator.run("status --verify").await;
    operator.await_ready(&cluster).await;
    operator.run("finish --force").await;
    await_healthy(&cluster, 0).await;
    for node in 0..3 {
        assert_eq!(
            Server::of(&cluster, node, new).sql("SHOW data_directory_mode"),
            "0750"
        );
    }
}
