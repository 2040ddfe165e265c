//! What the tracker does in addition for a pooled session, which may give up its connection whenever it is idle.

use super::backend::BackendState;
use super::effects::Effects;
use super::examination::{Examined, Scope};
use super::final_error::error;
use super::frame::{encode, first_message, split_string};
use super::marks::Fixed;
use super::restoration::Restoration;
use super::state::SessionState;
use super::tracker::SessionTracker;
use std::collections::BTreeSet;

/// The kinds of objects whose creation or change makes a database's [`Effects`] outdated, as they appear in command tags.
const DEFINITIONS: [&[u8]; 8] = [
    b"FUNCTION",
    b"PROCEDURE",
    b"ROUTINE",
    b"VIEW",
    b"RULE",
    b"POLICY",
    b"TRIGGER",
    b"EXTENSION",
];

/// After so many transactions in a pipeline, its client can be made to wait.
const PIPELINED_PER_TURN: u8 = 4;

/// The part of a [`BackendState`] that only pooled sessions have.
#[derive(Debug, Default)]
pub(super) struct PoolingState {
    /// The reported settings that the session has set itself, in lower case.
    pub(super) own: BTreeSet<Box<[u8]>>,
    /// Another reported setting has changed, either by a reload or by code that was not seen.
    pub(super) has_unexplained_change: bool,
    /// The session's statements that this connection has prepared.
    pub(super) prepared: BTreeSet<Box<[u8]>>,
    /// Those of which it has only the name.
    pub(super) placeholders: BTreeSet<Box<[u8]>>,
    /// The unnamed statement is too long to be kept, and has not been executed.
    pub(super) awaits_execution: bool,
    /// The session's transaction has created or changed one of the [`DEFINITIONS`].
    pub(super) is_defining: bool,
    /// Such a transaction has ended.
    pub(super) has_defined: bool,
    /// How many transactions have ended since the session was last idle.
    pub(super) pipelined: u8,
    pub(super) restoration: Restoration,
}

impl PoolingState {
    /// Records the end of a transaction, after which other sessions can use the objects that it has defined.
    pub(super) fn transaction_ended(&mut self) {
        self.has_defined |= std::mem::take(&mut self.is_defining);
    }
}

/// What the server must be asked before a connection changes hands. `suspected` comes from [`SessionTracker::suspected_scope`].
pub fn required_scope(suspected: Option<Scope>, effects: &Effects) -> Option<Scope> {
    if effects.is_empty() {
        suspected
    } else {
        Some(Scope::All)
    }
}

/// The effect of a cancel request on requests that no server has seen.
pub enum Cancellation {
    /// They execute nothing, and keep waiting.
    Ignored,
    /// They are one query, and this is its response. The statements were closed before the query, and have to be forgotten.
    Answered(Vec<u8>, Vec<Box<[u8]>>),
    /// The later ones may depend on the first, which could be a BEGIN.
    Impossible,
}

/// Cancels requests that wait for a connection.
pub fn canceled_while_waiting(mut requests: &[u8]) -> Cancellation {
    let (mut kinds, mut response, mut closed) = (Vec::new(), Vec::new(), Vec::new());
    while let Some((kind, body)) = first_message(requests) {
        requests = requests.get(5 + body.len()..).unwrap_or_default();
        if let (b'C', true, Some((target, _))) = (kind, kinds.is_empty(), split_string(body)) {
            closed.extend(target.strip_prefix(b"S").map(Box::from));
            response.extend(encode(b'3', &[]));
            continue;
        }
        // A server ignores COPY data after an error.
        kinds.extend(Some(kind).filter(|kind| !b"dcf".contains(kind)));
    }
    match kinds.iter().position(|kind| b"QSF".contains(kind)) {
        _ if !requests.is_empty() => Cancellation::Impossible,
        Some(end) if end + 1 == kinds.len() => {
            let canceled = error("ERROR", "57014", "canceling statement due to user request", []);
            Cancellation::Answered([response, canceled, encode(b'Z', &[b"I"])].concat(), closed)
        }
        _ if kinds.iter().any(|kind| b"QEF".contains(kind)) => Cancellation::Impossible,
        _ => Cancellation::Ignored,
    }
}

impl SessionTracker {
    /// Tracks everything that pooling needs. Has to be called at the beginning.
    pub fn enable_pooling(&mut self) {
        self.requests.get_or_insert_default().keeps_unnamed = true;
        self.server.pooling = Some(Box::default());
    }

    /// Whether the session is between two transactions.
    pub fn is_releasable(&self) -> bool {
        let awaits_execution = self
            .server
            .pooling
            .as_ref()
            .is_some_and(|pooling| pooling.awaits_execution);
        self.is_idle() && !self.has_pending_request() && !awaits_execution && !self.has_terminated()
    }

    /// Whether the client has had its turn in a pipeline, and will be idle if no further request is forwarded.
    pub fn can_end_pipeline(&self) -> bool {
        let pooling = self.server.pooling.as_ref();
        pooling.is_some_and(|pooling| pooling.pipelined >= PIPELINED_PER_TURN)
            && self.queue.is_draining()
            && self.from_client.at_boundary()
    }

