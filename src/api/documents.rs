//! The JSON documents: status, cluster, history and configuration, with Patroni's keys in Patroni's order.

use super::responses::{ClusterDocument, ClusterMember};
use super::view::View;
use super::wire::dumps;
use matriarch_base::clock;
use matriarch_core::cluster::{
    Condition, Facts, Lsn, Member, MemberName, Moment, PostgresReport, PostgresState, Promotion, Report,
    Role, SyncMode, WalSender,
};
use matriarch_core::config;
use matriarch_core::health::{self, Health};
use serde_json::{Map, Value, json};

/// The Patroni release whose REST API is implemented.
pub const CONTRACT: &str = "4.1.4";

/// State and role of a witness, which runs no PostgreSQL.
const WITNESS: &str = "witness";

/// The entries of several JSON objects, in order.
pub(super) fn entries<const N: usize>(parts: [Value; N]) -> impl Iterator<Item = (String, Value)> {
    parts.into_iter().flat_map(|part| match part {
        Value::Object(entries) => entries,
        _ => Map::new(),
    })
}

/// Joins JSON objects into one and leaves out the keys whose value is null. Nested objects keep theirs.
pub(crate) fn object<const N: usize>(parts: [Value; N]) -> Value {
    entries(parts).filter(|(_, value)| !value.is_null()).collect()
}

/// A flag that is present only if it is true.
fn flag(is_set: bool) -> Option<bool> {
    is_set.then_some(true)
}

/// A list that is present only if it has items.
fn list<T>(items: impl IntoIterator<Item = T>) -> Option<Vec<T>> {
    Some(Vec::from_iter(items)).filter(|items| !items.is_empty())
}

/// The status document: the body of `/patroni` and of every health probe. An absent key means false.
pub fn status_document(facts: &Facts, now: Moment) -> String {
    let view = View { facts, now };
    let postgres = facts.report.postgres.as_ref();
    let server = match postgres {
        Some(postgres) => server_status(&view, postgres),
        None => json!({"state": WITNESS, "role": WITNESS}),
    };
    let system_id = facts.state.system_id.or_else(|| postgres?.system_id);
    let cluster = json!({
        "pause": flag(facts.state.pause.is_on()),
        "cluster_unlocked": flag(view.is_unlocked()),
        "failsafe_mode_is_active": flag(facts.failsafe),
        "dcs_last_seen": facts.last_seen_s,
        "tags": view.own_tags().and_then(|tags| shown_tags(&tags.shown)),
        "database_system_identifier": system_id.map(|id| id.to_string()),
    });
    let mut ours = json!({
        "version": env!("CARGO_PKG_VERSION"),
        "epoch": facts.state.epoch.0,
        "revision": facts.state.revision.0,
        "raft_leader": facts.raft.leader.as_ref().map(MemberName::as_str),
    });
    if let (Some(why), Some(ours)) = (stale_reason(facts, now), ours.as_object_mut()) {
        ours.insert("trouble".into(), why.into());
    }
    let daemon = json!({
        "patroni": identity(&facts.scope, facts.me.as_str()),
        "scheduled_restart": scheduled_restart(&facts.report),
        "watchdog_failed": flag(facts.vitals.guard.is_some_and(|guard| guard.barred)),
        "matriarch": ours,
    });
    let restart = match postgres.map(restart_reasons) {
        Some(reasons) if !reasons.is_empty() => {
            json!({"pending_restart": true, "pending_restart_reason": reasons})
        }
        _ => Value::Null,
    };
    dumps(&object([server, cluster, restart, daemon]))
}

/// The status document before the node knows anything.
pub fn starting_document(scope: &str, name: &str) -> String {
    dumps(&json!({
        "state": PostgresState::Starting.word(),
        "role": Role::Uninitialized.word(),
        "cluster_unlocked": true,
        "patroni": identity(scope, name),
        "matriarch": {"version": env!("CARGO_PKG_VERSION")},
    }))
}

fn identity(scope: &str, name: &str) -> Value {
    json!({"version": CONTRACT, "scope": scope, "name": name})
}

/// The keys of the status document that describe the local server.
fn server_status(view: &View<'_>, postgres: &PostgresReport) -> Value {
    let role = match postgres.role {
        Role::Replica if view.leads_standby() => Role::StandbyLeader,
        role => role,
    };
    if postgres.state != PostgresState::Running {
        return json!({"state": postgres.state.word(), "role": role.word()});
    }
    let bytes = |lsn: Option<Lsn>| lsn.map_or(0, |lsn| lsn.0);
    let xlog = if postgres.role == Role::Replica {
        json!({
            "received_location": bytes(postgres.received.or(postgres.replayed)),
            "replayed_location": bytes(postgres.replayed),
            "replayed_timestamp": postgres.replayed_timestamp,
            "paused": postgres.replay_paused,
        })
    } else {
        json!({"location": bytes(postgres.location)})
    };
    let sync_mode = view.local_sync_mode();
    json!({
        "state": postgres.state.word(),
        "postmaster_start_time": postgres.postmaster_start_time,
        "role": role.word(),
        "server_version": postgres.server_version,
        "xlog": xlog,
        "sync_standby": flag(sync_mode == SyncMode::On),
        "quorum_standby": flag(sync_mode == SyncMode::Quorum),
        "timeline": postgres.timeline.map(|timeline| timeline.0),
        "replication_state": postgres.replication_state,
        "replication": list(view.facts.walsenders.iter().map(walsender)),
    })
}

