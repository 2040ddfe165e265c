//! Fills the member's own data directory from the repository: for a new standby, or for the first primary of a new cluster.

use super::locate::Located;
use super::repository::{Repository, SHORT, Stanza};
use crate::conf::syntax;
use crate::run::Program;
use crate::sql::routes::connect_to_member;
use crate::sql::session::{refused, with_timeout};
use crate::sql::values;
use crate::wal::timelines::history_line;
use crate::{Postgres, PostgresError, Tablespace, files};
use matriarch_core::cluster::{
    Endpoint, Failure, Lsn, Recovered, RecoveryTarget, Timeline, WalFile, permanent, transient,
};
use matriarch_core::config::PG_HBA;
use matriarch_core::procedure::backup::catalog::Catalog;
use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

/// The files of a running server that a backup has only in an old state, or not at all: its configuration and its timeline history.
/// It uses only the functions that the rewind role may call.
const CURRENT_FILES: &str = "SELECT path, pg_catalog.pg_read_binary_file(path) FROM (SELECT pg_catalog.pg_ls_dir('.', true, false) \
    UNION ALL SELECT 'pg_wal/' || name FROM pg_catalog.pg_ls_dir('pg_wal', true, false) AS name WHERE name ~ '[.]history$') AS file(path), \
    pg_catalog.pg_stat_file(path, true) WHERE NOT isdir AND size < 1048576 \
    AND path !~ '^(postmaster[.]|backup_|tablespace_map|current_logfiles|[.]s[.]PGSQL)|[.](signal|log|csv|matriarch-tmp)$'";
const OLDEST_SEGMENT: &str = "SELECT '00000001' || min(substr(name, 9) COLLATE \"C\") \
    FROM pg_catalog.pg_ls_dir('pg_wal', true, false) AS name WHERE name ~ '^[0-9A-F]{24}$'";
/// The source's report lists them only after its next disk check.
const TABLESPACES: &str = "SELECT oid, pg_catalog.pg_tablespace_location(oid) FROM pg_catalog.pg_tablespace \
    WHERE pg_catalog.pg_tablespace_location(oid) !~ '^($|pg_tblspc/)'";

/// The file in the data directory that describes the [`Recovered`] of a cluster that was created from a backup.
const ORIGIN: &str = "matriarch.origin";
/// The parameters of `ALTER SYSTEM` with which a restored server would write to the former cluster's archive, or act on its behalf.
const COMMANDS: [&str; 4] = [
    "archive_cleanup_command",
    "archive_command",
    "archive_library",
    "recovery_end_command",
];

/// Files by their paths in the data directory.
type Files = BTreeMap<String, Vec<u8>>;

/// A backup that was restored as the data of a new cluster, and is not recovered yet.
pub struct RestoredBackup {
    postgres: Postgres,
    /// The recovery parameters.
    pub recovery: BTreeMap<String, String>,
    /// The lines of the backup's pg_hba.conf, unless the repository has those of the former node file, which are newer.
    pub hba: Option<Vec<String>>,
    /// All of it but the position.
    origin: Recovered,
    reserved: Timeline,
    /// The position that a recovery without a target must reach, and the error otherwise.
    required: (Lsn, Failure),
}

