//! Writes PostgreSQL's configuration files.

use super::syntax;
use crate::{Postgres, PostgresError, ServerConf, Setup, files};
use matriarch_core::cluster::waits_for_standbys;
use std::collections::BTreeMap;
use std::path::PathBuf;

const HEAD: &str = "# Written by Matriarch, which overwrites it; change the node file instead.\n";
/// The cluster agrees on the synchronous standbys, so ALTER SYSTEM must not override them.
const NAMES: &str = "synchronous_standby_names";
const RESTARTS: &str = "restart_after_crash";
const COMMITS: &str = "synchronous_commit";
const BASE: &str = "postgresql.base.conf";
/// Recovery parameters that Matriarch manages: a value from ALTER SYSTEM or pg_basebackup would override its file.
pub(super) const RECOVERY: [&str; 13] = [
    "archive_cleanup_command",
    "primary_conninfo",
    "primary_slot_name",
    "recovery_end_command",
    "recovery_target",
    "recovery_target_action",
    "recovery_target_inclusive",
    "recovery_target_lsn",
    "recovery_target_name",
    "recovery_target_time",
    "recovery_target_timeline",
    "recovery_target_xid",
    "restore_command",
];

/// The configuration files of the server.
#[derive(Clone)]
pub struct ConfFiles {
    pub(crate) postgres: Postgres,
}

impl ConfFiles {
    /// Writes postgresql.conf, pg_hba.conf, pg_ident.conf, the password file and the marker. Returns whether a file that the
    /// server reads has changed.
    pub async fn write(&self, conf: &ServerConf) -> Result<bool, PostgresError> {
        let conf = conf.clone();
        let write = move |postgres: &Postgres| postgres.conf().write_now(&conf);
        self.postgres.blocking(write).await
    }

    fn write_now(&self, conf: &ServerConf) -> Result<bool, PostgresError> {
        let setup = self.postgres.setup();
        let owner = self.postgres.owner();
        let config = &setup.config_dir;
        check_names(conf.parameters.keys().chain(conf.recovery.keys()))?;
        setup.write_pgpass(owner)?;
        self.postgres.data().ensure_marker()?;
        self.postgres.wal().release_timelines()?;
        self.restore()?;
        let main = setup.main_conf();
        let base = config.join(BASE);
        if !files::exists(&base) && files::read(&main)?.is_some_and(|text| !text.starts_with(HEAD)) {
            files::rename(&main, &base)?;
        }
        let custom = setup.custom_conf.as_ref();
        let included = include_line(custom, files::exists(&base));
        let theirs =
            syntax::settings(&custom.map_or(base, |custom| config.join(custom)), 0).unwrap_or_default();
        let commits = theirs
            .iter()
            .rfind(|setting| setting.name == COMMITS)
            .map(syntax::Setting::value);
        let main_text = self.main_text(conf, &included, commits.as_deref());
        let mut changed = files::replace_changed(&main, &main_text, owner)?;
        for (name, lines) in [("pg_hba.conf", &conf.hba), ("pg_ident.conf", &conf.ident)] {
            if let Some(lines) = lines {
                let original = config.join(format!("{name}.orig"));
                if let Some(text) = files::read_bytes(&config.join(name))?
                    && !text.starts_with(HEAD.as_bytes())
                    && !files::exists(&original)
                {
                    files::replace(&original, &text, owner)?;
                }
                changed |=
                    files::replace_changed(&config.join(name), format!("{HEAD}{}", lines_of(lines)), owner)?;
            }
        }
        let auto = setup.data_dir.join("postgresql.auto.conf");
        if let Some(bytes) = files::read_bytes(&auto)? {
            let text = String::from_utf8_lossy(&bytes);
            let mut kept = syntax::without(&bytes, &managed_parameters(conf, syntax::word(&text, COMMITS)));
            let altered = syntax::values(&text);
            for (name, before) in conf
                .refused
                .iter()
                .filter(|(name, _)| altered.contains_key(*name))
            {
                if let Some(before) = before {
                    kept.extend(syntax::line(name, before).bytes());
                }
            }
            changed |= files::replace_changed(&auto, &kept, owner)?;
        }
        self.back_up()?;
        Ok(changed)
    }

    /// Appends the lines of `bootstrap.pg_hba` to the pg_hba.conf that initdb wrote.
    pub fn append_hba(&self, lines: &[String]) -> Result<(), PostgresError> {
        let path = self.postgres.setup().config_dir.join("pg_hba.conf");
        let mut text = files::read_bytes(&path)?.unwrap_or_default();
        if !text.is_empty() && !text.ends_with(b"\n") {
            text.push(b'\n');
        }
        text.extend(lines_of(lines).bytes());
        files::replace_changed(&path, &text, self.postgres.owner()).map(|_| ())
    }

    /// Whether Patroni has written postgresql.conf last; blocking.
    pub fn is_patronis(&self) -> bool {
        let text = files::read(&self.postgres.setup().main_conf()).ok().flatten();
        text.is_some_and(|text| {
            text.lines()
                .take(2)
                .any(|line| line.contains("overwritten by Patroni"))
        })
    }

    /// The parameters that postgresql.conf and its included files set, if neither Matriarch nor Patroni manages that file; blocking.
    ///
    /// # Errors
    /// A file cannot be read.
    pub fn unmanaged_parameters(&self) -> Result<Option<BTreeMap<String, String>>, PostgresError> {
        let main = self.postgres.setup().main_conf();
        if self.is_patronis() || files::read(&main)?.is_none_or(|text| text.starts_with(HEAD)) {
            return Ok(None);
        }
        let settings = syntax::settings(&main, 0)?.into_iter();
        Ok(Some(
            settings
                .map(|setting| (setting.name.clone(), setting.value()))
                .collect(),
        ))
    }

