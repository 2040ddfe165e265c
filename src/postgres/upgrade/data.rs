//! The files of a target instance: made by pg_upgrade, exchanged with the main instance's, removed.

use super::rehearsal::NO_SLOT_LIMIT;
use super::{Contents, SHORT};
use crate::datadir::contents::set_standby_signal;
use crate::datadir::external_dirs::external_dirs;
use crate::run::Program;
use crate::server::shared_memory;
use crate::sql::conninfo::quoted;
use crate::sql::routes;
use crate::wal::end::segment_name;
use crate::wal::timelines::history_path;
use crate::{Exchange, InstanceKind, Postgres, PostgresError, Purpose, SideDir, Tablespace, binaries, files};
use matriarch_base::clock;
use matriarch_base::sql::Rights;
use matriarch_core::cluster::{Endpoint, Timeline};
use tokio::sync::watch;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// The file in retired data that records when it was retired, in milliseconds since 1970.
const RETIRED_AT: &str = "matriarch.retired";
/// How long it is kept, ms.
const KEPT_MS: u64 = 24 * 3_600_000;

impl Contents {
    /// The options of initdb for a new cluster that pg_upgrade accepts, as far as databases decide them.
    pub async fn locale_options(&self) -> Result<Vec<String>, PostgresError> {
        const SQL: &str = "SELECT pg_encoding_to_char(encoding), datcollate, datctype, to_jsonb(d)->>'datlocprovider', \
             coalesce(to_jsonb(d)->>'datlocale', to_jsonb(d)->>'daticulocale') FROM pg_database d WHERE datname = 'template0'";
        let rows = self
            .session
            .run_sql(None, "read the locale settings", SQL, SHORT)
            .await?;
        let row = rows.into_iter().next().unwrap_or_default();
        let [encoding, collate, ctype, provider, locale] = row.as_slice() else {
            return Ok(Vec::new());
        };
        let mut options = vec![
            format!("--encoding={encoding}"),
            format!("--lc-collate={collate}"),
            format!("--lc-ctype={ctype}"),
        ];
        match provider.as_str() {
            "i" => options.extend([
                "--locale-provider=icu".to_owned(),
                format!("--icu-locale={locale}"),
            ]),
            "b" => options.extend([
                "--locale-provider=builtin".to_owned(),
                format!("--builtin-locale={locale}"),
            ]),
            _ => {}
        }
        Ok(options)
    }
}

/// The files of the main or the target instance of an upgrade.
pub struct UpgradeData {
    pub(super) postgres: Postgres,
}

impl UpgradeData {
    /// The files of this server.
    pub fn of(postgres: &Postgres) -> Self {
        Self {
            postgres: postgres.clone(),
        }
    }

    /// The connection string of a server on this machine that follows the local one by logical replication, without a database.
    pub fn local_conninfo(&self) -> String {
        let setup = self.postgres.setup();
        let host = routes::hosts(setup).into_iter().next().unwrap_or_default();
        let user = quoted(&setup.superuser.username);
        let host = quoted(&host);
        let passfile = quoted(&setup.pgpass.to_string_lossy());
        let port = setup.port;
        let options = quoted(&Rights::Superuser.options(Some(self.postgres.version().major)));
        format!(
            "host={host} port={port} user={user} passfile={passfile} application_name=matriarch_upgrade \
             options={options}"
        )
    }

    /// Whether the data directory belongs to the operating system's user of this name.
    pub fn is_owned_by(&self, name: &str) -> bool {
        let uid = self
            .postgres
            .owner()
            .map_or_else(nix::unistd::geteuid, |owner| owner.uid.into());
        let user = nix::unistd::User::from_uid(uid).ok().flatten();
        user.is_some_and(|user| user.name == name)
    }

    /// The directory of its binaries.
    pub fn bin_dir(&self) -> PathBuf {
        self.postgres.binaries().dir.clone()
    }

    /// The directory of the binaries of another major version.
    ///
    /// # Errors
    /// They are not installed.
    pub fn bin_dir_of(&self, major: u32) -> Result<PathBuf, PostgresError> {
        binaries::bin_dir_of(
            major,
            &self.postgres.binaries().dir,
            &self.postgres.setup().bin_names,
        )
        .ok_or_else(|| {
            PostgresError::Misconfigured(format!(
                "could not find the PostgreSQL {major} binaries in /usr/lib/postgresql/{major}/bin, in \
                 /usr/pgsql-{major}/bin or next to {}. Hint: install PostgreSQL {major}",
                self.postgres.binaries().dir.display()
            ))
        })
    }

