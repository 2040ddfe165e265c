//! PgBouncer: pauses clients during a planned stop of the primary, and changes the host it connects to.

use super::console::{CONSOLE_DATABASE, Console, Refusal, name_database, with_deadline};
use super::states::Publisher;
use super::topology::WriterStatus;
use super::{FactsReceiver, RETRY_DELAY, WarnOnce, current_status, wait};
use matriarch_base::clock;
use matriarch_core::cluster::{Endpoint, Moment, Revision};
use matriarch_core::config::{Pgbouncer, SocketAddress};
use matriarch_watch::Latest;
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;
use tokio::sync::watch;

/// A paused pooler is resumed after this time, whatever the state of the cluster. It is below the default timeouts of its clients.
const MAX_PAUSE_MS: u64 = 30_000;
/// How often a closed console is opened again, ms.
const CONNECT_INTERVAL_MS: u64 = 2_000;
/// How often the server logins are counted before a pause.
const LOGIN_POLL: Duration = Duration::from_millis(2);
/// How often a `PAUSE` that waits for clients is checked for having become pointless.
const PAUSE_POLL: Duration = Duration::from_millis(100);

/// A database for which only the `*` entry of `hosts_file` applies.
const ANY_DATABASE: &str = "matriarch_read_back";

/// A connection to one PgBouncer.
pub(super) struct PgbouncerClient {
    address: SocketAddress,
    section: Pgbouncer,
    /// This file exists while the pooler is paused by us.
    pause_marker: PathBuf,
    state: PoolerState,
    console: Option<Console>,
    publisher: Publisher,
    warnings: WarnOnce,
}

/// The commands that PgBouncer has executed last.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct PoolerState {
    /// When it was paused by us.
    paused_at: Option<Moment>,
    /// The newest request for which it was paused.
    paused_for: Option<Revision>,
    /// The system identifier of the servers before the pause.
    system_id: Option<u64>,
    /// The primary named in `hosts_file`.
    host: Option<Endpoint>,
}

/// The next command to send.
#[derive(Clone, Debug, PartialEq, Eq)]
enum Command {
    Pause(Revision),
    /// Makes it forget the parameters that it reports to new clients, such as `server_version`.
    Reconnect,
    Resume,
    Reload(Endpoint),
}

impl PoolerState {
    fn next_command(&self, status: &WriterStatus, has_file: bool, now: Moment) -> Option<Command> {
        let serving = status.open_primary();
        let at = serving.and_then(|serving| serving.at.clone());
        // Also if the host cannot be changed: clients that get an error are better off than clients that wait for ever.
        let waited = self.paused_at.map(|since| now.since(since));
        if waited.is_some_and(|waited| waited >= MAX_PAUSE_MS) {
            return Some(Command::Resume);
        }
        if self.system_id.is_some() && self.system_id != status.system_id {
            return Some(Command::Reconnect);
        }
        // Changes the host before resuming; otherwise the clients would be sent to the old one.
        if let Some(at) = at.filter(|at| has_file && self.host.as_ref() != Some(at)) {
            return Some(Command::Reload(at));
        }
        if waited.is_some() && serving.is_some() {
            return Some(Command::Resume);
        }
        let request = status.pause.filter(|asked| self.paused_for != Some(*asked));
        request.map(Command::Pause)
    }
}

impl PgbouncerClient {
    pub(super) fn new(
        section: &Pgbouncer,
        address: &SocketAddress,
        dir: &Path,
        publisher: Publisher,
    ) -> Self {
        let plain = address
            .to_string()
            .replace(|c: char| !c.is_ascii_alphanumeric(), "-");
        let pause_marker = dir.join(format!("pgbouncer-{plain}.paused"));
        Self {
            address: address.clone(),
            section: section.clone(),
            state: PoolerState {
                paused_at: pause_marker.exists().then(clock::now),
                ..PoolerState::default()
            },
            pause_marker,
            console: None,
            publisher,
            warnings: WarnOnce::default(),
        }
    }

