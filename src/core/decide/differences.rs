//! What a member lacks, or has set differently, compared with the primary. What the primary lacks as well is left out, because a failover
//! would not change it.

use super::capabilities::{Baseline, Defect, Effect};
use crate::cluster::{Archiving, Capability, Code, Measurements, Report};

/// How many differing parameters of a member are reported.
const MAX_DIFFERENCES: usize = 10;

/// `primary` is `None` for the primary itself, and while nothing is known of it.
pub(super) fn defects(report: &Report, own: &Measurements, primary: Option<Baseline<'_>>) -> Vec<Defect> {
    let mut found = databases(own, primary.map(|it| it.measured));
    if let Some(primary) = primary {
        found.extend(node_file(own, primary));
        if report.info.tags.allow_promotion() {
            found.extend(service(own, primary));
            found.extend(parameters(own, primary));
        }
        found.extend(access_rules(own, primary));
    }
    found
}

fn serve(effect: Effect, code: Code, text: String) -> Defect {
    Defect::new(Capability::Serve, effect, Some(code), text)
}

fn databases(own: &Measurements, primary: Option<&Measurements>) -> Vec<Defect> {
    let Some(databases) = &own.collations else {
        return Vec::new();
    };
    let shared = primary.and_then(|it| it.collations.as_ref());
    let mut libraries = databases.missing_libraries.iter();
    let library = libraries.find(|name| shared.is_none_or(|it| !it.missing_libraries.contains(*name)));
    let library = library.map(|name| {
        let text = format!("the library {name}, which a function or a setting names, is not installed");
        serve(Effect::Avoid, Code::CannotServe, text)
            .with_hint("install the extension's package there, or drop the extension")
    });
    let mut unusable = databases.unusable.iter();
    let unusable = unusable.find(|(name, _)| shared.is_none_or(|it| !it.unusable.contains_key(*name)));
    let unusable = unusable.map(|(name, why)| {
        let text = format!("database {name} cannot be used there: {why}");
        serve(Effect::RefuseSwitchover, Code::DatabaseUnusable, text)
    });
    library.into_iter().chain(unusable).collect()
}

/// What the primary's server does, and this one would not.
fn service(own: &Measurements, primary: Baseline<'_>) -> Vec<Defect> {
    let Some((own, other)) = own.server.as_ref().zip(primary.measured.server.as_ref()) else {
        return Vec::new();
    };
    let mut found = Vec::new();
    if other.archiving == Some(Archiving::On)
        && let Some(why) = own.archiving.and_then(why_not_archiving)
    {
        let text = format!("as primary it would not archive WAL, because {why}");
        found.push(Defect::new(
            Capability::Archive,
            Effect::RankLast,
            Some(Code::CannotArchive),
            text,
        ));
    }
    if own.is_read_only && !other.is_read_only {
        let text =
            "it would not be able to serve as primary, because default_transaction_read_only is on there";
        found.push(serve(Effect::RankLast, Code::CannotServe, text.to_owned()));
    }
    // A change that the primary is still waiting for is intended.
    let mut pending = primary.report.postgres.iter().flat_map(|it| &it.pending_restart);
    if let Some((own, other)) = own.preloaded.as_ref().zip(other.preloaded.as_ref())
        && let Some(library) = other.difference(own).next()
        && !pending.any(|(name, ..)| name == "shared_preload_libraries")
    {
        let name = primary.report.member();
        let text =
            format!("it has not loaded the library {library}, which {name} has in shared_preload_libraries");
        found.push(
            serve(Effect::Avoid, Code::CannotServe, text)
                .with_hint("make shared_preload_libraries the same on all members, and restart that server"),
        );
    }
    found
}

fn why_not_archiving(archiving: Archiving) -> Option<&'static str> {
    match archiving {
        Archiving::Off | Archiving::Ceased => {
            Some("its archive_mode is off, or its archive_command does nothing")
        }
        Archiving::ProgramMissing => Some("the program of its archive_command is not installed"),
        Archiving::On | Archiving::Other => None,
    }
}

fn mismatch(key: &str, own: &str, other: &str, primary: Baseline<'_>) -> Defect {
    let name = primary.report.member();
    let text =
        format!("{key} differs between this member ({own}) and {name} ({other}), so a failover changes it");
    serve(Effect::RankLast, Code::ConfigurationMismatch, text)
}

fn node_file(own: &Measurements, primary: Baseline<'_>) -> Vec<Defect> {
    if own.server.is_none() || primary.measured.server.is_none() {
        return Vec::new();
    }
    let differing = own.shared_settings.iter().filter_map(|(key, own)| {
        let other = primary.measured.shared_settings.get(key)?;
        (other != own).then(|| mismatch(key, own, other, primary))
    });
    differing.collect()
}

fn parameters(own: &Measurements, primary: Baseline<'_>) -> Vec<Defect> {
    let [own, other] = [own, primary.measured].map(|all| all.server.as_ref()?.parameters.as_ref());
    let differing = own
        .zip(other)
        .into_iter()
        .flat_map(|(own, other)| own.differences(other));
    let defects = differing.take(MAX_DIFFERENCES).map(|(key, [own, other])| {
        mismatch(key, &own, &other, primary)
            .with_hint("set it with `matriarch edit-config` or in all node files, and nowhere else")
    });
    defects.collect()
}

fn access_rules(own: &Measurements, primary: Baseline<'_>) -> Option<Defect> {
    let own = &own.server.as_ref()?.hba_digest;
    let other = &primary.measured.server.as_ref()?.hba_digest;
    if own.is_empty() || other.is_empty() || own == other {
        return None;
    }
    let name = primary.report.member();
    let text = format!(
        "its pg_hba.conf has other rules for clients than that of {name}, so a failover changes who can connect"
    );
    let defect = serve(Effect::RankLast, Code::ConfigurationMismatch, text);
    Some(defect.with_hint("make postgresql.pg_hba the same on all members, and run `matriarch reload`"))
}
