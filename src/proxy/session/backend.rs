//! What a connection to a server has: its key, its transaction status, its settings and its prepared statements.

use super::description::Description;
use super::difference::literal;
use super::key::BackendKey;
use super::marks::{Fixed, Marks};
use super::parameters::Parameters;
use super::pooling::PoolingState;
use super::reader::{Change, Reading, Setting};
use super::state::{SessionState, Statement};
use std::collections::{BTreeMap, BTreeSet};

/// The maximum size of the prepared statements kept per session, in bytes.
pub(super) const STATEMENT_BYTES: usize = 256 << 10;
/// The maximum size of the SET statements kept per session, in bytes.
const SETTING_BYTES: usize = 20 << 10;
/// The maximum number of settings with an unknown value per session.
pub(super) const MOST_UNKNOWN: usize = 32;

/// What a connection to a server has become by the requests that it has served.
#[derive(Debug, Default)]
pub struct BackendState {
    /// The key for cancel requests.
    pub(super) key: Option<BackendKey>,
    /// The transaction status of the last ReadyForQuery; `None` during the log-in.
    pub(super) status: Option<u8>,
    /// The settings that the server reports itself.
    pub(super) parameters: Parameters,
    /// State that no other server has.
    pub(super) marks: Marks,
    /// Those that a prepared statement can cause whenever it is executed.
    latent: Marks,
    /// `None` unless the session is pooled.
    pub(super) pooling: Option<Box<PoolingState>>,
    settings: Vec<Setting>,
    setting_bytes: usize,
    /// Changed settings whose value is not known.
    unknown: BTreeSet<Box<[u8]>>,
    /// Custom settings that the server knows because they were used here. They may have no value.
    known: BTreeSet<Box<[u8]>>,
    statements: BTreeMap<Box<[u8]>, Statement>,
    statement_bytes: usize,
}

impl BackendState {
    /// The SQL that restores the settings, in order. Custom settings that only have to be known get an empty value
    /// if they have none.
    pub(super) fn settings(&self) -> impl Iterator<Item = Setting> {
        let is_set = |name| self.pooling.is_some() && self.settings.iter().any(|(set, _)| set == name);
        let known = self.known.iter().filter(move |name| !is_set(*name)).map(|name| {
            let quoted = literal(name);
            let set = [
                b"SELECT pg_catalog.set_config(",
                &*quoted,
                b", '', false) WHERE pg_catalog.current_setting(",
                &quoted,
                b", true) IS NULL",
            ];
            (name.clone(), set.concat().into())
        });
        known.chain(self.settings.iter().cloned())
    }

    /// The names of all changed settings.
    pub(super) fn changed(&self) -> impl Iterator<Item = &[u8]> {
        let settings = self.settings.iter().map(|(name, _)| name);
        let all = settings.chain(&self.unknown).chain(&self.known);
        all.map(|name| &**name)
    }

    /// All named statements.
    pub(super) fn statements(&self) -> impl Iterator<Item = &Statement> {
        self.statements.values()
    }

    /// Whether this statement is prepared here.
    pub(super) fn has(&self, statement: &Statement) -> bool {
        self.statements.get(statement.name()) == Some(statement)
    }

    /// A statement of a pooled session that this connection has not prepared.
    pub(super) fn absent(&self, name: &[u8]) -> Option<&Statement> {
        let pooling = self.pooling.as_ref()?;
        self.statements
            .get(name)
            .filter(|_| !pooling.prepared.contains(name))
    }

    /// Whether there is such a statement.
    pub(super) fn has_absent(&self) -> bool {
        self.pooling
            .as_ref()
            .is_some_and(|pooling| pooling.prepared.len() < self.statements.len())
    }