impl Repository {
    /// Restores the newest backup from which the archive, and then the server at `from`, lead to `timeline`. The
    /// former data is moved aside only once there is such a backup; with `reuses_old`, it is then overwritten.
    pub async fn restore_standby(
        &self,
        from: &Endpoint,
        system_id: Option<u64>,
        (timeline, reuses_old): (Timeline, bool),
    ) -> Result<(), Failure> {
        self.configure().await?;
        let stanza = self
            .stanza()
            .await?
            .filter(|stanza| Some(stanza.system_id) == system_id);
        let mut catalog = self
            .list(&stanza.ok_or_else(|| permanent!("{} has no backup of this cluster", self.identity()))?)
            .await?;
        let (mut current, oldest, spaces) =
            with_timeout("reading the source's files", SHORT, self.read_source(from)).await?;
        let history = current
            .get(&format!("pg_wal/{}", WalFile::History(timeline).name(0)))
            .cloned()
            .unwrap_or_default();
        catalog.timeline = timeline;
        catalog.ancestors = String::from_utf8_lossy(&history)
            .lines()
            .filter_map(history_line)
            .collect();
        let backup = catalog
            .usable()
            .next_back()
            .ok_or_else(|| transient!("no backup leads to timeline {timeline}"))?;
        let reach = catalog.reach(backup.wal.start);
        if !matches!(WalFile::parse(&oldest, catalog.segment), Some(WalFile::Segment(_, at)) if at <= reach) {
            return Err(transient!(
                "the archive lacks WAL segment {}",
                catalog.segment_name(reach)
            ));
        }
        let oids = |spaces: &[Tablespace]| spaces.iter().map(|(oid, _)| *oid).collect::<BTreeSet<_>>();
        if oids(&self.tablespaces(&backup.label).await?) != oids(&spaces) {
            return Err(transient!(
                "the tablespaces have changed since backup {}",
                backup.label
            ));
        }
        // Without the first segment of a timeline, recovery would read its parent's, and continue beyond the fork.
        for (_, end) in catalog
            .ancestors
            .iter()
            .filter(|(_, end)| catalog.floor(*end) >= reach)
        {
            let path = format!("pg_wal/{}", catalog.segment_name(*end));
            let read = async {
                connect_to_member(self.postgres.setup(), from)
                    .await?
                    .value(
                        "read a WAL file",
                        "SELECT pg_catalog.pg_read_binary_file($1::text)",
                        &[&path],
                    )
                    .await
            };
            let bytes = with_timeout("copying a WAL file", SHORT, read).await?;
            current.insert(path, bytes);
        }
        self.postgres
            .blocking(|postgres| postgres.old_data().move_aside())
            .await?;
        let first = backup.timeline;
        self.fill(&backup.label, &spaces, reuses_old, move |postgres, data| {
            for (path, bytes) in current {
                files::remove_file(&data.join(&path))?;
                files::create(&data.join(path), bytes, postgres.owner())?;
            }
            postgres
                .wal()
                .skip_timelines(&data.join("pg_wal"), first, timeline)
        })
        .await
    }

    /// The current files of a running server, the name of its oldest WAL segment, and its tablespaces.
    async fn read_source(&self, from: &Endpoint) -> Result<(Files, String, Vec<Tablespace>), PostgresError> {
        const WHAT: &str = "read the source's files";
        let live = connect_to_member(self.postgres.setup(), from).await?;
        let rows = live.query(CURRENT_FILES, &[]).await.map_err(refused(WHAT))?;
        let spaces = live.query(TABLESPACES, &[]).await.map_err(refused(WHAT))?;
        let is_plain = |(path, _): &(String, Vec<u8>)| !path.trim_start_matches("pg_wal/").contains('/');
        let files: Vec<_> = values::each(WHAT, &rows, |row| Ok((row.try_get(0)?, row.try_get(1)?)))?;
        Ok((
            files.into_iter().filter(is_plain).collect(),
            live.value(WHAT, OLDEST_SEGMENT, &[]).await?,
            values::each(WHAT, &spaces, |row| Ok((row.try_get(0)?, row.try_get(1)?)))?,
        ))
    }

    /// Restores a backup under a temporary name, lets `adjust` change it, and makes it the data directory.
    async fn fill(
        &self,
        label: &str,
        spaces: &[Tablespace],
        reuses_old: bool,
        adjust: impl FnOnce(&Postgres, &Path) -> Result<(), PostgresError> + Send + 'static,
    ) -> Result<(), Failure> {
        let new_data = self.postgres.new_data();
        let (data, layout, is_delta) = new_data.stage_for_delta(spaces, reuses_old).await?;
        let mut options = Vec::from_iter(is_delta.then(|| "--delta".to_owned()));
        // No server runs on this node.
        if !self.config.options.contains_key("process-max") {
            let processes = std::thread::available_parallelism().map_or(1, |cores| cores.get().min(8));
            options.push(format!("--process-max={processes}"));
        }
        if let Err(why) = self.restore(label, &data, &layout.fresh, options).await {
            new_data.unstage(&data, &layout).await?;
            return Err(why);
        }
        new_data.sync(&data).await?;
        Ok(self
            .postgres
            .blocking(move |postgres| adjust(postgres, &data).and_then(|()| new_data.complete()))
            .await?)
    }

