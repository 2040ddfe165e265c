//! `matriarch check FILE`: reports every fault of a configuration, and of this machine for it, in one run.
//!
//! The check starts no daemon, writes no configuration, and binds ports and contacts the other nodes only to see whether it can.

use crate::api;
use crate::certificates::Certificates;
use crate::cli::output::yaml;
use crate::cli::{CliError, Console};
use crate::daemon;
use crate::node::PostgresOps;
use crate::node::ledger::{Ledger, LedgerError};
use clap::Args;
use matriarch_core::cluster::Settings;
use matriarch_core::config::{self, Config, PemContent, PemFile, Problem, Secret, WatchdogMode};
use matriarch_core::decide::{sync, sync_defaults};
use matriarch_postgres::{DataDir, Postgres};
use nix::unistd::{AccessFlags, access};
use std::collections::BTreeMap;
use std::fmt::Write;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

/// Where the systemd unit is installed by hand, and by the packages.
const UNITS: [&str; 2] = [
    "/etc/systemd/system/matriarch.service",
    "/usr/lib/systemd/system/matriarch.service",
];
const STATE_DIRECTORY: &str = "/var/lib/matriarch";
/// With less memory, PostgreSQL's default `shared_buffers` are not a mistake, bytes.
const TUNING_MEMORY: u64 = 2 << 30;

/// Validate a configuration file and check that this host can run it.
#[derive(Args, Debug)]
pub struct Check {
    /// Configuration file or directory; if omitted, only environment variables are used
    file: Option<PathBuf>,
    /// Print the configuration, merged with the environment, if it is valid; secrets are masked
    #[arg(short, long)]
    print: bool,
}

impl Check {
    /// With `--print` only the document goes to standard output; the report goes to standard error.
    pub(crate) fn execute(
        self,
        env: &BTreeMap<String, String>,
        console: &mut Console<'_>,
    ) -> Result<u8, CliError> {
        let findings = findings(&self.file.unwrap_or_default(), env);
        let (report, code) = findings.report();
        if !self.print {
            console.print(&report)?;
        } else {
            console.note(report.trim_end());
            if code == 0 {
                console.print(&yaml::block(&findings.shown))?;
            }
        }
        Ok(code)
    }
}

fn findings(path: &Path, env: &BTreeMap<String, String>) -> Findings {
    let (loaded, problems) = config::load_all(path, env);
    let mut findings = Findings {
        errors: problems.iter().map(Problem::to_string).collect(),
        ..Findings::default()
    };
    if let Some(loaded) = loaded {
        findings.warnings = loaded.warnings;
        findings.shown = loaded.shown;
        if findings.errors.is_empty() {
            findings.notes = config::risks(&loaded.config);
            secrets(&mut findings, path, &loaded.secrets);
            machine(&mut findings, &loaded.config);
            super::check_cluster::versions(&mut findings, &loaded.config, env);
            super::check_cluster::capabilities(&mut findings, &loaded.config, env);
            super::check_proxy::login(&mut findings, &loaded.config, env);
            findings
                .errors
                .extend(loaded.exposures.iter().map(Problem::to_string));
        }
    }
    findings
}

/// The findings of one check, by severity.
#[derive(Default)]
pub(super) struct Findings {
    pub(super) errors: Vec<String>,
    pub(crate) warnings: Vec<String>,
    pub(crate) notes: Vec<String>,
    /// An error names a TLS file of the server, so a trial start would only repeat it less clearly.
    pub(super) has_unusable_tls: bool,
    /// The merged configuration for `--print`, with secrets masked.
    shown: serde_json::Value,
}

impl Findings {
    /// The report and the exit code: 0 if a node could start.
    fn report(&self) -> (String, u8) {
        let mut text = String::new();
        for (kind, lines) in [
            ("error", &self.errors),
            ("warning", &self.warnings),
            ("note", &self.notes),
        ] {
            for line in lines {
                // Writing to a string cannot fail.
                let _ = writeln!(text, "{kind}: {line}");
            }
        }
        if self.errors.is_empty() {
            text.push_str("configuration is valid\n");
            return (text, 0);
        }
        let noun = if self.errors.len() == 1 { "error" } else { "errors" };
        let _ = writeln!(text, "configuration is not valid: {} {noun}", self.errors.len());
        (text, 1)
    }
}

