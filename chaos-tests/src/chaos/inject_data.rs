//! Faults that damage one copy of the data or stall a path that WAL takes: old disks, damaged WAL, the archive, a WAL receiver.
//!
//! They run alone (see [`Fault::runs_alone`]), on a healthy cluster, so every acknowledged commit has another copy.

use crate::chaos::Error;
use crate::chaos::fault::{self, Fault, InjectedFault, UndoStep};
use crate::chaos::inject_process::kill_nodes;
use crate::chaos::inject_timing::request_switchover;
use crate::chaos::production::archive::{Archive, Condition};
use crate::chaos::production::poll;
use crate::chaos::testbed::{NODES, Testbed};
use crate::processes;
use matriarch_core::cluster::Lsn;
use nix::sys::signal::Signal;
use std::fs;
use std::io::ErrorKind;
use std::os::unix::fs::{FileExt, MetadataExt, chown};
use std::path::Path;
use std::time::Duration;

/// Limit for a failover: more than ten times the usual time.
const FAILOVER: Duration = Duration::from_secs(30);

/// Injects one of these faults.
pub async fn inject(fault: Fault, testbed: &mut Testbed, pick: u64) -> Result<InjectedFault, Error> {
    let primary = await_redundancy(testbed).await?;
    let standby = fault::standby(testbed, pick).await?;
    match fault {
        Fault::OldDiskPrimary => old_disk(fault, testbed, primary, &Vec::from_iter(0..NODES)).await,
        Fault::OldDiskNode => {
            let node = fault::any(testbed, pick)?;
            old_disk(fault, testbed, node, &[node]).await
        }
        Fault::DamagedWal => {
            // Otherwise `restore_command` would supply an intact copy of the segment.
            let archive = testbed.production.as_ref().map(|production| &production.archive);
            archive.map_or(Ok(()), |archive| archive.set(Condition::Failing))?;
            let injected = damaged_wal(testbed, primary, standby).await;
            archive.map_or(Ok(()), |archive| archive.set(Condition::Normal))?;
            injected
        }
        Fault::StopReceiver => {
            let pid = testbed.cluster.nodes[standby].postgres.processes().into_iter();
            let pid = pid.filter(|process| process.title().contains("walreceiver"));
            let pid = pid
                .map(|process| process.pid)
                .max()
                .ok_or("no WAL receiver ran")?;
            processes::send(pid, Signal::SIGSTOP);
            if !processes::await_stopped(pid) {
                return Err("the WAL receiver exited before it stopped".into());
            }
            let injected = fail_over(fault, testbed, primary).await;
            processes::thaw(pid);
            let injected = injected?;
            let evidence = format!("WAL receiver {pid} was in state T; {}", injected.evidence);
            Ok(InjectedFault { evidence, ..injected })
        }
        _ => {
            let before = archive(testbed).delayed();
            let injected = if fault == Fault::HungArchive {
                archive(testbed).set(Condition::Hung)?;
                fail_over(fault, testbed, primary).await
            } else {
                archive(testbed).set(Condition::Slow)?;
                slow_archive(testbed, primary, standby, pick / 2).await
            };
            archive(testbed).set(Condition::Normal)?;
            let injected = injected?;
            let delayed = archive(testbed).delayed() - before;
            let evidence = format!(
                "{delayed} pgBackRest commands were delayed; {}",
                injected.evidence
            );
            Ok(InjectedFault { evidence, ..injected })
        }
    }
}

fn archive(testbed: &Testbed) -> &Archive {
    let production = testbed.production.as_ref();
    &production.expect("the fault requires an archive").archive
}

/// Waits for a primary that, in a synchronous mode, does not acknowledge commits alone, and for standbys that have caught up.
pub(super) async fn await_redundancy(testbed: &Testbed) -> Result<usize, Error> {
    let is_synchronous = testbed.cluster.options.synchronous_mode.is_some();
    let query = format!(
        "SELECT count(*) = {} AND (bool_or(sync_state IN ('sync', 'quorum')) OR NOT {is_synchronous}) FROM pg_stat_replication \
         WHERE application_name ~ '^node[0-9]+$' AND state = 'streaming' AND pg_current_wal_lsn() - replay_lsn < 1000000",
        NODES - 1
    );
    poll("two standbys that have caught up", FAILOVER, async || {
        let Some(primary) = testbed.cluster.primary().await else {
            return Ok(None);
        };
        let answer = testbed.cluster.nodes[primary].postgres.sql(&query).await;
        Ok((answer.as_deref() == Ok("t")).then_some(primary))
    })
    .await
}

