//! The watchdog device, which resets the machine: opened when a deadline is armed, fed while the lease is valid, closed when
//! no process is left.
//!
//! **Feeding.** Each write restarts the device's whole timeout. So the device is fed only if the timeout would end before
//! another node could become primary: `now + timeout <= deadline + slack`. Whenever the machine or this guard stops, the
//! reset comes when the lease ends and not a timeout later. The same rule covers a lease that is not renewed: the fence,
//! which begins 300 ms before the deadline, completes in time and disarms the device.
//!
//! **Disarming.** The magic character `V` disarms the device. It is written only when no process of the data directory is
//! left, or when the daemon has removed the deadline of a running postmaster, which is then a standby or belongs to a paused
//! cluster.
//!
//! **`nowayout`.** The kernel ignores `V` for such a device, and closing it would reset the machine. So the guard asks the kernel to
//! stop the timer first. If that is refused, it keeps the device open, and feeds it without regard to a lease until it is armed again.

use super::process::say;
use super::state::{WatchdogDriver, WatchdogFault, WatchdogOrder, WatchdogState};
use matriarch_base::sys;
use matriarch_core::cluster::Moment;
use matriarch_core::config::{RENEWED_MS, watchdog_timeout_s as timeout_s};
use matriarch_core::decide::lease::{GUARD_SLACK_MS, is_endless};
use nix::errno::Errno;
use nix::fcntl::OFlag;
use nix::sys::stat::Mode;
use std::io::Write;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::path::PathBuf;

/// The time between two writes to the device, in milliseconds.
const FEED_EVERY_MS: u64 = 50;
/// The time between two attempts to open an unusable device, in milliseconds.
const RETRY_MS: u64 = 1000;

/// The timeouts that are tried for a device that cannot be stopped, in seconds. A long one leaves time to replace a killed guard.
const SPARE_TIMEOUTS_S: [u32; 2] = [600, 60];
/// Why the guard does not exit.
pub(super) const CANNOT_STOP: &str = "the watchdog cannot be stopped (nowayout), so the guard keeps feeding it; \
    the machine is reset if the guard is terminated";

/// The guard's watchdog.
#[derive(Debug)]
pub(super) struct Watchdog {
    /// Stops the timer of a device.
    stop: fn(BorrowedFd<'_>) -> nix::Result<()>,
    /// The devices that are not armed, but could not be stopped.
    unstoppable: Vec<(PathBuf, OwnedFd)>,
    config: Option<WatchdogOrder>,
    open: Option<Open>,
    /// The latest deadline.
    until: Moment,
    fault: Option<WatchdogFault>,
    tried_at: Option<Moment>,
}

/// An armed device.
#[derive(Debug)]
struct Open {
    device: OwnedFd,
    timeout_s: u32,
    fed_at: Moment,
    /// The duration of the lease for which the timeout was chosen.
    ttl_ms: u64,
}

impl Default for Watchdog {
    fn default() -> Self {
        Self {
            stop: sys::stop_watchdog,
            unstoppable: Vec::new(),
            config: None,
            open: None,
            until: Moment(0),
            fault: None,
            tried_at: None,
        }
    }
}

impl Watchdog {
    /// Replaces the configuration; an open device of another one is disarmed.
    pub(super) fn configure(&mut self, config: Option<WatchdogOrder>) {
        let place = |config: &Option<WatchdogOrder>| {
            config
                .as_ref()
                .map(|config| (config.device.clone(), config.driver))
        };
        if place(&self.config) != place(&config) {
            self.disarm();
        }
        if self.config != config {
            self.fault = None;
            self.tried_at = None;
        }
        self.config = config;
    }

    /// The state of the watchdog.
    pub(super) fn state(&self) -> WatchdogState {
        match (&self.open, self.fault) {
            (_, Some(fault)) => WatchdogState::Unusable(fault),
            (Some(open), None) => WatchdogState::Armed {
                timeout_s: open.timeout_s,
            },
            (None, None) => WatchdogState::Off,
        }
    }

