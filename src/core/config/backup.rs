//! Reads the section `backup:`, and derives pgBackRest's configuration file and PostgreSQL's archive settings from it.

use super::postgresql::PostgresConfig;
use super::reader::Reader;
use super::secret::Secret;
use crate::cluster::{RecoveryTarget, Repo, Settings};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

/// The `archive_command` that discards WAL, with which archiving can begin later without a restart.
const NO_ARCHIVE: &str = "/bin/true";
/// The ends of the names of pgBackRest's options that hold secrets.
const SECRET: [&str; 5] = ["-key", "-pass", "-passphrase", "-secret", "-token"];
/// The prefixes of parameters that suit only the machine that had them, besides those that describe it.
const OF_MACHINE: [&str; 5] = [
    "archive_",
    "huge_page",
    "min_dynamic_shared_memory",
    "shared_buffers",
    "ssl",
];
const DEFAULT_OPTIONS: [(&str, &str); 7] = [
    ("compress-type", "zst"),
    ("expire-auto", "n"),
    ("log-level-console", "off"),
    ("log-level-file", "off"),
    ("log-level-stderr", "warn"),
    ("repo1-bundle", "y"),
    ("start-fast", "y"),
];

/// `backup:`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct BackupConfig {
    /// A directory, or `s3://bucket/path`.
    pub repository: String,
    /// The same for the second repository.
    pub second: Option<String>,
    /// The name of the cluster in the repository.
    pub stanza: String,
    /// The pgBackRest executable.
    pub binary: PathBuf,
    /// The directory of the generated files and of the sockets of restored copies. It is beside the password file, which PostgreSQL's user
    /// can read.
    pub dir: PathBuf,
    /// The directory in which restored copies are made; `None` for the default.
    pub copy_dir: Option<PathBuf>,
    /// The global options of pgBackRest, without secrets.
    pub options: BTreeMap<String, String>,
    /// Those that are secret.
    pub secrets: BTreeMap<String, Secret>,
    /// The local time of day from which the intervals count, milliseconds after midnight.
    pub start_ms: u64,
    /// The interval of backups, milliseconds; 0 for none.
    pub interval_ms: u64,
    /// The interval of full backups, milliseconds; 0 for none.
    pub full_interval_ms: u64,
    /// The interval of restore tests, milliseconds; 0 for none.
    pub test_interval_ms: u64,
    /// The number of full backups to keep, if the operator has chosen one.
    pub retention_full: Option<u32>,
}

/// Which full backups are kept, with the backups and the WAL that depend on them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Retention {
    /// So many.
    Count(u32),
    /// Those that a recovery to any time in so many days needs.
    Days(u32),
}

/// The parameters of a primary that neither its backup nor the dynamic configuration holds. They are saved in the repository.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct FormerParameters {
    /// Those of its node file, and of configuration files outside of the data directory.
    pub values: BTreeMap<String, String>,
    /// Whether it is known to have preloaded no library, from any file. Only such a library starts background workers by itself.
    pub has_no_libraries: bool,
    /// Those of its node file; version 0.10.0 saved none.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub access_rules: super::AccessRules,
    /// See [`Settings::sealed_digest`].
    #[serde(skip_serializing_if = "String::is_empty")]
    pub sealed_digest: String,
}

impl FormerParameters {
    /// The parameters that suit any machine, and the names of the others.
    pub fn split(&self) -> (BTreeMap<String, String>, Vec<String>) {
        let given = self.values.clone().into_iter().filter(|(name, _)| {
            super::gucs::controlled(name).is_none()
                && super::gucs::reserved(name).is_none()
                && !["archive_command", "archive_library", "archive_mode"].contains(&name.as_str())
        });
        let (others, portable): (BTreeMap<_, _>, _) = given.partition(|(name, _)| {
            super::unmanaged::is_local(name) || OF_MACHINE.iter().any(|it| name.starts_with(it))
        });
        (portable, others.into_keys().collect())
    }

