//! The obstacles to an upgrade on one node.

use super::TargetHandle;
use super::record::folder;
use super::target::Target;
use matriarch_core::cluster::{
    Failure, RequestResult, ResultCode, Settings, Upgrade, UpgradePhase, permanent,
};
use matriarch_core::config::{Config, PostgresConfig, effective, untested_version};
use matriarch_watch::Latest;
use std::collections::BTreeMap;
use std::sync::Arc;

use crate::node::disk;
use crate::node::operations::blocking;
use crate::node::postgres_ops::PostgresOps;
use matriarch_core::procedure::upgrade::check_versions;
use matriarch_core::procedure::upgrade::responses::{Check, Consent};
use matriarch_postgres::{
    ChangedCollation, DataDirs, Obstacles, OperatorFiles, Postgres, Purpose, Session, Trial, UpgradeData,
    tablespaces,
};
use serde_json::json;
use std::path::Path;

/// Memory that a target instance needs, MiB: its shared buffers, and as much again for its processes.
const MEMORY_MIB: u64 = 256;
/// Room for two sets of catalogs and pg_upgrade's WAL, bytes for each millisecond of its work: both grow with the number of objects.
const BYTES_PER_MS: u64 = 32 << 10;
/// What an upgrade in place takes whatever the databases hold, ms.
const IN_PLACE_MS: u64 = 4_000;

/// Responds with a [`Check`].
pub(super) async fn check(
    ops: &PostgresOps,
    settings: &Arc<Settings>,
    to: u32,
    in_place: bool,
) -> Result<RequestResult, Failure> {
    let mut found = obstacles(ops, to, in_place).await?;
    let state = ops.target.requests()?.state().latest();
    let is_member = |name: &&String| {
        state
            .members
            .keys()
            .any(|member| name.split(" (").next() == Some(member.as_str()))
    };
    for name in found.followers.iter().filter(|name| !is_member(name)) {
        let text = format!(
            "\"{name}\" streams WAL from this server and is not a member; it receives none after the cutover. \
             Hint: set it up again for the new version"
        );
        found.consents.push((Obstacles::FOLLOWERS, text));
    }
    let own = &ops.settings.section.connect.host;
    let servers = state
        .members
        .values()
        .filter_map(|member| member.info.postgres.as_ref());
    if !in_place && servers.filter(|server| server.host == *own).count() > 1 {
        found.blocks.push(format!(
            "several members have the address {own}, but their target instances need the same port. Hint: use --in-place"
        ));
    }
    if ops.postgres.version().major < 19
        && to >= 19
        && settings
            .postgresql
            .parameters
            .contains_key("max_locks_per_transaction")
    {
        let note = "from PostgreSQL 19 on, max_locks_per_transaction must be twice as high for as many locks. \
             Hint: double it before the upgrade";
        found.notes.push(note.to_owned());
    }
    if found.blocks.is_empty() && state.primacy.holder() == Some(&ops.settings.config.name) {
        let _alone = ops.target.0.rehearsal.lock().await;
        let upgrade = Upgrade {
            phase: UpgradePhase::Prepare,
            generation: state.revision,
            serving: ops.postgres.version().major,
            target: to,
            port: None,
            primary: None,
            standbys: BTreeMap::new(),
            error: None,
            reserved: state.reserved,
            consents: None,
            accepted_tables: Vec::new(),
        };
        let scratch = Target {
            handle: TargetHandle::default(),
            is_rehearsal: true,
            ..Target::new(ops, upgrade, settings.clone())
        };
        scratch.remove_scratch().await?;
        let rehearsed = Box::pin(scratch.rehearse(in_place)).await;
        scratch.remove_scratch().await?;
        match rehearsed {
            Ok(changed) => {
                let note =
                    |it| format!("{it}, so all indexes of that database are rebuilt in the new version");
                found.notes.extend(changed.iter().map(note));
            }
            Err(why) => found.blocks.push(format!(
                "a rehearsal with the schema of this cluster failed: {why}"
            )),
        }
    }
    let consent = |(name, text): (&str, String)| Consent {
        name: name.to_owned(),
        text,
    };
    let check = Check {
        blocks: found.blocks,
        consents: found.consents.into_iter().map(consent).collect(),
        notes: found.notes,
        seconds: in_place.then(|| (IN_PLACE_MS + found.upgrade_ms).div_ceil(1_000)),
    };
    Ok(RequestResult::json(ResultCode::Done, json!(check).to_string()))
}

impl Target {
    /// Upgrades a scratch instance that has the primary's schema and no rows, by the same steps as the real data.
    async fn rehearse(&self, in_place: bool) -> Result<Vec<ChangedCollation>, Failure> {
        let old = self.place_of_copy()?;
        let new = self.place()?;
        let options = || vec!["--no-sync".to_owned()];
        tokio::try_join!(self.initdb(&old, options()), self.initdb(&new, options()))?;
        validate_hba(self).await?;
        let postgres = old.postgres()?;
        postgres
            .conf()
            .write(&self.conf_of(&old, &postgres).await?)
            .await?;
        let copy = UpgradeData::of(&postgres);
        copy.copy_schema(&self.main.postgres).await?;
        let before = if in_place {
            None
        } else {
            Some(Box::pin(copy.schemas()).await?)
        };
        let collations = self.session.contents().collations(self.upgrade.serving).await?;
        let step = "rehearsing pg_upgrade with an empty copy of the schema";
        let changed = self.upgrade_copy(step, &collations, in_place).await?;
        if let Some(before) = before {
            let after = Box::pin(UpgradeData::of(&new.postgres()?).schemas()).await?;
            before.require_preserved(&after, (self.upgrade.serving, self.upgrade.target))?;
        }
        Ok(changed)
    }

