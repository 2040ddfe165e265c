//! Converts a node file of Patroni into one for Matriarch, and reports what changes.
//!
//! The text is kept as it was written, comments included (only CRLF becomes LF): keys without effect do no harm, and keeping them
//! simplifies a rollback. Only the missing section `raft:` is added, with what the operator has chosen.

use super::keys::{self, PEER_PORT, Support};
use super::migration_effects::changed_effects;
use super::problem::Problem;
use super::raft::{guess_host, store_peers};
use super::reader::Reader;
use super::value::{Node, Value};
use super::{Config, bootstrap, exposure, node_file, notes, settings, sources, units};
use crate::cluster::SyncMode;
use crate::decide::sync_defaults::{CHOICE, MODE, lacks, with_choices};
use std::collections::BTreeMap;
use std::fmt::Write;
use std::path::{Path, PathBuf};

/// Some editors write it at the beginning of a file, where the report may be inserted.
const BYTE_ORDER_MARK: char = '\u{feff}';

/// The key that an adoption requires.
pub const SYNCHRONOUS_MODE: &str = "bootstrap.dcs.synchronous_mode";

/// Choices made by the operator.
#[derive(Clone, Debug, Default)]
pub struct MigrationOptions {
    /// The peer addresses of the other nodes; if empty, taken from the file's external store.
    pub partners: Vec<String>,
    /// A new `ttl` for `bootstrap.dcs`, as it is to be written.
    pub ttl: Option<String>,
    /// The keys to set to true, such as [`ALLOW_PLAIN_HTTP`](super::ALLOW_PLAIN_HTTP).
    pub allowed: Vec<&'static str>,
    /// The `synchronous_mode` for a cluster that has none.
    pub synchronous_mode: Option<String>,
}

/// The result of a migration.
#[derive(Clone, Debug, Default)]
pub struct Migration {
    /// The keys that take effect, in the order of the file.
    pub obeyed: Vec<String>,
    /// The settings that act differently than in Patroni, each as `key: how`.
    pub changed: Vec<String>,
    /// The keys without effect, and why.
    pub without_effect: Vec<Problem>,
    /// What must be changed by hand before a node can start with the file.
    pub refused: Vec<Problem>,
    /// Further information for the operator.
    pub notes: Vec<String>,
    /// The section that was added.
    pub added: Option<String>,
    /// What remains to be done by hand.
    pub to_do: Vec<String>,
    /// The whole new file.
    pub text: String,
    /// PostgreSQL's data directory; its owner runs the daemon.
    pub data_dir: Option<PathBuf>,
}

/// Converts the file; writes nothing.
///
/// # Errors
/// The file cannot be read as YAML.
pub fn migration(
    path: &Path,
    env: &BTreeMap<String, String>,
    options: &MigrationOptions,
) -> Result<Migration, Vec<Problem>> {
    let text = sources::text(path).map_err(|problem| vec![problem])?;
    let text = text.trim_start_matches(BYTE_ORDER_MARK).replace("\r\n", "\n");
    let before = sources::parsed(path, &text, env)?;
    let mut done = Migration {
        obeyed: obeyed(&before.root, ""),
        ..Migration::default()
    };
    done.text = with_ttl(&mut done, text, &before.root, options);
    for key in &options.allowed {
        let root = sources::parsed(path, &done.text, env)?.root;
        add_key(&mut done, &root, key, "true");
    }
    if let Some(mode) = &options.synchronous_mode
        && before.root.at(SYNCHRONOUS_MODE).is_none_or(Node::is_null)
    {
        let root = sources::parsed(path, &done.text, env)?.root;
        add_key(&mut done, &root, SYNCHRONOUS_MODE, &format!("'{mode}'"));
    }
    add_raft(&mut done, &before.root, options);
    let mut after = sources::parsed(path, &done.text, env)?;
    let unread = sources::secrets(&mut after.root, env);
    let mut reader = Reader::new(after.root, "");
    reader.warnings = after.warnings;
    reader.problems = unread;
    let mut config = node_file::read(&mut reader, path, env);
    let exposures = exposure::exposures(&mut reader, &config);
    let kept = read_patroni_config(&mut config);
    let mut undecided = Vec::new();
    if config.postgresql.is_some() && lacks(&config.bootstrap.dcs, MODE) {
        undecided.push(reader.problem_for(
            SYNCHRONOUS_MODE,
            format!("{CHOICE}; --synchronous-mode writes it"),
        ));
    } else if let Some(mode) = &options.synchronous_mode
        && !has_mode(&config, mode)
    {
        done.to_do.push(format!(
            "the cluster keeps the {MODE} that it has; after the migration, run `matriarch edit-config -s {MODE}={mode}`"
        ));
    }
    done.without_effect = reader.warnings;
    done.refused = [reader.problems, exposures, undecided].concat();
    let dcs = serde_json::from_str(&config.bootstrap.dcs).unwrap_or_default();
    for (key, how) in changed_effects(&config, &dcs) {
        done.obeyed
            .retain(|path| !path.split('.').any(|part| part == key));
        done.changed.push(format!("{key}: {how}"));
    }
    if before.root.at("watchdog").is_none() {
        done.changed.push(
            "watchdog: without this section, none is used; Patroni uses /dev/watchdog if it can".to_owned(),
        );
    }
    done.to_do.extend(store_readers(&before.root));
    done.notes = notes(&config);
    done.notes.extend(kept);
    done.data_dir = config.postgresql.map(|section| section.data_dir);
    Ok(done)
}

