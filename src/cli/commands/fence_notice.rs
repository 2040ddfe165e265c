//! `matriarch fence-notice`: started by the guard if its daemon does not take the notice of a fence.

use crate::cli::{CliError, block_on, refused};
use crate::cluster::{Epoch, Lsn};
use crate::config;
use crate::daemon;
use crate::node::fence_notice::{FenceNotice, Note};
use crate::vip;
use clap::Args;
use std::path::PathBuf;

/// Tell the voters that an epoch of this node is over.
#[derive(Args, Debug)]
pub struct SendFenceNotice {
    /// The epoch
    epoch: u64,
    /// A position near the end of the log
    near: Lsn,
    /// Who this node is and whom to tell, as the daemon left it
    note: String,
    /// The node file, as the daemon was given it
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
                Ok(true) => eprintln!("matriarch fence-notice: {} is no longer here", vip.address),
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
        let heard = block_on(async { notice.speak().await.map_err(|why| refused!("{why}")) })?;
        eprintln!(
            "matriarch fence-notice: epoch {} is over, {heard} of {voters} voters heard it",
            self.epoch
        );
        Ok(())
    }
}
