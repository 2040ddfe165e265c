//! Notices that the machine has restarted while the daemon was running, as after a power failure or a reset by the watchdog.

use matriarch_base::{clock, durable};
use matriarch_core::cluster::MachineReset;
use matriarch_core::node::ledger::LedgerRecord;
use serde::{Deserialize, Serialize};
use std::path::{Path, PathBuf};

/// The file in the Raft directory. It is only for people, so an invalid one counts as missing.
const FILE: &str = "boot.json";
/// `WDIOF_CARDRESET` in a driver's boot status.
const CARD_RESET: u32 = 0x20;

/// What a daemon has recorded.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
struct Record {
    boot_id: String,
    is_running: bool,
    /// How this boot began.
    reset: Option<MachineReset>,
}

impl Record {
    /// The record of a daemon that starts in the boot `boot_id`; `reset` describes a reset at this time.
    fn next(self, boot_id: String, reset: MachineReset) -> Self {
        Self {
            reset: if boot_id == self.boot_id {
                self.reset
            } else {
                self.is_running.then_some(reset)
            },
            boot_id,
            is_running: true,
        }
    }
}

/// This run of the daemon. Dropping it records that the daemon has stopped.
pub(super) struct Run {
    file: PathBuf,
    record: Record,
}

impl Run {
    /// Blocking.
    pub(super) fn begin(dir: &Path, ledger: &LedgerRecord) -> Self {
        let file = dir.join(FILE);
        let last = std::fs::read(&file)
            .ok()
            .and_then(|bytes| serde_json::from_slice::<Record>(&bytes).ok());
        let reset = MachineReset {
            at_ms: clock::wall_ms(),
            by_watchdog: was_reset_by_watchdog(),
            epoch: ledger.used,
            timeline: ledger.reached,
        };
        let record = last
            .unwrap_or_default()
            .next(matriarch_base::proc::boot_id().unwrap_or_default(), reset);
        if record.reset == Some(reset) {
            tracing::warn!("this machine {}", reset.describe());
        }
        let _ = durable::replace_json(&file, &record);
        Self { file, record }
    }

    pub(super) fn reset(&self) -> Option<MachineReset> {
        self.record.reset
    }
}

impl Drop for Run {
    fn drop(&mut self) {
        self.record.is_running = false;
        let _ = durable::replace_json(&self.file, &self.record);
    }
}

/// Many drivers cannot tell, softdog among them.
fn was_reset_by_watchdog() -> bool {
    let devices = Path::new("/sys/class/watchdog")
        .read_dir()
        .into_iter()
        .flatten()
        .flatten();
    let mut statuses = devices.filter_map(|it| std::fs::read_to_string(it.path().join("bootstatus")).ok());
    statuses.any(|status| {
        status
            .trim()
            .parse::<u32>()
            .is_ok_and(|flags| flags & CARD_RESET != 0)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_new_boot_without_a_stop_is_a_reset() {
        let at = |at_ms| MachineReset {
            at_ms,
            ..MachineReset::default()
        };
        let start = |last: Record, boot: &str, at_ms| last.next(boot.to_owned(), at(at_ms));
        let first = start(Record::default(), "a", 1);
        assert_eq!(first.reset, None);
        let after_crash = start(first, "a", 2);
        assert_eq!(after_crash.reset, None);
        let mut restarted = start(start(after_crash, "b", 3), "b", 4);
        assert_eq!(restarted.reset, Some(at(3)));
        restarted.is_running = false;
        assert_eq!(start(restarted, "c", 5).reset, None);
    }
}
