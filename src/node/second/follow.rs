//! On the other nodes: a standby of the primary's second server.

use super::pass::Pass;
use super::server::SecondServer;
use super::{Stage, control, text, vet};
use crate::clock;
use crate::cluster::{Endpoint, SecondLeader, State};
use crate::postgres::Upstream;

/// How long it may wait for its stream, ms, until it is copied anew: the log that it needs may be gone.
const DRY_MS: u64 = 120_000;

impl Pass {
    /// Keeps the second server of a node that is not the primary's.
    pub(super) async fn follow(
        &self,
        server: &mut Option<SecondServer>,
        state: &State,
    ) -> Result<(), String> {
        let (version, holder) = (self.upgrade.to, state.primacy.held().map(|(holder, _)| holder));
        self.second.report(None);
        let Some(leader) = self
            .upgrade
            .leader
            .as_ref()
            .filter(|leader| Some(&leader.member) == holder)
        else {
            // Its data stays: the way back is made of it if this node becomes the primary.
            if let Some(second) = server.as_mut() {
                second.dry_since = None;
                second.stop().await?;
            }
            self.second.say("waiting for the second server of the primary");
            return Ok(());
        };
        let Some(at) = state
            .member(&leader.member)
            .and_then(|member| member.info.postgres.clone())
        else {
            return Err(format!("the address of {} is not known", leader.member));
        };
        let at = Endpoint {
            port: self.upgrade.port,
            ..at
        };
        if !self.can_follow(server.as_ref(), leader).await? {
            self.copy(server, &at, leader).await?;
        }
        let Some(second) = server.as_mut() else {
            return Ok(());
        };
        let upstream = Upstream {
            host: at.host,
            port: at.port,
            slot: None,
            alias: None,
        };
        second.dry_since.get_or_insert(clock::now());
        self.start(second, Some(upstream)).await?;
        let probe = second.ops.session.probe().await.map_err(text)?;
        second
            .ops
            .session
            .replication()
            .drop_idle_slots()
            .await
            .map_err(text)?;
        if !probe.is_streaming() {
            self.second
                .say(format!("PostgreSQL {version} waits for its stream"));
            return Ok(());
        }
        second.dry_since = None;
        if self.noted()?.is_some_and(|note| note.stage == Stage::Exchanged) {
            self.note(Stage::Follows, Some(leader.copy))?;
        }
        if !self.upgrade.ready.contains_key(&self.config.name) {
            vet::try_rules(self).await?;
        }
        self.announce(second).await?;
        self.second.say(format!("PostgreSQL {version} follows"));
        Ok(())
    }

    /// Whether the data here is a past of the leader's. The system identifier does not say so: the way back keeps it when it is made anew.
    async fn can_follow(&self, server: Option<&SecondServer>, leader: &SecondLeader) -> Result<bool, String> {
        let Some((second, note)) = server.zip(self.noted()?) else {
            return Ok(false);
        };
        let is_dry = second
            .dry_since
            .is_some_and(|since| clock::now().since(since) > DRY_MS);
        let is_its = match note.stage {
            Stage::Exchanged => {
                !note.leads && control(&second.ops.postgres).await?.timeline == leader.timeline
            }
            _ => note.of == Some(leader.copy),
        };
        Ok(is_its && !is_dry && self.second.system_id() == Some(leader.system_id))
    }

    async fn copy(
        &self,
        server: &mut Option<SecondServer>,
        from: &Endpoint,
        leader: &SecondLeader,
    ) -> Result<(), String> {
        self.discard(server).await?;
        if !self.upgrade.is_back {
            self.vet().await?;
        }
        let place = self.place()?;
        let postgres = place.postgres()?;
        let progress = self.second.show("copying the second server of the primary");
        postgres
            .new_data()
            .base_backup(from, &[], progress)
            .await
            .map_err(text)?;
        if control(&postgres).await?.system_id != leader.system_id {
            return Err(format!(
                "the server at {from} is not the second server of {}",
                leader.member
            ));
        }
        self.note(Stage::Follows, Some(leader.copy))?;
        *server = Some(place.attach().await?);
        self.second.0.found.send_replace(Some(leader.system_id));
        Ok(())
    }
}
