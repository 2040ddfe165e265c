//! Prepares the statements of a pooled session on its current connection when the client first refers to them.
//!
//! ```text
//!  the client sends             the proxy sends before it
//!  Bind or Describe             Parse with the original parameter types, and Describe; it waits for the answer
//!  DEALLOCATE, or Parse again   an empty statement of that name, so that the server reacts as usual
//! ```
//!
//! Names are not changed, since a connection only ever has the statements of one session. If the statement now has other columns, it
//! is not executed, and the client gets the error that PostgreSQL raises in this case.

use super::description::{Description, describe};
use super::final_error::error;
use super::frame::{ProtocolViolation, push_message, split_string};
use super::queue::{Inserted, Request};
use super::reader::{Change, Reader, Reading};
use super::tracker::{SessionTracker, with_insertions};

/// How much of a message is searched for names, in bytes.
const PREFIX: usize = 8 << 10;
/// The end of the Parse message of a placeholder: no text, and one parameter of type `internal`, so that EXECUTE fails.
const PLACEHOLDER: [u8; 8] = [0, 0, 0, 1, 0, 0, 0x08, 0xe9];

/// The progress with the client's next message.
#[derive(Debug, Default)]
pub(super) struct Restoration {
    /// The server was asked to send the responses that it has buffered.
    is_flushed: bool,
    /// The description that arrives next is that of a restored statement.
    is_described: bool,
    /// It had other columns.
    has_changed: bool,
    /// The proxy has sent an error in place of the server's next one.
    hides_error: bool,
}

fn read(text: &[u8]) -> Reading {
    let mut reader = Reader::default();
    reader.read(text);
    reader.finish()
}

impl SessionTracker {
    /// Whether the client's bytes have to go through [`Self::forward`] instead of [`Self::frontend`].
    pub fn has_absent_statements(&self) -> bool {
        self.server.has_absent()
    }

    /// Moves the client's bytes from `inbox` to `to_server`, up to a message that has to wait for more bytes from either side.
    ///
    /// # Errors
    /// As [`Self::frontend`].
    pub fn forward(
        &mut self,
        inbox: &mut Vec<u8>,
        to_server: &mut Vec<u8>,
        to_client: &mut Vec<u8>,
    ) -> Result<(), ProtocolViolation> {
        let mut rest = inbox.as_slice();
        while !rest.is_empty() {
            let length = if !self.server.has_absent() {
                rest.len()
            } else if !self.from_client.at_boundary() {
                self.from_client.remaining().max(1)
            } else if let Some(([kind, length @ ..], after)) = rest.split_first_chunk::<5>()
                && let Ok(length) = usize::try_from(u32::from_be_bytes(*length).saturating_sub(4))
                && let Some(body) = after.get(..length.min(PREFIX))
                && self.precede(*kind, body, to_server, to_client)
            {
                5 + length
            } else {
                break;
            };
            let (now, later) = rest.split_at(length.min(rest.len()));
            to_server.extend(with_insertions(now, &self.frontend(now)?));
            self.restoration(|it| it.is_flushed = false);
            rest = later;
        }
        if rest.len() < inbox.len() {
            *inbox = rest.to_vec();
        }
        Ok(())
    }

    fn restoration<T: Default>(&mut self, with: impl FnOnce(&mut Restoration) -> T) -> T {
        self.server
            .pooling
            .as_mut()
            .map(|pooling| with(&mut pooling.restoration))
            .unwrap_or_default()
    }

    /// Inserts what must precede a message. Returns whether the message may follow now.
    fn precede(&mut self, kind: u8, body: &[u8], to_server: &mut Vec<u8>, to_client: &mut Vec<u8>) -> bool {
        let mut strings = body.split(|byte| *byte == 0);
        let (first, second) = (
            strings.next().unwrap_or_default(),
            strings.next().unwrap_or_default(),
        );
        if (kind == b'Q' || kind == b'P' && first.is_empty()) && self.server.absent(b"").is_some() {
            self.server.closed(b"");
        }
        // After an error the server ignores everything up to the next Sync.
        if self.queue.is_lost() || self.last_is_error && !self.queue.awaits_ready() {
            return true;
        }
        if !self.queue.has_room() {
            return self.await_responses(to_server);
        }
        match (kind, first) {
            (b'B', _) => return self.restore(second, to_server, to_client),
            (b'D', [b'S', name @ ..]) => return self.restore(name, to_server, to_client),
            (b'Q', text) => self.precede_text(text, to_server),
            (b'P', name) => {
                // Otherwise a request in progress may remove the statement.
                if self.queue.is_empty() {
                    self.insert_placeholder(name, to_server);
                }
                self.precede_text(second, to_server);
            }
            _ => {}
        }
        true
    }

