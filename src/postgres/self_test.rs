//! Tests, on a PostgreSQL version that is newer than the tested ones, the two undocumented behaviors that a failover relies on.
//!
//! A scratch instance ends a recovery. It must choose the reserved timeline, and fork it exactly where the end of its WAL was read.

use super::{Postgres, PostgresError, files};
use matriarch_core::cluster::{Fork, NEWEST_TESTED, Timeline};
use std::collections::BTreeSet;
use std::path::PathBuf;
use tokio::sync::{Mutex, watch};

/// The directory and version of each installation that has passed.
static PASSED: Mutex<BTreeSet<(PathBuf, String)>> = Mutex::const_new(BTreeSet::new());

impl Postgres {
    /// Runs the self-test, which takes a few seconds, unless this version is a tested one or has passed it before.
    ///
    /// # Errors
    /// The test fails or cannot be run. The version must not be used.
    pub async fn self_test(&self) -> Result<(), PostgresError> {
        if self.version().is_tested() {
            return Ok(());
        }
        let dir = &self.binaries().dir;
        let version = &self.version().text;
        let mut passed = PASSED.lock().await;
        let key = (dir.clone(), version.clone());
        if !passed.contains(&key) {
            Box::pin(self.recover_scratch_instance()).await.map_err(|why| {
                PostgresError::Misconfigured(format!(
                    "PostgreSQL {version} in {} is newer than the tested versions and did not pass the \
                     self-test: {why}. Hint: update Matriarch, or use PostgreSQL {NEWEST_TESTED} or \
                     earlier",
                    dir.display()
                ))
            })?;
            passed.insert(key);
        }
        Ok(())
    }

    async fn recover_scratch_instance(&self) -> Result<(), PostgresError> {
        let dir = files::Temporary::new();
        let mut setup = self.setup().clone();
        files::make_private_dir(&dir.0, self.owner())?;
        setup.data_dir = dir.0.join("data");
        setup.config_dir.clone_from(&setup.data_dir);
        setup.database = "postgres".to_owned();
        setup.superuser.password = None;
        let scratch = self.renewed(setup);
        let options = ["--no-sync", "--no-locale"].map(str::to_owned);
        scratch.new_data().initdb(&options).await?;
        let settings =
            "restore_command = 'false'\nrecovery_target_timeline = current\nfsync = off\nhuge_pages = off\n";
        files::replace(&scratch.setup().main_conf(), settings, self.owner())?;
        let wal = scratch.wal();
        let failed = |why| Err(PostgresError::Misconfigured(why));
        // The second round reads WAL that begins on another timeline.
        for timeline in [Timeline(5), Timeline(9)] {
            let Some(end) = wal.end(None).await? else {
                return failed("the format of its WAL is not understood".to_owned());
            };
            wal.reserve_timelines(end.timeline, timeline)?;
            scratch.recover(watch::channel(None).0).await?;
            let chosen = scratch.control().await?.timeline;
            if chosen != timeline {
                return failed(format!(
                    "it chose timeline {chosen} instead of the reserved timeline {timeline}"
                ));
            }
            if wal.fork_of(timeline)
                != Some(Fork {
                    timeline,
                    parent: end.timeline,
                    switch: end.lsn,
                })
            {
                return failed(format!(
                    "its recovery did not end at {}, which was read as the end of its WAL",
                    end.lsn
                ));
            }
        }
        Ok(())
    }
}
