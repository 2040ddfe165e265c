//! One run: start the cluster and the load, inject and undo faults by the schedule, wait for recovery, check the result.

use crate::chaos::Error;
use crate::chaos::fault::{Fault, InjectedFault};
use crate::chaos::inject_membership;
use crate::chaos::load::Load;
use crate::chaos::production::Production;
use crate::chaos::production::operator::{Action, Operator};
use crate::chaos::production::workload::Workload;
use crate::chaos::schedule::{self, Entry};
use crate::chaos::soak::{self, Soak};
use crate::chaos::tenant::Tenant;
use crate::chaos::testbed::{Testbed, seconds};
use crate::chaos::upgrade::Upgrader;
use crate::chaos::verdict::{self, Mode, UndoneFault, Verdict};
use crate::chaos::watch::{self, Sample, Watch};
use crate::chaos::{availability, final_state, inject_gray};
use matriarch_base::clock::boot_ns;
use std::time::Duration;
use tokio::sync::OwnedMutexGuard;

/// After the last fault all nodes must recover within this time.
const HEALTH_S: u64 = 60;
/// Time limit for a standby to replay the last commit.
const REPLAY_NS: u64 = 20_000_000_000;
/// Time limit for a busy primary to report its role.
const RESPONSE_NS: u64 = 20_000_000_000;
/// Rows that show that writes succeed.
const MIN_WRITES: usize = 20;

/// The parameters of a run.
#[derive(Clone, Debug)]
pub struct Plan {
    /// Seed of the schedule.
    pub seed: u64,
    /// For how long faults are injected.
    pub length: Duration,
    /// How commits are acknowledged.
    pub mode: Mode,
    /// Faults to choose from.
    pub kinds: Vec<Fault>,
    /// Operator commands to choose from; only the production profile has an operator.
    pub actions: Vec<Action>,
    /// Length of a lease.
    pub ttl_ms: u64,
    /// Whether every step is printed to standard error.
    pub verbose: bool,
    /// The major version that an operator upgrades to meanwhile.
    pub upgrade: Option<u32>,
    /// Whether it is a [soak run](soak).
    pub is_soak: bool,
}

/// The result of a run.
pub struct Run {
    /// Seed of the schedule.
    pub seed: u64,
    /// How commits were acknowledged.
    pub mode: Mode,
    /// Start of the load.
    pub started: u64,
    /// End of the load.
    pub ended: u64,
    /// The faults that took effect.
    pub faults: Vec<UndoneFault>,
    /// Faults that this machine does not support, with the reason.
    pub skipped: Vec<String>,
    /// Faults that hit nothing.
    pub missed: Vec<String>,
    /// The observed states of the nodes.
    pub samples: Vec<Sample>,
    /// The resources of the nodes in a soak run.
    pub resources: Vec<soak::Sample>,
    /// Ends of all acknowledged commits.
    pub acknowledged: Vec<u64>,
    /// Intervals between acknowledgements, longest first.
    pub gaps: Vec<(u64, u64)>,
    /// What the oracle found.
    pub verdict: Verdict,
    undo_messages: Vec<(u64, String)>,
}

impl Run {
    /// Whether no guarantee was violated.
    pub fn has_passed(&self) -> bool {
        self.verdict.violations.is_empty()
    }

    /// The verdict in one line.
    pub fn summary(&self) -> String {
        let count = |what: &str| {
            let found = self.verdict.counts.iter().find(|(name, _)| name == what);
            found.map_or("?".to_owned(), |(_, value)| value.clone())
        };
        let result = if self.has_passed() {
            "good".to_owned()
        } else {
            format!("{} VIOLATIONS", self.verdict.violations.len())
        };
        format!(
            "{result}: seed {}, mode {:?}, {:.0} s, {} faults, {} commits acknowledged, {} lost, longest gap {:.1} s, \
             healthy after {} s",
            self.seed,
            self.mode,
            seconds(self.ended - self.started),
            self.faults.len(),
            count("acknowledged commits"),
            count("acknowledged writes lost"),
            self.gaps.first().map_or(0.0, |(from, to)| seconds(to - from)),
            count("healthy after the last fault, s"),
        )
    }

