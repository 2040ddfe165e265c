//! Rewinds diverged data to its last common point with another server's, using pg_rewind.

use super::access::make_writable;
use super::contents::set_standby_signal;
use super::own_logs::OwnLogs;
use super::side_dirs::Purpose;
use crate::datadir::control;
use crate::run::Program;
use crate::sql::connections::query;
use crate::sql::conninfo::Remote;
use crate::sql::routes::connect_to_member;
use crate::sql::session::STATEMENT_TIMEOUT;
use crate::{Postgres, PostgresError, UpgradeData, files};
use matriarch_base::sql::Rights;
use matriarch_core::cluster::Endpoint;
use std::path::Path;

/// After printing this line, pg_rewind may have changed the data.
const POINT_OF_NO_RETURN: &str = "rewinding from last common checkpoint";
/// Since this version, pg_rewind accepts `--config-file` for its single-user server.
const CONFIG_FILE_SINCE: u32 = 15;
/// The control file's state of a standby that was stopped cleanly; a crashed server is recovered by pg_rewind itself.
const STOPPED_STANDBY: &str = "shut down in recovery";

impl Postgres {
    /// Runs pg_rewind against a primary. Meanwhile the data is in `<data_dir>.rewinding`, so that no server can start after
    /// an interruption; after a failure that changed nothing, the directory is renamed back. Data that could never
    /// become consistent for lack of WAL is a failure too.
    ///
    /// It works in place if the directory cannot be renamed, or if pgBackRest or a separate configuration directory refers to its name.
    /// `progress` is told each step.
    pub async fn rewind(
        &self,
        from: &Endpoint,
        progress: &(dyn Fn(&str) + Sync),
    ) -> Result<(), PostgresError> {
        self.blocking(Self::prepare_side_dirs).await?;
        // Before pg_rewind replaces the configuration with the primary's.
        let read = |postgres: &Self| postgres.conf().value_in(postgres.data_dir(), "restore_command");
        let restore_command = self.blocking(read).await;
        if let Err(why) = &restore_command {
            tracing::warn!("could not read restore_command, rewinding without the archive: {why}");
        }
        let rewind = Rewind {
            postgres: self,
            from,
            progress,
            restore_command: restore_command.as_deref().unwrap_or_default(),
        };
        let logs = self
            .blocking(|postgres| OwnLogs::read(postgres.setup().real_data_dir()))
            .await;
        let prepare = |postgres: &Self| {
            let dir = postgres.setup().real_data_dir();
            let _as_owner = files::as_owner();
            make_writable(&dir)
        };
        if let Err(why) = self.blocking(prepare).await {
            tracing::warn!("{why}");
        }
        rewind.run().await?;
        if let Err(why) = self.blocking(|postgres| logs?.put_back(postgres.owner())).await {
            tracing::warn!("could not keep the server's own log files: {why}");
        }
        self.complete_rewound_wal(restore_command).await?;
        if let Err(why) = self.write_record(from).await {
            tracing::info!(
                "the rewound standby will accept connections only after the primary writes more WAL: {why}"
            );
        }
        Ok(())
    }

    /// Refuses to rewind if that could damage data that must be kept. The retired data of an upgrade is removed instead, so that no
    /// directory remains that seems complete and is not. Blocking.
    fn prepare_side_dirs(&self) -> Result<(), PostgresError> {
        let dirs = self.data_dirs();
        dirs.require_nothing_kept_within()?;
        let retired = dirs.place(Purpose::Retired);
        if files::try_exists(retired.path())? && !retired.is_apart()? {
            tracing::warn!(
                "removing {}, because pg_rewind would remove files of it",
                retired.path().display()
            );
            UpgradeData::of(self).remove_retired(u64::MAX)?;
        }
        Ok(())
    }

    /// Has the primary write a record. A standby accepts no connections before it has replayed up to where the primary stood at the end of
    /// pg_rewind, and just after the beginning of a segment that is where its next record will end.
    async fn write_record(&self, primary: &Endpoint) -> Result<(), PostgresError> {
        const WRITE: &str = "SELECT pg_catalog.pg_logical_emit_message(false, 'matriarch', 'rewind')";
        let connecting = connect_to_member(self.setup(), primary);
        query(connecting, STATEMENT_TIMEOUT, "write a WAL record", WRITE, &[]).await?;
        Ok(())
    }
}

/// The step that a line of `pg_rewind --progress` announces.
fn step(line: &str) -> Option<&str> {
    if line.contains("complete crash recovery") {
        Some("(crash recovery)")
    } else if line.contains(POINT_OF_NO_RETURN) {
        Some("(comparing the files)")
    } else {
        Some(line.trim_end().strip_suffix(") copied")?.rsplit_once('(')?.1)
    }
}

/// One run of pg_rewind, with what comes before and after it.
struct Rewind<'a> {
    postgres: &'a Postgres,
    from: &'a Endpoint,
    progress: &'a (dyn Fn(&str) + Sync),
    /// Empty if the archive cannot be used.
    restore_command: &'a str,
}

