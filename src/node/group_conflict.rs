//! Reports that nodes at the members' addresses do not belong to this node's Raft group, with the command that resolves it.

use matriarch_core::config::Config;
use matriarch_raft::{Conflict, Status};
use matriarch_watch::Awaited;
use std::sync::Arc;
use tokio::sync::watch;

/// The message for an operator: what is wrong, and what to do.
pub(super) fn describe(conflict: &Conflict, config: &Config) -> String {
    match conflict {
        Conflict::MajorityLost {
            survivor,
            replaced,
            with_data,
        } => {
            let hint = if *survivor == config.raft.self_addr {
                let file = matriarch_core::text::shell_word(config.path.display());
                format!(
                    "to continue with the data of {}, which may lack acknowledged commits, run \
                     `matriarch recover {file} --accept-data-loss` there",
                    config.name
                )
            } else {
                format!("run `matriarch list` on {survivor} for the command that continues with its data")
            };
            let alternative = if *with_data {
                format!(
                    "; if another node may have more WAL, move raft.data_dir away on {survivor} instead \
                     and run `matriarch bootstrap`"
                )
            } else {
                String::new()
            };
            format!(
                "the Raft group has lost its majority: {} no longer have their Raft directories. Hint: \
                 {hint}{alternative}",
                replaced.join(" and ")
            )
        }
        Conflict::OtherGroup { ours, theirs } => format!(
            "{ours} and {theirs} belong to different Raft groups of cluster {}, and both groups may \
             have accepted writes. Hint: choose one; on every node of the other, stop the daemon, move \
             raft.data_dir and postgresql.data_dir away, and start it",
            config.scope
        ),
    }
}

/// Logs each new conflict. Runs until aborted.
pub async fn log_conflicts(mut status: watch::Receiver<Status>, config: Arc<Config>) {
    let mut logged = None;
    while let Ok(found) = status.when(|status| status.conflict != logged).await {
        if let Some(conflict) = &found.conflict {
            tracing::error!("{}", describe(conflict, &config));
        }
        logged = found.conflict;
    }
}
