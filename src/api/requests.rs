//! The methods that change something: rules for their bodies, and dispatch of the request.
//!
//! ```text
//! request, authorized -> body (411, 413, 400) -> read(body) -> cluster: leader::ClusterRequests, the node that leads Raft
//!                                                           -> node:    leader::NodeRequests, this node's own loop
//! ```
//!
//! A request is a pure function of the body; whether the cluster allows it is checked where it is executed.
//!
//! A request for one node can be sent to any node: `POST /members/node2/restart` is forwarded to node2 through the peer port. So
//! an operator on one machine of the cluster can operate all nodes even if requests from other machines are refused.

use super::bodies::{
    AddMemberBody, BackupAction, BackupBody, BootstrapBody, DrainBody, Object, PromoteBody, RehearseBody,
    ReinitBody, RemoveMemberBody, RequestBody, RestoreBody, RestoreOptions, RollingRestartBody, SiteBody,
    UpgradeBody, number, string,
};
use super::query::decoded;
use super::wire::Reply;
use crate::leader::{CONFIG_CHANGED, ClusterRequests, NodeRequests};
use crate::node::ProtectedSettings;
use axum::body::{Body, to_bytes};
use axum::extract::Request;
use axum::http::request::Parts;
use axum::http::{HeaderMap, HeaderName, Method, StatusCode, header};
use matriarch_core::cluster::{
    BackupRequest, ClusterRequest, DrainRequest, Epoch, Lsn, NodeRequest, Refusal, RequestResult,
    RestoreMode, RestorePlan, ResultCode, Revision, SiteRequest, SwitchoverRequest, UpgradeRequest, refusal,
};
use matriarch_core::config;
use matriarch_core::procedure::status::Procedures;
use serde_json::Value;
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use tokio::sync::{Mutex, MutexGuard};

/// A body up to this size is received before it is refused, so that its sender gets the response instead of a reset connection.
const MAX_BODY_BYTES: usize = 1 << 20;
/// A larger body, and every change of the configuration, waits for its turn: together they could occupy all threads that renew leases.
const SMALL_BODY_BYTES: usize = 4 << 10;
/// How long a request waits for its turn.
const TURN_TIMEOUT: Duration = Duration::from_secs(10);
/// Timeout for receiving the body.
const BODY_TIMEOUT: Duration = Duration::from_secs(10);

/// Where requests are executed. It is empty until the node has started; the API is available before.
#[derive(Clone, Default)]
pub struct Operator(Arc<OnceLock<Executors>>, Arc<Mutex<()>>);

type Executors = (ClusterRequests, NodeRequests, Option<ProtectedSettings>);

impl Operator {
    /// Enables the execution of requests.
    pub fn open(&self, cluster: ClusterRequests, node: NodeRequests, protected: Option<ProtectedSettings>) {
        let _ = self.0.set((cluster, node, protected));
    }