fn machine(findings: &mut Findings, config: &Config) {
    match Ledger::open(&config.raft.data_dir) {
        Ok(_) => {}
        // This user may not be the daemon's.
        Err(why @ LedgerError::Io { .. }) => findings.notes.push(format!("not checked: {why}")),
        Err(why) => findings.errors.push(why.to_string()),
    }
    let postgres = config
        .postgresql
        .as_ref()
        .map(|section| PostgresOps::check(config, section));
    tls_files(
        findings,
        config,
        postgres.as_ref().and_then(|found| found.as_ref().ok()),
    );
    watchdog(findings, config);
    findings.warnings.extend(super::check_pgbouncer::warning(config));
    findings.warnings.extend(
        config
            .vip
            .as_ref()
            .and_then(|vip| crate::vip::interface_name(vip).err())
            .map(|why| why.to_string()),
    );
    // The unit sets its own limits and capabilities.
    if !UNITS.iter().any(|unit| Path::new(unit).exists()) {
        let priority = format!("for the current user, {}", matriarch_base::sys::NO_REAL_TIME);
        findings
            .notes
            .extend((!matriarch_base::sys::permits_real_time()).then_some(priority));
        findings
            .notes
            .extend(config.proxy.iter().filter_map(super::check_proxy::limit));
    }
    // The unit creates its state directory.
    let state_dirs = [
        STATE_DIRECTORY.to_owned(),
        format!("{STATE_DIRECTORY}-{}", config.scope),
    ];
    if !state_dirs
        .iter()
        .any(|dir| config.raft.data_dir.starts_with(dir) && !Path::new(dir).exists())
    {
        directory(findings, "raft.data_dir", &config.raft.data_dir);
    }
    if let Some((section, postgres)) = config.postgresql.as_ref().zip(postgres) {
        directory(findings, "postgresql.data_dir", &section.data_dir);
        let sockets = section.parameters.get("unix_socket_directories");
        for dir in sockets
            .iter()
            .flat_map(|dirs| dirs.split(','))
            .map(|dir| Path::new(dir.trim()))
        {
            directory(findings, "postgresql.parameters.unix_socket_directories", dir);
        }
        match postgres {
            Ok(postgres) => {
                server(findings, config, &postgres);
                super::check_proxy::certificate(findings, config, &postgres);
                super::check_proxy::clients(findings, config, &postgres);
                super::check_start::start(findings, config, section, &postgres);
            }
            Err(why) => findings.errors.push(why.to_string()),
        }
    }
    super::check_network::network(findings, config);
}

/// Checks that the current user can write to an absolute directory, or create it.
fn directory(findings: &mut Findings, key: &str, dir: &Path) {
    let Some(existing) = dir.ancestors().find(|dir| dir.is_absolute() && dir.exists()) else {
        return;
    };
    if let Err(errno) = access(existing, AccessFlags::W_OK | AccessFlags::X_OK) {
        let needed = dir.parent().filter(|parent| !parent.exists()).unwrap_or(dir);
        let needed = matriarch_core::text::shell_word(needed.display());
        findings.errors.push(format!(
            "{key}: cannot write to {}: {}. Hint: run `matriarch check` as the daemon's user; if you did, run as root \
             `mkdir -p {needed} && chown postgres: {needed}`",
            existing.display(),
            errno.desc()
        ));
    }
}

/// Checks the binaries that the daemon would choose, and the data directory as the daemon would judge it.
fn server(findings: &mut Findings, config: &Config, postgres: &Postgres) {
    if let Ok(DataDir::NotOurs(why)) = postgres.data().inspect() {
        findings.errors.push(why);
    }
    let first = first_config(findings, config, postgres);
    let settings = &config::settings(&first).unwrap_or_else(|_| config.bootstrap.settings.clone());
    if let Some(why) = config::version_warning(settings, postgres.version().num) {
        findings.warnings.push(format!("postgresql.bin_dir: {why}"));
    }
    findings.warnings.extend(postgres.postmaster().address_conflict());
    findings.warnings.extend(untuned(config, settings, postgres));
    overridden(findings, config, settings, postgres);
    super::check_tls::server(findings, config, settings, postgres);
    super::check_network::standbys(findings, config, settings, postgres);
    let conflict = delay_conflict(config, settings, postgres);
    findings
        .errors
        .extend(conflict.map(|why| format!("{}: {why}", config.path.display())));
    // An error, so that a rolling update ends before this member stops following.
    let unlisted = config.unlisted_upstream(settings);
    findings
        .errors
        .extend(unlisted.map(|why| format!("{}: {why}", config.path.display())));
}

