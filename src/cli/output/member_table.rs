//! The table of members, in Patroni's layout, from the `/cluster` document.

use super::rows::{Column, Format, ResultTable};
use super::yaml;
use crate::api::responses::MemberStatus;
use crate::cli::document::{array, conditions, flag, text};
use crate::leader::title;
use matriarch_core::cluster::{Code, Condition};
use matriarch_core::config::{POSTGRES_PORT, host_port};
use serde_json::Value;
use std::collections::BTreeSet;

/// Longest reason for a pending restart that the table shows, characters.
const LONGEST_REASON: usize = 50;

/// Input of the table for one cluster.
pub(crate) struct Members<'a> {
    /// The cluster name that was asked for.
    pub(crate) name: &'a str,
    /// The `/cluster` document; null if no such cluster answers.
    pub(crate) cluster: &'a Value,
    /// The members of `/explain`, from which witnesses are taken.
    pub(crate) witnesses: &'a [MemberStatus],
}

/// Columns that are left out while they are empty.
const OPTIONAL: [&str; 5] = [
    "Site",
    "Pending restart",
    "Pending restart reason",
    "Scheduled restart",
    "Tags",
];

impl Members<'_> {
    /// The table and, in the pretty format, its footer.
    pub(crate) fn render(&self, system_id: Option<&str>, extended: bool, format: Format) -> String {
        let mut text = self.sheet(system_id, extended, format).render(format);
        if format == Format::Pretty {
            text.push_str(&self.footer());
        }
        text
    }

    /// The table with each member below the one it streams from, the leader first.
    pub(crate) fn topology(&self, system_id: Option<&str>) -> String {
        let mut ordered = Vec::new();
        let members = current_members(self.cluster);
        let (leaders, others): (Vec<&Value>, Vec<&Value>) = members.iter().partition(|m| leads(m));
        for leader in &leaders {
            ordered.push(indented(leader, 0));
            follow(text(leader, "name"), true, &others, 1, &mut ordered);
        }
        // Members without a leader, or in a cycle of `replicatefrom` tags, are still listed.
        for other in others {
            if !ordered.iter().any(|(name, _)| name == text(other, "name")) {
                ordered.push(indented(other, usize::from(!leaders.is_empty())));
            }
        }
        let mut cluster = self.cluster.clone();
        if let Some(list) = cluster.get_mut("members") {
            *list = ordered.into_iter().map(|(_, member)| member).collect();
        }
        let tree = Members {
            name: self.name,
            cluster: &cluster,
            witnesses: self.witnesses,
        };
        tree.render(system_id, false, Format::Pretty)
    }

    fn sheet(&self, system_id: Option<&str>, extended: bool, format: Format) -> ResultTable {
        let listed = current_members(self.cluster);
        let gone = array(self.cluster, "unreachable");
        let members: Vec<&Value> = listed.iter().chain(gone).collect();
        let with_port = shows_ports(&members);
        let mut rows: Vec<Vec<Value>> = members.iter().map(|m| self.row(m, with_port, format)).collect();
        rows.extend(
            self.witnesses
                .iter()
                .filter(|m| m.witness)
                .map(|m| self.witness(m)),
        );
        let mut columns = columns();
        let first_optional = columns.len();
        columns.extend(OPTIONAL.map(Column::left));
        let is_used = |at: usize| rows.iter().any(|row| row.get(at) != Some(&"".into()));
        // The site is not shown in a cluster without sites, even in the extended table.
        let keep = |at: usize| at < first_optional || (extended && at > first_optional) || is_used(at);
        let title = match system_id {
            Some(id) => format!("Cluster: {} ({id})", self.name),
            None if members.is_empty() => format!("Cluster: {} (uninitialized)", self.name),
            None => format!("Cluster: {} (initializing)", self.name),
        };
        ResultTable {
            title: Some(title),
            columns: chosen(columns, keep),
            rows: rows.iter().map(|row| chosen(row.clone(), keep)).collect(),
        }
    }

    fn row(&self, member: &Value, with_port: bool, format: Format) -> Vec<Value> {
        let host = match member.get("port").and_then(|port| port.as_u64()?.try_into().ok()) {
            Some(port) if with_port => host_port(text(member, "host"), port),
            _ => text(member, "host").to_owned(),
        };
        let own = |key: &str| member.get(key).cloned().unwrap_or_else(|| "".into());
        let pending = if flag(member, "pending_restart") { "*" } else { "" };
        vec![
            self.name.into(),
            own("name"),
            host.into(),
            titled(text(member, "role")).into(),
            own("state"),
            own("timeline"),
            own("receive_lsn"),
            mebibytes(member.get("receive_lag")),
            own("replay_lsn"),
            mebibytes(member.get("replay_lag")),
            own("site"),
            pending.into(),
            reasons(member.get("pending_restart_reason"), format).into(),
            member
                .get("scheduled_restart")
                .map_or("", |restart| text(restart, "schedule"))
                .into(),
            own("tags"),
        ]
    }

    fn witness(&self, member: &MemberStatus) -> Vec<Value> {
        let mut row = vec![Value::from(""); columns().len() + OPTIONAL.len()];
        let state = if member.present { "voting" } else { "unreachable" };
        let known = [self.name, member.name.as_str(), "", "Witness", state];
        for (cell, value) in row.iter_mut().zip(known) {
            *cell = value.into();
        }
        row
    }

    fn footer(&self) -> String {
        let mut text_below = String::new();
        if flag(self.cluster, "pause") {
            text_below.push_str(" Maintenance mode: on\n");
        }
        for name in array(self.cluster, "drained").iter().filter_map(Value::as_str) {
            text_below.push_str(&format!(" Drained: {name}\n"));
        }
        if let Some(planned) = self.cluster.get("scheduled_switchover") {
            let first = " Switchover scheduled at: ";
            text_below.push_str(&format!("{first}{}\n", text(planned, "at")));
            for key in ["from", "to"]
                .into_iter()
                .filter(|key| planned.get(*key).is_some())
            {
                text_below.push_str(&format!(
                    "{:>width$} {}\n",
                    format!("{key}:"),
                    text(planned, key),
                    width = first.len() - 1
                ));
            }
        }
        text_below
    }
}