    /// Waits until no other expensive request is being executed.
    async fn turn(&self) -> Result<MutexGuard<'_, ()>, Reply> {
        tokio::time::timeout(TURN_TIMEOUT, self.1.lock())
            .await
            .map_err(|_| {
                Reply::done(
                    refusal!(
                        Unavailable,
                        "too many concurrent requests; nothing was changed. Hint: try again"
                    )
                    .into(),
                )
            })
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
enum BodyRule {
    /// The body is ignored.
    Nothing,
    /// The body is ignored; the second segment of the path is read as `id`.
    Id,
    /// An object, or no body.
    Optional,
    /// An object that is not empty.
    Required,
}

/// A request and where it is executed.
#[derive(Debug, PartialEq)]
enum Command {
    Cluster(ClusterRequest),
    Node(NodeRequest),
}

/// Reads the request from the body.
type Reader = fn(&Object) -> Result<Command, Refusal>;

/// One method of one endpoint.
pub(super) struct Verb {
    /// The endpoint.
    pub(super) segment: String,
    body_rule: BodyRule,
    read: Reader,
}

/// The method that changes something, if this is one. Such a request has to be authorized.
pub(super) fn find(method: &Method, path: &str) -> Option<Verb> {
    use BodyRule::{Id, Nothing, Optional, Required};
    use Command::{Cluster, Node};
    let target_member = target_member(path);
    let segment = target_member.map_or_else(|| super::route::segment(path), |(_, verb)| verb);
    let (body_rule, read): (BodyRule, Reader) = match (method.as_str(), segment) {
        ("PATCH", "config") => (Required, |body| Ok(configure(body, false))),
        ("PUT", "config") => (Required, |body| Ok(configure(body, true))),
        ("POST", "switchover") => (Required, |body| switchover(body, false)),
        ("POST", "failover") => (Required, |body| switchover(body, true)),
        ("DELETE", "switchover") => (Nothing, |_| Ok(Cluster(ClusterRequest::CancelSwitchover))),
        ("POST", "bootstrap") => (Optional, |body| {
            let BootstrapBody { without } = BootstrapBody::read(body)?;
            Ok(Cluster(ClusterRequest::Bootstrap { without }))
        }),
        ("POST", "promote-cluster") => (Required, |body| {
            let request = match PromoteBody::read(body)? {
                PromoteBody::Token(token) => SiteRequest::Promote(token.parse()?),
                PromoteBody::WithoutToken => SiteRequest::TakeOver,
                PromoteBody::Detach => SiteRequest::Detach,
            };
            Ok(Cluster(ClusterRequest::Site(request)))
        }),
        ("POST", "site") => (Required, |body| {
            let request = match SiteBody::read(body)? {
                SiteBody::Issue(id) => SiteRequest::Issue(id.parse()?),
                SiteBody::Decline(token) => SiteRequest::Decline(token.parse()?),
                SiteBody::Forget(id) => SiteRequest::Forget(id.parse()?),
            };
            Ok(Cluster(ClusterRequest::Site(request)))
        }),
        ("POST", "members") => (Required, |body| {
            let AddMemberBody { name } = AddMemberBody::read(body)?;
            Ok(Cluster(ClusterRequest::Add { member: name }))
        }),
        ("DELETE", "members") => (Required, |body| {
            let RemoveMemberBody { name, force, dry_run } = RemoveMemberBody::read(body)?;
            Ok(Cluster(ClusterRequest::Remove {
                member: name,
                force,
                dry_run,
            }))
        }),
        ("POST", "drain") => (Required, |body| {
            let DrainBody { name, grace, follow } = DrainBody::read(body)?;
            Ok(Cluster(ClusterRequest::Drain(DrainRequest {
                member: name,
                grace_ms: grace.unwrap_or(DrainBody::GRACE_S).saturating_mul(1_000),
                until_restart_of: None,
                is_follow_up: follow,
            })))
        }),
        ("DELETE", "drain") => (Required, |body| {
            let DrainBody { name, follow, .. } = DrainBody::read(body)?;
            Ok(Cluster(ClusterRequest::Undrain {
                member: name,
                is_follow_up: follow,
            }))
        }),
        ("POST", "failsafe") => (Required, |body| {
            Ok(Node(NodeRequest::KeepPrimary {
                primary: string(body, "name")?.unwrap_or_default(),
                epoch: Epoch(number(body, "epoch")?),
                ttl_ms: number(body, "ttl_ms")?,
                position: Lsn(number(body, "position")?),
            }))
        }),
        ("POST", "check-session-moves") => (Nothing, |_| Ok(Node(NodeRequest::CheckSessionMoves))),
        ("POST", "upgrade") => (Required, upgrade),
        ("POST", "backup") => (Optional, backup),
        ("POST", "restore") => (Required, restore),
        ("POST", "rolling-restart") => (Optional, |body| {
            let RollingRestartBody { restart, members } = RollingRestartBody::read(body)?;
            Ok(Cluster(ClusterRequest::RollingRestart {
                members: members.unwrap_or_default(),
                request: restart.to_string(),
            }))
        }),
        ("DELETE", "procedures") => (Id, |body| {
            let id = Revision(number(body, "id")?);
            Ok(Cluster(ClusterRequest::CancelProcedure(id)))
        }),
        ("POST", "reload") => (Nothing, |_| Ok(Node(NodeRequest::Reload))),
        ("POST", "rehearse") => (Optional, |body| {
            let RehearseBody { scrub } = RehearseBody::read(body)?;
            Ok(Node(NodeRequest::Rehearse { scrub }))
        }),
        ("POST", "drill") => (Nothing, |_| Ok(Node(NodeRequest::AnnounceCrash))),
        ("POST", "restart") => (Optional, |body| {
            let request = Value::Object(body.clone()).to_string();
            Ok(Node(NodeRequest::Restart { request }))
        }),
        ("DELETE", "restart") => (Nothing, |_| Ok(Node(NodeRequest::CancelRestart))),
        ("POST", "reinitialize") => (Optional, |body| {
            let ReinitBody { force, from_leader } = ReinitBody::read(body)?;
            Ok(Node(NodeRequest::Reinitialize { force, from_leader }))
        }),
        _ => return None,
    };
    let verb = Verb {
        segment: segment.to_owned(),
        body_rule,
        read,
    };
    (target_member.is_none() || verb.is_node_command()).then_some(verb)
}

fn upgrade(body: &Object) -> Result<Command, Refusal> {
    let step = match UpgradeBody::read(body)? {
        UpgradeBody::Check { to, in_place } => {
            return Ok(Command::Node(NodeRequest::CheckUpgrade { to, in_place }));
        }
        UpgradeBody::Compare => return Ok(Command::Node(NodeRequest::CompareVersions)),
        UpgradeBody::Start {
            to,
            port,
            in_place,
            accept,
        } => UpgradeRequest::Start {
            to,
            port,
            in_place,
            consents: Some(accept),
        },
        UpgradeBody::Cutover { accept_difference } => UpgradeRequest::Cutover {
            rollback: false,
            accepted_tables: accept_difference,
        },
        UpgradeBody::Rollback { accept_difference } => UpgradeRequest::Cutover {
            rollback: true,
            accepted_tables: accept_difference,
        },
        UpgradeBody::Finish => UpgradeRequest::Finish,
    };
    Ok(Command::Cluster(ClusterRequest::Upgrade(step)))
}

fn backup(body: &Object) -> Result<Command, Refusal> {
    let BackupBody { action, repo } = BackupBody::read(body)?;
    let request = match action {
        BackupAction::Now { full } => BackupRequest::backup(full, repo),
        BackupAction::Expire => BackupRequest::Backup {
            is_full: false,
            repo,
            only_expires: true,
        },
        BackupAction::Verify { member } => BackupRequest::test(member, repo),
        BackupAction::List => {
            return Ok(Command::Node(
                repo.map_or(NodeRequest::ListBackups, NodeRequest::ListBackupsIn),
            ));
        }
        BackupAction::Resume => return Ok(Command::Cluster(ClusterRequest::ResumeBackups)),
    };
    Ok(Command::Cluster(ClusterRequest::Backup(request)))
}

fn restore(body: &Object) -> Result<Command, Refusal> {
    let start = |mode, options: RestoreOptions| {
        let plan = RestorePlan {
            mode,
            target: options.target,
            timeline: options.timeline,
            port: options.port,
            repo: options.repo,
        };
        BackupRequest::Restore(plan, options.member)
    };
    let request = match RestoreBody::read(body)? {
        RestoreBody::SideCopy(options) => start(RestoreMode::SideCopy, options),
        RestoreBody::Cluster(options) => start(RestoreMode::Cluster, options),
        RestoreBody::InPlace(options) => start(RestoreMode::InPlace, options),
        RestoreBody::Cutover { timeline } => BackupRequest::Cutover(timeline),
        RestoreBody::Rollback => BackupRequest::Rollback,
        RestoreBody::Finish { id } => BackupRequest::Finish(id),
        RestoreBody::Find {
            since_us,
            until_us,
            name,
            min_rows,
        } => {
            return Ok(Command::Node(NodeRequest::FindLosses {
                since_us,
                min_rows,
                until_us,
                name,
            }));
        }
    };
    Ok(Command::Cluster(ClusterRequest::Backup(request)))
}

fn configure(body: &Object, whole: bool) -> Command {
    let config = Value::Object(body.clone()).to_string();
    Command::Cluster(ClusterRequest::Configure {
        config,
        whole,
        if_match: None,
        is_sealed: false,
    })
}

/// The request of an owner, with a new seal if it changes a protected entry of the configuration `current`.
fn sealed(
    request: ClusterRequest,
    current: &str,
    protected: &ProtectedSettings,
) -> Result<ClusterRequest, Refusal> {
    let ClusterRequest::Configure {
        config,
        whole,
        if_match,
        ..
    } = &request
    else {
        return Ok(request);
    };
    let change = if *whole {
        config::with_daemons_keys(config, current)
    } else {
        config.clone()
    };
    let Ok(Some(new)) = config::amended(current, &change, *whole) else {
        return Ok(request);
    };
    let sealed = protected.seal(current, &new, matriarch_base::clock::wall_ms());
    let Some(config) = sealed.map_err(|why| refusal!(Unsuitable, "{why}"))? else {
        return Ok(request);
    };
    if if_match
        .as_ref()
        .is_some_and(|meant| !config::is_meant(meant, current))
    {
        return Err(refusal!(Conflict, "{CONFIG_CHANGED}"));
    }
    Ok(ClusterRequest::Configure {
        config,
        whole: true,
        if_match: Some(config::entity_tag(current)),
        is_sealed: true,
    })
}

fn switchover(body: &Object, failover: bool) -> Result<Command, Refusal> {
    let request = SwitchoverRequest {
        failover,
        ..SwitchoverRequest::read(body)?
    };
    Ok(Command::Cluster(ClusterRequest::Switchover(request)))
}

/// Splits a path such as `/members/node2/restart` into member and endpoint.
fn target_member(path: &str) -> Option<(&str, &str)> {
    let mut parts = path.trim_start_matches('/').split('/');
    let members = parts.next()? == "members";
    let name = parts.next()?;
    let verb = parts.next()?;
    (members && !name.is_empty()).then_some((name, verb))
}

impl Verb {
    /// Whether the request is for a single node, not for the cluster.
    pub(super) fn is_node_command(&self) -> bool {
        matches!(
            self.segment.as_str(),
            "restart" | "reload" | "rehearse" | "reinitialize"
        )
    }

