//! `make bench-upgrade`: the write pause of a major upgrade's cutover and rollback under pgbench, compared with `pg_upgrade --link` on
//! the same data.

use super::switchover::{Row, fill, options, under_load};
use super::{Arguments, seconds, spread, spread_counts};
use matriarch_base::clock::boot_ns;
use matriarch_chaos::node::matriarch_binary;
use matriarch_chaos::{TestCluster, Writer, oracle, plain, writer};
use std::path::Path;
use std::time::Duration;
use tokio::process::Command;

const HEAL_S: u64 = 300;
const SETTLE: Duration = Duration::from_secs(2);

async fn upgrade(cluster: &TestCluster, words: &[&str]) -> String {
    let mut command = Command::new(matriarch_binary());
    command.arg("-c").arg(cluster.nodes[0].file()).arg("upgrade");
    let output = command.args(words).output().await.expect("the command runs");
    let text = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
    assert!(output.status.success(), "{words:?}: {text}");
    text
}

/// Waits until the target instances follow.
async fn ready(cluster: &TestCluster) {
    cluster.await_converged(HEAL_S).await;
    cluster
        .until("the target instances follow", HEAL_S, async || {
            upgrade(cluster, &["status"]).await.contains("\nReady")
        })
        .await;
    tokio::time::sleep(SETTLE).await;
}

/// Spreads this many tables, each with a row, a sequence and two indexes, over this many databases.
fn create_schema(host: &str, databases: usize, tables: usize) {
    let sql = |database: &str, text: &str| {
        let address = format!(
            "host={host} port={} user=postgres dbname={database}",
            matriarch_chaos::addresses::POSTGRES_PORT
        );
        plain::run("psql", &["-Xqc", text, &address]);
    };
    let create = format!(
        "DO $$ BEGIN SET synchronous_commit = off; FOR i IN 1..{} LOOP EXECUTE format('CREATE TABLE t%s (id bigserial PRIMARY KEY, \
         a text, b int); CREATE INDEX ON t%1$s (b); INSERT INTO t%1$s DEFAULT VALUES', i); COMMIT; END LOOP; END $$",
        tables / databases
    );
    sql("postgres", &create);
    for name in (1..databases).map(|number| format!("db{number}")) {
        sql("postgres", &format!("CREATE DATABASE {name}"));
        sql(&name, &create);
    }
}

/// The table for docs/benchmarks.md, with the command that makes it.
pub(crate) async fn measure(arguments: &Arguments, to: u32) -> String {
    let &Arguments {
        trials,
        ref mode,
        scale,
        databases,
        tables,
        ..
    } = arguments;
    let mut options = options(mode).upgradable();
    options.shared_parameters.push("wal_level: logical");
    for name in ["max_replication_slots", "max_wal_senders"] {
        options
            .shared_parameters
            .push(format!("{name}: {}", databases + 9).leak());
    }
    let cluster = TestCluster::start(3, options).await;
    let primary = cluster.await_converged(HEAL_S).await;
    fill(&cluster, primary, &scale.to_string()).await;
    create_schema(&cluster.nodes[primary].ip.to_string(), databases, tables);
    let from = plain::major();
    let floor = in_place(&cluster, primary, to);
    let started = boot_ns();
    eprintln!("{}", upgrade(&cluster, &["start", "--to", &to.to_string()]).await);
    let prepared_s = seconds(boot_ns() - started);
    let mut text = format!(
        "`bench --upgrade {to} --trials {trials} --mode {mode}` (from {from}; pgbench TPC-B, scale {scale}, through the proxies; \
         {tables} more tables in {databases} database(s)); median (min-max). The target instances were ready after {prepared_s:.0} s. \
         `pg_upgrade --link` on the same data, from the stop to the first write: {floor:.1} s\n\n\
         | clients | direction | no transaction completed, s | longest transaction, s | clients sent away | rows lost or doubled |\n\
         |---|---|---|---|---|---|\n"
    );
    for clients in [4, 50] {
        let mut cutover = Row::default();
        let mut rollback = Row::default();
        let before: usize = rows(&cluster).await;
        for trial in 1..=trials {
            for (words, row) in [
                (["cutover", "--force"], &mut cutover),
                (["rollback", "--force"], &mut rollback),
            ] {
                ready(&cluster).await;
                under_load(&cluster, "simple", clients, row, async || {
                    drop(upgrade(&cluster, &words).await)
                })
                .await;
                eprintln!(
                    "{clients} clients, {} {trial}/{trials}: pause {:.3} s, longest {:.3} s, {} aborted",
                    words[0],
                    row.pauses_s.last().unwrap(),
                    row.longest_s.last().unwrap(),
                    row.errors.last().unwrap()
                );
            }
        }
        ready(&cluster).await;
        let differ = (rows(&cluster).await - before).abs_diff(cutover.completed + rollback.completed);
        for (direction, row) in [("to the new version", &cutover), ("back", &rollback)] {
            text.push_str(&format!(
                "| {clients} | {direction} | {} | {} | {} | {differ} |\n",
                spread(&row.pauses_s),
                spread(&row.longest_s),
                spread_counts(&row.errors)
            ));
        }
    }
    upgrade(&cluster, &["finish", "--force"]).await;
    if arguments.quick {
        return text;
    }
    text + &in_place_downtime(&cluster, to).await
}

