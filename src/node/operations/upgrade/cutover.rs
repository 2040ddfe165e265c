//! The cutover of an upgrade: the primary stops, one entry of the Raft log makes its target instance the cluster's data, and every
//! node exchanges its two data directories (`docs/design.md`, section 9).
//!
//! Interrupted before the entry, the primary starts again as it was. An exchange happens completely or not at all, and is decided again
//! from what is on disk.

use super::target::Target;
use super::{check, cleanup, record};
use crate::node::auxiliary::Auxiliary;
use crate::node::operations::{blocking, demote};
use crate::node::postgres_ops::PostgresOps;
use matriarch_base::clock;
use matriarch_core::cluster::{Failure, Lsn, Revision, permanent, transient};
use matriarch_core::node::{DesiredConfig, VersionChange};
use matriarch_core::procedure::upgrade::duty::Stage;
use matriarch_postgres::{Database, OperatorFiles, PostgresError, Purpose, Session, UpgradeData};
use matriarch_watch::Latest;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::timeout;

/// Time that the target instance gets to confirm the last rows; clients wait meanwhile.
const CONFIRM: Duration = Duration::from_secs(5);
/// Time that it gets to catch up before that, while clients write.
pub(super) const CATCH_UP: Duration = Duration::from_secs(60);
/// Time for the standbys to write out what they have by the checkpoints of these two servers; then their own stop is short. Clients do not
/// wait for it, and nothing depends on it.
const STANDBYS_WRITE: Duration = Duration::from_millis(1_500);
/// After a round of catching up that took less, ms, another one gains nothing.
const SHORT_ROUND_MS: u64 = 200;
/// Limit of those rounds.
const MAX_ROUNDS: usize = 8;
/// How often the versions are compared if something changes meanwhile, such as a materialized view.
const COMPARISONS: u32 = 3;
/// Time for the archiver to catch up, while clients write.
const ARCHIVE: Duration = Duration::from_secs(20);
/// Time for the target instance to create the slots for a rollback, which waits for its transactions; clients wait meanwhile.
const CREATE_SLOTS: Duration = Duration::from_secs(20);
/// Time for all steps during which clients wait, whatever their own limits are.
const PAUSE: Duration = Duration::from_secs(180);
/// Time for a fast shutdown.
const STOP: Duration = Duration::from_secs(10);
/// The same in place, where nothing comes of a stop that is not clean.
const STOP_IN_PLACE: Duration = Duration::from_secs(60);

/// Brings the target instance so far that the cutover is short, while clients write.
pub(in crate::node) async fn prepare(ops: &PostgresOps, change: &VersionChange) -> Result<(), Failure> {
    let target = Target::new(ops, (*change.upgrade).clone(), change.settings.clone());
    ops.target.0.compared.send_replace(None);
    let mut server = ops.target.lock().await?;
    let files = OperatorFiles(ops.postgres.clone());
    let to = change.upgrade.target;
    if let Some(why) = blocking(move || files.refused_by(to)).await?.pop() {
        return Err(Failure::Permanent(why));
    }
    if needs_archive(ops, change).await? {
        require_archived(ops, ARCHIVE).await?;
    }
    let databases = ops.session.contents().databases().await?;
    if change.upgrade.is_in_place() {
        return target.prepare_in_place(&mut server).await;
    }
    let instance = agreed_instance(&target, &mut server).await?;
    check::validate_hba(&target).await?;
    let known = instance.ops.session.contents().databases().await?;
    require_carriable(&ops.session, &known).await?;
    instance.close_sessions();
    instance.stop().await?;
    let started = target.try_start(false).await;
    // Its guard has seen a server that it has not started.
    instance.ops.guard.kill_all().await?;
    target.start(instance, None).await.and(started)?;
    let since_ms = clock::wall_ms();
    if let Some(why) = target.why_behind(instance, &databases).await?
        && ops.session.replication().await_copy(CATCH_UP).await.is_err()
    {
        return Err(Failure::Transient(
            target.with_worker_error(why, instance, since_ms).await?,
        ));
    }
    target.require_same_rows(instance).await?;
    let mut rounds = 1..=COMPARISONS;
    loop {
        let compared = target.carry_over(instance, &databases).await?;
        // From here on it is a rehearsal, in the sessions that do it again while clients wait.
        let (old, new) = instance.sessions(&ops.postgres);
        carry_globals(&old, &new, &known, change).await?;
        let from = old.replication();
        let to = new.replication();
        to.set_sequences(
            &from.sequences(&databases).await?,
            &to.sequences(&databases).await?,
        )
        .await?;
        to.drop_upgrade_slots().await?;
        new.slots().ensure(&change.slots).await?;
        catch_up(&ops.session, &old, &new, change).await?;
        tokio::time::sleep(STANDBYS_WRITE).await;
        let is_unchanged = compared.require_unchanged(&old, &new).await;
        if is_unchanged.is_ok() || rounds.next() == Some(COMPARISONS) {
            is_unchanged?;
            ops.target.0.compared.send_replace(Some(Arc::new(compared)));
            return Ok(converge(&ops.session, &old, &new, change).await?);
        }
    }
}

