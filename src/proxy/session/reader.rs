//! Reads the client's SQL for what a server cannot be asked: state that it does not list, the names of custom parameters, and
//! whether a text can commit.
//!
//! It looks at words, not at a grammar, and errs only on the safe side. Code that runs unseen, such as a trigger, is judged by
//! [`super::Effects`].

use super::commits::Control;
use super::lexer::{Lexer, Token};
use super::marks::{Fixed, Marks};

/// The maximum length of a parameter's name, in bytes.
const LONGEST: usize = 256;
/// The maximum number of names of each kind in one text.
const MAX_NAMES: usize = 256;

/// The result of reading a text.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Reading {
    /// What it may leave in the session that the server does not list.
    pub(super) marks: Marks,
    /// The custom parameters that it may define, in lower case.
    pub(super) custom: Vec<Box<[u8]>>,
    /// The prepared statements that it may remove.
    pub(super) deallocated: Vec<Box<[u8]>>,
    /// Its effect on the transaction; `None` if it has no statement.
    pub(super) control: Option<Control>,
}

/// The kind of a statement, by its first word.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Kind {
    Set,
    Reset,
    Deallocate,
    /// PREPARE, before its second word.
    Prepare,
    Other,
}

/// The kind of the previous token.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Before {
    #[default]
    Other,
    Name,
    Dot,
}

/// The arguments of a set_config() call.
#[derive(Debug, Default)]
struct SetConfig {
    depth: u16,
    argument: u16,
    name: Option<Vec<u8>>,
    tokens: u16,
    is_local: bool,
}

/// The state of the current statement.
#[derive(Debug, Default)]
struct Statement {
    kind: Option<Kind>,
    depth: u16,
    before: Before,
    /// What a SET, RESET or DEALLOCATE applies to.
    subject: Vec<u8>,
    is_subject_complete: bool,
    /// Whether the last token of a SET is a spelling of `on`.
    ends_with_on: bool,
    set_config: Option<SetConfig>,
}

/// Reads a text that may arrive in pieces.
#[derive(Debug, Default)]
pub(super) struct Reader {
    lexer: Lexer,
    statement: Statement,
    reading: Reading,
    /// EXECUTE cannot run a COMMIT, which only a Parse message can prepare.
    pub(super) is_execute_neutral: bool,
}

impl Reader {
    /// Reads the next part of the text.
    pub(super) fn read(&mut self, bytes: &[u8]) {
        let mut at = 0;
        while let Some(token) = self.lexer.next(bytes, &mut at) {
            self.token(token);
        }
    }

    /// Ends the text and returns the result.
    pub(super) fn finish(&mut self) -> Reading {
        if let Some(token) = self.lexer.finish() {
            self.token(token);
        }
        self.end_statement();
        if std::mem::take(&mut self.lexer).is_unreadable() {
            self.reading.marks.add(Fixed::Unreadable);
            self.reading.control = Some(Control::Commit);
        }
        std::mem::take(&mut self.reading)
    }

    fn token(&mut self, token: Token) {
        if token == Token::Sign(b';') && self.statement.depth == 0 {
            return self.end_statement();
        }
        match self.statement.kind {
            None => self.begin_statement(token),
            Some(Kind::Other) => self.set_config_argument(token),
            Some(Kind::Prepare) => {
                if token == Token::Word && self.lexer.content() == b"transaction" {
                    self.reading.control = Some(Control::Commit);
                }
                self.statement.kind = Some(Kind::Other);
            }
            Some(_) => self.subject(token),
        }
        let before = std::mem::take(&mut self.statement.before);
        match token {
            Token::Word | Token::Quoted => {
                // A function of one argument can be called without parentheses after its name: `(0.5).setseed`.
                if before == Before::Dot && hides_state(self.lexer.content()) {
                    self.reading.marks.add(Fixed::Hidden);
                }
                self.statement.before = Before::Name;
            }
            Token::Sign(b'.') => self.statement.before = Before::Dot,
            Token::Sign(b'(') => {
                self.statement.depth = self.statement.depth.saturating_add(1);
                if before == Before::Name {
                    self.call();
                }
            }
            Token::Sign(b')') => self.statement.depth = self.statement.depth.saturating_sub(1),
            // Unicode escapes can spell any name.
            Token::Sign(b'&') if self.lexer.content() == b"u" => self.reading.marks.add(Fixed::Unreadable),
            _ => {}
        }
    }

    fn begin_statement(&mut self, token: Token) {
        let word = if token == Token::Word {
            self.lexer.content()
        } else {
            b""
        };
        match word {
            // The code in the literal after DO is not read.
            b"do" => self.reading.marks.add(Fixed::Hidden),
            b"load" => self.reading.marks.add(Fixed::Loaded),
            _ => {}
        }
        self.statement.kind = Some(match word {
            b"set" => Kind::Set,
            b"reset" => Kind::Reset,
            b"deallocate" => Kind::Deallocate,
            b"prepare" => Kind::Prepare,
            _ => Kind::Other,
        });
        let control = if word == b"execute" && !self.is_execute_neutral {
            Control::Commit
        } else {
            Control::of(word)
        };
        self.reading.control = Some(self.reading.control.map_or(control, |first| first.then(control)));
    }

