//! The situations of `testdata/conditions.txt`, which records what each leads to.

use super::assess;
use crate::cluster::{
    ArchiverStatus, Archiving, ClusterRole, Facts, Lsn, Measurements, Moment, Origin, Pause, PostgresReport,
    PostgresState, Primacy, Report, RepositoryStatus, RewindSource, Role, ServerMeasurements, Severity,
    StandbyCluster, SyncMode, Test, TestProblem, TestedBackup, Timeline, UpstreamReport, Usage, WalEnd,
};
use crate::fixtures::{NOW, facts, make_synchronous, name, recorded};
use std::fmt::Write;
use std::sync::Arc;

fn report(facts: &mut Facts, node: usize) -> &mut Report {
    &mut Arc::make_mut(&mut facts.members)[node].report
}

fn postgres(facts: &mut Facts, node: usize) -> &mut PostgresReport {
    report(facts, node).postgres.as_mut().unwrap()
}

fn measured(facts: &mut Facts, node: usize) -> &mut Measurements {
    Arc::make_mut(report(facts, node).monitoring.measurements.as_mut().unwrap())
}

fn server(facts: &mut Facts, node: usize) -> &mut ServerMeasurements {
    measured(facts, node).server.as_mut().unwrap()
}

fn fail(facts: &mut Facts, node: usize, test: Test, failed_ms: u64) {
    let problem = TestProblem {
        test,
        peer: None,
        detail: format!("{test:?} has a problem"),
        for_ms: 6_000,
        failed_ms,
        unnoticed_ms: 0,
        is_error: test == Test::ClientLink,
    };
    report(facts, node).self_tests.problems.push(problem);
}

fn asynchronous(facts: &mut Facts) {
    Arc::make_mut(&mut facts.settings).synchronous_mode = SyncMode::Off;
    Arc::make_mut(&mut facts.state).sync.quorums.clear();
}

fn store(facts: &mut Facts, config: &str) {
    Arc::make_mut(&mut facts.state).config = config.to_owned();
}

/// Drains the last member some minutes ago, and turns it off.
fn drain(facts: &mut Facts, minutes: u64, is_stop: bool) {
    let drain = crate::cluster::Drain {
        since_ms: facts.last_seen_s * 1_000 - minutes * 60_000,
        until_restart_of: is_stop.then(String::new),
    };
    Arc::make_mut(&mut facts.settings).drained.insert(name(2), drain);
    leave_quorum(facts, 2);
    Arc::make_mut(&mut facts.members)[2].age_ms = 60_000;
}

fn leave_quorum(facts: &mut Facts, node: usize) {
    Arc::make_mut(&mut facts.state).sync.quorums[0]
        .members
        .remove(&name(node));
}

fn become_witness(facts: &mut Facts) {
    leave_quorum(facts, 2);
    Arc::make_mut(&mut facts.state)
        .members
        .get_mut(&name(2))
        .unwrap()
        .info
        .postgres = None;
    report(facts, 2).info.postgres = None;
    report(facts, 2).postgres = None;
}

fn upstream(facts: &mut Facts) -> &mut UpstreamReport {
    become_standby_cluster(facts);
    report(facts, 0)
        .remote
        .as_mut()
        .unwrap()
        .upstream
        .as_mut()
        .unwrap()
}

fn become_standby_cluster(facts: &mut Facts) {
    asynchronous(facts);
    Arc::make_mut(&mut facts.settings).standby_cluster = Some(StandbyCluster {
        host: Some("upstream".to_owned()),
        port: 5432,
        slot: None,
        recovery: Default::default(),
        replica_methods: Vec::new(),
        synchronous: false,
    });
    if let Primacy::Held { origin, .. } = &mut Arc::make_mut(&mut facts.state).primacy {
        *origin = Origin::Standby;
    }
    Arc::make_mut(&mut facts.state).handover.role = ClusterRole::Standby;
    let upstream = UpstreamReport {
        endpoint: facts
            .settings
            .standby_cluster
            .as_ref()
            .unwrap()
            .endpoints()
            .pop()
            .unwrap(),
        system_id: postgres(facts, 1).system_id.unwrap(),
        is_primary: true,
        is_reachable: true,
        age_ms: 0,
        end: WalEnd {
            timeline: Timeline(1),
            lsn: postgres(facts, 1).received.unwrap(),
        },
        rewind: RewindSource::Ready,
    };
    report(facts, 0).remote.get_or_insert_default().upstream = Some(upstream);
    *postgres(facts, 0) = PostgresReport {
        role: Role::Replica,
        ..postgres(facts, 1).clone()
    };
    report(facts, 0).serves = false;
}

