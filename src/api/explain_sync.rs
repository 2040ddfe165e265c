//! The part of `GET /explain` about synchronous replication: who acknowledges commits, and which members an election needs.

use super::responses::{QuorumStatus, SyncStatus};
use super::view::View;
use matriarch_core::cluster::{FAILED_MS, Incarnation, MemberName, PostgresState, Quorum, SyncMode, Test};

/// The document's `sync`; `None` if commits do not wait for standbys and never did.
pub(super) fn sync(view: &View<'_>) -> Option<SyncStatus> {
    let settings = &view.facts.settings;
    let sync = &view.facts.state.sync;
    let mode = match settings.synchronous_mode {
        SyncMode::Off if !sync.is_on() => return None,
        SyncMode::Off => "off",
        SyncMode::On => "on",
        SyncMode::Quorum => "quorum",
    };
    Some(SyncStatus {
        mode: mode.to_owned(),
        strict: settings.synchronous_mode_strict,
        settled: sync.is_settled(),
        quorums: sync
            .quorums
            .iter()
            .map(|quorum| quorum_status(view, quorum))
            .collect(),
    })
}

fn quorum_status(view: &View<'_>, quorum: &Quorum) -> QuorumStatus {
    let answers = |name: &MemberName, copy: Option<Incarnation>| would_answer(view, name, copy);
    let members: Vec<MemberName> = quorum.members.keys().cloned().collect();
    let met = quorum.met_by(answers);
    QuorumStatus {
        primary: quorum.primary.clone(),
        count: quorum.count as usize,
        need: (members.len() + 1).saturating_sub(quorum.count as usize),
        members,
        met,
        missing: (!met).then(|| quorum.lacks(answers)),
    }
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
