//! The servers of a major upgrade change places (`docs/design.md`, section 8): first the primary's, agreed with one entry of the log,
//! then the directories on every node.
//!
//! Interrupted before the entry, the primary starts again as it was. An exchange is a single rename, and is decided anew from what is on
//! disk.

use super::{blocking, demote, text};
use crate::clock;
use crate::cluster::{Lsn, MemberName, Revision, UpgradeOrder};
use crate::node::core::{DesiredConfig, OperationResult, VersionChange};
use crate::node::postgres_ops::PostgresOps;
use crate::node::second::{self, InPlace, SecondServer};
use crate::postgres::{Database, OperatorFiles, PostgresError, SecondData, Session};
use matriarch_raft::Latest;
use std::time::Duration;

/// Time that the second server gets to confirm the last rows; clients wait meanwhile.
const CONFIRM: Duration = Duration::from_secs(5);
/// Time that it gets to catch up before that, while clients write.
const CATCH_UP: Duration = Duration::from_secs(60);
/// Time for the standbys to write out what they have by the checkpoints of these two servers; then their own stop is short. Clients do not
/// wait for it, and nothing depends on it.
const STANDBYS_WRITE: Duration = Duration::from_millis(1_500);
/// After a round of catching up that took less, ms, another one gains nothing.
const SHORT_ROUND_MS: u64 = 200;
/// Time for a fast shutdown.
const STOP: Duration = Duration::from_secs(10);
/// The same in place, where nothing comes of a stop that is not clean.
const STOP_IN_PLACE: Duration = Duration::from_secs(60);

/// Brings the second server so far that the change of places is short, while clients write.
pub(super) async fn prepare(
    ops: &PostgresOps,
    change: &VersionChange,
    me: &MemberName,
) -> Result<(), String> {
    let work = async {
        let mut server = ops.second.take().await?;
        let (files, to) = (OperatorFiles(ops.postgres.clone()), change.upgrade.to);
        if let Some(why) = blocking(move || files.refused_by(to)).await?.pop() {
            return Err(why);
        }
        let databases = ops.session.contents().databases().await.map_err(text)?;
        if change.upgrade.is_in_place() {
            return InPlace::of(ops, change).prepare(&mut server).await;
        }
        let second = agreed(ops, server.as_mut(), change)?;
        second::try_rules(ops, change).await?;
        let contents = second.ops.session.contents();
        let known = contents.databases().await.map_err(text)?;
        carry_globals(&ops.session, &second.ops.session, &known, change).await?;
        contents.empty_unlogged(&databases).await.map_err(text)?;
        contents.refresh_views(&databases).await.map_err(text)?;
        // From here on it is a rehearsal, in the sessions that do it again while clients wait.
        second.close_sessions();
        let (old, new) = second.sessions(&ops.postgres);
        carry_globals(&old, &new, &known, change).await?;
        catch_up(&ops.session, &old, &new, &databases, change)
            .await
            .map_err(text)
    };
    let outcome = work.await;
    if let Err(why) = &outcome {
        give_up(ops, change, me, why).await;
    }
    outcome
}

/// Leaves little to send, and little to write at the stops. `first` and `old` are two sessions with the primary.
async fn catch_up(
    first: &Session,
    old: &Session,
    new: &Session,
    databases: &[Database],
    change: &VersionChange,
) -> Result<(), PostgresError> {
    let (from, to) = (old.replication(), new.replication());
    to.set_sequences(&from.sequences(databases).await?, &to.sequences(databases).await?)
        .await?;
    to.drop_upgrade_slots().await?;
    new.slots().ensure(&change.slots).await?;
    // Each round has to do what clients have written during the one before, and they wait for what they write during the last.
    let mut before_ms = u64::MAX;
    loop {
        let begun = clock::now();
        tokio::try_join!(from.await_copy(CATCH_UP), first.checkpoint(), new.checkpoint())?;
        let took_ms = clock::now().since(begun);
        if before_ms == u64::MAX {
            tokio::time::sleep(STANDBYS_WRITE).await;
        } else if took_ms < SHORT_ROUND_MS || took_ms > before_ms / 4 * 3 {
            break;
        }
        before_ms = clock::now().since(begun);
    }
    to.await_standbys(change.standbys, &change.upgrade.ready, CATCH_UP)
        .await
}

