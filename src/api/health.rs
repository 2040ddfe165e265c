//! The health probes: which path returns 200 and which 503.

use super::query::Query;
use super::view::View;
use axum::http::StatusCode;
use matriarch_core::cluster::{Facts, Moment, PostgresState, Role, SyncMode};
use serde_json::Value;

/// The status of a health probe. `path` has no query string; every path has an answer.
///
/// Keywords are matched anywhere in the path and in this order, so `/healthz` and `/primary/` work; only the synchronous probes
/// (`/sync`, `/quorum`, ...) are compared as a whole.
pub fn health(path: &str, query: &Query, facts: &Facts, now: Moment) -> StatusCode {
    let probe = Probe { query, facts, now };
    let has = |word: &str| path.contains(word);
    let ok = if has("standby_leader") || has("standby-leader") {
        probe.is_standby_leader()
    } else if has("leader") {
        facts.has_lease(now)
    } else if path == "/" || has("master") || has("primary") || has("read-write") {
        probe.is_primary()
    } else if has("replica") {
        probe.is_replica() && probe.tags_match()
    } else if has("read-only") && !has("sync") && !has("quorum") {
        (probe.is_primary() || probe.is_standby_leader() || probe.is_replica()) && probe.tags_match()
    } else if has("health") {
        probe.is_running() && probe.tags_match()
    } else {
        facts.is_fresh(now) && probe.tags_match() && probe.is_in_family(path)
    };
    status(ok)
}

/// Whether the node loop is alive: its last pass is younger than one `ttl` on a primary, two elsewhere, plus the report interval.
pub fn liveness(facts: &Facts, now: Moment) -> StatusCode {
    let postgres = facts.report.postgres.as_ref();
    let primary = postgres.is_some_and(|p| p.role == Role::Primary && p.state == PostgresState::Running);
    let ttls = if primary { 1 } else { 2 };
    // The loop runs several times a second, unlike Patroni's (10 s). The minimum of 1 s keeps a busy machine from looking dead.
    let patience_ms = facts.settings.ttl_ms.max(1_000).saturating_mul(ttls);
    if facts.state.pause.is_on() {
        return StatusCode::OK;
    }
    status(now.since(facts.loop_at) < patience_ms.saturating_add(facts.settings.report_interval_ms))
}

/// Whether traffic may be sent here: this node holds the lease, or is a standby that streams within the lag limit.
pub fn readiness(query: &Query, facts: &Facts, now: Moment) -> StatusCode {
    if facts.has_lease(now) {
        return StatusCode::OK;
    }
    let probe = Probe { query, facts, now };
    let Some(postgres) = facts.report.postgres.as_ref() else {
        return status(false);
    };
    let at = if query.get("mode") == Some("write") {
        postgres.received
    } else {
        postgres.replayed
    };
    let limit = query
        .lag()
        .unwrap_or_else(|| i64::try_from(facts.settings.maximum_lag_on_failover).unwrap_or(i64::MAX));
    let within_limit = !probe.is_behind(at.map(|lsn| lsn.0), limit);
    let streams = postgres.is_streaming();
    let works = probe.is_running() && !facts.report.sheds_readers(facts);
    status(works && postgres.role == Role::Replica && streams && within_limit)
}

fn status(ok: bool) -> StatusCode {
    if ok {
        StatusCode::OK
    } else {
        StatusCode::SERVICE_UNAVAILABLE
    }
}

struct Probe<'a> {
    query: &'a Query,
    facts: &'a Facts,
    now: Moment,
}

impl Probe<'_> {
    fn view(&self) -> View<'_> {
        let Self { facts, now, .. } = *self;
        View { facts, now }
    }

    /// The lease alone is not enough: a load balancer must not be sent to a server that refuses connections.
    fn is_primary(&self) -> bool {
        self.facts.has_lease(self.now) && self.facts.gate_open
    }

    fn is_standby_leader(&self) -> bool {
        self.facts.has_lease(self.now) && self.facts.state.primacy.is_standby() && self.is_running()
    }

    fn is_running(&self) -> bool {
        self.facts
            .report
            .postgres
            .as_ref()
            .is_some_and(|p| p.state == PostgresState::Running)
    }

    fn is_replica(&self) -> bool {
        let Some(postgres) = self.facts.report.postgres.as_ref() else {
            return false;
        };
        let tags = self.view().own_tags();
        self.is_running()
            && postgres.role == Role::Replica
            && !postgres.diverged
            && !self.facts.report.sheds_readers(self.facts)
            && !self.is_standby_leader()
            && !tags.is_some_and(|t| t.noloadbalance)
            && !self
                .query
                .lag()
                .is_some_and(|limit| self.is_behind(postgres.replayed.map(|l| l.0), limit))
            && self.replication_state_matches(postgres.replication_state.as_deref())
    }

    /// An unknown replication state is ignored, as an unreadable `lag=` is.
    fn replication_state_matches(&self, actual: Option<&str>) -> bool {
        match self.query.get("replication_state") {
            Some(asked @ ("streaming" | "in archive recovery")) => actual == Some(asked),
            _ => true,
        }
    }

    /// Whether position `at` may be more than `limit` bytes behind the primary.
    fn is_behind(&self, at: Option<u64>, limit: i64) -> bool {
        let primary = self
            .view()
            .primary_location()
            .max(self.facts.latest_end)
            .map_or(0, |lsn| lsn.0);
        primary == 0
            || !self.facts.knows_lag(self.now)
            || i128::from(primary) > i128::from(at.unwrap_or(0)) + i128::from(limit)
    }

    fn is_in_family(&self, path: &str) -> bool {
        let acknowledges = |mode: SyncMode| self.is_replica() && self.view().local_sync_mode() == mode;
        match path {
            "/sync" | "/synchronous" => acknowledges(SyncMode::On),
            "/quorum" => acknowledges(SyncMode::Quorum),
            "/async" | "/asynchronous" => acknowledges(SyncMode::Off),
            "/read-only-sync" | "/read-only-synchronous" => self.is_primary() || acknowledges(SyncMode::On),
            "/read-only-quorum" => self.is_primary() || acknowledges(SyncMode::Quorum),
            _ => false,
        }
    }

    fn tags_match(&self) -> bool {
        let mut asked = self.query.tags().peekable();
        if asked.peek().is_none() {
            return true;
        }
        let mine = self
            .view()
            .own_tags()
            .and_then(|t| serde_json::from_str::<Value>(&t.shown).ok());
        asked.all(|(tag, value)| match mine.as_ref().and_then(|all| all.get(tag)) {
            Some(Value::String(text)) => text == value,
            Some(other) => other.to_string().to_lowercase() == value,
            None => false,
        })
    }
}
