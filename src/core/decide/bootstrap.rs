//! Bootstrap: which member creates the database cluster, or contributes an existing one.
//!
//! ```text
//!  a primary runs on some member -------------> it is adopted, with a majority
//!  every member has reported -----------------> the furthest data, else an empty directory
//!  a member that may hold data is missing ----> wait, or an operator continues without it
//!  a member would restore a backup -----------> it does; if others hold data, only with an operator's consent
//! ```
//!
//! Invariant: neither an empty directory nor stopped data is chosen while a member named in the configuration files
//! may hold something better. How long its server takes to answer does not matter.

use super::rules::{Verdict, propose, wait};
use super::sync_defaults::first_config;
use super::view::View;
use crate::cluster::{Act, BootstrapOffer, MemberName, Role, WalEnd};
use crate::text::shell_word;
use std::cmp::Reverse;

/// How long to wait for the other members before the missing ones are reported or anything is decided.
const ALL_PRESENT_MS: u64 = 3_000;

const IF_LOST: &str =
    "if its data is lost, keep its daemon stopped and run `matriarch bootstrap --without NODE`";

/// A member's data, and whether a primary serves it.
struct Candidate<'a> {
    name: &'a MemberName,
    offer: &'a BootstrapOffer,
    serves: bool,
}

impl Candidate<'_> {
    /// Whether an operator means this member by a name or an address.
    fn is_called(&self, view: &View<'_>, given: &str) -> bool {
        let addr = view
            .state
            .member(self.name)
            .map(|member| member.info.raft_addr.clone());
        let missing = Missing {
            name: Some(self.name.clone()),
            addr: addr.unwrap_or_default(),
        };
        missing.matches_name(given)
    }
}

pub(super) fn bootstrap(view: &View<'_>) -> Option<Verdict> {
    if view.state.system_id.is_some() {
        return None;
    }
    if let Some(verdict) = bootstrap_under_way(view) {
        return Some(verdict);
    }
    choose(view, &[])
}

/// Bootstraps on an operator's confirmation that the members in `without` (names or addresses) hold nothing that is needed.
pub fn bootstrap_without(view: &View<'_>, without: &[String]) -> Verdict {
    if let Some(id) = view.state.system_id {
        return Verdict::Wait(format!(
            "the database cluster already exists (system identifier {id})"
        ));
    }
    let missing = missing(view);
    let candidates = candidates(view);
    let restores = candidates.iter().any(|one| one.offer.restores);
    let called = |one: &&Candidate<'_>| without.iter().any(|given| one.is_called(view, given));
    if let Some(one) = candidates.iter().filter(|one| one.serves).find(called) {
        return Verdict::Wait(format!(
            "{} is running a primary. Hint: stop its PostgreSQL first",
            one.name
        ));
    }
    let is_missing = |given: &String| missing.iter().any(|one| one.matches_name(given));
    // A member's existing data is replaced by the backup that another member restores.
    let is_replaced = |given: &String| {
        let mut named = candidates.iter().filter(|one| one.is_called(view, given));
        restores && named.any(|one| !one.offer.restores)
    };
    if let Some(unknown_name) = without
        .iter()
        .find(|given| !is_missing(given) && !is_replaced(given))
    {
        return Verdict::Wait(format!(
            "cannot bootstrap without {unknown_name}: it is either reachable or not listed in any configuration file"
        ));
    }
    bootstrap_under_way(view)
        .or_else(|| choose(view, without))
        .unwrap_or_else(|| Verdict::Wait("no member can create the database cluster yet".to_owned()))
}

