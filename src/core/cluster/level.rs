//! Levels: what a member's release must understand before a command is proposed or a request is accepted (docs/design.md, section 12).
//!
//! An older release ignores a field that it does not know, and would then do something else than was decided. So the level of a value
//! derives from its content: it is that of the newest field or variant which it uses. A field at its default is not used.
//! `src/testing/formats/testdata` records the level of each, and `envelope_test.rs` verifies the functions here against that record.

use super::command::{Act, Command, Outcome};
use super::report::{PeerMessage, PeerReply};
use super::request::{ClusterRequest, NodeRequest};
use super::state::State;
use super::{Refusal, refusal};

/// The level of everything that version 0.10.0 understands.
pub const FIRST_LEVEL: u16 = 1;
/// The highest level that this build understands, and that its member registers. A release raises it at most once.
pub const LEVEL: u16 = 2;
/// The oldest release, by its major and minor version, that can be in a cluster with this one.
const OLDEST_PEER: (u32, u32) = (0, 10);

/// A value that is replicated or sent to another member.
pub trait Leveled {
    /// The lowest level at which a release understands all of this value.
    fn level(&self) -> u16;
}

impl Leveled for Act {
    fn level(&self) -> u16 {
        match self {
            // It tells the others that a member has a new level, so it can never wait for one.
            Self::Register(_) => FIRST_LEVEL,
            Self::Procedure { with: Some(act), .. } => act.level(),
            // An earlier release would ignore the libraries and access rules.
            Self::Bootstrap { config, .. } | Self::Configure { config, .. } if has_seal(config) => 2,
            _ => FIRST_LEVEL,
        }
    }
}

fn has_seal(config: &str) -> bool {
    serde_json::from_str::<serde_json::Value>(config).is_ok_and(|keys| keys.get(super::SEAL).is_some())
}

impl Leveled for Command {
    fn level(&self) -> u16 {
        self.act.level()
    }
}

impl Leveled for ClusterRequest {
    fn level(&self) -> u16 {
        match self {
            Self::Drain(_) | Self::Undrain { .. } | Self::Configure { is_sealed: true, .. } => 2,
            _ => FIRST_LEVEL,
        }
    }
}

impl Leveled for NodeRequest {
    fn level(&self) -> u16 {
        match self {
            Self::Rehearse { .. } | Self::AnnounceCrash => 2,
            _ => FIRST_LEVEL,
        }
    }
}

impl Leveled for PeerMessage {
    fn level(&self) -> u16 {
        match self {
            Self::Request(request) => request.level(),
            Self::Forwarded(forwarded) => forwarded.order.level(),
            Self::VipClients(_) => 2,
            Self::Report(_) | Self::RequestReport | Self::ReportAge(_) => FIRST_LEVEL,
        }
    }
}

impl Leveled for State {
    fn level(&self) -> u16 {
        self.raised_level.unwrap_or(FIRST_LEVEL)
    }
}

/// Every member must be able to read a response.
impl Leveled for PeerReply {
    fn level(&self) -> u16 {
        FIRST_LEVEL
    }
}

impl Leveled for Outcome {
    fn level(&self) -> u16 {
        FIRST_LEVEL
    }
}

impl State {
    /// Checks that every member has registered the level of this act or request.
    ///
    /// # Errors
    /// The members that have not.
    pub fn require_level(&self, value: &impl Leveled) -> Result<(), Refusal> {
        let level = value.level();
        let behind = self.members.values().filter(|member| member.info.level < level);
        let names: Vec<&str> = behind.map(|member| member.info.name.as_str()).collect();
        if names.is_empty() {
            return Ok(());
        }
        Err(refusal!(
            NotPossible,
            "this requires a newer version of Matriarch on {}. Hint: finish the update on all members, including witnesses; \
             see docs/how-to/restart-and-update.md",
            names.join(", ")
        ))
    }

    /// Notes that the log has an entry of this level, whether or not that changes anything else.
    pub(super) fn raise_level(&mut self, level: u16) {
        if level > self.level() {
            self.raised_level = Some(level);
        }
    }
}

/// Why a member that runs this version of Matriarch cannot be in a cluster with this build, if it is too old. Versions 0.9.0 and 0.10.0
/// register the same level, so only their numbers tell them apart.
pub fn why_unsupported(version: &str) -> Option<String> {
    let mut numbers = version.split('.').map(str::parse::<u32>);
    let release = (numbers.next()?.ok()?, numbers.next()?.ok()?);
    let (major, minor) = OLDEST_PEER;
    (release < OLDEST_PEER).then(|| {
        format!(
            "runs Matriarch {version}, which cannot be in a cluster with this version. Hint: update it to {major}.{minor} first"
        )
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::{MemberName, ResultCode};
    use crate::decide::script::Scenario;

    struct Next;

    impl Leveled for Next {
        fn level(&self) -> u16 {
            LEVEL + 1
        }
    }

    #[test]
    fn a_level_is_refused_until_the_last_member_has_it() {
        let mut state = Scenario::empty(&["a", "b", "c"]).state;
        assert_eq!(state.require_level(&ClusterRequest::ResumeBackups), Ok(()));
        for (updated, behind) in [
            ("b", "on a, b, c. Hint"),
            ("a", "on a, c. Hint"),
            ("c", "on c. Hint"),
        ] {
            let refusal = state.require_level(&Next).unwrap_err();
            assert_eq!(refusal.status, ResultCode::NotPossible);
            assert!(refusal.message.contains(behind), "{refusal}");
            state
                .members
                .get_mut(&MemberName::from(updated))
                .unwrap()
                .info
                .level = LEVEL + 1;
        }
        assert_eq!(state.require_level(&Next), Ok(()));
    }

    #[test]
    fn the_level_of_the_state_only_rises_and_the_first_is_not_stored() {
        let mut state = State::default();
        state.raise_level(FIRST_LEVEL);
        assert_eq!(state, State::default());
        state.raise_level(3);
        state.raise_level(2);
        assert_eq!(state.level(), 3);
    }

    #[test]
    fn versions_are_compared_as_numbers() {
        assert!(why_unsupported("0.9.0").unwrap().contains("to 0.10 first"));
        for version in ["0.10.0", "0.11.2", "1.0.0", env!("CARGO_PKG_VERSION"), ""] {
            assert_eq!(why_unsupported(version), None, "{version}");
        }
    }
}
