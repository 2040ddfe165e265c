//! Beside the primary: a copy of its data is cut off at the position of a slot, upgraded while the primary serves, and follows from
//! there by logical replication.

use super::pass::Pass;
use super::server::{Place, SecondServer};
use super::{Stage, control, remove, text, vet, way_back};
use crate::cluster::Lsn;
use crate::postgres::{Begin, Database, Postgres, SecondData, ServerConf, recovery_parameters};

impl Pass {
    /// Keeps the second server of the primary.
    pub(super) async fn lead(&self, server: &mut Option<SecondServer>) -> Result<(), String> {
        let databases = self.session.contents().databases().await.map_err(text)?;
        // After a failover the second server here has followed that of the former primary.
        let own = server.as_ref().zip(self.noted()?.filter(|note| note.leads));
        if let Some((second, note)) = own
            && self.go_on(second, note.stage, &databases).await?
        {
            return Ok(());
        }
        match self.upgrade.is_back {
            true => way_back::make_anew(self, server.as_ref(), &databases).await,
            false => self.make(server, &databases).await,
        }
    }

    /// Has the second server follow from where it is. Returns false if it cannot: its slots are lost, or it was never whole.
    async fn go_on(
        &self,
        second: &SecondServer,
        stage: Stage,
        databases: &[Database],
    ) -> Result<bool, String> {
        let (first, replication) = (self.session.replication(), second.ops.session.replication());
        let slots = first.upgrade_slots().await.map_err(text)?;
        if slots == 0 || matches!(stage, Stage::Emptied | Stage::Linked) {
            return Ok(false);
        }
        self.start(second, None).await?;
        let shared = shared(second, databases).await?;
        let (subscribed, enabled) = replication.subscriptions().await.map_err(text)?;
        match stage {
            _ if slots < shared.len() => return Ok(false),
            Stage::Exchanged => way_back::turn(self, second, &shared).await?,
            _ if subscribed < shared.len() => return Ok(false),
            Stage::Refilling if !way_back::is_filled(self, second, &shared).await? => return Ok(true),
            // A change of places was given up: it goes on from where it was, and keeps no log for a way back.
            _ if enabled < shared.len() => {
                replication.drop_upgrade_slots().await.map_err(text)?;
                replication
                    .enable_subscriptions(&shared, true)
                    .await
                    .map_err(text)?;
            }
            _ => {}
        }
        replication.drop_idle_slots().await.map_err(text)?;
        self.announce(second).await?;
        let lag = first.upgrade_lag().await.map_err(text)?;
        self.second.say(match lag {
            Some(_) => format!("PostgreSQL {} follows", self.upgrade.to),
            None => format!(
                "PostgreSQL {} receives no rows; if that lasts, its log says why",
                self.upgrade.to
            ),
        });
        self.second.report(lag);
        Ok(true)
    }

    async fn make(&self, server: &mut Option<SecondServer>, databases: &[Database]) -> Result<(), String> {
        self.second.say("step 1 of 6: preparing the databases");
        // What is there does not fit the slots that are about to be made.
        self.discard(server).await?;
        let first = self.session.replication();
        first.drop_upgrade_slots().await.map_err(text)?;
        self.vet().await?;
        first.publish(databases).await.map_err(text)?;
        self.create_empty().await?;
        let from = self.cut_off(databases).await?;
        self.upgrade_copy("step 5 of 6: pg_upgrade").await?;
        self.second.say("step 6 of 6: collecting statistics");
        let second = server.insert(self.place()?.attach().await?);
        self.start(second, None).await?;
        let (contents, replication) = (second.ops.session.contents(), second.ops.session.replication());
        contents.update_extensions(databases).await.map_err(text)?;
        let conninfo = SecondData::of(&self.main).local_conninfo();
        replication
            .subscribe(databases, &conninfo, Begin::At(from))
            .await
            .map_err(text)?;
        contents.analyze(databases).await.map_err(text)?;
        self.note(Stage::Follows, None)?;
        self.announce(second).await
    }