    /// The dynamic configuration of a cluster that is created from the primary's backup; `None` if `config` is not a JSON object. It is
    /// `isolated` unless nothing would run by itself, because the end of that takes a restart.
    pub fn isolate(&self, config: &str) -> Option<String> {
        let mut keys: serde_json::Map<String, serde_json::Value> = serde_json::from_str(config).ok()?;
        let has = |key: &str| {
            keys.get("postgresql")
                .is_some_and(|section| section.get(key).is_some())
        };
        if !self.has_no_libraries
            || ["callbacks", "pre_promote", "before_stop", "recovery_conf"]
                .into_iter()
                .any(has)
        {
            keys.insert("isolated".to_owned(), true.into());
        }
        Some(serde_json::Value::Object(keys).to_string())
    }
}

impl BackupConfig {
    /// The repositories that are configured.
    pub fn repos(&self) -> impl Iterator<Item = Repo> + use<> {
        Repo::ALL.into_iter().take(1 + usize::from(self.second.is_some()))
    }

    /// The repositories that are used. The only one cannot be detached.
    pub fn attached(&self, detached: Option<Repo>) -> Vec<Repo> {
        if self.second.is_none() {
            return self.repos().collect();
        }
        self.repos().filter(|repo| Some(*repo) != detached).collect()
    }

    /// A repository and the stanza, for display and comparison.
    pub fn identity(&self, repo: Repo) -> String {
        let place = match repo {
            Repo::First => &self.repository,
            Repo::Second => self.second.as_deref().unwrap_or("repo2"),
        };
        format!("{place} (stanza {})", self.stanza)
    }

    /// Whether the cluster must not write to the repositories.
    pub fn is_suspended(&self, settings: &Settings) -> bool {
        self.repos().any(|repo| settings.suspends(&self.identity(repo)))
    }

    /// An option of one repository, by its name without the prefix.
    fn option(&self, repo: Repo, name: &str) -> Option<&str> {
        self.options.get(&format!("{repo}-{name}")).map(String::as_str)
    }

    /// The directory of a repository that is in the local file system.
    pub fn directory(&self, repo: Repo) -> Option<&str> {
        match self.option(repo, "type") {
            None | Some("posix" | "cifs") => self.option(repo, "path"),
            Some(_) => None,
        }
    }

    /// The retention that the operator has chosen for a repository.
    pub fn retention(&self, repo: Repo) -> Option<Retention> {
        match self.option(repo, "retention-full").and_then(|it| it.parse().ok()) {
            Some(days) if self.option(repo, "retention-full-type") == Some("time") => {
                Some(Retention::Days(days))
            }
            count => count.or(self.retention_full).map(Retention::Count),
        }
    }

    /// The global sections of pgBackRest's configuration file for these repositories. `archive-async` applies only to `archive-push`:
    /// several servers and the daemon fetch WAL at a time, and would share one spool.
    pub fn global_sections(&self, repos: &[Repo]) -> String {
        let paths =
            ["lock", "spool"].map(|name| (format!("{name}-path"), self.dir.join(name).display().to_string()));
        let mut options = BTreeMap::from(paths);
        options.extend(self.options.clone());
        options.extend(
            self.secrets
                .iter()
                .map(|(name, it)| (name.clone(), it.reveal().to_owned())),
        );
        options.retain(|name, _| {
            repo_option(name).is_none_or(|(of, _)| of.is_some_and(|of| repos.contains(&of)))
        });
        // While one of two repositories fails, the background process can end without an answer for the requested file. The archiver would
        // wait a minute for it, three times.
        let is_impatient = self.second.is_some() && !options.contains_key("archive-timeout");
        let timeout = if is_impatient { "archive-timeout=15\n" } else { "" };
        let push = options
            .remove("archive-async")
            .map(|it| format!("\n[global:archive-push]\narchive-async={it}\n{timeout}"));
        let lines = options.iter().map(|(name, value)| format!("{name}={value}\n"));
        ["[global]\n".to_owned()]
            .into_iter()
            .chain(lines)
            .chain(push)
            .collect()
    }

