//! Archives the remaining WAL segments of a stopped server before they are removed.
//!
//! The new primary archives what a crashed server has left, but only as far as some member has retained it. pg_rewind, a clone
//! and the restartpoints of a standby remove these segments here, so this is the last chance for the rest.

use super::archiver::{HOLD, expand};
use crate::{Postgres, PostgresError, Remaining, Wal, files};
use matriarch_core::cluster::{Lsn, WalFile};
use std::time::Duration;

/// Limit for archiving one segment; a slower archive counts as failed.
const DEADLINE: Duration = Duration::from_secs(300);
const READY: &str = ".ready";
/// Runs the command through a shell, as PostgreSQL does.
const SCRIPT: &str = r#"cd "$1" && eval "$2""#;

impl Wal {
    /// Archives the files marked `.ready`, oldest first, until one fails; a failure is logged and does not stop the caller.
    /// With `only`, just those segments.
    pub async fn archive_remaining(&self, only: Option<Remaining>) {
        if let Err(why) = self.try_archive_remaining(only).await {
            tracing::warn!("could not archive the remaining WAL: {why}");
        }
    }

    /// Archives the segment with the shutdown checkpoint of a primary whose timeline is never continued. PostgreSQL leaves that segment
    /// out, and a cluster that follows through the archive needs it. Does nothing once the server has run as a standby.
    pub async fn archive_final_segment(&self) -> Result<(), PostgresError> {
        let control = self.postgres.control().await?;
        if control.state == "shut down" && files::exists(&self.dir().join("archive_status").join(HOLD)) {
            let why = "archiving is suspended, because the archive may hold another server's timeline of this \
                 number";
            return Err(crate::run::Program::failed("archive_command", why.to_owned()));
        }
        let Some((command, pending)) = self
            .postgres
            .blocking(|postgres| pending_files(postgres, true))
            .await?
        else {
            return Ok(());
        };
        if control.state != "shut down" {
            return Ok(());
        }
        if !pending.is_empty() {
            self.try_archive_remaining(None).await?;
        }
        let start = Lsn(control.checkpoint.0 / control.segment * control.segment);
        self.run_archive_command(
            &command,
            &WalFile::Segment(control.timeline, start).name(control.segment),
        )
        .await
    }

    async fn run_archive_command(&self, command: &str, name: &str) -> Result<(), PostgresError> {
        let dir = self.postgres.data_dir().to_string_lossy();
        let line = expand_placeholders(command, name);
        let args = ["-c", SCRIPT, "archive", &dir, &line].map(str::to_owned);
        self.postgres
            .run_command("sh", &args, &[], DEADLINE)
            .await
            .map_err(|why| crate::run::Program::failed("archive_command", why.to_string()))
    }

    async fn try_archive_remaining(&self, only: Option<Remaining>) -> Result<(), PostgresError> {
        let Some((command, names)) = self
            .postgres
            .blocking(|postgres| pending_files(postgres, false))
            .await?
        else {
            return Ok(());
        };
        let control = self.postgres.control().await?;
        let status = self.dir().join("archive_status");
        for name in names {
            let file = WalFile::parse(&name, control.segment);
            if only.is_some_and(|only| !only.selects(control.system_id, file.as_ref())) {
                continue;
            }
            // A restore would take a damaged record for the end of the WAL, and succeed.
            if let Some(WalFile::Segment(timeline, start)) = file
                && !self.is_intact(self.dir(), timeline, start).await?
            {
                tracing::warn!("the WAL segment {name} is damaged and is not archived");
                continue;
            }
            if let Err(why) = self.run_archive_command(&command, &name).await {
                tracing::warn!("could not archive {name}, so the rest is not archived: {why}");
                break;
            }
            let [ready, done] = [READY, ".done"].map(|suffix| status.join(format!("{name}{suffix}")));
            self.postgres
                .blocking(move |_| files::rename(&ready, &done))
                .await?;
            tracing::info!("archived {name}, left over from when this member was primary");
        }
        Ok(())
    }
}

/// The archive command and the names of the files to archive; blocking. There are none while the archiver is on hold: the number of
/// their timeline may be another server's.
fn pending_files(
    postgres: &Postgres,
    even_if_none: bool,
) -> Result<Option<(String, Vec<String>)>, PostgresError> {
    let status = files::names(&postgres.wal().dir().join("archive_status"))?.unwrap_or_default();
    let ready = status.iter().filter_map(|name| name.strip_suffix(READY));
    let names: Vec<String> = ready.map(str::to_owned).collect();
    let value = |name| postgres.conf().value_in(postgres.data_dir(), name);
    if (names.is_empty() && !even_if_none)
        || status.iter().any(|name| name == HOLD)
        || value("archive_mode")? == "off"
    {
        return Ok(None);
    }
    let command = value("archive_command")?;
    Ok((!command.is_empty()).then_some((command, names)))
}

/// The archive command for one segment, with `%p`, `%f` and `%%` replaced.
fn expand_placeholders(command: &str, name: &str) -> String {
    expand(command, &[("%p", &format!("pg_wal/{name}")), ("%f", name)])
}

#[cfg(test)]
mod tests {
    use super::*;
    use matriarch_core::cluster::Timeline;

    #[test]
    fn only_older_segments_of_the_clusters_own_wal_are_selected() {
        let only = Remaining {
            system_id: 7,
            timeline: Timeline(2),
            before: Lsn(32),
        };
        let selects =
            |id, timeline, at| only.selects(id, Some(&WalFile::Segment(Timeline(timeline), Lsn(at))));
        assert!(selects(7, 1, 0) && selects(7, 2, 16));
        assert!(!selects(8, 2, 16) && !selects(7, 3, 16) && !selects(7, 2, 32));
        assert!(!only.selects(7, Some(&WalFile::History(Timeline(2)))));
    }

    #[test]
    fn placeholders() {
        let line = expand_placeholders("test ! -f /a/%f && cp \"%p\" /a/%f # 100%% %x %", "00A");
        assert_eq!(line, "test ! -f /a/00A && cp \"pg_wal/00A\" /a/00A # 100% %x %");
    }
}
