//! `explain`: the rule in force and since when, who may be promoted, and why each other member may not.

use super::explain_sync;
use crate::cli::client::{Answer, Client};
use crate::cli::document::{array, conditions, flag, number, text};
use crate::cli::error::{CliError, Style};
use crate::cli::output::table::Table;
use crate::cli::{CommandStatus, Console, Target};
use crate::rest_client::RequestError;
use clap::Args;
use serde_json::Value;
use std::fmt::Write;

/// Number of recent changes of primary that are listed.
const CHANGES: usize = 5;
/// Time that detection and promotion take beyond the ttl after a node's death, for the estimate.
const AFTER_TTL_MS: u64 = 300;
/// Age after which a verdict counts as outdated; the Raft leader sends one several times per second.
const OLD_MS: u64 = 1_000;
/// The recommended ttl, for the hint about a longer one.
const SHORT_TTL_MS: u64 = 2_000;

/// Show the current failover decision, and which members can be promoted.
#[derive(Args, Debug)]
pub struct Explain {
    /// Print the JSON document of GET /explain
    #[arg(long)]
    json: bool,
}

impl Explain {
    pub(crate) async fn execute(
        self,
        target: &Target,
        console: &mut Console<'_>,
    ) -> Result<CommandStatus, CliError> {
        let mut client = Client::new(&target.resolve(console)?);
        let answer = client.get("/explain").await?;
        if answer.document.get("members").and_then(Value::as_array).is_none() {
            return Err(CliError::Answer {
                url: answer.url,
                what: "an explanation",
            });
        }
        if self.json {
            console.print(&(crate::api::dumps(&answer.document) + "\n"))?;
            return Ok(CommandStatus::Success);
        }
        let holder = holder_view(&client, &answer).await;
        let explanation = Explanation {
            here: &answer.document,
            holder,
            style: console.style(),
        };
        console.print(&explanation.text())?;
        Ok(CommandStatus::Success)
    }
}

/// Fetches the primary's own document, because only the primary knows the remaining time of its lease.
async fn holder_view(client: &Client, answer: &Answer) -> Option<Result<Value, RequestError>> {
    let here = &answer.document;
    let name = here
        .get("primary")
        .filter(|primary| primary.is_object())
        .map(|primary| text(primary, "name"))?;
    if name == text(here, "name") {
        return Some(Ok(here.clone()));
    }
    let member = array(here, "members")
        .iter()
        .find(|member| text(member, "name") == name)?;
    Some(client.get_from(text(member, "api_url"), "/explain").await)
}

/// Input of the text.
pub(crate) struct Explanation<'a> {
    /// The document of the node that was asked.
    pub(crate) here: &'a Value,
    /// The primary's own document or why it is missing; `None` without a primary.
    pub(crate) holder: Option<Result<Value, RequestError>>,
    pub(crate) style: Style,
}