    /// The dynamic configuration with which a cluster is created from the repository; `None` if `config` is not a JSON object.
    pub fn suspend(&self, config: &str) -> Option<String> {
        let mut keys: serde_json::Map<String, serde_json::Value> = serde_json::from_str(config).ok()?;
        keys.remove("pause");
        keys.remove("drained");
        keys.remove("backup_detached");
        keys.insert("backup_suspended".to_owned(), self.identity(Repo::First).into());
        Some(serde_json::Value::Object(keys).to_string())
    }

    /// The generated configuration file for all repositories that are used, or for one alone.
    pub fn file(&self, only: Option<Repo>) -> PathBuf {
        match only {
            Some(repo) if self.second.is_some() => self.dir.join(format!("{repo}.conf")),
            _ => self.dir.join("pgbackrest.conf"),
        }
    }

    /// The arguments that every call of pgBackRest begins with.
    pub fn arguments(&self, only: Option<Repo>) -> [String; 2] {
        [
            format!("--config={}", self.file(only).display()),
            format!("--stanza={}", self.stanza),
        ]
    }

    /// A `restore_command`; `data_dir` is that of a server other than the member's own.
    pub fn restore_command(&self, only: Option<Repo>, data_dir: Option<&Path>) -> String {
        let path = data_dir.map(|dir| format!("--pg1-path={}", dir.display()));
        self.command(only, path) + " archive-get %f \"%p\""
    }

    /// Sets the parameters with which PostgreSQL uses the repository.
    pub(super) fn configure(
        &self,
        parameters: &mut BTreeMap<String, String>,
        recovery: &mut BTreeMap<String, String>,
    ) {
        if parameters.get("archive_mode").is_none_or(|mode| mode != "always") {
            parameters.insert("archive_mode".to_owned(), "on".to_owned());
        }
        parameters
            .entry("archive_timeout".to_owned())
            .or_insert_with(|| "60".to_owned());
        // Another archive is never given up silently; the health model reports the conflict.
        if parameters
            .get("archive_command")
            .is_none_or(|command| discards(command))
        {
            parameters.insert("archive_command".to_owned(), self.archive_command());
        }
        recovery
            .entry("restore_command".to_owned())
            .or_insert_with(|| self.restore_command(None, None));
    }

    /// The `archive_command`.
    pub fn archive_command(&self) -> String {
        self.command(None, None) + " archive-push %p"
    }

    fn command(&self, only: Option<Repo>, more: Option<String>) -> String {
        let words = [self.binary.display().to_string()]
            .into_iter()
            .chain(self.arguments(only))
            .chain(more);
        let is_plain = |word: &str| {
            word.chars()
                .all(|c| c.is_ascii_alphanumeric() || "/=._-".contains(c))
        };
        let quoted = words.map(|word| {
            if is_plain(&word) {
                word
            } else {
                format!("'{}'", word.replace('\'', r"'\''").replace('%', "%%"))
            }
        });
        quoted.collect::<Vec<_>>().join(" ")
    }
}

