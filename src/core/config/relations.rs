//! Checks between keys: timings, directories, addresses, the number of voters.

use super::commands::changed_commands;
use super::effective::delays_replay;
use super::model::{Config, VipRole};
use super::problem::Invalid;
use super::raft::RaftConfig;
use super::reader::Reader;
use super::units;
use crate::cluster::{Member, MemberName, Refusal, Settings, State, SyncMode, refusal};
use crate::decide::lease;
use crate::decide::sync::delay_conflict;
use crate::decide::sync_defaults::{STRICT, lacks};

/// Time from the end of a lost primary's lease until its successor accepts writes, as shown to operators.
const PROMOTION_MS: u64 = 300;

/// The lease must be longer than this: it has to cover the election of a new Raft leader, a report and an orderly stop.
pub fn ttl_floor_ms(raft: &RaftConfig, settings: &Settings) -> u64 {
    lease::ttl_floor_ms(raft.election_max_ms, settings.report_interval_ms)
}

/// Checks the length of the lease against this node's timings.
pub fn check_ttl(raft: &RaftConfig, settings: &Settings) -> Result<(), Invalid> {
    let floor = ttl_floor_ms(raft, settings);
    if settings.ttl_ms > floor {
        return Ok(());
    }
    Err(Invalid(format!(
        "{} is too short: with election_max {} and report_interval {} it must be more than {}",
        units::show_ms(settings.ttl_ms),
        units::show_ms(raft.election_max_ms),
        units::show_ms(settings.report_interval_ms),
        units::show_ms(floor)
    )))
}

/// Checks a change of the dynamic configuration against the members that are known to delay their replay.
///
/// # Errors
/// It introduces a [`delay_conflict`].
pub fn check_delays(
    state: &State,
    delayed: &[MemberName],
    old: &Settings,
    new: &Settings,
) -> Result<(), Refusal> {
    let conflict = |member: &Member, settings: &Settings| {
        let info = &member.info;
        let shared = &settings.postgresql;
        let is_delayed = delayed.contains(&info.name)
            || delays_replay([&shared.recovery_conf, &shared.parameters]) == Some(true);
        if !is_delayed {
            return None;
        }
        delay_conflict(&info.name, &info.tags, settings)
    };
    let members = state.members.values();
    let mut fresh = members
        .filter(|it| !it.is_witness() && !state.is_removed(&it.info.name) && conflict(it, old).is_none());
    fresh
        .find_map(|member| conflict(member, new))
        .map_or(Ok(()), |why| Err(refusal!(Unsuitable, "{why}")))
}

/// Information for the operator about a valid configuration: what it guarantees, and its [`risks`].
pub fn notes(config: &Config) -> Vec<String> {
    let mut notes = Vec::new();
    if config.bootstrap.allow {
        notes.extend(synchronous_note(config));
        notes.extend(site_note(config).map(str::to_owned));
    }
    notes.extend(risks(config));
    notes
}

/// What the operator may not expect of a valid configuration.
pub fn risks(config: &Config) -> Vec<String> {
    let mut notes = Vec::new();
    let ttl_ms = config.bootstrap.settings.ttl_ms;
    let best = Settings::default().ttl_ms;
    if config.bootstrap.allow && ttl_ms > best {
        notes.push(format!(
            "ttl is {}: if the primary's node fails, failover takes about {}. \
             Hint: `ttl: {}` under bootstrap.dcs reduces this to {}",
            units::show_ms(ttl_ms),
            units::show_ms(ttl_ms + PROMOTION_MS),
            best / 1_000,
            units::show_ms(best + PROMOTION_MS),
        ));
    }
    let settings = &config.bootstrap.settings;
    if config.bootstrap.allow
        && config.site.is_some()
        && settings.synchronous_mode != SyncMode::Off
        && !settings.crosses_sites()
    {
        notes.push(
            "a standby at the primary's site may acknowledge commits, so the loss of that site can lose them. \
             Hint: set synchronous_cross_site: remote_only"
                .to_owned(),
        );
    }
    notes.extend(unreachable_vip(config));
    notes.extend(open_api(config));
    notes
}

/// Without authentication, anyone who reaches the REST API could change something; so only callers on this machine may.
fn open_api(config: &Config) -> Option<String> {
    let (host, _) = units::address(&config.restapi.listen, None).ok()?;
    let is_open = config.restapi.is_open() && !units::is_loopback(&host);
    is_open.then(|| {
        "restapi: requests that modify the cluster are accepted only from root and the daemon's user on this host. \
         Hint: set restapi.authentication to accept them from others"
            .to_owned()
    })
}