    /// Processes a token of a SET, RESET or DEALLOCATE after the first.
    fn subject(&mut self, token: Token) {
        let statement = &mut self.statement;
        let content = self.lexer.content();
        statement.ends_with_on = !matches!(token, Token::Sign(_))
            && [&b"on"[..], b"true", b"yes", b"1"]
                .iter()
                .any(|on| on.eq_ignore_ascii_case(content));
        let subject = &mut statement.subject;
        match token {
            _ if statement.is_subject_complete || subject.len() > LONGEST => {}
            Token::Sign(b'.') => subject.push(b'.'),
            Token::Word | Token::Quoted if statement.before == Before::Dot => {
                subject.extend_from_slice(content)
            }
            // Without a dot after it, such a word was a key word.
            Token::Word | Token::Quoted if matches!(&**subject, b"" | b"local" | b"session" | b"prepare") => {
                *subject = content.to_vec();
            }
            _ => statement.is_subject_complete = true,
        }
    }

    fn end_statement(&mut self) {
        let Statement {
            kind,
            subject,
            ends_with_on,
            ..
        } = std::mem::take(&mut self.statement);
        match kind {
            Some(Kind::Set)
                if subject.eq_ignore_ascii_case(b"standard_conforming_strings") && !ends_with_on =>
            {
                self.reading.marks.add(Fixed::Unreadable);
            }
            Some(Kind::Set | Kind::Reset) => self.parameter(&subject),
            Some(Kind::Deallocate) if self.reading.deallocated.len() < MAX_NAMES => {
                self.reading.deallocated.push(subject.into());
            }
            _ => {}
        }
    }

    /// Records a parameter that is changed. Even a change for one transaction defines a custom one, or seeds `random()`.
    fn parameter(&mut self, name: &[u8]) {
        let name = Box::from(name.to_ascii_lowercase());
        let reading = &mut self.reading;
        if reading.custom.contains(&name) {
            return;
        }
        if *name == *b"seed" || name.len() > LONGEST || reading.custom.len() >= MAX_NAMES {
            reading.marks.add(Fixed::Hidden);
        } else if name.contains(&b'.') {
            reading.custom.push(name);
        }
    }

    /// Processes a name that is followed by a parenthesis.
    fn call(&mut self) {
        match self.lexer.content() {
            b"set_config" if self.statement.set_config.is_none() => {
                self.statement.set_config = Some(SetConfig {
                    depth: self.statement.depth,
                    ..SetConfig::default()
                });
            }
            b"currval" | b"lastval" => self.reading.marks.add(Fixed::Sequence),
            name if name == b"set_config" || hides_state(name) => self.reading.marks.add(Fixed::Hidden),
            _ => {}
        }
    }

    fn set_config_argument(&mut self, token: Token) {
        let depth = self.statement.depth;
        let Some(call) = &mut self.statement.set_config else {
            return;
        };
        match token {
            Token::Sign(b')') if depth == call.depth => {
                match call.name.take() {
                    Some(name) => self.parameter(&name),
                    None if call.is_local => {}
                    None => self.reading.marks.add(Fixed::Hidden),
                }
                self.statement.set_config = None;
            }
            Token::Sign(b',') if depth == call.depth => {
                call.argument = call.argument.saturating_add(1);
                call.tokens = 0;
            }
            _ => {
                call.tokens = call.tokens.saturating_add(1);
                let is_alone = call.tokens == 1 && !self.lexer.is_cut();
                let content = self.lexer.content();
                match call.argument {
                    0 => call.name = (is_alone && token == Token::Literal).then(|| content.to_vec()),
                    2 => call.is_local = is_alone && token == Token::Word && content == b"true",
                    _ => {}
                }
            }
        }
    }
}

/// Whether this function leaves state that cannot be read back, or runs SQL that it is given as text.
pub(super) fn hides_state(name: &[u8]) -> bool {
    const FUNCTIONS: [&[u8]; 7] = [
        b"setseed",
        b"isn_weak",
        b"ts_stat",
        b"ts_rewrite",
        b"pg_backup_start",
        b"pg_start_backup",
        b"pg_replication_origin_session_setup",
    ];
    // The slot may be temporary.
    let creates_slot = name.starts_with(b"pg_") && name.ends_with(b"ical_replication_slot");
    FUNCTIONS.contains(&name)
        || creates_slot
        || name.starts_with(b"dblink")
        || name.starts_with(b"query_to_xml")
}

#[cfg(test)]
#[path = "reader_test.rs"]
mod tests;
