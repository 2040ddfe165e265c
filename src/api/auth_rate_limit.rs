//! Rate limit for passwords: after a wrong one, an address gets one password check per second, until one is right or the address
//! has been quiet for a minute.
//!
//! The delay comes before the check, so a client that disconnects early learns nothing. IPv6 addresses are grouped by /64
//! network, because a single machine usually has a whole one.

use matriarch_base::clock;
use matriarch_core::cluster::Moment;
use matriarch_raft::network;
use std::collections::HashMap;
use std::net::IpAddr;
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

/// Minimum time between two checks for one address.
const CHECK_INTERVAL_MS: u64 = 1_000;
/// An address without attempts for this long is forgotten.
const FORGET_MS: u64 = 60_000;
/// A request that would have to wait longer is refused.
const MAX_WAIT_MS: u64 = 5_000;
/// Number of addresses beyond which old entries are removed.
const MAX_ADDRESSES: usize = 10_000;

/// The addresses that sent a wrong password recently.
#[derive(Default)]
pub(super) struct PasswordThrottle {
    /// When the next password of an address may be checked.
    next: Mutex<HashMap<IpAddr, Moment>>,
    /// Held during a check, so that a request that arrives at the same time sees its result.
    turn: tokio::sync::Mutex<()>,
}

impl PasswordThrottle {
    /// Waits for this address's turn; `None` if too many requests are waiting. Hold the guard until the result is recorded.
    pub(super) async fn wait_turn(&self, address: IpAddr) -> Option<tokio::sync::MutexGuard<'_, ()>> {
        let turn = self.turn.lock().await;
        let wait_ms = self.reserve(network(address), clock::now())?;
        if wait_ms == 0 {
            return Some(turn);
        }
        drop(turn);
        tokio::time::sleep(Duration::from_millis(wait_ms)).await;
        Some(self.turn.lock().await)
    }

    /// Reserves the next check and returns how long to wait for it; `None` if that is too long.
    fn reserve(&self, network: IpAddr, now: Moment) -> Option<u64> {
        let mut known = self.next.lock().unwrap_or_else(PoisonError::into_inner);
        let Some(next) = known
            .get_mut(&network)
            .filter(|next| now.since(**next) < FORGET_MS)
        else {
            return Some(0);
        };
        let wait_ms = next.since(now);
        if wait_ms > MAX_WAIT_MS {
            return None;
        }
        *next = (*next).max(now).plus(CHECK_INTERVAL_MS);
        Some(wait_ms)
    }

    /// Ends the limit for this address: its password was right.
    pub(super) fn accepted(&self, address: IpAddr) {
        self.next
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .remove(&network(address));
    }

    /// Starts the limit for this address: its password was wrong.
    pub(super) fn rejected(&self, address: IpAddr) {
        self.reject(network(address), clock::now());
    }

    fn reject(&self, network: IpAddr, now: Moment) {
        let mut known = self.next.lock().unwrap_or_else(PoisonError::into_inner);
        if known.len() >= MAX_ADDRESSES {
            known.retain(|_, next| now.since(*next) < FORGET_MS);
        }
        let next = known.entry(network).or_insert(now);
        *next = (*next).max(now.plus(CHECK_INTERVAL_MS));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_guess_that_arrives_with_the_first_is_delayed() {
        let throttle = PasswordThrottle::default();
        let address: IpAddr = "192.0.2.1".parse().unwrap();
        let guess = async || {
            let _turn = throttle.wait_turn(address).await.unwrap();
            tokio::task::yield_now().await;
            throttle.rejected(address);
            clock::now()
        };
        let (one, other) = tokio::join!(guess(), guess());
        assert!(one.max(other).since(one.min(other)) > 900);
    }

    #[test]
    fn after_a_wrong_password_there_is_one_check_a_second() {
        let throttle = PasswordThrottle::default();
        let address: IpAddr = "2001:db8::7".parse().unwrap();
        let same = "2001:db8::8".parse().unwrap();
        let other = "192.0.2.1".parse().unwrap();
        let now = clock::now();
        assert_eq!(throttle.reserve(network(address), now), Some(0));
        throttle.reject(network(address), now);
        let waits: Vec<Option<u64>> = (0..8).map(|_| throttle.reserve(network(same), now)).collect();
        let expected = [1_000, 2_000, 3_000, 4_000, 5_000].map(Some);
        assert_eq!(waits, [&expected[..], &[None; 3]].concat());
        assert_eq!(throttle.reserve(network(other), now), Some(0));
        let later = now.plus(30_000);
        assert_eq!(throttle.reserve(network(address), later), Some(0));
        assert_eq!(
            throttle.reserve(network(address), later),
            Some(1_000),
            "after a rest too"
        );
        throttle.accepted(address);
        assert_eq!(throttle.reserve(network(address), later), Some(0));
    }
}
