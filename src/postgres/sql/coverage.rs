//! Finds the sessions that have not loaded the library of the commit hold, and the settings that keep new ones from loading it.

use super::IS_OURS;
use crate::commit_hold::{BackendKind, is_loaded_by};
use crate::{PostgresError, Session, files};
use matriarch_core::cluster::UncoveredSessions;
use serde::Deserialize;
use std::collections::BTreeMap;

/// The settings that override the configuration files. They may be in any encoding, and counting their characters can fail.
const OVERRIDES: &str = "
SELECT coalesce(nullif(concat_ws(' in ', 'role ' || rolname, 'database ' || datname), ''), 'all roles')
FROM pg_db_role_setting CROSS JOIN unnest(setconfig) AS item
  LEFT JOIN pg_roles r ON r.oid = setrole LEFT JOIN pg_database d ON d.oid = setdatabase
WHERE position('session_preload_libraries=' IN textsend(item)) = 1 AND position('matriarch_hold.so' IN textsend(item)) = 0 \
ORDER BY 1 LIMIT 5";
/// The workers that apply a subscription, and are not exempt.
const WORKERS: &str = "SELECT w.pid FROM pg_stat_get_subscription(NULL) w JOIN pg_subscription s ON s.oid = subid \
    WHERE relid IS NULL AND lower(subsynccommit COLLATE \"C\") <> 'local'";
/// The replication connections that can run SQL. One that streams cannot, and one that has just logged in may have yet to load its libraries.
const SENDERS: &str = "SELECT pid FROM pg_stat_get_wal_senders() w JOIN pg_stat_get_activity(NULL) a USING (pid) \
    WHERE w.state = 'startup' AND datid IS NOT NULL AND backend_start < now() - interval '1 s'";
/// The most process IDs that are reported.
const MAX_PIDS: usize = 5;

/// A backend's process ID, start time and kind.
type Backend = (i32, String, BackendKind);

#[derive(Deserialize)]
struct Found {
    backends: Vec<Backend>,
    overrides: Vec<String>,
}

/// Remembers for each backend whether it has loaded the library.
#[derive(Default)]
pub struct Coverage(BTreeMap<Backend, bool>);

impl Coverage {
    /// Examines the sessions that are new since the last call.
    pub async fn measure(&mut self, session: &Session) -> Result<UncoveredSessions, PostgresError> {
        // A backend has no state until it has loaded its libraries. pgBackRest gets the settings of our sessions, but names itself.
        let sql = format!(
            "SELECT json_build_object('overrides', ARRAY({OVERRIDES}), 'backends', ARRAY(\
             SELECT json_build_array(pid, backend_start, backend_type) FROM pg_stat_get_activity(NULL) \
             WHERE pid IN ({WORKERS}) OR (backend_type = 'client backend' OR pid IN ({SENDERS})) AND state <> 'starting' \
             AND NOT {IS_OURS} AND NOT (application_name LIKE 'pgBackRest%' AND pg_get_userbyid(usesysid) = session_user)))"
        );
        let found: Found = session.measure("list its sessions", &sql).await?;
        let known = std::mem::take(&mut self.0);
        let examine = move || {
            let mut all = BTreeMap::new();
            for backend in found.backends {
                let is_loaded = match known.get(&backend) {
                    Some(is_loaded) => Some(*is_loaded),
                    None => is_loaded_by(backend.0, backend.2)?,
                };
                all.extend(is_loaded.map(|is_loaded| (backend, is_loaded)));
            }
            Ok(all)
        };
        self.0 = files::run_blocking(examine).await?;
        let uncovered = self.0.iter().filter(|(_, is_loaded)| !**is_loaded);
        Ok(UncoveredSessions {
            count: uncovered.clone().count(),
            pids: uncovered.map(|((pid, ..), _)| *pid).take(MAX_PIDS).collect(),
            overrides: found.overrides,
        })
    }

    /// Terminates the uncovered workers of subscriptions whose successors would load the library. PostgreSQL starts those by itself.
    pub async fn restart_workers(&self, session: &Session) -> Result<Vec<i32>, PostgresError> {
        let uncovered = self
            .0
            .iter()
            .filter(|((.., kind), is_loaded)| *kind == BackendKind::Worker && !**is_loaded);
        let pids = Vec::from_iter(uncovered.map(|((pid, ..), _)| pid.to_string()));
        if pids.is_empty() {
            return Ok(Vec::new());
        }
        let sql = format!(
            "SELECT coalesce(json_agg(pid) FILTER (WHERE pg_terminate_backend(pid)), '[]') FROM pg_stat_get_activity(NULL) \
             WHERE pid IN ({}) AND pid IN ({WORKERS}) AND backend_start < pg_conf_load_time() \
             AND strpos(current_setting('dynamic_library_path'), 'matriarch_hold.d') > 0",
            pids.join(", ")
        );
        session
            .measure("restart the workers of its subscriptions", &sql)
            .await
    }
}
