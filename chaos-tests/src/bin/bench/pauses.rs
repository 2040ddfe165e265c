//! How long one writing client waits in a switchover or failover, with and without other load, in quorum mode.
//!
//! The floor uses the same servers, data and load while the cluster is paused: a script stops or kills the primary, promotes a
//! standby and points the other standby to it, and the client connects directly.

use super::{Arguments, seconds, spread, spread_counts, switchover};
use matriarch::clock::boot_ns;
use matriarch_chaos::addresses::POSTGRES_PORT;
use matriarch_chaos::chaos::network::{Direction, Port};
use matriarch_chaos::chaos::testbed::{Tool, in_testbed};
use matriarch_chaos::node_file::PASSWORD;
use matriarch_chaos::{Node, Options, TestCluster, certificate, plain, processes};
use nix::sys::signal::Signal;
use std::cell::Cell;
use std::fmt::Write;
use std::process::Stdio;
use std::time::Duration;
use tokio::process::{Child, Command};
use tokio::time::sleep;
use tokio_postgres::{Client, NoTls};

const RW: u16 = 5_000;
const HEAL_S: u64 = 300;
const POLL: Duration = Duration::from_millis(5);

fn options() -> Options {
    Options {
        sections: "proxy: {listen: '{ip}', allow_superusers: true}\n".to_owned(),
        synchronous_mode: Some("quorum"),
        max_connections: 300,
        services: true,
        ..Options::default()
    }
}

/// Connects to the first of these nodes that accepts writes.
async fn connect(nodes: &[&Node], port: u16) -> Option<Client> {
    let hosts: Vec<String> = nodes.iter().map(|node| node.ip.to_string()).collect();
    let target = format!(
        "host={} port={port} user=postgres password={PASSWORD}",
        hosts.join(",")
    );
    let (client, connection) = tokio_postgres::connect(&target, NoTls).await.ok()?;
    tokio::spawn(connection);
    Some(client)
}

/// The longest time between two commits of a client that reconnects at once, seconds.
async fn pause(nodes: &[&Node], port: u16, event: impl Future<Output = ()>) -> f64 {
    let (last, longest) = (Cell::new(None), Cell::new(0));
    let write = async {
        loop {
            let client = connect(nodes, port).await;
            while let Some(client) = client.as_ref().filter(|client| !client.is_closed()) {
                if client
                    .batch_execute("INSERT INTO probe DEFAULT VALUES")
                    .await
                    .is_ok()
                {
                    let now = boot_ns();
                    longest.set(longest.get().max(now - last.replace(Some(now)).unwrap_or(now)));
                }
                sleep(POLL).await;
            }
            sleep(POLL).await;
        }
    };
    let commit = async || {
        let since = Some(boot_ns());
        while last.get() < since {
            sleep(POLL).await;
        }
    };
    let run = async {
        commit().await;
        event.await;
        sleep(Duration::from_secs(1)).await;
        commit().await;
    };
    tokio::select! {
        () = write => {}
        done = tokio::time::timeout(Duration::from_secs(HEAL_S), run) => done.expect("writes resume"),
    }
    seconds(longest.get())
}

fn pgbench(node: &Node, port: u16, sslmode: &str, arguments: &str) -> Child {
    Command::new(plain::bin_dir().join("pgbench"))
        .args(format!("-n {arguments}").split(' '))
        .arg(format!(
            "host={} port={port} user=postgres password={PASSWORD} sslmode={sslmode}",
            node.ip
        ))
        .stdout(Stdio::null())
        .stderr(Stdio::piped())
        .kill_on_drop(true)
        .spawn()
        .expect("pgbench starts")
}

/// Starts a pgbench whose clients are idle for so many seconds and then run a query, and waits until all are connected.
async fn idle_sessions(
    cluster: &TestCluster,
    primary: &Node,
    (port, sslmode): (u16, &str),
    count: usize,
    idle_s: u64,
) -> Child {
    let script = cluster.dir().join("idle.sql");
    std::fs::write(&script, format!("SELECT 'idle'\n\\sleep {idle_s} s\nSELECT 1\n"))
        .expect("the script is written");
    let child = pgbench(
        primary,
        port,
        sslmode,
        &format!("-c {count} -j 2 -t 1 -f {}", script.display()),
    );
    let connected = "SELECT count(*) FROM pg_stat_activity WHERE query LIKE 'SELECT ''idle%'";
    cluster
        .until("the idle sessions", HEAL_S, async || {
            primary.postgres.sql(connected).await == Ok(count.to_string())
        })
        .await;
    child
}

