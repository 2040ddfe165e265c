//! Makes the subscriptions of the local server wait for its standbys, and finds those that receive nothing.
//!
//! Without the commit hold, a subscription by default confirms changes that no standby has yet, and its publisher does not send them again.

use super::connections::query;
use super::measure::{SERVER_TIMEOUT, TIMEOUT};
use super::session::with_timeout;
use super::startup::Encoding;
use super::values;
use crate::{PostgresError, Session, UPGRADE_NAME};
use std::fmt;
use tokio_postgres::Row;

/// The catalog stores the value as it was written. Those that stay locked must not keep the others from being altered.
const ASYNCHRONOUS: &str = "SELECT s.oid, textsend(subname), textsend(datname) FROM pg_subscription s \
    JOIN pg_database d ON d.oid = subdbid \
    WHERE lower(subsynccommit COLLATE \"C\") IN ('off', 'false', 'no', '0') AND subname::text <> $1 ORDER BY random() LIMIT 100";
/// A worker that fails at once is started again every few seconds, so a new one does not count. A table has an origin until its initial
/// copy is complete, and needs no worker while it waits for the subscription to reach its position.
const IDLE: &str = "
WITH worker AS (SELECT subid, relid, received_lsn FROM pg_stat_get_subscription(NULL) JOIN pg_stat_get_activity(NULL) USING (pid)
                WHERE backend_start < now() - interval '5s')
SELECT s.oid, textsend(subname), textsend(datname), copied
FROM pg_subscription s JOIN pg_database d ON d.oid = subdbid,
  LATERAL (SELECT max(received_lsn) AS received FROM worker WHERE subid = s.oid AND relid IS NULL) apply,
  LATERAL (SELECT NULL WHERE received IS NULL UNION ALL
           SELECT split_part(roname, '_', 3) FROM pg_replication_origin LEFT JOIN pg_replication_origin_status ON local_id = roident
           WHERE starts_with(roname, 'pg_' || s.oid || '_') AND coalesce(remote_lsn, '0/0') <= received) part (copied)
WHERE subenabled AND subname::text <> $1 AND NOT EXISTS (SELECT FROM worker WHERE subid = s.oid AND relid::text = copied)
ORDER BY 1, 4 LIMIT 100";

/// A subscription of the local server.
pub struct Subscription {
    oid: u32,
    name: Vec<u8>,
    database: Vec<u8>,
}

impl Subscription {
    fn from_row(row: &Row) -> Result<Self, tokio_postgres::Error> {
        Ok(Self {
            oid: row.try_get(0)?,
            name: row.try_get(1)?,
            database: row.try_get(2)?,
        })
    }
}

impl fmt::Display for Subscription {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let [name, database] = [&self.name, &self.database].map(|name| String::from_utf8_lossy(name));
        write!(
            f,
            "subscription {} in database {}",
            name.escape_debug(),
            database.escape_debug()
        )
    }
}

impl Session {
    /// The subscriptions that wait for no standby by default, except those of a major upgrade.
    pub async fn asynchronous_subscriptions(&self) -> Result<Vec<Subscription>, PostgresError> {
        let what = "list its subscriptions";
        let connecting = self.connections.spare_or_new();
        let rows = query(connecting, TIMEOUT, what, ASYNCHRONOUS, &[&UPGRADE_NAME]).await?;
        values::each(what, &rows, Subscription::from_row)
    }

    /// Describes the enabled subscriptions, and the tables in their initial copy, that have no established worker at this moment.
    pub async fn idle_subscriptions(&self) -> Result<Vec<String>, PostgresError> {
        let what = "list the workers of its subscriptions";
        let connecting = self.connections.spare_or_new();
        let rows = query(connecting, TIMEOUT, what, IDLE, &[&UPGRADE_NAME]).await?;
        values::each(what, &rows, |row| {
            let subscription = Subscription::from_row(row)?;
            Ok(match row.try_get::<_, Option<&str>>(3)? {
                Some(table) => format!("the table with OID {table} of {subscription}"),
                None => subscription.to_string(),
            })
        })
    }

    /// Sets its `synchronous_commit` to `on`. This change waits for no standby, because the next primary would repeat it.
    pub async fn make_synchronous(&self, subscription: &Subscription) -> Result<(), PostgresError> {
        // As a replica, the session fires no event triggers.
        let sql = format!(
            "{SERVER_TIMEOUT}; SET LOCAL lock_timeout = '100ms'; SET LOCAL synchronous_commit = local; \
             SET LOCAL session_replication_role = replica; \
             DO $$ DECLARE target name; BEGIN FOR target IN SELECT subname FROM pg_subscription WHERE oid = {} LOOP \
             EXECUTE format('ALTER SUBSCRIPTION %I SET (synchronous_commit = on)', target); END LOOP; END $$",
            subscription.oid
        );
        let work = async {
            let connected = self
                .connections
                .log_in_to(&subscription.database, Encoding::Bytes)
                .await;
            let connection =
                connected.map_err(|(at, failure)| PostgresError::LogIn { at, why: failure.why })?;
            connection.run("alter it", &sql).await
        };
        with_timeout("altering it", TIMEOUT, Box::pin(work)).await
    }
}
