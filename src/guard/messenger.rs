//! Notifies the peers that an epoch is fenced when the daemon does not, by starting a short-lived program.
//!
//! The program is not a child of the guard (a sweep would take it for PostgreSQL's), and the guard does not wait for it.

use super::launch::{Inherited, arguments, environment};
use super::process::say;
use super::state::Messenger;
use matriarch_base::sys::{self, Fork};
use matriarch_core::cluster::{Epoch, Lsn, Moment};
use std::ffi::CString;
use std::io;
use std::os::unix::ffi::OsStrExt;

/// A running daemon acknowledges the fence within this time, in milliseconds. If it is only late, the peers are notified twice; if it
/// hangs, clients wait for this.
const DAEMON_MS: u64 = 30;
/// The time between two checks whether it has, in milliseconds.
pub(super) const POLL_MS: u64 = 10;

/// The pending notification and the program that delivers it.
#[derive(Debug, Default)]
pub(super) struct FenceNotifier {
    pub(super) messenger: Option<Messenger>,
    pending: Option<(Epoch, Moment)>,
}

impl FenceNotifier {
    /// Records that an epoch has just been fenced.
    pub(super) fn fenced(&mut self, epoch: Epoch, now: Moment) {
        self.pending = Some((epoch, now));
    }

    /// Whether a notification is pending.
    pub(super) fn is_pending(&self) -> bool {
        self.pending.is_some()
    }

    /// Starts the messenger, unless the daemon has acknowledged the fence or may still do so.
    pub(super) fn notify(
        &mut self,
        now: Moment,
        has_daemon: bool,
        knows: impl Fn(Epoch) -> bool,
        position: Lsn,
        inherited: &Inherited,
    ) {
        let Some((epoch, since)) = self.pending else {
            return;
        };
        if knows(epoch) {
            self.pending = None;
            return;
        }
        if has_daemon && now.since(since) < DAEMON_MS {
            return;
        }
        self.pending = None;
        let Some(messenger) = &self.messenger else { return };
        say(format_args!(
            "the daemon is not responding; notifying the peers that the primary (epoch {epoch}) was stopped"
        ));
        if let Err(error) = send(messenger, epoch, position, inherited) {
            say(format_args!(
                "could not start {}: {error}",
                messenger.program.display()
            ));
        }
    }
}

fn send(messenger: &Messenger, epoch: Epoch, position: Lsn, inherited: &Inherited) -> io::Result<()> {
    let program = CString::new(messenger.program.as_os_str().as_bytes())?;
    let dir = CString::new(messenger.dir.as_os_str().as_bytes())?;
    let words = [
        messenger.command.clone(),
        epoch.0.to_string(),
        position.to_string(),
    ];
    let args = arguments(&program, &[words.as_slice(), &messenger.args].concat())?;
    let env = environment(inherited.env.iter(), &messenger.env)?;
    match sys::fork_sibling()? {
        Fork::Parent(_) => Ok(()),
        Fork::Child => {
            let _ = nix::unistd::setsid();
            let _ = std::fs::write("/proc/self/oom_score_adj", &inherited.oom_score);
            // If this fails, relative paths in the node file are wrong, which the messenger reports itself.
            let _ = nix::unistd::chdir(dir.as_c_str());
            sys::default_signals();
            // It removes the virtual IP.
            sys::raise_ambient_capabilities();
            sys::close_on_exec_from(3);
            let Err(errno) = nix::unistd::execve(&program, &args, &env);
            say(format_args!(
                "could not notify the peers that the primary was stopped: exec failed: {errno}"
            ));
            sys::exit_now(127)
        }
    }
}
