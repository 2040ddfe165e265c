//! The lines of `explain` about synchronous replication.

use crate::cli::document::{array, flag, number, text};
use crate::cli::error::Style;
use serde_json::Value;

/// Which members acknowledge a commit.
pub(super) fn acknowledging(sync: &Value, style: Style) -> String {
    let quorums = array(sync, "quorums");
    let Some(current) = quorums.last() else {
        let mode = text(sync, "mode");
        return style.warning(&format!(
            "synchronous_mode is {mode}, but it is not in effect yet"
        ));
    };
    let primary = text(current, "primary");
    let who = match (number(current, "count"), number(current, "need")) {
        (0, _) => style.warning(&format!(
            "{primary} has no synchronous standby, so no other member can be promoted"
        )),
        (_, 0) => {
            style.warning("no synchronous standby is available; synchronous_mode_strict blocks all commits")
        }
        (count, _) => format!(
            "a commit is acknowledged once {primary} and {} have flushed it",
            some_of(count, current)
        ),
    };
    let changing = match (text(sync, "mode"), flag(sync, "settled")) {
        ("off", _) => "; synchronous replication is being disabled",
        (_, false) => "; the synchronous set is being changed",
        _ => "",
    };
    format!("{who}{changing}")
}

/// Which members an election must reach: one line per quorum.
pub(super) fn electing(sync: &Value, holder: &str, style: Style) -> Vec<String> {
    array(sync, "quorums")
        .iter()
        .map(|quorum| one(quorum, holder, style))
        .collect()
}

fn one(quorum: &Value, holder: &str, style: Style) -> String {
    let (primary, need) = (text(quorum, "primary"), number(quorum, "need"));
    let others = some_of(need, quorum);
    let whom = match (need, number(quorum, "count"), primary == holder) {
        (0, ..) => {
            return "any member can be promoted, because no commit can have been acknowledged".to_owned();
        }
        (_, 0, _) => {
            return style.warning(&format!(
                "only {primary} is known to have all acknowledged commits"
            ));
        }
        (.., true) => format!("if {primary} fails, {others} must be reachable"),
        (.., false) => format!("either {primary} or {others} must be reachable"),
    };
    if flag(quorum, "met") {
        return format!("{whom}; currently satisfied");
    }
    let missing = array(quorum, "missing").iter().filter_map(Value::as_str);
    let missing: Vec<&str> = missing.filter(|name| *name != holder).collect();
    style.warning(&format!("{whom}; unavailable: {}", missing.join(", ")))
}

/// `count` of a quorum's members, in words.
fn some_of(count: u64, quorum: &Value) -> String {
    let members: Vec<&str> = array(quorum, "members")
        .iter()
        .filter_map(Value::as_str)
        .collect();
    match members.as_slice() {
        [one] => (*one).to_owned(),
        all if count == all.len() as u64 => format!("all of {}", all.join(", ")),
        all => format!("{count} of {}", all.join(", ")),
    }
}
