//! The two checks of availability: commits resume within a bound, and the fault of one standby does not change the primary.
//!
//! Both apply to a fault that runs alone on a healthy cluster, because only then is it certain that an eligible member remains.

use crate::addresses::POSTGRES_PORT;
use crate::chaos::Error;
use crate::chaos::fault::{Fault, InjectedFault};
use crate::chaos::production::{VIRTUAL_IP, application, poll};
use crate::chaos::testbed::{Testbed, seconds};
use matriarch_base::clock::boot_ns;
use matriarch_core::config::VipRole;
use matriarch_core::health::Health;
use matriarch_core::procedure::status::{Procedures, RunState};
use std::collections::BTreeSet;
use std::net::Ipv4Addr;
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::task::JoinSet;
use tokio_postgres::{NoTls, SimpleQueryMessage};
use tokio_postgres_rustls::MakeRustlsConnect;

pub(super) const NS: u64 = 1_000_000_000;
/// The longest pause of commits that the fault of the primary may cause, and that of a standby.
const PRIMARY_BOUND_S: u64 = 15;
pub(super) const STANDBY_BOUND_S: u64 = 8;
/// Limit for a healthy cluster before a fault, and for a commit after it.
const WAIT_LIMIT: Duration = Duration::from_secs(120);
/// Twice the lease: by then, a failover has begun if it ever does.
const OBSERVED: Duration = Duration::from_secs(4);

/// Injects a fault that [hits one node](Fault::hits_one_node), and makes both checks while it lasts.
pub(super) async fn inject(fault: Fault, testbed: &mut Testbed, pick: u64) -> Result<InjectedFault, Error> {
    let (primary, _) = await_proven(testbed).await?;
    let client = Client::start(Client::targets(testbed));
    let server = client.await_commit(0).await?;
    let mut injected = fault.inject(testbed, pick).await?;
    tokio::time::sleep(OBSERVED).await;
    let violation = if injected.nodes.contains(&primary) {
        client.check(None, Some(testbed.slack * PRIMARY_BOUND_S)).await
    } else {
        client
            .check(Some(&server), Some(testbed.slack * STANDBY_BOUND_S))
            .await
    };
    testbed
        .violations
        .extend(violation.map(|violation| format!("{}: {violation}", fault.name())));
    injected.evidence += &format!(
        "; new sessions paused for {:.1} s",
        seconds(client.longest_pause())
    );
    Ok(injected)
}

/// Waits until the standbys are redundant and all members have passed their self-tests; returns the primary and the Raft leader.
pub async fn await_proven(testbed: &Testbed) -> Result<(usize, usize), Error> {
    poll(
        "members that have passed their self-tests",
        WAIT_LIMIT,
        async || {
            let primary = super::inject_data::await_redundancy(testbed).await?;
            let status = testbed.cluster.nodes[primary].rest.get("/status").await;
            let health = status.and_then(|(_, text)| serde_json::from_str::<Health>(&text).ok());
            let is_proven = health.is_some_and(|health| {
                let passes = |tests: &matriarch_core::cluster::SelfTests| tests.unproven.is_empty();
                health.members.iter().all(|member| {
                    member.loss_is_survived == Some(true) && member.self_tests.as_ref().is_some_and(passes)
                })
            });
            // A rolling restart continues after the operator has interrupted its command.
            let list = testbed.cluster.nodes[primary].rest.get("/procedures").await;
            let is_idle = list
                .and_then(|(_, text)| serde_json::from_str::<Procedures>(&text).ok())
                .is_some_and(|list| {
                    list.procedures
                        .iter()
                        .all(|one| !matches!(one.state, RunState::Running | RunState::Waiting))
                });
            let leader = testbed.cluster.raft_leader().await;
            Ok(leader
                .filter(|leader| is_proven && is_idle && *leader != primary)
                .map(|leader| (primary, leader)))
        },
    )
    .await
}

/// Where and how a [`Client`] logs in.
#[derive(Clone)]
pub enum Target {
    /// As the superuser, to PostgreSQL at this address.
    Server(Ipv4Addr),
    /// As the application, to the proxy at the virtual IP.
    Proxy(MakeRustlsConnect),
}

/// Tries five times a second to commit in a new session.
pub struct Client {
    /// When each commit was acknowledged, and the start time of its server.
    commits: Arc<Mutex<Vec<(u64, String)>>>,
    _task: JoinSet<()>,
}

