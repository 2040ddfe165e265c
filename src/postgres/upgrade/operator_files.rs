//! The operator's configuration files and certificates on their way to another version. Everything here blocks.
//!
//! A target instance reads a digest of the settings: one file, without the lines that name the main instance's directories and ports. The
//! files themselves are carried over at the cutover.

use crate::conf::syntax;
use crate::conf::syntax::{Setting, settings};
use crate::datadir::side_dirs::is_side_entry;
use crate::{Postgres, PostgresError, files};
use matriarch_core::config::is_unknown_to;
use std::fs::{self, Metadata};
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

const BASE: &str = "postgresql.base.conf";
const AUTO: &str = "postgresql.auto.conf";
/// Settings that are about one server.
const FOR_ONE_SERVER: [&str; 7] = [
    "data_directory",
    "external_pid_file",
    "hba_file",
    "ident_file",
    "listen_addresses",
    "port",
    "restore_command",
];
/// What PostgreSQL and this daemon make in a data directory, beside the backups of configuration files.
const PRODUCED: &str = "PG_VERSION backup_label backup_label.old backup_manifest base current_logfiles global lost+found matriarch.json \
     matriarch.second.conf patroni.dynamic.json pg_commit_ts pg_dynshmem pg_hba.conf pg_hba.conf.good pg_ident.conf pg_logical \
     pg_multixact pg_notify pg_replslot pg_serial pg_snapshots pg_stat pg_stat_tmp pg_subtrans pg_tblspc pg_twophase \
     pg_upgrade_output.d pg_wal pg_xact  postgresql.auto.conf postgresql.base.conf postgresql.conf postmaster.opts postmaster.pid \
     recovery.conf recovery.signal standby.signal tablespace_map tablespace_map.old";
/// Size of the largest file that a target instance gets, bytes; enough for any certificate.
const LARGEST: u64 = 1 << 20;

/// Whether a file or directory goes along.
type Choice = fn(&Path, &Metadata) -> bool;

/// The operator's files of the server that clients use.
pub struct OperatorFiles(pub Postgres);

impl OperatorFiles {
    /// The file in a target instance's data directory that has the operator's settings.
    pub const DIGEST: &str = "matriarch.second.conf";

    /// Whether a parameter names a file or an address of one server, so that a target instance must not have it.
    pub fn is_for_one_server(name: &str) -> bool {
        FOR_ONE_SERVER.contains(&name)
    }

    /// Gives a target instance the settings that it can have, and the files that they name.
    pub fn lend(&self, second: &Postgres) -> Result<(), PostgresError> {
        self.carry_others(second.data_dir(), |path, meta| {
            !is_log(path) && meta.len() < LARGEST
        })?;
        let major = second.version().major;
        for (name, file) in [
            (Self::DIGEST, self.0.conf().operators_conf()?),
            (AUTO, Some(self.0.data_dir().join(AUTO))),
        ] {
            let mut all = file.map_or(Ok(Vec::new()), |file| settings(&file, 0))?;
            all.retain(|setting| {
                !is_unknown_to(&setting.name, major) && !Self::is_for_one_server(&setting.name)
            });
            let text: Vec<u8> = all
                .iter()
                .flat_map(|setting| setting.line.iter().chain(b"\n"))
                .copied()
                .collect();
            files::replace_changed(&second.data_dir().join(name), &text, second.owner())?;
        }
        Ok(())
    }

    /// Gives a target instance that is about to get the clients all files as they are, without the settings that its version lacks.
    /// `with_logs`: this server never runs again, so its log files go along, too.
    pub fn hand_over(&self, next: &Postgres, with_logs: bool) -> Result<(), PostgresError> {
        let config = &self.0.setup().config_dir;
        let to = next.data_dir();
        for name in ["pg_hba.conf", "pg_ident.conf", "pg_hba.conf.good"] {
            // Where the operator has none, the target instance's own must not come into force.
            files::remove_file(&to.join(name))?;
            files::remove_file(&to.join(format!("{name}.backup")))?;
            self.carry(&config.join(name), &to.join(name), |_, _| true)?;
        }
        for (from, name) in [(config.as_path(), BASE), (self.0.data_dir(), AUTO)] {
            let from = from.join(name);
            let to = to.join(name);
            if from.is_symlink() {
                self.carry(&from, &to, |_, _| true)?;
                continue;
            }
            let is_unknown = |name: &str| is_unknown_to(&name.to_ascii_lowercase(), next.version().major);
            let kept = syntax::without_parameters(&files::read_bytes(&from)?.unwrap_or_default(), is_unknown);
            files::replace_changed(&to, &kept, next.owner())?;
        }
        self.carry_others(
            to,
            if with_logs {
                |_, _| true
            } else {
                |path, _| !is_log(path)
            },
        )
    }

