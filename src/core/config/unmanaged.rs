//! The parameters that must not differ between members: those that are set outside the node file and the dynamic configuration, where a
//! difference goes unnoticed, and those that change what clients get.

use super::redaction::shown_parameter;
use super::units;
use crate::cluster::UnmanagedParameters;
use sha2::{Digest, Sha256};
use std::collections::{BTreeMap, BTreeSet};

/// Prefixes and suffixes of the parameters that describe a machine or a role, and not the service.
const LOCAL_PREFIXES: [&str; 9] = [
    "cluster_name",
    "listen_addresses",
    "matriarch.",
    "port",
    "primary_",
    "recovery_",
    "restore_command",
    "synchronous_standby_names",
    "unix_socket_",
];
const LOCAL_SUFFIXES: [&str; 4] = ["_dir", "_directory", "_file", "_filename"];
/// Begins the digest that replaces a value which may hold a secret.
const DIGEST: char = '#';

impl UnmanagedParameters {
    /// Selects the values to compare. `managed` has those of the node file and the dynamic configuration, and `visible` names the
    /// parameters that change what clients get.
    pub fn new(
        included: &BTreeMap<String, String>,
        managed: &BTreeMap<String, String>,
        altered: &BTreeMap<String, String>,
        visible: &BTreeSet<String>,
    ) -> Self {
        let is_shared = |(name, _): &(&String, &String)| !is_local(name);
        let changes =
            |(name, value): &(&String, &String)| managed.get(*name).or(included.get(*name)) != Some(value);
        let included = included.iter().filter(is_shared);
        let visible = managed
            .iter()
            .filter(is_shared)
            .filter(|(name, _)| visible.contains(*name));
        Self {
            visible: Some(
                visible
                    .map(|(name, value)| (name.clone(), comparable(name, value)))
                    .collect(),
            ),
            altered: altered
                .iter()
                .filter(is_shared)
                .filter(changes)
                .map(|(name, value)| (name.clone(), comparable(name, value)))
                .collect(),
            included: included
                .map(|(name, value)| {
                    (
                        name.clone(),
                        (!managed.contains_key(name)).then(|| comparable(name, value)),
                    )
                })
                .collect(),
        }
    }

    /// The parameters that differ, each with a description of this member's value and of the other's.
    pub fn differences<'a>(&'a self, other: &'a Self) -> impl Iterator<Item = (&'a String, [String; 2])> {
        let both = [self, other];
        // A release that does not report them leaves them unknown.
        let is_known = both.iter().all(|all| all.visible.is_some());
        let visible = both
            .iter()
            .filter_map(|all| all.visible.as_ref())
            .flat_map(BTreeMap::keys);
        let visible = if is_known {
            visible.collect()
        } else {
            BTreeSet::new()
        };
        let mut names = visible.clone();
        names.extend(
            both.iter()
                .flat_map(|all| all.altered.keys().chain(all.included.keys())),
        );
        names.into_iter().filter_map(move |name| {
            let is_managed = both.iter().all(|all| !all.altered.contains_key(name))
                && both.iter().any(|all| all.included.get(name) == Some(&None));
            let may_differ = is_managed && !visible.contains(name);
            (!may_differ && self.value(name).map(canonical) != other.value(name).map(canonical))
                .then(|| (name, both.map(|all| all.describe(name))))
        })
    }

    /// Whether they turn TLS on.
    pub fn enable_tls(&self) -> bool {
        self.value("ssl").and_then(units::boolean) == Some(true)
    }

    fn value(&self, name: &str) -> Option<&str> {
        let included = || self.included.get(name)?.as_ref();
        let value = self.altered.get(name).or_else(|| self.managed(name));
        value.or_else(included).map(String::as_str)
    }

    fn managed(&self, name: &str) -> Option<&String> {
        self.visible.as_ref()?.get(name)
    }

    fn describe(&self, name: &str) -> String {
        let place = if self.altered.contains_key(name) {
            "by ALTER SYSTEM"
        } else if self.managed(name).is_some() {
            "in the node file or the dynamic configuration"
        } else {
            "in an included file"
        };
        match self.value(name) {
            None => "not overridden".to_owned(),
            Some(value) if value.starts_with(DIGEST) => format!("set {place}"),
            Some(value) => format!("'{value}', set {place}"),
        }
    }
}

/// Whether a parameter describes a machine or a role, and not the service.
pub(super) fn is_local(name: &str) -> bool {
    LOCAL_PREFIXES.iter().any(|it| name.starts_with(it)) || LOCAL_SUFFIXES.iter().any(|it| name.ends_with(it))
}

/// One spelling for equal sizes, durations and Booleans.
fn canonical(value: &str) -> String {
    let size = || {
        units::bytes(value, 0)
            .filter(|bytes| *bytes > 0)
            .map(|bytes| format!("{bytes}B"))
    };
    let duration = || units::duration_ms(value, None).map(|ms| format!("{ms}ms"));
    let boolean = units::boolean(value).map(|is_on| is_on.to_string());
    boolean
        .or_else(size)
        .or_else(duration)
        .unwrap_or_else(|| value.to_owned())
}

fn comparable(name: &str, value: &str) -> String {
    if shown_parameter(name, value) == value {
        return value.to_owned();
    }
    let digest: String = Sha256::digest(value)
        .iter()
        .take(4)
        .map(|byte| format!("{byte:02x}"))
        .collect();
    format!("{DIGEST}{digest}")
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The settings of the included files, of the node file and of `ALTER SYSTEM`, separated by `|`.
    fn member(text: &str) -> UnmanagedParameters {
        let setting = |word: &str| {
            word.split_once('=')
                .map(|(name, value)| (name.into(), value.into()))
        };
        let places: Vec<BTreeMap<_, _>> = text
            .split('|')
            .map(|place| setting(place).into_iter().collect())
            .collect();
        UnmanagedParameters::new(
            &places[0],
            &places[1],
            &places[2],
            &["search_path".to_owned()].into(),
        )
    }

    #[test]
    fn only_differences_that_no_node_file_explains_are_found() {
        for (one, other, expected) in [
            ("||jit=off", "||", "'off', set by ALTER SYSTEM / not overridden"),
            ("||work_mem=8MB", "||work_mem=8192kB", ""),
            ("|work_mem=8MB|", "||", ""),
            ("|search_path=app|", "search_path=app||", ""),
            (
                "|search_path=app|",
                "||",
                "'app', set in the node file or the dynamic configuration / not overridden",
            ),
            ("||lock_timeout=1min", "lock_timeout=60s||", ""),
            (
                "jit=off||",
                "||",
                "'off', set in an included file / not overridden",
            ),
            (
                "|archive_command=a|archive_command=secret",
                "|archive_command=a|",
                "set by ALTER SYSTEM / not overridden",
            ),
            ("||jit=off", "jit=off||", ""),
            ("|jit=off|jit=off", "|jit=off|", ""),
            ("jit=on|jit=off|", "jit=on||", ""),
            ("||ssl_cert_file=a", "port=1||", ""),
        ] {
            let (own, others) = (member(one), member(other));
            let found: String = own
                .differences(&others)
                .map(|(_, values)| values.join(" / "))
                .collect();
            assert_eq!(found, expected, "{one} and {other}");
        }
    }
}
