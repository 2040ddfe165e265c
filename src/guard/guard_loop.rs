//! The main loop of the guard: update the heartbeat, reap, enforce the lease, serve the daemon, wait.

use super::connection::DaemonConnection;
use super::launch::{Inherited, Launched};
use super::lease::{FencePhase, Lease};
use super::messenger::{self, FenceNotifier};
use super::page::Page;
use super::process::say;
use super::process_group::{ProcessGroup, ROUND_MS};
use super::watchdog::{CANNOT_STOP, Watchdog};
use super::wire::{Launch, Refusal, RequestKind, StateMessage};
use matriarch_base::clock;
use matriarch_base::helper::ControlSocket;
use matriarch_core::cluster::{Epoch, Moment};
use matriarch_core::decide::lease::is_endless;
use nix::poll::{PollFd, PollFlags, ppoll};
use nix::sys::signal::{SigSet, Signal};
use nix::sys::signalfd::{SfdFlags, SignalFd};
use nix::sys::time::TimeSpec;
use nix::sys::timerfd::{ClockId, Expiration, TimerFd, TimerFlags, TimerSetTimeFlags};
use std::io;
use std::os::fd::AsFd;
use std::path::PathBuf;
use std::time::Duration;

/// The longest time between two ticks while a postmaster runs or a deadline is armed, and otherwise.
const ACTIVE_INTERVAL_MS: u64 = 100;
const IDLE_INTERVAL_MS: u64 = 1000;
/// The time between two rounds of a sweep whose processes do not end (a disk hangs).
const LONG_SWEEP_MS: u64 = 50;
/// How long after the deadline an incomplete fence starts to leave time for the daemon again.
const FENCE_EXCLUSIVE_MS: u64 = 1000;
/// The guard exits after this time without a daemon, a postmaster or a deadline.
const IDLE_EXIT_MS: u64 = 10_000;
/// The time between SIGQUIT and SIGKILL for PostgreSQL when the guard's socket was removed.
const LOST_SOCKET_MS: u64 = 1000;

#[derive(Debug)]
pub(super) struct GuardLoop {
    socket: ControlSocket,
    daemon: Option<DaemonConnection>,
    page: Page,
    lease: Lease,
    processes: ProcessGroup,
    watchdog: Watchdog,
    fence_notifier: FenceNotifier,
    inherited: Inherited,
    signals: SignalFd,
    /// Uses the boot-time clock, which continues while the machine is suspended.
    timer: TimerFd,
    timer_at: Option<Moment>,
    launching: Option<PendingStart>,
    waiting_start: Option<(u64, Launch)>,
    waiting_kills: Vec<u64>,
    ticks: u64,
    inspected_at: Moment,
    sweep_began_at: Option<Moment>,
    last_needed_at: Moment,
    exiting: bool,
}

/// A postmaster that was forked and has not reported its exec yet.
#[derive(Debug)]
struct PendingStart {
    id: u64,
    launched: Launched,
    program: String,
    exits_before: (u64, Option<i32>),
}

impl GuardLoop {
    /// Creates the loop around an open socket; signals must be blocked already.
    pub(super) fn new(
        socket: ControlSocket,
        data_dir: Option<PathBuf>,
        inherited: Inherited,
    ) -> io::Result<Self> {
        let (page, _) = Page::create()?;
        let now = clock::now();
        Ok(Self {
            socket,
            daemon: None,
            page,
            lease: Lease::default(),
            processes: ProcessGroup::new(data_dir)?,
            watchdog: Watchdog::default(),
            fence_notifier: FenceNotifier::default(),
            inherited,
            signals: SignalFd::with_flags(&SigSet::all(), SfdFlags::SFD_CLOEXEC | SfdFlags::SFD_NONBLOCK)?,
            timer: TimerFd::new(
                ClockId::CLOCK_BOOTTIME,
                TimerFlags::TFD_CLOEXEC | TimerFlags::TFD_NONBLOCK,
            )?,
            timer_at: None,
            launching: None,
            waiting_start: None,
            waiting_kills: Vec::new(),
            ticks: 0,
            inspected_at: now,
            sweep_began_at: None,
            last_needed_at: now,
            exiting: false,
        })
    }

    /// Runs until this guard is no longer needed.
    pub(super) fn run(mut self) {
        loop {
            self.tick();
            if self.may_exit(clock::now()) {
                if self.watchdog.has_unstoppable() {
                    say(format_args!(
                        "exiting; the watchdog cannot be stopped (nowayout), and will reset the machine"
                    ));
                }
                self.socket.close();
                return;
            }
            self.wait();
        }
    }

