//! The target instance during one operation, and the steps that several operations share.

use super::{TargetHandle, check, cleanup, record};
use crate::node::auxiliary::{Auxiliary, Place, make_folder};
use crate::node::operations::blocking;
use crate::node::postgres_ops::PostgresOps;
use matriarch_core::cluster::{
    Failure, Incarnation, Settings, TargetPrimary, Upgrade, UpgradeRequest, permanent, transient,
};
use matriarch_core::config::{Config, PostgresConfig, effective};
use matriarch_core::procedure::upgrade::duty::{Stage, TargetRecord};
use matriarch_postgres::{
    Control, OperatorFiles, Postgres, Purpose, ServerConf, Session, UpgradeData, Upstream,
};
use matriarch_watch::Latest;
use std::io::ErrorKind;
use std::sync::Arc;
use tokio::net::TcpListener;

/// The inputs of one operation.
pub(super) struct Target {
    pub(super) handle: TargetHandle,
    pub(super) config: Arc<Config>,
    pub(super) section: Arc<PostgresConfig>,
    pub(super) settings: Arc<Settings>,
    pub(super) upgrade: Upgrade,
    /// The member's own instance.
    pub(super) main: PostgresOps,
    /// A session with that instance, which delays no probe.
    pub(super) session: Session,
    /// Whether it works on the scratch directories of a rehearsal.
    pub(super) is_rehearsal: bool,
}

impl Target {
    pub(super) fn new(ops: &PostgresOps, upgrade: Upgrade, settings: Arc<Settings>) -> Self {
        Self {
            handle: ops.target.clone(),
            config: ops.settings.config.clone(),
            section: ops.settings.section.clone(),
            settings,
            upgrade,
            main: ops.clone(),
            session: Session::new(&ops.postgres),
            is_rehearsal: false,
        }
    }

