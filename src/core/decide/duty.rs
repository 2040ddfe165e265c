//! What one node must do now, decided from the agreed state, its own lease and its own PostgreSQL only.
//!
//! A node may be stricter than the leader's plan, never laxer: without a lease for its agreed epoch it does not serve
//! as primary, and an epoch that was used once is never used again.
//!
//! This is the last rule of `node::duty_rules`. The earlier ones add what only the node knows, and the duties of procedures.

use super::lease;
use super::rejoin::{OwnWal, Rejoin, rejoin};
use crate::cluster::{Epoch, Fork, Lsn, MemberName, Moment, Origin, Primacy, Role, State, Timeline, WalEnd};

/// A promotion that takes longer than this may have failed.
const PROMOTION_TIMEOUT_MS: u64 = 5_000;

/// State of the data directory.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum Data {
    /// Not examined yet.
    #[default]
    Unknown,
    /// There is no data.
    Absent,
    /// A database cluster.
    Present {
        /// Its system identifier.
        system_id: u64,
        /// End of its WAL while PostgreSQL is down, end of replay while it runs as a standby; `None` until it was
        /// read.
        end: Option<WalEnd>,
    },
    /// Unusable for this reason; a clone may replace it.
    Broken(String),
}

/// State of the local PostgreSQL.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Process {
    /// No process uses the data directory.
    Down,
    /// It is shutting down, or its remains are being cleaned up.
    Ending,
    /// The postmaster runs; its role is known once it answers.
    Up(Option<Role>),
}

/// Local inputs of the decision; the other input is the agreed state.
#[derive(Clone, Debug)]
pub struct Local<'a> {
    /// This node.
    pub me: &'a MemberName,
    /// Its data directory.
    pub data: Data,
    /// Where the data's timeline forked.
    pub fork: Option<Fork>,
    /// The newest timeline that this data directory reached as an agreed primary or as a standby of one.
    pub reached: Option<Timeline>,
    /// Last reported end of the primary's WAL, and whether that report is newer than the local end.
    pub primary: Option<(Lsn, bool)>,
    /// How long the current promotion has been unconfirmed.
    pub unconfirmed_ms: u64,
    /// The local PostgreSQL.
    pub process: Process,
    /// The epoch below which this node promised not to stream, and whether the promise can be reported.
    pub promised: (Epoch, bool),
    /// The highest epoch in which this node ever started or promoted a primary.
    pub used: Epoch,
    /// The epoch in which the running postmaster is primary.
    pub running: Option<Epoch>,
    /// The epoch of the lease.
    pub lease_epoch: Epoch,
    /// When the lease ends.
    pub lease_until: Moment,
    /// The running PostgreSQL was started by others (adopted), and the cluster has not changed it yet.
    pub is_adopted: bool,
    /// The server is a consistent standby that accepts no connections, or was stopped as one.
    pub is_unopened: bool,
    /// The daemon is stopping.
    pub leaving: bool,
    /// The cluster is paused, and this node has no action of its own to complete.
    pub is_unmanaged: bool,
    /// The configuration says that this cluster follows another one.
    pub is_standby_cluster: bool,
    /// The system identifier of a copy that this node made as standby leader, while the cluster has not agreed on it.
    pub upstream_id: Option<u64>,
}

