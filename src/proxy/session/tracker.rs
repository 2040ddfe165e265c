//! Tracks one session by the messages in both directions.

use super::answers::{AnswerReader, Message, Progress, SECRET};
use super::backend::BackendState;
use super::commits::Commits;
use super::description::describe;
use super::frame::{Framer, Piece, ProtocolViolation, push_message};
use super::key::BackendKey;
use super::marks::Fixed;
use super::notice;
use super::queue::{Queue, Request};
use super::requests::Requests;
use super::state::{SessionState, is_readable};

/// The setting that the SQL parser assumes to be on.
const STRINGS: &[u8] = b"standard_conforming_strings";
/// What a server reports in a session whose commits keep waiting for a standby when they are canceled.
const COMMIT_HOLD: &[u8] = b"matriarch.commit_hold";

/// A message that the proxy inserts after a message of the client.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Insertion {
    /// The offset in the client's bytes.
    pub at: usize,
    /// The complete message.
    pub message: Vec<u8>,
}

/// The client's bytes with the proxy's messages inserted.
pub fn with_insertions(bytes: &[u8], insertions: &[Insertion]) -> Vec<u8> {
    let mut all = Vec::with_capacity(bytes.len() + 64);
    let mut from = 0;
    for Insertion { at, message } in insertions {
        all.extend_from_slice(bytes.get(from..*at).unwrap_or_default());
        all.extend_from_slice(message);
        from = *at;
    }
    all.extend_from_slice(bytes.get(from..).unwrap_or_default());
    all
}

/// How much of the server's bytes may be forwarded to the client now.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Forward {
    /// The number of bytes left after answers to the proxy's own messages were removed.
    pub length: usize,
    /// The number of bytes that may be forwarded now; ends at a message boundary unless it is all of them.
    pub now: usize,
    /// The remaining bytes may report a commit that is on no standby. They must not be passed to the tracker again.
    pub held: bool,
}

/// Whether the next completion may be forwarded.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Doubt {
    #[default]
    None,
    /// No: the server has cancelled the wait for a standby, or may have.
    Warned,
    /// Only if it is an error: a cancel request was delivered.
    Cancelled,
    /// A completion is being held back.
    Held,
}

/// Tracks one session: the client's requests, and what the connection to its server has become by them.
#[derive(Debug)]
pub struct SessionTracker {
    startup: Box<[u8]>,
    /// The key that the client got in place of the server's.
    client_key: Option<BackendKey>,
    from_client: Framer,
    queue: Queue,
    /// `None` if the client's SQL is not read.
    requests: Option<Box<Requests>>,
    /// The client has sent Terminate.
    terminated: bool,
    from_server: AnswerReader,
    server: BackendState,
    /// The server has sent an error since the last ReadyForQuery. It may be the final one.
    last_is_error: bool,
    doubt: Doubt,
}

impl SessionTracker {
    /// Starts after the client's StartupMessage, which has to be complete. The secret replaces the server's in the client's
    /// cancel key.
    pub fn new(startup: &[u8], secret: [u8; SECRET]) -> Self {
        Self {
            startup: startup.into(),
            client_key: None,
            from_client: Framer::default(),
            queue: Queue::default(),
            requests: None,
            terminated: false,
            from_server: AnswerReader::new(secret),
            server: BackendState::default(),
            last_is_error: false,
            doubt: Doubt::None,
        }
    }

    /// Also reads the client's SQL, so that the session can be moved. Has to be called at the beginning.
    pub fn follow_text(&mut self) {
        self.requests = Some(Box::default());
    }

    /// Whether `pg_cancel_backend` can end a commit's wait for a standby. The session may hide the warning, which is the only trace.
    fn lacks_commit_hold(&self) -> bool {
        self.requests.is_some() && self.is_ready() && self.server.parameters.get(COMMIT_HOLD).is_none()
    }

    /// Whether the next completion may be that of such a commit.
    fn may_hide_cancel(&self) -> bool {
        !self.last_is_error && self.may_have_committed() && self.lacks_commit_hold()
    }

    /// Processes bytes from the client, split anywhere, before they are forwarded. The returned messages have to be inserted.
    ///
    /// # Errors
    /// The bytes violate PostgreSQL's protocol; the rest of the stream cannot be parsed.
    pub fn frontend(&mut self, bytes: &[u8]) -> Result<Vec<Insertion>, ProtocolViolation> {
        let mut at = 0;
        let mut insertions = Vec::new();
        while let Some(piece) = self.from_client.next(bytes, &mut at)? {
            match piece {
                Piece::Head { kind, .. } => {
                    if !b"BCDEFHPQSXcdfp".contains(&kind) {
                        return Err(ProtocolViolation);
                    }
                    if let Some(requests) = &mut self.requests {
                        requests.begin(kind);
                    }
                }
                Piece::Body(range) => {
                    if let Some(requests) = &mut self.requests
                        && let Some((kind, part)) = self.from_client.kind().zip(bytes.get(range))
                    {
                        requests.take(kind, part);
                    }
                }
                Piece::End { kind } => {
                    if let Some(message) = self.client_message(kind) {
                        insertions.push(Insertion { at, message });
                    }
                }
            }
        }
        Ok(insertions)
    }