    fn tick(&mut self) {
        self.ticks += 1;
        self.page.set_heartbeat(self.ticks);
        let now = clock::now();
        self.processes.reap(now);
        self.processes.anticipate_exit(now);
        self.enforce(now);
        let deadline = self.lease.armed.map_or(Moment(0), |(_, deadline)| deadline);
        if self.lease.fencing.is_some() && now < deadline.plus(FENCE_EXCLUSIVE_MS) {
            return;
        }
        self.set_timer();
        self.watchdog.feed_unstoppable();
        self.update_watchdog(now);
        self.inspect(now);
        self.finish_launch();
        self.accept_daemon();
        self.serve(now);
        self.send_state();
        self.notify_peers(now);
    }

    /// Runs on every tick, so at least every 100 ms while it matters. The watchdog is not fed during a fence.
    fn update_watchdog(&mut self, now: Moment) {
        if self.lease.fencing.is_some() {
            return;
        }
        let deadline = self.lease.armed.map(|(_, deadline)| deadline);
        // A postmaster without a deadline is a standby: see `Guard::disarm`.
        let settled = self.processes.postmaster.is_some() || self.processes.clean;
        self.watchdog.update(now, deadline, settled);
    }

    /// The daemon reports a fence itself if it can; otherwise the messenger does.
    fn notify_peers(&mut self, now: Moment) {
        let page = &self.page;
        let connected = self.daemon.is_some();
        let knows = |epoch| page.has_released(epoch);
        let near = page.position();
        self.fence_notifier
            .notify(now, connected, knows, near, &self.inherited);
    }

    /// Enforces the lease. The fence allocates nothing, uses no file system but `/proc`, never waits and cannot fail.
    fn enforce(&mut self, now: Moment) {
        let (epoch, word) = self.page.written();
        self.lease.observe(epoch, word);
        let begun = self.lease.fencing.is_some();
        if let FencePhase::Fence { kill_from } = self.lease.phase(now) {
            self.page.show_fence(self.lease.fencing, self.lease.fenced);
            if !begun {
                self.processes.end_all(kill_from);
            }
        }
        if self.processes.sweeping() {
            self.sweep_began_at.get_or_insert(now);
        }
        if self.processes.sweep(now) {
            self.sweep_began_at = None;
            let fenced = self.lease.fencing;
            self.lease.all_gone();
            self.page.show_fence(self.lease.fencing, self.lease.fenced);
            self.sweep_finished(now, fenced);
        }
    }

    /// No process is left: continues what waited for that.
    fn sweep_finished(&mut self, now: Moment, fenced: Option<Epoch>) {
        if let Some(epoch) = fenced {
            say(format_args!(
                "the primary (epoch {epoch}) was stopped because its lease was not renewed; all PostgreSQL processes have exited"
            ));
        }
        self.inspected_at = now;
        if let Some(epoch) = fenced {
            self.fence_notifier.fenced(epoch, now);
        }
        if !self.waiting_kills.is_empty() && self.lease.armed.is_none() {
            self.watchdog.disarm_leftover();
        }
        while let Some(id) = self.waiting_kills.pop() {
            self.answer(id, Ok(0));
        }
        let Some((id, plan)) = self.waiting_start.take() else {
            self.processes.release();
            return;
        };
        if fenced.is_some() {
            self.answer(id, Err(Refusal::LeaseEnded));
            return;
        }
        if let Err(refusal) = self.is_leased(&plan) {
            self.answer(id, Err(refusal));
            return;
        }
        let exits_before = (self.processes.exits, self.processes.last_exit);
        match self.processes.start(&plan, &self.inherited) {
            Ok(launched) => {
                let program = plan.spec.program.display().to_string();
                self.launching = Some(PendingStart {
                    id,
                    launched,
                    program,
                    exits_before,
                });
            }
            Err(error) => self.answer(id, Err(error)),
        }
    }

    /// Answers a start request once the exec has succeeded or failed.
    fn finish_launch(&mut self) {
        let Some(launching) = &self.launching else { return };
        let mut report = [PollFd::new(launching.launched.report.as_fd(), PollFlags::POLLIN)];
        if ppoll(&mut report, Some(TimeSpec::from(Duration::ZERO)), None) != Ok(1) {
            return;
        }
        let id = launching.id;
        let pid = launching.launched.pid;
        let result = match launching.launched.failure(&launching.program) {
            Some(failure) => {
                let (exits, last_exit) = launching.exits_before;
                self.processes.forget_child(pid, exits, last_exit, clock::now());
                Err(Refusal::Failed(failure))
            }
            None => Ok(pid),
        };
        self.launching = None;
        self.answer(id, result);
    }

