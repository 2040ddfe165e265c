//! Maps a request to its answer: the endpoints, and the answer to everything else.

use super::documents::{
    cluster_document, config_document, failsafe_document, health_document, history_document,
    starting_document, status_document,
};
use super::explain::explain_document;
use super::health::{health, liveness, readiness};
use super::members::members_document;
use super::metrics::{Refused, metrics_text};
use super::query::Query;
use super::wire::{Reply, dumps};
use axum::http::{HeaderValue, Method, StatusCode, header};
use matriarch_core::cluster::{Facts, Moment};
use matriarch_core::procedure::status::Procedures;
use matriarch_core::{config, connect};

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
    /// Whether the client may change the dynamic configuration, and so may read it unmasked.
    pub may_configure: bool,
}

/// The answering node; known before there are any facts.
#[derive(Clone, Debug)]
pub struct Identity {
    /// The cluster's name.
    pub scope: String,
    /// The node's name.
    pub name: String,
}

/// The answer of the endpoint that the first segment of the path selects; `None` for a health probe.
fn endpoint(request: &ApiRequest<'_>, facts: &Facts) -> Option<Reply> {
    let now = request.now;
    let ok = |body| Reply::json(StatusCode::OK, body);
    Some(match segment(request.path) {
        "patroni" => ok(status_document(facts, now)),
        "cluster" => ok(cluster_document(facts, now)),
        "history" => ok(history_document(facts)),
        "config" if request.may_configure => config_reply(&facts.state.config),
        "config" => config_reply(&config::shown_config(&facts.state.config)),
        "failsafe" => match failsafe_document(facts) {
            Some(body) => ok(body),
            None => Reply::error(StatusCode::BAD_GATEWAY, "failsafe_mode is off"),
        },
        "procedures" | "site" => procedures(request, facts),
        "metrics" => Reply::text(metrics_text(facts, now, request.refused)),
        "status" => ok(health_document(facts, now)),
        "explain" => ok(explain_document(facts, now)),
        connect::CA_FILE => match &facts.authority {
            Some(pem) => Reply::text(pem.to_string()),
            None => Reply::error(
                StatusCode::NOT_FOUND,
                "This node knows no CA of the PostgreSQL servers. Hint: ask a member with data, whose node file names it in sslrootcert",
            ),
        },
        "liveness" => Reply::bare(liveness(facts, now)),
        "readiness" => Reply::bare(readiness(&request.query, facts, now)),
        "members" => ok(members_document(facts, now)),
        _ => return None,
    })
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

/// `GET /procedures`, `GET /procedures/ID` and `GET /site`. A node without contact to the Raft leader cannot know how they stand.
fn procedures(request: &ApiRequest<'_>, facts: &Facts) -> Reply {
    if facts.last_seen == Moment(0)
        || request.now.since(facts.last_seen) >= Facts::patience_ms(&facts.settings)
    {
        return Reply::error(
            StatusCode::SERVICE_UNAVAILABLE,
            "This node has no contact with the Raft leader",
        );
    }
    if request.path.trim_matches('/') == "site" {
        return Reply::json(
            StatusCode::OK,
            dumps(&matriarch_core::procedure::site_switch::status::SiteStatus::of(
                facts,
            )),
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

/// The answer to any request. Pure: facts and time are arguments.
pub fn answer(request: &ApiRequest<'_>, identity: &Identity, facts: Option<&Facts>) -> Reply {
    let method = request.method;
    if !matches!(*method, Method::GET | Method::HEAD | Method::OPTIONS) {
        let message = format!("Unsupported method ('{method}')");
        return Reply::error(StatusCode::NOT_IMPLEMENTED, &message);
    }
    let Some(facts) = facts else {
        let body = starting_document(&identity.scope, &identity.name);
        return probe_reply(request, StatusCode::SERVICE_UNAVAILABLE, || body);
    };
    if method == Method::GET
        && let Some(reply) = endpoint(request, facts)
    {
        return reply;
    }
    let status = health(request.path, &request.query, facts, request.now);
    probe_reply(request, status, || status_document(facts, request.now))
}

/// The configuration with its `ETag`, which `PATCH` and `PUT` can require with `If-Match`.
fn config_reply(shown: &str) -> Reply {
    let Some(body) = config_document(shown) else {
        return Reply::error(StatusCode::BAD_GATEWAY, "The cluster has no configuration yet");
    };
    let tag = HeaderValue::from_str(&config::entity_tag(shown)).ok();
    Reply {
        header: tag.map(|tag| (header::ETAG, tag)),
        ..Reply::json(StatusCode::OK, body)
    }
}

/// HEAD and OPTIONS get only the status.
fn probe_reply(request: &ApiRequest<'_>, status: StatusCode, body: impl FnOnce() -> String) -> Reply {
    if *request.method == Method::GET {
        Reply::json(status, body())
    } else {
        Reply::bare(status)
    }
}
