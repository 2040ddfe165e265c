//! Golden tests: runs text scripts in which the lines that begin with `|` are the recorded answers.
//!
//! `MATRIARCH_RECORD=1 cargo test decide` records them; review the diff.

use super::bootstrap;
use super::candidate;
use super::duty::{Process, duty};
use super::rules::{Verdict, plan};
use super::script::Scenario;
use super::slots::{self, LastHeard};
use super::sync;
use crate::cluster::{Act, MemberName, Role, SyncMode, WalStatus};
use matriarch_testing::recorded;
use std::collections::BTreeSet;
use std::fmt::Write;
use std::path::{Path, PathBuf};

/// Describes an act in one line.
pub(crate) fn act_text(act: &Act) -> String {
    match act {
        Act::Register(info) => format!("register {}", info.name),
        Act::Bootstrap {
            member,
            epoch,
            config,
            ttl_ms,
        } => {
            format!("{member} bootstraps in epoch {epoch} with {config} and a ttl of {ttl_ms} ms")
        }
        Act::Initialized {
            member,
            epoch,
            system_id,
            timeline,
        } => {
            format!("{member} initialized {system_id} in epoch {epoch} on timeline {timeline}")
        }
        Act::Promote {
            member,
            epoch,
            timeline,
            ..
        } => {
            format!("promote {member} in epoch {epoch} to timeline {timeline}")
        }
        Act::Restart { member, epoch } => format!("restart {member} in epoch {epoch}"),
        Act::Promoted(p) => format!(
            "{} was promoted in epoch {}: timeline {} forked from {} at {}",
            p.member, p.epoch, p.timeline, p.parent, p.switch
        ),
        Act::CheckWal { member, check } => match check.map(|check| check.status) {
            None => format!("the WAL of {member} is in order"),
            Some(WalStatus::Unchecked(end)) => format!("{member} is unchecked from {}", end.lsn),
            Some(WalStatus::Reconnected(_)) => format!("{member} has reconnected"),
            Some(WalStatus::Lost { reached, .. }) => format!("{member} has lost WAL up to {}", reached.lsn),
            Some(WalStatus::Diverged(_)) => format!("{member} has diverged"),
        },
        Act::SetFitness { member, fitness } => format!("{member} is {fitness:?}"),
        Act::SetCollationMismatch { member, collation } => {
            format!("the differing collation of {member} is {collation:?}")
        }
        Act::Configure { config, ttl_ms, .. } => format!("configure {config}, ttl {ttl_ms} ms"),
        Act::SetTtl { ttl_ms } => format!("leases of {ttl_ms} ms"),
        Act::TtlSettled { ttl_ms } => format!("the ttl of {ttl_ms} ms is settled"),
        Act::Forget { member } => format!("forget {member}"),
        Act::RemoveMember { member } => format!("take {member} out"),
        Act::Readmit { member } => format!("let {member} in again"),
        Act::Invite { member } => format!("let {member} in"),
        Act::LeadStandbyCluster { member, epoch, end } => {
            let required = end.map(|end| format!(", with the WAL up to {}", end.lsn));
            format!(
                "{member} leads the standby cluster in epoch {epoch}{}",
                required.unwrap_or_default()
            )
        }
        Act::Rebuilt { timeline } => format!("rebuilt on timeline {timeline}"),
        Act::AdoptUpstream {
            epoch,
            system_id,
            timeline,
        } => format!("database cluster {system_id} on timeline {timeline} from epoch {epoch} on"),
        Act::PromoteCluster { end, .. } => format!("promote the standby cluster after {end:?}"),
        Act::IssueToken(token) => format!("issue token {token}"),
        Act::RecordCluster(info) => format!("record {info}"),
        Act::ForgetCluster(id) => format!("forget cluster {id}"),
        Act::Followed(p) => format!("timeline {} forked from {} at {}", p.timeline, p.parent, p.switch),
        Act::Procedure { record, .. } => format!("procedure {}", record.id),
        Act::ReserveTimeline(timeline) => format!("reserve timeline {timeline}"),
        Act::Restore { promotion, .. } => format!("{} starts with restored data", promotion.member),
        Act::RecordBackups(_) => "record the backups".to_owned(),
        Act::ChangeVersion { epoch, .. } => format!("the target instances take over in epoch {epoch}"),
        Act::Fence { epoch } => format!("fence everything below epoch {epoch}"),
        Act::Elect {
            member,
            epoch,
            timeline,
            quorum,
            ..
        } => {
            let names = sync::names(quorum, SyncMode::Quorum);
            format!("elect {member} in epoch {epoch} to timeline {timeline} with '{names}'")
        }
        Act::AddQuorum { quorum } => match quorum {
            Some(quorum) => format!("resync to '{}'", sync::names(quorum, SyncMode::Quorum)),
            None => "synchronous replication is off".to_owned(),
        },
        Act::SettleQuorum { epoch, serial } => format!("change {serial} of epoch {epoch} is settled"),
        Act::RequestSwitchover(switchover) => format!("record a {}", switchover.word()),
        Act::BeginSwitchover { epoch, to } => format!("begin the switchover of epoch {epoch} to {to}"),
        Act::Resumed { since } => format!("the pause that ended at revision {since} is over"),
        Act::CancelSwitchover { asked: switchover } => {
            format!("forget what was asked at revision {switchover}")
        }
    }
}

