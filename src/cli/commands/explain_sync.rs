//! The lines of `explain` about synchronous replication.

use crate::api::responses::{QuorumStatus, SyncStatus};
use crate::cli::error::Style;
use matriarch_core::cluster::MemberName;

/// Which members acknowledge a commit.
pub(super) fn acknowledging(sync: &SyncStatus, style: Style) -> String {
    let Some(current) = sync.quorums.last() else {
        let mode = &sync.mode;
        return style.warning(&format!(
            "synchronous_mode is {mode}, but it is not in effect yet"
        ));
    };
    let primary = &current.primary;
    let who = match (current.count, current.need) {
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
    let changing = match (sync.mode.as_str(), sync.settled) {
        ("off", _) => "; synchronous replication is being disabled",
        (_, false) => "; the synchronous set is being changed",
        _ => "",
    };
    format!("{who}{changing}")
}

/// Which members an election must reach: one line per quorum.
pub(super) fn electing(sync: &SyncStatus, holder: &str, style: Style) -> Vec<String> {
    let is_demanding = sync.quorums.iter().any(|quorum| quorum.need > 0);
    sync.quorums
        .iter()
        .filter(|quorum| quorum.need > 0 || !is_demanding)
        .map(|quorum| one(quorum, holder, style))
        .collect()
}

fn one(quorum: &QuorumStatus, holder: &str, style: Style) -> String {
    let primary = quorum.primary.as_str();
    let need = quorum.need;
    let others = some_of(need, quorum);
    let whom = match (need, quorum.count, primary == holder) {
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
    if quorum.met {
        return format!("{whom}; currently satisfied");
    }
    let missing = quorum.missing.iter().flatten().map(MemberName::as_str);
    let missing: Vec<&str> = missing.filter(|name| *name != holder).collect();
    style.warning(&format!("{whom}; unavailable: {}", missing.join(", ")))
}

/// `count` of a quorum's members, in words.
fn some_of(count: usize, quorum: &QuorumStatus) -> String {
    let members: Vec<&str> = quorum.members.iter().map(MemberName::as_str).collect();
    match members.as_slice() {
        [one] => (*one).to_owned(),
        all if count == all.len() => format!("all of {}", all.join(", ")),
        all => format!("{count} of {}", all.join(", ")),
    }
}
