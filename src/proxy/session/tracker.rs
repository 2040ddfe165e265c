//! Tracks one session by the messages in both directions.

use super::answers::{AnswerReader, Message, Progress, SECRET};
use super::backend::BackendState;
use super::description::describe;
use super::frame::{Framer, Piece, ProtocolViolation, push_message};
use super::key::BackendKey;
use super::marks::{Fixed, Marks};
use super::notice;
use super::queue::{Queue, Request};
use super::requests::Requests;
use super::state::SessionState;

/// The setting that the SQL parser assumes to be on.
const STRINGS: &[u8] = b"standard_conforming_strings";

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
    let (mut all, mut from) = (Vec::with_capacity(bytes.len() + 64), 0);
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
    /// The remaining bytes are the server's final error to an idle session, not the answer to a request.
    pub final_error: bool,
}

/// Whether the next completion may be forwarded.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Doubt {
    #[default]
    None,
    /// No: the server has cancelled the wait for a standby.
    Warned,
    /// Only if it is an error: a cancel request was delivered.
    Cancelled,
    /// A completion is being held back.
    Held,
}

/// Tracks one session: the client's requests, and what the connection to its server has become by them.
#[derive(Debug)]
pub struct SessionTracker {
    pub(super) startup: Box<[u8]>,
    /// The key that the client got in place of the server's.
    client_key: Option<BackendKey>,
    pub(super) from_client: Framer,
    pub(super) queue: Queue,
    /// `None` if the client's SQL is not read.
    pub(super) requests: Option<Box<Requests>>,
    /// The client has sent Terminate.
    terminated: bool,
    pub(super) from_server: AnswerReader,
    pub(super) server: BackendState,
    /// The server has sent an error since the last ReadyForQuery. It may be the final one.
    pub(super) last_is_error: bool,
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

