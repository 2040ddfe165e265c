//! HAProxy and PgBouncer are notified of role changes: slow checks do not matter, and a switchover causes a wait but no error.

use crate::stack::haproxy;
use crate::stack::pgbouncer::{Pooler, Servers};
use crate::stack::{FAILOVER_S, RETURN_S, connects_to, frontend_ip, through, try_connect};
use matriarch_base::clock::boot_ns;
use matriarch_chaos::node_file::PASSWORD;
use matriarch_chaos::third_party::{self, program};
use matriarch_chaos::{Node, Options, STARTUP_S, TestCluster};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::task::JoinHandle;
use tokio_postgres::{Config, NoTls};

/// HAProxy's own checks need twice three seconds for a new server (`rise 2`), and this starts when it serves.
const NOTIFIED_S: u64 = 5;
const CLIENTS: usize = 4;

/// What a client saw: when it was answered last, how long it waited at most, and what went wrong.
#[derive(Default)]
struct Activity {
    longest_ns: u64,
    rows: u64,
    errors: Vec<String>,
}

/// Clients that write rows through the pooler and never give up.
struct Writers {
    seen: Arc<Mutex<Activity>>,
    stop: Arc<AtomicBool>,
    tasks: Vec<JoinHandle<()>>,
}

impl Writers {
    fn start(config: &Config) -> Self {
        let seen = Arc::<Mutex<Activity>>::default();
        let stop = Arc::<AtomicBool>::default();
        let tasks = (0..CLIENTS).map(|_| tokio::spawn(write(config.clone(), seen.clone(), stop.clone())));
        let tasks = tasks.collect();
        Self { seen, stop, tasks }
    }

    fn rows(&self) -> u64 {
        self.seen.lock().unwrap().rows
    }

    /// Waits until writes succeed.
    async fn await_writes(&self, cluster: &TestCluster) {
        let before = self.rows();
        cluster
            .until("rows through PgBouncer", FAILOVER_S, async || {
                self.rows() > before + 20
            })
            .await;
    }

    async fn stop(self) -> Activity {
        self.stop.store(true, Ordering::SeqCst);
        for task in self.tasks {
            task.await.unwrap();
        }
        std::mem::take(&mut *self.seen.lock().unwrap())
    }
}

async fn write(config: Config, seen: Arc<Mutex<Activity>>, stop: Arc<AtomicBool>) {
    while !stop.load(Ordering::SeqCst) {
        let (client, connection) = match config.connect(NoTls).await {
            Ok(connected) => connected,
            Err(error) => {
                seen.lock().unwrap().errors.push(error.to_string());
                tokio::time::sleep(Duration::from_millis(100)).await;
                continue;
            }
        };
        let driver = tokio::spawn(connection);
        while !stop.load(Ordering::SeqCst) {
            let sent = boot_ns();
            let outcome = client.batch_execute("INSERT INTO told VALUES (1)").await;
            let mut seen = seen.lock().unwrap();
            match outcome {
                Ok(()) => {
                    seen.rows += 1;
                    seen.longest_ns = seen.longest_ns.max(boot_ns() - sent);
                }
                Err(error) => {
                    seen.errors.push(matriarch_chaos::writer::describe(&error));
                    break;
                }
            }
        }
        driver.abort();
    }
}

/// Adds the section to a node's file.
fn configure(cluster: &TestCluster, node: &Node) {
    let section = format!(
        "notify:\n  haproxy:\n    socket: {}\n    backend: habit-primary\n  pgbouncer:\n    address: {}:6432\n    \
         password: {PASSWORD}\n    hosts_file: {}\n",
        third_party::haproxy_socket(cluster.dir()).display(),
        frontend_ip(cluster),
        Pooler::hosts_file(cluster).display()
    );
    let text = std::fs::read_to_string(node.file()).unwrap();
    std::fs::write(node.file(), text + &section).unwrap();
}

