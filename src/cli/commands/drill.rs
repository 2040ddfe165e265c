//! `drill`: changes the primary under a writing client, measures what that client notices, and restores the roles.
//!
//! Every step is an ordinary switchover or an ordinary crash, so the cluster completes it without this command.

use super::procedure;
use crate::api::bodies::RequestBody;
use crate::api::responses::ExplainDocument;
use crate::cli::output::table::Table;
use crate::cli::secrets::secret;
use crate::cli::signals::StopSignals;
use crate::cli::writer::TestWriter;
use crate::cli::{CliError, Cluster, CommandStatus, Console, Target, refused};
use crate::node::PostgresOps;
use crate::rest_client::ApiRequest;
use axum::http::Method;
use clap::Args;
use matriarch_base::clock;
use matriarch_base::tls::client::Verification;
use matriarch_core::cluster::{
    ClientTls, Code, Condition, Endpoint, MemberName, Severity, SwitchoverRequest,
};
use matriarch_core::config::{self, Config};
use matriarch_core::connect::Route;
use matriarch_core::health::Health;
use matriarch_core::procedure::status::ProcedureStatus;
use matriarch_postgres::{DrillSetup, Postgres, PostgresError};
use serde::Serialize;
use std::time::Duration;

/// How long a step may take until the cluster is healthy again. A large server needs minutes for its crash recovery and rewind.
const STEP_DEADLINE: Duration = Duration::from_secs(1_800);
/// How long the first evidence of health, and the first commit, may take; ms.
const START_MS: u64 = 10_000;
/// How long a PgBouncer that refuses the client is tried, ms. It may admit only the applications' network.
const REFUSED_MS: u64 = 3_000;
/// How long the cleanup waits for a primary, ms.
const CLEANUP_MS: u64 = 60_000;
const POLL: Duration = Duration::from_millis(100);

/// Test a switchover, and optionally a crash, with a client that measures the write pauses.
#[derive(Args, Debug)]
#[command(
    after_help = "Run it on a node with data, as a user who can read the node file. A drill performs real switchovers: long \
        transactions are terminated, and unlogged tables are emptied.\n\n\
        Exit status: 0 if every step completed and no acknowledged row is missing, otherwise 1."
)]
pub struct Drill {
    /// Name of the cluster
    cluster: Option<String>,
    /// Also kill the primary's PostgreSQL; only on the primary's machine
    #[arg(long)]
    crash: bool,
    /// Where the client connects, such as a load balancer; can be repeated (default: where `dsn --driver` does, through PgBouncer
    /// if that admits this machine)
    #[arg(long, value_name = "HOST:PORT")]
    connect: Vec<String>,
    /// Print the result as JSON; requires --force
    #[arg(long, requires = "force")]
    json: bool,
    /// Do not ask for confirmation
    #[arg(long)]
    force: bool,
}

/// The result; the document of `--json`.
#[derive(Default, Serialize)]
struct Outcome {
    passed: bool,
    client_path: Vec<String>,
    steps: Vec<Step>,
    acknowledged_rows: Option<u64>,
    missing_rows: Option<u64>,
    /// Why it has not passed.
    errors: Vec<String>,
}

#[derive(Serialize)]
struct Step {
    /// `switchover` or `crash`.
    action: &'static str,
    from: MemberName,
    to: MemberName,
    /// The longest time without a commit.
    write_pause_ms: u64,
    /// From the request or the kill until the standbys streamed again and could be promoted.
    redundancy_ms: u64,
}

/// What one node knows about the cluster.
struct Snapshot {
    health: Health,
    explained: ExplainDocument,
}

impl Snapshot {
    fn primary(&self) -> Option<&MemberName> {
        Some(&self.explained.primary.as_ref()?.name)
    }

    /// The number of standbys that stream and could be promoted, if the primary accepts writes and waits for its current standbys.
    fn redundancy(&self) -> usize {
        let is_settled = self.explained.sync.as_ref().is_none_or(|sync| sync.settled);
        if !is_settled || self.health.writes.status == Severity::Critical {
            return 0;
        }
        let ready = self.health.members.iter().filter(|member| {
            let status = self.explained.member(member.name.as_str());
            member.state == "streaming" && status.is_some_and(|status| status.may_promote == Some(true))
        });
        ready.count()
    }

