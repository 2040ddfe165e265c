//! Reports, their responses and the leases in them, as `src/node/reporter.rs` and `src/leader/peer_service.rs` carry them.

use super::events::{Event, Message};
use super::guard;
use super::mutation::Mutation;
use super::node::{GuardSlot, LeaseRequest, Node};
use super::world::World;
use matriarch_core::cluster::{Epoch, EpochClaim, LeaseGrant, LeaseStatus, Moment, Report, ReportResponse};
use matriarch_core::node::LeaderAnswer;
use std::sync::Arc;

const ASK_DEADLINE: u64 = 500_000;

fn line_at(world: &mut World, n: usize, to: usize, us: u64) {
    let at = world.now + us;
    let now = world.now;
    let Some(daemon) = world.daemon(n) else { return };
    let run = daemon.run;
    let line = &mut daemon.lines[to];
    if line.pending <= now || at < line.pending {
        line.pending = at;
        world.after(us, Event::Report(n, run, to));
    }
}

pub fn send_at_once(world: &mut World, n: usize) {
    for to in 0..world.nodes.len() {
        let Some(daemon) = world.daemon(n) else { return };
        daemon.lines[to].urgent = true;
        if daemon.lines[to].requested_at.is_none() {
            line_at(world, n, to, 0);
        }
    }
}

pub fn send(world: &mut World, n: usize, to: usize) {
    let now_us = world.now;
    let now = world.moment(n);
    let Some(daemon) = world.daemon(n) else { return };
    let line = &mut daemon.lines[to];
    if line.pending > now_us {
        return;
    }
    if let Some(requested_at) = line
        .requested_at
        .filter(|requested_at| now_us < requested_at + ASK_DEADLINE)
    {
        line_at(world, n, to, requested_at + ASK_DEADLINE - now_us);
        return;
    }
    if now.since(daemon.loop_at) < daemon.lease.patience_ms() {
        line.requested_at = Some(now_us);
        line.serial += 1;
        line.urgent = false;
        let serial = line.serial;
        let mut report = daemon.report.clone();
        report.sent_at = now;
        world.send(n, to, Message::Report(Box::new(report), serial));
    }
    line_at(world, n, to, ASK_DEADLINE);
}

pub fn receive(world: &mut World, from: usize, n: usize, report: Report, serial: u64) {
    let now = world.moment(n);
    let unconfirmed = world.mutation == Mutation::AnswerUnconfirmed;
    let leads = world.nodes[n].raft.lead(world.now, !unconfirmed).is_some();
    if world.nodes[n].has_no_place_for(&report) {
        world.send(n, from, Message::Reply(None, serial));
        return;
    }
    let node = &mut world.nodes[n];
    let Some(daemon) = &mut node.daemon else { return };
    let sent_at = report.sent_at;
    let run = daemon.run;
    let asks = match report.epoch_claim {
        EpochClaim::Holding { epoch } => Some(epoch),
        _ => None,
    };
    let _ = daemon
        .member_reports
        .receive(report, &node.state, &node.settings, now);
    if !leads {
        world.send(n, from, Message::Reply(None, serial));
        return;
    }
    if !std::mem::replace(&mut daemon.lead_due, true) {
        world.after(300, Event::Lead(n, run, false));
    }
    let Some(epoch) = asks else {
        answer(world, n, from, sent_at, serial, None);
        return;
    };
    if unconfirmed {
        let grant = grant(world, n, from, epoch);
        answer(world, n, from, sent_at, serial, grant);
        return;
    }
    let Some((round, applied, out)) = world.nodes[n].raft.confirm(world.now) else {
        return;
    };
    let until = world.now + ASK_DEADLINE;
    if let Some(daemon) = world.daemon(n) {
        daemon.asking.push(LeaseRequest {
            round,
            applied,
            until,
            from,
            sent_at,
            serial,
            epoch,
        });
    }
    world.send_raft(n, out);
    grant_confirmed(world, n);
}

/// Grants leases for the reports whose round a quorum has confirmed.
pub fn grant_confirmed(world: &mut World, n: usize) {
    let now_us = world.now;
    let node = &mut world.nodes[n];
    let Some(daemon) = &mut node.daemon else { return };
    if daemon.asking.is_empty() {
        return;
    }
    if !node.raft.believes_to_lead() {
        daemon.asking.clear();
        return;
    }
    daemon.asking.retain(|asking| asking.until > now_us);
    let (ready, rest): (Vec<LeaseRequest>, Vec<LeaseRequest>) = std::mem::take(&mut daemon.asking)
        .into_iter()
        .partition(|asking| node.raft.confirmed(asking.round) && node.raft.applied >= asking.applied);
    daemon.asking = rest;
    for asking in ready {
        let grant = grant(world, n, asking.from, asking.epoch);
        answer(world, n, asking.from, asking.sent_at, asking.serial, grant);
    }
}

fn grant(world: &mut World, n: usize, requester: usize, epoch: Epoch) -> Option<LeaseGrant> {
    let now = world.moment(n);
    let name = world.nodes[requester].name.clone();
    let node = &world.nodes[n];
    if world.mutation == Mutation::AnyEpochLeased {
        return Some(LeaseGrant {
            epoch,
            ttl_ms: node.state.ttl_ms,
        });
    }
    node.daemon
        .as_ref()?
        .member_reports
        .grant(&name, epoch, &node.state, now)
}

fn answer(world: &mut World, n: usize, to: usize, sent_at: Moment, serial: u64, grant: Option<LeaseGrant>) {
    let now = world.moment(n);
    let node = &world.nodes[n];
    let Some(daemon) = &node.daemon else { return };
    let answer = ReportResponse {
        sent_at,
        revision: node.state.revision,
        grant,
        duplicate_of: None,
        leader_status: daemon.member_reports.leader_status(),
        digest: daemon.member_reports.digest(now),
        writer_lease: daemon.member_reports.writer_lease(&node.state, now),
        vip_ms: None,
    };
    world.send(n, to, Message::Reply(Some(Box::new(answer)), serial));
}

pub fn replied(world: &mut World, from: usize, n: usize, answer: Option<Box<ReportResponse>>, serial: u64) {
    let now = world.moment(n);
    let interval = world.nodes[n].settings.report_interval_ms * 1_000;
    let Some(daemon) = world.daemon(n) else { return };
    let line = &mut daemon.lines[from];
    // The request has timed out; a later response is discarded.
    if line.serial != serial || line.requested_at.take().is_none() {
        return;
    }
    let us = if line.urgent { 0 } else { interval };
    line_at(world, n, from, us);
    let Some(answer) = answer else { return };
    let Node {
        daemon: Some(daemon),
        guard,
        ..
    } = &mut world.nodes[n]
    else {
        return;
    };
    if let Some(grant) = answer.grant {
        let counted = match world.mutation {
            Mutation::DeadlineFromReceipt => now,
            _ => answer.sent_at,
        };
        daemon.lease.accept(grant, counted, &mut GuardSlot(guard));
    }
    let writer_lease = answer.writer_lease.map(|(epoch, left_ms)| LeaseStatus {
        epoch,
        until: answer.sent_at.plus(left_ms),
    });
    let is_news = daemon.answer.take_in(LeaderAnswer {
        at: answer.sent_at,
        at_s: 0,
        leader_status: Some(answer.leader_status),
        revision: answer.revision,
        digest: Arc::new(answer.digest),
        duplicate_of: None,
        writer_lease: writer_lease.unwrap_or_default(),
    });
    guard::wake(world, n);
    if is_news {
        world.wake(n);
    }
}
