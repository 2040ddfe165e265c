//! Leases granted and withheld under the one lock, and the order of reports.

use super::*;
use crate::cluster::{
    Incarnation, Lsn, Outcome, Procedure, RestartPhase, RollingRestart, Timeline, WalEnd, Work, apply,
};
use crate::decide::script::Scenario;

const VOTE: Vote = Vote { term: 3, node: 1 };
const LATER: Vote = Vote { term: 4, node: 1 };
const FIRST: Epoch = Epoch(1);

/// A leader's reports of a healthy cluster: `a` is primary of epoch 1, `b` and `c` are standbys.
struct TestLeader {
    reports: MemberReports,
    scenario: Scenario,
}

fn agreed<'a>(state: &'a State, settings: &'a Settings) -> Agreed<'a> {
    Agreed {
        state,
        settings,
        partners: &[],
    }
}

impl TestLeader {
    fn open() -> Self {
        let leader = Self {
            reports: MemberReports::default(),
            scenario: Scenario::healthy_cluster(&["a", "b", "c"]),
        };
        leader
            .reports
            .note_state(&leader.scenario.state, leader.scenario.now);
        leader.reports.note_lead(Some(VOTE), leader.scenario.now);
        for name in ["a", "b", "c"] {
            leader.receive(name, |_| {});
        }
        leader
    }

    fn report(&self, name: &str) -> Report {
        let mut report = self.scenario.heard[&name.into()].report.clone();
        report.sent_at = self.scenario.now;
        report
    }

    fn receive(&self, name: &str, change: impl FnOnce(&mut Report)) -> Option<String> {
        let mut report = self.report(name);
        change(&mut report);
        let scenario = &self.scenario;
        self.reports
            .receive(report, &scenario.state, &scenario.settings, scenario.now)
    }

    fn end(&self, epoch: Epoch) {
        self.receive("a", |report| {
            let end = Some(WalEnd::default());
            let why = "postmaster died".to_owned();
            report.epoch_claim = EpochClaim::Ended { epoch, end, why };
        });
    }

    fn advance(&mut self, ms: u64) {
        self.scenario.now = self.scenario.now.plus(ms);
    }

    fn grant(&self, name: &str, epoch: Epoch) -> Option<LeaseGrant> {
        let scenario = &self.scenario;
        self.reports
            .grant(&name.into(), epoch, &scenario.state, scenario.now)
    }

    fn evaluate(&self) -> Option<Evaluation> {
        let scenario = &self.scenario;
        self.reports.evaluate(
            &agreed(&scenario.state, &scenario.settings),
            scenario.now,
            scenario.wall_ms,
            true,
        )
    }

    fn rule(&self) -> &'static str {
        self.evaluate().unwrap().rule
    }

    /// Applies the verdict without recording the new state in the reports.
    fn apply_verdict(&mut self, evaluation: Evaluation) {
        let Verdict::Propose(act, reason) = evaluation.verdict else {
            panic!("{} proposes nothing", evaluation.rule);
        };
        let command = crate::cluster::Command {
            expected: Some(self.scenario.state.revision),
            vote: evaluation.vote,
            rule: evaluation.rule.to_owned(),
            reason,
            write_pauses: Vec::new(),
            had_weak_commits: false,
            is_drill: false,
            at_ms: 0,
            act,
        };
        let outcome = apply::apply(&mut self.scenario.state, &command, evaluation.vote);
        std::assert_matches!(outcome, Outcome::Applied(_));
    }

    /// All members but `a` keep reporting until the lease of `a` has expired.
    fn expire_lease_of_a(&mut self) {
        self.advance(2_120);
        self.receive("b", |_| {});
        self.receive("c", |_| {});
    }
}

