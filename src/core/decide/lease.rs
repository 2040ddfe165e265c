//! Lease arithmetic: when a primary must have stopped, and when another may be promoted.
//!
//! The holder counts from when it *sent* the report that was answered. The leader counts from when it answered, which
//! is later, and adds the clock drift. Clock readings are never compared between machines, only durations. See
//! design.md, rules 1 to 6.

use crate::cluster::Moment;

/// Delay to expect without real-time priority on a machine whose CPUs are saturated, ms. Such a member reports exactly this value
/// unless it has measured more.
pub const ORDINARY_DELAY_MS: u64 = 500;

/// Largest assumed difference in the rate of two clocks, percent (NTP slews by 0.05 %).
const DRIFT_PER_CENT: u64 = 1;
/// Covers packets that were on the wire when the guard ended the last process at the deadline.
pub const GUARD_SLACK_MS: u64 = 100;
/// The daemon stops PostgreSQL this long before the deadline.
pub const STOP_MARGIN_MS: u64 = 500;

/// A shorter round trip than this fits into the margin of every valid `ttl`.
const LOCAL_MS: u64 = 10;
/// Patroni accepts no shorter `ttl`.
pub const PATRONI_LEAST_TTL_MS: u64 = 20_000;

/// Stands for "no deadline" while the cluster is paused: ten years, longer than any machine runs, and still a number
/// that fits the guard's shared page.
pub const ENDLESS_MS: u64 = 10 * 365 * 86_400_000;

/// Whether this deadline stands for "no deadline".
pub fn is_endless(deadline: Moment, now: Moment) -> bool {
    deadline.since(now) > ENDLESS_MS / 2
}

/// The holder's deadline for a lease of `ttl_ms`, granted in answer to a report sent at `sent_at`.
pub fn deadline(sent_at: Moment, ttl_ms: u64) -> Moment {
    sent_at.plus(ttl_ms)
}

/// When the daemon must begin to stop a primary whose lease ends at `deadline`.
pub fn stop_at(deadline: Moment) -> Moment {
    Moment(deadline.0.saturating_sub(STOP_MARGIN_MS))
}

/// When every lease granted by any leader has expired, on this leader's clock: counted from its last grant or from
/// when it began to lead with its own first entry applied, whichever is later.
pub fn move_at(lead_since: Moment, last_grant: Option<Moment>, wait_ttl_ms: u64) -> Moment {
    let from = last_grant.map_or(lead_since, |granted| granted.max(lead_since));
    from.plus(wait_ttl_ms + wait_ttl_ms * DRIFT_PER_CENT / 100 + GUARD_SLACK_MS)
}

/// The lease length that tolerates threads running `late_ms` late, in steps of 500 ms. A renewal takes five such
/// delays in a row (the holder's report, the leader, the follower that confirms it, the leader, the holder), and one
/// renewal may be lost.
pub fn ttl_for(late_ms: u64) -> u64 {
    (STOP_MARGIN_MS + 8 * late_ms).next_multiple_of(500)
}

/// The lease length that outlasts the loss of the Raft leader at this round trip, in steps of 500 ms. On a local network that takes a
/// second. Distance adds three round trips each for the last renewal, the election, the next renewal and lost packets.
pub fn ttl_for_distance(round_trip_ms: u64) -> u64 {
    match round_trip_ms {
        ..LOCAL_MS => 0,
        _ => (STOP_MARGIN_MS + 1_000 + 12 * round_trip_ms).next_multiple_of(500),
    }
}

/// `ttl` must be greater than this, or a change of Raft leader costs a healthy primary its lease.
pub fn ttl_floor_ms(election_max_ms: u64, report_interval_ms: u64) -> u64 {
    STOP_MARGIN_MS + 3 * election_max_ms + report_interval_ms
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_leader_always_waits_longer_than_the_holder() {
        for ttl in [1_000, 2_000, 30_000, 300_000] {
            for (sent, answered) in [(0, 0), (5, 9), (100, 1_900)] {
                let holder_ends = deadline(Moment(sent), ttl);
                let leader_moves = move_at(Moment(0), Some(Moment(answered)), ttl);
                assert!(leader_moves.0 >= holder_ends.0 + ttl / 100 + GUARD_SLACK_MS);
            }
        }
    }

    #[test]
    fn a_new_leader_waits_from_its_own_start() {
        assert_eq!(move_at(Moment(10_000), None, 2_000), Moment(12_120));
        assert_eq!(
            move_at(Moment(10_000), Some(Moment(4_000)), 2_000),
            Moment(12_120)
        );
        assert_eq!(
            move_at(Moment(10_000), Some(Moment(14_000)), 2_000),
            Moment(16_120)
        );
    }

    #[test]
    fn the_default_ttl_outlives_an_election() {
        assert!(ttl_floor_ms(400, 200) < 2_000);
    }
}
