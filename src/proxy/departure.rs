//! Decides when a session ends whose address is being handed over to another machine.
//!
//! Clients that begin to connect wait for the handover, so sessions end early. But a client that has just connected is not failed: it
//! completes its login, and gets the result of its first statement.

use matriarch_core::cluster::Moment;

/// How long a transaction may take to end, ms.
pub const DRAIN_MS: u64 = 350;
/// How long the handover waits for the proxy's last connection, ms. Only a login on a busy machine needs that long.
pub const DEPARTURE_MS: u64 = 2_000;
/// The time after the login in which a session is not ended, ms. Drivers send statements of their own first.
const SETUP_MS: u64 = 100;
/// The same while it has sent nothing, or is busy.
const FIRST_STATEMENT_MS: u64 = 500;

/// What that decision needs to know of one session.
#[derive(Debug, Default)]
pub(crate) struct Departure {
    has_sent_request: bool,
    /// When it noticed that its address is leaving.
    since: Option<Moment>,
    ends_when_idle: bool,
}

impl Departure {
    pub(crate) fn note_request(&mut self) {
        self.has_sent_request = true;
    }

    /// Whether it ends as soon as it is between two transactions.
    pub(crate) fn ends_when_idle(&self) -> bool {
        self.ends_when_idle
    }

    /// Returns whether it ends now, even if it is busy. Its login has ended at `began`.
    pub(crate) fn update(&mut self, is_leaving: bool, began: Moment, now: Moment) -> bool {
        self.since = is_leaving.then(|| self.since.unwrap_or(now));
        let age_ms = now.since(began);
        let spared_ms = if self.has_sent_request {
            SETUP_MS
        } else {
            FIRST_STATEMENT_MS
        };
        self.ends_when_idle = is_leaving && age_ms >= spared_ms;
        age_ms >= FIRST_STATEMENT_MS && self.since.is_some_and(|since| now.since(since) >= DRAIN_MS)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// When a session whose address leaves at 1,000 ms is ended if it is idle, and if it is busy.
    fn ends(began: u64, has_sent_request: bool) -> (Option<u64>, Option<u64>) {
        let mut departure = Departure {
            has_sent_request,
            ..Departure::default()
        };
        let (mut idle, mut busy) = (None, None);
        for now in began..3_000 {
            if departure.update(now >= 1_000, Moment(began), Moment(now)) {
                busy.get_or_insert(now);
            }
            if departure.ends_when_idle() {
                idle.get_or_insert(now);
            }
        }
        (idle, busy)
    }

    #[test]
    fn old_sessions_end_early_and_new_ones_get_their_first_result() {
        assert_eq!(ends(0, true), (Some(1_000), Some(1_350)));
        assert_eq!(ends(0, false), (Some(1_000), Some(1_350)));
        assert_eq!(ends(990, true), (Some(1_090), Some(1_490)));
        assert_eq!(ends(1_400, false), (Some(1_900), Some(1_900)));
    }
}
