//! Has an operator's command fill the data directory: a replica method, or the restore of a backup.

use super::side_dirs::own_entries;
use crate::{CommandError, Control, DataDir, NewData, Postgres, files};
use matriarch_core::cluster::{CopyCommand, Endpoint};
use std::path::Path;
use std::time::Duration;

/// Long enough for the restore of a large database.
const DEADLINE: Duration = Duration::from_secs(48 * 3600);

impl NewData {
    /// Runs a replica method, which may copy from the server at `from`, and checks what it has made.
    ///
    /// # Errors
    /// Why there is no new copy. What the command has left is removed, unless it was given old data.
    pub async fn replica_by(
        &self,
        command: &CopyCommand,
        from: Option<&Endpoint>,
    ) -> Result<Control, CommandError> {
        let setup = self.postgres.setup();
        let source = from.map(|from| setup.copy_conninfo(from)).unwrap_or_default();
        let args = ["--role=replica".to_owned(), format!("--connstring={source}")];
        self.filled_by(command, &args).await
    }

    /// Runs the command that restores a backup into a data directory that does not exist.
    ///
    /// # Errors
    /// The same as for [`Self::replica_by`].
    pub async fn restored_by(&self, command: &CopyCommand) -> Result<Control, CommandError> {
        self.filled_by(command, &[]).await
    }

    async fn filled_by(&self, command: &CopyCommand, more: &[String]) -> Result<Control, CommandError> {
        let setup = self.postgres.setup();
        setup.write_pgpass(self.postgres.owner())?;
        let check = |postgres: &Postgres| postgres.data_dirs().require_nothing_kept_within();
        self.postgres.blocking(check).await?;
        let place = [
            format!("--scope={}", setup.scope),
            format!("--datadir={}", setup.data_dir.display()),
        ];
        let args = if command.no_params {
            Vec::new()
        } else {
            [&place, more, &command.options].concat()
        };
        let env = [("PGPASSFILE", setup.pgpass.clone().into_os_string())];
        let ran = self
            .postgres
            .run_command(&command.line, &args, &env, DEADLINE)
            .await;
        let accepted = match ran {
            Ok(()) => self.accept().await,
            Err(why) => Err(why),
        };
        if accepted.is_err() && !command.keep_data {
            let new_data = self.postgres.new_data();
            let dir = setup.real_data_dir();
            files::run_blocking(move || new_data.remove_unfinished(&dir)).await?;
        }
        accepted
    }

    /// Checks what a command has made, and flushes it to disk.
    async fn accept(&self) -> Result<Control, CommandError> {
        match self.postgres.inspect().await? {
            DataDir::Present(control) => {
                self.sync(&self.postgres.setup().real_data_dir()).await?;
                Ok(control)
            }
            DataDir::Absent | DataDir::Empty => Err(CommandError::NoData(
                "the data directory is missing or empty".to_owned(),
            )),
            DataDir::Incomplete(why) | DataDir::NotOurs(why) => Err(CommandError::NoData(why)),
        }
    }

    /// Removes what a command has left. A directory that cannot be renamed is emptied; old data that was moved aside into it stays.
    fn remove_unfinished(&self, dir: &Path) -> Result<(), crate::PostgresError> {
        if !files::cannot_be_renamed(dir) {
            return self.postgres.external_dirs().remove_copy(dir);
        }
        own_entries(dir)?
            .into_iter()
            .try_for_each(|name| files::remove(&dir.join(name)))
    }
}
