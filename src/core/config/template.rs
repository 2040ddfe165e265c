//! Derives the node file of a new member from that of an existing one. Comments and all other settings are preserved.

use super::value::{Node, Place};
use super::{Problem, sources, units};
use std::collections::BTreeMap;
use std::path::Path;

/// The keys whose value may begin with the node's host.
const HOST_KEYS: &str = "raft.self_addr raft.bind_addr restapi.listen restapi.connect_address postgresql.listen \
                         postgresql.connect_address postgresql.proxy_address proxy.listen proxy.rw proxy.ro";
/// The keys whose value may end with the node's name.
const NAME_KEYS: &str =
    "name raft.data_dir postgresql.data_dir postgresql.config_dir postgresql.pgpass log.dir";

/// A node file of any machine. The files that it names are not read.
pub struct NodeTemplate {
    text: String,
    root: Node,
    source: Place,
    /// The name of the cluster.
    pub scope: String,
    /// The name of the node.
    pub name: String,
    /// The host of `raft.self_addr`.
    pub host: String,
}

impl NodeTemplate {
    /// Parses the text of the file `path`.
    ///
    /// # Errors
    /// It is not YAML, or does not identify a node.
    pub fn parse(path: &Path, text: &str) -> Result<Self, Vec<Problem>> {
        let root = sources::parsed(path, text, &BTreeMap::new())?.root;
        let source = Place::of(path.display());
        let required = |key: &str| {
            root.at(key)
                .and_then(Node::text)
                .map(str::to_owned)
                .ok_or_else(|| vec![source.problem(key, "is missing")])
        };
        let scope = required("scope")?;
        let name = required("name")?;
        let address = units::address(&required("raft.self_addr")?, Some(super::PEER_PORT));
        let (host, _) = address.map_err(|why| vec![source.problem("raft.self_addr", why.to_string())])?;
        Ok(Self {
            text: text.to_owned(),
            root,
            source,
            scope,
            name,
            host,
        })
    }

    /// The texts of a scalar or a list.
    pub fn values(&self, key: &str) -> Vec<&str> {
        self.root
            .at(key)
            .map_or(&[][..], Node::items)
            .iter()
            .filter_map(Node::text)
            .collect()
    }

    /// Whether the file sets this key.
    pub fn has(&self, key: &str) -> bool {
        self.root.at(key).is_some()
    }

    /// Whether the file sets this key to true.
    pub fn is_true(&self, key: &str) -> bool {
        self.root.at(key).is_some_and(|node| node.json() == true)
    }

    /// The text for another node, which has this one among its partners.
    ///
    /// # Errors
    /// The file names a second address of its machine, or its layout is too unusual to be edited.
    pub fn derive(&self, name: &str, host: &str) -> Result<String, Vec<Problem>> {
        let refuse = |key: &str, why: &str| {
            vec![self.source.problem(
                key,
                format!("{why}. Hint: use a copy of this file in which this is corrected, then edit the generated file"),
            )]
        };
        let mut lines: Vec<String> = self.text.lines().map(str::to_owned).collect();
        let mut expected = self.root.clone();
        for key in HOST_KEYS.split_whitespace().chain(NAME_KEYS.split(' ')) {
            let Some((node, old)) = self.root.at(key).and_then(|node| Some((node, node.text()?))) else {
                continue;
            };
            let new = if NAME_KEYS.split(' ').any(|other| other == key) {
                old.strip_suffix(&self.name)
                    .map_or(old.to_owned(), |prefix| format!("{prefix}{name}"))
            } else {
                self
                    .with_host(old, host)
                    .ok_or_else(|| refuse(key, "names a different host than raft.self_addr, so it cannot be adapted for the new node"))?
            };
            replace_in_line(&mut lines, node, &new);
            expected.set(key, node.place.scalar(new, node.is_plain()));
        }
        let key = "raft.partner_addrs";
        let own = self.values("raft.self_addr").concat();
        let first = self.root.at(key).map(|list| list.items().first().unwrap_or(list));
        if let Some(line) = first.and_then(|first| lines.get_mut(first.place.line?.checked_sub(1)?)) {
            *line = match line
                .split_once("- ")
                .filter(|(indent, _)| indent.trim().is_empty())
            {
                Some((indent, _)) => format!("{indent}- '{own}'\n{line}"),
                None => line.replacen('[', &format!("['{own}', "), 1).replace(", ]", "]"),
            };
        }
        let partners: Vec<&str> = [own.as_str()].into_iter().chain(self.values(key)).collect();
        expected.set(key, Node::from_json(&partners.into(), &self.source));
        if let Some(title) = lines.first_mut().filter(|line| line.starts_with('#')) {
            *title = title.replacen(&format!("Node {} ", self.name), &format!("Node {name} "), 1);
        }
        let text = lines.join("\n") + "\n";
        match Self::parse(Path::new(""), &text) {
            Ok(result) if result.root.json() == expected.json() => Ok(text),
            _ => Err(refuse(
                "",
                "could not be adapted for the new node, because its addresses are not written as `matriarch init` writes them",
            )),
        }
    }

