//! On the primary after a cutover: the old version replicates from the new one, so that a rollback loses nothing.
//!
//! It continues from the slots that the cutover made. Those stay on their node, and pg_upgrade works in one direction only. So on
//! another primary the old version's standby is promoted, emptied, and filled by logical replication. Its schema is still right,
//! because the schema is frozen during an upgrade.

use super::target::{Target, control};
use crate::node::auxiliary::Auxiliary;
use matriarch_base::clock;
use matriarch_core::cluster::Failure;
use matriarch_core::procedure::upgrade::duty::{Stage, TargetOutcome};
use matriarch_postgres::{Begin, Database, UpgradeData};

/// A worker that fails permanently has done so again within this time, ms.
const ERROR_AGE_MS: u64 = 3_000;

impl Target {
    /// Subscribes the instance that served until the cutover to the one that serves now.
    pub(super) async fn reverse(
        &self,
        instance: &Auxiliary,
        databases: &[Database],
    ) -> Result<TargetOutcome, Failure> {
        self.subscribe(instance, databases, Begin::AtSlot).await?;
        self.record_copy(Stage::Follows, None)?;
        Ok(TargetOutcome::Done)
    }

    /// Empties the target instance, and has it copy every row from the primary.
    pub(super) async fn refill(&self, instance: &Auxiliary) -> Result<(), Failure> {
        self.handle.set_step(format!(
            "preparing the rollback: emptying PostgreSQL {}",
            self.upgrade.target
        ));
        self.record_copy(Stage::Emptied, None)?;
        self.forget_differences()?;
        let source = self.session.replication();
        let session = &instance.ops.session;
        instance.stop().await?;
        source.drop_upgrade_slots().await?;
        source
            .drop_copy_slots(control(&instance.ops.postgres).await?.system_id)
            .await?;
        // On a timeline of its own, no other node's target instance mistakes it for the one that it has followed.
        self.copy_settings(&instance.ops.postgres).await?;
        instance.start(&self.settings, true, None).await?;
        let current = session.probe_patiently().await?.timeline.unwrap_or_default();
        instance
            .ops
            .postgres
            .wal()
            .reserve_timelines(current, current.max(self.upgrade.reserved).next())?;
        session.promote().await?;
        instance.await_role(false).await?;
        session.checkpoint().await?;
        session.replication().unsubscribe_all().await?;
        session.replication().drop_idle_slots().await?;
        let databases = self.shared_databases(instance).await?;
        session.contents().empty_all(&databases).await?;
        source.create_upgrade_slots(&databases).await?;
        self.subscribe(instance, &databases, Begin::WithCopy).await?;
        self.record_copy(Stage::Refilling, None).map(drop)
    }

    /// Records the end of a refill once every table has been copied.
    pub(super) async fn await_copy(
        &self,
        instance: &mut Auxiliary,
        databases: &[Database],
    ) -> Result<TargetOutcome, Failure> {
        let session = &instance.ops.session;
        let (copied, all) = session.replication().copied_tables(databases).await?;
        let step = "preparing the rollback: copying the rows".to_owned();
        let step = self
            .with_worker_error(step, instance, clock::wall_ms().saturating_sub(ERROR_AGE_MS))
            .await?;
        self.handle.set_step(&step);
        self.handle.detail(format!("{copied} of {all} tables"));
        if copied < all {
            self.require_progress(instance, databases, copied as u64, &step)
                .await?;
            return Ok(TargetOutcome::Waits);
        }
        session.contents().analyze(databases).await?;
        instance.catch_up = Default::default();
        self.record_copy(Stage::Follows, None)?;
        Ok(TargetOutcome::Done)
    }

    async fn subscribe(
        &self,
        instance: &Auxiliary,
        databases: &[Database],
        from: Begin,
    ) -> Result<(), Failure> {
        let replication = instance.ops.session.replication();
        let conninfo = UpgradeData::of(&self.main.postgres).local_conninfo();
        // That of the last direction would appear in dumps.
        self.session.replication().unsubscribe_all().await?;
        replication.drop_upgrade_slots().await?;
        Ok(replication.subscribe(databases, &conninfo, from).await?)
    }
}