impl Explanation<'_> {
    pub(crate) fn text(&self) -> String {
        let mut output = String::new();
        let here = self.here;
        let id = here
            .get("system_id")
            .and_then(Value::as_str)
            .unwrap_or("no data yet");
        let _ = writeln!(
            output,
            "{} ({id}), epoch {}, cluster state version {}, as known to {}\n",
            self.style.bold(&format!("Cluster {}", text(here, "scope"))),
            number(here, "epoch"),
            number(here, "revision"),
            text(here, "name"),
        );
        let lines = [
            ("Primary", self.primary()),
            ("Lease", self.lease()),
            ("Rule", self.rule()),
            ("Since", self.since()),
            ("Raft", self.raft()),
            ("ttl", self.ttl()),
        ];
        let mut lines: Vec<(&str, String)> = lines.into();
        if let Some(sync) = here.get("sync").filter(|sync| sync.is_object()) {
            lines.push(("Sync", explain_sync::acknowledging(sync, self.style)));
            let holder = here.get("primary").map(|primary| text(primary, "name"));
            let electing = explain_sync::electing(sync, holder.unwrap_or_default(), self.style);
            lines.extend(electing.into_iter().map(|line| ("Election", line)));
        }
        for procedure in array(here, "procedures").iter().filter_map(Value::as_str) {
            lines.push(("Procedure", procedure.to_owned()));
        }
        for (name, line) in lines {
            let _ = writeln!(output, "{:<9} {line}", format!("{name}:"));
        }
        let _ = write!(
            output,
            "\n{}\n{}",
            self.style.bold("Failover candidates"),
            self.members().render()
        );
        output.push_str(&self.conditions());
        output.push_str(&self.changes());
        output
    }

    fn primary(&self) -> String {
        let here = self.here;
        let Some(primary) = here.get("primary").filter(|primary| primary.is_object()) else {
            return self.style.warning("none yet");
        };
        let how = match text(primary, "origin") {
            "promotion" => "by promotion",
            "restart" => "by a restart in place",
            _ => "since the cluster was created",
        };
        match primary.get("timeline").and_then(Value::as_u64) {
            Some(timeline) => format!("{} on timeline {timeline}, {how}", text(primary, "name")),
            None => format!("{}, {how}", text(primary, "name")),
        }
    }

    fn lease(&self) -> String {
        let lease = match &self.holder {
            None => return "none".to_owned(),
            Some(Err(reason)) => {
                return self
                    .style
                    .warning(&format!("unknown; the primary did not respond: {reason}"));
            }
            Some(Ok(document)) => document.get("lease"),
        };
        let Some(lease) = lease.filter(|lease| flag(lease, "held")) else {
            return self
                .style
                .warning("the primary has no lease, so it accepts no writes");
        };
        let gate = if flag(lease, "gate_open") {
            "accepting writes"
        } else {
            "not accepting writes yet"
        };
        format!("{} left, {gate}", seconds(number(lease, "remaining_ms")))
    }

    fn rule(&self) -> String {
        if let Some(trouble) = self.here.get("trouble").and_then(Value::as_str) {
            return self.style.warning(&format!("none: {trouble}"));
        }
        match self.here.get("standing").filter(|standing| standing.is_object()) {
            Some(standing) => {
                let rule = format!("{}: {}", text(standing, "rule"), text(standing, "reason"));
                let is_own = text(standing, "rule") == "no-group";
                match number(self.here, "leader_contact_ms") {
                    heard if heard > OLD_MS && !is_own => {
                        let old = format!("{rule} (as of {} ago)", seconds(heard));
                        self.style.warning(&old)
                    }
                    _ => rule,
                }
            }
            None => self
                .style
                .warning("unknown; the Raft leader has not responded to this node"),
        }
    }

    fn since(&self) -> String {
        match array(self.here, "events").last() {
            Some(event) => change(event),
            None => "no primary has been chosen yet".to_owned(),
        }
    }

    fn raft(&self) -> String {
        let raft = self.here.get("raft").unwrap_or(&Value::Null);
        let voters = array(raft, "voters").len();
        let rest = format!("in term {}, {voters} voters", number(raft, "term"));
        let heard = seconds(number(self.here, "leader_contact_ms"));
        match raft.get("leader").and_then(Value::as_str) {
            Some(leader) if flag(raft, "leading") => format!("{leader} (this node) leads {rest}"),
            Some(leader) => format!("{leader} leads {rest}; last contact {heard} ago"),
            None => self
                .style
                .warning(&format!("no leader {rest}; last contact {heard} ago")),
        }
    }

    fn ttl(&self) -> String {
        let (ttl, wait) = (number(self.here, "ttl_ms"), number(self.here, "wait_ttl_ms"));
        let mut line = format!(
            "{}: the lease of a failed primary expires within {}",
            seconds(ttl),
            seconds(ttl.max(wait) + AFTER_TTL_MS)
        );
        if wait > ttl {
            let _ = write!(
                line,
                ", because an earlier lease of {} may still be valid",
                seconds(wait)
            );
        }
        let configured = number(self.here, "configured_ttl_ms");
        if configured > 0 && ttl > configured {
            let _ = write!(
                line,
                "; longer than the configured {} because the members are overloaded",
                seconds(configured)
            );
        } else if ttl > SHORT_TTL_MS {
            let short = SHORT_TTL_MS / 1_000;
            let _ = write!(
                line,
                "; `ttl: {short}` would reduce the expiry time to {}",
                seconds(SHORT_TTL_MS + AFTER_TTL_MS)
            );
        }
        line
    }

    fn members(&self) -> Table {
        let headings = ["Member", "Promotable", "Details", "Last report"];
        let primary = self
            .here
            .get("primary")
            // Without a majority this may be a former primary.
            .filter(|_| self.here.get("trouble").is_none())
            .map(|primary| text(primary, "name"))
            .unwrap_or_default();
        let row = |member: &Value| {
            let (may, why) = verdict(member, text(member, "name") == primary);
            let seen = member.get("seen_ms").and_then(Value::as_u64);
            let seen = seen.map_or("never".to_owned(), |ms| format!("{} ago", seconds(ms)));
            vec![text(member, "name").to_owned(), may.to_owned(), why, seen]
        };
        Table {
            title: None,
            columns: headings
                .iter()
                .map(|name| ((*name).to_owned(), *name == "Last report"))
                .collect(),
            rows: array(self.here, "members").iter().map(row).collect(),
        }
    }

    fn conditions(&self) -> String {
        conditions(self.here)
            .map(|condition| self.style.warning(&condition.to_string()) + "\n")
            .collect()
    }

    fn changes(&self) -> String {
        let events = array(self.here, "events");
        if events.is_empty() {
            return String::new();
        }
        let newest = events.iter().rev().take(CHANGES);
        newest.fold(
            format!("\n{}\n", self.style.bold("Recent changes of the primary")),
            |output, event| output + "  " + &change(event) + "\n",
        )
    }
}

