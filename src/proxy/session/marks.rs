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
    /// It used a procedure, a DO block or a function that is not known to leave no state.
    #[error("it called a function or procedure that may have changed session state")]
    Calls,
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
    /// A setting whose value is not known.
    #[error("it changed parameters in a way that cannot be restored")]
    Settings,
    /// A setting that no server lists: one with a computed name, or the seed of `random()`.
    #[error("it changed a parameter whose value cannot be read back")]
    Hidden,
    /// A user-defined object of its database may have left state ([`super::Effects`]).
    #[error("a function, view or other object in its database can change session state")]
    Implicit,
    /// It used a custom parameter, and the old server has not reported the value.
    #[error("it set a custom parameter whose value could not be read from the old server")]
    Custom,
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

/// The reasons that [`Marks`] holds, the most informative first; whether DISCARD ALL removes the state, and whether the server
/// can list it.
const ALL: [(Fixed, bool, bool); 14] = [
    (Fixed::Lost, false, false),
    (Fixed::Unreadable, false, false),
    (Fixed::Temporary, true, true),
    (Fixed::Locks, true, true),
    (Fixed::Listens, true, true),
    (Fixed::Cursor, true, true),
    (Fixed::Role, true, true),
    (Fixed::Loaded, false, false),
    (Fixed::Hidden, false, false),
    (Fixed::Settings, true, true),
    (Fixed::Statements, true, true),
    (Fixed::Sequence, true, false),
    (Fixed::TooMuch, true, false),
    (Fixed::Calls, false, true),
];

/// A set of reasons.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Marks(u16);

impl Marks {
    pub(super) fn add(&mut self, why: Fixed) {
        self.0 |= Self::of(why).0;
    }

    pub(super) fn add_all(&mut self, others: Self) {
        self.0 |= others.0;
    }

    pub(super) fn remove(&mut self, why: Fixed) {
        self.0 &= !Self::of(why).0;
    }

    /// Removes the reasons that DISCARD ALL removes.
    pub(super) fn discard(&mut self) {
        for (why, ..) in ALL.iter().filter(|(_, goes, _)| *goes) {
            self.remove(*why);
        }
    }

    /// The reasons whose state the server cannot list.
    pub(super) fn unlisted(mut self) -> Self {
        for (why, ..) in ALL.iter().filter(|(.., listed)| *listed) {
            self.remove(*why);
        }
        self
    }

    pub(super) fn has(self, why: Fixed) -> bool {
        self.0 & Self::of(why).0 != 0
    }

    /// The most informative reason.
    pub(super) fn first(self) -> Option<Fixed> {
        let mut all = ALL.iter().map(|(why, ..)| *why);
        all.find(|why| self.has(*why))
    }

    fn of(why: Fixed) -> Self {
        let place = ALL.iter().position(|(known, ..)| *known == why);
        Self(
            place
                .and_then(|place| 1_u16.checked_shl(u32::try_from(place).ok()?))
                .unwrap_or(0),
        )
    }
}
