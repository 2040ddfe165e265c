//! Connection strings, the password file and the service file for libpq.

use crate::files::Owner;
use crate::run::Program;
use crate::{Login, PostgresError, Setup, Upstream, files};
use matriarch_core::cluster::Endpoint;
use matriarch_resolver::known;
use std::net::IpAddr;
use std::path::{Path, PathBuf};

/// Timeouts with which libpq gives up an unresponsive server after about two seconds.
const TIMEOUTS: [(&str, &str); 6] = [
    ("connect_timeout", "2"),
    ("keepalives", "1"),
    ("keepalives_idle", "1"),
    ("keepalives_interval", "1"),
    ("keepalives_count", "2"),
    ("tcp_user_timeout", "2000"),
];

/// Settings with which a WAL sender gives up a dead connection after 10 s. Until then it keeps the replication slot, so that its standby
/// cannot stream again; `wal_sender_timeout` takes a minute.
const SENDER_TIMEOUTS: &str =
    "-c tcp_keepalives_idle=2 -c tcp_keepalives_interval=1 -c tcp_user_timeout=10000";

/// libpq's defaults, written out because operators look for them in `primary_conninfo`.
const LIBPQ_DEFAULTS: [(&str, &str); 3] = [
    ("sslmode", "prefer"),
    ("gssencmode", "prefer"),
    ("channel_binding", "prefer"),
];

/// Builds `key=value key='other value'`.
#[derive(Default)]
struct Conninfo(String);

impl Conninfo {
    fn set(&mut self, key: &str, value: &str) {
        let plain =
            !value.is_empty() && !value.contains(|c: char| c.is_whitespace() || c == '\'' || c == '\\');
        let space = if self.0.is_empty() { "" } else { " " };
        let value = if plain { value.to_owned() } else { quoted(value) };
        self.0 += &format!("{space}{key}={value}");
    }
}

/// A value in a connection string.
pub(crate) fn quoted(value: &str) -> String {
    format!("'{}'", value.replace('\\', "\\\\").replace('\'', "\\'"))
}

impl Setup {
    /// The connection string of a standby. `synchronous_standby_names` refers to its `application_name`, so no other
    /// connection may use that name.
    pub fn standby_conninfo(&self, upstream: &Upstream) -> String {
        let login = &self.replication;
        let name = upstream.alias.as_ref().unwrap_or(&self.name);
        let mut text = self.conninfo(
            login,
            (&upstream.host, &upstream.addresses),
            upstream.port,
            Some(name),
        );
        text.set("options", SENDER_TIMEOUTS);
        if let Some(password) = &login.key_password {
            // libpq reads `sslpassword` from no file other than a service file; only the server's user can read its
            // configuration.
            text.set("sslpassword", password);
        }
        text.0
    }

    /// Adds the arguments with which a program connects to `from`. Any user can read a command line, so the password of a
    /// certificate's key is passed in a service file.
    pub(crate) fn with_connection(
        &self,
        program: Program,
        option: &str,
        role: Remote,
        from: &Endpoint,
    ) -> Program {
        let text = self.conninfo(
            self.remote(role),
            (&from.host, &known(&from.host)),
            from.port,
            None,
        );
        self.with_conninfo(program, option, role, text)
    }

    /// Adds the arguments with which psql opens a physical replication connection to `to`.
    pub(super) fn with_replication_connection(&self, psql: Program, to: &Endpoint) -> Program {
        let mut text = self.conninfo(&self.replication, (&to.host, &known(&to.host)), to.port, None);
        text.set("replication", "true");
        self.with_conninfo(psql, "-d", Remote::Replication, text)
    }

    fn with_conninfo(&self, program: Program, option: &str, role: Remote, mut text: Conninfo) -> Program {
        if self.remote(role).key_password.is_none() {
            return program.arg(option).arg(text.0);
        }
        text.set("service", role.section());
        program
            .arg(option)
            .arg(text.0)
            .env("PGSERVICEFILE", self.service_file())
    }

    fn remote(&self, role: Remote) -> &Login {
        match role {
            Remote::Replication => &self.replication,
            Remote::Rewind => &self.rewind,
        }
    }

    fn service_file(&self) -> PathBuf {
        files::with_suffix(&self.pgpass, ".service")
    }

    /// The connection string of a command that copies the data of another server.
    pub(crate) fn copy_conninfo(&self, from: &Endpoint) -> String {
        self.conninfo(&self.replication, (&from.host, &[]), from.port, None)
            .0
    }

    /// The connection string of a script that administers the local server.
    pub(crate) fn script_conninfo(&self, host: &str) -> String {
        self.conninfo(&self.superuser, (host, &[]), self.port, None).0
    }