/// Whether all WAL must be archived first. A rollback must remain possible while the archive does not accept the new version.
async fn needs_archive(ops: &PostgresOps, change: &VersionChange) -> Result<bool, Failure> {
    Ok(
        change.upgrade.serving < change.upgrade.target
            && ops.session.archive_command().await? != "(disabled)",
    )
}

/// Waits until the segments that are queued now are archived: the old version archives nothing after the cutover, and its WAL is removed
/// with it.
async fn require_archived(ops: &PostgresOps, timeout: Duration) -> Result<(), Failure> {
    let began = clock::now();
    let mut newest = None;
    loop {
        let data = UpgradeData::of(&ops.postgres);
        let queued = blocking(move || data.unarchived()).await?;
        let newest = newest.get_or_insert_with(|| queued.last().cloned());
        let Some(name) = queued.first().filter(|name| Some(*name) <= newest.as_ref()) else {
            return Ok(());
        };
        if Duration::from_millis(clock::now().since(began)) >= timeout {
            return Err(transient!(
                "WAL segment {name} has not been archived, and would be lost with the old version. \
                 Hint: see `matriarch status`, and repeat the command when the archiver has caught up"
            ));
        }
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
}

/// Sends and writes out what clients have written so far. `main` and `old` are two sessions with the primary.
async fn catch_up(
    main: &Session,
    old: &Session,
    new: &Session,
    change: &VersionChange,
) -> Result<(), PostgresError> {
    let from = old.replication();
    let to = new.replication();
    to.pass_transaction_ids(&from, u32::MAX).await?;
    let standbys = to.await_standbys(change.standbys, &change.upgrade.standbys, CATCH_UP);
    tokio::try_join!(
        from.await_copy(CATCH_UP),
        standbys,
        main.checkpoint(),
        new.checkpoint()
    )
    .map(drop)
}

/// Catches up until that gains nothing. Each round has to do what clients have written during the one before, and they wait for what
/// they write during the last, so nothing else may come between that and the pause.
async fn converge(
    main: &Session,
    old: &Session,
    new: &Session,
    change: &VersionChange,
) -> Result<(), PostgresError> {
    let mut shortest_ms = u64::MAX;
    for _ in 0..MAX_ROUNDS {
        let begun = clock::now();
        catch_up(main, old, new, change).await?;
        let took_ms = clock::now().since(begun);
        // A round that was much slower than an earlier one is a bad moment to stop.
        if took_ms < SHORT_ROUND_MS || took_ms.abs_diff(shortest_ms) < shortest_ms / 8 {
            break;
        }
        shortest_ms = shortest_ms.min(took_ms);
    }
    Ok(())
}

/// The target instance, if it is the one that the cluster knows.
async fn agreed_instance<'a>(
    target: &Target,
    slot: &'a mut Option<Auxiliary>,
) -> Result<&'a mut Auxiliary, Failure> {
    if target.is_agreed(target.record()?.copy) {
        target.attach(slot).await
    } else {
        Err(transient!("the target instance is being rebuilt"))
    }
}

