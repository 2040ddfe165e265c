//! Decides whether the unanswered requests of a session can have committed a transaction.
//!
//! Outside a transaction block, every statement commits, and even a SELECT can write. Inside one, only a statement that ends the
//! block can. Whatever is not known counts as a commit.

/// The effect of a text on the transaction block.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Control {
    /// It neither opens nor ends one.
    Neutral,
    /// It opens one before anything else, and does not end it.
    Begin,
    /// It may end one, and commits nothing.
    Rollback,
    /// It may commit.
    #[default]
    Commit,
}

impl Control {
    /// The effect of the statement that begins with this word.
    pub(super) fn of(word: &[u8]) -> Self {
        match word {
            b"begin" | b"start" => Self::Begin,
            b"rollback" | b"abort" => Self::Rollback,
            b"commit" | b"end" => Self::Commit,
            _ => Self::Neutral,
        }
    }

    /// The effect of a text in which another statement follows.
    pub(super) fn then(self, next: Self) -> Self {
        match (self, next) {
            (Self::Neutral | Self::Begin, Self::Neutral | Self::Begin) => self,
            _ => Self::Commit,
        }
    }
}

/// What is known about the requests since the client last had all its answers.
#[derive(Debug, Default)]
pub(super) struct Commits {
    /// The server has reported an open block, and no request can have ended it.
    is_in_block: bool,
    /// A BEGIN was sent. If it fails, the server skips what follows, but only up to the next Sync.
    has_begun: bool,
    /// A request may have committed explicitly.
    has_ended_block: bool,
    may_have_committed: bool,
    /// The number of requests that run statements, and of those that end a COPY.
    requests: usize,
    /// The only request cannot commit before its end, and waits for the data of a COPY.
    is_copying: bool,
}

impl Commits {
    /// Starts again from the transaction status of a session without unanswered requests.
    pub(super) fn new(is_in_block: bool) -> Self {
        Self {
            is_in_block,
            ..Self::default()
        }
    }

    pub(super) fn execute(&mut self, control: Control) {
        self.proceed();
        self.has_ended_block |= control == Control::Commit;
        match control {
            Control::Neutral => self.may_have_committed |= !self.is_in_block && !self.has_begun,
            Control::Begin => self.has_begun = true,
            Control::Rollback => {
                self.is_in_block = false;
                self.has_begun = false;
            }
            Control::Commit => self.may_have_committed = true,
        }
    }

    /// Processes CopyInResponse.
    pub(super) fn copy_in(&mut self) {
        self.is_copying = self.requests == 1 && !self.has_ended_block;
    }

    /// Processes CopyDone, or another request after which the server can proceed.
    pub(super) fn proceed(&mut self) {
        self.requests = self.requests.saturating_add(1);
        self.is_copying = false;
    }

    /// Processes a Sync, or the end of a Query.
    pub(super) fn sync(&mut self) {
        self.has_begun = false;
    }

    pub(super) fn may_have_committed(&self) -> bool {
        self.may_have_committed && !self.is_copying
    }
}
