//! Reads the client's SQL for what it leaves in the session. Anything not known to leave no state counts as leaving some.
//!
//! It looks at words, not at a grammar, and errs only on the safe side. Code that runs unseen is not evaluated: a trigger, a rule
//! or a view that calls a function, the check of a domain, the operator of a type.

use super::keywords::{Keyword, StatementKind, hides_state, is_harmless};
use super::lexer::{Lexer, Token};
use super::marks::{Fixed, Marks};

/// The maximum length of a SET that is kept, in bytes.
const LONGEST: usize = 1024;

/// The name of a setting, and the SQL that sets it.
pub(super) type Setting = (Box<[u8]>, Box<[u8]>);

/// A statement whose effect is tracked once it has succeeded.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Change {
    /// SET: the name of the setting, and the complete statement.
    Set(Box<[u8]>, Box<[u8]>),
    /// SET SESSION CHARACTERISTICS: the equivalent settings.
    Characteristics(Vec<Setting>),
    /// RESET of one setting.
    Reset(Box<[u8]>),
    /// RESET ALL.
    ResetAll,
    /// DISCARD ALL.
    Discard,
    /// DEALLOCATE of one statement.
    Deallocate(Box<[u8]>),
    /// DEALLOCATE ALL.
    DeallocateAll,
}

/// The result of reading a text.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Reading {
    /// What it may leave in the session.
    pub(super) marks: Marks,
    /// The number of statements.
    pub(super) statements: usize,
    /// The statements whose effect is tracked.
    pub(super) changes: Vec<Change>,
    /// Custom settings that are set for one transaction only. PostgreSQL knows their names from then on.
    pub(super) touched: Vec<Box<[u8]>>,
    /// Settings that set_config() sets beyond the transaction, to any value.
    pub(super) configured: Vec<Box<[u8]>>,
    /// Whether a statement ends the transaction. What precedes it then persists even if a later statement fails.
    pub(super) commits: bool,
}

/// The kind of the previous token.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Before {
    #[default]
    Nothing,
    Name,
    Dot,
}

/// Whether a name is followed by a column list or the like, so that a parenthesis after it is not a call.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Naming {
    #[default]
    No,
    Next,
    This,
}

/// The object of a SET, RESET, DISCARD or DEALLOCATE.
#[derive(Debug, Default)]
struct Subject {
    words: u16,
    name: Vec<u8>,
    /// The name is complete.
    whole: bool,
    /// The statement has no effect that is tracked.
    idle: bool,
    /// The effect ends with the transaction.
    local: bool,
    all: bool,
    /// The last word if it stands where the name begins, and `local` before it. A dot after it shows that it is no keyword.
    prefix: Option<(Vec<u8>, bool)>,
}

/// The arguments of a set_config() call.
#[derive(Debug)]
struct Config {
    depth: u16,
    argument: u16,
    name: Option<Box<[u8]>>,
    tokens: u16,
    local: bool,
}

/// The state of the current statement.
#[derive(Debug, Default)]
struct Statement {
    kind: Option<StatementKind>,
    words: u16,
    depth: u16,
    calls: bool,
    /// Whether the word UPDATE has occurred.
    updates: bool,
    before: Before,
    naming: Naming,
    word: Option<Keyword>,
    /// Whether the last name is `pg_catalog`, which may qualify the next.
    catalog: bool,
    /// Whether the last name is qualified with another schema.
    foreign: bool,
    subject: Subject,
    config: Option<Config>,
}

/// Reads a text that may arrive in pieces.
#[derive(Debug, Default)]
pub(super) struct Reader {
    lexer: Lexer,
    statement: Statement,
    reading: Reading,
    /// The text of the current SET.
    text: Vec<u8>,
    copying: bool,
}

impl Reader {
    /// Reads the next part of the text.
    pub(super) fn read(&mut self, bytes: &[u8]) {
        let (mut at, mut from) = (0, 0);
        while let Some(token) = self.lexer.next(bytes, &mut at) {
            let begun = self.statement.kind.is_some();
            if token == Token::Sign(b';') && self.statement.depth == 0 {
                self.copy(bytes.get(from..at.saturating_sub(1)));
                self.end();
                continue;
            }
            self.token(token);
            if !begun && self.statement.kind == Some(StatementKind::Set) {
                self.copying = true;
                self.text.clear();
                self.text.extend_from_slice(b"SET");
                from = at;
            }
        }
        self.copy(bytes.get(from..));
    }

