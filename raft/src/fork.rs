//! Detects that this node's log and the leader's have different committed entries.
//!
//! Raft rules that out only while no voter forgets. A restored store that no reachable node can recognize (`sequence`) may vote
//! and acknowledge a second time, and so complete two majorities that decide differently. openraft takes committed entries, and
//! entries with the same id, for equal without looking at them, so the two logs would merge with different state machines.
//!
//! Every request with entries is therefore compared with the local log first. The same node can lead in the same term in both
//! histories, so contents are compared as well as ids.

use std::io;

use openraft::EntryPayload;
use openraft::raft::AppendEntriesRequest;

use crate::store::log::LogStore;
use crate::types::{Entry, LogId, TypeConfig};

/// Returns the checksum of an entry's command; 0 for any other entry.
pub(crate) fn checksum(entry: &Entry) -> u32 {
    match &entry.payload {
        EntryPayload::Normal(command) => crc32c::crc32c(&command.0),
        EntryPayload::Blank | EntryPayload::Membership(_) => 0,
    }
}

/// Returns the index of the first entry of a request that contradicts the local log. `previous` is the checksum of the entry
/// before the request's. `applied` is the last applied entry; `None` if the sender is a deposed leader, which may lack it.
pub(crate) fn find(
    log: &LogStore,
    request: &AppendEntriesRequest<TypeConfig>,
    previous: Option<u32>,
    applied: Option<LogId>,
) -> io::Result<Option<u64>> {
    let entries = request.entries.iter();
    let entries = entries.map(|entry| (entry.log_id, Some(checksum(entry))));
    for theirs in request
        .prev_log_id
        .map(|id| (id, previous))
        .into_iter()
        .chain(entries)
    {
        let ours = log.entry(theirs.0.index)?;
        if contradicts(
            theirs,
            ours.map(|entry| (entry.log_id, checksum(&entry))),
            applied,
        ) {
            return Ok(Some(theirs.0.index));
        }
    }
    Ok(None)
}

/// Compares the id and checksum of the leader's entry with those of the local one, which may be absent or purged.
fn contradicts((id, sum): (LogId, Option<u32>), ours: Option<(LogId, u32)>, applied: Option<LogId>) -> bool {
    let committed = applied.filter(|applied| id.index <= applied.index);
    match ours {
        Some((our_id, our_sum)) if our_id == id => sum.is_some_and(|sum| sum != our_sum),
        Some(_) => committed.is_some(),
        None => committed.is_some_and(|last| id > last || (id.index == last.index && id != last)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::LeaderId;

    fn id(term: u64, index: u64) -> LogId {
        let leader_id = LeaderId { term, node_id: 1 };
        LogId { leader_id, index }
    }

    #[test]
    fn only_an_entry_that_is_not_applied_can_be_replaced() {
        let applied = Some(id(2, 5));
        for (theirs, ours, is_fork) in [
            ((id(2, 5), Some(7)), Some((id(2, 5), 7)), false),
            ((id(2, 5), None), Some((id(2, 5), 7)), false),
            ((id(3, 6), Some(8)), Some((id(2, 6), 7)), false),
            ((id(3, 6), Some(8)), None, false),
            ((id(1, 2), Some(8)), None, false),
            ((id(3, 5), Some(7)), Some((id(2, 5), 7)), true),
            ((id(2, 6), Some(8)), Some((id(2, 6), 7)), true),
            ((id(3, 4), Some(8)), None, true),
            ((id(1, 5), Some(8)), None, true),
        ] {
            assert_eq!(contradicts(theirs, ours, applied), is_fork, "{theirs:?} {ours:?}");
        }
    }
}