fn lack_locale(facts: &mut Facts, node: usize) {
    measured(facts, node).collations.as_mut().unwrap().unusable =
        [("shop".into(), "no locale".into())].into();
}

fn archiver(facts: &mut Facts, stalled_ms: u64, failed: Option<&str>) {
    server(facts, 0).archiver = Some(ArchiverStatus {
        pending: 3,
        stalled_ms,
        failed: failed.map(str::to_owned),
        last: None,
    });
}

/// The members' wall clocks in their last reports, in seconds.
fn clocks(facts: &mut Facts, seconds: [u64; 3]) {
    for (node, seconds) in seconds.into_iter().enumerate() {
        report(facts, node).sent_wall_ms = Some(seconds * 1_000);
    }
}

/// Daily backups and restore tests, of which the last are dated so many days from now.
fn backups(facts: &mut Facts, backup_days: i64, test_days: i64) {
    const DAY_MS: u64 = 86_400_000;
    let at = |days| 20_000_u64.saturating_add_signed(days) * DAY_MS;
    report(facts, 0).monitoring.repository = Some(Arc::new(RepositoryStatus {
        read_ms: Some(at(0)),
        last: Some(("aF".to_owned(), at(backup_days))),
        interval_ms: DAY_MS,
        test_interval_ms: DAY_MS,
        ..RepositoryStatus::default()
    }));
    Arc::make_mut(&mut facts.state).backups.tested = Some(TestedBackup {
        label: "aF".to_owned(),
        at_ms: at(test_days),
        duration_ms: 0,
    });
}