fn walsender(sender: &WalSender) -> Value {
    json!({
        "usename": sender.usename,
        "application_name": sender.application_name,
        "client_addr": sender.client_addr,
        "state": sender.state,
        "sync_state": sender.sync_state,
        "sync_priority": sender.sync_priority,
    })
}

/// The old and the new value of each parameter that waits for a restart.
fn restart_reasons(postgres: &PostgresReport) -> Map<String, Value> {
    postgres
        .pending_restart
        .iter()
        .map(|(name, old, new)| {
            let [old, new] = [old, new].map(|value| config::shown_parameter(name, value));
            (name.clone(), json!({"old_value": old, "new_value": new}))
        })
        .collect()
}

fn scheduled_restart(report: &Report) -> Option<Value> {
    serde_json::from_str(report.scheduled_restart.as_deref()?).ok()
}

/// A member's tags as an object; `None` if it has none.
pub(super) fn shown_tags(text: &str) -> Option<Value> {
    let tags: Value = serde_json::from_str(text).ok()?;
    tags.as_object()
        .is_some_and(|map| !map.is_empty())
        .then_some(tags)
}

/// `GET /cluster`: the members with a fresh report, sorted by name. Witnesses hold no data and are not listed. Unreachable
/// members are in a separate list, because Patroni's clients count the members and connect to them.
pub fn cluster_document(facts: &Facts, now: Moment) -> String {
    let view = View { facts, now };
    let primary = view.primary_location();
    let members = facts
        .state
        .members
        .iter()
        .filter_map(|(name, member)| {
            let role = match view.acknowledges(name) {
                _ if view.leads(name) => leader_word(facts),
                SyncMode::Off => "replica",
                SyncMode::On => "sync_standby",
                SyncMode::Quorum => "quorum_standby",
            };
            cluster_member(member, view.fresh_report(name)?, role, primary)
        })
        .collect();
    let all = facts.state.members.values();
    dumps(&ClusterDocument {
        members,
        unreachable: all
            .filter_map(|member| unreachable_member(&view, member))
            .collect(),
        stale_reason: stale_reason(facts, now),
        conditions: conditions(&health::assess(facts, now)),
        pause: facts.state.pause.is_on(),
        drained: facts.settings.drained.keys().map(ToString::to_string).collect(),
        scheduled_switchover: scheduled_switchover(facts),
        scope: facts.scope.clone(),
    })
}

/// `GET /status`: the result of the health model.
pub fn health_document(facts: &Facts, now: Moment) -> String {
    let health = health::assess(facts, now);
    let linked = json!({"conditions": conditions(&health)});
    dumps(&entries([json!(health), linked]).collect::<Value>())
}

/// The conditions, each with the link to its section of the runbook.
pub(super) fn conditions(health: &Health) -> Vec<Value> {
    let linked = |condition: &Condition| {
        let link = json!({"runbook": format!("docs/runbook.md#{}", condition.code.as_str())});
        entries([json!(condition), link]).collect::<Value>()
    };
    health.conditions.iter().map(linked).collect()
}

/// Why this node's documents may be out of date.
pub(super) fn stale_reason(facts: &Facts, now: Moment) -> Option<String> {
    health::lost_contact(facts, now).map(|condition| condition.message)
}

/// `GET /failsafe`: the members that hold data, each with its REST address; `None` while `failsafe_mode` is off.
pub fn failsafe_document(facts: &Facts) -> Option<String> {
    if !facts.settings.failsafe_mode {
        return None;
    }
    let members = facts
        .state
        .members
        .iter()
        .filter(|(_, member)| !member.is_witness());
    let address = |(name, member): (&MemberName, &Member)| {
        let url = member.info.api_url.as_str();
        (name.as_str().to_owned(), Value::from(url))
    };
    Some(dumps(&members.map(address).collect::<Map<_, _>>()))
}

fn scheduled_switchover(facts: &Facts) -> Option<Value> {
    let switchover = facts
        .state
        .switchover
        .as_ref()
        .filter(|switchover| switchover.under_way.is_none())?;
    Some(object([json!({
        "at": switchover.at.as_ref()?.iso,
        "from": switchover.from.as_ref().map(MemberName::as_str),
        "to": switchover.to.as_ref().map(MemberName::as_str),
    })]))
}

/// The role of the member that leads.
fn leader_word(facts: &Facts) -> &'static str {
    if facts.state.primacy.is_standby() {
        "standby_leader"
    } else {
        "leader"
    }
}

