//! `GET /metrics`: Patroni's metrics, then ours (`metrics_matriarch.rs`).

use super::metrics_matriarch::our_metrics;
use super::view::View;
use matriarch_core::cluster::{Condition, Facts, Lsn, Moment, PostgresReport, PostgresState, Role, SyncMode};
use std::collections::BTreeSet;
use std::fmt::{Display, Write};

/// [`CONTRACT`](super::CONTRACT), two digits for each part.
const CONTRACT_NUMBER: &str = "040104";

/// The meaning of the values of `patroni_postgres_state`.
const STATES: &str = "# Values: 0=initdb, 1=initdb_failed, 2=custom_bootstrap, 3=custom_bootstrap_failed, \
4=creating_replica, 5=running, 6=starting, 7=bootstrap_starting, 8=start_failed, 9=restarting, \
10=restart_failed, 11=stopping, 12=stopped, 13=stop_failed, 14=crashed\n";

/// Number of requests refused since the API was started.
#[derive(Clone, Copy, Debug, Default)]
pub struct Refused {
    /// Refused for a wrong user name or password.
    pub passwords: u64,
    /// Refused for any reason.
    pub requests: u64,
}

/// All metrics in Prometheus' text format.
pub fn metrics_text(facts: &Facts, now: Moment, refused: Refused) -> String {
    let labels = format!(
        "{{scope=\"{}\",name=\"{}\"}}",
        quoted(&facts.scope),
        quoted(facts.me.as_str())
    );
    let mut out = MetricsWriter {
        text: String::with_capacity(8_192),
        labels,
    };
    let nothing = PostgresReport {
        state: PostgresState::Unknown,
        ..PostgresReport::default()
    };
    let postgres = facts.report.postgres.as_ref().unwrap_or(&nothing);
    out.gauge(
        "patroni_version",
        "Patroni semver without periods.",
        CONTRACT_NUMBER,
    );
    postgres_metrics(&mut out, facts, postgres, now);
    cluster_metrics(&mut out, facts, postgres, now);
    our_metrics(&mut out, facts, now);
    out.counter(
        "matriarch_api_refused_orders_total",
        "Number of requests refused by the REST API of this node.",
        refused.requests,
    );
    out.counter(
        "matriarch_api_wrong_passwords_total",
        "Number of REST API requests refused because of a wrong user name or password.",
        refused.passwords,
    );
    out.text
}

fn postgres_metrics(out: &mut MetricsWriter, facts: &Facts, postgres: &PostgresReport, now: Moment) {
    let view = View { facts, now };
    let running = postgres.state == PostgresState::Running;
    let primary = view.runs_as(Role::Primary);
    let replica = view.runs_as(Role::Replica);
    let lsn_if = |applies: bool, lsn: Option<Lsn>| if applies { lsn.map_or(0, |lsn| lsn.0) } else { 0 };
    let seconds_if = |applies: bool, time: Option<&str>| seconds(if applies { time } else { None });
    let started = seconds_if(running, postgres.postmaster_start_time.as_deref());
    let replayed_at = seconds_if(replica, postgres.replayed_timestamp.as_deref());
    out.flag(
        "patroni_postgres_running",
        "Value is 1 if Postgres is running, 0 otherwise.",
        running,
    );
    out.gauge(
        "patroni_postmaster_start_time",
        "Epoch seconds since Postgres started.",
        started,
    );
    out.flag(
        "patroni_primary",
        "Value is 1 if this node is the leader, 0 otherwise.",
        postgres.role == Role::Primary,
    );
    out.counter(
        "patroni_xlog_location",
        "Current location of the Postgres transaction log, 0 if this node is not the leader.",
        lsn_if(primary, postgres.location),
    );
    out.flag(
        "patroni_standby_leader",
        "Value is 1 if this node is the standby_leader, 0 otherwise.",
        view.leads_standby(),
    );
    out.flag(
        "patroni_replica",
        "Value is 1 if this node is a replica, 0 otherwise.",
        postgres.role == Role::Replica,
    );
    out.flag(
        "patroni_sync_standby",
        "Value is 1 if this node is a sync standby, 0 otherwise.",
        view.local_sync_mode() == SyncMode::On,
    );
    out.flag(
        "patroni_quorum_standby",
        "Value is 1 if this node is a quorum standby, 0 otherwise.",
        view.local_sync_mode() == SyncMode::Quorum,
    );
    out.counter(
        "patroni_xlog_received_location",
        "Current location of the received Postgres transaction log, 0 if this node is not a replica.",
        lsn_if(replica, postgres.received.or(postgres.replayed)),
    );
    out.counter(
        "patroni_xlog_replayed_location",
        "Current location of the replayed Postgres transaction log, 0 if this node is not a replica.",
        lsn_if(replica, postgres.replayed),
    );
    out.gauge(
        "patroni_xlog_replayed_timestamp",
        "Current timestamp of the replayed Postgres transaction log, 0 if null.",
        replayed_at,
    );
    out.flag(
        "patroni_xlog_paused",
        "Value is 1 if the Postgres xlog is paused, 0 otherwise.",
        replica && postgres.replay_paused,
    );
}

