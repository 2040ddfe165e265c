//! Generates `configs/reference.yaml` from the table of keys, and tests that table, file and code agree.

use super::keys::{KEYS, Key, Kind, Presence, Support, spelled_out};
use super::node_file;
use super::reader::Reader;
use super::value::{Place, Value};
use super::yaml;
use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

const HEAD: &str = "\
# All configuration keys of Matriarch, each with a description and its default or an example value.
#
# An uncommented key shows its default value, or an example if the key is required. A commented-out key shows an
# example; it has no default unless its description states one. This file is generated from src/core/config/keys.rs and
# checked by a test (to regenerate it, run MATRIARCH_RECORD=1 cargo test -p matriarch-core reference).
#
# Environment variables override the file. They are named after the section and key: PATRONI_NAME,
# PATRONI_SCOPE, PATRONI_RESTAPI_LISTEN, PATRONI_RAFT_PARTNER_ADDRS, PATRONI_POSTGRESQL_DATA_DIR,
# PATRONI_SUPERUSER_PASSWORD, PATRONI_REPLICATION_USERNAME, PATRONI_LOG_LEVEL and so on. The same names with the prefix
# MATRIARCH_ take precedence. PATRONI_CONFIGURATION contains a complete configuration and replaces all other sources.
#
# Any password can be read from a separate file: use `password_file: /etc/matriarch/peers` instead of `password`, or a variable
# such as PATRONI_RAFT_PASSWORD_FILE. A bare file name refers to a systemd credential (LoadCredential=). For keys that accept
# two passwords during rotation, put each on its own line.

";

/// A key in the file.
struct Line<'a> {
    path: Vec<String>,
    key: &'a Key,
    active: bool,
}

fn lines() -> Vec<Line<'static>> {
    let mut lines = Vec::new();
    for key in KEYS.iter().filter(|key| key.support == Support::Used) {
        for (nth, path) in spelled_out(key.path).into_iter().enumerate() {
            let active = !matches!(key.presence, Presence::Optional(_));
            if active || nth == 0 {
                let path = path.split('.').map(str::to_owned).collect();
                lines.push(Line { path, key, active });
            }
        }
    }
    // Groups the keys by section; sections are in the order of their first key.
    let rank = |path: &[String], depth: usize, lines: &[Line<'_>]| {
        let head = path.get(..depth).unwrap_or(path).to_vec();
        lines
            .iter()
            .position(|line| line.path.starts_with(&head))
            .unwrap_or(usize::MAX)
    };
    let order: Vec<Vec<usize>> = lines
        .iter()
        .map(|line| {
            (1..=line.path.len())
                .map(|depth| rank(&line.path, depth, &lines))
                .collect()
        })
        .collect();
    let mut paired: Vec<_> = order.into_iter().zip(lines).collect();
    paired.sort_by(|(left, _), (right, _)| left.cmp(right));
    paired.into_iter().map(|(_, line)| line).collect()
}

fn example(line: &Line<'_>) -> String {
    match (line.key.presence, line.path.get(2).map(String::as_str)) {
        (Presence::Required("postgres"), Some("replication")) => "replicator".to_owned(),
        (Presence::Required("postgres"), Some("rewind")) => "rewind".to_owned(),
        (Presence::Default(text) | Presence::Required(text) | Presence::Optional(text), _) => text.to_owned(),
    }
}

fn render() -> String {
    let mut text = HEAD.to_owned();
    let lines = lines();
    let mut open: Vec<String> = Vec::new();
    let mut explained = BTreeSet::new();
    for line in &lines {
        let (section, name) = line.path.split_at(line.path.len() - 1);
        let common = section
            .iter()
            .zip(&open)
            .take_while(|(new, old)| new == old)
            .count();
        for depth in common..section.len() {
            let head = &section[..=depth];
            let active = lines
                .iter()
                .any(|line| line.active && line.path.starts_with(head));
            if depth == 0 {
                text.push('\n');
            }
            text.push_str(&format!(
                "{}{}{}:\n",
                "  ".repeat(depth),
                mark(active),
                head[depth]
            ));
        }
        open = section.to_vec();
        let indent = "  ".repeat(section.len());
        if explained.insert(line.key.path) {
            let restart = match line.key.kind {
                _ if !line.key.needs_restart => "",
                Kind::Pem(_) => " A change of the path requires a restart of the daemon.",
                _ => " A change requires a restart of the daemon.",
            };
            text.push_str(&format!(
                "{indent}# {}{}{restart}\n",
                line.key.doc,
                alternatives(line.key)
            ));
        }
        text.push_str(&format!(
            "{indent}{}{}: {}\n",
            mark(line.active),
            name[0],
            example(line)
        ));
    }
    text.push_str(&tail());
    text
}