/// Whether a member may be promoted, and why not or what it is doing.
fn verdict(member: &Value, is_primary: bool) -> (&'static str, String) {
    let (may, why) = if is_primary {
        ("primary", String::new())
    } else if flag(member, "witness") {
        ("no", "a witness holds no data".to_owned())
    } else {
        match member.get("may_promote").and_then(Value::as_bool) {
            Some(true) => ("yes", String::new()),
            Some(false) => ("no", text(member, "why_not").to_owned()),
            None if flag(member, "fit") => ("unknown", "not reported by the Raft leader".to_owned()),
            None => ("no", text(member, "unfit_reason").to_owned()),
        }
    };
    if member.get("present").and_then(Value::as_bool) == Some(false) {
        // Its last report is outdated.
        let more = Some(why).filter(|why| !why.is_empty());
        return (
            may,
            more.map_or("unreachable".to_owned(), |why| format!("unreachable; {why}")),
        );
    }
    let position = match (
        member.get("state").and_then(Value::as_str),
        member.get("lsn").and_then(Value::as_str),
    ) {
        (Some(state), Some(lsn)) => format!("{state} at {lsn}"),
        (Some(state), None) => state.to_owned(),
        (None, _) => String::new(),
    };
    let rule = match text(member, "duty_rule") {
        "" => String::new(),
        name => format!("rule {name}"),
    };
    let parts = [
        why.as_str(),
        &position,
        text(member, "activity"),
        text(member, "tenure"),
        &rule,
    ];
    let parts: Vec<&str> = parts.into_iter().filter(|part| !part.is_empty()).collect();
    (may, parts.join("; "))
}

fn change(event: &Value) -> String {
    let who = event
        .get("member")
        .and_then(Value::as_str)
        .unwrap_or("no primary");
    // Whole seconds; `history` has the rest.
    let at = text(event, "at").get(..19).unwrap_or_default().replace('T', " ");
    format!(
        "{at} UTC, epoch {}: {who} (rule {}): {}",
        number(event, "epoch"),
        text(event, "rule"),
        text(event, "reason")
    )
}

fn seconds(ms: u64) -> String {
    format!("{}.{} s", ms / 1_000, ms % 1_000 / 100)
}
