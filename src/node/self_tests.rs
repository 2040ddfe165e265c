//! Makes the attempts of the self-tests. `core/node/self_tests.rs` schedules them and evaluates their results.

use super::disk;
use crate::vip::{self, Vip};
use matriarch_core::cluster::{Endpoint, MemberName};
use matriarch_core::config::Config;
use matriarch_core::node::{Check, CheckResult, Event};
use matriarch_postgres::Session;
use nix::net::if_::InterfaceFlags;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use tokio::io::AsyncWriteExt;
use tokio::sync::mpsc::Sender;

/// Timeout of a TCP connection. It is five times the longest round trip that a cluster supports.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);
/// The interval at which the device of a write that has not ended is checked for other progress.
const DEVICE_INTERVAL: Duration = Duration::from_millis(500);
/// The size of a test message: more than a jumbo frame, and less than PostgreSQL's limit of 10,000 for a startup packet.
const TRANSFER_BYTES: usize = 9_500;
/// The errors of a device or a file system that has failed. A lack of space has its own check, and other errors are not the disk's.
const DISK_ERRORS: [i32; 6] = [
    libc::EIO,
    libc::EROFS,
    libc::EUCLEAN,
    libc::ENXIO,
    libc::ENODEV,
    libc::ESTALE,
];

/// Makes one attempt, and reports its results. That of a write never ends if its disk hangs.
pub(super) async fn run(check: Check, config: Arc<Config>, session: Option<Session>, results: Sender<Event>) {
    let report = async |result| drop(results.send(Event::Checked(check.clone(), result)).await);
    let watch = async {
        if let Check::WalDir(dir) | Check::Volume(dir) = &check {
            tokio::time::sleep(DEVICE_INTERVAL).await;
            let dir = dir.clone();
            // That can hang too.
            let device = tokio::task::spawn_blocking(move || device(&dir))
                .await
                .ok()
                .flatten();
            let counters = || Writes::of(&sysfs_dir(device?));
            let mut last = counters();
            while let Some(before) = last {
                tokio::time::sleep(DEVICE_INTERVAL).await;
                let now = counters();
                if now.is_some_and(|now| now.has_advanced(before)) {
                    last = now;
                    report(CheckResult::Queued).await;
                }
            }
        }
        std::future::pending().await
    };
    let result = tokio::select! {
        result = attempt(check.clone(), config, session) => result,
        never = watch => never,
    };
    report(result).await;
}

fn device(dir: &Path) -> Option<u64> {
    dir.metadata().ok().map(|meta| meta.dev())
}

/// The directory of a block device in sysfs. It does not exist for a file system without one, such as NFS, Btrfs or ZFS.
fn sysfs_dir(device: u64) -> PathBuf {
    format!("/sys/dev/block/{}:{}", libc::major(device), libc::minor(device)).into()
}

/// The counters of a block device's writes.
#[derive(Clone, Copy, Debug, Default)]
struct Writes {
    /// On older kernels, device-mapper and md raise this when a write is submitted, also to a disk that hangs.
    sectors: u64,
    /// The time that they have taken, which is added at completion. It includes flushes, which a frozen file system still completes.
    ms: u64,
}

impl Writes {
    /// Those of the device with this directory. An md array of an older kernel may not measure time, and is then judged by its disks.
    fn of(dir: &Path) -> Option<Self> {
        let counters = std::fs::read_to_string(dir.join("stat")).ok()?;
        let field = |index| counters.split_whitespace().nth(index)?.parse().ok();
        let own = Self {
            sectors: field(6)?,
            ms: field(7)?,
        };
        if own.ms > 0 {
            return Some(own);
        }
        // The disks of a partition are listed in its parent's directory.
        let whole = if dir.join("partition").exists() {
            dir.join("..")
        } else {
            dir.to_owned()
        };
        let disks = whole.join("slaves").read_dir().into_iter().flatten().flatten();
        let add = |sum: Self, disk: Self| Self {
            sectors: sum.sectors + disk.sectors,
            ms: sum.ms + disk.ms,
        };
        Some(
            disks
                .filter_map(|disk| Self::of(&disk.path()))
                .fold(Self::default(), add),
        )
    }

    /// Whether data has been written since `before`. Neither counter shows that alone.
    fn has_advanced(self, before: Self) -> bool {
        self.sectors > before.sectors && self.ms > before.ms
    }
}

async fn attempt(check: Check, config: Arc<Config>, session: Option<Session>) -> CheckResult {
    let blocking = move |work: Box<dyn FnOnce() -> CheckResult + Send>| async {
        tokio::task::spawn_blocking(work)
            .await
            .unwrap_or(CheckResult::Passed)
    };
    match check {
        Check::WalDir(dir) | Check::RaftDir(dir) => blocking(Box::new(move || write(&dir))).await,
        Check::Volume(dir) => blocking(Box::new(move || write_volume(&dir, &config))).await,
        Check::Carrier => {
            blocking(Box::new(move || {
                config.vip.as_ref().map_or(CheckResult::Passed, carrier)
            }))
            .await
        }
        Check::Connect(member, endpoint) => connect(&member, &endpoint).await,
        Check::Transfer(member, endpoint) => transfer(&member, &endpoint).await,
        Check::Login(postmaster) => match session {
            Some(session) => session.connections.test_login(postmaster).await,
            None => CheckResult::Passed,
        },
    }
}