    pub(super) async fn run(mut self, mut facts: FactsReceiver, mut stopped: watch::Receiver<bool>) {
        let mut connect_at = Moment(0);
        loop {
            if let Some(status) = current_status(&mut facts)
                && let Some(command) =
                    self.state
                        .next_command(&status, self.section.hosts_file.is_some(), clock::now())
            {
                match self.run_command(&command, &mut facts, &stopped).await {
                    Ok(()) => {
                        self.warnings.clear();
                        continue;
                    }
                    Err(why) => self.report_failure(&why).await,
                }
            } else if clock::now() >= connect_at {
                // Connects long before it is needed. The monitor reports a failure.
                self.console = self.console().await.ok();
                connect_at = clock::now().plus(CONNECT_INTERVAL_MS);
            }
            if wait(&mut facts, &mut stopped).await {
                if self.state.paused_at.is_some() {
                    let _ = self.resume().await;
                }
                return;
            }
        }
    }

    async fn report_failure(&mut self, why: &io::Error) {
        self.warnings
            .warn(format!("notify.pgbouncer: {}: {why}", self.address));
        tokio::time::sleep(RETRY_DELAY).await;
    }

    async fn run_command(
        &mut self,
        command: &Command,
        facts: &mut FactsReceiver,
        stopped: &watch::Receiver<bool>,
    ) -> io::Result<()> {
        match command {
            Command::Pause(asked) => {
                // Tried once per request: a pause that comes late is worse than none.
                self.state.paused_for = Some(*asked);
                let outcome = self.pause(facts, stopped).await;
                self.publisher.update(|instance| instance.answered = Some(*asked));
                outcome
            }
            Command::Reconnect => {
                // Tried once, so that it cannot delay the end of the pause.
                self.state.system_id = None;
                self.execute(&self.statements_for("RECONNECT"))
                    .await?
                    .map_err(io::Error::other)
            }
            Command::Resume => self.resume().await,
            Command::Reload(at) => {
                let outcome = self.reload(at).await;
                let why = outcome
                    .as_ref()
                    .err()
                    .map(|why| format!("could not be pointed to the primary at {at}: {why}"));
                self.publisher.update(|instance| instance.misdirected = why);
                outcome
            }
        }
    }

    /// Waits for running transactions to end, but only while the pause is still useful.
    async fn pause(&mut self, facts: &mut FactsReceiver, stopped: &watch::Receiver<bool>) -> io::Result<()> {
        let console = self.console().await?;
        let statements = self.statements_for("PAUSE");
        let was_paused = self.state.paused_at.is_some();
        std::fs::write(&self.pause_marker, "")?;
        self.state.paused_at.get_or_insert_with(clock::now);
        self.state.system_id = current_status(facts).and_then(|status| status.system_id);
        if let Err(why) = with_deadline(await_server_logins(&console)).await {
            tracing::debug!("could not wait for the server logins of PgBouncer: {why}");
        }
        let outcome = {
            let paused = console.execute(&statements);
            tokio::pin!(paused);
            loop {
                tokio::select! {
                    outcome = &mut paused => break outcome?,
                    () = tokio::time::sleep(PAUSE_POLL) => {}
                }
                let status = current_status(facts).unwrap_or_default();
                let over = self.state.next_command(&status, false, clock::now()).is_some();
                if over || stopped.latest() {
                    tracing::info!(
                        "could not pause PgBouncer at {}: its clients did not finish their transactions in time",
                        self.address
                    );
                    // The console is still busy with `PAUSE`.
                    return Ok(());
                }
            }
        };
        match outcome {
            Ok(()) => tracing::info!("paused PgBouncer at {}", self.address),
            // No other node uses the generated PgBouncer, so an operator has paused it, and it is not resumed. With a list of
            // databases, some of the statements may have succeeded.
            Err(_) if self.section.auth_query && statements.len() == 1 && !was_paused => {
                self.forget_pause()?
            }
            Err(refusal) => {
                tracing::debug!("PAUSE: {refusal}; assuming that another node has already paused PgBouncer")
            }
        }
        self.console = Some(console);
        Ok(())
    }

    async fn resume(&mut self) -> io::Result<()> {
        match self.execute(&self.statements_for("RESUME")).await? {
            Ok(()) => tracing::info!("resumed PgBouncer at {}", self.address),
            Err(refusal) => {
                tracing::debug!("RESUME: {refusal}; assuming that PgBouncer has already been resumed")
            }
        }
        self.forget_pause()
    }