    /// Ends the text and returns the result.
    pub(super) fn finish(&mut self) -> Reading {
        if let Some(token) = self.lexer.finish() {
            self.token(token);
        }
        self.end();
        if self.lexer.is_unreadable() {
            self.reading.marks.add(Fixed::Unreadable);
        }
        self.lexer = Lexer::default();
        std::mem::take(&mut self.reading)
    }

    fn copy(&mut self, bytes: Option<&[u8]>) {
        if let Some(bytes) = bytes.filter(|_| self.copying) {
            let room = (LONGEST + 1).saturating_sub(self.text.len());
            self.text.extend_from_slice(bytes.get(..room).unwrap_or(bytes));
        }
    }

    fn end(&mut self) {
        let statement = std::mem::take(&mut self.statement);
        self.copying = false;
        if let Some(kind) = statement.kind {
            self.reading.statements += 1;
            self.conclude(kind, statement.subject);
        }
    }

    fn conclude(&mut self, kind: StatementKind, subject: Subject) {
        let name = || match (kind, &*subject.name) {
            // Obsolete names that PostgreSQL still accepts.
            (StatementKind::Set | StatementKind::Reset, b"sort_mem") => Box::from(&b"work_mem"[..]),
            (StatementKind::Set | StatementKind::Reset, b"vacuum_mem") => {
                Box::from(&b"maintenance_work_mem"[..])
            }
            (_, name) => Box::from(name),
        };
        let change = match kind {
            _ if subject.idle => return,
            // The seed of random() outlasts the transaction. As a key word it leaves the name empty.
            StatementKind::Set if matches!(&*subject.name, b"" | b"seed") => {
                return self.reading.marks.add(Fixed::Hidden);
            }
            StatementKind::Set if subject.local => {
                if subject.name.contains(&b'.') {
                    self.reading.touched.push(name());
                }
                return;
            }
            StatementKind::Set if self.text.len() > LONGEST => {
                return self.reading.marks.add(Fixed::Hidden);
            }
            StatementKind::Set if subject.name == b"session characteristics" => {
                let Some(settings) = characteristics(&self.text) else {
                    return self.reading.marks.add(Fixed::Hidden);
                };
                Change::Characteristics(settings)
            }
            StatementKind::Set => {
                if subject.name == b"standard_conforming_strings" && !switches_on(&self.text) {
                    self.reading.marks.add(Fixed::Unreadable);
                }
                Change::Set(name(), std::mem::take(&mut self.text).into())
            }
            StatementKind::Reset if subject.all => Change::ResetAll,
            StatementKind::Reset => Change::Reset(name()),
            StatementKind::Discard if subject.all => Change::Discard,
            StatementKind::Deallocate if subject.all => Change::DeallocateAll,
            StatementKind::Deallocate => Change::Deallocate(name()),
            _ => return,
        };
        self.reading.changes.push(change);
    }

    fn token(&mut self, token: Token) {
        if self.statement.kind.is_none() {
            return self.open(token);
        }
        self.configure(token);
        match token {
            Token::Word | Token::Quoted => self.name(token == Token::Quoted),
            Token::Sign(b'(') => self.parenthesis(),
            Token::Sign(b'.') => {
                let (subject, before) = (&mut self.statement.subject, self.statement.before);
                if let Some((name, local)) = subject.prefix.take().filter(|_| before == Before::Name) {
                    *subject = Subject {
                        words: 1,
                        name,
                        local,
                        ..Subject::default()
                    };
                }
                self.statement.before = Before::Dot;
                self.part(b".", true);
            }
            Token::Sign(_) | Token::Literal | Token::Number => {
                // Unicode escapes can spell any name.
                if token == Token::Sign(b'&') && self.lexer.content() == b"u" {
                    self.reading.marks.add(Fixed::Unreadable);
                }
                if token == Token::Sign(b')') {
                    self.statement.depth = self.statement.depth.saturating_sub(1);
                }
                self.statement.subject.whole = !self.statement.subject.name.is_empty();
                self.between();
            }
        }
    }

