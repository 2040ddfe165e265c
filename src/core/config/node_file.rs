//! Reads the sections that every node has into a [`Config`].

use super::key_check::{nearest, survey};
use super::keys::{self, Kind};
use super::methods;
use super::model::{Bootstrap, Config, Credentials, Vip, VipRole};
use super::options;
use super::postgresql;
use super::raft;
use super::reader::Reader;
use super::relations;
use super::restapi;
use super::settings;
use super::units;
use super::value::Node;
use crate::cluster::{MemberName, Tags};
use std::collections::BTreeMap;
use std::net::IpAddr;
use std::path::Path;

/// PostgreSQL truncates longer names.
const SCOPE_BYTES: usize = 63;
/// A copy that does not count for synchronous commits yet streams with ` (new)` appended to its name.
const NAME_BYTES: usize = 57;

/// Reads the whole file; the configuration is meaningful only if the reader has no problems afterwards.
pub(crate) fn read(reader: &mut Reader, path: &Path, env: &BTreeMap<String, String>) -> Config {
    survey(reader, "");
    let scope = reader.required("scope");
    let name = reader.required("name");
    check_name(reader, "scope", &scope, SCOPE_BYTES);
    check_name(reader, "name", &name, NAME_BYTES);
    let site = reader.nonblank("site");
    let raft = raft::read(reader, &name);
    let own_host = units::address(&raft.self_addr, None)
        .map(|(host, _)| host)
        .unwrap_or_default();
    let holds_data = holds_data(reader);
    // Accepted for compatibility with Patroni; nothing uses the value.
    reader.text("namespace");
    let config = Config {
        path: path.to_owned(),
        restapi: restapi::read(reader, &own_host),
        postgresql: holds_data.then(|| {
            let mut section = postgresql::read(reader, &name, &own_host, env);
            section.backup = super::backup::read(reader, &section, &scope, &name);
            section
        }),
        bootstrap: bootstrap(reader),
        tags: tags(reader),
        watchdog: super::watchdog::read(reader),
        vip: vip(reader),
        notify: super::notify::read(reader),
        proxy: super::proxy::read(reader, holds_data),
        log: super::log::read(reader),
        ctl: restapi::ctl(reader),
        pem_files: reader.pem_files(),
        name: MemberName(name),
        scope,
        site,
        raft,
    };
    if reader.problems.is_empty() {
        relations::check(reader, &config);
    }
    reader.sort();
    config
}

/// Whether the node has a PostgreSQL. A typing error must not turn a node into a witness.
fn holds_data(reader: &mut Reader) -> bool {
    if reader.has("postgresql") {
        return true;
    }
    if reader.root().has_key("postgresql") {
        reader.problem(
            "postgresql",
            "is empty. Hint: complete the section, or remove it to run this node as a witness",
        );
    }
    let is_typo = |key: &String| key != "postgresql" && nearest(key, ["postgresql"].into_iter()).is_some();
    if let Some((typo, _)) = reader
        .root()
        .entries()
        .iter()
        .find(|(key, _)| is_typo(key))
        .cloned()
    {
        let message = "looks like a misspelling of `postgresql`; without that section this node would run as a witness. \
            Hint: correct the name";
        reader.problem(&typo, message);
    }
    false
}

fn check_name(reader: &mut Reader, key: &str, name: &str, most: usize) {
    let bad = |c: char| {
        c.is_control()
            || c.is_whitespace()
            || !c.is_ascii()
            || matches!(c, '/' | '\'' | '"' | '\\' | '*' | '(' | ')' | ',')
    };
    if name.contains(bad) || name.starts_with('.') {
        let message = format!(
            "\"{name}\" is not a valid name. Hint: use at most {most} letters, digits, dots, hyphens and underscores"
        );
        reader.problem(key, message);
    } else if name.len() > most {
        let message = format!(
            "\"{name}\" is {} bytes long and would be truncated by PostgreSQL. Hint: use at most {most} bytes",
            name.len()
        );
        reader.problem(key, message);
    }
}

pub(crate) fn credentials(reader: &mut Reader, section: &str) -> Option<Credentials> {
    let username = reader.text(&format!("{section}.username"));
    let mut passwords = reader.secrets(&format!("{section}.password")).into_iter();
    match (username, passwords.next()) {
        (Some(username), Some(password)) => Some(Credentials {
            username,
            password,
            other: passwords.next(),
        }),
        (None, None) => None,
        (Some(_), None) => {
            reader.problem(section, "has a username but no password. Hint: add the password");
            None
        }
        (None, Some(_)) => {
            reader.problem(section, "has a password but no username. Hint: add the username");
            None
        }
    }
}

fn bootstrap(reader: &mut Reader) -> Bootstrap {
    let dcs = reader
        .root()
        .at(settings::DCS)
        .map(|node| node.json().to_string());
    let settings = settings::read(reader);
    if settings.paused {
        reader.problem(
            "bootstrap.dcs.pause",
            "cannot bootstrap a cluster in the paused state. Hint: remove the key",
        );
    }
    let restore = methods::restore(reader);
    Bootstrap {
        from_backup: super::backup::from_backup(reader, restore.is_some()),
        from_backup_timeline: reader
            .number("bootstrap.from_backup_timeline")
            .map(crate::cluster::Timeline),
        from_backup_replace_rules: reader.flag("bootstrap.from_backup_replace_rules"),
        restore,
        settings,
        dcs: dcs.unwrap_or_else(|| "{}".to_owned()),
        initdb: options::read(
            reader,
            "bootstrap.initdb",
            &["pgdata", "nosync", "no-sync", "pwfile", "sync-only", "version"],
        ),

        pg_hba: reader.lines("bootstrap.pg_hba").unwrap_or_default(),
        post_bootstrap: postgresql::command(reader, "bootstrap.post_bootstrap"),
        allow: reader.root().has_key("bootstrap"),
    }
}

