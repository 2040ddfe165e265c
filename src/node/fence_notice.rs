//! The notice that this node's epoch has ended: PostgreSQL was fenced, no process is left, and its WAL ends at a given
//! position.
//!
//! The guard starts its sender in place of a daemon that is dead, stopped or hung, so it opens none of the daemon's files
//! or sockets. It authenticates as this member, by the group's password or certificates, and notifies every voter: the
//! leader is unknown here, and the next leader must know too.

use super::postgres_ops::PostgresOps;
use matriarch_base::clock;
use matriarch_core::cluster::envelope::{self, Kind};
use matriarch_core::cluster::{
    Epoch, EpochClaim, Failure, Lsn, MemberInfo, PeerMessage, PeerReply, PostgresReport, PostgresState,
    Report, Role, WalEnd,
};
use matriarch_core::config::Config;
use matriarch_raft::{MessageSender, Settings};
use serde::{Deserialize, Serialize};
use std::sync::Arc;
use std::time::Duration;

/// Timeout for reading the end of the WAL, a part of the time that the notice saves.
const READ_END: Duration = Duration::from_millis(1_000);
/// Timeout of one attempt to reach one voter.
const ATTEMPT: Duration = Duration::from_millis(1_000);
/// Pause between two attempts.
const PAUSE: Duration = Duration::from_millis(50);
/// Time after which the lease has expired and the notice is useless, ms.
const GIVE_UP_MS: u64 = 5_000;

/// Data that the daemon prepares for the notice.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Note {
    /// The member that sends the notice.
    pub info: MemberInfo,
    /// Peer addresses of the other voters.
    pub peers: Vec<String>,
}

/// The notice for one fenced epoch.
pub struct FenceNotice {
    /// The node file, as the daemon read it.
    pub config: Config,
    /// Connection settings for the peers.
    pub raft: Settings,
    /// The data prepared by the daemon.
    pub note: Note,
    /// The fenced epoch.
    pub epoch: Epoch,
    /// A position near the end of the WAL, where reading starts.
    pub near: Option<Lsn>,
}

impl FenceNotice {
    /// Reads the end of the WAL and notifies every voter; returns how many have received the notice.
    pub async fn send(self) -> Result<usize, Failure> {
        let sender = Arc::new(MessageSender::new(&self.raft).map_err(Failure::permanent)?);
        let message = Arc::new(self.message().await);
        let tasks: Vec<_> = self
            .note
            .peers
            .into_iter()
            .map(|peer| tokio::spawn(notify(sender.clone(), peer, message.clone())))
            .collect();
        let mut notified = 0;
        for task in tasks {
            notified += usize::from(task.await.unwrap_or(false));
        }
        Ok(notified)
    }

    async fn message(&self) -> PeerMessage {
        let end = self.end().await;
        let mut report = Report::first(self.note.info.clone());
        report.run = super::random_run();
        report.epoch_claim = EpochClaim::Ended {
            epoch: self.epoch,
            end,
            why: "the guard stopped PostgreSQL because the daemon is not responding".to_owned(),
        };
        // Otherwise the leader would have this node start PostgreSQL again.
        report.unpromotable = Some("its daemon is not responding".to_owned());
        report.postgres = Some(PostgresReport {
            state: PostgresState::Crashed,
            role: Role::Demoted,
            timeline: end.map(|end| end.timeline),
            ..PostgresReport::default()
        });
        PeerMessage::Report(Box::new(report))
    }

    /// The end of the WAL. The notice is valid without it, but then possible data loss is unknown.
    async fn end(&self) -> Option<WalEnd> {
        let section = self.config.postgresql.as_ref()?;
        let read = async {
            PostgresOps::check(&self.config, section)
                .ok()?
                .wal()
                .end(self.near)
                .await
                .ok()?
        };
        tokio::time::timeout(READ_END, read).await.ok().flatten()
    }
}

async fn notify(sender: Arc<MessageSender>, peer: String, message: Arc<PeerMessage>) -> bool {
    let begun = clock::now();
    loop {
        let mut message = PeerMessage::clone(&message);
        if let PeerMessage::Report(report) = &mut message {
            report.sent_at = clock::now();
        }
        let bytes = envelope::seal(Kind::Message, &message);
        match sender.deliver(&peer, bytes, ATTEMPT).await {
            Ok(reply) if envelope::open::<PeerReply>(Kind::Reply, &reply).is_ok() => return true,
            Ok(_) => {}
            Err(why) => tracing::debug!("{why}"),
        }
        if clock::now().since(begun) > GIVE_UP_MS {
            return false;
        }
        tokio::time::sleep(PAUSE).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_format_is_frozen() {
        matriarch_testing::assert_frozen::<Note>("fence_note");
    }
}
