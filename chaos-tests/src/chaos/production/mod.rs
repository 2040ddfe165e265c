//! The production profile: everything that surrounds a real cluster, and the audit of it.
//!
//! ```text
//!   application (TLS, SCRAM) -> virtual IP, proxies -> node1 node2 node3 <- operator (command line)
//!                                                        |     |     |
//!                                          subscriber <--+     |     +--> standby site (three nodes)
//!                                                           archive (pgBackRest) --> restore
//! ```
//!
//! The files come from `matriarch init --pgbouncer`; `node_files` lists what is changed in them. Some of the application's clients connect
//! through PgBouncer, which shares the faults of its node.
//! The daemons run as `postgres` with the
//! capabilities of the systemd unit. The subscriber and the restored server are plain PostgreSQL in the clients' namespace.
//!
//! Caveat: the checker's own clients and the audit connect as a trusted superuser without TLS. Only the application, the
//! subscriber, the operator and the nodes use TLS and passwords.

pub mod application;
pub mod archive;
pub mod audit;
mod node_files;
pub mod operator;
pub mod server;
pub mod site_switches;
pub mod standby_site;
pub mod subscriber;
pub mod workload;

pub use super::Error;

use crate::chaos::network::Network;
use crate::cluster::{STARTUP_S, TestCluster};
use archive::Archive;
use matriarch_base::clock::boot_ns;
use matriarch_core::config::VipRole;
use node_files::NodeFiles;
use operator::Terminal;
use rustls::ClientConfig;
use server::Server;
use standby_site::StandbySite;
use std::net::Ipv4Addr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;
use subscriber::Subscriber;

/// The virtual IP.
pub const VIRTUAL_IP: Ipv4Addr = Ipv4Addr::new(10, 77, 0, 200);
/// The application's databases. Each has the table `writer_rows`; the first one is published to the subscriber.
pub const DATABASES: [&str; 2] = ["orders", "billing"];
/// Starts a daemon with the user and the capabilities of `configs/matriarch.service`.
pub const AS_SERVICE: [&str; 6] = [
    "setpriv",
    "--reuid=postgres",
    "--regid=postgres",
    "--init-groups",
    "--inh-caps=-all,+sys_nice,+ipc_lock,+net_admin,+net_raw,+checkpoint_restore",
    "--ambient-caps=-all,+sys_nice,+ipc_lock,+net_admin,+net_raw,+checkpoint_restore",
];

/// The parts of the production profile outside the first site's nodes.
pub struct Production {
    /// The second site, if there is one.
    pub standby_site: Option<StandbySite>,
    /// The pgBackRest repository.
    pub archive: Archive,
    /// The logical subscriber.
    pub subscriber: Subscriber,
    /// The first site's servers, in the order of its nodes.
    pub members: Vec<Server>,
    /// The command line on each node of the first site.
    pub terminals: Vec<Terminal>,
    /// Verifies the certificates of both sites.
    pub tls: Arc<ClientConfig>,
    /// Which node has the virtual IP.
    pub vip_role: VipRole,
    dir: PathBuf,
}

impl Production {
    /// Replaces the node files of both sites with those of `matriarch init`, and configures pgBackRest. Starts nothing.
    pub fn install(
        cluster: &mut TestCluster,
        mut standby: Option<TestCluster>,
        network: &Network,
        pgbackrest: PathBuf,
    ) -> Result<Self, Error> {
        (0..cluster.data_nodes().len()).try_for_each(|node| network.add_client_link(node))?;
        let dir = cluster.dir().to_owned();
        let archive = Archive::new(&dir, pgbackrest)?;
        let files = NodeFiles::new(&archive, dir.join("authorities.crt"));
        let tls = files.install(cluster, standby.as_mut())?;
        Ok(Self {
            standby_site: standby.map(|standby| StandbySite::new(standby, network)),
            subscriber: Subscriber::new(&dir, cluster, &dir.join("authorities.crt")),
            members: Server::members("member", cluster),
            terminals: Terminal::on_each_node(cluster, network, 0),
            archive,
            tls,
            vip_role: cluster.options.vip_role,
            dir,
        })
    }