async fn set_pause(cluster: &TestCluster, command: &str) {
    let mut run = Command::new(matriarch_chaos::node::matriarch_binary());
    let output = run
        .arg("-c")
        .arg(cluster.nodes[0].file())
        .args([command, "--wait"])
        .output()
        .await
        .expect("the command runs");
    assert!(output.status.success(), "{output:?}");
}

/// What an operator's script would do. Its commits wait for the remaining standby too.
async fn by_script(old: &Node, [new, other]: &[Client; 2], kills: bool) {
    let postmaster = old.postgres.postmaster_pid().expect("the primary runs");
    if !kills {
        old.postgres.sql("CHECKPOINT").await.expect("a checkpoint");
    }
    processes::send(postmaster, if kills { Signal::SIGKILL } else { Signal::SIGINT });
    while !new
        .query("SELECT FROM pg_stat_wal_receiver WHERE status = 'streaming'", &[])
        .await
        .expect("the standby runs")
        .is_empty()
    {
        sleep(POLL).await;
    }
    new.batch_execute("SELECT pg_promote(false)")
        .await
        .expect("the promotion");
    other
        .batch_execute("SELECT pg_reload_conf()")
        .await
        .expect("the reload");
}

async fn trial(cluster: &TestCluster, is_loaded: bool, kills: bool, is_floor: bool) -> f64 {
    cluster.await_whole(HEAL_S).await;
    let (from, _) = cluster.await_leader_elsewhere(HEAL_S).await;
    let others = cluster.others(from);
    let [old, new, other] = [from, others[0], others[1]].map(|node| &cluster.nodes[node]);
    let port = if is_floor { POSTGRES_PORT } else { RW };
    let mut load = Vec::new();
    if is_loaded {
        load.push(idle_sessions(cluster, old, (POSTGRES_PORT, "disable"), 200, HEAL_S).await);
        load.push(pgbench(old, port, "disable", "-c 8 -R 600 -T 300 -M prepared"));
    }
    sleep(Duration::from_secs(if is_loaded { 5 } else { 1 })).await;
    if !is_floor {
        let event = async {
            if kills {
                old.postgres.kill_postmaster()
            } else {
                cluster.switch_over(from, others[0]).await
            }
        };
        return pause(&[other], port, event).await;
    }
    set_pause(cluster, "pause").await;
    let standbys = [connect(&[new], port).await, connect(&[other], port).await]
        .map(|client| client.expect("the standbys run"));
    let conninfo = other
        .postgres
        .sql("SHOW primary_conninfo")
        .await
        .expect("its upstream")
        .replace(&old.ip.to_string(), &new.ip.to_string());
    other
        .postgres
        .sql(&format!("ALTER SYSTEM SET primary_conninfo = $${conninfo}$$"))
        .await
        .expect("the new upstream");
    let measured = pause(&[old, new], port, by_script(old, &standbys, kills)).await;
    set_pause(cluster, "resume").await;
    measured
}

/// How many of 190 idle TLS sessions a switchover ends while the CPUs are saturated.
async fn ended_sessions(cluster: &TestCluster) -> usize {
    let from = cluster.await_whole(HEAL_S).await;
    let others = cluster.others(from);
    let sessions = idle_sessions(cluster, &cluster.nodes[from], (RW, "require"), 190, 20).await;
    let script = cluster.dir().join("busy.sql");
    std::fs::write(&script, "DO 'BEGIN FOR i IN 1..5000000 LOOP END LOOP; END'")
        .expect("the script is written");
    let busy = format!(
        "-c {} -T 300 -f {}",
        8 * std::thread::available_parallelism().map_or(1, usize::from),
        script.display()
    );
    let _load = pgbench(&cluster.nodes[others[1]], POSTGRES_PORT, "disable", &busy);
    sleep(Duration::from_secs(2)).await;
    cluster.switch_over(from, others[0]).await;
    let output = sessions.wait_with_output().await.expect("pgbench ends");
    String::from_utf8_lossy(&output.stderr)
        .lines()
        .filter(|line| line.contains("client") && line.contains("aborted"))
        .count()
}

