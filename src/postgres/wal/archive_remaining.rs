//! Archives the remaining WAL segments of a stopped server before its data is rewound.
//!
//! The new primary archives what a crashed server has left, but only as far as some member has retained it. pg_rewind removes
//! these segments here, so this is the last chance for the rest.

use super::archiver::HOLD;
use crate::cluster::WalFile;
use crate::postgres::{Postgres, PostgresError, Wal, files};
use std::time::Duration;

/// Limit for archiving one segment; a slower archive counts as failed.
const DEADLINE: Duration = Duration::from_secs(300);
const READY: &str = ".ready";
/// Runs the command through a shell, as PostgreSQL does.
const SCRIPT: &str = r#"cd "$1" && eval "$2""#;

impl Wal {
    /// Archives the files marked `.ready`, oldest first, until one fails; a failure is logged and does not stop the caller.
    pub(crate) async fn archive_remaining(&self) {
        if let Err(why) = self.try_archive_remaining().await {
            tracing::warn!("could not archive the remaining WAL before the rewind: {why}");
        }
    }

    async fn try_archive_remaining(&self) -> Result<(), PostgresError> {
        let Some((command, names)) = self.postgres.blocking(pending_files).await? else {
            return Ok(());
        };
        let control = self
            .postgres
            .blocking(|postgres| postgres.data().control())
            .await?;
        let (dir, status) = (self.postgres.data_dir(), self.dir().join("archive_status"));
        for name in names {
            // A restore would take a damaged record for the end of the WAL, and succeed.
            if let Some(WalFile::Segment(timeline, start)) = WalFile::parse(&name, control.segment)
                && !self.is_intact(self.dir(), timeline, start).await?
            {
                tracing::warn!("the WAL segment {name} is damaged and is not archived");
                continue;
            }
            let line = expand_placeholders(&command, &name);
            let args = ["-c", SCRIPT, "archive", &dir.to_string_lossy(), &line].map(str::to_owned);
            if let Err(why) = self.postgres.run_command("sh", &args, &[], DEADLINE).await {
                tracing::warn!("archive_command failed for {name}, the rest is not archived: {why}");
                break;
            }
            let [ready, done] = [READY, ".done"].map(|suffix| status.join(format!("{name}{suffix}")));
            self.postgres
                .blocking(move |_| files::rename(&ready, &done))
                .await?;
            tracing::info!("archived {name} before the data is rewound");
        }
        Ok(())
    }
}

/// The archive command and the names of the files to archive; blocking. There are none while the archiver is on hold: the number of
/// their timeline may be another server's.
fn pending_files(postgres: &Postgres) -> Result<Option<(String, Vec<String>)>, PostgresError> {
    let status = files::names(&postgres.wal().dir().join("archive_status"))?.unwrap_or_default();
    let ready = status.iter().filter_map(|name| name.strip_suffix(READY));
    let names: Vec<String> = ready.map(str::to_owned).collect();
    let value = |name| postgres.conf().value_in(postgres.data_dir(), name);
    if names.is_empty() || status.iter().any(|name| name == HOLD) || value("archive_mode")? == "off" {
        return Ok(None);
    }
    let command = value("archive_command")?;
    Ok((!command.is_empty()).then_some((command, names)))
}

/// The archive command for one segment, with `%p`, `%f` and `%%` replaced.
fn expand_placeholders(command: &str, name: &str) -> String {
    let mut line = String::with_capacity(command.len() + name.len());
    let mut rest = command.chars();
    while let Some(c) = rest.next() {
        match (c, rest.clone().next()) {
            ('%', Some('p')) => line.push_str(&format!("pg_wal/{name}")),
            ('%', Some('f')) => line.push_str(name),
            ('%', Some('%')) => line.push('%'),
            (other, _) => {
                line.push(other);
                continue;
            }
        }
        rest.next();
    }
    line
}

#[cfg(test)]
mod tests {
    use super::expand_placeholders;

    #[test]
    fn placeholders() {
        let line = expand_placeholders("test ! -f /a/%f && cp \"%p\" /a/%f # 100%% %x %", "00A");
        assert_eq!(line, "test ! -f /a/00A && cp \"pg_wal/00A\" /a/00A # 100% %x %");
    }
}
