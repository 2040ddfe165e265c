//! Creates the database roles that Matriarch uses.

use super::connections::Connection;
use super::session::{refused, with_timeout};
use crate::{Login, Postgres, PostgresError, Session};
use matriarch_core::config::{Pgbouncer, Secret};
use postgres_protocol::escape::{escape_identifier, escape_literal};
use postgres_protocol::password::{md5, scram_sha_256};
use std::collections::BTreeMap;
use std::time::Duration;

/// Timeout for all roles together.
const DEADLINE: Duration = Duration::from_secs(30);
/// The functions that pg_rewind calls on its source server.
const REWIND_FUNCTIONS: [&str; 4] = [
    "pg_ls_dir(text, boolean, boolean)",
    "pg_stat_file(text, boolean)",
    "pg_read_binary_file(text)",
    "pg_read_binary_file(text, bigint, bigint, boolean)",
];
/// Creates the function of PgBouncer's `auth_query`.
const AUTH_FUNCTION: &str = include_str!("../../../configs/pgbouncer-auth.sql");
/// Whether that function exists, is a superuser's, and can be called by the role `$1`.
const HAS_AUTH_FUNCTION: &str = "SELECT EXISTS (SELECT FROM pg_catalog.pg_proc p JOIN pg_catalog.pg_roles r ON r.oid = proowner \
    WHERE p.oid = pg_catalog.to_regprocedure('matriarch_pgbouncer.get_auth(text)')::oid AND rolsuper \
    AND pg_catalog.has_function_privilege($1::text::name, p.oid, 'EXECUTE'))";

impl Postgres {
    /// Creates missing roles and grants the rights they need. In a `new` database cluster, existing roles also get the
    /// passwords of the node file; in an adopted one they keep theirs, so that current clients can still log in.
    pub async fn create_roles(&self, session: &Session, new: bool) -> Result<(), PostgresError> {
        let work = async {
            self.create_roles_on(&session.connections.connect().await?.client, new)
                .await
        };
        with_timeout("creating roles", DEADLINE, work).await
    }

    /// Gives its roles the passwords under their names, in one transaction. That does not wait for a standby, which may need one of them.
    pub async fn set_passwords(
        &self,
        session: &Session,
        passwords: &BTreeMap<String, Secret>,
    ) -> Result<(), PostgresError> {
        const WHAT: &str = "change the passwords";
        let setup = self.setup();
        let work = async {
            let connection = session.connections.connect().await?;
            let client = &connection.client;
            client
                .run(WHAT, "BEGIN; SET LOCAL synchronous_commit = local")
                .await?;
            for login in [&setup.superuser, &setup.replication, &setup.rewind]
                .into_iter()
                .chain(&setup.pgbouncer)
            {
                if let Some(password) = passwords.get(&login.username) {
                    let verifier = verifier(client, login, password.reveal()).await?;
                    let statement = format!(
                        "ALTER ROLE {} PASSWORD {verifier}",
                        escape_identifier(&login.username)
                    );
                    client.run_secret(WHAT, &statement).await?;
                }
            }
            client.run(WHAT, "COMMIT").await
        };
        with_timeout("changing the passwords", DEADLINE, work).await
    }

    /// Grants the rewind role and PgBouncer's the privileges that they need and have lost, as by `REVOKE CONNECT ... FROM PUBLIC`. Returns
    /// the statements. A role that was dropped or locked stays so, because that may be the response to a leaked password.
    pub async fn restore_privileges(&self, session: &Session) -> Result<Vec<String>, PostgresError> {
        const WHAT: &str = "restore the privileges of its roles";
        const MISSING: &str = "SELECT pg_catalog.format('GRANT CONNECT ON DATABASE %I TO %I', datname, rolname) \
            FROM pg_catalog.pg_roles r, pg_catalog.pg_database d \
            WHERE (rolname::text, datname::text) IN (($1, $2), ($3, $4)) AND NOT pg_catalog.has_database_privilege(r.oid, d.oid, 'CONNECT') \
            UNION ALL SELECT pg_catalog.format('GRANT EXECUTE ON FUNCTION pg_catalog.%s TO %I', name, rolname) \
            FROM pg_catalog.pg_roles r, pg_catalog.unnest($5::text[]) AS name \
            WHERE rolname::text = $1 AND pg_catalog.current_database()::text = $2 \
            AND NOT pg_catalog.has_function_privilege(r.oid, 'pg_catalog.' || name, 'EXECUTE')";
        let setup = self.setup();
        let pooler = setup.pgbouncer.as_ref().map_or("", |login| &login.username);
        let functions = &REWIND_FUNCTIONS[..];
        let rewind = &setup.rewind.username;
        let database = Pgbouncer::AUTH_DATABASE;
        let connections = &session.connections;
        let rows = connections
            .rows(
                WHAT,
                MISSING,
                &[rewind, &setup.database, &pooler, &database, &functions],
            )
            .await?;
        let grants = rows.iter().map(|row| row.try_get(0).map_err(refused(WHAT)));
        let grants: Vec<String> = grants.collect::<Result<_, _>>()?;
        if !grants.is_empty() {
            // There may be no standby.
            let statements = format!("SET LOCAL synchronous_commit = local; {}", grants.join("; "));
            let work = async { connections.connect().await?.client.run(WHAT, &statements).await };
            with_timeout("granting privileges", DEADLINE, work).await?;
        }
        Ok(grants)
    }

