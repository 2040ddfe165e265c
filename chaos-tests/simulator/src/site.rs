//! Standby clusters: the other site is modelled as one server, which the standby leader follows until an operator promotes this
//! cluster.

use super::events::Event;
use super::faults::{Fault, FaultTarget};
use super::postgres::{Pg, Proc};
use super::random::SeededRng;
use super::world::World;
use super::{operator, streams};
use matriarch_core::cluster::{
    ClusterId, ClusterInfo, ClusterRole, Endpoint, Epoch, SiteToken, State, Survey, WalEnd,
};
use matriarch_core::procedure::site_switch::{self, Permit};
use std::sync::Arc;

/// The other site's host in `standby_cluster`.
pub const HOST: &str = "remote";
/// The word of the configuration that makes a standby cluster.
pub const SETTING: &str = " standby=1";

/// The other site.
pub struct Site {
    pub pg: Pg,
    state: SiteState,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum SiteState {
    Primary,
    /// It has stopped cleanly, and still serves its WAL.
    Demoted,
    Lost,
}

impl Site {
    /// Whether its WAL can be read.
    pub fn is_reachable(&self) -> bool {
        self.state != SiteState::Lost
    }

    /// What `demote-cluster` printed there.
    pub fn token(&self) -> Option<WalEnd> {
        (self.state == SiteState::Demoted).then(|| self.pg.end())
    }
}

/// The poll of other clusters. A demoted cluster finds a standby cluster, and so issues a token; no other poll gets a response.
pub fn survey(state: &State) -> Arc<Survey> {
    let is_demoted = state.handover.role == ClusterRole::Demoted;
    if !is_demoted && state.remote_clusters.is_empty() {
        return Arc::default();
    }
    let other = ClusterInfo {
        id: ClusterId(1),
        role: ClusterRole::Standby,
        servers: vec![Endpoint {
            host: HOST.to_owned(),
            port: 5432,
        }],
        ..ClusterInfo::default()
    };
    Arc::new(Survey {
        epoch: state.epoch,
        connected: is_demoted.then_some(other).into_iter().collect(),
        ..Survey::default()
    })
}

/// Adds the other site to the world.
pub fn begin(world: &mut World) {
    world.site = Some(Site {
        pg: Pg::new(),
        state: SiteState::Primary,
    });
    world.soon(0, 50, Event::Site);
}

/// The other site writes a record, and sends its WAL to the standbys that follow it.
pub fn tick(world: &mut World) {
    let id = world.fresh();
    let bytes = world.rng.between(60, 2_000);
    let Some(site) = world.site.as_mut().filter(|site| site.is_reachable()) else {
        return;
    };
    if site.state == SiteState::Primary {
        site.pg.flushed = site.pg.write(id, site.pg.timeline().0, bytes, Epoch(0));
    }
    for n in 0..world.nodes.len() {
        receive(world, n);
    }
    world.soon(20, 60, Event::Site);
}

/// Whether this node's server streams from the other site.
pub fn streams_to(world: &World, n: usize) -> bool {
    let node = &world.nodes[n];
    let runs = node.pg.proc == Proc::Standby && node.delays.machine_until <= world.now;
    runs && node.pg.follows_site && world.site.as_ref().is_some_and(Site::is_reachable)
}

fn receive(world: &mut World, n: usize) {
    let (true, Some(site)) = (streams_to(world, n), &world.site) else {
        return;
    };
    let node = &mut world.nodes[n];
    let pg = &mut node.pg;
    let Some(new) = site.pg.log.strip_prefix(pg.log.as_slice()) else {
        return world.break_promise(format!("P3: {n} follows the other site with diverged WAL"));
    };
    let switches = pg.timeline() != site.pg.timeline();
    pg.log.extend(new);
    pg.histories.extend(&site.pg.histories);
    pg.flushed = pg.log.len();
    pg.torn = 0;
    pg.received_since_start = true;
    if !node.delays.replay {
        pg.replayed = pg.flushed;
    }
    // Cascaded standbys fetch the history file when they connect again.
    if switches {
        streams::close_all(world, n);
    }
    streams::pump(world, n);
}

/// The other site has a switchover.
pub fn switch_timeline(world: &mut World) {
    let id = world.fresh();
    if let Some(site) = world
        .site
        .as_mut()
        .filter(|site| site.state == SiteState::Primary)
    {
        let end = site.pg.end();
        site.pg
            .histories
            .insert(end.timeline.0 + 1, (end.timeline.0, end.lsn.0));
        site.pg.flushed = site.pg.write(id, end.timeline.0 + 1, 96, Epoch(0));
    }
}

/// The other site is demoted, or lost; then an operator asks for the promotion of this cluster until it is agreed.
pub fn promote(world: &mut World, with_token: bool) {
    let Some(site) = &mut world.site else { return };
    site.state = if with_token {
        SiteState::Demoted
    } else {
        SiteState::Lost
    };
    let end = site.token();
    if !world.agreed().config.contains(SETTING) {
        return;
    }
    let token = end.map(|end| SiteToken {
        system_id: super::daemon::SYSTEM,
        end,
        generation: 1,
        from: ClusterId(1),
        to: world.agreed().handover.id,
    });
    operator::request(world, |view| {
        let permit = token.map_or(Permit::Lost(matriarch_core::cluster::Moment(0)), Permit::Token);
        site_switch::promote(view, permit, view.state.config.replace(SETTING, ""))
    });
    world.soon(100, 101, Event::Fault(Fault::PromoteCluster(with_token)));
}

/// The standby leader is lost within moments of the promotion; with `behind` the others lack the other site's last WAL.
pub fn scenario(at: u64, behind: bool, rng: &mut SeededRng) -> Vec<(u64, Fault)> {
    let lost = [
        Fault::Isolate(FaultTarget::Primary, 6_000),
        Fault::CrashNode(FaultTarget::Primary, 6_000),
    ];
    let mut faults = vec![
        (at, Fault::PromoteCluster(behind || rng.chance(70))),
        if rng.chance(40) {
            (at, Fault::IsolateOnPromotion)
        } else {
            (at + rng.between(0, 500), lost[rng.below(2)])
        },
    ];
    if behind {
        faults.push((at - 500, Fault::StarveAll(2_000)));
    }
    if rng.chance(40) {
        faults.push((rng.between(1_000, at), Fault::SiteSwitchover));
    }
    faults
}
