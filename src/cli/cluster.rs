//! The cluster that a command acts on, as one of its nodes reports it.

use super::args::target::{ClusterAddress, Target};
use super::client::{Answer, Client};
use super::document::{array, flag, text};
use super::error::{CliError, refused};
use super::output::console::Console;
use super::output::member_table::Members;
use super::output::rows::Format;
use crate::rest_client::{ApiRequest, ApiResponse, RequestError};
use serde_json::Value;
use tokio::task::JoinSet;

/// A reachable cluster and its latest `/cluster` document.
pub(super) struct Cluster {
    client: Client,
    document: Value,
    /// Whether the node that was asked first could not confirm that it is up to date.
    is_stale: bool,
    system_id: Option<String>,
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
        let all = ["members", "unreachable"].map(|list| array(&found.document, list));
        let is_member = |name: &&str| {
            *name != found.name()
                && all
                    .into_iter()
                    .flatten()
                    .any(|member| text(member, "name") == *name)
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
        if found.is_stale {
            console.note("Warning: the node has no response from the Raft leader, so its information may be out of date");
        }
        Ok(found)
    }

    /// Must be checked before the document is taken as proof that there is nothing to do.
    pub(super) fn require_current(&self) -> Result<(), CliError> {
        if self.is_stale {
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
        let (document, is_stale) = members_document(&mut client).await?;
        for member in array(&document, "members") {
            client.add_node(text(member, "api_url"));
        }
        let status = client.get("/patroni").await?.document;
        let system_id = status.get("database_system_identifier").and_then(Value::as_str);
        Ok(Self {
            system_id: system_id.map(str::to_owned),
            client,
            document,
            is_stale,
        })
    }

    /// Fetches the `/cluster` document again.
    pub(super) async fn refresh(&mut self) -> Result<(), CliError> {
        (self.document, self.is_stale) = members_document(&mut self.client).await?;
        Ok(())
    }

    /// The `/cluster` document.
    pub(super) fn document(&self) -> &Value {
        &self.document
    }

    pub(super) fn client(&self) -> &Client {
        &self.client
    }

    /// The database system identifier, once the database exists.
    pub(super) fn system_id(&self) -> Option<&str> {
        self.system_id.as_deref()
    }

    pub(super) fn name(&self) -> &str {
        text(&self.document, "scope")
    }

    /// Whether it is in maintenance mode.
    pub(super) fn is_paused(&self) -> bool {
        flag(&self.document, "pause")
    }

    /// Whether a switchover is scheduled.
    pub(super) fn plans_switchover(&self) -> bool {
        self.document.get("scheduled_switchover").is_some()
    }

    /// All members, in the document's order.
    pub(super) fn members(&self) -> Vec<Member> {
        array(&self.document, "members").iter().map(member).collect()
    }

    /// [`Self::members`], and also the witnesses and the unreachable members.
    pub(super) async fn all_members(&self) -> Result<Vec<Member>, CliError> {
        let answer = self.client.clone().get("/explain").await?;
        Ok(array(&answer.document, "members").iter().map(member).collect())
    }

    pub(super) fn leader(&self) -> Option<Member> {
        self.members().into_iter().find(Member::leads)
    }

    /// The table that is printed before a change.
    pub(super) fn table(&self, format: Format) -> String {
        let members = Members {
            name: self.name(),
            cluster: &self.document,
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
}

/// The best `/cluster` document, and whether the first one was stale.
async fn members_document(client: &mut Client) -> Result<(Value, bool), CliError> {
    let answer = client.get("/cluster").await?;
    let is_list = |document: &Value| matches!(document.get("members"), Some(Value::Array(_)));
    if !is_list(&answer.document) {
        return Err(CliError::Answer {
            url: answer.url,
            what: "a list of members",
        });
    }
    if answer.document.get("trouble").is_none() {
        return Ok((answer.document, answer.is_stale));
    }
    // That node is isolated, or there is no majority: then no other node has a better document.
    let others = ["members", "unreachable"].map(|list| array(&answer.document, list));
    let mut requests = JoinSet::new();
    for member in others.into_iter().flatten() {
        let client = client.clone();
        let url = text(member, "api_url").to_owned();
        requests.spawn(async move { client.get_from(&url, "/cluster").await });
    }
    while let Some(result) = requests.join_next().await {
        if let Ok(Ok(document)) = result
            // A node that has not joined the group knows no members, and so no trouble either.
            && !array(&document, "members").is_empty()
            && document.get("trouble").is_none()
        {
            return Ok((document, answer.is_stale));
        }
    }
    Ok((answer.document, answer.is_stale))
}

fn member(value: &Value) -> Member {
    let tag = |key: &str| value.get("tags").and_then(|tags| tags.get(key));
    let port = value.get("port").and_then(Value::as_u64);
    // `nofailover` takes precedence over `failover_priority`.
    let nofailover = match tag("nofailover").and_then(Value::as_bool) {
        Some(word) => word,
        None => tag("failover_priority")
            .and_then(Value::as_i64)
            .is_some_and(|priority| priority <= 0),
    };
    Member {
        name: text(value, "name").to_owned(),
        role: text(value, "role").to_owned(),
        url: text(value, "api_url").to_owned(),
        host: text(value, "host").to_owned(),
        port: port.and_then(|port| u16::try_from(port).ok()).unwrap_or(5432),
        pending_restart: flag(value, "pending_restart"),
        scheduled_restart: value.get("scheduled_restart").is_some(),
        nofailover,
    }
}