/// A member counts as silent after 600 ms.
#[test]
fn the_leader_is_idle_only_while_no_member_is_close_to_its_report_timeout() {
    let mut leader = TestLeader::open();
    assert_eq!(leader.rule(), "primary-running");
    let pause = |leader: &TestLeader| {
        let evaluation = leader.evaluate().unwrap();
        (evaluation.calm, evaluation.changes_in_ms)
    };
    assert_eq!(pause(&leader), (true, Some(600)));
    leader.advance(399);
    assert_eq!(pause(&leader), (true, Some(201)));
    leader.advance(1);
    assert_eq!(pause(&leader), (false, Some(200)));
    leader.receive("a", |_| {});
    leader.receive("b", |_| {});
    assert_eq!(pause(&leader), (false, Some(200)), "c is the last");
    leader.advance(200);
    assert_eq!(pause(&leader), (false, Some(1)), "until nobody counts on it");
    leader.advance(1);
    assert_eq!(pause(&leader).1, Some(399), "a and b are next");
    leader.advance(198);
    for name in ["a", "b", "c"] {
        leader.receive(name, |_| {});
    }
    assert_eq!(pause(&leader), (true, Some(600)));
}

/// Its PostgreSQL may still serve; the standbys find out before the fence after 500 ms.
#[test]
fn a_primary_with_a_late_report_is_flagged_until_its_lease_expires() {
    let mut leader = TestLeader::open();
    leader.grant("a", FIRST).unwrap();
    let holder_late = |leader: &TestLeader| leader.evaluate().unwrap().holder_late;
    leader.advance(300);
    assert!(!holder_late(&leader), "nobody is fenced for silence");
    let copy = leader.scenario.state.members[&"a".into()].info.incarnation;
    let alone = crate::cluster::Quorum::only("a".into(), copy);
    leader.scenario.state.sync.quorums.push(alone);
    assert!(holder_late(&leader));
    leader.receive("a", |_| {});
    leader.advance(299);
    assert!(!holder_late(&leader));
    leader.advance(1);
    assert!(holder_late(&leader));
    leader.expire_lease_of_a();
    assert!(!holder_late(&leader), "its lease is over");
}

#[test]
fn nothing_is_proposed_for_a_rule_or_a_procedure_that_a_member_could_not_apply() {
    let mut failing = TestLeader::open();
    failing.expire_lease_of_a();
    let mut restarting = TestLeader::open();
    restarting.scenario.state.procedures.push(Procedure {
        id: Revision(1),
        since: Revision(1),
        started_ms: 0,
        work: Work::RollingRestart(RollingRestart {
            phase: RestartPhase::Switchover("b".into()),
            primary: "a".into(),
            remaining: vec!["a".into()],
            not_pending: Vec::new(),
            restarted: Vec::new(),
            timeout_s: None,
        }),
        outcome: None,
    });
    for mut leader in [failing, restarting] {
        let rule = leader.rule();
        assert!(
            matches!(leader.evaluate().unwrap().verdict, Verdict::Propose(..)),
            "{rule}"
        );
        leader
            .scenario
            .state
            .members
            .get_mut(&"c".into())
            .unwrap()
            .info
            .level = 0;
        leader.receive("c", |report| report.info.level = 0);
        let evaluation = leader.evaluate().unwrap();
        assert_eq!(evaluation.rule, rule);
        assert!(
            matches!(evaluation.verdict, Verdict::Wait(why) if why.contains("newer version of Matriarch on c.")),
            "{rule}"
        );
    }
}

/// The leader itself was paused, and the primary's report was waiting to be read.
#[test]
fn an_evaluation_that_is_not_acted_on_does_not_withhold_the_lease() {
    let mut leader = TestLeader::open();
    leader.expire_lease_of_a();
    let scenario = &leader.scenario;
    let agreed = agreed(&scenario.state, &scenario.settings);
    let look = leader
        .reports
        .evaluate(&agreed, scenario.now, scenario.wall_ms, false);
    assert_ne!(look.unwrap().rule, "primary-running");
    assert!(leader.grant("a", FIRST).is_some());
}

#[test]
fn a_queued_report_is_recognized_as_superseded() {
    let mut leader = TestLeader::open();
    let lying = leader.report("a");
    assert!(!leader.reports.knows_later(&lying));
    leader.advance(10);
    leader.receive("a", |_| {});
    assert!(leader.reports.knows_later(&lying));
    let again = Report {
        run: lying.run + 1,
        ..lying
    };
    assert!(
        !leader.reports.knows_later(&again),
        "of another run of the daemon"
    );
}