    /// Why a drill must not begin or continue.
    fn obstacle(&self) -> Option<String> {
        let origin = self
            .explained
            .primary
            .as_ref()
            .map(|primary| primary.origin.as_str());
        // With two data nodes and synchronous_mode_strict, that is the normal state. A mode that is not set is no fault either.
        let is_by_design = |condition: &&Condition| {
            matches!(
                condition.code,
                Code::NoFailureTolerance | Code::SynchronousModeUnset
            )
        };
        if let Some(condition) = self.health.conditions.iter().find(|it| !is_by_design(it)) {
            Some(format!(
                "the cluster is not healthy: {}",
                Condition::statement(condition)
            ))
        } else if origin == Some("standby") {
            Some("a standby cluster accepts no writes".to_owned())
        } else if self.health.failover.status == Severity::Unknown || self.redundancy() == 0 {
            Some("no standby is known to be promotable".to_owned())
        } else {
            None
        }
    }
}

/// The cluster, and the node on which the command runs.
struct Run {
    cluster: Cluster,
    config: Config,
    postgres: Postgres,
}

/// Where the client connects, and how it verifies the certificates there.
type ClientPath = (Vec<Endpoint>, Verification);

fn names(hosts: &[Endpoint]) -> Vec<String> {
    hosts.iter().map(ToString::to_string).collect()
}

/// A backup is repeated, and a restore test survives a change of primary. A scheduled switchover has a refusal of its own.
fn blocks_drill(status: &ProcedureStatus) -> bool {
    !status.has_ended()
        && !matches!(
            status.kind.as_str(),
            "backup" | "restore-test" | "switchover" | "failover"
        )
}

fn failed(why: PostgresError) -> CliError {
    refused!("{why}")
}

impl Drill {
    pub(crate) async fn execute(
        self,
        target: &Target,
        console: &mut Console<'_>,
    ) -> Result<CommandStatus, CliError> {
        let file = target.node_file();
        let hint = "Hint: run the drill on a node with data, as root or as the daemon's user, or specify the node file with -c";
        std::fs::File::open(&file)
            .map_err(|why| refused!("could not read {}: {why}. {hint}", file.display()))?;
        let config = config::load(&file, &std::env::vars().collect())?.config;
        let section = config
            .postgresql
            .as_ref()
            .ok_or_else(|| refused!("this node is a witness. {hint}"))?;
        let mut run = Run {
            postgres: PostgresOps::check(&config, section).map_err(failed)?,
            cluster: Cluster::find(target, self.cluster.as_deref().or(Some(&config.scope)), console).await?,
            config,
        };
        let before = self.check(&mut run).await?;
        let paths = self.client_paths(&before)?;
        let mut outcome = Outcome::default();
        if !self.force {
            let crash = if self.crash {
                ", then kills the primary's PostgreSQL, and switches back again"
            } else {
                ""
            };
            console.say(&format!(
                "The drill switches over to a standby and back{crash}. Each time, writes pause and sessions can be terminated.\n\
                 All rows of unlogged tables are lost, in all databases. A temporary role writes to a temporary database through {}.",
                Vec::from_iter(paths.iter().map(|(hosts, _)| names(hosts).join(", "))).join(" or ")
            ))?;
            if !console.confirm(&format!(
                "Are you sure you want to run a drill on cluster {}?",
                run.config.scope
            ))? {
                return Err(refused!("Aborted drill"));
            }
            self.check(&mut run).await?;
        }
        let mut signals = StopSignals::listen()?;
        let result = tokio::select! {
            result = Box::pin(self.steps(&mut run, &paths, &mut outcome, console)) => result,
            () = signals.received() => Err(refused!("the drill was interrupted. Hint: `matriarch list` shows the current primary")),
        };
        console.note("Dropping the drill's database and role");
        let cleanup = tokio::select! {
            cleanup = Box::pin(run.clean_up()) => cleanup,
            () = signals.received() => Err(refused!("interrupted")),
        };
        let cleanup = cleanup.map_err(|why| {
            refused!(
                "the database and the role matriarch_drill_* may remain: {why}. Hint: the next drill drops them"
            )
        });
        outcome.errors.extend(
            [result, cleanup]
                .into_iter()
                .filter_map(|result| Some(result.err()?.to_string())),
        );
        outcome.passed = outcome.errors.is_empty();
        console.print(&if self.json {
            crate::api::dumps(&outcome) + "\n"
        } else {
            outcome.render()
        })?;
        Ok(if outcome.passed {
            CommandStatus::Success
        } else {
            CommandStatus::Refused
        })
    }

