//! An upgrade in place: the target data directories share their tables with the main ones (`postgres::upgrade::links`), and are made
//! while the primary is stopped. No server runs in them before the cutover.
//!
//! They are right only as long as nothing is written to the old version. So they belong to one attempt, which ends with its epoch.

use super::TargetHandle;
use super::target::{Target, control};
use crate::node::auxiliary::{Auxiliary, Place};
use crate::node::operations::blocking;
use base64::prelude::{BASE64_STANDARD, Engine};
use matriarch_base::clock;
use matriarch_core::cluster::{
    Failure, Incarnation, Lsn, Moment, NodeRequest, RequestResult, ResultCode, State, TargetPrimary,
    transient,
};
use matriarch_core::procedure::upgrade::duty::Stage;
use matriarch_core::procedure::upgrade::why_not_ready;
use matriarch_postgres::{Assembly, Collations, Difference, UpgradeData, stall};
use matriarch_watch::{Awaited, Latest};
use std::collections::HashSet;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

/// How long the stopped primary waits for unresponsive standbys, and a standby for its replay, ms.
const STANDBYS_MS: u64 = 10_000;
/// How long a standby may take to write out and link its tables, seconds.
const LINKS_S: u64 = 120;
/// Interval of the checks while clients wait.
const POLL: Duration = Duration::from_millis(20);

/// What the standbys fetch from the primary's node.
#[derive(Clone)]
pub(super) struct Offer {
    copy: Incarnation,
    difference: Arc<Difference>,
    /// When a standby last asked for a piece.
    asked_at: Moment,
}

impl Target {
    /// Does what can be done while the primary serves.
    pub(super) async fn prepare_in_place(&self, slot: &mut Option<Auxiliary>) -> Result<(), Failure> {
        self.handle
            .set_step("step 1 of 4: preparing (writes are still accepted)");
        self.check().await?;
        self.discard(slot).await?;
        self.create_empty().await
    }

    /// Upgrades the data of the stopped primary, whose `tables` are linked, and waits for the standbys. Fails as soon as the cluster has
    /// given the attempt up.
    pub(super) async fn upgrade_in_place(
        &self,
        tables: HashSet<PathBuf>,
        decoded: Option<Lsn>,
        collations: &Collations,
    ) -> Result<(), Failure> {
        let mut state = self.handle.requests()?.state();
        let is_current = |state: &State| {
            state
                .upgrade_in_cutover()
                .is_some_and(|now| now.generation == self.upgrade.generation)
        };
        let work = async {
            self.convert(tables, decoded, collations).await?;
            self.await_standbys().await
        };
        let result = tokio::select! {
            result = work => result,
            _ = state.when(|state| !is_current(state)) => Err(transient!("the upgrade was abandoned")),
        };
        self.handle.0.offer.send_replace(None);
        result
    }

    async fn convert(
        &self,
        tables: HashSet<PathBuf>,
        decoded: Option<Lsn>,
        collations: &Collations,
    ) -> Result<(), Failure> {
        let place = self.place_of_copy()?;
        let linked = UpgradeData::of(&place.postgres()?);
        let main = self.main.postgres.clone();
        stall::watch_blocking("link the table files", move || {
            linked.link_from(&place.dirs, &main, &tables, decoded)
        })
        .await?;
        self.upgrade_copy("step 2 of 4: pg_upgrade", collations, true)
            .await?;
        self.copy_group_access().await?;

        let new = UpgradeData::of(&self.place()?.postgres()?);
        let main = self.main.postgres.clone();
        let offer = Offer {
            difference: Arc::new(
                stall::watch_blocking("list the new files", move || new.difference_to(&main)).await?,
            ),
            copy: self.record_copy(Stage::Linked, None)?,
            asked_at: clock::now(),
        };
        self.handle.0.offer.send_replace(Some(offer));
        self.announce().await
    }

    /// Waits until every standby has its data, or none works on that. The leader decides whether they are enough.
    async fn await_standbys(&self) -> Result<(), Failure> {
        let handle = &self.handle;
        handle.set_step("step 3 of 4: sending the new catalogs to the standbys");
        loop {
            let state = handle.requests()?.state().latest();
            let are_ready = state
                .upgrade()
                .is_some_and(|upgrade| why_not_ready(upgrade, &state).is_none());
            if are_ready
                || handle
                    .0
                    .offer
                    .latest()
                    .is_none_or(|offer| clock::now().since(offer.asked_at) > STANDBYS_MS)
            {
                return Ok(());
            }
            tokio::time::sleep(POLL).await;
        }
    }

