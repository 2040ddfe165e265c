//! Script statements about a member's report, and the parser of the script language.

use super::script_sync;
use crate::cluster::{
    BootstrapOffer, Endpoint, Epoch, EpochClaim, Fork, Incarnation, MemberInfo, PostgresReport,
    PostgresState, Reachability, Report, Revision, Role, Tags, Test, TestProblem, Timeline, WalEnd,
};

/// Sets a value in a member's report.
pub(super) fn set_report(report: &mut Report, key: &str, value: &str) {
    match key {
        "none" => report.epoch_claim = EpochClaim::None,
        "holding" => {
            let epoch = Epoch(number(value));
            report.epoch_claim = EpochClaim::Holding { epoch };
        }
        "end" | "why" => {
            let EpochClaim::Ended { end, why, .. } = &mut report.epoch_claim else {
                panic!("{key} needs ended=EPOCH before it");
            };
            match key {
                "end" => *end = Some(wal_end(value)),
                _ => value.clone_into(why),
            }
        }
        "unpromotable" => report.unpromotable = (value != "no").then(|| value.to_owned()),
        "incarnation" => report.info.incarnation = Some(Incarnation(number(value))),
        "rearmed" => report.rearmed = Some(Revision(number(value))),
        "serves" => report.serves = true,
        "stopping" => report.is_stopping = true,
        "reachability" => report.primary_node = reachability(value),
        "alone" => report.alone = (value != "no").then(|| value.to_owned()),
        "promised" | "synced" => script_sync::set_report(report, key, value),
        "damaged" => report.promise.as_mut().unwrap().damaged_until = Some(value.parse().unwrap()),
        "promised-fork" => report.promise.as_mut().unwrap().fork = Some(fork(value)),
        "archived-timeline" | "collision" => {
            report.serves = true;
            report.archive = Some(crate::cluster::ArchiveReport {
                system_id: super::script::SYSTEM,
                highest: timeline(value),
                collision: (key == "collision").then(|| timeline(value)),
                ..Default::default()
            });
        }
        "collation" => {
            let measurements =
                std::sync::Arc::make_mut(report.monitoring.measurements.get_or_insert_default());
            measurements.collations = (value != "unknown").then(|| crate::cluster::Collations {
                orders: [("en_US".to_owned(), value.to_owned())].into(),
                ..Default::default()
            });
        }
        "refused_by" => {
            let all = std::sync::Arc::make_mut(report.monitoring.measurements.get_or_insert_default());
            let errors = value
                .split(',')
                .map(|name| (name.into(), "no pg_hba.conf entry".to_owned()));
            all.replication_errors = Some(errors.collect());
        }
        "defect" => {
            let all = std::sync::Arc::make_mut(report.monitoring.measurements.get_or_insert_default());
            all.installation.get_or_insert_default().start_error =
                (value == "start").then(|| "no binaries".to_owned());
            all.scrub.get_or_insert_default().damage = (value == "pages").then(|| "base/5/16384".to_owned());
            let databases = all.collations.insert(Default::default());
            databases.is_lasting = value == "locale";
            databases.unusable.extend(
                value
                    .ends_with("locale")
                    .then(|| ("shop".to_owned(), "no locale".to_owned())),
            );
        }
        "proxy" => {
            let down = crate::cluster::Condition::new(crate::cluster::Code::ProxyDown, "");
            report.monitoring.conditions = Vec::from_iter((value == "down").then_some(down));
        }
        "outdated" if value == "unknown" => report.monitoring.measurements = None,
        "outdated" => {
            let measurements =
                std::sync::Arc::make_mut(report.monitoring.measurements.get_or_insert_default());
            measurements.error = (value == "error").then(|| value.to_owned());
            measurements.outdated =
                Vec::from_iter((!["error", "no"].contains(&value)).then(|| value.to_owned()));
        }
        "installed" => {
            let measurements =
                std::sync::Arc::make_mut(report.monitoring.measurements.get_or_insert_default());
            measurements.installed_majors =
                Some(value.split(',').map(|major| major.parse().unwrap()).collect());
        }
        "run" => report.run = number(value),
        "transaction" => {
            let all = std::sync::Arc::make_mut(report.monitoring.measurements.get_or_insert_default());
            all.server.get_or_insert_default().oldest_transaction_ms = number(value);
        }
        "passes" => report.self_tests = crate::cluster::SelfTests::default(),
        "vip" => {
            report.monitoring.vip = Some(([10, 0, 0, 9].into(), false));
            report.self_tests.has_primary_vip = value == "primary";
        }
        "misses-vip" => {
            let measured = report.monitoring.measurements.get_or_insert_default();
            std::sync::Arc::make_mut(measured).vip_failure = Some(crate::cluster::VipFailure {
                holder: value.into(),
                ..Default::default()
            });
        }
        "commits" => report.self_tests.still_commits = value != "no",
        "unproven" => report.self_tests.unproven.push(test(value)),
        "fails" | "hangs" | "slow" | "error" => {
            let mut parts = value.split('/');
            let test = test(parts.next().unwrap());
            let for_ms = number(parts.next().unwrap());
            let peer = parts.next().map(Into::into);
            let tests = &mut report.self_tests;
            tests
                .problems
                .retain(|problem| (problem.test, &problem.peer) != (test, &peer));
            tests
                .unproven
                .extend(matches!(key, "fails" | "error").then_some(test));
            tests.problems.push(TestProblem {
                test,
                peer,
                detail: format!("{test:?} has a problem"),
                for_ms,
                failed_ms: if key == "slow" { 0 } else { for_ms },
                unnoticed_ms: 0,
                is_error: key == "error",
            });
        }
        "awaits-lease" => report.awaits_lease = true,
        "unread" => report.empty = false,
        "addr" => value.clone_into(&mut report.info.raft_addr),
        "offer" => {
            report.offer = Some(BootstrapOffer {
                can_promote: true,
                received: None,
                takes_defaults: false,
                config: format!("{{\"by\":\"{}\"}}", report.info.name),
                ttl_ms: 2_000,
                existing: (!value.is_empty() && value != "backup")
                    .then(|| number(value.trim_end_matches("-standby"))),
                restores: value == "backup",
                end: None,
                standby: value.ends_with("-standby"),
            });
        }
        "ends" => report.offer.as_mut().unwrap().end = Some(wal_end(value)),
        "offer-received" => report.offer.as_mut().unwrap().received = Some(wal_end(value).lsn),
        "archives" => {
            let all = std::sync::Arc::make_mut(report.monitoring.measurements.get_or_insert_default());
            all.server.get_or_insert_default().archiving = Some(match value {
                "no" => crate::cluster::Archiving::Off,
                _ => crate::cluster::Archiving::On,
            });
        }
        "full-of-wal" => {
            report.is_full_of_wal = true;
            report.unpromotable = Some("its disk is full".to_owned());
        }
        "lacks-slot" => report.lacking_slots.push(value.to_owned()),
        "exposed-slots" => report.has_exposed_slots = true,
        "awaits-slot-restart" => report.awaits_slot_restart = true,
        "polled" => {
            use crate::cluster::{ClusterId, ClusterInfo, ClusterRole, Endpoint, Survey};
            let (generation, role) = value.split_once('/').unwrap();
            let info = ClusterInfo {
                id: ClusterId(2),
                name: "far".to_owned(),
                role: if role == "primary" {
                    ClusterRole::Primary
                } else {
                    ClusterRole::Standby
                },
                generation: number(generation),
                lossless_since: None,
                servers: vec![Endpoint {
                    host: "far".to_owned(),
                    port: 5432,
                }],
            };
            let survey = Survey {
                epoch: crate::cluster::Epoch(1),
                connected: vec![info],
                ..Survey::default()
            };
            report.remote.get_or_insert_default().survey = survey.into();
        }
        "demotes" => {
            report.remote.get_or_insert_default().demotion = Some(crate::cluster::Demotion {
                of: (number(value), String::new()),
                config: "standby".to_owned(),
                reason: "another cluster was promoted".to_owned(),
            });
        }
        "copying" => report.rebuild = Some(crate::cluster::Rebuild::Copying),
        "following" => report.rebuild = Some(crate::cluster::Rebuild::Following),
        "activity" => report.activity = Some(value.to_owned()),
        _ => set_postgres(report.postgres.as_mut().unwrap(), key, value),
    }
}

