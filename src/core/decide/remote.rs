//! Which server of another cluster a standby leader streams from, and whether it can follow that server at all.
//!
//! `standby_cluster.host` may list several servers. The first one that answers may be a standby that is cut off from its own
//! primary, so the standby leader asks all of them and follows the primary. Without a primary, as during a site switch or when the
//! other cluster is a standby cluster too, it follows the server with the most WAL.

use crate::cluster::{
    ClusterInfo, ClusterRole, Endpoint, Fork, Lsn, MemberName, Moment, RewindSource, Timeline, WalEnd,
    WalSender,
};

/// Ends the `application_name` of a standby leader: the other cluster may have a member of the same name.
const SUFFIX: &str = " (far)";
/// PostgreSQL truncates an `application_name` to this many bytes.
const NAME_BYTES: usize = 63;

/// The `application_name` of a standby leader, from which the other cluster learns its address: `NAME@HOST:PORT (far)`. The name, and
/// then the host, is left out if that is too long.
pub fn leader_alias(name: &MemberName, server: &Endpoint) -> String {
    let mut forms = [format!("{name}@{server}{SUFFIX}"), format!("@{server}{SUFFIX}")].into_iter();
    forms
        .find(|alias| alias.len() <= NAME_BYTES && alias.is_ascii())
        .unwrap_or_else(|| format!("@:{}{SUFFIX}", server.port))
}

/// The address in a [`leader_alias`]. Only the replication user may name one, because its password is sent there.
pub fn follower(sender: &WalSender, replication_user: &str) -> Option<Endpoint> {
    if sender.usename != replication_user {
        return None;
    }
    let (_, address) = sender.application_name.strip_suffix(SUFFIX)?.rsplit_once('@')?;
    let (host, port) = address.rsplit_once(':')?;
    let host = Some(host.trim_matches(['[', ']'])).filter(|host| !host.is_empty());
    Some(Endpoint {
        host: host.or(sender.client_addr.as_deref())?.to_owned(),
        port: port.parse().ok()?,
    })
}

/// What a server of the other cluster reported over a replication connection.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RemoteServer {
    /// Its address.
    pub endpoint: Endpoint,
    /// Its database system identifier.
    pub system_id: u64,
    /// Its major version.
    pub major: u32,
    /// It answered the last poll. Otherwise the other fields are from an earlier one.
    pub is_reachable: bool,
    /// It accepts writes.
    pub is_primary: bool,
    /// Its timeline and the end of its flushed WAL.
    pub end: WalEnd,
    /// The ancestors of its timeline, each with the position at which it was left.
    pub history: Vec<(Timeline, Lsn)>,
    /// Its cluster; `None` unless Matriarch manages it.
    pub cluster: Option<ClusterInfo>,
    /// Whether pg_rewind can use it.
    pub rewind: RewindSource,
    /// When the poll that it answered began.
    pub asked_at: Moment,
}

/// The server to stream from. One of another database cluster is returned only if no other answered, so that it can be reported. `current`:
/// the previous choice, as it reported then. A standby that is already followed is kept while its WAL advances, because every change
/// interrupts the stream.
pub fn choose<'a>(
    answers: &'a [RemoteServer],
    system_id: Option<u64>,
    current: Option<&RemoteServer>,
) -> Option<&'a RemoteServer> {
    answers.iter().max_by_key(|server| {
        let before = current.filter(|current| current.endpoint == server.endpoint);
        let advances = before.is_some_and(|before| before.end < server.end);
        let WalEnd { timeline, lsn } = server.end;
        (
            server.belongs_to(system_id),
            timeline,
            server.is_primary,
            advances,
            lsn,
            before.is_some(),
        )
    })
}

impl RemoteServer {
    /// Whether it has this system identifier; any will do before one is agreed.
    pub fn belongs_to(&self, system_id: Option<u64>) -> bool {
        system_id.is_none_or(|id| id == self.system_id)
    }

    /// Whether this primary's cluster guarantees that the WAL of `timeline` beyond its own history was never acknowledged. `fork`:
    /// where the local timeline of that number began.
    pub fn never_acknowledged(&self, timeline: Timeline, fork: Option<Fork>) -> bool {
        let is_ancestor = self.history.iter().any(|(ancestor, _)| *ancestor == timeline);
        let is_same = self.forks().find(|fork| fork.timeline == timeline) == fork;
        let cluster = self
            .cluster
            .as_ref()
            .filter(|cluster| cluster.role == ClusterRole::Primary);
        let since = cluster.and_then(|cluster| cluster.lossless_since);
        self.is_primary && is_ancestor && is_same && since.is_some_and(|since| since <= timeline)
    }

    /// Where the timelines of its history began, oldest first.
    pub fn forks(&self) -> impl Iterator<Item = Fork> {
        let children = self
            .history
            .iter()
            .skip(1)
            .map(|(timeline, _)| *timeline)
            .chain([self.end.timeline]);
        self.history
            .iter()
            .zip(children)
            .map(|(&(parent, switch), timeline)| Fork {
                timeline,
                parent,
                switch,
            })
    }