/// A description, the expected status, and the change to a sound cluster in quorum mode.
type Situation = (&'static str, Severity, fn(&mut Facts));

#[rustfmt::skip]
const SITUATIONS: &[Situation] = {
    use Severity::{Critical, Ok, Unknown, Warning};
    &[
        ("quorum mode", Ok, |_| ()),
        ("asynchronous mode", Ok, asynchronous),
        ("one synchronous standby", Ok, |f| { leave_quorum(f, 2); Arc::make_mut(&mut f.settings).synchronous_mode = SyncMode::On; }),
        ("strict mode", Ok, |f| Arc::make_mut(&mut f.settings).synchronous_mode_strict = true),
        ("a witness", Ok, become_witness),
        ("a standby cluster", Ok, become_standby_cluster),
        ("one failure of archive_command", Ok, |f| archiver(f, 2_000, Some("000000010000000000000005"))),
        ("clocks differ slightly, and a report is old", Ok, |f| {
            clocks(f, [100, 103, 94]);
            Arc::make_mut(&mut f.members)[2].age_ms = 2_500;
        }),
        ("clocks differ", Warning, |f| clocks(f, [100, 3_700, 90])),
        ("recent backups", Ok, |f| backups(f, -1, -1)),
        ("an old backup", Warning, |f| backups(f, -3, 0)),
        ("a backup is dated in the future", Warning, |f| backups(f, 365, 0)),
        ("an old restore test", Warning, |f| backups(f, 0, -3)),
        ("a restore test is dated in the future", Warning, |f| backups(f, 0, 365)),
        ("the mode is not set", Warning, |f| { asynchronous(f); store(f, "{}"); }),
        ("strict mode is not set", Warning, |f| store(f, r#"{"synchronous_mode":"quorum"}"#)),
        ("the same with a witness", Warning, |f| { become_witness(f); store(f, r#"{"synchronous_mode":"quorum"}"#); }),
        ("a witness in strict mode", Warning, |f| { become_witness(f); Arc::make_mut(&mut f.settings).synchronous_mode_strict = true; }),
        ("one machine is off", Warning, |f| { leave_quorum(f, 2); Arc::make_mut(&mut f.members)[2].age_ms = 60_000; }),
        ("a long ttl does not hide that", Warning, |f| {
            Arc::make_mut(&mut f.settings).ttl_ms = 30_000;
            Arc::make_mut(&mut f.members)[2].age_ms = 5_000;
        }),
        ("both standbys lag", Warning, |f| { asynchronous(f); postgres(f, 0).location = Some(Lsn(1 << 30)); }),
        ("both standbys sort differently", Warning, |f| {
            Arc::make_mut(&mut f.state).collation_mismatches = [1, 2].map(|n| (name(n), "libc da_DK".to_owned())).into();
        }),
        ("a stalled standby", Warning, |f| leave_quorum(f, 2)),
        ("a pause", Warning, |f| Arc::make_mut(&mut f.state).pause = Pause::On),
        ("a standby cannot load the commit hold", Warning, |f| {
            measured(f, 1).hold_error = Some("it has not been tested with PostgreSQL 20".to_owned());
        }),
        ("a role omits the commit hold", Warning, |f| {
            measured(f, 0).uncovered.get_or_insert_default().overrides = vec!["role app".to_owned()];
        }),
        ("sessions precede the commit hold", Warning, |f| {
            measured(f, 0).uncovered = Some(crate::cluster::UncoveredSessions { count: 2, pids: vec![7, 9], overrides: Vec::new() });
        }),
        ("a role does not wait", Warning, |f| server(f, 0).weak_commits = vec!["role app (local)".to_owned()]),
        ("members differ", Warning, |f| {
            postgres(f, 2).server_version = 150_017;
            for (n, digest) in ["a", "a", "other"].into_iter().enumerate() { server(f, n).hba_digest = digest.to_owned(); }
        }),
        ("a release that is too old", Critical, |f| measured(f, 2).version = "0.9.0".to_owned()),
        ("an untested version", Warning, |f| for n in 0..3 { postgres(f, n).server_version = 250_000; }),
        ("transaction IDs run out", Warning, |f| server(f, 0).xid_age = 1_200_000_000),
        ("replay is blocked", Warning, |f| server(f, 1).replay_stalled_ms = 40_000),
        ("the binary was replaced", Warning, |f| measured(f, 1).outdated = vec!["guard".to_owned(), "proxy".to_owned()]),
        ("a limit is lowered", Warning, |f| postgres(f, 0).pending_restart = vec![("max_connections".into(), "200".into(), "100".into())]),
        ("PostgreSQL was updated", Warning, |f| {
            postgres(f, 1).pending_restart = vec![("server_version".into(), "15.18".into(), "15.20".into())];
        }),
        ("PostgreSQL was removed", Critical, |f| measured(f, 1).installation.as_mut().unwrap().start_error = Some("no binaries".into())),
        ("a standby would discard WAL", Warning, |f| {
            for (n, state) in [(0, Archiving::On), (2, Archiving::Off)] { server(f, n).archiving = Some(state); }
        }),
        ("the files of a standby cannot be read", Unknown, |f| {
            server(f, 0).hba_digest = "a".into();
            server(f, 2).hba_digest.clear();
            server(f, 1).hba_digest = "a".into();
            measured(f, 2).error = Some("could not read its configuration files".into());
        }),
        ("the primary's sessions cannot be listed", Unknown, |f| {
            measured(f, 0).error = Some("could not list its sessions".into());
            measured(f, 0).error_topic = Some(crate::cluster::Topic::Durability);
        }),
        ("a standby is read-only", Warning, |f| server(f, 2).is_read_only = true),
        ("a standby lacks its pre_promote", Warning, |f| {
            measured(f, 1).installation.as_mut().unwrap().promotion_error = Some("pre_promote is missing".into());
        }),
        ("the primary discards WAL", Critical, |f| server(f, 0).archiving = Some(Archiving::Ceased)),
        ("one standby lacks a locale", Warning, |f| lack_locale(f, 1)),
        ("both standbys lack it", Warning, |f| (1..3).for_each(|n| lack_locale(f, n))),
        ("no free inodes", Critical, |f| measured(f, 2).inodes = [("/srv/pg".to_owned(), Usage { used: 9, limit: 9 })].into()),
        ("a forgotten slot", Warning, |f| server(f, 0).inactive_slot = Some(("cdc".to_owned(), 20 << 30))),
        ("a standby would not archive", Warning, |f| {
            for (n, mode) in [(0, "on"), (2, "off")] { measured(f, n).shared_settings.insert("archive_mode".into(), mode.into()); }
        }),
        ("a standby has much WAL to replay", Warning, |f| {
            let p = postgres(f, 1);
            p.received = p.replayed.map(|at| crate::cluster::Lsn(at.0 + (900 << 20)));
            p.replay_rate = Some(60 << 20);
        }),
        ("the same at an unknown rate", Warning, |f| {
            let p = postgres(f, 1);
            p.received = p.replayed.map(|at| crate::cluster::Lsn(at.0 + (900 << 20)));
        }),
        ("a delayed standby in strict mode", Warning, |f| {
            Arc::make_mut(&mut f.settings).synchronous_mode_strict = true;
            server(f, 1).delays_replay = true;
        }),
        ("a standby leader does not replay", Warning, |f| { become_standby_cluster(f); postgres(f, 0).replay_paused = true; }),
        ("the upstream server is a standby", Warning, |f| upstream(f).is_primary = false),
        ("the upstream server is silent", Critical, |f| upstream(f).age_ms = 9_000),
        ("a standby cluster lags", Warning, |f| upstream(f).end.lsn.0 += 1 << 30),
        ("a demoted cluster has no primary to follow", Critical, |f| {
            upstream(f).is_primary = false;
            Arc::make_mut(&mut f.state).handover.role = ClusterRole::Demoted;
        }),
        ("the upstream stream is stalled", Critical, |f| { become_standby_cluster(f); server(f, 0).upstream_stalled_ms = 12_000; }),
        ("the primary acknowledges alone", Critical, |f| {
            leave_quorum(f, 1);
            leave_quorum(f, 2);
            Arc::make_mut(&mut f.state).sync.quorums[0].count = 0;
        }),
        ("the synchronous standbys are not confirmed", Critical, |f| {
            Arc::make_mut(&mut f.state).sync.quorums.insert(0, crate::cluster::Quorum::only(name(0), None));
        }),
        ("a strict primary has never had a standby", Critical, |f| {
            leave_quorum(f, 1);
            leave_quorum(f, 2);
            report(f, 0).serves = false;
        }),
        ("the gate stays closed", Critical, |f| report(f, 0).serves = false),
        ("commits wait", Critical, |f| server(f, 0).commit_wait_ms = 20_000),
        ("transaction IDs have run out", Critical, |f| server(f, 0).xid_age = 2_144_483_647),
        ("the lock table is full", Critical, |f| {
            let it = measured(f, 0);
            it.server = None;
            it.is_lock_table_full = true;
            it.error = Some("out of shared memory for locks".into());
        }),
        ("no free connection", Critical, |f| server(f, 0).connections = Usage { used: 97, limit: 97 }),
        ("a full disk", Critical, |f| measured(f, 2).volumes = [("/srv/pg".to_owned(), Usage { used: 98 << 30, limit: 100 << 30 })].into()),
        ("archive_command fails", Critical, |f| archiver(f, 6_000, Some("000000010000000000000005"))),
        ("archive_command hangs", Critical, |f| archiver(f, 40_000, None)),
        ("a changed password", Critical, |f| {
            measured(f, 2).replication_errors = Some([(name(1), "password authentication failed".to_owned())].into());
        }),
        ("a standby does not respond to another", Warning, |f| {
            measured(f, 2).replication_errors = Some([(name(1), "timeout expired".to_owned())].into());
            measured(f, 2).peer_errors.unanswered = [name(1)].into();
        }),
        ("a rewind would fail", Warning, |f| measured(f, 2).peer_errors.rewind = [(name(1), "permission denied".to_owned())].into()),
        ("a proxy could not use a standby", Warning, |f| measured(f, 2).peer_errors.proxy = [(name(1), "wrong name".to_owned())].into()),
        ("a node file is invalid", Critical, |f| measured(f, 2).daemon_error = Some("line 1: invalid YAML".to_owned())),
        ("a standby lacks a preloaded library", Warning, |f| {
            for (n, library) in ["pg_cron", "pg_cron", "other"].into_iter().enumerate() { server(f, n).preloaded = Some([library.into()].into()); }
        }),
        ("a standby's data is damaged", Warning, |f| measured(f, 1).scrub.get_or_insert_default().damage = Some("base/5/16384".to_owned())),
        ("the primary's data is damaged", Critical, |f| measured(f, 0).scrub.get_or_insert_default().damage = Some("base/5/16384".to_owned())),
        ("data without checksums", Ok, |f| measured(f, 1).scrub.get_or_insert_default().obstacle = Some("no data checksums".to_owned())),
        ("in strict mode, a standby whose replay is paused would not follow a new primary", Warning, |f| {
            Arc::make_mut(&mut f.settings).synchronous_mode_strict = true;
            postgres(f, 2).replay_paused = true;
        }),
        ("a drained member is off", Ok, |f| drain(f, 59, false)),
        ("a drain is forgotten", Warning, |f| drain(f, 60, false)),
        ("a machine reboots", Ok, |f| drain(f, 14, true)),
        ("it does not return", Warning, |f| drain(f, 15, true)),
        ("another member fails during a drain", Warning, |f| {
            drain(f, 1, false);
            postgres(f, 1).state = PostgresState::Crashed;
        }),
        ("a standby without a carrier does not reach the virtual IP", Warning, |f| {
            for n in 0..3 { report(f, n).monitoring.vip = Some(([10, 0, 0, 9].into(), n == 0)); }
            measured(f, 2).vip_failure = Some(crate::cluster::VipFailure { holder: name(0), ports: [5432].into(), ..Default::default() });
            fail(f, 2, Test::ClientLink, 6_000);
        }),
        ("one standby does not reach the virtual IP", Warning, |f| {
            for n in 0..3 { report(f, n).monitoring.vip = Some(([10, 0, 0, 9].into(), n == 0)); }
            measured(f, 2).vip_failure = Some(crate::cluster::VipFailure { holder: name(0), ports: [5432].into(), ..Default::default() });
        }),
        ("the other standby has never reached it", Critical, |f| {
            for n in 0..3 { report(f, n).monitoring.vip = Some(([10, 0, 0, 9].into(), n == 0)); }
            measured(f, 1).has_never_reached_vip = true;
            measured(f, 2).vip_failure = Some(crate::cluster::VipFailure { holder: name(0), ports: [5432].into(), ..Default::default() });
        }),
        ("a key of the node file awaits a restart", Warning, |f| measured(f, 2).pending_keys = vec!["vip".to_owned()]),
        ("the primary's disk hangs", Critical, |f| fail(f, 0, Test::DataDisk, 6_000)),
        ("the primary's disk is slow", Warning, |f| fail(f, 0, Test::DataDisk, 0)),
        ("a standby's Raft disk fails", Warning, |f| fail(f, 2, Test::RaftDisk, 6_000)),
        ("the primary starts no sessions", Critical, |f| fail(f, 0, Test::Login, 6_000)),
        ("a standby has no client link", Warning, |f| fail(f, 2, Test::ClientLink, 6_000)),
        ("a standby does not reach the primary", Warning, |f| fail(f, 2, Test::ReplicationLink, 6_000)),
        ("no member has the virtual IP", Critical, |f| report(f, 0).monitoring.vip = Some(([10, 0, 0, 9].into(), false))),
        ("the standbys do not reach the virtual IP", Critical, |f| {
            report(f, 0).monitoring.vip = Some(([10, 0, 0, 9].into(), true));
            let failure = crate::cluster::VipFailure { holder: "node0".into(), ports: [5432].into(), ..Default::default() };
            (1..3).for_each(|n| measured(f, n).vip_failure = Some(failure.clone()));
        }),
        ("a standby accepts no connections on its Raft port", Warning, |f| {
            (0..2).for_each(|n| report(f, n).late_responses = [(12, u32::MAX)].into());
        }),
        ("the checkpointer is suspended", Warning, |f| measured(f, 0).suspended = vec!["checkpointer (PID 7)".to_owned()]),
        ("a standby cluster does not stream", Critical, |f| { become_standby_cluster(f); postgres(f, 0).replication_state = None; }),
        ("no majority", Critical, |f| {
            f.last_seen = Moment(NOW.0 - 60_000);
            f.raft.silent_voters = vec!["node0".into(), "node2".into()];
        }),
        ("no contact with the leader", Unknown, |f| f.last_seen = Moment(NOW.0 - 60_000)),
        ("no measurements", Unknown, |f| report(f, 2).monitoring.measurements = None),
        ("logins were not tested", Unknown, |f| measured(f, 2).replication_errors = None),
    ]
};

#[test]
fn a_question_that_could_not_be_checked_is_not_answered_with_ok() {
    let mut facts = facts(1);
    make_synchronous(&mut facts, SyncMode::Quorum);
    postgres(&mut facts, 0).state = PostgresState::Stopped;
    assert_eq!(assess(&facts, NOW).durability.status, Severity::Unknown);

    facts.last_seen = Moment(NOW.0 - 60_000);
    facts.raft.silent_voters = vec!["node0".into(), "node2".into()];
    let health = assess(&facts, NOW);
    for answer in [
        health.writes,
        health.failover,
        health.durability,
        health.resources,
    ] {
        assert_ne!(answer.status, Severity::Ok);
    }
}

#[test]
fn asynchronous_mode_is_not_called_durable_even_if_it_was_chosen() {
    let mut facts = facts(1);
    make_synchronous(&mut facts, SyncMode::Quorum);
    assert_eq!(assess(&facts, NOW).durability.status, Severity::Ok);
    asynchronous(&mut facts);
    let health = assess(&facts, NOW);
    assert_eq!(
        (health.status, health.durability.status),
        (Severity::Ok, Severity::Warning)
    );
}

#[test]
fn situations() {
    let mut text = String::new();
    for (what, expected, change) in SITUATIONS {
        let mut facts = facts(1);
        make_synchronous(&mut facts, SyncMode::Quorum);
        change(&mut facts);
        let health = assess(&facts, NOW);
        assert_eq!(health.status, *expected, "{what}: {:?}", health.conditions);
        writeln!(
            text,
            "# {what}: {}; {}",
            health.status.as_str(),
            health.failover.summary
        )
        .unwrap();
        for condition in &health.conditions {
            writeln!(
                text,
                "{} [{}] {condition}",
                condition.severity.as_str(),
                condition.code.as_str()
            )
            .unwrap();
        }
    }
    recorded("health/testdata/conditions.txt", &text);
}

#[test]
fn a_code_of_a_newer_version_keeps_its_severity() {
    let text = r#"{"code": "invented", "severity": "critical", "member": null, "message": "m", "hint": "h"}"#;
    let mut facts = facts(1);
    report(&mut facts, 2)
        .monitoring
        .conditions
        .push(serde_json::from_str(text).unwrap());
    assert_eq!(assess(&facts, NOW).status, Severity::Critical);
}