    /// The operator's configuration file, also before postgresql.conf includes it.
    pub(crate) fn operators_conf(&self) -> Result<Option<PathBuf>, PostgresError> {
        let setup = self.postgres.setup();
        let base = setup.config_dir.join(BASE);
        let main = setup.main_conf();
        if let Some(custom) = &setup.custom_conf {
            return Ok(Some(setup.config_dir.join(custom)));
        }
        if files::exists(&base) {
            return Ok(Some(base));
        }
        let is_theirs = files::read(&main)?.is_some_and(|text| !text.starts_with(HEAD));
        Ok(is_theirs.then_some(main))
    }

    /// `commits` is the value of `synchronous_commit` in the included file.
    fn main_text(&self, conf: &ServerConf, include: &str, commits: Option<&str>) -> String {
        let setup = self.postgres.setup();
        let mut parameters = conf.parameters.clone();
        if let Some(names) = &conf.names {
            parameters.insert(NAMES.to_owned(), names.clone());
            // The operator's file was written without synchronous standbys in mind.
            if !commits.is_some_and(waits_for_standbys) {
                parameters
                    .entry(COMMITS.to_owned())
                    .or_insert_with(|| "on".to_owned());
            }
        }
        let mut default = |name: &str, value: String| {
            parameters.entry(name.to_owned()).or_insert(value);
        };
        default("listen_addresses", setup.listen_addresses.clone());
        default("port", setup.port.to_string());
        default("cluster_name", setup.scope.clone());
        // Without these files, the included file may name others.
        for (parameter, name, lines) in [
            ("hba_file", "pg_hba.conf", &conf.hba),
            ("ident_file", "pg_ident.conf", &conf.ident),
        ] {
            let path = setup.config_dir.join(name);
            if lines.is_some() || files::exists(&path) {
                default(parameter, path.to_string_lossy().into_owned());
            }
        }
        let server = syntax::lines(&parameters);
        let recovery = syntax::lines(&recovery(setup, conf));
        // Before the included file, which may set it.
        let origins = origins(&parameters, self.postgres.version().major)
            .map(|(name, value)| syntax::line(name, value))
            .unwrap_or_default();
        let hold = match &conf.hold_settings {
            Some(file) => format!("include_if_exists {}\n", syntax::quote(&file.to_string_lossy())),
            None => String::new(),
        };
        format!("{HEAD}{origins}{include}\n{server}{hold}\n# Recovery\n{recovery}")
    }
}

/// The default of `max_active_replication_origins`. Before version 18, `max_replication_slots` was that limit, and a server whose data
/// has more origins does not start. A major upgrade leaves one for each database.
pub(crate) fn origins(parameters: &BTreeMap<String, String>, major: u32) -> Option<(&'static str, &str)> {
    let slots = parameters.get("max_replication_slots")?;
    (major >= 18 && slots.parse().is_ok_and(|slots: u32| slots > 10))
        .then_some(("max_active_replication_origins", slots.as_str()))
}

/// Refuses a name that would add anything but one setting to a configuration file.
pub(super) fn check_names<'a>(mut names: impl Iterator<Item = &'a String>) -> Result<(), PostgresError> {
    match names.find(|name| !syntax::is_name(name)) {
        None => Ok(()),
        Some(name) => Err(PostgresError::Misconfigured(format!(
            "postgresql.parameters: invalid parameter name '{}'",
            name.escape_default()
        ))),
    }
}

/// The line that includes the operator's configuration file.
fn include_line(custom: Option<&PathBuf>, based: bool) -> String {
    match custom {
        Some(custom) => format!("include {}\n", syntax::quote(&custom.to_string_lossy())),
        None if based => format!("include '{BASE}'\n"),
        None => String::new(),
    }
}

/// The included file may set recovery targets, so each of them is set here, if only to an empty value.
fn recovery(setup: &Setup, conf: &ServerConf) -> BTreeMap<String, String> {
    const TARGETS: [&str; 5] = [
        "recovery_target",
        "recovery_target_lsn",
        "recovery_target_name",
        "recovery_target_time",
        "recovery_target_xid",
    ];
    // Beside a target, PostgreSQL refuses even an empty one.
    let has_target = TARGETS.iter().any(|name| conf.recovery.contains_key(*name));
    let mut all = BTreeMap::new();
    if !has_target {
        all.extend(TARGETS.map(|name| (name.to_owned(), String::new())));
    }
    all.insert("recovery_target_timeline".to_owned(), "latest".to_owned());
    all.extend(conf.recovery.clone());
    let upstream = conf.upstream.as_ref();
    let conninfo = upstream.map(|up| setup.standby_conninfo(up));
    let slot = upstream.and_then(|up| up.slot.clone());
    all.insert("primary_conninfo".to_owned(), conninfo.unwrap_or_default());
    all.insert("primary_slot_name".to_owned(), slot.unwrap_or_default());
    all
}

/// The parameters that ALTER SYSTEM may not set; `commits` is the value that it gave to `synchronous_commit`.
fn managed_parameters<'a>(conf: &'a ServerConf, commits: Option<&str>) -> Vec<&'a str> {
    let waits = conf.names.is_some();
    let names = waits.then_some(NAMES);
    let weak = waits && commits.is_some_and(|commits| !waits_for_standbys(commits));
    let ours = RECOVERY
        .into_iter()
        .chain([RESTARTS, matriarch_core::cluster::ClusterInfo::PARAMETER])
        .chain(names);
    let refused = conf.refused.keys().map(String::as_str);
    ours.chain(weak.then_some(COMMITS)).chain(refused).collect()
}

pub(super) fn lines_of(lines: &[String]) -> String {
    lines
        .iter()
        .map(|line| format!("{}\n", line.trim_end()))
        .collect()
}