/// What a node must do.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Duty {
    /// Wait, for this reason.
    Wait(String),
    /// Ask for a lease for the epoch; start nothing before it is granted.
    AwaitLease(Epoch),
    /// Become primary in this epoch.
    BecomePrimary {
        /// The epoch.
        epoch: Epoch,
        /// By bootstrap, promotion or restart.
        origin: Origin,
        /// The timeline to reach.
        timeline: Option<Timeline>,
    },
    /// Continue as primary of this epoch.
    Serve(Epoch),
    /// Continue as primary of this epoch until the switchover's candidate is ready, then stop.
    StepDown(Epoch),
    /// Stop cleanly as primary of this epoch, to follow the primary of another cluster.
    Demote(Epoch),
    /// Prepare the cutover of an upgrade or a restore as primary of this epoch, then stop for it.
    Cutover(Epoch),
    /// Exchange the data directory with that of an upgrade's target instance, which has the agreed data.
    Exchange,
    /// Move data into or out of the data directory for a restore.
    MoveData(crate::cluster::DataMove),
    /// Stop PostgreSQL immediately, whatever its role. The duty of a standby after `Act::Fence` is `Promise` instead.
    Fence(String),
    /// Shut the standby down: this node is no longer a member.
    Withdraw(String),
    /// Report that this epoch has ended here for good.
    End(Epoch),
    /// Promise not to stream from any older epoch, then read where the log ends.
    Promise(Epoch),
    /// Run as a standby of this member.
    Follow(MemberName),
    /// Run as a standby without upstream: there is no primary to follow yet.
    StandbyWithoutUpstream,
    /// Run pg_rewind against this member for this reason, then follow it.
    Rewind(MemberName, String),
    /// Replace the data with a base backup of this member for this reason, then follow it.
    Clone(MemberName, String),
}

impl Duty {
    /// Whether it runs a standby on the data, or replaces the data.
    pub fn uses_data(&self) -> bool {
        match self {
            Self::Follow(_) | Self::StandbyWithoutUpstream | Self::Rewind(..) | Self::Clone(..) => true,
            Self::Wait(_)
            | Self::AwaitLease(_)
            | Self::BecomePrimary { .. }
            | Self::Serve(_)
            | Self::StepDown(_)
            | Self::Demote(_)
            | Self::Cutover(_)
            | Self::Exchange
            | Self::MoveData(_)
            | Self::Fence(_)
            | Self::Withdraw(_)
            | Self::End(_)
            | Self::Promise(_) => false,
        }
    }
}

impl Local<'_> {
    /// A primary runs here that must stop once another epoch is in force.
    fn runs_primary(&self) -> bool {
        self.running.is_some() || (self.process == Process::Up(Some(Role::Primary)) && !self.is_adopted)
    }

    /// The data is a copy of an upstream cluster whose system identifier is not agreed.
    fn has_upstream_copy(&self) -> bool {
        matches!(self.data, Data::Present { system_id, .. } if self.upstream_id == Some(system_id))
    }

    /// An adopted PostgreSQL runs as primary. It is never stopped because the cluster agreed otherwise: it may be
    /// somebody's only database.
    fn runs_adopted_primary(&self) -> bool {
        self.is_adopted && self.process == Process::Up(Some(Role::Primary))
    }
}

/// Decides what this node must do.
pub fn duty(state: &State, local: &Local<'_>, now: Moment) -> Duty {
    if local.leaving {
        return Duty::Wait("the daemon is stopping".to_owned());
    }
    let decided = duty_by_primacy(state, local, now);
    if local.is_unmanaged && is_forbidden_in_pause(&decided, local) {
        return Duty::Wait("the cluster is paused; PostgreSQL is not managed".to_owned());
    }
    decided
}

/// Whether a pause forbids it: nothing is started or stopped on data that an operator may be working on. A primary
/// that was replaced by another is stopped all the same, and an empty directory may be filled. Data that only a copy can
/// replace is still data: an operator may want it.
fn is_forbidden_in_pause(decided: &Duty, local: &Local<'_>) -> bool {
    match decided {
        Duty::Rewind(..) => true,
        Duty::Clone(..) => local.data != Data::Absent,
        other => other.uses_data() && local.process == Process::Down,
    }
}