    /// Executes the request of `client`, or returns the refusal. Either is logged. Root and the daemon's user are the owners.
    pub(super) async fn run(
        &self,
        operator: &Operator,
        me: &str,
        (client, is_owner): (&str, bool),
        request: Request,
    ) -> (HeaderMap, Reply) {
        let (head, body) = request.into_parts();
        let command = format!("{} {}", head.method, head.uri.path());
        let (body, _turn) = match self.body(operator, &head, body).await {
            Ok(read) => read,
            Err(refusal) => {
                tracing::warn!("{command} from {client}: {}", refusal.status);
                return (HeaderMap::new(), refusal);
            }
        };
        let executed = self.execute(operator, me, is_owner, &head, &body).await;
        let (done, changed) = executed.unwrap_or_else(|refusal| (refusal.into(), None));
        let shown = self.shown(body);
        // A refusal may quote a masked value.
        let is_private = done.json || (self.segment == "config" && shown.contains(config::STARS));
        let answer = if is_private { "" } else { done.text.as_str() };
        let what = changed.unwrap_or(shown);
        let line = format!("{command} from {client}: {what}: {} {answer}", done.http_status());
        // A primary that no voter answers asks several times in a second, and so does a client that awaits a drain.
        let is_poll =
            self.segment == "drain" && done.status == ResultCode::Accepted && done.revision == Revision(0);
        if self.segment == "failsafe" || is_poll {
            tracing::debug!("{line}");
        } else {
            tracing::info!("{line}");
        }
        (outcome_headers(&done), Reply::done(done))
    }

