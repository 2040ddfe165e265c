//! The methods that change something: rules for their bodies, and dispatch of the order.
//!
//! ```text
//! request, authorized -> body (411, 413, 400) -> read(body) -> cluster: leader::ClusterRequests, the node that leads Raft
//!                                                           -> node:    leader::NodeRequests, this node's own loop
//! ```
//!
//! An order is a pure function of the body; whether the cluster allows it is checked where it is executed.
//!
//! An order for one node can be sent to any node: `POST /members/node2/restart` is forwarded to node2 through the peer port. So
//! an operator on one machine of the cluster can operate all nodes even if orders from other machines are refused.

use super::query::decoded;
use super::wire::Reply;
use crate::cluster::{
    ClusterRequest, Epoch, Lsn, NodeRequest, Refusal, RequestResult, ResultCode, Revision, SwitchoverRequest,
    UpgradeRequest, refusal,
};
use crate::config;
use crate::leader::ClusterRequests;
use crate::leader::NodeRequests;
use crate::procedure::status::Procedures;
use axum::body::{Body, to_bytes};
use axum::extract::Request;
use axum::http::request::Parts;
use axum::http::{HeaderMap, HeaderName, Method, StatusCode, header};
use serde::Deserialize;
use serde_json::{Map, Value};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

/// Maximum size of a body; no configuration comes near it.
const MAX_BODY_BYTES: usize = 1 << 20;
/// Timeout for receiving the body.
const BODY_TIMEOUT: Duration = Duration::from_secs(10);

/// Where orders are executed. It is empty until the node has started; the API is available before.
#[derive(Clone, Default)]
pub struct Operator(Arc<OnceLock<(ClusterRequests, NodeRequests)>>);

impl Operator {
    /// Enables the execution of orders.
    pub fn open(&self, cluster: ClusterRequests, node: NodeRequests) {
        let _ = self.0.set((cluster, node));
    }

    /// The newest revision that this node knows to be agreed.
    pub(super) fn agreed(&self) -> Option<Revision> {
        Some(self.0.get()?.0.agreed())
    }

    /// The revision that includes everything agreed before this call; `None` if no leader answers.
    pub(super) async fn look(&self) -> Option<Revision> {
        self.0.get()?.0.look().await
    }
}

/// The kind of body that a method accepts.
#[derive(Clone, Copy, PartialEq, Eq)]
enum BodyRule {
    /// The body is ignored.
    Nothing,
    /// The body is ignored; the second segment of the path is read as `id`.
    Id,
    /// An object, or no body.
    Optional,
    /// An object that is not empty.
    Object,
}

/// An order and where it is executed.
#[derive(Debug, PartialEq)]
enum Command {
    Cluster(ClusterRequest),
    Node(NodeRequest),
}

type Object = Map<String, Value>;

/// One method of one endpoint.
pub(super) struct Verb {
    method: &'static str,
    /// The endpoint.
    pub(super) segment: &'static str,
    body_rule: BodyRule,
    read: fn(&Object) -> Result<Command, Refusal>,
}

