//! Parses `POST /restart`: conditions and time. Errors have Patroni's wording.

use crate::cluster::schedule::schedule;
use crate::cluster::{PostgresReport, Refusal, ScheduledTime, refusal};
use serde_json::{Map, Value};

/// A valid request.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Request {
    /// Only if the server has this role.
    role: Option<String>,
    /// Only if the running server is older (`server_version_num`).
    older_than: Option<u32>,
    /// Only if a setting waits for a restart.
    pending: bool,
    /// Time allowed for the start, seconds.
    pub timeout_s: Option<u64>,
    /// The scheduled time; at once if absent.
    pub when: Option<ScheduledTime>,
    /// The request as shown while it is scheduled, JSON.
    pub shown: String,
}

impl Request {
    /// Parses the body; returns the response for its first error.
    pub fn read(body: &str, now_ms: u64) -> Result<Self, Refusal> {
        let body: Map<String, Value> =
            serde_json::from_str(body).map_err(|_| refusal!(Invalid, "the request is not a JSON object"))?;
        let mut request = Self::default();
        let mut shown = body.clone();
        for (key, value) in &body {
            let text = match value {
                Value::String(text) => text.clone(),
                other => other.to_string(),
            };
            match key.as_str() {
                "schedule" => {
                    let when = schedule(&text, "restart", now_ms)?;
                    shown.insert(key.clone(), when.iso.clone().into());
                    request.when = Some(when);
                }
                "role" if matches!(text.as_str(), "primary" | "standby_leader" | "replica") => {
                    request.role = Some(text);
                }
                "role" => {
                    return Err(refusal!(
                        Invalid,
                        "PostgreSQL role should be either primary, standby_leader, or replica"
                    ));
                }
                "postgres_version" => request.older_than = Some(version(&text)?),
                "timeout" => {
                    let seconds = crate::config::seconds(&text).filter(|seconds| *seconds > 0);
                    let invalid = || refusal!(Invalid, "Timeout should be a positive number of seconds");
                    request.timeout_s = Some(seconds.ok_or_else(invalid)?);
                }
                "restart_pending" => request.pending = true,
                other => {
                    return Err(refusal!(
                        Invalid,
                        "Unknown filter for the scheduled restart: {other}"
                    ));
                }
            }
        }
        request.shown = Value::Object(shown).to_string();
        Ok(request)
    }

    /// Whether its conditions hold for this server.
    pub fn fits(&self, postgres: &PostgresReport) -> bool {
        self.selects(postgres) && (!self.pending || !postgres.pending_restart.is_empty())
    }

    /// The same without `restart_pending`, which becomes true only when the server has reloaded its configuration.
    pub(super) fn selects(&self, postgres: &PostgresReport) -> bool {
        self.role.as_ref().is_none_or(|role| role == postgres.role.word())
            && self
                .older_than
                .is_none_or(|version| version > postgres.server_version)
    }
}

/// `15.4` is 150004; versions before 10 have three parts.
fn version(text: &str) -> Result<u32, Refusal> {
    let parts: Result<Vec<u32>, _> = text.split('.').map(str::parse).collect();
    let parts = parts.map_err(|_| refusal!(Invalid, "Invalid PostgreSQL version: {text}"))?;
    match parts[..] {
        [major, minor] if major >= 10 => Ok(major.saturating_mul(10_000).saturating_add(minor)),
        [first, second, third] => Ok(first
            .saturating_mul(10_000)
            .saturating_add(second.saturating_mul(100))
            .saturating_add(third)),
        _ => Err(refusal!(
            Invalid,
            "Invalid PostgreSQL version format: X.Y or X.Y.Z is accepted: {text}"
        )),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::{ResultCode, Role};

    const NOW: u64 = 1_795_228_892_000;

    fn read(body: &str) -> Result<Request, Refusal> {
        Request::read(body, NOW)
    }

    /// Codes and texts as recorded from Patroni.
    #[test]
    fn refused_inputs() {
        for (body, status, text) in [
            (
                r#"{"role":"master"}"#,
                ResultCode::Invalid,
                "PostgreSQL role should be either primary, standby_leader, or replica",
            ),
            (
                r#"{"timeout":"-1"}"#,
                ResultCode::Invalid,
                "Timeout should be a positive number of seconds",
            ),
            (
                r#"{"postgres_version":"9"}"#,
                ResultCode::Invalid,
                "Invalid PostgreSQL version format: X.Y or X.Y.Z is accepted: 9",
            ),
            (
                r#"{"postgres_version":"new"}"#,
                ResultCode::Invalid,
                "Invalid PostgreSQL version: new",
            ),
            (
                r#"{"x":1}"#,
                ResultCode::Invalid,
                "Unknown filter for the scheduled restart: x",
            ),
            (
                r#"{"schedule":"2099-01-01T00:00"}"#,
                ResultCode::Invalid,
                "Timezone information is mandatory for the scheduled restart",
            ),
            (
                r#"{"schedule":"2020-01-01T00:00+00"}"#,
                ResultCode::Unsuitable,
                "Cannot schedule restart in the past",
            ),
        ] {
            assert_eq!(
                read(body),
                Err(Refusal {
                    status,
                    message: text.to_owned()
                }),
                "{body}"
            );
        }
    }

    #[test]
    fn a_scheduled_restart_is_displayed_in_normalized_form() {
        let request = read(r#"{"schedule":"2099-01-01T00:00+00","postgres_version":"16.1"}"#).unwrap();
        assert_eq!(
            request.shown,
            r#"{"schedule":"2099-01-01T00:00:00+00:00","postgres_version":"16.1"}"#
        );
        assert_eq!(read(r#"{"timeout":"2min"}"#).unwrap().timeout_s, Some(120));
        assert_eq!(read(r#"{"timeout":5}"#).unwrap().timeout_s, Some(5));
    }

    #[test]
    fn conditions() {
        let mut postgres = PostgresReport {
            role: Role::Replica,
            server_version: 150_018,
            ..PostgresReport::default()
        };
        let fits = |body: &str, postgres: &PostgresReport| read(body).unwrap().fits(postgres);
        assert!(fits("{}", &postgres));
        assert!(fits(r#"{"role":"replica"}"#, &postgres));
        assert!(!fits(r#"{"role":"primary"}"#, &postgres));
        assert!(fits(r#"{"postgres_version":"16.1"}"#, &postgres));
        assert!(!fits(r#"{"postgres_version":"15.18"}"#, &postgres));
        assert!(!fits(r#"{"restart_pending":true}"#, &postgres));
        postgres.pending_restart = vec![("a".into(), "1".into(), "2".into())];
        // The key counts, whatever its value.
        assert!(fits(r#"{"restart_pending":false}"#, &postgres));
    }
}