fn cluster_metrics(out: &mut MetricsWriter, facts: &Facts, postgres: &PostgresReport, now: Moment) {
    let running = postgres.state == PostgresState::Running;
    if running {
        let state = postgres.replication_state.as_deref();
        out.flag(
            "patroni_postgres_streaming",
            "Value is 1 if Postgres is streaming, 0 otherwise.",
            state == Some("streaming"),
        );
        out.flag(
            "patroni_postgres_in_archive_recovery",
            "Value is 1 if Postgres is replicating from archive, 0 otherwise.",
            state == Some("in archive recovery"),
        );
    }
    out.gauge(
        "patroni_postgres_server_version",
        "Version of Postgres (if running), 0 otherwise.",
        if running { postgres.server_version } else { 0 },
    );
    out.flag(
        "patroni_cluster_unlocked",
        "Value is 1 if the cluster is unlocked, 0 if locked.",
        View { facts, now }.is_unlocked(),
    );
    out.flag(
        "patroni_failsafe_mode_is_active",
        "Value is 1 if failsafe mode is active, 0 if inactive.",
        facts.failsafe,
    );
    out.gauge(
        "patroni_postgres_timeline",
        "Postgres timeline of this node (if running), 0 otherwise.",
        match postgres.timeline {
            Some(timeline) if running => timeline.0,
            _ => 0,
        },
    );
    out.gauge(
        "patroni_dcs_last_seen",
        "Epoch timestamp when DCS was last contacted successfully by Patroni.",
        facts.last_seen_s,
    );
    out.flag(
        "patroni_pending_restart",
        "Value is 1 if the node needs a restart, 0 otherwise.",
        !postgres.pending_restart.is_empty(),
    );
    out.flag(
        "patroni_is_paused",
        "Value is 1 if auto failover is disabled, 0 otherwise.",
        facts.state.pause.is_on(),
    );
    let number = match postgres.state {
        PostgresState::Unknown => -1,
        state => state as i32,
    };
    out.metric(
        "patroni_postgres_state",
        "Numeric representation of Postgres state.",
        STATES,
        "gauge",
        &number,
    );
}

/// Milliseconds, displayed as seconds.
pub(super) struct Seconds(pub(super) u64);

impl Display for Seconds {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}.{:03}", self.0 / 1_000, self.0 % 1_000)
    }
}

/// Converts a timestamp such as `2026-11-21 02:41:13.370277+00:00` to seconds since 1970.
fn seconds(text: Option<&str>) -> String {
    match text.and_then(|text| text.parse::<jiff::Timestamp>().ok()) {
        Some(time) => format!("{:?}", time.as_microsecond() as f64 / 1e6),
        None => "0".to_owned(),
    }
}

fn quoted(text: &str) -> String {
    text.replace('\\', "\\\\")
        .replace('"', "\\\"")
        .replace('\n', "\\n")
}

/// Writes metrics in Prometheus' text format; each starts with the labels `scope` and `name`.
pub(super) struct MetricsWriter {
    text: String,
    labels: String,
}

impl MetricsWriter {
    pub(super) fn gauge(&mut self, name: &str, help: &str, value: impl Display) {
        self.metric(name, help, "", "gauge", &value);
    }

    pub(super) fn counter(&mut self, name: &str, help: &str, value: u64) {
        self.metric(name, help, "", "counter", &value);
    }

    pub(super) fn flag(&mut self, name: &str, help: &str, value: bool) {
        self.metric(name, help, "", "gauge", &u8::from(value));
    }

    /// Writes one metric with a value for each value of an additional label.
    pub(super) fn family<V: Display>(
        &mut self,
        name: &str,
        help: &str,
        kind: &str,
        label: &str,
        values: impl IntoIterator<Item = (impl AsRef<str>, V)>,
    ) {
        let labels = self.labels.trim_end_matches('}').to_owned();
        let _ = write!(self.text, "# HELP {name} {help}\n# TYPE {name} {kind}\n");
        for (of, value) in values {
            let _ = writeln!(
                self.text,
                "{name}{labels},{label}=\"{}\"}} {value}",
                quoted(of.as_ref())
            );
        }
    }

    /// Writes one series for each code, severity and member among the conditions.
    pub(super) fn conditions(&mut self, name: &str, help: &str, conditions: &[Condition]) {
        let labels = self.labels.trim_end_matches('}').to_owned();
        let _ = write!(self.text, "# HELP {name} {help}\n# TYPE {name} gauge\n");
        let series: BTreeSet<_> = conditions
            .iter()
            .map(|it| (it.code.as_str(), it.severity.as_str(), &it.member))
            .collect();
        for (code, severity, member) in series {
            let member = quoted(member.as_ref().map_or("", |member| member.as_str()));
            let _ = writeln!(
                self.text,
                "{name}{labels},code=\"{code}\",severity=\"{severity}\",member=\"{member}\"}} 1"
            );
        }
    }

    fn metric(&mut self, name: &str, help: &str, extra: &str, kind: &str, value: &dyn Display) {
        let labels = &self.labels;
        // Writing to a String cannot fail.
        let _ = write!(
            self.text,
            "# HELP {name} {help}\n{extra}# TYPE {name} {kind}\n{name}{labels} {value}\n"
        );
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn times() {
        assert_eq!(
            seconds(Some("2026-11-21 02:41:13.370277+00:00")),
            "1795228873.370277"
        );
        assert_eq!(seconds(Some("2026-11-21 02:41:13+00:00")), "1795228873.0");
        assert_eq!(seconds(Some("nonsense")), "0");
        assert_eq!(Seconds(1_734).to_string(), "1.734");
    }
}