const VERBS: &[Verb] = &[
    Verb {
        method: "PATCH",
        segment: "config",
        body_rule: BodyRule::Object,
        read: |body| Ok(configure(body, false)),
    },
    Verb {
        method: "PUT",
        segment: "config",
        body_rule: BodyRule::Object,
        read: |body| Ok(configure(body, true)),
    },
    Verb {
        method: "POST",
        segment: "switchover",
        body_rule: BodyRule::Object,
        read: |body| switchover(body, false),
    },
    Verb {
        method: "POST",
        segment: "failover",
        body_rule: BodyRule::Object,
        read: |body| switchover(body, true),
    },
    Verb {
        method: "DELETE",
        segment: "switchover",
        body_rule: BodyRule::Nothing,
        read: |_| Ok(Command::Cluster(ClusterRequest::CancelSwitchover)),
    },
    Verb {
        method: "POST",
        segment: "bootstrap",
        body_rule: BodyRule::Optional,
        read: |body| {
            let without = strings(body, "without")?;
            Ok(Command::Cluster(ClusterRequest::Bootstrap { without }))
        },
    },
    Verb {
        method: "POST",
        segment: "promote-cluster",
        body_rule: BodyRule::Object,
        read: |body| {
            let (token, without) = (string(body, "token")?, is_true(body, "without_token"));
            if token.is_some() == without {
                return Err(refusal!(Invalid, "either token or without_token is needed"));
            }
            Ok(Command::Cluster(ClusterRequest::PromoteCluster { token }))
        },
    },
    Verb {
        method: "POST",
        segment: "members",
        body_rule: BodyRule::Object,
        read: |body| {
            let member = member_name(body)?;
            Ok(Command::Cluster(ClusterRequest::Add { member }))
        },
    },
    Verb {
        method: "DELETE",
        segment: "members",
        body_rule: BodyRule::Object,
        read: |body| {
            let (member, force) = (member_name(body)?, is_true(body, "force"));
            Ok(Command::Cluster(ClusterRequest::Remove { member, force }))
        },
    },
    Verb {
        method: "POST",
        segment: "failsafe",
        body_rule: BodyRule::Object,
        read: |body| {
            let primary = string(body, "name")?.unwrap_or_default();
            let (epoch, ttl_ms) = (number(body, "epoch")?, number(body, "ttl_ms")?);
            Ok(Command::Node(NodeRequest::KeepPrimary {
                primary,
                epoch: Epoch(epoch),
                ttl_ms,
                position: Lsn(number(body, "position")?),
            }))
        },
    },
    Verb {
        method: "POST",
        segment: "upgrade",
        body_rule: BodyRule::Object,
        read: upgrade,
    },
    Verb {
        method: "POST",
        segment: "rolling-restart",
        body_rule: BodyRule::Optional,
        read: |body| {
            let (members, mut request) = (strings(body, "members")?, body.clone());
            request.remove("members");
            let request = Value::Object(request).to_string();
            Ok(Command::Cluster(ClusterRequest::RollingRestart {
                members,
                request,
            }))
        },
    },
    Verb {
        method: "DELETE",
        segment: "procedures",
        body_rule: BodyRule::Id,
        read: |body| {
            Ok(Command::Cluster(ClusterRequest::CancelProcedure(Revision(
                number(body, "id")?,
            ))))
        },
    },
    Verb {
        method: "POST",
        segment: "reload",
        body_rule: BodyRule::Nothing,
        read: |_| Ok(Command::Node(NodeRequest::Reload)),
    },
    Verb {
        method: "POST",
        segment: "restart",
        body_rule: BodyRule::Optional,
        read: |body| {
            let request = Value::Object(body.clone()).to_string();
            Ok(Command::Node(NodeRequest::Restart { request }))
        },
    },
    Verb {
        method: "DELETE",
        segment: "restart",
        body_rule: BodyRule::Nothing,
        read: |_| Ok(Command::Node(NodeRequest::CancelRestart)),
    },
    Verb {
        method: "POST",
        segment: "reinitialize",
        body_rule: BodyRule::Optional,
        read: |body| {
            Ok(Command::Node(NodeRequest::Reinitialize {
                force: is_true(body, "force"),
                from_leader: is_true(body, "from_leader"),
            }))
        },
    },
];

/// `POST /upgrade`: `action` says which step.
fn upgrade(body: &Object) -> Result<Command, Refusal> {
    let to = || number(body, "to").map(|to| u32::try_from(to).unwrap_or(u32::MAX));
    let in_place = is_true(body, "in_place");
    let step = match string(body, "action")?.as_deref() {
        Some("check") => return Ok(Command::Node(NodeRequest::CheckUpgrade { to: to()?, in_place })),
        Some("compare") => return Ok(Command::Node(NodeRequest::CompareVersions)),
        Some("start") => {
            let port = body
                .get("port")
                .filter(|port| !port.is_null())
                .map(u16::deserialize)
                .transpose();
            let port = port.map_err(|_| refusal!(Invalid, "port must be a whole number, at most 65535"))?;
            UpgradeRequest::Start {
                to: to()?,
                port,
                in_place,
            }
        }
        Some("cutover" | "switch") => UpgradeRequest::Cutover { rollback: false },
        Some("rollback" | "back") => UpgradeRequest::Cutover { rollback: true },
        Some("finish") => UpgradeRequest::Finish,
        _ => {
            return Err(refusal!(
                Invalid,
                "action must be one of check, start, compare, cutover, rollback, finish"
            ));
        }
    };
    Ok(Command::Cluster(ClusterRequest::Upgrade(step)))
}

