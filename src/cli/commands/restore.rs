//! `restore --to TARGET`, and `restore find|status|cutover|rollback|finish`.

use super::procedure::{conclude, fetch, run, show};
use super::strict::{self, StrictChoice};
use crate::api::bodies::{RequestBody, RestoreBody, RestoreOptions, timestamp};
use crate::cli::args::program_name::CommandStatus;
use crate::cli::cluster::Cluster;
use crate::cli::output::table::Table;
use crate::cli::{CliError, Console, Target, refused};
use crate::rest_client::ApiRequest;
use axum::http::Method;
use clap::{Args, Subcommand};
use jiff::{Span, Timestamp, ZonedDateTime};
use matriarch_core::cluster::{MemberName, RecoveryTarget, Repo, RestoreMode, Revision, Timeline};
use matriarch_core::procedure::restore::find::{FIND_TIMEOUT, Finding, MOST};
use matriarch_core::procedure::status::{ProcedureStatus, RestoreStatus, RunState};
use serde_json::{Value, json};

const IN_PLACE: &str = "A restore in place overwrites the data directory of a standby now, even if the target turns out to be \
    unreachable. The cluster has one standby fewer; with two data nodes, no failover is possible. After the cutover, only the \
    repository has the former data, so a rollback is another restore in place and requires a streaming standby.";
const CONSEQUENCES: &str = "All sessions are disconnected. Unlogged tables are emptied, and a rollback does not bring their rows \
    back. The standbys are rewound, and no failover is possible until one has rejoined. Logical replication slots are lost; \
    subscribers and standby clusters must be rebuilt. Subscriptions of this cluster do not receive the discarded changes again.";

/// Restore the cluster, or a read-only copy of it, to an earlier time.
///
/// The copy is prepared while the cluster serves. The command asks before the copy replaces the cluster's data.
#[derive(Args, Debug)]
pub struct RestoreCommand {
    #[command(subcommand)]
    action: Option<Action>,
    /// Where recovery stops: a time ('10:41', '2026-03-01 10:41:30+01'), an LSN, the name of a restore point, or `latest`
    #[arg(long, value_name = "TARGET")]
    to: Option<String>,
    /// Only run a read-only copy beside the cluster, which is not changed
    #[arg(long, requires = "to", conflicts_with_all = ["in_place", "no_cutover"])]
    side_copy: bool,
    /// Overwrite a standby's data directory instead of making a second copy
    #[arg(long, requires = "to")]
    in_place: bool,
    /// Stop when the copy can be inspected; `restore cutover` continues
    #[arg(long, requires = "to")]
    no_cutover: bool,
    /// The timeline to recover along (default: for a time, the one that was in production then; otherwise the current one)
    #[arg(long, requires = "to")]
    timeline: Option<u32>,
    /// The number of the repository (default: the first one that is usable)
    #[arg(long, requires = "to", value_parser = clap::value_parser!(u8).range(1..=2))]
    repo: Option<u8>,
    /// The member on whose node the copy is made (default: the primary; with --side-copy or --in-place, a standby)
    #[arg(long, requires = "to")]
    member: Option<String>,
    /// Also accept the superuser on this TCP port of localhost, with its current password
    #[arg(long, requires = "to")]
    port: Option<u16>,
    #[command(flatten)]
    strict: StrictChoice,
    /// Do not ask for confirmation; with --to, perform the cutover as soon as the copy is ready
    #[arg(long, global = true)]
    force: bool,
}

#[derive(Debug, Subcommand)]
enum Action {
    /// List the DROP, TRUNCATE and large DELETE commands in the archived WAL, with the target just before each
    Find(Find),
    /// Show the running restores, or the most recent one
    Status,
    /// Replace the cluster's data with the prepared copy
    Cutover,
    /// Return to the state before the cutover, giving up every commit since
    Rollback,
    /// Before a cutover, delete the copy without confirmation; after it, delete the former data, which ends the option of a rollback
    Finish {
        /// Procedure ID, if there are both a side copy and a restore of the cluster
        id: Option<u64>,
    },
}

#[derive(Args, Debug)]
struct Find {
    /// The beginning of the period: a duration before now, such as 90m or 2d, or a time
    #[arg(long, default_value = "1h")]
    since: String,
    /// The end of the period, in the same form (default: now)
    #[arg(long)]
    until: Option<String>,
    /// List only tables and databases whose names contain this text, and those whose names are unknown
    #[arg(long)]
    name: Option<String>,
    /// The number of rows from which a DELETE is listed
    #[arg(long, default_value_t = 1_000)]
    min_rows: u64,
    /// Print them as JSON
    #[arg(long)]
    json: bool,
}

