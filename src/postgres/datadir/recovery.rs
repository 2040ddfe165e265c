//! Recovers a restored backup in PostgreSQL's single-user mode, before the server of the new cluster starts.
//!
//! No client can connect meanwhile, and nothing is archived. The recovery always ends on a new timeline: data of the backup's origin
//! must not be taken for a standby's. The superuser gets the password of the node file, which the backup may not have.

use crate::backup::DISABLE_SUBSCRIPTIONS;
use crate::files::Temporary;
use crate::run::Program;
use crate::server::log_line::{LAST_COMMIT, LogLine};
use crate::{InstanceKind, Postgres, PostgresError, files};
use matriarch_base::sql::Rights;
use postgres_protocol::escape::{escape_identifier, escape_literal};
use postgres_protocol::password::scram_sha_256;
use std::collections::BTreeMap;
use tokio::sync::watch;

/// Settings for this run: it ends the recovery, and logs no statement that fails.
const SETTINGS: [&str; 4] = [
    "hot_standby=off",
    "recovery_min_apply_delay=0",
    "log_min_error_statement=panic",
    "recovery_target_action=promote",
];
/// How the server begins the name of a restored segment in its log.
const RESTORED: &str = "restored log file \"";

impl Postgres {
    /// Replays the WAL of a restored data directory as its configuration files specify, then sets the superuser's password.
    /// `progress` receives the name of the newest segment.
    ///
    /// # Errors
    /// The recovery fails or ends before its target.
    pub async fn recover(&self, progress: watch::Sender<Option<String>>) -> Result<(), PostgresError> {
        self.recover_as(InstanceKind::OwnRecovery, "", progress)
            .await
            .map(drop)
    }

    /// Does the same for a backup, whose subscriptions it disables. Returns the time of the last transaction that it has replayed.
    pub async fn recover_backup(
        &self,
        progress: watch::Sender<Option<String>>,
    ) -> Result<Option<String>, PostgresError> {
        self.recover_as(InstanceKind::OwnRecovery, DISABLE_SUBSCRIPTIONS, progress)
            .await
    }

    /// Does the same, and then runs `statement`, which is one line or empty.
    pub(crate) async fn recover_as(
        &self,
        kind: InstanceKind,
        statement: &str,
        progress: watch::Sender<Option<String>>,
    ) -> Result<Option<String>, PostgresError> {
        let setup = self.setup();
        let owner = self.owner();
        let data_dir = setup.real_data_dir();
        files::remove_file(&data_dir.join("standby.signal"))?;
        files::remove_file(&data_dir.join("recovery.signal"))?;
        files::create(&data_dir.join("recovery.signal"), "", owner)?;
        let input = Temporary::file(&(self.first_statements() + statement), owner)?;
        let stdin = std::fs::File::open(&input.0).map_err(PostgresError::file("read the file", &input.0))?;
        let settings = SETTINGS.into_iter().flat_map(|setting| ["-c", setting]);
        let program = Program::long("postgres")
            .arg("--single")
            .arg("-D")
            .arg(&data_dir)
            .arg(format!("--config-file={}", setup.main_conf().display()))
            .args(kind.options(self.version().major))
            .args(settings)
            .arg(&setup.database)
            .stdin(stdin);
        let mut refusal = None;
        let mut last_commit = None;
        let on_line = |line: &str| {
            if let Some(time) = LogLine::after(line, "LOG", LAST_COMMIT) {
                last_commit = Some(time.to_owned());
            }
            let restored = LogLine::after(line, "LOG", RESTORED).and_then(|rest| rest.split_once('"'));
            if let Some((segment, _)) = restored {
                progress.send_replace(Some(format!("(WAL segment {segment})")));
            }
            // The role usually exists already.
            if let Some(why) = LogLine::after(line, "ERROR", "")
                && !why.ends_with("already exists")
            {
                refusal.get_or_insert_with(|| why.to_owned());
            }
        };
        let finished = self.binaries().watch(program, |_| (), on_line).await?;
        progress.send_replace(None);
        match refusal {
            _ if !finished.success => Err(Program::failed("postgres", finished.last_lines)),
            Some(why) => Err(Program::failed("postgres", why)),
            None => Ok(last_commit),
        }
    }

    /// One statement in each line. The settings of the session are not on the command line, where they would apply to the recovery target.
    fn first_statements(&self) -> String {
        let settings = Rights::Superuser.settings(None);
        let set = |(name, value)| format!("SELECT pg_catalog.set_config('{name}', '{value}', false)\n");
        let mut lines: String = settings.into_iter().map(set).collect();
        let superuser = &self.setup().superuser;
        if let Some(password) = &superuser.password {
            let role = escape_identifier(&superuser.username);
            let verifier = escape_literal(&scram_sha_256(password.as_bytes()));
            lines += &format!(
                "CREATE ROLE {role}\nALTER ROLE {role} WITH SUPERUSER LOGIN PASSWORD {verifier} VALID UNTIL 'infinity'\n"
            );
        }
        lines
    }
}

/// The recovery parameters for a restored backup: the operator's, with what makes PostgreSQL end the recovery by itself.
pub fn recovery_parameters(given: BTreeMap<String, String>) -> BTreeMap<String, String> {
    let mut parameters: BTreeMap<String, String> = given
        .into_iter()
        .map(|(name, value)| (name.to_ascii_lowercase(), value))
        .filter(|(name, _)| {
            !matches!(
                name.as_str(),
                "standby_mode" | "primary_conninfo" | "primary_slot_name"
            )
        })
        .collect();
    // Without a command, what the backup brings in pg_wal is replayed.
    parameters
        .entry("restore_command".to_owned())
        .or_insert_with(|| "false".to_owned());
    parameters
}