    /// Whether it will never be known again when the session is idle.
    pub fn is_lost(&self) -> bool {
        self.queue.is_lost()
    }

    /// Whether the session has ended a transaction that created or changed a function, view or similar object since the last call.
    pub fn take_definitions(&mut self) -> bool {
        self.server
            .pooling
            .as_mut()
            .is_some_and(|pooling| std::mem::take(&mut pooling.has_defined))
    }

    /// Forgets a prepared statement of a session that has no connection.
    pub fn close_statement(&mut self, name: &[u8]) {
        self.server.closed(name);
    }

    /// What the session's own requests make it necessary to read back.
    pub fn suspected_scope(&self) -> Option<Scope> {
        let mut others = self.server.marks;
        others.remove(Fixed::Role);
        others.remove(Fixed::Settings);
        // The role may have allowed a setting that the user cannot repeat.
        let is_built_in = |name: &[u8]| !name.contains(&b'.') && !matches!(name, b"role" | b"search_path");
        if others.first().is_some()
            || self.server.marks.has(Fixed::Role) && self.server.changed().any(is_built_in)
            || self
                .server
                .pooling
                .as_ref()
                .is_some_and(|pooling| pooling.has_unexplained_change)
        {
            return Some(Scope::All);
        }
        (self.server.marks != others || self.server.changed().any(|name| name.contains(&b'.')))
            .then_some(Scope::Named)
    }

    /// Replaces the tracked state with what the server has listed, and returns what the next connection needs.
    ///
    /// # Errors
    /// The session has state that pins it to its connection.
    pub fn correct(&mut self, mut found: Examined) -> Result<SessionState, Fixed> {
        if let Some(why) = found.fixed.or(found.is_privileged.then_some(Fixed::Settings)) {
            return Err(why);
        }
        if let Some(pooling) = self.server.pooling.as_ref().filter(|_| found.scope == Scope::All) {
            let expected = &pooling.prepared | &pooling.placeholders;
            if !found.statements.is_subset(&expected) {
                return Err(Fixed::Statements);
            }
            for name in expected
                .difference(&found.statements)
                .filter(|name| !name.is_empty())
            {
                self.server.closed(name);
            }
        }
        // The role comes last, because it may lack the privilege for a setting. `none` may differ from the user's default.
        let none = || (Box::from(&b"role"[..]), Box::from(&b"SET ROLE NONE"[..]));
        found.settings.extend(
            found
                .role
                .or_else(|| self.server.marks.has(Fixed::Role).then(none)),
        );
        self.server.replace_settings(found.settings);
        self.movable_if_examined()
    }

    /// What the next session has to know about the connection that this one leaves.
    pub fn vacated(&self) -> BackendState {
        let mut server = BackendState::default();
        (server.key, server.parameters) = (self.server.key.clone(), self.server.parameters.clone());
        server
    }

    /// Processes the body of a ParameterStatus.
    pub(super) fn parameter_reported(&mut self, body: &[u8]) {
        let Some((pooling, (name, _))) = self
            .server
            .pooling
            .as_mut()
            .zip(split_string(body))
            .filter(|_| self.server.status.is_some())
        else {
            return;
        };
        pooling.has_unexplained_change |= !pooling.own.contains(&*name.to_ascii_lowercase());
        if name == b"client_encoding" {
            pooling.has_unexplained_change = true;
            self.encoding_changed();
        }
    }

    /// Statements and the names of parameters are kept in the encoding in which the client sent them, so they cannot be sent again.
    fn encoding_changed(&mut self) {
        let is_ascii = |parse: &[u8]| parse.split(|byte| *byte == 0).take(2).all(<[u8]>::is_ascii);
        let affected = self.server.statements().filter(|one| !is_ascii(&one.parse));
        let affected: Vec<Box<[u8]>> = affected.map(|one| one.name().into()).collect();
        if !affected.is_empty() || !self.server.changed().all(<[u8]>::is_ascii) {
            self.server.marks.add(Fixed::Unreadable);
        }
        for name in affected {
            if self.server.absent(&name).is_some() {
                self.server.closed(&name);
            }
        }
    }

    /// Processes the body of a CommandComplete.
    pub(super) fn command_completed(&mut self, body: &[u8]) {
        let Some((pooling, (tag, _))) = self.server.pooling.as_mut().zip(split_string(body)) else {
            return;
        };
        let object = tag
            .strip_prefix(b"CREATE ")
            .or_else(|| tag.strip_prefix(b"ALTER "));
        pooling.is_defining |= tag == b"DO" || object.is_some_and(|object| DEFINITIONS.contains(&object));
        if tag == b"COMMIT" {
            pooling.transaction_ended();
        }
        if matches!(tag, b"DEALLOCATE ALL" | b"DISCARD ALL") {
            self.server.forget_statements();
        }
    }
}