    /// The body as it is logged.
    fn shown(&self, mut body: Object) -> String {
        if self.segment == "config" {
            return config::shown_config(&Value::Object(body).to_string());
        }
        body.entry("token")
            .and_modify(|token| *token = config::STARS.into());
        Value::Object(body).to_string()
    }

    /// Executes the request; returns its outcome and, for a configuration change, what changed.
    async fn execute(
        &self,
        operator: &Operator,
        me: &str,
        is_owner: bool,
        head: &Parts,
        body: &Object,
    ) -> Result<(RequestResult, Option<String>), Refusal> {
        let command = with_if_match((self.read)(body)?, &head.headers)?;
        let Some((cluster, node, protected)) = operator.0.get() else {
            return Err(refusal!(Unavailable, "The node is still starting"));
        };
        match command {
            Command::Cluster(request) => {
                let before = cluster.config();
                let request = match protected {
                    Some(protected) if is_owner => sealed(request, &before, protected)?,
                    _ => request,
                };
                if let ClusterRequest::Configure { config, whole, .. } = request.clone() {
                    let validated = node.ask(NodeRequest::ValidateConfig { config, whole }).await;
                    if validated.status != ResultCode::Done {
                        return Ok((validated, None));
                    }
                }
                let configures = matches!(request, ClusterRequest::Configure { .. });
                let done = cluster.ask(request).await;
                if !(configures && done.json) {
                    return Ok((done, None));
                }
                let changed = config::difference(&before, &done.text);
                Ok((done, Some(changed)))
            }
            Command::Node(request) => {
                let member = target_member(head.uri.path()).map(|(name, _)| decoded(name));
                let done = match member.filter(|name| name != me) {
                    Some(name) => cluster.pass_on(&name, request).await,
                    None => node.ask(request).await,
                };
                Ok((done, None))
            }
        }
    }

