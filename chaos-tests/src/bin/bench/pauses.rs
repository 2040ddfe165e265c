//! How long one writing client waits in a switchover or failover, with and without other load, in quorum mode.
//!
//! The floor uses the same servers, data and load without the daemons: a script stops or kills the primary, promotes a standby and
//! points the other standby to it, and the client connects directly.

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
        done = tokio::time::timeout(Duration::from_secs(60), run) => done.expect("writes resume"),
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

/// Makes a server that no daemon manages follow `upstream` from its next start or reload.
fn follow(node: &Node, upstream: &Node) {
    let text = format!(
        "primary_conninfo = '{}'\nprimary_slot_name = ''\nsynchronous_standby_names = 'ANY 1 (*)'\nwal_keep_size = 1GB\n\
         wal_retrieve_retry_interval = 100ms\n",
        conninfo(upstream)
    );
    std::fs::write(node.data_dir().join("postgresql.auto.conf"), text).expect("the settings are written");
}

fn conninfo(node: &Node) -> String {
    format!(
        "host={} port={POSTGRES_PORT} user=postgres password={PASSWORD} sslmode=disable",
        node.ip
    )
}

/// Removes the lock file of a killed postmaster, which may not have been reaped yet.
fn remove_lock(node: &Node) {
    std::fs::remove_file(node.data_dir().join("postmaster.pid")).expect("the lock file is removed");
}

/// Starts a server without its daemon.
fn start_plain(node: &Node, primary: &Node) {
    let (data, signal) = (node.data_dir(), node.data_dir().join("standby.signal"));
    follow(node, primary);
    std::fs::write(&signal, "").expect("the signal file is written");
    if node.name == primary.name {
        std::fs::remove_file(signal).expect("the signal file is removed");
    }
    // pg_rewind copies the configuration files.
    plain::start(
        &data,
        &format!(
            "-h {} -k '' -c hba_file={}",
            node.ip,
            node.dir.with_file_name("floor.hba").display()
        ),
    );
}

/// What an operator's script would do. Its commits wait for the remaining standby too.
async fn by_script(old: &Node, [new, other]: &[Client; 2], kills: bool) {
    let postmaster = old.postgres.postmaster_pid().expect("the primary runs");
    if !kills {
        old.postgres.sql("CHECKPOINT").await.expect("a checkpoint");
    }
    processes::send(postmaster, if kills { Signal::SIGKILL } else { Signal::SIGINT });
    let mut received = Vec::new();
    for standby in [new, other] {
        let ended = "SELECT (pg_last_wal_receive_lsn() - '0/0')::int8 WHERE NOT EXISTS (SELECT FROM pg_stat_wal_receiver WHERE status = 'streaming')";
        received.push(loop {
            match standby.query_opt(ended, &[]).await.expect("the standby runs") {
                Some(row) => break row.get::<_, i64>(0),
                None => sleep(POLL).await,
            }
        });
    }
    // Otherwise the other standby could not follow the new timeline.
    if received[1] > received[0] {
        new.batch_execute("SELECT pg_reload_conf()")
            .await
            .expect("the reload");
        let behind = format!("SELECT WHERE pg_last_wal_receive_lsn() - '0/0' < {}", received[1]);
        while new
            .query_opt(&behind, &[])
            .await
            .expect("the standby runs")
            .is_some()
        {
            sleep(POLL).await;
        }
    }
    new.batch_execute("SELECT pg_promote(false)")
        .await
        .expect("the promotion");
    other
        .batch_execute("SELECT pg_reload_conf()")
        .await
        .expect("the reload");
}

/// Starts the other load, which ends when the result is dropped.
async fn load(cluster: &TestCluster, primary: &Node, port: u16, is_loaded: bool) -> Vec<Child> {
    let mut load = Vec::new();
    if is_loaded {
        load.push(idle_sessions(cluster, primary, (POSTGRES_PORT, "disable"), 200, HEAL_S).await);
        load.push(pgbench(
            primary,
            port,
            "disable",
            "-c 8 -R 600 -T 300 -M prepared",
        ));
    }
    // One standby was restarted by the previous trial, and its daemon is busy with its first checks for a few seconds.
    sleep(Duration::from_secs(5)).await;
    load
}