    /// The text with these values of existing keys; `None` if one is not written in a plain way.
    pub fn with_values(&self, values: &BTreeMap<String, &str>) -> Option<String> {
        let mut lines: Vec<String> = self.text.split_inclusive('\n').map(str::to_owned).collect();
        let mut expected = self.root.clone();
        for (key, new) in values {
            let node = self.root.at(key)?;
            replace_in_line(&mut lines, node, new)?;
            expected.set(key, node.place.scalar((*new).to_owned(), node.is_plain()));
        }
        let text = lines.concat();
        (Self::parse(Path::new(""), &text).ok()?.root.json() == expected.json()).then_some(text)
    }

    /// An address of this node with another host; `None` if it names a host that cannot be replaced.
    fn with_host(&self, address: &str, host: &str) -> Option<String> {
        if address == self.host {
            return Some(host.to_owned());
        }
        match units::address(address, Some(0)) {
            Ok((old, port)) if old == self.host => Some(units::join(host, port)),
            Ok((old, _))
                if !units::is_wildcard(&old) && !units::is_loopback(&old) && old.parse::<u16>().is_err() =>
            {
                None
            }
            _ => Some(address.to_owned()),
        }
    }
}

/// Replaces the text of a scalar, where it is last on its line but for a comment.
fn replace_in_line(lines: &mut [String], node: &Node, new: &str) -> Option<()> {
    let (old, line) = (node.text()?, lines.get_mut(node.place.line?.checked_sub(1)?)?);
    let at = line.split(" #").next()?.rfind(old)?;
    line.replace_range(at..at + old.len(), new);
    Some(())
}

#[cfg(test)]
mod tests {
    use super::*;

    const FILE: &str = "# Node db of c\nscope: c\nname: db  # db\nraft:\n  self_addr: db:2222\n  partner_addrs:\n  - a:2222\n  \
        data_dir: /raft/db\n  password: 0123-db\nrestapi: {listen: '0.0.0.0:8008', connect_address: 'db:8008'}\nproxy:\n  rw: 5000\n";

    fn derive(text: &str) -> Result<String, Vec<Problem>> {
        NodeTemplate::parse(Path::new("f"), text)?.derive("new", "10.0.0.4")
    }

    #[test]
    fn only_names_and_addresses_change() {
        let expected = "# Node new of c\nscope: c\nname: new  # db\nraft:\n  self_addr: 10.0.0.4:2222\n  partner_addrs:\n  - 'db:2222'\n  \
            - a:2222\n  data_dir: /raft/new\n  password: 0123-db\nrestapi: {listen: '0.0.0.0:8008', connect_address: '10.0.0.4:8008'}\n\
            proxy:\n  rw: 5000\n";
        assert_eq!(derive(FILE).unwrap(), expected);
        assert!(
            derive(&FILE.replace("\n  - a:2222", " []"))
                .unwrap()
                .contains("partner_addrs: ['db:2222']\n")
        );
    }

    #[test]
    fn a_file_that_cannot_be_adapted_is_refused() {
        assert!(derive(&FILE.replace("'db:8008'", "'192.168.0.1:8008'")).is_err());
        assert!(derive(&FILE.replace("\n  - a:2222", " a:2222,b:2222")).is_err());
    }
}
