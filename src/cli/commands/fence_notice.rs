//! `matriarch fence-notice`: started by the guard if its daemon does not take the notice of a fence.

use crate::cli::{CliError, block_on, refused};
use crate::daemon;
use crate::node::fence_notice::{FenceNotice, Note};
use crate::vip;
use clap::Args;
use matriarch_core::cluster::{Epoch, Lsn};
use matriarch_core::config;
use std::path::PathBuf;

/// Notify the voters that this node's epoch has ended.
#[derive(Args, Debug)]
pub struct SendFenceNotice {
    /// Epoch that has ended
    epoch: u64,
    /// LSN near the end of WAL
    near: Lsn,
    /// Identity of this node and the peers to notify, as recorded by the daemon
    note: String,
    /// Configuration file that the daemon was started with
    file: PathBuf,
}

impl SendFenceNotice {
    pub(crate) fn execute(self) -> Result<(), CliError> {
        let note: Note =
            serde_json::from_str(&self.note).map_err(|why| CliError::Refused(why.to_string()))?;
        let loaded = config::load(&self.file, &std::env::vars().collect())?;
        // An address that belongs to a proxy does not move when PostgreSQL stops.
        let at_primary = |vip: &&vip::Vip| vip.role == vip::VipRole::Primary;
        if let Some(vip) = loaded.config.vip.as_ref().filter(at_primary) {
            match block_on(async { Ok(vip::drop_now(vip).await) })? {
                Ok(true) => eprintln!("matriarch fence-notice: removed virtual IP {}", vip.address),
                Ok(false) => {}
                Err(error) => eprintln!("matriarch fence-notice: {error}"),
            }
        }
        let notice = FenceNotice {
            raft: daemon::raft_settings(&loaded.config, false, true),
            config: loaded.config,
            note,
            epoch: Epoch(self.epoch),
            near: Some(self.near).filter(|near| near.0 > 0),
        };
        let voters = notice.note.peers.len();
        let notified = block_on(async { notice.send().await.map_err(|why| refused!("{why}")) })?;
        eprintln!(
            "matriarch fence-notice: the primary (epoch {}) was stopped; notified {notified} of {voters} voters",
            self.epoch
        );
        Ok(())
    }
}
