//! The cluster that a command acts on, as one of its nodes reports it.

use super::args::target::{ClusterAddress, Target};
use super::client::{Answer, Client};
use super::error::{CliError, refused};
use super::output::console::Console;
use super::output::member_table::Members;
use super::output::rows::Format;
use crate::api::responses::{ClusterDocument, ClusterMember, MemberStatus, NodeStatus};
use crate::rest_client::{ApiRequest, ApiResponse, RequestError};
use matriarch_core::config::POSTGRES_PORT;
use serde::Deserialize;
use serde_json::Value;
use tokio::task::JoinSet;

/// A reachable cluster and its latest `/cluster` document.
pub(super) struct Cluster {
    client: Client,
    listing: Listing,
    system_id: Option<String>,
}

/// A `/cluster` document.
struct Listing {
    parsed: ClusterDocument,
    /// As it was received, for display.
    raw: Value,
    /// Whether the node that was asked first could not confirm that it is up to date.
    is_stale: bool,
}

/// One member of the `/cluster` document.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Member {
    pub(super) name: String,
    /// The role as Patroni names it: `leader`, `sync_standby`, `replica`.
    pub(super) role: String,
    /// REST address; empty if unknown.
    pub(super) url: String,
    pub(super) host: String,
    pub(super) port: u16,
    /// Whether changed settings wait for a restart.
    pub(super) pending_restart: bool,
    pub(super) scheduled_restart: bool,
    /// Whether its tags exclude it from promotion.
    pub(super) nofailover: bool,
}

impl Member {
    /// Whether it is the primary, or the leader of a standby cluster.
    pub(super) fn leads(&self) -> bool {
        matches!(self.role.as_str(), "leader" | "standby_leader")
    }

    /// Whether commits wait for it.
    pub(super) fn is_synchronous(&self) -> bool {
        matches!(self.role.as_str(), "sync_standby" | "quorum_standby")
    }
}

impl Cluster {
    /// Finds the cluster of `target`; fails if it has another name than `wanted`.
    pub(super) async fn find(
        target: &Target,
        wanted: Option<&str>,
        console: &mut Console<'_>,
    ) -> Result<Self, CliError> {
        let address = target.resolve(console)?;
        let found = Self::connect(&address, console).await?;
        found.named(wanted.or(address.scope.as_deref()))
    }

    /// Finds the cluster for the arguments `[CLUSTER] [MEMBER]...`. If `first` names a member instead, it is added to `members`.
    pub(super) async fn find_with_members(
        target: &Target,
        first: Option<&str>,
        members: &mut Vec<String>,
        console: &mut Console<'_>,
    ) -> Result<Self, CliError> {
        let address = target.resolve(console)?;
        let found = Self::connect(&address, console).await?;
        let is_member = |name: &&str| {
            let mut all = found.listing.parsed.with_unreachable();
            *name != found.name() && all.any(|member| member.name == *name)
        };
        // Only the configuration file shows that this is the intended cluster.
        match first.filter(is_member).zip(address.scope.as_deref()) {
            Some((member, scope)) => {
                members.insert(0, member.to_owned());
                found.named(Some(scope))
            }
            None => found.named(first.or(address.scope.as_deref())),
        }
    }

    async fn connect(address: &ClusterAddress, console: &mut Console<'_>) -> Result<Self, CliError> {
        let found = Self::of_client(Client::new(address)).await?;
        if found.listing.is_stale {
            console.note("Warning: the node has no response from the Raft leader, so its information may be out of date");
        }
        Ok(found)
    }

    /// Must be checked before the document is taken as proof that there is nothing to do.
    pub(super) fn require_current(&self) -> Result<(), CliError> {
        if self.listing.is_stale {
            Err(refused!(
                "the current state of the cluster is unknown; nothing was changed. Hint: check `matriarch status`, and try again"
            ))
        } else {
            Ok(())
        }
    }

    fn named(self, wanted: Option<&str>) -> Result<Self, CliError> {
        match wanted.filter(|wanted| *wanted != self.name()) {
            Some(wanted) => Err(refused!(
                "the responding nodes belong to cluster {}, not {wanted}",
                self.name()
            )),
            None => Ok(self),
        }
    }

    /// The cluster that the client's nodes belong to.
    pub(super) async fn of_client(mut client: Client) -> Result<Self, CliError> {
        let listing = fetch_listing(&mut client).await?;
        for member in &listing.parsed.members {
            client.add_node(member.api_url.as_deref().unwrap_or_default());
        }
        let status: NodeStatus = client.get("/patroni").await?.parse("the status of a node")?;
        Ok(Self {
            client,
            listing,
            system_id: status.database_system_identifier,
        })
    }

    /// Fetches the `/cluster` document again.
    pub(super) async fn refresh(&mut self) -> Result<(), CliError> {
        self.listing = fetch_listing(&mut self.client).await?;
        Ok(())
    }

    /// The `/cluster` document, for display.
    pub(super) fn document(&self) -> &Value {
        &self.listing.raw
    }

    /// [`Self::members`] with all their keys.
    pub(super) fn listed_members(&self) -> &[ClusterMember] {
        &self.listing.parsed.members
    }

    pub(super) fn client(&self) -> &Client {
        &self.client
    }

    /// The database system identifier, once the database exists.
    pub(super) fn system_id(&self) -> Option<&str> {
        self.system_id.as_deref()
    }