impl Client {
    /// The virtual IP if there is one, and otherwise all nodes.
    pub fn targets(testbed: &Testbed) -> Vec<Target> {
        match &testbed.production {
            Some(production) if production.vip_role == VipRole::Proxy => {
                vec![Target::Proxy(MakeRustlsConnect::new((*production.tls).clone()))]
            }
            Some(_) => vec![Target::Server(VIRTUAL_IP)],
            None => Vec::from_iter(testbed.cluster.nodes.iter().map(|node| Target::Server(node.ip))),
        }
    }

    /// Starts a client that tries all of these.
    pub fn start(targets: Vec<Target>) -> Self {
        let commits = Arc::<Mutex<Vec<_>>>::default();
        let shared = Arc::clone(&commits);
        let task = JoinSet::from_iter([async move {
            let mut attempts = JoinSet::new();
            loop {
                for target in targets.clone() {
                    let commits = Arc::clone(&shared);
                    attempts.spawn(async move {
                        if let Ok(Some(server)) =
                            tokio::time::timeout(Duration::from_secs(3), commit(target)).await
                        {
                            commits.lock().unwrap().push((boot_ns(), server));
                        }
                    });
                }
                tokio::time::sleep(Duration::from_millis(200)).await;
                // Blocked sessions must not use up the server's connections.
                while attempts.len() >= 4 * targets.len() {
                    attempts.join_next().await;
                }
            }
        }]);
        Self { commits, _task: task }
    }

    fn commits(&self) -> Vec<(u64, String)> {
        self.commits.lock().unwrap().clone()
    }

    /// The number of postmasters that have acknowledged a commit.
    pub fn servers(&self) -> usize {
        BTreeSet::from_iter(self.commits().into_iter().map(|(_, server)| server)).len()
    }

    /// The longest time without a commit since the first one, in nanoseconds.
    pub fn longest_pause(&self) -> u64 {
        let times = Vec::from_iter(self.commits().iter().map(|(at, _)| *at).chain([boot_ns()]));
        times
            .windows(2)
            .map(|pair| pair[1].saturating_sub(pair[0]))
            .max()
            .unwrap_or(0)
    }

    /// Waits for the next commit. Returns a violation if that is not on `server`, or if commits have paused for more than `bound_s`.
    pub(super) async fn check(&self, server: Option<&String>, bound_s: Option<u64>) -> Option<String> {
        let Ok(last) = self.await_commit(boot_ns()).await else {
            return Some("commits did not resume".to_owned());
        };
        if server.is_some_and(|server| *server != last) {
            return Some("the primary was replaced needlessly".to_owned());
        }
        let pause = self.longest_pause();
        (pause > bound_s? * NS).then(|| format!("commits paused for {:.1} s", seconds(pause)))
    }

    /// Waits for a commit after `since`, and returns its server.
    pub async fn await_commit(&self, since: u64) -> Result<String, Error> {
        poll("a commit", WAIT_LIMIT, async || {
            Ok(self
                .commits()
                .pop()
                .filter(|(at, _)| *at > since)
                .map(|(_, server)| server))
        })
        .await
    }
}

/// Commits a WAL record, and returns the start time of the server.
async fn commit(target: Target) -> Option<String> {
    const SQL: &str = "SELECT pg_postmaster_start_time(), pg_logical_emit_message(true, 'chaos', '') WHERE NOT pg_is_in_recovery()";
    let mut tasks = JoinSet::new();
    let session = match target {
        Target::Server(address) => connect(address, &mut tasks).await.ok()?,
        Target::Proxy(tls) => {
            let login = application::login(&[VIRTUAL_IP], application::PROXY_PORT, "postgres");
            let (session, connection) = login.connect(tls).await.ok()?;
            tasks.spawn(async move { drop(connection.await) });
            session
        }
    };
    let messages = session.simple_query(SQL).await.ok()?;
    messages.iter().find_map(|message| match message {
        SimpleQueryMessage::Row(row) => row.get(0).map(str::to_owned),
        _ => None,
    })
}

/// Opens a session, which ends at the latest when `tasks` is dropped.
pub(super) async fn connect(
    address: Ipv4Addr,
    tasks: &mut JoinSet<()>,
) -> Result<tokio_postgres::Client, tokio_postgres::Error> {
    let target = format!("host={address} port={POSTGRES_PORT} user=postgres connect_timeout=1");
    let (client, connection) = tokio_postgres::connect(&target, NoTls).await?;
    tasks.spawn(async move { drop(connection.await) });
    Ok(client)
}
