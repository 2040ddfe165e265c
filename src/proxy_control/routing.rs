//! Computes the proxy's options, routes and lease from this node's facts, without I/O.

use matriarch_core::cluster::{
    AgedReport, Endpoint, Epoch, EpochClaim, Event, Facts, Gate, Lsn, Member, MemberName, Moment, Origin,
    PostgresState, PrimaryChange, Report, Role, State,
};
use matriarch_core::config::{PostgresConfig, Proxy};
use matriarch_core::decide::lease::STOP_MARGIN_MS;
use matriarch_proxy::messages::{Certificate, Lease, ProxyOptions, ProxyRole, Routes, ServerInfo};
use std::path::PathBuf;

/// Each proxy may use one in `SHARE` of a server's connections for log-ins in progress, within the bounds `LOGINS`.
const SHARE: usize = 8;
const LOGINS: (usize, usize) = (8, 64);
/// A replica whose last report to the leader is older than this gets no new readers.
const SILENT_MS: u64 = 3_000;

/// PostgreSQL's default of `max_connections`.
const USUAL_CONNECTIONS: usize = 100;

/// What the local server adds to the node file.
#[derive(Clone, Debug, Default)]
pub(super) struct Local {
    /// The server's certificate and key files.
    pub(super) shown: Option<(PathBuf, PathBuf)>,
    /// The user id that root switches to for reading them.
    pub(super) owner: Option<u32>,
    /// See [`ProxyOptions::leaving`].
    pub(super) leaving: Option<std::net::IpAddr>,
    /// See [`ProxyOptions::virtual_ip`].
    pub(super) virtual_ip: Option<std::net::IpAddr>,
}

/// Computes the proxy's options from its section of the node file.
pub(super) fn options(
    section: &Proxy,
    postgres: Option<&PostgresConfig>,
    local: &Local,
    facts: Option<&Facts>,
    known: &[ServerInfo],
) -> ProxyOptions {
    let max_connections = facts.and_then(|facts| {
        facts
            .settings
            .postgresql
            .parameters
            .get("max_connections")?
            .parse()
            .ok()
    });
    let own = section.certfile.as_ref().map(|certfile| Certificate {
        certfile: certfile.clone(),
        keyfile: section.keyfile.clone().unwrap_or_else(|| certfile.clone()),
        password: section
            .keyfile_password
            .as_ref()
            .map(|password| password.reveal().to_owned()),
        owner: None,
    });
    let servers = local.shown.as_ref().map(|(certfile, keyfile)| Certificate {
        certfile: certfile.clone(),
        keyfile: keyfile.clone(),
        password: None,
        owner: local.owner,
    });
    // Unless the section names a CA, servers are verified with that of the node's own connections to them.
    let inherited = match section.sslrootcert {
        Some(_) => None,
        None => postgres.and_then(PostgresConfig::server_ca),
    };
    ProxyOptions {
        rw: section.rw.clone(),
        ro: section.ro.clone(),
        hold_ms: section.hold_timeout_ms,
        handshake_ms: section.handshake_timeout_ms,
        most: section.max_connections,
        most_of_one: section.max_connections_per_client,
        proxy_protocol: !section.proxy_protocol.is_empty(),
        balancers: section.proxy_protocol.iter().map(ToString::to_string).collect(),
        logins: (max_connections.unwrap_or(USUAL_CONNECTIONS) / SHARE).clamp(LOGINS.0, LOGINS.1),
        servers: facts.map_or_else(Vec::new, |facts| server_infos(facts, known)),
        access: section.access.clone(),
        allow_superusers: section.allow_superusers,
        allow_replication: section.allow_replication,
        ro_on_primary: section.ro_on_primary,
        own_role: postgres.map(|postgres| proxy_role(section, postgres)),
        auth_file: section.auth_file.clone(),
        certificate: own.or(servers),
        sslmode: section.sslmode.clone(),
        ignores_server_name: inherited.as_ref().is_some_and(|(_, checks_name)| !checks_name),
        sslrootcert: inherited
            .map(|(ca, _)| ca)
            .or_else(|| section.sslrootcert.clone()),
        move_sessions: section.move_sessions,
        leaving: local.leaving,
        virtual_ip: local.virtual_ip,
        is_pooler_down: facts.and_then(|facts| facts.report.monitoring.pgbouncer.as_ref()?.is_up)
            == Some(false),
    }
}