    /// Reads the stanza from which a new cluster is created, and finds the target. Unless a timeline is named, that is the only one that
    /// has the target, or else the newest one.
    ///
    /// # Errors
    /// It cannot be read, is of another major version, does not lead to the target, or the target is ambiguous. `latest` without a timeline
    /// is refused if it is known to end early.
    pub async fn source(
        &self,
        target: &RecoveryTarget,
        timeline: Option<Timeline>,
    ) -> Result<(Stanza, Catalog, Located), Failure> {
        self.configure().await?;
        self.check_version(self.postgres.version().major).await?;
        let name = self.identity();
        let major = self.postgres.version().major.to_string();
        let stanza = self.stanza_for(Some(target)).await?.ok_or_else(|| {
            permanent!("{name} has no backups. Hint: check backup.repository and backup.stanza")
        })?;
        if let Some(theirs) = stanza.archive.split('-').next().filter(|theirs| *theirs != major) {
            return Err(permanent!(
                "the backup to restore from {name} is of PostgreSQL {theirs}, not {major}. Hint: set postgresql.bin_dir"
            ));
        }
        self.make_control_file(stanza.system_id).await?;
        let is_open_ended = *target == RecoveryTarget::Latest && timeline.is_none();
        let timeline = match timeline {
            Some(timeline) => timeline,
            None => {
                let remedy = "set bootstrap.from_backup_timeline in the node files (`init --timeline`), and use an LSN in place of a name";
                self.timeline_of(&stanza, &self.histories(&stanza).await?, target, remedy)
                    .await?
            }
        };
        let catalog = self.catalog(&stanza, timeline).await?;
        let located = self.locate(&stanza, &catalog, target).await?;
        if is_open_ended {
            catalog.require_latest(stanza.is_superseded)?;
        }
        Ok((stanza, catalog, located))
    }

    /// The archive can be read only with a control file that has its version and system identifier, and the target must be found before
    /// anything is restored. So pg_resetwal makes one, whose first field and checksum are replaced.
    async fn make_control_file(&self, system_id: u64) -> Result<(), Failure> {
        let scratch = self.scratch()?;
        let owner = self.postgres.owner();
        for dir in ["global", "pg_wal", "pg_wal/archive_status", "pg_wal/summaries"] {
            files::make_private_dir(&scratch.0.join(dir), owner)?;
        }
        let path = scratch.0.join("global/pg_control");
        files::create(&path, "", owner)?;
        files::create(
            &scratch.0.join("PG_VERSION"),
            format!("{}\n", self.postgres.version().major),
            owner,
        )?;
        let program = Program::new("pg_resetwal", SHORT)
            .args(["--force", "--wal-segsize=1"])
            .arg(&scratch.0);
        self.postgres.binaries().run(program).await?;
        let mut bytes = {
            let _as_owner = files::as_owner();
            std::fs::read(&path).map_err(PostgresError::file("read the file", &path))?
        };
        let checksum =
            |bytes: &[u8], end: usize| bytes.get(..end).map(|part| crc32c::crc32c(part).to_ne_bytes());
        let is_end =
            |end: &usize| checksum(&bytes, *end).is_some_and(|sum| bytes.get(*end..end + 4) == Some(&sum));
        let end = (8..512).step_by(4).find(is_end);
        let end =
            end.ok_or_else(|| permanent!("pg_resetwal has written a control file of an unknown format"))?;
        bytes.splice(..8, system_id.to_ne_bytes());
        let sum = checksum(&bytes, end).unwrap_or_default();
        bytes.splice(end..end + 4, sum);
        Ok(self.write_control_file(&bytes)?)
    }

    /// What the cluster has recovered, if it was created from a backup.
    pub async fn origin(&self) -> Result<Option<Recovered>, PostgresError> {
        let hint = "remove the file; it only describes how the cluster was created";
        let read = |postgres: &Postgres| super::read_record(&postgres.data_dir().join(ORIGIN), hint);
        self.postgres.blocking(read).await
    }