    /// Makes the server send what it has buffered. Returns `false`: the client's message has to wait.
    fn await_responses(&mut self, to_server: &mut Vec<u8>) -> bool {
        if !self.restoration(|it| std::mem::replace(&mut it.is_flushed, true)) {
            push_message(to_server, b'H', &[]);
        }
        false
    }

    fn precede_text(&mut self, text: &[u8], to_server: &mut Vec<u8>) {
        if text
            .windows(10)
            .any(|word| word.eq_ignore_ascii_case(b"deallocate"))
        {
            for change in read(text).changes {
                if let Change::Deallocate(name) = change {
                    self.insert_placeholder(&name, to_server);
                }
            }
        }
    }

    fn insert_placeholder(&mut self, name: &[u8], to_server: &mut Vec<u8>) {
        let exists = self
            .server
            .pooling
            .as_ref()
            .is_some_and(|pooling| pooling.placeholders.contains(name));
        let is_changing = self.queue.mentions(name) || self.from_server.expects_description();
        if self.server.absent(name).is_some()
            && !exists
            && !is_changing
            && self
                .queue
                .ask(Request::Inserted(Inserted::Placeholder, name.into()))
        {
            push_message(to_server, b'P', &[name, &PLACEHOLDER]);
        }
    }

    /// Takes one step towards preparing a statement. Returns whether the client's message may follow now.
    fn restore(&mut self, name: &[u8], to_server: &mut Vec<u8>, to_client: &mut Vec<u8>) -> bool {
        let Some(statement) = self.server.absent(name).cloned() else {
            return true;
        };
        if self.queue.mentions(name) || self.from_server.expects_description() || !self.is_at_boundary() {
            return self.await_responses(to_server);
        }
        self.queue.go_on();
        self.queue.ask(Request::Inserted(Inserted::Close, name.into()));
        push_message(to_server, b'C', &[b"S", name, &[0]]);
        if self.restoration(|it| std::mem::take(&mut it.has_changed)) {
            // The client's message now fails at the server too, which aborts the transaction. Drivers check the routine's name.
            to_client.extend(error(
                "ERROR",
                "0A000",
                "cached plan must not change result type",
                [(b'R', Some("RevalidateCachedQuery"))],
            ));
            self.restoration(|it| it.hides_error = true);
            return true;
        }
        let text = statement
            .parse
            .split(|byte| *byte == 0)
            .nth(1)
            .unwrap_or_default();
        self.queue.ask(Request::Inserted(Inserted::Restore, name.into()));
        push_message(
            to_server,
            b'P',
            &[name, &[0], text, &[0], &statement.description.parameters],
        );
        to_server.extend(describe(name));
        push_message(to_server, b'H', &[]);
        self.restoration(|it| it.is_flushed = true);
        self.precede_text(text, to_server);
        if name.is_empty() {
            self.server.may_run(read(text), false);
        }
        false
    }

    /// Whether the ParseComplete, CloseComplete or ErrorResponse that begins now is kept from the client.
    pub(super) fn answers_proxy(&mut self, kind: u8) -> bool {
        match kind {
            b'E' => self.restoration(|it| {
                it.has_changed = false;
                std::mem::take(&mut it.hides_error)
            }),
            _ => self.queue.is_next_inserted(),
        }
    }

    /// Processes the response to an inserted message.
    pub(super) fn inserted_completed(&mut self) {
        let (Some(Request::Inserted(why, name)), Some(pooling)) =
            (self.queue.next(), &mut self.server.pooling)
        else {
            return;
        };
        if why == Inserted::Close {
            pooling.placeholders.remove(&name);
            return;
        }
        if why == Inserted::Restore {
            pooling.restoration.is_described = true;
            self.from_server
                .expect_description([&name, &[0][..]].concat().into());
        }
        pooling.placeholders.insert(name);
    }

    /// Processes the description of a statement, or the error in its place.
    pub(super) fn described(&mut self, parse: &[u8], types: Option<Description>) {
        if !self.restoration(|it| std::mem::take(&mut it.is_described)) {
            return self.server.parsed(parse, types);
        }
        let (name, _) = split_string(parse).unwrap_or_default();
        let is_same = self
            .server
            .absent(name)
            .zip(types)
            .map(|(statement, types)| statement.description == types);
        if let Some(pooling) = &mut self.server.pooling {
            pooling.restoration.has_changed = is_same == Some(false);
            if is_same == Some(true) {
                pooling.prepared.extend(pooling.placeholders.take(name));
            }
        }
    }
}