fn has_mode(config: &Config, word: &str) -> bool {
    let settings = &config.bootstrap.settings;
    match (&settings.standby_cluster, settings.synchronous_mode) {
        (Some(standby), _) => standby.synchronous == (word != "off"),
        (None, SyncMode::Off) => word == "off",
        (None, SyncMode::On) => word == "on",
        (None, SyncMode::Quorum) => word == "quorum",
    }
}

/// Reads Patroni's copy of the dynamic configuration beside the data, if it is on this machine and readable. The cluster will
/// start with it, so the notes must refer to it.
fn read_patroni_config(config: &mut Config) -> Vec<String> {
    let file = config
        .postgresql
        .as_ref()
        .map(|section| section.data_dir.join(bootstrap::KEPT_BY_PATRONI));
    let Some((file, kept)) = file.and_then(|file| Some((sources::text(&file).ok()?, file))) else {
        return Vec::new();
    };
    let found = bootstrap::founding(&config.bootstrap.dcs, Some(&file), &BTreeMap::new());
    let text = with_choices(found.text, &config.bootstrap.dcs);
    if let Ok(settings) = settings::settings(&text) {
        config.bootstrap.settings = settings;
        config.bootstrap.dcs = text;
    }
    let kept = kept.display();
    let begins = format!("the initial dynamic configuration is taken from {kept}, not from bootstrap.dcs");
    let left_out = found
        .left_out
        .iter()
        .map(|why| format!("{kept}: not imported: {why}"));
    found.kept.then_some(begins).into_iter().chain(left_out).collect()
}

/// What stops working when Patroni no longer writes to its store.
fn store_readers(root: &Node) -> Vec<String> {
    let stores = ["etcd3", "etcd", "consul", "zookeeper", "exhibitor", "kubernetes"];
    let Some(store) = stores.into_iter().find(|store| root.at(store).is_some()) else {
        return Vec::new();
    };
    let registers = root
        .at("consul.register_service")
        .is_some_and(|node| node.json() == true);
    let dns = registers.then(|| {
        "before you stop Patroni, move the clients away from Consul's DNS names: consul.register_service is not supported".to_owned()
    });
    let others = format!(
        "before you stop Patroni, replace everything else that reads its leader key in {store}, such as vip-manager, confd or a script: \
         the key disappears. See docs/from-patroni.md#other-readers-of-the-store"
    );
    dns.into_iter().chain([others]).collect()
}

fn obeyed(node: &Node, path: &str) -> Vec<String> {
    let mut found = Vec::new();
    for (name, child) in node.entries() {
        let full = keys::join(path, name);
        match keys::find(&full) {
            _ if child.is_null() => {}
            Some(key) if matches!(key.support, Support::Used | Support::OldName(_)) => found.push(full),
            Some(_) => {}
            None if path == "tags" => found.push(full),
            None => found.extend(obeyed(child, &full)),
        }
    }
    found
}

/// The text with the requested `ttl` in its line.
fn with_ttl(done: &mut Migration, text: String, root: &Node, options: &MigrationOptions) -> String {
    let Some(ttl) = options.ttl.as_deref().map(bootstrap::ttl_for_us) else {
        return text;
    };
    let line = root.at("bootstrap.dcs.ttl").and_then(|node| node.place.line);
    let Some(line) = line else {
        let section = root.at(settings::DCS);
        return section
            .and_then(|section| with_first_line(&text, section, &format!("ttl: {ttl}")))
            .unwrap_or_else(|| {
                done.to_do.push(format!(
                    "add `ttl: {ttl}` under bootstrap.dcs; the file does not set ttl there"
                ));
                text
            });
    };
    let mut changed = String::with_capacity(text.len());
    let mut found = false;
    for (number, written) in text.split_inclusive('\n').enumerate() {
        match around_ttl(written) {
            Some((before, rest)) if number + 1 == line => {
                // Keeps the rest of the line: a comment, or other keys in braces.
                let end = |c: char| c.is_whitespace() || matches!(c, ',' | '}' | '#');
                let value = rest.trim_start();
                let after = value.find(end).and_then(|at| value.get(at..)).unwrap_or_default();
                let _ = write!(changed, "{before}ttl: {ttl}{after}");
                found = true;
            }
            _ => changed.push_str(written),
        }
    }
    if !found {
        done.to_do.push(format!("line {line}: set `ttl: {ttl}`"));
    }
    changed
}