    /// Processes bytes from the client, split anywhere, before they are forwarded. The returned messages have to be inserted.
    ///
    /// # Errors
    /// The bytes violate PostgreSQL's protocol; the rest of the stream cannot be parsed.
    pub fn frontend(&mut self, bytes: &[u8]) -> Result<Vec<Insertion>, ProtocolViolation> {
        let (mut at, mut insertions) = (0, Vec::new());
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
            Some(requests) => requests.end(kind, &mut self.server),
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
                return question.filter(|_| is_followed);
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
        let (mut stop, mut held, mut final_error) = (None, self.doubt == Doubt::Held, false);
        if held {
            stop = Some(0);
        }
        loop {
            if stop.is_none()
                && let Some(kind) = self.from_server.upcoming(bytes, &progress)
            {
                let doubted = matches!(self.doubt, Doubt::Warned | Doubt::Cancelled);
                if doubted && matches!(kind, b'C' | b'Z') {
                    self.doubt = Doubt::Held;
                    (stop, held) = (Some(progress.kept()), true);
                } else if kind == b'E' && self.requests.is_some() && self.is_quiescent() {
                    (stop, final_error) = (Some(progress.kept()), true);
                }
            }
            if let Some(kind @ (b'1' | b'3' | b'E')) = self.from_server.upcoming(bytes, &progress) {
                self.from_server.hides_next = self.answers_proxy(kind);
            }
            match self.from_server.next(bytes, &mut progress)? {
                Some(Message::ForClient(kind, body)) => self.server_message(kind, &body)?,
                Some(Message::Description(parse, types)) => self.described(&parse, Some(types)),
                None => {
                    let length = progress.kept();
                    return Ok(Forward {
                        length,
                        now: stop.unwrap_or(length),
                        held,
                        final_error,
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
        if let (Some(pooling), b'C' | b's' | b'E') = (&mut self.server.pooling, kind) {
            pooling.awaits_execution = false;
        }
        match kind {
            b'Z' => return self.ready(body),
            b'K' => {
                let key = BackendKey::of(body).ok_or(ProtocolViolation)?;
                self.client_key = Some(key.issue(&self.from_server.secret));
                self.server.key = Some(key);
            }
            b'S' => {
                if self.server.parameters.report(body).is_none() {
                    self.queue.lose();
                }
                self.parameter_reported(body);
                let strings = self.server.parameters.get(STRINGS);
                if self.requests.is_some() && strings.is_some_and(|value| value != b"on") {
                    self.server.marks.add(Fixed::Unreadable);
                }
            }
            b'N' if self.doubt != Doubt::Held && notice::gave_up_waiting(body) => self.doubt = Doubt::Warned,
            b'1' | b'3' if self.queue.is_next_inserted() => self.inserted_completed(),
            b'1' => match self.queue.parsed() {
                Some(parse) if parse.is_empty() => self.server.parsed(&parse, None),
                Some(parse) => self.from_server.expect_description(parse),
                None => self.server.parsed(&[0], None),
            },
            b'3' => {
                if let Some(name) = self.queue.closed() {
                    self.server.closed(&name);
                }
            }
            b'C' => {
                if let Some(requests) = &mut self.requests {
                    requests.done();
                }
                self.command_completed(body);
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
                    self.described(&parse, None);
                }
            }
            b'G' => self.queue.copy_in(),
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
        if self.server.status.is_some() && self.queue.ready() {
            self.server.closed(b"");
        }
        self.server.status = Some(*status);
        self.last_is_error = false;
        if let (Some(pooling), b'I') = (&mut self.server.pooling, status) {
            pooling.transaction_ended();
            pooling.pipelined = match self.queue.is_empty() {
                true => 0,
                false => pooling.pipelined.saturating_add(1),
            };
        }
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

    /// Whether a request is unanswered, or its commit unconfirmed: it may have been committed.
    pub fn has_pending_request(&self) -> bool {
        self.doubt != Doubt::None || !self.queue.is_empty()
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

    /// What the client relies on, if its server cannot be asked. At another server that has it, the client does not notice the
    /// change. Custom parameters often decide which rows a client sees, so their values are never taken from the client's SQL.
    ///
    /// # Errors
    /// The reason why the session cannot be moved.
    pub fn movable(&self) -> Result<SessionState, Fixed> {
        let session = self.movable_unless(self.server.marks)?;
        if session.has_custom_parameters() {
            return Err(Fixed::Custom);
        }
        Ok(session)
    }

    /// The same for a session whose server will be queried for its state; the server's answer then replaces what was tracked.
    ///
    /// # Errors
    /// The reason why the session cannot be moved, whatever the server answers.
    pub fn movable_if_examined(&self) -> Result<SessionState, Fixed> {
        self.movable_unless(self.server.marks.unlisted())
    }

    fn movable_unless(&self, marks: Marks) -> Result<SessionState, Fixed> {
        if self.requests.is_none() {
            return Err(Fixed::NotFollowed);
        }
        if let Some(why) = marks.first() {
            return Err(why);
        }
        if self.queue.is_lost() {
            return Err(Fixed::Lost);
        }
        if !self.is_idle() || self.doubt != Doubt::None {
            return Err(Fixed::Busy);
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
        let differs = server.parameters != self.server.parameters;
        for (name, value) in server.parameters.iter().take_while(|_| differs) {
            if self.server.parameters.get(name) != Some(value) {
                push_message(&mut news, b'S', &[name, &[0], value, &[0]]);
            }
        }
        self.from_server = AnswerReader::new(self.from_server.secret);
        // The old server's closing error says nothing of the new one's.
        self.last_is_error = false;
        let old = std::mem::replace(&mut self.server, server);
        self.server.inherit(old);
        if let Some(requests) = &mut self.requests {
            // The old server's final error does not answer any request.
            requests.settle(&mut self.server);
        }
        news
    }
}

#[cfg(test)]
#[path = "tracker_test.rs"]
mod tests;