/// Reads the section; `None` without it. `section` is the node's `postgresql:`.
pub(super) fn read(
    reader: &mut Reader,
    section: &PostgresConfig,
    scope: &str,
    name: &str,
) -> Option<BackupConfig> {
    if !reader.root().has_key("backup") {
        return None;
    }
    let repository = reader
        .required("backup.repository")
        .trim_end_matches('/')
        .to_owned();
    let mut options: BTreeMap<_, _> = DEFAULT_OPTIONS
        .map(|(key, value)| (key.to_owned(), value.to_owned()))
        .into();
    let mut secrets = BTreeMap::new();
    for (key, option) in [
        ("backup.passphrase", "repo1-cipher-pass"),
        ("backup.s3.access_key", "repo1-s3-key"),
        ("backup.s3.secret_key", "repo1-s3-key-secret"),
    ] {
        let secret = reader.secret(key);
        if secret.as_ref().is_some_and(|secret| !is_value(secret.reveal())) {
            reader.problem(
                key,
                "must not be empty, contain control characters, or begin or end with white space",
            );
        }
        secrets.extend(secret.map(|secret| (option.to_owned(), secret)));
    }
    if secrets.contains_key("repo1-cipher-pass") {
        options.insert("repo1-cipher-type".to_owned(), "aes-256-cbc".to_owned());
    }
    let location = location(reader, &repository, &secrets);
    options.extend(
        location
            .into_iter()
            .map(|(key, value)| (format!("repo1-{key}"), value)),
    );
    let given = reader.parameters("backup.options");
    let retention_full = reader.number("backup.retention_full");
    for (option, value) in &given {
        let is_set = secrets.contains_key(option)
            || option == "repo1-path"
            || (option == "repo1-type" && options.contains_key(option))
            || (option == "repo1-retention-full" && retention_full.is_some());
        let why = match refusal(option, value, &given) {
            _ if is_set => Some("conflicts with another key of the backup section. Hint: remove one of them"),
            why => why,
        };
        if let Some(why) = why {
            reader.problem(&format!("backup.options.{option}"), why);
        }
        if SECRET.iter().any(|end| option.ends_with(end)) {
            secrets.insert(option.clone(), Secret::new(value));
            continue;
        }
        let value = match value.as_str() {
            "on" | "true" => "y",
            "off" | "false" => "n",
            other => other,
        };
        options.insert(option.clone(), value.to_owned());
    }
    let second = second(&options);
    if second.is_some() {
        // A synchronous archiver sends nothing to either repository while one is down.
        for option in ["archive-async", "repo2-bundle"] {
            options.entry(option.to_owned()).or_insert_with(|| "y".to_owned());
        }
    }
    if second
        .as_ref()
        .is_some_and(|second| *second == repository || Path::new(second).starts_with(&section.data_dir))
    {
        reader.problem(
            "backup.options.repo2-path",
            "is backup.repository, or is inside the data directory. Hint: use other storage",
        );
    }
    let stanza = reader
        .nonblank("backup.stanza")
        .unwrap_or_else(|| scope.to_owned());
    if !stanza
        .chars()
        .all(|c| c.is_ascii_alphanumeric() || "-_.".contains(c))
    {
        reader.problem(
            "backup.stanza",
            format!("\"{stanza}\" is not a valid name. Hint: use letters, digits, - and _"),
        );
    }
    if Path::new(&repository).starts_with(&section.data_dir) {
        reader.problem(
            "backup.repository",
            "is inside the data directory. Hint: use a directory on other storage",
        );
    }
    if section
        .parameters
        .get("archive_command")
        .is_some_and(|command| !discards(command))
    {
        reader.problem(
            "postgresql.parameters.archive_command",
            "conflicts with the backup section, which sets it. Hint: remove one of them",
        );
    }
    Some(BackupConfig {
        binary: binary(reader),
        dir: section.pgpass.with_file_name(format!("pgbackrest-{name}")),
        copy_dir: copy_dir(reader, section),
        start_ms: start_ms(reader),
        interval_ms: reader.duration_ms("backup.interval"),
        full_interval_ms: reader.duration_ms("backup.full_interval"),
        test_interval_ms: reader.duration_ms("backup.test_interval"),
        retention_full,
        repository,
        second,
        stanza,
        options,
        secrets,
    })
}

/// The repository of an option that belongs to one, unless that is not supported, and the rest of the option's name.
fn repo_option(option: &str) -> Option<(Option<Repo>, &str)> {
    let (number, name) = option.strip_prefix("repo")?.split_once('-')?;
    Some((number.parse().ok().and_then(Repo::numbered), name))
}

