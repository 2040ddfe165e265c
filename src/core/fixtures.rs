//! A cluster of three nodes for tests: node0 is the primary, node1 and node2 stream from it without lag.

use matriarch_core::cluster::{
    AgedReport, Endpoint, Epoch, EpochClaim, Event, Facts, Fitness, GuardStatus, Incarnation, LeaderStatus,
    LeaseStatus, LocalObservations, Lsn, Measurements, Member, MemberInfo, MemberName, Moment, Monitoring,
    Origin, PostgresReport, PostgresState, Primacy, Procedure, Promotion, Quorum, RaftStatus, RehearsalTimes,
    Report, Revision, Role, ServerMeasurements, Settings, State, SyncMode, Tags, Timeline, Upgrade,
    UpgradePhase, Usage, WalSender, Work,
};
use std::path::Path;
use std::sync::Arc;

/// The time at which the tests query the facts.
pub(crate) const NOW: Moment = Moment(100_000);
const AT: Lsn = Lsn(83_886_176);
const TAGS: [&str; 3] = [
    r#"{"zone": "z0", "num": 1.4}"#,
    r#"{"clonefrom": true, "zone": "z1", "num": 1.4}"#,
    r#"{"zone": "z2", "num": 1.4}"#,
];
const STARTED: [&str; 3] = ["13.370277", "16.753995", "16.801222"];

/// The facts known to node number `node`.
pub(crate) fn facts(node: usize) -> Facts {
    let reports: Vec<Report> = (0..3).map(report).collect();
    Facts {
        me: name(node),
        scope: "demo".into(),
        state: Arc::new(state()),
        settings: Arc::new(Settings::default()),
        report: Arc::new(report(node)),
        members: Arc::new(
            reports
                .into_iter()
                .map(|report| AgedReport { report, age_ms: 50 })
                .collect(),
        ),
        members_at: Moment(NOW.0 - 100),
        failsafe: false,
        lease: LeaseStatus {
            epoch: Epoch(1),
            until: if node == 0 { NOW.plus(1_734) } else { Moment(0) },
        },
        writer_lease: LeaseStatus {
            epoch: Epoch(1),
            until: NOW.plus(1_500),
        },
        gate_open: node == 0,
        raft: RaftStatus {
            id: 11,
            leader: Some(name(1)),
            leading: node == 1,
            term: 4,
            last_log: 17,
            applied: 17,
            voters: (0..3).map(|n| format!("127.0.0.1:222{n}")).collect(),
            voter_ids: (10..13).collect(),
            learner_ids: Vec::new(),
            silent_voters: Vec::new(),
        },
        walsenders: if node == 0 {
            vec![walsender(1), walsender(2)]
        } else {
            Vec::new()
        },
        latest_end: (node != 0).then_some(AT),
        leader_status: Some(leader_status()),
        last_seen_s: 1_795_228_888,
        last_seen: Moment(NOW.0 - 120),
        loop_at: Moment(NOW.0 - 80),
        begun: Moment(0),
        vitals: LocalObservations {
            guard: Some(GuardStatus {
                connected: true,
                ..GuardStatus::default()
            }),
            gap_ms: None,
            proxy: None,
        },
        certificates: Vec::new(),
        authority: None,
    }
}

/// The replicated state.
pub(crate) fn state() -> State {
    State {
        revision: Revision(9),
        system_id: Some(7_710_449_293_417_045_261),
        members: (0..3)
            .map(|node| {
                (
                    name(node),
                    Member {
                        info: info(node),
                        fitness: Fitness::Fit,
                    },
                )
            })
            .collect(),
        primacy: Primacy::Held {
            member: name(0),
            epoch: Epoch(1),
            origin: Origin::Bootstrap,
            timeline: Some(Timeline(1)),
        },
        epoch: Epoch(1),
        first: Some(Timeline(1)),
        reserved: Timeline(1),
        events: vec![Event {
            revision: 4,
            epoch: Epoch(1),
            member: Some(name(0)),
            rule: "bootstrap".into(),
            reason: "all members are empty, node0 has the first name".into(),
            at_ms: 1_795_228_870_000,
            change: None,
        }],
        config: r#"{"ttl":20,"loop_wait":2,"synchronous_mode":false,"postgresql":{"parameters":{"max_connections":100}}}"#.into(),
        ttl_ms: 2_000,
        wait_ttl_ms: 2_000,
        ..State::default()
    }
}

/// A promotion of node1.
pub(crate) fn promotion() -> Promotion {
    Promotion {
        timeline: Timeline(2),
        parent: Timeline(1),
        switch: Lsn(83_886_880),
        member: name(1),
        incarnation: None,
        epoch: Epoch(2),
        rule: "holder-gone".into(),
        at_ms: 1_795_228_944_394,
    }
}

/// Makes commits wait for one of node1 and node2 (`Quorum`), or for node1 (`On`).
pub(crate) fn make_synchronous(facts: &mut Facts, mode: SyncMode) {
    let copy = |node: usize| Incarnation(node as u64 + 100);
    Arc::make_mut(&mut facts.settings).synchronous_mode = mode;
    let state = Arc::make_mut(&mut facts.state);
    state.config = r#"{"synchronous_mode":true,"synchronous_mode_strict":false}"#.into();
    for (node, member) in state.members.values_mut().enumerate() {
        member.info.incarnation = Some(copy(node));
    }
    for (node, seen) in Arc::make_mut(&mut facts.members).iter_mut().enumerate() {
        seen.report.info.incarnation = Some(copy(node));
    }
    let me = state.members.get(&facts.me).map(|member| member.info.clone());
    Arc::make_mut(&mut facts.report).info.incarnation = me.and_then(|info| info.incarnation);
    let members = if mode == SyncMode::On { 1..2 } else { 1..3 };
    state.sync.quorums = vec![Quorum {
        primary: name(0),
        copy: Some(copy(0)),
        members: members.map(|node| (name(node), copy(node))).collect(),
        count: 1,
    }];
    for sender in &mut facts.walsenders {
        let counts = state.sync.quorums[0]
            .members
            .contains_key(&sender.application_name.as_str().into());
        sender.sync_state = match mode {
            SyncMode::Quorum if counts => "quorum",
            SyncMode::On if counts => "sync",
            _ => "async",
        }
        .into();
        sender.sync_priority = i32::from(counts);
    }
}