/// Gives the target instance the primary's roles.
async fn carry_globals(
    old: &Session,
    new: &Session,
    known: &[Database],
    change: &VersionChange,
) -> Result<(), Failure> {
    require_carriable(old, known).await?;
    let older = change.upgrade.serving.min(change.upgrade.target);
    Ok(new.contents().adopt_globals(&old.contents(), older).await?)
}

/// Fails if the primary has something that the target instance, which has the `known` databases, would never get.
async fn require_carriable(old: &Session, known: &[Database]) -> Result<(), Failure> {
    let is_new = |(_, name): &Database| !known.iter().any(|(_, known)| known == name);
    let databases = old.contents().databases().await?;
    if let Some((_, name)) = databases.iter().find(|database| is_new(database)) {
        return Err(permanent!(
            "database {name} was created after the upgrade began and would be lost. Hint: dump and drop \
             it, and restore it after the upgrade; or keep it and the version that clients use with \
             `matriarch upgrade finish`"
        ));
    }
    if old.replication().upgrade_slots().await? < databases.len() {
        return Err(transient!(
            "a replication slot of the target instance is lost; the target instance will be rebuilt"
        ));
    }
    old.contents()
        .left_behind(&databases)
        .await?
        .map_or(Ok(()), |why| Err(Failure::Permanent(why)))
}

/// Stops the primary, and verifies that its target instance has every commit.
pub(in crate::node) async fn stop(
    ops: &PostgresOps,
    wanted: &DesiredConfig,
    change: &VersionChange,
    proxies: usize,
) -> Result<(), Failure> {
    let target = Target::new(ops, (*change.upgrade).clone(), change.settings.clone());
    let mut server = ops.target.lock().await?;
    let archives = needs_archive(ops, change).await?;
    if change.upgrade.is_in_place() {
        let tables = ops.session.contents().table_files().await?;
        let decoded = ops.session.contents().oldest_decoded().await?;
        let collations = ops.session.contents().collations(change.upgrade.serving).await?;
        demote::drain(ops, proxies).await;
        demote::stop(ops, STOP_IN_PLACE).await?;
        if archives {
            require_archived(ops, Duration::ZERO).await?;
        }
        return target.upgrade_in_place(tables, decoded, &collations).await;
    }
    let instance = agreed_instance(&target, &mut server).await?;
    let end = timeout(PAUSE, Box::pin(hand_over(ops, wanted, instance, change, proxies)))
        .await
        .map_err(|_| transient!("the cutover did not complete within {} s", PAUSE.as_secs()))??;
    if archives {
        require_archived(ops, Duration::ZERO).await?;
    }
    if let Some((xid, at)) = ops.postgres.wal().first_commit_after(end).await? {
        return Err(transient!(
            "cutover failed: a transaction committed after the final synchronization (ID {xid}, at {at}); no \
             data was lost. Hint: repeat the command"
        ));
    }
    target.require_none_skipped(instance).await
}

