//! Where this node gets its WAL from: another member, a server of another cluster, the archive, or nowhere.

use super::observation::{Observation, STALE_MS};
use crate::cluster::{Endpoint, MemberName, StandbyCluster};
use crate::decide::remote::RemoteServer;
use crate::decide::view;

/// The source of this node's WAL while it is a standby.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Upstream<'a> {
    /// The agreed primary or standby leader, whether or not it serves.
    Primary(&'a MemberName),
    /// Another standby, by the tag `replicatefrom`.
    Standby(&'a MemberName),
    /// A server of the cluster that this standby leader follows.
    Remote,
    /// Only `restore_command`: by the tag `nostream`, or as a standby leader without a host.
    Archive,
    /// No primary is agreed, or it is this node.
    None,
}

impl Observation {
    /// The source of this node's WAL.
    pub(super) fn upstream(&self) -> Upstream<'_> {
        if let Some(section) = self.followed_cluster() {
            return if section.host.is_some() {
                Upstream::Remote
            } else {
                Upstream::Archive
            };
        }
        if self.config.tags.nostream {
            return Upstream::Archive;
        }
        if let Some(source) = self.cascade_source() {
            return Upstream::Standby(source);
        }
        match self.state.primacy.holder() {
            Some(holder) if *holder != self.config.name => Upstream::Primary(holder),
            _ => Upstream::None,
        }
    }

    /// The address to stream from, if there is one.
    pub(super) fn upstream_endpoint(&self) -> Option<Endpoint> {
        match self.upstream() {
            Upstream::Primary(name) | Upstream::Standby(name) => {
                self.state.member(name)?.info.postgres.clone()
            }
            Upstream::Remote => self.remote_endpoint(),
            Upstream::Archive | Upstream::None => None,
        }
    }

    /// Whether this node does not stream, and follows by its `restore_command`.
    pub(super) fn follows_archive(&self) -> bool {
        self.upstream() == Upstream::Archive
    }

    /// Whether this node is the leader of a standby cluster.
    pub(super) fn is_standby_leader(&self) -> bool {
        self.followed_cluster().is_some()
    }

    /// The cluster that this node follows as the leader of a standby cluster.
    pub(super) fn followed_cluster(&self) -> Option<&StandbyCluster> {
        if !self.state.primacy.is_standby() || !self.is_holder() {
            return None;
        }
        self.settings.standby_cluster.as_ref()
    }

    /// The server that this standby leader has chosen, whatever its system identifier.
    pub(super) fn chosen_remote(&self) -> Option<&RemoteServer> {
        self.followed_cluster().and(self.remote.as_deref())
    }

    /// The server of the other cluster that was chosen, unless it cannot be followed.
    pub(super) fn remote(&self) -> Option<&RemoteServer> {
        self.remote
            .as_deref()
            .filter(|server| server.belongs_to(self.state.system_id))
    }

    /// The server that a standby leader has chosen, if its system identifier is not the agreed one.
    pub(super) fn foreign_upstream(&self) -> Option<&RemoteServer> {
        self.chosen_remote()
            .filter(|server| !server.belongs_to(self.state.system_id))
    }

    /// Whether this node is a standby leader to which none of the configured servers has answered in the last poll.
    pub(super) fn is_upstream_unreachable(&self) -> bool {
        self.upstream() == Upstream::Remote && !self.remote.as_ref().is_some_and(|server| server.is_reachable)
    }

    /// The server of the other cluster that was chosen. Until one has answered, all that the node file permits, as one address of
    /// which libpq takes the first that answers.
    pub(super) fn remote_endpoint(&self) -> Option<Endpoint> {
        let servers = self.config.upstream_servers(&self.settings);
        let chosen = self.remote.as_ref().map(|server| server.endpoint.clone());
        chosen.filter(|chosen| servers.contains(chosen)).or_else(|| {
            servers.into_iter().reduce(|all, next| Endpoint {
                host: format!("{},{}", all.host, next.host),
                ..all
            })
        })
    }

    /// The standby that the tag `replicatefrom` names: only while that one follows the primary, and does not itself depend on this
    /// node. Unlike [`Upstream::Standby`], this disregards whether this node streams at all.
    pub(super) fn cascade_source(&self) -> Option<&MemberName> {
        let (_, epoch) = self.state.primacy.held()?;
        let wanted = self.config.tags.replicatefrom.as_ref()?;
        let (source, _) = self.state.members.get_key_value(wanted)?;
        let age_ms = self.now.since(self.answer.at);
        let aged = self
            .answer
            .digest
            .iter()
            .find(|aged| aged.report.member() == source)?;
        let follows = view::streams(&aged.report, epoch) || view::restores(&aged.report);
        (follows && aged.age_ms + age_ms < STALE_MS && !self.depends_on_this(source)).then_some(source)
    }

    /// Whether this member streams from this node, directly or by way of others.
    fn depends_on_this(&self, member: &MemberName) -> bool {
        let mut next = member.clone();
        for _ in 0..self.state.members.len() {
            match self
                .state
                .member(&next)
                .and_then(|member| member.info.tags.replicatefrom.clone())
            {
                Some(from) if from == self.config.name => return true,
                Some(from) => next = from,
                None => return false,
            }
        }
        true
    }
}
