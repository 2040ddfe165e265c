//! Ends a session: the reason, and the one error message that its client gets.

use super::error_response::Refusal;
use super::moving::MoveError;
use super::relay::{Relay, Suspension};
use super::session::{self, Fixed};

/// Why a session ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum End {
    /// One side has closed the connection.
    Closed,
    /// Its server is no longer the primary.
    Deposed,
    /// The connection to its server was lost, and the client does not know.
    Lost,
    /// Its server terminated it with an error message.
    Terminated,
    /// The proxy is shutting down.
    Stopping,
    /// One side violated PostgreSQL's protocol.
    ProtocolViolation,
    /// A commit's wait for standbys was cancelled, and it is not known whether a standby has received it.
    InDoubt,
}

/// Why a session of a primary was not moved to the next one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum NotMovedReason {
    /// It had state that cannot be restored elsewhere.
    Fixed(Fixed),
    /// Moving it was tried and failed.
    Failed(MoveError),
}

impl NotMovedReason {
    /// The reason's name in the metrics.
    pub(crate) fn label(self) -> &'static str {
        match self {
            Self::Fixed(Fixed::NotFollowed) => "not_followed",
            Self::Fixed(Fixed::Busy) => "busy",
            Self::Fixed(Fixed::Lost | Fixed::Unreadable) => "unreadable",
            Self::Fixed(Fixed::Calls | Fixed::Implicit | Fixed::Loaded | Fixed::Sequence) => "functions",
            Self::Fixed(Fixed::Listens) => "listens",
            Self::Fixed(Fixed::Temporary) => "temporary",
            Self::Fixed(Fixed::Locks) => "locks",
            Self::Fixed(Fixed::Cursor) => "cursor",
            Self::Fixed(Fixed::Role | Fixed::Settings | Fixed::Hidden | Fixed::Custom) => "settings",
            Self::Fixed(Fixed::Disabled) => "disabled",
            Self::Fixed(Fixed::Statements) => "statements",
            Self::Fixed(Fixed::TooMuch) => "too_much",
            Self::Failed(MoveError::Fixed(why)) => Self::Fixed(why).label(),
            Self::Failed(MoveError::Timeout) => "no_server",
            Self::Failed(MoveError::Refused | MoveError::Terminated) => "refused",
        }
    }
}

impl Relay {
    /// How the session ends if the server has closed the connection.
    pub(crate) fn end_of_server(&self) -> End {
        let reader = self.server.epoch.is_none() || self.has_terminated();
        let told = self
            .tracker
            .as_ref()
            .is_none_or(|tracker| tracker.client_knows_end());
        if reader || self.dismissed || told {
            End::Closed
        } else {
            End::Lost
        }
    }

    /// Sends the final error, as far as the client accepts it at once, and closes both connections.
    pub(crate) fn close(mut self, end: End) {
        let can_send_error = self.can_send_error();
        let words = self.final_message(end).filter(|_| can_send_error);
        self.client
            .stream
            .close_with(words.as_deref().unwrap_or_default());
        self.leave_pool();
        self.server.stream.close_with(&[]);
    }

    /// Ends a pooled session with this error.
    pub(crate) fn dismiss(&mut self, error: Vec<u8>) -> End {
        if self.tracker.is_some() && self.can_send_error() {
            self.client.stream.close_with(&error);
        }
        End::Closed
    }

    fn final_message(&mut self, end: End) -> Option<Vec<u8>> {
        let suspension = self.suspension.take();
        if let Some(why) = self.unmoved_reason(end) {
            self.counters.unmoved(why.label());
        }
        Some(match end {
            End::Terminated => match suspension {
                Some(Suspension::Move(_, words, _)) => words,
                _ => return None,
            },
            End::Deposed | End::Lost => self.end_reason(),
            End::Stopping if self.has_pending_request() => session::unanswered(),
            End::Stopping => Refusal::Stopping.to_message(),
            End::InDoubt => session::unknown_commit(),
            End::Closed | End::ProtocolViolation => return None,
        })
    }

    /// Whether a request is unanswered. An answer that is withheld may be that of a commit.
    pub(super) fn has_pending_request(&self) -> bool {
        let tracker = self.tracker.as_ref().filter(|tracker| tracker.is_ready());
        tracker.is_some_and(|tracker| tracker.has_pending_request() || !self.to_client.is_empty())
    }

    /// The final error if the server is no longer the primary.
    fn end_reason(&self) -> Vec<u8> {
        let Some(tracker) = &self.tracker else {
            return Refusal::Deposed.to_message();
        };
        if !tracker.is_ready() {
            return Refusal::NoPrimary.to_message();
        }
        if self.has_pending_request() {
            return session::unanswered();
        }
        match (self.move_error, self.movable(tracker)) {
            (Some(MoveError::Fixed(why)), _) | (_, Err(why)) => session::moved_away(why),
            _ => Refusal::Deposed.to_message(),
        }
    }

    /// Why the session was not moved to the next primary; `None` if it ends for another reason.
    fn unmoved_reason(&self, end: End) -> Option<NotMovedReason> {
        let epoch = self.server.epoch?;
        let told = self.dismissed || self.tracker.as_ref()?.client_knows_end();
        let ends = match end {
            End::Deposed | End::Lost | End::InDoubt => true,
            // The server has sent a final error itself. If its gate is shut, it was shutting down.
            End::Closed => told && !self.proxy.is_open(epoch),
            _ => false,
        };
        if !ends {
            return None;
        }
        if let Some(move_error) = self.move_error {
            return Some(NotMovedReason::Failed(move_error));
        }
        let tracker = self.tracker.as_ref()?;
        Some(match self.movable(tracker) {
            Err(why) => NotMovedReason::Fixed(why),
            Ok(_) => NotMovedReason::Fixed(Fixed::Busy),
        })
    }

    /// Whether an error message can follow what the client has received.
    fn can_send_error(&self) -> bool {
        // Unsent bytes may end within a message, and answers of a deposed primary are no longer forwarded.
        let tracker = self.tracker.as_ref();
        let at_boundary =
            self.suspension.is_some() || tracker.is_some_and(|tracker| tracker.is_at_boundary());
        self.withheld || (at_boundary && self.to_client.is_empty())
    }
}