    /// Makes this data directory, which is `place`, a base backup of a server with these tablespaces.
    pub async fn clone_from(
        &self,
        place: &SideDir,
        from: &Endpoint,
        spaces: &[Tablespace],
        progress: watch::Sender<Option<String>>,
    ) -> Result<(), PostgresError> {
        let mut setup = self.postgres.setup().clone();
        setup.basebackup_options = place.options(spaces)?;
        self.postgres
            .renewed(setup)
            .new_data()
            .base_backup(from, spaces, progress)
            .await
    }

    /// Recovers this base backup of the member's own server. The replay of CREATE TABLESPACE fails, because it would link the copy to
    /// the directory that the member's own server uses.
    pub async fn recover(&self, progress: watch::Sender<Option<String>>) -> Result<(), PostgresError> {
        let links = self.postgres.data_dir().join("pg_tblspc");
        let owner = self.postgres.owner();
        files::make_dir(&links, 0o500, owner)?;
        // The superuser's role stays as it is.
        let mut setup = self.postgres.setup().clone();
        setup.superuser.password = None;
        let recovered = self
            .postgres
            .renewed(setup)
            .recover_as(InstanceKind::UpgradeCopy, "", progress)
            .await;
        files::make_private_dir(&links, owner).and(recovered.map(drop))
    }

    /// Makes this empty data directory a copy of `old`, a stopped server of an older version, whose files are linked: it cannot be used
    /// any more. `progress` receives the present step.
    pub async fn upgrade_from(
        &self,
        old: &Postgres,
        mut progress: impl FnMut(&str) + Send,
    ) -> Result<(), PostgresError> {
        let setup = self.postgres.setup();
        let owner = self.postgres.owner();
        let scratch = files::Temporary::new();
        let place = &scratch.0;
        files::make_private_dir(place, owner)?;
        let jobs = std::thread::available_parallelism().map_or(1, |cores| cores.get().min(8));
        let options = |postgres: &Postgres| {
            let isolation = InstanceKind::UpgradeCopy.options(postgres.version().major);
            Vec::from_iter(isolation.chain([NO_SLOT_LIMIT.to_owned()])).join(" ")
        };
        let program = Program::long("pg_upgrade")
            .working_through(old.data_dir())
            .working_through(self.postgres.data_dir())
            .within(place)
            .env("PGOPTIONS", Rights::Superuser.options(Some(old.version().major)))
            .arg("--link")
            .arg(format!("--jobs={jobs}"))
            .arg(format!("--username={}", setup.superuser.username))
            .arg("--old-bindir")
            .arg(&old.binaries().dir)
            .arg("--new-bindir")
            .arg(&self.postgres.binaries().dir)
            .arg("--old-datadir")
            .arg(old.data_dir())
            .arg("--new-datadir")
            .arg(self.postgres.data_dir())
            .arg("--socketdir")
            .arg(place)
            .arg(format!("--old-options={}", options(old)))
            .arg(format!("--new-options={}", options(&self.postgres)));
        let mut last = Vec::new();
        let on_line = |line: &str| {
            progress(line);
            last.push(line.trim().to_owned());
        };
        let finished = self.postgres.binaries().watch(program, on_line, |_| ()).await?;
        if !finished.success {
            // Its message begins with the step that has failed.
            let failed = last
                .rsplit(|line| line.ends_with(" ok"))
                .next()
                .unwrap_or_default();
            let why: Vec<&str> = failed.iter().flat_map(|line| line.split_whitespace()).collect();
            // The files that it names go with the attempt.
            let named = why
                .iter()
                .map(|word| place.join(word.trim_matches('"')))
                .find(|path| path.extension().is_some_and(|end| end == "txt" || end == "log"));
            let text = named
                .and_then(|path| files::read(&path).ok()?)
                .unwrap_or_default();
            let end = end_of_log(&text).unwrap_or_default();
            let error = first_error(&text);
            tracing::warn!("last lines of the pg_upgrade log: {end}");
            // Its advice is to read files that no longer exist.
            let message = why.join(" ");
            let message = ["A list of", "Consult the last", "Failure, exiting"]
                .iter()
                .fold(message.as_str(), |message, advice| {
                    message.split(advice).next().unwrap_or(message)
                });
            return Err(Program::failed(
                "pg_upgrade",
                format!("{} {}", message.trim(), error.unwrap_or(end).trim()),
            ));
        }
        let dir = self.postgres.data_dir().to_owned();
        files::run_blocking(move || {
            // These rules trust everybody. And pg_upgrade's last start of the server comes after its sync, and has fsync off.
            for name in ["pg_hba.conf", "pg_hba.conf.backup"] {
                files::remove_file(&dir.join(name))?;
            }
            let parts = external_dirs(&dir)?.into_iter().map(|part| part.place);
            parts
                .chain([dir])
                .try_for_each(|dir| files::sync_file_system(&dir))
        })
        .await
    }

