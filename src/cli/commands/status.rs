//! `status`: the result of the health model on one screen, with the exit code of a Nagios plugin.

use crate::api::responses::ExplainDocument;
use crate::cli::args::watch::WatchOptions;
use crate::cli::client::Client;
use crate::cli::document::escaped;
use crate::cli::error::{CliError, Style};
use crate::cli::output::table::Table;
use crate::cli::{Console, Target};
use clap::Args;
use matriarch_core::cluster::Severity;
use matriarch_core::health::{Health, MemberHealth, SiteHealth, size};
use matriarch_core::text::lines;
use serde::Deserialize;
use serde_json::{Value, json};
use std::fmt::Write;
use tokio::task::JoinSet;

/// Show the health of the cluster.
#[derive(Args, Debug)]
#[command(
    after_help = "Exit status: 0 if the cluster is healthy, 1 on a warning, 2 if it is critical, 3 if its health is unknown."
)]
pub struct Status {
    /// Name of the cluster; by default that of the node file
    cluster: Option<String>,
    /// Print the JSON document of GET /status
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    watching: WatchOptions,
}

/// The output when the health could not be determined.
pub(super) fn unknown(why: &CliError) -> String {
    format!("UNKNOWN: {}\n", lines(&why.to_string()))
}

impl Status {
    /// Returns the exit code. Every failure to get an answer is `unknown`.
    pub(crate) async fn execute(self, target: &Target, console: &mut Console<'_>) -> Result<u8, CliError> {
        let mut client = None;
        loop {
            let (status, output) = match self.fetch(&mut client, target, console).await {
                Ok((health, document)) if self.json => (health.status, crate::api::dumps(&document) + "\n"),
                Ok((health, _)) => (health.status, render(&health, console.style())),
                Err(why) if self.json => (
                    Severity::Unknown,
                    format!("{}\n", json!({"status": "unknown", "error": why.to_string()})),
                ),
                Err(why) => (Severity::Unknown, unknown(&why)),
            };
            let Some(period) = self.watching.period() else {
                // A closed pipe must not turn the result into a success.
                let _ = console.print_raw(&output);
                return Ok(status.exit_code());
            };
            console.clear()?;
            console.print_raw(&output)?;
            tokio::time::sleep(period).await;
        }
    }

    /// The answer of a node that is in contact with the Raft leader, or else of the first node that answers.
    async fn fetch(
        &self,
        client: &mut Option<Client>,
        target: &Target,
        console: &mut Console<'_>,
    ) -> Result<(Health, Value), CliError> {
        let address = target.resolve(console)?;
        let client = client.get_or_insert_with(|| Client::new(&address));
        let answer = client.get("/status").await?;
        let parsed = |document: Value| Some((Health::deserialize(escaped(&document)).ok()?, document));
        let first = parsed(answer.document).ok_or(CliError::Answer {
            url: answer.url,
            what: "a health report",
        })?;
        let scope = &first.0.scope;
        if let Some(wanted) = self
            .cluster
            .as_ref()
            .or(address.scope.as_ref())
            .filter(|wanted| *wanted != scope)
        {
            return Err(CliError::Refused(format!(
                "the responding nodes belong to cluster {scope}, not {wanted}"
            )));
        }
        let explained: ExplainDocument = client.get("/explain").await?.parse("an explanation")?;
        let mut others = JoinSet::new();
        for url in explained.members.into_iter().map(|member| member.api_url) {
            client.add_node(&url);
            if !first.0.is_current {
                let client = client.clone();
                others.spawn(async move { client.get_from(&url, "/status").await });
            }
        }
        while let Some(result) = others.join_next().await {
            let other = result.ok().and_then(Result::ok).and_then(parsed);
            if let Some(other) = other.filter(|(other, _)| other.is_current && other.scope == *scope) {
                return Ok(other);
            }
        }
        Ok(first)
    }
}