/// What a node must do that is no longer a member. A standby is shut down, because its clients would read ever older
/// rows without noticing. A primary or an adopted PostgreSQL is decided as usual (`None`): its lease ends it.
pub fn out_of_place(local: &Local<'_>, why: &str) -> Option<Duty> {
    if local.leaving || local.is_adopted || local.running.is_some() {
        return None;
    }
    match local.process {
        Process::Up(Some(Role::Primary)) => None,
        // A postmaster that does not answer was started as a standby: our primaries have an epoch.
        Process::Up(_) => Some(Duty::Withdraw(why.to_owned())),
        Process::Ending | Process::Down => Some(Duty::Wait(why.to_owned())),
    }
}

fn duty_by_primacy(state: &State, local: &Local<'_>, now: Moment) -> Duty {
    match &state.primacy {
        Primacy::Vacant => duty_before_bootstrap(local),
        Primacy::Held {
            member,
            epoch,
            origin,
            timeline,
        } if member == local.me && local.promised.0 <= *epoch => {
            duty_of_holder(state, local, *epoch, *origin, *timeline, now)
        }
        Primacy::Held { member, epoch, .. } if local.promised.0 > *epoch => {
            duty_after_promise(local, member, *epoch)
        }
        Primacy::Held { member, .. } => duty_of_other(state, local, member),
        Primacy::Fencing {
            member, last, epoch, ..
        } => duty_while_fencing(state, local, member, *last, *epoch),
    }
}

fn duty_before_bootstrap(local: &Local<'_>) -> Duty {
    match local.process {
        Process::Up(_) if local.is_adopted => {
            Duty::Wait("PostgreSQL is left running until the cluster has formed".to_owned())
        }
        Process::Up(_) => Duty::Fence("this cluster has never elected a primary".to_owned()),
        _ => Duty::Wait("waiting for a member to be chosen to create the database cluster".to_owned()),
    }
}

fn duty_of_holder(
    state: &State,
    local: &Local<'_>,
    epoch: Epoch,
    origin: Origin,
    timeline: Option<Timeline>,
    now: Moment,
) -> Duty {
    let leased = local.lease_epoch == epoch && now < lease::stop_at(local.lease_until);
    if origin == Origin::Standby || local.is_standby_cluster {
        return duty_in_standby_cluster(state, local, epoch, origin, leased);
    }
    match (local.process, local.running) {
        (Process::Up(_), Some(running))
            if running == epoch && leased && is_switching_over(state, local.me, epoch) =>
        {
            Duty::StepDown(epoch)
        }
        (Process::Up(_), Some(running)) if running == epoch && leased => Duty::Serve(epoch),
        (Process::Up(_), Some(running)) if running == epoch => {
            Duty::Fence("its lease is expiring".to_owned())
        }
        (Process::Up(_), Some(running)) => Duty::Fence(format!(
            "another election took place since it became primary (epoch {running}, now {epoch})"
        )),
        (Process::Up(Some(Role::Primary)), None) if !(local.is_adopted && origin == Origin::Bootstrap) => {
            Duty::Fence("it is running as a primary, but this member was not elected".to_owned())
        }
        (Process::Ending, _) => Duty::Wait("PostgreSQL is shutting down".to_owned()),
        _ if local.used >= epoch => duty_in_used_epoch(state, local, epoch),
        _ if local.data == Data::Unknown => Duty::Wait("inspecting the data directory".to_owned()),
        (Process::Up(None), _) if !local.is_unopened => {
            Duty::Wait("waiting for PostgreSQL to report its role".to_owned())
        }
        _ if leased => Duty::BecomePrimary {
            epoch,
            origin,
            timeline,
        },
        _ => Duty::AwaitLease(epoch),
    }
}

