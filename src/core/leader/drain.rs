//! Requests to drain a member, and to end that. Each can be repeated, and is answered with `Accepted` until its effect is complete.

use super::Decision;
use crate::cluster::{Drain, DrainRequest, MemberName, Refusal, RequestResult, ResultCode, refusal};
use crate::decide::drain::{self, Voters};
use crate::decide::view::View;
use crate::procedure::overlap::{Activity, admit};
use std::collections::BTreeMap;

/// Begins the drain, or tells how far it is.
///
/// # Errors
/// The member or the drain is unknown, or the cluster cannot spare the member.
pub fn begin(view: &View<'_>, request: &DrainRequest, voters: &Voters) -> Result<Decision, Refusal> {
    let name = &known(view, &request.member)?;
    let wanted = Drain {
        since_ms: view.wall_ms,
        until_restart_of: request.until_restart_of.map(Drain::run_name),
    };
    // An operator's drain outlasts the stop of the daemon.
    let is_recorded =
        |drain: &Drain| drain.until_restart_of.is_none() || drain.until_restart_of == wanted.until_restart_of;
    let is_begun = view.settings.drained.get(name).is_some_and(is_recorded);
    if request.is_follow_up && !is_begun {
        return Err(refusal!(NotFound, "the drain of {name} was ended meanwhile"));
    }
    let step = is_begun
        .then(|| drain::remaining(view, name, voters, request.grace_ms))
        .flatten();
    // During its own steps, the cluster can spare no member for a moment.
    if step.is_none() || drain::lost_member(view, name).is_some() {
        drain::check_spare(view, name, voters)?;
    }
    if is_begun {
        return Ok(match step {
            Some(step) => answer(ResultCode::Accepted, step),
            None => answer(
                ResultCode::Done,
                format!("{name} is drained, and can be turned off"),
            ),
        });
    }
    if view.state.pause.is_on() {
        return Err(refusal!(
            Conflict,
            "the cluster is paused. Hint: run `matriarch resume` first"
        ));
    }
    admit(view.state, Activity::Restart, None)?;
    let reason = match wanted.until_restart_of {
        Some(_) => format!("{name} is drained, because its daemon stops"),
        None => format!("an operator drained {name}"),
    };
    let mut drained = view.settings.drained.clone();
    drained.insert(name.clone(), wanted);
    change(view, &drained, reason, "the drain has begun")
}

/// Ends the drain, or tells why the member is not redundant yet.
///
/// # Errors
/// The member is unknown, or was drained again.
pub fn end(view: &View<'_>, member: &str, is_follow_up: bool) -> Result<Decision, Refusal> {
    let name = &known(view, member)?;
    let mut drained = view.settings.drained.clone();
    if drained.remove(name).is_some() {
        if is_follow_up {
            return Err(refusal!(NotFound, "{name} was drained again meanwhile"));
        }
        let reason = format!("an operator ended the drain of {name}");
        return change(view, &drained, reason, "the drain has ended");
    }
    Ok(match drain::why_not_redundant(view, name) {
        Some(why) => answer(ResultCode::Accepted, why),
        None => answer(ResultCode::Done, format!("{name} is back in service")),
    })
}

fn known(view: &View<'_>, member: &str) -> Result<MemberName, Refusal> {
    let name = MemberName::from(member);
    match view.state.member(&name) {
        Some(_) => Ok(name),
        None => Err(refusal!(
            NotFound,
            "no member is named {member}. Hint: see `matriarch member list`"
        )),
    }
}

fn answer(status: ResultCode, text: String) -> Decision {
    Decision::Answer(RequestResult::text(status, text))
}

