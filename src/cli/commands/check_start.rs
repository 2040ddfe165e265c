//! Checks settings that PostgreSQL reads only at its start, by a trial start without data.

use super::check::Findings;
use crate::cli::{CliError, block_on};
use crate::daemon::DaemonError;
use matriarch_core::config::{self, Config, PostgresConfig};
use matriarch_postgres::{Postgres, PostgresError, Trial, expand_members};
use std::collections::BTreeMap;

/// Tries the parameters and access rules of the file.
pub(super) fn start(findings: &mut Findings, config: &Config, section: &PostgresConfig, postgres: &Postgres) {
    let shared = &config.bootstrap.settings.postgresql;
    let first = &config.bootstrap.pg_hba;
    let files = [
        &section.pg_hba,
        &section.pg_ident,
        &shared.pg_hba,
        &shared.pg_ident,
    ];
    let has_no_parameters = section.parameters.is_empty() && shared.parameters.is_empty() && first.is_empty();
    if findings.has_unusable_tls || (has_no_parameters && files.iter().all(|file| file.is_none())) {
        return;
    }
    let work = async {
        let tried = tried(postgres, config, section).await;
        tried.map_err(|why| CliError::from(DaemonError::from(why)))
    };
    match block_on(work) {
        Ok(errors) => findings.errors.extend(errors),
        Err(why) => findings.notes.push(format!(
            "postgresql: could not run a trial start with these settings: {why}"
        )),
    }
}

async fn tried(
    postgres: &Postgres,
    config: &Config,
    section: &PostgresConfig,
) -> Result<Vec<String>, PostgresError> {
    let major = postgres.version().major;
    let mut effective = config::effective(section, &config.scope, &config.bootstrap.settings, major);
    let mut refused = postgres.start_check().validate(&effective.parameters).await?;
    effective.leave_out(&refused.iter().map(|one| (one.name.clone(), None)).collect());
    // `bootstrap.pg_hba` is appended to the `pg_hba.conf` that initdb writes, so it is tried alone.
    let (key, hba) = match effective.pg_hba {
        None if !config.bootstrap.pg_hba.is_empty() && !postgres.data().has_control_file() => {
            ("bootstrap.pg_hba", Some(config.bootstrap.pg_hba.clone()))
        }
        hba => (
            "postgresql.pg_hba",
            hba.map(|lines| expand_members(&lines, [&section.connect.host], &Default::default())),
        ),
    };
    let trial = Trial {
        parameters: effective.parameters,
        hba,
        ident: effective.pg_ident,
        from_nothing: true,
        ..Trial::default()
    };
    let found = postgres
        .start_check()
        .objections(&trial, &BTreeMap::new())
        .await?;
    refused.extend(found.parameters);
    let parameters = refused
        .into_iter()
        .map(|one| format!("postgresql.parameters.{}: {}", one.name, one.why));
    let files = [(key, found.hba), ("postgresql.pg_ident", found.ident)];
    let files = files
        .into_iter()
        .filter_map(|(key, why)| Some(format!("{key}: {}", why?)));
    Ok(parameters.chain(files).collect())
}
