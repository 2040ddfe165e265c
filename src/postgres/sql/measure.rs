//! The statements of the health model. They work on primaries and standbys of every supported version.

use super::lock_table;
use super::session::{refused, with_timeout};
use crate::{PostgresError, Session};
use base64::prelude::{BASE64_STANDARD, Engine};
use matriarch_core::cluster::ServerMeasurements;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use tokio_postgres::SimpleQueryMessage;

/// Timeout of a statement, including the login.
pub(super) const TIMEOUT: Duration = Duration::from_secs(6);
/// The server cancels a statement before that, because other work may wait for the connection.
pub(super) const SERVER_TIMEOUT: &str = "SET LOCAL statement_timeout = '5s'";

/// What the configuration files contain. The daemon's sessions override `default_transaction_read_only`. An error of pg_hba.conf is cut
/// before the text that it quotes, which can be part of a password.
const FILES: &str = r#"
WITH settings AS (SELECT lower(name COLLATE "C") AS name, setting, sourcefile, seqno, applied FROM pg_file_settings
  WHERE sourcefile NOT LIKE '%/matriarch_hold.conf')
SELECT json_build_object(
  'is_read_only', EXISTS (SELECT FROM settings WHERE applied AND name = 'default_transaction_read_only'
    AND setting COLLATE "C" ~* '^(on|t|y|1)'),
  'altered', (SELECT coalesce(json_object_agg(name, setting), '{}') FROM settings WHERE name IS NOT NULL
    AND sourcefile LIKE '%/postgresql.auto.conf'),
  'included', (SELECT coalesce(json_object_agg(name, setting ORDER BY seqno), '{}') FROM settings
    WHERE name IS NOT NULL AND sourcefile NOT LIKE '%/postgresql.auto.conf' AND sourcefile <> current_setting('config_file')),
  'archive', (SELECT json_object_agg(name, setting) FROM pg_catalog.pg_show_all_settings()
    WHERE name IN ('archive_mode', 'archive_command', 'archive_library')),
  'hba_error', (SELECT format('line %s: %s', line_number, rtrim(split_part(split_part(error, chr(34), 1), ':', 1)))
    FROM pg_hba_file_rules WHERE error IS NOT NULL AND error NOT LIKE '%cannot match because%' LIMIT 1),
  'settings', json_build_object('archive_mode', current_setting('archive_mode'), 'ssl', current_setting('ssl'),
    'wal_level', current_setting('wal_level')),
  'preloaded', ARRAY(SELECT regexp_replace(name COLLATE "C", '^.*/|^[ "]+|(\.so)?[ "]*$', '', 'g')
    FROM unnest(string_to_array(current_setting('shared_preload_libraries'), ',')) AS name),
  'visible', ARRAY(SELECT name FROM settings WHERE strpos(name, '.') > 0
    UNION SELECT lower(name COLLATE "C") FROM pg_catalog.pg_show_all_settings()
    WHERE category IN (SELECT category FROM pg_catalog.pg_show_all_settings() WHERE name IN ('search_path', 'TimeZone', 'array_nulls'))
      OR name IN ('session_preload_libraries', 'local_preload_libraries')),
  'hba_digest', (SELECT left(encode(sha256(textsend(coalesce(string_agg(
      concat_ws(' ', type, database, user_name, address, netmask, auth_method, options), ','), ''))), 'hex'), 12)
    FROM pg_hba_file_rules WHERE database <> '{replication}' AND line_number NOT IN (
      SELECT number FROM unnest(string_to_array(encode(pg_read_binary_file(current_setting('hba_file')), 'escape'), chr(10)))
        WITH ORDINALITY AS lines (line, number) WHERE line LIKE '%# resolved member name')))"#;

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
    /// See [`ServerMeasurements`].
    pub preloaded: BTreeSet<String>,
    /// The parameters that change what clients get, by the server's own categories, and those of extensions.
    pub visible: BTreeSet<String>,
}

impl Session {
    /// Measures the values that change at any time.
    pub async fn activity(&self) -> Result<Activity, PostgresError> {
        self.measure("read its statistics", include_str!("measure.sql"))
            .await
    }

    /// Reads the configuration files.
    pub async fn configuration_files(&self) -> Result<ConfigurationFiles, PostgresError> {
        self.measure("read its configuration files", FILES).await
    }

    /// Runs a query for one JSON value in the usual database, which needs no login.
    pub(crate) async fn measure<T: DeserializeOwned>(
        &self,
        what: &'static str,
        sql: &str,
    ) -> Result<T, PostgresError> {
        let work = async {
            let connection = self.connections.spare_or_new().await?;
            let mut result = connection.simple_query(&as_bytes(sql)).await;
            if result.as_ref().is_err_and(lock_table::is_full) && self.connections.free_lock_table().await {
                result = connection.simple_query(&as_bytes(sql)).await;
            }
            match result {
                Ok(messages) => json(what, &messages),
                Err(why) if lock_table::is_full(&why) => Err(PostgresError::LockTableFull { what }),
                Err(why) => Err(refused(what)(why)),
            }
        };
        with_timeout(&format!("the statement to {what}"), TIMEOUT, work).await
    }
}

/// The statements that run a query for one JSON value, which may contain text in several encodings. A value that is larger than
/// any query here should return is cut, and is then an error.
pub(super) fn as_bytes(query: &str) -> String {
    format!(
        "{SERVER_TIMEOUT}; SELECT translate(encode(substring(textsend(({query}\n)::text) FOR 1000000), 'base64'), chr(10), '')"
    )
}

/// Reads the result of [`as_bytes`].
pub(super) fn json<T: DeserializeOwned>(
    what: &'static str,
    messages: &[SimpleQueryMessage],
) -> Result<T, PostgresError> {
    let invalid = |why: String| PostgresError::Refused {
        what,
        why,
        is_permanent: true,
    };
    let encoded = messages.iter().find_map(|message| match message {
        SimpleQueryMessage::Row(row) => row.try_get(0).ok()?,
        _ => None,
    });
    let bytes = BASE64_STANDARD.decode(encoded.unwrap_or_default());
    let bytes = bytes.map_err(|why| invalid(why.to_string()))?;
    serde_json::from_str(&String::from_utf8_lossy(&bytes)).map_err(|why| invalid(why.to_string()))
}