fn choose(view: &View<'_>, without: &[String]) -> Option<Verdict> {
    let mut candidates = candidates(view);
    if let Some(restorer) = candidates
        .iter()
        .find(|one| one.offer.restores)
        .map(|one| one.name)
    {
        candidates.retain(|one| !without.iter().any(|given| one.is_called(view, given)));
        if let Some(verdict) = await_consent(restorer, &candidates) {
            return Some(verdict);
        }
    }
    let mut existing: Vec<u64> = candidates.iter().filter_map(|one| one.offer.existing).collect();
    existing.sort_unstable();
    existing.dedup();
    if existing.len() > 1 {
        return wait(
            "members have data of different database clusters. Hint: move away the data directories that are not wanted",
        );
    }
    let mut missing = missing(view);
    missing.retain(|one| !without.iter().any(|given| one.matches_name(given)));
    if !missing.is_empty() && without.is_empty() && view.now.since(view.lead_since) < ALL_PRESENT_MS {
        return wait("waiting for the other members, which may hold data");
    }
    let mut serving = candidates.iter().filter(|one| one.serves);
    match (serving.next(), serving.next()) {
        (Some(one), Some(other)) => {
            return wait(format!(
                "{} and {} are both running a primary of the same database cluster. Hint: stop one of them",
                one.name, other.name
            ));
        }
        (Some(primary), None) => return propose_bootstrap(view, &candidates, primary),
        _ => {}
    }
    if let Some(verdict) = await_missing(&missing) {
        return Some(verdict);
    }
    if let Some(verdict) = unread(view) {
        return Some(verdict);
    }
    // An operator who gives up a member accepts that it may have been the primary.
    let may_lead = |one: &Candidate<'_>| !one.offer.standby || (one.offer.can_promote && !without.is_empty());
    if let Some(standby) = candidates.iter().find(|one| one.offer.existing.is_some())
        && !candidates
            .iter()
            .any(|one| one.offer.existing.is_some() && may_lead(one))
    {
        return wait(format!(
            "{} holds a standby's data. Hint: start the node of its primary; {IF_LOST}",
            standby.name
        ));
    }
    let chosen = candidates.iter().filter(|one| may_lead(one)).min_by_key(|one| {
        let offer = one.offer;
        (
            offer.existing.is_none(),
            !offer.restores,
            Reverse(offer.furthest()),
            offer.standby,
            one.name,
        )
    });
    match chosen {
        Some(chosen) => propose_bootstrap(view, &candidates, chosen),
        None => wait("no member can create the database cluster yet"),
    }
}

/// Waits for an operator where a member would restore a backup and others hold data.
fn await_consent(restorer: &MemberName, candidates: &[Candidate<'_>]) -> Option<Verdict> {
    let holders = candidates.iter().filter(|one| one.offer.existing.is_some());
    let holders: Vec<&str> = holders.map(|one| one.name.as_str()).collect();
    if holders.is_empty() {
        return None;
    }
    let (verb, them) = if holders.len() == 1 {
        ("holds", "its")
    } else {
        ("hold", "their")
    };
    let words: String = holders
        .iter()
        .map(|name| format!(" --without {}", shell_word(name)))
        .collect();
    wait(format!(
        "{restorer} would restore a backup (bootstrap.method), but {} {verb} data. Hint: `matriarch bootstrap{words}` proceeds \
         and replaces {them} data with the restored data",
        holders.join(" and ")
    ))
}

fn candidates<'a>(view: &View<'a>) -> Vec<Candidate<'a>> {
    let reports = view.reports;
    let candidate = |member: &'a crate::cluster::Member| {
        let name = &member.info.name;
        view.fresh(name)?;
        let report = &reports.get(name)?.report;
        let offer = report.offer.as_ref()?;
        // A member with existing data is its primary, whatever its tags say.
        let may = !member.info.tags.nofailover || offer.existing.is_some();
        let runs = report
            .postgres
            .as_ref()
            .is_some_and(|it| it.role == Role::Primary);
        may.then_some(Candidate {
            name,
            offer,
            serves: runs && offer.existing.is_some() && !offer.standby,
        })
    };
    view.state.members.values().filter_map(candidate).collect()
}