fn tags(reader: &mut Reader) -> Tags {
    let priority = reader.number("tags.failover_priority");
    let nofailover = priority_or_flag(reader, "nofailover", "failover_priority", priority);
    let sync_priority = reader.number("tags.sync_priority");
    let nosync = priority_or_flag(reader, "nosync", "sync_priority", sync_priority);
    let replicatefrom = reader.text("tags.replicatefrom").filter(|name| !name.is_empty());
    if replicatefrom.is_some() && replicatefrom == reader.text("name") {
        reader.problem(
            "tags.replicatefrom",
            "cannot be this node itself. Hint: specify another member",
        );
    }
    Tags {
        nofailover,
        failover_priority: rank(nofailover, priority),
        noloadbalance: reader.flag("tags.noloadbalance"),
        clonefrom: reader.flag("tags.clonefrom"),
        nosync,
        sync_priority: rank(nosync, sync_priority),
        nostream: reader.flag("tags.nostream"),
        replicatefrom: replicatefrom.map(MemberName),
        shown: shown_tags(reader.root()),
    }
}

/// The effective priority: zero excludes a member; if both are set, only the flag decides that.
fn rank(is_excluded: bool, priority: Option<i64>) -> i64 {
    if is_excluded {
        0
    } else {
        priority.unwrap_or(1).max(1)
    }
}

/// A boolean tag. If absent, a priority of zero or less means true.
fn priority_or_flag(reader: &mut Reader, flag: &str, priority: &str, number: Option<i64>) -> bool {
    let path = format!("tags.{flag}");
    if !reader.has(&path) {
        return number.is_some_and(|number| number <= 0);
    }
    let set = reader.flag(&path);
    if let Some(number) = number.filter(|number| (*number <= 0) != set) {
        let word = if set { "True" } else { "False" };
        let message = format!(
            "Conflicting configuration between {flag}: {word} and {priority}: {number}. Defaulting to {flag}: {word}"
        );
        reader.warn(&path, message);
    }
    set
}

/// The tags as shown by the API: false ones are left out, unless they override a priority.
fn shown_tags(root: &Node) -> String {
    let Some(tags) = root.get("tags") else {
        return "{}".to_owned();
    };
    let mut shown = serde_json::Map::new();
    for (name, node) in tags.entries() {
        let overrules = (name == "nofailover" && tags.get("failover_priority").is_some())
            || (name == "nosync" && tags.get("sync_priority").is_some());
        let flag = node.text().and_then(units::boolean);
        if keys::kind(&keys::join("tags", name)) == Kind::Flag {
            if flag == Some(true) || overrules {
                shown.insert(name.clone(), flag.unwrap_or(false).into());
            }
        } else {
            shown.insert(name.clone(), node.json());
        }
    }
    serde_json::Value::Object(shown).to_string()
}

fn vip(reader: &mut Reader) -> Option<Vip> {
    if !reader.has("vip") {
        return None;
    }
    let role = match reader.choice("vip.role") {
        Some("proxy") => VipRole::Proxy,
        _ => VipRole::Primary,
    };
    if role == VipRole::Proxy && !reader.root().has_key("proxy") {
        let message = "\"proxy\" requires the built-in proxy, which is not configured on this node. \
            Hint: add a proxy section (`proxy: {}` is enough), or set `role: primary`";
        reader.problem("vip.role", message);
    }
    let written = reader.required("vip.address");
    let interface = reader.text("vip.interface");
    let parsed = written.split_once('/').and_then(|(address, prefix)| {
        let address: IpAddr = address.trim().parse().ok()?;
        let longest = if address.is_ipv4() { 32 } else { 128 };
        let prefix = prefix.trim().parse().ok().filter(|prefix| *prefix <= longest)?;
        Some((address, prefix))
    });
    if parsed.is_none() && !written.is_empty() {
        let example = "is not an IP address with a prefix length. Hint: use a value such as 10.0.0.100/24 or fd00::100/64";
        reader.problem("vip.address", format!("\"{written}\" {example}"));
    }
    // The kernel's limit: IFNAMSIZ without the terminating zero.
    if let Some(interface) = interface.as_ref().filter(|name| name.len() > 15) {
        reader.problem(
            "vip.interface",
            format!("\"{interface}\" is too long for an interface name (maximum 15 bytes)"),
        );
    }
    let (address, prefix) = parsed?;
    // The daemon removes the virtual IP from every node but one.
    let is_vip =
        |text: &str| super::units::address(text, Some(0)).is_ok_and(|(host, _)| host.parse() == Ok(address));
    let uses_vip = |key: &&str| reader.root().at(key).is_some_and(|node| node.words().any(is_vip));
    if let Some(key) = [
        "raft.self_addr",
        "raft.partner_addrs",
        "postgresql.connect_address",
    ]
    .into_iter()
    .find(uses_vip)
    {
        reader.problem(
            "vip.address",
            format!("{address} is the address of a node in {key}. Hint: choose an unused address"),
        );
    }
    Some(Vip {
        address,
        prefix,
        interface,
        role,
    })
}
