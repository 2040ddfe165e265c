//! The lease page: shared memory through which the daemon extends the deadline without a system call.

use super::lease::{DeadlineWord, Written};
use super::state::GuardError;
use matriarch_base::sys::SharedPage;
use matriarch_core::cluster::{Epoch, Lsn, Moment};
use nix::fcntl::{FcntlArg, SealFlag, fcntl};
use nix::sys::memfd::{MFdFlags, memfd_create};
use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::sync::atomic::{AtomicU64, Ordering::SeqCst};

const MAGIC: u64 = u64::from_le_bytes(*b"mtrlease");
const VERSION: u64 = 1;

/// The words of the page by name; their order is part of the protocol.
struct Words<'a> {
    magic: &'a AtomicU64,
    version: &'a AtomicU64,
    boot_high: &'a AtomicU64,
    boot_low: &'a AtomicU64,
    /// Written by the daemon: the epoch of the deadline, always stored before the deadline.
    epoch: &'a AtomicU64,
    /// Written by the daemon: the deadline, see [`DeadlineWord`].
    deadline: &'a AtomicU64,
    /// Written by the guard: the number of its ticks.
    heartbeat: &'a AtomicU64,
    /// Written by the guard: the newest epoch whose fence has begun.
    fencing: &'a AtomicU64,
    /// Written by the guard: the newest epoch whose fence is complete.
    fenced: &'a AtomicU64,
    /// Written by the daemon: a position near the end of the WAL, where a later reader starts.
    position: &'a AtomicU64,
}

/// A mapping of the lease page.
#[derive(Debug)]
pub(super) struct Page(SharedPage);

impl Page {
    /// Creates a page in a memory file that is sealed against resizing, so that no process can truncate it under another.
    pub(super) fn create() -> io::Result<(Self, OwnedFd)> {
        let memory = memfd_create(
            "matriarch-lease",
            MFdFlags::MFD_CLOEXEC | MFdFlags::MFD_ALLOW_SEALING,
        )?;
        nix::unistd::ftruncate(&memory, 4096)?;
        let seals = SealFlag::F_SEAL_SHRINK | SealFlag::F_SEAL_GROW | SealFlag::F_SEAL_SEAL;
        fcntl(&memory, FcntlArg::F_ADD_SEALS(seals))?;
        let page = Self(SharedPage::map(memory.as_fd())?);
        let (high, low) = boot_id()?;
        let words = page.words();
        words.boot_high.store(high, SeqCst);
        words.boot_low.store(low, SeqCst);
        words.version.store(VERSION, SeqCst);
        words.magic.store(MAGIC, SeqCst);
        Ok((page, memory))
    }

    /// Maps the page that a guard has sent.
    pub(super) fn open(memory: BorrowedFd<'_>) -> io::Result<Self> {
        let page = Self(SharedPage::map(memory)?);
        let words = page.words();
        let boot = (words.boot_high.load(SeqCst), words.boot_low.load(SeqCst));
        if words.magic.load(SeqCst) != MAGIC || words.version.load(SeqCst) != VERSION {
            return Err(io::Error::new(
                io::ErrorKind::InvalidData,
                "the guard's shared memory segment is invalid: expected format version 1",
            ));
        }
        if boot != boot_id()? {
            return Err(io::Error::new(
                io::ErrorKind::InvalidData,
                "the guard's shared memory segment is from a different system boot",
            ));
        }
        Ok(page)
    }