fn change(
    view: &View<'_>,
    drained: &BTreeMap<MemberName, Drain>,
    reason: String,
    text: &str,
) -> Result<Decision, Refusal> {
    let act = drain::record(view, drained)
        .ok_or_else(|| refusal!(Unavailable, "the cluster has no configuration yet"))?;
    Ok(Decision::Propose(
        Box::new(act),
        "drain",
        reason,
        RequestResult::text(ResultCode::Accepted, text),
    ))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::decide::script::Scenario;

    /// Each line has the statements of a scenario, a request, and the answer. The member b leads the Raft group. `?` marks a follow-up.
    const CASES: &str = "
        | drain c | an operator drained c
        | drain a | an operator drained a
        | drain x | not-found: no member is named x. Hint: see `matriarch member list`
        b: age=5000 | drain c | not-possible: the cluster cannot spare c: the remaining voters would not be a majority, because b is unreachable
        b: age=5000 | drain b | an operator drained b
        b: down | drain c | not-yet: the cluster cannot spare c: no standby would be left, because b is not running or not streaming
        settings: drained=b | drain c | not-yet: the cluster cannot spare c: the remaining voters would not be a majority, because b is drained
        settings: drained=a | drain a | accepted: switching over to b
        settings: drained=c | drain c | accepted: changing the synchronous set
        settings: drained=b; sync: quorum=1/c | drain b | accepted: transferring Raft leadership
        settings: drained=c; sync: quorum=1/b | drain c | accepted: waiting for its long transactions
        settings: drained=c; sync: quorum=1/b; c: transaction=0 | drain c | done: c is drained, and can be turned off
        sync: mode=quorum quorum=1/c | drain c | not-yet: the cluster cannot spare c: no standby would be left, because b is not running or not streaming
        b: unfit=lagging | drain c | not-yet: the cluster cannot spare c: no standby would be left, because b is not running or not streaming
        settings: drained=c; sync: quorum=1/b; c: transaction=0 | stop c | done: c is drained, and can be turned off
        settings: drained=c; sync: quorum=1/b; c: transaction=2000 | drain c | accepted: waiting for its long transactions
        settings: drained=c; sync: quorum=1/b; b: age=5000 | drain c | not-possible: the cluster cannot spare c: the remaining voters would not be a majority, because b is unreachable
        settings: drained=b; c: age=5000 | drain b | not-possible: the cluster cannot spare b: the remaining voters would not be a majority, because c is unreachable
        settings: stopped=c; sync: quorum=1/b | drain c | an operator drained c
        | stop c | c is drained, because its daemon stops
        settings: drained=c | undrain c | an operator ended the drain of c
        c: age=5000 | undrain c | accepted: it is unreachable
        sync: quorum=1/b | undrain c | accepted: it is not a synchronous standby yet
        | drain? c | not-found: the drain of c was ended meanwhile
        settings: drained=c | undrain? c | not-found: c was drained again meanwhile
        sync: quorum=1/b; c: defect=pages | undrain c | accepted: its data is damaged: base/5/16384
        | undrain c | done: c is back in service";

    #[test]
    fn a_drain_is_admitted_only_while_the_cluster_can_spare_the_member() {
        for case in CASES.trim().lines() {
            let [lines, request, expected] = Vec::from_iter(case.split('|').map(str::trim))[..] else {
                panic!("{case}")
            };
            let mut scenario = Scenario::healthy_cluster(&["a", "b", "c"]);
            scenario.state.config = "{}".to_owned();
            let lines = format!("a: serves; {lines}").replace("sync: ", "sync: mode=quorum ");
            let usual = (!lines.contains("sync:")).then_some("sync: mode=quorum quorum=1/b,c");
            for line in usual.into_iter().chain(lines.split("; ")) {
                assert!(scenario.apply_line(line).is_none(), "{line}");
            }
            let (verb, member) = request.split_once(' ').unwrap();
            let is_follow_up = verb.ends_with('?');
            let request = DrainRequest {
                is_follow_up,
                member: member.to_owned(),
                grace_ms: u64::MAX,
                until_restart_of: (verb == "stop").then_some(7),
            };
            let voters = Voters {
                leader: 2,
                all: vec![1, 2, 3],
            };
            let view = scenario.view();
            let decision = if verb.starts_with("undrain") {
                end(&view, member, is_follow_up)
            } else {
                begin(&view, &request, &voters)
            };
            let found = match decision.unwrap_or_else(|refusal| Decision::Answer(refusal.into())) {
                Decision::Answer(done) => format!("{}: {}", done.status, done.text),
                Decision::Propose(_, _, reason, _) => reason,
            };
            assert_eq!(found, expected, "{case}");
        }
    }
}
