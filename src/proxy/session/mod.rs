//! Tracks one client session: idle or busy, and the state that must be restored on another server. No I/O and no clock.
//!
//! ```text
//!  client --bytes--> frontend()  +----------------+  backend() <--bytes-- server
//!                                | SessionTracker |
//!    how much may be forwarded <-+-------+--------+-----> keys, is_idle
//!                                        |
//!                      Requests ---> BackendState          what this connection has
//!                                        |  movable(), then an Examination by the old server
//!                                   SessionState           what the client relies on
//!                                        |
//!                                      Login <--bytes--> another server
//! ```
//!
//! **Framing.** After the StartupMessage, every message consists of a kind, a length and a body. The tracker goes from header to
//! header; it reads only the bodies it needs (ReadyForQuery, ParameterStatus, BackendKeyData, notices; with
//! [`SessionTracker::follow_text`] also the client's SQL) and copies only those that arrive in pieces. Requests are queued until
//! they are answered, so a session counts as idle only when nothing is in progress, in pipelines and COPY too.
//!
//! **Commits.** A commit whose wait for a standby is cancelled succeeds, with a warning. The tracker recognizes the warning by
//! the function that raised it, since messages are translated. The completion after it is held back until [`Proofs`] confirms
//! that a standby has received everything up to here. Otherwise the session ends with 40003, and the client was not told anything
//! wrong.
//!
//! **Moves.** The state of an idle session is read from its server ([`Examination`]), never derived from its SQL. The tracker keeps only
//! what the server cannot return: the Parse messages of named statements, the names of custom parameters, and whether the session has
//! state that is not listed anywhere ([`Fixed`]). [`Login`] restores settings and statements; all other state prevents the move.
//!
//! **Caveats.** The client's SQL does not show code that runs unseen (triggers, rules, views, operators); what that may leave is
//! judged for the whole database ([`Effects`]). A session that has called `currval` is not moved; one that first calls it after
//! a move gets an error, unless it has used the sequence again. A client that compares `pg_backend_pid()` with the process id of
//! its key sees a difference. Memory is bounded per session; a
//! session that exceeds the bound cannot be moved.

mod answers;
mod backend;
mod commits;
mod description;
mod difference;
mod effects;
mod examination;
mod final_error;
mod frame;
mod key;
mod lexer;
mod login;
mod marks;
mod notice;
mod parameters;
mod proofs;
mod queue;
mod reader;
mod requests;
mod scram;
mod state;
mod tracker;
mod userlist;

pub use answers::SECRET;
pub use backend::BackendState;
pub use effects::Effects;
pub use examination::{Examination, Examined};
pub use final_error::{fatal_error, moved_away, unanswered, unknown_commit};
pub use frame::{ProtocolViolation, encode, first_message};
pub use key::BackendKey;
pub use login::{At, Login, LoginError, Step};
pub use marks::Fixed;
pub use proofs::{Answer, Batch, Proofs, Ticket};
pub use scram::{
    Challenge, ClientKey, PLAIN as PLAIN_SCRAM, PLUS as PLUS_SCRAM, ScramClient, ScramError, ScramServer,
    Verifier, nonce,
};
pub use state::{SessionState, option as startup_option, options as startup_options};
pub use tracker::{Forward, Insertion, SessionTracker, with_insertions};
pub use userlist::{Credentials, Stored, Userlist, UserlistError};