    /// Takes over from the session's former connection what restoring the session does not carry.
    pub(super) fn inherit(&mut self, old: Self) {
        self.latent = old.latent;
        self.marks.add_all(old.latent);
        if old.latent.has(Fixed::Settings) {
            self.unknown = old.unknown;
        }
        if let Some(pooling) = old.pooling {
            // RESET ROLE is not tracked.
            if self.settings.iter().any(|(name, _)| **name == *b"role") {
                self.marks.add(Fixed::Role);
            }
            self.pooling = Some(Box::new(PoolingState {
                own: pooling.own,
                ..PoolingState::default()
            }));
            (self.statements, self.statement_bytes) = (old.statements, old.statement_bytes);
        }
    }

    /// Replaces the settings with those that the server has listed.
    pub(super) fn replace_settings(&mut self, settings: Vec<Setting>) {
        (self.settings, self.setting_bytes) = (Vec::new(), 0);
        for (name, text) in settings {
            self.change(Change::Set(name, text));
        }
    }

    /// Records a statement that may be executed at any time, and most likely is at once; if it `is_named`, on later connections too.
    pub(super) fn may_run(&mut self, reading: Reading, is_named: bool) {
        let before = std::mem::replace(&mut self.marks, reading.marks);
        reading.configured.iter().for_each(|name| self.may_set(name));
        reading
            .touched
            .into_iter()
            .for_each(|name| self.touched(name, false));
        self.may_change(&reading.changes);
        if is_named {
            self.latent.add_all(self.marks);
        }
        self.marks.add_all(before);
    }

    /// Records that a session was restored here.
    pub(super) fn restored(&mut self, session: &SessionState) {
        for name in &session.changed {
            self.add_known(name.clone());
        }
        let unreported: Vec<Setting> = session.unreported_by(self).collect();
        for (name, text) in session.settings.iter().cloned().chain(unreported) {
            self.keep_setting(name, text);
        }
        for statement in &session.statements {
            self.keep_statement(statement.clone());
        }
    }

    /// Records a change that took effect.
    pub(super) fn change(&mut self, change: Change) {
        match change {
            Change::Set(name, _) if self.reports(&name) => self.may_set(&name),
            Change::Set(name, text) => self.keep_setting(name, text),
            Change::Characteristics(all) => {
                for (name, text) in all {
                    self.change(Change::Set(name, text));
                }
            }
            Change::Reset(name) => {
                self.forget_setting(&name);
                self.add_known(name);
            }
            Change::ResetAll => self.forget_settings(),
            Change::Discard => {
                self.marks.discard();
                self.latent = Marks::default();
                self.forget_settings();
                self.forget_statements();
            }
            Change::Deallocate(name) => self.closed(&name),
            Change::DeallocateAll => {
                self.marks.remove(Fixed::Statements);
                self.forget_statements();
            }
        }
    }

    /// Records changes of which it is not known whether or when they take effect.
    pub(super) fn may_change(&mut self, changes: &[Change]) {
        for change in changes {
            match change {
                Change::Set(name, _) | Change::Reset(name) => self.may_set(name),
                Change::Characteristics(all) => all.iter().for_each(|(name, _)| self.may_set(name)),
                Change::ResetAll => self.marks.add(Fixed::Settings),
                Change::Discard | Change::Deallocate(_) | Change::DeallocateAll => {
                    self.marks.add(Fixed::Statements);
                }
            }
        }
    }

    /// Records that a setting may have any value now. The server reports some values itself.
    pub(super) fn may_set(&mut self, name: &[u8]) {
        match name {
            b"seed" => self.marks.add(Fixed::Hidden),
            b"session_authorization" => self.marks.add(Fixed::Role),
            _ if !self.reports(name) => self.add_unknown(name.into()),
            _ => {
                self.forget_setting(name);
                if let Some(pooling) = &mut self.pooling {
                    pooling.own.insert(name.into());
                }
            }
        }
    }

    /// Records that a custom setting was set for one transaction, which may have failed before.
    pub(super) fn touched(&mut self, name: Box<[u8]>, failed: bool) {
        if failed && !self.known.contains(&name) {
            self.add_unknown(name);
        } else {
            self.add_known(name);
        }
    }

