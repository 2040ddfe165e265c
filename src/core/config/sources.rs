//! Reads and merges the sources of the configuration: a file or a directory of files, and environment variables.

use super::key_check::nearest;
use super::keys::{self, Kind, Support};
use super::problem::Problem;
use super::value::{Node, Place, Value};
use super::yaml::{self, Document};
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

/// Suffix of a secret's key that names a file with the secret.
const FILE: &str = "_file";
const MAX_FILE_BYTES: u64 = 4 << 20;
/// A later prefix overrides an earlier one.
const PREFIXES: [&str; 2] = ["PATRONI_", "MATRIARCH_"];

/// Patroni's old names of variables. The new name sorts after the old one and so overrides it.
const OLD_NAMES: [(&str, &str); 3] = [
    ("LOGFORMAT", "LOG_FORMAT"),
    ("LOGLEVEL", "LOG_LEVEL"),
    ("LOG_DATEFMT", "LOG_DATEFORMAT"),
];

/// Reads all sources; any unreadable one is a problem.
pub(crate) fn read(path: &Path, env: &BTreeMap<String, String>) -> Result<Document, Vec<Problem>> {
    let whole = PREFIXES.iter().rev().find_map(|prefix| {
        let whole = env.get_key_value(&format!("{prefix}CONFIGURATION"));
        whole.filter(|(_, text)| !text.trim().is_empty())
    });
    let mut written = match whole {
        // As in Patroni, this variable replaces the file and all other variables.
        Some((variable, text)) => {
            document(&variable_place(variable), text).map_err(|problem| vec![problem])?
        }
        None => with_variables(files(path)?, env),
    };
    let problems = secrets(&mut written.root, env);
    if problems.is_empty() {
        Ok(written)
    } else {
        Err(problems)
    }
}

fn variable_place(variable: &str) -> Place {
    Place::of(format_args!("environment variable {variable}"))
}

/// Reads secrets from files: `password_file` instead of `password`. A bare name is a systemd credential (`LoadCredential=`). Two
/// lines are the old secret and the new one.
pub(super) fn secrets(root: &mut Node, env: &BTreeMap<String, String>) -> Vec<Problem> {
    let mut problems = Vec::new();
    let is_secret = |row: &keys::Key| row.support == Support::Used && row.kind.is_secret();
    for (path, row) in keys::all().filter(|(_, row)| is_secret(row)) {
        let key = format!("{path}{FILE}");
        let Some(node) = root.take(&key) else { continue };
        let mut file = PathBuf::from(node.text().unwrap_or_default());
        if file.is_relative()
            && let Some(dir) = env.get("CREDENTIALS_DIRECTORY")
        {
            file = Path::new(dir).join(file);
        }
        let found = match text(&file) {
            Ok(found) if !found.trim().is_empty() => found,
            other => {
                let why = other
                    .err()
                    .map_or("the file is empty".to_owned(), |problem| problem.message);
                let hint = if file.is_relative() {
                    " (a relative path names a systemd credential, which only the systemd service can read)"
                } else {
                    ""
                };
                let message = format!("{}: {why}{hint}", file.display());
                problems.push(node.place.problem(&key, message));
                continue;
            }
        };
        let scalar = |text: &str| node.place.scalar(text, false);
        let lines: Vec<Node> = found
            .lines()
            .filter(|line| !line.is_empty())
            .map(scalar)
            .collect();
        let secret = match (row.kind, lines.as_slice()) {
            (Kind::Secrets, [_, _, ..]) => node.place.node(Value::List(lines)),
            _ => scalar(found.trim_end_matches(['\r', '\n'])),
        };
        root.set(&path, secret);
    }
    problems
}

/// Like [`read`], for a file whose text is given; secrets in files of their own are not read.
pub(super) fn parsed(
    path: &Path,
    text: &str,
    env: &BTreeMap<String, String>,
) -> Result<Document, Vec<Problem>> {
    let document = document(&Place::of(path.display()), text).map_err(|problem| vec![problem])?;
    Ok(with_variables(document, env))
}

fn with_variables(mut written: Document, env: &BTreeMap<String, String>) -> Document {
    for prefix in PREFIXES {
        variables(&mut written, prefix, env);
    }
    written
}

/// Parses a file. An unknown section at its root from which other sections take values (`<<: *name`) is then removed. As in
/// Patroni, the node's name may be set in the section `postgresql`.
fn document(place: &Place, text: &str) -> Result<Document, Problem> {
    let mut document = yaml::parse(&place.source, text)?;
    let Document { root, shared, .. } = &mut document;
    let known = keys::children("");
    let serves = |name: &String| {
        let is_known = known.contains(&name.as_str()) || nearest(name, known.iter().copied()).is_some();
        shared.contains(name) && !is_known
    };
    if let Value::Map(entries) = &mut root.value {
        entries.retain(|(name, _)| !serves(name));
    }
    if root.get("name").is_none()
        && let Some(name) = root.take("postgresql.name")
    {
        root.set("name", name);
    }
    Ok(document)
}

fn files(path: &Path) -> Result<Document, Vec<Problem>> {
    let mut written = Document {
        root: Place::of(path.display()).node(Value::Map(Vec::new())),
        warnings: Vec::new(),
        shared: Vec::new(),
    };
    let mut problems = Vec::new();
    for file in list(path).map_err(|problem| vec![problem])? {
        match text(&file).and_then(|text| document(&Place::of(file.display()), &text)) {
            Ok(document) => {
                written.root.overlay(document.root);
                written.warnings.extend(document.warnings);
            }
            Err(problem) => problems.push(problem),
        }
    }
    if problems.is_empty() {
        Ok(written)
    } else {
        Err(problems)
    }
}