/// Kills the primary's node and waits for another primary. It is a violation if none comes.
async fn fail_over(fault: Fault, testbed: &mut Testbed, primary: usize) -> Result<InjectedFault, Error> {
    let injected = kill_nodes(fault, testbed, &[primary])?;
    let elected = poll("a new primary", FAILOVER, async || {
        Ok(testbed.cluster.primary().await)
    })
    .await;
    let evidence = match elected {
        Ok(node) => {
            let took = crate::chaos::testbed::seconds(matriarch_base::clock::boot_ns() - injected.since);
            format!(
                "the primary was killed, and {} took over after {took:.1} s",
                testbed.cluster.nodes[node].name
            )
        }
        Err(error) => {
            testbed.violations.push(format!("{}: {error}", fault.name()));
            "the primary was killed, and no node took over".to_owned()
        }
    };
    Ok(InjectedFault { evidence, ..injected })
}

/// Leaves five segments unarchived, and then changes the primary: by a switchover, by a crash, or by the loss of its data directory.
async fn slow_archive(
    testbed: &mut Testbed,
    primary: usize,
    standby: usize,
    pick: u64,
) -> Result<InjectedFault, Error> {
    for _ in 0..5 {
        let switch = "SELECT pg_logical_emit_message(true, 'chaos', ''); SELECT pg_switch_wal()";
        testbed.cluster.nodes[primary].postgres.sql(switch).await?;
    }
    if pick.is_multiple_of(3) {
        let answer = request_switchover(testbed, primary, standby).await?;
        return Ok(InjectedFault::new(
            Fault::SlowArchive,
            vec![primary],
            answer,
            Vec::new(),
        ));
    }
    let mut injected = fail_over(Fault::SlowArchive, testbed, primary).await?;
    if pick % 3 == 1 && testbed.cluster.primary().await.is_some() {
        fs::remove_dir_all(testbed.cluster.nodes[primary].data_dir()).map_err(Error::Io)?;
        injected
            .evidence
            .push_str("; the old primary's data directory was removed");
    }
    Ok(injected)
}

/// Overwrites four bytes of WAL that a standby has flushed and not replayed, and switches over to it.
async fn damaged_wal(testbed: &Testbed, primary: usize, standby: usize) -> Result<InjectedFault, Error> {
    let postgres = &testbed.cluster.nodes[standby].postgres;
    postgres.sql("SELECT pg_wal_replay_pause()").await?;
    let damaged = damage_record(testbed, primary, standby).await;
    let answer = match &damaged {
        Ok(_) => request_switchover(testbed, primary, standby)
            .await
            .unwrap_or_else(|refusal| refusal.to_string()),
        Err(_) => String::new(),
    };
    // This fails if the server has been promoted or is restarting, and either ends the pause too.
    let _ = postgres.sql("SELECT pg_wal_replay_resume()").await;
    let evidence = format!("{}; switchover: {answer}", damaged?);
    Ok(InjectedFault::new(
        Fault::DamagedWal,
        vec![standby],
        evidence,
        Vec::new(),
    ))
}

async fn damage_record(testbed: &Testbed, primary: usize, standby: usize) -> Result<String, Error> {
    let source = &testbed.cluster.nodes[primary];
    let target = &testbed.cluster.nodes[standby];
    // The record is longer than what the paused server has read ahead.
    let emit = "SELECT pg_logical_emit_message(true, 'chaos', repeat('x', 65536))";
    let end: Lsn = source
        .postgres
        .sql(emit)
        .await?
        .parse()
        .map_err(|_| "invalid LSN")?;
    let locate = format!(
        "SELECT file_name || ' ' || file_offset FROM pg_walfile_name_offset('{}')",
        // Aligned and in the middle of a page, so that the four bytes are data.
        Lsn((end.0 - 16_384) / 8_192 * 8_192 + 4_096)
    );
    let place = source.postgres.sql(&locate).await?;
    let (file, offset) = place.split_once(' ').ok_or("no WAL file name")?;
    let offset: u64 = offset.parse().map_err(|_| "no WAL file offset")?;
    let is_flushed = format!("SELECT pg_last_wal_receive_lsn() >= '{end}'");
    poll("the standby to receive the record", FAILOVER, async || {
        Ok((target.postgres.sql(&is_flushed).await.as_deref() == Ok("t")).then_some(()))
    })
    .await?;
    // Commits after the damaged record are those that a promotion would lose.
    tokio::time::sleep(Duration::from_millis(500)).await;
    let path = target.data_dir().join("pg_wal").join(file);
    let segment = fs::File::options()
        .read(true)
        .write(true)
        .open(path)
        .map_err(Error::Io)?;
    let mut before = [0; 4];
    segment.read_exact_at(&mut before, offset).map_err(Error::Io)?;
    if &before != b"xxxx" {
        return Err(format!("the record is not at offset {offset} of {file}").into());
    }
    segment.write_all_at(b"oops", offset).map_err(Error::Io)?;
    Ok(format!(
        "{}: four unreplayed bytes at offset {offset} of {file} were overwritten",
        target.name
    ))
}