/// Adds a witness.
pub(crate) fn add_witness(facts: &mut Facts) {
    let mut witness = info(2);
    witness.name = "witness".into();
    witness.postgres = None;
    let state = Arc::make_mut(&mut facts.state);
    state.members.insert(
        witness.name.clone(),
        Member {
            info: witness.clone(),
            fitness: Fitness::Fit,
        },
    );
    let report = Report {
        info: witness,
        postgres: None,
        ..report(2)
    };
    Arc::make_mut(&mut facts.members).push(AgedReport { report, age_ms: 40 });
}

pub(crate) fn name(node: usize) -> MemberName {
    MemberName(format!("node{node}"))
}

fn info(node: usize) -> MemberInfo {
    let tags = Tags {
        clonefrom: node == 1,
        shown: TAGS[node].into(),
        ..Tags::default()
    };
    let number = u16::try_from(node).unwrap();
    MemberInfo {
        name: name(node),
        raft_id: u64::from(number) + 10,
        raft_addr: format!("127.0.0.1:222{node}"),
        api_url: format!("http://127.0.0.1:{}/patroni", 8108 + number),
        postgres: Some(Endpoint {
            host: "127.0.0.1".into(),
            port: 5461 + number,
        }),
        tags,
        incarnation: None,
        level: 1,
        found_data: false,
        pooler: None,
        site: None,
    }
}

fn report(node: usize) -> Report {
    let standby = node != 0;
    let postgres = PostgresReport {
        state: PostgresState::Running,
        role: if standby { Role::Replica } else { Role::Primary },
        server_version: 150_018,
        postmaster_start_time: Some(format!("2026-11-21 02:41:{}+00:00", STARTED[node])),
        system_id: Some(7_710_449_293_417_045_261),
        timeline: Some(Timeline(1)),
        location: (!standby).then_some(AT),
        received: standby.then_some(AT),
        replayed: standby.then_some(AT),
        replication_state: standby.then(|| "streaming".into()),
        streamed_in: standby.then_some(Epoch(1)),
        ..PostgresReport::default()
    };
    Report {
        sent_at: Moment(NOW.0 - 150),
        epoch_claim: if standby {
            EpochClaim::None
        } else {
            EpochClaim::Holding { epoch: Epoch(1) }
        },
        postgres: Some(postgres),
        run: 7,
        revision: Revision(9),
        serves: node == 0,
        monitoring: Monitoring {
            measurements: Some(Arc::new(measurements())),
            ..Monitoring::default()
        },
        self_tests: Default::default(),
        ..Report::first(info(node))
    }
}

fn measurements() -> Measurements {
    let at = Some(Moment(NOW.0 - 5_000));
    let server = ServerMeasurements {
        connections: Usage { used: 12, limit: 97 },
        ..ServerMeasurements::default()
    };
    Measurements {
        installation: Some(Default::default()),
        version: "0.10.0".to_owned(),
        volumes: [(
            "/srv/pg".to_owned(),
            Usage {
                used: 40 << 30,
                limit: 100 << 30,
            },
        )]
        .into(),
        server: Some(server),
        collations: Some(Default::default()),
        replication_errors: Some(Default::default()),
        rehearsed: RehearsalTimes {
            pages: None,
            daemon: at,
            server: at,
            files: at,
            databases: at,
            connections: at,
        },
        ..Measurements::default()
    }
}

fn leader_status() -> LeaderStatus {
    LeaderStatus {
        procedures: Default::default(),
        rule: "primary-running".into(),
        reason: "node0 is renewing its lease".into(),
        candidates: vec![
            (name(0), Some("it is the primary".into())),
            (name(1), None),
            (name(2), Some("it is 3 MB behind".into())),
        ],
    }
}

fn walsender(node: usize) -> WalSender {
    WalSender {
        flushed: Some(AT),
        replayed: Some(AT),
        usename: "replicator".into(),
        application_name: name(node).0,
        client_addr: Some("127.0.0.1".into()),
        state: "streaming".into(),
        sync_state: "async".into(),
        sync_priority: 0,
    }
}

/// The report of the local PostgreSQL, to be changed.
pub(crate) fn postgres(facts: &mut Facts) -> &mut PostgresReport {
    Arc::make_mut(&mut facts.report).postgres.as_mut().unwrap()
}

/// An upgrade from 15 to 18 that has just been started.
pub(crate) fn upgrade(id: Revision) -> Procedure {
    let upgrade = Upgrade {
        consents: None,
        accepted_tables: Vec::new(),
        reserved: Timeline(0),
        phase: UpgradePhase::Prepare,
        generation: id,
        serving: 15,
        target: 18,
        port: Some(5433),
        primary: None,
        standbys: Default::default(),
        error: None,
    };
    Procedure {
        id,
        since: id,
        started_ms: 0,
        work: Work::Upgrade(upgrade),
        outcome: None,
    }
}

/// Compares `actual` with a recorded file, given by its path in the crate.
#[track_caller]
pub(crate) fn recorded(path: &str, actual: &str) {
    matriarch_testing::recorded(&Path::new(env!("CARGO_MANIFEST_DIR")).join(path), actual);
}