    /// The target instance. Its guard is attached at the first use.
    pub(super) async fn attach<'a>(
        &self,
        slot: &'a mut Option<Auxiliary>,
    ) -> Result<&'a mut Auxiliary, Failure> {
        match slot {
            Some(instance) => Ok(instance),
            None => Ok(slot.insert(self.place()?.attach().await?)),
        }
    }

    /// Fails with the first obstacle on this node: `upgrade check` may not have been run, or the obstacle is newer.
    pub(super) async fn check(&self) -> Result<(), Failure> {
        if let Some(port) = self.upgrade.port
            && let Err(why) = TcpListener::bind((self.section.connect.host.as_str(), port)).await
            && why.kind() == ErrorKind::AddrInUse
        {
            return Err(permanent!(
                "port {port} is in use on {}. Hint: free the port. If the upgrade has failed, start it \
                 again. To use another --port, first end a running upgrade with `matriarch upgrade \
                 finish`",
                self.config.name
            ));
        }
        let found = check::obstacles(&self.main, self.upgrade.target, self.upgrade.is_in_place()).await?;
        // Consent is asked for once, and on behalf of all members.
        let is_primary = self.handle.requests()?.state().latest().primacy.holder() == Some(&self.config.name);
        let given = self.upgrade.consents.as_ref();
        let lacks = |(name, _): &&(&str, String)| {
            is_primary && given.is_some_and(|given| !given.iter().any(|it| it == name))
        };
        let open = found.consents.iter().filter(lacks);
        let open =
            open.map(|(name, text)| format!("the upgrade was started without --accept {name}: {text}"));
        found
            .blocks
            .into_iter()
            .chain(open)
            .next()
            .map_or(Ok(()), |why| Err(Failure::Permanent(why)))
    }

    /// The place of the target instance.
    pub(super) fn place(&self) -> Result<Place, Failure> {
        let purpose = if self.is_rehearsal {
            Purpose::RehearsalTarget
        } else {
            Purpose::Target
        };
        self.beside(purpose, self.upgrade.target)
    }

    /// The place of the copy that pg_upgrade begins with.
    pub(super) fn place_of_copy(&self) -> Result<Place, Failure> {
        let purpose = if self.is_rehearsal {
            Purpose::RehearsalSource
        } else {
            Purpose::Upgrading
        };
        self.beside(purpose, self.upgrade.serving)
    }

    fn beside(&self, purpose: Purpose, major: u32) -> Result<Place, Failure> {
        let bin_dir = UpgradeData::of(&self.main.postgres).bin_dir_of(major)?;
        // In place, only pg_upgrade starts servers. They listen nowhere, but need a number.
        let port = self.upgrade.port.unwrap_or(self.section.listen.port);
        Ok(Place::beside(
            &self.config,
            &self.section,
            purpose,
            record::folder(&self.config),
            port,
            bin_dir,
        ))
    }

    /// The record of the target instance, which must belong to this generation.
    pub(super) fn record(&self) -> Result<TargetRecord, Failure> {
        let record =
            record::read(&self.config)?.filter(|record| record.generation == self.upgrade.generation);
        record.ok_or_else(|| transient!("the target instance is being rebuilt"))
    }

    /// Records a new copy of the data, which follows the copy `of`, or else the primary. Returns its identity.
    pub(super) fn record_copy(&self, stage: Stage, of: Option<Incarnation>) -> Result<Incarnation, Failure> {
        record::write(&self.config, self.upgrade.generation, stage, of.is_none(), of)
    }

    /// Whether the cluster knows this copy as the primary's target instance.
    pub(super) fn is_agreed(&self, copy: Incarnation) -> bool {
        self.upgrade
            .primary
            .as_ref()
            .is_some_and(|primary| primary.copy == copy)
    }

    /// Tells the cluster that the recorded copy is complete, unless it knows.
    pub(super) async fn announce(&self) -> Result<(), Failure> {
        let TargetRecord {
            generation, copy, of, ..
        } = self.record()?;
        let member = self.config.name.clone();
        if self.is_agreed(copy) || self.upgrade.standbys.get(&member) == Some(&copy) {
            return Ok(());
        }
        let step = match of {
            Some(of) => UpgradeRequest::StandbyReady { member, copy, of },
            None => {
                let Control {
                    system_id, timeline, ..
                } = control(&self.place()?.postgres()?).await?;
                UpgradeRequest::PrimaryReady(
                    TargetPrimary {
                        member,
                        system_id,
                        timeline,
                        copy,
                    },
                    generation,
                )
            }
        };
        self.handle.record_step(step).await
    }

    /// Gives another data directory the operator's settings.
    pub(super) async fn copy_settings(&self, other: &Postgres) -> Result<(), Failure> {
        let files = OperatorFiles(self.main.postgres.clone());
        let other = other.clone();
        blocking(move || files.lend(&other)).await
    }

    /// Starts the target instance unless it runs, as a standby if there is an upstream.
    pub(super) async fn start(
        &self,
        instance: &Auxiliary,
        upstream: Option<Upstream>,
    ) -> Result<(), Failure> {
        if instance.runs() {
            return Ok(());
        }
        self.copy_settings(&instance.ops.postgres).await?;
        self.copy_group_access().await?;
        instance.start(&self.settings, upstream.is_some(), upstream).await
    }

    /// Lets the group read the data of the stopped target instance, if it can read the member's own.
    pub(super) async fn copy_group_access(&self) -> Result<(), Failure> {
        let data = UpgradeData::of(&self.place()?.postgres()?);
        let main = self.main.postgres.clone();
        blocking(move || data.copy_group_access(&main)).await
    }

    /// Starts the stopped target instance once with the settings that it will serve with. `is_new`: pg_upgrade has just made it.
    pub(super) async fn try_start(&self, is_new: bool) -> Result<(), Failure> {
        let postgres = self.place()?.postgres()?;
        let version = self.upgrade.target;
        self.copy_settings(&postgres).await?;
        let conf = ServerConf {
            parameters: effective(&self.section, &self.config.scope, &self.settings, version).parameters,
            ..ServerConf::default()
        };
        postgres.conf().write(&conf).await?;
        let started = UpgradeData::of(&postgres).try_start(is_new).await;
        started.map_err(|why| {
            permanent!(
                "PostgreSQL {version} does not start with the settings of {}: {why}",
                self.config.name
            )
        })
    }

    /// Stops the target instance, and keeps its data.
    pub(super) async fn stop(&self, slot: &mut Option<Auxiliary>) -> Result<(), Failure> {
        self.handle
            .set_step("waiting for the target instance of the primary");
        if self.record().is_ok() {
            self.attach(slot).await?.stop().await?;
        }
        Ok(())
    }

    /// Stops the target instance and removes its data.
    pub(super) async fn discard(&self, slot: &mut Option<Auxiliary>) -> Result<(), Failure> {
        if let Some(why) = check::is_occupied(&self.config, &self.section) {
            return Err(Failure::Permanent(why));
        }
        record::remove(&self.config)?;
        self.handle.0.offer.send_replace(None);
        make_folder(&record::folder(&self.config))?;
        self.forget_differences()?;
        let old = cleanup::existing(&self.main, Purpose::Target);
        if slot.is_some() || old.has_data()? {
            cleanup::detach(&self.main, slot).await?;
        }
        old.remove_data().await?;
        cleanup::existing(&self.main, Purpose::Upgrading)
            .remove_data()
            .await
    }

    /// Writes restartpoints on both standbys of this node. A failure only makes their stop longer.
    pub(super) async fn checkpoint(&self, instance: Option<&mut Auxiliary>) {
        let written = match instance.map(|instance| instance.sessions(&self.main.postgres)) {
            Some((main, target)) => tokio::try_join!(main.checkpoint(), target.checkpoint()).map(drop),
            None => self.session.checkpoint().await,
        };
        if let Err(why) = written {
            tracing::debug!("could not write a restartpoint: {why}");
        }
    }
}

pub(super) async fn control(postgres: &Postgres) -> Result<Control, Failure> {
    let data = postgres.data();
    blocking(move || data.control()).await
}
