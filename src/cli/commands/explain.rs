//! `explain`: the rule in force and since when, who may be promoted, and why each other member may not.

use super::explain_sync;
use crate::api::responses::{ChangeEntry, EventEntry, ExplainDocument, MemberStatus};
use crate::cli::client::Client;
use crate::cli::error::{CliError, Style};
use crate::cli::output::table::Table;
use crate::cli::{CommandStatus, Console, Target};
use crate::rest_client::RequestError;
use clap::Args;
use matriarch_core::cluster::{Condition, MemberName, Timeline};
use serde::Deserialize;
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
        let here = answer.escaped().parse("an explanation")?;
        let holder = holder_view(&client, &here).await;
        let explanation = Explanation {
            here: &here,
            holder,
            style: console.style(),
        };
        console.print_raw(&explanation.text())?;
        Ok(CommandStatus::Success)
    }
}

/// Fetches the primary's own document, because only the primary knows the remaining time of its lease.
async fn holder_view(
    client: &Client,
    here: &ExplainDocument,
) -> Option<Result<ExplainDocument, RequestError>> {
    let name = &here.primary.as_ref()?.name;
    if *name == here.name {
        return Some(Ok(here.clone()));
    }
    let url = &here.member(name.as_str())?.api_url;
    let parse = |document| {
        serde_json::from_value(crate::cli::document::escaped(&document))
            .map_err(|_| RequestError::Unknown("response is not an explanation".to_owned()))
    };
    Some(client.get_from(url, "/explain").await.and_then(parse))
}

/// Input of the text.
pub(crate) struct Explanation<'a> {
    /// The document of the node that was asked.
    pub(crate) here: &'a ExplainDocument,
    /// The primary's own document or why it is missing; `None` without a primary.
    pub(crate) holder: Option<Result<ExplainDocument, RequestError>>,
    pub(crate) style: Style,
}