/// A note if nothing listens on the virtual IP address.
fn unreachable_vip(config: &Config) -> Option<String> {
    let vip = config.vip.as_ref()?;
    if vip.role == VipRole::Proxy {
        let (host, port) = units::address(&config.proxy.as_ref()?.rw, None).ok()?;
        let listens = units::is_wildcard(&host) || host.parse() == Ok(vip.address);
        return (!listens).then(|| {
            format!(
                "vip.address: connections to {} will fail: the proxy listens only on {host}. \
                 Hint: set proxy.listen: 0.0.0.0 and proxy.rw: {port}",
                vip.address
            )
        });
    }
    let postgresql = config.postgresql.as_ref()?;
    let listens = postgresql
        .listen
        .addresses
        .split(',')
        .map(str::trim)
        .any(|address| units::is_wildcard(address) || address.parse() == Ok(vip.address));
    (!listens).then(|| {
        format!(
            "vip.address: connections to {} will fail: PostgreSQL listens only on {}. Hint: set postgresql.listen: 0.0.0.0:{}",
            vip.address, postgresql.listen.addresses, postgresql.listen.port
        )
    })
}

/// A note on what a failure means in a synchronous mode.
fn synchronous_note(config: &Config) -> Option<String> {
    let settings = &config.bootstrap.settings;
    let wanted = settings.synchronous_node_count;
    let standbys = if wanted == 1 { "standby" } else { "standbys" };
    let who = match settings.synchronous_mode {
        SyncMode::Off => return None,
        SyncMode::On => format!("{wanted} selected {standbys}"),
        SyncMode::Quorum => format!("any {wanted} of the standbys"),
    };
    let alone = if settings.synchronous_mode_strict {
        "if no synchronous standby is available, commits block"
    } else if lacks(&config.bootstrap.dcs, STRICT) {
        "whether commits block without one is decided when the cluster is created or adopted"
    } else {
        "if no synchronous standby is available, the primary acknowledges commits without one"
    };
    let silence = match settings.fence_after_ms {
        0 => "its lease expires".to_owned(),
        ms => format!("{} without contact", units::show_ms(ms)),
    };
    Some(format!(
        "a commit is acknowledged once it is flushed on {who}; {alone}; an unreachable primary is replaced after {silence}"
    ))
}

/// A note on what the loss of a site means in a synchronous mode.
fn site_note(config: &Config) -> Option<&'static str> {
    let settings = &config.bootstrap.settings;
    if config.site.is_none() || settings.synchronous_mode == SyncMode::Off || !settings.crosses_sites() {
        return None;
    }
    Some(if settings.always_crosses_sites() {
        "every commit waits for a standby at another site; with two data sites, the loss of either stops writes"
    } else {
        "commits wait for a standby at another site; while there is none, they are acknowledged at one site only"
    })
}

pub(crate) fn check(reader: &mut Reader, config: &Config) {
    raft_timings(reader, &config.raft);
    if let Err(message) = check_ttl(&config.raft, &config.bootstrap.settings) {
        let key = if reader.has("bootstrap.dcs.ttl") {
            "bootstrap.dcs.ttl"
        } else {
            "raft.election_max"
        };
        let prefix = if key == "raft.election_max" { "ttl " } else { "" };
        reader.problem(key, format!("{prefix}{message}"));
    }
    if config.site.is_none() && config.bootstrap.settings.crosses_sites() {
        reader.problem(
            "site",
            "is missing, but bootstrap.dcs.synchronous_cross_site requires it. Hint: name this node's data center, such as `site: dc1`",
        );
    }
    directories(reader, config);
    ports(reader, config);
    voters(reader, &config.raft);
    enough_standbys(reader, config);
    missing_addresses(reader, config);
    peer_secret(reader, &config.raft);
    commands(reader, config);
}

/// Warns about commands in `bootstrap.dcs` that this node ignores.
fn commands(reader: &mut Reader, config: &Config) {
    if config
        .postgresql
        .as_ref()
        .is_none_or(|section| section.dynamic_commands)
    {
        return;
    }
    let mut ignored = changed_commands("{}", &config.bootstrap.dcs);
    ignored.retain(|key| config.seal_keys().is_none() || !super::can_be_sealed(key));
    for key in ignored {
        let message = "has no effect with postgresql.dynamic_commands: false. Hint: set it in this node's postgresql section";
        reader.warn(&format!("bootstrap.dcs.{key}"), message);
    }
}

fn raft_timings(reader: &mut Reader, raft: &RaftConfig) {
    let heartbeat = raft.heartbeat_interval_ms;
    let least = raft.election_min_ms;
    let most = raft.election_max_ms;
    if heartbeat == 0 {
        reader.problem(
            "raft.heartbeat_interval",
            "must be greater than zero, such as 50ms",
        );
    }
    if heartbeat * 3 >= least {
        let message = format!(
            "{} must be less than a third of election_min, which is {}",
            units::show_ms(heartbeat),
            units::show_ms(least)
        );
        reader.problem("raft.heartbeat_interval", message);
    }
    if least >= most {
        let message = format!(
            "{} must be less than election_max, which is {}",
            units::show_ms(least),
            units::show_ms(most)
        );
        reader.problem("raft.election_min", message);
    }
}