    /// Processes a complete message of the client. Returns the message that the proxy inserts after it.
    fn client_message(&mut self, kind: u8) -> Option<Vec<u8>> {
        let asked = match &mut self.requests {
            Some(requests) => {
                let is_parsing = self.queue.is_parsing() || self.from_server.expects_description();
                requests.end(kind, &mut self.server, is_parsing)
            }
            None => None,
        };
        match kind {
            b'Q' | b'F' => {
                if !self.last_is_error && !self.from_server.expects_description() {
                    self.queue.waive_sync();
                }
                self.queue.ask(Request::Query);
            }
            b'S' => {
                self.queue.ask(Request::Sync);
            }
            b'P' => {
                let asked = asked.unwrap_or(Request::Parse(None));
                let name = match &asked {
                    Request::Parse(Some(parse)) => super::frame::split_string(parse).map(|(name, _)| name),
                    _ => None,
                };
                let question = name.map(describe);
                let is_followed = self.queue.ask(asked);
                return if is_followed { question } else { None };
            }
            b'C' => {
                self.queue.ask(asked.unwrap_or(Request::Close(None)));
            }
            b'B' | b'D' | b'E' => self.queue.begin_step(),
            b'c' | b'f' => self.queue.copied(),
            b'X' => self.terminated = true,
            _ => {}
        }
        None
    }

    /// Processes bytes from the server, split anywhere. Replaces the secret in BackendKeyData and removes answers to the proxy's
    /// own messages.
    ///
    /// # Errors
    /// As [`Self::frontend`].
    pub fn backend(&mut self, bytes: &mut [u8]) -> Result<Forward, ProtocolViolation> {
        let mut progress = Progress::default();
        let mut stop = None;
        let mut held = self.doubt == Doubt::Held;
        if held {
            stop = Some(0);
        }
        loop {
            if stop.is_none()
                && let Some(kind) = self.from_server.upcoming(bytes, &progress)
            {
                let doubted = matches!(self.doubt, Doubt::Warned | Doubt::Cancelled);
                if matches!(kind, b'C' | b'Z') && (doubted || self.may_hide_cancel()) {
                    self.doubt = Doubt::Held;
                    stop = Some(progress.kept());
                    held = true;
                }
            }
            match self.from_server.next(bytes, &mut progress)? {
                Some(Message::ForClient(kind, body)) => self.server_message(kind, &body)?,
                Some(Message::Description(parse, types)) => self.server.parsed(&parse, Some(types)),
                None => {
                    let length = progress.kept();
                    return Ok(Forward {
                        length,
                        now: stop.unwrap_or(length),
                        held,
                    });
                }
            }
        }
    }

    /// Processes a complete message of the server. `body` is empty unless the kind is read.
    fn server_message(&mut self, kind: u8, body: &[u8]) -> Result<(), ProtocolViolation> {
        if b"2TnCIs".contains(&kind) {
            self.queue.end_step();
        }
        match kind {
            b'Z' => return self.ready(body),
            b'K' => {
                let key = BackendKey::of(body).ok_or(ProtocolViolation)?;
                self.client_key = Some(key.issue(&self.from_server.secret));
                self.server.key = Some(key);
            }
            b'S' => {
                let encoding = body
                    .strip_prefix(b"client_encoding\0")
                    .and_then(|value| value.strip_suffix(&[0]));
                let is_recoded =
                    encoding.is_some() && encoding != self.server.parameters.get(b"client_encoding");
                if self.server.parameters.report(body).is_none() {
                    self.queue.lose();
                }
                let strings = self.server.parameters.get(STRINGS);
                if strings.is_some_and(|value| value != b"on") || (is_recoded && !self.server.is_ascii()) {
                    self.server.marks.add(Fixed::Unreadable);
                }
            }
            b'N' if self.doubt != Doubt::Held && notice::gave_up_waiting(body) => self.doubt = Doubt::Warned,
            b'1' => match self.queue.parsed() {
                Some(parse) if parse.is_empty() => self.server.parsed(&parse, None),
                Some(parse) => self.from_server.expect_description(parse),
                None => {}
            },
            b'3' => {
                if let Some(name) = self.queue.closed() {
                    self.server.closed(&name);
                }
            }
            b'C' => {
                if body.starts_with(b"PREPARE TRANSACTION")
                    && self.doubt == Doubt::None
                    && self.lacks_commit_hold()
                {
                    self.doubt = Doubt::Warned;
                }
                self.server.completed(body);
            }
            b'E' => {
                self.last_is_error = true;
                self.queue.copied();
                if self.doubt == Doubt::Cancelled {
                    self.doubt = Doubt::None;
                }
                if let Some(requests) = &mut self.requests {
                    requests.failed();
                }
                if let Some(parse) = self.from_server.give_up_description() {
                    self.server.parsed(&parse, None);
                }
            }
            b'G' => {
                self.queue.copy_in();
                if let Some(requests) = &mut self.requests {
                    requests.commits.copy_in();
                }
            }
            b'W' => self.queue.lose(),
            _ => {}
        }
        Ok(())
    }