    /// Why a standby that has replayed up to `local` can never follow this server; `None` if that is not proven. Only a primary
    /// proves it: a standby may simply be behind.
    pub fn divergence(&self, local: WalEnd) -> Option<String> {
        if !self.is_primary || local.timeline == self.end.timeline {
            return None;
        }
        let timeline = local.timeline;
        let at = &self.endpoint;
        match self.history.iter().find(|(ancestor, _)| *ancestor == timeline) {
            Some((_, switch)) if local.lsn <= *switch => None,
            Some((_, switch)) => Some(format!(
                "it has replayed timeline {timeline} up to {}, but the primary at {at} left that timeline at {switch}",
                local.lsn
            )),
            None => Some(format!(
                "its timeline {timeline} is not in the history of the primary at {at}"
            )),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn end(timeline: u32, lsn: u64) -> WalEnd {
        let timeline = Timeline(timeline);
        let lsn = Lsn(lsn);
        WalEnd { timeline, lsn }
    }

    /// A host whose name begins with `p` is a primary.
    fn server(host: &str, timeline: u32, lsn: u64) -> RemoteServer {
        RemoteServer {
            endpoint: Endpoint {
                host: host.to_owned(),
                port: 5432,
            },
            system_id: 7,
            major: 15,
            is_reachable: true,
            is_primary: host.starts_with('p'),
            end: end(timeline, lsn),
            history: vec![(Timeline(1), Lsn(100))],
            cluster: None,
            rewind: RewindSource::Ready,
            asked_at: Moment(0),
        }
    }

    #[test]
    fn the_primary_is_followed_or_else_the_standby_with_the_most_wal() {
        let chosen = |answers: &[RemoteServer], current: Option<RemoteServer>| {
            let server = choose(answers, Some(7), current.as_ref());
            server.unwrap().endpoint.host.clone()
        };
        let s1 = |lsn| server("s1", 1, lsn);
        assert_eq!(chosen(&[s1(90), server("p", 1, 80)], Some(s1(10))), "p");
        assert_eq!(chosen(&[server("p1", 1, 900), server("p2", 2, 200)], None), "p2");
        assert_eq!(chosen(&[s1(50), server("s2", 1, 60)], Some(s1(40))), "s1");
        assert_eq!(chosen(&[s1(50), server("s2", 1, 60)], Some(s1(50))), "s2");
        assert_eq!(chosen(&[s1(50), server("s2", 1, 50)], Some(s1(50))), "s1");
        let foreign = RemoteServer {
            system_id: 8,
            ..server("p", 9, 900)
        };
        assert_eq!(chosen(&[s1(50), foreign], None), "s1");
    }

    #[test]
    fn only_lossless_elections_on_the_same_history_prove_that_wal_was_not_acknowledged() {
        let mut primary = server("p", 5, 500);
        primary.history.push((Timeline(3), Lsn(300)));
        let fork = |timeline, at| {
            Some(Fork {
                timeline: Timeline(timeline),
                parent: Timeline(1),
                switch: Lsn(at),
            })
        };
        assert!(!primary.never_acknowledged(Timeline(1), None));
        for (since, timeline, fork, is_proven) in [
            (Some(1), 1, None, true),
            (None, 1, None, false),
            (Some(3), 1, None, false),
            (Some(3), 3, fork(3, 100), true),
            (Some(3), 3, fork(3, 90), false),
            (Some(1), 2, fork(2, 100), false),
        ] {
            primary.cluster = Some(ClusterInfo {
                lossless_since: since.map(Timeline),
                ..ClusterInfo::default()
            });
            assert_eq!(
                primary.never_acknowledged(Timeline(timeline), fork),
                is_proven,
                "{since:?} {fork:?}"
            );
        }
    }

    #[test]
    fn the_address_of_a_standby_leader_is_read_from_its_name() {
        let long = "h".repeat(50);
        let too_long = "h".repeat(60);
        for (host, found) in [("fd00::1", "fd00::1"), (&long, &long), (&too_long, "10.0.0.9")] {
            let sender = WalSender {
                usename: "replicator".to_owned(),
                application_name: leader_alias(&"node1".into(), &server(host, 1, 0).endpoint),
                client_addr: Some("10.0.0.9".to_owned()),
                state: String::new(),
                sync_state: String::new(),
                sync_priority: 0,
                flushed: None,
                replayed: None,
            };
            assert_eq!(
                follower(&sender, "replicator"),
                Some(server(found, 1, 0).endpoint)
            );
            assert_eq!(follower(&sender, "other"), None);
        }
    }

    #[test]
    fn only_a_primary_proves_a_divergence() {
        let primary = server("p", 3, 500);
        for (local, has_diverged) in [
            (end(1, 100), false),
            (end(1, 101), true),
            (end(2, 5), true),
            (end(3, 900), false),
            (end(18, 5), true),
        ] {
            assert_eq!(primary.divergence(local).is_some(), has_diverged, "{local:?}");
            assert_eq!(server("s", 3, 500).divergence(local), None);
        }
    }
}