/// The dynamic configuration that this node has saved, or with which it would create or adopt a cluster.
fn first_config(findings: &mut Findings, config: &Config, postgres: &Postgres) -> String {
    let dcs = &config.bootstrap.dcs;
    let data = postgres.data();
    let text = data
        .saved_configuration()
        .ok()
        .flatten()
        .unwrap_or_else(|| dcs.clone());
    if data.has_marker() {
        return text;
    }
    let text = config.sealed_first(sync_defaults::with_choices(text, dcs), data.has_control_file());
    if data.has_control_file() && sync_defaults::lacks(&text, sync_defaults::MODE) {
        let key = config::SYNCHRONOUS_MODE;
        findings.errors.push(format!(
            "{}: {key}: {}",
            config.path.display(),
            sync_defaults::CHOICE
        ));
    }
    sync_defaults::with_defaults(text, config.raft.partner_addrs.len() + 1)
}

fn delay_conflict(config: &Config, settings: &Settings, postgres: &Postgres) -> Option<String> {
    let why = sync::delay_conflict(&config.name, &config.tags, settings)?;
    let effective = config::effective(
        config.postgresql.as_ref()?,
        &config.scope,
        settings,
        postgres.version().major,
    );
    let is_delayed =
        super::recover::is_delayed(postgres, &effective).unwrap_or_else(|_| effective.delays_replay());
    is_delayed.then_some(why)
}

/// Warns of what the first start would replace in the configuration of an existing server.
fn overridden(
    findings: &mut Findings,
    config: &Config,
    settings: &Settings,
    postgres: &Postgres,
) -> Option<()> {
    let section = config.postgresql.as_ref()?;
    if !postgres.data().has_control_file() {
        return None;
    }
    let existing = postgres.conf().unmanaged_parameters().ok()??;
    let ours = section.parameters.iter().chain(&settings.postgresql.parameters);
    let differs = |(name, value): &(&String, &String)| existing.get(*name).is_some_and(|old| old != *value);
    let names: Vec<&str> = ours.filter(differs).map(|(name, _)| name.as_str()).collect();
    let hint = "Hint: see docs/how-to/adopt-a-server.md";
    if !names.is_empty() {
        findings.warnings.push(format!(
            "postgresql.parameters: replaces the existing server's own values of {}. {hint}",
            names.join(", ")
        ));
    }
    if section.pg_hba.is_some() || settings.postgresql.pg_hba.is_some() {
        findings.warnings.push(format!(
            "postgresql.pg_hba: replaces the existing server's pg_hba.conf, which is kept as pg_hba.conf.orig. {hint}"
        ));
    }
    Some(())
}

/// Warns if the server has the default amount of shared memory on a machine with much more.
fn untuned(config: &Config, settings: &Settings, postgres: &Postgres) -> Option<String> {
    const NAME: &str = "shared_buffers";
    // The default, in pages of 8 kB.
    const DEFAULT: &str = "16384";
    let is_set = config.postgresql.as_ref()?.parameters.contains_key(NAME)
        || settings.postgresql.parameters.contains_key(NAME);
    let memory = nix::sys::sysinfo::sysinfo().ok()?.ram_total();
    (!is_set && memory >= TUNING_MEMORY && postgres.conf().value(NAME).ok()?.is_none_or(|value| value == DEFAULT)).then(|| {
        format!(
            "postgresql.parameters.{NAME}: is not set, so PostgreSQL uses 128 MB of this machine's {} MB. Hint: start with a quarter: \
             `matriarch edit-config -p {NAME}={}MB` once the cluster is running; see docs/how-to/tune.md",
            memory >> 20,
            memory >> 30 << 8
        )
    })
}