/// The second server, if it is the one that the cluster knows.
fn agreed<'a>(
    ops: &PostgresOps,
    server: Option<&'a mut SecondServer>,
    change: &VersionChange,
) -> Result<&'a mut SecondServer, String> {
    let is_agreed = second::is_agreed(&ops.settings.config.raft.data_dir, change.upgrade.leader.as_ref());
    server
        .filter(|_| is_agreed)
        .ok_or_else(|| "the second server is being made anew".to_owned())
}

/// Carries over what is no row: roles. A new database cannot be.
async fn carry_globals(
    old: &Session,
    new: &Session,
    known: &[Database],
    change: &VersionChange,
) -> Result<(), String> {
    let is_new = |(_, name): &Database| !known.iter().any(|(_, known)| known == name);
    let databases = old.contents().databases().await.map_err(text)?;
    if let Some((_, name)) = databases.iter().find(|database| is_new(database)) {
        return Err(format!(
            "the database {name} was created after the upgrade began, and would be lost: drop it, or `matriarch upgrade finish` and \
             begin again"
        ));
    }
    if old.replication().upgrade_slots().await.map_err(text)? < databases.len() {
        return Err("a replication slot of the second server is lost; it is made anew".to_owned());
    }
    if let Some(why) = old.contents().left_behind(&databases).await.map_err(text)? {
        return Err(why);
    }
    let older = change.upgrade.from.min(change.upgrade.to);
    new.contents()
        .adopt_globals(&old.contents(), older)
        .await
        .map_err(text)
}

/// Tells the cluster that the servers stay as they are.
async fn give_up(ops: &PostgresOps, change: &VersionChange, me: &MemberName, why: &str) {
    let failed = UpgradeOrder::Failed {
        member: me.clone(),
        since: change.upgrade.since,
        why: why.to_owned(),
    };
    if let Err(why) = ops.second.agree(failed).await {
        tracing::debug!("the cluster does not know that the upgrade has failed: {why}");
    }
}

/// Stops the primary once its second server has everything, and has the cluster agree that this one goes on.
pub(super) async fn change_version(
    ops: &PostgresOps,
    wanted: &DesiredConfig,
    change: &VersionChange,
    me: &MemberName,
) -> OperationResult {
    let complete = UpgradeOrder::Complete {
        member: me.clone(),
        epoch: change.epoch,
        standbys: change.standbys,
    };
    let outcome = async {
        let mut server = ops.second.take().await?;
        if change.upgrade.is_in_place() {
            let tables = ops.session.contents().table_files().await.map_err(text)?;
            demote::hand_over(ops, true, STOP_IN_PLACE).await?;
            InPlace::of(ops, change).upgrade(&mut server, tables).await?;
            return ops.second.agree(complete).await;
        }
        let second = agreed(ops, server.as_mut(), change)?;
        let end = hand_over(ops, wanted, second, change).await?;
        let late = SecondData::of(&ops.postgres)
            .commits_after(end)
            .await
            .map_err(text)?;
        if let Some(commit) = late.first() {
            return Err(format!(
                "a client has written at the last moment ({commit}): try again"
            ));
        }
        ops.second.agree(complete).await
    };
    let Err(why) = outcome.await else {
        return OperationResult::Succeeded;
    };
    if let Err(worse) = reopen(ops, wanted).await {
        tracing::warn!("the primary stays closed until its settings are written again: {worse}");
    }
    give_up(ops, change, me, &why).await;
    OperationResult::Failed(why)
}

