//! `rehearse`: has all members test their capabilities now, and shows the results.

use super::restart::answered;
use super::status;
use crate::api::bodies::{RehearseBody, RequestBody};
use crate::cli::output::table::Table;
use crate::cli::{CliError, Cluster, Console, Target, refused};
use crate::rest_client::{ApiRequest, REQUEST_TIMEOUT};
use axum::http::Method;
use clap::Args;
use matriarch_base::clock;
use matriarch_core::cluster::{Assessment, Capability, Finding, ScrubStatus, Severity};
use matriarch_core::health::{Health, MemberHealth};
use std::time::Duration;

/// How long the command waits for the rehearsals, but not for a scrub, ms.
const PATIENCE_MS: u64 = 60_000;
/// How long it waits for one that has no result at all, as on a member whose server is down, ms.
const MISSING_MS: u64 = 10_000;
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// Test now whether each member could be restarted, promoted and followed.
#[derive(Args, Debug)]
#[command(after_help = "Exit status: that of `matriarch status`, but 3 instead of 0 if a result is missing.")]
pub struct Rehearse {
    /// Name of the cluster; may be omitted if the configuration file has it
    cluster: Option<String>,
    /// With --scrub: names of the members whose pages are verified (default: all)
    #[arg(requires = "scrub")]
    member: Vec<String>,
    /// Also verify the checksums of all pages, and wait for that
    #[arg(long)]
    scrub: bool,
}

/// What some member lacks for a complete answer.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Lacking {
    /// It has not accepted the request.
    request: bool,
    new_result: bool,
    any_result: bool,
    scrub: bool,
    /// A scrub to which there is no obstacle.
    possible_scrub: bool,
}

impl Lacking {
    /// Whether it may still arrive, `waited_ms` after the request and `idle_ms` after a scrub was last seen to run.
    fn is_awaited(self, waited_ms: u64, idle_ms: u64) -> bool {
        (self.new_result && !self.request && waited_ms < PATIENCE_MS)
            || ((self.new_result || self.any_result) && waited_ms < MISSING_MS)
            || (self.possible_scrub && idle_ms < MISSING_MS)
    }
}

impl Rehearse {
    /// Returns the exit code.
    pub(crate) async fn execute(self, target: &Target, console: &mut Console<'_>) -> Result<u8, CliError> {
        match self.rehearse(target, console).await {
            Ok(severity) => Ok(severity.exit_code()),
            Err(why) => {
                let _ = console.print_raw(&status::unknown(&why));
                Ok(Severity::Unknown.exit_code())
            }
        }
    }

