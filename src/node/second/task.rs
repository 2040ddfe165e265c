//! The task that keeps the second server as the agreed upgrade wants it.

use super::pass::Pass;
use super::server::{COPY, Place, SECOND};
use super::{InPlace, Second, Stage, blocking, folder, read_note, remove, second_id, system_id, text};
use crate::clock;
use crate::cluster::{Epoch, Facts, Incarnation, MemberName, Moment, Revision, Settings, State, Upgrade};
use crate::config::{Config, PostgresConfig};
use crate::decide::upgrade::{SecondDuty, second_duty};
use crate::node::postgres_ops::PostgresOps;
use crate::postgres::{Postgres, SecondData, Session};
use matriarch_raft::{Awaited, Latest};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;

/// Interval of the checks while an upgrade is under way.
const LOOK_EVERY: Duration = Duration::from_secs(1);
/// Interval of the standbys' restartpoints while the servers are to change places.
const WRITE_EVERY: Duration = Duration::from_millis(100);
/// Pause after a failure, ms; making a copy is a burden.
const RETRY_MS: u64 = 20_000;
/// Interval of the checks whether retired data has been kept for long enough, ms.
const RETIRED_EVERY_MS: u64 = 600_000;

/// Inputs of the task.
pub struct SecondTask {
    /// The handle that operations share.
    pub second: Second,
    /// The node file.
    pub config: watch::Receiver<Arc<Config>>,
    /// The agreed state.
    pub state: watch::Receiver<Arc<State>>,
    /// Its dynamic configuration.
    pub settings: watch::Receiver<Arc<Settings>>,
    /// What this node knows.
    pub facts: watch::Receiver<Option<Arc<Facts>>>,
}

/// What the second server is for: when that changes, the work for it is in vain.
#[derive(PartialEq, Eq)]
enum Purpose {
    /// To follow the primary, which this node became in this epoch.
    Lead(Revision, Epoch),
    /// To follow the second server with this copy of the data, if there is one already.
    Follow(Revision, Option<Incarnation>),
}

impl Purpose {
    fn of(state: &State, me: &MemberName) -> Option<Self> {
        let upgrade = state.upgrade.as_ref()?;
        Some(match state.primacy.held() {
            Some((holder, epoch)) if holder == me => Self::Lead(upgrade.since, epoch),
            _ => Self::Follow(upgrade.since, upgrade.leader.as_ref().map(|leader| leader.copy)),
        })
    }
}

/// That nothing of an upgrade is left here.
#[derive(Clone, Copy)]
struct Cleared {
    /// The epoch in which this node served then.
    serving: Option<Epoch>,
    /// When retired data is looked at again.
    until: Moment,
}

impl SecondTask {
    /// Runs until aborted.
    pub async fn run(mut self) {
        self.catch_up().await;
        let name = self.config.latest().name.clone();
        let mut cleared = None;
        loop {
            let state = self.state.latest_and_update();
            let purpose = Purpose::of(&state, &name);
            let is_switching =
                |state: &State| state.upgrade.as_ref().is_some_and(|upgrade| upgrade.switching);
            let work = async {
                let Some(upgrade) = &state.upgrade else {
                    return self.clear(&state, &mut cleared).await;
                };
                cleared = None;
                self.keep(upgrade, &state).await
            };
            let mut watched = self.state.clone();
            // What was begun for an upgrade ends with it, and with the primary beside which it was made.
            let done = tokio::select! {
                done = work => done,
                _ = watched.when(|state| Purpose::of(state, &name) != purpose) => continue,
            };
            if let Err(why) = done {
                tracing::warn!("second server: {why}");
                self.second.complain(Some(why));
                let is_other = watched.when(|now| {
                    Purpose::of(now, &name) != purpose || is_switching(now) != is_switching(&state)
                });
                let _ = tokio::time::timeout(Duration::from_millis(RETRY_MS), is_other).await;
                continue;
            }
            let pause = if is_switching(&state) {
                WRITE_EVERY
            } else {
                LOOK_EVERY
            };
            let _ = tokio::time::timeout(pause, self.state.changed()).await;
        }
    }

    /// Waits until this node knows what is agreed, if it has a second server: by an older state it would be removed, though it may have
    /// the data that counts.
    async fn catch_up(&mut self) {
        while folder(&self.config.latest().raft.data_dir)
            .try_exists()
            .unwrap_or(true)
        {
            if let Ok(orders) = self.second.orders()
                && let Some(revision) = orders.look().await
                && tokio::time::timeout(LOOK_EVERY, self.state.when(|state| state.revision >= revision))
                    .await
                    .is_ok()
            {
                return;
            }
            tokio::time::sleep(WRITE_EVERY).await;
        }
    }

    fn main(&self) -> Result<Option<(Arc<Config>, PostgresConfig, Postgres)>, String> {
        let config = self.config.latest();
        let Some(section) = config.postgresql.clone() else {
            return Ok(None);
        };
        let main = PostgresOps::check(&config, &section).map_err(|why| why.to_string())?;
        Ok(Some((config, section, main)))
    }