/// A member that no longer sends reports: its address, and for how long it has been silent, if known.
fn unreachable_member(view: &View<'_>, member: &Member) -> Option<ClusterMember> {
    let name = &member.info.name;
    let silent_ms = match view.report(name) {
        Some((_, age_ms)) => Some(age_ms),
        // This daemon has just started and may not have received any report yet.
        None if view.now.since(view.facts.begun) < Facts::patience_ms(&view.facts.settings) => return None,
        None => None,
    };
    if view.fresh_report(name).is_some() {
        return None;
    }
    // Without a Raft leader all reports grow old, also that of a voter which this node still hears.
    let raft = &view.facts.raft;
    let is_heard = !view.facts.is_fresh(view.now)
        && [raft.id, member.info.raft_id]
            .iter()
            .all(|id| raft.voter_ids.contains(id))
        && !raft.silent_voters.contains(&name.0);
    let role = if view.leads(name) {
        leader_word(view.facts)
    } else {
        "replica"
    };
    let state = if is_heard { "unknown" } else { "unreachable" };
    let silence = silent_ms.map(|ms| ("silent_s".to_owned(), json!(ms / 1_000)));
    Some(ClusterMember {
        details: Map::from_iter(silence),
        ..registered_member(member, role, state)?
    })
}

/// The keys that need no report; `None` for a witness.
fn registered_member(member: &Member, role: &str, state: &str) -> Option<ClusterMember> {
    let info = &member.info;
    let endpoint = info.postgres.as_ref()?;
    Some(ClusterMember {
        name: info.name.as_str().to_owned(),
        role: role.to_owned(),
        state: state.to_owned(),
        site: info.site.clone(),
        api_url: Some(info.api_url.clone()),
        host: Some(endpoint.host.clone()),
        port: Some(endpoint.port),
        tags: shown_tags(&info.tags.shown),
        ..ClusterMember::default()
    })
}

fn cluster_member(
    member: &Member,
    report: &Report,
    role: &str,
    primary: Option<Lsn>,
) -> Option<ClusterMember> {
    let postgres = report.postgres.as_ref()?;
    let state = match postgres.replication_state.as_deref() {
        Some(replication) if postgres.state == PostgresState::Running && role != "leader" => replication,
        _ => postgres.state.word(),
    };
    let details = match role {
        "leader" | "standby_leader" => Map::new(),
        _ => entries([positions(postgres, primary)]).collect(),
    };
    let pooler = member.info.pooler.as_ref();
    Some(ClusterMember {
        proxy_url: pooler.map(|pooler| format!("postgres://{pooler}/postgres")),
        timeline: postgres.timeline,
        pending_restart: !postgres.pending_restart.is_empty(),
        pending_restart_reason: restart_reasons(postgres),
        scheduled_restart: scheduled_restart(report),
        details,
        ..registered_member(member, role, state)?
    })
}

/// The WAL positions of a standby, and their distances from that of the primary.
fn positions(postgres: &PostgresReport, primary: Option<Lsn>) -> Value {
    let lag = |at: Option<Lsn>| {
        at.zip(primary)
            .map_or(json!("unknown"), |(at, primary)| at.behind(primary).into())
    };
    let lsn = |at: Option<Lsn>| at.map_or("unknown".to_owned(), |at| at.to_string());
    // A former primary that does not follow the new one yet reports only `location`.
    let received = postgres.received.max(postgres.replayed).or(postgres.location);
    json!({
        "receive_lag": lag(received),
        "receive_lsn": lsn(received),
        "replay_lag": lag(postgres.replayed),
        "replay_lsn": lsn(postgres.replayed),
        "lag": lag(received),
        "lsn": lsn(received),
    })
}

/// The reason that PostgreSQL writes into a timeline's history file at each of our promotions, and that scripts search for.
const PROMOTED: &str = "no recovery target specified";

/// `GET /history`: one row for each timeline that ended. PostgreSQL's reason is followed by the rule that ended it.
pub fn history_document(facts: &Facts) -> String {
    dumps(
        &facts
            .state
            .timelines
            .iter()
            .map(|promotion| history_row(facts, promotion))
            .collect::<Vec<_>>(),
    )
}

fn history_row(facts: &Facts, promotion: &Promotion) -> Value {
    let change = facts
        .state
        .change_of(promotion.epoch)
        .and_then(|event| event.change.as_ref());
    let loss = change.filter(|change| change.may_lose_commits);
    let loss = loss.map_or_else(String::new, |change| format!("; {}", change.loss()));
    json!([
        promotion.parent.0,
        promotion.switch.0,
        format!("{PROMOTED} ({}){loss}", promotion.rule),
        iso_time(promotion.at_ms),
        promotion.member.as_str(),
    ])
}

/// Wall-clock time in ISO 8601, UTC.
pub(super) fn iso_time(at_ms: u64) -> String {
    clock::timestamp(at_ms)
        .strftime("%Y-%m-%dT%H:%M:%S.%6f+00:00")
        .to_string()
}

/// `GET /config`: the dynamic configuration as entered; `None` while the cluster has none.
pub fn config_document(config: &str) -> Option<String> {
    Some(dumps(&serde_json::from_str::<Value>(config).ok()?))
}