/// The certificate that the proxy presents if these are the server's certificate and key.
pub(crate) fn certificate(section: &Proxy, shown: Option<(PathBuf, PathBuf)>) -> Option<Certificate> {
    options(
        section,
        None,
        &Local {
            shown,
            ..Local::default()
        },
        None,
        &[],
    )
    .certificate
}

/// Whether a clone of this member has TLS without a setting in its node file.
pub(super) fn inherits_tls(report: &Report) -> bool {
    let server = report
        .monitoring
        .measurements
        .as_ref()
        .and_then(|all| all.server.as_ref());
    let parameters = server.and_then(|server| server.parameters.as_ref());
    parameters.is_some_and(|parameters| parameters.enable_tls())
}

/// The role for the proxy's own queries.
pub(crate) fn proxy_role(section: &Proxy, postgres: &PostgresConfig) -> ProxyRole {
    let superuser = &postgres.auth.superuser;
    let (username, password) = match &section.authentication {
        Some(login) => (&login.username, Some(&login.password)),
        None => (&superuser.username, superuser.password.as_ref()),
    };
    ProxyRole {
        username: username.clone(),
        password: password.map(|secret| secret.reveal().to_owned()),
        superuser: superuser.username.clone(),
        database: postgres.database.clone(),
        sslmode: superuser.sslmode.clone(),
        sslrootcert: superuser.options.get("sslrootcert").map(PathBuf::from),
    }
}

/// What the members report about their servers. What they do not report at the moment stays as it is `known`.
fn server_infos(facts: &Facts, known: &[ServerInfo]) -> Vec<ServerInfo> {
    let describe = |(name, member): (&MemberName, &Member)| {
        let endpoint = member.info.postgres.clone()?;
        let known = known.iter().find(|known| known.endpoint == endpoint);
        let aged = facts.members.iter().find(|aged| aged.report.member() == name);
        let theirs = aged.and_then(|aged| aged.report.monitoring.measurements.as_deref());
        let networks = theirs.and_then(|all| all.networks.as_ref());
        Some(ServerInfo {
            endpoint,
            networks: networks
                .or(known.map(|known| &known.networks))
                .cloned()
                .unwrap_or_default(),
        })
    };
    facts.state.members.iter().filter_map(describe).collect()
}

/// The lease of the current primary.
pub(super) fn lease(facts: &Facts) -> Lease {
    Lease {
        epoch: facts.writer_lease.epoch,
        until: facts.writer_lease.until,
    }
}

