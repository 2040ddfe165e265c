//! The protocol between daemon and guard over the guard's socket.
//!
//! First the guard sends a greeting of fixed format together with the lease page's descriptor. This format never changes, so
//! that any daemon can determine the protocol version of any guard. Then both sides send lines of JSON. A daemon is upgraded
//! while its guard runs, so after a release a field may only be added with a default; any other change needs a new [`PROTOCOL`].

use super::state::{Messenger, StartSpec, WatchdogOrder, WatchdogState};
use matriarch_base::helper::Names;
use matriarch_core::cluster::{Epoch, Moment};
use serde::{Deserialize, Serialize};
use std::borrow::Cow;
use std::path::PathBuf;

/// The protocol version of this program.
pub(super) const PROTOCOL: u32 = 1;
/// The names of the guard's socket and lock file in the Raft data directory.
pub(super) const NAMES: Names = Names {
    socket: Cow::Borrowed(c"guard.sock"),
    lock: "guard.lock",
};

const MAGIC: [u8; 8] = *b"MTRGUARD";

/// The first message on every connection, sent by the guard.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Greeting {
    pub(super) protocol: u32,
    pub(super) pid: i32,
}

impl Greeting {
    pub(super) const BYTES: usize = 16;

    pub(super) fn encode(self) -> [u8; Self::BYTES] {
        let ([m0, m1, m2, m3, m4, m5, m6, m7], [v0, v1, v2, v3], [p0, p1, p2, p3]) =
            (MAGIC, self.protocol.to_le_bytes(), self.pid.to_le_bytes());
        [m0, m1, m2, m3, m4, m5, m6, m7, v0, v1, v2, v3, p0, p1, p2, p3]
    }

    pub(super) fn decode(bytes: &[u8]) -> Option<Self> {
        let (magic, rest) = bytes.split_first_chunk::<8>()?;
        let (protocol, rest) = rest.split_first_chunk::<4>()?;
        let (pid, _) = rest.split_first_chunk::<4>()?;
        (*magic == MAGIC).then(|| Self {
            protocol: u32::from_le_bytes(*protocol),
            pid: i32::from_le_bytes(*pid),
        })
    }
}

/// A request of the daemon; its answer carries the same id.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Request {
    pub(super) id: u64,
    pub(super) ask: RequestKind,
}

/// The requests of a daemon.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum RequestKind {
    /// Read the lease page now.
    ReadLease,
    /// Start a postmaster.
    Start(Launch),
    /// Send the postmaster a signal, by its number.
    Signal(i32),
    /// Kill every process of the data directory.
    KillAll,
    /// Exit if nothing runs.
    Quit,
    /// Replace the settings.
    Configure(Settings),
    /// Adopt a postmaster that another program started.
    Adopt(Adoption),
    /// Stop controlling PostgreSQL until a daemon connects again.
    Release,
}

/// A running postmaster to adopt.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Adoption {
    pub(super) pid: i32,
    pub(super) data_dir: PathBuf,
}

/// A postmaster to start. The daemon has resolved the user, because name services may block.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Launch {
    pub(super) spec: StartSpec,
    /// The groups of the user that it runs as.
    pub(super) groups: Vec<u32>,
}

/// Settings that apply until they are replaced.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Settings {
    pub(super) messenger: Option<Messenger>,
    pub(super) watchdog: Option<WatchdogOrder>,
}

/// A message from the guard.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Event {
    State(StateMessage),
    Answer(Answer),
}

/// The answer to a request: a number, or why it was refused.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Answer {
    pub(super) id: u64,
    pub(super) result: Result<i32, Refusal>,
}

/// Why the guard has not carried out a request.
#[derive(Debug, thiserror::Error, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Refusal {
    /// The request may succeed when the work in progress has ended.
    #[error("the guard is still starting or stopping PostgreSQL; the request will be retried")]
    Busy,
    #[error("postmaster {0} is already running")]
    Running(i32),
    #[error("no postmaster is running under this guard")]
    NotRunning,
    #[error("PostgreSQL is running or this node holds the primary lease")]
    InUse,
    #[error("the primary lease expired before PostgreSQL was started")]
    LeaseEnded,
    #[error("this node does not hold the primary lease (epoch {0})")]
    NotArmed(Epoch),
    #[error("another guard holds the data directory {0}")]
    Locked(String),
    /// A process, a binary or the watchdog cannot be used; a retry is useless until the cause is removed.
    #[error("{0}")]
    Failed(String),
}

/// The state of the guard.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct StateMessage {
    pub(super) postmaster: Option<i32>,
    pub(super) exits: u64,
    /// The wait status of the last postmaster that ended.
    pub(super) last_exit: Option<i32>,
    pub(super) clean: bool,
    #[serde(default)]
    pub(super) has_many_orphans: bool,
    pub(super) fencing: bool,
    pub(super) fenced: Option<Epoch>,
    pub(super) armed: Option<(Epoch, Moment)>,
    pub(super) watchdog: WatchdogState,
}

impl StateMessage {
    /// Whether `new` holds no news for the daemon: extensions of a deadline are on the lease page.
    pub(super) fn is_equivalent(&self, new: &Self) -> bool {
        let epoch = |state: &Self| state.armed.map(|(epoch, _)| epoch);
        let armed = new.armed;
        epoch(self) == epoch(new) && Self { armed, ..*self } == *new
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_greeting_encoding_is_stable() {
        let greeting = Greeting {
            protocol: 1,
            pid: 258,
        };
        assert_eq!(&greeting.encode(), b"MTRGUARD\x01\0\0\0\x02\x01\0\0");
        assert_eq!(Greeting::decode(&greeting.encode()), Some(greeting));
        assert_eq!(Greeting::decode(b"GET / HTTP/1.1\r\n"), None);
        assert_eq!(Greeting::decode(b"MTRGUARD"), None);
    }

    #[test]
    fn the_json_message_format_is_stable() {
        let kill = serde_json::to_string(&Request {
            id: 3,
            ask: RequestKind::KillAll,
        })
        .unwrap();
        assert_eq!(kill, r#"{"id":3,"ask":"kill_all"}"#);
        assert_eq!(
            serde_json::to_string(&RequestKind::Release).unwrap(),
            r#""release""#
        );
        let state = concat!(
            r#"{"state":{"postmaster":7,"exits":1,"last_exit":9,"clean":false,"#,
            r#""fencing":false,"fenced":2,"armed":[3,4000],"watchdog":"off","later":1}}"#
        );
        let Event::State(parsed) = serde_json::from_str(state).unwrap() else {
            panic!()
        };
        assert_eq!(
            (parsed.postmaster, parsed.fenced, parsed.armed),
            (Some(7), Some(Epoch(2)), Some((Epoch(3), Moment(4000))))
        );
        assert_eq!(
            crate::state::exit_of(9).to_string(),
            "was killed by signal 9 (SIGKILL)"
        );
        assert_eq!(crate::state::exit_of(0x100).to_string(), "exited with code 1");
    }

    #[test]
    fn the_format_is_frozen() {
        matriarch_testing::assert_frozen::<Request>("guard_request");
        matriarch_testing::assert_frozen::<Event>("guard_event");
    }
}
