//! Publishes this node's report, and logs Patroni's messages about its state.

use super::action::Action;
use super::observation::Observation;
use super::outputs::Outputs;
use super::situation::Situation;
use super::status_messages::Lines;
use crate::cluster::{Moment, Report};

/// What was last published or logged.
#[derive(Debug)]
pub(super) struct Publisher {
    report: Report,
    /// When the leader requested a report; only a newer one answers it.
    requested_at: Option<Moment>,
    lines: Lines,
}

impl Publisher {
    pub(super) fn new(report: Report) -> Self {
        Self {
            report,
            requested_at: None,
            lines: Lines::default(),
        }
    }

    /// The last report.
    pub(super) fn report(&self) -> &Report {
        &self.report
    }

    pub(super) fn report_requested(&mut self, now: Moment) {
        self.requested_at = Some(now);
    }

    /// Logs the messages that have become true; `status`: what this node does while it has no action to take.
    pub(super) fn log(&mut self, situation: &Situation<'_>, status: Option<String>, out: &mut Outputs) {
        for line in self.lines.update(situation.observed, status) {
            out.info(line);
        }
        if situation.is_caught_up
            && let Some(line) = self.lines.delays(situation.observed)
        {
            out.warn(line);
        }
    }

    /// Publishes the report; an important change is sent at once.
    pub(super) fn publish(
        &mut self,
        report: Report,
        renews: bool,
        observed: &Observation,
        out: &mut Outputs,
    ) {
        let answers = |at: &mut Moment| observed.probed.at >= *at || observed.guard.postmaster.is_none();
        let is_awaited = self.requested_at.take_if(answers).is_some();
        let urgent = is_awaited || self.report.differs(&report);
        self.report = report.clone();
        let report = Box::new(report);
        out.push(Action::Publish {
            report,
            urgent,
            renews,
        });
    }
}