    /// Why no primary may start now; `None` if it may.
    pub(super) fn refusal(&self) -> Option<String> {
        let config = self.config.as_ref().filter(|config| config.required)?;
        let why = match self.state() {
            WatchdogState::Armed { .. } => return None,
            WatchdogState::Unusable(fault) => fault.to_string(),
            WatchdogState::Off => "not armed".to_owned(),
        };
        Some(format!("watchdog {}: {why}", config.device.display()))
    }

    /// Whether the machine would be reset if this guard exited.
    pub(super) fn has_unstoppable(&self) -> bool {
        !self.unstoppable.is_empty()
    }

    /// Feeds the devices that could not be stopped. They guard no lease.
    pub(super) fn feed_unstoppable(&self) {
        for (_, device) in &self.unstoppable {
            let _ = nix::unistd::write(device, b"1");
        }
    }

    /// Opens, feeds or disarms the device; must not be called during a fence. `settled` means that no process is left for
    /// which a deadline was set.
    pub(super) fn update(&mut self, now: Moment, deadline: Option<Moment>, settled: bool) {
        match deadline {
            // The cluster is paused: there is no failover, so no machine has to be reset before one.
            Some(deadline) if is_endless(deadline, now) => return self.disarm(),
            Some(deadline) => {
                self.until = deadline;
                self.arm(now);
            }
            None if settled => return self.disarm(),
            None => {}
        }
        self.feed(now);
    }

    /// Disarms a device that an earlier guard may have left running; call it when no process is left.
    pub(super) fn disarm_leftover(&mut self) {
        if self.open.is_some() {
            return;
        }
        let Some(config) = &self.config else { return };
        if let Ok(device) = open(config)
            && !self.release(device)
        {
            say(format_args!("{CANNOT_STOP}"));
        }
    }

    fn arm(&mut self, now: Moment) {
        let Some(config) = &self.config else { return };
        if self
            .open
            .as_ref()
            .is_some_and(|open| open.ttl_ms == config.ttl_ms)
            || self.tried_at.is_some_and(|at| now.since(at) < RETRY_MS)
        {
            return;
        }
        self.tried_at = Some(now);
        let config = &config.clone();
        // A device can be open only once.
        let kept = self
            .unstoppable
            .extract_if(.., |(path, _)| *path == config.device)
            .next();
        let opened = match (self.open.take(), kept) {
            (Some(Open { device, .. }), _) | (None, Some((_, device))) => Ok(device),
            (None, None) => open(config).map_err(|errno| WatchdogFault::Open(errno as i32)),
        };
        let armed = opened.and_then(|device| match set_timeout(config, &device) {
            Ok(timeout_s) => Ok(Open {
                device,
                timeout_s,
                fed_at: Moment(0),
                ttl_ms: config.ttl_ms,
            }),
            Err(fault) => {
                // Opening the device has started it.
                if !self.release(device) && self.fault != Some(fault) {
                    say(format_args!("{CANNOT_STOP}"));
                }
                Err(fault)
            }
        });
        let before = self.fault;
        match armed {
            Ok(open) => {
                say(format_args!(
                    "watchdog {} is armed: the machine is reset after {} s without a keepalive",
                    config.device.display(),
                    open.timeout_s
                ));
                self.open = Some(open);
                self.fault = None;
                self.tried_at = None;
            }
            Err(fault) => {
                self.fault = Some(fault);
                if before != self.fault {
                    say(format_args!("watchdog {}: {fault}", config.device.display()));
                }
            }
        }
    }

    fn feed(&mut self, now: Moment) {
        let Some(open) = &mut self.open else { return };
        let lasts = now.plus(u64::from(open.timeout_s) * 1000);
        if now.since(open.fed_at) < FEED_EVERY_MS || lasts > self.until.plus(GUARD_SLACK_MS) {
            return;
        }
        let fed = nix::unistd::write(&open.device, b"1");
        open.fed_at = now;
        let fault = fed.err().map(|errno| WatchdogFault::Feed(errno as i32));
        if let Some(fault) = fault
            && self.fault.is_none()
        {
            say(format_args!("watchdog: {fault}"));
        }
        self.fault = fault;
    }

