//! State of the demo's nodes, read with the command line's own client.

use super::setup::{DemoNode, Workspace};
use crate::api::responses::{ClusterDocument, ClusterMember, ExplainDocument};
use crate::cli::args::target::ClusterAddress;
use crate::cli::client::Client;
use crate::rest_client::Trust;
use serde::Deserialize;
use serde_json::Value;
use std::time::Duration;
use tokio::time::timeout;

/// Timeout of one request. A stopped daemon does not answer; the next one is asked.
const DEADLINE: Duration = Duration::from_millis(200);

/// The columns of a member that the demo reports.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Member {
    pub(crate) name: String,
    pub(crate) role: String,
    pub(crate) state: String,
    pub(crate) timeline: String,
}

impl Member {
    pub(crate) fn is_primary(&self) -> bool {
        self.role == "leader"
    }
}

/// State of the cluster as the best informed node reports it.
#[derive(Clone, Debug, Default)]
pub(super) struct ClusterView {
    /// The `/cluster` document; null if no node answers.
    pub(crate) cluster: Value,
    /// Its members, including unreachable ones.
    pub(crate) members: Vec<Member>,
    /// The database system identifier, once it is known.
    pub(crate) system_id: Option<String>,
}

impl ClusterView {
    /// Whether there is a running primary, and both replicas stream and acknowledge its commits.
    pub(super) fn is_complete(&self) -> bool {
        let primaries = self
            .members
            .iter()
            .filter(|m| m.is_primary() && m.state == "running");
        let replicas = self
            .members
            .iter()
            .filter(|m| m.role == "quorum_standby" && m.state == "streaming");
        primaries.count() == 1 && replicas.count() == 2
    }
}

/// Asks the nodes in turn, preferring one that has a majority. The system identifier never changes, so it is fetched
/// once.
pub(super) async fn cluster_view(workspace: &Workspace, system_id: Option<String>) -> ClusterView {
    let urls: Vec<String> = workspace.nodes.iter().map(DemoNode::url).collect();
    let client = Client::new(&ClusterAddress {
        scope: None,
        urls: urls.clone(),
        trust: Trust::default(),
    });
    let mut view = ClusterView {
        system_id,
        ..ClusterView::default()
    };
    for url in &urls {
        let Ok(Ok(cluster)) = timeout(DEADLINE, client.get_from(url, "/cluster")).await else {
            continue;
        };
        let Ok(parsed) = ClusterDocument::deserialize(&cluster) else {
            continue;
        };
        if view.system_id.is_none()
            && let Ok(Ok(status)) = timeout(DEADLINE, client.get_from(url, "/explain")).await
            && let Ok(explained) = ExplainDocument::deserialize(&status)
        {
            view.system_id = explained.system_id;
        }
        let is_cut_off = parsed.stale_reason.is_some();
        if !is_cut_off || view.cluster.is_null() {
            view.members = parsed.with_unreachable().map(member).collect();
            view.cluster = cluster;
        }
        if !is_cut_off {
            break;
        }
    }
    view
}

fn member(listed: &ClusterMember) -> Member {
    Member {
        name: listed.name.clone(),
        role: listed.role.clone(),
        state: listed.state.clone(),
        timeline: listed
            .timeline
            .map_or_else(String::new, |timeline| timeline.0.to_string()),
    }
}