/// The primary is cut off from its peers, and the client lists its proxy first.
fn cut_off(trials: usize) -> Vec<f64> {
    let mut pauses = Vec::new();
    in_testbed(options(), "the partition", Some(Tool::Nft), async |testbed| {
        testbed.grow().await.expect("a cluster");
        let (cluster, network) = (&testbed.cluster, &testbed.network);
        for _ in 0..trials {
            cluster.await_whole(HEAL_S).await;
            let (from, _) = cluster.await_leader_elsewhere(HEAL_S).await;
            let others = cluster.others(from);
            let nodes = [from, others[0], others[1]].map(|node| &cluster.nodes[node]);
            nodes[0]
                .postgres
                .sql("CREATE TABLE IF NOT EXISTS probe ()")
                .await
                .expect("a table");
            let ways: Vec<_> = others
                .iter()
                .flat_map(|other| Direction::both(Port::Node(from), Port::Node(*other)))
                .collect();
            pauses.push(
                pause(&nodes, RW, async {
                    network.cut("peers", &ways).expect("the cut")
                })
                .await,
            );
            network.heal("peers").expect("the network heals");
        }
    });
    pauses
}

/// Measures the rows whose name contains `--only`, and returns the table.
pub(crate) async fn measure(arguments: &Arguments) -> String {
    let Arguments {
        trials, scale, only, ..
    } = arguments;
    let mut text = format!(
        "`bench --pauses --trials {trials} --scale {scale}`; median (min-max)\n\n| situation | pause, s | floor, s |\n|---|---|---|\n"
    );
    let rows = [
        ("switchover, one client", false, false),
        ("switchover under load", true, false),
        ("postmaster killed under load", true, true),
    ];
    let rows: Vec<_> = rows
        .into_iter()
        .filter(|(name, ..)| name.contains(only))
        .collect();
    for rows in rows.chunk_by(|one, next| one.1 == next.1) {
        let mut cluster = TestCluster::new(3, options());
        cluster.edit_files(|text| {
            text.replace(
                "shared_buffers: 16MB",
                if rows[0].1 {
                    "shared_buffers: 4GB"
                } else {
                    "shared_buffers: 128MB"
                },
            )
        });
        cluster.nodes.iter_mut().for_each(Node::start);
        let primary = cluster.await_whole(HEAL_S).await;
        cluster.nodes[primary]
            .postgres
            .sql("CREATE TABLE probe ()")
            .await
            .expect("a table");
        if rows[0].1 {
            switchover::fill(&cluster, primary, &scale.to_string()).await;
            cluster.await_whole(HEAL_S).await;
            for node in [primary].into_iter().chain(cluster.others(primary)) {
                cluster
                    .until("a checkpoint", HEAL_S, async || {
                        cluster.nodes[node].postgres.sql("CHECKPOINT").await.is_ok()
                    })
                    .await;
            }
        }
        for (name, is_loaded, kills) in rows {
            let mut pauses = [Vec::new(), Vec::new()];
            for is_floor in [false, true].repeat(*trials) {
                let measured = trial(&cluster, *is_loaded, *kills, is_floor).await;
                eprintln!(
                    "{name}{}: {measured:.3} s",
                    if is_floor { " (floor)" } else { "" }
                );
                pauses[usize::from(is_floor)].push(measured);
            }
            let _ = writeln!(
                text,
                "| {name} | {} | {} |",
                spread(&pauses[0]),
                spread(&pauses[1])
            );
        }
    }
    if "primary cut off".contains(only)
        && let pauses @ [_, ..] = &cut_off(*trials)[..]
    {
        let _ = writeln!(text, "| primary cut off | {} | |", spread(pauses));
    }
    if "idle TLS sessions".contains(only) {
        let mut cluster = TestCluster::new(
            3,
            Options {
                parameters: certificate::PARAMETERS.to_vec(),
                ..options()
            },
        );
        certificate::give_to(&cluster);
        cluster.nodes.iter_mut().for_each(Node::start);
        cluster
            .until("the proxies' certificates", HEAL_S, async || {
                cluster
                    .nodes
                    .iter()
                    .all(|node| node.log().contains("presents certificate"))
            })
            .await;
        let mut ended = Vec::new();
        for _ in 0..*trials {
            ended.push(ended_sessions(&cluster).await);
        }
        let _ = writeln!(
            text,
            "\nOf 190 idle TLS sessions, a switchover on saturated CPUs ended {}.",
            spread_counts(&ended)
        );
    }
    text
}
