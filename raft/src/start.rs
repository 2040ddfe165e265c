//! Starts a member: validates the settings, opens the store, binds the port and spawns the background tasks.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use matriarch_storage::{Log, Meta, Options, Store};
use tokio::net::TcpListener;
use tokio::sync::watch;
use tokio::time::Instant;

use crate::errors::StartError;
use crate::form;
use crate::hosts::Hosts;
use crate::machine::{Inbox, Machine};
use crate::net::address::listen_addresses;
use crate::net::auth::{Authorize, Credentials};
use crate::net::listen::listen;
use crate::net::pool::{Dialer, Pools};
use crate::net::throttle::Throttle;
use crate::node::{Node, Parts, Place};
use crate::sequence::Sequence;
use crate::settings::Settings;
use crate::types::{GroupIdentity, random};
use crate::wire::envelope::{Sealed, open, seal};
use crate::wire::stored::{FormationBytes, NodeBytes};
use crate::{exclusion, join, monitor, observe, portless, recover, timers};

/// Upper limit of the TCP connection timeout, which is otherwise `election_max`.
const CONNECT: Duration = Duration::from_secs(1);

/// Implements `Group::start`.
pub(crate) async fn start(
    settings: Settings,
    machine: Box<dyn Machine>,
    inbox: Arc<dyn Inbox>,
) -> Result<Arc<Node>, StartError> {
    check(&settings)?;
    recover::await_end(&settings.data_dir).await?;
    exclusion::put_aside(&settings.data_dir)?;
    let store = open_store(&settings)?;
    let unusable = |why: String| StartError::Store {
        dir: settings.data_dir.clone(),
        why,
    };
    let mut known = known(store.as_ref(), &settings).map_err(|e| unusable(e.to_string()))?;
    if known.record.addr.is_empty() != settings.self_addr.is_empty() {
        return Err(unusable(
            "raft.self_addr was added or removed after the store was created. Hint: undo that, or use an empty raft.data_dir".to_owned()
        ));
    }
    if !known.in_group() {
        known.record.addr.clone_from(&settings.self_addr);
    }
    if settings.self_addr.is_empty() {
        let node = Arc::new(assemble(settings, inbox, store, &known.record, Arc::default())?);
        node.spawn(portless::run(node.clone(), machine));
        return Ok(node);
    }
    let bind = settings.bind_addr.as_ref().unwrap_or(&settings.self_addr);
    let listener = async { TcpListener::bind(&*listen_addresses(&settings).await?).await };
    let listener = listener.await.map_err(|e| StartError::Listen {
        addr: bind.clone(),
        why: e.to_string(),
    })?;
    let sequence = Sequence::open(&settings.data_dir, known.in_group());
    let sequence =
        Arc::new(sequence.map_err(|e| unusable(format!("could not open its sequence file: {e}")))?);
    let node = Arc::new(assemble(settings, inbox, store, &known.record, sequence)?);
    // Set before the port answers: a partner must not take a starting member for an empty node.
    node.in_group.store(known.in_group(), Ordering::SeqCst);
    node.spawn(listen(node.clone(), listener));
    node.spawn(observe::observe(node.clone()));
    node.spawn(timers::run(node.clone()));
    node.spawn(join::reconcile(node.clone()));
    node.spawn(monitor::monitor(node.clone()));
    node.spawn(form::enter(node.clone(), machine, known));
    node.spawn(form::learn_leaders(node.clone()));
    Ok(node)
}

pub(crate) fn assemble(
    settings: Settings,
    inbox: Arc<dyn Inbox>,
    store: Arc<dyn Log>,
    record: &NodeBytes,
    sequence: Arc<Sequence>,
) -> Result<Node, StartError> {
    let origin = random().map_err(|e| StartError::Settings(e.to_string()))?;
    let addr = portless::address(&settings.self_addr, record.incarnation);
    let hosts = Arc::new(Hosts::default());
    hosts.configure(&settings);
    let credentials = Arc::new(Credentials::new(
        &settings,
        addr,
        authorize(hosts.clone(), inbox.clone()),
    )?);
    let place = Arc::new(Place::new(record.foundation, sequence.clone()));
    let introduce = {
        let place = place.clone();
        Arc::new(move |peer| place.introduce(peer))
    };
    let on_exclusion = {
        let settings = settings.clone();
        let place = place.clone();
        Arc::new(move |exclusion| place.exclude(&settings, &exclusion))
    };
    let dialer = Dialer {
        credentials: credentials.clone(),
        identity: place.identity.clone(),
        sequence,
        connect: CONNECT.min(Duration::from_millis(settings.election_max_ms)),
        introduce,
        on_exclusion,
        throttle: Throttle::default(),
        refusing: watch::Sender::default(),
        #[cfg(test)]
        wire: std::sync::OnceLock::new(),
    };
    let pools = Arc::new(Pools::new(dialer));
    let mut founders = settings.partners.clone();
    if !settings.self_addr.is_empty() {
        founders.push(settings.self_addr.clone());
    }
    founders.sort();
    founders.dedup();
    if !settings.self_addr.is_empty() && !record.admitted && !matches!(founders.len(), 3 | 5) {
        let n = founders.len();
        tracing::warn!(
            "the initial Raft group has {n} voters; two or four voters tolerate no more failures than one or three. Hint: \
             use three or five"
        );
    }
    Ok(Node::new(Parts {
        settings,
        credentials,
        pools,
        inbox,
        place,
        founders,
        claim: record.incarnation,
        origin: u64::from_le_bytes(origin).max(1),
        store,
        hosts,
    }))
}

