//! Reads the client's requests, and judges what they have changed once everything is answered.

use super::backend::{BackendState, MOST_UNKNOWN, STATEMENT_BYTES};
use super::marks::Fixed;
use super::queue::Request;
use super::reader::{Change, Reader, Reading};
use std::collections::BTreeSet;

/// The length of a function's OID, in bytes.
const OID: usize = 4;
/// PostgreSQL's `FirstNormalObjectId`.
const FIRST_USER_OID: u32 = 16_384;

/// The requests between two moments at which the session is idle.
#[derive(Debug, Default)]
struct Exchange {
    /// The number of Query messages and unnamed Parse messages.
    texts: u32,
    /// The number of Execute messages.
    executions: u32,
    /// Whether a Bind or Execute may refer to something other than the unnamed statement that this exchange has parsed.
    runs_other: bool,
    /// Whether the last text was sent with Query.
    simple: bool,
    /// The number of statements in the last text.
    statements: usize,
    /// The statements among them whose effect is tracked.
    changes: Vec<Change>,
    /// The number of CommandComplete messages.
    done: usize,
    failed: bool,
    /// Whether a text ended a transaction itself.
    commits: bool,
    /// See [`Reading::touched`].
    touched: BTreeSet<Box<[u8]>>,
}

/// The current field in the body of a Parse message.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Part {
    #[default]
    Name,
    Text,
    Rest,
}

/// The requests of a client whose SQL is read. What they change is recorded in the connection's [`BackendState`].
#[derive(Debug, Default)]
pub(super) struct Requests {
    reader: Reader,
    part: Part,
    /// The body of a message that names a statement.
    body: Vec<u8>,
    named: bool,
    /// Whether the unnamed statement is kept like a named one.
    pub(super) keeps_unnamed: bool,
    begun: bool,
    /// How many names at the beginning of a Bind or Execute have been found empty.
    empty_names: usize,
    /// The body exceeds the maximum size, and none of it is kept.
    cut: bool,
    exchange: Exchange,
}

impl Requests {
    /// Begins a message of the client.
    pub(super) fn begin(&mut self, kind: u8) {
        self.part = Part::Name;
        self.begun = false;
        self.named = false;
        self.cut = false;
        self.empty_names = 0;
        if kind == b'Q' {
            self.part = Part::Text;
        }
    }

    /// Processes part of its body.
    pub(super) fn take(&mut self, kind: u8, bytes: &[u8]) {
        match kind {
            b'Q' => self.text(bytes),
            b'P' => self.parse(bytes),
            b'B' | b'E' => {
                // Bind begins with the names of a portal and a statement, and Execute with that of a portal.
                let unread = (1 + usize::from(kind == b'B')).saturating_sub(self.empty_names);
                let is_named = bytes.iter().take(unread).any(|byte| *byte != 0);
                self.exchange.runs_other |= is_named || self.exchange.texts == 0;
                self.empty_names += unread.min(bytes.len());
            }
            b'C' | b'F' => {
                let most = if kind == b'F' { OID } else { STATEMENT_BYTES };
                let room = most.saturating_sub(self.body.len());
                self.body.extend_from_slice(bytes.get(..room).unwrap_or(bytes));
            }
            _ => {}
        }
    }

    /// Ends the message. Returns the request, if it has an answer of its own.
    pub(super) fn end(&mut self, kind: u8, server: &mut BackendState) -> Option<Request> {
        match kind {
            b'Q' => {
                let reading = self.reader.finish();
                self.add(reading, true, server);
                Some(Request::Query)
            }
            b'P' => {
                let reading = self.reader.finish();
                let body = (self.named || self.keeps_unnamed && !self.cut)
                    .then(|| std::mem::take(&mut self.body).into_boxed_slice());
                self.add(reading, false, server);
                Some(Request::Parse(body))
            }
            b'C' => {
                let body = std::mem::take(&mut self.body);
                let name = body.strip_prefix(b"S").and_then(|name| name.strip_suffix(&[0]));
                Some(Request::Close(
                    name.filter(|name| self.keeps_unnamed || !name.is_empty())
                        .map(Box::from),
                ))
            }
            b'F' => {
                let body = std::mem::take(&mut self.body);
                let function = body.first_chunk::<OID>().map(|oid| u32::from_be_bytes(*oid));
                match function {
                    Some(oid) if is_of_large_objects(oid) => {}
                    Some(FIRST_USER_OID..) => server.marks.add(Fixed::Calls),
                    // It may be set_config(), and the arguments are not read.
                    _ => server.marks.add(Fixed::Hidden),
                }
                None
            }
            b'E' => {
                self.exchange.executions = self.exchange.executions.saturating_add(1);
                None
            }
            _ => None,
        }
    }