impl Rewind<'_> {
    async fn run(&self) -> Result<(), PostgresError> {
        let setup = self.postgres.setup();
        let dir = &setup.real_data_dir();
        setup.write_pgpass(self.postgres.owner())?;
        // While the directory has its name: pgBackRest runs `archive_command` in `pg1-path`.
        self.postgres.wal().archive_remaining(None).await;
        // A separate configuration refers to the data directory by this name, and so does pgBackRest when it fetches WAL.
        if files::cannot_be_renamed(dir)
            || setup.has_separate_config_dir()
            || self.restore_command.contains("pgbackrest")
        {
            return self.rewind_in(dir).await.map(|_| ()).map_err(|(why, _)| why);
        }
        let aside = self
            .postgres
            .data_dirs()
            .place(Purpose::Rewinding)
            .path()
            .to_owned();
        if !files::exists(dir) {
            return Err(PostgresError::Misconfigured(format!(
                "cannot rewind: {} does not exist",
                dir.display()
            )));
        }
        files::remove_tree_async(&aside).await?;
        files::rename(dir, &aside)?;
        match self.rewind_in(&aside).await {
            Ok(()) => files::rename(&aside, dir),
            Err((why, changed)) => {
                if !changed {
                    files::rename(&aside, dir)?;
                }
                Err(why)
            }
        }
    }

    /// Rewinds `dir`. In any case the directory can then start only as a standby. The error indicates whether the data may have
    /// changed.
    async fn rewind_in(&self, dir: &Path) -> Result<(), (PostgresError, bool)> {
        // The single-user server that recovers a crashed cluster refuses to run as a standby.
        set_standby_signal(dir, false, self.postgres.owner()).map_err(|why| (why, false))?;
        let result = match self.replay_remaining(dir).await {
            Ok(()) => self.pg_rewind(dir).await,
            Err(why) => Err((why, false)),
        };
        let signal = set_standby_signal(dir, true, self.postgres.owner());
        match (result, signal) {
            (Ok(()), Err(why)) => Err((why, true)),
            (result, _) => result,
        }
    }

    /// Replays the remaining WAL of a standby that was stopped before it had replayed all of it. pg_rewind compares data
    /// pages, not WAL: it would report that nothing is to be done, and the diverged WAL would be replayed later.
    async fn replay_remaining(&self, dir: &Path) -> Result<(), PostgresError> {
        let postgres = self.postgres.clone();
        let place = dir.to_owned();
        let read = move || control::read(postgres.binaries(), &place);
        // A primary's clean stop or crash is handled by pg_rewind.
        if files::run_blocking(read).await?.state != STOPPED_STANDBY {
            return Ok(());
        }
        let program = Program::long("postgres")
            .arg("--single")
            .arg("-F")
            .args(crate::InstanceKind::OwnRecovery.options(self.postgres.version().major))
            .arg("-D")
            .arg(dir);
        let program = if self.postgres.setup().has_separate_config_dir() {
            let config = self.postgres.setup().main_conf().display().to_string();
            program
                .arg(format!("--config-file={config}"))
                .arg(format!("--data-directory={}", dir.display()))
        } else {
            program
        };
        let program = program.arg("template1");
        self.postgres.binaries().run(program).await
    }

    async fn pg_rewind(&self, dir: &Path) -> Result<(), (PostgresError, bool)> {
        let program = Program::long("pg_rewind")
            .arg("-D")
            .arg(dir)
            .arg("--no-sync")
            .arg("--progress")
            .env(
                "PGOPTIONS",
                Rights::Ordinary.options(Some(self.postgres.version().major)),
            );
        let setup = self.postgres.setup();
        let program = setup
            .with_connection(program, "--source-server", Remote::Rewind, self.from)
            .args(setup.rewind_options.iter().cloned());
        let names_conf =
            setup.has_separate_config_dir() && self.postgres.version().major >= CONFIG_FILE_SINCE;
        let program_knows_conf = names_conf || !setup.has_separate_config_dir();
        let program = if names_conf {
            program.arg(format!("--config-file={}", setup.main_conf().display()))
        } else {
            program
        };
        // WAL that the server has removed is fetched from the archive, if a `restore_command` is set.
        let restores = program_knows_conf && !self.restore_command.is_empty();
        let program = program.args(restores.then(|| "--restore-target-wal".to_owned()));
        let mut changed = false;
        let watch = |line: &str| {
            changed |= line.contains(POINT_OF_NO_RETURN);
            step(line).inspect(|step| (self.progress)(step));
        };
        let finished = self.postgres.binaries().watch(program, |_| (), watch).await;
        match finished {
            Ok(finished) if finished.success => {
                (self.progress)("(syncing the data directory)");
                self.postgres
                    .new_data()
                    .sync(dir)
                    .await
                    .map_err(|why| (why, true))
            }
            Ok(finished) => Err((Program::failed("pg_rewind", finished.last_lines), changed)),
            Err(why) => Err((why, true)),
        }
    }
}