/// The file itself, or a directory's YAML files sorted by name. An empty path means no file: the environment may contain
/// everything.
fn list(path: &Path) -> Result<Vec<PathBuf>, Problem> {
    if path.as_os_str().is_empty() {
        return Ok(Vec::new());
    }
    if !path.is_dir() {
        return Ok(vec![path.to_owned()]);
    }
    let entries = path.read_dir().map_err(|error| unreadable(path, error))?;
    let mut files: Vec<PathBuf> = entries
        .filter_map(Result::ok)
        .map(|entry| entry.path())
        .filter(|file| file.extension().is_some_and(|end| end == "yml" || end == "yaml") && file.is_file())
        .collect();
    files.sort();
    if files.is_empty() {
        return Err(unreadable(path, "the directory contains no *.yml or *.yaml file"));
    }
    Ok(files)
}

pub(super) fn text(file: &Path) -> Result<String, Problem> {
    let size = file.metadata().map_err(|error| unreadable(file, error))?.len();
    if size > MAX_FILE_BYTES {
        return Err(unreadable(file, "the file is too large"));
    }
    let bytes = std::fs::read(file).map_err(|error| unreadable(file, error))?;
    String::from_utf8(bytes).map_err(|error| {
        let readable = error.as_bytes().iter().take(error.utf8_error().valid_up_to());
        let line = readable.filter(|byte| **byte == b'\n').count() + 1;
        Problem {
            line: Some(line),
            ..unreadable(file, "this line is not valid UTF-8. Hint: save the file as UTF-8")
        }
    })
}

fn unreadable(path: &Path, why: impl std::fmt::Display) -> Problem {
    Place::of(path.display()).problem("", format!("cannot be read: {why}"))
}

fn variables(written: &mut Document, prefix: &str, env: &BTreeMap<String, String>) {
    let known = names();
    let mut reported_stores = Vec::new();
    for (variable, text) in env {
        let Some(name) = variable
            .strip_prefix(prefix)
            .filter(|name| *name != "CONFIGURATION")
        else {
            continue;
        };
        let place = variable_place(variable);
        let name = OLD_NAMES
            .iter()
            .find(|(old, _)| *old == name)
            .map_or(name, |(_, new)| *new);
        if let Some((path, kind)) = known.get(name) {
            if !text.is_empty() {
                written.root.set(path, value(text, *kind, &place));
            }
            continue;
        }
        let section = name
            .split_once('_')
            .map(|(section, _)| section.to_ascii_lowercase());
        let store = section.filter(|name| keys::find(name).is_some_and(|key| key.support == Support::Store));
        let message = match store {
            Some(store) if reported_stores.contains(&store) => continue,
            Some(store) => {
                reported_stores.push(store);
                "is no longer needed: Matriarch uses built-in Raft instead of an external DCS".to_owned()
            }
            None => match nearest(name, known.keys().map(String::as_str)) {
                Some(near) => {
                    format!("is unknown and has no effect. Hint: did you mean {prefix}{near}?")
                }
                None => "is unknown and has no effect".to_owned(),
            },
        };
        written.warnings.push(place.problem("", message));
    }
}

/// Converts a variable's text: lists and mappings are YAML, anything else is taken literally. As in Patroni, the outer brackets
/// may be omitted.
fn value(text: &str, kind: Kind, place: &Place) -> Node {
    let bare = !text.trim_start().starts_with(['[', '-', '{']) && !text.contains('\n');
    let structured = match kind {
        Kind::Table if bare => Some(format!("{{{text}}}")),
        // A format contains fields such as `%(message)s`; any other text is a list of fields.
        Kind::Line if !text.contains("%(") && bare => Some(format!("[{text}]")),
        Kind::Line if text.contains("%(") => None,
        Kind::List if bare => None,
        Kind::Table | Kind::Options | Kind::Line | Kind::List => Some(text.to_owned()),
        _ => None,
    };
    if let Some(text) = structured {
        // The YAML parser accepts only mappings, so the value is wrapped in one.
        let wrapped = format!("value:\n  {}\n", text.replace('\n', "\n  "));
        if let Ok(document) = yaml::parse(&place.source, &wrapped)
            && let Some(node) = document.root.get("value")
        {
            return place.node(node.value.clone());
        }
    }
    place.scalar(text, true)
}

/// Variable names (without prefix) and the keys they set.
pub(crate) fn names() -> BTreeMap<String, (String, Kind)> {
    let mut found = BTreeMap::new();
    for (path, key) in keys::all().filter(|(_, key)| !matches!(key.support, Support::OldName(_))) {
        if let Some(name) = name_of(&path, key) {
            if key.kind.is_secret() {
                found.insert(format!("{name}_FILE"), (format!("{path}{FILE}"), Kind::Path));
            }
            found.insert(name, (path, key.kind));
        }
    }
    found
}

/// The variable for a key, if Patroni has one.
fn name_of(path: &str, key: &keys::Key) -> Option<String> {
    let name = match path.split_once('.') {
        _ if key.has_variable => path.to_owned(),
        Some((section @ ("restapi" | "ctl" | "log" | "raft"), rest)) => {
            format!(
                "{section}_{}",
                rest.strip_prefix("authentication.").unwrap_or(rest)
            )
        }
        Some(("postgresql", rest)) => match rest.strip_prefix("authentication.") {
            Some(role) => role.to_owned(),
            None => format!("postgresql_bin_{}", rest.strip_prefix("bin_name.")?),
        },
        _ => return None,
    };
    Some(name.replace('.', "_").to_ascii_uppercase())
}