impl RestoreCommand {
    pub(crate) async fn execute(
        self,
        target: &Target,
        console: &mut Console<'_>,
    ) -> Result<CommandStatus, CliError> {
        let mut session = Session {
            cluster: Cluster::find(target, None, console).await?,
            console,
            force: self.force,
            strict: self.strict,
            suspends_strict: None,
        };
        match (&self.action, &self.to) {
            (None, Some(to)) => session.start(&self, to).await,
            (Some(Action::Find(options)), None) => session.find(options).await,
            (Some(Action::Status), None) => session.status().await,
            (Some(Action::Cutover), None) => {
                let (status, restore) = session.of_cluster().await?;
                show(&status, session.console)?;
                if !restore.is_cut_over {
                    session.cut_over(&status).await
                } else if restore.is_rollback {
                    Err(refused!(
                        "the rollback is not complete. Hint: run `matriarch restore rollback`"
                    ))
                } else {
                    Err(refused!("the cutover has already happened"))
                }
            }
            (Some(Action::Rollback), None) => session.roll_back().await,
            (Some(Action::Finish { id }), None) => session.finish(*id).await,
            _ => Err(CliError::Usage(
                "specify either --to TARGET or a subcommand".to_owned(),
            )),
        }
    }
}

/// One run of the command.
struct Session<'a, 'b> {
    cluster: Cluster,
    console: &'a mut Console<'b>,
    force: bool,
    strict: StrictChoice,
    /// The operator's decision, once it is known.
    suspends_strict: Option<bool>,
}

impl Session<'_, '_> {
    /// Says once whether writes will wait after the cutover, and offers the choice.
    async fn decide_strict(&mut self) -> Result<(), CliError> {
        const EVENT: &str = "a standby has been rewound or cloned after the cutover";
        if self.suspends_strict.is_none() {
            let is_strict = strict::is_cluster_strict(&mut self.cluster).await?;
            self.suspends_strict = Some(is_strict && self.strict.decide(EVENT, self.force, self.console)?);
        }
        Ok(())
    }

    async fn send(&mut self, body: &RestoreBody) -> Result<ProcedureStatus, CliError> {
        run(
            &mut self.cluster,
            (Method::POST, "/restore", &body.to_json()),
            |_| false,
            self.console,
        )
        .await
    }

    fn confirm(&mut self, warning: &str, question: &str) -> Result<(), CliError> {
        self.console.say(warning)?;
        if self.force || self.console.confirm(question)? {
            Ok(())
        } else {
            Err(CliError::Aborted)
        }
    }

    /// The restores that operators have started, oldest first.
    async fn all(&mut self) -> Result<Vec<(ProcedureStatus, RestoreStatus)>, CliError> {
        let all = fetch(&mut self.cluster).await?.procedures.into_iter();
        Ok(all
            .filter_map(|status| {
                status
                    .restore
                    .clone()
                    .filter(|restore| restore.mode != RestoreMode::Test)
                    .map(|restore| (status, restore))
            })
            .collect())
    }

    async fn of_cluster(&mut self) -> Result<(ProcedureStatus, RestoreStatus), CliError> {
        let found = self
            .all()
            .await?
            .into_iter()
            .find(|(status, restore)| !status.has_ended() && restore.mode.replaces_data());
        found.ok_or_else(|| refused!("no restore of the cluster is in progress. Hint: start one with `matriarch restore --to TARGET`"))
    }

    async fn start(&mut self, options: &RestoreCommand, to: &str) -> Result<CommandStatus, CliError> {
        let target = RecoveryTarget::parse(to, Some(&ZonedDateTime::now()))
            .map_err(|why| CliError::Usage(why.to_string()))?;
        if let RecoveryTarget::Time(us) = target {
            self.console.say(&format!("Target: {} ({target})", local(us)))?;
        }
        if !options.side_copy && !options.no_cutover {
            self.decide_strict().await?;
        }
        let copy = RestoreOptions {
            member: options.member.clone().map(MemberName),
            timeline: options.timeline.map(Timeline),
            port: options.port,
            repo: options.repo.and_then(Repo::numbered),
            target,
        };
        let body = if options.side_copy {
            RestoreBody::SideCopy(copy)
        } else if options.in_place {
            self.confirm(IN_PLACE, "Restore in place?")?;
            RestoreBody::InPlace(copy)
        } else {
            RestoreBody::Cluster(copy)
        };
        let status = self.send(&body).await?;
        let result = conclude(&status, RunState::Succeeded, self.console)?;
        if options.side_copy || options.no_cutover || status.has_ended() {
            Ok(result)
        } else {
            self.cut_over(&status).await
        }
    }