    pub(crate) async fn create_roles_on(&self, client: &Connection, new: bool) -> Result<(), PostgresError> {
        let setup = self.setup();
        let superuser = &setup.superuser;
        let replication = &setup.replication;
        let rewind = &setup.rewind;
        // There may be no standby yet.
        client
            .run("create roles", "SET synchronous_commit = local")
            .await?;
        ensure(client, superuser, "SUPERUSER LOGIN", new).await?;
        if replication.username != superuser.username {
            ensure(client, replication, "REPLICATION LOGIN", new).await?;
        }
        if rewind.username != superuser.username {
            if rewind.username != replication.username {
                ensure(client, rewind, "LOGIN", new).await?;
            }
            let role = escape_identifier(&rewind.username);
            for function in REWIND_FUNCTIONS {
                let grant = format!("GRANT EXECUTE ON FUNCTION pg_catalog.{function} TO {role}");
                client.run("grant privileges to the rewind role", &grant).await?;
            }
        }
        if let Some(pgbouncer) = &setup.pgbouncer {
            ensure(client, pgbouncer, "LOGIN", new).await?;
            let what = "create the function of PgBouncer's auth_query";
            if !client
                .value::<bool>(what, HAS_AUTH_FUNCTION, &[&pgbouncer.username])
                .await?
            {
                client.run(what, AUTH_FUNCTION).await?;
            }
        }
        Ok(())
    }
}

/// Whether the server hashes passwords with MD5, whatever the owner of the session's database has set.
const USES_MD5: &str = "SELECT lower(CASE source WHEN 'database' THEN coalesce((SELECT file.setting FROM pg_file_settings file \
    WHERE lower(file.name COLLATE \"C\") = found.name AND error IS NULL \
    ORDER BY seqno DESC LIMIT 1), boot_val) ELSE setting END COLLATE \"C\") <> 'scram-sha-256' \
    FROM pg_catalog.pg_show_all_settings() found WHERE name = 'password_encryption'";

/// The literal that stands for the password in a statement.
async fn verifier(client: &Connection, login: &Login, password: &str) -> Result<String, PostgresError> {
    let uses_md5 = !login.binds_channel() && client.value("read password_encryption", USES_MD5, &[]).await?;
    Ok(escape_literal(&if uses_md5 {
        md5(password.as_bytes(), &login.username)
    } else {
        scram_sha_256(password.as_bytes())
    }))
}

async fn ensure(
    client: &Connection,
    login: &Login,
    attributes: &str,
    update: bool,
) -> Result<(), PostgresError> {
    const EXISTS: &str = "SELECT EXISTS (SELECT FROM pg_catalog.pg_roles WHERE rolname = $1::text::name)";
    let what = "create a role";
    let exists: bool = client.value(what, EXISTS, &[&login.username]).await?;
    if exists && !update {
        return Ok(());
    }
    let verb = if exists { "ALTER" } else { "CREATE" };
    let role = escape_identifier(&login.username);
    let password = match &login.password {
        Some(password) => format!(" PASSWORD {}", verifier(client, login, password).await?),
        None => String::new(),
    };
    // In restored data, a password may have expired since.
    const IS_LIMITED: &str = "SELECT EXISTS (SELECT FROM pg_catalog.pg_roles WHERE rolname = $1::text::name \
        AND (rolvaliduntil IS NOT NULL OR rolconnlimit <> -1))";
    let is_limited: bool = client.value(what, IS_LIMITED, &[&login.username]).await?;
    let limits = if is_limited {
        " VALID UNTIL 'infinity' CONNECTION LIMIT -1"
    } else {
        ""
    };
    let statement = format!("{verb} ROLE {role} WITH {attributes}{password}{limits}");
    client.run_secret(what, &statement).await
}