/// Why `backup.options`, which has the `given` options, cannot have this one.
fn refusal(option: &str, value: &str, given: &BTreeMap<String, String>) -> Option<&'static str> {
    const MANAGED: [&str; 5] = ["archive-check", "expire-auto", "log-level", "pg", "stanza"];
    const OF_RESTORE: [&str; 5] = ["db", "link-", "recovery-option", "tablespace-map", "target"];
    let has = |repo: Repo, name: &str| given.contains_key(&format!("{repo}-{name}"));
    if !is_value(value) || !option.chars().all(|c| c.is_ascii_alphanumeric() || c == '-') {
        return Some("is not a valid option of pgBackRest. Hint: correct or remove it");
    }
    Some(match repo_option(option) {
        None if MANAGED.iter().any(|start| option.starts_with(start)) => {
            "is managed by Matriarch. Hint: remove it"
        }
        None if OF_RESTORE.iter().any(|start| option.starts_with(start)) && option != "db-timeout" => {
            "would change what every restore and every new standby contains. Hint: remove it"
        }
        None if option.starts_with("retention") => "is a former name. Hint: use repo1-retention-full",
        None if option.ends_with("queue-max")
            && option != "archive-get-queue-max"
            && has(Repo::Second, "path") =>
        {
            "would drop the WAL of both repositories while one is down. Hint: remove it"
        }
        Some((None, _)) => {
            "is for neither of the two supported repositories. Hint: use the prefix repo1- or repo2-"
        }
        Some((Some(repo @ Repo::Second), _)) if !has(repo, "path") => {
            "requires repo2-path. Hint: set that option"
        }
        Some((_, name)) if name.starts_with("host") => {
            "requires backups to run on the repository host. Hint: use shared storage, or the repository type sftp"
        }
        Some((_, name)) if name.starts_with("retention-archive") || name == "retention-diff" => {
            "could expire the last tested backup, or the WAL after it. Hint: use only retention-full and retention-full-type"
        }
        Some((_, "retention-full")) if !value.parse().is_ok_and(|it: u32| (1..10_000_000).contains(&it)) => {
            "must be a positive number of backups or days"
        }
        Some((Some(repo), "retention-full-type"))
            if !has(repo, "retention-full") || !["count", "time"].contains(&value) =>
        {
            "must be count or time, and requires the option retention-full of its repository"
        }
        Some((Some(repo), "cipher-pass")) if !has(repo, "cipher-type") => {
            "has no effect without the option cipher-type of its repository. Hint: set that to aes-256-cbc"
        }
        _ => return None,
    })
}

/// Where the second repository is, in the form of `backup.repository`.
fn second(options: &BTreeMap<String, String>) -> Option<String> {
    let option = |name: &str| options.get(&format!("repo2-{name}")).map(String::as_str);
    let path = option("path")?.trim_end_matches('/');
    Some(match option("type") {
        None | Some("posix" | "cifs") => path.to_owned(),
        Some(kind) => {
            let place = ["bucket", "container", "host"]
                .iter()
                .find_map(|name| option(&format!("{kind}-{name}")));
            format!("{kind}://{}{path}", place.unwrap_or_default())
        }
    })
}

/// Reads `bootstrap.from_backup`. `has_method`: `bootstrap.method` names another way to restore a backup.
pub(super) fn from_backup(reader: &mut Reader, has_method: bool) -> Option<RecoveryTarget> {
    const KEY: &str = "bootstrap.from_backup";
    let text = reader.nonblank(KEY)?;
    if reader.root().has_key("postgresql") && !reader.root().has_key("backup") {
        reader.problem(KEY, "requires the section backup. Hint: set backup.repository");
    }
    if has_method {
        reader.problem(KEY, "conflicts with bootstrap.method. Hint: remove one of them");
    }
    RecoveryTarget::parse(&text, None)
        .map_err(|why| reader.problem(KEY, why.to_string()))
        .ok()
}

/// Makes a server discard its WAL instead of archiving it, whatever the included files say.
pub(super) fn suspend_archiving(parameters: &mut BTreeMap<String, String>, server_major: u32) {
    parameters.insert("archive_command".to_owned(), NO_ARCHIVE.to_owned());
    if server_major >= 15 {
        parameters.insert("archive_library".to_owned(), String::new());
    }
}

pub(super) fn discards(archive_command: &str) -> bool {
    ["", ":", "cd .", "exit 0", "true", "/usr/bin/true", NO_ARCHIVE].contains(&archive_command.trim())
}

/// The parameter by which a primary with these parameters archives WAL, and its value; `None` if it does not.
pub fn archive_method(parameters: &BTreeMap<String, String>) -> Option<(&'static str, &str)> {
    let is_off = |mode: &String| ["off", "false", "no", "0"].contains(&mode.to_ascii_lowercase().as_str());
    if parameters.get("archive_mode").is_some_and(is_off) {
        return None;
    }
    ["archive_library", "archive_command"]
        .into_iter()
        .find_map(|name| {
            Some((
                name,
                parameters.get(name).filter(|value| !discards(value))?.as_str(),
            ))
        })
}

