//! The guard's side of the connection with the daemon; one daemon is connected at a time.

use super::wire::{Answer, Event, Greeting, PROTOCOL, Refusal, Request, StateMessage};
use matriarch_base::helper::{ControlSocket, LINE_LIMIT};
use nix::sys::socket::{ControlMessage, MsgFlags, sendmsg};
use std::io::{self, ErrorKind, IoSlice, Read, Write};
use std::os::fd::{AsFd, AsRawFd, BorrowedFd};
use std::os::unix::net::UnixStream;

/// The connected daemon. Nothing here blocks: output for a stopped daemon stays in the outbox.
#[derive(Debug)]
pub(super) struct DaemonConnection {
    stream: UnixStream,
    inbox: Vec<u8>,
    outbox: Vec<u8>,
    /// Answers that are not in the outbox yet.
    answers: Vec<Answer>,
    last_sent: Option<StateMessage>,
}

impl DaemonConnection {
    /// Accepts the next waiting connection of a daemon, if any.
    pub(super) fn accept(socket: &ControlSocket) -> Option<Self> {
        Some(Self {
            stream: socket.accept()?,
            inbox: Vec::new(),
            outbox: Vec::new(),
            answers: Vec::new(),
            last_sent: None,
        })
    }

    /// Sends the greeting with the descriptor of the lease page.
    pub(super) fn greet(&self, page: BorrowedFd<'_>) -> io::Result<()> {
        let greeting = Greeting {
            protocol: PROTOCOL,
            pid: nix::unistd::getpid().as_raw(),
        }
        .encode();
        let fds = [page.as_raw_fd()];
        let rights = [ControlMessage::ScmRights(&fds)];
        let parts = [IoSlice::new(&greeting)];
        sendmsg::<()>(
            self.stream.as_raw_fd(),
            &parts,
            &rights,
            MsgFlags::MSG_NOSIGNAL,
            None,
        )?;
        Ok(())
    }

    /// The next complete request; an error if the daemon has disconnected or sends invalid data.
    pub(super) fn request(&mut self) -> io::Result<Option<Request>> {
        self.fill()?;
        let Some(end) = self.inbox.iter().position(|byte| *byte == b'\n') else {
            return if self.inbox.len() > LINE_LIMIT {
                Err(ErrorKind::InvalidData.into())
            } else {
                Ok(None)
            };
        };
        let line: Vec<u8> = self.inbox.drain(..=end).collect();
        if self.inbox.is_empty() {
            self.inbox = Vec::new();
        }
        Ok(Some(serde_json::from_slice(&line)?))
    }

    fn fill(&mut self) -> io::Result<()> {
        let mut bytes = [0; 4096];
        while self.inbox.len() <= LINE_LIMIT {
            match self.stream.read(&mut bytes) {
                Ok(0) if self.inbox.contains(&b'\n') => return Ok(()),
                Ok(0) => return Err(ErrorKind::UnexpectedEof.into()),
                Ok(length) => self.inbox.extend(bytes.iter().take(length)),
                Err(error) if error.kind() == ErrorKind::WouldBlock => return Ok(()),
                Err(error) if error.kind() == ErrorKind::Interrupted => {}
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }

    /// Answers a request, with the next state that is sent.
    pub(super) fn answer(&mut self, id: u64, result: Result<i32, Refusal>) {
        self.answers.push(Answer { id, result });
    }

    /// Sends the state if it has changed, then the answers: a daemon that has an answer has seen its effect. An error if the
    /// daemon has disconnected.
    pub(super) fn send(&mut self, state: StateMessage) -> io::Result<()> {
        if !self.last_sent.is_some_and(|known| known.is_equivalent(&state)) && !self.has_output() {
            self.queue(&Event::State(state));
            self.last_sent = Some(state);
        }
        for answer in std::mem::take(&mut self.answers) {
            self.queue(&Event::Answer(answer));
        }
        self.flush()
    }

    /// Appends an event to the outbox.
    fn queue(&mut self, event: &Event) {
        if serde_json::to_writer(&mut self.outbox, event).is_ok() {
            self.outbox.push(b'\n');
        }
    }

    /// Sends as much of the outbox as the socket accepts; an error if the daemon has disconnected.
    fn flush(&mut self) -> io::Result<()> {
        while !self.outbox.is_empty() {
            match self.stream.write(&self.outbox) {
                Ok(length) => drop(self.outbox.drain(..length)),
                Err(error) if error.kind() == ErrorKind::WouldBlock => return Ok(()),
                Err(error) if error.kind() == ErrorKind::Interrupted => {}
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }

    /// Whether the outbox holds unsent data.
    pub(super) fn has_output(&self) -> bool {
        !self.outbox.is_empty()
    }
}

impl AsFd for DaemonConnection {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.stream.as_fd()
    }
}
