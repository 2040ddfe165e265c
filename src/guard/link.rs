//! The daemon's background task: it keeps a guard connected, forwards requests and publishes the guard's state.

use super::Exit;
use super::handle::{GuardOptions, Shared};
use super::page::Page;
use super::wire::{Answer, Event, Greeting, NAMES, PROTOCOL, Request, RequestKind, StateMessage};
use super::{GuardError, GuardState};
use matriarch_base::helper::{self, Channel};
use std::collections::HashMap;
use std::ffi::OsStr;
use std::io::{self, ErrorKind};
use std::os::fd::{AsFd, OwnedFd};
use std::sync::Arc;
use std::time::Duration;
use tokio::io::Interest;
use tokio::net::UnixStream;
use tokio::sync::{mpsc, oneshot, watch};
use tracing::{info, warn};

/// Timeout in milliseconds from the first connection attempt to the guard's state: a running guard answers at once, a new
/// one needs a fork and an exec.
const ATTACH_MS: u64 = 5000;
/// The time between two attempts to connect to a guard, in milliseconds.
const RETRY_MS: u64 = 200;
/// A guard that does not accept a request within this time counts as lost.
const SEND_TIMEOUT: Duration = Duration::from_secs(2);

/// A request and the channel for its answer.
#[derive(Debug)]
pub(super) struct Call {
    pub(super) ask: RequestKind,
    pub(super) answer: oneshot::Sender<Result<i32, GuardError>>,
}

/// Connects to a guard, then keeps the connection in a task that ends when all handles are dropped or the guard was asked to
/// quit.
pub(super) async fn begin(
    options: GuardOptions,
    shared: Arc<Shared>,
    calls: mpsc::Receiver<Call>,
) -> Result<watch::Receiver<GuardState>, GuardError> {
    let (state, watched) = watch::channel(GuardState::default());
    let mut link = Link {
        options,
        shared,
        calls,
        state,
        pid: 0,
        exits_before: 0,
        is_stopping: false,
    };
    let line = link.connect().await?;
    tokio::spawn(async move { link.run(line).await });
    Ok(watched)
}

struct Link {
    options: GuardOptions,
    shared: Arc<Shared>,
    calls: mpsc::Receiver<Call>,
    state: watch::Sender<GuardState>,
    /// The process id of the last connected guard.
    pid: i32,
    /// The number of postmaster exits under earlier guards.
    exits_before: u64,
    /// Whether the daemon has asked the present postmaster to shut down.
    is_stopping: bool,
}

/// Why a connection ended.
enum EndReason {
    Broken(io::Error),
    Finished,
}

impl Link {
    async fn run(mut self, mut line: Channel) {
        loop {
            let over = self.serve(line).await;
            self.shared.disconnect();
            self.state.send_modify(|state| state.connected = false);
            match over {
                EndReason::Finished => return,
                EndReason::Broken(error) => warn!("lost the connection to the guard: {error}"),
            }
            line = loop {
                match self.connect().await {
                    Ok(line) => break line,
                    Err(error) => warn!("cannot manage PostgreSQL without the guard process: {error}"),
                }
                if !self.refuse_calls_for(Duration::from_millis(RETRY_MS)).await {
                    return;
                }
            };
        }
    }

    /// Forwards requests and events until the connection breaks.
    async fn serve(&mut self, mut line: Channel) -> EndReason {
        let mut open: HashMap<u64, oneshot::Sender<Result<i32, GuardError>>> = HashMap::new();
        let mut last = 0;
        let mut quitting = None;
        loop {
            tokio::select! {
                call = self.calls.recv() => {
                    let Some(Call { ask, answer }) = call else { return EndReason::Finished };
                    last += 1;
                    match ask {
                        RequestKind::Quit => quitting = Some(last),
                        RequestKind::Signal(libc::SIGTERM | libc::SIGINT | libc::SIGQUIT) => self.is_stopping = true,
                        RequestKind::Start(_) | RequestKind::Adopt(_) => self.is_stopping = false,
                        _ => {}
                    }
                    if let Err(error) = line.send(&Request { id: last, ask }, SEND_TIMEOUT).await {
                        return EndReason::Broken(error);
                    }
                    open.insert(last, answer);
                }
                event = line.receive() => match event {
                    Ok(Event::State(message)) => self.publish(message),
                    Ok(Event::Answer(Answer { id, result })) => {
                        let quit = quitting == Some(id) && result.is_ok();
                        if let Some(answer) = open.remove(&id) {
                            let _ = answer.send(result.map_err(|why| GuardError::Refused(why.to_string())));
                        }
                        if quit {
                            return EndReason::Finished;
                        }
                    }
                    Err(error) => return EndReason::Broken(error),
                },
            }
        }
    }

