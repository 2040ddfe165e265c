//! The client's requests that the server has not answered yet.

use std::collections::VecDeque;

/// The maximum number of requests in a pipeline. A session that exceeds it counts as busy from then on.
const DEEPEST: usize = 4096;
/// The maximum size of named statements kept until the server has parsed them, in bytes.
const MOST_BYTES: usize = 1 << 20;
/// The capacity that an empty queue may keep.
const ROOM: usize = 32;

/// A message of the client whose answer matters for the session's state.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Request {
    /// Query or FunctionCall, answered by ReadyForQuery.
    Query,
    /// Sync, answered by ReadyForQuery.
    Sync,
    /// Parse, with its body if the statement is named.
    Parse(Option<Box<[u8]>>),
    /// Close, with the name if it closes a named statement.
    Close(Option<Box<[u8]>>),
}

/// Unanswered requests, in order.
#[derive(Debug, Default)]
pub(super) struct Queue {
    requests: VecDeque<Request>,
    /// The size of the named statements in the queue, in bytes.
    bytes: usize,
    /// Messages were sent that need a Sync.
    unsynced: bool,
    /// At least the number of Bind, Describe and Execute messages that have not been answered.
    steps: usize,
    /// The server is receiving COPY data and ignores a Sync until it ends.
    copying: bool,
    /// Requests and answers did not match, or there were too many. The queue then never counts as empty again.
    lost: bool,
}

impl Queue {
    /// Whether everything has been answered.
    pub(super) fn is_empty(&self) -> bool {
        self.requests.is_empty() && !self.unsynced && !self.copying && !self.lost
    }

    /// Whether requests and answers did not match.
    pub(super) fn is_lost(&self) -> bool {
        self.lost
    }

    /// Stops tracking new requests. Those in the queue are still tracked, because answers to the proxy's own messages may be
    /// among theirs.
    pub(super) fn lose(&mut self) {
        self.lost = true;
    }

    /// Adds a request. Returns whether its answer will be recognized.
    pub(super) fn ask(&mut self, mut asked: Request) -> bool {
        // After an error in the messages before the missing Sync, the server would skip this request.
        if asked == Request::Query && self.unsynced {
            self.lose();
        }
        let mut is_kept = true;
        if let Request::Parse(Some(parse)) = &mut asked {
            is_kept = self.bytes + parse.len() <= MOST_BYTES;
            if !is_kept {
                asked = Request::Parse(Some(Box::default()));
            } else {
                self.bytes += parse.len();
            }
        }
        match asked {
            Request::Sync if self.copying => return false,
            Request::Sync => self.unsynced = false,
            Request::Query => {}
            Request::Parse(_) | Request::Close(_) => self.unsynced = true,
        }
        if self.requests.len() >= DEEPEST {
            self.lose();
        }
        if !self.lost {
            self.requests.push_back(asked);
        }
        is_kept && !self.lost
    }

    /// Whether the Parse of a named statement is unanswered.
    pub(super) fn is_parsing(&self) -> bool {
        self.bytes > 0 || self.lost
    }

    /// Removes the oldest request.
    fn next(&mut self) -> Option<Request> {
        let next = self.requests.pop_front();
        if let Some(Request::Parse(Some(parse))) = &next {
            self.bytes = self.bytes.saturating_sub(parse.len());
        }
        next
    }

    /// Records a Bind, Describe or Execute.
    pub(super) fn begin_step(&mut self) {
        self.steps += 1;
        self.unsynced = true;
    }

    /// Processes a message that ends the answer to one of them, unless it belongs to a Query.
    pub(super) fn end_step(&mut self) {
        self.steps = self
            .steps
            .saturating_sub(usize::from(self.requests.front() != Some(&Request::Query)));
    }

    /// Lets a Query take the place of the missing Sync if everything before it is answered, as after a prepare in asyncpg.
    pub(super) fn waive_sync(&mut self) {
        self.unsynced &= self.steps > 0 || !self.requests.is_empty();
    }

    /// Processes ParseComplete. Returns the body of the Parse if the statement is named.
    pub(super) fn parsed(&mut self) -> Option<Box<[u8]>> {
        match self.next() {
            Some(Request::Parse(body)) => body,
            _ => {
                self.lose();
                None
            }
        }
    }

    /// Processes CloseComplete. Returns the name if it was a named statement.
    pub(super) fn closed(&mut self) -> Option<Box<[u8]>> {
        match self.next() {
            Some(Request::Close(name)) => name,
            _ => {
                self.lose();
                None
            }
        }
    }

    /// Processes ReadyForQuery. Requests before the one it answers have failed, or they would have been answered.
    pub(super) fn ready(&mut self) {
        self.copying = false;
        loop {
            let next = self.next();
            self.lost |= next.is_none();
            if matches!(next, None | Some(Request::Query | Request::Sync)) {
                break;
            }
        }
        if self.requests.is_empty() && self.requests.capacity() > ROOM {
            self.requests = VecDeque::new();
        }
        if self.is_empty() {
            self.steps = 0;
        }
    }

    /// Processes CopyInResponse. The server treats a Sync that was sent early as part of the COPY and ignores it.
    pub(super) fn copy_in(&mut self) {
        self.copying = true;
        if self.requests.front() == Some(&Request::Query) {
            return;
        }
        while self.requests.front() == Some(&Request::Sync) {
            self.requests.pop_front();
        }
        self.unsynced = true;
        if !self.requests.is_empty() {
            self.lose();
        }
    }

    /// Ends the COPY: the client has sent all data, or the server has failed.
    pub(super) fn copied(&mut self) {
        self.copying = false;
    }
}