/// Adds a key, and its section if that is missing.
fn add_key(done: &mut Migration, root: &Node, key: &str, value: &str) {
    let Some((section, name)) = key.rsplit_once('.') else {
        if root.has_key(key) {
            return done.to_do.push(format!("set `{key}: {value}`"));
        }
        return done
            .text
            .insert_str(document_end(&done.text), &format!("\n{key}: {value}\n"));
    };
    if root.at(section).is_none() {
        return add_key(done, root, section, &format!("{{{name}: {value}}}"));
    }
    let node = root.at(section).filter(|node| !node.has_key(name));
    match node.and_then(|node| with_first_line(&done.text, node, &format!("{name}: {value}"))) {
        Some(text) => done.text = text,
        None => done.to_do.push(format!("set `{name}: {value}` under {section}")),
    }
}

/// The text before and after the key `ttl:` in a line, which may have other keys with that suffix, such as `maximum_ttl`.
fn around_ttl(line: &str) -> Option<(&str, &str)> {
    let is_key = |before: &str| !before.ends_with(|c: char| c.is_alphanumeric() || c == '_');
    let found = line.match_indices("ttl:").map(|(at, key)| (at, at + key.len()));
    let mut around = found.filter_map(|(at, end)| Some((line.get(..at)?, line.get(end..)?)));
    around.find(|(before, _)| is_key(before))
}

/// Inserts a key at the beginning of a section.
fn with_first_line(text: &str, section: &Node, new: &str) -> Option<String> {
    let (first, child) = section.entries().first()?;
    let is_first = |line: &&str| line.trim_start().starts_with(&format!("{first}:"));
    let lines: Vec<&str> = text.split_inclusive('\n').take(child.place.line?).collect();
    let (own, earlier) = lines.split_last()?;
    if let Some(brace) = own.find(&format!("{{{first}:")) {
        let (before, after) = text.split_at_checked(earlier.concat().len() + brace + 1)?;
        return Some(format!("{before}{new}, {after}"));
    }
    let at = lines.len() - 1 - lines.iter().rev().position(is_first)?;
    let line = lines.get(at)?;
    let indent = line.get(..line.len() - line.trim_start().len())?;
    let before: String = lines.iter().take(at).copied().collect();
    Some(format!("{before}{indent}{new}\n{}", text.get(before.len()..)?))
}

fn add_raft(done: &mut Migration, root: &Node, options: &MigrationOptions) {
    if matches!(root.at("raft").map(|node| &node.value), Some(Value::Map(_))) {
        done.to_do.push(
            "check that the `raft` section lists the nodes of this cluster, all on the same unused port"
                .to_owned(),
        );
        return;
    }
    let name = root.at("name").and_then(Node::text).unwrap_or("node1");
    let own = guess_host(root);
    let with_port = |text: &String| match units::address(text, Some(PEER_PORT)) {
        Ok((host, port)) => units::join(&host, port),
        // Reported when the whole file is checked.
        Err(_) => text.clone(),
    };
    let mut partners: Vec<String> = options.partners.iter().map(with_port).collect();
    if partners.is_empty() {
        partners = store_peers(root);
        if !partners.is_empty() {
            done.to_do.push(
                "check that raft.partner_addrs, taken from the hosts of the former DCS, lists the other nodes of this cluster".to_owned(),
            );
        }
    }
    if partners.is_empty() {
        partners = ["second-node", "third-node"]
            .map(|host| units::join(host, PEER_PORT))
            .to_vec();
        done.to_do
            .push("set raft.partner_addrs to the addresses of the other two nodes".to_owned());
    }
    let own = own.unwrap_or_else(|| {
        done.to_do
            .push("set raft.self_addr to this node's address".to_owned());
        "this-node".to_owned()
    });
    done.to_do
        .push("set raft.password to a long secret, the same on every node".to_owned());
    let section = format!(
        "raft:\n  self_addr: {}\n  partner_addrs: [{}]\n  data_dir: /var/lib/matriarch/{name}\n  password: change-me-peer-secret\n",
        units::join(&own, PEER_PORT),
        partners.join(", "),
    );
    let end = document_end(&done.text);
    let rest = done.text.split_off(end);
    let break_before = if done.text.is_empty() || done.text.ends_with('\n') {
        ""
    } else {
        "\n"
    };
    let _ = write!(
        done.text,
        "{break_before}\n# Added for Matriarch: built-in Raft replaces the external DCS.\n{section}"
    );
    done.text.push_str(&rest);
    done.added = Some(section);
}

/// Where the document ends: at the line `...`, or with the text.
fn document_end(text: &str) -> usize {
    let ends = |line: &&str| {
        let rest = line.strip_prefix("...");
        rest.is_some_and(|rest| rest.is_empty() || rest.starts_with(char::is_whitespace))
    };
    let lines = text.split_inclusive('\n').take_while(|line| !ends(line));
    lines.map(str::len).sum()
}
