//! One look at the second server: the circumstances, and the steps that every duty needs.

use super::server::{COPY, Place, SECOND, SecondServer, make_folder};
use super::{
    Note, Second, Stage, blocking, control, folder, forget_note, new_copy, note_exchange, read_note, remove,
    second_id, system_id, text, vet, write_note,
};
use crate::cluster::{Incarnation, Settings, State, Upgrade, UpgradeOrder};
use crate::config::{Config, PostgresConfig};
use crate::node::core::VersionChange;
use crate::node::postgres_ops::PostgresOps;
use crate::postgres::{OperatorFiles, Postgres, SecondData, Session, Upstream};
use std::sync::Arc;

/// The first server and the circumstances, for one pass.
pub(super) struct Pass {
    pub(super) second: Second,
    pub(super) config: Arc<Config>,
    pub(super) section: PostgresConfig,
    pub(super) settings: Arc<Settings>,
    pub(super) upgrade: Upgrade,
    /// The first server.
    pub(super) main: Postgres,
    pub(super) session: Session,
}

impl Pass {
    /// The circumstances of the primary's change of versions.
    pub(super) fn of(ops: &PostgresOps, change: &VersionChange) -> Self {
        Self {
            second: ops.second.clone(),
            config: ops.settings.config.clone(),
            section: (*ops.settings.section).clone(),
            settings: change.settings.clone(),
            upgrade: (*change.upgrade).clone(),
            main: ops.postgres.clone(),
            session: ops.session.clone(),
        }
    }

    /// Finds the second server that a former run of the daemon, or the change of places, has left. Returns whether it has the agreed data,
    /// so that it is about to take over.
    pub(super) async fn attach(
        &self,
        server: &mut Option<SecondServer>,
        state: &State,
    ) -> Result<bool, String> {
        let dir = folder(&self.config.raft.data_dir);
        vet::is_occupied(&self.config, &self.section).map_or(Ok(()), Err)?;
        make_folder(&dir)?;
        let place = self.place()?;
        let found = match self.second.system_id() {
            Some(known @ 1..) if server.is_some() && place.section.data_dir.exists() => Some(known),
            _ => second_id(&place.postgres()?, &self.main, state).await?,
        };
        let takes_over =
            found.is_some() && found == state.system_id && system_id(&self.main).await.ok() != Some(found);
        let is_former = self.upgrade.is_back && found.is_some_and(|found| state.is_superseded(found));
        if is_former
            && read_note(&dir)
                .map_err(text)?
                .is_some_and(|note| note.since < self.upgrade.since)
        {
            // The daemon ended between the exchange and its note.
            note_exchange(&self.config.raft.data_dir, self.upgrade.since)?;
        }
        let is_ours = takes_over || self.noted()?.is_some();
        let found = found.filter(|_| is_ours);
        if found.is_some() && server.is_none() {
            *server = Some(place.attach().await?);
        }
        if let Some(void) = server.take_if(|_| found.is_none()) {
            void.leave().await?;
        }
        self.second.0.found.send_replace(Some(found.unwrap_or(0)));
        Ok(takes_over)
    }

    /// Fails with the first thing that stands in the way here: nobody need have asked before, or it has arisen since.
    pub(super) async fn vet(&self) -> Result<(), String> {
        let found = vet::obstacles(
            (&self.config, &self.section),
            &self.main,
            self.upgrade.to,
            self.upgrade.is_in_place(),
        );
        found.await?.blocks.into_iter().next().map_or(Ok(()), Err)
    }

    /// The place of the second server.
    pub(super) fn place(&self) -> Result<Place, String> {
        self.beside(SECOND, self.upgrade.to)
    }

    /// The place of the copy that pg_upgrade begins with.
    pub(super) fn place_of_copy(&self) -> Result<Place, String> {
        self.beside(COPY, self.upgrade.from)
    }

    fn beside(&self, suffix: &str, major: u32) -> Result<Place, String> {
        let programs = SecondData::of(&self.main).programs_of(major).map_err(text)?;
        // pg_upgrade's servers listen nowhere, but need a number.
        let port = if self.upgrade.is_in_place() {
            self.section.listen.port
        } else {
            self.upgrade.port
        };
        Ok(Place::beside(&self.config, &self.section, suffix, port, programs))
    }