fn directories(reader: &mut Reader, config: &Config) {
    let Some(postgresql) = &config.postgresql else {
        return;
    };
    let raft = &config.raft.data_dir;
    for (key, dir) in [
        ("postgresql.data_dir", &postgresql.data_dir),
        ("postgresql.config_dir", &postgresql.config_dir),
    ] {
        if key == "postgresql.config_dir" && postgresql.config_dir == postgresql.data_dir {
            continue;
        }
        if dir.starts_with(raft) {
            let message = format!(
                "{} is inside raft.data_dir. Hint: use separate directories",
                dir.display()
            );
            reader.problem(key, message);
        } else if raft.starts_with(dir) {
            let message = format!(
                "{} is inside {key} and would be removed when the member is reinitialized. Hint: use separate directories",
                raft.display()
            );
            reader.problem("raft.data_dir", message);
        }
    }
}

/// Rejects two listeners on one address and port.
fn ports(reader: &mut Reader, config: &Config) {
    let raft = &config.raft;
    let peers = raft
        .bind_addr
        .as_ref()
        .map_or(("raft.self_addr", &raft.self_addr), |bind| {
            ("raft.bind_addr", bind)
        });
    let proxy = config
        .proxy
        .iter()
        .flat_map(|proxy| [("proxy.rw", &proxy.rw), ("proxy.ro", &proxy.ro)]);
    let mut listeners: Vec<(&str, (String, u16))> = Vec::new();
    if let Some(listen) = config.postgresql.as_ref().map(|section| &section.listen) {
        listeners.extend(
            listen
                .addresses
                .split(',')
                .map(|host| ("postgresql.listen", (host.trim().to_owned(), listen.port))),
        );
    }
    for (key, address) in [peers, ("restapi.listen", &config.restapi.listen)]
        .into_iter()
        .chain(proxy)
    {
        let Ok((host, port)) = units::address(address, None) else {
            continue;
        };
        let overlaps = |other: &str| *other == host || units::is_wildcard(other) || units::is_wildcard(&host);
        if let Some((other, _)) = listeners
            .iter()
            .find(|(_, (other, used))| *used == port && overlaps(other))
        {
            reader.problem(
                key,
                format!("port {port} is also used by {other}. Hint: choose another port"),
            );
        }
        listeners.push((key, (host, port)));
    }
}

fn voters(reader: &mut Reader, raft: &RaftConfig) {
    let voters = raft.partner_addrs.len() + usize::from(!raft.self_addr.is_empty());
    if raft.partner_addrs.is_empty() {
        reader.warn(
            "raft.partner_addrs",
            "lists no other node, so failover is not possible",
        );
    } else if voters.is_multiple_of(2) {
        let message = format!(
            "results in {voters} voters, which tolerate no more failures than a cluster of {} does. \
             Hint: add a node or a witness (a node without a postgresql section)",
            voters - 1
        );
        reader.warn("raft.partner_addrs", message);
    }
}

/// Warns if more synchronous standbys are required than there are other nodes.
fn enough_standbys(reader: &mut Reader, config: &Config) {
    let settings = &config.bootstrap.settings;
    let others = config.raft.partner_addrs.len();
    let wanted = settings.synchronous_node_count as usize;
    if settings.synchronous_mode != SyncMode::Off && others > 0 && wanted > others {
        let nodes = if others == 1 { "node" } else { "nodes" };
        let message = format!(
            "requests {wanted} synchronous standbys, but raft.partner_addrs lists only {others} other {nodes}"
        );
        reader.warn("bootstrap.dcs.synchronous_node_count", message);
    }
}

/// Requires the addresses that are otherwise derived from `raft.self_addr`.
fn missing_addresses(reader: &mut Reader, config: &Config) {
    if !config.raft.self_addr.is_empty() {
        return;
    }
    let missing =
        "is required when raft.self_addr is not set. Hint: set it to the address that other nodes connect to";
    if config.restapi.connect_address.is_empty() {
        reader.problem("restapi.connect_address", missing);
    }
    let postgresql = config.postgresql.as_ref();
    if postgresql.is_some_and(|section| section.connect.host.is_empty()) {
        reader.problem("postgresql.connect_address", missing);
    }
}

fn peer_secret(reader: &mut Reader, raft: &RaftConfig) {
    let example = raft.passwords.iter().find(|secret| secret.is_example());
    if example.is_none() && (raft.cafile.is_some() || !raft.passwords.is_empty()) {
        return;
    }
    let mut addresses: Vec<&String> = Vec::new();
    addresses.extend(Some(&raft.self_addr).filter(|text| !text.is_empty()));
    addresses.extend(&raft.bind_addr);
    addresses.extend(&raft.partner_addrs);
    let open = addresses
        .into_iter()
        .find(|text| units::address(text, None).is_ok_and(|(host, _)| !units::is_loopback(&host)));
    if let Some(address) = open {
        let detail = match example {
            Some(_) => "still has the example value (change-me)",
            None => "is missing",
        };
        let message = format!(
            "{detail}, and {address} is reachable from other hosts. \
             Hint: set the same long secret on every node, or set certfile, keyfile and cafile"
        );
        reader.problem("raft.password", message);
    }
}