    /// Resets what is known about the previous name.
    fn between(&mut self) {
        self.statement.before = Before::Nothing;
        self.statement.naming = Naming::No;
        self.statement.word = None;
    }

    fn open(&mut self, token: Token) {
        let kind = match token {
            Token::Word => StatementKind::of(self.lexer.content()),
            Token::Sign(b'(') => {
                self.statement.depth += 1;
                return;
            }
            _ => StatementKind::Unknown,
        };
        let word = Keyword::of(self.lexer.content());
        self.statement.kind = Some(kind);
        self.statement.calls = kind == StatementKind::Rows;
        self.statement.updates = self.lexer.content() == b"update";
        self.statement.word = Some(word);
        self.statement.before = Before::Name;
        if word.precedes_name() {
            self.statement.naming = Naming::Next;
        }
        match kind {
            // The code in the literal after DO is not read.
            StatementKind::Unknown if self.lexer.content() == b"do" => self.reading.marks.add(Fixed::Hidden),
            StatementKind::Unknown => self.reading.marks.add(Fixed::Calls),
            StatementKind::Listen => self.reading.marks.add(Fixed::Listens),
            StatementKind::Load => self.reading.marks.add(Fixed::Loaded),
            _ => {}
        }
        self.reading.commits |= kind == StatementKind::Unknown
            || matches!(word, Keyword::Commit | Keyword::Rollback | Keyword::Prepare);
    }

    /// Processes a quoted name, or any word but the first.
    fn name(&mut self, quoted: bool) {
        let content = self.lexer.content();
        let word = if quoted {
            Keyword::Other
        } else {
            Keyword::of(content)
        };
        let statement = &mut self.statement;
        let dotted = statement.before == Before::Dot;
        statement.foreign = dotted && !statement.catalog;
        statement.catalog = content == b"pg_catalog";
        if content.starts_with(b"pg_temp") {
            self.reading.marks.add(Fixed::Temporary);
        }
        // An UPDATE of this view calls set_config().
        statement.updates |= word == Keyword::Query && content == b"update";
        if statement.updates && content == b"pg_settings" {
            self.reading.marks.add(Fixed::Settings);
            self.reading.marks.add(Fixed::Calls);
        }
        // A function of one argument can be called without parentheses after its name: `(0.5).setseed`.
        if dotted && hides_state(content) {
            self.reading.marks.add(Fixed::Hidden);
        }
        statement.naming = match statement.naming {
            Naming::Next => Naming::This,
            Naming::This if dotted => Naming::This,
            _ => Naming::No,
        };
        if word.precedes_name() {
            statement.naming = Naming::Next;
        }
        statement.calls |= matches!(word, Keyword::Query | Keyword::Insert | Keyword::Merge);
        let before = statement.word;
        match (statement.kind, word) {
            (_, Keyword::Temp)
                if matches!(
                    before,
                    Some(
                        Keyword::Create | Keyword::Into | Keyword::Local | Keyword::Global | Keyword::Replace
                    )
                ) =>
            {
                self.reading.marks.add(Fixed::Temporary);
            }
            (Some(StatementKind::Declare), Keyword::Hold) if before == Some(Keyword::With) => {
                self.reading.marks.add(Fixed::Cursor);
            }
            (Some(StatementKind::Prepare), _) if statement.words == 0 && word != Keyword::Transaction => {
                self.reading.marks.add(Fixed::Statements);
            }
            _ => {}
        }
        // INSERT INTO and MERGE INTO name an existing table; any other INTO creates one.
        let inserts = word == Keyword::Into && matches!(before, Some(Keyword::Insert | Keyword::Merge));
        statement.word = Some(if inserts { Keyword::Other } else { word });
        statement.before = Before::Name;
        statement.words = statement.words.saturating_add(1);
        let subject = &mut statement.subject;
        let is_setting = matches!(statement.kind, Some(StatementKind::Set | StatementKind::Reset));
        let begins_name = is_setting && subject.name.is_empty() && !subject.whole && !subject.idle;
        subject.prefix = begins_name.then(|| (content.to_ascii_lowercase(), subject.local));
        match statement.kind {
            Some(StatementKind::Set) => self.set(word),
            Some(StatementKind::Reset | StatementKind::Discard | StatementKind::Deallocate) => {
                self.clear(word);
            }
            _ => {}
        }
    }