/// A daemon that was killed while the pooler was paused resumes it after its restart.
async fn assert_pooler_is_resumed(cluster: &mut TestCluster, pooler: &Pooler, primary: usize) {
    let standby = cluster.others(primary)[0];
    let (console, connection) = pooler.console(cluster).connect(NoTls).await.unwrap();
    tokio::spawn(connection);
    console.batch_execute("PAUSE").await.unwrap();
    let label = frontend_ip(cluster).to_string().replace('.', "-");
    let mark = cluster.nodes[standby]
        .dir
        .join(format!("raft/pgbouncer-{label}-6432.paused"));
    cluster.nodes[standby].kill_daemon();
    std::fs::write(&mark, "").unwrap();
    assert!(
        !connects_to(cluster, &pooler.client(cluster), primary).await,
        "it is not paused"
    );
    cluster.nodes[standby].start();
    cluster
        .until("the pooler is resumed", RETURN_S, async || {
            connects_to(cluster, &pooler.client(cluster), primary).await
        })
        .await;
    cluster
        .until("the mark is gone", RETURN_S, async || !mark.exists())
        .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn haproxy_and_pgbouncer_are_notified_of_a_new_primary_immediately() {
    let (Some(balancer), Some(pgbouncer)) = (program("haproxy"), program("pgbouncer")) else {
        return;
    };
    let mut cluster = TestCluster::new(3, Options::long_lease());
    let _balancer = haproxy::start(&balancer, &cluster);
    std::fs::write(Pooler::hosts_file(&cluster), "").unwrap();
    let pooler = Pooler::start(&pgbouncer, &cluster, &Servers::Named, "transaction", 6432);
    for node in &cluster.nodes {
        configure(&cluster, node);
    }
    cluster.nodes.iter_mut().for_each(Node::start);
    let first = cluster.await_converged(STARTUP_S).await;
    cluster.nodes[first]
        .postgres
        .sql("CREATE TABLE told (n int)")
        .await
        .unwrap();
    let slow = through(&cluster, frontend_ip(&cluster), 5100);
    for config in [&slow, &pooler.client(&cluster)] {
        cluster
            .until("a way to the primary", FAILOVER_S, async || {
                connects_to(&cluster, config, first).await
            })
            .await;
    }
    let writers = Writers::start(&pooler.client(&cluster));
    writers.await_writes(&cluster).await;
    let second = cluster.others(first)[0];
    cluster.switch_over(first, second).await;
    cluster
        .until("HAProxy leads to the new primary", NOTIFIED_S, async || {
            connects_to(&cluster, &slow, second).await
        })
        .await;
    writers.await_writes(&cluster).await;
    let seen = writers.stop().await;
    println!(
        "switchover through PgBouncer: {} rows, longest wait {:.3} s",
        seen.rows,
        Duration::from_nanos(seen.longest_ns).as_secs_f64()
    );
    let log = cluster.nodes[first].log();
    let reported = log
        .lines()
        .filter(|line| line.contains("paused") || line.contains("for the switchover"));
    let reported: Vec<&str> = reported.collect();
    assert!(seen.errors.is_empty(), "{:?}: {reported:#?}", seen.errors);
    cluster.await_converged(RETURN_S).await;
    // In a failover nothing is paused, and both route to the new primary.
    let writers = Writers::start(&pooler.client(&cluster));
    writers.await_writes(&cluster).await;
    cluster.nodes[second].kill_all();
    for config in [&slow, &pooler.client(&cluster)] {
        cluster
            .until(
                "both lead to a new primary",
                FAILOVER_S,
                async || matches!(try_connect(&cluster, config).await, Some((_, node, false)) if node != second),
            )
            .await;
    }
    writers.await_writes(&cluster).await;
    writers.stop().await;
    cluster.nodes[second].start();
    let third = cluster.await_converged(RETURN_S).await;
    assert_pooler_is_resumed(&mut cluster, &pooler, third).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_pgbouncer_that_has_not_loaded_the_new_primary_is_reported() {
    let (Some(balancer), Some(pgbouncer)) = (program("haproxy"), program("pgbouncer")) else {
        return;
    };
    let mut cluster = TestCluster::new(2, Options::long_lease());
    let _balancer = haproxy::start(&balancer, &cluster);
    std::fs::write(Pooler::hosts_file(&cluster), "").unwrap();
    let pooler = Pooler::start(&pgbouncer, &cluster, &Servers::Named, "transaction", 6432);
    cluster.nodes.iter().for_each(|node| configure(&cluster, node));
    cluster.nodes.iter_mut().for_each(Node::start);
    let old = cluster.await_converged(STARTUP_S).await;
    let new = cluster.others(old)[0];
    let client = pooler.client(&cluster);
    let leads_to = async |node| connects_to(&cluster, &client, node).await;
    cluster
        .until("a way to the primary", FAILOVER_S, async || leads_to(old).await)
        .await;
    let is_reported = async || {
        let conditions = cluster.nodes[new].rest.conditions().await?;
        Some(
            conditions
                .iter()
                .any(|it| it.message.contains("could not be pointed to the primary")),
        )
    };
    assert_eq!(is_reported().await, Some(false));

    let dir = format!("pgbouncer-{}-6432", frontend_ip(&cluster));
    let file = cluster.dir().join(dir).join("pgbouncer.ini");
    let text = std::fs::read_to_string(&file).unwrap();
    std::fs::write(&file, format!("not a setting\n{text}")).unwrap();
    cluster.switch_over(old, new).await;
    cluster
        .until("the condition", RETURN_S, async || {
            is_reported().await == Some(true)
        })
        .await;
    std::fs::write(&file, text).unwrap();
    cluster
        .until("the new primary", RETURN_S, async || leads_to(new).await)
        .await;
    cluster
        .until("no condition", RETURN_S, async || {
            is_reported().await == Some(false)
        })
        .await;
}
