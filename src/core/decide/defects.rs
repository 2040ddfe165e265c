//! What a member is known to lack for the work of a primary, although its server runs (`docs/design.md`, section 10).

use super::view::{ReceivedReport, View};
use crate::cluster::{Archiving, MemberName, Report};

/// A known defect, the least serious first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Defect {
    /// Its server could not be started again.
    CannotStart,
    /// It would not archive WAL, although the primary does.
    CannotArchive,
    /// Its promotion would fail, or clients could not write to it afterward.
    CannotServe,
    /// It lacks a library that a function or a setting names.
    MissingLibrary,
    /// Clients could not use one of its databases.
    UnusableDatabase,
}

/// The defects of a member, each with its description. What `primary` lacks as well is left out, because a failover would not change it.
/// A missing measurement is no defect.
pub fn defects(report: &Report, primary: Option<&Report>) -> Vec<(Defect, String)> {
    let own = &report.monitoring;
    let other = primary
        .filter(|it| it.member() != report.member())
        .map(|it| &it.monitoring);
    let mut found = Vec::new();
    found.extend(own.start_error().map(|why| {
        (
            Defect::CannotStart,
            format!("its PostgreSQL could not be started again: {why}"),
        )
    }));
    if other.is_some_and(|it| it.archiving() == Some(Archiving::On))
        && let Some(why) = why_not_archiving(report)
    {
        found.push((
            Defect::CannotArchive,
            format!("as primary it would not archive WAL, because {why}"),
        ));
    }
    let obstacle = own.installation().and_then(|it| it.promotion_error.clone());
    let is_read_only = own.is_read_only() && other.is_some_and(|it| !it.is_read_only());
    let why = obstacle.or(is_read_only.then(|| "default_transaction_read_only is on there".to_owned()));
    found.extend(why.map(|why| {
        (
            Defect::CannotServe,
            format!("it would not be able to serve as primary, because {why}"),
        )
    }));
    let Some(databases) = own.collations() else {
        return found;
    };
    let shared = other.and_then(|it| it.collations());
    let library = databases
        .missing_libraries
        .iter()
        .find(|name| shared.is_none_or(|it| !it.missing_libraries.contains(*name)));
    found.extend(library.map(|name| {
        (
            Defect::MissingLibrary,
            format!("the library {name}, which a function or a setting names, is not installed"),
        )
    }));
    let unusable = databases
        .unusable
        .iter()
        .find(|(name, _)| shared.is_none_or(|it| !it.unusable.contains_key(*name)));
    found.extend(unusable.map(|(name, why)| {
        (
            Defect::UnusableDatabase,
            format!("database {name} cannot be used there: {why}"),
        )
    }));
    found
}

fn why_not_archiving(report: &Report) -> Option<&'static str> {
    match report.monitoring.archiving()? {
        Archiving::Off | Archiving::Ceased => {
            Some("its archive_mode is off, or its archive_command does nothing")
        }
        Archiving::ProgramMissing => Some("the program of its archive_command is not installed"),
        Archiving::On | Archiving::Other => None,
    }
}

/// The most serious defect of a member, compared with the last primary.
pub(super) fn worst(view: &View<'_>, name: &MemberName) -> Option<Defect> {
    let report = |name| Some(&view.reports.get(name)?.report);
    let primary = view.state.primacy.last().and_then(|(name, _)| report(name));
    // A primary that has crashed has no measurements. The other members then show whether the cluster archives WAL.
    let archives = |received: &ReceivedReport| received.report.monitoring.archiving() == Some(Archiving::On);
    let is_expected =
        primary.is_none_or(|it| it.monitoring.archiving().is_none()) && view.reports.values().any(archives);
    let cannot_archive = is_expected && why_not_archiving(report(name)?).is_some();
    defects(report(name)?, primary)
        .into_iter()
        .map(|(defect, _)| defect)
        .chain(cannot_archive.then_some(Defect::CannotArchive))
        .max()
}

/// Whether a member has shown that all of its databases can be used.
pub(super) fn has_usable_databases(report: &Report) -> bool {
    report
        .monitoring
        .collations()
        .is_some_and(|all| all.error.is_none() && all.unusable.is_empty())
}
