//! An upgrade in place: the second data directories share their tables with the first ones (`postgres::upgrade::links`), and are made
//! while the primary is stopped. No server runs in them before they have changed places with the first ones.
//!
//! They are right only as long as nothing is written to the old version. So they belong to one attempt, which ends with its epoch.

use super::pass::Pass;
use super::server::SecondServer;
use super::{Second, Stage, blocking, control, text};
use crate::clock;
use crate::cluster::{
    Incarnation, Moment, NodeOrder, OrderResponse, OrderStatus, SecondLeader, State, UpgradeOrder,
};
use crate::decide::upgrade::why_not_ready;
use crate::node::core::VersionChange;
use crate::node::postgres_ops::PostgresOps;
use crate::postgres::{Assembly, Difference, Postgres, SecondData};
use base64::prelude::{BASE64_STANDARD, Engine};
use matriarch_raft::{Awaited, Latest};
use std::collections::HashSet;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

/// How long the stopped primary waits for standbys that say nothing, and a standby for its replay, ms.
const STANDBYS_MS: u64 = 10_000;
/// How long a standby may take to write out and link its tables, seconds.
const LINKS_S: u64 = 120;
/// How long the new primary waits until every standby that answers has given up its old data, ms.
const CONCLUDE_MS: u64 = 600_000;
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

/// This node's part in an upgrade in place.
pub(in crate::node) struct InPlace(pub(super) Pass);

impl InPlace {
    /// The primary's part.
    pub fn of(ops: &PostgresOps, change: &VersionChange) -> Self {
        Self(Pass::of(ops, change))
    }

    /// Does what can be done while the primary serves.
    pub async fn prepare(&self, server: &mut Option<SecondServer>) -> Result<(), String> {
        self.0.second.say("step 1 of 4: preparing, while clients write");
        self.0.vet().await?;
        self.0.discard(server).await?;
        self.0.create_empty().await
    }

    /// Upgrades the data of the stopped primary, whose `tables` are linked, and waits for the standbys. Fails as soon as the cluster has
    /// given the attempt up.
    pub async fn upgrade(
        &self,
        server: &mut Option<SecondServer>,
        tables: HashSet<PathBuf>,
    ) -> Result<(), String> {
        let mut state = self.0.second.orders()?.state();
        let goes_on = |state: &State| {
            state
                .upgrade
                .as_ref()
                .is_some_and(|now| now.switching && now.since == self.0.upgrade.since)
        };
        let work = async {
            self.convert(server, tables).await?;
            self.await_standbys().await
        };
        let done = tokio::select! {
            done = work => done,
            _ = state.when(|state| !goes_on(state)) => Err("the upgrade was given up".to_owned()),
        };
        self.0.second.0.offer.send_replace(None);
        done
    }

    async fn convert(
        &self,
        server: &mut Option<SecondServer>,
        tables: HashSet<PathBuf>,
    ) -> Result<(), String> {
        let Self(pass) = self;
        let (twin, main) = (
            SecondData::of(&pass.place_of_copy()?.postgres()?),
            pass.main.clone(),
        );
        blocking(move || twin.link_from(&main, &tables)).await?;
        pass.upgrade_copy("step 2 of 4: pg_upgrade").await?;
        let second = server.insert(pass.place()?.attach().await?);
        let (new, main) = (SecondData::of(&second.ops.postgres), pass.main.clone());
        let offer = Offer {
            difference: Arc::new(blocking(move || new.difference_to(&main)).await?),
            copy: pass.note(Stage::Linked, None)?,
            asked_at: clock::now(),
        };
        pass.second.0.offer.send_replace(Some(offer));
        pass.announce(second).await
    }

