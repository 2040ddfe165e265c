//! What a major upgrade needs of PostgreSQL: a copy that follows by logical replication, pg_upgrade, and two data directories that
//! are exchanged.
//!
//! | file | what |
//! |---|---|
//! | `obstacles`, `rehearsal` | what prevents an upgrade: known cases, and whatever a trial finds |
//! | `freeze`, `replication` | the upgrade's objects in each database, and the rows that follow |
//! | `schema`, `globals`, `compare` | compare both versions and carry differences over: objects, roles, rows |
//! | `collations` | the versions of ICU collations, and the indexes that depend on them |
//! | `data`, `operator_files` | make and exchange the directories, with the operator's configuration |
//! | `links` | two directories share their tables, for an upgrade in place |

mod collations;
mod compare;
mod data;
mod freeze;
mod globals;
mod links;
mod obstacles;
mod operator_files;
mod rehearsal;
mod replication;
mod schema;

pub use collations::{ChangedCollation, Collations};
pub use data::UpgradeData;
pub use links::{Assembly, Difference};
pub use obstacles::Obstacles;
pub use operator_files::OperatorFiles;
pub use replication::{Begin, SkippedChange, WorkerError};
pub use schema::Schemas;

use super::sql::connections::{Connection, query};
use super::sql::session::{refused, with_timeout};
use super::sql::values;
use super::{PostgresError, Session, stall};
use futures_util::future::try_join_all;
use std::sync::Arc;
use std::time::Duration;
use tokio_postgres::SimpleQueryMessage;

/// The name of everything that an upgrade creates in a database.
pub const NAME: &str = "matriarch_upgrade";
/// Timeout of a statement that does not wait for others.
const SHORT: Duration = Duration::from_secs(20);
/// Timeout of a statement that waits for the transactions or locks of clients.
const LONG: Duration = Duration::from_secs(3_600);

/// Begins a transaction's statements: the users' triggers and event triggers must not write because of them.
const QUIET: &str = "SET LOCAL session_replication_role = replica";
/// Begins a transaction whose output must not depend on the locale of its database, or on which words are key words in this version.
const NEUTRAL: &str =
    "SET LOCAL search_path = pg_catalog; SET LOCAL quote_all_identifiers = on; SET LOCAL lc_monetary = 'C'";
/// In how many databases statements run at a time.
const AT_ONCE: usize = 4;