async fn trial(cluster: &TestCluster, is_loaded: bool, kills: bool) -> f64 {
    cluster.await_whole(HEAL_S).await;
    let (from, _) = cluster.await_leader_elsewhere(HEAL_S).await;
    let (old, others) = (&cluster.nodes[from], cluster.others(from));
    let _load = load(cluster, old, RW, is_loaded).await;
    let event = async {
        if kills {
            old.postgres.kill_postmaster()
        } else {
            cluster.switch_over(from, others[0]).await
        }
    };
    pause(&[&cluster.nodes[others[1]]], RW, event).await
}

/// Afterwards the node after `from` is the primary.
async fn floor_trial(cluster: &TestCluster, from: usize, is_loaded: bool, kills: bool) -> f64 {
    let [old, new, other] = [0, 1, 2].map(|step| &cluster.nodes[(from + step) % 3]);
    await_replay(cluster, old).await;
    let _load = load(cluster, old, POSTGRES_PORT, is_loaded).await;
    let standbys = [
        connect(&[new], POSTGRES_PORT).await,
        connect(&[other], POSTGRES_PORT).await,
    ]
    .map(|client| client.expect("the standbys run"));
    follow(other, new);
    follow(new, other);
    let measured = pause(&[old, new], POSTGRES_PORT, by_script(old, &standbys, kills)).await;
    cluster
        .until("the old primary's exit", 60, async || {
            old.postgres.processes().is_empty()
        })
        .await;
    if kills {
        standbys[0]
            .batch_execute("CHECKPOINT")
            .await
            .expect("a checkpoint");
        remove_lock(old);
        plain::run(
            "pg_rewind",
            &[
                "-N",
                "-D",
                &old.data_dir().display().to_string(),
                "--source-server",
                &conninfo(new),
            ],
        );
    }
    start_plain(old, new);
    measured
}

/// Loads the tables. Processes that have touched that many buffers take long to exit, so the floor needs the same preparation.
async fn fill(cluster: &TestCluster, primary: usize, scale: u32) {
    switchover::fill(cluster, primary, &scale.to_string()).await;
    await_replay(cluster, &cluster.nodes[primary]).await;
    for node in [primary].into_iter().chain(cluster.others(primary)) {
        cluster
            .until("a checkpoint", HEAL_S, async || {
                cluster.nodes[node].postgres.sql("CHECKPOINT").await.is_ok()
            })
            .await;
    }
}

async fn await_replay(cluster: &TestCluster, primary: &Node) {
    let replayed = "SELECT count(*) FROM pg_stat_replication WHERE pg_current_wal_lsn() - replay_lsn < 1e6";
    cluster
        .until("two standbys", HEAL_S, async || {
            primary.postgres.sql(replayed).await.as_deref() == Ok("2")
        })
        .await;
}

/// Adds the table rows for one cluster, whose daemons are then killed for the floor. `scale` is that of the other load, if there is any.
async fn measure_rows(
    cluster: &mut TestCluster,
    rows: &[(&str, bool, bool)],
    (trials, scale): (usize, Option<u32>),
    text: &mut String,
) {
    if let Some(scale) = scale {
        fill(cluster, cluster.await_whole(HEAL_S).await, scale).await;
    }
    let mut ours = Vec::new();
    for (name, is_loaded, kills) in rows.iter().flat_map(|row| vec![*row; trials]) {
        ours.push(trial(cluster, is_loaded, kills).await);
        eprintln!("{name}: {:.3} s", ours[ours.len() - 1]);
    }
    let mut primary = cluster.await_whole(HEAL_S).await;
    for node in cluster.others(primary).into_iter().chain([primary]) {
        cluster.nodes[node].kill_whole();
        remove_lock(&cluster.nodes[node]);
    }
    std::fs::write(
        cluster.dir().join("floor.hba"),
        "host all,replication all all md5\n",
    )
    .expect("the rules are written");
    (0..3).for_each(|step| start_plain(&cluster.nodes[(primary + step) % 3], &cluster.nodes[primary]));
    if let Some(scale) = scale {
        await_replay(cluster, &cluster.nodes[primary]).await;
        fill(cluster, primary, scale).await;
    }
    for ((name, is_loaded, kills), ours) in rows.iter().zip(ours.chunks(trials)) {
        let mut floor = Vec::new();
        for _ in 0..trials {
            floor.push(floor_trial(cluster, primary, *is_loaded, *kills).await);
            primary += 1;
        }
        eprintln!("{name}, floor: {floor:.3?} s");
        let _ = writeln!(text, "| {name} | {} | {} |", spread(ours), spread(&floor));
    }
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
        measure_rows(
            &mut cluster,
            rows,
            (*trials, rows[0].1.then_some(*scale)),
            &mut text,
        )
        .await;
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