    /// Refuses a drill that could lose anything.
    async fn check(&self, run: &mut Run) -> Result<Snapshot, CliError> {
        let begun = clock::now();
        let mut now = run.snapshot().await?;
        // A member that has just started is measured within seconds.
        while now.health.status == Severity::Unknown && clock::now().since(begun) < START_MS {
            tokio::time::sleep(POLL).await;
            now = run.snapshot().await?;
        }
        if let Some(why) = now.obstacle() {
            return Err(refused!("{why}. Hint: see `matriarch status`"));
        }
        let procedures = procedure::fetch(&mut run.cluster).await?.procedures;
        if let Some(running) = procedures.iter().find(|status| blocks_drill(status)) {
            return Err(refused!(
                "a procedure is running: {} {}: {}. Hint: wait until it has finished; see `matriarch procedure list`",
                running.kind,
                running.id,
                running.description
            ));
        }
        run.cluster.refresh().await?;
        if run.cluster.plans_switchover() {
            return Err(refused!(
                "a switchover is scheduled, which the drill would replace. Hint: run the drill afterward"
            ));
        }
        let setup = run.setup(&now).await?;
        if setup.is_in_use().await.map_err(failed)? {
            return Err(refused!("another drill is running"));
        }
        if !self.crash {
            return Ok(now);
        }
        let slots = setup.unsynchronized_slots().await.map_err(failed)?;
        let quorum = now.explained.sync.as_ref().and_then(|sync| sync.quorums.last());
        let why = match slots.first() {
            _ if now.primary() != Some(&run.config.name) => "it must run on the primary's machine".to_owned(),
            _ if quorum.is_none_or(|quorum| quorum.count == 0) => {
                "a crash can lose commits, because they do not wait for a standby (synchronous_mode)"
                    .to_owned()
            }
            Some(slot) => format!(
                "logical slot {slot} is not a failover slot (PostgreSQL 17 or later), so a crash could lose it"
            ),
            None => return run.postgres.kill_postmaster(true).map(|()| now).map_err(failed),
        };
        Err(refused!(
            "--crash is refused: {why}. Hint: without --crash, the drill only switches over"
        ))
    }

    /// The ways that applications take, in the order in which they are tried.
    fn client_paths(&self, now: &Snapshot) -> Result<Vec<ClientPath>, CliError> {
        if !self.connect.is_empty() {
            let parse = |text: &String| {
                let (host, port) = config::address(text, None).map_err(|why| refused!("--connect: {why}"))?;
                Ok(Endpoint { host, port })
            };
            let hosts = self.connect.iter().map(parse).collect::<Result<_, CliError>>()?;
            return Ok(vec![(hosts, Verification::Anybody)]);
        }
        let routes = now.health.connect.clone();
        let path = |route: Route| match route.sslmode {
            ClientTls::VerifyFull => (route.hosts, Verification::Named),
            ClientTls::VerifyCa => (route.hosts, Verification::Signed),
            ClientTls::Require | ClientTls::Prefer => (route.hosts, Verification::Anybody),
        };
        Ok(routes
            .pooled
            .into_iter()
            .chain(routes.read_write)
            .map(path)
            .collect())
    }

