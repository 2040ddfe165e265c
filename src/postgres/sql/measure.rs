//! The statements of the health model. They work on primaries and standbys of every supported version.

use super::session::{refused, with_timeout};
use crate::{PostgresError, Session};
use matriarch_core::cluster::{Collations, ServerMeasurements};
use matriarch_core::node::CheckResult;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::time::Duration;
use tokio_postgres::SimpleQueryMessage;

/// Timeout of a statement, including the login.
const TIMEOUT: Duration = Duration::from_secs(6);
/// The server cancels a statement before that, because other work may wait for the connection.
const SERVER_TIMEOUT: &str = "SET LOCAL statement_timeout = '5s'; SET LOCAL jit = off";

/// What the configuration files contain. The daemon's sessions override `default_transaction_read_only`. An error of pg_hba.conf is cut
/// before the text that it quotes, which can be part of a password.
const FILES: &str = r"
WITH settings AS (SELECT lower(name) AS name, setting, sourcefile, seqno, applied FROM pg_file_settings)
SELECT json_build_object(
  'is_read_only', EXISTS (SELECT FROM settings WHERE applied AND name = 'default_transaction_read_only' AND setting ~* '^(on|t|y|1)'),
  'altered', (SELECT coalesce(json_object_agg(name, setting), '{}') FROM settings WHERE name IS NOT NULL AND sourcefile LIKE '%/postgresql.auto.conf'),
  'included', (SELECT coalesce(json_object_agg(name, setting ORDER BY seqno), '{}') FROM settings
    WHERE name IS NOT NULL AND sourcefile NOT LIKE '%/postgresql.auto.conf' AND sourcefile <> current_setting('config_file')),
  'archive', (SELECT json_object_agg(name, setting) FROM pg_settings WHERE name IN ('archive_mode', 'archive_command', 'archive_library')),
  'hba_error', (SELECT format('line %s: %s', line_number, rtrim(split_part(split_part(error, chr(34), 1), ':', 1)))
    FROM pg_hba_file_rules WHERE error IS NOT NULL AND error NOT LIKE '%cannot match because%' LIMIT 1),
  'settings', json_build_object('archive_mode', current_setting('archive_mode'), 'ssl', current_setting('ssl')),
  'hba_digest', (SELECT left(encode(sha256(textsend(coalesce(string_agg(
      concat_ws(' ', type, database, user_name, address, netmask, auth_method, options), ','), ''))), 'hex'), 12)
    FROM pg_hba_file_rules WHERE database <> '{replication}' AND line_number NOT IN (
      SELECT number FROM unnest(string_to_array(encode(pg_read_binary_file(current_setting('hba_file')), 'escape'), chr(10)))
        WITH ORDINALITY AS lines (line, number) WHERE line LIKE '%# resolved member name')))";

const DATABASES: &str = "SELECT coalesce(json_agg(datname ORDER BY oid), '[]') FROM pg_database \
                         WHERE datallowconn AND NOT datistemplate AND datconnlimit <> -2";

/// The collations of the current database that depend on a library: a description, an SQL name, and the recorded and the actual
/// version. `ACTUAL` is the version of the default collation.
const COLLATIONS: &str = r#"
SELECT coalesce(json_agg(json_build_array(concat_ws(' ', CASE provider WHEN 'i' THEN 'ICU' ELSE 'libc' END, locale, rules,
    '(' || getdatabaseencoding() || ')'), name, recorded, actual) ORDER BY name COLLATE "C"), '[]')