/// Closes the primary and stops both servers. Returns the position up to which the target, which is ready to take over, has all commits.
async fn hand_over(
    ops: &PostgresOps,
    wanted: &DesiredConfig,
    instance: &mut Auxiliary,
    change: &VersionChange,
    proxies: usize,
) -> Result<Lsn, Failure> {
    let compared = ops
        .target
        .0
        .compared
        .send_replace(None)
        .ok_or_else(|| transient!("the versions have not been compared"))?;
    let (old, new) = &instance.sessions(&ops.postgres);
    instance.close_sessions();
    let began = clock::now();
    let elapsed_ms = || clock::now().since(began);
    let close = async {
        if let Err(why) = old.drain(ops.guard.watch().latest().postmaster, proxies).await {
            tracing::debug!("{why}");
        }
        let closed = DesiredConfig {
            closes: true,
            ..wanted.clone()
        };
        ops.configure_verified(&closed).await?;
        old.replication().end_clients().await.map_err(Failure::from)
    };
    let read_sequences = async {
        let databases = new.contents().databases().await?;
        new.replication()
            .sequences(&databases)
            .await
            .map(|present| (databases, present))
    };
    let (closed, read) = tokio::join!(close, read_sequences);
    let (databases, present) = closed.and(read.map_err(Failure::from))?;
    let closed_ms = elapsed_ms();
    // Rows first: whatever is committed after them is found in the WAL, and nothing before them is missed here.
    let end = old.replication().await_copy(CONFIRM).await?;
    let confirmed_ms = elapsed_ms();
    let copy = async {
        // In sessions of their own, for a transaction.
        instance
            .ops
            .session
            .contents()
            .adopt_rows(&ops.session.contents(), &compared.unpublished)
            .await?;
        Ok(instance
            .ops
            .session
            .replication()
            .pass_transaction_ids(&old.replication(), u32::MAX)
            .await?)
    };
    let (sequences, ..) = tokio::try_join!(
        async {
            old.replication()
                .sequences(&databases)
                .await
                .map_err(Failure::from)
        },
        carry_globals(old, new, &databases, change),
        compared.require_unchanged(old, new),
        copy,
    )?;
    let compared_ms = elapsed_ms();
    let prepare = async {
        let replication = new.replication();
        // They begin at a position up to which only this daemon has written.
        let slots = async {
            replication.enable_subscriptions(&databases, false).await?;
            let created = timeout(CREATE_SLOTS, replication.create_upgrade_slots(&databases)).await;
            created.map_err(|_| transient!(
                "the target instance did not create its replication slots within {} s. Hint: end its open and prepared \
                 transactions (pg_stat_activity and pg_prepared_xacts on its own port), and repeat the command",
                CREATE_SLOTS.as_secs()
            ))?.map_err(Failure::from)
        };
        tokio::try_join!(slots, async {
            Ok(replication.set_sequences(&sequences, &present).await?)
        })?;
        // Any node that takes over next must have all acknowledged commits.
        replication
            .await_standbys(change.standbys, &change.upgrade.standbys, CONFIRM)
            .await?;
        // To take over it must be started in its new place. If nothing comes of it, it is started again.
        instance.stop().await
    };
    let (stopped, prepared) = tokio::join!(demote::stop(ops, STOP), prepare);
    stopped.and(prepared)?;
    tracing::info!(
        "cutover: sessions ended after {closed_ms} ms, last rows arrived after {confirmed_ms} ms, \
         catalogs checked after {compared_ms} ms, servers stopped after {} ms",
        elapsed_ms()
    );
    Ok(end)
}

/// Exchanges the data directories of the two instances, which are stopped for it.
pub(in crate::node) async fn exchange(ops: &PostgresOps, generation: Revision) -> Result<(), Failure> {
    let slot = &mut *ops.target.lock().await?;
    let next = match slot {
        Some(instance) => instance.ops.postgres.clone(),
        None => cleanup::existing(ops, Purpose::Target).postgres()?,
    };
    let config = ops.settings.config.clone();
    let main = UpgradeData::of(&ops.postgres);
    let other = next.clone();
    let is_linked = matches!(record::read(&config), Ok(Some(record)) if record.stage == Stage::Linked);
    let files = OperatorFiles(ops.postgres.clone());
    let (stopped, left, carried) = tokio::join!(
        stop_main(ops),
        cleanup::detach(ops, slot),
        blocking(move || files.hand_over(&next, is_linked))
    );
    stopped.and(left).and(carried)?;
    ops.target.set_step("");
    blocking(move || {
        main.exchange_data(&other, &record::journal(&config))?;
        // The exchange has happened, and must not be repeated.
        if let Err(why) = record::exchanged(&config, generation) {
            tracing::warn!("{why}");
        }
        Ok(())
    })
    .await
}

async fn stop_main(ops: &PostgresOps) -> Result<(), Failure> {
    if ops.guard.watch().latest().postmaster.is_none() {
        return Ok(());
    }
    demote::stop(ops, STOP).await
}