    /// Creates the databases, takes the first backup, and starts the subscriber and the second site. The cluster must be healthy.
    pub async fn start(&mut self, cluster: &TestCluster) -> Result<(), Error> {
        let index = self.primary().await?;
        let primary = &self.members[index];
        if !cluster.options.takes_backups {
            self.archive.create_stanza(&cluster.nodes[index])?;
        }
        let role = format!(
            "CREATE EXTENSION amcheck; CREATE ROLE {} LOGIN PASSWORD '{}'",
            application::USER,
            crate::node_file::PASSWORD
        );
        primary.query("postgres", &role).await?;
        for database in DATABASES {
            primary
                .query("postgres", &format!("CREATE DATABASE {database}"))
                .await?;
            let schema = format!(
                "CREATE EXTENSION amcheck; {}; GRANT SELECT, INSERT ON writer_rows TO PUBLIC",
                application::TABLE
            );
            primary.query(database, &schema).await?;
        }
        if cluster.options.takes_backups {
            let back_up = async || self.terminals[index].run("backup now").await.map(Some);
            poll("the first backup", Duration::from_secs(STARTUP_S), back_up).await?;
        } else {
            self.archive.back_up(&cluster.nodes[index].dir)?;
        }
        // An upgrade refuses subscribers, so there is none until it is finished.
        if !is_upgraded(cluster) {
            self.subscriber.start(cluster, &self.members).await?;
        }
        if let Some(site) = &mut self.standby_site {
            site.start();
            site.await_following(&self.members, Duration::from_secs(STARTUP_S))
                .await?;
        }
        Ok(())
    }

    /// Rebuilds the followers that report that they cannot follow: a diverged second site, a subscriber without its slot.
    /// Returns an error for each one that does not follow afterwards.
    pub async fn rebuild_followers(&mut self, cluster: &TestCluster, timeout: Duration) -> Vec<Error> {
        let subscriber = if is_upgraded(cluster) {
            self.subscriber.start(cluster, &self.members).await
        } else {
            self.subscriber.rebuild_if_refused(cluster, &self.members).await
        };
        let site = match &mut self.standby_site {
            Some(site) => site.await_following(&self.members, timeout).await,
            None => Ok(()),
        };
        subscriber.err().into_iter().chain(site.err()).collect()
    }

    /// Whether the subscriber has lost its slot, and is worth rebuilding before the end of the run.
    pub async fn has_refused_subscriber(&self, cluster: &TestCluster) -> bool {
        !is_upgraded(cluster) && subscriber::seems_refused(&self.members).await
    }

    /// Index of the only member that is not in recovery, according to PostgreSQL.
    pub async fn primary(&self) -> Result<usize, Error> {
        server::await_primary(&self.members).await
    }
}

/// Whether the cluster was prepared for a major upgrade during the run.
fn is_upgraded(cluster: &TestCluster) -> bool {
    cluster
        .options
        .shared_parameters
        .contains(&super::upgrade::VERSIONS)
}

/// Repeats `attempt` until it returns a value. After `timeout` it returns the last attempt's error, or a timeout that names `what`.
pub async fn poll<T>(
    what: &str,
    timeout: Duration,
    mut attempt: impl AsyncFnMut() -> Result<Option<T>, Error>,
) -> Result<T, Error> {
    let started = boot_ns();
    loop {
        let last = match attempt().await {
            Ok(Some(found)) => return Ok(found),
            Ok(None) => None,
            Err(error) => Some(Box::new(error)),
        };
        if Duration::from_nanos(boot_ns() - started) > timeout {
            return Err(Error::Timeout {
                what: what.to_owned(),
                timeout,
                last,
            });
        }
        tokio::time::sleep(Duration::from_millis(200)).await;
    }
}