FROM (SELECT coalesce(j ->> 'datlocprovider', 'c'), coalesce(j ->> 'datlocale', j ->> 'daticulocale', j ->> 'datcollate'),
      j ->> 'daticurules', 'pg_catalog."default"', j ->> 'datcollversion', ACTUAL
    FROM pg_database d, to_jsonb(d) j WHERE datname = current_database()
  UNION ALL
  SELECT collprovider::text, coalesce(j ->> 'colllocale', j ->> 'colliculocale', j ->> 'collcollate'), j ->> 'collicurules',
      format('%s.%I', collnamespace::regnamespace, collname), collversion, pg_collation_actual_version(c.oid)
    FROM pg_collation c, to_jsonb(c) j WHERE collprovider <> 'd' AND c.oid IN (
      SELECT unnest(indcollation::oid[]) FROM pg_index UNION SELECT unnest(partcollation::oid[]) FROM pg_partitioned_table)
  ) AS used (provider, locale, rules, name, recorded, actual)
WHERE provider <> 'b' AND locale NOT IN ('C', 'POSIX')"#;

/// A digest of the order in which collation `NAME` sorts about 10,000 strings: every Latin, Greek and Cyrillic character and a sample
/// of the others, alone and between letters and digits, where punctuation and contractions matter.
const ORDER: &str = r#"
SELECT to_json(left(encode(sha256(convert_to(string_agg(word, ' ' ORDER BY word COLLATE NAME, word COLLATE "C"), 'UTF8')), 'hex'), 12))
FROM (SELECT prefix || chr(code) || suffix AS word
  FROM (SELECT generate_series(32, 126) UNION ALL SELECT generate_series(160, 1327) UNION ALL SELECT generate_series(1328, 131071, 97)) AS codes (code),
    (VALUES ('', ''), ('a', 'a'), ('1', '1'), ('c', 'h')) AS contexts (prefix, suffix)
  WHERE code < 127 OR getdatabaseencoding() = 'UTF8' AND code NOT BETWEEN 55296 AND 57343) AS words"#;

/// The libraries that are not installed, of those that the current database's functions, the sessions of any role and the archiver load.
const LIBRARIES: &str = "
SELECT coalesce(json_agg(name), '[]')
FROM (SELECT DISTINCT replace(library, '$libdir/', '') AS name FROM (
    SELECT probin FROM pg_proc
    UNION SELECT btrim(regexp_split_to_table(list, ','), ' ' || chr(34)) FROM (
      SELECT setting FROM pg_settings WHERE name IN ('session_preload_libraries', 'archive_library')
      UNION SELECT substring(unnest(setconfig) FROM '^session_preload_libraries=(.*)') FROM pg_db_role_setting) AS lists (list)
  ) AS named (library) WHERE library <> '') AS used,
  concat(CASE WHEN name NOT LIKE '/%' THEN (SELECT setting || '/' FROM pg_config c WHERE c.name = 'PKGLIBDIR') END, name) AS path
WHERE current_setting('dynamic_library_path') = '$libdir' AND pg_stat_file(path, true) IS NULL AND pg_stat_file(path || '.so', true) IS NULL";

/// The SQLSTATE classes with which a server rejects these statements for what its machine lacks, such as a locale.
const DEFECTS: [&str; 3] = ["22", "58", "XX"];

/// The values that change at any time.
#[derive(Debug, Deserialize)]
pub struct Activity {
    /// Without the durations and the values of [`ConfigurationFiles`].
    #[serde(flatten)]
    pub server: ServerMeasurements,
    /// Identifies each commit that is waiting.
    pub commit_waits: Vec<String>,
    /// The replay position of a standby that has received more WAL, unless its replay is delayed on purpose.
    pub replay_waits: Vec<String>,
    /// Identifies the file at the head of the archiver's queue.
    pub archive_waits: Vec<String>,
    /// Changes when the configuration is reloaded, or a replication role is altered.
    pub generation: String,
}

/// What the server reads from its configuration files.
#[derive(Debug, Default, Deserialize)]
pub struct ConfigurationFiles {
    /// See [`ServerMeasurements`].
    pub is_read_only: bool,
    /// The parameters of `ALTER SYSTEM`.
    pub altered: BTreeMap<String, String>,
    /// Those of the files that `postgresql.conf` includes.
    pub included: BTreeMap<String, String>,
    /// The values in force of those that decide whether WAL is archived.
    pub archive: BTreeMap<String, String>,
    /// See [`ServerMeasurements`].
    pub hba_error: Option<String>,
    /// See [`ServerMeasurements`].
    pub hba_digest: String,
    /// The values in force of the parameters that are compared between members.
    pub settings: BTreeMap<String, String>,
}

