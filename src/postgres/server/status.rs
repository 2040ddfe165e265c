//! The server's status in `postmaster.pid`, which is available while the server rejects logins because it starts or stops.

use crate::postgres::{Postmaster, files};

/// The status in the last line of `postmaster.pid`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ServerStatus {
    /// The server is starting or in recovery and accepts no connections yet.
    Starting,
    /// The server accepts connections.
    Ready,
    /// The server is a standby with `hot_standby = off` and accepts no connections.
    Closed,
    /// The server is stopping: it accepts no new connections, and existing ones may continue.
    Stopping,
}

/// Interval between login attempts while the status is unknown, in milliseconds.
const UNKNOWN_RETRY_MS: u64 = 1_000;
/// Interval between login attempts while the server says that it accepts no connections, in milliseconds.
const CLOSED_RETRY_MS: u64 = 10_000;

impl ServerStatus {
    /// Whether to try a login `since_ms` milliseconds after the last attempt; each rejected one adds a line to the server's
    /// log.
    pub fn invites(status: Option<Self>, since_ms: u64) -> bool {
        match status {
            Some(Self::Ready) => true,
            None => since_ms >= UNKNOWN_RETRY_MS,
            Some(_) => since_ms >= CLOSED_RETRY_MS,
        }
    }

    /// Parses postmaster.pid; `None` if it belongs to another postmaster.
    fn parse(text: &str, postmaster: i32) -> Option<Self> {
        let mut lines = text.lines().map(str::trim);
        let pid = lines.next()?.parse();
        if pid != Ok(postmaster) {
            return None;
        }
        match lines.nth(6)? {
            "starting" => Some(Self::Starting),
            "ready" => Some(Self::Ready),
            "standby" => Some(Self::Closed),
            "stopping" => Some(Self::Stopping),
            _ => None,
        }
    }
}

impl Postmaster {
    /// The status of this postmaster; `None` until it has written one.
    pub async fn status(&self, postmaster: i32) -> Option<ServerStatus> {
        let path = self.postgres.data_dir().join("postmaster.pid");
        // On a blocking thread, because the disk may hang.
        let read = tokio::task::spawn_blocking(move || files::read(&path).ok().flatten()).await;
        ServerStatus::parse(&read.ok()??, postmaster)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_last_line_is_the_status() {
        let file =
            |last: &str| format!("71\n/data\n1760000000\n5432\n/tmp\n127.0.0.1\n  5432001   65538\n{last}\n");
        let of = |text: &str| ServerStatus::parse(text, 71);
        assert_eq!(of(&file("starting")), Some(ServerStatus::Starting));
        assert_eq!(of(&file("ready   ")), Some(ServerStatus::Ready));
        assert_eq!(of(&file("standby ")), Some(ServerStatus::Closed));
        assert_eq!(of(&file("stopping")), Some(ServerStatus::Stopping));
        assert_eq!(of("71\n/data\n1760000000\n5432\n"), None, "it is being written");
        assert_eq!(ServerStatus::parse(&file("ready"), 72), None, "another server's");
    }

    #[test]
    fn connection_attempts_are_throttled_while_the_server_is_not_ready() {
        assert!(ServerStatus::invites(Some(ServerStatus::Ready), 0));
        for (status, ms) in [
            (None, UNKNOWN_RETRY_MS),
            (Some(ServerStatus::Starting), CLOSED_RETRY_MS),
        ] {
            assert!(!ServerStatus::invites(status, ms - 1) && ServerStatus::invites(status, ms));
        }
    }
}
