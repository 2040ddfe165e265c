//! The part of `GET /explain` about synchronous replication: who acknowledges commits, and which members an election needs.
//!
//! ```text
//! mode, strict                      as configured: off, on or quorum
//! settled                           whether only the newest quorum counts; if not, the primary still has to prove it
//! quorums[]                         oldest first, the current one last; an election must meet each of them:
//!   primary, members, count         the primary and `count` of the members have every acknowledged commit
//!   need                            how many members an election must reach without the primary
//!   met                             whether the members present now would suffice without the current primary
//!   missing?                        if not met: one more of these is needed
//! ```

use super::documents::object;
use super::view::View;
use matriarch_core::cluster::{FAILED_MS, Incarnation, MemberName, PostgresState, Quorum, SyncMode, Test};
use serde_json::{Value, json};

/// The document's `sync`; `None` if commits do not wait for standbys and never did.
pub(super) fn sync(view: &View<'_>) -> Option<Value> {
    let (settings, sync) = (&view.facts.settings, &view.facts.state.sync);
    let mode = match settings.synchronous_mode {
        SyncMode::Off if !sync.is_on() => return None,
        SyncMode::Off => "off",
        SyncMode::On => "on",
        SyncMode::Quorum => "quorum",
    };
    Some(json!({
        "mode": mode,
        "strict": settings.synchronous_mode_strict,
        "settled": sync.is_settled(),
        "quorums": sync.quorums.iter().map(|quorum| quorum_document(view, quorum)).collect::<Vec<_>>(),
    }))
}

fn quorum_document(view: &View<'_>, quorum: &Quorum) -> Value {
    let answers = |name: &MemberName, copy: Option<Incarnation>| would_answer(view, name, copy);
    let members: Vec<&str> = quorum.members.keys().map(MemberName::as_str).collect();
    let met = quorum.met_by(answers);
    object([json!({
        "primary": quorum.primary,
        "count": quorum.count,
        "need": (members.len() + 1).saturating_sub(quorum.count as usize),
        "members": members,
        "met": met,
        "missing": (!met).then(|| quorum.lacks(answers)),
    })])
}

/// Whether an election could reach this copy if the current primary were lost now.
fn would_answer(view: &View<'_>, name: &MemberName, copy: Option<Incarnation>) -> bool {
    let holds = view.facts.state.primacy.holder() == Some(name);
    let report = view.fresh_report(name).filter(|report| {
        let running = report
            .postgres
            .as_ref()
            .is_some_and(|postgres| postgres.state == PostgresState::Running);
        let can_write = report.failure(&Test::OF_DISKS, FAILED_MS).is_none();
        running && can_write && copy.is_some() && report.info.incarnation == copy
    });
    !holds && report.is_some()
}
