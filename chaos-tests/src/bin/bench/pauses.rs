//! How long one writing client waits in a switchover or failover, with and without other load.
//!
//! The floor uses the same servers, data and load without the daemons: a script stops or kills the primary, promotes a standby and
//! points the other standby to it, and the client connects directly.

use super::chart::{self, Measured, Row};
use super::{Arguments, seconds, spread, spread_counts, switchover};
use matriarch_base::clock::boot_ns;
use matriarch_chaos::addresses::POSTGRES_PORT;
use matriarch_chaos::chaos::network::{Direction, Port};
use matriarch_chaos::chaos::testbed::{Tool, in_testbed};
use matriarch_chaos::node_file::PASSWORD;
use matriarch_chaos::{Node, Options, TestCluster, certificate, plain, processes};
use nix::sys::signal::Signal;
use std::cell::Cell;
use std::fmt::Write;
use std::net::Ipv4Addr;
use std::process::Stdio;
use std::time::Duration;
use tokio::process::{Child, Command};
use tokio::time::sleep;
use tokio_postgres::{Client, NoTls};

pub(super) const RW: u16 = 5_000;
pub(super) const HEAL_S: u64 = 300;
pub(super) const POLL: Duration = Duration::from_millis(5);

/// What happens to the primary.
#[derive(Clone, Copy, PartialEq)]
enum Event {
    Switchover,
    PostmasterKilled,
    NodeKilled,
    DaemonStopped,
}

const EVENTS: [(&str, Event); 4] = [
    ("switchover", Event::Switchover),
    ("postmaster killed", Event::PostmasterKilled),
    ("node killed", Event::NodeKilled),
    ("daemon hangs", Event::DaemonStopped),
];

pub(super) fn options(mode: &str) -> Options {
    Options {
        sections: "proxy: {listen: '{ip}', allow_superusers: true}\n".to_owned(),
        synchronous_mode: ["on", "quorum"].into_iter().find(|known| *known == mode),
        max_connections: 300,
        services: true,
        ..Options::default()
    }
}

/// Connects to the first of these hosts that accepts the connection.
pub(super) async fn connect(hosts: &[Ipv4Addr], port: u16) -> Option<Client> {
    let hosts: Vec<String> = hosts.iter().map(ToString::to_string).collect();
    let target = format!(
        "host={} port={port} user=postgres password={PASSWORD}",
        hosts.join(",")
    );
    let (client, connection) = tokio_postgres::connect(&target, NoTls).await.ok()?;
    tokio::spawn(connection);
    Some(client)
}

