//! Terminates WAL senders that delay a shutdown because their standby does not confirm the last record.
//!
//! A fast shutdown ends when every connected standby has confirmed the record of the shutdown checkpoint, or its connection
//! has timed out, which takes a minute. A healthy standby confirms within milliseconds; a stalled one must not delay a
//! switchover to another standby. Its WAL sender is terminated with SIGTERM; the standby can still read what was sent
//! before.

use super::processes::children_of_kind;
use super::title::Kind;
use crate::Postmaster;
use matriarch_core::cluster::{Lsn, Moment};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use std::collections::BTreeMap;

/// A WAL sender whose title shows the same position for this long, in milliseconds, is stalled.
const STALLED_MS: u64 = 1_000;

/// The WAL senders of a server that is shutting down.
#[derive(Debug, Default)]
pub struct Streams {
    /// By process id: their titles, and since when these have not changed.
    titles: BTreeMap<i32, (String, Moment)>,
    /// Those that are terminated at the first check.
    unneeded: Vec<i32>,
    /// Since when the shutdown checkpoint is written and no sender is left.
    ended_at: Option<Moment>,
}

impl Streams {
    /// `unneeded`: see [`Session::unneeded_senders`](crate::Session::unneeded_senders).
    pub fn new(unneeded: Vec<i32>) -> Self {
        Self {
            unneeded,
            ..Self::default()
        }
    }

    /// For how long the shutdown has only been waiting for the archiver, ms.
    pub fn ended_ms(&self, now: Moment) -> u64 {
        self.ended_at.map_or(0, |at| now.since(at))
    }

    /// Whether another WAL sender has sent more than this one.
    fn is_behind(&self, pid: i32) -> bool {
        let sent = |(title, _): &(String, Moment)| title.split_whitespace().next_back()?.parse::<Lsn>().ok();
        let own = self.titles.get(&pid).and_then(sent);
        own.is_some() && own < self.titles.values().filter_map(sent).max()
    }

    /// Records the present titles; returns the process ids of the stalled WAL senders.
    fn observe(&mut self, shown: BTreeMap<i32, String>, now: Moment) -> Vec<i32> {
        let old = std::mem::take(&mut self.titles);
        for (pid, title) in shown {
            let since = old.get(&pid).filter(|(before, _)| *before == title);
            let since = since.map_or(now, |(_, since)| *since);
            self.titles.insert(pid, (title, since));
        }
        let stalled = |(_, since): &(String, Moment)| now.since(*since) >= STALLED_MS;
        self.titles
            .iter()
            .filter(|(_, sample)| stalled(sample))
            .map(|(pid, _)| *pid)
            .collect()
    }
}

impl Postmaster {
    /// Terminates the stalled WAL senders once the shutdown checkpoint is written; blocking, a few milliseconds. Before it begins,
    /// only those that are behind the others: PostgreSQL does not begin it while a sender's socket is full.
    pub fn end_stalled_streams(&self, postmaster: i32, streams: &mut Streams, now: Moment) {
        let mut stalled = streams.observe(children_of_kind(postmaster, Kind::WalSender), now);
        for pid in std::mem::take(&mut streams.unneeded) {
            if streams.titles.contains_key(&pid) {
                tracing::info!(
                    "terminating WAL sender {pid}: the shutdown does not wait until its client has confirmed all WAL"
                );
                let _ = kill(Pid::from_raw(pid), Signal::SIGTERM);
            }
        }
        if streams.titles.is_empty()
            && self
                .postgres
                .data()
                .control()
                .is_ok_and(|control| control.state == "shut down")
        {
            streams.ended_at.get_or_insert(now);
        }
        if stalled.is_empty() {
            return;
        }
        match self
            .postgres
            .data()
            .control()
            .map(|control| control.state)
            .as_deref()
        {
            Ok("shut down") => {}
            Ok("in production") => stalled.retain(|pid| streams.is_behind(*pid)),
            _ => return,
        }
        for pid in stalled {
            tracing::warn!(
                "terminating WAL sender {pid}: its standby is not receiving the remaining WAL during \
                 shutdown"
            );
            // It may have exited in the meantime.
            let _ = kill(Pid::from_raw(pid), Signal::SIGTERM);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_wal_sender_that_makes_progress_is_not_terminated() {
        let mut streams = Streams::default();
        let mut observe = |ms: u64, shown: &[(i32, &str)]| {
            let shown = shown.iter().map(|(pid, title)| (*pid, (*title).to_owned()));
            streams.observe(shown.collect(), Moment(ms))
        };
        assert_eq!(observe(0, &[(1, "0/1"), (2, "0/1")]), Vec::<i32>::new());
        assert_eq!(observe(600, &[(1, "0/1"), (2, "0/2")]), Vec::<i32>::new());
        assert_eq!(observe(1_000, &[(1, "0/1"), (2, "0/3"), (3, "0/3")]), [1]);
        assert_eq!(observe(2_000, &[(2, "0/3"), (3, "0/4")]), [2]);
        assert!(streams.is_behind(2) && !streams.is_behind(3));
    }
}
