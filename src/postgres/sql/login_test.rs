//! Tests whether the local server starts new sessions.

use super::routes::Route;
use super::session::{STATEMENT_TIMEOUT, with_timeout};
use crate::{Connections, PostgresError};
use matriarch_base::proc::{Process, Scheduling};
use matriarch_core::node::CheckResult;
use std::sync::PoisonError;

const IS_LOGGED: &str = "SELECT current_setting('log_connections') NOT IN ('off', '') OR current_setting('log_disconnections')::boolean";

impl Connections {
    /// Logs in once with the libraries of a client, and disconnects. A server that does not answer has only failed if its postmaster has
    /// not run meanwhile; otherwise it is overloaded, or the login waits for a lock.
    pub async fn test_login(&self, postmaster: i32) -> CheckResult {
        let before = Process::of(postmaster).scheduling();
        let (why, has_timed_out) =
            match tokio::time::timeout(STATEMENT_TIMEOUT, Box::pin(self.try_routes())).await {
                Ok(CheckResult::NoAnswer(why)) => (why, false),
                Ok(CheckResult::Error(why)) => {
                    return CheckResult::Error(format!("new connections to PostgreSQL fail: {why}"));
                }
                Ok(answered) => return answered,
                Err(_) => (
                    format!("no response within {} s", STATEMENT_TIMEOUT.as_secs()),
                    true,
                ),
            };
        let after = Process::of(postmaster).scheduling();
        // A sleeping postmaster proves nothing if the connection has not reached it.
        let is_stuck = |found: &Scheduling| {
            matches!(found.state, 'T' | 't' | 'D') || (found.state == 'S' && has_timed_out)
        };
        if after == before && after.as_ref().is_some_and(is_stuck) {
            CheckResult::NoAnswer("the postmaster does not respond to new connections".to_owned())
        } else {
            CheckResult::Overloaded(format!("new connections to PostgreSQL fail: {why}"))
        }
    }

    /// Logs in once with this `session_preload_libraries`.
    ///
    /// # Errors
    /// `Refused` if the server could not load it. Any other error means unknown.
    pub(crate) async fn try_library(&self, library: &str) -> Result<(), PostgresError> {
        let work = async {
            let mut last = (
                String::new(),
                "the server has no listen address or socket".to_owned(),
            );
            for route in &self.routes_loading(Some(library)) {
                match self.connect_over(route).await {
                    Ok(_) => return Ok(()),
                    Err(failure) if failure.is_library_error() => return Err(failure.refusal("load it")),
                    Err(failure) => last = (route.at(), failure.why),
                }
            }
            let (at, why) = last;
            Err(PostgresError::LogIn { at, why })
        };
        with_timeout("the trial of the library", STATEMENT_TIMEOUT, Box::pin(work)).await
    }

    fn routes_loading(&self, libraries: Option<&str>) -> Vec<Route> {
        let mut routes = self.routes.read().unwrap_or_else(PoisonError::into_inner).clone();
        for route in &mut routes {
            route.libraries = libraries.map(str::to_owned);
        }
        routes
    }

    async fn try_routes(&self) -> CheckResult {
        let routes = self.routes_loading(None);
        let mut result = CheckResult::NoAnswer("the server has no listen address or socket".to_owned());
        for route in &routes {
            let failure = match self.connect_over(route).await {
                Ok(connection) => {
                    let is_logged = connection
                        .value("read the logging settings", IS_LOGGED, &[])
                        .await
                        .unwrap_or(true);
                    let is_quiet = !is_logged && result != CheckResult::Logged;
                    return if is_quiet {
                        CheckResult::Passed
                    } else {
                        CheckResult::Logged
                    };
                }
                Err(failure) => failure,
            };
            result = match failure.code {
                Some(_) if failure.is_server_error() => {
                    return CheckResult::Error(failure.why);
                }
                // Another route may be admitted, and then meet an error.
                Some(_) => CheckResult::Logged,
                None if result == CheckResult::Logged => result,
                None => CheckResult::NoAnswer(failure.why),
            };
        }
        result
    }
}
