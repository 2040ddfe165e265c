//! Archives the remaining WAL segments of a stopped server before its data is rewound.
//!
//! A server that crashed has segments that are not archived yet. Its standbys mark the segments of its timeline that they
//! received as archived. pg_rewind removes these segments here, so the archive would keep a gap.

use super::{PostgresError, Wal, files};
use std::path::Path;
use std::time::Duration;

/// Limit for archiving one segment; a slower archive counts as failed.
const DEADLINE: Duration = Duration::from_secs(300);
const READY: &str = ".ready";
/// Runs the command through a shell, as PostgreSQL does.
const SCRIPT: &str = r#"cd "$1" && eval "$2""#;

impl Wal {
    /// Archives the segments marked `.ready` in `dir`, oldest first, until one fails; a failure is logged and does not stop
    /// the caller.
    pub(super) async fn archive_remaining(&self, dir: &Path) {
        let (wal, place) = (self.clone(), dir.to_owned());
        let pending_segments = tokio::task::spawn_blocking(move || wal.pending_segments(&place)).await;
        let (command, names) = match pending_segments {
            Ok(Ok(Some(pending))) => pending,
            Ok(Err(why)) => {
                return tracing::error!("could not determine which WAL is not archived yet: {why}");
            }
            Ok(Ok(None)) | Err(_) => return,
        };
        for name in names {
            let line = expand_placeholders(&command, &name);
            let words = ["-c", SCRIPT, "archive", &dir.to_string_lossy(), &line];
            let args = words.map(str::to_owned);
            if let Err(why) = self.postgres.run_command("sh", &args, &[], DEADLINE).await {
                tracing::warn!("archive_command failed for {name}, the rest is not archived: {why}");
                return;
            }
            let status = dir.join("pg_wal/archive_status");
            let done = {
                let _as_owner = files::as_owner();
                std::fs::rename(
                    status.join(format!("{name}{READY}")),
                    status.join(format!("{name}.done")),
                )
            };
            match done {
                Ok(()) => tracing::info!("archived {name} before the data is rewound"),
                Err(why) => tracing::warn!("{name} is archived, and could not be marked so: {why}"),
            }
        }
    }

    /// The archive command and the names of the segments to archive; blocking.
    fn pending_segments(&self, dir: &Path) -> Result<Option<(String, Vec<String>)>, PostgresError> {
        let status = files::names(&dir.join("pg_wal/archive_status"))?.unwrap_or_default();
        let ready = status.iter().filter_map(|name| name.strip_suffix(READY));
        let names: Vec<String> = ready.map(str::to_owned).collect();
        let conf = self.postgres.conf();
        if names.is_empty() || conf.value_in(dir, "archive_mode")? == "off" {
            return Ok(None);
        }
        let command = conf.value_in(dir, "archive_command")?;
        Ok((!command.is_empty()).then_some((command, names)))
    }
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