/// Does the same for each database, and returns the results in their order.
async fn in_each<'a, D, T, F>(databases: &'a [D], work: impl Fn(&'a D) -> F) -> Result<Vec<T>, PostgresError>
where
    F: Future<Output = Result<T, PostgresError>>,
{
    let mut all = Vec::new();
    for part in databases.chunks(AT_ONCE) {
        let running: Vec<F> = part.iter().map(&work).collect();
        all.extend(try_join_all(running).await?);
    }
    Ok(all)
}

/// Text with identifiers as every version would print it: without `pg_catalog.`, and with quotes only where their characters need them.
/// The input has all identifiers quoted, except for the types that have their own syntax, such as `json` from version 17 on.
fn unquoted(text: &str) -> String {
    let is_plain = |name: &str| {
        let is_letter = |c: char| c.is_ascii_lowercase() || c == '_';
        name.starts_with(is_letter) && name.chars().all(|c| is_letter(c) || c.is_ascii_digit())
    };
    let text = text.replace("\"pg_catalog\".", "");
    let parts: Vec<&str> = text.split('"').collect();
    // A doubled quote leaves an empty part.
    let is_doubled = |at: usize| (1..parts.len() - 1).contains(&at) && parts.get(at) == Some(&"");
    let part = |(at, part): (usize, &&str)| {
        if at % 2 == 0 || (is_plain(part) && !is_doubled(at - 1) && !is_doubled(at + 1)) {
            (*part).to_owned()
        } else {
            format!("\"{part}\"")
        }
    };
    parts.iter().enumerate().map(part).collect()
}

/// The rows of a result as text, with NULL as an empty string.
fn rows_of(what: &'static str, messages: &[SimpleQueryMessage]) -> Result<Vec<Vec<String>>, PostgresError> {
    let mut rows = Vec::new();
    for message in messages {
        if let SimpleQueryMessage::Row(row) = message {
            let value = |at| row.try_get(at).map(|text| text.unwrap_or_default().to_owned());
            let values: Result<_, _> = (0..row.len()).map(value).collect();
            rows.push(values.map_err(refused(what))?);
        }
    }
    Ok(rows)
}

/// A database: its number and name.
pub type Database = (u32, String);

impl Session {
    /// Runs statements in a database, or in the one that this daemon uses; returns the rows as text.
    pub async fn run_sql(
        &self,
        database: Option<&str>,
        what: &'static str,
        sql: &str,
        timeout: Duration,
    ) -> Result<Vec<Vec<String>>, PostgresError> {
        let work = async {
            let live = self.connect(database).await?;
            rows_of(what, &live.simple_query(sql).await.map_err(refused(what))?)
        };
        with_timeout(what, timeout, work).await
    }

    /// Like [`run_sql`](Self::run_sql), for statements whose duration depends on the data.
    async fn run_long_sql(
        &self,
        database: Option<&str>,
        what: &'static str,
        sql: &str,
    ) -> Result<Vec<Vec<String>>, PostgresError> {
        let live = with_timeout(what, SHORT, Box::pin(self.connect(database))).await?;
        let work = async { live.simple_query(sql).await.map_err(refused(what)) };
        rows_of(what, &stall::watch_backends(what, &[&live], work).await?)
    }

    async fn connect(&self, database: Option<&str>) -> Result<Arc<Connection>, PostgresError> {
        match database {
            Some(database) => self.connections.connect_to(database).await,
            None => Ok(self.connections.connect().await?.client),
        }
    }

    /// Runs statements in each of these databases.
    async fn run_in_each(
        &self,
        databases: &[Database],
        what: &'static str,
        sql: &str,
        timeout: Duration,
    ) -> Result<(), PostgresError> {
        in_each(databases, |(_, name)| {
            self.run_sql(Some(name), what, sql, timeout)
        })
        .await
        .map(drop)
    }

    /// What its databases hold.
    pub fn contents(&self) -> Contents {
        Contents {
            session: self.clone(),
        }
    }
}

/// What the databases of a server hold.
pub struct Contents {
    session: Session,
}

impl Contents {
    /// Every database that clients can use; last the one that this daemon uses. One whose name is not UTF-8 is left out.
    pub async fn databases(&self) -> Result<Vec<Database>, PostgresError> {
        let all = self.database_names().await?.into_iter();
        Ok(all
            .filter_map(|(oid, name)| Some((oid, String::from_utf8(name).ok()?)))
            .collect())
    }

    async fn database_names(&self) -> Result<Vec<(u32, Vec<u8>)>, PostgresError> {
        const WHAT: &str = "list the databases";
        const SQL: &str = "SELECT oid, textsend(datname) FROM pg_database WHERE datallowconn AND datname <> 'template1' \
             ORDER BY datname = current_database(), oid";
        let rows = query(self.session.connect(None), SHORT, WHAT, SQL, &[]).await?;
        values::each(WHAT, &rows, |row| Ok((row.try_get(0)?, row.try_get(1)?)))
    }

    /// Why there must be no upgrade, if [`Self::databases`] leaves one out.
    async fn unnamed_database(&self) -> Result<Option<String>, PostgresError> {
        let mut all = self.database_names().await?.into_iter();
        let found = all.find(|(_, name)| str::from_utf8(name).is_err());
        Ok(found.map(|(oid, name)| {
            format!(
                "the name of database \"{}\" (OID {oid}) is not valid UTF-8. Hint: give it an ASCII name, from a database of the encoding \
                 in which it was named",
                name.escape_ascii()
            )
        }))
    }

    /// Runs statements in the usual database that return names of roles, which are taken to be in its encoding.
    async fn shared_rows(&self, what: &'static str, sql: &str) -> Result<Vec<Vec<String>>, PostgresError> {
        let usual = &self.session.connections.database();
        self.session.run_sql(Some(usual), what, sql, SHORT).await
    }

    /// Collects statistics for the planner. A failure on a table is logged.
    pub async fn analyze(&self, databases: &[Database]) -> Result<(), PostgresError> {
        // The functions of an index may rely on the usual path; they run as the table's owner.
        // A table that a client keeps locked is skipped before the wait counts as a stall.
        const STEPS: &str = "SELECT format('SET search_path = public; SET lock_timeout = 600000; ANALYZE %s', oid::regclass) FROM pg_class \
             WHERE relkind IN ('r', 'p', 'm') AND relpersistence <> 't' AND NOT relispartition ORDER BY oid < 16384, relpages";
        for (_, name) in databases {
            let steps = self.column(name, "list the tables", STEPS).await?;
            let connection = with_timeout(
                "connecting for ANALYZE",
                SHORT,
                self.session.connections.connect_to(name),
            )
            .await?;
            for step in steps {
                let work = connection.run("analyze a table", &step);
                match stall::watch_backends("analyze a table", &[&connection], work).await {
                    Err(why @ PostgresError::Refused { .. }) if !connection.is_closed() => {
                        tracing::warn!("database {name}: {step}: {why}");
                    }
                    done => done?,
                }
            }
        }
        Ok(())
    }

    /// Empties the unlogged tables, whose rows do not follow: those of an earlier time must not come back.
    pub async fn empty_unlogged(&self, databases: &[Database]) -> Result<(), PostgresError> {
        self.empty(databases, "relpersistence = 'u' AND pg_relation_size(oid) > 0")
            .await
    }

    /// Empties every table, so that its rows can be copied again.
    pub async fn empty_all(&self, databases: &[Database]) -> Result<(), PostgresError> {
        self.empty(databases, "relpersistence <> 't'").await
    }

    async fn empty(&self, databases: &[Database], which: &str) -> Result<(), PostgresError> {
        // No trigger fires, and no transaction locks more tables than it must.
        let sql = format!(
            "DO $d$ DECLARE part text; BEGIN SET session_replication_role = replica; SET client_min_messages = warning; \
             FOR part IN SELECT oid::regclass FROM pg_class WHERE relkind = 'r' AND oid >= 16384 AND {which} LOOP \
             EXECUTE format('TRUNCATE ONLY %s CASCADE', part); COMMIT; END LOOP; END $d$"
        );
        let what = "truncate the tables";
        in_each(databases, |(_, name)| {
            self.session.run_long_sql(Some(name), what, &sql)
        })
        .await
        .map(drop)
    }

    /// The values that a short query of one column finds in a database.
    async fn column(
        &self,
        database: &str,
        what: &'static str,
        sql: &str,
    ) -> Result<Vec<String>, PostgresError> {
        Ok(self
            .session
            .run_sql(Some(database), what, sql, SHORT)
            .await?
            .concat())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn identifiers_do_not_depend_on_the_key_words_of_a_version() {
        for (printed, expected) in [
            (
                r#""public"."json_query"("pg_catalog"."json")"#,
                "public.json_query(json)",
            ),
            (r#""public"."json_query"(json)"#, "public.json_query(json)"),
            (r#""a.b"."C" on "1a""#, r#""a.b"."C" on "1a""#),
            (r#""a""b"."c""""#, r#""a""b"."c""""#),
        ] {
            assert_eq!(unquoted(printed), expected);
        }
    }
}
