//! The virtual IP address: clients that know only one address reach the primary through it.
//!
//! ```text
//!   Facts (watch) --> keep: should this node have it? --> link      the kernel's address list (netlink)
//!                                                     --> announce  gratuitous ARP, unsolicited neighbour advertisement
//!                                                     --> clients   who is connected, for the next holder
//! ```
//!
//! The primary gets the address when its gate opens, and keeps it at most until fencing begins. The kernel's
//! list is checked repeatedly. An address left behind by a dead daemon is removed at the start, and one that was removed by
//! someone else is added again.
//!
//! **Connections are closed before the address is removed.** Afterwards no packet can be sent from it, and a client that waits
//! for an answer would wait until its TCP keepalive. So the address stays while connections are open and no other node may have
//! it ([`may_linger`]): PostgreSQL and the proxy close them, with an error message. The rest are reset ([`release`]).
//!
//! Two nodes must not have it at once. The lease ensures that: the address is removed when fencing begins, `STOP_MARGIN_MS`
//! before the lease ends, and the next primary opens its gate after that. A daemon that hangs cannot remove anything; then the
//! messenger that the guard starts once PostgreSQL has ended (`matriarch fence-notice`) removes the address first. If that fails
//! too, the kernel removes it when its lifetime ends, `GRACE_MS` after the lease. In a pause, neither of them ends.
//!
//! **At a proxy** (`role: proxy`). Any node whose built-in proxy is alive may have the address, and the Raft leader chooses it:
//! it grants the address to one node for a `ttl`. It moves it when that node gives it up, because its proxy has died, or when
//! nothing was received from the node for the `ttl` (`decide::vip`). A daemon that hangs or is killed cannot remove the address here
//! either, and its PostgreSQL does not necessarily end with it. So the address has a lifetime, after which the kernel removes it.
//! Two proxies would still lead to the same primary; two holders only confuse the neighbours. A daemon that stops passes the
//! address on first (`handover`).
//!
//! Privileges: CAP_NET_ADMIN is enough. With CAP_NET_RAW the address is announced by a gratuitous ARP packet (RFC 5227 section 3)
//! or an unsolicited neighbour advertisement (RFC 4861 section 7.2.6). Without it the kernel is made to send an ARP request from
//! the address, which informs all neighbours too (RFC 826, "Packet Reception"). IPv6 has no such way: neighbours notice only
//! after the old holder has not answered for some seconds.

mod announce;
mod clients;
mod handover;
mod lease;
mod link;

pub use clients::Clients;
pub use handover::Handover;
pub use lease::VipLease;
pub use link::interface_name;

use crate::log::WarnOnce;
use crate::tcp::connections;
use matriarch_base::clock;
use matriarch_core::cluster::{Facts, Moment, Origin, PostgresState, Role};
use matriarch_core::decide::lease::{STOP_MARGIN_MS, is_endless};
use matriarch_watch::Awaited;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;

pub use link::{Link, LinkError};
pub use matriarch_core::config::{Vip, VipRole};

/// How often the facts are evaluated if they do not change.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// How often the kernel's list is checked if nothing has changed; each check costs a system call or two.
const CHECK_EVERY_MS: u64 = 1_000;
/// How often the lifetime of a proxy's address is renewed.
const RENEW_EVERY_MS: u64 = 300;
/// How long the primary's address outlives its lease if no process removes it. A late renewal must not cost a healthy primary its address.
const GRACE_MS: u64 = 10_000;
/// The intervals before the announcements. They are repeated because packets get lost and switches learn late. The last interval repeats
/// for ever: a neighbor may have learned the address from a former holder that could not remove it in time.
const ANNOUNCE_AFTER_MS: [u64; 4] = [0, 100, 900, 4_000];

/// How often connections are reset that were accepted just before the address was removed, and the pause before each round.
const RESET_ROUNDS: usize = 10;
const RESET_PAUSE: Duration = Duration::from_millis(10);

