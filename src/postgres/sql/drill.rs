//! What `matriarch drill` does as the superuser: it creates and drops its own role and database, and kills the local server.

use super::connections::Connection;
use super::routes::connect_to;
use super::session::{refused, with_timeout};
use super::values;
use crate::{Postgres, PostgresError, Session};
use matriarch_base::sql::Rights;
use matriarch_core::cluster::Endpoint;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use postgres_protocol::escape::{escape_identifier, escape_literal};
use postgres_protocol::password::scram_sha_256;
use std::sync::Arc;
use std::time::Duration;

/// Creating and dropping a database can wait for a checkpoint.
const DEADLINE: Duration = Duration::from_secs(600);
/// The comment on a drill's role. Nothing is dropped without it.
const MARK: &str = "temporary role of matriarch drill";

/// A superuser's connection to the primary.
pub struct DrillSetup(Arc<Connection>);

impl Postgres {
    /// Connects to the primary at this address; `None` is the local server.
    ///
    /// # Errors
    /// The superuser cannot log in.
    pub async fn drill_setup(&self, primary: Option<&Endpoint>) -> Result<DrillSetup, PostgresError> {
        let setup = self.setup();
        let connect = async {
            match primary {
                Some(at) => connect_to(setup, &setup.superuser, Rights::Superuser, at)
                    .await
                    .map(Arc::new),
                None => Session::new(self).connections.connect_to(&setup.database).await,
            }
        };
        with_timeout("the login", Duration::from_secs(10), connect)
            .await
            .map(DrillSetup)
    }

    /// Sends SIGKILL to the local postmaster; with `is_test`, only checks that this is possible.
    ///
    /// # Errors
    /// It does not run, or belongs to another user.
    pub fn kill_postmaster(&self, is_test: bool) -> Result<(), PostgresError> {
        let signal = (!is_test).then_some(Signal::SIGKILL);
        match self.postmaster().running()? {
            Some(pid) if kill(Pid::from_raw(pid), signal).is_ok() => Ok(()),
            _ => Err(PostgresError::Misconfigured(format!(
                "could not signal the postmaster of {}. Hint: run the command on the primary's machine, as root or as PostgreSQL's user",
                self.data_dir().display()
            ))),
        }
    }
}

impl DrillSetup {
    /// The `application_name` of the drill's client.
    pub const APPLICATION: &str = "matriarch drill";

    async fn run(&self, what: &'static str, sql: &str) -> Result<(), PostgresError> {
        with_timeout(what, DEADLINE, self.0.run(what, sql)).await
    }

    async fn names(&self, what: &'static str, sql: &str) -> Result<Vec<String>, PostgresError> {
        let rows = async { self.0.query(sql, &[]).await.map_err(refused(what)) };
        let rows = with_timeout(what, DEADLINE, rows).await?;
        values::texts(what, &rows)
    }

    /// The logical slots that PostgreSQL itself does not keep on the standbys.
    pub async fn unsynchronized_slots(&self) -> Result<Vec<String>, PostgresError> {
        const SLOTS: &str = "SELECT slot_name::text FROM pg_replication_slots s \
            WHERE slot_type = 'logical' AND NOT temporary AND to_jsonb(s) ->> 'failover' IS DISTINCT FROM 'true'";
        self.names("list the logical slots", SLOTS).await
    }

    /// Whether the client of another drill has written in the last seconds.
    pub async fn is_in_use(&self) -> Result<bool, PostgresError> {
        let sql = format!(
            "SELECT usename::text FROM pg_stat_activity WHERE application_name = '{}' AND state_change > now() - interval '3 s'",
            Self::APPLICATION
        );
        Ok(!self.names("look for another drill", &sql).await?.is_empty())
    }

    /// Creates an unprivileged role whose password expires, and a database of the same name that only it can use.
    pub async fn create(&self, name: &str, password: &str) -> Result<(), PostgresError> {
        const WHAT: &str = "create the drill's role and database";
        let name = escape_identifier(name);
        let verifier = escape_literal(&scram_sha_256(password.as_bytes()));
        let until = self
            .names(WHAT, "SELECT (now() + interval '2 hours')::text")
            .await?
            .concat();
        let role = format!(
            "CREATE ROLE {name} LOGIN PASSWORD {verifier} VALID UNTIL {}; COMMENT ON ROLE {name} IS '{MARK}'",
            escape_literal(&until)
        );
        with_timeout(WHAT, DEADLINE, self.0.run_secret(WHAT, &role)).await?;
        for sql in [
            format!("CREATE DATABASE {name} OWNER {name} TEMPLATE template0"),
            format!("REVOKE ALL ON DATABASE {name} FROM PUBLIC"),
        ] {
            self.run(WHAT, &sql).await?;
        }
        Ok(())
    }

    /// Drops the roles and databases of all drills, also of those that were killed.
    pub async fn drop_all(&self) -> Result<(), PostgresError> {
        const WHAT: &str = "drop the drill's role and database";
        let own =
            format!("r.rolname ^@ 'matriarch_drill_' AND shobj_description(r.oid, 'pg_authid') = '{MARK}'");
        let sql = format!(
            "SELECT format('DROP DATABASE IF EXISTS %I WITH (FORCE)', datname) FROM pg_database, pg_roles r \
               WHERE datdba = r.oid AND datname = r.rolname AND {own} \
             UNION ALL SELECT format('DROP ROLE IF EXISTS %I', rolname) FROM pg_roles r WHERE {own} ORDER BY 1"
        );
        for statement in self.names(WHAT, &sql).await? {
            self.run(WHAT, &statement).await?;
        }
        Ok(())
    }
}