#[test]
fn a_lease_is_for_the_holder_of_the_present_epoch_only() {
    let mut leader = TestLeader::open();
    let granted = LeaseGrant {
        epoch: FIRST,
        ttl_ms: 2_000,
    };
    assert_eq!(leader.grant("a", FIRST), Some(granted));
    assert_eq!(leader.grant("b", FIRST), None);
    assert_eq!(leader.grant("a", Epoch(0)), None);
    assert_eq!(leader.grant("a", Epoch(2)), None);
    leader.scenario.state.primacy = crate::cluster::Primacy::Vacant;
    assert_eq!(leader.grant("a", FIRST), None);
}

#[test]
fn only_a_leader_grants_leases_or_evaluates_rules() {
    let leader = TestLeader::open();
    leader.reports.note_lead(None, leader.scenario.now);
    assert_eq!(leader.grant("a", FIRST), None);
    assert!(leader.evaluate().is_none());
    leader.reports.note_lead(Some(LATER), leader.scenario.now);
    assert!(leader.grant("a", FIRST).is_some());
    assert_eq!(leader.evaluate().unwrap().vote, LATER);
}

#[test]
fn an_ended_epoch_is_never_leased_again() {
    let leader = TestLeader::open();
    // The end of an older epoch was reported before the holder was given this one.
    leader.end(Epoch(0));
    assert!(leader.grant("a", FIRST).is_some());
    leader.end(FIRST);
    assert_eq!(leader.grant("a", FIRST), None);
    leader.end(Epoch(0));
    assert_eq!(leader.grant("a", FIRST), None, "nothing takes it back");
}

#[test]
fn a_failover_decision_withholds_the_lease_until_it_is_known_to_have_failed() {
    let mut leader = TestLeader::open();
    leader.expire_lease_of_a();
    assert_eq!(leader.rule(), "promote-after-lease");
    leader.receive("a", |_| {});
    assert_eq!(
        leader.rule(),
        "primary-running",
        "the holder is back, but the proposal is on its way"
    );
    assert_eq!(leader.grant("a", FIRST), None);
    leader.reports.release(Epoch(7));
    assert_eq!(leader.grant("a", FIRST), None, "another epoch was released");
    leader.reports.release(FIRST);
    assert!(leader.grant("a", FIRST).is_some());
}

#[test]
fn a_decision_that_keeps_the_primary_does_not_withhold_the_lease() {
    let mut leader = TestLeader::open();
    assert_eq!(leader.rule(), "primary-running");
    assert!(leader.grant("a", FIRST).is_some());
    leader.receive("b", |report| report.info.api_url.push('/'));
    assert_eq!(leader.rule(), "register");
    assert!(leader.grant("a", FIRST).is_some());
    leader.advance(700);
    assert_eq!(leader.rule(), "await-lease-expiry");
    assert!(leader.grant("a", FIRST).is_some());
}

#[test]
fn a_new_term_or_epoch_stops_withholding_the_lease() {
    let mut leader = TestLeader::open();
    leader.expire_lease_of_a();
    assert_eq!(leader.rule(), "promote-after-lease");
    leader.reports.note_lead(Some(VOTE), leader.scenario.now);
    assert_eq!(leader.grant("a", FIRST), None, "the same reign goes on");
    leader.reports.note_lead(Some(LATER), leader.scenario.now);
    assert!(leader.grant("a", FIRST).is_some());

    let mut leader = TestLeader::open();
    leader.expire_lease_of_a();
    let evaluation = leader.evaluate().unwrap();
    leader.apply_verdict(evaluation);
    assert!(leader.grant("b", Epoch(2)).is_some());
    assert_eq!(leader.grant("a", FIRST), None);
}

#[test]
fn a_state_read_before_a_failover_grants_no_lease_after_it() {
    let mut leader = TestLeader::open();
    leader.expire_lease_of_a();
    let before = leader.scenario.state.clone();
    let evaluation = leader.evaluate().unwrap();
    leader.apply_verdict(evaluation);
    leader
        .reports
        .note_state(&leader.scenario.state, leader.scenario.now);
    let late = leader
        .reports
        .grant(&"a".into(), FIRST, &before, leader.scenario.now);
    assert_eq!(late, None, "a was deposed while its answer was being written");
    let evaluation = leader.reports.evaluate(
        &agreed(&before, &leader.scenario.settings),
        leader.scenario.now,
        leader.scenario.wall_ms,
        true,
    );
    assert!(evaluation.is_none(), "nor is anything judged by it");
}