/// Whether this node has the address.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Hold {
    /// Not checked yet.
    #[default]
    Unknown,
    /// The kernel has it.
    Here,
    /// The kernel does not have it.
    Elsewhere,
    /// The kernel cannot be queried, or refuses.
    Failed,
}

/// Whether this node serves clients as the primary: its gate is open and fencing is not about to begin.
pub fn is_serving(facts: &Facts, now: Moment) -> bool {
    facts.gate_open && facts.has_lease(now.plus(STOP_MARGIN_MS))
}

/// The lifetime of the primary's address in milliseconds, for a lease that ends at `until`; `u64::MAX` if it is endless.
fn lifetime_ms(until: Moment, now: Moment) -> u64 {
    if is_endless(until, now) {
        u64::MAX
    } else {
        until.since(now) + GRACE_MS
    }
}

/// The lifetime in milliseconds with which this node may have the address, if at all.
fn validity_ms(role: VipRole, facts: &Facts, until: Moment, now: Moment) -> Option<u64> {
    match role {
        VipRole::Primary => is_serving(facts, now).then(|| lifetime_ms(until, now)),
        VipRole::Proxy => {
            let left = until.since(now);
            // With less time left, the next renewal might come too late.
            (left > 2 * RENEW_EVERY_MS).then_some(left)
        }
    }
}

/// Whether a primary whose gate is shut may keep the address for its open connections: no other node has been elected, and
/// its last lease has not run out. That lease may be of the epoch before a restart.
fn may_linger(facts: &Facts, until: Moment, now: Moment) -> bool {
    let is_holder = facts.state.primacy.holder() == Some(&facts.me);
    is_holder && now.plus(STOP_MARGIN_MS) < until
}

/// Whether it is too early to decide: the daemon has just started, and the address left by the previous one may still be valid.
fn is_undecided(role: VipRole, facts: Option<&Facts>, started_at: Moment, now: Moment) -> bool {
    let Some(facts) = facts else { return true };
    if role == VipRole::Proxy {
        return now.since(started_at) < facts.settings.ttl_ms;
    }
    let may_be_primary = facts
        .report
        .postgres
        .as_ref()
        .is_some_and(|postgres| match postgres.state {
            PostgresState::Running => postgres.role == Role::Primary,
            // A server that this daemon has not probed yet.
            PostgresState::Starting => true,
            _ => false,
        });
    // A server that is being adopted has the address from its former manager, and no lease yet. If it gets none, it is stopped.
    let primacy = &facts.state.primacy;
    let is_adopting = primacy.origin().is_none_or(|(origin, _)| {
        origin == Origin::Bootstrap && primacy.holder() == Some(&facts.me) && !facts.state.pause.is_on()
    });
    may_be_primary && (is_adopting || now.since(started_at) < facts.settings.ttl_ms)
}

