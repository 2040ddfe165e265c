//! `restore --to TARGET --side-copy`, `restore status` and `restore finish`.

use super::procedure::{conclude, fetch, run, show};
use crate::cli::args::program_name::CommandStatus;
use crate::cli::cluster::Cluster;
use crate::cli::{CliError, Console, Target};
use crate::cluster::Lsn;
use crate::procedure::status::RunState;
use axum::http::Method;
use clap::{Args, Subcommand};
use jiff::civil::{DateTime, Time};
use jiff::{Timestamp, Zoned};
use serde_json::{Value, json};

/// Restore a read-only copy of the database at an earlier time.
#[derive(Args, Debug)]
pub struct RestoreCommand {
    #[command(subcommand)]
    action: Option<Action>,
    /// Where recovery stops: a time ('10:41', '2026-03-01 10:41:30+01'), an LSN, the name of a restore point, or `latest`
    #[arg(long, value_name = "TARGET")]
    to: Option<String>,
    /// Run the copy beside the cluster, which is not changed (required)
    #[arg(long)]
    side_copy: bool,
    /// The member on whose node the copy is made (default: a standby)
    #[arg(long)]
    member: Option<String>,
}

#[derive(Debug, Subcommand)]
enum Action {
    /// Show the running or the most recent restore
    Status,
    /// Stop and remove the side copy
    Finish,
}

impl RestoreCommand {
    pub(crate) async fn execute(
        self,
        target: &Target,
        console: &mut Console<'_>,
    ) -> Result<CommandStatus, CliError> {
        let mut cluster = Cluster::find(target, None, console).await?;
        let body = match (self.action, self.to) {
            (Some(Action::Status), None) => {
                match fetch(&mut cluster)
                    .await?
                    .procedures
                    .iter()
                    .rfind(|status| status.kind == "restore")
                {
                    Some(status) => show(status, console)?,
                    None => console.say("No restore has been run recently.")?,
                }
                return Ok(CommandStatus::Success);
            }
            (Some(Action::Finish), None) => json!({"action": "finish"}),
            (None, Some(to)) if self.side_copy => {
                let (key, value) = recovery_target(&to, &Zoned::now())?;
                json!({"action": "side-copy", "member": self.member, key: value})
            }
            (None, Some(_)) => return Err(CliError::Usage(
                "--to requires --side-copy. Hint: to restore the whole cluster, follow \"Point-in-time recovery\" in docs/backup.md"
                    .to_owned(),
            )),
            _ => {
                return Err(CliError::Usage(
                    "specify either --to TARGET --side-copy, or a subcommand".to_owned(),
                ));
            }
        };
        let status = run(
            &mut cluster,
            (Method::POST, "/restore", &body),
            |_| false,
            console,
        )
        .await?;
        conclude(&status, RunState::Succeeded, console)
    }
}

/// The key and the value of a target in `POST /restore`. A time without an offset is local; one without a date is today's.
fn recovery_target(text: &str, now: &Zoned) -> Result<(&'static str, Value), CliError> {
    if text == "latest" {
        return Ok(("latest", true.into()));
    }
    if text.parse::<Lsn>().is_ok() {
        return Ok(("lsn", text.into()));
    }
    let is_time = text.starts_with(|c: char| c.is_ascii_digit()) && text.contains(':');
    if text.parse::<jiff::civil::Date>().is_ok() && !is_time {
        return Err(CliError::Usage(format!(
            "the target \"{text}\" has no time of day. Hint: use '{text} 00:00'"
        )));
    }
    if !is_time {
        return Ok(("name", text.into()));
    }
    let invalid = |why: &str| {
        CliError::Usage(format!(
            "the time \"{text}\" {why}. Hint: use a value such as '2026-03-01 10:41:30+01'"
        ))
    };
    let time = match text.replace(" UTC", "Z").parse::<Timestamp>() {
        Ok(time) => time,
        Err(_) => {
            let today = || {
                Time::strptime("%H:%M", text)
                    .or_else(|_| Time::strptime("%H:%M:%S%.f", text))
                    .map(|time| now.date().to_datetime(time))
            };
            let local = text
                .parse::<DateTime>()
                .or_else(|_| today())
                .map_err(|_| invalid("is invalid"))?;
            let time = now.time_zone().to_ambiguous_timestamp(local).unambiguous();
            time.map_err(|_| invalid("is ambiguous or does not exist, because the local clock was changed"))?
        }
    };
    Ok(("time", time.to_string().into()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_target_is_never_guessed() {
        let zone = jiff::tz::TimeZone::posix("CET-1CEST,M3.5.0,M10.5.0/3").unwrap();
        let now = "2026-10-25T12:00:00Z"
            .parse::<Timestamp>()
            .unwrap()
            .to_zoned(zone);
        let read = |text| {
            recovery_target(text, &now).map_or("error".to_owned(), |(key, value)| format!("{key} {value}"))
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
