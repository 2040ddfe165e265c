//! Machines that keep running and reporting, but cannot do their work; and the self-tests that find them.

use super::events::Event;
use super::faults::{Fault, FaultTarget};
use super::node::place_of;
use super::random::SeededRng;
use super::world::World;
use matriarch_core::cluster::{Endpoint, SyncMode};
use matriarch_core::node::{self as core, Check, CheckResult};

/// `primary_hang_timeout` in the scenarios of this file, milliseconds. The default would not fit into a run.
pub const HANG_MS: u64 = 3_000;
/// The time of the first fault: until then the members have not passed their self-tests for long enough.
const BEGIN_MS: u64 = 6_000;

/// A partial failure.
#[derive(Clone, Copy, Debug)]
pub enum Impairment {
    /// No write to the data disk completes for so many milliseconds, and no process that waits for one exits.
    Disk(FaultTarget, u64),
    /// The server starts no sessions until it is restarted.
    Logins(FaultTarget),
    /// No member can connect to this node's PostgreSQL, or stream from it.
    Port(FaultTarget),
    /// They can connect to it, but its large packets are lost.
    Mtu(FaultTarget),
    /// Remembers the primary.
    Mark,
    /// Requires that the remembered server has been replaced (`true`) or has kept running, and that clients are served.
    Expect(bool),
}

pub fn inject(world: &mut World, impairment: Impairment) {
    let server = |world: &World| {
        let n = FaultTarget::Primary.node(world);
        (n, world.nodes[n].pg.pm)
    };
    match impairment {
        Impairment::Disk(who, ms) => {
            let n = who.node(world);
            world.nodes[n].delays.disk_until = world.now + ms * 1_000;
        }
        Impairment::Logins(who) => {
            let n = who.node(world);
            world.nodes[n].delays.no_logins = Some(world.nodes[n].pg.pm);
        }
        Impairment::Port(who) | Impairment::Mtu(who) => {
            world.net.blocked = Some(who.node(world));
            world.net.blocks_small_packets = matches!(impairment, Impairment::Port(_));
        }
        Impairment::Mark => world.oracle.marked = Some(server(world)),
        Impairment::Expect(is_replaced) => {
            if (world.oracle.marked != Some(server(world))) != is_replaced {
                let what = if is_replaced {
                    "an impaired primary was not replaced"
                } else {
                    "a sound primary was replaced"
                };
                world.break_promise(format!("P14: {what}"));
            }
            super::operator::check_settled(world);
        }
    }
}

/// Makes one attempt of a self-test; returns its result if it ends at once.
pub fn attempt(world: &mut World, n: usize, check: Check) -> Option<core::Event> {
    let delays = world.nodes[n].delays;
    let is_blocked = |endpoint: &Endpoint| world.net.blocked == Some(place_of(&endpoint.host));
    let connects = |endpoint: &Endpoint| {
        let to = place_of(&endpoint.host);
        world.net.connects(n, to)
            && world.nodes[to].pg.is_up()
            && !(is_blocked(endpoint) && world.net.blocks_small_packets)
    };
    let result = match &check {
        Check::WalDir(_) if delays.disk_until > world.now => {
            let run = world.daemon(n)?.run;
            world.after(delays.disk_until - world.now, Event::Checked(n, run, check));
            return None;
        }
        Check::Login(_) if delays.no_logins == Some(world.nodes[n].pg.pm) => {
            CheckResult::Error("no sessions".to_owned())
        }
        Check::Connect(_, endpoint) if !connects(endpoint) => {
            CheckResult::NoAnswer("no connection".to_owned())
        }
        Check::Transfer(_, endpoint) if connects(endpoint) && is_blocked(endpoint) => {
            CheckResult::NoAnswer("no response".to_owned())
        }
        _ => CheckResult::Passed,
    };
    Some(core::Event::Checked(check, result))
}

/// One impairment of an otherwise healthy cluster, and whether the primary must be replaced for it.
pub fn single(mode: SyncMode, rng: &mut SeededRng) -> Vec<(u64, Fault)> {
    use FaultTarget::{Leader, Node, Primary, Third};
    use Impairment::{Disk, Logins, Mtu, Port};
    let (impairments, is_replaced) = match rng.below(10) {
        0 => (vec![Disk(Primary, 11_000)], true),
        1 => (vec![Logins(Primary)], true),
        2 => (vec![Port(Primary)], mode != SyncMode::Off),
        3 => (vec![Disk(Primary, HANG_MS - 500)], false),
        4 => ((0..3).map(|n| Disk(Node(n), 7_000)).collect(), false),
        5 => (vec![Disk([Leader, Third][rng.below(2)], 11_000)], false),
        6 => (vec![Logins([Leader, Third][rng.below(2)])], false),
        7 => (vec![Mtu(Primary)], mode != SyncMode::Off),
        8 => (vec![Mtu([Leader, Third][rng.below(2)])], false),
        _ => (vec![Port([Leader, Third][rng.below(2)])], false),
    };
    let at = BEGIN_MS + rng.between(0, 500);
    let faults = [Impairment::Mark]
        .into_iter()
        .chain(impairments)
        .map(|fault| (at, fault));
    faults
        .chain([(at + 10_500, Impairment::Expect(is_replaced))])
        .map(|(at, fault)| (at, Fault::Impair(fault)))
        .collect()
}

/// A few impairments at any time, to be combined with other faults.
pub fn several(rng: &mut SeededRng) -> Vec<(u64, Fault)> {
    let one = |rng: &mut SeededRng| {
        let at = rng.between(3_000, 12_000);
        let who = super::scenarios::random_target(rng);
        let impairment = match rng.below(5) {
            0 => Impairment::Logins(who),
            1 => Impairment::Port(who),
            2 => Impairment::Mtu(who),
            _ => Impairment::Disk(who, rng.between(500, 18_000 - at)),
        };
        (at, Fault::Impair(impairment))
    };
    (0..rng.between(1, 4)).map(|_| one(rng)).collect()
}
