//! Tests whether each database can be used on this server, and reads what it needs of the machine.
//!
//! Its owner may rename, close, lock or drop a database at any moment, and change everything in it. None of that is a finding.

use super::connections::{Connection, query};
use super::measure::{SERVER_TIMEOUT, TIMEOUT, as_bytes, json};
use super::session::{MAX_MESSAGE, refused, with_timeout};
use super::startup::Encoding;
use super::values;
use crate::{PostgresError, Session};
use matriarch_core::cluster::Collations;
use matriarch_core::text::{one_line, shortened};
use postgres_protocol::escape::escape_literal;
use serde::de::DeserializeOwned;
use std::collections::BTreeSet;
use std::collections::btree_map::Entry;
use std::fmt;

/// How often a check is made before its failure counts. An object that is dropped while a statement reads it causes an error.
const ATTEMPTS: usize = 3;

/// With `$1`, also the templates and the databases that refuse connections, except `template0`.
const DATABASES: &str = "SELECT oid, textsend(datname) FROM pg_database \
    WHERE (datallowconn AND NOT datistemplate OR $1 AND datname <> 'template0') AND datconnlimit <> -2 ORDER BY oid";

/// A text that changes with each change of the database `$1` named `$2`, even one that is rolled back; no row if a login would be refused,
/// or would wait for a lock. Such a login keeps its connection until the lock is released, whether or not its client still waits.
const VERSION: &str = "SELECT concat(xmin, ' ', xmax) FROM pg_database WHERE oid = $1 AND textsend(datname) = $2 AND datallowconn \
    AND datconnlimit <> -2 \
    AND NOT EXISTS (SELECT FROM pg_locks WHERE (classid, objid) = ('pg_database'::regclass, $1) AND mode = 'AccessExclusiveLock')";

/// The collations of the current database that depend on a library: a description, the OID, and the recorded and the actual
/// version. `ACTUAL` is the version of the default collation. Their creator chooses all of these texts, and they go into every report.
const COLLATIONS: &str = r#"
SELECT coalesce(json_agg(json_build_array(
    CASE WHEN length(key) > 100 THEN left(key, 80) || '... ' || left(encode(sha256(textsend(key)), 'hex'), 12) ELSE key END,
    id, left(recorded, 100), left(actual, 100)) ORDER BY id), '[]')
FROM (SELECT concat_ws(' ', CASE provider WHEN 'i' THEN 'ICU' ELSE 'libc' END, locale, rules, '(' || getdatabaseencoding() || ')') AS key,
  id, recorded, actual
FROM (SELECT coalesce(j ->> 'datlocprovider', 'c'), coalesce(j ->> 'datlocale', j ->> 'daticulocale', j ->> 'datcollate'),
      j ->> 'daticurules', '"default"'::regcollation::oid::bigint, j ->> 'datcollversion', ACTUAL
    FROM pg_database d, to_jsonb(d) j WHERE datname = current_database()
  UNION ALL
  SELECT collprovider::text, coalesce(j ->> 'colllocale', j ->> 'colliculocale', j ->> 'collcollate'), j ->> 'collicurules',
      c.oid::bigint, collversion, pg_collation_actual_version(c.oid)
    FROM pg_collation c, to_jsonb(c) j WHERE collprovider <> 'd' AND c.oid IN (
      SELECT unnest(indcollation::oid[]) FROM pg_index UNION SELECT unnest(partcollation::oid[]) FROM pg_partitioned_table)
  ) AS used (provider, locale, rules, id, recorded, actual)
WHERE provider <> 'b' AND locale NOT IN ('C', 'POSIX') ORDER BY id LIMIT 100) AS oldest"#;
/// The most collations of all databases together whose order is tested.
const MAX_COLLATIONS: usize = 200;

/// Sets `matriarch.digest` to a digest of the order in which the collation `%s` sorts about 10,000 strings: every Latin, Greek and Cyrillic
/// character and a sample of the others, alone and between letters and digits, where punctuation and contractions matter.
const ORDER: &str = r#"
SELECT set_config('matriarch.digest', left(encode(sha256(textsend(string_agg(word, ' '
  ORDER BY word COLLATE %s, word COLLATE "C"))), 'hex'), 12), true)
FROM (SELECT prefix || chr(code) || suffix AS word
  FROM (SELECT generate_series(32, 126) UNION ALL SELECT generate_series(160, 1327)
    UNION ALL SELECT generate_series(1328, 131071, 97)) AS codes (code),
    (VALUES ('', ''), ('a', 'a'), ('1', '1'), ('c', 'h')) AS contexts (prefix, suffix)
  WHERE code < 127 OR getdatabaseencoding() = 'UTF8' AND code NOT BETWEEN 55296 AND 57343) AS words"#;

