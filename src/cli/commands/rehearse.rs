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
use matriarch_core::cluster::{Assessment, Capability, Finding, Severity};
use matriarch_core::health::{Health, MemberHealth};
use std::time::Duration;

/// How long the command waits for the rehearsals, but not for a scrub, ms.
const PATIENCE_MS: u64 = 60_000;
/// How long it waits for one that has no result at all, as on a member whose server is down, ms.
const MISSING_MS: u64 = 10_000;
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// Test now whether each member could be restarted, promoted and followed.
#[derive(Args, Debug)]
#[command(after_help = "Exit status: that of `matriarch status`, and at least 3 if a result is missing.")]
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

impl Rehearse {
    /// Returns the exit code.
    pub(crate) async fn execute(
        mut self,
        target: &Target,
        console: &mut Console<'_>,
    ) -> Result<u8, CliError> {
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
        let health = loop {
            let waited_ms = clock::now().since(began);
            let health: Health = cluster.get("/status").await?.escaped().parse("a health report")?;
            let findings = || health.members.iter().flat_map(|member| &member.capabilities);
            let is_old = findings().any(|it| it.age_ms.is_some_and(|ms| ms > waited_ms));
            let is_missing = findings().any(|it| it.age_ms.is_none());
            let is_pending = (is_old && is_complete && waited_ms < PATIENCE_MS)
                || ((is_old || is_missing) && waited_ms < MISSING_MS);
            let is_scrubbing = |member: &MemberHealth| {
                self.is_scrubbed(member.name.as_str())
                    && member.scrub.as_ref().is_some_and(|it| it.is_running)
            };
            if !is_pending && !health.members.iter().any(is_scrubbing) {
                is_complete &= !is_old && !is_missing;
                break health;
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        };
        let unscrubbed = |member: &MemberHealth| {
            self.is_scrubbed(member.name.as_str())
                && member.scrub.as_ref().is_some_and(|it| it.obstacle.is_some())
        };
        is_complete &= !health.members.iter().any(unscrubbed);
        console.print_raw(&table(&health.members).render())?;
        console.print_raw(&status::conditions(&health, console.style()))?;
        let least = if is_complete {
            Severity::Ok
        } else {
            Severity::Unknown
        };
        Ok(health.status.max(least).exit_code())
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