/// Checks permissions only: opening the device would start the watchdog.
fn watchdog(findings: &mut Findings, config: &Config) {
    let device = &config.watchdog.device;
    let why = match access(device, AccessFlags::W_OK) {
        _ if config.postgresql.is_none() => return,
        Ok(()) => return,
        Err(errno) => format!(
            "watchdog.device: cannot use {}: {}",
            device.display(),
            errno.desc()
        ),
    };
    match config.watchdog.mode {
        WatchdogMode::Off => {}
        WatchdogMode::Automatic => findings
            .notes
            .push(format!("{why}; this node will run without a watchdog")),
        WatchdogMode::Required => findings.warnings.push(format!(
            "{why}; watchdog.mode is required, so this node cannot become primary"
        )),
    }
}

fn is_world_readable(file: &Path) -> bool {
    file.metadata()
        .is_ok_and(|metadata| metadata.permissions().mode() & 0o004 != 0)
}

/// Warns if every user can read a node file with passwords.
fn secrets(findings: &mut Findings, file: &Path, secrets: &[(String, Vec<Secret>)]) {
    if !secrets.is_empty() && is_world_readable(file) {
        let path = file.display();
        findings.warnings.push(format!(
            "{path} contains passwords and is world-readable. Hint: chmod o-rwx {path}"
        ));
    }
}

