//! Waits for running transactions and logins to end before a switchover stops the server.

use super::connections::Parameters;
use super::session::with_timeout;
use super::{IS_OURS, values};
use crate::server::processes::children;
use crate::server::title::Kind;
use crate::{PostgresError, Session};
use matriarch_base::clock;
use matriarch_base::sql::{AWAITED_QUERY, DRAINED_APPLICATION, SCAN_APPLICATION};
use matriarch_core::cluster::Moment;
use std::time::Duration;

/// How long an idle server waits for the notices of the proxies, in milliseconds. A proxy that is later loses its sessions.
const NOTICE_WAIT_MS: u64 = 1_000;
/// How long open transactions are awaited at least, in milliseconds; other clients wait for the next primary meanwhile. Those
/// that are still open are then broken off, unless others keep ending.
const MIN_WAIT_MS: u64 = 400;
/// The number of open transactions must reach a new minimum within this time, in milliseconds.
const STALLED_MS: u64 = 200;
/// Maximum wait in milliseconds.
const MAX_WAIT_MS: u64 = 2_000;
/// Deadline of the whole drain; longer than all the waits together.
const DRAIN_TIMEOUT: Duration = Duration::from_millis(2_500);
/// How long logins are awaited, in milliseconds; a client that takes longer may be slow or no PostgreSQL client.
const LOGIN_WAIT_MS: u64 = 100;
const POLL_INTERVAL: Duration = Duration::from_millis(1);

/// Counts the clients that are in a transaction or are beginning one; the proxies' connections named `$2`; and the proxies' work in
/// progress: connections named `$1`, and running queries that begin with `$3`.
fn busy_clients() -> String {
    format!(
        "SELECT count(*) FILTER (WHERE state <> 'idle' AND NOT {IS_OURS}), count(*) FILTER (WHERE application_name = $2 AND {IS_OURS}), \
         count(*) FILTER (WHERE application_name = $1 OR state <> 'idle' AND pg_catalog.starts_with(query, $3)) \
         FROM pg_catalog.pg_stat_get_activity(NULL) WHERE backend_type = 'client backend' AND pid <> pg_catalog.pg_backend_pid()"
    )
}

impl Session {
    /// Waits until no client is in a transaction or logging in, for 2 s at most. `postmaster` is the server's process id, and
    /// `proxies` the number of proxies that are expected to give notice.
    ///
    /// # Errors
    /// The server does not answer; the caller stops it all the same.
    pub async fn drain(&self, postmaster: Option<i32>, proxies: usize) -> Result<(), PostgresError> {
        let work = async {
            let what = "count the active sessions";
            let mut drain = Drain::new(clock::now(), proxies);
            loop {
                let names: &Parameters<'_> = &[&SCAN_APPLICATION, &DRAINED_APPLICATION, &AWAITED_QUERY];
                let rows = self.connections.rows(what, &busy_clients(), names).await?;
                let mut counts: Vec<[i64; 3]> = values::each(what, &rows, |row| {
                    Ok([row.try_get(0)?, row.try_get(1)?, row.try_get(2)?])
                })?;
                let [at_work, drained, awaited] = counts.pop().unwrap_or_default();
                let is_logging_in = || postmaster.is_some_and(is_login_in_progress);
                if drain.is_over([at_work, drained, awaited], is_logging_in, clock::now()) {
                    if at_work > 0 {
                        tracing::info!("aborting {at_work} transactions that did not finish in time");
                    }
                    return Ok(());
                }
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        };
        with_timeout("waiting for open transactions to finish", DRAIN_TIMEOUT, work).await
    }
}

/// Decides when to stop waiting: later on a busy server, where transactions wait for each other, than when none of them
/// ends. Only a client's transaction can count as stalled, never the work of a proxy.
#[derive(Debug)]
struct Drain {
    /// The number of notices that are expected.
    proxies: i64,
    begun: Moment,
    fewest: i64,
    progress: Moment,
    /// When no transaction was open last.
    idle: Moment,
}

impl Drain {
    fn new(now: Moment, proxies: usize) -> Self {
        Self {
            proxies: i64::try_from(proxies).unwrap_or_default(),
            begun: now,
            fewest: i64::MAX,
            progress: now,
            idle: now,
        }
    }