    async fn remove_scratch(&self) -> Result<(), Failure> {
        self.place_of_copy()?.remove_data().await?;
        self.place()?.remove_data().await
    }
}

/// The obstacles on this node.
pub(super) async fn obstacles(ops: &PostgresOps, to: u32, in_place: bool) -> Result<Obstacles, Failure> {
    let config = &ops.settings.config;
    let section = &ops.settings.section;
    let main = &ops.postgres;
    check_versions(main.version().major, to).map_err(Failure::permanent)?;
    let mut found = Session::new(main).contents().obstacles(to, in_place).await?;
    found.blocks.extend(is_occupied(config, section));
    if let Ok(repository) = ops.repository() {
        found.blocks.extend(
            repository
                .check_version(to)
                .await
                .err()
                .map(|why| why.to_string()),
        );
    }
    if let Some(why) = untested_version(to) {
        let mut setup = main.setup().clone();
        setup.bin_dir = Some(UpgradeData::of(main).bin_dir_of(to)?);
        setup.data_dir = setup.data_dir.join(".rehearsal-new");
        found.blocks.extend(
            Postgres::new(setup)?
                .self_test()
                .await
                .err()
                .map(|why| why.to_string()),
        );
        if in_place {
            &mut found.blocks
        } else {
            &mut found.notes
        }
        .push(why);
    }
    if !in_place {
        found
            .blocks
            .extend(cannot_log_in(section, main).into_iter().chain(lacks_memory()));
    }
    let main = main.clone();
    blocking(move || {
        UpgradeData::of(&main).add_obstacles(to, &mut found)?;
        let dir = &main.setup().data_dir;
        let size = |name| disk::size_of(&dir.join(name)).unwrap_or(0);
        let copied = if in_place {
            2 * (size("pg_xact") + size("pg_multixact"))
        } else {
            size("")
        };
        found.blocks.extend(lacks_space(
            dir,
            copied + (IN_PLACE_MS + found.upgrade_ms) * BYTES_PER_MS,
            in_place,
        ));
        if !in_place {
            for (_, place) in &tablespaces(dir) {
                found.blocks.extend(lacks_space(
                    Path::new(place),
                    disk::size_of(Path::new(place)).unwrap_or(0),
                    in_place,
                ));
            }
        }
        Ok(found)
    })
    .await
}

/// Has the other version read the operator's pg_hba.conf. A target instance runs with rules of its own, and would first meet these when
/// it is too late.
pub(super) async fn validate_hba(target: &Target) -> Result<(), Failure> {
    let instance = target.place()?.postgres()?;
    let to = target.upgrade.target;
    target.copy_settings(&instance).await?;
    let mut setup = instance.setup().clone();
    setup.custom_conf = Some(setup.data_dir.join(OperatorFiles::DIGEST));
    setup.config_dir.clone_from(&target.section.config_dir);
    let trial = Trial {
        parameters: effective(&target.section, &target.config.scope, &target.settings, to).parameters,
        ..Trial::default()
    };
    match instance
        .renewed(setup)
        .start_check()
        .objections(&trial, &trial.parameters)
        .await
        .map(|found| found.hba)
    {
        Ok(Some(why)) => {
            return Err(permanent!(
                "PostgreSQL {to} would not start with the pg_hba.conf of {}: {why}",
                target.config.name
            ));
        }
        Ok(None) => {}
        // A parameter that it refuses is left out at its start.
        Err(why) => tracing::warn!("could not validate pg_hba.conf with PostgreSQL {to}: {why}"),
    }
    Ok(())
}

/// Names an unrelated directory where the upgrade would make its own.
pub(super) fn is_occupied(config: &Config, section: &PostgresConfig) -> Option<String> {
    let is_ours = |place: &Path| folder(config).exists() || place.join(OperatorFiles::DIGEST).exists();
    let dirs = DataDirs::new(&section.data_dir, &config.scope, config.name.as_str());
    let places = [Purpose::Target, Purpose::Upgrading].map(|purpose| dirs.place(purpose).path().to_owned());
    let found = places.iter().find(|place| place.exists() && !is_ours(place))?;
    Some(format!(
        "{} already exists, and the upgrade needs that path. Hint: move it away",
        found.display()
    ))
}

fn lacks_space(dir: &Path, needed: u64, in_place: bool) -> Option<String> {
    let free = disk::free_in(dir).filter(|free| *free < needed)?;
    let advice = if in_place {
        ""
    } else {
        ". Hint: --in-place needs much less space"
    };
    Some(format!(
        "not enough disk space: the new version needs {} MiB next to {}, but {} MiB are free{advice}",
        needed >> 20,
        dir.display(),
        free >> 20
    ))
}

fn lacks_memory() -> Option<String> {
    let free_mib = matriarch_base::proc::available_memory()? >> 20;
    (free_mib < MEMORY_MIB).then(|| {
        format!(
            "not enough memory: the target instance needs {MEMORY_MIB} MiB, but {free_mib} MiB \
     are available. Hint: --in-place does not run a target instance"
        )
    })
}

/// Why the daemon could not log in to target instances, which do not use `trust` authentication.
fn cannot_log_in(section: &PostgresConfig, main: &Postgres) -> Option<String> {
    let auth = &section.auth;
    let lacks = match (&auth.replication.password, &auth.superuser.password) {
        (None, _) => "replication",
        (_, None) if !UpgradeData::of(main).is_owned_by(&auth.superuser.username) => "superuser",
        _ => return None,
    };
    Some(format!(
        "postgresql.authentication.{lacks}.password is not set. Hint: target instances require password \
         authentication; set it in the node file"
    ))
}
