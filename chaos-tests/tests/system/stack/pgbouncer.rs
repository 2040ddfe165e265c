//! PgBouncer with the file in configs/, in session and in transaction mode, in front of HAProxy and of the built-in proxy.

use crate::stack::haproxy;
use crate::stack::{FAILOVER_S, connect_with_retry, connects_to, current_node, frontend_ip, through};
use matriarch_chaos::cluster::{chown_to_postgres, postgres_ids};
use matriarch_chaos::node_file::PASSWORD;
use matriarch_chaos::third_party::{Running, program};
use matriarch_chaos::{Options, TestCluster};
use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use tokio_postgres::Config;

/// Of the built-in proxy, for writers.
const PROXY_PORT: u16 = 5_000;

/// Where it sends its clients.
pub(crate) enum Servers {
    /// To HAProxy, as the file has it.
    Haproxy,
    /// To this node's built-in proxy.
    Proxy(Ipv4Addr),
    /// To the host in its included file.
    Named,
}

/// A PgBouncer in front of a cluster.
pub(crate) struct Pooler {
    _process: Running,
    at: Ipv4Addr,
    port: u16,
}

impl Pooler {
    pub(crate) fn start(
        program: &Path,
        cluster: &TestCluster,
        servers: &Servers,
        mode: &str,
        port: u16,
    ) -> Self {
        let at = frontend_ip(cluster);
        let dir = cluster.dir().join(format!("pgbouncer-{at}-{port}"));
        std::fs::create_dir(&dir).unwrap();
        let users: String = ["postgres", "pgbouncer"]
            .iter()
            .map(|user| format!("\"{user}\" \"{PASSWORD}\"\n"))
            .collect();
        std::fs::write(dir.join("userlist.txt"), users).unwrap();
        let mut text = include_str!("pgbouncer.ini").to_owned();
        let haproxy = "* = host=127.0.0.1 port=5000";
        assert!(text.contains(haproxy) && text.contains("\n;%include "));
        match servers {
            Servers::Haproxy => text = text.replace("host=127.0.0.1", &format!("host={at}")),
            Servers::Proxy(node) => {
                text = text.replace(haproxy, &format!("* = host={node} port={PROXY_PORT}"));
            }
            Servers::Named => {
                let include = format!("\n%include {}", Self::hosts_file(cluster).display());
                text = text
                    .replace(haproxy, "")
                    .replace("\n;%include /etc/pgbouncer/primary.ini", &include);
            }
        }
        let text = text
            .replace("listen_addr = *", &format!("listen_addr = {at}"))
            .replace("listen_port = 6432", &format!("listen_port = {port}"))
            .replace("pool_mode = transaction", &format!("pool_mode = {mode}"))
            .replace("/etc/pgbouncer/", &format!("{}/", dir.display()))
            .replace("/var/run/postgresql", &dir.display().to_string());
        let file = dir.join("pgbouncer.ini");
        std::fs::write(&file, text).unwrap();
        chown_to_postgres(&dir);
        let mut command = Command::new(program);
        if postgres_ids().is_some() {
            command.args(["-u", "postgres"]);
        }
        let log = std::fs::File::create(dir.join("log")).unwrap();
        let process = command
            .arg(&file)
            .stdout(Stdio::null())
            .stderr(log)
            .spawn()
            .unwrap();
        Self {
            _process: Running(process),
            at,
            port,
        }
    }

    /// The file that it includes for `Servers::Named`.
    pub(crate) fn hosts_file(cluster: &TestCluster) -> PathBuf {
        cluster.dir().join("primary.ini")
    }

    /// How a client connects to it.
    pub(crate) fn client(&self, cluster: &TestCluster) -> Config {
        through(cluster, self.at, self.port)
    }

    /// How an administrator does.
    pub(crate) fn console(&self, cluster: &TestCluster) -> Config {
        let mut config = self.client(cluster);
        config.user("pgbouncer").dbname("pgbouncer");
        config
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn pgbouncer_behind_haproxy_follows_a_failover_in_both_modes() {
    let (Some(balancer), Some(pgbouncer)) = (program("haproxy"), program("pgbouncer")) else {
        return;
    };
    let cluster = TestCluster::start_default().await;
    let old = cluster.await_primary(FAILOVER_S, |_| true).await;
    let _balancer = haproxy::start(&balancer, &cluster);
    // A pool keeps a connection that has reached a standby.
    haproxy::await_checks(&cluster, old).await;
    follows_a_failover(cluster, old, &pgbouncer, &Servers::Haproxy).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn pgbouncer_in_front_of_the_proxy_follows_a_failover_in_both_modes() {
    let Some(pgbouncer) = program("pgbouncer") else {
        return;
    };
    let options = Options {
        sections: format!("proxy:\n  listen: '{{ip}}'\n  rw: {PROXY_PORT}\n"),
        ..Options::default()
    };
    let cluster = TestCluster::start(3, options).await;
    let old = cluster.await_primary(FAILOVER_S, |_| true).await;
    let proxy_ip = cluster.nodes[cluster.others(old)[0]].ip;
    follows_a_failover(cluster, old, &pgbouncer, &Servers::Proxy(proxy_ip)).await;
}

async fn follows_a_failover(mut cluster: TestCluster, old: usize, pgbouncer: &Path, servers: &Servers) {
    let session = Pooler::start(pgbouncer, &cluster, servers, "session", 6432);
    let transaction = Pooler::start(pgbouncer, &cluster, servers, "transaction", 6433);
    for pooler in [&session, &transaction] {
        cluster
            .until("PgBouncer leads to the primary", FAILOVER_S, async || {
                connects_to(&cluster, &pooler.client(&cluster), old).await
            })
            .await;
    }
    let (bound, _, _) = connect_with_retry(&cluster, &session.client(&cluster)).await;
    let (loose, _, _) = connect_with_retry(&cluster, &transaction.client(&cluster)).await;
    cluster.nodes[old].kill_all();
    let new = cluster.await_primary(FAILOVER_S, |node| node != old).await;
    for pooler in [&session, &transaction] {
        cluster
            .until("PgBouncer leads to the new primary", FAILOVER_S, async || {
                connects_to(&cluster, &pooler.client(&cluster), new).await
            })
            .await;
    }
    assert_eq!(
        current_node(&cluster, &bound).await,
        None,
        "a session of the lost primary"
    );
    // Between transactions a client of a transaction pool has no server that it could lose.
    assert_eq!(current_node(&cluster, &loose).await, Some((new, false)));
}