    fn parenthesis(&mut self) {
        let statement = &mut self.statement;
        statement.depth = statement.depth.saturating_add(1);
        let name = self.lexer.content();
        // Utility statements evaluate expressions too: CALL, COPY ... WHERE, ALTER TABLE ... USING.
        let is_stateful = name == b"set_config" || hides_state(name) || is_advisory_lock(name);
        let called = statement.before == Before::Name
            && (is_stateful || statement.naming != Naming::This && statement.calls);
        let (foreign, depth) = (statement.foreign, statement.depth);
        self.between();
        if !called {
            return;
        }
        let name = self.lexer.content();
        let why = match name {
            _ if foreign => Fixed::Calls,
            b"set_config" if self.statement.config.is_some() => Fixed::Hidden,
            b"set_config" => {
                self.statement.config = Some(Config {
                    depth,
                    argument: 0,
                    name: None,
                    tokens: 0,
                    local: false,
                });
                return;
            }
            b"currval" | b"lastval" => Fixed::Sequence,
            _ if hides_state(name) => Fixed::Hidden,
            _ if is_harmless(name) => return,
            _ if is_advisory_lock(name) => Fixed::Locks,
            _ => Fixed::Calls,
        };
        self.reading.marks.add(why);
    }

    /// Tracks the arguments of a set_config() call.
    fn configure(&mut self, token: Token) {
        let depth = self.statement.depth;
        let Some(config) = &mut self.statement.config else {
            return;
        };
        match token {
            Token::Sign(b')') if depth == config.depth => {
                let config = self.statement.config.take();
                match config.map(|config| (config.local, config.name)) {
                    Some((_, Some(name))) if *name == *b"seed" => self.reading.marks.add(Fixed::Hidden),
                    Some((true, Some(name))) if name.contains(&b'.') => self.reading.touched.push(name),
                    Some((true, _)) | None => {}
                    Some((false, Some(name))) => self.reading.configured.push(name),
                    Some((false, None)) => self.reading.marks.add(Fixed::Hidden),
                }
            }
            Token::Sign(b',') if depth == config.depth => {
                config.argument += 1;
                config.tokens = 0;
            }
            _ => {
                config.tokens = config.tokens.saturating_add(1);
                let alone = config.tokens == 1;
                match (config.argument, token) {
                    (0, Token::Literal) if alone && !self.lexer.is_cut() => {
                        config.name = Some(self.lexer.content().to_ascii_lowercase().into());
                    }
                    (0, _) => config.name = None,
                    (2, Token::Word) if alone => config.local = self.lexer.content() == b"true",
                    (2, _) => config.local = false,
                    _ => {}
                }
            }
        }
    }

    /// Appends to the name of the statement's object.
    fn part(&mut self, part: &[u8], dot: bool) {
        let subject = &mut self.statement.subject;
        if subject.whole || (dot && subject.name.is_empty()) {
            return;
        }
        let joined = dot || subject.name.is_empty() || subject.name.ends_with(b".");
        if joined {
            subject.name.extend_from_slice(part);
        } else {
            subject.whole = true;
        }
    }

    /// Processes a word of a SET after the first.
    fn set(&mut self, word: Keyword) {
        let subject = &mut self.statement.subject;
        // SET ... FROM CURRENT keeps a value that its text does not show.
        if self.lexer.content() == b"from" && !subject.local && !subject.idle {
            self.reading.marks.add(Fixed::Hidden);
        }
        if subject.whole || subject.idle {
            return;
        }
        subject.words += 1;
        let first = subject.words == 1;
        let name: &[u8] = match word {
            Keyword::Local if first => return subject.local = true,
            Keyword::Transaction | Keyword::Constraints if first => return subject.idle = true,
            Keyword::Session if first => {
                // SESSION may precede any name.
                return subject.words = 1;
            }
            Keyword::Authorization | Keyword::Role if subject.name.is_empty() => {
                if !subject.local {
                    self.reading.marks.add(Fixed::Role);
                }
                return subject.idle = true;
            }
            Keyword::Characteristics if subject.name.is_empty() => b"session characteristics",
            Keyword::Time if subject.name.is_empty() => b"timezone",
            Keyword::Names if subject.name.is_empty() => b"client_encoding",
            Keyword::Schema if subject.name.is_empty() => b"search_path",
            Keyword::Xml if subject.name.is_empty() => b"xmloption",
            Keyword::Seed if subject.name.is_empty() => b"",
            Keyword::To => {
                subject.whole = true;
                return;
            }
            _ => {
                let part = self.lexer.content().to_ascii_lowercase();
                self.part(&part, false);
                let subject = &self.statement.subject;
                if matches!(&*subject.name, b"session_authorization" | b"role") && !subject.local {
                    self.reading.marks.add(Fixed::Role);
                }
                return;
            }
        };
        subject.name = name.to_vec();
        subject.whole = true;
    }