/// The libraries that are not installed, of those that the current database's functions, the sessions of any role and the archiver load.
const LIBRARIES: &str = "
SELECT coalesce(json_agg(name), '[]')
FROM (SELECT DISTINCT replace(library, '$libdir/', '') AS name FROM (
    SELECT probin FROM pg_proc
    UNION SELECT btrim(regexp_split_to_table(list, ','), ' ' || chr(34)) FROM (
      SELECT setting FROM pg_catalog.pg_show_all_settings() WHERE name = 'archive_library' UNION {session}
      UNION SELECT substring(unnest(setconfig) FROM '^session_preload_libraries=(.*)') FROM pg_db_role_setting) AS lists (list)
  ) AS named (library) WHERE library <> '') AS used,
  concat(CASE WHEN name NOT LIKE '/%' THEN (SELECT setting || '/' FROM pg_config c WHERE c.name = 'PKGLIBDIR') END, name) AS path
WHERE current_setting('dynamic_library_path') ~ '^([^:]*/matriarch_hold[.]d:)?[$]libdir$'
  AND pg_stat_file(path, true) IS NULL AND pg_stat_file(path || '.so', true) IS NULL";

/// For the next relations after the OID `{after}`: the last OID, and the first files that do not exist or are in the list `{incomplete}`.
/// An index that is not ready is being built, or its build has failed, so one copy may have pages that were never logged.
const DAMAGED_FILES: &str = "
SELECT json_build_array(max(oid::int8), coalesce(json_agg(path) FILTER (WHERE path IS NOT NULL
  AND (pg_stat_file(path, true) IS NULL OR path = ANY (ARRAY[{incomplete}]::text[]))), '[]'))
FROM (SELECT oid, pg_relation_filepath(oid) AS path FROM pg_class WHERE oid > '{after}' AND relpersistence = 'p'
  AND NOT EXISTS (SELECT FROM pg_index WHERE indexrelid = pg_class.oid AND NOT indisready) ORDER BY oid LIMIT 1000) AS part";

/// The SQLSTATE classes with which a server rejects these statements for what its machine lacks, such as a locale.
const DEFECTS: [&str; 3] = ["22", "58", "XX"];

/// A database that clients can use.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct OpenDatabase {
    oid: u32,
    /// In the encoding of the session that has named it.
    name: Vec<u8>,
}

impl fmt::Display for OpenDatabase {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        String::from_utf8_lossy(&self.name).fmt(f)
    }
}

impl Session {
    /// The databases that clients can use.
    pub async fn open_databases(&self) -> Result<Vec<OpenDatabase>, PostgresError> {
        self.list_databases(false).await
    }

    /// The databases in which users may have stored something.
    pub async fn all_databases(&self) -> Result<Vec<OpenDatabase>, PostgresError> {
        self.list_databases(true).await
    }

    async fn list_databases(&self, includes_closed: bool) -> Result<Vec<OpenDatabase>, PostgresError> {
        let what = "list its databases";
        let connecting = self.connections.spare_or_new();
        let rows = query(connecting, TIMEOUT, what, DATABASES, &[&includes_closed]).await?;
        values::each(what, &rows, |row| {
            Ok(OpenDatabase {
                oid: row.try_get(0)?,
                name: row.try_get(1)?,
            })
        })
    }

    /// Fails if a database has a line break in its name: pgBackRest would write a manifest that it cannot read.
    pub async fn require_names_for_backup(&self) -> Result<(), PostgresError> {
        const SQL: &str = "SELECT datname FROM pg_database WHERE position('\\x0a' IN textsend(datname)) > 0";
        let what = "list its databases";
        let rows = self.connections.rows(what, SQL, &[]).await?;
        match values::texts(what, &rows)?.first() {
            Some(name) => Err(PostgresError::Misconfigured(format!(
                "pgBackRest cannot back up the cluster while the name of database \"{}\" contains a line break. \
                 Hint: rename it, and run `matriarch backup now`",
                one_line(name)
            ))),
            None => Ok(()),
        }
    }

    /// Adds what `database` needs of the machine to `found`, unless it is being changed or is no longer open.
    ///
    /// # Errors
    /// `Misconfigured` if the database cannot be used on this server.
    pub async fn check_database(
        &self,
        database: &OpenDatabase,
        major: u32,
        found: &mut Collations,
    ) -> Result<(), PostgresError> {
        let Some(version) = self.version_of(database).await? else {
            return Ok(());
        };
        let mut attempts = 1;
        loop {
            let Err(why) = Box::pin(self.inspect(database, major, found)).await else {
                return Ok(());
            };
            if self.version_of(database).await?.as_ref() != Some(&version) {
                return Ok(());
            }
            if attempts == ATTEMPTS || matches!(why, PostgresError::Late { .. }) {
                return Err(why);
            }
            attempts += 1;
        }
    }

    async fn version_of(&self, database: &OpenDatabase) -> Result<Option<String>, PostgresError> {
        let what = "look up a database";
        let connecting = self.connections.spare_or_new();
        let rows = query(
            connecting,
            TIMEOUT,
            what,
            VERSION,
            &[&database.oid, &database.name],
        )
        .await?;
        Ok(values::texts(what, &rows)?.pop())
    }