/// The longest time between two commits of a client that reconnects at once, in seconds, and the number of its commits.
pub(super) async fn pause(hosts: &[Ipv4Addr], port: u16, event: impl Future<Output = ()>) -> (f64, usize) {
    let last = Cell::new(None);
    let longest = Cell::new(0);
    let commits = Cell::new(0);
    let write = async {
        loop {
            let client = connect(hosts, port).await;
            while let Some(client) = client.as_ref().filter(|client| !client.is_closed()) {
                if client
                    .batch_execute("INSERT INTO probe DEFAULT VALUES")
                    .await
                    .is_ok()
                {
                    let now = boot_ns();
                    commits.set(commits.get() + 1);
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
    (seconds(longest.get()), commits.get())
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

/// Starts a pgbench whose clients are idle for this many seconds and then run a query, and waits until all are connected.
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
pub(super) fn follow(node: &Node, upstream: &Node) {
    let text = format!(
        "primary_conninfo = '{}'\nprimary_slot_name = ''\nsynchronous_standby_names = 'ANY 1 (*)'\nwal_keep_size = 1GB\n\
         wal_retrieve_retry_interval = 100ms\n",
        conninfo(upstream)
    );
    std::fs::write(node.data_dir().join("postgresql.auto.conf"), text).expect("the settings are written");
}

pub(super) fn conninfo(node: &Node) -> String {
    format!(
        "host={} port={POSTGRES_PORT} user=postgres password={PASSWORD} sslmode=disable",
        node.ip
    )
}

/// Removes the lock file of a killed postmaster, which may not have been reaped yet.
pub(super) fn remove_lock(node: &Node) {
    std::fs::remove_file(node.data_dir().join("postmaster.pid")).expect("the lock file is removed");
}

/// Starts a server without its daemon.
pub(super) fn start_plain(node: &Node, primary: &Node) {
    let data = node.data_dir();
    let signal = node.data_dir().join("standby.signal");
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
pub(super) async fn by_script(old: &Node, [new, other]: &[Client; 2], kills: bool) {
    let postmaster = old.postgres.postmaster_pid().expect("the primary runs");
    if !kills {
        old.postgres.sql("CHECKPOINT").await.expect("a checkpoint");
    }
    processes::send(postmaster, if kills { Signal::SIGKILL } else { Signal::SIGINT });
    let mut received = Vec::new();
    for standby in [new, other] {
        let ended = "SELECT (pg_last_wal_receive_lsn() - '0/0')::int8 WHERE NOT EXISTS (SELECT FROM pg_stat_wal_receiver WHERE status = \
            'streaming')";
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
async fn load(
    cluster: &TestCluster,
    primary: &Node,
    (entry, port): (&Node, u16),
    is_loaded: bool,
) -> Vec<Child> {
    let mut load = Vec::new();
    if is_loaded {
        load.push(idle_sessions(cluster, primary, (POSTGRES_PORT, "disable"), 200, HEAL_S).await);
        load.push(pgbench(entry, port, "disable", "-c 8 -R 600 -T 300 -M prepared"));
    }
    // One standby was restarted by the previous trial, and its daemon is busy with its first checks for a few seconds.
    sleep(Duration::from_secs(5)).await;
    load
}

/// In the synchronous modes, a lost commit ends the benchmark.
async fn trial(cluster: &mut TestCluster, event: Event, is_loaded: bool) -> f64 {
    cluster.await_converged(HEAL_S).await;
    let (from, _) = cluster.await_separate_raft_leader(HEAL_S).await;
    let old = &cluster.nodes[from];
    let others = cluster.others(from);
    old.postgres
        .sql("DELETE FROM probe")
        .await
        .expect("the primary runs");
    let load = load(cluster, old, (&cluster.nodes[others[0]], RW), is_loaded).await;
    let proxy = [cluster.nodes[others[1]].ip];
    let happen = async {
        match event {
            Event::Switchover => cluster.switch_over(from, others[0]).await,
            Event::PostmasterKilled => cluster.nodes[from].postgres.kill_postmaster(),
            Event::NodeKilled => cluster.nodes[from].kill_all(),
            Event::DaemonStopped => {
                cluster.nodes[from].freeze_daemon();
                // Its PostgreSQL accepts writes until it is fenced.
                let has_moved = async || {
                    cluster.nodes[others[0]].rest.is_primary().await
                        || cluster.nodes[others[1]].rest.is_primary().await
                };
                cluster.until("another primary", HEAL_S, has_moved).await;
            }
        }
    };
    let (measured, commits) = pause(&proxy, RW, happen).await;
    drop(load);
    match event {
        Event::NodeKilled => cluster.nodes[from].start(),
        Event::DaemonStopped => cluster.nodes[from].thaw_daemon(),
        Event::Switchover | Event::PostmasterKilled => {}
    }
    if cluster.options.synchronous_mode.is_some() {
        let primary = &cluster.nodes[cluster.await_converged(HEAL_S).await].postgres;
        let are_kept = primary
            .sql(&format!("SELECT count(*) >= {commits} FROM probe"))
            .await;
        assert_eq!(are_kept.as_deref(), Ok("t"), "acknowledged commits were lost");
    }
    measured
}

/// Afterwards the node after `from` is the primary.
async fn floor_trial(cluster: &TestCluster, from: usize, is_loaded: bool, kills: bool) -> f64 {
    let [old, new, other] = [0, 1, 2].map(|step| &cluster.nodes[(from + step) % 3]);
    await_replay(cluster, old).await;
    let _load = load(cluster, old, (old, POSTGRES_PORT), is_loaded).await;
    let standbys = [
        connect(&[new.ip], POSTGRES_PORT).await,
        connect(&[other.ip], POSTGRES_PORT).await,
    ]
    .map(|client| client.expect("the standbys run"));
    follow(other, new);
    follow(new, other);
    let (measured, _) = pause(&[old.ip, new.ip], POSTGRES_PORT, by_script(old, &standbys, kills)).await;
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

/// Kills the daemons, and starts the same servers without them. Returns the primary.
pub(super) async fn leave_daemons(cluster: &mut TestCluster) -> usize {
    let primary = cluster.await_converged(HEAL_S).await;
    for node in cluster.others(primary).into_iter().chain([primary]) {
        cluster.nodes[node].kill_all();
        remove_lock(&cluster.nodes[node]);
    }
    std::fs::write(
        cluster.dir().join("floor.hba"),
        "host all,replication all all md5\n",
    )
    .expect("the rules are written");
    (0..3).for_each(|step| start_plain(&cluster.nodes[(primary + step) % 3], &cluster.nodes[primary]));
    primary
}

/// Measures these events on a new cluster, whose daemons are then killed for the floor.
async fn measure_events(arguments: &Arguments, events: &[(&str, Event)], is_loaded: bool) -> Vec<Measured> {
    let mut cluster = TestCluster::new(3, options(&arguments.mode));
    let buffers = if is_loaded { "4GB" } else { "128MB" };
    cluster.edit_files(|text| text.replace("shared_buffers: 16MB", &format!("shared_buffers: {buffers}")));
    cluster.nodes.iter_mut().for_each(Node::start);
    let primary = cluster.await_converged(HEAL_S).await;
    cluster.nodes[primary]
        .postgres
        .sql("CREATE TABLE probe ()")
        .await
        .expect("a table");
    if is_loaded {
        fill(&cluster, primary, arguments.scale).await;
    }
    let mut all = Vec::new();
    for (name, event) in events {
        let mut measured = Measured::default();
        for _ in 0..arguments.trials {
            measured.pauses.push(trial(&mut cluster, *event, is_loaded).await);
        }
        eprintln!("{name}: {:.3?} s", measured.pauses);
        all.push(measured);
    }
    if arguments.mode == "off" {
        return all;
    }
    let mut primary = leave_daemons(&mut cluster).await;
    if is_loaded {
        await_replay(&cluster, &cluster.nodes[primary]).await;
        fill(&cluster, primary, arguments.scale).await;
    }
    // The script detects no failure, so it is no floor for the other events.
    let has_floor = |event| matches!(event, Event::Switchover | Event::PostmasterKilled);
    for ((name, event), measured) in events
        .iter()
        .zip(&mut all)
        .filter(|((_, event), _)| has_floor(*event))
    {
        for _ in 0..arguments.trials {
            let kills = *event == Event::PostmasterKilled;
            measured
                .floor
                .push(floor_trial(&cluster, primary, is_loaded, kills).await);
            primary += 1;
        }
        eprintln!("{name}, floor: {:.3?} s", measured.floor);
    }
    all
}

/// How many of 190 idle TLS sessions a switchover ends while the CPUs are saturated.
async fn ended_sessions(cluster: &TestCluster) -> usize {
    let from = cluster.await_converged(HEAL_S).await;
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

/// The primary is cut off from its peers. If `is_lost`, it is also cut off from the client, as in a power failure, and the client uses
/// the proxies of the other nodes. Otherwise the client lists the primary's proxy first.
fn cut_off(trials: usize, mode: &str, is_lost: bool) -> Vec<f64> {
    let mut pauses = Vec::new();
    in_testbed(options(mode), "the partition", Some(Tool::Nft), async |testbed| {
        testbed.start().await.expect("a cluster");
        let cluster = &testbed.cluster;
        let network = &testbed.network;
        for _ in 0..trials {
            cluster.await_converged(HEAL_S).await;
            let (from, _) = cluster.await_separate_raft_leader(HEAL_S).await;
            let others = cluster.others(from);
            let nodes = [from, others[0], others[1]].map(|node| &cluster.nodes[node]);
            nodes[0]
                .postgres
                .sql("CREATE TABLE IF NOT EXISTS probe ()")
                .await
                .expect("a table");
            let directions: Vec<_> = others
                .iter()
                .map(|other| Port::Node(*other))
                .chain(is_lost.then_some(Port::Clients))
                .flat_map(|other| Direction::both(Port::Node(from), other))
                .collect();
            pauses.push(
                pause(&nodes.map(|node| node.ip)[usize::from(is_lost)..], RW, async {
                    network.cut("peers", &directions).expect("the cut")
                })
                .await
                .0,
            );
            network.heal("peers").expect("the network heals");
        }
    });
    pauses
}

/// Measures the rows whose name contains one of the comma-separated words of `--only`, and returns the table.
pub(crate) async fn measure(arguments: &Arguments) -> String {
    let Arguments {
        trials, mode, only, ..
    } = arguments;
    let is_selected = |name: &str| only.split(',').any(|word| name.contains(word));
    let events: Vec<_> = EVENTS.into_iter().filter(|(name, _)| is_selected(name)).collect();
    let mut rows: Vec<Row> = events.iter().map(|(name, _)| Row::new(name)).collect();
    for is_loaded in [false, true] {
        if !events.is_empty() && (!is_loaded || arguments.scale > 0) {
            for (row, measured) in rows
                .iter_mut()
                .zip(measure_events(arguments, &events, is_loaded).await)
            {
                row.loads[usize::from(is_loaded)] = measured;
            }
        }
    }
    for (name, is_lost) in [("primary cut off", false), ("machine lost", true)] {
        if is_selected(name) {
            let mut row = Row::new(name);
            row.loads[0].pauses = cut_off(*trials, mode, is_lost);
            rows.push(row);
        }
    }
    let mut text = format!(
        "Write pause in seconds, synchronous_mode {mode}, {trials} trials; median (min-max)\n\n\
         | event | idle | floor | under load | floor |\n|---|---|---|---|---|\n"
    );
    for Row { name, loads } in &rows {
        let cells = loads
            .iter()
            .flat_map(|load| [spread(&load.pauses), spread(&load.floor)]);
        let _ = writeln!(text, "| {name} | {} |", Vec::from_iter(cells).join(" | "));
    }
    if let Some(path) = &arguments.chart {
        std::fs::write(path, chart::draw(&rows, ["idle", "under load"])).expect("the chart is written");
    }
    if is_selected("idle TLS sessions") {
        let mut cluster = TestCluster::new(
            3,
            Options {
                parameters: certificate::PARAMETERS.to_vec(),
                ..options(mode)
            },
        );
        certificate::install(&cluster);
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