/// The `members` of a `/cluster` document, which keeps a last report until `ttl` has passed, as Patroni's does. Those that the health
/// model finds unreachable get that state instead.
fn current_members(cluster: &Value) -> Vec<Value> {
    const REPORTED: [&str; 5] = [
        "timeline",
        "receive_lsn",
        "receive_lag",
        "replay_lsn",
        "replay_lag",
    ];
    let silent: Vec<_> = conditions(cluster)
        .filter(|condition| condition.code == Code::MemberUnreachable)
        .filter_map(|condition| condition.member)
        .collect();
    let mut members = array(cluster, "members").to_vec();
    for member in &mut members {
        let is_silent = silent.iter().any(|name| name.as_str() == text(member, "name"));
        if is_silent && let Some(fields) = member.as_object_mut() {
            fields.retain(|key, _| !REPORTED.contains(&key.as_str()));
            fields.insert("state".to_owned(), "unreachable".into());
        }
    }
    members
}

/// The conditions of a `/cluster` document, one line each. They are not part of the table, in which scripts count words like
/// `streaming`.
pub(crate) fn notes(cluster: &Value) -> impl Iterator<Item = String> {
    // Patroni's table has its own places for these two.
    let is_news = |condition: &Condition| !matches!(condition.code, Code::Paused | Code::RestartPending);
    conditions(cluster)
        .filter(is_news)
        .map(|condition| format!(" {condition}"))
}

fn leads(member: &Value) -> bool {
    matches!(text(member, "role"), "leader" | "standby_leader")
}

/// A member's name and its row, indented by `level` steps.
fn indented(member: &Value, level: usize) -> (String, Value) {
    let name = text(member, "name").to_owned();
    let mut row = member.clone();
    if level > 0 {
        let shown = format!("{}+ {name}", "  ".repeat(level - 1));
        if let Some(cell) = row.get_mut("name") {
            *cell = shown.into();
        }
    }
    if let Some(tags) = row.get_mut("tags") {
        *tags = yaml::flow(tags).into();
    }
    (name, row)
}

/// Appends the members that stream from `source`, then those that stream from them. A member without a valid
/// `replicatefrom` tag streams from the leader.
fn follow(source: &str, leads: bool, others: &[&Value], level: usize, found: &mut Vec<(String, Value)>) {
    for other in others {
        let name = text(other, "name");
        let wanted = other.get("tags").map_or("", |tags| text(tags, "replicatefrom"));
        let known = others.iter().any(|m| text(m, "name") == wanted) && wanted != name;
        let follows = if known { wanted == source } else { leads };
        if follows && !found.iter().any(|(listed, _)| listed == name) {
            found.push(indented(other, level));
            follow(name, false, others, level + 1, found);
        }
    }
}

fn columns() -> Vec<Column> {
    let lag = |name| Column {
        heading: Some("Lag"),
        ..Column::right(name)
    };
    vec![
        Column {
            heading: None,
            ..Column::left("Cluster")
        },
        Column::left("Member"),
        Column::left("Host"),
        Column::left("Role"),
        Column::left("State"),
        Column::right("TL"),
        Column::right("Receive LSN"),
        lag("Receive Lag"),
        Column::right("Replay LSN"),
        lag("Replay Lag"),
    ]
}

fn chosen<T>(list: Vec<T>, keep: impl Fn(usize) -> bool) -> Vec<T> {
    list.into_iter()
        .enumerate()
        .filter(|(at, _)| keep(*at))
        .map(|(_, item)| item)
        .collect()
}

/// Whether the table shows ports: if one is not the default, or two members share a host.
fn shows_ports(members: &[&Value]) -> bool {
    let hosts: BTreeSet<&str> = members.iter().map(|m| text(m, "host")).collect();
    let unusual = |m: &&Value| {
        m.get("port")
            .and_then(Value::as_u64)
            .is_some_and(|port| port != u64::from(POSTGRES_PORT))
    };
    hosts.len() < members.len() || members.iter().any(unusual)
}

/// Formats a role for the table: `sync_standby` becomes `Sync Standby`.
pub(crate) fn titled(role: &str) -> String {
    role.split('_').map(title).collect::<Vec<_>>().join(" ")
}

fn mebibytes(lag: Option<&Value>) -> Value {
    match lag.and_then(Value::as_f64) {
        // Rounds half to even, as Patroni does.
        Some(bytes) => ((bytes / 1_048_576.0).round_ties_even() as u64).into(),
        None => "".into(),
    }
}

fn reasons(reasons: Option<&Value>, format: Format) -> String {
    let line = |(name, change): (&String, &Value)| {
        let whole = format!(
            "{name}: {}->{}",
            text(change, "old_value"),
            text(change, "new_value")
        );
        if format == Format::Pretty && whole.chars().count() > LONGEST_REASON {
            format!("{name}: [hidden - too long]")
        } else {
            whole
        }
    };
    let all = reasons.and_then(Value::as_object).into_iter().flatten();
    all.map(line).collect::<Vec<_>>().join("\n")
}