fn configure(body: &Object, whole: bool) -> Command {
    let config = Value::Object(body.clone()).to_string();
    Command::Cluster(ClusterRequest::Configure {
        config,
        whole,
        if_match: None,
    })
}

fn switchover(body: &Object, failover: bool) -> Result<Command, Refusal> {
    Ok(Command::Cluster(ClusterRequest::Switchover(SwitchoverRequest {
        failover,
        leader: string(body, "leader")?,
        candidate: match string(body, "candidate")? {
            Some(name) => Some(name),
            None => string(body, "member")?,
        },
        scheduled_at: string(body, "scheduled_at")?,
        accept_data_loss: is_true(body, "accept_data_loss"),
    })))
}

/// The member that the order names.
fn member_name(body: &Object) -> Result<String, Refusal> {
    string(body, "name")?.ok_or_else(|| refusal!(Invalid, "name is missing; it says which member is meant"))
}

/// A text; `None` if absent, null or empty, because templates often produce empty texts.
fn string(body: &Object, key: &str) -> Result<Option<String>, Refusal> {
    match body.get(key) {
        None | Some(Value::Null) => Ok(None),
        Some(Value::String(text)) if text.is_empty() => Ok(None),
        Some(Value::String(text)) => Ok(Some(text.clone())),
        Some(other) => Err(refusal!(Invalid, "{key} must be a text, not {other}")),
    }
}

/// A list of texts; empty if absent or null.
fn strings(body: &Object, key: &str) -> Result<Vec<String>, Refusal> {
    let list = match body.get(key) {
        None | Some(Value::Null) => Some(Vec::new()),
        Some(Value::Array(list)) => list
            .iter()
            .map(|string| string.as_str().map(str::to_owned))
            .collect(),
        Some(_) => None,
    };
    list.ok_or_else(|| refusal!(Invalid, "{key} must be a list of texts"))
}

fn number(body: &Object, key: &str) -> Result<u64, Refusal> {
    let found = body.get(key).and_then(Value::as_u64);
    found.ok_or_else(|| refusal!(Invalid, "{key} must be a whole number"))
}

fn is_true(body: &Object, key: &str) -> bool {
    body.get(key) == Some(&Value::Bool(true))
}

/// The table row of a method that changes something.
pub(super) fn find(method: &Method, path: &str) -> Option<&'static Verb> {
    let target_member = target_member(path);
    let segment = target_member.map_or_else(|| super::route::segment(path), |(_, verb)| verb);
    VERBS
        .iter()
        .find(|verb| verb.method == method.as_str() && verb.segment == segment)
        .filter(|verb| target_member.is_none() || verb.is_node_command())
}

/// Splits a path such as `/members/node2/restart` into member and endpoint.
fn target_member(path: &str) -> Option<(&str, &str)> {
    let mut parts = path.trim_start_matches('/').split('/');
    let members = parts.next()? == "members";
    let (name, verb) = (parts.next()?, parts.next()?);
    (members && !name.is_empty()).then_some((name, verb))
}

impl Verb {
    /// Whether the order is for a single node, not for the cluster.
    pub(super) fn is_node_command(&self) -> bool {
        matches!(self.segment, "restart" | "reload" | "reinitialize")
    }