    /// What is noted of this node's second server, if it was made for this upgrade.
    pub(super) fn noted(&self) -> Result<Option<Note>, String> {
        let note = read_note(&folder(&self.config.raft.data_dir)).map_err(text)?;
        Ok(note.filter(|note| note.since == self.upgrade.since))
    }

    /// Notes a new copy of the data, which follows the copy `of`, or else the primary. Returns its identity.
    pub(super) fn note(&self, stage: Stage, of: Option<Incarnation>) -> Result<Incarnation, String> {
        let note = Note {
            since: self.upgrade.since,
            stage,
            copy: new_copy(),
            leads: of.is_none(),
            of,
        };
        write_note(&folder(&self.config.raft.data_dir), &note).map(|()| note.copy)
    }

    /// Has the cluster agree on what is noted, unless it has.
    pub(super) async fn announce(&self, second: &SecondServer) -> Result<(), String> {
        let Note { since, copy, of, .. } = self.noted()?.ok_or("the note of the second server is gone")?;
        let member = self.config.name.clone();
        let leads = self
            .upgrade
            .leader
            .as_ref()
            .is_some_and(|leader| leader.copy == copy);
        if leads || self.upgrade.ready.get(&member) == Some(&copy) {
            return Ok(());
        }
        let control = control(&second.ops.postgres).await?;
        self.second.0.found.send_replace(Some(control.system_id));
        let leads = (control.system_id, control.timeline);
        let step = match of {
            Some(of) => UpgradeOrder::Follows { member, copy, of },
            None => UpgradeOrder::Ready {
                member,
                since,
                copy,
                leads,
            },
        };
        self.second.agree(step).await
    }

    /// Gives a server beside the first one the operator's settings.
    pub(super) async fn lend_settings(&self, other: &Postgres) -> Result<(), String> {
        let (files, other) = (OperatorFiles(self.main.clone()), other.clone());
        blocking(move || files.lend(&other)).await
    }

    /// Starts the second server unless it runs, as a standby if there is an upstream.
    pub(super) async fn start(
        &self,
        second: &SecondServer,
        upstream: Option<Upstream>,
    ) -> Result<(), String> {
        if second.runs() {
            return Ok(());
        }
        self.lend_settings(&second.ops.postgres).await?;
        second.start(&self.settings, upstream.is_some(), upstream).await
    }

    /// Stops the second server and removes its data.
    pub(super) async fn discard(&self, server: &mut Option<SecondServer>) -> Result<(), String> {
        let dir = folder(&self.config.raft.data_dir);
        forget_note(&dir).map_err(|why| format!("{}: {why}", dir.display()))?;
        self.second.0.found.send_replace(Some(0));
        self.second.0.offer.send_replace(None);
        self.second.report(None);
        if let Some(old) = server.take() {
            old.leave().await?;
        }
        remove(&self.place()?.postgres()?).await?;
        remove(&self.place_of_copy()?.postgres()?).await
    }

    /// While the servers are to change places: gives that up if the second one has died.
    pub(super) async fn vouch(&self, server: Option<&SecondServer>) -> Result<(), String> {
        if !server.is_some_and(SecondServer::runs) {
            let failed = UpgradeOrder::Failed {
                member: self.config.name.clone(),
                since: self.upgrade.since,
                why: "its second server has ended, and is started again".to_owned(),
            };
            // It is refused if they have changed places already.
            let _ = self.second.agree(failed).await;
        }
        Ok(())
    }

    /// While the servers are to change places: has both standbys of this node write out what they have, so that their stop is short.
    pub(super) async fn write_out(&self, server: Option<&mut SecondServer>) -> Result<(), String> {
        let written = match server.map(|second| second.sessions(&self.main)) {
            Some((first, second)) => tokio::try_join!(first.checkpoint(), second.checkpoint()).map(drop),
            None => self.session.checkpoint().await,
        };
        if let Err(why) = written {
            tracing::debug!("a standby has not written out what it has: {why}");
        }
        Ok(())
    }
}