    /// The messages from undoing a fault.
    pub fn undo_messages(&self, healed: &UndoneFault) -> String {
        let of_it = self
            .undo_messages
            .iter()
            .filter(|(since, _)| *since == healed.injected.since);
        of_it
            .map(|(_, what)| what.as_str())
            .collect::<Vec<_>>()
            .join("; ")
    }
}

/// The faults of a plan that this machine supports, and the reasons for skipping the others.
pub fn possible(testbed: &Testbed, kinds: &[Fault]) -> (Vec<Fault>, Vec<String>) {
    let mut skipped = Vec::new();
    let can = |fault: &&Fault| match fault.needs().and_then(|tool| testbed.missing.get(&tool)) {
        None if !testbed.cluster.options.sites.is_empty() && !fault.suits_sites() => {
            skipped.push(format!("{}: it assumes three nodes with data", fault.name()));
            false
        }
        None => true,
        Some(why) => {
            skipped.push(format!("{}: {why}", fault.name()));
            false
        }
    };
    let kinds = kinds.iter().filter(can).copied().collect();
    (kinds, skipped)
}

/// Runs a plan in a testbed. Setting `ends_early` interrupts it.
pub async fn run(testbed: &mut Testbed, plan: &Plan, ends_early: impl Fn() -> bool) -> Result<Run, Error> {
    let (mut kinds, mut skipped) = possible(testbed, &plan.kinds);
    if plan.upgrade.is_some() {
        let gray = kinds.extract_if(.., |fault| {
            inject_gray::is_gray(*fault) || *fault == Fault::LatentDefect
        });
        skipped.extend(
            gray.map(|fault| format!("{}: the upgrade restarts the primary at any time", fault.name())),
        );
    }
    let length_ms = u64::try_from(plan.length.as_millis()).unwrap();
    // An upgrade needs all nodes for a while, or it never comes to a switch.
    let stretch = if plan.upgrade.is_some() { 3 } else { 1 };
    let mut entries = schedule::generate(plan.seed, length_ms / stretch, &kinds);
    entries.iter_mut().for_each(|entry| entry.at_ms *= stretch);
    if plan.is_soak {
        entries = soak::schedule(plan.seed, length_ms, &kinds);
    }
    testbed.start().await?;
    let mut tenant = start_surroundings(testbed, plan).await?;
    let false_alarms = watch::lasting_conditions(&testbed.cluster, Duration::from_secs(HEALTH_S)).await;
    let load = Load::start(&testbed.cluster).await?;
    let watch = Watch::start(&testbed.cluster);
    let mut workload = testbed
        .production
        .as_ref()
        .map(|production| Workload::start(production, plan));
    let soak = plan.is_soak.then(|| Soak::start(&testbed.cluster));
    let delay = plan.length * 2 / 3 * u32::from(plan.is_soak);
    let mut upgrader = plan
        .upgrade
        .map(|to| Upgrader::start(&testbed.cluster, testbed.production.as_ref(), to, delay));
    let mut injector = Injector {
        checks_availability: plan.upgrade.is_none() && testbed.cluster.options.sites.is_empty(),
        testbed,
        started: boot_ns(),
        verbose: plan.verbose,
        active: Vec::new(),
        healed: Vec::new(),
        missed: Vec::new(),
        undo_messages: Vec::new(),
    };
    let operator = workload.as_ref().and_then(Workload::operator);
    injector
        .run_schedule(&entries, length_ms, operator, ends_early)
        .await;
    if let Some(workload) = &mut workload {
        workload.stop_operator(&mut injector.healed).await;
    }
    let over = boot_ns();
    if let Some(upgrader) = &mut upgrader {
        let unfinished = tokio::select! {
            stopped = upgrader.stop() => stopped.err().map(|why| why.to_string()),
            never = injector.supervise() => never,
        };
        injector.testbed.violations.extend(unfinished);
    }
    let mut verdict = Verdict::default();
    let health = injector.testbed.await_health(HEALTH_S).await;
    injector.log(&format!(
        "all undone, health: {:?}",
        health.as_ref().map_err(|why| why.to_string().len())
    ));
    let flows = load.await_commits(MIN_WRITES, 20).await;
    if let Some(tenant) = &mut tenant {
        tenant.stop().await;
    }
    let mut history = load.stop().await;
    let changes = upgrader.map(|upgrader| upgrader.renumber(&mut history));
    let started = injector.started;
    let ended = boot_ns();
    let samples = watch.stop();
    let resources = match soak {
        Some(soak) => soak.stop().await,
        None => Vec::new(),
    };
    let faults = injector.healed;
    let missed = injector.missed;
    let undo_messages = injector.undo_messages;
    let stopped = match workload {
        Some(workload) => Some(workload.stop(&faults).await),
        None => None,
    };
    match check_final_state(testbed, &history, &faults, plan).await {
        Ok(found) => verdict = found,
        Err(why) => verdict.violations.push(why.to_string()),
    }
    verdict.violations.append(&mut testbed.violations);
    if let Some((stopped, production)) = stopped.zip(testbed.production.as_mut()) {
        stopped
            .check(production, &testbed.cluster, &history, plan.mode, &mut verdict)
            .await;
    }
    if let Some(tenant) = tenant {
        tenant.check(&testbed.cluster, &mut verdict).await;
    }
    verdict
        .counts
        .extend(changes.map(|count| ("changes of the major version".to_owned(), count.to_string())));
    if let Err(diagnostics) = &health {
        eprintln!("{diagnostics}");
    }
    verdict.health(health.ok(), flows, HEALTH_S);
    verdict.daemon_exits(&testbed.daemon_exits, &faults, over);
    let mut acknowledged: Vec<u64> = history.acknowledged().iter().map(|call| call.end).collect();
    acknowledged.sort_unstable();
    let mut gaps: Vec<(u64, u64)> = acknowledged.windows(2).map(|pair| (pair[0], pair[1])).collect();
    gaps.sort_by_key(|(from, to)| std::cmp::Reverse(to - from));
    gaps.truncate(200);
    let (periods, unreported) = watch::false_health(&samples, &gaps);
    verdict.count(
        "faults of 10 s against which the health status was checked",
        periods,
    );
    verdict.add_violations("the health status was wrong", &unreported);
    verdict.add_violations("a sound cluster raised a condition", &false_alarms);
    // Faults may leave true conditions, such as a gap in the archive.
    let remaining = watch::lasting_conditions(&testbed.cluster, Duration::from_secs(10)).await;
    verdict.count(
        "conditions after the last fault",
        if remaining.is_empty() {
            "none".to_owned()
        } else {
            remaining.join("; ")
        },
    );
    if plan.is_soak {
        soak::check(&resources, seconds(ended - started), &mut verdict);
        let restored = soak::restore_and_roll_back(testbed, plan.seed).await;
        verdict
            .violations
            .extend(restored.err().map(|why| why.to_string()));
    }
    Ok(Run {
        seed: plan.seed,
        mode: plan.mode,
        started,
        ended,
        faults,
        skipped,
        missed,
        samples,
        resources,
        acknowledged,
        gaps,
        verdict,
        undo_messages,
    })
}