/// The holder of a standby cluster follows the primary of another cluster, and is never one itself.
fn duty_in_standby_cluster(
    state: &State,
    local: &Local<'_>,
    epoch: Epoch,
    origin: Origin,
    leased: bool,
) -> Duty {
    if local.runs_primary() {
        return if local.running == Some(epoch) && leased {
            Duty::Demote(epoch)
        } else {
            Duty::Fence("this is a standby cluster".to_owned())
        };
    }
    let me = || local.me.clone();
    match (local.process, &local.data) {
        (Process::Ending, _) => Duty::Wait("PostgreSQL is shutting down".to_owned()),
        _ if local.used >= epoch => duty_in_used_epoch(state, local, epoch),
        _ if origin != Origin::Standby => Duty::Wait("waiting to become the standby leader".to_owned()),
        (_, Data::Unknown) => Duty::Wait("inspecting the data directory".to_owned()),
        (Process::Down, _) if !local.is_standby_cluster => Duty::StandbyWithoutUpstream,
        _ if !local.is_standby_cluster => Duty::Wait("waiting to be promoted".to_owned()),
        (_, Data::Absent) => Duty::Clone(me(), "there is no data yet".to_owned()),
        (_, Data::Broken(why)) => Duty::Clone(me(), why.clone()),
        _ if local.has_upstream_copy() => Duty::Follow(me()),
        (_, Data::Present { system_id: found, .. }) if state.system_id.is_some_and(|ours| ours != *found) => {
            Duty::Wait(format!("its data belongs to database cluster {found}"))
        }
        (_, Data::Present { .. }) => Duty::Follow(me()),
    }
}

/// Whether an operator's switchover ends this epoch in favour of another member.
fn is_switching_over(state: &State, me: &MemberName, epoch: Epoch) -> bool {
    let begun = state.switchover.as_ref().and_then(|asked| asked.of(epoch));
    begun.is_some_and(|begun| begun.to != *me)
}

/// No primary may write. Every copy of the data promises, and one that is down starts as a standby without upstream
/// so that it can be promoted. The last primary stays down: it may be started again, and its end of log is already
/// known. So does a standby that would not open, which its promotion starts.
fn duty_while_fencing(
    state: &State,
    local: &Local<'_>,
    holder: &MemberName,
    last: Epoch,
    epoch: Epoch,
) -> Duty {
    if local.runs_primary() {
        return Duty::Fence(format!("it is no longer the elected primary (epoch {last})"));
    }
    if local.runs_adopted_primary() {
        return Duty::Wait("the existing primary is left running".to_owned());
    }
    match (local.process, &local.data) {
        (_, Data::Unknown) => Duty::Wait("inspecting the data directory".to_owned()),
        (_, data) if matches!(data, Data::Absent | Data::Broken(_)) || local.has_upstream_copy() => {
            Duty::Wait("there is no primary to clone from".to_owned())
        }
        (Process::Ending, _) => Duty::Wait("PostgreSQL is shutting down".to_owned()),
        (Process::Up(None), _) if !local.is_unopened => {
            Duty::Wait("waiting for PostgreSQL to report its role".to_owned())
        }
        _ if local.promised != (epoch, true) => Duty::Promise(epoch),
        (Process::Down, _) if holder == local.me && state.is_confirmed() => {
            Duty::Wait("waiting to be restarted as the primary or as a standby".to_owned())
        }
        (Process::Down, _) if !local.is_unopened => Duty::StandbyWithoutUpstream,
        _ => Duty::Wait(format!(
            "it has stopped streaming from the former primary for a failover (epoch {epoch})"
        )),
    }
}

/// This node promised a newer epoch than the agreed one, so it follows no member.
fn duty_after_promise(local: &Local<'_>, primary: &MemberName, epoch: Epoch) -> Duty {
    if local.runs_primary() {
        return Duty::Fence(format!("{primary} is no longer the primary (epoch {epoch})"));
    }
    Duty::Wait(format!(
        "it has stopped streaming for a failover (epoch {}), and is waiting for a new primary to replace that of epoch {epoch}",
        local.promised.0
    ))
}

