//! Maps a request to its answer: the table of endpoints, and the answer to everything else.

use super::documents::{
    cluster_document, config_document, failsafe_document, history_document, starting_document,
    status_document,
};
use super::explain::explain_document;
use super::health::{health, liveness, readiness};
use super::members::members_document;
use super::metrics::{Refused, metrics_text};
use super::query::Query;
use super::requests;
use super::wire::{Reply, dumps};
use crate::cluster::{Facts, Moment};
use crate::config;
use crate::procedure::status::Procedures;
use axum::http::{HeaderName, HeaderValue, Method, StatusCode, header};

/// A request, together with everything else that its answer depends on.
pub struct ApiRequest<'a> {
    /// The HTTP method.
    pub method: &'a Method,
    /// The path without the query string.
    pub path: &'a str,
    /// The query string.
    pub query: Query,
    /// The current time.
    pub now: Moment,
    /// How many requests the API has refused.
    pub refused: Refused,
}

/// The answering node; known before there are any facts.
#[derive(Clone, Debug)]
pub struct Identity {
    /// The cluster's name.
    pub scope: String,
    /// The node's name.
    pub name: String,
}

type Handler = fn(&ApiRequest<'_>, &Facts) -> Reply;

/// The endpoints: method, first segment of the path, function. Only the first segment counts; anything else is a health probe or
/// an unsupported method.
const ROUTES: &[(&str, &str, Handler)] = &[
    ("GET", "patroni", |request, facts| {
        Reply::json(StatusCode::OK, status_document(facts, request.now))
    }),
    ("GET", "cluster", |request, facts| {
        Reply::json(StatusCode::OK, cluster_document(facts, request.now))
    }),
    ("GET", "history", |_, facts| {
        Reply::json(StatusCode::OK, history_document(facts))
    }),
    ("GET", "config", |_, facts| match config_document(facts) {
        Some(body) => Reply {
            header: config_tag(facts),
            ..Reply::json(StatusCode::OK, body)
        },
        None => Reply::error(StatusCode::BAD_GATEWAY, "The cluster has no configuration yet"),
    }),
    ("GET", "failsafe", |_, facts| match failsafe_document(facts) {
        Some(body) => Reply::json(StatusCode::OK, body),
        None => Reply::error(StatusCode::BAD_GATEWAY, "failsafe_mode is off"),
    }),
    ("GET", "procedures", procedures),
    ("GET", "metrics", |request, facts| {
        Reply::text(metrics_text(facts, request.now, request.refused))
    }),
    ("GET", "explain", |request, facts| {
        Reply::json(StatusCode::OK, explain_document(facts, request.now))
    }),
    ("GET", "liveness", |request, facts| {
        Reply::bare(liveness(facts, request.now))
    }),
    ("GET", "readiness", |request, facts| {
        Reply::bare(readiness(&request.query, facts, request.now))
    }),
    ("GET", "members", |request, facts| {
        Reply::json(StatusCode::OK, members_document(facts, request.now))
    }),
];

/// The endpoint, if the request would change something and has to be authorized.
pub(super) fn guarded_endpoint(method: &Method, path: &str) -> Option<&'static str> {
    if method.is_safe() {
        return None;
    }
    match requests::find(method, path) {
        Some(verb) => Some(verb.segment),
        None => row(method, path).map(|(_, segment, _)| *segment),
    }
}

/// Whether the request is a load balancer's probe for the primary.
pub(super) fn is_role_probe(method: &Method, path: &str) -> bool {
    let asks = path == "/" || ["primary", "master", "leader", "read-write"].contains(&segment(path));
    asks && method.is_safe()
}

/// The first segment of the path, which selects the endpoint.
pub(super) fn segment(path: &str) -> &str {
    path.trim_start_matches('/').split('/').next().unwrap_or_default()
}

/// The number in the second segment of the path.
pub(super) fn id(path: &str) -> Option<u64> {
    path.trim_start_matches('/').split('/').nth(1)?.parse().ok()
}

/// `GET /procedures` and `GET /procedures/ID`. A node without contact to the Raft leader cannot know how they stand.
fn procedures(request: &ApiRequest<'_>, facts: &Facts) -> Reply {
    if facts.last_seen == Moment(0)
        || request.now.since(facts.last_seen) >= Facts::patience_ms(&facts.settings)
    {
        return Reply::error(
            StatusCode::SERVICE_UNAVAILABLE,
            "This node has no contact with the Raft leader",
        );
    }
    let all = Procedures::of(facts, request.now);
    if request.path.trim_matches('/') == "procedures" {
        return Reply::json(StatusCode::OK, dumps(&all));
    }
    match all
        .procedures
        .iter()
        .find(|status| Some(status.id.0) == id(request.path))
    {
        Some(status) => Reply::json(StatusCode::OK, dumps(status)),
        None => Reply::error(StatusCode::NOT_FOUND, "No such procedure"),
    }
}

fn row(method: &Method, path: &str) -> Option<&'static (&'static str, &'static str, Handler)> {
    let segment = segment(path);
    ROUTES
        .iter()
        .find(|(verb, name, _)| *verb == method.as_str() && *name == segment)
}

/// The answer to any request. Pure: facts and time are arguments.
pub fn answer(request: &ApiRequest<'_>, identity: &Identity, facts: Option<&Facts>) -> Reply {
    let row = row(request.method, request.path);
    let is_probe = matches!(*request.method, Method::GET | Method::HEAD | Method::OPTIONS);
    match (facts, row) {
        (None, _) if is_probe => {
            let body = starting_document(&identity.scope, &identity.name);
            probe_reply(request, StatusCode::SERVICE_UNAVAILABLE, || body)
        }
        (Some(facts), Some((_, _, handler))) => handler(request, facts),
        (Some(facts), None) if is_probe => {
            let status = health(request.path, &request.query, facts, request.now);
            probe_reply(request, status, || status_document(facts, request.now))
        }
        (None, Some(_)) => Reply::error(StatusCode::SERVICE_UNAVAILABLE, "The node is still starting"),
        (_, None) => unsupported_method(request.method),
    }
}

/// The `ETag` of the configuration, which `PATCH` and `PUT` can require with `If-Match`.
fn config_tag(facts: &Facts) -> Option<(HeaderName, HeaderValue)> {
    let tag = HeaderValue::from_str(&config::entity_tag(&facts.state.config)).ok()?;
    Some((header::ETAG, tag))
}

/// HEAD and OPTIONS get only the status.
fn probe_reply(request: &ApiRequest<'_>, status: StatusCode, body: impl FnOnce() -> String) -> Reply {
    if *request.method == Method::GET {
        Reply::json(status, body())
    } else {
        Reply::bare(status)
    }
}

fn unsupported_method(method: &Method) -> Reply {
    Reply::error(
        StatusCode::NOT_IMPLEMENTED,
        &format!("Unsupported method ('{method}')"),
    )
}