    fn forget_pause(&mut self) -> io::Result<()> {
        self.state.paused_at = None;
        match std::fs::remove_file(&self.pause_marker) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
            _ => Ok(()),
        }
    }

    async fn reload(&mut self, at: &Endpoint) -> io::Result<()> {
        // After a failure the file must be written again, even if the former primary returns.
        self.state.host = None;
        if let Some(file) = &self.section.hosts_file {
            let text = hosts(&self.section.databases, at);
            if std::fs::read_to_string(file).ok().as_deref() != Some(&text) {
                replace(file, &text).map_err(|error| {
                    io::Error::other(format!("could not write hosts_file {}: {error}", file.display()))
                })?;
            }
            self.execute(&["RELOAD".to_owned()])
                .await?
                .map_err(io::Error::other)?;
            self.read_back(at).await?;
            tracing::info!("PgBouncer at {} now connects to {at}", self.address);
        }
        self.state.host = Some(at.clone());
        Ok(())
    }

    /// Checks that PgBouncer has loaded the new host. Before version 1.25, `RELOAD` succeeds even if the file has an error.
    async fn read_back(&mut self, at: &Endpoint) -> io::Result<()> {
        let mut names = self.section.databases.clone();
        if names.is_empty() {
            name_database(&self.section, &self.address, ANY_DATABASE).await;
            names.push(ANY_DATABASE.to_owned());
        }
        let console = self.console().await?;
        let hosts = with_deadline(console.hosts()).await?;
        self.console = Some(console);
        let expected = format!("{}:{}", at.host, at.port);
        match names.iter().find(|name| hosts.get(*name) != Some(&expected)) {
            None => Ok(()),
            Some(name) => Err(io::Error::other(format!(
                "after RELOAD, it connects to {}. Hint: check PgBouncer's log for an error in its configuration, and that this includes \
                 hosts_file",
                hosts.get(name).map_or("no host", String::as_str)
            ))),
        }
    }

    async fn execute(&mut self, statements: &[String]) -> io::Result<Result<(), Refusal>> {
        let console = self.console().await?;
        let outcome = with_deadline(console.execute(statements)).await?;
        self.console = Some(console);
        Ok(outcome)
    }

    /// The open connection, or a new one.
    async fn console(&mut self) -> io::Result<Console> {
        with_deadline(Console::reuse(
            &mut self.console,
            &self.section,
            &self.address,
            CONSOLE_DATABASE,
        ))
        .await
    }

    /// The command for each configured database, or for all.
    fn statements_for(&self, verb: &str) -> Vec<String> {
        if self.section.databases.is_empty() {
            return vec![verb.to_owned()];
        }
        let names = self.section.databases.iter();
        names.map(|name| format!("{verb} \"{name}\"")).collect()
    }
}

/// Waits until PgBouncer is not opening a server connection. `PAUSE` would close that one and count it as a failed login, and PgBouncer
/// would then refuse queries after `RESUME` until a login has succeeded.
async fn await_server_logins(console: &Console) -> io::Result<()> {
    // A pool grows by one login after the other, so a single count can fall between two.
    let mut was_idle = false;
    loop {
        let is_idle = console.pools().await?.server_logins == 0;
        if is_idle && was_idle {
            return Ok(());
        }
        was_idle = is_idle;
        tokio::time::sleep(LOGIN_POLL).await;
    }
}

/// The content of the file that pgbouncer.ini includes.
fn hosts(databases: &[String], at: &Endpoint) -> String {
    let everything = ["*".to_owned()];
    let names = if databases.is_empty() {
        &everything[..]
    } else {
        databases
    };
    let mut text = "; Written by matriarch at every change of primary.\n[databases]\n".to_owned();
    for name in names {
        text.push_str(&format!("{name} = host={} port={}\n", at.host, at.port));
    }
    text
}

