//! A watchdog device in user space: a pipe whose reader resets its node when it is not fed in time.

use crate::processes;
use matriarch_base::clock::boot_ns;
use nix::sys::stat::Mode;
use std::fs::File;
use std::io::Read;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::thread::JoinHandle;
use std::time::Duration;

/// The polling interval.
const TICK: Duration = Duration::from_millis(2);

/// The recorded activity of the device. Times are nanoseconds of the boot-time clock.
#[derive(Clone, Debug, Default)]
pub struct Activity {
    /// Its timeout, while it is armed.
    pub timeout_ns: Option<u64>,
    /// When it was fed.
    pub fed: Vec<u64>,
    /// When it was disarmed.
    pub disarmed: Vec<u64>,
    /// When it reset the node.
    pub resets: Vec<u64>,
}

/// The device of one node.
pub struct WatchdogDevice {
    activity: Arc<Mutex<Activity>>,
    stop: Arc<AtomicBool>,
    task: Option<JoinHandle<()>>,
}

impl WatchdogDevice {
    /// Makes `watchdog` in the node's directory. It speaks Patroni's `driver: testing`.
    pub fn open(node_dir: &Path) -> Self {
        let path = node_dir.join("watchdog");
        nix::unistd::mkfifo(&path, Mode::from_bits_truncate(0o600)).expect("a pipe for the watchdog");
        let pipe = File::options()
            .read(true)
            .write(true)
            .custom_flags(nix::libc::O_NONBLOCK)
            .open(path)
            .expect("the pipe of the watchdog opens");
        let activity = Arc::new(Mutex::new(Activity::default()));
        let stop = Arc::new(AtomicBool::new(false));
        let device = Device {
            pipe,
            node_dir: node_dir.to_owned(),
            activity: Arc::clone(&activity),
        };
        let task = std::thread::spawn({
            let stop = Arc::clone(&stop);
            move || device.run(&stop)
        });
        Self {
            activity,
            stop,
            task: Some(task),
        }
    }

    /// Its activity so far.
    pub fn activity(&self) -> Activity {
        self.activity.lock().unwrap().clone()
    }
}

impl Drop for WatchdogDevice {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::SeqCst);
        if let Some(task) = self.task.take() {
            let _ = task.join();
        }
    }
}

struct Device {
    pipe: File,
    node_dir: PathBuf,
    activity: Arc<Mutex<Activity>>,
}

impl Device {
    fn run(mut self, stop: &AtomicBool) {
        while !stop.load(Ordering::SeqCst) {
            let mut bytes = [0; 4096];
            let length = self.pipe.read(&mut bytes).unwrap_or(0);
            let now = boot_ns();
            let mut activity = self.activity.lock().unwrap();
            let text = String::from_utf8_lossy(&bytes[..length]).into_owned();
            handle_input(&mut activity, &text, now);
            if activity.timeout_ns.is_some_and(|timeout| {
                activity
                    .fed
                    .last()
                    .is_some_and(|last| now.saturating_sub(*last) > timeout)
            }) {
                activity.timeout_ns = None;
                drop(activity);
                processes::kill_all_of(&self.node_dir);
                self.activity.lock().unwrap().resets.push(boot_ns());
            } else {
                drop(activity);
            }
            std::thread::sleep(TICK);
        }
    }
}

fn handle_input(activity: &mut Activity, text: &str, now: u64) {
    let mut rest = text;
    while let Some(command) = rest.chars().next() {
        rest = &rest[command.len_utf8()..];
        match command {
            'C' => {
                let (setting, after) = rest.split_once('\n').unwrap_or((rest, ""));
                let seconds = setting
                    .strip_prefix("timeout=")
                    .and_then(|s| s.parse::<u64>().ok());
                activity.timeout_ns = Some(1_000_000_000 * seconds.expect("Ctimeout=N"));
                activity.fed.push(now);
                rest = after;
            }
            '1' => activity.fed.push(now),
            'V' => {
                activity.timeout_ns = None;
                activity.disarmed.push(now);
            }
            other => panic!("the watchdog received {other:?}"),
        }
    }
}
