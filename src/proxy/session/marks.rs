//! Reasons why a session cannot be moved: state that no other server has.

/// Why a session cannot be moved to another server.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Fixed {
    /// Its state was not tracked: it is a reader's session, or the proxy could not read its role before the log-in.
    #[error("its state was not tracked")]
    NotFollowed,
    /// It is in a transaction or waits for an answer.
    #[error("it has a query or transaction in progress")]
    Busy,
    /// Requests and answers did not match, or it uses the replication protocol.
    #[error("its protocol messages could not be tracked")]
    Lost,
    /// Its SQL cannot be parsed reliably, because of the encoding or the way of quoting.
    #[error("its SQL could not be parsed reliably")]
    Unreadable,
    /// LOAD.
    #[error("it loaded a library")]
    Loaded,
    /// LISTEN.
    #[error("it is listening for notifications")]
    Listens,
    /// A temporary table, view or sequence.
    #[error("it has temporary tables")]
    Temporary,
    /// A session-level advisory lock.
    #[error("it holds advisory locks")]
    Locks,
    /// A cursor WITH HOLD.
    #[error("it has an open cursor")]
    Cursor,
    /// SET ROLE or SET SESSION AUTHORIZATION.
    #[error("it changed its role")]
    Role,
    /// A setting that no server lists: one with a computed name, or the seed of `random()`.
    #[error("it changed a parameter whose value cannot be read back")]
    Hidden,
    /// A user-defined object of its database may have left state ([`super::Effects`]).
    #[error("a function, view or other object in its database can change session state")]
    Implicit,
    /// The effects of such an object can no longer be read.
    #[error("a function that it used has been dropped or replaced")]
    Changed,
    /// The old server has not reported the session's state, as after a crash.
    #[error("its state could not be read from the old server")]
    NotExamined,
    /// `proxy.move_sessions` does not allow the move.
    #[error("proxy.move_sessions does not allow moving it")]
    Disabled,
    /// PREPARE, or a DEALLOCATE whose effect is not known.
    #[error("it has prepared statements that cannot be restored")]
    Statements,
    /// currval or lastval.
    #[error("it called currval() or lastval()")]
    Sequence,
    /// It has more statements or settings than the proxy keeps.
    #[error("it has more prepared statements or parameter settings than the proxy can track")]
    TooMuch,
}

/// The state that a server does not list, the most informative first.
const UNLISTED: [Fixed; 5] = [
    Fixed::Unreadable,
    Fixed::Loaded,
    Fixed::Hidden,
    Fixed::Sequence,
    Fixed::TooMuch,
];

/// A set of those reasons.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Marks(u32);

impl Marks {
    pub(super) fn add(&mut self, why: Fixed) {
        self.0 |= bit(why);
    }

    pub(super) fn add_all(&mut self, others: Self) {
        self.0 |= others.0;
    }

    /// Removes the reasons that DISCARD ALL removes.
    pub(super) fn discard(&mut self) {
        self.0 &= !(bit(Fixed::Sequence) | bit(Fixed::TooMuch));
    }

    /// The most informative reason.
    pub(super) fn first(self) -> Option<Fixed> {
        UNLISTED.into_iter().find(|why| self.0 & bit(*why) != 0)
    }
}

fn bit(why: Fixed) -> u32 {
    1 << why as u32
}
