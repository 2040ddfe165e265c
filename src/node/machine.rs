//! The replicated state machine: applies commands, publishes each new state, writes and restores snapshots.

use super::ProtectedSettings;
use matriarch_core::cluster::apply::apply;
use matriarch_core::cluster::envelope::{self, Kind};
use matriarch_core::cluster::{Command, Settings, State, Vote};
use matriarch_raft::{Halt, Lead, Machine};
use std::sync::Arc;
use tokio::sync::watch;

/// The state machine to which the Raft group applies committed entries.
pub struct Replica {
    state: State,
    publish: watch::Sender<Arc<State>>,
    settings: watch::Sender<Arc<Settings>>,
    /// `None` if the dynamic configuration may set anything on this node.
    protected: Option<ProtectedSettings>,
}

impl Replica {
    /// Starts empty; the Raft log or a snapshot fills it.
    pub fn new(
        publish: watch::Sender<Arc<State>>,
        settings: watch::Sender<Arc<Settings>>,
        protected: Option<ProtectedSettings>,
    ) -> Self {
        Self {
            state: State::default(),
            publish,
            settings,
            protected,
        }
    }

    fn publish(&self, config_changed: bool) {
        if config_changed && !self.state.config.is_empty() {
            // The configuration was checked before it was proposed; a node that cannot read it keeps the old settings.
            match matriarch_core::config::settings(&self.state.config) {
                Ok(mut settings) => {
                    if let Some(protected) = &self.protected {
                        protected.restrict(&mut settings, &self.state.config);
                    }
                    self.settings.send_replace(Arc::new(settings));
                }
                Err(problems) => {
                    for problem in problems {
                        tracing::error!("dynamic configuration: {problem}");
                    }
                }
            }
        }
        self.publish.send_replace(Arc::new(self.state.clone()));
    }
}

impl Machine for Replica {
    fn apply(&mut self, lead: Lead, bytes: &[u8]) -> Result<Vec<u8>, Halt> {
        let command: Command = envelope::open(Kind::Command, bytes).map_err(|why| Halt {
            why: format!("could not decode a Raft log entry: {why}"),
        })?;
        let config = self.state.config.clone();
        let outcome = apply(
            &mut self.state,
            &command,
            Vote {
                term: lead.term,
                node: lead.node,
            },
        );
        self.publish(config != self.state.config);
        Ok(envelope::seal(Kind::Outcome, &outcome))
    }

    fn snapshot(&self) -> Vec<u8> {
        envelope::seal(Kind::State, &self.state)
    }

    fn restore(&mut self, bytes: &[u8]) -> Result<(), Halt> {
        self.state = envelope::open(Kind::State, bytes).map_err(|why| Halt {
            why: format!("could not decode a Raft snapshot: {why}"),
        })?;
        self.publish(true);
        Ok(())
    }
}