/// `DataDisk`, as in `fails=DataDisk/10000` or `fails=ReplicationLink/10000/a`.
fn test(name: &str) -> Test {
    serde_json::from_value(name.into()).unwrap()
}

/// `refused`, or `refused/2` for the primary of epoch 2.
fn reachability(text: &str) -> Option<(Epoch, Reachability)> {
    let (what, epoch) = text.split_once('/').unwrap_or((text, "1"));
    let found = match what {
        "answered" => Reachability::Answers,
        "refused" => Reachability::Refuses,
        "silent" => Reachability::Silent,
        _ => return None,
    };
    Some((Epoch(number(epoch)), found))
}

fn set_postgres(postgres: &mut PostgresReport, key: &str, value: &str) {
    match key {
        "up" => {
            postgres.state = PostgresState::Running;
            postgres.role = role(value);
        }
        "starting" => postgres.state = PostgresState::Starting,
        "unanswered" => postgres.state = PostgresState::Unknown,
        "unopened" => {
            postgres.state = PostgresState::Starting;
            postgres.replayed = None;
            postgres.is_unopened = true;
        }
        "down" => postgres.state = PostgresState::Crashed,
        "timeline" => postgres.timeline = Some(timeline(value)),
        "at" => postgres.location = Some(value.parse().unwrap()),
        "received" => postgres.received = Some(value.parse().unwrap()),
        "replayed" => postgres.replayed = Some(value.parse().unwrap()),
        "nowhere" => {
            postgres.received = None;
            postgres.replayed = None;
        }
        "streamed" => postgres.streamed_in = (value != "none").then(|| Epoch(number(value))),
        "cut" => postgres.replication_state = None,
        "streams" => postgres.replication_state = Some("streaming".to_owned()),
        "probe-age" => postgres.probe_age_ms = number(value),
        "redo" => postgres.redo = Some(value.parse().unwrap()),
        "wal" => postgres.wal_end = (value != "none").then(|| wal_end(value)),
        "reading" => postgres.reading_wal = value != "no",
        "orphans" => postgres.has_many_orphans = value != "no",
        "continues" => postgres.continues_replay = true,
        "found-stopped" => postgres.found_stopped = true,
        "lowered" => postgres.pending_restart = vec![(value.to_owned(), "2".to_owned(), "1".to_owned())],
        "pending" if value == "no" => postgres.pending_restart.clear(),
        "pending" => postgres.pending_restart = vec![(value.to_owned(), "1".to_owned(), "2".to_owned())],
        "reloading" => postgres.is_reloading = value != "no",
        "checkpointed" => postgres.checkpointed = true,
        "oldest" => postgres.oldest = Some(value.parse().unwrap()),
        "stranded" => postgres.is_stranded = value != "no",
        "creating" => postgres.state = PostgresState::CreatingReplica,
        "locked-out" => postgres.locked_out = true,
        "system" => postgres.system_id = (value != "none").then(|| number(value)),
        "fork" => postgres.fork = Some(fork(value)),
        _ => panic!("no word '{key}' is known for a member"),
    }
}