/// Takes a snapshot of a node, lets commits and Raft entries pass, kills `victims`, and reverts the node to the snapshot.
async fn old_disk(
    fault: Fault,
    testbed: &mut Testbed,
    node: usize,
    victims: &[usize],
) -> Result<InjectedFault, Error> {
    let dir = testbed.cluster.nodes[node].dir.clone();
    let snapshot = dir.with_extension("snapshot");
    let freezer = testbed.freezer(node)?;
    // The first pass runs beside the node, so that the freeze for the second one is too short for a failover.
    let started_s = i64::try_from(matriarch_base::clock::wall_ms() / 1_000).unwrap();
    mirror_node(&dir, &snapshot, i64::MIN)?;
    freezer.set(true)?;
    let copied = mirror_node(&dir, &snapshot, started_s - 1);
    freezer.set(false)?;
    copied?;
    for loop_wait in [11, 12, 10] {
        let change = format!(r#"{{"loop_wait": {loop_wait}}}"#);
        // Only the Raft entry matters, and the others suffice if one is refused.
        let _ = testbed.cluster.nodes[node]
            .rest
            .send("PATCH", "/config", &change)
            .await;
        tokio::time::sleep(Duration::from_millis(700)).await;
    }
    await_redundancy(testbed).await?;
    let role = if testbed.cluster.nodes[node].rest.is_primary().await {
        "primary"
    } else {
        "standby"
    };
    let injected = kill_nodes(fault, testbed, victims)?;
    mirror_node(&snapshot, &dir, i64::MIN)?;
    fs::remove_dir_all(&snapshot).map_err(Error::Io)?;
    // A power failure later in the run must not undo a part of this.
    if let Ok(disk) = testbed.disk(node) {
        disk.sync()?;
    }
    let name = &testbed.cluster.nodes[node].name;
    let evidence = format!(
        "the data and Raft directories of {name} ({role}) were reverted; {}",
        injected.evidence
    );
    Ok(InjectedFault { evidence, ..injected })
}

fn mirror_node(from: &Path, to: &Path, changed_since_s: i64) -> Result<(), Error> {
    fs::create_dir_all(to)?;
    for name in ["data", "raft"] {
        mirror(&from.join(name), &to.join(name), changed_since_s)?;
    }
    Ok(())
}

/// Makes the directory `to` equal to `from`, with owners and modes. A file that exists in both is copied only if it has changed
/// since this Unix time. Files that disappear meanwhile are skipped, and so are sockets.
fn mirror(from: &Path, to: &Path, changed_since_s: i64) -> std::io::Result<()> {
    let source = fs::symlink_metadata(from)?;
    if source.is_dir() {
        fs::create_dir_all(to)?;
        fs::set_permissions(to, source.permissions())?;
        for entry in fs::read_dir(to)? {
            let entry = entry?;
            match (from.join(entry.file_name()).exists(), entry.file_type()?.is_dir()) {
                (true, _) => {}
                (false, true) => fs::remove_dir_all(entry.path())?,
                (false, false) => fs::remove_file(entry.path())?,
            }
        }
        for entry in fs::read_dir(from)? {
            let name = entry?.file_name();
            match mirror(&from.join(&name), &to.join(&name), changed_since_s) {
                Err(error) if error.kind() != ErrorKind::NotFound => return Err(error),
                _ => {}
            }
        }
    } else if source.is_file() && (source.ctime() >= changed_since_s || !to.exists()) {
        fs::copy(from, to)?;
    } else {
        return Ok(());
    }
    chown(to, Some(source.uid()), Some(source.gid()))
}

/// Kills every process of the second site's standby leader.
pub async fn kill_standby_leader(testbed: &mut Testbed) -> Result<InjectedFault, Error> {
    let site = testbed.standby_site().ok_or("there is no second site")?;
    let leader = site.leader().await.ok_or("no standby leader was found")?;
    if site.held.contains(&true) {
        return Err("a node of the second site is down already".into());
    }
    let node = &mut site.cluster.nodes[leader];
    let killed = processes::kill_all_of(&node.dir);
    node.reap();
    site.held[leader] = true;
    let evidence = format!(
        "{killed} processes of {} at the second site were killed",
        node.name
    );
    Ok(InjectedFault::new(
        Fault::KillStandbyLeader,
        Vec::new(),
        evidence,
        vec![UndoStep::StartStandbySite],
    ))
}