/// Routes writers to the primary of the agreed epoch while its gate is open, and readers to replicas with little lag. `announced` is
/// what the primary reported to this node directly; it may be newer than what the leader passed on.
pub(super) fn routes(facts: &Facts, announced: Option<&Gate>, max_lag: Option<u64>) -> Routes {
    let state = &facts.state;
    let info = |name: &MemberName| {
        if state.is_removed(name) {
            return None;
        }
        state.member(name).map(|member| &member.info)
    };
    let endpoint = |name: &MemberName| info(name).and_then(|info| info.postgres.clone());
    let held = state.primacy.held().filter(|(_, epoch)| *epoch == state.epoch);
    let gate = held.and_then(|(holder, _)| gate(facts, announced, holder));
    let open = gate.as_ref().filter(|gate| gate.epoch == Some(state.epoch));
    let rw = open.and_then(|gate| info(&gate.member));
    let next = next(state).filter(|next| rw.is_none_or(|primary| primary.name != **next));
    let position = held.and_then(|(_, epoch)| position(facts, epoch));
    let is_outdated = facts
        .settings
        .is_isolated_after(facts.loop_at.since(facts.members_at));
    let knows_lag = max_lag.is_none() || facts.knows_lag(facts.loop_at);
    let fit = |aged: &&AgedReport| {
        let name = aged.report.member();
        let tagged = state
            .member(name)
            .is_none_or(|member| member.info.tags.noloadbalance);
        let diverged = aged.report.postgres.as_ref().is_some_and(|postgres| {
            postgres.diverged
                || postgres
                    .timeline
                    .is_some_and(|timeline| state.predates_restore(timeline))
        });
        let is_impaired = aged.report.sheds_readers(facts);
        !tagged
            && !diverged
            && !is_impaired
            && aged.age_ms < SILENT_MS
            && (!is_outdated || *name == facts.me)
            && knows_lag
            && is_near(&aged.report, position, max_lag)
    };
    let named = |aged: &AgedReport| endpoint(aged.report.member());
    let replicas = |are_apart: bool| -> Vec<Endpoint> {
        let there = facts
            .members
            .iter()
            .filter(|aged| state.are_apart(&facts.me, aged.report.member()) == are_apart);
        there.filter(fit).filter_map(named).collect()
    };
    // Those at other sites only if this one has none.
    let mut ro = Some(replicas(false))
        .filter(|local| !local.is_empty())
        .unwrap_or_else(|| replicas(true));
    ro.sort();
    let others = facts
        .members
        .iter()
        .filter(|aged| *aged.report.member() != facts.me);
    let peer = |aged: &AgedReport| aged.report.proxy.as_ref().map(ToString::to_string);
    Routes {
        epoch: state.epoch,
        rw: rw.and_then(|info| info.postgres.clone()),
        ro,
        is_isolated: false,
        all: state.members.keys().filter_map(endpoint).collect(),
        peers: others.filter_map(peer).collect(),
        next: next.and_then(endpoint),
        is_stopping: state.upgrade_in_cutover().is_some() || gate.is_some_and(|gate| gate.is_stopping),
        last_loss: last_loss(state),
        system_id: state.system_id,
    }
}

/// Detects that this node is cut off from the cluster. Time in which the daemon itself did not run shows nothing about that.
#[derive(Default)]
pub(super) struct Isolation {
    running_since: Moment,
    loop_at: Moment,
}

impl Isolation {
    /// Whether the node has had no contact with a leader for as long as a primary runs without one, and knows no lease that lets one run.
    pub(super) fn observe(&mut self, facts: &Facts) -> bool {
        let now = facts.loop_at;
        let ttl_ms = facts.state.ttl_ms.max(facts.settings.ttl_ms);
        if now.since(std::mem::replace(&mut self.loop_at, now)) > ttl_ms / 2 {
            self.running_since = now;
        }
        let soon = now.plus(STOP_MARGIN_MS);
        soon.since(facts.last_seen.max(self.running_since)) >= ttl_ms && facts.writer_lease.until <= soon
    }
}

/// The target of a switchover in progress, or the server that is being promoted.
fn next(state: &State) -> Option<&MemberName> {
    let (holder, epoch) = state.primacy.held().filter(|(_, epoch)| *epoch == state.epoch)?;
    let asked = state.switchover.as_ref();
    let awaited = asked.and_then(|asked| asked.of(epoch)).map(|begun| &begun.to);
    let rises = state
        .primacy
        .origin()
        .is_some_and(|(origin, _)| origin == Origin::Promotion);
    awaited.or_else(|| rises.then_some(holder))
}

/// The primary's gate, by its newest report.
fn gate(facts: &Facts, announced: Option<&Gate>, holder: &MemberName) -> Option<Gate> {
    if *holder == facts.me {
        return Some(Gate::of(&facts.report, facts.loop_at));
    }
    let aged = facts.members.iter().find(|aged| aged.report.member() == holder);
    let passed_on = aged.map(|aged| {
        Gate::of(
            &aged.report,
            Moment(facts.members_at.0.saturating_sub(aged.age_ms)),
        )
    });
    let announced = announced.filter(|gate| gate.member == *holder).cloned();
    passed_on.into_iter().chain(announced).max_by_key(|gate| gate.at)
}

/// The last epoch that may lack commits which clients have seen: that of a restore, or of a failover without all WAL.
fn last_loss(state: &State) -> Epoch {
    let may_have_lost = |event: &&Event| {
        let is_lossy = |change: &PrimaryChange| change.may_lose_commits && !change.is_planned;
        event.change.as_ref().is_some_and(is_lossy) && !event.has_all_wal()
    };
    let failover = state.events.iter().rfind(may_have_lost).map(|event| event.epoch);
    let restore = state.last_restore().map(|restore| restore.epoch);
    failover.max(restore).unwrap_or_default()
}