    async fn cut_over(&mut self, ready: &ProcedureStatus) -> Result<CommandStatus, CliError> {
        self.decide_strict().await?;
        let warning = format!(
            "\nThe cutover gives up EVERY commit after the target, in all databases, including those made from now on. {CONSEQUENCES}"
        );
        self.confirm(&warning, "Replace the cluster's data with this copy?")?;
        let status = self.send_cutover(ready).await?;
        let is_done =
            status.restore.as_ref().is_some_and(|restore| restore.is_cut_over) && !status.has_ended();
        if is_done {
            self.console
                .say(&format!("Success: {}", status.description))
                .map(|()| CommandStatus::Success)
        } else {
            conclude(&status, RunState::Succeeded, self.console).map(|_| CommandStatus::Refused)
        }
    }

    async fn send_cutover(&mut self, ready: &ProcedureStatus) -> Result<ProcedureStatus, CliError> {
        let timeline = ready
            .restore
            .as_ref()
            .and_then(|restore| restore.timeline)
            .ok_or_else(|| refused!("the copy is not ready"))?;
        let body = RestoreBody::Cutover { timeline };
        if self.suspends_strict != Some(true) {
            return self.send(&body).await;
        }
        let is_committed = |status: &ProcedureStatus| status.phase == "exchange";
        strict::run_suspending(
            &mut self.cluster,
            (Method::POST, "/restore", &body.to_json()),
            is_committed,
            self.console,
        )
        .await
    }

    async fn roll_back(&mut self) -> Result<CommandStatus, CliError> {
        let (mut status, restore) = self.of_cluster().await?;
        if !restore.is_cut_over {
            return Err(refused!(
                "the cluster still has its own data. Hint: `matriarch restore finish` removes the copy"
            ));
        }
        self.decide_strict().await?;
        let warning = format!(
            "A rollback gives up EVERY commit since the cutover. They remain in the repository, on a timeline of their own. \
             {CONSEQUENCES}\n\
             Commits made while the rollback is being prepared are discarded too. If this command is interrupted, see \
             `matriarch restore status`, and run it again unless the restore was rolled back."
        );
        let in_place = if restore.mode == RestoreMode::InPlace {
            " It overwrites the data directory of a standby."
        } else {
            ""
        };
        self.confirm(&(warning + in_place), "Return to the state before the restore?")?;
        if !restore.is_rollback {
            status = self.send(&RestoreBody::Rollback).await?;
        }
        if status.restore.as_ref().is_some_and(|restore| restore.is_rollback) {
            status = self.send_cutover(&status).await?;
        }
        if status.state == RunState::Canceled {
            return self
                .console
                .say(&format!("Success: {}", status.description))
                .map(|()| CommandStatus::Success);
        }
        let result = conclude(&status, RunState::Canceled, self.console)?;
        Ok(if status.has_ended() {
            result
        } else {
            CommandStatus::Refused
        })
    }

    async fn finish(&mut self, id: Option<u64>) -> Result<CommandStatus, CliError> {
        let mut running = self.all().await?;
        running.retain(|(status, _)| !status.has_ended() && id.is_none_or(|id| id == status.id.0));
        if let [(_, restore)] = &running[..]
            && restore.is_cut_over
        {
            let warning = "This keeps the restored data. The former data then remains only in the repository, until its backups expire.";
            self.confirm(warning, "End the option of a rollback?")?;
        }
        let id = match &running[..] {
            [(only, _)] => Some(only.id),
            _ => id.map(Revision),
        };
        let status = self.send(&RestoreBody::Finish { id }).await?;
        let wanted = if status.state == RunState::Canceled {
            RunState::Canceled
        } else {
            RunState::Succeeded
        };
        conclude(&status, wanted, self.console)
    }

    async fn status(&mut self) -> Result<CommandStatus, CliError> {
        let all = self.all().await?;
        let mut shown: Vec<_> = all.iter().filter(|(status, _)| !status.has_ended()).collect();
        if shown.is_empty() {
            shown.extend(all.last());
        }
        for (status, _) in shown {
            show(status, self.console)?;
        }
        if all.is_empty() {
            self.console.say("No restore has been run recently.")?;
        }
        Ok(CommandStatus::Success)
    }