    async fn steps(
        &self,
        run: &mut Run,
        paths: &[ClientPath],
        outcome: &mut Outcome,
        console: &mut Console<'_>,
    ) -> Result<(), CliError> {
        let mut now = run.snapshot().await?;
        let original = now.primary().cloned();
        // A pooler may still have connections of an earlier drill's role.
        let name = format!("matriarch_drill_{}", clock::wall_ms() / 1_000);
        let password = secret(24);
        let setup = run.setup(&now).await?;
        setup.drop_all().await.map_err(failed)?;
        setup.create(&name, &password).await.map_err(failed)?;
        drop(setup);
        let mut started = Err(refused!("the node reports no addresses"));
        for (left, path) in (0..paths.len()).rev().zip(paths) {
            if let (Err(why), false) = (&started, outcome.client_path.is_empty()) {
                console.note(&format!(
                    "Bypassing PgBouncer, which does not admit this client: {why}"
                ));
            }
            outcome.client_path = names(&path.0);
            started = run.start_writer(path, (&name, &password), left > 0).await;
            if started.is_ok() {
                break;
            }
        }
        let writer = started.map_err(|why| refused!(
            "the client could not commit a row ({why}); the primary was not changed. Hint: that address must lead to the primary, \
             and pg_hba.conf must admit the role and the database matriarch_drill_NUMBER, which differ in each drill, from this \
             machine; or choose another address with --connect"
        ))?;
        let mut plan = vec![Action::Switchover(None), Action::Switchover(original.clone())];
        if self.crash {
            plan.extend([Action::Crash, Action::Switchover(original)]);
        }
        let mut result = Ok(());
        for action in plan {
            if matches!(&action, Action::Switchover(to) if to.as_ref() == now.primary()) {
                continue;
            }
            let mut waits_for = String::new();
            let step = Box::pin(run.step(&action, &now, &writer, &mut waits_for, console));
            match tokio::time::timeout(STEP_DEADLINE, step).await {
                Ok(Ok((step, after))) => {
                    outcome.steps.push(step);
                    now = after;
                    continue;
                }
                Ok(Err(why)) => result = Err(why),
                Err(_) => {
                    result = Err(refused!(
                        "the cluster has not recovered in {} minutes: {waits_for}",
                        STEP_DEADLINE.as_secs() / 60
                    ))
                }
            }
            break;
        }
        match writer.verify().await {
            Ok((acknowledged, missing)) => {
                (outcome.acknowledged_rows, outcome.missing_rows) = (Some(acknowledged), Some(missing));
                outcome
                    .errors
                    .extend((missing > 0).then(|| format!("{missing} acknowledged rows are missing")));
            }
            Err(why) => outcome.errors.push(why.to_string()),
        }
        result
    }
}

enum Action {
    /// To this member, or to the best one.
    Switchover(Option<MemberName>),
    Crash,
}

impl Run {
    /// Starts the client, and waits for its first commit. The error is the client's last one.
    async fn start_writer(
        &self,
        (hosts, verification): &ClientPath,
        (name, password): (&str, &str),
        has_alternative: bool,
    ) -> Result<TestWriter, CliError> {
        let configs = hosts.iter().map(|at| {
            let mut config = tokio_postgres::Config::new();
            config
                .host(&at.host)
                .port(at.port)
                .user(name)
                .password(password)
                .dbname(name);
            config.application_name(DrillSetup::APPLICATION);
            (at.to_string(), config)
        });
        let ca = match &self.config.postgresql {
            Some(section) if *verification != Verification::Anybody => section.server_ca(),
            _ => None,
        };
        let writer = TestWriter::start(
            configs.collect(),
            *verification,
            ca.as_ref().map(|(file, _)| file.as_path()),
        )?;
        let begun = clock::now();
        while writer.stats().rows == 0 {
            let error = writer.stats().error;
            let limit_ms = if has_alternative && error.is_some() {
                REFUSED_MS
            } else {
                START_MS
            };
            if clock::now().since(begun) > limit_ms {
                return Err(refused!("{}", error.as_deref().unwrap_or("its statement failed")));
            }
            tokio::time::sleep(POLL).await;
        }
        Ok(writer)
    }

    async fn snapshot(&mut self) -> Result<Snapshot, CliError> {
        Ok(Snapshot {
            explained: self.cluster.get("/explain").await?.parse("an explanation")?,
            health: self.cluster.get("/status").await?.parse("a health report")?,
        })
    }

    /// Connects to the primary as the superuser of the node file.
    async fn setup(&self, now: &Snapshot) -> Result<DrillSetup, CliError> {
        let primary = now.primary().and_then(|name| now.explained.member(name.as_str()));
        let primary = primary.ok_or_else(|| refused!("the cluster has no primary"))?;
        let remote = match (primary.host.clone(), primary.port) {
            (Some(host), Some(port)) if primary.name != self.config.name => Some(Endpoint { host, port }),
            _ => None,
        };
        let setup = self.postgres.drill_setup(remote.as_ref()).await;
        setup.map_err(|why| refused!("{why}. Hint: run the drill on the primary's machine"))
    }