/// Closes the primary and stops both servers. Returns the position up to which the second one, which is ready to take over, has everything.
async fn hand_over(
    ops: &PostgresOps,
    wanted: &DesiredConfig,
    second: &mut SecondServer,
    change: &VersionChange,
) -> Result<Lsn, String> {
    let (old, new) = &second.sessions(&ops.postgres);
    second.close_sessions();
    let close = async {
        if let Err(why) = old.drain(ops.guard.watch().latest().postmaster).await {
            tracing::debug!("{why}");
        }
        let closed = DesiredConfig {
            closes: true,
            ..wanted.clone()
        };
        ops.configure(&closed).await?;
        ops.session.reload().await.map_err(text)?;
        old.replication().end_clients().await.map_err(text)
    };
    let look = async {
        let databases = new.contents().databases().await?;
        new.replication()
            .sequences(&databases)
            .await
            .map(|present| (databases, present))
    };
    let (closed, looked) = tokio::join!(close, look);
    let (databases, present) = closed.and(looked.map_err(text))?;
    // Rows first: whatever is committed after them is found in the log, and nothing before them is missed here.
    let end = old.replication().await_copy(CONFIRM).await.map_err(text)?;
    let (sequences, ()) = tokio::try_join!(
        async { old.replication().sequences(&databases).await.map_err(text) },
        carry_globals(old, new, &databases, change),
    )?;
    let prepare = async {
        let replication = new.replication();
        // They begin where nobody but this daemon has written yet.
        let slots = async {
            replication.enable_subscriptions(&databases, false).await?;
            replication.create_upgrade_slots(&databases).await
        };
        tokio::try_join!(slots, replication.set_sequences(&sequences, &present)).map_err(text)?;
        // Whoever takes over next must have what clients were promised.
        replication
            .await_standbys(change.standbys, &change.upgrade.ready, CONFIRM)
            .await
            .map_err(text)?;
        // To take over it must be started in its new place. If nothing comes of it, the task starts it again.
        second.stop().await
    };
    let (stopped, prepared) = tokio::join!(demote::stop(ops, STOP), prepare);
    stopped.and(prepared).map(|()| end)
}

/// Admits writing clients again if the server still runs; a stopped one gets its settings at its next start.
async fn reopen(ops: &PostgresOps, wanted: &DesiredConfig) -> Result<(), String> {
    ops.configure(wanted).await?;
    if ops.guard.watch().latest().postmaster.is_some() {
        ops.session.reload().await.map_err(text)?;
    }
    Ok(())
}

/// Exchanges the data directories of the two servers, which are stopped for it.
pub(super) async fn exchange(ops: &PostgresOps, since: Revision) -> Result<(), String> {
    let mut server = ops.second.take().await?;
    let second = server.take().ok_or("there is no second server here")?;
    let other = second.ops.postgres.setup().data_dir.clone();
    let postgres = ops.postgres.clone();
    let is_linked = second::is_linked(&ops.settings.config.raft.data_dir);
    let (files, next) = (OperatorFiles(postgres.clone()), second.ops.postgres.clone());
    let (stopped, left, carried) = tokio::join!(
        stop_first(ops),
        second.leave(),
        blocking(move || files.hand_over(&next, is_linked))
    );
    stopped.and(left).and(carried)?;
    let dir = ops.settings.config.raft.data_dir.clone();
    let exchange = move || {
        SecondData::of(&postgres).exchange_data(&other).map_err(text)?;
        // The exchange has happened, and must not be repeated.
        if let Err(why) = second::note_exchange(&dir, since) {
            tracing::warn!("{why}");
        }
        Ok(())
    };
    let exchanged = tokio::task::spawn_blocking(exchange).await.map_err(text)?;
    ops.second.forget();
    exchanged
}

async fn stop_first(ops: &PostgresOps) -> Result<(), String> {
    if ops.guard.watch().latest().postmaster.is_none() {
        return Ok(());
    }
    demote::stop(ops, STOP).await
}
