//! Checks all keys of a tree: unknown keys, keys without effect, unsupported features, wrong types.

use super::keys::{self, Key, Kind, Support};
use super::methods::is_method;
use super::problem::Problem;
use super::reader::Reader;
use super::settings::DCS;
use super::value::{Node, Value};

/// After this many warnings, further unknown keys get none.
const MAX_HINTS: usize = 100;

/// Checks every key below `path`; if empty, in the whole file.
pub(crate) fn survey(reader: &mut Reader, path: &str) {
    let node = if path.is_empty() {
        Some(reader.root().clone())
    } else {
        reader.root().at(path).cloned()
    };
    if let Some(node) = node {
        section(reader, &node, path);
    }
}

fn section(reader: &mut Reader, node: &Node, path: &str) {
    for (name, child) in node.entries() {
        let full = keys::join(path, name);
        if let Some(key) = keys::find(&full) {
            known(reader, child, &full, key);
        } else if !name.is_empty() && keys::starting_with(&format!("{full}.")).next().is_some() {
            match &child.value {
                Value::Map(_) => section(reader, child, &full),
                Value::Null => {}
                _ => reader.problem(
                    &full,
                    "must be a section. Hint: put its keys on separate, indented lines",
                ),
            }
        } else if path == "tags" {
            custom_tag(reader, child, &full);
        } else {
            unknown(reader, path, name, child);
        }
    }
}

fn known(reader: &mut Reader, node: &Node, path: &str, key: &Key) {
    let is_of_row = |warning: &Problem| keys::find(&warning.key).is_some_and(|row| row.path == key.path);
    match key.support {
        Support::Used | Support::OldName(_) => shape(reader, node, path, key.kind),
        Support::IgnoredGroup(_) if reader.warnings.iter().any(is_of_row) => {}
        Support::Ignored(why) | Support::IgnoredGroup(why) => {
            reader.warn(path, format!("has no effect: {why}"))
        }
        Support::Refused(why) => reader.problem(path, format!("is not supported: {why}")),
        Support::Store => {
            reader.warn(
                path,
                "is no longer needed: Matriarch uses built-in Raft instead of an external DCS. Hint: remove the section",
            );
        }
    }
}

fn shape(reader: &mut Reader, node: &Node, path: &str, kind: Kind) {
    let wanted = match (kind, &node.value) {
        (_, Value::Null) | (Kind::Any | Kind::Line, _) => return,
        (Kind::Table, Value::Map(_)) | (Kind::Options, Value::Map(_) | Value::List(_)) => return,
        (Kind::Table, _) => "must be a mapping of names to values",
        (Kind::Options, _) => "must be a list of options",
        (Kind::Secrets, Value::List(items))
            if matches!(items.len(), 1 | 2) && items.iter().all(|item| item.text().is_some()) =>
        {
            return;
        }
        (Kind::Secrets, Value::List(_)) => {
            "must be a single password, or a list of the old and the new password"
        }
        (Kind::List, Value::Scalar { .. }) => return,
        (Kind::List, Value::List(items)) if items.iter().all(|item| item.text().is_some()) => return,
        (Kind::List, Value::List(_)) => {
            "must be a list of strings. Hint: quote any string that contains `: `"
        }
        (Kind::List, _) => "must be a list",
        (_, Value::Scalar { .. }) => return,
        (_, Value::List(_)) => "must be a single value, not a list",
        (_, Value::Map(_)) => "must be a single value, not a section",
    };
    reader.problem(path, wanted);
}

fn custom_tag(reader: &mut Reader, node: &Node, path: &str) {
    if matches!(node.value, Value::List(_) | Value::Map(_)) {
        reader.problem(path, "must be a single value: a string, a number or a Boolean");
    }
}

fn unknown(reader: &mut Reader, path: &str, name: &str, node: &Node) {
    let full = keys::join(path, name);
    if is_method(reader.root(), path, name, node) {
        return;
    }
    // Patroni's users often put the dynamic configuration at the root by mistake.
    if path.is_empty() && keys::children(DCS).contains(&name) {
        let why = "Patroni does not read it at the top level either. Hint: move it to bootstrap.dcs";
        return reader.warn(name, format!("has no effect: {why}"));
    }
    // Searching for hints is expensive, and no one reads that many.
    if reader.warnings.len() >= MAX_HINTS {
        if !(path == DCS && matches!(node.value, Value::Map(_))) {
            reader.mistyped.push(node.place.problem(
                full.strip_prefix("bootstrap.dcs.").unwrap_or(&full),
                "is an unknown key and has no effect",
            ));
        }
        return;
    }
    let known = keys::children(path);
    let near = nearest(name, known.iter().copied());
    let home = if near.is_none() { other_section(name) } else { None };
    // Other programs store their settings in the dynamic configuration, each in a mapping of its own.
    let is_foreign = near.is_none() && path == DCS && matches!(node.value, Value::Map(_));
    let message = match (near.or_else(|| shortened(name, &known)), home) {
        (_, Some(home)) => format!("has no effect here. Hint: move it to {home}"),
        (Some(near), _) => {
            format!("is an unknown key and has no effect. Hint: did you mean \"{near}\"?")
        }
        _ => "is an unknown key and has no effect".to_owned(),
    };
    reader.warn(&full, message);
    if !is_foreign {
        reader.mistyped.extend(reader.warnings.last().cloned());
    }
}

/// The known name that a misspelt one most likely means.
pub(crate) fn nearest<'a>(name: &str, known: impl Iterator<Item = &'a str>) -> Option<&'a str> {
    let tolerance = if name.len() < 8 { 2 } else { 3 };
    known
        .filter(|candidate| candidate.len().abs_diff(name.len()) <= tolerance)
        .map(|candidate| (strsim::damerau_levenshtein(name, candidate), candidate))
        .filter(|(distance, candidate)| *distance <= tolerance && *distance < candidate.len())
        .min()
        .map(|(_, candidate)| candidate)
}

/// The known name that starts with `name`, or whose first words are similar to it.
fn shortened<'a>(name: &str, known: &[&'a str]) -> Option<&'a str> {
    let begins = known
        .iter()
        .find(|candidate| name.len() > 2 && candidate.starts_with(name));
    let words = |candidate: &&'a str| -> Option<usize> {
        let ends = candidate.match_indices('_').map(|(end, _)| end);
        let beginnings = ends.filter_map(|end| candidate.get(..end));
        beginnings
            .filter(|beginning| nearest(name, std::iter::once(*beginning)).is_some())
            .map(|beginning| strsim::damerau_levenshtein(name, beginning))
            .min()
    };
    let near = || {
        let meant = known
            .iter()
            .filter_map(|candidate| Some((words(candidate)?, candidate)));
        meant.min().map(|(_, candidate)| candidate)
    };
    begins.or_else(near).copied()
}

/// The section in which a key of this name is used, if there is exactly one.
fn other_section(name: &str) -> Option<String> {
    let suffix = format!(".{name}");
    let used = keys::starting_with("").filter(|(_, key)| key.support == Support::Used);
    let mut homes = used.filter_map(|(path, _)| path.strip_suffix(&suffix).map(str::to_owned));
    match (homes.next(), homes.next()) {
        (Some(only), None) => Some(only),
        _ => None,
    }
}
