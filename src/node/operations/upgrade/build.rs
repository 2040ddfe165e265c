//! Beside the primary: a copy of its data is cut off at the position of a slot, upgraded while the primary serves, and follows from
//! there by logical replication.

use super::check;
use super::target::{Target, control};
use crate::cluster::{Failure, Lsn};
use crate::node::auxiliary::{Auxiliary, Place};
use crate::postgres::{
    Begin, Database, Postgres, PostgresError, ServerConf, UpgradeData, recovery_parameters,
};
use crate::procedure::upgrade::duty::{Resume, Stage, TargetOutcome};

impl Target {
    /// Keeps the target instance replicating from the local primary.
    pub(super) async fn replicate(
        &self,
        instance: &Auxiliary,
        stage: Stage,
    ) -> Result<TargetOutcome, Failure> {
        let (first, replication) = (self.session.replication(), instance.ops.session.replication());
        let slots = first.upgrade_slots().await?;
        if slots == 0 {
            return Ok(TargetOutcome::Stranded);
        }
        self.start(instance, None).await?;
        let shared = self.shared_databases(instance).await?;
        match Resume::of(stage, slots, shared.len(), replication.subscriptions().await?) {
            Resume::Stranded => return Ok(TargetOutcome::Stranded),
            Resume::Subscribe => return self.reverse(instance, &shared).await,
            Resume::AwaitCopy => return self.await_copy(instance, &shared).await,
            Resume::Enable => {
                // The slots for a rollback would retain WAL.
                replication.drop_upgrade_slots().await?;
                replication.enable_subscriptions(&shared, true).await?;
            }
            Resume::Continue => {}
        }
        replication.drop_idle_slots().await?;
        self.announce().await?;
        let (version, lag) = (self.upgrade.target, first.upgrade_lag().await?);
        if lag.is_none() {
            self.handle.say(format!(
                "PostgreSQL {version} is not replicating. Hint: if this persists, check its server log"
            ));
            return Ok(TargetOutcome::Waits);
        }
        self.handle.say(format!("PostgreSQL {version} is replicating"));
        Ok(TargetOutcome::Follows(lag))
    }

    /// The primary's databases that the target instance has, too. A newer one prevents the cutover.
    pub(super) async fn shared_databases(&self, instance: &Auxiliary) -> Result<Vec<Database>, Failure> {
        let known = instance.ops.session.contents().databases().await?;
        let mut databases = self.session.contents().databases().await?;
        databases.retain(|(_, name)| known.iter().any(|(_, known)| known == name));
        Ok(databases)
    }

    /// Replaces the target instance by an upgraded copy of the primary.
    pub(super) async fn build(&self, slot: &mut Option<Auxiliary>) -> Result<(), Failure> {
        self.handle.say("step 1 of 6: preparing the databases");
        self.discard(slot).await?;
        let databases = &self.session.contents().databases().await?;
        let first = self.session.replication();
        first.drop_upgrade_slots().await?;
        self.check().await?;
        first.publish(databases).await?;
        self.create_empty().await?;
        let from = self.cut_off(databases).await?;
        self.upgrade_copy("step 5 of 6: pg_upgrade").await?;
        self.handle.say("step 6 of 6: collecting statistics");
        let instance = self.attach(slot).await?;
        self.start(instance, None).await?;
        let (contents, replication) = (
            instance.ops.session.contents(),
            instance.ops.session.replication(),
        );
        contents.update_extensions(databases).await?;
        let conninfo = UpgradeData::of(&self.main.postgres).local_conninfo();
        replication
            .subscribe(databases, &conninfo, Begin::At(from))
            .await?;
        contents.analyze(databases).await?;
        self.record_copy(Stage::Follows, None).map(drop)
    }