    /// Moves the data that pg_upgrade has just made from timeline 1 to one that has no parent, so that its WAL files have other names
    /// than the old version's. The server must be started once before it is copied: pg_resetwal leaves `wal_level` at `minimal`.
    pub async fn begin_timeline(&self, timeline: Timeline) -> Result<(), PostgresError> {
        let control = self.postgres.control().await?;
        let owner = self.postgres.owner();
        let program = Program::long("pg_resetwal")
            .args([
                "-l",
                &segment_name(timeline, control.checkpoint.0 + control.segment, control.segment),
            ])
            .arg(self.postgres.data_dir());
        self.postgres.binaries().run(program).await?;
        let wal = self.postgres.wal().dir();
        files::replace(&history_path(&wal, timeline), "# pg_upgrade\n", owner)?;
        files::replace(
            &wal.join(format!("archive_status/{:08X}.history.ready", timeline.0)),
            "",
            owner,
        )
    }

    /// Lets the group read PostgreSQL's own files of this stopped server, if it can read the data directory of `like`. The server then
    /// creates its files in the same way. Blocking.
    pub fn copy_group_access(&self, like: &Postgres) -> Result<(), PostgresError> {
        use std::os::unix::fs::PermissionsExt;
        fn allow(path: &Path, with_contents: bool) -> std::io::Result<()> {
            let meta = std::fs::metadata(path)?;
            if meta.is_dir() && with_contents {
                std::fs::read_dir(path)?.try_for_each(|entry| allow(&entry?.path(), true))?;
            }
            let bits = if meta.is_dir() { 0o050 } else { 0o040 };
            std::fs::set_permissions(path, PermissionsExt::from_mode(meta.permissions().mode() | bits))
        }
        let dir = self.postgres.data_dir();
        let _as_owner = files::as_owner();
        let has_access = |dir: &Path| {
            let meta = std::fs::metadata(dir).map_err(PostgresError::file("read the directory", dir))?;
            Ok::<_, PostgresError>(meta.permissions().mode() & 0o040 != 0)
        };
        if !has_access(like.data_dir())? {
            return Ok(());
        }
        // The server refuses a private key that its group can read.
        let is_own = |name: &&String| {
            name.starts_with("pg_") || ["PG_VERSION", "base", "global"].contains(&name.as_str())
        };
        let names = files::names(dir)?.unwrap_or_default();
        let parts = names
            .iter()
            .filter(is_own)
            .try_for_each(|name| allow(&dir.join(name), true));
        parts
            .and_then(|()| allow(dir, false))
            .map_err(PostgresError::file("allow group access to", dir))
    }

    /// The WAL segments that wait to be archived, oldest first. Blocking.
    pub fn unarchived(&self) -> Result<Vec<String>, PostgresError> {
        let dir = self.postgres.wal().dir().join("archive_status");
        let names = files::names(&dir)?
            .ok_or_else(|| PostgresError::Misconfigured(format!("{} does not exist", dir.display())))?;
        let waiting = names.iter().filter_map(|name| name.strip_suffix(".ready"));
        Ok(waiting
            .filter(|name| !name.contains('.'))
            .map(str::to_owned)
            .collect())
    }

    /// Exchanges its data with that of a target instance; both servers must be down. See [`Exchange`] for `journal`. Blocking.
    pub fn exchange_data(&self, other: &Postgres, journal: &Path) -> Result<(), PostgresError> {
        let dir = other.data_dir();
        let wal = other.wal().dir();
        // Its last command line names the place that it leaves. Started by hand, it must not accept writes.
        files::remove_file(&dir.join("postmaster.opts"))?;
        files::remove_file(&dir.join(super::OperatorFiles::DIGEST))?;
        set_standby_signal(dir, true, self.postgres.owner())?;
        // Its WAL was not archived while it was the target instance, so its earlier backups do not lead to the present.
        for name in files::names(&wal)?
            .unwrap_or_default()
            .iter()
            .filter(|name| name.ends_with(".backup"))
        {
            files::remove_file(&wal.join(name))?;
        }
        Exchange::plan(&self.postgres, other)?.run(journal)
    }

