//! The section `watchdog:`.

use super::reader::Reader;
use crate::section::section;
use std::path::PathBuf;

section! {
    /// `watchdog:`.
    #[derive(Clone, Debug, PartialEq, Eq)]
    pub struct Watchdog in "watchdog";
    fn read_fields(reader, key);

    ["mode", Choice(&["off", "automatic", "required"]), Default("automatic"), "off: do not use a watchdog; automatic: \
        use it if available; required: this node cannot become primary without it. The watchdog is off without this section."]
    mode: WatchdogMode = mode(reader, key);

    ["device", Path, Default("/dev/watchdog"), "Path of the watchdog device."]
    device: PathBuf = reader.path(key).unwrap_or_default();

    /// Patroni's `driver: testing`: text on a pipe instead of the kernel's interface.
    testing: bool = reader.choice("watchdog.driver") == Some("testing");

    ["safety_margin", Number(-1, 300), Default("5"), "Number of seconds by which the watchdog timeout is shorter than ttl. \
        With -1, or if less than one second would remain, the timeout is half of ttl."]
    safety_margin_s: i64 = reader.number(key).unwrap_or_default();

    // Read above, as `testing`.
    ["driver", Choice(&["default", "testing"]), Default("default"), "default: the Linux watchdog interface; testing: \
        the text protocol of Patroni's test driver, written to a pipe."];
}

/// `watchdog.mode`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WatchdogMode {
    /// Not used.
    Off,
    /// Used if there is one.
    Automatic,
    /// Required: a node without one is never promoted.
    Required,
}

pub(super) fn read(reader: &mut Reader) -> Watchdog {
    Watchdog::read_fields(reader)
}

fn mode(reader: &mut Reader, key: &str) -> WatchdogMode {
    match reader.choice(key) {
        Some("off") => WatchdogMode::Off,
        Some("required") => WatchdogMode::Required,
        // A watchdog that is not configured must not reset the machine.
        _ if !reader.has("watchdog") => WatchdogMode::Off,
        _ => WatchdogMode::Automatic,
    }
}

/// A healthy lease is renewed at least this often, in milliseconds.
pub const RENEWED_MS: u64 = 500;

/// The watchdog's timeout for a lease in whole seconds: shorter by the margin, or half of the lease if the margin is negative or leaves
/// less than a second. It is always short enough that a lease which is renewed in time allows feeding.
pub fn watchdog_timeout_s(ttl_ms: u64, safety_margin_s: i64) -> Option<u32> {
    let margin_ms = u64::try_from(safety_margin_s)
        .ok()
        .map(|margin| margin.saturating_mul(1000));
    let wished = margin_ms
        .and_then(|margin| ttl_ms.checked_sub(margin))
        .filter(|left| *left >= 1000)
        .unwrap_or((ttl_ms / 2).max(1000));
    let seconds = wished.min(ttl_ms.saturating_sub(RENEWED_MS)) / 1000;
    u32::try_from(seconds).ok().filter(|seconds| *seconds > 0)
}
