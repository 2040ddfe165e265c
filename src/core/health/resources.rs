//! What is running out, or differs between members?

use super::failover::duration;
use super::{Evidence, list, measurements, running, server, size};
use crate::cluster::{
    Code, Condition, MemberName, PostgresReport, Report, ServerMeasurements, Topic, Usage, level,
};

/// The share of a disk or of the connections from which it is reported, percent.
const LOW_PERCENT: u64 = 90;
/// The share of a disk from which that is critical, percent.
const CRITICAL_PERCENT: u64 = 97;
/// Ages of transaction IDs that are a warning and critical. PostgreSQL stops assigning IDs shortly before 2^31.
const XID_AGES: (u64, u64) = (1_000_000_000, 1_800_000_000);
/// The difference between two wall clocks from which it is reported, milliseconds. It exceeds the delay of a report on a busy machine.
const CLOCK_SKEW_MS: u64 = 5_000;

pub(super) fn check_member(evidence: &Evidence<'_>, report: &Report, found: &mut Vec<Condition>) {
    let all = measurements(report);
    if let Some(why) = all.and_then(|all| level::why_unsupported(&all.version)) {
        found.push(Condition::new(Code::VersionMismatch, format!("it {why}")).critical_if(true));
    }
    for (dir, space) in all
        .iter()
        .flat_map(|all| &all.volumes)
        .filter(|(_, space)| space.percent() >= LOW_PERCENT)
    {
        let text = format!(
            "the file system of {dir} is {}% full, with {} free",
            space.percent(),
            size(space.free())
        );
        found.push(Condition::new(Code::DiskSpaceLow, text).critical_if(space.percent() >= CRITICAL_PERCENT));
    }
    for (dir, inodes) in all
        .iter()
        .flat_map(|all| &all.inodes)
        .filter(|(_, inodes)| inodes.percent() >= LOW_PERCENT)
    {
        let text = format!(
            "the file system of {dir} has used {}% of its inodes, with {} free. Hint: remove files, but never from pg_wal; \
             `du --inodes` finds them",
            inodes.percent(),
            inodes.free()
        );
        found
            .push(Condition::new(Code::DiskSpaceLow, text).critical_if(inodes.percent() >= CRITICAL_PERCENT));
    }
    if let Some(tried) = report
        .monitoring
        .installation()
        .filter(|it| !it.invalid_parameters.is_empty())
    {
        let text = format!(
            "PostgreSQL could not start with the new values of these parameters, so a restart reverts them: {}",
            list(&tried.invalid_parameters)
        );
        found.push(Condition::new(Code::SettingRejected, text));
    }
    if let Some(postgres) = running(report).filter(|postgres| !postgres.pending_restart.is_empty()) {
        let names = list(postgres.pending_restart.iter().map(|(name, ..)| name));
        let lowered = evidence
            .leader()
            .and_then(|leader| Some((leader.member(), running(leader)?.lowered_limit()?)));
        let hint = lowered.map_or_else(String::new, |(primary, limit)| {
            let first = if evidence.facts.state.primacy.is_standby() {
                "decrease it in the upstream cluster".to_owned()
            } else {
                format!("run `matriarch restart {}`", crate::text::shell_word(primary))
            };
            format!(". Hint: {limit} was decreased, so first {first}")
        });
        let text = match postgres.pending_restart.as_slice() {
            [(name, running, installed)] if name == PostgresReport::BINARIES => format!(
                "it runs PostgreSQL {running}, but {installed} is installed; until it is restarted, it may fail to load libraries"
            ),
            _ => format!("changed parameters require a restart: {names}{hint}"),
        };
        found.push(Condition::new(Code::RestartPending, text));
    }
    let untested = running(report)
        .and_then(|postgres| crate::config::untested_version(postgres.server_version / 10_000));
    found.extend(untested.map(|text| Condition::new(Code::VersionUntested, text)));
    if let Some(all) = all.filter(|all| !all.outdated.is_empty()) {
        let hint = if report.postgres.is_none() {
            ". Hint: run `systemctl restart matriarch` there"
        } else {
            ""
        };
        let text = format!(
            "the Matriarch binary was replaced, but these processes still run the old one: {}{hint}",
            list(&all.outdated)
        );
        found.push(Condition::new(Code::BinaryOutdated, text));
    }
    if let Some(all) = all.filter(|all| !all.pending_keys.is_empty()) {
        let text = format!(
            "changes of its node file require a restart of the daemon: {}. Hint: restart its service, or undo them",
            list(&all.pending_keys)
        );
        found.push(Condition::new(Code::RestartPending, text));
    }
    if let Some(all) = all.filter(|all| !all.suspended.is_empty()) {
        let text = format!(
            "these PostgreSQL processes are suspended: {}",
            list(&all.suspended)
        );
        found.push(Condition::new(Code::ProcessSuspended, text));
    }
    let changed = all.and_then(|all| all.collations.as_ref()?.changed_version.as_ref());
    found.extend(changed.map(|text| Condition::quoting(Code::CollationVersionChanged, text.clone())));
    if let Some(server) = server(report) {
        check_server(server, evidence.is_leader(report), found);
    }
    if let Some(leader) = evidence.leader() {
        compare(report, leader, found);
        found.extend(clock_skew(evidence, report.member(), leader.member()));
    }
}

