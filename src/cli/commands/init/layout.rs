//! The sites and the witnesses of the nodes that `init` generates.

use super::{Member, is_plain};
use crate::cli::{CliError, refused};
use clap::Args;
use matriarch_core::cluster::Failure;
use std::collections::BTreeSet;

#[derive(Args, Debug, Default, PartialEq)]
#[command(next_help_heading = "Options for several sites")]
pub(super) struct Layout {
    /// Site of these nodes, such as dc1=a1,a2; repeat it for each site. Commits then wait for a standby at another site
    #[arg(long, value_name = "SITE=NODE,...", value_parser = parse_site, conflicts_with_all = ["renew", "is_move"])]
    site: Vec<(String, Vec<String>)>,
    /// Node that votes but runs no PostgreSQL
    #[arg(long, value_name = "NODE", conflicts_with_all = ["renew", "is_move"])]
    witness: Vec<String>,
}

impl Layout {
    /// Checks that the options name these nodes, and that each has one site or none has any. `needs_site`: the cluster has sites.
    pub(super) fn check(&self, nodes: &[Member], needs_site: bool) -> Result<(), CliError> {
        let placed = || self.site.iter().flat_map(|(_, names)| names);
        if let Some(name) = placed()
            .chain(&self.witness)
            .find(|name| nodes.iter().all(|node| node.name != **name))
        {
            return Err(refused!(
                "no new node is named {name}. Hint: name the nodes, as in {name}=10.0.0.11"
            ));
        }
        if !needs_site && self.site.is_empty() {
            return Ok(());
        }
        let misplaced = nodes
            .iter()
            .find(|node| placed().filter(|name| **name == node.name).count() != 1);
        match misplaced {
            Some(Member { name, .. }) => Err(refused!(
                "node {name} must be at exactly one site. Hint: specify --site SITE={name} once"
            )),
            None => Ok(()),
        }
    }

    pub(super) fn is_witness(&self, node: &Member) -> bool {
        self.witness.contains(&node.name)
    }

    fn site_of(&self, node: &Member) -> Option<&str> {
        self.site
            .iter()
            .find(|(_, names)| names.contains(&node.name))
            .map(|(site, _)| site.as_str())
    }

    /// How many of these nodes have data.
    pub(super) fn data_nodes(&self, nodes: &[Member]) -> usize {
        nodes.iter().filter(|node| !self.is_witness(node)).count()
    }

    /// At how many sites they are.
    pub(super) fn data_sites(&self, nodes: &[Member]) -> usize {
        let with_data = nodes.iter().filter(|node| !self.is_witness(node));
        with_data
            .filter_map(|node| self.site_of(node))
            .collect::<BTreeSet<_>>()
            .len()
    }

    /// A warning for each site without which these nodes have no majority, or no data.
    pub(super) fn warnings(&self, nodes: &[Member]) -> Vec<String> {
        let sites: BTreeSet<_> = nodes.iter().filter_map(|node| self.site_of(node)).collect();
        let warning = |site: &str| {
            let others = || nodes.iter().filter(|node| self.site_of(node) != Some(site));
            let (part, hint) = if others().all(|node| self.is_witness(node)) {
                ("all nodes with data", "add a node with data at another site")
            } else if 2 * others().count() <= nodes.len() {
                (
                    "half of the votes or more",
                    "use three sites, each with less than half of the nodes; a witness is enough at one",
                )
            } else {
                return None;
            };
            Some(format!(
                "warning: the cluster cannot survive the loss of site {site}, which has {part}. Hint: {hint}"
            ))
        };
        sites.into_iter().filter_map(warning).collect()
    }

    /// Sets the site in a node file in block style, and removes the sections that a witness does not have, with their comments.
    pub(super) fn apply(&self, node: &Member, text: &str) -> String {
        const WITH_DATA: [&str; 7] = [
            "backup",
            "bootstrap",
            "notify",
            "postgresql",
            "proxy",
            "vip",
            "watchdog",
        ];
        let mut result = String::new();
        let mut comments = String::new();
        let mut keeps = true;
        for line in text.split_inclusive('\n') {
            comments += line;
            if line.starts_with(['#', '\n']) {
                continue;
            }
            let key = line
                .split_once(':')
                .map(|(key, _)| key)
                .filter(|key| !key.starts_with(' '));
            keeps = key.map_or(keeps, |key| {
                key != "site" && !(self.is_witness(node) && WITH_DATA.contains(&key))
            });
            result.extend(keeps.then_some(std::mem::take(&mut comments)));
            if key == Some("name")
                && let Some(site) = self.site_of(node)
            {
                result += &format!("site: '{site}'\n");
            }
        }
        result + &comments
    }
}

fn parse_site(text: &str) -> Result<(String, Vec<String>), Failure> {
    match text.split_once('=') {
        Some((site, names)) if is_plain(site, &['-', '_', '.']) && !names.is_empty() => {
            Ok((site.to_owned(), names.split(',').map(str::to_owned).collect()))
        }
        _ => Err(Failure::permanent(
            "expected a site and the names of its nodes, such as dc1=a1,a2",
        )),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_site_that_the_cluster_cannot_lose_causes_a_warning() {
        for (sites, count) in [
            ("a=a1,a2 b=b1,b2 c=w", 0),
            ("a=a1 b=b1 c=c1", 0),
            ("a=a1,a2 b=b1", 1),
            ("a=a1,a2 b=b1,b2", 2),
            ("a=a1 b=w c=x", 1),
        ] {
            let layout = Layout {
                site: sites.split(' ').map(|site| parse_site(site).unwrap()).collect(),
                witness: vec!["w".to_owned(), "x".to_owned()],
            };
            let member = |name: &String| Member {
                name: name.clone(),
                host: name.clone(),
            };
            let nodes: Vec<_> = layout
                .site
                .iter()
                .flat_map(|(_, names)| names)
                .map(member)
                .collect();
            assert_eq!(layout.warnings(&nodes).len(), count, "{sites}");
        }
    }
}