    pub(super) fn name(&self) -> &str {
        &self.listing.parsed.scope
    }

    /// Whether it is in maintenance mode.
    pub(super) fn is_paused(&self) -> bool {
        self.listing.parsed.pause
    }

    /// Whether a switchover is scheduled.
    pub(super) fn plans_switchover(&self) -> bool {
        self.listing.parsed.scheduled_switchover.is_some()
    }

    /// All members, in the document's order.
    pub(super) fn members(&self) -> Vec<Member> {
        self.listed_members().iter().map(Member::from).collect()
    }

    /// [`Self::members`], and also the witnesses and the unreachable members.
    pub(super) async fn all_members(&self) -> Result<Vec<Member>, CliError> {
        // Only this key is read, because `check` must also find the members of a cluster that is too old.
        #[derive(Deserialize)]
        struct Explained {
            members: Vec<MemberStatus>,
        }
        let answer = self.client.clone().get("/explain").await?;
        let explained: Explained = answer.parse("a list of members")?;
        Ok(explained.members.into_iter().map(Member::from).collect())
    }

    pub(super) fn leader(&self) -> Option<Member> {
        self.members().into_iter().find(Member::leads)
    }

    /// The table that is printed before a change.
    pub(super) fn table(&self, format: Format) -> String {
        let members = Members {
            name: self.name(),
            cluster: self.document(),
            witnesses: &[],
        };
        members.render(self.system_id(), false, format)
    }

    /// Fetches a document from any node.
    pub(super) async fn get(&mut self, path: &str) -> Result<Answer, CliError> {
        self.client.get(path).await
    }

    /// Fetches a document from one member.
    pub(super) async fn get_from(&self, member: &Member, path: &str) -> Result<Value, RequestError> {
        self.client.get_from(&member.url, path).await
    }

    /// Sends a request to one member.
    pub(super) async fn send(
        &self,
        member: &Member,
        request: &ApiRequest<'_>,
    ) -> Result<ApiResponse, RequestError> {
        if member.url.is_empty() {
            return Err(RequestError::NotReached(
                "REST API address of the member is unknown".to_owned(),
            ));
        }
        self.client.send_to(&member.name, &member.url, request).await
    }

    /// Sends a request to any node: `first`, then the leader, then the others. Nodes forward it to the Raft leader.
    pub(super) async fn send_any(
        &self,
        first: Option<&Member>,
        request: &ApiRequest<'_>,
    ) -> Result<ApiResponse, CliError> {
        let leader = self.leader();
        let urls: Vec<&str> = [first, leader.as_ref()]
            .into_iter()
            .flatten()
            .map(|member| member.url.as_str())
            .collect();
        self.client.send_any(&urls, request).await
    }

    /// The same, beginning with the node that has answered last. On a member, that is its own daemon.
    pub(super) async fn send_nearest(&self, request: &ApiRequest<'_>) -> Result<ApiResponse, CliError> {
        self.client.send_any(&[], request).await
    }
}

/// The best `/cluster` document.
async fn fetch_listing(client: &mut Client) -> Result<Listing, CliError> {
    let answer = client.get("/cluster").await?;
    let first = Listing {
        parsed: answer.parse("a list of members")?,
        raw: answer.document,
        is_stale: answer.is_stale,
    };
    if first.parsed.stale_reason.is_none() {
        return Ok(first);
    }
    // That node is isolated, or there is no majority: then no other node has a better document.
    let mut requests = JoinSet::new();
    for url in first
        .parsed
        .with_unreachable()
        .filter_map(|member| member.api_url.clone())
    {
        let client = client.clone();
        requests.spawn(async move { client.get_from(&url, "/cluster").await });
    }
    while let Some(result) = requests.join_next().await {
        if let Ok(Ok(raw)) = result
            && let Ok(parsed) = ClusterDocument::deserialize(&raw)
            // A node that has not joined the group knows no members, and does not report that it is out of date.
            && !parsed.members.is_empty()
            && parsed.stale_reason.is_none()
        {
            return Ok(Listing { parsed, raw, ..first });
        }
    }
    Ok(first)
}

impl From<&ClusterMember> for Member {
    fn from(member: &ClusterMember) -> Self {
        let priority = member.tag("failover_priority").and_then(Value::as_i64);
        // `nofailover` takes precedence over `failover_priority`.
        let nofailover = match member.tag("nofailover").and_then(Value::as_bool) {
            Some(is_set) => is_set,
            None => priority.is_some_and(|priority| priority <= 0),
        };
        Self {
            name: member.name.clone(),
            role: member.role.clone(),
            url: member.api_url.clone().unwrap_or_default(),
            host: member.host.clone().unwrap_or_default(),
            port: member.port.unwrap_or(POSTGRES_PORT),
            pending_restart: member.pending_restart,
            scheduled_restart: member.scheduled_restart.is_some(),
            nofailover,
        }
    }
}

/// `/explain` has only the name, the addresses and PostgreSQL's role.
impl From<MemberStatus> for Member {
    fn from(member: MemberStatus) -> Self {
        Self {
            name: member.name.0,
            role: member.role.unwrap_or_default(),
            url: member.api_url,
            host: member.host.unwrap_or_default(),
            port: member.port.unwrap_or(POSTGRES_PORT),
            pending_restart: false,
            scheduled_restart: false,
            nofailover: false,
        }
    }
}
