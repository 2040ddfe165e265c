//! The token of a planned change of sites: where the primary of a cluster stopped when the cluster was demoted.

use super::wal::{Lsn, Timeline, WalEnd};
use std::fmt::{self, Display, Formatter};
use std::str::FromStr;
use thiserror::Error;

/// Proof that the primary of the other site has stopped, and up to where its log goes: `SYSTEM-ID:TIMELINE:LSN`, such as
/// `7412345678901234567:5:0/3000148`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SiteToken {
    /// The database system identifier that both sites have.
    pub system_id: u64,
    /// End of everything that the stopped primary wrote.
    pub end: WalEnd,
}

/// A text that is no such token.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
#[error(
    "invalid token {0:?}. Hint: `matriarch demote-cluster` prints a token such as 7412345678901234567:5:0/3000148"
)]
pub struct BadSiteToken(String);

impl Display for SiteToken {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}:{}", self.system_id, self.end.timeline, self.end.lsn)
    }
}

impl FromStr for SiteToken {
    type Err = BadSiteToken;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let parsed = || {
            let (system_id, end) = text.trim().split_once(':')?;
            let (timeline, lsn) = end.split_once(':')?;
            Some(Self {
                system_id: system_id.parse().ok()?,
                end: WalEnd {
                    timeline: Timeline(timeline.parse().ok()?),
                    lsn: Lsn::from_str(lsn).ok()?,
                },
            })
        };
        parsed().ok_or_else(|| BadSiteToken(text.to_owned()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_token_is_read_as_it_is_printed() {
        let text = "7412345678901234567:5:0/3000148";
        assert_eq!(text.parse::<SiteToken>().unwrap().to_string(), text);
        for bad in ["", "5:0/3000148", "a:5:0/3000148", "7:5:3000148"] {
            assert!(bad.parse::<SiteToken>().is_err(), "{bad}");
        }
    }
}