    fn words(&self) -> Words<'_> {
        let [
            magic,
            version,
            boot_high,
            boot_low,
            epoch,
            deadline,
            heartbeat,
            fencing,
            fenced,
            position,
            ..,
        ] = self.0.words();
        Words {
            magic,
            version,
            boot_high,
            boot_low,
            epoch,
            deadline,
            heartbeat,
            fencing,
            fenced,
            position,
        }
    }

    /// Sets or extends a deadline; returns true if the guard must read the page at once.
    pub(super) fn arm(&self, epoch: Epoch, deadline: Moment) -> Result<bool, GuardError> {
        let word = DeadlineWord::new(epoch, deadline).ok_or(GuardError::Deadline(deadline.0))?;
        let words = self.words();
        if words.fencing.load(SeqCst) >= epoch.0 {
            return Err(GuardError::Fenced(epoch));
        }
        let known = Epoch(words.epoch.load(SeqCst));
        let fresh = match DeadlineWord(words.deadline.load(SeqCst)).of(known) {
            _ if known > epoch => {
                return Err(GuardError::Refused(format!(
                    "the primary lease (epoch {epoch}) was superseded by a newer one (epoch {known})"
                )));
            }
            Written::Deadline(old) if known == epoch && old >= deadline => return Ok(false),
            Written::Deadline(_) => known != epoch,
            Written::Nothing | Written::Torn => true,
        };
        words.epoch.store(epoch.0, SeqCst);
        words.deadline.store(word.0, SeqCst);
        // The guard may have begun a fence between the first check and the store.
        if words.fencing.load(SeqCst) >= epoch.0 {
            return Err(GuardError::Fenced(epoch));
        }
        Ok(fresh)
    }

    /// Removes the deadline; returns whether there was one.
    pub(super) fn disarm(&self) -> bool {
        let words = self.words();
        let none = DeadlineWord::none(Epoch(words.epoch.load(SeqCst)));
        words.deadline.swap(none.0, SeqCst) != none.0
    }

    /// Records a position near the end of the WAL.
    pub(super) fn note_position(&self, position: Lsn) {
        self.words().position.store(position.0, SeqCst);
    }

    /// The last recorded position near the end of the WAL; zero if there is none.
    pub(super) fn position(&self) -> Lsn {
        Lsn(self.words().position.load(SeqCst))
    }

    /// Whether the daemon knows that this epoch is over: it has removed its deadline or moved on to a newer epoch.
    pub(super) fn has_released(&self, epoch: Epoch) -> bool {
        let (written, word) = self.written();
        written > epoch || (written == epoch && word.of(epoch) == Written::Nothing)
    }

    /// The epoch and deadline that the daemon has written.
    pub(super) fn written(&self) -> (Epoch, DeadlineWord) {
        let words = self.words();
        // The deadline is read first. The epoch is stored before it, so a new epoch's deadline is never paired with the
        // previous epoch; the reverse case is recognised as torn.
        let word = DeadlineWord(words.deadline.load(SeqCst));
        (Epoch(words.epoch.load(SeqCst)), word)
    }

    /// Copies the accepted deadline to the page of a newly connected daemon.
    pub(super) fn carry_over(&self, armed: Option<(Epoch, Moment)>) {
        let words = self.words();
        if let Some((epoch, deadline)) = armed
            && let Some(word) = DeadlineWord::new(epoch, deadline)
        {
            words.epoch.store(epoch.0, SeqCst);
            words.deadline.store(word.0, SeqCst);
        }
    }

    /// Publishes the number of the guard's ticks.
    pub(super) fn set_heartbeat(&self, ticks: u64) {
        self.words().heartbeat.store(ticks, SeqCst);
    }

    /// The number of the guard's ticks.
    pub(super) fn heartbeat(&self) -> u64 {
        self.words().heartbeat.load(SeqCst)
    }

    /// Publishes which fences have begun and which are complete.
    pub(super) fn show_fence(&self, begun: Option<Epoch>, done: Option<Epoch>) {
        let words = self.words();
        words.fencing.store(begun.max(done).map_or(0, |e| e.0), SeqCst);
        words.fenced.store(done.map_or(0, |e| e.0), SeqCst);
    }
}

/// The kernel's id of this boot, as two numbers.
fn boot_id() -> io::Result<(u64, u64)> {
    let text = std::fs::read_to_string("/proc/sys/kernel/random/boot_id")?;
    let digits: String = text.chars().filter(char::is_ascii_hexdigit).collect();
    u128::from_str_radix(&digits, 16)
        .map(|id| ((id >> 64) as u64, id as u64))
        .map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn both_sides_see_one_page() {
        let (guard, memory) = Page::create().unwrap();
        let daemon = Page::open(memory.as_fd()).unwrap();
        assert!(
            daemon.arm(Epoch(1), Moment(5000)).unwrap(),
            "a first deadline is news"
        );
        assert!(
            !daemon.arm(Epoch(1), Moment(6000)).unwrap(),
            "an extension wakes nobody"
        );
        assert!(
            !daemon.arm(Epoch(1), Moment(5500)).unwrap(),
            "a shorter one is not written"
        );
        assert_eq!(
            guard.written(),
            (Epoch(1), DeadlineWord::new(Epoch(1), Moment(6000)).unwrap())
        );
        guard.set_heartbeat(7);
        assert_eq!(daemon.heartbeat(), 7);
        assert!(daemon.disarm() && !daemon.disarm());
    }

    #[test]
    fn arming_is_refused_once_the_fence_has_begun_and_for_old_epochs() {
        let (page, _memory) = Page::create().unwrap();
        page.arm(Epoch(4), Moment(5000)).unwrap();
        std::assert_matches!(page.arm(Epoch(3), Moment(9000)), Err(GuardError::Refused(_)));
        page.show_fence(Some(Epoch(4)), None);
        std::assert_matches!(
            page.arm(Epoch(4), Moment(9000)),
            Err(GuardError::Fenced(Epoch(4)))
        );
        page.show_fence(None, Some(Epoch(4)));
        std::assert_matches!(
            page.arm(Epoch(4), Moment(9000)),
            Err(GuardError::Fenced(Epoch(4)))
        );
        assert!(page.arm(Epoch(5), Moment(9000)).unwrap());
        std::assert_matches!(page.arm(Epoch(5), Moment(u64::MAX)), Err(GuardError::Deadline(_)));
    }
}