    /// Restores the backup from which a new cluster is recovered to this target. The former primary's parameters that suit any machine are
    /// added to `postgresql.base.conf`, which the standbys copy, and which the node file overrides.
    pub async fn restore_first(
        &self,
        wanted: &RecoveryTarget,
        timeline: Option<Timeline>,
    ) -> Result<RestoredBackup, Failure> {
        let (stanza, mut catalog, Located { mut backup, target }) = self.source(wanted, timeline).await?;
        if stanza.is_superseded {
            tracing::warn!(
                "backup {} precedes the cutover or rollback of a major upgrade, so recovery ends there at the latest. Hint: set another \
                 backup.stanza before you run `matriarch backup resume`",
                backup.label
            );
        }
        let parameters = stanza.saved.parameters.clone().map_err(Failure::permanent)?;
        let (mut portable, mut missing) = parameters.clone().unwrap_or_default().split();
        let setup = self.postgres.setup();
        if setup.config_dir != setup.data_dir || setup.custom_conf.is_some() {
            missing.extend(std::mem::take(&mut portable).into_keys());
        }
        let adjust = move |postgres: &Postgres, data: &Path| {
            let auto = data.join("postgresql.auto.conf");
            let kept = syntax::without(&files::read_bytes(&auto)?.unwrap_or_default(), &COMMANDS);
            files::replace(&auto, &kept, postgres.owner())?;
            if portable.is_empty() {
                return Ok(());
            }
            let base = data.join("postgresql.base.conf");
            let mut text = files::read_bytes(&base)?.unwrap_or_default();
            text.extend(b"\n# Restored from the former primary's configuration.\n");
            text.extend(syntax::lines(&portable).bytes());
            files::replace(&base, &text, postgres.owner())
        };
        loop {
            tracing::info!(
                "restoring backup {} from {}, along timeline {}",
                backup.label,
                self.identity(),
                catalog.timeline
            );
            let restored = match self.tablespaces(&backup.label).await {
                Ok(spaces) => self.fill(&backup.label, &spaces, false, adjust.clone()).await,
                Err(why) => Err(why),
            };
            match restored {
                Ok(()) => break,
                Err(why) => backup = catalog.instead_of(&backup, &target, why)?,
            }
        }
        let has_saved_hba = parameters
            .as_ref()
            .is_some_and(|it| it.access_rules.contains_key(PG_HBA));
        let hba = if has_saved_hba {
            None
        } else {
            let text = files::read(&setup.data_dir.join("pg_hba.conf"))?.unwrap_or_default();
            Some(text.lines().map(str::to_owned).collect())
        };
        let highest = catalog
            .histories
            .last()
            .copied()
            .unwrap_or_default()
            .max(catalog.timeline);
        Ok(RestoredBackup {
            postgres: self.postgres.clone(),
            recovery: self.recovery(&target, catalog.timeline, None),
            hba,
            origin: Recovered {
                last_commit: None,
                timeline: catalog.timeline,
                position: Lsn(0),
                missing: parameters.is_some().then_some(missing),
            },
            reserved: Timeline(
                highest
                    .0
                    .saturating_add(matriarch_core::decide::rules::FOREIGN_TIMELINES + 1),
            ),
            required: (
                if matches!(target, RecoveryTarget::Lsn(_)) {
                    Lsn(0)
                } else {
                    catalog.end()
                },
                catalog.unreachable(wanted, &backup),
            ),
        })
    }
}

impl RestoredBackup {
    /// Recovers it, once the configuration files have the recovery parameters.
    pub async fn recover(self, progress: tokio::sync::watch::Sender<Option<String>>) -> Result<(), Failure> {
        let wal = self.postgres.wal();
        let (end, unreached) = self.required;
        wal.skip_timelines(&wal.dir(), self.origin.timeline, self.reserved)?;
        let last_commit = self.postgres.recover_backup(progress).await?;
        let fork = wal.settle_history(&wal.dir(), self.reserved)?;
        let fork = fork.ok_or_else(|| transient!("recovery has not ended on timeline {}", self.reserved))?;
        // The last record of an archived segment may continue in one that was not archived.
        if fork.switch.0 + self.postgres.control().await?.segment <= end.0 {
            return Err(unreached);
        }
        tracing::info!("recovery ended at {} on timeline {}", fork.switch, fork.parent);
        let origin = Recovered {
            last_commit,
            position: fork.switch,
            ..self.origin
        };
        let text = serde_json::to_string(&origin).map_err(Failure::permanent)?;
        let write = move |postgres: &Postgres| {
            files::replace(&postgres.data_dir().join(ORIGIN), &text, postgres.owner())
        };
        Ok(self.postgres.blocking(write).await?)
    }
}