/// How long there is no primary in an upgrade in place, for a client that writes all the time.
async fn in_place_downtime(cluster: &TestCluster, to: u32) -> String {
    let primary = &cluster.nodes[cluster.await_converged(HEAL_S).await].postgres;
    cluster
        .until("the schema may be changed again", HEAL_S, async || {
            primary.sql("CREATE TABLE last ()").await.is_ok()
        })
        .await;
    writer::prepare(cluster).await;
    let client = Writer::start(cluster);
    client.await_writes(cluster, 30, HEAL_S).await;
    eprintln!(
        "{}",
        upgrade(
            cluster,
            &["start", "--to", &to.to_string(), "--in-place", "--force"]
        )
        .await
    );
    client.await_writes(cluster, 30, HEAL_S).await;
    let writes = client.stop().await;
    let ends: Vec<u64> = writes
        .iter()
        .filter(|write| write.is_acked())
        .map(|write| write.ended)
        .collect();
    let pause_s = seconds(ends.windows(2).map(|pair| pair[1] - pair[0]).max().unwrap_or(0));
    let lost = oracle::verify(cluster, cluster.await_converged(HEAL_S).await, &writes)
        .await
        .lost
        .len();
    format!("\n`--in-place`, with both standbys, once: no commit for {pause_s:.1} s, {lost} rows lost\n")
}

/// Transactions of pgbench that are in the database.
async fn rows(cluster: &TestCluster) -> usize {
    let primary = cluster.await_converged(HEAL_S).await;
    let count = cluster.nodes[primary]
        .postgres
        .sql("SELECT count(*) FROM pgbench_history")
        .await;
    count.expect("it answers").parse().expect("a number")
}

/// Seconds from the stop of a server with the same data to the first write of the new version, by pg_upgrade with links.
fn in_place(cluster: &TestCluster, primary: usize, to: u32) -> f64 {
    let node = &cluster.nodes[primary];
    let dir = cluster.dir().join("in-place");
    std::fs::create_dir(&dir).expect("a directory");
    matriarch_chaos::cluster::chown_to_postgres(&dir);
    let old = dir.join("old");
    let new = dir.join("new");
    let port = matriarch_chaos::addresses::POSTGRES_PORT.to_string();
    let text = |path: &Path| path.display().to_string();
    plain::run(
        "pg_basebackup",
        &[
            "-h",
            &node.ip.to_string(),
            "-p",
            &port,
            "-U",
            "postgres",
            "-c",
            "fast",
            "-D",
            &text(&old),
        ],
    );
    let conf = format!(
        "listen_addresses = ''\nunix_socket_directories = '{}'\nport = 6001\n",
        text(&dir)
    );
    for name in ["standby.signal", "postgresql.auto.conf"] {
        let _ = std::fs::remove_file(old.join(name));
    }
    std::fs::write(old.join("postgresql.conf"), &conf).expect("its settings");
    std::fs::write(old.join("pg_hba.conf"), "local all all trust\n").expect("its rules");
    let bin = plain::bin_dir();
    let new_bin = plain::bin_dir_of(to).expect("the new version is installed");
    plain::run_of(
        &new_bin,
        "initdb",
        &[
            "-D",
            &text(&new),
            "-U",
            "postgres",
            "-A",
            "trust",
            "-N",
            "--locale=C.UTF-8",
            "-E",
            "UTF8",
        ],
        &dir,
    );
    std::fs::write(new.join("postgresql.conf"), &conf).expect("its settings");
    plain::start(&old, "");
    let started = boot_ns();
    plain::stop(&old);
    let old_bin = text(&bin);
    let new_dir = text(&new_bin);
    let options = [
        "-b",
        &old_bin,
        "-B",
        &new_dir,
        "-d",
        &text(&old),
        "-D",
        &text(&new),
        "-s",
        &text(&dir),
        "-U",
        "postgres",
        "--link",
    ];
    plain::run_of(&new_bin, "pg_upgrade", &options, &dir);
    let log = text(&dir.join("new.log"));
    plain::run_of(
        &new_bin,
        "pg_ctl",
        &["-D", &text(&new), "-l", &log, "-w", "start"],
        &dir,
    );
    let write = [
        "-h",
        &text(&dir),
        "-p",
        "6001",
        "-U",
        "postgres",
        "-c",
        "INSERT INTO t1 (a) VALUES ('first')",
    ];
    plain::run_of(&new_bin, "psql", &write, &dir);
    let took = seconds(boot_ns() - started);
    plain::run_of(
        &new_bin,
        "pg_ctl",
        &["-D", &text(&new), "-m", "fast", "-w", "stop"],
        &dir,
    );
    std::fs::remove_dir_all(&dir).expect("it goes");
    took
}
