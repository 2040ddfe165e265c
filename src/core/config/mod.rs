//! The configuration: node file and environment, checked once, then immutable.
//!
//! ```text
//!  file or directory    PATRONI_* MATRIARCH_*          JSON of the dynamic configuration
//!          \                 /                                   |
//!        sources + yaml: one tree of texts with places      value::from_json
//!                      |                                         |
//!               survey (keys.rs): unknown, without effect, refused, wrong shape
//!                      |                                         |
//!      node_file, raft, postgresql  -- reader -->          settings
//!                      |                                         |
//!               relations between keys                           |
//!                      |                                         |
//!                   Config  ------------- effective -------------'--> what PostgreSQL is started with
//! ```
//!
//! Invariants:
//! - `keys.rs` is the only table of keys: checks, defaults, old names, variables and `configs/reference.yaml` follow it.
//!   It includes the rows that sections declare with their fields, and those of `cluster/settings_table.rs`.
//! - All problems are reported at once, each with its place, its key and a correction. A problem stops the node before anything
//!   is changed; a warning names what has no effect. Nothing is ignored silently.
//! - A setting that asks for more safety than is implemented is refused, never partly applied.
//! - Secrets do not show in `Debug`.
//!
//! Values keep their text, and the code that reads a key determines its type: `password: 0123` is a password, `hot_standby: on` a
//! boolean. Only `bootstrap.dcs` is typed by YAML's own rules (1.1, as in Patroni's library), because it becomes JSON that people
//! compare with Patroni's.
//!
//! Caveats: in a directory of files, a later file replaces lists of an earlier one as a whole; relative paths are relative to the
//! working directory of the program.

mod access;
mod allowlist;
mod amend;
mod backup;
mod bootstrap;
mod ciphers;
mod commands;
mod effective;
mod exposure;
mod gucs;
mod ignored_slots;
mod key_check;
mod keys;
mod log;
mod log_format;
mod methods;
mod migration;
mod migration_effects;
mod model;
mod node_file;
mod notify;
mod operator;
mod options;
mod permanent_slots;
mod postgresql;
mod problem;
mod proxy;
mod raft;
mod reader;
mod redaction;
#[cfg(test)]
mod reference;
mod relations;
mod releases;
mod reread;
mod restapi;
mod rotation;
mod seal;
mod secret;
mod settings;
mod size;
mod sources;
mod standby_cluster;
mod template;
#[cfg(test)]
mod tests;
mod units;
mod unmanaged;
mod value;
mod watchdog;
mod yaml;
mod yaml_errors;

pub use access::{AccessRule, AccessRules, PG_HBA, PG_IDENT, PROXY_ACCESS};
pub use allowlist::Allowed;
pub use amend::{
    NewParameters, amended, entity_tag, is_meant, new_parameters, with_daemons_keys, with_rotation,
};
pub use backup::{BackupConfig, FormerParameters, Retention, archive_method};
pub use bootstrap::{InitialConfig, KEPT_BY_PATRONI, founding, inherited_parameters};
pub use commands::{can_be_sealed, changed_commands, without_commands};
pub use effective::{
    APPLY_DELAY, Effective, SYNCHRONIZES_SLOTS, delays_replay, effective, overridden_settings,
};
pub use exposure::{ALLOW_PLAIN_HTTP, ALLOW_UNVERIFIED_SERVERS};
pub use gucs::is_unknown_to;
pub use keys::{PEER_PORT, POSTGRES_PORT, REST_PORT};
pub use log::Log;
pub use log_format::{LogField, LogFormat, LogPiece};
pub use migration::{Migration, MigrationOptions, SYNCHRONOUS_MODE, migration};
pub use model::{
    Authentication, Bootstrap, Config, Credentials, Listen, Login, PemContent, PemFile, Restore, Vip, VipRole,
};
pub use notify::{Haproxy, Notify, Pgbouncer, SocketAddress};
pub use operator::{Operator, OwnDaemon, operator};
pub use postgresql::PostgresConfig;
pub use problem::{Invalid, Problem};
pub use proxy::{MoveSessions, Proxy};
pub use raft::RaftConfig;
pub use redaction::{STARS, difference, private_part, shown_config, shown_parameter, without_words_of};
pub use relations::{check_delays, check_ttl, notes, risks, ttl_floor_ms};
pub use releases::{untested_version, version_warning};
pub use reread::{ReloadedConfig, reread};
pub use restapi::{Ctl, RestApi, TlsOptions, VerifyClient};
pub use rotation::NewPasswords;
pub use seal::{SealKeys, Sealed, changed_under_seal};
pub use secret::Secret;
pub use settings::{mistyped, settings};
pub use size::{check_growth, check_request_length, check_request_size};
pub use template::NodeTemplate;
pub use units::join as host_port;
pub use units::{address, boolean};
pub use watchdog::{RENEWED_MS, Watchdog, WatchdogMode, watchdog_timeout_s};

use std::collections::BTreeMap;
use std::path::Path;

/// Parses a duration such as `5`, `5s` or `2min` into whole seconds, rounded up.
pub fn seconds(text: &str) -> Option<u64> {
    units::duration_ms(text, Some(1_000)).map(|ms| ms.div_ceil(1_000))
}

/// A configuration and its warnings.
#[derive(Clone, Debug)]
pub struct Loaded {
    /// The configuration.
    pub config: Config,
    /// One line for each warning.
    pub warnings: Vec<String>,
    /// The settings that expose a password. Only a node that has run with them may use them.
    pub exposures: Vec<Problem>,
    /// The configuration as written, environment included, with secrets masked.
    pub shown: serde_json::Value,
    /// The secrets that are set, each with its key.
    pub secrets: Vec<(String, Vec<Secret>)>,
}

/// Reads a node file or directory and the environment.
///
/// # Errors
/// All problems that must be corrected before the node can start.
pub fn load(path: &Path, env: &BTreeMap<String, String>) -> Result<Loaded, Vec<Problem>> {
    let (loaded, problems) = load_all(path, env);
    match loaded {
        Some(loaded) if problems.is_empty() => Ok(loaded),
        _ => Err(problems),
    }
}

/// Converts any YAML value to JSON, by the rules for `bootstrap.dcs`; `source` names it in problems.
///
/// # Errors
/// It is not YAML, or more than one value.
pub fn json_of_yaml(source: &str, text: &str) -> Result<serde_json::Value, Problem> {
    let source: std::sync::Arc<str> = source.into();
    yaml::parse_any(&source, text).map(|node| node.json())
}

/// Like [`load`], but also returns the warnings if there are problems; the configuration is meaningless then.
pub fn load_all(path: &Path, env: &BTreeMap<String, String>) -> (Option<Loaded>, Vec<Problem>) {
    let written = match sources::read(path, env) {
        Ok(written) => written,
        Err(problems) => return (None, problems),
    };
    let mut reader = reader::Reader::new(written.root, "");
    reader.warnings = written.warnings;
    let config = node_file::read(&mut reader, path, env);
    let warnings = reader.warnings.iter().map(ToString::to_string).collect();
    let loaded = Loaded {
        exposures: exposure::exposures(&mut reader, &config),
        config,
        warnings,
        shown: redaction::shown(reader.root()),
        secrets: reader.all_secrets(),
    };
    (Some(loaded), reader.problems)
}
