//! Stops PostgreSQL: at once where it may not be primary, cleanly everywhere else.
//!
//! A clean stop sends the record of the shutdown checkpoint to every connected standby before PostgreSQL ends. So the
//! candidate of a switchover has it before its promotion, and this copy ends exactly where the next timeline begins: it
//! follows without a rewind. Interrupted or not, a stop ends the epoch.

use crate::node::postgres_ops::PostgresOps;
use matriarch_core::cluster::{Failure, MemberName};
use matriarch_postgres::Streams;
use matriarch_watch::Latest;
use nix::sys::signal::Signal;
use std::time::Duration;

/// Time that PostgreSQL gets to end its child processes before all are killed.
const IMMEDIATE: Duration = Duration::from_millis(100);

/// How long a primary whose successor is waiting waits for the archiver alone, ms. The two primaries archive what is left, as after a
/// failover.
const ARCHIVER_MS: u64 = 500;

/// Ends all processes of the data directory at once.
pub(super) async fn fence(ops: &PostgresOps) -> Result<(), Failure> {
    let _ = ops.guard.signal(Signal::SIGQUIT).await;
    ops.gone_within(IMMEDIATE).await;
    ops.guard.kill_all().await.map_err(Failure::from)
}

/// Stops PostgreSQL for the next primary, which is `to` if that is known. If there are `proxies`, which hold back new transactions, the
/// running ones finish first; see [`Session::drain`](matriarch_postgres::Session::drain).
pub(super) async fn hand_over(
    ops: &PostgresOps,
    to: Option<&MemberName>,
    proxies: usize,
    timeout: Duration,
) -> Result<(), Failure> {
    if proxies > 0 {
        drain(ops, proxies).await;
    }
    stop_for(ops, to, ARCHIVER_MS, timeout).await
}

/// Lets running transactions finish, and the proxies read the state of their sessions.
pub(super) async fn drain(ops: &PostgresOps, proxies: usize) {
    let postmaster = ops.guard.watch().latest().postmaster;
    if let Err(why) = ops.session.drain(postmaster, proxies).await {
        tracing::debug!("{why}");
    }
}

/// Stops PostgreSQL by a fast shutdown, or at once if that takes longer than `timeout`.
pub(super) async fn stop(ops: &PostgresOps, timeout: Duration) -> Result<(), Failure> {
    stop_for(ops, None, u64::MAX, timeout).await
}

async fn stop_for(
    ops: &PostgresOps,
    next: Option<&MemberName>,
    archiver_ms: u64,
    timeout: Duration,
) -> Result<(), Failure> {
    ops.scripts().before_stop().await;
    let unneeded = ops.session.unneeded_senders(next).await;
    shut_down(ops, unneeded, archiver_ms, timeout).await
}

/// Like [`stop`], for a shutdown that has already begun.
pub(in crate::node) async fn finish_stop(ops: &PostgresOps, timeout: Duration) -> Result<(), Failure> {
    shut_down(ops, Vec::new(), u64::MAX, timeout).await
}

async fn shut_down(
    ops: &PostgresOps,
    unneeded: Vec<i32>,
    archiver_ms: u64,
    timeout: Duration,
) -> Result<(), Failure> {
    let _ = ops.guard.signal(Signal::SIGINT).await;
    let Err(why) = ops
        .stops_within(timeout, archiver_ms, Streams::new(unneeded))
        .await
    else {
        return Ok(());
    };
    tracing::warn!("{why}; using immediate shutdown");
    fence(ops).await
}