    /// Reads the body. An expensive request also gets its turn.
    async fn body<'a>(
        &self,
        operator: &'a Operator,
        head: &Parts,
        body: Body,
    ) -> Result<(Object, Option<MutexGuard<'a, ()>>), Reply> {
        let optional = match self.body_rule {
            BodyRule::Nothing => return Ok((Object::new(), None)),
            BodyRule::Id => {
                let id = super::route::id(head.uri.path());
                return Ok((Object::from_iter([("id".to_owned(), id.into())]), None));
            }
            BodyRule::Optional => true,
            BodyRule::Required => false,
        };
        let Some(length) = head.headers.get(header::CONTENT_LENGTH) else {
            return if optional {
                Ok((Object::new(), None))
            } else {
                Err(Reply::error(StatusCode::LENGTH_REQUIRED, "Length Required"))
            };
        };
        let length = length.to_str().ok().and_then(|text| text.parse::<usize>().ok());
        let too_large = |why: config::Invalid| Reply::message(StatusCode::PAYLOAD_TOO_LARGE, &why.0);
        if let Some(length) = length.filter(|length| *length > MAX_BODY_BYTES) {
            config::check_request_length(length).map_err(too_large)?;
        }
        let read = tokio::time::timeout(BODY_TIMEOUT, to_bytes(body, MAX_BODY_BYTES)).await;
        let bytes = read.ok().and_then(Result::ok).ok_or_else(bad_request)?;
        config::check_request_length(bytes.len()).map_err(too_large)?;
        let is_expensive = self.segment == "config" || bytes.len() > SMALL_BODY_BYTES;
        let turn = if is_expensive {
            Some(operator.turn().await?)
        } else {
            None
        };
        config::check_request_size(&bytes).map_err(too_large)?;
        Ok((object(&bytes, optional).ok_or_else(bad_request)?, turn))
    }
}

/// The outcome of a request for programs: its status, and the procedure that it concerns with the revision that shows the change.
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

/// Adds the condition of the `If-Match` header to the request.
fn with_if_match(mut command: Command, headers: &HeaderMap) -> Result<Command, Refusal> {
    if let Some(tag) = headers.get(header::IF_MATCH) {
        let Command::Cluster(ClusterRequest::Configure { if_match, .. }) = &mut command else {
            return Err(refusal!(Invalid, "If-Match is supported only for /config"));
        };
        let tag = tag
            .to_str()
            .map_err(|_| refusal!(Invalid, "If-Match must be an ETag returned by GET /config"))?;
        *if_match = Some(tag.to_owned());
    }
    Ok(command)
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
    fn request_bodies_are_parsed_into_commands() {
        let switchover = |request| Ok(Command::Cluster(ClusterRequest::Switchover(request)));
        let body = r#"{"leader": "a", "member": "b", "scheduled_at": "", "x": 1}"#;
        let request = SwitchoverRequest {
            leader: Some("a".into()),
            candidate: Some("b".into()),
            ..SwitchoverRequest::default()
        };
        assert_eq!(command("POST", "/switchover", body), switchover(request));
        let body = r#"{"candidate": "b", "leader": null, "accept_data_loss": true}"#;
        let request = SwitchoverRequest {
            failover: true,
            candidate: Some("b".into()),
            accept_data_loss: true,
            ..SwitchoverRequest::default()
        };
        assert_eq!(command("POST", "/failover/x", body), switchover(request));
        assert_eq!(
            command("POST", "/failover", r#"{"candidate": 1}"#),
            Err(refusal!(Invalid, "candidate must be a string, not 1"))
        );
        let request = ClusterRequest::Configure {
            is_sealed: false,
            config: r#"{"ttl":21}"#.into(),
            whole: true,
            if_match: None,
        };
        assert_eq!(
            command("PUT", "/config", r#"{"ttl": 21}"#),
            Ok(Command::Cluster(request))
        );
        assert_eq!(
            command("POST", "/reload", ""),
            Ok(Command::Node(NodeRequest::Reload))
        );
    }

    #[test]
    fn optional_and_required_request_bodies_are_validated() {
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
            for path in [
                "/config",
                "/switchover",
                "/members",
                "/procedures/1",
                "/members/a/restart",
            ] {
                assert!(find(&method, path).is_none());
            }
        }
        assert!(find(&Method::DELETE, "/failover").is_none());
    }
}
