//! `backup now|list|verify|expire|resume`.

use super::procedure::{conclude, run};
use crate::api::bodies::{BackupAction, BackupBody, RequestBody};
use crate::cli::args::program_name::CommandStatus;
use crate::cli::cluster::Cluster;
use crate::cli::output::table::Table;
use crate::cli::{CliError, Console, Target};
use crate::rest_client::ApiRequest;
use axum::http::Method;
use clap::{Args, Subcommand};
use matriarch_core::cluster::{MemberName, Repo, utc};
use matriarch_core::health::size;
use matriarch_core::procedure::backup::catalog::BackupInfo;
use matriarch_core::procedure::status::RunState;
use serde_json::json;
use std::time::Duration;

/// Longer than a node waits for the repository.
const LIST_TIMEOUT: Duration = Duration::from_secs(60);

/// Take, list and test backups.
#[derive(Args, Debug)]
pub struct BackupCommand {
    #[command(subcommand)]
    action: Action,
    /// The number of the repository (default: the first one that is usable)
    #[arg(long, global = true, value_parser = clap::value_parser!(u8).range(1..=2))]
    repo: Option<u8>,
}

#[derive(Debug, Subcommand)]
enum Action {
    /// Take a backup, an incremental one if possible
    Now {
        /// Take a full backup
        #[arg(long)]
        full: bool,
    },
    /// Show the backups in the repository
    List {
        /// Print them as JSON
        #[arg(long)]
        json: bool,
    },
    /// Remove the backups and the WAL beyond the retention; the last tested backup is kept
    Expire,
    /// Read back new files, restore the newest backup and all later WAL into a temporary copy, and check it with amcheck
    Verify {
        /// The member on whose node the copy is made (default: a standby)
        #[arg(long)]
        member: Option<String>,
    },
    /// Resume archiving and background workers after `init --from-backup` or `promote-cluster --detach`; no other cluster may
    /// write to the same archive
    Resume {
        /// Do not ask for confirmation
        #[arg(long)]
        force: bool,
    },
}

impl BackupCommand {
    pub(crate) async fn execute(
        self,
        target: &Target,
        console: &mut Console<'_>,
    ) -> Result<CommandStatus, CliError> {
        let mut cluster = Cluster::find(target, None, console).await?;
        let repo = self.repo.and_then(Repo::numbered);
        let action = match self.action {
            Action::Now { full } => BackupAction::Now { full },
            Action::Expire => BackupAction::Expire,
            Action::Verify { member } => BackupAction::Verify {
                member: member.map(MemberName),
            },
            Action::Resume { force } => return resume(&mut cluster, force, console).await,
            Action::List { json } => {
                return list(&cluster, repo, json, console)
                    .await
                    .map(|()| CommandStatus::Success);
            }
        };
        let body = BackupBody { action, repo }.to_json();
        let status = run(&mut cluster, (Method::POST, "/backup", &body), |_| false, console).await?;
        conclude(&status, RunState::Succeeded, console)
    }
}

async fn resume(
    cluster: &mut Cluster,
    force: bool,
    console: &mut Console<'_>,
) -> Result<CommandStatus, CliError> {
    let config = cluster.get("/config").await?.document;
    let name = config
        .get("backup_suspended")
        .and_then(|name| name.as_str())
        .ok_or_else(|| CliError::Refused("backups are not suspended".to_owned()))?;
    let question = if name == matriarch_core::cluster::Settings::DETACHED {
        console.say("This cluster was detached from its upstream cluster. If both write to one archive, a restore of the upstream \
            cluster can return this cluster's data.")?;
        "Does this cluster have an archive of its own, or has it been rebuilt as a standby cluster?"
    } else {
        console.say(&format!("Unless you have set another backup.stanza on every node and reloaded, this cluster will archive to \
            {name}, and expire the backups there. Two clusters that write to one stanza damage each other's backups."))?;
        "Is the original cluster permanently gone, or does this cluster use another stanza?"
    };
    let starts_workers = config.get("isolated") == Some(&json!(true));
    if starts_workers {
        console.say("Background workers, such as job schedulers, and the callbacks of the dynamic configuration will run. That \
            takes a rolling restart, with a switchover.")?;
    }
    if !force && !console.confirm(question)? {
        return Err(CliError::Aborted);
    }
    let body = BackupBody {
        action: BackupAction::Resume,
        repo: None,
    }
    .to_json();
    let request = ApiRequest::change(Method::POST, "/backup", Some(&body));
    let reply = cluster.send_any(None, &request).await?;
    if reply.status != 200 {
        return Err(CliError::Refused(reply.text));
    }
    console.say("Archiving resumes. With a `backup` section, the primary takes a backup; `matriarch status` shows when it is complete.")?;
    if starts_workers {
        return super::restart::apply_pending(cluster, console).await;
    }
    Ok(CommandStatus::Success)
}

async fn list(
    cluster: &Cluster,
    repo: Option<Repo>,
    as_json: bool,
    console: &mut Console<'_>,
) -> Result<(), CliError> {
    let body = BackupBody {
        action: BackupAction::List,
        repo,
    }
    .to_json();
    let reply = cluster
        .send_any(
            None,
            &ApiRequest::change(Method::POST, "/backup", Some(&body)).within(LIST_TIMEOUT),
        )
        .await?;
    let Ok(backups) = serde_json::from_str::<Vec<BackupInfo>>(&reply.text) else {
        return Err(CliError::Refused(reply.text));
    };
    if as_json {
        return console.say(&reply.text);
    }
    let headings = ["Backup", "Type", "Ended", "Timeline", "Size", "Stored"];
    let row = |backup: BackupInfo| {
        vec![
            backup.label,
            backup.kind
                + if backup.has_errors || backup.is_damaged {
                    " (damaged)"
                } else if backup.lacks_wal {
                    " (WAL missing)"
                } else {
                    ""
                },
            utc(backup.stop_ms),
            backup.timeline.to_string(),
            size(backup.size),
            size(backup.stored),
        ]
    };
    let table = Table {
        title: None,
        columns: headings
            .iter()
            .enumerate()
            .map(|(at, name)| ((*name).to_owned(), at >= 3))
            .collect(),
        rows: backups.into_iter().map(row).collect(),
    };
    console.print(&table.render())
}