pub(crate) fn member_info(name: &str, number: usize) -> MemberInfo {
    MemberInfo {
        name: name.into(),
        raft_id: number as u64 + 1,
        raft_addr: format!("{name}:2222"),
        api_url: format!("http://{name}:8008/patroni"),
        postgres: Some(Endpoint {
            host: name.to_owned(),
            port: 5432,
        }),
        tags: Tags::default(),
        incarnation: None,
        level: crate::cluster::LEVEL,
        found_data: false,
        pooler: None,
        site: None,
    }
}

pub(crate) fn names(words: &[(String, String)]) -> Vec<&str> {
    words.iter().map(|(key, _)| key.as_str()).collect()
}

pub(crate) fn number(text: &str) -> u64 {
    text.parse()
        .unwrap_or_else(|_| panic!("'{text}' is not a number"))
}

pub(crate) fn timeline(text: &str) -> Timeline {
    Timeline(u32::try_from(number(text)).unwrap())
}

pub(crate) fn role(text: &str) -> Role {
    match text {
        "primary" => Role::Primary,
        "replica" => Role::Replica,
        "demoted" => Role::Demoted,
        _ => panic!("'{text}' is no role"),
    }
}

/// `1@0/5000000`: timeline and position.
pub(crate) fn wal_end(text: &str) -> WalEnd {
    let (on, lsn) = text.split_once('@').unwrap();
    WalEnd {
        timeline: timeline(on),
        lsn: lsn.parse().unwrap(),
    }
}

/// `2<1@0/5000000`: timeline 2 forked from timeline 1 at this position.
pub(crate) fn fork(text: &str) -> Fork {
    let (new, from) = text.split_once('<').unwrap();
    let from = wal_end(from);
    Fork {
        timeline: timeline(new),
        parent: from.timeline,
        switch: from.lsn,
    }
}

/// Splits `a b=c d="e f"`.
pub(crate) fn words(mut text: &str) -> Vec<(String, String)> {
    let mut found = Vec::new();
    loop {
        text = text.trim_start();
        if text.is_empty() {
            return found;
        }
        let end = text.find([' ', '=']).unwrap_or(text.len());
        let (key, rest) = text.split_at(end);
        let (value, rest) = match (rest.strip_prefix("=\""), rest.strip_prefix('=')) {
            (Some(quoted), _) => quoted.split_once('"').unwrap(),
            (None, Some(bare)) => bare.split_at(bare.find(' ').unwrap_or(bare.len())),
            (None, None) => ("", rest),
        };
        found.push((key.to_owned(), value.to_owned()));
        text = rest;
    }
}
