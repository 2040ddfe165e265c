//! Reads the client's requests: the statements that they name, what they can leave in the session, and whether they can commit.

use super::backend::{BackendState, STATEMENT_BYTES};
use super::commits::{Commits, Control};
use super::frame::split_string;
use super::marks::{Fixed, Marks};
use super::queue::Request;
use super::reader::Reader;

/// How much of a message other than Parse is read for the names at its beginning, in bytes.
const PREFIX: usize = 256;
/// PostgreSQL's `FirstNormalObjectId`.
const FIRST_USER_OID: u32 = 16_384;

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
    begun: bool,
    /// The body exceeds the maximum size, and none of it is kept.
    cut: bool,
    /// What the requests since the session was last idle may leave. A DISCARD ALL among them may precede it.
    marks: Marks,
    /// The name and the effect of the statement that was parsed last, until the next Sync.
    last_named: Option<(Box<[u8]>, Control)>,
    unnamed_statement: Control,
    unnamed_portal: Control,
    /// A named portal of this transaction may end it.
    has_ending_portal: bool,
    /// A named statement of this session may control transactions.
    has_named_control: bool,
    pub(super) commits: Commits,
}

impl Requests {
    /// Begins a message of the client.
    pub(super) fn begin(&mut self, kind: u8) {
        self.part = if kind == b'Q' { Part::Text } else { Part::Name };
        self.begun = false;
        self.named = false;
        self.cut = false;
        self.body.clear();
        // The text of a Parse message can be run later.
        self.reader.is_execute_neutral = kind == b'Q' && !self.has_named_control;
    }

    /// Processes part of its body.
    pub(super) fn take(&mut self, kind: u8, bytes: &[u8]) {
        match kind {
            b'Q' => self.text(bytes),
            b'P' => self.parse(bytes),
            b'B' | b'C' | b'E' | b'F' => {
                let room = PREFIX.saturating_sub(self.body.len());
                self.body.extend_from_slice(bytes.get(..room).unwrap_or(bytes));
            }
            _ => {}
        }
    }

    /// Ends the message. Returns the request if it is a Parse or Close. `is_parsing`: a named statement is about to be replaced.
    pub(super) fn end(&mut self, kind: u8, server: &mut BackendState, is_parsing: bool) -> Option<Request> {
        match kind {
            b'Q' => {
                let control = self.finish_text(server);
                self.commits.execute(control);
            }
            b'P' if self.named => {
                let control = self.finish_text(server);
                let body = std::mem::take(&mut self.body);
                self.has_named_control |= control != Control::Neutral;
                self.last_named = split_string(&body).map(|(name, _)| (name.into(), control));
                return Some(Request::Parse(Some(body.into())));
            }
            b'P' => self.unnamed_statement = self.finish_text(server),
            b'B' => self.bind(server, is_parsing),
            b'E' if self.body.first() == Some(&0) => self.commits.execute(self.unnamed_portal),
            b'E' if self.has_ending_portal => self.commits.execute(Control::Commit),
            b'E' => self.commits.execute(Control::Neutral),
            b'c' => self.commits.proceed(),
            b'C' => {
                let name = self
                    .body
                    .strip_prefix(b"S")
                    .and_then(|name| name.strip_suffix(&[0]));
                return Some(Request::Close(
                    name.filter(|name| !name.is_empty()).map(Box::from),
                ));
            }
            b'F' => {
                let function = self.body.first_chunk().map(|oid| u32::from_be_bytes(*oid));
                // A built-in one may be set_config(), and the arguments are not read.
                if !function.is_some_and(|oid| oid >= FIRST_USER_OID || is_of_large_objects(oid)) {
                    self.marks.add(Fixed::Hidden);
                }
                self.commits.execute(Control::Neutral);
            }
            _ => {}
        }
        if matches!(kind, b'Q' | b'F' | b'S') {
            self.last_named = None;
            self.commits.sync();
        }
        None
    }

    /// Bind begins with the names of a portal and a statement.
    fn bind(&mut self, server: &BackendState, is_parsing: bool) {
        let name = split_string(&self.body).and_then(|(_, rest)| split_string(rest));
        let control = match (name, &self.last_named) {
            (Some(([], _)), _) => self.unnamed_statement,
            (Some((name, _)), Some((last, control))) if *name == **last => *control,
            (Some((name, _)), _) if !is_parsing => {
                server.statement(name).map_or(Control::Commit, |one| one.control)
            }
            _ => Control::Commit,
        };
        match self.body.first() {
            Some(0) => self.unnamed_portal = control,
            _ => self.has_ending_portal |= matches!(control, Control::Commit | Control::Rollback),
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
        }
        if self.named {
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

    fn finish_text(&mut self, server: &mut BackendState) -> Control {
        let reading = self.reader.finish();
        self.marks.add_all(reading.marks);
        reading
            .custom
            .into_iter()
            .for_each(|name| server.add_custom(name));
        reading.deallocated.iter().for_each(|name| server.closed(name));
        reading.control.unwrap_or(Control::Neutral)
    }

    /// Processes ErrorResponse, after which the server may have skipped a Parse or Bind.
    pub(super) fn failed(&mut self) {
        self.unnamed_statement = Control::Commit;
        self.unnamed_portal = Control::Commit;
    }

    /// Records that everything is answered and no transaction is open.
    pub(super) fn settle(&mut self, server: &mut BackendState) {
        server.marks.add_all(std::mem::take(&mut self.marks));
        self.has_ending_portal = false;
    }
}

/// Whether a function called by FunctionCall accesses large objects, as drivers do. These functions leave no state beyond their
/// transaction.
fn is_of_large_objects(function: u32) -> bool {
    matches!(function, 715 | 952..=958 | 964 | 1_004 | 3_170..=3_172)
}