/// Whether pgBackRest's configuration file can hold this value unchanged.
fn is_value(text: &str) -> bool {
    !text.is_empty() && text.trim() == text && !text.contains(char::is_control)
}

/// The options that say where the repository is, without their prefix.
fn location(
    reader: &mut Reader,
    repository: &str,
    secrets: &BTreeMap<String, Secret>,
) -> Vec<(&'static str, String)> {
    let region = reader.text("backup.s3.region").unwrap_or_default();
    let endpoint = reader.nonblank("backup.s3.endpoint");
    let cafile = reader.path("backup.s3.cafile");
    let Some(place) = repository.strip_prefix("s3://").filter(|place| is_value(place)) else {
        if !(repository.is_empty() || (repository.starts_with('/') && is_value(repository))) {
            reader.problem(
                "backup.repository",
                format!("\"{repository}\" is neither an absolute path nor s3://BUCKET/PATH"),
            );
        }
        return vec![("path", repository.to_owned())];
    };
    let (bucket, path) = place.split_once('/').unwrap_or((place, ""));
    let mut options = vec![
        ("type", "s3".to_owned()),
        ("s3-bucket", bucket.to_owned()),
        ("path", format!("/{path}")),
    ];
    // Servers other than Amazon's seldom have a host name for each bucket.
    options.extend(endpoint.as_ref().map(|_| ("s3-uri-style", "path".to_owned())));
    options.push((
        "s3-endpoint",
        endpoint.unwrap_or_else(|| format!("s3.{region}.amazonaws.com")),
    ));
    options.push(("s3-region", region));
    options.extend(cafile.map(|file| ("storage-ca-file", file.display().to_string())));
    match (
        secrets.contains_key("repo1-s3-key"),
        secrets.contains_key("repo1-s3-key-secret"),
    ) {
        (false, false) => options.push(("s3-key-type", "auto".to_owned())),
        (true, true) => {}
        _ => reader.problem(
            "backup.s3",
            "has only one of access_key and secret_key. Hint: set both, or neither to use the instance's role",
        ),
    }
    options
}

/// A missing binary would not only stop the archive: PostgreSQL exits when it cannot find its `restore_command`.
fn binary(reader: &mut Reader) -> PathBuf {
    let name = reader.text("backup.binary").unwrap_or_default();
    let path = std::env::var_os("PATH").unwrap_or_default();
    let places = std::env::split_paths(&path)
        .chain(["/usr/bin".into()])
        .map(|dir| dir.join(&name));
    let is_program = |file: &PathBuf| {
        file.metadata()
            .is_ok_and(|meta| meta.is_file() && meta.mode() & 0o111 != 0)
    };
    places
        .filter(|file| file.is_absolute())
        .find(is_program)
        .unwrap_or_else(|| {
            reader.problem(
                "backup.binary",
                format!("could not find the program \"{name}\". Hint: install the package pgbackrest"),
            );
            name.into()
        })
}

fn copy_dir(reader: &mut Reader, section: &PostgresConfig) -> Option<PathBuf> {
    let dir = reader.path("backup.copy_dir")?;
    if dir.starts_with(&section.data_dir) {
        reader.problem(
            "backup.copy_dir",
            "is inside the data directory. Hint: use another directory",
        );
    }
    Some(dir)
}

fn start_ms(reader: &mut Reader) -> u64 {
    let text = reader.text("backup.start_time").unwrap_or_default();
    let Ok(time) = jiff::civil::Time::strptime("%H:%M", text.trim()) else {
        reader.problem(
            "backup.start_time",
            format!("\"{text}\" is not a time of day. Hint: use a value such as '02:00'"),
        );
        return 0;
    };
    (u64::from(time.hour().unsigned_abs()) * 60 + u64::from(time.minute().unsigned_abs())) * 60_000
}
