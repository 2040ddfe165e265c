//! The token of a site switch, by which one cluster passes the right to have a primary to another.

use super::remote::ClusterId;
use super::wal::{Lsn, Timeline, WalEnd};
use super::{Refusal, refusal};
use serde::{Deserialize, Serialize};
use std::fmt::{self, Display, Formatter};
use std::str::FromStr;

/// `SYSTEM-ID:TIMELINE:LSN:GENERATION:FROM:TO`, such as `7412345678901234567:5:0/3000148:1:3fa9c2d1:80b7e415`. It is not a secret. The
/// last field has a fixed length, so a truncated token is invalid.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SiteToken {
    /// The database system identifier that both clusters have.
    pub system_id: u64,
    /// End of everything that the stopped primary wrote.
    pub end: WalEnd,
    /// The generation that it begins. A cluster that has reached it refuses the token.
    pub generation: u64,
    /// The cluster that has issued it.
    pub from: ClusterId,
    /// The only cluster that accepts it.
    pub to: ClusterId,
}

impl Display for SiteToken {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        let Self {
            system_id,
            end,
            generation,
            from,
            to,
        } = self;
        write!(
            f,
            "{system_id}:{}:{}:{generation}:{from}:{to}",
            end.timeline, end.lsn
        )
    }
}

impl FromStr for SiteToken {
    type Err = Refusal;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let parsed = || {
            let fields: Vec<&str> = text.trim().split(':').collect();
            let [system_id, timeline, lsn, generation, from, to] = fields[..] else {
                return None;
            };
            Some(Self {
                system_id: system_id.parse().ok()?,
                end: WalEnd {
                    timeline: Timeline(timeline.parse().ok()?),
                    lsn: Lsn::from_str(lsn).ok()?,
                },
                generation: generation.parse::<u32>().ok()?.into(),
                from: from.parse().ok()?,
                to: to.parse().ok()?,
            })
        };
        parsed().ok_or_else(|| {
            refusal!(
                Invalid,
                "invalid token {text:?}. Hint: `matriarch site token` shows the token at the cluster that issued it"
            )
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_token_is_read_as_it_is_printed_and_not_when_truncated() {
        let text = "7412345678901234567:5:0/3000148:1:3fa9c2d1:00b7e415";
        assert_eq!(text.parse::<SiteToken>().unwrap().to_string(), text);
        for length in 0..text.len() {
            assert!(text.split_at(length).0.parse::<SiteToken>().is_err(), "{length}");
        }
    }
}