fn write(dir: &Path) -> CheckResult {
    match disk::write(dir) {
        Err(why) if why.raw_os_error().is_some_and(|code| DISK_ERRORS.contains(&code)) => {
            CheckResult::Error(format!("could not write to {}: {why}", dir.display()))
        }
        _ => CheckResult::Passed,
    }
}

fn write_volume(dir: &Path, config: &Config) -> CheckResult {
    let wal = config
        .postgresql
        .as_ref()
        .and_then(|section| device(&section.data_dir.join("pg_wal")));
    // Old partitions are often kept on read-only volumes.
    let is_read_only = || {
        nix::sys::statvfs::statvfs(dir)
            .is_ok_and(|stat| stat.flags().contains(nix::sys::statvfs::FsFlags::ST_RDONLY))
    };
    if device(dir) == wal || is_read_only() {
        CheckResult::Passed
    } else {
        write(dir)
    }
}

fn carrier(vip: &Vip) -> CheckResult {
    let name = match vip::interface_name(vip) {
        Ok(name) => name,
        Err(vip::LinkError::Socket(_)) => return CheckResult::Passed,
        // A network manager removes the addresses of an interface that has lost its carrier.
        Err(_) => {
            return CheckResult::Error(format!(
                "no interface is in the network of the virtual IP {}",
                vip.address
            ));
        }
    };
    let mut all = nix::ifaddrs::getifaddrs().into_iter().flatten();
    if all.any(|entry| entry.interface_name == name && !entry.flags.contains(InterfaceFlags::IFF_RUNNING)) {
        CheckResult::Error(format!("interface {name} of the virtual IP has no carrier"))
    } else {
        CheckResult::Passed
    }
}

/// PostgreSQL logs no error for a connection that is closed before its first byte.
async fn connect(member: &MemberName, endpoint: &Endpoint) -> CheckResult {
    let why = match tokio::time::timeout(
        CONNECT_TIMEOUT,
        matriarch_resolver::connect(&endpoint.host, endpoint.port),
    )
    .await
    {
        Ok(Ok(_)) => return CheckResult::Passed,
        Ok(Err(why)) => why.to_string(),
        Err(_) => "timed out".to_owned(),
    };
    CheckResult::NoAnswer(format!(
        "could not connect to PostgreSQL on {member} at {endpoint}: {why}"
    ))
}

/// Sends a large startup packet with an unknown protocol option, whose name PostgreSQL returns in `NegotiateProtocolVersion`. The packet
/// names no user, so the server then closes the connection, without having needed a password, a lock or its disk.
async fn transfer(member: &MemberName, endpoint: &Endpoint) -> CheckResult {
    const PROTOCOL_3_0: u32 = 3 << 16;
    let Ok(Ok(mut stream)) = tokio::time::timeout(
        CONNECT_TIMEOUT,
        matriarch_resolver::connect(&endpoint.host, endpoint.port),
    )
    .await
    else {
        // `connect` reports that.
        return CheckResult::Passed;
    };
    let options = format!("{:_<TRANSFER_BYTES$}\0\0\0", "_pq_.matriarch_link_test");
    let length = u32::try_from(8 + options.len()).unwrap_or_default();
    let packet = [
        &length.to_be_bytes(),
        &PROTOCOL_3_0.to_be_bytes(),
        options.as_bytes(),
    ]
    .concat();
    let exchange = async {
        stream.write_all(&packet).await?;
        tokio::io::copy(&mut stream, &mut tokio::io::sink()).await
    };
    match tokio::time::timeout(CONNECT_TIMEOUT, exchange).await {
        Ok(_) => CheckResult::Passed,
        Err(_) => CheckResult::NoAnswer(format!(
            "PostgreSQL on {member} at {endpoint} accepts connections, but a large message got no complete response"
        )),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn set_counters(dir: &Path, writes: u64, write_ms: u64, in_flight: u64) {
        std::fs::create_dir_all(dir).unwrap();
        let line = format!(
            "9 0 72 3 {writes} 0 {} {write_ms} {in_flight} {writes} {writes}\n",
            8 * writes
        );
        std::fs::write(dir.join("stat"), line).unwrap();
    }

    #[test]
    fn only_completed_writes_are_progress() {
        let sysfs = tempfile::tempdir().unwrap();
        let volume = sysfs.path().join("dm-0");
        let array = sysfs.path().join("md0");
        let disk = array.join("slaves/sda");
        let counters = || [&volume, &array].map(|dir| Writes::of(dir).unwrap());
        set_counters(&volume, 100, 50, 0);
        set_counters(&array, 100, 0, 0);
        set_counters(&disk, 100, 40, 0);
        let before = counters();
        let advanced = || [0, 1].map(|device| counters()[device].has_advanced(before[device]));
        set_counters(&volume, 100, 60, 0);
        set_counters(&disk, 100, 50, 0);
        assert_eq!(advanced(), [false; 2], "only a flush has completed");
        set_counters(&volume, 130, 50, 30);
        set_counters(&array, 130, 0, 0);
        set_counters(&disk, 100, 40, 30);
        assert_eq!(
            advanced(),
            [false; 2],
            "writes were submitted to a disk that hangs"
        );
        set_counters(&volume, 130, 950, 29);
        set_counters(&disk, 101, 940, 29);
        assert_eq!(advanced(), [true; 2], "one has completed");
        assert!(Writes::of(&sysfs.path().join("nfs")).is_none());
    }
}