    fn ready(&mut self, body: &[u8]) -> Result<(), ProtocolViolation> {
        let [status @ (b'I' | b'T' | b'E')] = body else {
            return Err(ProtocolViolation);
        };
        // The first ReadyForQuery ends the log-in and answers no request in the queue.
        if self.server.status.is_some() {
            self.queue.ready();
        }
        self.server.status = Some(*status);
        self.last_is_error = false;
        if self.is_quiescent()
            && let Some(requests) = &mut self.requests
        {
            requests.settle(&mut self.server);
        }
        Ok(())
    }

    /// Whether everything is answered and no transaction is open.
    fn is_quiescent(&self) -> bool {
        self.server.status == Some(b'I') && self.queue.is_empty()
    }

    /// Records that a cancel request was delivered to the server. The next completion is then in doubt, since the client may have
    /// turned the warning off.
    pub fn cancel_sent(&mut self) {
        if self.doubt == Doubt::None && !self.is_quiescent() {
            self.doubt = Doubt::Cancelled;
        }
    }

    /// Records that the held completion is replicated and goes to the client.
    pub fn commit_confirmed(&mut self) {
        self.doubt = Doubt::None;
    }

    /// The key that the client shows in its cancel requests, and the server's own, which it stands for.
    pub fn keys(&self) -> Option<(&BackendKey, &BackendKey)> {
        self.client_key.as_ref().zip(self.server.key.as_ref())
    }

    /// Whether the log-in is complete: the first ReadyForQuery has arrived.
    pub fn is_ready(&self) -> bool {
        self.server.status.is_some()
    }

    /// Whether a request is unanswered, or its commit unconfirmed.
    pub fn has_pending_request(&self) -> bool {
        self.doubt != Doubt::None || !self.queue.is_empty()
    }

    /// Records that the client has been sent all bytes of the server so far.
    pub fn answers_delivered(&mut self) {
        if !self.has_pending_request()
            && let Some(requests) = &mut self.requests
        {
            requests.commits = Commits::new(matches!(self.server.status, Some(b'T' | b'E')));
        }
    }

    /// Whether a request whose answer has not been delivered can have committed a transaction.
    pub fn may_have_committed(&self) -> bool {
        match &self.requests {
            Some(requests) if is_readable(&self.server.parameters) => requests.commits.may_have_committed(),
            _ => true,
        }
    }

    /// Whether the client would know, if the server closed now, that the session is over and how its last request ended.
    pub fn client_knows_end(&self) -> bool {
        (self.last_is_error || self.terminated) && self.doubt == Doubt::None
    }

    /// Whether the client has sent Terminate, which ends the session whatever the server does.
    pub fn has_terminated(&self) -> bool {
        self.terminated
    }

    /// Whether everything is answered, no transaction is open and no message is incomplete.
    pub fn is_idle(&self) -> bool {
        self.is_quiescent() && self.from_client.at_boundary() && self.is_at_boundary()
    }

    /// Whether the server's bytes end with a complete message, so that another one can follow.
    pub fn is_at_boundary(&self) -> bool {
        self.from_server.at_boundary()
    }

    /// The part of the session's state that is known without asking its server. An [`Examination`](super::Examination) completes it.
    ///
    /// # Errors
    /// The reason why the session cannot be moved, whatever the server answers.
    pub fn movable(&self) -> Result<SessionState, Fixed> {
        if self.requests.is_none() {
            return Err(Fixed::NotFollowed);
        }
        if let Some(why) = self.server.marks.first() {
            return Err(why);
        }
        if self.queue.is_lost() {
            return Err(Fixed::Lost);
        }
        if !self.is_idle() || self.doubt != Doubt::None {
            return Err(Fixed::Busy);
        }
        // The server has terminated the session.
        if self.last_is_error {
            return Err(Fixed::NotExamined);
        }
        SessionState::of(&self.startup, &self.server)
    }

    /// The client's StartupMessage.
    pub fn startup(&self) -> &[u8] {
        &self.startup
    }

    /// Continues the session at another connection, which has everything that the client relies on. Returns what the client has to be
    /// told: another version.
    #[must_use]
    pub fn landed(&mut self, server: BackendState) -> Vec<u8> {
        let mut news = Vec::new();
        if server.parameters != self.server.parameters {
            for (name, value) in server.parameters.iter() {
                // A parameter that the client does not know stays unknown to it.
                if self
                    .server
                    .parameters
                    .get(name)
                    .is_some_and(|known| known != value)
                {
                    push_message(&mut news, b'S', &[name, &[0], value, &[0]]);
                }
            }
        }
        self.server = server;
        news
    }
}

#[cfg(test)]
#[path = "tracker_test.rs"]
mod tests;
