//! Reads the commands that make copies of the data: `create_replica_methods`, `bootstrap.method`, and the sections that describe
//! them.

use super::model::Restore;
use super::reader::Reader;
use super::units;
use super::value::{Node, Value};
use crate::cluster::{CopyCommand, ReplicaMethods};
use std::collections::BTreeMap;

const INITDB: &str = "initdb";
/// The key of such a section that names the command; without it, the section's name is the command.
const COMMAND: &str = "command";
/// Keys that are not passed to the command.
const OWN: [&str; 10] = [
    COMMAND,
    "keep_data",
    "keep_existing_recovery_conf",
    "no_leader",
    "no_params",
    "recovery_conf",
    // These are set for every command.
    "connstring",
    "datadir",
    "role",
    "scope",
];

/// Whether an unknown key in the section at `path` describes such a command.
pub(crate) fn is_method(root: &Node, path: &str, name: &str, node: &Node) -> bool {
    let named = |key: &str| {
        let value = root.at(&format!("{path}.{key}"));
        value.is_some_and(|value| value.words().any(|one| one == name))
    };
    let keys: &[&str] = match path {
        "bootstrap" => &["method"],
        "postgresql" | "bootstrap.dcs.postgresql" => &["create_replica_methods", "create_replica_method"],
        _ => return false,
    };
    matches!(node.value, Value::Map(_)) && (node.get(COMMAND).is_some() || keys.iter().any(|key| named(key)))
}

/// Reads the replica methods of the section at `path`.
pub(crate) fn replica_methods(reader: &mut Reader, path: &str) -> ReplicaMethods {
    let order = reader.words(&format!("{path}.create_replica_methods"));
    let section = reader.root().at(path).cloned();
    let mut commands = BTreeMap::new();
    for (name, node) in section.iter().flat_map(Node::entries) {
        if super::keys::find(&format!("{path}.{name}")).is_none()
            && is_method(reader.root(), path, name, node)
        {
            commands.insert(name.clone(), copy_command(reader, path, name, node));
        }
    }
    ReplicaMethods { order, commands }
}

/// Reads `bootstrap.method` and its section; `None` for initdb.
pub(crate) fn restore(reader: &mut Reader) -> Option<Restore> {
    let method = reader.nonblank("bootstrap.method")?;
    let name = method.trim();
    if name.eq_ignore_ascii_case(INITDB) {
        return None;
    }
    let Some(node) = reader.root().at(&format!("bootstrap.{name}")).cloned() else {
        reader.problem(
            "bootstrap.method",
            format!(
                "\"{name}\" is not defined. \
                 Hint: add `{name}: {{command: /usr/local/bin/restore.sh}}` under bootstrap, or use initdb"
            ),
        );
        return None;
    };
    Some(Restore {
        name: name.to_owned(),
        command: copy_command(reader, "bootstrap", name, &node),
        recovery_conf: reader.parameters(&format!("bootstrap.{name}.recovery_conf")),
        keeps_recovery_conf: flag(&node, "keep_existing_recovery_conf"),
    })
}

fn copy_command(reader: &mut Reader, path: &str, name: &str, node: &Node) -> CopyCommand {
    let line = node
        .get(COMMAND)
        .and_then(Node::text)
        .unwrap_or(name)
        .trim()
        .to_owned();
    if shlex::split(&line).is_none_or(|words| words.is_empty()) {
        let why = format!("\"{line}\" is not a valid command: it is empty or has an unterminated quote");
        reader.problem(&format!("{path}.{name}.{COMMAND}"), why);
    }
    let others = node
        .entries()
        .iter()
        .filter(|(key, _)| !OWN.contains(&key.as_str()));
    CopyCommand {
        line,
        options: others.filter_map(option).collect(),
        no_params: flag(node, "no_params"),
        keep_data: flag(node, "keep_data"),
        no_leader: flag(node, "no_leader"),
    }
}

/// An option as scripts written for Patroni expect it: a boolean is Python's.
fn option((key, node): &(String, Node)) -> Option<String> {
    let value = match node.boolean() {
        Some(true) => "True",
        Some(false) => "False",
        None => node.text()?,
    };
    Some(format!("--{key}={value}"))
}

