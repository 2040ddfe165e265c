//! HAProxy's runtime socket: marks the servers named like the members as up or down.

use super::topology::WriterStatus;
use super::{FactsReceiver, RETRY_DELAY, WarnOnce, current_status, wait};
use matriarch_core::cluster::MemberName;
use matriarch_core::config::{Haproxy, SocketAddress};
use std::collections::BTreeMap;
use std::io;
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpStream, UnixStream};
use tokio::sync::watch;

/// Time limit of a command.
const DEADLINE: Duration = Duration::from_secs(1);
/// Maximum size of an answer. The longest lists the servers of the backend, one per line; the others are empty.
const MAX_ANSWER_BYTES: u64 = 4_096;

/// A connection to one HAProxy.
pub(super) struct HaproxyClient {
    address: SocketAddress,
    backend: String,
    sent: SentStates,
    /// Whether the server names in HAProxy have been checked.
    names_checked: bool,
    warnings: WarnOnce,
}

/// The last state sent for each member, or known to HAProxy from its own checks.
#[derive(Debug, Default)]
struct SentStates(BTreeMap<MemberName, bool>);

impl SentStates {
    /// The state changes to send: members that are down come first, so that HAProxy never sees two primaries.
    fn pending(&mut self, status: &WriterStatus) -> Vec<(MemberName, bool)> {
        // The initial "down" states are known to HAProxy's own checks; sending "up" once more does no harm.
        for name in &status.not_serving {
            self.0.entry(name.clone()).or_insert(false);
        }
        let down = status.not_serving.iter().map(|name| (name, false));
        let up = status.serving.iter().map(|serving| (&serving.member, true));
        down.chain(up)
            .filter(|(name, up)| self.0.get(*name) != Some(up))
            .map(|(name, up)| (name.clone(), up))
            .collect()
    }
}

impl HaproxyClient {
    pub(super) fn from_config(section: &Haproxy) -> impl Iterator<Item = Self> + use<> {
        let Haproxy { sockets, backend } = section.clone();
        sockets.into_iter().map(move |address| Self {
            address,
            backend: backend.clone(),
            sent: SentStates::default(),
            names_checked: false,
            warnings: WarnOnce::default(),
        })
    }

    pub(super) async fn run(mut self, mut facts: FactsReceiver, mut stopped: watch::Receiver<bool>) {
        loop {
            if !self.names_checked
                && let Some(status) = current_status(&mut facts).filter(|status| status.serving.is_some())
            {
                self.names_checked = true;
                self.check_names(&status).await;
            }
            for (name, up) in self.sent.pending(&current_status(&mut facts).unwrap_or_default()) {
                match self.set_health(&name, up).await {
                    Ok(()) => {
                        self.warnings.clear();
                        self.sent.0.insert(name, up);
                    }
                    Err(why) => {
                        self.warnings
                            .warn(format!("notify.haproxy: {}: {why}", self.address));
                        tokio::time::sleep(RETRY_DELAY).await;
                        break;
                    }
                }
            }
            if wait(&mut facts, &mut stopped).await {
                // A primary that shuts down has closed its gate; that remains to be sent.
                for (name, up) in self.sent.pending(&current_status(&mut facts).unwrap_or_default()) {
                    let _ = self.set_health(&name, up).await;
                }
                return;
            }
        }
    }

    /// Warns about members that HAProxy does not know, before a failover needs them.
    async fn check_names(&mut self, status: &WriterStatus) {
        let command = format!("show servers state {}\n", self.backend);
        let Ok(Ok(answer)) = tokio::time::timeout(DEADLINE, self.send(&command)).await else {
            return;
        };
        let serving = status.serving.iter().map(|serving| &serving.member);
        let missing: Vec<&str> = serving
            .chain(&status.not_serving)
            .map(|name| name.0.as_str())
            .filter(|name| !answer.split_whitespace().any(|word| word == *name))
            .collect();
        if !missing.is_empty() {
            self.warnings.warn(format!(
                "notify.haproxy: {}: backend {} has no server {}. Hint: name the HAProxy servers after the members",
                self.address,
                self.backend,
                missing.join(", ")
            ));
        }
    }

    async fn set_health(&self, name: &MemberName, up: bool) -> io::Result<()> {
        let word = if up { "up" } else { "down" };
        let server = format!("{}/{name}", self.backend);
        let command = format!("set server {server} health {word}\n");
        let answer = tokio::time::timeout(DEADLINE, self.send(&command)).await;
        let answer = answer.map_err(|_| io::Error::from(io::ErrorKind::TimedOut))??;
        if !answer.trim().is_empty() {
            return Err(io::Error::other(format!("{server}: {}", answer.trim())));
        }
        tracing::info!(
            "notified HAProxy at {} that server {server} is {word}",
            self.address
        );
        Ok(())
    }

    async fn send(&self, command: &str) -> io::Result<String> {
        match &self.address {
            SocketAddress::Path(path) => exchange(UnixStream::connect(path).await?, command).await,
            SocketAddress::Tcp(host, port) => {
                exchange(TcpStream::connect((host.as_str(), *port)).await?, command).await
            }
        }
    }
}

/// Sends one command per connection: HAProxy closes it after the answer.
async fn exchange(
    mut stream: impl AsyncReadExt + AsyncWriteExt + Unpin,
    command: &str,
) -> io::Result<String> {
    stream.write_all(command.as_bytes()).await?;
    let mut answer = Vec::new();
    stream.take(MAX_ANSWER_BYTES).read_to_end(&mut answer).await?;
    Ok(String::from_utf8_lossy(&answer).into_owned())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::notify::topology::ServingPrimary;

    fn status(serving: Option<&str>, not_serving: &[&str]) -> WriterStatus {
        WriterStatus {
            serving: serving.map(|name| ServingPrimary {
                member: name.into(),
                at: None,
            }),
            not_serving: not_serving.iter().map(|name| MemberName::from(*name)).collect(),
            ..WriterStatus::default()
        }
    }

    fn pending(sent: &mut SentStates, serving: Option<&str>, not_serving: &[&str]) -> String {
        let pending = sent.pending(&status(serving, not_serving));
        let mut words = Vec::new();
        for (name, up) in pending {
            words.push(format!("{name} {}", if up { "up" } else { "down" }));
            sent.0.insert(name, up);
        }
        words.join(", ")
    }

    #[test]
    fn each_state_change_is_sent_once_and_known_states_are_not_sent() {
        let mut sent = SentStates::default();
        assert_eq!(pending(&mut sent, None, &["a"]), "");
        assert_eq!(pending(&mut sent, Some("b"), &["a", "c"]), "b up");
        assert_eq!(pending(&mut sent, Some("b"), &["a", "c"]), "");
        // b is lost: first there is no primary, then it is a.
        assert_eq!(pending(&mut sent, None, &["c"]), "");
        assert_eq!(pending(&mut sent, Some("a"), &["b", "c"]), "b down, a up");
        // The old primary is reported down before the new one has opened.
        assert_eq!(pending(&mut sent, None, &["a"]), "a down");
        assert_eq!(pending(&mut sent, Some("a"), &["b"]), "a up");
    }
}