    /// Processes a word of a RESET, DISCARD or DEALLOCATE after the first.
    fn clear(&mut self, word: Keyword) {
        let subject = &mut self.statement.subject;
        if subject.whole {
            return;
        }
        subject.words += 1;
        let first = subject.words == 1;
        let kind = self.statement.kind;
        match word {
            Keyword::All if subject.name.is_empty() => (subject.all, subject.whole) = (true, true),
            _ if kind == Some(StatementKind::Discard) => subject.idle = true,
            Keyword::Prepare if first && kind == Some(StatementKind::Deallocate) => {}
            Keyword::Role | Keyword::Session if first && kind == Some(StatementKind::Reset) => {
                (subject.idle, subject.whole) = (true, true);
            }
            Keyword::Time if first && kind == Some(StatementKind::Reset) => {
                (subject.name, subject.whole) = (b"timezone".to_vec(), true);
            }
            _ => {
                let mut part = self.lexer.content().to_vec();
                if kind == Some(StatementKind::Reset) {
                    part.make_ascii_lowercase();
                }
                self.part(&part, false);
            }
        }
    }
}

/// Whether this function takes an advisory lock that outlasts the transaction.
fn is_advisory_lock(name: &[u8]) -> bool {
    name.starts_with(b"pg_advisory_lock") || name.starts_with(b"pg_try_advisory_lock")
}

/// Whether a SET gives a boolean setting the value `on`.
fn switches_on(text: &[u8]) -> bool {
    let text = text.to_ascii_lowercase();
    if text.windows(2).any(|two| matches!(two, b"--" | b"/*")) {
        return false;
    }
    let mut words = text.split(|byte| b" \t\r\n='\"".contains(byte));
    let value = words.rfind(|word| !word.is_empty());
    matches!(value, Some(b"on" | b"true" | b"yes" | b"1"))
}

/// The settings that are equivalent to a SET SESSION CHARACTERISTICS AS TRANSACTION.
fn characteristics(text: &[u8]) -> Option<Vec<Setting>> {
    let text = std::str::from_utf8(text).ok()?.to_ascii_lowercase();
    let (_, modes) = text.split_once(" transaction")?;
    let words: Vec<&str> = modes
        .split(|sign: char| sign == ',' || sign.is_ascii_whitespace())
        .filter(|word| !word.is_empty())
        .collect();
    let mut rest = words.as_slice();
    let mut settings = Vec::new();
    while !rest.is_empty() {
        let (name, value, behind) = match rest {
            ["isolation", "level", "serializable", behind @ ..] => ("isolation", "serializable", behind),
            ["isolation", "level", "repeatable", "read", behind @ ..] => {
                ("isolation", "repeatable read", behind)
            }
            ["isolation", "level", "read", "committed", behind @ ..] => {
                ("isolation", "read committed", behind)
            }
            ["isolation", "level", "read", "uncommitted", behind @ ..] => {
                ("isolation", "read uncommitted", behind)
            }
            ["read", "only", behind @ ..] => ("read_only", "on", behind),
            ["read", "write", behind @ ..] => ("read_only", "off", behind),
            ["deferrable", behind @ ..] => ("deferrable", "on", behind),
            ["not", "deferrable", behind @ ..] => ("deferrable", "off", behind),
            _ => return None,
        };
        let name = format!("default_transaction_{name}");
        let set = format!("SET {name} = '{value}'");
        settings.push((name.into_bytes().into(), set.into_bytes().into()));
        rest = behind;
    }
    Some(settings)
}

#[cfg(test)]
#[path = "reader_test.rs"]
mod tests;