#[test]
fn a_new_holder_gets_a_full_lease_period_even_before_the_state_is_observed() {
    let mut leader = TestLeader::open();
    leader.expire_lease_of_a();
    let evaluation = leader.evaluate().unwrap();
    leader.apply_verdict(evaluation);
    assert_eq!(
        leader.rule(),
        "await-lease-expiry",
        "b has not even heard that it was chosen"
    );
    leader.advance(2_119);
    leader.receive("c", |_| {});
    assert_eq!(leader.rule(), "await-lease-expiry");
    leader.advance(1);
    assert_eq!(leader.rule(), "promote-after-lease");
}

#[test]
fn a_lowered_ttl_counts_from_when_it_was_first_seen() {
    let mut leader = TestLeader::open();
    leader.scenario.state.ttl_ms = 30_000;
    leader.scenario.state.wait_ttl_ms = 30_000;
    leader.scenario.state.revision = Revision(1);
    assert_eq!(leader.rule(), "primary-running");
    leader.advance(60_000);
    leader.scenario.state.ttl_ms = 2_000;
    leader.scenario.state.revision = Revision(2);
    leader.receive("a", |_| {});
    assert_ne!(leader.rule(), "settle-ttl", "a grant of 30 s may be a moment old");
    leader.advance(30_399);
    assert_ne!(leader.rule(), "settle-ttl");
    leader.advance(1);
    assert_eq!(leader.rule(), "settle-ttl");
}

#[test]
fn only_a_grant_for_the_current_epoch_postpones_failover() {
    let mut leader = TestLeader::open();
    leader.advance(2_000);
    assert!(leader.grant("a", FIRST).is_some());
    leader.expire_lease_of_a();
    leader.advance(0);
    assert_eq!(leader.rule(), "promote-after-lease", "2120 ms after the grant");

    let mut leader = TestLeader::open();
    leader.advance(2_000);
    assert!(leader.grant("a", FIRST).is_some());
    leader.advance(2_119);
    leader.receive("b", |_| {});
    assert_eq!(leader.rule(), "await-lease-expiry");
}

#[test]
fn an_old_report_of_the_same_run_is_ignored_and_one_of_a_new_run_is_not() {
    let mut leader = TestLeader::open();
    leader.advance(1_000);
    let problem = |leader: &TestLeader| {
        leader.reports.lock().reports[&"a".into()]
            .report
            .unpromotable
            .clone()
    };
    leader.receive("a", |report| report.unpromotable = Some("tired".to_owned()));
    leader.receive("a", |report| report.sent_at = Moment(report.sent_at.0 - 1));
    assert!(
        problem(&leader).is_some(),
        "that was said later than this was sent"
    );
    // The boot-time clock of a rebooted machine starts again.
    leader.receive("a", |report| {
        report.run = 9;
        report.sent_at = Moment(1);
    });
    assert_eq!(problem(&leader), None);
}

#[test]
fn a_reported_epoch_end_is_not_undone_by_reports_of_a_resumed_daemon() {
    let mut leader = TestLeader::open();
    leader.advance(1_000);
    // The guard's report comes from another run and was sent while the daemon was stopped.
    leader.receive("a", |report| {
        report.run = 77;
        report.epoch_claim = EpochClaim::Ended {
            epoch: FIRST,
            end: None,
            why: "fenced".to_owned(),
        };
    });
    let reported_at = leader.scenario.now;
    for run in [0, 9] {
        leader.advance(10);
        leader.receive("a", |report| report.run = run);
        assert_eq!(
            leader.grant("a", FIRST),
            None,
            "what the daemon knew before it was stopped"
        );
        leader.receive("a", |report| {
            report.run = run;
            report.epoch_claim = EpochClaim::None;
        });
        let inner = leader.reports.lock();
        let received = &inner.reports[&"a".into()];
        assert_eq!(received.ended_at, Some(reported_at));
        std::assert_matches!(
            received.report.epoch_claim,
            EpochClaim::Ended { epoch: FIRST, .. }
        );
    }
    // Details that the daemon adds are kept from then on.
    let end = WalEnd {
        timeline: Timeline(1),
        lsn: Lsn(500),
    };
    for reported_end in [Some(end), None] {
        leader.advance(10);
        leader.receive("a", |report| {
            report.run = 9;
            report.epoch_claim = EpochClaim::Ended {
                epoch: FIRST,
                end: reported_end,
                why: "PostgreSQL is gone".to_owned(),
            };
        });
        let inner = leader.reports.lock();
        let epoch_claim = &inner.reports[&"a".into()].report.epoch_claim;
        std::assert_matches!(epoch_claim, EpochClaim::Ended { end: known, .. } if *known == Some(end));
    }
    leader.scenario.state.epoch = Epoch(2);
    leader.receive("a", |report| report.run = 9);
    std::assert_matches!(
        leader.reports.lock().reports[&"a".into()].report.epoch_claim,
        EpochClaim::Holding { .. }
    );
}