fn propose_bootstrap(
    view: &View<'_>,
    candidates: &[Candidate<'_>],
    chosen: &Candidate<'_>,
) -> Option<Verdict> {
    let name = chosen.name;
    let offer = chosen.offer;
    // A running primary's LSN moves while standbys report, so only its timeline is compared.
    let place = |end: Option<WalEnd>| end.map(|end| (end.timeline, (!chosen.serves).then_some(end.lsn)));
    // A standby can have received the beginning of a record that its primary never completed.
    let end = |of: &BootstrapOffer| if offer.standby { of.furthest() } else { of.end };
    let ahead = candidates
        .iter()
        .find(|one| place(end(one.offer)) > place(end(offer)));
    if let Some(ahead) = ahead {
        return wait(format!(
            "{} holds newer data than the former primary {name}. Hint: start the node of the last primary; {IF_LOST}",
            ahead.name
        ));
    }
    let reason = match offer.existing {
        Some(id) if offer.standby => {
            format!("promoting {name}, the most advanced standby of database cluster {id}")
        }
        Some(id) => format!("adopting database cluster {id} from {name}"),
        None if offer.restores => format!("{name} restores the database cluster from a backup"),
        None => format!("{name} creates the database cluster"),
    };
    let unknown = missing(view).iter().filter(|one| one.name.is_none()).count();
    let config = match first_config(view.state, offer, unknown) {
        Ok(config) => config,
        Err(why) => return wait(format!("cannot adopt the data of {name}: {why}")),
    };
    let act = Act::Bootstrap {
        member: name.clone(),
        epoch: view.state.epoch.next(),
        config,
        ttl_ms: offer.ttl_ms,
    };
    propose(act, reason)
}

/// A member that has not reported, so its data is unknown.
struct Missing {
    /// `None` until it has joined.
    name: Option<MemberName>,
    addr: String,
}

impl Missing {
    fn matches_name(&self, given: &str) -> bool {
        let host = self.addr.rsplit_once(':').map(|(host, _)| host);
        self.name.as_ref().is_some_and(|name| name.as_str() == given)
            || (!self.addr.is_empty() && self.addr == given)
            || host.is_some_and(|host| host == given)
    }

    fn shown(&self) -> &str {
        self.name.as_ref().map_or(&self.addr, MemberName::as_str)
    }
}

/// Configuration files name addresses: an address is present once any member at it has reported, witnesses included.
fn missing(view: &View<'_>) -> Vec<Missing> {
    let members = view.state.members.values();
    let has_reported = |addr: &String| {
        let mut members = view.state.members.values();
        members.any(|member| member.info.raft_addr == *addr && view.fresh(&member.info.name).is_some())
    };
    let joined = members.filter(|member| {
        let addr = &member.info.raft_addr;
        // A member is not missing if the node at its address reports under a new name.
        view.fresh(&member.info.name).is_none() && (addr.is_empty() || !has_reported(addr))
    });
    let mut missing: Vec<Missing> = joined
        .map(|member| Missing {
            name: Some(member.info.name.clone()),
            addr: member.info.raft_addr.clone(),
        })
        .collect();
    let knows = |addr: &String| {
        let mut members = view.state.members.values();
        members.any(|member| member.info.raft_addr == *addr)
    };
    let mut unknown_addresses: Vec<&String> = view.partners.iter().filter(|addr| !knows(addr)).collect();
    unknown_addresses.sort();
    unknown_addresses.dedup();
    missing.extend(unknown_addresses.into_iter().map(|addr| Missing {
        name: None,
        addr: addr.clone(),
    }));
    missing
}

fn await_missing(missing: &[Missing]) -> Option<Verdict> {
    let shown: Vec<&str> = missing.iter().map(Missing::shown).collect();
    let words: String = shown
        .iter()
        .map(|one| format!(" --without {}", shell_word(one)))
        .collect();
    let (them, may) = match shown.len() {
        0 => return None,
        1 => ("it", "which may hold data"),
        _ => ("them", "which may hold data"),
    };
    wait(format!(
        "waiting for {}, {may}. Hint: start {them}; if there is no data to keep, `matriarch bootstrap{words}` proceeds without {them}",
        shown.join(" and ")
    ))
}

/// Waits while a data directory has not been read completely: it may hold newer data.
fn unread(view: &View<'_>) -> Option<Verdict> {
    let report = view.state.members.keys().find_map(|name| {
        let report = &view.fresh(name)?.report;
        let unread = report.postgres.is_some() && report.offer.is_none() && !report.empty;
        unread.then_some(report)
    })?;
    let holds = report.postgres.as_ref().is_some_and(|it| it.system_id.is_some());
    let why = report.unpromotable.as_deref().or(report.activity.as_deref());
    let name = report.member();
    wait(match (holds, why) {
        (true, why) => format!(
            "{name} holds data that cannot be adopted yet: {}",
            why.unwrap_or("its PostgreSQL has not responded")
        ),
        (false, Some(why)) => format!("{name} may hold data: {why}"),
        (false, None) => format!("waiting for {name}, whose data directory is being read"),
    })
}

fn bootstrap_under_way(view: &View<'_>) -> Option<Verdict> {
    let (name, _) = view.state.primacy.held()?;
    let is_standby = view.state.primacy.is_standby();
    if view.ended().is_some() || (is_standby && view.settings.standby_cluster.is_none()) {
        return None;
    }
    if view.holding().is_some() {
        let does = if is_standby {
            "is copying the other cluster's data"
        } else {
            "is creating the database cluster"
        };
        return wait(format!("{name} {does}"));
    }
    let over = view.failover_at();
    (view.now < over).then(|| {
        Verdict::Wait(match view.fresh(name) {
            Some(_) => format!("waiting for {name} to begin creating the database cluster"),
            None => format!("{name} became unreachable while creating the database cluster"),
        })
    })
}
