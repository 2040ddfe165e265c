//! Tests the prediction of `matriarch status` with faults that have no effect until the next failover.
//!
//! If it still says a minute later that the loss of the primary is survived, the primary is killed, and that must come true.

use crate::chaos::availability::{Client, NS, await_proven};
use crate::chaos::fault::{Fault, InjectedFault};
use crate::chaos::production::poll;
use crate::chaos::testbed::{Testbed, seconds};
use crate::chaos::{Error, inject_process};
use crate::node::Node;
use matriarch_base::clock::boot_ns;
use matriarch_core::health::Health;
use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::time::Duration;

/// The time in which the prediction must take a fault into account, and in which the cluster must recover.
const LIMIT: Duration = Duration::from_secs(60);

#[derive(Clone, Copy, Debug)]
enum Latent {
    /// A line of `postgresql.auto.conf`.
    Setting(&'static str),
    /// PostgreSQL refuses to start in a directory that others can read.
    OpenDataDir,
    NoInodes,
}

const ALL: [Latent; 6] = [
    Latent::Setting("archive_command = '/bin/true'"),
    Latent::Setting("default_transaction_read_only = on"),
    Latent::Setting("work_mem = 'much'"),
    Latent::Setting("session_preload_libraries = 'missing'"),
    Latent::OpenDataDir,
    Latent::NoInodes,
];

impl Latent {
    fn set(self, node: &Node, is_on: bool) -> Result<(), Error> {
        let dir = node.data_dir();
        let filler = dir.with_file_name("inodes");
        match self {
            Self::Setting(line) => {
                let (file, line) = (dir.join("postgresql.auto.conf"), format!("{line}\n"));
                let others = fs::read_to_string(&file)?.replace(&line, "");
                fs::write(&file, if is_on { others + &line } else { others })?;
                if let Some(postmaster) = node.postgres.postmaster_pid() {
                    crate::processes::send(postmaster, nix::sys::signal::Signal::SIGHUP);
                }
            }
            Self::OpenDataDir => {
                fs::set_permissions(dir, Permissions::from_mode(if is_on { 0o755 } else { 0o700 }))?
            }
            Self::NoInodes if is_on => crate::disk::use_up_inodes(&filler),
            Self::NoInodes => fs::remove_dir_all(filler)?,
        }
        Ok(())
    }
}

/// Gives one or both standbys a latent fault, and removes it again.
pub(super) async fn inject(testbed: &mut Testbed, pick: u64) -> Result<InjectedFault, Error> {
    let (primary, _) = await_proven(testbed).await?;
    let pick = usize::try_from(pick % 360).unwrap();
    let latent = ALL[pick % (ALL.len() - usize::from(testbed.disk(primary).is_err()))];
    let mut nodes = testbed.cluster.others(primary);
    nodes.truncate(1 + pick / ALL.len() % 2);
    for node in &nodes {
        latent.set(&testbed.cluster.nodes[*node], true)?;
    }
    let outcome = check_prediction(testbed, primary).await;
    for node in &nodes {
        latent.set(&testbed.cluster.nodes[*node], false)?;
    }
    let mut injected = outcome?;
    injected.fault = Fault::LatentDefect;
    injected.evidence = format!("{latent:?} on {nodes:?}: {}", injected.evidence);
    Ok(injected)
}

async fn check_prediction(testbed: &mut Testbed, primary: usize) -> Result<InjectedFault, Error> {
    let since = boot_ns();
    let node = &testbed.cluster.nodes[primary];
    let withdrawn = poll("another prediction", LIMIT, async || {
        let status = node.rest.get("/status").await;
        let health = status.and_then(|(_, text)| serde_json::from_str::<Health>(&text).ok());
        Ok(health.filter(|health| {
            let mut members = health.members.iter();
            members.any(|member| member.name.0 == node.name && member.loss_is_survived != Some(true))
        }))
    });
    if let Ok(health) = withdrawn.await {
        let evidence = format!(
            "after {:.1} s, failover: {}",
            seconds(boot_ns() - since),
            health.failover.summary
        );
        return Ok(InjectedFault::new(
            Fault::LatentDefect,
            Vec::new(),
            evidence,
            Vec::new(),
        ));
    }
    let archives = node.postgres.sql("SHOW archive_command").await?.contains('%');
    let client = Client::start(Client::targets(testbed));
    let mut injected = inject_process::inject(Fault::KillPrimary, testbed, 0).await?;
    let recovered = async {
        client.await_commit(injected.since + NS).await?;
        let has = async |what, sql: &str| {
            poll(what, LIMIT, async || {
                let Some(new) = testbed.cluster.primary().await else {
                    return Ok(None);
                };
                let answer = testbed.cluster.nodes[new].postgres.sql(sql).await;
                Ok((answer.as_deref() == Ok("t")).then_some(()))
            })
            .await
        };
        has(
            "writable sessions",
            "SELECT NOT current_setting('transaction_read_only')::bool",
        )
        .await?;
        let streams = "SELECT count(*) > 0 FROM pg_stat_replication WHERE state = 'streaming' AND application_name ~ '^node[0-9]$'";
        has("a streaming standby", streams).await?;
        let archived = "SELECT current_setting('archive_command') ~ '%' AND last_archived_wal >= pg_walfile_name(pg_last_wal_replay_lsn()) \
            FROM pg_stat_archiver, pg_switch_wal()";
        if archives {
            has("a working archive", archived).await?;
        }
        Ok::<_, Error>(())
    };
    if let Err(why) = recovered.await {
        testbed.violations.push(format!(
            "latent-defect: the loss of the primary was predicted to be survived: {why}"
        ));
    }
    injected.evidence = format!("still predicted to be survived; {}", injected.evidence);
    Ok(injected)
}