/// Checks the files without which the daemon does not start, and the expiry of all certificates.
fn tls_files(findings: &mut Findings, config: &Config, postgres: Option<&Postgres>) {
    let server = postgres.and_then(|postgres| postgres.conf().certificates().ok());
    let known = Certificates::read(config, server.unwrap_or_default());
    let before = findings.errors.len();
    let is_needed = |file: &&PemFile| file.key.starts_with("raft.") || file.key.starts_with("restapi.");
    for PemFile { key, path, content } in config.pem_files.iter().filter(is_needed) {
        let file = path.display();
        if *content == PemContent::PrivateKey && is_world_readable(path) {
            findings.warnings.push(format!(
                "{key}: {file} is a private key and is world-readable. Hint: chmod o-rwx {file}"
            ));
        }
        if let Err(error) = std::fs::File::open(path) {
            findings
                .errors
                .push(format!("{key}: could not read {file}: {error}"));
        } else if *content == PemContent::Certificate && known.all.iter().all(|one| one.key != *key) {
            findings
                .errors
                .push(format!("{key}: {file} contains no PEM certificate"));
        }
    }
    if findings.errors.len() == before {
        // What the listeners would refuse at the start.
        let peers = matriarch_raft::check_certificates(&daemon::raft_settings(config, false, false));
        let rest = config.restapi.tls.as_ref().map_or(Ok(()), api::check_tls);
        let why = [
            peers.err().map(|why| why.to_string()),
            rest.err().map(|why| why.to_string()),
        ];
        findings.errors.extend(why.into_iter().flatten());
    }
    findings.warnings.extend(known.warnings);
    super::check_tls::listeners(findings, config);
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cli::args::program_name::ProgramName;
    use matriarch_postgres::PROGRAMS;

    fn check(path: &Path, env: &BTreeMap<String, String>) -> (String, u8) {
        findings(path, env).report()
    }

    fn file(dir: &Path, postgresql: &str) -> PathBuf {
        let text = format!(
            "scope: herd\nname: node1\nraft: {{self_addr: \"127.60.0.1:0\", partner_addrs: [], data_dir: {0}/raft}}\n\
             restapi: {{listen: \"127.60.0.1:2218\"}}\n\
             postgresql: {{listen: \"127.60.0.1:2219\", data_dir: {0}/data, {postgresql}, authentication: {{superuser: {{username: a}}, \
             replication: {{username: b, password: c}}}}}}\n",
            dir.display()
        )
        .replace(":0\"", ":2217\"");
        let file = dir.join("node.yml");
        std::fs::write(&file, text).unwrap();
        std::fs::set_permissions(&file, std::fs::Permissions::from_mode(0o644)).unwrap();
        file
    }

    fn checked(dir: &Path, postgresql: &str) -> (String, u8) {
        let (text, code) = check(&file(dir, postgresql), &BTreeMap::new());
        (text.replace(dir.to_str().unwrap(), "DIR"), code)
    }

    #[test]
    fn a_valid_file_prints_warnings_and_then_success() {
        let dir = tempfile::tempdir().unwrap();
        let (text, code) = checked(dir.path(), "parameters: {shared_buffers: 16MB}");
        let priority = format!(
            "note: for the current user, {}\n",
            matriarch_base::sys::NO_REAL_TIME
        );
        assert_eq!(
            text.replace(&priority, ""),
            "warning: DIR/node.yml:3: raft.partner_addrs: lists no other node, so failover is not possible\n\
             warning: DIR/node.yml contains passwords and is world-readable. Hint: chmod o-rwx DIR/node.yml\n\
             configuration is valid\n"
        );
        assert_eq!(code, 0);
    }

    /// Standard output, standard error and the exit code.
    fn printed(file: &Path, variables: &[(&str, &str)]) -> (String, String, u8) {
        let mut output = Vec::new();
        let mut notes = Vec::new();
        let mut console = Console {
            program: ProgramName::Matriarch,
            input: &mut std::io::empty(),
            output: &mut output,
            notes: &mut notes,
            is_terminal: false,
        };
        let check = Check {
            file: Some(file.to_owned()),
            print: true,
        };
        let env = variables.iter().map(|(k, v)| ((*k).to_owned(), (*v).to_owned()));
        let code = check.execute(&env.collect(), &mut console).unwrap();
        let text = |bytes: Vec<u8>| {
            let text = String::from_utf8(bytes).unwrap();
            text.replace(file.parent().unwrap().to_str().unwrap(), "DIR")
        };
        (text(output), text(notes), code)
    }

    #[test]
    fn only_the_configuration_is_printed_and_secrets_are_masked() {
        let dir = tempfile::tempdir().unwrap();
        let file = file(dir.path(), "parameters: {hot_standby: on, work_mem: 4MB}");
        let variables = [
            ("PATRONI_SUPERUSER_PASSWORD", "hunter2"),
            ("PATRONI_RESTAPI_LISTEN", "127.60.0.1:2220"),
        ];
        let (document, notes, code) = printed(&file, &variables);
        assert_eq!(
            document,
            "name: node1\n\
             postgresql:\n  authentication:\n    replication:\n      password: '********'\n      username: b\n    \
             superuser:\n      password: '********'\n      username: a\n  data_dir: DIR/data\n  listen: 127.60.0.1:2219\n  \
             parameters:\n    hot_standby: true\n    work_mem: 4MB\n\
             raft:\n  data_dir: DIR/raft\n  partner_addrs: []\n  self_addr: 127.60.0.1:2217\n\
             restapi:\n  listen: 127.60.0.1:2220\n\
             scope: herd\n"
        );
        assert!(notes.ends_with("configuration is valid\n"), "{notes}");
        assert_eq!(code, 0);
        // The printed document has stars for its passwords, which a second check reports.
        std::fs::write(&file, document.replace("DIR", dir.path().to_str().unwrap())).unwrap();
        let (output, _) = check(&file, &BTreeMap::new());
        assert!(
            output.contains("superuser.password: is the masked value printed by --print"),
            "{output}"
        );
        std::fs::write(&file, "scope: a\n").unwrap();
        let (document, notes, code) = printed(&file, &variables);
        assert_eq!((document.as_str(), code), ("", 1));
        assert!(notes.contains("configuration is not valid"), "{notes}");
    }

    #[test]
    fn binaries_and_data_directory_are_checked() {
        let dir = tempfile::tempdir().unwrap();
        let bin = dir.path().join("bin");
        let expect = |error: &str| {
            let (text, code) = checked(dir.path(), &format!("bin_dir: {}", bin.display()));
            assert!(text.contains(error) && code == 1, "{text}");
        };
        fake_binaries(&bin, "15.18");
        fake_data(dir.path(), "9");
        expect("error: postgresql.data_dir: DIR/data was initialized by PostgreSQL 9");
        if nix::unistd::geteuid().is_root() {
            std::os::unix::fs::chown(dir.path().join("data"), Some(0), None).unwrap();
            expect("error: postgresql.data_dir: DIR/data is owned by root");
        }
        std::fs::remove_file(bin.join("pg_rewind")).unwrap();
        expect("error: postgresql.bin_dir: could not find DIR/bin/pg_rewind");
    }

    /// Fills a directory with scripts that report this version of PostgreSQL.
    fn fake_binaries(bin: &Path, version: &str) {
        std::fs::create_dir_all(bin).unwrap();
        for program in PROGRAMS {
            let script = bin.join(program);
            let text = format!("#!/bin/sh\necho 'postgres (PostgreSQL) {version}'\n");
            std::fs::write(&script, text).unwrap();
            std::fs::set_permissions(&script, std::fs::Permissions::from_mode(0o755)).unwrap();
        }
    }

    /// Creates a data directory of this major version, with an owner that PostgreSQL can run as.
    fn fake_data(dir: &Path, major: &str) {
        let data = dir.join("data");
        std::fs::create_dir_all(&data).unwrap();
        std::fs::write(data.join("PG_VERSION"), major).unwrap();
        if nix::unistd::geteuid().is_root() {
            std::os::unix::fs::chown(data, Some(65_534), None).unwrap();
        }
    }

    #[test]
    fn bin_dir_may_name_the_old_binaries_after_a_major_upgrade() {
        let dir = tempfile::tempdir().unwrap();
        fake_binaries(&dir.path().join("15/bin"), "15.18");
        fake_binaries(&dir.path().join("17/bin"), "17.10");
        fake_data(dir.path(), "17");
        let (text, code) = checked(dir.path(), &format!("bin_dir: {}/15/bin", dir.path().display()));
        assert_eq!(code, 0, "{text}");
    }

    #[test]
    fn any_secret_in_a_world_readable_file_causes_a_warning() {
        let dir = tempfile::tempdir().unwrap();
        let file = file(dir.path(), "database: postgres");
        let base = std::fs::read_to_string(&file)
            .unwrap()
            .replace(", password: c", "");
        for (section, is_warned) in [
            ("", false),
            ("proxy: {authentication: {username: a, password: b}}", true),
            ("proxy: {keyfile_password: b}", true),
            (
                "notify: {pgbouncer: {address: '127.0.0.1:6432', password: b}}",
                true,
            ),
        ] {
            std::fs::write(&file, format!("{base}{section}\n")).unwrap();
            let (text, _) = check(&file, &BTreeMap::new());
            assert_eq!(
                text.contains("contains passwords"),
                is_warned,
                "{section}: {text}"
            );
        }
    }

    #[test]
    fn an_old_postgresql_release_causes_a_warning_in_synchronous_mode() {
        let dir = tempfile::tempdir().unwrap();
        let bin = dir.path().join("bin");
        fake_binaries(&bin, "15.12 (Debian 15.12-1)");
        let warned = |mode: &str| {
            let file = file(dir.path(), &format!("bin_dir: {}", bin.display()));
            let mut text = std::fs::read_to_string(&file).unwrap();
            text.push_str(&format!("bootstrap: {{dcs: {{synchronous_mode: {mode}}}}}\n"));
            std::fs::write(&file, text).unwrap();
            let (output, code) = check(&file, &BTreeMap::new());
            assert_eq!(code, 0, "{output}");
            output.contains("warning: postgresql.bin_dir: PostgreSQL 15.12 may acknowledge commits")
                && output.contains("upgrade to 15.13")
        };
        assert!(warned("quorum"));
        assert!(!warned("off"));
    }

    #[test]
    fn example_passwords_are_errors() {
        let dir = tempfile::tempdir().unwrap();
        let file = file(dir.path(), "database: postgres");
        let text = std::fs::read_to_string(&file).unwrap();
        let placed = text
            .replace("raft: {", "raft: {password: change-me-peer-secret, ")
            .replace("password: c}", "password: change-me-replicator}");
        std::fs::write(&file, placed).unwrap();
        let (output, code) = check(&file, &BTreeMap::new());
        for key in ["raft.password", "postgresql.authentication.replication.password"] {
            assert!(
                output.contains(&format!("{key}: still has the value of an example")),
                "{output}"
            );
        }
        assert_eq!((code, output.matches("error: ").count()), (1, 2), "{output}");
    }

    #[test]
    fn an_invalid_file_prints_all_problems_and_exits_with_status_1() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("node.yml");
        std::fs::write(&file, "scope: a\nttl: 3\n").unwrap();
        let (text, code) = check(&file, &BTreeMap::new());
        assert_eq!(code, 1);
        assert!(text.contains("error: ") && text.contains("warning: "), "{text}");
        assert!(text.ends_with("configuration is not valid: 2 errors\n"), "{text}");
    }
}