fn flag(node: &Node, key: &str) -> bool {
    let given = node.get(key).and_then(Node::text).and_then(units::boolean);
    given.unwrap_or(false)
}

#[cfg(test)]
mod tests {
    use super::super::{Config, load, settings};
    use super::*;

    /// Reads a node file with these lines in two of its sections.
    fn read(postgresql: &str, bootstrap: &str) -> Result<Config, String> {
        let text = format!(
            "scope: a\nname: n1\nraft: {{self_addr: '127.0.0.1:1', data_dir: /r}}\n\
             postgresql:\n  listen: '127.0.0.1:2'\n  data_dir: /d\n  authentication: {{superuser: {{username: a}}, \
             replication: {{username: b}}}}\n{postgresql}\nbootstrap:\n  dcs: {{ttl: 3}}\n{bootstrap}\n"
        );
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("node.yml");
        std::fs::write(&file, text).unwrap();
        let loaded = load(&file, &BTreeMap::new());
        loaded
            .map(|loaded| loaded.config)
            .map_err(|problems| problems.iter().map(ToString::to_string).collect())
    }

    #[test]
    fn common_replica_method_definitions_are_parsed() {
        let found = read(
            "  create_replica_methods: [pgbackrest, wal_e, basebackup]\n  pgbackrest:\n    \
             command: /usr/bin/pgbackrest --stanza=main --delta restore\n    keep_data: True\n    no_params: on\n  \
             wal_e:\n    threshold_megabytes: 10240\n    no_leader: 1\n    quick: true\n    role: x",
            "",
        )
        .unwrap();
        let methods = found.postgresql.unwrap().own.replica_methods;
        assert_eq!(methods.order, ["pgbackrest", "wal_e", "basebackup"]);
        let pgbackrest = &methods.commands["pgbackrest"];
        assert!(pgbackrest.keep_data && pgbackrest.no_params && !pgbackrest.no_leader);
        assert_eq!(
            pgbackrest.line,
            "/usr/bin/pgbackrest --stanza=main --delta restore"
        );
        let wal_e = &methods.commands["wal_e"];
        assert_eq!(wal_e.line, "wal_e", "without a command its name is one");
        assert_eq!(wal_e.options, ["--threshold_megabytes=10240", "--quick=True"]);
        assert!(wal_e.no_leader);
    }

    #[test]
    fn replica_methods_are_read_from_the_dynamic_configuration() {
        let json =
            r#"{"postgresql": {"create_replica_method": "barman", "barman": {"command": "/bin/barman 'x"}}}"#;
        let why = settings(json).unwrap_err();
        assert!(
            why[0].to_string().contains("postgresql.barman.command: "),
            "{why:?}"
        );
        let found = settings(&json.replace('\'', ""))
            .unwrap()
            .postgresql
            .shared
            .replica_methods;
        assert_eq!(found.order, ["barman"]);
        assert_eq!(found.commands["barman"].line, "/bin/barman x");
    }

    #[test]
    fn a_custom_bootstrap_method_is_parsed() {
        let found = read(
            "",
            "  method: pitr\n  pitr:\n    command: /bin/restore\n    recovery_conf: {restore_command: cp /a/%f %p, \
             recovery_target_time: '2026-12-01 12:00:00'}\n    config: /x",
        );
        let restore = found.unwrap().bootstrap.restore.unwrap();
        assert_eq!(
            (restore.name.as_str(), restore.command.line.as_str()),
            ("pitr", "/bin/restore")
        );
        assert_eq!(restore.command.options, ["--config=/x"]);
        assert_eq!(
            restore.recovery_conf["recovery_target_time"],
            "2026-12-01 12:00:00"
        );
        let why = read("", "  method: pitr").unwrap_err();
        assert!(why.contains("bootstrap.method: \"pitr\" is not defined"), "{why}");
        assert!(read("", "  method: initdb").unwrap().bootstrap.restore.is_none());
    }
}