/// Adds or removes the address as the facts require, until `stopped` becomes true. The address of the primary then stays if it is
/// still valid: in maintenance mode PostgreSQL runs on without a daemon, and otherwise the gate was closed before.
///
/// `lease_until` returns the end of the lease that the address depends on: the primary's, or the grant of a proxy's address. A
/// copy in the facts would seem to run out while the node loop is late, and all connections would be reset for nothing.
pub async fn keep(
    vip: Vip,
    (lease_until, mut lease_changes): (impl Fn() -> Moment + Send, watch::Receiver<()>),
    mut facts: watch::Receiver<Option<Arc<Facts>>>,
    mut stopped: watch::Receiver<bool>,
    hold: watch::Sender<Hold>,
) {
    let role = vip.role;
    let mut manager = VipManager::new(vip);
    hold.send_replace(manager.detect().await);
    let started_at = clock::now();
    loop {
        let now = clock::now();
        let until = lease_until();
        let known = facts.latest_and_update();
        let stop = stopped.latest_and_update();
        let mut wanted = known
            .as_deref()
            .and_then(|facts| validity_ms(role, facts, until, now));
        let lingering = known
            .as_deref()
            .filter(|facts| {
                role == VipRole::Primary && !stop && wanted.is_none() && may_linger(facts, until, now)
            })
            .map(|_| lifetime_ms(until, now));
        let lingers = lingering.is_some() && manager.has_connections().await;
        if lingers {
            wanted = lingering;
        }
        let first = manager.held.is_none() && wanted.is_none();
        if stop && known.is_none() || first && !stop && is_undecided(role, known.as_deref(), started_at, now)
        {
            // Neither added nor removed.
        } else {
            manager.apply(wanted, now).await;
            hold.send_if_modified(|known| std::mem::replace(known, manager.hold()) != manager.hold());
        }
        if stop {
            return;
        }
        // If the channel is closed, the daemon is about to end; its last facts are valid until the lease ends.
        // Timing out is the normal case.
        tokio::select! {
            Ok(()) = facts.changed() => {}
            Ok(()) = lease_changes.changed() => {}
            () = tokio::time::sleep(POLL_INTERVAL) => {}
            gone = stopped.changed() => if gone.is_err() { return },
        }
    }
}

/// Removes the address now, on behalf of a daemon that cannot. Returns whether it was there.
pub async fn drop_now(vip: &Vip) -> Result<bool, LinkError> {
    release(&Link::open(vip).await?, vip).await
}

/// Resets the connections that use the address and removes it. Returns whether it was there.
///
/// A connection may be accepted between the two steps, or the kernel may have removed the address at the end of its lifetime. A
/// reset cannot be sent without the address, so it is then added again for a moment, without an announcement.
async fn release(link: &Link, vip: &Vip) -> Result<bool, LinkError> {
    let was_there = link.has(vip).await?;
    let mut reset = Ok(());
    for round in 0..RESET_ROUNDS {
        let open = match connections::at_address(vip.address).await {
            Ok(open) if open.is_empty() && round > 0 => break,
            Ok(open) => open,
            Err(error) => {
                reset = Err(error);
                Vec::new()
            }
        };
        if !open.is_empty() {
            if round > 0 {
                // Clients that reconnect at once must not find the address here again.
                tokio::time::sleep(RESET_PAUSE).await;
            }
            link.add(vip, 1_000).await?;
            let count = open.len();
            reset = connections::reset(open).await;
            if reset.is_ok() {
                tracing::info!("reset {count} connections to the virtual IP {}", vip.address);
            }
        }
        link.remove(vip).await?;
        if reset.is_err() {
            break;
        }
    }
    if let Err(error) = reset {
        warn_of_failed_reset(vip.address, &error);
    }
    Ok(was_there)
}

fn warn_of_failed_reset(address: IpAddr, error: &std::io::Error) {
    tracing::warn!(
        "could not reset the connections to the virtual IP {address}: {error}; clients may wait until their TCP keepalive. {}",
        connections::RESET_HINT
    );
}

struct VipManager {
    vip: Vip,
    /// `vip` with the prefix length of [`Link::prefix_for`], which is kept while the node's own address is missing.
    assigned: Vip,
    link: Option<Link>,
    held: Option<bool>,
    listed_at: Moment,
    /// Whether the address was last added without a lifetime.
    is_permanent: bool,
    announced_at: Moment,
    announced: usize,
    last_warning: WarnOnce,
}

impl VipManager {
    fn new(vip: Vip) -> Self {
        Self {
            assigned: vip.clone(),
            vip,
            link: None,
            held: None,
            listed_at: Moment(0),
            is_permanent: false,
            announced_at: Moment(0),
            announced: 0,
            last_warning: WarnOnce::default(),
        }
    }

    /// Whether the address is there at the start, before anything is changed.
    async fn detect(&self) -> Hold {
        let listed = async { Link::open(&self.vip).await?.has(&self.vip).await };
        match listed.await {
            Ok(true) => Hold::Here,
            Ok(false) => Hold::Elsewhere,
            Err(_) => Hold::Failed,
        }
    }