    /// Carries out an action, and waits until the client commits and the cluster is as healthy as `before`.
    async fn step(
        &mut self,
        action: &Action,
        before: &Snapshot,
        writer: &TestWriter,
        waits_for: &mut String,
        console: &mut Console<'_>,
    ) -> Result<(Step, Snapshot), CliError> {
        let from = before.primary().cloned().unwrap_or_default();
        writer.take_longest_gap_ms();
        let begun = clock::now();
        let action = match action {
            Action::Switchover(to) => {
                console.note(&format!("Switching over from {from}"));
                let switchover = SwitchoverRequest {
                    leader: Some(from.0.clone()),
                    candidate: to.clone().map(|name| name.0),
                    ..SwitchoverRequest::default()
                };
                let body = switchover.to_json();
                let request =
                    ApiRequest::change(Method::POST, "/switchover", Some(&body)).within(STEP_DEADLINE);
                let reply = self.cluster.send_any(None, &request).await?;
                if reply.status != 200 {
                    return Err(refused!(
                        "the switchover from {from} did not complete: {}",
                        reply.text
                    ));
                }
                "switchover"
            }
            Action::Crash if from != self.config.name => {
                return Err(refused!("this node is no longer the primary"));
            }
            Action::Crash => {
                console.note(&format!("Killing PostgreSQL on {from}"));
                // Without it, as with an older daemon, the crash only raises an alert.
                let _ = self
                    .cluster
                    .send_any(None, &ApiRequest::change(Method::POST, "/drill", None))
                    .await;
                self.postgres.kill_postmaster(false).map_err(failed)?;
                "crash"
            }
        };
        let mut redundancy_ms = None;
        let mut noted = begun;
        loop {
            tokio::time::sleep(POLL).await;
            let rows = writer.stats().rows;
            let now = self.snapshot().await;
            let is_back = |now: &&Snapshot| {
                now.explained.epoch > before.explained.epoch && now.redundancy() >= before.redundancy()
            };
            if now.as_ref().ok().filter(is_back).is_some() {
                redundancy_ms.get_or_insert(clock::now().since(begun));
            }
            *waits_for = match (now, redundancy_ms) {
                (Err(why), _) => why.to_string(),
                (Ok(now), None) => now
                    .obstacle()
                    .unwrap_or_else(|| "not all standbys can be promoted".to_owned()),
                (Ok(now), Some(redundancy_ms)) => match now.obstacle() {
                    Some(why) => why,
                    None if !writer.commits_after(rows).await => {
                        format!(
                            "the client cannot commit: {}",
                            writer.stats().error.unwrap_or_default()
                        )
                    }
                    None => {
                        let step = Step {
                            action,
                            from,
                            to: now.primary().cloned().unwrap_or_default(),
                            write_pause_ms: writer.take_longest_gap_ms(),
                            redundancy_ms,
                        };
                        return Ok((step, now));
                    }
                },
            };
            if clock::now().since(noted) > 10_000 {
                noted = clock::now();
                console.note(&format!("Waiting: {waits_for}"));
            }
        }
    }

    /// Drops the database and the role on whichever member is the primary.
    async fn clean_up(&mut self) -> Result<(), CliError> {
        let begun = clock::now();
        loop {
            let attempt = async {
                let now = self.snapshot().await?;
                self.setup(&now).await?.drop_all().await.map_err(failed)
            };
            match attempt.await {
                Err(_) if clock::now().since(begun) < CLEANUP_MS => tokio::time::sleep(5 * POLL).await,
                done => return done,
            }
        }
    }
}

impl Outcome {
    fn render(&self) -> String {
        let seconds = |ms: u64| format!("{:.2} s", ms as f64 / 1e3);
        let row = |step: &Step| {
            vec![
                step.action.to_owned(),
                step.from.to_string(),
                step.to.to_string(),
                seconds(step.write_pause_ms),
                seconds(step.redundancy_ms),
            ]
        };
        let headings = ["Step", "From", "To", "Write pause", "Full redundancy after"]
            .into_iter()
            .enumerate();
        let table = Table {
            title: None,
            columns: headings.map(|(at, name)| (name.to_owned(), at > 2)).collect(),
            rows: self.steps.iter().map(row).collect(),
        };
        let table = if self.steps.is_empty() {
            String::new()
        } else {
            table.render()
        };
        let rows = match self.acknowledged_rows.zip(self.missing_rows) {
            Some((acknowledged, missing)) => format!("{acknowledged} acknowledged, {missing} missing"),
            None => "not checked".to_owned(),
        };
        let verdict = if self.passed {
            "The drill passed.".to_owned()
        } else {
            format!("The drill failed: {}", self.errors.join("; "))
        };
        format!(
            "{table}Client path: {}\nRows: {rows}\n{verdict}\n",
            self.client_path.join(", ")
        )
    }
}