    async fn open(&self, database: &OpenDatabase) -> Result<Connection, PostgresError> {
        let log_in = async {
            let connected = self.connections.log_in_to(&database.name, Encoding::Bytes).await;
            connected.map_err(|(at, failure)| {
                if failure.is_server_error() {
                    PostgresError::Misconfigured(failure.why)
                } else {
                    PostgresError::LogIn { at, why: failure.why }
                }
            })
        };
        with_timeout("the login", TIMEOUT, log_in).await
    }

    /// The databases that can be opened now, each with a text that changes when it is changed, moved or replaced.
    pub(crate) async fn database_versions(&self) -> Result<Vec<(OpenDatabase, String)>, PostgresError> {
        let mut found = Vec::new();
        for database in self.all_databases().await? {
            found.extend(
                self.version_of(&database)
                    .await?
                    .map(|version| (database, version)),
            );
        }
        Ok(found)
    }

    /// The first files of logged relations that do not exist or are among `incomplete`, relative to the data directory. Only those of
    /// `databases` that have not changed count: the files of another may have been read while they were being copied.
    pub(crate) async fn damaged_relation_files(
        &self,
        databases: &[(OpenDatabase, String)],
        incomplete: &BTreeSet<&str>,
    ) -> Result<BTreeSet<String>, PostgresError> {
        let list = Vec::from_iter(incomplete.iter().map(|file| escape_literal(file))).join(", ");
        let sql = DAMAGED_FILES.replace("{incomplete}", &list);
        let mut damaged = BTreeSet::new();
        for (database, version) in databases {
            if self.version_of(database).await?.as_ref() != Some(version) {
                continue;
            }
            let found = Box::pin(self.damaged_files_of(database, &sql)).await;
            match found {
                _ if self.version_of(database).await?.as_ref() != Some(version) => {}
                Ok(files) => damaged.extend(files),
                // The damage may be in a catalog that every database needs.
                Err(_) if !damaged.is_empty() => {}
                Err(why) => return Err(why),
            }
        }
        Ok(damaged)
    }

    async fn damaged_files_of(
        &self,
        database: &OpenDatabase,
        sql: &str,
    ) -> Result<Vec<String>, PostgresError> {
        let live = self.open(database).await?;
        let (mut last, mut damaged) = (Some(0_u32), Vec::new());
        while let Some(after) = last {
            let sql = as_bytes(&sql.replacen("{after}", &after.to_string(), 1));
            let files: Vec<String>;
            (last, files) = read(&live, "list the files of its relations", &sql).await?;
            damaged.extend(files);
        }
        Ok(damaged)
    }

    async fn inspect(
        &self,
        database: &OpenDatabase,
        major: u32,
        found: &mut Collations,
    ) -> Result<(), PostgresError> {
        let live = self.open(database).await?;
        let actual = if major >= 15 {
            "pg_database_collation_actual_version(d.oid)"
        } else {
            "NULL"
        };
        let used: Vec<(String, u32, Option<String>, Option<String>)> = read(
            &live,
            "list its collations",
            &as_bytes(&COLLATIONS.replace("ACTUAL", actual)),
        )
        .await?;
        for (key, oid, recorded, actual) in used {
            if let Some((recorded, actual)) = recorded.zip(actual)
                && recorded != actual
            {
                found.changed_version.get_or_insert(format!(
                    "database {database} records version {recorded} of collation {key}, but this node \
                     provides version {actual}"
                ));
            }
            if found.orders.len() < MAX_COLLATIONS
                && let Entry::Vacant(entry) = found.orders.entry(key)
            {
                // Only the server can spell the name of the collation in the encoding of the database.
                let sql = format!(
                    "{SERVER_TIMEOUT}; DO $d$ BEGIN EXECUTE format($q${ORDER}$q$, {oid}::regcollation); END $d$; {}",
                    as_bytes("SELECT to_json(current_setting('matriarch.digest'))")
                );
                entry.insert(read(&live, "test a collation", &sql).await?);
            }
        }
        let sql = as_bytes(&LIBRARIES.replace("{session}", crate::commit_hold::OPERATORS_LIBRARIES));
        let missing: Vec<String> = read(&live, "list its libraries", &sql).await?;
        found.missing_libraries.extend(missing);
        Ok(())
    }
}

/// Runs statements that end with those of [`as_bytes`].
async fn read<T: DeserializeOwned>(
    live: &Connection,
    what: &'static str,
    sql: &str,
) -> Result<T, PostgresError> {
    let work = async {
        let messages = live
            .simple_query(sql)
            .await
            .map_err(|why| match why.as_db_error() {
                Some(error) if DEFECTS.iter().any(|class| error.code().code().starts_with(class)) => {
                    PostgresError::Misconfigured(shortened(error.message().to_owned(), MAX_MESSAGE))
                }
                _ => refused(what)(why),
            })?;
        json(what, &messages)
    };
    with_timeout(&format!("the statement to {what}"), TIMEOUT, work).await
}