    /// On a standby: makes the new version's data of its own tables and the primary's catalogs.
    pub(super) async fn link(
        &self,
        slot: &mut Option<Auxiliary>,
        source: &TargetPrimary,
    ) -> Result<(), Failure> {
        self.handle.set_step("fetching the new catalogs");
        self.discard(slot).await?;
        let place = self.place()?;
        let ((), assembly) = tokio::try_join!(self.check(), self.fetch(source, place))?;
        tokio::select! {
            linked = self.link_tables(assembly) => linked?,
            () = self.send_keepalives(source) => {
                return Err(transient!("creating hard links to the table files timed out after {LINKS_S} s"));
            }
        }
        self.copy_group_access().await?;
        self.record_copy(Stage::Linked, Some(source.copy))?;
        self.handle.set_step("hard links to the table files are created");
        self.announce().await
    }

    /// Tells the primary that this node is still at work, for as long as that may take.
    async fn send_keepalives(&self, source: &TargetPrimary) {
        for _ in 0..LINKS_S {
            tokio::time::sleep(Duration::from_secs(1)).await;
            let _ = self.piece(source, u64::MAX).await;
        }
    }

    async fn piece(&self, source: &TargetPrimary, offset: u64) -> Result<Vec<u8>, Failure> {
        let request = NodeRequest::ReadDifference {
            copy: source.copy,
            offset,
        };
        let result = self
            .handle
            .requests()?
            .pass_on(source.member.as_str(), request)
            .await;
        if result.status != ResultCode::Done || result.text.is_empty() {
            return Err(transient!(
                "could not fetch the new catalogs from {}: {}",
                source.member,
                result.text
            ));
        }
        BASE64_STANDARD.decode(result.text).map_err(Failure::transient)
    }

    async fn link_tables(&self, assembly: Assembly) -> Result<(), Failure> {
        let until = clock::now().plus(STANDBYS_MS);
        while clock::now() < until {
            let control = control(&self.main.postgres).await?;
            if assembly.checkpoint() == Some((control.timeline, control.checkpoint)) {
                break;
            }
            self.checkpoint(None).await;
            tokio::time::sleep(POLL).await;
        }
        let main = self.main.postgres.clone();
        blocking(move || assembly.link(&main)).await
    }

    async fn fetch(&self, source: &TargetPrimary, place: Place) -> Result<Assembly, Failure> {
        let into = place.postgres()?;
        let mut assembly = blocking(move || Assembly::new(&place.dirs, &into)).await?;
        let mut offset = 0;
        while assembly.checkpoint().is_none() {
            let piece = self.piece(source, offset).await?;
            offset += piece.len() as u64;
            assembly = blocking(move || assembly.write(&piece).map(|()| assembly)).await?;
        }
        Ok(assembly)
    }

    /// On the primary of the new version: does what pg_upgrade leaves to do.
    pub(super) async fn analyze(&self) -> Result<(), Failure> {
        self.handle
            .set_step("step 4 of 4: collecting statistics (writes are accepted)");
        let contents = self.session.contents();
        let databases = contents.databases().await?;

        Ok(contents.analyze(&databases).await?)
    }
}

/// Answers a standby's request for a piece of the difference.
pub(super) async fn send(
    handle: &TargetHandle,
    copy: Incarnation,
    offset: u64,
) -> Result<RequestResult, Failure> {
    let offer = handle
        .0
        .offer
        .latest()
        .filter(|offer| offer.copy == copy)
        .ok_or_else(|| transient!("this upgrade attempt has ended"))?;
    handle
        .0
        .offer
        .send_modify(|offer| offer.iter_mut().for_each(|offer| offer.asked_at = clock::now()));
    blocking(move || {
        Ok(RequestResult::text(
            ResultCode::Done,
            BASE64_STANDARD.encode(offer.difference.read(offset)?),
        ))
    })
    .await
}