impl Explanation<'_> {
    pub(crate) fn text(&self) -> String {
        let mut output = String::new();
        let here = self.here;
        let id = here.system_id.as_deref().unwrap_or("no data yet");
        let _ = writeln!(
            output,
            "{} ({id}), epoch {}, cluster state version {}, as known to {}\n",
            self.style.bold(&format!("Cluster {}", here.scope)),
            here.epoch,
            here.revision,
            here.name,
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
        if let Some(sync) = here.sync.as_ref() {
            lines.push(("Sync", explain_sync::acknowledging(sync, self.style)));
            let holder = here.primary.as_ref().map(|primary| primary.name.as_str());
            let electing = explain_sync::electing(sync, holder.unwrap_or_default(), self.style);
            lines.extend(electing.into_iter().map(|line| ("Election", line)));
        } else if here
            .primary
            .as_ref()
            .is_some_and(|primary| primary.origin != "standby")
        {
            lines.push((
                "Sync",
                self.style
                    .warning("replication is asynchronous, so a failover can lose the latest commits"),
            ));
        }
        for procedure in &here.procedures {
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
        let Some(primary) = here.primary.as_ref() else {
            return self.style.warning("none yet");
        };
        let how = match primary.origin.as_str() {
            "promotion" => "by promotion",
            "restart" => "by a restart in place",
            _ => "since the cluster was created",
        };
        match primary.timeline {
            Some(Timeline(timeline)) => format!("{} on timeline {timeline}, {how}", primary.name),
            None => format!("{}, {how}", primary.name),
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
            Some(Ok(document)) => &document.lease,
        };
        if !lease.held {
            return self
                .style
                .warning("the primary has no lease, so it accepts no writes");
        }
        let gate = if lease.gate_open {
            "accepting writes"
        } else {
            "not accepting writes yet"
        };
        format!("{} left, {gate}", seconds(lease.remaining_ms))
    }

    fn rule(&self) -> String {
        if let Some(why) = self.here.stale_reason.as_deref() {
            return self.style.warning(&format!("none: {why}"));
        }
        match self.here.leader_status.as_ref() {
            Some(leader_status) => {
                let rule = format!("{}: {}", leader_status.rule, leader_status.reason);
                let is_own = leader_status.is_without_group();
                match self.here.leader_contact_ms {
                    contact_age if contact_age > OLD_MS && !is_own => {
                        let old = format!("{rule} (as of {} ago)", seconds(contact_age));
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
        match self.here.events.last() {
            Some(event) => change(event),
            None => "no primary has been chosen yet".to_owned(),
        }
    }

    fn raft(&self) -> String {
        let raft = &self.here.raft;
        let voters = raft.voters.len();
        let rest = format!("in term {}, {voters} voters", raft.term);
        let contact_age = seconds(self.here.leader_contact_ms);
        match &raft.leader {
            Some(leader) if raft.leading => format!("{leader} (this node) leads {rest}"),
            Some(leader) => format!("{leader} leads {rest}; last contact {contact_age} ago"),
            None => self
                .style
                .warning(&format!("no leader {rest}; last contact {contact_age} ago")),
        }
    }

    fn ttl(&self) -> String {
        let ttl = self.here.ttl_ms;
        let wait = self.here.wait_ttl_ms;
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
        let configured = self.here.configured_ttl_ms;
        if configured > 0 && ttl > configured {
            let _ = write!(
                line,
                "; longer than the configured {} because members were overloaded or responded slowly",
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
        // Without a majority this may be a former primary.
        let is_current = self.here.stale_reason.is_none();
        let primary = if is_current {
            self.here.primary.as_ref()
        } else {
            None
        };
        let row = |member: &MemberStatus| {
            let (may, why) = verdict(member, primary.is_some_and(|primary| primary.name == member.name));
            let age = member
                .seen_ms
                .map_or("never".to_owned(), |ms| format!("{} ago", seconds(ms)));
            vec![member.name.to_string(), may.to_owned(), why, age]
        };
        Table {
            title: None,
            columns: headings
                .iter()
                .map(|name| ((*name).to_owned(), *name == "Last report"))
                .collect(),
            rows: self.here.members.iter().map(row).collect(),
        }
    }

    fn conditions(&self) -> String {
        self.here
            .conditions
            .iter()
            .filter_map(|condition| Condition::deserialize(condition).ok())
            .map(|condition| self.style.warning(&condition.to_string()) + "\n")
            .collect()
    }

    fn changes(&self) -> String {
        let newest = crate::api::notable(&self.here.changes, CHANGES, |entry| entry.change.is_planned);
        let mut lines: Vec<String> = newest.rev().map(record).collect();
        let shown = lines.len();
        // The bootstrap has no record, and neither has what version 0.9.0 has applied.
        let first = self.here.changes.first().map_or(u64::MAX, |entry| entry.epoch);
        let earlier = self.here.events.iter().rev().filter(|event| event.epoch < first);
        lines.extend(
            earlier
                .filter(|event| first == u64::MAX || event.member.is_some())
                .map(change),
        );
        lines.truncate(CHANGES.max(shown));
        if let omitted @ 1.. = self.here.omitted_changes + self.here.changes.len() - shown {
            lines.push(format!("({omitted} more are not shown; see `matriarch history`)"));
        }
        if lines.is_empty() {
            return String::new();
        }
        let title = self.style.bold("Recent changes of the primary");
        format!("\n{title}\n  {}\n", lines.join("\n  "))
    }
}

/// Whether a member may be promoted, and why not or what it is doing.
fn verdict(member: &MemberStatus, is_primary: bool) -> (&'static str, String) {
    let (may, why) = if is_primary {
        ("primary", String::new())
    } else if member.witness {
        ("no", "a witness holds no data".to_owned())
    } else {
        match member.may_promote {
            Some(true) => ("yes", String::new()),
            Some(false) => ("no", member.why_not.clone().unwrap_or_default()),
            None if member.fit => ("unknown", "not reported by the Raft leader".to_owned()),
            None => ("no", member.unfit_reason.clone().unwrap_or_default()),
        }
    };
    if !member.present {
        // Its last report is outdated.
        let more = Some(why).filter(|why| !why.is_empty());
        return (
            may,
            more.map_or("unreachable".to_owned(), |why| format!("unreachable; {why}")),
        );
    }
    let position = match (member.state.as_deref(), member.lsn.as_deref()) {
        (Some(state), Some(lsn)) => format!("{state} at {lsn}"),
        (Some(state), None) => state.to_owned(),
        (None, _) => String::new(),
    };
    let rule = member.duty_rule.as_ref().map(|name| format!("rule {name}"));
    let parts = [
        why.as_str(),
        &position,
        member.activity.as_deref().unwrap_or_default(),
        member.tenure.as_deref().unwrap_or_default(),
        rule.as_deref().unwrap_or_default(),
    ];
    let parts: Vec<&str> = parts.into_iter().filter(|part| !part.is_empty()).collect();
    (may, parts.join("; "))
}

fn record(entry: &ChangeEntry) -> String {
    let change = &entry.change;
    format!(
        "{} UTC, epoch {}: {}\n    Cause:  {}\n    Effect: {}; {}",
        whole_seconds(&entry.at),
        entry.epoch,
        entry.title,
        change.cause,
        change.pause(),
        change.loss()
    )
}

/// `history` has the rest.
fn whole_seconds(at: &str) -> String {
    at.get(..19).unwrap_or_default().replace('T', " ")
}

fn change(event: &EventEntry) -> String {
    let who = event.member.as_ref().map_or("no primary", MemberName::as_str);
    let at = whole_seconds(&event.at);
    format!(
        "{at} UTC, epoch {}: {who} (rule {}): {}",
        event.epoch, event.rule, event.reason
    )
}

fn seconds(ms: u64) -> String {
    format!("{}.{} s", ms / 1_000, ms % 1_000 / 100)
}