#[test]
fn each_epoch_end_is_timestamped_by_its_first_report() {
    let mut leader = TestLeader::open();
    leader.end(FIRST);
    let reported_at = leader.scenario.now;
    leader.advance(10);
    leader.end(FIRST);
    let ended_at = |leader: &TestLeader| leader.reports.lock().reports[&"a".into()].ended_at;
    assert_eq!(ended_at(&leader), Some(reported_at));
    leader.advance(300);
    let evaluation = leader.evaluate().unwrap();
    assert_eq!(evaluation.rule, "promote-caught-up");
    leader.scenario.state.epoch = Epoch(2);
    leader.end(Epoch(2));
    assert_eq!(ended_at(&leader), Some(leader.scenario.now));
}

#[test]
fn of_two_nodes_with_one_name_the_first_is_kept_while_a_lease_of_it_may_run() {
    let mut leader = TestLeader::open();
    let twin = |report: &mut Report| {
        report.info.raft_addr = "elsewhere:2222".to_owned();
        report.info.incarnation = Some(Incarnation(99));
    };
    assert_eq!(leader.receive("a", twin), Some("a:2222".to_owned()));
    assert_eq!(
        leader.reports.lock().reports[&"a".into()].report,
        leader.report("a")
    );
    leader.advance(2_119);
    assert_eq!(leader.receive("a", twin), Some("a:2222".to_owned()));
    leader.advance(1);
    assert_eq!(leader.receive("a", twin), None);
    assert_eq!(leader.receive("a", |_| {}), Some("elsewhere:2222".to_owned()));

    let mut leader = TestLeader::open();
    leader.scenario.state.wait_ttl_ms = 30_000;
    leader.advance(30_399);
    assert_eq!(leader.receive("a", twin), Some("a:2222".to_owned()));
}

#[test]
fn a_former_member_is_dropped_after_ten_seconds_without_reports() {
    let mut leader = TestLeader::open();
    leader.scenario.state.members.remove(&"c".into());
    leader.advance(9_999);
    leader
        .reports
        .note_state(&leader.scenario.state, leader.scenario.now);
    assert_eq!(leader.reports.digest(leader.scenario.now).len(), 3);
    leader.advance(1);
    leader
        .reports
        .note_state(&leader.scenario.state, leader.scenario.now);
    let left = leader.reports.digest(leader.scenario.now);
    assert_eq!(left.len(), 2, "members stay however silent they are");
    assert!(left.iter().all(|aged| aged.age_ms == 10_000));
}

#[test]
fn a_new_leader_initially_assumes_that_all_standbys_are_streaming() {
    let mut leader = TestLeader::open();
    leader.advance(60_000);
    for name in ["a", "b", "c"] {
        leader.receive(name, |report| {
            report.postgres.as_mut().unwrap().streamed_in = None
        });
    }
    assert_eq!(leader.rule(), "standby-unfit");
    leader.reports.note_lead(Some(LATER), leader.scenario.now);
    assert_eq!(leader.rule(), "primary-running");
}

#[test]
fn the_status_names_the_rule_and_why_each_member_is_ineligible() {
    let leader = TestLeader::open();
    leader.evaluate();
    let leader_status = leader.reports.leader_status();
    assert_eq!(leader_status.rule, "primary-running");
    let reasons: Vec<_> = leader_status
        .candidates
        .iter()
        .map(|(_, why)| why.as_deref())
        .collect();
    assert_eq!(reasons, [Some("it is the primary"), None, None]);
}