    async fn rehearse(mut self, target: &Target, console: &mut Console<'_>) -> Result<Severity, CliError> {
        let mut cluster =
            Cluster::find_with_members(target, self.cluster.as_deref(), &mut self.member, console).await?;
        let members = cluster.all_members().await?;
        if let Some(name) = self
            .member
            .iter()
            .find(|name| members.iter().all(|it| it.name != **name))
        {
            return Err(refused!("no member is named {name}"));
        }
        let mut is_complete = true;
        let began = clock::now();
        for member in &members {
            let body = RehearseBody {
                scrub: self.is_scrubbed(&member.name),
            }
            .to_json();
            let request = ApiRequest::change(Method::POST, "/rehearse", Some(&body)).within(REQUEST_TIMEOUT);
            match answered(
                "rehearsal",
                &member.name,
                cluster.send(member, &request).await,
                console,
            )? {
                Ok(reply) if reply.status < 300 => continue,
                Ok(reply) => console.say(&format!(
                    "Failed: rehearsal for member {}, {}",
                    member.name, reply.text
                ))?,
                Err(_) => {}
            }
            is_complete = false;
        }
        let mut scrubbed_at = began;
        let health = loop {
            let waited_ms = clock::now().since(began);
            let health: Health = cluster.get("/status").await?.escaped().parse("a health report")?;
            let findings = || health.members.iter().flat_map(|member| &member.capabilities);
            let scrubs = Vec::from_iter(self.missing_scrubs(&health, waited_ms));
            if scrubs.iter().flatten().any(|it| it.is_running) {
                scrubbed_at = clock::now();
            }
            let may_scrub =
                |scrub: &Option<&ScrubStatus>| scrub.is_none_or(|it| it.is_running || it.obstacle.is_none());
            let lacking = Lacking {
                request: !is_complete,
                new_result: findings().any(|it| it.age_ms.is_some_and(|ms| ms > waited_ms)),
                any_result: findings().any(|it| it.age_ms.is_none())
                    || health.members.iter().any(|it| it.capabilities.is_empty()),
                scrub: !scrubs.is_empty(),
                possible_scrub: scrubs.iter().any(may_scrub),
            };
            if !lacking.is_awaited(waited_ms, clock::now().since(scrubbed_at)) {
                is_complete = lacking == Lacking::default();
                break health;
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        };
        console.print_raw(&table(&health.members).render())?;
        console.print_raw(&status::conditions(&health, console.style()))?;
        if is_complete {
            return Ok(health.status);
        }
        console.print_raw("UNKNOWN: not every rehearsal or scrub has a new result\n")?;
        Ok(health.status.max(Severity::Unknown))
    }

    /// The state of each requested scrub that has not been completed since the request.
    fn missing_scrubs<'a>(
        &self,
        health: &'a Health,
        waited_ms: u64,
    ) -> impl Iterator<Item = Option<&'a ScrubStatus>> {
        let is_missing = move |member: &&MemberHealth| {
            let mut capabilities = member.capabilities.iter();
            self.is_scrubbed(member.name.as_str())
                && capabilities.any(|it| it.capability == Capability::StartServer)
                && member.scrub_age_ms.is_none_or(|ms| ms > waited_ms)
        };
        health
            .members
            .iter()
            .filter(is_missing)
            .map(|it| it.scrub.as_ref())
    }

    fn is_scrubbed(&self, name: &str) -> bool {
        self.scrub && (self.member.is_empty() || self.member.iter().any(|it| it == name))
    }
}

fn table(members: &[MemberHealth]) -> Table {
    let headings = Capability::ALL.map(Capability::title);
    let headings = ["Member"].into_iter().chain(headings).chain(["Page checksums"]);
    let row = |member: &MemberHealth| {
        let cell = |capability| match member.capabilities.iter().find(|it| it.capability == capability) {
            Some(finding) => cell(finding),
            None if member.capabilities.is_empty() => "unknown".to_owned(),
            None => String::new(),
        };
        let mut cells = vec![member.name.to_string()];
        cells.extend(Capability::ALL.map(cell));
        cells.push(member.scrub_summary.clone().unwrap_or_default());
        cells
    };
    Table {
        title: None,
        columns: headings.map(|name| (name.to_owned(), false)).collect(),
        rows: members.iter().map(row).collect(),
    }
}

fn cell(finding: &Finding) -> String {
    match (finding.result, finding.age_ms) {
        (Assessment::Failed, _) => "FAILED".to_owned(),
        (Assessment::Passed, Some(ms)) => format!("passed {} s ago", ms / 1_000),
        _ => "unknown".to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_result_is_awaited_only_while_it_can_arrive() {
        for (lacks, idle_ms, expected_ms) in [
            ("", 0, 0),
            ("new", 0, PATIENCE_MS),
            ("new request", 0, MISSING_MS),
            ("any", 0, MISSING_MS),
            ("scrub", 0, 0),
            ("scrub possible", MISSING_MS, 0),
            ("scrub possible", MISSING_MS - 1, u64::MAX),
        ] {
            let lacking = Lacking {
                request: lacks.contains("request"),
                new_result: lacks.contains("new"),
                any_result: lacks.contains("any"),
                scrub: lacks.contains("scrub"),
                possible_scrub: lacks.contains("possible"),
            };
            let end = (0..=2 * PATIENCE_MS).find(|ms| !lacking.is_awaited(*ms, idle_ms));
            assert_eq!(end.unwrap_or(u64::MAX), expected_ms, "{lacks}");
        }
    }
}