/// Compares the wall clocks of a member and the leader. The ages of both reports refer to the same moment.
fn clock_skew(evidence: &Evidence<'_>, member: &MemberName, leader: &MemberName) -> Option<Condition> {
    let clock_ms = |name| {
        let mut all = evidence.facts.members.iter();
        all.find(|aged| aged.report.member() == name)?.wall_ms()
    };
    let own_ms = clock_ms(member)?;
    let other_ms = clock_ms(leader)?;
    let skew_ms = own_ms.abs_diff(other_ms);
    (skew_ms >= CLOCK_SKEW_MS).then(|| {
        let text = format!(
            "its clock is {} {} that of {leader}, so backups and commits may have incorrect timestamps",
            duration(skew_ms.saturating_add(500) / 1_000),
            if own_ms > other_ms { "ahead of" } else { "behind" }
        );
        Condition::new(Code::ClockSkew, text)
    })
}

fn check_server(server: &ServerMeasurements, is_leader: bool, found: &mut Vec<Condition>) {
    let mut add = |code, text: String| found.push(Condition::new(code, text));
    let in_use = |what, Usage { used, limit }| format!("{used} of {limit} {what} are in use");
    // A primary without a free connection has a condition of its own.
    if server.connections.percent() >= LOW_PERCENT && !(is_leader && server.connections.free() == 0) {
        add(
            Code::ConnectionsLow,
            in_use("connections for clients (max_connections)", server.connections),
        );
    }
    for (what, usage) in [
        ("WAL senders (max_wal_senders)", server.wal_senders),
        ("replication slots (max_replication_slots)", server.slots),
    ] {
        if usage.percent() >= 100 {
            add(
                Code::ConnectionsLow,
                format!("{}. Hint: raise the limit", in_use(what, usage)),
            );
        }
    }
    if !server.unsafe_writes.is_empty() {
        add(
            Code::UnsafeWrites,
            format!(
                "a power failure can corrupt its data, because these are off: {}",
                list(&server.unsafe_writes)
            ),
        );
    }
    if !server.overridden.is_empty() {
        add(
            Code::SettingOverridden,
            format!(
                "local settings override the dynamic configuration: {}",
                list(&server.overridden)
            ),
        );
    }
    // The standbys have the same ages.
    if is_leader && server.xid_age >= XID_AGES.0 {
        let text = format!(
            "the oldest transaction or multixact ID has age {}; writes stop at about 2100000000",
            server.xid_age
        );
        found.push(Condition::new(Code::XidAge, text).critical_if(server.xid_age >= XID_AGES.1));
    }
}

/// The versions that differ between a member and the leader.
fn compare(report: &Report, leader: &Report, found: &mut Vec<Condition>) {
    let name = leader.member();
    let ours = |report| Some(format!("Matriarch {}", measurements(report)?.version));
    let postgres = |report| {
        running(report).map(|it| {
            format!(
                "PostgreSQL {}.{}",
                it.server_version / 10_000,
                it.server_version % 10_000
            )
        })
    };
    for (own, other) in [
        ours(report).zip(ours(leader)),
        postgres(report).zip(postgres(leader)),
    ]
    .into_iter()
    .flatten()
    {
        if own != other {
            found.push(Condition::new(
                Code::VersionMismatch,
                format!("it runs {own}, but {name} runs {other}"),
            ));
        }
    }
}

pub(super) fn summary(found: &[Condition]) -> String {
    let mut codes: Vec<_> = found
        .iter()
        .map(|condition| condition.code)
        .filter(|code| code.topic() == Topic::Resources)
        .collect();
    codes.dedup();
    if codes.is_empty() {
        "no shortages or differences between members found".to_owned()
    } else {
        list(codes.iter().map(|code| code.as_str()))
    }
}