    /// Whether the wait is over, given the counts of [`busy_clients`] at `now`.
    fn is_over(
        &mut self,
        [at_work, drained, awaited]: [i64; 3],
        is_logging_in: impl Fn() -> bool,
        now: Moment,
    ) -> bool {
        let spent = now.since(self.begun);
        if at_work == 0 && awaited == 0 {
            self.idle = now;
            let is_stalled = spent >= NOTICE_WAIT_MS && now.since(self.progress) >= STALLED_MS;
            if is_stalled {
                return true;
            }
            return drained >= self.proxies && (spent >= LOGIN_WAIT_MS || !is_logging_in());
        }
        if at_work < self.fewest || awaited > 0 {
            self.fewest = self.fewest.min(at_work);
            self.progress = now;
        }
        let is_stalled = spent >= MIN_WAIT_MS && now.since(self.progress.max(self.idle)) >= STALLED_MS;
        spent >= MAX_WAIT_MS || is_stalled
    }
}

/// Whether a server process is between its start and its first idle state; pg_stat_activity does not show it yet.
fn is_login_in_progress(postmaster: i32) -> bool {
    children(postmaster).iter().any(|(_, title)| is_logging_in(title))
}

fn is_logging_in(title: &str) -> bool {
    let stages = ["initializing", "authentication", "startup"];
    let stage = title.trim_end_matches([' ', '\0']).rsplit(' ').next();
    Kind::of(title) == Some(Kind::Session) && stage.is_some_and(|it| stages.contains(&it))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// When the wait for three proxies ends, given the open transactions and the notices at each time, and when logins end.
    fn end(at_work: impl Fn(u64) -> i64, drained: impl Fn(u64) -> i64, logins_until: u64) -> Option<u64> {
        let mut drain = Drain::new(Moment(0), 3);
        (0..5_000).find(|ms| {
            drain.is_over(
                [at_work(*ms), drained(*ms), 0],
                || *ms < logins_until,
                Moment(*ms),
            )
        })
    }

    #[test]
    fn draining_waits_longer_for_a_busy_server_than_for_a_stalled_transaction() {
        let over = |at_work: &dyn Fn(u64) -> i64| end(at_work, |_| 0, 0);
        assert_eq!(over(&|_| 1), Some(MIN_WAIT_MS));
        assert_eq!(over(&|ms| if ms < 300 { 2 } else { 1 }), Some(300 + STALLED_MS));
        // One transaction ends every 100 ms, of more than can end in time.
        assert_eq!(
            over(&|ms| 1_000 - i64::try_from(ms / 100).unwrap()),
            Some(MAX_WAIT_MS)
        );
    }

    #[test]
    fn draining_waits_while_a_proxy_reads_the_state_of_sessions() {
        let end = |until| {
            let mut drain = Drain::new(Moment(0), 0);
            (0..5_000).find(|ms| drain.is_over([9, 0, i64::from(*ms <= until)], || false, Moment(*ms)))
        };
        assert_eq!(end(900), Some(900 + STALLED_MS));
        assert_eq!(end(9_000), Some(MAX_WAIT_MS));
    }

    #[test]
    fn a_transaction_that_has_just_begun_is_not_stalled() {
        let at_work = |ms| i64::from(ms < 10 || (500..520).contains(&ms));
        assert_eq!(end(at_work, |ms| if ms < 600 { 2 } else { 3 }, 0), Some(600));
    }

    #[test]
    fn draining_ends_early_only_if_all_proxies_have_given_notice_and_no_client_is_busy() {
        assert_eq!(end(|_| 0, |ms| if ms < 9 { 2 } else { 3 }, 0), Some(9));
        assert_eq!(end(|_| 0, |_| 2, 0), Some(NOTICE_WAIT_MS));
        assert_eq!(end(|ms| i64::from(ms < 20), |_| 3, 0), Some(20));
        assert_eq!(end(|_| 0, |_| 3, 30), Some(30));
        assert_eq!(end(|_| 0, |_| 3, 999), Some(LOGIN_WAIT_MS));
    }

    #[test]
    fn a_login_in_progress_is_recognized_by_its_process_title() {
        assert!(is_logging_in(
            "postgres: herd: app shop 10.0.0.9(41234) authentication\0"
        ));
        assert!(is_logging_in("postgres: app shop 10.0.0.9(41234) startup "));
        assert!(!is_logging_in(
            "postgres: herd: app shop 10.0.0.9(41234) idle\0\0"
        ));
        assert!(!is_logging_in(
            "postgres: walsender replicator 10.0.0.9(41234) authentication\0"
        ));
        assert!(!is_logging_in(
            "postgres: startup recovering 000000010000000000000003\0"
        ));
        assert!(
            !is_logging_in("postgres: herd: startup \0"),
            "the process that recovers"
        );
    }
}
