//! What stands in the way of an upgrade on one node, and whether two versions hold the same rows.

use super::pass::Pass;
use super::server::{COPY, Place, SECOND};
use super::{blocking, folder, text};
use crate::cluster::OrderResponse;
use crate::cluster::OrderStatus;
use crate::config::{Config, PostgresConfig, effective};
use crate::decide::upgrade::is_next_version;
use crate::node::disk;
use crate::node::postgres_ops::PostgresOps;
use crate::postgres::{Obstacles, OperatorFiles, Postgres, SecondData, Session, Trial};
use serde_json::json;
use std::path::Path;

/// Memory that a second server needs, MiB: its shared buffers, and as much again for its processes.
const MEMORY_MIB: u64 = 256;
/// Room for two sets of catalogs and pg_upgrade's WAL, bytes for each millisecond of its work: both grow with the number of objects.
const BYTES_PER_MS: u64 = 32 << 10;
/// What an upgrade in place takes whatever the databases hold, ms.
const IN_PLACE_MS: u64 = 4_000;

/// Says what stands in the way, as a JSON document with the lists `blocks` and `notes`, and in place the `seconds` without a primary.
pub(super) async fn vet(ops: &PostgresOps, to: u32, in_place: bool) -> Result<OrderResponse, String> {
    let found = obstacles(
        (&ops.settings.config, &ops.settings.section),
        &ops.postgres,
        to,
        in_place,
    )
    .await?;
    let seconds = in_place.then(|| (IN_PLACE_MS + found.upgrade_ms).div_ceil(1_000));
    Ok(OrderResponse::json(
        OrderStatus::Done,
        json!({"blocks": found.blocks, "notes": found.notes, "seconds": seconds}).to_string(),
    ))
}

/// What stands in the way on this node.
pub(super) async fn obstacles(
    (config, section): (&Config, &PostgresConfig),
    main: &Postgres,
    to: u32,
    in_place: bool,
) -> Result<Obstacles, String> {
    is_next_version(main.version().major, to)?;
    let mut found = Session::new(main)
        .contents()
        .obstacles(to, in_place)
        .await
        .map_err(text)?;
    found.blocks.extend(is_occupied(config, section));
    if !in_place {
        found
            .blocks
            .extend(cannot_log_in(section, main).into_iter().chain(lacks_memory()));
    }
    let main = main.clone();
    blocking(move || {
        SecondData::of(&main).add_obstacles(to, &mut found)?;
        let dir = &main.setup().data_dir;
        let size = |name| disk::size_of(&dir.join(name)).unwrap_or(0);
        let copied = if in_place {
            2 * (size("pg_xact") + size("pg_multixact"))
        } else {
            size("")
        };
        found.blocks.extend(lacks_room(
            dir,
            copied + (IN_PLACE_MS + found.upgrade_ms) * BYTES_PER_MS,
            in_place,
        ));
        Ok(found)
    })
    .await
}

/// Has the other version read the operator's pg_hba.conf. A second server runs with rules of its own, and would first meet these when
/// it is too late.
pub(super) async fn try_rules(pass: &Pass) -> Result<(), String> {
    let (second, to) = (pass.place()?.postgres()?, pass.upgrade.to);
    pass.lend_settings(&second).await?;
    let mut setup = second.setup().clone();
    setup.custom_conf = Some(setup.data_dir.join(OperatorFiles::DIGEST));
    setup.config_dir.clone_from(&pass.section.config_dir);
    let trial = Trial {
        parameters: effective(&pass.section, &pass.config.scope, &pass.settings, to).parameters,
        ..Trial::default()
    };
    match second
        .renewed(setup)
        .start_check()
        .objections(&trial, &trial.parameters)
        .await
        .map(|found| found.hba)
    {
        Ok(Some(why)) => {
            return Err(format!(
                "PostgreSQL {to} would not start with the pg_hba.conf of {}: {why}",
                pass.config.name
            ));
        }
        Ok(None) => {}
        // A parameter that it refuses is left out at its start.
        Err(why) => tracing::warn!("pg_hba.conf could not be tried with PostgreSQL {to}: {why}"),
    }
    Ok(())
}

/// Names a directory of somebody else's where the upgrade would make its own.
pub(super) fn is_occupied(config: &Config, section: &PostgresConfig) -> Option<String> {
    let is_ours =
        |place: &Path| folder(&config.raft.data_dir).exists() || place.join(OperatorFiles::DIGEST).exists();
    let places = [SECOND, COPY].map(|suffix| Place::data_dir(section, suffix));
    let found = places.iter().find(|place| place.exists() && !is_ours(place))?;
    Some(format!(
        "{} exists, and the upgrade needs that name: move it away",
        found.display()
    ))
}

fn lacks_room(dir: &Path, needed: u64, in_place: bool) -> Option<String> {
    let free = disk::free_in(dir).filter(|free| *free < needed)?;
    let advice = if in_place { "" } else { "; --in-place needs little" };
    Some(format!(
        "the new version needs {} MiB beside {}, {} MiB are free{advice}",
        needed >> 20,
        dir.display(),
        free >> 20
    ))
}

fn lacks_memory() -> Option<String> {
    let all = std::fs::read_to_string("/proc/meminfo").ok()?;
    let line = all.lines().find_map(|line| line.strip_prefix("MemAvailable:"))?;
    let free_mib = line.split_whitespace().next()?.parse::<u64>().ok()? >> 10;
    (free_mib < MEMORY_MIB).then(|| format!("the second server needs {MEMORY_MIB} MiB of memory, {free_mib} MiB are available; --in-place needs none"))
}

/// Why the daemon could not log in to second servers, which trust nobody.
fn cannot_log_in(section: &PostgresConfig, main: &Postgres) -> Option<String> {
    let auth = &section.auth;
    let lacks = match (&auth.replication.password, &auth.superuser.password) {
        (None, _) => "replication",
        (_, None) if !SecondData::of(main).is_owned_by(&auth.superuser.username) => "superuser",
        _ => return None,
    };
    Some(format!(
        "postgresql.authentication.{lacks}.password: the second servers need one"
    ))
}

/// Compares all tables of the primary with those of its second server.
pub(super) async fn compare(ops: &PostgresOps) -> Result<OrderResponse, String> {
    let second = ops
        .second
        .take()
        .await?
        .as_ref()
        .map(|second| second.ops.session.contents());
    let second = second.ok_or("there is no second server here")?;
    let (tables, differ) = ops.session.contents().compare(&second).await.map_err(text)?;
    Ok(OrderResponse::json(
        OrderStatus::Done,
        json!({"tables": tables, "differ": differ}).to_string(),
    ))
}