/// The last known WAL position of the primary.
fn position(facts: &Facts, epoch: Epoch) -> Option<Lsn> {
    let holding =
        |report: &Report| matches!(report.epoch_claim, EpochClaim::Holding { epoch: of } if of == epoch);
    let primary = facts.members.iter().find(|aged| holding(&aged.report))?;
    primary.report.postgres.as_ref()?.location
}

fn is_near(report: &Report, position: Option<Lsn>, max_lag: Option<u64>) -> bool {
    let Some(postgres) = &report.postgres else {
        return false;
    };
    let near = match (max_lag, postgres.replayed, position) {
        (None, _, _) => true,
        (Some(most), Some(replayed), Some(position)) => replayed.behind(position) <= most,
        // Without a primary, no replica falls further behind.
        (Some(_), Some(_), None) => true,
        (Some(_), None, _) => false,
    };
    near && postgres.role == Role::Replica && postgres.state == PostgresState::Running
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::fixtures::{NOW, facts};
    use matriarch_core::cluster::{Revision, Switchover, SwitchoverUnderWay};
    use std::sync::Arc;

    /// The view of node1: node0 is the primary of epoch 1 and serves clients, node1 and node2 stream.
    fn facts_of_node1() -> Facts {
        let mut facts = facts(1);
        let members = Arc::make_mut(&mut facts.members);
        members[0].report.serves = true;
        members[0].report.proxy = Some(Endpoint {
            host: "10.0.0.1".to_owned(),
            port: 5000,
        });
        facts
    }

    fn ports(servers: &[Endpoint]) -> Vec<u16> {
        servers.iter().map(|server| server.port).collect()
    }

    #[test]
    fn writers_go_to_the_primary_and_readers_to_the_others() {
        let facts = facts_of_node1();
        let server = |node: usize| facts.members[node].report.info.postgres.clone().unwrap();
        let found = routes(&facts, None, None);
        assert_eq!((found.epoch, found.rw), (Epoch(1), Some(server(0))));
        assert_eq!(found.ro, [server(1), server(2)]);
        assert_eq!(found.all.len(), 3);
        assert_eq!(found.peers, ["10.0.0.1:5000"]);
    }

    #[test]
    fn no_route_to_a_primary_of_another_epoch_or_with_a_closed_gate() {
        let mut facts = facts_of_node1();
        Arc::make_mut(&mut facts.members)[0].report.serves = false;
        assert_eq!(routes(&facts, None, None).rw, None);
        let mut facts = facts_of_node1();
        Arc::make_mut(&mut facts.state).epoch = Epoch(2);
        let found = routes(&facts, None, None);
        assert_eq!((found.epoch, found.rw), (Epoch(2), None));
    }

    #[test]
    fn the_next_primary_is_published_while_there_is_no_primary() {
        let mut facts = facts_of_node1();
        let server = facts.members[1].report.info.postgres.clone();
        let switchover = Switchover {
            impairment: None,
            failover: false,
            from: None,
            to: None,
            at: None,
            accept_loss: false,
            under_way: Some(SwitchoverUnderWay {
                epoch: Epoch(1),
                to: facts.members[1].report.member().clone(),
            }),
            asked: Revision(1),
        };
        Arc::make_mut(&mut facts.state).switchover = Some(switchover);
        assert_eq!(
            routes(&facts, None, None).next,
            server,
            "the primary still serves"
        );
        Arc::make_mut(&mut facts.members)[0].report.serves = false;
        assert_eq!(routes(&facts, None, None).next, server);
        Arc::make_mut(&mut facts.state).switchover = None;
        assert_eq!(
            routes(&facts, None, None).next,
            None,
            "a primary that is up again"
        );
    }

    #[test]
    fn sessions_leave_a_stopping_primary_but_follow_no_failover_that_may_have_lost_commits() {
        let mut facts = facts_of_node1();
        Arc::make_mut(&mut facts.members)[2].report.is_stopping = true;
        assert!(!routes(&facts, None, None).is_stopping, "that is a standby");
        Arc::make_mut(&mut facts.members)[0].report.is_stopping = true;
        assert!(routes(&facts, None, None).is_stopping);

        let failover = |epoch, rule: &str, may_lose_commits| Event {
            revision: epoch,
            epoch: Epoch(epoch),
            member: Some("node0".into()),
            rule: rule.to_owned(),
            reason: String::new(),
            at_ms: Default::default(),
            change: Some(PrimaryChange {
                may_lose_commits,
                ..PrimaryChange::default()
            }),
        };
        Arc::make_mut(&mut facts.state).events = vec![
            failover(2, "promote-best", true),
            failover(3, "promote-caught-up", true),
            failover(4, "elect", false),
        ];
        assert_eq!(routes(&facts, None, None).last_loss, Epoch(2));
    }

    #[test]
    fn a_node_without_a_leader_and_a_lease_sends_writers_elsewhere() {
        let after_a_minute = |step_ms, until, has_leader: bool| {
            let mut facts = facts_of_node1();
            let mut isolation = Isolation::default();
            facts.writer_lease.until = until;
            (0..=60_000).step_by(step_ms).any(|ms| {
                facts.loop_at = NOW.plus(ms);
                facts.last_seen = NOW.plus(ms * u64::from(has_leader));
                isolation.observe(&facts)
            })
        };
        assert!(after_a_minute(100, NOW, false));
        assert!(
            !after_a_minute(100, Moment(u64::MAX), false),
            "the cluster is paused"
        );
        assert!(!after_a_minute(100, NOW, true), "a failover is in progress");
        assert!(!after_a_minute(60_000, NOW, false), "the daemon was frozen");
    }

    #[test]
    fn the_newer_gate_status_wins() {
        let facts = facts_of_node1();
        let gate = |epoch, at| Gate {
            member: facts.members[0].report.member().clone(),
            epoch,
            is_stopping: false,
            at,
        };
        // The report that was passed on is 50 ms older than the digest, which arrived 100 ms before now.
        let shut = gate(None, NOW);
        assert_eq!(routes(&facts, Some(&shut), None).rw, None);
        let older = gate(None, Moment(NOW.0 - 200));
        assert!(routes(&facts, Some(&older), None).rw.is_some());
        let other = Gate {
            member: facts.members[2].report.member().clone(),
            ..gate(None, NOW)
        };
        assert!(routes(&facts, Some(&other), None).rw.is_some());
    }

    #[test]
    fn without_a_majority_only_the_local_standby_gets_readers_and_only_while_it_streams() {
        let mut facts = facts_of_node1();
        let readers = |facts: &Facts, max_lag| routes(facts, None, max_lag).ro.len();
        facts.loop_at = NOW.plus(5_000);
        assert_eq!((readers(&facts, None), readers(&facts, Some(1 << 30))), (2, 0));
        facts.loop_at = NOW.plus(10_000);
        assert_eq!(readers(&facts, None), 1);
        let own = &mut Arc::make_mut(&mut facts.members)[1].report;
        own.postgres.as_mut().unwrap().is_isolated = true;
        assert_eq!(readers(&facts, None), 0);
    }

    #[test]
    fn a_lagging_tagged_or_unreachable_replica_gets_no_readers() {
        let all = ports(&routes(&facts_of_node1(), None, Some(0)).ro);
        assert_eq!(all.len(), 2, "nobody lags");
        let without_first = |change: &dyn Fn(&mut Facts)| {
            let mut facts = facts_of_node1();
            change(&mut facts);
            ports(&routes(&facts, None, Some(1_000)).ro) == all[1..]
        };
        assert!(without_first(&|facts| {
            let postgres = Arc::make_mut(&mut facts.members)[1]
                .report
                .postgres
                .as_mut()
                .unwrap();
            postgres.replayed = postgres.replayed.map(|lsn| Lsn(lsn.0 - 1_001));
        }));
        assert!(without_first(&|facts| {
            Arc::make_mut(&mut facts.members)[1].age_ms = SILENT_MS;
        }));
        assert!(without_first(&|facts| {
            let name = facts.members[1].report.member().clone();
            let state = Arc::make_mut(&mut facts.state);
            state.members.get_mut(&name).unwrap().info.tags.noloadbalance = true;
        }));
    }
}