    fn disarm(&mut self) {
        if let Some(open) = self.open.take() {
            if self.release(open.device) {
                say(format_args!("the watchdog is disarmed"));
            } else {
                say(format_args!("{CANNOT_STOP}"));
            }
        }
        self.fault = None;
        self.tried_at = None;
    }

    /// Stops and closes the configured device. Returns false, and keeps it, if it cannot be stopped.
    fn release(&mut self, device: OwnedFd) -> bool {
        // Any other error means that the driver lacks this call, and has only the magic character.
        if (self.stop)(device.as_fd()) != Err(Errno::EBUSY) {
            let _ = nix::unistd::write(&device, b"V");
            return true;
        }
        for timeout_s in SPARE_TIMEOUTS_S {
            if sys::set_watchdog_timeout(device.as_fd(), timeout_s).is_ok() {
                break;
            }
        }
        let path = self.config.as_ref().map(|config| config.device.clone());
        self.unstoppable.push((path.unwrap_or_default(), device));
        false
    }
}

/// Opens the device without blocking: a pipe without a reader is an error.
fn open(config: &WatchdogOrder) -> nix::Result<OwnedFd> {
    let flags = OFlag::O_WRONLY | OFlag::O_NONBLOCK | OFlag::O_CLOEXEC | OFlag::O_NOCTTY;
    nix::fcntl::open(&config.device, flags, Mode::empty())
}

/// Sets the device's timeout, or checks whether its fixed timeout fits; returns the timeout in seconds.
fn set_timeout(config: &WatchdogOrder, device: &OwnedFd) -> Result<u32, WatchdogFault> {
    let wished =
        timeout_s(config.ttl_ms, config.safety_margin_s).ok_or(WatchdogFault::TtlTooShort(config.ttl_ms))?;
    if config.driver == WatchdogDriver::Testing {
        let mut line = [0; 32];
        let mut rest = line.as_mut_slice();
        let written = writeln!(rest, "Ctimeout={wished}").map(|()| rest.len());
        let length = written.map_or(0, |left| 32 - left);
        return nix::unistd::write(device, line.get(..length).unwrap_or_default())
            .map(|_| wished)
            .map_err(|errno| WatchdogFault::Feed(errno as i32));
    }
    let timeout_s = match sys::set_watchdog_timeout(device.as_fd(), wished) {
        Ok(timeout_s) => timeout_s,
        // The device has a fixed timeout or is no watchdog; the next call shows which.
        Err(Errno::EOPNOTSUPP | Errno::ENOTTY | Errno::EINVAL) => {
            sys::watchdog_timeout(device.as_fd()).map_err(|errno| WatchdogFault::NoWatchdog(errno as i32))?
        }
        Err(errno) => return Err(WatchdogFault::NoWatchdog(errno as i32)),
    };
    let fits = timeout_s > 0 && u64::from(timeout_s) * 1000 <= config.ttl_ms.saturating_sub(RENEWED_MS);
    fits.then_some(timeout_s).ok_or(WatchdogFault::Timeout {
        timeout_s,
        ttl_ms: config.ttl_ms,
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use matriarch_core::decide::lease;
    use std::fs::File;
    use std::io::Read;
    use std::os::unix::fs::OpenOptionsExt;
    use std::path::Path;

    fn config(device: PathBuf, driver: WatchdogDriver) -> WatchdogOrder {
        WatchdogOrder {
            device,
            driver,
            required: true,
            ttl_ms: 2000,
            safety_margin_s: 5,
        }
    }

    /// A pipe that replaces the device, and its reader.
    struct WatchdogDevice {
        dir: tempfile::TempDir,
        pipe: File,
    }

    impl WatchdogDevice {
        fn new() -> Self {
            let dir = tempfile::tempdir().unwrap();
            let path = dir.path().join("watchdog");
            nix::unistd::mkfifo(&path, Mode::from_bits_truncate(0o600)).unwrap();
            let pipe = File::options()
                .read(true)
                .custom_flags(libc::O_NONBLOCK)
                .open(path)
                .unwrap();
            Self { dir, pipe }
        }

        fn path(&self) -> PathBuf {
            self.dir.path().join("watchdog")
        }

        fn read(&mut self) -> String {
            let mut bytes = [0; 4096];
            let length = self.pipe.read(&mut bytes).unwrap_or(0);
            String::from_utf8_lossy(&bytes[..length]).into_owned()
        }
    }

    #[test]
    fn the_timeout_follows_the_lease() {
        assert_eq!(timeout_s(20_000, 5), Some(15));
        assert_eq!(timeout_s(20_000, -1), Some(10));
        assert_eq!(timeout_s(2_000, 5), Some(1), "the margin leaves nothing: half");
        assert_eq!(
            timeout_s(30_000, 0),
            Some(29),
            "a lease is renewed before it is fed on"
        );
        assert_eq!(timeout_s(1_200, 5), None);
    }

    #[test]
    fn the_watchdog_is_pinged_during_the_lease_and_disarmed_when_no_process_remains() {
        let mut device = WatchdogDevice::new();
        let mut watchdog = Watchdog::default();
        watchdog.configure(Some(config(device.path(), WatchdogDriver::Testing)));
        assert_eq!(device.read(), "", "nothing is opened before a deadline stands");
        assert!(watchdog.refusal().is_some());
        watchdog.update(Moment(1000), Some(Moment(3000)), false);
        assert_eq!(device.read(), "Ctimeout=1\n1");
        assert_eq!(watchdog.state(), WatchdogState::Armed { timeout_s: 1 });
        assert_eq!(watchdog.refusal(), None);
        watchdog.update(Moment(1100), Some(Moment(3000)), false);
        assert_eq!(device.read(), "1");
        watchdog.update(Moment(2100), Some(Moment(3000)), false);
        assert_eq!(device.read(), "1", "what it gets now lasts until the lease ends");
        watchdog.update(Moment(2101 + FEED_EVERY_MS), Some(Moment(3000)), false);
        assert_eq!(device.read(), "", "later it would outlast the lease");
        watchdog.update(Moment(2300), Some(Moment(4000)), false);
        assert_eq!(device.read(), "1", "renewed");
        watchdog.update(Moment(2400), None, false);
        assert_eq!(device.read(), "1", "backends are left: it stays armed");
        watchdog.update(Moment(3200), None, false);
        assert_eq!(device.read(), "", "and bites when they outlive the lease");
        watchdog.update(Moment(3300), None, true);
        assert_eq!(device.read(), "V");
        assert_eq!(watchdog.state(), WatchdogState::Off);
    }

    #[test]
    fn the_watchdog_is_disarmed_while_paused() {
        let mut device = WatchdogDevice::new();
        let mut watchdog = Watchdog::default();
        watchdog.configure(Some(config(device.path(), WatchdogDriver::Testing)));
        watchdog.update(Moment(1000), Some(Moment(3000)), false);
        assert_eq!(device.read(), "Ctimeout=1\n1");
        watchdog.update(Moment(1100), Some(Moment(1000).plus(lease::ENDLESS_MS)), false);
        assert_eq!(device.read(), "V");
        watchdog.update(Moment(1200), Some(Moment(1000).plus(lease::ENDLESS_MS)), false);
        assert_eq!(device.read(), "");
        watchdog.update(Moment(1300), None, true);
        watchdog.update(Moment(1400), Some(Moment(3400)), false);
        assert_eq!(device.read(), "Ctimeout=1\n1");
    }

    #[test]
    fn changing_the_ttl_changes_the_watchdog_timeout() {
        let mut device = WatchdogDevice::new();
        let mut watchdog = Watchdog::default();
        let mut plan = config(device.path(), WatchdogDriver::Testing);
        watchdog.configure(Some(plan.clone()));
        watchdog.update(Moment(1000), Some(Moment(3000)), false);
        assert_eq!(device.read(), "Ctimeout=1\n1");
        plan.ttl_ms = 20_000;
        watchdog.configure(Some(plan));
        watchdog.update(Moment(1100), Some(Moment(21_000)), false);
        assert_eq!(device.read(), "Ctimeout=15\n1");
        watchdog.configure(None);
        assert_eq!(device.read(), "V");
    }

    fn fault(path: &Path) -> WatchdogState {
        let mut watchdog = Watchdog::default();
        watchdog.configure(Some(config(path.to_owned(), WatchdogDriver::Kernel)));
        watchdog.update(Moment(1000), Some(Moment(3000)), false);
        assert!(watchdog.refusal().is_some());
        watchdog.state()
    }

    #[test]
    fn a_file_that_is_not_a_watchdog_is_refused_with_the_kernel_error() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("file");
        std::fs::write(&file, b"").unwrap();
        let none = WatchdogState::Unusable(WatchdogFault::NoWatchdog(libc::ENOTTY));
        assert_eq!(fault(&file), none);
        assert_eq!(fault(Path::new("/dev/null")), none);
        assert_eq!(
            fault(&dir.path().join("missing")),
            WatchdogState::Unusable(WatchdogFault::Open(libc::ENOENT))
        );
        let device = WatchdogDevice::new();
        assert_eq!(fault(&device.path()), none);
        let alone = WatchdogDevice::new();
        let path = alone.path();
        drop(alone.pipe);
        assert_eq!(
            fault(&path),
            WatchdogState::Unusable(WatchdogFault::Open(libc::ENXIO)),
            "a pipe nobody reads does not make the guard wait"
        );
        assert_eq!(
            WatchdogFault::NoWatchdog(libc::ENOTTY).to_string(),
            "the device is not a watchdog: Inappropriate ioctl for device"
        );
    }

    #[test]
    fn a_failed_watchdog_ping_is_reported_and_retried() {
        let mut device = WatchdogDevice::new();
        let mut watchdog = Watchdog::default();
        watchdog.configure(Some(config(device.path(), WatchdogDriver::Testing)));
        watchdog.update(Moment(1000), Some(Moment(3000)), false);
        let path = device.path();
        device.pipe = File::open("/dev/null").unwrap();
        // SIGPIPE is ignored by the test harness as the guard blocks it.
        watchdog.update(Moment(1100), Some(Moment(3000)), false);
        assert_eq!(
            watchdog.state(),
            WatchdogState::Unusable(WatchdogFault::Feed(libc::EPIPE))
        );
        device.pipe = File::options()
            .read(true)
            .custom_flags(libc::O_NONBLOCK)
            .open(path)
            .unwrap();
        watchdog.update(Moment(1200), Some(Moment(3000)), false);
        assert_eq!(watchdog.state(), WatchdogState::Armed { timeout_s: 1 });
    }

    #[test]
    fn a_watchdog_that_cannot_be_stopped_stays_open_and_is_fed() {
        let mut device = WatchdogDevice::new();
        let mut watchdog = Watchdog {
            stop: |_| Err(Errno::EBUSY),
            ..Watchdog::default()
        };
        watchdog.configure(Some(config(device.path(), WatchdogDriver::Testing)));
        watchdog.update(Moment(1000), Some(Moment(3000)), false);
        assert_eq!(device.read(), "Ctimeout=1\n1");
        watchdog.update(Moment(1100), None, true);
        watchdog.feed_unstoppable();
        assert_eq!(device.read(), "1");
        assert!(watchdog.has_unstoppable() && watchdog.refusal().is_some());

        // The kernel would refuse to open it a second time.
        std::fs::remove_file(device.path()).unwrap();
        watchdog.update(Moment(9000), Some(Moment(11_000)), false);
        assert_eq!(device.read(), "Ctimeout=1\n1");
        watchdog.update(Moment(10_900), Some(Moment(11_000)), false);
        watchdog.feed_unstoppable();
        assert_eq!(device.read(), "", "it guards a lease again");

        watchdog.configure(None);
        watchdog.feed_unstoppable();
        assert_eq!(device.read(), "1");
    }
}
