//! Applies a node file that was read again to the log, the REST API and the Raft group's credentials.

use crate::api::ApiControl;
use crate::log::Logging;
use matriarch_core::config::Config;
use matriarch_raft::Group;
use matriarch_watch::Awaited;
use std::sync::Arc;
use tokio::sync::watch;

/// The components that can be reconfigured while they run.
pub(crate) struct Reload {
    pub(crate) rest: ApiControl,
    pub(crate) group: Group,
    pub(crate) journal: Logging,
}

impl Reload {
    /// Runs for ever. Applies the file after every reading, even if it is unchanged, because the certificates that it names
    /// may have changed.
    pub(crate) async fn follow(self, mut config: watch::Receiver<Arc<Config>>) {
        while config.changed().await.is_ok() {
            self.change(&config.latest_and_update()).await;
        }
    }

    /// Reconfigures each component; one that fails keeps its configuration, and the log explains why.
    async fn change(&self, config: &Config) {
        let journal = self.journal.clone();
        let log = config.log.clone();
        match tokio::task::spawn_blocking(move || journal.reload(&log)).await {
            Ok(Err(why)) => tracing::error!("could not reload the logging configuration: {why}"),
            _ => tracing::debug!("reopened the log"),
        }
        if let Err(why) = self.rest.reload(crate::daemon::api_options(config)).await {
            tracing::error!("could not reload the REST API configuration, keeping the previous one: {why}");
        }
        match self.group.reload_credentials(
            crate::daemon::passwords(&config.raft),
            config.raft.partner_addrs.clone(),
        ) {
            Ok(Some(serial)) => {
                tracing::info!("raft.certfile: now using the certificate with serial number {serial}")
            }
            Ok(None) => {}
            Err(why) => {
                tracing::error!("could not reload the Raft credentials, keeping the previous ones: {why}")
            }
        }
    }
}