    /// Whether the address is here and may be in use.
    async fn has_connections(&self) -> bool {
        let is_unused = async || {
            connections::at_address(self.vip.address)
                .await
                .is_ok_and(|open| open.is_empty())
        };
        self.held == Some(true) && !is_unused().await
    }

    fn hold(&self) -> Hold {
        match self.held {
            Some(true) => Hold::Here,
            Some(false) => Hold::Elsewhere,
            None => Hold::Failed,
        }
    }

    /// Adds the address for `validity_ms`, or removes it if `None`, and announces it when due.
    async fn apply(&mut self, validity_ms: Option<u64>, now: Moment) {
        let every_ms = match validity_ms {
            Some(..GRACE_MS) => RENEW_EVERY_MS,
            _ => CHECK_EVERY_MS,
        };
        let is_permanent = validity_ms == Some(u64::MAX);
        let was_permanent = std::mem::replace(&mut self.is_permanent, is_permanent);
        if self.held != Some(validity_ms.is_some())
            || is_permanent != was_permanent
            || now.since(self.listed_at) >= every_ms
        {
            match self.update_address(validity_ms, now).await {
                Ok(()) => self.last_warning.clear(),
                Err(error) => self.last_warning.warn(error.to_string()),
            }
        }
        if self.held == Some(true) {
            self.announce(now).await;
        }
    }

    async fn update_address(&mut self, validity_ms: Option<u64>, now: Moment) -> Result<(), LinkError> {
        let wanted = validity_ms.is_some();
        let fresh = match self.link.take() {
            Some(link) => link,
            None => Link::open(&self.vip).await?,
        };
        let link = self.link.insert(fresh);
        if self.assigned == self.vip {
            match link.prefix_for(&self.vip) {
                Ok(prefix) => self.assigned.prefix = prefix,
                Err(error) if wanted && self.held != Some(true) => return Err(error),
                // Removing and renewing the address do not depend on the prefix, and must not be skipped.
                Err(_) => {}
            }
        }
        let vip = &self.assigned;
        let interface = link.name.clone();
        let changed = match validity_ms {
            Some(validity_ms) => link.add(vip, validity_ms).await,
            // Listing connections is too expensive for the periodic check.
            None if self.held == Some(false) => link.remove(vip).await,
            None => release(link, vip).await,
        };
        let changed = match changed {
            Ok(changed) => changed,
            Err(error) => {
                // The interface may have been recreated with another index.
                self.link = None;
                self.held = None;
                return Err(error);
            }
        };
        let address = vip.address;
        match (wanted, changed, self.held) {
            (true, true, _) => tracing::info!("added virtual IP {address} to interface {interface}"),
            (false, true, None) => {
                tracing::warn!("removed leftover virtual IP {address} from interface {interface}")
            }
            (false, true, _) => tracing::info!("removed virtual IP {address}"),
            (_, false, _) => {}
        }
        if wanted && (changed || self.held != Some(true)) {
            self.announced = 0;
        }
        self.held = Some(wanted);
        self.listed_at = now;
        Ok(())
    }

    async fn announce(&mut self, now: Moment) {
        let after_ms = ANNOUNCE_AFTER_MS.get(self.announced).or(ANNOUNCE_AFTER_MS.last());
        if after_ms.is_some_and(|after_ms| now.since(self.announced_at) < *after_ms) {
            return;
        }
        self.announced_at = now;
        self.announced = self.announced.saturating_add(1);
        if let Some(link) = &self.link
            && let Err(error) = announce::announce(&self.vip, link).await
            // Each renewal clears `last_warning`, so the periodic announcements would repeat the warning for ever.
            && self.announced <= ANNOUNCE_AFTER_MS.len()
        {
            self.last_warning.warn(format!(
                "vip: could not announce virtual IP {}: {error}",
                self.vip.address
            ));
        }
    }
}