/// Returns the check for peers that authenticate with a certificate alone. The CA may have signed certificates
/// of other machines too, so the name must be an agreed member's, or the certificate must be for a host in the
/// settings: a founder may start late.
fn authorize(hosts: Arc<Hosts>, inbox: Arc<dyn Inbox>) -> Authorize {
    let is_host = move |name: &String| hosts.admits(name, Instant::now());
    Arc::new(move |name, certified, _| match inbox.knows(name) {
        Some(true) => Ok(()),
        _ if certified.iter().any(&is_host) => Ok(()),
        Some(false) => Err(format!(
            "{name} is not a member of this cluster. Hint: run `matriarch member add {name}` to allow it to join"
        )),
        None => Err(format!(
            "this node does not know the cluster members yet, and the peer's certificate is issued to {certified:?}, which \
             matches no host in raft.partner_addrs. Hint: include the peer's host in its certificate, or set raft.password"
        )),
    })
}

/// Normalizes a host for comparison.
pub(crate) fn normalized(host: &str) -> String {
    match host.parse::<std::net::IpAddr>() {
        Ok(address) => address.to_string(),
        Err(_) => host.to_ascii_lowercase(),
    }
}

fn check(settings: &Settings) -> Result<(), StartError> {
    let wrong = |why: String| Err(StartError::Settings(why));
    let heartbeat = settings.heartbeat_ms;
    let min = settings.election_min_ms;
    let max = settings.election_max_ms;
    if heartbeat == 0 || heartbeat * 3 > min || min >= max {
        return wrong(format!(
            "heartbeat_interval is {heartbeat} ms, election_min {min} ms and election_max {max} ms, but heartbeat_interval \
             must be positive and at most a third of election_min, and election_min must be less than election_max"
        ));
    }
    let bind = settings.bind_addr.iter();
    let addresses = || {
        bind.clone()
            .chain(Some(&settings.self_addr).filter(|addr| !addr.is_empty()))
            .chain(&settings.partners)
    };
    if settings.self_addr.is_empty() && settings.partners.is_empty() {
        return wrong("raft.partner_addrs must not be empty when raft.self_addr is not set".to_owned());
    }
    for addr in addresses() {
        match addr.rsplit_once(':') {
            Some((host, port)) if !host.is_empty() && port.parse::<u16>().is_ok_and(|port| port != 0) => {}
            _ => {
                return wrong(format!(
                    "invalid address {addr:?}: expected host:port, such as host:2222"
                ));
            }
        }
    }
    if settings.passwords.is_empty()
        && settings.tls.is_none()
        && let Some(addr) = addresses().find(|addr| !is_loopback(addr))
    {
        return wrong(format!(
            "{addr} is not a loopback address, so peers must authenticate. Hint: set raft.password, or raft.certfile, \
             raft.keyfile and raft.cafile"
        ));
    }
    Ok(())
}

pub(crate) fn host(addr: &str) -> &str {
    let host = addr.rsplit_once(':').map_or(addr, |(host, _)| host);
    host.trim_matches(['[', ']'])
}

pub(crate) fn is_loopback(addr: &str) -> bool {
    let host = host(addr);
    host == "localhost" || host.parse::<std::net::IpAddr>().is_ok_and(|ip| ip.is_loopback())
}

fn open_store(settings: &Settings) -> Result<Arc<dyn Log>, StartError> {
    let dir: &Path = &settings.data_dir;
    let opened = Store::open(dir, &settings.cluster, Options::default());
    opened
        .map(|store| Arc::new(store) as Arc<dyn Log>)
        .map_err(|e| StartError::Store {
            dir: dir.to_owned(),
            why: e.to_string(),
        })
}

pub(crate) fn load<T: Sealed>(store: &dyn Log, key: Meta) -> std::io::Result<Option<T>> {
    match store.get(key).map_err(std::io::Error::other)? {
        Some(bytes) => Ok(Some(open(&bytes)?)),
        None => Ok(None),
    }
}

/// Reads the identity and formation from the store.
pub(crate) fn known(store: &dyn Log, settings: &Settings) -> std::io::Result<form::StoredState> {
    let mut record = own_record(store, settings)?;
    let formation = load::<FormationBytes>(store, Meta::Formation)?;
    if formation.is_none() && !record.admitted {
        // A crash between the two writes of a formation leaves a foundation that was never used.
        record.foundation = GroupIdentity::default();
    }
    Ok(form::StoredState { record, formation })
}

/// Returns the identity in the store. An empty store gets its claim here, once and durably, so that partners can
/// distinguish a restarted store from a wiped one.
fn own_record(store: &dyn Log, settings: &Settings) -> std::io::Result<NodeBytes> {
    if let Some(record) = load::<NodeBytes>(store, Meta::Node)? {
        return Ok(record);
    }
    // 0 is reserved for founders.
    let incarnation = u64::from_le_bytes(random()?).max(1);
    let record = NodeBytes {
        addr: settings.self_addr.clone(),
        incarnation,
        generation: 0,
        foundation: GroupIdentity::default(),
        admitted: false,
    };
    store
        .put(Meta::Node, seal(&record)?)
        .map_err(std::io::Error::other)?;
    Ok(record)
}
