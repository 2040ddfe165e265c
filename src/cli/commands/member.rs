//! `member list|add|remove`: the members of the Raft group and their votes.

use crate::api::bodies::{AddMemberBody, RemoveMemberBody, RequestBody};
use crate::api::responses::{MembersDocument, RaftMember};
use crate::cli::output::rows::{Column, Format, ResultTable};
use crate::cli::{CliError, Cluster, CommandStatus, Console, Target};
use crate::rest_client::{ApiRequest, ApiResponse};
use axum::http::Method;
use clap::{Args, Subcommand};
use serde_json::Value;

/// Silence after which the time is shown in seconds instead of milliseconds.
const SHOW_SECONDS_FROM_MS: u64 = 10_000;

/// List, add and remove members of the Raft group.
#[derive(Args, Debug)]
pub struct MemberCommand {
    #[command(subcommand)]
    what: Action,
}

#[derive(Debug, Subcommand)]
enum Action {
    /// List voters and learners with the time since their last report
    List {
        /// Name of the cluster
        cluster: Option<String>,
        /// Output format
        #[arg(short, long, value_enum, default_value_t)]
        format: Format,
    },
    /// Allow a removed member to rejoin
    Add {
        /// Name of the member
        name: String,
    },
    /// Remove a member from the Raft group and the synchronous set, and drop its replication slot
    Remove {
        /// Name of the member
        name: String,
        /// Remove it even if the cluster could not tolerate another failure; do not ask for confirmation
        #[arg(long)]
        force: bool,
    },
}

impl MemberCommand {
    pub(crate) async fn execute(
        self,
        target: &Target,
        console: &mut Console<'_>,
    ) -> Result<CommandStatus, CliError> {
        match self.what {
            Action::List { cluster, format } => {
                let mut cluster = Cluster::find(target, cluster.as_deref(), console).await?;
                let document: MembersDocument = cluster.get("/members").await?.parse("a list of members")?;
                console.print(&sheet(&document).render(format))?;
                if format == Format::Pretty {
                    for name in &document.removed {
                        console.say(&format!(
                            " Removed: {name} (`matriarch member add {}` allows it to rejoin)",
                            matriarch_core::text::shell_word(name)
                        ))?;
                    }
                }
                Ok(CommandStatus::Success)
            }
            Action::Add { name } => {
                let body = AddMemberBody { name }.to_json();
                report(&send(target, console, Method::POST, &body).await?, console)
            }
            Action::Remove { name, force } => {
                let body = |dry_run| {
                    RemoveMemberBody {
                        name: name.clone(),
                        force,
                        dry_run,
                    }
                    .to_json()
                };
                let preview = send(target, console, Method::DELETE, &body(true)).await?;
                if preview.status != 200 {
                    return report(&preview, console);
                }
                console.say(&preview.text)?;
                let question = format!("Are you sure you want to remove {name} from the cluster?");
                if !force && !console.confirm(&question)? {
                    console.say("Nothing was changed.")?;
                    return Ok(CommandStatus::Refused);
                }
                report(
                    &send(target, console, Method::DELETE, &body(false)).await?,
                    console,
                )
            }
        }
    }
}

async fn send(
    target: &Target,
    console: &mut Console<'_>,
    method: Method,
    body: &Value,
) -> Result<ApiResponse, CliError> {
    let cluster = Cluster::find(target, None, console).await?;
    let request = ApiRequest::change(method, "/members", Some(body));
    cluster.send_any(None, &request).await
}

fn report(reply: &ApiResponse, console: &mut Console<'_>) -> Result<CommandStatus, CliError> {
    let succeeded = reply.status == 200;
    let word = if succeeded { "Success" } else { "Failed" };
    console.say(&format!("{word}: {}", reply.text))?;
    Ok(CommandStatus::from_success(succeeded))
}

fn sheet(document: &MembersDocument) -> ResultTable {
    ResultTable {
        title: Some(format!("Members of {}", document.scope)),
        columns: vec![
            Column::left("Member"),
            Column::left("Raft id"),
            Column::left("Address"),
            Column::left("Vote"),
            Column::left("Data"),
            Column::right("Last report"),
            Column::right("Level"),
        ],
        rows: document.members.iter().map(row).collect(),
    }
}

fn row(member: &RaftMember) -> Vec<Value> {
    let vote = if member.leaving {
        format!("{} (leaving)", member.vote)
    } else {
        member.vote.clone()
    };
    let age = match member.last_heard_ms {
        Some(ms) if ms < SHOW_SECONDS_FROM_MS => format!("{ms} ms"),
        Some(ms) => format!("{} s", ms / 1_000),
        None => "never".to_owned(),
    };
    let address = match member.address.as_str() {
        "" => "none",
        address => address,
    };
    vec![
        member.name.as_str().into(),
        member.raft_id.as_str().into(),
        address.into(),
        vote.into(),
        if member.data { "yes" } else { "witness" }.into(),
        age.into(),
        member.level.into(),
    ]
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn each_member_is_a_row() {
        let document = json!({"scope": "herd", "members": [
            {"name": "n1", "raft_id": "18446744073709551615", "address": "10.0.0.1:2222", "vote": "leader", "data": true,
             "level": 3, "last_heard_ms": 120, "leaving": false},
            {"name": "n2", "raft_id": "7", "address": "", "vote": "none", "data": false,
             "level": 3, "last_heard_ms": 61_000, "leaving": true},
        ], "removed": []});
        let table = sheet(&serde_json::from_value(document).unwrap()).render(Format::Tsv);
        let expected = "Member\tRaft id\tAddress\tVote\tData\tLast report\tLevel\n\
                        n1\t18446744073709551615\t10.0.0.1:2222\tleader\tyes\t120 ms\t3\n\
                        n2\t7\tnone\tnone (leaving)\twitness\t61 s\t3\n";
        assert_eq!(table, expected);
    }
}