    /// Copies the primary's data, and replays its log up to where the new slots begin. Returns that position.
    async fn cut_off(&self, databases: &[Database]) -> Result<Lsn, String> {
        let (place, first) = (self.place_of_copy()?, self.session.replication());
        let copy = place.postgres()?;
        let progress = self.second.show("step 2 of 6: copying the primary's data");
        copy.new_data()
            .base_backup(&self.section.connect, &[], progress)
            .await
            .map_err(text)?;
        self.second.say("step 3 of 6: waiting for transactions under way");
        let from = first.create_upgrade_slots(databases).await.map_err(text)?;
        first.finish_segment().await.map_err(text)?;
        let progress = self.second.show("step 4 of 6: replaying the log");
        let wal = self.section.data_dir.join("pg_wal").display().to_string();
        let restore = format!("cp {}/%f \"%p\"", shlex::try_quote(&wal).map_err(text)?);
        let given = [
            ("restore_command", restore),
            ("recovery_target_lsn", from.to_string()),
            ("recovery_target_inclusive", "off".to_owned()),
        ];
        let given = given.map(|(name, value)| (name.to_owned(), value));
        let mut conf = self.conf_of(&place, &copy).await?;
        conf.recovery = recovery_parameters(given.into());
        copy.conf().write(&conf).await.map_err(text)?;
        copy.recover(progress).await.map_err(text)?;
        Ok(from)
    }

    /// Creates the empty database cluster of the new version that pg_upgrade fills.
    pub(super) async fn create_empty(&self) -> Result<(), String> {
        let mut options = self.session.contents().locale_options().await.map_err(text)?;
        let control = control(&self.main).await?;
        options.push(format!("--wal-segsize={}", control.segment >> 20));
        match control.checksums {
            true => options.push("--data-checksums".to_owned()),
            // Version 18 has them by default.
            false if self.upgrade.to >= 18 => options.push("--no-data-checksums".to_owned()),
            false => {}
        }
        self.place()?
            .postgres()?
            .new_data()
            .initdb(&options)
            .await
            .map_err(text)?;
        vet::try_rules(self).await
    }

    /// Makes the second server's data of the copy, which is gone afterwards. `step` is shown meanwhile.
    pub(super) async fn upgrade_copy(&self, step: &str) -> Result<(), String> {
        self.second.say(step);
        let (from, to) = (self.place_of_copy()?, self.place()?);
        let (old, new) = (from.postgres()?, to.postgres()?);
        let mut options = Vec::new();
        for (place, postgres, which) in [(&from, &old, "old"), (&to, &new, "new")] {
            let mut conf = self.conf_of(place, postgres).await?;
            conf.hba = Some(vec!["local all all trust".to_owned()]);
            postgres.conf().write(&conf).await.map_err(text)?;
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
                self.second.say(format!("{step} ({})", part.to_lowercase()));
            }
        };
        SecondData::of(&new)
            .upgrade_from(&old, &options, show)
            .await
            .map_err(text)?;
        remove(&old).await
    }

    /// The configuration with which the programs of an upgrade start a server.
    async fn conf_of(&self, place: &Place, postgres: &Postgres) -> Result<ServerConf, String> {
        self.lend_settings(postgres).await?;
        Ok(ServerConf {
            parameters: SecondServer::parameters(place, &self.settings, postgres.version().major).parameters,
            names: Some(String::new()),
            ..ServerConf::default()
        })
    }
}

/// The primary's databases that the second server has, too. Newer ones are named when the two are to change places.
pub(super) async fn shared(second: &SecondServer, databases: &[Database]) -> Result<Vec<Database>, String> {
    let known = second.ops.session.contents().databases().await.map_err(text)?;
    let is_known = |(_, name): &&Database| known.iter().any(|(_, known)| known == name);
    Ok(databases.iter().filter(is_known).cloned().collect())
}