    /// Builds a connection string that refers to the password file. With `addresses`, libpq uses the host's name only to verify its
    /// certificate.
    fn conninfo(
        &self,
        login: &Login,
        (host, addresses): (&str, &[IpAddr]),
        port: u16,
        name: Option<&str>,
    ) -> Conninfo {
        let mut text = Conninfo::default();
        text.set("dbname", &self.database);
        text.set("user", &login.username);
        text.set("passfile", &self.pgpass.to_string_lossy());
        text.set("host", &vec![host; addresses.len().max(1)].join(","));
        if !addresses.is_empty() {
            text.set(
                "hostaddr",
                &Vec::from_iter(addresses.iter().map(IpAddr::to_string)).join(","),
            );
        }
        text.set("port", &port.to_string());
        if let Some(name) = name {
            text.set("application_name", name);
        }
        for (key, value) in LIBPQ_DEFAULTS.into_iter().chain(TIMEOUTS) {
            if !login.options.contains_key(key) {
                text.set(key, value);
            }
        }
        for (key, value) in &login.options {
            text.set(key, value);
        }
        text
    }

    /// The contents of the password file and of the service file, which exists only if a key has a password.
    fn secret_files(&self) -> Result<[(PathBuf, Option<String>); 2], PostgresError> {
        let mut text = String::new();
        for login in [&self.replication, &self.rewind, &self.superuser] {
            if let Some(password) = &login.password {
                text.push_str(&pgpass_entry(&login.username, password)?);
            }
        }
        let mut services = String::new();
        for role in [Remote::Replication, Remote::Rewind] {
            if let Some(password) = &self.remote(role).key_password {
                services.push_str(&service_section(role, password)?);
            }
        }
        let services = (!services.is_empty()).then_some(services);
        Ok([(self.pgpass.clone(), Some(text)), (self.service_file(), services)])
    }

    /// Whether libpq would find the right passwords in those files.
    pub(crate) fn has_intact_pgpass(&self) -> Result<bool, PostgresError> {
        let files = self.secret_files()?;
        Ok(files
            .iter()
            .all(|(path, text)| text.as_ref().is_none_or(|text| is_secret(path, text))))
    }

    /// Writes the password file and the service file.
    pub(crate) fn write_pgpass(&self, owner: Option<Owner>) -> Result<(), PostgresError> {
        if let Some(dir) = self
            .pgpass
            .parent()
            .filter(|dir| !dir.as_os_str().is_empty() && !dir.exists())
        {
            files::make_private_dir(dir, owner)?;
        }
        for (path, text) in self.secret_files()? {
            match text {
                Some(text) if is_secret(&path, &text) => {}
                Some(text) => files::replace(&path, text, owner)?,
                None => files::remove_file(&path)?,
            }
        }
        Ok(())
    }
}

impl Login {
    /// Whether it requires channel binding, with which it logs in only by SCRAM, and only to a server that knows its password.
    pub(crate) fn binds_channel(&self) -> bool {
        self.options
            .get("channel_binding")
            .is_some_and(|mode| mode == "require")
    }
}

/// The role with which a program connects to another node.
#[derive(Clone, Copy)]
pub(crate) enum Remote {
    Replication,
    Rewind,
}

impl Remote {
    /// The name of its section in the service file.
    fn section(self) -> &'static str {
        match self {
            Self::Replication => "replication",
            Self::Rewind => "rewind",
        }
    }
}

fn service_section(role: Remote, key_password: &str) -> Result<String, PostgresError> {
    let name = role.section();
    // libpq reads a line literally, without trailing blanks.
    if key_password.contains('\n') || key_password.trim_end() != key_password {
        return Err(PostgresError::Misconfigured(format!(
            "postgresql.authentication.{name}.sslpassword must not end with whitespace or contain a \
             line break"
        )));
    }
    Ok(format!("[{name}]\nsslpassword={key_password}\n"))
}

/// Whether PostgreSQL's user reads this text in the file, and no other can: libpq ignores a password file that others may read.
fn is_secret(path: &Path, text: &str) -> bool {
    use std::os::unix::fs::MetadataExt;
    let _as_owner = files::as_owner();
    path.metadata()
        .is_ok_and(|meta| meta.is_file() && meta.mode().trailing_zeros() >= 6)
        && std::fs::read(path).is_ok_and(|bytes| bytes == text.as_bytes())
}

fn pgpass_entry(user: &str, password: &str) -> Result<String, PostgresError> {
    if user.contains('\n') || password.contains('\n') {
        return Err(PostgresError::Misconfigured(format!(
            "postgresql.authentication: the user name and password of '{}' must not contain a line break",
            user.escape_default()
        )));
    }
    let escape = |text: &str| text.replace('\\', "\\\\").replace(':', "\\:");
    Ok(format!("*:*:*:{}:{}\n", escape(user), escape(password)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quoting() {
        let mut text = Conninfo::default();
        text.set("user", "replicator");
        text.set("application_name", "o'neil \\ co");
        text.set("sslcert", "");
        assert_eq!(
            text.0,
            r"user=replicator application_name='o\'neil \\ co' sslcert=''"
        );
        assert_eq!(pgpass_entry("a:b", "c\\d:e").unwrap(), "*:*:*:a\\:b:c\\\\d\\:e\n");
        assert!(pgpass_entry("a", "b\nc").is_err());
        assert_eq!(
            service_section(Remote::Rewind, "a = b").unwrap(),
            "[rewind]\nsslpassword=a = b\n"
        );
        assert!(
            service_section(Remote::Rewind, "a ").is_err()
                && service_section(Remote::Rewind, "a\nb").is_err()
        );
    }
}