    /// Executes the request of `client`, or returns the refusal. Either is logged.
    pub(super) async fn run(
        &self,
        operator: &Operator,
        me: &str,
        client: &str,
        request: Request,
    ) -> (HeaderMap, Reply) {
        let (head, body) = request.into_parts();
        let command = format!("{} {}", self.method, head.uri.path());
        let body = match self.body(&head, body).await {
            Ok(body) => body,
            Err(refusal) => {
                tracing::warn!("{command} from {client}: {}", refusal.status);
                return (HeaderMap::new(), refusal);
            }
        };
        let body_json = Value::Object(body.clone()).to_string();
        let (done, changed) = self.execute(operator, me, &head, &body).await;
        let what = changed.unwrap_or_else(|| config::shown_config(&body_json));
        let answer = if done.json { "" } else { done.text.as_str() };
        let line = format!(
            "{command} from {client}: {what}: {} {answer}",
            done.http_status().as_u16()
        );
        // A primary that no voter answers asks several times in a second.
        if self.segment == "failsafe" {
            tracing::debug!("{line}");
        } else {
            tracing::info!("{line}");
        }
        (outcome_headers(&done), Reply::done(done))
    }

    /// Executes the order; returns its outcome and, for a configuration change, what changed.
    async fn execute(
        &self,
        operator: &Operator,
        me: &str,
        head: &Parts,
        body: &Object,
    ) -> (RequestResult, Option<String>) {
        let command = match (self.read)(body).and_then(|command| with_if_match(command, &head.headers)) {
            Ok(command) => command,
            Err(refusal) => return (refusal.into(), None),
        };
        let Some((cluster, node)) = operator.0.get() else {
            return (
                RequestResult::text(ResultCode::Unavailable, "The node is still starting"),
                None,
            );
        };
        match command {
            Command::Cluster(order) => {
                if let Some(refusal) = validate(&order, node).await {
                    return (refusal, None);
                }
                let before = cluster.config();
                let configures = matches!(order, ClusterRequest::Configure { .. });
                let mut done = cluster.ask(order).await;
                if !(configures && done.json) {
                    return (done, None);
                }
                let changed = config::difference(&before, &done.text);
                done.text = config::shown_config(&done.text);
                (done, Some(changed))
            }
            Command::Node(order) => {
                let member = target_member(head.uri.path()).map(|(name, _)| decoded(name));
                let done = match member.filter(|name| name != me) {
                    Some(name) => cluster.pass_on(&name, order).await,
                    None => node.ask(order).await,
                };
                (done, None)
            }
        }
    }

    async fn body(&self, head: &Parts, body: Body) -> Result<Object, Reply> {
        match self.body_rule {
            BodyRule::Nothing => return Ok(Object::new()),
            BodyRule::Id => {
                return Ok(Object::from_iter([(
                    "id".to_owned(),
                    super::route::id(head.uri.path()).into(),
                )]));
            }
            BodyRule::Optional | BodyRule::Object => {}
        }
        let optional = self.body_rule == BodyRule::Optional;
        let Some(length) = head.headers.get(header::CONTENT_LENGTH) else {
            return if optional {
                Ok(Object::new())
            } else {
                Err(Reply::error(StatusCode::LENGTH_REQUIRED, "Length Required"))
            };
        };
        let length = length.to_str().ok().and_then(|text| text.parse::<usize>().ok());
        if length.is_some_and(|length| length > MAX_BODY_BYTES) {
            return Err(Reply::error(StatusCode::PAYLOAD_TOO_LARGE, "Payload Too Large"));
        }
        let read = tokio::time::timeout(BODY_TIMEOUT, to_bytes(body, MAX_BODY_BYTES)).await;
        let bytes = read.ok().and_then(Result::ok).ok_or_else(bad_request)?;
        object(&bytes, optional).ok_or_else(bad_request)
    }
}

