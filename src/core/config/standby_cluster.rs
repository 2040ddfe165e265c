//! Reads `standby_cluster`: the primary of another cluster that this one follows as a whole.

use super::keys::POSTGRES_PORT;
use super::reader::Reader;
use super::units;
use crate::cluster::StandbyCluster;
use std::collections::BTreeMap;

const AT: &str = "bootstrap.dcs.standby_cluster";
/// Recovery parameters of the standby leader.
const RECOVERY: [&str; 3] = [
    "restore_command",
    "archive_cleanup_command",
    "recovery_min_apply_delay",
];

/// The other cluster. As in Patroni, any of host, port and `restore_command` makes this a standby cluster.
pub(super) fn standby_cluster(reader: &mut Reader) -> Option<StandbyCluster> {
    let host = reader.nonblank(&format!("{AT}.host"));
    let port = reader.nonblank(&format!("{AT}.port"));
    let slot = reader.text(&format!("{AT}.primary_slot_name"));
    let mut recovery = BTreeMap::new();
    for name in RECOVERY {
        if let Some(value) = reader
            .text(&format!("{AT}.{name}"))
            .filter(|value| !value.is_empty())
        {
            recovery.insert(name.to_owned(), value);
        }
    }
    let replica_methods = reader.words(&format!("{AT}.create_replica_methods"));
    if host.is_none() && port.is_none() && !recovery.contains_key("restore_command") {
        return None;
    }
    let parsed = port
        .as_ref()
        .map(|port| port.trim().parse().ok().filter(|port| *port > 0));
    if parsed == Some(None) {
        reader.problem(
            &format!("{AT}.port"),
            "is not a valid port. Hint: specify a single port number for all hosts, such as 5432",
        );
    }
    let is_valid = |slot: &String| {
        slot.len() < 64
            && slot
                .bytes()
                .all(|byte| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'_'))
    };
    if !slot.as_ref().is_none_or(is_valid) {
        reader.problem(
            &format!("{AT}.primary_slot_name"),
            "is not a valid slot name. Hint: use at most 63 lower case letters, digits and underscores",
        );
    }
    // Without a host, a port alone means this machine.
    let host = host.or_else(|| port.as_ref().map(|_| "localhost".to_owned()));
    if host.as_deref().is_some_and(units::is_wildcard) {
        reader.problem(
            &format!("{AT}.host"),
            "cannot be a wildcard address. Hint: use the address of the remote primary",
        );
    }
    Some(StandbyCluster {
        host,
        port: parsed.flatten().unwrap_or(POSTGRES_PORT),
        slot: slot.filter(|slot| !slot.is_empty()),
        recovery,
        replica_methods,
        synchronous: false,
    })
}

#[cfg(test)]
mod tests {
    use super::super::settings::settings;
    use crate::cluster::SyncMode;

    #[test]
    fn the_standby_cluster_section_is_parsed() {
        let json = r#"{"synchronous_mode": true, "standby_cluster": {"host": "10.1.0.1,10.1.0.2", "primary_slot_name": "far",
            "restore_command": "cp /a/%f %p", "create_replica_methods": ["backup", "basebackup"]}}"#;
        let found = settings(json).unwrap();
        assert_eq!(
            found.synchronous_mode,
            SyncMode::Off,
            "commits are made elsewhere"
        );
        let standby = found.standby_cluster.unwrap();
        assert_eq!((standby.port, standby.slot.as_deref()), (5432, Some("far")));
        assert_eq!(standby.recovery["restore_command"], "cp /a/%f %p");
        assert!(standby.synchronous);
        assert_eq!(standby.replica_methods, ["backup", "basebackup"]);
        for none in [
            "null",
            "{}",
            r#"{"host": null, "port": null, "primary_slot_name": "x"}"#,
        ] {
            let found = settings(&format!(r#"{{"standby_cluster": {none}}}"#)).unwrap();
            assert_eq!(found.standby_cluster, None, "{none}");
        }
        assert!(settings(r#"{"standby_cluster": {"host": "a", "primary_slot_name": "Bad name"}}"#).is_err());
        let why = settings(r#"{"standby_cluster": {"host": "a", "port": "x"}}"#).unwrap_err();
        assert!(
            why[0]
                .to_string()
                .contains("standby_cluster.port: is not a valid port"),
            "{why:?}"
        );
    }
}