    /// Waits until every standby has its data, or none works on that. The leader decides whether they are enough.
    async fn await_standbys(&self) -> Result<(), String> {
        let second = &self.0.second;
        second.say("step 3 of 4: sending the new catalogs to the standbys");
        loop {
            let state = second.orders()?.state().latest();
            let are_ready = state
                .upgrade
                .as_ref()
                .is_some_and(|upgrade| why_not_ready(upgrade, &state).is_none());
            if are_ready
                || second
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
    pub(super) async fn link(&self, server: &mut Option<SecondServer>) -> Result<(), String> {
        let Self(pass) = self;
        let leader = pass
            .upgrade
            .leader
            .as_ref()
            .ok_or("the primary has no new catalogs yet")?;
        let is_made = pass.noted()?.is_some_and(|note| note.of == Some(leader.copy));
        if let Some(second) = server.as_ref().filter(|_| is_made) {
            return pass.announce(second).await;
        }
        pass.second.say("fetching the new catalogs");
        pass.discard(server).await?;
        let place = pass.place()?;
        let ((), assembly) = tokio::try_join!(pass.vet(), self.fetch(leader, place.postgres()?))?;
        tokio::select! {
            linked = self.link_tables(assembly) => linked?,
            () = self.hold_on(leader) => return Err("linking the tables takes too long".to_owned()),
        }
        pass.note(Stage::Linked, Some(leader.copy))?;
        pass.second.say("its tables are linked");
        pass.announce(server.insert(place.attach().await?)).await
    }

    /// Tells the primary that this node is still at work, for as long as that may take.
    async fn hold_on(&self, leader: &SecondLeader) {
        for _ in 0..LINKS_S {
            tokio::time::sleep(Duration::from_secs(1)).await;
            let _ = self.piece(leader, u64::MAX).await;
        }
    }

    async fn piece(&self, leader: &SecondLeader, offset: u64) -> Result<Vec<u8>, String> {
        let order = NodeOrder::ReadDifference {
            copy: leader.copy,
            offset,
        };
        let done = self
            .0
            .second
            .orders()?
            .pass_on(leader.member.as_str(), order)
            .await;
        if done.status != OrderStatus::Done || done.text.is_empty() {
            return Err(format!(
                "{} does not send the new catalogs: {}",
                leader.member, done.text
            ));
        }
        BASE64_STANDARD.decode(done.text).map_err(text)
    }

    async fn link_tables(&self, assembly: Assembly) -> Result<(), String> {
        let Self(pass) = self;
        let until = clock::now().plus(STANDBYS_MS);
        while clock::now() < until {
            let control = control(&pass.main).await?;
            if assembly.checkpoint() == Some((control.timeline, control.checkpoint)) {
                break;
            }
            pass.write_out(None).await?;
            tokio::time::sleep(POLL).await;
        }
        let main = pass.main.clone();
        blocking(move || assembly.link(&main)).await
    }

    async fn fetch(&self, leader: &SecondLeader, into: Postgres) -> Result<Assembly, String> {
        let (mut assembly, mut offset) = (blocking(move || Assembly::new(&into)).await?, 0);
        while assembly.checkpoint().is_none() {
            let piece = self.piece(leader, offset).await?;
            offset += piece.len() as u64;
            assembly = blocking(move || assembly.write(&piece).map(|()| assembly)).await?;
        }
        Ok(assembly)
    }

    /// On the primary of the new version: does what pg_upgrade leaves to do, and ends the upgrade.
    pub(super) async fn conclude(&self, server: &mut Option<SecondServer>) -> Result<(), String> {
        let Self(pass) = self;
        pass.second
            .say("step 4 of 4: collecting statistics, while clients write");
        pass.discard(server).await?;
        let contents = pass.session.contents();
        let databases = contents.databases().await.map_err(text)?;
        contents.update_extensions(&databases).await.map_err(text)?;
        contents.analyze(&databases).await.map_err(text)?;
        let until = clock::now().plus(CONCLUDE_MS);
        while let Err(why) = pass.second.agree(UpgradeOrder::Finish).await {
            if clock::now() > until {
                return Err(format!("waited in vain for the standbys: {why}"));
            }
            pass.second.say(format!("waiting for the standbys ({why})"));
            tokio::time::sleep(Duration::from_secs(1)).await;
        }
        Ok(())
    }
}

/// Answers a standby's request for a piece of the difference.
pub(super) async fn send(second: &Second, copy: Incarnation, offset: u64) -> Result<OrderResponse, String> {
    let offer = second
        .0
        .offer
        .latest()
        .filter(|offer| offer.copy == copy)
        .ok_or("that attempt is over")?;
    second
        .0
        .offer
        .send_modify(|offer| offer.iter_mut().for_each(|offer| offer.asked_at = clock::now()));
    blocking(move || {
        Ok(OrderResponse::text(
            OrderStatus::Done,
            BASE64_STANDARD.encode(offer.difference.read(offset)?),
        ))
    })
    .await
}
