//! The hidden subcommand `matriarch guard`: parses its arguments and starts a detached guard process.

use super::guard_loop::GuardLoop;
use super::launch::Inherited;
use super::wire::NAMES;
use matriarch_base::helper::{ControlSocket, run_detached};
use matriarch_base::sys;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sys::signal::{SigSet, SigmaskHow, sigprocmask};
use std::ffi::OsString;
use std::fmt::{self, Write as _};
use std::io;
use std::os::fd::AsFd;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

/// Runs a guard: `--dir DIR [--data-dir DIR]`. The caller must not have opened any file before.
///
/// Returns when the guard accepts connections (success) or could not start; the guard itself continues as a process in its
/// own session.
pub fn main(args: impl Iterator<Item = OsString>) -> ExitCode {
    sys::close_from(3);
    let Some(options) = Options::parse(args) else {
        say(format_args!("usage: matriarch guard --dir DIR [--data-dir DIR]"));
        return ExitCode::from(2);
    };
    let dir = options.dir.clone();
    let serve = |guard_loop: GuardLoop| {
        guard_loop.run();
        ExitCode::SUCCESS
    };
    let report = |error| {
        say(format_args!(
            "could not run in directory {}: {error}",
            dir.display()
        ))
    };
    run_detached(|| set_up(options), serve, report)
}

struct Options {
    dir: PathBuf,
    data_dir: Option<PathBuf>,
}

impl Options {
    fn parse(mut args: impl Iterator<Item = OsString>) -> Option<Self> {
        let mut dir = None;
        let mut data_dir = None;
        while let Some(name) = args.next() {
            let place = std::path::absolute(args.next()?).ok()?;
            match name.to_str()? {
                "--dir" => dir = Some(place),
                "--data-dir" => data_dir = Some(place),
                _ => return None,
            }
        }
        Some(Self { dir: dir?, data_dir })
    }
}

fn set_up(options: Options) -> io::Result<GuardLoop> {
    let inherited = Inherited::take();
    // Another working directory would keep its file system from being unmounted.
    nix::unistd::chdir(Path::new("/"))?;
    sigprocmask(SigmaskHow::SIG_SETMASK, Some(&SigSet::all()), None)?;
    nix::sys::prctl::set_child_subreaper(true)?;
    let socket = ControlSocket::open(&options.dir, NAMES)?;
    // This scans the process table once, so the code of the fence has run before memory is locked.
    let guard_loop = GuardLoop::new(socket, options.data_dir, inherited)?;
    harden();
    Ok(guard_loop)
}

/// Settings that need privileges; without them the guard only reacts more slowly under memory or CPU pressure.
fn harden() {
    let _ = nix::sys::prctl::set_name(c"matriarch-guard");
    let _ = std::fs::write("/proc/self/oom_score_adj", "-1000");
    let _ = sys::lock_memory();
    // Above the priority of the daemon's urgent threads: the guard must act when they fail to.
    let _ = sys::real_time(2).or_else(|_| sys::real_time(1));
}

/// Writes one line to standard error unless that would block: a full pipe must never stop the guard.
pub(super) fn say(words: fmt::Arguments<'_>) {
    let mut line = Line {
        bytes: [0; 512],
        length: 0,
    };
    let _ = writeln!(line, "matriarch guard: {words}");
    let stderr = io::stderr();
    let mut room = [PollFd::new(stderr.as_fd(), PollFlags::POLLOUT)];
    if poll(&mut room, PollTimeout::ZERO) == Ok(1) {
        let _ = nix::unistd::write(&stderr, line.bytes.get(..line.length).unwrap_or_default());
    }
}

/// A line buffer without allocation; longer text is truncated.
struct Line {
    bytes: [u8; 512],
    length: usize,
}

impl fmt::Write for Line {
    fn write_str(&mut self, text: &str) -> fmt::Result {
        for byte in text.bytes() {
            if let Some(place) = self.bytes.get_mut(self.length) {
                *place = byte;
                self.length += 1;
            }
        }
        Ok(())
    }
}
