//! The production profile's share of a run: the application and the operator, and afterwards the verdict on them and on the audit.

use super::application::{self, Application, Row};
use super::audit::{self, Acknowledged, Finding};
use super::operator::{Action, Executed, Operator};
use super::{Error, Production};
use crate::chaos::fault::Fault;
use crate::chaos::history::History;
use crate::chaos::run::Plan;
use crate::chaos::verdict::{Mode, UndoneFault, Verdict};
use crate::cluster::TestCluster;
use matriarch_base::clock::boot_ns;
use std::time::Duration;

/// Limit for a client to get its answer, and for a copy to catch up, once the cluster is healthy.
const WAIT_LIMIT: Duration = Duration::from_secs(60);

/// The running application and operator.
pub struct Workload {
    application: Application,
    operator: Option<Operator>,
    commands: Vec<Executed>,
}

/// What they have done.
pub struct Finished {
    application: application::Outcome,
    /// The clients that could not write after the last fault.
    unserved: Vec<String>,
    commands: Vec<Executed>,
}

impl Workload {
    /// Starts both.
    pub fn start(production: &Production, plan: &Plan) -> Self {
        let terminals = production.terminals.clone();
        let actions = plan.actions.clone();
        Self {
            application: Application::start(production),
            operator: Some(Operator::start(
                terminals,
                actions,
                plan.seed,
                plan.verbose.then(boot_ns),
            )),
            commands: Vec::new(),
        }
    }

    /// The operator, until it is stopped.
    pub fn operator(&self) -> Option<&Operator> {
        self.operator.as_ref()
    }

    /// Stops the operator. A paused primary needs no majority, so faults that overlapped a pause no longer demand that it stops writing.
    pub async fn stop_operator(&mut self, faults: &mut [UndoneFault]) {
        if let Some(operator) = self.operator.take() {
            self.commands = operator.stop().await;
        }
        for pause in self
            .commands
            .iter()
            .filter(|command| command.action == Action::Pause)
        {
            for healed in faults.iter_mut() {
                if healed.injected.since <= pause.end && pause.begin <= healed.over {
                    healed.injected.without_majority.clear();
                }
            }
        }
    }

    /// Stops the application, after these faults.
    pub async fn stop(mut self, faults: &[UndoneFault]) -> Finished {
        for outage in faults
            .iter()
            .filter(|it| it.injected.fault == Fault::AllClientLinks)
        {
            self.application.note_outage(outage.injected.since..outage.over);
        }
        Finished {
            unserved: self.application.await_service(WAIT_LIMIT).await,
            application: self.application.stop(WAIT_LIMIT).await,
            commands: self.commands,
        }
    }
}

impl Finished {
    /// Rebuilds refused followers, runs the audit, and adds the results to the verdict.
    pub async fn check(
        &self,
        production: &mut Production,
        cluster: &TestCluster,
        history: &History,
        mode: Mode,
        verdict: &mut Verdict,
    ) {
        verdict.add_violations("a client hangs", &self.application.hanging);
        verdict.add_violations("a client was left behind", &self.application.left_behind);
        verdict.add_violations("the application could not write in the end", &self.unserved);
        verdict.count(
            "application rows acknowledged",
            self.application.acknowledged.len(),
        );
        let succeeded = self.commands.iter().filter(|command| command.succeeded).count();
        verdict.count(
            "operator commands that succeeded",
            format!("{succeeded} of {}", self.commands.len()),
        );
        for action in Action::ALL.iter().chain(Action::WITH_BACKUPS) {
            let (good, bad): (Vec<_>, Vec<_>) = self
                .commands
                .iter()
                .filter(|command| command.action == *action)
                .partition(|command| command.succeeded);
            // Faults prevent some commands, but a kind that never works has not been tested.
            if good.is_empty() && bad.len() >= 10 {
                verdict
                    .violations
                    .push(format!("{} failed all {} times", action.name(), bad.len()));
            }
        }
        let errors = production.rebuild_followers(cluster, WAIT_LIMIT).await;
        verdict.violations.extend(errors.iter().map(ToString::to_string));
        verdict.count("rebuilds of the subscriber", production.subscriber.rebuilds());
        if let Some(site) = &production.standby_site {
            verdict.count("rebuilds of the second site", site.rebuilds);
            verdict.add_violations("a daemon of the second site exited", &site.exits);
        }
        let (findings, acknowledged) = match self.audit(production, history, mode, verdict).await {
            Ok(audited) => audited,
            Err(error) => {
                return verdict
                    .violations
                    .push(format!("could not run the audit: {error}"));
            }
        };
        let skipped = production.subscriber.skipped_before_rebuilds(&acknowledged);
        let messages = findings.into_iter().map(|finding| finding.message).chain(skipped);
        verdict
            .violations
            .extend(messages.map(|message| format!("audit: {message}")));
    }

    /// Returns the findings, and the rows that no copy may lack.
    async fn audit(
        &self,
        production: &Production,
        history: &History,
        mode: Mode,
        verdict: &mut Verdict,
    ) -> Result<(Vec<Finding>, Vec<Row>), Error> {
        let mut expected = Acknowledged::of(history, &self.application);
        if mode == Mode::Async {
            expected
                .retain_those_on(&production.members[production.primary().await?])
                .await?;
        }
        verdict.count("writes audited in every copy", expected.count());
        let mut rows = self.application.acknowledged.clone();
        rows.retain(|row| expected.has_row(row));
        Ok((audit::run(production, expected, WAIT_LIMIT).await?, rows))
    }
}
