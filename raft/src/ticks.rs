//! Sends the leader's heartbeats, and enables openraft's ticks only where they are needed.
//!
//! openraft checks its timers at every tick, which is 13/64 of its heartbeat interval (`form::config`): 41 times a
//! second on every node with heartbeats of 50 ms. That would be most of an idle cluster's CPU time. A follower's tick
//! only checks whether its leader has been silent for an election timeout; a leader's tick only sends a heartbeat when
//! one is due. So a follower disables ticks until the leader's next heartbeat is overdue (at the latest after three
//! quarters of `election_min`), and a leader disables them and sends its heartbeats from here. Any other node uses
//! openraft's ticks. They are enabled again when this task ends, for whatever reason.

use std::sync::Arc;
use std::time::Duration;

use openraft::ServerState;
use openraft::async_runtime::watch::WatchReceiver;
use tokio::time::sleep;

use crate::node::Node;
use crate::types::Raft;

/// What this node does until the next check.
#[derive(Debug, PartialEq, Eq)]
enum Pace {
    /// It leads: send a heartbeat now and the next one after the interval.
    Lead,
    /// The leader was heard recently: its next heartbeat is overdue after this time at the earliest.
    Rest(Duration),
    /// There is no leader, or it is silent: enable openraft's ticks.
    Tick,
}

/// Runs until the node is closed.
pub(crate) async fn pace(node: Arc<Node>) {
    let heartbeat = Duration::from_millis(node.settings.heartbeat_ms);
    let patience = (heartbeat * 3).min(Duration::from_millis(node.settings.election_min_ms) * 3 / 4);
    let raft = loop {
        match node.raft.get() {
            Some(raft) => break raft,
            None => sleep(heartbeat).await,
        }
    };
    let ticks = Ticks(raft);
    let mut leadership = raft.server_metrics();
    loop {
        let leads = leadership.borrow_and_update().state == ServerState::Leader;
        let silence = node.heard_at().map(|at| at.elapsed());
        let pace = choose(leads, silence, patience);
        ticks.enable(pace == Pace::Tick);
        if pace == Pace::Lead && raft.trigger().heartbeat().await.is_err() {
            return;
        }
        let wait = match pace {
            Pace::Rest(wait) => wait,
            Pace::Lead | Pace::Tick => heartbeat,
        };
        tokio::select! {
            () = sleep(wait) => {}
            // Another node may have transferred the leadership to this one.
            changed = leadership.changed(), if pace != Pace::Lead => if changed.is_err() {
                return;
            },
        }
    }
}

fn choose(leads: bool, silence: Option<Duration>, patience: Duration) -> Pace {
    match silence {
        _ if leads => Pace::Lead,
        Some(silence) if silence < patience => Pace::Rest(patience - silence),
        _ => Pace::Tick,
    }
}

/// The switch of openraft's ticks. Dropping it enables them.
struct Ticks<'a>(&'a Raft);

impl Ticks<'_> {
    fn enable(&self, on: bool) {
        self.0.runtime_config().tick(on);
    }
}

impl Drop for Ticks<'_> {
    fn drop(&mut self) {
        self.enable(true);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ticks_are_suspended_only_after_recent_contact_with_the_leader() {
        let ms = Duration::from_millis;
        for (leads, silence, expected) in [
            (false, None, Pace::Tick),
            (false, Some(ms(0)), Pace::Rest(ms(150))),
            (false, Some(ms(149)), Pace::Rest(ms(1))),
            (false, Some(ms(150)), Pace::Tick),
            (false, Some(ms(10_000)), Pace::Tick),
            (true, None, Pace::Lead),
            (true, Some(ms(0)), Pace::Lead),
            (true, Some(ms(10_000)), Pace::Lead),
        ] {
            assert_eq!(choose(leads, silence, ms(150)), expected, "{leads} {silence:?}");
        }
    }
}
