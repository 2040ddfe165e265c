//! The cutover of a restore: the primary stops with all WAL archived, one entry of the Raft log makes the copy the cluster's data, and
//! its member moves it into place (`docs/design.md`, "Backups and restores").
//!
//! [`super::cutover`] has the steps that it shares with an upgrade. A move is repeated until it is complete.

use super::{STOP_PRIMARY, STOP_STANDBY, blocking, demote};
use crate::node::postgres_ops::PostgresOps;
use matriarch_core::cluster::{DataMove, Failure, Lsn, WalEnd, WalFile, transient};
use matriarch_postgres::{CopyDir, Repository, Stanza};
use matriarch_watch::Latest;
use std::time::Duration;
use tokio::time::timeout;

/// Time for the archive to catch up while clients write.
const CATCH_UP: Duration = Duration::from_secs(60);
/// Time for an answer of the repository while clients wait.
const CONFIRM: Duration = Duration::from_secs(5);

/// Makes sure that every repository leads to the present, and that little is left to archive at the stop.
pub(super) async fn prepare(ops: &PostgresOps) -> Result<(), Failure> {
    let work = async {
        let timeline = ops.session.probe_patiently().await?.timeline.unwrap_or_default();
        for (repository, stanza) in stanzas(ops).await? {
            let position = repository
                .archive_now(&ops.session, &stanza, "matriarch_cutover")
                .await?;
            repository
                .catalog(&stanza, timeline)
                .await?
                .require_present(position)?;
        }
        Ok::<_, Failure>(())
    };
    let late = |_| {
        transient!(
            "the archive has not caught up within {} s. Hint: see `matriarch status`",
            CATCH_UP.as_secs()
        )
    };
    timeout(CATCH_UP, work).await.map_err(late)??;
    Ok(ops.session.checkpoint().await?)
}

/// Stops the primary, verifies that the repository has all of its commits, and returns the end of its WAL.
pub(super) async fn stop(ops: &PostgresOps) -> Result<WalEnd, Failure> {
    let late = |_| transient!("the repository did not answer within {} s", CONFIRM.as_secs());
    let (found, stopped) = tokio::join!(timeout(CONFIRM, stanzas(ops)), demote::stop(ops, STOP_PRIMARY));
    let all = stopped.and(found.map_err(late).flatten())?;
    let data = ops.postgres.data();
    let control = blocking(move || data.control()).await?;
    // PostgreSQL completes and archives the current segment before it writes the shutdown checkpoint.
    let previous = Lsn((control.checkpoint.0 / control.segment).saturating_sub(1) * control.segment);
    let last = WalFile::Segment(control.timeline, previous).name(control.segment);
    let mut is_archived = true;
    for (repository, stanza) in &all {
        is_archived &= timeout(CONFIRM, repository.has_segment(stanza, &last))
            .await
            .map_err(late)??;
    }
    if control.state != "shut down" || !is_archived {
        return Err(transient!(
            "the primary has stopped before its last WAL was archived. Hint: see `matriarch status`"
        ));
    }
    Ok(WalEnd {
        timeline: control.timeline,
        lsn: control.checkpoint,
    })
}

/// The repositories that are not detached, with their stanzas.
async fn stanzas(ops: &PostgresOps) -> Result<Vec<(Repository, Stanza)>, Failure> {
    let first = ops.repository()?;
    let state = ops.target.requests()?.state().latest();
    let mut all = Vec::new();
    for repo in first.attached() {
        let repository = first.select(*repo, state.backups_in(*repo).read_back.damaged);
        let empty = || transient!("{} is empty. Hint: see `matriarch status`", repository.identity());
        let stanza = repository.stanza().await?.ok_or_else(empty)?;
        all.push((repository, stanza));
    }
    Ok(all)
}

/// Moves data into or out of the data directory.
pub(super) async fn move_data(ops: &PostgresOps, step: DataMove) -> Result<(), Failure> {
    let (DataMove::Lend(id) | DataMove::Install { copy: id, .. }) = step;
    let copy = CopyDir::for_production(&ops.postgres, id);
    let postgres = ops.postgres.clone();
    let is_installed = matches!(step, DataMove::Install { .. }) && !copy.has_data()?;
    let guard = ops.guard.watch().latest();
    if !is_installed && (guard.postmaster.is_some() || !guard.clean) {
        demote::stop(ops, STOP_STANDBY).await?;
    }
    blocking(move || match step {
        DataMove::Lend(_) => copy.borrow(),
        DataMove::Install { keep, timeline, .. } => {
            copy.install(&CopyDir::for_production(&postgres, keep), timeline)
        }
    })
    .await
}