/// The epoch was used and no postmaster runs in it. If the promotion never completed, the data is still good for a
/// standby.
fn duty_in_used_epoch(state: &State, local: &Local<'_>, epoch: Epoch) -> Duty {
    match (local.process, &local.data) {
        (Process::Down, Data::Present { end: Some(end), .. })
            if !state.is_confirmed() && Some(end.timeline) == state.timeline() =>
        {
            Duty::StandbyWithoutUpstream
        }
        (Process::Up(_), _) => Duty::StandbyWithoutUpstream,
        _ => Duty::End(epoch),
    }
}

fn duty_of_other(state: &State, local: &Local<'_>, primary: &MemberName) -> Duty {
    if local.runs_primary() {
        return Duty::Fence(format!("{primary} is the primary"));
    }
    if local.runs_adopted_primary() {
        return Duty::Wait(format!(
            "{primary} is the primary; the existing primary on this node is left running"
        ));
    }
    let Some(system_id) = state.system_id else {
        return Duty::Wait(format!("waiting for {primary} to create the database cluster"));
    };
    let end = match &local.data {
        Data::Unknown => return Duty::Wait("inspecting the data directory".to_owned()),
        Data::Absent => return Duty::Clone(primary.clone(), "there is no data yet".to_owned()),
        Data::Broken(why) => return Duty::Clone(primary.clone(), why.clone()),
        Data::Present { .. } if local.has_upstream_copy() => {
            let why = "its data is from an incomplete rebuild of the standby cluster".to_owned();
            return Duty::Clone(primary.clone(), why);
        }
        Data::Present { system_id: found, .. } if state.is_superseded(*found) => {
            let why = if state.primacy.is_standby() {
                "its data is from before the standby cluster was rebuilt".to_owned()
            } else {
                "its data is from before a major upgrade".to_owned()
            };
            return Duty::Clone(primary.clone(), why);
        }
        Data::Present { system_id: found, .. } if *found != system_id => {
            return Duty::Wait(format!(
                "its data belongs to database cluster {found}, not {system_id}"
            ));
        }
        Data::Present { end, .. } => *end,
    };
    if local.process == Process::Ending {
        return Duty::Wait("PostgreSQL is shutting down".to_owned());
    }
    if local.is_adopted && local.process == Process::Up(None) {
        // It may be a primary.
        return Duty::Wait("waiting for PostgreSQL to report its role".to_owned());
    }
    // The cluster that is followed may be on a newer timeline than what is agreed here.
    let is_newer =
        |end: WalEnd| Some(end.timeline) > state.timeline() && !state.abandoned.contains(&end.timeline);
    if state.primacy.is_standby() && end.is_some_and(is_newer) {
        return Duty::Follow(primary.clone());
    }
    match end.map(|end| {
        rejoin(
            state,
            &OwnWal {
                me: local.me,
                end,
                fork: local.fork,
                reached: local.reached,
                primary: local.primary,
            },
        )
    }) {
        None if local.process == Process::Down => Duty::Wait("reading the end of its WAL".to_owned()),
        None | Some(Rejoin::Follow) => Duty::Follow(primary.clone()),
        Some(Rejoin::Ahead(why)) => Duty::Wait(why),
        Some(Rejoin::Unsure) => Duty::Wait(format!("waiting for {primary} to report the end of its WAL")),
        // A former primary that starts as a standby before pg_rewind hides its diverged end from it. But if the
        // promotion fails, its data may be the best, and only a running standby can be promoted.
        Some(Rejoin::Wait)
            if local.process == Process::Down && local.unconfirmed_ms < PROMOTION_TIMEOUT_MS =>
        {
            Duty::Wait(format!("waiting for the promotion of {primary}"))
        }
        Some(Rejoin::Wait) => Duty::StandbyWithoutUpstream,
        Some(Rejoin::Rewind(why)) => Duty::Rewind(primary.clone(), why),
        Some(Rejoin::Clone(why)) => Duty::Clone(primary.clone(), why),
    }
}

#[cfg(test)]
#[path = "duty_test.rs"]
mod tests;
