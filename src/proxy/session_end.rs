//! Ends a session: the reason, and the one error message that its client gets.

use super::error_response::Refusal;
use super::moving::MoveError;
use super::relay::Relay;
use super::session::{self, Fixed};
use matriarch_watch::Latest;

/// Why a session ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum End {
    /// One side has closed the connection.
    Closed,
    /// Its server is no longer the primary.
    Deposed,
    /// It is a reader's, and its server has become the primary.
    Promoted,
    /// The connection to its server was lost, and the client does not know.
    Lost,
    /// The proxy is shutting down.
    Stopping,
    /// One side violated PostgreSQL's protocol.
    ProtocolViolation,
    /// A commit's wait for standbys was cancelled, and it is not known whether a standby has received it.
    InDoubt,
}

impl MoveError {
    /// The reason's name in the metrics.
    pub(crate) fn label(self) -> &'static str {
        match self {
            Self::Fixed(Fixed::NotFollowed) => "not_followed",
            Self::Fixed(Fixed::Busy) => "busy",
            Self::Fixed(Fixed::Lost | Fixed::Unreadable | Fixed::NotExamined) => "unreadable",
            Self::Fixed(Fixed::Implicit | Fixed::Changed | Fixed::Loaded | Fixed::Sequence) => "functions",
            Self::Fixed(Fixed::Listens) => "listens",
            Self::Fixed(Fixed::Temporary) => "temporary",
            Self::Fixed(Fixed::Locks) => "locks",
            Self::Fixed(Fixed::Cursor) => "cursor",
            Self::Fixed(Fixed::Role | Fixed::Hidden) => "settings",
            Self::Fixed(Fixed::Disabled) => "disabled",
            Self::Fixed(Fixed::Statements) => "statements",
            Self::Fixed(Fixed::TooMuch) => "too_much",
            Self::Timeout => "no_server",
            Self::Refused => "refused",
        }
    }
}

impl Relay {
    /// How the session ends if the server has closed the connection.
    pub(crate) fn end_of_server(&self) -> End {
        let reader = self.server.epoch.is_none() || self.has_terminated();
        if reader || self.tracker.client_knows_end() {
            End::Closed
        } else {
            End::Lost
        }
    }

    /// Sends the final error, as far as the client accepts it at once, and closes both connections.
    pub(crate) fn close(mut self, end: End) {
        let can_send_error = self.can_send_error();
        // This also counts the session, so it is needed even if nothing can be sent.
        let message = self.final_message(end);
        let words = if can_send_error { message } else { None };
        self.client
            .stream
            .close_with(words.as_deref().unwrap_or_default());
        self.server.stream.close_with(&[]);
    }

    fn final_message(&self, end: End) -> Option<Vec<u8>> {
        if let Some(why) = self.unmoved_reason(end) {
            self.counters.unmoved(why.label());
        }
        Some(match end {
            End::Deposed | End::Promoted | End::Lost | End::Stopping if self.may_have_committed() => {
                session::unanswered()
            }
            End::Deposed | End::Lost if !self.tracker.is_ready() => Refusal::NoPrimary.to_message(),
            End::Deposed | End::Lost => match self.move_error() {
                MoveError::Fixed(why) => session::moved_away(why),
                MoveError::Timeout | MoveError::Refused => Refusal::Deposed.to_message(),
            },
            End::Promoted => Refusal::Promoted.to_message(),
            End::Stopping => Refusal::Stopping.to_message(),
            End::InDoubt => session::unknown_commit(),
            End::Closed | End::ProtocolViolation => return None,
        })
    }

    /// Whether a request is unanswered. An answer that is withheld may be that of a commit.
    pub(super) fn has_pending_request(&self) -> bool {
        self.tracker.is_ready() && (self.tracker.has_pending_request() || !self.to_client.is_empty())
    }

    fn may_have_committed(&self) -> bool {
        let is_on_standby =
            self.server.epoch.is_none() && self.proxy.routes.latest().ro.contains(&self.server.endpoint);
        self.has_pending_request() && !is_on_standby && self.tracker.may_have_committed()
    }

    fn move_error(&self) -> MoveError {
        self.move_error
            .unwrap_or_else(|| MoveError::Fixed(self.movable().err().unwrap_or(Fixed::NotExamined)))
    }

    /// Why the session was not moved to the next primary; `None` if it ends for another reason.
    fn unmoved_reason(&self, end: End) -> Option<MoveError> {
        let epoch = self.server.epoch?;
        let client_knows_end = self.tracker.client_knows_end() && !self.has_terminated();
        let ends = match end {
            End::Deposed | End::Lost | End::InDoubt => true,
            // The server has sent a final error itself. If its gate is shut, it was shutting down.
            End::Closed => client_knows_end && !self.proxy.is_open(epoch),
            _ => false,
        };
        ends.then(|| self.move_error())
    }

    /// Whether an error message can follow what the client has received.
    fn can_send_error(&self) -> bool {
        // Unsent bytes may end within a message, and answers of a deposed primary are no longer forwarded.
        let at_boundary = self.suspension.is_some() || self.tracker.is_at_boundary();
        self.withheld || (at_boundary && self.to_client.is_empty())
    }
}