    /// Copies the primary's data, and replays its log up to where the new slots begin. Returns that position.
    async fn cut_off(&self, databases: &[Database]) -> Result<Lsn, Failure> {
        let (place, first) = (self.place_of_copy()?, self.session.replication());
        let copy = place.postgres()?;
        let progress = self.handle.show("step 2 of 6: copying the primary's data");
        copy.new_data()
            .base_backup(&self.section.connect, &[], progress)
            .await?;
        self.handle
            .say("step 3 of 6: waiting for running transactions to end");
        let from = first.create_upgrade_slots(databases).await?;
        first.finish_segment().await?;
        let progress = self.handle.show("step 4 of 6: replaying WAL");
        let wal = self.section.data_dir.join("pg_wal").display().to_string();
        let restore = format!(
            "cp {}/%f \"%p\"",
            shlex::try_quote(&wal).map_err(Failure::permanent)?
        );
        let given = [
            ("restore_command", restore),
            ("recovery_target_lsn", from.to_string()),
            ("recovery_target_inclusive", "off".to_owned()),
        ];
        let given = given.map(|(name, value)| (name.to_owned(), value));
        let mut conf = self.conf_of(&place, &copy).await?;
        conf.recovery = recovery_parameters(given.into());
        copy.conf().write(&conf).await?;
        copy.recover(progress).await?;
        Ok(from)
    }

    /// Creates the empty database cluster of the new version that pg_upgrade fills.
    pub(super) async fn create_empty(&self) -> Result<(), Failure> {
        let mut options = self.session.contents().locale_options().await?;
        let control = control(&self.main.postgres).await?;
        options.push(format!("--wal-segsize={}", control.segment >> 20));
        match control.checksums {
            true => options.push("--data-checksums".to_owned()),
            // Version 18 has them by default.
            false if self.upgrade.target >= 18 => options.push("--no-data-checksums".to_owned()),
            false => {}
        }
        self.place()?.postgres()?.new_data().initdb(&options).await?;
        check::try_rules(self).await
    }

    /// Makes the target instance's data of the copy, which is gone afterwards. `step` is shown meanwhile.
    pub(super) async fn upgrade_copy(&self, step: &str) -> Result<(), Failure> {
        self.handle.say(step);
        let (from, to) = (self.place_of_copy()?, self.place()?);
        let (old, new) = (from.postgres()?, to.postgres()?);
        let mut options = Vec::new();
        for (place, postgres, which) in [(&from, &old, "old"), (&to, &new, "new")] {
            let mut conf = self.conf_of(place, postgres).await?;
            conf.hba = Some(vec!["local all all trust".to_owned()]);
            postgres.conf().write(&conf).await?;
            // Whatever ALTER SYSTEM says: nothing is archived, and neither a worker nor a trigger writes to a table. Versions before 17.6
            // refuse a limit for slots.
            let triggers = if postgres.version().major >= 17 {
                " -c event_triggers=off"
            } else {
                ""
            };
            options.push(format!(
                "--{which}-options=-c archive_mode=off -c shared_buffers=128MB -c max_worker_processes=0 -c max_slot_wal_keep_size=-1{triggers}"
            ));
        }
        let show = |line: &str| {
            if let Some((part, _)) = line
                .split_once("  ")
                .filter(|(part, _)| !part.is_empty() && line.ends_with("ok"))
            {
                self.handle.detail(part.to_lowercase());
            }
        };
        match UpgradeData::of(&new).upgrade_from(&old, &options, show).await {
            // What pg_upgrade objects to is in the schema or the installation, and every attempt takes a full copy.
            Err(why @ PostgresError::Program { .. }) => Err(Failure::permanent(why)),
            Err(why) => Err(why.into()),
            Ok(()) => from.remove_data().await,
        }
    }

    /// The configuration with which the programs of an upgrade start a server.
    async fn conf_of(&self, place: &Place, postgres: &Postgres) -> Result<ServerConf, Failure> {
        self.lend_settings(postgres).await?;
        Ok(ServerConf {
            parameters: Auxiliary::parameters(place, &self.settings, postgres.version().major).parameters,
            names: Some(String::new()),
            ..ServerConf::default()
        })
    }
}
