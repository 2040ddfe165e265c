//! Sends single messages to a member's peer port without being a member: for a process that outlives its member.

use std::sync::{Arc, RwLock};
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::timeout;

use crate::errors::{AskError, StartError};
use crate::net::auth::Credentials;
use crate::net::pool::Dialer;
use crate::net::throttle::Throttle;
use crate::settings::Settings;
use crate::types::Identity;
use crate::wire::envelope::{open, seal};
use crate::wire::message::{Lane, Request, Response};

/// Sends messages with a member's name and credentials, but without a Raft id, because it opens no store.
pub struct MessageSender {
    dialer: Dialer,
}

impl MessageSender {
    /// Reads the certificates, if some are configured.
    pub fn new(settings: &Settings) -> Result<MessageSender, StartError> {
        // No members are known here, and the messages are not secret: any certificate of the CA is accepted.
        let accept_all = Arc::new(|_: &str, _: &[String], _: &str| Ok(()));
        let credentials = Credentials::new(settings, settings.self_addr.clone(), accept_all)?;
        let dialer = Dialer {
            credentials: Arc::new(credentials),
            identity: Arc::new(RwLock::new(Identity::default())),
            sequence: Arc::default(),
            connect: Duration::from_millis(settings.election_max_ms),
            introduce: Arc::new(|_| {}),
            on_exclusion: Arc::new(|_| {}),
            throttle: Throttle::default(),
            refusing: watch::Sender::default(),
            #[cfg(test)]
            wire: std::sync::OnceLock::new(),
        };
        Ok(MessageSender { dialer })
    }

    /// Sends a message to the `Inbox` of the member at `addr` and returns its answer.
    pub async fn deliver(
        &self,
        addr: &str,
        message: Vec<u8>,
        deadline: Duration,
    ) -> Result<Vec<u8>, AskError> {
        let unreachable = |why: String| AskError::Unreachable {
            addr: addr.to_owned(),
            why,
        };
        let exchange = async {
            let mut frames = self.dialer.dial(addr, 0, Lane::Message).await?;
            let request = seal(&Request::Message(message)).map_err(|e| e.to_string())?;
            frames.write(&request).await.map_err(|e| e.to_string())?;
            let answer = frames.read().await.map_err(|e| e.to_string())?;
            open::<Response>(&answer).map_err(|e| e.to_string())
        };
        match timeout(deadline, exchange).await {
            Ok(Ok(Response::Message(answer))) => Ok(answer),
            Ok(Ok(other)) => Err(unreachable(format!("unexpected response: {other:?}"))),
            Ok(Err(why)) => Err(unreachable(why)),
            Err(_) => Err(AskError::Deadline {
                addr: addr.to_owned(),
                deadline_ms: deadline.as_millis() as u64,
            }),
        }
    }
}