    fn accept_daemon(&mut self) {
        while let Some(daemon) = DaemonConnection::accept(&self.socket) {
            // Each connection gets its own page: what an older daemon, stopped and continued, writes to its page has no
            // effect.
            let Ok((page, memory)) = Page::create() else {
                return;
            };
            page.carry_over(self.lease.armed);
            page.show_fence(self.lease.fencing, self.lease.fenced);
            page.set_heartbeat(self.ticks);
            if daemon.greet(memory.as_fd()).is_ok() {
                self.disconnect_daemon();
                if std::mem::take(&mut self.processes.released) {
                    // If another guard holds the directory, the next request that needs the lock reports it.
                    let _ = self.processes.lock_data_dir(None);
                }
                self.page = page;
                self.daemon = Some(daemon);
                self.processes.refresh_clean();
            }
        }
    }

    fn serve(&mut self, now: Moment) {
        while let Some(daemon) = &mut self.daemon {
            match daemon.request() {
                Ok(Some(request)) => self.handle(request.id, request.ask, now),
                Ok(None) => return,
                Err(_) => self.disconnect_daemon(),
            }
        }
    }

    fn handle(&mut self, id: u64, ask: RequestKind, now: Moment) {
        let result = match ask {
            RequestKind::ReadLease => {
                self.enforce(now);
                self.update_watchdog(now);
                Ok(0)
            }
            RequestKind::Configure(settings) => {
                self.fence_notifier.messenger = settings.messenger;
                self.watchdog.configure(settings.watchdog);
                self.update_watchdog(now);
                Ok(0)
            }
            RequestKind::Adopt(adoption) => {
                if self.waiting_start.is_some() || self.launching.is_some() || self.lease.fencing.is_some() {
                    Err(Refusal::Busy)
                } else {
                    let adopted = self.processes.adopt(adoption.pid, &adoption.data_dir);
                    adopted.map(|()| adoption.pid)
                }
            }
            RequestKind::Release => {
                self.enforce(now);
                self.release(now).map(|()| 0)
            }
            RequestKind::Signal(signal) => self.processes.signal(signal).map(|()| 0),
            RequestKind::Start(plan) => match self.may_start(&plan) {
                Ok(()) => {
                    self.waiting_start = Some((id, plan));
                    self.processes.end_all(now);
                    return;
                }
                Err(refusal) => Err(refusal),
            },
            RequestKind::KillAll => match self.processes.lock_data_dir(None) {
                Ok(()) => {
                    self.waiting_kills.push(id);
                    self.processes.end_all(now);
                    return;
                }
                Err(refusal) => Err(refusal),
            },
            RequestKind::Quit if self.watchdog.has_unstoppable() => {
                Err(Refusal::Failed(CANNOT_STOP.to_owned()))
            }
            RequestKind::Quit => {
                self.exiting = self.processes.idle() && self.lease.armed.is_none();
                if self.exiting { Ok(0) } else { Err(Refusal::InUse) }
            }
        };
        self.answer(id, result);
    }

    /// Stops controlling PostgreSQL. While the cluster is paused there is no failover, so nothing has to be killed in time.
    fn release(&mut self, now: Moment) -> Result<(), Refusal> {
        let deadline = self.lease.armed.map(|(_, deadline)| deadline);
        let bound = deadline.is_some_and(|deadline| !is_endless(deadline, now));
        if bound || self.lease.fencing.is_some() || self.processes.sweeping() {
            return Err(if bound { Refusal::InUse } else { Refusal::Busy });
        }
        self.processes.released = true;
        self.processes.release();
        Ok(())
    }

    fn may_start(&mut self, plan: &Launch) -> Result<(), Refusal> {
        if let Some(pid) = self.processes.postmaster {
            return Err(Refusal::Running(pid));
        }
        if self.waiting_start.is_some() || self.lease.fencing.is_some() {
            return Err(Refusal::Busy);
        }
        self.is_leased(plan)?;
        self.processes.lock_data_dir(Some(&plan.spec.data_dir))
    }

    /// A primary may start only with an armed deadline; without one it would never be fenced.
    fn is_leased(&self, plan: &Launch) -> Result<(), Refusal> {
        match plan.spec.epoch {
            Some(epoch) if self.lease.armed.is_none_or(|(armed, _)| armed != epoch) => {
                Err(Refusal::NotArmed(epoch))
            }
            Some(_) => self.watchdog.refusal().map(Refusal::Failed).map_or(Ok(()), Err),
            None => Ok(()),
        }
    }

    fn answer(&mut self, id: u64, result: Result<i32, Refusal>) {
        if let Some(daemon) = &mut self.daemon {
            daemon.answer(id, result);
        }
    }