/// Replaces the file atomically, so that PgBouncer never reads half of it.
pub(super) fn replace(file: &Path, text: &str) -> io::Result<()> {
    let temporary = file.with_extension(format!("{}.new", std::process::id()));
    std::fs::write(&temporary, text)?;
    std::fs::rename(&temporary, file)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::notify::topology::ServingPrimary;

    fn at(host: &str) -> Endpoint {
        Endpoint {
            host: host.to_owned(),
            port: 5432,
        }
    }

    fn status(serving: Option<&str>, switchover: Option<u64>) -> WriterStatus {
        WriterStatus {
            serving: serving.map(|host| ServingPrimary {
                member: host.into(),
                at: Some(at(host)),
            }),
            pause: switchover.map(Revision),
            ..WriterStatus::default()
        }
    }

    /// Applies the next command, if any, and returns its name.
    fn step(state: &mut PoolerState, serving: Option<&str>, switchover: Option<u64>, now: u64) -> String {
        let now = Moment(now);
        let next_command = state.next_command(&status(serving, switchover), true, now);
        match &next_command {
            Some(Command::Pause(asked)) => {
                state.paused_for = Some(*asked);
                state.paused_at = Some(now);
                "pause".to_owned()
            }
            Some(Command::Resume) => {
                state.paused_at = None;
                "resume".to_owned()
            }
            Some(Command::Reload(at)) => {
                state.host = Some(at.clone());
                format!("reload {}", at.host)
            }
            Some(Command::Reconnect) => "reconnect".to_owned(),
            None => String::new(),
        }
    }

    #[test]
    fn clients_are_paused_during_a_switchover_and_resume_on_the_new_host() {
        let mut state = PoolerState::default();
        assert_eq!(step(&mut state, Some("a"), None, 0), "reload a");
        assert_eq!(step(&mut state, Some("a"), None, 1), "");
        assert_eq!(step(&mut state, Some("a"), Some(7), 2), "pause");
        assert_eq!(step(&mut state, Some("a"), Some(7), 3), "");
        assert_eq!(step(&mut state, None, None, 4), "");
        assert_eq!(step(&mut state, Some("b"), None, 5), "reload b");
        assert_eq!(step(&mut state, Some("b"), None, 6), "resume");
        assert_eq!(step(&mut state, Some("b"), None, 7), "");
        // A failover does not pause clients.
        assert_eq!(step(&mut state, None, None, 8), "");
        assert_eq!(step(&mut state, Some("a"), None, 9), "reload a");
        assert_eq!(step(&mut state, Some("a"), None, 10), "");
    }

    #[test]
    fn the_pause_is_bounded_and_happens_once_per_switchover() {
        let mut state = PoolerState::default();
        assert_eq!(step(&mut state, None, Some(7), 0), "pause");
        assert_eq!(step(&mut state, None, Some(7), MAX_PAUSE_MS - 1), "");
        assert_eq!(step(&mut state, None, Some(7), MAX_PAUSE_MS), "resume");
        assert_eq!(step(&mut state, None, Some(7), MAX_PAUSE_MS + 1), "");
        assert_eq!(step(&mut state, None, Some(8), MAX_PAUSE_MS + 2), "pause");
        // A host that cannot be changed keeps no client waiting either.
        let stuck = state
            .clone()
            .next_command(&status(Some("b"), None), true, Moment(3 * MAX_PAUSE_MS));
        assert_eq!(stuck, Some(Command::Resume));
        // Cancelled: the same primary serves again.
        assert_eq!(step(&mut state, Some("a"), None, MAX_PAUSE_MS + 3), "reload a");
        assert_eq!(step(&mut state, Some("a"), None, MAX_PAUSE_MS + 4), "resume");
    }

    #[test]
    fn the_file_names_the_primary_for_each_database_or_for_all() {
        let section = |names: &[&str]| {
            let names: Vec<String> = names.iter().map(|name| (*name).to_owned()).collect();
            let text = hosts(&names, &at("10.0.0.12"));
            text.split_once("[databases]\n").unwrap().1.to_owned()
        };
        assert_eq!(section(&[]), "* = host=10.0.0.12 port=5432\n");
        assert_eq!(
            section(&["app", "shop"]),
            "app = host=10.0.0.12 port=5432\nshop = host=10.0.0.12 port=5432\n"
        );
    }
}
