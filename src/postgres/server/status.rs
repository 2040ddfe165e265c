//! The server's status in `postmaster.pid`, which is available while the server rejects logins because it starts or stops.

use crate::{Postmaster, ServerStatus, files};

impl Postmaster {
    /// The status of this postmaster; `None` until it has written one.
    pub async fn status(&self, postmaster: i32) -> Option<ServerStatus> {
        let path = self.postgres.data_dir().join("postmaster.pid");
        // On a blocking thread, because the disk may hang.
        let read = tokio::task::spawn_blocking(move || files::read(&path).ok().flatten()).await;
        parse(&read.ok()??, postmaster)
    }
}

/// Parses postmaster.pid; `None` if it belongs to another postmaster.
fn parse(text: &str, postmaster: i32) -> Option<ServerStatus> {
    let mut lines = text.lines().map(str::trim);
    let pid = lines.next()?.parse();
    if pid != Ok(postmaster) {
        return None;
    }
    match lines.nth(6)? {
        "starting" => Some(ServerStatus::Starting),
        "ready" => Some(ServerStatus::Ready),
        "standby" => Some(ServerStatus::Closed),
        "stopping" => Some(ServerStatus::Stopping),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_last_line_is_the_status() {
        let file =
            |last: &str| format!("71\n/data\n1760000000\n5432\n/tmp\n127.0.0.1\n  5432001   65538\n{last}\n");
        let of = |text: &str| parse(text, 71);
        assert_eq!(of(&file("starting")), Some(ServerStatus::Starting));
        assert_eq!(of(&file("ready   ")), Some(ServerStatus::Ready));
        assert_eq!(of(&file("standby ")), Some(ServerStatus::Closed));
        assert_eq!(of(&file("stopping")), Some(ServerStatus::Stopping));
        assert_eq!(of("71\n/data\n1760000000\n5432\n"), None, "it is being written");
        assert_eq!(parse(&file("ready"), 72), None, "another server's");
    }
}
