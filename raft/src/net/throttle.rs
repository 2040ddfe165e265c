//! Limits log messages to one per cause and 10 s, so that a broken or hostile peer cannot fill the log.

use std::collections::HashMap;
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use tokio::time::Instant;

const INTERVAL: Duration = Duration::from_secs(10);
const CAUSES: usize = 256;

/// The time of the last message of each cause.
#[derive(Default)]
pub struct Throttle {
    logged: Mutex<HashMap<String, (Instant, u64)>>,
}

impl Throttle {
    /// Returns `Some(n)` if the message should be logged now; `n` is the number of messages suppressed since the last
    /// one.
    pub fn admit(&self, cause: &str) -> Option<u64> {
        let now = Instant::now();
        let mut logged = self.logged.lock().unwrap_or_else(PoisonError::into_inner);
        if logged.len() >= CAUSES {
            logged.retain(|_, (at, _)| now.duration_since(*at) < INTERVAL);
        }
        if logged.len() >= CAUSES && !logged.contains_key(cause) {
            return None;
        }
        match logged.get_mut(cause) {
            Some((at, suppressed)) if now.duration_since(*at) < INTERVAL => {
                *suppressed += 1;
                None
            }
            Some((at, suppressed)) => {
                *at = now;
                Some(std::mem::take(suppressed))
            }
            None => {
                logged.insert(cause.to_owned(), (now, 0));
                Some(0)
            }
        }
    }
}
