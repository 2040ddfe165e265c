//! Passes the decisions of flow control on to the sessions of the primary.

use super::Input;
use crate::node::periodic::{Change, Check};
use matriarch_base::clock;
use matriarch_core::cluster::{Failure, FlowState};
use matriarch_core::decide::flow_control::FlowControl;
use std::sync::Arc;

/// The pause between two decisions, ms.
const PAUSE_MS: u64 = 250;

#[derive(Default)]
pub(super) struct Brakes {
    control: FlowControl,
    is_applied: bool,
}

impl Check for Brakes {
    type Input = Input;
    type Value = Option<FlowState>;
    const SUBJECT: &str = "flow control";
    const DEADLINE_MS: u64 = 60_000;

    fn compare(before: &Input, now: &Input) -> Change {
        if before.is_preparing == now.is_preparing {
            Change::Irrelevant
        } else {
            Change::Urgent
        }
    }

    fn pause_ms(&self) -> u64 {
        PAUSE_MS
    }

    async fn run(&mut self, input: &Arc<Input>) -> Result<Self::Value, Failure> {
        let primary = input
            .server
            .as_ref()
            .filter(|(_, probe)| input.is_holder && !probe.in_recovery);
        let Some(hold) = primary.and_then(|(ops, _)| ops.commit_hold.as_ref()) else {
            self.control = FlowControl::default();
            return Ok(None);
        };
        // There is no automatic failover in a pause.
        let limit_ms = if input.is_paused {
            0
        } else {
            input.settings.maximum_failover_time_ms
        };
        let before = self.control.state();
        let brake = self
            .control
            .update(clock::now(), limit_ms, input.is_preparing, &input.replays);
        if std::mem::replace(&mut self.is_applied, brake.is_some()) || brake.is_some() {
            hold.set_brake(brake).await?;
        }
        let state = self.control.state();
        if state != before {
            tracing::info!("{}", state.map_or("flow control has ended", FlowState::text));
        }
        Ok(state)
    }
}
