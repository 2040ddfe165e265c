//! Keeps the guard's settings current: the notice to send if the daemon cannot, and the watchdog to feed.

use super::fence_notice::Note;
use matriarch_base::clock;
use matriarch_core::cluster::{Moment, Report, Settings};
use matriarch_core::config::{Config, WatchdogMode};
use matriarch_guard::{Guard, Messenger, WatchdogDriver, WatchdogOrder, WatchdogState};
use matriarch_raft::Group;
use matriarch_watch::{Awaited, Latest};
use std::path::PathBuf;
use std::sync::Arc;
use tokio::sync::watch;

/// Time within which the settings follow a change of their inputs, ms. A new guard gets them at once.
const CHECK_INTERVAL_MS: u64 = 500;

/// Inputs from which the guard's settings are computed.
pub struct GuardSettings {
    /// The guard that receives the settings.
    pub guard: Guard,
    /// The node file.
    pub config: watch::Receiver<Arc<Config>>,
    /// Path of this program.
    pub exe: PathBuf,
    /// The group whose voters are notified.
    pub group: Group,
    /// This node's newest report.
    pub report: watch::Receiver<Arc<Report>>,
    /// The dynamic configuration, for the ttl.
    pub settings: watch::Receiver<Arc<Settings>>,
}

impl GuardSettings {
    /// Runs until aborted.
    pub async fn run(self) {
        let mut watch = self.guard.watch();
        let mut report = self.report.clone();
        let mut settings = self.settings.clone();
        let mut sent = None;
        let mut last_watchdog = WatchdogState::Off;
        loop {
            let checked_at = clock::now();
            let state = watch.latest_and_update();
            let desired = (self.guard.pid(), self.messenger(), self.watchdog());
            if state.connected && sent.as_ref() != Some(&desired) {
                match self.guard.order(desired.1.clone(), desired.2.clone()).await {
                    Ok(()) => sent = Some(desired),
                    Err(why) => tracing::warn!("could not send settings to the guard: {why}"),
                }
            }
            if let WatchdogState::Unusable(why) = state.watchdog
                && last_watchdog != state.watchdog
            {
                let device = self.config.latest().watchdog.device.clone();
                let device = device.display();
                tracing::warn!("watchdog {device} is not protecting this node: {why}");
            }
            last_watchdog = state.watchdog;
            tokio::select! {
                changed = watch.changed() => if changed.is_err() { return },
                // Until the cluster has a configuration, the ttl is the default, and the watchdog's timeout would be 1 s.
                Ok(()) = settings.changed() => {}
                () = next_report(&mut report, checked_at) => {}
            }
        }
    }

    fn messenger(&self) -> Option<Messenger> {
        let raft_id = self.group.id();
        let config = self.config.latest();
        let mut peers = config.raft.partner_addrs.clone();
        for voter in &self.group.status().latest().voters {
            if voter.id != raft_id && !peers.contains(&voter.addr) {
                peers.push(voter.addr.clone());
            }
        }
        let note = Note {
            info: self.report.latest().info.clone(),
            peers,
        };
        // Without an id this node is no member yet and has no epoch that could end.
        if note.info.raft_id == 0 {
            return None;
        }
        let note = serde_json::to_string(&note).ok()?;
        Some(Messenger {
            program: self.exe.clone(),
            command: "fence-notice".to_owned(),
            args: vec![note, config.path.to_str()?.to_owned()],
            env: matriarch_guard::hidden_variables(),
            dir: std::env::current_dir().unwrap_or_default(),
        })
    }

    fn watchdog(&self) -> Option<WatchdogOrder> {
        let config = self.config.latest();
        let watchdog = &config.watchdog;
        let driver = if watchdog.testing {
            WatchdogDriver::Testing
        } else {
            WatchdogDriver::Kernel
        };
        (watchdog.mode != WatchdogMode::Off).then(|| WatchdogOrder {
            device: watchdog.device.clone(),
            driver,
            required: watchdog.mode == WatchdogMode::Required,
            ttl_ms: self.settings.latest().ttl_ms,
            safety_margin_s: watchdog.safety_margin_s,
        })
    }
}

/// Waits for the first report after `CHECK_INTERVAL_MS`. The node loop publishes one with every pass; a timer would wake an
/// idle node once more.
async fn next_report(report: &mut watch::Receiver<Arc<Report>>, checked_at: Moment) {
    while report.changed().await.is_ok() {
        if clock::now().since(checked_at) >= CHECK_INTERVAL_MS {
            return;
        }
    }
    // The node loop has ended; this task is aborted soon.
    std::future::pending().await
}