    /// A sentence for each setting that this version lacks and that cannot be left out for it, because its file is used as it is.
    pub fn refused_by(&self, major: u32) -> Result<Vec<String>, PostgresError> {
        let all = self
            .0
            .conf()
            .operators_conf()?
            .map_or(Ok(Vec::new()), |file| settings(&file, 0))?;
        let is_rewritten =
            |file: &Path| files::is_same_path(file, &self.0.data_dir().join(BASE)) && !file.is_symlink();
        let refused = all
            .into_iter()
            .filter(|setting| is_unknown_to(&setting.name, major) && !is_rewritten(&setting.file));
        let sentence = |Setting { file, name, .. }| {
            format!(
                "{}: PostgreSQL {major} does not recognize parameter {name}. Hint: remove that line",
                file.display()
            )
        };
        let hba = self.0.setup().config_dir.join("pg_hba.conf");
        let rules = match files::read(&hba)? {
            Some(rules) if major >= 14 => rules,
            _ => String::new(),
        };
        let mut words = rules
            .lines()
            .filter_map(|line| line.split('#').next())
            .flat_map(str::split_whitespace);
        let gone = words.find(|word| ["clientcert=0", "clientcert=1", "clientcert=no-verify"].contains(word));
        let gone = gone.map(|word| {
            format!(
                "{}: PostgreSQL {major} does not support {word}. Hint: use clientcert=verify-ca, or \
                 remove the option",
                hba.display()
            )
        });
        Ok(refused.map(sentence).chain(gone).collect())
    }

    /// Carries what people have put into the data directory: certificates, keys, scripts, files that are included.
    fn carry_others(&self, to: &Path, takes: Choice) -> Result<(), PostgresError> {
        for entry in files::exact_names(self.0.data_dir())?.unwrap_or_default() {
            let name = entry.to_string_lossy();
            let plain = name
                .trim_end_matches(".matriarch-tmp")
                .trim_end_matches(".backup");
            if !is_side_entry(&name) && !PRODUCED.split_whitespace().any(|produced| produced == plain) {
                // One that PostgreSQL's user cannot read is of no use to the server, and must not keep it from starting.
                if let Err(why) = self.carry(&self.0.data_dir().join(&entry), &to.join(&entry), takes) {
                    tracing::warn!("could not copy {name} to the data directory of the other version: {why}");
                }
            }
        }
        Ok(())
    }

    /// Carries a file, a link, or a directory of them, with their modes.
    fn carry(&self, from: &Path, to: &Path, takes: Choice) -> Result<(), PostgresError> {
        let Some(meta) = fs::symlink_metadata(from)
            .ok()
            .filter(|meta| meta.is_symlink() || takes(from, meta))
        else {
            return Ok(());
        };
        if let Ok(target) = fs::read_link(from) {
            files::remove(to)?;
            files::link(&target, to)?;
        } else if meta.is_dir() && !files::is_same_path(from, to) {
            if !to.is_dir() {
                files::make_private_dir(to, self.0.owner())?;
            }
            for name in files::exact_names(from)?.unwrap_or_default() {
                self.carry(&from.join(&name), &to.join(&name), takes)?;
            }
            files::sync_dir(to)?;
        } else if meta.is_file() {
            files::remove(to)?;
            let _held = files::as_owner();
            // A copy belongs to PostgreSQL's user, whose keys no other user may read.
            let copied = |_| {
                fs::copy(from, to)?;
                fs::set_permissions(to, fs::Permissions::from_mode(meta.permissions().mode() & 0o700))?;
                fs::File::open(to)?.sync_all()
            };
            fs::hard_link(from, to)
                .or_else(copied)
                .map_err(PostgresError::file("copy the file", from))?;
        }
        Ok(())
    }
}

/// Whether this is a server's log, to which two servers must not write.
fn is_log(path: &Path) -> bool {
    path.ends_with("log")
        || path.ends_with("pg_log")
        || path.extension().is_some_and(|end| end == "log" || end == "csv")
}
