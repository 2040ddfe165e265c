//! Script statements about synchronous replication.

use super::script::Scenario;
use super::script_words::{number, wal_end};
use crate::cluster::{CrossSite, Epoch, MemberName, Primacy, Promise, Quorum, Report, SyncMode, SyncProof};

/// `sync: mode=quorum quorum=1/b,c fencing=2`.
pub(super) fn apply_statement(scenario: &mut Scenario, key: &str, value: &str) {
    let settings = &mut scenario.settings;
    match key {
        "mode" => {
            settings.synchronous_mode = match value {
                "off" => SyncMode::Off,
                "on" => SyncMode::On,
                _ => SyncMode::Quorum,
            }
        }
        "remote_only" => settings.synchronous_cross_site = CrossSite::RemoteOnly,
        "prefer_remote" => settings.synchronous_cross_site = CrossSite::PreferRemote,
        "preferred" => settings.preferred_site = Some(value.to_owned()),
        "failback" => settings.failback_after_ms = number(value),
        "strict" => settings.synchronous_mode_strict = true,
        "suspended" => {
            settings.is_strict_suspended = true;
            scenario.state.config = r#"{"synchronous_mode_strict_suspended":true,"ttl":2}"#.to_owned();
        }
        "nodes" => settings.synchronous_node_count = u32::try_from(number(value)).unwrap(),
        "timeout" => settings.synchronous_standby_timeout_ms = number(value),
        "lag" => settings.maximum_lag_on_syncnode = Some(number(value)),
        "commit" => {
            let parameters = &mut settings.postgresql.parameters;
            parameters.insert("synchronous_commit".to_owned(), value.to_owned());
        }
        "fence_after" => settings.fence_after_ms = number(value),
        "quorum" => push(scenario, value),
        "priority" => {
            let (name, priority) = value.split_once('/').unwrap();
            let member = scenario.state.members.get_mut(&MemberName::from(name)).unwrap();
            member.info.tags.sync_priority = priority.parse().unwrap();
            scenario
                .heard
                .get_mut(&MemberName::from(name))
                .unwrap()
                .report
                .info = member.info.clone();
        }
        "fencing" => fence(scenario, Epoch(number(value))),
        _ => panic!("sync: {key}"),
    }
}

/// `1/b,c`, or `0/` for the primary alone, with the agreed copies.
fn push(scenario: &mut Scenario, text: &str) {
    let (count, members) = text.split_once('/').unwrap();
    let state = &mut scenario.state;
    let (primary, _) = state.primacy.last().unwrap();
    let copy = |name: &MemberName| state.members[name].info.incarnation;
    let named = members
        .split(',')
        .filter(|name| !name.is_empty())
        .map(MemberName::from);
    let quorum = Quorum {
        primary: primary.clone(),
        copy: copy(primary),
        members: named.map(|name| (name.clone(), copy(&name).unwrap())).collect(),
        count: u32::try_from(number(count)).unwrap(),
    };
    state.sync.quorums.push(quorum);
    state.sync.serial += 1;
}

fn fence(scenario: &mut Scenario, epoch: Epoch) {
    let Primacy::Held {
        member,
        epoch: last,
        origin,
        timeline,
    } = scenario.state.primacy.clone()
    else {
        panic!("nobody holds primacy");
    };
    scenario.state.primacy = Primacy::Fencing {
        member,
        last,
        epoch,
        origin,
        timeline,
    };
    scenario.state.epoch = epoch;
    scenario.held_since = scenario.now;
    scenario.last_grant = None;
}

/// `promised=2/1@0/5000100`, `synced=1/3`.
pub(super) fn set_report(report: &mut Report, key: &str, value: &str) {
    let (epoch, rest) = value.split_once('/').unwrap();
    let epoch = Epoch(number(epoch));
    match key {
        "promised" => {
            let end = wal_end(rest);
            report.promise = Some(Promise::new(epoch, end));
        }
        _ => {
            let serial = number(rest);
            report.synced = Some(SyncProof { epoch, serial });
        }
    }
}