    fn send_state(&mut self) {
        let state = StateMessage {
            postmaster: self.processes.postmaster,
            exits: self.processes.exits,
            last_exit: self.processes.last_exit,
            clean: self.processes.clean,
            has_many_orphans: self.processes.has_many_orphans(),
            fencing: self.lease.fencing.is_some(),
            fenced: self.lease.fenced,
            armed: self.lease.armed,
            watchdog: self.watchdog.state(),
        };
        if self
            .daemon
            .as_mut()
            .is_some_and(|daemon| daemon.send(state).is_err())
        {
            self.disconnect_daemon();
        }
    }

    /// Drops the connection and the requests that it made.
    fn disconnect_daemon(&mut self) {
        self.daemon = None;
        self.waiting_start = None;
        self.waiting_kills.clear();
        if let Some(launching) = &mut self.launching {
            launching.id = 0;
        }
    }

    fn set_timer(&mut self) {
        let at = self.lease.fence_at();
        if at == self.timer_at {
            return;
        }
        let set = match at {
            Some(at) => self.timer.set(
                Expiration::OneShot(TimeSpec::from(Duration::from_millis(at.0))),
                TimerSetTimeFlags::TFD_TIMER_ABSTIME,
            ),
            None => self.timer.unset(),
        };
        // Without the timer, only the ticks notice the deadline, at most `ACTIVE_INTERVAL_MS` late.
        if set.is_ok() {
            self.timer_at = at;
        }
    }

    fn inspect(&mut self, now: Moment) {
        if now.since(self.inspected_at) < IDLE_INTERVAL_MS {
            return;
        }
        self.inspected_at = now;
        self.processes.refresh_clean();
        let lost = self.daemon.is_none() && !self.socket.is_linked();
        if lost && self.processes.postmaster.is_some() && !self.processes.released {
            // The directory was wiped, so no daemon can find this guard again and PostgreSQL has no manager.
            self.processes.end_all(now.plus(LOST_SOCKET_MS));
        }
    }

    fn may_exit(&mut self, now: Moment) -> bool {
        let released = self.processes.released;
        let armed = self.lease.armed.is_some() && !released;
        let guarding = self.processes.postmaster.is_some() || self.processes.sweeping() || armed;
        if guarding || self.daemon.is_some() {
            self.last_needed_at = now;
        }
        let alone = !guarding && self.daemon.is_none() && !self.watchdog.has_unstoppable();
        if self.exiting {
            return true;
        }
        alone && (released || now.since(self.last_needed_at) >= IDLE_EXIT_MS || !self.socket.is_linked())
    }

    /// Waits for an event or for the next tick.
    fn wait(&mut self) {
        let signals = self.signals.as_fd();
        let mut all = std::array::from_fn::<_, 6, _>(|_| PollFd::new(signals, PollFlags::POLLIN));
        if let ([_, adopted, ..], Some(postmaster)) = (&mut all, self.processes.adopted()) {
            *adopted = PollFd::new(postmaster, PollFlags::POLLIN);
        }
        // During a fence, only the ends of processes matter.
        if let [_, _, timer, socket, daemon, launch] = &mut all
            && self.lease.fencing.is_none()
        {
            *timer = PollFd::new(self.timer.as_fd(), PollFlags::POLLIN);
            *socket = PollFd::new(self.socket.as_fd(), PollFlags::POLLIN);
            if let Some(connected) = &self.daemon {
                let events = if connected.has_output() {
                    PollFlags::POLLOUT
                } else {
                    PollFlags::empty()
                };
                *daemon = PollFd::new(connected.as_fd(), PollFlags::POLLIN | events);
            }
            if let Some(launching) = &self.launching {
                *launch = PollFd::new(launching.launched.report.as_fd(), PollFlags::POLLIN);
            }
        }
        let pause = Duration::from_millis(self.pause_ms(clock::now()));
        // The next tick checks everything, whether this was interrupted or not.
        let _ = ppoll(&mut all, Some(TimeSpec::from(pause)), None);
        // Otherwise a timer whose clock runs ahead (a preloaded fake clock) would wake the loop for ever.
        let _ = self.timer.wait();
        while let Ok(Some(signal)) = self.signals.read_signal() {
            let asked = i32::try_from(signal.ssi_signo) == Ok(Signal::SIGTERM as i32);
            self.exiting |= asked && self.processes.idle() && self.lease.armed.is_none();
        }
    }

    fn pause_ms(&self, now: Moment) -> u64 {
        match self.sweep_began_at {
            Some(since) if now.since(since) > FENCE_EXCLUSIVE_MS => LONG_SWEEP_MS,
            _ if self.processes.sweeping() => ROUND_MS,
            _ if self.fence_notifier.is_pending() => messenger::POLL_MS,
            _ if self.processes.postmaster.is_some() || self.lease.armed.is_some() => ACTIVE_INTERVAL_MS,
            _ if self.watchdog.has_unstoppable() => ACTIVE_INTERVAL_MS,
            _ => IDLE_INTERVAL_MS,
        }
    }
}