    async fn find(&mut self, options: &Find) -> Result<CommandStatus, CliError> {
        let min_rows = options.min_rows;
        let since_us = moment("--since", &options.since)?;
        let until_us = options
            .until
            .as_deref()
            .map(|text| moment("--until", text))
            .transpose()?;
        if until_us.is_some_and(|until_us| until_us < since_us) {
            return Err(CliError::Usage(format!(
                "--until is before the beginning of the period, {}. Hint: set an earlier --since",
                local(since_us)
            )));
        }
        let body = RestoreBody::Find {
            since_us,
            until_us,
            name: options.name.clone(),
            min_rows,
        }
        .to_json();
        let spinner = self.console.spinner("reading the archived WAL");
        let reply = self
            .cluster
            .send_any(
                None,
                &ApiRequest::change(Method::POST, "/restore", Some(&body)).within(2 * FIND_TIMEOUT),
            )
            .await?;
        drop(spinner);
        let findings: Vec<Finding> =
            serde_json::from_str(&reply.text).map_err(|_| CliError::Refused(reply.text))?;
        let text = match findings.last() {
            _ if options.json => {
                let object = |found: &Finding| {
                    json!({
                        "time": timestamp(found.at_us),
                        "operation": found.operation,
                        "objects": found.objects,
                        "target": found.target.to_string(),
                    })
                };
                format!("{}\n", findings.iter().map(object).collect::<Value>())
            }
            None => format!(
                "No DROP TABLE, DROP DATABASE, TRUNCATE, or DELETE of at least {min_rows} rows was found since {}. Other commands, \
                 and WAL before the recoverable window, are not searched. Hint: widen the search with --since, --until, --name or \
                 --min-rows\n",
                local(since_us)
            ),
            Some(last) => {
                let row = |found: &Finding| {
                    vec![
                        local(found.at_us),
                        found.operation.clone(),
                        matriarch_core::text::one_line(&found.objects),
                        found.target.to_string(),
                    ]
                };
                let columns = ["Committed", "Operation", "Objects", "Target"]
                    .map(|name| (name.to_owned(), false))
                    .into();
                let table = Table {
                    title: None,
                    columns,
                    rows: findings.iter().map(row).collect(),
                }
                .render();
                let more = if findings.len() == MOST {
                    format!(
                        "Only the last {MOST} are shown. Hint: narrow the search with --name or --until\n"
                    )
                } else {
                    String::new()
                };
                format!(
                    "{table}{more}Use the LSN in the Target column: recovery to the time of a commit includes it. To undo several, \
                     use the earliest.\n\
                     For the last row: matriarch restore --to {} --side-copy\n",
                    last.target
                )
            }
        };
        self.console.print(&text).map(|()| CommandStatus::Success)
    }
}

/// The value of an option that is a time, or a duration before now; microseconds since 1970.
fn moment(option: &str, text: &str) -> Result<i64, CliError> {
    let now = ZonedDateTime::now();
    let span = if text.contains(':') {
        None
    } else {
        text.parse::<Span>().ok()
    };
    match (
        span.and_then(|span| now.checked_sub(span.abs()).ok()),
        RecoveryTarget::parse(text, Some(&now)),
    ) {
        (Some(time), _) => Ok(time.timestamp().as_microsecond()),
        (_, Ok(RecoveryTarget::Time(us))) => Ok(us),
        _ => Err(CliError::Usage(format!(
            "{option}: \"{text}\" is neither a duration nor a time. Hint: use a value such as 2h or 10:30"
        ))),
    }
}

/// A time in the local time zone.
fn local(us: i64) -> String {
    Timestamp::from_microsecond(us)
        .unwrap_or_default()
        .to_zoned_datetime(jiff::tz::TimeZone::system())
        .strftime("%Y-%m-%d %H:%M:%S%.f%:z")
        .to_string()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::bodies::target_entry;

    #[test]
    fn a_target_is_never_guessed() {
        let zone = jiff::tz::TimeZone::posix("CET-1CEST,M3.5.0,M10.5.0/3").unwrap();
        let now = "2026-10-25T12:00:00Z"
            .parse::<Timestamp>()
            .unwrap()
            .to_zoned_datetime(zone);
        let read = |text| {
            RecoveryTarget::parse(text, Some(&now))
                .map(|target| target_entry(&target))
                .map_or("error".to_owned(), |(key, value)| format!("{key} {value}"))
        };
        assert_eq!(read("10:41"), r#"time "2026-10-25T09:41:00Z""#);
        assert_eq!(
            read("2026-07-01 10:41:30.25"),
            r#"time "2026-07-01T08:41:30.25Z""#
        );
        assert_eq!(read("2026-07-01 10:41:30-05"), r#"time "2026-07-01T15:41:30Z""#);
        assert_eq!(read("2026-07-01 10:41:30 UTC"), r#"time "2026-07-01T10:41:30Z""#);
        assert_eq!(read("1/A0"), r#"lsn "1/A0""#);
        assert_eq!(read("before_release"), r#"name "before_release""#);
        for wrong in ["2026-07-01", "02:30", "25:00", "10:41+05", "2026-07-01 10:41 EST"] {
            assert_eq!(read(wrong), "error", "{wrong}");
        }
    }
}