/// The outcome of an order for programs: its status, and the procedure that it concerns with the revision that shows the change.
fn outcome_headers(done: &RequestResult) -> HeaderMap {
    let mut headers = vec![(ResultCode::HEADER, done.status.to_string())];
    if let Some(id) = done.procedure {
        headers.extend([
            ("location", format!("/procedures/{id}")),
            (Procedures::REVISION_HEADER, done.revision.to_string()),
        ]);
    }
    let valid =
        |(name, value): (&'static str, String)| Some((HeaderName::from_static(name), value.parse().ok()?));
    headers.into_iter().filter_map(valid).collect()
}

/// Adds the condition of the `If-Match` header to the order.
fn with_if_match(command: Command, headers: &HeaderMap) -> Result<Command, Refusal> {
    let Some(tag) = headers.get(header::IF_MATCH) else {
        return Ok(command);
    };
    match command {
        Command::Cluster(ClusterRequest::Configure { config, whole, .. }) => {
            let tag = tag
                .to_str()
                .map_err(|_| refusal!(Invalid, "If-Match must be an ETag of GET /config"))?;
            Ok(Command::Cluster(ClusterRequest::Configure {
                config,
                whole,
                if_match: Some(tag.to_owned()),
            }))
        }
        _ => Err(refusal!(
            Invalid,
            "If-Match is for /config only; nothing else has an ETag"
        )),
    }
}

/// Why this node rejects a new configuration; `None` if it accepts it.
async fn validate(order: &ClusterRequest, node: &NodeRequests) -> Option<RequestResult> {
    let ClusterRequest::Configure { config, whole, .. } = order else {
        return None;
    };
    let order = NodeRequest::ValidateConfig {
        config: config.clone(),
        whole: *whole,
    };
    Some(node.ask(order).await).filter(|done| done.status != ResultCode::Done)
}

fn object(bytes: &[u8], optional: bool) -> Option<Object> {
    if bytes.is_empty() && optional {
        return Some(Object::new());
    }
    match serde_json::from_slice(bytes) {
        Ok(Value::Object(object)) if optional || !object.is_empty() => Some(object),
        _ => None,
    }
}

fn bad_request() -> Reply {
    Reply::error(StatusCode::BAD_REQUEST, "Bad Request")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn command(method: &str, path: &str, body: &str) -> Result<Command, Refusal> {
        let method = Method::from_bytes(method.as_bytes()).unwrap();
        let verb = find(&method, path).unwrap();
        (verb.read)(&object(body.as_bytes(), true).unwrap())
    }

    #[test]
    fn what_a_body_means() {
        let switchover = |order| Ok(Command::Cluster(ClusterRequest::Switchover(order)));
        let body = r#"{"leader": "a", "member": "b", "scheduled_at": "", "x": 1}"#;
        let order = SwitchoverRequest {
            leader: Some("a".into()),
            candidate: Some("b".into()),
            ..SwitchoverRequest::default()
        };
        assert_eq!(command("POST", "/switchover", body), switchover(order));
        let body = r#"{"candidate": "b", "leader": null, "accept_data_loss": true}"#;
        let order = SwitchoverRequest {
            failover: true,
            candidate: Some("b".into()),
            accept_data_loss: true,
            ..SwitchoverRequest::default()
        };
        assert_eq!(command("POST", "/failover/x", body), switchover(order));
        assert_eq!(
            command("POST", "/failover", r#"{"candidate": 1}"#),
            Err(refusal!(Invalid, "candidate must be a text, not 1"))
        );
        let order = ClusterRequest::Configure {
            config: r#"{"ttl":21}"#.into(),
            whole: true,
            if_match: None,
        };
        assert_eq!(
            command("PUT", "/config", r#"{"ttl": 21}"#),
            Ok(Command::Cluster(order))
        );
        assert_eq!(
            command("POST", "/reload", ""),
            Ok(Command::Node(NodeRequest::Reload))
        );
    }

    #[test]
    fn what_is_a_body() {
        for (text, optional, required) in [
            ("", true, false),
            ("{}", true, false),
            ("{\"a\": 1}", true, true),
            ("[1]", false, false),
            ("x", false, false),
            ("{\"a\": 1} x", false, false),
        ] {
            assert_eq!(object(text.as_bytes(), true).is_some(), optional, "{text}");
            assert_eq!(object(text.as_bytes(), false).is_some(), required, "{text}");
        }
    }

    #[test]
    fn safe_verbs_change_nothing() {
        for method in [Method::GET, Method::HEAD, Method::OPTIONS] {
            for verb in VERBS {
                assert!(find(&method, verb.segment).is_none());
            }
        }
        assert!(find(&Method::DELETE, "/failover").is_none());
    }
}