/// Starts the rest of the production profile, and meanwhile the tenant.
async fn start_surroundings(testbed: &mut Testbed, plan: &Plan) -> Result<Option<Tenant>, Error> {
    let tls = testbed
        .production
        .as_ref()
        .map(|production| production.tls.clone());
    let production = async {
        match &mut testbed.production {
            Some(production) => production.start(&testbed.cluster).await,
            None => Ok(()),
        }
    };
    let tenant = async {
        // An upgrade refuses the tenant's databases, and forbids its DDL.
        if plan.upgrade.is_some() {
            return Ok(None);
        }
        Tenant::start(&testbed.cluster, tls, plan.seed).await.map(Some)
    };
    let (tenant, ()) = tokio::try_join!(Box::pin(tenant), Box::pin(production))?;
    Ok(tenant)
}

/// Reads the final state, checks it, and compares the nodes.
pub async fn check_final_state(
    testbed: &mut Testbed,
    history: &crate::chaos::history::History,
    faults: &[UndoneFault],
    plan: &Plan,
) -> Result<Verdict, Error> {
    // The state is checked even if the cluster did not become healthy.
    let _ = testbed.await_health(5).await;
    let end = boot_ns() + RESPONSE_NS;
    let primary = loop {
        match testbed.cluster.primary().await {
            Some(primary) => break primary,
            None if boot_ns() > end => return Err("no primary in the end".into()),
            None => tokio::time::sleep(Duration::from_millis(50)).await,
        }
    };
    let final_state = final_state::read(&testbed.cluster.nodes[primary]).await?;
    let mut verdict = verdict::check(history, &final_state, faults, plan.mode, plan.ttl_ms);
    let wanted = testbed.cluster.nodes[primary]
        .postgres
        .sql(final_state::DIGEST)
        .await?;
    for node in testbed.cluster.data_nodes() {
        let end = boot_ns() + REPLAY_NS;
        loop {
            let found = node.postgres.sql(final_state::DIGEST).await;
            if found.as_ref() == Ok(&wanted) {
                break;
            }
            if boot_ns() > end {
                let name = &node.name;
                verdict.violations.push(format!(
                    "{name} differs from the primary: {found:?}, not {wanted}"
                ));
                break;
            }
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    }
    Ok(verdict)
}

/// Injects faults, and tracks the active ones.
struct Injector<'a> {
    testbed: &'a mut Testbed,
    checks_availability: bool,
    started: u64,
    verbose: bool,
    active: Vec<(u64, InjectedFault)>,
    healed: Vec<UndoneFault>,
    missed: Vec<String>,
    undo_messages: Vec<(u64, String)>,
}