    /// Whether this node serves as primary now.
    fn serves(&self) -> bool {
        self.facts.latest().is_some_and(|facts| facts.gate_open)
    }

    async fn keep(&self, upgrade: &Upgrade, state: &Arc<State>) -> Result<(), String> {
        let Some((config, section, main)) = self.main()? else {
            return Ok(());
        };
        let session = Session::new(&main);
        let pass = Pass {
            second: self.second.clone(),
            config,
            section,
            settings: self.settings.latest(),
            upgrade: upgrade.clone(),
            main,
            session,
        };
        let mut server = self.second.0.server.lock().await;
        if self.state.latest().upgrade != state.upgrade || clock::now() < self.second.0.rests_until.latest() {
            // They have just changed places.
            return Ok(());
        }
        if let Some(second) = server.as_mut().filter(|_| !upgrade.switching) {
            second.close_sessions();
        }
        if pass.attach(&mut server, state).await? {
            // The servers are changing places here.
            return Ok(());
        }
        match second_duty(upgrade, state, &pass.config.name, self.serves()) {
            SecondDuty::Wait => Ok(()),
            SecondDuty::Lead => pass.lead(&mut server).await,
            SecondDuty::Follow => pass.follow(&mut server, state).await,
            SecondDuty::Vouch => pass.vouch(server.as_ref()).await,
            SecondDuty::WriteOut => pass.write_out(server.as_mut()).await,
            SecondDuty::Link => InPlace(pass).link(&mut server).await,
            SecondDuty::Discard => {
                self.second.0.status.send_replace(None);
                pass.discard(&mut server).await
            }
            SecondDuty::Conclude => InPlace(pass).conclude(&mut server).await,
        }?;
        self.second.complain(None);
        Ok(())
    }

    /// Clears away what an upgrade that is over has left: once, and again where this node begins to serve.
    async fn clear(&self, state: &State, cleared: &mut Option<Cleared>) -> Result<(), String> {
        let name = self.config.latest().name.clone();
        let held = state.primacy.held().filter(|(holder, _)| **holder == name);
        let serving = held.map(|(_, epoch)| epoch).filter(|_| self.serves());
        if cleared.is_some_and(|cleared| cleared.serving == serving && clock::now() < cleared.until) {
            return Ok(());
        }
        let Some((config, section, main)) = self.main()? else {
            return Ok(());
        };
        let dismissed = self.dismiss(state, (&config, &section), &main).await;
        // A primary allows changes of the schema again, also one that has only taken over.
        let replication = Session::new(&main).replication();
        if serving.is_some() && replication.is_published().await.map_err(text)? {
            for former in &state.superseded {
                replication.drop_copy_slots(*former).await.map_err(text)?;
            }
            replication.unsubscribe_all().await.map_err(text)?;
            replication.unpublish().await.map_err(text)?;
            tracing::info!("the upgrade has ended: the schema may be changed again");
        }
        dismissed?;
        let until = match blocking(move || SecondData::of(&main).remove_retired(clock::wall_ms())).await? {
            true => clock::now().plus(RETIRED_EVERY_MS),
            false => Moment(u64::MAX),
        };
        *cleared = Some(Cleared { serving, until });
        Ok(())
    }

    /// Stops the second server. Data that clients have used is kept for a day, any other is removed.
    async fn dismiss(
        &self,
        state: &State,
        (config, section): (&Config, &PostgresConfig),
        main: &Postgres,
    ) -> Result<(), String> {
        let dir = folder(&config.raft.data_dir);
        let mut server = self.second.0.server.lock().await;
        let beside = |suffix| {
            Place::beside(
                config,
                section,
                suffix,
                section.listen.port,
                SecondData::of(main).programs_dir(),
            )
        };
        // Without the folder, a directory of that name is not ours.
        if dir.exists() {
            let (place, data) = (beside(SECOND), beside(SECOND).postgres()?);
            let found = second_id(&data, main, state).await?;
            if found.is_some() && found == state.system_id && system_id(main).await? != found {
                return Err("it has the data that the cluster uses, which is not removed".to_owned());
            }
            match server.take() {
                Some(second) => second.leave().await?,
                None => place.attach().await?.leave().await?,
            }
            remove(&beside(COPY).postgres()?).await?;
            let note = read_note(&dir).map_err(text)?;
            let is_whole = note.is_some_and(|note| matches!(note.stage, Stage::Exchanged | Stage::Follows));
            // A control file that cannot be read may be that of the former version.
            let was_used = found.map_or(data.data().has_control_file(), |found| state.is_superseded(found));
            if is_whole && was_used {
                let main = SecondData::of(main);
                tracing::info!(
                    "the data of the other version is kept for a day, in {}",
                    main.retired_dir().display()
                );
                blocking(move || main.retire(&data)).await?;
            } else {
                remove(&data).await?;
            }
            let _ = std::fs::remove_dir_all(&dir);
            tracing::info!("the second server is gone");
        }
        self.second.0.found.send_replace(Some(0));
        self.second.0.status.send_replace(None);
        Ok(())
    }
}