fn answer(scenario: &Scenario, question: &str, fired: &mut BTreeSet<&'static str>) -> String {
    let view = scenario.view();
    match question {
        "plan" => {
            let (rule, verdict) = plan(&view);
            fired.insert(rule);
            match verdict {
                Verdict::Wait(reason) => format!("{rule}: stand, {reason}"),
                Verdict::Propose(act, reason) => {
                    format!("{rule}: {}\nbecause {reason}", act_text(&act))
                }
            }
        }
        without if without.starts_with("without ") => {
            let without: Vec<String> = without.split(' ').skip(1).map(str::to_owned).collect();
            match bootstrap::bootstrap_without(&view, &without) {
                Verdict::Wait(reason) => format!("stand, {reason}"),
                Verdict::Propose(act, _) => act_text(&act),
            }
        }
        "who" => {
            let mut text = String::new();
            for found in candidate::candidates(&view) {
                let suffix = if found.has_streamed { "" } else { ", cold" };
                writeln!(text, "{} may, {}{suffix}", found.name, found.last_lsn).unwrap();
            }
            for name in scenario.state.members.keys() {
                if let Some(why) = candidate::why_not(&view, name) {
                    writeln!(text, "{name} may not: {why}").unwrap();
                }
            }
            text
        }
        "slots" => {
            let is_primary = scenario.local.process == Process::Up(Some(Role::Primary));
            let received = scenario.heard.values();
            let ages = received.map(|received| (received.report.member(), scenario.now.since(received.at)));
            let mut last_heard = LastHeard::default();
            last_heard.look(&scenario.state, ages, scenario.now, scenario.now);
            let me = &scenario.local.me;
            let now = scenario.now;
            let slots = slots::slots(
                me,
                is_primary,
                &scenario.state,
                &scenario.settings,
                &last_heard,
                now,
            );
            let reports = scenario.heard.values().map(|received| &received.report);
            let reached = slots::reached(&slots.keep, scenario.state.timeline(), reports);
            let names =
                |names: &[MemberName]| names.iter().map(|name| format!(" {name}")).collect::<String>();
            let reached: String = reached
                .iter()
                .map(|(name, lsn)| format!(" {name}@{lsn}"))
                .collect();
            format!(
                "keep{}, drop{}, reached{reached}",
                names(&slots.keep),
                names(&slots.drop)
            )
        }
        // The member with Raft id 2 leads.
        "leader-successor" => {
            let reports = Vec::from_iter(scenario.heard.values().map(|received| &received.report));
            let successor = super::sites::leader_successor(view.state, &reports, 2, &[1, 2, 3]);
            format!("{successor:?}, costs {:?}", super::sites::leader_costs(&view))
        }
        "duty" => format!("{:?}", duty(&scenario.state, &scenario.local(), scenario.now)),
        _ => panic!("no question is called '{question}'"),
    }
}

/// Runs every script in a folder of `src/core/decide/testdata` and returns the rules that fired.
pub(crate) fn run_all(folder: &str) -> BTreeSet<&'static str> {
    let dir = testdata(folder);
    let mut files: Vec<PathBuf> = dir
        .read_dir()
        .unwrap()
        .map(|entry| entry.unwrap().path())
        .collect();
    files.sort();
    assert!(!files.is_empty());
    let mut fired = BTreeSet::new();
    for file in files {
        let script = std::fs::read_to_string(&file).unwrap();
        let mut transcript = String::new();
        let mut scenario = Scenario::healthy_cluster(&["a", "b", "c"]);
        for line in script.lines().filter(|line| !line.starts_with('|')) {
            transcript.push_str(line);
            transcript.push('\n');
            if let Some(question) = scenario.apply_line(line) {
                for line in answer(&scenario, question, &mut fired).lines() {
                    writeln!(transcript, "| {line}").unwrap();
                }
            }
        }
        recorded(&file, &transcript);
    }
    fired
}

/// Path of a file or folder in `src/core/decide/testdata`.
pub(crate) fn testdata(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR"))
        .join("decide/testdata")
        .join(name)
}