fn mark(active: bool) -> &'static str {
    if active { "" } else { "#" }
}

/// The alternative names in the row's path.
fn alternatives(key: &Key) -> String {
    let others: Vec<&str> = key
        .path
        .split('.')
        .filter(|part| part.contains('|'))
        .flat_map(|part| part.split('|').skip(1))
        .collect();
    if others.is_empty() || !matches!(key.presence, Presence::Optional(_)) {
        return String::new();
    }
    format!(" Also applies to: {}.", others.join(", "))
}

fn tail() -> String {
    let mut text = String::new();
    let mut list = |title: &str, pick: &dyn Fn(&Key) -> Option<String>| {
        text.push_str(&format!("\n# {title}\n"));
        for key in KEYS.iter() {
            if let Some(rest) = pick(key) {
                text.push_str(&format!("#   {}{rest}\n", key.path));
            }
        }
    };
    list(
        "Deprecated names that are still accepted:",
        &|key| match key.support {
            Support::OldName(new) => Some(format!(" -> {new}")),
            _ => None,
        },
    );
    list("External DCS sections, which are no longer needed:", &|key| {
        (key.support == Support::Store).then(String::new)
    });
    list(
        "Keys that are ignored with a warning:",
        &|key| match key.support {
            Support::Ignored(why) | Support::IgnoredGroup(why) => Some(format!(": {why}")),
            _ => None,
        },
    );
    text.push_str(
        "#   any key of bootstrap.dcs at the top level of the file: Patroni does not read it there either\n",
    );
    text
}

#[test]
fn reference_yaml_matches_the_key_table() {
    let file = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../configs/reference.yaml");
    let rendered = render();
    if std::env::var_os("MATRIARCH_RECORD").is_some() {
        std::fs::write(&file, &rendered).unwrap();
    }
    let written = std::fs::read_to_string(&file).unwrap_or_default();
    assert!(
        written == rendered,
        "configs/reference.yaml is stale: MATRIARCH_RECORD=1 cargo test -p matriarch-core reference"
    );
}

#[test]
fn reference_yaml_is_a_valid_node_file() {
    let file = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../configs/reference.yaml");
    let loaded = super::load(&file, &BTreeMap::new());
    // It lists no partners, which have no default; so only `self_addr` makes the secret necessary.
    let problems: Vec<String> = loaded
        .err()
        .unwrap_or_default()
        .iter()
        .map(|problem| problem.key.clone())
        .collect();
    assert_eq!(problems, ["raft.password"]);
}

/// Reads a file with every key of the table and its example: there are no problems, and the code reads exactly the keys that the
/// table marks as used.
#[test]
fn the_code_reads_exactly_the_keys_in_the_table() {
    let mut root = Place::of("everything").node(Value::Null);
    let mut expected = BTreeSet::new();
    for key in KEYS.iter() {
        for path in spelled_out(key.path) {
            if key.support == Support::Used {
                expected.insert(path.clone());
                let (Presence::Default(text) | Presence::Required(text) | Presence::Optional(text)) =
                    key.presence;
                let document = yaml::parse(&"everything".into(), &format!("value: {text}\n")).unwrap();
                root.set(&path, document.root.at("value").unwrap().clone());
            }
        }
    }
    let mut reader = Reader::new(root, "");
    node_file::read(&mut reader, Path::new("everything"), &BTreeMap::new());
    let texts = |list: &[super::Problem]| list.iter().map(ToString::to_string).collect::<Vec<_>>();
    assert_eq!(texts(&reader.problems), Vec::<String>::new());
    let odd: Vec<String> = texts(&reader.warnings)
        .into_iter()
        .filter(|text| {
            !["callbacks", "watchdog", "crlfile", "hba_file"]
                .iter()
                .any(|word| text.contains(word))
        })
        .collect();
    assert_eq!(odd, Vec::<String>::new());
    let unread: Vec<_> = expected.difference(&reader.requested).collect();
    assert!(unread.is_empty(), "in the table, but not read: {unread:?}");
    let unlisted: Vec<_> = reader
        .requested
        .iter()
        .filter(|path| super::keys::find(path).is_none())
        .collect();
    assert!(unlisted.is_empty(), "read, but not in the table: {unlisted:?}");
}