/// The first line is complete by itself, because monitoring systems show only that one.
pub(crate) fn render(health: &Health, style: Style) -> String {
    let label = |severity, width| label(severity, width, style);
    let mut codes: Vec<_> = health
        .conditions
        .iter()
        .map(|condition| condition.code.as_str())
        .collect();
    codes.dedup();
    let drained = health.members.iter().filter(|it| it.is_drained);
    let drained = Vec::from_iter(drained.map(|it| it.name.as_str())).join(", ");
    let verdict = if codes.is_empty() && !drained.is_empty() {
        format!(" works without {drained} (drained)")
    } else if codes.is_empty() && health.durability.status == Severity::Warning {
        format!(" is healthy; {}", health.durability.summary)
    } else if codes.is_empty() {
        " is healthy".to_owned()
    } else {
        format!(": {}", codes.join(", "))
    };
    let mut output = format!(
        "{}: cluster {}{verdict}\n\n",
        label(health.status, 0),
        health.scope
    );
    let answers = [
        ("Writes", &health.writes),
        ("Failover", &health.failover),
        ("Durability", &health.durability),
        ("Resources", &health.resources),
    ];
    for (name, answer) in answers {
        let cause = answer
            .cause
            .as_ref()
            .map_or_else(String::new, |cause| format!("{cause}\n{:22}", ""));
        let _ = writeln!(
            output,
            "{name:<11} {} {cause}{}",
            label(answer.status, 9),
            answer.summary
        );
    }
    for (name, line) in [
        ("Failover time", health.failover_time.as_ref()),
        ("Archive", Some(&health.archive)),
        (
            "Recovered",
            health
                .backups
                .as_ref()
                .and_then(|backups| backups.origin.as_ref()),
        ),
        ("Backups", health.backups.as_ref().map(|backups| &backups.summary)),
        (
            "Restore test",
            health.backups.as_ref().map(|backups| &backups.test_summary),
        ),
        ("Page checksums", scrubs(&health.members).as_ref()),
        ("Virtual IP", health.vip.as_ref()),
    ] {
        output.extend(line.map(|line| format!("{name:<21} {line}\n")));
    }
    let headings = [
        "Member",
        "Role",
        "State",
        "Replay lag",
        "Round trip",
        "Connections",
        "Disk free",
        "Loss survived",
    ];
    let table = Table {
        title: Some(format!("As known to {}", health.name)),
        columns: headings
            .iter()
            .enumerate()
            .map(|(at, name)| ((*name).to_owned(), (3..7).contains(&at)))
            .collect(),
        rows: health.members.iter().map(row).collect(),
    };
    let _ = write!(output, "\n{}", table.render());
    if !health.sites.is_empty() {
        let table = Table {
            title: None,
            columns: ["Site", "Members", "Votes", "Loss survived"]
                .map(|name| (name.to_owned(), name == "Votes"))
                .into(),
            rows: health.sites.iter().map(site_row).collect(),
        };
        let _ = write!(output, "\n{}", table.render());
    }
    output + &set_aside(&health.members) + &conditions(health, style)
}

fn label(severity: Severity, width: usize, style: Style) -> String {
    let text = format!("{:<width$}", severity.as_str().to_uppercase());
    match severity {
        Severity::Ok => style.added(&text),
        Severity::Critical => style.removed(&text),
        Severity::Warning | Severity::Unknown => style.warning(&text),
    }
}

/// When each member's pages were last verified.
fn scrubs(members: &[MemberHealth]) -> Option<String> {
    let all = Vec::from_iter(
        members
            .iter()
            .filter_map(|it| Some((&it.name, it.scrub_summary.as_ref()?))),
    );
    let (_, first) = all.first()?;
    if all.iter().all(|(_, summary)| summary == first) {
        return Some((*first).clone());
    }
    Some(Vec::from_iter(all.iter().map(|(name, summary)| format!("{name}: {summary}"))).join("; "))
}

/// The conditions with their hints, after an empty line.
pub(super) fn conditions(health: &Health, style: Style) -> String {
    let mut output = String::new();
    for alike in health.conditions.chunk_by(|one, next| one.hint == next.hint) {
        for condition in alike {
            let severity = label(condition.severity, 0, style);
            let code = condition.code.as_str();
            let _ = write!(output, "\n{severity} [{code}] {}", condition.statement());
        }
        output.extend(
            alike
                .first()
                .map(|condition| format!("\n  Hint: {}", condition.hint)),
        );
    }
    if !health.conditions.is_empty() {
        output.push_str("\n\nThe runbook (docs/runbook.md) has a section for each code in brackets.\n");
    }
    output
}

/// The data directories that the members keep besides their own.
fn set_aside(members: &[MemberHealth]) -> String {
    let mut text = String::new();
    for member in members {
        for dir in &member.set_aside {
            let bytes = dir.bytes.map_or_else(|| "unknown size".to_owned(), size);
            let _ = writeln!(
                text,
                "  {}: {} ({bytes}): {}",
                member.name,
                dir.paths.join(", "),
                dir.description
            );
        }
    }
    if text.is_empty() {
        text
    } else {
        format!("\nSet aside:\n{text}")
    }
}

fn site_row(site: &SiteHealth) -> Vec<String> {
    let verdict = match (site.loss_is_survived, &site.outage) {
        (_, Some(why)) => format!("no: {why}"),
        (Some(_), None) => "yes".to_owned(),
        (None, None) => "unknown".to_owned(),
    };
    let loss = if site.may_lose_commits {
        "; acknowledged commits could be lost"
    } else {
        ""
    };
    let members: Vec<&str> = site.members.iter().map(|name| name.as_str()).collect();
    vec![
        site.name.clone(),
        members.join(", "),
        site.voters.to_string(),
        verdict + loss,
    ]
}

fn row(member: &MemberHealth) -> Vec<String> {
    let known = [
        member.lag.map(size),
        member.round_trip_ms.map(|ms| format!("{ms} ms")),
        member
            .connections
            .map(|usage| format!("{} of {}", usage.used, usage.limit)),
        member.disk.map(|usage| size(usage.free())),
        member
            .loss_is_survived
            .map(|is| if is { "yes" } else { "no" }.to_owned()),
    ];
    let state = match member.state.as_str() {
        "unreachable" if member.is_drained => "drained".to_owned(),
        state if member.is_drained => format!("drained, {state}"),
        state => state.to_owned(),
    };
    let always = [member.name.to_string(), member.role.clone(), state];
    always
        .into_iter()
        .chain(known.map(Option::unwrap_or_default))
        .collect()
}