    /// Removes the data directory of a target instance, and ends a server that an interrupted pg_upgrade has left there. Blocking.
    pub fn remove_data(&self, place: &SideDir) -> Result<(), PostgresError> {
        let dir = self.postgres.setup().real_data_dir();
        let postmaster = self.postgres.postmaster();
        let until = clock::now().plus(10_000);
        while let Some(pid) = postmaster.running()? {
            if clock::now() > until {
                let what = format!("waiting for the server in {} to stop", dir.display());
                return Err(PostgresError::Late { what, seconds: 10 });
            }
            // A suspended process handles no other signal until it is continued. It kills its children itself.
            for signal in [Signal::SIGQUIT, Signal::SIGCONT] {
                let _ = kill(Pid::from_raw(pid), signal);
            }
            std::thread::sleep(Duration::from_millis(20));
        }
        files::remove_tree(self.postgres.new_data().staging().path())?;
        // The remains of an interrupted removal must not look like a data directory.
        files::remove_file(&dir.join("global/pg_control"))?;
        if files::try_exists(&dir.join("pg_tblspc"))? {
            files::make_private_dir(&dir.join("pg_tblspc"), self.postgres.owner())?;
        }
        place.remove()
    }

    /// Where the data that an upgrade has put out of service is kept.
    pub fn retired_dir(&self) -> PathBuf {
        self.retired().path().to_owned()
    }

    fn retired(&self) -> SideDir {
        self.postgres.data_dirs().place(Purpose::Retired)
    }

    /// Moves the data of this server's stopped target instance there. Blocking.
    pub fn retire(&self, second: &Postgres) -> Result<(), PostgresError> {
        second.data().set_standby_signal(true)?;
        shared_memory::free(second.data_dir());
        files::remove_file(&second.data_dir().join("postmaster.pid"))?;
        files::replace(
            &second.data_dir().join(RETIRED_AT),
            clock::wall_ms().to_string(),
            second.owner(),
        )?;
        self.remove_retired(u64::MAX)?;
        self.retired().take_parts(second)?;
        files::rename(second.data_dir(), &self.retired_dir())
    }

    /// Removes it if it has been there for a day by `now_ms`, unless somebody has started it. Returns whether it is still there. Blocking.
    pub fn remove_retired(&self, now_ms: u64) -> Result<bool, PostgresError> {
        let dir = self.retired_dir();
        let Some(since) = files::read(&dir.join(RETIRED_AT))?.and_then(|text| text.parse().ok()) else {
            return Ok(false);
        };
        if now_ms.saturating_sub(since) < KEPT_MS || files::exists(&dir.join("postmaster.pid")) {
            return Ok(true);
        }
        // The mark goes last, so that an interrupted removal continues.
        self.retired().remove_parts()?;
        for name in files::names(&dir)?
            .unwrap_or_default()
            .iter()
            .filter(|name| *name != RETIRED_AT)
        {
            files::remove(&dir.join(name))?;
        }
        files::remove_tree(&dir).map(|()| false)
    }
}

/// The first error in a log of pg_upgrade, with the object that pg_restore was creating.
fn first_error(text: &str) -> Option<String> {
    let mut object = None;
    for line in text.lines() {
        object = line.strip_prefix("pg_restore: creating ").or(object);
        if let Some(error) = line.find("ERROR:  ").or(line.find("FATAL:  ")) {
            return Some(match object {
                Some(object) => format!("could not create {object}: {}", line.get(error..)?),
                None => line.to_owned(),
            });
        }
    }
    None
}

/// The last lines of a log of pg_upgrade, without the password verifiers in the statements that it repeats.
fn end_of_log(text: &str) -> Option<String> {
    let lines = text
        .lines()
        .map(|line| line.trim().split(" PASSWORD '").next().unwrap_or_default());
    let lines: Vec<&str> = lines.filter(|line| !line.is_empty()).collect();
    lines.rchunks(20).next().map(|end| end.join("; "))
}

#[cfg(test)]
mod tests {
    #[test]
    fn a_failed_restore_names_its_object() {
        let log = "pg_restore: creating TABLE \"public.a\"\npg_restore: creating TABLE \"public.b\"\npg_restore: error: ERROR:  no\n";
        assert_eq!(
            super::first_error(log).unwrap(),
            "could not create TABLE \"public.b\": ERROR:  no"
        );
    }

    #[test]
    fn password_verifiers_are_not_logged() {
        let log = "ALTER ROLE app WITH LOGIN PASSWORD 'SCRAM-SHA-256$4096:secret';\n\nERROR: failed\n";
        assert_eq!(
            super::end_of_log(log).unwrap(),
            "ALTER ROLE app WITH LOGIN; ERROR: failed"
        );
    }
}