#[test]
fn same_name_nodes_without_a_peer_port_are_distinguished_by_id() {
    let leader = TestLeader::open();
    let info = |raft_id, raft_addr: &str| MemberInfo {
        raft_id,
        raft_addr: raft_addr.to_owned(),
        ..leader.report("a").info
    };
    assert!(is_namesake(&info(1, ""), &info(2, "")));
    assert!(
        !is_namesake(&info(0, ""), &info(2, "")),
        "its first report came before it knew its id"
    );
    assert!(
        !is_namesake(&info(1, "a:1"), &info(2, "a:1")),
        "its Raft directory was lost"
    );
    assert!(is_namesake(&info(1, "a:1"), &info(1, "b:1")));
}

#[test]
fn a_standby_has_its_whole_timeout_to_connect_after_a_slow_promotion() {
    let mut leader = TestLeader::open();
    let since = |leader: &TestLeader| {
        let scenario = &leader.scenario;
        let agreed = agreed(&scenario.state, &scenario.settings);
        leader
            .reports
            .look(&agreed, scenario.now, 0, |view| view.sync_since)
            .unwrap()
    };
    let confirmed = leader.scenario.state.primacy.clone();
    if let crate::cluster::Primacy::Held { timeline, .. } = &mut leader.scenario.state.primacy {
        *timeline = Some(Timeline(9));
    }
    since(&leader);
    leader.advance(5_000);
    leader.scenario.state.primacy = confirmed;
    assert_eq!(since(&leader), leader.scenario.now);
}

#[test]
fn a_standby_has_its_whole_timeout_to_connect_after_a_slow_start_of_the_primary() {
    let mut leader = TestLeader::open();
    leader.receive("a", |report| {
        report.postgres.as_mut().unwrap().state = crate::cluster::PostgresState::Starting;
    });
    leader.advance(5_000);
    let started = leader.scenario.now;
    for _ in 0..2 {
        leader.receive("a", |_| {});
        leader.advance(200);
    }
    let scenario = &leader.scenario;
    let agreed = agreed(&scenario.state, &scenario.settings);
    let since = leader
        .reports
        .look(&agreed, scenario.now, 0, |view| view.sync_since);
    assert_eq!(since, Some(started));
}

#[test]
fn a_stream_counts_only_while_the_primary_reports_that_it_advances() {
    let mut leader = TestLeader::open();
    let mut stalled_ms = |flushed: u64, after_ms: u64| {
        leader.advance(after_ms);
        leader.receive("b", |_| {});
        leader.receive("a", |report| {
            report.postgres.as_mut().unwrap().senders = vec![crate::cluster::Sender {
                name: "b".to_owned(),
                streaming: true,
                flushed: Some(Lsn(flushed)),
                sync_state: "quorum".to_owned(),
            }];
        });
        let scenario = &leader.scenario;
        let agreed = agreed(&scenario.state, &scenario.settings);
        let since = |view: &View<'_>| view.now.since(view.reports[&"b".into()].streamed_at);
        leader.reports.look(&agreed, scenario.now, 0, since).unwrap()
    };
    stalled_ms(1, 100);
    assert_eq!(
        [2, 2, 2, 3].map(|flushed| stalled_ms(flushed, 100)),
        [0, 100, 200, 0]
    );
    // The primary's silence is not the standby's stall, but a primary that is always late does not hide one.
    assert_eq!(
        [12_000, 3_000].map(|after_ms| stalled_ms(3, after_ms)),
        [400, 800]
    );
}

#[test]
fn the_measurements_of_a_server_outlast_its_crash() {
    let leader = TestLeader::open();
    let measure = |server| {
        let all = crate::cluster::Measurements {
            server,
            ..Default::default()
        };
        leader.receive("a", |report| report.monitoring.measurements = Some(all.into()));
        leader.reports.lock().reports[&"a".into()].last_measured.is_some()
    };
    let running = || Some(Default::default());
    assert_eq!(
        [running(), None, None, running()].map(measure),
        [false, true, true, false]
    );
}