    fn reports(&self, name: &[u8]) -> bool {
        self.parameters.get(name).is_some()
    }

    fn keep_setting(&mut self, name: Box<[u8]>, text: Box<[u8]>) {
        self.forget_setting(&name);
        self.setting_bytes += name.len() + text.len();
        if self.setting_bytes > SETTING_BYTES {
            self.marks.add(Fixed::TooMuch);
            self.setting_bytes -= name.len() + text.len();
        } else {
            self.settings.push((name, text));
        }
    }

    /// Records that the server knows this custom setting.
    fn add_known(&mut self, name: Box<[u8]>) {
        if !name.contains(&b'.') || self.known.contains(&name) {
            return;
        }
        if self.known.len() < MOST_UNKNOWN {
            self.known.insert(name);
        } else {
            self.marks.add(Fixed::TooMuch);
        }
    }

    /// Records that only the server knows the value of this setting.
    fn add_unknown(&mut self, name: Box<[u8]>) {
        self.marks.add(Fixed::Settings);
        if self.unknown.len() < MOST_UNKNOWN {
            self.unknown.insert(name);
        } else {
            self.marks.add(Fixed::TooMuch);
        }
    }

    fn forget_setting(&mut self, name: &[u8]) {
        let bytes = &mut self.setting_bytes;
        self.settings.retain(|(known, text)| {
            let other = **known != *name;
            if !other {
                *bytes -= known.len() + text.len();
            }
            other
        });
    }

    fn forget_settings(&mut self) {
        let settings = std::mem::take(&mut self.settings)
            .into_iter()
            .map(|(name, _)| name);
        // A prepared statement can set them again.
        let unknown = if self.latent.has(Fixed::Settings) {
            self.unknown.clone()
        } else {
            std::mem::take(&mut self.unknown)
        };
        settings.chain(unknown).for_each(|name| self.add_known(name));
        self.setting_bytes = 0;
    }

    /// Processes the ParseComplete of a named statement, with the types that the server described.
    pub(super) fn parsed(&mut self, parse: &[u8], description: Option<Description>) {
        let Some(end) = parse.iter().position(|byte| *byte == 0) else {
            // The statement was too long to be kept.
            return self.marks.add(Fixed::TooMuch);
        };
        self.closed(parse.get(..end).unwrap_or_default());
        let Some(description) = description else {
            return self.not_kept(parse);
        };
        self.keep_statement(Statement {
            parse: parse.into(),
            description,
        });
    }

    /// Records that the statement of this Parse message cannot be prepared on another connection.
    fn not_kept(&mut self, parse: &[u8]) {
        match (&mut self.pooling, parse.first()) {
            (Some(pooling), Some(0)) => pooling.awaits_execution = true,
            (None, Some(0)) => {}
            _ => self.marks.add(Fixed::TooMuch),
        }
    }

    fn keep_statement(&mut self, statement: Statement) {
        if self.statement_bytes + statement.parse.len() > STATEMENT_BYTES {
            return self.not_kept(&statement.parse);
        }
        if let Some(pooling) = &mut self.pooling {
            pooling.prepared.insert(statement.name().into());
        }
        self.statement_bytes += statement.parse.len();
        self.statements.insert(statement.name().into(), statement);
    }

    /// Removes a statement that no longer exists.
    pub(super) fn closed(&mut self, name: &[u8]) {
        if let Some(statement) = self.statements.remove(name) {
            self.statement_bytes -= statement.parse.len();
        }
        if let Some(pooling) = &mut self.pooling {
            pooling.prepared.remove(name);
            pooling.placeholders.remove(name);
            pooling.awaits_execution &= !name.is_empty();
        }
    }

    /// Removes all named statements.
    pub(super) fn forget_statements(&mut self) {
        let names: Vec<_> = self
            .statements
            .keys()
            .filter(|name| !name.is_empty())
            .cloned()
            .collect();
        names.iter().for_each(|name| self.closed(name));
    }
}