impl Session {
    /// Measures the values that change at any time.
    pub async fn activity(&self) -> Result<Activity, PostgresError> {
        self.json(None, "read its statistics", include_str!("measure.sql"))
            .await
    }

    /// Reads the configuration files.
    pub async fn configuration_files(&self) -> Result<ConfigurationFiles, PostgresError> {
        self.json(None, "read its configuration files", FILES).await
    }

    /// The databases that clients can use.
    pub async fn database_names(&self) -> Result<Vec<String>, PostgresError> {
        self.json(None, "list its databases", DATABASES).await
    }

    /// Adds what `database` needs of the machine to `found`.
    ///
    /// # Errors
    /// `Misconfigured` if the database cannot be used on this server.
    pub async fn check_database(
        &self,
        database: &str,
        major: u32,
        found: &mut Collations,
    ) -> Result<(), PostgresError> {
        let added = self.add_collations(database, major, found).await;
        if matches!(added, Err(PostgresError::LogIn { .. }))
            && let Ok(CheckResult::Error(why)) =
                tokio::time::timeout(TIMEOUT, Box::pin(self.connections.try_routes(Some(database)))).await
        {
            return Err(PostgresError::Misconfigured(why));
        }
        added?;
        let missing: Vec<String> = self.json(Some(database), "list its libraries", LIBRARIES).await?;
        found.missing_libraries.extend(missing);
        Ok(())
    }

    async fn add_collations(
        &self,
        database: &str,
        major: u32,
        found: &mut Collations,
    ) -> Result<(), PostgresError> {
        let actual = if major >= 15 {
            "pg_database_collation_actual_version(d.oid)"
        } else {
            "NULL"
        };
        let used: Vec<(String, String, Option<String>, Option<String>)> = self
            .json(
                Some(database),
                "list its collations",
                &COLLATIONS.replace("ACTUAL", actual),
            )
            .await?;
        for (key, name, recorded, actual) in used {
            if let Some((recorded, actual)) = recorded
                .zip(actual)
                .filter(|(recorded, actual)| recorded != actual)
            {
                found.changed_version.get_or_insert(format!(
                    "database {database} records version {recorded} of collation {key}, but this node \
                     provides version {actual}"
                ));
            }
            if let Entry::Vacant(entry) = found.orders.entry(key) {
                let order = self
                    .json(Some(database), "test a collation", &ORDER.replace("NAME", &name))
                    .await?;
                entry.insert(order);
            }
        }
        Ok(())
    }

    /// Runs a query for one JSON value. In the usual database that needs no login.
    async fn json<T: DeserializeOwned>(
        &self,
        database: Option<&str>,
        what: &'static str,
        sql: &str,
    ) -> Result<T, PostgresError> {
        let work = async {
            let connection = match database {
                Some(database) => self.connections.connect_to(database).await?,
                None => self.connections.spare_or_new().await?,
            };
            let messages = connection
                .simple_query(&format!("{SERVER_TIMEOUT}; {sql}"))
                .await
                .map_err(|why| match why.as_db_error() {
                    Some(error)
                        if database.is_some()
                            && DEFECTS.iter().any(|class| error.code().code().starts_with(class)) =>
                    {
                        PostgresError::Misconfigured(error.message().to_owned())
                    }
                    _ => refused(what)(why),
                })?;
            let text = messages.iter().find_map(|message| match message {
                SimpleQueryMessage::Row(row) => row.get(0),
                _ => None,
            });
            serde_json::from_str(text.unwrap_or_default()).map_err(|why| PostgresError::Refused {
                what,
                why: why.to_string(),
                is_permanent: true,
            })
        };
        with_timeout(&format!("the statement to {what}"), TIMEOUT, work).await
    }
}