    fn text(&mut self, bytes: &[u8]) {
        let end = bytes.iter().position(|byte| *byte == 0);
        self.reader
            .read(end.and_then(|end| bytes.get(..end)).unwrap_or(bytes));
        if end.is_some() {
            self.part = Part::Rest;
        }
    }

    /// Parses name, text and types. The first byte tells whether the statement is named.
    fn parse(&mut self, mut bytes: &[u8]) {
        if !self.begun && !bytes.is_empty() {
            self.begun = true;
            self.named = bytes.first() != Some(&0);
            self.body = Vec::new();
        }
        if self.named || self.keeps_unnamed {
            if self.cut || self.body.len() + bytes.len() > STATEMENT_BYTES {
                self.cut = true;
                self.body = Vec::new();
            } else {
                self.body.extend_from_slice(bytes);
            }
        }
        if self.part == Part::Name {
            let Some(end) = bytes.iter().position(|byte| *byte == 0) else {
                return;
            };
            bytes = bytes.get(end + 1..).unwrap_or_default();
            self.part = Part::Text;
        }
        if self.part == Part::Text {
            self.text(bytes);
        }
    }

    /// Adds what a text may change. Whatever cannot be judged later is recorded at once.
    fn add(&mut self, reading: Reading, simple: bool, server: &mut BackendState) {
        if self.named {
            // An earlier DEALLOCATE in this exchange must not be applied to this statement.
            server.may_change(&std::mem::take(&mut self.exchange.changes));
            return server.may_run(reading, true);
        }
        server.marks.add_all(reading.marks);
        for name in reading.configured {
            server.may_set(&name);
        }
        let exchange = &mut self.exchange;
        exchange.texts = exchange.texts.saturating_add(1);
        exchange.simple = simple;
        exchange.statements = reading.statements;
        exchange.commits |= reading.commits;
        exchange.touched.extend(reading.touched);
        if exchange.touched.len() > MOST_UNKNOWN {
            exchange.touched.clear();
            server.marks.add(Fixed::TooMuch);
        }
        if exchange.texts > 1 {
            server.may_change(&std::mem::take(&mut exchange.changes));
            server.may_change(&reading.changes);
        } else {
            exchange.changes = reading.changes;
        }
    }

    /// Processes CommandComplete.
    pub(super) fn done(&mut self) {
        self.exchange.done += 1;
    }

    /// Processes ErrorResponse.
    pub(super) fn failed(&mut self) {
        self.exchange.failed = true;
    }

    /// Judges the requests once everything is answered and no transaction is open.
    pub(super) fn settle(&mut self, server: &mut BackendState) {
        let exchange = std::mem::take(&mut self.exchange);
        for name in exchange.touched {
            server.touched(name, exchange.failed);
        }
        if exchange.changes.is_empty() {
            return;
        }
        let alone = exchange.texts == 1 && exchange.changes.len() == exchange.statements;
        let ran = if exchange.simple {
            exchange.executions == 0
        } else {
            exchange.executions == 1 && exchange.statements == 1 && !exchange.runs_other
        };
        if alone && ran && !exchange.failed && exchange.done == exchange.statements {
            for change in exchange.changes {
                server.change(change);
            }
        } else if !(exchange.simple
            && exchange.texts == 1
            && exchange.executions == 0
            && exchange.failed
            && !exchange.commits)
        {
            server.may_change(&exchange.changes);
        }
        // A single text that failed has changed nothing, unless it ended a transaction itself.
    }
}

/// Whether a function called by FunctionCall accesses large objects, as drivers do. These functions leave no state beyond their
/// transaction.
fn is_of_large_objects(function: u32) -> bool {
    matches!(function, 715 | 952..=958 | 964 | 1_004 | 3_170..=3_172)
}
