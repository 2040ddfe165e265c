//! Reads the configuration of an existing database cluster: which files its server uses, and their settings.

use super::{syntax, write};
use crate::files::is_same_path;
use crate::run::Program;
use crate::{ConfFiles, PostgresError, files};
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// Deadline of `postgres -C`, which reads the configuration files.
const DEADLINE: Duration = Duration::from_secs(10);

impl ConfFiles {
    /// The value of a parameter in the configuration of the data directory `dir`, which may have been renamed; blocking. A
    /// parameter that is not set has its default, which may be empty.
    ///
    /// # Errors
    /// `postgres -C` failed: the value is unknown.
    pub(crate) fn value_in(&self, dir: &Path, name: &str) -> Result<String, PostgresError> {
        let setup = self.postgres.setup();
        let file = if setup.has_separate_config_dir() {
            setup.main_conf()
        } else {
            dir.join("postgresql.conf")
        };
        let program = Program::new("postgres", DEADLINE)
            .args(["-C", name, "-D"])
            .arg(dir)
            .arg(format!("--config-file={}", file.display()));
        let output = self.postgres.binaries().output(program)?;
        Ok(output.trim().to_owned())
    }

    /// Checks that an existing database cluster reads its configuration from the node file's `postgresql.config_dir`.
    ///
    /// # Errors
    /// Names the right `postgresql.config_dir`.
    pub fn check_place(&self) -> Result<(), PostgresError> {
        let ours = self.postgres.setup().main_conf();
        let Some(theirs) = self.last_config_file()? else {
            return Ok(());
        };
        if is_same_path(&theirs, &ours) || !theirs.exists() {
            return Ok(());
        }
        let shown = theirs.parent().unwrap_or(&theirs).display().to_string();
        Err(PostgresError::Misconfigured(format!(
            "postgresql.config_dir: the PostgreSQL server in {} reads {}, not {}. Hint: set \
             postgresql.config_dir: {shown}",
            self.postgres.data_dir().display(),
            theirs.display(),
            ours.display()
        )))
    }

    /// The value of a parameter in the configuration of an existing database cluster; `None` if there is no configuration
    /// file. Blocking.
    ///
    /// # Errors
    /// `postgres -C` failed: the value is unknown.
    pub fn value(&self, name: &str) -> Result<Option<String>, PostgresError> {
        if !files::try_exists(&self.postgres.setup().main_conf())? {
            return Ok(None);
        }
        self.value_in(self.postgres.data_dir(), name).map(Some)
    }

    /// The parameters set with ALTER SYSTEM, which override the configuration file.
    pub fn altered(&self) -> BTreeMap<String, String> {
        let text = files::read(&self.postgres.data_dir().join("postgresql.auto.conf"));
        let text = text.ok().flatten().unwrap_or_default();
        let mut altered = syntax::values(&text);
        altered.retain(|name, _| !write::RECOVERY.contains(&name.as_str()));
        altered
    }

    /// The recovery parameters that the restore of a backup has left.
    pub fn left_recovery(&self) -> Result<BTreeMap<String, String>, PostgresError> {
        let text = files::read(&self.postgres.data_dir().join("postgresql.auto.conf"))?;
        let mut left = syntax::values(&text.unwrap_or_default());
        left.retain(|name, _| write::RECOVERY.contains(&name.as_str()));
        Ok(left)
    }

    /// The certificate, key and CA files, each with the parameter that names it; empty if `ssl` is off or there is no
    /// configuration. Blocking.
    ///
    /// # Errors
    /// `postgres -C` failed: the files are unknown.
    pub fn certificates(&self) -> Result<Vec<(&'static str, PathBuf)>, PostgresError> {
        let mut found = Vec::new();
        if self.value("ssl")?.as_deref() != Some("on") {
            return Ok(found);
        }
        for name in ["ssl_cert_file", "ssl_key_file", "ssl_ca_file"] {
            let file = self.value(name)?.filter(|file| !file.is_empty());
            found.extend(file.map(|file| (name, self.postgres.data_dir().join(file))));
        }
        Ok(found)
    }

    /// The files in which the server's parameters are set.
    pub fn files(&self) -> Vec<PathBuf> {
        vec![
            self.postgres.setup().main_conf(),
            self.postgres.data_dir().join("postgresql.auto.conf"),
        ]
    }

    /// The configuration file that the server read at its last start, from postmaster.opts, which remains after a stop.
    fn last_config_file(&self) -> Result<Option<PathBuf>, PostgresError> {
        let Some(text) = files::read(&self.postgres.data_dir().join("postmaster.opts"))? else {
            return Ok(None);
        };
        Ok(config_file(&arguments(&text), self.postgres.data_dir()))
    }
}

/// Parses the arguments of `/usr/lib/postgresql/15/bin/postgres "-D" "/data" "-c" "config_file=/etc/..."`.
fn arguments(text: &str) -> Vec<String> {
    let line = text.lines().next().unwrap_or_default();
    let mut rest = line.split_once(" \"").map_or("", |(_, rest)| rest);
    let mut found = Vec::new();
    while let Some((argument, next)) = rest.split_once('"') {
        found.push(argument.to_owned());
        rest = next.trim_start().strip_prefix('"').unwrap_or_default();
    }
    found
}

fn config_file(arguments: &[String], data_dir: &Path) -> Option<PathBuf> {
    let mut dir = data_dir.to_owned();
    let mut file = None;
    let mut rest = arguments.iter();
    while let Some(argument) = rest.next() {
        let setting = match argument.as_str() {
            "-D" => {
                dir = rest.next()?.into();
                continue;
            }
            "-c" => rest.next()?.as_str(),
            other => other
                .strip_prefix("--")
                .or_else(|| other.strip_prefix("-c"))
                .unwrap_or_default(),
        };
        if let Some((name, value)) = setting.split_once('=')
            && name.replace('-', "_") == "config_file"
        {
            file = Some(PathBuf::from(value));
        }
    }
    Some(file.unwrap_or_else(|| dir.join("postgresql.conf")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_configuration_file_is_derived_from_the_last_command_line() {
        let data = Path::new("/data");
        for (line, expected) in [
            (r#"/usr/bin/postgres "-D" "/data""#, "/data/postgresql.conf"),
            (r#"/usr/bin/postgres"#, "/data/postgresql.conf"),
            (
                r#"/usr/bin/postgres "-D" "/etc/pg 15/main""#,
                "/etc/pg 15/main/postgresql.conf",
            ),
            (
                r#"/usr/bin/postgres "-D" "/data" "-c" "config_file=/etc/p/postgresql.conf""#,
                "/etc/p/postgresql.conf",
            ),
            (
                r#"/usr/bin/postgres "-D" "/data" "--config-file=/etc/p.conf" "--port=5433""#,
                "/etc/p.conf",
            ),
        ] {
            let found = config_file(&arguments(&format!("{line}\n")), data);
            assert_eq!(found.as_deref(), Some(Path::new(expected)), "{line}");
        }
    }
}