impl Injector<'_> {
    async fn run_schedule(
        &mut self,
        entries: &[Entry],
        length_ms: u64,
        operator: Option<&Operator>,
        ends_early: impl Fn() -> bool,
    ) {
        let mut next = entries.iter().peekable();
        // The schedule waits for a fault that runs alone.
        let mut delay_ms = 0;
        while !ends_early() {
            let now_ms = (boot_ns() - self.started) / 1_000_000;
            self.testbed.supervise();
            for undo_messages in inject_membership::readmit(self.testbed).await {
                self.log(&undo_messages);
            }
            if let Some(due) = self.active.iter().position(|(until, _)| *until <= now_ms) {
                let (_, injected) = self.active.remove(due);
                self.heal(injected).await;
                continue;
            }
            if let Some(entry) = next.next_if(|entry| entry.at_ms + delay_ms <= now_ms.min(length_ms)) {
                self.rebuild_subscriber(operator).await;
                let begun_ms = (boot_ns() - self.started) / 1_000_000;
                delay_ms += begun_ms - now_ms;
                if entry.fault.runs_alone() || self.is_checked(entry) {
                    self.inject_alone(entry, operator).await;
                    let took_ms = (boot_ns() - self.started) / 1_000_000 - begun_ms;
                    delay_ms += took_ms.saturating_sub(entry.hold_ms / 2);
                } else {
                    self.inject(entry).await;
                }
                continue;
            }
            if now_ms >= length_ms || (operator.is_none() && next.peek().is_none() && self.active.is_empty())
            {
                break;
            }
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
        self.heal_all().await;
    }

    /// One in three faults of a single node runs alone, for the checks of [`availability`]. The low bits of `pick` choose the node.
    fn is_checked(&self, entry: &Entry) -> bool {
        self.checks_availability && entry.fault.hits_one_node() && (entry.pick >> 32).is_multiple_of(3)
    }

    /// Restarts daemons and readmits members for as long as it is polled.
    async fn supervise<T>(&mut self) -> T {
        loop {
            self.testbed.supervise();
            inject_membership::readmit(self.testbed).await;
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    }

    async fn heal_all(&mut self) {
        for (_, injected) in std::mem::take(&mut self.active) {
            self.heal(injected).await;
        }
    }

    /// Undoes all faults, and keeps the operator from running commands until the result is dropped.
    async fn quiesce(&mut self, operator: Option<&Operator>) -> Option<OwnedMutexGuard<()>> {
        self.heal_all().await;
        Some(operator?.suspend().await)
    }

    /// Waits for a healthy cluster; records a violation if there is none.
    async fn require_health(&mut self, after: &str) -> bool {
        let is_healthy = self.testbed.await_health(HEALTH_S).await.is_ok();
        if !is_healthy {
            let violation = format!("not healthy {HEALTH_S} s after {after}");
            self.log(&violation);
            self.testbed.violations.push(violation);
        }
        is_healthy
    }

    /// Injects a fault into a healthy cluster, undoes it, and requires that the cluster becomes healthy again.
    async fn inject_alone(&mut self, entry: &Entry, operator: Option<&Operator>) {
        let name = entry.fault.name();
        let _suspended = self.quiesce(operator).await;
        if self.require_health(&format!("the faults before {name}")).await {
            self.inject(entry).await;
            self.heal_all().await;
            self.require_health(name).await;
        }
    }

    /// Rebuilds a subscriber that has lost its slot, so that the remaining faults test it too.
    async fn rebuild_subscriber(&mut self, operator: Option<&Operator>) {
        let Some(production) = &self.testbed.production else {
            return;
        };
        if !production.has_refused_subscriber(&self.testbed.cluster).await {
            return;
        }
        let _suspended = self.quiesce(operator).await;
        if self.require_health("the faults that lost the logical slot").await
            && let Some(Production {
                subscriber, members, ..
            }) = &mut self.testbed.production
        {
            let rebuilt = subscriber
                .rebuild_if_refused(&self.testbed.cluster, members)
                .await;
            self.testbed
                .violations
                .extend(rebuilt.err().map(|error| error.to_string()));
            self.log("the subscriber had lost its slot, and was rebuilt");
        }
    }

    async fn inject(&mut self, entry: &Entry) {
        let name = entry.fault.name();
        let held = self.testbed.held.clone();
        let outcome = if self.is_checked(entry) {
            Box::pin(availability::inject(entry.fault, self.testbed, entry.pick)).await
        } else {
            entry.fault.inject(self.testbed, entry.pick).await
        };
        match outcome {
            Ok(injected) => {
                self.log(&format!("{name}: {}", injected.evidence));
                let until_ms = (boot_ns() - self.started) / 1_000_000 + entry.hold_ms;
                self.active.push((until_ms, injected));
            }
            Err(why) => {
                self.log(&format!("{name} hit nothing: {why}"));
                // What it had begun is undone: it has no undo step that would do it later.
                self.testbed.held = held;
                self.missed.push(format!("{name}: {why}"));
            }
        }
    }

    async fn heal(&mut self, injected: InjectedFault) {
        let until = boot_ns();
        let undo_messages = injected.heal(self.testbed).await;
        self.log(&format!(
            "{} undone {}",
            injected.fault.name(),
            undo_messages.join("; ")
        ));
        self.undo_messages
            .extend(undo_messages.into_iter().map(|what| (injected.since, what)));
        self.healed.push(UndoneFault {
            injected,
            until,
            over: boot_ns(),
        });
    }

    fn log(&self, what: &str) {
        if self.verbose {
            eprintln!("{:7.2} s  {what}", seconds(boot_ns() - self.started));
        }
    }
}
