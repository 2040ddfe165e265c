//! On a standby: the target instance is a physical standby of the primary's target instance.

use super::check;
use super::target::{Target, control};
use crate::node::auxiliary::Auxiliary;
use matriarch_core::cluster::{Endpoint, Failure, TargetPrimary, transient};
use matriarch_core::procedure::upgrade::duty::{Stage, TargetOutcome};
use matriarch_postgres::{Tablespace, UpgradeData, Upstream};

impl Target {
    /// Keeps the target instance streaming from `source`.
    pub(super) async fn follow(
        &self,
        instance: &Auxiliary,
        source: &TargetPrimary,
        at: Endpoint,
    ) -> Result<TargetOutcome, Failure> {
        let version = self.upgrade.target;
        let session = &instance.ops.session;
        let upstream = Upstream {
            addresses: matriarch_resolver::known(&at.host),
            host: at.host,
            port: at.port,
            slot: None,
            alias: None,
        };
        self.start(instance, Some(upstream)).await?;
        let probe = session.probe_patiently().await?;
        session.replication().drop_idle_slots().await?;
        if !probe.is_streaming() {
            self.handle
                .set_step(format!("PostgreSQL {version} is not streaming"));
            return Ok(TargetOutcome::Waits);
        }
        if self.record()?.stage == Stage::Exchanged {
            self.record_copy(Stage::Follows, Some(source.copy))?;
            return Ok(TargetOutcome::Done);
        }
        if !self.upgrade.standbys.contains_key(&self.config.name) {
            check::validate_hba(self).await?;
        }
        self.announce().await?;
        self.handle
            .set_step(format!("PostgreSQL {version} is replicating"));
        Ok(TargetOutcome::Follows(None))
    }

    /// Replaces the target instance by a base backup of `source`.
    pub(super) async fn clone_from(
        &self,
        slot: &mut Option<Auxiliary>,
        source: &TargetPrimary,
        at: &Endpoint,
        spaces: &[Tablespace],
    ) -> Result<(), Failure> {
        self.discard(slot).await?;
        if !self.upgrade.is_cut_over() {
            self.check().await?;
        }
        let place = self.place()?;
        let postgres = place.postgres()?;
        let progress = self.handle.show("copying the target instance of the primary");
        UpgradeData::of(&postgres)
            .clone_from(&place.dirs, at, &place.dirs.on_member(spaces), progress)
            .await?;
        if control(&postgres).await?.system_id != source.system_id {
            return Err(transient!(
                "the server at {at} is not the target instance of {}",
                source.member
            ));
        }
        self.record_copy(Stage::Follows, Some(source.copy)).map(drop)
    }
}