    /// Refuses requests while no guard is connected; returns false when all handles are dropped.
    async fn refuse_calls_for(&mut self, time: Duration) -> bool {
        let pause = tokio::time::sleep(time);
        tokio::pin!(pause);
        loop {
            tokio::select! {
                () = &mut pause => return true,
                call = self.calls.recv() => match call {
                    Some(call) => drop(call.answer.send(Err(GuardError::Absent))),
                    None => return false,
                },
            }
        }
    }

    fn publish(&self, message: StateMessage) {
        let exits = self.exits_before + message.exits;
        self.state.send_modify(|state| {
            let died_with_guard = state.last_exit.take();
            *state = GuardState {
                connected: true,
                postmaster: message.postmaster,
                exits,
                failures: state.failures
                    + u64::from(state.connected && exits > state.exits && !self.is_stopping),
                last_exit: message.last_exit.map(super::state::exit_of).or(died_with_guard),
                clean: message.clean,
                has_many_orphans: message.has_many_orphans,
                fencing: message.fencing,
                fenced: message.fenced.max(state.fenced),
                armed: message.armed,
                watchdog: message.watchdog,
            };
        });
    }

    /// Connects to a guard, spawning one if necessary, and takes its lease page and first state.
    async fn connect(&mut self) -> Result<Channel, GuardError> {
        let limit = Duration::from_millis(ATTACH_MS);
        match tokio::time::timeout(limit, self.try_connect()).await {
            Ok(done) => done,
            Err(_) => Err(GuardError::TimedOut {
                what: "attach",
                ms: ATTACH_MS,
            }),
        }
    }

    async fn try_connect(&mut self) -> Result<Channel, GuardError> {
        let stream = match helper::connect(&self.options.dir, NAMES).await {
            Ok(stream) => stream,
            Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::ConnectionRefused) => {
                self.spawn().await?;
                helper::connect(&self.options.dir, NAMES)
                    .await
                    .map_err(|error| self.unusable(&error))?
            }
            Err(error) => return Err(self.unusable(&error)),
        };
        let (greeting, memory) = greet(&stream).await.map_err(|error| self.unusable(&error))?;
        if greeting.protocol != PROTOCOL {
            return Err(GuardError::Unusable(format!(
                "the guard (pid {}) uses protocol version {}, but this binary uses version {PROTOCOL}. Hint: stop PostgreSQL with \
                 the Matriarch version that started it, or run that version",
                greeting.pid, greeting.protocol
            )));
        }
        let page = Page::open(memory.as_fd()).map_err(|error| self.unusable(&error))?;
        let mut line = Channel::new(stream);
        let message = match line.receive().await {
            Ok(Event::State(message)) => message,
            Ok(Event::Answer(_)) => return Err(GuardError::Lost),
            Err(error) => return Err(self.unusable(&error)),
        };
        self.replace_guard(greeting.pid);
        self.shared.connect(page, greeting.pid);
        self.publish(message);
        Ok(line)
    }

    /// Takes over from the previous guard: the new one counts exits from zero, and what ran under the previous one has ended
    /// with it.
    fn replace_guard(&mut self, pid: i32) {
        if self.pid != 0 && self.pid != pid {
            self.state.send_modify(|state| {
                if state.postmaster.take().is_some() {
                    state.exits += 1;
                    state.last_exit = Some(Exit::GuardDied);
                }
                self.exits_before = state.exits;
            });
        }
        self.pid = pid;
    }

    async fn spawn(&self) -> Result<(), GuardError> {
        let GuardOptions { dir, data_dir, exe } = &self.options;
        let mut arguments = vec![OsStr::new("guard"), OsStr::new("--dir"), dir.as_os_str()];
        if let Some(data_dir) = data_dir {
            arguments.extend([OsStr::new("--data-dir"), data_dir.as_os_str()]);
        }
        let spawned = helper::spawn(exe, &arguments).await;
        if spawned.map_err(|why| GuardError::Unusable(why.to_string()))? {
            info!(
                "started the guard process (PostgreSQL supervisor) in {}",
                dir.display()
            );
        }
        Ok(())
    }

    fn unusable(&self, error: &io::Error) -> GuardError {
        GuardError::Unusable(format!(
            "could not use the guard in {}: {error}",
            self.options.dir.display()
        ))
    }
}

/// Receives the greeting and the descriptor of the lease page that comes with it.
async fn greet(stream: &UnixStream) -> io::Result<(Greeting, OwnedFd)> {
    let mut bytes = [0; Greeting::BYTES];
    let receive = || matriarch_base::sys::receive_with_fd(stream.as_fd(), &mut bytes);
    let (length, memory) = stream.async_io(Interest::READABLE, receive).await?;
    let greeting = bytes.get(..length).and_then(Greeting::decode);
    let greeting =
        greeting.ok_or_else(|| io::Error::new(ErrorKind::InvalidData, "invalid greeting message"))?;
    let memory = memory.ok_or_else(|| {
        io::Error::new(
            ErrorKind::InvalidData,
            "the guard did not send its shared memory segment",
        )
    })?;
    Ok((greeting, memory))
}
